//! How a range at a past revision differs from the current one.
//!
//! The range had two kinds of versions at that revision: rows of family `cur` that have not changed since, and versions
//! that later changes have superseded. This module finds the second kind, in the index of changes or in family `hist`.
//!
//! Either of them can cost a thousand times as much as the other. The index has the changes of all ranges, and `hist`
//! has the keys that this range ever had, whose number is not known. So a read takes turns: see [`Attempts`].

use std::{iter::Peekable, ops::ControlFlow, vec};

use crate::{
    change_index::{RowKind, Search},
    engine::{Cursor, Family, Read, is_empty_range},
    error::Error,
    reader::{KeyRange, Reader},
    revision::Revision,
    rows,
};

/// Reading one key's rows of family `hist` costs about as much as looking through this many bytes of the index.
const HISTORY_COST_BYTES_PER_KEY: usize = if cfg!(test) { 100 } else { 2048 };
/// The same for opening a cursor on that family, which has many files.
const HISTORY_COST_BYTES_PER_SCAN: usize = if cfg!(test) { 100 } else { 128 << 10 };
/// A cursor steps over at most this many versions of one key. Beyond that, a seek costs less.
const MAX_CURSOR_STEPS: usize = if cfg!(test) { 2 } else { 8 };

/// Keys in their order, each with the revision of a version.
type VersionList = Vec<(Vec<u8>, Revision)>;

/// The attempts of one read to use the index of changes. The first may cost what the range's live keys would in family
/// `hist`. If that is too little, the reader scans `hist`, and doubles the limit whenever the scan has cost as much.
/// So beyond the first attempt it pays at most three times the price of the cheaper way.
struct Attempts<'a> {
    search: Search<'a>,
    /// What the scan of family `hist` has cost so far.
    history_bytes: usize,
}

impl<'a> Attempts<'a> {
    fn new(kind: RowKind, keys: KeyRange<'a>, revision: i64, live_keys: usize) -> Self {
        Self {
            search: Search {
                kind,
                keys,
                revision,
                max_bytes: HISTORY_COST_BYTES_PER_SCAN + live_keys * HISTORY_COST_BYTES_PER_KEY,
            },
            history_bytes: HISTORY_COST_BYTES_PER_SCAN,
        }
    }

    /// Counts a key that was read from family `hist`. Returns the next attempt if it is due.
    fn after_history_key(&mut self) -> Option<&Search<'a>> {
        self.history_bytes += HISTORY_COST_BYTES_PER_KEY;
        if self.history_bytes <= self.search.max_bytes {
            return None;
        }
        self.search.max_bytes *= 2;
        Some(&self.search)
    }
}

