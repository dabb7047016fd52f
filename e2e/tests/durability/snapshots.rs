//! Tests of snapshots and data directories in etcd's formats: snapshots for clients, directories that move both ways
//! between etcd and Cairn, and members that catch up by a snapshot.

use std::{
    fs,
    io::{Read, Write},
    net::TcpStream,
    path::Path,
    process::Command,
    time::{Duration, Instant},
};

use e2e::{
    Etcdctl, Kind, Member, Server,
    etcdctl::assert_success,
    process::{copy, export},
    tool,
};
use prost::Message as _;
use proto::raftpb::{ConfState, Message, MessageType, Snapshot, SnapshotMetadata};
use serde_json::Value;

use crate::cluster::lag::Lag;

/// How long anything may take on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(90);

fn etcdctl(server: &Server) -> Etcdctl {
    Etcdctl::new(&tool("etcdctl"), server.url())
}

fn parse_json(text: &str) -> Value {
    serde_json::from_str(text).unwrap_or_else(|error| panic!("{error}: {text}"))
}

/// Runs an etcdutl command that must succeed, and returns its output.
fn etcdutl(arguments: &[&str]) -> String {
    let output = Command::new(tool("etcdutl"))
        .args(arguments)
        .output()
        .unwrap();
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "etcdutl {arguments:?}: {errors}");
    String::from_utf8(output.stdout).unwrap()
}

pub(crate) fn path_str(path: &Path) -> &str {
    path.to_str().unwrap()
}

/// Writes a mixed workload: overwrites, a long value, a leased key, deletes and a compaction.
pub(crate) fn write_workload(server: &Server, round: usize) {
    let etcdctl = etcdctl(server);
    // etcdctl prints "lease ID granted with TTL(6000s)".
    let granted = assert_success(etcdctl.run(&["lease", "grant", "6000"]));
    let lease_id = granted.split_whitespace().nth(1).unwrap();
    let lease_flag = format!("--lease={lease_id}");
    for n in 0..40 {
        let key = format!("k/{:02}", n % 25);
        let value = format!("{round}/{n}");
        assert_success(etcdctl.run(&["put", &key, &value]));
    }
    // This value spans several database pages, and is too long to be stored inline with its key.
    let long = "x".repeat(40_000);
    assert_success(etcdctl.run_with_input(&["put", &format!("long/{round}")], &long));
    assert_success(etcdctl.run(&["put", &format!("leased/{round}"), "1", &lease_flag]));
    assert_success(etcdctl.run(&["del", "k/07"]));
    assert_success(etcdctl.run(&["put", "k/07", "again"]));
    assert_success(etcdctl.run(&["del", "k/03", "k/06"]));
    let revision = revision(server);
    assert_success(etcdctl.run(&["compaction", &(revision - 20).to_string(), "--physical"]));
    for n in 0..10 {
        assert_success(etcdctl.run(&["put", &format!("k/{n:02}"), &format!("late {round}")]));
    }
}

pub(crate) fn revision(server: &Server) -> i64 {
    let status = etcdctl(server).status(&[]);
    status["header"]["revision"].as_i64().unwrap()
}

/// What must be equal for equal states: the hash, revisions, all keys with their revisions, and leases.
#[derive(Debug, PartialEq)]
pub(crate) struct State {
    hash: Value,
    keys: Value,
    /// The keys as they were five revisions earlier.
    old_keys: Value,
    leases: Vec<String>,
}

pub(crate) fn state(server: &Server) -> State {
    let etcdctl = etcdctl(server);
    let hash = parse_json(&assert_success(
        etcdctl.run(&["endpoint", "hashkv", "-w", "json"]),
    ))[0]["HashKV"]
        .clone();
    let get_all = |extra_flags: &[&str]| {
        let get = ["get", "", "--prefix", "-w", "json"];
        parse_json(&assert_success(
            etcdctl.run(&[&get[..], extra_flags].concat()),
        ))["kvs"]
            .clone()
    };
    let old_revision_flag = format!("--rev={}", revision(server) - 5);
    // The first line of the output is the number of leases. The others are their IDs.
    let mut leases: Vec<String> = assert_success(etcdctl.run(&["lease", "list"]))
        .lines()
        .skip(1)
        .map(str::to_owned)
        .collect();
    leases.sort();
    State {
        hash: serde_json::json!([
            hash["hash"],
            hash["compact_revision"],
            hash["hash_revision"]
        ]),
        keys: get_all(&[]),
        old_keys: get_all(&[&old_revision_flag]),
        leases,
    }
}

