//! Members and PVCs that belong to another etcd cluster.

use crate::{
    facts::{Facts, ownership::cluster_id_mismatches},
    message::{Reason, remedy::Remedy, stall::Stall},
    step::{members::remove_from_service, verdict::Verdict},
};

/// Reports members whose cluster ID differs from the one in the status.
pub(crate) fn cluster_id_mismatch(facts: &Facts<'_>) -> Option<Stall> {
    let mismatches = cluster_id_mismatches(facts);
    let message = format!(
        "{}; the cluster's ID is {}. Nothing is changed until all members report the same ID",
        mismatches.join(", "),
        facts
            .cluster_id
            .as_deref()
            .unwrap_or("unknown, since they differ")
    );
    (!mismatches.is_empty())
        .then(|| Stall::new(Reason::ClusterIDMismatch, message, Remedy::RestoreVolumes))
}

/// Removes members with another cluster ID from the client Service, and blocks all other changes.
pub(crate) fn isolate_foreign_members(facts: &Facts<'_>) -> Option<Verdict> {
    let stall = cluster_id_mismatch(facts)?;
    for (number, observed_member) in &facts.observed.members {
        if facts.is_foreign(*number)
            && let Some(step) = remove_from_service(*number, observed_member)
        {
            let member = facts.observed.names.member(*number);
            let message =
                format!("{member} belongs to another cluster: removing it from the client Service");
            return Some(Verdict::working(step, stall.reason, message));
        }
    }
    Some(stall.into())
}
