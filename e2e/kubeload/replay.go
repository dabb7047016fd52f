package main

import (
	"context"
	"errors"
	"io"
	"log"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"
)

const (
	// Each request must be answered within this time.
	storeTimeout = time.Minute
	// Requests in flight. The second is the API server's default limit, which delays a replay on a store that stalls.
	maxFillingRequests = 64
	maxRequests        = 600
	// Shorter leases are extended to this, because the replay pauses while another store has its turn.
	minLeaseSeconds = 300
)

// A replay sends a recording to a store. Requests are sent at their recorded times, whether or not earlier ones are
// answered; only the writes of one key wait for each other. A wrong response ends the program.
type replay struct {
	recorded *recording
	lapKeys  lapKeys
	members  []*member
	// Recorded compactions follow the clock of the machine that recorded them, so the replay schedules its own.
	compactionInterval time.Duration

	// The cluster's time, and the number of messages of all laps that are sent.
	clock     time.Duration
	sentCount int
	// As in the API server, a compaction goes up to the revision that the store had at the previous one.
	nextCompactionAt       time.Duration
	nextCompactionRevision int64
	compactedRevision      int64
	// The last write that was sent for each key, and the last lease grant of each connection.
	lastWrites map[string]*write
	lastGrants map[int]*grant

	mutex    sync.Mutex
	revision int64
	// The seconds that each request of this turn took.
	latencies []float64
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

// A call sends one request, and records its latency.
type call func(context.Context)

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func newReplay(recorded *recording, addresses []string, compactionInterval time.Duration) (*replay, error) {
	keys, err := findLapKeys(recorded.Lap)
	r := &replay{
		recorded:           recorded,
		lapKeys:            keys,
		compactionInterval: compactionInterval,
		lastWrites:         map[string]*write{},
		lastGrants:         map[int]*grant{},
	}
	for _, address := range addresses {
		r.members = append(r.members, &member{address, map[int]*grpc.ClientConn{}, map[int]*watch{}})
	}
	return r, err
}

// fill writes the cluster's objects, and the history that a store has just before a compaction. Then it opens the
// watches.
func (r *replay) fill() {
	calls := newCalls(maxFillingRequests)
	for _, stored := range r.recorded.Objects {
		calls.start(r.prepareObject(stored))
	}
	for _, m := range r.recorded.Setup {
		if m.Method == pb.Lease_LeaseGrant_FullMethodName {
			calls.start(r.prepare(m, 0, r.members[0]))
		}
	}
	calls.wait()
	r.advance(2*r.compactionInterval, maxFillingRequests, func(time.Duration) {})

	for _, m := range r.recorded.Setup {
		if m.Method == pb.Watch_Watch_FullMethodName {
			for _, member := range r.members {
				member.openWatch(m)
			}
		}
	}
	// The objects are no longer needed, and would slow down the garbage collector.
	r.recorded.Objects = nil
}

// run replays `length` of the cluster's time, and waits for all its responses and events.
func (r *replay) run(length time.Duration) []float64 {
	r.latencies = []float64{}
	clockZero := time.Now().Add(-r.clock)
	sleepUntil := func(at time.Duration) { time.Sleep(time.Until(clockZero.Add(at))) }
	r.advance(length, maxRequests, sleepUntil)
	for _, member := range r.members {
		check(member.waitForEvents())
	}
	return r.latencies
}

// advance sends the messages of the next `length` of time, and waits for their responses.
func (r *replay) advance(length time.Duration, maxInFlight int, sleepUntil func(time.Duration)) {
	calls := newCalls(maxInFlight)
	defer calls.wait()
	r.clock += length
	for ; ; r.sentCount++ {
		lap, m := r.sentCount/len(r.recorded.Lap), r.recorded.Lap[r.sentCount%len(r.recorded.Lap)]
		at := time.Duration(lap)*r.recorded.LapLength + m.At
		if at >= r.clock {
			return
		}
		sleepUntil(at)
		member := r.members[r.sentCount%len(r.members)]
		if at >= r.nextCompactionAt {
			calls.start(r.prepareCompaction(member.connection(m.Connection)))
		}
		calls.start(r.prepare(m, lap, member))
	}
}

// prepare does the part of a request that depends on the order of requests. It returns nil if nothing is left to do.
func (r *replay) prepare(m *message, lap int, member *member) call {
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

func (r *replay) prepareObject(stored object) call {
	this := &write{done: make(chan struct{}), version: 1}
	r.lastWrites[string(stored.Key)] = this
	kv := pb.NewKVClient(r.members[0].connection(0))
	return func(ctx context.Context) {
		defer close(this.done)
		began := time.Now()
		response, err := kv.Put(ctx, &pb.PutRequest{Key: stored.Key, Value: stored.Value})
		check(err)
		r.finish(began, response.Header.Revision)
		this.modRevision = response.Header.Revision
	}
}

// prepareTxn makes the comparison hold or fail as it did in the recording, although this store has other revisions.
func (r *replay) prepareTxn(m *message, lap int, connection *grpc.ClientConn) call {
	txn, err := decodeTxn(m)
	check(err)
	compare, put := txn.Compare[0], txn.Success[0].GetRequestPut()
	key := r.lapKeys.rename(compare.Key, lap)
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

	return func(ctx context.Context) {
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

		began := time.Now()
		response, err := pb.NewKVClient(connection).Txn(ctx, txn)
		check(err)
		r.finish(began, response.Header.Revision)
		switch {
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
func (r *replay) prepareRange(m *message, lap int, connection *grpc.ClientConn) call {
	var request pb.RangeRequest
	check(proto.Unmarshal(m.Request, &request))
	if len(request.RangeEnd) == 0 {
		request.Key = r.lapKeys.rename(request.Key, lap)
	}
	if request.Revision > 0 {
		age := max(0, m.Revision-request.Revision)
		// The next compaction must not overtake the read.
		request.Revision = max(r.currentRevision()-age, r.nextCompactionRevision)
	}
	encoded, err := proto.Marshal(&request)
	check(err)
	return r.prepareRead(m.Method, encoded, connection)
}

// prepareRead does not decode the responses, which would cost the same with either store.
func (r *replay) prepareRead(method string, request []byte, connection *grpc.ClientConn) call {
	return func(ctx context.Context) {
		began := time.Now()
		description := &grpc.StreamDesc{ServerStreams: true}
		stream, err := connection.NewStream(ctx, description, method, grpc.ForceCodec(rawCodec{}))
		check(err)
		err = stream.SendMsg(&request)
		for err == nil {
			err = stream.RecvMsg(new([]byte))
		}
		if !errors.Is(err, io.EOF) {
			log.Fatalf("%s: %v", method, err)
		}
		r.finish(began, 0)
	}
}

func (r *replay) prepareGrant(m *message, connection *grpc.ClientConn) call {
	var request pb.LeaseGrantRequest
	check(proto.Unmarshal(m.Request, &request))
	request.TTL = max(request.TTL, minLeaseSeconds)
	this := &grant{done: make(chan struct{})}
	r.lastGrants[m.Connection] = this
	return func(ctx context.Context) {
		defer close(this.done)
		began := time.Now()
		response, err := pb.NewLeaseClient(connection).LeaseGrant(ctx, &request)
		check(err)
		r.finish(began, 0)
		this.id = response.ID
	}
}

func (r *replay) prepareCompaction(connection *grpc.ClientConn) call {
	revision := r.nextCompactionRevision
	r.nextCompactionRevision = r.currentRevision()
	r.nextCompactionAt += r.compactionInterval
	if revision <= r.compactedRevision {
		return nil
	}
	r.compactedRevision = revision
	return func(ctx context.Context) {
		began := time.Now()
		_, err := pb.NewKVClient(connection).Compact(ctx, &pb.CompactionRequest{Revision: revision})
		check(err)
		r.finish(began, 0)
	}
}

// finish records the latency of a request, and the revision that it has written, if any.
func (r *replay) finish(began time.Time, revision int64) {
	latency := time.Since(began).Seconds()
	r.mutex.Lock()
	defer r.mutex.Unlock()
	r.latencies = append(r.latencies, latency)
	r.revision = max(r.revision, revision)
}

func (r *replay) currentRevision() int64 {
	r.mutex.Lock()
	defer r.mutex.Unlock()
	return r.revision
}

// calls runs a bounded number of calls at a time.
type calls struct {
	slots   chan struct{}
	running sync.WaitGroup
}

func newCalls(limit int) *calls { return &calls{slots: make(chan struct{}, limit)} }
func (c *calls) wait()          { c.running.Wait() }

// start waits for a free slot. It ignores a call that is nil.
func (c *calls) start(send call) {
	if send == nil {
		return
	}
	c.slots <- struct{}{}
	c.running.Go(func() {
		ctx, cancel := context.WithTimeout(context.Background(), storeTimeout)
		defer cancel()
		send(ctx)
		<-c.slots
	})
}
