//! `move-leader`: transfers leadership through etcd's API, without involving the operator.

use anyhow::{Context as _, Result, bail, ensure};
use crds::{EtcdCluster, status::MemberPhase};

use crate::{
    apply::dry_run_suffix,
    cli::{DryRun, Target},
    cluster::{ClusterExt, join_or_none},
    credentials::User,
    members::{Connections, LiveStatus, LiveStatuses, find_leader},
    session::Session,
    terminal::print,
};

#[derive(Debug, PartialEq)]
struct Transfer<'a> {
    from: &'a str,
    to: &'a str,
    to_id: u64,
}

pub async fn run(session: &Session, target: &Target, member: Option<&str>) -> Result<()> {
    let cluster = session.get_cluster(&target.cluster).await?;
    let member = member.map(|name| cluster.find_member(name)).transpose()?;
    let connections = Connections::open(session, &cluster, User::Root).await?;
    let live_statuses = connections.fetch_statuses().await;
    let Transfer { from, to, to_id } = plan_transfer(
        &cluster,
        &live_statuses,
        member.map(|member| member.name.as_str()),
    )?;
    let subject = format!("etcdcluster/{}", target.cluster);
    if from == to {
        return print(&format!("{subject}: {to} is the leader already"));
    }
    if target.dry_run == DryRun::None {
        let leader = connections.get(from).context("lost the connection")?;
        leader.move_leader(to_id).await?;
    }
    print(&format!(
        "{subject}: leadership transferred from {from} to {to}{}",
        dry_run_suffix(target.dry_run)
    ))
}

/// Chooses the new leader: the `requested` member, or else the healthy follower with the highest applied index. If
/// the requested member is the leader already, `from` and `to` are equal.
fn plan_transfer<'a>(
    cluster: &'a EtcdCluster,
    live_statuses: &'a LiveStatuses,
    requested: Option<&str>,
) -> Result<Transfer<'a>> {
    let Some((from, leader)) = find_leader(live_statuses) else {
        let errors = live_statuses
            .iter()
            .filter_map(|(name, status)| Some(format!("\n  {name}: {}", status.as_ref().err()?)));
        bail!("no leader responds{}", errors.collect::<String>());
    };
    if requested == Some(from) {
        let to = from;
        let to_id = leader.id;
        return Ok(Transfer { from, to, to_id });
    }

    let followers: Vec<(&str, &LiveStatus)> = cluster
        .members()
        .iter()
        .filter(|member| member.phase == MemberPhase::Ready && member.name != from)
        .filter_map(|member| {
            Some((
                member.name.as_str(),
                live_statuses.get(&member.name)?.as_ref().ok()?,
            ))
        })
        .filter(|(_, status)| !status.is_learner)
        .collect();
    if let Some(name) = requested {
        ensure!(
            followers.iter().any(|(follower, _)| *follower == name),
            "{name} is not a healthy voting member. These can become the leader: {}",
            join_or_none(followers.iter().map(|(name, _)| name))
        );
    }

    let (to, status) = followers
        .into_iter()
        .filter(|(name, _)| requested.is_none_or(|requested| requested == *name))
        .max_by_key(|(_, status)| status.applied)
        .with_context(|| format!("{from} is the only healthy voting member"))?;
    Ok(Transfer {
        from,
        to,
        to_id: status.id,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::{cluster, statuses_at_indexes};

    #[test]
    fn the_follower_with_the_least_lag_is_the_default() {
        let cluster = cluster();
        // The arguments are the log indexes of db-0 (the leader), db-1 and db-2.
        let live_statuses = statuses_at_indexes(&[Some(9), Some(9), Some(5)]);
        let transfer_to = |requested| {
            let transfer = plan_transfer(&cluster, &live_statuses, requested).unwrap();
            (transfer.from, transfer.to, transfer.to_id)
        };
        // (old leader, new leader, member ID of the new leader)
        assert_eq!(transfer_to(None), ("db-0", "db-1", 2));
        assert_eq!(transfer_to(Some("db-2")), ("db-0", "db-2", 3));
        assert_eq!(transfer_to(Some("db-0")), ("db-0", "db-0", 1));
    }

    #[test]
    fn the_old_and_the_new_leader_must_respond() {
        // `indexes` are the log indexes of db-0 (the leader), db-1 and db-2. `None` is a member that does not respond.
        let error_of = |indexes: &[Option<u64>], requested| {
            let cluster = cluster();
            let live_statuses = statuses_at_indexes(indexes);
            let error = plan_transfer(&cluster, &live_statuses, requested).unwrap_err();
            error.to_string()
        };
        // The requested member does not respond, so the error offers db-1 as the new leader.
        assert!(error_of(&[Some(9), Some(9), None], Some("db-2")).ends_with("leader: db-1"));
        assert!(error_of(&[Some(9), None, None], None).contains("only healthy"));
        assert!(error_of(&[None, Some(9), Some(9)], None).contains("db-0: no response"));
    }
}
