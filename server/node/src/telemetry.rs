//! A node's metrics, in the Prometheus text format and with etcd's names. Events are counted in atomics where they
//! happen. All other values are read from the state at each scrape.
//!
//! `counters.rs` has those atomics, `snapshots.rs` the metrics of snapshots and peer probes, and `tls.rs` those of TLS.
//! `e2e/tests/process/metrics.rs` lists the etcd metrics that are missing, with reasons.

mod constants;
mod counters;
mod interceptor;
mod snapshots;
mod tls;

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use metrics::{Text, write_process_metrics};
use mvcc::Engine;
use proto::etcdserverpb::AlarmType;
use state::Published;

use self::counters::REQUESTS;
pub(crate) use self::counters::{Counters, READONLY_TXN};
use super::shared::{Shared, Snapshot};

/// All metrics.
pub(crate) fn metrics(shared: &Shared) -> String {
    let published = shared.published.load();
    let mut text = Text::default();
    write_server_metrics(shared, &published, &mut text);
    let watches = shared.watches.gauges();
    write_store_gauges(&shared.counters, &published, &watches, &mut text);
    write_store_counters(&shared.counters, &watches, &mut text);
    write_lease_metrics(shared, &mut text);
    write_disk_metrics(shared, &mut text);
    write_duration_metrics(&shared.counters, &mut text);
    write_info_metrics(shared, &published, &mut text);
    constants::write(&mut text);
    write_network_metrics(shared, &published, &mut text);
    snapshots::write(&shared.counters.snapshots, &mut text);
    write_cairn_metrics(shared, &mut text);
    super::health::write_metrics(shared, &mut text);
    shared.site.write_metrics(&mut text);
    interceptor::write(shared, &mut text);
    tls::write(&shared.tls, &mut text);
    super::oidc::write_metrics(shared.authenticator.oidc(), &mut text);
    write_process_metrics(&mut text);
    shared.meter.write(&mut text);
    text.0
}

fn counter_value(counter: &AtomicU64) -> f64 {
    counter.load(Relaxed) as f64
}

fn write_server_metrics(shared: &Shared, published: &Published<Snapshot>, text: &mut Text) {
    let counters = &shared.counters;
    let as_gauge = |on: bool| f64::from(u8::from(on));
    let settings = &shared.settings;
    let member = published.members.get(settings.member_id);

    text.gauge(
        "etcd_server_has_leader",
        "Whether or not a leader exists. 1 is existence, 0 is not.",
        as_gauge(shared.leader() != 0),
    );
    text.gauge(
        "etcd_server_is_leader",
        "Whether or not this member is a leader. 1 if is, 0 otherwise.",
        as_gauge(shared.is_leader()),
    );
    text.gauge(
        "etcd_server_is_learner",
        "Whether or not this member is a learner. 1 if is, 0 otherwise.",
        as_gauge(member.is_some_and(|member| member.is_learner)),
    );
    // etcd declares these two totals as gauges.
    text.gauge(
        "etcd_server_proposals_committed_total",
        "The total number of consensus proposals committed.",
        counter_value(&shared.raft.committed),
    );
    text.gauge(
        "etcd_server_proposals_applied_total",
        "The total number of consensus proposals applied.",
        counter_value(&shared.applied),
    );
    text.gauge(
        "etcd_server_proposals_pending",
        "The current number of pending proposals to commit.",
        shared.pending_count() as f64,
    );
    text.gauge(
        "etcd_server_quota_backend_bytes",
        "Current backend storage quota size in bytes.",
        state::cost::quota(settings.quota_bytes).unwrap_or(settings.quota_bytes) as f64,
    );

    // Counters, as (name, help text, source).
    for (name, help, counter) in [
        (
            "etcd_server_leader_changes_seen_total",
            "The number of leader changes seen.",
            &shared.raft.leader_changes,
        ),
        (
            "etcd_server_proposals_failed_total",
            "The total number of failed proposals seen.",
            &counters.failed_proposals,
        ),
        (
            "etcd_server_slow_read_indexes_total",
            "The total number of pending read indexes not in sync with leader's or timed out read \
             index requests.",
            &counters.timed_out_read_indexes,
        ),
        (
            "etcd_server_read_indexes_failed_total",
            "The total number of failed read indexes seen.",
            &counters.failed_read_indexes,
        ),
        (
            "etcd_server_slow_apply_total",
            "The total number of slow apply batches (likely overloaded from slow disk).",
            &counters.slow_applies,
        ),
        (
            "etcd_server_learner_promote_successes",
            "The total number of successful learner promotions while this member is leader.",
            &counters.promotions,
        ),
        (
            "etcd_server_heartbeat_send_failures_total",
            "The total number of leader heartbeat send failures (likely overloaded from slow disk).",
            &counters.late_heartbeats,
        ),
    ] {
        text.counter(name, help, counter_value(counter));
    }

    let failed_promotions = counters.failed_promotions.lock();
    if !failed_promotions.is_empty() {
        let name = "etcd_server_learner_promote_failures";
        let help = "The total number of failed learner promotions (likely learner not ready) while \
                    this member is leader.";
        text.family(name, "counter", help);
        for (reason, count) in failed_promotions.iter() {
            text.value(name, &format!("Reason=\"{reason}\""), *count as f64);
        }
    }
}

