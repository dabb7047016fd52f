//! Leader election.

use etcd_client::Client;

use super::{
    core::{Follower, Hold, Result, back_off, text},
    lock::acquire,
};

/// Calls `lead` for each term. Dropping the hold resigns. When `lead` returns, campaigns again.
pub async fn campaign<F: Future<Output = Result<()>>>(
    client: &Client,
    name: &str,
    candidate: &str,
    ttl: i64,
    mut lead: impl FnMut(Hold) -> F,
) {
    let prefix = format!("elections/{name}/");
    loop {
        let term = async { lead(acquire(client, &prefix, candidate, ttl).await?).await };
        if let Err(error) = term.await {
            back_off(&prefix, error).await;
        }
    }
}

/// Calls `report` with the current leader.
pub async fn follow_leader<F: Future<Output = ()>>(
    client: &Client,
    name: &str,
    mut report: impl FnMut(Option<String>) -> F,
) {
    let mut follower = Follower::new(client, &format!("elections/{name}/"));
    loop {
        let candidates = follower.next().await;
        report(candidates.first().map(|kv| text(kv.value()))).await;
    }
}
