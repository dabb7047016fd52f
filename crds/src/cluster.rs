//! `EtcdCluster`: the spec of one etcd cluster, with its validation rules and defaults.

use std::{collections::BTreeMap, time::Duration};

use k8s_openapi::{
    api::{
        core::v1::{
            Affinity, EnvVar, LocalObjectReference, PodSecurityContext, ResourceRequirements,
            SecurityContext, Toleration, TopologySpreadConstraint,
        },
        networking::v1::NetworkPolicyPeer,
    },
    apimachinery::pkg::api::resource::Quantity,
};
use kube::{CustomResource, KubeSchema, core::Rule};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::{
    auth::Auth,
    backup::{Backup, Bootstrap, SecretRef},
    duration,
    extras::ExtraVolume,
    limits::{Audit, ClientLimits},
    migration::Migrate,
    replication::Replication,
    status::EtcdClusterStatus,
    users::SecretKeyRef,
};

/// Maximum length of a cluster's name in bytes, so that the names of its pods and Services are valid DNS labels.
pub const MAX_NAME_BYTES: usize = 42;

/// CPU requests and limits must be below this. No member uses that many, so a larger number was meant as millicores.
const MAX_CPUS: u32 = 100;

/// The pattern of a label value.
const LABEL_VALUE_PATTERN: &str = "^(([A-Za-z0-9][-A-Za-z0-9_.]*)?[A-Za-z0-9])?$";
/// The pattern of a label or annotation key.
const METADATA_KEY_PATTERN: &str = "^([a-z0-9]([-a-z0-9]*[a-z0-9])?([.][a-z0-9]([-a-z0-9]*[a-z0-9])?)*/)?[A-Za-z0-9]([-A-Za-z0-9_.]{0,61}[A-Za-z0-9])?$";
/// Maximum number of common labels, and of common annotations.
const MAX_COMMON_KEYS: usize = 64;
/// The pattern of an IPv4 or IPv6 network in CIDR notation.
const CIDR_PATTERN: &str = r"^(((25[0-5]|2[0-4][0-9]|1?[0-9]?[0-9])\.){3}(25[0-5]|2[0-4][0-9]|1?[0-9]?[0-9])/(3[0-2]|[12]?[0-9])|[0-9A-Fa-f:.]*:[0-9A-Fa-f:.]*/(12[0-8]|1[01][0-9]|[1-9]?[0-9]))$";

/// Server flags that `extraArgs` may not set: the operator sets them itself, or could not manage a member that has
/// them. The CEL rule of [`EtcdSettings::extra_args`] is generated from this list.
pub const OPERATOR_FLAGS: &[&str] = &[
    "advertise-client-urls",
    "auto-tls",
    "cert-file",
    "client-cert-allowed-hostname",
    "client-cert-auth",
    "config-file",
    "data-dir",
    "discovery",
    "discovery-endpoints",
    "discovery-srv",
    "discovery-srv-name",
    "discovery-token",
    "election-timeout",
    "force-new-cluster",
    "heartbeat-interval",
    "initial-advertise-peer-urls",
    "initial-cluster",
    "initial-cluster-state",
    "initial-cluster-token",
    "key-file",
    "listen-client-http-urls",
    "listen-client-urls",
    "listen-metrics-urls",
    "listen-peer-urls",
    "log-level",
    "max-learners",
    "max-request-bytes",
    "max-txn-ops",
    "name",
    "peer-auto-tls",
    "peer-cert-allowed-cn",
    "peer-cert-allowed-hostname",
    "peer-cert-file",
    "peer-client-cert-auth",
    "peer-key-file",
    "peer-skip-client-san-verification",
    "peer-trusted-ca-file",
    "quota-backend-bytes",
    "trusted-ca-file",
    "unsafe-no-fsync",
    "wal-dir",
];

/// An etcd cluster: its members, their volumes and its Services.
#[derive(CustomResource, KubeSchema, Serialize, Deserialize, Clone, Debug, PartialEq)]
#[kube(
    group = "cairn.dev",
    version = "v1alpha1",
    kind = "EtcdCluster",
    plural = "etcdclusters",
    singular = "etcdcluster",
    shortname = "etcd",
    namespaced,
    status = "EtcdClusterStatus",
    derive = "PartialEq",
    doc = "An etcd cluster: its members, their volumes and its Services.",
    scale(
        spec_replicas_path = ".spec.replicas",
        status_replicas_path = ".status.replicas",
        label_selector_path = ".status.selector"
    ),
    validation = Rule::new("self.metadata.name.size() <= 42").message("the name of an EtcdCluster has at most 42 characters, so that its pods' names fit into DNS"),
    validation = Rule::new("self.metadata.name.matches('^[a-z]([-a-z0-9]*[a-z0-9])?$')").message("the name of an EtcdCluster starts with a letter and holds only a-z, 0-9 and '-', as its services are named after it"),
    printcolumn(name = "Ready", type_ = "string", json_path = ".status.ready", description = "Healthy members and desired members"),
    printcolumn(name = "Status", type_ = "string", json_path = ".status.phase"),
    printcolumn(name = "Leader", type_ = "string", json_path = ".status.leader"),
    printcolumn(name = "Version", type_ = "string", json_path = ".status.runningVersion"),
    printcolumn(name = "DB Size", type_ = "string", json_path = ".status.dbSize", description = "Size of the largest database of a member, rounded up"),
    printcolumn(name = "Backup", type_ = "string", json_path = ".status.conditions[?(@.type=='BackupHealthy')].reason", description = "Archiving if backups are healthy, otherwise their problem"),
    printcolumn(name = "Age", type_ = "date", json_path = ".metadata.creationTimestamp"),
    printcolumn(name = "Message", type_ = "string", json_path = ".status.conditions[?(@.type=='Ready')].message", priority = 1)
)]
#[serde(rename_all = "camelCase")]
#[x_kube(validation = Rule::new("!has(self.auth) || !self.auth.enabled || has(self.auth.rootPasswordSecretRef) || !has(self.tls) || !has(self.tls.enabled) || self.tls.enabled").message("authentication needs TLS: the operator is identified by its certificate. Set tls.enabled to true, auth.enabled to false, or auth.rootPasswordSecretRef"))]
#[x_kube(validation = Rule::new("!has(self.auth) || !has(self.auth.jwt) || !has(self.etcd) || !has(self.etcd.extraArgs) || !self.etcd.extraArgs.exists(arg, arg.name == 'auth-token')").message("auth.jwt replaces the flag auth-token: remove it from etcd.extraArgs"))]
#[x_kube(validation = Rule::new("has(self.backup) || !has(self.bootstrap) || !has(self.bootstrap.onExistingBackup) || self.bootstrap.onExistingBackup != 'Restore'").message("bootstrap.onExistingBackup: Restore reads the archive in spec.backup: set backup, or remove onExistingBackup"))]
pub struct EtcdClusterSpec {
    /// Number of voting members: odd, 1 to 9.
    #[serde(default = "default_replicas")]
    #[schemars(range(min = 1, max = 9))]
    #[x_kube(validation = Rule::new("self % 2 == 1").message("replicas is odd: an even member adds cost and no tolerance of failures"))]
    pub replicas: i32,

