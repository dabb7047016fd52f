//! `Maintenance.Hash`, the hash of the whole state, compared with etcd: equal for the same history, with the same
//! errors for unauthorized callers.

use e2e::{
    Kind, Server,
    client::{channel, eventually},
};
use proto::{
    authpb::{Permission, UserAddOptions, permission},
    etcdserverpb::{
        AlarmRequest, AlarmType, AuthEnableRequest, AuthRoleAddRequest,
        AuthRoleGrantPermissionRequest, AuthUserAddRequest, AuthUserGrantRoleRequest,
        CompactionRequest, DeleteRangeRequest, HashRequest, HashResponse, LeaseGrantRequest,
        LeaseRevokeRequest, PutRequest, alarm_request::AlarmAction, auth_client::AuthClient,
        kv_client::KvClient, lease_client::LeaseClient, maintenance_client::MaintenanceClient,
    },
};

/// A Cairn server and an etcd server with the same member configuration.
struct ServerPair {
    cairn: Server,
    etcd: Server,
}

impl ServerPair {
    fn urls(&self) -> [&str; 2] {
        [self.cairn.url(), self.etcd.url()]
    }

    /// Waits until both servers return the same revision and hash, other than `previous_hash`, and stores it there.
    async fn assert_new_equal_hash(&self, step: &str, previous_hash: &mut u32) {
        // Retry, because compactions and the entries that a member proposes at its start are applied asynchronously.
        let new_hash = eventually(step, async || {
            let [cairn, etcd] = [
                request_hash(self.cairn.url()).await,
                request_hash(self.etcd.url()).await,
            ];
            let revision = |response: &HashResponse| response.header.as_ref().unwrap().revision;
            let is_equal = cairn.hash == etcd.hash && revision(&cairn) == revision(&etcd);
            if is_equal && cairn.hash != *previous_hash {
                Ok(cairn.hash)
            } else {
                Err((cairn, etcd))
            }
        });
        *previous_hash = new_hash.await;
    }
}

async fn request_hash(url: &str) -> HashResponse {
    let mut client = MaintenanceClient::new(channel(url));
    client.hash(HashRequest {}).await.unwrap().into_inner()
}

async fn put_with_lease(url: &str, key: &str, lease: i64) {
    let request = PutRequest {
        key: key.to_owned().into(),
        value: format!("value of {key}").into(),
        lease,
        ..PutRequest::default()
    };
    KvClient::new(channel(url)).put(request).await.unwrap();
}

/// Overwrites 50 keys four times each, then deletes some of them, so that the history has versions and tombstones.
async fn write_keys(url: &str) {
    let no_lease = 0;
    for n in 0..200 {
        put_with_lease(url, &format!("k{}", n % 50), no_lease).await;
    }
    let delete = DeleteRangeRequest {
        key: "k1".into(),
        range_end: "k2".into(),
        ..DeleteRangeRequest::default()
    };
    let mut kv = KvClient::new(channel(url));
    kv.delete_range(delete).await.unwrap();
}

/// Grants three leases with one key each, and revokes one of them.
async fn use_leases(url: &str) {
    let mut leases = LeaseClient::new(channel(url));
    for id in [7, 8, 9] {
        let grant = LeaseGrantRequest { id, ttl: 3600 };
        leases.lease_grant(grant).await.unwrap();
        put_with_lease(url, &format!("leased{id}"), id).await;
    }
    let revoke = LeaseRevokeRequest { id: 8 };
    leases.lease_revoke(revoke).await.unwrap();
}

async fn compact(url: &str) {
    let compact = CompactionRequest {
        // A revision in the middle of the 200 puts of `write_keys`.
        revision: 150,
        physical: true,
    };
    let mut kv = KvClient::new(channel(url));
    kv.compact(compact).await.unwrap();
}

