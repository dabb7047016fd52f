//! Failpoints in steps that happen once in a member's life. The member crashes there, and the next start recovers.

use std::{
    collections::BTreeSet,
    fs,
    path::Path,
    process::{Command, Output},
    time::{Duration, Instant},
};

use e2e::{
    Kind, Member, Process, Server,
    client::{channel, eventually, get, put},
    failpoints::{Failpoints, died_at, program},
    free_port,
    process::copy,
};
use proto::etcdserverpb::{
    CompactionRequest, DefragmentRequest, HashKvRequest, MemberAddRequest, PutRequest,
    RangeRequest, RequestOp, TxnRequest, cluster_client::ClusterClient, kv_client::KvClient,
    maintenance_client::MaintenanceClient, request_op::Request,
};
use serde_json::json;
use tonic::Code;

const KEYS: usize = 20;
const READY: &str = "ready to serve client requests";
/// How long a member may take to reach its failpoint.
const TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Failpoints on the path that bootstraps a cluster.
const BOOTSTRAP: &[&str] = &[
    "walBeforeFill=panic",
    "walAfterFill=panic",
    "walBeforeHeadSync=panic",
    "walBeforeSegmentRename=panic",
    "walBeforeSegmentDirSync=panic",
    "walBeforeCreateRename=panic",
    "walAfterCreateRename=panic",
    "bootAfterCreateLog=panic",
    "walBeforeSync=panic",
    "bootAfterFound=panic",
    "engineBeforeRename=panic",
    "engineBeforeDirSync=panic",
    "bootAfterClaim=panic",
    "engineBeforeRename=1*off->panic",
    "engineBeforeDirSync=1*off->panic",
    "engineBeforeRename=2*off->panic",
    "engineBeforeDirSync=2*off->panic",
    "beforeApplyOneConfChange=panic",
    "beforePublishing=panic",
    "beforeApplyOneEntryNormal=panic",
    "beforeCommit=panic",
    "afterCommit=panic",
];
/// Failpoints in the takeover of an etcd data directory.
const TAKEOVER: &[&str] = &[
    "engineBeforeRename=panic",
    "bootAfterClaim=panic",
    "engineBeforeRename=1*off->panic",
    "engineAfterBuild=panic",
    "importAfterBatch=panic",
    "importBeforeFlush=panic",
    "beforeCommit=panic",
    "afterCommit=panic",
    "engineBeforeSwitch=panic",
    "engineBeforeRename=2*off->panic",
    "engineBeforeDirSync=2*off->panic",
    "engineAfterSwitch=panic",
    "takeoverBeforeAside=panic",
    "takeoverBeforeDirSync=panic",
    "beforePublishing=panic",
];
/// Failpoints in an export.
const EXPORT: &[&str] = &[
    "exportAfterLog=panic",
    "exportAfterDatabase=panic",
    "exportAfterSnap=panic",
    "exportBeforeRename=panic",
    "exportBeforeDirSync=panic",
];
/// Failpoints in a restore with a separate log directory.
const RESTORE: &[&str] = &[
    "restoreAfterDatabase=panic",
    "walBeforeCreateRename=panic",
    "restoreBeforeRename=panic",
    "restoreAfterLogRename=panic",
    "restoreBeforeDirSync=panic",
];
/// Failpoints in the bootstrap guard.
const GUARD: &[&str] = &[
    "guardBeforeRename=panic",
    "guardBeforeDirSync=panic",
    "guardBeforeRename=1*off->panic",
    "guardBeforeDirSync=1*off->panic",
    "walBeforeCreateRename=panic",
    "bootAfterCreateLog=panic",
    "guardBeforeMark=panic",
    "guardBeforeRename=2*off->panic",
    "guardBeforeDirSync=2*off->panic",
    "guardBeforeRename=3*off->panic",
    "guardBeforeDirSync=3*off->panic",
];
/// Failpoints on the path that forces a new cluster because the record says so.
const FORCE_NEW_CLUSTER: &[&str] = &[
    "guardBeforeRename=panic",
    "guardBeforeDirSync=panic",
    "walBeforeSync=panic",
    "walAfterSync=panic",
    "guardBeforeMark=panic",
    "guardBeforeRename=1*off->panic",
    "guardBeforeDirSync=1*off->panic",
];
/// Failpoints in a compaction of more than one batch.
const COMPACTION: &[&str] = &[
    "compactBeforeHash=panic",
    "compactBeforeCommitBatch=panic",
    "compactAfterCommitBatch=panic",
    "compactAfterCommitBatch=1*off->panic",
];
/// Failpoints at which `rounds` injects errors.
const ERROR_INJECTION: &[&str] = &["raftDropHeartbeat", "snapDBDirSyncError"];

