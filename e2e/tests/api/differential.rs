//! Sends the same random requests to Cairn and to real etcd. Every response field, error, status code, watch event and
//! hash must be equal.
//!
//! `CAIRN_REQUESTS` sets the number of requests for each server, `CAIRN_SEED` the random seed. A failure prints both.

use std::{fmt::Debug, time::Duration};

use bytes::Bytes;
use e2e::{Kind, Member, Server, setting};
use proto::{
    etcdserverpb::{
        AlarmRequest, AuthEnableRequest, AuthUserGetRequest, AuthenticateRequest,
        CompactionRequest, Compare, DefragmentRequest, DeleteRangeRequest, DowngradeRequest,
        HashKvRequest, LeaseGrantRequest, LeaseKeepAliveRequest, LeaseLeasesRequest,
        LeaseRevokeRequest, LeaseTimeToLiveRequest, MemberAddRequest, MemberListRequest,
        MemberPromoteRequest, MemberRemoveRequest, MemberUpdateRequest, MoveLeaderRequest,
        PutRequest, RangeRequest, RangeResponse, RequestOp, TxnRequest, TxnResponse,
        WatchCancelRequest, WatchCreateRequest, WatchProgressRequest, WatchRequest, WatchResponse,
        auth_client::AuthClient,
        cluster_client::ClusterClient,
        compare::TargetUnion,
        kv_client::KvClient,
        lease_client::LeaseClient,
        maintenance_client::MaintenanceClient,
        range_request::{SortOrder, SortTarget},
        request_op::Request,
        response_op::Response,
        watch_client::WatchClient,
        watch_request::RequestUnion,
    },
    health::{HealthCheckRequest, HealthListRequest, health_client::HealthClient},
    mvccpb::{Event, KeyValue},
};
use rand::{Rng, SeedableRng, rngs::StdRng};
use tokio::{sync::mpsc, task::JoinHandle};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, client::Grpc, codegen::http::uri::PathAndQuery, transport::Channel};
use tonic_prost::ProstCodec;

/// The default number of requests that each server receives.
const REQUESTS: usize = 15_000;
/// Requests between two comparisons of the watchers and hashes.
const REQUESTS_PER_ROUND: usize = 500;
/// How long watchers may take to receive all events.
const WATCH_TIMEOUT: Duration = Duration::from_secs(20);
/// A watcher that receives the event of this key has received all earlier events.
const SYNC_KEY: &str = "\u{7f}barrier";
/// The few lease IDs that random requests use, so that they often name an existing lease.
const LEASE_IDS: std::ops::Range<i64> = 1..30;
/// The most watchers that are open at once.
const MAX_WATCHERS: usize = 12;

/// One server's clients.
struct ServerWithClients {
    kv: KvClient<Channel>,
    lease: LeaseClient<Channel>,
    cluster: ClusterClient<Channel>,
    maintenance: MaintenanceClient<Channel>,
    auth: AuthClient<Channel>,
    watch: WatchClient<Channel>,
    server: Server,
    _folder: tempfile::TempDir,
}

impl ServerWithClients {
    async fn start(kind: Kind) -> Self {
        let folder = tempfile::tempdir().unwrap();
        // Other tests cover durability. Here fsync would only cost time.
        let server = Server::start(kind, folder.path(), &["--unsafe-no-fsync=true"]);
        let channel = Channel::from_shared(server.url().to_owned())
            .unwrap()
            .connect()
            .await
            .unwrap();
        Self {
            kv: KvClient::new(channel.clone()).max_decoding_message_size(64 << 20),
            lease: LeaseClient::new(channel.clone()),
            cluster: ClusterClient::new(channel.clone()),
            maintenance: MaintenanceClient::new(channel.clone()),
            auth: AuthClient::new(channel.clone()),
            watch: WatchClient::new(channel).max_decoding_message_size(64 << 20),
            server,
            _folder: folder,
        }
    }
}

/// A response or an error, in the form that is compared.
type CallResult<T> = Result<T, (tonic::Code, String)>;

type RangeResult = CallResult<RangeResponse>;

/// Drops the metadata of a response or error, which may differ between the servers.
fn without_metadata<T>(result: Result<tonic::Response<T>, Status>) -> CallResult<T> {
    match result {
        Ok(response) => Ok(response.into_inner()),
        Err(status) => Err((status.code(), status.message().to_owned())),
    }
}

/// Compares two responses. `what` identifies the request.
fn assert_same<T: PartialEq + Debug>(
    what: &dyn Debug,
    cairn: &CallResult<T>,
    etcd: &CallResult<T>,
) {
    assert!(
        cairn == etcd,
        "to {what:?}\n cairn: {cairn:?}\n etcd:  {etcd:?}"
    );
}

/// A watcher on both servers.
struct Watcher {
    request: WatchCreateRequest,
    /// Cairn's stream, then etcd's.
    streams: [WatchStream; 2],
}

/// What a watcher received from one server.
struct WatchStream {
    requests: mpsc::Sender<WatchRequest>,
    responses: mpsc::UnboundedReceiver<WatchResponse>,
    task: JoinHandle<()>,
    events: Vec<Event>,
    /// The compact revision and the reason, once the server has canceled the watcher.
    cancellation: Option<(i64, String)>,
}

