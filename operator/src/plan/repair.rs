//! Members that need help: who is replaced, when, and in which order.
//!
//! A dead voter counts in the quorum. Of 3 members with one dead, 2 must live and 2 do; without it,
//! 2 of 2. Of 5 with one dead, 3 must live and 4 do; without it, 3 of 4. So of an odd number the
//! removal of a dead member costs no tolerance: it only takes away the chance that this very member
//! comes back. Of an even number (one more votes already, or one of two dead has left) it gains
//! some: of 6 with one dead, 4 must live and 5 do; without it, 3 of 5. From this follows the order:
//!
//! - Who cannot come back, since its disk is lost, leaves at once. Nothing is needed in its place
//!   before, not even room for one more pod. The next one then joins as in any growth.
//! - Who may come back (its node is away) or still serves (somebody wants it to go) stays until the
//!   pod of its successor runs: without room for that one nothing is changed. Where etcd lets one
//!   add, it stays until that one votes. etcd asks for a quorum of one more to be connected: 4 of 5
//!   will do, of 3 all must be. So of 3 with one away that one leaves before its successor is added.
//! - Who serves does not leave before all are there that are asked for: of 3 with one lost that one is
//!   succeeded first.
//!
//! - Where no two may share a node, and there are as many nodes as members, the pod of a successor never runs like that.
//!   After a while the member that it replaces is stopped, so that its node is free. It keeps its volume and its vote until
//!   the successor's pod runs, and starts again when that one is given up. Where the others are no quorum without it, only
//!   another node helps.
//!
//! One is replaced at a time, only while the others are a quorum without it, and so many in an hour.
//! No pod is ever deleted by force: one that still runs somewhere finds that it was removed.

use std::time::Duration;

use crds::{
    EtcdClusterStatus,
    cluster::RepairMode,
    duration,
    status::{Operation, OperationType},
};
use jiff::{SignedDuration, Timestamp};

use crate::{
    names::{FENCE, REPLACE},
    observe::{DATA_DAMAGED, DATA_LOST, DISK_FAILED, FOREIGN_DATA, INVALID_FLAGS},
};

use super::{
    Because, Facts, Step, Verdict,
    begin::{is_crowded_out, parts},
    grow::{join, refill, running},
    leave::{hand_over, is_cordoned, leave, unserve},
    operation::{after, begin, may_try, operate},
    recover::{bereft, lost_quorum},
    remount,
    roll::{held, is_behind},
    still::scale,
    storage::{cramped, misfit},
};

/// How long a successor for which a member was stopped may need until it runs, from when it waited for a node, or had one.
const MOVE: Duration = Duration::from_secs(900);
/// Within which time replacements are counted.
const HOUR: SignedDuration = SignedDuration::from_hours(1);

/// Why a member is to be replaced.
struct Cause {
    /// How sure it is that it does not come back.
    kind: Kind,
    /// What happened.
    because: Because,
}

/// Most urgent first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Kind {
    /// Its data are wrong: while an alarm says so, nobody can write.
    Corrupt,
    /// Its data are gone for good.
    Lost,
    /// It may come back.
    Away,
    /// It serves, and somebody wants it to go.
    Unwanted,
    /// It serves, and the spec asks for another disk than its own.
    Misfit,
}

impl Kind {
    /// Whether its successor comes before it leaves.
    fn is_succeeded(self) -> bool {
        matches!(self, Self::Away | Self::Unwanted | Self::Misfit)
    }
}

