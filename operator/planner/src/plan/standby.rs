//! The order of the subjects for a site that is not the primary.

use crds::{EtcdClusterStatus, replication::SiteRole};

use crate::{
    backups::archiver::maintain_backups,
    facts::Facts,
    members::{
        restart::remount_volumes,
        standby::{
            arrange_standby, replace_standby_member, scale_in_standby, stop_or_start_standby,
        },
    },
    rollout::{failed::update_failed_members, restart::update_standby, version::refuse_version},
    sites::{following::report_following, roles::keep_role},
    step::verdict::Verdict,
    volumes::{
        expansion::grow_volumes, owners::set_volume_owners, retention::delete_retired_volumes,
    },
};

/// Decides for a site that is not the primary. While its role needs no step, its members are kept up.
pub(crate) fn keep_site_role(facts: &Facts<'_>, status: &mut EtcdClusterStatus) -> Option<Verdict> {
    let observed = facts.observed;
    let verdict = keep_role(facts, status)?;
    let is_standby = observed.site_role() == SiteRole::Standby;
    let is_promoting = observed.sites.values().any(|site| site.is_promoting);
    if verdict.changes_anything()
        || is_promoting
        || (is_standby && observed.spec.replication.is_none())
    {
        return Some(verdict);
    }

    let upkeep = stop_or_start_standby(facts)
        .or_else(|| set_volume_owners(facts))
        .or_else(|| grow_volumes(facts))
        .or_else(|| maintain_backups(facts))
        .or_else(|| {
            is_standby
                .then(|| maintain_standby(facts, status))
                .flatten()
        });
    Some(match upkeep {
        Some(upkeep) => Verdict {
            step: upkeep.step,
            stalled: verdict.stalled.or(upkeep.stalled),
            working: upkeep.working.or(verdict.working),
        },
        None => verdict,
    })
}

/// The next step towards `spec.replicas` members of a standby with the current spec.
fn maintain_standby(facts: &Facts<'_>, status: &mut EtcdClusterStatus) -> Option<Verdict> {
    let verdict = refuse_version(facts).or_else(|| arrange_standby(facts, status));
    if verdict.is_some() || facts.observed.should_hibernate() {
        return verdict;
    }
    // A member that does not follow is the better explanation for an update that waits.
    let do_all_follow = report_following(facts).working.is_none();
    update_failed_members(facts, status)
        .or_else(|| remount_volumes(facts))
        .or_else(|| delete_retired_volumes(facts))
        .or_else(|| replace_standby_member(facts, status))
        .or_else(|| scale_in_standby(facts))
        .or_else(|| update_standby(facts, do_all_follow))
}
