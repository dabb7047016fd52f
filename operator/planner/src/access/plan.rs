//! The planner for users and roles: pure functions from the observed state to the next action for one object.
//!
//! etcd stores nothing beside a name, so `status.name` records which object manages it. An object gets its finalizer
//! first, then that record, and only then is etcd changed. No object changes a name without the record.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Debug,
};

use crds::{
    EtcdClusterSpec, EtcdRole, EtcdUser,
    auth::KUBERNETES_ISSUER,
    status::{AccessStatus, condition::READY},
    users::{Access, DeletionPolicy, Login, ManagedStatus, Permission, ROOT},
};
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, Time};
use kube::{Resource, ResourceExt, core::NamespaceResourceScope};
use serde::{Serialize, de::DeserializeOwned};

use crate::{
    message::{ConditionReason, truncate_message},
    metadata::ObjectVersion,
    names::{ACCESS_FINALIZER, Names},
    pki::{Certificate, Issuer},
};

use super::store::{Change, Grants, Keys, Password, PasswordCheck, Store};

/// The observed state of a cluster's users and roles.
#[derive(Clone, Debug)]
pub struct ObservedAccess {
    /// The time of the observation.
    pub now: Timestamp,
    /// The cluster; `None` if it does not exist or is being deleted.
    pub cluster: Option<Cluster>,
    /// The EtcdRoles that name it.
    pub roles: Vec<EtcdRole>,
    /// The EtcdUsers that name it.
    pub users: Vec<EtcdUser>,
    /// The password of each EtcdUser that has one, by the object's name, or why it is unusable.
    pub passwords: BTreeMap<String, Result<ObservedPassword, ConditionReason>>,
    /// The existing Secrets among those that EtcdUsers name for certificates.
    pub secrets: BTreeMap<String, ObservedSecret>,
}

/// What users and roles depend on in their cluster.
#[derive(Clone, Debug)]
pub struct Cluster {
    /// Its names.
    pub names: Names,
    /// Its spec.
    pub spec: EtcdClusterSpec,
    /// The common name of the operator's client certificate.
    pub operator: String,
    /// What the certificates of users are made of; `None` if the cluster has no CA of its own.
    pub signer: Option<Signer>,
    /// `status.access`.
    pub access: Option<AccessStatus>,
    /// When it was created from a backup.
    pub created_from_backup_at: Option<Timestamp>,
    /// Its users and roles in etcd, or why they cannot be changed now.
    pub store: Result<Store, ConditionReason>,
}

/// The CA that signed the cluster's client Secret, and the CA bundle there. Users follow that Secret through the steps
/// of a CA rotation.
#[derive(Clone, Debug)]
pub struct Signer {
    /// The CA.
    pub issuer: Issuer,
    /// The CA bundle, in PEM form.
    pub trusted: String,
}

/// A password from a Secret.
#[derive(Clone, Debug)]
pub struct ObservedPassword {
    /// The password.
    pub password: Password,
    /// Identifies this version of the Secret's entry, and reveals nothing about it.
    pub version: String,
    /// How it compares with the one in etcd; `None` while authentication is disabled, because etcd cannot compare then.
    pub check: Option<PasswordCheck>,
}

/// A Secret with the name that an EtcdUser has chosen for its certificate.
#[derive(Clone, Debug, Default)]
pub struct ObservedSecret {
    /// UID and resourceVersion, for preconditions.
    pub preconditions: ObjectVersion,
    /// The UIDs of its owners.
    pub owners: Vec<String>,
    /// Its certificate; `None` if it is invalid or does not match its key.
    pub certificate: Option<Certificate>,
    /// Its CA bundle.
    pub trusted: String,
}

