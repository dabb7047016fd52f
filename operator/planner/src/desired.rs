//! Builds the desired objects from a cluster's spec. These functions are pure.

pub mod access;
mod backup;
pub mod certificates;
mod network;
mod placement;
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
        CLASS, CLIENT_PORT, DESIRED_HASH, IDENTITY, MEMBER, METRICS_PORT, Names, PEER_PORT,
        RESTART, SERVING, SIZE, SPEC_HASH, TEMPLATE_HASH, TLS_MODE_ANNOTATION, TlsMode, VERSION,
        VOLUME_UID, WAL_VOLUME,
    },
};

/// The user and group that the server runs as.
const SERVER_UID: i64 = 65532;
/// Mount path of the PVC. The data directory is a subdirectory, because the file system has entries of its own there.
const VOLUME: &str = "/var/lib/cairn";
/// Maximum number of learners in a cluster. All members need the same value, or they would decide the same request
/// differently.
pub const MAX_LEARNERS: usize = 2;
/// Size limit of the volume with the marker files of used bootstrap records.
const MARKS_SIZE: &str = "4Mi";
/// Flags for corruption checks. Members compare hashes after each compaction. There may be no compaction, so they also
/// compare periodically, but only every few hours, because that reads all keys. The initial check stays off: a healthy
/// member would not start beside a corrupt one, and both would be down.
const CORRUPTION_CHECK_FLAGS: [(&str, &str); 2] = [
    ("feature-gates", "CompactHashCheck=true"),
    ("corrupt-check-time", "4h"),
];
/// The server's flag for the maximum database size, in bytes.
pub(crate) const QUOTA_FLAG: &str = "--quota-backend-bytes";
/// Default resource requests for the members of a new cluster. A kubelet evicts pods without requests first. A member
/// with a million keys uses 160 to 250 MiB (`e2e/bench/results`).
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
    /// The latest restart request.
    pub restart: Option<&'a str>,
    /// The resource requests of the server's container that are recorded in the status.
    pub requests: Option<&'a Requests>,
    /// The operator's settings.
    pub settings: &'a Settings,
}

/// Resource requests of a container, by resource name.
pub type Requests = BTreeMap<String, Quantity>;

/// The resource requests of members when `spec.pod.resources` is unset: those recorded in the status. A status without
/// a version is new or was lost. Then the requests of existing StatefulSets are kept, so that no member restarts.
pub fn resource_requests(status: &EtcdClusterStatus, sets: &[&StatefulSet]) -> Option<Requests> {
    if status.version.is_some() {
        return status.requests.clone();
    }
    let Some(set) = sets.first() else {
        let default = DEFAULT_REQUESTS
            .into_iter()
            .map(|(name, amount)| (name.to_owned(), Quantity(amount.to_owned())));
        return Some(default.collect());
    };
    let pod = set.spec.as_ref()?.template.spec.as_ref()?;
    pod.containers.first()?.resources.as_ref()?.requests.clone()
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
    /// The latest restart request.
    pub restart: Option<String>,
    /// The TLS mode of its ports; `None` for a pod from an older operator.
    pub tls_mode: Option<TlsMode>,
}

impl TemplateId {
    /// Reads it from annotations.
    pub fn read(annotations: Option<&BTreeMap<String, String>>) -> Self {
        let annotated = |key: &str| annotations.and_then(|all| all.get(key)).cloned();
        Self {
            spec_hash: annotated(SPEC_HASH).unwrap_or_default(),
            full_hash: annotated(TEMPLATE_HASH).unwrap_or_default(),
            version: annotated(VERSION).unwrap_or_default(),
            restart: annotated(RESTART),
            tls_mode: annotations.and_then(TlsMode::read),
        }
    }

    /// The TLS mode of its ports. A pod from an older operator does not record one, and has that of the cluster.
    pub fn effective_tls_mode(&self, names: &Names) -> TlsMode {
        let of_cluster = if names.secure {
            TlsMode::Tls
        } else {
            TlsMode::Plain
        };
        self.tls_mode.unwrap_or(of_cluster)
    }

    /// Whether it comes from the first operator version, which did not annotate pods.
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
    hex::encode(&Sha256::digest(text.as_bytes())[..8])
}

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
        plain => text.push_str(&plain.to_string()),
    }
}

