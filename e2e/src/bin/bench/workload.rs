//! The workloads.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use bytes::Buf;
use http::uri::PathAndQuery;
use prost::{
    DecodeError,
    encoding::{self, DecodeContext},
};
use proto::{
    etcdserverpb::{
        LeaseGrantRequest, LeaseKeepAliveRequest, PutRequest, RangeRequest, RequestOp,
        SnapshotRequest, TxnRequest, WatchCreateRequest, WatchRequest, lease_client::LeaseClient,
        maintenance_client::MaintenanceClient, request_op::Request, watch_request::RequestUnion,
    },
    framed,
};
use tokio::{
    sync::{Notify, mpsc},
    task::JoinSet,
};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{
    Status, Streaming,
    client::Grpc,
    codec::{Codec, DecodeBuf, Decoder},
    transport::Channel,
};
use tonic_prost::ProstCodec;

use crate::{
    PAGE_KEYS,
    cluster::{Cluster, MAX_RESPONSE_BYTES, put},
    report::Measurement,
};

/// Keys that puts are spread over.
const PUT_KEYS: u64 = 200_000;
/// The distance between the first key numbers of two clients. A large prime spreads them over the key space.
const CLIENT_KEY_DISTANCE: u64 = 1_000_003;
/// Lease TTL in seconds. No lease expires during a run.
const TTL: i64 = 10_000;
/// Watchers of one stream, as in etcd's own load generator.
pub const WATCHERS_PER_STREAM: usize = 100;
/// The number of puts in flight. Each goes to all watchers.
const PUTS_PER_ROUND: u64 = 8;

/// The workload of one benchmark case.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Workload {
    /// Puts, each of a single key.
    Put,
    /// Linearizable reads, each of a single key.
    Get,
    /// Lists of a whole prefix that has [`PAGE_KEYS`] keys.
    ListAll,
    /// Lists of the first [`PAGE_KEYS`] of many keys.
    ListPage,
    /// Counts of many keys.
    Count,
    /// Transactions of one put.
    Txn,
    /// Events to as many watchers of one prefix as there are clients.
    Watch,
    /// Renewals of one lease for each client, one after the other on one stream.
    KeepAlive,
    /// Whole snapshots, one after the other. The unit of work is a megabyte.
    Snapshot,
}

/// The samples of a measurement: the seconds of each request (or round), and the total units of work.
struct Samples {
    latencies: Vec<f64>,
    work_units: f64,
}

/// Runs a workload with `clients` concurrent clients against `cluster` for `duration`, and measures it.
pub async fn measure(
    cluster: &Cluster,
    workload: Workload,
    clients: usize,
    duration: Duration,
) -> Measurement {
    match workload {
        Workload::Watch => {
            let watched = Watchers::open(cluster, clients, WATCHERS_PER_STREAM).await;
            watched.measure(cluster, duration).await
        }
        _ => time_workload(cluster, run_clients(cluster, workload, clients, duration)).await,
    }
}

/// Grants `count` leases, which do not expire during a run, and measures the grants.
pub async fn grant_leases(cluster: &Cluster, count: usize, clients: usize) -> Measurement {
    let grant = async {
        let mut tasks = JoinSet::new();
        for client in 0..clients {
            let mut lease = LeaseClient::new(cluster.channel(client));
            tasks.spawn(async move {
                let mut latencies = Vec::new();
                for _ in (client..count).step_by(clients) {
                    let began = Instant::now();
                    let request = LeaseGrantRequest { id: 0, ttl: TTL };
                    lease.lease_grant(request).await.unwrap();
                    latencies.push(began.elapsed().as_secs_f64());
                }
                latencies
            });
        }
        Samples::per_request(tasks.join_all().await.concat())
    };
    time_workload(cluster, grant).await
}

