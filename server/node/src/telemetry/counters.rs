//! The counters and histograms that threads and requests update. The buckets are those of etcd's metrics.

use std::{
    collections::BTreeMap,
    sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering::Relaxed},
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use metrics::Histogram;
use parking_lot::Mutex;
use state::Error;

use super::snapshots;

/// etcd's label for a read-only transaction. [`state::request_type`] has the labels of proposed requests.
pub(crate) const READONLY_TXN: &str = "ReadonlyTxn";

/// The request types whose duration is measured, the frequent ones first.
pub(super) const REQUESTS: [&str; 30] = [
    "Put",
    state::RANGE,
    READONLY_TXN,
    "Txn",
    "DeleteRange",
    "LeaseGrant",
    "LeaseRevoke",
    "LeaseCheckpoint",
    "Compaction",
    "Alarm",
    "ClusterVersionSet",
    "ClusterMemberAttrSet",
    "DowngradeInfoSet",
    "Authenticate",
    "AuthEnable",
    "AuthDisable",
    "AuthStatus",
    "AuthUserAdd",
    "AuthUserDelete",
    "AuthUserChangePassword",
    "AuthUserGrantRole",
    "AuthUserGet",
    "AuthUserRevokeRole",
    "AuthUserList",
    "AuthRoleAdd",
    "AuthRoleGrantPermission",
    "AuthRoleGet",
    "AuthRoleRevokePermission",
    "AuthRoleDelete",
    "AuthRoleList",
];

/// The number of types at the start of [`REQUESTS`] that read or write keys.
const KEY_REQUEST_TYPE_COUNT: usize = 5;

/// Durations of successful and of failed requests.
#[derive(Debug)]
pub(super) struct DurationsByOutcome<const N: usize> {
    pub(super) succeeded: Histogram<N>,
    pub(super) failed: Histogram<N>,
}

impl<const N: usize> DurationsByOutcome<N> {
    fn observe(&self, time: Duration, success: bool) {
        let histogram = if success {
            &self.succeeded
        } else {
            &self.failed
        };
        histogram.observe_seconds(time);
    }
}

/// Counters and histograms of events. The parameter of each `Histogram` is its number of buckets.
#[derive(Debug)]
pub(crate) struct Counters {
    pub(super) fsync: Histogram<14>,
    pub(super) wal_write_duration: Histogram<14>,
    pub(super) wal_bytes: AtomicU64,
    pub(super) commit: Histogram<14>,
    pub(super) flush: Histogram<14>,
    /// Apply durations, by request type and success.
    pub(super) applies: Mutex<BTreeMap<(&'static str, bool), Histogram<20>>>,
    pub late_heartbeats: AtomicU64,
    pub(super) defragment: Histogram<13>,
    /// The number of running defragmentations.
    pub defragmenting: AtomicU64,
    /// Durations of `HashKV` calls.
    pub(super) hash: Histogram<15>,
    /// Durations of `Hash` calls, which cover the whole state.
    pub(super) full_hash_duration: Histogram<15>,
    /// Request durations, in the order of [`REQUESTS`].
    pub(super) requests: [DurationsByOutcome<14>; REQUESTS.len()],
    pub(super) range: DurationsByOutcome<20>,
    pub failed_proposals: AtomicU64,
    pub timed_out_read_indexes: AtomicU64,
    pub failed_read_indexes: AtomicU64,
    pub(super) slow_applies: AtomicU64,
    pub promotions: AtomicU64,
    pub(super) failed_promotions: Mutex<BTreeMap<&'static str, u64>>,
    pub leases_expired: AtomicU64,
    pub leases_renewed: AtomicU64,
    pub(super) leases_granted: AtomicU64,
    pub(super) leases_revoked: AtomicU64,
    pub(super) lease_ttl: Histogram<24>,
    pub(super) puts: AtomicU64,
    pub(super) put_bytes: AtomicU64,
    pub(super) deletes: AtomicU64,
    pub ranges: AtomicU64,
    pub(super) txns: AtomicU64,
    pub(super) compaction_step_duration: Histogram<13>,
    pub(super) compaction_duration: Histogram<14>,
    /// When the last compaction finished, in seconds since 1970.
    pub(super) compacted_at: AtomicI64,
    pub compacted_rows: AtomicU64,
    pub limits_file_unusable: AtomicBool,
    pub snapshots: snapshots::SnapshotMetrics,
    /// The traffic of members that were removed since the start. As in etcd their series stay, so that sums do not
    /// decrease.
    pub(super) removed_peers: Mutex<Vec<peer::Traffic>>,
}

impl Default for Counters {
    fn default() -> Self {
        let zero = || AtomicU64::new(0);
        // The arguments of `Histogram::new` are the bound of the first bucket, and the factor between two bounds.
        Self {
            fsync: Histogram::seconds(),
            wal_write_duration: Histogram::seconds(),
            wal_bytes: zero(),
            commit: Histogram::seconds(),
            flush: Histogram::seconds(),
            applies: Mutex::default(),
            late_heartbeats: zero(),
            defragment: Histogram::new(0.1, 2.0),
            defragmenting: zero(),
            hash: Histogram::new(0.01, 2.0),
            full_hash_duration: Histogram::new(0.01, 2.0),
            requests: std::array::from_fn(|_| DurationsByOutcome {
                succeeded: Histogram::seconds(),
                failed: Histogram::seconds(),
            }),
            range: DurationsByOutcome {
                succeeded: Histogram::new(0.0001, 2.0),
                failed: Histogram::new(0.0001, 2.0),
            },
            failed_proposals: zero(),
            timed_out_read_indexes: zero(),
            failed_read_indexes: zero(),
            slow_applies: zero(),
            promotions: zero(),
            failed_promotions: Mutex::default(),
            leases_expired: zero(),
            leases_renewed: zero(),
            leases_granted: zero(),
            leases_revoked: zero(),
            lease_ttl: Histogram::new(1.0, 2.0),
            puts: zero(),
            put_bytes: zero(),
            deletes: zero(),
            ranges: zero(),
            txns: zero(),
            compaction_step_duration: Histogram::new(1.0, 2.0),
            compaction_duration: Histogram::new(100.0, 2.0),
            compacted_at: AtomicI64::new(0),
            compacted_rows: zero(),
            limits_file_unusable: AtomicBool::new(false),
            snapshots: snapshots::SnapshotMetrics::default(),
            removed_peers: Mutex::default(),
        }
    }
}

impl Counters {
    /// Keeps the final traffic of a removed member.
    pub fn record_removed_peer(&self, id: u64, traffic: Option<peer::Traffic>) {
        self.snapshots.record_removed_peer(id);
        if let Some(traffic) = traffic {
            self.removed_peers.lock().push(peer::Traffic {
                active: false,
                // A connection that was still active is lost by the removal.
                lost: traffic.lost + u64::from(traffic.active),
                ..traffic
            });
        }
    }