#[test]
fn snapshot_works_with_etcd_tools() {
    let folder = tempfile::tempdir().unwrap();
    let server = Server::start(Kind::Cairn, folder.path(), &[]);
    write_workload(&server, 1);
    write_workload(&server, 2);
    let file = folder.path().join("backup.db");
    assert_success(etcdctl(&server).run(&["snapshot", "save", path_str(&file)]));
    let saved_state = state(&server);

    // etcdutl reports the snapshot's revision and version, and computes the server's hash from it.
    let snapshot_status = parse_json(&etcdutl(&[
        "snapshot",
        "status",
        path_str(&file),
        "-w",
        "json",
    ]));
    assert_eq!(
        snapshot_status["revision"].as_i64(),
        Some(revision(&server))
    );
    assert_eq!(snapshot_status["version"], "3.7.0");
    // `etcdutl hashkv` modifies its file, so it gets a copy.
    let copy = folder.path().join("copy.db");
    std::fs::copy(&file, &copy).unwrap();
    let hash = parse_json(&etcdutl(&["hashkv", path_str(&copy), "-w", "json"]));
    assert_eq!(hash["hash"], saved_state.hash[0]);

    // Both servers start on the data directory that etcd's tool restores.
    for kind in [Kind::Etcd, Kind::Cairn] {
        let member_folder = folder.path().join(format!("{kind:?}"));
        std::fs::create_dir(&member_folder).unwrap();
        restore(&file, &member_folder.join("data"), &[]);
        let mut restored = Server::start(kind, &member_folder, &[]);
        assert_eq!(state(&restored), saved_state, "{kind:?}");
        write_workload(&restored, 3);
        let later = state(&restored);
        restored.kill();
        restored.restart();
        assert_eq!(state(&restored), later, "{kind:?}");
    }

    // A restore with a revision bump keeps the values, and treats all earlier revisions as compacted.
    for kind in [Kind::Etcd, Kind::Cairn] {
        let member_folder = folder.path().join(format!("{kind:?}-bumped"));
        std::fs::create_dir(&member_folder).unwrap();
        let bump = ["--bump-revision=1000000", "--mark-compacted"];
        restore(&file, &member_folder.join("data"), &bump);
        let bumped = Server::start(kind, &member_folder, &[]);
        let saved_revision = snapshot_status["revision"].as_i64().unwrap();
        assert_eq!(revision(&bumped), saved_revision + 1_000_000, "{kind:?}");
        let old_revision_flag = format!("--rev={saved_revision}");
        let refused = etcdctl(&bumped).run(&["get", "k/01", &old_revision_flag]);
        assert!(refused.errors.contains("has been compacted"), "{refused:?}");
        let value = assert_success(etcdctl(&bumped).run(&["get", "k/01", "--print-value-only"]));
        assert_eq!(value, "late 2\n");
    }
}

/// Restores a snapshot with etcdutl, as the member that `Server::start` runs.
fn restore(file: &Path, data: &Path, extra_flags: &[&str]) {
    let data = format!("--data-dir={}", data.display());
    let arguments = [
        "snapshot",
        "restore",
        path_str(file),
        &data,
        "--name=m",
        "--initial-cluster=m=http://127.0.0.1:2",
        "--initial-advertise-peer-urls=http://127.0.0.1:2",
    ];
    etcdutl(&[&arguments[..], extra_flags].concat());
}

#[test]
fn data_directory_moves_between_etcd_and_cairn() {
    migrate_back_and_forth(Kind::Etcd);
}

/// The data comes from etcd 3.6, and moves on from Cairn to the newer etcd, as in an upgrade.
#[test]
#[ignore = "it starts etcd and Cairn many times: make full SHARD=slow"]
fn data_directory_moves_from_etcd36_through_cairn() {
    migrate_back_and_forth(Kind::Etcd36);
}