fn write_store_gauges(
    counters: &Counters,
    published: &Published<Snapshot>,
    watches: &watch::Gauges,
    text: &mut Text,
) {
    let view = &published.view;
    // Gauges, as (name, help text, value).
    for (name, help, value) in [
        (
            "etcd_mvcc_db_total_size_in_bytes",
            "Bytes that etcd's database file would take.",
            view.size() as f64,
        ),
        (
            "etcd_mvcc_db_total_size_in_use_in_bytes",
            "Bytes that etcd's database would use of its file.",
            view.size_in_use() as f64,
        ),
        (
            "etcd_debugging_auth_revision",
            "The current revision of auth store.",
            published.auth.revision() as f64,
        ),
        (
            "etcd_debugging_mvcc_keys_total",
            "Total number of keys.",
            view.key_count() as f64,
        ),
        (
            "etcd_debugging_mvcc_current_revision",
            "The current revision of store.",
            view.revision() as f64,
        ),
        (
            "etcd_debugging_mvcc_compact_revision",
            "The revision of the last compaction in store.",
            view.compact_revision() as f64,
        ),
        (
            "etcd_debugging_mvcc_watch_stream_total",
            "Total number of watch streams.",
            watches.streams as f64,
        ),
        (
            "etcd_debugging_mvcc_watcher_total",
            "Total number of watchers.",
            watches.watchers as f64,
        ),
        (
            "etcd_debugging_mvcc_slow_watcher_total",
            "Total number of unsynced slow watchers.",
            watches.slow_watchers as f64,
        ),
        (
            "etcd_debugging_mvcc_pending_events_total",
            "Total number of pending events to be sent.",
            watches.pending_events as f64,
        ),
        (
            "etcd_debugging_mvcc_total_put_size_in_bytes",
            "The total size of put kv pairs seen by this member.",
            counter_value(&counters.put_bytes),
        ),
        (
            "etcd_debugging_mvcc_db_compaction_last",
            "The unix time of the last db compaction. Resets to 0 on start.",
            counters.compacted_at.load(Relaxed) as f64,
        ),
    ] {
        text.gauge(name, help, value);
    }
}

