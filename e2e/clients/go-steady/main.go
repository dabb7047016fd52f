// Command go-steady is an application on etcd's Go client, with default settings and no retries of its own.
//
//	go-steady [FLAG...] ENDPOINT...
//
// It puts and gets at a steady rate, and has one watch and one lease for each endpoint. For each outcome it prints the
// kind, the Unix time of the start and the latency in milliseconds, and the ID of the member that answered or an error.
package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"log"
	"strconv"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"google.golang.org/grpc"
)

const (
	// Longer than the server's own timeout.
	timeout      = 8 * time.Second
	leaseSeconds = 10
)

var (
	key       = flag.String("key", "steady", "the key, and the prefix of further keys")
	interval  = flag.Duration("interval", 50*time.Millisecond, "the time between two puts, and between two gets")
	password  = flag.String("password", "", "the password of the user root")
	caFile    = flag.String("ca", "", "the CA of the members")
	source    = flag.String("source", "", "connect from this address, and report each connection as a dial")
	isService = flag.Bool("service", false, "have one endpoint, which leads to the first member that is ready")
	isOrdered = flag.Bool("ordered", false, "also report late writes, and second holders of a lock")
	isProber  = flag.Bool("probe", false, "only compare each member's probes with a write, and time the expiry of a lease")
)

func main() {
	flag.Parse()
	endpoints := flag.Args()
	if *isProber {
		probe(endpoints)
	}

	config := clientv3.Config{Endpoints: endpoints, TLS: tlsConfig(), Logger: zap.NewNop()}
	if *password != "" {
		config.Username, config.Password = "root", *password
	}
	if *source != "" {
		config.DialOptions = []grpc.DialOption{grpc.WithContextDialer(dialer(endpoints))}
	}
	if *isService {
		endpoints = endpoints[:1]
		config.Endpoints = endpoints
	}
	client, err := clientv3.New(config)
	if err != nil {
		log.Fatal(err)
	}
	ctx := context.Background()

	// Once all members are connected, consecutive streams go to one member each.
	for members := map[uint64]bool{}; len(members) < len(endpoints); {
		if response, err := client.Get(ctx, *key); err == nil {
			members[response.Header.MemberId] = true
		}
	}
	for number := range endpoints {
		events := clientv3.NewWatcher(client).Watch(ctx, *key, clientv3.WithCreatedNotify())
		<-events
		go watch(fmt.Sprint("watch", number), events)
	}
	for range endpoints {
		hold(ctx, clientv3.NewLease(client))
	}
	if *isOrdered {
		go writeInOrder(ctx, client)
		go contend(ctx, client)
		go contend(ctx, client)
	}

	ticks := time.Tick(*interval)
	for began := time.Now(); ; began = <-ticks {
		value := fmt.Sprint(began.UnixMilli())
		go call("put", func(ctx context.Context) (*pb.ResponseHeader, error) {
			response, err := client.Put(ctx, *key, value)
			return (*pb.PutResponse)(response).GetHeader(), err
		})
		go call("get", func(ctx context.Context) (*pb.ResponseHeader, error) {
			response, err := client.Get(ctx, *key)
			return (*pb.RangeResponse)(response).GetHeader(), err
		})
	}
}

func call(kind string, send func(context.Context) (*pb.ResponseHeader, error)) {
	began := time.Now()
	ctx, cancel := context.WithTimeout(context.Background(), timeout)
	defer cancel()
	header, err := send(ctx)
	report(kind, began, header.GetMemberId(), err)
}

func watch(kind string, responses clientv3.WatchChan) {
	for response := range responses {
		for _, event := range response.Events {
			began, err := strconv.ParseInt(string(event.Kv.Value), 10, 64)
			report(kind, time.UnixMilli(began), response.Header.MemberId, err)
		}
	}
	report(kind, time.Now(), 0, errors.New("ended"))
}

func hold(ctx context.Context, leases clientv3.Lease) {
	lease, err := leases.Grant(ctx, leaseSeconds)
	if err != nil {
		log.Fatal(err)
	}
	renewals, err := leases.KeepAlive(ctx, lease.ID)
	if err != nil {
		log.Fatal(err)
	}
	<-renewals
	go func() {
		for range renewals {
		}
		report("lease", time.Now(), 0, errors.New("lost"))
	}()
}

func report(kind string, began time.Time, member uint64, err error) {
	var outcome any = member
	if err != nil {
		outcome = err
	}
	fmt.Println(kind, began.UnixMilli(), time.Since(began).Milliseconds(), outcome)
}
