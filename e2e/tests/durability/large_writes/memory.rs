//! A committed entry can always be applied: its memory does not follow the size of the values that it touches.
//!
//! Three members hold far more data than each may have memory. One gets short requests that touch all of it, in an order
//! that the seed chooses. The second only applies them. The third is down meanwhile, and then gets them all at once. At
//! last the second one is killed, and replays its log. The cap is on each member's peak of resident memory, and on that
//! of a restore that replays such requests from an archive.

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
/// What caches and memtables take under plain puts.
const BASE: usize = 320 * MIB;
/// The most memory that a member may have: that, and three copies of the largest response.
const CAP: usize = BASE + 3 * 64 * MIB;
const FLAGS: [&str; 6] = [
    "--unsafe-no-fsync",
    "--cairn-client-memory-bytes=67108864",
    "--quota-backend-bytes=-1",
    "--max-txn-ops=20000",
    // A request times out after two of these, and some take long on a busy machine.
    "--election-timeout=5000",
    "--heartbeat-interval=500",
];
/// More data means larger values, not more keys. The memory of a delete does follow the number of its keys, by the rate
/// that `short_lease_outlives_large_delete` checks.
const MAX_KEYS: usize = 128 << 10;
const MAX_TXN_OPS: usize = 20_000;
const LEASE: i64 = 7;
const MAX_CATCH_UP: Duration = Duration::from_secs(600);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Bytes of values in one transaction.
const TXN_BYTES: usize = MIB;
/// More puts could wait for each other until they time out, on a busy machine.
const MAX_KEYS_AT_ONCE: usize = 4096;

/// A request that keeps the keys.
#[derive(Clone, Copy, Debug)]
enum Touch {
    /// A transaction with a put and four lists.
    Lists,
    /// A transaction that compares all values.
    Comparison,
    /// Puts that keep their values, which the store copies.
    Copies,
    /// The same for very many keys in one transaction.
    CopiesAtOnce,
    /// A read that must sort all values to return one.
    SortedRead,
}

/// A request that deletes all keys.
#[derive(Clone, Copy, Debug)]
enum Removal {
    Delete { prev_kv: bool },
    Revoke,
}