fn write_store_counters(counters: &Counters, watches: &watch::Gauges, text: &mut Text) {
    for (name, help, counter) in [
        (
            "etcd_mvcc_put_total",
            "Total number of puts seen by this member.",
            &counters.puts,
        ),
        (
            "etcd_mvcc_delete_total",
            "Total number of deletes seen by this member.",
            &counters.deletes,
        ),
        (
            "etcd_mvcc_range_total",
            "Total number of ranges seen by this member.",
            &counters.ranges,
        ),
        (
            "etcd_mvcc_txn_total",
            "Total number of txns seen by this member.",
            &counters.txns,
        ),
        (
            "etcd_debugging_mvcc_db_compaction_keys_total",
            "Total number of db keys compacted.",
            &counters.compacted_rows,
        ),
    ] {
        text.counter(name, help, counter_value(counter));
    }

    text.counter(
        "etcd_debugging_mvcc_events_total",
        "Total number of events sent by this member.",
        watches.events as f64,
    );

    text.histogram(
        "etcd_debugging_mvcc_db_compaction_pause_duration_milliseconds",
        "Bucketed histogram of db compaction pause duration.",
        &counters.compaction_step_duration,
    );
    text.histogram(
        "etcd_debugging_mvcc_db_compaction_total_duration_milliseconds",
        "Bucketed histogram of db compaction total duration.",
        &counters.compaction_duration,
    );
    text.histogram(
        "etcd_mvcc_hash_duration_seconds",
        "The latency distribution of storage hash operation.",
        &counters.full_hash_duration,
    );
    text.histogram(
        "etcd_mvcc_hash_rev_duration_seconds",
        "The latency distribution of storage hash by revision operation.",
        &counters.hash,
    );
}

fn write_lease_metrics(shared: &Shared, text: &mut Text) {
    let counters = &shared.counters;
    for (name, help, counter) in [
        (
            "etcd_debugging_server_lease_expired_total",
            "The total number of expired leases.",
            &counters.leases_expired,
        ),
        (
            "etcd_debugging_lease_granted_total",
            "The total number of granted leases.",
            &counters.leases_granted,
        ),
        (
            "etcd_debugging_lease_revoked_total",
            "The total number of revoked leases.",
            &counters.leases_revoked,
        ),
        (
            "etcd_debugging_lease_renewed_total",
            "The number of renewed leases seen by the leader.",
            &counters.leases_renewed,
        ),
    ] {
        text.counter(name, help, counter_value(counter));
    }

    text.histogram(
        "etcd_debugging_lease_ttl_total",
        "Bucketed histogram of lease TTLs.",
        &counters.lease_ttl,
    );
}

fn write_disk_metrics(shared: &Shared, text: &mut Text) {
    let counters = &shared.counters;
    text.histogram(
        "etcd_disk_wal_fsync_duration_seconds",
        "The latency distributions of fsync called by WAL.",
        &counters.fsync,
    );
    text.histogram(
        "etcd_disk_wal_write_duration_seconds",
        "The latency distributions of write called by WAL.",
        &counters.wal_write_duration,
    );
    // etcd declares this total as a gauge. The help texts below are etcd's, and "here" adds their meaning in Cairn.
    text.gauge(
        "etcd_disk_wal_write_bytes_total",
        "Total number of bytes written in WAL.",
        counter_value(&counters.wal_bytes),
    );

    text.histogram(
        "etcd_disk_backend_commit_duration_seconds",
        "The latency distributions of commit called by backend: here, of a batch's write to the \
         engine, and of flushes that are waited for.",
        &counters.commit,
    );
    text.histogram(
        "etcd_debugging_disk_backend_commit_write_duration_seconds",
        "The latency distributions of commit.write called by bboltdb backend: here, of flushes of \
         the engine that are waited for.",
        &counters.flush,
    );

    text.gauge(
        "etcd_mvcc_db_open_read_transactions",
        "The number of currently open read transactions: here, of snapshots of the engine.",
        shared.engine.load().open_snapshots() as f64,
    );

    text.histogram(
        "etcd_disk_backend_defrag_duration_seconds",
        "The latency distribution of backend defragmentation.",
        &counters.defragment,
    );
    text.gauge(
        "etcd_disk_defrag_inflight",
        "Whether or not defrag is active on the member. 1 means active, 0 means not.",
        counter_value(&counters.defragmenting).min(1.0),
    );
}

