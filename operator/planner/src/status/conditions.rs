//! The conditions in the status of a cluster.

use crds::{
    EtcdClusterStatus,
    status::{OperationType, condition},
};
use jiff::SignedDuration;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, Time};

use crate::{
    access::pending_access,
    backups::restore::is_restoring,
    certificates::{status::certificates_condition, tls::authentication_lockout},
    etcd::AlarmKind,
    facts::{
        Facts,
        members::{are_all_ready, is_available, is_hibernated, no_quorum_message},
        ownership::cluster_id_mismatches,
        quorum,
        sites::is_migrating,
    },
    message::{ConditionReason, Reason, truncate_message},
    rollout::state::{UpdateState, update_state},
    status::spread::spread_condition,
    step::verdict::Verdict,
};

/// The condition message of a hibernated cluster.
const HIBERNATED: &str = "spec.hibernated is true: no member runs, and their volumes are kept";

/// Like a migration, these take as long as the spec or the size of the data says. All other work has [`MAX_WAIT`].
const UNTIMED_WORK: [Reason; 2] = [Reason::CanarySoaking, Reason::Defragmenting];

const MAX_WAIT: SignedDuration = SignedDuration::from_hours(1);

/// Whether a condition is true, and why.
type ConditionState = (bool, ConditionReason);

fn condition_state(is_true: bool, reason: Reason, message: impl Into<String>) -> ConditionState {
    (is_true, ConditionReason::new(reason, message))
}

/// The operator's conditions, followed by those that others added.
pub(crate) fn build_conditions(
    facts: &Facts<'_>,
    verdict: &Verdict,
    status: &EtcdClusterStatus,
) -> Vec<Condition> {
    let observed = facts.observed;
    let update = update_state(facts);
    // An update that the spec holds back counts as settled.
    let is_update_held = matches!(update, UpdateState::Held(_));
    let (is_updated, update_reason) = updated_condition(facts, update);
    let pending_access_reason = pending_access(observed);
    // A defragmentation does not make the cluster unready, because members serve during it.
    let is_changing = status
        .operation
        .as_ref()
        .is_some_and(|operation| operation.r#type != OperationType::Defragment);
    let is_settled = verdict.stalled.is_none()
        && pending_access_reason.is_none()
        && !is_changing
        && !observed.deleting
        && observed.client_service.is_some()
        && !is_restoring(facts)
        && (is_updated || is_update_held);

    // The most important reason for which the cluster may not be ready.
    let cause = verdict
        .stalled
        .as_ref()
        .or(verdict.working.as_ref())
        .or((!is_updated).then_some(&update_reason))
        .or(pending_access_reason.as_ref());
    let work = work_in_progress(facts, verdict, status, cause);
    let stalled = verdict
        .stalled
        .clone()
        .or_else(|| name_conflict(facts))
        .or_else(|| unusable_certificates(facts))
        .or_else(|| overdue_work(facts, verdict, work.as_ref()?));
    let is_hibernating = is_hibernated(facts) && verdict.stalled.is_none();
    let ready_summary = format!(
        "{} of {} members are ready",
        status.ready_replicas, observed.spec.replicas
    );

    // In the order of `condition::ALL`.
    let states = [
        if is_hibernating {
            // The condition Ready. Hibernation is the desired state, so tools that wait for it must not wait forever.
            condition_state(true, Reason::Hibernated, HIBERNATED)
        } else {
            ready_condition(facts, status, is_settled, cause, &ready_summary)
        },
        reconciling_condition(facts, stalled.is_some(), work),
        match stalled {
            Some(reason) => (true, reason),
            None => condition_state(false, Reason::NotStalled, "no action is needed"),
        },
        available_condition(facts, is_hibernating),
        if are_all_ready(facts) {
            condition_state(true, Reason::AllMembersReady, &ready_summary)
        } else {
            condition_state(
                false,
                Reason::MembersNotReady,
                describe_unready(facts, status, &ready_summary),
            )
        },
        cluster_id_condition(facts),
        alarms_condition(facts),
        (is_updated, update_reason),
        certificates_condition(facts),
        spread_condition(facts, status),
    ];

    let other_controllers_conditions = observed
        .status
        .conditions
        .iter()
        .filter(|old| !condition::ALL.contains(&old.type_.as_str()));
    condition::ALL
        .iter()
        .zip(states)
        .map(|(name, state)| build_condition(facts, name, state, status.observed_generation))
        .chain(other_controllers_conditions.cloned())
        .collect()
}

/// The last failure, if a foreign object had the name that the step needed.
fn name_conflict(facts: &Facts<'_>) -> Option<ConditionReason> {
    let failure = facts.observed.failure.as_ref()?;
    (failure.reason == Reason::NameConflict)
        .then(|| ConditionReason::new(Reason::NameConflict, &failure.message))
}

/// The status of a condition that has not changed for [`MAX_WAIT`].
fn lasting_status<'a>(facts: &Facts<'a>, name: &str) -> Option<&'a str> {
    let found = facts.observed.status.condition(name)?;
    (facts
        .observed
        .now
        .duration_since(found.last_transition_time.0)
        > MAX_WAIT)
        .then_some(found.status.as_str())
}