impl Drop for WatchStream {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl WatchStream {
    async fn open(client: &mut WatchClient<Channel>, request: &WatchCreateRequest) -> Self {
        let (requests, outbound) = mpsc::channel(8);
        let create = WatchRequest {
            request_union: Some(RequestUnion::CreateRequest(request.clone())),
        };
        requests.send(create).await.unwrap();
        let mut stream = client
            .watch(ReceiverStream::new(outbound))
            .await
            .unwrap()
            .into_inner();

        let (sender, responses) = mpsc::unbounded_channel();
        let task = tokio::spawn(async move {
            while let Ok(Some(response)) = stream.message().await {
                if sender.send(response).is_err() {
                    break;
                }
            }
        });

        let mut opened = Self {
            requests,
            responses,
            task,
            events: Vec::new(),
            cancellation: None,
        };
        // Wait for the confirmation: both servers must have the watcher before the next write.
        let created = opened.next().await;
        assert!(created.created, "{created:?}");
        opened.record(created);
        opened
    }

    async fn next(&mut self) -> WatchResponse {
        let next = tokio::time::timeout(WATCH_TIMEOUT, self.responses.recv()).await;
        next.expect("no watch response in time").unwrap()
    }

    /// Keeps the events and the cancellation of a response for the next comparison.
    fn record(&mut self, response: WatchResponse) {
        let revision = response.header.as_ref().unwrap().revision;
        for event in &response.events {
            assert!(event.kv.as_ref().unwrap().mod_revision <= revision);
        }
        self.events.extend(response.events);
        if response.canceled {
            self.cancellation = Some((response.compact_revision, response.cancel_reason));
        }
    }

    /// Reads until the server reports progress up to `revision`, or cancels the watcher.
    async fn wait_for_progress(&mut self, revision: i64) {
        while self.cancellation.is_none() {
            let progress_request = WatchRequest {
                request_union: Some(RequestUnion::ProgressRequest(WatchProgressRequest {})),
            };
            if self.requests.send(progress_request).await.is_err() {
                return;
            }
            // etcd ignores a progress request while the watcher is not synced, so ask again after a quiet time.
            let quiet_time = Duration::from_millis(150);
            while let Ok(Some(response)) =
                tokio::time::timeout(quiet_time, self.responses.recv()).await
            {
                // A progress notification for the whole stream has the watch ID -1.
                let is_progress = response.watch_id == -1 && response.events.is_empty();
                let reported_revision = response.header.as_ref().unwrap().revision;
                self.record(response);
                if is_progress && reported_revision >= revision {
                    return;
                }
            }
        }
    }
}

/// Both servers and what is known of their state.
struct Pair {
    cairn: ServerWithClients,
    etcd: ServerWithClients,
    rng: StdRng,
    /// The revision at the last `sync_revision`. The servers may be ahead of it.
    known_revision: i64,
    /// The revision of the last compaction, or -1 before the first one.
    compact_revision: i64,
    watchers: Vec<Watcher>,
    requests_sent: usize,
}

/// Sends one request to both servers at once, and returns their results as `(cairn, etcd)`.
macro_rules! both {
    ($pair:expr, $client:ident . $call:ident ( $request:expr )) => {{
        let request = &$request;
        let (cairn, etcd) = tokio::join!(
            $pair.cairn.$client.$call(request.to_owned()),
            $pair.etcd.$client.$call(request.to_owned())
        );
        $pair.requests_sent += 1;
        (without_metadata(cairn), without_metadata(etcd))
    }};
}

impl Pair {
    /// A random key: the empty key, one with boundary bytes, one of 3 often-written keys, or one of 400 others.
    fn random_key(&mut self) -> Bytes {
        const UNUSUAL_KEYS: [&[u8]; 5] = [b"\0", b"\0\0", b"\xff", b"k1\0", b"k\xff\xff"];
        match self.rng.random_range(0..40) {
            0 => Bytes::new(),
            1..4 => Bytes::from_static(UNUSUAL_KEYS[self.rng.random_range(0..UNUSUAL_KEYS.len())]),
            4..12 => format!("hot{}", self.rng.random_range(0..3)).into(),
            _ => format!("k{:03}", self.rng.random_range(0..400)).into(),
        }
    }

    /// A random range end: empty (a single key), a zero byte (no upper bound), or a key.
    fn random_range_end(&mut self) -> Bytes {
        match self.rng.random_range(0..6) {
            0..3 => Bytes::new(),
            3 => Bytes::from_static(&[0]),
            _ => self.random_key(),
        }
    }

    /// A random lease ID in one of five calls, otherwise 0 (no lease).
    fn random_lease(&mut self) -> i64 {
        match self.rng.random_range(0..5) {
            0 => self.rng.random_range(LEASE_IDS),
            _ => 0,
        }
    }

    /// A random revision: near the current one, near the compacted one, negative, in the history, or 0 (the newest).
    fn random_revision(&mut self) -> i64 {
        match self.rng.random_range(0..12) {
            0 => self.known_revision + self.rng.random_range(0..3),
            1 => self.compact_revision + self.rng.random_range(-2..2),
            2 => -self.rng.random_range(0..3),
            3..6 => self
                .rng
                .random_range(self.compact_revision.max(1)..=self.known_revision),
            _ => 0,
        }
    }

    fn random_put(&mut self) -> PutRequest {
        // Most values are short. One in twenty has kilobytes.
        let length = match self.rng.random_range(0..20) {
            0 => self.rng.random_range(900..3000),
            _ => self.rng.random_range(0..40),
        };
        PutRequest {
            key: self.random_key(),
            value: vec![self.rng.random(); length].into(),
            lease: self.random_lease(),
            prev_kv: self.rng.random_bool(0.2),
            ignore_value: self.rng.random_bool(0.05),
            ignore_lease: self.rng.random_bool(0.05),
        }
    }