/// Cairn takes over data from an etcd of the kind `from`, exports it to the current etcd, and takes it over again.
fn migrate_back_and_forth(from: Kind) {
    let folder = tempfile::tempdir().unwrap();
    let create_folder = |name: &str| {
        let path = folder.path().join(name);
        std::fs::create_dir_all(&path).unwrap();
        path
    };
    // An etcd member with snapshots and a truncated log.
    let original_folder = create_folder("first");
    let mut etcd = Server::start(from, &original_folder, &ETCD_SHORT_LOG_FLAGS);
    write_workload(&etcd, 1);
    write_workload(&etcd, 2);
    assert_success(etcdctl(&etcd).run(&["alarm", "list"]));
    let mut expected = state(&etcd);
    etcd.kill();

    // Cairn takes the data directory over in place, and its own writes survive a kill.
    let mut cairn = Server::start(Kind::Cairn, &original_folder, &[]);
    assert_eq!(state(&cairn), expected);
    write_workload(&cairn, 3);
    expected = state(&cairn);
    cairn.kill();
    cairn.restart();
    assert_eq!(state(&cairn), expected);
    write_workload(&cairn, 4);
    expected = state(&cairn);

    // An export is refused while the server runs, and when its target exists.
    let data = original_folder.join("data");
    let export_folder = create_folder("second");
    let refused = export(&data, &export_folder.join("data"));
    assert!(!refused.status.success());
    assert!(!export_folder.join("data").exists());
    cairn.stop();
    let exported = export(&data, &export_folder.join("data"));
    assert!(exported.status.success(), "{exported:?}");
    let again = export(&data, &export_folder.join("data"));
    let stderr = String::from_utf8_lossy(&again.stderr);
    assert!(stderr.contains("is there already"), "{stderr}");

    // etcd runs on the export, and Cairn takes that directory over again.
    let mut etcd = Server::start(Kind::Etcd, &export_folder, &ETCD_SHORT_LOG_FLAGS);
    assert_eq!(state(&etcd), expected);
    write_workload(&etcd, 5);
    expected = state(&etcd);
    etcd.stop();
    let cairn = Server::start(Kind::Cairn, &export_folder, &[]);
    assert_eq!(state(&cairn), expected);
    // The export left its source usable, without the writes that followed.
    let source = Server::start(Kind::Cairn, &original_folder, &[]);
    assert!(revision(&source) < revision(&cairn));
}

/// With these flags etcd takes snapshots early, and restarts from them.
const ETCD_SHORT_LOG_FLAGS: [&str; 2] = ["--snapshot-count=50", "--snapshot-catchup-entries=5"];
/// Small segments, so that the log is truncated continuously.
const SHORT_LOG_FLAGS: [&str; 2] = [
    "--cairn-wal-segment-bytes=65536",
    "--snapshot-catchup-entries=10",
];

pub(crate) fn wait_until(what: &str, mut holds: impl FnMut() -> bool) {
    let began = Instant::now();
    while !holds() {
        assert!(began.elapsed() < TIMEOUT, "timed out waiting for {what}");
        std::thread::sleep(Duration::from_millis(50));
    }
}

pub(crate) fn wal_bytes(data: &Path) -> u64 {
    let files = std::fs::read_dir(data.join("member/wal"))
        .unwrap()
        .map(|file| file.unwrap());
    files
        .filter(|file| file.file_name().to_string_lossy().ends_with(".wal"))
        .map(|file| file.metadata().unwrap().len())
        .sum()
}

#[test]
#[ignore = "it writes a long log: make full SHARD=slow"]
fn log_truncation_keeps_data() {
    let folder = tempfile::tempdir().unwrap();
    let mut server = Server::start(Kind::Cairn, folder.path(), &SHORT_LOG_FLAGS);
    let value = "v".repeat(8000);
    for n in 0..400 {
        assert_success(etcdctl(&server).run_with_input(&["put", &format!("k{}", n % 50)], &value));
    }

    let data = folder.path().join("data");
    // The puts wrote 3.2 MB to the log, most of which must be truncated. The data must still survive kills.
    wait_until("a short log", || wal_bytes(&data) < 400_000);
    for _ in 0..3 {
        let expected = state(&server);
        server.kill();
        server.restart();
        assert_eq!(state(&server), expected);
        assert_success(etcdctl(&server).run_with_input(&["put", "k1"], &value));
    }

    // The engine cannot be rebuilt from a truncated log, so the member fails to start until the engine is put back.
    server.stop();
    let engine = data.join("member/engine");
    std::fs::rename(&engine, folder.path().join("aside")).unwrap();
    server.relaunch();
    wait_until("an end", || server.exit_status().is_some());
    let log = server.log();
    assert!(
        log.contains("parts of this member's data are missing"),
        "{log}"
    );
    // The failed start has created another engine folder.
    std::fs::remove_dir_all(&engine).unwrap();
    std::fs::rename(folder.path().join("aside"), &engine).unwrap();
    server.restart();
}

