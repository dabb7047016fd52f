//! Builds the desired objects from a cluster's spec. These functions are pure.

pub mod access;
pub(crate) mod builder;
pub mod certificates;
pub(crate) mod compare;
pub mod migration;
pub(crate) mod network;
pub(crate) mod placement;
pub(crate) mod pods;
pub(crate) mod site;
pub(crate) mod template;
pub(crate) mod wal;

use std::collections::BTreeMap;

use contract::{RECORD_FILE, Record};
use crds::{
    EtcdClusterSpec, EtcdClusterStatus,
    cluster::{AntiAffinity, Image, PodSettings, RetainPolicy, ServiceType},
};
use k8s_openapi::{
    api::{
        apps::v1::StatefulSet,
        core::v1::{ConfigMap, PersistentVolumeClaim, Service},
        policy::v1::PodDisruptionBudget,
    },
    apimachinery::pkg::{api::resource::Quantity, apis::meta::v1::OwnerReference},
};
use serde::{Serialize, de::DeserializeOwned};
use serde_json::{Value, json};

pub use self::{
    compare::{has_desired_fields, hash},
    template::TemplateId,
};
use crate::{
    Settings,
    desired::{compare::annotate_desired_hash, pods::MARKER_VOLUME},
    metadata::annotation,
    names::{
        CLASS_ANNOTATION, CLIENT_PORT, IDENTITY_ANNOTATION, LOAD_BALANCER_CLASS, MEMBER,
        METRICS_PORT, Names, PEER_PORT, SERVING_LABEL, SIZE_ANNOTATION, VOLUME_UID, WAL_VOLUME,
    },
};

/// Mount path of the PVC. The data directory is a subdirectory, because the root may contain `lost+found`.
pub const DATA_MOUNT_PATH: &str = "/var/lib/cairn";

/// Maximum number of learners in a cluster. All members need the same value, or they would decide the same request
/// differently.
pub const MAX_LEARNERS: usize = 2;

/// The server's flag for the maximum database size, in bytes.
pub(crate) const QUOTA_FLAG: &str = "--quota-backend-bytes";

/// Default resource requests for the members of a new cluster. A kubelet evicts pods without requests first. A member
/// that serves 5,000 nodes uses 200 MiB (`e2e/bench/results`).
const DEFAULT_REQUESTS: [(&str, &str); 2] = [("cpu", "100m"), ("memory", "256Mi")];

/// The default request of CPU with `antiAffinity: Required`. GKE Autopilot refuses such a pod with less.
const CPU_WITH_ANTI_AFFINITY: &str = "500m";

/// No valid object can be built from the spec.
#[derive(Debug, thiserror::Error)]
#[error("could not build {object} from the spec: {source}")]
pub struct SpecError {
    /// The object that was being built.
    object: &'static str,
    /// The cause.
    source: serde_json::Error,
}

/// The inputs from which a cluster's desired objects are built.
#[derive(Clone, Copy, Debug)]
pub struct Desired<'a> {
    /// The cluster's names.
    pub names: &'a Names,
    /// The cluster's spec.
    pub spec: &'a EtcdClusterSpec,
    /// The server version that is recorded in the status.
    pub version: &'a str,
    /// The value of the restart annotation.
    pub restart: Option<&'a str>,
    /// The value of the annotation that takes an archive from its owner.
    pub takes_archive: Option<&'a str>,
    /// The resource requests of the server's container that are recorded in the status.
    pub requests: Option<&'a Requests>,
    /// The operator's settings.
    pub settings: &'a Settings,
}

/// Resource requests of a container, by resource name.
pub type Requests = BTreeMap<String, Quantity>;

