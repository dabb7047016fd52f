//! `spec.auth` of an `EtcdCluster`: authentication, and the issuers whose tokens members accept.

use std::collections::BTreeMap;

use kube::KubeSchema;
use serde::{Deserialize, Serialize};

use crate::{backup::DURATION_PATTERN, users::SecretKeyRef};

/// The name of the issuer that [`Auth::service_accounts`] configures.
pub const KUBERNETES_ISSUER: &str = "kubernetes";
/// The pattern of a DNS label.
pub(crate) const DNS_LABEL_PATTERN: &str = "^[a-z0-9]([-a-z0-9]*[a-z0-9])?$";
/// The pattern of an HTTPS URL without credentials.
const HTTPS_URL_PATTERN: &str = r"^https://[^\s/?#@]+([/?][^\s#]*)?$";

/// Authentication of clients. If unset, the operator neither enables nor disables it.
#[derive(KubeSchema, Serialize, Deserialize, Clone, Debug, PartialEq)]
#[serde(rename_all = "camelCase")]
pub struct Auth {
    /// Enables authentication: a client may then do only what the roles of its user permit. This needs TLS, or rootPasswordSecretRef. With false, the operator disables authentication.
    #[serde(default = "default_enabled")]
    pub enabled: bool,
    /// The password of the user root. Without TLS, the operator and backups log in with it, and passwords travel in clear text. The operator sets it when it enables authentication, and never changes it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub root_password_secret_ref: Option<SecretKeyRef>,
    /// Makes logins return JWTs, which stay valid across restarts and migrations. A change restarts the members one by one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub jwt: Option<Jwt>,
    /// Accepts tokens of this Kubernetes' ServiceAccounts, as the issuer kubernetes. Write {} for the defaults.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub service_accounts: Option<ServiceAccounts>,
    /// OpenID Connect issuers whose tokens members accept. Adding the first issuer, or serviceAccounts, restarts the members one by one, and so does removing the last one. Other changes need no restart.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 8))]
    #[x_kube(
        validation = Rule::new("self.all(issuer, self.exists_one(other, other.name == issuer.name))").message("two issuers have the same name"),
        validation = Rule::new("self.all(issuer, self.exists_one(other, other.url == issuer.url))").message("two issuers have the same url: list all its audiences in one")
    )]
    pub issuers: Vec<Issuer>,
}

impl Default for Auth {
    fn default() -> Self {
        Self {
            enabled: default_enabled(),
            root_password_secret_ref: None,
            jwt: None,
            service_accounts: None,
            issuers: Vec::new(),
        }
    }
}

impl Auth {
    /// Whether members accept tokens of any issuer.
    pub fn has_issuers(&self) -> bool {
        self.service_accounts.is_some() || !self.issuers.is_empty()
    }

    /// The prefix of the etcd user names for tokens of this issuer; `None` if there is no such issuer.
    pub fn user_prefix(&self, issuer: &str) -> Option<String> {
        if issuer == KUBERNETES_ISSUER {
            return self.service_accounts.as_ref().map(|_| format!("{issuer}:"));
        }
        let found = self.issuers.iter().find(|known| known.name == issuer);
        found.map(Issuer::prefix)
    }
}

/// How members sign the tokens of logins.
#[derive(KubeSchema, Serialize, Deserialize, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase")]
pub struct Jwt {
    /// The private key in PEM form, or the shared secret. Members read it when they start.
    pub key_secret_ref: SecretKeyRef,
    /// The algorithm, such as RS256.
    #[schemars(regex(pattern = "^((RS|PS|ES|HS)(256|384|512)|EdDSA)$"))]
    pub sign_method: String,
    /// How long a token is valid. If unset, 5m.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(regex(pattern = DURATION_PATTERN), length(min = 2, max = 21))]
    pub ttl: Option<String>,
}

/// Tokens of this Kubernetes' ServiceAccounts. The operator reads the issuer and its keys from the API server, and keeps them up to date for the members.
#[derive(KubeSchema, Serialize, Deserialize, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase")]
pub struct ServiceAccounts {
    /// A token needs one of these audiences. If unset, it needs the name of the client Service, such as db-client.prod.svc, so that no other server accepts the same token.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 8), inner(length(min = 1, max = 253)))]
    pub audiences: Vec<String>,
}

/// An OpenID Connect issuer.
#[derive(KubeSchema, Serialize, Deserialize, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase")]
#[x_kube(
    validation = Rule::new("self.name != 'kubernetes'").message("the name kubernetes is reserved for serviceAccounts: give this issuer another name"),
    validation = Rule::new("(has(self.discoveryURL) ? 1 : 0) + (has(self.jwksURL) ? 1 : 0) + (has(self.jwks) ? 1 : 0) <= 1").message("set only one of discoveryURL, jwksURL and jwks"),
    validation = Rule::new("!has(self.jwks) || !has(self.certificateAuthority)").message("with jwks nothing is fetched: remove certificateAuthority")
)]
pub struct Issuer {
    /// Its name, by which EtcdUsers refer to it.
    #[schemars(length(max = 63), regex(pattern = DNS_LABEL_PATTERN))]
    pub name: String,
    /// Its URL, exactly as in the claim iss of its tokens.
    #[schemars(length(max = 512), regex(pattern = HTTPS_URL_PATTERN))]
    pub url: String,
    /// A token needs one of these audiences.
    #[schemars(length(min = 1, max = 8), inner(length(min = 1, max = 253)))]
    pub audiences: Vec<String>,
    /// URL of its discovery document. If unset, it is url with /.well-known/openid-configuration.
    #[serde(
        default,
        skip_serializing_if = "Option::is_none",
        rename = "discoveryURL"
    )]
    #[schemars(length(max = 512), regex(pattern = HTTPS_URL_PATTERN))]
    pub discovery_url: Option<String>,
    /// URL of its key set, for an issuer without a discovery document.
    #[serde(default, skip_serializing_if = "Option::is_none", rename = "jwksURL")]
    #[schemars(length(max = 512), regex(pattern = HTTPS_URL_PATTERN))]
    pub jwks_url: Option<String>,
    /// Its key set as JSON, for an issuer that members cannot reach. Update it when the issuer rotates its keys.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 65536))]
    pub jwks: Option<String>,
    /// The CAs that sign its server certificate, in PEM form. If unset, the public CAs in the server's image are trusted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 65536))]
    pub certificate_authority: Option<String>,
    /// The claim that identifies a user. If unset, it is sub.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 253))]
    pub user_claim: Option<String>,
    /// What precedes that claim in the name of the etcd user. If unset, it is the issuer's name and a colon.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 64))]
    pub user_prefix: Option<String>,
    /// Claims that a token must have, with their values.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[schemars(extend("maxProperties" = 16))]
    pub required_claims: BTreeMap<String, String>,
}

impl Issuer {
    /// The prefix that is put before a token's user claim to form the name of the etcd user.
    pub fn prefix(&self) -> String {
        let default = || format!("{}:", self.name);
        self.user_prefix.clone().unwrap_or_else(default)
    }
}

fn default_enabled() -> bool {
    true
}
