//! Past events for watchers, in revision order. The recent changes show which rows of family `key` are wanted. Before
//! they begin, all rows of that family are scanned.

use std::ops::Range;

use bytes::Bytes;
use prost::Message;

use crate::{
    engine::{Cursor, Family, Read},
    error::Error,
    event::{Event, EventKind},
    key_value::leading_key,
    reader::{decode_kv, decode_row_key, decode_shared_kv, missing_row_error},
    recent::ChangeWindow,
    revision::{Revision, RowKey},
    rows,
    store::View,
};

/// What an event counts for in a piece besides its bytes. It bounds the number of small events.
const EVENT_OVERHEAD: usize = size_of::<(Revision, Event)>();

/// What a recent change counts for in a piece if it is skipped. It bounds the time that one piece takes.
const SKIPPED_CHANGE_BYTES: usize = 32;

/// What a reader of the history wants of one change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Selection {
    /// Nothing.
    Skip,
    /// Its event, without the previous version.
    Event,
    /// Its event with the previous version. A change up to the compacted revision has none.
    EventWithPrevious,
}

/// The selected events of a part of the history.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HistoryPiece {
    /// The events with their places, in order.
    pub events: Vec<(Revision, Event)>,
    /// The first place that was not read. If that is within a revision, its `sub` is not 0.
    pub next: Revision,
}

/// A [`HistoryPiece`] that is being read.
struct PieceBuilder {
    events: Vec<(Revision, Event)>,
    max_bytes: usize,
    bytes: usize,
    /// The revision of the last change, and the part of `bytes` that its changes have.
    last_revision: Option<i64>,
    revision_bytes: usize,
}

impl PieceBuilder {
    /// Begins the next change. If the piece is full, returns where the next piece starts instead.
    fn begin_change(&mut self, change: Revision) -> Option<Revision> {
        let last_revision = self.last_revision.replace(change.main)?;
        if last_revision == change.main {
            return (self.revision_bytes >= self.max_bytes).then_some(change);
        }
        self.revision_bytes = 0;
        (self.bytes >= self.max_bytes).then_some(Revision::start(change.main))
    }

    fn count(&mut self, bytes: usize) {
        self.bytes += bytes;
        self.revision_bytes += bytes;
    }

    fn push(&mut self, change: Revision, event: Event) {
        self.count(event.bytes() + EVENT_OVERHEAD);
        self.events.push((change, event));
    }
}

impl<S: Read> View<S> {
    /// The events from `from` on that `select` chooses by their revision and key. The piece passes at least one change if
    /// there is one. It ends with the revision in which it has read `max_bytes`, or within a revision that has so many by
    /// itself.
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

        // Some rows of the compacted revision may be deleted already, which only a scan shows.
        let first_complete = from.max(Revision::start(self.compacted + 1));
        let window = self.recent.between(first_complete, self.revision());
        let mut next = self.scan_changes(from..window.start, &mut select, &mut piece)?;
        if next.is_none() {
            next = self.look_up_changes(&window, &mut select, &mut piece)?;
        }
        Ok(HistoryPiece {
            events: piece.events,
            next: next.unwrap_or(Revision::start(self.revision() + 1)),
        })
    }

    /// Adds the selected rows of a span of family `key` to `piece`. If that becomes full, returns where it ends.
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
            let row = decode_row_key(cursor.key())?;
            if let Some(next) = piece.begin_change(row.revision) {
                return Ok(Some(next));
            }
            let value = cursor.value();
            let selection = match leading_key(value) {
                Some(key) => select(row.revision, key),
                None => select(row.revision, &decode_kv(value)?.key),
            };
            if selection == Selection::Skip {
                piece.count(value.len());
            } else {
                let value = Bytes::copy_from_slice(value);
                piece.push(row.revision, self.read_event(row, value, selection)?);
            }
            cursor.next()?;
        }
        Ok(None)
    }

    /// Adds the selected changes of `window` to `piece`, and reads no other rows. If the piece becomes full, returns where
    /// it ends.
    fn look_up_changes(
        &self,
        window: &ChangeWindow,
        select: &mut impl FnMut(Revision, &[u8]) -> Selection,
        piece: &mut PieceBuilder,
    ) -> Result<Option<Revision>, Error> {
        // A lone row is cheaper to look up, and a run of rows cheaper to scan.
        const LOOKUPS_BEFORE_SCAN: usize = 2;
        let mut run_length = 0;
        let mut run_cursor: Option<Box<dyn Cursor + '_>> = None;

        for (change, key) in window.iter() {
            if let Some(next) = piece.begin_change(change.revision) {
                return Ok(Some(next));
            }
            let selection = select(change.revision, key);
            if selection == Selection::Skip {
                piece.count(SKIPPED_CHANGE_BYTES);
                run_length = 0;
                run_cursor = None;
                continue;
            }

            let row = RowKey {
                revision: change.revision,
                tombstone: change.is_deletion,
            };
            let row_key = row.encode();
            if let Some(cursor) = &mut run_cursor {
                cursor.next()?;
            } else if run_length == LOOKUPS_BEFORE_SCAN {
                run_cursor = Some(self.snapshot.scan(Family::Key, &row_key, None)?);
            }
            run_length += 1;
            let value = match &run_cursor {
                Some(cursor) => {
                    (cursor.key() == row_key).then(|| Bytes::copy_from_slice(cursor.value()))
                }
                None => self.snapshot.get(Family::Key, &row_key)?,
            };
            let value = value.ok_or_else(|| missing_row_error(row.revision))?;
            piece.push(row.revision, self.read_event(row, value, selection)?);
        }
        Ok(None)
    }

    /// The event of a row of family `key`.
    fn read_event(&self, row: RowKey, value: Bytes, selection: Selection) -> Result<Event, Error> {
        let mut event = to_event(row, value)?;
        if selection == Selection::EventWithPrevious {
            event.prev = self.version_before(&event.key, row.revision)?;
        }
        Ok(event)
    }

    /// The key's version from before the transaction of a change, if its row still exists.
    fn version_before(&self, key: &[u8], revision: Revision) -> Result<Option<Bytes>, Error> {
        let Some(row) = self
            .snapshot
            .get(Family::Hist, &rows::hist_key(key, revision))?
        else {
            return Ok(None);
        };
        let mut superseded = rows::decode_superseded(&row)?.revision;
        if superseded.main >= revision.main {
            // The transaction changed the key before, and may have deleted and created it. Its first change counts.
            let first = rows::hist_key(key, Revision::start(revision.main));
            let first = self.snapshot.scan(Family::Hist, &first, None)?;
            superseded = rows::decode_superseded(first.value())?.revision;
        }
        match superseded {
            Revision::NONE => Ok(None),
            _ if superseded.main < revision.main => {
                Ok(self.snapshot.get(Family::Key, &superseded.encode())?)
            }
            // A compaction has deleted the row of the first change.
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
