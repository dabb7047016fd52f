//! A problem that needs a person: its cause, and its remedies.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;

use crate::{
    message::{ConditionReason, Reason, capitalize, remedy::Remedy},
    observed::Observed,
};

/// What the condition Stalled shows. It cannot be built without a remedy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Stall {
    /// The reason of the condition.
    pub reason: Reason,
    /// What has happened.
    pub cause: String,
    parts: Vec<Part>,
}

/// What follows the cause in the message.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Part {
    /// A sentence with a remedy, after the words that say when it applies.
    Sentence(String, Remedy),
    /// An alternative in the same sentence.
    Alternative(Remedy),
    Note(String),
}

impl Stall {
    pub(crate) fn new(reason: Reason, cause: impl Into<String>, remedy: Remedy) -> Self {
        Self::choice(reason, cause, "", remedy)
    }

    /// A stall whose first remedy depends on what the person wants. `case` says when it applies: "To keep the data".
    pub(crate) fn choice(
        reason: Reason,
        cause: impl Into<String>,
        case: &str,
        remedy: Remedy,
    ) -> Self {
        let parts = vec![Part::Sentence(case.to_owned(), remedy)];
        Self {
            reason,
            cause: cause.into(),
            parts,
        }
    }

    /// The stored stall with this reason, whose message has its remedies. It stays while its check is repeated: a
    /// condition that flaps fires no alert.
    pub(crate) fn stored(observed: &Observed, reason: Reason) -> Option<Self> {
        let is_current = |stored: &&Condition| {
            stored.reason == reason && stored.observed_generation == observed.generation
        };
        let stored = observed
            .status
            .condition(crds::status::condition::STALLED)
            .filter(is_current)?;
        Some(Self {
            reason,
            cause: stored.message.clone(),
            parts: Vec::new(),
        })
    }

    /// Adds an alternative to the last remedy.
    pub(crate) fn or(mut self, remedy: impl Into<Option<Remedy>>) -> Self {
        self.parts.extend(remedy.into().map(Part::Alternative));
        self
    }

    /// Adds a remedy for another case.
    pub(crate) fn in_case(mut self, case: &str, remedy: Remedy) -> Self {
        self.parts.push(Part::Sentence(case.to_owned(), remedy));
        self
    }

    /// Adds a sentence that asks for no action.
    pub(crate) fn note(mut self, note: impl Into<String>) -> Self {
        self.parts.push(Part::Note(note.into()));
        self
    }

    /// Appends another problem with its remedies.
    pub(crate) fn also(self, other: Self) -> Self {
        let mut both = self.note(format!("Also, {}", other.cause));
        both.parts.extend(other.parts);
        both
    }

    /// The remedies, in the order of the message.
    pub fn remedies(&self) -> impl Iterator<Item = &Remedy> {
        self.parts.iter().filter_map(|part| match part {
            Part::Sentence(_, remedy) | Part::Alternative(remedy) => Some(remedy),
            Part::Note(_) => None,
        })
    }

    /// The reason and the message for a condition.
    pub(crate) fn describe(&self, observed: &Observed) -> ConditionReason {
        let mut message = self.cause.clone();
        for part in &self.parts {
            message += &match part {
                Part::Sentence(case, remedy) if case.is_empty() => {
                    format!(". {}", capitalize(&remedy.describe(observed)))
                }
                Part::Sentence(case, remedy) => format!(". {case}, {}", remedy.describe(observed)),
                Part::Alternative(remedy) => format!(", or {}", remedy.describe(observed)),
                Part::Note(note) => format!(". {note}"),
            };
        }
        ConditionReason::new(self.reason, message)
    }
}
