//! Finds the rows that a compaction deletes. It only reads, so any thread may do it.
//!
//! Both of its passes are sequential. The first reads the history, in the order of keys: each change up to the compacted
//! revision names the version that it superseded. The second reads the versions since the last compaction, for their
//! tombstones. Looking each version up in the history instead would read at random, which costs ten times as much.
//!
//! The order survives a crash after any step, and an export in between. The versions of a key go oldest first, each
//! with the row of the history that names it. A tombstone goes only after all versions before it, so no key comes back.

use bytes::Bytes;

use crate::{
    batch::WriteBatch,
    engine::{Cursor, Direction, Family, Read},
    error::Error,
    reader::decode_row_key,
    revision::Revision,
    rows,
};

/// Rows that one step deletes. The writes of clients queue behind at most one step.
const STEP_DELETIONS: usize = if cfg!(test) { 7 } else { 4096 };
/// Bytes of rows that one step reads.
const STEP_BYTES: usize = if cfg!(test) { 1000 } else { 4 << 20 };

/// The progress of one compaction.
#[derive(Debug)]
pub struct Sweep {
    /// The revision of the last finished compaction; -1 before the first.
    from: i64,
    to: i64,
    /// The family that is being read, and where the next step begins.
    family: Family,
    next: Bytes,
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
}

impl SweepStep {
    /// Whether it finishes the compaction.
    pub fn is_last(&self) -> bool {
        self.is_last
    }
}

impl Sweep {
    /// After a start, an unfinished compaction is repeated. It then finds only the rows that are left.
    pub(crate) fn new(from: i64, to: i64) -> Self {
        Self {
            from,
            to,
            family: Family::Hist,
            next: Bytes::new(),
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
        };
        let is_history = self.family == Family::Hist;
        // Tombstones at the compacted revision itself stay until the next compaction.
        let upper = (!is_history).then(|| Revision::start(self.to.max(0)).encode());
        let mut cursor = rows.scan(
            self.family,
            &self.next,
            upper.as_deref(),
            Direction::Ascending,
        )?;
        let mut bytes = 0;
        while cursor.is_valid() && bytes < STEP_BYTES && step.batch.len() < STEP_DELETIONS {
            bytes += cursor.key().len() + cursor.value().len();
            if is_history {
                self.take_change(&*cursor, &mut step)?;
            } else {
                take_tombstone(&*cursor, &mut step)?;
            }
            cursor.next()?;
        }
        if cursor.is_valid() {
            self.next = Bytes::copy_from_slice(cursor.key());
        } else if is_history {
            self.family = Family::Key;
            self.next = Revision::start(self.from.max(0)).encode();
        } else {
            step.is_last = true;
        }
        Ok(step)
    }

    /// Deletes a row of the history if it is compacted, and the version that it superseded.
    fn take_change(&self, row: &dyn Cursor, step: &mut SweepStep) -> Result<(), Error> {
        if rows::superseding_of(row.key())?.main > self.to {
            return Ok(());
        }
        step.batch.delete(Family::Hist, row.key());
        let superseded = rows::decode_superseded(row.value())?;
        if superseded.revision != Revision::NONE {
            step.freed += i64::from(superseded.row_bytes);
            step.rows += 1;
            step.batch
                .delete(Family::Key, superseded.revision.to_bytes());
        }
        Ok(())
    }
}

fn take_tombstone(row: &dyn Cursor, step: &mut SweepStep) -> Result<(), Error> {
    if decode_row_key(row.key())?.tombstone {
        step.freed += rows::row_bytes(row.key().len(), row.value().len());
        step.rows += 1;
        step.batch.delete(Family::Key, row.key());
    }
    Ok(())
}
