package main

import (
	"context"
	"log"
	"sync/atomic"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
)

// A watch is one API server's watcher of one resource.
type watch struct {
	resource *resource
	// The writes that the store has acknowledged, minus those that the watcher has received.
	missing atomic.Int64
	// The deletions of Kubernetes' events. Only the expiry of a lease deletes those.
	expired atomic.Int64
}

// startWatch returns when the store has created the watcher.
func (a *apiServer) startWatch(r *resource, samples *samples) *watch {
	stream, err := pb.NewWatchClient(a.connections[r]).Watch(context.Background(), withoutDecoding)
	check(err)
	create := &pb.WatchCreateRequest{Key: []byte(r.prefix), RangeEnd: prefixEnd(r.prefix), PrevKv: true, ProgressNotify: true}
	check(stream.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: create}}))

	w := &watch{resource: r}
	receive := func(response []byte) { w.receive(response, samples) }
	check(stream.RecvMsg(receive))
	go func() {
		for samples.isAnswered(stream.RecvMsg(receive)) {
		}
	}()
	return w
}

func (w *watch) receive(response []byte, samples *samples) {
	for tag, event := range fields(response) {
		if tag == watchCanceledTag {
			log.Fatalf("the store canceled the watch of %s", w.resource.prefix)
		}
		if tag != watchEventsTag {
			continue
		}
		kv := find(event.bytes, eventKeyValueTag).bytes
		if find(event.bytes, eventPreviousTag).bytes == nil && find(kv, versionTag).number != 1 {
			log.Fatalf("an event of %s lacks its previous value", find(kv, keyTag).bytes)
		}
		if w.resource == events && find(event.bytes, eventTypeTag).number == uint64(mvccpb.Event_DELETE) {
			w.expired.Add(1)
			continue
		}
		samples.addDelivery(int64(find(kv, modRevisionTag).number))
		w.missing.Add(-1)
	}
}

// waitForWrites fails unless the watcher receives as many writes as the store has acknowledged.
func (w *watch) waitForWrites() {
	for deadline := time.Now().Add(storeTimeout); w.missing.Load() != 0; time.Sleep(time.Millisecond) {
		if time.Now().After(deadline) {
			log.Fatalf("a watcher of %s lacks %d writes", w.resource.prefix, w.missing.Load())
		}
	}
}
