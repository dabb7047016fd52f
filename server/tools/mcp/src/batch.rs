//! Collects the events of a watch into one answer. An answer has only whole revisions: the caller continues with the
//! next revision, and would miss the rest of a split one.

use proto::mvccpb::{Event, event::EventType};
use schemars::JsonSchema;
use serde::Serialize;

use crate::{
    entry::{Entry, json_bytes},
    error::{Error, Result},
    limits::MAX_ANSWER_BYTES,
};

/// A change of one key.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub(crate) struct KeyChange {
    #[serde(flatten)]
    pub entry: Entry,
    /// Whether the key was deleted, was released or has expired.
    pub deleted: bool,
}

/// The changes that have been collected for one answer of the tool `wait`.
pub(crate) struct Batch {
    /// The length of the key prefix that callers do not see.
    hidden_prefix_len: usize,
    /// All changes up to this revision are in `changes`, or were reported earlier.
    pub revision: i64,
    pub changes: Vec<KeyChange>,
    /// The size of `changes` as JSON.
    bytes: usize,
    /// Whether a revision did not fit. Later events are ignored.
    pub is_full: bool,
    open_revision: OpenRevision,
}

/// The revision whose events are still arriving.
#[derive(Default)]
struct OpenRevision {
    revision: i64,
    /// The changes with their values.
    with_values: SizedChanges,
    /// The same changes without values.
    without_values: SizedChanges,
}

/// Changes and their size as JSON.
#[derive(Default)]
struct SizedChanges {
    changes: Vec<KeyChange>,
    bytes: usize,
}

impl SizedChanges {
    /// Builds and adds a change, unless the size already exceeds the limit of an answer.
    fn push(&mut self, build_change: impl FnOnce() -> KeyChange) {
        if self.bytes <= MAX_ANSWER_BYTES {
            let changed = build_change();
            self.bytes += json_bytes(&changed);
            self.changes.push(changed);
        }
    }
}

impl Batch {
    pub fn new(after_revision: i64, hidden_prefix_len: usize) -> Self {
        Self {
            hidden_prefix_len,
            revision: after_revision,
            changes: Vec::new(),
            bytes: 0,
            is_full: false,
            open_revision: OpenRevision::default(),
        }
    }

    /// Adds the next event of a stream.
    pub fn push(&mut self, event: &Event) -> Result<()> {
        let Some(kv) = &event.kv else {
            return Ok(());
        };
        if kv.mod_revision != self.open_revision.revision {
            self.close_revision()?;
        }
        if self.is_full || kv.mod_revision <= self.revision {
            return Ok(());
        }

        // Keep the change in both forms: only the end of the revision shows whether its values fit in the answer.
        let deleted = event.r#type() == EventType::Delete;
        let without_values = || {
            let mut entry = Entry::without_value(kv, self.hidden_prefix_len);
            entry.omitted_bytes = (!deleted).then_some(kv.value.len());
            KeyChange { entry, deleted }
        };
        self.open_revision.revision = kv.mod_revision;
        self.open_revision.without_values.push(without_values);
        self.open_revision.with_values.push(|| {
            if deleted {
                return without_values();
            }
            let entry = Entry::new(kv, self.hidden_prefix_len);
            KeyChange { entry, deleted }
        });
        Ok(())
    }

    /// Ends the open revision, and adds its changes to the answer if they fit.
    ///
    /// # Errors
    /// The keys of this revision alone do not fit in an answer.
    pub fn close_revision(&mut self) -> Result<()> {
        let open_revision = std::mem::take(&mut self.open_revision);
        if open_revision.with_values.changes.is_empty() {
            return Ok(());
        }

        let fitting = if self.bytes + open_revision.with_values.bytes <= MAX_ANSWER_BYTES {
            open_revision.with_values
        } else if !self.changes.is_empty() {
            // The revision does not fit after the earlier ones, so it is left for the next answer.
            self.is_full = true;
            return Ok(());
        } else if open_revision.without_values.changes.len() == 1 {
            // A single change is always sent with its value.
            open_revision.with_values
        } else if open_revision.without_values.bytes <= MAX_ANSWER_BYTES {
            open_revision.without_values
        } else {
            return Err(Error::resync_required(format!(
                "revision {} changed more keys than fit in an answer",
                open_revision.revision
            )));
        };

        self.bytes += fitting.bytes;
        self.changes.extend(fitting.changes);
        self.revision = open_revision.revision;
        Ok(())
    }

    /// Forgets the open revision after its stream broke. The next stream sends it again from its first event.
    pub fn discard_open_revision(&mut self) {
        self.open_revision = OpenRevision::default();
    }
}
