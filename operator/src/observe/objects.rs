//! Lists the objects with a cluster's label, and records them in [`Observed`]. An object that has a name the cluster
//! needs but does not belong to it is recorded in `Observed::foreign`.

mod lasting;

use crds::{EtcdCluster, status::TlsStatus};
use k8s_openapi::{
    api::{
        apps::v1::StatefulSet,
        core::v1::{ConfigMap, PersistentVolumeClaim, Pod, Secret, Service},
        networking::v1::NetworkPolicy,
        policy::v1::PodDisruptionBudget,
    },
    apimachinery::pkg::{apis::meta::v1::ObjectMeta, util::intstr::IntOrString},
};
use kube::{Client, Resource, ResourceExt};
use planner::{
    common::{Kind, Relabel, is_affected},
    desired::{Desired, has_desired_fields, resource_requests},
    metadata::{ObjectVersion, annotation, is_adopted_orphan, is_labelled},
    names::{self, Names, TlsMode},
    observed::{
        Budget, Observed, Policy,
        member::{find_wal_pvc, parse_pvc, parse_record, parse_stateful_set},
    },
};
use serde_json::json;

use crate::Error;

use super::{backups::record_restore_and_should_hide, list};

/// Lists the objects with the cluster's label. Also returns the pods that are not members, such as those for backups.
pub(super) async fn list_objects(
    client: &Client,
    cluster: &EtcdCluster,
) -> Result<(Objects, Vec<Pod>), Error> {
    let names = &Names::of(cluster);
    let (stateful_sets, secrets, volumes, config_maps, pods, services, budgets, policies) = tokio::try_join!(
        list::<StatefulSet>(client, names, "StatefulSets"),
        list_secrets(
            client,
            names,
            cluster
                .status
                .as_ref()
                .and_then(|status| status.tls.as_ref())
        ),
        list::<PersistentVolumeClaim>(client, names, "PVCs"),
        list::<ConfigMap>(client, names, "ConfigMaps"),
        list::<Pod>(client, names, "pods"),
        list::<Service>(client, names, "Services"),
        list::<PodDisruptionBudget>(client, names, "PodDisruptionBudgets"),
        list::<NetworkPolicy>(client, names, "NetworkPolicies"),
    )?;
    let (member_pods, non_member_pods) = pods
        .into_iter()
        .partition(|pod| member_of_pod(pod, names).is_some());
    let objects = Objects {
        stateful_sets,
        secrets,
        volumes,
        config_maps,
        member_pods,
        services,
        budgets,
        policies,
    };
    Ok((objects, non_member_pods))
}

/// The objects with the cluster's name in their label. Some may be of an earlier cluster with that name.
pub(super) struct Objects {
    stateful_sets: Vec<StatefulSet>,
    secrets: Vec<Secret>,
    volumes: Vec<PersistentVolumeClaim>,
    config_maps: Vec<ConfigMap>,
    member_pods: Vec<Pod>,
    services: Vec<Service>,
    budgets: Vec<PodDisruptionBudget>,
    policies: Vec<NetworkPolicy>,
}

impl Objects {
    pub fn record(&self, desired: &Desired<'_>, observed: &mut Observed) -> Result<(), Error> {
        let names = desired.names;
        self.check_metadata(desired, observed);
        self.record_lasting_state(desired, observed);
        self.infer_settings(names, observed);
        self.record_members(names, observed);
        for service in &self.services {
            record_service(service, desired, observed)?;
        }
        for budget in &self.budgets {
            record_budget(budget, desired, observed)?;
        }
        for policy in &self.policies {
            record_policy(policy, desired, observed)?;
        }
        observed.foreign.sort();
        Ok(())
    }

    /// The cluster's names. It keeps the label of the objects that it owns or adopts, so that no pod restarts.
    pub fn names(&self, cluster: &EtcdCluster) -> Names {
        let names = Names::of(cluster);
        let label =
            |metadata: &ObjectMeta| metadata.labels.as_ref()?.get(names::CLUSTER_UID).cloned();
        let is_own = |metadata: &ObjectMeta| {
            let mut owners = metadata.owner_references.iter().flatten();
            owners.any(|owner| owner.uid == names.uid) || is_labelled(metadata, &names)
        };
        let own = self
            .managed(&names)
            .filter(|(_, metadata)| is_own(metadata))
            .find_map(|(_, metadata)| label(metadata));
        let with_label = |uid: String| Names {
            identity: uid.clone(),
            label_uid: uid,
            ..names.clone()
        };
        let adopted = || {
            annotation(&cluster.metadata, names::ADOPT)
                .map(with_label)
                .filter(|names| self.orphan(names).is_some())
        };
        own.map(with_label)
            .or_else(adopted)
            .unwrap_or_else(|| names.clone())
    }

