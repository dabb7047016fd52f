//! Users and roles, compared with real etcd. Several users send the same requests to both servers, and every response,
//! error and revision must be equal.
//!
//! `CAIRN_AUTH_REQUESTS` sets the number of requests for each server, `CAIRN_SEED` the random seed. A failure prints
//! both.

use std::{collections::HashMap, fmt::Debug, time::Duration};

use bytes::Bytes;
use e2e::{Kind, Server, setting};
use proto::{
    authpb::{Permission, UserAddOptions},
    etcdserverpb::{
        AlarmRequest, AuthDisableRequest, AuthEnableRequest, AuthRoleAddRequest,
        AuthRoleDeleteRequest, AuthRoleGetRequest, AuthRoleGrantPermissionRequest,
        AuthRoleListRequest, AuthRoleRevokePermissionRequest, AuthStatusRequest,
        AuthUserAddRequest, AuthUserChangePasswordRequest, AuthUserDeleteRequest,
        AuthUserGetRequest, AuthUserGrantRoleRequest, AuthUserListRequest,
        AuthUserRevokeRoleRequest, AuthenticateRequest, CompactionRequest, Compare,
        DefragmentRequest, DeleteRangeRequest, HashKvRequest, LeaseGrantRequest,
        LeaseKeepAliveRequest, LeaseLeasesRequest, LeaseRevokeRequest, LeaseTimeToLiveRequest,
        MemberAddRequest, MemberListRequest, MemberPromoteRequest, MemberRemoveRequest,
        MemberUpdateRequest, MoveLeaderRequest, PutRequest, RangeRequest, RequestOp,
        SnapshotRequest, StatusRequest, TxnRequest, WatchCancelRequest, WatchCreateRequest,
        WatchRequest, WatchResponse, auth_client::AuthClient, cluster_client::ClusterClient,
        kv_client::KvClient, lease_client::LeaseClient, maintenance_client::MaintenanceClient,
        request_op::Request as Op, watch_client::WatchClient, watch_request::RequestUnion,
    },
};
use rand::{Rng, SeedableRng, rngs::StdRng};
use tokio::sync::mpsc;
use tonic::{Code, Request, Status, Streaming, transport::Channel};

/// The default number of random requests to each server.
const REQUESTS: usize = 6000;
/// Response timeout, long enough for a busy machine.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(20);

/// The names of users. `Actor::User` holds an index into this list.
const USERS: [&str; 4] = ["root", "ann", "bob", "cat"];
/// The index of root in `USERS`.
const ROOT_INDEX: usize = 0;
const ROLES: [&str; 4] = ["root", "r1", "r2", "r3"];
const KEYS: [&str; 6] = ["a", "b", "c", "d", "e", "\u{7f}"];
const PASSWORDS: [&str; 3] = ["one", "two", ""];

/// One server's clients, and the tokens that its users hold.
struct TestedServer {
    auth: AuthClient<Channel>,
    kv: KvClient<Channel>,
    lease: LeaseClient<Channel>,
    cluster: ClusterClient<Channel>,
    maintenance: MaintenanceClient<Channel>,
    watch: WatchClient<Channel>,
    /// The token of each user that has logged in, by its index in `USERS`.
    tokens: HashMap<usize, String>,
    server: Server,
    _folder: tempfile::TempDir,
}

impl TestedServer {
    async fn start(kind: Kind, extra_flags: &[&str]) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let flags = ["--unsafe-no-fsync=true", "--bcrypt-cost=4"];
        let server = Server::start(kind, folder.path(), &[&flags[..], extra_flags].concat());
        let channel = Channel::from_shared(server.url().to_owned())
            .unwrap()
            .timeout(RESPONSE_TIMEOUT)
            .connect()
            .await
            .unwrap();
        Self {
            auth: AuthClient::new(channel.clone()),
            kv: KvClient::new(channel.clone()),
            lease: LeaseClient::new(channel.clone()),
            cluster: ClusterClient::new(channel.clone()),
            maintenance: MaintenanceClient::new(channel.clone()),
            watch: WatchClient::new(channel),
            tokens: HashMap::new(),
            server,
            _folder: folder,
        }
    }

    /// Builds a request with the token of `actor`.
    fn request<T>(&self, actor: Actor, message: T) -> Request<T> {
        let mut request = Request::new(message);
        let token = match actor {
            Actor::Anonymous => return request,
            Actor::InvalidToken(token) => token,
            Actor::User(user) => match self.tokens.get(&user) {
                Some(token) => token,
                None => return request,
            },
        };
        // etcd accepts a token in either header. Choose by the token's length, so that both headers are tested.
        let (key, token) = match token.len() % 2 {
            0 => ("token", token.to_owned()),
            _ => ("authorization", format!("Bearer {token}")),
        };
        request.metadata_mut().insert(key, token.parse().unwrap());
        request
    }

    /// Opens a watch, and returns its first response.
    async fn watch(&mut self, actor: Actor, create: &WatchCreateRequest) -> WatchResponse {
        let request = WatchRequest {
            request_union: Some(RequestUnion::CreateRequest(create.clone())),
        };
        let (_keep_open, closed) = tokio::sync::oneshot::channel::<()>();
        let requests = single_request_stream(request, closed);
        let request = self.request(actor, requests);
        let response = async {
            self.watch
                .watch(request)
                .await?
                .into_inner()
                .message()
                .await
        };
        tokio::time::timeout(RESPONSE_TIMEOUT, response)
            .await
            .expect("no watch response in time")
            .unwrap()
            .unwrap()
    }
}

