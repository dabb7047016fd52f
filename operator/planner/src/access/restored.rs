//! Reconciles users and roles after a restore: EtcdUsers and EtcdRoles override the restored data. These functions are
//! pure.
//!
//! Each object corrects its own user or role. A deleted object cannot, so `status.access` of the cluster records each
//! name before it is deleted in etcd. A restore changes the cluster ID. While the status still has the old ID, a
//! recorded name that exists in etcd came back with the restore, and is deleted again. If the ID has not changed, a
//! user recreated the name by hand, and it is dropped from the record.

use std::collections::BTreeSet;

use crds::{
    status::AccessStatus,
    users::{DeletionPolicy, ROOT},
};

use super::plan::{Cluster, Managed, ObservedAccess};
use crate::observed::access::{Change, Store};

/// Maximum number of names in each list of the status. A deleted user that is dropped from its list is still reported
/// after a restore, as an undeclared one.
const MAX_NAMES: usize = 500;

/// etcd's users and roles, if the declared ones were never applied to this cluster ID: the cluster is new or restored.
fn unreconciled_users_and_roles(cluster: &Cluster) -> Option<&Store> {
    let store = cluster.store.as_ref().ok()?;
    let applied_cluster_id = cluster
        .access
        .as_ref()
        .and_then(|access| access.cluster_id.as_ref());
    (applied_cluster_id != Some(&store.version.hex_cluster_id())).then_some(store)
}

/// Whether one of `objects` manages this name in etcd, according to its status.
fn is_recorded<K: Managed>(objects: &[K], name: &str) -> bool {
    objects
        .iter()
        .any(|object| object.recorded_name() == Some(name))
}

/// Whether an EtcdUser manages the etcd user `name`, or its spec asks for that name.
fn is_declared(observed: &ObservedAccess, cluster: &Cluster, name: &str) -> bool {
    let mut desired = observed
        .users
        .iter()
        .flat_map(|user| user.desired_name(cluster));
    is_recorded(&observed.users, name) || desired.any(|desired| desired == name)
}

/// The name that an object is about to delete in etcd, because the object is being deleted or was renamed.
fn name_to_delete<'a, K: Managed>(object: &'a K, cluster: &Cluster) -> Option<&'a str> {
    let name = object.recorded_name()?;
    let is_renamed = object.desired_name(cluster).is_ok_and(|new| new != name);
    let is_delete_policy = object.deletion_policy() == DeletionPolicy::Delete;
    (is_delete_policy && (object.is_deleting() || is_renamed)).then_some(name)
}

/// Updates `status.access.deletedUsers` or `deletedRoles`: adds the names that are about to be deleted, and drops those
/// that are in use again. `existing` has the names in etcd, or is `None` if they may have come from a backup.
fn update_deleted<K: Managed>(
    deleted: &mut Vec<String>,
    objects: &[K],
    cluster: &Cluster,
    existing: Option<&BTreeSet<String>>,
) {
    let about_to_be_deleted: BTreeSet<&str> = objects
        .iter()
        .filter_map(|object| name_to_delete(object, cluster))
        .take(MAX_NAMES)
        .collect();
    deleted.retain(|name| {
        let exists_in_etcd = existing.is_some_and(|existing| existing.contains(name));
        let is_in_use = exists_in_etcd || is_recorded(objects, name);
        about_to_be_deleted.contains(name.as_str()) || !is_in_use
    });
    for name in about_to_be_deleted {
        if deleted.iter().all(|known| known != name) {
            deleted.push(name.to_owned());
        }
    }
    let excess = deleted.len().saturating_sub(MAX_NAMES);
    if excess > 0 {
        // Names that an object still manages sort last and are kept. Otherwise each pass would drop and add them.
        deleted.sort_by_key(|name| is_recorded(objects, name));
        deleted.drain(..excess);
    }
}

/// `status.access`, as it must be stored before anything is changed in etcd.
pub fn status_before_changes(observed: &ObservedAccess, cluster: &Cluster) -> Option<AccessStatus> {
    let mut status = cluster.access.clone().unwrap_or_default();
    let store = cluster.store.as_ref().ok();
    // After a restore, a name in etcd may have come from the backup, so it must not change the lists in the status.
    let names_in_etcd = store
        .filter(|_| unreconciled_users_and_roles(cluster).is_none())
        .and_then(|store| store.names.as_ref());
    let (users, roles) = names_in_etcd
        .map(|names| (&names.users, &names.roles))
        .unzip();
    update_deleted(&mut status.deleted_users, &observed.users, cluster, users);
    update_deleted(&mut status.deleted_roles, &observed.roles, cluster, roles);
    status.undeclared_users.retain(|name| {
        users.is_none_or(|users| users.contains(name)) && !is_declared(observed, cluster, name)
    });

    let is_status_needed = cluster.spec.auth.is_some()
        || !(observed.users.is_empty() && observed.roles.is_empty())
        || !(status.deleted_users.is_empty() && status.deleted_roles.is_empty());
    is_status_needed.then_some(status)
}

/// The deletions of the users and roles that a restore has brought back.
pub fn repeated_deletions(observed: &ObservedAccess, cluster: &Cluster) -> Vec<Change> {
    let names = unreconciled_users_and_roles(cluster).and_then(|store| store.names.as_ref());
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

/// The new `status.access` once all users and roles are applied to a new or restored etcd cluster for the first time.
pub fn status_when_applied(observed: &ObservedAccess, cluster: &Cluster) -> Option<AccessStatus> {
    let store = unreconciled_users_and_roles(cluster)?;
    let previous = cluster.access.as_ref()?;
    // The stored cluster ID differs from etcd's here, and only a restore changes that ID.
    let is_restored = previous.cluster_id.is_some() || cluster.created_from_backup_at.is_some();
    let users = store.names.as_ref()?.users.iter();
    let undeclared = users.filter(|name| {
        let is_reserved = *name == ROOT || **name == cluster.operator;
        is_restored && !is_reserved && !is_declared(observed, cluster, name)
    });
    Some(AccessStatus {
        cluster_id: Some(store.version.hex_cluster_id()),
        undeclared_users: undeclared.take(MAX_NAMES).cloned().collect(),
        ..previous.clone()
    })
}
