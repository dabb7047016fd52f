//! Two sites: the operator passes on what the spec asks for, and the members change their roles themselves.
//!
//! | The site's role | `role: Primary` | `role: Standby` |
//! |---|---|---|
//! | Primary | The usual rules decide. | Fence it for the successor. |
//! | Fenced | Lift the fence, if it is the operator's. | Wait until the members see the successor. |
//! | Standby | Promote it, if the spec names its source. | Keep its members running. |
//! | Superseded | Promote it, if the spec abandons its successor. | Set its data aside, if an annotation names it. |
//!
//! Each request can be repeated, so the operator may die at any step. It never calls the other site.

use contract::Action;
use crds::{
    EtcdClusterStatus,
    replication::{DesiredRole, LastPromotion, Replication, SiteRole, StandbyProgress},
};
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use proto::cairnpb::{
    FirstMember, Fork, Promote, Rejoin, SiteStatus, Unfence, promote::Way, site_change::Change,
};
use succession::{Fence, Token, fork::follows_promoted_cluster};

use crate::{
    facts::Facts,
    message::{Reason, normalize_message, remedy::Remedy, stall::Stall},
    names::{DEMOTE, REJOIN},
    sites::following::report_following,
    step::{
        EtcdStep, RecordStep, Step, VolumeStep,
        backup::BackupStep,
        change::StatusChange,
        deferred::is_deferred,
        members::{new_record, record_as_standby},
        site::SiteStep,
        verdict::Verdict,
        wait::Awaited,
    },
};

/// How often the progress in the status changes. Each write of the status causes another reconciliation.
const PROGRESS_INTERVAL: SignedDuration = SignedDuration::from_secs(20);

const ROLE: &str = "spec.replication.role";

/// The member with the newest copy.
fn newest_standby<'a>(facts: &Facts<'a>) -> Option<(i64, &'a SiteStatus)> {
    let observed = facts.observed;
    let copies = observed
        .sites
        .iter()
        .filter(|(number, site)| observed.is_standby_member(**number) && site.index > 0);
    copies
        .max_by_key(|(_, site)| site.index)
        .map(|(number, site)| (*number, site))
}

/// A member that knows the successor of its cluster, and that successor.
fn superseded_member<'a>(facts: &Facts<'a>) -> Option<(i64, &'a SiteStatus, &'a Fork)> {
    let mut sites = facts.observed.sites.iter();
    sites.find_map(|(number, site)| Some((*number, site, site.successor.as_ref()?)))
}

/// Writes `status.replication`.
pub(crate) fn record_role(facts: &Facts<'_>, status: &mut EtcdClusterStatus) {
    let observed = facts.observed;
    let role = observed.site_role();
    if observed.spec.replication.is_none() && role == SiteRole::Primary {
        status.replication = None;
        return;
    }
    let replication = status.replication.get_or_insert_default();
    replication.role = role;
    let active = observed.active_site().map(|(_, site)| site);
    let token = active
        .map(|site| site.token.clone())
        .or(replication.token.take());
    replication.token = token.filter(|_| role == SiteRole::Fenced);
    let demotion = observed
        .spec
        .replication
        .as_ref()
        .filter(|spec| role == SiteRole::Primary && spec.role == DesiredRole::Standby);
    if role != SiteRole::Fenced && demotion.is_none() {
        replication.demoted_for = None;
    }
    replication.awaits_confirmation = demotion
        .and_then(|spec| find_outdated_demotion(facts, spec.successor.as_ref()?))
        .is_some();

    let forks = observed
        .sites
        .values()
        .filter_map(|site| site.successor.as_ref().or(site.forks.last()));
    if let Some(fork) = forks.max_by_key(|fork| fork.index) {
        replication.last_promotion = Some(LastPromotion {
            site: fork.site.clone(),
            revision: fork.revision,
            forced: fork.is_forced,
            // The API server stores whole seconds.
            complete_until: Timestamp::from_second(fork.current_at / 1000)
                .ok()
                .filter(|_| fork.current_at > 0)
                .map(Time),
        });
    }

    if role != SiteRole::Standby {
        let successor = superseded_member(facts).filter(|_| role == SiteRole::Superseded);
        replication.followed_cluster_id = successor.map(|(.., fork)| fork.cluster_id.clone());
        replication.progress = None;
    } else if let Some((_, site)) = newest_standby(facts) {
        replication.followed_cluster_id = Some(site.cluster_id.clone());
        let is_recent = replication.progress.as_ref().is_some_and(|progress| {
            observed.now.duration_since(progress.observed_at.0).abs() < PROGRESS_INTERVAL
        });
        if !is_recent {
            replication.progress = Some(StandbyProgress {
                feed: site.feed.clone(),
                revision: site.revision,
                lag_seconds: site.lag_millis.saturating_add(999) / 1000,
                lag_entries: site.lag_entries.try_into().unwrap_or(i64::MAX),
                compared_revision: Some(site.compared_revision).filter(|revision| *revision > 0),
                observed_at: Time(observed.now),
            });
        }
    }
}

