//! Builds the status from the observed state and the planner's verdict.

pub(crate) mod conditions;
pub mod no_effect;
pub(crate) mod passive_site;
mod spread;
pub mod unobserved;

use std::collections::BTreeSet;

use crds::{
    EtcdClusterStatus, quantity,
    status::{MemberPhase, MemberStatus, OperationType, Phase, Role, condition},
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;

use crate::{
    backups::{
        restore::is_restoring,
        status::{backup_condition, backup_status, has_window_shrunk},
    },
    facts::{
        Facts,
        members::{
            are_all_ready, drain_reason, is_hibernated, is_ready, is_recovering, leaving_member,
            ready_voter_count, running_pod,
        },
        pods::pod_creation_failure,
        sites::is_migrating,
        volumes::volume_mismatch,
    },
    message::{Reason, normalize_message, truncate_message},
    observed::member::ObservedMember,
    rollout::state::{UpdateState, update_state},
    status::{
        conditions::{build_condition, build_conditions},
        passive_site::correct_passive_site,
    },
    step::verdict::Verdict,
    volumes::owners::are_volumes_retained,
};

/// The reasons of `Stalled` that mean a lost quorum.
const LOST_QUORUM_REASONS: [Reason; 3] = [
    Reason::QuorumLost,
    Reason::RecoveryRefused,
    Reason::RecoveryFailed,
];

/// Fills in the reported fields of the status.
pub(crate) fn write_status(facts: &Facts<'_>, verdict: &Verdict, status: &mut EtcdClusterStatus) {
    let observed = facts.observed;
    // A user may delete the cluster as soon as `observedGeneration` confirms a changed retention policy. So that field
    // is updated only when the PVCs that the spec retains would survive that.
    if are_volumes_retained(facts) {
        status.observed_generation = observed.generation;
    }

    // Without the member list the number of voters is unknown, so the last value stays.
    if observed.has_quorum() {
        status.replicas = i32::try_from(facts.voters.len()).unwrap_or(i32::MAX);
    }
    status.ready_replicas = i32::try_from(ready_voter_count(facts)).unwrap_or(i32::MAX);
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
    let numbers: BTreeSet<i64> = existing.chain(facts.numbers_in_member_list()).collect();
    let absent = ObservedMember::default();
    let leaving = leaving_member(status);
    status.members = numbers
        .into_iter()
        .map(|number| {
            let observed_member = observed.members.get(&number).unwrap_or(&absent);
            member_status(facts, number, observed_member, leaving == Some(number))
        })
        .collect();

    status.leader = status
        .members
        .iter()
        .find(|member| member.role == Role::Leader)
        .map(|member| member.name.clone());
    let responses = observed
        .members
        .values()
        .filter_map(|member| member.response.as_ref()?.as_ref().ok());
    if let Some(largest) = responses.map(|response| response.db_size).max() {
        status.db_size = Some(quantity::format_rounded(largest));
    }

    let versions: BTreeSet<&str> = observed
        .members
        .values()
        .filter_map(running_pod)
        .map(|pod| pod.template.version.as_str())
        .filter(|version| !version.is_empty())
        .collect();
    status.running_version = (!versions.is_empty()).then(|| Vec::from_iter(versions).join(","));

    status.endpoints = endpoints(facts);
    status.conditions = build_conditions(facts, verdict, status);
    write_backups(facts, verdict, status);
    status.phase = Some(phase(facts, verdict, status));
    correct_passive_site(facts, verdict, status);
}

/// Writes `status.backup` and the condition BackupHealthy.
///
/// A reconciliation that writes the status executes no step, so the archiver's ever-changing report could starve all
/// steps. While a step is due, the stored values are therefore kept, unless backups have failed or can restore less.
fn write_backups(facts: &Facts<'_>, verdict: &Verdict, status: &mut EtcdClusterStatus) {
    let name = condition::BACKUP_HEALTHY;
    let stored = &facts.observed.status;
    let backup = backup_status(facts);
    let health = backup_condition(facts);
    let kept_condition = stored.condition(name).filter(|before| {
        let has_failed = before.status == "True"
            && health
                .as_ref()
                .is_some_and(|health| health.truth() != Some(true));
        let has_shrunk = match (&stored.backup, &backup) {
            (Some(stored_backup), Some(new_backup)) => has_window_shrunk(stored_backup, new_backup),
            _ => false,
        };
        verdict.changes_anything() && !has_failed && !has_shrunk
    });
    if let Some(kept) = kept_condition {
        status.conditions.push(kept.clone());
        return;
    }
    status.backup = backup;
    let new_condition =
        health.map(|health| build_condition(facts, name, health, status.observed_generation));
    status.conditions.extend(new_condition);
}

/// The client endpoints: that of the client Service, then that of each voter.
fn endpoints(facts: &Facts<'_>) -> Vec<String> {
    let observed = facts.observed;
    if facts.cluster_id.is_none() || observed.client_service.is_none() {
        return Vec::new();
    }
    if !observed.has_quorum() {
        return observed.status.endpoints.clone();
    }
    let names = &observed.names;
    let mut members: Vec<i64> = facts.voter_numbers().collect();
    members.sort_unstable();
    let service_host = endpoint_host(facts, names.service_host(), &members);
    let member_hosts = members
        .iter()
        .map(|number| endpoint_host(facts, names.host(*number), &[*number]));
    let hosts = std::iter::once(service_host).chain(member_hosts);
    hosts.map(|host| names.endpoint(&host)).collect()
}

/// Appends the cluster domain to a host, so that it also resolves outside of pods. The domain is omitted if the
/// external certificates of `members`, which serve at that host, are valid only for the short name.
pub(crate) fn endpoint_host(facts: &Facts<'_>, host: String, members: &[i64]) -> String {
    let observed = facts.observed;
    let qualified_host = format!("{host}.{}", observed.settings.cluster_domain);
    let is_covered = |host: &str| {
        let certificates = members
            .iter()
            .filter_map(|number| observed.pki.members.get(number));
        let mut presented = certificates.filter_map(|certificates| certificates.client.as_ref());
        presented.all(|certificate| certificate.is_for(host))
    };
    if observed.names.uses_tls && !is_covered(&qualified_host) && is_covered(&host) {
        host
    } else {
        qualified_host
    }
}

/// A member's entry in `status.members`.
fn member_status(
    facts: &Facts<'_>,
    number: i64,
    member: &ObservedMember,
    is_leaving: bool,
) -> MemberStatus {
    let names = &facts.observed.names;
    let listed = facts.member_list_entry(number);
    let response = member
        .response
        .as_ref()
        .and_then(|response| response.as_ref().ok());
    let previous = facts.last_status(number);
    let role = match (listed, response) {
        (Some(listed), _) if listed.learner => Role::Learner,
        (Some(listed), Some(response)) if response.leader == listed.id => Role::Leader,
        (Some(_), _) => Role::Voter,
        // Without a quorum there is no leader, and the other roles stay as they were.
        (None, _) if !facts.observed.has_quorum() => match previous.map(|previous| previous.role) {
            Some(Role::Leader) => Role::Voter,
            previous_role => previous_role.unwrap_or(Role::None),
        },
        (None, _) => Role::None,
    };

    let ready = is_ready(facts, number);
    let phase = match role {
        _ if member.stateful_set.as_ref().is_some_and(|set| set.stopped) => MemberPhase::Stopped,
        _ if is_leaving || facts.is_removed(number) => MemberPhase::Leaving,
        Role::None if !facts.has_objects(number) => MemberPhase::Leaving,
        Role::Learner if facts.has_started(number) && facts.is_healthy(number) => {
            MemberPhase::Learner
        }
        Role::Leader | Role::Voter if ready => MemberPhase::Ready,
        Role::Learner | Role::None
            if member.response.as_ref().is_none_or(Result::is_err)
                && !has_refused_to_start(member) =>
        {
            MemberPhase::Provisioning
        }
        _ => MemberPhase::Unhealthy,
    };

    let id = listed.map(|listed| format!("{:x}", listed.id));
    let node = member.pod.as_ref().and_then(|pod| pod.node.clone());
    let node = node.or_else(|| previous.and_then(|previous| previous.node.clone()));
    // A node is read only now and then, so the status keeps its zone.
    let zone = match node
        .as_ref()
        .and_then(|node| facts.observed.nodes.get(node))
    {
        Some(observed_node) => Some(observed_node.zone.clone().unwrap_or_default()),
        None => previous
            .filter(|previous| previous.node == node)
            .and_then(|previous| previous.zone.clone()),
    };
    let down_since = previous.and_then(|previous| previous.down_since.clone());
    MemberStatus {
        name: names.member(number),
        member_id: id.or_else(|| previous.and_then(|previous| previous.member_id.clone())),
        pod_name: names.pod(number),
        role,
        phase,
        version: response
            .map(|response| response.version.clone())
            .filter(|version| !version.is_empty()),
        db_size: response.map(|response| quantity::format_rounded(response.db_size)),
        node,
        zone,
        // A member that a user stopped does not count as down.
        down_since: (!ready && role != Role::Learner && phase != MemberPhase::Stopped)
            .then(|| down_since.unwrap_or(Time(facts.observed.now))),
        drain_reason: drain_reason(facts, number)
            .filter(|_| phase != MemberPhase::Stopped)
            .map(|reason| reason.name().to_owned()),
        out_of_memory: !ready && member.pod.as_ref().is_some_and(|pod| pod.out_of_memory),
        message: describe_problem(facts, number, member, phase),
    }
}

/// Whether the member's server refused to start.
fn has_refused_to_start(member: &ObservedMember) -> bool {
    member
        .pod
        .as_ref()
        .is_some_and(|pod| pod.start_refusal.is_some())
}

/// Describes a member's problem. Connection errors are omitted: they vary between attempts, which would cause constant
/// status updates.
fn describe_problem(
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
        (None, _) if member.stateful_set.is_some() => {
            let failure = pod_creation_failure(facts, member);
            failure.unwrap_or_else(|| "it has no pod yet".to_owned())
        }
        (None, _) if facts.member_list_entry(number).is_some() => {
            "all of its objects are missing".to_owned()
        }
        (None, _) => return None,
        (Some(pod), _) if pod.deleting => "its pod is terminating".to_owned(),
        (Some(pod), _) if pod.start_refusal.is_some() => {
            let refused = pod.start_refusal.as_ref()?;
            format!("{}: {}", refused.reason, refused.message)
        }
        (Some(pod), _) if pod.problem.is_some() => pod.problem.clone()?,
        (Some(pod), _) if !pod.running => "its pod is starting".to_owned(),
        (Some(pod), _) if !pod.ready && pod.last_termination.is_some() => {
            let last = pod.last_termination.as_ref()?;
            format!("its server restarts after it ended with {last}")
        }
        (_, Some(Err(_))) if facts.member_list_entry(number).is_some() => {
            "it does not answer".to_owned()
        }
        (_, Some(Ok(response))) if response.leader == 0 => "it has no leader".to_owned(),
        (_, Some(Ok(response))) if !response.errors.is_empty() => {
            let errors = response.errors.iter().map(|error| normalize_message(error));
            errors.collect::<Vec<String>>().join("; ")
        }
        _ if let Some(error) = member.write_refusal() => format!("it refuses writes: {error}"),
        _ if matches!(member.write, Some(Err(_))) => {
            "it has not committed a write in time".to_owned()
        }
        (Some(pod), Some(Ok(_))) if !pod.ready && phase == MemberPhase::Unhealthy => {
            "its pod is not ready".to_owned()
        }
        _ => return None,
    };
    Some(truncate_message(text))
}