/// Secrets may be unusable for a moment, while one after the other is renewed.
fn unusable_certificates(facts: &Facts<'_>) -> Option<ConditionReason> {
    let has_problem = facts
        .observed
        .pki
        .external
        .values()
        .any(|external| external.problem.is_some());
    (has_problem && lasting_status(facts, condition::TLS_READY) == Some("False"))
        .then(|| certificates_condition(facts).1)
}

/// One operation that takes too long, or other work during which no member has come or gone.
fn overdue_work(
    facts: &Facts<'_>,
    verdict: &Verdict,
    work: &ConditionReason,
) -> Option<ConditionReason> {
    let observed = facts.observed;
    let status = &observed.status;
    // Reconciling is false during a stall, so the stall keeps itself until the spec changes.
    let is_reported = status.condition(condition::STALLED).is_some_and(|stalled| {
        stalled.reason == Reason::NoProgress && stalled.observed_generation == observed.generation
    });
    let is_overdue = (is_reported || lasting_status(facts, condition::RECONCILING) == Some("True"))
        && match &status.operation {
            Some(operation) => observed.now.duration_since(operation.started_at.0) > MAX_WAIT,
            None => lasting_status(facts, condition::ALL_MEMBERS_READY).is_some(),
        };
    // The bootstrap of a migrated cluster is as old as its copy.
    let cut_over_at = status
        .migration
        .as_ref()
        .and_then(|migration| migration.cutover.as_ref()?.paused_at.as_ref());
    let is_untimed = is_migrating(status)
        || cut_over_at.is_some_and(|time| observed.now.duration_since(time.0) < MAX_WAIT)
        || verdict
            .working
            .iter()
            .any(|work| UNTIMED_WORK.contains(&work.reason));
    (is_overdue && !is_untimed).then(|| {
        ConditionReason::new(
            Reason::NoProgress,
            format!("there was no progress for an hour: {}", work.message),
        )
    })
}

fn ready_condition(
    facts: &Facts<'_>,
    status: &EtcdClusterStatus,
    is_settled: bool,
    cause: Option<&ConditionReason>,
    ready_summary: &str,
) -> ConditionState {
    if is_settled && are_all_ready(facts) && is_available(facts) {
        return condition_state(true, Reason::AllMembersReady, ready_summary);
    }
    let Some(cause) = cause else {
        return condition_state(
            false,
            Reason::MembersNotReady,
            describe_unready(facts, status, ready_summary),
        );
    };

    // The count is shown only if it is a reason. The scheduler's is shown at once, long before it stalls the cluster.
    let count =
        (status.ready_replicas < facts.observed.spec.replicas).then(|| ready_summary.to_owned());
    let unscheduled = facts.observed.members.iter().find_map(|(number, member)| {
        let pod = member.pod.as_ref().filter(|pod| pod.node.is_none())?;
        let problem = pod
            .problem
            .as_ref()
            .filter(|problem| !cause.message.contains(*problem))?;
        Some(format!(
            "{} is {problem}",
            facts.observed.names.member(*number)
        ))
    });
    let parts: Vec<String> = count
        .into_iter()
        .chain([cause.message.clone()])
        .chain(unscheduled)
        .collect();
    condition_state(false, cause.reason, parts.join("; "))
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
        return Some(ConditionReason::new(Reason::RequestFailed, message));
    }
    if let Some(operation) = &status.operation
        && facts.observed.now > operation.deadline.0
        && !is_migrating(status)
    {
        let progress = cause.map_or("", |cause| cause.message.as_str());
        let message = format!("{} takes longer than expected: {progress}", operation.id);
        return Some(ConditionReason::new(Reason::OperationOverdue, message));
    }
    verdict.working.clone()
}

fn reconciling_condition(
    facts: &Facts<'_>,
    is_stalled: bool,
    work: Option<ConditionReason>,
) -> ConditionState {
    match work {
        Some(reason) if !is_stalled => (true, reason),
        _ if facts.observed.spec.paused => condition_state(
            false,
            Reason::Paused,
            "spec.paused is true: nothing is changed",
        ),
        _ if is_stalled => condition_state(false, Reason::Stalled, "see the condition Stalled"),
        _ => condition_state(false, Reason::Settled, "no operation is in progress"),
    }
}

fn available_condition(facts: &Facts<'_>, is_hibernating: bool) -> ConditionState {
    if is_available(facts) {
        condition_state(
            true,
            Reason::QuorumAnswers,
            "a quorum of the members is healthy",
        )
    } else if is_hibernating {
        condition_state(false, Reason::Hibernated, HIBERNATED)
    } else {
        condition_state(false, Reason::NoQuorum, describe_unavailable(facts))
    }
}

