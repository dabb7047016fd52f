//! The parts of an `EtcdCluster` that are about backups: `spec.backup`, `spec.bootstrap` and `status.backup`.

use k8s_openapi::{
    api::core::v1::ResourceRequirements,
    apimachinery::pkg::{
        api::resource::Quantity,
        apis::meta::v1::{MicroTime, Time},
    },
};
use kube::{KubeSchema, core::Rule};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::{
    cluster::{cpu_rule, memory_rule, not_each_minute_rule, schedule_rule, size_rule},
    migration::Migrate,
};

/// The pattern of the name of a Kubernetes object.
pub(crate) const OBJECT_NAME_PATTERN: &str = "^[a-z0-9]([-a-z0-9.]*[a-z0-9])?$";
/// The pattern of a duration such as `1h30m`, which [`crate::duration`] parses.
pub(crate) const DURATION_PATTERN: &str = "^([0-9]{1,6}h)?([0-9]{1,6}m)?([0-9]{1,6}s)?$";
const DAYS_OR_DURATION_PATTERN: &str =
    "^([1-9][0-9]{0,3}d|([0-9]{1,6}h)?([0-9]{1,6}m)?([0-9]{1,6}s)?)$";

/// Continuous backups, from which the cluster can be restored to any moment.
#[derive(KubeSchema, Serialize, Deserialize, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase")]
#[x_kube(validation = one_store_rule())]
#[x_kube(validation = Rule::new("!has(self.schedule) || !has(self.baseInterval)").message("set either schedule or baseInterval"))]
#[x_kube(validation = Rule::new("!has(self.timeZone) || has(self.schedule)").message("timeZone needs a schedule"))]
pub struct Backup {
    /// An S3 bucket for the archive.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub s3: Option<Bucket>,
    /// A bucket of Google Cloud Storage for the archive.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub gcs: Option<Box<GcsBucket>>,
    /// A container of Azure Blob Storage for the archive.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub azure: Option<Box<AzureContainer>>,
    /// A volume for the archive. The operator never deletes it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub volume: Option<ArchiveVolume>,
    /// Secret whose entry "key" encrypts the archive: 32 random bytes in base64. Keep a copy outside of Kubernetes: nothing can be restored without it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub encryption_key_secret_ref: Option<SecretRef>,
    /// Secrets with the keys that encrypted the archive before, each in its entry "key". They only decrypt. Keep one here as long as moments from its time may be restored.
    #[schemars(length(max = 16))]
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub former_encryption_key_secret_refs: Vec<SecretRef>,
    /// Lets backups be written without encryption to a new archive in a bucket, or to an archive that is encrypted. Otherwise the archiver refuses that, since the key was probably forgotten.
    #[serde(default)]
    pub allow_unencrypted: bool,
    /// Longest time between two bases, which are copies of the whole database. A base is taken earlier if the log would make a restore slow. Each one is verified by a test restore. 24h if unset.
    #[schemars(regex(pattern = DAYS_OR_DURATION_PATTERN), length(min = 2, max = 21))]
    #[x_kube(validation = Rule::new("self.endsWith('d') || duration(self) >= duration('1m')").message("baseInterval is at least 1m"))]
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub base_interval: Option<String>,
    /// When bases are taken, in place of baseInterval, as a cron expression: minute, hour, day of month, month, day of week. For example 0 3 * * *, or @daily. Needs version 0.3.0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 100))]
    #[x_kube(validation = schedule_rule())]
    #[x_kube(validation = not_each_minute_rule())]
    pub schedule: Option<String>,
    /// Time zone of the schedule, for example Europe/Berlin. The default is UTC.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 64))]
    pub time_zone: Option<String>,
    /// Which backups are kept.
    #[serde(default)]
    pub keep: Keep,
    /// Takes a base before members are updated to a higher spec.version. The update waits for it.
    #[serde(default)]
    pub before_upgrade: bool,
    /// Takes a base before the cluster is deleted. The deletion waits for at most 15 minutes.
    #[serde(default)]
    pub before_deletion: bool,
    /// A volume for temporary files, with three times the size of the database. If unset, they are on the node's disk.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub scratch: Option<ScratchVolume>,
    /// Resources of the pods that back up and restore. If unset, they request 50m of CPU and 128Mi of memory.
    #[x_kube(
        validation = memory_rule("requests"),
        validation = memory_rule("limits"),
        validation = cpu_rule("requests"),
        validation = cpu_rule("limits")
    )]
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub resources: Option<ResourceRequirements>,
}

