//! Tests of users and roles: the effects and replies of auth requests, and the permissions that result.

use proto::{
    authpb::{Permission, Role, User, UserAddOptions, permission::Type},
    etcdserverpb::{
        AuthRoleAddRequest, AuthRoleDeleteRequest, AuthRoleGetRequest,
        AuthRoleGrantPermissionRequest, AuthRoleRevokePermissionRequest, AuthUserAddRequest,
        AuthUserChangePasswordRequest, AuthUserDeleteRequest, AuthUserGetRequest,
        AuthUserGrantRoleRequest, AuthUserRevokeRoleRequest, Compare, DeleteRangeRequest,
        InternalAuthenticateRequest, RequestOp, request_op::Request,
    },
};

use super::*;
use crate::{AuthReply, auth::ROOT};

type RaftRequest = InternalRaftRequest;

/// The user name in a request without credentials.
const ANONYMOUS: &str = "";

/// A state machine with its log. Each request is appended and applied at once.
struct TestServer {
    machine: Machine<MemEngine>,
    engine: Arc<MemEngine>,
    log: Log,
}

impl TestServer {
    fn new() -> Self {
        let engine = Arc::new(MemEngine::default());
        Self {
            machine: open_machine(&engine),
            engine,
            log: Log::default(),
        }
    }

    /// Applies a request that `user` sent when the auth store was at `revision`.
    fn apply_at_revision(
        &mut self,
        user: &str,
        revision: u64,
        request: RaftRequest,
    ) -> Result<Reply, Error> {
        let request = InternalRaftRequest {
            header: Some(RequestHeader {
                id: self.log.entries.len() as u64 + 1,
                username: user.to_owned(),
                auth_revision: revision,
            }),
            ..request
        };
        // The request ID equals the log index, so the index finds the reply.
        let index = self
            .log
            .append(EntryType::EntryNormal, request.encode_to_vec());
        apply_pending(&mut self.machine, &self.log)
            .remove(&index)
            .unwrap()
    }

    /// Applies a request from `user`, authenticated at the current auth revision.
    fn apply_as(&mut self, user: &str, request: RaftRequest) -> Result<Reply, Error> {
        let auth_revision = match user {
            ANONYMOUS => 0,
            _ => self.auth_revision(),
        };
        self.apply_at_revision(user, auth_revision, request)
    }

    fn auth_revision(&self) -> u64 {
        self.machine.published().auth.revision()
    }

    fn row(&self, family: Family, key: &str) -> Option<Bytes> {
        self.engine.get(family, key.as_bytes()).unwrap()
    }

    /// Enables auth, with the users root and ann. ann may write `[a, c)` and read `[b, d)`.
    fn with_auth_enabled() -> Self {
        let mut server = Self::new();
        // Log entries carry password hashes in base64. These are fake hashes, which decode to "root" and "ann".
        for request in [
            user_add("root", "cm9vdA=="),
            grant_role("root", "root"),
            user_add("ann", "YW5u"),
            role_add("r"),
            grant_role("ann", "r"),
            grant_permission("r", Type::Write, "a", "b"),
            grant_permission("r", Type::Readwrite, "b", "c"),
            grant_permission("r", Type::Read, "c", "d"),
            enable_auth(),
        ] {
            server.apply_as(ANONYMOUS, request).unwrap();
        }
        server
    }
}

fn user_add(name: &str, hashed_password: &str) -> RaftRequest {
    RaftRequest {
        auth_user_add: Some(AuthUserAddRequest {
            name: name.to_owned(),
            hashed_password: hashed_password.to_owned(),
            ..Default::default()
        }),
        ..RaftRequest::default()
    }
}

fn grant_role(user: &str, role: &str) -> RaftRequest {
    RaftRequest {
        auth_user_grant_role: Some(AuthUserGrantRoleRequest {
            user: user.to_owned(),
            role: role.to_owned(),
        }),
        ..RaftRequest::default()
    }
}

fn revoke_role(user: &str, role: &str) -> RaftRequest {
    RaftRequest {
        auth_user_revoke_role: Some(AuthUserRevokeRoleRequest {
            name: user.to_owned(),
            role: role.to_owned(),
        }),
        ..RaftRequest::default()
    }
}

fn user_delete(name: &str) -> RaftRequest {
    RaftRequest {
        auth_user_delete: Some(AuthUserDeleteRequest {
            name: name.to_owned(),
        }),
        ..RaftRequest::default()
    }
}

