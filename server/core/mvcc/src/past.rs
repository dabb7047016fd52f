//! How a range at a past revision differs from the current one.
//!
//! The range had two kinds of versions at that revision: rows of family `cur` that have not changed since, and versions
//! that later changes have superseded. This module finds the second kind, in the index of changes or in family `hist`.

use std::{iter::Peekable, vec};

use crate::{
    change_index::{FEW_BYTES, RowKind, Search},
    engine::{Cursor, Family, Read, is_empty_range},
    error::Error,
    reader::{KeyRange, Reader},
    revision::Revision,
    rows,
};

/// Reading one key's rows of family `hist` costs about as much as looking through this many bytes of the index.
const HISTORY_COST_BYTES_PER_KEY: usize = if cfg!(test) { 100 } else { 2048 };
/// A range looks through at most this many bytes of the index for its versions, because it may keep all their keys.
const MAX_LISTED_BYTES: usize = 4 << 20;
/// A cursor steps over at most this many versions of one key. Beyond that, a seek costs less.
const MAX_CURSOR_STEPS: usize = if cfg!(test) { 2 } else { 8 };

impl<R: Read> Reader<'_, R> {
    /// Looking through more bytes of the index than this costs more than reading family `hist` for `keys`.
    fn history_cost_bytes(&self, keys: KeyRange<'_>) -> usize {
        let live_keys = self.counts.count_at_most(keys.lower, keys.upper) as usize;
        // Even a range without keys may have the history of many deleted ones, as the prefix of a lock does.
        FEW_BYTES + live_keys * HISTORY_COST_BYTES_PER_KEY
    }

    /// Finds the superseded versions of at least the lowest `limit` keys that a range had at a past revision.
    pub fn superseded_versions(
        &self,
        keys: KeyRange<'_>,
        revision: i64,
        limit: usize,
    ) -> Result<SupersededVersions<'_>, Error> {
        let search = Search {
            kind: RowKind::Changes,
            keys,
            revision,
            max_bytes: self.history_cost_bytes(keys).min(MAX_LISTED_BYTES),
        };
        let mut versions: Vec<(Vec<u8>, Revision)> = Vec::new();
        let mut first_unwanted: Option<Vec<u8>> = None;
        let is_found = self.change_index.search(self.rows, &search, |change| {
            // A key's later changes supersede versions newer than `revision`. So only its first change matches, and no
            // key is listed twice.
            let wanted = KeyRange {
                upper: first_unwanted.as_deref().or(keys.upper),
                ..keys
            };
            let version = change.superseded;
            if version.main <= revision && version != Revision::NONE && wanted.contains(change.key)
            {
                versions.push((change.key.to_vec(), version));
                if versions.len() / 2 > limit {
                    // Keep the lowest keys, and end the range after them. Most later changes then need no place.
                    versions.select_nth_unstable(limit);
                    first_unwanted = versions.drain(limit..).next().map(|(key, _)| key);
                }
            }
        })?;

        if !is_found {
            return ChangedKeys::open(self.rows, keys, revision).map(SupersededVersions::Scanned);
        }
        versions.sort_unstable();
        Ok(SupersededVersions::Listed(versions.into_iter().peekable()))
    }

    /// How many keys a range had at a past revision.
    pub fn count_past(&self, keys: KeyRange<'_>, revision: i64) -> Result<u64, Error> {
        if is_empty_range(keys.lower, keys.upper) {
            return Ok(0);
        }
        let search = Search {
            kind: RowKind::CreationsAndDeletions,
            keys,
            revision,
            max_bytes: self.history_cost_bytes(keys),
        };
        let mut growth = 0;
        let is_found = self.change_index.search(self.rows, &search, |change| {
            if change.growth() != 0 && keys.contains(change.key) {
                growth += change.growth();
            }
        })?;
        if is_found {
            return self.count_before_growth(keys, growth);
        }

        let known = self
            .past_counts
            .and_then(|counts| counts.smallest_around(keys, revision));
        let count = match known {
            Some(known) if known.lower == keys.lower => return Ok(known.count),
            Some(known) => {
                let earlier_pages = KeyRange {
                    lower: &known.lower,
                    upper: Some(keys.lower),
                    single: false,
                };
                let earlier_keys = self.count_from_history(earlier_pages, revision)?;
                known.count.checked_sub(earlier_keys).ok_or_else(|| {
                    Error::Damaged("a range has fewer keys than a part of it".to_owned())
                })?
            }
            None => self.count_from_history(keys, revision)?,
        };
        if let Some(counts) = self.past_counts {
            counts.record(keys, revision, count);
        }
        Ok(count)
    }

    /// Counts without the index, by comparing the past and the present of each key that has changed.
    fn count_from_history(&self, keys: KeyRange<'_>, revision: i64) -> Result<u64, Error> {
        let mut growth = 0;
        let mut changed_keys = ChangedKeys::open(self.rows, keys, revision)?;
        while let Some((key, superseded)) = changed_keys.next_until(None)? {
            // `superseded` belongs to the key's first change after `revision`, so it is the version at `revision`.
            let existed = superseded != Revision::NONE;
            let exists = self.rows.get(Family::Current, &key)?.is_some();
            growth += i64::from(exists) - i64::from(existed);
        }
        self.count_before_growth(keys, growth)
    }

    /// How many keys a range had before it gained `growth` keys.
    fn count_before_growth(&self, keys: KeyRange<'_>, growth: i64) -> Result<u64, Error> {
        let current = self.counts.count(self.rows, keys.lower, keys.upper)?;
        u64::try_from(current as i64 - growth)
            .map_err(|_| Error::Damaged("history has more creations than keys".to_owned()))
    }
}