impl<R: Read> Reader<'_, R> {
    fn live_keys_at_most(&self, keys: KeyRange<'_>) -> usize {
        self.counts.count_at_most(keys.lower, keys.upper) as usize
    }

    /// Finds the superseded versions of at least the lowest `limit` keys that a range had at a past revision.
    pub fn superseded_versions<'a>(
        &'a self,
        keys: KeyRange<'a>,
        revision: i64,
        limit: usize,
    ) -> Result<SupersededVersions<'a, R>, Error> {
        let live_keys = self.live_keys_at_most(keys).min(limit);
        let attempts = Attempts::new(RowKind::Changes, keys, revision, live_keys);
        let source = match self.list_superseded(&attempts.search, limit)? {
            Some(versions) => Source::Listed(versions.into_iter().peekable()),
            None => Source::Scanned(HistoryKeys::open(self.rows, keys, revision)?),
        };
        Ok(SupersededVersions {
            reader: self,
            limit,
            attempts,
            source,
        })
    }

    /// The same from the index of changes, unless that takes too long, or more memory than the response may.
    fn list_superseded(
        &self,
        search: &Search<'_>,
        limit: usize,
    ) -> Result<Option<VersionList>, Error> {
        let entry_bytes = |key: &[u8]| key.len() + size_of::<(Vec<u8>, Revision)>();
        let mut versions = VersionList::new();
        let mut listed_bytes = 0;
        let mut first_unwanted: Option<Vec<u8>> = None;
        let is_found = self.change_index.search(self.rows, search, |change| {
            // A key's later changes supersede versions newer than the revision. So only its first change matches, and
            // no key is listed twice.
            let version = change.superseded;
            let wanted = KeyRange {
                upper: first_unwanted.as_deref().or(search.keys.upper),
                ..search.keys
            };
            if version.main > search.revision
                || version == Revision::NONE
                || !wanted.contains(change.key)
            {
                return ControlFlow::Continue(());
            }
            listed_bytes += entry_bytes(change.key);
            if listed_bytes > self.budget.remaining() {
                return ControlFlow::Break(());
            }
            versions.push((change.key.to_vec(), version));
            if versions.len() / 2 > limit {
                // Keep the lowest keys, and end the range after them. Most later changes then need no place.
                versions.select_nth_unstable(limit);
                first_unwanted = versions.drain(limit..).next().map(|(key, _)| key);
                listed_bytes = versions.iter().map(|(key, _)| entry_bytes(key)).sum();
            }
            ControlFlow::Continue(())
        })?;

        if !is_found {
            return Ok(None);
        }
        versions.sort_unstable();
        Ok(Some(versions))
    }

    /// How many keys a range had at a past revision.
    pub fn count_past(&self, keys: KeyRange<'_>, revision: i64) -> Result<u64, Error> {
        if is_empty_range(keys.lower, keys.upper) {
            return Ok(0);
        }
        // A count of the recent past is cheap, and would only displace others.
        let is_recent = self.change_index.has_few_after(revision);
        let past_counts = self.past_counts.filter(|_| !is_recent);
        let known = past_counts.and_then(|counts| counts.smallest_around(keys, revision));
        let count = match known {
            Some(known) if known.lower == keys.lower => return Ok(known.count),
            Some(known) => {
                let earlier_pages = KeyRange {
                    lower: &known.lower,
                    upper: Some(keys.lower),
                    single: false,
                };
                let earlier_keys = self.count_by_growth(earlier_pages, revision)?;
                known.count.checked_sub(earlier_keys).ok_or_else(|| {
                    Error::Damaged("a range has fewer keys than a part of it".to_owned())
                })?
            }
            None => self.count_by_growth(keys, revision)?,
        };
        if let Some(counts) = past_counts {
            counts.record(keys, revision, count);
        }
        Ok(count)
    }

    /// Counts the keys that a range has now, less those that it has gained since a past revision.
    fn count_by_growth(&self, keys: KeyRange<'_>, revision: i64) -> Result<u64, Error> {
        let live_keys = self.live_keys_at_most(keys);
        let attempts = Attempts::new(RowKind::CreationsAndDeletions, keys, revision, live_keys);
        let growth = match self.growth_from_index(&attempts.search)? {
            Some(growth) => growth,
            None => self.growth_from_history(attempts)?,
        };
        let current = self.counts.count(self.rows, keys.lower, keys.upper)?;
        u64::try_from(current as i64 - growth)
            .map_err(|_| Error::Damaged("history has more creations than keys".to_owned()))
    }

    fn growth_from_index(&self, search: &Search<'_>) -> Result<Option<i64>, Error> {
        let mut growth = 0;
        let is_found = self.change_index.search(self.rows, search, |change| {
            if change.growth() != 0 && search.keys.contains(change.key) {
                growth += change.growth();
            }
            ControlFlow::Continue(())
        })?;
        Ok(is_found.then_some(growth))
    }

    /// Compares the past and the present of each key that has changed, until the index turns out to be cheaper.
    fn growth_from_history(&self, mut attempts: Attempts<'_>) -> Result<i64, Error> {
        let Search { keys, revision, .. } = attempts.search;
        let mut history = HistoryKeys::open(self.rows, keys, revision)?;
        let mut growth = 0;
        while let Some(HistoryKey { key, superseded }) = history.next_until(None)? {
            if let Some(search) = attempts.after_history_key()
                && let Some(whole_growth) = self.growth_from_index(search)?
            {
                return Ok(whole_growth);
            }
            if let Some(superseded) = superseded {
                let existed = superseded != Revision::NONE;
                let exists = self.rows.get(Family::Current, &key)?.is_some();
                growth += i64::from(exists) - i64::from(existed);
            }
        }
        Ok(growth)
    }
}