/// Why a member is to be replaced, if it is. One that somebody fenced is not: it is away because
/// they asked for it, and what is on its disk is what they want to see.
fn cause(facts: &Facts<'_>, number: i64) -> Option<Cause> {
    if facts.seen.fenced.contains(&number) {
        return None;
    }
    let member = facts.seen.names.member(number);
    let told = |kind, reason, message| {
        let because = Because::new(reason, message);
        Some(Cause { kind, because })
    };
    let asked = facts.seen.replace.contains(&number);
    // While keys differ nobody is to learn them from one that somebody calls wrong.
    if facts.corrupt(number) || (asked && facts.differ()) {
        let message = format!("the data of member {member} differs from the other members' data");
        return told(Kind::Corrupt, "MemberCorrupt", message);
    }
    let healthy = facts.healthy(number);
    if let Some(because) = lost(facts, number) {
        // A claim that is being deleted stays as long as its pod: until then the member serves.
        let kind = if healthy { Kind::Unwanted } else { Kind::Lost };
        return Some(Cause { kind, because });
    }
    if asked {
        let kind = if healthy { Kind::Unwanted } else { Kind::Away };
        let message = format!("member {member} is replaced because of an annotation");
        return told(kind, "ReplacementAsked", message);
    }
    if let Some(said) = remount::failed(facts, number).filter(|_| !healthy) {
        let message = format!("the disk of member {member} fails: {said}");
        return told(Kind::Away, DISK_FAILED, message);
    }
    if let Some(message) = facts.away(number).filter(|_| !healthy) {
        return told(Kind::Away, "MemberAway", message);
    }
    told(Kind::Misfit, "ReplacingDisks", misfit(facts, number)?)
}

/// What says that a member's data are gone for good, or of no use.
pub(super) fn lost(facts: &Facts<'_>, number: i64) -> Option<Because> {
    let member = facts.seen.names.member(number);
    let seen = facts.seen.members.get(&number);
    let refused = seen.and_then(|seen| seen.pod.as_ref()?.refused.as_ref());
    let known = [DATA_LOST, DATA_DAMAGED, FOREIGN_DATA].into_iter();
    let told = refused.and_then(|refused| {
        let reason = known.into_iter().find(|known| refused.reason == *known)?;
        Some((reason, refused))
    });
    if let Some((reason, refused)) = told {
        let message = format!("member {member} does not start: {}", refused.message);
        return Some(Because::new(reason, message));
    }
    let message = format!(
        "the PVC {member} or its volume is missing or being deleted, and with it the data of member {member}"
    );
    facts
        .lost(number)
        .then(|| Because::new("VolumeLost", message))
}

/// When a member may be replaced: some time after it was ready last. Who stood still before its node went
/// away, as one whose node was emptied, has all of that time from then on.
fn due_at(facts: &Facts<'_>, number: i64, kind: Kind) -> Option<Timestamp> {
    let repair = &facts.seen.spec.repair;
    if facts.seen.replace.contains(&number) {
        return Some(facts.seen.now);
    }
    let grace = match kind {
        Kind::Corrupt | Kind::Unwanted | Kind::Misfit => return Some(facts.seen.now),
        Kind::Lost => duration::of(&repair.disk_grace),
        Kind::Away => duration::of(&repair.unreachable_timeout),
    };
    let down = facts.told(number)?.down_since.as_ref()?.0;
    let away = facts.away_since(number).filter(|_| kind == Kind::Away);
    let since = away.map_or(down, |away| away.max(down));
    Some(after(since, grace.unwrap_or(Duration::MAX)))
}

/// The voters that need it, with why: who needs it most first, the leader last. While keys differ all wait for who
/// can leave.
fn broken(facts: &Facts<'_>) -> Vec<(i64, Cause)> {
    let voters = facts.voting();
    let broken = voters.filter_map(|number| Some((number, cause(facts, number)?)));
    let mut broken: Vec<(i64, Cause)> = broken.collect();
    broken.sort_by_key(|(number, cause)| {
        let stays = facts.differ() && !facts.can_spare(*number);
        (stays, cause.kind, facts.leads(*number), *number)
    });
    broken
}

/// The member that was added for one that still votes, and votes itself. Whoever leaves now leaves it in its
/// place.
fn arrived(facts: &Facts<'_>) -> Option<i64> {
    let operation = facts.seen.status.operation.as_ref()?;
    let replaces = operation.r#type == OperationType::Replace && facts.votes(operation.member);
    let one_more = facts.voting().count() == facts.target() + 1;
    let successor = operation.partner.filter(|_| replaces && one_more);
    successor.filter(|successor| facts.votes(*successor))
}

