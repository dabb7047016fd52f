package main

import (
	"log"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

// A turn has the figures of one run of a replay.
type turn struct {
	Seconds           float64 `json:"seconds"`
	CompactionSeconds float64 `json:"compaction_seconds"`
	GeneratorCPUShare float64 `json:"generator_cpu_share"`
	Requests          int     `json:"requests"`
	Events            int     `json:"events"`
	WriteP50Millis    float64 `json:"write_p50_millis"`
	WriteP99Millis    float64 `json:"write_p99_millis"`
	ReadP99Millis     float64 `json:"read_p99_millis"`
	// From the time at which a put was due until a watcher has it.
	EventP99Millis float64 `json:"event_p99_millis"`
	IsOverloaded   bool    `json:"is_overloaded"`
}

// samples collects the latencies of a turn.
type samples struct {
	isOverloaded, hasTimedOut atomic.Bool

	mutex         sync.Mutex
	revision      int64
	reads, writes []time.Duration
	// When each put was due, and when each event arrived. An event may overtake its response, so they are joined later.
	puts, events []revisionTime
}

type revisionTime struct {
	revision int64
	time     time.Time
}

func (s *samples) reset() {
	s.mutex.Lock()
	defer s.mutex.Unlock()
	s.reads, s.writes, s.puts, s.events = nil, nil, nil, nil
	s.isOverloaded.Store(s.hasTimedOut.Load())
}

// checkAnswered returns false for the errors of a store that does not keep up. Any other error ends the program.
func (s *samples) checkAnswered(err error) bool {
	switch status.Code(err) {
	case codes.Canceled, codes.DeadlineExceeded, codes.Unavailable, codes.ResourceExhausted:
		s.hasTimedOut.Store(true)
		if !s.isOverloaded.Swap(true) {
			log.Print(err)
		}
		return false
	}
	check(err)
	return true
}

func (s *samples) addRead(due time.Time) {
	s.mutex.Lock()
	defer s.mutex.Unlock()
	s.reads = append(s.reads, time.Since(due))
}

func (s *samples) addWrite(due time.Time, revision int64, isPut bool) {
	if time.Since(due) > overloadLatency {
		s.isOverloaded.Store(true)
	}
	s.mutex.Lock()
	defer s.mutex.Unlock()
	s.writes = append(s.writes, time.Since(due))
	s.revision = max(s.revision, revision)
	if isPut {
		s.puts = append(s.puts, revisionTime{revision, due})
	}
}

func (s *samples) addEvent(revision int64) {
	s.mutex.Lock()
	defer s.mutex.Unlock()
	s.events = append(s.events, revisionTime{revision, time.Now()})
}

func (s *samples) currentRevision() int64 {
	s.mutex.Lock()
	defer s.mutex.Unlock()
	return s.revision
}

func (s *samples) summarize() turn {
	s.mutex.Lock()
	defer s.mutex.Unlock()
	dueTimes := map[int64]time.Time{}
	for _, put := range s.puts {
		dueTimes[put.revision] = put.time
	}
	var deliveries []time.Duration
	for _, event := range s.events {
		if due, isAnswered := dueTimes[event.revision]; isAnswered {
			deliveries = append(deliveries, event.time.Sub(due))
		}
	}
	return turn{
		Requests:       len(s.reads) + len(s.writes),
		ReadP99Millis:  percentileMillis(s.reads, 99),
		Events:         len(deliveries),
		WriteP50Millis: percentileMillis(s.writes, 50),
		WriteP99Millis: percentileMillis(s.writes, 99),
		EventP99Millis: percentileMillis(deliveries, 99),
		IsOverloaded:   s.isOverloaded.Load(),
	}
}

func percentileMillis(latencies []time.Duration, percent int) float64 {
	if len(latencies) == 0 {
		return 0
	}
	slices.Sort(latencies)
	return latencies[len(latencies)*percent/100].Seconds() * 1e3
}
