//! Recovery from a permanent loss of quorum. One member continues alone with its data, and the cluster scales out from
//! it. Only a user can decide that, because writes that only the other members have are lost.
//!
//! The user sets the annotation `cairn.dev/recover-quorum`: `{"from": "db-0", "discard": ["db-1", "db-2"]}`. A value
//! that was seen while the cluster had a quorum is ignored until it is removed and set again. Otherwise the next leader
//! election would trigger a recovery.
//!
//! A refused annotation may stay while nodes are repaired. So members that have their data and can run get time to
//! start first. If they form a quorum, no member is discarded.
//!
//! The danger is a split brain, in which two parts of the cluster accept writes. The steps are:
//!
//! 1. All other members are stopped, and their pods must be gone. A pod whose termination cannot be confirmed needs
//!    `acceptSplitRisk`. Up to here, removing the annotation starts all members again.
//! 2. The survivor is stopped, its record is set to `force-new`, and it starts. This cannot be undone.
//! 3. That record stays until no object of the others is left, and keeps them from being started. Their PVCs are kept.

use std::{collections::BTreeSet, time::Duration};

use contract::Action;
use crds::{
    EtcdClusterStatus,
    status::{LogEntry, Operation, OperationType, RecoveryStatus, Role},
};
use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use serde::Deserialize;
use sha2::{Digest, Sha256};

use crate::{
    message::ConditionReason,
    names::RECOVER,
    observed::{member::ObservedMember, pod::ObservedPod},
    time::saturating_add,
};

use super::{
    Facts, Step, Verdict, create::new_record, leave::remove_from_service, operation::new_operation,
    quorum, repair::data_loss, stopped::scale_set,
};

/// The annotation's format, for messages.
const FORMAT: &str = r#"{"from":"<member>","discard":["<member>","<member>"]}"#;
/// After this time a survivor that is not ready has failed, and one without a leader did not see its record when it
/// started. A pod that exists this long after it should have terminated may never terminate.
const POD_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a member with data may take to start after its node is ready.
const START_TIMEOUT: Duration = Duration::from_secs(300);

/// New members are numbered after the highest discarded one. A number above this one is taken for a typo.
const MAX_NUMBER: i64 = 99_999;

/// The content of the annotation.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct Request {
    from: String,
    #[serde(default)]
    discard: Vec<String>,
    accept_split_risk: Option<String>,
}

/// A validated request: which member survives.
struct Recovery {
    from: i64,
    /// Whether the user accepts that other members may still run.
    accepted: bool,
    /// The highest member number that the request names.
    highest: i64,
}

/// Stores in the status the last log entry seen before a quorum was lost, and the annotation value to ignore.
pub(super) fn record_recovery_state(facts: &Facts<'_>, status: &mut EtcdClusterStatus) {
    let observed = facts.observed;
    let mut state = status.recovery.take().unwrap_or_default();
    let request = observed.annotations.get(RECOVER);
    if request.is_none() {
        state.request = None;
    }
    if observed.member_list.is_some() {
        state.request = request.map(|text| hash_recovery_request(text));
        state.last_seen = None;
    } else if state.last_seen.is_none() && !observed.spec.hibernated {
        state.last_seen.clone_from(&observed.last_seen);
    }
    status.recovery = Some(state).filter(|state| *state != RecoveryStatus::default());
}

/// What `status.recovery.request` has for a value of the annotation.
pub fn hash_recovery_request(text: &str) -> String {
    ::hex::encode(&Sha256::digest(text.as_bytes())[..8])
}

/// The requested recovery or the reason for refusing it, while there is no quorum.
fn requested_recovery(facts: &Facts<'_>) -> Option<Result<Recovery, String>> {
    let observed = facts.observed;
    let lost =
        observed.member_list.is_none() && facts.cluster_id.is_some() && !observed.spec.hibernated;
    lost.then(|| current_recovery(facts)).flatten()
}