fn user_get(name: &str) -> RaftRequest {
    RaftRequest {
        auth_user_get: Some(AuthUserGetRequest {
            name: name.to_owned(),
        }),
        ..RaftRequest::default()
    }
}

fn role_add(name: &str) -> RaftRequest {
    RaftRequest {
        auth_role_add: Some(AuthRoleAddRequest {
            name: name.to_owned(),
        }),
        ..RaftRequest::default()
    }
}

fn role_get(role: &str) -> RaftRequest {
    RaftRequest {
        auth_role_get: Some(AuthRoleGetRequest {
            role: role.to_owned(),
        }),
        ..RaftRequest::default()
    }
}

fn role_delete(role: &str) -> RaftRequest {
    RaftRequest {
        auth_role_delete: Some(AuthRoleDeleteRequest {
            role: role.to_owned(),
        }),
        ..RaftRequest::default()
    }
}

fn permission(kind: Type, key: &str, range_end: &str) -> Permission {
    Permission {
        perm_type: kind as i32,
        key: Bytes::copy_from_slice(key.as_bytes()),
        range_end: Bytes::copy_from_slice(range_end.as_bytes()),
    }
}

fn grant_permission(role: &str, kind: Type, key: &str, range_end: &str) -> RaftRequest {
    RaftRequest {
        auth_role_grant_permission: Some(AuthRoleGrantPermissionRequest {
            name: role.to_owned(),
            perm: Some(permission(kind, key, range_end)),
        }),
        ..RaftRequest::default()
    }
}

fn revoke_permission(role: &str, key: &'static str, range_end: &'static str) -> RaftRequest {
    RaftRequest {
        auth_role_revoke_permission: Some(AuthRoleRevokePermissionRequest {
            role: role.to_owned(),
            key: key.into(),
            range_end: range_end.into(),
        }),
        ..RaftRequest::default()
    }
}

fn change_password(name: &str, hashed_password: &str) -> RaftRequest {
    RaftRequest {
        auth_user_change_password: Some(AuthUserChangePasswordRequest {
            name: name.to_owned(),
            hashed_password: hashed_password.to_owned(),
            ..Default::default()
        }),
        ..RaftRequest::default()
    }
}

fn authenticate(name: &str) -> RaftRequest {
    RaftRequest {
        authenticate: Some(InternalAuthenticateRequest {
            name: name.to_owned(),
            simple_token: "abc".to_owned(),
            ..Default::default()
        }),
        ..RaftRequest::default()
    }
}

fn enable_auth() -> RaftRequest {
    RaftRequest {
        auth_enable: Some(Default::default()),
        ..RaftRequest::default()
    }
}

fn disable_auth() -> RaftRequest {
    RaftRequest {
        auth_disable: Some(Default::default()),
        ..RaftRequest::default()
    }
}

fn put_request(key: &'static str, lease: i64) -> PutRequest {
    PutRequest {
        key: key.into(),
        lease,
        ..PutRequest::default()
    }
}

fn put(key: &'static str) -> RaftRequest {
    RaftRequest {
        put: Some(put_request(key, NO_LEASE)),
        ..RaftRequest::default()
    }
}

fn delete(key: &'static str, range_end: &'static str, prev_kv: bool) -> DeleteRangeRequest {
    DeleteRangeRequest {
        key: key.into(),
        range_end: range_end.into(),
        prev_kv,
    }
}

/// A transaction with `ops` in its success branch, and optionally one comparison.
fn txn(ops: Vec<Request>, compared_key: Option<&'static str>) -> TxnRequest {
    let op = |request| RequestOp {
        request: Some(request),
    };
    TxnRequest {
        compare: Vec::from_iter(compared_key.map(|key| Compare {
            key: key.into(),
            ..Compare::default()
        })),
        success: ops.into_iter().map(op).collect(),
        failure: Vec::new(),
    }
}

fn txn_request(txn: TxnRequest) -> RaftRequest {
    RaftRequest {
        txn: Some(txn),
        ..RaftRequest::default()
    }
}

