//! Observes a cluster's backups. For a cluster without backups, nothing is read from the API server.

use std::{collections::BTreeMap, fmt::Debug, time::Duration};

use contract::backup::Report;
use crds::{backup::Backup, requests::RestorePhase};
use k8s_openapi::api::{
    apps::v1::Deployment,
    core::v1::{PersistentVolumeClaim, Pod, Secret},
};
use kube::{Api, Client, Resource, ResourceExt, api::ListParams, core::NamespaceResourceScope};
use planner::{
    bucket::{Bucket, Entries},
    common::Kind,
    desired::{Desired, hash},
    facts::{
        Facts,
        held::{PodKind, held_spec},
    },
    metadata::{ObjectVersion, annotation, is_labelled},
    names::{
        ARCHIVE_VOLUME, ARCHIVER_COMPONENT, BACKUP_OF_LABEL, COMPONENT, DESIRED_HASH_ANNOTATION,
        Names, PLAN_VOLUME, REPOSITORY, RESTORE, TASK_COMPONENT, TEMPLATE_HASH, UNDO_OF_LABEL,
    },
    observed::{
        Observed,
        access::Password,
        backups::{Backups, HeldArchive, PlanVolume, Progress, StagedMember, Task},
        member::{Volume, parse_pvc},
        pod::{lacks_server_image, parse_pod, parse_task_result},
    },
};
use serde::de::DeserializeOwned;
use serde_json::json;

use super::{list, read, with_timeout};
use crate::{Error, etcd::Etcd};

/// Timeout of the request for the archiver's report.
const REPORT_TIMEOUT: Duration = Duration::from_secs(3);

/// If a backup is being restored into this PVC, records it in `observed.backups.staged`. Returns whether to hide the
/// PVC from the planner's other rules, which must not see it until its member is due to start.
pub(crate) fn record_restore_and_should_hide(
    observed: &mut Observed,
    pvc: &PersistentVolumeClaim,
    volume: &Volume,
) -> bool {
    let progress: Option<Progress> = annotation(&pvc.metadata, RESTORE)
        .filter(|_| is_labelled(&pvc.metadata, &observed.names))
        .and_then(|json| serde_json::from_str(&json).ok());
    let member = observed.names.member_number(&pvc.name_any());
    let (Some(member), Some(progress)) = (member, progress) else {
        return false;
    };
    let is_hidden = !matches!(
        progress.phase,
        RestorePhase::Starting | RestorePhase::CuttingOver
    );
    // Keep the highest member number, which belongs to the newest restore. The PVC of an earlier, failed restore may
    // still exist, because it stays terminating for a long time on a failed node.
    if observed
        .backups
        .staged
        .as_ref()
        .is_none_or(|other| other.member < member)
    {
        observed.backups.staged = Some(StagedMember {
            member,
            volume: volume.clone(),
            progress,
        });
    }
    is_hidden
}

/// Records the backup pods among `pods`, and reads the other backup objects.
pub(crate) async fn read_backups(
    client: &Client,
    desired: &Desired<'_>,
    pods: &[Pod],
    observed: &mut Observed,
) -> Result<(), Error> {
    let names = desired.names;

    let backups = &mut observed.backups;
    backups.tasks = pods_of(pods, names, TASK_COMPONENT)
        .map(|pod| {
            (
                pod.name_any(),
                Task {
                    pod: parse_pod(pod),
                    ended: parse_task_result(pod),
                    plan_volume: find_pvc(pod, PLAN_VOLUME),
                    lacks_former_image: lacks_server_image(pod)
                        && annotation(&pod.metadata, REPOSITORY).as_deref()
                            != Some(desired.repository()),
                },
            )
        })
        .collect();

    let is_restoring = backups
        .staged
        .as_ref()
        .is_some_and(|staged| !staged.progress.is_bootstrap);
    let had_backups = observed.status.backup.is_some()
        || pods_of(pods, names, ARCHIVER_COMPONENT).next().is_some();
    // Skip the API calls below for a cluster that does not use backups and has nothing left of them.
    if desired.spec.backup.is_none() && !had_backups && !is_restoring {
        return Ok(());
    }

    let listed = tokio::try_join!(
        list::<Deployment>(client, names, "Deployments"),
        // The EtcdBackups, and then the EtcdRestores.
        list_backups_or_restores(client, names),
        list_backups_or_restores(client, names)
    );
    let deployments;
    (deployments, backups.requests, backups.restores) = match listed {
        // A missing permission (403) or CRD (404) for backups is only reported, so that members are still repaired.
        Err(error) if matches!(error.status_code(), Some(403 | 404)) => {
            backups.unreadable = Some(error.to_string());
            return Ok(());
        }
        listed => listed?,
    };

    if backups
        .restores
        .iter()
        .any(|request| request.is_open() && request.spec.undo.is_some())
    {
        backups.plan_volumes = list_plan_volumes(client, names).await?;
    }

    let deployment = deployments.iter().find(|deployment| {
        deployment.name_any() == names.archiver() && is_labelled(&deployment.metadata, names)
    });
    backups.archiver_repository =
        deployment.and_then(|deployment| annotation(&deployment.metadata, REPOSITORY));
    backups.lacks_image = pods_of(pods, names, ARCHIVER_COMPONENT).any(lacks_server_image);
    let held = held_spec(&Facts::of(observed), PodKind::Backup).map(Box::new);
    let desired = desired.with_held(held.as_deref());

    let backups = &mut observed.backups;
    let mut desired_archiver = Deployment::default();

    if let Some(backup) = &desired.spec.backup {
        let password = observed.root_password.as_ref().filter(|_| !names.uses_tls);
        (backups.secrets, backups.missing_secret) =
            hash_and_check_secrets(client, names, backup, password).await?;
        // A new pod has the new CA for sure, and no connection with an old certificate.
        if names.tls_mode().has_certificates() {
            let pki = &observed.pki;
            let cas = [pki.newest_published_client_ca(), pki.archiver_issuer()];
            backups.secrets = hash(&json!([backups.secrets, cas]));
        }
        desired_archiver =
            desired.archiver_deployment(backup, &backups.secrets, desired.spec.hibernated)?;
    }

    record_archiver(names, deployment, pods, desired_archiver, backups);
    read_archive_volumes(client, pods, observed).await
}

