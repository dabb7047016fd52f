//! Computes the hash of each compaction, and reports a compaction as finished once its hash is stored. A hash reads all
//! versions, which takes minutes in a large store, so no other work shares this queue.

use std::sync::Arc;

use mvcc::CompactionHash;
use tokio::sync::mpsc;
use tracing::info;

use super::{
    pace::Pace,
    shared::{Shared, Snapshot},
};

/// Bytes that a hash reads between two pauses.
const STEP_BYTES: usize = 256 << 10;

/// What the apply thread reports of compactions, in their order.
pub(crate) enum Compaction {
    /// One is scheduled, and needs this hash.
    Scheduled(CompactionHash<Snapshot>),
    /// The rows up to this revision are deleted.
    Swept(i64),
}

/// Runs until the applier is dropped.
pub(super) async fn run(shared: Arc<Shared>, mut compactions: mpsc::UnboundedReceiver<Compaction>) {
    while let Some(compaction) = compactions.recv().await {
        match compaction {
            Compaction::Scheduled(hash) => {
                let shared = Arc::clone(&shared);
                let _ = tokio::task::spawn_blocking(move || compute(&shared, hash)).await;
            }
            Compaction::Swept(revision) => {
                shared.compacted.send_replace(revision);
            }
        }
    }
}

/// No request waits for the result. A failure is fatal, like any failed read.
fn compute(shared: &Shared, hash: CompactionHash<Snapshot>) {
    failpoint::COMPACT_BEFORE_HASH.hit();
    let (revision, mut pace, mut unpaced) = (hash.revision(), Pace::new(shared), 0);
    let on_row = |bytes| {
        unpaced += bytes;
        if unpaced < STEP_BYTES {
            return;
        }
        unpaced = 0;
        // Each hash that waits keeps an old state on the disk. So this one hurries once a later compaction has begun.
        if shared.published.load().view.compact_revision() <= revision {
            pace.rest(shared);
        }
    };
    match hash.compute(on_row) {
        Ok(hash) => info!(
            hash = hash.hash,
            "compact-revision" = hash.compact_revision,
            revision = hash.revision,
            "storing new hash"
        ),
        Err(error) => shared.fail_node(error),
    }
}
