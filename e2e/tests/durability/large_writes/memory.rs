//! A committed entry can always be applied: its memory use does not grow with the values that it touches.
//!
//! Three members hold more data than their memory cap. The first gets small requests that touch all of it, in an
//! order that the seed chooses. The second only applies them. The third is down meanwhile, and then gets them all at
//! once. Finally the second is killed, and replays its log. Each member's peak resident memory must stay below the
//! cap, and so must that of a restore that replays such requests from an archive.

use std::{
    process::Command,
    time::{Duration, Instant},
};

use bytes::Bytes;
use e2e::{
    Kind, Member, Process, Server,
    client::{LIMIT, endpoint, eventually, status, wait_for_equal_hashes},
    process::Memory,
    program,
};
use futures::{StreamExt, stream};
use proto::etcdserverpb::{
    Compare, DeleteRangeRequest, LeaseGrantRequest, LeaseRevokeRequest, PutRequest, RangeRequest,
    RequestOp, TxnRequest, WatchCreateRequest, WatchRequest,
    compare::{CompareResult, CompareTarget, TargetUnion},
    kv_client::KvClient,
    lease_client::LeaseClient,
    range_request::{SortOrder, SortTarget},
    request_op::Request,
    watch_client::WatchClient,
    watch_request::RequestUnion,
};
use rand::{Rng, SeedableRng, rngs::StdRng, seq::SliceRandom};
use serde_json::Value;
use tokio::task::JoinHandle;
use tonic::{Code, Status, transport::Channel};

const MIB: usize = 1 << 20;
/// The memory that caches and memtables take under plain puts.
const BASELINE_MEMORY: usize = 320 * MIB;
/// The maximum resident memory of a member: the baseline, and three copies of the largest response.
const MEMORY_CAP: usize = BASELINE_MEMORY + 3 * 64 * MIB;
/// The maximum number of threads of a member, however many requests wait.
const BASELINE_THREADS: usize = 100;
const THREADS_PER_CORE: usize = 32;
const FLAGS: [&str; 6] = [
    "--unsafe-no-fsync",
    "--cairn-client-memory-bytes=67108864",
    "--quota-backend-bytes=-1",
    "--max-txn-ops=20000",
    // A request times out after two election timeouts, and some requests take long on a busy machine.
    "--election-timeout=5000",
    "--heartbeat-interval=500",
];
/// More data means larger values rather than more keys than this. `many_keys.rs` has the other case.
const MAX_KEYS: usize = 128 << 10;
const MAX_TXN_OPS: usize = 20_000;
const LEASE: i64 = 7;
const LONG_TIMEOUT: Duration = Duration::from_secs(600);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Bytes of values in one transaction.
const TXN_BYTES: usize = MIB;
/// The maximum number of puts in flight. On a busy machine, more could queue until they time out.
const MAX_PUTS_IN_FLIGHT: usize = 4096;

/// A request that touches all values without deleting any key.
#[derive(Clone, Copy, Debug)]
enum BulkRequest {
    /// A transaction with a put and four lists.
    RangeReads,
    /// A transaction that compares all values.
    Comparison,
    /// Puts that keep their values, which the store copies.
    IgnoreValuePuts,
    /// Like `IgnoreValuePuts`, for very many keys in one transaction.
    IgnoreValuePutsInOneTxn,
    /// A read that must sort all values to return one.
    SortedRead,
}

/// A request that deletes all keys.
#[derive(Clone, Copy, Debug)]
enum Removal {
    Delete { prev_kv: bool },
    Revoke,
}

/// The size of the test data, and a connection to the member that receives the requests.
struct TestData {
    channel: Channel,
    key_count: usize,
    value_bytes: usize,
}

fn connect(server: &Server) -> Channel {
    endpoint(server.url()).timeout(5 * LIMIT).connect_lazy()
}

pub(super) fn key(number: usize) -> Bytes {
    format!("k{number:08}").into()
}