fn cluster_id_condition(facts: &Facts<'_>) -> ConditionState {
    let mismatches = cluster_id_mismatches(facts);
    if !mismatches.is_empty() {
        condition_state(false, Reason::ClusterIDMismatch, mismatches.join("; "))
    } else if facts.cluster_id.is_some() {
        condition_state(
            true,
            Reason::OneCluster,
            "all members report the same cluster ID",
        )
    } else {
        condition_state(false, Reason::NotFounded, "the cluster is not created yet")
    }
}

/// The condition about alarms: true if none is active.
fn alarms_condition(facts: &Facts<'_>) -> ConditionState {
    if !facts.observed.has_quorum() {
        let no_quorum_reason =
            || ConditionReason::new(Reason::NoQuorum, describe_unavailable(facts));
        return (
            false,
            authentication_lockout(facts).unwrap_or_else(no_quorum_reason),
        );
    }
    // The name of the member with this etcd member ID, or the ID itself if the operator does not manage the member.
    let name_of = |id: u64| {
        let mut listed = facts.voters.iter().chain(&facts.learners);
        let entry = listed.find(|member| member.id == id);
        match entry.and_then(|member| facts.member_number(member)) {
            Some(number) => facts.observed.names.member(number),
            None => format!("{id:x}"),
        }
    };
    let messages = facts.observed.alarms.iter().map(|alarm| match alarm.kind {
        AlarmKind::NoSpace if alarm.member == contract::health::LOW_SPACE_ALARM_ID => {
            "the NOSPACE alarm is raised, because the disks of most members are nearly full"
                .to_owned()
        }
        AlarmKind::NoSpace => format!("{} has the NOSPACE alarm", name_of(alarm.member)),
        AlarmKind::Corrupt => format!("{} has the CORRUPT alarm", name_of(alarm.member)),
    });
    let message = messages.collect::<Vec<String>>().join("; ");
    match facts.observed.alarms.first().map(|alarm| alarm.kind) {
        None => (
            true,
            ConditionReason::new(Reason::NoAlarms, "no alarm is active"),
        ),
        Some(AlarmKind::NoSpace) => (false, ConditionReason::new(Reason::NoSpace, message)),
        Some(AlarmKind::Corrupt) => (false, ConditionReason::new(Reason::Corrupt, message)),
    }
}

/// The condition about updates: true if all members run with the pod settings of the spec.
fn updated_condition(facts: &Facts<'_>, state: UpdateState) -> ConditionState {
    let all_updated = "all members run with the current spec";
    match state {
        UpdateState::Current => (
            true,
            ConditionReason::new(Reason::AllMembersUpdated, all_updated),
        ),
        UpdateState::Pending => {
            let when = match facts.observed.maintenance.open {
                // The spec has maintenance windows, whether or not one is open.
                Some(_) => facts.observed.maintenance.describe_next(),
                None => "the next rolling update".to_owned(),
            };
            let message = format!(
                "{all_updated}. Pod settings of this operator version take effect with {when}"
            );
            (true, ConditionReason::new(Reason::RestartPending, message))
        }
        UpdateState::Held(reason) | UpdateState::Halted(reason) | UpdateState::Waits(reason) => {
            (false, reason)
        }
        UpdateState::Next(number) => {
            let member = facts.observed.names.member(number);
            let message = format!("member {member} is updated next");
            (false, ConditionReason::new(Reason::Updating, message))
        }
    }
}

fn describe_unavailable(facts: &Facts<'_>) -> String {
    if facts.cluster_id.is_none() {
        return "the cluster is not created yet".to_owned();
    }
    if facts.observed.has_quorum() {
        format!(
            "{} of {} voting members are healthy; a quorum is {}",
            facts.healthy_voter_count(),
            facts.voters.len(),
            quorum(facts.voters.len())
        )
    } else {
        no_quorum_message(facts)
    }
}

fn describe_unready(facts: &Facts<'_>, status: &EtcdClusterStatus, ready_summary: &str) -> String {
    let summary = if status.ready_replicas < facts.observed.spec.replicas {
        ready_summary
    } else if facts.observed.alarms.is_empty() {
        "a member is joining or leaving"
    } else {
        "an alarm is active"
    };
    let problems = status.members.iter().filter_map(|member| {
        let message = member.message.as_ref()?;
        Some(format!("{}: {message}", member.name))
    });
    let parts: Vec<String> = std::iter::once(summary.to_owned())
        .chain(problems)
        .collect();
    parts.join("; ")
}

/// Builds a condition. Its transition time is kept as long as its status stays the same.
pub(crate) fn build_condition(
    facts: &Facts<'_>,
    name: &str,
    (is_true, cause): ConditionState,
    observed_generation: Option<i64>,
) -> Condition {
    let status = if is_true { "True" } else { "False" };
    let previous = facts.observed.status.condition(name);
    let since = previous
        .filter(|previous| previous.status == status)
        .map(|previous| previous.last_transition_time.clone());
    Condition {
        type_: name.to_owned(),
        status: status.to_owned(),
        reason: cause.reason.name().to_owned(),
        message: truncate_message(cause.message),
        observed_generation,
        last_transition_time: since.unwrap_or(Time(facts.observed.now)),
    }
}
