//! Past events for watchers, read from family `key` in revision order.

use bytes::Bytes;
use prost::Message;

use crate::{
    engine::{Direction, Family, Read},
    error::Error,
    event::{Event, EventKind},
    reader::{decode_kv, decode_row_key},
    revision::{Revision, RowKey},
    rows,
    store::View,
};

/// What an event counts for in a piece besides its bytes. It bounds the number of small events.
const EVENT_OVERHEAD: usize = size_of::<(Revision, Event)>();

/// Consecutive events of the history.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HistoryPiece {
    /// The events with their places, in order.
    pub events: Vec<(Revision, Event)>,
    /// The first place that was not read. If that is within a revision, its `sub` is not 0.
    pub next: Revision,
}

impl<S: Read> View<S> {
    /// The events from `from` on. Returns at least one if there is one. It ends with the revision in which they reach
    /// `max_bytes`, or within a revision that has so many by itself.
    ///
    /// An event has its previous version only if `wants_previous` says so for its place and key. A change up to the
    /// compacted revision has none.
    ///
    /// # Errors
    /// [`Error::Compacted`] when `from` is older than the compacted revision, or an engine error.
    pub fn history(
        &self,
        from: Revision,
        max_bytes: usize,
        mut wants_previous: impl FnMut(Revision, &Bytes) -> bool,
    ) -> Result<HistoryPiece, Error> {
        if from.main < self.compacted {
            return Err(Error::Compacted);
        }
        let lower = from.max(Revision::NONE).encode();
        let mut cursor = self
            .snapshot
            .scan(Family::Key, &lower, None, Direction::Ascending)?;
        let mut events: Vec<(Revision, Event)> = Vec::new();
        let mut bytes = 0;
        let mut bytes_of_revision = 0;
        while cursor.is_valid() {
            let row = decode_row_key(cursor.key())?;
            match events.last() {
                Some((last, _)) if last.main < row.revision.main => {
                    if bytes >= max_bytes {
                        let next = Revision::start(row.revision.main);
                        return Ok(HistoryPiece { events, next });
                    }
                    bytes_of_revision = 0;
                }
                Some(_) if bytes_of_revision >= max_bytes => {
                    let next = row.revision;
                    return Ok(HistoryPiece { events, next });
                }
                _ => {}
            }

            let mut event = to_event(row, cursor.value())?;
            if wants_previous(row.revision, &event.key) {
                event.prev = self.version_before(&event.key, row.revision)?;
            }
            bytes += event.bytes() + EVENT_OVERHEAD;
            bytes_of_revision += event.bytes() + EVENT_OVERHEAD;
            events.push((row.revision, event));
            cursor.next()?;
        }
        let next = Revision::start(self.revision() + 1);
        Ok(HistoryPiece { events, next })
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
            let first = self
                .snapshot
                .scan(Family::Hist, &first, None, Direction::Ascending)?;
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
fn to_event(row: RowKey, value: &[u8]) -> Result<Event, Error> {
    let mut kv = decode_kv(value)?;
    let (kind, encoded) = if row.tombstone {
        kv.mod_revision = row.revision.main;
        (EventKind::Delete, kv.encode_to_vec().into())
    } else {
        let create = kv.version == 1;
        (EventKind::Put { create }, Bytes::copy_from_slice(value))
    };
    Ok(Event {
        key: kv.key,
        kind,
        kv: encoded,
        prev: None,
    })
}