fn failpoint_name(terms: &str) -> &str {
    terms.split('=').next().unwrap()
}

/// Starts a member that crashes at a failpoint. Its next start has no failpoints.
fn crash_at(folder: &Path, name: &str, terms: &str) -> Server {
    let member = Member::new(Kind::Cairn, name).with_failpoints(terms);
    let mut server = member.launch(folder, &[&member], "new");
    let began = Instant::now();
    while server.ended().is_none() {
        assert!(
            began.elapsed() < TIMEOUT,
            "{terms} does not end it:\n{}",
            server.log()
        );
        std::thread::sleep(POLL_INTERVAL);
    }
    let log = server.log();
    assert_eq!(died_at(&log), Some(failpoint_name(terms)), "{terms}: {log}");
    server.failpoints().at_start("");
    server
}

async fn hash(server: &Server) -> (u32, i64) {
    let mut client = MaintenanceClient::new(channel(server.url()));
    let request = HashKvRequest { revision: 0 };
    let hash = eventually("hash", async || client.hash_kv(request).await)
        .await
        .into_inner();
    (hash.hash, hash.hash_revision)
}

async fn assert_keys_intact(server: &Server) {
    for key in 0..KEYS {
        let found = get(server.url(), &format!("k{key}"), false).await;
        assert_eq!(found, Some(format!("v{key}")));
    }
}

#[tokio::test]
async fn bootstrap_recovers_from_crash_at_any_step() {
    let folder = tempfile::tempdir().unwrap();
    for (number, terms) in BOOTSTRAP.iter().enumerate() {
        let name = format!("m{number}");
        let mut server = crash_at(folder.path(), &name, terms);
        server.restart();
        put(server.url(), "k", terms).await;
        assert_eq!(get(server.url(), "k", false).await.as_deref(), Some(*terms));
    }
}

/// An etcd data directory, created by an export, and its hash.
async fn create_etcd_data(folder: &Path) -> (std::path::PathBuf, (u32, i64)) {
    let member = Member::new(Kind::Cairn, "m");
    let mut server = member.launch(folder, &[&member], "new");
    server.wait_ready();
    for key in 0..KEYS {
        put(server.url(), &format!("k{key}"), &format!("v{key}")).await;
    }
    let hash = hash(&server).await;
    // Flush the engine, so that the export has rows.
    let mut client = MaintenanceClient::new(channel(server.url()));
    let defragment = async || client.defragment(DefragmentRequest {}).await;
    eventually("defragment", defragment).await;
    assert!(server.stop().success());
    let output = folder.join("of-etcd");
    let exported = export(&folder.join("m"), &output, "");
    assert!(exported.status.success(), "{exported:?}");
    (output, hash)
}

fn export(data: &Path, output: &Path, terms: &str) -> Output {
    Command::new(program())
        .arg("export")
        .arg(format!("--data-dir={}", data.display()))
        .arg(output)
        .env("GOFAIL_FAILPOINTS", terms)
        .output()
        .unwrap()
}

#[tokio::test]
async fn takeover_recovers_from_crash_at_any_step() {
    let folder = tempfile::tempdir().unwrap();
    let (directory, expected) = create_etcd_data(folder.path()).await;
    for (number, terms) in TAKEOVER.iter().enumerate() {
        let name = format!("t{number}");
        copy(&directory, &folder.path().join(&name));
        let mut server = crash_at(folder.path(), &name, terms);
        server.restart();
        assert_keys_intact(&server).await;
        assert_eq!(hash(&server).await, expected, "{terms}");
        let snap = folder.path().join(&name).join("member/snap");
        assert!(!snap.join("db").exists(), "{terms}");
        assert!(snap.join("db.superseded").exists(), "{terms}");
    }
}

