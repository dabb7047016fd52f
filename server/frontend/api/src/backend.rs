//! The interface between the API layer and the server runtime. Requests and responses are the protobuf types. The API
//! layer completes a response header that the backend omits or leaves at zero.
//!
//! Each trait has one implementation. They exist so that this crate, with its tests and fuzz targets, builds without
//! raft and RocksDB. A service names only the traits that it calls.

use std::{future::Future, sync::Arc, time::Duration};

use budget::Budget;
use bytes::Bytes;
use proto::{
    cairnpb::{FollowResponse, Position, SiteChanged, SiteStatus, site_change::Change},
    etcdserverpb::{
        AlarmMember, AlarmRequest, AlarmResponse, AuthRoleAddRequest, AuthRoleDeleteRequest,
        AuthRoleGetRequest, AuthRoleGrantPermissionRequest, AuthRoleRevokePermissionRequest,
        AuthUserAddRequest, AuthUserChangePasswordRequest, AuthUserDeleteRequest,
        AuthUserGetRequest, AuthUserGrantRoleRequest, AuthUserRevokeRoleRequest,
        AuthenticateRequest, CompactionRequest, CompactionResponse, DeleteRangeRequest,
        DeleteRangeResponse, DowngradeRequest, HashKvRequest, HashKvResponse, HashResponse,
        LeaseGrantRequest, LeaseGrantResponse, LeaseLeasesResponse, LeaseRevokeRequest,
        LeaseRevokeResponse, LeaseTimeToLiveRequest, LeaseTimeToLiveResponse, Member,
        MemberAddRequest, MemberUpdateRequest, PutRequest, PutResponse, RangeRequest,
        RangeResponse, StatusResponse, TxnRequest, TxnResponse, WatchCreateRequest,
    },
    framed,
};
use state::{AuthReply, Error};
use tokio::sync::mpsc;

use crate::{Caller, Interceptor, Meter, SlowThresholds, SnapshotFile, eviction::Eviction};

/// The cancel reason of a watcher whose user may not read its keys, formatted as a Go gRPC error.
pub const PERMISSION_DENIED: &str =
    "rpc error: code = PermissionDenied desc = etcdserver: permission denied";

/// The IDs of this member and its cluster. Constant for the life of the process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Identity {
    /// The cluster's ID.
    pub cluster_id: u64,
    /// This member's ID.
    pub member_id: u64,
}

/// This member's current raft state and revision. Reading it takes no lock and does no I/O.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MemberState {
    /// The latest revision that reads can see; an empty store has 1.
    pub revision: i64,
    /// The raft term.
    pub term: u64,
    /// The leader's member ID; 0 when there is none.
    pub leader: u64,
    /// Whether this member is a learner.
    pub is_learner: bool,
    /// Whether this member is a standby that has no data yet.
    pub lacks_copy: bool,
    /// How long there has been no leader; `None` while there is one.
    pub leaderless_for: Option<Duration>,
}

/// Space on a member's disk for a snapshot of another member, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SnapshotRoom {
    /// Free space.
    pub free: u64,
    /// Free space that the member needs to receive a snapshot.
    pub needed: u64,
}

/// The position of an entry in the raft log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LogEntry {
    /// The entry's raft term.
    pub term: u64,
    /// The entry's raft index.
    pub index: u64,
}

/// Limits that the API layer enforces before it calls the backend.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// Maximum size of a request, in bytes.
    pub max_request_bytes: usize,
    /// Maximum number of operations in one transaction.
    pub max_txn_ops: usize,
    /// Maximum number of streams on one connection.
    pub max_concurrent_streams: u32,
    /// How long a stream that requires a leader stays open after the leader is lost.
    pub leaderless_grace: Duration,
    /// The thresholds for logging slow requests.
    pub slow: SlowThresholds,
}

/// The versions that `/version` shows.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Versions {
    /// The server's version.
    pub server: String,
    /// The cluster's version; `None` until it is decided.
    pub cluster: Option<String>,
    /// The storage version; `None` until it is set.
    pub storage: Option<String>,
}

