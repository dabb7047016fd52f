//! Clearing alarms. An active alarm blocks all writes, so it comes before membership changes and updates.
//!
//! - CORRUPT is cleared first, because no server compacts while it is active. A member whose data differs from the
//!   majority's is replaced (see `members/repair.rs`), and then the alarm is disarmed.
//! - NOSPACE: the operator compacts the history and defragments each member. The leader comes last, after it has handed
//!   over leadership. The alarm is disarmed when all databases are clearly below the quota. A database that is full of
//!   live keys stays full: only its user can decide which to delete.

use std::{cmp::Reverse, time::Duration};

use crds::{cluster::RepairMode, status::Reclaimed};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;

use crate::{
    etcd::{Alarm, AlarmKind, StatusReport},
    facts::{
        Facts,
        volumes::{DEFAULT_QUOTA, is_larger_volume_due},
    },
    maintenance::defrag::defragment_step,
    message::{Reason, normalize_message, remedy::Remedy, stall::Stall},
    names::REPLACE,
    step::{
        EtcdStep, Step, change::StatusChange, deferred::report_deferred, leadership::step_down,
        verdict::Verdict, wait::Awaited,
    },
    time::saturating_add,
};

/// The alarm is disarmed when all databases are below this percentage of the quota.
const DISARM_BELOW_PERCENT: u64 = 90;

/// A member is defragmented only if that reclaims more than this percentage of the quota.
const MIN_RECLAIM_PERCENT: u64 = 2;

/// How long after an attempt to reclaim space the next one begins.
const RECLAIM_INTERVAL: Duration = Duration::from_secs(600);

/// How long a compaction may take. Until it ends, the size in use of a database is unknown.
const COMPACTION_TIMEOUT: Duration = Duration::from_secs(60);

/// For how long the operator keeps disarming the alarm. A member whose disk is nearly full raises it again.
const DISARM_PERIOD: Duration = Duration::from_secs(60);

/// The next step to clear the active alarms. One that members have refused waits, because an update may be its remedy.
pub(crate) fn clear_alarms(facts: &Facts<'_>) -> Option<Verdict> {
    let verdict = next_verdict(facts)?;
    Some(match report_deferred(facts, &verdict.step) {
        Some(wait) => Verdict {
            changes: verdict.changes,
            ..wait
        },
        None => verdict,
    })
}

fn next_verdict(facts: &Facts<'_>) -> Option<Verdict> {
    let observed = facts.observed;
    if !observed.has_quorum() {
        return None;
    }
    // Another cluster may accept writes by now.
    if let Some(fence) = observed.migration_fence() {
        return Some(
            Stall::new(
                Reason::FencedByMigration,
                fence.problem(),
                Remedy::elsewhere(normalize_message(fence.remedy())),
            )
            .into(),
        );
    }
    if facts.has_corrupt_alarm() {
        return clear_corrupt_alarm(facts);
    }
    let is_no_space = |alarm: &&Alarm| alarm.kind == AlarmKind::NoSpace;
    let alarm = observed.alarms.iter().find(is_no_space)?;
    let mut attempt = facts.status.reclaimed.clone();
    let verdict = clear_no_space_alarm(facts, &mut attempt, *alarm)?;
    Some(verdict.with(StatusChange::Reclaimed(attempt)))
}

fn clear_corrupt_alarm(facts: &Facts<'_>) -> Option<Verdict> {
    let mut voters = facts.voter_numbers();
    // The corrupt member must be removed first.
    if voters.any(|number| facts.is_corrupt(number)) {
        return None;
    }
    let alarm = facts.observed.corrupt_alarms().next()?;
    // Disarming is safe if a majority agrees. It is also safe with a single voter, which was not found corrupt above.
    if facts.majority_hash().is_some() || facts.voters.len() == 1 {
        let message = "the remaining members have the same data: disarming the alarm";
        let step = Step::Etcd(EtcdStep::Disarm(alarm));
        return Some(Verdict::working(step, Reason::ClearingAlarms, message));
    }
    if facts.observed.is_hashing {
        let message = "the members' data differs: comparing hashes to find the corrupt ones";
        return Some(Verdict::wait(
            Awaited::Maintenance(None),
            Reason::ComparingKeys,
            message,
        ));
    }
    let cause = "requests are refused: the members' data differs, and no majority has the same data, so the operator \
                 cannot tell which is right";
    let compare = format!(
        "compare the members ('etcdctl endpoint hashkv --cluster') and name the wrong ones in the annotation {REPLACE}"
    );
    Some(
        Stall::new(Reason::CorruptUndecided, cause, Remedy::Elsewhere(compare))
            .or(Remedy::Restore)
            .into(),
    )
}

