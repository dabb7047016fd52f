//! A member's Kubernetes objects: its StatefulSet, PVC and bootstrap record.

use contract::{RECORD_FILE, Record};
use crds::quantity;
use jiff::Timestamp;
use k8s_openapi::{
    api::{
        apps::v1::StatefulSet,
        core::v1::{ConfigMap, Container, PersistentVolumeClaim, Pod},
    },
    apimachinery::pkg::api::resource::Quantity,
};
use kube::ResourceExt;

use crate::{
    desired::{QUOTA_FLAG, template::TemplateId},
    etcd::{CallError, StatusReport},
    message::normalize_message,
    metadata::{ObjectVersion, annotation, is_labelled, is_serving},
    names::{
        CLASS_ANNOTATION, CLUSTER_ID, DEFRAGMENTED, EDITED_REVISION, EXPANDED_AT,
        NAMESPACE_ANNOTATION, Names, RETIRED, RETIRED_BY, SIZE_ANNOTATION, TEMPLATE_SINCE, TlsMode,
        VOLUME_UID, WAL_VOLUME, WRITTEN_GENERATION,
    },
    observed::pod::{ObservedPod, SERVER, parse_pod},
};

/// Phase of a PVC whose volume is permanently lost.
const LOST: &str = "Lost";

/// Phase of a PVC that is not bound yet.
const PENDING: &str = "Pending";

/// Label of a pod: the revision of the StatefulSet's template that it was created from.
const REVISION_LABEL: &str = "controller-revision-hash";

/// The retirement reason on the PVCs of old members, if a safety backup of their data was taken before the restore.
pub(crate) const RETIRED_BY_RESTORE: &str = "Restore";

/// The observed state of a member.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ObservedMember {
    /// Its StatefulSet.
    pub stateful_set: Option<ObservedStatefulSet>,
    /// Its PVC.
    pub volume: Option<Volume>,
    /// Its bootstrap record.
    pub record: Option<ObservedRecord>,
    /// Its pod.
    pub pod: Option<ObservedPod>,
    /// Its response to a status request; `None` if it was not called.
    pub response: Option<Result<StatusReport, CallError>>,
    /// Whether it has committed the write of this pass; `None` if it was not asked to.
    pub write: Option<Result<(), CallError>>,
    /// Since when this process has seen its StatefulSet without a pod of the current template.
    pub pod_missing_since: Option<Timestamp>,
}

impl ObservedMember {
    /// The content of its bootstrap record, if that can be parsed.
    pub fn bootstrap_record(&self) -> Option<&Record> {
        self.record.as_ref()?.record.as_ref()
    }

    /// Records its pod, after its StatefulSet. A pod of a hand-edited template is of no spec, and so is outdated.
    pub fn record_pod(&mut self, pod: &Pod) {
        let mut parsed = parse_pod(pod);
        if let Some(set) = &mut self.stateful_set {
            let revision = pod.labels().get(REVISION_LABEL);
            set.edited_revision
                .take_if(|edited| Some(&*edited) != revision);
            if set.edited_revision.is_some() {
                parsed.template.spec_hash.clear();
            }
        }
        self.pod = Some(parsed);
    }

    /// The error with which it has answered the write of this pass.
    pub(crate) fn write_refusal(&self) -> Option<&str> {
        match &self.write {
            Some(Err(CallError::Refused(error))) => Some(error),
            _ => None,
        }
    }

    /// Whether a PVC of it is deleted, and exists only as long as its pod.
    pub fn holds_deleted_volume(&self) -> bool {
        let is_deleted = |volume: &Volume| {
            volume.deleting || volume.wal_volume().is_some_and(|wal| wal.deleting)
        };
        self.volume.as_ref().is_some_and(is_deleted)
            && self
                .pod
                .as_ref()
                .is_some_and(|pod| pod.node.is_some() && !pod.deleting)
    }

    /// The template of its missing pod, if its StatefulSet should have a pod and has none.
    pub fn missing_pod_template(&self) -> Option<&TemplateId> {
        let set = self.stateful_set.as_ref()?;
        let is_pod_missing = self.pod.is_none() && !set.stopped && !set.deleting;
        is_pod_missing.then_some(&set.template)
    }
}

