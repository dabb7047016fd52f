//! Observes a cluster's EtcdUsers and EtcdRoles, their Secrets, and the users and roles in etcd.

use std::collections::{BTreeMap, BTreeSet, btree_map::Entry};

use crds::{
    EtcdUser,
    users::{CERTIFICATE_KEYS, ROOT, SecretKeyRef},
};
use http::Request;
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::{ConfigMap, Pod, Secret};
use kube::{Api, Client, ResourceExt, api::ListParams};
use mtls::connect::ConnectionSettings;
use planner::{
    access::{
        plan::{Cluster, Managed, ObservedAccess, ObservedPassword, ObservedSecret, Signer},
        settings::{
            KubernetesIssuer, ObservedConfigMap, ObservedPod, ObservedSettings, normalize_keys,
        },
    },
    desired::access::ACCESS_VOLUME,
    etcd::CallError,
    message::{ConditionReason, Reason},
    metadata::{ObjectVersion, is_labelled},
    names::{ACCESS_FILES, CLUSTER},
    observed::{
        Observed,
        access::{Password, PasswordCheck, Store, Version},
        certificates::text,
    },
    pki::Certificate,
};
use serde_json::Value;

use super::session::{Connect, Session};
use crate::{
    Error,
    act::api::MANAGER,
    observe::{list, read, with_timeout},
};

/// Maximum length of a password in bytes: bcrypt takes no more.
const MAX_PASSWORD_BYTES: usize = 72;
/// After a change of other users or roles, a password is checked again only after this time. Each check costs a member
/// one bcrypt hash.
const RECHECK_AFTER: SignedDuration = SignedDuration::from_mins(2);
/// Maximum size in bytes of the JWKS: the public keys that verify ServiceAccount tokens.
const MAX_JWKS_BYTES: usize = 64 << 10;

/// A cache of what earlier passes have read from etcd. Each such read adds an entry to etcd's raft log, so nothing is
/// read again until the auth store's version changes. If the cache is lost, everything is read once more.
#[derive(Debug, Default)]
pub struct Memory {
    store: Store,
    /// The passwords that etcd has accepted, by user name.
    passwords: BTreeMap<String, CheckedPassword>,
    /// The names of the Secrets whose changes trigger another pass.
    pub(super) secrets: BTreeSet<String>,
}

/// A successful login with the password from a Secret.
#[derive(Debug)]
struct CheckedPassword {
    secret_version: String,
    store_version: Version,
    checked_at: Timestamp,
}

impl CheckedPassword {
    /// Whether the login need not be repeated for these versions of the Secret and of etcd's auth store.
    fn is_valid_for(&self, secret_version: &str, store_version: Version, now: Timestamp) -> bool {
        // The absolute value also expires the check if the clock was set back.
        let is_recent = now.duration_since(self.checked_at).abs() < RECHECK_AFTER;
        self.secret_version == secret_version
            && self.store_version.cluster_id == store_version.cluster_id
            && (self.store_version == store_version || is_recent)
    }
}

/// Lists the EtcdUsers or EtcdRoles of a cluster. The list is empty if their CRD is missing (404), or if the operator's
/// RBAC role does not cover them (403). The watch of that kind logs either problem.
pub(super) async fn list_users_or_roles<K: Managed>(
    client: &Client,
    (namespace, cluster): (&str, &str),
) -> Result<Vec<K>, Error> {
    let api: Api<K> = Api::namespaced(client.clone(), namespace);
    let selector = ListParams::default().fields(&format!("spec.cluster={cluster}"));
    let action = format!("list {}s", K::kind(&()));
    match read(&action, api.list(&selector)).await {
        Err(error) if matches!(error.status_code(), Some(403 | 404)) => Ok(Vec::new()),
        listed => {
            let mut objects = listed?.items;
            objects.retain(|object| object.cluster() == cluster);
            Ok(objects)
        }
    }
}