/// The resource requests of members when `spec.pod.resources` is unset. If the status has a version, it has them too.
/// Otherwise the status is new or was lost, and existing StatefulSets keep their requests, so no member restarts.
pub fn resource_requests(
    spec: &EtcdClusterSpec,
    status: &EtcdClusterStatus,
    stateful_sets: &[&StatefulSet],
) -> Option<Requests> {
    if status.version.is_some() {
        return status.requests.clone();
    }
    let Some(set) = stateful_sets.first() else {
        let default = DEFAULT_REQUESTS
            .into_iter()
            .map(|(name, amount)| (name.to_owned(), Quantity(amount.to_owned())));
        let mut requests: Requests = default.collect();
        if spec.pod.anti_affinity == AntiAffinity::Required {
            requests.insert(
                "cpu".to_owned(),
                Quantity(CPU_WITH_ANTI_AFFINITY.to_owned()),
            );
        }
        return Some(requests);
    };
    let pod = set.spec.as_ref()?.template.spec.as_ref()?;
    pod.containers.first()?.resources.as_ref()?.requests.clone()
}

/// Converts JSON to a typed object. `object` names it in the error.
pub fn parse_object<K: DeserializeOwned>(
    object: &'static str,
    json: Value,
) -> Result<K, SpecError> {
    serde_json::from_value(json).map_err(|source| SpecError { object, source })
}

/// Converts an object to JSON.
pub(crate) fn to_json<T: Serialize>(object: &T) -> Value {
    serde_json::to_value(object).unwrap_or_default()
}

impl<'a> Desired<'a> {
    /// The same with the result of `held_spec`.
    pub fn with_held(self, held: Option<&'a EtcdClusterSpec>) -> Self {
        Self {
            spec: held.unwrap_or(self.spec),
            version: held
                .and_then(|spec| spec.version.as_deref())
                .unwrap_or(self.version),
            ..self
        }
    }

    /// The owner reference to the EtcdCluster. Objects that have it are deleted with the cluster.
    pub fn owner(&self) -> OwnerReference {
        OwnerReference {
            api_version: format!("{}/{}", crds::GROUP, crds::VERSION),
            kind: "EtcdCluster".to_owned(),
            name: self.names.cluster.clone(),
            uid: self.names.uid.clone(),
            controller: Some(true),
            block_owner_deletion: Some(true),
        }
    }

    /// Identifies the desired pod template.
    pub fn template_id(&self) -> TemplateId {
        let pod = PodSettings {
            labels: self.configured_pod_labels(),
            annotations: self.configured_pod_annotations(),
            ..self.spec.pod.clone()
        };
        let site = self.site_parts();
        let spec_hash = hash(&json!({
            "site": self.spec.replication.as_ref().map(|_| json!([site.args, site.env, site.volumes, site.spec])),
            "etcd": to_json(&self.spec.etcd),
            "pod": to_json(&pod),
            // An empty `spec.image` must hash like an absent one, or unsetting its last field would restart the pods.
            "image": self.spec.image.as_ref().filter(|image| **image != Image::default()),
            "version": self.version,
            "access": Some(self.access_flags()).filter(|flags| !flags.is_empty()),
            "jwt": self.jwt_volume(),
        }));
        TemplateId {
            spec_hash,
            // Members differ only by their numbers, so member 0 represents all.
            full_hash: hash(&json!([
                self.pod_labels(0),
                self.pod_annotations(MARKER_VOLUME),
                self.pod(0)
            ])),
            version: self.version.to_owned(),
            restart: self.restart.map(str::to_owned),
            tls_mode: self.names.tls_mode(),
        }
    }

    /// Hash of the whole spec, which is recorded in the status with a running operation.
    pub fn spec_hash(&self) -> String {
        hash(&to_json(self.spec))
    }

    /// The metadata of an object that the cluster owns.
    pub fn metadata(&self, name: String, labels: &BTreeMap<String, String>) -> Value {
        json!({
            "name": name,
            "namespace": self.names.namespace,
            "labels": labels,
            "ownerReferences": [to_json(&self.owner())],
        })
    }

    /// The headless Service that gives pods their DNS names. It includes pods that are not ready, because members must
    /// find each other to become ready.
    pub fn peer_service(&self) -> Result<Service, SpecError> {
        let ports = json!([
            port("client", CLIENT_PORT),
            port("peer", PEER_PORT),
            port("metrics", METRICS_PORT),
        ]);
        let mut service = json!({
            "metadata": self.metadata(self.names.peer_service(), &self.names.labels()),
            "spec": {
                "clusterIP": "None",
                "publishNotReadyAddresses": true,
                "selector": self.names.pod_selector(),
                "ports": ports,
            },
        });
        annotate_desired_hash(&mut service);
        parse_object("the peer Service", service)
    }