    /// Records a WAL write: its size, its duration, and the duration of its sync.
    pub fn record_wal_write(&self, bytes: u64, write: Duration, sync: Option<Duration>) {
        self.wal_bytes.fetch_add(bytes, Relaxed);
        self.wal_write_duration.observe_seconds(write);
        if let Some(sync) = sync {
            self.fsync.observe_seconds(sync);
        }
    }

    /// Records an engine write, the closest equivalent of etcd's backend commit.
    pub fn record_commit(&self, time: Duration) {
        self.commit.observe_seconds(time);
    }

    /// Records a synchronous engine flush, both in etcd's metric of backend commits and in that of their write phase.
    pub fn record_flush(&self, time: Duration) {
        self.commit.observe_seconds(time);
        self.flush.observe_seconds(time);
    }

    /// Records a finished defragmentation.
    pub fn record_defragmentation(&self, time: Duration) {
        self.defragment.observe_seconds(time);
    }

    /// Records a hash of the whole state.
    pub fn record_full_hash(&self, time: Duration) {
        self.full_hash_duration.observe_seconds(time);
    }

    /// Records a HashKV.
    pub fn record_hash(&self, time: Duration) {
        self.hash.observe_seconds(time);
    }

    /// Records a request by its type. `was_executed` means that it was executed, whatever its response was.
    pub fn record_request(&self, request_type: &str, time: Duration, was_executed: bool) {
        let position = REQUESTS.iter().position(|name| *name == request_type);
        if let Some(position) = position {
            self.requests[position].observe(time, was_executed);
        }
    }

    /// The number of successful requests for keys since the start, and their total seconds.
    pub fn key_request_count_and_seconds(&self) -> (u64, f64) {
        self.requests[..KEY_REQUEST_TYPE_COUNT]
            .iter()
            .map(|outcomes| &outcomes.succeeded)
            .fold((0, 0.0), |(count, sum), histogram| {
                (count + histogram.count(), sum + histogram.sum())
            })
    }

    /// Records a range read.
    pub fn record_range(&self, time: Duration, success: bool) {
        self.ranges.fetch_add(1, Relaxed);
        self.range.observe(time, success);
    }

    /// Counts a slow batch or a slow read.
    pub fn count_slow_apply(&self) {
        self.slow_applies.fetch_add(1, Relaxed);
    }

    /// Counts a failed learner promotion.
    pub fn count_failed_promotion(&self, error: Error) {
        *self
            .failed_promotions
            .lock()
            .entry(error.text())
            .or_default() += 1;
    }

    /// Records an applied batch. The batch is one write, so each of its requests gets the batch's duration.
    pub fn record_batch(&self, counts: &state::Counts, took: Duration, is_slow: bool) {
        if !counts.requests.is_empty() {
            let mut applies = self.applies.lock();
            for requests in &counts.requests {
                let key = (requests.op, requests.succeeded);
                let histogram = applies
                    .entry(key)
                    .or_insert_with(|| Histogram::new(0.0001, 2.0));
                histogram.observe_repeatedly(took.as_secs_f64(), requests.count);
            }
        }

        if is_slow {
            self.count_slow_apply();
        }

        let add = |counter: &AtomicU64, count: u64| {
            if count > 0 {
                counter.fetch_add(count, Relaxed);
            }
        };
        add(&self.puts, counts.puts);
        add(&self.put_bytes, counts.put_bytes);
        add(&self.deletes, counts.deletes);
        add(&self.ranges, counts.ranges);
        add(&self.txns, counts.txns);
        add(&self.leases_granted, counts.granted_ttls.len() as u64);
        add(&self.leases_revoked, counts.revoked);
        for ttl in &counts.granted_ttls {
            self.lease_ttl.observe(*ttl as f64);
        }
    }

    /// Records a read-only transaction and its ranges.
    pub fn record_read_txn(&self, ranges: u64) {
        self.ranges.fetch_add(ranges, Relaxed);
        // As in etcd, a transaction with a single range is not counted as a transaction.
        if ranges > 1 {
            self.txns.fetch_add(1, Relaxed);
        }
    }

    /// Records how long a compaction step blocked the apply thread. The last step has the compaction's `total`
    /// duration.
    pub fn record_compaction_step(&self, pause: Duration, total: Option<Duration>) {
        self.compaction_step_duration.observe_millis(pause);
        if let Some(total) = total {
            self.compaction_duration.observe_millis(total);
            let now = SystemTime::now()
                .duration_since(UNIX_EPOCH)
                .unwrap_or_default()
                .as_secs();
            self.compacted_at.store(now as i64, Relaxed);
        }
    }
}