#[tokio::test]
async fn export_is_atomic_under_crashes() {
    let folder = tempfile::tempdir().unwrap();
    let (_, expected) = create_etcd_data(folder.path()).await;
    let data = folder.path().join("m");
    for (number, terms) in EXPORT.iter().enumerate() {
        let name = format!("e{number}");
        let output = folder.path().join(&name);
        let crashed = export(&data, &output, terms);
        assert!(!crashed.status.success());
        let log = String::from_utf8_lossy(&crashed.stderr).into_owned();
        assert_eq!(died_at(&log), Some(failpoint_name(terms)), "{log}");
        if !output.exists() {
            let retried = export(&data, &output, "");
            assert!(retried.status.success(), "{terms}: {retried:?}");
        }
        let member = Member::new(Kind::Cairn, &name);
        let mut server = member.launch(folder.path(), &[&member], "new");
        server.wait_ready();
        assert_keys_intact(&server).await;
        assert_eq!(hash(&server).await, expected, "{terms}");
    }

    // The source directory is unchanged.
    let member = Member::new(Kind::Cairn, "m").with_failpoints("");
    let mut server = member.launch(folder.path(), &[&member], "new");
    server.wait_ready();
    assert_keys_intact(&server).await;
}

#[tokio::test]
async fn restore_is_atomic_under_crashes() {
    let folder = tempfile::tempdir().unwrap();
    let folder = folder.path();
    let (_, expected) = create_etcd_data(folder).await;
    let exported = folder.join("of-etcd/member/snap/db");
    for (number, terms) in RESTORE.iter().enumerate() {
        let name = format!("r{number}");
        let member = Member::new(Kind::Cairn, &name);
        let log = folder.join(format!("log-{name}"));
        let restore = |terms: &str| {
            Command::new(program())
                .args(["snapshot", "restore", "--skip-hash-check"])
                .arg(&exported)
                .arg(format!("--data-dir={}", folder.join(&name).display()))
                .arg(format!("--wal-dir={}", log.display()))
                .arg(format!("--name={name}"))
                .arg(format!("--initial-cluster={}", member.pair()))
                .arg(format!(
                    "--initial-advertise-peer-urls={}",
                    member.peer_url()
                ))
                .env("GOFAIL_FAILPOINTS", terms)
                .output()
                .unwrap()
        };

        let crashed = restore(terms);
        assert!(!crashed.status.success());
        let output = String::from_utf8_lossy(&crashed.stderr).into_owned();
        assert_eq!(died_at(&output), Some(failpoint_name(terms)), "{output}");
        if !folder.join(&name).join("member").exists() {
            let retried = restore("");
            assert!(retried.status.success(), "{terms}: {retried:?}");
        }

        let flags = vec![format!("--wal-dir={}", log.display())];
        let member = member.clone().with_flags(flags);
        let mut server = member.launch(folder, &[&member], "new");
        server.wait_ready();
        assert_keys_intact(&server).await;
        assert_eq!(hash(&server).await, expected, "{terms}");
    }
}

/// Runs a member under the bootstrap guard, as a pod would, with a record for this action. Also returns its client URL.
fn start_guarded(folder: &Path, action: &str, terms: &str) -> (Process, String) {
    let path = |name: &str| folder.join(name).display().to_string();
    let client = free_port();
    let peer = free_port();
    for part in ["marks", "disk"] {
        fs::create_dir_all(folder.join(part)).unwrap();
    }

    let record = json!({
        "recordID": format!("r-{action}"),
        "clusterUID": "cluster",
        "member": "m",
        "action": action,
        "memberPodUID": "pod",
        "initialCluster": "m=http://127.0.0.1:1",
        "token": "a-token",
    });
    fs::write(folder.join("record.json"), record.to_string()).unwrap();

    let arguments = [
        "--name=m".to_owned(),
        format!("--data-dir={}", path("disk/data")),
        format!("--listen-client-urls=http://127.0.0.1:{client}"),
        format!("--advertise-client-urls=http://127.0.0.1:{client}"),
        format!("--listen-peer-urls=http://127.0.0.1:{peer}"),
        "--initial-advertise-peer-urls=http://127.0.0.1:1".to_owned(),
    ];
    let record = path("record.json");
    let marks = path("marks");
    let env = [
        ("CAIRN_BOOTSTRAP_RECORD", record.as_str()),
        ("CAIRN_BOOTSTRAP_MARKS", marks.as_str()),
        ("CAIRN_POD_UID", "pod"),
        ("CAIRN_CLUSTER_UID", "cluster"),
        ("GOFAIL_FAILPOINTS", terms),
    ];
    let log = folder.join("log");
    let process = Process::spawn(Command::new(program()), &log, &arguments, &env);
    (process, format!("http://127.0.0.1:{client}"))
}