    fn random_range_request(&mut self) -> RangeRequest {
        let revision = self.known_revision;
        // A filter by revision is rarely set. 0 means no filter.
        let mut random_filter = || {
            if self.rng.random_bool(0.05) {
                self.rng.random_range(0..=revision)
            } else {
                0
            }
        };
        let min_mod_revision = random_filter();
        let max_mod_revision = random_filter();
        let min_create_revision = random_filter();
        let max_create_revision = random_filter();

        RangeRequest {
            key: self.random_key(),
            range_end: self.random_range_end(),
            limit: self.rng.random_range(-1..12),
            revision: self.random_revision(),
            // 7 is an invalid order.
            sort_order: match self.rng.random_range(0..30) {
                0 => 7,
                n => n % 3,
            },
            // 9 is an invalid target. 0 is the key, then come version, create revision, mod revision and value.
            sort_target: match self.rng.random_range(0..30) {
                0 => 9,
                n => [0, 0, 1, 2, 3, 4][n as usize % 6],
            },
            serializable: self.rng.random(),
            keys_only: self.rng.random_bool(0.2),
            count_only: self.rng.random_bool(0.2),
            min_mod_revision,
            max_mod_revision,
            min_create_revision,
            max_create_revision,
        }
    }

    fn random_delete(&mut self) -> DeleteRangeRequest {
        DeleteRangeRequest {
            key: self.random_key(),
            range_end: if self.rng.random_bool(0.9) {
                Bytes::new()
            } else {
                self.random_range_end()
            },
            prev_kv: self.rng.random_bool(0.3),
        }
    }

    fn random_compare(&mut self) -> Compare {
        // The number to compare with is small, so that it often equals a real version, revision or lease ID.
        let operand = self.rng.random_range(0..6);
        Compare {
            // The highest number of each of these two ranges is not a valid enum value.
            result: self.rng.random_range(0..5),
            target: self.rng.random_range(0..6),
            key: self.random_key(),
            range_end: if self.rng.random_bool(0.8) {
                Bytes::new()
            } else {
                self.random_range_end()
            },
            target_union: match self.rng.random_range(0..6) {
                0 => None,
                1 => Some(TargetUnion::Version(operand)),
                2 => Some(TargetUnion::CreateRevision(operand)),
                3 => Some(TargetUnion::ModRevision(self.known_revision - operand)),
                4 => Some(TargetUnion::Value(vec![0; operand as usize].into())),
                _ => Some(TargetUnion::Lease(operand)),
            },
        }
    }

    /// Up to three random operations for one branch of a transaction that is nested `depth` levels deep.
    fn random_ops(&mut self, depth: u32) -> Vec<RequestOp> {
        let count = self.rng.random_range(0..4);
        let ops = (0..count).map(|_| RequestOp {
            request: match self.rng.random_range(0..10) {
                0..4 => Some(Request::RequestRange(self.random_range_request())),
                4..7 => Some(Request::RequestPut(PutRequest {
                    // These options stay off: with them, etcd crashes if the same transaction has deleted the key.
                    ignore_value: false,
                    ignore_lease: false,
                    ..self.random_put()
                })),
                7 => Some(Request::RequestDeleteRange(self.random_delete())),
                8 if depth < 3 => Some(Request::RequestTxn(self.random_txn(depth + 1))),
                8 => Some(Request::RequestRange(self.random_range_request())),
                _ => {
                    // Rarely, the operation has no request at all, which is invalid.
                    if self.rng.random_bool(0.05) {
                        None
                    } else {
                        Some(Request::RequestPut(PutRequest {
                            key: self.random_key(),
                            ..PutRequest::default()
                        }))
                    }
                }
            },
        });
        ops.collect()
    }

    fn random_txn(&mut self, depth: u32) -> TxnRequest {
        let compares = self.rng.random_range(0..3);
        TxnRequest {
            compare: (0..compares).map(|_| self.random_compare()).collect(),
            success: self.random_ops(depth),
            failure: self.random_ops(depth),
        }
    }

    /// Sends one random request to both servers and compares the results.
    async fn step(&mut self) {
        // The width of each arm's range is the share of that request in percent.
        match self.rng.random_range(0..100) {
            0..30 => {
                let request = self.random_put();
                let (cairn, etcd) = both!(self, kv.put(request));
                assert_same(&request, &cairn, &etcd);
            }
            30..50 => self.range().await,
            50..60 => {
                let request = self.random_delete();
                let (cairn, etcd) = both!(self, kv.delete_range(request));
                assert_same(&request, &cairn, &etcd);
            }
            60..85 => self.txn().await,
            85..88 => {
                let request = LeaseGrantRequest {
                    id: self.rng.random_range(LEASE_IDS),
                    // The TTL is just above etcd's maximum of 9,000,000,000 s, or too long to expire in this test.
                    ttl: match self.rng.random_range(0..10) {
                        0 => 9_000_000_001,
                        _ => self.rng.random_range(5000..9000),
                    },
                };
                let (cairn, etcd) = both!(self, lease.lease_grant(request));
                assert_same(&request, &cairn, &etcd);
            }
            88..90 => {
                let id = self.rng.random_range(LEASE_IDS);
                let request = LeaseRevokeRequest { id };
                let (cairn, etcd) = both!(self, lease.lease_revoke(request));
                assert_same(&request, &cairn, &etcd);
            }
            90..92 => {
                let request = LeaseTimeToLiveRequest {
                    id: self.rng.random_range(LEASE_IDS),
                    keys: true,
                };
                let (mut cairn, mut etcd) = both!(self, lease.lease_time_to_live(request));
                for response in [&mut cairn, &mut etcd].into_iter().flatten() {
                    // Keys are unordered. The servers' TTLs may differ by a second, so every positive TTL becomes 1.
                    response.keys.sort();
                    response.ttl = if response.ttl > 0 { 1 } else { response.ttl };
                }
                assert_same(&request, &cairn, &etcd);
            }
            92 => self.keep_alive().await,
            93 => {
                let request = LeaseLeasesRequest {};
                let (mut cairn, mut etcd) = both!(self, lease.lease_leases(request));
                for response in [&mut cairn, &mut etcd].into_iter().flatten() {
                    response.leases.sort_by_key(|lease| lease.id);
                }
                assert_same(&request, &cairn, &etcd);
            }
            94 => {
                let linearizable = self.rng.random();
                let request = MemberListRequest { linearizable };
                let (cairn, etcd) = both!(self, cluster.member_list(request));
                assert_same(&request, &cairn, &etcd);
            }
            95 => {
                let request = AlarmRequest {
                    // 0 is get, 1 activate and 2 deactivate. The arithmetic only swaps 1 and 2.
                    action: self.rng.random_range(0..3) * 2 % 3,
                    member_id: 7, // Any ID is accepted.
                    // The type is NONE: with NOSPACE, the servers would reject later writes.
                    alarm: 0,
                };
                let (cairn, etcd) = both!(self, maintenance.alarm(request));
                assert_same(&request, &cairn, &etcd);
            }
            96 => self.watch().await,
            97 => self.cancel_watcher().await,
            98 => self.hash().await,
            _ => match self.rng.random_range(0..4) {
                0 => self.send_extreme_numbers().await,
                1 => self.grant_extreme_lease().await,
                2 => self.send_oversized().await,
                _ => self.send_rejected().await,
            },
        }
    }

