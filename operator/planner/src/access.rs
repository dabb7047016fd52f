//! Plans access to a cluster: its EtcdUsers and EtcdRoles ([`plan`], [`restored`]), its `spec.auth` and its
//! `spec.clientLimits` ([`settings`]).

pub mod plan;
pub mod restored;
pub mod settings;

use crds::{EtcdClusterSpec, EtcdClusterStatus, status::condition::ACCESS_READY};

use crate::{
    facts::members::is_access_applied,
    message::{ConditionReason, Reason},
    observed::Observed,
};

/// Why the cluster must not be reported as ready yet: its users, roles or access settings are still being applied.
/// `None` if nothing is pending.
pub(crate) fn pending_access(cluster: &Observed) -> Option<ConditionReason> {
    let access = cluster.status.access.as_ref();
    // A restore changes the cluster ID, so users and roles must be applied again.
    let was_ever_applied = access.is_some_and(|access| access.cluster_id.is_some());
    if was_ever_applied && !is_access_applied(cluster, cluster.status.cluster_id.as_ref()) {
        let message = "users and roles are not applied to the restored data yet: see the conditions of the EtcdUsers \
                       and EtcdRoles";
        return Some(ConditionReason::new(Reason::AccessNotReady, message));
    }
    if cluster.spec.auth.is_none() && !cluster.spec.needs_access_files() {
        return None;
    }
    let message = match cluster.status.condition(ACCESS_READY) {
        // The reason NotManaged is left over from a spec without these settings.
        Some(ready) if ready.status == "True" && ready.reason != Reason::NotManaged => return None,
        Some(ready) if ready.reason == Reason::ClusterPaused => return None,
        Some(ready) if ready.status != "True" => &ready.message,
        _ => "spec.auth and spec.clientLimits are not applied yet",
    };
    Some(ConditionReason::new(Reason::AccessNotReady, message))
}

/// Whether a cluster has access settings to apply, or had some earlier that may still need to be cleaned up.
pub fn has_settings(spec: &EtcdClusterSpec, status: &EtcdClusterStatus) -> bool {
    spec.auth.is_some() || spec.needs_access_files() || status.condition(ACCESS_READY).is_some()
}
