//! Observes everything that a plan depends on. Each pass reads it again.
//!
//! Nothing comes from a watch cache: a list that lags behind our own write would cause a member to be created twice.
//!
//! This file orders the reads. `objects.rs` records the objects with the cluster's label in [`Observed`], `statuses.rs`
//! queries the members, and the other submodules read backups, certificates, nodes and the source of a migration.

mod backups;
mod certificates;
mod migration;
mod nodes;
mod objects;
mod statuses;

use std::{
    collections::{BTreeMap, BTreeSet},
    future::Future,
    time::Duration,
};

use contract::backup::TAKE_ARCHIVE;
use crds::{EtcdCluster, quantity};
use futures::future::join4;
use jiff::Timestamp;
use k8s_openapi::{
    api::{core::v1::Secret, storage::v1::StorageClass},
    apimachinery::pkg::apis::meta::v1::ObjectMeta,
};
use kube::{Api, Client, ResourceExt, api::ListParams};
use mtls::connect::ConnectionSettings;
use planner::{
    Settings,
    desired::{Desired, TemplateId},
    etcd::CallError,
    facts::{
        Facts,
        held::{PodKind, held_spec},
    },
    metadata::annotation,
    names::{self, Names},
    observed::{
        Failure, Observed,
        access::Password,
        backups::Backups,
        certificates::text,
        member::{Volume, Wal},
    },
    pki::Pki,
    schedule::Maintenance,
};
use serde::de::DeserializeOwned;

use crate::{Error, etcd::Etcd};

/// Timeout of a read.
const READ_TIMEOUT: Duration = Duration::from_secs(15);
/// The restart annotation is truncated to this number of characters before it is copied to pods.
const MAX_RESTART_CHARS: usize = 64;

/// Observes one cluster. Returns `None` if the EtcdCluster does not exist. `failure` is the failure of the last
/// executed step, which is passed on to the planner.
///
/// # Errors
/// A request to the API server failed. Members that do not respond are recorded in the result instead.
pub async fn observe<E: Etcd>(
    client: &Client,
    etcd: &E,
    settings: &Settings,
    now: Timestamp,
    (namespace, name): (&str, &str),
    failure: Option<Failure>,
) -> Result<Option<Observed>, Error> {
    let api: Api<EtcdCluster> = Api::namespaced(client.clone(), namespace);
    let Some(mut cluster) = read("read the EtcdCluster", api.get_opt(name)).await? else {
        return Ok(None);
    };

    let (objects, non_member_pods) = objects::list_objects(client, &cluster).await?;
    let names = objects.names(&cluster);
    objects.keep_former_default_size(&mut cluster, &names);
    let restart: Option<String> = annotation(&cluster.metadata, names::RESTART)
        .map(|text| text.chars().take(MAX_RESTART_CHARS).collect());
    // `version` and `requests` are placeholders until the cluster's objects have been read.
    let mut desired = Desired {
        names: &names,
        spec: &cluster.spec,
        version: "",
        restart: restart.as_deref(),
        takes_archive: cluster.annotations().get(TAKE_ARCHIVE).map(String::as_str),
        requests: None,
        settings,
    };
    let mut observed = observe_cluster_object(&cluster, &desired, now, failure);
    objects.record(&desired, &mut observed)?;
    if objects.orphan(&names).is_some() {
        // A deletion with --cascade=orphan may have begun since the first read. With an owner, the object would go too.
        let current = read("read the EtcdCluster", api.get_opt(name)).await?;
        observed.deleting |= current.is_none_or(|current| {
            current.uid() != cluster.uid() || current.metadata.deletion_timestamp.is_some()
        });
    }
    drop(objects);

    // Complete `desired`: the TLS mode, the version and the resource requests depend on the objects that were just
    // read.
    let names_with_tls_mode = observed.names.clone();
    let version = observed.version();
    let requests = observed.status.requests.clone();
    desired.names = &names_with_tls_mode;
    desired.version = &version;
    desired.requests = requests.as_ref();
    observed.template = desired.template_id();

    certificates::read_external_certificates(client, &mut observed).await?;
    read_root_password(client, &mut observed).await?;
    observed.held_spec_hash = held_spec(&Facts::of(&observed), PodKind::Member)
        .map(|held| desired.with_held(Some(&held)).template_id().spec_hash);
    Box::pin(backups::read_backups(
        client,
        &desired,
        &non_member_pods,
        &mut observed,
    ))
    .await?;
    read_storage_classes(client, &mut observed).await?;
    read_binding_modes(client, &mut observed).await?;
    nodes::read_relevant_nodes(client, &mut observed).await?;

    let etcd = etcd.for_cluster(&ConnectionSettings::for_cluster(&observed));
    Box::pin(migration::read_migration(client, &etcd, &mut observed)).await?;
    query_members_and_archiver(&etcd, &mut observed).await;
    Ok(Some(observed))
}

