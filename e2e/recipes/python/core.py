"""What all recipes share: a lease, a fenced write, and a view of a prefix."""

import contextlib
import dataclasses
import logging
import threading
import time

import etcd3
import grpc
from etcd3 import etcdrpc

CALL_TIMEOUT = 10  # seconds
RETRY_DELAY = 1
RESYNC_INTERVAL = 60  # Limits the harm of a watch that hangs without an error.
ERRORS = (etcd3.exceptions.Etcd3Exception, grpc.RpcError)


def connect(host, port):
    return etcd3.client(host, port, timeout=CALL_TIMEOUT)


@contextlib.contextmanager
def session(client, ttl):
    """Yields a lease that is kept alive, and an event that is set when it may be lost."""
    sent, lease, lost = time.monotonic(), client.lease(ttl), threading.Event()
    threading.Thread(target=keep_alive, args=(client, lease, sent, lost), daemon=True).start()
    try:
        yield lease, lost
    finally:
        lost.set()
        with contextlib.suppress(*ERRORS):  # If this fails, the lease expires.
            lease.revoke()


def keep_alive(client, lease, sent, lost):
    deadline, delay = sent + lease.ttl, lease.ttl / 3
    while not lost.wait(delay) and (sent := time.monotonic()) < deadline:
        try:
            # Unlike `lease.refresh()`, the stub can give up when the lease expires.
            [renewal] = client.leasestub.LeaseKeepAlive(
                iter([etcdrpc.LeaseKeepAliveRequest(ID=lease.id)]),
                timeout=deadline - sent,
                credentials=client.call_credentials,
                metadata=client.metadata,
            )
            deadline, delay = sent + renewal.TTL, renewal.TTL / 3  # 0 if the lease is gone
        except grpc.RpcError:
            delay = min(RETRY_DELAY, deadline - time.monotonic())
    lost.set()


@dataclasses.dataclass
class Hold:
    """A lock, a leadership or a claim on a task. `token` is its fencing token."""

    client: etcd3.Etcd3Client
    key: str
    token: int
    lost: threading.Event

    def commit(self, *operations):
        """Applies the operations only if this hold still exists. Returns whether it did."""
        is_held = self.client.transactions.create(self.key) == self.token
        return self.client.transaction([is_held], operations, [])[0]


def follow(client, prefix):
    """Yields the keys below a prefix, oldest first: now, and again after each change."""
    while True:
        try:
            found = client.get_prefix_response(prefix, sort_order="ascend", sort_target="create")
            yield found.kvs
            wait_for_change(client, prefix.encode(), found.header.revision)
        except ERRORS as error:
            logging.warning("failed to follow %s; retrying: %s", prefix, error)
            time.sleep(RETRY_DELAY)


def wait_for_change(client, prefix, revision):
    # The client's own watcher reconnects in a busy loop, so this uses the gRPC stub.
    end = etcd3.utils.increment_last_byte(prefix)
    create = etcdrpc.WatchCreateRequest(key=prefix, range_end=end, start_revision=revision + 1)
    stream = etcdrpc.WatchStub(client.channel).Watch(
        iter([etcdrpc.WatchRequest(create_request=create)]),
        timeout=RESYNC_INTERVAL,
        credentials=client.call_credentials,
        metadata=[("hasleader", "true"), *(client.metadata or ())],
    )
    try:
        for response in stream:
            if response.events:
                return
            if response.canceled:  # For example, the revision is compacted.
                break
    except grpc.RpcError as error:
        if error.code() != grpc.StatusCode.DEADLINE_EXCEEDED:
            raise
    finally:
        stream.cancel()
    time.sleep(RETRY_DELAY)


@contextlib.contextmanager
def logging_errors(what):
    """For the body of a retry loop: logs an exception, and delays the next attempt."""
    try:
        yield
    except Exception:
        logging.exception("%s failed; retrying", what)
        time.sleep(RETRY_DELAY)