/// Lets one member continue alone, if there is no quorum and the annotation requests it.
pub(super) fn recover_quorum(facts: &Facts<'_>, status: &mut EtcdClusterStatus) -> Option<Verdict> {
    let observed = facts.observed;
    let recovery = match requested_recovery(facts) {
        Some(Ok(recovery)) => recovery,
        // Discarded members must not be started again by later rules.
        Some(Err(_)) if facts.forced_members().next().is_some() => return refuse_recovery(facts),
        // Continue as if there were no request.
        _ => {
            let is_recovery = |current: &mut Operation| current.r#type == OperationType::Recover;
            status.operation.take_if(is_recovery);
            return None;
        }
    };

    let current = status
        .operation
        .as_ref()
        .filter(|current| current.r#type == OperationType::Recover);
    if current.is_none_or(|current| current.member != recovery.from) {
        // The names of discarded members are never reused, even if none of their objects is left.
        status.next_member = status.next_member.max(recovery.highest + 1);
        let mut operation = new_operation(observed, OperationType::Recover, recovery.from, None);
        operation.id = format!("{}-{}", operation.id, status.next_member);
        status.operation = Some(operation);
        let unknown_entry = LogEntry {
            member: observed.names.member(recovery.from),
            term: 0,
            index: 0,
            seen_at: Time(observed.now),
        };
        let state = status.recovery.get_or_insert_default();
        state.survivor = Some(observed.entry(recovery.from).unwrap_or(unknown_entry));
    }
    Some(next_step(facts, status, &recovery))
}

/// Reports why a requested recovery is refused.
pub(super) fn refuse_recovery(facts: &Facts<'_>) -> Option<Verdict> {
    let refusal = requested_recovery(facts)?.err()?;
    Some(Verdict::stalled(
        "RecoveryRefused",
        format!("the annotation {RECOVER} is refused: {refusal}"),
    ))
}

/// Reports an annotation that would discard a member although the cluster has a quorum.
pub(super) fn report_stale_recovery(facts: &Facts<'_>) -> Option<Verdict> {
    let observed = facts.observed;
    observed.member_list.as_ref()?;
    let request: Request = serde_json::from_str(observed.annotations.get(RECOVER)?).ok()?;
    let mut discarded = request.discard.iter();
    let member = discarded.find(|name| {
        let number = observed.names.member_number(name);
        number.is_some_and(|number| facts.list_entry(number).is_some())
    })?;
    let message = format!(
        "the annotation {RECOVER} would discard {member}, but a quorum of members is healthy, so no member is \
         discarded. Remove the annotation ('kubectl annotate etcd {} {RECOVER}-'); use {} to replace single members",
        observed.names.cluster,
        crate::names::REPLACE
    );
    Some(Verdict::stalled("RecoveryRefused", message))
}

/// Whether the annotation was already set while the cluster had a quorum.
fn is_stale(facts: &Facts<'_>, text: &str) -> bool {
    facts
        .observed
        .status
        .recovery
        .as_ref()
        .is_some_and(|state| state.request.as_ref() == Some(&hash_recovery_request(text)))
}

/// Reads the request from the annotation. Without one, a member whose record already says `force-new` continues its
/// recovery.
fn current_recovery(facts: &Facts<'_>) -> Option<Result<Recovery, String>> {
    let annotation = facts.observed.annotations.get(RECOVER);
    if let Some(text) = annotation.filter(|text| !is_stale(facts, text)) {
        return Some(parse_request(facts, text));
    }
    let mut forced = facts.forced_members();
    let from = forced.next()?;
    Some(match forced.next() {
        None => Ok(Recovery {
            from,
            accepted: true,
            highest: from,
        }),
        Some(_) => Err(format!(
            "more than one member was chosen to continue alone: name one of them in the annotation {RECOVER}"
        )),
    })
}

fn parse_request(facts: &Facts<'_>, text: &str) -> Result<Recovery, String> {
    let observed = facts.observed;
    let request: Request = serde_json::from_str(text).map_err(|error| {
        format!("the annotation {RECOVER} is invalid ({error}): its format is {FORMAT}")
    })?;
    let cluster = &observed.names.cluster;
    let risk = request.accept_split_risk.as_ref();
    if risk.is_some_and(|risk| risk != cluster) {
        return Err(format!(
            "acceptSplitRisk in the annotation {RECOVER} must be the cluster's name, {cluster}, or absent"
        ));
    }

    let from = check_survivor(facts, &request.from)?;
    let numbers = request
        .discard
        .iter()
        .filter_map(|name| observed.names.member_number(name));
    let recovery = Recovery {
        from,
        accepted: risk.is_some(),
        highest: numbers
            .filter(|number| *number <= MAX_NUMBER)
            .fold(from, i64::max),
    };

    // These checks are for choosing a survivor. One whose record already says `force-new` is not checked again.
    if record_action(facts, from) != Some(Action::ForceNew) {
        check_no_quorum_runs(facts, &request, from)?;
        check_all_named(facts, &request, from)?;
        check_no_quorum_may_start(facts, &request, from)?;
    }

    let mut others = other_members(facts, from).map(|(number, _)| number);
    match others.find_map(|number| unconfirmed_termination(facts, number)) {
        Some(cause) if !recovery.accepted => Err(format!(
            "{cause}, so its pod may still run and accept writes. If the node is shut down for good, taint it ('kubectl \
             taint node <node> node.kubernetes.io/out-of-service=nodeshutdown:NoExecute'); {}",
            split_risk_hint(facts)
        )),
        _ => Ok(recovery),
    }
}

fn split_risk_hint(facts: &Facts<'_>) -> String {
    format!(
        "to continue without that certainty, add \"acceptSplitRisk\":\"{}\" to the annotation {RECOVER}",
        facts.observed.names.cluster
    )
}

/// The number of the named survivor, or why it cannot be the survivor.
fn check_survivor(facts: &Facts<'_>, name: &str) -> Result<i64, String> {
    let observed = facts.observed;
    let number = observed
        .names
        .member_number(name)
        .filter(|number| observed.members.get(number).is_some_and(may_have_data));
    let Some(number) = number else {
        return Err(format!(
            "from in the annotation {RECOVER} names {name:?}, which is not a member with data. Members with data: {}",
            facts.names_of(observed.members.keys().copied())
        ));
    };

    let learner = facts.last_status(number).map(|last| last.role) == Some(Role::Learner);
    let obstacle = if observed.fenced.contains(&number) {
        Some(format!(
            "member {name} is fenced: remove the annotation {}",
            crate::names::FENCE
        ))
    } else if learner {
        Some(format!(
            "member {name} is a learner, and may lack any write"
        ))
    } else {
        data_loss(facts, number)
            .map(|reason| reason.message)
            .or_else(|| unconfirmed_termination(facts, number))
    };
    match obstacle {
        Some(cause) => Err(format!(
            "{cause}. Name another member as from in the annotation {RECOVER}"
        )),
        None => Ok(number),
    }
}

/// Refuses the recovery if a quorum of members runs. They are electing a leader, or the network separates them from
/// each other or from the operator. None of this justifies discarding a member.
fn check_no_quorum_runs(facts: &Facts<'_>, request: &Request, from: i64) -> Result<(), String> {
    let running = live_members(facts).count();
    let total = member_count(facts, request, from);
    if running >= quorum(total) && total > 1 {
        Err(format!(
            "{running} of {total} members run, which is a quorum: they elect a leader soon. If they do not, check the \
             network between the members, and between them and the operator"
        ))
    } else {
        Ok(())
    }
}

/// The number of members of the cluster, as far as it is known.
fn member_count(facts: &Facts<'_>, request: &Request, from: i64) -> usize {
    // After an adoption, members whose PVCs are missing count too: the others cannot elect a leader without them.
    let counts =
        is_adopted(facts) && (is_in_progress(facts, from) || missing_members(facts).is_some());
    let names: BTreeSet<&String> = request.discard.iter().collect();
    let missing = names.into_iter().filter(|name| is_missing(facts, name));
    let missing = if counts { missing.count() } else { 0 };
    facts.established_members().len() + missing
}

/// Members that respond, or whose pod is ready on a reachable node.
fn live_members(facts: &Facts<'_>) -> impl Iterator<Item = i64> {
    let serves = |number: i64| {
        let member = facts.observed.members.get(&number);
        let pod = member.and_then(|member| member.pod.as_ref());
        pod.is_some_and(|pod| pod.ready && !pod.deleting)
            && unconfirmed_termination(facts, number).is_none()
    };
    facts
        .established_members()
        .into_iter()
        .filter(move |number| facts.is_responding(*number) || serves(*number))
}

/// Refuses the recovery while members that are about to start could form a quorum.
fn check_no_quorum_may_start(
    facts: &Facts<'_>,
    request: &Request,
    from: i64,
) -> Result<(), String> {
    // Members that were stopped for this recovery had their time before, and discarded members never start again.
    if is_in_progress(facts, from) || facts.forced_members().next().is_some() {
        return Ok(());
    }
    let running: Vec<i64> = live_members(facts).collect();
    let idle = facts
        .established_members()
        .into_iter()
        .filter(|number| !running.contains(number));
    let starting: Vec<i64> = idle.filter(|number| may_start(facts, *number)).collect();
    let total = member_count(facts, request, from);
    if running.len() + starting.len() >= quorum(total) && total > 1 {
        Err(format!(
            "{} may still start, and then there is a quorum. The annotation takes effect if they have not started a \
             few minutes after their nodes are ready",
            facts.names_of(starting)
        ))
    } else {
        Ok(())
    }
}

/// Whether a member that is down may still start: it has its data, its node is not known to be down, and its time to
/// start is not over.
fn may_start(facts: &Facts<'_>, number: i64) -> bool {
    let Some(member) = facts.observed.members.get(&number) else {
        return false;
    };
    if facts.observed.fenced.contains(&number) || data_loss(facts, number).is_some() {
        return false;
    }
    // It is stopped, and will be started unless it is discarded.
    if member.set.as_ref().is_some_and(|set| set.stopped) {
        return true;
    }
    let within = |since: Option<Timestamp>, timeout| {
        since.is_some_and(|since| saturating_add(since, timeout) > facts.observed.now)
    };
    let Some(pod) = &member.pod else {
        return within(member.pod_missing_since, POD_TIMEOUT);
    };
    let Some(node) = &pod.node else {
        return within(pod.since, POD_TIMEOUT);
    };
    let node = facts.observed.nodes.get(node);
    let is_node_ready = node.is_none_or(|node| node.ready && !node.gone);
    // When a node returns, Kubernetes does not update the timestamps of the pods that were on it.
    let since = node.and_then(|node| node.since);
    is_node_ready
        && within(
            since.max(pod.since).max(pod.deletion_deadline),
            START_TIMEOUT,
        )
}

/// Whether the PVCs were adopted from an earlier cluster with the same name.
fn is_adopted(facts: &Facts<'_>) -> bool {
    facts.observed.names.identity != facts.observed.names.uid
}

/// Whether a recovery from this member is already in progress.
fn is_in_progress(facts: &Facts<'_>, from: i64) -> bool {
    facts
        .observed
        .status
        .operation
        .as_ref()
        .is_some_and(|operation| {
            operation.r#type == OperationType::Recover && operation.member == from
        })
}

/// Whether a name is that of a member that has no objects left.
fn is_missing(facts: &Facts<'_>, name: &str) -> bool {
    let number = facts.observed.names.member_number(name);
    number.is_some_and(|number| !facts.observed.members.contains_key(&number))
}

/// Checks that `discard` names all other members, except those that respond and have no more log than the survivor.
fn check_all_named(facts: &Facts<'_>, request: &Request, from: i64) -> Result<(), String> {
    let observed = facts.observed;
    let others: Vec<i64> = other_members(facts, from)
        .map(|(number, _)| number)
        .collect();
    let discarded: Vec<Option<i64>> = request
        .discard
        .iter()
        .map(|name| observed.names.member_number(name))
        .collect();
    let unknown = |name: &String| {
        let number = observed.names.member_number(name);
        !is_missing(facts, name) && number.is_none_or(|number| !others.contains(&number))
    };
    if let Some(name) = request.discard.iter().find(|name| unknown(name)) {
        return Err(format!(
            "discard in the annotation {RECOVER} names {name:?}, which is not one of the other members ({})",
            facts.names_of(others)
        ));
    }

    let survivor_entry = observed.entry(from).map(|entry| (entry.term, entry.index));
    let has_no_newer_entry = |number: i64| {
        let entry = observed
            .entry(number)
            .map(|entry| (entry.term, entry.index));
        entry.is_some() && entry <= survivor_entry
    };
    // Members that were stopped for this recovery passed the check when it began.
    let under_way = is_in_progress(facts, from);
    let stopped = |number: i64| {
        let set = observed
            .members
            .get(&number)
            .and_then(|member| member.set.as_ref());
        under_way && set.is_none_or(|set| set.stopped) && !observed.fenced.contains(&number)
    };
    let unnamed: Vec<i64> = others
        .iter()
        .copied()
        .filter(|number| {
            !discarded.contains(&Some(*number)) && !has_no_newer_entry(*number) && !stopped(*number)
        })
        .collect();
    if unnamed.is_empty() {
        Ok(())
    } else {
        Err(format!(
            "discard in the annotation {RECOVER} must also name {}: writes that only they have are lost",
            facts.names_of(unnamed)
        ))
    }
}

fn record_action(facts: &Facts<'_>, number: i64) -> Option<Action> {
    let member = facts.observed.members.get(&number)?;
    member.bootstrap_record().map(|record| record.action)
}

/// Whether a member may have data of the cluster. Members without data are not discarded, and join later.
pub(super) fn may_have_data(member: &ObservedMember) -> bool {
    let action = member.bootstrap_record().map(|record| record.action);
    !matches!(action, None | Some(Action::Hold))
}

/// All members that may have data, except the survivor.
fn other_members<'a>(
    facts: &Facts<'a>,
    from: i64,
) -> impl Iterator<Item = (i64, &'a ObservedMember)> {
    let members = facts.observed.members.iter();
    let others = members.filter(move |(number, member)| **number != from && may_have_data(member));
    others.map(|(number, member)| (*number, member))
}

