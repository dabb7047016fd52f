//! What a batch changed. It becomes events only when there are watchers.

use std::sync::Arc;

use bytes::Bytes;

use crate::{
    batch::{Span, WriteBatch},
    engine::{Family, Read},
    error::Error,
    event::{Event, EventKind, RevisionEvents, tombstone_bytes},
    history::Selection,
    reader::KeyRange,
    revision::Revision,
    store::View,
};

/// The changes of keys in one batch, in order.
#[derive(Debug)]
pub struct Changes {
    batch: Arc<WriteBatch>,
    changes: Vec<Change>,
    /// The further changes of a batch that was written in parts.
    unlisted: Option<Unlisted>,
}

/// Changes that are too many to list. The history has them.
#[derive(Debug)]
pub(crate) struct Unlisted {
    first_revision: i64,
    count: usize,
    /// Their keys are from `lower` up to `upper`, which is excluded.
    lower: Vec<u8>,
    upper: Vec<u8>,
}

impl Unlisted {
    pub fn from_revision(first_revision: i64) -> Self {
        Self {
            first_revision,
            count: 0,
            lower: Vec::new(),
            upper: Vec::new(),
        }
    }

    pub fn add(&mut self, key: &[u8]) {
        if self.count == 0 || *key < *self.lower {
            key.clone_into(&mut self.lower);
        }
        if *key >= *self.upper {
            key.clone_into(&mut self.upper);
            self.upper.push(0);
        }
        self.count += 1;
    }
}

/// What one change adds to the store.
#[derive(Clone, Copy, Debug, Default)]
pub struct Growth<'a> {
    /// The revision of the change.
    pub revision: i64,
    /// Its key.
    pub key: &'a [u8],
    /// The change of [`crate::LiveSize::stored_bytes`].
    pub stored_bytes: i64,
    /// The change of [`crate::LiveSize::deletion_bytes`].
    pub deletion_bytes: i64,
    /// See [`Event::history_bytes`].
    pub history_bytes: u64,
}

/// An [`Event`] whose bytes are in the batch.
#[derive(Clone, Debug)]
pub(crate) struct Change {
    pub revision: Revision,
    pub kind: EventKind,
    /// The key and the encoded KeyValue, as spans of the batch's buffer.
    pub key: Span,
    pub kv: Span,
    /// The event's `prev_kv`: the version from before the whole request.
    pub previous: Option<Previous>,
    /// The bytes that the change adds to the size of all current KeyValues; negative if it frees some.
    pub growth: i64,
}

/// The version before a change.
#[derive(Clone, Debug)]
pub(crate) enum Previous {
    /// The encoded KeyValue of that version.
    Read(Bytes),
    /// The revision under which family `key` has that version.
    Unread(Revision),
}

/// Lets [`Bytes`] share the buffer of a batch without a copy.
struct BatchBytes(Arc<WriteBatch>);

impl AsRef<[u8]> for BatchBytes {
    fn as_ref(&self) -> &[u8] {
        self.0.bytes()
    }
}

impl Changes {
    pub(crate) fn new(
        batch: Arc<WriteBatch>,
        changes: Vec<Change>,
        unlisted: Option<Unlisted>,
    ) -> Self {
        Self {
            batch,
            changes,
            unlisted,
        }
    }

    /// The number of changes.
    pub fn len(&self) -> usize {
        self.changes.len() + self.unlisted.as_ref().map_or(0, |unlisted| unlisted.count)
    }

    /// Whether no key was changed.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The bytes of the events' KeyValues, with or without their previous versions. It reads no rows, so it is
    /// `usize::MAX` unless the changes [are listed](Changes::are_listed).
    pub fn event_bytes(&self, with_previous: bool) -> usize {
        if !self.are_listed() {
            return usize::MAX;
        }
        let bytes = |change: &Change| {
            let stored_bytes = match change.kind {
                EventKind::Put { .. } => change.kv.len() as i64,
                EventKind::Delete => 0,
            };
            // `growth` is the new stored size minus the previous one. A deleted key stores nothing, but has an event.
            let previous_bytes = (stored_bytes - change.growth) as usize;
            change.kv.len() + if with_previous { previous_bytes } else { 0 }
        };
        self.changes.iter().map(bytes).sum()
    }

    /// Whether all changes are in memory. Those of a very large deletion are only in the history.
    pub fn are_listed(&self) -> bool {
        self.unlisted.is_none()
    }

    /// Whether a change that is not listed may be of a key with this prefix.
    pub fn may_have_unlisted_under(&self, prefix: &[u8]) -> bool {
        self.unlisted.as_ref().is_some_and(|unlisted| {
            let keys = KeyRange {
                lower: &unlisted.lower,
                upper: Some(&unlisted.upper),
                single: false,
            };
            keys.overlaps(prefix)
        })
    }

