// Command go-steady is an application on etcd's Go client, with default settings and no retries of its own.
//
//	go-steady ENDPOINT...
//
// It puts and gets 20 times a second, and has one watch and one lease for each endpoint. For each outcome it prints the
// kind, the Unix time of the start and the latency in milliseconds, and the ID of the member that answered or an error.
package main

import (
	"context"
	"errors"
	"fmt"
	"log"
	"os"
	"strconv"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
)

const (
	key      = "steady"
	interval = 50 * time.Millisecond
	// Longer than the server's own timeout.
	timeout      = 8 * time.Second
	leaseSeconds = 10
)

func main() {
	endpoints := os.Args[1:]
	client, err := clientv3.New(clientv3.Config{Endpoints: endpoints, Logger: zap.NewNop()})
	if err != nil {
		log.Fatal(err)
	}
	ctx := context.Background()

	// Once all members are connected, consecutive streams go to one member each.
	for members := map[uint64]bool{}; len(members) < len(endpoints); {
		if response, err := client.Get(ctx, key); err == nil {
			members[response.Header.MemberId] = true
		}
	}
	for number := range endpoints {
		events := clientv3.NewWatcher(client).Watch(ctx, key, clientv3.WithCreatedNotify())
		<-events
		go watch(fmt.Sprint("watch", number), events)
	}
	for range endpoints {
		hold(ctx, clientv3.NewLease(client))
	}

	for began := range time.Tick(interval) {
		go call("put", func(ctx context.Context) (*pb.ResponseHeader, error) {
			response, err := client.Put(ctx, key, fmt.Sprint(began.UnixMilli()))
			return (*pb.PutResponse)(response).GetHeader(), err
		})
		go call("get", func(ctx context.Context) (*pb.ResponseHeader, error) {
			response, err := client.Get(ctx, key)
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
