//! How a member begins: its objects, its record, and the very first one of a cluster.

use std::time::Duration;

use crds::{cluster::AntiAffinity, status::OperationType};
use record::{Action, Record};
use sha2::{Digest, Sha256};

use crate::{names::REPLACE, observe::Seen};

use super::{
    Because, Facts, Step, Verdict, hex,
    leave::is_cordoned,
    operation::after,
    repair::{flags, is_given_room, undone},
    roll::{shuts_out, unmade},
    storage::{cramped, is_outdated},
};

/// How long a pod may wait for a node before somebody is told: one may be on its way.
const ROOM: Duration = Duration::from_secs(300);
/// What the scheduler says of nodes on which other pods keep one out.
const ANTI_AFFINITY: &str = "anti-affinity";
/// How long a pod may be in trouble on its node before somebody is told: a registry may be away, and tools that
/// wait for a cluster give up when they read it.
const TROUBLE: Duration = Duration::from_secs(180);

/// Record, claim, StatefulSet, in this order: no pod may ever see a disk without a record.
pub(super) fn parts(facts: &Facts<'_>, number: i64) -> Option<Step> {
    let nothing = Seen::default();
    let seen = facts.seen.members.get(&number).unwrap_or(&nothing);
    if let Some(step) = anew(facts, number, seen) {
        return Some(step);
    }
    if seen.set.is_some() {
        return None;
    }
    // What it would be made with ends all writes, or does not hold its data.
    if cramped(facts).is_some() {
        return Some(Step::Wait);
    }
    let Some(said) = seen.said() else {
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
        None if said.action == Action::Hold => Step::CreateVolume(number),
        // Its disk is lost: no empty one takes its place.
        None => Step::Wait,
        // The next one has its name.
        Some(volume) if volume.deleting && volume.pending => Step::Wait,
        // Its certificates come as soon as a CA can sign them.
        Some(_) if !facts.certified(number) => Step::Wait,
        Some(_) => Step::CreateSet(number),
    })
}

/// Takes away the claim of a member that could not begin, since no disk came to it, when the spec asks for
/// another one now. First what would make pods for it: they would wait for the next claim as for this one,
/// and a claim that has a pod is there until that ends. A disk that comes meanwhile changes the claim, and
/// the API server refuses to delete another version than was seen.
fn anew(facts: &Facts<'_>, member: i64, seen: &Seen) -> Option<Step> {
    let volume = seen.volume.as_ref()?;
    let held = seen.said()?.action == Action::Hold && facts.listed(member).is_none();
    if !held || !is_outdated(facts, volume) {
        return None;
    }
    Some(match &seen.set {
        Some(set) if set.deleting => Step::Wait,
        Some(set) => Step::DeleteSet {
            member,
            set: set.target.clone(),
        },
        None if volume.deleting => Step::Wait,
        None => Step::DeleteVolume {
            member,
            volume: volume.target.clone(),
        },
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
        let settled = facts.seen.members.get(&number).and_then(Seen::said);
        return if settled.is_some_and(|record| record.action == Action::Run) {
            None
        } else {
            working(Step::Wait, "waiting until the new cluster is healthy")
        };
    }
    if let Some(step) = parts(facts, number) {
        return working(step, "creating the first member");
    }
    let seen = facts.seen.members.get(&number)?;
    let Some(pod) = seen.pod.as_ref().filter(|pod| !pod.deleting) else {
        return working(Step::Wait, "waiting for its pod");
    };
    let armed = seen.said().filter(|record| record.action == Action::New);
    if armed.is_some_and(|record| record.member_pod_uid.as_ref() == Some(&pod.target.uid)) {
        return working(Step::Wait, "founding the cluster");
    }
    let volume = seen.volume.as_ref()?;
    // Until it comes the spec may ask for another one, for which this record would not be renewed.
    if volume.pending {
        return working(Step::Wait, "waiting for its volume");
    }
    if let Some(refused) = other_disk(&member, seen, &volume.target.uid) {
        return Some(refused);
    }
    // A record that says more than this was written for a cluster that exists.
    let founds =
        matches!(seen.said(), Some(record) if matches!(record.action, Action::Hold | Action::New));
    // Neither does a disk that was of one, though others that are left may name another.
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
        "creating the cluster with its pod",
    )
}

/// What the scheduler says of a pod that no node has taken for long.
fn homeless<'a>(facts: &Facts<'a>, number: i64) -> Option<&'a str> {
    let pod = facts.seen.members.get(&number)?.pod.as_ref();
    let pod = pod.filter(|pod| !pod.deleting && pod.node.is_none())?;
    let late = after(pod.since?, ROOM) <= facts.seen.now;
    pod.trouble.as_deref().filter(|_| late)
}

/// Whether no node has taken a pod for long since on some of them other members keep it out.
pub(super) fn is_crowded_out(facts: &Facts<'_>, number: i64) -> bool {
    homeless(facts, number).is_some_and(|trouble| trouble.contains(ANTI_AFFINITY))
}

/// That a node is cordoned, and a member cannot be evicted from it as long as another one is not ready: whoever drains it
/// waits for ever. That other one may have stood there as well, and wait for the node itself.
pub(super) fn undrained(facts: &Facts<'_>) -> Option<Because> {
    let (seen, names) = (facts.seen, &facts.seen.names);
    let is_ready = |seen: &Seen| {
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
            .told(*number)
            .and_then(|told| told.down_since.as_ref());
        down.is_some_and(|down| after(down.0, ROOM) <= seen.now)
    };
    let missing = facts.voting().find(is_late)?;
    let (member, missing) = (names.member(*number), names.member(missing));
    let message = format!(
        "node {} is cordoned, but member {member} cannot be evicted: {missing} is not ready, and the remaining members \
         would have no quorum. Bring {missing} back, uncordon the node, or replace {missing} on another node: 'kubectl \
         -n {} annotate etcd {} --overwrite {REPLACE}={missing}'",
        stays.pod.as_ref()?.node.as_ref()?,
        names.namespace,
        names.cluster,
    );
    Some(Because::new("DrainBlocked", message))
}

