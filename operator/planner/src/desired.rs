//! Builds the desired objects from a cluster's spec. These functions are pure.

pub mod access;
mod backup;
pub mod certificates;
pub mod migration;
mod network;
mod placement;
mod site;
mod wal;

use std::collections::BTreeMap;

use contract::{RECORD_FILE, Record};
use crds::{
    EtcdClusterSpec, EtcdClusterStatus,
    cluster::{ClientService, Image, LogLevel, PodSettings, PullPolicy, RetainPolicy},
    quantity,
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
use sha2::{Digest, Sha256};

use crate::{
    Settings,
    common::Common,
    names::{
        CLASS_ANNOTATION, CLIENT_PORT, DESIRED_HASH_ANNOTATION, IDENTITY_ANNOTATION, MEMBER,
        METRICS_PORT, Names, PEER_PORT, RESTART, SERVING_LABEL, SIZE_ANNOTATION, SPEC_HASH,
        TEMPLATE_HASH, TLS_MODE_ANNOTATION, TlsMode, VERSION, VOLUME_UID, WAL_VOLUME,
    },
};

/// The user and group that the server runs as.
const SERVER_UID: i64 = 65532;
/// Mount path of the PVC. The data directory is a subdirectory, because the root may contain `lost+found`.
pub const DATA_MOUNT_PATH: &str = "/var/lib/cairn";
/// Maximum number of learners in a cluster. All members need the same value, or they would decide the same request
/// differently.
pub const MAX_LEARNERS: usize = 2;
/// File mode of mounted Secrets. They are readable by the group, because root owns them and the pod is not root.
const SECRET_MODE: i32 = 0o440;
/// Size limit of the volume with the marker files of used bootstrap records.
const MARKER_VOLUME_SIZE: &str = "4Mi";
/// Flags for corruption checks. Members compare hashes after each compaction. A cluster might never compact, so they
/// also compare periodically, but only every few hours, because that reads all keys. The initial check stays off: a
/// healthy member would refuse to start beside a corrupt one, and both would be down.
const CORRUPTION_CHECK_FLAGS: [(&str, &str); 2] = [
    ("feature-gates", "CompactHashCheck=true"),
    ("corrupt-check-time", "4h"),
];
/// Without checkpoints, each election gives all leases their whole TTL again, so long ones may never expire.
const GATES_WITH_CHECKPOINTS: &str = "CompactHashCheck=true,LeaseCheckpoint=true";
/// The server's flag for the maximum database size, in bytes.
pub(crate) const QUOTA_FLAG: &str = "--quota-backend-bytes";
/// Default resource requests for the members of a new cluster. A kubelet evicts pods without requests first. A member
/// that serves 5,000 nodes uses 200 MiB (`e2e/bench/results`).
const DEFAULT_REQUESTS: [(&str, &str); 2] = [("cpu", "100m"), ("memory", "256Mi")];
/// Failures of the startup probe, two seconds apart, after which the kubelet restarts a member.
const STARTUP_FAILURES: u32 = 300;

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
    /// The resource requests of the server's container that are recorded in the status.
    pub requests: Option<&'a Requests>,
    /// `status.leaseCheckpoints`.
    pub lease_checkpoints: bool,
    /// The operator's settings.
    pub settings: &'a Settings,
}

/// Resource requests of a container, by resource name.
pub type Requests = BTreeMap<String, Quantity>;

/// The resource requests of members when `spec.pod.resources` is unset. If the status has a version, it has them too.
/// Otherwise the status is new or was lost, and existing StatefulSets keep their requests, so no member restarts.
pub fn resource_requests(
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
        return Some(default.collect());
    };
    let pod = set.spec.as_ref()?.template.spec.as_ref()?;
    pod.containers.first()?.resources.as_ref()?.requests.clone()
}

/// Whether members checkpoint leases: in a new cluster, and otherwise as before. See [`resource_requests`].
pub fn has_lease_checkpoints(status: &EtcdClusterStatus, stateful_sets: &[&StatefulSet]) -> bool {
    if status.version.is_some() {
        return status.lease_checkpoints;
    }
    let pods = stateful_sets
        .iter()
        .filter_map(|set| set.spec.as_ref()?.template.spec.as_ref());
    let mut flags = pods
        .flat_map(|pod| &pod.containers)
        .flat_map(|container| container.args.iter().flatten());
    stateful_sets.is_empty() || flags.any(|flag| flag.ends_with(GATES_WITH_CHECKPOINTS))
}

