//! What each request does, as limits and the audit stream need to know it. Passwords and tokens are never part of it.

use audit::{Details, Operation, OperationKind};
use bytes::Bytes;
use prost::Message;
use proto::{
    cairnpb::{FollowRequest, UsageRequest, UsageResponse},
    etcdserverpb::{
        alarm_request::AlarmAction, range_request::SortTarget, request_op::Request,
        response_op::Response, *,
    },
    framed, v3electionpb as election, v3lockpb as lock,
};
use serde_json::{Value, json};
use state::Revoked;

use crate::concurrency::{first, key_of, prefix_of};

/// A request.
#[derive(Default)]
pub(crate) struct Description {
    pub operations: Vec<Operation>,
    pub details: Details,
    /// The ranges that it goes through.
    pub scans: Vec<Scan>,
    /// Whether it is recorded only with `--cairn-audit-reads`, or when it is denied.
    pub is_read: bool,
    /// Whether it ends as soon as the server can answer, and so takes a seat.
    pub is_short: bool,
    pub is_login: bool,
    pub is_grant: bool,
    /// The lease that it has granted or revoked.
    pub lease: Option<i64>,
    /// The lease whose time to live it reads, and whether it reads the keys too.
    pub inspected: Option<(i64, bool)>,
    /// The transaction, to find the operations that ran. The clone shares keys and values.
    txn: Option<TxnRequest>,
}

/// A range whose keys a request reads or deletes one by one, however short its response is.
pub(crate) struct Scan {
    pub key: Bytes,
    pub range_end: Bytes,
    pub max_keys: u64,
}

pub(crate) trait Describe: Message {
    fn describe(&self) -> Description;
}

/// A response.
pub(crate) trait Outcome {
    fn bytes(&self) -> usize;
    fn revision(&self) -> i64;
    /// Adds what only the response shows.
    fn amend(&self, _: &mut Description) {}
}

impl Description {
    pub(super) fn add_revoked(&mut self, revoked: &Revoked) {
        let keys = revoked.first_keys.iter();
        self.operations
            .extend(keys.map(|key| delete(key, &Bytes::new())));
        self.details.push(("deleted", json!(revoked.count)));
        if let more @ 1.. = revoked.count - revoked.first_keys.len() {
            self.details.push(("moreOperations", json!(more)));
        }
    }

    fn short(mut self) -> Self {
        self.is_short = true;
        self
    }

    fn on(mut self, operation: Operation) -> Self {
        self.operations.push(operation);
        self
    }

    fn scan(&mut self, key: &Bytes, range_end: &Bytes, max_keys: u64) {
        if !range_end.is_empty() {
            self.scans.push(Scan {
                key: key.clone(),
                range_end: range_end.clone(),
                max_keys,
            });
        }
    }

    fn get(&mut self, r: &RangeRequest) {
        let filters = [
            r.min_mod_revision,
            r.max_mod_revision,
            r.min_create_revision,
            r.max_create_revision,
        ];
        // With another order or a filter, the limit applies only after all keys are read.
        let stops_early = r.limit > 0 && r.sort_target() == SortTarget::Key && filters == [0; 4];
        if !r.count_only {
            self.scan(
                &r.key,
                &r.range_end,
                if stops_early {
                    r.limit as u64
                } else {
                    u64::MAX
                },
            );
        }
        self.operations
            .push(operation(OperationKind::Get, &r.key, &r.range_end));
    }

    fn delete(&mut self, r: &DeleteRangeRequest) {
        self.scan(&r.key, &r.range_end, u64::MAX);
        self.operations.push(delete(&r.key, &r.range_end));
    }

    fn with(mut self, name: &'static str, value: impl Into<Value>) -> Self {
        self.details.push((name, value.into()));
        self
    }

    /// Adds the ID of a lease or a member as etcdctl prints it. Readers of JSON would round such a number.
    fn with_id(self, name: &'static str, id: impl std::fmt::LowerHex) -> Self {
        self.with(name, format!("{id:x}"))
    }

    fn with_range(self, key: &[u8], range_end: &[u8]) -> Self {
        let text = |bytes| String::from_utf8_lossy(bytes).into_owned();
        self.with("key", text(key))
            .with("rangeEnd", text(range_end))
    }
}

fn change() -> Description {
    Description::default()
}

fn read() -> Description {
    Description {
        is_read: true,
        ..change()
    }
}

pub(super) fn operation(kind: OperationKind, key: &Bytes, range_end: &Bytes) -> Operation {
    Operation {
        kind,
        key: key.clone(),
        range_end: range_end.clone(),
        value: None,
        lease: 0,
    }
}

fn range(r: &RangeRequest) -> Description {
    let mut description = read().short();
    description.get(r);
    description
}

