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
const TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Lease IDs of the scenarios. A lock's key ends with its lease in hex: `n/11`.
const LEASES: [i64; 4] = [0x11, 0x12, 0x13, 0x14];
/// A lease that is never granted.
const MISSING_LEASE: i64 = 0x99;

/// One server with its clients and its transcript.
struct RecordingClient {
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

impl RecordingClient {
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

    /// Appends a response or an error to the transcript, under the label `label`.
    fn record<T: Debug>(&mut self, label: &str, result: &Result<T, Status>) {
        let text = match result {
            Ok(result) => format!("{result:?}"),
            Err(status) => format!("{:?}: {}", status.code(), status.message()),
        };
        self.transcript.push(format!("{label}: {text}"));
    }

    /// Wraps a message in a request that has this client's auth token, if any.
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

    /// Reads all keys that begin with a prefix.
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

    /// Waits until exactly `count` keys begin with a prefix.
    async fn wait_for_key_count(&mut self, prefix: &str, count: usize) {
        let began = Instant::now();
        loop {
            let keys = self.keys(prefix).await;
            if keys.len() == count {
                return;
            }
            assert!(began.elapsed() < TIMEOUT, "{prefix}: {keys:?}, not {count}");
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Acquires a lock and records the result.
    async fn lock(&mut self, name: &'static str, lease: i64) {
        let request = self.request(lock_request(name, lease));
        let locked = await_response(self.lock.lock(request)).await;
        let locked = locked.map(|response| (ids_and_revision(response.header), response.key));
        self.record(&format!("lock {name} with {lease:x}"), &locked);
    }

    async fn unlock(&mut self, key: &'static str) {
        let key = Bytes::from_static(key.as_bytes());
        let request = self.request(UnlockRequest { key: key.clone() });
        let unlocked = await_response(self.lock.unlock(request)).await;
        self.record(
            &format!("unlock {key:?}"),
            &unlocked.map(|response| ids_and_revision(response.header)),
        );
    }

    /// Campaigns and records the result. Returns the leader key, or an empty one if the call failed.
    async fn campaign(&mut self, name: &'static str, lease: i64, value: Bytes) -> LeaderKey {
        let request = self.request(campaign_request(name, lease, value.clone()));
        let elected = await_response(self.election.campaign(request)).await;
        let leader = elected
            .as_ref()
            .ok()
            .and_then(|response| response.leader.clone());
        let short_value_for_label = value.slice(..value.len().min(10));
        let elected = elected.map(|response| (ids_and_revision(response.header), response.leader));
        self.record(
            &format!("campaign {name} with {lease:x} {short_value_for_label:?}"),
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
            .map(|response| ids_and_revision(response.header));
        self.record(&format!("proclaim {value} as {leader:?}"), &result);
    }

    async fn resign(&mut self, leader: Option<LeaderKey>) {
        let request = self.request(ResignRequest {
            leader: leader.clone(),
        });
        let result = await_response(self.election.resign(request))
            .await
            .map(|response| ids_and_revision(response.header));
        self.record(&format!("resign as {leader:?}"), &result);
    }

    /// Asks for the leader of an election and records the result.
    async fn leader(&mut self, name: &'static str) {
        let request = self.request(LeaderRequest { name: name.into() });
        let leader = await_response(self.election.leader(request))
            .await
            .map(|response| (ids_and_revision(response.header), response.kv));
        self.record(&format!("leader of {name}"), &leader);
    }

    /// Records the next leader that an observer receives.
    async fn record_observed(&mut self, observer: &mut Observer) {
        let next = tokio::time::timeout(TIMEOUT, observer.recv())
            .await
            .expect("no leader in time")
            .expect("the stream ended")
            .map(|next| (ids_and_revision(next.header), next.kv));
        self.record("observed", &next);
    }

    /// Starts observing an election. The call runs in its own task, because etcd responds only once there is a leader.
    fn observe(&mut self, name: &'static str) -> Observer {
        let request = self.request(LeaderRequest { name: name.into() });
        let mut client = self.election.clone();
        let (sender, observer) = mpsc::channel(16);
        tokio::spawn(async move {
            let mut stream = match client.observe(request).await {
                Ok(stream) => stream.into_inner(),
                Err(status) => {
                    // The observer may have been dropped already.
                    let _ = sender.send(Err(status)).await;
                    return;
                }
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

/// The header fields that are equal on both servers: cluster ID, member ID and revision. The raft term may differ.
fn ids_and_revision(header: Option<ResponseHeader>) -> (u64, u64, i64) {
    let header = header.expect("every answer has a header");
    assert!(header.raft_term > 0, "{header:?}");
    (header.cluster_id, header.member_id, header.revision)
}

async fn await_response<T>(
    call: impl Future<Output = Result<Response<T>, Status>>,
) -> Result<T, Status> {
    let result = tokio::time::timeout(TIMEOUT, call).await;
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
        let ended = tokio::time::timeout(TIMEOUT, &mut self.0)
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

impl RecordingClient {
    /// Starts a lock call that must wait behind `keys_ahead` other keys, and returns once its own key exists.
    async fn lock_behind_keys(
        &mut self,
        name: &'static str,
        lease: i64,
        keys_ahead: usize,
    ) -> PendingCall<proto::v3lockpb::LockResponse> {
        let mut client = self.lock.clone();
        let request = self.request(lock_request(name, lease));
        let waiting = PendingCall::new(async move { client.lock(request).await });
        self.wait_for_key_count(&format!("{name}/"), keys_ahead + 1)
            .await;
        waiting
    }

    /// Waits for a pending lock call and records its result.
    async fn await_lock(
        &mut self,
        label: &str,
        waiting: PendingCall<proto::v3lockpb::LockResponse>,
    ) {
        let locked = waiting.finish().await;
        self.record(
            label,
            &locked.map(|response| (ids_and_revision(response.header), response.key)),
        );
    }

    /// Starts a campaign that must wait behind `keys_ahead` other keys, and returns once its own key exists.
    async fn campaign_behind_keys(
        &mut self,
        name: &'static str,
        lease: i64,
        keys_ahead: usize,
    ) -> PendingCall<proto::v3electionpb::CampaignResponse> {
        let mut client = self.election.clone();
        let request = self.request(campaign_request(name, lease, Bytes::from_static(b"later")));
        let waiting = PendingCall::new(async move { client.campaign(request).await });
        self.wait_for_key_count(&format!("{name}/"), keys_ahead + 1)
            .await;
        waiting
    }

    /// Waits for a pending campaign and records its result. Returns the leader key, or an empty one if it failed.
    async fn await_campaign(
        &mut self,
        label: &str,
        waiting: PendingCall<proto::v3electionpb::CampaignResponse>,
    ) -> LeaderKey {
        let elected = waiting.finish().await;
        let leader = elected
            .as_ref()
            .ok()
            .and_then(|response| response.leader.clone());
        self.record(
            label,
            &elected.map(|response| (ids_and_revision(response.header), response.leader)),
        );
        leader.unwrap_or_default()
    }
}

/// Runs a scenario on both servers, and compares the transcripts.
async fn compare_transcripts(extra_flags: &[&str], scenario: impl AsyncFn(&mut RecordingClient)) {
    let mut transcripts = Vec::new();
    for kind in [Kind::Etcd, Kind::Cairn] {
        let mut recorder = RecordingClient::start(kind, extra_flags).await;
        scenario(&mut recorder).await;
        transcripts.push(std::mem::take(&mut recorder.transcript));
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
    compare_transcripts(&[], async |recorder| {
        for lease in LEASES {
            recorder.grant(lease).await;
        }

        // A lock with a lease that does not exist fails.
        recorder.lock("n", MISSING_LEASE).await;
        recorder.lock("n", -1).await;
        recorder.lock("n", LEASES[0]).await;
        // This lease already holds the lock.
        recorder.lock("n", LEASES[0]).await;
        // The names may be empty or nested.
        recorder.lock("", LEASES[0]).await;
        recorder.lock("n/n", LEASES[0]).await;

        // A key ends with its lease in hex. Both `n/11` and the nested lock's `n/n/11` are ahead of the next caller.
        let second = recorder.lock_behind_keys("n", LEASES[1], 2).await;
        let third = recorder.lock_behind_keys("n", LEASES[2], 3).await;
        recorder.unlock("n/n/11").await;
        recorder.unlock("n/11").await;
        recorder.await_lock("second", second).await;

        // When the holder's lease is revoked, the next waiter gets the lock.
        recorder.revoke(LEASES[1]).await;
        recorder.await_lock("third", third).await;

        // A waiter's lease is revoked before its turn comes.
        recorder.grant(LEASES[1]).await;
        let fourth = recorder.lock_behind_keys("n", LEASES[1], 1).await;
        recorder.revoke(LEASES[1]).await;
        recorder.unlock("n/13").await;
        recorder.await_lock("fourth", fourth).await;

        // Unlocking a lock that is not held succeeds. Unlocking an empty key fails.
        recorder.unlock("n/13").await;
        recorder.unlock("nothing").await;
        recorder.unlock("").await;
        let keys = recorder.keys("n/").await;
        recorder.record("keys", &Ok(keys));
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn disconnected_waiter_loses_its_turn() {
    compare_transcripts(&[], async |recorder| {
        for lease in LEASES {
            recorder.grant(lease).await;
        }

        // Two clients wait for a held lock, and the first disconnects. Its key is deleted, so the second gets the lock.
        recorder.lock("n", LEASES[0]).await;
        let disconnected = recorder.lock_behind_keys("n", LEASES[1], 1).await;
        let remaining = recorder.lock_behind_keys("n", LEASES[2], 2).await;
        drop(disconnected);
        recorder.wait_for_key_count("n/", 2).await;
        // The holder's key ends with its lease, 0x11.
        recorder.unlock("n/11").await;
        recorder.await_lock("the remaining waiter", remaining).await;

        // The key of a candidate that disconnects is deleted too.
        recorder.campaign("e", LEASES[0], "v".into()).await;
        let disconnected = recorder.campaign_behind_keys("e", LEASES[1], 1).await;
        drop(disconnected);
        recorder.wait_for_key_count("e/", 1).await;
        recorder.leader("e").await;

        // A held lock survives the client's disconnect, because its lease keeps it.
        let keys = recorder.keys("n/").await;
        recorder.record("keys", &Ok(keys));
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn leaders_are_elected_in_turn() {
    compare_transcripts(&[], async |recorder| {
        for lease in LEASES {
            recorder.grant(lease).await;
        }

        // Calls on an election that has no leader yet.
        recorder.leader("e").await;
        recorder.proclaim(None, "v").await;
        recorder.resign(None).await;
        recorder.campaign("e", MISSING_LEASE, "v".into()).await;

        // The leader campaigns again with the same value and with another, and then proclaims a third.
        let leader = recorder.campaign("e", LEASES[0], "v".into()).await;
        recorder.campaign("e", LEASES[0], "v".into()).await;
        recorder.campaign("e", LEASES[0], "other".into()).await;
        recorder.leader("e").await;
        recorder.proclaim(Some(leader.clone()), "third").await;

        // Calls with leader keys that are not valid: a wrong revision, an unknown lease, and an empty key.
        let wrong_revision = LeaderKey {
            rev: leader.rev + 1,
            ..leader.clone()
        };
        recorder
            .proclaim(Some(wrong_revision.clone()), "fourth")
            .await;
        recorder.resign(Some(wrong_revision)).await;
        let unknown_lease = LeaderKey {
            lease: MISSING_LEASE,
            ..leader.clone()
        };
        recorder.proclaim(Some(unknown_lease), "fifth").await;
        recorder.proclaim(Some(LeaderKey::default()), "sixth").await;
        recorder.resign(Some(LeaderKey::default())).await;
        recorder.leader("e").await;

        // Leadership passes to the waiters in order.
        let second = recorder.campaign_behind_keys("e", LEASES[1], 1).await;
        let third = recorder.campaign_behind_keys("e", LEASES[2], 2).await;
        recorder.resign(Some(leader.clone())).await;
        let leader = recorder.await_campaign("second", second).await;
        recorder.leader("e").await;
        recorder.revoke(LEASES[1]).await;
        recorder.proclaim(Some(leader), "too late").await;
        recorder.await_campaign("third", third).await;

        // The server does not check whether a waiter's lease has ended.
        let fourth = recorder.campaign_behind_keys("e", LEASES[3], 1).await;
        recorder.revoke(LEASES[3]).await;
        recorder.revoke(LEASES[2]).await;
        recorder.await_campaign("fourth", fourth).await;
        recorder.leader("e").await;

        // The first value exceeds gRPC's message limit of 2 MiB, the second only the request limit of 1.5 MiB.
        recorder
            .campaign("big", LEASES[0], vec![0; 1 << 21].into())
            .await;
        recorder
            .campaign("big", LEASES[0], vec![0; 1_800_000].into())
            .await;
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn observers_see_every_leader_and_value() {
    compare_transcripts(&[], async |recorder| {
        for lease in LEASES {
            recorder.grant(lease).await;
        }

        // One observer starts before the first campaign, and one after it. Both see the leader.
        let mut early_observer = recorder.observe("e");
        let leader = recorder.campaign("e", LEASES[0], "v".into()).await;
        recorder.record_observed(&mut early_observer).await;
        let mut late_observer = recorder.observe("e");
        recorder.record_observed(&mut late_observer).await;

        // Both see a new value, and then the next leader.
        recorder.proclaim(Some(leader.clone()), "second").await;
        recorder.record_observed(&mut early_observer).await;
        recorder.record_observed(&mut late_observer).await;

        let next = recorder.campaign_behind_keys("e", LEASES[1], 1).await;
        recorder.resign(Some(leader)).await;
        let next = recorder.await_campaign("next", next).await;
        recorder.record_observed(&mut early_observer).await;
        recorder.record_observed(&mut late_observer).await;

        // The leader resigns while no candidate waits. Both observers see the leader that is elected later.
        recorder.resign(Some(next)).await;
        recorder.campaign("e", LEASES[2], "third".into()).await;
        recorder.record_observed(&mut early_observer).await;
        recorder.record_observed(&mut late_observer).await;
        recorder.campaign("e", LEASES[2], "fourth".into()).await;
        recorder.record_observed(&mut early_observer).await;

        // An observer still gets its unread update after the history up to an earlier revision is compacted.
        let compaction = recorder.request(CompactionRequest {
            revision: 5,
            physical: true,
        });
        recorder.kv.compact(compaction).await.unwrap();
        recorder.record_observed(&mut late_observer).await;
        recorder.leader("e").await;
    })
    .await;
}

/// With lease 0, the server grants a lease of 60 seconds. Each server chooses its own lease IDs, so the transcripts
/// cannot be compared, and the test checks properties instead.
#[tokio::test(flavor = "multi_thread")]
async fn call_without_lease_gets_60_second_lease() {
    for kind in [Kind::Etcd, Kind::Cairn] {
        let mut recorder = RecordingClient::start(kind, &[]).await;
        let locked = await_response(recorder.lock.lock(lock_request("n", 0)))
            .await
            .unwrap();
        // The lock's key ends with the ID of the granted lease in hex.
        let key = std::str::from_utf8(&locked.key).unwrap();
        let id = i64::from_str_radix(key.strip_prefix("n/").unwrap(), 16).unwrap();

        let campaign = campaign_request("e", 0, "v".into());
        let elected = await_response(recorder.election.campaign(campaign))
            .await
            .unwrap();
        let leader = elected.leader.unwrap();
        assert_eq!(leader.key, format!("e/{:x}", leader.lease), "{kind:?}");
        assert_ne!(leader.lease, id);

        for id in [id, leader.lease] {
            let request = LeaseTimeToLiveRequest { id, keys: true };
            let lease = await_response(recorder.lease.lease_time_to_live(request))
                .await
                .unwrap();
            assert_eq!(lease.granted_ttl, 60, "{kind:?}");
            assert_eq!(lease.keys.len(), 1, "{kind:?}");
        }

        // A proclamation without a lease grants one, and attaches the key to it.
        let without_lease = LeaderKey {
            lease: 0,
            ..leader.clone()
        };
        recorder.proclaim(Some(without_lease), "w").await;
        let keys = recorder.keys("e/").await;
        assert_eq!(keys[0].value, "w", "{kind:?}");
        assert!(![0, leader.lease].contains(&keys[0].lease), "{kind:?}");
    }
}

/// Locks and campaigns are transactions internally, so the limit of operations in a transaction applies to them.
#[tokio::test(flavor = "multi_thread")]
async fn max_txn_ops_applies_to_locks() {
    compare_transcripts(&["--max-txn-ops=1"], async |recorder| {
        recorder.grant(LEASES[0]).await;
        recorder.lock("n", LEASES[0]).await;
        recorder.campaign("e", LEASES[0], "v".into()).await;
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn locks_use_permissions_of_caller() {
    compare_transcripts(&[], async |recorder| {
        for lease in LEASES {
            recorder.grant(lease).await;
        }
        enable_auth(recorder).await;

        // Calls without a token, and then with an invalid token, are refused.
        recorder.lock("n", LEASES[0]).await;
        recorder.campaign("n", LEASES[0], "v".into()).await;
        recorder.leader("n").await;
        recorder.token = Some("nosuch.1".to_owned());
        recorder.lock("n", LEASES[0]).await;
        recorder.leader("n").await;

        // ann has access only below `n/`. A lock's key ends with its lease in hex, from 0x11 on.
        recorder.token = Some(authenticate(recorder, "ann").await);
        recorder.lock("n", LEASES[0]).await;
        recorder.lock("other", LEASES[1]).await;
        recorder.campaign("other", LEASES[1], "v".into()).await;
        recorder.leader("other").await;
        recorder.unlock("other/11").await;
        let second = recorder.lock_behind_keys("n", LEASES[1], 1).await;
        recorder.unlock("n/11").await;
        recorder.await_lock("second", second).await;
        recorder.unlock("n/12").await;

        // ann may also campaign, observe and proclaim there. Resigning without a token is refused.
        let leader = recorder.campaign("n", LEASES[2], "v".into()).await;
        let mut observer = recorder.observe("n");
        recorder.record_observed(&mut observer).await;
        recorder.proclaim(Some(leader.clone()), "w").await;
        recorder.record_observed(&mut observer).await;
        recorder.token = None;
        recorder.resign(Some(leader)).await;
    })
    .await;
}

/// Creates root, and ann with full access below `n/`.
async fn enable_auth(recorder: &mut RecordingClient) {
    let auth = &mut recorder.auth;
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
        let add_user = AuthUserAddRequest {
            name: user.to_owned(),
            password: "p".to_owned(),
            ..AuthUserAddRequest::default()
        };
        auth.user_add(add_user).await.unwrap();
        let grant_role = AuthUserGrantRoleRequest {
            user: user.to_owned(),
            role: role.to_owned(),
        };
        auth.user_grant_role(grant_role).await.unwrap();
    }
    auth.auth_enable(AuthEnableRequest {}).await.unwrap();
}

/// Authenticates as root or ann, and returns the auth token.
async fn authenticate(recorder: &mut RecordingClient, user: &str) -> String {
    let request = AuthenticateRequest {
        name: user.to_owned(),
        password: "p".to_owned(),
    };
    let response = recorder.auth.authenticate(request).await.unwrap();
    response.into_inner().token
}

/// etcd has metrics for the lock and election services only after their first use.
#[tokio::test(flavor = "multi_thread")]
async fn lock_metrics_appear_after_first_use() {
    let mut metrics_by_server = Vec::new();
    for kind in [Kind::Etcd, Kind::Cairn] {
        let mut recorder = RecordingClient::start(kind, &[]).await;
        let port: u16 = recorder
            .server
            .url()
            .rsplit(':')
            .next()
            .unwrap()
            .parse()
            .unwrap();
        // Reads the call counters of the lock and election services.
        let lock_metrics = || {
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

        assert_eq!(lock_metrics(), Vec::<String>::new(), "{kind:?}");
        recorder.grant(LEASES[0]).await;
        recorder.lock("n", LEASES[0]).await;
        recorder.lock("n", MISSING_LEASE).await;
        recorder.leader("e").await;
        metrics_by_server.push(lock_metrics());
    }
    assert_eq!(metrics_by_server[1], metrics_by_server[0]);
}

/// Sends a lock call with a deadline of 500 ms from a plain HTTP/2 client, which does not enforce the deadline itself.
/// Returns the gRPC status code and message, or `None` if the server resets the stream.
async fn lock_with_deadline(server: &Server) -> Option<(String, String)> {
    let client = Client::builder(TokioExecutor::new())
        .http2_only(true)
        .build_http::<Full<Bytes>>();
    let no_lease = 0;
    let request = lock_request("n", no_lease).encode_to_vec();
    // A gRPC message begins with a compression flag (0) and its length.
    let mut body = vec![0];
    body.extend((request.len() as u32).to_be_bytes());
    body.extend(request);

    let request = http::Request::post(format!("{}/v3lockpb.Lock/Lock", server.url()))
        .header("content-type", "application/grpc")
        .header("te", "trailers")
        .header("grpc-timeout", "500m") // 500 milliseconds.
        .body(Full::new(body.into()))
        .unwrap();

    let response = tokio::time::timeout(TIMEOUT, client.request(request)).await;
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
        let mut recorder = RecordingClient::start(kind, &[]).await;
        recorder.grant(LEASES[0]).await;
        recorder.lock("n", LEASES[0]).await;
        let status = lock_with_deadline(&recorder.server).await;
        // etcd may reset the stream at the deadline instead of sending a status. Code 4 is DEADLINE_EXCEEDED.
        let etcd_reset_stream = kind == Kind::Etcd && status.is_none();
        let expected = ("4".to_owned(), "context deadline exceeded".to_owned());
        assert!(
            etcd_reset_stream || status == Some(expected),
            "{kind:?}: {status:?}"
        );
    }
}
