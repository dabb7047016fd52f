//! Finds the rows that a compaction deletes. It only reads, so any thread may do it.
//!
//! Both of its passes are sequential, because random reads cost ten times as much. The first reads family `hist` in key
//! order: each change up to the compacted revision names the version that it superseded. The second reads family `key`
//! since the last compaction, to find tombstones. It skips the revisions that the first pass has shown to have none
//! (`tombstone_windows.rs`). It ends with the compacted chunks of the index of changes.
//!
//! The store is valid after every step, so a crash or an export may come between any two. A key's versions are deleted
//! oldest first, each with the `hist` row that names it. Its tombstone is deleted last, so no key comes back.

use std::collections::VecDeque;

use bytes::Bytes;
use itertools::Either;

use crate::{
    batch::WriteBatch,
    change_index::RowKind,
    engine::{Family, Read},
    error::Error,
    reader::decode_row_key,
    revision::Revision,
    rows,
    tombstone_windows::TombstoneWindows,
};

/// Rows that one step deletes. The writes of clients queue behind at most one step.
const STEP_DELETIONS: usize = if cfg!(test) { 7 } else { 4096 };
/// Bytes of rows that one step reads.
const STEP_BYTES: usize = if cfg!(test) { 1000 } else { 4 << 20 };
/// Opening a cursor counts as reading this many bytes.
const CURSOR_BYTES: usize = STEP_BYTES / 64;

/// The progress of one compaction.
#[derive(Debug)]
pub struct Sweep {
    /// The revision of the last finished compaction; -1 before the first.
    from: i64,
    /// The revision up to which this sweep compacts.
    to: i64,
    /// The revisions that may have tombstones. The first pass collects them, and the second reads only those.
    tombstone_windows: Option<TombstoneWindows>,
    /// The remaining scans of the current pass.
    scans: VecDeque<Scan>,
}

/// Rows to read, from `next` to before `end`.
#[derive(Debug)]
struct Scan {
    family: Family,
    next: Bytes,
    end: Option<Bytes>,
}

/// What one step deletes. Pass the steps to [`crate::Store::apply_sweep`] in their order.
#[derive(Debug)]
pub struct SweepStep {
    pub(crate) compact_revision: i64,
    pub(crate) batch: WriteBatch,
    /// The size of the deleted rows of family `key`.
    pub(crate) freed_bytes: i64,
    /// The number of deleted rows of family `key`.
    pub(crate) deleted_row_count: u64,
    pub(crate) is_last: bool,
    read_bytes: usize,
}

impl SweepStep {
    /// Whether it finishes the compaction.
    pub fn is_last(&self) -> bool {
        self.is_last
    }

    fn has_capacity(&self) -> bool {
        self.read_bytes < STEP_BYTES && self.batch.len() < STEP_DELETIONS
    }
}

impl Sweep {
    /// A sweep of the revisions between the compactions at `from` and `to`. If it repeats an interrupted sweep, the
    /// history that reveals a tombstone may be gone, so all versions are read.
    pub(crate) fn new(from: i64, to: i64, is_repeated: bool) -> Self {
        Self {
            from,
            to,
            tombstone_windows: (!is_repeated).then(|| TombstoneWindows::since(from)),
            scans: VecDeque::from([Scan {
                family: Family::History,
                next: Bytes::new(),
                end: None,
            }]),
        }
    }

    /// Reads the next step. `rows` is the store when the sweep began, or at any later time: only the sweep changes the
    /// rows that it looks for.
    ///
    /// # Errors
    /// An engine error, or damage.
    pub fn read_step(&mut self, rows: &impl Read) -> Result<SweepStep, Error> {
        let mut step = SweepStep {
            compact_revision: self.to,
            batch: WriteBatch::default(),
            freed_bytes: 0,
            deleted_row_count: 0,
            is_last: false,
            read_bytes: 0,
        };
        while step.has_capacity()
            && let Some(scan) = self.scans.pop_front()
        {
            match self.read_scan(rows, &scan, &mut step)? {
                Some(next) => self.scans.push_front(Scan { next, ..scan }),
                None if scan.family == Family::History => self.plan_second_pass(),
                None => {}
            }
        }
        step.is_last = self.scans.is_empty();
        Ok(step)
    }

    /// Reads rows of a scan until the step is full. Returns the key at which the scan must resume, or `None` if it is
    /// done.
    fn read_scan(
        &mut self,
        rows: &impl Read,
        scan: &Scan,
        step: &mut SweepStep,
    ) -> Result<Option<Bytes>, Error> {
        let end = scan.end.as_deref();
        let mut cursor = rows.scan(scan.family, &scan.next, end)?;
        while cursor.is_valid() {
            if !step.has_capacity() {
                return Ok(Some(Bytes::copy_from_slice(cursor.key())));
            }
            let key = cursor.key();
            let value = cursor.value();
            step.read_bytes += key.len() + value.len();
            match scan.family {
                Family::History => self.sweep_change(key, value, step)?,
                Family::ChangeIndex => step.batch.delete(scan.family, key),
                _ => sweep_tombstone(key, value, step)?,
            }
            cursor.next()?;
        }
        step.read_bytes += CURSOR_BYTES;
        Ok(None)
    }

    /// Plans the second pass. Tombstones at the compacted revision itself stay until the next compaction.
    fn plan_second_pass(&mut self) {
        // `from` is -1 before the first compaction.
        let from = self.from.max(0);
        let to = self.to;
        let ranges = match self.tombstone_windows.take() {
            Some(tombstone_windows) => Either::Left(tombstone_windows.into_ranges()),
            // A repeated sweep has no windows, and reads all revisions.
            None => Either::Right(std::iter::once(from..to)),
        };
        let scans = ranges
            .map(|range| range.start.max(from)..range.end.min(to))
            .filter(|range| !range.is_empty())
            .map(|range| Scan {
                family: Family::Key,
                next: Revision::start(range.start).encode(),
                end: Some(Revision::start(range.end).encode()),
            });
        let index_scans = RowKind::ALL.map(|kind| Scan {
            family: Family::ChangeIndex,
            next: kind.row_key(Revision::NONE).into(),
            end: Some(kind.row_key(Revision::start(to + 1)).into()),
        });
        self.scans = scans.chain(index_scans).collect();
    }

    /// If a change is compacted, deletes its row of family `hist` and the version that the change superseded.
    fn sweep_change(
        &mut self,
        key: &[u8],
        value: &[u8],
        step: &mut SweepStep,
    ) -> Result<(), Error> {
        let change = rows::superseding_revision(key)?;
        if change.main > self.to {
            return Ok(());
        }
        step.batch.delete(Family::History, key);
        let superseded = rows::decode_superseded(value)?;
        if let Some(tombstone_windows) = &mut self.tombstone_windows {
            tombstone_windows.add(change, superseded.revision);
        }
        if superseded.revision != Revision::NONE {
            step.freed_bytes += i64::from(superseded.row_bytes);
            step.deleted_row_count += 1;
            step.batch
                .delete(Family::Key, superseded.revision.to_bytes());
        }
        Ok(())
    }
}

/// Deletes a row of family `key` if it is a tombstone.
fn sweep_tombstone(key: &[u8], value: &[u8], step: &mut SweepStep) -> Result<(), Error> {
    if decode_row_key(key)?.tombstone {
        step.freed_bytes += rows::row_bytes(key.len(), value.len());
        step.deleted_row_count += 1;
        step.batch.delete(Family::Key, key);
    }
    Ok(())
}
