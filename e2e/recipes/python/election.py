from core import follow, logging_errors
from lock import acquire


def campaign(client, name, candidate, ttl, lead):
    """Calls `lead(hold)` for each term. When it returns, resigns and campaigns again."""
    while True:
        with logging_errors(f"election {name}"):
            with acquire(client, f"elections/{name}/", candidate, ttl) as hold:
                lead(hold)


def follow_leader(client, name):
    """Yields the current leader, or None."""
    for candidates in follow(client, f"elections/{name}/"):
        yield candidates[0].value.decode() if candidates else None