    async fn range(&mut self) {
        let request = self.random_range_request();
        // etcd's RangeStream loses keys when it sorts by anything but the key.
        let is_sorted_by_key = request.sort_target == SortTarget::Key as i32;
        let (cairn, etcd) = if is_sorted_by_key && self.rng.random_bool(0.3) {
            self.range_streams(&request).await
        } else {
            both!(self, kv.range(request))
        };
        assert_same_range(&request, cairn, etcd);
    }

    async fn txn(&mut self) {
        let depth = 0;
        let request = self.random_txn(depth);
        let (mut cairn, mut etcd) = both!(self, kv.txn(request));
        // Remove the permitted differences: leases in keys-only ranges, and the order of keys that sort as equal.
        if let (Ok(cairn), Ok(etcd)) = (&mut cairn, &etcd) {
            mask_txn_leases(&request, cairn, etcd);
        }
        for response in [&mut cairn, &mut etcd].into_iter().flatten() {
            normalize_txn_sort_ties(&request, response);
        }
        assert_same(&request, &cairn, &etcd);
    }

    /// Reads a range from both servers with RangeStream, and merges the chunks of each into one response.
    async fn range_streams(&mut self, request: &RangeRequest) -> (RangeResult, RangeResult) {
        self.requests_sent += 1;
        let read_merged = async |client: &mut KvClient<Channel>| {
            let merged = e2e::client::range_stream(client, request.clone()).await;
            without_metadata(merged.map(tonic::Response::new))
        };
        tokio::join!(
            read_merged(&mut self.cairn.kv),
            read_merged(&mut self.etcd.kv)
        )
    }

    /// A random boundary value of `i64`, at which a server's arithmetic may overflow.
    fn random_extreme_number(&mut self) -> i64 {
        let values = [i64::MIN, i64::MIN + 1, -1, 0, 1, i64::MAX - 1, i64::MAX];
        values[self.rng.random_range(0..values.len())]
    }

    async fn send_extreme_numbers(&mut self) {
        let mut request = self.random_range_request();
        request.limit = self.random_extreme_number();
        for revision in [
            &mut request.revision,
            &mut request.min_mod_revision,
            &mut request.max_mod_revision,
            &mut request.min_create_revision,
            &mut request.max_create_revision,
        ] {
            *revision = if self.rng.random_bool(0.3) {
                self.random_extreme_number()
            } else {
                0
            };
        }
        let (cairn, etcd) = both!(self, kv.range(request));
        assert_same_range(&request, cairn, etcd);

        let revision = self.random_extreme_number();
        let request = HashKvRequest { revision };
        let (cairn, etcd) = both!(self, maintenance.hash_kv(request));
        assert_same(&request, &cairn, &etcd);

        // Clearing the lowest bit avoids lease 1, which may exist and whose remaining TTL may differ.
        let id = self.random_extreme_number() & !1;
        let request = LeaseTimeToLiveRequest { id, keys: true };
        let (cairn, etcd) = both!(self, lease.lease_time_to_live(request));
        assert_same(&request, &cairn, &etcd);
    }

    /// Grants a lease with an extreme ID or TTL. It is revoked at once, because it may expire soon.
    async fn grant_extreme_lease(&mut self) {
        let id = match self.random_extreme_number() {
            // Replace 0 (each server would choose an ID) and 1 (ordinary requests use it) with an unused ID.
            0 | 1 => -7,
            id => id,
        };
        let ttl = self.random_extreme_number();
        let request = LeaseGrantRequest { id, ttl };
        let (cairn, etcd) = both!(self, lease.lease_grant(request));
        assert_same(&request, &cairn, &etcd);
        // The results are not compared, because the lease may already have expired on one server.
        let _ = both!(self, lease.lease_revoke(LeaseRevokeRequest { id }));
    }