pub(super) fn txn(ops: impl IntoIterator<Item = Request>) -> TxnRequest {
    let ops = ops.into_iter().map(|op| RequestOp { request: Some(op) });
    TxnRequest {
        success: ops.collect(),
        ..TxnRequest::default()
    }
}

fn all_keys() -> RangeRequest {
    RangeRequest {
        key: "k".into(),
        range_end: "l".into(),
        ..RangeRequest::default()
    }
}

/// A put of a key outside the test data, which makes a transaction a write.
fn put_outside_test_data() -> Request {
    Request::RequestPut(PutRequest {
        key: "mark".into(),
        ..PutRequest::default()
    })
}

/// How the server must respond to a request.
#[derive(Clone, Copy, PartialEq)]
enum Expected {
    Success,
    /// The request is refused, because it would exceed the memory for clients.
    TooLarge,
}

/// Returns a description of the response if it is not as expected. A timeout is always accepted: the write is then
/// applied anyway.
fn describe_if_unexpected<T>(response: Result<T, Status>, expected: Expected) -> Option<String> {
    let is_too_large = expected == Expected::TooLarge;
    let response = response.map(drop);
    let is_expected = match &response {
        Ok(()) => !is_too_large,
        // The server reports a timeout as `Unavailable`.
        Err(status) if status.code() == Code::Unavailable => true,
        Err(status) => {
            is_too_large
                && status.code() == Code::ResourceExhausted
                && status.message().contains("--cairn-client-memory-bytes")
        }
    };
    (!is_expected).then(|| format!("the answer {response:?}"))
}

impl TestData {
    /// Writes keys with `data_bytes` of values, all with one lease.
    async fn fill(server: &Server, data_bytes: usize, value_bytes: usize) -> Self {
        let data = Self {
            channel: connect(server),
            key_count: data_bytes / value_bytes,
            value_bytes,
        };
        let grant = LeaseGrantRequest {
            id: LEASE,
            ttl: 36_000,
        };
        let mut leases = LeaseClient::new(data.channel.clone());
        leases.lease_grant(grant).await.unwrap();

        let put = PutRequest {
            value: vec![b'v'; value_bytes].into(),
            lease: LEASE,
            ..PutRequest::default()
        };
        let max_concurrent = 4;
        data.put_all(put, max_concurrent).await;
        data
    }

    fn kv(&self) -> KvClient<Channel> {
        KvClient::new(self.channel.clone()).max_decoding_message_size(usize::MAX)
    }

    /// Sends `put` for each key, with up to `max_concurrent` transactions in flight.
    async fn put_all(&self, put: PutRequest, max_concurrent: usize) {
        let per_txn = (TXN_BYTES / self.value_bytes).clamp(1, 128);
        let concurrent_txns = max_concurrent.min(MAX_PUTS_IN_FLIGHT / per_txn);
        let put = &put;
        let write = |first: usize| async move {
            let keys = (first..self.key_count.min(first + per_txn)).map(key);
            let txn = txn(keys.map(|key| Request::RequestPut(PutRequest { key, ..put.clone() })));
            eventually("puts", async || self.kv().txn(txn.clone()).await).await;
        };
        let first_keys = stream::iter((0..self.key_count).step_by(per_txn));
        first_keys.for_each_concurrent(concurrent_txns, write).await;
    }

