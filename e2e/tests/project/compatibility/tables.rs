//! Which test covers which feature, by the name of the test file and of the test.

/// A test: its file or folder in a group of `e2e/tests`, and its function.
pub(crate) type Test = (&'static str, &'static str);

const DIFFERENTIAL: Test = ("differential", "cairn_answers_as_etcd_does");
const AUTH: Test = ("auth", "users_and_roles_are_as_in_etcd");
const MEMBERS: Test = ("membership", "members_come_and_go");
const LOCKS: Test = ("locks", "locks_are_acquired_and_released_in_turn");
const LEADERS: Test = ("locks", "leaders_are_elected_in_turn");
const REST: Test = ("rest", "requests_are_answered_as_etcd_answers_them");
const REST_STREAMS: Test = ("rest", "streams_are_lines_as_they_come");
const REST_LOCKS: Test = ("rest", "locks_and_leads_over_rest_are_as_with_etcd");
const REST_FIELDS: Test = ("rest", "what_differs_by_itself_has_the_same_fields");
const ENDPOINTS: Test = ("rest", "endpoints_are_as_etcds");
const SUITE: Test = ("etcd_suite", "etcds_own_tests_pass");

/// A method or a whole service, and the test that covers it. A method's own row comes first.
pub(crate) const RPCS: &[(&str, Test)] = &[
    (
        "etcdserverpb.KV.RangeStream",
        ("range_stream", "pieces_add_up_to_what_etcd_sends"),
    ),
    ("etcdserverpb.KV", DIFFERENTIAL),
    ("etcdserverpb.Watch", DIFFERENTIAL),
    ("etcdserverpb.Lease", DIFFERENTIAL),
    ("etcdserverpb.Cluster", MEMBERS),
    (
        "etcdserverpb.Maintenance.Alarm",
        ("quota", "alarms_by_hand_do_what_etcds_do"),
    ),
    ("etcdserverpb.Maintenance.Status", SUITE),
    (
        "etcdserverpb.Maintenance.Defragment",
        (
            "quota",
            "a_full_store_says_what_etcds_says_and_is_made_room_in",
        ),
    ),
    (
        "etcdserverpb.Maintenance.Hash",
        ("hash", "the_hash_of_the_whole_state_is_etcds"),
    ),
    ("etcdserverpb.Maintenance.HashKV", DIFFERENTIAL),
    (
        "etcdserverpb.Maintenance.Snapshot",
        ("snapshots", "a_snapshot_is_a_file_that_etcds_tools_take"),
    ),
    (
        "etcdserverpb.Maintenance.MoveLeader",
        ("etcdctl", "three_members_are_reported_alike"),
    ),
    (
        "etcdserverpb.Maintenance.Downgrade",
        ("downgrade", "the_job_is_begun_and_called_off_as_in_etcd"),
    ),
    ("etcdserverpb.Auth", AUTH),
    (
        "grpc.health.v1.Health",
        ("differential", "health_is_reported_as_by_etcd"),
    ),
    ("v3lockpb.Lock", LOCKS),
    (
        "v3electionpb.Election.Observe",
        ("locks", "observers_see_every_leader_and_value"),
    ),
    ("v3electionpb.Election", LEADERS),
];

/// A REST path or a path prefix, and the test that covers it. Longer prefixes come first.
pub(crate) const PATHS: &[(&str, Test)] = &[
    ("/v3/watch", REST_STREAMS),
    ("/v3/lease/keepalive", REST_STREAMS),
    (
        "/v3/maintenance/snapshot",
        ("rest", "a_snapshot_is_lines_of_blobs"),
    ),
    (
        "/v3/auth/authenticate",
        ("rest", "a_token_in_the_header_makes_a_user"),
    ),
    ("/v3/lock/", REST_LOCKS),
    ("/v3/election/", REST_LOCKS),
    ("/v3/maintenance/status", REST_FIELDS),
    ("/v3/maintenance/hashkv", REST),
    ("/v3/maintenance/hash", REST_FIELDS),
    ("/v3/", REST),
];

/// Other HTTP endpoints.
pub(crate) const ENDPOINT_TESTS: &[(&str, Test)] = &[
    ("/health", ENDPOINTS),
    ("/livez", ENDPOINTS),
    ("/readyz", ENDPOINTS),
    ("/version", ENDPOINTS),
    (
        "/metrics",
        ("metrics", "names_types_labels_and_counts_are_etcds"),
    ),
    (
        "/debug/clients",
        ("tls", "connected_clients_are_listed_with_their_ca"),
    ),
    ("/debug/vars", ("rest", "the_variables_are_there")),
    (
        "/debug/pprof/profile",
        ("rest", "a_cpu_profile_can_be_taken"),
    ),
    ("/debug/pprof/heap", ("rest", "heap_profiles_can_be_taken")),
    (
        "/debug/pprof/allocs",
        ("rest", "heap_profiles_can_be_taken"),
    ),
];

/// Sub-commands of etcd, etcdctl and etcdutl.
pub(crate) const COMMANDS: &[(&str, Test)] = &[
    (
        "gateway start",
        (
            "tcp_gateway",
            "clients_go_round_a_member_that_died_until_it_is_back",
        ),
    ),
    (
        "grpc-proxy start",
        ("grpc_proxy", "commands_say_the_same_through_either"),
    ),
    ("get", ("key_commands", "get_prints_as_etcdctl_does")),
    ("put", ("key_commands", "put_and_del_print_as_etcdctl_does")),
    ("del", ("key_commands", "put_and_del_print_as_etcdctl_does")),
    ("watch", ("key_commands", "watch_prints_as_etcdctl_does")),
    (
        "snapshot save",
        (
            "snapshot_files",
            "files_are_saved_and_described_as_by_etcds_tools",
        ),
    ),
    (
        "snapshot status",
        (
            "snapshot_files",
            "files_are_saved_and_described_as_by_etcds_tools",
        ),
    ),
    (
        "snapshot restore",
        (
            "snapshot_files",
            "a_restored_cluster_goes_on_where_no_client_has_been",
        ),
    ),
];

/// Third-party clients and tools.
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
        ("etcdctl", "one_script_says_the_same_on_both"),
    ),
    (
        "etcdctl, every format",
        ("etcdctl", "every_command_says_the_same_in_every_format"),
    ),
    (
        "etcdutl: snapshots",
        ("snapshots", "a_snapshot_is_a_file_that_etcds_tools_take"),
    ),
    ("etcd's own client suite", SUITE),
    (
        "etcd's monitoring mixin",
        ("metrics", "the_mixin_finds_all_that_it_asks_for"),
    ),
    (
        "Kubernetes: kube-apiserver",
        ("store", "everyday_life_on_three_nodes"),
    ),
];

/// The test of all metrics.
pub(crate) const METRICS: Test = ("metrics", "names_types_labels_and_counts_are_etcds");