/// A StatefulSet.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ObservedStatefulSet {
    /// UID and resourceVersion, for preconditions.
    pub preconditions: ObjectVersion,
    /// Identifies its pod template.
    pub template: TemplateId,
    /// The database quota in its pod template, in bytes; `None` for the server's default.
    pub quota: Option<u64>,
    /// Whether its pod template has the label that the client Service selects.
    pub serving: bool,
    /// Whether it has no owner, as after a deletion with `--cascade=orphan`.
    pub is_orphaned: bool,
    /// Whether it is scaled to zero.
    pub stopped: bool,
    /// Whether it is scaled to zero and its controller has caught up: it has no pod and will create none.
    pub fully_stopped: bool,
    /// Whether it is being deleted.
    pub deleting: bool,
    /// The repository of the server's image in its pod template.
    pub repository: Option<String>,
    /// When its pod template was written; `None` if that template has held-back settings.
    pub template_updated_at: Option<Timestamp>,
    /// The generation of its spec.
    pub generation: i64,
    /// Whether its spec is what the operator has written.
    pub drift: Drift,
    /// The revision of a hand-edited template that the operator has reverted, unless its pod has another one.
    pub edited_revision: Option<String>,
}

impl ObservedStatefulSet {
    /// Whether a user or a tool has changed its spec.
    pub fn is_edited(&self) -> bool {
        matches!(self.drift, Drift::Edited(_))
    }
}

/// How a StatefulSet relates to the operator's last write. Generations are compared, and not fields, because admission
/// webhooks rewrite what the operator writes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Drift {
    /// It has the generation that this write has produced.
    #[default]
    None,
    /// Its annotation is missing or too high: a backup tool has restored it, or the write has changed nothing.
    Unrecorded,
    /// A user or a tool has changed its spec since. This has the revision of its template, if that may have changed.
    Edited(Option<String>),
}

/// A PVC.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Volume {
    /// UID and resourceVersion, for preconditions.
    pub preconditions: ObjectVersion,
    /// etcd's cluster ID from its annotation, in hexadecimal.
    pub cluster_id: Option<String>,
    /// The TLS mode of its member, from its annotation.
    pub tls_mode: Option<TlsMode>,
    /// The namespace that its data was written in, if that is another one.
    pub moved_from: Option<String>,
    /// Whether it is deleted with the cluster.
    pub owned: bool,
    /// The requested size, in bytes.
    pub requested_bytes: u64,
    /// The size in the EtcdCluster's spec when the PVC was created or last expanded, in bytes.
    pub size: Option<u64>,
    /// The capacity in its status, in bytes.
    pub capacity: Option<u64>,
    /// When it was created.
    pub created_at: Option<Timestamp>,
    /// When the operator last expanded it.
    pub expanded_at: Option<Timestamp>,
    /// The type and message of the PVC's condition that shows what its expansion waits for.
    pub resizing: Option<String>,
    /// Its StorageClass.
    pub class: Option<String>,
    /// The StorageClass in the EtcdCluster's spec when the PVC was created.
    pub spec_class: Option<String>,
    /// Whether it is not bound yet.
    pub pending: bool,
    /// Whether its StorageClass provides a volume only when its pod has a node. It is read only for a Pending PVC.
    pub awaits_pod: bool,
    /// Whether it is being deleted.
    pub deleting: bool,
    /// Whether its volume is permanently lost.
    pub lost: bool,
    /// The type of the operation that removed its member. Such a PVC is called retired.
    pub retired_by: Option<String>,
    /// When it was retired.
    pub retired_at: Option<Timestamp>,
    /// When its member was last defragmented.
    pub defragmented: Option<Timestamp>,
    /// For a data PVC: the state of its member's WAL PVC; `None` if the WAL is on this volume.
    pub wal: Option<Wal>,
}

/// The state of the WAL PVC that belongs to a data PVC.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Wal {
    /// It does not exist.
    Missing,
    /// A PVC with its name belonged to an earlier data PVC, and Kubernetes is about to delete it.
    Stale,
    /// It exists. It counts as `owned` if the data PVC owns it and it has the cluster's labels.
    Present(Box<Volume>),
}

impl Volume {
    /// The WAL PVC that belongs to this data PVC, if it exists.
    pub fn wal_volume(&self) -> Option<&Self> {
        match self.wal.as_ref()? {
            Wal::Present(wal) => Some(wal),
            Wal::Missing | Wal::Stale => None,
        }
    }

    /// Whether this PVC or its WAL PVC is terminating, or has lost its volume.
    pub fn is_lost_or_deleting(&self) -> bool {
        self.deleting || self.lost || self.wal_volume().is_some_and(Self::is_lost_or_deleting)
    }

    /// Whether it needs a WAL PVC that does not exist.
    pub fn lacks_wal(&self) -> bool {
        self.wal.is_some() && self.wal_volume().is_none()
    }

