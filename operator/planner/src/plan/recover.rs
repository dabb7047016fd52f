//! Recovery from a permanent loss of quorum. One member continues alone with its data, and the cluster scales out from
//! it. Only a user can decide that, because writes that only the other members have are lost.
//!
//! The user sets the annotation `cairn.dev/recover-quorum`: `{"from": "db-0", "discard": ["db-1", "db-2"]}`. A value
//! that was seen while the cluster had a quorum is ignored until it is removed and set again. Otherwise the next leader
//! election, which looks like a lost quorum, would trigger a recovery.
//!
//! A refused annotation may still be set when repaired nodes come back. Members that have their data and can run
//! therefore get time to start before it takes effect. If they form a quorum, no member is discarded.
//!
//! The danger is a split brain, in which two parts of the cluster accept writes. The steps are:
//!
//! 1. All other members are stopped, and their pods must be gone. A pod whose termination cannot be confirmed needs
//!    `acceptSplitRisk`. Up to here, removing the annotation starts all members again.
//! 2. The survivor is stopped, its bootstrap record is set to `force-new`, and it starts. This cannot be undone.
//! 3. That record keeps the other members from being started, and stays until only their PVCs are left.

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
    names::RECOVER,
    observed::{member::ObservedMember, pod::ObservedPod},
    time::saturating_add,
};

use super::{
    Facts, PodStep, RecordStep, SetStep, Step, Verdict,
    create::new_record,
    leave::remove_from_service,
    operation::new_operation,
    quorum,
    repair::data_loss,
    stopped::{start_member, stop_member},
};

/// The annotation's format, for messages.
const ANNOTATION_FORMAT: &str = r#"{"from":"<member>","discard":["<member>","<member>"]}"#;
/// The timeout for a pod during a recovery. After this time:
///
/// - a survivor that is not ready has failed;
/// - a survivor without a leader did not see its `force-new` record when it started;
/// - a pod that should have terminated may never terminate.
const POD_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a member with data may take to start after its node is ready.
const START_TIMEOUT: Duration = Duration::from_secs(300);

/// New members are numbered after the highest discarded one. A higher member number than this is ignored as a typo.
const MAX_MEMBER_NUMBER: i64 = 99_999;

/// The content of the annotation.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct Request {
    // The name of the survivor: the member that continues alone.
    from: String,
    #[serde(default)]
    discard: Vec<String>,
    // The cluster's name, as a confirmation that members on unreachable nodes may still run.
    accept_split_risk: Option<String>,
}

/// A validated request: which member survives.
struct Recovery {
    /// The number of the survivor: the member that continues alone.
    survivor: i64,
    /// Whether the user accepts that other members may still run.
    accepts_split_risk: bool,
    /// The highest member number that the request names.
    highest_number: i64,
}

/// Stores in the status the last log entry seen before a quorum was lost. Also stores the hash of a recovery annotation
/// that is set while there is a quorum, so that it cannot trigger a recovery later.
pub(super) fn record_recovery_state(facts: &Facts<'_>, status: &mut EtcdClusterStatus) {
    let observed = facts.observed;
    let mut recovery_status = status.recovery.take().unwrap_or_default();
    let request = observed.annotations.get(RECOVER);
    if request.is_none() {
        recovery_status.request = None;
    }
    if observed.has_quorum() {
        recovery_status.request = request.map(|text| hash_recovery_request(text));
        recovery_status.last_seen = None;
    } else if recovery_status.last_seen.is_none() && !observed.spec.hibernated {
        recovery_status.last_seen.clone_from(&observed.last_seen);
    }
    status.recovery = Some(recovery_status)
        .filter(|recovery_status| *recovery_status != RecoveryStatus::default());
}

/// The short hash under which `status.recovery.request` stores a value of the annotation.
pub fn hash_recovery_request(text: &str) -> String {
    ::hex::encode(&Sha256::digest(text.as_bytes())[..8])
}

