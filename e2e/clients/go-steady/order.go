package main

import (
	"context"
	"errors"
	"log"
	"strconv"
	"sync/atomic"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3lock/v3lockpb"
)

const (
	// Shorter than the silence after which a follower stops forwarding, so that a fault finds a write on its way.
	orderedPause = 150 * time.Millisecond
	holdTime     = 700 * time.Millisecond
	// Longer than any run, so that no expiry explains a second holder.
	lockSeconds = 3600
)

var holders atomic.Int32

// writeInOrder sends each put after the answer to the previous one, and reports a put that takes effect after a later one.
func writeInOrder(ctx context.Context, client *clientv3.Client) {
	counter := *key + "/counter"
	events := client.Watch(ctx, counter, clientv3.WithCreatedNotify())
	<-events
	go func() {
		highest := 0
		for response := range events {
			for _, event := range response.Events {
				number, err := strconv.Atoi(string(event.Kv.Value))
				if err != nil || number <= highest {
					report("late", time.Now(), 0, errors.New(string(event.Kv.Value)))
				}
				highest = max(highest, number)
			}
		}
	}()

	for number := 1; ; number++ {
		// Failed puts are counted at a steady rate elsewhere.
		_, _ = client.Put(ctx, counter, strconv.Itoa(number))
		time.Sleep(orderedPause)
	}
}

// contend takes and releases a lock for ever, and repeats each call until it succeeds.
func contend(ctx context.Context, client *clientv3.Client) {
	lease, err := client.Grant(ctx, lockSeconds)
	if err != nil {
		log.Fatal(err)
	}
	locks := v3lockpb.NewLockClient(client.ActiveConnection())
	for {
		lock, err := locks.Lock(ctx, &v3lockpb.LockRequest{Name: []byte(*key + "/lock"), Lease: int64(lease.ID)})
		if err != nil {
			time.Sleep(orderedPause)
			continue
		}
		if holders.Add(1) > 1 {
			report("holder", time.Now(), 0, errors.New("second"))
		}
		time.Sleep(holdTime)
		holders.Add(-1)
		for {
			if _, err := locks.Unlock(ctx, &v3lockpb.UnlockRequest{Key: lock.Key}); err == nil {
				break
			}
			time.Sleep(orderedPause)
		}
	}
}