/// Measures `clients` concurrent clients, each of which repeats `send` on its connection for `duration`.
pub async fn repeat<F: Future + Send + 'static>(
    cluster: &Cluster,
    clients: usize,
    duration: Duration,
    send: impl Fn(Channel) -> F + Copy + Send + 'static,
) -> Measurement {
    let run = async {
        let deadline = Instant::now() + duration;
        let mut tasks = JoinSet::new();
        for client in 0..clients {
            let channel = cluster.channel(client);
            tasks.spawn(async move {
                let mut latencies = Vec::new();
                while Instant::now() < deadline {
                    let began = Instant::now();
                    send(channel.clone()).await;
                    latencies.push(began.elapsed().as_secs_f64());
                }
                latencies
            });
        }
        Samples::per_request(tasks.join_all().await.concat())
    };
    time_workload(cluster, run).await
}

/// Gives each of two servers a turn in each round, and returns the results of both. The order alternates: the earlier
/// turn may find the machine in a different state than the later one.
pub async fn take_turns<T>(
    rounds: u64,
    mut first_turn: impl AsyncFnMut() -> T,
    mut second_turn: impl AsyncFnMut() -> T,
) -> [Vec<T>; 2] {
    let [mut first, mut second] = [Vec::new(), Vec::new()];
    for round in 0..rounds {
        if round % 2 == 0 {
            first.push(first_turn().await);
            second.push(second_turn().await);
        } else {
            second.push(second_turn().await);
            first.push(first_turn().await);
        }
    }
    [first, second]
}

async fn time_workload(cluster: &Cluster, workload: impl Future<Output = Samples>) -> Measurement {
    let before = cluster.cpu_seconds();
    let began = Instant::now();
    let Samples {
        latencies,
        work_units,
    } = workload.await;
    let elapsed = began.elapsed();
    Measurement::of(
        latencies,
        work_units,
        elapsed,
        cluster.cpu_seconds() - before,
    )
}

async fn run_clients(
    cluster: &Cluster,
    workload: Workload,
    clients: usize,
    duration: Duration,
) -> Samples {
    let stop = Arc::new(AtomicBool::new(false));
    let mut tasks = JoinSet::new();
    for client in 0..clients {
        let stop = Arc::clone(&stop);
        let bench_client = BenchClient::new(cluster, client);
        tasks.spawn(async move {
            match workload {
                Workload::KeepAlive => Samples::per_request(bench_client.keep_alive(&stop).await),
                Workload::Snapshot => bench_client.download_snapshots(&stop).await,
                _ => Samples::per_request(bench_client.send_requests(workload, &stop).await),
            }
        });
    }

    tokio::time::sleep(duration).await;
    stop.store(true, Ordering::Relaxed);
    let mut all = Samples::per_request(Vec::new());
    for samples in tasks.join_all().await {
        all.latencies.extend(samples.latencies);
        all.work_units += samples.work_units;
    }
    all
}

impl Samples {
    /// Each request is one unit.
    fn per_request(latencies: Vec<f64>) -> Self {
        let work_units = latencies.len() as f64;
        Self {
            latencies,
            work_units,
        }
    }
}

/// One client.
struct BenchClient {
    number: u64,
    channel: Channel,
    kv: proto::etcdserverpb::kv_client::KvClient<Channel>,
    value_bytes: usize,
}

impl BenchClient {
    fn new(cluster: &Cluster, client: usize) -> Self {
        Self {
            number: client as u64,
            channel: cluster.channel(client),
            kv: cluster.kv(client),
            value_bytes: cluster.value_bytes(),
        }
    }

    fn put_request(&self, prefix: &str, key: u64) -> PutRequest {
        put(prefix, key % PUT_KEYS, self.value_bytes)
    }

    /// Sends requests sequentially until `stop` is set. Returns the seconds that each took.
    async fn send_requests(mut self, workload: Workload, stop: &AtomicBool) -> Vec<f64> {
        let mut latencies = Vec::new();
        let mut n = 0;
        while !stop.load(Ordering::Relaxed) {
            let key = self.number * CLIENT_KEY_DISTANCE + n;
            n += 1;
            let began = Instant::now();
            self.send_request(workload, key).await;
            latencies.push(began.elapsed().as_secs_f64());
        }
        latencies
    }

