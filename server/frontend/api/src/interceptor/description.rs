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

use crate::concurrency::{first_in_queue, queue_key, queue_prefix};

/// What a request does.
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
    pub inspected_lease: Option<(i64, bool)>,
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

/// What limits and the audit stream need to know of a response.
pub(crate) trait Outcome {
    fn bytes(&self) -> usize;
    fn revision(&self) -> i64;
    /// Adds what only the response shows.
    fn add_to_description(&self, _: &mut Description) {}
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

    fn taking_seat(mut self) -> Self {
        self.is_short = true;
        self
    }

    fn with_operation(mut self, operation: Operation) -> Self {
        self.operations.push(operation);
        self
    }

    fn add_scan(&mut self, key: &Bytes, range_end: &Bytes, max_keys: u64) {
        if !range_end.is_empty() {
            self.scans.push(Scan {
                key: key.clone(),
                range_end: range_end.clone(),
                max_keys,
            });
        }
    }

    fn add_range(&mut self, r: &RangeRequest) {
        let filters = [
            r.min_mod_revision,
            r.max_mod_revision,
            r.min_create_revision,
            r.max_create_revision,
        ];
        // With another order or a filter, the limit applies only after all keys are read.
        let stops_early = r.limit > 0 && r.sort_target() == SortTarget::Key && filters == [0; 4];
        if !r.count_only {
            let max_keys = if stops_early {
                r.limit as u64
            } else {
                u64::MAX
            };
            self.add_scan(&r.key, &r.range_end, max_keys);
        }
        self.operations
            .push(operation(OperationKind::Get, &r.key, &r.range_end));
    }

    fn add_delete(&mut self, r: &DeleteRangeRequest) {
        self.add_scan(&r.key, &r.range_end, u64::MAX);
        self.operations.push(delete(&r.key, &r.range_end));
    }

    fn with_detail(mut self, name: &'static str, value: impl Into<Value>) -> Self {
        self.details.push((name, value.into()));
        self
    }

    /// Adds the ID of a lease or a member as etcdctl prints it. Readers of JSON would round such a number.
    fn with_id(self, name: &'static str, id: impl std::fmt::LowerHex) -> Self {
        self.with_detail(name, format!("{id:x}"))
    }

    fn with_range(self, key: &[u8], range_end: &[u8]) -> Self {
        let text = |bytes| String::from_utf8_lossy(bytes).into_owned();
        self.with_detail("key", text(key))
            .with_detail("rangeEnd", text(range_end))
    }
}

fn mutation() -> Description {
    Description::default()
}

