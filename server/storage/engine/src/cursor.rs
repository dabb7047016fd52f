//! Cursors over the rows of RocksDB.

use std::{ptr::NonNull, sync::atomic::Ordering::Relaxed};

use mvcc::{Cursor, EngineError, Family};
use rocksdb::{DB, DBRawIterator, PerfContext, PerfMetric, ReadOptions};

use crate::{
    gaps::{End, Lookup},
    rocks::handle,
    snapshot::{DbSnapshot, family_error},
};

/// A scan steps over this many tombstones and old versions before it looks for a known range without rows (a *gap*, see
/// `gaps.rs`). Jumping over a gap costs about as much as these steps.
pub(crate) const MAX_SKIPPED_ENTRIES: u64 = 64;
/// One in this many steps of a scan of family `cur` counts the old rows that it passes. Counting costs several
/// steps, so shorter scans never do. The number is a prime, so that it meets no round pattern of keys again and again.
const STEPS_PER_SAMPLE: u64 = 61;
/// Between gaps, one in this many rows is reached by a step. New keys cut a gap into pieces that may have no tombstones,
/// and a seek for each of them would cost far more than the steps.
const ROWS_PER_TRIED_STEP: u64 = 32;

/// The cursor of an empty range.
pub(crate) struct NoRows;

impl Cursor for NoRows {
    fn is_valid(&self) -> bool {
        false
    }
    fn key(&self) -> &[u8] {
        &[]
    }
    fn value(&self) -> &[u8] {
        &[]
    }
    fn next(&mut self) -> Result<(), EngineError> {
        Ok(())
    }
}

/// A [`Cursor`] on a RocksDB iterator.
pub(crate) struct RocksCursor<'a> {
    iterator: DBRawIterator<'a>,
    family: Family,
    /// The key and the value that `iterator` is on. They are cached to save a call into RocksDB on each access.
    row: Option<[NonNull<[u8]>; 2]>,
    /// Whether the last move stopped at the limit of skipped entries, if the options set one. More rows may follow.
    hit_skip_limit: bool,
}

impl<'a> RocksCursor<'a> {
    /// Opens a cursor on the first row of a range, whose bounds must not cross.
    pub fn open(
        db: &'a DB,
        mut options: ReadOptions,
        family: Family,
        lower: &[u8],
        upper: Option<&[u8]>,
    ) -> Result<Self, EngineError> {
        if let Some(upper) = upper {
            options.set_iterate_upper_bound(upper);
        }
        let mut cursor = Self {
            iterator: db.raw_iterator_cf_opt(handle(db, family)?, options),
            family,
            row: None,
            hit_skip_limit: false,
        };
        cursor.seek(lower)?;
        Ok(cursor)
    }

    fn seek(&mut self, key: &[u8]) -> Result<(), EngineError> {
        self.iterator.seek(key);
        self.update_row()
    }

    /// The current key and value. Both are empty if the cursor is not on a row.
    #[allow(unsafe_code)]
    fn row(&self) -> [&[u8]; 2] {
        // SAFETY: RocksDB keeps both slices until the iterator moves or is dropped. Either needs `self` exclusively,
        // and each move is followed by `update_row`.
        self.row
            .map_or([&[]; 2], |row| row.map(|part| unsafe { part.as_ref() }))
    }

    /// Updates `row` after a move. An iterator that hit an error looks like one at its end; only its status differs.
    fn update_row(&mut self) -> Result<(), EngineError> {
        self.row = self
            .iterator
            .item()
            .map(|(key, value)| [key.into(), value.into()]);
        self.hit_skip_limit = false;
        if self.is_valid() {
            return Ok(());
        }
        match self.iterator.status() {
            // Only the text tells this limit from other incomplete reads, which must not pass for the end of the rows.
            Err(cause) if cause.as_ref().contains("Too many internal keys skipped") => {
                self.hit_skip_limit = true;
                Ok(())
            }
            status => status.map_err(family_error("scan rows", self.family)),
        }
    }
}

impl Cursor for RocksCursor<'_> {
    fn is_valid(&self) -> bool {
        self.row.is_some()
    }

    fn key(&self) -> &[u8] {
        let [key, _] = self.row();
        key
    }

    fn value(&self) -> &[u8] {
        let [_, value] = self.row();
        value
    }

    fn next(&mut self) -> Result<(), EngineError> {
        if !self.is_valid() {
            return Ok(());
        }
        self.iterator.next();
        self.update_row()
    }

    fn skip_to(&mut self, key: &[u8]) -> Result<(), EngineError> {
        if !self.is_before(key) {
            return Ok(());
        }
        self.seek(key)
    }
}

/// A cursor that jumps over the known gaps of deleted rows, and records new ones. See `gaps.rs`.
pub(crate) struct GapCursor<'a> {
    snapshot: &'a DbSnapshot,
    /// The cursor for normal steps. It gives up after [`MAX_SKIPPED_ENTRIES`] tombstones and old versions.
    skip_limited: RocksCursor<'a>,
    /// A cursor without that limit, opened to cross an unknown run of tombstones. While it is set, it has the current
    /// row.
    no_skip_limit: Option<RocksCursor<'a>>,
    /// The scan has passed all rows below this key. The search for the next row resumes here.
    position: Vec<u8>,
    upper: End,
    /// Whether a gap lies just before the current row. Then another one probably follows it, as between a lock's keys.
    follows_gap: bool,
    steps: u64,
}

