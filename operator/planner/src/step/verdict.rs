//! What a rule answers: a step, the reasons for it, and its changes of the status.

use crds::status::Operation;

use crate::{
    message::{ConditionReason, Reason, stall::Stall},
    step::{Step, change::StatusChange, wait::Awaited},
};

/// The decision of a rule, with its reasons.
#[derive(Clone, Debug)]
pub struct Verdict {
    /// The step to execute.
    pub step: Step,
    /// Why a user has to act.
    pub stalled: Option<Stall>,
    /// What is in progress.
    pub working: Option<ConditionReason>,
    /// The changes of the status. Later rules see them.
    pub changes: Vec<StatusChange>,
    /// Whether later rules choose the step.
    pub passes: bool,
}

impl Verdict {
    /// A verdict that executes a step and reports nothing.
    pub(crate) fn without_reason(step: Step) -> Self {
        Self {
            step,
            stalled: None,
            working: None,
            changes: Vec::new(),
            passes: false,
        }
    }

    /// A verdict that executes a step and reports what is in progress.
    pub(crate) fn working(step: Step, reason: Reason, message: impl Into<String>) -> Self {
        Self {
            working: Some(ConditionReason::new(reason, message)),
            ..Self::without_reason(step)
        }
    }

    /// A verdict that waits, and says what for.
    pub(crate) fn wait(awaited: Awaited, reason: Reason, message: impl Into<String>) -> Self {
        Self::working(Step::Wait(awaited), reason, message)
    }

    /// A verdict that leaves the step to later rules.
    pub(crate) fn pass() -> Self {
        Self {
            passes: true,
            ..Self::without_reason(Step::Rest)
        }
    }

    /// Adds a change of the status.
    pub(crate) fn with(mut self, change: impl Into<Option<StatusChange>>) -> Self {
        self.changes.extend(change.into());
        self
    }

    /// Makes this the operation in progress.
    pub(crate) fn in_operation(self, operation: Operation) -> Self {
        self.with(StatusChange::Operation(Some(operation)))
    }

    /// Reports a problem, and keeps the step.
    pub(crate) fn stalled_by(self, stall: impl Into<Option<Stall>>) -> Self {
        Self {
            stalled: stall.into(),
            ..self
        }
    }

    /// Whether the step changes anything.
    pub(crate) fn changes_anything(&self) -> bool {
        !matches!(self.step, Step::Wait(_) | Step::Rest)
    }
}

/// A verdict that does nothing and reports that a user has to act.
impl From<Stall> for Verdict {
    fn from(stall: Stall) -> Self {
        Self::without_reason(Step::Rest).stalled_by(stall)
    }
}
