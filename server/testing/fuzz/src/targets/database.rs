//! A bbolt file: read, checked, and taken over as the state of a member.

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

pub(super) fn read(input: &[u8]) {
    let Ok(database) = Database::open(input) else {
        return;
    };
    let is_intact = database.check().is_ok();

    let mut rows = 0;
    for bucket in database.buckets().unwrap_or_default() {
        if let Ok(bucket_rows) = database.rows(&bucket) {
            rows += bucket_rows.filter(Result::is_ok).count();
        }
    }
    // A tree whose pages are all in the file cannot have more rows than the file has bytes.
    assert!(rows <= input.len(), "{rows} rows");

    let engine = Arc::new(MemEngine::new());
    if state::import(&*engine, &DatabaseSource(&database)).is_err() {
        return;
    }
    // An imported state either opens or is rejected. The state from an intact file must be valid.
    let opened = Machine::open(Arc::clone(&engine), machine::OPTIONS);
    if let Ok(machine) = opened
        && is_intact
    {
        let checked = machine.published().view.check();
        assert!(checked.is_ok(), "{checked:?}");
    }
}

struct PlannerSink(Planner);

impl BucketSink for PlannerSink {
    type Error = bolt::Error;

    fn bucket(&mut self, name: &str) -> Result<(), bolt::Error> {
        self.0.bucket(name.as_bytes())
    }

    fn row(&mut self, key: &[u8], value: &[u8]) -> Result<(), bolt::Error> {
        self.0.row(key, value.len())
    }
}

struct WriterSink(Writer<Vec<u8>>);

impl BucketSink for WriterSink {
    type Error = bolt::Error;

    fn bucket(&mut self, name: &str) -> Result<(), bolt::Error> {
        self.0.bucket(name.as_bytes())
    }

    fn row(&mut self, key: &[u8], value: &[u8]) -> Result<(), bolt::Error> {
        self.0.row(key, value)
    }
}

/// The databases of machines that some entries were applied to.
pub(super) fn seeds() -> Vec<Vec<u8>> {
    let seeds = machine::seeds();
    seeds
        .iter()
        .map(|entries| {
            let engine = machine::engine_after(entries);
            let mut plan = PlannerSink(Planner::new());
            state::export(&*engine, &mut plan).unwrap();
            let writer = Writer::new(plan.0.finish().unwrap(), Vec::new()).unwrap();
            let mut sink = WriterSink(writer);
            state::export(&*engine, &mut sink).unwrap();
            sink.0.finish().unwrap()
        })
        .collect()
}
