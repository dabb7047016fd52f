//! Executes the steps for a member's data PVC and WAL PVC.

use jiff::Timestamp;
use k8s_openapi::{
    api::core::v1::PersistentVolumeClaim, apimachinery::pkg::api::resource::Quantity,
};
use planner::{
    desired::Desired,
    metadata::ObjectVersion,
    names::{
        CLUSTER_ID, CLUSTER_UID, EXPANDED_AT, IDENTITY_ANNOTATION, NAMESPACE_ANNOTATION, RETIRED,
        RETIRED_BY, SIZE_ANNOTATION, TLS_MODE_ANNOTATION,
    },
    observed::Observed,
    step::{VolumeStep, WalStep},
};
use serde_json::{Value, json};

use super::{Executor, Outcome, api::with_preconditions};
use crate::{Error, etcd::Etcd};

impl<E: Etcd> Executor<'_, E> {
    /// Executes a step for a member's data PVC.
    pub(super) async fn change_data_volume(
        &self,
        observed: &Observed,
        desired: &Desired<'_>,
        step: &VolumeStep,
    ) -> Result<Outcome, Error> {
        let names = &observed.names;
        match step {
            VolumeStep::CreateVolume(member) => {
                self.create(observed, desired.data_pvc(*member)?).await
            }
            VolumeStep::NoteCluster {
                member,
                cluster_id,
                volume,
            } => {
                let annotations = json!({
                    CLUSTER_ID: cluster_id,
                    NAMESPACE_ANNOTATION: names.namespace,
                    TLS_MODE_ANNOTATION: names.tls_mode().name(),
                });
                let action = "annotate the PVC with the cluster ID";
                self.annotate_pvc(action, observed, *member, volume, annotations)
                    .await
            }
            VolumeStep::AdoptVolume {
                name,
                identity,
                volume,
            } => {
                let change = json!({ "metadata": {
                    "labels": { CLUSTER_UID: names.label_uid },
                    "annotations": { IDENTITY_ANNOTATION: identity },
                } });
                let change = with_preconditions(volume, change);
                self.merge::<PersistentVolumeClaim>("adopt the PVC", observed, name, change)
                    .await
            }
            VolumeStep::GrowVolume { member, volume } => {
                let change = expansion_patch(&observed.spec.storage.size, observed.now, volume);
                self.patch_pvc("expand the PVC", observed, *member, change)
                    .await
            }
            VolumeStep::OwnVolume {
                member,
                owned,
                volume,
            } => {
                // With an owner reference the PVC is deleted together with the cluster.
                let owners = if *owned {
                    vec![desired.owner()]
                } else {
                    Vec::new()
                };
                let change = json!({ "metadata": { "ownerReferences": owners } });
                let action = "change the PVC's owner reference";
                self.patch_pvc(
                    action,
                    observed,
                    *member,
                    with_preconditions(volume, change),
                )
                .await
            }
            VolumeStep::RetireVolume { member, volume, by } => {
                let annotations = json!({ RETIRED: observed.now.to_string(), RETIRED_BY: by });
                let action = "mark the PVC as retired";
                self.annotate_pvc(action, observed, *member, volume, annotations)
                    .await
            }
            VolumeStep::ReinstateVolume { member, volume } => {
                let annotations = json!({ RETIRED: null, RETIRED_BY: null });
                self.annotate_pvc(
                    "take the retired PVC back",
                    observed,
                    *member,
                    volume,
                    annotations,
                )
                .await
            }
            VolumeStep::DeleteVolume { member, volume } => {
                self.delete::<PersistentVolumeClaim>(observed, &names.member(*member), volume)
                    .await
            }
        }
    }

    /// Executes a step for a member's WAL PVC.
    pub(super) async fn change_wal_volume(
        &self,
        observed: &Observed,
        desired: &Desired<'_>,
        member: i64,
        step: &WalStep,
    ) -> Result<Outcome, Error> {
        let name = observed.names.wal_volume(member);
        let (action, change) = match step {
            WalStep::Create(data_pvc_uid) => {
                let pvc = desired.wal_volume(member, data_pvc_uid)?;
                return self.create(observed, pvc).await;
            }
            WalStep::Delete(volume) => {
                return self
                    .delete::<PersistentVolumeClaim>(observed, &name, volume)
                    .await;
            }
            WalStep::Adopt(data_pvc_uid, volume) => {
                let change = json!({ "metadata": {
                    "labels": { CLUSTER_UID: observed.names.label_uid },
                    "ownerReferences": [desired.wal_owner(member, data_pvc_uid)],
                } });
                ("adopt the WAL PVC", with_preconditions(volume, change))
            }
            WalStep::Grow(volume) => {
                let size = observed.spec.storage.wal.clone().unwrap_or_default().size;
                (
                    "expand the WAL PVC",
                    expansion_patch(&size, observed.now, volume),
                )
            }
        };
        self.merge::<PersistentVolumeClaim>(action, observed, &name, change)
            .await
    }

    /// Sends a merge patch for a member's data PVC.
    pub(crate) async fn patch_pvc(
        &self,
        action: &str,
        observed: &Observed,
        member: i64,
        change: Value,
    ) -> Result<Outcome, Error> {
        let name = observed.names.member(member);
        self.merge::<PersistentVolumeClaim>(action, observed, &name, change)
            .await
    }

    /// Merges annotations into a member's data PVC, provided that it still has the observed version.
    pub(super) async fn annotate_pvc(
        &self,
        action: &str,
        observed: &Observed,
        member: i64,
        preconditions: &ObjectVersion,
        annotations: Value,
    ) -> Result<Outcome, Error> {
        let change = json!({ "metadata": { "annotations": annotations } });
        self.patch_pvc(
            action,
            observed,
            member,
            with_preconditions(preconditions, change),
        )
        .await
    }
}

/// The patch that expands a PVC.
fn expansion_patch(size: &Quantity, now: Timestamp, preconditions: &ObjectVersion) -> Value {
    let change = json!({
        "metadata": { "annotations": { SIZE_ANNOTATION: size, EXPANDED_AT: now.to_string() } },
        "spec": { "resources": { "requests": { "storage": size } } },
    });
    with_preconditions(preconditions, change)
}
