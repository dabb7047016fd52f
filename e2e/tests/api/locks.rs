//! The lock and election services, compared with real etcd. Both servers run one scenario, and every key, header, error
//! and revision must be equal.

use std::{
    fmt::Debug,
    time::{Duration, Instant},
};

use bytes::Bytes;
use e2e::{Kind, Server, process};
use http_body_util::{BodyExt, Full};
use hyper_util::{client::legacy::Client, rt::TokioExecutor};
use prost::Message;
use proto::{
    authpb::Permission,
    etcdserverpb::{
        AuthEnableRequest, AuthRoleAddRequest, AuthRoleGrantPermissionRequest, AuthUserAddRequest,
        AuthUserGrantRoleRequest, AuthenticateRequest, CompactionRequest, LeaseGrantRequest,
        LeaseRevokeRequest, LeaseTimeToLiveRequest, RangeRequest, ResponseHeader,
        auth_client::AuthClient, kv_client::KvClient, lease_client::LeaseClient,
    },
    mvccpb::KeyValue,
    v3electionpb::{
        CampaignRequest, LeaderKey, LeaderRequest, LeaderResponse, ProclaimRequest, ResignRequest,
        election_client::ElectionClient,
    },
    v3lockpb::{LockRequest, UnlockRequest, lock_client::LockClient},
};
use tokio::sync::mpsc;
use tonic::{Request, Response, Status, transport::Channel};

/// Response timeout, long enough for a busy machine.
const LIMIT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Lease IDs of the scenarios. A lock's key ends with its lease in hex: `n/11`.
const LEASES: [i64; 4] = [0x11, 0x12, 0x13, 0x14];
/// A lease that is never granted.
const MISSING_LEASE: i64 = 0x99;

/// One server with its clients and its transcript.
struct Session {
    lock: LockClient<Channel>,
    election: ElectionClient<Channel>,
    kv: KvClient<Channel>,
    lease: LeaseClient<Channel>,
    auth: AuthClient<Channel>,
    token: Option<String>,
    transcript: Vec<String>,
    server: Server,
    _folder: tempfile::TempDir,
}