/// A stream with one request. It stays open until the sender of `closed` is dropped.
fn single_request_stream<T: Send + 'static>(
    request: T,
    closed: tokio::sync::oneshot::Receiver<()>,
) -> impl tokio_stream::Stream<Item = T> + Send + 'static {
    let (sender, receiver) = tokio::sync::mpsc::channel(1);
    tokio::spawn(async move {
        let _ = sender.send(request).await;
        let _ = closed.await;
    });
    tokio_stream::wrappers::ReceiverStream::new(receiver)
}

/// The sender of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Actor {
    Anonymous,
    /// Sends an invalid token.
    InvalidToken(&'static str),
    /// Sends the token of the user with this index in `USERS`, if that user has logged in.
    User(usize),
}

type CallResult<T> = Result<T, (Code, String)>;

fn to_result<T>(result: Result<tonic::Response<T>, Status>) -> CallResult<T> {
    match result {
        Ok(response) => Ok(response.into_inner()),
        Err(status) => Err((status.code(), status.message().to_owned())),
    }
}

/// A Cairn and an etcd that get the same requests, and the generator of these requests.
struct ServerPair {
    cairn: TestedServer,
    etcd: TestedServer,
    rng: StdRng,
    /// The store's revision at the last `sync_revision`.
    revision: i64,
    /// The numbers of calls that etcd has refused and answered.
    refused: usize,
    answered: usize,
}

/// Sends a request to both servers. Evaluates to (the request, Cairn's result, etcd's result).
macro_rules! call_both {
    ($pair:ident, $actor:ident, $client:ident . $call:ident ( $message:expr )) => {{
        let message = $message;
        let to_cairn = $pair.cairn.request($actor, message.clone());
        let to_etcd = $pair.etcd.request($actor, message.clone());
        let (cairn, etcd) = tokio::join!(
            $pair.cairn.$client.$call(to_cairn),
            $pair.etcd.$client.$call(to_etcd)
        );
        let cairn = to_result(cairn);
        let etcd = to_result(etcd);
        match &etcd {
            Ok(_) => $pair.answered += 1,
            Err(_) => $pair.refused += 1,
        }
        (message, cairn, etcd)
    }};
}

/// Sends a request to both servers and compares the whole responses.
macro_rules! assert_same {
    ($pair:ident, $actor:ident, $client:ident . $call:ident ( $message:expr )) => {{
        let (message, cairn, etcd) = call_both!($pair, $actor, $client.$call($message));
        assert_same_result($actor, &message, &cairn, &etcd);
    }};
}

fn assert_same_result<T: PartialEq + Debug>(
    actor: Actor,
    message: &dyn Debug,
    cairn: &CallResult<T>,
    etcd: &CallResult<T>,
) {
    assert!(
        cairn == etcd,
        "{actor:?}: {message:?}\n cairn: {cairn:?}\n etcd:  {etcd:?}"
    );
}

impl ServerPair {
    async fn start(seed: u64) -> Self {
        Self {
            cairn: TestedServer::start(Kind::Cairn, &[]).await,
            etcd: TestedServer::start(Kind::Etcd, &[]).await,
            rng: StdRng::seed_from_u64(seed),
            revision: 1,
            refused: 0,
            answered: 0,
        }
    }

