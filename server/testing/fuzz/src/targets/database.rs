//! A bbolt file: read, checked, and taken over as the state of a member.

use std::sync::Arc;

use bolt::{Database, Planner, Writer};
use mvcc::MemEngine;
use state::{BucketRow, BucketSink, BucketSource, Machine};

use super::machine;

/// A database as a source of rows.
struct Tables<'a>(&'a Database<&'a [u8]>);

impl BucketSource for Tables<'_> {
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
    let whole = database.check().is_ok();
    let mut rows = 0;
    for bucket in database.buckets().unwrap_or_default() {
        if let Ok(found) = database.rows(&bucket) {
            rows += found.filter(Result::is_ok).count();
        }
    }
    // A tree whose pages are all in the file cannot have more rows than the file has bytes.
    assert!(rows <= input.len(), "{rows} rows");
    let engine = Arc::new(MemEngine::new());
    if state::import(&*engine, &Tables(&database)).is_err() {
        return;
    }
    // An imported state either opens or is rejected. The state from an intact file must be valid.
    let opened = Machine::open(Arc::clone(&engine), machine::OPTIONS);
    if let Ok(machine) = opened
        && whole
    {
        let checked = machine.published().view.check();
        assert!(checked.is_ok(), "{checked:?}");
    }
}

struct Planning(Planner);

impl BucketSink for Planning {
    type Error = bolt::Error;

    fn bucket(&mut self, name: &str) -> Result<(), bolt::Error> {
        self.0.bucket(name.as_bytes())
    }

    fn row(&mut self, key: &[u8], value: &[u8]) -> Result<(), bolt::Error> {
        self.0.row(key, value.len())
    }
}

struct Writing(Writer<Vec<u8>>);

impl BucketSink for Writing {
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
    let databases = seeds.iter().map(|entries| {
        let engine = machine::of(entries);
        let mut plan = Planning(Planner::new());
        state::export(&*engine, &mut plan).unwrap();
        let writer = Writer::new(plan.0.finish().unwrap(), Vec::new()).unwrap();
        let mut writing = Writing(writer);
        state::export(&*engine, &mut writing).unwrap();
        writing.0.finish().unwrap()
    });
    databases.collect()
}