/// The versions that a range had at a past revision and that were superseded since, in the order of their keys.
pub(crate) enum SupersededVersions<'a> {
    /// Taken from the index of changes: each key with the revision of its version.
    Listed(Peekable<vec::IntoIter<(Vec<u8>, Revision)>>),
    /// Read from family `hist` while the caller advances.
    Scanned(ChangedKeys<'a>),
}

impl SupersededVersions<'_> {
    /// Returns the revision of the next version, unless there is a `last_key` and the version's key is above it.
    pub fn next_until(&mut self, last_key: Option<&[u8]>) -> Result<Option<Revision>, Error> {
        match self {
            Self::Listed(versions) => {
                let next =
                    versions.next_if(|(key, _)| last_key.is_none_or(|last| &key[..] <= last));
                Ok(next.map(|(_, version)| version))
            }
            Self::Scanned(changed_keys) => {
                while let Some((_, superseded)) = changed_keys.next_until(last_key)? {
                    // If the change superseded nothing, the key did not exist at the past revision, so it is skipped.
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
pub(crate) struct ChangedKeys<'a> {
    cursor: Box<dyn Cursor + 'a>,
    /// Only changes after this revision count.
    revision: i64,
}

impl<'a> ChangedKeys<'a> {
    fn open(rows: &'a impl Read, keys: KeyRange<'_>, revision: i64) -> Result<Self, Error> {
        let lower = rows::history_prefix(keys.lower);
        let upper = keys.upper.map(rows::history_prefix);
        Ok(Self {
            cursor: rows.scan(Family::History, &lower, upper.as_deref())?,
            revision,
        })
    }

    /// Returns the next changed key, and the version that its first change after `self.revision` superseded. It reads
    /// no further than `last_key`, so that a short page of a list does not pay for the history of later keys.
    fn next_until(
        &mut self,
        last_key: Option<&[u8]>,
    ) -> Result<Option<(Vec<u8>, Revision)>, Error> {
        let end = last_key.map(rows::history_end);
        while self.cursor.is_valid() && end.as_deref().is_none_or(|end| self.cursor.key() < end) {
            let (key, change) = rows::decode_history_key(self.cursor.key())?;
            if change.main <= self.revision {
                // This change is too old. Go to the key's first later change, or to the next key if there is none.
                self.skip_to(&rows::history_key(&key, Revision::start(self.revision + 1)))?;
                continue;
            }
            let superseded = rows::decode_superseded(self.cursor.value())?.revision;
            self.skip_to(&rows::history_end(&key))?;
            return Ok(Some((key, superseded)));
        }
        Ok(None)
    }

    /// Moves the cursor to the first row at or after `target`. It tries a few steps and then seeks, because one key may
    /// have millions of versions.
    fn skip_to(&mut self, target: &[u8]) -> Result<(), Error> {
        for _ in 0..MAX_CURSOR_STEPS {
            self.cursor.next()?;
            if !self.cursor.is_before(target) {
                return Ok(());
            }
        }
        self.cursor.skip_to(target)?;
        Ok(())
    }
}
