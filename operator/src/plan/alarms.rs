//! Alarms: while one stands no member takes writes, so they come before all else.
//!
//! NOSPACE: history is given up, then each member gives back what its database does not use, the
//! leader last and after it has handed over, and the alarm is taken back when all are well below the quota. What is full of keys
//! stays full: nobody but its user can say which may go. CORRUPT: whose keys are not those of most is
//! replaced (see `repair.rs`), and the alarm taken back then. That goes first: until then no server gives up history.

use std::{cmp::Reverse, time::Duration};

use crds::{EtcdClusterStatus, cluster::RepairMode, quantity, status::Reclaimed};
use k8s_openapi::apimachinery::pkg::{api::resource::Quantity, apis::meta::v1::Time};

use crate::etcd::{Alarm, AlarmKind, Answer};

use super::{Because, Facts, Step, Verdict, defrag::turn_of, leave::hand_over, operation::after};

/// Of the quota, in hundredths: the alarm is taken back when no database is larger.
const LOW_PERCENT: u64 = 90;
/// Of the quota, in hundredths: what a defragmentation must give back to be worth it.
const WORTH_PERCENT: u64 = 2;
/// What etcd takes for the quota when it is told none.
const DEFAULT_QUOTA: u64 = 2 << 30;
/// How long after the first try space is looked for again.
const AGAIN: Duration = Duration::from_secs(600);
/// How long history takes to be gone. Before that nobody knows how full a database is.
const SETTLING: Duration = Duration::from_secs(60);
/// How long the alarm may be taken back. A member whose disk is nearly full raises it again.
const DISARMING: Duration = Duration::from_secs(60);

/// What is done about alarms.
pub(super) fn alarms(facts: &Facts<'_>, status: &mut EtcdClusterStatus) -> Option<Verdict> {
    let seen = facts.seen;
    seen.list.as_ref()?;
    if facts.differ() {
        return corrupt(facts);
    }
    let full = |alarm: &&Alarm| alarm.kind == AlarmKind::NoSpace;
    let alarm = seen.alarms.iter().find(full)?;
    no_space(facts, status, *alarm)
}

fn corrupt(facts: &Facts<'_>) -> Option<Verdict> {
    let mut voters = facts.voting();
    // Whoever is wrong has to leave first.
    if voters.any(|number| facts.corrupt(number)) {
        return None;
    }
    let alarm = facts.seen.suspicions().next()?;
    // The only one that is left was not named, or it would be the wrong one.
    if facts.agreed().is_some() || facts.voters.len() == 1 {
        let message = "the remaining members have the same data: disarming the alarm";
        let step = Step::Disarm(alarm);
        return Some(Verdict::working(step, "ClearingAlarms", message));
    }
    if facts.seen.hashing {
        let message = "the members' data differs: comparing hashes to find the corrupt ones";
        return Some(Verdict::working(Step::Wait, "ComparingKeys", message));
    }
    Some(Verdict::stalled(
        "CorruptUndecided",
        "requests are refused: the members' data differs, and no majority has the same data, so the operator cannot \
         tell which is right. Compare the members ('etcdctl endpoint hashkv --cluster') and name the wrong ones in the \
         annotation cairn.dev/replace, or restore the cluster from a snapshot (documentation: 'Recover from a lost \
         quorum')",
    ))
}

