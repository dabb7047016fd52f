//! The server version of the members: upgrades and downgrades.
//!
//! A cluster accepts a server of an older etcd version only after a downgrade to that version is enabled and all
//! databases have its storage version. So the downgrade comes first, and members keep their version until then.

use crds::requests::BackupPhase;

use crate::{
    facts::{
        Facts,
        updates::{pending_upgrade_backup, update_hold_reason, version_obstacle, version_problem},
    },
    message::{ConditionReason, Reason, remedy::Remedy, stall::Stall},
    rollout::state::UpdateState,
    step::{EtcdStep, Step, deferred::is_deferred, verdict::Verdict, wait::Awaited},
    versions::{Number, etcd_version, highest_version, text},
};

/// The version for new pods: `spec.version` if members can change to it now, otherwise their current version.
pub(crate) fn target_version(facts: &Facts<'_>) -> String {
    let desired = desired_version(facts);
    match downgrade_target(facts, &desired) {
        Some(etcd_target) if !is_downgraded(facts, etcd_target) => {
            let current = highest_version(facts.observed.versions());
            current.map_or(desired, str::to_owned)
        }
        _ => desired,
    }
}

/// Holds up all that would create a pod, while `spec.version` is refused.
pub(crate) fn refuse_version(facts: &Facts<'_>) -> Option<Verdict> {
    version_problem(facts).map(Verdict::from)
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
    let etcd_version = |version: &str| etcd_version(facts.observed.settings.releases, version);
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
pub(crate) fn version_wait(facts: &Facts<'_>) -> Option<UpdateState> {
    if let Some((name, phase)) = pending_upgrade_backup(facts) {
        let cause = format!("the upgrade waits for the EtcdBackup {name}");
        if phase != BackupPhase::Failed {
            return Some(UpdateState::Waits(
                Awaited::Backup,
                ConditionReason::new(Reason::AwaitingBackup, cause),
            ));
        }
        let retry = Remedy::Delete(format!("etcdbackup {name}"));
        let stall = Stall::choice(
            Reason::AwaitingBackup,
            format!("{cause}, which failed"),
            "To retry",
            retry,
        );
        return Some(UpdateState::Halted(stall.in_case(
            "To go on without it",
            Remedy::set("spec.backup.beforeUpgrade", false),
        )));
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
        text(etcd_target),
        unresponsive_hint.unwrap_or_default()
    );
    Some(UpdateState::Waits(
        Awaited::Members,
        ConditionReason::new(Reason::Updating, message),
    ))
}

/// Enables a downgrade to the desired etcd version, or cancels one that is no longer needed.
pub(crate) fn prepare_downgrade(facts: &Facts<'_>) -> Option<Verdict> {
    if !facts.observed.has_quorum() {
        return None;
    }
    let desired = desired_version(facts);
    let enabled_target = enabled_downgrade(facts)?;
    let releases = facts.observed.settings.releases;
    let desired_etcd = etcd_version(releases, &desired)?;
    let voters: Vec<i64> = facts.voter_numbers().collect();
    let (step, message) = match (downgrade_target(facts, &desired), enabled_target) {
        // Cancel a downgrade that the spec no longer needs. One to an etcd version that no Cairn release implements
        // stays, because a user enabled it to migrate to etcd.
        (_, Some(target))
            if target < desired_etcd && releases.iter().any(|release| release.etcd == target) =>
        {
            let message = format!("the cluster stays at etcd {}", text(desired_etcd));
            (Step::Etcd(EtcdStep::Downgrade(None)), message)
        }
        (Some(target), None) if update_hold_reason(facts, &voters).is_none() => {
            let target = text(target);
            let message = format!("downgrading the cluster to etcd {target}");
            (Step::Etcd(EtcdStep::Downgrade(Some(target))), message)
        }
        _ => return None,
    };
    (!is_deferred(facts, step.name())).then(|| Verdict::working(step, Reason::Updating, message))
}

/// Refuses an unsupported version before the first member of a cluster is created.
pub(crate) fn refuse_first_version(facts: &Facts<'_>) -> Option<Verdict> {
    refuse_version(facts).filter(|_| facts.observed.members.is_empty())
}
