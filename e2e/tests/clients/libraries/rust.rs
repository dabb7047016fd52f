//! Uses the crate `etcd-client` as an application would, and records a transcript of the results.

use std::{fs, path::Path, time::Duration};

use etcd_client::{
    Certificate, Client, Compare, CompareOp, ConnectOptions, DeleteOptions, Error, EventType,
    GetOptions, LeaseTimeToLiveOptions, LockOptions, ProclaimOptions, PutOptions, ResignOptions,
    SortOrder, SortTarget, TlsOptions, Txn, TxnOp, TxnOpResponse, WatchOptions,
};
use tokio::time::timeout;

use super::{APP_PASSWORD, ROOT_PASSWORD};

/// Timeout for one wait, long enough for a busy machine.
const TIMEOUT: Duration = Duration::from_secs(60);

/// A transcript of the calls, without anything that may differ between two compatible servers.
#[derive(Default)]
struct Transcript(String);

impl Transcript {
    /// Records a value, which must equal `expected`.
    fn check_value(&mut self, label: &str, found: impl ToString, expected: &str) {
        let found = found.to_string();
        self.0 += &format!("{label}: {found}\n");
        assert_eq!(found, expected, "{label}; until now:\n{}", self.0);
    }

    /// Records the error of a call, which must equal `expected`.
    fn check_error<T>(&mut self, label: &str, response: Result<T, Error>, expected: &str) {
        match response {
            Ok(_) => panic!("{label}: not refused; until now:\n{}", self.0),
            Err(Error::GRpcStatus(status)) => {
                let error_text = format!("{:?}: {}", status.code(), status.message());
                self.check_value(label, error_text, expected);
            }
            Err(error) => panic!("{label}: {error:?}"),
        }
    }
}

async fn connect(url: &str, ca: &Path, name: &str, password: &str) -> Result<Client, Error> {
    let ca = Certificate::from_pem(fs::read(ca).unwrap());
    let options = ConnectOptions::new()
        .with_user(name, password)
        .with_tls(TlsOptions::new().ca_certificate(ca))
        .with_timeout(TIMEOUT);
    Client::connect([url], Some(options)).await
}

/// Runs all scenarios and returns the transcript.
pub async fn run(url: &str, ca: &Path) -> String {
    let mut transcript = Transcript::default();
    let wrong = connect(url, ca, "app", "wrong").await;
    transcript.check_error(
        "wrong password",
        wrong,
        "InvalidArgument: etcdserver: authentication failed, invalid user ID or password",
    );
    let mut app = connect(url, ca, "app", APP_PASSWORD).await.unwrap();
    let mut root = connect(url, ca, "root", ROOT_PASSWORD).await.unwrap();
    check_permissions(&mut transcript, &mut app, &mut root).await;
    check_keys(&mut transcript, &mut app).await;
    check_transactions(&mut transcript, &mut app).await;
    check_watches(&mut transcript, &mut app, &mut root).await;
    check_leases(&mut transcript, &mut app).await;
    check_locks(&mut transcript, &mut app).await;
    check_elections(&mut transcript, &mut app).await;
    check_maintenance(&mut transcript, &mut app, &mut root).await;
    transcript.0
}

/// The user `app` may only use keys below `app/`, and only root may list users.
async fn check_permissions(transcript: &mut Transcript, app: &mut Client, root: &mut Client) {
    let denied = "PermissionDenied: etcdserver: permission denied";
    transcript.check_error("put", app.put("other", "1", None).await, denied);
    let all_keys_result = app.get("", Some(GetOptions::new().with_all_keys())).await;
    transcript.check_error("all", all_keys_result, denied);
    transcript.check_error("list", app.user_list().await, denied);
    let users = root.user_list().await.unwrap();
    transcript.check_value("users", users.users().join(" "), "app root");
}

/// Reads the keys below a prefix as `key=value;` pairs.
async fn list_prefix(app: &mut Client, prefix: &str, options: GetOptions) -> String {
    let found = app.get(prefix, Some(options.with_prefix())).await.unwrap();
    let pair = |kv: &etcd_client::KeyValue| {
        format!("{}={};", kv.key_str().unwrap(), kv.value_str().unwrap())
    };
    found.kvs().iter().map(pair).collect()
}

