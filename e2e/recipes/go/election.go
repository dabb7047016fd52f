package recipes

import (
	"context"

	clientv3 "go.etcd.io/etcd/client/v3"
)

// Campaign calls lead for each term. When lead returns, it resigns and campaigns again, until ctx ends.
func Campaign(ctx context.Context, c *clientv3.Client, name, candidate string, ttl int64, lead func(context.Context, Hold) error) {
	prefix := "elections/" + name + "/"
	for ctx.Err() == nil {
		backOff(ctx, prefix, acquire(ctx, c, prefix, candidate, ttl, lead))
	}
}

// FollowLeader calls report with the current leader, or with "", until ctx ends.
func FollowLeader(ctx context.Context, c *clientv3.Client, name string, report func(string)) {
	for candidates := range follow(ctx, c, "elections/"+name+"/") {
		leader := ""
		if len(candidates) > 0 {
			leader = string(candidates[0].Value)
		}
		report(leader)
	}
}
