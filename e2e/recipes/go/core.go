// Package recipes has coordination recipes for etcd's Go client. docs/applications/recipes.md explains them.
package recipes

import (
	"context"
	"iter"
	"log/slog"
	"time"

	"go.etcd.io/etcd/api/v3/mvccpb"
	clientv3 "go.etcd.io/etcd/client/v3"
)

const (
	callTimeout = 10 * time.Second
	retryDelay  = time.Second
	// Limits the harm of a watch that hangs without an error.
	resyncInterval = time.Minute
)

// Connect returns a client that detects dead connections.
func Connect(endpoints ...string) (*clientv3.Client, error) {
	return clientv3.New(clientv3.Config{
		Endpoints:            endpoints,
		DialKeepAliveTime:    callTimeout,
		DialKeepAliveTimeout: callTimeout,
	})
}

// withSession keeps a lease alive while body runs. The context of body ends when the lease may be lost.
// Unlike concurrency.Session, it also revokes the lease after ctx has ended.
func withSession(ctx context.Context, c *clientv3.Client, ttl int64, body func(context.Context, clientv3.LeaseID) error) error {
	call, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()
	lease, err := c.Grant(call, ttl)
	if err != nil {
		return err
	}
	alive, lose := context.WithCancel(ctx)
	defer func() {
		lose()
		call, cancel := context.WithTimeout(context.WithoutCancel(ctx), callTimeout)
		defer cancel()
		_, _ = c.Revoke(call, lease.ID) // If this fails, the lease expires.
	}()
	renewals, err := c.KeepAlive(alive, lease.ID)
	if err != nil {
		return err
	}
	go func() {
		for range renewals {
		}
		lose()
	}()
	return body(alive, lease.ID)
}

// Hold is a lock, a leadership or a claim on a task.
type Hold struct {
	client *clientv3.Client
	key    string
	// Token is the fencing token.
	Token int64
}

// Commit applies the operations only if this hold still exists. It returns whether it did.
func (h Hold) Commit(ctx context.Context, ops ...clientv3.Op) (bool, error) {
	isHeld := clientv3.Compare(clientv3.CreateRevision(h.key), "=", h.Token)
	response, err := transact(ctx, h.client, []clientv3.Cmp{isHeld}, ops...)
	return err == nil && response.Succeeded, err
}

func transact(ctx context.Context, c *clientv3.Client, conditions []clientv3.Cmp, ops ...clientv3.Op) (*clientv3.TxnResponse, error) {
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()
	return c.Txn(ctx).If(conditions...).Then(ops...).Commit()
}

func get(ctx context.Context, c *clientv3.Client, key string, options ...clientv3.OpOption) (*clientv3.GetResponse, error) {
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()
	return c.Get(ctx, key, options...)
}

// follow yields the keys below a prefix, oldest first: now, and again after each change, until ctx ends.
func follow(ctx context.Context, c *clientv3.Client, prefix string) iter.Seq[[]*mvccpb.KeyValue] {
	oldestFirst := clientv3.WithSort(clientv3.SortByCreateRevision, clientv3.SortAscend)
	return func(yield func([]*mvccpb.KeyValue) bool) {
		for ctx.Err() == nil {
			found, err := get(ctx, c, prefix, clientv3.WithPrefix(), oldestFirst)
			if err == nil {
				if !yield(found.Kvs) {
					return
				}
				err = waitForChange(ctx, c, prefix, found.Header.Revision)
			}
			backOff(ctx, prefix, err)
		}
	}
}

// waitForChange fails if the watch is canceled, for example because the revision is compacted.
func waitForChange(ctx context.Context, c *clientv3.Client, prefix string, revision int64) error {
	ctx, cancel := context.WithTimeout(clientv3.WithRequireLeader(ctx), resyncInterval)
	defer cancel()
	response := <-c.Watch(ctx, prefix, clientv3.WithPrefix(), clientv3.WithRev(revision+1))
	return response.Err()
}

// backOff logs an error, if there is one, and delays the next attempt.
func backOff(ctx context.Context, what string, err error) {
	if err == nil || ctx.Err() != nil {
		return
	}
	slog.Warn("failed; retrying", "what", what, "error", err)
	select {
	case <-ctx.Done():
	case <-time.After(retryDelay):
	}
}
