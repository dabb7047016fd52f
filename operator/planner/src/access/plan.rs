//! The planner for users and roles: pure functions from the observed state to the next action for one object.
//!
//! etcd cannot record which EtcdUser or EtcdRole manages a user or role, so the object stores the name of its user or
//! role in `status.name`. The object gets its finalizer first, then `status.name`, and only then is etcd changed. No
//! object changes a user or role whose name it has not recorded there.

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
    message::{ConditionReason, Reason, truncate_message},
    metadata::ObjectVersion,
    names::{ACCESS_FINALIZER, Names},
    observed::access::{Change, Grants, Keys, Password, PasswordCheck, Store},
    pki::{Certificate, Issuer},
};

/// The observed state of a cluster's users and roles.
#[derive(Clone, Debug)]
pub struct ObservedAccess {
    /// The time of the observation.
    pub now: Timestamp,
    /// The cluster; `None` if it does not exist or is being deleted.
    pub cluster: Option<Cluster>,
    /// The EtcdRoles that refer to the cluster.
    pub roles: Vec<EtcdRole>,
    /// The EtcdUsers that refer to the cluster.
    pub users: Vec<EtcdUser>,
    /// The password of each EtcdUser that has one, by the object's name, or why it is unusable.
    pub passwords: BTreeMap<String, Result<ObservedPassword, ConditionReason>>,
    /// The existing Secrets among those that EtcdUsers name for certificates.
    pub secrets: BTreeMap<String, ObservedSecret>,
}

/// The parts of an EtcdCluster that its users and roles depend on.
#[derive(Clone, Debug)]
pub struct Cluster {
    /// The names of the cluster's objects.
    pub names: Names,
    /// Its spec.
    pub spec: EtcdClusterSpec,
    /// The common name of the operator's client certificate.
    pub operator: String,
    /// The password with which the operator logs in without TLS.
    pub root_password: Option<Password>,
    /// The CA that signs the certificates of users; `None` if the cluster has no CA of its own.
    pub signer: Option<Signer>,
    /// The cluster ID that users and roles were last applied to, and the names that were deleted (`status.access`).
    pub access: Option<AccessStatus>,
    /// The time at which the cluster was created from a backup, if it was.
    pub created_from_backup_at: Option<Timestamp>,
    /// Its users and roles in etcd, or why they cannot be changed now.
    pub store: Result<Store, ConditionReason>,
}

/// The CA that signed the cluster's client Secret, and the CA bundle in that Secret. During a CA rotation, the Secrets
/// of users change whenever the client Secret does.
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
    /// Identifies this version of the Secret's entry, without revealing the password.
    pub version: String,
    /// How it compares with the password in etcd; `None` while authentication is disabled, when etcd cannot compare.
    pub check: Option<PasswordCheck>,
}

/// A Secret with the name that an EtcdUser has chosen for its certificate.
#[derive(Clone, Debug, Default)]
pub struct ObservedSecret {
    /// UID and resourceVersion, for preconditions.
    pub preconditions: ObjectVersion,
    /// The UIDs of its owners.
    pub owners: Vec<String>,
    /// Whether the operator has made it for a user, and it has no owner any more.
    pub is_orphan: bool,
    /// Its certificate; `None` if it is invalid or does not match its key.
    pub certificate: Option<Certificate>,
    /// Its CA bundle.
    pub trusted: String,
    /// Its other keys that have the contents of a usual one, with the name of that.
    pub copies: BTreeMap<String, &'static str>,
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
    /// The word for it in messages: "user" or "role".
    const NOUN: &'static str;
    /// The name of its cluster.
    fn cluster(&self) -> &str;
    /// The name in etcd that its spec asks for, or why there is none.
    fn desired_name(&self, cluster: &Cluster) -> Result<String, ConditionReason>;
    /// Whether the object may take over a user or role that already exists in etcd (`spec.adopt`).
    fn adopts(&self) -> bool;
    /// Whether the user or role is deleted from etcd with the object (`spec.deletionPolicy`).
    fn deletion_policy(&self) -> DeletionPolicy;
    /// The status fields that both kinds have.
    fn common(&self) -> Option<&ManagedStatus>;
    /// Mutable access to those status fields. Creates the status if there is none.
    fn shared_status_mut(&mut self) -> &mut ManagedStatus;
    /// Clears the recorded name, and all that the status records about that user or role.
    fn clear_recorded_name(&mut self);
    /// Whether etcd has a user or role of this kind with this name.
    fn exists(store: &Store, name: &str) -> bool;
    /// The change that deletes the user or role with this name from etcd.
    fn deletion(name: &str) -> Change;