/// The auth revision at which a read was permitted; `None` when no permission is checked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReadPermit(pub Option<u64>);

/// What has allowed a watch. The default is for a watch while authentication is disabled. As in etcd, that continues
/// after authentication is enabled, because its client had no way to present credentials.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WatchPermit {
    /// The user whose permissions allow it.
    pub user: Option<Arc<str>>,
    /// The hash of the user's password, if the client has logged in with that.
    pub password_hash: Option<Bytes>,
}

/// Why a member refuses or ends a journal stream.
#[derive(Clone, Debug, thiserror::Error)]
pub enum JournalError {
    /// The log no longer has the next entry. The value is the first index that it has.
    #[error("the log of this member begins at entry {0}: ask another member, or take a new base")]
    Gone(u64),
    /// The log has a different entry at this index, or ends before it.
    #[error("entry {0} is not the one that this cluster has there: it has another history")]
    OtherHistory(u64),
    /// The last applied entry is not in the log, because it came with a snapshot.
    #[error(
        "the log of this member is empty: ask another member, or try again after the next write"
    )]
    Empty,
    /// The maximum number of readers is reached.
    #[error("{0} readers follow the journal of this member already: ask another member")]
    Busy(usize),
    /// The member cannot determine the commit index, or is stopping.
    #[error(transparent)]
    Failed(#[from] Error),
}

/// A request of the Auth service. Passwords are as clients send them.
#[expect(missing_docs, reason = "each is the RPC of its name")]
#[derive(Clone, PartialEq)]
pub enum AuthRequest {
    Enable,
    Disable,
    Status,
    Authenticate(AuthenticateRequest),
    UserAdd(AuthUserAddRequest),
    UserGet(AuthUserGetRequest),
    UserList,
    UserDelete(AuthUserDeleteRequest),
    UserChangePassword(AuthUserChangePasswordRequest),
    UserGrantRole(AuthUserGrantRoleRequest),
    UserRevokeRole(AuthUserRevokeRoleRequest),
    RoleAdd(AuthRoleAddRequest),
    RoleGet(AuthRoleGetRequest),
    RoleList,
    RoleDelete(AuthRoleDeleteRequest),
    RoleGrantPermission(AuthRoleGrantPermissionRequest),
    RoleRevokePermission(AuthRoleRevokePermissionRequest),
}

/// The state of the server that every service needs. Clones are cheap and refer to the same server.
///
/// The API layer validates requests before it calls. The backend handles semantic errors, backpressure and the request
/// timeout: every future ends in bounded time.
pub trait Backend: Clone + Send + Sync + 'static {
    /// The IDs of this member and its cluster.
    fn identity(&self) -> Identity;
    /// This member's current raft state and revision.
    fn member_state(&self) -> MemberState;
    /// The configured limits.
    fn limits(&self) -> Limits;
    /// The versions that `/version` reports.
    fn versions(&self) -> Versions;
    /// The alarms that are raised, from local state.
    fn alarms(&self) -> Vec<AlarmMember>;
    /// The counters that the API layer updates for each call.
    fn meter(&self) -> &Arc<Meter>;
    /// The memory budget for clients.
    fn budget(&self) -> &Budget;
    /// Renders all of the server's metrics in Prometheus' text format.
    fn metrics(&self) -> String;
    /// Whether load balancers should send clients to this member. It may take a moment to try a read.
    fn is_serving(&self) -> impl Future<Output = bool> + Send;
    /// Whether this member drains its clients.
    fn eviction(&self) -> &Arc<Eviction>;
    /// Why this member is unhealthy, if it is.
    fn health_problem(&self) -> Option<contract::health::Problem>;
    /// Why probes must fail, if they must: this member drains its clients, or could not get a write committed. It
    /// waits for a write that is late.
    fn probe_problem(&self) -> impl Future<Output = Option<String>> + Send;
    /// Whether calls must identify their user, because authentication is enabled. Cheap to read.
    fn needs_credentials(&self) -> bool;
    /// Waits until this member has applied every entry that was committed when the call began.
    fn wait_linearizable(&self) -> impl Future<Output = Result<(), Error>> + Send;
    /// Like [`Backend::wait_linearizable`], before a caller reads keys. That also needs this site to be the primary.
    fn wait_readable(&self, caller: &Caller) -> impl Future<Output = Result<(), Error>> + Send;
    /// Names the other site, for a client that this one refuses.
    fn other_site(&self) -> Option<String>;
    /// Whether another site has replaced this cluster, which cannot follow it.
    fn is_superseded(&self) -> bool;
}

