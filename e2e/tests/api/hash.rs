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

/// Both servers, with the same members.
struct Both {
    cairn: Server,
    etcd: Server,
}

impl Both {
    fn urls(&self) -> [&str; 2] {
        [self.cairn.url(), self.etcd.url()]
    }

    /// Asserts that both servers return the same hash and revision, and that the hash has changed.
    async fn same(&self, after: &str, before: &mut u32) {
        // Compactions, and the two entries of a start, finish asynchronously.
        let hash = eventually(after, async || {
            let [cairn, etcd] = [hash(self.cairn.url()).await, hash(self.etcd.url()).await];
            let revision = |of: &HashResponse| of.header.as_ref().unwrap().revision;
            let same = cairn.hash == etcd.hash && revision(&cairn) == revision(&etcd);
            if same && cairn.hash != *before {
                Ok(cairn.hash)
            } else {
                Err((cairn, etcd))
            }
        });
        *before = hash.await;
    }
}

async fn hash(url: &str) -> HashResponse {
    let mut client = MaintenanceClient::new(channel(url));
    client.hash(HashRequest {}).await.unwrap().into_inner()
}

async fn put(url: &str, key: &str, lease: i64) {
    let request = PutRequest {
        key: key.to_owned().into(),
        value: format!("value of {key}").into(),
        lease,
        ..PutRequest::default()
    };
    KvClient::new(channel(url)).put(request).await.unwrap();
}

async fn write(url: &str) {
    for n in 0..200 {
        put(url, &format!("k{}", n % 50), 0).await;
    }
    let delete = DeleteRangeRequest {
        key: "k1".into(),
        range_end: "k2".into(),
        ..DeleteRangeRequest::default()
    };
    let mut kv = KvClient::new(channel(url));
    kv.delete_range(delete).await.unwrap();
}

async fn lease(url: &str) {
    let mut leases = LeaseClient::new(channel(url));
    for id in [7, 8, 9] {
        let grant = LeaseGrantRequest { id, ttl: 3600 };
        leases.lease_grant(grant).await.unwrap();
        put(url, &format!("leased{id}"), id).await;
    }
    let revoke = LeaseRevokeRequest { id: 8 };
    leases.lease_revoke(revoke).await.unwrap();
}

async fn compact(url: &str) {
    let compact = CompactionRequest {
        revision: 150,
        physical: true,
    };
    let mut kv = KvClient::new(channel(url));
    kv.compact(compact).await.unwrap();
}

async fn alarm(url: &str, action: AlarmAction) {
    let request = AlarmRequest {
        action: action.into(),
        member_id: 17,
        alarm: AlarmType::Nospace.into(),
    };
    let mut maintenance = MaintenanceClient::new(channel(url));
    maintenance.alarm(request).await.unwrap();
}

/// Users without passwords, because password hashes are salted.
async fn users(url: &str) {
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
async fn the_hash_of_the_whole_state_is_etcds() {
    let folder = tempfile::tempdir().unwrap();
    let [cairn, etcd] = [(Kind::Cairn, "cairn"), (Kind::Etcd, "etcd")].map(|(kind, name)| {
        let folder = folder.path().join(name);
        std::fs::create_dir(&folder).unwrap();
        Server::start(kind, &folder, &[])
    });
    let mut both = Both { cairn, etcd };
    let mut last = 0;
    both.same("the start", &mut last).await;
    for url in both.urls() {
        write(url).await;
    }
    both.same("writes", &mut last).await;
    for url in both.urls() {
        lease(url).await;
    }
    both.same("leases", &mut last).await;
    for url in both.urls() {
        compact(url).await;
    }
    both.same("a compaction", &mut last).await;
    for action in [AlarmAction::Activate, AlarmAction::Deactivate] {
        for url in both.urls() {
            alarm(url, action).await;
        }
        both.same("an alarm", &mut last).await;
    }
    for url in both.urls() {
        users(url).await;
    }
    both.same("users", &mut last).await;
    let kept = last;
    for server in [&mut both.cairn, &mut both.etcd] {
        assert!(server.stop().code().is_none_or(|code| code == 0));
        server.restart();
    }
    let mut none = 0;
    both.same("a restart", &mut none).await;
    assert_eq!(none, kept);

    // Only root may call it.
    let mut refusals = Vec::new();
    for url in both.urls() {
        let mut auth = AuthClient::new(channel(url));
        auth.auth_enable(AuthEnableRequest {}).await.unwrap();
        let mut maintenance = MaintenanceClient::new(channel(url));
        let refused = maintenance.hash(HashRequest {}).await.unwrap_err();
        refusals.push((refused.code(), refused.message().to_owned()));
    }
    assert_eq!(refusals[0], refusals[1]);
}