/// The replacement that begins now, or why there is none now. Who has to wait, for its time or for somebody's word, keeps
/// nobody else from being replaced.
fn next(facts: &Facts<'_>, status: &EtcdClusterStatus) -> Option<Result<Operation, Verdict>> {
    facts.seen.list.as_ref()?;
    let broken = broken(facts).into_iter();
    let mut all = broken.map(|(number, cause)| replacement(facts, status, number, cause));
    let begins = |one: &Option<Result<Operation, Verdict>>| matches!(one, Some(Ok(_)));
    let first = all.next()?;
    if begins(&first) {
        first
    } else {
        all.find(begins).unwrap_or(first)
    }
}

/// The replacement of one of them, if it begins now.
fn replacement(
    facts: &Facts<'_>,
    status: &EtcdClusterStatus,
    number: i64,
    cause: Cause,
) -> Option<Result<Operation, Verdict>> {
    let seen = facts.seen;
    let arrived = arrived(facts);
    // When fewer are asked for, it is the first to leave. Who is corrupt does not wait for that: nobody can
    // write as long as it is there.
    let surplus = facts.too_many() && arrived.is_none();
    let newest = arrived == Some(number) && facts.healthy(number);
    if cause.kind != Kind::Corrupt && (surplus || newest) {
        return None;
    }
    let Because { reason, message } = cause.because;
    let member = seen.names.member(number);
    let wait = |why: String| {
        let message = format!("{message}; {why}");
        Some(Err(Verdict::working(Step::Wait, reason, message)))
    };
    let planned = cause.kind == Kind::Misfit;
    if planned && held(facts, &[number]).is_some() {
        return None;
    }
    // Those that are missing come first.
    if matches!(cause.kind, Kind::Unwanted | Kind::Misfit) && facts.wanted() > 0 {
        return None;
    }
    let asked = planned || seen.replace.contains(&number);
    let alone = facts.voters.len() == 1;
    if alone && matches!(cause.kind, Kind::Lost | Kind::Corrupt) {
        let what = "It is the only member, so it cannot be replaced: restore the volume, or restore the cluster from a \
                    snapshot (documentation: 'Recover from a lost quorum')";
        return Some(Err(Verdict::stalled(reason, format!("{message}. {what}"))));
    }
    if seen.spec.repair.mode == RepairMode::Manual && !asked {
        let what = format!(
            "spec.repair.mode is Manual: fix the cause, or replace the member with 'kubectl -n {} annotate etcd {} \
             --overwrite cairn.dev/replace={member}'",
            seen.names.namespace, seen.names.cluster
        );
        return Some(Err(Verdict::stalled(reason, format!("{message}. {what}"))));
    }
    match due_at(facts, number, cause.kind) {
        Some(due) if due <= seen.now => {}
        Some(due) => return wait(format!("it is replaced after {due} unless it recovers")),
        None => return wait("it will be replaced unless it recovers".to_owned()),
    }
    if !asked && let Some(until) = enough(facts, status) {
        let many = seen.spec.repair.max_per_hour;
        return wait(format!(
            "{many} members were replaced within an hour; the next replacement is after {until}. Find the cause of the \
             failures"
        ));
    }
    // Nobody joins while keys differ.
    let succeeded = cause.kind.is_succeeded() && !facts.differ();
    let all = succeeded && facts.all_voters_healthy();
    if !all && (planned || !facts.can_spare(number)) {
        return wait("it is replaced when enough other members are healthy".to_owned());
    }
    if succeeded && arrived.is_none() && !may_try(facts, status) {
        return wait("the last replacement did not join in time".to_owned());
    }
    // One that has come for another one takes the place, or one that was on its way.
    let coming = arrived.or_else(|| facts.pending().first().copied());
    // Nothing is made for a new one then. That is told where nothing is in flight, and space given back.
    if succeeded && coming.is_none() && cramped(facts).is_some() {
        return None;
    }
    let successor = succeeded.then(|| coming.unwrap_or(status.next_member));
    let successor = successor.filter(|successor| *successor != number);
    let begun = begin(seen, OperationType::Replace, number, successor);
    Some(Ok(begun))
}

