//! The objects that all members share: Services, NetworkPolicy and PodDisruptionBudget.

use super::{Facts, Step, Verdict, deferred, disruption_budget::budget_step};

/// Creates or updates the shared objects, the headless Service and the PodDisruptionBudget first.
pub(super) fn maintain_shared_objects(facts: &Facts<'_>) -> Option<Verdict> {
    let step = shared_object_steps(facts).find(|step| !is_skipped(facts, step))?;
    let message = "updating Services and PodDisruptionBudget";
    Some(Verdict::working(step, "Arranging", message))
}

/// Whether a failed step is skipped for now. A step for the PodDisruptionBudget is skipped only if the current budget
/// keeps enough pods, or if the request is permanently refused. Otherwise membership changes wait for it.
fn is_skipped(facts: &Facts<'_>, step: &Step) -> bool {
    let enough = |min_available: i32| {
        facts
            .observed
            .budget
            .as_ref()
            .is_some_and(|budget| budget.min_available >= min_available)
    };
    let deferred = deferred::is_deferred(facts, step.name());
    deferred
        && match step {
            Step::CreateBudget(min_available) | Step::ApplyBudget(min_available) => {
                enough(*min_available) || deferred::report_refusal(facts, step).is_some()
            }
            _ => true,
        }
}

/// All steps that are due for the shared objects.
pub(super) fn shared_object_steps(facts: &Facts<'_>) -> impl Iterator<Item = Step> {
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
    match facts.observed.peer_service {
        None => Some(Step::CreatePeerService),
        Some(false) => Some(Step::ApplyPeerService),
        Some(true) => None,
    }
}

fn network_policy_step(facts: &Facts<'_>) -> Option<Step> {
    let is_enabled = facts.observed.spec.network_policy.enabled;
    match &facts.observed.network_policy {
        None if is_enabled => Some(Step::CreateNetworkPolicy),
        Some(policy) if !is_enabled => {
            Some(Step::DeleteNetworkPolicy(policy.preconditions.clone()))
        }
        Some(policy) if !policy.is_up_to_date => Some(Step::ApplyNetworkPolicy),
        _ => None,
    }
}

fn client_service_step(facts: &Facts<'_>) -> Option<Step> {
    let mut sets = facts.observed.members.values();
    let serving = sets.any(|member| member.set.as_ref().is_some_and(|set| set.serving));
    match facts.observed.client_service {
        None if serving && facts.cluster_id.is_some() => Some(Step::CreateClientService),
        Some(false) => Some(Step::ApplyClientService),
        _ => None,
    }
}
