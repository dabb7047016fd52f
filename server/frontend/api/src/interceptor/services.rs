//! Wraps the services, so that their handlers need not know about the interceptor or the table of access. Every method
//! must be listed here, or the crate does not compile.

use futures::{Stream, StreamExt};
use prost::Message;
use proto::{
    cairnpb::{self, journal_server::Journal, site_server::Site, usage_server::Usage},
    etcdserverpb::{
        auth_server::Auth, cluster_server::Cluster, kv_server::Kv, lease_server::Lease,
        maintenance_server::Maintenance, *,
    },
    framed,
    v3electionpb::{self as election, election_server::Election},
    v3lockpb::{self as lock, lock_server::Lock},
};
use tonic::{Request, Response, Status, Streaming};

use super::{Call, ClientInfo};
use crate::{
    FullBackend, auth::AuthService, cluster::ClusterService, election::ElectionService, gate,
    journal::JournalService, kv::KvService, lease::LeaseService, lock::LockService,
    maintenance::MaintenanceService, methods::index_of, site::SiteService, stream::Responses,
    usage::UsageService,
};

/// A service whose calls are intercepted.
pub(crate) struct Intercepted<S>(pub S);

/// Records the opening of a stream as a finished call, then throttles its responses to the caller's byte limits.
fn throttle_stream<R: Message + 'static>(
    call: Option<Box<Call>>,
    open_result: Result<Response<impl Stream<Item = Result<R, Status>> + Send + 'static>, Status>,
) -> Result<Response<Responses<R>>, Status> {
    let accounts = call.as_ref().map(|call| call.accounts());
    let accounts = std::sync::Arc::new(accounts.unwrap_or_default());
    if let Some(call) = call {
        call.end(open_result.as_ref().map(|_| &()));
    }
    if accounts.is_empty() {
        return Ok(open_result?.map(StreamExt::boxed));
    }
    let throttle_response = move |response: Result<R, Status>| {
        let accounts = accounts.clone();
        async move {
            let bytes = response.as_ref().map_or(0, Message::encoded_len);
            for account in accounts.iter() {
                account.wait_to_send().await;
                account.count_sent(bytes);
            }
            response
        }
    };
    Ok(open_result?.map(|responses| responses.then(throttle_response).boxed()))
}

/// Implements a gRPC service for [`Intercepted`] from three lists of methods: unary calls, server `streams`, and
/// `not_intercepted` calls, which pass directly to the wrapped service.
macro_rules! intercept {
    ($trait:ident for $service:ident, $name:literal {
        $($unary:ident $method:literal ($request:ty) -> $response:ty;)*
    } streams {
        $($stream:ident $stream_method:literal ($stream_request:ty) -> $stream_type:ident of $item:ty;)*
    } not_intercepted {
        $($direct:ident ($direct_request:ty) -> $direct_response:ty $(, type $direct_stream_type:ident)?;)*
    }) => {
        #[tonic::async_trait]
        impl<B: FullBackend> $trait for Intercepted<$service<B>> {
            $(async fn $unary(&self, request: Request<$request>) -> Result<Response<$response>, Status> {
                let Intercepted(service) = self;
                let backend = &service.backend;
                let method = const { index_of($name, $method) };
                let call = Call::begin(backend, ClientInfo::from_request(backend, &request), method, request.get_ref()).await?;
                let reply = match gate::check(backend, method, &request).await {
                    Ok(()) => service.$unary(request).await,
                    Err(refusal) => Err(refusal),
                };
                if let Some(mut call) = call {
                    // LeaseRevoke passes the deleted keys in the response's extensions, for the audit record.
                    if let Some(revoked) = reply.as_ref().ok().and_then(|reply| reply.extensions().get()) {
                        call.description.add_revoked(revoked);
                    }
                    call.end(reply.as_ref().map(Response::get_ref));
                }
                reply
            })*

            $(type $stream_type = Responses<$item>;

            async fn $stream(&self, request: Request<$stream_request>) -> Result<Response<Self::$stream_type>, Status> {
                let Intercepted(service) = self;
                let backend = &service.backend;
                let method = const { index_of($name, $stream_method) };
                let call = Call::begin(backend, ClientInfo::from_request(backend, &request), method, request.get_ref()).await?;
                let opened = match gate::check(backend, method, &request).await {
                    Ok(()) => service.$stream(request).await,
                    Err(refusal) => Err(refusal),
                };
                throttle_stream(call, opened)
            })*

            $($(type $direct_stream_type = $direct_response;)?

            async fn $direct(&self, request: Request<$direct_request>) -> Result<Response<$direct_response>, Status> {
                self.0.$direct(request).await
            })*
        }
    };
}

// Range, Put, DeleteRange and Txn are intercepted in `KvCall::serve` instead, which also covers their fast path.
intercept! { Kv for KvService, "etcdserverpb.KV" {
    compact "Compact" (CompactionRequest) -> CompactionResponse;
} streams {
    range_stream "RangeStream" (RangeRequest) -> RangeStreamStream of RangeStreamResponse;
} not_intercepted {
    range (RangeRequest) -> framed::RangeResponse;
    put (PutRequest) -> PutResponse;
    delete_range (DeleteRangeRequest) -> DeleteRangeResponse;
    txn (proto::Undecoded) -> TxnResponse;
}}

