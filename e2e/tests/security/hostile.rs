//! Hostile and careless clients: they send incomplete requests, do not read responses, request everything at once, or
//! violate HTTP/2. The server's memory stays below the bounds in docs/server/limits.md, and other clients are served
//! throughout.

mod early;
mod fleets;
pub(crate) mod frames;
mod pings;
mod streams;
mod transactions;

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
    CONTINUATION, DATA, END_HEADERS, END_STREAM, HEADERS, NO_FLAGS, RST_STREAM, RawConnection,
    call_headers, call_headers_with, frame, grpc_message, gzip_grpc_message, header,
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

/// The number of keys in the store, and the size of each value.
const KEY_COUNT: usize = 100_000;
const VALUE_BYTES: usize = 600;
const KEYS_PER_TXN: usize = 100;
const KEYS_PER_PAGE: i64 = 1000;
/// The number of watches that are never read, and the size of the values in their events.
const UNREAD_WATCHES: usize = 400;
const EVENT_BYTES: usize = 64 << 10;
/// The number of watches with a key of 1 MiB.
const LONG_KEY_WATCHES: usize = 600;
/// The length of a lock name. A request contains it seven times.
const LONG_NAME_BYTES: usize = 200 << 10;
const TOO_MANY_REQUESTS: &str = "etcdserver: too many requests";
/// Time for the server to prepare responses that are never read.
const FILL_TIME: Duration = Duration::from_secs(2);
/// Time for the server to notice that clients have disconnected.
const DISCONNECT_DELAY: Duration = Duration::from_secs(1);
/// A stream window that lets the server send no response data, as if the client did not read.
const ZERO_WINDOW: u32 = 0;

const MIB: usize = 1 << 20;
/// A memory budget of 512 MiB for clients. The constants below are what one client can take of it.
const MEMORY_FLAG: &str = "--cairn-client-memory-bytes=536870912";
const RESPONSE_BUDGET: usize = 364 * MIB;
const STANDING_BUDGET: usize = 336 * MIB;
const REQUEST_BUDGET: usize = 224 * MIB;
const EVENT_BUDGET: usize = 64 * MIB;
/// Additional memory that the process may use: caches, memtables, and freed pages that the allocator retains. This
/// varies by about 150 MiB between runs. Without bounds the process would use gigabytes.
const OVERHEAD_BYTES: usize = 192 * MIB;
/// What a server may keep after a burst: a full block cache, and a little more.
const BYTES_KEPT_AFTER_BURST: usize = 80 * MIB;
/// The memory of an idle connection.
const CONNECTION_BYTES: usize = 32 << 10;

/// A well-behaved client with small reads and writes. Each of its calls must succeed.
struct Bystander {
    served: Arc<AtomicUsize>,
    stop: Arc<AtomicBool>,
    /// Returns the longest time that a put and a get took together.
    task: JoinHandle<Duration>,
}