    /// Whether a key from `lower` up to `upper` was changed. This is a binary search. Each key between two changes that
    /// are not listed counts as changed.
    pub fn touches(&self, lower: &[u8], upper: Option<&[u8]>) -> bool {
        let overlaps = |unlisted: &Unlisted| {
            *lower < *unlisted.upper && upper.is_none_or(|upper| *unlisted.lower < *upper)
        };
        self.unlisted.as_ref().is_some_and(overlaps)
            || self.batch.range(Family::Current, lower, upper).len() > 0
    }

    /// The events. `view` is the state after the batch. Each event keeps the whole batch in memory. The previous
    /// versions may be far larger than the batch, so check [`Changes::event_bytes`] first.
    ///
    /// # Errors
    /// An engine error, or damage.
    pub fn events<S: Read>(&self, view: &View<S>) -> Result<Vec<RevisionEvents>, Error> {
        let mut events = self.read_events(&self.changes, view)?;
        events.extend(self.read_unlisted(view, |_| true)?);
        Ok(events)
    }

    /// Like [`Changes::events`], but only the events of one key.
    ///
    /// # Errors
    /// An engine error, or damage.
    pub fn events_of<S: Read>(
        &self,
        key: &[u8],
        view: &View<S>,
    ) -> Result<Vec<RevisionEvents>, Error> {
        let changes = self
            .changes
            .iter()
            .filter(|change| self.batch.bytes_at(change.key) == key);
        let mut events = self.read_events(&changes.cloned().collect::<Vec<_>>(), view)?;
        events.extend(self.read_unlisted(view, |changed| changed == key)?);
        Ok(events)
    }

    /// Reads the events of the wanted keys that are not listed from the history.
    fn read_unlisted<S: Read>(
        &self,
        view: &View<S>,
        is_wanted: impl Fn(&[u8]) -> bool,
    ) -> Result<Vec<RevisionEvents>, Error> {
        let Some(unlisted) = &self.unlisted else {
            return Ok(Vec::new());
        };
        let from = Revision::start(unlisted.first_revision);
        let piece = view.history(from, usize::MAX, |_, key| {
            if is_wanted(key) {
                Selection::EventWithPrevious
            } else {
                Selection::Skip
            }
        })?;
        let revisions = piece.events.chunk_by(|(a, _), (b, _)| a.main == b.main);
        let events = revisions.map(|events| RevisionEvents {
            revision: events[0].0.main,
            events: events.iter().map(|(_, event)| event.clone()).collect(),
        });
        Ok(events.collect())
    }

    /// The [listed](Changes::are_listed) events without [`Event::prev`]. It reads no rows.
    pub fn events_without_previous(&self) -> Vec<RevisionEvents> {
        self.to_events(&self.changes, |_| None)
    }

    /// What each [listed](Changes::are_listed) change adds to the store.
    pub fn growth(&self) -> impl Iterator<Item = Growth<'_>> {
        self.changes.iter().map(|change| {
            let key = self.batch.bytes_at(change.key);
            let superseded = (change.kv.len() as u64).saturating_add_signed(-change.growth);
            Growth {
                revision: change.revision.main,
                key,
                stored_bytes: change.growth,
                deletion_bytes: match change.kind {
                    EventKind::Put { create } => i64::from(create) * tombstone_bytes(key),
                    EventKind::Delete => -tombstone_bytes(key),
                },
                history_bytes: superseded + change.kind.history_overhead(),
            }
        })
    }

    /// Converts changes to events, and reads the previous versions that the batch did not keep.
    fn read_events<S: Read>(
        &self,
        changes: &[Change],
        view: &View<S>,
    ) -> Result<Vec<RevisionEvents>, Error> {
        let unread = changes.iter().filter_map(|change| match change.previous {
            Some(Previous::Unread(revision)) => Some(revision),
            _ => None,
        });
        let mut fetched = view.reader().versions(unread)?.into_iter();
        Ok(self.to_events(changes, |previous| match previous {
            Previous::Read(kv) => Some(kv.clone()),
            Previous::Unread(_) => fetched.next(),
        }))
    }

    /// Converts changes to events, grouped by revision. `read_previous` supplies each previous version.
    fn to_events(
        &self,
        changes: &[Change],
        mut read_previous: impl FnMut(&Previous) -> Option<Bytes>,
    ) -> Vec<RevisionEvents> {
        let bytes = Bytes::from_owner(BatchBytes(Arc::clone(&self.batch)));
        let mut to_event = |change: &Change| Event {
            key: bytes.slice(change.key.range()),
            kind: change.kind,
            kv: bytes.slice(change.kv.range()),
            prev: change.previous.as_ref().and_then(&mut read_previous),
        };
        let revisions = changes.chunk_by(|a, b| a.revision.main == b.revision.main);
        revisions
            .map(|changes| RevisionEvents {
                revision: changes[0].revision.main,
                events: changes.iter().map(&mut to_event).collect(),
            })
            .collect()
    }
}