/// Who has to act for a pod that no node takes: nothing waits for it but its own member, so that nothing else
/// would tell.
pub(super) fn unscheduled(facts: &Facts<'_>) -> Option<Because> {
    let mut waiting = facts.seen.members.keys().filter_map(|number| {
        let trouble = homeless(facts, *number)?;
        (!is_given_room(facts, *number)).then_some((*number, trouble))
    });
    let (number, trouble) = waiting.next()?;
    let member = facts.seen.names.member(number);
    let required = facts.seen.spec.pod.anti_affinity == AntiAffinity::Required;
    let operation = facts.seen.status.operation.as_ref();
    let succeeds = operation.is_some_and(|operation| {
        operation.r#type == OperationType::Replace && operation.partner == Some(number)
    });
    if required && succeeds && is_crowded_out(facts, number) {
        let message = format!(
            "the pod of member {member} is {trouble}. It needs a node without another member, since \
             spec.pod.antiAffinity is Required: add a node, or set spec.pod.antiAffinity to Preferred. The operator \
             does the rest"
        );
        return Some(Because::new("PodUnschedulable", message));
    }
    // Were another one restarted, this pod could take its place on its node.
    let rest = if facts.seen.list.is_some() && !facts.votes(number) {
        let undone = undone(facts, number);
        let undone =
            undone.unwrap_or_else(|| format!("set spec.replicas back to {}", facts.voters.len()));
        format!("until then changes of the spec are not rolled out. To roll them out now, {undone}")
    } else {
        "everything else continues".to_owned()
    };
    let message = format!(
        "the pod of member {member} is {trouble}. Free resources for it, or correct spec.pod or spec.storage; \
         {rest}"
    );
    Some(Because::new("PodUnschedulable", message))
}

/// The same of a pod that stands on a node and does not run there, as without its image. Who is replaced for what
/// its server says, or since its node is away, needs nobody.
pub(super) fn unstarted(facts: &Facts<'_>) -> Option<Because> {
    let members = facts.seen.members.iter();
    let mut waiting = members.filter_map(|(number, seen)| {
        let pod = seen
            .pod
            .as_ref()
            .filter(|pod| !pod.deleting && !pod.ready)?;
        let trouble = pod.trouble.as_ref().filter(|_| pod.node.is_some())?;
        let helped = pod.refused.is_some() || facts.away(*number).is_some();
        let late = after(pod.since?, TROUBLE) <= facts.seen.now;
        (late && !helped).then_some((*number, trouble))
    });
    let (number, trouble) = waiting.next()?;
    let message = format!(
        "the pod of member {} does not run: {trouble}. Correct the spec, or what the message names; everything else \
         continues",
        facts.seen.names.member(number)
    );
    Some(Because::new("PodNotRunning", message))
}

/// The same of a member that lets in everybody but the operator.
pub(super) fn unreached(facts: &Facts<'_>) -> Option<Because> {
    let mut members = facts.seen.members.iter();
    let (number, _) = members.find(|(number, seen)| shuts_out(facts, **number, seen))?;
    let own = if facts.seen.spec.etcd.extra_args.is_empty() {
        String::new()
    } else {
        format!(", or {}", flags(facts))
    };
    let message = format!(
        "the pod of member {} is ready, but does not answer the operator. Check what blocks the connection, such as a \
         NetworkPolicy that selects the pod{own}",
        facts.seen.names.member(*number)
    );
    Some(Because::new("MemberOutOfReach", message))
}

/// The same of a pod that Kubernetes does not make.
pub(super) fn podless(facts: &Facts<'_>) -> Option<Because> {
    let mut members = facts.seen.members.iter();
    let (number, why) =
        members.find_map(|(number, seen)| Some((*number, unmade(facts, *number, seen)?)))?;
    let message = format!("member {}: {why}", facts.seen.names.member(number));
    Some(Because::new("PodNotMade", message))
}

/// A record that was written for one disk is never renewed for another: the first may hold what the
/// second lacks.
pub(super) fn other_disk(member: &str, seen: &Seen, volume_uid: &str) -> Option<Verdict> {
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

/// All members with their URLs, as `--initial-cluster` has them.
fn initial_cluster(facts: &Facts<'_>) -> String {
    let mut members: Vec<String> = Vec::new();
    for member in facts.voters.iter().chain(&facts.learners) {
        let ours = facts
            .number(member)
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

/// The record by which a member joins: for one pod, and for the list as it is now. With another list
/// it is another record.
pub(super) fn join_record(facts: &Facts<'_>, number: i64, pod_uid: &str) -> Record {
    let mut join = record(facts, number, Action::Join, Some(pod_uid));
    join.initial_cluster = initial_cluster(facts);
    join.token = facts.seen.names.token();
    let list = Sha256::digest(join.initial_cluster.as_bytes());
    join.record_id.push('-');
    join.record_id.push_str(&::hex::encode(&list[..4]));
    join
}

/// A record. Its ID says all that makes it another: a write whose answer was lost is the same again.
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