/// The CEL rule that an archive is in exactly one place.
fn one_store_rule() -> Rule {
    Rule::new(
        "[has(self.s3), has(self.gcs), has(self.azure), has(self.volume)].exists_one(isSet, isSet)",
    )
    .message("set exactly one of s3, gcs, azure and volume")
}

/// The CEL rule that a restore takes its users from one moment.
pub(crate) fn one_choice_of_users_rule() -> Rule {
    Rule::new(
        "!(has(self.keepUsers) && self.keepUsers && has(self.restoreUsers) && self.restoreUsers)",
    )
    .message("set either keepUsers or restoreUsers")
}

/// The CEL rule that a bucket has a source of credentials.
fn credentials_rule() -> Rule {
    Rule::new("has(self.credentialsSecretRef) || has(self.serviceAccountName) || (has(self.ambientCredentials) && self.ambientCredentials)")
        .message("set credentialsSecretRef, or serviceAccountName for the identity of the pod, or ambientCredentials for that of the node")
}

/// A Secret in the namespace of the cluster.
#[derive(KubeSchema, Serialize, Deserialize, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase")]
pub struct SecretRef {
    /// Name of the Secret.
    #[schemars(length(max = 253), regex(pattern = OBJECT_NAME_PATTERN))]
    pub name: String,
}

/// A bucket of Amazon S3 or a compatible store.
#[derive(KubeSchema, Serialize, Deserialize, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase")]
#[x_kube(validation = credentials_rule())]
pub struct Bucket {
    /// Name of the bucket. It must exist.
    #[schemars(length(max = 255))]
    #[x_kube(validation = Rule::new("self.matches('^[A-Za-z0-9][-A-Za-z0-9._]*$')").message("bucket is only the name, without s3:// and without a path: put the path into prefix"))]
    pub bucket: String,
    /// Path of the archive in the bucket. NAMESPACE/CLUSTER if unset. Each cluster needs its own.
    #[schemars(length(min = 1, max = 512))]
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub prefix: Option<String>,
    /// Region of the bucket. If unset, us-east-1 is asked first, and names the right one.
    #[schemars(length(min = 1, max = 64))]
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub region: Option<String>,
    /// URL of a store that is not Amazon's, without the bucket.
    #[schemars(length(max = 512))]
    #[x_kube(validation = Rule::new("self.matches('^https?://[^/]')").message("endpoint is a URL, such as https://s3.example.com"))]
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub endpoint: Option<String>,
    /// Secret with AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY and optionally AWS_SESSION_TOKEN.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub credentials_secret_ref: Option<SecretRef>,
    /// Service account of the pods that use the bucket, for EKS Pod Identity or IAM roles for service accounts.
    #[schemars(length(max = 253), regex(pattern = OBJECT_NAME_PATTERN))]
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub service_account_name: Option<String>,
    /// Uses the instance role of the node if there are no other credentials.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ambient_credentials: Option<bool>,
    /// Secret whose ca.crt verifies the store, if it has a private CA.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ca_secret_ref: Option<SecretRef>,
    /// KMS key with which the store encrypts new objects (SSE-KMS).
    #[serde(rename = "kmsKeyID")]
    #[schemars(length(min = 1, max = 2048))]
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub kms_key_id: Option<String>,
    /// Puts the bucket into the host name of requests, and not into their path.
    #[serde(default)]
    pub virtual_hosted: bool,
    /// An HTTP proxy through which the store is reached.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub proxy: Option<Proxy>,
}