    /// Its current or pending size, in bytes. A volume may be larger than requested: the provider has a minimum size,
    /// or the volume existed before.
    pub fn bytes(&self) -> u64 {
        self.requested_bytes.max(self.capacity.unwrap_or_default())
    }
}

/// The ConfigMap with a bootstrap record.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ObservedRecord {
    /// UID and resourceVersion, for preconditions.
    pub preconditions: ObjectVersion,
    /// Its content; `None` if that cannot be parsed.
    pub record: Option<Record>,
    /// UID of the PVC that it was written for.
    pub volume_uid: Option<String>,
}

/// Parses a member's StatefulSet.
pub fn parse_stateful_set(set: &StatefulSet) -> ObservedStatefulSet {
    let pod_metadata = set
        .spec
        .as_ref()
        .and_then(|spec| spec.template.metadata.as_ref());
    let stopped = set
        .spec
        .as_ref()
        .is_some_and(|spec| spec.replicas == Some(0));
    let status = set.status.as_ref();
    let is_status_current =
        status.and_then(|status| status.observed_generation) >= set.metadata.generation;
    let revision = status.and_then(|status| status.update_revision.as_ref());
    ObservedStatefulSet {
        preconditions: ObjectVersion::of(&set.metadata),
        template: TemplateId::read(pod_metadata.and_then(|metadata| metadata.annotations.as_ref())),
        quota: parse_quota(set),
        is_orphaned: set.owner_references().is_empty(),
        serving: is_serving(pod_metadata),
        stopped,
        fully_stopped: stopped
            && is_status_current
            && status.is_some_and(|status| status.replicas == 0),
        deleting: set.metadata.deletion_timestamp.is_some(),
        repository: parse_repository(set),
        template_updated_at: pod_metadata
            .and_then(|metadata| annotation(metadata, TEMPLATE_SINCE)?.parse().ok()),
        generation: set.metadata.generation.unwrap_or_default(),
        drift: parse_drift(set, revision.filter(|_| is_status_current)),
        // If the revert has led to the same revision, the edit was not one of the template.
        edited_revision: annotation(&set.metadata, EDITED_REVISION)
            .filter(|edited| Some(edited) != revision),
    }
}

/// `revision` is that of the current template, if the StatefulSet controller has reported it.
fn parse_drift(set: &StatefulSet, revision: Option<&String>) -> Drift {
    let spec = set.spec.as_ref();
    let is_scaled_out = spec.and_then(|spec| spec.replicas) > Some(1);
    let strategy = spec.and_then(|spec| spec.update_strategy.as_ref()?.type_.as_deref());
    let written =
        annotation(&set.metadata, WRITTEN_GENERATION).and_then(|text| text.parse::<i64>().ok());
    let generation = set.metadata.generation.unwrap_or_default();
    match written.map(|written| generation.saturating_sub(written)) {
        Some(0) => Drift::None,
        Some(1) if is_scaled_out => Drift::Edited(None),
        Some(1..) => Drift::Edited(revision.cloned()),
        // An edit may have removed the annotation too.
        None if is_scaled_out || strategy != Some("OnDelete") => Drift::Edited(None),
        Some(_) | None => Drift::Unrecorded,
    }
}

/// The server's container in the pod template.
fn server_container(set: &StatefulSet) -> Option<&Container> {
    let pod = set.spec.as_ref()?.template.spec.as_ref()?;
    pod.containers
        .iter()
        .find(|container| container.name == SERVER)
}

/// The server's image in the pod template, without its tag and digest.
fn parse_repository(set: &StatefulSet) -> Option<String> {
    let image = server_container(set)?.image.as_ref()?.split('@').next()?;
    // A colon before a slash begins the port of the registry.
    let tagged = image.rsplit_once(':').filter(|(_, tag)| !tag.contains('/'));
    Some(
        tagged
            .map_or(image, |(repository, _)| repository)
            .to_owned(),
    )
}

/// The database quota in the server's flags in the pod template.
fn parse_quota(set: &StatefulSet) -> Option<u64> {
    let mut flags = server_container(set)?.args.iter().flatten();
    let bytes = flags.find_map(|flag| flag.strip_prefix(QUOTA_FLAG)?.strip_prefix('='))?;
    bytes.parse().ok()
}

