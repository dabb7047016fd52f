//! Executes the steps of backups and restores.

use crds::{EtcdBackup, EtcdCluster, EtcdRestore, backup::Backup, requests::RestorePhase};
use k8s_openapi::api::{
    apps::v1::Deployment,
    core::v1::{PersistentVolumeClaim, Pod},
    networking::v1::NetworkPolicy,
};
use kube::ResourceExt;
use planner::{
    desired::Desired,
    metadata::ObjectVersion,
    names::{
        CLUSTER_ID, COMPLETED_RESTORES, FINAL_BACKUP_FINALIZER, REQUEST_UID, RESTORE,
        TLS_MODE_ANNOTATION,
    },
    observed::{Observed, backups::Progress},
    step::backup::BackupStep as Step,
};
use serde_json::{Value, json};

use super::{
    Executor, Outcome,
    api::{Namespaced, with_preconditions, write_request_status},
};
use crate::{Error, etcd::Etcd};

impl<E: Etcd> Executor<'_, E> {
    #[expect(
        clippy::too_many_lines,
        reason = "in one match, the compiler checks that each step has an arm"
    )]
    pub(super) async fn execute_backup_step(
        &self,
        observed: &Observed,
        desired: &Desired<'_>,
        step: &Step,
    ) -> Result<Outcome, Error> {
        // The defaults are never used: steps that read `spec.backup` are planned only when it is set.
        let spec = observed.spec.backup.clone().unwrap_or_default();
        let volume = spec.volume.clone().unwrap_or_default();
        let archiver_name = observed.names.archiver();

        match step {
            Step::CreateArchiveVolume => {
                self.create(observed, desired.archive_volume(&volume)?)
                    .await
            }
            Step::DeleteArchiveVolume(preconditions) => {
                self.delete::<PersistentVolumeClaim>(observed, &archiver_name, preconditions)
                    .await
            }
            Step::ExpandArchiveVolume(preconditions) => {
                let spec = json!({ "resources": { "requests": { "storage": volume.size } } });
                let change = with_preconditions(preconditions, json!({ "spec": spec }));
                let action = "expand the PVC of the archive";
                self.merge::<PersistentVolumeClaim>(action, observed, &archiver_name, change)
                    .await
            }
            Step::WritePolicy if observed.backups.policy.is_none() => {
                self.create(observed, desired.backup_policy()?).await
            }
            Step::WritePolicy => self.apply(observed, desired.backup_policy()?).await,
            Step::DeletePolicy(preconditions) => {
                self.delete::<NetworkPolicy>(observed, &archiver_name, preconditions)
                    .await
            }
            Step::WriteArchiver => self.write_archiver(observed, desired, &spec).await,
            Step::DeleteArchiver(preconditions) => {
                self.delete::<Deployment>(observed, &archiver_name, preconditions)
                    .await
            }
            Step::SetFinalizer(is_set) => self.set_finalizer(observed, *is_set).await,
            Step::SkipFinalBase(_) => self.set_finalizer(observed, false).await,
            Step::CheckPlacement(pod_name, member) => {
                let pod =
                    desired.placement_pod(pod_name, *member, observed.has_wal_volume(*member))?;
                self.create(observed, pod).await
            }
            Step::CheckArchive(pod_name) => {
                self.create(observed, desired.archive_check_pod(pod_name, &spec)?)
                    .await
            }
            Step::StartBackup(pod_name) => {
                self.create(observed, desired.backup_pod(pod_name, &spec)?)
                    .await
            }
            Step::StartRestore {
                member,
                from,
                keep_users,
                restore_users,
            } => {
                let mut pod = desired.restore_pod(*member, from, *keep_users, *restore_users)?;
                if let Some(pod_spec) = pod.spec.as_mut()
                    && observed.has_wal_volume(*member)
                {
                    desired.mount_wal(*member, pod_spec);
                }
                self.create(observed, pod).await
            }
            Step::CreatePlanVolume(name, request) => {
                let pvc = desired.plan_volume(name, request)?;
                self.create(observed, pvc).await
            }
            Step::StartUndo(pod_name, undo, volume) => {
                let pod = desired.undo_pod(pod_name, &spec, undo, volume.as_deref())?;
                self.create(observed, pod).await
            }
            Step::DeleteTask(pod_name, preconditions) => {
                self.delete::<Pod>(observed, pod_name, preconditions).await
            }
            Step::CreateRequest(name, base) => {
                self.create(observed, desired.backup_request(name, base.as_deref())?)
                    .await
            }
            Step::DeleteRequest(name, preconditions) => {
                self.delete::<EtcdBackup>(observed, name, preconditions)
                    .await
            }
            Step::MarkBackup(name, request) => {
                self.mark::<EtcdBackup>(observed, name, request).await
            }
            Step::MarkRestore(name, request) => {
                self.mark::<EtcdRestore>(observed, name, request).await
            }
            Step::ListRestores(list) => self.list_restores(observed, list).await,
            Step::ReportBackup(backup) => {
                write_request_status(self.client, self.lease_deadline, &**backup).await
            }
            Step::ReportRestore(restore) => {
                write_request_status(self.client, self.lease_deadline, &**restore).await
            }
            Step::BeginRestore(member, progress) => {
                let mut pvc = desired.data_pvc(*member)?;
                pvc.annotations_mut()
                    .insert(RESTORE.to_owned(), json!(progress).to_string());
                self.create(observed, pvc).await
            }
            Step::AdvanceRestore(member, preconditions, progress) => {
                if progress
                    .as_ref()
                    .is_some_and(|next| next.phase == RestorePhase::Stopping && !next.is_bootstrap)
                {
                    self.check_member_is_admitted(observed, desired, *member)
                        .await?;
                }
                let annotations = progress_annotations(observed, progress.as_ref());
                let action = "record the progress of the restore";
                self.annotate_pvc(action, observed, *member, preconditions, annotations)
                    .await
            }
            Step::ForgetClusterId(member, preconditions) => {
                let annotations = json!({ CLUSTER_ID: null });
                let action = "annotate the PVC of an old member";
                self.annotate_pvc(action, observed, *member, preconditions, annotations)
                    .await
            }
        }
    }

    async fn mark<K: Namespaced>(
        &self,
        observed: &Observed,
        name: &str,
        request: &ObjectVersion,
    ) -> Result<Outcome, Error> {
        let change = json!({ "metadata": { "uid": request.uid, "annotations": { REQUEST_UID: request.uid } } });
        self.merge::<K>("annotate the request", observed, name, change)
            .await
    }

    async fn list_restores(&self, observed: &Observed, list: &str) -> Result<Outcome, Error> {
        let names = &observed.names;
        let change = json!({ "metadata": { "uid": names.uid, "annotations": { COMPLETED_RESTORES: list } } });
        self.merge::<EtcdCluster>(
            "record the completed restores",
            observed,
            &names.cluster,
            change,
        )
        .await
    }

    /// Creates or replaces the Deployment of the archiver, which takes the continuous backups.
    async fn write_archiver(
        &self,
        observed: &Observed,
        desired: &Desired<'_>,
        spec: &Backup,
    ) -> Result<Outcome, Error> {
        let backups = &observed.backups;
        let mut deployment =
            desired.archiver_deployment(spec, &backups.secrets, observed.spec.hibernated)?;
        let Some((existing, _)) = &backups.archiver else {
            return self.create(observed, deployment).await;
        };
        deployment.metadata.uid = Some(existing.uid.clone());
        deployment.metadata.resource_version = Some(existing.resource_version.clone());
        self.replace("update the archiver", observed, &deployment)
            .await
    }

    /// Adds (`is_set`) or removes the finalizer that delays the cluster's deletion until its final backup.
    async fn set_finalizer(&self, observed: &Observed, is_set: bool) -> Result<Outcome, Error> {
        let mut finalizers = observed.backups.finalizers.clone();
        finalizers.retain(|name| name != FINAL_BACKUP_FINALIZER);
        if is_set {
            finalizers.push(FINAL_BACKUP_FINALIZER.to_owned());
        }

        let preconditions = ObjectVersion {
            uid: observed.names.uid.clone(),
            resource_version: observed.resource_version.clone(),
        };
        let change = json!({ "metadata": { "finalizers": finalizers } });
        let change = with_preconditions(&preconditions, change);
        let action = "set the finalizers of the cluster";
        self.merge::<EtcdCluster>(action, observed, &observed.names.cluster, change)
            .await
    }
}

/// The annotations of the PVC that a restore fills. `progress` is `None` once the restore is complete.
fn progress_annotations(observed: &Observed, progress: Option<&Progress>) -> Value {
    match progress {
        Some(progress) => json!({ RESTORE: json!(progress).to_string() }),
        // One write removes the restore annotation and sets the cluster ID, so that the PVC always identifies the
        // cluster of its data.
        None => json!({
            RESTORE: null,
            CLUSTER_ID: observed.backups.restored_cluster_id(),
            TLS_MODE_ANNOTATION: observed.names.tls_mode().name(),
        }),
    }
}
