//! Deferred steps. Steps for Services, NetworkPolicies, certificates, PVCs and pod templates are deferred when they
//! fail: they are retried after a backoff, while repairs and restarts continue. Little else depends on them.

use crate::{
    facts::Facts,
    message::{ConditionReason, Reason},
    step::{SetStep, SharedStep, Step, VolumeStep, WalStep, verdict::Verdict},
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
pub(crate) fn report_refusal(facts: &Facts<'_>, step: &Step) -> Option<ConditionReason> {
    let deferred = facts.observed.deferred.get(step.key().as_ref())?;
    let remedy = match step {
        // The cluster is ready even if backups fail. The condition BackupHealthy reports the refusal.
        Step::Backup(_) => return None,
        Step::Shared(SharedStep::CreateNetworkPolicy)
        | Step::Shared(SharedStep::ApplyNetworkPolicy) => "Correct spec.networkPolicy",
        Step::Shared(SharedStep::CreateClientService)
        | Step::Shared(SharedStep::ApplyClientService) => {
            "Correct spec.services.client, or revert manual changes to the Service"
        }
        Step::Relabel(_) => "Correct spec.commonLabels and spec.commonAnnotations",
        Step::Shared(SharedStep::ApplyPeerService) => "Revert manual changes to the Service",
        Step::Volume(VolumeStep::GrowVolume { .. }) => {
            "Allow volume expansion in the StorageClass, or revert spec.storage.size"
        }
        Step::Wal(_, WalStep::Grow(_)) => {
            "Allow volume expansion in the StorageClass, or revert spec.storage.wal.size"
        }
        Step::Set(SetStep::CreateSet(_)) | Step::Set(SetStep::ReplaceSet { .. }) => {
            "Correct spec.pod, or grant the operator's service account this permission"
        }
        _ => "Grant the operator's service account this permission",
    };
    let message = format!(
        "{}. {remedy}. Everything else continues, and this is retried every few minutes",
        deferred.message
    );
    Some(ConditionReason::new(deferred.refused?, message))
}

/// The verdict that reports a deferred step.
pub(crate) fn report_deferred(facts: &Facts<'_>, step: &Step) -> Option<Verdict> {
    if !is_deferred(facts, &step.key()) {
        return None;
    }
    Some(match report_refusal(facts, step) {
        Some(cause) => Verdict::stalled(cause.reason, cause.message),
        None => {
            let message = &facts.observed.deferred.get(step.key().as_ref())?.message;
            let message = format!("{message}; retrying soon");
            Verdict::working(Step::Wait, Reason::RequestFailed, message)
        }
    })
}