/// Reads the PVC that the spec names for the archive, and each PVC that a running pod mounts as its archive.
async fn read_archive_volumes(
    client: &Client,
    pods: &[Pod],
    observed: &mut Observed,
) -> Result<(), Error> {
    let names = observed.names.clone();
    let spec = observed
        .spec
        .backup
        .as_ref()
        .and_then(|backup| backup.volume.clone());
    let desired = spec
        .as_ref()
        .map(|spec| spec.claim_name.clone().unwrap_or_else(|| names.archiver()));
    let mut holders: BTreeMap<String, Vec<&Pod>> = desired
        .iter()
        .map(|pvc| (pvc.clone(), Vec::new()))
        .collect();
    for pod in pods.iter().filter(|pod| is_labelled(&pod.metadata, &names)) {
        let is_holder = pod.metadata.deletion_timestamp.is_none()
            && pod
                .spec
                .as_ref()
                .is_some_and(|spec| spec.node_name.is_some());
        if let Some(pvc) = find_pvc(pod, ARCHIVE_VOLUME).filter(|_| is_holder) {
            holders.entry(pvc).or_default().push(pod);
        }
    }

    let api: Api<PersistentVolumeClaim> = Api::namespaced(client.clone(), &names.namespace);
    for (name, pods) in holders {
        let pvc = read("read the PVC of the archive", api.get_opt(&name)).await?;
        let is_deleted = pvc
            .as_ref()
            .is_some_and(|pvc| pvc.metadata.deletion_timestamp.is_some());
        if is_deleted && !pods.is_empty() {
            let is_archiver = |pod: &&Pod| {
                pod.labels()
                    .get(COMPONENT)
                    .is_some_and(|label| label == ARCHIVER_COMPONENT)
            };
            observed.backups.held_archive = Some(HeldArchive {
                name: name.clone(),
                is_held_by_archiver: pods.iter().any(is_archiver),
                pods: pods.iter().map(|pod| pod.name_any()).collect(),
            });
        }
        if desired.as_ref() != Some(&name) {
            continue;
        }
        observed.backups.is_archive_missing = is_deleted || pvc.is_none();
        // If the spec gives a size, the operator creates the PVC.
        let is_managed = spec.as_ref().is_some_and(|spec| spec.size.is_some());
        if let Some(pvc) = pvc
            .filter(|pvc| is_managed && pvc.labels().get(BACKUP_OF_LABEL) == Some(&names.cluster))
        {
            observed.backups.volume = Some(parse_pvc(&pvc, &names.uid));
            observed.check_common_metadata(Kind::PersistentVolumeClaim, &pvc.metadata);
        }
    }
    Ok(())
}

/// The PVC that a pod mounts as the volume with this name.
fn find_pvc(pod: &Pod, name: &str) -> Option<String> {
    let volumes = pod.spec.as_ref()?.volumes.as_ref()?;
    let volume = volumes.iter().find(|volume| volume.name == name)?;
    Some(volume.persistent_volume_claim.as_ref()?.claim_name.clone())
}

async fn list_plan_volumes(
    client: &Client,
    names: &Names,
) -> Result<BTreeMap<String, PlanVolume>, Error> {
    let api: Api<PersistentVolumeClaim> = Api::namespaced(client.clone(), &names.namespace);
    let selector = ListParams::default().labels(&format!("{UNDO_OF_LABEL}={}", names.cluster));
    let pvcs = read("list the PVCs of undos", api.list(&selector)).await?;
    let volumes = pvcs.iter().map(|pvc| {
        let Volume {
            pending, deleting, ..
        } = parse_pvc(pvc, &names.uid);
        let pending_since = pvc
            .creation_timestamp()
            .filter(|_| pending)
            .map(|time| time.0);
        (
            pvc.name_any(),
            PlanVolume {
                pending_since,
                deleting,
            },
        )
    });
    Ok(volumes.collect())
}

