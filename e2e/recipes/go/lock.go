package recipes

import (
	"context"
	"fmt"
	"slices"

	"go.etcd.io/etcd/api/v3/mvccpb"
	clientv3 "go.etcd.io/etcd/client/v3"
)

// WithLock waits for the lock and holds it while body runs. The context of body ends when the lock may be lost.
func WithLock(ctx context.Context, c *clientv3.Client, name string, ttl int64, body func(context.Context, Hold) error) error {
	return acquire(ctx, c, "locks/"+name+"/", "", ttl, body)
}

func acquire(ctx context.Context, c *clientv3.Client, prefix, value string, ttl int64, body func(context.Context, Hold) error) error {
	return withSession(ctx, c, ttl, func(alive context.Context, lease clientv3.LeaseID) error {
		key := fmt.Sprintf("%s%x", prefix, lease)
		if _, err := transact(alive, c, nil, clientv3.OpPut(key, value, clientv3.WithLease(lease))); err != nil {
			return err
		}
		isOwn := func(kv *mvccpb.KeyValue) bool { return string(kv.Key) == key }
		for waiters := range follow(alive, c, prefix) {
			if !slices.ContainsFunc(waiters, isOwn) {
				break
			}
			if isOwn(waiters[0]) {
				return body(alive, Hold{c, key, waiters[0].CreateRevision})
			}
		}
		if err := ctx.Err(); err != nil {
			return err
		}
		return fmt.Errorf("lost the lease while waiting for %s", prefix)
	})
}
