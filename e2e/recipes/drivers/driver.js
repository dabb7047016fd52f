// Runs the Node recipes for the tests. tests/recipes/driver.rs describes the protocol.
'use strict';

const { once } = require('events');
const readline = require('readline');
const { PassThrough } = require('stream');
const { followConfig, updateConfig } = require('../node/config');
const { connect } = require('../node/core');
const { campaign, followLeader } = require('../node/election');
const { withLock } = require('../node/lock');
const { discover, register } = require('../node/registry');
const { enqueue, work } = require('../node/work_queue');

const client = connect(process.argv[2]);

async function act(say, receive) {
  const ask = (text) => {
    say(text);
    return receive();
  };
  const serve = async (hold) => {
    let order = await ask(`held ${hold.token}`);
    while (order[0] !== 'return') {
      if (order[0] === 'write') {
        const written = await hold.commit(client.put(order[1]).value(order[2]));
        order = await ask(written ? 'written' : 'refused');
      } else {
        if (!hold.lost.aborted) await once(hold.lost, 'abort');
        order = await ask('lost');
      }
    }
  };
  const handle = async (id, payload) => {
    const [result] = await ask(`got ${id} ${payload}`);
    if (result === 'fail') throw new Error('the task failed');
    return result;
  };
  const show = async (states, format) => {
    for await (const state of states) await ask(`sees [${format(state)}]`);
  };
  const pairs = (settings) => [...settings.keys()].sort().map((name) => `${name}=${settings.get(name)}`);
  const orders = {
    lock: (name, ttl) => withLock(client, name, Number(ttl), serve),
    campaign: (name, candidate, ttl) => campaign(client, name, candidate, Number(ttl), serve),
    leader: (name) => show(followLeader(client, name), (leader) => leader ?? ''),
    enqueue: async (...task) => say((await enqueue(client, ...task)) ? 'added' : 'known'),
    work: (name, ttl) => work(client, name, Number(ttl), handle),
    update: (app, name) => updateConfig(client, app, name, async (old) => (await ask(`read [${old ?? ''}]`))[0]),
    config: (app) => show(followConfig(client, app), pairs),
    register: (name, address, ttl) => {
      const stop = new AbortController();
      receive().then(() => stop.abort());
      return register(client, name, address, Number(ttl), stop.signal);
    },
    discover: (name) => show(discover(client, name), String),
  };
  const [order, ...words] = await receive();
  await orders[order](...words);
}

const inboxes = new Map();
const lines = readline.createInterface({ input: process.stdin });
lines.on('close', () => process.exit(0));
lines.on('line', (line) => {
  const [actor, ...words] = line.split(' ');
  if (!inboxes.has(actor)) {
    inboxes.set(actor, new PassThrough({ objectMode: true }));
    const inbox = inboxes.get(actor)[Symbol.asyncIterator]();
    const say = (text) => console.log(`${actor} ${text}`);
    act(say, async () => (await inbox.next()).value).then(
      () => say('ended'),
      (error) => {
        console.error(actor, error);
        say('failed');
      },
    );
  }
  inboxes.get(actor).write(words);
});
