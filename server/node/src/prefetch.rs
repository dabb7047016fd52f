//! Reads the keys of an expired lease into the caches before its revocation is applied. Kubernetes attaches 1000 events
//! to a lease, each in another block of the engine's files, and all writes would wait while apply reads those blocks.
//!
//! Only the leader knows when a lease expires. So it first logs a checkpoint of the lease without a remaining TTL. Such
//! an entry changes nothing that clients see, etcd applies it too, and it makes each Cairn member prefetch.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use mvcc::{ReadBudget, View};
use parking_lot::Mutex;
use process::priority::in_background;
use prost::Message;
use proto::{
    etcdserverpb::{InternalRaftRequest, RangeRequest},
    raftpb::Entry,
};
use tokio::task::spawn_blocking;
use tracing::debug;

use super::shared::{Shared, Snapshot};

/// A lease is large if its keys take more memory than this. That is about 150 of Kubernetes' keys.
const LARGE_LEASE_BYTES: usize = 16 << 10;
/// A prefetch ends after this time, because the revocation waits for it.
const MAX_DURATION: Duration = Duration::from_millis(500);
/// The first byte of an encoded checkpoint: field 11, with a length. See `revocations.rs`.
const CHECKPOINT_TAG: u8 = (11 << 3) | 2;

/// Held by the running prefetch. Others are skipped meanwhile, so a disk that hangs holds up only one thread.
static RUNNING: Mutex<()> = Mutex::new(());

/// Those of the leases that have many keys.
pub(crate) async fn find_large(shared: &Shared, mut leases: Vec<i64>) -> Vec<i64> {
    let state = shared.published.load_full();
    let find = spawn_blocking(move || {
        leases.retain(|lease| is_large(&state.view, *lease));
        leases
    });
    let found = tokio::time::timeout(MAX_DURATION, find).await;
    found.ok().and_then(Result::ok).unwrap_or_default()
}

/// Prefetches the leases that the leader has announced in these entries.
pub(crate) fn start_announced(
    shared: &Arc<Shared>,
    runtime: &tokio::runtime::Handle,
    entries: &[Entry],
) {
    let checkpoints = entries
        .iter()
        .filter(|entry| entry.data().first() == Some(&CHECKPOINT_TAG))
        .filter_map(|entry| {
            InternalRaftRequest::decode(entry.data())
                .ok()?
                .lease_checkpoint
        })
        .flat_map(|request| request.checkpoints);
    let announced = checkpoints.filter(|checkpoint| checkpoint.remaining_ttl == 0);
    let leases: Vec<_> = announced.map(|checkpoint| checkpoint.id).collect();
    // The leader has begun before it logged the entry.
    if !leases.is_empty() && !shared.is_leader() {
        runtime.spawn(run(Arc::clone(shared), leases));
    }
}

/// Reads what the revocation of the large ones among these leases will read.
pub(crate) async fn run(shared: Arc<Shared>, leases: Vec<i64>) {
    let state = shared.published.load_full();
    let deadline = Instant::now() + MAX_DURATION;
    let prefetch = spawn_blocking(move || {
        let _running = RUNNING.try_lock()?;
        // After an error, apply meets the same one and reports it.
        in_background("prefetch", || read_keys(&state.view, &leases, deadline)).ok()
    });
    if let Ok(Ok(Some(keys))) = tokio::time::timeout_at(deadline.into(), prefetch).await {
        debug!(keys, "prefetched the keys of expired leases");
    }
}

fn is_large(view: &View<Snapshot>, lease: i64) -> bool {
    let keys = view.lease_keys_within(lease, ReadBudget::new(LARGE_LEASE_BYTES));
    matches!(keys, Err(mvcc::Error::TooLong))
}

/// Reads one key at a time, and returns how many it has read.
fn read_keys(
    view: &View<Snapshot>,
    leases: &[i64],
    deadline: Instant,
) -> Result<usize, mvcc::Error> {
    let mut count = 0;
    let in_time = leases.iter().take_while(|_| Instant::now() < deadline);
    for &lease in in_time.filter(|lease| is_large(view, **lease)) {
        let mut from = Vec::new();
        while Instant::now() < deadline
            && let Some(key) = view.next_lease_key(lease, &from)?
        {
            from = [&key[..], &[0]].concat();
            view.range(&RangeRequest {
                key,
                ..RangeRequest::default()
            })?;
            count += 1;
        }
    }
    Ok(count)
}