/// An EtcdUser or an EtcdRole.
pub trait Managed:
    Resource<DynamicType = (), Scope = NamespaceResourceScope>
    + Clone
    + Debug
    + PartialEq
    + Serialize
    + DeserializeOwned
    + Send
    + Sync
    + 'static
{
    /// What etcd calls it.
    const NOUN: &'static str;
    /// The name of its cluster.
    fn cluster(&self) -> &str;
    /// The name in etcd that its spec asks for, or why there is none.
    fn desired_name(&self, cluster: &Cluster) -> Result<String, ConditionReason>;
    /// `spec.adopt`.
    fn adopts(&self) -> bool;
    /// `spec.deletionPolicy`.
    fn deletion_policy(&self) -> DeletionPolicy;
    /// Its status.
    fn common(&self) -> Option<&ManagedStatus>;
    /// Its status, to change it.
    fn common_mut(&mut self) -> &mut ManagedStatus;
    /// Removes from its status what is about the name that it managed.
    fn forget(&mut self);
    /// Whether etcd has one with this name.
    fn exists(store: &Store, name: &str) -> bool;
    /// The change that deletes one.
    fn deletion(name: &str) -> Change;

    /// The name in etcd that it manages.
    fn recorded_name(&self) -> Option<&str> {
        self.common()?.name.as_deref()
    }

    /// Whether it is being deleted.
    fn is_deleting(&self) -> bool {
        self.meta().deletion_timestamp.is_some()
    }
}

/// The methods of [`Managed`] for the fields that both kinds have.
macro_rules! common_accessors {
    () => {
        fn cluster(&self) -> &str {
            &self.spec.cluster
        }

        fn adopts(&self) -> bool {
            self.spec.adopt
        }

        fn deletion_policy(&self) -> DeletionPolicy {
            self.spec.deletion_policy
        }

        fn common(&self) -> Option<&ManagedStatus> {
            self.status.as_ref().map(|status| &status.common)
        }

        fn common_mut(&mut self) -> &mut ManagedStatus {
            &mut self.status.get_or_insert_default().common
        }
    };
}

impl Managed for EtcdRole {
    const NOUN: &'static str = "role";

    common_accessors!();

    fn desired_name(&self, _: &Cluster) -> Result<String, ConditionReason> {
        let name = self.role_name();
        if name == ROOT {
            let message = "the role root is built in. Set another spec.roleName";
            return Err(ConditionReason::new("NameReserved", message));
        }
        Ok(name)
    }

    fn forget(&mut self) {
        self.common_mut().name = None;
    }

    fn exists(store: &Store, name: &str) -> bool {
        store.role(name).is_some()
    }

    fn deletion(name: &str) -> Change {
        Change::DeleteRole(name.to_owned())
    }
}

impl Managed for EtcdUser {
    const NOUN: &'static str = "user";

    common_accessors!();

    fn desired_name(&self, cluster: &Cluster) -> Result<String, ConditionReason> {
        let name_for_claim = |issuer: &str, claim: &str, remedy: String| {
            let auth = cluster.spec.auth.as_ref();
            let prefix = auth.and_then(|auth| auth.user_prefix(issuer));
            prefix.map(|prefix| prefix + claim).ok_or_else(|| {
                let message = format!("the EtcdCluster {} {remedy}", self.spec.cluster);
                ConditionReason::new("IssuerMissing", message)
            })
        };

        let name = match (&self.spec.service_account, &self.spec.token) {
            (Some(account), _) => {
                let namespace = account
                    .namespace
                    .as_ref()
                    .unwrap_or(&cluster.names.namespace);
                let claim = format!("system:serviceaccount:{namespace}:{}", account.name);
                let remedy =
                    "accepts no tokens of ServiceAccounts. Set spec.auth.serviceAccounts: {} there";
                name_for_claim(KUBERNETES_ISSUER, &claim, remedy.to_owned())?
            }
            (None, Some(token)) => {
                let issuer = &token.issuer;
                let remedy = format!("has no issuer {issuer}. Add it to spec.auth.issuers there");
                name_for_claim(issuer, &token.claim, remedy)?
            }
            (None, None) => self
                .spec
                .username
                .clone()
                .unwrap_or_else(|| self.name_any()),
        };

        if cluster.is_reserved(&name) {
            let message = format!(
                "the operator needs the user {name}, so no EtcdUser may manage it. Use another name"
            );
            return Err(ConditionReason::new("NameReserved", message));
        }
        Ok(name)
    }

    fn forget(&mut self) {
        let status = self.status.get_or_insert_default();
        status.common.name = None;
        status.login = None;
        status.password_version = None;
        status.cluster_id = None;
    }

    fn exists(store: &Store, name: &str) -> bool {
        store.user(name).is_some()
    }

    fn deletion(name: &str) -> Change {
        Change::DeleteUser(name.to_owned())
    }
}

impl Cluster {
    /// Whether the operator would lose its access without this user.
    fn is_reserved(&self, user: &str) -> bool {
        user == ROOT || user == self.operator
    }

