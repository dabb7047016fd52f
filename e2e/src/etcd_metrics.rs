//! etcd's metric families: whether Cairn has each, and what it means where it differs. The tests in `metrics.rs`
//! compare this list with real etcd, and those in `compatibility.rs` generate the documentation page from it.

/// What one of etcd's metric families means in Cairn.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Meaning {
    /// The family has the same meaning as in etcd.
    Same,
    /// The family has etcd's name, but only a similar meaning. The text says what Cairn measures.
    Differs(&'static str),
}

use Meaning::{Differs, Same};

/// The metric families that Cairn exports under etcd's names.
pub const FAMILIES: &[(&str, Meaning)] = &[
    ("etcd_cluster_version", Same),
    ("etcd_debugging_auth_revision", Same),
    (
        "etcd_debugging_disk_backend_commit_write_duration_seconds",
        Differs("engine flushes that a caller waited for"),
    ),
    ("etcd_debugging_lease_granted_total", Same),
    ("etcd_debugging_lease_renewed_total", Same),
    ("etcd_debugging_lease_revoked_total", Same),
    ("etcd_debugging_lease_ttl_total", Same),
    ("etcd_debugging_mvcc_compact_revision", Same),
    ("etcd_debugging_mvcc_current_revision", Same),
    ("etcd_debugging_mvcc_db_compaction_keys_total", Same),
    ("etcd_debugging_mvcc_db_compaction_last", Same),
    (
        "etcd_debugging_mvcc_db_compaction_pause_duration_milliseconds",
        Differs("one step of a compaction on the apply thread"),
    ),
    (
        "etcd_debugging_mvcc_db_compaction_total_duration_milliseconds",
        Same,
    ),
    // Rows: (etcd's metric, `Same` or `Differs(what Cairn's metric of that name measures)`)
    ("etcd_debugging_mvcc_events_total", Same),
    ("etcd_debugging_mvcc_keys_total", Same),
    ("etcd_debugging_mvcc_pending_events_total", Same),
    ("etcd_debugging_mvcc_slow_watcher_total", Same),
    ("etcd_debugging_mvcc_total_put_size_in_bytes", Same),
    ("etcd_debugging_mvcc_watch_stream_total", Same),
    ("etcd_debugging_mvcc_watcher_total", Same),
    (
        "etcd_debugging_server_alarms",
        Differs("1 while the alarm is active; etcd counts how often it was raised"),
    ),
    ("etcd_debugging_server_lease_expired_total", Same),
    ("etcd_debugging_store_expires_total", Same),
    ("etcd_debugging_store_watch_requests_total", Same),
    ("etcd_debugging_store_watchers", Same),
    (
        "etcd_disk_backend_commit_duration_seconds",
        Differs("engine writes of batches, including RocksDB's write stalls, and awaited flushes"),
    ),
    (
        "etcd_disk_backend_defrag_duration_seconds",
        Differs("a compaction of all of the engine's files"),
    ),
    (
        "etcd_disk_backend_snapshot_duration_seconds",
        Differs("writing the state as etcd's database file, while it is sent"),
    ),
    // Rows: (etcd's metric, `Same` or `Differs(what Cairn's metric of that name measures)`)
    ("etcd_disk_defrag_inflight", Same),
    ("etcd_disk_wal_fsync_duration_seconds", Same),
    ("etcd_disk_wal_write_bytes_total", Same),
    ("etcd_disk_wal_write_duration_seconds", Same),
    ("etcd_grpc_proxy_cache_hits_total", Same),
    ("etcd_grpc_proxy_cache_keys_total", Same),
    ("etcd_grpc_proxy_cache_misses_total", Same),
    ("etcd_grpc_proxy_events_coalescing_total", Same),
    ("etcd_grpc_proxy_watchers_coalescing_total", Same),
    (
        "etcd_mvcc_db_open_read_transactions",
        Differs("open engine snapshots, including that of the published state"),
    ),
    (
        "etcd_mvcc_db_total_size_in_bytes",
        Differs(
            "the size that etcd's database file would have: rows, and freed space that is not reused yet",
        ),
    ),
    (
        "etcd_mvcc_db_total_size_in_use_in_bytes",
        Differs("the size of the rows in that file"),
    ),
    ("etcd_mvcc_delete_total", Same),
    ("etcd_mvcc_hash_duration_seconds", Same),
    ("etcd_mvcc_hash_rev_duration_seconds", Same),
    ("etcd_mvcc_put_total", Same),
    ("etcd_mvcc_range_total", Same),
    ("etcd_mvcc_txn_total", Same),
    // Rows: (etcd's metric, `Same` or `Differs(what Cairn's metric of that name measures)`)
    ("etcd_network_active_peers", Same),
    ("etcd_network_client_grpc_received_bytes_total", Same),
    ("etcd_network_client_grpc_sent_bytes_total", Same),
    ("etcd_network_disconnected_peers_total", Same),
    ("etcd_network_known_peers", Same),
    ("etcd_network_peer_received_bytes_total", Same),
    (
        "etcd_network_peer_received_failures_total",
        Differs("streams with undecodable messages"),
    ),
    ("etcd_network_peer_round_trip_time_seconds", Same),
    ("etcd_network_peer_sent_bytes_total", Same),
    ("etcd_network_peer_sent_failures_total", Same),
    (
        "etcd_network_server_stream_failures_total",
        Differs("unreadable stream requests; etcd misses most of them"),
    ),
    ("etcd_network_snapshot_receive_failures", Same),
    ("etcd_network_snapshot_receive_inflights_total", Same),
    ("etcd_network_snapshot_receive_success", Same),
    ("etcd_network_snapshot_receive_total_duration_seconds", Same),
    ("etcd_network_snapshot_send_failures", Same),
    ("etcd_network_snapshot_send_inflights_total", Same),
    ("etcd_network_snapshot_send_success", Same),
    ("etcd_network_snapshot_send_total_duration_seconds", Same),
    // Rows: (etcd's metric, `Same` or `Differs(what Cairn's metric of that name measures)`)
    (
        "etcd_server_apply_duration_seconds",
        Differs("the apply time of the request's batch"),
    ),
    ("etcd_server_client_requests_total", Same),
    ("etcd_server_feature_enabled", Same),
    ("etcd_server_go_version", Differs("the version is `none`")),
    ("etcd_server_has_leader", Same),
    ("etcd_server_health_failures", Same),
    ("etcd_server_health_success", Same),
    ("etcd_server_healthcheck", Same),
    ("etcd_server_healthchecks_total", Same),
    (
        "etcd_server_heartbeat_send_failures_total",
        Differs("late ticks of the leader, once for each peer"),
    ),
    ("etcd_server_id", Same),
    ("etcd_server_is_leader", Same),
    ("etcd_server_is_learner", Same),
    ("etcd_server_leader_changes_seen_total", Same),
    ("etcd_server_learner_promote_failures", Same),
    ("etcd_server_learner_promote_successes", Same),
    ("etcd_server_proposals_applied_total", Same),
    ("etcd_server_proposals_committed_total", Same),
    ("etcd_server_proposals_failed_total", Same),
    ("etcd_server_proposals_pending", Same),
    // Rows: (etcd's metric, `Same` or `Differs(what Cairn's metric of that name measures)`)
    ("etcd_server_quota_backend_bytes", Same),
    ("etcd_server_range_duration_seconds", Same),
    ("etcd_server_read_indexes_failed_total", Same),
    ("etcd_server_request_duration_seconds", Same),
    ("etcd_server_slow_apply_total", Differs("slow batches")),
    ("etcd_server_slow_read_indexes_total", Same),
    ("etcd_server_snapshot_apply_in_progress_total", Same),
    ("etcd_server_version", Same),
    ("etcd_snap_db_fsync_duration_seconds", Same),
    ("etcd_snap_db_save_total_duration_seconds", Same),
    ("go_info", Differs("the version is `none`")),
    ("grpc_server_handled_total", Same),
    ("grpc_server_handling_seconds", Same),
    (
        "grpc_server_msg_received_total",
        Differs("messages; etcd also counts the end of a stream"),
    ),
    (
        "grpc_server_msg_sent_total",
        Differs("messages; etcd also counts error responses"),
    ),
    ("grpc_server_started_total", Same),
    // Rows: (etcd's metric, `Same` or `Differs(what Cairn's metric of that name measures)`)
    ("os_fd_limit", Same),
    ("os_fd_used", Same),
    ("process_cpu_seconds_total", Same),
    ("process_max_fds", Same),
    ("process_network_receive_bytes_total", Same),
    ("process_network_transmit_bytes_total", Same),
    ("process_open_fds", Same),
    ("process_resident_memory_bytes", Same),
    ("process_start_time_seconds", Same),
    ("process_virtual_memory_bytes", Same),
    ("process_virtual_memory_max_bytes", Same),
];

/// Name prefixes of the families that Cairn does not have, unless [`FAMILIES`] names them, with the reason.
pub const MISSING: &[(&str, &str)] = &[
    ("go_", "there is no Go runtime; only `go_info` is exported"),
    ("promhttp_", "they belong to Go's metrics library"),
    ("etcd_debugging_store_reads_", "there is no v2 store"),
    ("etcd_debugging_store_writes_", "there is no v2 store"),
    (
        "etcd_debugging_disk_backend_commit_rebalance_",
        "there are no bbolt pages to merge",
    ),
    (
        "etcd_debugging_disk_backend_commit_spill_",
        "there are no bbolt pages to split",
    ),
    ("etcd_debugging_snap_", "no .snap file is written"),
    ("etcd_snap_fsync_", "no .snap file is written"),
    (
        "etcd_debugging_mvcc_index_compaction_",
        "there is no in-memory index to compact",
    ),
    (
        "etcd_debugging_server_watch_send_loop_",
        "there is no such loop: streams take encoded responses from the hub",
    ),
];