/// Why the termination of a member's pod cannot be confirmed, if it cannot.
fn unconfirmed_termination(facts: &Facts<'_>, number: i64) -> Option<String> {
    let pod = facts.observed.members.get(&number)?.pod.as_ref()?;
    // An unscheduled pod has never run.
    pod.node.as_ref()?;
    facts.node_problem(number)
}

/// The next step of a recovery: first stop the others, then restart the survivor.
fn next_step(facts: &Facts<'_>, status: &EtcdClusterStatus, recovery: &Recovery) -> Verdict {
    let from = recovery.from;
    let name = |number| facts.observed.names.member(number);
    let working = |step, message: String| Verdict::working(step, "RecoveringQuorum", message);
    for (number, member) in other_members(facts, from) {
        if let Some(step) = isolate_member(number, member) {
            let message = format!("{}: removing it from the client Service", name(number));
            return working(step, message);
        }
        if let Some(step) = scale_set(number, member, true) {
            return working(
                step,
                format!("{}: discarding and stopping it", name(number)),
            );
        }
    }

    let mut remaining = other_members(facts, from).filter(|(_, member)| !is_terminated(member));
    let late = |number| facts.stuck_terminating(number, POD_TIMEOUT);
    let may_run_on =
        |number| unconfirmed_termination(facts, number).is_some() || late(number).is_some();
    let awaited = remaining.find(|(number, _)| !(recovery.accepted && may_run_on(*number)));
    if let Some((number, _)) = awaited {
        let cause = late(number)
            .map(|cause| {
                format!(
                    "; {cause}, and may still accept writes: {}",
                    split_risk_hint(facts)
                )
            })
            .unwrap_or_default();
        let message = format!(
            "{}: waiting until its pod has terminated{cause}",
            name(number)
        );
        return working(Step::Wait, message);
    }

    let survivor = name(from);
    let working = |step, message: &str| working(step, format!("{survivor}: {message}"));
    let absent = ObservedMember::default();
    let member = facts.observed.members.get(&from).unwrap_or(&absent);
    if record_action(facts, from) != Some(Action::ForceNew) {
        // It reads its record when it starts.
        if let Some(step) = scale_set(from, member, true) {
            return working(step, "stopping it, to continue alone");
        }
        if !is_terminated(member) {
            return working(Step::Wait, "waiting until its pod has terminated");
        }
        let mut force = new_record(facts, from, Action::ForceNew, None);
        // The server executes `force-new` once for each record ID. `next_member` is constant during this recovery, and
        // differs for the next, because members join in between.
        force.record_id = format!("{}-{}", force.record_id, status.next_member);
        let step = Step::WriteRecord {
            member: from,
            record: force,
            volume_uid: None,
            replaces: member
                .record
                .as_ref()
                .map(|record| record.preconditions.clone()),
        };
        return working(step, "starting it as the only member");
    }

    let start = match member.set {
        None => Some(Step::CreateSet(from)),
        Some(_) => scale_set(from, member, false),
    };
    if let Some(step) = start {
        return working(step, "starting its pod as the only member");
    }

    let pod = member.pod.as_ref().filter(|pod| !pod.deleting);
    if let Some(cause) = pod.and_then(|pod| start_failure(facts, pod)) {
        let message = format!(
            "member {survivor} was chosen to continue alone, but does not start: {cause}. Fix it, or name another member \
             in the annotation {RECOVER}"
        );
        return Verdict::stalled("RecoveryFailed", message);
    }

    let leaderless = facts
        .status_of(from)
        .is_some_and(|response| response.leader == 0);
    if pod.is_some_and(|pod| leaderless && is_late(facts, pod))
        && let Some(step) = scale_set(from, member, true)
    {
        return working(step, "it did not read its bootstrap record; restarting it");
    }
    working(Step::Wait, "waiting until it serves")
}