    /// Sends a request that touches all values. Returns a description of the response if it is unexpected.
    async fn send_bulk_request(&self, request: BulkRequest) -> Option<String> {
        match request {
            BulkRequest::RangeReads => {
                let lists = std::iter::repeat_n(Request::RequestRange(all_keys()), 4);
                describe_if_unexpected(
                    self.kv()
                        .txn(txn(lists.chain([put_outside_test_data()])))
                        .await,
                    Expected::TooLarge,
                )
            }
            BulkRequest::Comparison => {
                let differs = Compare {
                    key: "k".into(),
                    range_end: "l".into(),
                    target: CompareTarget::Value.into(),
                    result: CompareResult::NotEqual.into(),
                    target_union: Some(TargetUnion::Value("other".into())),
                };
                let compare = vec![differs];
                let response = self
                    .kv()
                    .txn(TxnRequest {
                        compare,
                        ..txn([put_outside_test_data()])
                    })
                    .await;
                describe_if_unexpected(
                    response.map(|response| assert!(response.get_ref().succeeded)),
                    Expected::Success,
                )
            }
            BulkRequest::IgnoreValuePuts => {
                let put = PutRequest {
                    ignore_value: true,
                    ignore_lease: true,
                    ..PutRequest::default()
                };
                let max_concurrent = 400;
                self.put_all(put, max_concurrent).await;
                None
            }
            BulkRequest::IgnoreValuePutsInOneTxn => {
                let copy = |number| {
                    Request::RequestPut(PutRequest {
                        key: key(number),
                        ignore_value: true,
                        ignore_lease: true,
                        ..PutRequest::default()
                    })
                };
                let copies = txn((0..self.key_count.min(MAX_TXN_OPS)).map(copy));
                describe_if_unexpected(self.kv().txn(copies).await, Expected::TooLarge)
            }
            BulkRequest::SortedRead => {
                let highest = RangeRequest {
                    sort_target: SortTarget::Value.into(),
                    sort_order: SortOrder::Descend.into(),
                    limit: 1,
                    ..all_keys()
                };
                describe_if_unexpected(self.kv().range(highest).await, Expected::TooLarge)
            }
        }
    }

    /// Deletes all keys. Returns a description of the response if it is unexpected.
    async fn delete_all_keys(&self, removal: Removal) -> Option<String> {
        match removal {
            Removal::Delete { prev_kv } => {
                let RangeRequest { key, range_end, .. } = all_keys();
                let delete = DeleteRangeRequest {
                    key,
                    range_end,
                    prev_kv,
                };
                // With the previous values, the response would hold all data.
                let expected = if prev_kv {
                    Expected::TooLarge
                } else {
                    Expected::Success
                };
                describe_if_unexpected(self.kv().delete_range(delete).await, expected)
            }
            Removal::Revoke => {
                let mut leases = LeaseClient::new(self.channel.clone());
                describe_if_unexpected(
                    leases.lease_revoke(LeaseRevokeRequest { id: LEASE }).await,
                    Expected::Success,
                )
            }
        }
    }
}

/// Watches `range` with previous values, from `start_revision` on. The task returns the number of events in the first
/// revision that has any. Each event must have a previous value of `value_bytes` bytes.
async fn watch(
    server: &Server,
    range: RangeRequest,
    start_revision: i64,
    value_bytes: usize,
) -> JoinHandle<usize> {
    let create = WatchCreateRequest {
        key: range.key,
        range_end: range.range_end,
        start_revision,
        prev_kv: true,
        ..WatchCreateRequest::default()
    };
    let request_union = Some(RequestUnion::CreateRequest(create));
    let requests = stream::iter([WatchRequest { request_union }]).chain(stream::pending());
    let mut client = WatchClient::new(connect(server)).max_decoding_message_size(usize::MAX);
    let mut responses = client.watch(requests).await.unwrap().into_inner();
    assert!(responses.message().await.unwrap().unwrap().created);
    tokio::spawn(async move {
        let mut events = 0;
        while let Ok(Some(response)) = responses.message().await {
            for event in &response.events {
                assert_eq!(event.prev_kv.as_ref().unwrap().value.len(), value_bytes);
            }
            events += response.events.len();
            if !response.fragment {
                break;
            }
        }
        events
    })
}

/// Collects the steps in which a member exceeded the memory cap, and unexpected responses.
#[derive(Default)]
struct Violations {
    messages: Vec<String>,
}

