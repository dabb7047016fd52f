package main

import (
	"context"
	"log"
	"slices"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

const (
	// Just before a compaction, a store has the history of two intervals.
	historyLength = 2 * compactionInterval
	// The past is written in transactions of this many writes, to save time.
	writesPerTxn   = 64
	maxFillingTxns = 8
	// The oldest lease expires this long after the run begins. A renewal must not be delayed by half of it.
	firstExpiry = 16 * time.Second
)

// A filler writes requests in transactions.
type filler struct {
	*load
	calls   *calls
	renewer *renewer
	batch   []request
	txn     *pb.TxnRequest
}

// fill writes the cluster's last hour as fast as it can: the objects, the events and the revision history. Its leases do
// not age until the renewer is finished.
func (l *load) fill() *renewer {
	f := &filler{load: l, calls: newCalls(maxFillingTxns), renewer: startRenewer(l.servers[0]), txn: &pb.TxnRequest{}}
	c := l.cluster

	// Of the time before the history, only the newest version of each object is left, and the events.
	objects := c.objects()
	span := eventTTL - historyLength
	eventCount := int(span.Seconds() * c.rate(churnInterval) * eventsPerReplacement)
	for number := range eventCount {
		for _, o := range objects[number*len(objects)/eventCount : (number+1)*len(objects)/eventCount] {
			f.add(request{put, o}, 0)
		}
		pod := c.pods[c.podOrder[len(c.pods)-1-number/eventsPerReplacement%len(c.pods)]]
		f.add(c.newEvent(pod), span/time.Duration(eventCount)*time.Duration(number))
	}
	check(l.compact(f.wait()))

	for _, end := range []time.Duration{eventTTL - compactionInterval, eventTTL} {
		l.compactionRevision = f.wait()
		for at := end - compactionInterval; at < end; {
			r, pause := c.next()
			at += pause
			if r.verb != get {
				f.add(r, at)
			}
		}
	}
	f.wait()
	return f.renewer
}

// add queues a write that the cluster made `at` this time of its last hour.
func (f *filler) add(r request, at time.Duration) {
	var leaseID int64
	if r.object.resource == events {
		server := f.nextServer()
		l, isNew := server.leaseOfNextEvent()
		if isNew {
			check(server.grant(context.Background(), l, firstExpiry+at))
			f.renewer.add(l.id, firstExpiry+at)
		}
		leaseID = l.id
	}

	// A transaction may change a key only once.
	if len(f.batch) == writesPerTxn || slices.ContainsFunc(f.batch, func(queued request) bool { return queued.object == r.object }) {
		f.send()
	}
	f.batch = append(f.batch, r)
	f.txn.Success = append(f.txn.Success, r.operation(leaseID))
}

func (f *filler) send() {
	batch, txn, written := f.batch, f.txn, make(chan struct{})
	f.batch, f.txn = nil, &pb.TxnRequest{}
	var earlier []chan struct{}
	for _, r := range batch {
		earlier = append(earlier, r.object.written)
		r.object.written = written
	}

	f.calls.start(func(ctx context.Context) {
		defer close(written)
		waitFor(earlier...)
		response, err := pb.NewKVClient(f.servers[0].connections[pods]).Txn(ctx, txn)
		check(err)
		for _, r := range batch {
			r.recordWrite(response.Header.Revision)
		}
	})
}

// wait returns the store's revision after all queued writes.
func (f *filler) wait() int64 {
	f.send()
	f.calls.wait()
	revision, err := f.currentRevision()
	check(err)
	return revision
}

// A renewer keeps leases alive. So each expires by its TTL after the run begins, however long the filling took.
type renewer struct {
	mutex  sync.Mutex
	stream pb.Lease_LeaseKeepAliveClient
	leases []renewedLease
}

type renewedLease struct {
	id        int64
	ttl       time.Duration
	renewedAt time.Time
}

func startRenewer(server *apiServer) *renewer {
	stream, err := pb.NewLeaseClient(server.connections[events]).LeaseKeepAlive(context.Background())
	check(err)
	r := &renewer{stream: stream}
	go func() {
		for range time.Tick(time.Second) {
			r.mutex.Lock()
			for index, l := range r.leases {
				if time.Since(l.renewedAt) > l.ttl/4 {
					r.renew(&r.leases[index])
				}
			}
			r.mutex.Unlock()
		}
	}()
	return r
}

func (r *renewer) add(id int64, ttl time.Duration) {
	r.mutex.Lock()
	defer r.mutex.Unlock()
	r.leases = append(r.leases, renewedLease{id, ttl, time.Now()})
}

func (r *renewer) renew(l *renewedLease) {
	check(r.stream.Send(&pb.LeaseKeepAliveRequest{ID: l.id}))
	response, err := r.stream.Recv()
	check(err)
	if response.TTL <= 0 {
		log.Fatal("a lease expired while the store was filled")
	}
	l.renewedAt = time.Now()
}

// finish renews each lease for the last time.
func (r *renewer) finish() {
	r.mutex.Lock()
	defer r.mutex.Unlock()
	for index := range r.leases {
		r.renew(&r.leases[index])
	}
	r.leases = nil
}