fn delete(key: &Bytes, range_end: &Bytes) -> Operation {
    operation(OperationKind::Delete, key, range_end)
}

fn write(key: &Bytes, value: Option<&Bytes>, lease: i64) -> Operation {
    Operation {
        value: value.cloned(),
        lease,
        ..operation(OperationKind::Put, key, &Bytes::new())
    }
}

fn put(r: &PutRequest) -> Operation {
    write(&r.key, Some(&r.value).filter(|_| !r.ignore_value), r.lease)
}

/// The put with which a caller joins the queue of a lock or an election.
fn join(name: &[u8], value: &Bytes, lease: i64) -> Operation {
    write(&key_of(&prefix_of(name), lease), Some(value), lease)
}

/// Lists the operations of a transaction: those that ran, or without a response those of both branches.
fn flatten(r: &TxnRequest, response: Option<&TxnResponse>, into: &mut Description) {
    for compare in &r.compare {
        let (key, range_end) = (&compare.key, &compare.range_end);
        into.scan(key, range_end, u64::MAX);
        into.operations
            .push(operation(OperationKind::Compare, key, range_end));
    }
    for (ops, succeeded) in [(&r.success, true), (&r.failure, false)] {
        if response.is_some_and(|response| response.succeeded != succeeded) {
            continue;
        }
        for (at, op) in ops.iter().enumerate() {
            match &op.request {
                Some(Request::RequestRange(r)) => into.get(r),
                Some(Request::RequestPut(r)) => into.operations.push(put(r)),
                Some(Request::RequestDeleteRange(r)) => into.delete(r),
                Some(Request::RequestTxn(r)) => {
                    let nested = response.and_then(|of| of.responses.get(at)?.response.as_ref());
                    match nested {
                        Some(Response::ResponseTxn(nested)) => flatten(r, Some(nested), into),
                        _ => flatten(r, None, into),
                    }
                }
                None => {}
            }
        }
    }
}

fn txn(r: &TxnRequest) -> Description {
    let mut description = change().short();
    flatten(r, None, &mut description);
    description.is_read = !description.operations.iter().any(Operation::is_write);
    description.txn = Some(r.clone());
    description
}

macro_rules! describe {
    ($($request:ty => |$r:pat_param| $description:expr,)*) => {
        $(impl Describe for $request {
            fn describe(&self) -> Description {
                let $r = self;
                $description
            }
        })*
    };
}

describe! {
    RangeRequest => |r| range(r),
    PutRequest => |r| change().short().on(put(r)),
    DeleteRangeRequest => |r| {
        let mut description = change().short();
        description.delete(r);
        description
    },
    TxnRequest => |r| txn(r),
    CompactionRequest => |r| change().with("compactRevision", r.revision),
    WatchCreateRequest => |r| read().on(operation(OperationKind::Watch, &r.key, &r.range_end)),

    LeaseGrantRequest => |r| Description { is_grant: true, ..change().short().with("ttl", r.ttl) },
    LeaseRevokeRequest => |r| Description { lease: Some(r.id), ..change().short().with_id("lease", r.id) },
    LeaseTimeToLiveRequest => |r| Description { inspected: Some((r.id, r.keys)), ..read().short().with_id("lease", r.id) },
    LeaseLeasesRequest => |_| read().short(),

    lock::LockRequest => |r| change().on(join(&r.name, &Bytes::new(), r.lease)),
    lock::UnlockRequest => |r| change().short().on(delete(&r.key, &Bytes::new())),
    election::CampaignRequest => |r| change().on(join(&r.name, &r.value, r.lease)),
    election::ProclaimRequest => |r| {
        let leader = r.leader.clone().unwrap_or_default();
        change().short().on(write(&leader.key, Some(&r.value), leader.lease))
    },
    election::ResignRequest => |r| {
        let leader = r.leader.clone().unwrap_or_default();
        change().short().on(delete(&leader.key, &Bytes::new()))
    },
    election::LeaderRequest => |r| range(&first(&prefix_of(&r.name))),

    AuthenticateRequest => |r| Description { is_login: true, ..change().short().with("name", &*r.name) },
    AuthEnableRequest => |_| change(),
    AuthDisableRequest => |_| change(),
    AuthStatusRequest => |_| read(),
    AuthUserAddRequest => |r| change().with("name", &*r.name),
    AuthUserGetRequest => |r| read().with("name", &*r.name),
    AuthUserListRequest => |_| read(),
    AuthUserDeleteRequest => |r| change().with("name", &*r.name),
    AuthUserChangePasswordRequest => |r| change().with("name", &*r.name),
    AuthUserGrantRoleRequest => |r| change().with("name", &*r.user).with("role", &*r.role),
    AuthUserRevokeRoleRequest => |r| change().with("name", &*r.name).with("role", &*r.role),
    AuthRoleAddRequest => |r| change().with("role", &*r.name),
    AuthRoleGetRequest => |r| read().with("role", &*r.role),
    AuthRoleListRequest => |_| read(),
    AuthRoleDeleteRequest => |r| change().with("role", &*r.role),
    AuthRoleGrantPermissionRequest => |r| {
        let granted = r.perm.clone().unwrap_or_default();
        let description = change().with("role", &*r.name).with("permission", granted.perm_type().as_str_name());
        description.with_range(&granted.key, &granted.range_end)
    },
    AuthRoleRevokePermissionRequest => |r| change().with("role", &*r.role).with_range(&r.key, &r.range_end),

    MemberAddRequest => |r| change().with("peerURLs", r.peer_ur_ls.join(",")).with("isLearner", r.is_learner),
    MemberRemoveRequest => |r| change().with_id("memberID", r.id),
    MemberUpdateRequest => |r| change().with_id("memberID", r.id).with("peerURLs", r.peer_ur_ls.join(",")),
    MemberPromoteRequest => |r| change().with_id("memberID", r.id),
    MemberListRequest => |_| read(),

    AlarmRequest => |r| match r.action() {
        AlarmAction::Get => read(),
        action => {
            let description = change().with("action", action.as_str_name());
            description.with("alarm", r.alarm().as_str_name()).with_id("memberID", r.member_id)
        }
    },
    StatusRequest => |_| read(),
    HashRequest => |_| read(),
    HashKvRequest => |_| read(),
    DefragmentRequest => |_| change(),
    MoveLeaderRequest => |r| change().with_id("memberID", r.target_id),
    DowngradeRequest => |r| change().with("action", r.action().as_str_name()).with("version", &*r.version),
    // These two copy all keys, so they are always recorded.
    SnapshotRequest => |_| change(),
    FollowRequest => |_| change(),
    UsageRequest => |_| read(),
}