    /// Whether deleting this user or role could lock the operator out.
    pub(super) fn is_needed(&self, deletion: &Change) -> bool {
        match deletion {
            Change::DeleteUser(user) => self.is_reserved(user),
            Change::DeleteRole(role) => role == ROOT,
            _ => false,
        }
    }
}

/// The plan for one object.
#[derive(Clone, Debug, PartialEq)]
pub struct Decision<K> {
    /// The object with the status that is written before the action.
    pub object: K,
    /// What to do.
    pub action: Action<K>,
}

/// What is done for one object in one pass.
#[derive(Clone, Debug, PartialEq)]
pub enum Action<K> {
    /// Nothing.
    Rest,
    /// Add the finalizer.
    AddFinalizer,
    /// Remove the finalizer.
    RemoveFinalizer,
    /// Make changes in etcd, in order. If all succeed, write the status of `then`.
    Change {
        /// The changes.
        changes: Vec<Change>,
        /// The object with the status that records them.
        then: Box<K>,
    },
    /// Write a Secret with a new certificate.
    Certify {
        /// The name of the Secret.
        secret: String,
        /// The existing Secret.
        replaces: Option<ObjectVersion>,
    },
    /// Delete the Secret of a certificate that the spec no longer asks for.
    DeleteSecret(String, ObjectVersion),
}

/// Sets a condition, and keeps the time of its last transition. The message is shortened to what Kubernetes accepts.
pub fn set_condition(
    conditions: &mut Vec<Condition>,
    name: &str,
    (is_true, cause): (bool, ConditionReason),
    generation: Option<i64>,
    now: Timestamp,
) {
    let mut new = Condition {
        type_: name.to_owned(),
        status: if is_true { "True" } else { "False" }.to_owned(),
        reason: cause.reason.to_owned(),
        message: truncate_message(cause.message),
        observed_generation: generation,
        last_transition_time: Time(now),
    };
    match conditions.iter_mut().find(|old| old.type_ == name) {
        Some(old) => {
            if old.status == new.status {
                new.last_transition_time = old.last_transition_time.clone();
            }
            *old = new;
        }
        None => conditions.push(new),
    }
}

/// The object with this state of its condition `Ready`.
pub fn with_ready<K: Managed>(mut object: K, state: (bool, ConditionReason), now: Timestamp) -> K {
    let generation = object.meta().generation;
    let status = object.common_mut();
    status.observed_generation = generation;
    set_condition(&mut status.conditions, READY, state, generation, now);
    object
}

impl<K: Managed> Decision<K> {
    fn report(object: K, state: (bool, ConditionReason), now: Timestamp) -> Self {
        Self {
            object: with_ready(object, state, now),
            action: Action::Rest,
        }
    }

    fn refuse(object: K, reason: ConditionReason, now: Timestamp) -> Self {
        Self::report(object, (false, reason), now)
    }

    /// An action. A condition of the current generation stays, so that a failure is shown while it is retried.
    fn act(object: K, action: Action<K>, now: Timestamp) -> Self {
        let reported_generation = object
            .common()
            .and_then(|status| status.observed_generation);
        let object = if reported_generation == object.meta().generation {
            object
        } else {
            let reason = ConditionReason::new("Applying", format!("updating the {}", K::NOUN));
            with_ready(object, (false, reason), now)
        };
        Self { object, action }
    }

    /// Changes in etcd, which `record` then notes in the status.
    fn change(object: K, changes: Vec<Change>, record: impl Fn(&mut K), now: Timestamp) -> Self {
        let mut decision = Self::act(object, Action::Rest, now);
        let mut then = Box::new(decision.object.clone());
        record(&mut then);
        decision.action = Action::Change { changes, then };
        decision
    }

    /// A change of the finalizers. It names the observed version, so the status stays as it is.
    fn finalize(object: &K, action: Action<K>) -> Self {
        Self {
            object: object.clone(),
            action,
        }
    }
}

/// The object that manages a name, or will: the one that has recorded it, otherwise the oldest that asks for it.
fn holder<'a, K: Managed>(all: &'a [K], cluster: &Cluster, name: &str) -> Option<&'a K> {
    let has_record = |object: &K| object.recorded_name() == Some(name);
    let wants_name = |object: &K| {
        !object.is_deleting()
            && object
                .desired_name(cluster)
                .is_ok_and(|desired| desired == name)
    };
    let candidates = all
        .iter()
        .filter(|other| has_record(other) || wants_name(other));
    candidates.min_by_key(|other| {
        let created = other.creation_timestamp().map(|time| time.0);
        (!has_record(other), created, other.name_any())
    })
}

