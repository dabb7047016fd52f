package recipes;

import static io.etcd.jetcd.common.exception.EtcdExceptionFactory.toEtcdException;
import static java.nio.charset.StandardCharsets.UTF_8;
import static java.util.concurrent.TimeUnit.NANOSECONDS;

import io.etcd.jetcd.ByteSequence;
import io.etcd.jetcd.Client;
import io.etcd.jetcd.KeyValue;
import io.etcd.jetcd.Watch;
import io.etcd.jetcd.common.exception.ErrorCode;
import io.etcd.jetcd.op.Cmp;
import io.etcd.jetcd.op.CmpTarget;
import io.etcd.jetcd.op.Op;
import io.etcd.jetcd.options.GetOption;
import io.etcd.jetcd.options.PutOption;
import io.etcd.jetcd.options.WatchOption;
import io.grpc.Context;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.TimeoutException;

/** What all recipes share: a lease, a fenced write, and a view of a prefix. Interrupt a thread to stop its recipe. */
public final class Core {
    private static final long CALL_TIMEOUT_SECONDS = 10;
    private static final long RETRY_DELAY_SECONDS = 1;
    /** Limits the harm of a watch that hangs without an error. */
    private static final long RESYNC_INTERVAL_SECONDS = 60;

    private Core() {}

    /** A callback that may fail. */
    public interface Body<T> {
        void accept(T value) throws Exception;
    }

    /** A lease that is kept alive until it is closed. */
    static final class Session implements AutoCloseable {
        final long lease;
        /** Opens when the lease may be lost. */
        final CountDownLatch lost = new CountDownLatch(1);
        private final Client client;

        Session(Client client, long ttl) throws Exception {
            this.client = client;
            long sent = System.nanoTime();
            var granted = await(client.getLeaseClient().grant(ttl));
            lease = granted.getID();
            var renewer = new Thread(() -> keepAlive(TimeUnit.SECONDS.toNanos(granted.getTTL()), sent));
            renewer.setDaemon(true);
            renewer.start();
        }

        // The client's own keepAlive waits ten seconds for its first response, whatever the TTL is.
        private void keepAlive(long ttl, long renewed) {
            try {
                for (long delay = ttl / 3; !lost.await(delay, NANOSECONDS); ) {
                    long sent = System.nanoTime();
                    try {
                        client.getLeaseClient().keepAliveOnce(lease).get(renewed + ttl - sent, NANOSECONDS);
                        renewed = sent;
                        delay = ttl / 3;
                    } catch (ExecutionException error) {
                        boolean isGone = toEtcdException(error.getCause()).getErrorCode() == ErrorCode.NOT_FOUND;
                        if (isGone || sent - renewed > ttl) {
                            return;
                        }
                        delay = TimeUnit.SECONDS.toNanos(RETRY_DELAY_SECONDS);
                    }
                }
            } catch (InterruptedException | TimeoutException expired) {
                // The lease was not renewed in time.
            } finally {
                lost.countDown();
            }
        }

        /** The option that attaches a key to this lease. */
        PutOption attached() {
            return PutOption.builder().withLeaseId(lease).build();
        }

        @Override
        public void close() throws InterruptedException {
            lost.countDown();
            try {
                await(client.getLeaseClient().revoke(lease));
            } catch (ExecutionException | TimeoutException ignored) {
                // The lease expires.
            }
        }
    }

    /** A lock, a leadership or a claim on a task. {@code token} is its fencing token. */
    public record Hold(Client client, ByteSequence key, long token, CountDownLatch lost) {
        /** Applies the operations only if this hold still exists. Returns whether it did. */
        public boolean commit(Op... operations) throws Exception {
            var ifHeld = client.getKVClient().txn().If(createdAt(key, token));
            return await(ifHeld.Then(operations).commit()).isSucceeded();
        }
    }

    /** A view of the keys below a prefix. */
    static final class Follower {
        private static final GetOption OLDEST_FIRST = GetOption.builder()
                .isPrefix(true)
                .withSortField(GetOption.SortTarget.CREATE)
                .withSortOrder(GetOption.SortOrder.ASCEND)
                .build();
        private final Client client;
        private final ByteSequence prefix;
        /** The revision of the last read, or 0 if the next read must not wait. */
        private long revision;

        Follower(Client client, String prefix) {
            this.client = client;
            this.prefix = bytes(prefix);
        }

        /** Returns the keys, oldest first: at once in the first call, and then after each change. */
        List<KeyValue> next() throws InterruptedException {
            while (true) {
                try {
                    if (revision > 0) {
                        waitForChange();
                    }
                    var found = await(client.getKVClient().get(prefix, OLDEST_FIRST));
                    revision = found.getHeader().getRevision();
                    return found.getKvs();
                } catch (Exception error) {
                    revision = 0;
                    backOff(text(prefix), error);
                }
            }
        }

        /** Fails if the watch breaks, or if the revision is compacted. */
        private void waitForChange() throws Exception {
            var changed = new CompletableFuture<Void>();
            var listener = Watch.listener(response -> changed.complete(null), changed::completeExceptionally);
            var option = WatchOption.builder().isPrefix(true).withRevision(revision + 1).withRequireLeader(true);
            // Closing a watcher leaves its gRPC stream open. Closing the context ends that stream.
            try (var context = Context.current().withCancellation();
                    var watcher = context.call(() -> client.getWatchClient().watch(prefix, option.build(), listener))) {
                changed.completeOnTimeout(null, RESYNC_INTERVAL_SECONDS, TimeUnit.SECONDS).get();
            }
        }
    }

    /** Logs an error, and delays the next attempt. Rethrows an interruption. */
    static void backOff(String what, Exception error) throws InterruptedException {
        if (error instanceof InterruptedException interrupted) {
            throw interrupted;
        }
        System.getLogger("recipes").log(System.Logger.Level.WARNING, what + " failed; retrying: " + error);
        TimeUnit.SECONDS.sleep(RETRY_DELAY_SECONDS);
    }

    static <T> T await(CompletableFuture<T> call) throws InterruptedException, ExecutionException, TimeoutException {
        return call.get(CALL_TIMEOUT_SECONDS, TimeUnit.SECONDS);
    }

    /** A missing key has the revision 0. */
    static Cmp createdAt(ByteSequence key, long revision) {
        return new Cmp(key, Cmp.Op.EQUAL, CmpTarget.createRevision(revision));
    }

    static Cmp modifiedAt(ByteSequence key, long revision) {
        return new Cmp(key, Cmp.Op.EQUAL, CmpTarget.modRevision(revision));
    }

    public static Op put(ByteSequence key, String value) {
        return Op.put(key, bytes(value), PutOption.DEFAULT);
    }

    public static ByteSequence bytes(String text) {
        return ByteSequence.from(text, UTF_8);
    }

    public static String text(ByteSequence bytes) {
        return bytes.toString(UTF_8);
    }
}
