//! The planner for `spec.auth` and `spec.clientLimits`: whether authentication is enabled, and the ConfigMap from which
//! members read their issuers and limits. These functions are pure.
//!
//! Members get the keys of Kubernetes' ServiceAccounts in that ConfigMap. So they need no token and no route to the API
//! server, and logins work while it is down. That API server may even store its data in this cluster.

use std::collections::BTreeMap;

use crds::{
    auth::{Auth, Issuer, KUBERNETES_ISSUER},
    limits::{ClientLimits, Limits},
    quantity,
    users::ROOT,
};
use serde_json::{Value, json};

use super::plan::Cluster;
use crate::{
    desired::{
        access::{ACCESS_FOLDER, ISSUERS_FILE, LIMITS_FILE, access_file_flags},
        hash,
    },
    message::{ConditionReason, Reason},
    metadata::ObjectVersion,
    observed::access::{Change, Store},
    pki::Certificate,
};

/// The smallest accepted value of a limit in bytes.
const MIN_LIMIT_BYTES: u64 = 1024;

/// The entries of a ConfigMap.
pub type Files = BTreeMap<String, String>;

/// Describes the first rule in a file of limits that would never match. The caller provides this function, because the
/// server's parser depends on an async runtime, which this crate must not depend on.
pub type FindUnmatchable = fn(&str) -> Option<String>;

/// The observed state of the members' settings.
#[derive(Clone, Debug, Default)]
pub struct ObservedSettings {
    /// The ConfigMap from which members read their token issuers and client limits.
    pub map: Option<ObservedConfigMap>,
    /// The issuer of ServiceAccount tokens, if the spec needs it, or why the API server did not return it.
    pub kubernetes: Option<Result<KubernetesIssuer, String>>,
    /// The members' pods.
    pub pods: Vec<ObservedPod>,
    /// Whether all StatefulSets have the pod template of the current spec.
    pub are_stateful_sets_updated: bool,
}

/// A ConfigMap with the name that the cluster needs.
#[derive(Clone, Debug, Default)]
pub struct ObservedConfigMap {
    /// UID and resourceVersion, for preconditions.
    pub preconditions: ObjectVersion,
    /// Whether the cluster owns it.
    pub is_own: bool,
    /// Its entries.
    pub files: Files,
}

/// The issuer of ServiceAccount tokens.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KubernetesIssuer {
    /// The claim `iss` of its tokens.
    pub url: String,
    /// Its key set, as JSON.
    pub keys: String,
}

/// The pod of a member.
#[derive(Clone, Debug, Default)]
pub struct ObservedPod {
    /// Its name.
    pub name: String,
    /// Its UID.
    pub uid: String,
    /// Whether it mounts the ConfigMap.
    pub mounts: bool,
    /// The flags of its server.
    pub flags: Vec<String>,
    /// The hash of the entries that were last announced to it.
    pub announced: Option<String>,
}

/// One write to Kubernetes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// Write the ConfigMap.
    WriteConfigMap {
        /// Its entries.
        files: Files,
        /// The existing ConfigMap.
        replaces: Option<ObjectVersion>,
    },
    /// Delete the ConfigMap.
    DeleteConfigMap(ObjectVersion),
    /// Annotate a pod, so that its kubelet refreshes the mounted files at once.
    Announce {
        /// The name of the pod.
        pod: String,
        /// Its UID.
        uid: String,
        /// The hash of the entries.
        hash: String,
    },
}

/// The plan for `spec.auth` and `spec.clientLimits`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SettingsPlan {
    /// The next write to Kubernetes.
    pub step: Option<Step>,
    /// The changes in etcd.
    pub changes: Vec<Change>,
    /// The condition `AccessReady` as (is true, reason); `None` if the cluster needs none.
    pub condition: Option<(bool, ConditionReason)>,
}

/// The name of the ConfigMap entry with an issuer's key set.
fn jwks_file_name(issuer: &str) -> String {
    format!("{issuer}.jwks")
}

