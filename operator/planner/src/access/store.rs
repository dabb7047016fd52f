//! etcd's users and roles: their observed state, the changes to it, and the gRPC calls for both.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    future::Future,
    time::Duration,
};

use crds::users::Access;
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

use crate::{
    etcd::{Grpc, Traced},
    pki::connect::ConnectionSettings,
};

/// Timeout of a call. Each one goes through the log, and some hash a password.
const CALL_TIMEOUT: Duration = Duration::from_secs(8);

/// A password. Logs do not show it.
#[derive(Clone, PartialEq, Eq)]
pub struct Password(pub String);

impl fmt::Debug for Password {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Password")
    }
}

/// Keys as etcd names them: a key, and an end that is empty for this key alone, or `\0` for no end.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Keys {
    /// The first key.
    pub key: Vec<u8>,
    /// The first key after them.
    pub end: Vec<u8>,
}

impl fmt::Display for Keys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (key, end) = (self.key.escape_ascii(), self.end.escape_ascii());
        match self.end[..] {
            [] => write!(f, "the key {key}"),
            [0] => write!(f, "the keys from {key}"),
            _ => write!(f, "the keys from {key} to {end}"),
        }
    }
}

/// The permissions of a role. The access is `None` for a type of a newer server.
pub type Grants = Vec<(Keys, Option<Access>)>;

/// Identifies the state of a cluster's users and roles.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Version {
    /// etcd's cluster ID. A restore changes it.
    pub cluster_id: u64,
    /// Whether authentication is enabled.
    pub enabled: bool,
    /// The auth revision, which rises with each change of a user or a role.
    pub revision: u64,
}

impl Version {
    /// The cluster ID as a status has it.
    pub fn hex_cluster_id(self) -> String {
        format!("{:x}", self.cluster_id)
    }
}

/// The names of all users and roles in etcd.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AllNames {
    /// Those of the users.
    pub users: BTreeSet<String>,
    /// Those of the roles.
    pub roles: BTreeSet<String>,
}

/// The users and roles that were asked for. `None` means that etcd has none with that name.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Store {
    /// The state that they are of.
    pub version: Version,
    /// The roles of each user.
    pub users: BTreeMap<String, Option<Vec<String>>>,
    /// The permissions of each role.
    pub roles: BTreeMap<String, Option<Grants>>,
    /// All names, once they were read.
    pub names: Option<AllNames>,
}

impl Store {
    /// The roles of a user, if it exists.
    pub fn user(&self, name: &str) -> Option<&[String]> {
        self.users.get(name)?.as_deref()
    }

    /// The permissions of a role, if it exists.
    pub fn role(&self, name: &str) -> Option<&Grants> {
        self.roles.get(name)?.as_ref()
    }
}

/// How a password compares with the one in etcd.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PasswordCheck {
    /// The user logs in with it.
    Matches,
    /// The user has another password.
    Differs,
    /// The user was created without a password, and etcd cannot give it one.
    Impossible,
}

/// One change of etcd's users and roles.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change {
    /// Enable authentication.
    Enable,
    /// Disable authentication.
    Disable,
    /// Create a user, with or without a password.
    AddUser(String, Option<Password>),
    /// Delete a user.
    DeleteUser(String),
    /// Set the password of a user.
    SetPassword(String, Password),
    /// Replace a user's password, if it has one, with a random one that is not kept. etcd cannot remove a password.
    DiscardPassword(String),
    /// Grant the role, the second name, to the user.
    GrantRole(String, String),
    /// Revoke the role, the second name, from the user.
    RevokeRole(String, String),
    /// Create a role.
    AddRole(String),
    /// Delete a role. etcd revokes it from all users.
    DeleteRole(String),
    /// Grant a permission to a role.
    Permit(String, Keys, Access),
    /// Revoke all permissions of a role for exactly these keys.
    Forbid(String, Keys),
}

/// Completes "could not …".
impl fmt::Display for Change {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Enable => write!(f, "enable authentication"),
            Self::Disable => write!(f, "disable authentication"),
            Self::AddUser(user, _) => write!(f, "create the user {user}"),
            Self::DeleteUser(user) => write!(f, "delete the user {user}"),
            Self::SetPassword(user, _) => write!(f, "set the password of the user {user}"),
            Self::DiscardPassword(user) => write!(f, "discard any password of the user {user}"),
            Self::GrantRole(user, role) => write!(f, "grant the role {role} to the user {user}"),
            Self::RevokeRole(user, role) => {
                write!(f, "revoke the role {role} from the user {user}")
            }
            Self::AddRole(role) => write!(f, "create the role {role}"),
            Self::DeleteRole(role) => write!(f, "delete the role {role}"),
            Self::Permit(role, keys, access) => {
                write!(f, "grant {access:?} on {keys} to the role {role}")
            }
            Self::Forbid(role, keys) => write!(f, "revoke {keys} from the role {role}"),
        }
    }
}

/// Opens connections for the calls about users and roles.
pub trait Connect: Send + Sync + 'static {
    /// A connection.
    type Session: Session;
    /// Connects to the member with this pod IP.
    fn connect(
        &self,
        settings: &ConnectionSettings,
        address: &str,
    ) -> impl Future<Output = Result<Self::Session, String>> + Send;
}