/// Identifies the template of a pod. It is stored in annotations of the pod and of its StatefulSet's template.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TemplateId {
    /// Hash of the user's pod settings.
    pub spec_hash: String,
    /// Hash of the whole template. Another operator version may build a different pod from the same spec.
    pub full_hash: String,
    /// Version of the server.
    pub version: String,
    /// The value of the restart annotation.
    pub restart: Option<String>,
    /// The TLS mode of the pod's ports; `None` for a pod from an older operator.
    pub tls_mode: Option<TlsMode>,
}

impl TemplateId {
    /// Reads it from annotations.
    pub fn read(annotations: Option<&BTreeMap<String, String>>) -> Self {
        let annotation = |key: &str| annotations.and_then(|all| all.get(key)).cloned();
        Self {
            spec_hash: annotation(SPEC_HASH).unwrap_or_default(),
            full_hash: annotation(TEMPLATE_HASH).unwrap_or_default(),
            version: annotation(VERSION).unwrap_or_default(),
            restart: annotation(RESTART),
            tls_mode: annotations.and_then(TlsMode::read),
        }
    }

    /// The TLS mode of its ports. A pod from an older operator does not record one, and has that of the cluster.
    pub fn effective_tls_mode(&self, names: &Names) -> TlsMode {
        let cluster_mode = if names.uses_tls {
            TlsMode::Tls
        } else {
            TlsMode::Plain
        };
        self.tls_mode.unwrap_or(cluster_mode)
    }

    /// Whether the template comes from the first operator version, which did not annotate pods.
    pub(crate) fn is_from_first_operator(&self) -> bool {
        self.full_hash.is_empty()
    }

    fn annotations(self) -> impl Iterator<Item = (String, String)> {
        let annotated = [
            (SPEC_HASH, Some(self.spec_hash)),
            (TEMPLATE_HASH, Some(self.full_hash)),
            (VERSION, Some(self.version)),
            (RESTART, self.restart),
            (
                TLS_MODE_ANNOTATION,
                self.tls_mode.map(|tls_mode| tls_mode.name().to_owned()),
            ),
        ];
        annotated
            .into_iter()
            .filter_map(|(key, value)| Some((key.to_owned(), value?)))
    }
}

/// Converts JSON to a typed object. `object` names it in the error.
pub fn parse_object<K: DeserializeOwned>(
    object: &'static str,
    json: Value,
) -> Result<K, SpecError> {
    serde_json::from_value(json).map_err(|source| SpecError { object, source })
}

/// Hashes JSON independently of the key order of the JSON library. Nulls count as absent, so a field that is added to a
/// type later changes no hash while it is unset.
pub fn hash(value: &Value) -> String {
    let mut text = String::new();
    write_canonical(value, &mut text);
    // The first 8 bytes are enough to detect a change.
    hex::encode(&Sha256::digest(text.as_bytes())[..8])
}

/// Appends a form of `value` with sorted keys and without null fields. It is only hashed, and need not be valid JSON.
fn write_canonical(value: &Value, text: &mut String) {
    match value {
        Value::Object(fields) => {
            let sorted: BTreeMap<_, _> = fields
                .iter()
                .filter(|(_, field)| !field.is_null())
                .collect();
            text.push('{');
            for (key, field) in sorted {
                text.push_str(&json!(key).to_string());
                text.push(':');
                write_canonical(field, text);
                text.push(',');
            }
            text.push('}');
        }
        Value::Array(items) => {
            text.push('[');
            for item in items {
                write_canonical(item, text);
                text.push(',');
            }
            text.push(']');
        }
        scalar => text.push_str(&scalar.to_string()),
    }
}

/// Converts an object to JSON.
fn to_json<T: Serialize>(object: &T) -> Value {
    serde_json::to_value(object).unwrap_or_default()
}