/// Activates or deactivates a NOSPACE alarm for an arbitrary member ID.
async fn change_alarm(url: &str, action: AlarmAction) {
    let request = AlarmRequest {
        action: action.into(),
        member_id: 17,
        alarm: AlarmType::Nospace.into(),
    };
    let mut maintenance = MaintenanceClient::new(channel(url));
    maintenance.alarm(request).await.unwrap();
}

/// Adds users, roles and a permission. The users have no passwords, because salted password hashes would differ.
async fn add_users(url: &str) {
    let mut auth = AuthClient::new(channel(url));
    for name in ["root", "ann"] {
        let user = AuthUserAddRequest {
            name: name.to_owned(),
            options: Some(UserAddOptions { no_password: true }),
            ..AuthUserAddRequest::default()
        };
        auth.user_add(user).await.unwrap();
    }

    for name in ["root", "reader"] {
        let role = AuthRoleAddRequest {
            name: name.to_owned(),
        };
        auth.role_add(role).await.unwrap();
    }

    let permission = AuthRoleGrantPermissionRequest {
        name: "reader".to_owned(),
        perm: Some(Permission {
            perm_type: permission::Type::Read.into(),
            key: "k".into(),
            range_end: "l".into(),
        }),
    };
    auth.role_grant_permission(permission).await.unwrap();

    for (user, role) in [("root", "root"), ("ann", "reader")] {
        let grant = AuthUserGrantRoleRequest {
            user: user.to_owned(),
            role: role.to_owned(),
        };
        auth.user_grant_role(grant).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn state_hash_matches_etcd() {
    let folder = tempfile::tempdir().unwrap();
    let [cairn, etcd] = [(Kind::Cairn, "cairn"), (Kind::Etcd, "etcd")].map(|(kind, name)| {
        let folder = folder.path().join(name);
        std::fs::create_dir(&folder).unwrap();
        Server::start(kind, &folder, &[])
    });
    let mut pair = ServerPair { cairn, etcd };
    let mut last_hash = 0;
    pair.assert_new_equal_hash("the start", &mut last_hash)
        .await;

    // Each step changes another part of the state. The hash must change, and must be equal on both servers.
    for url in pair.urls() {
        write_keys(url).await;
    }
    pair.assert_new_equal_hash("writes", &mut last_hash).await;

    for url in pair.urls() {
        use_leases(url).await;
    }
    pair.assert_new_equal_hash("leases", &mut last_hash).await;

    for url in pair.urls() {
        compact(url).await;
    }
    pair.assert_new_equal_hash("a compaction", &mut last_hash)
        .await;

    for action in [AlarmAction::Activate, AlarmAction::Deactivate] {
        for url in pair.urls() {
            change_alarm(url, action).await;
        }
        pair.assert_new_equal_hash("an alarm", &mut last_hash).await;
    }

    for url in pair.urls() {
        add_users(url).await;
    }
    pair.assert_new_equal_hash("users", &mut last_hash).await;

    // A restart must not change the hash.
    let before_restart = last_hash;
    for server in [&mut pair.cairn, &mut pair.etcd] {
        // A server that ends by the signal has no exit code.
        assert!(server.stop().code().is_none_or(|code| code == 0));
        server.restart();
    }
    // Start from 0, because the helper waits for a hash that differs from the given one.
    let mut after_restart = 0;
    pair.assert_new_equal_hash("a restart", &mut after_restart)
        .await;
    assert_eq!(after_restart, before_restart);

    // With authentication enabled, only root may call Hash. Both servers must refuse an anonymous call alike.
    let mut refusals = Vec::new();
    for url in pair.urls() {
        let mut auth = AuthClient::new(channel(url));
        auth.auth_enable(AuthEnableRequest {}).await.unwrap();
        let mut maintenance = MaintenanceClient::new(channel(url));
        let refused = maintenance.hash(HashRequest {}).await.unwrap_err();
        refusals.push((refused.code(), refused.message().to_owned()));
    }
    assert_eq!(refusals[0], refusals[1]);
}
