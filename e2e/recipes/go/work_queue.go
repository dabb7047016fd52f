package recipes

import (
	"context"
	"strings"

	"go.etcd.io/etcd/api/v3/mvccpb"
	clientv3 "go.etcd.io/etcd/client/v3"
)

// Handler runs a task and returns its result. Its context ends when the claim may be lost.
type Handler func(ctx context.Context, id string, payload []byte, hold Hold) (string, error)

// Enqueue adds a task. It returns false if a task with this ID is queued or completed.
func Enqueue(ctx context.Context, c *clientv3.Client, queue, id, payload string) (bool, error) {
	task, result := "queues/"+queue+"/tasks/"+id, "results/"+queue+"/"+id
	isNew := []clientv3.Cmp{isMissing(task), isMissing(result)}
	response, err := transact(ctx, c, isNew, clientv3.OpPut(task, payload))
	return err == nil && response.Succeeded, err
}

// Work runs tasks, oldest first, until ctx ends.
func Work(ctx context.Context, c *clientv3.Client, queue string, ttl int64, handle Handler) {
	prefix := "queues/" + queue + "/"
	for ctx.Err() == nil {
		for kvs := range follow(ctx, c, prefix) {
			if id, task := firstUnclaimed(prefix, kvs); task != nil {
				backOff(ctx, prefix, runTask(ctx, c, queue, id, task, ttl, handle))
				break
			}
		}
	}
}

func firstUnclaimed(prefix string, kvs []*mvccpb.KeyValue) (string, *mvccpb.KeyValue) {
	exists := map[string]bool{}
	for _, kv := range kvs {
		exists[string(kv.Key)] = true
	}
	for _, kv := range kvs {
		id, isTask := strings.CutPrefix(string(kv.Key), prefix+"tasks/")
		if isTask && !exists[prefix+"claims/"+id] {
			return id, kv
		}
	}
	return "", nil
}

func runTask(ctx context.Context, c *clientv3.Client, queue, id string, task *mvccpb.KeyValue, ttl int64, handle Handler) error {
	key, claim := string(task.Key), "queues/"+queue+"/claims/"+id
	return withSession(ctx, c, ttl, func(alive context.Context, lease clientv3.LeaseID) error {
		isFree := []clientv3.Cmp{clientv3.Compare(clientv3.ModRevision(key), "=", task.ModRevision), isMissing(claim)}
		claimed, err := transact(alive, c, isFree, clientv3.OpPut(claim, "", clientv3.WithLease(lease)))
		if err != nil || !claimed.Succeeded {
			return err
		}
		hold := Hold{c, claim, claimed.Header.Revision}
		result, err := handle(alive, id, task.Value, hold)
		if err != nil {
			return err
		}
		// If the claim is lost, this changes nothing, and the task runs again.
		_, err = hold.Commit(context.WithoutCancel(ctx),
			clientv3.OpPut("results/"+queue+"/"+id, result), clientv3.OpDelete(key), clientv3.OpDelete(claim))
		return err
	})
}

func isMissing(key string) clientv3.Cmp {
	return clientv3.Compare(clientv3.CreateRevision(key), "=", 0)
}