/// The requested recovery or the reason for refusing it, while there is no quorum.
fn requested_recovery(facts: &Facts<'_>) -> Option<Result<Recovery, String>> {
    let observed = facts.observed;
    let is_quorum_lost =
        !observed.has_quorum() && facts.cluster_id.is_some() && !observed.spec.hibernated;
    if is_quorum_lost {
        current_recovery(facts)
    } else {
        None
    }
}

/// Lets one member continue alone, if there is no quorum and the annotation requests it.
pub(super) fn recover_quorum(facts: &Facts<'_>, status: &mut EtcdClusterStatus) -> Option<Verdict> {
    let observed = facts.observed;
    let recovery = match requested_recovery(facts) {
        Some(Ok(recovery)) => recovery,
        // Discarded members must not be started again by later rules.
        Some(Err(_)) if facts.recovery_survivors().next().is_some() => {
            return refuse_recovery(facts);
        }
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
    // Begin a new operation, unless one with this survivor is in progress.
    if current.is_none_or(|current| current.member != recovery.survivor) {
        // The names of discarded members are never reused, even if none of their objects is left.
        status.next_member = status.next_member.max(recovery.highest_number + 1);
        let mut operation =
            new_operation(observed, OperationType::Recover, recovery.survivor, None);
        // The same survivor may recover again later, when `next_member` has risen.
        operation.id = format!("{}-{}", operation.id, status.next_member);
        status.operation = Some(operation);
        let unknown_entry = LogEntry {
            member: observed.names.member(recovery.survivor),
            term: 0,
            index: 0,
            seen_at: Time(observed.now),
        };
        let recovery_status = status.recovery.get_or_insert_default();
        recovery_status.survivor = Some(observed.entry(recovery.survivor).unwrap_or(unknown_entry));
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
    if !observed.has_quorum() {
        return None;
    }
    let request: Request = serde_json::from_str(observed.annotations.get(RECOVER)?).ok()?;
    let mut discarded = request.discard.iter();
    let member = discarded.find(|name| {
        let number = observed.names.member_number(name);
        number.is_some_and(|number| facts.member_list_entry(number).is_some())
    })?;
    let message = format!(
        "the annotation {RECOVER} would discard {member}, but a quorum of members is healthy, so no member is \
         discarded. Remove the annotation ('kubectl annotate etcd {} {RECOVER}-'); use {} to replace single members",
        observed.names.cluster,
        crate::names::REPLACE
    );
    Some(Verdict::stalled("RecoveryRefused", message))
}

/// Whether this annotation value was already set while the cluster had a quorum: the status then has its hash.
fn is_stale(facts: &Facts<'_>, text: &str) -> bool {
    facts
        .observed
        .status
        .recovery
        .as_ref()
        .is_some_and(|recovery_status| {
            recovery_status.request.as_ref() == Some(&hash_recovery_request(text))
        })
}

/// Reads the request from the annotation. Without one, a member whose record already says `force-new` continues its
/// recovery.
fn current_recovery(facts: &Facts<'_>) -> Option<Result<Recovery, String>> {
    let annotation = facts.observed.annotations.get(RECOVER);
    if let Some(text) = annotation.filter(|text| !is_stale(facts, text)) {
        return Some(parse_request(facts, text));
    }
    let mut forced = facts.recovery_survivors();
    let survivor = forced.next()?;
    Some(match forced.next() {
        None => Ok(Recovery {
            survivor,
            // `force-new` cannot be undone, so waiting for other pods would protect nothing.
            accepts_split_risk: true,
            highest_number: survivor,
        }),
        Some(_) => Err(format!(
            "more than one member was chosen to continue alone: name one of them in the annotation {RECOVER}"
        )),
    })
}

/// Parses and validates the annotation. An error is the message for the user.
fn parse_request(facts: &Facts<'_>, text: &str) -> Result<Recovery, String> {
    let observed = facts.observed;
    let request: Request = serde_json::from_str(text).map_err(|error| {
        format!("the annotation {RECOVER} is invalid ({error}): its format is {ANNOTATION_FORMAT}")
    })?;
    let cluster = &observed.names.cluster;
    let confirmed_cluster_name = request.accept_split_risk.as_ref();
    if confirmed_cluster_name
        .is_some_and(|confirmed_cluster_name| confirmed_cluster_name != cluster)
    {
        return Err(format!(
            "acceptSplitRisk in the annotation {RECOVER} must be the cluster's name, {cluster}, or absent"
        ));
    }

    let survivor = check_survivor(facts, &request.from)?;
    let discarded_numbers = request
        .discard
        .iter()
        .filter_map(|name| observed.names.member_number(name));
    let recovery = Recovery {
        survivor,
        accepts_split_risk: confirmed_cluster_name.is_some(),
        highest_number: discarded_numbers
            .filter(|number| *number <= MAX_MEMBER_NUMBER)
            .fold(survivor, i64::max),
    };

    // These checks are for choosing a survivor. One whose record already says `force-new` is not checked again.
    if bootstrap_action(facts, survivor) != Some(Action::ForceNew) {
        refuse_if_quorum_runs(facts, &request, survivor)?;
        check_discard_list(facts, &request, survivor)?;
        refuse_if_quorum_may_start(facts, &request, survivor)?;
    }

    let mut others = other_members(facts, survivor).map(|(number, _)| number);
    match others.find_map(|number| unreachable_pod_node(facts, number)) {
        Some(cause) if !recovery.accepts_split_risk => Err(format!(
            "{cause}, so its pod may still run and accept writes. If the node is shut down for good, taint it ('kubectl \
             taint node <node> node.kubernetes.io/out-of-service=nodeshutdown:NoExecute'); {}",
            split_risk_hint(facts)
        )),
        _ => Ok(recovery),
    }
}

/// The end of a message that explains how to set `acceptSplitRisk`.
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

    let is_learner = facts.last_status(number).map(|last| last.role) == Some(Role::Learner);
    let obstacle = if observed.fenced.contains(&number) {
        Some(format!(
            "member {name} is fenced: remove the annotation {}",
            crate::names::FENCE
        ))
    } else if is_learner {
        Some(format!(
            "member {name} is a learner, and may lack any write"
        ))
    } else {
        data_loss(facts, number)
            .map(|reason| reason.message)
            .or_else(|| unreachable_pod_node(facts, number))
    };
    match obstacle {
        Some(cause) => Err(format!(
            "{cause}. Name another member as from in the annotation {RECOVER}"
        )),
        None => Ok(number),
    }
}

/// Refuses the recovery if a quorum of members runs. Such members are electing a leader, or a network partition
/// separates them from each other or from the operator. Neither justifies discarding a member.
fn refuse_if_quorum_runs(
    facts: &Facts<'_>,
    request: &Request,
    survivor: i64,
) -> Result<(), String> {
    let running = running_members(facts).count();
    let total = member_count(facts, request, survivor);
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
fn member_count(facts: &Facts<'_>, request: &Request, survivor: i64) -> usize {
    // After an adoption, members whose PVCs are missing count too: the others cannot elect a leader without them.
    let includes_missing = facts.observed.names.is_adopted()
        && (is_in_progress(facts, survivor) || missing_members_verdict(facts).is_some());
    let discarded: BTreeSet<&String> = request.discard.iter().collect();
    let missing = discarded.into_iter().filter(|name| is_missing(facts, name));
    let missing_count = if includes_missing { missing.count() } else { 0 };
    facts.members_with_run_record().len() + missing_count
}

/// Members that respond, or whose pod is ready on a reachable node.
fn running_members(facts: &Facts<'_>) -> impl Iterator<Item = i64> {
    let has_ready_pod = |number: i64| {
        let member = facts.observed.members.get(&number);
        let pod = member.and_then(|member| member.pod.as_ref());
        pod.is_some_and(|pod| pod.ready && !pod.deleting)
            && unreachable_pod_node(facts, number).is_none()
    };
    facts
        .members_with_run_record()
        .into_iter()
        .filter(move |number| facts.is_responding(*number) || has_ready_pod(*number))
}

/// Refuses the recovery while members that are about to start could form a quorum.
fn refuse_if_quorum_may_start(
    facts: &Facts<'_>,
    request: &Request,
    survivor: i64,
) -> Result<(), String> {
    // Once a recovery has begun, no member is waited for: each has had its chance to start, and discarded members never
    // start again.
    if is_in_progress(facts, survivor) || facts.recovery_survivors().next().is_some() {
        return Ok(());
    }
    let running: Vec<i64> = running_members(facts).collect();
    let not_running = facts
        .members_with_run_record()
        .into_iter()
        .filter(|number| !running.contains(number));
    let starting: Vec<i64> = not_running
        .filter(|number| may_start(facts, *number))
        .collect();
    let total = member_count(facts, request, survivor);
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
    if facts.observed.should_stop(number) || data_loss(facts, number).is_some() {
        return false;
    }
    // A stopped member will be started again unless it is discarded.
    if member.stateful_set.as_ref().is_some_and(|set| set.stopped) {
        return true;
    }
    let is_before_timeout = |since: Option<Timestamp>, timeout| {
        since.is_some_and(|since| saturating_add(since, timeout) > facts.observed.now)
    };
    let Some(pod) = &member.pod else {
        return is_before_timeout(member.pod_missing_since, POD_TIMEOUT);
    };
    let Some(node) = &pod.node else {
        return is_before_timeout(pod.readiness_changed_at, POD_TIMEOUT);
    };
    let node = facts.observed.nodes.get(node);
    let is_node_ready = node.is_none_or(|node| node.ready && !node.gone);
    // The timeout runs from the latest change of the node or the pod, because Kubernetes does not update the timestamps
    // of pods when their node returns.
    let node_changed_at = node.and_then(|node| node.since);
    let last_change = node_changed_at
        .max(pod.readiness_changed_at)
        .max(pod.deletion_deadline);
    is_node_ready && is_before_timeout(last_change, START_TIMEOUT)
}

/// Whether a recovery from this member is already in progress.
fn is_in_progress(facts: &Facts<'_>, survivor: i64) -> bool {
    facts
        .observed
        .status
        .operation
        .as_ref()
        .is_some_and(|operation| {
            operation.r#type == OperationType::Recover && operation.member == survivor
        })
}

/// Whether a name is that of a member that has no objects left.
fn is_missing(facts: &Facts<'_>, name: &str) -> bool {
    let number = facts.observed.names.member_number(name);
    number.is_some_and(|number| !facts.observed.members.contains_key(&number))
}

/// Checks that `discard` names all other members, except responding ones whose log is not ahead of the survivor's.
fn check_discard_list(facts: &Facts<'_>, request: &Request, survivor: i64) -> Result<(), String> {
    let observed = facts.observed;
    let others: Vec<i64> = other_members(facts, survivor)
        .map(|(number, _)| number)
        .collect();
    let discarded: Vec<Option<i64>> = request
        .discard
        .iter()
        .map(|name| observed.names.member_number(name))
        .collect();
    let is_unknown = |name: &String| {
        let number = observed.names.member_number(name);
        !is_missing(facts, name) && number.is_none_or(|number| !others.contains(&number))
    };
    if let Some(name) = request.discard.iter().find(|name| is_unknown(name)) {
        return Err(format!(
            "discard in the annotation {RECOVER} names {name:?}, which is not one of the other members ({})",
            facts.names_of(others)
        ));
    }

    // Log entries are compared by term, then by index.
    let survivor_entry = observed
        .entry(survivor)
        .map(|entry| (entry.term, entry.index));
    let is_covered_by_survivor = |number: i64| {
        let entry = observed
            .entry(number)
            .map(|entry| (entry.term, entry.index));
        entry.is_some() && entry <= survivor_entry
    };
    // Members that were stopped for this recovery no longer respond. Their logs were compared when it began.
    let has_begun = is_in_progress(facts, survivor);
    let was_stopped_for_recovery = |number: i64| {
        let set = observed
            .members
            .get(&number)
            .and_then(|member| member.stateful_set.as_ref());
        has_begun && set.is_none_or(|set| set.stopped) && !observed.fenced.contains(&number)
    };
    let missing_from_discard: Vec<i64> = others
        .iter()
        .copied()
        .filter(|number| {
            !discarded.contains(&Some(*number))
                && !is_covered_by_survivor(*number)
                && !was_stopped_for_recovery(*number)
        })
        .collect();
    if missing_from_discard.is_empty() {
        Ok(())
    } else {
        Err(format!(
            "discard in the annotation {RECOVER} must also name {}: writes that only they have are lost",
            facts.names_of(missing_from_discard)
        ))
    }
}

fn bootstrap_action(facts: &Facts<'_>, number: i64) -> Option<Action> {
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
    survivor: i64,
) -> impl Iterator<Item = (i64, &'a ObservedMember)> {
    let members = facts.observed.members.iter();
    let others =
        members.filter(move |(number, member)| **number != survivor && may_have_data(member));
    others.map(|(number, member)| (*number, member))
}

/// A message if a member's pod is on a node that is gone or not ready, so that its termination cannot be confirmed.
fn unreachable_pod_node(facts: &Facts<'_>, number: i64) -> Option<String> {
    let pod = facts.observed.members.get(&number)?.pod.as_ref()?;
    // An unscheduled pod has never run.
    pod.node.as_ref()?;
    facts.node_problem(number)
}

/// The next step of a recovery: first stop the others, then restart the survivor.
fn next_step(facts: &Facts<'_>, status: &EtcdClusterStatus, recovery: &Recovery) -> Verdict {
    let survivor = recovery.survivor;
    let name = |number| facts.observed.names.member(number);
    let working = |step, message: String| Verdict::working(step, "RecoveringQuorum", message);
    // Step 1: take all other members out of the client Service, and stop them.
    for (number, member) in other_members(facts, survivor) {
        if let Some(step) = stop_client_traffic(number, member) {
            let message = format!("{}: removing it from the client Service", name(number));
            return working(step, message);
        }
        if let Some(step) = stop_member(number, member) {
            return working(
                step,
                format!("{}: discarding and stopping it", name(number)),
            );
        }
    }

    // Wait until their pods are gone. With `acceptSplitRisk`, a pod that may never terminate is not waited for.
    let mut remaining = other_members(facts, survivor).filter(|(_, member)| !is_terminated(member));
    let overdue_termination = |number| facts.stuck_terminating(number, POD_TIMEOUT);
    let may_never_terminate = |number| {
        unreachable_pod_node(facts, number).is_some() || overdue_termination(number).is_some()
    };
    let awaited = remaining
        .find(|(number, _)| !(recovery.accepts_split_risk && may_never_terminate(*number)));
    if let Some((number, _)) = awaited {
        let cause = overdue_termination(number)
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

    // Step 2: stop the survivor, set its record to `force-new`, and start it again.
    let survivor_name = name(survivor);
    let working = |step, message: &str| working(step, format!("{survivor_name}: {message}"));
    let absent = ObservedMember::default();
    let member = facts.observed.members.get(&survivor).unwrap_or(&absent);
    if bootstrap_action(facts, survivor) != Some(Action::ForceNew) {
        // The server reads its record only when it starts, so it must be stopped first.
        if let Some(step) = stop_member(survivor, member) {
            return working(step, "stopping it, to continue alone");
        }
        if !is_terminated(member) {
            return working(Step::Wait, "waiting until its pod has terminated");
        }
        let mut force_record = new_record(facts, survivor, Action::ForceNew, None);
        // The server executes `force-new` once for each record ID, so each recovery needs its own. `next_member` is
        // constant during a recovery, and rises afterwards when members join.
        force_record.record_id = format!("{}-{}", force_record.record_id, status.next_member);
        let step = Step::Record(RecordStep::WriteRecord {
            member: survivor,
            record: force_record,
            volume_uid: None,
            replaces: member
                .record
                .as_ref()
                .map(|record| record.preconditions.clone()),
        });
        return working(step, "starting it as the only member");
    }

    let start = match member.stateful_set {
        None => Some(Step::Set(SetStep::CreateSet(survivor))),
        Some(_) => start_member(survivor, member),
    };
    if let Some(step) = start {
        return working(step, "starting its pod as the only member");
    }

    let pod = member.pod.as_ref().filter(|pod| !pod.deleting);
    if let Some(cause) = pod.and_then(|pod| start_failure(facts, pod)) {
        let message = format!(
            "member {survivor_name} was chosen to continue alone, but does not start: {cause}. Fix it, or name another member \
             in the annotation {RECOVER}"
        );
        return Verdict::stalled("RecoveryFailed", message);
    }

    // If the survivor is still leaderless, it started before its `force-new` record was mounted. Restart it.
    let is_leaderless = facts
        .status_of(survivor)
        .is_some_and(|response| response.leader == 0);
    if pod.is_some_and(|pod| is_leaderless && is_pod_timeout_over(facts, pod))
        && let Some(step) = stop_member(survivor, member)
    {
        return working(step, "it did not read its bootstrap record; restarting it");
    }
    working(Step::Wait, "waiting until it serves")
}

/// Whether a member has no pod and gets none.
fn is_terminated(member: &ObservedMember) -> bool {
    member.pod.is_none()
        && member
            .stateful_set
            .as_ref()
            .is_none_or(|set| set.fully_stopped)
}

/// Whether a pod has been in its current state for longer than [`POD_TIMEOUT`].
fn is_pod_timeout_over(facts: &Facts<'_>, pod: &ObservedPod) -> bool {
    let is_over = |since| saturating_add(since, POD_TIMEOUT) < facts.observed.now;
    pod.readiness_changed_at.is_some_and(is_over)
}

/// Why a pod does not start: the server's refusal, or a problem of the pod that has lasted too long.
fn start_failure(facts: &Facts<'_>, pod: &ObservedPod) -> Option<String> {
    let refused = pod
        .start_refusal
        .as_ref()
        .map(|refused| refused.message.clone());
    let problem = pod
        .problem
        .clone()
        .filter(|_| is_pod_timeout_over(facts, pod));
    refused.or(problem)
}

/// Removes a member from the client Service, even if its pod is terminating: it may still run and be reachable.
fn stop_client_traffic(number: i64, member: &ObservedMember) -> Option<Step> {
    let pod = member.pod.as_ref().filter(|pod| pod.serving);
    remove_from_service(number, member).or_else(|| {
        Some(Step::Pod(PodStep::UnservePod {
            member: number,
            pod: pod?.preconditions.uid.clone(),
        }))
    })
}

/// The message of the event for a recovery: which log entries may be lost, and which clients must be restarted.
pub fn recovery_message(status: &EtcdClusterStatus) -> Option<String> {
    let recovery_status = status.recovery.as_ref()?;
    let survivor = recovery_status.survivor.as_ref()?;
    let own_entry = match survivor.index {
        // Index 0 is stored when the survivor did not respond before the recovery began.
        0 => "its last entry is unknown".to_owned(),
        index => format!("it has entry {index} of term {}", survivor.term),
    };
    let last_seen = recovery_status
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

/// The last raft entries of the responding members, and the last one seen with a quorum, for messages. The survivor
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
    let recovery_status = facts.observed.status.recovery.as_ref();
    let last = recovery_status
        .and_then(|recovery_status| recovery_status.last_seen.as_ref())
        .map(describe_last_entry)
        .unwrap_or_default();
    entries.collect::<String>() + &last
}

/// Why a member is unavailable.
struct Outage {
    is_data_lost: bool,
    cause: String,
}
/// Reports that too many members are lost, fenced or unreachable for a quorum.
pub(super) fn lost_quorum_verdict(facts: &Facts<'_>) -> Option<Verdict> {
    let former_voters = facts.members_with_run_record();
    let outage_of = |number: &i64| -> Option<Outage> {
        if facts.observed.fenced.contains(number) {
            let member = facts.observed.names.member(*number);
            return Some(Outage {
                is_data_lost: false,
                cause: format!("member {member} is fenced"),
            });
        }
        if let Some(loss) = data_loss(facts, *number) {
            return Some(Outage {
                is_data_lost: true,
                cause: loss.message,
            });
        }
        Some(Outage {
            is_data_lost: false,
            cause: facts.unreachable_reason(*number)?,
        })
    };
    let outages: Vec<Outage> = former_voters.iter().filter_map(outage_of).collect();
    let remaining = former_voters.len() - outages.len();
    if remaining >= quorum(former_voters.len()) {
        return None;
    }

    let members_without_data = outages.iter().filter(|outage| outage.is_data_lost).count();
    let causes: Vec<&str> = outages.iter().map(|outage| outage.cause.as_str()).collect();
    let remedy = if former_voters.len() - members_without_data >= quorum(former_voters.len()) {
        "Bring the other members back: the cluster then recovers by itself. If they are lost for good"
    } else {
        "Restore the volumes. If they are lost for good"
    };
    let alternatives = if former_voters.len() == members_without_data {
        "restore the cluster from a snapshot (documentation: 'Recover from a lost quorum')"
    } else {
        "continue with the data of one member, or restore the cluster from a snapshot (documentation: 'Recover \
             from a lost quorum')"
    };

    let message = format!(
        "{}. {remaining} of {} members are left, which is no quorum: reads and writes fail. {remedy}, {alternatives}. The remaining \
         volumes are not changed{}{}",
        causes.join("; "),
        former_voters.len(),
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
/// when only some PVCs of a deleted cluster are adopted. In a cluster of several members that was not adopted, no
/// member is missing, and the cause is a network partition.
pub(super) fn missing_members_verdict(facts: &Facts<'_>) -> Option<Verdict> {
    let observed = facts.observed;
    facts.cluster_id.as_ref()?;
    let former_voters = facts.members_with_run_record();
    let is_leaderless = |number: &i64| {
        let pod = observed
            .members
            .get(number)
            .and_then(|member| member.pod.as_ref());
        let reports_no_leader = facts
            .status_of(*number)
            .is_some_and(|response| response.leader == 0);
        reports_no_leader && pod.is_some_and(|pod| !pod.deleting && is_pod_timeout_over(facts, pod))
    };
    if former_voters.is_empty()
        || (former_voters.len() > 1 && !facts.observed.names.is_adopted())
        || !former_voters.iter().all(is_leaderless)
    {
        return None;
    }
    let message = format!(
        "{} found no leader for a minute: reads and writes fail. The cluster had other members, and their volumes are \
         missing. Restore those volumes. If they are lost for good, continue with the data of one member, or restore \
         the cluster from a snapshot (documentation: 'Recover from a lost quorum'). The remaining volumes are not \
         changed{}{}",
        facts.names_of(former_voters),
        describe_logs(facts),
        stale_annotation_hint(facts)
    );
    Some(Verdict::stalled("QuorumLost", message))
}
