//! What a watch does not show, or cannot show any more: the follower notices it, and the new cluster has it.

use std::{fs, process::Command};

use e2e::{
    Etcdctl, Kind, Server,
    client::{channel, get, put, status},
    etcdctl::assert_success,
    tool,
};
use proto::etcdserverpb::{
    PutRequest, RequestOp, TxnRequest, kv_client::KvClient, request_op::Request,
};

use super::Source;

async fn revision(source: &Source) -> i64 {
    status(source.servers[0].url())
        .await
        .header
        .unwrap()
        .revision
}

/// etcd 3.4.23 omits the delete at the compacted revision from a watch that begins there.
#[tokio::test]
async fn delete_at_the_compacted_revision_is_not_missed() {
    let source = Source::start(Kind::Etcd34, 1, &[]);
    assert_success(source.etcdctl("put kept v"));
    assert_success(source.etcdctl("put deleted v"));
    let mut migration = source.follow(&[]);
    migration.new[0].kill();
    assert_success(source.etcdctl("del deleted"));
    assert_success(source.etcdctl(&format!("compact --physical {}", revision(&source).await)));

    migration.new[0].relaunch();
    migration.wait_until_following();
    migration.cut_over(&source.servers);
    assert_eq!(assert_success(source.etcdctl("get deleted")), "");
    assert_eq!(revision(&source).await, 4);
}

#[test]
fn copy_of_a_wiped_source_is_saved() {
    let mut source = Source::start(Kind::Etcd35, 1, &[]);
    assert_success(source.etcdctl("put key precious"));
    let migration = source.follow(&[]);
    let folder = source.folder.path();
    source.servers[0].kill();
    fs::remove_dir_all(folder.join("old0")).unwrap();
    source.servers[0].restart();
    migration.wait_for_all(|status| status["problem"].to_string().contains("saved-copy.db"));

    let mut restore = Command::new(tool("etcdutl"));
    restore
        .args([
            "snapshot",
            "restore",
            "new0/saved-copy.db",
            "--data-dir=data",
        ])
        .current_dir(folder);
    assert_success(restore.output().unwrap().into());
    let restored = Server::start(Kind::Etcd35, folder, &[]);
    let value = Etcdctl::new(&tool("etcdctl"), restored.url()).run(&["get", "key"]);
    assert_eq!(assert_success(value), "key\nprecious\n");

    fs::remove_file(folder.join("new0/saved-copy.db")).unwrap();
    migration.wait_until_following();
}

#[tokio::test]
async fn copy_is_saved_when_a_wiped_source_has_overtaken_it() {
    for (key, compacts) in [("key", false), ("other", true), ("deleted", true)] {
        let mut source = Source::start(Kind::Etcd35, 1, &[]);
        assert_success(source.etcdctl("put key precious"));
        let migration = source.follow(&[]);
        migration.new[0].signal("STOP");
        source.servers[0].kill();
        fs::remove_dir_all(source.folder.path().join("old0")).unwrap();
        source.servers[0].restart();
        for _ in 0..20 {
            assert_success(source.etcdctl(&format!("put {key} new")));
        }
        if compacts {
            assert_success(source.etcdctl("del deleted"));
            assert_success(source.etcdctl(&format!("compact {}", revision(&source).await)));
        }

        migration.new[0].signal("CONT");
        migration.wait_for_all(|status| status["problem"].to_string().contains("saved-copy.db"));
    }
}

