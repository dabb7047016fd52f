//! Shared configuration.

use std::collections::BTreeMap;

use etcd_client::{Client, Compare, CompareOp, KeyValue, Txn, TxnOp};

use super::core::{PrefixView, Result, text};

/// Sets a value to `change(old)`, and retries after a conflict.
pub async fn update_config(
    client: &Client,
    app: &str,
    name: &str,
    mut change: impl FnMut(Option<String>) -> String,
) -> Result<()> {
    let mut kv = client.kv_client();
    let key = format!("config/{app}/{name}");
    loop {
        let old = kv.get(&*key, None).await?.take_kvs().pop();
        // A missing key compares as revision 0.
        let revision = old.as_ref().map_or(0, KeyValue::mod_revision);
        let new_value = change(old.map(|old| text(old.value())));
        let put = TxnOp::put(&*key, new_value, None);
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
    let mut view = PrefixView::new(client, &prefix);
    loop {
        let kvs = view.next().await;
        let to_name_and_value = |kv: &KeyValue| (text(&kv.key()[prefix.len()..]), text(kv.value()));
        apply(kvs.iter().map(to_name_and_value).collect()).await;
    }
}
