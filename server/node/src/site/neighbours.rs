//! Finds a successor at the member's own site. Some members of a fenced cluster can leave it and be promoted, while the
//! others still have a quorum.

use std::sync::Arc;

use process::format_error;
use proto::cairnpb::FirstMember;
use succession::fork::{find_successor, has_left_out};
use tokio::time::sleep;

use super::{WATCH_INTERVAL, own_members, status, supersede};
use crate::shared::Shared;

/// The task of a primary's member that has a site name. It has its own, because a member that hangs makes it wait.
pub(crate) async fn watch(shared: Arc<Shared>) {
    while !shared.site.is_superseded() {
        sleep(WATCH_INTERVAL).await;
        if let Err(error) = look_for_successor(&shared).await {
            return shared.fail_node(format_error(&error));
        }
    }
}

/// Asks the members without a raft connection whether they have replaced this cluster, and acts on that.
pub(super) async fn look_for_successor(shared: &Shared) -> anyhow::Result<()> {
    let Some(transport) = shared.transport() else {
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
    let site = &shared.site.config.site.name;
    let mut forks = standby::ask_for_forks(transport.client(), site, &absent).await;

    // The new cluster notifies its own members, which then join it.
    forks.retain(|fork| has_left_out(fork, site, own_name));
    if !forks.is_empty()
        && let Some(fork) = find_successor(&status(shared).await?, &forks)
    {
        supersede(shared, fork.clone())?;
    }
    Ok(())
}
