//! A quorum that is lost for good: one member goes on alone with what it has, and the cluster grows
//! again from there. Only people can decide that, since what others alone know is given up.
//!
//! They say so in the annotation `cairn.dev/recover-quorum`: `{"from": "db-0", "discard": ["db-1", "db-2"]}`.
//! While a quorum is there it asks for nothing, and what stood there then never does later: the next
//! moment without a leader would be taken for the loss.
//!
//! An annotation that was refused stands there for as long as it takes to mend the nodes. So whoever has its data
//! and may run has time to start first: with a quorum of those nobody is given up.
//!
//! Two halves of a cluster that both take writes are the danger. So all others are stopped first, and
//! their pods gone; one that nobody can prove to have ended needs `acceptSplitRisk`. Up to there the
//! annotation can be taken back, and all start again. Then the survivor is stopped, its record says
//! `force-new`, and it starts. From that record on there is no way back: it stays until nothing is left
//! of the others, and as long as it is there none of them is started. Their disks are kept.

use std::{collections::BTreeSet, time::Duration};

use crds::{
    EtcdClusterStatus,
    status::{LogEntry, Operation, OperationType, RecoveryStatus, Role},
};
use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use record::Action;
use serde::Deserialize;
use sha2::{Digest, Sha256};

use crate::{
    names::RECOVER,
    observe::{PodSeen, Seen},
};

use super::{
    Because, Facts, Step, Verdict,
    begin::record,
    leave::unserve,
    operation::{after, begin},
    quorum,
    repair::lost,
    still::scale,
};

/// What to write.
const FORM: &str = r#"{"from":"<member>","discard":["<member>","<member>"]}"#;
/// A survivor that is not ready for so long has something against it; one that runs and knows no
/// leader did not see its record when it started; one that is there so long after its end may never end.
const PATIENCE: Duration = Duration::from_secs(60);
/// How long a member with its data may take to start, from when its node is there.
const START: Duration = Duration::from_secs(300);

/// Members are numbered on from the highest that is given up. One beyond this is a slip.
const MAX_NUMBER: i64 = 99_999;

/// What the annotation holds.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct Request {
    from: String,
    #[serde(default)]
    discard: Vec<String>,
    accept_split_risk: Option<String>,
}

/// Who goes on.
struct Order {
    from: i64,
    /// Whether others may still run somewhere.
    accepted: bool,
    /// The highest number of a member that is given up by name.
    highest: i64,
}

/// Keeps what has to be known of a quorum when it is lost, and which annotations are over.
pub(super) fn remember(facts: &Facts<'_>, status: &mut EtcdClusterStatus) {
    let seen = facts.seen;
    let mut told = status.recovery.take().unwrap_or_default();
    let asked = seen.annotations.get(RECOVER);
    if asked.is_none() {
        told.request = None;
    }
    if seen.list.is_some() {
        told.request = asked.map(|text| hash(text));
        told.last_seen = None;
    } else if told.last_seen.is_none() && !seen.spec.hibernated {
        told.last_seen.clone_from(&seen.last_seen);
    }
    status.recovery = Some(told).filter(|told| *told != RecoveryStatus::default());
}

fn hash(text: &str) -> String {
    ::hex::encode(&Sha256::digest(text.as_bytes())[..8])
}

/// What is asked for while no quorum answers.
fn asked(facts: &Facts<'_>) -> Option<Result<Order, String>> {
    let seen = facts.seen;
    let lost = seen.list.is_none() && facts.cluster_id.is_some() && !seen.spec.hibernated;
    lost.then(|| order(facts)).flatten()
}

