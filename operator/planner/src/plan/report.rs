//! Builds the status from the observed state and the planner's verdict.

use std::collections::BTreeSet;

use crds::{
    EtcdClusterStatus, quantity,
    status::{MemberPhase, MemberStatus, OperationType, Phase, Role, condition},
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, Time};

use crate::{
    access::pending_access,
    etcd::AlarmKind,
    normalize_message,
    observe::MemberSeen,
    plan::{
        ConditionReason, Facts, UpdateState, Verdict, are_volumes_retained, authentication_lockout,
        backup_condition, backup_status, certificates_condition, has_window_shrunk, is_hibernated,
        is_restoring, leaving_member, pod_creation_failure, quorum, update_state,
    },
};

/// The condition message of a hibernated cluster.
const HIBERNATED: &str = "spec.hibernated is true: no member runs, and their volumes are kept";
/// The reasons of `Stalled` that mean a lost quorum.
const LOST: [&str; 3] = ["QuorumLost", "RecoveryRefused", "RecoveryFailed"];
/// Maximum length of a condition message, in bytes. Kubernetes accepts 32 KiB.
const MAX_MESSAGE_BYTES: usize = 2048;

/// Describes each member and PVC whose cluster ID differs from the cluster's.
pub fn cluster_id_mismatches(facts: &Facts<'_>) -> Vec<String> {
    let mut claimed: Vec<(String, String)> = Vec::new();
    let backups = &facts.seen.backups;
    for (number, seen) in &facts.seen.members {
        // The new member of a restore has another ID until the cut-over, and the old members from then on.
        if backups.is_staged(*number) != backups.next_cluster_id().is_some() {
            continue;
        }
        let member = facts.seen.names.member(*number);
        if let Some(Ok(answer)) = &seen.answer
            && answer.cluster_id != 0
        {
            let id = format!("{:x}", answer.cluster_id);
            claimed.push((format!("member {member} belongs to cluster {id}"), id));
        }
        let noted = seen
            .volume
            .as_ref()
            .and_then(|volume| volume.cluster_id.clone());
        if let Some(id) = noted {
            claimed.push((format!("the PVC {member} holds data of cluster {id}"), id));
        }
    }
    let agreed = match &facts.cluster_id {
        Some(id) => Some(id.clone()),
        // No cluster ID is recorded, so if any two differ, all are reported.
        None => claimed
            .first()
            .map(|(_, id)| id.clone())
            .filter(|first| claimed.iter().all(|(_, id)| id == first)),
    };
    claimed
        .into_iter()
        .filter(|(_, id)| Some(id) != agreed.as_ref())
        .map(|(text, _)| text)
        .collect()
}

/// Whether a member is healthy and its pod is ready.
fn is_ready(facts: &Facts<'_>, number: i64) -> bool {
    let pod = facts
        .seen
        .members
        .get(&number)
        .and_then(|seen| seen.pod.as_ref());
    facts.is_healthy(number) && pod.is_some_and(|pod| pod.ready && !pod.deleting)
}

fn ready_voters(facts: &Facts<'_>) -> usize {
    let voters = facts.voter_numbers();
    voters.filter(|number| is_ready(facts, *number)).count()
}

/// Whether the cluster has the desired number of voters, all of them ready, and no learner or alarm.
pub fn all_ready(facts: &Facts<'_>) -> bool {
    let target = usize::try_from(facts.seen.spec.replicas).unwrap_or_default();
    facts.voters.len() == target
        && facts.seen.alarms.is_empty()
        && facts.learners.is_empty()
        && ready_voters(facts) == facts.voters.len()
}

