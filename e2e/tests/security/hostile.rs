//! Hostile and careless clients: they send incomplete requests, do not read responses, request everything at once, or
//! violate HTTP/2. The server's memory stays below the bounds in docs/server/limits.md, and other clients are served
//! throughout.

mod early;
pub(crate) mod frames;
mod pings;

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    time::{Duration, Instant},
};

use e2e::{
    Kind, Server,
    client::{LIMIT, channel},
    process::Memory,
};
use frames::{
    CONTINUATION, DATA, END_HEADERS, END_STREAM, HEADERS, RST_STREAM, Raw, call, call_with, frame,
    framed, header, packed,
};
use futures::future::join_all;
use proto::{
    etcdserverpb::{
        LeaseKeepAliveRequest, PutRequest, RangeRequest, RequestOp, TxnRequest, WatchCreateRequest,
        WatchRequest, kv_client::KvClient, request_op::Request, watch_client::WatchClient,
        watch_request::RequestUnion,
    },
    v3lockpb::{LockRequest, lock_client::LockClient},
};
use tokio::{
    task::{JoinHandle, JoinSet},
    time::timeout,
};
use tokio_stream::StreamExt;

const RANGE: &str = "/etcdserverpb.KV/Range";
const PUT: &str = "/etcdserverpb.KV/Put";
const TXN: &str = "/etcdserverpb.KV/Txn";
const RANGE_STREAM: &str = "/etcdserverpb.KV/RangeStream";
const WATCH: &str = "/etcdserverpb.Watch/Watch";
const KEEP_ALIVE: &str = "/etcdserverpb.Lease/LeaseKeepAlive";

const KEYS: usize = 100_000;
const VALUE: usize = 600;
/// Keys written at once.
const BATCH: usize = 100;
/// Keys in one page of a list.
const PAGE: i64 = 1000;
/// The number of watches that are never read, and the size of the values in their events.
const WATCHES: usize = 400;
const EVENT: usize = 64 << 10;
/// Watches of keys of 1 MiB.
const LONG_WATCHES: usize = 600;
/// The length of a lock name. A request contains it seven times.
const LONG_NAME: usize = 200 << 10;
const TOO_MANY: &str = "etcdserver: too many requests";
/// Time for the server to prepare responses that are never read.
const FILL_TIME: Duration = Duration::from_secs(2);
const DISCONNECT_DELAY: Duration = Duration::from_secs(1);

const MIB: usize = 1 << 20;
/// The memory budget for clients, and its shares: whole lists, other responses, requests, events.
const MEMORY: &str = "--cairn-client-memory-bytes=536870912";
const LIST_BUDGET: usize = 128 * MIB;
const RESPONSE_BUDGET: usize = 128 * MIB;
const SMALL_RESPONSE_BUDGET: usize = 128 * MIB;
const REQUEST_BUDGET: usize = 192 * MIB;
const EVENT_BUDGET: usize = 64 * MIB;
/// Additional memory that the process may use: caches, memtables, and freed pages that the allocator retains. This
/// varies by about 150 MiB between runs. Without bounds the process would use gigabytes.
const OVERHEAD: usize = 192 * MIB;
/// What a server may keep after a burst: a full block cache, and a little more.
const AFTER_BURST: usize = 80 * MIB;
/// The memory of an idle connection.
const CONNECTION: usize = 32 << 10;

/// A well-behaved client with small reads and writes. Each of its calls must succeed.
struct Bystander {
    served: Arc<AtomicUsize>,
    stop: Arc<AtomicBool>,
    task: JoinHandle<Duration>,
}

