'use strict';

const { backOff, follow } = require('./core');
const { acquire } = require('./lock');

/** Calls `lead(hold)` for each term. When it returns, resigns and campaigns again, until `stop` aborts. */
async function campaign(client, name, candidate, ttl, lead, stop) {
  while (!stop?.aborted) {
    try {
      await acquire(client, `elections/${name}/`, candidate, ttl, lead, stop);
    } catch (error) {
      await backOff(`election ${name}`, error, stop);
    }
  }
}

/** Yields the current leader, or undefined. */
async function* followLeader(client, name, stop) {
  for await (const candidates of follow(client, `elections/${name}/`, stop)) {
    yield candidates[0]?.value.toString();
  }
}

module.exports = { campaign, followLeader };