/// The part of the observation that comes from the EtcdCluster alone.
fn observe_cluster_object(
    cluster: &EtcdCluster,
    desired: &Desired<'_>,
    now: Timestamp,
    failure: Option<Failure>,
) -> Observed {
    let metadata = &cluster.metadata;
    let mut pki = Pki::default();
    pki.record_annotations(metadata);

    Observed {
        names: desired.names.clone(),
        spec: cluster.spec.clone(),
        status: cluster.status.clone().unwrap_or_default(),
        generation: metadata.generation,
        resource_version: cluster.resource_version().unwrap_or_default(),
        deleting: metadata.deletion_timestamp.is_some(),
        annotations: cluster.annotations().clone(),
        now,
        maintenance: Maintenance::of(&cluster.spec.maintenance_windows, now),
        settings: desired.settings.clone(),
        fenced: annotated_members(metadata, names::FENCE, desired.names),
        members_to_replace: annotated_members(metadata, names::REPLACE, desired.names),
        spec_hash: desired.spec_hash(),
        pki,
        backups: Backups {
            finalizers: cluster.finalizers().to_vec(),
            created: cluster.creation_timestamp().map(|time| time.0),
            deleted: metadata.deletion_timestamp.as_ref().map(|time| time.0),
            ..Backups::default()
        },
        failure,

        // `observe` fills in the remaining fields from later reads.
        template: TemplateId::default(),
        held_spec_hash: None,
        members: BTreeMap::new(),
        migration: Box::default(),
        sites: BTreeMap::new(),
        root_password: None,
        foreign: Vec::new(),
        relabel: None,
        peer_service: None,
        client_service: None,
        does_service_select_members: false,
        budget: None,
        network_policy: None,
        member_list: None,
        retired: BTreeMap::new(),
        expandable_classes: BTreeMap::new(),
        nodes: BTreeMap::new(),
        is_auth_enabled: None,
        alarms: Vec::new(),
        hashes: BTreeMap::new(),
        is_hashing: false,
        compacted: None,
        deferred: BTreeMap::new(),
        last_seen: None,
        waits: None,
    }
}

/// Queries all members and the archiver in parallel. Then asks the voters for the member list and the alarms.
async fn query_members_and_archiver<E: Etcd>(etcd: &E, observed: &mut Observed) {
    let (member_statuses, presented_certificates, connected_clients, archiver_report) = join4(
        statuses::fetch_statuses(etcd, observed),
        certificates::fetch_presented_certificates(etcd, observed),
        Box::pin(certificates::fetch_connected_clients(etcd, observed)),
        backups::fetch_archiver_report(etcd, observed),
    )
    .await;
    observed.pki.connected = connected_clients;
    observed.backups.report = archiver_report;
    observed.pki.record_presented(presented_certificates);
    statuses::query_cluster(etcd, observed, member_statuses).await;
}

/// Runs a read request to the API server with a timeout. `action` describes it in the error.
pub(crate) async fn read<T>(
    action: &str,
    request: impl Future<Output = kube::Result<T>>,
) -> Result<T, Error> {
    match tokio::time::timeout(READ_TIMEOUT, request).await {
        Ok(response) => response.map_err(|source| Error::Api {
            action: action.to_owned(),
            source: Box::new(source),
        }),
        Err(_) => Err(Error::Timeout(action.to_owned())),
    }
}

/// Lists the objects of one kind that have the cluster's label. `plural_kind` names the kind in the error.
pub(crate) async fn list<K>(
    client: &Client,
    names: &Names,
    plural_kind: &str,
) -> Result<Vec<K>, Error>
where
    K: kube::Resource<DynamicType = (), Scope = kube::core::NamespaceResourceScope>
        + Clone
        + DeserializeOwned
        + std::fmt::Debug,
{
    let api: Api<K> = Api::namespaced(client.clone(), &names.namespace);
    let selector = ListParams::default().labels(&names.selector());
    Ok(read(&format!("list {plural_kind}"), api.list(&selector))
        .await?
        .items)
}