#[test]
fn copy_is_saved_when_a_restore_raises_the_revision() {
    let mut source = Source::start(Kind::Etcd35, 1, &[]);
    let folder = source.folder.path().to_owned();
    assert_success(source.etcdctl(&format!("snapshot save {}/backup.db", folder.display())));
    for _ in 0..20 {
        assert_success(source.etcdctl("put key precious"));
    }
    let member = assert_success(source.etcdctl("member list"));
    let peer_url = member.split(", ").nth(3).unwrap();
    let mut migration = source.follow(&[]);

    migration.new[0].kill();
    source.servers[0].kill();
    fs::remove_dir_all(folder.join("old0")).unwrap();
    let arguments = format!(
        "snapshot restore backup.db --name=old0 --data-dir=old0 --initial-cluster=old0={peer_url} \
         --initial-advertise-peer-urls={peer_url} --bump-revision=1000 --mark-compacted"
    );
    let output = Command::new(tool("etcdutl"))
        .args(arguments.split(' '))
        .current_dir(folder)
        .output();
    assert_success(output.unwrap().into());
    source.servers[0].restart();
    migration.new[0].relaunch();
    migration.wait_for_all(|status| status["problem"].to_string().contains("saved-copy.db"));
}

#[test]
fn users_that_change_while_following_are_copied() {
    for kind in [Kind::Etcd34, Kind::Etcd35] {
        let mut source = Source::start(kind, 1, &[]);
        source.enable_passwords();
        let mut migration = source.follow(&[]);
        assert_success(source.etcdctl("user add bob:secret"));
        assert_success(source.etcdctl("user grant-role bob a"));

        migration.cut_over(&source.servers);
        assert_success(source.etcdctl("put a v --user=bob:secret"));
    }
}

/// Enabling authentication does not raise the auth revision.
#[test]
fn authentication_that_is_enabled_while_following_stays_enabled() {
    let mut source = Source::start(Kind::Etcd34, 1, &[]);
    source.enable_passwords();
    assert_success(source.etcdctl("auth disable"));
    let mut migration = source.follow(&[]);
    assert_success(source.etcdctl("auth enable"));

    migration.cut_over(&source.servers);
    source.has_password = false;
    super::assert_fails(&source.etcdctl("get a"), "user name is empty");
}

#[tokio::test]
async fn empty_source_is_migrated() {
    let source = Source::start(Kind::Etcd34, 1, &[]);
    let mut migration = source.follow(&[]);
    migration.cut_over(&source.servers);
    assert_eq!(revision(&source).await, 1);

    // The member keeps --cairn-follow, and must not follow again.
    put(source.servers[0].url(), "key", "value").await;
    migration.new[0].kill();
    migration.new[0].restart();
    let serializable = false;
    assert_eq!(
        get(source.servers[0].url(), "key", serializable)
            .await
            .unwrap(),
        "value"
    );
}

/// The source accepts larger requests than the follower would, and sends their revisions in fragments.
#[tokio::test]
async fn revisions_beyond_request_limits_are_copied() {
    copy_large_revisions(2_000, 720).await;
}

/// etcd computes for longer than a watch may first be silent before it sends a fragment with that many events.
#[tokio::test]
#[ignore = "minutes of etcd's CPU: make full SHARD=migration"]
async fn revision_that_etcd_is_slow_to_send_is_copied() {
    copy_large_revisions(20_000, 50).await;
}

/// Writes four revisions of `keys` keys, and deletes three of them in one.
async fn copy_large_revisions(keys: usize, key_bytes: usize) {
    let source = Source::start(Kind::Etcd35, 1, &["--max-txn-ops=20000"]);
    let mut migration = source.follow(&["--max-request-bytes=1000"]);
    let mut kv = KvClient::new(channel(source.servers[0].url()));
    for prefix in ["gone/a", "gone/b", "gone/c", "kept"] {
        let put = |number| RequestOp {
            request: Some(Request::RequestPut(PutRequest {
                key: format!("{prefix}/{number:0key_bytes$}").into(),
                ..PutRequest::default()
            })),
        };
        let txn = TxnRequest {
            success: (0..keys).map(put).collect(),
            ..TxnRequest::default()
        };
        kv.txn(txn).await.unwrap();
    }
    assert_success(source.etcdctl("del gone --prefix --command-timeout=60s"));

    let output = migration.cut_over(&source.servers);
    assert!(
        output.contains(&format!("revision 6. Keys: {keys},")),
        "{output}"
    );
    assert_eq!(
        migration.new[0]
            .log()
            .matches("downloading a snapshot")
            .count(),
        1
    );
}
