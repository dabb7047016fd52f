//! Describes what each request does, for the limiter and the audit stream. Passwords and tokens are never included.

use audit::{Details, Operation, OperationKind};
use bytes::Bytes;
use prost::Message;
use proto::{
    cairnpb::{
        FollowRequest, SampleRequest, SampleResponse, SiteChange, SiteChanged, SiteStatus,
        SiteStatusRequest, UsageRequest, UsageResponse,
    },
    etcdserverpb::{
        alarm_request::AlarmAction, range_request::SortTarget, request_op::Request,
        response_op::Response, *,
    },
    framed, v3electionpb as election, v3lockpb as lock,
};
use serde_json::{Value, json};
use state::Revoked;

use crate::concurrency::{first_in_queue, queue_key, queue_prefix};

/// What a request does, as far as the limiter and the audit stream need to know.
#[derive(Default)]
pub(crate) struct Description {
    pub operations: Vec<Operation>,
    pub details: Details,
    /// The key ranges that the request scans.
    pub scans: Vec<Scan>,
    /// Whether the request only reads. A read is audited only with `--cairn-audit-reads`, or when it is denied.
    pub is_read: bool,
    /// Whether the call counts toward concurrency limits. Locks, streams and administrative calls do not.
    pub is_concurrency_limited: bool,
    pub is_login: bool,
    /// Whether the request grants a lease.
    pub is_lease_grant: bool,
    /// Whether the put's key is named after a lease that the server has yet to grant, so that it replaces no value.
    pub puts_new_key: bool,
    /// The ID of the lease that the request granted or revoked.
    pub lease: Option<i64>,
    /// For a LeaseTimeToLive request: the lease's ID, and whether the request also lists the lease's keys.
    pub inspected_lease: Option<(i64, bool)>,
    /// A copy of the transaction, used to find the operations that ran. It shares keys and values with the original.
    txn: Option<TxnRequest>,
}

/// A key range that a request visits key by key. Its cost depends on the range, not on the size of the response.
pub(crate) struct Scan {
    pub key: Bytes,
    pub range_end: Bytes,
    pub max_keys: u64,
}

/// A request that can describe itself to the limiter and the audit stream.
pub(crate) trait Describe: Message {
    fn describe(&self) -> Description;
}

/// What limits and the audit stream need to know of a response.
pub(crate) trait DescribeResponse {
    fn size_in_bytes(&self) -> usize;
    /// 0 for a response without a header.
    fn revision(&self) -> i64 {
        0
    }
    /// Adds the facts that are known only from the response, such as the ID of a new lease.
    fn add_to_description(&self, _: &mut Description) {}
}

impl Description {
    /// Adds a delete operation for each of the first keys of a revoked lease, and the number of all deleted keys.
    pub(super) fn add_revoked(&mut self, revoked: &Revoked) {
        let keys = revoked.first_keys.iter();
        self.operations
            .extend(keys.map(|key| delete_operation(key, &Bytes::new())));
        self.details.push(("deleted", json!(revoked.count)));
        let unlisted_keys = revoked.count - revoked.first_keys.len();
        if unlisted_keys > 0 {
            self.details.push(("moreOperations", json!(unlisted_keys)));
        }
    }

    /// Makes the call count toward concurrency limits.
    fn concurrency_limited(mut self) -> Self {
        self.is_concurrency_limited = true;
        self
    }

    fn with_operation(mut self, operation: Operation) -> Self {
        self.operations.push(operation);
        self
    }

    /// Records that the request visits up to `max_keys` keys of a range; `u64::MAX` means all. A single key is no scan.
    fn add_scan(&mut self, key: &Bytes, range_end: &Bytes, max_keys: u64) {
        if !range_end.is_empty() {
            self.scans.push(Scan {
                key: key.clone(),
                range_end: range_end.clone(),
                max_keys,
            });
        }
    }

