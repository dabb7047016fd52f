//! Collects the events of a watch into one answer. An answer has only whole revisions, because the caller continues
//! after the last one: the rest of a split revision would be lost.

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
pub(crate) struct Changed {
    #[serde(flatten)]
    pub entry: Entry,
    /// Whether the key was deleted, was released or has expired.
    pub deleted: bool,
}

/// The answer so far.
pub(crate) struct Batch {
    folder_bytes: usize,
    /// All changes up to this revision are in `changes`, or were reported earlier.
    pub revision: i64,
    pub changes: Vec<Changed>,
    bytes: usize,
    /// Whether a revision did not fit. Later events are ignored.
    pub is_full: bool,
    open: OpenRevision,
}

/// The revision whose events are still arriving.
#[derive(Default)]
struct OpenRevision {
    revision: i64,
    /// The changes with their values. No more are added once they exceed the limit.
    with_values: SizedChanges,
    /// The same changes without values.
    without_values: SizedChanges,
}

#[derive(Default)]
struct SizedChanges {
    changes: Vec<Changed>,
    bytes: usize,
}

impl SizedChanges {
    fn push(&mut self, changed: impl FnOnce() -> Changed) {
        if self.bytes <= MAX_ANSWER_BYTES {
            let changed = changed();
            self.bytes += json_bytes(&changed);
            self.changes.push(changed);
        }
    }
}

impl Batch {
    pub fn new(after_revision: i64, folder_bytes: usize) -> Self {
        Self {
            folder_bytes,
            revision: after_revision,
            changes: Vec::new(),
            bytes: 0,
            is_full: false,
            open: OpenRevision::default(),
        }
    }

    /// Adds the next event of a stream.
    pub fn push(&mut self, event: &Event) -> Result<()> {
        let Some(kv) = &event.kv else {
            return Ok(());
        };
        if kv.mod_revision != self.open.revision {
            self.close_revision()?;
        }
        if self.is_full || kv.mod_revision <= self.revision {
            return Ok(());
        }

        let deleted = event.r#type() == EventType::Delete;
        let without_values = || {
            let mut entry = Entry::without_value(kv, self.folder_bytes);
            entry.omitted_bytes = (!deleted).then_some(kv.value.len());
            Changed { entry, deleted }
        };
        self.open.revision = kv.mod_revision;
        self.open.without_values.push(without_values);
        self.open.with_values.push(|| {
            if deleted {
                return without_values();
            }
            let entry = Entry::new(kv, self.folder_bytes);
            Changed { entry, deleted }
        });
        Ok(())
    }

    /// Notes that the open revision has no more events.
    ///
    /// # Errors
    /// The keys of this revision alone do not fit in an answer.
    pub fn close_revision(&mut self) -> Result<()> {
        let open = std::mem::take(&mut self.open);
        if open.with_values.changes.is_empty() {
            return Ok(());
        }

        let fitting = if self.bytes + open.with_values.bytes <= MAX_ANSWER_BYTES {
            open.with_values
        } else if !self.changes.is_empty() {
            self.is_full = true;
            return Ok(());
        } else if open.without_values.changes.len() == 1 {
            open.with_values
        } else if open.without_values.bytes <= MAX_ANSWER_BYTES {
            open.without_values
        } else {
            return Err(Error::resync(format!(
                "revision {} changed more keys than fit in an answer",
                open.revision
            )));
        };

        self.bytes += fitting.bytes;
        self.changes.extend(fitting.changes);
        self.revision = open.revision;
        Ok(())
    }

    /// Forgets the open revision after its stream broke. The next stream sends it again from its first event.
    pub fn discard_open_revision(&mut self) {
        self.open = OpenRevision::default();
    }
}