/// Starts Cairn on etcd's data with missing JWT key files, so that it fails after the takeover is complete.
fn fail_start_after_takeover(folder: &Path) {
    let flag = "--auth-token=jwt,pub-key=/none,priv-key=/none,sign-method=RS256";
    let log = folder.join("refused.log");
    let mut server = Server::launch_single(Kind::Cairn, &folder.join("data"), log, &[flag]);
    wait_until("an end", || server.exit_status().is_some());
    let log = server.log();
    assert!(log.contains("taking over a database of etcd"), "{log}");
    assert!(log.contains("--auth-token=jwt cannot be used"), "{log}");
}

#[test]
fn etcd_continues_after_failed_takeover() {
    let folder = tempfile::tempdir().unwrap();
    let mut etcd = Server::start(Kind::Etcd, folder.path(), &ETCD_SHORT_LOG_FLAGS);
    write_workload(&etcd, 1);
    let expected = state(&etcd);
    etcd.kill();

    // After Cairn's failed start, etcd still runs on its directory.
    fail_start_after_takeover(folder.path());
    etcd.restart();
    assert_eq!(state(&etcd), expected);
    write_workload(&etcd, 2);
    let expected = state(&etcd);
    etcd.kill();

    // The next takeover includes etcd's later writes. It succeeds, and therefore renames etcd's database.
    let cairn = Server::start(Kind::Cairn, folder.path(), &[]);
    assert_eq!(state(&cairn), expected);
    let snap = folder.path().join("data/member/snap");
    assert!(!snap.join("db").exists() && snap.join("db.superseded").exists());
}

/// etcd applies committed entries while it writes them to its log, so a crash can leave its database ahead.
#[test]
fn database_ahead_of_log_is_taken_over() {
    let folder = tempfile::tempdir().unwrap();
    let etcd_folder = folder.path().join("first");
    let cairn_folder = folder.path().join("second");
    fs::create_dir(&etcd_folder).unwrap();

    // Combine etcd's log after the first workload with its database after the second.
    let mut etcd = Server::start(Kind::Etcd, &etcd_folder, &[]);
    write_workload(&etcd, 1);
    etcd.kill();
    let wal_dir = etcd_folder.join("data/member/wal");
    let earlier_wal = folder.path().join("wal");
    copy(&wal_dir, &earlier_wal);
    etcd.restart();
    write_workload(&etcd, 2);
    let expected = state(&etcd);
    // Wait for etcd to commit to its database, which it does every 100 ms.
    std::thread::sleep(Duration::from_secs(1));
    etcd.kill();
    fs::remove_dir_all(&wal_dir).unwrap();
    fs::rename(earlier_wal, &wal_dir).unwrap();
    copy(&etcd_folder, &cairn_folder);

    // Cairn takes the newer state from the database, and resets the WAL to the database's index.
    let mut cairn = Server::start(Kind::Cairn, &cairn_folder, &[]);
    assert!(cairn.log().contains("restarting the log after"));
    assert_eq!(state(&cairn), expected);
    write_workload(&cairn, 3);
    let later = state(&cairn);
    cairn.kill();
    cairn.restart();
    assert_eq!(state(&cairn), later);

    // Even with its database ahead of its log, etcd can continue after a failed start of Cairn.
    fail_start_after_takeover(&etcd_folder);
    etcd.restart();
    assert_eq!(state(&etcd), expected);
    write_workload(&etcd, 3);
}