/// Lets a member go on alone when no quorum answers and somebody asks for it.
pub(super) fn recover_quorum(facts: &Facts<'_>, status: &mut EtcdClusterStatus) -> Option<Verdict> {
    let seen = facts.seen;
    let order = match asked(facts) {
        Some(Ok(order)) => order,
        // Nobody may start again who was given up.
        Some(Err(_)) if facts.forced().next().is_some() => return refuse_recovery(facts),
        // All go on as if nobody had asked.
        _ => {
            let over = |known: &mut Operation| known.r#type == OperationType::Recover;
            status.operation.take_if(over);
            return None;
        }
    };
    let known = status.operation.as_ref();
    let known = known.filter(|known| known.r#type == OperationType::Recover);
    if known.is_none_or(|known| known.member != order.from) {
        // Their names do not come back, also when nothing is left here that bears them.
        status.next_member = status.next_member.max(order.highest + 1);
        let mut operation = begin(seen, OperationType::Recover, order.from, None);
        operation.id = format!("{}-{}", operation.id, status.next_member);
        status.operation = Some(operation);
        let silent = LogEntry {
            member: seen.names.member(order.from),
            term: 0,
            index: 0,
            seen_at: Time(seen.now),
        };
        let told = status.recovery.get_or_insert_default();
        told.survivor = Some(seen.entry(order.from).unwrap_or(silent));
    }
    Some(next(facts, status, &order))
}

/// Why nobody is given up although somebody asks for it.
pub(super) fn refuse_recovery(facts: &Facts<'_>) -> Option<Verdict> {
    let why = asked(facts)?.err()?;
    Some(Verdict::stalled(
        "RecoveryRefused",
        format!("the annotation {RECOVER} is refused: {why}"),
    ))
}

/// A quorum answers, and the annotation still wants to give up members of it.
pub(super) fn report_stale_recovery(facts: &Facts<'_>) -> Option<Verdict> {
    let seen = facts.seen;
    seen.list.as_ref()?;
    let request: Request = serde_json::from_str(seen.annotations.get(RECOVER)?).ok()?;
    let mut discarded = request.discard.iter();
    let member = discarded.find(|name| {
        let number = seen.names.number(name);
        number.is_some_and(|number| facts.listed(number).is_some())
    })?;
    let message = format!(
        "the annotation {RECOVER} would discard {member}, but a quorum of members is healthy, so no member is \
         discarded. Remove the annotation ('kubectl annotate etcd {} {RECOVER}-'); use {} to replace single members",
        seen.names.cluster,
        crate::names::REPLACE
    );
    Some(Verdict::stalled("RecoveryRefused", message))
}

/// Whether the annotation is from a time when a quorum was there.
fn is_over(facts: &Facts<'_>, text: &str) -> bool {
    let told = facts.seen.status.recovery.as_ref();
    told.is_some_and(|told| told.request.as_ref() == Some(&hash(text)))
}

/// What the annotation says; when it is gone and a member was already told to go on alone, that
/// one does.
fn order(facts: &Facts<'_>) -> Option<Result<Order, String>> {
    let asked = facts.seen.annotations.get(RECOVER);
    if let Some(text) = asked.filter(|text| !is_over(facts, text)) {
        return Some(read(facts, text));
    }
    let mut forced = facts.forced();
    let from = forced.next()?;
    Some(match forced.next() {
        None => Ok(Order {
            from,
            accepted: true,
            highest: from,
        }),
        Some(_) => Err(format!(
            "more than one member was chosen to continue alone: name one of them in the annotation {RECOVER}"
        )),
    })
}

fn read(facts: &Facts<'_>, text: &str) -> Result<Order, String> {
    let seen = facts.seen;
    let request: Request = serde_json::from_str(text).map_err(|error| {
        format!("the annotation {RECOVER} is invalid ({error}): its format is {FORM}")
    })?;
    let cluster = &seen.names.cluster;
    let risk = request.accept_split_risk.as_ref();
    if risk.is_some_and(|risk| risk != cluster) {
        return Err(format!(
            "acceptSplitRisk in the annotation {RECOVER} must be the cluster's name, {cluster}, or absent"
        ));
    }
    let from = survivor(facts, &request.from)?;
    let numbers = request.discard.iter();
    let numbers = numbers.filter_map(|name| seen.names.number(name));
    let order = Order {
        from,
        accepted: risk.is_some(),
        highest: numbers
            .filter(|number| *number <= MAX_NUMBER)
            .fold(from, i64::max),
    };
    // Who was told to go on alone does: what is left to say is whether another one should.
    if said(facts, from) != Some(Action::ForceNew) {
        enough_run(facts, &request, from)?;
        all_are_named(facts, &request, from)?;
        none_may_start(facts, &request, from)?;
    }
    let mut others = others(facts, from).map(|(number, _)| number);
    match others.find_map(|number| cannot_end(facts, number)) {
        Some(why) if !order.accepted => Err(format!(
            "{why}, so its pod may still run and accept writes. If the node is shut down for good, taint it ('kubectl \
             taint node <node> node.kubernetes.io/out-of-service=nodeshutdown:NoExecute'); {}",
            accept(facts)
        )),
        _ => Ok(order),
    }
}

fn accept(facts: &Facts<'_>) -> String {
    format!(
        "to continue without that certainty, add \"acceptSplitRisk\":\"{}\" to the annotation {RECOVER}",
        facts.seen.names.cluster
    )
}

/// The member that is to go on, if it can.
fn survivor(facts: &Facts<'_>, name: &str) -> Result<i64, String> {
    let seen = facts.seen;
    let number = seen.names.number(name);
    let number = number.filter(|number| seen.members.get(number).is_some_and(has_begun));
    let Some(number) = number else {
        return Err(format!(
            "from in the annotation {RECOVER} names {name:?}, which is not a member with data. Members with data: {}",
            facts.named(seen.members.keys().copied())
        ));
    };
    let learner = facts.told(number).map(|told| told.role) == Some(Role::Learner);
    let unfit = if seen.fenced.contains(&number) {
        Some(format!(
            "member {name} is fenced: remove the annotation {}",
            crate::names::FENCE
        ))
    } else if learner {
        Some(format!(
            "member {name} is a learner, and may lack any write"
        ))
    } else {
        lost(facts, number)
            .map(|because| because.message)
            .or_else(|| cannot_end(facts, number))
    };
    match unfit {
        Some(why) => Err(format!(
            "{why}. Name another member as from in the annotation {RECOVER}"
        )),
        None => Ok(number),
    }
}

/// Members that run are about to elect a leader, or do not reach each other, or we do not reach them.
/// None of it is a reason to give any of them up.
fn enough_run(facts: &Facts<'_>, request: &Request, from: i64) -> Result<(), String> {
    let (run, all) = (running(facts).count(), all(facts, request, from));
    if run >= quorum(all) && all > 1 {
        Err(format!(
            "{run} of {all} members run, which is a quorum: they elect a leader soon. If they do not, check the \
             network between the members, and between them and the operator"
        ))
    } else {
        Ok(())
    }
}

/// How many members the cluster has, as far as anybody knows.
fn all(facts: &Facts<'_>, request: &Request, from: i64) -> usize {
    // Those of which nothing was left to take over count as well: the others search for a leader in vain.
    let counts = is_taken_over(facts) && (is_under_way(facts, from) || bereft(facts).is_some());
    let names: BTreeSet<&String> = request.discard.iter().collect();
    let missing = names.into_iter().filter(|name| is_missing(facts, name));
    let missing = if counts { missing.count() } else { 0 };
    facts.settled().len() + missing
}

/// Members that run, or are said to.
fn running(facts: &Facts<'_>) -> impl Iterator<Item = i64> {
    let serves = |number: i64| {
        let seen = facts.seen.members.get(&number);
        let pod = seen.and_then(|seen| seen.pod.as_ref());
        pod.is_some_and(|pod| pod.ready && !pod.deleting) && cannot_end(facts, number).is_none()
    };
    let settled = facts.settled().into_iter();
    settled.filter(move |number| facts.answers(*number) || serves(*number))
}

/// With members that are about to start there may be a quorum soon: they have time for it first.
fn none_may_start(facts: &Facts<'_>, request: &Request, from: i64) -> Result<(), String> {
    // Whom we have stopped for it had that time before, and nobody starts again who was given up.
    if is_under_way(facts, from) || facts.forced().next().is_some() {
        return Ok(());
    }
    let run: Vec<i64> = running(facts).collect();
    let idle = facts.settled().into_iter();
    let idle = idle.filter(|number| !run.contains(number));
    let coming: Vec<i64> = idle.filter(|number| may_start(facts, *number)).collect();
    let all = all(facts, request, from);
    if run.len() + coming.len() >= quorum(all) && all > 1 {
        Err(format!(
            "{} may still start, and then there is a quorum. The annotation takes effect if they have not started a \
             few minutes after their nodes are ready",
            facts.named(coming)
        ))
    } else {
        Ok(())
    }
}

/// Whether a member that does not run has its data and a node, and has not had the time that it may take to start.
fn may_start(facts: &Facts<'_>, number: i64) -> bool {
    let Some(seen) = facts.seen.members.get(&number) else {
        return false;
    };
    if facts.seen.fenced.contains(&number) || lost(facts, number).is_some() {
        return false;
    }
    // It stood still, and is started once nobody gives it up.
    if seen.set.as_ref().is_some_and(|set| set.stopped) {
        return true;
    }
    let within = |since: Option<Timestamp>, patience| {
        since.is_some_and(|since| after(since, patience) > facts.seen.now)
    };
    let Some(pod) = &seen.pod else {
        return within(seen.podless, PATIENCE);
    };
    let Some(node) = &pod.node else {
        return within(pod.since, PATIENCE);
    };
    let node = facts.seen.nodes.get(node);
    let there = node.is_none_or(|node| node.ready && !node.gone);
    // Of a pod that was there when its node went away Kubernetes says nothing new when that one is back.
    let since = node.and_then(|node| node.since);
    there && within(since.max(pod.since).max(pod.ends_at), START)
}

/// Whether the disks are those of an earlier cluster of the name.
fn is_taken_over(facts: &Facts<'_>) -> bool {
    facts.seen.names.identity != facts.seen.names.uid
}

/// Whether others are being stopped already, for this member to go on.
fn is_under_way(facts: &Facts<'_>, from: i64) -> bool {
    let operation = facts.seen.status.operation.as_ref();
    operation.is_some_and(|operation| {
        operation.r#type == OperationType::Recover && operation.member == from
    })
}

/// Whether a name is that of a member of which nothing is left here.
fn is_missing(facts: &Facts<'_>, name: &str) -> bool {
    let number = facts.seen.names.number(name);
    number.is_some_and(|number| !facts.seen.members.contains_key(&number))
}

/// All that are given up are named, but for those that answer and have nothing more.
fn all_are_named(facts: &Facts<'_>, request: &Request, from: i64) -> Result<(), String> {
    let seen = facts.seen;
    let others: Vec<i64> = others(facts, from).map(|(number, _)| number).collect();
    let discarded = request.discard.iter();
    let discarded: Vec<Option<i64>> = discarded.map(|name| seen.names.number(name)).collect();
    let unknown = |name: &String| {
        let number = seen.names.number(name);
        !is_missing(facts, name) && number.is_none_or(|number| !others.contains(&number))
    };
    if let Some(name) = request.discard.iter().find(|name| unknown(name)) {
        return Err(format!(
            "discard in the annotation {RECOVER} names {name:?}, which is not one of the other members ({})",
            facts.named(others)
        ));
    }
    let own = seen.entry(from).map(|entry| (entry.term, entry.index));
    let adds_nothing = |number: i64| {
        let entry = seen.entry(number).map(|entry| (entry.term, entry.index));
        entry.is_some() && entry <= own
    };
    // Those that we have stopped for it answered then.
    let under_way = is_under_way(facts, from);
    let stopped = |number: i64| {
        let set = seen.members.get(&number).and_then(|seen| seen.set.as_ref());
        under_way && set.is_none_or(|set| set.stopped) && !seen.fenced.contains(&number)
    };
    let unnamed = others.iter().copied().filter(|number| {
        !discarded.contains(&Some(*number)) && !adds_nothing(*number) && !stopped(*number)
    });
    let unnamed: Vec<i64> = unnamed.collect();
    if unnamed.is_empty() {
        Ok(())
    } else {
        Err(format!(
            "discard in the annotation {RECOVER} must also name {}: writes that only they have are lost",
            facts.named(unnamed)
        ))
    }
}

fn said(facts: &Facts<'_>, number: i64) -> Option<Action> {
    let seen = facts.seen.members.get(&number)?;
    seen.said().map(|record| record.action)
}

/// Whether a member may have data of the cluster. The others join later as if nothing had been.
pub(super) fn has_begun(seen: &Seen) -> bool {
    let said = seen.said().map(|record| record.action);
    !matches!(said, None | Some(Action::Hold))
}

/// All members that may have data but the one that goes on.
fn others<'a>(facts: &Facts<'a>, from: i64) -> impl Iterator<Item = (i64, &'a Seen)> {
    let members = facts.seen.members.iter();
    let others = members.filter(move |(number, seen)| **number != from && has_begun(seen));
    others.map(|(number, seen)| (*number, seen))
}

