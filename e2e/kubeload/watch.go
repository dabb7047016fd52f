package main

import (
	"context"
	"log"
	"sync/atomic"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/grpc"
)

// A watch is one API server's watcher of one resource.
type watch struct {
	resource *resource
	// The writes that the store has acknowledged, minus those that the watcher has received.
	missing atomic.Int64
	// The deletions of Kubernetes' events. Only the expiry of a lease deletes those.
	expired atomic.Int64
	// The revision from which a new stream continues, or 0 before the first.
	nextRevision int64
}

// startWatch returns when the store has created the watcher.
func (a *apiServer) startWatch(r *resource, samples *samples) *watch {
	w := &watch{resource: r}
	receive := func(response []byte) { w.receive(response, samples) }
	stream, err := w.open(a.connections[r], receive)
	check(err)

	go func() {
		for {
			for err == nil {
				err = stream.RecvMsg(receive)
			}
			if !a.expectsFaults || !isTransient(err) {
				samples.isAnswered(err)
				return
			}
			time.Sleep(retryDelay)
			stream, err = w.open(a.connections[r], receive)
		}
	}()
	return w
}

func (w *watch) open(connection *grpc.ClientConn, receive func([]byte)) (grpc.ClientStream, error) {
	stream, err := pb.NewWatchClient(connection).Watch(context.Background(), withoutDecoding)
	if err != nil {
		return nil, err
	}
	create := &pb.WatchCreateRequest{
		Key: []byte(w.resource.prefix), RangeEnd: prefixEnd(w.resource.prefix), StartRevision: w.nextRevision,
		PrevKv: true, ProgressNotify: true,
	}
	// If this fails, the next call returns the cause.
	_ = stream.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: create}})
	return stream, stream.RecvMsg(receive)
}

func (w *watch) receive(response []byte, samples *samples) {
	if w.nextRevision == 0 {
		w.nextRevision = int64(find(find(response, watchHeaderTag).bytes, headerRevisionTag).number) + 1
	}
	for tag, event := range fields(response) {
		if tag == watchCanceledTag {
			log.Fatalf("the store canceled the watch of %s", w.resource.prefix)
		}
		if tag != watchEventsTag {
			continue
		}
		kv := find(event.bytes, eventKeyValueTag).bytes
		revision := int64(find(kv, modRevisionTag).number)
		w.nextRevision = revision + 1
		if find(event.bytes, eventPreviousTag).bytes == nil && find(kv, versionTag).number != 1 {
			log.Fatalf("an event of %s lacks its previous value", find(kv, keyTag).bytes)
		}
		if w.resource == events && find(event.bytes, eventTypeTag).number == uint64(mvccpb.Event_DELETE) {
			w.expired.Add(1)
			continue
		}
		samples.addDelivery(revision)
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
