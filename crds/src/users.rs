//! `EtcdUser` and `EtcdRole`: the users and roles of one cluster.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, Time};
use kube::{CustomResource, KubeSchema, ResourceExt};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::{auth::DNS_LABEL_PATTERN, backup::OBJECT_NAME_PATTERN, status::conditions_schema};

/// etcd's administrator, and the role that permits everything.
pub const ROOT: &str = "root";
/// The pattern of a user or role name in etcd: printable characters, without spaces.
const ETCD_NAME_PATTERN: &str = r"^[^\x00-\x20\x7f]+$";

/// A role of a cluster: permissions on keys.
#[derive(CustomResource, KubeSchema, Serialize, Deserialize, Clone, Debug, Default, PartialEq)]
#[kube(
    group = "cairn.dev",
    version = "v1alpha1",
    kind = "EtcdRole",
    namespaced,
    status = "EtcdRoleStatus",
    derive = "PartialEq",
    doc = "A role of a cluster: permissions on keys.",
    selectable = ".spec.cluster",
    validation = Rule::new("self.spec.cluster == oldSelf.spec.cluster").message("the cluster of an EtcdRole cannot be changed: create another one"),
    validation = Rule::new("(has(self.spec.roleName) ? self.spec.roleName : self.metadata.name) != 'root'").message("the role root is built in and permits everything: give this role another name"),
    printcolumn(name = "Cluster", type_ = "string", json_path = ".spec.cluster"),
    printcolumn(name = "Role", type_ = "string", json_path = ".status.name"),
    printcolumn(name = "Ready", type_ = "string", json_path = ".status.conditions[?(@.type=='Ready')].status"),
    printcolumn(name = "Reason", type_ = "string", json_path = ".status.conditions[?(@.type=='Ready')].reason"),
    printcolumn(name = "Age", type_ = "date", json_path = ".metadata.creationTimestamp"),
    printcolumn(name = "Message", type_ = "string", json_path = ".status.conditions[?(@.type=='Ready')].message", priority = 1)
)]
#[serde(rename_all = "camelCase")]
pub struct EtcdRoleSpec {
    /// Name of an EtcdCluster in this namespace.
    #[schemars(length(max = 253), regex(pattern = OBJECT_NAME_PATTERN))]
    pub cluster: String,
    /// Name of the role in etcd. If unset, it is the name of this object.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 253), regex(pattern = ETCD_NAME_PATTERN))]
    pub role_name: Option<String>,
    /// All permissions of the role. Others are revoked.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 128))]
    pub permissions: Vec<Permission>,
    /// Takes over a role with this name that already exists in etcd. Otherwise such a role is not changed, unless the cluster was just created from a backup.
    #[serde(default)]
    pub adopt: bool,
    /// What happens to the role in etcd when this object is deleted, or names another role.
    #[serde(default)]
    pub deletion_policy: DeletionPolicy,
}

impl EtcdRole {
    /// The name of the role in etcd.
    pub fn role_name(&self) -> String {
        let configured_name = self.spec.role_name.clone();
        configured_name.unwrap_or_else(|| self.name_any())
    }
}

/// Access to one key, to all keys with a prefix, or to a range of keys.
#[derive(KubeSchema, Serialize, Deserialize, Clone, Debug, PartialEq)]
#[x_kube(validation = Rule::new("(has(self.key) ? 1 : 0) + (has(self.prefix) ? 1 : 0) + (has(self.range) ? 1 : 0) == 1").message("a permission has exactly one of key, prefix and range. For all keys write prefix: ''"))]
pub struct Permission {
    /// What is permitted.
    pub access: Access,
    /// One key.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 1024))]
    pub key: Option<String>,
    /// All keys that begin with this. The empty prefix means all keys.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 1024))]
    pub prefix: Option<String>,
    /// A range of keys, in the order of their bytes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub range: Option<KeyRange>,
}

/// What a permission permits. Read includes watches, and Write includes deletions.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Copy, Debug, PartialEq, Eq)]
pub enum Access {
    /// Get and watch.
    Read,
    /// Put and delete.
    Write,
    /// Both.
    ReadWrite,
}

/// A range of keys.
#[derive(KubeSchema, Serialize, Deserialize, Clone, Debug, PartialEq)]
#[x_kube(validation = Rule::new("!has(self.end) || self.start < self.end").message("the end of a range is after its start, and is not included"))]
pub struct KeyRange {
    /// The first key.
    #[schemars(length(min = 1, max = 1024))]
    pub start: String,
    /// The first key after the range. If unset, the range has no end.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 1024))]
    pub end: Option<String>,
}

/// Whether a user or a role stays in etcd without its object.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum DeletionPolicy {
    /// It is deleted.
    #[default]
    Delete,
    /// It stays as it is.
    Retain,
}

/// State of a role.
#[derive(JsonSchema, Serialize, Deserialize, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase")]
pub struct EtcdRoleStatus {
    /// What users and roles have in common.
    #[serde(flatten)]
    pub common: ManagedStatus,
}