/// Gives the PVCs and the bootstrap records of a promoted standby its new cluster.
pub(crate) fn adopt_promoted_cluster(facts: &Facts<'_>) -> Option<Verdict> {
    let observed = facts.observed;
    let (_, site) = observed.active_site()?;
    let cluster_id = facts
        .cluster_id
        .as_ref()
        .filter(|id| **id == site.cluster_id)?;
    let is_ancestor =
        |id: &String| id != cluster_id && site.forks.iter().any(|fork| fork.source == *id);

    let mut steps = observed.members.iter().filter_map(|(number, member)| {
        let is_standby_record = member
            .bootstrap_record()
            .is_some_and(|record| record.action == Action::Standby);
        let volume = member
            .volume
            .as_ref()
            .filter(|volume| match &volume.cluster_id {
                Some(id) => is_ancestor(id) || (is_standby_record && id != cluster_id),
                None => is_standby_record,
            });
        if let Some(volume) = volume {
            return Some(Step::Volume(VolumeStep::NoteCluster {
                member: *number,
                cluster_id: cluster_id.clone(),
                volume: volume.preconditions.clone(),
            }));
        }
        is_standby_record.then(|| {
            Step::Record(RecordStep::WriteRecord {
                member: *number,
                record: new_record(facts, *number, Action::Run, None),
                volume_uid: None,
                replaces: member
                    .record
                    .as_ref()
                    .map(|record| record.preconditions.clone()),
            })
        })
    });
    // A lost status is rebuilt from the IDs on all PVCs, which must agree.
    let mut retired = observed
        .retired
        .iter()
        .filter(|(_, volume)| volume.cluster_id.as_ref().is_some_and(is_ancestor));
    let step = steps.next().or_else(|| {
        let (number, volume) = retired.next()?;
        let step = Step::from(BackupStep::ForgetClusterId(
            *number,
            volume.preconditions.clone(),
        ));
        (!is_deferred(facts, step.name())).then_some(step)
    })?;
    Some(Verdict::working(
        step,
        Reason::Promoting,
        "recording the promotion on the members' objects",
    ))
}

/// Decides about the role of a site that is not the primary, or is to be demoted. While the role needs no step, later
/// rules keep the members up.
pub(crate) fn keep_site_role(facts: &Facts<'_>) -> Option<Verdict> {
    let observed = facts.observed;
    let spec = observed.spec.replication.as_deref();
    let verdict = match (observed.site_role(), spec) {
        (SiteRole::Primary, _) => return demote(facts, spec?),
        (SiteRole::Fenced, _) => await_successor(facts, spec),
        (SiteRole::Superseded, _) => rejoin_or_return(facts, spec),
        (SiteRole::Standby, Some(spec)) if spec.role == DesiredRole::Primary => {
            promote(facts, spec)
        }
        (SiteRole::Standby, Some(_)) => report_following(facts),
        (SiteRole::Standby, None) => {
            let cause = "the members are a standby, and spec.replication is gone";
            return Some(
                Stall::new(
                    Reason::ReplicationRemoved,
                    cause,
                    Remedy::correct("spec.replication"),
                )
                .into(),
            );
        }
    };
    let is_promoting = observed.sites.values().any(|site| site.is_promoting);
    let passes = !verdict.changes_anything() && !is_promoting;
    Some(Verdict {
        passes,
        ..verdict.with(StatusChange::Operation(None))
    })
}

