//! Chooses the member at which `cairn history` finds the writes that a forced promotion has lost.

use std::{sync::Arc, time::Duration};

use anyhow::bail;
use client::{Failover, Members};
use inspect::{Point, Source};
use proto::cairnpb::{Fork, SiteRole};
use succession::fork::first_revision;

use super::{connect, grammar::Inspect};

/// A member that needs longer for its role is taken for an ordinary one, as is one that shows it only to root.
const ROLE_TIMEOUT: Duration = Duration::from_secs(2);

/// The cluster at the endpoints, for the changes after a point. Of a replaced cluster, only the member with the most
/// writes is read, which needs no quorum.
pub(super) async fn open_cluster(
    command: &Inspect,
    after: Option<Point>,
) -> anyhow::Result<Source> {
    let mut cluster = connect(command)?;
    let Some(Point::Revision(after)) = after else {
        return Ok(Source::Store(Arc::new(cluster)));
    };
    let members = Members::new(&command.client)?.with_call_timeout(ROLE_TIMEOUT);
    let answers = members.site_statuses().await.statuses;

    let has_skipped =
        |fork: &&Fork| fork.is_forced && (fork.revision..first_revision(fork)).contains(&after);
    let skipping = answers
        .iter()
        .find_map(|(_, status)| status.forks.iter().find(has_skipped));
    let old = answers.iter().filter(|(_, status)| {
        status.index > 0 && !status.forks.iter().any(|fork| has_skipped(&fork))
    });
    let is_superseded = answers
        .iter()
        .all(|(_, status)| status.role() == SiteRole::Superseded);
    match (old.max_by_key(|(_, status)| status.revision), skipping) {
        (Some((member, _)), _) if is_superseded || skipping.is_some() => {
            let (client, member) = (&command.client, vec![member.clone()]);
            let only = Failover::new(member, client.dial_timeout, client.command_timeout);
            cluster.members = Arc::new(only.without_leader());
        }
        (None, Some(fork)) => bail!(
            "revision {after} is one of cluster {}, and these members have the data of site {}, which has replaced it. \
             Their later changes are no lost writes. For those, give the endpoints of a superseded member, or the old \
             site's --archive. For the changes of the new cluster, give --from {}",
            fork.source,
            fork.site,
            first_revision(fork)
        ),
        _ => {}
    }
    Ok(Source::Store(Arc::new(cluster)))
}