/// The part of the status that users and roles have in common.
#[derive(JsonSchema, Serialize, Deserialize, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase")]
pub struct ManagedStatus {
    /// Generation of the spec that this status describes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub observed_generation: Option<i64>,
    /// The name in etcd that this object manages. It is written before the first change.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// The condition Ready: etcd matches the spec.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(schema_with = "conditions_schema")]
    pub conditions: Vec<Condition>,
}

/// A user of a cluster: how it logs in, and its roles.
#[derive(CustomResource, KubeSchema, Serialize, Deserialize, Clone, Debug, Default, PartialEq)]
#[kube(
    group = "cairn.dev",
    version = "v1alpha1",
    kind = "EtcdUser",
    namespaced,
    status = "EtcdUserStatus",
    derive = "PartialEq",
    doc = "A user of a cluster: how it logs in, and its roles.",
    selectable = ".spec.cluster",
    validation = Rule::new("self.spec.cluster == oldSelf.spec.cluster").message("the cluster of an EtcdUser cannot be changed: create another one"),
    validation = Rule::new("has(self.spec.token) || has(self.spec.serviceAccount) || (has(self.spec.username) ? self.spec.username : self.metadata.name) != 'root'").message("the user root belongs to the operator: give this user another name, and the role root"),
    validation = Rule::new("!has(self.spec.certificate) || (has(self.spec.username) ? self.spec.username : self.metadata.name).size() <= 64").message("the common name of a certificate has at most 64 characters: set a shorter username"),
    printcolumn(name = "Cluster", type_ = "string", json_path = ".spec.cluster"),
    printcolumn(name = "User", type_ = "string", json_path = ".status.name"),
    printcolumn(name = "Login", type_ = "string", json_path = ".status.login"),
    printcolumn(name = "Ready", type_ = "string", json_path = ".status.conditions[?(@.type=='Ready')].status"),
    printcolumn(name = "Reason", type_ = "string", json_path = ".status.conditions[?(@.type=='Ready')].reason"),
    printcolumn(name = "Age", type_ = "date", json_path = ".metadata.creationTimestamp"),
    printcolumn(name = "Message", type_ = "string", json_path = ".status.conditions[?(@.type=='Ready')].message", priority = 1)
)]
#[serde(rename_all = "camelCase")]
#[x_kube(
    validation = Rule::new("(has(self.password) ? 1 : 0) + (has(self.certificate) ? 1 : 0) + (has(self.serviceAccount) ? 1 : 0) + (has(self.token) ? 1 : 0) == 1").message("set exactly one of password, certificate, serviceAccount and token"),
    validation = Rule::new("!has(self.username) || !(has(self.serviceAccount) || has(self.token))").message("the token determines the name of this user: remove username")
)]
pub struct EtcdUserSpec {
    /// Name of an EtcdCluster in this namespace.
    #[schemars(length(max = 253), regex(pattern = OBJECT_NAME_PATTERN))]
    pub cluster: String,
    /// Name of the user in etcd, with a password or a certificate. If unset, it is the name of this object.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 253), regex(pattern = ETCD_NAME_PATTERN))]
    pub username: Option<String>,
    /// All roles of the user, by their names in etcd. Others are revoked. The role root permits everything.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 64), inner(length(max = 253), regex(pattern = ETCD_NAME_PATTERN)))]
    pub roles: Vec<String>,
    /// The user logs in with a password.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub password: Option<PasswordLogin>,
    /// The user logs in with a client certificate whose common name is the username.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub certificate: Option<CertificateLogin>,
    /// The user logs in with a token of this ServiceAccount. The cluster needs spec.auth.serviceAccounts.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub service_account: Option<ServiceAccountLogin>,
    /// The user logs in with a token of an issuer in the cluster's spec.auth.issuers.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub token: Option<TokenLogin>,
    /// Takes over a user with this name that already exists in etcd, and replaces its password and roles. Otherwise such a user is not changed, unless the cluster was just created from a backup.
    #[serde(default)]
    pub adopt: bool,
    /// What happens to the user in etcd when this object is deleted, or names another user.
    #[serde(default)]
    pub deletion_policy: DeletionPolicy,
}

impl EtcdUserSpec {
    /// How the user logs in.
    pub fn login(&self) -> Login {
        if self.password.is_some() {
            Login::Password
        } else if self.certificate.is_some() {
            Login::Certificate
        } else {
            Login::Token
        }
    }
}

/// A password.
#[derive(KubeSchema, Serialize, Deserialize, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase")]
pub struct PasswordLogin {
    /// The Secret with the password, in this namespace. When it changes, so does the password in etcd.
    pub secret_ref: SecretKeyRef,
}