    async fn send_request(&mut self, workload: Workload, key: u64) {
        match workload {
            Workload::Put => drop(self.kv.put(self.put_request("put/", key)).await.unwrap()),
            Workload::Txn => {
                let put = Request::RequestPut(self.put_request("txn/", key));
                let request = TxnRequest {
                    success: vec![RequestOp { request: Some(put) }],
                    ..TxnRequest::default()
                };
                drop(self.kv.txn(request).await.unwrap());
            }
            _ => {
                let response = read_range(self.channel.clone(), workload, key)
                    .await
                    .unwrap();
                let RangeSummary {
                    kv_count: returned,
                    count: total,
                } = response;
                let is_expected = match workload {
                    Workload::Get => (returned, total) == (1, 1),
                    Workload::ListAll => (returned, total) == (PAGE_KEYS, PAGE_KEYS),
                    Workload::ListPage => returned == PAGE_KEYS && total > PAGE_KEYS,
                    // `Workload::Count` returns no keys.
                    _ => returned == 0 && total > PAGE_KEYS,
                };
                assert!(is_expected, "{workload:?} found {returned} of {total}");
            }
        }
    }

    async fn download_snapshots(self, stop: &AtomicBool) -> Samples {
        let mut client =
            MaintenanceClient::new(self.channel).max_decoding_message_size(MAX_RESPONSE_BYTES);
        let mut latencies = Vec::new();
        let mut bytes = 0;
        loop {
            let began = Instant::now();
            let mut responses = client
                .snapshot(SnapshotRequest {})
                .await
                .unwrap()
                .into_inner();
            while let Some(response) = responses.message().await.unwrap() {
                bytes += response.blob.len();
            }
            latencies.push(began.elapsed().as_secs_f64());
            if stop.load(Ordering::Relaxed) {
                let megabytes = bytes as f64 / 1e6;
                return Samples {
                    latencies,
                    work_units: megabytes,
                };
            }
        }
    }

    async fn keep_alive(self, stop: &AtomicBool) -> Vec<f64> {
        let mut lease_client = LeaseClient::new(self.channel);
        // Client numbers start at 0, but lease ID 0 would let the server choose an ID.
        let id = self.number as i64 + 1;
        // The lease may exist from an earlier measurement.
        let _ = lease_client
            .lease_grant(LeaseGrantRequest { id, ttl: TTL })
            .await;

        let (requests, outbound) = mpsc::channel(1);
        requests.send(LeaseKeepAliveRequest { id }).await.unwrap();
        let stream = ReceiverStream::new(outbound);
        let mut responses = lease_client
            .lease_keep_alive(stream)
            .await
            .unwrap()
            .into_inner();

        let mut latencies = Vec::new();
        let mut began = Instant::now();
        while let Some(response) = responses.message().await.unwrap() {
            assert_eq!(response.ttl, TTL);
            latencies.push(began.elapsed().as_secs_f64());
            if stop.load(Ordering::Relaxed) {
                break;
            }
            began = Instant::now();
            requests.send(LeaseKeepAliveRequest { id }).await.unwrap();
        }
        latencies
    }
}

/// Reads the range of a workload.
pub async fn read_range(
    channel: Channel,
    workload: Workload,
    key: u64,
) -> Result<RangeSummary, Status> {
    send_range(channel, range(workload, key)).await
}

/// Sends a range, and decodes only the summary of its response.
pub async fn send_range(channel: Channel, request: RangeRequest) -> Result<RangeSummary, Status> {
    let mut client = Grpc::new(channel).max_decoding_message_size(MAX_RESPONSE_BYTES);
    client.ready().await.unwrap();
    let request = tonic::Request::new(request);
    let path = PathAndQuery::from_static("/etcdserverpb.KV/Range");
    let response = client
        .unary(request, path, RangeSummaryCodec::default())
        .await;
    Ok(response?.into_inner())
}

