package main

import (
	"log"
	"slices"
	"sync"
	"sync/atomic"
	"time"
)

const (
	// A write that takes longer counts as slow.
	slowLatency = 100 * time.Millisecond
	// A write that takes this long ends the run: the store does not keep up.
	overloadLatency = 10 * time.Second
)

// A result has the figures of a run.
type result struct {
	listTimes
	Seconds           float64 `json:"seconds"`
	CompactionSeconds float64 `json:"compaction_seconds"`
	GeneratorCPUShare float64 `json:"generator_cpu_share"`
	Writes            int     `json:"writes"`
	SlowWrites        int     `json:"slow_writes"`
	Reads             int     `json:"reads"`
	ExpiredEvents     int64   `json:"expired_events"`
	WriteP50Millis    float64 `json:"write_p50_millis"`
	WriteP99Millis    float64 `json:"write_p99_millis"`
	WriteMaxMillis    float64 `json:"write_max_millis"`
	ReadP99Millis     float64 `json:"read_p99_millis"`
	// From the time at which a write was due until a watcher has it.
	WatchP99Millis float64 `json:"watch_p99_millis"`
	// The latency of the slowest write that was due in each second.
	MaxMillisBySecond []int64 `json:"max_millis_by_second"`
	IsOverloaded      bool    `json:"is_overloaded"`
}

// samples collects the latencies of a run. All times count from `began`.
type samples struct {
	began                   time.Time
	maxSlowWrites           int
	maxLatency              time.Duration
	isOverloaded, hasFailed atomic.Bool

	mutex         sync.Mutex
	slowWrites    int
	reads, writes []time.Duration
	// When each write was due, and when a watcher got it. An event may overtake its response, so they are joined later.
	dueTimes, deliveries []revisionTime
}

type revisionTime struct {
	revision int64
	time     time.Duration
}

// isAnswered returns false for the errors of a store that does not keep up. Any other error ends the program.
func (s *samples) isAnswered(err error) bool {
	if isTransient(err) {
		s.isOverloaded.Store(true)
		if !s.hasFailed.Swap(true) {
			log.Print(err)
		}
		return false
	}
	check(err)
	return true
}

func (s *samples) addRead(due time.Duration) {
	s.mutex.Lock()
	defer s.mutex.Unlock()
	s.reads = append(s.reads, time.Since(s.began)-due)
}

func (s *samples) addWrite(due time.Duration, revision int64) {
	latency := time.Since(s.began) - due
	s.mutex.Lock()
	defer s.mutex.Unlock()
	s.writes, s.dueTimes = append(s.writes, latency), append(s.dueTimes, revisionTime{revision, due})
	if latency > slowLatency {
		s.slowWrites++
	}
	if latency > s.maxLatency || s.slowWrites > s.maxSlowWrites {
		s.isOverloaded.Store(true)
	}
}

func (s *samples) addDelivery(revision int64) {
	s.mutex.Lock()
	defer s.mutex.Unlock()
	s.deliveries = append(s.deliveries, revisionTime{revision, time.Since(s.began)})
}

func (s *samples) summarize() result {
	s.mutex.Lock()
	defer s.mutex.Unlock()
	dueTimes := map[int64]time.Duration{}
	maxima := make([]int64, time.Since(s.began)/time.Second+1)
	for index, due := range s.dueTimes {
		dueTimes[due.revision] = due.time
		maxima[due.time/time.Second] = max(maxima[due.time/time.Second], s.writes[index].Milliseconds())
	}
	var deliveries []time.Duration
	for _, delivery := range s.deliveries {
		if due, isAnswered := dueTimes[delivery.revision]; isAnswered {
			deliveries = append(deliveries, delivery.time-due)
		}
	}

	return result{
		Writes:            len(s.writes),
		SlowWrites:        s.slowWrites,
		Reads:             len(s.reads),
		WriteP50Millis:    percentileMillis(s.writes, 50),
		WriteP99Millis:    percentileMillis(s.writes, 99),
		WriteMaxMillis:    percentileMillis(s.writes, 100),
		ReadP99Millis:     percentileMillis(s.reads, 99),
		WatchP99Millis:    percentileMillis(deliveries, 99),
		MaxMillisBySecond: maxima,
		IsOverloaded:      s.isOverloaded.Load(),
	}
}

func percentileMillis(latencies []time.Duration, percent int) float64 {
	if len(latencies) == 0 {
		return 0
	}
	slices.Sort(latencies)
	return latencies[(len(latencies)-1)*percent/100].Seconds() * 1e3
}