fn is_holder_of<K: Managed>(object: &K, all: &[K], cluster: &Cluster, name: &str) -> bool {
    holder(all, cluster, name).is_some_and(|holder| holder.name_any() == object.name_any())
}

/// Gives up the recorded name, and deletes its user or role unless the spec retains it. `None` if nothing is to delete.
fn release<K: Managed>(
    object: &K,
    all: &[K],
    cluster: &Cluster,
    now: Timestamp,
) -> Option<Decision<K>> {
    let name = object.recorded_name()?;
    let deletion = K::deletion(name);
    let is_retained =
        object.deletion_policy() == DeletionPolicy::Retain || cluster.is_needed(&deletion);
    if is_retained || !is_holder_of(object, all, cluster, name) {
        return None;
    }
    match &cluster.store {
        Ok(store) if K::exists(store, name) => Some(Decision::change(
            object.clone(),
            vec![deletion],
            K::forget,
            now,
        )),
        Ok(_) => None,
        Err(cause) => {
            let message = format!(
                "the {noun} {name} cannot be deleted now: {}. To keep it in etcd instead, set spec.deletionPolicy to \
                 Retain",
                cause.message,
                noun = K::NOUN
            );
            let cause = ConditionReason::new(cause.reason, message);
            Some(Decision::refuse(object.clone(), cause, now))
        }
    }
}

/// Handles deletion, renaming, conflicts and adoption. Returns the cluster and the name once the object manages the
/// name that its spec asks for.
fn acquire<'a, K: Managed>(
    object: &K,
    all: &[K],
    observed: &'a ObservedAccess,
) -> Result<(&'a Cluster, String), Box<Decision<K>>> {
    let now = observed.now;
    let refuse = |cause| Box::new(Decision::refuse(object.clone(), cause, now));
    let is_finalized = object
        .finalizers()
        .iter()
        .any(|finalizer| finalizer == ACCESS_FINALIZER);

    if object.is_deleting() {
        let cluster = observed.cluster.as_ref().filter(|_| is_finalized);
        let released = cluster.and_then(|cluster| release(object, all, cluster, now));
        let action = if is_finalized {
            Action::RemoveFinalizer
        } else {
            Action::Rest
        };
        return Err(Box::new(
            released.unwrap_or_else(|| Decision::finalize(object, action)),
        ));
    }

    let Some(cluster) = &observed.cluster else {
        let message = format!(
            "there is no EtcdCluster {} in this namespace. Create it, or delete this object",
            object.cluster()
        );
        return Err(refuse(ConditionReason::new("ClusterMissing", message)));
    };
    let name = object.desired_name(cluster).map_err(refuse)?;

    let is_holder = is_holder_of(object, all, cluster, &name);
    if let Some(recorded) = object.recorded_name()
        && (recorded != name || !is_holder)
    {
        let released = release(object, all, cluster, now);
        let forget = || Decision::change(object.clone(), Vec::new(), K::forget, now);
        return Err(Box::new(released.unwrap_or_else(forget)));
    }

    if !is_holder {
        let other = holder(all, cluster, &name).map(ResourceExt::name_any);
        let message = format!(
            "the {kind} {} is for the same {noun}, {name}. Delete one of the two, or give one another name in etcd",
            other.unwrap_or_default(),
            kind = K::kind(&()),
            noun = K::NOUN
        );
        return Err(refuse(ConditionReason::new("NameTaken", message)));
    }

    let is_recorded = object.recorded_name().is_some();
    if !is_recorded {
        let store = cluster
            .store
            .as_ref()
            .map_err(|reason| refuse(reason.clone()))?;
        let adopts = object.adopts() || adopts_from_backup(object, cluster);
        if K::exists(store, &name) && !adopts {
            let message = format!(
                "the {} {name} exists in etcd, and this object did not create it. It was not changed. To take it \
                 over, set spec.adopt to true",
                K::NOUN
            );
            return Err(refuse(ConditionReason::new("AlreadyExists", message)));
        }
    }

    if !is_finalized {
        return Err(Box::new(Decision::finalize(object, Action::AddFinalizer)));
    }
    if !is_recorded {
        let record = |object: &mut K| object.common_mut().name = Some(name.clone());
        let decision = Decision::change(object.clone(), Vec::new(), record, now);
        return Err(Box::new(decision));
    }
    Ok((cluster, name))
}