/// Fills in the reported fields of the status.
pub fn write(facts: &Facts<'_>, verdict: &Verdict, status: &mut EtcdClusterStatus) {
    let seen = facts.seen;
    // A user may delete the cluster as soon as the generation is observed, so what the spec retains must be protected
    // first.
    if are_volumes_retained(facts) {
        status.observed_generation = seen.generation;
    }
    // Without the member list the number of voters is unknown, so the last value stays.
    if seen.list.is_some() {
        status.replicas = i32::try_from(facts.voters.len()).unwrap_or(i32::MAX);
    }
    status.ready_replicas = i32::try_from(ready_voters(facts)).unwrap_or(i32::MAX);
    status.ready = Some(format!("{}/{}", status.ready_replicas, seen.spec.replicas));
    let selector = seen.names.pod_selector();
    let selector: Vec<String> = selector
        .iter()
        .map(|(key, value)| format!("{key}={value}"))
        .collect();
    status.selector = Some(selector.join(","));
    let there = seen.members.keys().copied();
    let numbers: BTreeSet<i64> = there.chain(facts.listed_numbers()).collect();
    let nothing = MemberSeen::default();
    let leaving = leaving_member(status);
    status.members = numbers
        .into_iter()
        .map(|number| {
            let seen = seen.members.get(&number).unwrap_or(&nothing);
            member(facts, number, seen, leaving == Some(number))
        })
        .collect();
    status.leader = status
        .members
        .iter()
        .find(|member| member.role == Role::Leader)
        .map(|member| member.name.clone());
    let answers = seen
        .members
        .values()
        .filter_map(|seen| seen.answer.as_ref()?.as_ref().ok());
    if let Some(largest) = answers.map(|answer| answer.db_size).max() {
        status.db_size = Some(quantity::format_rounded(largest));
    }
    status.endpoints = endpoints(facts);
    status.conditions = conditions(facts, verdict, status);
    write_backups(facts, verdict, status);
    status.phase = Some(phase(facts, verdict, status));
}

/// The archiver's report can differ in each pass, and a pass that writes the status does nothing else. So while a step is
/// due, the report is copied only if the status would promise too much otherwise. A step can stay due for hours.
fn write_backups(facts: &Facts<'_>, verdict: &Verdict, status: &mut EtcdClusterStatus) {
    let (name, stored) = (condition::BACKUP_HEALTHY, &facts.seen.status);
    let (backup, healthy) = (backup_status(facts), backup_condition(facts));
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
    let seen = facts.seen;
    if facts.cluster_id.is_none() || seen.client_service.is_none() {
        return Vec::new();
    }
    if seen.list.is_none() {
        return seen.status.endpoints.clone();
    }
    let names = &seen.names;
    let mut members: Vec<i64> = facts.voter_numbers().collect();
    members.sort_unstable();
    let service = (names.service_host(), members.as_slice());
    let single = members.iter().map(std::slice::from_ref);
    let single = single.map(|number| (names.host(number[0]), number));
    let all = std::iter::once(service).chain(single);
    all.map(|(host, members)| names.endpoint(&endpoint_host(facts, host, members)))
        .collect()
}

/// Appends the cluster domain to a host, so that it also resolves outside of pods. The domain is omitted if external
/// certificates are valid only for the short name.
fn endpoint_host(facts: &Facts<'_>, host: String, members: &[i64]) -> String {
    let seen = facts.seen;
    let long = format!("{host}.{}", seen.settings.cluster_domain);
    let is_good = |host: &str| {
        let leaves = members
            .iter()
            .filter_map(|number| seen.pki.members.get(number));
        let mut shown = leaves.filter_map(|leaves| leaves.client.as_ref());
        shown.all(|own| own.is_for(host))
    };
    if seen.names.secure && !is_good(&long) && is_good(&host) {
        host
    } else {
        long
    }
}

