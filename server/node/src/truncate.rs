//! Truncates the WAL. It drops entries that are durable in the engine and that no member is likely to request.

use std::{path::PathBuf, sync::Arc, time::Duration};

use anyhow::Context;
use datadir::{failure::Failure, free_bytes};
use parking_lot::{Mutex, MutexGuard};
use tokio::time::{MissedTickBehavior, interval};
use tracing::info;
use wal::{OsVfs, SnapshotMark, Wal};

use super::{
    pace::Pace,
    raft::RaftInput,
    shared::{Shared, StopReason},
};

/// How often the size of the WAL is checked.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum size of the WAL that is retained for lagging members. Members that lag further get a snapshot.
const MAX_RETAINED_BYTES: u64 = 4 << 30;
/// The retained WAL is also limited to the available disk space divided by this.
const DISK_SHARE_DIVISOR: u64 = 4;

/// How much of the WAL is retained.
#[derive(Clone, Debug)]
pub(crate) struct Policy {
    /// The WAL folder.
    pub folder: PathBuf,
    /// Size of a segment in bytes. The WAL is truncated by whole segments, and at least this many bytes always stay.
    pub segment_bytes: u64,
    /// Entries kept for members that lag, as `--snapshot-catchup-entries` says.
    pub catch_up_entries: u64,
}

/// Truncates the WAL periodically. A disk error is fatal.
pub(crate) async fn run(shared: Arc<Shared>, wal: Arc<Mutex<Wal<OsVfs>>>, policy: Policy) {
    let mut ticks = interval(CHECK_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        ticks.tick().await;
        let task_shared = Arc::clone(&shared);
        let wal = Arc::clone(&wal);
        let policy = policy.clone();
        let result = tokio::task::spawn_blocking(move || truncate(&task_shared, &wal, &policy));
        match result.await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => shared.stop_node(StopReason::Fatal(Failure::from(&error))),
            Err(_) => shared.fail_node("the log truncation task panicked"),
        }
    }
}

/// The index of the first entry to keep: the lowest in `needed`, or `oldest_within_limit` if that is higher. It is
/// never above `applied`, the engine's durable index.
fn first_kept(applied: u64, needed: &[u64], oldest_within_limit: u64) -> u64 {
    needed
        .iter()
        .copied()
        .min()
        .unwrap_or(u64::MAX)
        .max(oldest_within_limit)
        .min(applied)
}

/// Drops the segments that are no longer needed. The order ensures that no crash leaves a gap between engine and WAL:
/// 1. The engine holds entry i durably.
/// 2. The WAL durably records a snapshot at i, and that the entries up to i are committed.
/// 3. Older segments are deleted, oldest first.
///
/// # Errors
/// The disk fails, which is fatal.
fn truncate(shared: &Arc<Shared>, wal: &Mutex<Wal<OsVfs>>, policy: &Policy) -> anyhow::Result<()> {
    let retained = wal.lock().retained_bytes();
    // One segment always stays, so with less than two there is none to delete.
    if retained < 2 * policy.segment_bytes {
        return Ok(());
    }

    // This call blocks on a hung disk, so do not hold the WAL's lock, which appends need.
    let free =
        free_bytes(&policy.folder).context("could not read the free space of the log's disk")?;
    let max_bytes = MAX_RETAINED_BYTES.min(free.saturating_add(retained) / DISK_SHARE_DIVISOR);
    let (first_index, last_index, oldest_within_one_segment, oldest_within_limit) = {
        let wal = wal.lock();
        let oldest_within_one_segment = wal.first_index_within(policy.segment_bytes);
        let oldest_within_limit = wal.first_index_within(max_bytes.max(policy.segment_bytes));
        (
            wal.first_index(),
            wal.last_index(),
            oldest_within_one_segment,
            oldest_within_limit,
        )
    };

    let engine = shared.engine.load_full();
    let Some(persisted) = state::persisted(&*engine)? else {
        return Ok(());
    };
    let applied = persisted.applied;

    // Lagging members need the last segment's worth of entries, the configured number of entries, and the entries
    // after each snapshot in transfer.
    let needed = [
        oldest_within_one_segment,
        last_index.saturating_sub(policy.catch_up_entries),
        shared.snapshots.first_needed_index().unwrap_or(u64::MAX),
    ];
    let keep_from = first_kept(applied.index, &needed, oldest_within_limit);
    if keep_from <= first_index {
        return Ok(());
    }

    let mark = SnapshotMark {
        index: applied.index,
        term: applied.term,
    };
    let mut wal = wal.lock();
    // Give up if a received snapshot has replaced the WAL meanwhile, and will soon replace this state. Also give up if
    // no segment can be deleted, to avoid writing a snapshot record every second.
    // A standby's new base can be ahead of its log.
    if wal.first_index() > applied.index
        || wal.last_index() < applied.index
        || !wal.is_releasable(keep_from)
    {
        return Ok(());
    }
    match wal.save_snapshot_mark(mark, persisted.conf_state) {
        Err(error) if wal.can_retry(&error) => return Ok(()),
        saved => saved.context("could not write a snapshot record to the log")?,
    }

    let mut segments = 0;
    let mut bytes = 0;
    let mut pace = Pace::new(shared);
    loop {
        // Keep the segments open while they are deleted, so that their blocks are freed later, without the lock.
        let files = wal.hold_oldest();
        let released = wal
            .release(keep_from)
            .context("could not shorten the log")?;
        segments += released.segments;
        bytes += released.bytes;
        // Release the lock, so that appends go on while the system frees the files.
        MutexGuard::unlocked_fair(&mut wal, || files.free(|| pace.pause_after_step(shared)));
        if !released.more {
            break;
        }
    }

    let first_index = wal.first_index();
    drop(wal);
    shared.snapshots.drop_stale_transfers(first_index);
    failpoint::RAFT_AFTER_WAL_RELEASE.hit();
    info!(
        segments,
        bytes,
        "first-index" = first_index,
        "snapshot-index" = applied.index,
        "compacted Raft logs"
    );

    // Fails only during shutdown.
    let _ = shared.to_raft.send(RaftInput::Compacted(first_index));
    shared
        .snapshots
        .delete_received(applied.index)
        .context("could not remove old snapshots")
}

#[cfg(test)]
mod tests {
    use super::first_kept;

    #[test]
    fn lagging_members_retain_log_within_limit() {
        // Arguments: first_kept(durable index, indexes that members need, oldest index within the size limit).
        // The oldest needed entry is kept, unless the size limit is reached first.
        assert_eq!(first_kept(100, &[90, 40], 0), 40);
        assert_eq!(first_kept(100, &[90, 40], 70), 70);
        // Entries after the engine's durable index (100, then 30) are always kept.
        assert_eq!(first_kept(100, &[90, 40], 120), 100);
        assert_eq!(first_kept(30, &[90, 40], 0), 30);
    }
}