    fn pick(&mut self, choices: &'static [&'static str]) -> &'static str {
        choices[self.rng.random_range(0..choices.len())]
    }

    /// A user name: usually a known one, sometimes an unknown or empty one.
    fn random_user(&mut self) -> String {
        self.pick(&["root", "ann", "bob", "cat", "ann", "bob", "nosuch", ""])
            .to_owned()
    }

    /// A random password for `user`. Root never gets the empty one, so that it can always log in.
    fn random_password_for(&mut self, user: &str) -> String {
        if user == USERS[0] {
            self.pick(&PASSWORDS[..2]).to_owned()
        } else {
            self.pick(&PASSWORDS).to_owned()
        }
    }

    /// A role name: usually a known one, sometimes an unknown or empty one.
    fn random_role(&mut self) -> String {
        self.pick(&["root", "r1", "r2", "r3", "r1", "r2", "none", ""])
            .to_owned()
    }

    fn random_key(&mut self) -> Bytes {
        self.pick(&KEYS).into()
    }

    /// Empty for a single key, a zero byte for all following keys, or another key.
    fn random_range_end(&mut self) -> Bytes {
        match self.rng.random_range(0..8) {
            0..4 => Bytes::new(),
            4 => Bytes::from_static(b"\0"),
            _ => self.random_key(),
        }
    }

    fn random_actor(&mut self) -> Actor {
        match self.rng.random_range(0..20) {
            0 => Actor::Anonymous,
            1 => Actor::InvalidToken(self.pick(&["x.1", "x", "x.y", "a.b.1", "x.-1"])),
            2..8 => Actor::User(ROOT_INDEX),
            _ => Actor::User(self.rng.random_range(1..USERS.len())),
        }
    }

    fn random_permission(&mut self) -> Permission {
        Permission {
            // READ, WRITE or READWRITE.
            perm_type: self.rng.random_range(0..3),
            key: match self.rng.random_range(0..15) {
                0 => Bytes::new(),
                _ => self.random_key(),
            },
            range_end: self.random_range_end(),
        }
    }

    fn random_put(&mut self) -> PutRequest {
        PutRequest {
            key: self.random_key(),
            value: "v".into(),
            // Most puts have no lease (0). The others have one of the IDs 1 to 5, which `call_lease` grants.
            lease: self.rng.random_range(-8..6).max(0),
            prev_kv: self.rng.random_bool(0.3),
            ..PutRequest::default()
        }
    }

    fn random_range_request(&mut self) -> RangeRequest {
        RangeRequest {
            key: self.random_key(),
            range_end: self.random_range_end(),
            serializable: self.rng.random(),
            ..RangeRequest::default()
        }
    }

    fn random_delete(&mut self) -> DeleteRangeRequest {
        DeleteRangeRequest {
            key: self.random_key(),
            range_end: self.random_range_end(),
            prev_kv: self.rng.random_bool(0.3),
        }
    }

    /// A transaction that is nested `depth` levels deep in others.
    fn random_txn(&mut self, depth: u32) -> TxnRequest {
        let compares = self.rng.random_range(0..2);
        TxnRequest {
            compare: (0..compares)
                .map(|_| Compare {
                    // EQUAL, GREATER, LESS or NOT_EQUAL.
                    result: self.rng.random_range(0..4),
                    key: self.random_key(),
                    range_end: self.random_range_end(),
                    ..Compare::default()
                })
                .collect(),
            success: self.random_ops(depth),
            failure: self.random_ops(depth),
        }
    }

    fn random_ops(&mut self, depth: u32) -> Vec<RequestOp> {
        let count = self.rng.random_range(0..3);
        (0..count)
            .map(|_| RequestOp {
                request: Some(match self.rng.random_range(0..8) {
                    0..3 => Op::RequestRange(self.random_range_request()),
                    3..6 => Op::RequestPut(self.random_put()),
                    6 if depth < 3 => Op::RequestTxn(self.random_txn(depth + 1)),
                    _ => Op::RequestDeleteRange(self.random_delete()),
                }),
            })
            .collect()
    }

    /// Requests a token for a user, sometimes with a wrong password.
    async fn authenticate(&mut self) {
        let user = self.rng.random_range(0..USERS.len());
        let actor = Actor::Anonymous;
        let message = AuthenticateRequest {
            name: USERS[user].to_owned(),
            password: self.pick(&PASSWORDS).to_owned(),
        };
        let (message, mut cairn, mut etcd) = call_both!(self, actor, auth.authenticate(message));
        // Tokens are random, so check their form and take them out of the responses before the comparison.
        let take_token = |response: &mut CallResult<proto::etcdserverpb::AuthenticateResponse>| {
            let response = response.as_mut().ok()?;
            let token = std::mem::take(&mut response.token);
            let (letters, _) = token.split_once('.').unwrap();
            assert_eq!(letters.len(), 16, "{token}");
            Some(token)
        };
        let tokens = (take_token(&mut cairn), take_token(&mut etcd));
        assert_same_result(actor, &message, &cairn, &etcd);
        if let (Some(cairn), Some(etcd)) = tokens {
            self.cairn.tokens.insert(user, cairn);
            self.etcd.tokens.insert(user, etcd);
        }
    }

    /// Sends a random request about users to both servers, and compares the responses.
    async fn change_users(&mut self, actor: Actor) {
        match self.rng.random_range(0..9) {
            0..2 => {
                let name = self.random_user();
                let message = AuthUserAddRequest {
                    password: self.random_password_for(&name),
                    options: match self.rng.random_range(0..5) {
                        0 if name != USERS[0] => Some(UserAddOptions { no_password: true }),
                        1 => Some(UserAddOptions { no_password: false }),
                        _ => None,
                    },
                    name,
                    hashed_password: String::new(),
                };
                assert_same!(self, actor, auth.user_add(message));
            }
            2 if self.rng.random_bool(0.4) => {
                let message = AuthUserDeleteRequest {
                    name: self.random_user(),
                };
                assert_same!(self, actor, auth.user_delete(message));
            }
            2..4 => {
                let name = self.random_user();
                let message = AuthUserChangePasswordRequest {
                    password: self.random_password_for(&name),
                    name,
                    // Sometimes send a hash that is not valid.
                    hashed_password: self.pick(&["", "", "", "*"]).to_owned(),
                };
                assert_same!(self, actor, auth.user_change_password(message));
            }
            4..6 => {
                let user = self.random_user();
                let role = self.random_role();
                let message = AuthUserGrantRoleRequest { user, role };
                assert_same!(self, actor, auth.user_grant_role(message));
            }
            6 => {
                let name = self.random_user();
                let role = self.random_role();
                let message = AuthUserRevokeRoleRequest { name, role };
                assert_same!(self, actor, auth.user_revoke_role(message));
            }
            7 => {
                let message = AuthUserGetRequest {
                    name: self.random_user(),
                };
                assert_same!(self, actor, auth.user_get(message));
            }
            _ => assert_same!(self, actor, auth.user_list(AuthUserListRequest {})),
        }
    }

    /// Sends a random request about roles to both servers, and compares the responses.
    async fn change_roles(&mut self, actor: Actor) {
        match self.rng.random_range(0..12) {
            0 => assert_same!(
                self,
                actor,
                auth.role_add(AuthRoleAddRequest {
                    name: self.random_role()
                })
            ),
            1 if self.rng.random_bool(0.3) => {
                let message = AuthRoleDeleteRequest {
                    role: self.random_role(),
                };
                assert_same!(self, actor, auth.role_delete(message));
            }
            1..6 => {
                let message = AuthRoleGrantPermissionRequest {
                    name: self.random_role(),
                    perm: self.rng.random_bool(0.97).then(|| self.random_permission()),
                };
                assert_same!(self, actor, auth.role_grant_permission(message));
            }
            6..9 => {
                let message = AuthRoleRevokePermissionRequest {
                    role: self.random_role(),
                    key: self.random_key(),
                    range_end: self.random_range_end(),
                };
                assert_same!(self, actor, auth.role_revoke_permission(message));
            }
            9..11 => {
                let message = AuthRoleGetRequest {
                    role: self.random_role(),
                };
                assert_same!(self, actor, auth.role_get(message));
            }
            _ => assert_same!(self, actor, auth.role_list(AuthRoleListRequest {})),
        }
    }

    /// Sends a random KV request to both servers, and compares the responses.
    async fn call_kv(&mut self, actor: Actor) {
        match self.rng.random_range(0..14) {
            0..4 => assert_same!(self, actor, kv.put(self.random_put())),
            4..7 => assert_same!(self, actor, kv.range(self.random_range_request())),
            7..9 => assert_same!(self, actor, kv.delete_range(self.random_delete())),
            9..12 => assert_same!(self, actor, kv.txn(self.random_txn(0))),
            12 => {
                let revision = self.revision - self.rng.random_range(0..50);
                let physical = true;
                let message = CompactionRequest { revision, physical };
                assert_same!(self, actor, kv.compact(message));
            }
            _ => {
                let message = RangeRequest {
                    key: self.random_key(),
                    range_end: self.random_range_end(),
                    ..RangeRequest::default()
                };
                let (cairn, etcd) = tokio::join!(
                    read_range_stream(&self.cairn, actor, message.clone()),
                    read_range_stream(&self.etcd, actor, message.clone())
                );
                assert_same_result(actor, &message, &cairn, &etcd);
            }
        }
    }

    /// Sends a random request about one of five leases to both servers, and compares the responses.
    async fn call_lease(&mut self, actor: Actor) {
        let id = self.rng.random_range(1..6);
        match self.rng.random_range(0..8) {
            0..3 => {
                let message = LeaseGrantRequest { id, ttl: 5000 };
                assert_same!(self, actor, lease.lease_grant(message));
            }
            3 => {
                let message = LeaseRevokeRequest { id };
                assert_same!(self, actor, lease.lease_revoke(message));
            }
            4..6 => {
                let keys = self.rng.random();
                let message = LeaseTimeToLiveRequest { id, keys };
                let (message, mut cairn, mut etcd) =
                    call_both!(self, actor, lease.lease_time_to_live(message));
                // The order of the keys and the exact remaining time may differ between the servers.
                for response in [&mut cairn, &mut etcd].into_iter().flatten() {
                    response.keys.sort();
                    response.ttl = response.ttl.min(1);
                }
                assert_same_result(actor, &message, &cairn, &etcd);
            }
            6 => {
                let message = LeaseLeasesRequest {};
                let (message, mut cairn, mut etcd) =
                    call_both!(self, actor, lease.lease_leases(message));
                for response in [&mut cairn, &mut etcd].into_iter().flatten() {
                    response.leases.sort_by_key(|lease| lease.id);
                }
                assert_same_result(actor, &message, &cairn, &etcd);
            }
            _ => {
                let (cairn, etcd) = tokio::join!(
                    renew_lease(&self.cairn, actor, id),
                    renew_lease(&self.etcd, actor, id)
                );
                assert_same_result(actor, &("keep alive", id), &cairn, &etcd);
            }
        }
    }

    /// Sends a random maintenance or membership request to both servers. None of them changes the membership.
    async fn call_maintenance(&mut self, actor: Actor) {
        let unknown_id = 99;
        match self.rng.random_range(0..12) {
            0 => assert_same!(self, actor, maintenance.alarm(AlarmRequest::default())),
            1 => {
                // Disarms the NOSPACE alarm of a member that does not exist.
                let message = AlarmRequest {
                    action: 2,
                    member_id: 77,
                    alarm: 1,
                };
                assert_same!(self, actor, maintenance.alarm(message));
            }
            2 => {
                let (message, cairn, etcd) =
                    call_both!(self, actor, maintenance.status(StatusRequest {}));
                // The content of a status differs between the servers, so compare only success or the error.
                let normalize =
                    |result: CallResult<_>| result.map(|_: proto::etcdserverpb::StatusResponse| ());
                assert_same_result(actor, &message, &normalize(cairn), &normalize(etcd));
            }
            3 => assert_same!(
                self,
                actor,
                maintenance.hash_kv(HashKvRequest { revision: 0 })
            ),
            4 => assert_same!(self, actor, maintenance.defragment(DefragmentRequest {})),
            5 => {
                let message = MoveLeaderRequest {
                    target_id: unknown_id,
                };
                assert_same!(self, actor, maintenance.move_leader(message));
            }
            6 => {
                let linearizable = self.rng.random();
                let message = MemberListRequest { linearizable };
                assert_same!(self, actor, cluster.member_list(message));
            }
            7 => assert_same!(
                self,
                actor,
                cluster.member_remove(MemberRemoveRequest { id: unknown_id })
            ),
            8 => assert_same!(
                self,
                actor,
                cluster.member_promote(MemberPromoteRequest { id: unknown_id })
            ),
            9 => {
                let message = MemberUpdateRequest {
                    id: unknown_id,
                    peer_ur_ls: vec!["http://127.0.0.1:9".to_owned()],
                };
                assert_same!(self, actor, cluster.member_update(message));
            }
            10 => {
                let message = MemberAddRequest {
                    // The URL that the only member has.
                    peer_ur_ls: vec!["http://127.0.0.1:2".to_owned()],
                    is_learner: true,
                };
                assert_same!(self, actor, cluster.member_add(message));
            }
            _ => {
                let (cairn, etcd) = tokio::join!(
                    take_snapshot(&self.cairn, actor),
                    take_snapshot(&self.etcd, actor)
                );
                assert_same_result(actor, &"snapshot", &cairn, &etcd);
            }
        }
    }

    /// Sends one random request as a random actor. The ranges are the shares of each kind of request, in percent.
    async fn send_random_request(&mut self) {
        let actor = self.random_actor();
        match self.rng.random_range(0..100) {
            0..8 => self.authenticate().await,
            8..20 => self.change_users(actor).await,
            20..38 => self.change_roles(actor).await,
            38..72 => self.call_kv(actor).await,
            72..82 => self.call_lease(actor).await,
            82..88 => self.call_maintenance(actor).await,
            88..94 => {
                let create = WatchCreateRequest {
                    key: match self.rng.random_range(0..10) {
                        0 => Bytes::new(),
                        _ => self.random_key(),
                    },
                    range_end: self.random_range_end(),
                    // -1 is invalid, and 0 means the current revision.
                    start_revision: self.rng.random_range(-1..1),
                    ..WatchCreateRequest::default()
                };
                let (cairn, etcd) = tokio::join!(
                    self.cairn.watch(actor, &create),
                    self.etcd.watch(actor, &create)
                );
                assert_same_result(actor, &create, &Ok(cairn), &Ok(etcd));
            }
            94..97 => assert_same!(self, actor, auth.auth_status(AuthStatusRequest {})),
            97 if self.rng.random_bool(0.2) => {
                assert_same!(self, actor, auth.auth_disable(AuthDisableRequest {}));
            }
            _ => assert_same!(self, actor, auth.auth_enable(AuthEnableRequest {})),
        }
    }

    /// Creates all users with one role each, and enables authentication.
    async fn create_users_and_enable_auth(&mut self) {
        let actor = Actor::User(ROOT_INDEX);
        for name in USERS {
            let message = AuthUserAddRequest {
                name: name.to_owned(),
                password: PASSWORDS[0].to_owned(),
                ..AuthUserAddRequest::default()
            };
            assert_same!(self, actor, auth.user_add(message));
        }
        for (user, role) in USERS.iter().zip(ROLES) {
            let name = role.to_owned();
            assert_same!(self, actor, auth.role_add(AuthRoleAddRequest { name }));
            let message = AuthUserGrantRoleRequest {
                user: (*user).to_owned(),
                role: role.to_owned(),
            };
            assert_same!(self, actor, auth.user_grant_role(message));
        }
        assert_same!(self, actor, auth.auth_enable(AuthEnableRequest {}));
    }

    /// Reads the store's current revision, which needs no user.
    async fn sync_revision(&mut self) {
        let actor = Actor::Anonymous;
        let (_, cairn, etcd) = call_both!(self, actor, auth.auth_status(AuthStatusRequest {}));
        assert_same_result(actor, &"status", &cairn, &etcd);
        self.revision = etcd.unwrap().header.unwrap().revision;
    }
}

