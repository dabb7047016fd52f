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

/// The number of keys in the test data.
const KEY_COUNT: usize = 20;
const READY: &str = "ready to serve client requests";
const NO_FAILPOINTS: &str = "";
/// How long a member may take to reach its failpoint.
const TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Failpoints on the path that bootstraps a cluster. `N*off->panic` skips the first N hits and crashes at the next.
const BOOTSTRAP_FAILPOINTS: &[&str] = &[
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
/// Failpoints in the takeover of an etcd data directory. `N*off->panic` skips the first N hits.
const TAKEOVER_FAILPOINTS: &[&str] = &[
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
const EXPORT_FAILPOINTS: &[&str] = &[
    "exportAfterLog=panic",
    "exportAfterDatabase=panic",
    "exportAfterSnap=panic",
    "exportBeforeRename=panic",
    "exportBeforeDirSync=panic",
];
/// Failpoints in a restore with a separate log directory.
const RESTORE_FAILPOINTS: &[&str] = &[
    "restoreAfterDatabase=panic",
    "walBeforeCreateRename=panic",
    "restoreBeforeRename=panic",
    "restoreAfterLogRename=panic",
    "restoreBeforeDirSync=panic",
];
/// Failpoints in the bootstrap guard. `N*off->panic` skips the first N hits.
const GUARD_FAILPOINTS: &[&str] = &[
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
/// Failpoints on the path that forces a new cluster, when the bootstrap record's action is `force-new`.
const FORCE_NEW_CLUSTER_FAILPOINTS: &[&str] = &[
    "guardBeforeRename=panic",
    "guardBeforeDirSync=panic",
    "walBeforeSync=panic",
    "walAfterSync=panic",
    "guardBeforeMark=panic",
    "guardBeforeRename=1*off->panic",
    "guardBeforeDirSync=1*off->panic",
    "raftBeforeWALSaveSnaphot=panic",
    "walBeforeSegmentRename=panic",
    "guardBeforeRename=2*off->panic",
];
/// Failpoints in a compaction of more than one batch.
const COMPACTION_FAILPOINTS: &[&str] = &[
    "compactBeforeHash=panic",
    "compactBeforeCommitBatch=panic",
    "compactAfterCommitBatch=panic",
    "compactAfterCommitBatch=1*off->panic",
];
/// Failpoints at which the module `rounds` injects errors instead of crashes.
const ERROR_FAILPOINTS: &[&str] = &["raftDropHeartbeat", "snapDBDirSyncError"];

/// The name in a failpoint setting such as `beforeCommit=panic`.
fn failpoint_name(failpoint: &str) -> &str {
    failpoint.split('=').next().unwrap()
}

/// Starts a member that crashes at a failpoint. Its next start has no failpoints.
fn crash_at(folder: &Path, name: &str, failpoint: &str) -> Server {
    let member = Member::new(Kind::Cairn, name).with_failpoints(failpoint);
    let mut server = member.launch(folder, &[&member], "new");
    let began = Instant::now();
    while server.exit_status().is_none() {
        assert!(
            began.elapsed() < TIMEOUT,
            "{failpoint} does not end it:\n{}",
            server.log()
        );
        std::thread::sleep(POLL_INTERVAL);
    }
    let log = server.log();
    assert_eq!(
        died_at(&log),
        Some(failpoint_name(failpoint)),
        "{failpoint}: {log}"
    );
    server.failpoints().at_start(NO_FAILPOINTS);
    server
}

/// The hash of the member's keys, and the revision that it covers.
async fn hash(server: &Server) -> (u32, i64) {
    let mut client = MaintenanceClient::new(channel(server.url()));
    let request = HashKvRequest { revision: 0 };
    let hash = eventually("hash", async || client.hash_kv(request).await)
        .await
        .into_inner();
    (hash.hash, hash.hash_revision)
}

/// Checks the keys that `create_etcd_data` wrote.
async fn assert_keys_intact(server: &Server) {
    for key in 0..KEY_COUNT {
        let found = get(server.url(), &format!("k{key}"), false).await;
        assert_eq!(found, Some(format!("v{key}")));
    }
}

#[tokio::test]
async fn bootstrap_recovers_from_crash_at_any_step() {
    let folder = tempfile::tempdir().unwrap();
    for (number, failpoint) in BOOTSTRAP_FAILPOINTS.iter().enumerate() {
        let name = format!("m{number}");
        let mut server = crash_at(folder.path(), &name, failpoint);
        server.restart();
        put(server.url(), "k", failpoint).await;
        assert_eq!(
            get(server.url(), "k", false).await.as_deref(),
            Some(*failpoint)
        );
    }
}

/// Writes keys to a member in `folder/m`, and exports it as an etcd data directory. Returns that directory and the
/// hash.
async fn create_etcd_data(folder: &Path) -> (std::path::PathBuf, (u32, i64)) {
    let member = Member::new(Kind::Cairn, "m");
    let mut server = member.launch(folder, &[&member], "new");
    server.wait_ready();
    for key in 0..KEY_COUNT {
        put(server.url(), &format!("k{key}"), &format!("v{key}")).await;
    }
    let hash = hash(&server).await;
    // A defragmentation flushes the engine, so that the export has rows.
    let mut client = MaintenanceClient::new(channel(server.url()));
    let defragment = async || client.defragment(DefragmentRequest {}).await;
    eventually("defragment", defragment).await;
    assert!(server.stop().success());
    let output = folder.join("of-etcd");
    let exported = export(&folder.join("m"), &output, NO_FAILPOINTS);
    assert!(exported.status.success(), "{exported:?}");
    (output, hash)
}

/// Runs `cairn export` with a failpoint enabled.
fn export(data: &Path, output: &Path, failpoint: &str) -> Output {
    Command::new(program())
        .arg("export")
        .arg(format!("--data-dir={}", data.display()))
        .arg(output)
        .env("GOFAIL_FAILPOINTS", failpoint)
        .output()
        .unwrap()
}

#[tokio::test]
async fn takeover_recovers_from_crash_at_any_step() {
    let folder = tempfile::tempdir().unwrap();
    let (etcd_data_dir, expected_hash) = create_etcd_data(folder.path()).await;
    for (number, failpoint) in TAKEOVER_FAILPOINTS.iter().enumerate() {
        let name = format!("t{number}");
        copy(&etcd_data_dir, &folder.path().join(&name));
        let mut server = crash_at(folder.path(), &name, failpoint);
        server.restart();
        assert_keys_intact(&server).await;
        assert_eq!(hash(&server).await, expected_hash, "{failpoint}");
        // A completed takeover has renamed etcd's database.
        let snap = folder.path().join(&name).join("member/snap");
        assert!(!snap.join("db").exists(), "{failpoint}");
        assert!(snap.join("db.superseded").exists(), "{failpoint}");
    }
}

#[tokio::test]
async fn export_is_atomic_under_crashes() {
    let folder = tempfile::tempdir().unwrap();
    let (_, expected_hash) = create_etcd_data(folder.path()).await;
    let data = folder.path().join("m");
    for (number, failpoint) in EXPORT_FAILPOINTS.iter().enumerate() {
        let name = format!("e{number}");
        let output = folder.path().join(&name);
        let crashed = export(&data, &output, failpoint);
        assert!(!crashed.status.success());
        let log = String::from_utf8_lossy(&crashed.stderr).into_owned();
        assert_eq!(died_at(&log), Some(failpoint_name(failpoint)), "{log}");
        // The output is either complete or missing. If it is missing, a second export must succeed.
        if !output.exists() {
            let retried = export(&data, &output, NO_FAILPOINTS);
            assert!(retried.status.success(), "{failpoint}: {retried:?}");
        }
        let member = Member::new(Kind::Cairn, &name);
        let mut server = member.launch(folder.path(), &[&member], "new");
        server.wait_ready();
        assert_keys_intact(&server).await;
        assert_eq!(hash(&server).await, expected_hash, "{failpoint}");
    }

    // The source directory is unchanged.
    let member = Member::new(Kind::Cairn, "m").with_failpoints(NO_FAILPOINTS);
    let mut server = member.launch(folder.path(), &[&member], "new");
    server.wait_ready();
    assert_keys_intact(&server).await;
}

#[tokio::test]
async fn restore_is_atomic_under_crashes() {
    let folder = tempfile::tempdir().unwrap();
    let folder = folder.path();
    let (_, expected_hash) = create_etcd_data(folder).await;
    let etcd_database = folder.join("of-etcd/member/snap/db");
    for (number, failpoint) in RESTORE_FAILPOINTS.iter().enumerate() {
        let name = format!("r{number}");
        let member = Member::new(Kind::Cairn, &name);
        let wal_dir = folder.join(format!("log-{name}"));
        let restore = |failpoint: &str| {
            Command::new(program())
                .args(["snapshot", "restore", "--skip-hash-check"])
                .arg(&etcd_database)
                .arg(format!("--data-dir={}", folder.join(&name).display()))
                .arg(format!("--wal-dir={}", wal_dir.display()))
                .arg(format!("--name={name}"))
                .arg(format!(
                    "--initial-cluster={}",
                    member.initial_cluster_entry()
                ))
                .arg(format!(
                    "--initial-advertise-peer-urls={}",
                    member.peer_url()
                ))
                .env("GOFAIL_FAILPOINTS", failpoint)
                .output()
                .unwrap()
        };

        let crashed = restore(failpoint);
        assert!(!crashed.status.success());
        let output = String::from_utf8_lossy(&crashed.stderr).into_owned();
        assert_eq!(
            died_at(&output),
            Some(failpoint_name(failpoint)),
            "{output}"
        );
        // The data directory is either complete or missing. If it is missing, a second restore must succeed.
        if !folder.join(&name).join("member").exists() {
            let retried = restore(NO_FAILPOINTS);
            assert!(retried.status.success(), "{failpoint}: {retried:?}");
        }

        let flags = vec![format!("--wal-dir={}", wal_dir.display())];
        let member = member.clone().with_flags(flags);
        let mut server = member.launch(folder, &[&member], "new");
        server.wait_ready();
        assert_keys_intact(&server).await;
        assert_eq!(hash(&server).await, expected_hash, "{failpoint}");
    }
}

/// Starts a member under the bootstrap guard, as a pod would, with a bootstrap record for `action`. Returns the process
/// and its client URL.
fn start_with_bootstrap_record(folder: &Path, action: &str, failpoint: &str) -> (Process, String) {
    let path = |name: &str| folder.join(name).display().to_string();
    let client_port = free_port();
    let peer_port = free_port();
    for subfolder in ["marks", "disk"] {
        fs::create_dir_all(folder.join(subfolder)).unwrap();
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
        format!("--listen-client-urls=http://127.0.0.1:{client_port}"),
        format!("--advertise-client-urls=http://127.0.0.1:{client_port}"),
        format!("--listen-peer-urls=http://127.0.0.1:{peer_port}"),
        "--initial-advertise-peer-urls=http://127.0.0.1:1".to_owned(),
    ];
    let record_path = path("record.json");
    let marks_path = path("marks");
    let env = [
        ("CAIRN_BOOTSTRAP_RECORD", record_path.as_str()),
        ("CAIRN_BOOTSTRAP_MARKS", marks_path.as_str()),
        ("CAIRN_POD_UID", "pod"),
        ("CAIRN_CLUSTER_UID", "cluster"),
        ("GOFAIL_FAILPOINTS", failpoint),
    ];
    let log = folder.join("log");
    let process = Process::spawn(Command::new(program()), &log, &arguments, &env);
    (process, format!("http://127.0.0.1:{client_port}"))
}

#[test]
fn guarded_bootstrap_recovers_from_crash_at_any_step() {
    for failpoint in GUARD_FAILPOINTS {
        let folder = tempfile::tempdir().unwrap();
        let (mut process, _) = start_with_bootstrap_record(folder.path(), "new", failpoint);
        process.wait_for_exit();
        let log = process.log();
        assert_eq!(
            died_at(&log),
            Some(failpoint_name(failpoint)),
            "{failpoint}: {log}"
        );
        // The next start completes the bootstrap, and marks the record as used.
        let (mut process, _) = start_with_bootstrap_record(folder.path(), "new", NO_FAILPOINTS);
        process.wait_for(READY);
        assert!(folder.path().join("marks/r-new").exists(), "{failpoint}");
    }
}

#[tokio::test]
async fn forced_new_cluster_recovers_from_crash() {
    for failpoint in FORCE_NEW_CLUSTER_FAILPOINTS {
        let folder = tempfile::tempdir().unwrap();
        let (mut process, url) = start_with_bootstrap_record(folder.path(), "new", NO_FAILPOINTS);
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

        // The first forced start crashes. The second must keep the data, and accept writes as the only voter.
        let (mut process, _) = start_with_bootstrap_record(folder.path(), "force-new", failpoint);
        process.wait_for_exit();
        let log = process.log();
        assert_eq!(
            died_at(&log),
            Some(failpoint_name(failpoint)),
            "{failpoint}: {log}"
        );
        let (mut process, url) =
            start_with_bootstrap_record(folder.path(), "force-new", NO_FAILPOINTS);
        process.wait_for(READY);
        let found = get(&url, "k", false).await;
        assert_eq!(found.as_deref(), Some("v"), "{failpoint}");
        // The revision was 2, and has risen exactly once.
        let revision = e2e::client::status(&url).await.header.unwrap().revision;
        assert_eq!(revision, 1_000_000_002, "{failpoint}");
        put(&url, "k", "later").await;
    }
}

/// Runs `times` transactions that each set the keys `k0` to `k99` to the number of the round. Returns the last
/// revision.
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
    for failpoint in COMPACTION_FAILPOINTS {
        let folder = tempfile::tempdir().unwrap();
        let member = Member::new(Kind::Cairn, "m").with_failpoints(failpoint);
        let mut server = member.launch(folder.path(), &[&member], "new");
        server.wait_ready();
        let url = server.url().to_owned();
        let revision = put_many(&url, 50).await;

        // The member crashes in the middle of this compaction, and restarts without failpoints.
        let compact = CompactionRequest {
            revision: revision - 1,
            physical: true,
        };
        let result = KvClient::new(channel(&url)).compact(compact).await;
        assert!(result.is_err(), "{failpoint}: {result:?}");
        assert_eq!(died_at(&server.log()), Some(failpoint_name(failpoint)));

        server.failpoints().at_start(NO_FAILPOINTS);
        server.kill();
        server.restart();
        let (_, revision_after_restart) = hash(&server).await;

        // The unacknowledged compaction may or may not have been applied, so the next one uses a later revision.
        let compact = CompactionRequest {
            revision,
            physical: true,
        };
        let mut kv = KvClient::new(channel(&url));
        eventually("compact", async || kv.compact(compact).await).await;
        let compacted_read = RangeRequest {
            key: "k1".into(),
            revision: revision - 1,
            ..RangeRequest::default()
        };
        let refused = kv.range(compacted_read).await.unwrap_err();
        assert_eq!(refused.code(), Code::OutOfRange);
        // The keys keep the value of the last of the 50 rounds, and the compaction adds no revision.
        assert_eq!(get(&url, "k99", false).await.as_deref(), Some("49"));
        let (_, final_revision) = hash(&server).await;
        assert_eq!(revision_after_restart, final_revision, "{failpoint}");
    }
}

/// Every failpoint of the server must be in one of the tests' lists, and every listed failpoint must exist.
#[test]
fn every_failpoint_has_test() {
    let folder = tempfile::tempdir().unwrap();
    let member = Member::new(Kind::Cairn, "m").with_failpoints(NO_FAILPOINTS);
    let mut server = member.launch(folder.path(), &[&member], "new");
    server.wait_ready();
    let existing: BTreeSet<String> = server.failpoints().names().into_iter().collect();
    let lists = [
        BOOTSTRAP_FAILPOINTS,
        TAKEOVER_FAILPOINTS,
        crate::cluster::takeover::FAILPOINTS,
        crate::cluster::migrate::kills::FAILPOINTS,
        crate::cluster::standby::kills::FAILPOINTS,
        crate::cluster::standby::kills::REJOIN_FAILPOINTS,
        &[crate::cluster::standby::kills::PAUSE_AFTER_FLUSH],
        EXPORT_FAILPOINTS,
        RESTORE_FAILPOINTS,
        GUARD_FAILPOINTS,
        COMPACTION_FAILPOINTS,
        ERROR_FAILPOINTS,
    ];
    let tested: BTreeSet<String> = lists
        .into_iter()
        .flatten()
        .map(|failpoint| failpoint_name(failpoint))
        .chain(crate::durability::crash::rounds::all_failpoints())
        .map(str::to_owned)
        .collect();
    assert_eq!(tested, existing);
}

/// The HTTP endpoint for failpoints speaks the protocol of etcd's gofail. The production server has no such endpoint.
#[test]
fn failpoint_endpoint_follows_gofail() {
    let folder = tempfile::tempdir().unwrap();
    let member = Member::new(Kind::Cairn, "m").with_failpoints("afterCommit=print");
    let mut server = member.launch(folder.path(), &[&member], "new");
    server.wait_ready();
    let failpoints = server.failpoints();
    let names = failpoints.names();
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
        let response = failpoints.request(method, name, body).unwrap();
        assert_eq!(response, (code, expected.to_owned()), "{method} {name}");
    }

    // Enabling a crashing failpoint must still get a response.
    assert!(failpoints.enable("walBeforeSync", "panic"));
    server.kill();

    // The production server has no failpoint endpoint.
    let log = folder.path().join("shipped.log");
    let data_dir_flag = format!("--data-dir={}", folder.path().join("shipped").display());
    let client_port = free_port();
    let peer_port = free_port();
    let arguments = [
        data_dir_flag,
        format!("--listen-client-urls=http://127.0.0.1:{client_port}"),
        format!("--advertise-client-urls=http://127.0.0.1:{client_port}"),
        format!("--listen-peer-urls=http://127.0.0.1:{peer_port}"),
        format!("--initial-advertise-peer-urls=http://127.0.0.1:{peer_port}"),
        format!("--initial-cluster=default=http://127.0.0.1:{peer_port}"),
    ];
    let failpoints = Failpoints::new("walBeforeSync=panic");
    let variables = failpoints.environment();
    let env = variables
        .each_ref()
        .map(|(name, value)| (*name, value.as_str()));
    let mut process = Process::cairn(&log, &arguments, &env);
    process.wait_for(READY);
    assert!(failpoints.request("GET", "", "").is_none());
}
