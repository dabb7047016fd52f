//! `spec.clientLimits` and `spec.audit` of an `EtcdCluster`. The names of limits are those of the server's file.

use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use kube::KubeSchema;
use serde::{Deserialize, Serialize};

/// Limits for clients and prefixes. Each member counts for itself.
#[derive(KubeSchema, Serialize, Deserialize, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase")]
pub struct ClientLimits {
    /// Limits for clients. The first rule whose name matches applies, to each client for itself.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 128))]
    pub clients: Vec<ClientLimit>,
    /// Limits for prefixes, for all clients together.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 128))]
    pub prefixes: Vec<PrefixLimit>,
    /// Shares a busy member fairly among clients. Write {} for the defaults.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fair_share: Option<FairShare>,
    /// How long a call above a limit waits before it is refused. If unset, it is 3.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 0, max = 60))]
    pub max_wait_seconds: Option<i32>,
}

/// Fair shares of a busy member.
#[derive(KubeSchema, Serialize, Deserialize, Clone, Debug, Default, PartialEq)]
pub struct FairShare {
    /// Number of small calls that run at once. Large calls and fast writes count as several. If unset, it is 32.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1, max = 1_000_000))]
    pub seats: Option<i32>,
}

/// The limits of each client with a name.
#[derive(KubeSchema, Serialize, Deserialize, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase")]
#[x_kube(
    validation = Rule::new("!has(self.burst) || has(self.requestsPerSecond)").message("burst needs requestsPerSecond"),
    validation = Rule::new("has(self.storedBytes) == has(self.keyPrefix)").message("storedBytes and keyPrefix belong together: set both, as in keyPrefix: '/home/{user}/'")
)]
pub struct ClientLimit {
    /// An etcd user; without authentication the common name of a certificate, or an address. A * at the end matches any rest, but never the user root.
    #[schemars(length(min = 1, max = 600), regex(pattern = r"^[^*]*[*]?$"))]
    pub name: String,
    /// The limits that prefixes have too.
    #[serde(flatten)]
    pub limits: Limits,
    /// Maximum number of leases.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 0))]
    pub leases: Option<i64>,
    /// The keys that count for storedBytes. {user} stands for the client's name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 1024))]
    pub key_prefix: Option<String>,
    /// The client's fair share compared with others. If unset, it is 1.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1, max = 1_000_000))]
    pub weight: Option<i32>,
}

/// The limits of a prefix.
#[derive(KubeSchema, Serialize, Deserialize, Clone, Debug, Default, PartialEq)]
#[x_kube(validation = Rule::new("!has(self.burst) || has(self.requestsPerSecond)").message("burst needs requestsPerSecond"))]
pub struct PrefixLimit {
    /// The prefix. The empty one means all keys.
    #[schemars(length(max = 1024))]
    pub prefix: String,
    /// Its limits.
    #[serde(flatten)]
    pub limits: Limits,
}

/// Limits of a client or a prefix. What is unset has no limit.
#[derive(KubeSchema, Serialize, Deserialize, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase")]
pub struct Limits {
    /// Maximum rate of calls and new watchers.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1, max = 1_000_000_000))]
    pub requests_per_second: Option<i32>,
    /// Number of calls that pass at once. If unset, those of one second do.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1, max = 1_000_000))]
    pub burst: Option<i32>,
    /// Maximum rate of bytes in requests and responses, for example 10Mi.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bytes_per_second: Option<Quantity>,
    /// Maximum number of calls that run at once.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1, max = 1_000_000))]
    pub concurrent_requests: Option<i32>,
    /// Maximum number of watchers.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 0))]
    pub watches: Option<i64>,
    /// Maximum size of the current keys and values, for example 1Gi.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stored_bytes: Option<Quantity>,
}

/// The audit stream: a record of each change, login and denied call.
#[derive(KubeSchema, Serialize, Deserialize, Clone, Debug, PartialEq)]
#[serde(rename_all = "camelCase")]
#[x_kube(validation = Rule::new("self.stdout || has(self.otlpEndpoint)").message("the audit stream needs an output: set stdout to true, or otlpEndpoint"))]
pub struct Audit {
    /// Writes the records to the standard output of each member. Its own log is on the standard error.
    #[serde(default = "default_stdout")]
    pub stdout: bool,
    /// Sends the records to an OpenTelemetry collector over gRPC, for example http://collector.monitoring.svc:4317. With https, it needs a certificate of a public CA.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(
        length(max = 300),
        regex(
            pattern = r"^https?://([A-Za-z0-9][-A-Za-z0-9.]*|\[[0-9A-Fa-f:.]+\]):[1-9][0-9]{0,4}$"
        )
    )]
    pub otlp_endpoint: Option<String>,
    /// Records reads and new watchers too.
    #[serde(default)]
    pub reads: bool,
    /// Records the values of writes.
    #[serde(default)]
    pub values: bool,
    /// Refuses calls while an output fails, instead of dropping their records. The operator's changes of members are refused then too.
    #[serde(default)]
    pub required: bool,
}

fn default_stdout() -> bool {
    true
}
