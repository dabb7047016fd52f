//! Keeps the writes of this member's clients within its free disk space. `disk.rs` measures that once a second, and the
//! alarm NOSPACE follows a little later. A fast writer or one large deletion could fill the disk in between.

use std::sync::{
    Arc,
    atomic::{AtomicI64, AtomicU64, Ordering::Relaxed},
};

use budget::Client;
use bytes::Bytes;
use mvcc::{Engine, Family, Read};
use proto::etcdserverpb::{
    DeleteRangeRequest, InternalRaftRequest, TxnRequest, request_op::Request,
};
use state::Error;
use tokio::sync::Notify;

use crate::backend::NodeBackend;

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
        deletions.extend(
            request
                .lease_revoke
                .map(|lease| Deletion::of_lease(lease.id)),
        );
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
        let limit = shared.space.room_bytes().max(SMALL_BYTES);
        let estimate = self.read_blocking(thread, published, move |published| {
            let bytes = deletion_bytes(published.view.snapshot(), &deletions, limit)?;
            // Earlier writes that are still in memory get their space first.
            let earlier = (bytes > SMALL_BYTES).then(|| engine.unflushed_bytes() / 2);
            Ok(bytes + earlier.unwrap_or(0))
        });
        shared.space.promise(estimate.await?).map(Some)
    }
}

/// The rows that name the keys which a request deletes.
struct Deletion {
    family: Family,
    lower: Bytes,
    upper: Option<Bytes>,
    /// How often it writes each key.
    copies: u64,
}

impl Deletion {
    fn of_lease(id: i64) -> Self {
        let prefix = |id: u64| Bytes::copy_from_slice(&id.to_be_bytes());
        Self {
            family: Family::LeaseKey,
            lower: prefix(id.cast_unsigned()),
            upper: id.cast_unsigned().checked_add(1).map(prefix),
            // These rows are deleted too.
            copies: COPIES_OF_DELETED_KEY + 1,
        }
    }
}

/// Adds the deletions of more than one key.
fn add_ranges<'a>(
    ranges: &mut Vec<Deletion>,
    deletions: impl IntoIterator<Item = &'a DeleteRangeRequest>,
) {
    let of_ranges = deletions.into_iter().filter(|d| !d.range_end.is_empty());
    ranges.extend(of_ranges.map(|deletion| Deletion {
        family: Family::Current,
        lower: deletion.key.clone(),
        upper: Some(deletion.range_end.clone()).filter(|end| end[..] != [0]),
        copies: COPIES_OF_DELETED_KEY,
    }));
}

fn add_ranges_of_txn(ranges: &mut Vec<Deletion>, txn: &TxnRequest) {
    for op in txn.success.iter().chain(&txn.failure) {
        match &op.request {
            Some(Request::RequestDeleteRange(deletion)) => add_ranges(ranges, [deletion]),
            Some(Request::RequestTxn(nested)) => add_ranges_of_txn(ranges, nested),
            _ => {}
        }
    }
}

/// Estimates from each key what deletions write to the engine's files. It stops beyond `limit`.
fn deletion_bytes(
    rows: &impl Read,
    deletions: &[Deletion],
    limit: u64,
) -> Result<u64, mvcc::Error> {
    let mut bytes = 0;
    for deletion in deletions {
        let mut cursor = rows.scan(deletion.family, &deletion.lower, deletion.upper.as_deref())?;
        let mut previous = Vec::new();
        while cursor.is_valid() && bytes <= limit {
            let key = cursor.key();
            let shared = previous.iter().zip(key).take_while(|(a, b)| a == b).count();
            bytes += deletion.copies * (key.len() - shared) as u64 + DELETED_KEY_OVERHEAD_BYTES;
            key.clone_into(&mut previous);
            cursor.next()?;
        }
    }
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use mvcc::{MemEngine, WriteBatch};

    use super::*;

    #[test]
    fn each_key_counts_without_the_prefix_that_it_shares() {
        let (engine, mut batch) = (MemEngine::default(), WriteBatch::default());
        let long = "a/z".repeat(1000);
        for key in (0..100)
            .map(|n| format!("a/{n:02}"))
            .chain([long, "b".to_owned()])
        {
            batch.put(Family::Current, key, "value");
        }
        assert_eq!(engine.write(batch), Ok(()));
        let request = DeleteRangeRequest {
            key: "a/".into(),
            range_end: "a0".into(),
            prev_kv: false,
        };
        let mut deletions = Vec::new();
        add_ranges(&mut deletions, [&request]);

        let own_bytes = 4 + 99 + 9 + 2998;
        let expected = COPIES_OF_DELETED_KEY * own_bytes + 101 * DELETED_KEY_OVERHEAD_BYTES;
        assert_eq!(deletion_bytes(&engine, &deletions, u64::MAX), Ok(expected));
        assert!(deletion_bytes(&engine, &deletions, 100).is_ok_and(|bytes| bytes < 200));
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