/// Parses a PVC. It counts as owned if `owner_uid` is among its owners.
pub fn parse_pvc(pvc: &PersistentVolumeClaim, owner_uid: &str) -> Volume {
    let owners = pvc.metadata.owner_references.as_deref().unwrap_or_default();
    let spec = pvc.spec.as_ref();
    let requests = spec.and_then(|spec| spec.resources.as_ref()?.requests.as_ref());
    let requested = requests.and_then(|requests| requests.get("storage"));
    let status = pvc.status.as_ref();
    let phase = status.and_then(|status| status.phase.as_deref());
    let capacity = status.and_then(|status| status.capacity.as_ref()?.get("storage"));
    let mut conditions = status
        .and_then(|status| status.conditions.as_deref())
        .unwrap_or_default()
        .iter();
    // The last condition describes the latest attempt.
    let resizing = conditions.rfind(|condition| condition.status == "True");

    Volume {
        preconditions: ObjectVersion::of(&pvc.metadata),
        cluster_id: annotation(&pvc.metadata, CLUSTER_ID),
        tls_mode: TlsMode::read(pvc.annotations()),
        moved_from: annotation(&pvc.metadata, NAMESPACE_ANNOTATION)
            .filter(|name| Some(name) != pvc.metadata.namespace.as_ref()),
        owned: owners.iter().any(|owner| owner.uid == owner_uid),
        requested_bytes: requested.and_then(quantity::bytes).unwrap_or_default(),
        size: annotation(&pvc.metadata, SIZE_ANNOTATION)
            .and_then(|size| quantity::bytes(&Quantity(size))),
        capacity: capacity.and_then(quantity::bytes),
        created_at: pvc.metadata.creation_timestamp.as_ref().map(|time| time.0),
        expanded_at: annotation(&pvc.metadata, EXPANDED_AT).and_then(|time| time.parse().ok()),
        resizing: resizing.map(|condition| {
            let message = normalize_message(condition.message.as_deref().unwrap_or_default());
            format!("{}: {message}", condition.type_)
        }),
        class: spec.and_then(|spec| spec.storage_class_name.clone()),
        spec_class: annotation(&pvc.metadata, CLASS_ANNOTATION),
        pending: phase == Some(PENDING),
        awaits_pod: false,
        deleting: pvc.metadata.deletion_timestamp.is_some(),
        lost: phase == Some(LOST),
        retired_by: annotation(&pvc.metadata, RETIRED_BY),
        retired_at: annotation(&pvc.metadata, RETIRED).and_then(|time| time.parse().ok()),
        defragmented: annotation(&pvc.metadata, DEFRAGMENTED).and_then(|time| time.parse().ok()),
        // `find_wal_pvc` determines this from all PVCs.
        wal: None,
    }
}

/// Finds the WAL PVC of a data PVC among the PVCs with the cluster's label; `None` if the WAL is on the data PVC.
pub fn find_wal_pvc(
    data_pvc: &PersistentVolumeClaim,
    all_pvcs: &[PersistentVolumeClaim],
    names: &Names,
) -> Option<Wal> {
    annotation(&data_pvc.metadata, WAL_VOLUME)?;
    let name = names.wal_volume(names.member_number(&data_pvc.name_any())?);
    let Some(pvc) = all_pvcs.iter().find(|pvc| pvc.name_any() == name) else {
        return Some(Wal::Missing);
    };
    let mut wal = parse_pvc(pvc, &data_pvc.uid().unwrap_or_default());
    let is_labelled = is_labelled(&pvc.metadata, names);
    // Another owner means an earlier data PVC with the same name.
    if !wal.owned && !pvc.owner_references().is_empty() {
        return Some(Wal::Stale);
    }
    // A backup tool restores both PVCs without owners, so a WAL PVC without an owner is accepted. The exception is a
    // member that has never started: it must not get the WAL of an earlier cluster.
    let has_started = annotation(&data_pvc.metadata, CLUSTER_ID).is_some();
    if !wal.owned && !is_labelled && !has_started {
        return Some(Wal::Missing);
    }
    // A PVC without the cluster's labels still has to be adopted, so it does not count as owned.
    wal.owned &= is_labelled;
    Some(Wal::Present(Box::new(wal)))
}

/// Parses the ConfigMap with a bootstrap record.
pub fn parse_record(map: &ConfigMap) -> ObservedRecord {
    let text = map.data.as_ref().and_then(|data| data.get(RECORD_FILE));
    ObservedRecord {
        preconditions: ObjectVersion::of(&map.metadata),
        record: text.and_then(|text| serde_json::from_str(text).ok()),
        volume_uid: annotation(&map.metadata, VOLUME_UID),
    }
}
