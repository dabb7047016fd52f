//! Shared configuration.

use std::collections::BTreeMap;

use etcd_client::{Client, Compare, CompareOp, KeyValue, Txn, TxnOp};

use super::core::{Follower, Result, text};

/// Sets a value to `change(old)`, and retries after a conflict.
pub async fn update_config(
    client: &Client,
    app: &str,
    name: &str,
    mut change: impl FnMut(Option<String>) -> String,
) -> Result<()> {
    let (mut kv, key) = (client.kv_client(), format!("config/{app}/{name}"));
    loop {
        let old = kv.get(&*key, None).await?.take_kvs().pop();
        let revision = old.as_ref().map_or(0, KeyValue::mod_revision);
        let put = TxnOp::put(&*key, change(old.map(|old| text(old.value()))), None);
        let if_unchanged =
            Txn::new().when([Compare::mod_revision(&*key, CompareOp::Equal, revision)]);
        if kv.txn(if_unchanged.and_then([put])).await?.succeeded() {
            return Ok(());
        }
    }
}

/// Calls `apply` with all settings of an application, as they were at one revision.
pub async fn follow_config<F: Future<Output = ()>>(
    client: &Client,
    app: &str,
    mut apply: impl FnMut(BTreeMap<String, String>) -> F,
) {
    let prefix = format!("config/{app}/");
    let mut follower = Follower::new(client, &prefix);
    loop {
        let kvs = follower.next().await;
        let setting = |kv: &KeyValue| (text(&kv.key()[prefix.len()..]), text(kv.value()));
        apply(kvs.iter().map(setting).collect()).await;
    }
}
