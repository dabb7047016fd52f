package recipes;

import static java.util.stream.Collectors.toSet;
import static recipes.Core.*;

import io.etcd.jetcd.ByteSequence;
import io.etcd.jetcd.Client;
import io.etcd.jetcd.KeyValue;
import io.etcd.jetcd.op.Op;
import io.etcd.jetcd.options.DeleteOption;

/** A work queue that completes each task once. */
public final class WorkQueue {
    private WorkQueue() {}

    /** Runs a task and returns its result. */
    public interface Handler {
        String handle(String id, ByteSequence payload, Hold hold) throws Exception;
    }

    /** Adds a task. Returns false if a task with this ID is queued or completed. */
    public static boolean enqueue(Client client, String queue, String id, String payload) throws Exception {
        var task = bytes("queues/" + queue + "/tasks/" + id);
        var result = bytes("results/" + queue + "/" + id);
        var ifNew = client.getKVClient().txn().If(createdAt(task, 0), createdAt(result, 0));
        return await(ifNew.Then(put(task, payload)).commit()).isSucceeded();
    }

    /** Runs tasks, oldest first. */
    public static void work(Client client, String queue, long ttl, Handler handler) throws InterruptedException {
        String prefix = "queues/" + queue + "/", tasks = prefix + "tasks/";
        var follower = new Follower(client, prefix);
        while (true) {
            try {
                var kvs = follower.next();
                var keys = kvs.stream().map(kv -> text(kv.getKey())).collect(toSet());
                for (var task : kvs) {
                    var key = text(task.getKey());
                    if (key.startsWith(tasks) && !keys.contains(prefix + "claims/" + key.substring(tasks.length()))) {
                        runTask(client, queue, key.substring(tasks.length()), task, ttl, handler);
                        break;
                    }
                }
            } catch (Exception error) {
                backOff("queue " + queue, error);
                // The failed attempt may have changed no key, so the next read must not wait.
                follower = new Follower(client, prefix);
            }
        }
    }

    private static void runTask(Client client, String queue, String id, KeyValue task, long ttl, Handler handler)
            throws Exception {
        var claim = bytes("queues/" + queue + "/claims/" + id);
        try (var session = new Session(client, ttl)) {
            var claimed = await(client.getKVClient().txn()
                    .If(modifiedAt(task.getKey(), task.getModRevision()), createdAt(claim, 0))
                    .Then(Op.put(claim, ByteSequence.EMPTY, session.attached()))
                    .commit());
            if (claimed.isSucceeded()) {
                var hold = new Hold(client, claim, claimed.getHeader().getRevision(), session.lost);
                var result = put(bytes("results/" + queue + "/" + id), handler.handle(id, task.getValue(), hold));
                // If the claim is lost, this changes nothing, and the task runs again.
                hold.commit(result, Op.delete(task.getKey(), DeleteOption.DEFAULT), Op.delete(claim, DeleteOption.DEFAULT));
            }
        }
    }
}