/// Parses a key set, and orders its keys: API servers that have the same keys may list them differently.
pub fn normalize_keys(text: &str) -> Result<String, String> {
    let key_set: Value = serde_json::from_str(text).map_err(|error| error.to_string())?;
    let mut keys = key_set["keys"].as_array().cloned().unwrap_or_default();
    if keys.is_empty() || !keys.iter().all(|key| key["kty"].is_string()) {
        return Err(r#"expected {"keys": [...]} with at least one key"#.to_owned());
    }
    // In a JSON Web Key, `d` is the private part of an RSA or EC key, and `k` is a symmetric key.
    if keys
        .iter()
        .any(|key| !key["d"].is_null() || !key["k"].is_null())
    {
        return Err("it contains a private key".to_owned());
    }
    keys.sort_by_cached_key(hash);
    Ok(json!({ "keys": keys }).to_string())
}

/// Reads the issuer of ServiceAccount tokens from the entries of the existing ConfigMap.
fn previous_issuer(files: &Files) -> Option<KubernetesIssuer> {
    let issuers_file: Value = serde_json::from_str(files.get(ISSUERS_FILE)?).ok()?;
    let mut issuers = issuers_file["issuers"].as_array()?.iter();
    let kubernetes_issuer = issuers.find(|issuer| issuer["name"] == KUBERNETES_ISSUER)?;
    Some(KubernetesIssuer {
        url: kubernetes_issuer["url"].as_str()?.to_owned(),
        keys: files.get(&jwks_file_name(KUBERNETES_ISSUER))?.clone(),
    })
}

/// Renders an issuer's entry in the file of issuers, and the key and CA files that the entry refers to. Fails if the
/// issuer is invalid or conflicts with an `earlier` one.
fn render_issuer(issuer: &Issuer, earlier: &[Issuer]) -> Result<(Value, Files), String> {
    let prefix = issuer.prefix();
    for other in earlier {
        if other.url == issuer.url {
            return Err(format!("the issuer {} has the same url", other.name));
        }
        if prefix.starts_with(&other.prefix()) || other.prefix().starts_with(&prefix) {
            return Err(format!(
                "its users could have the names of those of the issuer {}. Set another userPrefix",
                other.name
            ));
        }
    }
    if ROOT.starts_with(&prefix) {
        return Err("its tokens could name the user root. Set another userPrefix".to_owned());
    }

    let mut files = Files::new();
    // Adds a file to the ConfigMap, and returns its path in the pod.
    let mut add_file = |file: String, text: String| {
        let path = format!("{ACCESS_FOLDER}/{file}");
        files.insert(file, text);
        path
    };
    let jwks_path = issuer
        .jwks
        .as_deref()
        .map(normalize_keys)
        .transpose()
        .map_err(|error| format!("jwks is not a public key set: {error}"))?
        .map(|keys| add_file(jwks_file_name(&issuer.name), keys));
    let ca_certificates = issuer
        .certificate_authority
        .as_deref()
        .map(Certificate::read);
    if ca_certificates.as_ref().is_some_and(Vec::is_empty) {
        return Err("certificateAuthority has no certificate in PEM form".to_owned());
    }
    let ca_path = ca_certificates
        .map(|certificates| certificates.iter().map(Certificate::pem).collect())
        .map(|pem| add_file(format!("{}.crt", issuer.name), pem));

    let mut issuer_json = json!({
        "name": issuer.name,
        "url": issuer.url,
        "audiences": issuer.audiences,
        "discoveryURL": issuer.discovery_url,
        "jwksURL": issuer.jwks_url,
        "jwksFile": jwks_path,
        "caFile": ca_path,
        "userClaim": issuer.user_claim,
        "userPrefix": prefix,
        "requiredClaims": Some(&issuer.required_claims).filter(|claims| !claims.is_empty()),
    });
    if let Some(fields) = issuer_json.as_object_mut() {
        fields.retain(|_, value| !value.is_null());
    }
    Ok((issuer_json, files))
}

/// Renders the files of all issuers. Also returns a problem, if any, as the state of `AccessReady`: (is ready, reason).
/// An invalid issuer is left out, so that its tokens are refused but members still start.
fn render_issuers(
    cluster: &Cluster,
    observed: &ObservedSettings,
) -> (Files, Option<(bool, ConditionReason)>) {
    let auth = cluster.spec.auth.clone().unwrap_or_default();
    let mut problem = None;
    let service_account_issuer = auth.service_accounts.as_ref().and_then(|accounts| {
        let api_server_issuer = match observed.kubernetes.clone()? {
            Ok(api_server_issuer) => Some(api_server_issuer),
            Err(error) => {
                let previous = observed.map.as_ref().and_then(|map| previous_issuer(&map.files));
                let (reason, effect) = match previous {
                    Some(_) => (Reason::KeysStale, "Members keep the previous keys"),
                    None => (Reason::KeysUnavailable, "Their tokens are refused"),
                };
                let message = format!(
                    "the keys of ServiceAccounts cannot be read from the API server: {error}. {effect}. The operator \
                     needs the ClusterRole system:service-account-issuer-discovery"
                );
                // Logins keep working with the previous keys, so access stays ready if there are any.
                let is_ready = previous.is_some();
                problem = Some((is_ready, ConditionReason::new(reason, message)));
                previous
            }
        }?;
        let audiences = match &accounts.audiences[..] {
            [] => vec![cluster.names.service_host()],
            audiences => audiences.to_vec(),
        };
        Some(Issuer {
            name: KUBERNETES_ISSUER.to_owned(),
            url: api_server_issuer.url,
            audiences,
            jwks: Some(api_server_issuer.keys),
            ..Issuer::default()
        })
    });

    let mut files = Files::new();
    let mut entries = Vec::new();
    let mut accepted = Vec::new();
    for issuer in service_account_issuer.into_iter().chain(auth.issuers) {
        match render_issuer(&issuer, &accepted) {
            Ok((issuer_json, issuer_files)) => {
                entries.push(issuer_json);
                files.extend(issuer_files);
                accepted.push(issuer);
            }
            Err(error) => {
                let name = issuer.name;
                let message = format!("tokens of the issuer {name} are refused: {error}");
                problem = Some((false, ConditionReason::new(Reason::InvalidIssuer, message)));
            }
        }
    }

    let issuers_file = json!({ "issuers": entries });
    files.insert(ISSUERS_FILE.to_owned(), format!("{issuers_file:#}\n"));
    (files, problem)
}

/// Replaces the quantities in the JSON of a rule, such as `10Mi`, with numbers of bytes.
fn convert_sizes_to_bytes(limits: &Limits, rule: &mut Value) -> Result<(), String> {
    for (field, size) in [
        ("bytesPerSecond", &limits.bytes_per_second),
        ("storedBytes", &limits.stored_bytes),
    ] {
        let Some(size) = size else { continue };
        // A limit of a few bytes is a mistake: the unit is missing, or is `m` (milli) instead of `Mi`.
        let bytes = quantity::bytes(size)
            .filter(|bytes| *bytes >= MIN_LIMIT_BYTES)
            .ok_or_else(|| format!("{field} is at least 1Ki. Write a size such as 10Mi"))?;
        rule[field] = json!(bytes);
    }
    Ok(())
}

/// Renders the limits as the server reads them. Fails on errors that the server refuses but the CRD cannot detect.
fn render_limits(limits: &ClientLimits) -> Result<Value, String> {
    let mut file = json!(limits);
    for (index, rule) in limits.clients.iter().enumerate() {
        // The first matching rule wins. A name that ends with `*` matches by prefix, but never the user root.
        let shadows_rule = |earlier_name: &str| match earlier_name.strip_suffix('*') {
            Some(prefix) => rule.name != ROOT && rule.name.starts_with(prefix),
            None => earlier_name == rule.name,
        };
        let mut earlier_rules = limits.clients[..index].iter();
        if let Some(first) = earlier_rules.position(|earlier| shadows_rule(&earlier.name)) {
            return Err(format!(
                "clients[{index}] never applies, because clients[{first}] matches first. Move it up"
            ));
        }
        let converted = convert_sizes_to_bytes(&rule.limits, &mut file["clients"][index]);
        converted.map_err(|error| format!("clients[{index}].{error}"))?;
    }
    for (index, rule) in limits.prefixes.iter().enumerate() {
        let mut earlier = limits.prefixes[..index].iter();
        if let Some(first) = earlier.position(|earlier| earlier.prefix == rule.prefix) {
            return Err(format!(
                "prefixes[{index}] has the prefix of prefixes[{first}]. Join the two"
            ));
        }
        let converted = convert_sizes_to_bytes(&rule.limits, &mut file["prefixes"][index]);
        converted.map_err(|error| format!("prefixes[{index}].{error}"))?;
    }
    Ok(file)
}

/// `AccessReady` as (is true, reason) if a limit rule can never match. Such a rule may predate an upgrade or be
/// intentional, so the limits still apply and the condition stays true.
fn unmatchable_rule_condition(
    file: &str,
    find_unmatchable: FindUnmatchable,
) -> Option<(bool, ConditionReason)> {
    let problem = find_unmatchable(file)?;
    let message = format!("spec.clientLimits.{problem}");
    Some((
        true,
        ConditionReason::new(Reason::LimitNeverMatches, message),
    ))
}

/// Renders the entries of the ConfigMap, and returns any problem of the spec as (is `AccessReady` true, reason). Both
/// the issuers and the limits are always included, because a member may still run with the flags of an earlier spec.
fn render(
    cluster: &Cluster,
    observed: &ObservedSettings,
    find_unmatchable: FindUnmatchable,
) -> (Files, Option<(bool, ConditionReason)>) {
    let (mut files, mut problem) = render_issuers(cluster, observed);
    let limits = cluster.spec.client_limits.clone().unwrap_or_default();
    let text = match render_limits(&limits) {
        Ok(limits) => {
            let text = format!("{limits:#}\n");
            problem = problem.or_else(|| unmatchable_rule_condition(&text, find_unmatchable));
            text
        }
        Err(error) => {
            let message = format!("spec.clientLimits.{error}. Members keep their previous limits");
            problem = Some((false, ConditionReason::new(Reason::InvalidLimits, message)));
            let previous = observed
                .map
                .as_ref()
                .and_then(|map| map.files.get(LIMITS_FILE));
            previous.cloned().unwrap_or_else(|| "{}\n".to_owned())
        }
    };
    files.insert(LIMITS_FILE.to_owned(), text);
    (files, problem)
}

/// The next write to Kubernetes. The ConfigMap stays, without issuers and limits, while a pod may mount it.
fn next_step(cluster: &Cluster, observed: &ObservedSettings, files: Files) -> Option<Step> {
    let is_mounted = observed.pods.iter().any(|pod| pod.mounts);
    let is_needed = cluster.spec.needs_access_files() || is_mounted;
    let config_map = match &observed.map {
        Some(config_map) if !config_map.is_own => return None,
        Some(config_map) => config_map,
        None => {
            return is_needed.then_some(Step::WriteConfigMap {
                files,
                replaces: None,
            });
        }
    };
    if !is_needed && observed.are_stateful_sets_updated {
        return Some(Step::DeleteConfigMap(config_map.preconditions.clone()));
    }
    if config_map.files != files {
        let replaces = Some(config_map.preconditions.clone());
        return Some(Step::WriteConfigMap { files, replaces });
    }

    // The ConfigMap is up to date. Annotate each pod that mounts it, so that its kubelet refreshes the files at once.
    let hash = hash(&json!(files));
    let mut pods = observed.pods.iter();
    let pod = pods.find(|pod| pod.mounts && pod.announced.as_ref() != Some(&hash))?;
    Some(Step::Announce {
        pod: pod.name.clone(),
        uid: pod.uid.clone(),
        hash,
    })
}

/// The changes that enable or disable authentication, or why that is not safe.
fn authentication_changes(
    cluster: &Cluster,
    auth: &Auth,
    store: &Store,
) -> Result<Vec<Change>, ConditionReason> {
    if auth.enabled == store.version.enabled {
        return Ok(Vec::new());
    }
    if !auth.enabled {
        return Ok(vec![Change::Disable]);
    }

    let password = &cluster.root_password;
    if let (Some(secret), None) = (cluster.spec.root_password(), password) {
        let message = format!(
            "authentication is not enabled yet. Create the Secret {} with the entry {}",
            secret.name, secret.key
        );
        return Err(ConditionReason::new(Reason::SecretMissing, message));
    }
    // Without a password, the operator has only its certificate. While members accept both TLS and plaintext, the
    // cluster may still return to plaintext, which would lock the operator out.
    if password.is_none() && (!cluster.names.uses_tls || cluster.names.accepts_tls_and_plaintext) {
        let message = "authentication needs TLS, and is not enabled yet. Set spec.tls.enabled to true, and complete \
                       the change that the condition TLSReady describes";
        return Err(ConditionReason::new(Reason::TLSRequired, message));
    }
    let has_root_role = |user: &str| {
        let roles = store.user(user);
        roles.is_some_and(|roles| roles.iter().any(|role| role == ROOT))
    };
    if cluster.operator != ROOT && !has_root_role(&cluster.operator) {
        let message = format!(
            "authentication is not enabled, because it would lock the operator out: its client certificate has the \
             common name {:?}. Give the certificate in spec.tls.client.operatorClientSecretRef the common name root",
            cluster.operator
        );
        return Err(ConditionReason::new(Reason::OperatorNotRoot, message));
    }

    let root = || ROOT.to_owned();
    // An existing root may have been created without a password, and then cannot get one.
    let is_replaced = password.is_some() && store.user(ROOT).is_some();
    // (is needed, change): etcd enables authentication only if the user root exists and has the role root.
    let needed = [
        (is_replaced, Change::DeleteUser(root())),
        (
            is_replaced || store.user(ROOT).is_none(),
            Change::AddUser(root(), password.clone()),
        ),
        (store.role(ROOT).is_none(), Change::AddRole(root())),
        (
            is_replaced || !has_root_role(ROOT),
            Change::GrantRole(root(), root()),
        ),
        (true, Change::Enable),
    ];
    Ok(needed
        .into_iter()
        .filter_map(|(is_needed, change)| is_needed.then_some(change))
        .collect())
}

/// Plans for `spec.auth` and `spec.clientLimits`.
pub fn plan_settings(
    cluster: &Cluster,
    observed: &ObservedSettings,
    find_unmatchable: FindUnmatchable,
) -> SettingsPlan {
    let (files, problem) = render(cluster, observed, find_unmatchable);
    let step = next_step(cluster, observed, files);
    let auth = cluster.spec.auth.as_ref();
    let auth_changes = auth.map_or(Ok(Vec::new()), |auth| {
        let store = cluster.store.as_ref().map_err(Clone::clone)?;
        authentication_changes(cluster, auth, store)
    });

    let applying = |message: &str| Some((false, ConditionReason::new(Reason::Applying, message)));
    let flags = access_file_flags(&cluster.spec);
    let has_file_flags = |pod: &ObservedPod| flags.iter().all(|flag| pod.flags.contains(flag));
    let config_map = observed.map.as_ref();
    // The state of `AccessReady`, as (is ready, reason). The first arm that applies wins.
    let condition = match (auth, &auth_changes) {
        _ if cluster.spec.needs_access_files()
            && config_map.is_some_and(|config_map| !config_map.is_own) =>
        {
            let message = format!(
                "the ConfigMap {} does not belong to this cluster, and members read their settings from it. Delete or \
                 rename it",
                cluster.names.access_config_map()
            );
            Some((false, ConditionReason::new(Reason::ConfigMapTaken, message)))
        }
        // Keep `AccessReady` until the ConfigMap is deleted: it shows a restarted operator that a cleanup is pending.
        (None, _) if flags.is_empty() => {
            (step.is_some() || config_map.is_some_and(|config_map| config_map.is_own)).then(|| {
                let message = "spec.auth is not set, so authentication stays as it is";
                (true, ConditionReason::new(Reason::NotManaged, message))
            })
        }
        (_, Err(reason)) => Some((false, reason.clone())),
        (_, Ok(changes)) if !changes.is_empty() => applying("enabling or disabling authentication"),
        _ if !observed.pods.iter().all(has_file_flags) => applying(
            "members read issuers and limits once they are restarted: see the condition MembersUpdated",
        ),
        _ if problem.is_some() => problem,
        (Some(auth), _) if auth.enabled => {
            let message = "authentication is enabled";
            Some((
                true,
                ConditionReason::new(Reason::AuthenticationEnabled, message),
            ))
        }
        (None, _) => Some((
            true,
            ConditionReason::new(Reason::Applied, "the limits are configured"),
        )),
        _ => {
            let message = "spec.auth.enabled is false: every client may do everything";
            Some((
                true,
                ConditionReason::new(Reason::AuthenticationOff, message),
            ))
        }
    };

    SettingsPlan {
        step,
        changes: auth_changes.unwrap_or_default(),
        condition,
    }
}
