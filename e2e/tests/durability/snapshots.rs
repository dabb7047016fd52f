//! The whole state in etcd's formats: snapshots for clients, data directories that move both ways between etcd and
//! Cairn, and members that catch up by a snapshot.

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
    etcdctl::ok,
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

fn json(text: &str) -> Value {
    serde_json::from_str(text).unwrap_or_else(|error| panic!("{error}: {text}"))
}

fn etcdutl(arguments: &[&str]) -> String {
    let output = Command::new(tool("etcdutl"))
        .args(arguments)
        .output()
        .unwrap();
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "etcdutl {arguments:?}: {errors}");
    String::from_utf8(output.stdout).unwrap()
}

pub(crate) fn text(path: &Path) -> &str {
    path.to_str().unwrap()
}

/// Some of everything that a store holds.
pub(crate) fn write_workload(server: &Server, round: usize) {
    let etcdctl = etcdctl(server);
    let lease = ok(etcdctl.run(&["lease", "grant", "6000"]))
        .split_whitespace()
        .nth(1)
        .unwrap()
        .to_owned();
    let lease = format!("--lease={lease}");
    for n in 0..40 {
        let key = format!("k/{:02}", n % 25);
        let value = format!("{round}/{n}");
        ok(etcdctl.run(&["put", &key, &value]));
    }
    // This value spans several database pages, and is too long to be stored inline with its key.
    let long = "x".repeat(40_000);
    ok(etcdctl.run_with(&["put", &format!("long/{round}")], &long));
    ok(etcdctl.run(&["put", &format!("leased/{round}"), "1", &lease]));
    ok(etcdctl.run(&["del", "k/07"]));
    ok(etcdctl.run(&["put", "k/07", "again"]));
    ok(etcdctl.run(&["del", "k/03", "k/06"]));
    let revision = revision(server);
    ok(etcdctl.run(&["compaction", &(revision - 20).to_string(), "--physical"]));
    for n in 0..10 {
        ok(etcdctl.run(&["put", &format!("k/{n:02}"), &format!("late {round}")]));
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
    old_keys: Value,
    leases: Vec<String>,
}

pub(crate) fn state(server: &Server) -> State {
    let etcdctl = etcdctl(server);
    let hash = json(&ok(etcdctl.run(&["endpoint", "hashkv", "-w", "json"])))[0]["HashKV"].clone();
    let get_all = |more: &[&str]| {
        let get = ["get", "", "--prefix", "-w", "json"];
        json(&ok(etcdctl.run(&[&get[..], more].concat())))["kvs"].clone()
    };
    let old = format!("--rev={}", revision(server) - 5);
    let mut leases: Vec<String> = ok(etcdctl.run(&["lease", "list"]))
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
        old_keys: get_all(&[&old]),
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
    ok(etcdctl(&server).run(&["snapshot", "save", text(&file)]));
    let saved_state = state(&server);

    let info = json(&etcdutl(&["snapshot", "status", text(&file), "-w", "json"]));
    assert_eq!(info["revision"].as_i64(), Some(revision(&server)));
    assert_eq!(info["version"], "3.7.0");
    // This command writes to the file.
    let copy = folder.path().join("copy.db");
    std::fs::copy(&file, &copy).unwrap();
    let hash = json(&etcdutl(&["hashkv", text(&copy), "-w", "json"]));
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

    // With a revision bump.
    for kind in [Kind::Etcd, Kind::Cairn] {
        let member_folder = folder.path().join(format!("{kind:?}-bumped"));
        std::fs::create_dir(&member_folder).unwrap();
        let bump = ["--bump-revision=1000000", "--mark-compacted"];
        restore(&file, &member_folder.join("data"), &bump);
        let bumped = Server::start(kind, &member_folder, &[]);
        let saved_revision = info["revision"].as_i64().unwrap();
        assert_eq!(revision(&bumped), saved_revision + 1_000_000, "{kind:?}");
        let old = format!("--rev={saved_revision}");
        let refused = etcdctl(&bumped).run(&["get", "k/01", &old]);
        assert!(refused.errors.contains("has been compacted"), "{refused:?}");
        let value = ok(etcdctl(&bumped).run(&["get", "k/01", "--print-value-only"]));
        assert_eq!(value, "late 2\n");
    }
}

fn restore(file: &Path, data: &Path, more: &[&str]) {
    let data = format!("--data-dir={}", data.display());
    let plain = [
        "snapshot",
        "restore",
        text(file),
        &data,
        "--name=m",
        "--initial-cluster=m=http://127.0.0.1:2",
        "--initial-advertise-peer-urls=http://127.0.0.1:2",
    ];
    etcdutl(&[&plain[..], more].concat());
}

#[test]
fn data_directory_moves_between_etcd_and_cairn() {
    migrate_back_and_forth(Kind::Etcd);
}

/// The data then moves on to the newer etcd, as after an upgrade.
#[test]
fn data_directory_moves_from_etcd36_through_cairn() {
    migrate_back_and_forth(Kind::Etcd36);
}

fn migrate_back_and_forth(from: Kind) {
    let folder = tempfile::tempdir().unwrap();
    let path = |name: &str| {
        let path = folder.path().join(name);
        std::fs::create_dir_all(&path).unwrap();
        path
    };
    // An etcd member with snapshots and a truncated log.
    let first = path("first");
    let mut etcd = Server::start(from, &first, &ETCD_SHORT_LOG);
    write_workload(&etcd, 1);
    write_workload(&etcd, 2);
    ok(etcdctl(&etcd).run(&["alarm", "list"]));
    let mut expected = state(&etcd);
    etcd.kill();

    // Cairn takes the data over in place, and keeps it.
    let mut cairn = Server::start(Kind::Cairn, &first, &[]);
    assert_eq!(state(&cairn), expected);
    write_workload(&cairn, 3);
    expected = state(&cairn);
    cairn.kill();
    cairn.restart();
    assert_eq!(state(&cairn), expected);
    write_workload(&cairn, 4);
    expected = state(&cairn);

    // No other process may use the directory while the server runs.
    let data = first.join("data");
    let second = path("second");
    let refused = export(&data, &second.join("data"));
    assert!(!refused.status.success());
    assert!(!second.join("data").exists());
    cairn.stop();
    let exported = export(&data, &second.join("data"));
    assert!(exported.status.success(), "{exported:?}");
    let again = export(&data, &second.join("data"));
    let stderr = String::from_utf8_lossy(&again.stderr);
    assert!(stderr.contains("is there already"), "{stderr}");

    let mut etcd = Server::start(Kind::Etcd, &second, &ETCD_SHORT_LOG);
    assert_eq!(state(&etcd), expected);
    write_workload(&etcd, 5);
    expected = state(&etcd);
    etcd.stop();
    let cairn = Server::start(Kind::Cairn, &second, &[]);
    assert_eq!(state(&cairn), expected);
    // The export did not change its source.
    let first = Server::start(Kind::Cairn, &first, &[]);
    assert!(revision(&first) < revision(&cairn));
}

/// With these flags etcd takes snapshots early, and restarts from them.
const ETCD_SHORT_LOG: [&str; 2] = ["--snapshot-count=50", "--snapshot-catchup-entries=5"];
/// Small segments, so that the log is truncated continuously.
const SHORT_LOG: [&str; 2] = [
    "--cairn-wal-segment-bytes=65536",
    "--snapshot-catchup-entries=10",
];

fn wait_until(what: &str, holds: impl FnMut() -> bool) {
    wait_until_or_explain(what, holds, String::new);
}

fn wait_until_or_explain(
    what: &str,
    mut holds: impl FnMut() -> bool,
    explain: impl Fn() -> String,
) {
    let began = Instant::now();
    while !holds() {
        assert!(
            began.elapsed() < TIMEOUT,
            "timed out waiting for {what}\n{}",
            explain()
        );
        std::thread::sleep(Duration::from_millis(50));
    }
}

/// The last log lines of all members.
fn log_tails(servers: &[Server]) -> String {
    let tail = |server: &Server| -> String {
        let log = server.log();
        let lines: Vec<&str> = log.lines().collect();
        lines[lines.len().saturating_sub(30)..].join("\n")
    };
    servers.iter().map(tail).collect::<Vec<_>>().join("\n\n")
}

fn wal_bytes(data: &Path) -> u64 {
    let files = std::fs::read_dir(data.join("member/wal"))
        .unwrap()
        .map(|file| file.unwrap());
    files
        .filter(|file| file.file_name().to_string_lossy().ends_with(".wal"))
        .map(|file| file.metadata().unwrap().len())
        .sum()
}

#[test]
fn log_truncation_keeps_data() {
    let folder = tempfile::tempdir().unwrap();
    let mut server = Server::start(Kind::Cairn, folder.path(), &SHORT_LOG);
    let value = "v".repeat(8000);
    for n in 0..400 {
        ok(etcdctl(&server).run_with(&["put", &format!("k{}", n % 50)], &value));
    }

    let data = folder.path().join("data");
    // Several megabytes were written to the log.
    wait_until("a short log", || wal_bytes(&data) < 400_000);
    for _ in 0..3 {
        let expected = state(&server);
        server.kill();
        server.restart();
        assert_eq!(state(&server), expected);
        ok(etcdctl(&server).run_with(&["put", "k1"], &value));
    }

    // The engine cannot be rebuilt from a truncated log.
    server.stop();
    let engine = data.join("member/engine");
    std::fs::rename(&engine, folder.path().join("aside")).unwrap();
    server.relaunch();
    wait_until("an end", || server.ended().is_some());
    let log = server.log();
    assert!(
        log.contains("parts of this member's data are missing"),
        "{log}"
    );
    std::fs::remove_dir_all(&engine).unwrap();
    std::fs::rename(folder.path().join("aside"), &engine).unwrap();
    server.restart();
}

#[test]
fn lagging_member_catches_up_by_snapshot() {
    let folder = tempfile::tempdir().unwrap();
    let flags = || SHORT_LOG.iter().map(|&flag| flag.to_owned()).collect();
    let members: Vec<Member> = ["a", "b", "c"]
        .iter()
        .map(|name| Member::new(Kind::Cairn, name).with_flags(flags()))
        .collect();
    let mut servers = Server::found(folder.path(), &members);
    write_workload(&servers[0], 1);

    let value = "v".repeat(8000);
    for (round, behind) in [2, 0].into_iter().enumerate() {
        servers[behind].kill();
        let other = (behind + 1) % 3;
        wait_until("a leader", || {
            let put = etcdctl(&servers[other]).run(&["put", "alive", "1"]);
            put.code == 0
        });
        for n in 0..150 {
            let key = format!("r{round}/{}", n % 40);
            ok(etcdctl(&servers[other]).run_with(&["put", &key], &value));
        }
        write_workload(&servers[other], round + 2);
        if round == 0 {
            for (server, name) in servers.iter().zip(["a", "b", "c"]) {
                let log = folder.path().join(name);
                let is_up = server.url() != servers[behind].url();
                wait_until("a short log", || !is_up || wal_bytes(&log) < 600_000);
            }
        }

        servers[behind].restart();
        if round == 0 {
            // Later rounds may catch up from entries that are retained for a while after a snapshot was sent.
            wait_until_or_explain(
                "the snapshot's arrival",
                || servers[behind].log().contains("applied snapshot"),
                || log_tails(&servers),
            );
        }
        let last = revision(&servers[other]);
        wait_until("the same revision", || revision(&servers[behind]) >= last);
        let states: Vec<State> = servers.iter().map(state).collect();
        assert_eq!(states[0], states[1], "round {round}");
        assert_eq!(states[0], states[2], "round {round}");
    }

    // The received state is durable.
    for server in &mut servers {
        server.kill();
    }
    for server in &mut servers {
        server.relaunch();
    }
    for server in &mut servers {
        server.wait_ready();
    }
    wait_until("a leader", || {
        etcdctl(&servers[0]).run(&["put", "alive", "2"]).code == 0
    });
    let last = revision(&servers[0]);
    for server in &servers[1..] {
        wait_until("the same revision", || revision(server) >= last);
        assert_eq!(state(server), state(&servers[0]));
    }
}

/// Runs a start that fails after the takeover is complete.
fn fail_start_after_takeover(folder: &Path) {
    let flag = "--auth-token=jwt,pub-key=/none,priv-key=/none,sign-method=RS256";
    let log = folder.join("refused.log");
    let mut refused = Server::launch_single(Kind::Cairn, &folder.join("data"), log, &[flag]);
    wait_until("an end", || refused.ended().is_some());
    let log = refused.log();
    assert!(log.contains("taking over a database of etcd"), "{log}");
    assert!(log.contains("--auth-token=jwt cannot be used"), "{log}");
}

#[test]
fn etcd_continues_after_failed_takeover() {
    let folder = tempfile::tempdir().unwrap();
    let mut etcd = Server::start(Kind::Etcd, folder.path(), &ETCD_SHORT_LOG);
    write_workload(&etcd, 1);
    let expected = state(&etcd);
    etcd.kill();
    fail_start_after_takeover(folder.path());
    etcd.restart();
    assert_eq!(state(&etcd), expected);
    write_workload(&etcd, 2);
    let expected = state(&etcd);
    etcd.kill();
    let cairn = Server::start(Kind::Cairn, folder.path(), &[]);
    assert_eq!(state(&cairn), expected);
    let snap = folder.path().join("data/member/snap");
    assert!(!snap.join("db").exists() && snap.join("db.superseded").exists());
}

/// etcd applies committed entries while it writes them to its log, so a crash can leave its database ahead.
#[test]
fn database_ahead_of_log_is_taken_over() {
    let folder = tempfile::tempdir().unwrap();
    let first = folder.path().join("first");
    let second = folder.path().join("second");
    fs::create_dir(&first).unwrap();
    let mut etcd = Server::start(Kind::Etcd, &first, &[]);
    write_workload(&etcd, 1);
    etcd.kill();
    let log = first.join("data/member/wal");
    let earlier = folder.path().join("wal");
    copy(&log, &earlier);
    etcd.restart();
    write_workload(&etcd, 2);
    let expected = state(&etcd);
    // It writes to its database every 100 ms.
    std::thread::sleep(Duration::from_secs(1));
    etcd.kill();
    fs::remove_dir_all(&log).unwrap();
    fs::rename(earlier, &log).unwrap();
    copy(&first, &second);

    let mut cairn = Server::start(Kind::Cairn, &second, &[]);
    assert!(cairn.log().contains("restarting the log after"));
    assert_eq!(state(&cairn), expected);
    write_workload(&cairn, 3);
    let later = state(&cairn);
    cairn.kill();
    cairn.restart();
    assert_eq!(state(&cairn), later);

    // In this case too, etcd can continue after a failed start of Cairn.
    fail_start_after_takeover(&first);
    etcd.restart();
    assert_eq!(state(&etcd), expected);
    write_workload(&etcd, 3);
}

#[test]
fn repeated_takeovers_keep_superseded_data() {
    let folder = tempfile::tempdir().unwrap();
    let first = folder.path().join("first");
    fs::create_dir(&first).unwrap();
    let mut etcd = Server::start(Kind::Etcd, &first, &[]);
    write_workload(&etcd, 0);
    for round in 1..=3 {
        let expected = state(&etcd);
        etcd.kill();
        let mut cairn = Server::start(Kind::Cairn, &first, &[]);
        assert_eq!(state(&cairn), expected, "round {round}");
        if round == 3 {
            break;
        }

        write_workload(&cairn, round);
        assert!(cairn.stop().success());
        // An etcd continues on an export, which then moves back to the same path.
        let other = folder.path().join(round.to_string());
        fs::create_dir(&other).unwrap();
        let exported = export(&first.join("data"), &other.join("data"));
        assert!(exported.status.success(), "{exported:?}");
        etcd = Server::start(Kind::Etcd, &other, &[]);
        write_workload(&etcd, round);
        let expected = state(&etcd);
        etcd.kill();
        let from = other.join("data/member");
        let to = first.join("data/member");
        fs::remove_dir_all(to.join("wal")).unwrap();
        copy(&from.join("wal"), &to.join("wal"));
        fs::copy(from.join("snap/db"), to.join("snap/db")).unwrap();
        etcd.restart();
        assert_eq!(state(&etcd), expected);
    }

    let member = first.join("data/member");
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

/// Three members. The last one supports failpoints.
fn start_cluster(folder: &Path) -> (Vec<Member>, Vec<Server>) {
    let members = ["a", "b", "c"].map(|name| {
        let flags = SHORT_LOG.iter().map(|&flag| flag.to_owned()).collect();
        let member = Member::new(Kind::Cairn, name).with_flags(flags);
        match name {
            "c" => member.with_failpoints(""),
            _ => member,
        }
    });
    let servers = Server::found(folder, &members);
    (members.to_vec(), servers)
}

/// After a failed sync it is unknown which data was lost. So the member exits, and receives the snapshot again after
/// its restart.
#[test]
fn failed_snapshot_sync_stops_member() {
    let folder = tempfile::tempdir().unwrap();
    let (_, mut servers) = start_cluster(folder.path());
    write_workload(&servers[0], 1);
    servers[2].kill();
    let lag = Lag::begin(&servers[0]);
    let value = "v".repeat(8000);
    wait_until("short logs", || {
        let put = etcdctl(&servers[0]).run_with(&["put", "k"], &value);
        put.code == 0 && lag.needs_snapshot(&servers[..2])
    });
    let terms = "snapDBDirSyncError=return(\"no\")";
    servers[2].failpoints().at_start(terms);
    servers[2].relaunch();
    wait_until("an end", || servers[2].ended().is_some());
    let log = servers[2].log();
    assert!(
        log.contains("could not sync a received snapshot: no"),
        "{log}"
    );
    servers[2].failpoints().at_start("");
    servers[2].restart();
    let last = revision(&servers[0]);
    wait_until("the same revision", || revision(&servers[2]) >= last);
    assert_eq!(state(&servers[2]), state(&servers[0]));
}

/// Sends a snapshot to a member, as a peer does. Returns the response.
fn send_snapshot(to: &Member, cluster: u64, message: &Message, database: &[u8]) -> String {
    let address = to.peer_url().strip_prefix("http://").unwrap();
    let mut stream = TcpStream::connect(address).unwrap();
    let head = message.encode_to_vec();
    let body = [&(head.len() as u64).to_be_bytes(), &head[..], database].concat();
    let from = message.from.unwrap();
    write!(
        stream,
        "POST /raft/snapshot HTTP/1.1\r\nhost: {address}\r\nconnection: close\r\n\
         x-etcd-cluster-id: {cluster:x}\r\nx-server-from: {from:x}\r\n\
         x-server-version: 3.7.0\r\nx-min-cluster-version: 3.0.0\r\ncontent-length: {}\r\n\r\n",
        body.len()
    )
    .unwrap();
    stream.write_all(&body).unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).unwrap();
    response
}

/// A snapshot replaces first the log and then the state. A member that found it invalid only then would have nothing to
/// start from.
#[test]
fn invalid_snapshot_changes_nothing() {
    const CHECKSUM_BYTES: usize = 32;
    const PAGE_BYTES: usize = 4096;
    let folder = tempfile::tempdir().unwrap();
    let (members, mut servers) = start_cluster(folder.path());
    write_workload(&servers[0], 1);
    let file = folder.path().join("backup.db");
    ok(etcdctl(&servers[0]).run(&["snapshot", "save", text(&file)]));
    let mut database = fs::read(&file).unwrap();
    database.truncate(database.len() - CHECKSUM_BYTES);

    let statuses: Vec<Value> = servers
        .iter()
        .map(|member| etcdctl(member).status(&[]))
        .collect();
    let number = |value: &Value| value.as_u64().unwrap();
    let ids: Vec<u64> = statuses
        .iter()
        .map(|member| number(&member["header"]["member_id"]))
        .collect();
    let leader = number(&statuses[0]["leader"]);
    let term = number(&statuses[0]["raftTerm"]);
    let follower = ids.iter().position(|id| *id != leader).unwrap();
    let index = number(&statuses[0]["raftIndex"]) + 1000;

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
                index: Some(index),
                term: Some(term),
            }),
        }),
        ..Message::default()
    };

    let mut damaged = database.clone();
    for page in damaged.chunks_mut(PAGE_BYTES).skip(2) {
        // A page begins with its number.
        page[0] ^= 0x40;
    }
    let cluster = number(&statuses[0]["header"]["cluster_id"]);
    let expected_text = format!("but should end with {index}");
    for (database, reason) in [
        (&damaged, "calls itself page"),
        (&database, expected_text.as_str()),
    ] {
        let response = send_snapshot(&members[follower], cluster, &message, database);
        assert!(response.starts_with("HTTP/1.1 500 "), "{response}");
        assert!(response.contains(reason), "{response}");
    }

    write_workload(&servers[follower], 2);
    servers[follower].kill();
    servers[follower].restart();
    let last = revision(&servers[(follower + 1) % 3]);
    wait_until("the same revision", || revision(&servers[follower]) >= last);
    assert_eq!(state(&servers[0]), state(&servers[1]));
    assert_eq!(state(&servers[0]), state(&servers[2]));
}
