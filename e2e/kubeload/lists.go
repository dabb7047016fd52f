package main

import (
	"context"
	"encoding/json"
	"fmt"
	"os"
	"os/exec"
	"slices"
	"sync"
	"syscall"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
)

const (
	// Since Kubernetes 1.34, each API server compares its cache with the store about this often.
	fullListInterval = 6 * time.Minute
	fullListPageSize = 10_000
	// The first of those lists begins this long after the load.
	fullListDelay = 20 * time.Second
	// A tool lists the pods of one namespace, in kubectl's pages.
	namespaceListInterval = 10 * time.Second
	namespaceListPageSize = 500
)

// The listTimes are the durations of the slowest lists.
type listTimes struct {
	FullListSeconds      float64 `json:"full_list_seconds"`
	NamespaceListSeconds float64 `json:"namespace_list_seconds"`
}

// sendLists runs the lists in a process that gets only idle time. Receiving a page takes a tenth of a second, which would
// otherwise delay the generator's writes, and count as latency of the store.
func sendLists(ctx context.Context) (times listTimes, err error) {
	command := exec.CommandContext(ctx, "chrt", slices.Concat([]string{"--idle", "0"}, os.Args, []string{"--lists"})...)
	command.Stderr = os.Stderr
	command.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	output, err := command.Output()
	if err != nil {
		return times, fmt.Errorf("the lists failed: %w", err)
	}
	return times, json.Unmarshal(output, &times)
}

func runLists(s settings) (times listTimes) {
	began := time.Now()
	var running sync.WaitGroup
	var mutex sync.Mutex
	repeat := func(server int, first, interval time.Duration, slowest *float64, list func(*grpc.ClientConn, int) error) {
		connection := connect(s, server)
		running.Go(func() {
			for round := 0; first+time.Duration(round)*interval < s.length; round++ {
				due := began.Add(first + time.Duration(round)*interval)
				time.Sleep(time.Until(due))
				check(list(connection, round))
				mutex.Lock()
				*slowest = max(*slowest, time.Since(due).Seconds())
				mutex.Unlock()
			}
		})
	}

	for server := range apiServerCount {
		first := min(fullListDelay, s.length/2) + fullListInterval*time.Duration(server)/apiServerCount
		repeat(server, first, fullListInterval, &times.FullListSeconds, func(connection *grpc.ClientConn, _ int) error {
			return list(connection, pods.prefix, fullListPageSize, func([]byte) {})
		})
	}
	namespaceCount := max(1, s.nodes*podsPerNode/podsPerNamespace)
	repeat(0, 0, namespaceListInterval, &times.NamespaceListSeconds, func(connection *grpc.ClientConn, round int) error {
		return list(connection, pods.prefix+namespace(round%namespaceCount), namespaceListPageSize, func([]byte) {})
	})
	running.Wait()
	return times
}

// list reads all pages at the revision of the first. They must have as many keys as the first page counts.
func list(connection *grpc.ClientConn, prefix string, pageSize int64, visit func(kv []byte)) error {
	request := &pb.RangeRequest{Key: []byte(prefix), RangeEnd: prefixEnd(prefix), Limit: pageSize}
	var counted, received uint64
	for hasMore := true; hasMore; {
		receive := func(page []byte) {
			if request.Revision == 0 {
				request.Revision = int64(find(find(page, rangeHeaderTag).bytes, headerRevisionTag).number)
				counted = find(page, rangeCountTag).number
			}
			var last []byte
			for tag, kv := range fields(page) {
				if tag == rangeKeyValuesTag {
					last = kv.bytes
					received++
					visit(last)
				}
			}
			request.Key = slices.Concat(find(last, keyTag).bytes, []byte{0})
			hasMore = find(page, rangeMoreTag).number != 0
		}
		ctx, cancel := context.WithTimeout(context.Background(), storeTimeout)
		err := connection.Invoke(ctx, pb.KV_Range_FullMethodName, request, receive, withoutDecoding)
		cancel()
		if err != nil {
			return err
		}
	}
	if received != counted || received == 0 {
		return fmt.Errorf("the list of %s has %d keys, and counts %d", prefix, received, counted)
	}
	return nil
}
