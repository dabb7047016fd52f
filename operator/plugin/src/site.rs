//! `demote`, `promote` and `rejoin`: change the role of one of two sites. Each talks to one Kubernetes cluster.

use anyhow::{Context as _, Result, ensure};
use crds::{
    EtcdCluster,
    replication::{ReplicationStatus, SiteRole},
    status::condition::STALLED,
};
use kube::ResourceExt;
use planner::names::{DEMOTE, REJOIN};
use serde_json::{Value, json};

use crate::{
    apply::change_cluster,
    changes::Change,
    cli::{DemoteArgs, DryRun, PromoteArgs, Target, WaitFlags},
    cluster::ClusterExt,
    goal::Goal,
    session::Session,
    terminal::print,
};

/// The reasons of `Stalled` with which the operator refuses a change of the role.
const REFUSALS: [&str; 5] = [
    "PromotionRequired",
    "PromotionRefused",
    "SuccessorRequired",
    "DemotionRefused",
    "Fenced",
];

fn status(cluster: &EtcdCluster) -> Option<&ReplicationStatus> {
    cluster.status.as_ref()?.replication.as_deref()
}

pub fn role(cluster: &EtcdCluster) -> Option<SiteRole> {
    status(cluster).map(|status| status.role)
}

/// Why the operator does not change the role as the spec asks.
pub fn refusal(cluster: &EtcdCluster) -> Option<String> {
    let stalled = cluster.true_condition(STALLED)?;
    // An annotation makes no new generation, so the status may still ask for it.
    let cluster_id = cluster.status.as_ref()?.cluster_id.as_ref();
    let is_answered = status(cluster).is_some_and(|site| site.awaits_confirmation)
        && cluster.annotations().get(DEMOTE) == cluster_id;
    (REFUSALS.contains(&stalled.reason.as_str()) && !is_answered).then(|| {
        format!(
            "{}. The request stays in the spec, and is retried",
            stalled.message
        )
    })
}

/// The line about the site in the output of `status`.
pub fn describe(cluster: &EtcdCluster) -> Option<String> {
    let status = status(cluster)?;
    let relation = if status.role == SiteRole::Superseded {
        "by"
    } else {
        "of"
    };
    let followed = status
        .followed_cluster_id
        .as_ref()
        .map(|id| format!(" {relation} cluster {id}"));
    let token = status
        .token
        .as_ref()
        .map(|token| format!(", token {token}"));
    let progress = status.progress.as_ref().map(|progress| {
        let feed = if progress.feed.is_empty() {
            "none"
        } else {
            &progress.feed
        };
        format!(
            ", revision {}, {} s and {} entries behind, feed: {feed}",
            progress.revision, progress.lag_seconds, progress.lag_entries
        )
    });
    let details: String = [followed, token, progress].into_iter().flatten().collect();
    Some(format!("Site: {:?}{details}", status.role))
}

/// The site's role, which must be one of `allowed` for the command to make sense.
fn require_role(cluster: &EtcdCluster, allowed: &[SiteRole], advice: &str) -> Result<SiteRole> {
    ensure!(
        cluster.spec.replication.is_some(),
        "the cluster has no spec.replication: add it first"
    );
    let role = role(cluster).context("the operator has not reported the role yet")?;
    ensure!(
        allowed.contains(&role),
        "the site has the role {role:?}. {advice}"
    );
    Ok(role)
}

fn change(replication: &Value, summary: String, goal: SiteRole) -> Change {
    Change {
        patch: Some(json!({ "spec": { "replication": replication } })),
        summary,
        goal: Some(Goal::Site(goal)),
    }
}

fn plan_demotion(cluster: &EtcdCluster, successor: Option<&str>) -> Result<Change> {
    require_role(
        cluster,
        &[SiteRole::Primary, SiteRole::Fenced],
        "Run this against the primary",
    )?;
    Ok(match successor {
        Some(successor) => {
            let cluster_id = cluster.status.as_ref().map(|status| &status.cluster_id);
            Change {
                patch: Some(json!({
                    "metadata": { "annotations": { DEMOTE: cluster_id } },
                    "spec": { "replication": { "role": "Standby", "successor": successor, "promotion": null } },
                })),
                summary: format!("demotion for site {successor} requested"),
                goal: Some(Goal::Site(SiteRole::Fenced)),
            }
        }
        None => change(
            &json!({ "role": "Primary" }),
            "demotion cancelled".to_owned(),
            SiteRole::Primary,
        ),
    })
}

