//! Finishes the compactions that `Writer::compact` schedules. A *sweep* deletes the rows that can no longer be read, in
//! bounded steps, while requests are applied in between. Also computes the hash that etcd keeps of each compaction.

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
    /// The compaction at this revision has deleted all its rows.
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
    /// The number of rows of family `key` deleted since the store was opened.
    pub deleted_row_count: u64,
}

impl Compactions {
    /// After a start, an unfinished compaction is scheduled again.
    pub fn resume(finished: i64, scheduled: i64) -> Self {
        Self {
            finished,
            scheduled,
            is_partly_swept: scheduled > finished,
            sweep: None,
            deleted_row_count: 0,
        }
    }

    /// Schedules a compaction. Returns the revision of the previous one if that is finished. etcd keeps a hash of the
    /// new compaction only in that case, because only then does the hash cover all revisions between the two.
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
    /// Begins a sweep for all scheduled compactions, if there are any. Apply all its steps before beginning another
    /// sweep.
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
        let compact_revision = step.compact_revision;
        self.compactions.is_partly_swept = true;
        let mut counters = self.view_ref().counters;
        counters.add_to_size(-step.freed_bytes);
        self.compactions.deleted_row_count += step.deleted_row_count;

        let mut batch = step.batch;
        if step.is_last {
            let finished_row = Revision::start(compact_revision).encode();
            // The first compaction creates the "finished" row, which adds to the size. Later ones only overwrite it.
            let previous_row = self
                .engine()
                .get(Family::Meta, rows::FINISHED_COMPACT_KEY)?;
            if previous_row.is_none() {
                counters.add_to_size(rows::row_bytes(
                    rows::FINISHED_COMPACT_KEY.len(),
                    finished_row.len(),
                ));
            }
            batch.put(Family::Meta, rows::FINISHED_COMPACT_KEY, finished_row);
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
            self.compactions.finished = compact_revision;
            self.compactions.is_partly_swept = false;
            CompactionProgress::Finished(compact_revision)
        } else {
            failpoint::COMPACT_AFTER_COMMIT_BATCH.hit();
            CompactionProgress::More
        };
        self.refresh_view(counters)?;
        Ok(progress)
    }

    /// Reads and applies one step, for a caller that does not read steps on a background thread.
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

/// A job that computes the hash that etcd takes while it compacts. The hash covers the older rows that this compaction
/// keeps, and all rows since the previous compaction. The job holds a view from before any deletion, and runs on any
/// thread.
#[derive(Debug)]
pub struct CompactionHash<S> {
    pub(crate) view: View<S>,
    pub(crate) previous_compaction: i64,
    pub(crate) revision: i64,
}

impl<S: Read> CompactionHash<S> {
    /// The same job with other read options for its snapshot; see [`View::map_snapshot`].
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

    /// Computes the hash and keeps it for [`View::hash_kv`]. `on_row` gets the size of each row that is read, and may
    /// pause the thread.
    ///
    /// # Errors
    /// An engine error, damage, or the error with which `on_row` ends the job.
    pub fn compute<E: From<Error>>(
        self,
        mut on_row: impl FnMut(usize) -> Result<(), E>,
    ) -> Result<KeyValueHash, E> {
        let rows = &self.view.snapshot;
        let upper = Revision::start(self.revision + 1).encode();
        let superseded =
            find_superseded(rows, self.revision, self.previous_compaction, &mut on_row)?;
        let has_surviving_rows = self.has_surviving_rows()?;

        let mut hasher = Hasher::new(self.previous_compaction, self.revision);
        let cursor = rows.scan(Family::Key, b"", Some(&upper));
        let mut cursor = cursor.map_err(Error::from)?;
        while cursor.is_valid() {
            let key = cursor.key();
            let value = cursor.value();
            let row_key = decode_row_key(key)?;
            let predates_previous_compaction = row_key.revision.main <= self.previous_compaction;
            // As in etcd, an old row is left out if this compaction deletes it, unless no row survives at all.
            let is_filtered_out = predates_previous_compaction
                && has_surviving_rows
                && superseded.contains(&row_key.revision);
            if !is_filtered_out {
                hasher.add(row_key, key, value);
            }
            on_row(key.len() + value.len())?;
            cursor.next().map_err(Error::from)?;
        }

        let hash = hasher.finish();
        self.view.keep_hash(hash);
        Ok(hash)
    }

    /// Whether the compaction keeps any row: a live key, or a tombstone at the compacted revision itself. If it keeps
    /// none, etcd filters no rows out of the hash, so Cairn does not either.
    fn has_surviving_rows(&self) -> Result<bool, Error> {
        let all_keys = KeyRange::new(b"", &[0]);
        if self.view.reader().count(all_keys, self.revision)? > 0 {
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

/// Finds the versions written by revision `compacted` and superseded by revision `until`. `on_row` gets the size of
/// each row that is read, and may pause the thread or end the search.
pub(crate) fn find_superseded<R: Read, E: From<Error>>(
    rows: &R,
    until: i64,
    compacted: i64,
    mut on_row: impl FnMut(usize) -> Result<(), E>,
) -> Result<FxHashSet<Revision>, E> {
    let mut found = FxHashSet::default();
    if compacted < 0 {
        // Nothing is compacted yet. Skip the scan: the history is at its longest before the first compaction.
        return Ok(found);
    }
    let mut cursor = rows.scan(Family::History, b"", None).map_err(Error::from)?;
    while cursor.is_valid() {
        let key = cursor.key();
        let value = cursor.value();
        let superseding = rows::superseding_revision(key)?;
        let superseded = rows::decode_superseded(value)?.revision;
        if superseding.main <= until && superseded != Revision::NONE && superseded.main <= compacted
        {
            found.insert(superseded);
        }
        on_row(key.len() + value.len())?;
        cursor.next().map_err(Error::from)?;
    }
    Ok(found)
}
