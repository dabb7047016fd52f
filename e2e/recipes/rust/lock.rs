//! A lock with fencing.

use etcd_client::Client;

use super::core::{Follower, Hold, Result, Session};

/// Waits for the lock.
pub async fn lock(client: &Client, name: &str, ttl: i64) -> Result<Hold> {
    acquire(client, &format!("locks/{name}/"), "", ttl).await
}

pub async fn acquire(client: &Client, prefix: &str, value: &str, ttl: i64) -> Result<Hold> {
    let session = Session::open(client, ttl).await?;
    let key = format!("{prefix}{:x}", session.lease);
    client
        .kv_client()
        .put(&*key, value, session.attached())
        .await?;
    let mut follower = Follower::new(client, prefix);
    loop {
        let waiters = follower.next().await;
        match waiters.iter().position(|kv| kv.key() == key.as_bytes()) {
            None => return Err(format!("lost the lease while waiting for {prefix}").into()),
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
