import contextlib

from core import Hold, follow, session


def lock(client, name, ttl):
    """Waits for the lock, and holds it for the body of a `with` statement."""
    return acquire(client, f"locks/{name}/", "", ttl)


@contextlib.contextmanager
def acquire(client, prefix, value, ttl):
    with session(client, ttl) as (lease, lost):
        key = f"{prefix}{lease.id:x}"
        client.put(key, value, lease)
        for waiters in follow(client, prefix):
            if all(kv.lease != lease.id for kv in waiters):
                raise RuntimeError(f"lost the lease while waiting for {prefix}")
            if waiters[0].lease == lease.id:
                yield Hold(client, key, waiters[0].create_revision, lost)
                return
