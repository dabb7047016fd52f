//! The planner: a pure and total function from the observed state to the next step.
//! It combines the subjects, which know nothing of each other, in the one order of [`rules::RULES`]. Each rule has a
//! truth table in `tests/planner/rules.rs`.
//!
//! Three laws hold for all rules, each at one place:
//!
//! - The last copy stays: `safety.rs` checks each step.
//! - Green needs a fresh proof: `facts/proof.rs`.
//! - Each wait has a deadline and a remedy: `step/wait.rs`.
//!
//! Invariants:
//!
//! - The status is written before a step that depends on it. An operation is stored before its first step runs, and the
//!   cluster ID is stored before any member's bootstrap record (the ConfigMap that says how it starts) says `run`.
//! - A bootstrap record says `new` only while this EtcdCluster cannot have an etcd cluster yet, and `join` only for a
//!   member that has not started.
//! - A member is removed from etcd's member list before any of its objects is deleted. Its PVC is deleted last,
//!   according to `spec.storage.retain`.

mod combined;
pub mod deadline;
pub mod rules;

use std::borrow::Cow;

use crds::EtcdClusterStatus;

use self::{
    deadline::{Wait, check_deadline},
    rules::{AT_REST, RULES},
};
use crate::{
    certificates::status::tls_status,
    facts::{Facts, held::record_applied_settings},
    message::{Reason, stall::Stall},
    observed::Observed,
    ownership::conflicts::is_tls_mode_known,
    recovery::request::record_recovery_state,
    rollout::{state::record_halt, version::target_version},
    safety,
    sites::roles::record_role,
    status::write_status,
    step::{Step, deferred::report_refusal, verdict::Verdict},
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
    /// What the step waits for, until it is done.
    pub wait: Option<Wait>,
    /// What the condition Stalled shows.
    pub stall: Option<Stall>,
}

/// Computes the next step and the status from the observed state.
pub fn plan(observed: &Observed) -> Plan {
    let mut facts = Facts::of(observed);
    facts.status = Cow::Owned(with_known_state(&facts));
    let (rule, mut verdict) = decide(&mut facts);
    let (wait, overdue) = check_deadline(&facts, &verdict).unzip();
    verdict.stalled = verdict.stalled.or(overdue.flatten());

    let mut status = facts.status.clone().into_owned();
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
        wait,
        stall: verdict.stalled,
    }
}

/// Goes through the rules. The first step wins, and so does the first stall. A wait that a rule has passed on is the
/// verdict if no later rule has one.
fn decide(facts: &mut Facts<'_>) -> (&'static str, Verdict) {
    let role = facts.observed.site_role();
    let (mut chosen, mut passed_wait, mut stalls) = (None, None, Vec::new());
    for rule in RULES.iter().filter(|rule| rule.serves(role)) {
        if chosen.is_some() && !rule.only_reports() {
            continue;
        }
        let Some(verdict) = rule.decide(facts) else {
            continue;
        };
        let mut verdict = rule.hold_or_pass(safety::check(facts, verdict));
        for change in verdict.changes.drain(..) {
            change.apply(facts.status.to_mut());
        }
        stalls.extend(verdict.stalled.take());
        if !verdict.passes {
            stalls.extend(report_refusal(facts, &verdict.step));
            chosen = Some((rule.name, verdict));
        } else if verdict.step != Step::Rest {
            passed_wait.get_or_insert((rule.name, verdict));
        }
    }

    let mut stalls = stalls.into_iter();
    let stall = stalls.next().map(|first| match stalls.next() {
        // That problem ends only after others, whose remedy may be the very restart that it warns of.
        Some(next) if first.reason == Reason::VolumesTerminating => first.also(next),
        _ => first,
    });
    let (rule, verdict) = chosen.or(passed_wait).unwrap_or((AT_REST, Verdict::pass()));
    (rule, verdict.stalled_by(stall))
}

/// The stored status, with the facts that later reconciliations may no longer be able to observe.
fn with_known_state(facts: &Facts<'_>) -> EtcdClusterStatus {
    let observed = facts.observed;
    let mut status = observed.status.clone();
    // Members that are adopted later keep their version and their resource requests.
    if status.version.is_some() || is_tls_mode_known(facts) {
        status.version = Some(target_version(facts));
    }
    status.cluster_id.clone_from(&facts.cluster_id);
    if status.tls.is_some() || is_tls_mode_known(facts) {
        status.tls = Some(tls_status(facts));
    }
    record_recovery_state(facts, &mut status);
    record_halt(facts, &mut status);
    record_applied_settings(facts, &mut status);
    record_role(facts, &mut status);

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
    status
}
