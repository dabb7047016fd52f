//! Creating a member: its objects, its bootstrap record, and the first member of a cluster. Also reports pods that do
//! not start.

use std::time::Duration;

use contract::{Action, Record};
use crds::status::OperationType;
use sha2::{Digest, Sha256};

use crate::{names::REPLACE, observe::MemberSeen};

use super::{
    ConditionReason, Facts, Step, Verdict, hex,
    leave::is_cordoned,
    operation::saturating_add,
    repair::{flags_location, gets_freed_node, how_to_cancel},
    roll::{blocks_operator, pod_creation_failure},
    storage::{Claim, sizes_too_small},
    wal,
};

/// How long a pod may be unschedulable before that is reported: a node may be being provisioned.
const SCHEDULING_TIMEOUT: Duration = Duration::from_secs(300);
/// The word in the scheduler's message when pod anti-affinity excludes nodes.
const ANTI_AFFINITY: &str = "anti-affinity";
/// How long a scheduled pod may fail to start before that is reported. A registry may be down for a moment, and tools
/// that wait for a cluster give up when it is stalled.
const START_TIMEOUT: Duration = Duration::from_secs(180);

/// Creates the bootstrap record, the PVCs and the StatefulSet, in this order: no pod may ever see a volume without a
/// record.
pub(super) fn create_objects(facts: &Facts<'_>, number: i64) -> Option<Step> {
    let nothing = MemberSeen::default();
    let seen = facts.seen.members.get(&number).unwrap_or(&nothing);
    if let Some(step) = recreate_pending_volume(facts, number, seen) {
        return Some(step);
    }
    if seen.set.is_some() {
        return None;
    }
    // The spec's quota would block all writes, or its volume size would not hold the data.
    if sizes_too_small(facts).is_some() {
        return Some(Step::Wait);
    }
    let Some(stored) = seen.bootstrap_record() else {
        return Some(match &seen.record {
            None => Step::Hold(number),
            Some(unreadable) => Step::WriteRecord {
                member: number,
                record: record(facts, number, Action::Hold, None),
                volume_uid: None,
                replaces: Some(unreadable.target.clone()),
            },
        });
    };
    Some(match &seen.volume {
        None if stored.action == Action::Hold => Step::CreateVolume(number),
        // Its volume is lost, and must not be replaced by an empty one.
        None => Step::Wait,
        // The next PVC needs the same name.
        Some(volume) if volume.deleting && volume.pending => Step::Wait,
        // Its WAL is lost, and must not be replaced by an empty one.
        Some(volume) if volume.lacks_wal() && stored.action != Action::Hold => Step::Wait,
        Some(volume) => match wal::create_volume(number, volume) {
            Some(step) => step,
            // Its certificates are issued as soon as a CA can sign them.
            None if !facts.has_certificates(number) => Step::Wait,
            None => Step::CreateSet(number),
        },
    })
}

/// Deletes the Pending PVC of a member that never started, if the spec now has another size or StorageClass.
///
/// The StatefulSet is deleted first, because a PVC is not deleted while a pod uses it, and new pods would wait for the
/// next PVC. If a volume is bound meanwhile, the PVC's resource version changes, and the API server refuses the
/// deletion.
fn recreate_pending_volume(facts: &Facts<'_>, member: i64, seen: &MemberSeen) -> Option<Step> {
    let volume = seen.volume.as_ref()?;
    let held =
        seen.bootstrap_record()?.action == Action::Hold && facts.list_entry(member).is_none();
    let is_outdated = |claim: &Claim<'_>| held && claim.needs_recreation();
    let claim = Claim::of_member(facts, member, volume).find(is_outdated)?;
    Some(match &seen.set {
        Some(set) if set.deleting => Step::Wait,
        Some(set) => Step::DeleteSet {
            member,
            set: set.target.clone(),
        },
        None if claim.volume.deleting => Step::Wait,
        None => claim.delete_step(),
    })
}

