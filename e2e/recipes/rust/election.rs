//! Leader election.

use etcd_client::Client;

use super::{
    core::{Hold, PrefixView, Result, back_off, text},
    lock::acquire,
};

/// Calls `lead` each time this candidate wins the election. Its argument is the leadership: dropping it resigns.
/// When `lead` returns, the candidate campaigns again.
pub async fn campaign<F: Future<Output = Result<()>>>(
    client: &Client,
    name: &str,
    candidate: &str,
    ttl: i64,
    mut lead: impl FnMut(Hold) -> F,
) {
    let prefix = format!("elections/{name}/");
    loop {
        let win_and_lead = async {
            let hold = acquire(client, &prefix, candidate, ttl).await?;
            lead(hold).await
        };
        if let Err(error) = win_and_lead.await {
            back_off(&prefix, error).await;
        }
    }
}

/// Calls `report` with the current leader, and again after each change of the candidates.
pub async fn follow_leader<F: Future<Output = ()>>(
    client: &Client,
    name: &str,
    mut report: impl FnMut(Option<String>) -> F,
) {
    let mut view = PrefixView::new(client, &format!("elections/{name}/"));
    loop {
        let candidates = view.next().await;
        // The oldest candidate is the leader.
        report(candidates.first().map(|kv| text(kv.value()))).await;
    }
}
