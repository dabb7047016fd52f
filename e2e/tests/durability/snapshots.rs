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
const LIMIT: Duration = Duration::from_secs(90);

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
pub(crate) fn work(server: &Server, round: usize) {
    let etcdctl = etcdctl(server);
    let lease = ok(etcdctl.run(&["lease", "grant", "6000"]));
    let lease = lease.split_whitespace().nth(1).unwrap().to_owned();
    let lease = format!("--lease={lease}");
    for n in 0..40 {
        let (key, value) = (format!("k/{:02}", n % 25), format!("{round}/{n}"));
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
    let of = |more: &[&str]| {
        let get = ["get", "", "--prefix", "-w", "json"];
        json(&ok(etcdctl.run(&[&get[..], more].concat())))["kvs"].clone()
    };
    let old = format!("--rev={}", revision(server) - 5);
    let leases = ok(etcdctl.run(&["lease", "list"]));
    let mut leases: Vec<String> = leases.lines().skip(1).map(str::to_owned).collect();
    leases.sort();
    State {
        hash: serde_json::json!([
            hash["hash"],
            hash["compact_revision"],
            hash["hash_revision"]
        ]),
        keys: of(&[]),
        old_keys: of(&[&old]),
        leases,
    }
}

#[test]
fn a_snapshot_is_a_file_that_etcds_tools_take() {
    let folder = tempfile::tempdir().unwrap();
    let server = Server::start(Kind::Cairn, folder.path(), &[]);
    work(&server, 1);
    work(&server, 2);
    let file = folder.path().join("backup.db");
    ok(etcdctl(&server).run(&["snapshot", "save", text(&file)]));
    let state_then = state(&server);

    let info = json(&etcdutl(&["snapshot", "status", text(&file), "-w", "json"]));
    assert_eq!(info["revision"].as_i64(), Some(revision(&server)));
    assert_eq!(info["version"], "3.7.0");
    // This command writes to the file.
    let copy = folder.path().join("copy.db");
    std::fs::copy(&file, &copy).unwrap();
    let hash = json(&etcdutl(&["hashkv", text(&copy), "-w", "json"]));
    assert_eq!(hash["hash"], state_then.hash[0]);

    // Both servers start on the data directory that etcd's tool restores.
    for kind in [Kind::Etcd, Kind::Cairn] {
        let inner = folder.path().join(format!("{kind:?}"));
        std::fs::create_dir(&inner).unwrap();
        restore(&file, &inner.join("data"), &[]);
        let mut restored = Server::start(kind, &inner, &[]);
        assert_eq!(state(&restored), state_then, "{kind:?}");
        work(&restored, 3);
        let later = state(&restored);
        restored.kill();
        restored.restart();
        assert_eq!(state(&restored), later, "{kind:?}");
    }
    // With a revision bump.
    for kind in [Kind::Etcd, Kind::Cairn] {
        let inner = folder.path().join(format!("{kind:?}-bumped"));
        std::fs::create_dir(&inner).unwrap();
        let bump = ["--bump-revision=1000000", "--mark-compacted"];
        restore(&file, &inner.join("data"), &bump);
        let bumped = Server::start(kind, &inner, &[]);
        let was = info["revision"].as_i64().unwrap();
        assert_eq!(revision(&bumped), was + 1_000_000, "{kind:?}");
        let old = format!("--rev={was}");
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
fn a_data_directory_moves_from_etcd_to_cairn_and_back_and_forth() {
    moves_back_and_forth(Kind::Etcd);
}

/// The data then moves on to the newer etcd, as after an upgrade.
#[test]
fn a_data_directory_moves_from_the_etcd_before_to_cairn_and_on() {
    moves_back_and_forth(Kind::Etcd36);
}

fn moves_back_and_forth(from: Kind) {
    let folder = tempfile::tempdir().unwrap();
    let path = |name: &str| {
        let path = folder.path().join(name);
        std::fs::create_dir_all(&path).unwrap();
        path
    };
    // An etcd member with snapshots and a truncated log.
    let first = path("first");
    let mut etcd = Server::start(from, &first, &FEW);
    work(&etcd, 1);
    work(&etcd, 2);
    ok(etcdctl(&etcd).run(&["alarm", "list"]));
    let mut known = state(&etcd);
    etcd.kill();

    // Cairn takes the data over in place, and keeps it.
    let mut cairn = Server::start(Kind::Cairn, &first, &[]);
    assert_eq!(state(&cairn), known);
    work(&cairn, 3);
    known = state(&cairn);
    cairn.kill();
    cairn.restart();
    assert_eq!(state(&cairn), known);
    work(&cairn, 4);
    known = state(&cairn);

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

    let mut etcd = Server::start(Kind::Etcd, &second, &FEW);
    assert_eq!(state(&etcd), known);
    work(&etcd, 5);
    known = state(&etcd);
    etcd.stop();
    let cairn = Server::start(Kind::Cairn, &second, &[]);
    assert_eq!(state(&cairn), known);
    // The export did not change its source.
    let first = Server::start(Kind::Cairn, &first, &[]);
    assert!(revision(&first) < revision(&cairn));
}

/// With these flags etcd takes snapshots early, and restarts from them.
const FEW: [&str; 2] = ["--snapshot-count=50", "--snapshot-catchup-entries=5"];
/// Small segments, so that the log is truncated continuously.
const SHORT: [&str; 2] = [
    "--cairn-wal-segment-bytes=65536",
    "--snapshot-catchup-entries=10",
];

fn until(what: &str, holds: impl FnMut() -> bool) {
    until_or(what, holds, String::new);
}

fn until_or(what: &str, mut holds: impl FnMut() -> bool, explain: impl Fn() -> String) {
    let began = Instant::now();
    while !holds() {
        assert!(began.elapsed() < LIMIT, "{what} in time\n{}", explain());
        std::thread::sleep(Duration::from_millis(50));
    }
}

/// The last log lines of all members.
fn ends(servers: &[Server]) -> String {
    let end = |server: &Server| -> String {
        let log = server.log();
        let lines: Vec<&str> = log.lines().collect();
        lines[lines.len().saturating_sub(30)..].join("\n")
    };
    servers.iter().map(end).collect::<Vec<_>>().join("\n\n")
}

fn wal_bytes(data: &Path) -> u64 {
    let files = std::fs::read_dir(data.join("member/wal")).unwrap();
    let files = files.map(|file| file.unwrap());
    let logs = files.filter(|file| file.file_name().to_string_lossy().ends_with(".wal"));
    logs.map(|file| file.metadata().unwrap().len()).sum()
}

#[test]
fn a_log_stays_short_and_the_data_whole() {
    let folder = tempfile::tempdir().unwrap();
    let mut server = Server::start(Kind::Cairn, folder.path(), &SHORT);
    let value = "v".repeat(8000);
    for n in 0..400 {
        ok(etcdctl(&server).run_with(&["put", &format!("k{}", n % 50)], &value));
    }
    let data = folder.path().join("data");
    // Several megabytes were written to the log.
    until("a short log", || wal_bytes(&data) < 400_000);
    for _ in 0..3 {
        let known = state(&server);
        server.kill();
        server.restart();
        assert_eq!(state(&server), known);
        ok(etcdctl(&server).run_with(&["put", "k1"], &value));
    }
    // The engine cannot be rebuilt from a truncated log.
    server.stop();
    let engine = data.join("member/engine");
    std::fs::rename(&engine, folder.path().join("aside")).unwrap();
    server.relaunch();
    until("an end", || server.ended().is_some());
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
fn a_member_that_fell_behind_catches_up_by_a_snapshot() {
    let folder = tempfile::tempdir().unwrap();
    let flags = || SHORT.iter().map(|&flag| flag.to_owned()).collect();
    let members: Vec<Member> = ["a", "b", "c"]
        .iter()
        .map(|name| Member::new(Kind::Cairn, name).with_flags(flags()))
        .collect();
    let mut servers = Server::found(folder.path(), &members);
    work(&servers[0], 1);
    let value = "v".repeat(8000);
    for (round, behind) in [2, 0].into_iter().enumerate() {
        servers[behind].kill();
        let other = (behind + 1) % 3;
        until("a leader", || {
            let put = etcdctl(&servers[other]).run(&["put", "alive", "1"]);
            put.code == 0
        });
        for n in 0..150 {
            let key = format!("r{round}/{}", n % 40);
            ok(etcdctl(&servers[other]).run_with(&["put", &key], &value));
        }
        work(&servers[other], round + 2);
        if round == 0 {
            for (server, name) in servers.iter().zip(["a", "b", "c"]) {
                let log = folder.path().join(name);
                let is_up = server.url() != servers[behind].url();
                until("a short log", || !is_up || wal_bytes(&log) < 600_000);
            }
        }
        servers[behind].restart();
        if round == 0 {
            // Later rounds may catch up from entries that are retained for a while after a snapshot was sent.
            until_or(
                "the snapshot's arrival",
                || servers[behind].log().contains("applied snapshot"),
                || ends(&servers),
            );
        }
        let last = revision(&servers[other]);
        until("the same revision", || revision(&servers[behind]) >= last);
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
    until("a leader", || {
        etcdctl(&servers[0]).run(&["put", "alive", "2"]).code == 0
    });
    let last = revision(&servers[0]);
    for server in &servers[1..] {
        until("the same revision", || revision(server) >= last);
        assert_eq!(state(server), state(&servers[0]));
    }
}

/// Runs a start that fails after the takeover is complete.
fn refuse_takeover(folder: &Path) {
    let flag = "--auth-token=jwt,pub-key=/none,priv-key=/none,sign-method=RS256";
    let log = folder.join("refused.log");
    let mut refused = Server::launch_single(Kind::Cairn, &folder.join("data"), log, &[flag]);
    until("an end", || refused.ended().is_some());
    let log = refused.log();
    assert!(log.contains("taking over a database of etcd"), "{log}");
    assert!(log.contains("--auth-token=jwt cannot be used"), "{log}");
}

#[test]
fn etcd_goes_on_where_a_takeover_was_refused() {
    let folder = tempfile::tempdir().unwrap();
    let mut etcd = Server::start(Kind::Etcd, folder.path(), &FEW);
    work(&etcd, 1);
    let known = state(&etcd);
    etcd.kill();
    refuse_takeover(folder.path());
    etcd.restart();
    assert_eq!(state(&etcd), known);
    work(&etcd, 2);
    let known = state(&etcd);
    etcd.kill();
    let cairn = Server::start(Kind::Cairn, folder.path(), &[]);
    assert_eq!(state(&cairn), known);
    let snap = folder.path().join("data/member/snap");
    assert!(!snap.join("db").exists() && snap.join("db.superseded").exists());
}

/// etcd applies committed entries while it writes them to its log, so a crash can leave its database ahead.
#[test]
fn a_database_that_is_ahead_of_its_log_is_taken_over() {
    let folder = tempfile::tempdir().unwrap();
    let (first, second) = (folder.path().join("first"), folder.path().join("second"));
    fs::create_dir(&first).unwrap();
    let mut etcd = Server::start(Kind::Etcd, &first, &[]);
    work(&etcd, 1);
    etcd.kill();
    let (log, earlier) = (first.join("data/member/wal"), folder.path().join("wal"));
    copy(&log, &earlier);
    etcd.restart();
    work(&etcd, 2);
    let known = state(&etcd);
    // It writes to its database every 100 ms.
    std::thread::sleep(Duration::from_secs(1));
    etcd.kill();
    fs::remove_dir_all(&log).unwrap();
    fs::rename(earlier, &log).unwrap();
    copy(&first, &second);

    let mut cairn = Server::start(Kind::Cairn, &second, &[]);
    assert!(cairn.log().contains("restarting the log after"));
    assert_eq!(state(&cairn), known);
    work(&cairn, 3);
    let later = state(&cairn);
    cairn.kill();
    cairn.restart();
    assert_eq!(state(&cairn), later);

    // In this case too, etcd can continue after a failed start of Cairn.
    refuse_takeover(&first);
    etcd.restart();
    assert_eq!(state(&etcd), known);
    work(&etcd, 3);
}

#[test]
fn a_directory_is_taken_over_again_and_again() {
    let folder = tempfile::tempdir().unwrap();
    let first = folder.path().join("first");
    fs::create_dir(&first).unwrap();
    let mut etcd = Server::start(Kind::Etcd, &first, &[]);
    work(&etcd, 0);
    for round in 1..=3 {
        let known = state(&etcd);
        etcd.kill();
        let mut cairn = Server::start(Kind::Cairn, &first, &[]);
        assert_eq!(state(&cairn), known, "round {round}");
        if round == 3 {
            break;
        }
        work(&cairn, round);
        assert!(cairn.stop().success());
        // An etcd continues on an export, which then moves back to the same path.
        let other = folder.path().join(round.to_string());
        fs::create_dir(&other).unwrap();
        let exported = export(&first.join("data"), &other.join("data"));
        assert!(exported.status.success(), "{exported:?}");
        etcd = Server::start(Kind::Etcd, &other, &[]);
        work(&etcd, round);
        let known = state(&etcd);
        etcd.kill();
        let (from, to) = (other.join("data/member"), first.join("data/member"));
        fs::remove_dir_all(to.join("wal")).unwrap();
        copy(&from.join("wal"), &to.join("wal"));
        fs::copy(from.join("snap/db"), to.join("snap/db")).unwrap();
        etcd.restart();
        assert_eq!(state(&etcd), known);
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
fn an_export_removes_nothing_of_others() {
    let folder = tempfile::tempdir().unwrap();
    let mut server = Server::start(Kind::Cairn, folder.path(), &[]);
    work(&server, 1);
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
fn three(folder: &Path) -> (Vec<Member>, Vec<Server>) {
    let members = ["a", "b", "c"].map(|name| {
        let flags = SHORT.iter().map(|&flag| flag.to_owned()).collect();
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
fn a_received_snapshot_that_cannot_be_synced_ends_the_member() {
    let folder = tempfile::tempdir().unwrap();
    let (_, mut servers) = three(folder.path());
    work(&servers[0], 1);
    servers[2].kill();
    let lag = Lag::begin(&servers[0]);
    let value = "v".repeat(8000);
    until("short logs", || {
        let put = etcdctl(&servers[0]).run_with(&["put", "k"], &value);
        put.code == 0 && lag.needs_snapshot(&servers[..2])
    });
    let terms = "snapDBDirSyncError=return(\"no\")";
    servers[2].failpoints().at_start(terms);
    servers[2].relaunch();
    until("an end", || servers[2].ended().is_some());
    let log = servers[2].log();
    assert!(
        log.contains("could not sync a received snapshot: no"),
        "{log}"
    );
    servers[2].failpoints().at_start("");
    servers[2].restart();
    let last = revision(&servers[0]);
    until("the same revision", || revision(&servers[2]) >= last);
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
    let mut answer = String::new();
    stream.read_to_string(&mut answer).unwrap();
    answer
}

/// A snapshot replaces first the log and then the state. A member that found it invalid only then would have nothing to
/// start from.
#[test]
fn a_snapshot_that_cannot_be_installed_changes_nothing() {
    const SUM: usize = 32;
    const PAGE: usize = 4096;
    let folder = tempfile::tempdir().unwrap();
    let (members, mut servers) = three(folder.path());
    work(&servers[0], 1);
    let file = folder.path().join("backup.db");
    ok(etcdctl(&servers[0]).run(&["snapshot", "save", text(&file)]));
    let mut database = fs::read(&file).unwrap();
    database.truncate(database.len() - SUM);

    let found: Vec<Value> = servers.iter().map(|one| etcdctl(one).status(&[])).collect();
    let number = |value: &Value| value.as_u64().unwrap();
    let ids = found.iter().map(|one| number(&one["header"]["member_id"]));
    let ids: Vec<u64> = ids.collect();
    let (leader, term) = (number(&found[0]["leader"]), number(&found[0]["raftTerm"]));
    let follower = ids.iter().position(|id| *id != leader).unwrap();
    let index = number(&found[0]["raftIndex"]) + 1000;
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
    for page in damaged.chunks_mut(PAGE).skip(2) {
        // A page begins with its number.
        page[0] ^= 0x40;
    }
    let cluster = number(&found[0]["header"]["cluster_id"]);
    let expected_text = format!("but should end with {index}");
    for (database, says) in [
        (&damaged, "calls itself page"),
        (&database, expected_text.as_str()),
    ] {
        let answer = send_snapshot(&members[follower], cluster, &message, database);
        assert!(answer.starts_with("HTTP/1.1 500 "), "{answer}");
        assert!(answer.contains(says), "{answer}");
    }
    work(&servers[follower], 2);
    servers[follower].kill();
    servers[follower].restart();
    let last = revision(&servers[(follower + 1) % 3]);
    until("the same revision", || revision(&servers[follower]) >= last);
    assert_eq!(state(&servers[0]), state(&servers[1]));
    assert_eq!(state(&servers[0]), state(&servers[2]));
}