pub(super) fn bootstrap(facts: &Facts<'_>, number: i64) -> Option<Verdict> {
    let member = facts.seen.names.member(number);
    let working = |step, message: &str| {
        Some(Verdict::working(
            step,
            "Bootstrapping",
            format!("{member}: {message}"),
        ))
    };
    if facts.cluster_id.is_some() {
        let settled = facts
            .seen
            .members
            .get(&number)
            .and_then(MemberSeen::bootstrap_record);
        return if settled.is_some_and(|record| record.action == Action::Run) {
            None
        } else {
            working(Step::Wait, "waiting until the new cluster is healthy")
        };
    }
    if let Some(step) = create_objects(facts, number) {
        return working(step, "creating the first member");
    }
    let seen = facts.seen.members.get(&number)?;
    let Some(pod) = seen.pod.as_ref().filter(|pod| !pod.deleting) else {
        return working(Step::Wait, "waiting for its pod");
    };
    let armed = seen
        .bootstrap_record()
        .filter(|record| record.action == Action::New);
    if armed.is_some_and(|record| record.member_pod_uid.as_ref() == Some(&pod.target.uid)) {
        return working(Step::Wait, "bootstrapping the cluster");
    }
    let volume = seen.volume.as_ref()?;
    // A Pending PVC may still be recreated for a changed spec, and the record would not be rewritten for the new PVC.
    if volume.pending || volume.wal_volume().is_some_and(|wal| wal.pending) {
        return working(Step::Wait, "waiting for its volume");
    }
    if let Some(refused) = refuse_replaced_volume(&member, seen, &volume.target.uid) {
        return Some(refused);
    }
    // Any other action was written for a cluster that exists.
    let founds = matches!(seen.bootstrap_record(), Some(record) if matches!(record.action, Action::Hold | Action::New));
    // A PVC with a cluster ID never bootstraps either, even if other remaining PVCs have another ID.
    if facts.seen.members.len() > 1 || !founds || volume.cluster_id.is_some() {
        return Some(Verdict::stalled(
            "AdoptionRequired",
            "members of this cluster exist, but none reports an etcd cluster ID, so no new cluster is created over \
             their data. If none holds data, delete the EtcdCluster with its PVCs and create it again",
        ));
    }
    let mut new = record(facts, number, Action::New, Some(&pod.target.uid));
    new.initial_cluster = format!("{member}={}", facts.seen.names.peer_url(number));
    new.token = facts.seen.names.token();
    working(
        Step::WriteRecord {
            member: number,
            record: new,
            volume_uid: Some(volume.target.uid.clone()),
            replaces: seen.record.as_ref().map(|record| record.target.clone()),
        },
        "allowing its pod to bootstrap the cluster",
    )
}

/// The scheduler's message for a pod that has been unschedulable for [`SCHEDULING_TIMEOUT`].
fn scheduling_failure<'a>(facts: &Facts<'a>, number: i64) -> Option<&'a str> {
    let pod = facts.seen.members.get(&number)?.pod.as_ref();
    let pod = pod.filter(|pod| !pod.deleting && pod.node.is_none())?;
    let late = saturating_add(pod.since?, SCHEDULING_TIMEOUT) <= facts.seen.now;
    pod.trouble.as_deref().filter(|_| late)
}

/// Whether a pod has long been unschedulable, on some nodes because of its anti-affinity to other members.
pub(super) fn is_blocked_by_anti_affinity(facts: &Facts<'_>, number: i64) -> bool {
    scheduling_failure(facts, number).is_some_and(|trouble| trouble.contains(ANTI_AFFINITY))
}

