//! The in-memory engine, for the simulator and the tests of the core. It behaves like RocksDB without a log where that
//! matters: snapshots are immutable, and a crash leaves a prefix of the batches that includes everything flushed.

use std::{collections::BTreeMap, ops::Bound, sync::Arc};

use bytes::Bytes;
use parking_lot::RwLock;

use crate::{
    batch::WriteBatch,
    engine::{Cursor, Engine, EngineError, Family, Read, is_empty_range},
};

type Rows = BTreeMap<Bytes, Bytes>;
type Row = (Bytes, Bytes);

/// All families at one moment. A clone shares the rows; the first write after a clone copies the
/// families that it touches, which is fine at the sizes of tests.
#[derive(Clone, Debug, Default)]
pub struct MemSnapshot {
    families: [Arc<Rows>; Family::ALL.len()],
}

impl MemSnapshot {
    fn rows(&self, family: Family) -> &Rows {
        &self.families[family as usize]
    }

    fn range<'a>(
        &'a self,
        family: Family,
        lower: &[u8],
        upper: Option<&[u8]>,
    ) -> Box<dyn Iterator<Item = Row> + 'a> {
        // BTreeMap panics on crossed bounds, so those are replaced by the empty range `lower < key <= lower`.
        let crossed = is_empty_range(lower, upper);
        let bounds = if crossed {
            (Bound::Excluded(lower), Bound::Included(lower))
        } else {
            (
                Bound::Included(lower),
                upper.map_or(Bound::Unbounded, Bound::Excluded),
            )
        };
        let range = self.rows(family).range::<[u8], _>(bounds);
        Box::new(range.map(|(key, value)| (key.clone(), value.clone())))
    }

    fn apply(&mut self, batch: &WriteBatch) {
        for (family, rows) in Family::ALL.into_iter().zip(&mut self.families) {
            for (key, value) in batch.range(family, b"", None) {
                let rows = Arc::make_mut(rows);
                let key = Bytes::copy_from_slice(key);
                match value {
                    Some(value) => rows.insert(key, Bytes::copy_from_slice(value)),
                    None => rows.remove(&key),
                };
            }
        }
    }

    fn byte_len(&self) -> u64 {
        self.families
            .iter()
            .flat_map(|rows| rows.iter())
            .map(|(key, value)| (key.len() + value.len()) as u64)
            .sum()
    }
}

impl Read for MemSnapshot {
    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        Ok(self.rows(family).get(key).cloned())
    }

    fn scan<'a>(
        &'a self,
        family: Family,
        lower: &[u8],
        upper: Option<&[u8]>,
    ) -> Result<Box<dyn Cursor + 'a>, EngineError> {
        let rows = self.range(family, lower, upper);
        Ok(MemCursor::boxed(rows))
    }
}

/// Rows are cloned as they pass: they share their bytes.
struct MemCursor<'a> {
    rows: Box<dyn Iterator<Item = Row> + 'a>,
    current: Option<Row>,
}

impl<'a> MemCursor<'a> {
    fn boxed(mut rows: Box<dyn Iterator<Item = Row> + 'a>) -> Box<dyn Cursor + 'a> {
        let current = rows.next();
        Box::new(Self { rows, current })
    }
}

impl Cursor for MemCursor<'_> {
    fn is_valid(&self) -> bool {
        self.current.is_some()
    }

    fn key(&self) -> &[u8] {
        self.current.as_ref().map_or(&[], |(key, _)| key)
    }

    fn value(&self) -> &[u8] {
        self.current.as_ref().map_or(&[], |(_, value)| value)
    }

    fn next(&mut self) -> Result<(), EngineError> {
        self.current = self.rows.next();
        Ok(())
    }
}

#[derive(Debug, Default)]
struct State {
    latest: MemSnapshot,
    durable: MemSnapshot,
    /// The batches since the last flush, in order. A crash may lose any number of them from the end.
    unflushed: Vec<Arc<WriteBatch>>,
    /// Whether `latest` has parts of an unfinished batch, which no flush makes durable.
    has_parts: bool,
}

/// An [`Engine`] that keeps everything in memory.
#[derive(Debug, Default)]
pub struct MemEngine {
    state: RwLock<State>,
}

impl MemEngine {
    /// An empty engine.
    pub fn new() -> Self {
        Self::default()
    }

    /// How many batches were written since the last flush.
    pub fn unflushed_batches(&self) -> usize {
        self.state.read().unflushed.len()
    }

    /// One step of [`Engine::defragment`]: rewrites a family. As in RocksDB, it first flushes that family together with
    /// all others. Otherwise a crash between two steps could leave a batch in only some families.
    ///
    /// # Errors
    /// It never fails.
    pub fn rewrite_family(&self, family: Family) -> Result<(), EngineError> {
        self.flush_all(true)?;
        let mut state = self.state.write();
        // Rows in memory have no space to reclaim, so the rewrite is a plain copy.
        let rows = Rows::clone(state.durable.rows(family));
        state.durable.families[family as usize] = Arc::new(rows);
        Ok(())
    }