#[test]
#[ignore = "it starts etcd and Cairn many times: make full SHARD=slow"]
fn repeated_takeovers_keep_superseded_data() {
    let folder = tempfile::tempdir().unwrap();
    let member_folder = folder.path().join("first");
    fs::create_dir(&member_folder).unwrap();
    let mut etcd = Server::start(Kind::Etcd, &member_folder, &[]);
    write_workload(&etcd, 0);
    // Cairn takes the same directory over three times.
    for round in 1..=3 {
        let expected = state(&etcd);
        etcd.kill();
        let mut cairn = Server::start(Kind::Cairn, &member_folder, &[]);
        assert_eq!(state(&cairn), expected, "round {round}");
        if round == 3 {
            break;
        }

        write_workload(&cairn, round);
        assert!(cairn.stop().success());
        // etcd continues on an export. Its log and database are then copied back into the original directory.
        let export_folder = folder.path().join(round.to_string());
        fs::create_dir(&export_folder).unwrap();
        let exported = export(&member_folder.join("data"), &export_folder.join("data"));
        assert!(exported.status.success(), "{exported:?}");
        etcd = Server::start(Kind::Etcd, &export_folder, &[]);
        write_workload(&etcd, round);
        let expected = state(&etcd);
        etcd.kill();
        let from = export_folder.join("data/member");
        let to = member_folder.join("data/member");
        fs::remove_dir_all(to.join("wal")).unwrap();
        copy(&from.join("wal"), &to.join("wal"));
        fs::copy(from.join("snap/db"), to.join("snap/db")).unwrap();
        etcd.restart();
        assert_eq!(state(&etcd), expected);
    }

    // Each takeover has renamed the files that it replaced. The first one had no engine to replace.
    let member = member_folder.join("data/member");
    for kept in [
        "snap/db.superseded",
        "snap/db.2.superseded",
        "snap/db.3.superseded",
        "engine.superseded",
        "engine.2.superseded",
    ] {
        assert!(member.join(kept).exists(), "{kept}");
    }
}

#[test]
fn export_keeps_unrelated_files() {
    let folder = tempfile::tempdir().unwrap();
    let mut server = Server::start(Kind::Cairn, folder.path(), &[]);
    write_workload(&server, 1);
    assert!(server.stop().success());
    let data = folder.path().join("data");
    let path = |name: &str| folder.path().join(name);

    // The export's temporary folder would be "out.cairn-export". A user's files there stop the export, and are kept.
    for name in ["out.tmp", "out.cairn-export"] {
        fs::create_dir(path(name)).unwrap();
        fs::write(path(name).join("notes"), "mine").unwrap();
    }
    let refused = export(&data, &path("out"));
    let stderr = String::from_utf8_lossy(&refused.stderr);
    assert!(stderr.contains("is in the way"), "{stderr}");
    for name in ["out.tmp", "out.cairn-export"] {
        let notes = fs::read_to_string(path(name).join("notes")).unwrap();
        assert_eq!(notes, "mine");
    }
    // The leftovers of a killed export are removed.
    fs::remove_file(path("out.cairn-export/notes")).unwrap();
    fs::create_dir_all(path("out.cairn-export/member/wal")).unwrap();
    assert!(export(&data, &path("out")).status.success());
    assert!(path("out.tmp/notes").exists() && !path("out.cairn-export").exists());
}

/// Starts three members with short logs. The last one supports failpoints.
fn start_cluster(folder: &Path) -> (Vec<Member>, Vec<Server>) {
    let members = ["a", "b", "c"].map(|name| {
        let flags = SHORT_LOG_FLAGS
            .iter()
            .map(|&flag| flag.to_owned())
            .collect();
        let member = Member::new(Kind::Cairn, name).with_flags(flags);
        match name {
            "c" => member.with_failpoints(""),
            _ => member,
        }
    });
    let servers = Server::start_cluster(folder, &members);
    (members.to_vec(), servers)
}

/// After a failed sync it is unknown which data was lost. So the member exits, and receives the snapshot again after
/// its restart.
#[test]
fn failed_snapshot_sync_stops_member() {
    let folder = tempfile::tempdir().unwrap();
    let (_, mut servers) = start_cluster(folder.path());
    write_workload(&servers[0], 1);

    // The third member falls so far behind that it needs a snapshot.
    servers[2].kill();
    let lag = Lag::begin(&servers[0]);
    let value = "v".repeat(8000);
    wait_until("short logs", || {
        let put = etcdctl(&servers[0]).run_with_input(&["put", "k"], &value);
        put.code == 0 && lag.needs_snapshot(&servers[..2])
    });

    // The sync of the received snapshot fails, and the member exits.
    let failpoint = "snapDBDirSyncError=return(\"no\")";
    servers[2].failpoints().at_start(failpoint);
    servers[2].relaunch();
    wait_until("an end", || servers[2].exit_status().is_some());
    let log = servers[2].log();
    assert!(
        log.contains("could not sync a received snapshot: no"),
        "{log}"
    );

    // Without the fault, the member catches up.
    servers[2].failpoints().at_start("");
    servers[2].restart();
    let last_revision = revision(&servers[0]);
    wait_until("the same revision", || {
        revision(&servers[2]) >= last_revision
    });
    assert_eq!(state(&servers[2]), state(&servers[0]));
}

