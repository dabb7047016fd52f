//! What Kubernetes has of a member: its StatefulSet, its claim, its record.

use crds::quantity;
use jiff::Timestamp;
use k8s_openapi::{
    api::{
        apps::v1::StatefulSet,
        core::v1::{ConfigMap, PersistentVolumeClaim},
    },
    apimachinery::pkg::{api::resource::Quantity, apis::meta::v1::ObjectMeta},
};
use kube::ResourceExt;
use record::{RECORD_FILE, Record};

use crate::{
    clause,
    desired::{Made, QUOTA},
    etcd::Answer,
    names,
    pki::Cover,
};

use super::{PodSeen, Target, annotation, pod::SERVER};

/// Phase of a claim whose disk is gone for good.
const LOST: &str = "Lost";
/// Phase of a claim to which no disk has come yet.
const PENDING: &str = "Pending";

/// What exists of a member.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Seen {
    /// Its StatefulSet.
    pub set: Option<Set>,
    /// Its claim.
    pub volume: Option<Volume>,
    /// Its record.
    pub record: Option<Written>,
    /// Its pod.
    pub pod: Option<PodSeen>,
    /// What it says of itself; `None` when it was not asked.
    pub answer: Option<Result<Answer, String>>,
    /// Since when its StatefulSet is to have a pod of its template and has none, as far as this operator saw.
    pub podless: Option<Timestamp>,
}

impl Seen {
    /// What the record says, if it can be read.
    pub fn said(&self) -> Option<&Record> {
        self.record.as_ref()?.record.as_ref()
    }

    /// What its next pod is made from, when its StatefulSet is to have one and has none.
    pub fn lacks(&self) -> Option<&Made> {
        let set = self.set.as_ref().filter(|_| self.pod.is_none());
        let set = set.filter(|set| !set.stopped && !set.deleting);
        set.map(|set| &set.made)
    }
}

/// A StatefulSet.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Set {
    /// This version of it.
    pub target: Target,
    /// What its next pod is made from.
    pub made: Made,
    /// Bytes that the database of its next pod may have; `None` where the server decides.
    pub quota: Option<u64>,
    /// Whether its pods are born with the label of those that serve.
    pub serving: bool,
    /// Whether it is told to have no pod.
    pub stopped: bool,
    /// Whether its controller has heard that, and will make no pod any more.
    pub idle: bool,
    /// Whether it is being deleted.
    pub deleting: bool,
}

/// A claim.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Volume {
    /// This version of it.
    pub target: Target,
    /// etcd's cluster ID, in hexadecimal, that was noted on it.
    pub cluster_id: Option<String>,
    /// What the ports of its member take, as was noted on it.
    pub cover: Option<Cover>,
    /// Whether it goes with the cluster.
    pub owned: bool,
    /// Bytes that are asked for.
    pub asked: u64,
    /// Bytes that the spec asked for last.
    pub size: Option<u64>,
    /// Bytes that its disk has, as far as Kubernetes says.
    pub capacity: Option<u64>,
    /// When the operator let it grow last.
    pub grown: Option<Timestamp>,
    /// What Kubernetes says that its disk waits for to grow.
    pub resizing: Option<String>,
    /// Its class.
    pub class: Option<String>,
    /// The class that the spec named when it was made.
    pub named: Option<String>,
    /// Whether no disk has come to it yet.
    pub pending: bool,
    /// Whether it is being deleted.
    pub deleting: bool,
    /// Whether the disk behind it is gone for good.
    pub lost: bool,
    /// By which operation its member left, when it has: the name of its type.
    pub retired_by: Option<String>,
    /// When that was.
    pub retired_at: Option<Timestamp>,
    /// When its member was defragmented last.
    pub defragmented: Option<Timestamp>,
}

impl Volume {
    /// Bytes that it has or is about to have. A volume may be larger than was requested: what a provider has no smaller one
    /// for, or what was there before.
    pub fn bytes(&self) -> u64 {
        self.asked.max(self.capacity.unwrap_or_default())
    }
}

/// A record.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Written {
    /// This version of it.
    pub target: Target,
    /// What it says; `None` when somebody made it unreadable.
    pub record: Option<Record>,
    /// UID of the claim that it was written for.
    pub volume_uid: Option<String>,
}

