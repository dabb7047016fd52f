package main

import (
	"bytes"
	"context"
	"fmt"
	"log"
	"sync/atomic"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"
)

// A member is one member of the store. Each has an API server of its own, as kubeadm arranges them. So each has all the
// recorded connections and watches.
type member struct {
	address string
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
		connection, err := dial(m.address)
		check(err)
		m.connections[number] = connection
	}
	return m.connections[number]
}

// openWatch starts a recorded watcher at the current revision, and ignores the other messages of watch streams.
func (m *member) openWatch(recorded *message) {
	var request pb.WatchRequest
	check(proto.Unmarshal(recorded.Request, &request))
	create := request.GetCreateRequest()
	if create == nil {
		return
	}
	create.StartRevision = 0
	stream, err := pb.NewWatchClient(m.connection(recorded.Connection)).Watch(context.Background())
	check(err)
	check(stream.Send(&request))
	_, err = stream.Recv()
	check(err)

	w := &watch{stream: stream, create: create}
	m.watches[recorded.Stream] = w
	go w.receive()
}

func (w *watch) receive() {
	for {
		response, err := w.stream.Recv()
		check(err)
		if response.Canceled {
			log.Fatalf("the watch of %s was canceled: %v", w.create.Key, response)
		}
		for _, event := range response.Events {
			if w.create.PrevKv && event.PrevKv == nil && event.Kv.Version != 1 {
				log.Fatalf("an event of %s lacks its previous value", event.Kv.Key)
			}
			if event.Type == mvccpb.Event_PUT {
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
