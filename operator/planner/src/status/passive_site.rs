//! The status of a site that is not the primary. The usual rules would call it a cluster without a quorum, or a healthy
//! one.

use crds::{
    EtcdClusterStatus,
    replication::SiteRole,
    status::{MemberPhase, Phase, Role, condition},
};
use succession::text::find_problem;

use crate::{
    facts::{
        Facts,
        members::is_hibernated,
        proof::{Finding, Proof},
    },
    message::{Reason, normalize_message, truncate_message},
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
    let mut states = vec![(condition::AVAILABLE, Finding::refuted(reason, message))];
    let proved =
        |reason, message: &str| Finding::proved(facts, Proof::of_answers(facts), reason, message);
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
        let readiness = if status.ready_replicas == observed.spec.replicas {
            proved(Reason::AllMembersReady, &summary)
        } else {
            Finding::refuted(Reason::MembersNotReady, summary)
        };
        states.extend([
            (condition::ALL_MEMBERS_READY, readiness),
            (
                condition::CLUSTER_ID_CONSISTENT,
                proved(Reason::Standby, "a standby has no cluster ID"),
            ),
            (
                condition::ALARMS_CLEAR,
                proved(Reason::Standby, "a standby has no alarms of its own"),
            ),
        ]);
    }
    if !is_hibernated(facts) {
        let stalled = verdict
            .stalled
            .as_ref()
            .map(|stall| stall.describe(observed));
        let ready = match stalled.or(verdict.working.clone()) {
            Some(cause) => cause.into(),
            None if is_standby && status.ready_replicas == observed.spec.replicas => {
                proved(Reason::Following, "all members follow the primary")
            }
            None => Finding::refuted(reason, message),
        };
        states.push((condition::READY, ready));
    }

    for (name, finding) in states {
        let corrected = build_condition(facts, name, finding, status.observed_generation);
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
