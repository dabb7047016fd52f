//! Metrics of snapshots and peer round trips. As in etcd, a peer's series appears with its first event.

use std::{
    collections::BTreeMap,
    sync::atomic::{AtomicU64, Ordering::Relaxed},
    time::{Duration, Instant},
};

use metrics::{Histogram, Text};
use parking_lot::Mutex;

/// Snapshot transfers to one member, or from one.
#[derive(Debug, Default)]
struct Transfers {
    /// Start times of the transfers in progress.
    in_flight: Vec<Instant>,
    successes: u64,
    failures: u64,
    /// The durations of successful transfers. `None` until the first one.
    durations: Option<Histogram<10>>,
}

impl Transfers {
    fn record_end(&mut self, began: Option<Instant>, success: bool) {
        if !success {
            self.failures += 1;
            return;
        }
        self.successes += 1;
        if let Some(began) = began {
            let durations = self
                .durations
                .get_or_insert_with(|| Histogram::new(0.1, 2.0));
            durations.observe_seconds(began.elapsed());
        }
    }
}

/// Transfers by the peer's ID.
type TransfersByPeer = Mutex<BTreeMap<u64, Transfers>>;

/// Metrics of snapshots and of peer probes. The parameter of each `Histogram` is its number of buckets.
#[derive(Debug)]
pub(crate) struct SnapshotMetrics {
    /// Durations of creating a snapshot, of syncing a received one, and of saving a received one.
    create_duration: Histogram<17>,
    sync_duration: Histogram<14>,
    save_duration: Histogram<10>,
    /// 1 while a snapshot is being installed, otherwise 0.
    pub installing: AtomicU64,
    sends: TransfersByPeer,
    receives: TransfersByPeer,
    round_trips: Mutex<BTreeMap<u64, Histogram<16>>>,
}

impl Default for SnapshotMetrics {
    fn default() -> Self {
        Self {
            create_duration: Histogram::new(0.01, 2.0),
            sync_duration: Histogram::seconds(),
            save_duration: Histogram::new(0.1, 2.0),
            installing: AtomicU64::new(0),
            sends: TransfersByPeer::default(),
            receives: TransfersByPeer::default(),
            round_trips: Mutex::default(),
        }
    }
}

impl SnapshotMetrics {
    /// Records a snapshot that was created for a client or a member.
    pub fn record_created(&self, time: Duration) {
        self.create_duration.observe_seconds(time);
    }

    /// Records a received snapshot. `sync` is a part of `time`.
    pub fn record_saved(&self, time: Duration, sync: Duration) {
        self.save_duration.observe_seconds(time);
        self.sync_duration.observe_seconds(sync);
    }

    /// Records the start of a transfer to a member.
    pub fn record_send_start(&self, to: u64) {
        let mut sends = self.sends.lock();
        sends.entry(to).or_default().in_flight.push(Instant::now());
    }

    /// Records the end of a transfer to a member. One that failed early has no recorded start.
    pub fn record_send_end(&self, to: u64, success: bool) {
        let mut sends = self.sends.lock();
        let transfers = sends.entry(to).or_default();
        let began = transfers.in_flight.pop();
        transfers.record_end(began, success);
    }

    /// Counts an incoming snapshot as in progress until the guard is dropped. It then counts as a failure, unless
    /// `success` was set.
    pub fn begin_receive(&self, from: u64) -> ReceiveGuard<'_> {
        let began = Instant::now();
        let mut receives = self.receives.lock();
        receives.entry(from).or_default().in_flight.push(began);
        ReceiveGuard {
            metrics: self,
            from,
            began,
            success: false,
        }
    }

    /// Clears the running transfers to a removed member. As in etcd, that member's series are still reported.
    pub fn record_removed_peer(&self, id: u64) {
        if let Some(transfers) = self.sends.lock().get_mut(&id) {
            transfers.in_flight.clear();
        }
    }

    /// Records the round-trip time of a probe.
    pub fn record_round_trip(&self, to: u64, time: Duration) {
        let mut round_trips = self.round_trips.lock();
        let histogram = round_trips
            .entry(to)
            .or_insert_with(|| Histogram::new(0.0001, 2.0));
        histogram.observe_seconds(time);
    }
}

