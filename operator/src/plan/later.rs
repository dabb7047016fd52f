//! What hardly anything else rests on: who reaches the members, their certificates, what becomes of their
//! claims, and what their pods are made from. Such a step that fails is put off, so that members are repaired
//! and restarted meanwhile, and tried again some time later.

use super::{
    Because, Facts, Step, Verdict, certificates,
    frame::around,
    leave::disused,
    storage::{claims, endangered},
    upkeep::missing_sets,
};

/// The first of these steps that is not put off.
pub(super) fn first(facts: &Facts<'_>, mut steps: impl Iterator<Item = Step>) -> Option<Step> {
    steps.find(|step| !is_put_off(facts, &step.key()))
}

/// Whether the step of this key has failed, and its time has not come again.
pub(super) fn is_put_off(facts: &Facts<'_>, step: &str) -> bool {
    let put_off = facts.seen.put_off.get(step);
    put_off.is_some_and(|put_off| facts.seen.now < put_off.until)
}

/// How often in a row a step has failed.
pub(super) fn failures(facts: &Facts<'_>, step: &Step) -> usize {
    let put_off = facts.seen.put_off.get(step.key().as_ref());
    put_off.map_or(0, |put_off| {
        usize::try_from(put_off.attempts).unwrap_or(usize::MAX)
    })
}

/// Why somebody has to act before a step can be done: it was refused for good. That holds also while it
/// is tried again.
pub(super) fn refusal(facts: &Facts<'_>, step: &Step) -> Option<Because> {
    let put_off = facts.seen.put_off.get(step.key().as_ref())?;
    let what = match step {
        // The cluster is ready without backups. BackupHealthy reports it.
        Step::Backup(_) => return None,
        Step::CreateNetworkPolicy | Step::ApplyNetworkPolicy => "Correct spec.networkPolicy",
        Step::CreateClientService | Step::ApplyClientService => {
            "Correct spec.services.client, or revert manual changes to the Service"
        }
        Step::ApplyPeerService => "Revert manual changes to the Service",
        Step::GrowVolume { .. } => {
            "Allow volume expansion in the StorageClass, or revert spec.storage.size"
        }
        Step::CreateSet(_) | Step::ReplaceSet { .. } => {
            "Correct spec.pod, or grant the operator's service account this permission"
        }
        _ => "Grant the operator's service account this permission",
    };
    let message = format!(
        "{}. {what}. Everything else continues, and this is retried every few minutes",
        put_off.message
    );
    Some(Because::new(put_off.refused?, message))
}

/// The same of certificates, whatever else is done meanwhile.
pub(super) fn uncertified(facts: &Facts<'_>) -> Option<Because> {
    let mut due = certificates::due(facts).map(Step::Certificates);
    due.find_map(|step| refusal(facts, &step))
}

/// The same of claims that the spec keeps, and that would be deleted with the cluster.
pub(super) fn unkept(facts: &Facts<'_>) -> Option<Because> {
    endangered(facts).find_map(|step| refusal(facts, &step))
}

/// What is told of a step that is put off.
pub(super) fn told(facts: &Facts<'_>, step: &Step) -> Option<Verdict> {
    if !is_put_off(facts, &step.key()) {
        return None;
    }
    Some(match refusal(facts, step) {
        Some(because) => Verdict::stalled(because.reason, because.message),
        None => {
            let message = &facts.seen.put_off.get(step.key().as_ref())?.message;
            let message = format!("{message}; retrying soon");
            Verdict::working(Step::Wait, "RequestFailed", message)
        }
    })
}

/// Says what is put off, when nothing else is to be done.
pub(super) fn report_failed_requests(facts: &Facts<'_>) -> Option<Verdict> {
    // It may be why there is no quorum.
    let set = missing_sets(facts, None).find_map(|step| told(facts, &step));
    set.or_else(|| {
        facts.seen.list.as_ref()?;
        let needless = certificates::needless(facts).map(Step::Certificates);
        let left = disused(facts).chain(needless);
        let mut steps = around(facts).chain(claims(facts)).chain(left);
        steps.find_map(|step| told(facts, &step))
    })
}
