//! Reads and checks the annotation that requests a recovery.

use std::{collections::BTreeSet, time::Duration};

use contract::Action;
use crds::{
    EtcdClusterStatus,
    status::{OperationType, RecoveryStatus, Role},
};
use jiff::Timestamp;
use serde::Deserialize;
use sha2::{Digest, Sha256};

use crate::{
    facts::{
        Facts,
        members::{data_loss, may_have_data},
        quorum,
    },
    message::{Reason, remedy::Remedy, stall::Stall},
    names::{FENCE, RECOVER, REPLACE},
    observed::{
        member::{ObservedMember, Volume},
        pod::ObservedPod,
    },
    recovery::report::missing_members_verdict,
    step::{Step, VolumeStep, verdict::Verdict},
    time::saturating_add,
};

/// The annotation's format, for messages.
const ANNOTATION_FORMAT: &str = r#"{"from":"<member>","discard":["<member>","<member>"]}"#;

/// The timeout for a pod during a recovery. After this time:
///
/// - a survivor that is not ready has failed;
/// - a survivor without a leader did not see its `force-new` record when it started;
/// - a pod that should have terminated may never terminate.
pub(crate) const POD_TIMEOUT: Duration = Duration::from_secs(60);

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
pub(crate) struct Recovery {
    /// The number of the survivor: the member that continues alone.
    pub survivor: i64,
    /// Whether the user accepts that other members may still run.
    pub accepts_split_risk: bool,
    /// The highest member number that the request names.
    pub highest_number: i64,
}

/// Stores in the status the last log entry seen before a quorum was lost. Also stores the hash of a recovery annotation
/// that is set while there is a quorum, so that it cannot trigger a recovery later.
pub(crate) fn record_recovery_state(facts: &Facts<'_>, status: &mut EtcdClusterStatus) {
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
pub(crate) fn requested_recovery(facts: &Facts<'_>) -> Option<Result<Recovery, String>> {
    let observed = facts.observed;
    let is_quorum_lost =
        !observed.has_quorum() && facts.cluster_id.is_some() && !observed.spec.hibernated;
    if is_quorum_lost {
        current_recovery(facts)
    } else {
        None
    }
}

/// Reports why a requested recovery is refused.
pub(crate) fn refuse_recovery(facts: &Facts<'_>) -> Option<Verdict> {
    let refusal = requested_recovery(facts)?.err()?;
    let cause = format!("the annotation {RECOVER} is refused: {refusal}");
    Some(
        Stall::new(
            Reason::RecoveryRefused,
            cause,
            Remedy::CorrectAnnotation(RECOVER),
        )
        .or(Remedy::RemoveAnnotation(RECOVER))
        .into(),
    )
}

/// Reports an annotation that would discard a member although the cluster has a quorum.
pub(crate) fn stale_recovery(facts: &Facts<'_>) -> Option<Stall> {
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
         discarded"
    );
    let stall = Stall::new(
        Reason::RecoveryRefused,
        message,
        Remedy::RemoveAnnotation(RECOVER),
    );
    Some(stall.note(format!("The annotation {REPLACE} replaces single members")))
}

/// Whether a member has data with which it could continue alone.
pub(crate) fn has_survivor(facts: &Facts<'_>) -> bool {
    let mut members = facts.members_with_run_record().into_iter();
    members.any(|number| data_loss(facts, number).is_none())
}

/// Whether a retired PVC has the data of this cluster, as it was when its member left.
pub(crate) fn can_reinstate(facts: &Facts<'_>, volume: &Volume) -> bool {
    !volume.is_lost_or_deleting()
        && !volume.lacks_wal()
        && volume.cluster_id.is_some()
        && volume.cluster_id == facts.cluster_id
}

/// The step that lets a recovery continue from a retired PVC, if the annotation names one and no member has later data.
pub(crate) fn reinstate_survivor(facts: &Facts<'_>) -> Option<Step> {
    let observed = facts.observed;
    let text = observed
        .annotations
        .get(RECOVER)
        .filter(|text| !is_stale(facts, text))?;
    let member = observed
        .names
        .member_number(&serde_json::from_str::<Request>(text).ok()?.from)?;
    let volume = observed
        .retired
        .get(&member)
        .filter(|volume| can_reinstate(facts, volume))?;
    (!observed.has_quorum() && !has_survivor(facts)).then(|| {
        Step::Volume(VolumeStep::ReinstateVolume {
            member,
            volume: volume.preconditions.clone(),
        })
    })
}

/// Whether this annotation value was already set while the cluster had a quorum: the status then has its hash.
pub(crate) fn is_stale(facts: &Facts<'_>, text: &str) -> bool {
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
pub(crate) fn split_risk_hint(facts: &Facts<'_>) -> String {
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

    if observed.members[&number].holds_deleted_volume() {
        return Err(format!(
            "the PVC of member {name} is being deleted, and would end with the restart of its pod. Create that PVC \
             again first (documentation: 'Recover from a lost quorum', 'Keep a deleted PVC')"
        ));
    }
    let is_learner = facts.last_status(number).map(|last| last.role) == Some(Role::Learner);
    let obstacle = if observed.fenced.contains(&number) {
        Some(format!(
            "member {name} is fenced: remove the annotation {}",
            FENCE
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

pub(crate) fn bootstrap_action(facts: &Facts<'_>, number: i64) -> Option<Action> {
    let member = facts.observed.members.get(&number)?;
    member.bootstrap_record().map(|record| record.action)
}

/// All members that may have data, except the survivor.
pub(crate) fn other_members<'a>(
    facts: &Facts<'a>,
    survivor: i64,
) -> impl Iterator<Item = (i64, &'a ObservedMember)> {
    let members = facts.observed.members.iter();
    let others =
        members.filter(move |(number, member)| **number != survivor && may_have_data(member));
    others.map(|(number, member)| (*number, member))
}

/// A message if a member's pod is on a node that is gone or not ready, so that its termination cannot be confirmed.
pub(crate) fn unreachable_pod_node(facts: &Facts<'_>, number: i64) -> Option<String> {
    let pod = facts.observed.members.get(&number)?.pod.as_ref()?;
    // An unscheduled pod has never run.
    pod.node.as_ref()?;
    facts.node_problem(number)
}

/// Whether a pod has been in its current state for longer than [`POD_TIMEOUT`].
pub(crate) fn is_pod_timeout_over(facts: &Facts<'_>, pod: &ObservedPod) -> bool {
    let is_over = |since| saturating_add(since, POD_TIMEOUT) < facts.observed.now;
    pod.readiness_changed_at.is_some_and(is_over)
}