/// The state of `Ready` for a user or role that matches its spec.
fn applied<K: Managed>(name: &str, store: &Store) -> (bool, ConditionReason) {
    let message = format!("the {} {name} matches the spec", K::NOUN);
    let reason = if store.version.enabled {
        ConditionReason::new("Applied", message)
    } else {
        let message = format!(
            "{message}, but authentication is disabled, so every client may do everything. Set spec.auth in the \
             EtcdCluster"
        );
        ConditionReason::new("AuthenticationOff", message)
    };
    (true, reason)
}

/// The keys of a permission as etcdctl names them.
fn keys_of(permission: &Permission) -> Keys {
    let bytes = |text: &String| text.clone().into_bytes();
    let (key, end) = match (&permission.key, &permission.prefix, &permission.range) {
        (_, _, Some(range)) => {
            let end = range.end.as_ref().map_or(vec![0], bytes);
            (bytes(&range.start), end)
        }
        (_, Some(prefix), None) if prefix.is_empty() => (vec![0], vec![0]),
        (_, Some(prefix), None) => (bytes(prefix), proto::keys::range_end(prefix.as_bytes())),
        (key, None, None) => (key.as_ref().map(bytes).unwrap_or_default(), Vec::new()),
    };
    Keys { key, end }
}

/// The changes that give a role exactly these permissions. Grants come first, so that clients keep the access that both
/// the old and the new permissions give.
fn permission_changes(role: &str, permissions: &[Permission], granted: &Grants) -> Vec<Change> {
    let mut desired: BTreeMap<Keys, Access> = BTreeMap::new();
    for permission in permissions {
        let access = desired
            .entry(keys_of(permission))
            .or_insert(permission.access);
        if *access != permission.access {
            *access = Access::ReadWrite;
        }
    }

    let mut changes = Vec::new();
    for (keys, access) in &desired {
        let same: Vec<Option<Access>> = granted
            .iter()
            .filter(|(other, _)| other == keys)
            .map(|(_, access)| *access)
            .collect();
        if same == [Some(*access)] {
            continue;
        }
        // etcd replaces a permission only if it is the first one with its key. Otherwise it adds a second one.
        let mut all = granted.iter().map(|(keys, _)| keys).chain(desired.keys());
        let has_sibling = all.any(|other| other.key == keys.key && other != keys);
        if same.len() > 1 || (has_sibling && !same.is_empty()) {
            changes.push(Change::Forbid(role.to_owned(), keys.clone()));
        }
        changes.push(Change::Permit(role.to_owned(), keys.clone(), *access));
    }

    let extra: BTreeSet<&Keys> = granted
        .iter()
        .map(|(keys, _)| keys)
        .filter(|keys| !desired.contains_key(keys))
        .collect();
    let forbid = |keys: &Keys| Change::Forbid(role.to_owned(), keys.clone());
    changes.extend(extra.into_iter().map(forbid));
    changes
}

/// Plans for one of `seen.roles`.
pub fn plan_role(observed: &ObservedAccess, role: &EtcdRole) -> Decision<EtcdRole> {
    let (cluster, name) = match acquire(role, &observed.roles, observed) {
        Ok(acquired) => acquired,
        Err(decision) => return *decision,
    };
    let store = match &cluster.store {
        Ok(store) => store,
        Err(reason) => return Decision::refuse(role.clone(), reason.clone(), observed.now),
    };
    let mut changes = Vec::new();
    let granted = store.role(&name).cloned().unwrap_or_else(|| {
        changes.push(Change::AddRole(name.clone()));
        Grants::new()
    });
    changes.extend(permission_changes(&name, &role.spec.permissions, &granted));
    if changes.is_empty() {
        Decision::report(
            role.clone(),
            applied::<EtcdRole>(&name, store),
            observed.now,
        )
    } else {
        Decision::change(role.clone(), changes, |_| {}, observed.now)
    }
}