#[test]
fn users_and_roles_follow_etcds_rules() {
    let mut server = TestServer::new();

    // (request, expected error, auth revision afterwards). Only a change of users or roles increments the revision.
    let mut check = |request: RaftRequest, expected_error: Option<Error>, auth_revision: u64| {
        let text = format!("{request:?}");
        assert_eq!(
            server.apply_as(ANONYMOUS, request).err(),
            expected_error,
            "{text}"
        );
        assert_eq!(server.auth_revision(), auth_revision, "{text}");
    };

    check(enable_auth(), Some(Error::RootUserNotExist), 1);
    check(disable_auth(), None, 1);
    check(user_add("", ""), Some(Error::UserEmpty), 1);
    // The second argument is a hash in base64. "*" is invalid, which etcd reports as `NoPasswordUser`. A line break is
    // ignored.
    check(user_add("root", "*"), Some(Error::NoPasswordUser), 1);
    check(user_add("root", "cm9v\ndA=="), None, 2);
    check(
        user_add("root", "cm9vdA=="),
        Some(Error::UserAlreadyExist),
        2,
    );
    check(enable_auth(), Some(Error::RootRoleNotExist), 2);

    // (request, expected error, auth revision afterwards). User "bob" and role "x" never exist.
    check(grant_role("bob", "r"), Some(Error::UserNotFound), 2);
    check(grant_role("root", "r"), Some(Error::RoleNotFound), 2);
    check(role_add(""), Some(Error::RoleEmpty), 2);
    check(role_add("r"), None, 3);
    check(role_add("r"), Some(Error::RoleAlreadyExist), 3);
    check(grant_role("root", "r"), None, 4);
    // Granting a role again changes nothing.
    check(grant_role("root", "r"), None, 4);
    check(grant_role("root", "root"), None, 5);
    check(revoke_role("root", "x"), Some(Error::RoleNotGranted), 5);
    check(revoke_role("bob", "x"), Some(Error::UserNotFound), 5);

    // (request, expected error, auth revision afterwards). An empty range end means a single key.
    check(
        grant_permission("x", Type::Read, "a", ""),
        Some(Error::RoleNotFound),
        5,
    );
    // The range ["a", "a") is empty, which is checked before the role is looked up.
    check(
        grant_permission("x", Type::Read, "a", "a"),
        Some(Error::InvalidAuthMgmt),
        5,
    );
    let mut without_permission = grant_permission("r", Type::Read, "a", "");
    without_permission
        .auth_role_grant_permission
        .as_mut()
        .unwrap()
        .perm = None;
    check(without_permission, Some(Error::PermissionNotGiven), 5);
    check(grant_permission("r", Type::Read, "b", ""), None, 6);
    check(grant_permission("r", Type::Read, "a", "\0"), None, 7);
    check(grant_permission("r", Type::Write, "b", ""), None, 8);
    check(
        revoke_permission("r", "b", "c"),
        Some(Error::PermissionNotGranted),
        8,
    );
    check(
        revoke_permission("x", "b", "c"),
        Some(Error::RoleNotFound),
        8,
    );
    check(revoke_permission("r", "a", "\0"), None, 9);

    // (request, expected error, auth revision afterwards)
    check(role_delete("x"), Some(Error::RoleNotFound), 9);
    check(user_get("bob"), Some(Error::UserNotFound), 9);
    check(role_get("root"), Some(Error::RoleNotFound), 9);
    check(change_password("bob", ""), Some(Error::UserNotFound), 9);
    check(change_password("root", ""), None, 10);
    check(user_delete("bob"), Some(Error::UserNotFound), 10);
    check(authenticate("root"), Some(Error::AuthNotEnabled), 10);
    check(enable_auth(), None, 10);
    // From here on, administration needs a user with the root role.
    check(enable_auth(), Some(Error::UserEmpty), 10);

    let error_as_root =
        |server: &mut TestServer, request: RaftRequest| server.apply_as(ROOT, request).err();
    // While authentication is enabled, neither the user root nor its role can be removed.
    for request in [
        user_delete("root"),
        role_delete("root"),
        revoke_role("root", "root"),
    ] {
        assert_eq!(
            error_as_root(&mut server, request),
            Some(Error::InvalidAuthMgmt)
        );
    }
    // Enabling again changes nothing. Deleting a role and disabling each increment the revision, which was 10.
    assert_eq!(error_as_root(&mut server, enable_auth()), None);
    assert_eq!(error_as_root(&mut server, role_delete("r")), None);
    assert_eq!(server.auth_revision(), 11);
    assert_eq!(error_as_root(&mut server, disable_auth()), None);
    assert_eq!(server.auth_revision(), 12);
    assert_eq!(error_as_root(&mut server, user_delete("root")), None);
    assert_eq!(server.row(Family::AuthUsers, "root"), None);
}

