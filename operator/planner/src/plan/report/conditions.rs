//! The conditions in the status of a cluster.

use crds::{
    EtcdClusterStatus,
    status::{OperationType, condition},
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, Time};

use crate::{
    access::pending_access,
    etcd::AlarmKind,
    message::{ConditionReason, truncate_message},
    plan::{
        Facts, Verdict,
        certificates::status::certificates_condition,
        quorum,
        restore::is_restoring,
        roll::{UpdateState, update_state},
        stopped::is_hibernated,
        tls::authentication_lockout,
    },
};

use super::{are_all_ready, cluster_id_mismatches, is_available, no_quorum};

/// The condition message of a hibernated cluster.
const HIBERNATED: &str = "spec.hibernated is true: no member runs, and their volumes are kept";

/// Whether a condition is true, and why.
type State = (bool, ConditionReason);

fn state(is_true: bool, reason: &'static str, message: impl Into<String>) -> State {
    (is_true, ConditionReason::new(reason, message))
}

/// The operator's conditions, followed by those that others added.
pub(super) fn build_conditions(
    facts: &Facts<'_>,
    verdict: &Verdict,
    status: &EtcdClusterStatus,
) -> Vec<Condition> {
    let observed = facts.observed;
    let update = update_state(facts);
    // An update that the spec holds back counts as settled.
    let is_update_held = matches!(update, UpdateState::Held(_));
    let (is_updated, update_reason) = updated_condition(facts, update);
    let access = pending_access(observed);
    // Members serve while they are defragmented.
    let is_changing = status
        .operation
        .as_ref()
        .is_some_and(|operation| operation.r#type != OperationType::Defragment);
    let is_settled = verdict.stalled.is_none()
        && access.is_none()
        && !is_changing
        && !observed.deleting
        && !is_restoring(facts)
        && (is_updated || is_update_held);

    // The most important reason for which the cluster may not be ready.
    let cause = verdict
        .stalled
        .as_ref()
        .or(verdict.working.as_ref())
        .or((!is_updated).then_some(&update_reason))
        .or(access.as_ref());
    let stalled = verdict.stalled.clone().or_else(|| name_conflict(facts));
    let is_hibernating = is_hibernated(facts) && verdict.stalled.is_none();
    let count = format!(
        "{} of {} members are ready",
        status.ready_replicas, observed.spec.replicas
    );

    // In the order of `condition::ALL`.
    let states = [
        if is_hibernating {
            // This is the desired state, and tools that wait for `Ready` must not wait forever.
            state(true, "Hibernated", HIBERNATED)
        } else {
            ready_condition(facts, is_settled, cause, &count)
        },
        reconciling_condition(
            facts,
            stalled.is_some(),
            work_in_progress(facts, verdict, status, cause),
        ),
        match stalled {
            Some(reason) => (true, reason),
            None => state(false, "NotStalled", "no action is needed"),
        },
        available_condition(facts, is_hibernating),
        if are_all_ready(facts) {
            state(true, "AllMembersReady", &count)
        } else {
            state(false, "MembersNotReady", describe_unready(status, &count))
        },
        cluster_id_condition(facts),
        alarms_condition(facts),
        (is_updated, update_reason),
        certificates_condition(facts),
    ];

    let others = observed
        .status
        .conditions
        .iter()
        .filter(|old| !condition::ALL.contains(&old.type_.as_str()));
    condition::ALL
        .iter()
        .zip(states)
        .map(|(name, state)| build_condition(facts, name, state, status.observed_generation))
        .chain(others.cloned())
        .collect()
}

/// The last failure, if a foreign object had the name that the step needed.
fn name_conflict(facts: &Facts<'_>) -> Option<ConditionReason> {
    let failure = facts.observed.failure.as_ref()?;
    (failure.reason == "NameConflict")
        .then(|| ConditionReason::new("NameConflict", &failure.message))
}

fn ready_condition(
    facts: &Facts<'_>,
    is_settled: bool,
    cause: Option<&ConditionReason>,
    count: &str,
) -> State {
    if is_settled && are_all_ready(facts) && is_available(facts) {
        return state(true, "AllMembersReady", count);
    }
    match cause {
        Some(cause) => state(false, cause.reason, format!("{count}; {}", cause.message)),
        None => state(false, "MembersNotReady", count),
    }
}

/// What the operator is busy with. A failed step and an overdue operation take precedence over the verdict.
fn work_in_progress(
    facts: &Facts<'_>,
    verdict: &Verdict,
    status: &EtcdClusterStatus,
    cause: Option<&ConditionReason>,
) -> Option<ConditionReason> {
    if let Some(failure) = &facts.observed.failure {
        let message = format!(
            "{} failed ({}): {}",
            failure.step, failure.reason, failure.message
        );
        return Some(ConditionReason::new("RequestFailed", message));
    }
    if let Some(operation) = &status.operation
        && facts.observed.now > operation.deadline.0
    {
        let under_way = cause.map_or("", |cause| cause.message.as_str());
        let message = format!("{} takes longer than expected: {under_way}", operation.id);
        return Some(ConditionReason::new("OperationOverdue", message));
    }
    verdict.working.clone()
}

fn reconciling_condition(
    facts: &Facts<'_>,
    is_stalled: bool,
    work: Option<ConditionReason>,
) -> State {
    match work {
        Some(reason) if !is_stalled => (true, reason),
        _ if facts.observed.spec.paused => {
            state(false, "Paused", "spec.paused is true: nothing is changed")
        }
        _ if is_stalled => state(false, "Stalled", "see the condition Stalled"),
        _ => state(false, "Settled", "no operation is in progress"),
    }
}

fn available_condition(facts: &Facts<'_>, is_hibernating: bool) -> State {
    if is_available(facts) {
        state(true, "QuorumAnswers", "a quorum of the members is healthy")
    } else if is_hibernating {
        state(false, "Hibernated", HIBERNATED)
    } else {
        state(false, "NoQuorum", describe_unavailable(facts))
    }
}

fn cluster_id_condition(facts: &Facts<'_>) -> State {
    let mismatches = cluster_id_mismatches(facts);
    if !mismatches.is_empty() {
        state(false, "ClusterIDMismatch", mismatches.join("; "))
    } else if facts.cluster_id.is_some() {
        state(true, "OneCluster", "all members report the same cluster ID")
    } else {
        state(false, "NotFounded", "the cluster is not created yet")
    }
}

/// The condition about alarms: true if none is active.
fn alarms_condition(facts: &Facts<'_>) -> (bool, ConditionReason) {
    if facts.observed.member_list.is_none() {
        let unknown = || ConditionReason::new("NoQuorum", describe_unavailable(facts));
        return (false, authentication_lockout(facts).unwrap_or_else(unknown));
    }
    let member = |id: u64| {
        let mut all = facts.voters.iter().chain(&facts.learners);
        let found = all.find(|member| member.id == id);
        let number = found.and_then(|member| facts.member_number(member));
        number.map_or_else(
            || format!("{id:x}"),
            |number| facts.observed.names.member(number),
        )
    };
    let messages = facts.observed.alarms.iter().map(|alarm| match alarm.kind {
        AlarmKind::NoSpace => format!("{} has the NOSPACE alarm", member(alarm.member)),
        AlarmKind::Corrupt => format!("{} has the CORRUPT alarm", member(alarm.member)),
    });
    let message = messages.collect::<Vec<String>>().join("; ");
    match facts.observed.alarms.first().map(|alarm| alarm.kind) {
        None => (true, ConditionReason::new("NoAlarms", "no alarm is active")),
        Some(AlarmKind::NoSpace) => (false, ConditionReason::new("NoSpace", message)),
        Some(AlarmKind::Corrupt) => (false, ConditionReason::new("Corrupt", message)),
    }
}

/// The condition about updates: true if all members run with the pod settings of the spec.
fn updated_condition(facts: &Facts<'_>, state: UpdateState) -> (bool, ConditionReason) {
    let all_updated = "all members run with the current spec";
    match state {
        UpdateState::Current => (true, ConditionReason::new("AllMembersUpdated", all_updated)),
        UpdateState::Pending => {
            let when = match facts.observed.maintenance.open {
                Some(_) => facts.observed.maintenance.describe_next(),
                None => "the next rolling update".to_owned(),
            };
            let message = format!(
                "{all_updated}. Pod settings of this operator version take effect with {when}"
            );
            (true, ConditionReason::new("RestartPending", message))
        }
        UpdateState::Held(reason) | UpdateState::Halted(reason) | UpdateState::Waits(reason) => {
            (false, reason)
        }
        UpdateState::Next(number) => {
            let member = facts.observed.names.member(number);
            let message = format!("member {member} is updated next");
            (false, ConditionReason::new("Updating", message))
        }
    }
}

fn describe_unavailable(facts: &Facts<'_>) -> String {
    if facts.cluster_id.is_none() {
        return "the cluster is not created yet".to_owned();
    }
    if facts.observed.member_list.is_some() {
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

fn describe_unready(status: &EtcdClusterStatus, count: &str) -> String {
    let problems = status.members.iter().filter_map(|member| {
        let message = member.message.as_ref()?;
        Some(format!("{}: {message}", member.name))
    });
    let parts: Vec<String> = std::iter::once(count.to_owned()).chain(problems).collect();
    parts.join("; ")
}

pub(super) fn build_condition(
    facts: &Facts<'_>,
    name: &str,
    (is_true, cause): (bool, ConditionReason),
    observed_generation: Option<i64>,
) -> Condition {
    let status = if is_true { "True" } else { "False" };
    let before = facts.observed.status.condition(name);
    let since = before
        .filter(|before| before.status == status)
        .map(|before| before.last_transition_time.clone());
    Condition {
        type_: name.to_owned(),
        status: status.to_owned(),
        reason: cause.reason.to_owned(),
        message: truncate_message(cause.message),
        observed_generation,
        last_transition_time: since.unwrap_or(Time(facts.observed.now)),
    }
}