/// Reads all chunks of a streamed range. Returns their keys, and the count in the last chunk.
async fn read_range_stream(
    target: &TestedServer,
    actor: Actor,
    message: RangeRequest,
) -> CallResult<(Vec<Bytes>, i64)> {
    let request = target.request(actor, message);
    let read = async {
        let mut stream = target.kv.clone().range_stream(request).await?.into_inner();
        let mut keys = Vec::new();
        let mut count = 0;
        while let Some(chunk) = stream.message().await? {
            let chunk = chunk.range_response.unwrap_or_default();
            keys.extend(chunk.kvs.into_iter().map(|kv| kv.key));
            count = chunk.count;
        }
        Ok(tonic::Response::new((keys, count)))
    };
    to_result(read.await)
}

/// Reads a whole snapshot and discards it, to find out whether the actor may take one.
async fn take_snapshot(target: &TestedServer, actor: Actor) -> CallResult<()> {
    let request = target.request(actor, SnapshotRequest {});
    let read = async {
        let mut stream = target
            .maintenance
            .clone()
            .snapshot(request)
            .await?
            .into_inner();
        while stream.message().await?.is_some() {}
        Ok(tonic::Response::new(()))
    };
    to_result(read.await)
}

/// Sends one keep-alive, and returns the lease ID and the TTL of the response.
async fn renew_lease(target: &TestedServer, actor: Actor, id: i64) -> CallResult<(i64, i64)> {
    let (_keep_open, closed) = tokio::sync::oneshot::channel::<()>();
    let requests = single_request_stream(LeaseKeepAliveRequest { id }, closed);
    let request = target.request(actor, requests);
    let renew = async {
        let stream = target.lease.clone().lease_keep_alive(request).await?;
        let response = stream.into_inner().message().await?.unwrap_or_default();
        Ok(tonic::Response::new((response.id, response.ttl)))
    };
    let renewed = tokio::time::timeout(RESPONSE_TIMEOUT, renew).await;
    to_result(renewed.expect("no renewal in time"))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn users_and_roles_behave_as_in_etcd() {
    let seed = setting("CAIRN_SEED", 1);
    let requests = setting("CAIRN_AUTH_REQUESTS", REQUESTS as u64);
    println!("CAIRN_SEED={seed} CAIRN_AUTH_REQUESTS={requests}");
    let mut pair = ServerPair::start(seed).await;
    pair.create_users_and_enable_auth().await;
    for sent in 0..requests {
        if sent % 50 == 0 {
            // Random requests may have locked root out, so restore its password and its role.
            pair.sync_revision().await;
            pair.restore_root().await;
        }
        pair.send_random_request().await;
    }
    println!("{} answered, {} refused", pair.answered, pair.refused);
    // Both outcomes must be common, or the comparison proves little.
    assert!(pair.answered > requests as usize / 5);
    assert!(pair.refused > requests as usize / 10);
    let log = pair.cairn.server.log();
    assert!(pair.cairn.tokens.values().all(|token| !log.contains(token)));
}

impl ServerPair {
    /// Logs in as root with whichever password it has. Then recreates root and its role, and enables authentication,
    /// in case random requests have undone any of these.
    async fn restore_root(&mut self) {
        let actor = Actor::User(ROOT_INDEX);
        for password in PASSWORDS {
            let message = AuthenticateRequest {
                name: "root".to_owned(),
                password: password.to_owned(),
            };
            let anonymous = Actor::Anonymous;
            let (_, cairn, etcd) = call_both!(self, anonymous, auth.authenticate(message));
            if let (Ok(cairn), Ok(etcd)) = (cairn, etcd) {
                self.cairn.tokens.insert(ROOT_INDEX, cairn.token);
                self.etcd.tokens.insert(ROOT_INDEX, etcd.token);
                break;
            }
        }
        let message = AuthUserAddRequest {
            name: "root".to_owned(),
            password: PASSWORDS[0].to_owned(),
            ..AuthUserAddRequest::default()
        };
        assert_same!(self, actor, auth.user_add(message));
        let message = AuthUserGrantRoleRequest {
            user: "root".to_owned(),
            role: "root".to_owned(),
        };
        assert_same!(self, actor, auth.user_grant_role(message));
        assert_same!(self, actor, auth.auth_enable(AuthEnableRequest {}));
    }
}

/// Creates the root user, and enables authentication.
async fn enable_auth(target: &mut TestedServer) {
    let add = AuthUserAddRequest {
        name: "root".to_owned(),
        password: "one".to_owned(),
        ..AuthUserAddRequest::default()
    };
    target.auth.user_add(add).await.unwrap();
    let grant = AuthUserGrantRoleRequest {
        user: "root".to_owned(),
        role: "root".to_owned(),
    };
    target.auth.user_grant_role(grant).await.unwrap();
    target.auth.auth_enable(AuthEnableRequest {}).await.unwrap();
}

async fn log_in_as_root(target: &mut TestedServer) -> CallResult<String> {
    let message = AuthenticateRequest {
        name: "root".to_owned(),
        password: "one".to_owned(),
    };
    to_result(target.auth.authenticate(message).await).map(|response| response.token)
}

/// An unused token expires. Each use extends a token's life.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unused_token_expires() {
    for kind in [Kind::Cairn, Kind::Etcd] {
        let mut target = TestedServer::start(kind, &["--auth-token-ttl=4"]).await;
        enable_auth(&mut target).await;
        // Get two tokens with a TTL of four seconds. Token 0 is used for eight seconds, and token 1 stays unused.
        for token_index in 0..2 {
            let token = log_in_as_root(&mut target).await.unwrap();
            target.tokens.insert(token_index, token);
        }

        let range = RangeRequest {
            key: "a".into(),
            ..RangeRequest::default()
        };
        let began = std::time::Instant::now();
        let mut is_late = false;
        // Token 0 must stay valid, unless a busy machine has delayed a call so much that it could expire.
        while began.elapsed() < Duration::from_secs(8) {
            let before = std::time::Instant::now();
            let request = target.request(Actor::User(0), range.clone());
            let result = target.kv.clone().range(request).await;
            is_late |= before.elapsed() > Duration::from_secs(2);
            assert!(is_late || result.is_ok(), "{kind:?}: {result:?}");
            tokio::time::sleep(Duration::from_millis(300)).await;
        }

        let request = target.request(Actor::User(1), range.clone());
        let refused = to_result(target.kv.clone().range(request).await).unwrap_err();
        let text = "etcdserver: invalid auth token".to_owned();
        assert_eq!(refused, (Code::Unauthenticated, text), "{kind:?}");
        if kind == Kind::Cairn {
            // The token names a log index that does not exist. etcd waits for that index until the caller gives up.
            let request = target.request(Actor::InvalidToken("x.18446744073709551615"), range);
            let (code, _) = to_result(target.kv.clone().range(request).await).unwrap_err();
            assert_eq!(code, Code::Unauthenticated);
        }
    }
}

