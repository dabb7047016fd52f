//! The one check of each step, whichever subject chose it: the last copy of any data stays, and so does the quorum.
//!
//! A subject that has several candidates asks [`allows`] first, so that one member does not hold up the others.

mod copies;
mod quorum;

use self::{copies::last_copy, quorum::harm_to_quorum};
use crate::{
    facts::Facts,
    message::{ConditionReason, Reason},
    step::{Step, verdict::Verdict, wait::Awaited},
};

/// Why a step must wait.
struct Objection {
    message: String,
    awaited: Awaited,
}

/// Turns a step that would do harm into a wait.
pub(crate) fn check(facts: &Facts<'_>, verdict: Verdict) -> Verdict {
    let Some(Objection { message, awaited }) = objection(facts, &verdict.step) else {
        return verdict;
    };
    let reason = verdict
        .working
        .map_or(Reason::Arranging, |work| work.reason);
    Verdict {
        step: Step::Wait(awaited),
        working: Some(ConditionReason::new(reason, message)),
        ..verdict
    }
}

pub(crate) fn allows(facts: &Facts<'_>, step: &Step) -> bool {
    objection(facts, step).is_none()
}

fn objection(facts: &Facts<'_>, step: &Step) -> Option<Objection> {
    let loss = last_copy(facts, step).map(|message| Objection {
        message,
        awaited: Awaited::OtherCopy,
    });
    loss.or_else(|| {
        let (number, harm) = harm_to_quorum(facts, step)?;
        let message = format!(
            "{} stays as it is: {harm}",
            facts.observed.names.member(number)
        );
        Some(Objection {
            message,
            awaited: Awaited::Members,
        })
    })
}