/// Extracts the facts about a cluster that users and roles depend on.
pub(super) fn cluster_facts(observed: &Observed) -> Cluster {
    let pki = &observed.pki;
    // Users' certificates are signed by the CA that signed the cluster's client Secret, or else by the current CA.
    let signer = pki.client_secret.as_ref().and_then(|client_secret| {
        let authority = pki.client.as_ref()?;
        let signed_by = &client_secret.certificate.as_ref()?.issuer;
        let mut issuers = authority.next.iter().chain(&authority.current);
        let same_issuer = issuers.find(|issuer| issuer.certificate.name == *signed_by);
        Some(Signer {
            issuer: same_issuer.or(authority.current.as_ref())?.clone(),
            trusted: client_secret.trusted.clone(),
        })
    });
    Cluster {
        names: observed.names.clone(),
        spec: observed.spec.clone(),
        operator: ConnectionSettings::for_cluster(observed).user(),
        root_password: observed.root_password.clone(),
        signer,
        access: observed.status.access.clone(),
        created_from_backup_at: observed
            .status
            .created_from_backup_at
            .as_ref()
            .map(|time| time.0),
        // A placeholder, which the caller replaces with the users and roles that it reads from etcd.
        store: Err(unavailable("it has no quorum")),
    }
}

fn unavailable(cause: &str) -> ConditionReason {
    let message = format!("the cluster is not available: {cause}");
    ConditionReason::new(Reason::ClusterUnavailable, message)
}

/// Extracts a password from a Secret. An error message never contains the password.
fn parse_password(
    secret: Option<&Secret>,
    SecretKeyRef { name, key }: &SecretKeyRef,
) -> Result<ObservedPassword, ConditionReason> {
    let entry = secret.and_then(|secret| Some((secret, secret.data.as_ref()?.get(key)?)));
    let Some((secret, bytes)) = entry else {
        let message =
            format!("there is no Secret {name} with the key {key} in this namespace. Create it");
        return Err(ConditionReason::new(Reason::SecretMissing, message));
    };
    let problem = match String::from_utf8(bytes.0.clone()) {
        Err(_) => "is not UTF-8",
        Ok(password) if password.is_empty() => "is empty",
        Ok(password) if password.len() > MAX_PASSWORD_BYTES => "is longer than 72 bytes",
        Ok(password) if password.ends_with(['\n', '\r']) => {
            "ends with a line break, as after echo without -n"
        }
        Ok(password) => {
            let ObjectVersion {
                uid,
                resource_version,
            } = ObjectVersion::of(&secret.metadata);
            return Ok(ObservedPassword {
                password: Password(password),
                version: format!("{uid}/{resource_version}/{key}"),
                check: None,
            });
        }
    };
    let message = format!("the password in the Secret {name} {problem}. Correct it");
    Err(ConditionReason::new(Reason::InvalidPassword, message))
}

/// Parses the Secret with a user's certificate. A certificate without its matching key counts as missing.
fn parse_certificate(secret: &Secret) -> ObservedSecret {
    let data = secret.data.clone().unwrap_or_default();
    let certificates = Certificate::read(&text(&data, "tls.crt"));
    let certificate = certificates.into_iter().next();
    let owners = secret.owner_references().iter();
    let others = data
        .iter()
        .filter(|(key, value)| !CERTIFICATE_KEYS.contains(&key.as_str()) && !value.0.is_empty());
    let copies = others.filter_map(|(key, value)| {
        let usual = CERTIFICATE_KEYS
            .into_iter()
            .find(|usual| data.get(*usual) == Some(value))?;
        Some((key.clone(), usual))
    });
    ObservedSecret {
        preconditions: ObjectVersion::of(&secret.metadata),
        is_orphan: owners.len() == 0
            && !secret.labels().contains_key(CLUSTER)
            && secret
                .labels()
                .get("app.kubernetes.io/managed-by")
                .is_some_and(|manager| manager == MANAGER),
        owners: owners.map(|owner| owner.uid.clone()).collect(),
        certificate: certificate.filter(|certificate| certificate.has_key(&text(&data, "tls.key"))),
        trusted: text(&data, "ca.crt"),
        copies: copies.collect(),
    }
}