    /// Sends either an oversized put, or a transaction near the limit of operations.
    async fn send_oversized(&mut self) {
        if self.rng.random_bool(0.1) {
            let request = PutRequest {
                key: "large".into(),
                // Both sizes exceed the request limit of 1.5 MiB. The second also exceeds gRPC's limit of 2 MiB.
                value: vec![0; [1_575_000, 2_200_000][self.rng.random_range(0..2)]].into(),
                ..PutRequest::default()
            };
            let (cairn, etcd) = both!(self, kv.put(request));
            assert_same(&"a large put", &cairn, &etcd);
            return;
        }

        let range_op = RequestOp {
            request: Some(Request::RequestRange(RangeRequest {
                key: "k".into(),
                count_only: true,
                ..RangeRequest::default()
            })),
        };
        // A transaction may have 128 operations, and those of the outer one count against the nested one. Sometimes
        // the nested one exceeds the limit even alone.
        let outer_op_count = self.rng.random_range(0..128);
        let inner_op_count = self.rng.random_range(0..130);
        let nested = TxnRequest {
            failure: vec![range_op.clone(); inner_op_count],
            ..TxnRequest::default()
        };
        let mut success = vec![range_op; outer_op_count];
        success.push(RequestOp {
            request: Some(Request::RequestTxn(nested)),
        });

        let request = TxnRequest {
            success,
            ..TxnRequest::default()
        };
        let (cairn, etcd) = both!(self, kv.txn(request));
        assert_same(&(outer_op_count, inner_op_count), &cairn, &etcd);
    }

    /// Sends requests that a single member without authentication must reject.
    async fn send_rejected(&mut self) {
        // No member has any of these IDs.
        let id = [0, 99, u64::MAX][self.rng.random_range(0..3)];
        match self.rng.random_range(0..10) {
            0 => {
                let request = MemberRemoveRequest { id };
                let (cairn, etcd) = both!(self, cluster.member_remove(request));
                assert_same(&request, &cairn, &etcd);
            }
            1 => {
                let request = MemberPromoteRequest { id };
                let (cairn, etcd) = both!(self, cluster.member_promote(request));
                assert_same(&request, &cairn, &etcd);
            }
            2 => {
                let peer_ur_ls = vec!["http://127.0.0.1:9".to_owned()];
                let request = MemberUpdateRequest { id, peer_ur_ls };
                let (cairn, etcd) = both!(self, cluster.member_update(request));
                assert_same(&request, &cairn, &etcd);
            }
            3 => {
                let request = MoveLeaderRequest { target_id: id };
                let (cairn, etcd) = both!(self, maintenance.move_leader(request));
                assert_same(&request, &cairn, &etcd);
            }
            4 => {
                // All but the last URL are malformed as peer URLs.
                const URLS: [&str; 9] = [
                    "",
                    "a:1",
                    "http://a",
                    "http://a:1/",
                    "http://a:1/b",
                    "ftp://a:1",
                    "http://[::1]:1/",
                    "http://a:b",
                    "http://127.0.0.1:2",
                ];
                let url_count = self.rng.random_range(0..3);
                let urls =
                    (0..url_count).map(|_| URLS[self.rng.random_range(0..URLS.len())].to_owned());
                let request = MemberAddRequest {
                    peer_ur_ls: urls.collect(),
                    is_learner: self.rng.random(),
                };
                let (cairn, etcd) = both!(self, cluster.member_add(request));
                assert_same(&request, &cairn, &etcd);
            }
            5 => {
                const VERSIONS: [&str; 8] = ["", "3", "3.5", "3.5.1", "3.7", "3.8", "4.0", "x"];
                let request = DowngradeRequest {
                    // 0 to 2 are validate, enable and cancel. 3 is not a valid action.
                    action: self.rng.random_range(0..4),
                    version: VERSIONS[self.rng.random_range(0..VERSIONS.len())].to_owned(),
                };
                let (cairn, etcd) = both!(self, maintenance.downgrade(request));
                assert_same(&request, &cairn, &etcd);
            }
            6 => {
                let request = AlarmRequest {
                    action: self.rng.random_range(0..3),
                    member_id: 7,
                    // An unknown alarm type.
                    alarm: 3,
                };
                let (cairn, etcd) = both!(self, maintenance.alarm(request));
                assert_same(&request, &cairn, &etcd);
            }
            7 => {
                let request = AuthenticateRequest::default();
                let (cairn, etcd) = both!(self, auth.authenticate(request));
                assert_same(&request, &cairn, &etcd);
            }
            8 => {
                let request = AuthEnableRequest {};
                let (cairn, etcd) = both!(self, auth.auth_enable(request));
                assert_same(&request, &cairn, &etcd);
            }
            _ => {
                let request = AuthUserGetRequest::default();
                let (cairn, etcd) = both!(self, auth.user_get(request));
                assert_same(&request, &cairn, &etcd);
            }
        }
    }

    async fn keep_alive(&mut self) {
        let id = self.rng.random_range(LEASE_IDS);
        let request = LeaseKeepAliveRequest { id };
        let mut responses = Vec::new();
        for clients in [&mut self.cairn, &mut self.etcd] {
            let stream = tokio_stream::once(request);
            let stream = clients.lease.lease_keep_alive(stream).await;
            let first = stream.unwrap().into_inner().message().await;
            responses.push(first.unwrap());
        }
        self.requests_sent += 1;
        assert_eq!(responses[0], responses[1], "keep alive of {id}");
    }

    /// Opens the same random watcher on both servers.
    async fn watch(&mut self) {
        if self.watchers.len() >= MAX_WATCHERS {
            return;
        }

        let request = WatchCreateRequest {
            key: self.random_key(),
            range_end: self.random_range_end(),
            // The watcher starts in the future, in compacted history, below zero, in the history, or now.
            start_revision: match self.rng.random_range(0..6) {
                0 if self.rng.random_bool(0.1) => i64::MAX,
                0 => self.known_revision + self.rng.random_range(1..50),
                1 => self.compact_revision - 1,
                2 => -1,
                3 => self
                    .rng
                    .random_range(self.compact_revision.max(1)..=self.known_revision),
                _ => 0,
            },
            progress_notify: false,
            // The filter [0] is NOPUT, and [1] is NODELETE.
            filters: match self.rng.random_range(0..4) {
                0 => vec![0],
                1 => vec![1],
                _ => vec![],
            },
            prev_kv: self.rng.random(),
            // With 0, which is twice as likely, the server assigns the ID. -2 stands for negative IDs. -1 is left out:
            // with it, etcd sends events before it confirms the watcher's creation.
            watch_id: [-2, 0, 0, 1, 2, 3, 4][self.rng.random_range(0..7)],
            fragment: self.rng.random(),
        };

        self.requests_sent += 1;
        let cairn = WatchStream::open(&mut self.cairn.watch, &request).await;
        let etcd = WatchStream::open(&mut self.etcd.watch, &request).await;
        self.watchers.push(Watcher {
            request,
            streams: [cairn, etcd],
        });
    }

