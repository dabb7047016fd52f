//! The server version of the members: upgrades and downgrades.
//!
//! A cluster accepts a server of an older etcd version only after a downgrade to that version is enabled and all
//! databases have its storage version. So the downgrade comes first, and members keep their version until then.

use crate::{
    message::ConditionReason,
    versions::{self, Number},
};

use super::{
    EtcdStep, Facts, Step, Verdict,
    backup::pending_upgrade_backup,
    deferred::is_deferred,
    roll::{UpdateState, update_hold_reason},
};

/// The version for new pods: `spec.version` if members can change to it now, otherwise their current version.
pub(super) fn target_version(facts: &Facts<'_>) -> String {
    let desired = desired_version(facts);
    match downgrade_target(facts, &desired) {
        Some(etcd_target) if !is_downgraded(facts, etcd_target) => {
            let current = versions::highest_version(facts.observed.versions());
            current.map_or(desired, str::to_owned)
        }
        _ => desired,
    }
}

/// Refuses a `spec.version` that members cannot change to. They keep their current version.
pub(super) fn refuse_version(facts: &Facts<'_>) -> Option<Verdict> {
    let cause = version_obstacle(facts, facts.observed.spec.version.as_deref()?)?;
    let message = format!("{cause}. Nothing is changed until you correct spec.version");
    Some(Verdict::stalled("VersionRefused", message))
}

/// Whether the spec raises the version of existing members.
pub(super) fn is_upgrade(facts: &Facts<'_>) -> bool {
    let current = facts.observed.version();
    facts.cluster_id.is_some()
        && facts
            .observed
            .spec
            .version
            .as_deref()
            .is_some_and(|desired| {
                // The desired version is higher than the current one, and members can change to it.
                versions::highest_version([desired, &current].into_iter()) != Some(&current)
                    && version_obstacle(facts, desired).is_none()
            })
}

/// Why members cannot change from their current versions to `desired`, if they cannot.
fn version_obstacle(facts: &Facts<'_>, desired: &str) -> Option<String> {
    let current_versions: Vec<&str> = facts.observed.versions().collect();
    versions::check(facts.observed.settings.releases, &current_versions, desired).err()
}

/// `spec.version`, even if a downgrade must come first. It is the current version instead if `spec.version` is unset or
/// refused, or if the backup before an upgrade is not complete.
fn desired_version(facts: &Facts<'_>) -> String {
    match &facts.observed.spec.version {
        Some(desired)
            if version_obstacle(facts, desired).is_none()
                && pending_upgrade_backup(facts).is_none() =>
        {
            desired.clone()
        }
        _ => facts.observed.version(),
    }
}

/// The etcd version that the Cairn version `desired` implements, if it is older than that of every member.
fn downgrade_target(facts: &Facts<'_>, desired: &str) -> Option<Number> {
    let etcd_version =
        |version: &str| versions::etcd_version(facts.observed.settings.releases, version);
    let oldest = facts.observed.versions().filter_map(etcd_version).min()?;
    etcd_version(desired).filter(|release| *release < oldest)
}

/// The target of the enabled downgrade, as the leader reports it. The outer `None` means that there is no leader.
fn enabled_downgrade(facts: &Facts<'_>) -> Option<Option<Number>> {
    let leader = facts
        .voter_numbers()
        .find(|number| facts.is_leader(*number))?;
    Some(facts.status_of(leader)?.downgrade_target)
}

/// Whether the cluster is downgraded, so that servers of this etcd version can start.
fn is_downgraded(facts: &Facts<'_>, etcd_target: Number) -> bool {
    let responses = facts
        .numbers_in_member_list()
        .filter_map(|number| facts.status_of(number));
    let mut storage_versions = responses.filter_map(|response| response.storage);
    enabled_downgrade(facts) == Some(Some(etcd_target))
        && storage_versions.all(|storage| storage <= etcd_target)
}

/// Why members are not updated to another version yet.
pub(super) fn version_wait(facts: &Facts<'_>) -> Option<UpdateState> {
    if let Some(reason) = pending_upgrade_backup(facts) {
        return Some(UpdateState::Waits(reason));
    }
    let desired = desired_version(facts);
    let etcd_target = downgrade_target(facts, &desired)
        .filter(|etcd_target| !is_downgraded(facts, *etcd_target))?;
    let voters: Vec<i64> = facts.voter_numbers().collect();
    if let Some(reason) = update_hold_reason(facts, &voters) {
        return Some(UpdateState::Held(reason));
    }
    let unresponsive = facts
        .numbers_in_member_list()
        .find(|number| !facts.is_responding(*number));
    let unresponsive_hint = unresponsive.map(|number| {
        let member = facts.observed.names.member(number);
        format!("; that needs all members, and {member} does not answer")
    });
    let message = format!(
        "members are updated to version {desired} once the cluster is downgraded to etcd {}{}",
        versions::text(etcd_target),
        unresponsive_hint.unwrap_or_default()
    );
    Some(UpdateState::Waits(ConditionReason::new(
        "Updating", message,
    )))
}

/// Enables a downgrade to the desired etcd version, or cancels one that is no longer needed.
pub(super) fn prepare_downgrade(facts: &Facts<'_>) -> Option<Verdict> {
    if !facts.observed.has_quorum() {
        return None;
    }
    let desired = desired_version(facts);
    let enabled_target = enabled_downgrade(facts)?;
    let releases = facts.observed.settings.releases;
    let desired_etcd = versions::etcd_version(releases, &desired)?;
    let voters: Vec<i64> = facts.voter_numbers().collect();
    let (step, message) = match (downgrade_target(facts, &desired), enabled_target) {
        // Cancel a downgrade that the spec no longer needs. One to an etcd version that no Cairn release implements
        // stays, because a user enabled it to migrate to etcd.
        (_, Some(target))
            if target < desired_etcd && releases.iter().any(|release| release.etcd == target) =>
        {
            let message = format!("the cluster stays at etcd {}", versions::text(desired_etcd));
            (Step::Etcd(EtcdStep::Downgrade(None)), message)
        }
        (Some(target), None) if update_hold_reason(facts, &voters).is_none() => {
            let target = versions::text(target);
            let message = format!("downgrading the cluster to etcd {target}");
            (Step::Etcd(EtcdStep::Downgrade(Some(target))), message)
        }
        _ => return None,
    };
    (!is_deferred(facts, step.name())).then(|| Verdict::working(step, "Updating", message))
}