/// A watch stream with several watchers.
struct WatchStream {
    requests: mpsc::Sender<WatchRequest>,
    responses: Streaming<WatchResponse>,
}

impl WatchStream {
    /// Creates a watcher for each prefix. Watcher IDs start at 0.
    async fn open(target: &TestedServer, actor: Actor, prefixes: &[&'static str]) -> Self {
        let (requests, outbound) = mpsc::channel(prefixes.len());
        for prefix in prefixes {
            let create = WatchCreateRequest {
                key: (*prefix).into(),
                range_end: prefix_end(prefix),
                ..WatchCreateRequest::default()
            };
            let request_union = Some(RequestUnion::CreateRequest(create));
            let request = WatchRequest { request_union };
            requests.send(request).await.unwrap();
        }
        let outbound = tokio_stream::wrappers::ReceiverStream::new(outbound);
        let mut watch = target.watch.clone();
        let opened = watch.watch(target.request(actor, outbound));
        let mut watches = Self {
            requests,
            responses: opened.await.unwrap().into_inner(),
        };
        for _ in prefixes {
            let created = watches.next().await;
            assert!(created.created && !created.canceled, "{created:?}");
        }
        watches
    }

    async fn next(&mut self) -> WatchResponse {
        tokio::time::timeout(RESPONSE_TIMEOUT, self.responses.message())
            .await
            .expect("no watch response in time")
            .unwrap()
            .unwrap()
    }

    /// Asserts that the next response has one event, for this watcher and this key.
    async fn assert_event(&mut self, watch_id: i64, key: &str) {
        let response = self.next().await;
        let keys: Vec<&[u8]> = response
            .events
            .iter()
            .map(|event| &event.kv.as_ref().unwrap().key[..])
            .collect();
        assert_eq!((response.watch_id, keys), (watch_id, vec![key.as_bytes()]));
    }

    /// Asserts that the next response cancels this watcher, with etcd's message for a denied watch.
    async fn assert_revoked(&mut self, watch_id: i64) {
        let response = self.next().await;
        let reason = "rpc error: code = PermissionDenied desc = etcdserver: permission denied";
        assert!(
            response.canceled && response.events.is_empty(),
            "{response:?}"
        );
        assert_eq!(response.watch_id, watch_id);
        assert_eq!(response.cancel_reason, reason);
        // Send a cancel request, as Go's client does for each watcher that the server has canceled.
        let cancel = WatchCancelRequest { watch_id };
        let request_union = Some(RequestUnion::CancelRequest(cancel));
        let request = WatchRequest { request_union };
        self.requests.send(request).await.unwrap();
    }
}

/// The range end for a prefix of letters and slashes.
fn prefix_end(prefix: &str) -> Bytes {
    let (last, leading_bytes) = prefix.as_bytes().split_last().unwrap();
    [leading_bytes, &[last + 1]].concat().into()
}

/// Creates the roles `a`, `b` and `c`, which grant read access to the keys with that prefix, and `users` with their
/// roles.
async fn create_readers(target: &mut TestedServer, users: &[(&str, &[&str])]) {
    for role in ["a", "b", "c"] {
        let name = role.to_owned();
        target
            .auth
            .role_add(AuthRoleAddRequest { name })
            .await
            .unwrap();
        let grant = AuthRoleGrantPermissionRequest {
            name: role.to_owned(),
            perm: Some(Permission {
                perm_type: 0, // READ
                key: format!("{role}/").into(),
                range_end: prefix_end(&format!("{role}/")),
            }),
        };
        target.auth.role_grant_permission(grant).await.unwrap();
    }

    for (name, roles) in users {
        let add = AuthUserAddRequest {
            name: (*name).to_owned(),
            password: "one".to_owned(),
            ..AuthUserAddRequest::default()
        };
        target.auth.user_add(add).await.unwrap();
        for role in *roles {
            let grant = AuthUserGrantRoleRequest {
                user: (*name).to_owned(),
                role: (*role).to_owned(),
            };
            target.auth.user_grant_role(grant).await.unwrap();
        }
    }
}

/// Cairn cancels a watcher whose user loses the permission. etcd checks permissions only when a watch is created.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watch_is_canceled_when_permission_is_revoked() {
    let root = Actor::User(ROOT_INDEX);
    let ann = Actor::User(1);
    let bob = Actor::User(2);
    let mut target = TestedServer::start(Kind::Cairn, &[]).await;
    create_readers(
        &mut target,
        &[("ann", &["a", "b"]), ("bob", &["a", "b", "c"])],
    )
    .await;
    // This stream is opened while authentication is disabled, and is never canceled: its client may have credentials,
    // but had no reason to send them.
    let mut pre_auth_watches = WatchStream::open(&target, Actor::Anonymous, &["a/"]).await;
    enable_auth(&mut target).await;
    for (index, name) in ["root", "ann", "bob"].into_iter().enumerate() {
        let message = AuthenticateRequest {
            name: name.to_owned(),
            password: "one".to_owned(),
        };
        let token = target.auth.authenticate(message).await.unwrap();
        target.tokens.insert(index, token.into_inner().token);
    }