/// Why nobody can say that a member's pod has ended when it is told to.
fn cannot_end(facts: &Facts<'_>, number: i64) -> Option<String> {
    let pod = facts.seen.members.get(&number)?.pod.as_ref()?;
    // One without a node has never run.
    pod.node.as_ref()?;
    facts.node_away(number)
}

/// The next step: the others first, then the one that goes on.
fn next(facts: &Facts<'_>, status: &EtcdClusterStatus, order: &Order) -> Verdict {
    let from = order.from;
    let name = |number| facts.seen.names.member(number);
    let working = |step, message: String| Verdict::working(step, "RecoveringQuorum", message);
    for (number, seen) in others(facts, from) {
        if let Some(step) = lead_away(number, seen) {
            let message = format!("{}: removing it from the client Service", name(number));
            return working(step, message);
        }
        if let Some(step) = scale(number, seen, true) {
            return working(
                step,
                format!("{}: discarding and stopping it", name(number)),
            );
        }
    }
    let mut left = others(facts, from).filter(|(_, seen)| !has_ended(seen));
    let late = |number| facts.late(number, PATIENCE);
    let may_run_on = |number| cannot_end(facts, number).is_some() || late(number).is_some();
    let awaited = left.find(|(number, _)| !(order.accepted && may_run_on(*number)));
    if let Some((number, _)) = awaited {
        let why = late(number)
            .map(|why| format!("; {why}, and may still accept writes: {}", accept(facts)));
        let why = why.unwrap_or_default();
        let message = format!(
            "{}: waiting until its pod has terminated{why}",
            name(number)
        );
        return working(Step::Wait, message);
    }
    let survivor = name(from);
    let working = |step, message: &str| working(step, format!("{survivor}: {message}"));
    let nothing = Seen::default();
    let seen = facts.seen.members.get(&from).unwrap_or(&nothing);
    if said(facts, from) != Some(Action::ForceNew) {
        // It reads its record when it starts.
        if let Some(step) = scale(from, seen, true) {
            return working(step, "stopping it, to continue alone");
        }
        if !has_ended(seen) {
            return working(Step::Wait, "waiting until its pod has terminated");
        }
        let mut force = record(facts, from, Action::ForceNew, None);
        // The same for as long as this recovery takes, since it is done once for each ID; another one
        // for the next, as members have come in between.
        force.record_id = format!("{}-{}", force.record_id, status.next_member);
        let step = Step::WriteRecord {
            member: from,
            record: force,
            volume_uid: None,
            replaces: seen.record.as_ref().map(|record| record.target.clone()),
        };
        return working(step, "starting it as the only member");
    }
    let start = match seen.set {
        None => Some(Step::CreateSet(from)),
        Some(_) => scale(from, seen, false),
    };
    if let Some(step) = start {
        return working(step, "it starts as the only member");
    }
    let pod = seen.pod.as_ref().filter(|pod| !pod.deleting);
    if let Some(why) = pod.and_then(|pod| failure(facts, pod)) {
        let message = format!(
            "member {survivor} was chosen to continue alone, but does not start: {why}. Fix it, or name another member \
             in the annotation {RECOVER}"
        );
        return Verdict::stalled("RecoveryFailed", message);
    }
    let leaderless = facts.answer(from).is_some_and(|answer| answer.leader == 0);
    if pod.is_some_and(|pod| leaderless && is_late(facts, pod))
        && let Some(step) = scale(from, seen, true)
    {
        return working(step, "it did not read its bootstrap record; restarting it");
    }
    working(Step::Wait, "waiting until it serves")
}