    /// Version of Cairn that members run, for example 0.3.0. This is not an etcd version. If unset, the operator's version at creation is used and kept.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(regex(pattern = r"^[0-9]+\.[0-9]+\.[0-9]+([-+.][0-9A-Za-z.+-]*)?$"))]
    pub version: Option<String>,

    /// Image of the server, if it is not the operator's default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub image: Option<Image>,

    /// Labels for all objects of the cluster. The operator's own labels, and those of spec.pod and spec.services, take precedence. A change restarts the members one by one.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[schemars(schema_with = "common_labels_schema")]
    pub common_labels: BTreeMap<String, String>,

    /// Annotations for all objects of the cluster, by the same rules as commonLabels.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[schemars(schema_with = "common_annotations_schema")]
    pub common_annotations: BTreeMap<String, String>,

    /// Settings of the server.
    #[serde(default)]
    pub etcd: EtcdSettings,

    /// Volumes of the members.
    #[serde(default)]
    pub storage: Storage,

    /// Pods of the members.
    #[serde(default)]
    pub pod: PodSettings,

    /// Services of the cluster.
    #[serde(default)]
    pub services: Services,

    /// Network access to the members, as a NetworkPolicy.
    #[serde(default)]
    pub network_policy: NetworkAccess,

    /// When members are defragmented, which reclaims the space of deleted and compacted keys. If unset, this happens only with the annotation cairn.dev/defragment.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub defrag: Option<Defrag>,

    /// Continuous backups, from which the cluster can be restored to any moment.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backup: Option<Backup>,

    /// The data that a new cluster starts with. It has no effect on a cluster that has data.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bootstrap: Option<Bootstrap>,

    /// Makes this cluster one of two sites: the primary, or its standby.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replication: Option<Box<Replication>>,

    /// When failed members are replaced.
    #[serde(default)]
    pub repair: Repair,

    /// How changes are rolled out to running members.
    #[serde(default)]
    pub update: Update,

    /// When the operator may do work that can wait: restarts needed only by a newer operator version, defragmentation by rule, and CA rotation by age. If unset, it does such restarts only together with other changes, and the other work at any time. Repairs, certificate renewals and requests by annotation never wait for a window.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 8))]
    pub maintenance_windows: Vec<MaintenanceWindow>,

    /// TLS between clients and members, and among members.
    #[serde(default)]
    pub tls: Tls,

    /// Authentication of clients, and the issuers whose tokens members accept. If unset, the operator neither enables nor disables authentication.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub auth: Option<Box<Auth>>,

    /// Limits for clients and prefixes. Adding or removing this field restarts the members one by one. Changes within it need no restart.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub client_limits: Option<Box<ClientLimits>>,

    /// The audit stream: a record of each change, login and denied call. Write {} for the defaults. A change restarts the members one by one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub audit: Option<Box<Audit>>,

    /// Suspends reconciliation of this cluster. Its pods keep running, and their certificates are renewed.
    #[serde(default)]
    pub paused: bool,

    /// Stops all members and deletes their pods. Their volumes are kept, and the members continue with their data when this is false again.
    #[serde(default)]
    pub hibernated: bool,

    /// Makes the API server refuse to delete this object and its namespace, by admission policies that are installed with the CRDs.
    #[serde(default)]
    pub deletion_protection: bool,
}

impl EtcdClusterSpec {
    /// `spec.backup.beforeDeletion`.
    pub fn needs_final_base(&self) -> bool {
        self.backup
            .as_ref()
            .is_some_and(|backup| backup.before_deletion)
    }

    /// Whether members accept tokens of any issuer.
    pub fn has_issuers(&self) -> bool {
        self.auth.as_deref().is_some_and(Auth::has_issuers)
    }

    /// The etcd that the cluster replaces.
    pub fn migrate(&self) -> Option<&Migrate> {
        self.bootstrap.as_ref()?.migrate.as_deref()
    }

    /// Where the password of the user root is.
    pub fn root_password(&self) -> Option<&SecretKeyRef> {
        self.auth.as_ref()?.root_password_secret_ref.as_ref()
    }

    /// Whether members read settings from a ConfigMap, which they reload while they run.
    pub fn needs_access_files(&self) -> bool {
        self.has_issuers() || self.client_limits.is_some()
    }
}

/// The server's image.
#[derive(KubeSchema, Serialize, Deserialize, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase")]
pub struct Image {
    /// Repository without tag; the version is the tag.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 255))]
    #[x_kube(validation = Rule::new("!self.contains('@') && !self.matches(':[^/]*$')").message("repository is registry.example/cairn, without tag and digest: spec.version is the tag, spec.image.digest the digest"))]
    pub repository: Option<String>,
    /// Digest, used in place of the version's tag.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(regex(pattern = "^sha256:[0-9a-f]{64}$"))]
    pub digest: Option<String>,
    /// When the kubelet pulls the image.
    #[serde(default)]
    pub pull_policy: PullPolicy,
    /// Secrets with credentials for the registry.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 8))]
    pub pull_secrets: Vec<LocalObjectReference>,
}