impl Desired<'_> {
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
            full_hash: hash(&json!([self.pod_labels(0), pod.annotations, self.pod(0)])),
            version: self.version.to_owned(),
            restart: self.restart.map(str::to_owned),
            tls_mode: Some(self.names.tls_mode()),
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
        self.service(&self.spec.services.client)
    }

    /// The client Service as it is first created. The user's settings are applied afterwards, because a server-side
    /// apply never removes fields that an object was created with.
    pub fn initial_client_service(&self) -> Result<Service, SpecError> {
        self.service(&ClientService::default())
    }

    fn service(&self, settings: &ClientService) -> Result<Service, SpecError> {
        let mut labels = settings.labels.clone();
        labels.extend(self.names.labels());
        let mut metadata = self.metadata(self.names.client_service(), &labels);
        metadata["annotations"] = to_json(&settings.annotations);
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
        if storage.retain.on_delete == RetainPolicy::Retain {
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

        let mut annotations = self.configured_pod_annotations();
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

    /// The labels that the spec gives to all pods.
    fn configured_pod_labels(&self) -> BTreeMap<String, String> {
        let mut labels = Common::of(self.spec, self.names).labels;
        labels.extend(self.spec.pod.labels.clone());
        labels
    }

    /// The annotations that the spec gives to all pods.
    fn configured_pod_annotations(&self) -> BTreeMap<String, String> {
        let mut annotations = Common::of(self.spec, self.names).annotations;
        annotations.extend(self.spec.pod.annotations.clone());
        annotations
    }

    fn pod_labels(&self, number: i64) -> BTreeMap<String, String> {
        let mut labels = self.configured_pod_labels();
        // Only the operator decides which pods the client Service selects.
        labels.remove(SERVING_LABEL);
        labels.extend(self.site_parts().labels);
        labels.extend(self.names.member_labels(number));
        labels
    }

    /// The pod spec fields that all pods of the cluster share, extended by `fields`.
    fn pod_with(&self, fields: Value) -> Value {
        let pod = &self.spec.pod;
        let mut spec = json!({
            "automountServiceAccountToken": false,
            "enableServiceLinks": false,
            "securityContext": {
                "runAsNonRoot": true,
                "runAsUser": SERVER_UID,
                "runAsGroup": SERVER_UID,
                "fsGroup": SERVER_UID,
                "fsGroupChangePolicy": "OnRootMismatch",
                "seccompProfile": { "type": "RuntimeDefault" },
            },
        });

        let mut set_field = |key: &str, field: Value| {
            spec[key] = field;
        };
        if let Some(context) = &pod.security_context {
            set_field("securityContext", to_json(context));
        }
        if let Some(node_affinity) = pod
            .affinity
            .as_ref()
            .and_then(|affinity| affinity.node_affinity.as_ref())
        {
            set_field("affinity", json!({ "nodeAffinity": node_affinity }));
        }
        if !pod.node_selector.is_empty() {
            set_field("nodeSelector", to_json(&pod.node_selector));
        }
        if !pod.tolerations.is_empty() {
            set_field("tolerations", to_json(&pod.tolerations));
        }
        if let Some(class) = &pod.priority_class_name {
            set_field("priorityClassName", json!(class));
        }
        if let Some(account) = &pod.service_account_name {
            set_field("serviceAccountName", json!(account));
        }
        let image = self.spec.image.clone().unwrap_or_default();
        if !image.pull_secrets.is_empty() {
            set_field("imagePullSecrets", to_json(&image.pull_secrets));
        }

        merge_fields(spec, fields)
    }

    /// The pod spec of the member with this number.
    fn pod(&self, number: i64) -> Value {
        let member = self.names.member(number);
        let site = self.site_parts();
        let mut spec = self.pod_with(json!({
            "terminationGracePeriodSeconds": self.spec.pod.termination_grace_period_seconds,
            "topologySpreadConstraints": self.topology_spread(),
            "containers": [self.container(number)],
            "volumes": [
                { "name": "data", "persistentVolumeClaim": { "claimName": member } },
                { "name": "record", "configMap": { "name": member, "optional": true } },
                // The server notes here which bootstrap records it has used.
                { "name": "marks", "emptyDir": { "sizeLimit": MARKER_VOLUME_SIZE } },
            ],
        }));
        if let Some(affinity) = self.affinity() {
            spec["affinity"] = to_json(&affinity);
        }
        if self.names.tls_mode().has_certificates()
            && let Some(volumes) = spec["volumes"].as_array_mut()
        {
            volumes.push(self.certificates_volume(number));
        }
        if let Some(volumes) = spec["volumes"].as_array_mut() {
            volumes.extend(self.access_volume());
            volumes.extend(self.secret_volumes());
            volumes.extend(site.volumes);
            volumes.extend(self.spec.pod.volumes.iter().map(|volume| {
                merge_fields(
                    to_json(volume),
                    json!({ "name": format!("extra-{}", volume.name) }),
                )
            }));
        }
        if let Some(account) = site.spec.get("serviceAccountName") {
            spec["serviceAccountName"] = account.clone();
        }
        spec
    }

    /// The volumes with the user's Secrets. Each is mounted at the root, under its name.
    fn secret_volumes(&self) -> impl Iterator<Item = Value> {
        self.jwt_volume().into_iter().chain(self.source_volume())
    }

    /// The fields that all containers of the cluster share, extended by `fields`.
    fn container_with(&self, fields: Value) -> Value {
        let image = self.spec.image.clone().unwrap_or_default();
        let pull_policy = match image.pull_policy {
            PullPolicy::Always => "Always",
            PullPolicy::IfNotPresent => "IfNotPresent",
            PullPolicy::Never => "Never",
        };
        let mut container = json!({
            "name": "cairn",
            "image": self.image(),
            "imagePullPolicy": pull_policy,
            // If a server exits without a termination message, its last log lines show why.
            "terminationMessagePolicy": "FallbackToLogsOnError",
            "command": ["/usr/local/bin/cairn"],
            "securityContext": {
                "allowPrivilegeEscalation": false,
                "readOnlyRootFilesystem": true,
                "capabilities": { "drop": ["ALL"] },
            },
        });
        if let Some(context) = &self.spec.pod.container_security_context {
            container["securityContext"] = to_json(context);
        }
        merge_fields(container, fields)
    }

    /// The server's container in the pod of the member with this number.
    fn container(&self, number: i64) -> Value {
        let probe = |path: &str| json!({ "path": path, "port": "metrics" });
        let mut container = self.container_with(json!({
            "args": self.arguments(number),
            "env": [
                { "name": "CAIRN_BOOTSTRAP_RECORD", "value": format!("/record/{RECORD_FILE}") },
                { "name": "CAIRN_BOOTSTRAP_MARKS", "value": "/marks" },
                { "name": "CAIRN_POD_UID",
                  "valueFrom": { "fieldRef": { "fieldPath": "metadata.uid" } } },
                { "name": "CAIRN_CLUSTER_UID", "value": self.names.identity },
            ],
            "ports": [
                { "name": "client", "containerPort": CLIENT_PORT },
                { "name": "peer", "containerPort": PEER_PORT },
                { "name": "metrics", "containerPort": METRICS_PORT },
            ],
            "startupProbe": {
                "httpGet": probe("/livez"),
                "periodSeconds": 2,
                "timeoutSeconds": 5,
                "failureThreshold": STARTUP_FAILURES,
            },
            "livenessProbe": {
                "httpGet": probe("/livez"),
                "periodSeconds": 10,
                "timeoutSeconds": 5,
                "failureThreshold": 6,
            },
            "readinessProbe": {
                "httpGet": probe(self.readiness_path()),
                "periodSeconds": 3,
                "timeoutSeconds": 3,
                "failureThreshold": 3,
            },
            "volumeMounts": [
                { "name": "data", "mountPath": DATA_MOUNT_PATH },
                // No subPath: the kubelet never refreshes a file that is mounted alone.
                { "name": "record", "mountPath": "/record", "readOnly": true },
                { "name": "marks", "mountPath": "/marks" },
            ],
        }));

        match (&self.spec.pod.resources, self.requests) {
            (Some(resources), _) => container["resources"] = to_json(resources),
            (None, Some(requests)) => container["resources"] = json!({ "requests": requests }),
            (None, None) => {}
        }

        if self.names.tls_mode().has_certificates()
            && let Some(mounts) = container["volumeMounts"].as_array_mut()
        {
            mounts.push(self.certificates_mount());
        }
        let site = self.site_parts();
        if let Some(env) = container["env"].as_array_mut() {
            env.extend(site.env);
            env.extend(self.spec.pod.env.iter().map(to_json));
        }
        if let Some(mounts) = container["volumeMounts"].as_array_mut() {
            mounts.extend(site.mounts);
            mounts.extend(self.spec.pod.volumes.iter().map(|volume| {
                let name = &volume.name;
                json!({ "name": format!("extra-{name}"), "mountPath": format!("/extra/{name}"), "readOnly": true })
            }));
            mounts.extend(self.access_mount());
            mounts.extend(self.secret_volumes().map(|volume| {
                let name = volume["name"].as_str().unwrap_or_default();
                json!({ "name": name, "mountPath": format!("/{name}"), "readOnly": true })
            }));
        }
        container
    }

    /// The server's image.
    pub fn image(&self) -> String {
        let image = self.spec.image.clone().unwrap_or_default();
        let repository = image
            .repository
            .unwrap_or_else(|| self.settings.server_image.clone());
        match image.digest {
            Some(digest) => format!("{repository}@{digest}"),
            None => format!("{repository}:{}", self.version),
        }
    }

    /// The server's command line for the member with this number.
    fn arguments(&self, number: i64) -> Vec<String> {
        let names = self.names;
        let tls_mode = names.tls_mode();
        let listen_urls = |port: i32| {
            tls_mode
                .schemes()
                .iter()
                .map(|scheme| format!("{scheme}://0.0.0.0:{port}"))
                .collect::<Vec<_>>()
                .join(",")
        };
        let mut arguments = vec![
            format!("--name={}", names.member(number)),
            format!("--data-dir={DATA_MOUNT_PATH}/data"),
            format!("--listen-client-urls={}", listen_urls(CLIENT_PORT)),
            format!("--listen-peer-urls={}", listen_urls(PEER_PORT)),
            format!("--listen-metrics-urls=http://0.0.0.0:{METRICS_PORT}"),
            format!("--advertise-client-urls={}", names.client_url(number)),
            format!("--initial-advertise-peer-urls={}", names.peer_url(number)),
            format!("--max-learners={MAX_LEARNERS}"),
        ];

        if tls_mode.has_certificates() {
            arguments.extend(self.certificates_flags());
        }
        arguments.extend(self.access_flags());
        arguments.extend(self.follow_flags());
        arguments.extend(self.site_parts().args);

        let etcd = &self.spec.etcd;
        let level = match etcd.log_level {
            LogLevel::Debug => "debug",
            LogLevel::Info => "info",
            LogLevel::Warn => "warn",
            LogLevel::Error => "error",
        };
        arguments.push(format!("--log-level={level}"));
        let quota = etcd.quota_backend_bytes.as_ref().and_then(quantity::bytes);
        arguments.extend(quota.map(|bytes| format!("{QUOTA_FLAG}={bytes}")));

        let numeric_flags = [
            (
                "heartbeat-interval",
                etcd.heartbeat_interval.map(|ms| ms.to_string()),
            ),
            (
                "election-timeout",
                etcd.election_timeout.map(|ms| ms.to_string()),
            ),
            (
                "max-request-bytes",
                etcd.max_request_bytes.map(|bytes| bytes.to_string()),
            ),
            (
                "max-txn-ops",
                etcd.max_txn_ops.map(|count| count.to_string()),
            ),
        ];
        for (flag, setting) in numeric_flags {
            arguments.extend(setting.map(|setting| format!("--{flag}={setting}")));
        }

        if let Some(compaction) = &etcd.auto_compaction {
            let (mode, retention) = match compaction.revisions {
                Some(revisions) => ("revision", revisions.to_string()),
                None => ("periodic", compaction.retention.clone().unwrap_or_default()),
            };
            arguments.push(format!("--auto-compaction-mode={mode}"));
            arguments.push(format!("--auto-compaction-retention={retention}"));
        }

        // A flag in `spec.etcd.extraArgs` replaces the default corruption check flag of the same name.
        let extra_flags = etcd
            .extra_args
            .iter()
            .map(|arg| (arg.name.as_str(), arg.value.as_str()));
        let is_overridden = |flag: &str| etcd.extra_args.iter().any(|arg| arg.name == flag);
        let has_checkpoints =
            self.lease_checkpoints && !is_overridden("experimental-enable-lease-checkpoint");
        let corruption_check_flags = CORRUPTION_CHECK_FLAGS
            .into_iter()
            .map(|(flag, value)| match flag {
                "feature-gates" if has_checkpoints => (flag, GATES_WITH_CHECKPOINTS),
                _ => (flag, value),
            })
            .filter(|(flag, _)| !is_overridden(flag));
        arguments.extend(
            corruption_check_flags
                .chain(extra_flags)
                .map(|(flag, value)| format!("--{flag}={value}")),
        );
        arguments
    }
}

/// A PVC of a member. Its annotations record the size and StorageClass that the spec asked for.
fn member_pvc(mut metadata: Value, size: &Quantity, class: Option<&str>) -> Value {
    metadata["annotations"][SIZE_ANNOTATION] = to_json(size);
    if let Some(class) = class {
        metadata["annotations"][CLASS_ANNOTATION] = json!(class);
    }
    json!({ "metadata": metadata, "spec": pvc_spec(&to_json(size), class) })
}

fn pvc_spec(size: &Value, class: Option<&str>) -> Value {
    json!({
        "accessModes": ["ReadWriteOnce"],
        "resources": { "requests": { "storage": size } },
        "storageClassName": class,
    })
}

/// Adds the top-level fields of `extra` to `object`, replacing those with the same key.
fn merge_fields(mut object: Value, extra: Value) -> Value {
    if let (Some(fields), Value::Object(extra)) = (object.as_object_mut(), extra) {
        fields.extend(extra);
    }
    object
}

/// A Service port that targets the container port of the same name.
fn port(name: &str, port: i32) -> Value {
    json!({ "name": name, "port": port, "targetPort": name })
}

/// Annotates an object with the hash of its desired state. Extra labels are no drift, so only a changed hash shows that
/// the spec has dropped a label.
fn annotate_desired_hash(object: &mut Value) {
    let hash = hash(object);
    let annotations = &mut object["metadata"]["annotations"];
    match annotations.as_object_mut() {
        Some(annotations) => {
            annotations.insert(DESIRED_HASH_ANNOTATION.to_owned(), json!(hash));
        }
        None => *annotations = json!({ DESIRED_HASH_ANNOTATION: hash }),
    }
}

/// Lists to which other field managers may add entries. The API server merges them by key, so our apply never removes
/// those entries.
const SHARED_LISTS: [&str; 2] = ["/metadata/ownerReferences", "/spec/ports"];

/// Whether an object has all desired fields. Fields that the API server or others added are ignored.
pub fn has_desired_fields<K: Serialize>(actual: &K, desired: &K) -> bool {
    let actual = to_json(actual);
    let mut desired = to_json(desired);
    // A shared list only has to include the desired entries. It is taken out of `desired`, because `has_fields_of` would
    // also require the same length and order.
    let has_shared_entries = SHARED_LISTS.iter().all(|list| {
        let desired_list = desired.pointer_mut(list).map(Value::take);
        let has_entry = |desired_entry| {
            let actual_entries = actual.pointer(list).and_then(Value::as_array);
            actual_entries.is_some_and(|entries| {
                entries
                    .iter()
                    .any(|entry| has_fields_of(entry, desired_entry))
            })
        };
        let desired_entries = desired_list.as_ref().and_then(Value::as_array);
        desired_entries.into_iter().flatten().all(has_entry)
    });
    has_shared_entries && has_fields_of(&actual, &desired)
}

/// Whether `actual` has everything in `desired`. Objects may have extra fields; arrays must match item by item.
fn has_fields_of(actual: &Value, desired: &Value) -> bool {
    match (actual, desired) {
        (Value::Object(actual), Value::Object(desired)) => {
            desired.iter().all(|(key, desired_field)| {
                match actual.get(key) {
                    Some(actual_field) if !desired_field.is_null() => {
                        has_fields_of(actual_field, desired_field)
                    }
                    // The API server omits empty fields, so those may be absent. A desired null matches any value.
                    _ => is_empty(desired_field),
                }
            })
        }
        (Value::Array(actual), Value::Array(desired)) => {
            actual.len() == desired.len()
                && actual.iter().zip(desired).all(|(a, b)| has_fields_of(a, b))
        }
        _ => actual == desired,
    }
}

/// Whether the API server may omit this value.
fn is_empty(desired: &Value) -> bool {
    match desired {
        Value::Null => true,
        Value::Array(items) => items.is_empty(),
        Value::Object(fields) => fields.values().all(is_empty),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crds::cluster::ExtraArg;

    fn settings() -> Settings {
        Settings {
            server_image: "registry.example/cairn".into(),
            version: "0.1.0".into(),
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
            version: "0.1.0",
            restart: None,
            requests: None,
            lease_checkpoints: false,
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
        let requests = resource_requests(status, existing_sets);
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
        // The status of an older cluster has a version and no requests.
        let older_status = EtcdClusterStatus {
            version: Some("0.1.0".into()),
            ..EtcdClusterStatus::default()
        };
        let defaults = json!({ "requests": { "cpu": "100m", "memory": "256Mi" } });
        let new_member = build_member(&empty_status, &[], None);
        assert_eq!(new_member.resources, defaults);
        let old_member = build_member(&older_status, &[], None);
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

        // The defaults do not change the hash of the user's settings.
        assert_eq!(new_member.template.spec_hash, old_member.template.spec_hash);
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
            "--feature-gates=CompactHashCheck=true",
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
