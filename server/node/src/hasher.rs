//! Computes the hash of each compaction, and reports a compaction as finished once its hash is stored. A hash reads all
//! versions, which takes minutes in a large store, so hashes have a task and a queue of their own.

use std::{collections::VecDeque, sync::Arc};

use mvcc::CompactionHash;
use tokio::{sync::mpsc, task::JoinSet};
use tracing::info;

use super::{
    pace::Pace,
    shared::{Shared, Snapshot},
};

/// Bytes that a hash reads between two pauses.
const STEP_BYTES: usize = 256 << 10;
/// Maximum number of hashes that wait for the running one. Each keeps an old state on the disk.
const MAX_WAITING_HASHES: usize = 2;

/// What the apply thread reports of compactions, in their order.
pub(crate) enum CompactionEvent {
    /// A compaction is scheduled, and its hash must be computed.
    Scheduled(CompactionHash<Snapshot>),
    /// The rows up to this revision are deleted.
    RowsDeleted(i64),
}

/// Runs until the applier is dropped.
pub(super) async fn run(
    shared: Arc<Shared>,
    mut compactions: mpsc::UnboundedReceiver<CompactionEvent>,
) {
    let mut waiting = VecDeque::new();
    let mut running = JoinSet::new();
    loop {
        // One hash runs at a time. Later reports wait for it, so a compaction is announced only with its hash stored.
        while running.is_empty()
            && let Some(compaction) = waiting.pop_front()
        {
            match compaction {
                CompactionEvent::Scheduled(hash_job) => {
                    let shared = Arc::clone(&shared);
                    running.spawn_blocking(move || compute(&shared, hash_job));
                }
                CompactionEvent::RowsDeleted(revision) => {
                    shared.compacted.send_replace(revision);
                }
            }
        }
        tokio::select! {
            next = compactions.recv() => match next {
                Some(compaction) => enqueue(&mut waiting, compaction),
                None => return,
            },
            Some(_) = running.join_next() => {}
        }
    }
}

/// Adds to the queue, and drops its oldest hash if there are too many. etcd also keeps no hash for a compaction that
/// overlaps another one. The members compare the newest hash that all of them have.
fn enqueue(waiting: &mut VecDeque<CompactionEvent>, next: CompactionEvent) {
    let is_hash =
        |compaction: &CompactionEvent| matches!(compaction, CompactionEvent::Scheduled(_));
    waiting.push_back(next);
    let waiting_hashes = waiting
        .iter()
        .filter(|compaction| is_hash(compaction))
        .count();
    if waiting_hashes > MAX_WAITING_HASHES
        && let Some(oldest) = waiting.iter().position(is_hash)
        && let Some(CompactionEvent::Scheduled(hash)) = waiting.remove(oldest)
    {
        info!(
            revision = hash.revision(),
            "skipping the hash of a compaction: compactions are faster than their hashes"
        );
    }

    // Of two adjacent `RowsDeleted` reports, keep only the later one, which has the higher revision.
    while let Some(index) =
        (1..waiting.len()).find(|index| !is_hash(&waiting[index - 1]) && !is_hash(&waiting[*index]))
    {
        waiting.remove(index - 1);
    }
}

/// Computes and stores a compaction's hash. A failure is fatal for the node, like any failed read.
fn compute(shared: &Shared, hash_job: CompactionHash<Snapshot>) {
    failpoint::COMPACT_BEFORE_HASH.hit();
    let revision = hash_job.revision();
    let mut pace = Pace::new(shared);
    let mut bytes_since_pause = 0;
    let on_row = |bytes| {
        bytes_since_pause += bytes;
        if bytes_since_pause < STEP_BYTES {
            return;
        }
        bytes_since_pause = 0;
        // Each waiting hash keeps an old state on the disk. So stop pausing once a later compaction has begun.
        if shared.published.load().view.compact_revision() <= revision {
            pace.pause_after_step(shared);
        }
    };
    match hash_job.compute(on_row) {
        Ok(hash) => info!(
            hash = hash.hash,
            "compact-revision" = hash.compact_revision,
            revision = hash.revision,
            "storing new hash"
        ),
        Err(error) => shared.fail_node(error),
    }
}
