//! The Auth service. Each call is a request that goes through the raft log.

use proto::etcdserverpb::{
    AuthDisableRequest, AuthDisableResponse, AuthEnableRequest, AuthEnableResponse,
    AuthRoleAddRequest, AuthRoleAddResponse, AuthRoleDeleteRequest, AuthRoleDeleteResponse,
    AuthRoleGetRequest, AuthRoleGetResponse, AuthRoleGrantPermissionRequest,
    AuthRoleGrantPermissionResponse, AuthRoleListRequest, AuthRoleListResponse,
    AuthRoleRevokePermissionRequest, AuthRoleRevokePermissionResponse, AuthStatusRequest,
    AuthStatusResponse, AuthUserAddRequest, AuthUserAddResponse, AuthUserChangePasswordRequest,
    AuthUserChangePasswordResponse, AuthUserDeleteRequest, AuthUserDeleteResponse,
    AuthUserGetRequest, AuthUserGetResponse, AuthUserGrantRoleRequest, AuthUserGrantRoleResponse,
    AuthUserListRequest, AuthUserListResponse, AuthUserRevokeRoleRequest,
    AuthUserRevokeRoleResponse, AuthenticateRequest, AuthenticateResponse, auth_server::Auth,
};
use state::{AuthReply, Error};
use tonic::{Request, Response, Status};

use crate::{Permissions, backend::AuthRequest, caller::Caller, gate, status};

pub(crate) struct AuthService<B>(pub B);

/// Defines RPCs that convert the request for the backend, and the backend's reply for the client.
macro_rules! calls {
    ($($method:ident, $request:ident, $response:ident, $convert_request:expr, $reply:expr;)*) => {
        #[tonic::async_trait]
        impl<B: Permissions> Auth for AuthService<B> {
            $(async fn $method(
                &self,
                request: Request<$request>,
            ) -> Result<Response<$response>, Status> {
                gate::admit_on_voter(&self.0, request.metadata()).await?;
                let caller = Caller::for_unary(&self.0, &request);
                let convert_request: fn($request) -> AuthRequest = $convert_request;
                let convert_reply: fn(AuthReply) -> Option<$response> = $reply;
                let reply = self.0.auth(&caller, convert_request(request.into_inner())).await;
                // A reply of the wrong type would be a bug in the backend.
                let response = convert_reply(reply.map_err(status::from)?);
                let mut response = response.ok_or_else(|| status::from(Error::Stopped))?;
                status::fill_header(&self.0, &mut response.header);
                Ok(Response::new(response))
            })*
        }
    };
}

/// Extracts the header of a reply that has no other fields.
macro_rules! header_only {
    ($response:ident) => {
        |reply| match reply {
            AuthReply::Done(header) => Some($response { header }),
            _ => None,
        }
    };
}

/// Extracts the response from one variant of the reply.
macro_rules! variant {
    ($kind:ident) => {
        |reply| match reply {
            AuthReply::$kind(response, ..) => Some(response),
            _ => None,
        }
    };
}

// Each row: the method, its request and response, and how to convert the request and the reply.
calls! {
    auth_enable, AuthEnableRequest, AuthEnableResponse,
        |_| AuthRequest::Enable, header_only!(AuthEnableResponse);
    auth_disable, AuthDisableRequest, AuthDisableResponse,
        |_| AuthRequest::Disable, header_only!(AuthDisableResponse);
    auth_status, AuthStatusRequest, AuthStatusResponse,
        |_| AuthRequest::Status, variant!(Status);
    authenticate, AuthenticateRequest, AuthenticateResponse,
        AuthRequest::Authenticate, variant!(Authenticated);
    user_add, AuthUserAddRequest, AuthUserAddResponse,
        AuthRequest::UserAdd, header_only!(AuthUserAddResponse);
    user_get, AuthUserGetRequest, AuthUserGetResponse,
        AuthRequest::UserGet, variant!(User);
    user_list, AuthUserListRequest, AuthUserListResponse,
        |_| AuthRequest::UserList, variant!(Users);
    user_delete, AuthUserDeleteRequest, AuthUserDeleteResponse,
        AuthRequest::UserDelete, header_only!(AuthUserDeleteResponse);
    user_change_password, AuthUserChangePasswordRequest, AuthUserChangePasswordResponse,
        AuthRequest::UserChangePassword, header_only!(AuthUserChangePasswordResponse);
    user_grant_role, AuthUserGrantRoleRequest, AuthUserGrantRoleResponse,
        AuthRequest::UserGrantRole, header_only!(AuthUserGrantRoleResponse);
    user_revoke_role, AuthUserRevokeRoleRequest, AuthUserRevokeRoleResponse,
        AuthRequest::UserRevokeRole, header_only!(AuthUserRevokeRoleResponse);
    role_add, AuthRoleAddRequest, AuthRoleAddResponse,
        AuthRequest::RoleAdd, header_only!(AuthRoleAddResponse);
    role_get, AuthRoleGetRequest, AuthRoleGetResponse,
        AuthRequest::RoleGet, variant!(Role);
    role_list, AuthRoleListRequest, AuthRoleListResponse,
        |_| AuthRequest::RoleList, variant!(Roles);
    role_delete, AuthRoleDeleteRequest, AuthRoleDeleteResponse,
        AuthRequest::RoleDelete, header_only!(AuthRoleDeleteResponse);
    role_grant_permission, AuthRoleGrantPermissionRequest, AuthRoleGrantPermissionResponse,
        AuthRequest::RoleGrantPermission, header_only!(AuthRoleGrantPermissionResponse);
    role_revoke_permission, AuthRoleRevokePermissionRequest, AuthRoleRevokePermissionResponse,
        AuthRequest::RoleRevokePermission, header_only!(AuthRoleRevokePermissionResponse);
}
