//! Writes rows into an etcd database file.

use std::io::{self, BufWriter, Write};

use aws_lc_rs::digest;
use bolt::{Plan, Planner, Writer};
use mvcc::{Family, Read, View};
use state::{BucketSink, BucketSource, CopyError, Rewritten};

/// The longest key in bucket `key`: a revision of 17 bytes and the mark of a tombstone.
const MAX_ROW_KEY_BYTES: usize = 18;
/// The size of the write buffer for a snapshot file.
const BUFFER_BYTES: usize = 1 << 20;

/// A source of etcd's buckets that can be read repeatedly, and yields the same rows each time.
pub trait Rows {
    /// Passes all buckets with their rows to `sink`.
    ///
    /// # Errors
    /// Errors of the sink or of the state.
    fn copy_to<K: BucketSink>(&self, sink: &mut K) -> Result<(), CopyError<K::Error>>;
}

/// The state in an engine.
#[derive(Clone, Copy, Debug)]
pub struct State<'a, S>(
    /// A snapshot of the engine.
    pub &'a S,
);

impl<S: Read> Rows for State<'_, S> {
    fn copy_to<K: BucketSink>(&self, sink: &mut K) -> Result<(), CopyError<K::Error>> {
        state::export(self.0, sink)
    }
}

impl<B: BucketSource<Error = bolt::Error>> Rows for Rewritten<'_, B> {
    fn copy_to<K: BucketSink>(&self, sink: &mut K) -> Result<(), CopyError<K::Error>> {
        copy_buckets(self, sink)
    }
}

/// [`Rows::copy_to`] for the buckets of a database file.
pub(crate) fn copy_buckets<K: BucketSink>(
    source: &impl BucketSource<Error = bolt::Error>,
    sink: &mut K,
) -> Result<(), CopyError<K::Error>> {
    let damaged = |error: bolt::Error| mvcc::Error::Damaged(error.to_string());
    for bucket in source.buckets().map_err(damaged)? {
        let Ok(name) = std::str::from_utf8(&bucket) else {
            let name = String::from_utf8_lossy(&bucket).into_owned();
            return Err(CopyError::Bucket(name));
        };
        sink.begin_bucket(name).map_err(CopyError::SinkOrSource)?;
        for row in source.rows(&bucket).map_err(damaged)? {
            let (key, value) = row.map_err(damaged)?;
            sink.add_row(&key, &value)
                .map_err(CopyError::SinkOrSource)?;
        }
    }
    Ok(())
}

/// Lays out a database file from the lengths of the rows.
///
/// # Errors
/// Reading `rows` fails, or a row does not fit into such a file.
pub fn plan<R: Rows>(rows: &R) -> io::Result<Plan> {
    let mut sink = DatabasePlanner::begin();
    rows.copy_to(&mut sink).map_err(io::Error::other)?;
    sink.finish()
}

/// Lays out the database file of a store from the size that the store has counted, without reading its keys. Up to
/// 5 % of the file is then free pages.
///
/// # Errors
/// See [`plan`].
pub fn plan_by_size<S: Read>(view: &View<S>) -> io::Result<Plan> {
    let mut sink = DatabasePlanner {
        key_bucket_bytes: Some(view.max_version_bytes().map_err(io::Error::other)?),
        ..DatabasePlanner::begin()
    };
    state::export(view.snapshot(), &mut sink).map_err(io::Error::other)?;
    sink.finish()
}

/// Writes the database file in the layout that `plan` describes.
///
/// # Errors
/// Reading `rows` or writing `file` fails.
pub fn write<R: Rows>(rows: &R, plan: Plan, file: impl Write) -> io::Result<()> {
    let mut sink = DatabaseWriter::begin(plan, file)?;
    rows.copy_to(&mut sink).map_err(io::Error::other)?;
    sink.finish()
}

/// Writes a snapshot file for etcd's tools: the database, and then its SHA-256.
///
/// # Errors
/// See [`write`].
pub fn write_with_checksum<R: Rows>(rows: &R, file: impl Write) -> io::Result<()> {
    let mut writer = HashingWriter {
        file: BufWriter::with_capacity(BUFFER_BYTES, file),
        hasher: digest::Context::new(&digest::SHA256),
    };
    write(rows, plan(rows)?, &mut writer)?;
    let HashingWriter { mut file, hasher } = writer;
    file.write_all(hasher.finish().as_ref())?;
    file.flush()
}

/// Writes to a file, and hashes all written bytes.
struct HashingWriter<W> {
    file: W,
    hasher: digest::Context,
}

impl<W: Write> Write for HashingWriter<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let written = self.file.write(bytes)?;
        self.hasher.update(&bytes[..written]);
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}

/// The first pass over the rows: it computes the layout of the file from their lengths.
pub(crate) struct DatabasePlanner {
    planner: Planner,
    /// If set, this many bytes are reserved for bucket `key`, and its rows are not read.
    key_bucket_bytes: Option<u64>,
}

impl DatabasePlanner {
    pub fn begin() -> Self {
        Self {
            planner: Planner::new(),
            key_bucket_bytes: None,
        }
    }

    pub fn finish(self) -> io::Result<Plan> {
        self.planner.finish().map_err(io::Error::other)
    }

    fn reserved_bytes(&self, bucket: &str) -> Option<u64> {
        self.key_bucket_bytes
            .filter(|_| bucket == Family::Key.name())
    }
}

impl BucketSink for DatabasePlanner {
    type Error = bolt::Error;

    fn begin_bucket(&mut self, name: &str) -> Result<(), bolt::Error> {
        match self.reserved_bytes(name) {
            Some(bytes) => self
                .planner
                .reserve_bucket(name.as_bytes(), bytes, MAX_ROW_KEY_BYTES),
            None => self.planner.bucket(name.as_bytes()),
        }
    }

    fn add_row(&mut self, key: &[u8], value: &[u8]) -> Result<(), bolt::Error> {
        self.planner.row(key, value.len())
    }

    fn needs_rows(&self, bucket: &str) -> bool {
        self.reserved_bytes(bucket).is_none()
    }
}

/// The second pass over the rows: it writes them in the planned layout.
pub(crate) struct DatabaseWriter<W: Write> {
    writer: Writer<W>,
}

impl<W: Write> DatabaseWriter<W> {
    pub fn begin(plan: Plan, file: W) -> io::Result<Self> {
        let writer = Writer::new(plan, file).map_err(io::Error::other)?;
        Ok(Self { writer })
    }

    pub fn finish(self) -> io::Result<()> {
        let mut file = self.writer.finish().map_err(io::Error::other)?;
        file.flush()
    }
}

impl<W: Write> BucketSink for DatabaseWriter<W> {
    type Error = bolt::Error;

    fn begin_bucket(&mut self, name: &str) -> Result<(), bolt::Error> {
        self.writer.bucket(name.as_bytes())
    }

    fn add_row(&mut self, key: &[u8], value: &[u8]) -> Result<(), bolt::Error> {
        self.writer.row(key, value)
    }
}
