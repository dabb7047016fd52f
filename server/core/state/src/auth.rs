//! Users, roles and permissions: etcd's auth store. All of it is in memory, and each change is written to etcd's
//! buckets `auth`, `authUsers` and `authRoles`.
//!
//! The API layer identifies a caller, by a token or a certificate. Entries carry the user name and the auth revision at
//! that time, and apply decides by these alone.

mod check;
mod order;
mod permissions;
mod requests;
mod tokens;
mod tree;
mod withdrawn;

use std::{
    collections::{BTreeMap, HashMap},
    hash::{DefaultHasher, Hash, Hasher},
};

use bytes::Bytes;
use mvcc::Family;
use prost::Message;
use proto::{
    authpb::{Role, User},
    etcdserverpb::{
        AuthRoleGetResponse, AuthRoleListResponse, AuthStatusResponse, AuthUserGetResponse,
        AuthUserListResponse, AuthenticateResponse, ResponseHeader,
    },
};

pub use check::LeaseKeys;
pub use permissions::Access;
use permissions::Grants;
pub(crate) use requests::{TokenChange, apply, has_plaintext_password, is_auth_request};
pub use tokens::{TOKEN_TTL, Tokens, token_index};

use crate::error::Error;

/// The keys of the two rows in etcd's bucket `auth`.
pub(crate) const ENABLED_KEY: &[u8] = b"authEnabled";
pub(crate) const REVISION_KEY: &[u8] = b"authRevision";
/// The auth revision of a new store. Its row is written before there are any users.
pub(crate) const FIRST_REVISION: u64 = 1;
/// The values of the row [`ENABLED_KEY`].
const ON: &[u8] = &[1];
const OFF: &[u8] = &[0];
/// The user that must exist before authentication can be enabled, and the role that may do everything.
pub const ROOT: &str = "root";

/// The caller, from a request's header.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AuthInfo {
    /// The user; empty when there is none.
    pub username: String,
    /// The revision of the auth store when the user was recognised; 0 when there is none.
    pub revision: u64,
}

/// The reply to an auth request.
#[derive(Clone, Debug, PartialEq)]
pub enum AuthReply {
    /// The request succeeded, and its response has only a header.
    Done(Option<ResponseHeader>),
    /// Whether authentication is on.
    Status(AuthStatusResponse),
    /// A token, and the auth revision at which it was issued.
    Authenticated(AuthenticateResponse, u64),
    /// The roles of a user.
    User(AuthUserGetResponse),
    /// All users.
    Users(AuthUserListResponse),
    /// The permissions of a role.
    Role(AuthRoleGetResponse),
    /// All roles.
    Roles(AuthRoleListResponse),
}

/// A change of a row: family, key, and the new value or `None` to delete it.
pub(crate) type RowChange = (Family, Bytes, Option<Bytes>);

/// Users, roles, and whether authentication is enabled.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Auth {
    enabled: bool,
    revision: u64,
    users: BTreeMap<Bytes, User>,
    roles: BTreeMap<Bytes, Role>,
    /// Each user's permissions, merged from the user's roles.
    grants: HashMap<Bytes, Grants>,
}

impl Auth {
    /// Loads the auth store from the (key, value) rows of the buckets `auth`, `authUsers` and `authRoles`.
    ///
    /// # Errors
    /// Which row is damaged.
    pub(crate) fn load(
        auth: impl Iterator<Item = (Bytes, Bytes)>,
        users: impl Iterator<Item = (Bytes, Bytes)>,
        roles: impl Iterator<Item = (Bytes, Bytes)>,
    ) -> Result<Self, String> {
        let mut loaded = Self {
            revision: FIRST_REVISION,
            ..Self::default()
        };
        for (key, value) in auth {
            check_row(Family::Auth, &key, &value)?;
            if key == ENABLED_KEY {
                loaded.enabled = value == ON;
            } else if key == REVISION_KEY
                && let Ok(bytes) = value[..].try_into()
            {
                loaded.revision = u64::from_be_bytes(bytes);
            }
        }
        for (key, value) in users {
            loaded.users.insert(key, decode("authUsers", value)?);
        }
        for (key, value) in roles {
            loaded.roles.insert(key, decode("authRoles", value)?);
        }
        loaded.rebuild_grants();
        Ok(loaded)
    }