#[test]
fn auth_rows_match_etcd_and_survive_restart() {
    let mut server = TestServer::with_auth_enabled();
    server.apply_as(ROOT, grant_role("ann", "root")).unwrap();
    server.apply_as(ROOT, role_add("empty")).unwrap();
    let mut no_password = user_add("bob", "");
    no_password.auth_user_add.as_mut().unwrap().options =
        Some(UserAddOptions { no_password: true });
    server.apply_as(ROOT, no_password).unwrap();

    let user = User {
        name: "ann".into(),
        password: "ann".into(),
        roles: vec!["r".to_owned(), "root".to_owned()],
        options: Some(UserAddOptions { no_password: false }),
    };
    let row = server.row(Family::AuthUsers, "ann").unwrap();
    // The protobuf fields are name, password, two roles, and options. etcd writes the options even if they are empty.
    assert_eq!(
        &row[..],
        b"\x0a\x03ann\x12\x03ann\x1a\x01r\x1a\x04root\x22\x00"
    );
    assert_eq!(User::decode(row).unwrap(), user);
    let row = server.row(Family::AuthUsers, "bob").unwrap();
    // The name, and options with `no_password` set.
    assert_eq!(&row[..], b"\x0a\x03bob\x22\x02\x08\x01");

    let role = Role::decode(server.row(Family::AuthRoles, "r").unwrap()).unwrap();
    assert_eq!(
        role.key_permission,
        [
            permission(Type::Write, "a", "b"),
            permission(Type::Readwrite, "b", "c"),
            permission(Type::Read, "c", "d"),
        ]
    );
    let row = server.row(Family::AuthRoles, "empty").unwrap();
    assert_eq!(&row[..], b"\x0a\x05empty");

    assert_eq!(&server.row(Family::Auth, "authEnabled").unwrap()[..], [1]);
    let auth_revision = server.row(Family::Auth, "authRevision").unwrap();
    assert_eq!(auth_revision[..], server.auth_revision().to_be_bytes());

    // A machine that is opened on the same engine loads the same auth store.
    let before = server.machine.published();
    let reopened = open_machine(&server.engine).published();
    assert_eq!(reopened.auth, before.auth);
    assert!(reopened.auth.is_enabled());
    server.apply_as(ROOT, disable_auth()).unwrap();
    // The value 0 means disabled.
    assert_eq!(&server.row(Family::Auth, "authEnabled").unwrap()[..], [0]);
}

