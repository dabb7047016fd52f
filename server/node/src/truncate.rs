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
/// Maximum size of the WAL that is retained for lagging members. It is also limited to the available disk space divided
/// by `PART_OF_DISK`. Members that lag further get a snapshot.
const MAX_RETAINED_BYTES: u64 = 4 << 30;
const PART_OF_DISK: u64 = 4;

/// How much of the WAL is retained.
#[derive(Clone, Debug)]
pub(crate) struct Policy {
    /// The WAL folder.
    pub folder: PathBuf,
    /// Size of a segment in bytes. The WAL is truncated by whole segments. This many bytes are retained for members
    /// that lag slightly.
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

/// The first entry to keep: the oldest `needed` one, but none before the size limit `oldest_allowed`. It is never after
/// `applied`, the engine's durable index.
fn first_kept(applied: u64, needed: &[u64], oldest_allowed: u64) -> u64 {
    needed
        .iter()
        .copied()
        .min()
        .unwrap_or(u64::MAX)
        .max(oldest_allowed)
        .min(applied)
}

/// Drops the segments that are no longer needed. The order ensures that after any crash the WAL continues the engine:
/// 1. The engine holds entry i durably.
/// 2. The WAL durably records a snapshot at i, and that the entries up to i are committed.
/// 3. Older segments are deleted, oldest first.
///
/// # Errors
/// The disk fails, which is fatal.
fn truncate(shared: &Arc<Shared>, wal: &Mutex<Wal<OsVfs>>, policy: &Policy) -> anyhow::Result<()> {
    let retained = wal.lock().retained_bytes();
    if retained < 2 * policy.segment_bytes {
        return Ok(());
    }

    // Not under the WAL's lock, because this call blocks on a hung disk.
    let free =
        free_bytes(&policy.folder).context("could not read the free space of the log's disk")?;
    let max_bytes = MAX_RETAINED_BYTES.min(free.saturating_add(retained) / PART_OF_DISK);
    let (first, last, needed, oldest_allowed) = {
        let wal = wal.lock();
        let needed = wal.index_within(policy.segment_bytes);
        let oldest_allowed = wal.index_within(max_bytes.max(policy.segment_bytes));
        (wal.first_index(), wal.last_index(), needed, oldest_allowed)
    };

    let engine = shared.engine.load_full();
    let Some(persisted) = state::persisted(&*engine)? else {
        return Ok(());
    };
    let applied = persisted.applied;

    let needed = [
        needed,
        last.saturating_sub(policy.catch_up_entries),
        shared.snapshots.first_needed_index().unwrap_or(u64::MAX),
    ];
    let keep = first_kept(applied.index, &needed, oldest_allowed);
    if keep <= first {
        return Ok(());
    }

    let mark = SnapshotMark {
        index: applied.index,
        term: applied.term,
    };
    let mut wal = wal.lock();
    // A snapshot may have replaced the WAL meanwhile, and will soon replace this state. Also avoid writing a record
    // every second when no segment can be deleted.
    if wal.first_index() > applied.index || !wal.is_releasable(keep) {
        return Ok(());
    }
    wal.save_snapshot_mark(mark, persisted.conf_state)
        .context("could not write a snapshot record to the log")?;

    let mut segments = 0;
    let mut bytes = 0;
    let mut pace = Pace::new(shared);
    loop {
        let files = wal.hold_oldest();
        let released = wal.release(keep).context("could not shorten the log")?;
        segments += released.segments;
        bytes += released.bytes;
        // Appends go on while the system frees the files.
        MutexGuard::unlocked_fair(&mut wal, || files.free(|| pace.rest(shared)));
        if !released.more {
            break;
        }
    }

    let first = wal.first_index();
    drop(wal);
    shared.snapshots.drop_stale_transfers(first);
    failpoint::RAFT_AFTER_WAL_RELEASE.hit();
    info!(
        segments,
        bytes,
        "first-index" = first,
        "snapshot-index" = applied.index,
        "compacted Raft logs"
    );

    // Fails only during shutdown.
    let _ = shared.to_raft.send(RaftInput::Compacted(first));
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
        assert_eq!(first_kept(100, &[90, 40], 0), 40);
        assert_eq!(first_kept(100, &[90, 40], 70), 70);
        // Entries that are not durable in the engine are kept, whatever their size.
        assert_eq!(first_kept(100, &[90, 40], 120), 100);
        assert_eq!(first_kept(30, &[90, 40], 0), 30);
    }
}
