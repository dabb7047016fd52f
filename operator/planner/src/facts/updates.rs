//! Which members are outdated, and what holds their update back.

use crds::{EtcdBackup, requests::BackupPhase};
use kube::ResourceExt;

use crate::{
    desired::template::TemplateId,
    facts::{Facts, ownership::moved_from, pods::is_crowded},
    message::{ConditionReason, Reason, remedy::Remedy, stall::Stall},
    versions::{check, highest_version},
};

/// The name of the EtcdBackup that an upgrade needs, and that object if it exists.
pub(crate) fn pre_upgrade_backup<'a>(
    facts: &Facts<'a>,
) -> Option<(String, Option<&'a EtcdBackup>)> {
    let observed = facts.observed;
    observed
        .spec
        .backup
        .as_ref()
        .filter(|backup| backup.before_upgrade && is_upgrade(facts))?;
    let name = format!(
        "{}-before-upgrade-{}",
        observed.names.cluster,
        observed.generation.unwrap_or_default()
    );
    let etcd_backup = observed
        .backups
        .requests
        .iter()
        .find(|etcd_backup| etcd_backup.name_any() == name);
    Some((name, etcd_backup))
}

/// The name and phase of the base backup that must precede an upgrade, while it is not complete.
pub(crate) fn pending_upgrade_backup(facts: &Facts<'_>) -> Option<(String, BackupPhase)> {
    let (name, etcd_backup) = pre_upgrade_backup(facts)?;
    let phase = etcd_backup.map_or(BackupPhase::Pending, EtcdBackup::phase);
    (!matches!(phase, BackupPhase::Completed | BackupPhase::Expired)).then_some((name, phase))
}

/// Whether a pod or pod template was created from an older spec, and so needs a rolling update.
pub(crate) fn needs_update(facts: &Facts<'_>, template: &TemplateId) -> bool {
    let desired = &facts.observed.template;
    // Removing the restart annotation causes no restart.
    let is_restart_due = desired.restart.is_some() && template.restart != desired.restart;
    let names = &facts.observed.names;
    // Changes that come only from a newer operator wait for the next restart or a maintenance window.
    let has_moved = || {
        facts
            .observed
            .members
            .values()
            .any(|member| moved_from(member).is_some())
    };
    let applies_operator_changes_now = template.full_hash != desired.full_hash
        && (facts.observed.maintenance.open == Some(true) || has_moved());
    template.spec_hash != desired.spec_hash
        || is_restart_due
        || applies_operator_changes_now
        || template.tls_mode != names.tls_mode()
}

/// Members whose pod or pod template needs an update.
pub(crate) fn outdated_members(facts: &Facts<'_>) -> Vec<i64> {
    let members = facts.observed.members.iter().filter(|(number, member)| {
        let set = member.stateful_set.as_ref().filter(|set| !set.deleting);
        let pod = member.pod.as_ref().filter(|pod| !pod.deleting);
        let mut templates = set
            .map(|set| &set.template)
            .into_iter()
            .chain(pod.map(|pod| &pod.template));
        !facts.is_removed(**number) && templates.any(|template| needs_update(facts, template))
    });
    members.map(|(number, _)| *number).collect()
}

/// Whether outdated voters keep the membership from changing: their pods leave no node for a new member, or they refuse
/// writes, and so each change of the member list. Their update then cannot wait for that change.
pub(crate) fn is_update_awaited(facts: &Facts<'_>) -> bool {
    // An alarm hides whether a member would refuse them for its settings too. But a restart that has to wait for the
    // others must not hold up their replacement.
    let may_refuse = |number| {
        facts.observed.has_alarm()
            && (facts.voters.len() == 1 || facts.keeps_quorum_without(number))
    };
    let is_refusing_voter =
        |number| facts.is_voter(number) && (facts.refuses_writes(number) || may_refuse(number));
    is_crowded(facts) || outdated_members(facts).into_iter().any(is_refusing_voter)
}

/// Whether the restart annotation requests a restart of one of these members.
fn is_restart_requested(facts: &Facts<'_>, outdated: &[i64]) -> bool {
    let restart_annotation = facts.observed.template.restart.as_ref();
    let mut restart_values_of_pods = outdated
        .iter()
        .filter_map(|number| facts.observed.members.get(number)?.pod.as_ref())
        .map(|pod| pod.template.restart.as_ref());
    restart_annotation.is_some()
        && restart_values_of_pods.any(|applied| applied != restart_annotation)
}

/// Why `spec.update` holds back the update of these members, if it does.
pub(crate) fn update_hold_reason(facts: &Facts<'_>, members: &[i64]) -> Option<ConditionReason> {
    if members.is_empty() {
        return None;
    }
    let update = &facts.observed.spec.update;
    let maintenance = &facts.observed.maintenance;
    let names = facts.names_of(members.iter().copied());
    if update.paused {
        let message = format!("spec.update.paused is true: {names} are not updated");
        return Some(ConditionReason::new(Reason::UpdatePaused, message));
    }
    let waits_for_window = update.only_in_windows
        && !maintenance.is_allowed()
        && !is_restart_requested(facts, members);
    waits_for_window.then(|| {
        let window = maintenance.describe_next();
        let message = format!("the update of {names} waits for {window}");
        ConditionReason::new(Reason::AwaitingWindow, message)
    })
}

/// Why members cannot change to `spec.version`. They keep their current version.
pub(crate) fn version_problem(facts: &Facts<'_>) -> Option<Stall> {
    let cause = version_obstacle(facts, facts.observed.spec.version.as_deref()?)?;
    let stall = Stall::new(
        Reason::VersionRefused,
        cause,
        Remedy::correct("spec.version"),
    );
    Some(stall.note("Nothing is changed until then"))
}

/// Whether the spec raises the version of existing members.
fn is_upgrade(facts: &Facts<'_>) -> bool {
    let current = facts.observed.version();
    facts.cluster_id.is_some()
        && facts
            .observed
            .spec
            .version
            .as_deref()
            .is_some_and(|desired| {
                // The desired version is higher than the current one, and members can change to it.
                highest_version([desired, &current].into_iter()) != Some(&current)
                    && version_obstacle(facts, desired).is_none()
            })
}

/// Why members cannot change from their current versions to `desired`, if they cannot.
pub(crate) fn version_obstacle(facts: &Facts<'_>, desired: &str) -> Option<String> {
    let current_versions: Vec<&str> = facts.observed.versions().collect();
    check(facts.observed.settings.releases, &current_versions, desired).err()
}