/// Records the archiver's Deployment, and its pod with the desired template.
fn record_archiver(
    names: &Names,
    deployment: Option<&Deployment>,
    pods: &[Pod],
    desired_archiver: Deployment,
    backups: &mut Backups,
) {
    // Deployments are compared by hash, not by field, because admission webhooks rewrite images and add sidecars.
    let hash_and_replicas = |deployment: &Deployment| {
        (
            annotation(&deployment.metadata, DESIRED_HASH_ANNOTATION),
            deployment.spec.as_ref().and_then(|spec| spec.replicas),
        )
    };
    backups.archiver = deployment.map(|deployment| {
        let is_up_to_date = hash_and_replicas(deployment) == hash_and_replicas(&desired_archiver);
        (ObjectVersion::of(&deployment.metadata), is_up_to_date)
    });

    // Among the pods with the desired template, prefer a ready one, and then the newest.
    let desired_template_hash = desired_archiver
        .spec
        .and_then(|spec| annotation(&spec.template.metadata?, TEMPLATE_HASH));
    let (current_pods, outdated_pods): (Vec<_>, Vec<_>) = pods_of(pods, names, ARCHIVER_COMPONENT)
        .map(parse_pod)
        .filter(|pod| !pod.deleting)
        .partition(|pod| Some(&pod.template.full_hash) == desired_template_hash.as_ref());
    backups.runs_outdated_archiver = outdated_pods.iter().any(|pod| pod.running);
    backups.archiver_pod = current_pods
        .into_iter()
        .max_by_key(|pod| (pod.ready, pod.created));
}

/// The cluster's pods of one component.
fn pods_of<'a>(
    pods: &'a [Pod],
    names: &'a Names,
    component: &'a str,
) -> impl Iterator<Item = &'a Pod> {
    pods.iter().filter(move |pod| {
        is_labelled(&pod.metadata, names)
            && pod
                .labels()
                .get(COMPONENT)
                .is_some_and(|label| label == component)
    })
}

/// Lists the EtcdBackups or EtcdRestores of a cluster, oldest first.
async fn list_backups_or_restores<K>(client: &Client, names: &Names) -> Result<Vec<K>, Error>
where
    K: Resource<DynamicType = (), Scope = NamespaceResourceScope>
        + Clone
        + DeserializeOwned
        + Debug,
{
    let api: Api<K> = Api::namespaced(client.clone(), &names.namespace);
    let selector = ListParams::default().fields(&format!("spec.cluster={}", names.cluster));
    let mut items = read(&format!("list {}s", K::kind(&())), api.list(&selector))
        .await?
        .items;
    items.sort_by_key(|item| item.creation_timestamp());
    Ok(items)
}

/// Returns a hash of the Secrets that the spec names, and a message if a Secret or an entry is missing.
async fn hash_and_check_secrets(
    client: &Client,
    names: &Names,
    backup: &Backup,
    root_password: Option<&Password>,
) -> Result<(String, Option<String>), Error> {
    let api: Api<Secret> = Api::namespaced(client.clone(), &names.namespace);
    let bucket = Bucket::of_backup(backup);
    // The hash is public, so the cluster's UID is added as a salt.
    let mut contents = vec![json!(names.label_uid)];
    contents.extend(root_password.map(|password| json!(password.0)));
    let mut missing_message = None;
    // (reference to a Secret, the entries that it must have)
    let mut references = vec![(
        backup.encryption_key_secret_ref.as_ref(),
        Entries::File("key"),
    )];
    if let Some(bucket) = &bucket {
        references.push((bucket.credentials_secret.as_ref(), bucket.credentials));
        references.push((bucket.ca_secret.as_ref(), Entries::File("ca.crt")));
    }
    for former in &backup.former_encryption_key_secret_refs {
        references.push((Some(former), Entries::File("key")));
    }

    for (secret, entries) in references {
        let Some(secret) = secret else { continue };
        let found = read("read a Secret of spec.backup", api.get_opt(&secret.name)).await?;
        let data = found.and_then(|found| found.data).unwrap_or_default();
        if let Some(key) = entries.find_missing(|key| data.contains_key(key)) {
            missing_message = Some(format!(
                "create the Secret {} with the entry {key}: spec.backup names it",
                secret.name
            ));
        }
        contents.push(json!(data));
    }
    Ok((hash(&json!(contents)), missing_message))
}

/// Fetches the archiver's report, if its pod is ready and responds.
pub(crate) async fn fetch_archiver_report<E: Etcd>(
    etcd: &E,
    observed: &Observed,
) -> Option<Report> {
    let pod = observed
        .backups
        .archiver_pod
        .as_ref()
        .filter(|pod| pod.ready)?;
    with_timeout(etcd.backup_report(pod.ip.as_ref()?, REPORT_TIMEOUT))
        .await
        .ok()
}