/// The problem of a primary whose demotion cannot begin. It does not keep the usual rules from deciding.
pub(crate) fn demotion_problem(facts: &Facts<'_>) -> Option<Stall> {
    let spec = facts.observed.spec.replication.as_ref()?;
    if spec.role != DesiredRole::Standby || facts.observed.site_role() != SiteRole::Primary {
        return None;
    }
    let unnamed = || {
        let (cause, case) = (
            "this cluster is a primary",
            "To hand over to the other site",
        );
        Stall::choice(
            Reason::SuccessorRequired,
            cause,
            case,
            Remedy::elsewhere("name it in spec.replication.successor"),
        )
        .in_case(
            "To make a new standby",
            Remedy::elsewhere("create a new EtcdCluster"),
        )
        .in_case("Otherwise", Remedy::set(ROLE, "Primary"))
    };
    match &spec.successor {
        None => Some(unnamed()),
        Some(successor) => find_outdated_demotion(facts, successor)
            .or_else(|| refusal(facts, SiteStep::DEMOTE, Reason::DemotionRefused)),
    }
}

/// After a forced promotion, Git may still have this site's last demotion. Its fence would wait for a site that is gone.
fn find_outdated_demotion(facts: &Facts<'_>, successor: &str) -> Option<Stall> {
    let (_, site) = facts.observed.active_site()?;
    let (own, earlier) = site.forks.split_last()?;
    let was_demoted = earlier
        .iter()
        .any(|fork| fork.site == successor && !fork.is_forced);
    let is_confirmed = facts.observed.annotations.get(DEMOTE) == Some(&site.cluster_id);
    (own.is_forced && (was_demoted || !site.obstacle.is_empty()) && !is_confirmed).then(|| {
        let cause = "this site was promoted by force, and the spec may be from before that";
        let case = format!("If site {successor} follows again and is to take over");
        Stall::new(Reason::DemotionRefused, cause, Remedy::set(ROLE, "Primary"))
            .in_case(&case, Remedy::Annotate(DEMOTE, site.cluster_id.clone()))
    })
}

/// Why a step has failed the last time.
fn refusal(facts: &Facts<'_>, step: &str, reason: Reason) -> Option<Stall> {
    let failure = facts.observed.deferred.get(step)?;
    Some(refused_change(reason, &failure.message))
}

/// A member's refusal of a change of its role. Its error says what is in the way.
fn refused_change(reason: Reason, error: &str) -> Stall {
    Stall::new(
        reason,
        normalize_message(error),
        Remedy::elsewhere("mend what the error names"),
    )
    .or(Remedy::correct("spec.replication"))
}

/// The step that sends a request to a member. `None` while that request waits after a failure.
fn ask(facts: &Facts<'_>, number: i64, change: Change) -> Option<Step> {
    let address = facts
        .observed
        .members
        .get(&number)?
        .pod
        .as_ref()?
        .ip
        .clone()?;
    let step = SiteStep { address, change };
    (!is_deferred(facts, step.name())).then(|| Step::Etcd(EtcdStep::Site(Box::new(step))))
}

/// Fences the primary once all its members can become a standby, and no operation would be cut short.
fn demote(facts: &Facts<'_>, spec: &Replication) -> Option<Verdict> {
    let observed = facts.observed;
    let successor = spec
        .successor
        .as_ref()
        .filter(|_| spec.role == DesiredRole::Standby)?;
    let (number, _) = observed.active_site().filter(|_| observed.has_quorum())?;
    if facts.status.operation.is_some()
        || observed.sites.values().any(|site| site.site != spec.site)
        || find_outdated_demotion(facts, successor).is_some()
    {
        return None;
    }
    let step = ask(facts, number, Change::Fence(successor.clone()))?;

    Some(
        Verdict::working(
            step,
            Reason::Demoting,
            format!("stopping writes for site {successor}"),
        )
        .with(StatusChange::DemotedFor(successor.clone())),
    )
}