/// An entry of a Secret.
#[derive(KubeSchema, Serialize, Deserialize, Clone, Debug, Default, PartialEq)]
pub struct SecretKeyRef {
    /// Name of the Secret.
    #[schemars(length(max = 253), regex(pattern = OBJECT_NAME_PATTERN))]
    pub name: String,
    /// Key of the entry.
    #[serde(default = "default_password_key")]
    #[schemars(length(max = 253), regex(pattern = "^[-._a-zA-Z0-9]+$"))]
    pub key: String,
}

fn default_password_key() -> String {
    "password".to_owned()
}

/// A client certificate.
#[derive(KubeSchema, Serialize, Deserialize, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase")]
#[x_kube(validation = Rule::new("!has(self.extraKeys) || has(self.secretName)").message("extraKeys needs secretName"))]
pub struct CertificateLogin {
    /// The operator creates a Secret with this name, with ca.crt, tls.crt and tls.key, and renews the certificate. If unset, you provide the certificate.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 253), regex(pattern = OBJECT_NAME_PATTERN))]
    pub secret_name: Option<String>,
    /// Further keys of that Secret with the same contents, for applications that read other names.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub extra_keys: Option<ExtraKeys>,
}

/// The usual keys of a Secret with a client certificate.
pub const CERTIFICATE_KEYS: [&str; 3] = ["ca.crt", "tls.crt", "tls.key"];
const EXTRA_KEY_PATTERN: &str = "^[A-Za-z0-9][-._A-Za-z0-9]*$";

/// Further keys of a Secret with a client certificate.
#[derive(KubeSchema, Serialize, Deserialize, Clone, Debug, Default, PartialEq)]
#[x_kube(validation = Rule::new("!(self.ca in [self.cert, self.key, 'tls.crt', 'tls.key'] || self.cert in [self.key, 'ca.crt', 'tls.key'] || self.key in ['ca.crt', 'tls.crt'])").message("a key of the Secret cannot have two contents: choose three different names"))]
pub struct ExtraKeys {
    /// The key for a copy of ca.crt.
    #[schemars(length(max = 253), regex(pattern = EXTRA_KEY_PATTERN))]
    pub ca: String,
    /// The key for a copy of tls.crt.
    #[schemars(length(max = 253), regex(pattern = EXTRA_KEY_PATTERN))]
    pub cert: String,
    /// The key for a copy of tls.key.
    #[schemars(length(max = 253), regex(pattern = EXTRA_KEY_PATTERN))]
    pub key: String,
}

impl EtcdUserSpec {
    /// Each extra key of the certificate's Secret, with the usual key that it copies.
    pub fn extra_keys(&self) -> impl Iterator<Item = (String, &'static str)> {
        let keys = self
            .certificate
            .iter()
            .filter_map(|login| login.extra_keys.clone());
        keys.flat_map(|keys| [keys.ca, keys.cert, keys.key])
            .zip(CERTIFICATE_KEYS)
            .filter(|(extra, usual)| extra != usual)
    }
}

/// A ServiceAccount of this Kubernetes.
#[derive(KubeSchema, Serialize, Deserialize, Clone, Debug, Default, PartialEq)]
pub struct ServiceAccountLogin {
    /// Its name.
    #[schemars(length(max = 253), regex(pattern = OBJECT_NAME_PATTERN))]
    pub name: String,
    /// Its namespace. If unset, it is that of this object.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 63), regex(pattern = DNS_LABEL_PATTERN))]
    pub namespace: Option<String>,
}

/// Tokens of an issuer with one value of its user claim.
#[derive(KubeSchema, Serialize, Deserialize, Clone, Debug, Default, PartialEq)]
pub struct TokenLogin {
    /// Name of the issuer.
    #[schemars(length(max = 63), regex(pattern = DNS_LABEL_PATTERN))]
    pub issuer: String,
    /// Value of the claim that the issuer's userClaim names.
    #[schemars(length(min = 1, max = 512))]
    pub claim: String,
}

/// How a user logs in.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Copy, Debug, PartialEq, Eq)]
pub enum Login {
    /// With a password.
    Password,
    /// With a client certificate.
    Certificate,
    /// With a token of an issuer or of a ServiceAccount.
    Token,
}

/// State of a user.
#[derive(JsonSchema, Serialize, Deserialize, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase")]
pub struct EtcdUserStatus {
    /// What users and roles have in common.
    #[serde(flatten)]
    pub common: ManagedStatus,
    /// How the user in etcd logs in.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub login: Option<Login>,
    /// The Secret whose password etcd has: its UID, its resourceVersion and the key.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub password_version: Option<String>,
    /// ID of the etcd cluster that login and passwordVersion describe. A restore changes it.
    #[serde(default, skip_serializing_if = "Option::is_none", rename = "clusterID")]
    pub cluster_id: Option<String>,
    /// The Secret in which the operator keeps a certificate of the user.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub certificate_secret: Option<String>,
    /// When that certificate expires. It is renewed long before.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub not_after: Option<Time>,
}