/// A bucket of Google Cloud Storage.
#[derive(KubeSchema, Serialize, Deserialize, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase")]
#[x_kube(validation = credentials_rule())]
pub struct GcsBucket {
    /// Name of the bucket. It must exist.
    #[schemars(length(max = 222))]
    #[x_kube(validation = Rule::new("self.matches('^[a-z0-9][-a-z0-9._]*$')").message("bucket is only the name, without gs:// and without a path: put the path into prefix"))]
    pub bucket: String,
    /// Path of the archive in it. NAMESPACE/CLUSTER if unset. Each cluster needs its own.
    #[schemars(length(min = 1, max = 512))]
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub prefix: Option<String>,
    /// URL of the store, such as that of a private endpoint. https://storage.googleapis.com if unset.
    #[schemars(length(max = 512))]
    #[x_kube(validation = Rule::new("self.matches('^https?://[^/?][^?]*$')").message("endpoint is a URL without a query, such as https://storage.example.com"))]
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub endpoint: Option<String>,
    /// Secret whose entry "key.json" is the key of a Google service account.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub credentials_secret_ref: Option<SecretRef>,
    /// Service account of the pods that use the bucket, for Workload Identity Federation for GKE.
    #[schemars(length(max = 253), regex(pattern = OBJECT_NAME_PATTERN))]
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub service_account_name: Option<String>,
    /// Uses the Google service account of the node if there are no other credentials.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ambient_credentials: Option<bool>,
    /// Secret whose ca.crt verifies the store, if it has a private CA.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ca_secret_ref: Option<SecretRef>,
    /// An HTTP proxy through which the store is reached.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub proxy: Option<Proxy>,
}

/// A container of Azure Blob Storage.
#[derive(KubeSchema, Serialize, Deserialize, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase")]
#[x_kube(validation = credentials_rule())]
pub struct AzureContainer {
    /// Name of the storage account.
    #[schemars(length(max = 24))]
    #[x_kube(validation = Rule::new("self.matches('^[a-z0-9]+$')").message("account is only the name of the storage account: lower-case letters and digits"))]
    pub account: String,
    /// Name of the container. It must exist.
    #[schemars(length(max = 63))]
    #[x_kube(validation = Rule::new("self.matches('^[a-z0-9][-a-z0-9]*$')").message("container is only the name, without a URL and without a path: put the path into prefix"))]
    pub container: String,
    /// Client ID of the managed identity for ambientCredentials, if the node has several.
    #[serde(rename = "clientID")]
    #[schemars(regex(pattern = "^[-0-9A-Fa-f]{36}$"))]
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub client_id: Option<String>,
    /// Path of the archive in it. NAMESPACE/CLUSTER if unset. Each cluster needs its own.
    #[schemars(length(min = 1, max = 512))]
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub prefix: Option<String>,
    /// URL of the account, such as that in another Azure cloud. https://ACCOUNT.blob.core.windows.net if unset.
    #[schemars(length(max = 512))]
    #[x_kube(validation = Rule::new("self.matches('^https?://[^/?][^?]*$')").message("endpoint is a URL without a query, such as https://storage.example.com"))]
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub endpoint: Option<String>,
    /// Secret with AZURE_STORAGE_KEY or AZURE_STORAGE_SAS_TOKEN.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub credentials_secret_ref: Option<SecretRef>,
    /// Service account of the pods that use the container, for Microsoft Entra Workload ID.
    #[schemars(length(max = 253), regex(pattern = OBJECT_NAME_PATTERN))]
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub service_account_name: Option<String>,
    /// Uses the managed identity of the node, in place of a workload identity.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ambient_credentials: Option<bool>,
    /// Secret whose ca.crt verifies the store, if it has a private CA.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ca_secret_ref: Option<SecretRef>,
    /// An HTTP proxy through which the store is reached.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub proxy: Option<Proxy>,
}

/// An HTTP proxy. Pods that use the bucket get it as HTTPS_PROXY, HTTP_PROXY and NO_PROXY.
#[derive(KubeSchema, Serialize, Deserialize, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase")]
pub struct Proxy {
    /// URL of the proxy, for example http://proxy.example.com:3128.
    #[schemars(length(max = 512))]
    #[x_kube(validation = Rule::new("self.matches('^https?://[^/$ ]+/?$')").message("url has a scheme, a host and no path, such as http://proxy.example.com:3128"))]
    pub url: String,
    /// Hosts, domains and networks that are reached without the proxy, for example .example.com or 10.0.0.0/8. Services of this Kubernetes always are.
    #[schemars(
        length(max = 64),
        inner(length(max = 253), regex(pattern = "^[-A-Za-z0-9.:/*_]+$"))
    )]
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub no_proxy: Vec<String>,
}

