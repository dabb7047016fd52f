//! Whether a store has changed much since a scan.
//!
//! It reads the changes themselves. The size of the database shows no deletion, and the number of keys no larger value.

use anyhow::Result;
use bytes::Bytes;
use futures::TryStreamExt;

use super::Space;
use crate::{Compacted, Span, Store, store::bytes_of};

/// A change is large from this part of the measured bytes on.
const LARGE_CHANGE_PERCENT: u64 = 5;

/// The changes of a prefix since a scan.
pub struct Drift {
    span: Span,
    /// The changes up to this revision are counted.
    revision: i64,
    changed_bytes: u64,
    max_bytes: u64,
    /// The revision at which the measured history begins, if a compaction of it would be a large change.
    compacted: Option<i64>,
}

impl Drift {
    /// Begins at the revision of `space`, which covers `prefix`.
    pub fn new(space: &Space, prefix: &Bytes) -> Self {
        let size = space.find(prefix).map(|(node, _)| node.size);
        let size = size.unwrap_or_default();
        let max_bytes = size.bytes() * LARGE_CHANGE_PERCENT / 100;
        Self {
            span: Span::Prefix(prefix.clone()),
            revision: space.revision,
            changed_bytes: 0,
            max_bytes,
            compacted: (size.history_bytes > max_bytes).then_some(space.compacted),
        }
    }

    /// Whether the keys need a new scan. It reads the changes since its last call, but only until they are large.
    ///
    /// # Errors
    /// The store fails.
    pub async fn is_large(&mut self, store: &dyn Store) -> Result<bool> {
        let (oldest, newest) = store.revisions(&self.span).await?.into_inner();
        // A cluster that was restored may be behind the scan.
        if self.changed_bytes > self.max_bytes
            || !(oldest..=newest).contains(&self.revision)
            || self.compacted.is_some_and(|measured| measured != oldest)
        {
            return Ok(true);
        }
        if newest == self.revision {
            return Ok(false);
        }
        if newest - self.revision > store.max_measured_revisions().await {
            return Ok(true);
        }

        let mut changed_bytes = self.changed_bytes;
        let mut batches = store.events(&self.span, self.revision + 1..=newest);
        while changed_bytes <= self.max_bytes {
            let events = match batches.try_next().await {
                Ok(Some(events)) => events,
                Ok(None) => break,
                Err(error) if error.is::<Compacted>() => return Ok(true),
                Err(error) => return Err(error),
            };
            for event in events {
                let versions = event.kv.iter().chain(&event.prev_kv);
                changed_bytes += versions.map(bytes_of).max().unwrap_or(0) as u64;
            }
        }
        (self.revision, self.changed_bytes) = (newest, changed_bytes);
        Ok(changed_bytes > self.max_bytes)
    }
}
