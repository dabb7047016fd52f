//! etcd's users and roles: their observed state, and the changes to it.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
};

use crds::users::Access;

/// A password. Logs do not show it.
#[derive(Clone, PartialEq, Eq)]
pub struct Password(pub String);

impl fmt::Debug for Password {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Password")
    }
}

/// A key range in etcd's encoding: an empty `end` means the single key, and `\0` means all keys from `key` on.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Keys {
    /// The first key.
    pub key: Vec<u8>,
    /// The exclusive end of the range.
    pub end: Vec<u8>,
}

impl fmt::Display for Keys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let key = self.key.escape_ascii();
        let end = self.end.escape_ascii();
        match self.end[..] {
            [] => write!(f, "the key {key}"),
            [0] => write!(f, "the keys from {key}"),
            _ => write!(f, "the keys from {key} to {end}"),
        }
    }
}

/// The permissions of a role. The access is `None` if the server reports a permission type that is unknown here.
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
    /// The cluster ID in hexadecimal, as the status of an EtcdCluster or EtcdUser stores it.
    pub fn hex_cluster_id(self) -> String {
        format!("{:x}", self.cluster_id)
    }
}

/// The names of all users and roles in etcd.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AllNames {
    /// The names of the users.
    pub users: BTreeSet<String>,
    /// The names of the roles.
    pub roles: BTreeSet<String>,
}

/// The users and roles that were read from etcd. An entry of `None` means that etcd has none with that name.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Store {
    /// The cluster ID and auth revision at which they were read.
    pub version: Version,
    /// The roles of each user.
    pub users: BTreeMap<String, Option<Vec<String>>>,
    /// The permissions of each role.
    pub roles: BTreeMap<String, Option<Grants>>,
    /// The names of all users and roles; `None` until they were listed.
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
    /// Grant a role to a user: `(user, role)`.
    GrantRole(String, String),
    /// Revoke a role from a user: `(user, role)`.
    RevokeRole(String, String),
    /// Create a role.
    AddRole(String),
    /// Delete a role. etcd revokes it from all users.
    DeleteRole(String),
    /// Grant a permission to a role.
    GrantPermission(String, Keys, Access),
    /// Revoke all permissions of a role for exactly these keys.
    RevokePermission(String, Keys),
}

/// Describes the change as a verb phrase, for an error message that begins with "could not".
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
            Self::GrantPermission(role, keys, access) => {
                write!(f, "grant {access:?} on {keys} to the role {role}")
            }
            Self::RevokePermission(role, keys) => write!(f, "revoke {keys} from the role {role}"),
        }
    }
}