    /// Whether authentication is enabled.
    pub fn is_enabled(&self) -> bool {
        self.enabled
    }

    /// The names of all users.
    pub fn user_names(&self) -> impl Iterator<Item = &str> {
        self.users
            .keys()
            .filter_map(|name| str::from_utf8(name).ok())
    }

    /// The auth revision. Each change of users or roles increments it; enabling authentication does not.
    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// A user's password hash, with the current auth revision.
    ///
    /// # Errors
    /// The error for the client that requests a token.
    pub fn password_of(&self, user: &str) -> Result<(Bytes, u64), Error> {
        if !self.enabled {
            return Err(Error::AuthNotEnabled);
        }
        let user = self.users.get(user.as_bytes()).ok_or(Error::AuthFailed)?;
        if has_no_password(user) {
            Err(Error::NoPasswordUser)
        } else {
            Ok((user.password.clone(), self.revision))
        }
    }

    /// A user's password hash. It has a random salt, so each change of the password changes it.
    pub fn password_hash(&self, user: &str) -> Option<&Bytes> {
        self.users.get(user.as_bytes()).map(|user| &user.password)
    }

    /// The password hash of an arbitrary user. A login with an unknown name is checked against it, so that the response
    /// time does not reveal which names exist. `None` when no user has a password. A name always selects the same user,
    /// so its timing is stable even if users differ in bcrypt cost.
    pub fn decoy_password_hash(&self, name: &str) -> Option<Bytes> {
        let users_with_password = || self.users.values().filter(|user| !user.password.is_empty());
        let mut hasher = DefaultHasher::new();
        name.hash(&mut hasher);
        // `checked_rem` is `None` when there are no such users.
        let position = hasher
            .finish()
            .checked_rem(users_with_password().count() as u64)?;
        let user = users_with_password().nth(position as usize)?;
        Some(user.password.clone())
    }

    /// Recomputes each user's permissions from the user's roles.
    fn rebuild_grants(&mut self) {
        let grants_of = |user: &User| {
            let roles = user
                .roles
                .iter()
                .filter_map(|role| self.roles.get(role.as_bytes()));
            Grants::of(roles.flat_map(|role| &role.key_permission))
        };
        let users = self.users.iter();
        self.grants = users
            .map(|(name, user)| (name.clone(), grants_of(user)))
            .collect();
    }
}

/// Checks that [`Auth::load`] accepts a row.
///
/// # Errors
/// What is wrong with it.
pub(crate) fn check_row(family: Family, key: &[u8], value: &Bytes) -> Result<(), String> {
    match family {
        Family::Auth if key == REVISION_KEY && value.len() != 8 => {
            Err("the row authRevision of bucket auth has no 8 bytes".to_owned())
        }
        Family::AuthUsers => decode::<User>("authUsers", value.clone()).map(|_| ()),
        Family::AuthRoles => decode::<Role>("authRoles", value.clone()).map(|_| ()),
        _ => Ok(()),
    }
}

fn decode<M: Message + Default>(bucket: &str, value: Bytes) -> Result<M, String> {
    M::decode(value).map_err(|error| format!("a row of bucket {bucket}: {error}"))
}

/// A user's roles are sorted by name, so this is a binary search, as in etcd.
fn has_root_role(user: &User) -> bool {
    let by_name = |role: &String| role.as_str().cmp(ROOT);
    user.roles.binary_search_by(by_name).is_ok()
}

fn has_no_password(user: &User) -> bool {
    user.options.is_some_and(|options| options.no_password)
}