fn write_duration_metrics(counters: &Counters, text: &mut Text) {
    let name = "etcd_server_request_duration_seconds";
    let help = "Response latency distribution in seconds for each type.";
    text.family(name, "histogram", help);
    for (request_type, outcomes) in REQUESTS.iter().zip(&counters.requests) {
        for (success, histogram) in [("true", &outcomes.succeeded), ("false", &outcomes.failed)] {
            if histogram.count() > 0 {
                let labels = format!("success=\"{success}\",type=\"{request_type}\"");
                text.histogram_values(name, &labels, histogram);
            }
        }
    }

    let applies = counters.applies.lock();
    if !applies.is_empty() {
        let name = "etcd_server_apply_duration_seconds";
        // The help text is etcd's, including "v2".
        let help = "The latency distributions of v2 apply called by backend: here, of the batch \
                    that a request was applied in.";
        text.family(name, "histogram", help);
        for ((op, success), histogram) in applies.iter() {
            let labels = format!("op=\"{op}\",success=\"{success}\",version=\"v3\"");
            text.histogram_values(name, &labels, histogram);
        }
    }
    drop(applies);

    let name = "etcd_server_range_duration_seconds";
    let help = "The latency distributions of txn.Range";
    text.family(name, "histogram", help);
    for (success, histogram) in [
        ("true", &counters.range.succeeded),
        ("false", &counters.range.failed),
    ] {
        if histogram.count() > 0 {
            text.histogram_values(name, &format!("success=\"{success}\""), histogram);
        }
    }
}

/// Info metrics, whose content is in their labels.
fn write_info_metrics(shared: &Shared, published: &Published<Snapshot>, text: &mut Text) {
    let id = format!("{:x}", shared.settings.member_id);
    let mut write_info = |name: &str, help: &str, labels: String| {
        text.family(name, "gauge", help);
        text.value(name, &labels, 1.0);
    };
    write_info(
        "etcd_server_id",
        "Server or member ID in hexadecimal format. 1 for 'server_id' label with current ID.",
        format!("server_id=\"{id}\""),
    );
    write_info(
        "etcd_server_version",
        "Which version is running. 1 for 'server_version' label with current version.",
        format!("server_version=\"{}\"", state::version::SERVER),
    );
    write_info(
        "cairn_build_info",
        "Which version of cairn is running.",
        format!("version=\"{}\"", env!("CARGO_PKG_VERSION")),
    );
    if let Some(version) = published.cluster_version {
        write_info(
            "etcd_cluster_version",
            "Which version is running. 1 for 'cluster_version' label with current cluster version",
            format!("cluster_version=\"{}\"", version.major_minor()),
        );
    }

    let name = "etcd_server_feature_enabled";
    let help = "Whether or not a feature is enabled. 1 is enabled, 0 is not.";
    text.family(name, "gauge", help);
    for (gate, stage, is_enabled) in &shared.settings.feature_gates {
        let labels = format!("name=\"{gate}\",stage=\"{stage}\"");
        text.value(name, &labels, f64::from(u8::from(*is_enabled)));
    }

    // The type `None` selects all alarms.
    let alarms = published.alarms.of(AlarmType::None);
    if alarms.is_empty() {
        return;
    }
    let name = "etcd_debugging_server_alarms";
    let help = "Alarms for every member in cluster. 1 for 'server_id' label with current ID.";
    text.family(name, "gauge", help);
    for alarm in alarms {
        let kind = state::alarm_name(alarm.alarm);
        let labels = format!("alarm_type=\"{kind}\",server_id=\"{:x}\"", alarm.member_id);
        text.value(name, &labels, 1.0);
    }
}

