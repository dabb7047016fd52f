//! The parts of an `EtcdCluster` that are about a standby at another site: `spec.replication` and `status.replication`.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube::KubeSchema;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::{
    auth::DNS_LABEL_PATTERN,
    backup::{AzureContainer, Bucket, DURATION_PATTERN, GcsBucket, SecretRef},
    migration::ENDPOINT_PATTERN,
};

/// Makes this cluster one of two sites: the primary, or its standby. Both have this, with each other as the source.
#[derive(KubeSchema, Serialize, Deserialize, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase")]
#[x_kube(validation = Rule::new("!has(self.successor) || self.successor != self.site").message("successor is the name of the other site"))]
pub struct Replication {
    /// The name of this site, such as east. The other site needs another one.
    #[schemars(length(max = 63), regex(pattern = DNS_LABEL_PATTERN))]
    pub site: String,
    /// The desired role. A new cluster with Standby copies the source. A primary becomes a standby only with successor, and a standby the primary only with promotion.
    pub role: DesiredRole,
    /// The other site.
    pub source: Source,
    /// Stale lets a standby answer linearizable reads from its copy. If unset, Serializable.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reads: Option<Reads>,
    /// As a standby, apply each write only this long after the primary did.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(regex(pattern = DURATION_PATTERN), length(min = 2, max = 21))]
    pub delay: Option<String>,
    /// The only site that may take over when this primary gets the role Standby.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 63), regex(pattern = DNS_LABEL_PATTERN))]
    pub successor: Option<String>,
    /// How this standby becomes the primary when it gets the role Primary. It names one cluster, so it has no effect in a later change of roles.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub promotion: Option<Promotion>,
}

/// The role that a site should have.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum DesiredRole {
    /// It accepts writes.
    #[default]
    Primary,
    /// It copies the other site.
    Standby,
}

/// The reads that a standby answers.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reads {
    /// Only serializable reads.
    Serializable,
    /// All reads, although they may lack the last writes.
    Stale,
}

/// The other site. A standby follows its endpoints, and its archive while it cannot reach them.
#[derive(KubeSchema, Serialize, Deserialize, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase")]
#[x_kube(validation = Rule::new("(has(self.endpoints) && size(self.endpoints) > 0) || has(self.archive)").message("set endpoints, archive or both"))]
pub struct Source {
    /// Its client URLs, such as https://db.east.example.com:2379. With auth.rootPasswordSecretRef the members log in as root.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 16), inner(length(max = 512), regex(pattern = ENDPOINT_PATTERN)))]
    pub endpoints: Vec<String>,
    /// Secret with ca.crt, tls.crt and tls.key for these endpoints, such as a copy of the other site's client Secret. With authentication, its user needs the role root.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tls_secret_ref: Option<SecretRef>,
    /// The archive that its spec.backup writes. A promotion writes one small object there.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub archive: Option<SourceArchive>,
}

/// The archive of the other site.
#[derive(KubeSchema, Serialize, Deserialize, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase")]
#[x_kube(validation = Rule::new("[has(self.s3), has(self.gcs), has(self.azure)].exists_one(isSet, isSet)").message("set exactly one of s3, gcs and azure"))]
pub struct SourceArchive {
    /// The S3 bucket with the archive.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub s3: Option<Bucket>,
    /// The bucket of Google Cloud Storage with the archive.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub gcs: Option<Box<GcsBucket>>,
    /// The container of Azure Blob Storage with the archive.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub azure: Option<Box<AzureContainer>>,
    /// Secrets whose entry "key" decrypts the archive. List both keys while the other site changes its key.
    #[schemars(length(max = 16))]
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub encryption_key_secret_refs: Vec<SecretRef>,
}

/// The permission to promote a standby.
#[derive(KubeSchema, Serialize, Deserialize, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase")]
#[x_kube(validation = Rule::new("has(self.token) != has(self.abandonCluster)").message("set either token or abandonCluster"))]
pub struct Promotion {
    /// The status.replication.token of the demoted primary. No write is lost.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 128))]
    pub token: Option<String>,
    /// Forces the promotion, and gives up the last writes of the cluster with this ID, which is in status.replication.followedClusterID. That cluster must be stopped, or cut off from its clients.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 16), regex(pattern = "^[0-9a-f]+$"))]
    pub abandon_cluster: Option<String>,
    /// Promotes without claiming the succession in source.archive. Set it if that is out of reach.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub without_claim: Option<bool>,
}

/// The role that a site has.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum SiteRole {
    /// It accepts writes.
    #[default]
    Primary,
    /// It has stopped its writes, and waits for its successor.
    Fenced,
    /// Another site has replaced it, and it may have writes that this one lacks.
    Superseded,
    /// It copies the other site.
    Standby,
}

/// The state of this site.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase")]
pub struct ReplicationStatus {
    /// Its role.
    pub role: SiteRole,
    /// While it is fenced: the value for spec.replication.promotion.token of the successor.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub token: Option<String>,
    /// The successor for which the operator has fenced it. The operator lifts only such a fence.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub demoted_for: Option<String>,
    /// Whether the demotion in the spec may be outdated, and waits for the annotation cairn.dev/demote.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub awaits_confirmation: bool,
    /// In hexadecimal: the ID of the cluster that it follows, or is superseded by.
    #[serde(
        default,
        skip_serializing_if = "Option::is_none",
        rename = "followedClusterID"
    )]
    pub followed_cluster_id: Option<String>,
    /// For a standby: its member with the newest copy. It is updated about twice a minute.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub progress: Option<StandbyProgress>,
    /// The last promotion of either site that this one knows.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_promotion: Option<LastPromotion>,
}

/// How current a standby is.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, PartialEq)]
#[serde(rename_all = "camelCase")]
pub struct StandbyProgress {
    /// Where its entries come from: journal or archive. Empty without a feed.
    pub feed: String,
    /// The revision of the copy.
    pub revision: i64,
    /// The age of the newest moment up to which the copy has all writes, rounded up. It includes the delay.
    pub lag_seconds: i64,
    /// The primary's entries that are known and not applied.
    pub lag_entries: i64,
    /// The last revision at which the hashes of the copy and the primary were equal.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub compared_revision: Option<i64>,
    /// When this was observed.
    pub observed_at: Time,
}

/// A promotion.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase")]
pub struct LastPromotion {
    /// The site that was promoted.
    pub site: String,
    /// The last revision of the old primary that it had.
    pub revision: i64,
    /// Whether it was forced. Later writes of the old primary are then lost.
    pub forced: bool,
    /// It had all writes that were acknowledged before this time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub complete_until: Option<Time>,
}