/// When the kubelet pulls an image.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum PullPolicy {
    /// At every start.
    Always,
    /// When the node does not have it.
    #[default]
    IfNotPresent,
    /// Never; the node has it.
    Never,
}

/// Settings of the server. Unset fields have etcd's defaults.
#[derive(KubeSchema, Serialize, Deserialize, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase")]
#[x_kube(validation = Rule::new("(has(self.electionTimeout) ? self.electionTimeout : 1000) >= 5 * (has(self.heartbeatInterval) ? self.heartbeatInterval : 100)").message("electionTimeout (1000 when unset) is at least five times heartbeatInterval (100 when unset): the server does not start otherwise"))]
#[x_kube(validation = Rule::new("!has(self.autoCompaction) || !has(self.extraArgs) || !self.extraArgs.exists(arg, arg.name.startsWith('auto-compaction-'))").message("autoCompaction replaces the flags auto-compaction-mode and auto-compaction-retention: remove them from extraArgs"))]
pub struct EtcdSettings {
    /// Maximum size of the database. Above it, writes are refused and the NOSPACE alarm is raised.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[x_kube(validation = size_rule("quotaBackendBytes"))]
    pub quota_backend_bytes: Option<Quantity>,
    /// Time between heartbeats, in milliseconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 10, max = 10_000))]
    pub heartbeat_interval: Option<i64>,
    /// Time without a heartbeat after which a member starts an election, in milliseconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 50, max = 50_000))]
    pub election_timeout: Option<i64>,
    /// Maximum size of a request in bytes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1024, max = 104_857_600))]
    pub max_request_bytes: Option<i64>,
    /// Maximum number of operations in a transaction.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1, max = 100_000))]
    pub max_txn_ops: Option<i64>,
    /// How much history members keep. If unset, they keep all of it until a client compacts it, as kube-apiserver does.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub auto_compaction: Option<AutoCompaction>,
    /// Log level of the server.
    #[serde(default)]
    pub log_level: LogLevel,
    /// Additional flags, without the leading dashes. Flags that the operator sets are refused.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 32), schema_with = "extra_args_schema")]
    pub extra_args: Vec<ExtraArg>,
}

/// How much history members keep.
#[derive(KubeSchema, Serialize, Deserialize, Clone, Debug, Default, PartialEq)]
#[x_kube(validation = Rule::new("has(self.retention) != has(self.revisions)").message("autoCompaction needs either retention, such as 1h, or revisions, such as 10000"))]
pub struct AutoCompaction {
    /// Keeps the history of this time, for example 1h.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(
        regex(pattern = r"^([0-9]{1,6}h)?([0-9]{1,6}m)?([0-9]{1,6}s)?$"),
        length(min = 2, max = 21)
    )]
    #[x_kube(validation = Rule::new("self.matches('[1-9]')").message("a retention of 0 turns auto-compaction off: remove autoCompaction instead"))]
    pub retention: Option<String>,
    /// Keeps this number of revisions. Older ones are compacted every five minutes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1))]
    pub revisions: Option<i64>,
}

/// Log level of the server.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Copy, Debug, Default, PartialEq, Eq)]
#[serde(rename_all = "lowercase")]
pub enum LogLevel {
    /// Debug messages and everything below.
    Debug,
    /// Normal operation, warnings and errors.
    #[default]
    Info,
    /// Warnings and errors.
    Warn,
    /// Errors only.
    Error,
}

/// One flag of the server.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, PartialEq)]
pub struct ExtraArg {
    /// The flag's name without dashes.
    #[schemars(regex(pattern = "^[a-z][a-z0-9-]*$"), length(max = 64))]
    pub name: String,
    /// Its value.
    #[schemars(length(max = 1024))]
    pub value: String,
}

/// The schema of `extraArgs`. Its CEL rules refuse [`OPERATOR_FLAGS`] and duplicate flags.
fn extra_args_schema(generator: &mut schemars::SchemaGenerator) -> schemars::Schema {
    let item = <ExtraArg as JsonSchema>::json_schema(generator);
    let denied = OPERATOR_FLAGS
        .iter()
        .map(|flag| format!("'{flag}'"))
        .collect::<Vec<_>>()
        .join(",");
    schemars::json_schema!({
        "type": "array",
        "items": item,
        "maxItems": 32,
        "x-kubernetes-validations": [
            {
                "rule": format!("self.all(arg, !(arg.name in [{denied}]) && !arg.name.startsWith('cairn-'))"),
                "message": "extraArgs may not name a flag that the operator sets itself",
            },
            {
                "rule": "self.all(arg, self.exists_one(other, other.name == arg.name))",
                "message": "extraArgs names a flag twice",
            },
        ],
    })
}

/// The schema of a map of labels, whose values must be valid for Kubernetes.
fn labels_schema(_: &mut schemars::SchemaGenerator) -> schemars::Schema {
    let value = json!({ "type": "string", "maxLength": 63, "pattern": LABEL_VALUE_PATTERN });
    schemars::json_schema!({ "type": "object", "additionalProperties": value })
}

fn common_labels_schema(generator: &mut schemars::SchemaGenerator) -> schemars::Schema {
    with_valid_keys(labels_schema(generator))
}

fn common_annotations_schema(_: &mut schemars::SchemaGenerator) -> schemars::Schema {
    let value = json!({ "type": "string" });
    with_valid_keys(schemars::json_schema!({ "type": "object", "additionalProperties": value }))
}

/// Adds the rule that all keys of a map are valid label or annotation keys. Every object of the cluster gets these
/// keys, so an invalid one would keep the operator from creating any object, even for a repair.
fn with_valid_keys(mut map: schemars::Schema) -> schemars::Schema {
    let rule = json!({
        "rule": format!("self.all(key, key.matches('{METADATA_KEY_PATTERN}'))"),
        "message": "a key is a name of up to 63 letters, digits, '-', '_' and '.', with an optional prefix such as example.com/",
    });
    map.insert("maxProperties".to_owned(), MAX_COMMON_KEYS.into());
    map.insert("x-kubernetes-validations".to_owned(), json!([rule]));
    map
}

