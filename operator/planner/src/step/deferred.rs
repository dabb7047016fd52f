//! Deferred steps. Steps for Services, NetworkPolicies, certificates, PVCs and pod templates are deferred when they
//! fail: they are retried after a backoff, while repairs and restarts continue. Little else depends on them.

use crate::{
    facts::Facts,
    message::{Reason, remedy::Remedy, stall::Stall},
    step::{SetStep, SharedStep, Step, VolumeStep, WalStep, verdict::Verdict, wait::Awaited},
};

/// The first of these steps that is not deferred.
pub(crate) fn first_not_deferred(
    facts: &Facts<'_>,
    mut steps: impl Iterator<Item = Step>,
) -> Option<Step> {
    steps.find(|step| !is_deferred(facts, &step.key()))
}

/// Whether the step with this key has failed and its backoff is not over.
pub(crate) fn is_deferred(facts: &Facts<'_>, step_key: &str) -> bool {
    let deferred = facts.observed.deferred.get(step_key);
    deferred.is_some_and(|deferred| facts.observed.now < deferred.until)
}

/// How often in a row a step has failed.
pub(crate) fn failure_count(facts: &Facts<'_>, step: &Step) -> usize {
    let deferred = facts.observed.deferred.get(step.key().as_ref());
    deferred.map_or(0, |deferred| {
        usize::try_from(deferred.attempts).unwrap_or(usize::MAX)
    })
}

/// Reports a step that is refused until a user acts. It stays reported during retries.
pub(crate) fn report_refusal(facts: &Facts<'_>, step: &Step) -> Option<Stall> {
    let deferred = facts.observed.deferred.get(step.key().as_ref())?;
    let part_of_spec = match step {
        // The cluster is ready even if backups fail. The condition BackupHealthy reports the refusal.
        Step::Backup(_) => return None,
        Step::Shared(SharedStep::CreateNetworkPolicy | SharedStep::ApplyNetworkPolicy) => {
            Some("spec.networkPolicy")
        }
        Step::Shared(SharedStep::CreateClientService | SharedStep::ApplyClientService) => {
            Some("spec.services.client")
        }
        Step::Relabel(_) => Some("spec.commonLabels and spec.commonAnnotations"),
        Step::Volume(VolumeStep::GrowVolume { .. }) => Some("spec.storage.size"),
        Step::Wal(_, WalStep::Grow(_)) => Some("spec.storage.wal.size"),
        Step::Set(SetStep::CreateSet(_) | SetStep::ReplaceSet { .. }) => Some("spec.pod"),
        _ => None,
    };
    if deferred.refused == Some(Reason::NameConflict) {
        return Some(taken_name(&deferred.message));
    }
    let stall = Stall::new(deferred.refused?, &deferred.message, Remedy::Permit);
    let stall = match part_of_spec {
        Some(part) => stall.in_case("If the spec is the cause", Remedy::correct(part)),
        None => stall,
    };
    Some(stall.note("Everything else continues, and this is retried every few minutes"))
}

/// The verdict that reports a deferred step.
pub(crate) fn report_deferred(facts: &Facts<'_>, step: &Step) -> Option<Verdict> {
    if !is_deferred(facts, &step.key()) {
        return None;
    }
    Some(match report_refusal(facts, step) {
        Some(stall) => stall.into(),
        None => {
            let message = &facts.observed.deferred.get(step.key().as_ref())?.message;
            let message = format!("{message}; retrying soon");
            Verdict::wait(Awaited::of(step)?, Reason::RequestFailed, message)
        }
    })
}

/// The last failure, if a foreign object had the name that the step needed.
pub(crate) fn name_conflict(facts: &Facts<'_>) -> Option<Stall> {
    let failure = facts.observed.failure.as_ref()?;
    (failure.reason == Reason::NameConflict).then(|| taken_name(&failure.message))
}

fn taken_name(cause: &str) -> Stall {
    Stall::new(
        Reason::NameConflict,
        cause,
        Remedy::elsewhere("delete that object"),
    )
    .or(Remedy::Rename)
}
