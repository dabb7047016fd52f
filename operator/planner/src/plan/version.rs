//! The server version of the members: upgrades and downgrades.
//!
//! A cluster accepts a server of an older etcd version only after a downgrade to that version is enabled and all
//! databases have its storage version. So the downgrade comes first, and members keep their version until then.

use crate::{
    message::ConditionReason,
    versions::{self, Number},
};

use super::{
    Facts, Step, Verdict,
    backup::awaited_base,
    deferred::is_deferred,
    roll::{UpdateState, hold_reason},
};

/// The version for new pods: `spec.version` if members can change to it now, otherwise their current version.
pub(super) fn target_version(facts: &Facts<'_>) -> String {
    let desired = desired_version(facts);
    match downgrade_target(facts, &desired) {
        Some(release) if !is_downgraded(facts, release) => {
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
                versions::highest_version([desired, &current].into_iter()) != Some(&current)
                    && version_obstacle(facts, desired).is_none()
            })
}

fn version_obstacle(facts: &Facts<'_>, desired: &str) -> Option<String> {
    let from: Vec<&str> = facts.observed.versions().collect();
    versions::check(facts.observed.settings.releases, &from, desired).err()
}

/// The desired version, even if the cluster must be downgraded first.
fn desired_version(facts: &Facts<'_>) -> String {
    match &facts.observed.spec.version {
        Some(desired)
            if version_obstacle(facts, desired).is_none() && awaited_base(facts).is_none() =>
        {
            desired.clone()
        }
        _ => facts.observed.version(),
    }
}

/// The etcd version of `wanted`, if it is older than that of every member.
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
fn is_downgraded(facts: &Facts<'_>, release: Number) -> bool {
    let answers = facts
        .listed_numbers()
        .filter_map(|number| facts.status_of(number));
    let mut versions = answers.filter_map(|response| response.storage);
    enabled_downgrade(facts) == Some(Some(release)) && versions.all(|storage| storage <= release)
}

/// Why members are not updated to another version yet.
pub(super) fn version_wait(facts: &Facts<'_>) -> Option<UpdateState> {
    if let Some(reason) = awaited_base(facts) {
        return Some(UpdateState::Waits(reason));
    }
    let desired = desired_version(facts);
    let release =
        downgrade_target(facts, &desired).filter(|release| !is_downgraded(facts, *release))?;
    let voters: Vec<i64> = facts.voter_numbers().collect();
    if let Some(reason) = hold_reason(facts, &voters) {
        return Some(UpdateState::Held(reason));
    }
    let silent = facts
        .listed_numbers()
        .find(|number| !facts.is_responding(*number));
    let missing = silent.map(|number| {
        let member = facts.observed.names.member(number);
        format!("; that needs all members, and {member} does not answer")
    });
    let message = format!(
        "members are updated to version {desired} once the cluster is downgraded to etcd {}{}",
        versions::text(release),
        missing.unwrap_or_default()
    );
    Some(UpdateState::Waits(ConditionReason::new(
        "Updating", message,
    )))
}

/// Enables a downgrade to the desired etcd version, or cancels one that is no longer needed.
pub(super) fn prepare_downgrade(facts: &Facts<'_>) -> Option<Verdict> {
    facts.observed.member_list.as_ref()?;
    let desired = desired_version(facts);
    let enabled = enabled_downgrade(facts)?;
    let releases = facts.observed.settings.releases;
    let desired_release = versions::etcd_version(releases, &desired)?;
    let voters: Vec<i64> = facts.voter_numbers().collect();
    let (step, message) = match (downgrade_target(facts, &desired), enabled) {
        // A downgrade to an etcd version that no Cairn release has is not cancelled: a user enabled it to migrate to
        // etcd.
        (_, Some(to))
            if to < desired_release && releases.iter().any(|release| release.etcd == to) =>
        {
            let message = format!(
                "the cluster stays at etcd {}",
                versions::text(desired_release)
            );
            (Step::Downgrade(None), message)
        }
        (Some(to), None) if hold_reason(facts, &voters).is_none() => {
            let to = versions::text(to);
            let message = format!("downgrading the cluster to etcd {to}");
            (Step::Downgrade(Some(to)), message)
        }
        _ => return None,
    };
    (!is_deferred(facts, step.name())).then(|| Verdict::working(step, "Updating", message))
}