/// Reports a drain that would wait for ever: a member on a cordoned node cannot be evicted while another member is not
/// ready. That other member may itself be waiting for the cordoned node.
pub(super) fn blocked_drain(facts: &Facts<'_>) -> Option<ConditionReason> {
    let (seen, names) = (facts.seen, &facts.seen.names);
    let is_ready = |seen: &MemberSeen| {
        let pod = seen.pod.as_ref();
        pod.is_some_and(|pod| pod.ready && !pod.deleting)
    };
    let ready = seen.members.values().filter(|seen| is_ready(seen)).count();
    let least = usize::try_from(seen.budget.as_ref()?.min_available).ok()?;
    if ready > least {
        return None;
    }
    let mut members = seen.members.iter();
    let (number, stays) =
        members.find(|(number, seen)| is_ready(seen) && is_cordoned(facts, **number))?;
    let is_late = |number: &i64| {
        let down = facts
            .last_status(*number)
            .and_then(|last| last.down_since.as_ref());
        down.is_some_and(|down| saturating_add(down.0, SCHEDULING_TIMEOUT) <= seen.now)
    };
    let missing = facts.voter_numbers().find(is_late)?;
    let (member, missing) = (names.member(*number), names.member(missing));
    let message = format!(
        "node {} is cordoned, but member {member} cannot be evicted: {missing} is not ready, and the remaining members \
         would have no quorum. Bring {missing} back, uncordon the node, or replace {missing} on another node: 'kubectl \
         -n {} annotate etcd {} --overwrite {REPLACE}={missing}'",
        stays.pod.as_ref()?.node.as_ref()?,
        names.namespace,
        names.cluster,
    );
    Some(ConditionReason::new("DrainBlocked", message))
}

/// Reports an unschedulable pod. Only its own member waits for it, so no other rule would report it.
pub(super) fn unschedulable_pod(facts: &Facts<'_>) -> Option<ConditionReason> {
    let mut waiting = facts.seen.members.keys().filter_map(|number| {
        let trouble = scheduling_failure(facts, *number)?;
        (!gets_freed_node(facts, *number)).then_some((*number, trouble))
    });
    let (number, trouble) = waiting.next()?;
    let member = facts.seen.names.member(number);
    let required = facts.seen.spec.pod.has_required_anti_affinity();
    let operation = facts.seen.status.operation.as_ref();
    let succeeds = operation.is_some_and(|operation| {
        operation.r#type == OperationType::Replace && operation.partner == Some(number)
    });
    if required && succeeds && is_blocked_by_anti_affinity(facts, number) {
        let message = format!(
            "the pod of member {member} is {trouble}. It needs a node without another member, because of \
             a required anti-affinity: add a node, or set spec.pod.antiAffinity to Preferred and remove required terms \
             from spec.pod.affinity. The operator does the rest"
        );
        return Some(ConditionReason::new("PodUnschedulable", message));
    }
    // If another member were restarted, this pod could take its node.
    let rest = if facts.seen.list.is_some() && !facts.is_voter(number) {
        let undone = how_to_cancel(facts, number)
            .unwrap_or_else(|| format!("set spec.replicas back to {}", facts.voters.len()));
        format!("until then changes of the spec are not rolled out. To roll them out now, {undone}")
    } else {
        "everything else continues".to_owned()
    };
    let message = format!(
        "the pod of member {member} is {trouble}. Free resources for it, or correct spec.pod or spec.storage; \
         {rest}"
    );
    Some(ConditionReason::new("PodUnschedulable", message))
}

/// Reports a pod that is scheduled but does not run, for example because its image cannot be pulled. It skips members
/// that the operator repairs itself: those whose server refused to start or whose node is unreachable.
pub(super) fn pod_not_running(facts: &Facts<'_>) -> Option<ConditionReason> {
    let members = facts.seen.members.iter();
    let mut waiting = members.filter_map(|(number, seen)| {
        let pod = seen
            .pod
            .as_ref()
            .filter(|pod| !pod.deleting && !pod.ready)?;
        let trouble = pod.trouble.as_ref().filter(|_| pod.node.is_some())?;
        let helped = pod.refused.is_some() || facts.unreachable_reason(*number).is_some();
        let late = saturating_add(pod.since?, START_TIMEOUT) <= facts.seen.now;
        (late && !helped).then_some((*number, trouble))
    });
    let (number, trouble) = waiting.next()?;
    let message = format!(
        "the pod of member {} does not run: {trouble}. Correct the spec, or what the message names; everything else \
         continues",
        facts.seen.names.member(number)
    );
    Some(ConditionReason::new("PodNotRunning", message))
}

