package main

import (
	"context"
	"runtime"
	"sync"
	"syscall"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
)

const (
	// The default of the API server. Each compaction goes up to the revision that the store had at the one before.
	compactionInterval = 5 * time.Minute
	// The first compaction begins this long after the load.
	compactionDelay = 2 * time.Second
	// The default limit of requests in flight, of each API server.
	maxRequests = 600
	// Each request must be answered within this time.
	storeTimeout = time.Minute
)

// A load is a cluster on a store.
type load struct {
	settings
	cluster *cluster
	servers []*apiServer
	watches []*watch
	samples samples
	// The next compaction goes up to this revision.
	compactionRevision int64
}

func newLoad(s settings) *load {
	l := &load{settings: s, cluster: newCluster(s.nodes)}
	for number := range apiServerCount {
		l.servers = append(l.servers, newAPIServer(s, number))
	}
	l.samples.maxSlowWrites = int(s.maxSlowShare * s.length.Seconds() * l.cluster.writesPerSecond())
	l.samples.maxLatency = overloadLatency
	if s.expectsFaults {
		l.samples.maxLatency = storeTimeout
	}
	return l
}

func (l *load) nextServer() *apiServer { return l.servers[l.cluster.random.IntN(len(l.servers))] }

// run sends each request at its time, whether or not earlier ones are answered. It then waits for all responses, events,
// lists and compactions, so that a store gains nothing by putting them off.
func (l *load) run() result {
	for _, server := range l.servers {
		for _, r := range resources {
			l.watches = append(l.watches, server.startWatch(r, &l.samples))
		}
	}
	runtime.GC()
	began, cpuBefore := time.Now(), ownCPU()
	l.samples.began = began

	ctx, giveUp := context.WithCancel(context.Background())
	defer giveUp()
	var lists listTimes
	var listError error
	var compactionTime time.Duration
	var background sync.WaitGroup
	background.Go(func() { lists, listError = sendLists(ctx) })
	background.Go(func() { compactionTime = l.compactRepeatedly(ctx, began) })

	calls := newCalls(apiServerCount * maxRequests)
	for at := time.Duration(0); at < l.length && !l.samples.isOverloaded.Load(); {
		r, pause := l.cluster.next()
		at += pause
		time.Sleep(time.Until(began.Add(at)))
		calls.start(l.prepare(r, at))
	}
	took, cpu := time.Since(began), ownCPU()-cpuBefore
	calls.wait()

	if l.samples.isOverloaded.Load() {
		giveUp()
	}
	background.Wait()
	if !l.samples.isOverloaded.Load() {
		check(listError)
		for _, w := range l.watches {
			w.waitForWrites()
		}
		if l.expectsFaults {
			l.verifyObjects()
		}
	}

	r := l.samples.summarize()
	r.Seconds, r.GeneratorCPUShare = took.Seconds(), cpu.Seconds()/took.Seconds()
	r.CompactionSeconds, r.listTimes = compactionTime.Seconds(), lists
	for _, w := range l.watches {
		r.ExpiredEvents = max(r.ExpiredEvents, w.expired.Load())
	}
	return r
}

// prepare does the part of a request that depends on the order of requests, and returns the rest. The latency counts from
// the time at which the request is `due`, so a late start does not hide a stall.
func (l *load) prepare(r request, due time.Duration) func(context.Context) {
	server, earlier := l.nextServer(), r.object.written
	// Reads take their turn too. Otherwise a late one could follow the deletion of its pod.
	done := make(chan struct{})
	r.object.written = done
	var eventLease *lease
	var mustGrant bool
	if r.object.resource == events {
		eventLease, mustGrant = server.leaseOfNextEvent()
	}

	return func(ctx context.Context) {
		defer close(done)
		waitFor(earlier)
		if mustGrant && !l.samples.isAnswered(server.grant(ctx, eventLease, eventTTL)) {
			return
		}
		var leaseID int64
		if eventLease != nil {
			waitFor(eventLease.granted)
			leaseID = eventLease.id
		}
		// After a write without a response, the state of its key is unknown.
		if l.samples.hasFailed.Load() {
			return
		}

		if r.verb == get {
			if l.samples.isAnswered(server.read(ctx, r.object)) {
				l.samples.addRead(due)
			}
		} else if revision, err := server.write(ctx, r, leaseID); l.samples.isAnswered(err) {
			l.samples.addWrite(due, revision)
			for _, w := range l.watches {
				if w.resource == r.object.resource {
					w.missing.Add(1)
				}
			}
		}
	}
}

// compactRepeatedly returns the duration of the slowest compaction.
func (l *load) compactRepeatedly(ctx context.Context, began time.Time) (slowest time.Duration) {
	for at := compactionDelay; at < l.length; at += compactionInterval {
		select {
		case <-ctx.Done():
			return slowest
		case <-time.After(time.Until(began.Add(at))):
		}
		revision, err := l.currentRevision()
		if !l.samples.isAnswered(err) || !l.samples.isAnswered(l.compact(l.compactionRevision)) {
			break
		}
		l.compactionRevision, slowest = revision, max(slowest, time.Since(began)-at)
	}
	return slowest
}

// compact returns when the history is deleted. That must happen before an API server would begin the next compaction.
func (l *load) compact(revision int64) error {
	ctx, cancel := context.WithTimeout(context.Background(), compactionInterval)
	defer cancel()
	_, err := pb.NewKVClient(l.servers[0].connections[pods]).Compact(ctx, &pb.CompactionRequest{Revision: revision, Physical: true})
	// A call that was repeated may find its own first try.
	if l.expectsFaults && rpctypes.Error(err) == rpctypes.ErrCompacted {
		return nil
	}
	return err
}

func (l *load) currentRevision() (int64, error) {
	ctx, cancel := context.WithTimeout(context.Background(), storeTimeout)
	defer cancel()
	response, err := pb.NewKVClient(l.servers[0].connections[pods]).Range(ctx, &pb.RangeRequest{Key: []byte("compact_rev_key")})
	return response.GetHeader().GetRevision(), err
}

// waitFor waits until the channels are closed, and skips those that are nil.
func waitFor(channels ...chan struct{}) {
	for _, channel := range channels {
		if channel != nil {
			<-channel
		}
	}
}

// calls runs a bounded number of calls at a time.
type calls struct {
	slots   chan struct{}
	running sync.WaitGroup
}

func newCalls(limit int) *calls { return &calls{slots: make(chan struct{}, limit)} }
func (c *calls) wait()          { c.running.Wait() }

// start waits for a free slot.
func (c *calls) start(send func(context.Context)) {
	c.slots <- struct{}{}
	c.running.Go(func() {
		ctx, cancel := context.WithTimeout(context.Background(), storeTimeout)
		defer cancel()
		send(ctx)
		<-c.slots
	})
}

func ownCPU() time.Duration {
	var usage syscall.Rusage
	check(syscall.Getrusage(syscall.RUSAGE_SELF, &usage))
	return time.Duration(usage.Utime.Nano() + usage.Stime.Nano())
}