/// The read request of a workload. The prefix `page/` has exactly one page of keys, and `many/` has many pages.
pub fn range(workload: Workload, key: u64) -> RangeRequest {
    let list = |prefix: &str, limit, count_only| RangeRequest {
        key: format!("{prefix}/").into(),
        // '0' is the byte after '/', so the range covers the prefix.
        range_end: format!("{prefix}0").into(),
        limit,
        count_only,
        ..RangeRequest::default()
    };
    match workload {
        Workload::ListAll => list("page", 0, false),
        Workload::ListPage => list("many", PAGE_KEYS as i64, false),
        Workload::Count => list("many", 0, true),
        _ => RangeRequest {
            // Every setup has at least this many keys.
            key: format!("many/{:08}", key % crate::MANY_KEYS).into(),
            ..RangeRequest::default()
        },
    }
}

/// The part of a RangeResponse that the client decodes. Decoding KeyValues would cost the same for either server, and
/// would hide their difference when the client shares the machine.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct RangeSummary {
    /// The number of KeyValues.
    kv_count: u64,
    /// The response's field `count`.
    count: u64,
}

impl RangeSummary {
    const KVS_FIELD: u32 = 2;
    const COUNT_FIELD: u32 = 4;

    fn read(mut bytes: impl Buf) -> Result<Self, DecodeError> {
        let mut summary = Self::default();
        while bytes.has_remaining() {
            let (field, wire_type) = encoding::decode_key(&mut bytes)?;
            match field {
                Self::COUNT_FIELD => summary.count = encoding::decode_varint(&mut bytes)?,
                _ => {
                    summary.kv_count += u64::from(field == Self::KVS_FIELD);
                    encoding::skip_field(wire_type, field, &mut bytes, DecodeContext::default())?;
                }
            }
        }
        Ok(summary)
    }
}

/// Sends RangeRequests and reads [`RangeSummary`]s.
#[derive(Debug, Default)]
struct RangeSummaryCodec {
    request_codec: ProstCodec<RangeRequest, ()>,
}

impl Codec for RangeSummaryCodec {
    type Encode = RangeRequest;
    type Decode = RangeSummary;
    type Encoder = <ProstCodec<RangeRequest, ()> as Codec>::Encoder;
    type Decoder = Self;

    fn encoder(&mut self) -> Self::Encoder {
        self.request_codec.encoder()
    }

    fn decoder(&mut self) -> Self {
        Self::default()
    }
}

impl Decoder for RangeSummaryCodec {
    type Item = RangeSummary;
    type Error = Status;

    fn decode(&mut self, bytes: &mut DecodeBuf<'_>) -> Result<Option<RangeSummary>, Status> {
        let summary = RangeSummary::read(bytes);
        summary
            .map(Some)
            .map_err(|error| Status::internal(error.to_string()))
    }
}

/// Open watchers, and the number of events that they have received.
pub struct Watchers {
    watcher_count: u64,
    event_count: Arc<AtomicU64>,
    events_arrived: Arc<Notify>,
    /// Dropping it closes the streams.
    _streams: JoinSet<()>,
    /// These keep the request side of each stream open.
    _requests: Vec<mpsc::Sender<WatchRequest>>,
}

impl Watchers {
    /// Creates watchers of one prefix, `per_stream` on each stream.
    pub async fn open(cluster: &Cluster, watcher_count: usize, per_stream: usize) -> Self {
        let event_count = Arc::new(AtomicU64::new(0));
        let events_arrived = Arc::new(Notify::new());
        let mut streams = JoinSet::new();
        let mut requests = Vec::new();
        for first in (0..watcher_count).step_by(per_stream) {
            let count = per_stream.min(watcher_count - first);
            let (sender, mut responses) = watch(cluster.channel(first / per_stream), count).await;
            requests.push(sender);
            let event_count = Arc::clone(&event_count);
            let events_arrived = Arc::clone(&events_arrived);
            streams.spawn(async move {
                while let Ok(Some(response)) = responses.message().await {
                    assert!(!response.canceled, "{}", response.cancel_reason);
                    let new_events = response.events.count() as u64;
                    event_count.fetch_add(new_events, Ordering::Release);
                    events_arrived.notify_one();
                }
            });
        }

        Self {
            watcher_count: watcher_count as u64,
            event_count,
            events_arrived,
            _streams: streams,
            _requests: requests,
        }
    }

