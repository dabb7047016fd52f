//! The status of a site that is not the primary. The usual rules would call it a cluster without a quorum, or a healthy
//! one.

use crds::{
    EtcdClusterStatus,
    replication::SiteRole,
    status::{MemberPhase, Phase, Role, condition},
};
use succession::text::find_problem;

use crate::{
    facts::{Facts, members::is_hibernated},
    message::{ConditionReason, Reason, normalize_message, truncate_message},
    status::{conditions::build_condition, endpoint_host},
    step::verdict::Verdict,
};

/// Replaces the parts of the status that are about members of a primary.
pub(crate) fn correct_passive_site(
    facts: &Facts<'_>,
    verdict: &Verdict,
    status: &mut EtcdClusterStatus,
) {
    let observed = facts.observed;
    let (reason, message) = match observed.site_role() {
        SiteRole::Primary => return,
        SiteRole::Standby => (
            Reason::Standby,
            "a standby serves only serializable reads and watches",
        ),
        SiteRole::Fenced | SiteRole::Superseded => {
            (Reason::Fenced, "another site takes over or has taken over")
        }
    };
    let mut states = vec![(
        condition::AVAILABLE,
        false,
        ConditionReason::new(reason, message),
    )];
    if !matches!(
        status.phase,
        Some(Phase::Deleting | Phase::Paused | Phase::Hibernated)
    ) {
        status.phase = Some(if verdict.stalled.is_some() {
            Phase::Stalled
        } else {
            Phase::Standby
        });
    }

    let is_standby = observed.site_role() == SiteRole::Standby;
    if is_standby {
        correct_members(facts, status);
        let summary = format!(
            "{} of {} members follow the primary",
            status.ready_replicas, observed.spec.replicas
        );
        let are_all_ready = status.ready_replicas == observed.spec.replicas;
        let readiness = if are_all_ready {
            Reason::AllMembersReady
        } else {
            Reason::MembersNotReady
        };
        states.extend([
            (
                condition::ALL_MEMBERS_READY,
                are_all_ready,
                ConditionReason::new(readiness, &summary),
            ),
            (
                condition::CLUSTER_ID_CONSISTENT,
                true,
                ConditionReason::new(Reason::Standby, "a standby has no cluster ID"),
            ),
            (
                condition::ALARMS_CLEAR,
                true,
                ConditionReason::new(Reason::Standby, "a standby has no alarms of its own"),
            ),
        ]);
    }
    if !is_hibernated(facts) {
        let cause = verdict.stalled.clone().or(verdict.working.clone());
        let is_ready =
            is_standby && cause.is_none() && status.ready_replicas == observed.spec.replicas;
        let otherwise = if is_ready {
            (Reason::Following, "all members follow the primary")
        } else {
            (reason, message)
        };
        states.push((
            condition::READY,
            is_ready,
            cause.unwrap_or(ConditionReason::new(otherwise.0, otherwise.1)),
        ));
    }

    for (name, is_true, cause) in states {
        let corrected = build_condition(facts, name, (is_true, cause), status.observed_generation);
        if let Some(condition) = status
            .conditions
            .iter_mut()
            .find(|condition| condition.type_ == name)
        {
            *condition = corrected;
        }
    }
}

fn correct_members(facts: &Facts<'_>, status: &mut EtcdClusterStatus) {
    let observed = facts.observed;
    for member in &mut status.members {
        (member.role, member.member_id) = (Role::None, None);
        let number = observed.names.parse_member_name(&member.name);
        let Some(site) = number.and_then(|number| observed.sites.get(&number)) else {
            continue;
        };
        member.down_since = None;
        member.message =
            find_problem(site).map(|problem| truncate_message(normalize_message(&problem)));
        member.phase = match member.message {
            None => MemberPhase::Ready,
            Some(_) if site.index == 0 => MemberPhase::Provisioning,
            Some(_) => MemberPhase::Unhealthy,
        };
    }

    let ready = status
        .members
        .iter()
        .filter(|member| member.phase == MemberPhase::Ready);
    status.ready_replicas = i32::try_from(ready.count()).unwrap_or(i32::MAX);
    let existing = observed
        .members
        .keys()
        .filter(|number| facts.has_objects(**number));
    status.replicas = i32::try_from(existing.count()).unwrap_or(i32::MAX);
    status.ready = Some(format!(
        "{}/{}",
        status.ready_replicas, observed.spec.replicas
    ));
    status.leader = None;
    let numbers: Vec<i64> = observed.members.keys().copied().collect();
    let service = observed
        .client_service
        .map(|_| endpoint_host(facts, observed.names.service_host(), &numbers));
    status.endpoints = service
        .iter()
        .map(|host| observed.names.endpoint(host))
        .collect();
}
