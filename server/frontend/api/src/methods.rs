//! The table of access: the routes of a client port, their permitted callers, and the members that serve them.
//! Also gRPC's status codes.

use self::{
    Callers::{Anyone, ByRequest, Root, User},
    ServedBy::{All, Learners, Voters},
};

/// gRPC's codes, by number.
pub(crate) const CODES: [&str; 17] = [
    "OK",
    "Canceled",
    "Unknown",
    "InvalidArgument",
    "DeadlineExceeded",
    "NotFound",
    "AlreadyExists",
    "PermissionDenied",
    "ResourceExhausted",
    "FailedPrecondition",
    "Aborted",
    "OutOfRange",
    "Unimplemented",
    "Internal",
    "Unavailable",
    "DataLoss",
    "Unauthenticated",
];
// Indexes into `CODES`.
pub(crate) const OK: usize = 0;
pub(crate) const CANCELED: usize = 1;
pub(crate) const UNKNOWN: usize = 2;
pub(crate) const DEADLINE_EXCEEDED: usize = 4;

pub(crate) const UNARY: &str = "unary";
pub(crate) const BIDI_STREAM: &str = "bidi_stream";
const SERVER_STREAM: &str = "server_stream";

/// The permitted callers of a route while authentication is enabled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Callers {
    Anyone,
    /// Any caller with a token or a certificate.
    User,
    /// A user with the role `root`.
    Root,
    /// It depends on the request. The check is made on the state that the call reads or changes.
    ByRequest,
}

/// The members that serve a method. Each variant includes those before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ServedBy {
    /// Voters, and standbys that have a copy.
    Voters,
    /// Learners too.
    Learners,
    /// A standby without a copy too, although it has no users.
    All,
}

/// A gRPC method, with its rule of access.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Method {
    pub service: &'static str,
    pub name: &'static str,
    /// The value of the label `grpc_type`.
    pub kind: &'static str,
    pub callers: Callers,
    pub served_by: ServedBy,
}

impl Method {
    /// Whether its calls can pile up, while they wait for events, for requests or for other callers.
    pub fn is_lasting(&self) -> bool {
        self.kind != UNARY || matches!(self.name, "Lock" | "Campaign")
    }
}

const fn method(
    service: &'static str,
    name: &'static str,
    kind: &'static str,
    callers: Callers,
    served_by: ServedBy,
) -> Method {
    Method {
        service,
        name,
        kind,
        callers,
        served_by,
    }
}

