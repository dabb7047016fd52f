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

use crate::{
    desired::{
        access::{ACCESS_FOLDER, ISSUERS_FILE, LIMITS_FILE, access_file_flags},
        hash,
    },
    message::ConditionReason,
    metadata::ObjectVersion,
    pki::Certificate,
};

use super::{
    plan::Cluster,
    store::{Change, Store},
};

/// Minimum of a limit in bytes.
const MIN_LIMIT_BYTES: u64 = 1024;

/// The entries of a ConfigMap.
pub type Files = BTreeMap<String, String>;

/// Describes the first rule in a file of limits that would never match. The server's parser of these files needs an
/// async runtime to build, so the caller provides it.
pub type FindUnmatchable = fn(&str) -> Option<String>;

/// The observed state of the members' settings.
#[derive(Clone, Debug, Default)]
pub struct ObservedSettings {
    /// The ConfigMap.
    pub map: Option<ObservedConfigMap>,
    /// The issuer of ServiceAccount tokens, if the spec needs it, or why the API server did not return it.
    pub kubernetes: Option<Result<KubernetesIssuer, String>>,
    /// The members' pods.
    pub pods: Vec<ObservedPod>,
    /// Whether all StatefulSets have the pod template of the current spec.
    pub are_sets_updated: bool,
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
    WriteMap {
        /// Its entries.
        files: Files,
        /// The existing ConfigMap.
        replaces: Option<ObjectVersion>,
    },
    /// Delete the ConfigMap.
    DeleteMap(ObjectVersion),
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

/// The plan for the settings.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SettingsPlan {
    /// The next write to Kubernetes.
    pub step: Option<Step>,
    /// The changes in etcd.
    pub changes: Vec<Change>,
    /// The state of the condition `AccessReady`; `None` if the cluster needs none.
    pub condition: Option<(bool, ConditionReason)>,
}

fn keys_file(issuer: &str) -> String {
    format!("{issuer}.jwks")
}

/// Parses a key set, and orders its keys: API servers that have the same keys may list them differently.
pub fn normalize_keys(text: &str) -> Result<String, String> {
    let set: Value = serde_json::from_str(text).map_err(|error| error.to_string())?;
    let mut keys = set["keys"].as_array().cloned().unwrap_or_default();
    if keys.is_empty() || !keys.iter().all(|key| key["kty"].is_string()) {
        return Err(r#"expected {"keys": [...]} with at least one key"#.to_owned());
    }
    if keys
        .iter()
        .any(|key| !key["d"].is_null() || !key["k"].is_null())
    {
        return Err("it contains a private key".to_owned());
    }
    keys.sort_by_cached_key(hash);
    Ok(json!({ "keys": keys }).to_string())
}

/// The issuer of ServiceAccount tokens that members have now.
fn previous_issuer(files: &Files) -> Option<KubernetesIssuer> {
    let listed: Value = serde_json::from_str(files.get(ISSUERS_FILE)?).ok()?;
    let mut issuers = listed["issuers"].as_array()?.iter();
    let kubernetes = issuers.find(|issuer| issuer["name"] == KUBERNETES_ISSUER)?;
    Some(KubernetesIssuer {
        url: kubernetes["url"].as_str()?.to_owned(),
        keys: files.get(&keys_file(KUBERNETES_ISSUER))?.clone(),
    })
}

/// An issuer as the server reads it, with the files that it names.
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
    let mut mount = |file: String, text: String| {
        let path = format!("{ACCESS_FOLDER}/{file}");
        files.insert(file, text);
        path
    };
    let keys = issuer
        .jwks
        .as_deref()
        .map(normalize_keys)
        .transpose()
        .map_err(|error| format!("jwks is not a public key set: {error}"))?
        .map(|keys| mount(keys_file(&issuer.name), keys));
    let trusted = issuer
        .certificate_authority
        .as_deref()
        .map(Certificate::read);
    if trusted.as_ref().is_some_and(Vec::is_empty) {
        return Err("certificateAuthority has no certificate in PEM form".to_owned());
    }
    let trusted = trusted
        .map(|trusted| trusted.iter().map(Certificate::pem).collect())
        .map(|trusted| mount(format!("{}.crt", issuer.name), trusted));

    let mut entry = json!({
        "name": issuer.name,
        "url": issuer.url,
        "audiences": issuer.audiences,
        "discoveryURL": issuer.discovery_url,
        "jwksURL": issuer.jwks_url,
        "jwksFile": keys,
        "caFile": trusted,
        "userClaim": issuer.user_claim,
        "userPrefix": prefix,
        "requiredClaims": Some(&issuer.required_claims).filter(|claims| !claims.is_empty()),
    });
    if let Some(fields) = entry.as_object_mut() {
        fields.retain(|_, value| !value.is_null());
    }
    Ok((entry, files))
}

