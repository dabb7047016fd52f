'use strict';

const { Hold, follow, hex, withSession } = require('./core');

/** Waits for the lock, and holds it while `body(hold)` runs. `stop` is an optional AbortSignal. */
function withLock(client, name, ttl, body, stop) {
  return acquire(client, `locks/${name}/`, '', ttl, body, stop);
}

function acquire(client, prefix, value, ttl, body, stop) {
  return withSession(client, ttl, stop, async (lease, lost) => {
    const key = prefix + hex(lease);
    await client.put(key).value(value).lease(lease);
    for await (const waiters of follow(client, prefix, lost)) {
      if (!waiters.some((kv) => kv.lease === lease)) break;
      if (waiters[0].lease === lease) {
        return body(new Hold(client, key, waiters[0].create_revision, lost));
      }
    }
    stop?.throwIfAborted();
    throw new Error(`lost the lease while waiting for ${prefix}`);
  });
}

module.exports = { acquire, withLock };
