//! Finds a successor at the member's own site. With `--members`, some members are promoted while the others are down,
//! and those may come back with a quorum of the old cluster. So may those beside a member that follows the other site.

use std::sync::Arc;

use datadir::role::Record;
use process::format_error;
use proto::cairnpb::{FirstMember, Fork, SiteStatus};
use succession::{
    fork::{find_successor, find_successor_beside, first_revision, has_copy_of, has_source_of},
    handover::find_missing_setting,
};
use tokio::time::sleep;

use super::{WATCH_INTERVAL, give_way, has_state, own_members, restart_as, status, supersede};
use crate::shared::Shared;

/// The task of a primary's member that has a site name. It has its own, because a member that hangs makes it wait.
pub(crate) async fn watch(shared: Arc<Shared>) {
    loop {
        sleep(WATCH_INTERVAL).await;
        let (looked, ()) = tokio::join!(look_for_successor(&shared), check_settings(&shared));
        if let Err(error) = looked {
            return shared.fail_node(format_error(&error));
        }
    }
}

/// A voter that was added without the settings of the site cannot report that itself, and no list of endpoints may have it.
async fn check_settings(shared: &Shared) {
    if shared.site.check_primary().is_ok() {
        let voters = ask_voters(shared).await;
        *shared.site.missing_setting.lock() = find_missing_setting(&Vec::from_iter(&voters));
    }
}

/// The statuses of the voters that answer, whichever site they name.
pub(super) async fn ask_voters(shared: &Shared) -> Vec<SiteStatus> {
    match shared.transport() {
        Some(transport) => standby::ask_voters(transport.client(), &own_members(shared)).await,
        None => Vec::new(),
    }
}

/// The name of a member that has rejoined, and has a copy of the successor.
pub(super) async fn find_copy(shared: &Shared, successor: &Fork) -> Option<String> {
    let mut voters = ask_voters(shared).await.into_iter();
    let (site, id) = (shared.site.name(), &successor.cluster_id);
    let copy = voters.find(|own| own.site == site && has_copy_of(own, id))?;
    Some(copy.member)
}

/// Asks the members without a raft connection whether they have replaced this cluster, and acts on that.
pub(crate) async fn look_for_successor(shared: &Arc<Shared>) -> anyhow::Result<()> {
    let Some(transport) = shared
        .transport()
        .filter(|_| shared.site.has_name() && has_state(shared))
    else {
        return Ok(());
    };
    let own_name = &shared.settings.name;
    let is_absent = |voter: &FirstMember| {
        let published = shared.published.load();
        let mut members = published.members.iter();
        voter.name != *own_name
            && members.any(|member| {
                member.name == voter.name && transport.active_since(member.id).is_none()
            })
    };
    let absent: Vec<_> = own_members(shared).into_iter().filter(is_absent).collect();
    let neighbours = standby::ask_neighbours(transport.client(), shared.site.name(), &absent).await;
    if neighbours.is_empty() {
        return Ok(());
    }

    let own = status(shared).await?;
    let mut successors = neighbours
        .iter()
        .filter_map(|neighbour| find_successor_beside(&own, neighbour));
    match (successors.next(), &own.successor) {
        (Some(fork), None) => supersede(shared, fork.clone()),
        // The successor that it knows is of the past, and so is the advice that names it.
        (Some(fork), Some(known))
            if first_revision(known) <= first_revision(fork) && known.site != own.site =>
        {
            restart_as(shared, &Record::Superseded(fork.clone()))
        }
        (Some(_), Some(_)) => Ok(()),
        // The other site may be gone, and then only its copies know of its promotion.
        (None, known) => {
            let copied = neighbours.iter().find_map(|neighbour| {
                let fork = find_successor(&own, &neighbour.forks)?;
                (has_copy_of(neighbour, &fork.cluster_id) && has_source_of(&own, fork))
                    .then_some(fork)
            });
            match copied.filter(|fork| known.as_ref().is_none_or(|known| known == *fork)) {
                Some(fork) => {
                    let may_clear = true;
                    give_way(shared, fork.clone(), may_clear).await
                }
                None => Ok(()),
            }
        }
    }
}
