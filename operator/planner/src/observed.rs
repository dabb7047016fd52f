//! The observed state of a cluster, and how it is parsed from Kubernetes objects.

pub mod access;
pub mod backups;
pub mod certificates;
pub mod member;
pub mod migration;
pub mod pod;
pub mod requests;
mod responses;
mod site;

use std::{
    borrow::Cow,
    collections::{BTreeMap, BTreeSet},
};

use crds::{EtcdCluster, EtcdClusterSpec, EtcdClusterStatus, status::LogEntry};
use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};
use kube::Resource;
use proto::cairnpb::SiteStatus;

use self::{
    backups::Backups,
    member::{ObservedMember, Volume},
};
use crate::{
    Settings,
    common::{Common, Kind, Relabel},
    desired::template::TemplateId,
    etcd::{Alarm, Hash, Member},
    message::Reason,
    metadata::{ObjectVersion, annotation, is_adopted_orphan, is_labelled},
    names::{self, Names},
    observed::{access::Password, migration::ObservedMigration},
    pki::Pki,
    schedule::Maintenance,
    versions,
};

/// The observed state of a cluster: the input of the planner.
#[derive(Clone, Debug)]
pub struct Observed {
    /// The cluster's names.
    pub names: Names,
    /// The cluster's spec.
    pub spec: EtcdClusterSpec,
    /// The stored status, which is also the operator's persistent state.
    pub status: EtcdClusterStatus,
    /// Generation of the spec.
    pub generation: Option<i64>,
    /// The resourceVersion of the EtcdCluster that spec and status were read from.
    pub resource_version: String,
    /// Whether the object is being deleted.
    pub deleting: bool,
    /// The object's annotations. Some request one-time actions.
    pub annotations: BTreeMap<String, String>,
    /// The time of the observation.
    pub now: Timestamp,
    /// The state of the maintenance windows.
    pub maintenance: Maintenance,
    /// The operator's settings.
    pub settings: Settings,
    /// Identifies the desired pod template.
    pub template: TemplateId,
    /// The hash of the settings that a new member gets, if those of `template` are held back.
    pub held_spec_hash: Option<String>,
    /// Members that a user has asked to stop, by the fence annotation.
    pub fenced: BTreeSet<i64>,
    /// Hash of the whole spec.
    pub spec_hash: String,
    /// The observed state of each member, by its number.
    pub members: BTreeMap<i64, ObservedMember>,
    /// PVCs of members that have left, by member number.
    pub retired: BTreeMap<i64, Volume>,
    /// Objects that have the cluster's label but do not belong to it.
    pub foreign: Vec<Foreign>,
    /// The first object whose common labels or annotations differ from the spec.
    pub relabel: Option<Relabel>,
    /// Whether the headless Service matches the desired state; `None` if it is missing.
    pub peer_service: Option<bool>,
    /// Whether the client Service matches the desired state; `None` if it is missing.
    pub client_service: Option<bool>,
    /// Whether the client Service exists, and has the selector of the serving members.
    pub does_service_select_members: bool,
    /// The PodDisruptionBudget.
    pub budget: Option<Budget>,
    /// The members' NetworkPolicy.
    pub network_policy: Option<Policy>,
    /// etcd's member list, if a quorum returned it.
    pub member_list: Option<Vec<Member>>,
    /// Whether a StorageClass allows volume expansion, for the classes of PVCs that are too small.
    pub expandable_classes: BTreeMap<String, bool>,
    /// The nodes of the leader, of members that are not ready, and of members that may have to leave.
    pub nodes: BTreeMap<String, ObservedNode>,
    /// Members whose replacement a user has requested.
    pub members_to_replace: BTreeSet<i64>,
    /// Whether authentication is enabled. It is queried only when the spec switches TLS off.
    pub is_auth_enabled: Option<bool>,
    /// The active alarms.
    pub alarms: Vec<Alarm>,
    /// Hashes of members' keys, while a CORRUPT alarm is active.
    pub hashes: BTreeMap<i64, Hash>,
    /// Whether members are still computing those hashes.
    pub is_hashing: bool,
    /// Whether the history has been compacted to the revision in `status.reclaimed`, or without an alarm to that in
    /// `status.nextCompaction`; `None` if that is unknown.
    pub compacted: Option<bool>,
    /// The cluster's certificates.
    pub pki: Pki,
    /// Its backups and restores.
    pub backups: Backups,
    /// The etcd that it replaces.
    pub migration: Box<ObservedMigration>,
    /// The roles that members report, if the cluster may be one of two sites.
    pub sites: BTreeMap<i64, SiteStatus>,
    /// The password in `spec.auth.rootPasswordSecretRef`, if that entry exists.
    pub root_password: Option<Password>,
    /// The last step that failed in this operator process.
    pub failure: Option<Failure>,
    /// Failed steps that no other step depends on, by step name. They are retried with a backoff.
    pub deferred: BTreeMap<Cow<'static, str>, DeferredStep>,
    /// The last log entry that this process saw on a member while there was a quorum. No decision depends on it.
    pub last_seen: Option<LogEntry>,
    /// Since when the recent plans of this process wait, by the key of each wait. `None` before its first plan.
    pub waits: Option<BTreeMap<String, Timestamp>>,
}

