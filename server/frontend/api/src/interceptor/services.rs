//! Wraps the services, so that their handlers need not know of the interceptor. A method that is missing here does not
//! compile.

use futures::{Stream, StreamExt, stream::BoxStream};
use prost::Message;
use proto::{
    cairnpb::{self, journal_server::Journal, usage_server::Usage},
    etcdserverpb::{
        auth_server::Auth, cluster_server::Cluster, kv_server::Kv, lease_server::Lease,
        maintenance_server::Maintenance, *,
    },
    framed,
    v3electionpb::{self as election, election_server::Election},
    v3lockpb::{self as lock, lock_server::Lock},
};
use tonic::{Request, Response, Status, Streaming};

use super::{Call, Source};
use crate::{
    Services, auth::AuthService, cluster::ClusterService, election::ElectionService,
    journal::JournalService, kv::KvService, lease::LeaseService, lock::LockService,
    maintenance::MaintenanceService, methods::index_of, usage::UsageService,
};

/// A service whose calls are intercepted.
pub(crate) struct Intercepted<S>(pub S);

type Responses<R> = BoxStream<'static, Result<R, Status>>;

/// Ends a call that has opened a stream, and sends the stream's responses within the caller's limit on bytes.
fn pace<R: Message + 'static>(
    call: Option<Box<Call>>,
    opened: Result<Response<impl Stream<Item = Result<R, Status>> + Send + 'static>, Status>,
) -> Result<Response<Responses<R>>, Status> {
    let accounts = call.as_ref().map(|call| call.accounts());
    let accounts = std::sync::Arc::new(accounts.unwrap_or_default());
    if let Some(call) = call {
        call.end(opened.as_ref().map(|_| &()));
    }
    if accounts.is_empty() {
        return Ok(opened?.map(StreamExt::boxed));
    }
    let send = move |response: Result<R, Status>| {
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
    Ok(opened?.map(|responses| responses.then(send).boxed()))
}

/// Implements a service for [`Intercepted`]. It lists unary methods, then `streams`, then those that pass `direct`ly.
macro_rules! intercept {
    ($trait:ident for $service:ident, $name:literal {
        $($unary:ident $method:literal ($request:ty) -> $response:ty;)*
    } streams {
        $($stream:ident $stream_method:literal ($stream_request:ty) -> $kind:ident of $item:ty;)*
    } direct {
        $($own:ident ($own_request:ty) -> $own_response:ty $(, type $own_kind:ident)?;)*
    }) => {
        #[tonic::async_trait]
        impl<B: Services> $trait for Intercepted<$service<B>> {
            $(async fn $unary(&self, request: Request<$request>) -> Result<Response<$response>, Status> {
                let backend = &self.0.0;
                let method = const { index_of($name, $method) };
                let call = Call::begin(backend, Source::from_request(backend, &request), method, request.get_ref()).await?;
                let reply = self.0.$unary(request).await;
                if let Some(mut call) = call {
                    if let Some(revoked) = reply.as_ref().ok().and_then(|reply| reply.extensions().get()) {
                        call.description.add_revoked(revoked);
                    }
                    call.end(reply.as_ref().map(Response::get_ref));
                }
                reply
            })*

            $(type $kind = Responses<$item>;

            async fn $stream(&self, request: Request<$stream_request>) -> Result<Response<Self::$kind>, Status> {
                let backend = &self.0.0;
                let method = const { index_of($name, $stream_method) };
                let call = Call::begin(backend, Source::from_request(backend, &request), method, request.get_ref()).await?;
                pace(call, self.0.$stream(request).await)
            })*

            $($(type $own_kind = $own_response;)?

            async fn $own(&self, request: Request<$own_request>) -> Result<Response<$own_response>, Status> {
                self.0.$own(request).await
            })*
        }
    };
}

// `KvCall::serve` intercepts the last four, because their hot calls pass there too.
intercept! { Kv for KvService, "etcdserverpb.KV" {
    compact "Compact" (CompactionRequest) -> CompactionResponse;
} streams {
    range_stream "RangeStream" (RangeRequest) -> RangeStreamStream of RangeStreamResponse;
} direct {
    range (RangeRequest) -> framed::RangeResponse;
    put (PutRequest) -> PutResponse;
    delete_range (DeleteRangeRequest) -> DeleteRangeResponse;
    txn (TxnRequest) -> TxnResponse;
}}

intercept! { Lease for LeaseService, "etcdserverpb.Lease" {
    lease_grant "LeaseGrant" (LeaseGrantRequest) -> LeaseGrantResponse;
    lease_revoke "LeaseRevoke" (LeaseRevokeRequest) -> LeaseRevokeResponse;
    lease_time_to_live "LeaseTimeToLive" (LeaseTimeToLiveRequest) -> LeaseTimeToLiveResponse;
    lease_leases "LeaseLeases" (LeaseLeasesRequest) -> LeaseLeasesResponse;
} streams {} direct {
    lease_keep_alive (Streaming<LeaseKeepAliveRequest>) -> Responses<LeaseKeepAliveResponse>, type LeaseKeepAliveStream;
}}

intercept! { Lock for LockService, "v3lockpb.Lock" {
    lock "Lock" (lock::LockRequest) -> lock::LockResponse;
    unlock "Unlock" (lock::UnlockRequest) -> lock::UnlockResponse;
} streams {} direct {}}

intercept! { Election for ElectionService, "v3electionpb.Election" {
    campaign "Campaign" (election::CampaignRequest) -> election::CampaignResponse;
    proclaim "Proclaim" (election::ProclaimRequest) -> election::ProclaimResponse;
    leader "Leader" (election::LeaderRequest) -> election::LeaderResponse;
    resign "Resign" (election::ResignRequest) -> election::ResignResponse;
} streams {
    observe "Observe" (election::LeaderRequest) -> ObserveStream of election::LeaderResponse;
} direct {}}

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
} streams {} direct {}}

intercept! { Cluster for ClusterService, "etcdserverpb.Cluster" {
    member_add "MemberAdd" (MemberAddRequest) -> MemberAddResponse;
    member_remove "MemberRemove" (MemberRemoveRequest) -> MemberRemoveResponse;
    member_update "MemberUpdate" (MemberUpdateRequest) -> MemberUpdateResponse;
    member_list "MemberList" (MemberListRequest) -> MemberListResponse;
    member_promote "MemberPromote" (MemberPromoteRequest) -> MemberPromoteResponse;
} streams {} direct {}}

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
} direct {}}

intercept! { Journal for JournalService, "cairnpb.Journal" {} streams {
    follow "Follow" (cairnpb::FollowRequest) -> FollowStream of cairnpb::FollowResponse;
} direct {}}

intercept! { Usage for UsageService, "cairnpb.Usage" {
    list "List" (cairnpb::UsageRequest) -> cairnpb::UsageResponse;
} streams {} direct {}}
