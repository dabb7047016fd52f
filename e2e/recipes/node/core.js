// What all recipes share: a lease, a fenced write, and a view of a prefix.
'use strict';

const { setTimeout: sleep } = require('timers/promises');
const { Etcd3, Range } = require('etcd3');

const CALL_TIMEOUT = 10_000; // milliseconds
const RETRY_DELAY = 1000;
const RESYNC_INTERVAL = 60_000; // Limits the harm of a watch that hangs without an error.

function connect(hosts) {
  return new Etcd3({
    hosts,
    defaultCallOptions: ({ isStream }) => (isStream ? {} : { deadline: Date.now() + CALL_TIMEOUT }),
    // By default the client repeats a failed transaction, although the server may have applied it.
    faultHandling: { global: { execute: (call) => call() } },
  });
}

/** Keeps a lease alive while `body(leaseId, lost)` runs. `lost` aborts when the lease may be lost, or with `stop`. */
async function withSession(client, ttl, stop, body) {
  const [lease, lost] = [client.lease(ttl), new AbortController()];
  const lose = () => lost.abort();
  // Without a connection, the client reports the loss only after twice the TTL.
  const deadline = setTimeout(lose, ttl * 1000);
  lease.on('lost', lose).on('keepaliveSucceeded', () => deadline.refresh());
  stop?.addEventListener('abort', lose);
  try {
    stop?.throwIfAborted();
    return await body(await lease.grant(), lost.signal);
  } finally {
    lose();
    clearTimeout(deadline);
    stop?.removeEventListener('abort', lose);
    await lease.revoke().catch(() => {}); // If this fails, the lease expires.
  }
}

/** A lock, a leadership or a claim on a task. `token` is its fencing token, a BigInt. */
class Hold {
  constructor(client, key, token, lost) {
    Object.assign(this, { client, key, token: BigInt(token), lost });
  }

  /** Applies the operations only if this hold still exists. Returns whether it did. */
  async commit(...operations) {
    const ifHeld = this.client.if(this.key, 'Create', '==', String(this.token));
    return (await ifHeld.then(...operations).commit()).succeeded;
  }
}

/** Yields the keys below a prefix, oldest first: now, and again after each change, until `stop` aborts. */
async function* follow(client, prefix, stop) {
  while (!stop?.aborted) {
    try {
      const found = await client.getAll().prefix(prefix).sort('Create', 'Ascend').exec();
      yield found.kvs;
      await waitForChange(client, prefix, found.header.revision, stop);
    } catch (error) {
      await backOff(prefix, error, stop);
    }
  }
}

// The client's own watcher can skip events when it reconnects, so this uses the gRPC stream.
// That stream ignores `client.namespace()`.
async function waitForChange(client, prefix, revision, stop) {
  const { start, end } = Range.prefix(prefix);
  const stream = await client.watchClient.watch();
  let timer, wake;
  try {
    await new Promise((resolve, reject) => {
      wake = resolve;
      timer = setTimeout(wake, stop?.aborted ? 0 : RESYNC_INTERVAL);
      stop?.addEventListener('abort', wake);
      stream.on('error', reject).on('end', () => reject(new Error('the watch ended')));
      stream.on('data', ({ events, canceled, cancel_reason }) => {
        if (canceled) reject(new Error(cancel_reason || 'the revision is compacted'));
        if (events.length > 0) wake();
      });
      const start_revision = String(BigInt(revision) + 1n);
      stream.write({ create_request: { key: start, range_end: end, start_revision } });
    });
  } finally {
    clearTimeout(timer);
    stop?.removeEventListener('abort', wake);
    // Without `end`, the client takes the cancellation for a failure of the connection.
    stream.end();
    stream.cancel();
  }
}

/** Logs an error, and delays the next attempt. */
async function backOff(what, error, stop) {
  if (stop?.aborted) return;
  console.warn(`${what} failed; retrying: ${error}`);
  await sleep(RETRY_DELAY);
}

/** The last part of a key that belongs to a lease. */
const hex = (leaseId) => BigInt(leaseId).toString(16);

module.exports = { Hold, backOff, connect, follow, hex, withSession };