fn value<T: Serialize>(object: &T) -> Value {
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
        let spec_hash = hash(&json!({
            "etcd": value(&self.spec.etcd),
            "pod": value(&pod),
            // `spec.image` remains as an empty object after all its fields were unset.
            "image": self.spec.image.as_ref().filter(|image| **image != Image::default()),
            "version": self.version,
            "access": Some(self.access_flags()).filter(|flags| !flags.is_empty()),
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

    /// Hash of the whole spec, for the operation's record.
    pub fn spec_hash(&self) -> String {
        hash(&value(self.spec))
    }

    /// The metadata of an object that the cluster owns.
    pub fn metadata(&self, name: String, labels: &BTreeMap<String, String>) -> Value {
        json!({
            "name": name,
            "namespace": self.names.namespace,
            "labels": labels,
            "ownerReferences": [value(&self.owner())],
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
    pub fn first_client_service(&self) -> Result<Service, SpecError> {
        self.service(&ClientService::default())
    }

    fn service(&self, client: &ClientService) -> Result<Service, SpecError> {
        let mut labels = client.labels.clone();
        labels.extend(self.names.labels());
        let mut metadata = self.metadata(self.names.client_service(), &labels);
        metadata["annotations"] = value(&client.annotations);
        let mut service = json!({
            "metadata": metadata,
            "spec": {
                "type": client.r#type.as_str(),
                "selector": self.names.serving_selector(),
                "ports": [port("client", CLIENT_PORT)],
                "loadBalancerClass": client.load_balancer_class,
                "loadBalancerSourceRanges": Some(&client.load_balancer_source_ranges).filter(|ranges| !ranges.is_empty()),
                "externalTrafficPolicy": client.external_traffic_policy,
            },
        });
        annotate_desired_hash(&mut service);
        parse_object("the client Service", service)
    }

    /// The PodDisruptionBudget. It uses a number, because the disruption controller would take a percentage of each
    /// StatefulSet.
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
        number: i64,
        record: &Record,
        volume_uid: Option<&str>,
        resource_version: Option<&str>,
    ) -> Result<ConfigMap, SpecError> {
        let mut metadata =
            self.metadata(self.names.member(number), &self.names.member_labels(number));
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
    pub fn data_pvc(&self, number: i64) -> Result<PersistentVolumeClaim, SpecError> {
        let storage = &self.spec.storage;
        let mut metadata =
            self.metadata(self.names.member(number), &self.names.member_labels(number));
        if storage.retain.on_delete == RetainPolicy::Retain {
            metadata["ownerReferences"] = json!([]);
        }
        if self.names.identity != self.names.uid {
            metadata["annotations"][IDENTITY] = json!(self.names.identity);
        }
        if storage.wal.is_some() {
            metadata["annotations"][WAL_VOLUME] = json!(self.names.wal_volume(number));
        }
        let class = storage.storage_class_name.as_deref();
        parse_object("the PVC", member_claim(metadata, &storage.size, class))
    }

    /// A member's StatefulSet: one pod on the PVC that the operator created. It has no volume claim templates, which
    /// would give an empty volume to a member that lost its PVC.
    ///
    /// With `serving`, new pods have the label that the client Service selects. With `stopped`, it has zero replicas.
    pub fn set(&self, number: i64, serving: bool, stopped: bool) -> Result<StatefulSet, SpecError> {
        let labels = self.names.member_labels(number);
        let metadata = self.metadata(self.names.member(number), &labels);

        let mut annotations = self.configured_pod_annotations();
        annotations.extend(self.template_id().annotations());
        let mut pod_labels = self.pod_labels(number);
        if serving {
            pod_labels.insert(SERVING.to_owned(), "true".to_owned());
        }

        let mut selector = self.names.pod_selector();
        selector.insert(MEMBER.to_owned(), number.to_string());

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
                        "spec": self.pod(number),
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
        labels.remove(SERVING);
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

        let mut set = |key: &str, field: Value| {
            spec[key] = field;
        };
        if let Some(context) = &pod.security_context {
            set("securityContext", value(context));
        }
        if let Some(nodes) = pod
            .affinity
            .as_ref()
            .and_then(|affinity| affinity.node_affinity.as_ref())
        {
            set("affinity", json!({ "nodeAffinity": nodes }));
        }
        if !pod.node_selector.is_empty() {
            set("nodeSelector", value(&pod.node_selector));
        }
        if !pod.tolerations.is_empty() {
            set("tolerations", value(&pod.tolerations));
        }
        if let Some(class) = &pod.priority_class_name {
            set("priorityClassName", json!(class));
        }
        if let Some(account) = &pod.service_account_name {
            set("serviceAccountName", json!(account));
        }
        let image = self.spec.image.clone().unwrap_or_default();
        if !image.pull_secrets.is_empty() {
            set("imagePullSecrets", value(&image.pull_secrets));
        }

        merge_fields(spec, fields)
    }

    fn pod(&self, number: i64) -> Value {
        let member = self.names.member(number);
        let mut spec = self.pod_with(json!({
            "terminationGracePeriodSeconds": self.spec.pod.termination_grace_period_seconds,
            "topologySpreadConstraints": self.topology_spread(),
            "containers": [self.container(number)],
            "volumes": [
                { "name": "data", "persistentVolumeClaim": { "claimName": member } },
                { "name": "record", "configMap": { "name": member, "optional": true } },
                { "name": "marks", "emptyDir": { "sizeLimit": MARKS_SIZE } },
            ],
        }));
        if let Some(affinity) = self.affinity() {
            spec["affinity"] = value(&affinity);
        }
        if self.names.tls_mode().has_certificates()
            && let Some(volumes) = spec["volumes"].as_array_mut()
        {
            volumes.push(self.certificates_volume(number));
        }
        if let Some(volumes) = spec["volumes"].as_array_mut() {
            volumes.extend(self.access_volume());
        }
        spec
    }

    /// The fields that all containers of the cluster share, extended by `more`.
    fn container_with(&self, more: Value) -> Value {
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
            container["securityContext"] = value(context);
        }
        merge_fields(container, more)
    }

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
                "httpGet": probe("/readyz"),
                "periodSeconds": 3,
                "timeoutSeconds": 3,
                "failureThreshold": 3,
            },
            "volumeMounts": [
                { "name": "data", "mountPath": VOLUME },
                // No subPath: the kubelet never refreshes a file that is mounted alone.
                { "name": "record", "mountPath": "/record", "readOnly": true },
                { "name": "marks", "mountPath": "/marks" },
            ],
        }));

        match (&self.spec.pod.resources, self.requests) {
            (Some(resources), _) => container["resources"] = value(resources),
            (None, Some(requests)) => container["resources"] = json!({ "requests": requests }),
            (None, None) => {}
        }

        if self.names.tls_mode().has_certificates()
            && let Some(mounts) = container["volumeMounts"].as_array_mut()
        {
            mounts.push(self.certificates_mount());
        }
        if let Some(mounts) = container["volumeMounts"].as_array_mut() {
            mounts.extend(self.access_mount());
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

    fn arguments(&self, number: i64) -> Vec<String> {
        let names = self.names;
        let tls_mode = names.tls_mode();
        let listen = |port: i32| {
            tls_mode
                .schemes()
                .iter()
                .map(|scheme| format!("{scheme}://0.0.0.0:{port}"))
                .collect::<Vec<_>>()
                .join(",")
        };
        let mut arguments = vec![
            format!("--name={}", names.member(number)),
            format!("--data-dir={VOLUME}/data"),
            format!("--listen-client-urls={}", listen(CLIENT_PORT)),
            format!("--listen-peer-urls={}", listen(PEER_PORT)),
            format!("--listen-metrics-urls=http://0.0.0.0:{METRICS_PORT}"),
            format!("--advertise-client-urls={}", names.client_url(number)),
            format!("--initial-advertise-peer-urls={}", names.peer_url(number)),
            format!("--max-learners={MAX_LEARNERS}"),
        ];

        if tls_mode.has_certificates() {
            arguments.extend(self.certificates_flags());
        }
        arguments.extend(self.access_flags());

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
        for (flag, number) in numeric_flags {
            arguments.extend(number.map(|number| format!("--{flag}={number}")));
        }

        if let Some(compaction) = &etcd.auto_compaction {
            let (mode, retention) = match compaction.revisions {
                Some(revisions) => ("revision", revisions.to_string()),
                None => ("periodic", compaction.retention.clone().unwrap_or_default()),
            };
            arguments.push(format!("--auto-compaction-mode={mode}"));
            arguments.push(format!("--auto-compaction-retention={retention}"));
        }

        let extra_flags = etcd
            .extra_args
            .iter()
            .map(|arg| (arg.name.as_str(), arg.value.as_str()));
        let is_overridden = |flag: &str| etcd.extra_args.iter().any(|arg| arg.name == flag);
        let checks = CORRUPTION_CHECK_FLAGS
            .into_iter()
            .filter(|(flag, _)| !is_overridden(flag));
        arguments.extend(
            checks
                .chain(extra_flags)
                .map(|(flag, value)| format!("--{flag}={value}")),
        );
        arguments
    }
}

/// A PVC of a member. Its annotations record the size and StorageClass that the spec asked for.
fn member_claim(mut metadata: Value, size: &Quantity, class: Option<&str>) -> Value {
    metadata["annotations"][SIZE] = value(size);
    if let Some(class) = class {
        metadata["annotations"][CLASS] = json!(class);
    }
    json!({ "metadata": metadata, "spec": claim_spec(&value(size), class) })
}

fn claim_spec(size: &Value, class: Option<&str>) -> Value {
    json!({
        "accessModes": ["ReadWriteOnce"],
        "resources": { "requests": { "storage": size } },
        "storageClassName": class,
    })
}

fn merge_fields(mut object: Value, more: Value) -> Value {
    if let (Some(fields), Value::Object(more)) = (object.as_object_mut(), more) {
        fields.extend(more);
    }
    object
}

fn port(name: &str, port: i32) -> Value {
    json!({ "name": name, "port": port, "targetPort": name })
}

/// Annotates an object with the hash of its desired state, so that a label removed from the spec is detected.
fn annotate_desired_hash(object: &mut Value) {
    let hash = hash(object);
    let annotations = &mut object["metadata"]["annotations"];
    match annotations.as_object_mut() {
        Some(annotations) => {
            annotations.insert(DESIRED_HASH.to_owned(), json!(hash));
        }
        None => *annotations = json!({ DESIRED_HASH: hash }),
    }
}

/// Lists to which other field managers may add entries. The API server merges them by key, so our apply never removes
/// those entries.
const SHARED_LISTS: [&str; 2] = ["/metadata/ownerReferences", "/spec/ports"];

/// Whether an object has all desired fields. Fields that the API server or others added are ignored.
pub fn has_desired_fields<K: Serialize>(actual: &K, desired: &K) -> bool {
    let actual = value(actual);
    let mut desired = value(desired);
    let has_shared_entries = SHARED_LISTS.iter().all(|list| {
        let desired = desired.pointer_mut(list).map(Value::take);
        let has_entry = |desired| {
            let actual = actual.pointer(list).and_then(Value::as_array);
            actual.is_some_and(|actual| actual.iter().any(|actual| contains(actual, desired)))
        };
        let desired = desired.as_ref().and_then(Value::as_array);
        desired.into_iter().flatten().all(has_entry)
    });
    has_shared_entries && contains(&actual, &desired)
}

fn contains(actual: &Value, desired: &Value) -> bool {
    match (actual, desired) {
        (Value::Object(actual), Value::Object(desired)) => desired.iter().all(|(key, desired)| {
            let actual = actual.get(key).filter(|_| !desired.is_null());
            actual.map_or_else(|| is_empty(desired), |actual| contains(actual, desired))
        }),
        (Value::Array(actual), Value::Array(desired)) => {
            actual.len() == desired.len() && actual.iter().zip(desired).all(|(a, b)| contains(a, b))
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
            identity: "uid-1".into(),
            secure: false,
            accepts_tls_and_plaintext: false,
        }
    }

    pub(super) fn with<T>(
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
            settings: &settings(),
        })
    }

    #[test]
    fn pods_pass_the_restricted_standard() {
        let set = with(|_| {}, |desired| desired.set(0, false, false).unwrap());
        let pod = set.spec.unwrap().template.spec.unwrap();
        let security = pod.security_context.unwrap();
        assert_eq!(security.run_as_non_root, Some(true));
        assert_eq!(security.seccomp_profile.unwrap().type_, "RuntimeDefault");
        assert_eq!(security.fs_group, Some(SERVER_UID));
        assert_eq!(pod.automount_service_account_token, Some(false));
        let container = pod.containers[0].security_context.clone().unwrap();
        assert_eq!(container.allow_privilege_escalation, Some(false));
        assert_eq!(container.read_only_root_filesystem, Some(true));
        assert_eq!(container.capabilities.unwrap().drop.unwrap(), ["ALL"]);
    }

    /// The status of an older cluster has a version and no requests.
    #[test]
    fn default_requests_apply_only_to_new_clusters() {
        let requested =
            |status: &EtcdClusterStatus, sets: &[&StatefulSet], configured: Option<Value>| {
                let requests = resource_requests(status, sets);
                let resources =
                    configured.map(|configured| serde_json::from_value(configured).unwrap());
                let set = with(
                    |spec| spec.pod.resources = resources,
                    |desired| {
                        let requests = requests.as_ref();
                        let desired = Desired {
                            requests,
                            ..desired
                        };
                        (desired.set(0, false, false).unwrap(), desired.template_id())
                    },
                );
                let pod = value(&set.0)["spec"]["template"]["spec"].clone();
                (pod["containers"][0]["resources"].clone(), set)
            };

        let new = EtcdClusterStatus::default();
        let older = EtcdClusterStatus {
            version: Some("0.1.0".into()),
            ..EtcdClusterStatus::default()
        };
        let defaults = json!({ "requests": { "cpu": "100m", "memory": "256Mi" } });
        let (resources, (set, template)) = requested(&new, &[], None);
        assert_eq!(resources, defaults);
        let (resources, (set_without_requests, old_template)) = requested(&older, &[], None);
        assert_eq!(resources, Value::Null);
        // Neither a newer operator nor a lost status adds requests to running members.
        assert_eq!(old_template, with(|_| {}, |desired| desired.template_id()));
        assert_eq!(requested(&new, &[&set], None).1.1, template);
        assert_eq!(
            requested(&new, &[&set_without_requests], None).1.1,
            old_template
        );
        // Resources in the spec replace the defaults entirely, even when they are empty.
        let configured = json!({ "limits": { "memory": "4Gi" } });
        assert_eq!(requested(&new, &[], Some(configured.clone())).0, configured);
        assert_eq!(requested(&new, &[], Some(json!({}))).0, json!({}));
        // The defaults do not change the hash of the user's settings.
        assert_eq!(template.spec_hash, old_template.spec_hash);
    }

    #[test]
    fn record_mount_is_optional_without_sub_path() {
        let set = with(|_| {}, |desired| desired.set(2, false, false).unwrap());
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
        let set = with(
            |spec| {
                for (key, value) in [(SERVING, "true"), (MEMBER, "7"), ("team", "a")] {
                    spec.pod.labels.insert(key.into(), value.into());
                }
            },
            |desired| desired.set(1, false, false).unwrap(),
        );
        let labels = set.spec.unwrap().template.metadata.unwrap().labels.unwrap();
        assert_eq!(labels[MEMBER], "1");
        assert_eq!(labels["team"], "a");
        assert!(!labels.contains_key(SERVING));
    }

    fn pod_of(spec: Value) -> Value {
        let spec = serde_json::from_value(spec).unwrap();
        with(|default| *default = spec, |desired| desired.pod(0))
    }

    #[test]
    fn configured_placement_is_added_to_the_anti_affinity() {
        let zones =
            json!({ "topologyKey": "zone", "labelSelector": { "matchLabels": { "a": "b" } } });
        let required = "requiredDuringSchedulingIgnoredDuringExecution";
        let pod = pod_of(json!({ "pod": {
            "antiAffinity": "Required",
            "affinity": { "podAntiAffinity": { required: [zones] }, "nodeAffinity": {} },
            "topologySpreadConstraints": [{ "maxSkew": 2, "topologyKey": "rack", "whenUnsatisfiable": "DoNotSchedule" }],
        } }));
        let terms = &pod["affinity"]["podAntiAffinity"][required];
        assert_eq!(terms[0], zones);
        assert_eq!(terms[1]["topologyKey"], "kubernetes.io/hostname");
        assert_eq!(pod["affinity"]["nodeAffinity"], json!({}));
        let [spread] = &pod["topologySpreadConstraints"].as_array().unwrap()[..] else {
            panic!("{pod}");
        };
        assert_eq!(spread["topologyKey"], "rack");
        assert_eq!(spread["labelSelector"], terms[1]["labelSelector"]);
    }

    #[test]
    fn a_configured_security_context_replaces_the_default() {
        let pod_context = json!({ "runAsNonRoot": true });
        let container_context = json!({ "runAsUser": 7 });
        let pod = pod_of(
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
            let pod = pod_of(json!({ "etcd": { "autoCompaction": compaction } }));
            let arguments = pod["containers"][0]["args"].as_array().unwrap();
            assert!(arguments.contains(&json!(format!("--auto-compaction-mode={mode}"))));
            assert!(arguments.contains(&json!(format!("--auto-compaction-retention={retention}"))));
        }
    }

    #[test]
    fn flags_follow_the_spec() {
        let arguments = with(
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
        let plain = with(|_| {}, |desired| desired.template_id());
        let scaled = with(|spec| spec.replicas = 5, |desired| desired.template_id());
        let debug_level = with(
            |spec| spec.etcd.log_level = LogLevel::Debug,
            |desired| desired.template_id(),
        );
        let other = Settings {
            server_image: "elsewhere.example/cairn".into(),
            ..settings()
        };
        let other_image = with(
            |_| {},
            |desired| {
                let settings = &other;
                Desired {
                    settings,
                    ..desired
                }
                .template_id()
            },
        );

        assert_eq!(plain, scaled);
        assert!(
            plain.spec_hash != debug_level.spec_hash && plain.full_hash != debug_level.full_hash
        );
        assert!(
            plain.spec_hash == other_image.spec_hash && plain.full_hash != other_image.full_hash
        );
    }

    #[test]
    fn pod_annotations_identify_the_template() {
        let (template, set) = with(
            |spec| {
                let conflicting = [(SPEC_HASH.to_owned(), "mine".to_owned())];
                spec.pod.annotations.extend(conflicting);
            },
            |desired| {
                let restart = Some("today");
                let desired = Desired { restart, ..desired };
                (desired.template_id(), desired.set(3, false, false).unwrap())
            },
        );
        let metadata = set.spec.unwrap().template.metadata.unwrap();
        assert_eq!(TemplateId::read(metadata.annotations.as_ref()), template);
        assert_eq!(template.restart.as_deref(), Some("today"));
    }

    #[test]
    fn pvcs_outlive_the_cluster_by_default() {
        let retained = with(|_| {}, |desired| desired.data_pvc(0).unwrap());
        assert!(
            retained
                .metadata
                .owner_references
                .unwrap_or_default()
                .is_empty()
        );
        let owned = with(
            |spec| spec.storage.retain.on_delete = RetainPolicy::Delete,
            |desired| desired.data_pvc(0).unwrap(),
        );
        assert_eq!(owned.metadata.owner_references.unwrap()[0].uid, "uid-1");
    }

    #[test]
    fn removed_label_counts_as_drift() {
        let labelled = |label: bool| {
            with(
                |spec| {
                    if label {
                        spec.services.client.labels.insert("a".into(), "b".into());
                    }
                },
                |desired| desired.client_service().unwrap(),
            )
        };
        assert!(has_desired_fields(&labelled(true), &labelled(true)));
        assert!(!has_desired_fields(&labelled(true), &labelled(false)));
        let mut defaulted = labelled(false);
        defaulted.spec.as_mut().unwrap().cluster_ip = Some("10.0.0.1".into());
        assert!(has_desired_fields(&defaulted, &labelled(false)));
    }

    #[test]
    fn added_port_is_no_drift_but_changed_port_is() {
        let desired = with(|_| {}, |desired| desired.client_service().unwrap());
        let edited = |edit: fn(&mut Value)| {
            let mut service = value(&desired);
            edit(&mut service["spec"]["ports"]);
            parse_object::<Service>("the edited Service", service).unwrap()
        };

        let added = edited(|ports| {
            let ports = ports.as_array_mut().unwrap();
            ports.insert(0, json!({ "name": "own", "port": 9100 }));
        });
        assert!(has_desired_fields(&added, &desired));
        assert!(!has_desired_fields(&desired, &added));
        let changed = edited(|ports| ports[0]["port"] = json!(9100));
        assert!(!has_desired_fields(&changed, &desired));
        assert!(!has_desired_fields(
            &edited(|ports| *ports = json!([])),
            &desired
        ));
    }
}
