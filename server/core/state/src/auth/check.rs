//! Permission checks, in etcd's order: all members must reach the same result, and clients get the first error.

use bytes::Bytes;
use proto::etcdserverpb::{
    DeleteRangeRequest, InternalRaftRequest, PutRequest, RequestOp, TxnRequest, request_op::Request,
};

use super::{Access, Auth, AuthInfo};
use crate::error::Error;

/// Looks up the first key that is attached to a lease ID, from a key on.
pub type LeaseKeys<'a> = &'a dyn Fn(i64, &[u8]) -> Result<Option<Bytes>, Error>;

impl Auth {
    /// Checks the user's permissions for a committed request. Requests that need the root role are checked first, by
    /// [`Auth::check_admin_request`].
    ///
    /// # Errors
    /// The error for the client.
    pub fn check(
        &self,
        caller: &AuthInfo,
        r: &InternalRaftRequest,
        lease_keys: LeaseKeys<'_>,
    ) -> Result<(), Error> {
        // The order in which etcd tests for request types.
        if let Some(r) = &r.range {
            self.check_read(caller, &r.key, &r.range_end)
        } else if let Some(r) = &r.put {
            self.check_put(caller, r, lease_keys)
        } else if let Some(r) = &r.delete_range {
            self.check_write(caller, &r.key, &r.range_end)?;
            self.check_prev_kv(caller, r)
        } else if let Some(r) = &r.txn {
            self.check_txn(caller, r, lease_keys)
        } else if let Some(r) = &r.lease_revoke {
            self.check_lease(caller, r.id, Access::Write, lease_keys)
        } else if let Some(r) = &r.auth_user_get {
            // Users may read their own account without the root role.
            if r.name == caller.username {
                Ok(())
            } else {
                self.check_admin(caller)
            }
        } else if let Some(r) = &r.auth_role_get {
            // Users may read their own roles without the root role.
            if self.has_role(&caller.username, &r.role) {
                Ok(())
            } else {
                self.check_admin(caller)
            }
        } else {
            Ok(())
        }
    }

    /// If a request administers users, roles or authentication, checks that the caller has the root role.
    ///
    /// # Errors
    /// The error for the client.
    pub fn check_admin_request(
        &self,
        caller: &AuthInfo,
        r: &InternalRaftRequest,
    ) -> Result<(), Error> {
        let needs_root = r.auth_enable.is_some()
            || r.auth_disable.is_some()
            || r.auth_user_add.is_some()
            || r.auth_user_delete.is_some()
            || r.auth_user_change_password.is_some()
            || r.auth_user_grant_role.is_some()
            || r.auth_user_revoke_role.is_some()
            || r.auth_role_add.is_some()
            || r.auth_role_grant_permission.is_some()
            || r.auth_role_revoke_permission.is_some()
            || r.auth_role_delete.is_some()
            || r.auth_user_list.is_some()
            || r.auth_role_list.is_some();
        if needs_root {
            self.check_admin(caller)
        } else {
            Ok(())
        }
    }

    /// Checks the permissions for everything in a transaction, whichever branch is taken.
    ///
    /// # Errors
    /// The error for the client.
    pub fn check_txn(
        &self,
        caller: &AuthInfo,
        r: &TxnRequest,
        lease_keys: LeaseKeys<'_>,
    ) -> Result<(), Error> {
        if !self.enabled {
            return Ok(());
        }
        for compare in &r.compare {
            self.check_read(caller, &compare.key, &compare.range_end)?;
        }
        r.success
            .iter()
            .chain(&r.failure)
            .try_for_each(|op| self.check_op(caller, op, lease_keys))
    }

    fn check_op(
        &self,
        caller: &AuthInfo,
        op: &RequestOp,
        lease_keys: LeaseKeys<'_>,
    ) -> Result<(), Error> {
        match &op.request {
            Some(Request::RequestRange(r)) => self.check_read(caller, &r.key, &r.range_end),
            Some(Request::RequestPut(r)) => self.check_put(caller, r, lease_keys),
            Some(Request::RequestDeleteRange(r)) => {
                self.check_prev_kv(caller, r)?;
                self.check_write(caller, &r.key, &r.range_end)
            }
            Some(Request::RequestTxn(r)) => self.check_txn(caller, r, lease_keys),
            None => Ok(()),
        }
    }

