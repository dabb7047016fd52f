//! A service registry.

use std::collections::BTreeSet;

use etcd_client::Client;

use super::core::{PrefixView, Result, Session, back_off, text};

/// Keeps an address registered until this future is dropped.
pub async fn register(client: &Client, service: &str, address: &str, ttl: i64) {
    loop {
        if let Err(error) = register_until_lost(client, service, address, ttl).await {
            back_off(service, error).await;
        }
    }
}

/// Registers the address under a new lease, and returns when that lease is lost.
async fn register_until_lost(
    client: &Client,
    service: &str,
    address: &str,
    ttl: i64,
) -> Result<()> {
    let session = Session::open(client, ttl).await?;
    let key = format!("services/{service}/{:x}", session.lease);
    client
        .kv_client()
        .put(key, address, session.put_options())
        .await?;
    session.lost.cancelled().await;
    Ok(())
}

/// Calls `report` with the addresses of a service, and again after each change.
pub async fn discover<F: Future<Output = ()>>(
    client: &Client,
    service: &str,
    mut report: impl FnMut(BTreeSet<String>) -> F,
) {
    let mut view = PrefixView::new(client, &format!("services/{service}/"));
    loop {
        let kvs = view.next().await;
        report(kvs.iter().map(|kv| text(kv.value())).collect()).await;
    }
}