fn await_successor(facts: &Facts<'_>, spec: Option<&Replication>) -> Verdict {
    let replication = facts.status.replication.clone().unwrap_or_default();
    let token = replication
        .token
        .and_then(|token| token.parse::<Token>().ok());
    let is_fenced_for = |site: &&String| {
        token
            .as_ref()
            .is_some_and(|token| token.fence == Fence::for_site(site))
    };
    let desired_successor = spec
        .filter(|spec| spec.role == DesiredRole::Standby)
        .and_then(|spec| spec.successor.as_ref());
    if let Some(successor) = desired_successor.filter(is_fenced_for) {
        let message =
            format!("writes are stopped: promote site {successor} with status.replication.token");
        return Verdict::working(Step::Wait(Awaited::OtherSite), Reason::Demoted, message);
    }
    if replication
        .demoted_for
        .as_ref()
        .filter(is_fenced_for)
        .is_none()
    {
        let cause = "another site has fenced this cluster to take over";
        let cancel = Remedy::elsewhere("run 'cairn standby cancel'");
        return Verdict::without_reason(Step::Wait(Awaited::OtherSite)).stalled_by(Stall::choice(
            Reason::Fenced,
            cause,
            "If it was not promoted",
            cancel,
        ));
    }

    let member = facts.observed.active_site();
    let step = member
        .and_then(|(number, _)| ask(facts, number, Change::Unfence(Unfence { force: false })));
    Verdict {
        stalled: refusal(facts, SiteStep::CANCEL, Reason::Fenced),
        ..Verdict::working(
            step.unwrap_or(Step::Wait(Awaited::OtherSite)),
            Reason::Demoted,
            "cancelling the demotion",
        )
    }
}

fn rejoin_or_return(facts: &Facts<'_>, spec: Option<&Replication>) -> Verdict {
    let observed = facts.observed;
    let Some((number, site, fork)) = superseded_member(facts) else {
        return Verdict::working(
            Step::Wait(Awaited::OtherSite),
            Reason::MembersNotReady,
            "waiting for the members of a cluster that another site has replaced",
        );
    };
    let unaware = observed.sites.iter().find(|(number, other)| {
        other.cluster_id == site.cluster_id
            && other.successor.is_none()
            && !observed.is_standby_member(**number)
    });
    let next_step = |change: Option<Change>| match unaware {
        Some((number, _)) => ask(facts, *number, Change::Supersede(fork.clone())),
        None => ask(facts, number, change?),
    };

    if spec.is_some_and(|spec| spec.role == DesiredRole::Standby)
        && observed.annotations.get(REJOIN) == Some(&site.cluster_id)
    {
        // A member stays superseded until it has its copy, and all load at once.
        let change = Change::Rejoin(Rejoin { keep_data: true });
        let mut sites = observed.sites.iter();
        let idle = sites.find(|(_, site)| site.successor.is_some() && !site.is_loading);
        let step = match (unaware, idle) {
            (None, Some((number, _))) => ask(facts, *number, change),
            _ => next_step(None),
        };
        return Verdict {
            stalled: refusal(facts, SiteStep::REJOIN, Reason::Superseded),
            ..Verdict::working(
                step.unwrap_or(Step::Wait(Awaited::OtherSite)),
                Reason::Rejoining,
                "the members copy the new primary, and then set their data aside",
            )
        };
    }

    // A restored successor can have the ID that the spec has kept from this site's own promotion.
    if let Some(spec) = spec.filter(|spec| spec.role == DesiredRole::Primary)
        && let Some(promotion) = &spec.promotion
        && promotion.abandon_cluster.as_ref() == Some(&fork.cluster_id)
        && !site.forks.iter().any(|own| own.source == fork.cluster_id)
    {
        // Members that have rejoined have the successor's writes.
        if observed.sites.values().any(follows_promoted_cluster) {
            return promote(facts, spec);
        }
        let step = next_step(Some(Change::Promote(Promote {
            way: Some(Way::Abandon(fork.cluster_id.clone())),
            members: Vec::new(),
            without_claim: promotion.without_claim == Some(true),
        })));
        return Verdict {
            stalled: refusal(facts, SiteStep::PROMOTE, Reason::PromotionRefused),
            ..Verdict::working(
                step.unwrap_or(Step::Wait(Awaited::OtherSite)),
                Reason::Promoting,
                "the members prepare to serve their own data again",
            )
        };
    }

    let message = format!(
        "site {} has replaced this cluster at revision {}, and lacks its later writes",
        fork.site, fork.revision
    );
    let abandon = format!("run 'kubectl cairn promote --abandon {}'", fork.cluster_id);
    let stall = Stall::new(
        Reason::Superseded,
        message,
        Remedy::elsewhere("save them, and then run 'kubectl cairn rejoin'"),
    )
    .in_case("If that site is gone", Remedy::Elsewhere(abandon));
    Verdict::without_reason(next_step(None).unwrap_or(Step::Rest)).stalled_by(stall)
}

