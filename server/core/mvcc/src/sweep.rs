//! Finds the rows that a compaction deletes. It only reads, so any thread may do it.
//!
//! Both of its passes are sequential. The first reads the history, in the order of keys: each change up to the compacted
//! revision names the version that it superseded. The second reads the versions since the last compaction, for their
//! tombstones. Looking each version up in the history instead would read at random, which costs ten times as much. It
//! skips the versions among which the first pass has ruled tombstones out (`tombstone_windows.rs`).
//!
//! The order survives a crash after any step, and an export in between. The versions of a key go oldest first, each
//! with the row of the history that names it. A tombstone goes only after all versions before it, so no key comes back.

use std::collections::VecDeque;

use bytes::Bytes;
use itertools::Either;

use crate::{
    batch::WriteBatch,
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
/// What opening a cursor counts for, of those bytes.
const CURSOR_BYTES: usize = STEP_BYTES / 64;

/// The progress of one compaction.
#[derive(Debug)]
pub struct Sweep {
    /// The revision of the last finished compaction; -1 before the first.
    from: i64,
    to: i64,
    /// What the first pass learns for the second.
    tombstone_windows: Option<TombstoneWindows>,
    /// What is left of the current pass.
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
    /// The compacted revision.
    pub(crate) to: i64,
    pub(crate) batch: WriteBatch,
    /// The bytes and the number of the deleted rows of family `key`.
    pub(crate) freed: i64,
    pub(crate) rows: u64,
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
    /// An interrupted sweep is repeated, and then finds only the rows that are left. It may have deleted the history
    /// that leads to a tombstone, so it reads all versions.
    pub(crate) fn new(from: i64, to: i64, is_repeated: bool) -> Self {
        Self {
            from,
            to,
            tombstone_windows: (!is_repeated).then(|| TombstoneWindows::since(from)),
            scans: VecDeque::from([Scan {
                family: Family::Hist,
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
            to: self.to,
            batch: WriteBatch::default(),
            freed: 0,
            rows: 0,
            is_last: false,
            read_bytes: 0,
        };
        while step.has_capacity()
            && let Some(scan) = self.scans.pop_front()
        {
            match self.read_scan(rows, &scan, &mut step)? {
                Some(next) => self.scans.push_front(Scan { next, ..scan }),
                None if scan.family == Family::Hist => self.plan_versions(),
                None => {}
            }
        }
        step.is_last = self.scans.is_empty();
        Ok(step)
    }

    /// Reads as much of a scan as the step has room for. Returns the first row that is left.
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
                Family::Hist => self.sweep_change(key, value, step)?,
                _ => sweep_tombstone(key, value, step)?,
            }
            cursor.next()?;
        }
        step.read_bytes += CURSOR_BYTES;
        Ok(None)
    }

    /// Plans the second pass. Tombstones at the compacted revision itself stay until the next compaction.
    fn plan_versions(&mut self) {
        let from = self.from.max(0);
        let to = self.to;
        let ranges = match self.tombstone_windows.take() {
            Some(tombstone_windows) => Either::Left(tombstone_windows.into_ranges()),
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
        self.scans = scans.collect();
    }

    /// Deletes a row of the history if it is compacted, and the version that it superseded.
    fn sweep_change(
        &mut self,
        key: &[u8],
        value: &[u8],
        step: &mut SweepStep,
    ) -> Result<(), Error> {
        let change = rows::superseding_of(key)?;
        if change.main > self.to {
            return Ok(());
        }
        step.batch.delete(Family::Hist, key);
        let superseded = rows::decode_superseded(value)?;
        if let Some(tombstone_windows) = &mut self.tombstone_windows {
            tombstone_windows.add(change, superseded.revision);
        }
        if superseded.revision != Revision::NONE {
            step.freed += i64::from(superseded.row_bytes);
            step.rows += 1;
            step.batch
                .delete(Family::Key, superseded.revision.to_bytes());
        }
        Ok(())
    }
}

fn sweep_tombstone(key: &[u8], value: &[u8], step: &mut SweepStep) -> Result<(), Error> {
    if decode_row_key(key)?.tombstone {
        step.freed += rows::row_bytes(key.len(), value.len());
        step.rows += 1;
        step.batch.delete(Family::Key, key);
    }
    Ok(())
}