    /// The engine after a crash in which the oldest `kept` unflushed batches survive. With `usize::MAX` all survive.
    #[must_use]
    pub fn crash(&self, kept: usize) -> Self {
        let state = self.state.read();
        let mut durable = state.durable.clone();
        for batch in state.unflushed.iter().take(kept) {
            durable.apply(batch);
        }
        Self {
            state: RwLock::new(State {
                latest: durable.clone(),
                durable,
                ..State::default()
            }),
        }
    }
}

impl Read for MemEngine {
    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        self.state.read().latest.get(family, key)
    }

    fn scan<'a>(
        &'a self,
        family: Family,
        lower: &[u8],
        upper: Option<&[u8]>,
    ) -> Result<Box<dyn Cursor + 'a>, EngineError> {
        // A scan of the engine is a scan of its state at this moment, as RocksDB's iterators are.
        let state = self.state.read();
        let rows: Vec<_> = state.latest.range(family, lower, upper).collect();
        Ok(MemCursor::boxed(Box::new(rows.into_iter())))
    }
}

impl Engine for MemEngine {
    type Snapshot = MemSnapshot;

    fn snapshot(&self) -> Result<MemSnapshot, EngineError> {
        Ok(self.state.read().latest.clone())
    }

    fn write(&self, batch: impl Into<Arc<WriteBatch>>) -> Result<(), EngineError> {
        let batch = batch.into();
        let mut state = self.state.write();
        state.latest.apply(&batch);
        if std::mem::take(&mut state.has_parts) {
            state.durable = state.latest.clone();
        } else {
            state.unflushed.push(batch);
        }
        Ok(())
    }

    fn write_part(&self, part: &Arc<WriteBatch>) -> Result<bool, EngineError> {
        self.flush_all(true)?;
        let mut state = self.state.write();
        state.has_parts = true;
        state.latest.apply(part);
        Ok(true)
    }

    fn flush_all(&self, _wait: bool) -> Result<(), EngineError> {
        let mut state = self.state.write();
        if !state.has_parts {
            state.durable = state.latest.clone();
            state.unflushed.clear();
        }
        Ok(())
    }

    fn persisted(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        self.state.read().durable.get(family, key)
    }

    fn unflushed_bytes(&self) -> u64 {
        let state = self.state.read();
        state
            .unflushed
            .iter()
            .map(|batch| batch.bytes().len() as u64)
            .sum()
    }

    fn disk_bytes(&self) -> u64 {
        self.state.read().durable.byte_len()
    }

    fn defragment(&self) -> Result<(), EngineError> {
        Family::ALL
            .into_iter()
            .try_for_each(|family| self.rewrite_family(family))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::conformance::{self, EngineFactory};

    struct InMemory {
        /// How many of the unflushed batches survive each crash.
        kept: usize,
    }

    impl EngineFactory for InMemory {
        type Engine = MemEngine;

        fn open(&mut self) -> MemEngine {
            MemEngine::new()
        }

        fn crash(&mut self, engine: MemEngine) -> MemEngine {
            engine.crash(self.kept)
        }
    }

    #[test]
    fn memory_engine_conforms_after_any_crash() {
        for kept in 0..4 {
            conformance::check(&mut InMemory { kept });
        }
    }

    /// The suite must notice an engine that loses a flushed batch, or it proves nothing.
    #[test]
    #[should_panic(expected = "lost a flushed batch")]
    fn suite_detects_a_lost_flush() {
        struct Forgetful;
        impl EngineFactory for Forgetful {
            type Engine = MemEngine;
            fn open(&mut self) -> MemEngine {
                MemEngine::new()
            }
            fn crash(&mut self, _: MemEngine) -> MemEngine {
                MemEngine::new()
            }
        }
        conformance::check(&mut Forgetful);
    }

    /// The suite must notice an engine that keeps only a part of a batch.
    #[test]
    #[should_panic(expected = "a part of a batch")]
    fn suite_detects_a_torn_batch() {
        struct Tearing;
        impl EngineFactory for Tearing {
            type Engine = MemEngine;
            fn open(&mut self) -> MemEngine {
                MemEngine::new()
            }
            fn crash(&mut self, engine: MemEngine) -> MemEngine {
                {
                    let mut state = engine.state.write();
                    if let Some(batch) = state.unflushed.last_mut() {
                        // Of the last unflushed batch, keep only the first row of family `meta`.
                        let mut torn = WriteBatch::default();
                        if let Some((key, Some(value))) = batch.nth(Family::Meta, 0) {
                            torn.put(Family::Meta, key, value);
                        }
                        *batch = torn.into();
                    }
                }
                let keep_all_batches = usize::MAX;
                engine.crash(keep_all_batches)
            }
        }
        conformance::check(&mut Tearing);
    }
}
