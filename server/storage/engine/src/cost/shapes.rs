//! The write patterns of the cost test. Each leaves the store in a shape that could make later requests expensive.

use std::{ops::RangeInclusive, sync::Arc};

use mvcc::{CompactionProgress, Engine, Family, Store};
use proto::etcdserverpb::{DeleteRangeRequest, PutRequest};
use rand::{Rng, seq::IndexedRandom};

use super::Run;
use crate::{Options, RocksEngine};

pub const PREFIXES: [&str; 5] = ["a", "b", "c", "d", "e"];
pub const LEASES: RangeInclusive<i64> = 1..=3;
pub const SHORT_VALUE_BYTES: usize = 20;
/// The size of Kubernetes' objects.
pub const LONG_VALUE_BYTES: RangeInclusive<usize> = 2000..=20_000;
/// The number of different keys under a prefix.
const KEYS: usize = 1_000_000;
const WRITES_PER_BATCH: usize = 200;

/// A write pattern for one prefix, or an operation on the whole store, that could make later requests expensive.
#[derive(Clone, Copy, Debug)]
pub enum Shape {
    /// Many new keys.
    Filled,
    /// New keys with long values.
    LongValues,
    /// One key is written again and again.
    HotKey,
    /// Items are added at the tail and taken from the head.
    Queue,
    /// Holders of a lock come and go, each with a random key and a lease.
    Lock,
    /// All keys are deleted.
    Emptied,
    /// All keys but one in 500 are deleted.
    Thinned,
    Compacted,
    Flushed,
    Restarted,
}

pub const SHAPES: [Shape; 10] = {
    use Shape::{
        Compacted, Emptied, Filled, Flushed, HotKey, Lock, LongValues, Queue, Restarted, Thinned,
    };
    [
        Filled, LongValues, HotKey, Queue, Lock, Emptied, Thinned, Compacted, Flushed, Restarted,
    ]
};

/// One request that changes one key.
pub enum Write {
    Put {
        key: String,
        value_bytes: usize,
        lease: i64,
    },
    Delete(String),
}

impl Write {
    /// A put without a lease.
    pub fn put(key: String, value_bytes: usize) -> Self {
        Self::Put {
            key,
            value_bytes,
            lease: 0,
        }
    }
}

fn numbered_key(prefix: &str, number: usize) -> String {
    format!("{prefix}/{number:07}")
}

impl Run {
    pub fn random_key(&mut self, prefix: &str) -> String {
        numbered_key(prefix, self.rng.random_range(0..KEYS))
    }

    pub fn grant_leases(&mut self) {
        let mut writer = self.store.begin();
        for lease in LEASES {
            writer
                .put_row(Family::Lease, &lease.to_be_bytes(), b"")
                .unwrap();
        }
        writer.commit().unwrap();
    }

    /// Applies the writes as one batch, to the store and to the model.
    pub fn write(&mut self, writes: Vec<Write>) {
        let mut writer = self.store.begin();
        for write in writes {
            match write {
                Write::Put {
                    key,
                    value_bytes,
                    lease,
                } => {
                    let request = PutRequest {
                        key: key.clone().into(),
                        value: vec![b'v'; value_bytes].into(),
                        lease,
                        ..PutRequest::default()
                    };
                    writer.put(&request).unwrap();
                    self.model.record(key, writer.revision(), Some(value_bytes));
                }
                Write::Delete(key) => {
                    let request = DeleteRangeRequest {
                        key: key.clone().into(),
                        ..DeleteRangeRequest::default()
                    };
                    if writer.delete_range(&request).unwrap().deleted > 0 {
                        self.model.record(key, writer.revision(), None);
                    }
                }
            }
        }
        writer.commit().unwrap();
    }

    /// Applies a write pattern to a random prefix, or an operation to the whole store.
    pub fn add_shape(mut self, shape: Shape) -> Self {
        let prefix = *PREFIXES.choose(&mut self.rng).unwrap();
        self.description += &format!(", {shape:?} {prefix}");

        let mut writes = self.writes_of(shape, prefix).into_iter().peekable();
        while writes.peek().is_some() {
            self.write(writes.by_ref().take(WRITES_PER_BATCH).collect());
        }
        match shape {
            Shape::Compacted => self.compact(),
            Shape::Flushed => self.store.engine().flush_all(true).unwrap(),
            Shape::Restarted => return self.restart(),
            _ => {}
        }
        self
    }

    /// The writes that give `prefix` a shape. Shapes of the whole store need none.
    fn writes_of(&mut self, shape: Shape, prefix: &str) -> Vec<Write> {
        let count = self.rng.random_range(5000..15_000);
        let put_short = |key| Write::put(key, SHORT_VALUE_BYTES);
        let mut writes = Vec::new();
        match shape {
            Shape::Filled => writes.extend((0..count).map(|_| put_short(self.random_key(prefix)))),
            Shape::LongValues => {
                for _ in 0..count / 20 {
                    let value_bytes = self.rng.random_range(LONG_VALUE_BYTES);
                    writes.push(Write::put(self.random_key(prefix), value_bytes));
                }
            }
            Shape::HotKey => {
                let key = self.random_key(prefix);
                writes.extend((0..count).map(|_| put_short(key.clone())));
            }
            Shape::Queue => {
                const QUEUED_ITEMS: usize = 50;
                for item in 0..count {
                    writes.push(put_short(numbered_key(prefix, item + QUEUED_ITEMS)));
                    writes.push(Write::Delete(numbered_key(prefix, item)));
                }
            }
            Shape::Lock => {
                let lease = self.rng.random_range(LEASES);
                for _ in 0..count {
                    let key = self.random_key(prefix);
                    writes.push(Write::Put {
                        key: key.clone(),
                        value_bytes: 0,
                        lease,
                    });
                    writes.push(Write::Delete(key));
                }
            }
            Shape::Emptied => {
                writes.extend(self.model.live_keys(prefix).into_iter().map(Write::Delete))
            }
            Shape::Thinned => {
                let mut deleted = self.model.live_keys(prefix);
                // One key in 500 is spared.
                deleted.retain(|_| !self.rng.random_ratio(1, 500));
                writes.extend(deleted.into_iter().map(Write::Delete));
            }
            Shape::Compacted | Shape::Flushed | Shape::Restarted => {}
        }
        writes
    }

    /// Compacts all history, and deletes its rows.
    fn compact(&mut self) {
        let mut writer = self.store.begin();
        let revision = writer.revision();
        if revision > writer.compact_revision() {
            writer.compact(revision).unwrap();
        }
        writer.commit().unwrap();
        while self.store.compaction_step().unwrap() != CompactionProgress::Idle {}
        self.model.compacted = revision;
    }

    /// Opens the store again, which forgets the gaps.
    fn restart(mut self) -> Self {
        let folder = self.store.engine().path().parent().unwrap().to_owned();
        self.store.engine().flush_all(true).unwrap();
        drop(self.store);
        let engine = RocksEngine::open(&folder, &Options::default()).unwrap();
        self.store = Store::open(Arc::new(engine)).unwrap();
        self
    }
}