/// The schema of a Kubernetes type without its long descriptions. With them, the CRD would come close to the 256 KiB
/// that `kubectl apply` can store in an annotation.
pub(crate) fn undescribed_schema<T: JsonSchema>(
    generator: &mut schemars::SchemaGenerator,
) -> schemars::Schema {
    fn remove_descriptions(schema: &mut Value) {
        if let Some(fields) = schema.as_object_mut() {
            // A property that is named `description` has a schema as its value, not a string, and is kept.
            fields.retain(|name, value| name != "description" || !value.is_string());
            fields.values_mut().for_each(remove_descriptions);
        }
    }
    let mut schema = T::json_schema(generator);
    if let Some(root) = schema.pointer_mut("") {
        remove_descriptions(root);
    }
    schema
}

/// The CEL rule that a size is at least 1Mi. Users forget the unit, and a number without one counts bytes. Kubernetes
/// enforces the rule only when the field changes, so objects that were stored before stay usable.
pub(crate) fn size_rule(field: &str) -> Rule {
    let message =
        format!("{field} is at least 1Mi. Write 8Gi, not 8: a number without a unit counts bytes");
    min_quantity_rule("1Mi").message(message.as_str())
}

fn min_quantity_rule(min: &str) -> Rule {
    Rule::new(format!(
        "isQuantity(string(self)) && quantity(string(self)).compareTo(quantity('{min}')) >= 0"
    ))
}

/// The CEL rule that memory and ephemeral storage are at least 1Mi, because `512m` of memory is half a byte. `part` is
/// `requests` or `limits`.
pub(crate) fn memory_rule(part: &str) -> Rule {
    let rule = format!(
        "!has(self.{part}) || ['memory', 'ephemeral-storage'].all(name, !(name in self.{part}) || \
         quantity(string(self.{part}[name])).compareTo(quantity('1Mi')) >= 0)"
    );
    let message = format!(
        "memory and ephemeral-storage in resources.{part} are at least 1Mi. Write 512Mi, not 512, which is 512 \
         bytes, and not 512m, which is half a byte"
    );
    Rule::new(rule).message(message.as_str())
}

/// The CEL rule that `cpu` is below [`MAX_CPUS`], because users forget the unit `m`. `part` is `requests` or `limits`.
pub(crate) fn cpu_rule(part: &str) -> Rule {
    let rule = format!(
        "!has(self.{part}) || !('cpu' in self.{part}) || \
         quantity(string(self.{part}['cpu'])).isLessThan(quantity('{MAX_CPUS}'))"
    );
    let message = format!(
        "cpu in resources.{part} is less than {MAX_CPUS}. Write 500m for half a CPU: 500 is 500 CPUs"
    );
    Rule::new(rule).message(message.as_str())
}

/// A NetworkPolicy peer has either an `ipBlock` or selectors. Kubernetes requires this, but its schema does not say so.
const ONE_KIND_OF_PEER: &str =
    "has(self.ipBlock) != (has(self.podSelector) || has(self.namespaceSelector))";

/// The schema of a list of NetworkPolicy peers, each with a selector or a valid network. Kubernetes' own schema accepts
/// an empty peer, and any text as a network.
fn peers_schema(generator: &mut schemars::SchemaGenerator) -> schemars::Schema {
    let mut peer = <NetworkPolicyPeer as JsonSchema>::json_schema(generator);
    for cidr_field in ["cidr", "except/items"] {
        let path = format!("/properties/ipBlock/properties/{cidr_field}");
        if let Some(cidr_schema) = peer.pointer_mut(&path) {
            cidr_schema["pattern"] = CIDR_PATTERN.into();
        }
    }
    let message = "a peer has either an ipBlock, or a podSelector, a namespaceSelector or both; {} as a selector \
                   selects all";
    peer.insert(
        "x-kubernetes-validations".to_owned(),
        json!([{ "rule": ONE_KIND_OF_PEER, "message": message }]),
    );
    schemars::json_schema!({ "type": "array", "maxItems": 32, "items": peer })
}

/// Volumes of the members.
#[derive(KubeSchema, Serialize, Deserialize, Clone, Debug, PartialEq)]
#[serde(rename_all = "camelCase")]
pub struct Storage {
    /// Size of each member's volume. If the StorageClass allows expansion, volumes are expanded while members run. Otherwise, and for a smaller size, members are replaced one by one. With the default, existing volumes of 8Gi stay as they are.
    #[serde(default = "default_storage_size")]
    #[schemars(extend("nullable" = false))]
    #[x_kube(validation = size_rule("size"))]
    pub size: Quantity,
    /// StorageClass of the volumes. If unset, the default class is used when a volume is created. After a change, members are replaced one by one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 253))]
    pub storage_class_name: Option<String>,
    /// A second volume for each member, for its write-ahead log (WAL). Each write waits for the WAL, so this small volume is the one that needs low latency. If you add or remove this field, members are replaced one by one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub wal: Option<WalStorage>,
    /// What happens to volumes that are no longer used.
    #[serde(default)]
    pub retain: Retain,
}

/// The volume of a member's write-ahead log. It is kept and deleted together with the member's data volume.
#[derive(KubeSchema, Serialize, Deserialize, Clone, Debug, PartialEq)]
#[serde(rename_all = "camelCase")]
pub struct WalStorage {
    /// Size of the volume, at least 1Gi. It is expanded or replaced like the data volume.
    #[serde(default = "default_wal_size")]
    #[schemars(extend("nullable" = false))]
    #[x_kube(validation = wal_size_rule())]
    pub size: Quantity,
    /// StorageClass of the volume. If unset, the default class of Kubernetes is used, not that of the data volume. After a change, members are replaced one by one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 253))]
    pub storage_class_name: Option<String>,
}

impl Default for WalStorage {
    fn default() -> Self {
        Self {
            size: default_wal_size(),
            storage_class_name: None,
        }
    }
}

fn default_wal_size() -> Quantity {
    Quantity("2Gi".to_owned())
}

/// The CEL rule that a WAL volume has at least 1Gi. It must hold the log that a member keeps for slow followers, plus
/// the free space below which the member refuses writes.
fn wal_size_rule() -> Rule {
    min_quantity_rule("1Gi")
        .message("the size of the WAL volume is at least 1Gi, written with its unit")
}