/// The files of the issuers, and what is wrong with one. An issuer that is invalid is left out: its tokens
/// are refused, and members still start.
fn render_issuers(
    cluster: &Cluster,
    observed: &ObservedSettings,
) -> (Files, Option<(bool, ConditionReason)>) {
    let auth = cluster.spec.auth.clone().unwrap_or_default();
    let mut problem = None;
    let kubernetes = auth.service_accounts.as_ref().and_then(|accounts| {
        let found = match observed.kubernetes.clone()? {
            Ok(found) => Some(found),
            Err(error) => {
                let previous = observed.map.as_ref().and_then(|map| previous_issuer(&map.files));
                let (reason, effect) = match previous {
                    Some(_) => ("KeysStale", "Members keep the previous keys"),
                    None => ("KeysUnavailable", "Their tokens are refused"),
                };
                let message = format!(
                    "the keys of ServiceAccounts cannot be read from the API server: {error}. {effect}. The operator \
                     needs the ClusterRole system:service-account-issuer-discovery"
                );
                problem = Some((previous.is_some(), ConditionReason::new(reason, message)));
                previous
            }
        }?;
        let audiences = match &accounts.audiences[..] {
            [] => vec![cluster.names.service_host()],
            audiences => audiences.to_vec(),
        };
        Some(Issuer {
            name: KUBERNETES_ISSUER.to_owned(),
            url: found.url,
            audiences,
            jwks: Some(found.keys),
            ..Issuer::default()
        })
    });

    let mut files = Files::new();
    let mut entries = Vec::new();
    let mut accepted = Vec::new();
    for issuer in kubernetes.into_iter().chain(auth.issuers) {
        match render_issuer(&issuer, &accepted) {
            Ok((entry, issuer_files)) => {
                entries.push(entry);
                files.extend(issuer_files);
                accepted.push(issuer);
            }
            Err(error) => {
                let name = issuer.name;
                let message = format!("tokens of the issuer {name} are refused: {error}");
                problem = Some((false, ConditionReason::new("InvalidIssuer", message)));
            }
        }
    }

    let listed = json!({ "issuers": entries });
    files.insert(ISSUERS_FILE.to_owned(), format!("{listed:#}\n"));
    (files, problem)
}

/// Replaces the quantities of a rule with numbers of bytes.
fn write_bytes(limits: &Limits, rule: &mut Value) -> Result<(), String> {
    for (field, size) in [
        ("bytesPerSecond", &limits.bytes_per_second),
        ("storedBytes", &limits.stored_bytes),
    ] {
        let Some(size) = size else { continue };
        // A limit of a few bytes is a forgotten unit, or 10m for 10Mi.
        let bytes = quantity::bytes(size)
            .filter(|bytes| *bytes >= MIN_LIMIT_BYTES)
            .ok_or_else(|| format!("{field} is at least 1Ki. Write a size such as 10Mi"))?;
        rule[field] = json!(bytes);
    }
    Ok(())
}

/// The limits as the server reads them. This checks what the server would refuse and the schema cannot say.
fn render_limits(limits: &ClientLimits) -> Result<Value, String> {
    let mut file = json!(limits);
    for (index, rule) in limits.clients.iter().enumerate() {
        let matches = |earlier: &str| match earlier.strip_suffix('*') {
            Some(start) => rule.name != ROOT && rule.name.starts_with(start),
            None => earlier == rule.name,
        };
        let mut earlier = limits.clients[..index].iter();
        if let Some(first) = earlier.position(|earlier| matches(&earlier.name)) {
            return Err(format!(
                "clients[{index}] never applies, because clients[{first}] matches first. Move it up"
            ));
        }
        let written = write_bytes(&rule.limits, &mut file["clients"][index]);
        written.map_err(|error| format!("clients[{index}].{error}"))?;
    }
    for (index, rule) in limits.prefixes.iter().enumerate() {
        let mut earlier = limits.prefixes[..index].iter();
        if let Some(first) = earlier.position(|earlier| earlier.prefix == rule.prefix) {
            return Err(format!(
                "prefixes[{index}] has the prefix of prefixes[{first}]. Join the two"
            ));
        }
        let written = write_bytes(&rule.limits, &mut file["prefixes"][index]);
        written.map_err(|error| format!("prefixes[{index}].{error}"))?;
    }
    Ok(file)
}

/// Such a rule may be from before an upgrade, or be meant as it stands. So the limits apply, and the cluster stays ready.
fn report_unmatchable(
    file: &str,
    find_unmatchable: FindUnmatchable,
) -> Option<(bool, ConditionReason)> {
    let problem = find_unmatchable(file)?;
    let message = format!("spec.clientLimits.{problem}");
    Some((true, ConditionReason::new("LimitNeverMatches", message)))
}