    // Watcher IDs follow the order of the prefixes.
    let (watcher_of_a, watcher_of_b) = (0, 1);
    let mut ann_watches = WatchStream::open(&target, ann, &["a/", "b/"]).await;
    let mut bob_watches = WatchStream::open(&target, bob, &["a/", "b/"]).await;
    let put = async |target: &TestedServer, key: &'static str| {
        let put = PutRequest {
            key: key.into(),
            ..PutRequest::default()
        };
        target
            .kv
            .clone()
            .put(target.request(root, put))
            .await
            .unwrap();
    };
    macro_rules! by_root {
        ($call:ident($request:expr)) => {{
            let request = target.request(root, $request);
            target.auth.$call(request).await.unwrap();
        }};
    }
    let revoke = |user: &str, role: &str| AuthUserRevokeRoleRequest {
        name: user.to_owned(),
        role: role.to_owned(),
    };

    put(&target, "a/1").await;
    for watches in [&mut ann_watches, &mut bob_watches, &mut pre_auth_watches] {
        watches.assert_event(watcher_of_a, "a/1").await;
    }

    // ann loses access to `a/`. Not even a write that follows immediately is delivered, but `b/` still is.
    by_root!(user_revoke_role(revoke("ann", "a")));
    put(&target, "a/2").await;
    ann_watches.assert_revoked(watcher_of_a).await;
    put(&target, "b/1").await;
    ann_watches.assert_event(watcher_of_b, "b/1").await;
    // A user that keeps the permission is not affected by other changes.
    by_root!(user_revoke_role(revoke("bob", "c")));
    bob_watches.assert_event(watcher_of_a, "a/2").await;
    bob_watches.assert_event(watcher_of_b, "b/1").await;

    // The watcher is also canceled when nothing is written.
    let name = "ann".to_owned();
    by_root!(user_delete(AuthUserDeleteRequest { name }));
    ann_watches.assert_revoked(watcher_of_b).await;

    // Changes made while authentication is disabled take effect when it is enabled again.
    by_root!(auth_disable(AuthDisableRequest {}));
    target
        .auth
        .user_revoke_role(revoke("bob", "b"))
        .await
        .unwrap();
    put(&target, "b/2").await;
    bob_watches.assert_event(watcher_of_b, "b/2").await;
    target.auth.auth_enable(AuthEnableRequest {}).await.unwrap();
    bob_watches.assert_revoked(watcher_of_b).await;
    let token = log_in_as_root(&mut target).await.unwrap();
    target.tokens.insert(ROOT_INDEX, token);
    put(&target, "a/3").await;
    bob_watches.assert_event(watcher_of_a, "a/3").await;
    pre_auth_watches.assert_event(watcher_of_a, "a/2").await;
    pre_auth_watches.assert_event(watcher_of_a, "a/3").await;
}