/// The queries that the rate limiter and the audit stream make about callers and keys.
pub trait InterceptorBackend: Backend {
    /// The limits and the audit stream; `None` if neither is configured. Constant for the life of the process.
    fn interceptor(&self) -> Option<&Interceptor>;
    /// The name of a caller; `None` if authentication is disabled, or the caller has no valid credentials.
    fn user_name(&self, caller: &Caller) -> impl Future<Output = Option<String>> + Send;
    /// Whether a user currently may write (if `is_write`) or read the keys in `[key, range_end)`.
    fn is_permitted(
        &self,
        user: Option<&str>,
        is_write: bool,
        key: &[u8],
        range_end: &[u8],
    ) -> bool;
    /// An upper bound of the number of keys in `[key, range_end)`. It does no I/O.
    fn key_count_at_most(&self, key: &[u8], range_end: &[u8]) -> u64;
    /// The length of a key's value in this member's state; `None` if the key does not exist.
    fn value_length(&self, key: &[u8]) -> Option<usize>;
    /// How full the store is.
    fn room(&self) -> limiter::Room;
    /// Whether a lease has at most `limit` keys in this member's state. The cost is bounded by `limit`.
    fn has_few_keys(&self, lease: i64, limit: usize) -> bool;
}

/// Users and their permissions.
pub trait AuthBackend: InterceptorBackend {
    /// Checks that a caller may read `[key, range_end)` now. An empty end means the single key. Pass the result to
    /// [`AuthBackend::recheck_permit`].
    fn permit_read(
        &self,
        caller: &Caller,
        key: &[u8],
        range_end: &[u8],
    ) -> impl Future<Output = Result<ReadPermit, Error>> + Send;
    /// Checks that a caller may watch `[key, range_end)`. Pass the result to [`WatchHandle::create`].
    fn permit_watch(
        &self,
        caller: &Caller,
        key: &[u8],
        range_end: &[u8],
    ) -> impl Future<Output = Result<WatchPermit, Error>> + Send;
    /// Checks that users and roles have not changed since a permit was issued.
    ///
    /// # Errors
    /// `AuthOldRevision` if they have.
    fn recheck_permit(&self, permit: ReadPermit) -> Result<(), Error>;
    /// Checks that a caller is an authenticated user, if authentication is enabled.
    fn require_user(&self, caller: &Caller) -> impl Future<Output = Result<(), Error>> + Send;
    /// Checks that a caller has the root role, if authentication is enabled.
    fn require_root(&self, caller: &Caller) -> impl Future<Output = Result<(), Error>> + Send;
    /// Executes a request of the Auth service.
    fn auth(
        &self,
        caller: &Caller,
        request: AuthRequest,
    ) -> impl Future<Output = Result<AuthReply, Error>> + Send;
}