#[test]
fn key_permissions_are_checked_at_apply() {
    let mut server = TestServer::with_auth_enabled();
    server.apply_as(ROOT, put("a")).unwrap();
    let range = |key: &'static str, end: &'static str| RaftRequest {
        range: Some(RangeRequest {
            key: key.into(),
            range_end: end.into(),
            ..RangeRequest::default()
        }),
        ..RaftRequest::default()
    };
    let (with_prev_kv, without_prev_kv) = (true, false);
    let delete_range = |key, end, prev_kv| RaftRequest {
        delete_range: Some(delete(key, end, prev_kv)),
        ..RaftRequest::default()
    };
    let put_with_prev_kv = |key| RaftRequest {
        put: Some(PutRequest {
            prev_kv: true,
            ..put_request(key, NO_LEASE)
        }),
        ..RaftRequest::default()
    };

    let denied = Some(Error::PermissionDenied);
    let mut check = |user: &str, request: RaftRequest, expected_error: Option<Error>| {
        let text = format!("{user}: {request:?}");
        assert_eq!(
            server.apply_as(user, request).err(),
            expected_error,
            "{text}"
        );
    };
    // (user, request, expected error). ann may write [a, c) and read [b, d). `prev_kv` also needs read permission.
    check("ann", put("a"), None);
    check("ann", put_with_prev_kv("a"), denied);
    check("ann", put_with_prev_kv("b"), None);
    check("ann", put("c"), denied);
    check("ann", range("a", ""), denied);
    check("ann", range("b", "d"), None);
    check("ann", range("b", "\0"), denied);
    check("ann", delete_range("a", "c", without_prev_kv), None);
    check("ann", delete_range("a", "c", with_prev_kv), denied);
    check("ann", delete_range("b", "c", with_prev_kv), None);
    check("ann", delete_range("b", "d", without_prev_kv), denied);
    check(ANONYMOUS, put("a"), Some(Error::UserEmpty));
    check("bob", put("a"), denied);
    check("root", put("z"), None);

    // A transaction needs read permission for the key that it compares: ann has it for "b", but not for "a".
    let put_op = |key| Request::RequestPut(put_request(key, NO_LEASE));
    let nest = |inner: TxnRequest| txn(vec![Request::RequestTxn(inner)], None);
    check("ann", txn_request(txn(vec![put_op("a")], Some("b"))), None);
    check(
        "ann",
        txn_request(txn(vec![put_op("a")], Some("a"))),
        denied,
    );
    // Nested transactions are checked too: ann may write "a", but not "c".
    check(
        "ann",
        txn_request(nest(nest(txn(vec![put_op("a")], None)))),
        None,
    );
    check(
        "ann",
        txn_request(nest(nest(txn(vec![put_op("c")], None)))),
        denied,
    );
    // The branch that is not taken is checked too.
    let failure = TxnRequest {
        failure: txn(vec![put_op("c")], None).success,
        ..TxnRequest::default()
    };
    check("ann", txn_request(failure), denied);
    // ann may delete "a", but not read its previous value.
    let delete_with_prev_kv = Request::RequestDeleteRange(delete("a", "", with_prev_kv));
    check(
        "ann",
        txn_request(txn(vec![delete_with_prev_kv], None)),
        denied,
    );

    // A refused transaction changes nothing.
    let published = server.machine.published();
    let get_denied_key = RangeRequest {
        key: "c".into(),
        ..RangeRequest::default()
    };
    assert_eq!(published.view.range(&get_denied_key).unwrap().count, 0);
}

#[test]
fn old_auth_revision_is_refused() {
    let mut server = TestServer::with_auth_enabled();
    let stale_revision = server.auth_revision();
    server.apply_as(ROOT, role_add("later")).unwrap();
    let rejected = Err(Error::AuthOldRevision);
    assert_eq!(
        server.apply_at_revision("ann", stale_revision, put("a")),
        rejected
    );
    assert_eq!(
        server.apply_at_revision(ROOT, stale_revision, put("a")),
        rejected
    );
    // Administrative requests do not check the auth revision.
    assert!(
        server
            .apply_at_revision(ROOT, stale_revision, role_add("more"))
            .is_ok()
    );
    assert!(server.apply_as("ann", put("a")).is_ok());
}

#[test]
fn lease_check_reads_one_key_for_each_permitted_range() {
    let mut server = TestServer::with_auth_enabled();
    for (key, end) in [("e", ""), ("x", "\0")] {
        server
            .apply_as(ROOT, grant_permission("r", Type::Write, key, end))
            .unwrap();
    }
    let auth = &server.machine.published().auth;
    let ann = crate::AuthInfo {
        username: "ann".into(),
        revision: auth.revision(),
    };

    let candidates: [&[u8]; 10] = [
        b"0", b"a", b"aa", b"b", b"bz", b"c", b"e", b"e\0", b"x", b"z",
    ];
    for subset in 0..1 << candidates.len() {
        let mut keys = (0..)
            .zip(candidates)
            .filter_map(|(bit, key)| (subset >> bit & 1 == 1).then_some(key));
        let lookups = std::cell::Cell::new(0);
        let verdict = auth.check_lease(&ann, 7, crate::Access::Write, &|_, from| {
            lookups.set(lookups.get() + 1);
            Ok(keys
                .clone()
                .find(|key| *key >= from)
                .map(Bytes::from_static))
        });
        assert_eq!(
            verdict,
            keys.try_for_each(|key| auth.check_write(&ann, key, b""))
        );
        assert!(lookups.get() <= 3);
    }
}

