//! The second half of compaction: deletes the rows that can no longer be read, in bounded batches, while requests are
//! applied in between. Also the hash that etcd keeps of each compaction.

use rustc_hash::FxHashSet;

use crate::{
    engine::{Engine, Family, Read},
    error::Error,
    hash::{Hasher, KeyValueHash},
    reader::{KeyRange, decode_row_key},
    revision::Revision,
    rows,
    store::{Store, View},
    sweep::{Sweep, SweepStep},
};

/// The result of a compaction step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CompactionProgress {
    /// There is nothing to compact.
    Idle,
    /// There is more to do.
    More,
    /// All rows up to this revision are done.
    Finished(i64),
}

/// The compactions that are scheduled and not finished.
#[derive(Debug, Default)]
pub(crate) struct Compactions {
    /// The revision of the last finished compaction; -1 before the first.
    pub finished: i64,
    /// The revision of the last scheduled one.
    scheduled: i64,
    /// Whether a sweep may have deleted rows without finishing.
    is_partly_swept: bool,
    /// The progress of [`Store::compaction_step`].
    sweep: Option<Sweep>,
    /// Rows of family `key` deleted since the start.
    pub deleted: u64,
}

impl Compactions {
    /// After a start, an unfinished compaction is scheduled again.
    pub fn resume(finished: i64, scheduled: i64) -> Self {
        Self {
            finished,
            scheduled,
            is_partly_swept: scheduled > finished,
            sweep: None,
            deleted: 0,
        }
    }

    /// Schedules a compaction. Returns the previous one if that is finished. Only then does the new hash cover every
    /// revision in between, and only then does etcd keep it.
    pub fn schedule(&mut self, revision: i64) -> Option<i64> {
        let previous = (!self.has_work()).then_some(self.finished);
        self.scheduled = revision;
        previous
    }

    /// Whether there is anything to do.
    pub fn has_work(&self) -> bool {
        self.scheduled > self.finished
    }
}

impl<E: Engine> Store<E> {
    /// Begins a sweep for all scheduled compactions, if there are any. Apply all its steps before the next one begins.
    pub fn begin_sweep(&self) -> Option<Sweep> {
        let Compactions {
            finished,
            scheduled,
            is_partly_swept,
            ..
        } = self.compactions;
        self.compactions
            .has_work()
            .then(|| Sweep::new(finished, scheduled, is_partly_swept))
    }

    /// Deletes the rows of a step.
    ///
    /// # Errors
    /// An engine error.
    pub fn apply_sweep(&mut self, step: SweepStep) -> Result<CompactionProgress, Error> {
        let to = step.to;
        self.compactions.is_partly_swept = true;
        let mut counters = self.view_ref().counters;
        counters.count_row(-step.freed);
        self.compactions.deleted += step.rows;

        let mut batch = step.batch;
        if step.is_last {
            let finished = Revision::start(to).encode();
            let previous_row = self.engine().get(Family::Meta, rows::FINISHED_COMPACT)?;
            if previous_row.is_none() {
                counters.count_row(rows::row_bytes(
                    rows::FINISHED_COMPACT.len(),
                    finished.len(),
                ));
            }
            batch.put(Family::Meta, rows::FINISHED_COMPACT, finished);
            failpoint::COMPACT_BEFORE_SET_FINISHED.hit();
        } else if batch.is_empty() {
            return Ok(CompactionProgress::More);
        } else {
            failpoint::COMPACT_BEFORE_COMMIT_BATCH.hit();
        }

        batch.put(Family::Meta, rows::COUNTERS_KEY, counters.encode());
        self.engine().write(batch)?;

        let progress = if step.is_last {
            failpoint::COMPACT_AFTER_SET_FINISHED.hit();
            self.compactions.finished = to;
            self.compactions.is_partly_swept = false;
            CompactionProgress::Finished(to)
        } else {
            failpoint::COMPACT_AFTER_COMMIT_BATCH.hit();
            CompactionProgress::More
        };
        self.republish(counters)?;
        Ok(progress)
    }