/// The entries of the ConfigMap, and what is wrong with the spec. Both files are always there, because a member may
/// still have the flags of an earlier spec.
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
            problem = problem.or_else(|| report_unmatchable(&text, find_unmatchable));
            text
        }
        Err(error) => {
            let message = format!("spec.clientLimits.{error}. Members keep their previous limits");
            problem = Some((false, ConditionReason::new("InvalidLimits", message)));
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
    let map = match &observed.map {
        Some(map) if !map.is_own => return None,
        Some(map) => map,
        None => {
            return is_needed.then_some(Step::WriteMap {
                files,
                replaces: None,
            });
        }
    };
    if !is_needed && observed.are_sets_updated {
        return Some(Step::DeleteMap(map.preconditions.clone()));
    }
    if map.files != files {
        let replaces = Some(map.preconditions.clone());
        return Some(Step::WriteMap { files, replaces });
    }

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
fn switch_authentication(
    cluster: &Cluster,
    auth: &Auth,
    store: &Store,
) -> Result<Vec<Change>, ConditionReason> {
    match (auth.enabled, store.version.enabled) {
        (false, true) => return Ok(vec![Change::Disable]),
        (true, false) => {}
        _ => return Ok(Vec::new()),
    }

    // Only its certificate identifies the operator. While members accept both, it may still go back to plaintext.
    if !cluster.names.secure || cluster.names.accepts_tls_and_plaintext {
        let message = "authentication needs TLS, and is not enabled yet. Set spec.tls.enabled to true, and complete \
                       the change that the condition TLSReady describes";
        return Err(ConditionReason::new("TLSRequired", message));
    }
    let is_root = |user: &str| {
        let roles = store.user(user);
        roles.is_some_and(|roles| roles.iter().any(|role| role == ROOT))
    };
    if cluster.operator != ROOT && !is_root(&cluster.operator) {
        let message = format!(
            "authentication is not enabled, because it would lock the operator out: its client certificate has the \
             common name {:?}. Give the certificate in spec.tls.client.operatorClientSecretRef the common name root",
            cluster.operator
        );
        return Err(ConditionReason::new("OperatorNotRoot", message));
    }

    let root = || ROOT.to_owned();
    let needed = [
        (store.user(ROOT).is_none(), Change::AddUser(root(), None)),
        (store.role(ROOT).is_none(), Change::AddRole(root())),
        (!is_root(ROOT), Change::GrantRole(root(), root())),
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
    let switched = auth.map_or(Ok(Vec::new()), |auth| {
        let store = cluster.store.as_ref().map_err(Clone::clone)?;
        switch_authentication(cluster, auth, store)
    });

    let applying = |message: &str| Some((false, ConditionReason::new("Applying", message)));
    let flags = access_file_flags(&cluster.spec);
    let reads_files = |pod: &ObservedPod| flags.iter().all(|flag| pod.flags.contains(flag));
    let map = observed.map.as_ref();
    let condition = match (auth, &switched) {
        _ if cluster.spec.needs_access_files() && map.is_some_and(|map| !map.is_own) => {
            let message = format!(
                "the ConfigMap {} does not belong to this cluster, and members read their settings from it. Delete or \
                 rename it",
                cluster.names.access_config_map()
            );
            Some((false, ConditionReason::new("ConfigMapTaken", message)))
        }
        // The condition lets a restarted operator find the ConfigMap that it has yet to delete.
        (None, _) if flags.is_empty() => (step.is_some() || map.is_some_and(|map| map.is_own))
            .then(|| {
                let message = "spec.auth is not set, so authentication stays as it is";
                (true, ConditionReason::new("NotManaged", message))
            }),
        (_, Err(reason)) => Some((false, reason.clone())),
        (_, Ok(changes)) if !changes.is_empty() => applying("enabling or disabling authentication"),
        _ if !observed.pods.iter().all(reads_files) => applying(
            "members read issuers and limits once they are restarted: see the condition MembersUpdated",
        ),
        _ if problem.is_some() => problem,
        (Some(auth), _) if auth.enabled => {
            let message = "authentication is enabled";
            Some((true, ConditionReason::new("AuthenticationEnabled", message)))
        }
        (None, _) => Some((
            true,
            ConditionReason::new("Applied", "the limits are configured"),
        )),
        _ => {
            let message = "spec.auth.enabled is false: every client may do everything";
            Some((true, ConditionReason::new("AuthenticationOff", message)))
        }
    };

    SettingsPlan {
        step,
        changes: switched.unwrap_or_default(),
        condition,
    }
}