    /// The name of the user or role that this object manages, from `status.name`.
    fn recorded_name(&self) -> Option<&str> {
        self.common()?.name.as_deref()
    }

    /// Whether it is being deleted.
    fn is_deleting(&self) -> bool {
        self.meta().deletion_timestamp.is_some()
    }
}

/// The methods of [`Managed`] for the fields that both kinds have.
macro_rules! shared_field_accessors {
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

        fn shared_status_mut(&mut self) -> &mut ManagedStatus {
            &mut self.status.get_or_insert_default().common
        }
    };
}

impl Managed for EtcdRole {
    const NOUN: &'static str = "role";

    shared_field_accessors!();

    fn desired_name(&self, _: &Cluster) -> Result<String, ConditionReason> {
        let name = self.role_name();
        if name == ROOT {
            let message = "the role root is built in. Set another spec.roleName";
            return Err(ConditionReason::new(Reason::NameReserved, message));
        }
        Ok(name)
    }

    fn clear_recorded_name(&mut self) {
        self.shared_status_mut().name = None;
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

    shared_field_accessors!();

    fn desired_name(&self, cluster: &Cluster) -> Result<String, ConditionReason> {
        // A user that logs in with a token is named by the prefix of the issuer and the token's user claim.
        // `missing_issuer_text` follows "the EtcdCluster <name>" in the error if the cluster lacks that issuer.
        let name_for_claim = |issuer: &str, claim: &str, missing_issuer_text: String| {
            let auth = cluster.spec.auth.as_ref();
            let prefix = auth.and_then(|auth| auth.user_prefix(issuer));
            prefix.map(|prefix| prefix + claim).ok_or_else(|| {
                let message = format!(
                    "the EtcdCluster {} {missing_issuer_text}",
                    self.spec.cluster
                );
                ConditionReason::new(Reason::IssuerMissing, message)
            })
        };

        let name = match (&self.spec.service_account, &self.spec.token) {
            (Some(account), _) => {
                let namespace = account
                    .namespace
                    .as_ref()
                    .unwrap_or(&cluster.names.namespace);
                let claim = format!("system:serviceaccount:{namespace}:{}", account.name);
                let missing_issuer_text =
                    "accepts no tokens of ServiceAccounts. Set spec.auth.serviceAccounts: {} there";
                name_for_claim(KUBERNETES_ISSUER, &claim, missing_issuer_text.to_owned())?
            }
            (None, Some(token)) => {
                let issuer = &token.issuer;
                let missing_issuer_text =
                    format!("has no issuer {issuer}. Add it to spec.auth.issuers there");
                name_for_claim(issuer, &token.claim, missing_issuer_text)?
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
            return Err(ConditionReason::new(Reason::NameReserved, message));
        }
        Ok(name)
    }

    fn clear_recorded_name(&mut self) {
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
    /// No action is needed.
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

/// Sets a condition. Its transition time changes only if its status does. The message is shortened to what Kubernetes
/// accepts.
pub fn set_condition(
    conditions: &mut Vec<Condition>,
    condition_type: &str,
    (is_true, cause): (bool, ConditionReason),
    generation: Option<i64>,
    now: Timestamp,
) {
    let mut new = Condition {
        type_: condition_type.to_owned(),
        status: if is_true { "True" } else { "False" }.to_owned(),
        reason: cause.reason.name().to_owned(),
        message: truncate_message(cause.message),
        observed_generation: generation,
        last_transition_time: Time(now),
    };
    match conditions
        .iter_mut()
        .find(|old| old.type_ == condition_type)
    {
        Some(old) => {
            if old.status == new.status {
                new.last_transition_time = old.last_transition_time.clone();
            }
            *old = new;
        }
        None => conditions.push(new),
    }
}

/// Returns the object with its condition `Ready` set to `state`: whether it is ready, and why.
pub fn with_ready<K: Managed>(mut object: K, state: (bool, ConditionReason), now: Timestamp) -> K {
    let generation = object.meta().generation;
    let status = object.shared_status_mut();
    status.observed_generation = generation;
    set_condition(&mut status.conditions, READY, state, generation, now);
    object
}

impl<K: Managed> Decision<K> {
    /// A decision that only sets the condition `Ready`.
    fn report(object: K, state: (bool, ConditionReason), now: Timestamp) -> Self {
        Self {
            object: with_ready(object, state, now),
            action: Action::Rest,
        }
    }

    /// A decision that only sets `Ready` to false, for this reason.
    fn refuse(object: K, reason: ConditionReason, now: Timestamp) -> Self {
        Self::report(object, (false, reason), now)
    }

    /// A decision to run an action. A condition of the current generation is kept, so that a failure stays visible
    /// while the action is retried.
    fn act(object: K, action: Action<K>, now: Timestamp) -> Self {
        let reported_generation = object
            .common()
            .and_then(|status| status.observed_generation);
        let object = if reported_generation == object.meta().generation {
            object
        } else {
            let reason =
                ConditionReason::new(Reason::Applying, format!("updating the {}", K::NOUN));
            with_ready(object, (false, reason), now)
        };
        Self { object, action }
    }

    /// A decision to make changes in etcd. `update_status` produces the status that is written if they all succeed.
    fn change(
        object: K,
        changes: Vec<Change>,
        update_status: impl Fn(&mut K),
        now: Timestamp,
    ) -> Self {
        // `Rest` is a placeholder, because the real action needs the object that `act` returns.
        let mut decision = Self::act(object, Action::Rest, now);
        let mut then = Box::new(decision.object.clone());
        update_status(&mut then);
        decision.action = Action::Change { changes, then };
        decision
    }

    /// A decision to add or remove the finalizer. That write requires the observed resourceVersion, so the status must
    /// not be written before it.
    fn finalize(object: &K, action: Action<K>) -> Self {
        Self {
            object: object.clone(),
            action,
        }
    }
}

/// The object that manages a name in etcd, or will: the object that has recorded the name in its status, otherwise the
/// oldest object whose spec has it.
fn name_owner<'a, K: Managed>(
    same_kind_objects: &'a [K],
    cluster: &Cluster,
    name: &str,
) -> Option<&'a K> {
    let has_record = |object: &K| object.recorded_name() == Some(name);
    let wants_name = |object: &K| {
        !object.is_deleting()
            && object
                .desired_name(cluster)
                .is_ok_and(|desired| desired == name)
    };
    let candidates = same_kind_objects
        .iter()
        .filter(|other| has_record(other) || wants_name(other));
    candidates.min_by_key(|other| {
        let created = other.creation_timestamp().map(|time| time.0);
        // `false` sorts first, so an object with the record wins. The object's name breaks ties.
        (!has_record(other), created, other.name_any())
    })
}

fn is_name_owner<K: Managed>(
    object: &K,
    same_kind_objects: &[K],
    cluster: &Cluster,
    name: &str,
) -> bool {
    name_owner(same_kind_objects, cluster, name)
        .is_some_and(|name_owner| name_owner.name_any() == object.name_any())
}

/// Plans to delete the user or role in an object's `status.name`, and to clear that field. `None` if there is nothing
/// to delete: the spec retains it, the operator needs it, another object manages it, or etcd does not have it.
fn plan_deletion<K: Managed>(
    object: &K,
    same_kind_objects: &[K],
    cluster: &Cluster,
    now: Timestamp,
) -> Option<Decision<K>> {
    let name = object.recorded_name()?;
    let deletion = K::deletion(name);
    let is_retained =
        object.deletion_policy() == DeletionPolicy::Retain || cluster.is_needed(&deletion);
    if is_retained || !is_name_owner(object, same_kind_objects, cluster, name) {
        return None;
    }
    match &cluster.store {
        Ok(store) if K::exists(store, name) => Some(Decision::change(
            object.clone(),
            vec![deletion],
            K::clear_recorded_name,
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

/// Makes an object the manager of the name in its spec, and handles its deletion, renaming, conflicts and adoption.
/// Returns the cluster and the name when that is complete. `Err` is an early exit with the decision for this pass.
fn claim_name<'a, K: Managed>(
    object: &K,
    same_kind_objects: &[K],
    observed: &'a ObservedAccess,
) -> Result<(&'a Cluster, String), Box<Decision<K>>> {
    let now = observed.now;
    let refuse = |cause| Box::new(Decision::refuse(object.clone(), cause, now));
    let has_finalizer = object
        .finalizers()
        .iter()
        .any(|finalizer| finalizer == ACCESS_FINALIZER);

    if object.is_deleting() {
        // Delete the user or role in etcd first. The finalizer is removed once nothing is left to delete.
        let cluster = observed.cluster.as_ref().filter(|_| has_finalizer);
        let deletion_decision =
            cluster.and_then(|cluster| plan_deletion(object, same_kind_objects, cluster, now));
        let action = if has_finalizer {
            Action::RemoveFinalizer
        } else {
            Action::Rest
        };
        return Err(Box::new(
            deletion_decision.unwrap_or_else(|| Decision::finalize(object, action)),
        ));
    }

    let Some(cluster) = &observed.cluster else {
        let message = format!(
            "there is no EtcdCluster {} in this namespace. Create it, or delete this object",
            object.cluster()
        );
        return Err(refuse(ConditionReason::new(
            Reason::ClusterMissing,
            message,
        )));
    };
    let name = object.desired_name(cluster).map_err(refuse)?;

    let owns_name = is_name_owner(object, same_kind_objects, cluster, &name);
    // The object was renamed, or another object manages the name. Delete the old user or role if that is due, and clear
    // `status.name`. `Err` only ends this pass with that decision.
    if let Some(recorded) = object.recorded_name()
        && (recorded != name || !owns_name)
    {
        let deletion_decision = plan_deletion(object, same_kind_objects, cluster, now);
        let clear_recorded_name =
            || Decision::change(object.clone(), Vec::new(), K::clear_recorded_name, now);
        return Err(Box::new(
            deletion_decision.unwrap_or_else(clear_recorded_name),
        ));
    }

    if !owns_name {
        let other = name_owner(same_kind_objects, cluster, &name).map(ResourceExt::name_any);
        let message = format!(
            "the {kind} {} is for the same {noun}, {name}. Delete one of the two, or give one another name in etcd",
            other.unwrap_or_default(),
            kind = K::kind(&()),
            noun = K::NOUN
        );
        return Err(refuse(ConditionReason::new(Reason::NameTaken, message)));
    }

    // A user or role that already exists in etcd is taken over only if the object adopts it.
    let is_recorded = object.recorded_name().is_some();
    if !is_recorded {
        let store = cluster
            .store
            .as_ref()
            .map_err(|reason| refuse(reason.clone()))?;
        // A restored object has lost its status. The finalizer shows that it has passed this check, unless it was renamed.
        let is_restored =
            cluster.names.is_adopted() && has_finalizer && object.meta().generation == Some(1);
        let adopts = object.adopts() || is_restored || adopts_from_backup(object, cluster);
        if K::exists(store, &name) && !adopts {
            let message = format!(
                "the {} {name} exists in etcd, and this object did not create it. It was not changed. To take it \
                 over, set spec.adopt to true",
                K::NOUN
            );
            return Err(refuse(ConditionReason::new(Reason::AlreadyExists, message)));
        }
    }

    // Add the finalizer, then record the name; both must be stored before etcd is changed. `Err` ends this pass.
    if !has_finalizer {
        return Err(Box::new(Decision::finalize(object, Action::AddFinalizer)));
    }
    if !is_recorded {
        let record_name = |object: &mut K| object.shared_status_mut().name = Some(name.clone());
        let no_etcd_changes = Vec::new();
        let decision = Decision::change(object.clone(), no_etcd_changes, record_name, now);
        return Err(Box::new(decision));
    }
    Ok((cluster, name))
}

/// The state of `Ready` for a user or role that matches its spec.
fn applied_condition<K: Managed>(name: &str, store: &Store) -> (bool, ConditionReason) {
    let message = format!("the {} {name} matches the spec", K::NOUN);
    let reason = if store.version.enabled {
        ConditionReason::new(Reason::Applied, message)
    } else {
        let message = format!(
            "{message}, but authentication is disabled, so every client may do everything. Set spec.auth in the \
             EtcdCluster"
        );
        ConditionReason::new(Reason::AuthenticationOff, message)
    };
    (true, reason)
}

/// The key range of a permission, encoded as etcdctl does: a zero byte stands for an open start or end.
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
        // If the spec lists the same range with different kinds of access, they add up to reading and writing.
        if *access != permission.access {
            *access = Access::ReadWrite;
        }
    }

    let mut changes = Vec::new();
    for (keys, access) in &desired {
        let granted_access: Vec<Option<Access>> = granted
            .iter()
            .filter(|(other, _)| other == keys)
            .map(|(_, access)| *access)
            .collect();
        if granted_access == [Some(*access)] {
            continue;
        }
        // etcd replaces a permission only if no other range with the same start key precedes it. Otherwise it adds a
        // duplicate. So the old permission is revoked first if there is such a range, or already a duplicate.
        let mut all_ranges = granted.iter().map(|(keys, _)| keys).chain(desired.keys());
        let shares_start_key = all_ranges.any(|other| other.key == keys.key && other != keys);
        if granted_access.len() > 1 || (shares_start_key && !granted_access.is_empty()) {
            changes.push(Change::RevokePermission(role.to_owned(), keys.clone()));
        }
        changes.push(Change::GrantPermission(
            role.to_owned(),
            keys.clone(),
            *access,
        ));
    }

    let undesired_ranges: BTreeSet<&Keys> = granted
        .iter()
        .map(|(keys, _)| keys)
        .filter(|keys| !desired.contains_key(keys))
        .collect();
    let revoke = |keys: &Keys| Change::RevokePermission(role.to_owned(), keys.clone());
    changes.extend(undesired_ranges.into_iter().map(revoke));
    changes
}

/// Plans the next action for one of `observed.roles`.
pub fn plan_role(observed: &ObservedAccess, role: &EtcdRole) -> Decision<EtcdRole> {
    let (cluster, name) = match claim_name(role, &observed.roles, observed) {
        Ok(claimed) => claimed,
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
            applied_condition::<EtcdRole>(&name, store),
            observed.now,
        )
    } else {
        let keep_status = |_: &mut EtcdRole| {};
        Decision::change(role.clone(), changes, keep_status, observed.now)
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
    let desired_secret_name = user
        .spec
        .certificate
        .as_ref()
        .and_then(|certificate| certificate.secret_name.clone());
    let status = user.status.get_or_insert_default();
    let is_owned_by_user = |secret: &&ObservedSecret| secret.owners.contains(&uid);

    // The spec names another Secret than before, or none: delete the old one first.
    if let Some(old_secret_name) = status.certificate_secret.clone()
        && Some(&old_secret_name) != desired_secret_name.as_ref()
    {
        if let Some(secret) = observed
            .secrets
            .get(&old_secret_name)
            .filter(is_owned_by_user)
        {
            return Ok(Some(Action::DeleteSecret(
                old_secret_name,
                secret.preconditions.clone(),
            )));
        }
        status.certificate_secret = None;
        status.not_after = None;
    }

    let Some(secret_name) = desired_secret_name else {
        return Ok(None);
    };
    let secret = observed.secrets.get(&secret_name);
    let names = &cluster.names;
    let is_reserved = names.is_reserved(&secret_name) || secret_name == names.archiver_secret();
    let is_restored = secret.is_some_and(|secret| {
        secret.is_orphan
            && secret
                .certificate
                .as_ref()
                .is_some_and(|certificate| certificate.name == name)
    });
    if is_reserved || (!is_restored && secret.is_some_and(|secret| !is_owned_by_user(&secret))) {
        let message = format!(
            "the Secret {secret_name} belongs to something else. It was not changed. Set another \
             spec.certificate.secretName"
        );
        return Err(ConditionReason::new(Reason::SecretTaken, message));
    }

    let Some(signer) = &cluster.signer else {
        let message = "the cluster has no CA of its own that can sign: it has no TLS, or uses your own certificates. \
                       Enable TLS, or remove spec.certificate.secretName and issue the certificate yourself";
        return Err(ConditionReason::new(Reason::NoSigningCA, message));
    };

    status.certificate_secret = Some(secret_name.clone());
    let certificate = secret.and_then(|secret| secret.certificate.as_ref());
    status.not_after = certificate.map(|certificate| Time(certificate.until));
    let ca = &signer.issuer.certificate;
    let is_current = certificate.is_some_and(|certificate| {
        // A certificate never outlives its CA. If it already expires with the CA, renewing it would gain nothing.
        let needs_renewal =
            observed.now >= certificate.renewal_time() && certificate.until < ca.until;
        certificate.name == name
            && certificate.issuer == ca.name
            && !needs_renewal
            && !certificate.is_not_yet_valid(observed.now)
    });
    let is_whole = |secret: &ObservedSecret| {
        secret.trusted == signer.trusted
            && user
                .spec
                .extra_keys()
                .all(|(extra, usual)| secret.copies.get(&extra) == Some(&usual))
    };
    if is_current && !is_restored && secret.is_some_and(is_whole) {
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
    // With a password for root, the spec accepts passwords in clear text.
    if !cluster.names.uses_tls && cluster.spec.root_password().is_none() {
        let message = "the operator sends no password without TLS. Set spec.tls.enabled to true in the EtcdCluster";
        return Err(ConditionReason::new(Reason::TLSRequired, message));
    }
    match observed.passwords.get(&user.name_any()) {
        Some(password) => password.as_ref().map(Some).map_err(Clone::clone),
        None => Err(ConditionReason::new(
            Reason::SecretMissing,
            "the Secret of the password was not read",
        )),
    }
}

/// The changes that let a user log in as its spec says, and in no other way.
fn login_changes(
    name: &str,
    user: &EtcdUser,
    exists_in_etcd: bool,
    password: Option<&ObservedPassword>,
) -> Vec<Change> {
    let status = user.status.clone().unwrap_or_default();
    let name = || name.to_owned();
    let add_user = || Change::AddUser(name(), password.map(|password| password.password.clone()));
    let recreate = || vec![Change::DeleteUser(name()), add_user()];
    let had_no_password = status.login.is_some_and(|login| login != Login::Password);
    let Some(desired_password) = password else {
        // The user must have no password. etcd can only overwrite a password, and members refuse tokens for a user
        // with any password. So a user that switches to tokens is recreated.
        let switches_to_tokens =
            user.spec.login() == Login::Token && status.login != Some(Login::Token);
        return match (exists_in_etcd, had_no_password) {
            (false, _) => vec![add_user()],
            _ if switches_to_tokens => recreate(),
            (true, false) => vec![Change::DiscardPassword(name())],
            (true, true) => Vec::new(),
        };
    };
    let set_password = || {
        vec![Change::SetPassword(
            name(),
            desired_password.password.clone(),
        )]
    };
    match desired_password.check {
        _ if !exists_in_etcd => vec![add_user()],
        Some(PasswordCheck::Matches) => Vec::new(),
        Some(PasswordCheck::Differs) => set_password(),
        // etcd cannot set a password for a user that was created without one.
        Some(PasswordCheck::Impossible) => recreate(),
        // While authentication is disabled etcd cannot check passwords, so the status decides.
        None if had_no_password => recreate(),
        None if status.password_version.as_ref() == Some(&desired_password.version) => Vec::new(),
        None => set_password(),
    }
}

/// The grants and revocations that give a user exactly the `desired` roles.
fn role_changes(name: &str, desired: &BTreeSet<&String>, granted: &[String]) -> Vec<Change> {
    let missing = desired.iter().filter(|role| !granted.contains(role));
    let grants = missing.map(|role| Change::GrantRole(name.to_owned(), (*role).clone()));
    let extra = granted.iter().filter(|role| !desired.contains(role));
    let revocations = extra.map(|role| Change::RevokeRole(name.to_owned(), role.clone()));
    grants.chain(revocations).collect()
}

/// Plans the next action for one of `observed.users`. A problem with its password, its certificate or one role does
/// not block the other changes. In particular, roles are still revoked.
pub fn plan_user(observed: &ObservedAccess, user: &EtcdUser) -> Decision<EtcdUser> {
    let now = observed.now;
    let (cluster, name) = match claim_name(user, &observed.users, observed) {
        Ok(claimed) => claimed,
        Err(decision) => return *decision,
    };

    let mut user = user.clone();
    let certificate_plan = plan_certificate(observed, cluster, &name, &mut user);
    let store = match (&cluster.store, &certificate_plan) {
        (Ok(store), _) => store,
        // etcd is unavailable, but the certificate does not depend on it.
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
        // The cluster was restored, so the recorded login is unreliable: a discarded password may be back.
        status.login = None;
        status.password_version = None;
    }

    let password = password_of(observed, cluster, &user);
    let granted_roles = store.user(&name);
    let mut changes = match &password {
        Ok(password) => login_changes(&name, &user, granted_roles.is_some(), *password),
        Err(reason) if granted_roles.is_none() => {
            return Decision::refuse(user, reason.clone(), now);
        }
        Err(_) => Vec::new(),
    };

    // A user that is created or recreated starts without roles.
    let will_be_created = matches!(changes.last(), Some(Change::AddUser(..)));
    let granted_roles = granted_roles
        .filter(|_| !will_be_created)
        .unwrap_or_default();
    let roles = user.spec.roles.clone();
    let (existing_roles, missing_roles): (BTreeSet<&String>, BTreeSet<&String>) = roles
        .iter()
        .partition(|role| *role == ROOT || store.role(role).is_some());
    changes.extend(role_changes(&name, &existing_roles, granted_roles));

    let record_login = |user: &mut EtcdUser| {
        if let Ok(password) = &password {
            let login = user.spec.login();
            let status = user.status.get_or_insert_default();
            status.login = Some(login);
            status.cluster_id = Some(cluster_id.clone());
            status.password_version = password.map(|password| password.version.clone());
        }
    };
    if !changes.is_empty() {
        return Decision::change(user, changes, record_login, now);
    }

    // etcd matches the spec. Write the certificate if that is needed, or else report the first problem.
    record_login(&mut user);
    let problem = match certificate_plan {
        Ok(Some(action)) => return Decision::act(user, action, now),
        Ok(None) => password.err(),
        Err(reason) => Some(reason),
    };
    let missing_roles: Vec<&str> = missing_roles.into_iter().map(String::as_str).collect();
    let problem = problem.or_else(|| {
        let message = format!(
            "etcd has no role {}. Create an EtcdRole for it, or remove it from spec.roles. The other roles are granted",
            missing_roles.join(", ")
        );
        (!missing_roles.is_empty()).then(|| ConditionReason::new(Reason::RoleMissing, message))
    });

    match problem {
        Some(reason) => Decision::refuse(user, reason, now),
        None => Decision::report(user, applied_condition::<EtcdUser>(&name, store), now),
    }
}

/// For how long after a cluster was created from a backup new objects take over its users and roles. An object that is
/// created later needs `spec.adopt`, because its name may match by mistake.
const ADOPTION_TIME: SignedDuration = SignedDuration::from_hours(1);

/// Whether an object was recreated together with its cluster, whose data came from a backup.
pub(super) fn adopts_from_backup<K: Managed>(object: &K, cluster: &Cluster) -> bool {
    let created = object.meta().creation_timestamp.as_ref();
    let times = created.zip(cluster.created_from_backup_at);
    times.is_some_and(|(created, restored)| created.0.duration_since(restored) <= ADOPTION_TIME)
}
