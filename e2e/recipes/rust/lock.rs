//! A lock with fencing.

use etcd_client::Client;

use super::core::{Hold, PrefixView, Result, Session};

/// Waits for the lock `name`. If the holder dies, the lock is released after `ttl` seconds.
pub async fn lock(client: &Client, name: &str, ttl: i64) -> Result<Hold> {
    let value = "";
    acquire(client, &format!("locks/{name}/"), value, ttl).await
}

/// Queues up with a key below `prefix` that has `value`, and waits until that key is the oldest one.
pub async fn acquire(client: &Client, prefix: &str, value: &str, ttl: i64) -> Result<Hold> {
    let session = Session::open(client, ttl).await?;
    let key = format!("{prefix}{:x}", session.lease);
    client
        .kv_client()
        .put(&*key, value, session.put_options())
        .await?;
    let mut view = PrefixView::new(client, prefix);
    loop {
        let waiters = view.next().await;
        match waiters.iter().position(|kv| kv.key() == key.as_bytes()) {
            None => return Err(format!("lost the lease while waiting for {prefix}").into()),
            // The waiters are sorted by age, and the oldest one holds the lock.
            Some(0) => {
                let token = waiters[0].create_revision();
                return Ok(Hold {
                    session,
                    key,
                    token,
                });
            }
            Some(_) => {}
        }
    }
}
