package recipes

import (
	"context"
	"fmt"
	"slices"

	clientv3 "go.etcd.io/etcd/client/v3"
)

// Register keeps an address registered until ctx ends.
func Register(ctx context.Context, c *clientv3.Client, service, address string, ttl int64) {
	for ctx.Err() == nil {
		err := withSession(ctx, c, ttl, func(alive context.Context, lease clientv3.LeaseID) error {
			key := fmt.Sprintf("services/%s/%x", service, lease)
			_, err := transact(alive, c, nil, clientv3.OpPut(key, address, clientv3.WithLease(lease)))
			if err == nil {
				<-alive.Done()
			}
			return err
		})
		backOff(ctx, service, err)
	}
}

// Discover calls report with the sorted addresses of a service, without duplicates, until ctx ends.
func Discover(ctx context.Context, c *clientv3.Client, service string, report func([]string)) {
	for kvs := range follow(ctx, c, "services/"+service+"/") {
		var addresses []string
		for _, kv := range kvs {
			addresses = append(addresses, string(kv.Value))
		}
		slices.Sort(addresses)
		report(slices.Compact(addresses))
	}
}