/// Reads the Secrets that EtcdUsers name.
pub(super) async fn read_secrets(
    client: &Client,
    access_state: &mut ObservedAccess,
    memory: &mut Memory,
) -> Result<(), Error> {
    memory.secrets.clear();
    let Some(cluster) = &access_state.cluster else {
        return Ok(());
    };
    let api: Api<Secret> = Api::namespaced(client.clone(), &cluster.names.namespace);
    for user in access_state.users.iter().filter(|user| !user.is_deleting()) {
        if let Some(password) = &user.spec.password {
            let name = &password.secret_ref.name;
            let secret = read("read the Secret of a password", api.get_opt(name)).await?;
            let password = parse_password(secret.as_ref(), &password.secret_ref);
            access_state.passwords.insert(user.name_any(), password);
            memory.secrets.insert(name.clone());
        }

        // The spec and the status name different Secrets after `secretName` was edited. Both are read.
        let desired = user
            .spec
            .certificate
            .iter()
            .map(|certificate| &certificate.secret_name);
        let recorded = user.status.iter().map(|status| &status.certificate_secret);
        let names: BTreeSet<&String> = desired.chain(recorded).flatten().collect();
        for name in names {
            let secret = read("read the Secret of a certificate", api.get_opt(name))
                .await?
                .map(|secret| (name.clone(), parse_certificate(&secret)));
            access_state.secrets.extend(secret);
            // The cluster's client Secret is watched too, because it determines the signing CA and the CA bundle.
            let watched_secrets = [name.clone(), cluster.names.client_secret()];
            memory.secrets.extend(watched_secrets);
        }
    }
    Ok(())
}

/// The etcd user or role names that these objects already manage or request in their specs, and `root`.
fn relevant_names<K: Managed>(objects: &[K], cluster: &Cluster) -> BTreeSet<String> {
    let recorded = objects.iter().filter_map(K::recorded_name);
    let desired = objects.iter().map(|object| object.desired_name(cluster));
    let names = recorded.map(str::to_owned).chain(desired.flatten());
    names.chain([ROOT.to_owned()]).collect()
}

/// Reads the users and roles that the plan depends on, and compares passwords.
async fn read_auth_store<S: Session>(
    session: &S,
    cluster_id: &str,
    access_state: &mut ObservedAccess,
    cluster: &Cluster,
    memory: &mut Memory,
) -> Result<Store, CallError> {
    let version = with_timeout(session.version()).await?;
    if version.hex_cluster_id() != cluster_id {
        return Err(CallError::response(
            "the member belongs to another etcd cluster",
        ));
    }
    // Drop the cached users and roles if etcd's auth store has changed since they were read.
    let store = &mut memory.store;
    if store.version != version {
        *store = Store {
            version,
            ..Store::default()
        };
    }
    if store.names.is_none() && cluster.access.is_some() {
        store.names = Some(with_timeout(session.names()).await?);
    }

    let mut users = relevant_names(&access_state.users, cluster);
    users.insert(cluster.operator.clone());
    // etcd has no user with an empty name, so there is nothing to read for one.
    users.remove("");
    let mut roles = relevant_names(&access_state.roles, cluster);
    roles.extend(
        access_state
            .users
            .iter()
            .flat_map(|user| user.spec.roles.clone()),
    );
    store.users.retain(|name, _| users.contains(name));
    store.roles.retain(|name, _| roles.contains(name));

    // Read only the users and roles that are not cached.
    for name in users {
        if let Entry::Vacant(uncached) = store.users.entry(name) {
            let found = with_timeout(session.user(uncached.key())).await?;
            uncached.insert(found);
        }
    }
    for name in roles {
        if let Entry::Vacant(uncached) = store.roles.entry(name) {
            let found = with_timeout(session.role(uncached.key())).await?;
            uncached.insert(found);
        }
    }

    // The name with which to test an EtcdUser's password by a login. There is none unless authentication is enabled,
    // the user exists in etcd, and the EtcdUser's status records that it manages that user.
    let login_name = |user: &EtcdUser| {
        let name = user.desired_name(cluster).ok()?;
        let is_managed = user.recorded_name() == Some(&name) && store.user(&name).is_some();
        (is_managed && version.enabled).then_some(name)
    };

    // Forget a checked password when its user is deleted or has no password, because it may be set again later.
    let users_with_password: BTreeSet<String> = access_state
        .users
        .iter()
        .filter(|user| user.spec.password.is_some())
        .filter_map(login_name)
        .collect();
    memory
        .passwords
        .retain(|name, _| users_with_password.contains(name));

    for user in &access_state.users {
        let password = access_state.passwords.get_mut(&user.name_any());
        let (Some(name), Some(Ok(password))) = (login_name(user), password) else {
            continue;
        };
        let last_check = memory.passwords.get(&name);
        if last_check.is_some_and(|last_check| {
            last_check.is_valid_for(&password.version, version, access_state.now)
        }) {
            password.check = Some(PasswordCheck::Matches);
            continue;
        }
        memory.passwords.remove(&name);
        let check = with_timeout(session.check_password(&name, &password.password)).await?;
        password.check = Some(check);
        if check == PasswordCheck::Matches {
            let checked = CheckedPassword {
                secret_version: password.version.clone(),
                store_version: version,
                checked_at: access_state.now,
            };
            memory.passwords.insert(name, checked);
        }
    }
    Ok(store.clone())
}