/// A guard for a snapshot that is being received.
pub(crate) struct ReceiveGuard<'a> {
    metrics: &'a SnapshotMetrics,
    from: u64,
    began: Instant,
    /// Whether the snapshot was accepted.
    pub success: bool,
}

impl Drop for ReceiveGuard<'_> {
    fn drop(&mut self) {
        let mut receives = self.metrics.receives.lock();
        let transfers = receives.entry(self.from).or_default();
        transfers.in_flight.retain(|began| *began != self.began);
        transfers.record_end(Some(self.began), self.success);
    }
}

/// Writes the metrics of snapshots and probes.
pub(crate) fn write(snapshots: &SnapshotMetrics, text: &mut Text) {
    text.histogram(
        "etcd_disk_backend_snapshot_duration_seconds",
        "The latency distribution of backend snapshots.",
        &snapshots.create_duration,
    );
    text.histogram(
        "etcd_snap_db_fsync_duration_seconds",
        "The latency distributions of fsyncing .snap.db file",
        &snapshots.sync_duration,
    );
    text.histogram(
        "etcd_snap_db_save_total_duration_seconds",
        "The total latency distributions of v3 snapshot save",
        &snapshots.save_duration,
    );
    text.gauge(
        "etcd_server_snapshot_apply_in_progress_total",
        "1 if the server is applying the incoming snapshot. 0 if none.",
        snapshots.installing.load(Relaxed) as f64,
    );

    write_transfers(&snapshots.sends, "send", "To", "sends", text);
    write_transfers(&snapshots.receives, "receive", "From", "receives", text);

    let round_trips = snapshots.round_trips.lock();
    if !round_trips.is_empty() {
        let name = "etcd_network_peer_round_trip_time_seconds";
        text.family(name, "histogram", "Round-Trip-Time histogram between peers");
        for (id, histogram) in round_trips.iter() {
            text.histogram_values(name, &format!("To=\"{id:x}\""), histogram);
        }
    }
}

/// Writes the metrics of one direction. `direction` goes into the metric names, `label` is the label for the peer's ID,
/// and `direction_plural` goes into the help texts.
fn write_transfers(
    by_peer: &TransfersByPeer,
    direction: &str,
    label: &str,
    direction_plural: &str,
    text: &mut Text,
) {
    let by_peer = by_peer.lock();
    let peer_label = |id: &u64| format!("{label}=\"{id:x}\"");
    // Writes one metric with a series for each peer that has a value. Without any, the metric is omitted.
    let mut write_family =
        |suffix: &str, kind: &str, help: &str, value: fn(&Transfers) -> Option<f64>| {
            let values: Vec<(&u64, f64)> = by_peer
                .iter()
                .filter_map(|(id, transfers)| Some((id, value(transfers)?)))
                .collect();
            if values.is_empty() {
                return;
            }
            let name = format!("etcd_network_snapshot_{direction}_{suffix}");
            text.family(&name, kind, help);
            for (id, value) in values {
                text.value(&name, &peer_label(id), value);
            }
        };

    write_family(
        "success",
        "counter",
        &format!("Total number of successful snapshot {direction_plural}"),
        |transfers| (transfers.successes > 0).then_some(transfers.successes as f64),
    );
    write_family(
        "failures",
        "counter",
        &format!("Total number of snapshot {direction} failures"),
        |transfers| (transfers.failures > 0).then_some(transfers.failures as f64),
    );
    write_family(
        "inflights_total",
        "gauge",
        &format!("Total number of inflight snapshot {direction_plural}"),
        |transfers| Some(transfers.in_flight.len() as f64),
    );

    let durations: Vec<(&u64, &Histogram<10>)> = by_peer
        .iter()
        .filter_map(|(id, transfers)| Some((id, transfers.durations.as_ref()?)))
        .collect();
    if !durations.is_empty() {
        let name = format!("etcd_network_snapshot_{direction}_total_duration_seconds");
        let help = format!("Total latency distributions of v3 snapshot {direction_plural}");
        text.family(&name, "histogram", &help);
        for (id, histogram) in durations {
            text.histogram_values(&name, &peer_label(id), histogram);
        }
    }
}
