//! Defragmentation: one member at a time, only while all are healthy, the leader last and after a leadership transfer.
//!
//! A run covers all members, or those that match `spec.defrag.rule`. Each PVC records when its member was last
//! defragmented. So a lost status or a killed operator costs at most one harmless extra defragmentation of a member.

use std::time::Duration;

use crds::{
    cluster::Defrag,
    quantity,
    status::{DefragCause, DefragRun, DefragStatus, Operation, OperationType},
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;

use crate::{
    facts::{Facts, members::are_all_ready},
    message::{Reason, remedy::Remedy, stall::Stall},
    names::DEFRAGMENT,
    observed::member::ObservedMember,
    schedule::Schedule,
    step::{
        EtcdStep, Step, change::StatusChange, leadership::step_down, operation::new_operation,
        verdict::Verdict,
    },
    time::saturating_add,
};

/// A scheduled run is skipped if it cannot begin within this time: one that is meant for the night must not run at
/// noon.
const MAX_START_DELAY: Duration = Duration::from_secs(3600);

/// The minimum time between the last run and one that `spec.defrag.rule` begins.
const MIN_RULE_INTERVAL: Duration = Duration::from_secs(3600);

/// After this time a run ends, and the remaining members are skipped.
const MAX_RUN_TIME: Duration = Duration::from_secs(3 * 3600);

/// The maximum number of runs in the status.
const MAX_HISTORY: usize = 10;

/// Begins a run when one is due, and defragments the next member.
pub(crate) fn defragment(facts: &Facts<'_>) -> Option<Verdict> {
    if facts.cluster_id.is_none() || !facts.observed.has_quorum() {
        return None;
    }
    let mut defrag_status = facts.status.defrag.clone().unwrap_or_default();
    let schedule_error = update_next_run_time(facts, &mut defrag_status).err();
    if let Some(run) = &mut defrag_status.run {
        // If the clock was set back, move the start back too. Otherwise finished members would not count as done.
        run.started_at.0 = run.started_at.0.min(facts.observed.now);
    }
    finish_run_if_over(facts, &mut defrag_status);

    if defrag_status.run.is_none() && are_all_ready(facts) {
        defrag_status.run = take_due_cause(facts, &mut defrag_status).map(|cause| DefragRun {
            cause,
            started_at: Time(facts.observed.now),
            ended_at: None,
            size_before: largest_db_size(facts),
            size_after: None,
            message: None,
        });
    }

    let next_in_run = next_member(facts, &defrag_status).zip(defrag_status.run.clone());
    // An empty state is left out of the status.
    let change = StatusChange::Defrag(
        Some(defrag_status).filter(|defrag_status| *defrag_status != DefragStatus::default()),
    );
    if let Some((member, run)) = next_in_run {
        let mut operation = new_operation(facts.observed, OperationType::Defragment, member, None);
        operation.id = format!("{}-{}", operation.id, run.started_at.0.as_second());
        let verdict = defragment_member(facts, &operation).unwrap_or_else(Verdict::pass);
        return Some(verdict.with(change).in_operation(operation));
    }
    let stall = schedule_error.map(|error| {
        Stall::new(
            Reason::InvalidSchedule,
            error,
            Remedy::correct("spec.defrag"),
        )
    });
    Some(Verdict::pass().with(change).stalled_by(stall))
}

/// The next step for the member that is being defragmented.
pub(crate) fn defragment_member(facts: &Facts<'_>, operation: &Operation) -> Option<Verdict> {
    let number = operation.member;
    let member_name = facts.observed.names.member(number);
    let working = |step, message: &str| {
        let message = format!("{member_name}: {message}");
        Some(Verdict::working(step, Reason::Defragmenting, message))
    };
    let member = facts.observed.members.get(&number)?;
    if let Some(step) = step_down(facts, number, member) {
        return working(step, "transferring leadership before the defragmentation");
    }
    working(defragment_step(number, member)?, "defragmenting")
}

/// The step that defragments a member.
pub(crate) fn defragment_step(member: i64, observed_member: &ObservedMember) -> Option<Step> {
    Some(Step::Etcd(EtcdStep::Defragment {
        member,
        address: observed_member.pod.as_ref()?.ip.clone()?,
        volume: observed_member.volume.as_ref()?.preconditions.uid.clone(),
    }))
}

/// Whether the operation's member is still the next one to defragment.
pub(crate) fn is_defragmentation_needed(facts: &Facts<'_>, operation: &Operation) -> bool {
    facts
        .status
        .defrag
        .as_ref()
        .and_then(|defrag_status| next_member(facts, defrag_status))
        == Some(operation.member)
}

/// The next member of the current run: followers first, by number.
fn next_member(facts: &Facts<'_>, defrag_status: &DefragStatus) -> Option<i64> {
    let run = defrag_status.run.as_ref()?;
    let now = facts.observed.now;
    let is_running =
        run.started_at.0 <= now && now < saturating_add(run.started_at.0, MAX_RUN_TIME);
    if !is_running || !are_all_ready(facts) {
        return None;
    }
    remaining_members(facts, run)
        .into_iter()
        .min_by_key(|number| (facts.is_leader(*number), *number))
}

/// The members that the run has not defragmented yet.
fn remaining_members(facts: &Facts<'_>, run: &DefragRun) -> Vec<i64> {
    let volume = |number: &i64| facts.observed.members.get(number)?.volume.as_ref();
    let is_defragmented = |number: &i64| {
        let defragmented_at = volume(number).and_then(|volume| volume.defragmented);
        defragmented_at.is_some_and(|defragmented_at| defragmented_at >= run.started_at.0)
    };
    let voters = facts.voter_numbers();
    let remaining = voters.filter(|number| !is_defragmented(number));
    remaining
        .filter(|number| run.cause != DefragCause::Rule || matches_rule(facts, *number))
        .collect()
}

/// Ends the run when all its members are defragmented, or when it takes too long.
fn finish_run_if_over(facts: &Facts<'_>, defrag_status: &mut DefragStatus) {
    let Some(run) = &defrag_status.run else {
        return;
    };
    let now = facts.observed.now;
    let remaining = remaining_members(facts, run);
    let is_done = remaining.is_empty() && are_all_ready(facts);
    if !is_done && now < saturating_add(run.started_at.0, MAX_RUN_TIME) {
        return;
    }

    let names: Vec<String> = remaining
        .iter()
        .map(|number| facts.observed.names.member(*number))
        .collect();
    let message = (!is_done).then(|| {
        format!(
            "it took too long; not defragmented: {}",
            if names.is_empty() {
                "no member, and the cluster was not healthy at the end".to_owned()
            } else {
                names.join(", ")
            }
        )
    });

    let ended_run = DefragRun {
        ended_at: Some(Time(now)),
        size_after: largest_db_size(facts),
        message,
        ..run.clone()
    };
    defrag_status.run = None;
    record_run(defrag_status, ended_run);
}

fn record_run(defrag_status: &mut DefragStatus, ended_run: DefragRun) {
    defrag_status.history.insert(0, ended_run);
    defrag_status.history.truncate(MAX_HISTORY);
}

fn largest_db_size(facts: &Facts<'_>) -> Option<String> {
    let voters = facts.voter_numbers();
    let sizes = voters.filter_map(|voter| Some(facts.status_of(voter)?.db_size));
    sizes.max().map(quantity::format_rounded)
}

/// Updates the time of the next scheduled run. A run that is too late is skipped.
fn update_next_run_time(facts: &Facts<'_>, defrag_status: &mut DefragStatus) -> Result<(), String> {
    let spec = facts.observed.spec.defrag.as_ref();
    let Some(cron) = spec.and_then(|spec| spec.schedule.as_deref()) else {
        defrag_status.schedule = None;
        defrag_status.next_run_time = None;
        return Ok(());
    };
    let zone = spec.and_then(|spec| spec.time_zone.as_deref());
    let schedule = format!("{cron} {}", zone.unwrap_or("UTC"));
    let now = facts.observed.now;
    // The stored time of the next run is valid only if it was computed for the same schedule.
    let stored_run_time = defrag_status
        .next_run_time
        .as_ref()
        .map(|stored_run_time| stored_run_time.0)
        .filter(|_| defrag_status.schedule.as_ref() == Some(&schedule));

    let due_at = stored_run_time.filter(|stored_run_time| *stored_run_time <= now);
    // A run that is due and may still begin keeps its time, so that `take_due_cause` begins it.
    if due_at.is_some_and(|due_at| now <= saturating_add(due_at, MAX_START_DELAY)) {
        return Ok(());
    }

    // Recompute the next run time even if it is set: a clock that was ahead may have put it far into the future.
    let next_run = Schedule::read(cron, zone).map(|schedule| schedule.next_after(now));
    defrag_status.schedule = next_run.is_ok().then_some(schedule);
    defrag_status.next_run_time = next_run.clone().ok().flatten().map(Time);
    if let Some(missed_at) = due_at {
        let message =
            "skipped: for an hour the cluster was not healthy, or no operator was running";
        record_run(
            defrag_status,
            DefragRun {
                cause: DefragCause::Schedule,
                started_at: Time(missed_at),
                ended_at: Some(Time(now)),
                size_before: None,
                size_after: None,
                message: Some(message.to_owned()),
            },
        );
    }
    next_run.map(|_| ())
}

/// The cause of a run that is due now, if any.
fn take_due_cause(facts: &Facts<'_>, defrag_status: &mut DefragStatus) -> Option<DefragCause> {
    let now = facts.observed.now;
    let request = facts.observed.annotations.get(DEFRAGMENT);
    // Each new value of the annotation requests one run.
    if defrag_status.request.as_ref() != request {
        defrag_status.request = request.cloned();
        if request.is_some() {
            return Some(DefragCause::Annotation);
        }
    }
    let next = defrag_status.next_run_time.as_ref().map(|next| next.0);
    if next.is_some_and(|next| next <= now) {
        // Schedule the next run in the same reconciliation. The caller has already handled an invalid schedule.
        defrag_status.next_run_time = None;
        let _ = update_next_run_time(facts, defrag_status);
        return Some(DefragCause::Schedule);
    }
    let last_run_end = defrag_status
        .history
        .iter()
        .filter_map(|run| run.ended_at.as_ref())
        .map(|ended_at| ended_at.0)
        .max();
    let is_interval_over = last_run_end
        .is_none_or(|last_run_end| saturating_add(last_run_end, MIN_RULE_INTERVAL) <= now);
    let mut matching_voters = facts
        .voter_numbers()
        .filter(|number| matches_rule(facts, *number));
    let is_allowed = is_interval_over && facts.observed.maintenance.is_allowed();
    (is_allowed && matching_voters.next().is_some()).then_some(DefragCause::Rule)
}

/// Whether a member matches `spec.defrag.rule`.
fn matches_rule(facts: &Facts<'_>, number: i64) -> bool {
    let rule = facts
        .observed
        .spec
        .defrag
        .as_ref()
        .and_then(|defrag: &Defrag| defrag.rule.as_ref());
    let (Some(rule), Some(response)) = (rule, facts.status_of(number)) else {
        return false;
    };
    let reclaimable = response.db_size.saturating_sub(response.db_in_use);
    let max_free = rule.free_space_above.as_ref().and_then(quantity::bytes);
    let min_reclaim = quantity::bytes(&rule.min_reclaim).unwrap_or_default();
    let max_usage_percent = rule
        .quota_usage_above
        .and_then(|max_usage_percent| u128::try_from(max_usage_percent).ok());
    let is_above_usage_threshold = max_usage_percent.is_some_and(|max_usage_percent| {
        response.db_quota > 0
            && u128::from(response.db_size) * 100
                > u128::from(response.db_quota) * max_usage_percent
    });
    max_free.is_some_and(|max_free| reclaimable > max_free)
        || (is_above_usage_threshold && reclaimable >= min_reclaim)
}

/// Reports maintenance windows that cannot be parsed, and so never open.
pub(crate) fn invalid_windows(facts: &Facts<'_>) -> Option<Stall> {
    let error = facts.observed.maintenance.parse_error.as_ref()?;
    Some(Stall::new(
        Reason::InvalidSchedule,
        error,
        Remedy::correct("spec.maintenanceWindows"),
    ))
}