    /// Reads and applies one step, for a caller without another thread.
    ///
    /// # Errors
    /// An engine error, or damage.
    pub fn compaction_step(&mut self) -> Result<CompactionProgress, Error> {
        let sweep = self.compactions.sweep.take();
        let Some(mut sweep) = sweep.or_else(|| self.begin_sweep()) else {
            return Ok(CompactionProgress::Idle);
        };
        let step = sweep.read_step(self.engine())?;
        self.compactions.sweep = (!step.is_last).then_some(sweep);
        self.apply_sweep(step)
    }
}

/// The hash that etcd computes while it compacts: over the rows that remain and all rows since the previous compaction.
/// It holds the state from before the first row was deleted, and any thread may compute it.
#[derive(Debug)]
pub struct CompactionHash<S> {
    pub(crate) view: View<S>,
    pub(crate) previous: i64,
    pub(crate) revision: i64,
}

impl<S: Read> CompactionHash<S> {
    /// The same hash over another handle of its snapshot, as [`View::map_snapshot`].
    #[must_use]
    pub fn map_snapshot(self, map: impl FnOnce(&S) -> S) -> Self
    where
        S: Clone,
    {
        let view = self.view.map_snapshot(map);
        Self { view, ..self }
    }

    /// The revision of its compaction.
    pub fn revision(&self) -> i64 {
        self.revision
    }

    /// Computes the hash and keeps it for [`View::hash_kv`]. `on_row` gets the bytes of each row that is read, and may
    /// pause the thread.
    ///
    /// # Errors
    /// An engine error, or damage.
    pub fn compute(self, mut on_row: impl FnMut(usize)) -> Result<KeyValueHash, Error> {
        let rows = &self.view.snapshot;
        let upper = Revision::start(self.revision + 1).encode();
        let superseded = find_superseded(rows, self.revision, self.previous, &mut on_row)?;
        let has_surviving_rows = self.has_surviving_rows()?;

        let mut hasher = Hasher::new(self.previous, self.revision);
        let mut cursor = rows.scan(Family::Key, b"", Some(&upper))?;
        while cursor.is_valid() {
            let key = cursor.key();
            let value = cursor.value();
            let row = decode_row_key(key)?;
            let is_compacted = row.revision.main <= self.previous;
            if !(is_compacted && has_surviving_rows && superseded.contains(&row.revision)) {
                hasher.add(row, key, value);
            }
            on_row(key.len() + value.len());
            cursor.next()?;
        }

        let hash = hasher.finish();
        self.view.keep_hash(hash);
        Ok(hash)
    }

    /// etcd filters nothing when it has nothing to keep: no key alive, no tombstone at the
    /// compacted revision itself.
    fn has_surviving_rows(&self) -> Result<bool, Error> {
        if self
            .view
            .reader()
            .count(KeyRange::new(b"", &[0]), self.revision)?
            > 0
        {
            return Ok(true);
        }

        let lower = Revision::start(self.revision).encode();
        let upper = Revision::start(self.revision + 1).encode();
        let rows = &self.view.snapshot;
        let mut cursor = rows.scan(Family::Key, &lower, Some(&upper))?;
        while cursor.is_valid() {
            if decode_row_key(cursor.key())?.tombstone {
                return Ok(true);
            }
            cursor.next()?;
        }
        Ok(false)
    }
}

/// The versions up to revision `compacted` that changes up to revision `until` have superseded.
pub(crate) fn find_superseded<R: Read>(
    rows: &R,
    until: i64,
    compacted: i64,
    mut on_row: impl FnMut(usize),
) -> Result<FxHashSet<Revision>, Error> {
    let mut found = FxHashSet::default();
    if compacted < 0 {
        // Before the first compaction, when the history is at its longest.
        return Ok(found);
    }
    let mut cursor = rows.scan(Family::Hist, b"", None)?;
    while cursor.is_valid() {
        let key = cursor.key();
        let value = cursor.value();
        let superseding = rows::superseding_of(key)?;
        let superseded = rows::decode_superseded(value)?.revision;
        if superseding.main <= until && superseded != Revision::NONE && superseded.main <= compacted
        {
            found.insert(superseded);
        }
        on_row(key.len() + value.len());
        cursor.next()?;
    }
    Ok(found)
}