/// A connection to one member. All reads are linearizable.
pub trait Session: Send + Sync {
    /// Reads the current version.
    fn version(&self) -> impl Future<Output = Result<Version, String>> + Send;
    /// Lists all users and roles.
    fn names(&self) -> impl Future<Output = Result<AllNames, String>> + Send;
    /// Reads the roles of a user; `None` if it does not exist.
    fn user(&self, name: &str) -> impl Future<Output = Result<Option<Vec<String>>, String>> + Send;
    /// Reads the permissions of a role; `None` if it does not exist.
    fn role(&self, name: &str) -> impl Future<Output = Result<Option<Grants>, String>> + Send;
    /// Logs in as an existing user. Authentication must be enabled.
    fn check_password(
        &self,
        user: &str,
        password: &Password,
    ) -> impl Future<Output = Result<PasswordCheck, String>> + Send;
    /// Makes a change.
    fn change(&self, change: &Change) -> impl Future<Output = Result<(), String>> + Send;
}

/// The gRPC implementation of [`Session`].
pub struct GrpcSession(Traced);

impl Connect for Grpc {
    type Session = GrpcSession;

    async fn connect(
        &self,
        settings: &ConnectionSettings,
        address: &str,
    ) -> Result<GrpcSession, String> {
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
fn response<T>(result: Result<Response<T>, Status>) -> Result<T, String> {
    let result = result.map(Response::into_inner);
    result.map_err(|status| status.message().to_owned())
}

/// Maps "user name not found" and "role name not found" to `None`. etcd distinguishes errors only by their text.
fn found<T>(result: Result<Response<T>, Status>) -> Result<Option<T>, String> {
    match response(result) {
        Err(error) if error.contains("name not found") => Ok(None),
        result => result.map(Some),
    }
}

fn done<T>(result: Result<Response<T>, Status>) -> Result<(), String> {
    response(result).map(drop)
}

impl Session for GrpcSession {
    async fn version(&self) -> Result<Version, String> {
        let status = response(self.client().auth_status(AuthStatusRequest {}).await)?;
        Ok(Version {
            cluster_id: status.header.unwrap_or_default().cluster_id,
            enabled: status.enabled,
            revision: status.auth_revision,
        })
    }

    async fn names(&self) -> Result<AllNames, String> {
        let users = response(self.client().user_list(AuthUserListRequest {}).await)?;
        let roles = response(self.client().role_list(AuthRoleListRequest {}).await)?;
        Ok(AllNames {
            users: users.users.into_iter().collect(),
            roles: roles.roles.into_iter().collect(),
        })
    }

    async fn user(&self, name: &str) -> Result<Option<Vec<String>>, String> {
        let name = name.to_owned();
        let user = found(self.client().user_get(AuthUserGetRequest { name }).await)?;
        Ok(user.map(|user| user.roles))
    }

    async fn role(&self, name: &str) -> Result<Option<Grants>, String> {
        let role = name.to_owned();
        let role = found(self.client().role_get(AuthRoleGetRequest { role }).await)?;
        let grant = |permission: Permission| {
            let access = Type::try_from(permission.perm_type).ok();
            let access = access.map(|access| match access {
                Type::Read => Access::Read,
                Type::Write => Access::Write,
                Type::Readwrite => Access::ReadWrite,
            });
            let (key, end) = (permission.key.into(), permission.range_end.into());
            (Keys { key, end }, access)
        };
        Ok(role.map(|role| role.perm.into_iter().map(grant).collect()))
    }

    async fn check_password(
        &self,
        user: &str,
        password: &Password,
    ) -> Result<PasswordCheck, String> {
        let request = AuthenticateRequest {
            name: user.to_owned(),
            password: password.0.clone(),
        };
        match done(self.client().authenticate(request).await) {
            Ok(()) => Ok(PasswordCheck::Matches),
            Err(error) if error.contains("no password user") => Ok(PasswordCheck::Impossible),
            Err(error) if error.contains("authentication failed") => Ok(PasswordCheck::Differs),
            Err(error) => Err(error),
        }
    }

    async fn change(&self, change: &Change) -> Result<(), String> {
        let mut client = self.client();
        let new_password = |name, password| AuthUserChangePasswordRequest {
            name,
            password,
            ..AuthUserChangePasswordRequest::default()
        };
        match change.clone() {
            Change::Enable => done(client.auth_enable(AuthEnableRequest {}).await),
            Change::Disable => done(client.auth_disable(AuthDisableRequest {}).await),
            Change::AddUser(name, password) => {
                let no_password = password.is_none();
                let request = AuthUserAddRequest {
                    name,
                    password: password.map(|password| password.0).unwrap_or_default(),
                    options: Some(UserAddOptions { no_password }),
                    ..AuthUserAddRequest::default()
                };
                done(client.user_add(request).await)
            }
            Change::DeleteUser(name) => {
                done(client.user_delete(AuthUserDeleteRequest { name }).await)
            }
            Change::SetPassword(name, Password(password)) => {
                let request = new_password(name, password);
                done(client.user_change_password(request).await)
            }
            Change::DiscardPassword(name) => {
                let request = new_password(name, hex::encode(rand::random::<[u8; 32]>()));
                done(client.user_change_password(request).await)
            }
            Change::GrantRole(user, role) => {
                let request = AuthUserGrantRoleRequest { user, role };
                done(client.user_grant_role(request).await)
            }
            Change::RevokeRole(name, role) => {
                let request = AuthUserRevokeRoleRequest { name, role };
                done(client.user_revoke_role(request).await)
            }
            Change::AddRole(name) => done(client.role_add(AuthRoleAddRequest { name }).await),
            Change::DeleteRole(role) => {
                done(client.role_delete(AuthRoleDeleteRequest { role }).await)
            }
            Change::Permit(name, Keys { key, end }, access) => {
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
                done(client.role_grant_permission(request).await)
            }
            Change::Forbid(role, Keys { key, end }) => {
                let request = AuthRoleRevokePermissionRequest {
                    role,
                    key: key.into(),
                    range_end: end.into(),
                };
                done(client.role_revoke_permission(request).await)
            }
        }
    }
}