/// The versions that a range had at a past revision and that were superseded since, in the order of their keys.
pub(crate) struct SupersededVersions<'a, R> {
    reader: &'a Reader<'a, R>,
    /// The caller takes at most this many versions.
    limit: usize,
    attempts: Attempts<'a>,
    source: Source<'a>,
}

enum Source<'a> {
    /// Taken from the index of changes.
    Listed(Peekable<vec::IntoIter<(Vec<u8>, Revision)>>),
    /// Read from family `hist` while the caller advances.
    Scanned(HistoryKeys<'a>),
}

impl<R: Read> SupersededVersions<'_, R> {
    /// Returns the revision of the next version, unless there is a `last_key` and the version's key is above it.
    pub fn next_until(&mut self, last_key: Option<&[u8]>) -> Result<Option<Revision>, Error> {
        loop {
            let history = match &mut self.source {
                Source::Listed(versions) => {
                    let next =
                        versions.next_if(|(key, _)| last_key.is_none_or(|last| &key[..] <= last));
                    return Ok(next.map(|(_, version)| version));
                }
                Source::Scanned(history) => history,
            };
            let Some(HistoryKey { key, superseded }) = history.next_until(last_key)? else {
                return Ok(None);
            };

            if let Some(search) = self.attempts.after_history_key() {
                // The earlier keys are done. The list begins with this one.
                let keys = KeyRange {
                    lower: &key,
                    ..search.keys
                };
                let rest = Search { keys, ..*search };
                if let Some(versions) = self.reader.list_superseded(&rest, self.limit)? {
                    self.source = Source::Listed(versions.into_iter().peekable());
                    continue;
                }
            }
            // If the change superseded nothing, the key did not exist at the past revision, so it is skipped.
            if let Some(version) = superseded.filter(|version| *version != Revision::NONE) {
                return Ok(Some(version));
            }
        }
    }
}

/// A key with changes in family `hist`.
struct HistoryKey {
    key: Vec<u8>,
    /// What its first change after the past revision superseded, and so its version then. `None` without such a change.
    superseded: Option<Revision>,
}

/// Reads the keys of a range from family `hist`.
struct HistoryKeys<'a> {
    cursor: Box<dyn Cursor + 'a>,
    /// The past revision.
    revision: i64,
}

impl<'a> HistoryKeys<'a> {
    fn open(rows: &'a impl Read, keys: KeyRange<'_>, revision: i64) -> Result<Self, Error> {
        let lower = rows::history_prefix(keys.lower);
        let upper = keys.upper.map(rows::history_prefix);
        Ok(Self {
            cursor: rows.scan(Family::History, &lower, upper.as_deref())?,
            revision,
        })
    }

    /// Returns the next key. It reads no further than `last_key`, so that a short page of a list does not pay for the
    /// history of later keys.
    fn next_until(&mut self, last_key: Option<&[u8]>) -> Result<Option<HistoryKey>, Error> {
        let is_beyond = |last_key| !self.cursor.is_before(&rows::history_end(last_key));
        if !self.cursor.is_valid() || last_key.is_some_and(is_beyond) {
            return Ok(None);
        }
        let (key, change) = rows::decode_history_key(self.cursor.key())?;
        if change.main <= self.revision {
            // This change is too old. Go to the key's first later change, or to the next key if there is none.
            let later = rows::history_key(&key, Revision::start(self.revision + 1));
            self.cursor.step_or_skip_to(&later, MAX_CURSOR_STEPS)?;
        }

        let mut superseded = None;
        let end = rows::history_end(&key);
        if self.cursor.is_before(&end) {
            superseded = Some(rows::decode_superseded(self.cursor.value())?.revision);
            self.cursor.step_or_skip_to(&end, MAX_CURSOR_STEPS)?;
        }
        Ok(Some(HistoryKey { key, superseded }))
    }
}
