//! The calls to a member that read and change its users and roles.

use std::{future::Future, time::Duration};

use crds::users::Access;
use mtls::connect::ConnectionSettings;
use planner::etcd::CallError;
use planner::observed::access::{AllNames, Change, Grants, Keys, Password, PasswordCheck, Version};
use proto::{
    authpb::{Permission, UserAddOptions, permission::Type},
    etcdserverpb::{
        AuthDisableRequest, AuthEnableRequest, AuthRoleAddRequest, AuthRoleDeleteRequest,
        AuthRoleGetRequest, AuthRoleGrantPermissionRequest, AuthRoleListRequest,
        AuthRoleRevokePermissionRequest, AuthStatusRequest, AuthUserAddRequest,
        AuthUserChangePasswordRequest, AuthUserDeleteRequest, AuthUserGetRequest,
        AuthUserGrantRoleRequest, AuthUserListRequest, AuthUserRevokeRoleRequest,
        AuthenticateRequest, auth_client::AuthClient,
    },
};
use tonic::{Response, Status};

use crate::etcd::{Grpc, Traced, refusal};

/// Timeout of a call. It is long because each call goes through etcd's raft log, and some also hash a password.
const CALL_TIMEOUT: Duration = Duration::from_secs(8);

/// Opens connections for the calls about users and roles.
pub trait Connect: Send + Sync + 'static {
    /// The type of an open connection.
    type Session: Session;
    /// Connects to the member with this pod IP.
    fn connect(
        &self,
        settings: &ConnectionSettings,
        address: &str,
    ) -> impl Future<Output = Result<Self::Session, CallError>> + Send;
}

/// A connection to one member. All reads are linearizable.
pub trait Session: Send + Sync {
    /// Reads the version of the auth store: the cluster ID, the auth revision, and whether authentication is enabled.
    fn version(&self) -> impl Future<Output = Result<Version, CallError>> + Send;
    /// Lists all users and roles.
    fn names(&self) -> impl Future<Output = Result<AllNames, CallError>> + Send;
    /// Reads the roles of a user; `None` if it does not exist.
    fn user(
        &self,
        name: &str,
    ) -> impl Future<Output = Result<Option<Vec<String>>, CallError>> + Send;
    /// Reads the permissions of a role; `None` if it does not exist.
    fn role(&self, name: &str) -> impl Future<Output = Result<Option<Grants>, CallError>> + Send;
    /// Tests a password by logging in as an existing user. Authentication must be enabled.
    fn check_password(
        &self,
        user: &str,
        password: &Password,
    ) -> impl Future<Output = Result<PasswordCheck, CallError>> + Send;
    /// Applies one change to the users, the roles, or whether authentication is enabled.
    fn change(&self, change: &Change) -> impl Future<Output = Result<(), CallError>> + Send;
}

/// The gRPC implementation of [`Session`].
pub struct GrpcSession(Traced);

impl Connect for Grpc {
    type Session = GrpcSession;

    async fn connect(
        &self,
        settings: &ConnectionSettings,
        address: &str,
    ) -> Result<GrpcSession, CallError> {
        let channel = self.open(settings, address, CALL_TIMEOUT).await?;
        Ok(GrpcSession(channel))
    }
}

impl GrpcSession {
    fn client(&self) -> AuthClient<Traced> {
        AuthClient::new(self.0.clone())
    }
}

/// The response, or the message of the error.
fn body_or_message<T>(result: Result<Response<T>, Status>) -> Result<T, CallError> {
    let result = result.map(Response::into_inner);
    result.map_err(|status| refusal(&status))
}

/// Maps "user name not found" and "role name not found" to `None`. etcd distinguishes errors only by their text.
fn none_if_not_found<T>(result: Result<Response<T>, Status>) -> Result<Option<T>, CallError> {
    match body_or_message(result) {
        Err(error) if error.is_refusal("name not found") => Ok(None),
        result => result.map(Some),
    }
}

fn discard_response<T>(result: Result<Response<T>, Status>) -> Result<(), CallError> {
    body_or_message(result).map(drop)
}

impl Session for GrpcSession {
    async fn version(&self) -> Result<Version, CallError> {
        let status = body_or_message(self.client().auth_status(AuthStatusRequest {}).await)?;
        Ok(Version {
            cluster_id: status.header.unwrap_or_default().cluster_id,
            enabled: status.enabled,
            revision: status.auth_revision,
        })
    }