/// Until when no more are replaced, when there were many.
fn enough(facts: &Facts<'_>, status: &EtcdClusterStatus) -> Option<Timestamp> {
    let ends = status.replacements.iter();
    let ends = ends.map(|begun| after(begun.0, HOUR.unsigned_abs()));
    let mut ahead: Vec<Timestamp> = ends.filter(|end| *end > facts.seen.now).collect();
    ahead.sort_unstable();
    let most = usize::try_from(facts.seen.spec.repair.max_per_hour).unwrap_or(usize::MAX);
    // When so many have become old that there is room for one.
    let too_many = (ahead.len() + 1).checked_sub(most.max(1))?;
    ahead.get(too_many.checked_sub(1)?).copied()
}

/// Notes that the operator replaces a member by its own decision.
pub(super) fn count(facts: &Facts<'_>, status: &mut EtcdClusterStatus, operation: &Operation) {
    let number = operation.member;
    let planned = cause(facts, number).is_some_and(|cause| cause.kind == Kind::Misfit);
    let own = facts.votes(number) && !planned && !facts.seen.replace.contains(&number);
    if operation.r#type == OperationType::Replace && own {
        let now = facts.seen.now;
        let recent = |begun: &Timestamp| after(*begun, HOUR.unsigned_abs()) > now;
        status.replacements.retain(|begun| recent(&begun.0));
        status.replacements.push(operation.started_at.clone());
    }
}

/// The replacement that may begin now.
pub(super) fn due(facts: &Facts<'_>, status: &EtcdClusterStatus) -> Option<Operation> {
    next(facts, status)?.ok()
}

/// Whether a voter that is being replaced still has to be.
pub(super) fn meant(facts: &Facts<'_>, operation: &Operation) -> bool {
    let successor = operation.partner.filter(|partner| facts.votes(*partner));
    let most = facts.target() + usize::from(successor.is_some());
    // Whom nobody succeeds leaves first, however many are asked for.
    let surplus = operation.partner.is_some() && facts.voting().count() > most;
    // Who serves again after all has to have a successor, and the one that has come may make up for somebody else who
    // has left meanwhile.
    let serves = facts.healthy(operation.member) && !facts.differ();
    let alone = serves && operation.partner.is_none();
    let early = serves && facts.voters.len() < most;
    // Whom somebody removed by hand never comes.
    let removed = operation
        .partner
        .is_some_and(|partner| facts.removed(partner));
    !alone && !early && !surplus && !removed && cause(facts, operation.member).is_some()
}

/// Says why a member that is to be replaced is not, or not yet.
pub(super) fn replace_member(facts: &Facts<'_>, status: &mut EtcdClusterStatus) -> Option<Verdict> {
    match next(facts, status)? {
        Err(verdict) => Some(refill(facts, status).unwrap_or(verdict)),
        Ok(begun) => {
            count(facts, status, &begun);
            status.operation = Some(begun);
            operate(facts, status)
        }
    }
}

/// Whether an operation that may wait for long has to wait until another member is replaced.
pub(super) fn goes_first(
    facts: &Facts<'_>,
    status: &EtcdClusterStatus,
    operation: &Operation,
) -> bool {
    let votes = facts.votes(operation.member);
    match operation.r#type {
        // It waits for all members to be healthy.
        OperationType::Grow => due(facts, status).is_some(),
        // There may be no room for the successor, which one that cannot come back does not need. And who
        // serves does not leave before all others are healthy again.
        OperationType::Replace if votes && operation.partner.is_some() => {
            let serves = facts.healthy(operation.member);
            let other = due(facts, status);
            let other = other.filter(|other| other.member != operation.member);
            other.is_some_and(|other| {
                other.partner.is_none() || (serves && !facts.healthy(other.member))
            })
        }
        _ => false,
    }
}