/// Whether a member has no pod and gets none.
fn has_ended(seen: &Seen) -> bool {
    seen.pod.is_none() && seen.set.as_ref().is_none_or(|set| set.idle)
}

fn is_late(facts: &Facts<'_>, pod: &PodSeen) -> bool {
    let over = |since| after(since, PATIENCE) < facts.seen.now;
    pod.since.is_some_and(over)
}

fn failure(facts: &Facts<'_>, pod: &PodSeen) -> Option<String> {
    let refused = pod.refused.as_ref().map(|refused| refused.message.clone());
    let trouble = pod.trouble.clone().filter(|_| is_late(facts, pod));
    refused.or(trouble)
}

/// Also from one whose pod does not end: it may still run, and clients reach it.
fn lead_away(number: i64, seen: &Seen) -> Option<Step> {
    let pod = seen.pod.as_ref().filter(|pod| pod.serving);
    unserve(number, seen).or_else(|| {
        Some(Step::UnservePod {
            member: number,
            pod: pod?.target.uid.clone(),
        })
    })
}

/// What was lost with the quorum, as far as anybody knows, and who does not notice it by itself.
pub fn recovered(status: &EtcdClusterStatus) -> Option<String> {
    let told = status.recovery.as_ref()?;
    let survivor = told.survivor.as_ref()?;
    let has = match survivor.index {
        0 => "its last entry is unknown".to_owned(),
        index => format!("it has entry {index} of term {}", survivor.term),
    };
    let most = told.last_seen.as_ref().map(most).unwrap_or_default();
    Some(format!(
        "member {} continues alone; {has}{most}. If entries are lost, restart all clients that watch or cache once it \
         serves: revisions that they have seen are used again for other writes",
        survivor.member
    ))
}

