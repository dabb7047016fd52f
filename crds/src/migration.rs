//! The parts of an `EtcdCluster` that are about replacing a running etcd: `spec.bootstrap.migrate` and
//! `status.migration`.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::{MicroTime, Time};
use kube::KubeSchema;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::{
    auth::DNS_LABEL_PATTERN,
    backup::{DURATION_PATTERN, OBJECT_NAME_PATTERN, SecretRef},
};

/// The pattern of a client URL with its port.
pub(crate) const ENDPOINT_PATTERN: &str = r"^https?://[-A-Za-z0-9.:\[\]]+:[0-9]{1,5}$";

/// A running etcd in this namespace, the source. The first member copies it until the annotation cairn.dev/cutover asks to replace it. It logs in with auth.rootPasswordSecretRef, if that is set.
#[derive(KubeSchema, Serialize, Deserialize, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase")]
pub struct Migrate {
    /// The client URL of each of its members, such as http://etcd-0.etcd-headless.prod.svc:2379.
    #[schemars(length(min = 1, max = 16), inner(length(max = 512), regex(pattern = ENDPOINT_PATTERN)))]
    pub endpoints: Vec<String>,
    /// Its StatefulSet, which the cut-over scales to zero. It needs the label cairn.dev/migrate-to with the name of this cluster.
    #[schemars(length(max = 253), regex(pattern = OBJECT_NAME_PATTERN))]
    pub stateful_set: String,
    /// Its Services, which lead to this cluster after the cut-over. They need that label too.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 16), inner(length(max = 63), regex(pattern = DNS_LABEL_PATTERN)))]
    pub services: Vec<String>,
    /// Secret with the CAs that sign its certificates: ca.crt.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ca_secret_ref: Option<SecretRef>,
    /// Secret with a client certificate for it: tls.crt and tls.key. With authentication and no password, its user needs the role root.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub client_secret_ref: Option<SecretRef>,
    /// The source accepts writes again if it still runs this long after they were paused. If unset, 30s.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(regex(pattern = DURATION_PATTERN), length(min = 2, max = 21))]
    #[x_kube(validation = Rule::new("self.matches('[1-9]')").message("a maxPause of 0 would abort each cut-over: write 30s"))]
    pub max_pause: Option<String>,
}

impl Migrate {
    /// Whether the source serves its clients with TLS.
    pub fn uses_tls(&self) -> bool {
        self.endpoints.iter().any(|url| url.starts_with("https://"))
    }
}

/// The state of a migration.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase")]
pub struct MigrationStatus {
    /// How far the migration is.
    pub phase: MigrationPhase,
    /// etcd's cluster ID of the source, in hexadecimal.
    #[serde(
        default,
        skip_serializing_if = "Option::is_none",
        rename = "sourceClusterID"
    )]
    pub source_cluster_id: Option<String>,
    /// The progress of the copy. It is updated every ten seconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub progress: Option<MigrationProgress>,
    /// The last cut-over.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cutover: Option<Cutover>,
    /// The names of the source's pods. Its headless Services keep them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub pod_names: Vec<String>,
    /// The source's Services. After the cut-over, one that is deleted is created again from this.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub services: Vec<SourceService>,
}

/// How far a migration is.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum MigrationPhase {
    /// The first member copies the source.
    #[default]
    Copying,
    /// The copy has the source's hash, and gets its changes. A cut-over can begin.
    Following,
    /// A cut-over compares hashes again. The source still accepts writes.
    Preparing,
    /// Writes are paused.
    CuttingOver,
    /// This cluster has replaced the source.
    Completed,
}

/// The progress of a copy.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, PartialEq)]
#[serde(rename_all = "camelCase")]
pub struct MigrationProgress {
    /// What the first member does, and how far it is.
    pub message: String,
    /// The revision of the copy.
    pub revision: i64,
    /// The number of the source's revisions that the copy lacks.
    pub lag: i64,
    /// The revision at which the hashes of the copy and the source were last equal.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub compared_revision: Option<i64>,
    /// When this was observed.
    pub observed_at: Time,
}

/// One attempt to cut over.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase")]
pub struct Cutover {
    /// The value of the annotation cairn.dev/cutover that asked for it.
    pub request: String,
    /// Its number.
    pub attempt: i32,
    /// When writes were paused.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub paused_at: Option<MicroTime>,
    /// The last revision of the source.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub final_revision: Option<i64>,
    /// The time from pausedAt until a member answered and the Services were changed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pause_milliseconds: Option<i64>,
    /// Why it was aborted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failure: Option<String>,
}

/// A Service of the source.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, PartialEq, Eq)]
#[serde(rename_all = "camelCase")]
pub struct SourceService {
    /// Its name.
    pub name: String,
    /// Whether it has no cluster IP.
    pub headless: bool,
    /// Its cluster IP.
    #[serde(default, skip_serializing_if = "Option::is_none", rename = "clusterIP")]
    pub cluster_ip: Option<String>,
    /// Its port for clients.
    pub port: i32,
    /// The port of the nodes that leads there.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node_port: Option<i32>,
    /// Whether it has a load balancer or external IPs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub external: Option<bool>,
}