    /// Cancels a random watcher on both servers, and compares the cancel responses.
    async fn cancel_watcher(&mut self) {
        if self.watchers.is_empty() {
            return;
        }

        self.compare_watchers().await;
        let index = self.rng.random_range(0..self.watchers.len());
        let mut watcher = self.watchers.swap_remove(index);
        self.requests_sent += 1;

        let mut cancel_responses = Vec::new();
        for stream in &mut watcher.streams {
            let is_active = stream.cancellation.is_none();
            let cancel = WatchRequest {
                request_union: Some(RequestUnion::CancelRequest(WatchCancelRequest {
                    watch_id: watcher.request.watch_id,
                })),
            };
            if is_active && stream.requests.send(cancel).await.is_ok() {
                loop {
                    let response = stream.next().await;
                    if response.canceled {
                        cancel_responses.push(response);
                        break;
                    }
                }
            }
        }

        if let [cairn, etcd] = &cancel_responses[..] {
            assert_eq!(cairn, etcd, "cancel of {:?}", watcher.request);
        }
        assert_ne!(
            cancel_responses.len(),
            1,
            "only one server confirmed the cancel"
        );
    }

    /// Waits until every watcher has caught up, and compares their events.
    async fn compare_watchers(&mut self) {
        let revision = self.sync_revision().await;
        for watcher in &mut self.watchers {
            // A watcher that starts in the future has nothing to compare yet.
            if watcher.request.start_revision > revision {
                continue;
            }
            for stream in &mut watcher.streams {
                let caught_up =
                    tokio::time::timeout(WATCH_TIMEOUT, stream.wait_for_progress(revision)).await;
                let request = &watcher.request;
                caught_up.unwrap_or_else(|_| panic!("no progress of {request:?}"));
            }

            let [cairn, etcd] = &mut watcher.streams;
            // etcd reads an event's previous value, at the revision before the event, only when it sends the event.
            // If that revision is compacted by then, only Cairn has the value, so drop it for the comparison.
            for (cairn_event, etcd_event) in cairn.events.iter_mut().zip(&etcd.events) {
                let event_revision = cairn_event.kv.as_ref().unwrap().mod_revision;
                if etcd_event.prev_kv.is_none() && event_revision - 1 < self.compact_revision {
                    cairn_event.prev_kv = None;
                }
            }

            let request = &watcher.request;
            assert_eq!(cairn.events, etcd.events, "events of {request:?}");
            assert_eq!(cairn.cancellation, etcd.cancellation, "end of {request:?}");
            cairn.events.clear();
            etcd.events.clear();
        }
    }

    /// Writes `SYNC_KEY` on both servers, and returns the revision of that write.
    async fn sync_revision(&mut self) -> i64 {
        let request = PutRequest {
            key: SYNC_KEY.into(),
            ..PutRequest::default()
        };
        let (cairn, etcd) = both!(self, kv.put(request));
        assert_same(&request, &cairn, &etcd);
        self.known_revision = cairn.unwrap().header.unwrap().revision;
        self.known_revision
    }

    async fn hash(&mut self) {
        let revision = self.random_revision();
        let request = HashKvRequest { revision };
        let (cairn, etcd) = both!(self, maintenance.hash_kv(request));
        assert_same(&request, &cairn, &etcd);
    }