#[test]
fn lease_needs_write_permission_for_its_keys() {
    let mut server = TestServer::with_auth_enabled();
    let grant_lease = |id| RaftRequest {
        lease_grant: Some(LeaseGrantRequest { id, ttl: 60 }),
        ..RaftRequest::default()
    };
    let revoke_lease = |id| RaftRequest {
        lease_revoke: Some(LeaseRevokeRequest { id }),
        ..RaftRequest::default()
    };
    let put_with_lease = |key, id| RaftRequest {
        put: Some(put_request(key, id)),
        ..RaftRequest::default()
    };

    // Root attaches "x", which ann may not write, to her lease 7. She can then neither revoke it nor attach keys to it.
    server.apply_as("ann", grant_lease(7)).unwrap();
    server.apply_as("ann", grant_lease(8)).unwrap();
    server.apply_as("ann", put_with_lease("a", 7)).unwrap();
    server.apply_as(ROOT, put_with_lease("x", 7)).unwrap();
    let denied = Err(Error::PermissionDenied);
    assert_eq!(server.apply_as("ann", revoke_lease(7)), denied);
    assert_eq!(server.apply_as("ann", put_with_lease("b", 7)), denied);
    let in_txn = txn(vec![Request::RequestPut(put_request("b", 7))], None);
    assert_eq!(server.apply_as("ann", txn_request(in_txn)), denied);

    // Lease 8 has only a key that ann may write, so she may revoke it. Lease 9 does not exist yet.
    assert!(server.apply_as("ann", put_with_lease("a", 8)).is_ok());
    assert!(server.apply_as(ANONYMOUS, revoke_lease(8)) == Err(Error::UserEmpty));
    assert!(server.apply_as("ann", revoke_lease(8)).is_ok());
    assert_eq!(
        server.apply_as("ann", revoke_lease(9)),
        Err(Error::LeaseNotFound)
    );

    // The permission check also sees the key "x", which ann may not write, if root attaches it in the same batch.
    server.apply_as("ann", grant_lease(9)).unwrap();
    for (user, request) in [(ROOT, put_with_lease("x", 9)), ("ann", revoke_lease(9))] {
        let request = InternalRaftRequest {
            header: Some(RequestHeader {
                id: server.log.entries.len() as u64 + 1,
                username: user.to_owned(),
                auth_revision: server.auth_revision(),
            }),
            ..request
        };
        server
            .log
            .append(EntryType::EntryNormal, request.encode_to_vec());
    }
    let last = server.log.entries.len() as u64;
    let replies = apply_pending(&mut server.machine, &server.log);
    assert_eq!(replies[&last], denied);
    assert!(server.apply_as(ROOT, revoke_lease(9)).is_ok());
}

#[test]
fn users_may_read_only_their_own_roles() {
    let mut server = TestServer::with_auth_enabled();
    let roles = |reply| match reply {
        Ok(Reply::Auth(AuthReply::User(user))) => user.roles,
        other => panic!("{other:?}"),
    };
    // ann may read her own account and her role "r" with its three permissions, but not the user or the role root.
    assert_eq!(roles(server.apply_as("ann", user_get("ann"))), ["r"]);
    let denied = Err(Error::PermissionDenied);
    assert_eq!(server.apply_as("ann", user_get("root")), denied);
    assert_eq!(server.apply_as("ann", role_get("root")), denied);

    let Ok(Reply::Auth(AuthReply::Role(role))) = server.apply_as("ann", role_get("r")) else {
        panic!("no role")
    };
    assert_eq!(role.perm.len(), 3);
    // The role root reports one permission for all keys.
    server.apply_as(ROOT, role_add("root")).unwrap();
    let Ok(Reply::Auth(AuthReply::Role(role))) = server.apply_as(ROOT, role_get("root")) else {
        panic!("no role")
    };
    assert_eq!(role.perm, [permission(Type::Readwrite, "", "\0")]);

    // Only root may list the users.
    let list = RaftRequest {
        auth_user_list: Some(Default::default()),
        ..RaftRequest::default()
    };
    assert_eq!(server.apply_as("ann", list.clone()), denied);
    let Ok(Reply::Auth(AuthReply::Users(users))) = server.apply_as(ROOT, list) else {
        panic!("no users")
    };
    assert_eq!(users.users, ["ann", "root"]);
    // A caller that does not exist is reported as such.
    let not_found = Err(Error::UserNotFound);
    assert_eq!(server.apply_as("bob", role_add("x")), not_found);

    // The auth status needs no credentials.
    let status = RaftRequest {
        auth_status: Some(Default::default()),
        ..RaftRequest::default()
    };
    let Ok(Reply::Auth(AuthReply::Status(status))) = server.apply_as(ANONYMOUS, status) else {
        panic!("no status")
    };
    assert!(status.enabled);
    assert_eq!(status.auth_revision, server.auth_revision());
}