    /// An adopted object that has yet to get its owner. For PVCs, `spec.storage.retain` decides.
    pub fn orphan<'a>(&'a self, names: &'a Names) -> Option<(Kind, &'a ObjectMeta)> {
        self.managed(names).find(|(kind, metadata)| {
            *kind != Kind::PersistentVolumeClaim
                && metadata.deletion_timestamp.is_none()
                && is_adopted_orphan(metadata, names)
        })
    }

    /// Leaves out a user's copies of the objects, which have the same labels.
    fn managed<'a>(&'a self, names: &'a Names) -> impl Iterator<Item = (Kind, &'a ObjectMeta)> {
        let is_managed_name = move |name: &str| {
            names.is_reserved(name)
                || names.member_number_from_wal_pvc(name).is_some()
                || name == names.archiver()
                || name == names.archiver_secret()
                || name == names.access_config_map()
        };
        tag_with_kind(Kind::StatefulSet, &self.stateful_sets)
            .chain(tag_with_kind(Kind::PersistentVolumeClaim, &self.volumes))
            .chain(tag_with_kind(Kind::Secret, &self.secrets))
            .chain(tag_with_kind(Kind::ConfigMap, &self.config_maps))
            .chain(tag_with_kind(Kind::Service, &self.services))
            .chain(tag_with_kind(Kind::PodDisruptionBudget, &self.budgets))
            .chain(tag_with_kind(Kind::NetworkPolicy, &self.policies))
            .filter(move |(_, metadata)| metadata.name.as_deref().is_some_and(is_managed_name))
    }

    /// Records in `observed.relabel` the first object whose labels, annotations or owner need a patch.
    fn check_metadata(&self, desired: &Desired<'_>, observed: &mut Observed) {
        let names = desired.names;
        for (kind, metadata) in self.managed(names) {
            if is_affected(&observed.spec, kind, metadata) && is_labelled(metadata, names) {
                observed.check_common_metadata(kind, metadata);
            }
        }
        if observed.relabel.is_none()
            && let Some((kind, metadata)) = self.orphan(names)
        {
            observed.relabel = Some(Relabel {
                kind,
                name: metadata.name.clone().unwrap_or_default(),
                patch: json!({ "metadata": { "uid": metadata.uid, "ownerReferences": [desired.owner()] } }),
            });
        }
    }

    /// Determines the resource requests, the cluster's identity and the TLS mode. If the status was lost, they are
    /// inferred from the existing objects.
    fn infer_settings(&self, names: &Names, observed: &mut Observed) {
        let stateful_sets = filter_by_cluster_uid(&self.stateful_sets, names);
        let volumes = filter_by_cluster_uid(&self.volumes, names);
        observed.status.requests =
            resource_requests(&observed.spec, &observed.status, &stateful_sets);
        observed.status.lease_checkpoints = true;

        let identity = volumes
            .iter()
            .find_map(|volume| annotation(&volume.metadata, names::IDENTITY_ANNOTATION));
        if let Some(identity) = identity {
            observed.names.identity = identity;
        }

        let templates = stateful_sets
            .iter()
            .filter_map(|set| set.spec.as_ref()?.template.metadata.as_ref());
        let pods = filter_by_cluster_uid(&self.member_pods, names);
        let mut tls_modes: Vec<TlsMode> = templates
            .chain(pods.iter().map(|pod| &pod.metadata))
            .filter_map(|metadata| TlsMode::read(metadata.annotations.as_ref()?))
            .collect();
        if tls_modes.is_empty() {
            // A cluster that adopts the PVCs of a deleted one has no StatefulSets or pods yet, so the PVCs decide.
            tls_modes.extend(
                volumes
                    .iter()
                    .filter_map(|volume| TlsMode::read(volume.annotations())),
            );
        }
        let has_secrets = !filter_by_cluster_uid(&self.secrets, names).is_empty();
        // The PVC of a restore that never ended says nothing about TLS.
        let is_staged =
            |volume: &&PersistentVolumeClaim| volume.annotations().contains_key(names::RESTORE);
        let is_new = volumes.iter().all(is_staged)
            && filter_by_cluster_uid(&self.config_maps, names).is_empty();
        observed.infer_tls_mode(&tls_modes, has_secrets, is_new);
    }

    /// Records the objects of the members, and the certificates.
    fn record_members(&self, names: &Names, observed: &mut Observed) {
        for secret in &self.secrets {
            if self.owns_secret(secret, observed) {
                observed.pki.record_secret(names, secret);
            }
        }
        for set in &self.stateful_sets {
            if let Some(member) = observed.member_if_owned("StatefulSet", &set.metadata) {
                member.stateful_set = Some(parse_stateful_set(set));
            }
        }

        for pvc in &self.volumes {
            let mut volume = parse_pvc(pvc, &names.uid);
            volume.wal = find_wal_pvc(pvc, &self.volumes, names);
            let is_hidden_by_restore = record_restore_and_should_hide(observed, pvc, &volume);
            if is_hidden_by_restore {
                continue;
            }
            // A PVC that outlives the cluster has no owner reference, so its label identifies its cluster.
            if volume.retired_by.is_some() && is_labelled(&pvc.metadata, names) {
                if let Some(number) = names.member_number(&pvc.name_any()) {
                    observed.retired.insert(number, volume);
                }
            } else if let Some(member) =
                observed.member_if_labelled("PersistentVolumeClaim", &pvc.metadata)
            {
                member.volume = Some(volume);
            }
        }

        for config_map in &self.config_maps {
            if let Some(member) = observed.member_if_owned("ConfigMap", &config_map.metadata) {
                member.record = Some(parse_record(config_map));
            } else if is_labelled(&config_map.metadata, names) {
                observed.pki.record_ca_bundles(names, config_map);
            }
        }

        for pod in filter_by_cluster_uid(&self.member_pods, names) {
            if let Some(number) = member_of_pod(pod, names) {
                let member = observed.members.entry(number).or_default();
                member.record_pod(pod);
                observed.pki.record_pod(number, &pod.metadata);
            }
        }
    }
}

