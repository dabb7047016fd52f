//! A member's Kubernetes objects: its StatefulSet, PVC and bootstrap record.

use contract::{RECORD_FILE, Record};
use crds::quantity;
use jiff::Timestamp;
use k8s_openapi::{
    api::{
        apps::v1::StatefulSet,
        core::v1::{ConfigMap, PersistentVolumeClaim},
    },
    apimachinery::pkg::api::resource::Quantity,
};
use kube::ResourceExt;

use crate::etcd::CallError;
use crate::{
    desired::{QUOTA_FLAG, TemplateId},
    etcd::StatusReport,
    message::normalize_message,
    metadata::{ObjectVersion, annotation, is_labelled, is_serving},
    names::{
        CLASS_ANNOTATION, CLUSTER_ID, DEFRAGMENTED, EXPANDED_AT, NAMESPACE_ANNOTATION, Names,
        RETIRED, RETIRED_BY, SIZE_ANNOTATION, TlsMode, VOLUME_UID, WAL_VOLUME,
    },
    observed::pod::{ObservedPod, SERVER},
};

/// Phase of a PVC whose volume is permanently lost.
const LOST: &str = "Lost";

/// Phase of a PVC that is not bound yet.
const PENDING: &str = "Pending";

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
    /// Since when this process has seen its StatefulSet without a pod of the current template.
    pub pod_missing_since: Option<Timestamp>,
}

impl ObservedMember {
    /// The content of its bootstrap record, if that can be parsed.
    pub fn bootstrap_record(&self) -> Option<&Record> {
        self.record.as_ref()?.record.as_ref()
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
    }
}

/// The database quota in the server's flags in the pod template.
fn parse_quota(set: &StatefulSet) -> Option<u64> {
    let pod = set.spec.as_ref()?.template.spec.as_ref()?;
    let mut containers = pod.containers.iter();
    let server = containers.find(|container| container.name == SERVER)?;
    let mut flags = server.args.iter().flatten();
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
