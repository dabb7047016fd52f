package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log"
	"slices"
	"sort"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/mem"
	"google.golang.org/protobuf/proto"
)

const (
	// Each request must be answered within this time.
	storeTimeout = time.Minute
	// Requests in flight. The second is the API server's default limit.
	maxFillingTxns = 8
	maxRequests    = 600
	// Objects in one transaction, while the store is filled.
	objectsPerTxn = 50
	// Shorter leases are extended to this, because the replay pauses while another store has its turn.
	minLeaseSeconds = 300
)

// A tenant sends a recording to a store, under a prefix of its own. Requests are sent at their recorded times, whether
// or not earlier ones are answered; only the writes of one key wait for each other.
type tenant struct {
	*replay
	prefix  string
	members []*member

	// The cluster's time, and the number of messages of all laps that are sent.
	clock     time.Duration
	sentCount int
	// The last write that was sent for each key, and the last lease grant of each connection.
	lastWrites map[string]*write
	lastGrants map[int]*grant
}

// A write has the state of its key after it, once `done` is closed.
type write struct {
	done                 chan struct{}
	modRevision, version int64
}

// A grant has the ID of its lease, once `done` is closed.
type grant struct {
	done chan struct{}
	id   int64
}

// A call sends one request, and records its latency. That counts from `due`, so a late start does not hide a stall.
type call func(ctx context.Context, due time.Time)

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

// newTenant begins at the time `phase` of the recording, so that tenants do not all list their pods at once.
func newTenant(shared *replay, store target, name string, phase time.Duration) *tenant {
	r := &tenant{replay: shared, prefix: "/" + name, clock: phase}
	r.lastWrites, r.lastGrants = map[string]*write{}, map[int]*grant{}
	r.sentCount = sort.Search(len(r.recorded.Lap), func(index int) bool { return r.recorded.Lap[index].At >= phase })
	r.members = store.members(name)
	return r
}

// prefixed leaves the empty end of a range empty.
func (r *tenant) prefixed(key []byte) []byte {
	if len(key) == 0 {
		return nil
	}
	return append([]byte(r.prefix), key...)
}

// fill writes the cluster's objects, and grants the leases that its next requests rely on.
func (r *tenant) fill(calls *calls) {
	for objects := range slices.Chunk(r.recorded.Objects, objectsPerTxn) {
		calls.start(r.prepareObjects(objects), time.Now())
	}
	for _, m := range slices.Concat(r.recorded.Setup, r.recorded.Lap[:r.sentCount]) {
		if m.Method == pb.Lease_LeaseGrant_FullMethodName {
			calls.start(r.prepare(m, 0, r.members[0]), time.Now())
		}
	}
}

func (r *tenant) openWatches() {
	for _, m := range r.recorded.Setup {
		if m.Method == pb.Watch_Watch_FullMethodName {
			for _, member := range r.members {
				member.openWatch(m, r)
			}
		}
	}
}

// advance sends the next messages, and waits for their responses. `waitUntil` gets the cluster's time since the start
// of this call. It returns when that message was due, or false to stop before it.
func (r *tenant) advance(maxInFlight int, waitUntil func(time.Duration) (time.Time, bool)) {
	calls := newCalls(maxInFlight)
	defer calls.wait()
	for start := r.clock; ; r.sentCount++ {
		lap, m := r.sentCount/len(r.recorded.Lap), r.recorded.Lap[r.sentCount%len(r.recorded.Lap)]
		at := time.Duration(lap)*r.recorded.LapLength + m.At
		due, goesOn := waitUntil(at - start)
		if !goesOn {
			return
		}
		r.clock = at
		calls.start(r.prepare(m, lap, r.members[r.sentCount%len(r.members)]), due)
	}
}

// prepare does the part of a request that depends on the order of requests. It returns nil if nothing is left to do.
func (r *tenant) prepare(m *message, lap int, member *member) call {
	connection := member.connection(m.Connection)
	switch m.Method {
	case pb.KV_Txn_FullMethodName:
		return r.prepareTxn(m, lap, connection)
	case pb.KV_Range_FullMethodName, pb.KV_RangeStream_FullMethodName:
		return r.prepareRange(m, lap, connection)
	case pb.Lease_LeaseGrant_FullMethodName:
		return r.prepareGrant(m, connection)
	case pb.Maintenance_Status_FullMethodName:
		return r.prepareRead(m.Method, m.Request, connection)
	case pb.KV_Compact_FullMethodName:
		return nil
	case pb.Watch_Watch_FullMethodName:
		var request pb.WatchRequest
		check(proto.Unmarshal(m.Request, &request))
		if request.GetProgressRequest() == nil {
			log.Fatalf("the lap cannot be repeated: it changes a watch: %v", &request)
		}
		if w := member.watches[m.Stream]; w != nil {
			check(w.stream.Send(&request))
		}
		return nil
	}
	log.Fatalf("cannot replay %s", m.Method)
	return nil
}

func (r *tenant) prepareObjects(objects []object) call {
	this := &write{done: make(chan struct{}), version: 1}
	var txn pb.TxnRequest
	for _, stored := range objects {
		key := r.prefixed(stored.Key)
		r.lastWrites[string(key)] = this
		txn.Success = append(txn.Success, putOperation(key, stored.Value))
	}
	kv := pb.NewKVClient(r.members[0].connection(0))
	return func(ctx context.Context, due time.Time) {
		defer close(this.done)
		response, err := kv.Txn(ctx, &txn)
		check(err)
		r.samples.addWrite(due, response.Header.Revision, true)
		this.modRevision = response.Header.Revision
	}
}