/// All methods of a client port. `gate.rs` applies their rules, and one without a row is unknown.
#[rustfmt::skip]
pub(crate) const METHODS: &[Method] = &[
    method("cairnpb.Journal", "Follow", SERVER_STREAM, Root, Learners),
    method("cairnpb.Site", "Change", UNARY, Root, All),
    method("cairnpb.Site", "Status", UNARY, ByRequest, All),
    method("cairnpb.Usage", "List", UNARY, Root, Learners),
    method("cairnpb.Usage", "Sample", UNARY, Root, Learners),
    method("etcdserverpb.Auth", "AuthDisable", UNARY, ByRequest, Voters),
    method("etcdserverpb.Auth", "AuthEnable", UNARY, ByRequest, Voters),
    method("etcdserverpb.Auth", "AuthStatus", UNARY, Anyone, Voters),
    method("etcdserverpb.Auth", "Authenticate", UNARY, Anyone, Voters),
    method("etcdserverpb.Auth", "RoleAdd", UNARY, ByRequest, Voters),
    method("etcdserverpb.Auth", "RoleDelete", UNARY, ByRequest, Voters),
    method("etcdserverpb.Auth", "RoleGet", UNARY, ByRequest, Voters),
    method("etcdserverpb.Auth", "RoleGrantPermission", UNARY, ByRequest, Voters),
    method("etcdserverpb.Auth", "RoleList", UNARY, ByRequest, Voters),
    method("etcdserverpb.Auth", "RoleRevokePermission", UNARY, ByRequest, Voters),
    method("etcdserverpb.Auth", "UserAdd", UNARY, ByRequest, Voters),
    method("etcdserverpb.Auth", "UserChangePassword", UNARY, ByRequest, Voters),
    method("etcdserverpb.Auth", "UserDelete", UNARY, ByRequest, Voters),
    method("etcdserverpb.Auth", "UserGet", UNARY, ByRequest, Voters),
    method("etcdserverpb.Auth", "UserGrantRole", UNARY, ByRequest, Voters),
    method("etcdserverpb.Auth", "UserList", UNARY, ByRequest, Voters),
    method("etcdserverpb.Auth", "UserRevokeRole", UNARY, ByRequest, Voters),
    method("etcdserverpb.Cluster", "MemberAdd", UNARY, Root, Voters),
    method("etcdserverpb.Cluster", "MemberList", UNARY, ByRequest, Voters),
    method("etcdserverpb.Cluster", "MemberPromote", UNARY, Root, Voters),
    method("etcdserverpb.Cluster", "MemberRemove", UNARY, Root, Voters),
    method("etcdserverpb.Cluster", "MemberUpdate", UNARY, Root, Voters),
    method("etcdserverpb.KV", "Compact", UNARY, Root, Voters),
    method("etcdserverpb.KV", "DeleteRange", UNARY, ByRequest, Voters),
    method("etcdserverpb.KV", "Put", UNARY, ByRequest, Voters),
    method("etcdserverpb.KV", "Range", UNARY, ByRequest, Voters),
    method("etcdserverpb.KV", "RangeStream", SERVER_STREAM, ByRequest, Voters),
    method("etcdserverpb.KV", "Txn", UNARY, ByRequest, Voters),
    method("etcdserverpb.Lease", "LeaseGrant", UNARY, ByRequest, Voters),
    method("etcdserverpb.Lease", "LeaseKeepAlive", BIDI_STREAM, ByRequest, Voters),
    method("etcdserverpb.Lease", "LeaseLeases", UNARY, ByRequest, Voters),
    method("etcdserverpb.Lease", "LeaseRevoke", UNARY, ByRequest, Voters),
    method("etcdserverpb.Lease", "LeaseTimeToLive", UNARY, ByRequest, Voters),
    method("etcdserverpb.Maintenance", "Alarm", UNARY, User, Voters),
    method("etcdserverpb.Maintenance", "Defragment", UNARY, Root, Voters),
    method("etcdserverpb.Maintenance", "Downgrade", UNARY, Root, Voters),
    method("etcdserverpb.Maintenance", "Hash", UNARY, Root, Voters),
    method("etcdserverpb.Maintenance", "HashKV", UNARY, Root, Voters),
    method("etcdserverpb.Maintenance", "MoveLeader", UNARY, Root, Voters),
    method("etcdserverpb.Maintenance", "Snapshot", SERVER_STREAM, Root, Learners),
    method("etcdserverpb.Maintenance", "Status", UNARY, User, Learners),
    method("etcdserverpb.Watch", "Watch", BIDI_STREAM, ByRequest, Voters),
    method("grpc.health.v1.Health", "Check", UNARY, Anyone, Voters),
    method("grpc.health.v1.Health", "List", UNARY, Anyone, Voters),
    method("grpc.health.v1.Health", "Watch", SERVER_STREAM, Anyone, Voters),
    method("v3electionpb.Election", "Campaign", UNARY, ByRequest, Voters),
    method("v3electionpb.Election", "Leader", UNARY, ByRequest, Voters),
    method("v3electionpb.Election", "Observe", SERVER_STREAM, ByRequest, Voters),
    method("v3electionpb.Election", "Proclaim", UNARY, ByRequest, Voters),
    method("v3electionpb.Election", "Resign", UNARY, ByRequest, Voters),
    method("v3lockpb.Lock", "Lock", UNARY, ByRequest, Voters),
    method("v3lockpb.Lock", "Unlock", UNARY, ByRequest, Voters),
];

/// The same for HTTP, by the beginning of the path. The JSON gateway makes gRPC calls.
pub(crate) const HTTP_ROUTES: &[(&str, Callers)] = &[
    ("/debug/clients", Root),
    ("/debug/pprof/", Anyone),
    ("/debug/vars", Anyone),
    ("/health", Anyone),
    ("/livez", Anyone),
    ("/metrics", Anyone),
    ("/readyz", Anyone),
    ("/v3/", ByRequest),
    ("/v3beta/", ByRequest),
    ("/version", Anyone),
];

/// The index of a method in [`METHODS`]. Use it only in constants, where an unknown method is a compile error.
pub(crate) const fn index_of(service: &str, method: &str) -> usize {
    let mut index = 0;
    loop {
        let listed = METHODS[index];
        // `==` on strings is not available in a const function.
        if listed.service.eq_ignore_ascii_case(service) && listed.name.eq_ignore_ascii_case(method)
        {
            return index;
        }
        index += 1;
    }
}
