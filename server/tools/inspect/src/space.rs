//! What fills a store: keys, live bytes and bytes of history by prefix, and the largest keys.
//!
//! A version's size is its key plus its value. The *live* version of a key is the current one. Its *history* is all
//! other versions since the last compaction, and the key once more for each deletion.

mod drift;
mod rows;
mod tally;

use std::{
    cmp::Reverse,
    collections::BinaryHeap,
    ops::{AddAssign, SubAssign},
    sync::atomic::{AtomicU64, Ordering::Relaxed},
};

use anyhow::Result;
use bytes::Bytes;
use futures::{TryStreamExt, future::join};
use proto::mvccpb::event::EventType;
use serde::Serialize;

use self::tally::{Node, Tally};
pub use self::{drift::Drift, rows::Part};
use crate::{Compacted, Span, State, store::bytes_of};

/// Maximum memory for the prefixes. When it is reached, the smaller half of them is dropped.
const MAX_TALLY_BYTES: usize = 32 << 20;
/// The number of largest keys that are kept.
const LARGEST_KEYS: usize = 10;

/// The size of some keys.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Size {
    /// The number of keys that exist.
    pub keys: u64,
    /// The bytes of their names and current values.
    pub live_bytes: u64,
    /// The bytes that a compaction would free.
    pub history_bytes: u64,
}

impl Size {
    /// Live bytes and history together.
    pub fn bytes(self) -> u64 {
        self.live_bytes + self.history_bytes
    }
}

impl AddAssign for Size {
    fn add_assign(&mut self, other: Self) {
        self.keys += other.keys;
        self.live_bytes += other.live_bytes;
        self.history_bytes += other.history_bytes;
    }
}

impl SubAssign for Size {
    fn sub_assign(&mut self, other: Self) {
        self.keys -= other.keys;
        self.live_bytes -= other.live_bytes;
        self.history_bytes -= other.history_bytes;
    }
}

/// A key with the size of its live version.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct LargeKey {
    /// The bytes of its name and value.
    pub bytes: u64,
    /// Its name.
    pub key: Bytes,
}

/// The sizes below a prefix.
#[derive(Clone, Debug)]
pub struct Space {
    /// The prefix.
    pub prefix: Bytes,
    /// The revision that was measured.
    pub revision: i64,
    /// All keys below the prefix. This is always exact.
    pub total: Size,
    /// The largest keys, the largest first.
    pub largest_keys: Vec<LargeKey>,
    /// Why the history is not measured, and counts as 0.
    pub history_problem: Option<String>,
    /// The revision at which the history begins.
    compacted: i64,
    root: Node,
}

impl Space {
    /// Reads all keys and all history below `prefix`. `progress` counts the versions that have been read.
    ///
    /// # Errors
    /// The store fails.
    pub async fn measure(state: &State, prefix: &Bytes, progress: &AtomicU64) -> Result<Self> {
        Self::measure_within(MAX_TALLY_BYTES, state, prefix, progress).await
    }

    pub(crate) async fn measure_within(
        max_bytes: usize,
        state: &State,
        prefix: &Bytes,
        progress: &AtomicU64,
    ) -> Result<Self> {
        let span = Span::Prefix(prefix.clone());
        let mut tally = Tally::new(prefix.len(), max_bytes);
        let mut largest = BinaryHeap::new();
        let mut pages = state.pages(&span);
        let mut page = pages.next().await?;
        while let Some(kvs) = page {
            progress.fetch_add(kvs.len() as u64, Relaxed);
            let add_page = async {
                for kv in kvs {
                    let bytes = bytes_of(&kv) as u64;
                    let size = Size {
                        keys: 1,
                        live_bytes: bytes,
                        history_bytes: 0,
                    };
                    tally.add(&kv.key, size);
                    keep_if_large(&mut largest, &kv.key, bytes);
                }
            };
            // The store reads the next page meanwhile.
            page = join(pages.next(), add_page).await.0?;
        }

        let compacted = *state.store.revisions(&span).await?.start();
        let history_problem = add_history(&mut tally, state, &span, compacted, progress).await?;
        let largest = largest.into_sorted_vec().into_iter();
        Ok(Self {
            prefix: prefix.clone(),
            revision: state.revision,
            total: tally.root.size,
            largest_keys: largest.map(|Reverse(key)| key).collect(),
            history_problem,
            compacted,
            root: tally.root,
        })
    }

    /// The keys of `prefix`, with at most `limit` of its largest parts on at most `depth` levels.
    pub fn divide(&self, prefix: &Bytes, depth: usize, limit: usize) -> Part {
        match self.find(prefix) {
            Some((node, edge)) => rows::divide(node, prefix, edge, depth, limit),
            None => Part {
                prefix: prefix.clone(),
                ..Part::default()
            },
        }
    }

    /// Whether [`Space::divide`] shows about as much of `prefix` as a scan of only that prefix would.
    pub fn covers(&self, prefix: &[u8]) -> bool {
        let has_detail = |(node, _): (&Node, _)| {
            !node.is_partial && node.largest_collapsed() <= node.size.bytes() / 100
        };
        self.prefix == prefix || self.find(prefix).is_some_and(has_detail)
    }

    fn find(&self, prefix: &[u8]) -> Option<(&Node, &[u8])> {
        self.root.find(prefix.strip_prefix(&self.prefix[..])?)
    }
}

fn keep_if_large(largest: &mut BinaryHeap<Reverse<LargeKey>>, key: &[u8], bytes: u64) {
    if largest.len() == LARGEST_KEYS {
        if largest
            .peek()
            .is_some_and(|Reverse(smallest)| bytes <= smallest.bytes)
        {
            return;
        }
        largest.pop();
    }
    let key = Bytes::copy_from_slice(key);
    largest.push(Reverse(LargeKey { bytes, key }));
}

/// Adds each version that an event has replaced, and each deletion. Returns why that was not possible.
async fn add_history(
    tally: &mut Tally,
    state: &State,
    span: &Span,
    compacted: i64,
    progress: &AtomicU64,
) -> Result<Option<String>> {
    let revisions = state.revision - compacted;
    if revisions > state.store.max_measured_revisions().await {
        return Ok(Some(format!(
            "reading its {revisions} revisions would slow this etcd down; measure a snapshot file instead"
        )));
    }

    let mut batches = state.store.events(span, compacted + 1..=state.revision);
    loop {
        let events = match batches.try_next().await {
            Ok(Some(events)) => events,
            Ok(None) => return Ok(None),
            Err(error) if error.is::<Compacted>() => {
                tally.root.clear_history();
                return Ok(Some("it was compacted meanwhile; try again".to_owned()));
            }
            Err(error) => return Err(error),
        };
        progress.fetch_add(events.len() as u64, Relaxed);
        for event in events {
            let key = event.kv.as_ref().map_or(&[][..], |kv| &kv.key);
            let is_deletion = event.r#type() == EventType::Delete;
            let bytes = event.prev_kv.as_ref().map_or(0, bytes_of)
                + if is_deletion { key.len() } else { 0 };
            if bytes > 0 {
                let size = Size {
                    history_bytes: bytes as u64,
                    ..Size::default()
                };
                tally.add(key, size);
            }
        }
    }
}
