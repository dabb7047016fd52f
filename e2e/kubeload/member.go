package main

import (
	"bytes"
	"context"
	"flag"
	"fmt"
	"log"
	"strings"
	"sync/atomic"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/protobuf/proto"
)

// A target is the store under test.
type target struct{ endpoints, pki *string }

func addTargetFlags(flags *flag.FlagSet) target {
	return target{
		flags.String("endpoints", "", "host and port of each member, separated by commas"),
		flags.String("pki", "", "the folder with ca.crt, and NAME.crt and NAME.key of each tenant"),
	}
}

// members returns the members as the tenant of this name reaches them.
func (store target) members(name string) (members []*member) {
	config, err := loadTLS(*store.pki, name)
	check(err)
	for address := range strings.SplitSeq(*store.endpoints, ",") {
		members = append(members, &member{address, credentials.NewTLS(config), map[int]*grpc.ClientConn{}, map[int]*watch{}})
	}
	return members
}

// A member is one member of the store. Each has an API server of its own, as kubeadm arranges them. So each has all the
// recorded connections and watches.
type member struct {
	address  string
	security credentials.TransportCredentials
	// Both by their numbers in the recording.
	connections map[int]*grpc.ClientConn
	watches     map[int]*watch
}

// A watch is a stream with one watcher.
type watch struct {
	stream pb.Watch_WatchClient
	create *pb.WatchCreateRequest
	// The puts in its range that the store has acknowledged, minus those that the watcher has received.
	missingPuts atomic.Int64
}

func (m *member) connection(number int) *grpc.ClientConn {
	if m.connections[number] == nil {
		connection, err := dial(m.address, m.security)
		check(err)
		m.connections[number] = connection
	}
	return m.connections[number]
}

// openWatch starts a recorded watcher at the current revision, and ignores the other messages of watch streams.
func (m *member) openWatch(recorded *message, owner *tenant) {
	var request pb.WatchRequest
	check(proto.Unmarshal(recorded.Request, &request))
	create := request.GetCreateRequest()
	if create == nil {
		return
	}
	create.Key, create.RangeEnd = owner.prefixed(create.Key), owner.prefixed(create.RangeEnd)
	create.StartRevision = owner.samples.currentRevision() + 1
	stream, err := pb.NewWatchClient(m.connection(recorded.Connection)).Watch(context.Background())
	check(err)
	check(stream.Send(&request))
	_, err = stream.Recv()
	check(err)

	w := &watch{stream: stream, create: create}
	m.watches[recorded.Stream] = w
	go w.receive(&owner.samples)
}

func (w *watch) receive(samples *samples) {
	for {
		response, err := w.stream.Recv()
		if !samples.checkAnswered(err) {
			return
		}
		if response.Canceled {
			log.Fatalf("the watch of %s was canceled: %v", w.create.Key, response)
		}
		for _, event := range response.Events {
			if w.create.PrevKv && event.PrevKv == nil && event.Kv.Version != 1 {
				log.Fatalf("an event of %s lacks its previous value", event.Kv.Key)
			}
			if event.Type == mvccpb.Event_PUT {
				samples.addEvent(event.Kv.ModRevision)
				w.missingPuts.Add(-1)
			}
		}
	}
}

// expectPut notes that the watchers of a key must receive a put of it.
func (m *member) expectPut(key []byte) {
	for _, w := range m.watches {
		order := bytes.Compare(key, w.create.Key)
		if order == 0 || order > 0 && bytes.Compare(key, w.create.RangeEnd) < 0 {
			w.missingPuts.Add(1)
		}
	}
}

// waitForEvents fails unless each watcher receives exactly the expected puts.
func (m *member) waitForEvents() error {
	deadline := time.Now().Add(storeTimeout)
	for _, w := range m.watches {
		for w.missingPuts.Load() != 0 {
			if time.Now().After(deadline) {
				return fmt.Errorf("the watcher of %s at %s lacks %d puts", w.create.Key, m.address, w.missingPuts.Load())
			}
			time.Sleep(time.Millisecond)
		}
	}
	return nil
}
