//! `move-leader`: transfers leadership by etcd's API. The operator takes no part.

use anyhow::{Context as _, Result, bail, ensure};
use crds::{EtcdCluster, status::MemberPhase};

use crate::{
    apply::dry_run_suffix,
    cli::{DryRun, Target},
    cluster::{ClusterExt, join_or_none},
    credentials::User,
    members::{Connections, LiveMembers, LiveStatus, find_leader},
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
    let live = connections.fetch_statuses().await;
    let Transfer { from, to, to_id } =
        plan_transfer(&cluster, &live, member.map(|member| member.name.as_str()))?;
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

fn plan_transfer<'a>(
    cluster: &'a EtcdCluster,
    live: &'a LiveMembers,
    requested: Option<&str>,
) -> Result<Transfer<'a>> {
    let Some((from, leader)) = find_leader(live) else {
        let errors = live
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
        .filter_map(|member| Some((member.name.as_str(), live.get(&member.name)?.as_ref().ok()?)))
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
    use crate::fixtures::{cluster, live_members};

    #[test]
    fn the_follower_with_the_least_lag_is_the_default() {
        let cluster = cluster();
        let live = live_members(&[Some(9), Some(9), Some(5)]);
        let target = |requested| {
            let transfer = plan_transfer(&cluster, &live, requested).unwrap();
            (transfer.from, transfer.to, transfer.to_id)
        };
        assert_eq!(target(None), ("db-0", "db-1", 2));
        assert_eq!(target(Some("db-2")), ("db-0", "db-2", 3));
        assert_eq!(target(Some("db-0")), ("db-0", "db-0", 1));
    }

    #[test]
    fn both_members_must_respond() {
        let error = |indexes: &[Option<u64>], requested| {
            let cluster = cluster();
            let live = live_members(indexes);
            let error = plan_transfer(&cluster, &live, requested).unwrap_err();
            error.to_string()
        };
        assert!(error(&[Some(9), Some(9), None], Some("db-2")).ends_with("leader: db-1"));
        assert!(error(&[Some(9), None, None], None).contains("only healthy"));
        assert!(error(&[None, Some(9), Some(9)], None).contains("db-0: no response"));
    }
}