    /// The client Service. It selects only the pods of voters.
    pub fn client_service(&self) -> Result<Service, SpecError> {
        let settings = &self.spec.services.client;
        let mut labels = settings.labels.clone();
        labels.extend(self.names.labels());
        let mut metadata = self.metadata(self.names.client_service(), &labels);
        metadata["annotations"] = to_json(&settings.annotations);
        if let Some(class) = &settings.load_balancer_class {
            metadata["annotations"][LOAD_BALANCER_CLASS] = json!(class);
        }
        let mut service = json!({
            "metadata": metadata,
            "spec": {
                "type": settings.r#type.as_str(),
                "selector": self.names.serving_selector(),
                "ports": [port("client", CLIENT_PORT)],
                "loadBalancerClass": settings.load_balancer_class,
                "loadBalancerSourceRanges": Some(&settings.load_balancer_source_ranges).filter(|ranges| !ranges.is_empty()),
                "externalTrafficPolicy": settings.external_traffic_policy,
            },
        });
        annotate_desired_hash(&mut service);
        parse_object("the client Service", service)
    }

    /// Whether only a new client Service can have the spec's load balancer. Its class is immutable, and a cloud may
    /// choose the load balancer only when a Service is created: after an edit of the type, AWS makes a public one.
    pub fn needs_new_client_service(&self, existing: &Service) -> bool {
        let settings = &self.spec.services.client;
        let spec = existing.spec.clone().unwrap_or_default();
        // A webhook may have chosen the class, so the Service records which one the spec has asked for.
        let asked_class = annotation(&existing.metadata, LOAD_BALANCER_CLASS);
        let has_class =
            [asked_class, spec.load_balancer_class].contains(&settings.load_balancer_class);
        let has_type = spec.type_.as_deref() == Some(settings.r#type.as_str());
        settings.r#type == ServiceType::LoadBalancer && !(has_type && has_class)
    }

    /// The PodDisruptionBudget. `minAvailable` is a number, because the disruption controller would apply a percentage
    /// to each member's StatefulSet separately.
    pub fn disruption_budget(&self, min_available: i32) -> Result<PodDisruptionBudget, SpecError> {
        let mut budget = json!({
            "metadata": self.metadata(self.names.disruption_budget(), &self.names.labels()),
            "spec": {
                "minAvailable": min_available,
                "selector": { "matchLabels": self.names.pod_selector() },
                "unhealthyPodEvictionPolicy": "IfHealthyBudget",
            },
        });
        annotate_desired_hash(&mut budget);
        parse_object("the PodDisruptionBudget", budget)
    }

    /// The ConfigMap with a member's bootstrap record. `resource_version` is that of the ConfigMap that it replaces.
    pub fn record(
        &self,
        member_number: i64,
        record: &Record,
        volume_uid: Option<&str>,
        resource_version: Option<&str>,
    ) -> Result<ConfigMap, SpecError> {
        let mut metadata = self.metadata(
            self.names.member(member_number),
            &self.names.member_labels(member_number),
        );
        if let Some(uid) = volume_uid {
            metadata["annotations"] = json!({ VOLUME_UID: uid });
        }
        if let Some(version) = resource_version {
            metadata["resourceVersion"] = json!(version);
        }
        let text = serde_json::to_string(record).map_err(|source| SpecError {
            object: "the bootstrap record",
            source,
        })?;
        parse_object(
            "the bootstrap record",
            json!({ "metadata": metadata, "data": { RECORD_FILE: text } }),
        )
    }

    /// A member's PVC. It is retained when the cluster is deleted, unless the spec says otherwise.
    pub fn data_pvc(&self, member_number: i64) -> Result<PersistentVolumeClaim, SpecError> {
        let storage = &self.spec.storage;
        let mut metadata = self.metadata(
            self.names.member(member_number),
            &self.names.member_labels(member_number),
        );
        if storage.retain.on_delete == RetainPolicy::Retain
            || self.spec.needs_final_base()
            || self.spec.deletion_protection
        {
            metadata["ownerReferences"] = json!([]);
        }
        // The data belongs to an earlier EtcdCluster object, whose UID the members keep as their cluster's identity.
        if self.names.is_adopted() {
            metadata["annotations"][IDENTITY_ANNOTATION] = json!(self.names.identity);
        }
        if storage.wal.is_some() {
            metadata["annotations"][WAL_VOLUME] = json!(self.names.wal_volume(member_number));
        }
        let class = storage.storage_class_name.as_deref();
        parse_object("the PVC", member_pvc(metadata, &storage.size, class))
    }

    /// A member's StatefulSet: one pod on the PVC that the operator created. It has no volume claim templates, which
    /// would give an empty volume to a member that lost its PVC.
    ///
    /// With `serving`, new pods have the label that the client Service selects. With `stopped`, it has zero replicas.
    pub fn set(
        &self,
        member_number: i64,
        serving: bool,
        stopped: bool,
    ) -> Result<StatefulSet, SpecError> {
        let labels = self.names.member_labels(member_number);
        let metadata = self.metadata(self.names.member(member_number), &labels);

        let mut annotations = self.pod_annotations(MARKER_VOLUME);
        annotations.extend(self.template_id().annotations());
        let mut pod_labels = self.pod_labels(member_number);
        if serving {
            pod_labels.insert(SERVING_LABEL.to_owned(), "true".to_owned());
        }

        let mut selector = self.names.pod_selector();
        selector.insert(MEMBER.to_owned(), member_number.to_string());

        parse_object(
            "the StatefulSet",
            json!({
                "metadata": metadata,
                "spec": {
                    "serviceName": self.names.peer_service(),
                    "replicas": i32::from(!stopped),
                    "podManagementPolicy": "Parallel",
                    "updateStrategy": { "type": "OnDelete" },
                    "selector": { "matchLabels": selector },
                    "template": {
                        "metadata": {
                            "labels": pod_labels,
                            "annotations": annotations,
                        },
                        "spec": self.pod(member_number),
                    },
                },
            }),
        )
    }
}

/// A PVC of a member. Its annotations record the size and StorageClass that the spec asked for.
pub(crate) fn member_pvc(mut metadata: Value, size: &Quantity, class: Option<&str>) -> Value {
    metadata["annotations"][SIZE_ANNOTATION] = to_json(size);
    if let Some(class) = class {
        metadata["annotations"][CLASS_ANNOTATION] = json!(class);
    }
    json!({ "metadata": metadata, "spec": pvc_spec(&to_json(size), class) })
}

pub(crate) fn pvc_spec(size: &Value, class: Option<&str>) -> Value {
    json!({
        "accessModes": ["ReadWriteOnce"],
        "resources": { "requests": { "storage": size } },
        "storageClassName": class,
    })
}

/// A Service port that targets the container port of the same name.
fn port(name: &str, port: i32) -> Value {
    json!({ "name": name, "port": port, "targetPort": name })
}

#[cfg(test)]
mod tests {
    use crds::cluster::{ExtraArg, LogLevel};