/// Sends a snapshot to a member's peer port, as a leader does. Returns the HTTP response.
fn send_snapshot(to: &Member, cluster_id: u64, message: &Message, database: &[u8]) -> String {
    let address = to.peer_url().strip_prefix("http://").unwrap();
    let mut stream = TcpStream::connect(address).unwrap();
    let encoded_message = message.encode_to_vec();
    // The body is the length of the Raft message, the message, and the database.
    let body = [
        &(encoded_message.len() as u64).to_be_bytes(),
        &encoded_message[..],
        database,
    ]
    .concat();
    let from = message.from.unwrap();
    write!(
        stream,
        "POST /raft/snapshot HTTP/1.1\r\nhost: {address}\r\nconnection: close\r\n\
         x-etcd-cluster-id: {cluster_id:x}\r\nx-server-from: {from:x}\r\n\
         x-server-version: 3.7.0\r\nx-min-cluster-version: 3.0.0\r\ncontent-length: {}\r\n\r\n",
        body.len()
    )
    .unwrap();
    stream.write_all(&body).unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).unwrap();
    response
}

/// A member must validate a snapshot on arrival. The installation replaces the log before the state, so a member that
/// noticed the problem later would have nothing to start from.
#[test]
fn invalid_snapshot_changes_nothing() {
    const CHECKSUM_BYTES: usize = 32;
    const PAGE_BYTES: usize = 4096;
    let folder = tempfile::tempdir().unwrap();
    let (members, mut servers) = start_cluster(folder.path());
    write_workload(&servers[0], 1);
    let file = folder.path().join("backup.db");
    assert_success(etcdctl(&servers[0]).run(&["snapshot", "save", path_str(&file)]));
    let mut database = fs::read(&file).unwrap();
    // Between members, a snapshot has no trailing checksum.
    database.truncate(database.len() - CHECKSUM_BYTES);

    let statuses: Vec<Value> = servers
        .iter()
        .map(|member| etcdctl(member).status(&[]))
        .collect();
    let as_u64 = |value: &Value| value.as_u64().unwrap();
    let ids: Vec<u64> = statuses
        .iter()
        .map(|member| as_u64(&member["header"]["member_id"]))
        .collect();
    let leader = as_u64(&statuses[0]["leader"]);
    let term = as_u64(&statuses[0]["raftTerm"]);
    let follower = ids.iter().position(|id| *id != leader).unwrap();
    // The message claims an index far beyond that of the database.
    let claimed_index = as_u64(&statuses[0]["raftIndex"]) + 1000;

    let message = Message {
        r#type: Some(MessageType::MsgSnap as i32),
        to: Some(ids[follower]),
        from: Some(leader),
        term: Some(term),
        snapshot: Some(Snapshot {
            data: Some(Vec::new().into()),
            metadata: Some(SnapshotMetadata {
                conf_state: Some(ConfState {
                    voters: ids.clone(),
                    auto_leave: Some(false),
                    ..ConfState::default()
                }),
                index: Some(claimed_index),
                term: Some(term),
            }),
        }),
        ..Message::default()
    };

    let mut damaged = database.clone();
    for page in damaged.chunks_mut(PAGE_BYTES).skip(2) {
        // Damage each page's number, which is its first field. The two meta pages are skipped.
        page[0] ^= 0x40;
    }
    let cluster_id = as_u64(&statuses[0]["header"]["cluster_id"]);
    let expected_text = format!("but should end with {claimed_index}");
    // The damaged database is refused for its pages, and the intact one for its index.
    for (database, reason) in [
        (&damaged, "calls itself page"),
        (&database, expected_text.as_str()),
    ] {
        let response = send_snapshot(&members[follower], cluster_id, &message, database);
        assert!(response.starts_with("HTTP/1.1 500 "), "{response}");
        assert!(response.contains(reason), "{response}");
    }

    // The follower still accepts writes, restarts, and has the same state as the others.
    write_workload(&servers[follower], 2);
    servers[follower].kill();
    servers[follower].restart();
    let last_revision = revision(&servers[(follower + 1) % 3]);
    wait_until("the same revision", || {
        revision(&servers[follower]) >= last_revision
    });
    assert_eq!(state(&servers[0]), state(&servers[1]));
    assert_eq!(state(&servers[0]), state(&servers[2]));
}