fn write_network_metrics(shared: &Shared, published: &Published<Snapshot>, text: &mut Text) {
    let own_id = shared.settings.member_id;
    // As in etcd, a removed member keeps its series, with the value 0.
    let known = published.members.iter().map(|member| (member.id, 1.0));
    let removed = published.members.removed().map(|id| (id, 0.0));
    let name = "etcd_network_known_peers";
    text.family(name, "gauge", "The current number of known peers.");
    for (id, is_known) in known.chain(removed) {
        let labels = format!("Local=\"{own_id:x}\",Remote=\"{id:x}\"");
        text.value(name, &labels, is_known);
    }

    let Some(transport) = shared.transport() else {
        return;
    };
    let mut peer_traffic = transport.traffic();
    peer_traffic.extend(shared.counters.removed_peers.lock().iter());
    if peer_traffic.is_empty() {
        return;
    }

    // Writes one metric with a series for each peer. `sample` returns the labels and the value of a peer's series.
    let mut write_family =
        |name: &str, kind: &str, help: &str, sample: &dyn Fn(&peer::Traffic) -> (String, f64)| {
            text.family(name, kind, help);
            for traffic in &peer_traffic {
                let (labels, value) = sample(traffic);
                text.value(name, &labels, value);
            }
        };
    let local_and_remote = |id: u64| format!("Local=\"{own_id:x}\",Remote=\"{id:x}\"");
    let sender_label = |id: u64| format!("From=\"{id:x}\"");
    let receiver_label = |id: u64| format!("To=\"{id:x}\"");

    write_family(
        "etcd_network_active_peers",
        "gauge",
        "The current number of active peer connections.",
        &|traffic| {
            (
                local_and_remote(traffic.id),
                f64::from(u8::from(traffic.active)),
            )
        },
    );
    write_family(
        "etcd_network_disconnected_peers_total",
        "counter",
        "The total number of disconnected peers.",
        &|traffic| (local_and_remote(traffic.id), traffic.lost as f64),
    );
    write_family(
        "etcd_network_peer_sent_bytes_total",
        "counter",
        "The total number of bytes sent to peers.",
        &|traffic| (receiver_label(traffic.id), traffic.sent_bytes as f64),
    );
    write_family(
        "etcd_network_peer_received_bytes_total",
        "counter",
        "The total number of bytes received from peers.",
        &|traffic| (sender_label(traffic.id), traffic.received_bytes as f64),
    );
    write_family(
        "etcd_network_peer_sent_failures_total",
        "counter",
        "The total number of send failures from peers.",
        &|traffic| (receiver_label(traffic.id), traffic.unsent as f64),
    );
    write_family(
        "etcd_network_peer_received_failures_total",
        "counter",
        "The total number of receive failures from peers.",
        &|traffic| (sender_label(traffic.id), traffic.unreceived as f64),
    );
}

/// Metrics that etcd does not have.
fn write_cairn_metrics(shared: &Shared, text: &mut Text) {
    let leases = shared.lock_lessor().len() as f64;
    text.gauge("cairn_leases", "Leases that are granted.", leases);
    text.counter(
        "cairn_log_dropped_lines_total",
        "Log lines that an output did not take.",
        logging::dropped_lines() as f64,
    );

    text.gauge(
        "cairn_engine_disk_bytes",
        "Bytes that the engine takes on the disk.",
        shared.engine.load().disk_bytes() as f64,
    );
    text.gauge(
        "cairn_engine_unflushed_bytes",
        "Bytes of the engine in memory that no flush has made durable.",
        shared.engine.load().unflushed_bytes() as f64,
    );
    text.gauge(
        "cairn_engine_unmerged_files",
        "Files of the engine that are overdue for a merge. From 20 on, writes are slowed down.",
        shared.engine.load().unmerged_files().into(),
    );

    if let Some(space) = shared.snapshots.recorded_space() {
        text.gauge(
            "cairn_disk_free_bytes",
            "Free space on the disk of the data directory, in bytes.",
            space.free as f64,
        );
        text.gauge(
            "cairn_snapshot_needed_bytes",
            "Free space that this member needs to receive a snapshot from another member, in bytes.",
            space.needed as f64,
        );
    }
}
