'use strict';

const { once } = require('events');
const { backOff, follow, hex, withSession } = require('./core');

/** Keeps an address registered until `stop` aborts. */
async function register(client, service, address, ttl, stop) {
  while (!stop?.aborted) {
    try {
      await withSession(client, ttl, stop, async (lease, lost) => {
        await client.put(`services/${service}/${hex(lease)}`).value(address).lease(lease);
        if (!lost.aborted) await once(lost, 'abort');
      });
    } catch (error) {
      await backOff(`service ${service}`, error, stop);
    }
  }
}

/** Yields the sorted addresses of a service, without duplicates. */
async function* discover(client, service, stop) {
  for await (const kvs of follow(client, `services/${service}/`, stop)) {
    yield [...new Set(kvs.map((kv) => kv.value.toString()))].sort();
  }
}

module.exports = { discover, register };