impl Bystander {
    fn new(url: &str) -> Self {
        let served = Arc::<AtomicUsize>::default();
        let stop = Arc::<AtomicBool>::default();
        let task_served = Arc::clone(&served);
        let task_stop = Arc::clone(&stop);
        let mut kv = KvClient::new(channel(url));
        let task = tokio::spawn(async move {
            let mut longest = Duration::ZERO;
            while !task_stop.load(Ordering::Relaxed) {
                let value = task_served.load(Ordering::Relaxed).to_string();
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
                task_served.fetch_add(1, Ordering::Relaxed);
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
            longest
        });
        Self { served, stop, task }
    }

    /// Waits for three more successful rounds of a put and a get. Returns the number of rounds before the wait.
    async fn wait_until_served(&self) -> usize {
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

/// A server whose memory is measured, while a bystander uses it.
struct MeasuredServer {
    server: Server,
    memory: Memory,
    /// The server's memory after the keys were written.
    idle_bytes: usize,
    bystander: Bystander,
    /// The scenarios that exceeded their memory bound.
    exceeded: Vec<&'static str>,
}

impl MeasuredServer {
    /// Runs a hostile scenario. The server's memory may grow by at most `max_growth` bytes, and the bystander must be
    /// served.
    async fn check(
        &mut self,
        name: &'static str,
        max_growth: usize,
        scenario: impl AsyncFnOnce(&str),
    ) {
        // Let the server notice that the previous clients are gone.
        tokio::time::sleep(DISCONNECT_DELAY).await;
        // Wait until freed pages are returned. Otherwise this scenario would reuse them, and seem to need no memory.
        self.memory
            .settle(self.idle_bytes + BYTES_KEPT_AFTER_BURST)
            .await;

        let before = self.memory.now();
        let began = Instant::now();
        let served_before = self.bystander.wait_until_served().await;
        scenario(self.server.url()).await;
        let served = self.bystander.wait_until_served().await - served_before;
        let growth = self.memory.peak().saturating_sub(before);
        println!(
            "{name}: {} MiB more than {} MiB, {} allowed; {served} calls of others, {:.1?}",
            growth / MIB,
            before / MIB,
            max_growth / MIB,
            began.elapsed()
        );
        if growth > max_growth {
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

fn first_page() -> RangeRequest {
    RangeRequest {
        limit: KEYS_PER_PAGE,
        ..all_keys()
    }
}

async fn write_all_keys(url: &str) {
    let kv = KvClient::new(channel(url));
    let batches = (0..KEY_COUNT).step_by(KEYS_PER_TXN).map(|first| {
        let ops = (first..first + KEYS_PER_TXN).map(|key| RequestOp {
            request: Some(Request::RequestPut(put(format!("k{key:06}"), VALUE_BYTES))),
        });
        TxnRequest {
            success: ops.collect(),
            ..TxnRequest::default()
        }
    });
    let batches: Vec<TxnRequest> = batches.collect();
    for concurrent_batches in batches.chunks(16) {
        let written = concurrent_batches.iter().map(|txn| {
            let (mut kv, txn) = (kv.clone(), txn.clone());
            async move { kv.txn(txn).await.unwrap() }
        });
        join_all(written).await;
    }
}

/// Reads one whole response, with a pause after each MiB. Returns its length.
async fn read_response(connection: &mut RawConnection, pause: Duration) -> usize {
    let (mut length, mut length_at_last_pause) = (0, 0);
    loop {
        let frame = connection.next().await.expect("a complete response");
        if frame.kind == DATA {
            length += frame.payload.len();
        }
        if frame.flags & END_STREAM != 0 && matches!(frame.kind, DATA | HEADERS) {
            return length;
        }
        if length - length_at_last_pause > MIB {
            length_at_last_pause = length;
            tokio::time::sleep(pause).await;
        }
    }
}

/// Ten slow clients list all keys at once. Each gets a complete response.
async fn ten_lists(url: &str) {
    let lists = (0..10).map(|_| async {
        let mut connection = RawConnection::connect(url).await;
        connection.call(1, RANGE, &all_keys()).await;
        read_response(&mut connection, Duration::from_millis(5)).await
    });
    let lengths = join_all(lists).await;
    assert!(lengths[0] > KEY_COUNT * VALUE_BYTES, "{lengths:?}");
    assert!(lengths.iter().all(|length| *length == lengths[0]));
}

/// Clients list all keys and read nothing. Another client still gets its response.
async fn unread_lists(url: &str) {
    let mut stalled = Vec::new();
    for _ in 0..4 {
        let mut connection = RawConnection::connect_with_window(url, ZERO_WINDOW).await;
        connection.call(1, RANGE, &all_keys()).await;
        stalled.push(connection);
    }
    tokio::time::sleep(FILL_TIME).await;
    let mut connection = RawConnection::connect(url).await;
    connection.call(1, RANGE, &first_page()).await;
    assert!(
        read_response(&mut connection, Duration::ZERO).await > KEYS_PER_PAGE as usize * VALUE_BYTES
    );
    connection.call(3, RANGE, &all_keys()).await;
    assert!(read_response(&mut connection, Duration::ZERO).await > KEY_COUNT * VALUE_BYTES);
}

/// One connection asks for a thousand pages and a thousand range streams, and reads nothing. Another client still gets
/// its page.
async fn unread_pages(url: &str) {
    let mut stalled = RawConnection::connect_with_window(url, ZERO_WINDOW).await;
    // A client's stream IDs are odd, and each round uses two.
    for round in 0..1000 {
        stalled.call(4 * round + 1, RANGE, &first_page()).await;
        stalled.call(4 * round + 3, RANGE_STREAM, &all_keys()).await;
    }
    tokio::time::sleep(FILL_TIME).await;
    let mut connection = RawConnection::connect(url).await;
    connection.call(1, RANGE, &first_page()).await;
    assert!(
        read_response(&mut connection, Duration::ZERO).await > KEYS_PER_PAGE as usize * VALUE_BYTES
    );
}

/// Many connections ask for responses that are too small to wait for memory, and read none.
async fn unread_small_responses(url: &str) {
    let request = grpc_message(&RangeRequest {
        limit: 20,
        ..all_keys()
    });
    let mut stalled = Vec::new();
    for _ in 0..60 {
        let mut connection = RawConnection::connect_with_window(url, ZERO_WINDOW).await;
        let calls = (0..1000).flat_map(|index| {
            let stream = client_stream_id(index);
            [
                call_headers(stream, RANGE),
                frame(DATA, END_STREAM, stream, &request),
            ]
            .concat()
        });
        // An error means that the connection was closed.
        let _ = connection.send(&calls.collect::<Vec<u8>>()).await;
        stalled.push(connection);
        // Pause, so that responses pile up and not running calls: no limit covers small calls that still run.
        tokio::time::sleep(FILL_TIME / 8).await;
    }
    tokio::time::sleep(FILL_TIME).await;
}

/// Ten clients each send a transaction that writes a key and reads all keys. Each gets a complete response.
async fn long_answers_to_writes(url: &str) {
    let read_all = Request::RequestRange(all_keys());
    let ops = [read_all, Request::RequestPut(put("asked".into(), 10))];
    let txn = TxnRequest {
        success: ops.map(|op| RequestOp { request: Some(op) }).into(),
        ..TxnRequest::default()
    };
    let answers = (0..10).map(|_| async {
        let mut connection = RawConnection::connect(url).await;
        connection.call(1, TXN, &txn).await;
        read_response(&mut connection, Duration::ZERO).await
    });
    let lengths = join_all(answers).await;
    assert!(
        lengths
            .iter()
            .all(|length| *length > KEY_COUNT * VALUE_BYTES)
    );
}

/// Large requests whose last bytes never arrive, over gRPC and as JSON.
async fn unfinished_puts(url: &str) {
    // The put is just below the request size limit of 1.5 MiB.
    let body = grpc_message(&put("large".into(), 3 * MIB / 2 - 1000));
    let mut held = Vec::new();
    for _ in 0..40 {
        let mut connection = RawConnection::connect(url).await;
        for index in 0..10 {
            let stream = client_stream_id(index);
            let mut frames = call_headers(stream, PUT);
            for piece in body[..body.len() - 1].chunks(16 << 10) {
                frames.extend(frame(DATA, NO_FLAGS, stream, piece));
            }
            if connection.send(&frames).await.is_err() {
                // The server has closed the connection, after refusing too many of its requests.
                break;
            }
        }
        held.push(connection);
    }
    // The JSON body stays a few bytes short of its announced length.
    let head = "POST /v3/kv/put HTTP/1.1\r\nhost: x\r\ncontent-length: 3000000\r\n\r\n{";
    for _ in 0..200 {
        let mut connection = RawConnection::connect_without_preface(url).await;
        connection.send(head.as_bytes()).await.unwrap();
        // An error means that the request was rejected.
        let _ = connection.send(&[b' '; 2_999_990]).await;
        held.push(connection);
    }
}

/// Large requests that are small when compressed, more than the memory budget holds at once.
async fn compressed_puts(url: &str) {
    let body = gzip_grpc_message(&put("packed".into(), MIB));
    assert!(body.len() < MIB / 500);
    let mut connections = Vec::new();
    for _ in 0..20 {
        let mut connection = RawConnection::connect(url).await;
        for index in 0..100 {
            let stream = client_stream_id(index);
            let mut frames = call_headers_with(stream, PUT, &[("grpc-encoding", "gzip")]);
            frames.extend(frame(DATA, END_STREAM, stream, &body));
            connection.send(&frames).await.unwrap();
        }
        connections.push(connection);
    }
    for mut connection in connections {
        let mut finished_calls = 0;
        // Each request succeeds or is rejected. After too many rejections the server closes the connection.
        while finished_calls < 100
            && let Some(frame) = connection.next_frame_of_kind(HEADERS).await
        {
            finished_calls += usize::from(frame.flags & END_STREAM != 0);
        }
    }
}

/// The ID of a client's stream with this index. HTTP/2 gives clients the odd numbers.
fn client_stream_id(index: u32) -> u32 {
    2 * index + 1
}
fn put(key: String, length: usize) -> PutRequest {
    PutRequest {
        key: key.into(),
        value: vec![b'v'; length].into(),
        ..PutRequest::default()
    }
}

/// Fifty clients each put four values of `length` bytes, as fast as they can. All puts succeed.
async fn concurrent_puts(url: &str, length: usize) {
    let clients = (0..50).map(|client| async move {
        let mut kv = KvClient::new(channel(url));
        for _ in 0..4 {
            kv.put(put(format!("large{client}"), length)).await.unwrap();
        }
    });
    join_all(clients).await;
}

/// Calls that are reset right after they start.
async fn reset_calls(url: &str) {
    let request = grpc_message(&all_keys());
    let mut connection = RawConnection::connect(url).await;
    for index in 0..50_000 {
        let stream = client_stream_id(index);
        let mut frames = call_headers(stream, RANGE);
        frames.extend(frame(DATA, END_STREAM, stream, &request));
        // The error code 8 is CANCEL.
        frames.extend(frame(RST_STREAM, NO_FLAGS, stream, &[0, 0, 0, 8]));
        if connection.send(&frames).await.is_err() {
            println!("left after {} resets", stream / 2);
            break;
        }
    }
}

/// Headers that never end, in large and in empty CONTINUATION frames. The server must close the connection.
async fn endless_headers(url: &str) {
    for piece in [header("x", &"y".repeat(100)).repeat(100), Vec::new()] {
        let mut connection = RawConnection::connect(url).await;
        let mut headers_frame = call_headers(1, RANGE);
        // Clear END_HEADERS in the frame's flags, which are its fifth byte.
        headers_frame[4] &= !END_HEADERS;
        let mut sent = connection.send(&headers_frame).await;
        let mut count = 0;
        while sent.is_ok() {
            sent = connection
                .send(&frame(CONTINUATION, NO_FLAGS, 1, &piece))
                .await;
            count += 1;
            assert!(count < 1_000_000, "the server takes headers without an end");
        }
        println!("left after {count} pieces of {} bytes", piece.len());
    }
}

/// Requests in one-byte frames, whose responses are not read.
async fn tiny_frames(url: &str) {
    let request = grpc_message(&LeaseKeepAliveRequest { id: 1 });
    let mut connection = RawConnection::connect_with_window(url, ZERO_WINDOW).await;
    for index in 0..8 {
        let stream = client_stream_id(index);
        let mut sent = connection.send(&call_headers(stream, KEEP_ALIVE)).await;
        let tiny_frames = request
            .iter()
            .flat_map(|byte| frame(DATA, NO_FLAGS, stream, &[*byte]));
        let tiny_frames: Vec<u8> = tiny_frames.collect::<Vec<u8>>().repeat(1000);
        for _ in 0..100 {
            if sent.is_ok() {
                sent = connection.send(&tiny_frames).await;
            }
        }
    }
}

/// Connections that stay open and send no request.
async fn idle_connections(url: &str) {
    let mut idle = Vec::new();
    for _ in 0..10_000 {
        idle.push(RawConnection::connect(url).await);
    }
    for connection in &mut idle {
        // The server's settings show that it has accepted the connection.
        connection.next().await.unwrap();
    }
}

/// Watches that are never read, during many writes.
async fn unread_watches(url: &str) {
    let mut stalled = Vec::new();
    for _ in 0..20 {
        let mut connection = RawConnection::connect_with_window(url, ZERO_WINDOW).await;
        for stream in 0..UNREAD_WATCHES / 20 {
            // Each watch has its own range end ("largf" sorts after "large"), so they share no encoded events.
            let end = format!("largf{}/{stream}", stalled.len());
            let create = WatchCreateRequest {
                key: "large".into(),
                range_end: end.into(),
                ..WatchCreateRequest::default()
            };
            let request = WatchRequest {
                request_union: Some(RequestUnion::CreateRequest(create)),
            };
            let stream = client_stream_id(stream as u32);
            let mut frames = call_headers(stream, WATCH);
            frames.extend(frame(DATA, NO_FLAGS, stream, &grpc_message(&request)));
            connection.send(&frames).await.unwrap();
        }
        stalled.push(connection);
    }
    concurrent_puts(url, EVENT_BYTES).await;
}

/// Creates watches with keys of 1 MiB, twenty on each stream. Returns the most that existed at the same time.
async fn watches_of_long_keys(url: &str) -> usize {
    let (mut created, mut most) = (0, 0);
    for _ in 0..LONG_KEY_WATCHES / 20 {
        let create = WatchCreateRequest {
            key: vec![b'k'; MIB].into(),
            ..WatchCreateRequest::default()
        };
        let request = WatchRequest {
            request_union: Some(RequestUnion::CreateRequest(create)),
        };
        let requests = tokio_stream::iter(vec![request; 20]).chain(tokio_stream::pending());
        let watch = WatchClient::new(channel(url)).watch(requests).await;
        let mut answers = match watch {
            Ok(answers) => answers.into_inner(),
            Err(status) => {
                assert_eq!(status.message(), TOO_MANY_REQUESTS);
                continue;
            }
        };
        let of_earlier_streams = created;
        for _ in 0..20 {
            most = most.max(created);
            match answers.message().await.map(Option::unwrap) {
                Ok(answer) if answer.canceled => {
                    assert_eq!(answer.cancel_reason, TOO_MANY_REQUESTS)
                }
                Ok(_) => created += 1,
                // The next request does not fit, and the stream ends with its watchers.
                Err(status) => {
                    assert_eq!(status.message(), TOO_MANY_REQUESTS);
                    created = of_earlier_streams;
                    break;
                }
            }
        }
        // Keep the stream open until the end of the test.
        tokio::spawn(async move { answers.message().await });
    }
    most.max(created)
}

/// Connections that stall in the middle of a request. The server closes them.
async fn stalled_requests(url: &str) {
    // The beginnings of an HTTP/2 preface and of an HTTP/1.1 request.
    let request_starts = [
        "P",
        "PRI * HTTP/2.0\r\n",
        "GET /health HTTP/1.1\r\nhost: x\r\nx: ",
    ];
    let disconnects = request_starts
        .iter()
        .cycle()
        .take(300)
        .map(|request_start| async move {
            let mut connection = RawConnection::connect_without_preface(url).await;
            connection.send(request_start.as_bytes()).await.unwrap();
            connection.read_until_closed().await;
        });
    join_all(disconnects).await;
}

/// Long watch keys, and long names of contended locks, use only a fixed share of the memory budget.
#[tokio::test(flavor = "multi_thread")]
async fn waiters_with_long_keys_leave_memory_for_others() {
    let folder = tempfile::tempdir().unwrap();
    let flags = ["--unsafe-no-fsync", "--cairn-client-memory-bytes=67108864"];
    let server = Server::start(Kind::Cairn, folder.path(), &flags);
    let url = server.url();
    // One client may keep 42 MiB of the 64 MiB budget. A key counts four times, and the requests that have arrived once.
    let watches = watches_of_long_keys(url).await;
    assert!((6..=10).contains(&watches), "{watches}");
    let other_folder = tempfile::tempdir().unwrap();
    let server = Server::start(Kind::Cairn, other_folder.path(), &flags);
    let url = server.url();
    let lock = |name_bytes: usize| {
        let mut lock = LockClient::new(channel(url));
        let request = LockRequest {
            name: vec![b'n'; name_bytes].into(),
            lease: 0,
        };
        async move { lock.lock(request).await }
    };
    lock(LONG_NAME_BYTES).await.unwrap();
    // Each waiter holds the name of its queue and its own key.
    let max_waiters = 42 * MIB / (2 * LONG_NAME_BYTES);
    let mut waiters = JoinSet::new();
    for _ in 0..max_waiters + 10 {
        waiters.spawn(lock(LONG_NAME_BYTES));
    }
    // The ten waiters that do not fit are rejected. So may others that arrive while the budget is used up.
    while waiters.len() > max_waiters {
        let refused = timeout(LIMIT, waiters.join_next()).await.unwrap();
        let refused = refused.unwrap().unwrap().unwrap_err();
        assert_eq!(refused.message(), TOO_MANY_REQUESTS);
    }
    // A lock with a short name is still granted.
    lock(10).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "measures memory, alone on the machine: make full SHARD=memory"]
async fn memory_returns_to_the_system_after_a_burst() {
    let folder = tempfile::tempdir().unwrap();
    let server = Server::start(Kind::Cairn, folder.path(), &["--unsafe-no-fsync"]);
    let memory = Memory::of(server.pid());
    let initial_bytes = memory.now();
    for _ in 0..3 {
        concurrent_puts(server.url(), MIB).await;
    }
    // The burst must have used much more than the server may keep.
    assert!(memory.peak() > initial_bytes + 2 * BYTES_KEPT_AFTER_BURST);
    let began = Instant::now();
    while memory.now() > initial_bytes + BYTES_KEPT_AFTER_BURST {
        let kept = (memory.now() - initial_bytes) / MIB;
        assert!(began.elapsed() < LIMIT, "{kept} MiB are kept");
        tokio::time::sleep(DISCONNECT_DELAY).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "measures memory, alone on the machine: make full SHARD=memory"]
async fn memory_is_bounded_under_hostile_clients() {
    e2e::population::raise_file_limit();
    let folder = tempfile::tempdir().unwrap();
    let server = Server::start(
        Kind::Cairn,
        folder.path(),
        &["--unsafe-no-fsync", MEMORY_FLAG],
    );
    write_all_keys(server.url()).await;
    let memory = Memory::of(server.pid());
    let mut measured = MeasuredServer {
        idle_bytes: memory.now(),
        memory,
        bystander: Bystander::new(server.url()),
        server,
        exceeded: Vec::new(),
    };
    let list_bound = RESPONSE_BUDGET + OVERHEAD_BYTES;
    measured.check("ten lists", list_bound, ten_lists).await;
    measured
        .check("unread lists", list_bound, unread_lists)
        .await;
    measured
        .check("long answers to writes", list_bound, long_answers_to_writes)
        .await;

    measured
        .check("unread pages", list_bound, unread_pages)
        .await;
    measured
        .check("unread small responses", list_bound, unread_small_responses)
        .await;
    let request_bound = REQUEST_BUDGET + OVERHEAD_BYTES;
    measured
        .check("unfinished puts", request_bound, unfinished_puts)
        .await;
    measured
        .check("packed puts", request_bound, compressed_puts)
        .await;
    let large_puts = async |url: &str| concurrent_puts(url, MIB).await;
    measured
        .check("large puts", request_bound, large_puts)
        .await;
    let event_bound = EVENT_BUDGET + 3 * UNREAD_WATCHES * EVENT_BYTES + OVERHEAD_BYTES;
    measured
        .check("unread watches", event_bound, unread_watches)
        .await;
    let long_keys = async |url: &str| _ = watches_of_long_keys(url).await;
    measured
        .check(
            "watches of long keys",
            STANDING_BUDGET + OVERHEAD_BYTES,
            long_keys,
        )
        .await;
    measured.check("resets", list_bound, reset_calls).await;
    measured
        .check("endless headers", OVERHEAD_BYTES, endless_headers)
        .await;
    measured
        .check("tiny frames", OVERHEAD_BYTES, tiny_frames)
        .await;
    measured
        .check("stalls", OVERHEAD_BYTES, stalled_requests)
        .await;
    let connection_bound = 10_000 * CONNECTION_BYTES + OVERHEAD_BYTES;
    measured
        .check("idle connections", connection_bound, idle_connections)
        .await;
    let longest = measured.bystander.end().await;
    println!("a put and a get of others took {longest:.1?} at most");
    assert!(measured.exceeded.is_empty(), "{:?}", measured.exceeded);
    assert_eq!(measured.server.exit_status(), None);
    let log = measured.server.log();
    for failure_text in ["panicked", "\"level\":\"error\""] {
        assert!(!log.contains(failure_text), "{log}");
    }
}
