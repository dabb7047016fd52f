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
/// Lease IDs that the story chooses.
const LEASES: [i64; 4] = [0x11, 0x12, 0x13, 0x14];

/// One server with its clients and its transcript.
struct Side {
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

impl Side {
    async fn start(kind: Kind, more: &[&str]) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let flags = ["--unsafe-no-fsync=true", "--bcrypt-cost=4"];
        let server = Server::start(kind, folder.path(), &[&flags[..], more].concat());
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
    fn record<T: Debug>(&mut self, what: &str, answer: &Result<T, Status>) {
        let text = match answer {
            Ok(answer) => format!("{answer:?}"),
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
        let locked = answer(self.lock.lock(request)).await;
        let locked = locked.map(|r| (seen(r.header), r.key));
        self.record(&format!("lock {name} with {lease:x}"), &locked);
    }

    async fn unlock(&mut self, key: &'static str) {
        let key = Bytes::from_static(key.as_bytes());
        let request = self.request(UnlockRequest { key: key.clone() });
        let unlocked = answer(self.lock.unlock(request)).await;
        self.record(
            &format!("unlock {key:?}"),
            &unlocked.map(|r| seen(r.header)),
        );
    }

    async fn campaign(&mut self, name: &'static str, lease: i64, value: Bytes) -> LeaderKey {
        let request = self.request(campaign_request(name, lease, value.clone()));
        let elected = answer(self.election.campaign(request)).await;
        let leader = elected.as_ref().ok().and_then(|r| r.leader.clone());
        let shown = value.slice(..value.len().min(10));
        let elected = elected.map(|r| (seen(r.header), r.leader));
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
        let done = answer(self.election.proclaim(request)).await;
        let done = done.map(|r| seen(r.header));
        self.record(&format!("proclaim {value} as {leader:?}"), &done);
    }

    async fn resign(&mut self, leader: Option<LeaderKey>) {
        let request = self.request(ResignRequest {
            leader: leader.clone(),
        });
        let done = answer(self.election.resign(request)).await;
        let done = done.map(|r| seen(r.header));
        self.record(&format!("resign as {leader:?}"), &done);
    }

    async fn leader(&mut self, name: &'static str) {
        let request = self.request(LeaderRequest { name: name.into() });
        let leader = answer(self.election.leader(request)).await;
        let leader = leader.map(|r| (seen(r.header), r.kv));
        self.record(&format!("leader of {name}"), &leader);
    }

    /// Records the next leader that an observer receives.
    async fn observed(&mut self, observer: &mut Observer) {
        let next = tokio::time::timeout(LIMIT, observer.recv()).await;
        let next = next.expect("no leader in time").expect("it goes on");
        let next = next.map(|next| (seen(next.header), next.kv));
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
fn seen(header: Option<ResponseHeader>) -> (u64, u64, i64) {
    let header = header.expect("every answer has a header");
    assert!(header.raft_term > 0, "{header:?}");
    (header.cluster_id, header.member_id, header.revision)
}

async fn answer<T>(call: impl Future<Output = Result<Response<T>, Status>>) -> Result<T, Status> {
    let answer = tokio::time::timeout(LIMIT, call).await;
    answer.expect("no answer in time").map(Response::into_inner)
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
struct Waiting<T>(tokio::task::JoinHandle<Result<Response<T>, Status>>);

impl<T: Send + 'static> Waiting<T> {
    fn new(call: impl Future<Output = Result<Response<T>, Status>> + Send + 'static) -> Self {
        Self(tokio::spawn(call))
    }

    async fn answered(mut self) -> Result<T, Status> {
        let ended = tokio::time::timeout(LIMIT, &mut self.0).await;
        let ended = ended.expect("no answer in time").unwrap();
        ended.map(Response::into_inner)
    }
}

impl<T> Drop for Waiting<T> {
    fn drop(&mut self) {
        self.0.abort();
    }
}

impl Side {
    /// A lock that has to wait behind `ahead` others.
    async fn waiting_lock(
        &mut self,
        name: &'static str,
        lease: i64,
        ahead: usize,
    ) -> Waiting<proto::v3lockpb::LockResponse> {
        let mut client = self.lock.clone();
        let request = self.request(lock_request(name, lease));
        let waiting = Waiting::new(async move { client.lock(request).await });
        self.wait_keys(&format!("{name}/"), ahead + 1).await;
        waiting
    }

    async fn locked_at_last(
        &mut self,
        what: &str,
        waiting: Waiting<proto::v3lockpb::LockResponse>,
    ) {
        let locked = waiting.answered().await;
        self.record(what, &locked.map(|r| (seen(r.header), r.key)));
    }

    async fn waiting_campaign(
        &mut self,
        name: &'static str,
        lease: i64,
        ahead: usize,
    ) -> Waiting<proto::v3electionpb::CampaignResponse> {
        let mut client = self.election.clone();
        let request = self.request(campaign_request(name, lease, Bytes::from_static(b"later")));
        let waiting = Waiting::new(async move { client.campaign(request).await });
        self.wait_keys(&format!("{name}/"), ahead + 1).await;
        waiting
    }

    async fn elected_at_last(
        &mut self,
        what: &str,
        waiting: Waiting<proto::v3electionpb::CampaignResponse>,
    ) -> LeaderKey {
        let elected = waiting.answered().await;
        let leader = elected.as_ref().ok().and_then(|r| r.leader.clone());
        self.record(what, &elected.map(|r| (seen(r.header), r.leader)));
        leader.unwrap_or_default()
    }
}

/// Runs a scenario on both servers, and compares the transcripts.
async fn compare(more: &[&str], story: impl AsyncFn(&mut Side)) {
    let mut transcripts = Vec::new();
    for kind in [Kind::Etcd, Kind::Cairn] {
        let mut side = Side::start(kind, more).await;
        story(&mut side).await;
        transcripts.push(std::mem::take(&mut side.transcript));
    }
    let (etcd, cairn) = (&transcripts[0], &transcripts[1]);
    assert!(!etcd.is_empty());
    for (etcd, cairn) in etcd.iter().zip(cairn) {
        assert_eq!(cairn, etcd, "{transcripts:#?}");
    }
    assert_eq!(etcd.len(), cairn.len());
}

#[tokio::test(flavor = "multi_thread")]
async fn locks_are_acquired_and_released_in_turn() {
    compare(&[], async |side| {
        for lease in LEASES {
            side.grant(lease).await;
        }
        side.lock("n", 0x99).await;
        side.lock("n", -1).await;
        side.lock("n", LEASES[0]).await;
        // This lease already holds the lock.
        side.lock("n", LEASES[0]).await;
        side.lock("", LEASES[0]).await;
        side.lock("n/n", LEASES[0]).await;
        let second = side.waiting_lock("n", LEASES[1], 2).await;
        let third = side.waiting_lock("n", LEASES[2], 3).await;
        side.unlock("n/n/11").await;
        side.unlock("n/11").await;
        side.locked_at_last("second", second).await;
        // The owner's lease ends.
        side.revoke(LEASES[1]).await;
        side.locked_at_last("third", third).await;
        // The waiter's lease ends, and then its turn comes.
        side.grant(LEASES[1]).await;
        let fourth = side.waiting_lock("n", LEASES[1], 1).await;
        side.revoke(LEASES[1]).await;
        side.unlock("n/13").await;
        side.locked_at_last("fourth", fourth).await;
        // Unlocking a lock that is not held succeeds. Unlocking an empty key fails.
        side.unlock("n/13").await;
        side.unlock("nothing").await;
        side.unlock("").await;
        let keys = side.keys("n/").await;
        side.record("keys", &Ok(keys));
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_that_goes_away_loses_its_turn() {
    compare(&[], async |side| {
        for lease in LEASES {
            side.grant(lease).await;
        }
        side.lock("n", LEASES[0]).await;
        let gone = side.waiting_lock("n", LEASES[1], 1).await;
        let stays = side.waiting_lock("n", LEASES[2], 2).await;
        drop(gone);
        side.wait_keys("n/", 2).await;
        side.unlock("n/11").await;
        side.locked_at_last("the remaining waiter", stays).await;
        side.campaign("e", LEASES[0], "v".into()).await;
        let gone = side.waiting_campaign("e", LEASES[1], 1).await;
        drop(gone);
        side.wait_keys("e/", 1).await;
        side.leader("e").await;
        // A held lock survives the client's disconnect, because its lease keeps it.
        let keys = side.keys("n/").await;
        side.record("keys", &Ok(keys));
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn leaders_are_elected_in_turn() {
    compare(&[], async |side| {
        for lease in LEASES {
            side.grant(lease).await;
        }
        side.leader("e").await;
        side.proclaim(None, "v").await;
        side.resign(None).await;
        side.campaign("e", 0x99, "v".into()).await;
        let leader = side.campaign("e", LEASES[0], "v".into()).await;
        side.campaign("e", LEASES[0], "v".into()).await;
        side.campaign("e", LEASES[0], "other".into()).await;
        side.leader("e").await;
        side.proclaim(Some(leader.clone()), "third").await;
        let wrong = LeaderKey {
            rev: leader.rev + 1,
            ..leader.clone()
        };
        side.proclaim(Some(wrong.clone()), "fourth").await;
        side.resign(Some(wrong)).await;
        let unknown = LeaderKey {
            lease: 0x99,
            ..leader.clone()
        };
        side.proclaim(Some(unknown), "fifth").await;
        side.proclaim(Some(LeaderKey::default()), "sixth").await;
        side.resign(Some(LeaderKey::default())).await;
        side.leader("e").await;
        let second = side.waiting_campaign("e", LEASES[1], 1).await;
        let third = side.waiting_campaign("e", LEASES[2], 2).await;
        side.resign(Some(leader.clone())).await;
        let leader = side.elected_at_last("second", second).await;
        side.leader("e").await;
        side.revoke(LEASES[1]).await;
        side.proclaim(Some(leader), "too late").await;
        side.elected_at_last("third", third).await;
        // The server does not check whether a waiter's lease has ended.
        let fourth = side.waiting_campaign("e", LEASES[3], 1).await;
        side.revoke(LEASES[3]).await;
        side.revoke(LEASES[2]).await;
        side.elected_at_last("fourth", fourth).await;
        side.leader("e").await;
        side.campaign("big", LEASES[0], vec![0; 1 << 21].into())
            .await;
        side.campaign("big", LEASES[0], vec![0; 1_800_000].into())
            .await;
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn observers_see_every_leader_and_value() {
    compare(&[], async |side| {
        for lease in LEASES {
            side.grant(lease).await;
        }
        let mut early = side.observe("e");
        let leader = side.campaign("e", LEASES[0], "v".into()).await;
        side.observed(&mut early).await;
        let mut late = side.observe("e");
        side.observed(&mut late).await;
        side.proclaim(Some(leader.clone()), "second").await;
        side.observed(&mut early).await;
        side.observed(&mut late).await;
        let next = side.waiting_campaign("e", LEASES[1], 1).await;
        side.resign(Some(leader)).await;
        let next = side.elected_at_last("next", next).await;
        side.observed(&mut early).await;
        side.observed(&mut late).await;
        side.resign(Some(next)).await;
        // There is no leader for a while.
        side.campaign("e", LEASES[2], "third".into()).await;
        side.observed(&mut early).await;
        side.observed(&mut late).await;
        side.campaign("e", LEASES[2], "fourth".into()).await;
        side.observed(&mut early).await;
        let compacted = side.request(CompactionRequest {
            revision: 5,
            physical: true,
        });
        side.kv.compact(compacted).await.unwrap();
        side.observed(&mut late).await;
        side.leader("e").await;
    })
    .await;
}

/// Each server chooses its own lease IDs, so only their properties are compared.
#[tokio::test(flavor = "multi_thread")]
async fn a_caller_without_a_lease_gets_one_for_a_minute() {
    for kind in [Kind::Etcd, Kind::Cairn] {
        let mut side = Side::start(kind, &[]).await;
        let locked = answer(side.lock.lock(lock_request("n", 0))).await.unwrap();
        let key = std::str::from_utf8(&locked.key).unwrap();
        let id = i64::from_str_radix(key.strip_prefix("n/").unwrap(), 16).unwrap();
        let campaign = campaign_request("e", 0, "v".into());
        let elected = answer(side.election.campaign(campaign)).await.unwrap();
        let leader = elected.leader.unwrap();
        assert_eq!(leader.key, format!("e/{:x}", leader.lease), "{kind:?}");
        assert_ne!(leader.lease, id);
        for id in [id, leader.lease] {
            let request = LeaseTimeToLiveRequest { id, keys: true };
            let lease = answer(side.lease.lease_time_to_live(request))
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
        side.proclaim(Some(anonymous), "w").await;
        let keys = side.keys("e/").await;
        assert_eq!(keys[0].value, "w", "{kind:?}");
        assert!(![0, leader.lease].contains(&keys[0].lease), "{kind:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn limits_of_transactions_hold_for_locks_too() {
    compare(&["--max-txn-ops=1"], async |side| {
        side.grant(LEASES[0]).await;
        side.lock("n", LEASES[0]).await;
        side.campaign("e", LEASES[0], "v".into()).await;
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lock_is_taken_with_the_callers_permissions() {
    compare(&[], async |side| {
        for lease in LEASES {
            side.grant(lease).await;
        }
        enable_auth(side).await;
        side.lock("n", LEASES[0]).await;
        side.campaign("n", LEASES[0], "v".into()).await;
        side.leader("n").await;
        side.token = Some("nosuch.1".to_owned());
        side.lock("n", LEASES[0]).await;
        side.leader("n").await;
        side.token = Some(token(side, "ann").await);
        side.lock("n", LEASES[0]).await;
        side.lock("other", LEASES[1]).await;
        side.campaign("other", LEASES[1], "v".into()).await;
        side.leader("other").await;
        side.unlock("other/11").await;
        let second = side.waiting_lock("n", LEASES[1], 1).await;
        side.unlock("n/11").await;
        side.locked_at_last("second", second).await;
        side.unlock("n/12").await;
        let leader = side.campaign("n", LEASES[2], "v".into()).await;
        let mut observer = side.observe("n");
        side.observed(&mut observer).await;
        side.proclaim(Some(leader.clone()), "w").await;
        side.observed(&mut observer).await;
        side.token = None;
        side.resign(Some(leader)).await;
    })
    .await;
}

/// Creates root, and ann with full access below `n/`.
async fn enable_auth(side: &mut Side) {
    let auth = &mut side.auth;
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

async fn token(side: &mut Side, user: &str) -> String {
    let request = AuthenticateRequest {
        name: user.to_owned(),
        password: "p".to_owned(),
    };
    let answer = side.auth.authenticate(request).await.unwrap();
    answer.into_inner().token
}

/// etcd has metrics for these services only after their first use.
#[tokio::test(flavor = "multi_thread")]
async fn metrics_count_what_was_used() {
    let mut found = Vec::new();
    for kind in [Kind::Etcd, Kind::Cairn] {
        let mut side = Side::start(kind, &[]).await;
        let port = side.server.url().rsplit(':').next().unwrap();
        let port: u16 = port.parse().unwrap();
        let lines = || {
            let (_, text) = process::page(port, "/metrics").unwrap();
            let ours = |line: &&str| {
                let of_calls = ["grpc_server_started_total", "grpc_server_handled_total"];
                let service = line.contains("v3lockpb") || line.contains("v3electionpb");
                service && of_calls.iter().any(|name| line.starts_with(name))
            };
            let mut lines: Vec<_> = text.lines().filter(ours).map(str::to_owned).collect();
            lines.sort();
            lines
        };
        assert_eq!(lines(), Vec::<String>::new(), "{kind:?}");
        side.grant(LEASES[0]).await;
        side.lock("n", LEASES[0]).await;
        side.lock("n", 0x99).await;
        side.leader("e").await;
        found.push(lines());
    }
    assert_eq!(found[1], found[0]);
}

/// The status code and message, if any, that a client receives when it only sends a deadline and lets it pass.
async fn gives_up(server: &Server) -> Option<(String, String)> {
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
    let answer = tokio::time::timeout(LIMIT, client.request(request)).await;
    let (head, body) = answer.expect("no answer in time").ok()?.into_parts();
    let trailers = body.collect().await.unwrap().trailers().cloned();
    let header = |name: &str| {
        let of = trailers.iter().find_map(|trailers| trailers.get(name));
        let value = of.or(head.headers.get(name)).unwrap();
        value.to_str().unwrap().replace("%20", " ")
    };
    Some((header("grpc-status"), header("grpc-message")))
}

#[tokio::test(flavor = "multi_thread")]
async fn a_call_ends_when_its_client_gives_up() {
    for kind in [Kind::Etcd, Kind::Cairn] {
        let mut side = Side::start(kind, &[]).await;
        side.grant(LEASES[0]).await;
        side.lock("n", LEASES[0]).await;
        let status = gives_up(&side.server).await;
        // etcd may close the stream at the same moment instead, as its clients do.
        let hangs_up = kind == Kind::Etcd && status.is_none();
        let expected = ("4".to_owned(), "context deadline exceeded".to_owned());
        assert!(hangs_up || status == Some(expected), "{kind:?}: {status:?}");
    }
}