    /// Sends puts for `duration`, and measures the delivery of their events to the watchers.
    pub async fn measure(&self, cluster: &Cluster, duration: Duration) -> Measurement {
        time_workload(cluster, self.run_put_rounds(cluster, duration)).await
    }

    /// Runs rounds of puts. A round ends when every watcher has all its events, so that neither server can run ahead of
    /// its watchers.
    async fn run_put_rounds(&self, cluster: &Cluster, duration: Duration) -> Samples {
        let began = Instant::now();
        let mut latencies = Vec::new();
        while began.elapsed() < duration {
            let round_began = Instant::now();
            let expected =
                self.event_count.load(Ordering::Acquire) + self.watcher_count * PUTS_PER_ROUND;

            let mut puts = JoinSet::new();
            for key in 0..PUTS_PER_ROUND {
                let mut kv = cluster.kv(key as usize);
                let put = cluster.put_request("watched/", key);
                puts.spawn(async move { drop(kv.put(put).await.unwrap()) });
            }
            puts.join_all().await;

            while self.event_count.load(Ordering::Acquire) < expected {
                self.events_arrived.notified().await;
            }
            assert_eq!(self.event_count.load(Ordering::Acquire), expected);
            latencies.push(round_began.elapsed().as_secs_f64());
        }

        let work_units = latencies.len() as f64 * (self.watcher_count * PUTS_PER_ROUND) as f64;
        Samples {
            latencies,
            work_units,
        }
    }
}

/// Opens a stream and waits until all its watchers are created.
async fn watch(
    channel: Channel,
    watcher_count: usize,
) -> (mpsc::Sender<WatchRequest>, Streaming<framed::WatchResponse>) {
    let mut client = Grpc::new(channel).max_decoding_message_size(MAX_RESPONSE_BYTES);
    client.ready().await.unwrap();
    let (requests, outbound) = mpsc::channel(watcher_count);
    for _ in 0..watcher_count {
        let create = WatchCreateRequest {
            key: "watched/".into(),
            range_end: "watched0".into(),
            ..WatchCreateRequest::default()
        };
        let request = WatchRequest {
            request_union: Some(RequestUnion::CreateRequest(create)),
        };
        requests.send(request).await.unwrap();
    }

    let stream = tonic::Request::new(ReceiverStream::new(outbound));
    let path = PathAndQuery::from_static("/etcdserverpb.Watch/Watch");
    let codec: ProstCodec<WatchRequest, framed::WatchResponse> = ProstCodec::default();
    let mut responses = client
        .streaming(stream, path, codec)
        .await
        .unwrap()
        .into_inner();

    for _ in 0..watcher_count {
        let response = responses.message().await.unwrap().unwrap();
        assert!(response.created && !response.canceled);
    }
    (requests, responses)
}

#[cfg(test)]
mod tests {
    use prost::Message;
    use proto::{etcdserverpb::RangeResponse, mvccpb::KeyValue};

    use super::*;

    #[test]
    fn summary_counts_key_values() {
        let response = RangeResponse {
            header: Some(Default::default()),
            kvs: vec![
                KeyValue {
                    key: "k".into(),
                    ..KeyValue::default()
                };
                3
            ],
            more: true,
            count: 300,
        };
        let bytes = response.encode_to_vec();
        let summary = RangeSummary::read(&bytes[..]).unwrap();
        assert_eq!((summary.kv_count, summary.count), (3, 300));
        assert!(RangeSummary::read(&bytes[..bytes.len() - 1]).is_err());
    }
}
