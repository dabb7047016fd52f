'use strict';

const { Hold, backOff, follow, withSession } = require('./core');

/** Adds a task. Returns false if a task with this ID is queued or completed. */
async function enqueue(client, queue, id, payload) {
  const [task, result] = [`queues/${queue}/tasks/${id}`, `results/${queue}/${id}`];
  const ifNew = client.if(task, 'Create', '==', 0).and(result, 'Create', '==', 0);
  return (await ifNew.then(client.put(task).value(payload)).commit()).succeeded;
}

/** Runs tasks, oldest first, until `stop` aborts. `handle(id, payload, hold)` returns the result. */
async function work(client, queue, ttl, handle, stop) {
  const [tasks, claims] = [`queues/${queue}/tasks/`, `queues/${queue}/claims/`];
  const idOf = (key) => key.slice(tasks.length);
  while (!stop?.aborted) {
    try {
      for await (const kvs of follow(client, `queues/${queue}/`, stop)) {
        const found = new Map(kvs.map((kv) => [kv.key.toString(), kv]));
        const key = [...found.keys()].find((key) => key.startsWith(tasks) && !found.has(claims + idOf(key)));
        if (key) await runTask(client, queue, idOf(key), found.get(key), ttl, handle, stop);
      }
    } catch (error) {
      await backOff(`queue ${queue}`, error, stop);
    }
  }
}

function runTask(client, queue, id, task, ttl, handle, stop) {
  const claim = `queues/${queue}/claims/${id}`;
  return withSession(client, ttl, stop, async (lease, lost) => {
    const ifFree = client.if(task.key, 'Mod', '==', task.mod_revision).and(claim, 'Create', '==', 0);
    const claimed = await ifFree.then(client.put(claim).value('').lease(lease)).commit();
    if (!claimed.succeeded) return;
    const hold = new Hold(client, claim, claimed.header.revision, lost);
    const result = client.put(`results/${queue}/${id}`).value(await handle(id, task.value, hold));
    // If the claim is lost, this changes nothing, and the task runs again.
    await hold.commit(result, client.delete().key(task.key), client.delete().key(claim));
  });
}

module.exports = { enqueue, work };
