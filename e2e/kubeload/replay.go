package main

import (
	"context"
	"fmt"
	"runtime"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

const (
	// A turn's compaction begins this long after its load.
	compactionDelay = time.Second
	// A compaction must end before an API server would begin the next one.
	compactionTimeout = 5 * time.Minute
	// A write that takes this long ends the turn: the store does not keep up.
	overloadLatency = 3 * time.Second
)

// A replay sends one recording to a store as many tenants, in turns.
type replay struct {
	recorded *recording
	lapKeys  lapKeys
	tenants  []*tenant
	samples  samples
	// Recorded compactions follow the clock of the machine that recorded them, so each turn has one of its own. It goes
	// up to the revision at the turn's start.
	nextCompactionRevision atomic.Int64
}

func newReplay(recorded *recording, store target, tenantCount int) (*replay, error) {
	keys, err := findLapKeys(recorded.Lap)
	r := &replay{recorded: recorded, lapKeys: keys}
	for number := range tenantCount {
		phase := recorded.LapLength * time.Duration(number) / time.Duration(tenantCount)
		r.tenants = append(r.tenants, newTenant(r, store, fmt.Sprintf("tenant-%d", number), phase))
	}
	return r, err
}

func (r *replay) forAllTenants(work func(*tenant)) {
	var running sync.WaitGroup
	for _, t := range r.tenants {
		running.Go(func() { work(t) })
	}
	running.Wait()
}

// fill writes the objects and `history` of the cluster's time, as fast as it can. Then it opens the watches.
func (r *replay) fill(history time.Duration) {
	calls := newCalls(maxFillingTxns)
	for _, t := range r.tenants {
		t.fill(calls)
	}
	calls.wait()
	r.nextCompactionRevision.Store(r.samples.currentRevision())
	r.forAllTenants(func(t *tenant) {
		t.advance(maxRequests/len(r.tenants)+1, func(at time.Duration) (time.Time, bool) { return time.Now(), at < history })
	})
	r.forAllTenants((*tenant).openWatches)
	// The objects are no longer needed, and would slow down the garbage collector.
	r.recorded.Objects = nil
}

// run replays `length` of the cluster's time, and waits for all its responses and events. With a compaction, it goes
// on until that has ended, so that a store gains nothing by putting it off.
func (r *replay) run(length time.Duration, compacts bool) turn {
	r.samples.reset()
	runtime.GC()
	began, cpuBefore := time.Now(), ownCPU()

	var isCompacting atomic.Bool
	var compactionTime time.Duration
	var compaction sync.WaitGroup
	ctx, cancel := context.WithTimeout(context.Background(), compactionTimeout)
	if compacts {
		isCompacting.Store(true)
		r.nextCompactionRevision.Store(r.samples.currentRevision())
		kv := pb.NewKVClient(r.tenants[0].members[0].connection(0))
		compaction.Go(func() {
			defer isCompacting.Store(false)
			time.Sleep(compactionDelay)
			_, err := kv.Compact(ctx, &pb.CompactionRequest{Revision: r.nextCompactionRevision.Load(), Physical: true})
			r.samples.checkAnswered(err)
			compactionTime = time.Since(began) - compactionDelay
		})
	}

	r.forAllTenants(func(t *tenant) {
		t.advance(maxRequests, func(at time.Duration) (time.Time, bool) {
			if at >= length && !isCompacting.Load() || r.samples.isOverloaded.Load() {
				return time.Time{}, false
			}
			due := began.Add(at)
			time.Sleep(time.Until(due))
			return due, true
		})
	})
	took := time.Since(began)
	cpuShare := (ownCPU() - cpuBefore).Seconds() / took.Seconds()
	cancel()
	compaction.Wait()

	if !r.samples.isOverloaded.Load() {
		r.forAllTenants(func(t *tenant) {
			for _, member := range t.members {
				check(member.waitForEvents())
			}
		})
	}
	result := r.samples.summarize()
	result.Seconds, result.CompactionSeconds, result.GeneratorCPUShare = took.Seconds(), compactionTime.Seconds(), cpuShare
	return result
}

func ownCPU() time.Duration {
	var usage syscall.Rusage
	check(syscall.Getrusage(syscall.RUSAGE_SELF, &usage))
	return time.Duration(usage.Utime.Nano() + usage.Stime.Nano())
}