impl Session {
    async fn start(kind: Kind, extra_flags: &[&str]) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let flags = ["--unsafe-no-fsync=true", "--bcrypt-cost=4"];
        let server = Server::start(kind, folder.path(), &[&flags[..], extra_flags].concat());
        let channel = connect(&server).await;
        Self {
            lock: LockClient::new(channel.clone()),
            election: ElectionClient::new(channel.clone()),
            kv: KvClient::new(channel.clone()),
            lease: LeaseClient::new(channel.clone()),
            auth: AuthClient::new(channel),
            token: None,
            transcript: Vec::new(),
            server,
            _folder: folder,
        }
    }

    /// Records a response, without what differs from run to run.
    fn record<T: Debug>(&mut self, what: &str, result: &Result<T, Status>) {
        let text = match result {
            Ok(result) => format!("{result:?}"),
            Err(status) => format!("{:?}: {}", status.code(), status.message()),
        };
        self.transcript.push(format!("{what}: {text}"));
    }

    fn request<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        if let Some(token) = &self.token {
            let token = token.parse().unwrap();
            request.metadata_mut().insert("token", token);
        }
        request
    }

    async fn grant(&mut self, id: i64) {
        let request = self.request(LeaseGrantRequest { ttl: 600, id });
        self.lease.lease_grant(request).await.unwrap();
    }

    async fn revoke(&mut self, id: i64) {
        let request = self.request(LeaseRevokeRequest { id });
        self.lease.lease_revoke(request).await.unwrap();
    }

    /// All keys that begin with a prefix.
    async fn keys(&mut self, prefix: &str) -> Vec<KeyValue> {
        let mut end = prefix.as_bytes().to_vec();
        *end.last_mut().unwrap() += 1;
        let request = self.request(RangeRequest {
            key: prefix.to_owned().into(),
            range_end: end.into(),
            ..RangeRequest::default()
        });
        self.kv.range(request).await.unwrap().into_inner().kvs
    }

    /// Waits until `count` keys have a prefix.
    async fn wait_keys(&mut self, prefix: &str, count: usize) {
        let began = Instant::now();
        loop {
            let keys = self.keys(prefix).await;
            if keys.len() == count {
                return;
            }
            assert!(began.elapsed() < LIMIT, "{prefix}: {keys:?}, not {count}");
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    async fn lock(&mut self, name: &'static str, lease: i64) {
        let request = self.request(lock_request(name, lease));
        let locked = await_response(self.lock.lock(request)).await;
        let locked = locked.map(|response| (stable_header(response.header), response.key));
        self.record(&format!("lock {name} with {lease:x}"), &locked);
    }

    async fn unlock(&mut self, key: &'static str) {
        let key = Bytes::from_static(key.as_bytes());
        let request = self.request(UnlockRequest { key: key.clone() });
        let unlocked = await_response(self.lock.unlock(request)).await;
        self.record(
            &format!("unlock {key:?}"),
            &unlocked.map(|response| stable_header(response.header)),
        );
    }

    async fn campaign(&mut self, name: &'static str, lease: i64, value: Bytes) -> LeaderKey {
        let request = self.request(campaign_request(name, lease, value.clone()));
        let elected = await_response(self.election.campaign(request)).await;
        let leader = elected
            .as_ref()
            .ok()
            .and_then(|response| response.leader.clone());
        let shown = value.slice(..value.len().min(10));
        let elected = elected.map(|response| (stable_header(response.header), response.leader));
        self.record(
            &format!("campaign {name} with {lease:x} {shown:?}"),
            &elected,
        );
        leader.unwrap_or_default()
    }

    async fn proclaim(&mut self, leader: Option<LeaderKey>, value: &'static str) {
        let request = self.request(ProclaimRequest {
            leader: leader.clone(),
            value: value.into(),
        });
        let result = await_response(self.election.proclaim(request))
            .await
            .map(|response| stable_header(response.header));
        self.record(&format!("proclaim {value} as {leader:?}"), &result);
    }

    async fn resign(&mut self, leader: Option<LeaderKey>) {
        let request = self.request(ResignRequest {
            leader: leader.clone(),
        });
        let result = await_response(self.election.resign(request))
            .await
            .map(|response| stable_header(response.header));
        self.record(&format!("resign as {leader:?}"), &result);
    }

    async fn leader(&mut self, name: &'static str) {
        let request = self.request(LeaderRequest { name: name.into() });
        let leader = await_response(self.election.leader(request))
            .await
            .map(|response| (stable_header(response.header), response.kv));
        self.record(&format!("leader of {name}"), &leader);
    }

    /// Records the next leader that an observer receives.
    async fn record_observed(&mut self, observer: &mut Observer) {
        let next = tokio::time::timeout(LIMIT, observer.recv())
            .await
            .expect("no leader in time")
            .expect("the stream ended")
            .map(|next| (stable_header(next.header), next.kv));
        self.record("observed", &next);
    }

    /// etcd does not respond to an observer until there is a leader, so the call runs in a separate task.
    fn observe(&mut self, name: &'static str) -> Observer {
        let request = self.request(LeaderRequest { name: name.into() });
        let mut client = self.election.clone();
        let (sender, observer) = mpsc::channel(16);
        tokio::spawn(async move {
            let mut stream = match client.observe(request).await {
                Ok(stream) => stream.into_inner(),
                Err(status) => return drop(sender.send(Err(status)).await),
            };
            while let Some(next) = stream.message().await.transpose() {
                if sender.send(next).await.is_err() {
                    return;
                }
            }
        });
        observer
    }
}

/// The responses that an observer receives.
type Observer = mpsc::Receiver<Result<LeaderResponse, Status>>;

async fn connect(server: &Server) -> Channel {
    let channel = Channel::from_shared(server.url().to_owned()).unwrap();
    channel.connect().await.unwrap()
}

/// The header fields that are equal in two runs.
fn stable_header(header: Option<ResponseHeader>) -> (u64, u64, i64) {
    let header = header.expect("every answer has a header");
    assert!(header.raft_term > 0, "{header:?}");
    (header.cluster_id, header.member_id, header.revision)
}

async fn await_response<T>(
    call: impl Future<Output = Result<Response<T>, Status>>,
) -> Result<T, Status> {
    let result = tokio::time::timeout(LIMIT, call).await;
    result.expect("no answer in time").map(Response::into_inner)
}

fn lock_request(name: &'static str, lease: i64) -> LockRequest {
    let name = name.into();
    LockRequest { name, lease }
}

fn campaign_request(name: &'static str, lease: i64, value: Bytes) -> CampaignRequest {
    let name = name.into();
    CampaignRequest { name, lease, value }
}

/// A pending call. Dropping it simulates a client that disconnects.
struct PendingCall<T>(tokio::task::JoinHandle<Result<Response<T>, Status>>);

impl<T: Send + 'static> PendingCall<T> {
    fn new(call: impl Future<Output = Result<Response<T>, Status>> + Send + 'static) -> Self {
        Self(tokio::spawn(call))
    }

    async fn finish(mut self) -> Result<T, Status> {
        let ended = tokio::time::timeout(LIMIT, &mut self.0)
            .await
            .expect("no answer in time")
            .unwrap();
        ended.map(Response::into_inner)
    }
}