pub async fn demote(session: &Session, args: &DemoteArgs) -> Result<()> {
    let plan = |cluster: &_| plan_demotion(cluster, args.successor.as_deref());
    change_cluster(session, &args.target, Some(&args.wait), plan).await?;
    if args.cancel || !args.wait.wait || args.target.dry_run != DryRun::None {
        return Ok(());
    }
    let cluster = session.get_cluster(&args.target.cluster).await?;
    match status(&cluster).and_then(|status| status.token.as_ref()) {
        Some(token) => print(&format!(
            "Writes have stopped. Promote the standby with --promotion-token {token}"
        )),
        None => Ok(()),
    }
}

fn plan_promotion(cluster: &EtcdCluster, args: &PromoteArgs) -> Result<Change> {
    let allowed: &[SiteRole] = match args.abandon {
        Some(_) => &[SiteRole::Standby, SiteRole::Superseded],
        None => &[SiteRole::Standby],
    };
    require_role(cluster, allowed, "Run this against the standby")?;
    let followed = status(cluster).and_then(|status| status.followed_cluster_id.as_ref());
    let followed = followed.context("the standby has no copy yet")?;
    let named = args
        .promotion_token
        .as_ref()
        .map(|token| token.split('.').nth(1).unwrap_or_default());
    ensure!(
        named.or(args.abandon.as_deref()) == Some(followed),
        "the other site has cluster {followed}, and the token or --abandon names another one"
    );
    // A merge patch removes the fields that are null.
    let promotion = json!({
        "token": args.promotion_token,
        "abandonCluster": args.abandon,
        "withoutClaim": args.without_claim.then_some(true),
    });
    Ok(change(
        &json!({ "role": "Primary", "promotion": promotion }),
        "promotion requested".to_owned(),
        SiteRole::Primary,
    ))
}

pub async fn promote(session: &Session, args: &PromoteArgs) -> Result<()> {
    change_cluster(session, &args.target, Some(&args.wait), |cluster| {
        plan_promotion(cluster, args)
    })
    .await?;
    if !args.wait.wait || args.target.dry_run != DryRun::None {
        return Ok(());
    }
    let cluster = session.get_cluster(&args.target.cluster).await?;
    let promotion = status(&cluster).and_then(|status| status.last_promotion.clone());
    let promotion = promotion.context("the status names no promotion")?;
    let revision = promotion.revision;
    print(&if promotion.forced {
        let time = promotion
            .complete_until
            .map_or("an unknown time".to_owned(), |time| time.0.to_string());
        format!(
            "It has all writes up to revision {revision}, and all that were acknowledged before {time}. Later ones are lost."
        )
    } else {
        format!("It continues at revision {revision}. No write was lost.")
    })
}

pub async fn rejoin(session: &Session, target: &Target, wait: &WaitFlags) -> Result<()> {
    change_cluster(session, target, Some(wait), plan_rejoin).await
}

fn plan_rejoin(cluster: &EtcdCluster) -> Result<Change> {
    require_role(
        cluster,
        &[SiteRole::Superseded],
        "Only a primary that another site has replaced gives up its data",
    )?;
    let cluster_id = cluster
        .status
        .as_ref()
        .and_then(|status| status.cluster_id.as_ref());
    let mut change = change(
        &json!({ "role": "Standby", "promotion": null }),
        "rejoin requested".to_owned(),
        SiteRole::Standby,
    );
    if let Some(patch) = &mut change.patch {
        patch["metadata"] = json!({ "annotations": { REJOIN: cluster_id } });
    }
    Ok(change)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn request_for_a_confirmation_is_no_refusal_once_it_is_given() {
        // (whether the status asks for the annotation, its value, whether the demotion counts as refused)
        for (awaits_confirmation, annotation, is_refused) in
            [(true, "c1", false), (true, "c0", true), (false, "c1", true)]
        {
            let cluster = json!({
                "metadata": { "annotations": { DEMOTE: annotation } },
                "spec": {},
                "status": {
                    "clusterID": "c1",
                    "replication": { "role": "Primary", "awaitsConfirmation": awaits_confirmation },
                    "conditions": [{
                        "type": STALLED, "status": "True", "reason": "DemotionRefused", "message": "",
                        "lastTransitionTime": "2026-01-01T00:00:00Z",
                    }],
                },
            });
            let cluster = serde_json::from_value(cluster).unwrap();
            assert_eq!(refusal(&cluster).is_some(), is_refused, "{cluster:?}");
        }
    }
}
