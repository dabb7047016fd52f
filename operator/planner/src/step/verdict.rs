//! What a rule answers: a step, and the reasons for it.

use crate::{
    message::{ConditionReason, Reason},
    step::Step,
};

/// The decision of a rule, with its reasons.
#[derive(Clone, Debug)]
pub struct Verdict {
    /// The step to execute.
    pub step: Step,
    /// Why a user has to act.
    pub stalled: Option<ConditionReason>,
    /// What is in progress.
    pub working: Option<ConditionReason>,
}

impl Verdict {
    /// A verdict that does nothing and reports that a user has to act.
    pub(crate) fn stalled(reason: Reason, message: impl Into<String>) -> Self {
        Self {
            step: Step::Rest,
            stalled: Some(ConditionReason::new(reason, message)),
            working: None,
        }
    }

    /// A verdict that executes a step and reports nothing.
    pub(crate) fn without_reason(step: Step) -> Self {
        Self {
            step,
            stalled: None,
            working: None,
        }
    }

    /// Whether the step changes anything.
    pub(crate) fn changes_anything(&self) -> bool {
        !matches!(self.step, Step::Wait | Step::Rest)
    }

    /// A verdict that executes a step and reports what is in progress.
    pub(crate) fn working(step: Step, reason: Reason, message: impl Into<String>) -> Self {
        Self {
            step,
            stalled: None,
            working: Some(ConditionReason::new(reason, message)),
        }
    }
}

impl From<ConditionReason> for Verdict {
    fn from(problem: ConditionReason) -> Self {
        Self::stalled(problem.reason, problem.message)
    }
}