impl<T> Drop for PendingCall<T> {
    fn drop(&mut self) {
        self.0.abort();
    }
}

impl Session {
    /// A lock that has to wait behind `waiters_before` others.
    async fn start_waiting_lock(
        &mut self,
        name: &'static str,
        lease: i64,
        waiters_before: usize,
    ) -> PendingCall<proto::v3lockpb::LockResponse> {
        let mut client = self.lock.clone();
        let request = self.request(lock_request(name, lease));
        let waiting = PendingCall::new(async move { client.lock(request).await });
        self.wait_keys(&format!("{name}/"), waiters_before + 1)
            .await;
        waiting
    }

    async fn record_lock(
        &mut self,
        what: &str,
        waiting: PendingCall<proto::v3lockpb::LockResponse>,
    ) {
        let locked = waiting.finish().await;
        self.record(
            what,
            &locked.map(|response| (stable_header(response.header), response.key)),
        );
    }

    async fn start_waiting_campaign(
        &mut self,
        name: &'static str,
        lease: i64,
        waiters_before: usize,
    ) -> PendingCall<proto::v3electionpb::CampaignResponse> {
        let mut client = self.election.clone();
        let request = self.request(campaign_request(name, lease, Bytes::from_static(b"later")));
        let waiting = PendingCall::new(async move { client.campaign(request).await });
        self.wait_keys(&format!("{name}/"), waiters_before + 1)
            .await;
        waiting
    }

    async fn record_election(
        &mut self,
        what: &str,
        waiting: PendingCall<proto::v3electionpb::CampaignResponse>,
    ) -> LeaderKey {
        let elected = waiting.finish().await;
        let leader = elected
            .as_ref()
            .ok()
            .and_then(|response| response.leader.clone());
        self.record(
            what,
            &elected.map(|response| (stable_header(response.header), response.leader)),
        );
        leader.unwrap_or_default()
    }
}

/// Runs a scenario on both servers, and compares the transcripts.
async fn compare(extra_flags: &[&str], scenario: impl AsyncFn(&mut Session)) {
    let mut transcripts = Vec::new();
    for kind in [Kind::Etcd, Kind::Cairn] {
        let mut session = Session::start(kind, extra_flags).await;
        scenario(&mut session).await;
        transcripts.push(std::mem::take(&mut session.transcript));
    }
    let etcd = &transcripts[0];
    let cairn = &transcripts[1];
    assert!(!etcd.is_empty());
    for (etcd, cairn) in etcd.iter().zip(cairn) {
        assert_eq!(cairn, etcd, "{transcripts:#?}");
    }
    assert_eq!(etcd.len(), cairn.len());
}