fn member(facts: &Facts<'_>, number: i64, seen: &MemberSeen, leaving: bool) -> MemberStatus {
    let names = &facts.seen.names;
    let listed = facts.list_entry(number);
    let answer = seen.answer.as_ref().and_then(|answer| answer.as_ref().ok());
    let before = facts.last_status(number);
    let role = match (listed, answer) {
        (Some(listed), _) if listed.learner => Role::Learner,
        (Some(listed), Some(answer)) if answer.leader == listed.id => Role::Leader,
        (Some(_), _) => Role::Voter,
        // Without a quorum there is no leader, and the other roles stay as they were.
        (None, _) if facts.seen.list.is_none() => match before.map(|before| before.role) {
            Some(Role::Leader) => Role::Voter,
            before => before.unwrap_or(Role::None),
        },
        (None, _) => Role::None,
    };
    let ready = is_ready(facts, number);
    let phase = match role {
        _ if seen.set.as_ref().is_some_and(|set| set.stopped) => MemberPhase::Stopped,
        _ if leaving || facts.is_removed(number) => MemberPhase::Leaving,
        Role::None if !facts.has_objects(number) => MemberPhase::Leaving,
        Role::Learner if facts.has_started(number) && facts.is_healthy(number) => {
            MemberPhase::Learner
        }
        Role::Leader | Role::Voter if ready => MemberPhase::Ready,
        Role::Learner | Role::None
            if seen.answer.as_ref().is_none_or(Result::is_err) && !has_refused(seen) =>
        {
            MemberPhase::Provisioning
        }
        _ => MemberPhase::Unhealthy,
    };
    let id = listed.map(|listed| format!("{:x}", listed.id));
    let node = seen.pod.as_ref().and_then(|pod| pod.node.clone());
    let down_since = before.and_then(|before| before.down_since.clone());
    MemberStatus {
        name: names.member(number),
        member_id: id.or_else(|| before.and_then(|before| before.member_id.clone())),
        pod_name: names.pod(number),
        role,
        phase,
        version: answer
            .map(|answer| answer.version.clone())
            .filter(|version| !version.is_empty()),
        db_size: answer.map(|answer| quantity::format_rounded(answer.db_size)),
        node: node.or_else(|| before.and_then(|before| before.node.clone())),
        // A member that a user stopped does not count as down.
        down_since: (!ready && role != Role::Learner && phase != MemberPhase::Stopped)
            .then(|| down_since.unwrap_or(Time(facts.seen.now))),
        message: message(facts, number, seen, phase),
    }
}

fn has_refused(seen: &MemberSeen) -> bool {
    seen.pod.as_ref().is_some_and(|pod| pod.refused.is_some())
}