/// Plans the Secret with a user's certificate, and updates the status. It does not need etcd, so certificates are
/// renewed while the cluster is paused or down.
fn plan_certificate(
    observed: &ObservedAccess,
    cluster: &Cluster,
    name: &str,
    user: &mut EtcdUser,
) -> Result<Option<Action<EtcdUser>>, ConditionReason> {
    let uid = user.uid().unwrap_or_default();
    let desired = user
        .spec
        .certificate
        .as_ref()
        .and_then(|certificate| certificate.secret_name.clone());
    let status = user.status.get_or_insert_default();
    let is_own = |secret: &&ObservedSecret| secret.owners.contains(&uid);

    if let Some(old) = status.certificate_secret.clone()
        && Some(&old) != desired.as_ref()
    {
        if let Some(secret) = observed.secrets.get(&old).filter(is_own) {
            return Ok(Some(Action::DeleteSecret(
                old,
                secret.preconditions.clone(),
            )));
        }
        status.certificate_secret = None;
        status.not_after = None;
    }

    let Some(secret_name) = desired else {
        return Ok(None);
    };
    let secret = observed.secrets.get(&secret_name);
    let names = &cluster.names;
    let is_reserved = names.is_reserved(&secret_name) || secret_name == names.archiver_secret();
    if is_reserved || secret.is_some_and(|secret| !is_own(&secret)) {
        let message = format!(
            "the Secret {secret_name} belongs to something else. It was not changed. Set another \
             spec.certificate.secretName"
        );
        return Err(ConditionReason::new("SecretTaken", message));
    }

    let Some(signer) = &cluster.signer else {
        let message = "the cluster has no CA of its own that can sign: it has no TLS, or uses your own certificates. \
                       Enable TLS, or remove spec.certificate.secretName and issue the certificate yourself";
        return Err(ConditionReason::new("NoSigningCA", message));
    };

    status.certificate_secret = Some(secret_name.clone());
    let certificate = secret.and_then(|secret| secret.certificate.as_ref());
    status.not_after = certificate.map(|certificate| Time(certificate.until));
    let ca = &signer.issuer.certificate;
    let is_current = certificate.is_some_and(|certificate| {
        // A certificate never outlives its CA, so a new one would be no better than one that ends with it.
        let is_due = observed.now >= certificate.renewal_time() && certificate.until < ca.until;
        certificate.name == name
            && certificate.issuer == ca.name
            && !is_due
            && !certificate.is_not_yet_valid(observed.now)
    });
    if is_current && secret.is_some_and(|secret| secret.trusted == signer.trusted) {
        return Ok(None);
    }
    Ok(Some(Action::Certify {
        secret: secret_name,
        replaces: secret.map(|secret| secret.preconditions.clone()),
    }))
}

/// The password of a user that logs in with one.
fn password_of<'a>(
    observed: &'a ObservedAccess,
    cluster: &Cluster,
    user: &EtcdUser,
) -> Result<Option<&'a ObservedPassword>, ConditionReason> {
    if user.spec.login() != Login::Password {
        return Ok(None);
    }
    if !cluster.names.secure {
        let message = "the operator sends no password without TLS. Set spec.tls.enabled to true in the EtcdCluster";
        return Err(ConditionReason::new("TLSRequired", message));
    }
    match observed.passwords.get(&user.name_any()) {
        Some(password) => password.as_ref().map(Some).map_err(Clone::clone),
        None => Err(ConditionReason::new(
            "SecretMissing",
            "the Secret of the password was not read",
        )),
    }
}

/// The changes that let a user log in as its spec says, and in no other way.
fn login_changes(
    name: &str,
    user: &EtcdUser,
    exists: bool,
    password: Option<&ObservedPassword>,
) -> Vec<Change> {
    let status = user.status.clone().unwrap_or_default();
    let name = || name.to_owned();
    let add = || Change::AddUser(name(), password.map(|password| password.password.clone()));
    let recreate = || vec![Change::DeleteUser(name()), add()];
    let had_no_password = status.login.is_some_and(|login| login != Login::Password);
    let Some(current) = password else {
        // Members accept no token for a user that has a password, even one that is not known.
        let is_new_token = user.spec.login() == Login::Token && status.login != Some(Login::Token);
        return match (exists, had_no_password) {
            (false, _) => vec![add()],
            _ if is_new_token => recreate(),
            (true, false) => vec![Change::DiscardPassword(name())],
            (true, true) => Vec::new(),
        };
    };
    let set = || vec![Change::SetPassword(name(), current.password.clone())];
    match current.check {
        _ if !exists => vec![add()],
        Some(PasswordCheck::Matches) => Vec::new(),
        Some(PasswordCheck::Differs) => set(),
        Some(PasswordCheck::Impossible) => recreate(),
        None if had_no_password => recreate(),
        None if status.password_version.as_ref() == Some(&current.version) => Vec::new(),
        None => set(),
    }
}