fn no_space(facts: &Facts<'_>, status: &mut EtcdClusterStatus, alarm: Alarm) -> Option<Verdict> {
    let seen = facts.seen;
    let stalled = |message: &str| Some(Verdict::stalled("NoSpace", message));
    let working = |step, message: &str| Some(Verdict::working(step, "ReclaimingSpace", message));
    if seen.spec.repair.mode == RepairMode::Manual {
        return stalled(
            "writes are refused: a database has reached its quota, or a disk is nearly full. spec.repair.mode is \
             Manual: delete keys or raise the quota, compact, defragment each member, then disarm the alarm ('etcdctl \
             alarm disarm')",
        );
    }
    let fresh = |reclaimed: &Reclaimed| seen.now < after(reclaimed.since.0, AGAIN);
    let members: Vec<(i64, &Answer)> = members(facts);
    let revision = members.iter().map(|(_, answer)| answer.revision).max()?;
    let reclaimed = status.reclaimed.take().filter(fresh);
    let reclaimed = status.reclaimed.insert(reclaimed.unwrap_or(Reclaimed {
        revision,
        since: Time(seen.now),
        disarmed_at: None,
    }));
    // What was seen is about the revision that stood in the status then.
    let same = |before: &&Reclaimed| before.revision == reclaimed.revision;
    let known = seen.status.reclaimed.as_ref().filter(same);
    match known.and(seen.compacted) {
        Some(true) => {}
        Some(false) => {
            let step = Step::Compact(reclaimed.revision);
            return working(step, "compacting history, since there is no space");
        }
        None => {
            return working(
                Step::Wait,
                "waiting for a member to report its oldest revision",
            );
        }
    }
    let limit = |answer: &Answer, percent: u64| {
        let quota = Some(answer.db_quota).filter(|quota| *quota > 0);
        quota.unwrap_or(DEFAULT_QUOTA) / 100 * percent
    };
    let is_large = |answer: &Answer| answer.db_size >= limit(answer, LOW_PERCENT);
    let gives = |answer: &Answer| {
        let free = answer.db_size.saturating_sub(answer.db_in_use);
        free > limit(answer, WORTH_PERCENT)
    };
    let large = members.iter().find(|(_, answer)| is_large(answer));
    if let Some((member, _)) = members
        .iter()
        .find(|(_, answer)| is_large(answer) && gives(answer))
    {
        return working(
            turn(facts, *member)?,
            &format!("defragmenting {}", seen.names.member(*member)),
        );
    }
    if large.is_some() && seen.now < after(reclaimed.since.0, SETTLING) {
        return working(Step::Wait, "waiting for the compaction to finish");
    }
    if large.is_some() {
        return stalled(
            "writes are refused: the databases have reached the quota even after a compaction. Delete keys that you do \
             not need (deletions are accepted), or increase spec.etcd.quotaBackendBytes. The operator does the rest \
             within ten minutes",
        );
    }
    let since = reclaimed.disarmed_at.get_or_insert(Time(seen.now));
    if seen.now < after(since.0, DISARMING) {
        working(
            Step::Disarm(alarm),
            "there is space again: disarming the alarm",
        )
    } else {
        stalled(
            "writes are refused: a member keeps raising the NOSPACE alarm although its database is small, so its disk \
             is nearly full. Increase spec.storage.size, or free space on the disk",
        )
    }
}

/// Why no pod is made from the spec as it is now: the databases exceed its quota already, and the first member
/// that had it would end all writes.
pub(super) fn tight(facts: &Facts<'_>) -> Option<Because> {
    let seen = facts.seen;
    let quota = seen.spec.etcd.quota_backend_bytes.as_ref();
    let quota = quota.and_then(quantity::bytes).unwrap_or(DEFAULT_QUOTA);
    // One that is full as it stands is told by its alarm.
    let mut sets = seen.members.values().filter_map(|seen| seen.set.as_ref());
    if !sets.any(|set| set.quota.unwrap_or(DEFAULT_QUOTA) > quota) {
        return None;
    }
    let members = seen.members.keys();
    let sizes = members.filter_map(|number| Some(facts.answer(*number)?.db_size));
    // Who ends for want of memory says nothing, and is not to come back with it either.
    let told = || quantity::bytes(&Quantity(seen.status.db_size.clone()?));
    let largest = sizes.max().or_else(told)?;
    (largest >= quota).then(|| {
        let message = format!(
            "spec.etcd.quotaBackendBytes is {}, but the members' databases have {}: writes would be refused, so the \
             change is not rolled out. Increase it, or delete keys and defragment the members first",
            quantity::rounded(quota),
            quantity::rounded(largest),
        );
        Because::new("QuotaTooSmall", message)
    })
}

/// Lets a member give back space, once another one leads. It answers meanwhile, and nobody writes, so nobody has
/// to be there in its place: as long as one of three is away no other is to spare.
fn turn(facts: &Facts<'_>, number: i64) -> Option<Step> {
    let seen = facts.seen.members.get(&number)?;
    if facts.voters.len() > 1 && facts.leads(number) {
        return Some(hand_over(facts, number, seen).unwrap_or(Step::Wait));
    }
    turn_of(number, seen)
}

/// Voters that answer, the leader last. Learners refuse to be defragmented.
fn members<'a>(facts: &Facts<'a>) -> Vec<(i64, &'a Answer)> {
    let all = facts.seen.members.iter();
    let answered = all.filter_map(|(number, seen)| {
        let answer = seen.answer.as_ref()?.as_ref().ok()?;
        facts.votes(*number).then_some((*number, answer))
    });
    let mut answered: Vec<_> = answered.collect();
    answered.sort_by_key(|(number, _)| (facts.leads(*number), Reverse(*number)));
    answered
}