/// The next step of a replacement; `None` when nothing is left of the old member.
pub(super) fn replace(facts: &Facts<'_>, operation: &Operation) -> Option<Verdict> {
    let number = operation.member;
    let awaited = operation
        .partner
        .filter(|partner| facts.votes(number) && !facts.votes(*partner));
    let Some(successor) = awaited else {
        return leave(facts, operation);
    };
    let member = facts.seen.names.member(successor);
    let working = |step, message: &str| {
        let message = format!("{member}: {message}");
        Some(Verdict::working(step, "Replacing", message))
    };
    let odd = facts.voters.len() % 2 == 1;
    let lost = cause(facts, number).is_some_and(|cause| cause.kind <= Kind::Lost);
    if lost || (!odd && !facts.healthy(number)) {
        return leave(facts, operation);
    }
    if let Some(verdict) = make_room(facts, number, successor) {
        return Some(verdict);
    }
    // Of an even number only one that serves is left here: another voter costs nothing then.
    if facts.may_add() && facts.others_healthy(number) {
        let joins = join(facts, operation);
        return joins.or_else(|| working(Step::Wait, "waiting for its objects"));
    }
    if let Some(step) = parts(facts, successor) {
        return working(step, "creating the member's objects");
    }
    match facts.seen.members.get(&successor).and_then(running) {
        Some(_) => leave(facts, operation),
        None => working(
            Step::Wait,
            "waiting for its pod before the old member is removed",
        ),
    }
}

/// Whether a member can leave its node to its successor, for which there is no other: the others serve on, and it could
/// come back.
fn can_make_room(facts: &Facts<'_>, number: i64) -> bool {
    facts.all_voters_healthy() && facts.can_pause(number) && !is_cordoned(facts, number)
}

/// Stops a member whose successor waits for a node without another member.
fn make_room(facts: &Facts<'_>, number: i64, successor: i64) -> Option<Verdict> {
    if !is_crowded_out(facts, successor) || !can_make_room(facts, number) {
        return None;
    }
    let seen = facts.seen.members.get(&number)?;
    let step = match unserve(number, seen) {
        Some(step) => step,
        None if facts.leads(number) => hand_over(facts, number, seen).unwrap_or(Step::Wait),
        None => scale(number, seen, true)?,
    };
    let names = &facts.seen.names;
    let message = format!(
        "{}: stopping it, since its node is the only one for {}",
        names.member(number),
        names.member(successor)
    );
    Some(Verdict::working(step, "Replacing", message))
}

/// The member that was stopped, or is about to be, so that this successor finds a node.
fn makes_room(facts: &Facts<'_>, successor: i64) -> Option<i64> {
    let operation = facts.seen.status.operation.as_ref()?;
    let replaces = operation.r#type == OperationType::Replace;
    let number = operation.member;
    let own = replaces && operation.partner == Some(successor) && facts.votes(number);
    let set = facts.seen.members.get(&number)?.set.as_ref();
    let stopped = set.is_some_and(|set| set.stopped) && !facts.seen.is_still(number);
    (own && (stopped || can_make_room(facts, number))).then_some(number)
}

/// Whether nobody has to make room for a successor that other members keep out: the one that it replaces does.
pub(super) fn is_given_room(facts: &Facts<'_>, successor: i64) -> bool {
    is_crowded_out(facts, successor) && makes_room(facts, successor).is_some()
}

/// Whether a member was stopped for a successor that does not run all the same: it is given up, and the member starts again.
pub(super) fn is_room_wasted(facts: &Facts<'_>, successor: i64) -> bool {
    let stands = |number: i64| {
        let set = facts.seen.members.get(&number);
        let set = set.and_then(|seen| seen.set.as_ref());
        set.is_some_and(|set| set.stopped)
    };
    let seen = facts.seen.members.get(&successor);
    let pod = seen.and_then(|seen| seen.pod.as_ref());
    let since = pod.filter(|pod| !pod.running).and_then(|pod| pod.since);
    let late = since.is_some_and(|since| after(since, MOVE) <= facts.seen.now);
    late && makes_room(facts, successor).is_some_and(stands)
}

