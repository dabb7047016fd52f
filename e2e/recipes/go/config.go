package recipes

import (
	"context"
	"strings"

	clientv3 "go.etcd.io/etcd/client/v3"
)

// UpdateConfig sets a value to change(old), and retries after a conflict. old is "" if the value is unset.
func UpdateConfig(ctx context.Context, c *clientv3.Client, app, name string, change func(old string) string) error {
	key := "config/" + app + "/" + name
	for {
		found, err := get(ctx, c, key)
		if err != nil {
			return err
		}
		old, revision := "", int64(0)
		if len(found.Kvs) > 0 {
			old, revision = string(found.Kvs[0].Value), found.Kvs[0].ModRevision
		}
		isUnchanged := clientv3.Compare(clientv3.ModRevision(key), "=", revision)
		response, err := transact(ctx, c, []clientv3.Cmp{isUnchanged}, clientv3.OpPut(key, change(old)))
		if err != nil || response.Succeeded {
			return err
		}
	}
}

// FollowConfig calls apply with all settings of an application, as they were at one revision, until ctx ends.
func FollowConfig(ctx context.Context, c *clientv3.Client, app string, apply func(map[string]string)) {
	prefix := "config/" + app + "/"
	for kvs := range follow(ctx, c, prefix) {
		settings := map[string]string{}
		for _, kv := range kvs {
			settings[strings.TrimPrefix(string(kv.Key), prefix)] = string(kv.Value)
		}
		apply(settings)
	}
}
