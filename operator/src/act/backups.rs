//! Executes the steps of backups and restores, with one call each.

use crds::{EtcdBackup, EtcdCluster};
use k8s_openapi::api::{
    apps::v1::Deployment,
    core::v1::{PersistentVolumeClaim, Pod},
    networking::v1::NetworkPolicy,
};
use kube::ResourceExt;
use serde_json::json;

use super::Step;
use crate::{
    Error,
    act::{Executor, Outcome, with_preconditions, write_status},
    desired::Desired,
    etcd::Etcd,
    names::{CLUSTER_ID, COVER, FINAL_BACKUP, RESTORE},
    observe::{Observed, Target},
};

impl<E: Etcd> Executor<'_, E> {
    pub(crate) async fn back_up(
        &self,
        seen: &Observed,
        desired: &Desired<'_>,
        step: &Step,
    ) -> Result<Outcome, Error> {
        let (backups, name) = (&seen.backups, seen.names.archiver());
        // Steps that read `spec.backup` are planned only when it is set.
        let spec = seen.spec.backup.clone().unwrap_or_default();
        let volume = spec.volume.clone().unwrap_or_default();
        match step {
            Step::CreateArchiveVolume => {
                self.create(
                    "PersistentVolumeClaim",
                    seen,
                    desired.archive_volume(&volume)?,
                )
                .await
            }
            Step::ExpandArchiveVolume(target) => {
                let change =
                    json!({ "spec": { "resources": { "requests": { "storage": volume.size } } } });
                self.merge::<PersistentVolumeClaim>(
                    "expand the PVC of the archive",
                    seen,
                    &name,
                    with_preconditions(target, change),
                )
                .await
            }
            Step::WritePolicy if backups.policy.is_none() => {
                self.create("NetworkPolicy", seen, desired.backup_policy()?)
                    .await
            }
            Step::WritePolicy => {
                self.apply("NetworkPolicy", seen, desired.backup_policy()?)
                    .await
            }
            Step::DeletePolicy(target) => {
                self.delete::<NetworkPolicy>("NetworkPolicy", seen, &name, target)
                    .await
            }
            Step::WriteArchiver => {
                let mut archiver =
                    desired.archiver_deployment(&spec, &backups.secrets, seen.spec.hibernated)?;
                let Some((target, _)) = &backups.archiver else {
                    return self.create("Deployment", seen, archiver).await;
                };
                archiver.metadata.uid = Some(target.uid.clone());
                archiver.metadata.resource_version = Some(target.resource_version.clone());
                self.replace("update the archiver", seen, &archiver).await
            }
            Step::DeleteArchiver(target) => {
                self.delete::<Deployment>("Deployment", seen, &name, target)
                    .await
            }
            Step::SetFinalizer(is_set) => {
                let others = backups
                    .finalizers
                    .iter()
                    .map(String::as_str)
                    .filter(|name| *name != FINAL_BACKUP);
                let finalizers: Vec<&str> = others.chain(is_set.then_some(FINAL_BACKUP)).collect();
                let cluster = Target {
                    uid: seen.names.uid.clone(),
                    resource_version: seen.resource_version.clone(),
                };
                let change = with_preconditions(
                    &cluster,
                    json!({ "metadata": { "finalizers": finalizers } }),
                );
                self.merge::<EtcdCluster>(
                    "set the finalizers of the cluster",
                    seen,
                    &seen.names.cluster,
                    change,
                )
                .await
            }
            Step::CheckArchive(pod) => {
                self.create("Pod", seen, desired.archive_check_pod(pod, &spec)?)
                    .await
            }
            Step::StartBackup(pod) => {
                self.create("Pod", seen, desired.backup_pod(pod, &spec)?)
                    .await
            }
            Step::StartRestore {
                member,
                from,
                to,
                keep_users,
            } => {
                let mut pod = desired.restore_pod(*member, from, to, *keep_users)?;
                if let Some(pod) = pod.spec.as_mut().filter(|_| seen.has_wal_volume(*member)) {
                    desired.mount_wal(*member, pod);
                }
                self.create("Pod", seen, pod).await
            }
            Step::DeleteTask(pod, target) => self.delete::<Pod>("Pod", seen, pod, target).await,
            Step::CreateRequest(name, base) => {
                self.create(
                    "EtcdBackup",
                    seen,
                    desired.backup_request(name, base.as_deref())?,
                )
                .await
            }
            Step::DeleteRequest(name, target) => {
                self.delete::<EtcdBackup>("EtcdBackup", seen, name, target)
                    .await
            }
            Step::ReportBackup(backup) => write_status(self.client, self.fence, &**backup).await,
            Step::ReportRestore(restore) => write_status(self.client, self.fence, &**restore).await,
            Step::BeginRestore(member, progress) => {
                let mut claim = desired.data_pvc(*member)?;
                claim
                    .annotations_mut()
                    .insert(RESTORE.to_owned(), json!(progress).to_string());
                self.create("PersistentVolumeClaim", seen, claim).await
            }
            Step::AdvanceRestore(member, target, progress) => {
                let notes = match progress {
                    Some(progress) => json!({ RESTORE: json!(progress).to_string() }),
                    // One write, so that the PVC always identifies the cluster of its data.
                    None => json!({
                        RESTORE: null,
                        CLUSTER_ID: backups.next_cluster_id(),
                        COVER: seen.names.tls_mode().name(),
                    }),
                };
                let change =
                    with_preconditions(target, json!({ "metadata": { "annotations": notes } }));
                self.patch_pvc("record the progress of the restore", seen, *member, change)
                    .await
            }
            Step::ForgetClusterId(member, target) => {
                let change = with_preconditions(
                    target,
                    json!({ "metadata": { "annotations": { CLUSTER_ID: null } } }),
                );
                self.patch_pvc("annotate the PVC of an old member", seen, *member, change)
                    .await
            }
        }
    }
}