#[test]
fn guarded_bootstrap_recovers_from_crash_at_any_step() {
    for terms in GUARD {
        let folder = tempfile::tempdir().unwrap();
        let (mut process, _) = start_guarded(folder.path(), "new", terms);
        process.wait_end();
        let log = process.log();
        assert_eq!(died_at(&log), Some(failpoint_name(terms)), "{terms}: {log}");
        let (mut process, _) = start_guarded(folder.path(), "new", "");
        process.wait_for(READY);
        assert!(folder.path().join("marks/r-new").exists(), "{terms}");
    }
}

#[tokio::test]
async fn forced_new_cluster_recovers_from_crash() {
    for terms in FORCE_NEW_CLUSTER {
        let folder = tempfile::tempdir().unwrap();
        let (mut process, url) = start_guarded(folder.path(), "new", "");
        process.wait_for(READY);
        put(&url, "k", "v").await;
        // Add a voter that never starts, so that the quorum is lost.
        let request = MemberAddRequest {
            peer_ur_ls: vec![format!("http://127.0.0.1:{}", free_port())],
            is_learner: false,
        };
        let mut client = ClusterClient::new(channel(&url));
        eventually("add", async || client.member_add(request.clone()).await).await;
        process.kill();

        let (mut process, _) = start_guarded(folder.path(), "force-new", terms);
        process.wait_end();
        let log = process.log();
        assert_eq!(died_at(&log), Some(failpoint_name(terms)), "{terms}: {log}");
        let (mut process, url) = start_guarded(folder.path(), "force-new", "");
        process.wait_for(READY);
        let found = get(&url, "k", false).await;
        assert_eq!(found.as_deref(), Some("v"), "{terms}");
        put(&url, "k", "later").await;
    }
}

/// Puts 100 keys at once, `times` times.
async fn put_many(url: &str, times: usize) -> i64 {
    let mut revision = 0;
    for round in 0..times {
        let put = |key: usize| RequestOp {
            request: Some(Request::RequestPut(PutRequest {
                key: format!("k{key}").into(),
                value: format!("{round}").into(),
                ..PutRequest::default()
            })),
        };
        let txn = TxnRequest {
            success: (0..100).map(put).collect(),
            ..TxnRequest::default()
        };
        let mut kv = KvClient::new(channel(url));
        let response = eventually("txn", async || kv.txn(txn.clone()).await).await;
        revision = response.into_inner().header.unwrap().revision;
    }
    revision
}

#[tokio::test]
async fn compaction_continues_after_crash_between_batches() {
    for terms in COMPACTION {
        let folder = tempfile::tempdir().unwrap();
        let member = Member::new(Kind::Cairn, "m").with_failpoints(terms);
        let mut server = member.launch(folder.path(), &[&member], "new");
        server.wait_ready();
        let url = server.url().to_owned();
        let revision = put_many(&url, 50).await;

        let compact = CompactionRequest {
            revision: revision - 1,
            physical: true,
        };
        let crashed = KvClient::new(channel(&url)).compact(compact).await;
        assert!(crashed.is_err(), "{terms}: {crashed:?}");
        assert_eq!(died_at(&server.log()), Some(failpoint_name(terms)));

        server.failpoints().at_start("");
        server.kill();
        server.restart();
        let before = hash(&server).await;

        // The unacknowledged compaction may or may not be applied. The next one has a later revision.
        let compact = CompactionRequest {
            revision,
            physical: true,
        };
        let mut kv = KvClient::new(channel(&url));
        eventually("compact", async || kv.compact(compact).await).await;
        let old = RangeRequest {
            key: "k1".into(),
            revision: revision - 1,
            ..RangeRequest::default()
        };
        let refused = kv.range(old).await.unwrap_err();
        assert_eq!(refused.code(), Code::OutOfRange);
        assert_eq!(get(&url, "k99", false).await.as_deref(), Some("49"));
        assert_eq!(before.1, hash(&server).await.1, "{terms}");
    }
}