/// A failed login costs the same for every name, or else the response time would reveal which users exist. The test
/// compares CPU work, because elapsed time depends on the machine's load.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn login_cost_hides_unknown_users() {
    const LOGINS: usize = 8;
    // This bcrypt cost overrides the low one of `TestedServer::start`, so hashing is nearly all the work of a login.
    let mut target = TestedServer::start(Kind::Cairn, &["--bcrypt-cost=10"]).await;
    let add = AuthUserAddRequest {
        name: "tls".to_owned(),
        options: Some(UserAddOptions { no_password: true }),
        ..AuthUserAddRequest::default()
    };
    target.auth.user_add(add).await.unwrap();
    enable_auth(&mut target).await;

    // Measure a user with a password, an unknown user, and a user without a password.
    let mut cpu_seconds = HashMap::new();
    for name in ["root", "nosuch", "tls"] {
        let before = target.server.cpu();
        for _ in 0..LOGINS {
            let message = AuthenticateRequest {
                name: name.to_owned(),
                password: "wrong".to_owned(),
            };
            let refused = target.auth.authenticate(message).await.unwrap_err();
            let text = refused.message();
            assert!(text.contains("authentication failed"), "{refused}");
        }
        cpu_seconds.insert(name, target.server.cpu() - before);
    }
    for name in ["nosuch", "tls"] {
        let ratio = cpu_seconds[name] / cpu_seconds["root"];
        assert!((0.5..2.0).contains(&ratio), "{name}: {cpu_seconds:?}");
    }
}