fn clear_no_space_alarm(
    facts: &Facts<'_>,
    reclaimed: &mut Option<Reclaimed>,
    alarm: Alarm,
) -> Option<Verdict> {
    let observed = facts.observed;

    let working =
        |step, message: &str| Some(Verdict::working(step, Reason::ReclaimingSpace, message));
    if observed.spec.repair.mode == RepairMode::Manual {
        let cause = "a database has reached its quota, or a disk is nearly full. spec.repair.mode is Manual";
        let by_hand = "delete keys or raise the quota, compact, defragment each member, then disarm the alarm \
                       ('etcdctl alarm disarm')";
        return Some(
            no_space(cause, Remedy::elsewhere(by_hand))
                .or(Remedy::set("spec.repair.mode", "Auto"))
                .into(),
        );
    }

    let members: Vec<(i64, &StatusReport)> = responding_voters(facts);
    let percent_of_quota = |response: &StatusReport, percent: u64| {
        let quota = Some(response.db_quota).filter(|quota| *quota > 0);
        quota.unwrap_or(DEFAULT_QUOTA) / 100 * percent
    };
    let is_near_quota = |response: &StatusReport| {
        response.db_size >= percent_of_quota(response, DISARM_BELOW_PERCENT)
    };
    let member_near_quota = members.iter().find(|(_, response)| is_near_quota(response));

    // `status.attempt` records the current attempt to reclaim space. A new attempt begins after `RECLAIM_INTERVAL`,
    // or when a database has filled up again after the alarm was disarmed.
    let is_current_attempt = |attempt: &Reclaimed| {
        let has_refilled = attempt.disarmed_at.is_some() && member_near_quota.is_some();
        observed.now < saturating_add(attempt.since.0, RECLAIM_INTERVAL) && !has_refilled
    };
    let revision = members
        .iter()
        .map(|(_, response)| response.revision)
        .max()?;
    let attempt = reclaimed.take().filter(is_current_attempt);
    let attempt = reclaimed.insert(attempt.unwrap_or(Reclaimed {
        revision,
        since: Time(observed.now),
        disarmed_at: None,
    }));

    // `observed.compacted` says whether the history is compacted up to the revision in the observed status. It does not
    // apply to an attempt that has just begun with another revision.
    let has_same_revision = |before: &&Reclaimed| before.revision == attempt.revision;
    let observed_attempt = observed.status.reclaimed.as_ref().filter(has_same_revision);
    let is_compacted = observed_attempt.and(observed.compacted);
    match is_compacted {
        Some(true) => {}
        Some(false) => {
            let step = Step::Etcd(EtcdStep::Compact(attempt.revision));
            return working(step, "compacting history, since there is no space");
        }
        None => {
            return working(
                Step::Wait(Awaited::Maintenance(None)),
                "waiting for a member to report its oldest revision",
            );
        }
    }

    let can_reclaim = |response: &StatusReport| {
        let free = response.db_size.saturating_sub(response.db_in_use);
        free > percent_of_quota(response, MIN_RECLAIM_PERCENT)
    };
    if let Some((member, _)) = members
        .iter()
        .find(|(_, response)| is_near_quota(response) && can_reclaim(response))
    {
        return working(
            reclaim_space(facts, *member)?,
            &format!("defragmenting {}", observed.names.member(*member)),
        );
    }
    if member_near_quota.is_some()
        && observed.now < saturating_add(attempt.since.0, COMPACTION_TIMEOUT)
    {
        return working(
            Step::Wait(Awaited::Maintenance(None)),
            "waiting for the compaction to finish",
        );
    }
    if member_near_quota.is_some() {
        let stall = no_space(
            "the databases have reached the quota even after a compaction",
            Remedy::Increase("spec.etcd.quotaBackendBytes"),
        );
        return Some(
            stall
                .or(Remedy::DeleteKeys)
                .note("Deletions are accepted. The operator does the rest within ten minutes")
                .into(),
        );
    }
    Some(disarm_unless_disks_are_full(facts, attempt, alarm))
}

fn no_space(cause: &str, remedy: Remedy) -> Stall {
    Stall::new(
        Reason::NoSpace,
        format!("writes are refused: {cause}"),
        remedy,
    )
}

/// The step once all databases are small.
fn disarm_unless_disks_are_full(
    facts: &Facts<'_>,
    attempt: &mut Reclaimed,
    alarm: Alarm,
) -> Verdict {
    let observed = facts.observed;
    let working = |step, message: &str| Verdict::working(step, Reason::ReclaimingSpace, message);

    let mut full = facts
        .voter_numbers()
        .filter(|voter| facts.lacks_space(*voter));
    if let Some(member) = full.find(|voter| is_larger_volume_due(facts, *voter)) {
        return working(
            Step::Wait(Awaited::Volume(member)),
            "writes are refused until the members have larger volumes",
        );
    }

    // Members disarm their own alarm about full disks. If another keeps returning although the databases are
    // small, the cause must be a full disk too.
    let first_disarmed_at = attempt.disarmed_at.get_or_insert(Time(observed.now));
    if alarm.member != contract::health::LOW_SPACE_ALARM_ID
        && observed.now < saturating_add(first_disarmed_at.0, DISARM_PERIOD)
    {
        working(
            Step::Etcd(EtcdStep::Disarm(alarm)),
            "there is space again: disarming the alarm",
        )
    } else {
        let cause = "a member keeps raising the NOSPACE alarm although its database is small, so its disk is nearly full";
        no_space(cause, Remedy::Increase("spec.storage.size"))
            .or(Remedy::elsewhere("free space on the disk"))
            .into()
    }
}

/// Defragments a member, after a leadership transfer if it is the leader. This does not require that the others have a
/// quorum without it: writes are blocked anyway, and with one of three members down the alarm could never be cleared.
fn reclaim_space(facts: &Facts<'_>, number: i64) -> Option<Step> {
    let member = facts.observed.members.get(&number)?;
    step_down(facts, number, member).or_else(|| defragment_step(number, member))
}

/// The voters that respond, the leader last. Learners refuse to be defragmented.
fn responding_voters<'a>(facts: &Facts<'a>) -> Vec<(i64, &'a StatusReport)> {
    let all = facts.observed.members.iter();
    let mut responding: Vec<_> = all
        .filter_map(|(number, member)| {
            let response = member.response.as_ref()?.as_ref().ok()?;
            facts.is_voter(*number).then_some((*number, response))
        })
        .collect();
    responding.sort_by_key(|(number, _)| (facts.is_leader(*number), Reverse(*number)));
    responding
}