impl Default for Storage {
    fn default() -> Self {
        Self {
            size: default_storage_size(),
            storage_class_name: None,
            wal: None,
            retain: Retain::default(),
        }
    }
}

/// What happens to volumes that are no longer used.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, PartialEq)]
#[serde(rename_all = "camelCase")]
pub struct Retain {
    /// After the EtcdCluster is deleted.
    #[serde(default)]
    pub on_delete: RetainPolicy,
    /// After a scale-in.
    #[serde(default = "default_on_scale_down")]
    pub on_scale_down: RetainPolicy,
    /// How long the volume of a replaced member is kept, for example 24h or 30m. You may need it to find the cause of the failure. Retain keeps it for ever, and Delete or 0s deletes it at once.
    #[serde(default = "default_retention_after_replace")]
    #[schemars(
        regex(pattern = r"^(Retain|Delete|([0-9]{1,6}h)?([0-9]{1,6}m)?([0-9]{1,6}s)?)$"),
        length(min = 2, max = 21)
    )]
    pub on_replace: String,
}

impl Retain {
    /// How long the volume of a replaced member is kept; `None` is for ever.
    pub fn time_after_replace(&self) -> Option<Duration> {
        match self.on_replace.as_str() {
            "Delete" => Some(Duration::ZERO),
            "Retain" => None,
            time => duration::parse(time),
        }
    }
}

impl Default for Retain {
    fn default() -> Self {
        Self {
            on_delete: RetainPolicy::default(),
            on_scale_down: default_on_scale_down(),
            on_replace: default_retention_after_replace(),
        }
    }
}

/// Whether a volume is kept.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum RetainPolicy {
    /// Keep the volume and its data.
    #[default]
    Retain,
    /// Delete the volume and its data.
    Delete,
}

/// Pods of the members.
#[derive(KubeSchema, Serialize, Deserialize, Clone, Debug, PartialEq)]
#[serde(rename_all = "camelCase")]
pub struct PodSettings {
    /// Additional labels. The operator's own labels take precedence.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[schemars(schema_with = "labels_schema")]
    pub labels: BTreeMap<String, String>,
    /// Additional annotations. The operator's own annotations take precedence.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub annotations: BTreeMap<String, String>,
    /// Requests and limits of the server's container. If unset, the requests in status.requests apply, which are set at creation.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[x_kube(
        validation = memory_rule("requests"),
        validation = memory_rule("limits"),
        validation = cpu_rule("requests"),
        validation = cpu_rule("limits")
    )]
    pub resources: Option<ResourceRequirements>,
    /// Whether members may run on the same node.
    #[serde(default)]
    pub anti_affinity: AntiAffinity,
    /// Affinity of the members, as in a pod. Its podAntiAffinity is added to that of antiAffinity. Pods for backups get only its nodeAffinity.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(schema_with = "undescribed_schema::<Affinity>")]
    pub affinity: Option<Affinity>,
    /// How members are spread, as in a pod. A constraint without a labelSelector selects the members of this cluster. If unset, members are spread over zones where possible.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(schema_with = "undescribed_schema::<Vec<TopologySpreadConstraint>>")]
    pub topology_spread_constraints: Option<Vec<TopologySpreadConstraint>>,
    /// Security context of all pods, in place of the default: user, group and fsGroup 65532, and the runtime's seccomp profile. Set the user when you create the cluster: another user cannot read the data.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(schema_with = "undescribed_schema::<PodSecurityContext>")]
    pub security_context: Option<PodSecurityContext>,
    /// Security context of all containers, in place of the default: a read-only root file system, no capabilities and no privilege escalation.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(schema_with = "undescribed_schema::<SecurityContext>")]
    pub container_security_context: Option<SecurityContext>,
    /// Labels that a node needs to run a member.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub node_selector: BTreeMap<String, String>,
    /// Taints that the members tolerate.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 32))]
    pub tolerations: Vec<Toleration>,
    /// PriorityClass of the pods.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub priority_class_name: Option<String>,
    /// Service account of the pods. Its token is never mounted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub service_account_name: Option<String>,
    /// Seconds that a member has to transfer its leadership and stop.
    #[serde(default = "default_termination_grace_seconds")]
    #[schemars(range(min = 5, max = 600))]
    pub termination_grace_period_seconds: i64,
    /// Additional environment variables of the members, as in a container. For the server's own settings use spec.etcd.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(schema_with = "crate::extras::env_schema")]
    pub env: Vec<EnvVar>,
    /// Additional volumes of the members. Each is mounted read-only at /extra/NAME.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 16), extend("x-kubernetes-list-type" = "map", "x-kubernetes-list-map-keys" = ["name"]))]
    pub volumes: Vec<ExtraVolume>,
}

impl PodSettings {
    /// Whether an anti-affinity can keep the pod of a member from being scheduled.
    pub fn has_required_anti_affinity(&self) -> bool {
        let configured_terms = self.affinity.as_ref().and_then(|affinity| {
            let anti_affinity = affinity.pod_anti_affinity.as_ref()?;
            anti_affinity
                .required_during_scheduling_ignored_during_execution
                .as_ref()
        });
        self.anti_affinity == AntiAffinity::Required
            || configured_terms.is_some_and(|terms| !terms.is_empty())
    }
}

impl Default for PodSettings {
    fn default() -> Self {
        Self {
            labels: BTreeMap::new(),
            annotations: BTreeMap::new(),
            resources: None,
            anti_affinity: AntiAffinity::default(),
            affinity: None,
            topology_spread_constraints: None,
            security_context: None,
            container_security_context: None,
            node_selector: BTreeMap::new(),
            tolerations: Vec::new(),
            priority_class_name: None,
            service_account_name: None,
            termination_grace_period_seconds: default_termination_grace_seconds(),
            env: Vec::new(),
            volumes: Vec::new(),
        }
    }
}

/// Whether members may run on the same node.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum AntiAffinity {
    /// Members run on different nodes if possible.
    #[default]
    Preferred,
    /// Members run only on different nodes. A pod without such a node stays Pending.
    Required,
    /// Members may run on any node.
    None,
}

