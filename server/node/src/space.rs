//! Keeps the writes of this member's clients within its free disk space. `disk.rs` measures that once a second, and the
//! alarm NOSPACE follows a little later. A fast writer or one large deletion could fill the disk in between.

use std::sync::{
    Arc,
    atomic::{AtomicI64, AtomicU64, Ordering::Relaxed},
};

use budget::Client;
use bytes::Bytes;
use mvcc::{Engine, View};
use proto::etcdserverpb::{
    DeleteRangeRequest, InternalRaftRequest, RangeRequest, TxnRequest, request_op::Request,
};
use state::Error;
use tokio::sync::Notify;

use crate::{backend::NodeBackend, shared::Snapshot};

/// Between two measurements, requests may have the free space divided by this. The log and the engine together store
/// a value up to three times, and a key up to six times.
const CREDIT_DIVISOR: u64 = 10;
/// Requests and deletions of this size are served without free space: the log has allocated it, and the engine keeps
/// their rows in memory.
const SMALL_BYTES: u64 = 1 << 20;
/// A deletion writes each key this many times: to the families `key`, `cur` and `hist`, and twice to the index of
/// changes. The files omit what a key shares with its predecessor.
const COPIES_OF_DELETED_KEY: u64 = 5;
/// What those rows take beside the key, compressed.
const DELETED_KEY_OVERHEAD_BYTES: u64 = 50;
/// No deletion writes more than the size of the store times this.
const MAX_DELETION_FACTOR: u64 = COPIES_OF_DELETED_KEY + 1;
/// The number of keys of a range that stand for all.
const SAMPLED_KEYS: i64 = 64;

pub(crate) struct Space {
    /// At the last measurement.
    free_bytes: AtomicU64,
    /// The bytes of requests that may be proposed before the next measurement.
    credit_bytes: AtomicI64,
    /// What the deletions that are on their way will write.
    promised_bytes: AtomicU64,
    measured: Notify,
}

impl Default for Space {
    fn default() -> Self {
        Self {
            free_bytes: AtomicU64::new(u64::MAX),
            credit_bytes: AtomicI64::new(i64::MAX),
            promised_bytes: AtomicU64::new(0),
            measured: Notify::new(),
        }
    }
}

/// Space that is promised to a deletion until this is dropped.
pub(crate) struct Promise<'a> {
    space: &'a Space,
    bytes: u64,
}

impl Drop for Promise<'_> {
    fn drop(&mut self) {
        // The deletion has used the space, which only the next measurement shows.
        let used = |free: u64| Some(free.saturating_sub(self.bytes));
        let _ = self.space.free_bytes.fetch_update(Relaxed, Relaxed, used);
        self.space.promised_bytes.fetch_sub(self.bytes, Relaxed);
    }
}

impl Space {
    pub fn record(&self, free_bytes: u64) {
        let credit = (free_bytes / CREDIT_DIVISOR).max(SMALL_BYTES);
        self.free_bytes.store(free_bytes, Relaxed);
        self.credit_bytes.store(credit as i64, Relaxed);
        self.measured.notify_waiters();
    }

    /// Waits for the next measurement while the credit is used up.
    pub async fn take_credit(&self, request_bytes: usize) {
        let take = || self.credit_bytes.fetch_sub(request_bytes as i64, Relaxed) > 0;
        while !take() {
            let measured = self.measured.notified();
            if self.credit_bytes.load(Relaxed) <= 0 {
                measured.await;
            }
        }
    }

    /// What deletions may write. A third of the space stays for the compaction and the merges that free the keys.
    fn room_bytes(&self) -> u64 {
        self.free_bytes.load(Relaxed) / 3 * 2
    }

    fn promise(&self, bytes: u64) -> Result<Promise<'_>, Error> {
        let add = |promised: u64| {
            let sum = promised.saturating_add(bytes);
            (bytes <= SMALL_BYTES || sum <= self.room_bytes()).then_some(sum)
        };
        match self.promised_bytes.fetch_update(Relaxed, Relaxed, add) {
            Ok(_) => Ok(Promise { space: self, bytes }),
            Err(_) => Err(Error::NoSpaceToDelete),
        }
    }
}

impl NodeBackend {
    /// Refuses a request that could not be applied until the disk has space. All later entries, and with them all
    /// linearizable reads, would wait behind it.
    pub(super) async fn check_space(
        &self,
        client: Client,
        request: &InternalRaftRequest,
    ) -> Result<Option<Promise<'_>>, Error> {
        let shared = self.shared();
        if state::site::uses_data(request) && shared.engine.load().is_choking() {
            return Err(Error::NoSpace);
        }

