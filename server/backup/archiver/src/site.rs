//! The archiver's part in a pair of sites. It fences a cluster whose succession is claimed in the archive, and writes
//! the heartbeat for a standby that follows the archive.

use std::time::Duration;

use anyhow::anyhow;
use archive::{Archive, Heartbeat, HeartbeatObject, KeysHash};
use client::{Member, Members, describe_status};
use process::format_error;
use proto::cairnpb::{SiteRole, SiteStatus, site_change::Change};
use succession::{
    fork::find_successor,
    history::{ids, is_same},
};
use tokio::{
    sync::watch,
    time::{Instant, sleep},
};
use tonic::Status;
use tracing::warn;

use super::{history::update_lineage, now};

/// The time between two looks at the archive, and between two heartbeats.
const INTERVAL: Duration = Duration::from_secs(5);
/// The time between two hashes. Each makes a member read all keys.
const HASH_INTERVAL: Duration = Duration::from_secs(3600);

/// Runs until it is dropped.
pub(super) async fn run(archive: Archive, members: Members) {
    let (hashes, last_hash) = watch::channel(None);
    let mut hashed: Option<(String, Instant)> = None;
    let mut last_error = String::new();
    let mut object = HeartbeatObject::default();
    let mut recorded_ids = Vec::new();
    loop {
        let mut answers = members.site_statuses().await.statuses;
        answers.retain(|(_, status)| status.role() != SiteRole::Standby);
        let mut result = fence_if_replaced(&archive, &members, &answers).await;
        result = result.and(record_new_ids(&archive, &answers, &mut recorded_ids).await);

        // Only a cluster with a site name pays for heartbeats.
        let current = answers.iter().filter(|(_, status)| {
            status.has_leader && !status.site.is_empty() && status.role() != SiteRole::Superseded
        });
        if let Some((member, status)) = current.clone().max_by_key(|(_, status)| status.index) {
            let cluster_id = &status.cluster_id;
            let is_recent =
                |(id, at): &(String, Instant)| id == cluster_id && at.elapsed() < HASH_INTERVAL;
            if !hashed.as_ref().is_some_and(is_recent) {
                hashed = Some((cluster_id.clone(), Instant::now()));
                tokio::spawn(take_hash(members.clone(), member.clone(), hashes.clone()));
            }
            let hash = last_hash.borrow().clone();
            // Only the leader may know it.
            let rival = current.map(|(_, status)| status.rival.clone()).max();
            let heartbeat = Heartbeat {
                lineage: status.histories.clone(),
                forks: status.forks.clone(),
                is_fenced: status.role() == SiteRole::Fenced,
                site: status.site.clone(),
                rival: rival.unwrap_or_default(),
                hash: hash
                    .filter(|(id, _)| id == cluster_id)
                    .map(|(_, hash)| hash),
                ..Heartbeat::default()
            };
            let write = async {
                let heartbeat = confirm(&members, member, heartbeat).await;
                let heartbeat =
                    heartbeat.map_err(|error| anyhow!(describe_status(member, &error)))?;
                Ok(archive
                    .put_heartbeat(cluster_id, &heartbeat, &mut object)
                    .await?)
            };
            result = result.and(write.await);
        }

        let error = result
            .err()
            .map(|error| format_error(&error))
            .unwrap_or_default();
        if !error.is_empty() && error != last_error {
            warn!(
                error,
                "could not exchange the state of the sites with the archive"
            );
        }
        last_error = error;
        sleep(INTERVAL).await;
    }
}

/// Adds a time, and a position that has all writes before it. A member that is cut off still reports a leader for a while.
async fn confirm(
    members: &Members,
    member: &Member,
    heartbeat: Heartbeat,
) -> Result<Heartbeat, Status> {
    let (time, linearizable) = (now(), true);
    members.list_voter_urls(member, linearizable).await?;
    let status = members.status(member).await?;
    Ok(Heartbeat {
        time,
        index: status.raft_applied_index,
        revision: status.header.unwrap_or_default().revision,
        ..heartbeat
    })
}

/// A member whose stored state lacks the history's ID adds another one, and a standby may know only that.
async fn record_new_ids(
    archive: &Archive,
    answers: &[(Member, SiteStatus)],
    recorded: &mut Vec<String>,
) -> anyhow::Result<()> {
    let lineages = answers.iter().map(|(_, status)| &status.histories);
    if let Some(lineage) = lineages.max_by_key(|lineage| ids(lineage).len())
        && ids(lineage).len() > 1
        && ids(lineage) != *recorded
    {
        if let Some(mut newest) = archive.list_histories().await?.pop()
            && is_same(ids(&newest.lineage), ids(lineage))
        {
            update_lineage(archive, &mut newest, lineage).await;
        }
        *recorded = ids(lineage).to_vec();
    }
    Ok(())
}

async fn fence_if_replaced(
    archive: &Archive,
    members: &Members,
    answers: &[(Member, SiteStatus)],
) -> anyhow::Result<()> {
    let unaware: Vec<_> = answers
        .iter()
        .filter(|(_, status)| status.successor.is_none())
        .collect();
    let Some((_, first)) = unaware.first() else {
        return Ok(());
    };
    let claims = archive.claims(&first.cluster_id).await?;
    for (member, status) in unaware {
        if let Some(fork) = find_successor(status, &claims) {
            warn!(
                endpoint = member.endpoint,
                site = fork.site,
                "another site has replaced this cluster; fencing the member"
            );
            if let Err(error) = members
                .change_site(member, Change::Supersede(fork.clone()))
                .await
            {
                warn!(
                    error = describe_status(member, &error),
                    "could not fence the member"
                );
            }
        }
    }
    Ok(())
}

/// Publishes a member's hash with the ID of its cluster.
async fn take_hash(
    members: Members,
    member: Member,
    hashes: watch::Sender<Option<(String, KeysHash)>>,
) {
    let newest = 0;
    match members.hash_keys(&member, newest).await {
        Ok(response) => {
            let cluster_id = response.header.unwrap_or_default().cluster_id;
            let hash = KeysHash {
                revision: response.hash_revision,
                compact_revision: response.compact_revision,
                hash: response.hash,
            };
            hashes.send_replace(Some((format!("{cluster_id:x}"), hash)));
        }
        Err(error) => warn!(
            error = describe_status(&member, &error),
            "could not take a hash for the standby"
        ),
    }
}
