//! Reads many versions from family `key`, within the bytes that a request may hold.

use std::cell::Cell;

use bytes::Bytes;

use crate::{
    engine::{Family, Read},
    error::Error,
    reader::{Reader, missing_row_error},
    revision::Revision,
    rows::MAX_INLINE_BYTES,
};

/// Maximum number of rows in one `multi_get`. They are all in memory before the budget can refuse them.
const MAX_ROWS_PER_LOOKUP: usize = 256;
/// The rows that a read fetches at first. Their size tells how many to fetch next, and how long the response will be.
pub(crate) const SAMPLE_ROWS: usize = 16;
/// The approximate number of bytes that one fetch should have. They then stay in the CPU's cache until they are copied.
const FETCH_BYTES: usize = 512 << 10;
/// Maximum number of rows in one fetch. That is a whole page of Kubernetes.
const MAX_ROWS_PER_FETCH: usize = 512;
/// Opening a cursor pays off from this many versions on.
const MIN_SCANNED_VERSIONS: usize = if cfg!(test) { 3 } else { 32 };
/// Versions are scanned if most of them are at most this many changes apart. Otherwise they are looked up.
const MAX_SCANNED_DISTANCE: i64 = if cfg!(test) { 8 } else { 16 };
/// A scan steps to a version that is at most this many changes away, and seeks to others.
const MAX_STEPS: i64 = 6;

/// Reserves memory for a response of this many bytes in all. Returns false if there is none.
type Reserve = Box<dyn Fn(usize) -> bool + Send>;

/// How many bytes one read may return, and how many rows it fetches at once.
pub struct ReadBudget {
    limit: usize,
    remaining: Cell<usize>,
    reserve: Option<Reserve>,
    reserved: Cell<usize>,
    rows_per_fetch: Cell<usize>,
}

impl ReadBudget {
    /// A budget of about `bytes` bytes of rows.
    pub fn new(bytes: usize) -> Self {
        Self {
            limit: bytes,
            remaining: Cell::new(bytes),
            reserve: None,
            reserved: Cell::new(0),
            rows_per_fetch: Cell::new(SAMPLE_ROWS),
        }
    }

    /// The same for a read that calls `reserve` before it takes more memory, and fails with [`Error::TooLong`] if that
    /// refuses. It asks as soon as its first rows suggest its size, so little of its work is lost.
    pub fn reserving(bytes: usize, reserve: impl Fn(usize) -> bool + Send + 'static) -> Self {
        Self {
            reserve: Some(Box::new(reserve)),
            ..Self::new(bytes)
        }
    }

    /// Announces that the read will probably spend this many more bytes.
    pub(crate) fn expect(&self, bytes: usize) -> Result<(), Error> {
        self.reserve_in_all(self.spent().saturating_add(bytes))
    }

    fn spent(&self) -> usize {
        self.limit - self.remaining()
    }

    fn reserve_in_all(&self, bytes: usize) -> Result<(), Error> {
        if let Some(reserve) = &self.reserve
            && bytes.min(self.limit) > self.reserved.get()
        {
            // With a margin, so that not each row asks.
            let bytes = bytes.saturating_add(bytes / 8).min(self.limit);
            reserve(bytes).then_some(()).ok_or(Error::TooLong)?;
            self.reserved.set(bytes);
        }
        Ok(())
    }

    /// The bytes that are not spent yet.
    pub fn remaining(&self) -> usize {
        self.remaining.get()
    }

    pub(crate) fn spend(&self, bytes: usize) -> Result<(), Error> {
        let remaining = self.remaining.get().checked_sub(bytes);
        self.remaining.set(remaining.ok_or(Error::TooLong)?);
        self.reserve_in_all(self.spent())
    }

    /// How many versions should be fetched next, by the size of the last ones.
    pub(crate) fn rows_per_fetch(&self) -> usize {
        self.rows_per_fetch.get()
    }