        let mut deletions = Vec::new();
        add_ranges(&mut deletions, &request.delete_range);
        if let Some(txn) = &request.txn {
            add_ranges_of_txn(&mut deletions, txn);
        }
        if deletions.is_empty() {
            return Ok(None);
        }
        let published = shared.published.load_full();
        let store_bytes = published.view.size_in_use().unsigned_abs();
        if store_bytes.saturating_mul(MAX_DELETION_FACTOR) <= shared.space.room_bytes() {
            return Ok(None);
        }

        let thread = self.take_read_thread(client).await?;
        let engine = Arc::clone(&shared.engine.load());
        let estimate = self.read_blocking(thread, published, move |published| {
            let sizes = deletions.iter();
            let sizes = sizes.map(|range| deletion_bytes(&published.view, range));
            let bytes: u64 = sizes.sum::<Result<_, _>>()?;
            // Earlier writes that are still in memory get their space first.
            let earlier = (bytes > SMALL_BYTES).then(|| engine.unflushed_bytes() / 2);
            Ok(bytes + earlier.unwrap_or(0))
        });
        shared.space.promise(estimate.await?).map(Some)
    }
}

/// Adds a read of the first keys of a deletion, unless it deletes only one.
fn add_ranges<'a>(
    ranges: &mut Vec<RangeRequest>,
    deletions: impl IntoIterator<Item = &'a DeleteRangeRequest>,
) {
    let of_ranges = deletions.into_iter().filter(|d| !d.range_end.is_empty());
    ranges.extend(of_ranges.map(|deletion| RangeRequest {
        key: deletion.key.clone(),
        range_end: deletion.range_end.clone(),
        limit: SAMPLED_KEYS,
        keys_only: true,
        ..RangeRequest::default()
    }));
}

fn add_ranges_of_txn(ranges: &mut Vec<RangeRequest>, txn: &TxnRequest) {
    for op in txn.success.iter().chain(&txn.failure) {
        match &op.request {
            Some(Request::RequestDeleteRange(deletion)) => add_ranges(ranges, [deletion]),
            Some(Request::RequestTxn(nested)) => add_ranges_of_txn(ranges, nested),
            _ => {}
        }
    }
}

/// Estimates what the deletion of a range writes to the engine's files.
fn deletion_bytes(view: &View<Snapshot>, range: &RangeRequest) -> Result<u64, mvcc::Error> {
    let sample = view.range(range)?;
    let keys: Vec<Bytes> = sample.kvs.into_iter().map(|kv| kv.key).collect();
    let bytes_per_key = COPIES_OF_DELETED_KEY * mean_own_bytes(&keys) + DELETED_KEY_OVERHEAD_BYTES;
    Ok(sample.count.unsigned_abs() * bytes_per_key)
}

/// The mean number of bytes of a key that follow the prefix which it shares with its predecessor.
fn mean_own_bytes(sorted_keys: &[Bytes]) -> u64 {
    let own_bytes = |pair: &[Bytes]| {
        let shared = pair[0].iter().zip(&pair[1]).take_while(|(a, b)| a == b);
        (pair[1].len() - shared.count()) as u64
    };
    let pairs = sorted_keys.windows(2);
    let count = pairs.len().max(1) as u64;
    pairs.map(own_bytes).sum::<u64>().div_ceil(count)
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[test]
    fn shared_prefixes_do_not_count() {
        let keys = ["/pods/a/1", "/pods/a/2", "/pods/b/1"].map(Bytes::from);
        assert_eq!(mean_own_bytes(&keys), 2);
        assert_eq!(mean_own_bytes(&[]), 0);
    }

    #[test]
    fn deletions_share_the_room() {
        let space = Space::default();
        space.record(30 * SMALL_BYTES);
        let first = space.promise(12 * SMALL_BYTES);
        assert!(first.is_ok() && space.promise(12 * SMALL_BYTES).is_err());
        // The first one has used its space, until a measurement says otherwise.
        drop(first);
        assert!(space.promise(13 * SMALL_BYTES).is_err());
        space.record(30 * SMALL_BYTES);
        assert!(space.promise(20 * SMALL_BYTES).is_ok());
        space.record(0);
        assert!(space.promise(SMALL_BYTES).is_ok());
    }

    #[test]
    fn writes_beyond_the_credit_wait_for_a_measurement() {
        let space = Space::default();
        space.record(20 * SMALL_BYTES);
        let take = || space.take_credit(SMALL_BYTES as usize);
        assert!(take().now_or_never().is_some() && take().now_or_never().is_some());
        let mut third = Box::pin(take());
        assert!((&mut third).now_or_never().is_none());
        space.record(0);
        assert!(third.now_or_never().is_some());
    }
}
