//! Probes the peers every few seconds for round-trip time and clock drift, as etcd does.

use std::{sync::Arc, time::Duration};

use tokio::time::{MissedTickBehavior, interval};
use tracing::warn;

use super::shared::Shared;

/// Time between two probes of a member. It is below the five seconds after which etcd closes an idle connection.
const INTERVAL: Duration = Duration::from_secs(4);
/// A larger clock drift is logged.
const MAX_DRIFT: Duration = Duration::from_secs(1);
/// The warning about clock drift is logged for only one in this many probes.
const WARN_EVERY: u64 = 8;

/// Probes all peers periodically.
pub(crate) async fn run(shared: Arc<Shared>) {
    let mut ticks = interval(INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut round = 0;
    loop {
        ticks.tick().await;
        let others: Vec<(u64, Vec<String>)> = {
            let published = shared.published.load();
            published
                .members
                .iter()
                .filter(|member| member.id != shared.settings.member_id)
                .map(|member| (member.id, member.peer_urls.clone()))
                .collect()
        };
        let may_log_drift = round % WARN_EVERY == 0;
        for (id, urls) in others {
            tokio::spawn(probe(Arc::clone(&shared), id, urls, may_log_drift));
        }
        round += 1;
    }
}

async fn probe(shared: Arc<Shared>, id: u64, urls: Vec<String>, may_log_drift: bool) {
    let Some(transport) = shared.transport() else {
        return;
    };
    // A failed probe is not logged, because the peer's streams already report that it is unreachable.
    let Some(response) = transport.client().probe(&urls).await else {
        return;
    };
    shared
        .counters
        .snapshots
        .record_round_trip(id, response.took);
    super::health::record_probe(&shared, id, response.health.as_deref());
    let supports_engine_files = response.engine_format == Some(engine::FORMAT_VERSION);
    shared
        .snapshots
        .record_engine_file_support(id, supports_engine_files);
    let now = jiff::Timestamp::now();
    let Ok(peer_time) = response.now.parse::<jiff::Timestamp>() else {
        return;
    };
    let drift = now.duration_since(peer_time).unsigned_abs();
    // The peer's time was read during the round trip, so that much of the difference may be no drift.
    if may_log_drift && drift > MAX_DRIFT + response.took {
        warn!("remote-peer-id" = %format_args!("{id:x}"), "clock-drift" = ?drift, rtt = ?response.took,
            "prober found high clock drift");
    }
}