#[tokio::test]
async fn invalid_token_is_logged_by_fingerprint() {
    const TOKEN: &str = "nonsense.1";
    for kind in [Kind::Cairn, Kind::Etcd] {
        let mut target = TestedServer::start(kind, &[]).await;
        enable_auth(&mut target).await;
        let range = RangeRequest {
            key: "a".into(),
            ..RangeRequest::default()
        };
        for _ in 0..20 {
            let request = target.request(Actor::InvalidToken(TOKEN), range.clone());
            target.kv.clone().range(request).await.unwrap_err();
        }

        let log = target.server.log();
        let lines: Vec<&str> = log
            .lines()
            .filter(|line| line.contains("invalid auth token"))
            .collect();
        assert!(!lines.is_empty(), "{kind:?}: {log}");
        // The fingerprint is a prefix of the token's SHA-256.
        let have_fingerprint = lines
            .iter()
            .all(|line| line.contains("\"token-fingerprint\":\"0c52db23c9ab\""));
        assert!(have_fingerprint, "{kind:?}: {lines:?}");
        assert!(!log.contains(TOKEN), "{kind:?}: {log}");
        if kind == Kind::Cairn {
            assert_eq!(
                lines.len(),
                1,
                "repeated failures must not flood the log: {lines:?}"
            );
        }
    }
}