/// A failpoint that no test reaches proves nothing.
#[test]
fn every_failpoint_has_test() {
    let folder = tempfile::tempdir().unwrap();
    let member = Member::new(Kind::Cairn, "m").with_failpoints("");
    let mut server = member.launch(folder.path(), &[&member], "new");
    server.wait_ready();
    let existing: BTreeSet<String> = server.failpoints().names().into_iter().collect();
    let lists = [
        BOOTSTRAP,
        TAKEOVER,
        crate::cluster::takeover::FAILPOINTS,
        EXPORT,
        RESTORE,
        GUARD,
        COMPACTION,
        ERROR_INJECTION,
    ];
    let tested: BTreeSet<String> = lists
        .into_iter()
        .flatten()
        .map(|terms| failpoint_name(terms))
        .chain(crate::durability::crash::rounds::points())
        .map(str::to_owned)
        .collect();
    assert_eq!(tested, existing);
}

/// The protocol is gofail's, and the production server does not support it.
#[test]
fn failpoint_endpoint_follows_gofail() {
    let folder = tempfile::tempdir().unwrap();
    let member = Member::new(Kind::Cairn, "m").with_failpoints("afterCommit=print");
    let mut server = member.launch(folder.path(), &[&member], "new");
    server.wait_ready();
    let points = server.failpoints();
    let names = points.names();
    assert!(names.is_sorted() && names.len() > 50, "{names:?}");

    // Method, failpoint, request body, and the expected status and response body.
    for (method, name, body, code, expected) in [
        ("GET", "afterCommit", "", 200, "print\n"),
        ("PUT", "walAfterCut", "9*off->panic", 204, ""),
        ("GET", "walAfterCut", "", 200, "9*off->panic\n"),
        ("GET", "walAfterCut/count", "", 200, "0"),
        ("DELETE", "walAfterCut", "", 204, ""),
        (
            "DELETE",
            "walAfterCut",
            "",
            400,
            "failed to delete failpoint failpoint: failpoint is disabled\n",
        ),
        (
            "GET",
            "walAfterCut",
            "",
            404,
            "failed to GET: failpoint: failpoint is disabled\n",
        ),
        (
            "PUT",
            "nothing",
            "panic",
            400,
            "fail to set failpoint: failpoint: failpoint does not exist\n",
        ),
        (
            "PUT",
            "walAfterCut",
            "explode",
            400,
            "fail to set failpoint: failpoint: could not parse terms\n",
        ),
        (
            "PUT",
            "failpoints",
            "walAfterCut=off;walAfterSync=off",
            204,
            "",
        ),
        ("GET", "walAfterSync", "", 200, "off\n"),
        ("POST", "walAfterCut", "", 405, "Method not allowed\n"),
    ] {
        let response = points.request(method, name, body).unwrap();
        assert_eq!(response, (code, expected.to_owned()), "{method} {name}");
    }

    // The response arrives although the failpoint kills the process at the next sync.
    assert!(points.enable("walBeforeSync", "panic"));
    server.kill();

    // The production server has no failpoint endpoint.
    let log = folder.path().join("shipped.log");
    let data = format!("--data-dir={}", folder.path().join("shipped").display());
    let client = free_port();
    let peer = free_port();
    let arguments = [
        data,
        format!("--listen-client-urls=http://127.0.0.1:{client}"),
        format!("--advertise-client-urls=http://127.0.0.1:{client}"),
        format!("--listen-peer-urls=http://127.0.0.1:{peer}"),
        format!("--initial-advertise-peer-urls=http://127.0.0.1:{peer}"),
        format!("--initial-cluster=default=http://127.0.0.1:{peer}"),
    ];
    let points = Failpoints::new("walBeforeSync=panic");
    let [http, terms] = points.environment();
    let env = [(http.0, http.1.as_str()), (terms.0, terms.1.as_str())];
    let mut process = Process::cairn(&log, &arguments, &env);
    process.wait_for(READY);
    assert!(points.request("GET", "", "").is_none());
}