/// The last failed step. It is only reported; no decision depends on it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Failure {
    /// The step's name.
    pub step: String,
    /// The reason, in one word.
    pub reason: String,
    /// The error message.
    pub message: String,
    /// The number of consecutive failures.
    pub attempts: i64,
}

/// A failed step that is retried later, while other steps continue. A new operator process retries it at once.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DeferredStep {
    /// The number of consecutive failures.
    pub attempts: u32,
    /// When it is retried.
    pub until: Timestamp,
    /// The error message.
    pub message: String,
    /// The reason in one word, if the step will keep failing until a user acts.
    pub refused: Option<Reason>,
}

/// An object that has the cluster's label but does not belong to it.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Foreign {
    /// Kind of the object.
    pub kind: &'static str,
    /// Its name.
    pub name: String,
    /// The cluster UID in its label.
    pub cluster_uid: String,
    /// For a PVC: the cluster UID that is recorded in its data.
    pub identity: String,
    /// For a PVC: etcd's ID of the cluster whose data it holds.
    pub cluster_id: Option<String>,
    /// Whether Kubernetes will delete it: it is terminating, or an earlier cluster with this name owned it.
    pub will_be_deleted: bool,
    /// UID and resourceVersion, for preconditions.
    pub preconditions: ObjectVersion,
}

/// The observed PodDisruptionBudget.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Budget {
    /// Its `minAvailable`.
    pub min_available: i32,
    /// Whether its other fields match the desired state.
    pub is_up_to_date: bool,
    /// UID and resourceVersion, for preconditions.
    pub preconditions: ObjectVersion,
}

/// An observed NetworkPolicy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Policy {
    /// Whether it matches the desired state.
    pub is_up_to_date: bool,
    /// UID and resourceVersion, for preconditions.
    pub preconditions: ObjectVersion,
}

impl Observed {
    /// Whether the cluster has a quorum. Only then is the member list known.
    pub(crate) fn has_quorum(&self) -> bool {
        self.member_list.is_some()
    }
    /// Whether a member should be stopped: it is fenced, or the cluster is hibernated or from another namespace.
    pub fn should_stop(&self, number: i64) -> bool {
        self.should_hibernate()
            || self.fenced.contains(&number)
            || self.original_namespace().is_some()
    }

    /// Hibernation waits until no data would end with a pod.
    pub(crate) fn should_hibernate(&self) -> bool {
        self.spec.hibernated
            && !self
                .members
                .values()
                .any(ObservedMember::holds_deleted_volume)
    }

    /// The server versions that members run now or will run next: those of their pods and of their StatefulSets.
    pub fn versions(&self) -> impl Iterator<Item = &str> {
        self.members
            .values()
            .flat_map(|member| {
                let set_template = member.stateful_set.iter().map(|set| &set.template);
                set_template.chain(member.pod.iter().map(|pod| &pod.template))
            })
            .map(|template| template.version.as_str())
            .filter(|version| !version.is_empty())
    }

    /// Whether a member, or one that a restore prepares, has a PVC for its WAL.
    pub fn has_wal_volume(&self, number: i64) -> bool {
        let staged = self
            .backups
            .staged
            .as_ref()
            .filter(|staged| staged.member == number);
        let member_volume = self
            .members
            .get(&number)
            .and_then(|member| member.volume.as_ref());
        let volume = member_volume.or(staged.map(|staged| &staged.volume));
        volume.is_some_and(|volume| volume.wal.is_some())
    }

