//! What each auth request does, in etcd's order of checks.

use std::{mem, sync::Arc};

use base64::{
    Engine as _,
    alphabet::STANDARD,
    engine::{GeneralPurpose, GeneralPurposeConfig},
};
use bytes::Bytes;
use mvcc::Family;
use prost::Message;
use proto::{
    authpb::{Permission, Role, User, permission::Type},
    etcdserverpb::{
        AuthRoleGetResponse, AuthRoleGrantPermissionRequest, AuthRoleListResponse,
        AuthRoleRevokePermissionRequest, AuthStatusResponse, AuthUserAddRequest,
        AuthUserChangePasswordRequest, AuthUserGetResponse, AuthUserGrantRoleRequest,
        AuthUserListResponse, AuthUserRevokeRoleRequest, AuthenticateResponse,
        InternalAuthenticateRequest, InternalRaftRequest, ResponseHeader,
    },
};

use super::{
    Auth, AuthReply, ENABLED_KEY, OFF, ON, REVISION_KEY, ROOT, RowChange, has_no_password,
    has_root_role, order, permissions,
};
use crate::error::Error;

/// Go's base64: padded, and tolerant of trailing bits in the last character.
const BASE64: GeneralPurpose = GeneralPurpose::new(
    &STANDARD,
    GeneralPurposeConfig::new().with_decode_allow_trailing_bits(true),
);

/// The effect of an auth request on the simple tokens.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum TokenChange {
    /// Authentication was enabled or disabled. Disabling it invalidates all tokens.
    Enabled(bool),
    /// A user gets a token.
    Assign { token: String, user: String },
    /// A user's tokens become invalid.
    Invalidate(String),
}

/// What an auth request did.
#[derive(Debug)]
pub(crate) struct AuthOutcome {
    pub reply: AuthReply,
    pub row_changes: Vec<RowChange>,
    pub token_change: Option<TokenChange>,
}

/// Applies one auth request, and collects the changes of rows and tokens that result from it.
struct AuthChange<'a> {
    /// Copied on write.
    auth: &'a mut Arc<Auth>,
    row_changes: Vec<RowChange>,
    token_change: Option<TokenChange>,
}

/// Whether a request holds a plaintext password, as etcd before 3.5 wrote them. It cannot be applied, because each
/// member would hash it with a different salt.
pub(crate) fn has_plaintext_password(r: &InternalRaftRequest) -> bool {
    let is_clear = |password: &str, hash: &str| !password.is_empty() && hash.is_empty();
    let adds_clear = r.auth_user_add.as_ref().is_some_and(|r| {
        let is_passwordless = r.options.is_some_and(|options| options.no_password);
        !is_passwordless && is_clear(&r.password, &r.hashed_password)
    });
    let change = r.auth_user_change_password.as_ref();
    adds_clear || change.is_some_and(|r| is_clear(&r.password, &r.hashed_password))
}

/// Whether this is an auth request.
pub(crate) fn is_auth_request(request: &InternalRaftRequest) -> bool {
    request.authenticate.is_some()
        || request.auth_enable.is_some()
        || request.auth_disable.is_some()
        || request.auth_status.is_some()
        || request.auth_user_add.is_some()
        || request.auth_user_delete.is_some()
        || request.auth_user_change_password.is_some()
        || request.auth_user_grant_role.is_some()
        || request.auth_user_get.is_some()
        || request.auth_user_revoke_role.is_some()
        || request.auth_role_add.is_some()
        || request.auth_role_grant_permission.is_some()
        || request.auth_role_get.is_some()
        || request.auth_role_revoke_permission.is_some()
        || request.auth_role_delete.is_some()
        || request.auth_user_list.is_some()
        || request.auth_role_list.is_some()
}

/// Applies the auth request (see [`is_auth_request`]) in the log entry at `index`. `header` goes into the reply. A rejected
/// request changes nothing.
pub(crate) fn apply(
    auth: &mut Arc<Auth>,
    request: &InternalRaftRequest,
    index: u64,
    header: Option<ResponseHeader>,
) -> Result<AuthOutcome, Error> {
    let mut change = AuthChange {
        auth,
        row_changes: Vec::new(),
        token_change: None,
    };
    let reply = change.dispatch(request, index, header)?;
    Ok(AuthOutcome {
        reply,
        row_changes: change.row_changes,
        token_change: change.token_change,
    })
}