/// Reads etcd's users and roles from the first voter that responds. Also returns the connection, for later changes.
pub(super) async fn connect_and_read_auth_store<C: Connect>(
    connector: &C,
    observed: &Observed,
    access_state: &mut ObservedAccess,
    cluster: &Cluster,
    memory: &mut Memory,
) -> Result<(Store, C::Session), ConditionReason> {
    if observed.spec.paused {
        let message = "spec.paused of the EtcdCluster is true, so nothing is changed in etcd";
        return Err(ConditionReason::new(Reason::ClusterPaused, message));
    }
    if observed.spec.hibernated {
        return Err(unavailable("it is hibernated"));
    }
    if observed.site_role() != crds::replication::SiteRole::Primary {
        return Err(unavailable(
            "it has the users of the primary at the other site",
        ));
    }
    let Some(cluster_id) = &observed.status.cluster_id else {
        return Err(unavailable("it is not created yet"));
    };
    let mut last_error = "it has no quorum, or refuses the operator. See its conditions".to_owned();
    let settings = ConnectionSettings::for_cluster(observed);
    // A missing member list means that there is no quorum, or that the members refuse the operator.
    if observed.member_list.is_none() {
        return Err(unavailable(&last_error));
    }
    let excluded_member = None;
    for address in observed.voter_addresses(excluded_member) {
        let attempt = async {
            let session = with_timeout(connector.connect(&settings, &address)).await?;
            let store =
                read_auth_store(&session, cluster_id, access_state, cluster, memory).await?;
            Ok::<_, CallError>((store, session))
        };
        match attempt.await {
            Ok(store_and_session) => return Ok(store_and_session),
            Err(error) => last_error = format!("its users cannot be read: {error}"),
        }
    }
    Err(unavailable(&last_error))
}

/// Reads the issuer of ServiceAccount tokens. Its keys are read from the API server itself, not from the advertised
/// `jwks_uri`, which may be a public URL that the operator cannot reach.
async fn read_kubernetes_issuer(client: &Client) -> Result<KubernetesIssuer, String> {
    let get = async |path: &'static str| {
        let request = Request::get(path)
            .body(Vec::new())
            .map_err(|error| error.to_string())?;
        let action = format!("get {path}");
        let text = read(&action, client.request_text(request)).await;
        text.map_err(|error| error.to_string())
    };
    let discovery = get("/.well-known/openid-configuration").await?;
    let discovery: Value = serde_json::from_str(&discovery).unwrap_or_default();
    let url = discovery["issuer"]
        .as_str()
        .filter(|url| !url.is_empty())
        .ok_or("its discovery document names no issuer")?;
    let keys = get("/openid/v1/jwks").await?;
    if keys.len() > MAX_JWKS_BYTES {
        return Err(format!("the key set has more than {MAX_JWKS_BYTES} bytes"));
    }
    Ok(KubernetesIssuer {
        url: url.to_owned(),
        keys: normalize_keys(&keys)?,
    })
}