impl Violations {
    /// Waits until the members have applied everything, and checks their peaks since the last step.
    async fn check_peak_memory(&mut self, step: &str, servers: &[Server]) {
        for (number, server) in servers.iter().enumerate() {
            // A linearizable read returns only when the member has applied all committed entries.
            let mut kv = KvClient::new(connect(server));
            let get = RangeRequest {
                key: "mark".into(),
                ..RangeRequest::default()
            };
            eventually(step, async || kv.range(get.clone()).await).await;
            let memory = Memory::of(server.pid());
            let peak = format!("{step}: member {number} had {} MiB", memory.peak() / MIB);
            println!("{peak}");
            if memory.peak() > MEMORY_CAP {
                self.messages.push(peak);
            }

            // A thread for each request exceeds the cap only on a busy machine. Idle threads stay for ten seconds.
            let tasks = std::fs::read_dir(format!("/proc/{}/task", server.pid()));
            let threads = tasks.unwrap().count();
            let cores = std::thread::available_parallelism().unwrap().get();
            if threads > BASELINE_THREADS + THREADS_PER_CORE * cores {
                self.messages
                    .push(format!("{step}: member {number} had {threads} threads"));
            }
            memory.settle(BASELINE_MEMORY).await;
        }
    }
}

/// Restarts a member with a long timeout, because it replays requests that copy all data before it is ready.
fn restart(server: &mut Server) {
    server.relaunch();
    server.wait_ready_within(LONG_TIMEOUT);
}

/// Writes `data_bytes` of values to three members, sends requests that touch them all, and checks peak memory.
async fn check_memory(seed: u64, data_bytes: usize) {
    let mut rng = StdRng::seed_from_u64(seed);
    let value_bytes = [5_000, 20_000, 300_000, 1_400_000][rng.random_range(0..4)];
    let value_bytes = (data_bytes / MAX_KEYS).max(value_bytes);
    let mut bulk_requests = [
        BulkRequest::RangeReads,
        BulkRequest::Comparison,
        BulkRequest::IgnoreValuePuts,
        BulkRequest::IgnoreValuePutsInOneTxn,
        BulkRequest::SortedRead,
    ];
    bulk_requests.shuffle(&mut rng);
    let removal = match seed % 3 {
        0 => Removal::Revoke,
        remainder => Removal::Delete {
            prev_kv: remainder == 1,
        },
    };
    println!("CAIRN_SEED={seed}: values of {value_bytes} bytes, {bulk_requests:?}, {removal:?}");

    let folder = tempfile::tempdir().unwrap();
    let flags = FLAGS.map(str::to_owned).to_vec();
    let members =
        ["a", "b", "c"].map(|name| Member::new(Kind::Cairn, name).with_flags(flags.clone()));
    let mut servers = Server::start_cluster(folder.path(), &members);
    // Reorder the list so that the leader is first, because the other two members will be killed.
    for index in 0..servers.len() {
        let status = status(servers[index].url()).await;
        if status.leader == status.header.unwrap().member_id {
            servers.swap(0, index);
        }
    }
    let data = TestData::fill(&servers[0], data_bytes, value_bytes).await;
    let mut violations = Violations::default();
    violations.check_peak_memory("the puts", &servers).await;

    // Touch all data while the third member is down. A watcher of an unrelated key must not be affected.
    servers[2].kill();
    let single_key = |key: Bytes| RangeRequest {
        key,
        ..RangeRequest::default()
    };
    let unrelated_watcher = watch(&servers[1], single_key("unrelated".into()), 0, 0).await;
    for request in bulk_requests {
        violations
            .messages
            .extend(data.send_bulk_request(request).await);
        violations
            .check_peak_memory(&format!("{request:?}"), &servers[..2])
            .await;
    }

    // Delete all keys. One watcher receives every previous value, and a later watcher reads one from the history.
    let revision = status(servers[0].url()).await.header.unwrap().revision + 1;
    let watcher_of_all = watch(&servers[0], all_keys(), revision, value_bytes).await;
    violations
        .messages
        .extend(data.delete_all_keys(removal).await);
    assert_eq!(watcher_of_all.await.unwrap(), data.key_count);
    violations
        .check_peak_memory(&format!("{removal:?}"), &servers[..2])
        .await;
    let late_watcher = watch(
        &servers[1],
        single_key(key(data.key_count - 1)),
        revision,
        value_bytes,
    )
    .await;
    assert_eq!(late_watcher.await.unwrap(), 1);
    violations
        .check_peak_memory("a watcher from before it", &servers[..2])
        .await;
    assert!(!unrelated_watcher.is_finished());

    // The third member catches up, and the second replays its log.
    restart(&mut servers[2]);
    violations.check_peak_memory("catching up", &servers).await;
    servers[1].kill();
    restart(&mut servers[1]);
    violations.check_peak_memory("a replay", &servers).await;
    let urls: Vec<&str> = servers.iter().map(Server::url).collect();
    tokio::time::timeout(LONG_TIMEOUT, wait_for_equal_hashes(&urls))
        .await
        .unwrap();
    assert!(
        violations.messages.is_empty(),
        "CAIRN_SEED={seed}: {:#?}",
        violations.messages
    );
}

