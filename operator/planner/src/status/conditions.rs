//! The conditions in the status of a cluster.

use crds::{
    EtcdClusterStatus,
    status::{OperationType, condition},
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, Time};

use crate::{
    access::pending_access,
    backups::{restore::is_restoring, status::backup_condition},
    certificates::{status::certificates_condition, tls::authentication_lockout},
    etcd::AlarmKind,
    facts::{
        Facts,
        members::{are_all_ready, is_hibernated, is_out_of_sight, missing_answers},
        ownership::cluster_id_mismatches,
        proof::{Finding, Proof},
        sites::is_migrating,
    },
    message::{ConditionReason, Reason, truncate_message},
    observed::member::ObservedMember,
    rollout::state::{UpdateState, update_state},
    status::{no_effect::describe_settings, spread::spread_condition},
    step::verdict::Verdict,
};

/// The condition message of a hibernated cluster.
const HIBERNATED: &str = "spec.hibernated is true: no member runs, and their volumes are kept";

/// The operator's conditions, followed by those that others added.
pub(crate) fn build_conditions(
    facts: &Facts<'_>,
    verdict: &Verdict,
    status: &EtcdClusterStatus,
) -> Vec<Condition> {
    let observed = facts.observed;
    let stalled = verdict
        .stalled
        .as_ref()
        .map(|stall| stall.describe(observed));
    let update = update_state(facts);
    // An update that the spec holds back counts as settled.
    let is_update_held = matches!(update, UpdateState::Held(_));
    let updated = updated_condition(facts, update);
    let is_updated = updated.truth() == Some(true);
    let pending_access_reason = pending_access(observed);
    // A defragmentation does not make the cluster unready, because members serve during it.
    let is_changing = status
        .operation
        .as_ref()
        .is_some_and(|operation| operation.r#type != OperationType::Defragment);
    let is_settled = stalled.is_none()
        && pending_access_reason.is_none()
        && !is_changing
        && !observed.deleting
        && observed.client_service.is_some()
        && !is_restoring(facts)
        && (is_updated || is_update_held);

    // The most important reason for which the cluster may not be ready.
    let cause = stalled
        .as_ref()
        .or(verdict.working.as_ref())
        .or((!is_updated).then_some(&updated.cause))
        .or(pending_access_reason.as_ref());
    let work = work_in_progress(facts, verdict, status, cause);
    let is_hibernating = is_hibernated(facts) && stalled.is_none();
    let ready_summary = format!(
        "{} of {} members are ready",
        status.ready_replicas, observed.spec.replicas
    );
    let objects = Proof::of_objects(facts);
    // Members that the operator cannot see may be well.
    let unless_unseen = |finding| {
        if is_out_of_sight(facts) {
            Finding::unknown(missing_answers(facts))
        } else {
            finding
        }
    };

    // In the order of `condition::ALL`.
    let findings = [
        if is_hibernating {
            // The condition Ready. Hibernation is the desired state, so tools that wait for it must not wait forever.
            Finding::proved(facts, objects, Reason::Hibernated, HIBERNATED)
        } else if is_settled && is_out_of_sight(facts) {
            Finding::unknown(missing_answers(facts))
        } else {
            ready_condition(facts, status, is_settled, cause, &ready_summary)
        },
        reconciling_condition(facts, stalled.is_some(), work),
        match &stalled {
            Some(cause) => Finding::proved(facts, objects, cause.reason, &cause.message),
            None => Finding::refuted(Reason::NotStalled, describe_not_stalled(facts)),
        },
        available_condition(facts, is_hibernating),
        unless_unseen(if are_all_ready(facts) {
            Finding::proved(
                facts,
                Proof::of_members(facts),
                Reason::AllMembersReady,
                &ready_summary,
            )
        } else {
            Finding::refuted(
                Reason::MembersNotReady,
                describe_unready(facts, status, &ready_summary),
            )
        }),
        cluster_id_condition(facts),
        alarms_condition(facts),
        updated.clone(),
        certificates_condition(facts),
        unless_unseen(spread_condition(facts, status)),
    ];

    let other_controllers_conditions = observed
        .status
        .conditions
        .iter()
        .filter(|old| !condition::ALL.contains(&old.type_.as_str()));
    condition::ALL
        .iter()
        .zip(findings)
        .map(|(name, finding)| build_condition(facts, name, finding, status.observed_generation))
        .chain(other_controllers_conditions.cloned())
        .collect()
}

/// What a user should still look at, although the operator can go on.
fn describe_not_stalled(facts: &Facts<'_>) -> String {
    let backups = "the members need no action; see the condition BackupHealthy";
    let do_backups_fail =
        backup_condition(facts).is_some_and(|backups| backups.truth() == Some(false));
    match (do_backups_fail, describe_settings(facts.observed)) {
        (true, Some(settings)) => format!("{backups}; {settings}"),
        (true, None) => backups.to_owned(),
        (false, Some(settings)) => settings,
        (false, None) => "no action is needed".to_owned(),
    }
}

fn ready_condition(
    facts: &Facts<'_>,
    status: &EtcdClusterStatus,
    is_settled: bool,
    cause: Option<&ConditionReason>,
    ready_summary: &str,
) -> Finding {
    if is_settled
        && are_all_ready(facts)
        && let Some(write) = Proof::of_write(facts)
    {
        return Finding::proved(facts, write, Reason::AllMembersReady, ready_summary);
    }
    let Some(cause) = cause else {
        if are_all_ready(facts) {
            return Finding::from(available_condition(facts, false).cause);
        }
        return Finding::refuted(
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
    Finding::refuted(cause.reason, parts.join("; "))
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
) -> Finding {
    match work {
        Some(work) if !is_stalled => {
            Finding::proved(facts, Proof::of_objects(facts), work.reason, work.message)
        }
        _ if facts.observed.spec.paused => {
            Finding::refuted(Reason::Paused, "spec.paused is true: nothing is changed")
        }
        _ if is_stalled => Finding::refuted(Reason::Stalled, "see the condition Stalled"),
        _ => Finding::refuted(Reason::Settled, "no operation is in progress"),
    }
}

/// The condition Available: a quorum has just committed a write, on the way that clients' writes take.
fn available_condition(facts: &Facts<'_>, is_hibernating: bool) -> Finding {
    let observed = facts.observed;
    let members = || observed.members.values();
    if let Some(write) = Proof::of_write(facts) {
        Finding::proved(
            facts,
            write,
            Reason::QuorumAnswers,
            "a quorum of the members commits writes",
        )
    } else if is_hibernating {
        Finding::refuted(Reason::Hibernated, HIBERNATED)
    } else if is_out_of_sight(facts) {
        let lockout = authentication_lockout(facts).map(|stall| stall.describe(observed));
        Finding::unknown(lockout.unwrap_or_else(|| missing_answers(facts)))
    } else if !observed.has_quorum() {
        missing_answers(facts).into()
    } else if !observed.alarms.is_empty() {
        alarms_condition(facts)
    } else if members().any(|member| member.write == Some(Ok(()))) {
        let message = "a quorum commits writes, but the client Service is missing, or leads to no ready member";
        Finding::refuted(Reason::MembersNotReady, message)
    } else if let Some(error) = members().find_map(ObservedMember::write_refusal) {
        Finding::refuted(
            Reason::WritesRefused,
            format!("members refuse writes: {error}"),
        )
    } else {
        let message = "a quorum answers, but no member has committed a write in time";
        Finding::unknown(ConditionReason::new(Reason::MembersNotReady, message))
    }
}

fn cluster_id_condition(facts: &Facts<'_>) -> Finding {
    let mismatches = cluster_id_mismatches(facts);
    if !mismatches.is_empty() {
        Finding::refuted(Reason::ClusterIDMismatch, mismatches.join("; "))
    } else if facts.cluster_id.is_some() {
        Finding::proved(
            facts,
            Proof::of_objects(facts),
            Reason::OneCluster,
            "all PVCs, and all members that answer, have the same cluster ID",
        )
    } else {
        Finding::refuted(Reason::NotFounded, "the cluster is not created yet")
    }
}

/// The condition about alarms: true if none is active.
fn alarms_condition(facts: &Facts<'_>) -> Finding {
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
        None => Finding::proved(
            facts,
            Proof::of_members(facts),
            Reason::NoAlarms,
            "no alarm is active",
        ),
        Some(AlarmKind::NoSpace) => Finding::refuted(Reason::NoSpace, message),
        Some(AlarmKind::Corrupt) => Finding::refuted(Reason::Corrupt, message),
    }
}

/// The condition about updates: true if all members run with the pod settings of the spec.
fn updated_condition(facts: &Facts<'_>, state: UpdateState) -> Finding {
    let all_updated = "all members run with the current spec";
    match state {
        UpdateState::Current => Finding::proved(
            facts,
            Proof::of_objects(facts),
            Reason::AllMembersUpdated,
            all_updated,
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
            Finding::proved(
                facts,
                Proof::of_objects(facts),
                Reason::RestartPending,
                message,
            )
        }
        UpdateState::Held(cause) | UpdateState::Waits(_, cause) => cause.into(),
        UpdateState::Halted(stall) => stall.describe(facts.observed).into(),
        UpdateState::Next(number) => {
            let member = facts.observed.names.member(number);
            let message = format!("member {member} is updated next");
            Finding::refuted(Reason::Updating, message)
        }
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
    finding: Finding,
    observed_generation: Option<i64>,
) -> Condition {
    let status = match finding.truth() {
        Some(true) => "True",
        Some(false) => "False",
        None => "Unknown",
    };
    let cause = finding.cause;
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
