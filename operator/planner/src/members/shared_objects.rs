//! The objects that all members share: Services, NetworkPolicy and PodDisruptionBudget.

use crate::{
    facts::{Facts, sites::is_standby},
    members::disruption_budget::budget_step,
    message::Reason,
    step::{
        SharedStep, Step,
        deferred::{is_deferred, report_refusal},
        verdict::Verdict,
    },
};

/// Creates or updates the next shared object. The headless Service and the PodDisruptionBudget come first.
pub(crate) fn maintain_shared_objects(facts: &Facts<'_>) -> Option<Verdict> {
    let step = shared_object_steps(facts).find(|step| !is_skipped(facts, step))?;
    let message = "updating Services and PodDisruptionBudget";
    Some(Verdict::working(step, Reason::Arranging, message))
}

/// Whether a failed step is skipped for now. A step for the PodDisruptionBudget is skipped only if the current budget
/// keeps enough pods, or if the request is permanently refused. Otherwise membership changes wait for it.
fn is_skipped(facts: &Facts<'_>, step: &Step) -> bool {
    let keeps_enough_pods = |min_available: i32| {
        facts
            .observed
            .budget
            .as_ref()
            .is_some_and(|budget| budget.min_available >= min_available)
    };
    if !is_deferred(facts, step.name()) {
        return false;
    }
    match step {
        Step::Shared(SharedStep::CreateBudget(min_available))
        | Step::Shared(SharedStep::ApplyBudget(min_available)) => {
            keeps_enough_pods(*min_available) || report_refusal(facts, step).is_some()
        }
        _ => true,
    }
}

/// All steps that are due for the shared objects.
pub(crate) fn shared_object_steps(facts: &Facts<'_>) -> impl Iterator<Item = Step> {
    let steps = [
        peer_service_step(facts),
        budget_step(facts),
        network_policy_step(facts),
        client_service_step(facts),
        facts
            .observed
            .relabel
            .clone()
            .map(|object| Step::Relabel(Box::new(object))),
    ];
    steps.into_iter().flatten()
}

fn peer_service_step(facts: &Facts<'_>) -> Option<Step> {
    let Some(is_up_to_date) = facts.observed.peer_service else {
        return Some(Step::Shared(SharedStep::CreatePeerService));
    };
    (!is_up_to_date).then_some(Step::Shared(SharedStep::ApplyPeerService))
}

fn network_policy_step(facts: &Facts<'_>) -> Option<Step> {
    let is_enabled = facts.observed.spec.network_policy.enabled;
    match &facts.observed.network_policy {
        None if is_enabled => Some(Step::Shared(SharedStep::CreateNetworkPolicy)),
        Some(policy) if !is_enabled => Some(Step::Shared(SharedStep::DeleteNetworkPolicy(
            policy.preconditions.clone(),
        ))),
        Some(policy) if !policy.is_up_to_date => Some(Step::Shared(SharedStep::ApplyNetworkPolicy)),
        _ => None,
    }
}

/// The client Service is created once the cluster has an ID or is a standby, and a member serves.
fn client_service_step(facts: &Facts<'_>) -> Option<Step> {
    let mut members = facts.observed.members.values();
    let is_any_serving =
        members.any(|member| member.stateful_set.as_ref().is_some_and(|set| set.serving));
    match facts.observed.client_service {
        None if is_any_serving && (facts.cluster_id.is_some() || is_standby(facts)) => {
            Some(Step::Shared(SharedStep::CreateClientService))
        }
        Some(is_up_to_date) if !is_up_to_date => Some(Step::Shared(SharedStep::ApplyClientService)),
        _ => None,
    }
}