/// The cluster's phase. If several apply, the first one in the chain below wins.
fn phase(facts: &Facts<'_>, verdict: &Verdict, status: &EtcdClusterStatus) -> Phase {
    let observed = facts.observed;
    let has_too_few_voters =
        usize::try_from(observed.spec.replicas).unwrap_or_default() > facts.voters.len();
    let operation = status.operation.as_ref();
    let is_growing = operation.is_some_and(|operation| operation.r#type == OperationType::Grow);
    let is_replacing =
        operation.is_some_and(|operation| operation.r#type == OperationType::Replace);
    // The last steps of a replacement no longer show its cause, and keep its phase.
    let is_replacing_volume = is_replacing
        && operation.is_some_and(|operation| {
            if facts.is_voter(operation.member) {
                facts.is_healthy(operation.member)
                    && volume_mismatch(facts, operation.member).is_some()
            } else {
                observed.status.phase == Some(Phase::Updating)
            }
        });
    let is_removing = leaving_member(status).is_some();
    let is_rolling = operation.is_some_and(|operation| operation.r#type == OperationType::Roll);
    let state = update_state(facts);
    let has_update = matches!(state, UpdateState::Next(_) | UpdateState::Waits(..));
    let is_updating = is_rolling || (has_update && are_all_ready(facts));
    let has_too_many_voters = observed.has_quorum() && facts.voters.len() > facts.desired_voters();
    let available = status
        .condition(condition::AVAILABLE)
        .map(|available| available.status.as_str());
    let reason = verdict.stalled.as_ref().map(|cause| cause.reason);
    let is_quorum_lost = reason.is_some_and(|reason| LOST_QUORUM_REASONS.contains(&reason))
        && !observed.has_quorum();

    if observed.deleting {
        Phase::Deleting
    } else if is_recovering(status) || is_quorum_lost {
        Phase::QuorumLost
    } else if observed.spec.paused {
        Phase::Paused
    } else if verdict.stalled.is_some() {
        Phase::Stalled
    } else if is_hibernated(facts) {
        Phase::Hibernated
    } else if is_restoring(facts) {
        Phase::Restoring
    } else if is_migrating(status) {
        Phase::Migrating
    } else if facts.cluster_id.is_none() {
        Phase::Creating
    } else if available == Some("Unknown") {
        Phase::Degraded
    } else if available == Some("False") {
        match status.operation.as_ref().map(|operation| operation.r#type) {
            Some(OperationType::Bootstrap) => Phase::Creating,
            _ => Phase::Unavailable,
        }
    } else if is_replacing_volume {
        Phase::Updating
    } else if is_replacing {
        Phase::Repairing
    } else if is_removing || has_too_many_voters {
        Phase::Shrinking
    } else if is_growing || has_too_few_voters {
        Phase::Growing
    } else if is_updating {
        Phase::Updating
    } else if are_all_ready(facts) {
        Phase::Running
    } else {
        Phase::Degraded
    }
}