async fn check_keys(transcript: &mut Transcript, app: &mut Client) {
    for n in 0..3 {
        let key = format!("app/k/{n}");
        app.put(key, (n * n).to_string(), None).await.unwrap();
    }
    let prev_key_option = Some(PutOptions::new().with_prev_key());
    let put = app.put("app/k/0", "zero", prev_key_option).await.unwrap();
    let before = put.prev_key().unwrap().value_str().unwrap();
    transcript.check_value("before", before, "0");
    let descending = GetOptions::new().with_sort(SortTarget::Key, SortOrder::Descend);
    transcript.check_value(
        "sorted",
        list_prefix(app, "app/k/", descending).await,
        "app/k/2=4;app/k/1=1;app/k/0=zero;",
    );
    let prefix_option = DeleteOptions::new().with_prefix();
    let deleted = app.delete("app/k/", Some(prefix_option)).await.unwrap();
    transcript.check_value("deleted", deleted.deleted(), "3");
}

async fn check_transactions(transcript: &mut Transcript, app: &mut Client) {
    // Creates `app/t` if it does not exist, and reads it otherwise. So it succeeds only the first time.
    let create = || {
        Txn::new()
            .when([Compare::create_revision("app/t", CompareOp::Equal, 0)])
            .and_then([
                TxnOp::put("app/t", "1", None),
                TxnOp::txn(Txn::new().and_then([TxnOp::put("app/t/in", "2", None)])),
            ])
            .or_else([TxnOp::get("app/t", None)])
    };
    let first = app.txn(create()).await.unwrap();
    transcript.check_value("first", first.succeeded(), "true");
    let second = app.txn(create()).await.unwrap();
    transcript.check_value("second", second.succeeded(), "false");
    let responses = second.op_responses();
    let Some(TxnOpResponse::Get(found)) = responses.first() else {
        panic!("{responses:?}");
    };
    transcript.check_value("else", found.kvs()[0].value_str().unwrap(), "1");

    // A transaction may not put the same key twice.
    let put = || TxnOp::put("app/t", "3", None);
    transcript.check_error(
        "twice",
        app.txn(Txn::new().and_then([put(), put()])).await,
        "InvalidArgument: etcdserver: duplicate key given in txn request",
    );
}

async fn check_watches(transcript: &mut Transcript, app: &mut Client, root: &mut Client) {
    let first_revision = app
        .put("app/w/a", "1", None)
        .await
        .unwrap()
        .header()
        .unwrap()
        .revision();
    app.put("app/w/a", "2", None).await.unwrap();
    app.delete("app/w/a", None).await.unwrap();

    // Watch from the first of these three changes. After them, a new put must arrive as the fourth event.
    let options = WatchOptions::new()
        .with_prefix()
        .with_prev_key()
        .with_start_revision(first_revision);
    let mut stream = app.watch("app/w/", Some(options)).await.unwrap();
    let mut events = Vec::new();
    while events.len() < 4 {
        let response = timeout(TIMEOUT, stream.message()).await.unwrap().unwrap();
        for event in response.unwrap().events() {
            let value = |kv: Option<&etcd_client::KeyValue>| {
                kv.map_or(String::new(), |kv| kv.value_str().unwrap().to_owned())
            };
            let current = value(event.kv());
            let previous = value(event.prev_kv());
            events.push(format!("{:?} {current} was {previous}", event.event_type()));
            if events.len() == 3 {
                app.put("app/w/live", "now", None).await.unwrap();
            }
        }
    }
    transcript.check_value(
        "events",
        events.join(";"),
        "Put 1 was ;Put 2 was 1;Delete  was 2;Put now was ",
    );

    // A watcher from a compacted revision is canceled, and learns the compact revision.
    root.compact(first_revision + 1, None).await.unwrap();
    let compacted_start_option = WatchOptions::new().with_start_revision(first_revision);
    let mut stream = app
        .watch("app/w/a", Some(compacted_start_option))
        .await
        .unwrap();
    let compact_revision = loop {
        let response = timeout(TIMEOUT, stream.message())
            .await
            .unwrap()
            .unwrap()
            .unwrap();
        if response.canceled() {
            break response.compact_revision();
        }
    };
    transcript.check_value("compacted", compact_revision - first_revision, "1");
}

