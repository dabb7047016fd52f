//! Defragmentation: one member at a time, only while all are healthy, the leader last and after a leadership transfer.
//!
//! A run covers all members, or those that match `spec.defrag.rule`. Each PVC records when its member was last
//! defragmented. So a lost status or a killed operator costs at most one harmless extra defragmentation of a member.

use std::time::Duration;

use crds::{
    EtcdClusterStatus,
    cluster::Defrag,
    quantity,
    status::{DefragCause, DefragRun, DefragStatus, Operation, OperationType},
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;

use crate::{
    names::DEFRAGMENT, observed::member::ObservedMember, schedule::Schedule, time::saturating_add,
};

use super::{
    Facts, Step, Verdict,
    leadership::transfer_leadership,
    operation::{new_operation, run_operation},
    report,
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
pub(super) fn defragment(facts: &Facts<'_>, status: &mut EtcdClusterStatus) -> Option<Verdict> {
    if facts.cluster_id.is_none() || facts.observed.member_list.is_none() {
        return None;
    }
    let mut state = status.defrag.take().unwrap_or_default();
    let unreadable = follow_schedule(facts, &mut state).err();
    if let Some(run) = &mut state.run {
        // If the clock was set back, no member would count as defragmented until it reaches the start time again.
        run.started_at.0 = run.started_at.0.min(facts.observed.now);
    }
    finish_run(facts, &mut state);

    if state.run.is_none() && report::are_all_ready(facts) {
        state.run = due_cause(facts, &mut state).map(|cause| DefragRun {
            cause,
            started_at: Time(facts.observed.now),
            ended_at: None,
            size_before: largest_db_size(facts),
            size_after: None,
            message: None,
        });
    }

    let next = next_member(facts, &state).zip(state.run.clone());
    status.defrag = Some(state).filter(|state| *state != DefragStatus::default());
    if let Some((member, run)) = next {
        let mut operation = new_operation(facts.observed, OperationType::Defragment, member, None);
        operation.id = format!("{}-{}", operation.id, run.started_at.0.as_second());
        status.operation = Some(operation);
        return run_operation(facts, status);
    }
    unreadable
        .map(|error| Verdict::stalled("InvalidSchedule", format!("{error}. Correct spec.defrag")))
}

/// The next step for the member that is being defragmented.
pub(super) fn defragment_member(facts: &Facts<'_>, operation: &Operation) -> Option<Verdict> {
    let number = operation.member;
    let member = facts.observed.names.member(number);
    let working = |step, message: &str| {
        let message = format!("{member}: {message}");
        Some(Verdict::working(step, "Defragmenting", message))
    };
    let member = facts.observed.members.get(&number)?;
    if facts.is_leader(number) && facts.voters.len() > 1 {
        return match transfer_leadership(facts, number, member) {
            Some(step) => working(step, "transferring leadership before the defragmentation"),
            None => working(Step::Wait, "waiting for a member that can become leader"),
        };
    }
    working(defragment_step(number, member)?, "defragmenting")
}

/// The step that defragments a member.
pub(super) fn defragment_step(member: i64, observed_member: &ObservedMember) -> Option<Step> {
    Some(Step::Defragment {
        member,
        address: observed_member.pod.as_ref()?.ip.clone()?,
        volume: observed_member.volume.as_ref()?.preconditions.uid.clone(),
    })
}

/// Whether the operation's member is still the next one to defragment.
pub(super) fn is_needed(
    facts: &Facts<'_>,
    status: &EtcdClusterStatus,
    operation: &Operation,
) -> bool {
    status
        .defrag
        .as_ref()
        .and_then(|state| next_member(facts, state))
        == Some(operation.member)
}

/// The next member of the current run: followers first, by number.
fn next_member(facts: &Facts<'_>, state: &DefragStatus) -> Option<i64> {
    let run = state.run.as_ref()?;
    let now = facts.observed.now;
    let is_running =
        run.started_at.0 <= now && now < saturating_add(run.started_at.0, MAX_RUN_TIME);
    if !is_running || !report::are_all_ready(facts) {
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
        let last = volume(number).and_then(|volume| volume.defragmented);
        last.is_some_and(|last| last >= run.started_at.0)
    };
    let voters = facts.voter_numbers();
    let remaining = voters.filter(|number| !is_defragmented(number));
    remaining
        .filter(|number| run.cause != DefragCause::Rule || matches_rule(facts, *number))
        .collect()
}

/// Ends the run when all its members are defragmented, or when it takes too long.
fn finish_run(facts: &Facts<'_>, state: &mut DefragStatus) {
    let Some(run) = &state.run else { return };
    let now = facts.observed.now;
    let remaining = remaining_members(facts, run);
    let done = remaining.is_empty() && report::are_all_ready(facts);
    if !done && now < saturating_add(run.started_at.0, MAX_RUN_TIME) {
        return;
    }

    let names: Vec<String> = remaining
        .iter()
        .map(|number| facts.observed.names.member(*number))
        .collect();
    let message = (!done).then(|| {
        format!(
            "it took too long; not defragmented: {}",
            if names.is_empty() {
                "no member, and the cluster was not healthy at the end".to_owned()
            } else {
                names.join(", ")
            }
        )
    });

    let ended = DefragRun {
        ended_at: Some(Time(now)),
        size_after: largest_db_size(facts),
        message,
        ..run.clone()
    };
    state.run = None;
    record_run(state, ended);
}

fn record_run(state: &mut DefragStatus, ended: DefragRun) {
    state.history.insert(0, ended);
    state.history.truncate(MAX_HISTORY);
}

fn largest_db_size(facts: &Facts<'_>) -> Option<String> {
    let voters = facts.voter_numbers();
    let sizes = voters.filter_map(|voter| Some(facts.status_of(voter)?.db_size));
    sizes.max().map(quantity::format_rounded)
}

/// Updates the time of the next scheduled run. A run that is too late is skipped.
fn follow_schedule(facts: &Facts<'_>, state: &mut DefragStatus) -> Result<(), String> {
    let spec = facts.observed.spec.defrag.as_ref();
    let Some(cron) = spec.and_then(|spec| spec.schedule.as_deref()) else {
        state.schedule = None;
        state.next_run_time = None;
        return Ok(());
    };
    let zone = spec.and_then(|spec| spec.time_zone.as_deref());
    let schedule = format!("{cron} {}", zone.unwrap_or("UTC"));
    let now = facts.observed.now;
    let next = state
        .next_run_time
        .as_ref()
        .map(|next| next.0)
        .filter(|_| state.schedule.as_ref() == Some(&schedule));

    let due = next.filter(|next| *next <= now);
    if due.is_some_and(|due| now <= saturating_add(due, MAX_START_DELAY)) {
        return Ok(());
    }

    // Recompute it even if it is set: a clock that was ahead may have put it far into the future.
    let following = Schedule::read(cron, zone).map(|schedule| schedule.next_after(now));
    state.schedule = following.is_ok().then_some(schedule);
    state.next_run_time = following.clone().ok().flatten().map(Time);
    if let Some(missed) = due {
        let message =
            "skipped: for an hour the cluster was not healthy, or no operator was running";
        record_run(
            state,
            DefragRun {
                cause: DefragCause::Schedule,
                started_at: Time(missed),
                ended_at: Some(Time(now)),
                size_before: None,
                size_after: None,
                message: Some(message.to_owned()),
            },
        );
    }
    following.map(|_| ())
}

/// The cause of a run that is due now, if any.
fn due_cause(facts: &Facts<'_>, state: &mut DefragStatus) -> Option<DefragCause> {
    let now = facts.observed.now;
    let request = facts.observed.annotations.get(DEFRAGMENT);
    if state.request.as_ref() != request {
        state.request = request.cloned();
        if request.is_some() {
            return Some(DefragCause::Annotation);
        }
    }
    let next = state.next_run_time.as_ref().map(|next| next.0);
    if next.is_some_and(|next| next <= now) {
        // Schedule the following run in the same reconciliation.
        state.next_run_time = None;
        let _ = follow_schedule(facts, state);
        return Some(DefragCause::Schedule);
    }
    let last = state
        .history
        .iter()
        .filter_map(|run| run.ended_at.as_ref())
        .map(|ended| ended.0)
        .max();
    let is_interval_over = last.is_none_or(|last| saturating_add(last, MIN_RULE_INTERVAL) <= now);
    let mut voters = facts
        .voter_numbers()
        .filter(|number| matches_rule(facts, *number));
    let is_allowed = is_interval_over && facts.observed.maintenance.is_allowed();
    (is_allowed && voters.next().is_some()).then_some(DefragCause::Rule)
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
    let free = response.db_size.saturating_sub(response.db_in_use);
    let max_free = rule.free_space_above.as_ref().and_then(quantity::bytes);
    let min_reclaim = quantity::bytes(&rule.min_reclaim).unwrap_or_default();
    let percent = rule
        .quota_usage_above
        .and_then(|percent| u128::try_from(percent).ok());
    let is_full = percent.is_some_and(|percent| {
        response.db_quota > 0
            && u128::from(response.db_size) * 100 > u128::from(response.db_quota) * percent
    });
    max_free.is_some_and(|max_free| free > max_free) || (is_full && free >= min_reclaim)
}