/// Without what a successor that cannot come is not needed: the member that it is to replace stays then.
pub(super) fn undone(facts: &Facts<'_>, successor: i64) -> Option<String> {
    let operation = facts.seen.status.operation.as_ref()?;
    let number = operation.member;
    let replaces = operation.r#type == OperationType::Replace && facts.votes(number);
    let cause =
        cause(facts, number).filter(|_| replaces && operation.partner == Some(successor))?;
    let member = facts.seen.names.member(number);
    Some(match cause.kind {
        Kind::Misfit => "revert spec.storage".to_owned(),
        _ if facts.seen.replace.contains(&number) => {
            format!("remove {member} from the annotation {REPLACE}")
        }
        _ => format!("bring member {member} back"),
    })
}

/// A member whose server does not take its flags. That holds up nobody else.
pub(super) fn wrong_flags(facts: &Facts<'_>) -> Option<Because> {
    let mut members = facts.seen.members.iter();
    let (number, refused) = members.find_map(|(number, seen)| {
        // One that was made from another spec than there is now is yet to take that on.
        let pod = seen.pod.as_ref();
        let pod = pod.filter(|pod| !is_behind(facts, &pod.made))?;
        let refused = pod.refused.as_ref();
        let refused = refused.filter(|refused| refused.reason == INVALID_FLAGS)?;
        Some((*number, refused))
    })?;
    let member = facts.seen.names.member(number);
    let message = format!(
        "member {member} refuses its flags: {}. Correct {}: it then starts again. The other members keep running",
        refused.message,
        flags(facts)
    );
    Some(Because::new("InvalidExtraArgs", message))
}

/// Where the spec says the flags of members, with the names of those that are any: a server does not always name the one
/// that it refuses.
pub(super) fn flags(facts: &Facts<'_>) -> String {
    let names = facts.seen.spec.etcd.extra_args.iter();
    let names: Vec<String> = names.map(|flag| format!("--{}", flag.name)).collect();
    if names.is_empty() {
        "spec.etcd".to_owned()
    } else {
        format!("{} in spec.etcd.extraArgs", names.join(", "))
    }
}

/// What an annotation names and is no member: nobody is stopped or replaced for it. Of those that were
/// replaced the name may stay.
pub(super) fn misnamed(facts: &Facts<'_>) -> Option<Because> {
    let seen = facts.seen;
    seen.list.as_ref()?;
    let is_wrong = |key: &str, name: &str| {
        let number = seen.names.meant(name);
        number.is_none_or(|number| {
            let was = key == REPLACE && number < seen.status.next_member;
            !was && !seen.members.contains_key(&number) && facts.listed(number).is_none()
        })
    };
    let (key, name) = [FENCE, REPLACE].into_iter().find_map(|key| {
        let mut names = seen.annotations.get(key)?.split(',').map(str::trim);
        let wrong = names.find(|name| !name.is_empty() && is_wrong(key, name))?;
        Some((key, wrong))
    })?;
    let message = format!(
        "the annotation {key} names {name:?}, which is not a member. Members are {}. Correct or remove the annotation",
        facts.named(seen.members.keys().copied())
    );
    Some(Because::new("NoSuchMember", message))
}

/// What no replacement cures: nothing new is begun meanwhile.
pub(super) fn report_lost_quorum(facts: &Facts<'_>) -> Option<Verdict> {
    // Without a quorum there is nobody to replace a member.
    if facts.seen.list.is_some() && facts.cluster_id.is_some() {
        return None;
    }
    let settled = facts.settled();
    if settled.len() > 1 && facts.cluster_id.is_some() {
        return lost_quorum(facts).or_else(|| bereft(facts));
    }
    let concerns = |number: &i64| settled.is_empty() || settled.contains(number);
    let known = facts.seen.members.keys();
    let known = known.filter(|number| concerns(number));
    let gone = known.filter_map(|number| lost(facts, *number));
    let gone: Vec<Because> = gone.collect();
    let Some(first) = gone.first() else {
        return bereft(facts);
    };
    let what: Vec<&str> = gone
        .iter()
        .map(|because| because.message.as_str())
        .collect();
    let message = format!(
        "{}. No other member has this data: restore the volume. If you do not need the data, delete the cluster with \
         its PVCs and create it again",
        what.join("; ")
    );
    Some(Verdict::stalled(first.reason, message))
}