macro_rules! outcomes {
    ($($response:ty $(=> |$r:ident, $description:ident| $amend:expr)?,)*) => {
        $(impl Outcome for $response {
            fn bytes(&self) -> usize {
                self.encoded_len()
            }

            fn revision(&self) -> i64 {
                self.header.map_or(0, |header| header.revision)
            }

            $(fn amend(&self, $description: &mut Description) {
                let $r = self;
                $amend;
            })?
        })*
    };
}

outcomes! {
    framed::RangeResponse, PutResponse, CompactionResponse,
    DeleteRangeResponse => |r, description| description.details.push(("deleted", json!(r.deleted))),
    TxnResponse => |r, description| {
        description.operations.clear();
        flatten(&description.txn.take().unwrap_or_default(), Some(r), description);
        description.details.push(("succeeded", json!(r.succeeded)));
    },
    LeaseGrantResponse => |r, description| {
        description.lease = Some(r.id);
        description.details.push(("lease", json!(format!("{:x}", r.id))));
    },
    LeaseRevokeResponse, LeaseTimeToLiveResponse, LeaseLeasesResponse,
    lock::LockResponse => |r, description| description.operations[0].key = r.key.clone(),
    lock::UnlockResponse,
    election::CampaignResponse => |r, description| {
        description.operations[0].key = r.leader.clone().unwrap_or_default().key;
    },
    election::ProclaimResponse, election::ResignResponse, election::LeaderResponse,
    AuthenticateResponse, AuthEnableResponse, AuthDisableResponse, AuthStatusResponse,
    AuthUserAddResponse, AuthUserGetResponse, AuthUserListResponse, AuthUserDeleteResponse,
    AuthUserChangePasswordResponse, AuthUserGrantRoleResponse, AuthUserRevokeRoleResponse,
    AuthRoleAddResponse, AuthRoleGetResponse, AuthRoleListResponse, AuthRoleDeleteResponse,
    AuthRoleGrantPermissionResponse, AuthRoleRevokePermissionResponse,
    MemberAddResponse => |r, description| {
        let id = r.member.as_ref().map_or(0, |member| member.id);
        description.details.push(("memberID", json!(format!("{id:x}"))));
    },
    MemberRemoveResponse, MemberUpdateResponse, MemberPromoteResponse, MemberListResponse,
    AlarmResponse, StatusResponse, HashResponse, HashKvResponse, DefragmentResponse,
    MoveLeaderResponse, DowngradeResponse,
}

/// The start of a stream or a watcher.
impl Outcome for () {
    fn bytes(&self) -> usize {
        0
    }

    fn revision(&self) -> i64 {
        0
    }
}

impl Outcome for UsageResponse {
    fn bytes(&self) -> usize {
        self.encoded_len()
    }

    fn revision(&self) -> i64 {
        0
    }
}