/// The objects with this cluster's UID in their label, and so not of an earlier cluster with the same name.
fn filter_by_cluster_uid<'a, K: Resource>(objects: &'a [K], names: &Names) -> Vec<&'a K> {
    objects
        .iter()
        .filter(|object| is_labelled(object.meta(), names))
        .collect()
}

/// The member number of a pod. Each member has its own StatefulSet with one replica, so its pod's name ends in `-0`.
fn member_of_pod(pod: &Pod, names: &Names) -> Option<i64> {
    names.member_number(pod.name_any().strip_suffix("-0")?)
}

/// Records a NetworkPolicy, if it is that of the members or that of the archiver.
fn record_policy(
    policy: &NetworkPolicy,
    desired: &Desired<'_>,
    observed: &mut Observed,
) -> Result<(), Error> {
    let names = desired.names;
    let compare_with = |desired_policy: NetworkPolicy| Policy {
        is_up_to_date: has_desired_fields(policy, &desired_policy),
        preconditions: ObjectVersion::of(&policy.metadata),
    };
    if observed.is_owned("NetworkPolicy", &policy.metadata)
        && policy.name_any() == names.network_policy()
    {
        observed.network_policy = Some(compare_with(desired.network_policy()?));
    } else if is_labelled(&policy.metadata, names) && policy.name_any() == names.archiver() {
        observed.backups.policy = Some(compare_with(desired.backup_policy()?));
    }
    Ok(())
}

/// Records whether the peer Service or the client Service is up to date.
fn record_service(
    service: &Service,
    desired: &Desired<'_>,
    observed: &mut Observed,
) -> Result<(), Error> {
    if !observed.is_owned("Service", &service.metadata) {
        return Ok(());
    }
    let name = service.name_any();
    if name == desired.names.peer_service() {
        observed.peer_service = Some(has_desired_fields(service, &desired.peer_service()?));
    } else if name == desired.names.client_service() {
        let selector = service
            .spec
            .as_ref()
            .and_then(|spec| spec.selector.as_ref());
        observed.does_service_select_members = selector == Some(&desired.names.serving_selector());
        observed.client_service = Some(has_desired_fields(service, &desired.client_service()?));
    }
    Ok(())
}

/// Records the cluster's PodDisruptionBudget. A `minAvailable` that is missing or a percentage counts as 0.
fn record_budget(
    budget: &PodDisruptionBudget,
    desired: &Desired<'_>,
    observed: &mut Observed,
) -> Result<(), Error> {
    if !observed.is_owned("PodDisruptionBudget", &budget.metadata)
        || budget.name_any() != desired.names.disruption_budget()
    {
        return Ok(());
    }
    let configured_minimum = budget
        .spec
        .as_ref()
        .and_then(|spec| spec.min_available.clone());
    let min_available = match configured_minimum {
        Some(IntOrString::Int(number)) => number,
        _ => 0,
    };
    // `is_up_to_date` covers every field except `minAvailable`, whose right value the planner decides.
    observed.budget = Some(Budget {
        min_available,
        is_up_to_date: has_desired_fields(budget, &desired.disruption_budget(min_available)?),
        preconditions: ObjectVersion::of(&budget.metadata),
    });
    Ok(())
}

fn tag_with_kind<K: Resource>(
    kind: Kind,
    objects: &[K],
) -> impl Iterator<Item = (Kind, &ObjectMeta)> {
    objects.iter().map(move |object| (kind, object.meta()))
}

/// Lists the cluster's Secrets, unless the status says that TLS is off and is not being switched on.
async fn list_secrets(
    client: &Client,
    names: &Names,
    tls_status: Option<&TlsStatus>,
) -> Result<Vec<Secret>, Error> {
    if tls_status.is_some_and(|tls_status| !tls_status.enabled && tls_status.change.is_none()) {
        Ok(Vec::new())
    } else {
        list(client, names, "Secrets").await
    }
}