/// Whether a member has no pod and gets none.
fn is_terminated(member: &ObservedMember) -> bool {
    member.pod.is_none() && member.set.as_ref().is_none_or(|set| set.idle)
}

fn is_late(facts: &Facts<'_>, pod: &ObservedPod) -> bool {
    let over = |since| saturating_add(since, POD_TIMEOUT) < facts.observed.now;
    pod.since.is_some_and(over)
}

fn start_failure(facts: &Facts<'_>, pod: &ObservedPod) -> Option<String> {
    let refused = pod.refused.as_ref().map(|refused| refused.message.clone());
    let problem = pod.problem.clone().filter(|_| is_late(facts, pod));
    refused.or(problem)
}

/// Removes a member from the client Service, even if its pod is terminating: it may still run and be reachable.
fn isolate_member(number: i64, member: &ObservedMember) -> Option<Step> {
    let pod = member.pod.as_ref().filter(|pod| pod.serving);
    remove_from_service(number, member).or_else(|| {
        Some(Step::UnservePod {
            member: number,
            pod: pod?.preconditions.uid.clone(),
        })
    })
}

/// The message of the event for a recovery: which log entries may be lost, and which clients must be restarted.
pub fn recovery_message(status: &EtcdClusterStatus) -> Option<String> {
    let state = status.recovery.as_ref()?;
    let survivor = state.survivor.as_ref()?;
    let own_entry = match survivor.index {
        0 => "its last entry is unknown".to_owned(),
        index => format!("it has entry {index} of term {}", survivor.term),
    };
    let last_seen = state
        .last_seen
        .as_ref()
        .map(describe_last_entry)
        .unwrap_or_default();
    Some(format!(
        "member {} continues alone; {own_entry}{last_seen}. If entries are lost, restart all clients that watch or cache once it \
         serves: revisions that they have seen are used again for other writes",
        survivor.member
    ))
}