/// A volume for an archive.
#[derive(KubeSchema, Serialize, Deserialize, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase")]
#[x_kube(validation = Rule::new("has(self.claimName) ? !has(self.size) && !has(self.storageClassName) : has(self.size)").message("set either size, for a PVC that the operator creates, or only claimName, for one that exists"))]
pub struct ArchiveVolume {
    /// Size of the PVC CLUSTER-backup, which the operator creates. A larger size expands it.
    #[x_kube(validation = size_rule("size"))]
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub size: Option<Quantity>,
    /// StorageClass with which that PVC is created.
    #[schemars(length(max = 253), regex(pattern = OBJECT_NAME_PATTERN))]
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub storage_class_name: Option<String>,
    /// An existing PVC. The archive is in a folder with the name of the cluster.
    #[schemars(length(max = 253), regex(pattern = OBJECT_NAME_PATTERN))]
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub claim_name: Option<String>,
}

/// A volume that is created and deleted with its pod.
#[derive(KubeSchema, Serialize, Deserialize, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase")]
pub struct ScratchVolume {
    /// Size of the volume.
    #[x_kube(validation = size_rule("size"))]
    pub size: Quantity,
    /// Its StorageClass.
    #[schemars(length(max = 253), regex(pattern = OBJECT_NAME_PATTERN))]
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub storage_class_name: Option<String>,
}

/// Which backups are kept. The last verified base and the log behind it are always kept.
#[derive(KubeSchema, Serialize, Deserialize, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase")]
pub struct Keep {
    /// For how long every moment can be restored. 14d if unset.
    #[schemars(regex(pattern = DAYS_OR_DURATION_PATTERN), length(min = 2, max = 21))]
    #[x_kube(validation = Rule::new("self.endsWith('d') || duration(self) >= duration('1m')").message("within is at least 1m"))]
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub within: Option<String>,
    /// Also keeps this many of the newest bases.
    #[schemars(range(min = 0, max = 1000))]
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last: Option<i32>,
    /// Also keeps the last base of this many hours.
    #[schemars(range(min = 0, max = 1000))]
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hourly: Option<i32>,
    /// Also keeps the last base of this many days, in UTC.
    #[schemars(range(min = 0, max = 1000))]
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub daily: Option<i32>,
    /// Also keeps the last base of this many weeks.
    #[schemars(range(min = 0, max = 1000))]
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub weekly: Option<i32>,
    /// Also keeps the last base of this many months.
    #[schemars(range(min = 0, max = 1000))]
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub monthly: Option<i32>,
}

/// The data that a new cluster starts with.
#[derive(KubeSchema, Serialize, Deserialize, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase")]
#[x_kube(validation = Rule::new("!has(self.restore) || !has(self.migrate)").message("a cluster starts either from a backup or from a running etcd: remove restore or migrate"))]
#[x_kube(validation = Rule::new("!has(self.snapshot) || (!has(self.restore) && !has(self.migrate))").message("a cluster that starts from a snapshot has no other source: remove restore and migrate, or snapshot"))]
pub struct Bootstrap {
    /// Copies a running etcd, and replaces it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub migrate: Option<Box<Migrate>>,
    /// Restores the data from an archive.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restore: Option<BootstrapRestore>,
    /// Restores the data from a snapshot file of etcd or Cairn. The cluster waits until 'kubectl cairn import' has uploaded it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub snapshot: Option<BootstrapSnapshot>,
    /// What a new cluster does if its archive already has a backup.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub on_existing_backup: Option<ExistingBackupPolicy>,
}

/// What a new cluster does if the archive in spec.backup already has a backup. Refuse (the default): it waits for your decision. Restore: it starts from the newest moment there. Ignore: it starts as with an empty archive, and adds its backups to the earlier ones. This has no effect if restore names that archive.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ExistingBackupPolicy {
    /// No member is created.
    #[default]
    Refuse,
    /// It starts from the newest moment in the archive.
    Restore,
    /// The archive is not checked.
    Ignore,
}

/// A snapshot file.
#[derive(KubeSchema, Serialize, Deserialize, Clone, Debug, Default, PartialEq)]
pub struct BootstrapSnapshot {
    /// SHA-256 of the file, as sha256sum prints it. No other file is accepted.
    #[schemars(regex(pattern = "^[0-9a-f]{64}$"))]
    pub sha256: String,
}