func putOperation(key, value []byte) *pb.RequestOp {
	return &pb.RequestOp{Request: &pb.RequestOp_RequestPut{RequestPut: &pb.PutRequest{Key: key, Value: value}}}
}

// prepareTxn makes the comparison hold or fail as it did in the recording, although this store has other revisions.
func (r *tenant) prepareTxn(m *message, lap int, connection *grpc.ClientConn) call {
	txn, err := decodeTxn(m)
	check(err)
	compare, put := txn.Compare[0], txn.Success[0].GetRequestPut()
	key := r.prefixed(r.lapKeys.rename(compare.Key, lap))
	compare.Key = key
	if put != nil {
		put.Key = key
	} else {
		txn.Success[0].GetRequestDeleteRange().Key = key
	}
	for _, get := range txn.Failure {
		get.GetRequestRange().Key = key
	}
	previous, this := r.lastWrites[string(key)], &write{done: make(chan struct{})}
	r.lastWrites[string(key)] = this
	// The API server attaches keys only to the lease that it has granted last.
	lease := r.lastGrants[m.Connection]

	return func(ctx context.Context, due time.Time) {
		defer close(this.done)
		if previous != nil {
			<-previous.done
			this.modRevision, this.version = previous.modRevision, previous.version
		}
		if put.GetLease() != 0 {
			<-lease.done
			put.Lease = lease.id
		}
		var mismatch int64
		if !m.Succeeded {
			mismatch = 1
		}
		if compare.Target == pb.Compare_VERSION {
			compare.TargetUnion = &pb.Compare_Version{Version: this.version + mismatch}
		} else {
			compare.TargetUnion = &pb.Compare_ModRevision{ModRevision: this.modRevision + mismatch}
		}

		response, err := pb.NewKVClient(connection).Txn(ctx, txn)
		if !r.samples.checkAnswered(err) {
			return
		}
		r.samples.addWrite(due, response.Header.Revision, response.Succeeded && put != nil)
		switch {
		case r.samples.hasTimedOut.Load():
			// The state of a key is unknown after a write without an answer.
		case response.Succeeded != m.Succeeded:
			log.Fatalf("the comparison of %s gave %v, unlike in the recording", key, response.Succeeded)
		case response.Succeeded && put != nil:
			this.modRevision, this.version = response.Header.Revision, this.version+1
			for _, member := range r.members {
				member.expectPut(key)
			}
		case response.Succeeded:
			this.modRevision, this.version = 0, 0
		}
	}
}

// prepareRange keeps a read at a past revision as far in the past as it was in the recording.
func (r *tenant) prepareRange(m *message, lap int, connection *grpc.ClientConn) call {
	var request pb.RangeRequest
	check(proto.Unmarshal(m.Request, &request))
	if len(request.RangeEnd) == 0 {
		request.Key = r.lapKeys.rename(request.Key, lap)
	}
	request.Key, request.RangeEnd = r.prefixed(request.Key), r.prefixed(request.RangeEnd)
	if request.Revision > 0 {
		age := max(0, m.Revision-request.Revision) * int64(len(r.tenants))
		// The next compaction must not overtake the read.
		request.Revision = max(r.samples.currentRevision()-age, r.nextCompactionRevision.Load())
	}
	encoded, err := proto.Marshal(&request)
	check(err)
	return r.prepareRead(m.Method, encoded, connection)
}

// discardingCodec sends bytes, and drops the responses.
type discardingCodec struct{}

func (discardingCodec) Name() string                         { return "proto" }
func (discardingCodec) Unmarshal(mem.BufferSlice, any) error { return nil }
func (discardingCodec) Marshal(value any) (mem.BufferSlice, error) {
	return mem.BufferSlice{mem.SliceBuffer(*value.(*[]byte))}, nil
}

// prepareRead does not decode the responses, which would cost the same with either store.
func (r *tenant) prepareRead(method string, request []byte, connection *grpc.ClientConn) call {
	return func(ctx context.Context, due time.Time) {
		description := &grpc.StreamDesc{ServerStreams: true}
		stream, err := connection.NewStream(ctx, description, method, grpc.ForceCodecV2(discardingCodec{}))
		check(err)
		err = stream.SendMsg(&request)
		for err == nil {
			err = stream.RecvMsg(new([]byte))
		}
		if !errors.Is(err, io.EOF) {
			r.samples.checkAnswered(fmt.Errorf("%s: %w", method, err))
		}
		r.samples.addRead(due)
	}
}

func (r *tenant) prepareGrant(m *message, connection *grpc.ClientConn) call {
	var request pb.LeaseGrantRequest
	check(proto.Unmarshal(m.Request, &request))
	request.TTL = max(request.TTL, minLeaseSeconds)
	this := &grant{done: make(chan struct{})}
	r.lastGrants[m.Connection] = this
	return func(ctx context.Context, due time.Time) {
		defer close(this.done)
		response, err := pb.NewLeaseClient(connection).LeaseGrant(ctx, &request)
		r.samples.checkAnswered(err)
		r.samples.addWrite(due, 0, false)
		this.id = response.GetID()
	}
}

// calls runs a bounded number of calls at a time.
type calls struct {
	slots   chan struct{}
	running sync.WaitGroup
}

func newCalls(limit int) *calls { return &calls{slots: make(chan struct{}, limit)} }
func (c *calls) wait()          { c.running.Wait() }

// start waits for a free slot. It ignores a call that is nil.
func (c *calls) start(send call, due time.Time) {
	if send == nil {
		return
	}
	c.slots <- struct{}{}
	c.running.Go(func() {
		ctx, cancel := context.WithTimeout(context.Background(), storeTimeout)
		defer cancel()
		send(ctx, due)
		<-c.slots
	})
}