impl Bystander {
    fn new(url: &str) -> Self {
        let (served, stop) = (Arc::<AtomicUsize>::default(), Arc::<AtomicBool>::default());
        let (counted, stopped) = (Arc::clone(&served), Arc::clone(&stop));
        let mut kv = KvClient::new(channel(url));
        let task = tokio::spawn(async move {
            let mut longest = Duration::ZERO;
            while !stopped.load(Ordering::Relaxed) {
                let value = counted.load(Ordering::Relaxed).to_string();
                let began = Instant::now();
                let put = PutRequest {
                    key: "bystander".into(),
                    value: value.clone().into(),
                    ..PutRequest::default()
                };
                kv.put(put).await.unwrap();
                let get = RangeRequest {
                    key: "bystander".into(),
                    ..RangeRequest::default()
                };
                let found = kv.range(get).await.unwrap().into_inner();
                assert_eq!(found.kvs[0].value, value.as_bytes());
                longest = longest.max(began.elapsed());
                counted.fetch_add(1, Ordering::Relaxed);
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
            longest
        });
        Self { served, stop, task }
    }

    /// Waits until more of its calls have succeeded.
    async fn served(&self) -> usize {
        let before = self.served.load(Ordering::Relaxed);
        while self.served.load(Ordering::Relaxed) < before + 3 {
            assert!(!self.task.is_finished(), "a bystander was refused");
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        before
    }

    async fn end(self) -> Duration {
        self.stop.store(true, Ordering::Relaxed);
        self.task.await.unwrap()
    }
}

/// A server, and the means to measure it.
struct World {
    server: Server,
    memory: Memory,
    /// Its memory after the keys were written.
    idle_bytes: usize,
    bystander: Bystander,
    /// The scenarios that exceeded their memory bound.
    exceeded: Vec<&'static str>,
}

impl World {
    /// Runs a hostile scenario. The server's memory may grow by at most `bytes`, and other clients must be served.
    async fn check(&mut self, name: &'static str, bytes: usize, scenario: impl AsyncFnOnce(&str)) {
        // Let the server notice that the previous clients are gone.
        tokio::time::sleep(DISCONNECT_DELAY).await;
        // Otherwise this scenario would reuse the pages that the last one has freed, and seem to take none.
        self.memory.settle(self.idle_bytes + AFTER_BURST).await;

        let before = self.memory.now();
        let began = Instant::now();
        let served = self.bystander.served().await;
        scenario(self.server.url()).await;
        let served = self.bystander.served().await - served;
        let growth = self.memory.peak().saturating_sub(before);
        println!(
            "{name}: {} MiB more than {} MiB, {} allowed; {served} calls of others, {:.1?}",
            growth / MIB,
            before / MIB,
            bytes / MIB,
            began.elapsed()
        );
        if growth > bytes {
            self.exceeded.push(name);
        }
    }
}

fn all_keys() -> RangeRequest {
    RangeRequest {
        key: "k".into(),
        range_end: "l".into(),
        ..RangeRequest::default()
    }
}

fn page() -> RangeRequest {
    RangeRequest {
        limit: PAGE,
        ..all_keys()
    }
}

async fn fill(url: &str) {
    let kv = KvClient::new(channel(url));
    let batches = (0..KEYS).step_by(BATCH).map(|first| {
        let ops = (first..first + BATCH).map(|key| RequestOp {
            request: Some(Request::RequestPut(put(format!("k{key:06}"), VALUE))),
        });
        TxnRequest {
            success: ops.collect(),
            ..TxnRequest::default()
        }
    });
    let batches: Vec<TxnRequest> = batches.collect();
    for some in batches.chunks(16) {
        let written = some.iter().map(|txn| {
            let (mut kv, txn) = (kv.clone(), txn.clone());
            async move { kv.txn(txn).await.unwrap() }
        });
        join_all(written).await;
    }
}

/// Reads one whole response, with a pause after each MiB. Returns its length.
async fn take(raw: &mut Raw, rest: Duration) -> usize {
    let (mut length, mut rested) = (0, 0);
    loop {
        let frame = raw.next().await.expect("an answer to its end");
        if frame.kind == DATA {
            length += frame.payload.len();
        }
        if frame.flags & END_STREAM != 0 && matches!(frame.kind, DATA | HEADERS) {
            return length;
        }
        if length - rested > MIB {
            rested = length;
            tokio::time::sleep(rest).await;
        }
    }
}

/// Ten slow clients list all keys at once. Each gets a complete response.
async fn ten_lists(url: &str) {
    let lists = (0..10).map(|_| async {
        let mut raw = Raw::open(url).await;
        raw.call(1, RANGE, &all_keys()).await;
        take(&mut raw, Duration::from_millis(5)).await
    });
    let lengths = join_all(lists).await;
    assert!(lengths[0] > KEYS * VALUE, "{lengths:?}");
    assert!(lengths.iter().all(|length| *length == lengths[0]));
}

/// Clients list all keys and read nothing. Another client still gets its response.
async fn unread_lists(url: &str) {
    let mut stalled = Vec::new();
    for _ in 0..4 {
        let mut raw = Raw::connect(url, 0).await;
        raw.call(1, RANGE, &all_keys()).await;
        stalled.push(raw);
    }
    tokio::time::sleep(FILL_TIME).await;
    let mut raw = Raw::open(url).await;
    raw.call(1, RANGE, &page()).await;
    assert!(take(&mut raw, Duration::ZERO).await > PAGE as usize * VALUE);
    raw.call(3, RANGE, &all_keys()).await;
    assert!(take(&mut raw, Duration::ZERO).await > KEYS * VALUE);
}

/// The same with very many pages on one connection, and with range streams of all keys.
async fn unread_pages(url: &str) {
    let mut stalled = Raw::connect(url, 0).await;
    for stream in 0..1000 {
        stalled.call(4 * stream + 1, RANGE, &page()).await;
        stalled
            .call(4 * stream + 3, RANGE_STREAM, &all_keys())
            .await;
    }
    tokio::time::sleep(FILL_TIME).await;
    let mut raw = Raw::open(url).await;
    raw.call(1, RANGE, &page()).await;
    assert!(take(&mut raw, Duration::ZERO).await > PAGE as usize * VALUE);
}

/// Many connections ask for responses that are too small to wait for memory, and read none.
async fn unread_small_responses(url: &str) {
    let request = framed(&RangeRequest {
        limit: 20,
        ..all_keys()
    });
    let mut stalled = Vec::new();
    for _ in 0..60 {
        let mut raw = Raw::connect(url, 0).await;
        let calls = (0..1000).flat_map(|stream| {
            let stream = 2 * stream + 1;
            [
                call(stream, RANGE),
                frame(DATA, END_STREAM, stream, &request),
            ]
            .concat()
        });
        // An error means that the connection was closed.
        let _ = raw.send(&calls.collect::<Vec<u8>>()).await;
        stalled.push(raw);
        // The responses must pile up, and not the calls: no limit covers small calls that still run.
        tokio::time::sleep(FILL_TIME / 8).await;
    }
    tokio::time::sleep(FILL_TIME).await;
}

/// Transactions that write and also read all keys.
async fn long_answers_to_writes(url: &str) {
    let ask = Request::RequestRange(all_keys());
    let ops = [ask, Request::RequestPut(put("asked".into(), 10))];
    let txn = TxnRequest {
        success: ops.map(|op| RequestOp { request: Some(op) }).into(),
        ..TxnRequest::default()
    };
    let answers = (0..10).map(|_| async {
        let mut raw = Raw::open(url).await;
        raw.call(1, TXN, &txn).await;
        take(&mut raw, Duration::ZERO).await
    });
    let lengths = join_all(answers).await;
    assert!(lengths.iter().all(|length| *length > KEYS * VALUE));
}

/// Requests of which the last byte never comes, over gRPC and as JSON.
async fn unfinished_puts(url: &str) {
    let body = framed(&put("large".into(), 3 * MIB / 2 - 1000));
    let mut held = Vec::new();
    for _ in 0..40 {
        let mut raw = Raw::open(url).await;
        for stream in 0..10 {
            let stream = 2 * stream + 1;
            let mut frames = call(stream, PUT);
            for piece in body[..body.len() - 1].chunks(16 << 10) {
                frames.extend(frame(DATA, 0, stream, piece));
            }
            if raw.send(&frames).await.is_err() {
                // Too many of its requests were refused.
                break;
            }
        }
        held.push(raw);
    }
    let head = "POST /v3/kv/put HTTP/1.1\r\nhost: x\r\ncontent-length: 3000000\r\n\r\n{";
    for _ in 0..200 {
        let mut raw = Raw::silent(url).await;
        raw.send(head.as_bytes()).await.unwrap();
        // An error means that the request was rejected.
        let _ = raw.send(&[b' '; 2_999_990]).await;
        held.push(raw);
    }
}

/// Large requests that are small when compressed, more than the memory budget holds at once.
async fn packed_puts(url: &str) {
    let body = packed(&put("packed".into(), MIB));
    assert!(body.len() < MIB / 500);
    let mut all = Vec::new();
    for _ in 0..20 {
        let mut raw = Raw::open(url).await;
        for stream in 0..100 {
            let stream = 2 * stream + 1;
            let mut frames = call_with(stream, PUT, &[("grpc-encoding", "gzip")]);
            frames.extend(frame(DATA, END_STREAM, stream, &body));
            raw.send(&frames).await.unwrap();
        }
        all.push(raw);
    }
    for mut raw in all {
        let mut ended = 0;
        // Each request succeeds or is rejected. After too many rejections the server closes the connection.
        while ended < 100
            && let Some(frame) = raw.next_of(HEADERS).await
        {
            ended += usize::from(frame.flags & END_STREAM != 0);
        }
    }
}

fn put(key: String, length: usize) -> PutRequest {
    PutRequest {
        key: key.into(),
        value: vec![b'v'; length].into(),
        ..PutRequest::default()
    }
}

/// Fifty clients put as fast as they can. All puts succeed.
async fn puts(url: &str, length: usize) {
    let puts = (0..50).map(|client| async move {
        let mut kv = KvClient::new(channel(url));
        for _ in 0..4 {
            kv.put(put(format!("large{client}"), length)).await.unwrap();
        }
    });
    join_all(puts).await;
}

/// Calls that are reset right after they start.
async fn resets(url: &str) {
    let request = framed(&all_keys());
    let mut raw = Raw::open(url).await;
    for stream in 0..50_000 {
        let stream = 2 * stream + 1;
        let mut frames = call(stream, RANGE);
        frames.extend(frame(DATA, END_STREAM, stream, &request));
        frames.extend(frame(RST_STREAM, 0, stream, &[0, 0, 0, 8]));
        if raw.send(&frames).await.is_err() {
            println!("left after {} resets", stream / 2);
            break;
        }
    }
}

/// Endless headers, in large and in empty frames.
async fn endless_headers(url: &str) {
    for piece in [header("x", &"y".repeat(100)).repeat(100), Vec::new()] {
        let mut raw = Raw::open(url).await;
        let mut begin = call(1, RANGE);
        // Clear the flag that ends the headers.
        begin[4] &= !END_HEADERS;
        let mut sent = raw.send(&begin).await;
        let mut count = 0;
        while sent.is_ok() {
            sent = raw.send(&frame(CONTINUATION, 0, 1, &piece)).await;
            count += 1;
            assert!(count < 1_000_000, "the server takes headers without an end");
        }
        println!("left after {count} pieces of {} bytes", piece.len());
    }
}

/// Requests in one-byte frames, whose responses are not read.
async fn tiny_frames(url: &str) {
    let request = framed(&LeaseKeepAliveRequest { id: 1 });
    let mut raw = Raw::connect(url, 0).await;
    for stream in 0..8 {
        let stream = 2 * stream + 1;
        let mut sent = raw.send(&call(stream, KEEP_ALIVE)).await;
        let tiny_frames = request
            .iter()
            .flat_map(|byte| frame(DATA, 0, stream, &[*byte]));
        let tiny_frames: Vec<u8> = tiny_frames.collect::<Vec<u8>>().repeat(1000);
        for _ in 0..100 {
            if sent.is_ok() {
                sent = raw.send(&tiny_frames).await;
            }
        }
    }
}

/// Connections that stay open and send no request.
async fn idle_connections(url: &str) {
    let mut idle = Vec::new();
    for _ in 0..10_000 {
        idle.push(Raw::open(url).await);
    }
    for raw in &mut idle {
        // The server's settings show that it has accepted the connection.
        raw.next().await.unwrap();
    }
}

/// Watches that are never read, during many writes.
async fn unread_watches(url: &str) {
    let mut stalled = Vec::new();
    for _ in 0..20 {
        let mut raw = Raw::connect(url, 0).await;
        for stream in 0..WATCHES / 20 {
            // Each watches a different range, so they share no encoded events.
            let end = format!("largf{}/{stream}", stalled.len());
            let create = WatchCreateRequest {
                key: "large".into(),
                range_end: end.into(),
                ..WatchCreateRequest::default()
            };
            let request = WatchRequest {
                request_union: Some(RequestUnion::CreateRequest(create)),
            };
            let stream = 2 * stream as u32 + 1;
            let mut frames = call(stream, WATCH);
            frames.extend(frame(DATA, 0, stream, &framed(&request)));
            raw.send(&frames).await.unwrap();
        }
        stalled.push(raw);
    }
    puts(url, EVENT).await;
}

/// Creates watches with keys of the maximum length. Returns how many were accepted.
async fn watches_of_long_keys(url: &str) -> usize {
    let mut created = 0;
    for _ in 0..LONG_WATCHES / 20 {
        let create = WatchCreateRequest {
            key: vec![b'k'; MIB].into(),
            ..WatchCreateRequest::default()
        };
        let request = WatchRequest {
            request_union: Some(RequestUnion::CreateRequest(create)),
        };
        let requests = tokio_stream::iter(vec![request; 20]).chain(tokio_stream::pending());
        let watch = WatchClient::new(channel(url)).watch(requests).await;
        let mut answers = watch.unwrap().into_inner();
        for _ in 0..20 {
            let answer = answers.message().await.unwrap().unwrap();
            if answer.canceled {
                assert_eq!(answer.cancel_reason, TOO_MANY)
            } else {
                created += 1;
            }
        }
        // Left open until the end of this test.
        tokio::spawn(async move { answers.message().await });
    }
    created
}

/// Connections that stall in the middle of a request. The server closes them.
async fn stalls(url: &str) {
    let begun = [
        "P",
        "PRI * HTTP/2.0\r\n",
        "GET /health HTTP/1.1\r\nhost: x\r\nx: ",
    ];
    let left = begun.iter().cycle().take(300).map(|begun| async move {
        let mut raw = Raw::silent(url).await;
        raw.send(begun.as_bytes()).await.unwrap();
        raw.until_left().await;
    });
    join_all(left).await;
}

/// Raises the limit of open files to its maximum, here and in the server, for 10,000 connections.
fn raise_file_limit() {
    use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
    let Rlimit { maximum, .. } = getrlimit(Resource::Nofile);
    let raised = Rlimit {
        current: maximum,
        maximum,
    };
    setrlimit(Resource::Nofile, raised).unwrap();
}

/// Long watch keys, and long names of contended locks, use only a fixed share of the memory budget.
#[tokio::test(flavor = "multi_thread")]
async fn waiters_with_long_keys_leave_memory_for_others() {
    let folder = tempfile::tempdir().unwrap();
    let flags = ["--unsafe-no-fsync", "--cairn-client-memory-bytes=67108864"];
    let server = Server::start(Kind::Cairn, folder.path(), &flags);
    let url = server.url();
    // A sixteenth is for keys of watches.
    assert_eq!(watches_of_long_keys(url).await, 4);
    let lock = |name: usize| {
        let mut lock = LockClient::new(channel(url));
        let request = LockRequest {
            name: vec![b'n'; name].into(),
            lease: 0,
        };
        async move { lock.lock(request).await }
    };
    lock(LONG_NAME).await.unwrap();
    // Three sixteenths are for lock waiters. Each one holds the name of its queue and its own key.
    let places = (12 * MIB).div_ceil(2 * LONG_NAME);
    let mut waits = JoinSet::new();
    for _ in 0..places + 10 {
        waits.spawn(lock(LONG_NAME));
    }
    // Requests that arrive while others use the whole budget are rejected too.
    while waits.len() > places {
        let refused = timeout(LIMIT, waits.join_next()).await.unwrap();
        let refused = refused.unwrap().unwrap().unwrap_err();
        assert_eq!(refused.message(), TOO_MANY);
    }
    lock(10).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "measures memory, alone on the machine: make full SHARD=memory"]
async fn memory_returns_to_the_system_after_a_burst() {
    let folder = tempfile::tempdir().unwrap();
    let server = Server::start(Kind::Cairn, folder.path(), &["--unsafe-no-fsync"]);
    let memory = Memory::of(server.pid());
    let empty = memory.now();
    for _ in 0..3 {
        puts(server.url(), MIB).await;
    }
    assert!(memory.peak() > empty + 2 * AFTER_BURST);
    let began = Instant::now();
    while memory.now() > empty + AFTER_BURST {
        let kept = (memory.now() - empty) / MIB;
        assert!(began.elapsed() < LIMIT, "{kept} MiB are kept");
        tokio::time::sleep(DISCONNECT_DELAY).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "measures memory, alone on the machine: make full SHARD=memory"]
async fn memory_is_bounded_under_hostile_clients() {
    raise_file_limit();
    let folder = tempfile::tempdir().unwrap();
    let server = Server::start(Kind::Cairn, folder.path(), &["--unsafe-no-fsync", MEMORY]);
    fill(server.url()).await;
    let memory = Memory::of(server.pid());
    let mut world = World {
        idle_bytes: memory.now(),
        memory,
        bystander: Bystander::new(server.url()),
        server,
        exceeded: Vec::new(),
    };
    // A long response exists in up to three copies while it grows and is encoded.
    let long_reads = 3 * std::thread::available_parallelism().unwrap().get().max(2);
    let lists = LIST_BUDGET + long_reads * KEYS * (VALUE + 50) + OVERHEAD;
    world.check("ten lists", lists, ten_lists).await;
    world.check("unread lists", lists, unread_lists).await;
    let writes = long_answers_to_writes;
    world.check("long answers to writes", lists, writes).await;
    // Each stream has one more chunk ready in addition to the one that is accounted for.
    let answers = 2 * RESPONSE_BUDGET + OVERHEAD;
    world.check("unread pages", answers, unread_pages).await;
    let (small, unread) = (SMALL_RESPONSE_BUDGET + OVERHEAD, unread_small_responses);
    world.check("unread small responses", small, unread).await;
    let requests = REQUEST_BUDGET + OVERHEAD;
    world
        .check("unfinished puts", requests, unfinished_puts)
        .await;
    world.check("packed puts", requests, packed_puts).await;
    let large = async |url: &str| puts(url, MIB).await;
    world.check("large puts", requests, large).await;
    let events = EVENT_BUDGET + 3 * WATCHES * EVENT + OVERHEAD;
    world.check("unread watches", events, unread_watches).await;
    let keys = async |url: &str| _ = watches_of_long_keys(url).await;
    world
        .check("watches of long keys", EVENT_BUDGET + OVERHEAD, keys)
        .await;
    world.check("resets", lists, resets).await;
    world
        .check("endless headers", OVERHEAD, endless_headers)
        .await;
    world.check("tiny frames", OVERHEAD, tiny_frames).await;
    world.check("stalls", OVERHEAD, stalls).await;
    let idle = 10_000 * CONNECTION + OVERHEAD;
    world
        .check("idle connections", idle, idle_connections)
        .await;
    let longest = world.bystander.end().await;
    println!("a put and a get of others took {longest:.1?} at most");
    assert!(world.exceeded.is_empty(), "{:?}", world.exceeded);
    assert_eq!(world.server.ended(), None);
    let log = world.server.log();
    for bad in ["panicked", "\"level\":\"error\""] {
        assert!(!log.contains(bad), "{log}");
    }
}