/// The keys of a run, and a client of the member that is asked.
struct Data {
    channel: Channel,
    keys: usize,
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

fn mark() -> Request {
    Request::RequestPut(PutRequest {
        key: "mark".into(),
        ..PutRequest::default()
    })
}

/// Describes an answer that is not as expected. A write may time out, and is then applied all the same.
fn check_answer<T>(answer: Result<T, Status>, is_too_large: bool) -> Option<String> {
    let answer = answer.map(drop);
    let is_expected = match &answer {
        Ok(()) => !is_too_large,
        Err(status) if status.code() == Code::Unavailable => true,
        Err(status) => {
            is_too_large
                && status.code() == Code::ResourceExhausted
                && status.message().contains("--cairn-client-memory-bytes")
        }
    };
    (!is_expected).then(|| format!("the answer {answer:?}"))
}

impl Data {
    /// Writes keys with `data_bytes` of values, all with one lease.
    async fn fill(server: &Server, data_bytes: usize, value_bytes: usize) -> Self {
        let data = Self {
            channel: connect(server),
            keys: data_bytes / value_bytes,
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
        data.put_all(put, 4).await;
        data
    }

    fn kv(&self) -> KvClient<Channel> {
        KvClient::new(self.channel.clone()).max_decoding_message_size(usize::MAX)
    }

    /// Puts each key, with up to `at_once` transactions under way.
    async fn put_all(&self, put: PutRequest, at_once: usize) {
        let per_txn = (TXN_BYTES / self.value_bytes).clamp(1, 128);
        let (put, at_once) = (&put, at_once.min(MAX_KEYS_AT_ONCE / per_txn));
        let write = |first: usize| async move {
            let keys = (first..self.keys.min(first + per_txn)).map(key);
            let txn = txn(keys.map(|key| Request::RequestPut(PutRequest { key, ..put.clone() })));
            eventually("puts", async || self.kv().txn(txn.clone()).await).await;
        };
        let firsts = stream::iter((0..self.keys).step_by(per_txn));
        firsts.for_each_concurrent(at_once, write).await;
    }

    async fn touch(&self, touch: Touch) -> Option<String> {
        match touch {
            Touch::Lists => {
                let lists = std::iter::repeat_n(Request::RequestRange(all_keys()), 4);
                check_answer(self.kv().txn(txn(lists.chain([mark()]))).await, true)
            }
            Touch::Comparison => {
                let differs = Compare {
                    key: "k".into(),
                    range_end: "l".into(),
                    target: CompareTarget::Value.into(),
                    result: CompareResult::NotEqual.into(),
                    target_union: Some(TargetUnion::Value("other".into())),
                };
                let compare = vec![differs];
                let answer = self
                    .kv()
                    .txn(TxnRequest {
                        compare,
                        ..txn([mark()])
                    })
                    .await;
                check_answer(
                    answer.map(|answer| assert!(answer.get_ref().succeeded)),
                    false,
                )
            }
            Touch::Copies => {
                let put = PutRequest {
                    ignore_value: true,
                    ignore_lease: true,
                    ..PutRequest::default()
                };
                self.put_all(put, 400).await;
                None
            }
            Touch::CopiesAtOnce => {
                let copy = |number| {
                    Request::RequestPut(PutRequest {
                        key: key(number),
                        ignore_value: true,
                        ignore_lease: true,
                        ..PutRequest::default()
                    })
                };
                let copies = txn((0..self.keys.min(MAX_TXN_OPS)).map(copy));
                check_answer(self.kv().txn(copies).await, true)
            }
            Touch::SortedRead => {
                let highest = RangeRequest {
                    sort_target: SortTarget::Value.into(),
                    sort_order: SortOrder::Descend.into(),
                    limit: 1,
                    ..all_keys()
                };
                check_answer(self.kv().range(highest).await, true)
            }
        }
    }

    async fn remove(&self, removal: Removal) -> Option<String> {
        match removal {
            Removal::Delete { prev_kv } => {
                let RangeRequest { key, range_end, .. } = all_keys();
                let delete = DeleteRangeRequest {
                    key,
                    range_end,
                    prev_kv,
                };
                check_answer(self.kv().delete_range(delete).await, prev_kv)
            }
            Removal::Revoke => {
                let mut leases = LeaseClient::new(self.channel.clone());
                check_answer(
                    leases.lease_revoke(LeaseRevokeRequest { id: LEASE }).await,
                    false,
                )
            }
        }
    }
}

/// Watches with previous values from a revision on. The task ends with the number of events in the first revision that
/// has any, each of which must have a previous value of `value_bytes`.
async fn watch(
    server: &Server,
    keys: RangeRequest,
    start_revision: i64,
    value_bytes: usize,
) -> JoinHandle<usize> {
    let create = WatchCreateRequest {
        key: keys.key,
        range_end: keys.range_end,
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

/// The steps in which a member went beyond the cap, and unexpected answers.
#[derive(Default)]
struct Faults(Vec<String>);

impl Faults {
    /// Waits until the members have applied everything, and checks their peaks since the last step.
    async fn check(&mut self, step: &str, servers: &[Server]) {
        for (number, server) in servers.iter().enumerate() {
            let mut kv = KvClient::new(connect(server));
            let get = RangeRequest {
                key: "mark".into(),
                ..RangeRequest::default()
            };
            eventually(step, async || kv.range(get.clone()).await).await;
            let memory = Memory::of(server.pid());
            let peak = format!("{step}: member {number} had {} MiB", memory.peak() / MIB);
            println!("{peak}");
            self.0.extend((memory.peak() > CAP).then_some(peak));
            memory.settle(BASE).await;
        }
    }
}

/// Restarts a member that copies all data before it is ready.
fn restart(server: &mut Server) {
    server.relaunch();
    server.wait_ready_within(MAX_CATCH_UP);
}

async fn check_memory(seed: u64, data_bytes: usize) {
    let mut rng = StdRng::seed_from_u64(seed);
    let value_bytes = [5_000, 20_000, 300_000, 1_400_000][rng.random_range(0..4)];
    let value_bytes = (data_bytes / MAX_KEYS).max(value_bytes);
    let mut touches = [
        Touch::Lists,
        Touch::Comparison,
        Touch::Copies,
        Touch::CopiesAtOnce,
        Touch::SortedRead,
    ];
    touches.shuffle(&mut rng);
    let removal = match seed % 3 {
        0 => Removal::Revoke,
        rest => Removal::Delete { prev_kv: rest == 1 },
    };
    println!("CAIRN_SEED={seed}: values of {value_bytes} bytes, {touches:?}, {removal:?}");

    let folder = tempfile::tempdir().unwrap();
    let flags = FLAGS.map(str::to_owned).to_vec();
    let members =
        ["a", "b", "c"].map(|name| Member::new(Kind::Cairn, name).with_flags(flags.clone()));
    let mut servers = Server::found(folder.path(), &members);
    // The member that stops must not be the leader.
    for index in 0..servers.len() {
        let status = status(servers[index].url()).await;
        if status.leader == status.header.unwrap().member_id {
            servers.swap(0, index);
        }
    }
    let data = Data::fill(&servers[0], data_bytes, value_bytes).await;
    let mut faults = Faults::default();
    faults.check("the puts", &servers).await;

    servers[2].kill();
    let one = |key: Bytes| RangeRequest {
        key,
        ..RangeRequest::default()
    };
    let unrelated = watch(&servers[1], one("unrelated".into()), 0, 0).await;
    for touch in touches {
        faults.0.extend(data.touch(touch).await);
        faults.check(&format!("{touch:?}"), &servers[..2]).await;
    }

    let revision = status(servers[0].url()).await.header.unwrap().revision + 1;
    let watcher_of_all = watch(&servers[0], all_keys(), revision, value_bytes).await;
    faults.0.extend(data.remove(removal).await);
    assert_eq!(watcher_of_all.await.unwrap(), data.keys);
    faults.check(&format!("{removal:?}"), &servers[..2]).await;
    let late = watch(&servers[1], one(key(data.keys - 1)), revision, value_bytes).await;
    assert_eq!(late.await.unwrap(), 1);
    faults
        .check("a watcher from before it", &servers[..2])
        .await;
    assert!(!unrelated.is_finished());

    restart(&mut servers[2]);
    faults.check("catching up", &servers).await;
    servers[1].kill();
    restart(&mut servers[1]);
    faults.check("a replay", &servers).await;
    let urls: Vec<&str> = servers.iter().map(Server::url).collect();
    tokio::time::timeout(MAX_CATCH_UP, wait_for_equal_hashes(&urls))
        .await
        .unwrap();
    assert!(faults.0.is_empty(), "CAIRN_SEED={seed}: {:#?}", faults.0);
}

fn first_seed() -> u64 {
    std::env::var("CAIRN_SEED").map_or(1, |seed| seed.parse().unwrap())
}

#[tokio::test(flavor = "multi_thread")]
async fn large_entries_are_applied_within_cap() {
    check_memory(first_seed(), CAP + CAP / 8).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "writes tens of gigabytes: make full SHARD=memory"]
async fn cap_holds_with_four_times_the_data() {
    for seed in first_seed()..first_seed() + 3 {
        check_memory(seed, 4 * CAP).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "writes gigabytes: make full SHARD=memory"]
async fn restore_replays_large_entries_within_cap() {
    let folder = tempfile::tempdir().unwrap();
    let path = |name: &str| folder.path().join(name);
    let server = Server::start(Kind::Cairn, folder.path(), &FLAGS);
    let data = Data::fill(&server, CAP + CAP / 8, 20_000).await;
    let archive = format!("--archive={}", path("archive").display());
    let endpoints = format!("--endpoints={}", server.url());
    let run = ["backup", "run", &archive, &endpoints, "--verify=false"];
    let mut archiver = Process::cairn(&path("archiver.log"), &run, &[]);
    let began = Instant::now();
    while !archiver.log().contains("archived a base") {
        assert!(
            archiver.is_running() && began.elapsed() < MAX_CATCH_UP,
            "{}",
            archiver.log()
        );
        tokio::time::sleep(POLL_INTERVAL).await;
    }

    for touch in [Touch::Lists, Touch::Comparison, Touch::Copies] {
        assert_eq!(data.touch(touch).await, None);
    }
    assert_eq!(data.remove(Removal::Delete { prev_kv: true }).await, None);
    let revision = status(server.url()).await.header.unwrap().revision;
    // The archiver uploads its entries every eight seconds.
    let list = ["backup", "list", &archive, "--write-out=json"];
    let is_archived = async || {
        let listed = Command::new(program(Kind::Cairn)).args(list).output();
        let listed: Value = serde_json::from_slice(&listed.unwrap().stdout).unwrap();
        let newest = &listed["histories"][0]["restorable"][0]["to"]["revision"];
        let is_newest = *newest == revision;
        is_newest.then_some(()).ok_or(listed)
    };
    eventually("the delete in the archive", is_archived).await;

    let output = format!("--data-dir={}", path("restored").display());
    let restore = ["backup", "restore", &archive, &output];
    let mut restore = Process::cairn(&path("restore.log"), &restore, &[]);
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
        (1.0..(CAP / MIB) as f64).contains(&peak_mib),
        "{peak_mib} MiB"
    );
}