    use super::*;
    use crate::{desired::pods::SERVER_UID, names::SPEC_HASH};

    fn settings() -> Settings {
        Settings {
            server_image: "registry.example/cairn".into(),
            version: "0.3.0".into(),
            releases: crate::versions::RELEASES,
            cluster_domain: "cluster.local".into(),
            namespace: "cairn-system".into(),
            watches_all_namespaces: true,
        }
    }

    fn names() -> Names {
        Names {
            namespace: "prod".into(),
            cluster: "db".into(),
            uid: "uid-1".into(),
            label_uid: "uid-1".into(),
            identity: "uid-1".into(),
            uses_tls: false,
            accepts_tls_and_plaintext: false,
        }
    }

    /// Builds the StatefulSet of a member that is neither selected by the client Service nor stopped.
    fn stateful_set(desired: Desired<'_>, member_number: i64) -> StatefulSet {
        let (is_serving, is_stopped) = (false, false);
        desired.set(member_number, is_serving, is_stopped).unwrap()
    }

    /// Calls `inspect` with the builder of desired objects for the default spec.
    pub(super) fn with_default_spec<T>(inspect: impl FnOnce(Desired<'_>) -> T) -> T {
        with_spec(|_| {}, inspect)
    }

    /// Applies `change` to the default spec, and returns what `inspect` builds from that spec.
    pub(super) fn with_spec<T>(
        change: impl FnOnce(&mut EtcdClusterSpec),
        inspect: impl FnOnce(Desired<'_>) -> T,
    ) -> T {
        let mut spec = EtcdClusterSpec::default();
        change(&mut spec);
        inspect(Desired {
            names: &names(),
            spec: &spec,
            version: "0.3.0",
            restart: None,
            requests: None,
            takes_archive: None,
            settings: &settings(),
        })
    }

    #[test]
    fn pods_pass_the_restricted_standard() {
        let set = with_default_spec(|desired| stateful_set(desired, 0));
        let pod = set.spec.unwrap().template.spec.unwrap();
        let security = pod.security_context.unwrap();
        assert_eq!(security.run_as_non_root, Some(true));
        assert_eq!(security.seccomp_profile.unwrap().type_, "RuntimeDefault");
        assert_eq!(security.fs_group, Some(SERVER_UID));
        assert_eq!(pod.automount_service_account_token, Some(false));
        let container_security = pod.containers[0].security_context.clone().unwrap();
        assert_eq!(container_security.allow_privilege_escalation, Some(false));
        assert_eq!(container_security.read_only_root_filesystem, Some(true));
        assert_eq!(
            container_security.capabilities.unwrap().drop.unwrap(),
            ["ALL"]
        );
    }

    /// What is built for member 0 in a test of resource requests.
    struct BuiltMember {
        resources: Value,
        set: StatefulSet,
        template: TemplateId,
    }

    /// Builds member 0 of a cluster with this status, these existing StatefulSets and this `spec.pod.resources`.
    fn build_member(
        status: &EtcdClusterStatus,
        existing_sets: &[&StatefulSet],
        configured_resources: Option<Value>,
    ) -> BuiltMember {
        let requests = resource_requests(&EtcdClusterSpec::default(), status, existing_sets);
        let resources = configured_resources
            .map(|configured_resources| serde_json::from_value(configured_resources).unwrap());
        let (set, template) = with_spec(
            |spec| spec.pod.resources = resources,
            |desired| {
                let requests = requests.as_ref();
                let desired = Desired {
                    requests,
                    ..desired
                };
                (stateful_set(desired, 0), desired.template_id())
            },
        );
        let pod = to_json(&set)["spec"]["template"]["spec"].clone();
        BuiltMember {
            resources: pod["containers"][0]["resources"].clone(),
            set,
            template,
        }
    }

    #[test]
    fn default_requests_apply_only_to_new_clusters() {
        let empty_status = EtcdClusterStatus::default();
        let status_without_requests = EtcdClusterStatus {
            version: Some("0.3.0".into()),
            ..EtcdClusterStatus::default()
        };
        let defaults = json!({ "requests": { "cpu": "100m", "memory": "256Mi" } });
        let new_member = build_member(&empty_status, &[], None);
        assert_eq!(new_member.resources, defaults);
        let old_member = build_member(&status_without_requests, &[], None);
        assert_eq!(old_member.resources, Value::Null);

        // Neither a newer operator nor a lost status adds resource requests to the pods of running members.
        assert_eq!(
            old_member.template,
            with_default_spec(|desired| desired.template_id())
        );
        for running in [&new_member, &old_member] {
            let after_status_loss = build_member(&empty_status, &[&running.set], None);
            assert_eq!(after_status_loss.template, running.template);
        }

        // Resources in the spec replace the defaults entirely, even when they are empty.
        for configured in [json!({ "limits": { "memory": "4Gi" } }), json!({})] {
            let member = build_member(&empty_status, &[], Some(configured.clone()));
            assert_eq!(member.resources, configured);
        }

        let mut spread = EtcdClusterSpec::default();
        spread.pod.anti_affinity = AntiAffinity::Required;
        let cpu = |sets: &[&StatefulSet]| {
            to_json(&resource_requests(&spread, &empty_status, sets))["cpu"].take()
        };
        assert_eq!([cpu(&[]), cpu(&[&new_member.set])], ["500m", "100m"]);

        // The defaults do not change the hash of the user's settings.
        assert_eq!(new_member.template.spec_hash, old_member.template.spec_hash);
    }

    #[test]
    fn pods_stay_out_of_meshes_unless_the_spec_asks() {
        let metadata = |change: fn(&mut EtcdClusterSpec)| {
            to_json(&with_spec(change, |desired| stateful_set(desired, 0)))["spec"]["template"]["metadata"].take()
        };
        let default = metadata(|_| {});
        assert_eq!(default["labels"]["sidecar.istio.io/inject"], "false");
        assert_eq!(default["labels"]["istio.io/dataplane-mode"], "none");
        assert_eq!(default["annotations"]["linkerd.io/inject"], "disabled");
        let expendable = "cluster-autoscaler.kubernetes.io/safe-to-evict-local-volumes";
        assert_eq!(default["annotations"][expendable], "marks");
        // Pods restart for a change of this hash, so it must have none of the operator's defaults.
        let spec = EtcdClusterSpec::default();
        let settings = json!({ "etcd": spec.etcd, "pod": spec.pod, "version": "0.3.0" });
        assert_eq!(default["annotations"][SPEC_HASH], hash(&settings));

        let meshed = metadata(|spec| {
            spec.pod
                .labels
                .insert("istio.io/dataplane-mode".into(), "ambient".into());
            spec.pod
                .annotations
                .insert("sidecar.istio.io/inject".into(), "true".into());
            spec.pod
                .annotations
                .insert("linkerd.io/inject".into(), "enabled".into());
        });
        assert_eq!(meshed["labels"]["istio.io/dataplane-mode"], "ambient");
        assert_eq!(meshed["labels"]["sidecar.istio.io/inject"], Value::Null);
        assert_eq!(meshed["annotations"]["linkerd.io/inject"], "enabled");
    }

    #[test]
    fn scratch_space_on_the_node_is_requested() {
        for (mut backup, quota, expected) in [
            (json!({}), None, json!("6Gi")),
            (json!({}), Some("512Mi"), json!("2Gi")),
            (
                json!({ "resources": { "limits": { "memory": "1Gi" } } }),
                Some("8Gi"),
                json!("6Gi"),
            ),
            (
                json!({ "resources": { "requests": { "ephemeral-storage": "9Gi" } } }),
                None,
                json!("9Gi"),
            ),
            (
                json!({ "resources": { "limits": { "ephemeral-storage": "1Gi" } } }),
                None,
                Value::Null,
            ),
            (json!({ "scratch": { "size": "30Gi" } }), None, Value::Null),
        ] {
            backup["volume"] = json!({ "size": "1Gi" });
            let pod = with_spec(
                |spec| {
                    spec.backup = serde_json::from_value(backup.clone()).unwrap();
                    spec.etcd.quota_backend_bytes = quota.map(|quota| Quantity(quota.to_owned()));
                },
                |desired| {
                    to_json(
                        &desired
                            .backup_pod("base", desired.spec.backup.as_ref().unwrap())
                            .unwrap(),
                    )
                },
            );
            let requests = &pod["spec"]["containers"][0]["resources"]["requests"];
            assert_eq!(requests["ephemeral-storage"], expected, "{backup}");
        }
    }

    #[test]
    fn record_mount_is_optional_without_sub_path() {
        let set = with_default_spec(|desired| stateful_set(desired, 2));
        let spec = set.spec.unwrap();
        assert!(spec.volume_claim_templates.unwrap_or_default().is_empty());
        let pod = spec.template.spec.unwrap();
        let volumes = pod.volumes.unwrap();
        let record = volumes
            .iter()
            .find(|volume| volume.name == "record")
            .unwrap();
        let map = record.config_map.clone().unwrap();
        assert_eq!((map.name.as_str(), map.optional), ("db-2", Some(true)));
        let mounts = pod.containers[0].volume_mounts.clone().unwrap();
        assert!(mounts.iter().all(|mount| mount.sub_path.is_none()));
    }

    #[test]
    fn user_labels_cannot_override_operator_labels() {
        let set = with_spec(
            |spec| {
                for (key, value) in [(SERVING_LABEL, "true"), (MEMBER, "7"), ("team", "a")] {
                    spec.pod.labels.insert(key.into(), value.into());
                }
            },
            |desired| stateful_set(desired, 1),
        );
        let labels = set.spec.unwrap().template.metadata.unwrap().labels.unwrap();
        assert_eq!(labels[MEMBER], "1");
        assert_eq!(labels["team"], "a");
        assert!(!labels.contains_key(SERVING_LABEL));
    }

    /// The pod spec of member 0 for an EtcdCluster spec in JSON.
    fn pod_spec_for(spec: Value) -> Value {
        let spec = serde_json::from_value(spec).unwrap();
        with_spec(|default| *default = spec, |desired| desired.pod(0))
    }

    #[test]
    fn configured_placement_is_added_to_the_anti_affinity() {
        let zone_term =
            json!({ "topologyKey": "zone", "labelSelector": { "matchLabels": { "a": "b" } } });
        let required = "requiredDuringSchedulingIgnoredDuringExecution";
        let pod = pod_spec_for(json!({ "pod": {
            "antiAffinity": "Required",
            "affinity": { "podAntiAffinity": { required: [zone_term] }, "nodeAffinity": {} },
            "topologySpreadConstraints": [{ "maxSkew": 2, "topologyKey": "rack", "whenUnsatisfiable": "DoNotSchedule" }],
        } }));
        let terms = &pod["affinity"]["podAntiAffinity"][required];
        // The user's term comes first, followed by the operator's term for nodes.
        assert_eq!(terms[0], zone_term);
        assert_eq!(terms[1]["topologyKey"], "kubernetes.io/hostname");
        assert_eq!(pod["affinity"]["nodeAffinity"], json!({}));
        let [spread] = &pod["topologySpreadConstraints"].as_array().unwrap()[..] else {
            panic!("{pod}");
        };
        assert_eq!(spread["topologyKey"], "rack");
        // A constraint without a selector gets that of the members.
        assert_eq!(spread["labelSelector"], terms[1]["labelSelector"]);
    }

    #[test]
    fn a_configured_security_context_replaces_the_default() {
        let pod_context = json!({ "runAsNonRoot": true });
        let container_context = json!({ "runAsUser": 7 });
        let pod = pod_spec_for(
            json!({ "pod": { "securityContext": pod_context, "containerSecurityContext": container_context } }),
        );
        assert_eq!(pod["securityContext"], pod_context);
        assert_eq!(pod["containers"][0]["securityContext"], container_context);
    }

    #[test]
    fn auto_compaction_becomes_two_flags() {
        for (compaction, mode, retention) in [
            (json!({ "retention": "1h30m" }), "periodic", "1h30m"),
            (json!({ "revisions": 1000 }), "revision", "1000"),
        ] {
            let pod = pod_spec_for(json!({ "etcd": { "autoCompaction": compaction } }));
            let arguments = pod["containers"][0]["args"].as_array().unwrap();
            assert!(arguments.contains(&json!(format!("--auto-compaction-mode={mode}"))));
            assert!(arguments.contains(&json!(format!("--auto-compaction-retention={retention}"))));
        }
    }

    #[test]
    fn flags_follow_the_spec() {
        let arguments = with_spec(
            |spec| {
                spec.etcd.quota_backend_bytes = Some(Quantity("2Gi".into()));
                spec.etcd.extra_args = vec![ExtraArg {
                    name: "snapshot-count".into(),
                    value: "5000".into(),
                }];
            },
            |desired| desired.arguments(0),
        );
        for flag in [
            "--name=db-0",
            "--max-learners=2",
            "--quota-backend-bytes=2147483648",
            "--initial-advertise-peer-urls=http://db-0-0.db-peer.prod.svc:2380",
            "--snapshot-count=5000",
            "--feature-gates=CompactHashCheck=true,LeaseCheckpoint=true",
            "--corrupt-check-time=4h",
        ] {
            assert!(
                arguments.iter().any(|argument| argument == flag),
                "{flag}: {arguments:?}"
            );
        }
    }

    #[test]
    fn user_settings_and_operator_settings_have_separate_hashes() {
        let baseline = with_default_spec(|desired| desired.template_id());
        let scaled = with_spec(|spec| spec.replicas = 5, |desired| desired.template_id());
        let debug_level = with_spec(
            |spec| spec.etcd.log_level = LogLevel::Debug,
            |desired| desired.template_id(),
        );
        let other_settings = Settings {
            server_image: "elsewhere.example/cairn".into(),
            ..settings()
        };
        let other_image = with_default_spec(|desired| {
            let settings = &other_settings;
            Desired {
                settings,
                ..desired
            }
            .template_id()
        });

        // Scaling changes no hash, a user's setting changes both, and an operator's setting changes only the full hash.
        assert_eq!(baseline, scaled);
        assert!(
            baseline.spec_hash != debug_level.spec_hash
                && baseline.full_hash != debug_level.full_hash
        );
        assert!(
            baseline.spec_hash == other_image.spec_hash
                && baseline.full_hash != other_image.full_hash
        );
    }

    #[test]
    fn pod_annotations_identify_the_template() {
        let (template_id, set) = with_spec(
            |spec| {
                let conflicting = [(SPEC_HASH.to_owned(), "mine".to_owned())];
                spec.pod.annotations.extend(conflicting);
            },
            |desired| {
                let restart = Some("today");
                let desired = Desired { restart, ..desired };
                (desired.template_id(), stateful_set(desired, 3))
            },
        );
        let metadata = set.spec.unwrap().template.metadata.unwrap();
        assert_eq!(TemplateId::read(metadata.annotations.as_ref()), template_id);
        assert_eq!(template_id.restart.as_deref(), Some("today"));
    }

    #[test]
    fn pvcs_outlive_the_cluster_by_default() {
        let retained = with_default_spec(|desired| desired.data_pvc(0).unwrap());
        assert!(
            retained
                .metadata
                .owner_references
                .unwrap_or_default()
                .is_empty()
        );
        let owned = with_spec(
            |spec| spec.storage.retain.on_delete = RetainPolicy::Delete,
            |desired| desired.data_pvc(0).unwrap(),
        );
        assert_eq!(owned.metadata.owner_references.unwrap()[0].uid, "uid-1");
    }

    #[test]
    fn removed_label_counts_as_drift() {
        let labelled = with_spec(
            |spec| {
                spec.services.client.labels.insert("a".into(), "b".into());
            },
            |desired| desired.client_service().unwrap(),
        );
        let unlabelled = with_default_spec(|desired| desired.client_service().unwrap());
        assert!(has_desired_fields(&labelled, &labelled));
        assert!(!has_desired_fields(&labelled, &unlabelled));

        // A field that the API server fills in is no drift.
        let mut defaulted = unlabelled.clone();
        defaulted.spec.as_mut().unwrap().cluster_ip = Some("10.0.0.1".into());
        assert!(has_desired_fields(&defaulted, &unlabelled));
    }

    #[test]
    fn added_port_is_no_drift_but_changed_port_is() {
        let desired = with_default_spec(|desired| desired.client_service().unwrap());
        let with_edited_ports = |edit: fn(&mut Value)| {
            let mut service = to_json(&desired);
            edit(&mut service["spec"]["ports"]);
            parse_object::<Service>("the edited Service", service).unwrap()
        };

        let added = with_edited_ports(|ports| {
            let ports = ports.as_array_mut().unwrap();
            ports.insert(0, json!({ "name": "own", "port": 9100 }));
        });
        assert!(has_desired_fields(&added, &desired));
        // The reverse is drift: the Service lacks a desired port.
        assert!(!has_desired_fields(&desired, &added));
        let changed = with_edited_ports(|ports| ports[0]["port"] = json!(9100));
        assert!(!has_desired_fields(&changed, &desired));
        assert!(!has_desired_fields(
            &with_edited_ports(|ports| *ports = json!([])),
            &desired
        ));
    }
}
