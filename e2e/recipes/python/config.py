from core import follow


def update_config(client, app, name, change):
    """Sets a value to `change(old)`, and retries after a conflict. `old` is None if unset."""
    t, key = client.transactions, f"config/{app}/{name}"
    while True:
        old, meta = client.get(key)
        is_unchanged = t.mod(key) == (meta.mod_revision if meta else 0)
        new = change(old.decode() if meta else None)
        if client.transaction([is_unchanged], [t.put(key, new)], [])[0]:
            return


def follow_config(client, app):
    """Yields all settings of an application, as they were at one revision."""
    prefix = f"config/{app}/"
    for kvs in follow(client, prefix):
        yield {kv.key.decode().removeprefix(prefix): kv.value.decode() for kv in kvs}