    /// Compacts both servers at a random revision, and compares their hashes around that revision.
    async fn compact(&mut self) {
        self.compare_watchers().await;
        let request = CompactionRequest {
            revision: match self.rng.random_range(0..9) {
                0 => self.random_extreme_number(),
                1..3 => self.random_revision(),
                _ => self
                    .rng
                    .random_range(self.compact_revision.max(1)..=self.known_revision),
            },
            physical: true,
        };
        let (cairn, etcd) = both!(self, kv.compact(request));
        assert_same(&request, &cairn, &etcd);
        if cairn.is_ok() {
            self.compact_revision = request.revision;
        }

        for revision in [
            0,
            self.compact_revision,
            self.compact_revision - 1,
            self.known_revision,
        ] {
            let request = HashKvRequest { revision };
            let (cairn, etcd) = both!(self, maintenance.hash_kv(request));
            assert_same(&request, &cairn, &etcd);
        }
    }
}

/// Calls Check, Watch and List of a server's health service, and returns the responses as text.
async fn describe_health(server: &Server) -> String {
    let mut client = HealthClient::new(e2e::client::channel(server.url()));
    let mut results = Vec::new();
    // The empty name asks for the health of the whole server.
    for service in ["", "etcdserverpb.KV"] {
        let request = || HealthCheckRequest {
            service: service.to_owned(),
        };
        results.push(format!(
            "{:?}",
            without_metadata(client.check(request()).await)
        ));
        let mut changes = client.watch(request()).await.unwrap().into_inner();
        results.push(format!("{:?}", changes.message().await.unwrap()));
    }
    let all = without_metadata(client.list(HealthListRequest {}).await);
    results.push(format!("{all:?}"));
    results.join("\n")
}

#[tokio::test]
async fn health_service_matches_etcd() {
    let folder = tempfile::tempdir().unwrap();
    let mut cairn_and_etcd = Vec::new();
    for kind in [Kind::Cairn, Kind::Etcd] {
        let kind_folder = folder.path().join(format!("{kind:?}"));
        std::fs::create_dir(&kind_folder).unwrap();
        cairn_and_etcd.push(describe_health(&Server::start(kind, &kind_folder, &[])).await);
    }
    assert_eq!(cairn_and_etcd[0], cairn_and_etcd[1]);

    // With this feature gate, the member reports that it is not serving during a defragmentation.
    let gate = "--feature-gates=StopGRPCServiceOnDefrag=true".to_owned();
    let member = Member::new(Kind::Cairn, "m")
        .with_flags(vec![gate])
        .with_failpoints("defragBeforeCopy=sleep(\"3s\")");
    let mut server = member.launch(folder.path(), &[&member], "new");
    server.wait_ready();
    assert_eq!(describe_health(&server).await, cairn_and_etcd[0]);

    let mut maintenance = MaintenanceClient::new(e2e::client::channel(server.url()));
    let defragment_task = tokio::spawn(async move {
        maintenance.defragment(DefragmentRequest {}).await.unwrap();
    });
    e2e::client::eventually("the health status", async || {
        let output = describe_health(&server).await;
        if output.contains("NotServing") {
            Ok(())
        } else {
            Err(output)
        }
    })
    .await;

    // After the defragmentation, the member is serving again.
    defragment_task.await.unwrap();
    assert_eq!(describe_health(&server).await, cairn_and_etcd[0]);
}

/// Newer clients call methods that a server may lack, and act on the error.
#[tokio::test]
async fn unknown_methods_are_refused_like_etcd() {
    let servers = [
        ServerWithClients::start(Kind::Cairn).await,
        ServerWithClients::start(Kind::Etcd).await,
    ];
    for path in ["/etcdserverpb.KV/Nothing", "/etcdserverpb.Nothing/Range"] {
        let mut results = Vec::new();
        for clients in &servers {
            let mut client = Grpc::new(e2e::client::channel(clients.server.url()));
            client.ready().await.unwrap();
            let codec = ProstCodec::<RangeRequest, RangeResponse>::default();
            let request = tonic::Request::new(RangeRequest::default());
            let path = PathAndQuery::from_static(path);
            results.push(without_metadata(client.unary(request, path, codec).await));
        }
        assert_eq!(results[0], results[1], "{path}");
    }
}

/// Clients may compress their requests.
#[tokio::test]
async fn compressed_requests_match_etcd() {
    let mut results = Vec::new();
    for kind in [Kind::Cairn, Kind::Etcd] {
        let clients = ServerWithClients::start(kind).await;
        results.push(e2e::client::send_compressed_puts(clients.server.url()).await);
    }
    assert_eq!(results[0], results[1]);
}

/// Compares two range responses, without the parts in which the servers may differ.
fn assert_same_range(request: &RangeRequest, mut cairn: RangeResult, mut etcd: RangeResult) {
    if let (Ok(cairn), Ok(etcd)) = (&mut cairn, &etcd) {
        mask_range_leases(request, cairn, etcd);
    }
    for response in [&mut cairn, &mut etcd].into_iter().flatten() {
        normalize_sort_ties(request, response);
    }
    assert_same(request, &cairn, &etcd);
}

/// Clears the leases in Cairn's response to a keys-only range, because etcd 3.7.3 omits them.
/// `keys_only_range_returns_leases` compares the leases with etcd 3.6 instead.
fn mask_range_leases(request: &RangeRequest, cairn: &mut RangeResponse, etcd: &RangeResponse) {
    // To sort by value, etcd reads the whole rows, and then it returns the leases too.
    if !request.keys_only || request.sort_target() == SortTarget::Value {
        return;
    }
    let etcd_omits_leases = etcd.kvs.iter().all(|kv| kv.lease == 0);
    assert!(
        etcd_omits_leases,
        "etcd returns leases for keys-only ranges: remove this from the documented differences"
    );
    for kv in &mut cairn.kvs {
        kv.lease = 0;
    }
}

/// Applies `mask_range_leases` to every range in a transaction, including nested transactions.
fn mask_txn_leases(request: &TxnRequest, cairn: &mut TxnResponse, etcd: &TxnResponse) {
    let branch = if cairn.succeeded {
        &request.success
    } else {
        &request.failure
    };
    let responses = cairn.responses.iter_mut().zip(&etcd.responses);
    for (op, (cairn, etcd)) in branch.iter().zip(responses) {
        match (&op.request, &mut cairn.response, &etcd.response) {
            (
                Some(Request::RequestRange(request)),
                Some(Response::ResponseRange(cairn)),
                Some(Response::ResponseRange(etcd)),
            ) => mask_range_leases(request, cairn, etcd),
            (
                Some(Request::RequestTxn(request)),
                Some(Response::ResponseTxn(cairn)),
                Some(Response::ResponseTxn(etcd)),
            ) => mask_txn_leases(request, cairn, etcd),
            _ => {}
        }
    }
}

/// Cairn must return leases in a keys-only range, as etcd 3.6 does and etcd 3.7.3 does not. Vitess needs them: it
/// treats a key without a lease as a lock that is not held.
#[tokio::test]
async fn keys_only_range_returns_leases() {
    const LEASE: i64 = 77;
    let mut kvs_by_server = Vec::new();
    for kind in [Kind::Cairn, Kind::Etcd36] {
        let mut clients = ServerWithClients::start(kind).await;
        let grant = LeaseGrantRequest {
            id: LEASE,
            ttl: 5000,
        };
        clients.lease.lease_grant(grant).await.unwrap();
        // These puts create the revisions 2 to 5. The last one detaches k1 from its lease.
        for (key, lease, length) in [
            ("k1", LEASE, 1),
            ("k2", 0, 1),
            // Too long to be stored inline with its key.
            ("k3", LEASE, 3000),
            ("k1", 0, 2),
        ] {
            let put = PutRequest {
                key: key.into(),
                value: vec![b'v'; length].into(),
                lease,
                ..PutRequest::default()
            };
            clients.kv.put(put).await.unwrap();
        }

        let all_keys = RangeRequest {
            key: "k".into(),
            range_end: "l".into(),
            keys_only: true,
            ..RangeRequest::default()
        };
        let single_key = RangeRequest {
            key: "k3".into(),
            range_end: Bytes::new(),
            ..all_keys.clone()
        };
        // A revision at which the first key still had its lease.
        let past_revision = RangeRequest {
            revision: 4,
            ..all_keys.clone()
        };
        let newest_first = RangeRequest {
            sort_order: SortOrder::Descend.into(),
            sort_target: SortTarget::Mod.into(),
            ..all_keys.clone()
        };
        let txn = TxnRequest {
            success: vec![RequestOp {
                request: Some(Request::RequestRange(all_keys.clone())),
            }],
            ..TxnRequest::default()
        };

        let mut responses = Vec::new();
        for request in [all_keys, single_key, past_revision, newest_first] {
            responses.push(clients.kv.range(request).await.unwrap().into_inner().kvs);
        }
        let mut txn = clients.kv.txn(txn).await.unwrap().into_inner();
        match txn.responses.remove(0).response {
            Some(Response::ResponseRange(range)) => responses.push(range.kvs),
            other => panic!("{other:?}"),
        }
        kvs_by_server.push(responses);
    }

    let (cairn_kvs, etcd_kvs) = (&kvs_by_server[0], &kvs_by_server[1]);
    assert_eq!(cairn_kvs, etcd_kvs);
    let leases =
        |index: usize| -> Vec<i64> { cairn_kvs[index].iter().map(|kv| kv.lease).collect() };
    // Response 0 lists k1, k2 and k3 at the newest revision, and response 2 lists them at revision 4.
    assert_eq!(leases(0), [0, 0, LEASE]);
    assert_eq!(leases(2), [LEASE, 0, LEASE]);
    assert!(cairn_kvs.iter().flatten().all(|kv| kv.value.is_empty()));
}

/// Checks that a response is sorted, and removes the effect of ties: keys with an equal sort field have no fixed order.
fn normalize_sort_ties(request: &RangeRequest, response: &mut RangeResponse) {
    if request.sort_target == SortTarget::Key as i32 {
        return;
    }
    // The sort field is either a number or the value. The unused half of the pair is constant.
    let sort_field = |kv: &KeyValue| match request.sort_target() {
        SortTarget::Version => (kv.version, Bytes::new()),
        SortTarget::Create => (kv.create_revision, Bytes::new()),
        SortTarget::Mod => (kv.mod_revision, Bytes::new()),
        _ => (0, kv.value.clone()),
    };

    let is_sorted = match request.sort_order() {
        SortOrder::Descend => response
            .kvs
            .is_sorted_by(|a, b| sort_field(a) >= sort_field(b)),
        _ => response
            .kvs
            .is_sorted_by(|a, b| sort_field(a) <= sort_field(b)),
    };
    // Keys-only responses are exempt, because they may lack the field by which they are sorted.
    assert!(is_sorted || request.keys_only, "{request:?}: {response:?}");

    // With a limit, the servers may return different keys among the ties, so keep only the sort field. `version`
    // holds it if it is any of the numbers.
    if response.more {
        for kv in &mut response.kvs {
            let (number, value) = sort_field(kv);
            *kv = KeyValue {
                version: number,
                value,
                ..KeyValue::default()
            };
        }
    } else {
        response.kvs.sort_by(|a, b| a.key.cmp(&b.key));
    }
}

/// Applies `normalize_sort_ties` to every range in a transaction, including nested transactions.
fn normalize_txn_sort_ties(request: &TxnRequest, response: &mut TxnResponse) {
    let branch = if response.succeeded {
        &request.success
    } else {
        &request.failure
    };
    for (op, op_response) in branch.iter().zip(&mut response.responses) {
        match (&op.request, &mut op_response.response) {
            (Some(Request::RequestRange(request)), Some(Response::ResponseRange(response))) => {
                normalize_sort_ties(request, response);
            }
            (Some(Request::RequestTxn(request)), Some(Response::ResponseTxn(response))) => {
                normalize_txn_sort_ties(request, response);
            }
            _ => {}
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn random_requests_match_etcd() {
    let requests = setting("CAIRN_REQUESTS", REQUESTS as u64) as usize;
    let seed = setting("CAIRN_SEED", 1);
    println!("CAIRN_SEED={seed} CAIRN_REQUESTS={requests}");

    let mut pair = Pair {
        cairn: ServerWithClients::start(Kind::Cairn).await,
        etcd: ServerWithClients::start(Kind::Etcd).await,
        rng: StdRng::seed_from_u64(seed),
        known_revision: 1,
        compact_revision: -1,
        watchers: Vec::new(),
        requests_sent: 0,
    };

    while pair.requests_sent < requests {
        for _ in 0..REQUESTS_PER_ROUND {
            pair.step().await;
        }
        pair.compare_watchers().await;
        if pair.rng.random_bool(0.3) {
            pair.compact().await;
        }
    }
    println!("{} requests to each, no difference", pair.requests_sent);
}