/// Reads, writes and watches.
pub trait KvBackend: AuthBackend {
    /// One client's watch stream.
    type Watch: WatchHandle;
    /// Reads a range: linearizable, unless the request is serializable.
    fn range(
        &self,
        caller: &Caller,
        request: RangeRequest,
    ) -> impl Future<Output = Result<framed::RangeResponse, Error>> + Send;
    /// Reads a range from this member's applied state, even if the request is linearizable. It checks no permission.
    fn read(
        &self,
        client: budget::Client,
        request: RangeRequest,
    ) -> impl Future<Output = Result<RangeResponse, Error>> + Send;
    /// Counts a read that took longer than the threshold in [`Limits::slow`], for the metrics.
    fn count_slow_read(&self);
    /// Writes one key.
    fn put(
        &self,
        caller: &Caller,
        request: PutRequest,
    ) -> impl Future<Output = Result<PutResponse, Error>> + Send;
    /// Deletes a range.
    fn delete_range(
        &self,
        caller: &Caller,
        request: DeleteRangeRequest,
    ) -> impl Future<Output = Result<DeleteRangeResponse, Error>> + Send;
    /// Runs a transaction; the backend decides whether it can be answered locally.
    fn txn(
        &self,
        caller: &Caller,
        request: TxnRequest,
    ) -> impl Future<Output = Result<TxnResponse, Error>> + Send;
    /// Compacts history. With `physical` the future ends when the rows are deleted.
    fn compact(
        &self,
        caller: &Caller,
        request: CompactionRequest,
    ) -> impl Future<Output = Result<CompactionResponse, Error>> + Send;
    /// Opens a watch stream; dropping the handle closes it.
    fn watch(&self, caller: &Caller) -> Self::Watch;
}

/// Leases. The leader manages their deadlines, and other members forward to it.
pub trait LeaseBackend: AuthBackend {
    /// Grants a lease, whose ID is not 0.
    fn lease_grant(
        &self,
        caller: &Caller,
        request: LeaseGrantRequest,
    ) -> impl Future<Output = Result<LeaseGrantResponse, Error>> + Send;
    /// Revokes a lease with its keys.
    fn lease_revoke(
        &self,
        caller: &Caller,
        request: LeaseRevokeRequest,
    ) -> impl Future<Output = Result<(LeaseRevokeResponse, state::Revoked), Error>> + Send;
    /// Renews a lease and returns its TTL in seconds; `LeaseNotFound` if the lease does not exist.
    fn lease_keep_alive(
        &self,
        caller: &Caller,
        id: i64,
    ) -> impl Future<Output = Result<i64, Error>> + Send;
    /// The remaining TTL of a lease; -1 if the lease does not exist.
    fn lease_time_to_live(
        &self,
        caller: &Caller,
        request: LeaseTimeToLiveRequest,
    ) -> impl Future<Output = Result<LeaseTimeToLiveResponse, Error>> + Send;
    /// All leases, soonest expiry first.
    fn lease_leases(
        &self,
        caller: &Caller,
    ) -> impl Future<Output = Result<LeaseLeasesResponse, Error>> + Send;
}

/// The members of the cluster.
pub trait ClusterBackend: AuthBackend {
    /// Adds a member; returns it and all members after the change.
    fn member_add(
        &self,
        request: MemberAddRequest,
    ) -> impl Future<Output = Result<(Member, Vec<Member>), Error>> + Send;
    /// Removes a member; returns the remaining members.
    fn member_remove(&self, id: u64) -> impl Future<Output = Result<Vec<Member>, Error>> + Send;
    /// Changes a member's peer URLs; returns all members.
    fn member_update(
        &self,
        request: MemberUpdateRequest,
    ) -> impl Future<Output = Result<Vec<Member>, Error>> + Send;
    /// Promotes a learner to a voter; returns all members. A follower forwards `caller`'s credentials to the leader.
    fn member_promote(
        &self,
        caller: &Caller,
        id: u64,
    ) -> impl Future<Output = Result<Vec<Member>, Error>> + Send;
    /// All members, from local state unless `linearizable`. Any user may list them.
    fn member_list(
        &self,
        caller: &Caller,
        linearizable: bool,
    ) -> impl Future<Output = Result<Vec<Member>, Error>> + Send;
}

