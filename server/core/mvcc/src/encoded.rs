//! Builds the response to a range in key order from the stored bytes, without decoding them.

use bytes::Bytes;
use proto::{etcdserverpb::RangeRequest, framed};

use crate::{
    engine::Read,
    error::Error,
    fetch::SAMPLE_ROWS,
    key_value::around_value,
    reader::{KeyRange, Reader, Row, Sink, limit},
    revision::Revision,
    rows,
};

/// Maximum number of bytes that are reserved for rows that are not read yet.
const MAX_RESERVE_BYTES: usize = 256 << 20;
/// The keys of a range are counted to estimate its size if that may exceed this. Below, an upper bound will do.
const MAX_UNCOUNTED_BYTES: usize = 2 << 20;

/// Collects versions in their wire format.
pub(crate) struct EncodedSink<'a, R> {
    reader: &'a Reader<'a, R>,
    request: &'a RangeRequest,
    revision: i64,
    /// The number of keys in the whole range, once they are counted.
    key_count: Option<u64>,
    output: framed::KeyValuesBuilder,
    /// Versions that wait for a read from family `key`. Loaded versions wait behind an unread one, to keep the key
    /// order. Only one fetch waits, so that a response is not held twice.
    pending: Vec<PendingVersion>,
}

/// A version that cannot be added to the response yet.
enum PendingVersion {
    /// The encoded KeyValue.
    Loaded(Bytes),
    /// The revision under which family `key` has the KeyValue.
    Unread(Revision),
}

impl<'a, R: Read> EncodedSink<'a, R> {
    pub fn new(reader: &'a Reader<'a, R>, request: &'a RangeRequest, revision: i64) -> Self {
        Self {
            reader,
            request,
            revision,
            key_count: None,
            output: framed::KeyValuesBuilder::default(),
            pending: Vec::new(),
        }
    }

    /// Returns the response. `more` says whether the request's limit has left keys out.
    pub fn finish(mut self, more: bool) -> Result<framed::RangeResponse, Error> {
        self.fetch()?;
        let count = if more {
            self.count_keys()?
        } else {
            self.output.count() as u64
        };
        Ok(framed::RangeResponse {
            header: self.reader.header(),
            kvs: self.output.finish(),
            more,
            count: count as i64,
        })
    }

    fn keys(&self) -> KeyRange<'a> {
        KeyRange::new(&self.request.key, &self.request.range_end)
    }

    fn count_keys(&mut self) -> Result<u64, Error> {
        let count = match self.key_count {
            Some(count) => count,
            None => self.reader.count(self.keys(), self.revision)?,
        };
        Ok(*self.key_count.insert(count))
    }

    fn defer(&mut self, version: PendingVersion) -> Result<(), Error> {
        self.pending.push(version);
        if self.pending.len() >= self.reader.budget.rows_per_fetch() {
            self.fetch()?;
        }
        Ok(())
    }

    /// Reads the unread versions, and adds all pending versions to the response.
    fn fetch(&mut self) -> Result<(), Error> {
        let pending = std::mem::take(&mut self.pending);
        let unread = pending.iter().filter_map(|version| match version {
            PendingVersion::Loaded(_) => None,
            PendingVersion::Unread(revision) => Some(*revision),
        });
        let mut fetched = self.reader.versions(unread)?.into_iter();
        for version in pending {
            let encoded = match version {
                PendingVersion::Loaded(encoded) => Some(encoded),
                PendingVersion::Unread(_) => fetched.next(),
            };
            if let Some(encoded) = encoded {
                self.push(&encoded)?;
            }
        }
        Ok(())
    }

    fn push(&mut self, encoded: &[u8]) -> Result<(), Error> {
        if self.request.keys_only {
            self.output.push_parts(&around_value(encoded)?);
        } else {
            self.output.push(encoded);
        }
        if self.output.count() == SAMPLE_ROWS {
            self.reserve()?;
        }
        Ok(())
    }

    /// Estimates the response's size from its first rows and reserves it once, because growing would copy it.
    fn reserve(&mut self) -> Result<(), Error> {
        let row_bytes = self.output.byte_len() / SAMPLE_ROWS;
        let limit = limit(self.request).unwrap_or(usize::MAX);
        let missing_bytes = |key_count: u64| {
            let missing_rows = limit.min(key_count as usize).saturating_sub(SAMPLE_ROWS);
            row_bytes.saturating_mul(missing_rows)
        };
        let KeyRange { lower, upper, .. } = self.keys();
        let mut bytes = missing_bytes(self.reader.counts.count_at_most(lower, upper));
        if bytes > MAX_UNCOUNTED_BYTES {
            bytes = missing_bytes(self.count_keys()?);
        }

        let budget = &self.reader.budget;
        budget.expect(bytes)?;
        // Later rows may be longer. Pages that they leave untouched take no memory.
        let bytes = bytes.min(budget.remaining()).min(MAX_RESERVE_BYTES);
        self.output.reserve(bytes + bytes / 4);
        Ok(())
    }
}

impl<R: Read> Sink for EncodedSink<'_, R> {
    fn add_current(&mut self, row: Row<'_>) -> Result<(), Error> {
        let row = match &row {
            Row::Owned(row) => &row[..],
            Row::Borrowed(row) => row,
        };
        // A row lacks a long value, which must be read from family `key`.
        let encoded = match rows::split_current(row)? {
            (revision, None) if !self.request.keys_only => {
                return self.defer(PendingVersion::Unread(revision));
            }
            _ => rows::key_value_of_current(row),
        };
        if self.pending.is_empty() {
            self.push(encoded)
        } else {
            self.defer(PendingVersion::Loaded(Bytes::copy_from_slice(encoded)))
        }
    }

    fn add_superseded(&mut self, revision: Revision) -> Result<(), Error> {
        self.defer(PendingVersion::Unread(revision))
    }
}