    /// A put touches a single key, so the range end in these checks is empty.
    fn check_put(
        &self,
        caller: &AuthInfo,
        r: &PutRequest,
        lease_keys: LeaseKeys<'_>,
    ) -> Result<(), Error> {
        self.check_write(caller, &r.key, b"")?;
        // A user that may not revoke a lease may not attach a key to it either.
        self.check_lease(caller, r.lease, Access::Write, lease_keys)?;
        if r.prev_kv {
            self.check_read(caller, &r.key, b"")
        } else {
            Ok(())
        }
    }

    /// A delete that returns the previous values needs read permission.
    fn check_prev_kv(&self, caller: &AuthInfo, r: &DeleteRangeRequest) -> Result<(), Error> {
        if r.prev_kv {
            self.check_read(caller, &r.key, &r.range_end)
        } else {
            Ok(())
        }
    }

    /// Checks that the caller has access to every key that is attached to a lease. One key stands for all in the same
    /// permitted range, so a lease with many keys does not hold up other clients.
    ///
    /// # Errors
    /// The error for the client.
    pub fn check_lease(
        &self,
        caller: &AuthInfo,
        id: i64,
        access: Access,
        lease_keys: LeaseKeys<'_>,
    ) -> Result<(), Error> {
        if id == 0 || self.check_admin(caller).is_ok() {
            return Ok(());
        }
        let grants = self.grants.get(caller.username.as_bytes());
        let mut unchecked = Some(&b""[..]);
        while let Some(from) = unchecked
            && let Some(key) = lease_keys(id, from)?
        {
            self.check_keys(caller, &key, b"", access)?;
            unchecked = grants.and_then(|grants| grants.end_of_range_with(&key, access));
        }
        Ok(())
    }

    /// Checks that the caller may read all of `[key, range_end)`. An empty `range_end` means the single key.
    ///
    /// # Errors
    /// The error for the client.
    pub fn check_read(&self, caller: &AuthInfo, key: &[u8], range_end: &[u8]) -> Result<(), Error> {
        self.check_keys(caller, key, range_end, Access::Read)
    }

    /// Checks that the caller may write all of `[key, range_end)`. An empty `range_end` means the single key.
    ///
    /// # Errors
    /// The error for the client.
    pub fn check_write(
        &self,
        caller: &AuthInfo,
        key: &[u8],
        range_end: &[u8],
    ) -> Result<(), Error> {
        self.check_keys(caller, key, range_end, Access::Write)
    }

    fn check_keys(
        &self,
        caller: &AuthInfo,
        key: &[u8],
        range_end: &[u8],
        access: Access,
    ) -> Result<(), Error> {
        if !self.enabled {
            return Ok(());
        }
        // Revision 0 means that the request carried no credentials.
        if caller.revision == 0 {
            return Err(Error::UserEmpty);
        }
        // Users or roles have changed since the caller was authenticated.
        if caller.revision < self.revision {
            return Err(Error::AuthOldRevision);
        }
        let name = caller.username.as_bytes();
        let user = self.users.get(name).ok_or(Error::PermissionDenied)?;
        let grants = self.grants.get(name);
        let permitted = super::has_root_role(user)
            || grants.is_some_and(|grants| grants.is_permitted(key, range_end, access));
        if permitted {
            Ok(())
        } else {
            Err(Error::PermissionDenied)
        }
    }

    /// Checks that a user has the root role. The auth revision of `caller` does not matter here.
    ///
    /// # Errors
    /// The error for the client.
    pub fn check_admin(&self, caller: &AuthInfo) -> Result<(), Error> {
        if !self.enabled {
            return Ok(());
        }
        if caller.username.is_empty() {
            return Err(Error::UserEmpty);
        }
        let user = self.users.get(caller.username.as_bytes());
        if super::has_root_role(user.ok_or(Error::UserNotFound)?) {
            Ok(())
        } else {
            Err(Error::PermissionDenied)
        }
    }

    fn has_role(&self, user: &str, role: &str) -> bool {
        let user = self.users.get(user.as_bytes());
        user.is_some_and(|user| user.roles.iter().any(|granted_role| granted_role == role))
    }
}