    /// The desired server version: that in the status; if the status was lost, the highest that members run; for a new
    /// cluster, the operator's own.
    pub fn version(&self) -> String {
        let stored = self.status.version.as_deref();
        let stored_or_running = stored.or_else(|| versions::highest_version(self.versions()));
        stored_or_running
            .unwrap_or(&self.settings.version)
            .to_owned()
    }

    /// Sets `self.relabel` if this object's common labels or annotations need a patch. Only the first such object is
    /// recorded.
    pub fn check_common_metadata(&mut self, kind: Kind, metadata: &ObjectMeta) {
        if self.relabel.is_some() || metadata.deletion_timestamp.is_some() {
            return;
        }
        let name = metadata.name.clone().unwrap_or_default();
        let patch = Common::of_object(&self.spec, &self.names, kind, &name).patch_for(metadata);
        self.relabel = patch.map(|patch| Relabel { kind, name, patch });
    }

    /// Whether this cluster owns an object. If not, records the object as foreign.
    pub fn is_owned(&mut self, kind: &'static str, metadata: &ObjectMeta) -> bool {
        let owners = metadata.owner_references.as_deref().unwrap_or_default();
        let is_owned = owners.iter().any(|owner| owner.uid == self.names.uid)
            || is_adopted_orphan(metadata, &self.names);
        if !is_owned {
            self.record_foreign(kind, metadata);
        }
        is_owned
    }

    /// Records an object that has the cluster's label but does not belong to it, if its name conflicts with ours.
    fn record_foreign(&mut self, kind: &'static str, metadata: &ObjectMeta) {
        let name = metadata.name.clone().unwrap_or_default();
        // An object is no conflict unless the cluster needs its name.
        if !self.names.is_reserved(&name) {
            return;
        }
        let labels = metadata.labels.as_ref();
        let uid = labels.and_then(|labels| labels.get(names::CLUSTER_UID));
        let cluster_uid = uid.cloned().unwrap_or_default();
        let identity = annotation(metadata, names::IDENTITY_ANNOTATION);
        // Only one EtcdCluster can have this name at a time, so another owner with the name is a deleted predecessor.
        let is_earlier_cluster = |owner: &OwnerReference| {
            owner.kind == EtcdCluster::kind(&()) && owner.name == self.names.cluster
        };
        let owners = metadata.owner_references.as_deref().unwrap_or_default();
        let is_orphaned = !owners.is_empty() && owners.iter().all(is_earlier_cluster);
        self.foreign.push(Foreign {
            kind,
            name,
            // Only an adopted PVC has the annotation. Any other holds the data of the cluster in its label.
            identity: identity.unwrap_or_else(|| cluster_uid.clone()),
            cluster_uid,
            cluster_id: annotation(metadata, names::CLUSTER_ID),
            will_be_deleted: is_orphaned || metadata.deletion_timestamp.is_some(),
            preconditions: ObjectVersion::of(metadata),
        });
    }

    /// The member that an object is named after, if this cluster owns it. If not, records the object as foreign.
    pub fn member_if_owned(
        &mut self,
        kind: &'static str,
        metadata: &ObjectMeta,
    ) -> Option<&mut ObservedMember> {
        if self.is_owned(kind, metadata) {
            self.member_or_insert(metadata)
        } else {
            None
        }
    }

    /// Like [`Self::member_if_owned`], for an object that is identified by the cluster's UID in its label, not by an
    /// owner reference.
    pub fn member_if_labelled(
        &mut self,
        kind: &'static str,
        metadata: &ObjectMeta,
    ) -> Option<&mut ObservedMember> {
        if is_labelled(metadata, &self.names) {
            return self.member_or_insert(metadata);
        }
        self.record_foreign(kind, metadata);
        None
    }

    /// The entry of the member that an object is named after. It is created if it does not exist yet.
    fn member_or_insert(&mut self, metadata: &ObjectMeta) -> Option<&mut ObservedMember> {
        let number = self.names.member_number(metadata.name.as_deref()?)?;
        Some(self.members.entry(number).or_default())
    }
}

/// A node that a member runs on.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ObservedNode {
    /// Whether the Node object no longer exists.
    pub gone: bool,
    /// Whether its condition `Ready` is true.
    pub ready: bool,
    /// The last transition time of that condition.
    pub since: Option<Timestamp>,
    /// Whether it is cordoned or has the taint of an autoscaler, which usually precedes a drain.
    pub cordoned: bool,
    /// Its zone.
    pub zone: Option<String>,
}
