//! Writes rows into an etcd database file.

use std::io::{self, Write};

use bolt::{Plan, Planner, Writer};
use mvcc::Read;
use state::{BucketSink, CopyError};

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
    let mut sink = Planning(Planner::new());
    rows.copy_to(&mut sink).map_err(io::Error::other)?;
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

pub(crate) struct Planning(Planner);

impl Planning {
    pub fn begin() -> Self {
        Self(Planner::new())
    }

    pub fn finish(self) -> io::Result<Plan> {
        self.0.finish().map_err(io::Error::other)
    }
}

impl BucketSink for Planning {
    type Error = bolt::Error;

    fn bucket(&mut self, name: &str) -> Result<(), bolt::Error> {
        self.0.bucket(name.as_bytes())
    }

    fn row(&mut self, key: &[u8], value: &[u8]) -> Result<(), bolt::Error> {
        self.0.row(key, value.len())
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