/// Asks the member with the newest copy to lead the promotion.
fn promote(facts: &Facts<'_>, spec: &Replication) -> Verdict {
    let observed = facts.observed;
    let working = |step| Verdict::working(step, Reason::Promoting, "promoting the standby");
    let Some((number, site)) = newest_standby(facts) else {
        return working(Step::Wait(Awaited::OtherSite));
    };
    let is_promoting = observed.sites.values().any(|site| site.is_promoting);

    // A spec keeps the promotion of an earlier change of roles, which names another cluster.
    let promotion = spec.promotion.clone().unwrap_or_default();
    let is_earlier = |token: &String| {
        token
            .parse::<Token>()
            .is_ok_and(|token| token.cluster_id != site.cluster_id)
    };
    let way = match (promotion.token, promotion.abandon_cluster) {
        (Some(token), None) if !is_earlier(&token) => Way::Token(token),
        (None, Some(cluster_id)) if cluster_id == site.cluster_id => Way::Abandon(cluster_id),
        _ if is_promoting => return working(Step::Wait(Awaited::OtherSite)),
        _ => {
            let id = &site.cluster_id;
            let promotion = format!(
                "set spec.replication.promotion: the token of the demoted primary, or abandonCluster: \"{id}\""
            );
            let cause = format!("this is a standby of cluster {id}");
            let stall = Stall::choice(
                Reason::PromotionRequired,
                cause,
                "To promote it",
                Remedy::Elsewhere(promotion),
            );
            return stall
                .in_case("Otherwise", Remedy::set(ROLE, "Standby"))
                .into();
        }
    };

    // A site that replaces its successor does not descend from the ID on its PVCs. This record lets them get the new one.
    let is_unrelated = |id: &String| !site.forks.iter().any(|fork| fork.source == *id);
    let mut unrelated = observed.members.iter().filter(|(_, member)| {
        member
            .volume
            .iter()
            .flat_map(|volume| &volume.cluster_id)
            .any(is_unrelated)
    });
    if let Some(step) =
        unrelated.find_map(|(number, member)| record_as_standby(facts, *number, member))
    {
        return working(step);
    }

    // The list does not depend on which members answer, so two attempts cannot both find a majority.
    let members = observed
        .members
        .keys()
        .filter(|number| facts.has_objects(**number));
    let members = members.map(|number| FirstMember {
        name: observed.names.member(*number),
        peer_urls: vec![observed.names.peer_url(*number)],
    });
    let request = Promote {
        way: Some(way),
        members: members.collect(),
        without_claim: promotion.without_claim == Some(true),
    };

    // A promotion can fail after the operator has stopped waiting for it. Only the member knows why then.
    let mut sites = observed.sites.values();
    let late_failure = sites
        .find(|site| site.failed_promotion.as_ref() == Some(&request))
        .map(|site| refused_change(Reason::PromotionRefused, &site.promotion_failure));
    let step = ask(facts, number, Change::Promote(request)).filter(|_| !is_promoting);
    Verdict {
        stalled: refusal(facts, SiteStep::PROMOTE, Reason::PromotionRefused).or(late_failure),
        ..working(step.unwrap_or(Step::Wait(Awaited::OtherSite)))
    }
}
