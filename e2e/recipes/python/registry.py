from core import RETRY_DELAY, follow, logging_errors, session


def register(client, service, address, ttl, stop):
    """Keeps an address registered until the event `stop` is set."""
    while not stop.is_set():
        with logging_errors(f"service {service}"), session(client, ttl) as (lease, lost):
            client.put(f"services/{service}/{lease.id:x}", address, lease)
            while not lost.is_set() and not stop.wait(RETRY_DELAY):
                pass


def discover(client, service):
    """Yields the sorted addresses of a service, without duplicates."""
    for kvs in follow(client, f"services/{service}/"):
        yield sorted({kv.value.decode() for kv in kvs})
