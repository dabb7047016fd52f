//! Deferred steps. Steps for Services, NetworkPolicies, certificates, PVCs and pod templates are deferred when they
//! fail: they are retried after a backoff, while repairs and restarts continue. Little else depends on them.

use crate::message::ConditionReason;

use super::{
    Facts, SetStep, SharedStep, Step, Verdict, VolumeStep, WalStep, certificates,
    member_objects::missing_stateful_set_steps,
    retention::expired_volume_steps,
    shared_objects::shared_object_steps,
    storage::{retention_steps, volume_steps},
};

/// The first of these steps that is not deferred.
pub(super) fn first_not_deferred(
    facts: &Facts<'_>,
    mut steps: impl Iterator<Item = Step>,
) -> Option<Step> {
    steps.find(|step| !is_deferred(facts, &step.key()))
}

/// Whether the step with this key has failed and its backoff is not over.
pub(super) fn is_deferred(facts: &Facts<'_>, step_key: &str) -> bool {
    let deferred = facts.observed.deferred.get(step_key);
    deferred.is_some_and(|deferred| facts.observed.now < deferred.until)
}

/// How often in a row a step has failed.
pub(super) fn failure_count(facts: &Facts<'_>, step: &Step) -> usize {
    let deferred = facts.observed.deferred.get(step.key().as_ref());
    deferred.map_or(0, |deferred| {
        usize::try_from(deferred.attempts).unwrap_or(usize::MAX)
    })
}

/// Reports a step that is refused until a user acts. It stays reported during retries.
pub(super) fn report_refusal(facts: &Facts<'_>, step: &Step) -> Option<ConditionReason> {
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

/// Reports a refused step for certificates, whichever rule decided.
pub(super) fn certificate_refusal(facts: &Facts<'_>) -> Option<ConditionReason> {
    let mut due = certificates::due_steps(facts).map(Step::Certificates);
    due.find_map(|step| report_refusal(facts, &step))
}

/// Reports a refused step that would keep a PVC from being deleted with the cluster.
pub(super) fn retention_refusal(facts: &Facts<'_>) -> Option<ConditionReason> {
    retention_steps(facts).find_map(|step| report_refusal(facts, &step))
}

/// The verdict that reports a deferred step.
pub(super) fn report_deferred(facts: &Facts<'_>, step: &Step) -> Option<Verdict> {
    if !is_deferred(facts, &step.key()) {
        return None;
    }
    Some(match report_refusal(facts, step) {
        Some(cause) => Verdict::stalled(cause.reason, cause.message),
        None => {
            let message = &facts.observed.deferred.get(step.key().as_ref())?.message;
            let message = format!("{message}; retrying soon");
            Verdict::working(Step::Wait, "RequestFailed", message)
        }
    })
}

/// Reports deferred steps when nothing else is due.
pub(super) fn report_failed_requests(facts: &Facts<'_>) -> Option<Verdict> {
    // A StatefulSet that cannot be recreated is reported even without a quorum, because it may be the cause.
    let missing_set_verdict =
        missing_stateful_set_steps(facts, None).find_map(|step| report_deferred(facts, &step));
    missing_set_verdict.or_else(|| {
        if !facts.observed.has_quorum() {
            return None;
        }
        let unused_secret = certificates::delete_unused(facts).map(Step::Certificates);
        let cleanup = expired_volume_steps(facts).chain(unused_secret);
        let mut steps = shared_object_steps(facts)
            .chain(volume_steps(facts))
            .chain(cleanup);
        steps.find_map(|step| report_deferred(facts, &step))
    })
}
