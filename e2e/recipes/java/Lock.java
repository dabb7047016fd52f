package recipes;

import static recipes.Core.*;

import io.etcd.jetcd.Client;

/** A lock with fencing. */
public final class Lock {
    private Lock() {}

    /** Waits for the lock, and holds it while {@code body} runs. */
    public static void withLock(Client client, String name, long ttl, Body<Hold> body) throws Exception {
        acquire(client, "locks/" + name + "/", "", ttl, body);
    }

    static void acquire(Client client, String prefix, String value, long ttl, Body<Hold> body) throws Exception {
        try (var session = new Session(client, ttl)) {
            var key = bytes(prefix + Long.toHexString(session.lease));
            await(client.getKVClient().put(key, bytes(value), session.attached()));
            var follower = new Follower(client, prefix);
            while (true) {
                var waiters = follower.next();
                if (waiters.stream().noneMatch(kv -> kv.getKey().equals(key))) {
                    throw new IllegalStateException("lost the lease while waiting for " + prefix);
                }
                if (waiters.get(0).getKey().equals(key)) {
                    body.accept(new Hold(client, key, waiters.get(0).getCreateRevision(), session.lost));
                    return;
                }
            }
        }
    }
}
