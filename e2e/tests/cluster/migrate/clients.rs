//! Clients with a password keep running through a cut-over: a watch, a lock with a waiter, and a keep-alive.

use std::{fs, process::Command};

use e2e::{Kind, Process, client::channel, etcdctl::assert_success, migration::endpoints, tool};
use proto::etcdserverpb::{
    AuthenticateRequest, RangeRequest, auth_client::AuthClient, kv_client::KvClient,
};
use tonic::{Request, Status};

use super::{Source, assert_fails, wait_until};

/// Starts etcdctl as `ann`, with its output in a file named `name`.
fn spawn_as_ann(source: &Source, name: &str, command: &str) -> Process {
    let arguments: Vec<&str> = command.split(' ').collect();
    let endpoints = endpoints(&source.servers);
    let environment = [
        ("ETCDCTL_ENDPOINTS", &endpoints[..]),
        ("ETCDCTL_USER", "ann:ann"),
    ];
    Process::spawn(
        Command::new(tool("etcdctl")),
        &source.folder.path().join(name),
        &arguments,
        &environment,
    )
}

async fn log_in(url: &str) -> String {
    let login = AuthenticateRequest {
        name: "ann".to_owned(),
        password: "ann".to_owned(),
    };
    let response = AuthClient::new(channel(url)).authenticate(login).await;
    response.unwrap().into_inner().token
}

async fn read_with_token(url: &str, token: &str) -> Result<(), Status> {
    let mut request = Request::new(RangeRequest {
        key: "a".into(),
        ..RangeRequest::default()
    });
    request
        .metadata_mut()
        .insert("token", token.parse().unwrap());
    KvClient::new(channel(url)).range(request).await.map(drop)
}

/// Returns what a token from before the cut-over gets afterwards.
async fn migrate_with_running_clients(kind: Kind, flags: &[&str]) -> Result<(), Status> {
    let mut source = Source::start(kind, 1, flags);
    source.enable_passwords();
    let mut migration = source.follow(flags);

    let mut watch = spawn_as_ann(&source, "watch", "watch a-key --rev=1");
    let mut holder = spawn_as_ann(&source, "holder", "lock a-lock");
    holder.wait_for("a-lock/");
    let mut waiter = spawn_as_ann(&source, "waiter", "lock a-lock");
    let lock_keys = || assert_success(source.etcdctl("get a-lock --prefix --keys-only"));
    wait_until("the waiter", || lock_keys().matches("a-lock/").count() == 2);
    let queue = lock_keys();

    // Of two leases, one is renewed. The other shows when a TTL has passed in Cairn.
    let [renewed, _] = ["a-renewed", "a-abandoned"].map(|key| {
        let granted = assert_success(source.etcdctl("lease grant 8"));
        let lease = granted.split(' ').nth(1).unwrap().to_owned();
        assert_success(source.etcdctl(&format!("put {key} v --lease={lease}")));
        lease
    });
    let mut keep_alive = spawn_as_ann(
        &source,
        "keep-alive",
        &format!("lease keep-alive {renewed}"),
    );
    assert_success(source.etcdctl("put a-key before"));
    watch.wait_for("before");
    let token = log_in(source.servers[0].url()).await;

    migration.cut_over(&source.servers);
    let old_token_result = read_with_token(source.servers[0].url(), &token).await;
    assert_success(source.etcdctl("put a-key after"));
    watch.wait_for("after");
    assert_eq!(watch.log().matches("PUT").count(), 2, "{}", watch.log());
    let as_ann = |command: &str| source.etcdctl(&format!("{command} --user=ann:ann"));
    assert_success(as_ann("get a-key"));
    assert_fails(&as_ann("put b v"), "permission denied");

    wait_until("the expiry", || {
        assert_success(source.etcdctl("get a-abandoned")).is_empty()
    });
    assert_eq!(
        assert_success(source.etcdctl("get a-renewed")),
        "a-renewed\nv\n"
    );
    assert!(keep_alive.is_running(), "{}", keep_alive.log());
    assert_eq!(lock_keys(), queue);
    assert!(
        holder.is_running() && !waiter.log().contains("a-lock/"),
        "{}",
        waiter.log()
    );
    holder.signal("INT");
    waiter.wait_for("a-lock/");
    old_token_result
}

#[tokio::test]
async fn clients_go_on_and_old_simple_token_is_refused() {
    // With this election timeout, a member that waited for the token's index would exceed the channel's timeout.
    let error = migrate_with_running_clients(Kind::Etcd34, &["--election-timeout=2000"])
        .await
        .unwrap_err();
    assert!(error.message().contains("invalid auth token"), "{error}");
}

#[tokio::test]
async fn clients_go_on_and_old_jwt_stays_valid() {
    let folder = tempfile::tempdir().unwrap();
    let key = folder.path().join("jwt.key");
    fs::write(&key, "a secret of enough bytes for HS256").unwrap();
    let flag = format!(
        "--auth-token=jwt,priv-key={},sign-method=HS256,ttl=10m",
        key.display()
    );
    migrate_with_running_clients(Kind::Etcd35, &[&flag])
        .await
        .unwrap();
}
