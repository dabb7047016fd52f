//! Past events for watchers, in revision order. The index of changes has their keys, so only the wanted rows of family
//! `key` are read. Where that index does not reach, all rows of the family are scanned.

use std::ops::{ControlFlow, Range};

use bytes::Bytes;
use prost::Message;

use crate::{
    engine::{Cursor, Family, Read},
    error::Error,
    event::{Event, EventKind},
    reader::{decode_key, decode_row_key, decode_shared_kv, missing_row_error},
    revision::{Revision, RowKey},
    rows,
    store::View,
};

/// The bytes that each event adds to the size of a piece besides its own. This bounds the number of small events.
const EVENT_OVERHEAD: usize = size_of::<(Revision, Event)>();

/// The bytes that a skipped change of the index adds to the size of a piece. This bounds the time that one piece takes.
const SKIPPED_CHANGE_BYTES: usize = 32;

/// What a reader of the history wants of one change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Selection {
    /// The reader does not want the change.
    Skip,
    /// The reader wants the event, without the previous version.
    Event,
    /// The reader wants the event with the previous version, unless a compaction has deleted that version.
    EventWithPrevious,
}

/// The selected events of a part of the history.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HistoryPiece {
    /// The events with their revisions, in order.
    pub events: Vec<(Revision, Event)>,
    /// The first change that was not read. If the piece ends within a revision, `next.sub` is not 0.
    pub next: Revision,
}

/// A [`HistoryPiece`] that is being read.
struct PieceBuilder {
    events: Vec<(Revision, Event)>,
    max_bytes: usize,
    /// The size of the piece so far. Skipped changes count too.
    bytes: usize,
    /// The main revision of the last change.
    last_revision: Option<i64>,
    /// The part of `bytes` that belongs to `last_revision`.
    revision_bytes: usize,
}

impl PieceBuilder {
    /// Call this before each change. If the piece is full, returns where the next piece starts, and the change must not
    /// be added. The first change always fits.
    fn begin_change(&mut self, change: Revision) -> Option<Revision> {
        let last_revision = self.last_revision.replace(change.main)?;
        if last_revision == change.main {
            // A revision is split only if it exceeds the limit by itself.
            return (self.revision_bytes >= self.max_bytes).then_some(change);
        }
        self.revision_bytes = 0;
        (self.bytes >= self.max_bytes).then_some(Revision::start(change.main))
    }

    fn add_bytes(&mut self, bytes: usize) {
        self.bytes += bytes;
        self.revision_bytes += bytes;
    }

    fn push(&mut self, change: Revision, event: Event) {
        self.add_bytes(event.bytes() + EVENT_OVERHEAD);
        self.events.push((change, event));
    }
}

impl<S: Read> View<S> {
    /// Reads a piece of history from `from` on, with the events that `select` chooses by their revision and key. The
    /// piece covers at least one change if there is one. It ends after the revision in which it reaches `max_bytes`, or
    /// within a revision that is so large by itself.
    ///
    /// # Errors
    /// [`Error::Compacted`] when `from` is older than the compacted revision, or an engine error.
    pub fn history(
        &self,
        from: Revision,
        max_bytes: usize,
        mut select: impl FnMut(Revision, &[u8]) -> Selection,
    ) -> Result<HistoryPiece, Error> {
        if from.main < self.compacted {
            return Err(Error::Compacted);
        }
        let from = from.max(Revision::NONE);
        let mut piece = PieceBuilder {
            events: Vec::new(),
            max_bytes,
            bytes: 0,
            last_revision: None,
            revision_bytes: 0,
        };

        let indexed = from.max(self.change_index.start(self.compacted));
        let mut next_piece_start = self.scan_changes(from..indexed, &mut select, &mut piece)?;
        if next_piece_start.is_none() {
            next_piece_start = self.look_up_changes(indexed, &mut select, &mut piece)?;
        }
        Ok(HistoryPiece {
            events: piece.events,
            next: next_piece_start.unwrap_or(Revision::start(self.revision() + 1)),
        })
    }

    /// Scans a span of family `key`, and adds the selected rows to `piece`. If the piece becomes full, returns where
    /// the next piece starts.
    fn scan_changes(
        &self,
        span: Range<Revision>,
        select: &mut impl FnMut(Revision, &[u8]) -> Selection,
        piece: &mut PieceBuilder,
    ) -> Result<Option<Revision>, Error> {
        let upper = span.end.to_bytes();
        let mut cursor = self
            .snapshot
            .scan(Family::Key, &span.start.to_bytes(), Some(&upper))?;
        while cursor.is_valid() {
            let row_key = decode_row_key(cursor.key())?;
            if let Some(next) = piece.begin_change(row_key.revision) {
                return Ok(Some(next));
            }
            let value = cursor.value();
            let selection = select(row_key.revision, &decode_key(value)?);
            if selection == Selection::Skip {
                piece.add_bytes(value.len());
            } else {
                let value = Bytes::copy_from_slice(value);
                piece.push(
                    row_key.revision,
                    self.read_event(row_key, value, selection)?,
                );
            }
            cursor.next()?;
        }
        Ok(None)
    }