/// The changes that give a user exactly those of its roles that exist.
fn role_changes(name: &str, desired: &BTreeSet<&String>, granted: &[String]) -> Vec<Change> {
    let missing = desired.iter().filter(|role| !granted.contains(role));
    let grants = missing.map(|role| Change::GrantRole(name.to_owned(), (*role).clone()));
    let extra = granted.iter().filter(|role| !desired.contains(role));
    let revocations = extra.map(|role| Change::RevokeRole(name.to_owned(), role.clone()));
    grants.chain(revocations).collect()
}

/// Plans for one of `seen.users`. A problem with its password, its certificate or one role delays nothing else: above
/// all, roles are still revoked.
pub fn plan_user(observed: &ObservedAccess, user: &EtcdUser) -> Decision<EtcdUser> {
    let now = observed.now;
    let (cluster, name) = match acquire(user, &observed.users, observed) {
        Ok(acquired) => acquired,
        Err(decision) => return *decision,
    };

    let mut user = user.clone();
    let certificate = plan_certificate(observed, cluster, &name, &mut user);
    let store = match (&cluster.store, &certificate) {
        (Ok(store), _) => store,
        (Err(_), Ok(Some(action))) => return Decision::act(user, action.clone(), now),
        (Err(reason), _) => return Decision::refuse(user, reason.clone(), now),
    };

    let cluster_id = store.version.hex_cluster_id();
    let status = user.status.get_or_insert_default();
    if status
        .cluster_id
        .as_ref()
        .is_some_and(|id| *id != cluster_id)
    {
        // In restored data the user may log in otherwise, for example with a password that was discarded since.
        status.login = None;
        status.password_version = None;
    }

    let password = password_of(observed, cluster, &user);
    let granted = store.user(&name);
    let mut changes = match &password {
        Ok(password) => login_changes(&name, &user, granted.is_some(), *password),
        Err(reason) if granted.is_none() => return Decision::refuse(user, reason.clone(), now),
        Err(_) => Vec::new(),
    };

    let is_new = matches!(changes.last(), Some(Change::AddUser(..)));
    let granted = granted.filter(|_| !is_new).unwrap_or_default();
    let roles = user.spec.roles.clone();
    let (known, missing): (BTreeSet<&String>, BTreeSet<&String>) = roles
        .iter()
        .partition(|role| *role == ROOT || store.role(role).is_some());
    changes.extend(role_changes(&name, &known, granted));

    let record = |user: &mut EtcdUser| {
        if let Ok(password) = &password {
            let login = user.spec.login();
            let status = user.status.get_or_insert_default();
            status.login = Some(login);
            status.cluster_id = Some(cluster_id.clone());
            status.password_version = password.map(|password| password.version.clone());
        }
    };
    if !changes.is_empty() {
        return Decision::change(user, changes, record, now);
    }

    record(&mut user);
    let problem = match certificate {
        Ok(Some(action)) => return Decision::act(user, action, now),
        Ok(None) => password.err(),
        Err(reason) => Some(reason),
    };
    let missing: Vec<&str> = missing.into_iter().map(String::as_str).collect();
    let problem = problem.or_else(|| {
        let message = format!(
            "etcd has no role {}. Create an EtcdRole for it, or remove it from spec.roles. The other roles are granted",
            missing.join(", ")
        );
        (!missing.is_empty()).then(|| ConditionReason::new("RoleMissing", message))
    });

    match problem {
        Some(reason) => Decision::refuse(user, reason, now),
        None => Decision::report(user, applied::<EtcdUser>(&name, store), now),
    }
}

/// For this time after a cluster was created from a backup, new objects take over its users and roles. A name that is
/// declared later may be a mistake, as in any cluster.
const ADOPTION_TIME: SignedDuration = SignedDuration::from_hours(1);

/// Whether an object was recreated together with its cluster, whose data came from a backup.
pub(super) fn adopts_from_backup<K: Managed>(object: &K, cluster: &Cluster) -> bool {
    let created = object.meta().creation_timestamp.as_ref();
    let times = created.zip(cluster.created_from_backup_at);
    times.is_some_and(|(created, restored)| created.0.duration_since(restored) <= ADOPTION_TIME)
}