fn most(last: &LogEntry) -> String {
    format!(
        "; the last entry seen before the failure is entry {} of term {}, at {} on member {}",
        last.index, last.term, last.seen_at.0, last.member
    )
}

/// What members that answer have, and what was seen last: who goes on should have the most.
fn known(facts: &Facts<'_>) -> String {
    let members = facts.seen.members.keys();
    let entries = members.filter_map(|number| facts.seen.entry(*number));
    let entries = entries.map(|entry| {
        format!(
            "; {} has entry {} of term {}",
            entry.member, entry.index, entry.term
        )
    });
    let told = facts.seen.status.recovery.as_ref();
    let last = told.and_then(|told| told.last_seen.as_ref());
    let last = last.map(most).unwrap_or_default();
    entries.collect::<String>() + &last
}

/// That so many members are gone or away that no quorum is left.
pub(super) fn lost_quorum(facts: &Facts<'_>) -> Option<Verdict> {
    let settled = facts.settled();
    let gone = |number: &i64| -> Option<(bool, String)> {
        if facts.seen.fenced.contains(number) {
            let member = facts.seen.names.member(*number);
            return Some((false, format!("member {member} is fenced")));
        }
        if let Some(Because { message, .. }) = lost(facts, *number) {
            return Some((true, message));
        }
        Some((false, facts.away(*number)?))
    };
    let gone: Vec<(bool, String)> = settled.iter().filter_map(gone).collect();
    let left = settled.len() - gone.len();
    if left >= quorum(settled.len()) {
        return None;
    }
    let for_good = gone.iter().filter(|(for_good, _)| *for_good).count();
    let what: Vec<&str> = gone.iter().map(|(_, what)| what.as_str()).collect();
    let back = if settled.len() - for_good >= quorum(settled.len()) {
        "Bring the other members back: the cluster then recovers by itself. If they are lost for good"
    } else {
        "Restore the volumes. If they are lost for good"
    };
    let ways = if settled.len() == for_good {
        "restore the cluster from a snapshot (documentation: 'Recover from a lost quorum')"
    } else {
        "continue with the data of one member, or restore the cluster from a snapshot (documentation: 'Recover \
             from a lost quorum')"
    };
    let message = format!(
        "{}. {left} of {} members are left, which is no quorum: reads and writes fail. {back}, {ways}. The remaining \
         volumes are not changed{}{}",
        what.join("; "),
        settled.len(),
        known(facts),
        set_anew(facts)
    );
    Some(Verdict::stalled("QuorumLost", message))
}