/// The numbers of the members whose names an annotation lists, separated by commas.
fn annotated_members(metadata: &ObjectMeta, key: &str, names: &Names) -> BTreeSet<i64> {
    let annotated = annotation(metadata, key).unwrap_or_default();
    let members = annotated.split(',').map(str::trim);
    members
        .filter_map(|member| names.parse_member_name(member))
        .collect()
}

async fn read_root_password(client: &Client, observed: &mut Observed) -> Result<(), Error> {
    let Some(entry) = observed.spec.root_password() else {
        return Ok(());
    };
    let api: Api<Secret> = Api::namespaced(client.clone(), &observed.names.namespace);
    let secret = read("read the password of root", api.get_opt(&entry.name)).await?;
    let password = secret.map(|secret| text(&secret.data.unwrap_or_default(), &entry.key));
    observed.root_password = password
        .filter(|password| !password.is_empty())
        .map(Password);
    Ok(())
}

/// Records for each PVC that is smaller than the spec whether its StorageClass allows volume expansion.
async fn read_storage_classes(client: &Client, observed: &mut Observed) -> Result<(), Error> {
    let desired_bytes = quantity::bytes(&observed.spec.storage.size).unwrap_or_default();
    // An operator that is limited to namespaces has no permission to read StorageClasses.
    if !observed.settings.watches_all_namespaces {
        return Ok(());
    }
    let volumes = observed
        .members
        .values()
        .filter_map(|member| member.volume.as_ref());
    let wal = observed.spec.storage.wal.as_ref();
    let desired_wal_bytes = wal.and_then(|wal| quantity::bytes(&wal.size));
    let small_wals = volumes
        .clone()
        .filter_map(Volume::wal_volume)
        .filter(|wal| wal.bytes() < desired_wal_bytes.unwrap_or_default());
    let too_small = volumes
        .filter(|volume| volume.bytes() < desired_bytes)
        .chain(small_wals);
    let classes: Vec<String> = too_small
        .filter_map(|volume| volume.class.clone())
        .collect();

    for class in classes {
        if observed.expandable_classes.contains_key(&class) {
            continue;
        }
        let api: Api<StorageClass> = Api::all(client.clone());
        let found = read("read the StorageClass", api.get_opt(&class)).await?;
        let is_expandable = found
            .and_then(|found| found.allow_volume_expansion)
            .unwrap_or_default();
        observed.expandable_classes.insert(class, is_expandable);
    }
    Ok(())
}

/// Records for each Pending PVC of a pod without a node whether it only waits for that node.
async fn read_binding_modes(client: &Client, observed: &mut Observed) -> Result<(), Error> {
    let volumes = observed
        .members
        .values()
        .filter_map(|member| member.volume.as_ref());
    let bound = volumes
        .flat_map(|data| [Some(data), data.wal_volume()])
        .flatten()
        .filter(|volume| !volume.pending);
    let working_classes: BTreeSet<String> =
        bound.filter_map(|volume| volume.class.clone()).collect();
    let may_read_classes = observed.settings.watches_all_namespaces;
    let awaits_pod = async |volume: &Volume| {
        let Some(class) = volume.class.as_ref().filter(|_| volume.pending) else {
            return Ok(false);
        };
        if !may_read_classes {
            return Ok(working_classes.contains(class));
        }
        let api: Api<StorageClass> = Api::all(client.clone());
        let found = read("read the StorageClass", api.get_opt(class)).await?;
        let mode = found.and_then(|found| found.volume_binding_mode);
        Ok::<_, Error>(mode.as_deref() == Some("WaitForFirstConsumer"))
    };

    let unscheduled = observed
        .members
        .values_mut()
        .filter(|member| member.pod.as_ref().is_some_and(|pod| pod.node.is_none()));
    let volumes: Vec<&mut Volume> = unscheduled
        .filter_map(|member| member.volume.as_mut())
        .collect();
    for data in volumes {
        data.awaits_pod = awaits_pod(data).await?;
        if let Some(Wal::Present(wal)) = &mut data.wal {
            wal.awaits_pod = awaits_pod(wal).await?;
        }
    }
    Ok(())
}

/// Adds a timeout, so that an unresponsive member does not block the reconciliation of its cluster.
pub(crate) async fn with_timeout<T>(
    request: impl Future<Output = Result<T, CallError>>,
) -> Result<T, CallError> {
    let response = tokio::time::timeout(READ_TIMEOUT, request).await;
    response.unwrap_or(Err(CallError::Timeout))
}
