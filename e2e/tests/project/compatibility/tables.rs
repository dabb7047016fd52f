//! Which test covers which feature, by the name of the test file and of the test.

/// A test, as (module, function). The module `tls` stands for `security/tls.rs` and all files in `security/tls/`.
pub(crate) type Test = (&'static str, &'static str);

// Tests that cover several rows of the tables below.
const DIFFERENTIAL: Test = ("differential", "random_requests_match_etcd");
const AUTH: Test = ("auth", "users_and_roles_behave_as_in_etcd");
const MEMBERS: Test = ("membership", "member_is_added_and_leader_removed");
const LOCKS: Test = ("locks", "locks_are_acquired_and_released_in_turn");
const ELECTION_TEST: Test = ("locks", "leaders_are_elected_in_turn");
const REST_TEST: Test = ("rest", "json_requests_match_etcd");
const REST_STREAMS_TEST: Test = ("rest", "watch_stream_sends_each_event_as_line");
const REST_LOCKS_TEST: Test = ("rest", "locks_and_elections_match_etcd");
const REST_FIELDS_TEST: Test = ("rest", "varying_responses_have_same_fields");
const PROBES_TEST: Test = ("rest", "probe_endpoints_match_etcd");

/// A method or a whole service, and the test that covers it. The first match wins, so methods precede their service.
pub(crate) const RPCS: &[(&str, Test)] = &[
    (
        "etcdserverpb.KV.RangeStream",
        ("range_stream", "merged_chunks_match_etcd"),
    ),
    ("etcdserverpb.KV", DIFFERENTIAL),
    ("etcdserverpb.Watch", DIFFERENTIAL),
    ("etcdserverpb.Lease", DIFFERENTIAL),
    ("etcdserverpb.Cluster", MEMBERS),
    (
        "etcdserverpb.Maintenance.Alarm",
        ("quota", "manual_alarms_match_etcd"),
    ),
    (
        "etcdserverpb.Maintenance.Status",
        ("etcdctl", "output_matches_etcd_in_every_format"),
    ),
    (
        "etcdserverpb.Maintenance.Defragment",
        ("quota", "full_store_refuses_and_recovers_like_etcd"),
    ),
    (
        "etcdserverpb.Maintenance.Hash",
        ("hash", "state_hash_matches_etcd"),
    ),
    // (gRPC method or service, (file of the covering test, its function))
    ("etcdserverpb.Maintenance.HashKV", DIFFERENTIAL),
    (
        "etcdserverpb.Maintenance.Snapshot",
        ("snapshots", "snapshot_works_with_etcd_tools"),
    ),
    (
        "etcdserverpb.Maintenance.MoveLeader",
        ("etcdctl", "three_member_output_matches_etcd"),
    ),
    (
        "etcdserverpb.Maintenance.Downgrade",
        ("downgrade", "downgrade_enable_and_cancel_match_etcd"),
    ),
    ("etcdserverpb.Auth", AUTH),
    (
        "grpc.health.v1.Health",
        ("differential", "health_service_matches_etcd"),
    ),
    ("v3lockpb.Lock", LOCKS),
    (
        "v3electionpb.Election.Observe",
        ("locks", "observers_see_every_leader_and_value"),
    ),
    ("v3electionpb.Election", ELECTION_TEST),
];

/// A REST path or a path prefix, and the test that covers it. Longer prefixes come first.
pub(crate) const REST_PATH_TESTS: &[(&str, Test)] = &[
    ("/v3/watch", REST_STREAMS_TEST),
    ("/v3/lease/keepalive", REST_STREAMS_TEST),
    (
        "/v3/maintenance/snapshot",
        ("rest", "snapshot_streams_lines_of_blobs"),
    ),
    (
        "/v3/auth/authenticate",
        ("rest", "authorization_header_authenticates_user"),
    ),
    ("/v3/lock/", REST_LOCKS_TEST),
    ("/v3/election/", REST_LOCKS_TEST),
    ("/v3/maintenance/status", REST_FIELDS_TEST),
    ("/v3/maintenance/hashkv", REST_TEST),
    ("/v3/maintenance/hash", REST_FIELDS_TEST),
    ("/v3/", REST_TEST),
];

/// The HTTP endpoints outside of the REST gateway, each with the test that covers it.
pub(crate) const ENDPOINT_TESTS: &[(&str, Test)] = &[
    ("/health", PROBES_TEST),
    ("/livez", PROBES_TEST),
    ("/readyz", PROBES_TEST),
    ("/version", PROBES_TEST),
    ("/metrics", ("metrics", "families_and_counts_match_etcd")),
    (
        "/debug/clients",
        ("tls", "connected_clients_are_listed_with_their_ca"),
    ),
    ("/debug/vars", ("rest", "debug_vars_match_etcd")),
    (
        "/debug/pprof/profile",
        ("rest", "cpu_profile_is_readable_by_pprof"),
    ),
    (
        "/debug/pprof/heap",
        ("rest", "heap_profiles_are_readable_by_pprof"),
    ),
    (
        "/debug/pprof/allocs",
        ("rest", "heap_profiles_are_readable_by_pprof"),
    ),
];

/// Cairn's equivalents of the sub-commands of etcd, etcdctl and etcdutl, each with the test that covers it.
pub(crate) const COMMANDS: &[(&str, Test)] = &[
    (
        "gateway start",
        ("tcp_gateway", "clients_avoid_dead_member_until_it_returns"),
    ),
    (
        "grpc-proxy start",
        ("grpc_proxy", "etcdctl_output_matches_etcd_proxy"),
    ),
    ("get", ("key_commands", "get_output_matches_etcdctl")),
    (
        "put",
        ("key_commands", "put_and_del_output_matches_etcdctl"),
    ),
    (
        "del",
        ("key_commands", "put_and_del_output_matches_etcdctl"),
    ),
    // (sub-command, (file of the covering test, its function))
    ("watch", ("key_commands", "watch_output_matches_etcdctl")),
    (
        "snapshot save",
        ("snapshot_files", "save_and_status_match_etcd_tools"),
    ),
    (
        "snapshot status",
        ("snapshot_files", "save_and_status_match_etcd_tools"),
    ),
    (
        "snapshot restore",
        (
            "snapshot_files",
            "restore_with_revision_bump_cancels_old_watchers",
        ),
    ),
];

/// Third-party clients and tools, each with the test that runs it against Cairn.
pub(crate) const CLIENTS: &[(&str, Test)] = &[
    (
        "Go: etcd's clientv3 with its concurrency, leasing, mirror, namespace and ordering packages",
        ("libraries", "go_with_all_its_packages"),
    ),
    ("Python", ("libraries", "python")),
    ("Node", ("libraries", "node")),
    ("Java: jetcd", ("libraries", "java")),
    ("Rust: etcd-client", ("libraries", "rust")),
    (
        "etcdctl, every command (but `check`, which only measures)",
        ("etcdctl", "script_output_matches_etcd"),
    ),
    (
        "etcdctl, every format",
        ("etcdctl", "output_matches_etcd_in_every_format"),
    ),
    (
        "etcdutl: snapshots",
        ("snapshots", "snapshot_works_with_etcd_tools"),
    ),
    (
        "etcd's monitoring mixin",
        ("metrics", "mixin_series_all_exist"),
    ),
    (
        "Kubernetes: kube-apiserver",
        ("store", "kubernetes_runs_workloads_on_cairn"),
    ),
];

/// The test that compares all metrics with those of etcd.
pub(crate) const METRICS_TEST: Test = ("metrics", "families_and_counts_match_etcd");