/// What is said of an annotation from before.
fn set_anew(facts: &Facts<'_>) -> String {
    let annotation = facts.seen.annotations.get(RECOVER);
    if annotation.is_some_and(|text| is_over(facts, text)) {
        format!(
            ". The annotation {RECOVER} is older than this failure and is ignored: remove it, and set it again some \
             seconds later"
        )
    } else {
        String::new()
    }
}

/// That the members that are there run and find no leader: the cluster had more, and nothing is left of them,
/// as when only some disks of a deleted one are taken over. Of several members that are all which there
/// ever were, the network between them is the reason, and nobody is lost.
pub(super) fn bereft(facts: &Facts<'_>) -> Option<Verdict> {
    let seen = facts.seen;
    facts.cluster_id.as_ref()?;
    let settled = facts.settled();
    let searches = |number: &i64| {
        let pod = seen.members.get(number).and_then(|seen| seen.pod.as_ref());
        let leaderless = facts
            .answer(*number)
            .is_some_and(|answer| answer.leader == 0);
        leaderless && pod.is_some_and(|pod| !pod.deleting && is_late(facts, pod))
    };
    if settled.is_empty()
        || (settled.len() > 1 && !is_taken_over(facts))
        || !settled.iter().all(searches)
    {
        return None;
    }
    let message = format!(
        "{} found no leader for a minute: reads and writes fail. The cluster had other members, and their volumes are \
         missing. Restore those volumes. If they are lost for good, continue with the data of one member, or restore \
         the cluster from a snapshot (documentation: 'Recover from a lost quorum'). The remaining volumes are not \
         changed{}{}",
        facts.named(settled),
        known(facts),
        set_anew(facts)
    );
    Some(Verdict::stalled("QuorumLost", message))
}