#[tokio::test(flavor = "multi_thread")]
async fn locks_are_acquired_and_released_in_turn() {
    compare(&[], async |session| {
        for lease in LEASES {
            session.grant(lease).await;
        }

        session.lock("n", MISSING_LEASE).await;
        session.lock("n", -1).await;
        session.lock("n", LEASES[0]).await;
        // This lease already holds the lock.
        session.lock("n", LEASES[0]).await;
        session.lock("", LEASES[0]).await;
        session.lock("n/n", LEASES[0]).await;

        let second = session.start_waiting_lock("n", LEASES[1], 2).await;
        let third = session.start_waiting_lock("n", LEASES[2], 3).await;
        session.unlock("n/n/11").await;
        session.unlock("n/11").await;
        session.record_lock("second", second).await;

        // The owner's lease ends.
        session.revoke(LEASES[1]).await;
        session.record_lock("third", third).await;

        // The waiter's lease ends, and then its turn comes.
        session.grant(LEASES[1]).await;
        let fourth = session.start_waiting_lock("n", LEASES[1], 1).await;
        session.revoke(LEASES[1]).await;
        session.unlock("n/13").await;
        session.record_lock("fourth", fourth).await;

        // Unlocking a lock that is not held succeeds. Unlocking an empty key fails.
        session.unlock("n/13").await;
        session.unlock("nothing").await;
        session.unlock("").await;
        let keys = session.keys("n/").await;
        session.record("keys", &Ok(keys));
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn disconnected_waiter_loses_its_turn() {
    compare(&[], async |session| {
        for lease in LEASES {
            session.grant(lease).await;
        }

        session.lock("n", LEASES[0]).await;
        let disconnected = session.start_waiting_lock("n", LEASES[1], 1).await;
        let remaining = session.start_waiting_lock("n", LEASES[2], 2).await;
        drop(disconnected);
        session.wait_keys("n/", 2).await;
        session.unlock("n/11").await;
        session.record_lock("the remaining waiter", remaining).await;

        session.campaign("e", LEASES[0], "v".into()).await;
        let disconnected = session.start_waiting_campaign("e", LEASES[1], 1).await;
        drop(disconnected);
        session.wait_keys("e/", 1).await;
        session.leader("e").await;

        // A held lock survives the client's disconnect, because its lease keeps it.
        let keys = session.keys("n/").await;
        session.record("keys", &Ok(keys));
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn leaders_are_elected_in_turn() {
    compare(&[], async |session| {
        for lease in LEASES {
            session.grant(lease).await;
        }

        // Without a leader.
        session.leader("e").await;
        session.proclaim(None, "v").await;
        session.resign(None).await;
        session.campaign("e", MISSING_LEASE, "v".into()).await;

        let leader = session.campaign("e", LEASES[0], "v".into()).await;
        session.campaign("e", LEASES[0], "v".into()).await;
        session.campaign("e", LEASES[0], "other".into()).await;
        session.leader("e").await;
        session.proclaim(Some(leader.clone()), "third").await;

        // With leader keys that are not valid.
        let wrong = LeaderKey {
            rev: leader.rev + 1,
            ..leader.clone()
        };
        session.proclaim(Some(wrong.clone()), "fourth").await;
        session.resign(Some(wrong)).await;
        let unknown = LeaderKey {
            lease: MISSING_LEASE,
            ..leader.clone()
        };
        session.proclaim(Some(unknown), "fifth").await;
        session.proclaim(Some(LeaderKey::default()), "sixth").await;
        session.resign(Some(LeaderKey::default())).await;
        session.leader("e").await;

        // Leadership passes to the waiters in order.
        let second = session.start_waiting_campaign("e", LEASES[1], 1).await;
        let third = session.start_waiting_campaign("e", LEASES[2], 2).await;
        session.resign(Some(leader.clone())).await;
        let leader = session.record_election("second", second).await;
        session.leader("e").await;
        session.revoke(LEASES[1]).await;
        session.proclaim(Some(leader), "too late").await;
        session.record_election("third", third).await;

        // The server does not check whether a waiter's lease has ended.
        let fourth = session.start_waiting_campaign("e", LEASES[3], 1).await;
        session.revoke(LEASES[3]).await;
        session.revoke(LEASES[2]).await;
        session.record_election("fourth", fourth).await;
        session.leader("e").await;

        // Values above the size limits.
        session
            .campaign("big", LEASES[0], vec![0; 1 << 21].into())
            .await;
        session
            .campaign("big", LEASES[0], vec![0; 1_800_000].into())
            .await;
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn observers_see_every_leader_and_value() {
    compare(&[], async |session| {
        for lease in LEASES {
            session.grant(lease).await;
        }

        let mut early = session.observe("e");
        let leader = session.campaign("e", LEASES[0], "v".into()).await;
        session.record_observed(&mut early).await;
        let mut late = session.observe("e");
        session.record_observed(&mut late).await;

        session.proclaim(Some(leader.clone()), "second").await;
        session.record_observed(&mut early).await;
        session.record_observed(&mut late).await;

        let next = session.start_waiting_campaign("e", LEASES[1], 1).await;
        session.resign(Some(leader)).await;
        let next = session.record_election("next", next).await;
        session.record_observed(&mut early).await;
        session.record_observed(&mut late).await;

        session.resign(Some(next)).await;
        // There is no leader for a while.
        session.campaign("e", LEASES[2], "third".into()).await;
        session.record_observed(&mut early).await;
        session.record_observed(&mut late).await;
        session.campaign("e", LEASES[2], "fourth".into()).await;
        session.record_observed(&mut early).await;

        let compacted = session.request(CompactionRequest {
            revision: 5,
            physical: true,
        });
        session.kv.compact(compacted).await.unwrap();
        session.record_observed(&mut late).await;
        session.leader("e").await;
    })
    .await;
}

/// Each server chooses its own lease IDs, so only their properties are compared.
#[tokio::test(flavor = "multi_thread")]
async fn call_without_lease_gets_60_second_lease() {
    for kind in [Kind::Etcd, Kind::Cairn] {
        let mut session = Session::start(kind, &[]).await;
        let locked = await_response(session.lock.lock(lock_request("n", 0)))
            .await
            .unwrap();
        let key = std::str::from_utf8(&locked.key).unwrap();
        let id = i64::from_str_radix(key.strip_prefix("n/").unwrap(), 16).unwrap();

        let campaign = campaign_request("e", 0, "v".into());
        let elected = await_response(session.election.campaign(campaign))
            .await
            .unwrap();
        let leader = elected.leader.unwrap();
        assert_eq!(leader.key, format!("e/{:x}", leader.lease), "{kind:?}");
        assert_ne!(leader.lease, id);

        for id in [id, leader.lease] {
            let request = LeaseTimeToLiveRequest { id, keys: true };
            let lease = await_response(session.lease.lease_time_to_live(request))
                .await
                .unwrap();
            assert_eq!(lease.granted_ttl, 60, "{kind:?}");
            assert_eq!(lease.keys.len(), 1, "{kind:?}");
        }

        // A proclamation without a lease grants one, and attaches the key to it.
        let anonymous = LeaderKey {
            lease: 0,
            ..leader.clone()
        };
        session.proclaim(Some(anonymous), "w").await;
        let keys = session.keys("e/").await;
        assert_eq!(keys[0].value, "w", "{kind:?}");
        assert!(![0, leader.lease].contains(&keys[0].lease), "{kind:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn max_txn_ops_applies_to_locks() {
    compare(&["--max-txn-ops=1"], async |session| {
        session.grant(LEASES[0]).await;
        session.lock("n", LEASES[0]).await;
        session.campaign("e", LEASES[0], "v".into()).await;
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn locks_use_permissions_of_caller() {
    compare(&[], async |session| {
        for lease in LEASES {
            session.grant(lease).await;
        }
        enable_auth(session).await;

        // Without a token, then with an invalid one.
        session.lock("n", LEASES[0]).await;
        session.campaign("n", LEASES[0], "v".into()).await;
        session.leader("n").await;
        session.token = Some("nosuch.1".to_owned());
        session.lock("n", LEASES[0]).await;
        session.leader("n").await;

        // ann has access only below `n/`.
        session.token = Some(token(session, "ann").await);
        session.lock("n", LEASES[0]).await;
        session.lock("other", LEASES[1]).await;
        session.campaign("other", LEASES[1], "v".into()).await;
        session.leader("other").await;
        session.unlock("other/11").await;
        let second = session.start_waiting_lock("n", LEASES[1], 1).await;
        session.unlock("n/11").await;
        session.record_lock("second", second).await;
        session.unlock("n/12").await;

        let leader = session.campaign("n", LEASES[2], "v".into()).await;
        let mut observer = session.observe("n");
        session.record_observed(&mut observer).await;
        session.proclaim(Some(leader.clone()), "w").await;
        session.record_observed(&mut observer).await;
        session.token = None;
        session.resign(Some(leader)).await;
    })
    .await;
}

/// Creates root, and ann with full access below `n/`.
async fn enable_auth(session: &mut Session) {
    let auth = &mut session.auth;
    for role in ["root", "r"] {
        let name = role.to_owned();
        auth.role_add(AuthRoleAddRequest { name }).await.unwrap();
    }

    let permission = AuthRoleGrantPermissionRequest {
        name: "r".to_owned(),
        perm: Some(Permission {
            perm_type: proto::authpb::permission::Type::Readwrite as i32,
            key: "n/".into(),
            range_end: "n0".into(),
        }),
    };
    auth.role_grant_permission(permission).await.unwrap();

    for (user, role) in [("root", "root"), ("ann", "r")] {
        let added = AuthUserAddRequest {
            name: user.to_owned(),
            password: "p".to_owned(),
            ..AuthUserAddRequest::default()
        };
        auth.user_add(added).await.unwrap();
        let granted = AuthUserGrantRoleRequest {
            user: user.to_owned(),
            role: role.to_owned(),
        };
        auth.user_grant_role(granted).await.unwrap();
    }
    auth.auth_enable(AuthEnableRequest {}).await.unwrap();
}

async fn token(session: &mut Session, user: &str) -> String {
    let request = AuthenticateRequest {
        name: user.to_owned(),
        password: "p".to_owned(),
    };
    let response = session.auth.authenticate(request).await.unwrap();
    response.into_inner().token
}

/// etcd has metrics for these services only after their first use.
#[tokio::test(flavor = "multi_thread")]
async fn lock_metrics_appear_after_first_use() {
    let mut found = Vec::new();
    for kind in [Kind::Etcd, Kind::Cairn] {
        let mut session = Session::start(kind, &[]).await;
        let port: u16 = session
            .server
            .url()
            .rsplit(':')
            .next()
            .unwrap()
            .parse()
            .unwrap();
        let lines = || {
            let (_, text) = process::page(port, "/metrics").unwrap();
            let is_relevant = |line: &&str| {
                let call_metrics = ["grpc_server_started_total", "grpc_server_handled_total"];
                let is_lock_service = line.contains("v3lockpb") || line.contains("v3electionpb");
                is_lock_service && call_metrics.iter().any(|name| line.starts_with(name))
            };
            let mut lines: Vec<_> = text
                .lines()
                .filter(is_relevant)
                .map(str::to_owned)
                .collect();
            lines.sort();
            lines
        };

        assert_eq!(lines(), Vec::<String>::new(), "{kind:?}");
        session.grant(LEASES[0]).await;
        session.lock("n", LEASES[0]).await;
        session.lock("n", MISSING_LEASE).await;
        session.leader("e").await;
        found.push(lines());
    }
    assert_eq!(found[1], found[0]);
}

/// The status code and message, if any, that a client receives when it only sends a deadline and lets it pass.
async fn call_until_deadline(server: &Server) -> Option<(String, String)> {
    let client = Client::builder(TokioExecutor::new())
        .http2_only(true)
        .build_http::<Full<Bytes>>();
    let request = lock_request("n", 0).encode_to_vec();
    let mut body = vec![0];
    body.extend((request.len() as u32).to_be_bytes());
    body.extend(request);

    let request = http::Request::post(format!("{}/v3lockpb.Lock/Lock", server.url()))
        .header("content-type", "application/grpc")
        .header("te", "trailers")
        .header("grpc-timeout", "500m")
        .body(Full::new(body.into()))
        .unwrap();

    let response = tokio::time::timeout(LIMIT, client.request(request)).await;
    let (head, body) = response.expect("no answer in time").ok()?.into_parts();
    let trailers = body.collect().await.unwrap().trailers().cloned();
    let header = |name: &str| {
        let trailer = trailers.iter().find_map(|trailers| trailers.get(name));
        let value = trailer.or(head.headers.get(name)).unwrap();
        value.to_str().unwrap().replace("%20", " ")
    };
    Some((header("grpc-status"), header("grpc-message")))
}

#[tokio::test(flavor = "multi_thread")]
async fn waiting_lock_ends_at_deadline() {
    for kind in [Kind::Etcd, Kind::Cairn] {
        let mut session = Session::start(kind, &[]).await;
        session.grant(LEASES[0]).await;
        session.lock("n", LEASES[0]).await;
        let status = call_until_deadline(&session.server).await;
        // etcd may close the stream at the same moment instead, as its clients do.
        let is_closed = kind == Kind::Etcd && status.is_none();
        let expected = ("4".to_owned(), "context deadline exceeded".to_owned());
        assert!(
            is_closed || status == Some(expected),
            "{kind:?}: {status:?}"
        );
    }
}