    fn add_range(&mut self, request: &RangeRequest) {
        let filters = [
            request.min_mod_revision,
            request.max_mod_revision,
            request.min_create_revision,
            request.max_create_revision,
        ];
        // When sorting by anything but the key, or filtering by revision, the limit applies only after all keys are
        // read.
        let stops_early = request.limit > 0
            && request.sort_target() == SortTarget::Key
            && filters.iter().all(|&revision| revision == 0);
        if !request.count_only {
            let max_keys = if stops_early {
                request.limit as u64
            } else {
                u64::MAX
            };
            self.add_scan(&request.key, &request.range_end, max_keys);
        }
        self.operations.push(operation(
            OperationKind::Get,
            &request.key,
            &request.range_end,
        ));
    }

    fn add_delete(&mut self, request: &DeleteRangeRequest) {
        self.add_scan(&request.key, &request.range_end, u64::MAX);
        self.operations
            .push(delete_operation(&request.key, &request.range_end));
    }

    fn with_detail(mut self, name: &'static str, value: impl Into<Value>) -> Self {
        self.details.push((name, value.into()));
        self
    }

    /// Adds a lease or member ID in hexadecimal, as etcdctl prints it. JSON parsers would round it as a number.
    fn with_id(self, name: &'static str, id: impl std::fmt::LowerHex) -> Self {
        self.with_detail(name, format!("{id:x}"))
    }

    fn with_range(self, key: &[u8], range_end: &[u8]) -> Self {
        let text = |bytes| String::from_utf8_lossy(bytes).into_owned();
        self.with_detail("key", text(key))
            .with_detail("rangeEnd", text(range_end))
    }
}

/// An empty description of a request that is always audited.
fn always_audited() -> Description {
    Description::default()
}