/// Describes a member's problem. Connection errors are omitted: they vary between attempts, which would cause constant
/// status updates.
fn message(
    facts: &Facts<'_>,
    number: i64,
    seen: &MemberSeen,
    phase: MemberPhase,
) -> Option<String> {
    if phase == MemberPhase::Ready {
        return None;
    }
    let text = match (&seen.pod, &seen.answer) {
        (None, _) if phase == MemberPhase::Stopped => return None,
        (None, _) if seen.set.is_some() => {
            let unmade = pod_creation_failure(facts, number, seen);
            unmade.unwrap_or_else(|| "it has no pod yet".to_owned())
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
        (Some(pod), _) if pod.trouble.is_some() => pod.trouble.clone()?,
        (Some(pod), _) if !pod.running => "its pod is starting".to_owned(),
        (Some(pod), _) if !pod.ready && pod.last_end.is_some() => {
            let last = pod.last_end.as_ref()?;
            format!("its server restarts after it ended with {last}")
        }
        (_, Some(Err(_))) if facts.list_entry(number).is_some() => "it does not answer".to_owned(),
        (_, Some(Ok(answer))) if answer.leader == 0 => "it has no leader".to_owned(),
        (_, Some(Ok(answer))) if !answer.errors.is_empty() => {
            let errors = answer.errors.iter().map(|error| normalize_message(error));
            errors.collect::<Vec<String>>().join("; ")
        }
        (Some(pod), Some(Ok(_))) if !pod.ready && phase == MemberPhase::Unhealthy => {
            "its pod is not ready".to_owned()
        }
        _ => return None,
    };
    Some(truncate_message(text))
}

pub(crate) fn truncate_message(mut text: String) -> String {
    if text.len() > MAX_MESSAGE_BYTES {
        let mut end = MAX_MESSAGE_BYTES;
        while !text.is_char_boundary(end) {
            end -= 1;
        }
        text.truncate(end);
        text.push('…');
    }
    text
}

fn is_available(facts: &Facts<'_>) -> bool {
    if facts.seen.list.is_none() {
        return serves_others(facts);
    }
    !facts.voters.is_empty() && facts.healthy_voters() >= quorum(facts.voters.len())
}

/// Whether a quorum of members is ready and rejects only the operator, which cannot authenticate.
fn serves_others(facts: &Facts<'_>) -> bool {
    let settled = facts.established_members();
    let serves = settled.iter().filter(|number| {
        let seen = facts.seen.members.get(number);
        let pod = seen.and_then(|seen| seen.pod.as_ref());
        facts.refuses_operator(**number) && pod.is_some_and(|pod| pod.ready && !pod.deleting)
    });
    serves.count() >= quorum(settled.len())
}

fn phase(facts: &Facts<'_>, verdict: &Verdict, status: &EtcdClusterStatus) -> Phase {
    let seen = facts.seen;
    let few = usize::try_from(seen.spec.replicas).unwrap_or_default() > facts.voters.len();
    let operation = status.operation.as_ref();
    let growing = operation.is_some_and(|operation| operation.r#type == OperationType::Grow);
    let replacing = operation.is_some_and(|operation| operation.r#type == OperationType::Replace);
    let removing = leaving_member(status).is_some();
    let rolls = operation.is_some_and(|operation| operation.r#type == OperationType::Roll);
    let outlook = update_state(facts);
    let updates = matches!(outlook, UpdateState::Next(_) | UpdateState::Waits(_));
    let updating = rolls || (updates && all_ready(facts));
    let many = seen.list.is_some() && facts.voters.len() > facts.desired_voters();
    let recovering = operation.is_some_and(|operation| operation.r#type == OperationType::Recover);
    let reason = verdict.stalled.as_ref().map(|because| because.reason);
    let lost = reason.is_some_and(|reason| LOST.contains(&reason)) && seen.list.is_none();
    if seen.deleting {
        Phase::Deleting
    } else if recovering || lost {
        Phase::QuorumLost
    } else if seen.spec.paused {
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
    } else if removing || many {
        Phase::Shrinking
    } else if growing || few {
        Phase::Growing
    } else if updating {
        Phase::Updating
    } else if all_ready(facts) {
        Phase::Running
    } else {
        Phase::Degraded
    }
}

fn conditions(facts: &Facts<'_>, verdict: &Verdict, status: &EtcdClusterStatus) -> Vec<Condition> {
    let seen = facts.seen;
    let paused = seen.spec.paused;
    let available = is_available(facts);
    let whole = all_ready(facts);
    let outlook = update_state(facts);
    // An update that the spec holds back counts as settled.
    let held = matches!(outlook, UpdateState::Held(_));
    let updated = updated_condition(facts, outlook);
    // Members serve while they are defragmented.
    let changing = status.operation.as_ref();
    let changing = changing.filter(|operation| operation.r#type != OperationType::Defragment);
    let access = pending_access(seen);
    let settled = verdict.stalled.is_none()
        && access.is_none()
        && changing.is_none()
        && !seen.deleting
        && !is_restoring(facts)
        && (updated.0 || held);
    let because = verdict.stalled.as_ref().or(verdict.working.as_ref());
    let because = because.or((!updated.0).then_some(&updated.1));
    let because = because.or(access.as_ref());
    let count = format!(
        "{} of {} members are ready",
        status.ready_replicas, seen.spec.replicas
    );
    let failed = seen.failure.as_ref().map(|failure| ConditionReason {
        reason: "RequestFailed",
        message: format!(
            "{} failed ({}): {}",
            failure.step, failure.reason, failure.message
        ),
    });
    let conflict = seen
        .failure
        .as_ref()
        .filter(|failure| failure.reason == "NameConflict");
    let stalled = match (&verdict.stalled, conflict) {
        (Some(because), _) => Some(because.clone()),
        (None, Some(failure)) => Some(ConditionReason::new(
            "NameConflict",
            failure.message.clone(),
        )),
        (None, None) => None,
    };
    let overdue = status
        .operation
        .as_ref()
        .filter(|operation| seen.now > operation.deadline.0);
    let overdue = overdue.map(|operation| {
        let under_way = because
            .map(|because| because.message.clone())
            .unwrap_or_default();
        ConditionReason::new(
            "OperationOverdue",
            format!("{} takes longer than expected: {under_way}", operation.id),
        )
    });
    let working = failed.or(overdue).or_else(|| verdict.working.clone());
    let mismatches = cluster_id_mismatches(facts);
    let fact = |holds: bool, yes: (&'static str, &str), no: (&'static str, String)| {
        if holds {
            (true, ConditionReason::new(yes.0, yes.1))
        } else {
            (false, ConditionReason::new(no.0, no.1))
        }
    };
    let reason = because.map_or("MembersNotReady", |because| because.reason);
    let why = because.map_or_else(
        || count.clone(),
        |because| format!("{count}; {}", because.message),
    );
    let asleep = is_hibernated(facts) && verdict.stalled.is_none();
    let states = [
        if asleep {
            // This is the desired state, and tools that wait for `Ready` must not wait forever.
            (true, ConditionReason::new("Hibernated", HIBERNATED))
        } else {
            fact(
                whole && settled && available,
                ("AllMembersReady", &count),
                (reason, why),
            )
        },
        match (stalled.is_none(), working) {
            (true, Some(because)) => (true, because),
            _ if paused => (
                false,
                ConditionReason::new("Paused", "spec.paused is true: nothing is changed"),
            ),
            (true, None) => (
                false,
                ConditionReason::new("Settled", "no operation is in progress"),
            ),
            (false, _) => (
                false,
                ConditionReason::new("Stalled", "see the condition Stalled"),
            ),
        },
        match stalled {
            Some(because) => (true, because),
            None => (
                false,
                ConditionReason::new("NotStalled", "no action is needed"),
            ),
        },
        fact(
            available,
            ("QuorumAnswers", "a quorum of the members is healthy"),
            if asleep {
                ("Hibernated", HIBERNATED.to_owned())
            } else {
                ("NoQuorum", describe_unavailable(facts))
            },
        ),
        fact(
            whole,
            ("AllMembersReady", &count),
            ("MembersNotReady", describe_unready(status, &count)),
        ),
        if !mismatches.is_empty() {
            (
                false,
                ConditionReason::new("ClusterIDMismatch", mismatches.join("; ")),
            )
        } else if facts.cluster_id.is_some() {
            (
                true,
                ConditionReason::new("OneCluster", "all members report the same cluster ID"),
            )
        } else {
            (
                false,
                ConditionReason::new("NotFounded", "the cluster is not created yet"),
            )
        },
        alarms(facts),
        updated,
        certificates_condition(facts),
    ];

    let mut all: Vec<Condition> = condition::ALL
        .iter()
        .zip(states)
        .map(|(name, state)| build_condition(facts, name, state, status.observed_generation))
        .collect();
    // Keep the conditions that others added.
    let others = seen
        .status
        .conditions
        .iter()
        .filter(|old| !condition::ALL.contains(&old.type_.as_str()));
    all.extend(others.cloned());
    all
}

/// The condition about alarms: true if none is active.
fn alarms(facts: &Facts<'_>) -> (bool, ConditionReason) {
    if facts.seen.list.is_none() {
        let unknown = || ConditionReason::new("NoQuorum", describe_unavailable(facts));
        return (false, authentication_lockout(facts).unwrap_or_else(unknown));
    }
    let member = |id: u64| {
        let mut all = facts.voters.iter().chain(&facts.learners);
        let found = all.find(|member| member.id == id);
        let number = found.and_then(|member| facts.member_number(member));
        number.map_or_else(
            || format!("{id:x}"),
            |number| facts.seen.names.member(number),
        )
    };
    let messages = facts.seen.alarms.iter().map(|alarm| match alarm.kind {
        AlarmKind::NoSpace => format!("{} has the NOSPACE alarm", member(alarm.member)),
        AlarmKind::Corrupt => format!("{} has the CORRUPT alarm", member(alarm.member)),
    });
    let message = messages.collect::<Vec<String>>().join("; ");
    match facts.seen.alarms.first().map(|alarm| alarm.kind) {
        None => (true, ConditionReason::new("NoAlarms", "no alarm is active")),
        Some(AlarmKind::NoSpace) => (false, ConditionReason::new("NoSpace", message)),
        Some(AlarmKind::Corrupt) => (false, ConditionReason::new("Corrupt", message)),
    }
}

/// The condition about updates: true if all members run with the pod settings of the spec.
fn updated_condition(facts: &Facts<'_>, outlook: UpdateState) -> (bool, ConditionReason) {
    let all = "all members run with the current spec";
    match outlook {
        UpdateState::Current => (true, ConditionReason::new("AllMembersUpdated", all)),
        UpdateState::Pending => {
            let when = match facts.seen.maintenance.open {
                Some(_) => facts.seen.maintenance.describe_next(),
                None => "the next rolling update".to_owned(),
            };
            let message =
                format!("{all}. Pod settings of this operator version take effect with {when}");
            (true, ConditionReason::new("RestartPending", message))
        }
        UpdateState::Held(because) | UpdateState::Halted(because) | UpdateState::Waits(because) => {
            (false, because)
        }
        UpdateState::Next(number) => {
            let member = facts.seen.names.member(number);
            let message = format!("member {member} is updated next");
            (false, ConditionReason::new("Updating", message))
        }
    }
}

fn describe_unavailable(facts: &Facts<'_>) -> String {
    if facts.cluster_id.is_none() {
        return "the cluster is not created yet".to_owned();
    }
    if facts.seen.list.is_some() {
        format!(
            "{} of {} voting members are healthy; a quorum is {}",
            facts.healthy_voters(),
            facts.voters.len(),
            quorum(facts.voters.len())
        )
    } else {
        no_quorum(facts)
    }
}

/// The message for a cluster without a quorum. It names the missing members.
pub fn no_quorum(facts: &Facts<'_>) -> String {
    let settled = facts.established_members().into_iter();
    let away: Vec<String> = settled
        .filter_map(|number| facts.unreachable_reason(number))
        .collect();
    if away.is_empty() {
        "no quorum of members is healthy".to_owned()
    } else {
        format!(
            "no quorum of members is healthy: {}. Bring them back: without a quorum no member can be replaced",
            away.join("; ")
        )
    }
}

fn describe_unready(status: &EtcdClusterStatus, count: &str) -> String {
    let wrong = status.members.iter().filter_map(|member| {
        let message = member.message.as_ref()?;
        Some(format!("{}: {message}", member.name))
    });
    let parts: Vec<String> = std::iter::once(count.to_owned()).chain(wrong).collect();
    parts.join("; ")
}

fn build_condition(
    facts: &Facts<'_>,
    name: &str,
    (holds, because): (bool, ConditionReason),
    observed_generation: Option<i64>,
) -> Condition {
    let status = if holds { "True" } else { "False" };
    let before = facts.seen.status.condition(name);
    let since = before
        .filter(|before| before.status == status)
        .map(|before| before.last_transition_time.clone());
    Condition {
        type_: name.to_owned(),
        status: status.to_owned(),
        reason: because.reason.to_owned(),
        message: truncate_message(because.message),
        observed_generation,
        last_transition_time: since.unwrap_or(Time(facts.seen.now)),
    }
}
