//! How a range at a past revision differs from the current one.
//!
//! The range had two kinds of versions at that revision: rows of family `cur` that have not changed since, and versions
//! that later changes have superseded. This module finds the second kind, in the recent changes or in family `hist`.

use std::{iter::Peekable, vec};

use crate::{
    engine::{Cursor, Family, Read},
    error::Error,
    reader::{KeyRange, Reader},
    recent::ChangeWindow,
    revision::Revision,
    rows,
};

/// Reading one key's rows of family `hist` costs about as much as looking at this many recent changes.
const CHANGES_PER_HIST_KEY: u64 = 32;
/// A cursor steps over at most this many versions of one key. Beyond that, opening a new cursor costs less.
const MAX_STEPS: usize = if cfg!(test) { 2 } else { 32 };

impl<R: Read> Reader<'_, R> {
    /// The changes after `revision`, if all are in memory and reading them costs less than the history of `keys`.
    pub fn changes_after(&self, keys: KeyRange<'_>, revision: i64) -> Option<ChangeWindow> {
        let start = Revision::start(revision + 1);
        let window = self.recent?.between(start, self.revision);
        let hist_cost = self.counts.at_most(keys.lower, keys.upper) * CHANGES_PER_HIST_KEY;
        (window.start == start && window.max_len() as u64 <= hist_cost).then_some(window)
    }

    /// The keys of a range that were created after `revision`, minus those that were deleted.
    pub fn growth_after(&self, keys: KeyRange<'_>, revision: i64) -> Result<i64, Error> {
        let mut growth = 0;
        if let Some(window) = self.changes_after(keys, revision) {
            window.iter().for_each(|(change, key)| {
                let is_creation = change.superseded == Revision::NONE;
                if (is_creation || change.is_deletion) && keys.contains(key) {
                    growth += if is_creation { 1 } else { -1 };
                }
            });
            return Ok(growth);
        }

        let mut changed_keys = ChangedKeys::open(self.rows, keys, revision)?;
        while let Some((key, superseded)) = changed_keys.next_until(None)? {
            let existed = superseded != Revision::NONE;
            let exists = self.rows.get(Family::Cur, &key)?.is_some();
            growth += i64::from(exists) - i64::from(existed);
        }
        Ok(growth)
    }
}

/// The versions that a range had at a past revision and that were superseded since, in the order of their keys.
pub(crate) enum SupersededVersions<'a, R> {
    /// From the recent changes, each with its key.
    Listed(Peekable<vec::IntoIter<(&'a [u8], Revision)>>),
    /// From family `hist`.
    Scanned(ChangedKeys<'a, R>),
}

impl<'a, R: Read> SupersededVersions<'a, R> {
    /// Finds the first `limit` of them among the changes after `revision`.
    pub fn from_recent(
        window: &'a ChangeWindow,
        keys: KeyRange<'_>,
        revision: i64,
        limit: usize,
    ) -> Self {
        // Only the first change of a key after `revision` supersedes so old a version, so no key is listed twice.
        let mut versions = Vec::new();
        window.iter().for_each(|(change, key)| {
            let superseded = change.superseded;
            if superseded.main <= revision && superseded != Revision::NONE && keys.contains(key) {
                versions.push((key, superseded));
            }
        });
        if versions.len() > limit {
            versions.select_nth_unstable(limit);
            versions.truncate(limit);
        }
        versions.sort_unstable();
        Self::Listed(versions.into_iter().peekable())
    }

    /// The next version, unless its key is above `last_key`.
    pub fn next_until(&mut self, last_key: Option<&[u8]>) -> Result<Option<Revision>, Error> {
        match self {
            Self::Listed(versions) => {
                let next = versions.next_if(|(key, _)| last_key.is_none_or(|last| *key <= last));
                Ok(next.map(|(_, version)| version))
            }
            Self::Scanned(changed_keys) => {
                while let Some((_, superseded)) = changed_keys.next_until(last_key)? {
                    // A change that superseded nothing created its key, which the range did not have yet.
                    if superseded != Revision::NONE {
                        return Ok(Some(superseded));
                    }
                }
                Ok(None)
            }
        }
    }
}

/// Reads from family `hist` which keys of a range have changed after a revision.
pub(crate) struct ChangedKeys<'a, R> {
    rows: &'a R,
    cursor: Box<dyn Cursor + 'a>,
    /// The end of the range, as a row key of family `hist`.
    upper: Option<Vec<u8>>,
    revision: i64,
}

impl<'a, R: Read> ChangedKeys<'a, R> {
    pub fn open(rows: &'a R, keys: KeyRange<'_>, revision: i64) -> Result<Self, Error> {
        let lower = rows::hist_prefix(keys.lower);
        let upper = keys.upper.map(rows::hist_prefix);
        Ok(Self {
            rows,
            cursor: rows.scan(Family::Hist, &lower, upper.as_deref())?,
            upper,
            revision,
        })
    }

    /// The next changed key, and the version that its first change superseded. It reads no further than `last_key`, so
    /// that a short page does not pay for the history of the keys behind it.
    fn next_until(
        &mut self,
        last_key: Option<&[u8]>,
    ) -> Result<Option<(Vec<u8>, Revision)>, Error> {
        let end = last_key.map(rows::hist_end);
        while self.cursor.is_valid() && end.as_deref().is_none_or(|end| self.cursor.key() < end) {
            let (key, change) = rows::decode_hist_key(self.cursor.key())?;
            if change.main <= self.revision {
                self.skip_to(&rows::hist_key(&key, Revision::start(self.revision + 1)))?;
                continue;
            }
            let superseded = rows::decode_superseded(self.cursor.value())?.revision;
            self.skip_to(&rows::hist_end(&key))?;
            return Ok(Some((key, superseded)));
        }
        Ok(None)
    }

    /// Moves the cursor to the first row at or after `target`. One key may have millions of versions before that.
    fn skip_to(&mut self, target: &[u8]) -> Result<(), Error> {
        for _ in 0..MAX_STEPS {
            self.cursor.next()?;
            if !self.cursor.is_valid() || self.cursor.key() >= target {
                return Ok(());
            }
        }
        self.cursor = self
            .rows
            .scan(Family::Hist, target, self.upper.as_deref())?;
        Ok(())
    }
}