pub(crate) fn schedule_rule() -> Rule {
    Rule::new("self.matches('^([^ ]+( +[^ ]+){4}|@(hourly|daily|midnight|weekly|monthly|yearly|annually))$')")
        .message("schedule has five fields, such as 0 3 * * 0 for Sundays at 3:00, or is one of @hourly, @daily, @weekly, @monthly and @yearly")
}

pub(crate) fn not_each_minute_rule() -> Rule {
    Rule::new("!self.startsWith('* ')")
        .message("the first field of schedule is the minute, and * is every minute. Write 0 3 * * * for once a day, at 3:00")
}

/// A recurring time in which the operator may do disruptive work.
#[derive(KubeSchema, Serialize, Deserialize, Clone, Debug, PartialEq)]
#[serde(rename_all = "camelCase")]
pub struct MaintenanceWindow {
    /// Start of the window as a cron expression: minute, hour, day of month, month, day of week. For example 0 2 * * 6, or @daily.
    #[schemars(length(max = 100))]
    #[x_kube(validation = schedule_rule())]
    pub schedule: String,
    /// Time zone of the schedule, for example Europe/Berlin. The default is UTC.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 64))]
    pub time_zone: Option<String>,
    /// Duration of the window, for example 4h. When it ends, work on the current member is finished, and the others wait.
    #[schemars(
        regex(pattern = r"^([0-9]{1,6}h)?([0-9]{1,6}m)?([0-9]{1,6}s)?$"),
        length(min = 2, max = 21)
    )]
    #[x_kube(validation = Rule::new("self.matches('[1-9]')").message("a window with a duration of 0 never opens"))]
    pub duration: String,
}

/// How changes of the pods are rolled out: members are restarted one by one, each when all are healthy.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase")]
pub struct Update {
    /// Pauses the rollout of changes: no member is restarted for them until this is false.
    #[serde(default)]
    pub paused: bool,
    /// Rolls changes out only in a window of maintenanceWindows, or with the annotation cairn.dev/restart.
    #[serde(default)]
    pub only_in_windows: bool,
    /// The first member that is updated, if there are several.
    #[serde(default)]
    pub canary: Canary,
}

/// What the rollout waits for after the first member is updated.
#[derive(KubeSchema, Serialize, Deserialize, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase")]
#[x_kube(validation = Rule::new("!has(self.soak) || !has(self.soakSeconds) || self.soakSeconds == 0").message("soak replaces soakSeconds: remove soakSeconds"))]
pub struct Canary {
    /// How long the first member must be ready before the next one is updated, for example 10m.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(
        regex(pattern = r"^([0-9]{1,6}h)?([0-9]{1,6}m)?([0-9]{1,6}s)?$"),
        length(min = 2, max = 21)
    )]
    pub soak: Option<String>,
    /// The same as soak, in seconds.
    #[serde(default)]
    #[schemars(range(min = 0, max = 604_800))]
    pub soak_seconds: i64,
    /// Updates the other members only after this is set to false.
    #[serde(default)]
    pub pause_after_canary: bool,
}

impl Canary {
    /// How long the first updated member must be ready: `soak`, or else the older field `soakSeconds`.
    pub fn soak_time(&self) -> Duration {
        let seconds = Duration::from_secs(self.soak_seconds.try_into().unwrap_or_default());
        self.soak
            .as_deref()
            .and_then(duration::parse)
            .unwrap_or(seconds)
    }
}

/// Services of the cluster.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase")]
pub struct Services {
    /// The Service for clients.
    #[serde(default)]
    pub client: ClientService,
}

/// The Service for clients.
#[derive(KubeSchema, Serialize, Deserialize, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase")]
#[x_kube(
    validation = Rule::new("!(has(self.loadBalancerClass) || has(self.loadBalancerSourceRanges)) || self.type == 'LoadBalancer'").message("loadBalancerClass and loadBalancerSourceRanges need type: LoadBalancer"),
    validation = Rule::new("!has(self.externalTrafficPolicy) || self.type != 'ClusterIP'").message("externalTrafficPolicy needs type: LoadBalancer or NodePort")
)]
pub struct ClientService {
    /// Type of the Service.
    #[serde(default)]
    pub r#type: ServiceType,
    /// Additional labels. The operator's own labels take precedence.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[schemars(schema_with = "labels_schema")]
    pub labels: BTreeMap<String, String>,
    /// Annotations.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub annotations: BTreeMap<String, String>,
    /// Implementation of the load balancer. A change replaces the Service and its load balancer.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 317))]
    pub load_balancer_class: Option<String>,
    /// Networks from which the load balancer accepts connections, for example 10.0.0.0/8. If empty, all.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 128), inner(regex(pattern = CIDR_PATTERN)))]
    pub load_balancer_source_ranges: Vec<String>,
    /// Which nodes route external traffic.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub external_traffic_policy: Option<TrafficPolicy>,
}

/// Which nodes route external traffic. With Local only nodes with a member do, and members see the addresses of clients. The default is Cluster.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Copy, Debug, PartialEq, Eq)]
pub enum TrafficPolicy {
    /// All nodes.
    Cluster,
    /// Only nodes with a member.
    Local,
}

/// Type of a Service.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ServiceType {
    /// Reachable from inside the Kubernetes cluster.
    #[default]
    ClusterIP,
    /// Also reachable through a port of each node.
    NodePort,
    /// Also reachable through a load balancer.
    LoadBalancer,
}

impl ServiceType {
    /// The value for the field `type` of a Service.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::ClusterIP => "ClusterIP",
            Self::NodePort => "NodePort",
            Self::LoadBalancer => "LoadBalancer",
        }
    }
}

/// Network access to the members, as a NetworkPolicy. It needs a network plugin that enforces NetworkPolicies.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, PartialEq)]
#[serde(rename_all = "camelCase")]
pub struct NetworkAccess {
    /// Creates a NetworkPolicy. With it, members can connect only to each other, to DNS, to the ports of spec.auth.issuers and spec.audit.otlpEndpoint, and to the peers in egressTo.
    #[serde(default = "default_enabled")]
    pub enabled: bool,
    /// Peers that may connect to the client port, besides members and the operator. If empty, all may.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(schema_with = "peers_schema")]
    pub client_from: Vec<NetworkPolicyPeer>,
    /// Peers that may read metrics, besides members and the operator. If empty, all pods of the Kubernetes cluster may.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(schema_with = "peers_schema")]
    pub metrics_from: Vec<NetworkPolicyPeer>,
    /// Additional peers that members may connect to, for example those that flags in extraArgs name.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(schema_with = "peers_schema")]
    pub egress_to: Vec<NetworkPolicyPeer>,
}