    async fn names(&self) -> Result<AllNames, CallError> {
        let users = body_or_message(self.client().user_list(AuthUserListRequest {}).await)?;
        let roles = body_or_message(self.client().role_list(AuthRoleListRequest {}).await)?;
        Ok(AllNames {
            users: users.users.into_iter().collect(),
            roles: roles.roles.into_iter().collect(),
        })
    }

    async fn user(&self, name: &str) -> Result<Option<Vec<String>>, CallError> {
        let name = name.to_owned();
        let user = none_if_not_found(self.client().user_get(AuthUserGetRequest { name }).await)?;
        Ok(user.map(|user| user.roles))
    }

    async fn role(&self, name: &str) -> Result<Option<Grants>, CallError> {
        let role = name.to_owned();
        let role = none_if_not_found(self.client().role_get(AuthRoleGetRequest { role }).await)?;
        let to_grant = |permission: Permission| {
            // `access` is `None` for a permission type that this operator does not know.
            let access = Type::try_from(permission.perm_type)
                .ok()
                .map(|access| match access {
                    Type::Read => Access::Read,
                    Type::Write => Access::Write,
                    Type::Readwrite => Access::ReadWrite,
                });
            let key = permission.key.into();
            let end = permission.range_end.into();
            (Keys { key, end }, access)
        };
        Ok(role.map(|role| role.perm.into_iter().map(to_grant).collect()))
    }

    async fn check_password(
        &self,
        user: &str,
        password: &Password,
    ) -> Result<PasswordCheck, CallError> {
        let request = AuthenticateRequest {
            name: user.to_owned(),
            password: password.0.clone(),
        };
        match discard_response(self.client().authenticate(request).await) {
            Ok(()) => Ok(PasswordCheck::Matches),
            // The user was created without a password, so etcd refuses every password and a login is impossible.
            Err(error) if error.is_refusal("no password user") => Ok(PasswordCheck::Impossible),
            Err(error) if error.is_refusal("authentication failed") => Ok(PasswordCheck::Differs),
            Err(error) => Err(error),
        }
    }

    async fn change(&self, change: &Change) -> Result<(), CallError> {
        let mut client = self.client();
        let password_request = |name, password| AuthUserChangePasswordRequest {
            name,
            password,
            ..AuthUserChangePasswordRequest::default()
        };
        match change.clone() {
            Change::Enable => discard_response(client.auth_enable(AuthEnableRequest {}).await),
            Change::Disable => discard_response(client.auth_disable(AuthDisableRequest {}).await),
            Change::AddUser(name, password) => {
                let no_password = password.is_none();
                let request = AuthUserAddRequest {
                    name,
                    password: password.map(|password| password.0).unwrap_or_default(),
                    options: Some(UserAddOptions { no_password }),
                    ..AuthUserAddRequest::default()
                };
                discard_response(client.user_add(request).await)
            }
            Change::DeleteUser(name) => {
                discard_response(client.user_delete(AuthUserDeleteRequest { name }).await)
            }
            Change::SetPassword(name, Password(password)) => {
                let request = password_request(name, password);
                discard_response(client.user_change_password(request).await)
            }
            Change::DiscardPassword(name) => {
                // etcd cannot remove a password, so it is replaced by a random one that is not stored.
                let request = password_request(name, hex::encode(rand::random::<[u8; 32]>()));
                discard_response(client.user_change_password(request).await)
            }
            Change::GrantRole(user, role) => {
                let request = AuthUserGrantRoleRequest { user, role };
                discard_response(client.user_grant_role(request).await)
            }
            Change::RevokeRole(name, role) => {
                let request = AuthUserRevokeRoleRequest { name, role };
                discard_response(client.user_revoke_role(request).await)
            }
            Change::AddRole(name) => {
                discard_response(client.role_add(AuthRoleAddRequest { name }).await)
            }
            Change::DeleteRole(role) => {
                discard_response(client.role_delete(AuthRoleDeleteRequest { role }).await)
            }
            Change::GrantPermission(name, Keys { key, end }, access) => {
                let access = match access {
                    Access::Read => Type::Read,
                    Access::Write => Type::Write,
                    Access::ReadWrite => Type::Readwrite,
                };
                let perm = Some(Permission {
                    perm_type: access.into(),
                    key: key.into(),
                    range_end: end.into(),
                });
                let request = AuthRoleGrantPermissionRequest { name, perm };
                discard_response(client.role_grant_permission(request).await)
            }
            Change::RevokePermission(role, Keys { key, end }) => {
                let request = AuthRoleRevokePermissionRequest {
                    role,
                    key: key.into(),
                    range_end: end.into(),
                };
                discard_response(client.role_revoke_permission(request).await)
            }
        }
    }
}