impl AuthChange<'_> {
    /// Executes the request. The fields for the request types are examined in etcd's order.
    fn dispatch(
        &mut self,
        r: &InternalRaftRequest,
        index: u64,
        header: Option<ResponseHeader>,
    ) -> Result<AuthReply, Error> {
        let result = if let Some(r) = &r.authenticate {
            return self.authenticate(r, index, header);
        } else if r.auth_enable.is_some() {
            self.enable()
        } else if r.auth_disable.is_some() {
            self.disable();
            Ok(())
        } else if r.auth_status.is_some() {
            return Ok(AuthReply::Status(AuthStatusResponse {
                header,
                enabled: self.auth.enabled,
                auth_revision: self.auth.revision,
            }));
        } else if let Some(r) = &r.auth_user_add {
            self.user_add(r)
        } else if let Some(r) = &r.auth_user_delete {
            self.user_delete(&r.name)
        } else if let Some(r) = &r.auth_user_change_password {
            self.user_change_password(r)
        } else if let Some(r) = &r.auth_user_grant_role {
            self.user_grant_role(r)
        } else if let Some(r) = &r.auth_user_get {
            let roles = self.find_user(&r.name)?.roles;
            return Ok(AuthReply::User(AuthUserGetResponse { header, roles }));
        } else if let Some(r) = &r.auth_user_revoke_role {
            self.user_revoke_role(r)
        } else if let Some(r) = &r.auth_role_add {
            self.role_add(&r.name)
        } else if let Some(r) = &r.auth_role_grant_permission {
            self.role_grant_permission(r)
        } else if let Some(r) = &r.auth_role_get {
            let perm = visible_permissions(self.find_role(&r.role)?);
            return Ok(AuthReply::Role(AuthRoleGetResponse { header, perm }));
        } else if let Some(r) = &r.auth_role_revoke_permission {
            self.role_revoke_permission(r)
        } else if let Some(r) = &r.auth_role_delete {
            self.role_delete(&r.role)
        } else if r.auth_user_list.is_some() {
            let users = self
                .auth
                .users
                .values()
                .map(|user| name_to_string(&user.name))
                .collect();
            let response = AuthUserListResponse { header, users };
            return Ok(AuthReply::Users(response));
        } else {
            // `auth_role_list` is the only type of auth request that remains.
            let roles = self
                .auth
                .roles
                .values()
                .map(|role| name_to_string(&role.name))
                .collect();
            let response = AuthRoleListResponse { header, roles };
            return Ok(AuthReply::Roles(response));
        };
        result.map(|()| AuthReply::Done(header))
    }

    /// Issues a token. The member that proposed the entry has already checked the password.
    fn authenticate(
        &mut self,
        r: &InternalAuthenticateRequest,
        index: u64,
        header: Option<ResponseHeader>,
    ) -> Result<AuthReply, Error> {
        if !self.auth.enabled {
            return Err(Error::AuthNotEnabled);
        }
        let user = self.auth.users.get(r.name.as_bytes());
        if has_no_password(user.ok_or(Error::AuthFailed)?) {
            return Err(Error::AuthFailed);
        }
        // With signed tokens, the entry carries no simple token to store.
        let token = if r.simple_token.is_empty() {
            String::new()
        } else {
            // Each member builds the token itself. Like etcd, it appends the index of the previous entry.
            format!("{}.{}", r.simple_token, index - 1)
        };
        if !token.is_empty() {
            self.token_change = Some(TokenChange::Assign {
                token: token.clone(),
                user: r.name.clone(),
            });
        }
        let response = AuthenticateResponse { header, token };
        Ok(AuthReply::Authenticated(response, self.auth.revision))
    }

    fn enable(&mut self) -> Result<(), Error> {
        if self.auth.enabled {
            return Ok(());
        }
        let root = self.auth.users.get(ROOT.as_bytes());
        if !has_root_role(root.ok_or(Error::RootUserNotExist)?) {
            return Err(Error::RootRoleNotExist);
        }
        self.write_enabled(ON);
        Ok(())
    }

    fn disable(&mut self) {
        if self.auth.enabled {
            self.write_enabled(OFF);
            // As in etcd, disabling raises the auth revision, although enabling does not.
            self.raise_revision();
        }
    }

    /// Enables or disables authentication. `value` is the value to store: `ON` or `OFF`.
    fn write_enabled(&mut self, value: &'static [u8]) {
        let key = Bytes::from_static(ENABLED_KEY);
        let value = Bytes::from_static(value);
        let enabled = value == ON;
        self.auth_mut().enabled = enabled;
        self.token_change = Some(TokenChange::Enabled(enabled));
        self.row_changes.push((Family::Auth, key, Some(value)));
    }

    fn user_add(&mut self, r: &AuthUserAddRequest) -> Result<(), Error> {
        if r.name.is_empty() {
            return Err(Error::UserEmpty);
        }
        if self.auth.users.contains_key(r.name.as_bytes()) {
            return Err(Error::UserAlreadyExist);
        }
        let options = r.options.unwrap_or_default();
        let password = if options.no_password {
            Bytes::new()
        } else {
            decode_password(&r.hashed_password)?
        };
        self.put_user(User {
            name: r.name.clone().into(),
            password,
            options: Some(options),
            ..User::default()
        });
        self.raise_revision_and_rebuild_grants();
        Ok(())
    }

    fn user_delete(&mut self, name: &str) -> Result<(), Error> {
        if self.auth.enabled && name == ROOT {
            return Err(Error::InvalidAuthMgmt);
        }
        let key = self.find_user(name)?.name;
        self.auth_mut().users.remove(name.as_bytes());
        self.row_changes.push((Family::AuthUsers, key, None));
        self.raise_revision_and_rebuild_grants();
        self.token_change = Some(TokenChange::Invalidate(name.to_owned()));
        Ok(())
    }

    fn user_change_password(&mut self, r: &AuthUserChangePasswordRequest) -> Result<(), Error> {
        let mut user = self.find_user(&r.name)?;
        user.password = if has_no_password(&user) {
            Bytes::new()
        } else {
            decode_password(&r.hashed_password)?
        };
        self.put_user(user);
        self.raise_revision_and_rebuild_grants();
        self.token_change = Some(TokenChange::Invalidate(r.name.clone()));
        Ok(())
    }

    fn user_grant_role(&mut self, r: &AuthUserGrantRoleRequest) -> Result<(), Error> {
        let mut user = self.find_user(&r.user)?;
        // The role must exist, except for `root`, which can be granted without being created.
        if r.role != ROOT {
            self.find_role(&r.role)?;
        }
        let Err(position) = user.roles.binary_search(&r.role) else {
            // The user already has the role.
            return Ok(());
        };
        user.roles.insert(position, r.role.clone());
        self.put_user(user);
        self.raise_revision_and_rebuild_grants();
        Ok(())
    }

    fn user_revoke_role(&mut self, r: &AuthUserRevokeRoleRequest) -> Result<(), Error> {
        if self.auth.enabled && r.name == ROOT && r.role == ROOT {
            return Err(Error::InvalidAuthMgmt);
        }
        let mut user = self.find_user(&r.name)?;
        let count_before = user.roles.len();
        user.roles.retain(|role| *role != r.role);
        if user.roles.len() == count_before {
            return Err(Error::RoleNotGranted);
        }
        self.put_user(user);
        self.raise_revision_and_rebuild_grants();
        Ok(())
    }

    fn role_add(&mut self, name: &str) -> Result<(), Error> {
        if name.is_empty() {
            return Err(Error::RoleEmpty);
        }
        if self.auth.roles.contains_key(name.as_bytes()) {
            return Err(Error::RoleAlreadyExist);
        }
        self.put_role(Role {
            name: Bytes::copy_from_slice(name.as_bytes()),
            ..Role::default()
        });
        self.raise_revision_and_rebuild_grants();
        Ok(())
    }

    fn role_delete(&mut self, name: &str) -> Result<(), Error> {
        if self.auth.enabled && name == ROOT {
            return Err(Error::InvalidAuthMgmt);
        }
        let key = self.find_role(name)?.name;
        self.auth_mut().roles.remove(name.as_bytes());
        self.row_changes.push((Family::AuthRoles, key, None));

        // Revoke the deleted role from all its users.
        let users = self.auth.users.values();
        let has_role = |user: &&User| user.roles.iter().any(|role| role == name);
        for mut user in users.filter(has_role).cloned().collect::<Vec<_>>() {
            user.roles.retain(|role| role != name);
            self.put_user(user);
        }
        self.raise_revision_and_rebuild_grants();
        Ok(())
    }

    fn role_grant_permission(&mut self, r: &AuthRoleGrantPermissionRequest) -> Result<(), Error> {
        let permission = r.perm.as_ref().ok_or(Error::PermissionNotGiven)?;
        if !permissions::is_valid(&permission.key, &permission.range_end) {
            return Err(Error::InvalidAuthMgmt);
        }
        let mut role = self.find_role(&r.name)?;
        let granted = &mut role.key_permission;
        // Granting the same range again only changes its type. Like etcd, this compares only the first permission with
        // the same key; if that has another range end, the new one is added.
        let first_with_key = granted.partition_point(|existing| existing.key < permission.key);
        match granted.get_mut(first_with_key) {
            Some(existing)
                if existing.key == permission.key && existing.range_end == permission.range_end =>
            {
                existing.perm_type = permission.perm_type;
            }
            _ => {
                granted.push(permission.clone());
                // Permissions with equal keys must end up in the same order as in etcd.
                order::sort(granted);
            }
        }
        self.put_role(role);
        self.raise_revision_and_rebuild_grants();
        Ok(())
    }

    fn role_revoke_permission(&mut self, r: &AuthRoleRevokePermissionRequest) -> Result<(), Error> {
        let mut role = self.find_role(&r.role)?;
        let count_before = role.key_permission.len();
        let is_other_range =
            |existing: &Permission| existing.key != r.key || existing.range_end != r.range_end;
        role.key_permission.retain(is_other_range);
        if role.key_permission.len() == count_before {
            return Err(Error::PermissionNotGranted);
        }
        self.put_role(role);
        self.raise_revision_and_rebuild_grants();
        Ok(())
    }

    fn auth_mut(&mut self) -> &mut Auth {
        Arc::make_mut(self.auth)
    }

    fn find_user(&self, name: &str) -> Result<User, Error> {
        let user = self.auth.users.get(name.as_bytes());
        user.cloned().ok_or(Error::UserNotFound)
    }

    fn find_role(&self, name: &str) -> Result<Role, Error> {
        let role = self.auth.roles.get(name.as_bytes());
        role.cloned().ok_or(Error::RoleNotFound)
    }

    fn put_user(&mut self, user: User) {
        let key = user.name.clone();
        let value = user.encode_to_vec().into();
        self.row_changes
            .push((Family::AuthUsers, key.clone(), Some(value)));
        self.auth_mut().users.insert(key, user);
    }

    fn put_role(&mut self, role: Role) {
        let key = role.name.clone();
        let value = role.encode_to_vec().into();
        self.row_changes
            .push((Family::AuthRoles, key.clone(), Some(value)));
        self.auth_mut().roles.insert(key, role);
    }

    /// Increments the auth revision and recomputes the permissions. Every change of users or roles ends with this.
    fn raise_revision_and_rebuild_grants(&mut self) {
        self.raise_revision();
        self.auth_mut().rebuild_grants();
    }

    fn raise_revision(&mut self) {
        self.auth_mut().revision += 1;
        let value = Bytes::copy_from_slice(&self.auth.revision.to_be_bytes());
        let key = Bytes::from_static(REVISION_KEY);
        self.row_changes.push((Family::Auth, key, Some(value)));
    }
}

/// Decodes a password hash, which log entries carry in base64. Invalid base64 gets etcd's error, `NoPasswordUser`.
fn decode_password(hashed: &str) -> Result<Bytes, Error> {
    // Go's base64 decoder ignores line breaks.
    let hashed: String = hashed
        .chars()
        .filter(|c| !matches!(c, '\r' | '\n'))
        .collect();
    let password_hash = BASE64.decode(hashed).map_err(|_| Error::NoPasswordUser)?;
    Ok(password_hash.into())
}

/// The permissions that `RoleGet` reports. The role `root` may do everything, so it shows one for all keys.
fn visible_permissions(mut role: Role) -> Vec<Permission> {
    if role.name != ROOT.as_bytes() {
        return mem::take(&mut role.key_permission);
    }
    vec![Permission {
        perm_type: Type::Readwrite as i32,
        key: Bytes::new(),
        range_end: Bytes::from_static(b"\0"),
    }]
}

fn name_to_string(name: &[u8]) -> String {
    String::from_utf8_lossy(name).into_owned()
}
