'use strict';

const { follow } = require('./core');

/** Sets a value to `change(old)`, and retries after a conflict. `old` is undefined if unset. */
async function updateConfig(client, app, name, change) {
  const key = `config/${app}/${name}`;
  for (;;) {
    const [old] = (await client.get(key).exec()).kvs;
    const put = client.put(key).value(await change(old?.value.toString()));
    const ifUnchanged = client.if(key, 'Mod', '==', old?.mod_revision ?? 0);
    if ((await ifUnchanged.then(put).commit()).succeeded) return;
  }
}

/** Yields a Map with all settings of an application, as they were at one revision. */
async function* followConfig(client, app, stop) {
  const prefix = `config/${app}/`;
  for await (const kvs of follow(client, prefix, stop)) {
    yield new Map(kvs.map((kv) => [kv.key.toString().slice(prefix.length), kv.value.toString()]));
  }
}

module.exports = { followConfig, updateConfig };