#[test]
fn token_ends_with_a_snapshot_that_has_another_password() {
    let [mut leader, mut follower] = [(); 2].map(|()| TestServer::with_auth_enabled());
    let [of_ann, of_root] = ["ann", ROOT].map(|user| {
        leader.apply_as(ANONYMOUS, authenticate(user)).unwrap();
        match follower.apply_as(ANONYMOUS, authenticate(user)) {
            Ok(Reply::Auth(AuthReply::Authenticated(response, _))) => response.token,
            other => panic!("{other:?}"),
        }
    });

    leader
        .apply_as(ROOT, change_password("ann", "bmV3"))
        .unwrap();
    let exported = buckets::Buckets::of(&buckets::snapshot(&leader.machine));
    let engine = buckets::import_into_new_engine(&exported).unwrap();
    follower.machine.replace(engine, NOW).unwrap();

    let tokens = follower.machine.tokens();
    let mut tokens = tokens.lock().unwrap();
    assert_eq!(tokens.user_of(&of_ann, NOW), None);
    assert_eq!(tokens.user_of(&of_root, NOW).as_deref(), Some(ROOT));
}

#[test]
fn token_ends_with_password_user_or_auth() {
    let mut server = TestServer::with_auth_enabled();
    let token_of = |reply| match reply {
        Ok(Reply::Auth(AuthReply::Authenticated(response, _))) => response.token,
        other => panic!("{other:?}"),
    };
    // A token is the request's random text, here "abc", and the index of the entry before its own.
    let first = token_of(server.apply_as(ANONYMOUS, authenticate("ann")));
    assert_eq!(first, format!("abc.{}", server.log.entries.len() - 1));
    let tokens = server.machine.tokens();
    let user_of_token = |token: &str| tokens.lock().unwrap().user_of(token, NOW);
    assert_eq!(user_of_token(&first).as_deref(), Some("ann"));

    // As in etcd, the same text with another index is no token.
    assert_eq!(
        user_of_token(&format!("abc.{}", server.log.entries.len())),
        None
    );

    // The user "bob" does not exist.
    assert_eq!(
        server.apply_as(ANONYMOUS, authenticate("bob")),
        Err(Error::AuthFailed)
    );
    // Changing a user's password invalidates that user's tokens.
    server
        .apply_as(ROOT, change_password("ann", "bmV3"))
        .unwrap();
    assert_eq!(user_of_token(&first), None);
    // Deleting a user does so too, and leaves the tokens of other users.
    let second = token_of(server.apply_as(ANONYMOUS, authenticate("ann")));
    let root = token_of(server.apply_as(ANONYMOUS, authenticate(ROOT)));
    server.apply_as(ROOT, user_delete("ann")).unwrap();
    assert_eq!(user_of_token(&second), None);
    assert_eq!(user_of_token(&root).as_deref(), Some(ROOT));
    // Disabling authentication invalidates all tokens.
    server.apply_as(ROOT, disable_auth()).unwrap();
    assert_eq!(user_of_token(&root), None);
}

#[test]
fn unknown_user_gets_a_stable_decoy() {
    let mut server = TestServer::with_auth_enabled();
    let auth = |server: &TestServer| Arc::clone(&server.machine.published().auth);
    let hashes = ["root", "ann"].map(|name| {
        let (hash, _revision) = auth(&server).password_of(name).unwrap();
        hash
    });
    assert_ne!(hashes[0], hashes[1]);
    // A login with an unknown name is checked against a decoy: the hash of a real user. All hashes are used.
    let names: Vec<String> = (0..100).map(|n| format!("absent{n}")).collect();
    let decoys: Vec<Bytes> = names
        .iter()
        .map(|name| auth(&server).decoy_password_hash(name).unwrap())
        .collect();
    for hash in &hashes {
        assert!(decoys.contains(hash), "each user's hash is some name's");
    }
    // A change that leaves the users alone does not change any name's decoy.
    server.apply_as("root", role_add("other")).unwrap();
    for (name, decoy) in names.iter().zip(decoys) {
        assert_eq!(
            auth(&server).decoy_password_hash(name),
            Some(decoy),
            "{name}"
        );
    }
    assert_eq!(crate::Auth::default().decoy_password_hash("ann"), None);
}
