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

use crate::{AuthBackend, backend::AuthRequest, caller::Caller, status};

pub(crate) struct AuthService<B> {
    pub backend: B,
}

/// Defines RPCs that convert the request for the backend, and the backend's reply for the client.
macro_rules! auth_rpcs {
    ($($method:ident, $request:ident, $response:ident, $convert_request:expr, $convert_reply:expr;)*) => {
        #[tonic::async_trait]
        impl<B: AuthBackend> Auth for AuthService<B> {
            $(async fn $method(
                &self,
                request: Request<$request>,
            ) -> Result<Response<$response>, Status> {
                let caller = Caller::from_request_if_auth_enabled(&self.backend, &request);
                let convert_request: fn($request) -> AuthRequest = $convert_request;
                let convert_reply: fn(AuthReply) -> Option<$response> = $convert_reply;
                let reply = self.backend.auth(&caller, convert_request(request.into_inner())).await;
                // A reply of the wrong type would be a backend bug. The client then gets `Stopped` instead of a panic.
                let response = convert_reply(reply.map_err(status::from_error)?);
                let mut response = response.ok_or_else(|| status::from_error(Error::Stopped))?;
                status::fill_header(&self.backend, &mut response.header);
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
macro_rules! from_reply_variant {
    ($kind:ident) => {
        |reply| match reply {
            AuthReply::$kind(response, ..) => Some(response),
            _ => None,
        }
    };
}

// Each row: method, request type, response type, then the conversions of the request and of the backend's reply.
auth_rpcs! {
    auth_enable, AuthEnableRequest, AuthEnableResponse,
        |_| AuthRequest::Enable, header_only!(AuthEnableResponse);
    auth_disable, AuthDisableRequest, AuthDisableResponse,
        |_| AuthRequest::Disable, header_only!(AuthDisableResponse);
    auth_status, AuthStatusRequest, AuthStatusResponse,
        |_| AuthRequest::Status, from_reply_variant!(Status);
    authenticate, AuthenticateRequest, AuthenticateResponse,
        AuthRequest::Authenticate, from_reply_variant!(Authenticated);
    user_add, AuthUserAddRequest, AuthUserAddResponse,
        AuthRequest::UserAdd, header_only!(AuthUserAddResponse);
    user_get, AuthUserGetRequest, AuthUserGetResponse,
        AuthRequest::UserGet, from_reply_variant!(User);
    user_list, AuthUserListRequest, AuthUserListResponse,
        |_| AuthRequest::UserList, from_reply_variant!(Users);
    user_delete, AuthUserDeleteRequest, AuthUserDeleteResponse,
        AuthRequest::UserDelete, header_only!(AuthUserDeleteResponse);
    user_change_password, AuthUserChangePasswordRequest, AuthUserChangePasswordResponse,
        AuthRequest::UserChangePassword, header_only!(AuthUserChangePasswordResponse);
    // All rows: method, request type, response type, request conversion, reply conversion.
    user_grant_role, AuthUserGrantRoleRequest, AuthUserGrantRoleResponse,
        AuthRequest::UserGrantRole, header_only!(AuthUserGrantRoleResponse);
    user_revoke_role, AuthUserRevokeRoleRequest, AuthUserRevokeRoleResponse,
        AuthRequest::UserRevokeRole, header_only!(AuthUserRevokeRoleResponse);
    role_add, AuthRoleAddRequest, AuthRoleAddResponse,
        AuthRequest::RoleAdd, header_only!(AuthRoleAddResponse);
    role_get, AuthRoleGetRequest, AuthRoleGetResponse,
        AuthRequest::RoleGet, from_reply_variant!(Role);
    role_list, AuthRoleListRequest, AuthRoleListResponse,
        |_| AuthRequest::RoleList, from_reply_variant!(Roles);
    role_delete, AuthRoleDeleteRequest, AuthRoleDeleteResponse,
        AuthRequest::RoleDelete, header_only!(AuthRoleDeleteResponse);
    role_grant_permission, AuthRoleGrantPermissionRequest, AuthRoleGrantPermissionResponse,
        AuthRequest::RoleGrantPermission, header_only!(AuthRoleGrantPermissionResponse);
    role_revoke_permission, AuthRoleRevokePermissionRequest, AuthRoleRevokePermissionResponse,
        AuthRequest::RoleRevokePermission, header_only!(AuthRoleRevokePermissionResponse);
}
