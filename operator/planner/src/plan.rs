//! The planner: a pure and total function from the observed state to the next step.
//! It combines the subjects, which know nothing of each other. [`rules::RULES`] chooses the step, `safety.rs` may hold
//! it back, and `problems.rs` finds what needs a user. Each rule has a truth table in `tests/planner/rules.rs`.
//!
//! Invariants:
//!
//! - The status is written before a step that depends on it. An operation is stored before its first step runs, and the
//!   cluster ID is stored before any member's bootstrap record (the ConfigMap that says how it starts) says `run`.
//! - A bootstrap record says `new` only while this EtcdCluster cannot have an etcd cluster yet, and `join` only for a
//!   member that has not started.
//! - A member is removed from etcd's member list before any of its objects is deleted. Its PVC is deleted last,
//!   according to `spec.storage.retain`.

mod problems;
pub mod rules;
mod standby;

use crds::EtcdClusterStatus;

use self::rules::decide;
use crate::{
    certificates::status::tls_status,
    facts::{Facts, held::record_applied_settings},
    observed::Observed,
    ownership::conflicts::is_tls_mode_known,
    recovery::request::record_recovery_state,
    rollout::{state::record_halt, version::target_version},
    safety,
    sites::roles::record_role,
    status::write_status,
    step::Step,
};

/// The next step and the status to report.
#[derive(Clone, Debug, PartialEq)]
pub struct Plan {
    /// The desired status. If it differs from the observed status, it is written and the step is not executed yet.
    pub status: EtcdClusterStatus,
    /// The step to execute once the status is up to date.
    pub step: Step,
    /// The name of the rule that decided.
    pub rule: &'static str,
}

/// Computes the next step and the status from the observed state.
pub fn plan(observed: &Observed) -> Plan {
    let facts = Facts::of(observed);
    let mut status = observed.status.clone();
    record_known_state(&facts, &mut status);
    let (rule, verdict) = decide(&facts, &mut status);
    let mut verdict = safety::check(&facts, verdict);
    verdict.stalled = problems::most_urgent(&facts, &status, &verdict);

    if let Some(operation) = &mut status.operation {
        operation.step = verdict.step.name().to_owned();
        let failed_attempts = match &observed.failure {
            Some(failure) if failure.step == operation.step => failure.attempts,
            _ => 0,
        };
        operation.attempt = 1 + failed_attempts;
    }

    write_status(&facts, &verdict, &mut status);
    Plan {
        status,
        step: verdict.step,
        rule,
    }
}

/// Stores in the status the facts that later reconciliations may no longer be able to observe.
fn record_known_state(facts: &Facts<'_>, status: &mut EtcdClusterStatus) {
    let observed = facts.observed;
    // Members that are adopted later keep their version and their resource requests.
    if status.version.is_some() || is_tls_mode_known(facts) {
        status.version = Some(target_version(facts));
    }
    status.cluster_id.clone_from(&facts.cluster_id);
    if status.tls.is_some() || is_tls_mode_known(facts) {
        status.tls = Some(tls_status(facts));
    }
    record_recovery_state(facts, status);
    record_halt(facts, status);
    record_applied_settings(facts, status);
    record_role(facts, status);

    // Member numbers are never reused, so the next one is above every number that is in use or retired.
    let staged_member = observed
        .backups
        .staged
        .as_ref()
        .map(|staged| &staged.member);
    let used_numbers = observed
        .members
        .keys()
        .chain(observed.retired.keys())
        .chain(staged_member);
    let highest = used_numbers
        .copied()
        .chain(facts.numbers_in_member_list())
        .max();
    let next_number = highest.map_or(0, |highest| highest.saturating_add(1));
    status.next_member = status.next_member.max(next_number);
}