    fn adapt_fetch_size(&self, rows: usize, bytes: usize) {
        let fitting_rows = FETCH_BYTES * rows / bytes.max(1);
        self.rows_per_fetch
            .set(fitting_rows.clamp(1, MAX_ROWS_PER_FETCH));
    }
}

impl Default for ReadBudget {
    /// No limit.
    fn default() -> Self {
        Self::new(usize::MAX)
    }
}

/// The revision of a version, and its position in the result.
type Wanted = (Revision, usize);

impl<R: Read> Reader<'_, R> {
    /// Reads the rows of family `key` at `revisions`. A missing row is reported as damage.
    pub fn versions(&self, revisions: impl Iterator<Item = Revision>) -> Result<Vec<Bytes>, Error> {
        let mut wanted: Vec<Wanted> = revisions.zip(0..).collect();
        wanted.sort_unstable();
        let mut versions = vec![Bytes::new(); wanted.len()];

        // Keys that are renewed in turn, as Kubernetes' leases are, have their versions close together.
        let is_close = |pair: &&[Wanted]| distance(pair[0].0, pair[1].0) <= MAX_SCANNED_DISTANCE;
        if wanted.len() >= MIN_SCANNED_VERSIONS
            && wanted.windows(2).filter(is_close).count() >= wanted.len() * 2 / 3
        {
            self.scan_versions(&wanted, &mut versions)?;
        } else {
            self.look_up_versions(&wanted, &mut versions)?;
        }
        Ok(versions)
    }

    fn look_up_versions(&self, mut wanted: &[Wanted], versions: &mut [Bytes]) -> Result<(), Error> {
        while !wanted.is_empty() {
            let count = self.budget.rows_per_fetch().min(MAX_ROWS_PER_LOOKUP);
            let (chunk, later) = wanted.split_at(count.min(wanted.len()));
            wanted = later;
            let keys: Vec<_> = chunk.iter().map(|(at, _)| at.to_bytes()).collect();
            let keys: Vec<&[u8]> = keys.iter().map(|key| &key[..]).collect();
            let rows = self.rows.multi_get(Family::Key, &keys)?;
            let bytes = rows.iter().flatten().map(Bytes::len).sum();
            self.budget.spend(bytes)?;
            self.budget.adapt_fetch_size(rows.len(), bytes);
            for (&(revision, position), row) in chunk.iter().zip(rows) {
                versions[position] = row.ok_or_else(|| missing_row_error(revision))?;
            }
        }
        Ok(())
    }

    fn scan_versions(&self, wanted: &[Wanted], versions: &mut [Bytes]) -> Result<(), Error> {
        let (first, last) = (wanted[0].0, wanted[wanted.len() - 1].0);
        let end = Revision::start(last.main + 1).to_bytes();
        let mut cursor = self.rows.scan(Family::Key, &first.to_bytes(), Some(&end))?;
        let mut previous = first;
        // A step reads the row that it passes. Other keys' values may be huge, so the first long one ends all stepping.
        let mut has_passed_long_value = false;

        for &(revision, position) in wanted {
            let key = revision.to_bytes();
            let steps = Some(distance(previous, revision)).filter(|steps| *steps <= MAX_STEPS);
            for _ in 0..steps.unwrap_or(0) {
                if has_passed_long_value || !cursor.is_before(&key) {
                    break;
                }
                cursor.next()?;
                has_passed_long_value =
                    cursor.value().len() > MAX_INLINE_BYTES && cursor.key() != key;
            }
            cursor.skip_to(&key)?;
            if cursor.key() != key {
                return Err(missing_row_error(revision));
            }
            self.budget.spend(cursor.value().len())?;
            versions[position] = Bytes::copy_from_slice(cursor.value());
            previous = revision;
        }
        let bytes = versions.iter().map(Bytes::len).sum();
        self.budget.adapt_fetch_size(versions.len(), bytes);
        Ok(())
    }
}

/// How many changes lead from one to a later one, if the transactions between them have one change each.
fn distance(from: Revision, to: Revision) -> i64 {
    if from.main == to.main {
        to.sub - from.sub
    } else {
        to.main - from.main + to.sub
    }
}
