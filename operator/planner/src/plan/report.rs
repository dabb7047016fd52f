//! Builds the status from the observed state and the planner's verdict.

mod conditions;

use std::collections::BTreeSet;

use crds::{
    EtcdClusterStatus, quantity,
    status::{MemberPhase, MemberStatus, OperationType, Phase, Role, condition},
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;

use crate::{
    message::{normalize_message, truncate_message},
    observed::member::ObservedMember,
};

use super::{
    Facts, Verdict,
    backup_status::{backup_condition, backup_status, has_window_shrunk},
    leave::leaving_member,
    quorum,
    restore::is_restoring,
    roll::{UpdateState, pod_creation_failure, update_state},
    stopped::is_hibernated,
    storage::are_volumes_retained,
};

use self::conditions::{build_condition, build_conditions};

/// The reasons of `Stalled` that mean a lost quorum.
const LOST_QUORUM_REASONS: [&str; 3] = ["QuorumLost", "RecoveryRefused", "RecoveryFailed"];

/// Describes each member and PVC whose cluster ID differs from the cluster's.
pub fn cluster_id_mismatches(facts: &Facts<'_>) -> Vec<String> {
    let mut claims: Vec<(String, String)> = Vec::new();
    let backups = &facts.observed.backups;
    for (number, observed_member) in &facts.observed.members {
        // The new member of a restore has another ID until the cut-over, and the old members from then on.
        if backups.is_staged(*number) != backups.next_cluster_id().is_some() {
            continue;
        }
        let member = facts.observed.names.member(*number);
        if let Some(Ok(response)) = &observed_member.response
            && response.cluster_id != 0
        {
            let id = format!("{:x}", response.cluster_id);
            claims.push((format!("member {member} belongs to cluster {id}"), id));
        }
        let pvc_cluster_id = observed_member
            .volume
            .as_ref()
            .and_then(|volume| volume.cluster_id.clone());
        if let Some(id) = pvc_cluster_id {
            claims.push((format!("the PVC {member} holds data of cluster {id}"), id));
        }
    }

    let agreed = match &facts.cluster_id {
        Some(id) => Some(id.clone()),
        // No cluster ID is recorded, so if any two differ, all are reported.
        None => claims
            .first()
            .map(|(_, id)| id.clone())
            .filter(|first| claims.iter().all(|(_, id)| id == first)),
    };
    claims
        .into_iter()
        .filter(|(_, id)| Some(id) != agreed.as_ref())
        .map(|(text, _)| text)
        .collect()
}

/// Whether a member is healthy and its pod is ready.
fn is_ready(facts: &Facts<'_>, number: i64) -> bool {
    let pod = facts
        .observed
        .members
        .get(&number)
        .and_then(|member| member.pod.as_ref());
    facts.is_healthy(number) && pod.is_some_and(|pod| pod.ready && !pod.deleting)
}

fn ready_voters(facts: &Facts<'_>) -> usize {
    let voters = facts.voter_numbers();
    voters.filter(|number| is_ready(facts, *number)).count()
}

/// Whether the cluster has the desired number of voters, all of them ready, and no learner or alarm.
pub fn are_all_ready(facts: &Facts<'_>) -> bool {
    let target = usize::try_from(facts.observed.spec.replicas).unwrap_or_default();
    facts.voters.len() == target
        && facts.observed.alarms.is_empty()
        && facts.learners.is_empty()
        && ready_voters(facts) == facts.voters.len()
}

/// Fills in the reported fields of the status.
pub fn write(facts: &Facts<'_>, verdict: &Verdict, status: &mut EtcdClusterStatus) {
    let observed = facts.observed;
    // A user may delete the cluster as soon as the generation is observed, so what the spec retains must be protected
    // first.
    if are_volumes_retained(facts) {
        status.observed_generation = observed.generation;
    }

    // Without the member list the number of voters is unknown, so the last value stays.
    if observed.member_list.is_some() {
        status.replicas = i32::try_from(facts.voters.len()).unwrap_or(i32::MAX);
    }
    status.ready_replicas = i32::try_from(ready_voters(facts)).unwrap_or(i32::MAX);
    status.ready = Some(format!(
        "{}/{}",
        status.ready_replicas, observed.spec.replicas
    ));
    let selector = observed.names.pod_selector();
    let selector: Vec<String> = selector
        .iter()
        .map(|(key, value)| format!("{key}={value}"))
        .collect();
    status.selector = Some(selector.join(","));

    let existing = observed.members.keys().copied();
    let numbers: BTreeSet<i64> = existing.chain(facts.listed_numbers()).collect();
    let absent = ObservedMember::default();
    let leaving = leaving_member(status);
    status.members = numbers
        .into_iter()
        .map(|number| {
            let observed_member = observed.members.get(&number).unwrap_or(&absent);
            member(facts, number, observed_member, leaving == Some(number))
        })
        .collect();

    status.leader = status
        .members
        .iter()
        .find(|member| member.role == Role::Leader)
        .map(|member| member.name.clone());
    let answers = observed
        .members
        .values()
        .filter_map(|member| member.response.as_ref()?.as_ref().ok());
    if let Some(largest) = answers.map(|response| response.db_size).max() {
        status.db_size = Some(quantity::format_rounded(largest));
    }

    status.endpoints = endpoints(facts);
    status.conditions = build_conditions(facts, verdict, status);
    write_backups(facts, verdict, status);
    status.phase = Some(phase(facts, verdict, status));
}

/// The archiver's report can differ in each pass, and a pass that writes the status does nothing else. So while a step is
/// due, the report is copied only if the status would promise too much otherwise. A step can stay due for hours.
fn write_backups(facts: &Facts<'_>, verdict: &Verdict, status: &mut EtcdClusterStatus) {
    let name = condition::BACKUP_HEALTHY;
    let stored = &facts.observed.status;
    let backup = backup_status(facts);
    let healthy = backup_condition(facts);
    let kept = stored.condition(name).filter(|before| {
        let has_failed = before.status == "True" && matches!(healthy, Some((false, _)));
        let mut windows = stored.backup.iter().zip(&backup);
        let has_shrunk = windows.any(|(before, now)| has_window_shrunk(before, now));
        verdict.changes_anything() && !has_failed && !has_shrunk
    });
    let healthy = kept.cloned().or_else(|| {
        status.backup = backup;
        healthy.map(|healthy| build_condition(facts, name, healthy, status.observed_generation))
    });
    status.conditions.extend(healthy);
}

fn endpoints(facts: &Facts<'_>) -> Vec<String> {
    let observed = facts.observed;
    if facts.cluster_id.is_none() || observed.client_service.is_none() {
        return Vec::new();
    }
    if observed.member_list.is_none() {
        return observed.status.endpoints.clone();
    }
    let names = &observed.names;
    let mut members: Vec<i64> = facts.voter_numbers().collect();
    members.sort_unstable();
    let service = (names.service_host(), members.as_slice());
    let single = members
        .iter()
        .map(std::slice::from_ref)
        .map(|number| (names.host(number[0]), number));
    let all = std::iter::once(service).chain(single);
    all.map(|(host, members)| names.endpoint(&endpoint_host(facts, host, members)))
        .collect()
}

/// Appends the cluster domain to a host, so that it also resolves outside of pods. The domain is omitted if external
/// certificates are valid only for the short name.
fn endpoint_host(facts: &Facts<'_>, host: String, members: &[i64]) -> String {
    let observed = facts.observed;
    let long = format!("{host}.{}", observed.settings.cluster_domain);
    let is_covered = |host: &str| {
        let certificates = members
            .iter()
            .filter_map(|number| observed.pki.members.get(number));
        let mut presented = certificates.filter_map(|certificates| certificates.client.as_ref());
        presented.all(|certificate| certificate.is_for(host))
    };
    if observed.names.secure && !is_covered(&long) && is_covered(&host) {
        host
    } else {
        long
    }
}

fn member(facts: &Facts<'_>, number: i64, member: &ObservedMember, leaving: bool) -> MemberStatus {
    let names = &facts.observed.names;
    let listed = facts.list_entry(number);
    let response = member
        .response
        .as_ref()
        .and_then(|response| response.as_ref().ok());
    let before = facts.last_status(number);
    let role = match (listed, response) {
        (Some(listed), _) if listed.learner => Role::Learner,
        (Some(listed), Some(response)) if response.leader == listed.id => Role::Leader,
        (Some(_), _) => Role::Voter,
        // Without a quorum there is no leader, and the other roles stay as they were.
        (None, _) if facts.observed.member_list.is_none() => match before.map(|before| before.role)
        {
            Some(Role::Leader) => Role::Voter,
            before => before.unwrap_or(Role::None),
        },
        (None, _) => Role::None,
    };

    let ready = is_ready(facts, number);
    let phase = match role {
        _ if member.set.as_ref().is_some_and(|set| set.stopped) => MemberPhase::Stopped,
        _ if leaving || facts.is_removed(number) => MemberPhase::Leaving,
        Role::None if !facts.has_objects(number) => MemberPhase::Leaving,
        Role::Learner if facts.has_started(number) && facts.is_healthy(number) => {
            MemberPhase::Learner
        }
        Role::Leader | Role::Voter if ready => MemberPhase::Ready,
        Role::Learner | Role::None
            if member.response.as_ref().is_none_or(Result::is_err) && !has_refused(member) =>
        {
            MemberPhase::Provisioning
        }
        _ => MemberPhase::Unhealthy,
    };

    let id = listed.map(|listed| format!("{:x}", listed.id));
    let node = member.pod.as_ref().and_then(|pod| pod.node.clone());
    let down_since = before.and_then(|before| before.down_since.clone());
    MemberStatus {
        name: names.member(number),
        member_id: id.or_else(|| before.and_then(|before| before.member_id.clone())),
        pod_name: names.pod(number),
        role,
        phase,
        version: response
            .map(|response| response.version.clone())
            .filter(|version| !version.is_empty()),
        db_size: response.map(|response| quantity::format_rounded(response.db_size)),
        node: node.or_else(|| before.and_then(|before| before.node.clone())),
        // A member that a user stopped does not count as down.
        down_since: (!ready && role != Role::Learner && phase != MemberPhase::Stopped)
            .then(|| down_since.unwrap_or(Time(facts.observed.now))),
        message: message(facts, number, member, phase),
    }
}

fn has_refused(member: &ObservedMember) -> bool {
    member.pod.as_ref().is_some_and(|pod| pod.refused.is_some())
}

/// Describes a member's problem. Connection errors are omitted: they vary between attempts, which would cause constant
/// status updates.
fn message(
    facts: &Facts<'_>,
    number: i64,
    member: &ObservedMember,
    phase: MemberPhase,
) -> Option<String> {
    if phase == MemberPhase::Ready {
        return None;
    }
    let text = match (&member.pod, &member.response) {
        (None, _) if phase == MemberPhase::Stopped => return None,
        (None, _) if member.set.is_some() => {
            let failure = pod_creation_failure(facts, number, member);
            failure.unwrap_or_else(|| "it has no pod yet".to_owned())
        }
        (None, _) if facts.list_entry(number).is_some() => {
            "all of its objects are missing".to_owned()
        }
        (None, _) => return None,
        (Some(pod), _) if pod.deleting => "its pod is terminating".to_owned(),
        (Some(pod), _) if pod.refused.is_some() => {
            let refused = pod.refused.as_ref()?;
            format!("{}: {}", refused.reason, refused.message)
        }
        (Some(pod), _) if pod.problem.is_some() => pod.problem.clone()?,
        (Some(pod), _) if !pod.running => "its pod is starting".to_owned(),
        (Some(pod), _) if !pod.ready && pod.last_termination.is_some() => {
            let last = pod.last_termination.as_ref()?;
            format!("its server restarts after it ended with {last}")
        }
        (_, Some(Err(_))) if facts.list_entry(number).is_some() => "it does not answer".to_owned(),
        (_, Some(Ok(response))) if response.leader == 0 => "it has no leader".to_owned(),
        (_, Some(Ok(response))) if !response.errors.is_empty() => {
            let errors = response.errors.iter().map(|error| normalize_message(error));
            errors.collect::<Vec<String>>().join("; ")
        }
        (Some(pod), Some(Ok(_))) if !pod.ready && phase == MemberPhase::Unhealthy => {
            "its pod is not ready".to_owned()
        }
        _ => return None,
    };
    Some(truncate_message(text))
}

fn is_available(facts: &Facts<'_>) -> bool {
    if facts.observed.member_list.is_none() {
        return serves_only_clients(facts);
    }
    !facts.voters.is_empty() && facts.healthy_voters() >= quorum(facts.voters.len())
}

/// Whether a quorum of members is ready and rejects only the operator, which cannot authenticate.
fn serves_only_clients(facts: &Facts<'_>) -> bool {
    let established = facts.established_members();
    let serving = established.iter().filter(|number| {
        let member = facts.observed.members.get(number);
        let pod = member.and_then(|member| member.pod.as_ref());
        facts.refuses_operator(**number) && pod.is_some_and(|pod| pod.ready && !pod.deleting)
    });
    serving.count() >= quorum(established.len())
}

fn phase(facts: &Facts<'_>, verdict: &Verdict, status: &EtcdClusterStatus) -> Phase {
    let observed = facts.observed;
    let has_too_few =
        usize::try_from(observed.spec.replicas).unwrap_or_default() > facts.voters.len();
    let operation = status.operation.as_ref();
    let growing = operation.is_some_and(|operation| operation.r#type == OperationType::Grow);
    let replacing = operation.is_some_and(|operation| operation.r#type == OperationType::Replace);
    let removing = leaving_member(status).is_some();
    let is_rolling = operation.is_some_and(|operation| operation.r#type == OperationType::Roll);
    let state = update_state(facts);
    let has_update = matches!(state, UpdateState::Next(_) | UpdateState::Waits(_));
    let updating = is_rolling || (has_update && are_all_ready(facts));
    let has_too_many =
        observed.member_list.is_some() && facts.voters.len() > facts.desired_voters();
    let recovering = operation.is_some_and(|operation| operation.r#type == OperationType::Recover);
    let reason = verdict.stalled.as_ref().map(|cause| cause.reason);
    let is_quorum_lost = reason.is_some_and(|reason| LOST_QUORUM_REASONS.contains(&reason))
        && observed.member_list.is_none();

    if observed.deleting {
        Phase::Deleting
    } else if recovering || is_quorum_lost {
        Phase::QuorumLost
    } else if observed.spec.paused {
        Phase::Paused
    } else if verdict.stalled.is_some() {
        Phase::Stalled
    } else if is_hibernated(facts) {
        Phase::Hibernated
    } else if is_restoring(facts) {
        Phase::Restoring
    } else if facts.cluster_id.is_none() {
        Phase::Creating
    } else if !is_available(facts) {
        match status.operation.as_ref().map(|operation| operation.r#type) {
            Some(OperationType::Bootstrap) => Phase::Creating,
            _ => Phase::Unavailable,
        }
    } else if replacing {
        Phase::Repairing
    } else if removing || has_too_many {
        Phase::Shrinking
    } else if growing || has_too_few {
        Phase::Growing
    } else if updating {
        Phase::Updating
    } else if are_all_ready(facts) {
        Phase::Running
    } else {
        Phase::Degraded
    }
}

/// The message for a cluster without a quorum. It names the missing members.
pub fn no_quorum(facts: &Facts<'_>) -> String {
    let established = facts.established_members().into_iter();
    let unreachable: Vec<String> = established
        .filter_map(|number| facts.unreachable_reason(number))
        .collect();
    if unreachable.is_empty() {
        "no quorum of members is healthy".to_owned()
    } else {
        format!(
            "no quorum of members is healthy: {}. Bring them back: without a quorum no member can be replaced",
            unreachable.join("; ")
        )
    }
}