pub(super) fn set_seen(set: &StatefulSet) -> Set {
    let template = set
        .spec
        .as_ref()
        .and_then(|spec| spec.template.metadata.as_ref());
    let stopped = set
        .spec
        .as_ref()
        .is_some_and(|spec| spec.replicas == Some(0));
    let told = set.status.as_ref();
    let heard = told.and_then(|told| told.observed_generation) >= set.metadata.generation;
    let mut made = Made::read(template.and_then(|metadata| metadata.annotations.as_ref()));
    if made.is_older() {
        made.spec = annotation(&set.metadata, names::SPEC_HASH).unwrap_or_default();
    }
    Set {
        target: Target::of(&set.metadata),
        made,
        quota: quota(set),
        serving: is_serving(template),
        stopped,
        idle: stopped && heard && told.is_some_and(|told| told.replicas == 0),
        deleting: set.metadata.deletion_timestamp.is_some(),
    }
}

/// The quota that the next pod's server is told.
fn quota(set: &StatefulSet) -> Option<u64> {
    let pod = set.spec.as_ref()?.template.spec.as_ref()?;
    let mut containers = pod.containers.iter();
    let server = containers.find(|container| container.name == SERVER)?;
    let mut flags = server.args.iter().flatten();
    let bytes = flags.find_map(|flag| flag.strip_prefix(QUOTA)?.strip_prefix('='))?;
    bytes.parse().ok()
}

pub(crate) fn volume_seen(volume: &PersistentVolumeClaim, cluster_uid: &str) -> Volume {
    let owners = volume
        .metadata
        .owner_references
        .as_deref()
        .unwrap_or_default();
    let spec = volume.spec.as_ref();
    let requests = spec.and_then(|spec| spec.resources.as_ref()?.requests.as_ref());
    let asked = requests.and_then(|requests| requests.get("storage"));
    let told = volume.status.as_ref();
    let phase = told.and_then(|told| told.phase.as_deref());
    let capacity = told.and_then(|told| told.capacity.as_ref()?.get("storage"));
    let conditions = told.and_then(|told| told.conditions.as_deref());
    let mut standing = conditions.unwrap_or_default().iter();
    // The last one is about the last thing that was tried.
    let resizing = standing.rfind(|told| told.status == "True");
    Volume {
        target: Target::of(&volume.metadata),
        cluster_id: annotation(&volume.metadata, names::CLUSTER_ID),
        cover: Cover::read(volume.annotations()),
        owned: owners.iter().any(|owner| owner.uid == cluster_uid),
        asked: asked.and_then(quantity::bytes).unwrap_or_default(),
        size: annotation(&volume.metadata, names::SIZE)
            .and_then(|size| quantity::bytes(&Quantity(size))),
        capacity: capacity.and_then(quantity::bytes),
        grown: annotation(&volume.metadata, names::GROWN).and_then(|at| at.parse().ok()),
        resizing: resizing.map(|told| {
            let message = clause(told.message.as_deref().unwrap_or_default());
            format!("{}: {message}", told.type_)
        }),
        class: spec.and_then(|spec| spec.storage_class_name.clone()),
        named: annotation(&volume.metadata, names::CLASS),
        pending: phase == Some(PENDING),
        deleting: volume.metadata.deletion_timestamp.is_some(),
        lost: phase == Some(LOST),
        retired_by: annotation(&volume.metadata, names::RETIRED_BY),
        retired_at: annotation(&volume.metadata, names::RETIRED).and_then(|at| at.parse().ok()),
        defragmented: annotation(&volume.metadata, names::DEFRAGMENTED)
            .and_then(|at| at.parse().ok()),
    }
}

pub(super) fn record_seen(map: &ConfigMap) -> Written {
    let text = map.data.as_ref().and_then(|data| data.get(RECORD_FILE));
    Written {
        target: Target::of(&map.metadata),
        record: text.and_then(|text| serde_json::from_str(text).ok()),
        volume_uid: annotation(&map.metadata, names::VOLUME_UID),
    }
}

pub(super) fn is_serving(metadata: Option<&ObjectMeta>) -> bool {
    let labels = metadata.and_then(|metadata| metadata.labels.as_ref());
    labels.is_some_and(|labels| {
        labels
            .get(names::SERVING)
            .is_some_and(|value| value == "true")
    })
}
