//! Fuzzes the reading and checking of a bbolt file, and its import into a state machine.

use std::sync::Arc;

use bolt::{Database, Planner, Writer};
use mvcc::MemEngine;
use state::{BucketRow, BucketSink, BucketSource, Machine};

use super::machine;

/// A database as a source of rows.
struct DatabaseSource<'a>(&'a Database<&'a [u8]>);

impl BucketSource for DatabaseSource<'_> {
    type Error = bolt::Error;

    fn buckets(&self) -> Result<Vec<Vec<u8>>, bolt::Error> {
        self.0.buckets()
    }

    fn rows(
        &self,
        bucket: &[u8],
    ) -> Result<impl Iterator<Item = BucketRow<bolt::Error>>, bolt::Error> {
        self.0.rows(bucket)
    }
}

/// Opens the input as a bbolt file, reads all its rows, and imports them into a state machine.
pub(super) fn read(input: &[u8]) {
    let Ok(database) = Database::open(input) else {
        return;
    };
    let is_intact = database.check().is_ok();

    let mut row_count = 0;
    for bucket in database.buckets().unwrap_or_default() {
        if let Ok(bucket_rows) = database.rows(&bucket) {
            row_count += bucket_rows.filter(Result::is_ok).count();
        }
    }
    // A tree whose pages are all in the file cannot have more rows than the file has bytes.
    assert!(row_count <= input.len(), "{row_count} rows");

    let engine = Arc::new(MemEngine::new());
    if state::import(&*engine, &DatabaseSource(&database)).is_err() {
        return;
    }
    // An imported state may fail to open. If it opens, and the file was intact, it must pass the consistency check.
    let opened = Machine::open(Arc::clone(&engine), machine::OPTIONS);
    if let Ok(machine) = opened
        && is_intact
    {
        let checked = machine.published().view.check();
        assert!(checked.is_ok(), "{checked:?}");
    }
}

/// The first pass of an export, which lays out the file from the sizes of the rows.
struct PlannerSink(Planner);

impl BucketSink for PlannerSink {
    type Error = bolt::Error;

    fn begin_bucket(&mut self, name: &str) -> Result<(), bolt::Error> {
        self.0.bucket(name.as_bytes())
    }

    fn add_row(&mut self, key: &[u8], value: &[u8]) -> Result<(), bolt::Error> {
        self.0.row(key, value.len())
    }
}

/// The second pass of an export, which writes the rows.
struct WriterSink(Writer<Vec<u8>>);

impl BucketSink for WriterSink {
    type Error = bolt::Error;

    fn begin_bucket(&mut self, name: &str) -> Result<(), bolt::Error> {
        self.0.bucket(name.as_bytes())
    }

    fn add_row(&mut self, key: &[u8], value: &[u8]) -> Result<(), bolt::Error> {
        self.0.row(key, value)
    }
}

/// Applies each seed of the `apply` target to a state machine, and exports the result as a bbolt file.
pub(super) fn seeds() -> Vec<Vec<u8>> {
    let seeds = machine::seeds();
    seeds
        .iter()
        .map(|entries| {
            let engine = machine::engine_after(entries);
            let mut planner_sink = PlannerSink(Planner::new());
            state::export(&*engine, &mut planner_sink).unwrap();
            let writer = Writer::new(planner_sink.0.finish().unwrap(), Vec::new()).unwrap();
            let mut writer_sink = WriterSink(writer);
            state::export(&*engine, &mut writer_sink).unwrap();
            writer_sink.0.finish().unwrap()
        })
        .collect()
}