impl Default for NetworkAccess {
    fn default() -> Self {
        Self {
            enabled: default_enabled(),
            client_from: Vec::new(),
            metrics_from: Vec::new(),
            egress_to: Vec::new(),
        }
    }
}

/// When members are defragmented. This is done one by one, the leader last, and only while all members are healthy.
#[derive(KubeSchema, Serialize, Deserialize, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase")]
#[x_kube(
    validation = Rule::new("has(self.schedule) || has(self.rule)").message("defrag needs a schedule or a rule"),
    validation = Rule::new("has(self.schedule) || !has(self.timeZone)").message("timeZone is of a schedule, and there is none")
)]
pub struct Defrag {
    /// When all members are defragmented, as a cron expression: minute, hour, day of month, month, day of week. For example 0 3 * * 0, or @weekly.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 100))]
    #[x_kube(validation = schedule_rule())]
    #[x_kube(validation = not_each_minute_rule())]
    pub schedule: Option<String>,
    /// Time zone of the schedule, for example Europe/Berlin. The default is UTC.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 64))]
    pub time_zone: Option<String>,
    /// Defragments members without a schedule if they match, at most once an hour.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rule: Option<DefragRule>,
}

/// Which members are defragmented without a schedule: those that match one of the two conditions.
#[derive(KubeSchema, Serialize, Deserialize, Clone, Debug, PartialEq)]
#[serde(rename_all = "camelCase")]
#[x_kube(validation = Rule::new("has(self.freeSpaceAbove) || has(self.quotaUsageAbove)").message("rule needs freeSpaceAbove or quotaUsageAbove"))]
pub struct DefragRule {
    /// Defragments a member if more than this can be reclaimed, for example 200Mi.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[x_kube(validation = size_rule("freeSpaceAbove"))]
    pub free_space_above: Option<Quantity>,
    /// Defragments a member if its database uses more than this percentage of the quota, and at least minReclaim can be reclaimed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1, max = 99))]
    pub quota_usage_above: Option<i32>,
    /// Minimum that must be reclaimable for quotaUsageAbove.
    #[serde(default = "default_min_reclaim")]
    #[schemars(extend("nullable" = false))]
    #[x_kube(validation = size_rule("minReclaim"))]
    pub min_reclaim: Quantity,
}

impl Default for DefragRule {
    fn default() -> Self {
        Self {
            free_space_above: None,
            quota_usage_above: None,
            min_reclaim: default_min_reclaim(),
        }
    }
}

/// When failed members are replaced. A replacement needs a quorum of the other members.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, PartialEq)]
#[serde(rename_all = "camelCase")]
pub struct Repair {
    /// Auto: the operator replaces failed members. Manual: it reports them and waits for the annotation cairn.dev/replace.
    #[serde(default)]
    pub mode: RepairMode,
    /// How long the operator waits before it replaces a member whose volume is lost, damaged or belongs to another member, so that you can restore the volume. For example 5m.
    #[serde(default = "default_disk_grace")]
    #[schemars(
        regex(pattern = r"^([0-9]{1,6}h)?([0-9]{1,6}m)?([0-9]{1,6}s)?$"),
        length(min = 2, max = 21)
    )]
    pub disk_grace: String,
    /// How long a member may be unreachable before it is replaced: its node is not ready or missing, its pod does not terminate, or its volume cannot be attached.
    #[serde(default = "default_unreachable_timeout")]
    #[schemars(
        regex(pattern = r"^([0-9]{1,6}h)?([0-9]{1,6}m)?([0-9]{1,6}s)?$"),
        length(min = 2, max = 21)
    )]
    pub unreachable_timeout: String,
    /// How long a new member may take to receive all data before the operator tries another one. Large databases and slow disks need more time.
    #[serde(default = "default_learner_timeout")]
    #[schemars(
        regex(pattern = r"^([0-9]{1,6}h)?([0-9]{1,6}m)?([0-9]{1,6}s)?$"),
        length(min = 2, max = 21)
    )]
    pub learner_timeout: String,
    /// Maximum number of replacements that the operator starts within an hour. If volumes keep failing, the cause must be found first.
    #[serde(default = "default_max_repairs_per_hour")]
    #[schemars(range(min = 1, max = 20))]
    pub max_per_hour: u32,
    /// Whether the operator compacts the oldest history before it fills the quota. If unset, it does in the mode Auto.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub early_compaction: Option<bool>,
}

impl Default for Repair {
    fn default() -> Self {
        Self {
            mode: RepairMode::default(),
            disk_grace: default_disk_grace(),
            unreachable_timeout: default_unreachable_timeout(),
            learner_timeout: default_learner_timeout(),
            max_per_hour: default_max_repairs_per_hour(),
            early_compaction: None,
        }
    }
}

/// What starts a repair.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum RepairMode {
    /// The operator.
    #[default]
    Auto,
    /// You, by annotation, for each member.
    Manual,
}

/// TLS between clients and members, and among members.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase")]
pub struct Tls {
    /// Requires TLS, and a certificate of the cluster's CAs from each client and member. If unset, new clusters have TLS, and clusters created without it stay without. A change on a running cluster goes through phases, which status.tls.change shows, and waits until clients have switched.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub enabled: Option<bool>,
    /// TLS between clients and members.
    #[serde(default)]
    pub client: ClientTls,
    /// TLS among members.
    #[serde(default)]
    pub peer: PeerTls,
}

/// TLS among members.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase")]
pub struct PeerTls {
    /// A Secret with your own certificates, used instead of the cluster's own CA: tls.crt and tls.key, valid for every member, and ca.crt. Everyone with a certificate of that CA can join the cluster, so use the CA for nothing else.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub secret_ref: Option<LocalObjectReference>,
}