impl<'a> GapCursor<'a> {
    /// Opens a cursor on the first row of a range, whose bounds must not cross.
    pub fn open(
        snapshot: &'a DbSnapshot,
        family: Family,
        lower: &[u8],
        upper: Option<&[u8]>,
    ) -> Result<Self, EngineError> {
        let mut options = snapshot.options();
        options.set_max_skippable_internal_keys(MAX_SKIPPED_ENTRIES);
        let mut cursor = Self {
            snapshot,
            skip_limited: RocksCursor::open(
                &snapshot.database().db,
                options,
                family,
                lower,
                upper,
            )?,
            no_skip_limit: None,
            position: lower.to_vec(),
            upper: upper.map_or(End::Unbounded, |upper| End::Before(upper.to_vec())),
            follows_gap: false,
            steps: 0,
        };
        if cursor.skip_limited.hit_skip_limit {
            cursor.cross_gaps()?;
        }
        Ok(cursor)
    }

    /// Finds the first row from `position` on, where many tombstones begin. The limited cursor must not be on a row.
    #[cold]
    fn cross_gaps(&mut self) -> Result<(), EngineError> {
        let database = self.snapshot.database();
        let family = self.skip_limited.family;
        self.follows_gap = true;

        loop {
            let lookup = database
                .gaps(family)
                .look_up(&self.position, self.snapshot.generation);
            match lookup {
                Lookup::Empty(end) => {
                    // Jump over the known gap. More tombstones may follow it, and then the loop continues.
                    if !self.advance_to(end) {
                        return Ok(());
                    }
                    self.skip_limited.seek(&self.position)?;
                    if !self.skip_limited.hit_skip_limit {
                        return Ok(());
                    }
                }
                Lookup::Unknown { end, permit } => {
                    // Step over all tombstones up to the next row, the next known gap, or the end of the scan.
                    let mut end = end.min(self.upper.clone());
                    let options = self.snapshot.options();
                    let cursor = RocksCursor::open(
                        &database.db,
                        options,
                        family,
                        &self.position,
                        end.key(),
                    )?;
                    if cursor.is_valid() {
                        end = End::Before(cursor.key().to_vec());
                        self.no_skip_limit = Some(cursor);
                    }
                    if let Some(permit) = permit {
                        permit.record(end.clone());
                    }
                    // Stop at a row or at the end of the scan. Otherwise a known gap begins at `end`.
                    if self.no_skip_limit.is_some() || !self.advance_to(end) {
                        return Ok(());
                    }
                }
            }
        }
    }

    /// Steps to the next row, and adds to the estimate of the old rows that scans pass.
    #[cold]
    fn sample_step(&mut self) -> Result<(), EngineError> {
        // These are the counters of this thread. They include the row that a step leaves.
        let counters = PerfContext::default();
        let skipped = || {
            counters.metric(PerfMetric::InternalKeySkippedCount)
                + counters.metric(PerfMetric::InternalDeleteSkippedCount)
        };
        let before = skipped();
        self.skip_limited.next()?;
        let passed = skipped().saturating_sub(before + 1);
        let estimate = &self.snapshot.database().passed_rows;
        estimate.fetch_add(passed * STEPS_PER_SAMPLE, Relaxed);
        Ok(())
    }

    /// Moves `position` to the end of a gap. Returns whether that is still within the scan.
    fn advance_to(&mut self, end: End) -> bool {
        let is_within_scan = end < self.upper;
        if is_within_scan && let End::Before(key) = end {
            self.position = key;
        }
        is_within_scan
    }

    /// The cursor that is on the current row.
    fn current(&self) -> &RocksCursor<'a> {
        self.no_skip_limit.as_ref().unwrap_or(&self.skip_limited)
    }
}

impl Cursor for GapCursor<'_> {
    fn is_valid(&self) -> bool {
        self.current().is_valid()
    }

    fn key(&self) -> &[u8] {
        self.current().key()
    }

    fn value(&self) -> &[u8] {
        self.current().value()
    }

    fn next(&mut self) -> Result<(), EngineError> {
        if !self.is_valid() {
            return Ok(());
        }
        // The lowest key above the current one is that key with a zero byte.
        let current = self.no_skip_limit.as_ref().unwrap_or(&self.skip_limited);
        self.position.clear();
        self.position.extend_from_slice(current.key());
        self.position.push(0);

        self.steps += 1;
        let has_crossed_run = self.no_skip_limit.take().is_some();
        if std::mem::take(&mut self.follows_gap) {
            let gaps = self.snapshot.database().gaps(self.skip_limited.family);
            if self.upper.key() == Some(&self.position[..]) {
                self.skip_limited.row = None;
                return Ok(());
            } else if !self.steps.is_multiple_of(ROWS_PER_TRIED_STEP)
                && gaps.covers(&self.position, self.snapshot.generation)
            {
                self.skip_limited.row = None;
                return self.cross_gaps();
            }
        }

        let is_sampled = self.steps.is_multiple_of(STEPS_PER_SAMPLE);
        if has_crossed_run {
            // Return to the cursor with the skip limit, so that the next run is noticed too.
            self.skip_limited.seek(&self.position)?;
        } else if is_sampled && self.skip_limited.family == Family::Current {
            self.sample_step()?;
        } else {
            self.skip_limited.next()?;
        }
        if self.skip_limited.hit_skip_limit {
            self.cross_gaps()?;
        }
        Ok(())
    }

    fn skip_to(&mut self, key: &[u8]) -> Result<(), EngineError> {
        if !self.is_before(key) {
            return Ok(());
        }
        self.no_skip_limit = None;
        self.follows_gap = false;
        self.skip_limited.row = None;
        if self.advance_to(End::Before(key.to_vec())) {
            self.skip_limited.seek(key)?;
            if self.skip_limited.hit_skip_limit {
                self.cross_gaps()?;
            }
        }
        Ok(())
    }
}
