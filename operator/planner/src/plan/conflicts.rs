//! Foreign objects that have the cluster's names, and the adoption of PVCs.

use crate::{
    names::{ADOPT, CLUSTER_UID},
    observed::{Foreign, member::ObservedMember},
};

use super::{Facts, Step, Verdict, recover::may_have_data};

/// The kinds of all objects of a cluster except its PVCs, for `kubectl delete`.
const KINDS: &str = "statefulset,service,configmap,secret,poddisruptionbudget,networkpolicy";

/// Whether a member has a pod, or may have had one.
fn is_deployed(member: &ObservedMember) -> bool {
    member.set.is_some() || member.pod.is_some() || may_have_data(member)
}

/// Whether the cluster has an ID and deployed members, rather than only PVCs that it may adopt.
fn has_deployed_members(facts: &Facts<'_>) -> bool {
    facts.cluster_id.is_some() && facts.observed.members.values().any(is_deployed)
}

/// Whether it is known if the cluster uses TLS. For an adopted cluster that is known once its PVCs are adopted.
pub(super) fn is_tls_mode_known(facts: &Facts<'_>) -> bool {
    facts.observed.foreign.is_empty() || has_deployed_members(facts)
}

/// Foreign objects whose names the cluster needs. A deployed cluster needs only the names of its members and shared
/// objects. If a user restores another PVC beside them, the step that needs its name reports the conflict, if there
/// ever is one.
fn conflicting_objects<'a>(facts: &Facts<'a>) -> impl Iterator<Item = &'a Foreign> {
    let names = &facts.observed.names;
    let members = &facts.observed.members;
    let is_free = |other: &Foreign| {
        let number = names
            .member_number(&other.name)
            .or_else(|| names.number_of_certificates(&other.name));
        number.is_some_and(|number| !members.get(&number).is_some_and(is_deployed))
    };
    let runs = has_deployed_members(facts);
    facts
        .observed
        .foreign
        .iter()
        .filter(move |other| !(runs && is_free(other)))
}

/// Whether it is a PVC of an earlier cluster with this name.
fn is_earlier_volume(other: &Foreign) -> bool {
    other.kind == "PersistentVolumeClaim" && !other.cluster_uid.is_empty()
}

/// Handles objects that have the cluster's names but do not belong to it. Only PVCs are ever adopted, and only when an
/// annotation requests it.
pub(super) fn resolve_conflicts(facts: &Facts<'_>) -> Option<Verdict> {
    if let Some(terminating) = conflicting_objects(facts).find(|other| other.will_be_deleted) {
        let message = format!(
            "waiting until {} {} of an earlier cluster with this name is deleted",
            terminating.kind, terminating.name
        );
        return Some(Verdict::working(Step::Wait, "AwaitingRemoval", message));
    }
    if let Some(other) = conflicting_objects(facts).find(|other| !is_earlier_volume(other)) {
        return Some(report_conflict(facts, other));
    }
    if let Some(adopted) = adopt_volume(facts) {
        return Some(adopted);
    }
    let volumes: Vec<&Foreign> = conflicting_objects(facts).collect();
    let uid = &volumes.first()?.cluster_uid;
    let names: Vec<&str> = volumes.iter().map(|volume| volume.name.as_str()).collect();
    Some(Verdict::stalled(
        "AdoptionRequired",
        format!(
            "the PVCs {} hold the data of an earlier cluster with this name (UID {uid}). They were not changed. To use \
             their data, annotate this cluster with {ADOPT}={uid}. Otherwise delete them, or give this cluster another \
             name",
            names.join(", "),
        ),
    ))
}

/// Reports a conflict that only a user can resolve.
fn report_conflict(facts: &Facts<'_>, other: &Foreign) -> Verdict {
    let kind = other.kind;
    let name = &other.name;
    let uid = &other.cluster_uid;
    let names = &facts.observed.names;
    // If the object has this cluster's UID label, a deletion by label would delete the cluster itself.
    let message = if uid.is_empty() || *uid == names.uid {
        format!(
            "{kind} {name} has a name that this cluster needs, but does not belong to it. It was not changed. Delete \
             or rename it, or give this cluster another name"
        )
    } else {
        format!(
            "{kind} {name} belongs to an earlier cluster with this name (UID {uid}), whose members may still run. \
             'kubectl -n {} delete {KINDS} -l {CLUSTER_UID}={uid}' stops them and deletes everything except their \
             volumes. Or give this cluster another name",
            names.namespace
        )
    };
    Verdict::stalled("NameConflict", message)
}

/// Adopts the next PVC, if an annotation requests it. Members are created only when all PVCs are adopted, because each
/// finds the others by the member list on its volume.
fn adopt_volume(facts: &Facts<'_>) -> Option<Verdict> {
    let observed = facts.observed;
    let requested_uid = observed
        .annotations
        .get(ADOPT)
        .filter(|uid| !uid.is_empty())?;
    let mut foreign = observed.foreign.iter();
    let claim = foreign.find(|other| {
        is_earlier_volume(other) && !other.will_be_deleted && other.cluster_uid == *requested_uid
    })?;
    let is_same_cluster = |id: &String| facts.cluster_id.as_ref().is_none_or(|known| known == id);
    if !claim.cluster_id.iter().all(is_same_cluster) {
        return None;
    }
    let step = Step::AdoptVolume {
        name: claim.name.clone(),
        identity: claim.identity.clone(),
        volume: claim.preconditions.clone(),
    };
    let message = format!("adopting the PVC {}", claim.name);
    Some(Verdict::working(step, "Adopting", message))
}