    /// Adds the selected changes from `from` on to `piece`, and reads only their rows. If the piece becomes full,
    /// returns where the next piece starts.
    fn look_up_changes(
        &self,
        from: Revision,
        select: &mut impl FnMut(Revision, &[u8]) -> Selection,
        piece: &mut PieceBuilder,
    ) -> Result<Option<Revision>, Error> {
        // Consecutive selected changes, a run, are adjacent rows. A lone row is cheaper to look up, and a run cheaper
        // to scan.
        const LOOKUPS_BEFORE_SCAN: usize = 2;
        let mut run_length = 0;
        let mut run_cursor: Option<Box<dyn Cursor + '_>> = None;

        let index = &self.change_index;
        index.visit_from(&self.snapshot, from, |change| {
            if let Some(next) = piece.begin_change(change.revision) {
                return Ok(ControlFlow::Break(next));
            }
            let selection = select(change.revision, change.key);
            if selection == Selection::Skip {
                piece.add_bytes(SKIPPED_CHANGE_BYTES);
                run_length = 0;
                run_cursor = None;
                return Ok(ControlFlow::Continue(()));
            }

            let row_key = RowKey {
                revision: change.revision,
                tombstone: change.is_deletion,
            };
            let encoded_key = row_key.encode();
            if let Some(cursor) = &mut run_cursor {
                cursor.next()?;
            } else if run_length == LOOKUPS_BEFORE_SCAN {
                run_cursor = Some(self.snapshot.scan(Family::Key, &encoded_key, None)?);
            }
            run_length += 1;
            // The cursor must be on the row of this change. Otherwise that row is missing.
            let value = match &run_cursor {
                Some(cursor) => {
                    (cursor.key() == encoded_key).then(|| Bytes::copy_from_slice(cursor.value()))
                }
                None => self.snapshot.get(Family::Key, &encoded_key)?,
            };
            let value = value.ok_or_else(|| missing_row_error(row_key.revision))?;
            piece.push(
                row_key.revision,
                self.read_event(row_key, value, selection)?,
            );
            Ok(ControlFlow::Continue(()))
        })
    }

    /// The event of a row of family `key`.
    fn read_event(&self, row: RowKey, value: Bytes, selection: Selection) -> Result<Event, Error> {
        let mut event = to_event(row, value)?;
        let is_creation = event.kind == EventKind::Put { create: true };
        if selection == Selection::EventWithPrevious && !is_creation {
            event.prev = self.version_before(&event.key, row.revision)?;
        }
        Ok(event)
    }

    /// The key's version from before the transaction of a change, if its row still exists.
    fn version_before(&self, key: &[u8], revision: Revision) -> Result<Option<Bytes>, Error> {
        let Some(row) = self
            .snapshot
            .get(Family::History, &rows::history_key(key, revision))?
        else {
            return Ok(None);
        };
        let mut superseded = rows::decode_superseded(&row)?.revision;
        if superseded.main >= revision.main {
            // The same transaction changed the key earlier. The event shows the version that its first change
            // superseded. The scan always finds a row, at the latest the one just read.
            let scan_start = rows::history_key(key, Revision::start(revision.main));
            let first_change = self.snapshot.scan(Family::History, &scan_start, None)?;
            superseded = rows::decode_superseded(first_change.value())?.revision;
        }
        match superseded {
            Revision::NONE => Ok(None),
            _ if superseded.main < revision.main => {
                Ok(self.snapshot.get(Family::Key, &superseded.encode())?)
            }
            // A compaction has deleted the first change's row, so the scan found a later change of the transaction.
            _ if revision.main <= self.compacted => Ok(None),
            _ => Err(Error::Damaged(format!(
                "family hist says that revision {} superseded revision {}",
                revision.main, superseded.main
            ))),
        }
    }
}

/// The event of a row of family `key`, without its previous version.
fn to_event(row: RowKey, value: Bytes) -> Result<Event, Error> {
    let mut kv = decode_shared_kv(&value)?;
    let (kind, encoded) = if row.tombstone {
        // A stored tombstone has only its key. The event also needs the revision.
        kv.mod_revision = row.revision.main;
        (EventKind::Delete, kv.encode_to_vec().into())
    } else {
        let create = kv.version == 1;
        (EventKind::Put { create }, value)
    };
    Ok(Event {
        key: kv.key,
        kind,
        kv: encoded,
        prev: None,
    })
}
