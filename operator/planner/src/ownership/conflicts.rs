//! Foreign objects, which have names that the cluster needs but do not belong to it, and the adoption of PVCs.

use crds::backup::ExistingBackupPolicy;

use crate::{
    facts::{
        Facts,
        ownership::{conflicting_objects, existing_backup_policy, has_deployed_members, is_new},
    },
    message::{Reason, remedy::Remedy, stall::Stall},
    names::{ADOPT, CLUSTER_UID, HAS_DATA},
    observed::Foreign,
    step::{Step, VolumeStep, verdict::Verdict, wait::Awaited},
};

/// The kinds of all objects of a cluster except its PVCs, for `kubectl delete`.
const KINDS_TO_DELETE: &str =
    "statefulset,service,configmap,secret,poddisruptionbudget,networkpolicy,deployment";

/// Whether the cluster's TLS mode is known. It is unknown while the cluster may yet adopt PVCs.
pub(crate) fn is_tls_mode_known(facts: &Facts<'_>) -> bool {
    facts.observed.foreign.is_empty() && await_volumes(facts).is_none()
        || has_deployed_members(facts)
}

/// Whether a foreign object is a PVC of an earlier cluster with this name.
fn is_pvc_of_earlier_cluster(object: &Foreign) -> bool {
    object.kind == "PersistentVolumeClaim" && !object.cluster_uid.is_empty()
}

/// Handles objects that have the cluster's names but do not belong to it. If only PVCs are left, it adopts them
/// when an annotation requests it. With other objects, the observation has taken over their label.
pub(crate) fn resolve_conflicts(facts: &Facts<'_>) -> Option<Verdict> {
    if let Some(terminating) = conflicting_objects(facts).find(|object| object.will_be_deleted) {
        // No wait ends the pod of an orphaned member.
        let is_holder = |set: &&Foreign| {
            set.kind == "StatefulSet" && set.name == terminating.name && !set.will_be_deleted
        };
        if is_pvc_of_earlier_cluster(terminating)
            && let Some(set) = conflicting_objects(facts).find(is_holder)
        {
            let mut stall = report_conflict(facts, set);
            stall.reason = Reason::VolumesTerminating;
            stall.cause = format!(
                "the PVC {} is being deleted, and its data ends with its pod. {}",
                set.name, stall.cause
            );
            return Some(stall.into());
        }
        let message = format!(
            "waiting until {} {} of an earlier cluster with this name is deleted",
            terminating.kind, terminating.name
        );
        return Some(Verdict::wait(
            Awaited::Removal(terminating.kind, terminating.name.clone()),
            Reason::AwaitingRemoval,
            message,
        ));
    }
    if let Some(object) =
        conflicting_objects(facts).find(|object| !is_pvc_of_earlier_cluster(object))
    {
        return Some(report_conflict(facts, object).into());
    }
    if let Some(adoption) = adopt_volume(facts) {
        return Some(adoption);
    }
    let volumes: Vec<&Foreign> = conflicting_objects(facts).collect();
    let uid = &volumes.first()?.cluster_uid;
    let pvc_names: Vec<&str> = volumes.iter().map(|volume| volume.name.as_str()).collect();
    let cause = format!(
        "the PVCs {} hold the data of an earlier cluster with this name (UID {uid}). They were not changed",
        pvc_names.join(", "),
    );
    let stall = Stall::choice(
        Reason::AdoptionRequired,
        cause,
        "To use their data",
        Remedy::Annotate(ADOPT, uid.clone()),
    );
    Some(
        stall
            .in_case("Otherwise", Remedy::elsewhere("delete them"))
            .or(Remedy::Rename)
            .into(),
    )
}

/// Reports a conflict that only a user can resolve.
fn report_conflict(facts: &Facts<'_>, object: &Foreign) -> Stall {
    let kind = object.kind;
    let name = &object.name;
    let uid = &object.cluster_uid;
    let names = &facts.observed.names;
    // Suggest a deletion by label only for another cluster's UID. With this cluster's UID it would delete this cluster.
    let stall = if uid.is_empty() || *uid == names.label_uid {
        let cause = format!(
            "{kind} {name} has a name that this cluster needs, but does not belong to it. It was not changed"
        );
        Stall::new(
            Reason::NameConflict,
            cause,
            Remedy::elsewhere("delete that object"),
        )
    } else if facts.observed.members.is_empty()
        && facts.observed.annotations.get(ADOPT) != Some(uid)
    {
        let cause = format!(
            "{kind} {name} belongs to an earlier cluster with this name, as after the restore of a namespace"
        );
        let case = "To continue with its data, members and CAs";
        Stall::choice(
            Reason::NameConflict,
            cause,
            case,
            Remedy::Annotate(ADOPT, uid.clone()),
        )
    } else {
        let cause = format!(
            "{kind} {name} belongs to an earlier cluster with this name (UID {uid}), whose members may still run"
        );
        let case = "To stop them, and delete their CAs and all else but their volumes";
        Stall::choice(
            Reason::NameConflict,
            cause,
            case,
            Remedy::Delete(format!("{KINDS_TO_DELETE} -l {CLUSTER_UID}={uid}")),
        )
    };
    stall.or(Remedy::Rename)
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
    let pvc = foreign.find(|object| {
        is_pvc_of_earlier_cluster(object)
            && !object.will_be_deleted
            && object.cluster_uid == *requested_uid
    })?;
    // PVCs of different etcd clusters are never mixed. The caller reports one that stays unadopted.
    let is_same_cluster = |id: &String| facts.cluster_id.as_ref().is_none_or(|known| known == id);
    if !pvc.cluster_id.iter().all(is_same_cluster) {
        return None;
    }
    let step = Step::Volume(VolumeStep::AdoptVolume {
        name: pvc.name.clone(),
        identity: pvc.identity.clone(),
        volume: pvc.preconditions.clone(),
    });
    let message = format!("adopting the PVC {}", pvc.name);
    Some(Verdict::working(step, Reason::Adopting, message))
}

/// Keeps the copy of an EtcdCluster from starting empty, and from taking the names of objects that are yet to be restored.
pub(crate) fn await_volumes(facts: &Facts<'_>) -> Option<Verdict> {
    let names = &facts.observed.names;
    let has_bucket = facts
        .observed
        .spec
        .backup
        .as_ref()
        .is_some_and(|backup| backup.volume.is_none());
    let restores_itself =
        has_bucket && existing_backup_policy(facts) == ExistingBackupPolicy::Restore;
    if !is_new(facts)
        || restores_itself
        || facts.observed.annotations.get(HAS_DATA) != Some(&names.cluster)
    {
        return None;
    }
    let cause = "this is the copy of a cluster that had data, and its PVCs are missing";
    let stall = Stall::new(Reason::VolumesMissing, cause, Remedy::RestoreVolumes);
    let stall = stall.in_case(
        "To create a new cluster as the spec says",
        Remedy::RemoveAnnotation(HAS_DATA),
    );
    Some(match facts.observed.spec.backup {
        Some(_) => stall.note("It then offers to start from its backup").into(),
        None => stall.into(),
    })
}