/// TLS between clients and members.
#[derive(KubeSchema, Serialize, Deserialize, Clone, Debug, PartialEq)]
#[serde(rename_all = "camelCase")]
#[x_kube(
    validation = Rule::new("has(self.serverSecretRef) == has(self.trustedCASecretRef) && has(self.serverSecretRef) == has(self.operatorClientSecretRef)").message("set all of serverSecretRef, trustedCASecretRef and operatorClientSecretRef; they may name the same Secret"),
    validation = Rule::new("!has(self.serverSecretRef) || !has(self.secretRef)").message("serverSecretRef, trustedCASecretRef and operatorClientSecretRef replace secretRef: remove secretRef")
)]
pub struct ClientTls {
    /// Additional host names and addresses that clients use, for example those of a load balancer.
    #[serde(default, skip_serializing_if = "Vec::is_empty", rename = "extraSANs")]
    #[schemars(
        length(max = 32),
        inner(
            length(min = 1, max = 253),
            regex(pattern = r"^(\*\.)?[A-Za-z0-9:]([A-Za-z0-9:.-]*[A-Za-z0-9])?$")
        )
    )]
    #[x_kube(validation = Rule::new("!self.exists(host, host.matches('^[^:]*:[^:]*$'))").message("extraSANs are host names and addresses without a port: write etcd.example.com, not etcd.example.com:2379"))]
    pub extra_sans: Vec<String>,
    /// How long clients have to load a new CA, for example 168h. For this time after ca.crt has the new CA, members use certificates that the old ca.crt verifies. For the same time after that, they accept client certificates of the old CA. 0s gives clients no time.
    #[serde(default = "default_ca_bundle_grace")]
    #[schemars(
        regex(pattern = r"^([0-9]{1,6}h)?([0-9]{1,6}m)?([0-9]{1,6}s)?$"),
        length(min = 2, max = 21)
    )]
    pub bundle_grace: String,
    /// With true, members also accept clients without a certificate. Enable authentication then: otherwise everyone that reaches a member may do everything. A change restarts the members one by one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub certificates_optional: Option<bool>,
    /// Secret with your own server certificate, used instead of the cluster's own CA: tls.crt and tls.key, valid for every member and for the client Service.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub server_secret_ref: Option<SecretRef>,
    /// Secret with the CAs that sign the certificates of members and clients: ca.crt.
    #[serde(
        default,
        skip_serializing_if = "Option::is_none",
        rename = "trustedCASecretRef"
    )]
    pub trusted_ca_secret_ref: Option<SecretRef>,
    /// Secret with the operator's client certificate: tls.crt and tls.key, with the common name root.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub operator_client_secret_ref: Option<SecretRef>,
    /// The same three Secrets in another form.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub secret_ref: Option<ClientSecrets>,
}

impl ClientTls {
    /// The Secrets with the user's own certificates, in whichever form the spec names them.
    pub fn secrets(&self) -> Option<ClientSecrets> {
        self.secret_ref.clone().or_else(|| {
            Some(ClientSecrets {
                server: self.server_secret_ref.clone()?.name,
                trusted_ca: self.trusted_ca_secret_ref.clone()?.name,
                operator_client: self.operator_client_secret_ref.clone()?.name,
            })
        })
    }
}

/// Secrets with your own certificates.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, PartialEq)]
#[serde(rename_all = "camelCase")]
pub struct ClientSecrets {
    /// Name of the Secret with the server certificate: tls.crt and tls.key, valid for every member and for the client Service.
    #[schemars(length(min = 1, max = 253))]
    pub server: String,
    /// Name of the Secret with the CAs that sign the certificates of members and clients: ca.crt.
    #[schemars(length(min = 1, max = 253))]
    #[serde(rename = "trustedCA")]
    pub trusted_ca: String,
    /// Name of the Secret with the operator's client certificate: tls.crt and tls.key, with the common name root.
    #[schemars(length(min = 1, max = 253))]
    pub operator_client: String,
}

impl Default for ClientTls {
    fn default() -> Self {
        Self {
            extra_sans: Vec::new(),
            bundle_grace: default_ca_bundle_grace(),
            certificates_optional: None,
            server_secret_ref: None,
            trusted_ca_secret_ref: None,
            operator_client_secret_ref: None,
            secret_ref: None,
        }
    }
}

impl Default for EtcdClusterSpec {
    fn default() -> Self {
        Self {
            replicas: default_replicas(),
            version: None,
            image: None,
            common_labels: BTreeMap::new(),
            common_annotations: BTreeMap::new(),
            etcd: EtcdSettings::default(),
            storage: Storage::default(),
            pod: PodSettings::default(),
            services: Services::default(),
            network_policy: NetworkAccess::default(),
            defrag: None,
            backup: None,
            bootstrap: None,
            replication: None,
            repair: Repair::default(),
            update: Update::default(),
            maintenance_windows: Vec::new(),
            tls: Tls::default(),
            auth: None,
            client_limits: None,
            audit: None,
            paused: false,
            hibernated: false,
            deletion_protection: false,
        }
    }
}

fn default_replicas() -> i32 {
    3
}

/// Four times the default quota, plus 512Mi.
pub const DEFAULT_VOLUME_SIZE: &str = "8704Mi";

fn default_storage_size() -> Quantity {
    Quantity(DEFAULT_VOLUME_SIZE.into())
}

fn default_on_scale_down() -> RetainPolicy {
    RetainPolicy::Delete
}

fn default_enabled() -> bool {
    true
}

fn default_min_reclaim() -> Quantity {
    Quantity("32Mi".into())
}

fn default_retention_after_replace() -> String {
    "24h".into()
}

fn default_disk_grace() -> String {
    "1m".into()
}

fn default_unreachable_timeout() -> String {
    "10m".into()
}

fn default_learner_timeout() -> String {
    "15m".to_owned()
}

fn default_max_repairs_per_hour() -> u32 {
    3
}

fn default_ca_bundle_grace() -> String {
    "168h".into()
}

/// The default of `terminationGracePeriodSeconds`.
fn default_termination_grace_seconds() -> i64 {
    30
}