fn read() -> Description {
    Description {
        is_read: true,
        ..mutation()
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
    let mut description = read().taking_seat();
    description.add_range(r);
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
fn join_queue(name: &[u8], value: &Bytes, lease: i64) -> Operation {
    write(&queue_key(&queue_prefix(name), lease), Some(value), lease)
}

/// Lists the operations of a transaction: those that ran, or without a response those of both branches.
fn add_txn_operations(
    r: &TxnRequest,
    response: Option<&TxnResponse>,
    description: &mut Description,
) {
    for compare in &r.compare {
        let key = &compare.key;
        let range_end = &compare.range_end;
        description.add_scan(key, range_end, u64::MAX);
        description
            .operations
            .push(operation(OperationKind::Compare, key, range_end));
    }

    for (ops, succeeded) in [(&r.success, true), (&r.failure, false)] {
        if response.is_some_and(|response| response.succeeded != succeeded) {
            continue;
        }
        for (index, op) in ops.iter().enumerate() {
            match &op.request {
                Some(Request::RequestRange(r)) => description.add_range(r),
                Some(Request::RequestPut(r)) => description.operations.push(put(r)),
                Some(Request::RequestDeleteRange(r)) => description.add_delete(r),
                Some(Request::RequestTxn(r)) => {
                    let nested = response
                        .and_then(|response| response.responses.get(index)?.response.as_ref());
                    match nested {
                        Some(Response::ResponseTxn(nested)) => {
                            add_txn_operations(r, Some(nested), description)
                        }
                        _ => add_txn_operations(r, None, description),
                    }
                }
                None => {}
            }
        }
    }
}

fn txn(r: &TxnRequest) -> Description {
    let mut description = mutation().taking_seat();
    add_txn_operations(r, None, &mut description);
    description.is_read = !description.operations.iter().any(Operation::is_write);
    description.txn = Some(r.clone());
    description
}

/// Implements [`Describe`] for each request type.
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

// A `mutation` is always recorded in the audit stream. A `read` is recorded only on request, or when it is denied.
describe! {
    RangeRequest => |r| range(r),
    PutRequest => |r| mutation().taking_seat().with_operation(put(r)),
    DeleteRangeRequest => |r| {
        let mut description = mutation().taking_seat();
        description.add_delete(r);
        description
    },
    TxnRequest => |r| txn(r),
    CompactionRequest => |r| mutation().with_detail("compactRevision", r.revision),
    WatchCreateRequest => |r| read().with_operation(operation(OperationKind::Watch, &r.key, &r.range_end)),

    LeaseGrantRequest => |r| Description { is_grant: true, ..mutation().taking_seat().with_detail("ttl", r.ttl) },
    LeaseRevokeRequest => |r| Description { lease: Some(r.id), ..mutation().taking_seat().with_id("lease", r.id) },
    LeaseTimeToLiveRequest => |r| Description { inspected_lease: Some((r.id, r.keys)), ..read().taking_seat().with_id("lease", r.id) },
    LeaseLeasesRequest => |_| read().taking_seat(),

    lock::LockRequest => |r| mutation().with_operation(join_queue(&r.name, &Bytes::new(), r.lease)),
    lock::UnlockRequest => |r| mutation().taking_seat().with_operation(delete(&r.key, &Bytes::new())),
    election::CampaignRequest => |r| mutation().with_operation(join_queue(&r.name, &r.value, r.lease)),
    election::ProclaimRequest => |r| {
        let leader = r.leader.clone().unwrap_or_default();
        mutation().taking_seat().with_operation(write(&leader.key, Some(&r.value), leader.lease))
    },
    election::ResignRequest => |r| {
        let leader = r.leader.clone().unwrap_or_default();
        mutation().taking_seat().with_operation(delete(&leader.key, &Bytes::new()))
    },
    election::LeaderRequest => |r| range(&first_in_queue(&queue_prefix(&r.name))),

    AuthenticateRequest => |r| Description { is_login: true, ..mutation().taking_seat().with_detail("name", &*r.name) },
    AuthEnableRequest => |_| mutation(),
    AuthDisableRequest => |_| mutation(),
    AuthStatusRequest => |_| read(),
    AuthUserAddRequest => |r| mutation().with_detail("name", &*r.name),
    AuthUserGetRequest => |r| read().with_detail("name", &*r.name),
    AuthUserListRequest => |_| read(),
    AuthUserDeleteRequest => |r| mutation().with_detail("name", &*r.name),
    AuthUserChangePasswordRequest => |r| mutation().with_detail("name", &*r.name),
    AuthUserGrantRoleRequest => |r| mutation().with_detail("name", &*r.user).with_detail("role", &*r.role),
    AuthUserRevokeRoleRequest => |r| mutation().with_detail("name", &*r.name).with_detail("role", &*r.role),
    AuthRoleAddRequest => |r| mutation().with_detail("role", &*r.name),
    AuthRoleGetRequest => |r| read().with_detail("role", &*r.role),
    AuthRoleListRequest => |_| read(),
    AuthRoleDeleteRequest => |r| mutation().with_detail("role", &*r.role),
    AuthRoleGrantPermissionRequest => |r| {
        let granted = r.perm.clone().unwrap_or_default();
        let description = mutation().with_detail("role", &*r.name).with_detail("permission", granted.perm_type().as_str_name());
        description.with_range(&granted.key, &granted.range_end)
    },
    AuthRoleRevokePermissionRequest => |r| mutation().with_detail("role", &*r.role).with_range(&r.key, &r.range_end),

    MemberAddRequest => |r| mutation().with_detail("peerURLs", r.peer_ur_ls.join(",")).with_detail("isLearner", r.is_learner),
    MemberRemoveRequest => |r| mutation().with_id("memberID", r.id),
    MemberUpdateRequest => |r| mutation().with_id("memberID", r.id).with_detail("peerURLs", r.peer_ur_ls.join(",")),
    MemberPromoteRequest => |r| mutation().with_id("memberID", r.id),
    MemberListRequest => |_| read(),

    AlarmRequest => |r| match r.action() {
        AlarmAction::Get => read(),
        action => {
            let description = mutation().with_detail("action", action.as_str_name());
            description.with_detail("alarm", r.alarm().as_str_name()).with_id("memberID", r.member_id)
        }
    },
    StatusRequest => |_| read(),
    HashRequest => |_| read(),
    HashKvRequest => |_| read(),
    DefragmentRequest => |_| mutation(),
    MoveLeaderRequest => |r| mutation().with_id("memberID", r.target_id),
    DowngradeRequest => |r| mutation().with_detail("action", r.action().as_str_name()).with_detail("version", &*r.version),
    // These two copy all keys, so they are always recorded.
    SnapshotRequest => |_| mutation(),
    FollowRequest => |_| mutation(),
    UsageRequest => |_| read(),
}

/// Implements [`Outcome`] for each response type. A closure adds what only the response shows to the description.
macro_rules! outcomes {
    ($($response:ty $(=> |$r:ident, $description:ident| $add_to_description:expr)?,)*) => {
        $(impl Outcome for $response {
            fn bytes(&self) -> usize {
                self.encoded_len()
            }

            fn revision(&self) -> i64 {
                self.header.map_or(0, |header| header.revision)
            }

            $(fn add_to_description(&self, $description: &mut Description) {
                let $r = self;
                $add_to_description;
            })?
        })*
    };
}

outcomes! {
    framed::RangeResponse, PutResponse, CompactionResponse,
    DeleteRangeResponse => |r, description| description.details.push(("deleted", json!(r.deleted))),
    TxnResponse => |r, description| {
        description.operations.clear();
        add_txn_operations(&description.txn.take().unwrap_or_default(), Some(r), description);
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