/// An archive, and a moment in it.
#[derive(KubeSchema, Serialize, Deserialize, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase")]
#[x_kube(validation = one_store_rule())]
#[x_kube(validation = one_choice_of_users_rule())]
pub struct BootstrapRestore {
    /// Name of the cluster that was backed up. It is the folder on a volume, and part of the default prefix in a bucket. The name of this cluster if unset.
    #[schemars(length(max = 253), regex(pattern = OBJECT_NAME_PATTERN))]
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cluster: Option<String>,
    /// The S3 bucket with the archive.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub s3: Option<Bucket>,
    /// The bucket of Google Cloud Storage with the archive.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub gcs: Option<Box<GcsBucket>>,
    /// The container of Azure Blob Storage with the archive.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub azure: Option<Box<AzureContainer>>,
    /// The volume with the archive.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub volume: Option<ExistingVolume>,
    /// Secret whose entry "key" decrypts the archive.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub encryption_key_secret_ref: Option<SecretRef>,
    /// Secrets with the keys that encrypted the archive before, each in its entry "key".
    #[schemars(length(max = 16))]
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub former_encryption_key_secret_refs: Vec<SecretRef>,
    /// The moment to restore. The newest if unset.
    #[serde(default)]
    pub to: Moment,
    /// Takes the users, roles and passwords of the newest moment in the archive.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub keep_users: bool,
    /// Takes the users, roles and passwords of the moment, although access was withdrawn since. Without this field or keepUsers, such a restore fails.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub restore_users: bool,
}

/// A PVC in the namespace of the cluster.
#[derive(KubeSchema, Serialize, Deserialize, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase")]
pub struct ExistingVolume {
    /// Name of the PVC.
    #[schemars(length(max = 253), regex(pattern = OBJECT_NAME_PATTERN))]
    pub claim_name: String,
}

/// A moment in an archive. Without time, revision and index it is the newest one.
#[derive(KubeSchema, Serialize, Deserialize, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase")]
#[x_kube(validation = Rule::new("(has(self.time) ? 1 : 0) + (has(self.revision) ? 1 : 0) + (has(self.index) ? 1 : 0) <= 1").message("set only one of time, revision and index"))]
pub struct Moment {
    /// A time with its zone, for example 2026-12-24T18:00:00Z.
    #[schemars(length(max = 40))]
    #[x_kube(validation = Rule::new("self.matches('^[0-9]{4}-[0-9]{2}-[0-9]{2}[T ][0-9]{2}:[0-9]{2}:[0-9]{2}([.][0-9]+)?(Z|[-+][0-9]{2}:[0-9]{2})$')").message("time has seconds and a zone, such as 2026-12-24T18:00:00Z or 2026-12-24T19:00:00+01:00"))]
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub time: Option<String>,
    /// A revision of the keys.
    #[schemars(range(min = 1))]
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub revision: Option<i64>,
    /// The index of a log entry.
    #[schemars(range(min = 1))]
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub index: Option<i64>,
    /// ID of the history that has the moment. Each restore begins a new history. Needed only if several have the moment.
    #[schemars(regex(pattern = "^[0-9a-f]{16}$"))]
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub history: Option<String>,
}

/// State of the backups, as the archiver last reported it.
#[derive(JsonSchema, Serialize, Deserialize, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase")]
pub struct BackupStatus {
    /// Where the archive is.
    #[serde(default)]
    pub archive: String,
    /// ID of the history that is being written.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub history: Option<String>,
    /// From when on every moment can be restored. Moments before a gap or an earlier restore may be restorable too. Absent while the archiver does not confirm it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub recoverable_from: Option<MicroTime>,
    /// The last moment that can be restored. It does not advance while nothing is written.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub recoverable_to: Option<MicroTime>,
    /// The periods of the history that cannot be restored, the newest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub gaps: Vec<Gap>,
    /// For how many seconds writes may be missing in the archive.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lag_seconds: Option<i64>,
    /// When the newest base was taken.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_base: Option<Time>,
    /// When the next base is due. Absent while the cluster is hibernated.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next_base: Option<Time>,
    /// When a test restore passed last.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_verified: Option<Time>,
    /// How many seconds a restore of the newest moment would take to read the archive, at the speed of the last test restores.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restore_seconds: Option<i64>,
    /// The size of the archive.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub size: Option<String>,
    /// What a day adds to the archive, before old backups are deleted. Absent in the first hour of a history.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub daily_growth: Option<String>,
    /// When one of these values last changed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub updated_at: Option<Time>,
}

/// A period that cannot be restored.
#[derive(JsonSchema, Serialize, Deserialize, Clone, Debug, PartialEq)]
pub struct Gap {
    /// Its start.
    pub from: MicroTime,
    /// Its end.
    pub to: MicroTime,
    /// What happened.
    pub cause: String,
}