fn describe_last_entry(last: &LogEntry) -> String {
    format!(
        "; the last entry seen before the failure is entry {} of term {}, at {} on member {}",
        last.index, last.term, last.seen_at.0, last.member
    )
}

/// The last log entries of the responding members, and the last one seen with a quorum, for messages. The survivor
/// should have the longest log.
fn describe_logs(facts: &Facts<'_>) -> String {
    let members = facts.observed.members.keys();
    let entries = members
        .filter_map(|number| facts.observed.entry(*number))
        .map(|entry| {
            format!(
                "; {} has entry {} of term {}",
                entry.member, entry.index, entry.term
            )
        });
    let state = facts.observed.status.recovery.as_ref();
    let last = state
        .and_then(|state| state.last_seen.as_ref())
        .map(describe_last_entry)
        .unwrap_or_default();
    entries.collect::<String>() + &last
}

/// Reports that too many members are lost, fenced or unreachable for a quorum.
pub(super) fn lost_quorum(facts: &Facts<'_>) -> Option<Verdict> {
    let established = facts.established_members();
    let unavailable = |number: &i64| -> Option<(bool, String)> {
        if facts.observed.fenced.contains(number) {
            let member = facts.observed.names.member(*number);
            return Some((false, format!("member {member} is fenced")));
        }
        if let Some(ConditionReason { message, .. }) = data_loss(facts, *number) {
            return Some((true, message));
        }
        Some((false, facts.unreachable_reason(*number)?))
    };
    let unavailable: Vec<(bool, String)> = established.iter().filter_map(unavailable).collect();
    let remaining = established.len() - unavailable.len();
    if remaining >= quorum(established.len()) {
        return None;
    }

    let permanent = unavailable
        .iter()
        .filter(|(permanent, _)| *permanent)
        .count();
    let causes: Vec<&str> = unavailable
        .iter()
        .map(|(_, causes)| causes.as_str())
        .collect();
    let remedy = if established.len() - permanent >= quorum(established.len()) {
        "Bring the other members back: the cluster then recovers by itself. If they are lost for good"
    } else {
        "Restore the volumes. If they are lost for good"
    };
    let alternatives = if established.len() == permanent {
        "restore the cluster from a snapshot (documentation: 'Recover from a lost quorum')"
    } else {
        "continue with the data of one member, or restore the cluster from a snapshot (documentation: 'Recover \
             from a lost quorum')"
    };

    let message = format!(
        "{}. {remaining} of {} members are left, which is no quorum: reads and writes fail. {remedy}, {alternatives}. The remaining \
         volumes are not changed{}{}",
        causes.join("; "),
        established.len(),
        describe_logs(facts),
        stale_annotation_hint(facts)
    );
    Some(Verdict::stalled("QuorumLost", message))
}

