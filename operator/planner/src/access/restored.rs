//! Users and roles after a restore: the declared ones win over those of the restored moment. These functions are pure.
//!
//! Each object corrects its own user or role. A deleted object cannot, so `status.access` of the cluster records each
//! name before it is deleted in etcd. A restore changes the cluster ID. Until the status has the new one, a recorded name
//! in etcd came with the restore and is deleted again. Under the same ID it was created by hand, and is no longer recorded.

use std::collections::BTreeSet;

use crds::{
    status::AccessStatus,
    users::{DeletionPolicy, ROOT},
};

use crate::observed::Observed;

use super::{
    plan::{Cluster, Managed, ObservedAccess},
    store::{Change, Store},
};

/// Maximum number of names in each list of the status. A deleted user that is dropped from its list is still reported
/// after a restore, as an undeclared one.
const MAX_NAMES: usize = 500;

/// Whether users, roles and `spec.auth` were applied to the etcd cluster with this ID, or the cluster has none.
pub(crate) fn is_access_applied(observed: &Observed, cluster_id: Option<&String>) -> bool {
    match &observed.status.access {
        Some(access) => access.cluster_id.as_ref() == cluster_id,
        None => observed.spec.auth.is_none(),
    }
}

/// The store, if it is of an etcd cluster that users and roles were not applied to yet.
fn new_store(cluster: &Cluster) -> Option<&Store> {
    let store = cluster.store.as_ref().ok()?;
    let applied = cluster
        .access
        .as_ref()
        .and_then(|access| access.cluster_id.as_ref());
    (applied != Some(&store.version.hex_cluster_id())).then_some(store)
}

fn is_recorded<K: Managed>(objects: &[K], name: &str) -> bool {
    objects
        .iter()
        .any(|object| object.recorded_name() == Some(name))
}

/// Whether an object manages a user, or will.
fn is_declared(observed: &ObservedAccess, cluster: &Cluster, name: &str) -> bool {
    let mut desired = observed
        .users
        .iter()
        .flat_map(|user| user.desired_name(cluster));
    is_recorded(&observed.users, name) || desired.any(|desired| desired == name)
}

/// The name that an object is about to delete in etcd.
fn name_to_delete<'a, K: Managed>(object: &'a K, cluster: &Cluster) -> Option<&'a str> {
    let name = object.recorded_name()?;
    let is_renamed = object.desired_name(cluster).is_ok_and(|new| new != name);
    let deletes = object.deletion_policy() == DeletionPolicy::Delete;
    (deletes && (object.is_deleting() || is_renamed)).then_some(name)
}

/// Updates one list of deleted names. `existing` has the names in etcd, unless a restore may have brought some back.
fn update_deleted<K: Managed>(
    deleted: &mut Vec<String>,
    objects: &[K],
    cluster: &Cluster,
    existing: Option<&BTreeSet<String>>,
) {
    let due: BTreeSet<&str> = objects
        .iter()
        .filter_map(|object| name_to_delete(object, cluster))
        .take(MAX_NAMES)
        .collect();
    deleted.retain(|name| {
        let exists = existing.is_some_and(|existing| existing.contains(name));
        due.contains(name.as_str()) || !(exists || is_recorded(objects, name))
    });
    for name in due {
        if deleted.iter().all(|known| known != name) {
            deleted.push(name.to_owned());
        }
    }
    let excess = deleted.len().saturating_sub(MAX_NAMES);
    if excess > 0 {
        // Names that are still due go last, or the list would change in each pass.
        deleted.sort_by_key(|name| is_recorded(objects, name));
        deleted.drain(..excess);
    }
}

/// `status.access`, as it must be stored before anything is changed in etcd.
pub fn status_before_changes(observed: &ObservedAccess, cluster: &Cluster) -> Option<AccessStatus> {
    let mut status = cluster.access.clone().unwrap_or_default();
    let store = cluster.store.as_ref().ok();
    let known = store
        .filter(|_| new_store(cluster).is_none())
        .and_then(|store| store.names.as_ref());
    let (users, roles) = known.map(|names| (&names.users, &names.roles)).unzip();
    update_deleted(&mut status.deleted_users, &observed.users, cluster, users);
    update_deleted(&mut status.deleted_roles, &observed.roles, cluster, roles);
    status.undeclared_users.retain(|name| {
        users.is_none_or(|users| users.contains(name)) && !is_declared(observed, cluster, name)
    });

    let is_needed = cluster.spec.auth.is_some()
        || !(observed.users.is_empty() && observed.roles.is_empty())
        || !(status.deleted_users.is_empty() && status.deleted_roles.is_empty());
    is_needed.then_some(status)
}

/// The deletions of the users and roles that a restore has brought back.
pub fn repeated_deletions(observed: &ObservedAccess, cluster: &Cluster) -> Vec<Change> {
    let names = new_store(cluster).and_then(|store| store.names.as_ref());
    let (Some(names), Some(status)) = (names, &cluster.access) else {
        return Vec::new();
    };
    let users = status
        .deleted_users
        .iter()
        .filter(|name| names.users.contains(*name) && !is_recorded(&observed.users, name));
    let roles = status
        .deleted_roles
        .iter()
        .filter(|name| names.roles.contains(*name) && !is_recorded(&observed.roles, name));
    users
        .cloned()
        .map(Change::DeleteUser)
        .chain(roles.cloned().map(Change::DeleteRole))
        .filter(|deletion| !cluster.is_needed(deletion))
        .collect()
}

/// `status.access` after a pass that had nothing left to change, if that is the first one in this etcd cluster.
pub fn status_when_applied(observed: &ObservedAccess, cluster: &Cluster) -> Option<AccessStatus> {
    let store = new_store(cluster)?;
    let before = cluster.access.as_ref()?;
    let is_restored = before.cluster_id.is_some() || cluster.created_from_backup_at.is_some();
    let users = store.names.as_ref()?.users.iter();
    let undeclared = users.filter(|name| {
        let is_reserved = *name == ROOT || **name == cluster.operator;
        is_restored && !is_reserved && !is_declared(observed, cluster, name)
    });
    Some(AccessStatus {
        cluster_id: Some(store.version.hex_cluster_id()),
        undeclared_users: undeclared.take(MAX_NAMES).cloned().collect(),
        ..before.clone()
    })
}