fn parse_pod(pod: &Pod) -> ObservedPod {
    let spec = pod.spec.clone().unwrap_or_default();
    let mut volumes = spec.volumes.iter().flatten();
    let arguments = spec.containers.iter().flat_map(|container| &container.args);
    ObservedPod {
        name: pod.name_any(),
        uid: pod.uid().unwrap_or_default(),
        mounts: volumes.any(|volume| volume.name == ACCESS_VOLUME),
        flags: arguments.flatten().cloned().collect(),
        announced: pod.annotations().get(ACCESS_FILES).cloned(),
    }
}

/// Reads the ConfigMap of token issuers and client limits, the members' pods, and the issuer of ServiceAccount tokens.
pub(super) async fn read_settings(
    client: &Client,
    observed: &Observed,
) -> Result<ObservedSettings, Error> {
    let names = &observed.names;
    let api: Api<ConfigMap> = Api::namespaced(client.clone(), &names.namespace);
    let name = names.access_config_map();

    let config_map = read(
        "read the ConfigMap of issuers and limits",
        api.get_opt(&name),
    )
    .await?
    .map(|config_map| ObservedConfigMap {
        preconditions: ObjectVersion::of(&config_map.metadata),
        is_own: is_labelled(&config_map.metadata, names),
        files: config_map.data.unwrap_or_default(),
    });

    let mut pods = list::<Pod>(client, names, "pods").await?;
    pods.retain(|pod| {
        let is_member = names.parse_member_name(&pod.name_any()).is_some();
        is_member && is_labelled(&pod.metadata, names)
    });

    let auth = observed.spec.auth.as_ref();
    let kubernetes = match auth.and_then(|auth| auth.service_accounts.as_ref()) {
        Some(_) => Some(read_kubernetes_issuer(client).await),
        None => None,
    };
    let mut stateful_sets = observed
        .members
        .values()
        .flat_map(|member| &member.stateful_set);
    Ok(ObservedSettings {
        map: config_map,
        kubernetes,
        pods: pods.iter().map(parse_pod).collect(),
        are_stateful_sets_updated: stateful_sets
            .all(|set| set.template.spec_hash == observed.template.spec_hash),
    })
}

#[cfg(test)]
mod tests {
    use k8s_openapi::ByteString;

    use super::*;

    #[test]
    fn unusable_passwords_are_refused_without_being_shown() {
        let reference = SecretKeyRef {
            name: "own".into(),
            key: "password".into(),
        };
        let parse = |key: &str, bytes: &[u8]| {
            let secret = Secret {
                data: Some([(key.to_owned(), ByteString(bytes.to_vec()))].into()),
                ..Secret::default()
            };
            parse_password(Some(&secret), &reference)
        };
        // (key in the Secret, its value, expected message). 13 times "sesame" is 78 bytes; 12 times is the limit of 72.
        for (key, bytes, expected) in [
            ("other", &b"sesame"[..], "no Secret own with the key"),
            ("password", b"", "is empty"),
            ("password", b"sesame\n", "line break"),
            ("password", b"sesame\xff", "UTF-8"),
            ("password", &b"sesame".repeat(13), "72 bytes"),
        ] {
            let message = parse(key, bytes).unwrap_err().message;
            assert!(message.contains(expected), "{message}");
            assert!(!message.contains("sesame"), "{message}");
        }
        let longest = parse("password", &b"sesame".repeat(12)).unwrap();
        assert!(!format!("{longest:?}").contains("sesame"));
    }
}
