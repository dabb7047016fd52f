//! Executes the steps of backups and restores, with one call each.

use crds::{EtcdBackup, EtcdCluster, backup::Backup};
use k8s_openapi::api::{
    apps::v1::Deployment,
    core::v1::{PersistentVolumeClaim, Pod},
    networking::v1::NetworkPolicy,
};
use kube::ResourceExt;
use planner::{
    backup::Step,
    desired::Desired,
    metadata::ObjectVersion,
    names::{CLUSTER_ID, FINAL_BACKUP, RESTORE, TLS_MODE_ANNOTATION},
    observed::{Observed, backups::Progress},
};
use serde_json::{Value, json};

use crate::{Error, etcd::Etcd};

use super::{
    Executor, Outcome,
    api::{with_preconditions, write_status},
};

impl<E: Etcd> Executor<'_, E> {
    pub(super) async fn execute_backup_step(
        &self,
        observed: &Observed,
        desired: &Desired<'_>,
        step: &Step,
    ) -> Result<Outcome, Error> {
        // Steps that read `spec.backup` are planned only when it is set.
        let spec = observed.spec.backup.clone().unwrap_or_default();
        let volume = spec.volume.clone().unwrap_or_default();
        let archiver = observed.names.archiver();

        match step {
            Step::CreateArchiveVolume => {
                self.create(observed, desired.archive_volume(&volume)?)
                    .await
            }
            Step::ExpandArchiveVolume(target) => {
                let spec = json!({ "resources": { "requests": { "storage": volume.size } } });
                let change = with_preconditions(target, json!({ "spec": spec }));
                let action = "expand the PVC of the archive";
                self.merge::<PersistentVolumeClaim>(action, observed, &archiver, change)
                    .await
            }
            Step::WritePolicy if observed.backups.policy.is_none() => {
                self.create(observed, desired.backup_policy()?).await
            }
            Step::WritePolicy => self.apply(observed, desired.backup_policy()?).await,
            Step::DeletePolicy(target) => {
                self.delete::<NetworkPolicy>(observed, &archiver, target)
                    .await
            }
            Step::WriteArchiver => self.write_archiver(observed, desired, &spec).await,
            Step::DeleteArchiver(target) => {
                self.delete::<Deployment>(observed, &archiver, target).await
            }
            Step::SetFinalizer(is_set) => self.set_finalizer(observed, *is_set).await,
            Step::CheckArchive(pod) => {
                self.create(observed, desired.archive_check_pod(pod, &spec)?)
                    .await
            }
            Step::StartBackup(pod) => self.create(observed, desired.backup_pod(pod, &spec)?).await,
            Step::StartRestore {
                member,
                from,
                to,
                keep_users,
            } => {
                let mut pod = desired.restore_pod(*member, from, to, *keep_users)?;
                if let Some(pod) = pod
                    .spec
                    .as_mut()
                    .filter(|_| observed.has_wal_volume(*member))
                {
                    desired.mount_wal(*member, pod);
                }
                self.create(observed, pod).await
            }
            Step::DeleteTask(pod, target) => self.delete::<Pod>(observed, pod, target).await,
            Step::CreateRequest(name, base) => {
                self.create(observed, desired.backup_request(name, base.as_deref())?)
                    .await
            }
            Step::DeleteRequest(name, target) => {
                self.delete::<EtcdBackup>(observed, name, target).await
            }
            Step::ReportBackup(backup) => write_status(self.client, self.fence, &**backup).await,
            Step::ReportRestore(restore) => write_status(self.client, self.fence, &**restore).await,
            Step::BeginRestore(member, progress) => {
                let mut claim = desired.data_pvc(*member)?;
                claim
                    .annotations_mut()
                    .insert(RESTORE.to_owned(), json!(progress).to_string());
                self.create(observed, claim).await
            }
            Step::AdvanceRestore(member, target, progress) => {
                let annotations = progress_annotations(observed, progress.as_ref());
                let action = "record the progress of the restore";
                self.annotate_pvc(action, observed, *member, target, annotations)
                    .await
            }
            Step::ForgetClusterId(member, target) => {
                let annotations = json!({ CLUSTER_ID: null });
                let action = "annotate the PVC of an old member";
                self.annotate_pvc(action, observed, *member, target, annotations)
                    .await
            }
        }
    }

    async fn write_archiver(
        &self,
        observed: &Observed,
        desired: &Desired<'_>,
        spec: &Backup,
    ) -> Result<Outcome, Error> {
        let backups = &observed.backups;
        let mut archiver =
            desired.archiver_deployment(spec, &backups.secrets, observed.spec.hibernated)?;
        let Some((target, _)) = &backups.archiver else {
            return self.create(observed, archiver).await;
        };
        archiver.metadata.uid = Some(target.uid.clone());
        archiver.metadata.resource_version = Some(target.resource_version.clone());
        self.replace("update the archiver", observed, &archiver)
            .await
    }

    /// Adds or removes the cluster's finalizer for the final backup.
    async fn set_finalizer(&self, observed: &Observed, is_set: bool) -> Result<Outcome, Error> {
        let mut finalizers = observed.backups.finalizers.clone();
        finalizers.retain(|name| name != FINAL_BACKUP);
        finalizers.extend(is_set.then(|| FINAL_BACKUP.to_owned()));

        let cluster = ObjectVersion {
            uid: observed.names.uid.clone(),
            resource_version: observed.resource_version.clone(),
        };
        let change = json!({ "metadata": { "finalizers": finalizers } });
        let change = with_preconditions(&cluster, change);
        let action = "set the finalizers of the cluster";
        self.merge::<EtcdCluster>(action, observed, &observed.names.cluster, change)
            .await
    }
}

/// The annotations of the PVC that a restore fills. Without `progress` the restore is complete.
fn progress_annotations(observed: &Observed, progress: Option<&Progress>) -> Value {
    match progress {
        Some(progress) => json!({ RESTORE: json!(progress).to_string() }),
        // One write, so that the PVC always identifies the cluster of its data.
        None => json!({
            RESTORE: null,
            CLUSTER_ID: observed.backups.next_cluster_id(),
            TLS_MODE_ANNOTATION: observed.names.tls_mode().name(),
        }),
    }
}