intercept! { Lease for LeaseService, "etcdserverpb.Lease" {
    lease_grant "LeaseGrant" (LeaseGrantRequest) -> LeaseGrantResponse;
    lease_revoke "LeaseRevoke" (LeaseRevokeRequest) -> LeaseRevokeResponse;
    lease_time_to_live "LeaseTimeToLive" (LeaseTimeToLiveRequest) -> LeaseTimeToLiveResponse;
    lease_leases "LeaseLeases" (LeaseLeasesRequest) -> LeaseLeasesResponse;
} streams {} not_intercepted {
    lease_keep_alive (Streaming<LeaseKeepAliveRequest>) -> Responses<LeaseKeepAliveResponse>, type LeaseKeepAliveStream;
}}

intercept! { Lock for LockService, "v3lockpb.Lock" {
    lock "Lock" (lock::LockRequest) -> lock::LockResponse;
    unlock "Unlock" (lock::UnlockRequest) -> lock::UnlockResponse;
} streams {} not_intercepted {}}

intercept! { Election for ElectionService, "v3electionpb.Election" {
    campaign "Campaign" (election::CampaignRequest) -> election::CampaignResponse;
    proclaim "Proclaim" (election::ProclaimRequest) -> election::ProclaimResponse;
    leader "Leader" (election::LeaderRequest) -> election::LeaderResponse;
    resign "Resign" (election::ResignRequest) -> election::ResignResponse;
} streams {
    observe "Observe" (election::LeaderRequest) -> ObserveStream of election::LeaderResponse;
} not_intercepted {}}

// Each row: the Rust method, the gRPC method name, the request type and the response type.
intercept! { Auth for AuthService, "etcdserverpb.Auth" {
    authenticate "Authenticate" (AuthenticateRequest) -> AuthenticateResponse;
    auth_enable "AuthEnable" (AuthEnableRequest) -> AuthEnableResponse;
    auth_disable "AuthDisable" (AuthDisableRequest) -> AuthDisableResponse;
    auth_status "AuthStatus" (AuthStatusRequest) -> AuthStatusResponse;
    user_add "UserAdd" (AuthUserAddRequest) -> AuthUserAddResponse;
    user_get "UserGet" (AuthUserGetRequest) -> AuthUserGetResponse;
    user_list "UserList" (AuthUserListRequest) -> AuthUserListResponse;
    user_delete "UserDelete" (AuthUserDeleteRequest) -> AuthUserDeleteResponse;
    user_change_password "UserChangePassword" (AuthUserChangePasswordRequest) -> AuthUserChangePasswordResponse;
    user_grant_role "UserGrantRole" (AuthUserGrantRoleRequest) -> AuthUserGrantRoleResponse;
    user_revoke_role "UserRevokeRole" (AuthUserRevokeRoleRequest) -> AuthUserRevokeRoleResponse;
    role_add "RoleAdd" (AuthRoleAddRequest) -> AuthRoleAddResponse;
    role_get "RoleGet" (AuthRoleGetRequest) -> AuthRoleGetResponse;
    role_list "RoleList" (AuthRoleListRequest) -> AuthRoleListResponse;
    role_delete "RoleDelete" (AuthRoleDeleteRequest) -> AuthRoleDeleteResponse;
    role_grant_permission "RoleGrantPermission" (AuthRoleGrantPermissionRequest) -> AuthRoleGrantPermissionResponse;
    role_revoke_permission "RoleRevokePermission" (AuthRoleRevokePermissionRequest) -> AuthRoleRevokePermissionResponse;
} streams {} not_intercepted {}}

intercept! { Cluster for ClusterService, "etcdserverpb.Cluster" {
    member_add "MemberAdd" (MemberAddRequest) -> MemberAddResponse;
    member_remove "MemberRemove" (MemberRemoveRequest) -> MemberRemoveResponse;
    member_update "MemberUpdate" (MemberUpdateRequest) -> MemberUpdateResponse;
    member_list "MemberList" (MemberListRequest) -> MemberListResponse;
    member_promote "MemberPromote" (MemberPromoteRequest) -> MemberPromoteResponse;
} streams {} not_intercepted {}}

// Each row: the Rust method, the gRPC method name, the request type and the response type.
intercept! { Maintenance for MaintenanceService, "etcdserverpb.Maintenance" {
    alarm "Alarm" (AlarmRequest) -> AlarmResponse;
    status "Status" (StatusRequest) -> StatusResponse;
    defragment "Defragment" (DefragmentRequest) -> DefragmentResponse;
    hash "Hash" (HashRequest) -> HashResponse;
    hash_kv "HashKV" (HashKvRequest) -> HashKvResponse;
    move_leader "MoveLeader" (MoveLeaderRequest) -> MoveLeaderResponse;
    downgrade "Downgrade" (DowngradeRequest) -> DowngradeResponse;
} streams {
    snapshot "Snapshot" (SnapshotRequest) -> SnapshotStream of SnapshotResponse;
} not_intercepted {}}

intercept! { Journal for JournalService, "cairnpb.Journal" {} streams {
    follow "Follow" (cairnpb::FollowRequest) -> FollowStream of cairnpb::FollowResponse;
} not_intercepted {}}

intercept! { Site for SiteService, "cairnpb.Site" {
    status "Status" (cairnpb::SiteStatusRequest) -> cairnpb::SiteStatus;
    change "Change" (cairnpb::SiteChange) -> cairnpb::SiteChanged;
} streams {} not_intercepted {}}

intercept! { Usage for UsageService, "cairnpb.Usage" {
    list "List" (cairnpb::UsageRequest) -> cairnpb::UsageResponse;
    sample "Sample" (cairnpb::SampleRequest) -> cairnpb::SampleResponse;
} streams {} not_intercepted {}}