fn first_seed() -> u64 {
    std::env::var("CAIRN_SEED").map_or(1, |seed| seed.parse().unwrap())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "it writes many large entries: make full SHARD=slow"]
async fn large_entries_are_applied_within_cap() {
    check_memory(first_seed(), MEMORY_CAP + MEMORY_CAP / 8).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "writes tens of gigabytes: make full SHARD=memory"]
async fn cap_holds_with_four_times_the_data() {
    for seed in first_seed()..first_seed() + 3 {
        check_memory(seed, 4 * MEMORY_CAP).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "writes gigabytes: make full SHARD=memory"]
async fn restore_replays_large_entries_within_cap() {
    let folder = tempfile::tempdir().unwrap();
    let path = |name: &str| folder.path().join(name);
    let server = Server::start(Kind::Cairn, folder.path(), &FLAGS);
    let data = TestData::fill(&server, MEMORY_CAP + MEMORY_CAP / 8, 20_000).await;

    // Wait for the first full backup, so that the large requests below end up in the archive's log.
    let archive = format!("--archive={}", path("archive").display());
    let endpoints = format!("--endpoints={}", server.url());
    let run = ["backup", "run", &archive, &endpoints, "--verify=false"];
    let mut archiver = Process::cairn(&path("archiver.log"), &run, &[]);
    let began = Instant::now();
    while !archiver.log().contains("archived a base") {
        assert!(
            archiver.is_running() && began.elapsed() < LONG_TIMEOUT,
            "{}",
            archiver.log()
        );
        tokio::time::sleep(POLL_INTERVAL).await;
    }

    for request in [
        BulkRequest::RangeReads,
        BulkRequest::Comparison,
        BulkRequest::IgnoreValuePuts,
    ] {
        assert_eq!(data.send_bulk_request(request).await, None);
    }
    assert_eq!(
        data.delete_all_keys(Removal::Delete { prev_kv: true })
            .await,
        None
    );
    let revision = status(server.url()).await.header.unwrap().revision;
    // Wait until the delete is in the archive. The archiver uploads its entries every eight seconds.
    let list_arguments = ["backup", "list", &archive, "--write-out=json"];
    let is_archived = async || {
        let listed = Command::new(program(Kind::Cairn))
            .args(list_arguments)
            .output();
        let listed: Value = serde_json::from_slice(&listed.unwrap().stdout).unwrap();
        let newest = &listed["histories"][0]["restorable"][0]["to"]["revision"];
        if *newest == revision {
            Ok(())
        } else {
            Err(listed)
        }
    };
    eventually("the delete in the archive", is_archived).await;

    // Sample the restore's peak memory until it exits.
    let data_dir_flag = format!("--data-dir={}", path("restored").display());
    let arguments = ["backup", "restore", &archive, &data_dir_flag];
    let mut restore = Process::cairn(&path("restore.log"), &arguments, &[]);
    let mut peak_mib = 0.0;
    while restore.is_running() {
        peak_mib = restore.peak_mib().unwrap_or(peak_mib);
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    let log = restore.log();
    assert!(
        log.contains(&format!("Restored revision {revision} ")),
        "{log}"
    );
    println!("the restore had {peak_mib:.0} MiB");
    assert!(
        (1.0..(MEMORY_CAP / MIB) as f64).contains(&peak_mib),
        "{peak_mib} MiB"
    );
}