/// The backend of the Maintenance, Journal and Site services.
pub trait MaintenanceBackend: AuthBackend {
    /// Lists, raises or clears alarms.
    fn alarm(
        &self,
        caller: &Caller,
        request: AlarmRequest,
    ) -> impl Future<Output = Result<AlarmResponse, Error>> + Send;
    /// The member's status. Works without a leader.
    fn status(&self) -> impl Future<Output = Result<StatusResponse, Error>> + Send;
    /// The last durable entry of this member's log, committed or not; `None` if it is unknown. Reading it does no I/O.
    fn last_entry(&self) -> Option<LogEntry>;
    /// Space on this member's disk for a snapshot; `None` before the first disk check. Reading it does no I/O.
    fn snapshot_room(&self) -> Option<SnapshotRoom>;
    /// The hash of the whole state, with the revision at which it was computed.
    fn hash(&self) -> impl Future<Output = Result<HashResponse, Error>> + Send;
    /// The hash over the keys at a revision; 0 is the current one.
    fn hash_kv(
        &self,
        request: HashKvRequest,
    ) -> impl Future<Output = Result<HashKvResponse, Error>> + Send;
    /// The state as an etcd database file.
    fn snapshot(&self) -> impl Future<Output = Result<SnapshotFile, Error>> + Send;
    /// Streams the applied log entries that follow `after`. Without `after`, the stream starts after the last applied
    /// entry. Entries are produced only as fast as the receiver takes them.
    fn journal(
        &self,
        after: Option<Position>,
    ) -> impl Future<
        Output = Result<mpsc::Receiver<Result<FollowResponse, JournalError>>, JournalError>,
    > + Send;
    /// The role of this member's site.
    fn site_status(&self) -> impl Future<Output = Result<SiteStatus, Error>> + Send;
    /// Changes that role. The error has a message for the user.
    fn change_site(
        &self,
        change: Change,
    ) -> impl Future<Output = Result<SiteChanged, tonic::Status>> + Send;
    /// Rewrites the local files to reclaim space.
    fn defragment(&self) -> impl Future<Output = Result<(), Error>> + Send;
    /// Validates, enables or cancels a downgrade to the previous release. Returns the cluster version, such as "3.7".
    fn downgrade(
        &self,
        request: DowngradeRequest,
    ) -> impl Future<Output = Result<String, Error>> + Send;
    /// Transfers leadership to `target`; `NotLeader` if this member is not the leader.
    fn move_leader(&self, target: u64) -> impl Future<Output = Result<(), Error>> + Send;
}

/// All backend traits that the services of a client port need.
pub trait FullBackend: KvBackend + LeaseBackend + ClusterBackend + MaintenanceBackend {}

impl<B: KvBackend + LeaseBackend + ClusterBackend + MaintenanceBackend> FullBackend for B {}

/// One watch stream. The API layer adds the cluster ID, member ID and term to the headers of its responses.
pub trait WatchHandle: Send + 'static {
    /// Creates a watcher and returns its ID, or `None` if the request is rejected. In both cases the response comes
    /// through [`WatchHandle::next`]. The watcher is canceled with [`PERMISSION_DENIED`] when the permit's user may no
    /// longer read its keys, or has another password.
    fn create(&mut self, request: WatchCreateRequest, permit: WatchPermit) -> Option<i64>;
    /// Whether the stream has a watcher with this ID.
    fn has_watcher(&self, watch_id: i64) -> bool;
    /// Rejects a create request with a reason.
    fn reject_create(&mut self, reason: &str);
    /// Cancels a watcher; an unknown ID is ignored.
    fn cancel(&mut self, watch_id: i64);
    /// Asks for a progress response once every watcher of the stream is synced.
    fn progress(&mut self);
    /// The stream is about to end. Sends a progress response if an idle watcher might otherwise resume at a compacted
    /// revision.
    fn prepare_to_resume(&mut self);
    /// The next responses, at least one; `None` when the server ends the stream. Cancel-safe: a
    /// future that is dropped loses no response.
    fn next(&mut self) -> impl Future<Output = Option<Vec<framed::WatchResponse>>> + Send;
}