/// An empty description of a request that is audited only with `--cairn-audit-reads`, or when it is denied.
fn read() -> Description {
    Description {
        is_read: true,
        ..Description::default()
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

fn describe_range(request: &RangeRequest) -> Description {
    let mut description = read().concurrency_limited();
    description.add_range(request);
    description
}

fn delete_operation(key: &Bytes, range_end: &Bytes) -> Operation {
    operation(OperationKind::Delete, key, range_end)
}

fn write_operation(key: &Bytes, value: Option<&Bytes>, lease: i64) -> Operation {
    Operation {
        value: value.cloned(),
        lease,
        ..operation(OperationKind::Put, key, &Bytes::new())
    }
}

fn put_operation(request: &PutRequest) -> Operation {
    let value = (!request.ignore_value).then_some(&request.value);
    write_operation(&request.key, value, request.lease)
}

/// A call that joins the queue of a lock or an election with a put.
fn describe_join(name: &[u8], value: &Bytes, lease: i64) -> Description {
    let put = write_operation(&queue_key(&queue_prefix(name), lease), Some(value), lease);
    Description {
        puts_new_key: lease == 0,
        ..always_audited().with_operation(put)
    }
}

/// Adds a transaction's operations: with a response only those that ran, without one those of both branches.
fn add_txn_operations(
    request: &TxnRequest,
    response: Option<&TxnResponse>,
    description: &mut Description,
) {
    for compare in &request.compare {
        let key = &compare.key;
        let range_end = &compare.range_end;
        description.add_scan(key, range_end, u64::MAX);
        description
            .operations
            .push(operation(OperationKind::Compare, key, range_end));
    }

    for (ops, is_success_branch) in [(&request.success, true), (&request.failure, false)] {
        if response.is_some_and(|response| response.succeeded != is_success_branch) {
            continue;
        }
        for (index, op) in ops.iter().enumerate() {
            match &op.request {
                Some(Request::RequestRange(range_op)) => description.add_range(range_op),
                Some(Request::RequestPut(put_op)) => {
                    description.operations.push(put_operation(put_op))
                }
                Some(Request::RequestDeleteRange(delete_op)) => description.add_delete(delete_op),
                Some(Request::RequestTxn(nested_txn)) => {
                    let op_response = response
                        .and_then(|response| response.responses.get(index)?.response.as_ref());
                    let nested_response = match op_response {
                        Some(Response::ResponseTxn(nested_response)) => Some(nested_response),
                        _ => None,
                    };
                    add_txn_operations(nested_txn, nested_response, description);
                }
                None => {}
            }
        }
    }
}

fn describe_txn(request: &TxnRequest) -> Description {
    let mut description = always_audited().concurrency_limited();
    // There is no response yet, so this adds the operations of both branches.
    add_txn_operations(request, None, &mut description);
    description.is_read = !description.operations.iter().any(Operation::is_write);
    description.txn = Some(request.clone());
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

// Each row maps a request `r` to its description. A `read` is audited only with `--cairn-audit-reads`, or if denied.
describe! {
    RangeRequest => |r| describe_range(r),
    PutRequest => |r| always_audited().concurrency_limited().with_operation(put_operation(r)),
    DeleteRangeRequest => |r| {
        let mut description = always_audited().concurrency_limited();
        description.add_delete(r);
        description
    },
    TxnRequest => |r| describe_txn(r),
    CompactionRequest => |r| always_audited().with_detail("compactRevision", r.revision),
    WatchCreateRequest => |r| read().with_operation(operation(OperationKind::Watch, &r.key, &r.range_end)),

    LeaseGrantRequest => |r| Description { is_lease_grant: true, ..always_audited().concurrency_limited().with_detail("ttl", r.ttl) },
    LeaseRevokeRequest => |r| Description { lease: Some(r.id), ..always_audited().concurrency_limited().with_id("lease", r.id) },
    LeaseTimeToLiveRequest => |r| Description { inspected_lease: Some((r.id, r.keys)), ..read().concurrency_limited().with_id("lease", r.id) },
    LeaseLeasesRequest => |_| read().concurrency_limited(),

    lock::LockRequest => |r| describe_join(&r.name, &Bytes::new(), r.lease),
    lock::UnlockRequest => |r| always_audited().concurrency_limited().with_operation(delete_operation(&r.key, &Bytes::new())),
    election::CampaignRequest => |r| describe_join(&r.name, &r.value, r.lease),
    election::ProclaimRequest => |r| {
        let leader = r.leader.clone().unwrap_or_default();
        always_audited().concurrency_limited().with_operation(write_operation(&leader.key, Some(&r.value), leader.lease))
    },
    election::ResignRequest => |r| {
        let leader = r.leader.clone().unwrap_or_default();
        always_audited().concurrency_limited().with_operation(delete_operation(&leader.key, &Bytes::new()))
    },
    election::LeaderRequest => |r| describe_range(&first_in_queue(&queue_prefix(&r.name))),

    // Authentication requests. Their descriptions never include passwords.
    AuthenticateRequest => |r| Description { is_login: true, ..always_audited().concurrency_limited().with_detail("name", &*r.name) },
    AuthEnableRequest => |_| always_audited(),
    AuthDisableRequest => |_| always_audited(),
    AuthStatusRequest => |_| read(),
    AuthUserAddRequest => |r| always_audited().with_detail("name", &*r.name),
    AuthUserGetRequest => |r| read().with_detail("name", &*r.name),
    AuthUserListRequest => |_| read(),
    AuthUserDeleteRequest => |r| always_audited().with_detail("name", &*r.name),
    AuthUserChangePasswordRequest => |r| always_audited().with_detail("name", &*r.name),
    AuthUserGrantRoleRequest => |r| always_audited().with_detail("name", &*r.user).with_detail("role", &*r.role),
    AuthUserRevokeRoleRequest => |r| always_audited().with_detail("name", &*r.name).with_detail("role", &*r.role),
    AuthRoleAddRequest => |r| always_audited().with_detail("role", &*r.name),
    AuthRoleGetRequest => |r| read().with_detail("role", &*r.role),
    AuthRoleListRequest => |_| read(),
    AuthRoleDeleteRequest => |r| always_audited().with_detail("role", &*r.role),
    AuthRoleGrantPermissionRequest => |r| {
        let granted = r.perm.clone().unwrap_or_default();
        let description = always_audited().with_detail("role", &*r.name).with_detail("permission", granted.perm_type().as_str_name());
        description.with_range(&granted.key, &granted.range_end)
    },
    AuthRoleRevokePermissionRequest => |r| always_audited().with_detail("role", &*r.role).with_range(&r.key, &r.range_end),

    // Requests of the Cluster and Maintenance services.
    MemberAddRequest => |r| always_audited().with_detail("peerURLs", r.peer_ur_ls.join(",")).with_detail("isLearner", r.is_learner),
    MemberRemoveRequest => |r| always_audited().with_id("memberID", r.id),
    MemberUpdateRequest => |r| always_audited().with_id("memberID", r.id).with_detail("peerURLs", r.peer_ur_ls.join(",")),
    MemberPromoteRequest => |r| always_audited().with_id("memberID", r.id),
    MemberListRequest => |_| read(),

    AlarmRequest => |r| match r.action() {
        AlarmAction::Get => read(),
        action => {
            let description = always_audited().with_detail("action", action.as_str_name());
            description.with_detail("alarm", r.alarm().as_str_name()).with_id("memberID", r.member_id)
        }
    },
    StatusRequest => |_| read(),
    HashRequest => |_| read(),
    HashKvRequest => |_| read(),
    DefragmentRequest => |_| always_audited(),
    MoveLeaderRequest => |r| always_audited().with_id("memberID", r.target_id),
    DowngradeRequest => |r| always_audited().with_detail("action", r.action().as_str_name()).with_detail("version", &*r.version),
    // A snapshot and following the journal only read, but they copy all keys, so they are always audited.
    SnapshotRequest => |_| always_audited(),
    FollowRequest => |_| always_audited(),
    SiteStatusRequest => |_| read(),
    SiteChange => |r| always_audited().with_detail("change", r.change.as_ref().map(|change| format!("{change:?}"))),
    UsageRequest => |_| read(),
    SampleRequest => |_| read(),
}

/// Implements [`DescribeResponse`] for each type. An optional closure adds facts from the response to the description.
macro_rules! outcomes {
    ($($response:ty $(=> |$r:ident, $description:ident| $add_to_description:expr)?,)*) => {
        $(impl DescribeResponse for $response {
            fn size_in_bytes(&self) -> usize {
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

// A row with `=>` completes the request's audit description from the response `r`. The other types add nothing.
outcomes! {
    framed::RangeResponse, PutResponse, CompactionResponse,
    DeleteRangeResponse => |r, description| description.details.push(("deleted", json!(r.deleted))),
    TxnResponse => |r, description| {
        // Replace the operations of both branches with those that ran.
        description.operations.clear();
        add_txn_operations(&description.txn.take().unwrap_or_default(), Some(r), description);
        description.details.push(("succeeded", json!(r.succeeded)));
    },
    LeaseGrantResponse => |r, description| {
        description.lease = Some(r.id);
        description.details.push(("lease", json!(format!("{:x}", r.id))));
    },
    LeaseRevokeResponse, LeaseTimeToLiveResponse, LeaseLeasesResponse,
    // The request's only operation puts the lock's key. That key contains the lease ID, which may be known only now.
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

/// The outcome of opening a stream or creating a watcher, which has no response message.
impl DescribeResponse for () {
    fn size_in_bytes(&self) -> usize {
        0
    }
}

/// Implements [`DescribeResponse`] for responses without a header.
macro_rules! headerless {
    ($($response:ty),*) => {
        $(impl DescribeResponse for $response {
            fn size_in_bytes(&self) -> usize {
                self.encoded_len()
            }
        })*
    };
}

headerless!(UsageResponse, SampleResponse, SiteStatus, SiteChanged);