async fn check_leases(transcript: &mut Transcript, app: &mut Client) {
    let id = app.lease_grant(600, None).await.unwrap().id();
    let with_lease = |id| Some(PutOptions::new().with_lease(id));
    app.put("app/l/a", "v", with_lease(id)).await.unwrap();
    let keys_option = Some(LeaseTimeToLiveOptions::new().with_keys());
    let time_to_live = app.lease_time_to_live(id, keys_option).await.unwrap();
    let keys = time_to_live
        .keys()
        .iter()
        .map(|key| String::from_utf8_lossy(key));
    transcript.check_value("keys", keys.collect::<String>(), "app/l/a");

    let (mut keeper, mut renewals) = app.lease_keep_alive(id).await.unwrap();
    keeper.keep_alive().await.unwrap();
    let response = timeout(TIMEOUT, renewals.message()).await.unwrap().unwrap();
    transcript.check_value("TTL after renewal", response.unwrap().ttl(), "600");

    // Revoking the lease deletes its key, and the lease can no longer be used.
    app.lease_revoke(id).await.unwrap();
    transcript.check_value(
        "keys after revocation",
        list_prefix(app, "app/l/", GetOptions::new()).await,
        "",
    );
    transcript.check_error(
        "put with revoked lease",
        app.put("app/l/a", "v", with_lease(id)).await,
        "NotFound: etcdserver: requested lease not found",
    );

    // When a lease of one second expires, a watcher sees the deletion of its key.
    let short_lease = app.lease_grant(1, None).await.unwrap().id();
    let put = app
        .put("app/l/short", "v", with_lease(short_lease))
        .await
        .unwrap();
    let next_revision = put.header().unwrap().revision() + 1;
    let options = WatchOptions::new().with_start_revision(next_revision);
    let mut stream = app.watch("app/l/short", Some(options)).await.unwrap();
    let event_type = loop {
        let response = timeout(TIMEOUT, stream.message()).await.unwrap().unwrap();
        if let Some(event) = response.unwrap().events().first() {
            break event.event_type();
        }
    };
    transcript.check_value(
        "expiry deletes the key",
        event_type == EventType::Delete,
        "true",
    );
}

async fn check_locks(transcript: &mut Transcript, app: &mut Client) {
    let lease = app.lease_grant(600, None).await.unwrap().id();
    let with_lease = |lease| Some(LockOptions::new().with_lease(lease));
    let held_key = app
        .lock("app/lock", with_lease(lease))
        .await
        .unwrap()
        .key()
        .to_vec();
    transcript.check_value(
        "key is below the lock's name",
        held_key.starts_with(b"app/lock/"),
        "true",
    );

    // A second client gets the lock after the unlock, with a key of its own. Revoking its lease frees the lock.
    let other_lease = app.lease_grant(600, None).await.unwrap().id();
    let mut lock_client = app.lock_client();
    let waiter =
        tokio::spawn(async move { lock_client.lock("app/lock", with_lease(other_lease)).await });
    app.unlock(held_key.clone()).await.unwrap();
    let next = timeout(TIMEOUT, waiter).await.unwrap().unwrap().unwrap();
    transcript.check_value("waiter has the same key", next.key() == held_key, "false");
    app.lease_revoke(other_lease).await.unwrap();
    transcript.check_value(
        "lock keys after revocation",
        list_prefix(app, "app/lock/", GetOptions::new()).await,
        "",
    );
}

async fn check_elections(transcript: &mut Transcript, app: &mut Client) {
    let lease = app.lease_grant(600, None).await.unwrap().id();
    let campaign = app.campaign("app/e", "first", lease).await.unwrap();
    let mut observations = app.observe("app/e").await.unwrap();
    let mut assert_observed = async |expected: &str, transcript: &mut Transcript| {
        let response = timeout(TIMEOUT, observations.message())
            .await
            .unwrap()
            .unwrap()
            .unwrap();
        transcript.check_value(
            "observed",
            response.kv().unwrap().value_str().unwrap(),
            expected,
        );
    };

    // The observer sees the campaign's value, and then the proclaimed one.
    assert_observed("first", transcript).await;
    let leader_key = campaign.leader().unwrap().clone();
    let options = ProclaimOptions::new().with_leader(leader_key.clone());
    app.proclaim("changed", Some(options)).await.unwrap();
    assert_observed("changed", transcript).await;
    let leader = app.leader("app/e").await.unwrap();
    transcript.check_value(
        "leader",
        leader.kv().unwrap().value_str().unwrap(),
        "changed",
    );

    let options = ResignOptions::new().with_leader(leader_key);
    app.resign(Some(options)).await.unwrap();
    transcript.check_error(
        "no leader",
        app.leader("app/e").await,
        "Unknown: election: no leader",
    );
}

async fn check_maintenance(transcript: &mut Transcript, app: &mut Client, root: &mut Client) {
    let members = app.member_list().await.unwrap();
    let status = root.status().await.unwrap();
    transcript.check_value("version", status.version(), "3.7.3");
    let is_leader = status.leader() == members.members()[0].id();
    transcript.check_value("the only member is the leader", is_leader, "true");
    root.defragment().await.unwrap();
    let mut snapshot = root.snapshot().await.unwrap();
    let mut bytes = 0;
    while let Some(chunk) = snapshot.message().await.unwrap() {
        bytes += chunk.blob().len();
    }
    // A snapshot consists of whole pages, followed by a SHA-256 checksum of 32 bytes.
    transcript.check_value("snapshot", bytes % 512, "32");
}
