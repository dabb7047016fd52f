//! Finds a second primary by the heartbeat in its archive, while no member of that site answers. A restore makes no claim,
//! and with a new cluster ID no claim names it.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use process::format_error;
use proto::cairnpb::SiteStatus;
use standby::{SILENCE, is_recent};
use succession::fork::{find_successor, yield_to};
use tokio::time::{Instant, sleep, timeout};

use super::{WATCH_INTERVAL, fence_and_give_way, status};
use crate::shared::Shared;

/// The time between two looks at the archive, whose requests are billed: at most, and beside a second primary.
const MAX_INTERVAL: Duration = Duration::from_secs(20);
const RIVAL_INTERVAL: Duration = Duration::from_secs(3);

/// The task of a member with an archive of the other site.
pub(crate) async fn watch(shared: Arc<Shared>) {
    let site = &shared.site;
    let (mut last, mut interval, mut heard_at) = (None, WATCH_INTERVAL, Instant::now());
    while !site.is_superseded() {
        sleep(interval).await;
        // One member is enough. If that gives way, it raises the fence, and then the others look too.
        if !shared.is_leader() && !site.is_fenced.load(Ordering::Acquire) {
            (last, interval) = (None, WATCH_INTERVAL);
            *site.archived_rival.lock() = None;
            continue;
        }

        // A restore may have been made because that site has just died, so only a new heartbeat counts.
        let other = ask(&shared).await;
        match (&last, &other) {
            (Some(last), Some(other)) if is_later(other, last) => {
                heard_at = Instant::now();
                *site.archived_rival.lock() = Some(other.cluster_id.clone());
                settle(&shared, other).await;
            }
            (None, Some(_)) => heard_at = Instant::now(),
            (Some(last), Some(other)) if last.cluster_id != other.cluster_id => {
                heard_at = Instant::now()
            }
            _ if heard_at.elapsed() < SILENCE => {}
            _ => *site.archived_rival.lock() = None,
        }
        last = other;
        interval = if heard_at.elapsed() < SILENCE {
            RIVAL_INTERVAL
        } else {
            (2 * interval).min(MAX_INTERVAL)
        };
    }
}

/// Makes a restored cluster wait for the next heartbeat of the other site's primary. After its first write, one of
/// the two would lose writes.
pub(crate) async fn check_restore(shared: &Arc<Shared>) {
    let is_unused = {
        let state = shared.published.load();
        matches!(&state.histories[..], [.., _, last] if last.index == 0 && last.revision == state.view.revision())
    };
    let find_winner = async {
        // This heartbeat decides nothing: it may be older than the backup, and lack its history.
        let first = ask(shared)
            .await
            .filter(|other| is_recent(other.current_at))?;
        loop {
            sleep(WATCH_INTERVAL).await;
            if let Some(other) = ask(shared).await
                && is_later(&other, &first)
            {
                return Some(other);
            }
        }
    };
    if is_unused && let Ok(Some(other)) = timeout(SILENCE, find_winner).await {
        settle(shared, &other).await;
    }
    shared.site.is_unchecked.store(false, Ordering::Release);
}

fn is_later(other: &SiteStatus, earlier: &SiteStatus) -> bool {
    other.cluster_id == earlier.cluster_id && other.current_at > earlier.current_at
}

async fn ask(shared: &Shared) -> Option<SiteStatus> {
    let site = &shared.site;
    if !site.remote.ask().await.statuses.is_empty() {
        return None;
    }
    let other = site.remote.ask_archive().await?;
    (other.site != site.config.site.name).then_some(other)
}

/// Gives way if `other`, which is alive, has replaced this cluster.
async fn settle(shared: &Arc<Shared>, other: &SiteStatus) {
    let settled = async {
        let own = status(shared).await?;
        let successor = find_successor(&own, &other.forks).cloned();
        let Some(fork) = successor.or_else(|| yield_to(&own, other)) else {
            return Ok(());
        };
        // Any writer of the archive can cause this, so it never replaces data.
        fence_and_give_way(shared, fork).await
    };
    if let Err(error) = settled.await {
        shared.fail_node(format_error(&error));
    }
}
