//! Writes rows into an etcd database file.

use std::io::{self, Write};

use bolt::{Plan, Planner, Writer};
use mvcc::{Family, Read, View};
use state::{BucketSink, CopyError};

/// The longest key of bucket `key`: a revision with the mark of a tombstone.
const MAX_REVISION_BYTES: usize = 18;

/// A state that can be read repeatedly, and yields the same rows each time.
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
    /// A snapshot of it.
    pub &'a S,
);

impl<S: Read> Rows for State<'_, S> {
    fn copy_to<K: BucketSink>(&self, sink: &mut K) -> Result<(), CopyError<K::Error>> {
        state::export(self.0, sink)
    }
}

/// Lays out a database file from the lengths of the rows.
///
/// # Errors
/// Errors of the state, and rows that such a file cannot hold.
pub fn plan<R: Rows>(rows: &R) -> io::Result<Plan> {
    let mut sink = DatabasePlanner::begin();
    rows.copy_to(&mut sink).map_err(io::Error::other)?;
    sink.finish()
}

/// Lays out the database file of a store without reading its keys, from the size that the store has counted. Up to 5 % of
/// the file are free pages.
///
/// # Errors
/// See [`plan`].
pub fn plan_by_size<S: Read>(view: &View<S>) -> io::Result<Plan> {
    let mut sink = DatabasePlanner {
        version_bytes: Some(view.max_version_bytes().map_err(io::Error::other)?),
        ..DatabasePlanner::begin()
    };
    state::export(view.snapshot(), &mut sink).map_err(io::Error::other)?;
    sink.finish()
}

/// Writes the file as it was laid out.
///
/// # Errors
/// Errors of the state or of `file`.
pub fn write<R: Rows>(rows: &R, plan: Plan, file: impl Write) -> io::Result<()> {
    let mut sink = DatabaseWriter::begin(plan, file)?;
    rows.copy_to(&mut sink).map_err(io::Error::other)?;
    sink.finish()
}

pub(crate) struct DatabasePlanner {
    planner: Planner,
    /// The bytes to reserve for bucket `key`, instead of taking its rows.
    version_bytes: Option<u64>,
}

impl DatabasePlanner {
    pub fn begin() -> Self {
        Self {
            planner: Planner::new(),
            version_bytes: None,
        }
    }

    pub fn finish(self) -> io::Result<Plan> {
        self.planner.finish().map_err(io::Error::other)
    }

    fn reserved_bytes(&self, bucket: &str) -> Option<u64> {
        self.version_bytes.filter(|_| bucket == Family::Key.name())
    }
}

impl BucketSink for DatabasePlanner {
    type Error = bolt::Error;

    fn bucket(&mut self, name: &str) -> Result<(), bolt::Error> {
        match self.reserved_bytes(name) {
            Some(bytes) => self
                .planner
                .reserve_bucket(name.as_bytes(), bytes, MAX_REVISION_BYTES),
            None => self.planner.bucket(name.as_bytes()),
        }
    }

    fn row(&mut self, key: &[u8], value: &[u8]) -> Result<(), bolt::Error> {
        self.planner.row(key, value.len())
    }

    fn needs_rows(&self, bucket: &str) -> bool {
        self.reserved_bytes(bucket).is_none()
    }
}

pub(crate) struct DatabaseWriter<W: Write>(Writer<W>);

impl<W: Write> DatabaseWriter<W> {
    pub fn begin(plan: Plan, file: W) -> io::Result<Self> {
        Writer::new(plan, file).map(Self).map_err(io::Error::other)
    }

    pub fn finish(self) -> io::Result<()> {
        let mut file = self.0.finish().map_err(io::Error::other)?;
        file.flush()
    }
}

impl<W: Write> BucketSink for DatabaseWriter<W> {
    type Error = bolt::Error;

    fn bucket(&mut self, name: &str) -> Result<(), bolt::Error> {
        self.0.bucket(name.as_bytes())
    }

    fn row(&mut self, key: &[u8], value: &[u8]) -> Result<(), bolt::Error> {
        self.0.row(key, value)
    }
}