/// Reports a member that is ready but does not respond to the operator.
pub(super) fn unresponsive_member(facts: &Facts<'_>) -> Option<ConditionReason> {
    let mut members = facts.seen.members.iter();
    let (number, _) = members.find(|(number, seen)| blocks_operator(facts, **number, seen))?;
    let own = if facts.seen.spec.etcd.extra_args.is_empty() {
        String::new()
    } else {
        format!(", or {}", flags_location(facts))
    };
    let message = format!(
        "the pod of member {} is ready, but does not answer the operator. Check what blocks the connection, such as a \
         NetworkPolicy that selects the pod{own}",
        facts.seen.names.member(*number)
    );
    Some(ConditionReason::new("MemberOutOfReach", message))
}

/// Reports a member for which Kubernetes creates no pod.
pub(super) fn missing_pod(facts: &Facts<'_>) -> Option<ConditionReason> {
    let mut members = facts.seen.members.iter();
    let (number, why) = members
        .find_map(|(number, seen)| Some((*number, pod_creation_failure(facts, *number, seen)?)))?;
    let message = format!("member {}: {why}", facts.seen.names.member(number));
    Some(ConditionReason::new("PodNotMade", message))
}

/// Refuses to rewrite a record for another PVC than it was written for: the first PVC may hold data that the second
/// lacks.
pub(super) fn refuse_replaced_volume(
    member: &str,
    seen: &MemberSeen,
    volume_uid: &str,
) -> Option<Verdict> {
    let written = seen.record.as_ref()?.volume_uid.as_ref()?;
    (written != volume_uid).then(|| {
        Verdict::stalled(
            "VolumeReplaced",
            format!(
                "the PVC {member} was replaced while member {member} started for the first time. The first PVC may \
                 hold its data. Restore that PVC, or delete the EtcdCluster with its PVCs and create it again"
            ),
        )
    })
}

/// All members with their peer URLs, in the format of `--initial-cluster`.
fn initial_cluster(facts: &Facts<'_>) -> String {
    let mut members: Vec<String> = Vec::new();
    for member in facts.voters.iter().chain(&facts.learners) {
        let ours = facts
            .member_number(member)
            .map(|number| facts.seen.names.member(number));
        let name = if member.name.is_empty() {
            ours.unwrap_or_else(|| hex(member.id))
        } else {
            member.name.clone()
        };
        members.extend(member.peer_urls.iter().map(|url| format!("{name}={url}")));
    }
    members.sort();
    members.join(",")
}

/// The record with which a member joins. It is valid for one pod and the current member list; another list gives
/// another record ID.
pub(super) fn join_record(facts: &Facts<'_>, number: i64, pod_uid: &str) -> Record {
    let mut join = record(facts, number, Action::Join, Some(pod_uid));
    join.initial_cluster = initial_cluster(facts);
    join.token = facts.seen.names.token();
    let list = Sha256::digest(join.initial_cluster.as_bytes());
    join.record_id.push('-');
    join.record_id.push_str(&::hex::encode(&list[..4]));
    join
}

/// Builds a bootstrap record. Its ID depends only on what distinguishes it, so repeating a write whose response was
/// lost is idempotent.
pub fn record(facts: &Facts<'_>, number: i64, action: Action, pod_uid: Option<&str>) -> Record {
    let names = &facts.seen.names;
    let member = names.member(number);
    let word = match action {
        Action::Hold => "hold",
        Action::New => "new",
        Action::Join => "join",
        Action::Run => "run",
        Action::Restore => "restore",
        Action::ForceNew => "force-new",
    };
    let suffix = pod_uid.map(|uid| format!("-{uid}")).unwrap_or_default();
    Record {
        record_id: format!("{word}-{member}{suffix}"),
        cluster_uid: names.identity.clone(),
        member,
        action,
        member_pod_uid: pod_uid.map(str::to_owned),
        initial_cluster: String::new(),
        token: String::new(),
    }
}