/// A sentence about a stale annotation, for messages; empty if there is none.
fn stale_annotation_hint(facts: &Facts<'_>) -> String {
    let annotation = facts.observed.annotations.get(RECOVER);
    if annotation.is_some_and(|text| is_stale(facts, text)) {
        format!(
            ". The annotation {RECOVER} is older than this failure and is ignored: remove it, and set it again some \
             seconds later"
        )
    } else {
        String::new()
    }
}

/// Reports that all existing members run but find no leader, because other members have no objects left. This happens
/// when only some PVCs of a deleted cluster are adopted. If several members were not adopted, none is missing, and the
/// cause is a network partition.
pub(super) fn missing_members(facts: &Facts<'_>) -> Option<Verdict> {
    let observed = facts.observed;
    facts.cluster_id.as_ref()?;
    let established = facts.established_members();
    let is_leaderless = |number: &i64| {
        let pod = observed
            .members
            .get(number)
            .and_then(|member| member.pod.as_ref());
        let leaderless = facts
            .status_of(*number)
            .is_some_and(|response| response.leader == 0);
        leaderless && pod.is_some_and(|pod| !pod.deleting && is_late(facts, pod))
    };
    if established.is_empty()
        || (established.len() > 1 && !is_adopted(facts))
        || !established.iter().all(is_leaderless)
    {
        return None;
    }
    let message = format!(
        "{} found no leader for a minute: reads and writes fail. The cluster had other members, and their volumes are \
         missing. Restore those volumes. If they are lost for good, continue with the data of one member, or restore \
         the cluster from a snapshot (documentation: 'Recover from a lost quorum'). The remaining volumes are not \
         changed{}{}",
        facts.names_of(established),
        describe_logs(facts),
        stale_annotation_hint(facts)
    );
    Some(Verdict::stalled("QuorumLost", message))
}
