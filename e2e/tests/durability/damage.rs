//! Bit flips on disk. Each one either changes nothing, or causes an error that names the file and says what to do. Also
//! tests `cairn check` on such data.

use std::{
    collections::BTreeMap,
    ffi::OsStr,
    fs,
    os::unix::fs::{FileExt, MetadataExt},
    path::{Path, PathBuf},
    process::{Command, Output},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    thread::JoinHandle,
    time::{Duration, Instant},
};

use e2e::{
    Etcdctl, Kind, Member, Server,
    client::{channel, put, status},
    pages, previous,
    process::copy,
    setting, target_folder, tool,
};
use proto::etcdserverpb::{
    CompactionRequest, DeleteRangeRequest, HashKvRequest, LeaseGrantRequest, LeaseLeasesRequest,
    PutRequest, RangeRequest, kv_client::KvClient, lease_client::LeaseClient,
    maintenance_client::MaintenanceClient,
};
use rand::{Rng, SeedableRng, rngs::StdRng};
use serde_json::Value;

use crate::cluster::lag::Lag;

/// How long anything may take on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(60);
/// The number of flips in addition to one in every file. `CAIRN_FLIPS` overrides it.
const FLIPS: usize = 25;
/// Flags that produce several log segments and engine files.
const SHORT_LOG: [&str; 2] = [
    "--cairn-wal-segment-bytes=65536",
    "--snapshot-catchup-entries=10",
];
/// Fragments of the advice in error messages.
const ADVICE: [&str; 5] = [
    "delete its data directory and add it again",
    "remove this member and add a new one",
    "start the newer cairn that wrote it",
    "put the right folder back",
    "the engine is then rebuilt if the log is complete",
];

/// What clients can see of a store.
#[derive(Debug, PartialEq)]
struct State {
    /// The hash, the compacted revision and the hashed revision.
    hash: (u32, i64, i64),
    /// Key, value, revision of the last change, and lease.
    keys: Vec<(Vec<u8>, Vec<u8>, i64, i64)>,
    /// The same, 30 revisions earlier.
    old_keys: Vec<(Vec<u8>, Vec<u8>, i64, i64)>,
    leases: Vec<i64>,
}

/// Reads the whole state. Fails if the server does not respond, for example because it exits.
async fn state(url: &str) -> Result<State, tonic::Status> {
    let mut maintenance = MaintenanceClient::new(channel(url));
    let hash = maintenance
        .hash_kv(HashKvRequest { revision: 0 })
        .await?
        .into_inner();
    let revision = hash.header.unwrap().revision;

    let mut kv = KvClient::new(channel(url));
    let mut list = async |revision| {
        let request = RangeRequest {
            key: vec![0].into(),
            range_end: vec![0].into(),
            revision,
            ..RangeRequest::default()
        };
        let found = kv.range(request).await?.into_inner().kvs;
        let keys = found.into_iter().map(|kv| {
            let key = kv.key.to_vec();
            let value = kv.value.to_vec();
            (key, value, kv.mod_revision, kv.lease)
        });
        Ok::<_, tonic::Status>(keys.collect::<Vec<_>>())
    };
    let keys = list(0).await?;
    let old_keys = list(revision - 30).await?;

    let mut lease = LeaseClient::new(channel(url));
    let leases = lease
        .lease_leases(LeaseLeasesRequest {})
        .await?
        .into_inner();
    let mut leases: Vec<i64> = leases.leases.iter().map(|lease| lease.id).collect();
    leases.sort_unstable();
    Ok(State {
        hash: (hash.hash, hash.compact_revision, hash.hash_revision),
        keys,
        old_keys,
        leases,
    })
}

/// Some of everything: short and long values, history, tombstones, leases, a compaction.
async fn write_workload(url: &str, round: usize) {
    let mut lease = LeaseClient::new(channel(url));
    let id = 100 + round as i64;
    let grant = LeaseGrantRequest { id, ttl: 60_000 };
    lease.lease_grant(grant).await.unwrap();
    let mut kv = KvClient::new(channel(url));
    for n in 0..120_usize {
        let request = PutRequest {
            key: format!("k/{:03}", n * 7 % 90).into(),
            value: vec![b'a' + (n % 26) as u8; if n % 9 == 0 { 3000 } else { 150 }].into(),
            lease: if n % 11 == 0 { id } else { 0 },
            ..PutRequest::default()
        };
        let put = kv.put(request).await.unwrap().into_inner();
        let revision = put.header.unwrap().revision;
        if n == 60 {
            let request = CompactionRequest {
                revision: revision - 40,
                physical: true,
            };
            kv.compact(request).await.unwrap();
            let request = DeleteRangeRequest {
                key: "k/01".into(),
                range_end: "k/02".into(),
                ..DeleteRangeRequest::default()
            };
            kv.delete_range(request).await.unwrap();
        }
    }
}

/// Creates a data directory whose member was killed. Returns its state.
async fn create_data(folder: &Path) -> State {
    let mut server = Server::start(Kind::Cairn, folder, &SHORT_LOG);
    for round in 0..4 {
        write_workload(server.url(), round).await;
        if round == 2 {
            server.stop();
            server.restart();
        }
    }
    let state = state(server.url()).await.unwrap();
    server.kill();
    state
}

/// All files below a folder, by their path in it.
fn files(folder: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    let mut folders = vec![folder.to_owned()];
    while let Some(next) = folders.pop() {
        for entry in fs::read_dir(next).unwrap() {
            let path = entry.unwrap().path();
            if path.is_dir() {
                folders.push(path)
            } else {
                found.push(path.strip_prefix(folder).unwrap().to_owned())
            }
        }
    }
    found.sort();
    found
}

/// Flips one bit of a file and returns its position. Half of the flips are in the first pages, which hold headers and
/// all of a small file.
fn flip(file: &Path, rng: &mut StdRng) -> Option<String> {
    let length = fs::metadata(file).unwrap().len();
    if length == 0 {
        return None;
    }
    let within = if rng.random_bool(0.5) {
        length.min(8192)
    } else {
        length
    };
    let offset = rng.random_range(0..within);
    let bit = rng.random_range(0..8);
    flip_at(file, offset, bit);
    Some(format!("bit {bit} of byte {offset} of {}", file.display()))
}

fn flip_at(file: &Path, offset: u64, bit: u32) {
    let opened = fs::OpenOptions::new()
        .read(true)
        .write(true)
        .open(file)
        .unwrap();
    let mut byte = [0];
    opened.read_exact_at(&mut byte, offset).unwrap();
    opened
        .write_all_at(&[byte[0] ^ (1 << bit)], offset)
        .unwrap();
}

/// Runs `cairn check` as `docs/start/migration.md` shows it.
fn check(data: &Path, more: &[&str]) -> Output {
    let command_line = pages::command("docs/start/migration.md", "cairn check --data-dir")
        .replace("DIRECTORY", &data.display().to_string());
    Command::new(target_folder().join("cairn"))
        .args(command_line.split(' ').skip(1))
        .args(more)
        .env_clear()
        .output()
        .unwrap()
}

/// Runs `cairn check`, which must exit with `code`: 0 for intact data, 1 for damage, 2 if it cannot check. Returns
/// its output.
#[track_caller]
fn assert_check(data: &Path, more: &[&str], code: i32, expected_texts: &[&str]) -> Output {
    let output = check(data, more);
    let text = output_text(&output);
    assert_eq!(output.status.code(), Some(code), "{text}");
    for expected in expected_texts {
        assert!(text.contains(expected), "{expected:?} is missing: {text}");
    }
    output
}

fn output_text(output: &Output) -> String {
    let text = [&output.stdout[..], &output.stderr].concat();
    String::from_utf8(text).unwrap()
}

/// The log line with a server's fatal error.
fn fatal_line(server: &Server) -> String {
    let log = server.log();
    let is_fatal =
        |line: &&str| line.contains("cairn cannot start") || line.contains("cannot go on");
    log.lines()
        .rev()
        .find(is_fatal)
        .unwrap_or_default()
        .to_owned()
}

/// How a server behaved on damaged data.
enum Outcome {
    /// It served the original state.
    Unchanged,
    /// It did not start, or exited when it read the damaged data.
    Exited(String),
}

async fn serve_damaged(data: &Path, expected: &State, case: &str) -> Outcome {
    let log = data.with_extension("log");
    let mut server = Server::launch_single(Kind::Cairn, data, log, &SHORT_LOG);
    let began = Instant::now();
    while !server.is_ready() && server.ended().is_none() {
        assert!(began.elapsed() < TIMEOUT, "{case}: {}", server.log());
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    if server.ended().is_none() {
        match state(server.url()).await {
            Ok(state) => {
                assert!(state == *expected, "{case}: served something else");
                return Outcome::Unchanged;
            }
            Err(error) => {
                while server.ended().is_none() {
                    assert!(
                        began.elapsed() < TIMEOUT,
                        "{case}: {error}: {}",
                        server.log()
                    );
                    tokio::time::sleep(Duration::from_millis(10)).await;
                }
            }
        }
    }
    let code = server.ended().unwrap().code();
    assert_eq!(code, Some(1), "{case}: {}", server.log());
    Outcome::Exited(fatal_line(&server))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bit_flips_are_refused_or_harmless() {
    let seed = setting("CAIRN_SEED", 1);
    let flips = setting("CAIRN_FLIPS", FLIPS as u64) as usize;
    println!("CAIRN_SEED={seed}");
    let mut rng = StdRng::seed_from_u64(seed);

    let folder = tempfile::tempdir().unwrap();
    let expected = create_data(folder.path()).await;
    let data = folder.path().join("data");
    assert_check(&data, &[], 0, &[]);

    let all = files(&data);
    let extra = (0..flips).map(|_| all[rng.random_range(0..all.len())].clone());
    let chosen: Vec<PathBuf> = all
        .iter()
        .cloned()
        .chain(extra.collect::<Vec<_>>())
        .collect();

    let mut unchanged = 0;
    let mut refused = 0;
    for (n, file) in chosen.into_iter().enumerate() {
        let damaged = folder.path().join(format!("flip{n}"));
        copy(&data, &damaged);
        let Some(flipped) = flip(&damaged.join(&file), &mut rng) else {
            fs::remove_dir_all(&damaged).unwrap();
            continue;
        };
        let case = format!("CAIRN_SEED={seed}: {flipped}");
        let checked = check(&damaged, &[]);
        match serve_damaged(&damaged, &expected, &case).await {
            Outcome::Unchanged => unchanged += 1,
            Outcome::Exited(message) => {
                refused += 1;
                let name = file.file_name().unwrap().to_str().unwrap();
                let parent = file.parent().unwrap().to_str().unwrap();
                // If a file name is damaged, the message names the folder.
                assert!(
                    message.contains(name) || message.contains(parent),
                    "{case}: {message}"
                );
                let has_advice = ADVICE.iter().any(|advice| message.contains(advice));
                assert!(has_advice, "{case}: {message}");
                assert_ne!(
                    checked.status.code(),
                    Some(0),
                    "{case}: {}",
                    output_text(&checked)
                );
            }
        }
        fs::remove_dir_all(&damaged).unwrap();
    }
    println!("{unchanged} changed nothing, {refused} were refused");
    assert!(refused > 5, "only {refused} were refused");
}

/// The damaged block has not been read since the start.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn damaged_block_stops_server_on_read() {
    let folder = tempfile::tempdir().unwrap();
    let mut server = Server::start(Kind::Cairn, folder.path(), &SHORT_LOG);
    for round in 0..4 {
        write_workload(server.url(), round).await;
    }
    server.stop();
    server.restart();

    let engine = folder.path().join("data/member/engine");
    let mut tables: Vec<PathBuf> = files(&engine)
        .into_iter()
        .filter(|file| file.extension().is_some_and(|extension| extension == "sst"))
        .map(|file| engine.join(file))
        .collect();
    tables.sort_by_key(|file| fs::metadata(file).unwrap().len());
    // The first block of each, which holds rows.
    for table in &tables {
        flip_at(table, 20, 3);
    }

    let served = state(server.url()).await;
    assert!(served.is_err(), "{served:?}");
    let began = Instant::now();
    while server.ended().is_none() {
        assert!(began.elapsed() < TIMEOUT, "{}", server.log());
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    assert_eq!(server.ended().unwrap().code(), Some(1));
    let message = fatal_line(&server);
    assert!(
        message.contains(".sst") && message.contains(ADVICE[0]),
        "{message}"
    );
    assert_check(&folder.path().join("data"), &[], 1, &["engine is DAMAGED"]);
}

/// Keeps hard links to a received snapshot (a database, or a folder of engine files), because the member removes it
/// right after the installation.
fn keep_received(snapshots: PathBuf, kept: PathBuf, stop: Arc<AtomicBool>) -> JoinHandle<()> {
    std::thread::spawn(move || {
        while !stop.load(Ordering::Relaxed) {
            for entry in fs::read_dir(&snapshots).into_iter().flatten().flatten() {
                let name = entry.file_name();
                let text = name.to_string_lossy();
                // An error means that the file is already linked, or gone.
                if text.ends_with(".snap.db") {
                    let _ = fs::hard_link(entry.path(), kept.join(name));
                } else if text.ends_with(".snap.engine") {
                    let _ = fs::create_dir(kept.join(&name));
                    for file in fs::read_dir(entry.path()).into_iter().flatten().flatten() {
                        let target = kept.join(&name).join(file.file_name());
                        let _ = fs::hard_link(file.path(), target);
                    }
                }
            }
            std::thread::sleep(Duration::from_millis(1));
        }
    })
}

/// A crash after a snapshot was received and before it was installed: the log already begins at the snapshot, and the
/// engine is still the old one.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn received_engine_files_install_only_if_intact() {
    assert_only_intact_snapshot_installs(Kind::Cairn).await;
}

/// The first release sends a database instead of the engine's files.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn received_database_installs_only_if_intact() {
    let before = previous::oldest();
    if before.program("cairn").is_some() {
        assert_only_intact_snapshot_installs(Kind::CairnBefore(before)).await;
    }
}

async fn assert_only_intact_snapshot_installs(others: Kind) {
    let folder = tempfile::tempdir().unwrap();
    let flags = || SHORT_LOG.iter().map(|&flag| flag.to_owned()).collect();
    let members = [("a", others), ("b", others), ("c", Kind::Cairn)]
        .map(|(name, kind)| Member::new(kind, name).with_flags(flags()));
    let mut servers = Server::found(folder.path(), &members);
    put(servers[0].url(), "first", "1").await;
    let last = status(servers[0].url()).await.header.unwrap().revision;
    let began = Instant::now();
    while status(servers[2].url()).await.header.unwrap().revision < last {
        assert!(began.elapsed() < TIMEOUT, "behind");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }

    servers[2].kill();
    let data = folder.path().join("c");
    let old = folder.path().join("old");
    copy(&data, &old);
    // Write until both other members have truncated the entries that this one lacks.
    let lag = Lag::begin(&servers[0]);
    let began = Instant::now();
    let mut round = 0;
    while round < 4 || !lag.needs_snapshot(&servers[..2]) {
        assert!(began.elapsed() < TIMEOUT, "the log is not shortened");
        put(servers[0].url(), "led", "1").await;
        write_workload(servers[0].url(), round).await;
        round += 1;
    }

    let kept = folder.path().join("kept");
    let stop = Arc::new(AtomicBool::new(false));
    fs::create_dir(&kept).unwrap();
    let keeper = keep_received(data.join("member/snap"), kept.clone(), Arc::clone(&stop));
    servers[2].relaunch();
    let began = Instant::now();
    while !servers[2].log().contains("applied snapshot") {
        assert!(began.elapsed() < TIMEOUT, "{}", servers[2].log());
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    servers.iter_mut().for_each(Server::kill);
    stop.store(true, Ordering::Relaxed);
    keeper.join().unwrap();
    let received = fs::read_dir(&kept)
        .unwrap()
        .next()
        .expect("a received snapshot")
        .unwrap()
        .file_name();

    // Recreate what the crash would have left.
    let snapshots = data.join("member/snap");
    fs::create_dir_all(&snapshots).unwrap();
    copy(&kept.join(&received), &snapshots.join(&received));
    fs::remove_dir_all(data.join("member/engine")).unwrap();
    copy(&old.join("member/engine"), &data.join("member/engine"));
    assert_check(&data, &[], 0, &[]);
    assert_damaged_copies_are_refused(folder.path(), &data, &received).await;

    // The undamaged snapshot is installed.
    servers.iter_mut().for_each(Server::relaunch);
    servers.iter_mut().for_each(Server::wait_ready);
    let installed = "installing a snapshot that was received";
    assert!(servers[2].log().contains(installed), "{}", servers[2].log());
    put(servers[2].url(), "last", "1").await;
    let began = Instant::now();
    loop {
        let [a, c] = [&servers[0], &servers[2]].map(|server| state(server.url()));
        let a = a.await.unwrap();
        let c = c.await.unwrap();
        if a == c {
            break;
        }
        assert!(began.elapsed() < TIMEOUT, "{a:?}\n{c:?}");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

/// Flips a bit of the snapshot `received` in copies of `data`. The server and the check must refuse each copy.
async fn assert_damaged_copies_are_refused(folder: &Path, data: &Path, received: &OsStr) {
    let seed = setting("CAIRN_SEED", 1);
    let mut rng = StdRng::seed_from_u64(seed);
    for _ in 0..6 {
        let damaged = folder.join("c-damaged");
        copy(data, &damaged);
        let mut target = damaged.join("member/snap").join(received);
        if target.is_dir() {
            let names = files(&target);
            target = target.join(&names[rng.random_range(0..names.len())]);
        }
        let flipped = flip(&target, &mut rng).unwrap();
        let mut server = Server::launch_single(Kind::Cairn, &damaged, folder.join("log"), &[]);
        let began = Instant::now();
        while server.ended().is_none() {
            assert!(
                began.elapsed() < TIMEOUT,
                "{seed} {flipped}: {}",
                server.log()
            );
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        let message = fatal_line(&server);
        let names_snapshot = message.contains(received.to_str().unwrap());
        assert!(
            names_snapshot && message.contains(ADVICE[0]),
            "{seed} {flipped}: {message}"
        );
        assert_check(&damaged, &[], 1, &[]);
        fs::remove_dir_all(&damaged).unwrap();
    }
}

/// Everything about a folder that a check could change.
fn fingerprint(folder: &Path) -> BTreeMap<PathBuf, (Vec<u8>, i64, i64)> {
    let describe = |file: PathBuf| {
        let path = folder.join(&file);
        let meta = fs::metadata(&path).unwrap();
        let content = fs::read(path).unwrap();
        (file, (content, meta.mtime(), meta.mtime_nsec()))
    };
    files(folder).into_iter().map(describe).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn check_reads_everything_and_changes_nothing() {
    let folder = tempfile::tempdir().unwrap();
    let mut server = Server::start(Kind::Cairn, folder.path(), &SHORT_LOG[..1]);
    for round in 0..3 {
        write_workload(server.url(), round).await;
    }
    let data = folder.path().join("data");
    let in_use = [
        "could not be checked",
        "end the server that runs on it first",
    ];
    assert_check(&data, &[], 2, &in_use);

    let saved = folder.path().join("saved.db");
    let save = ["snapshot", "save", saved.to_str().unwrap()];
    let outcome = Etcdctl::new(&tool("etcdctl"), server.url()).run(&save);
    assert_eq!(outcome.code, 0, "{outcome:?}");
    let state_before = state(server.url()).await.unwrap();
    let revision = status(server.url()).await.header.unwrap().revision;
    server.stop();

    let before = fingerprint(&data);
    let checked = assert_check(&data, &["-w", "json"], 0, &[]);
    assert!(fingerprint(&data) == before, "a check changed something");
    let report: Value = serde_json::from_slice(&checked.stdout).unwrap();
    assert_eq!(report["verdict"], "whole");
    let engine = &report["parts"][1];
    assert_eq!(engine["name"], "engine");
    // The log may be ahead of the engine's last flush.
    let found = engine["facts"]["revision"].as_i64().unwrap();
    assert!(found > 1 && found <= revision, "{report}");
    assert!(output_text(&check(&data, &[])).contains("log is whole"));

    check_taken_over_data(folder.path(), &saved, revision).await;
    check_received_snapshot(&data, &saved);
    check_incomplete_copies(folder.path(), &data);
    assert_check(&folder.path().join("nothing"), &[], 2, &[]);
    assert_check(&data, &["-w", "table"], 2, &[]);

    // The member's state is unchanged.
    server.restart();
    assert!(state(server.url()).await.unwrap() == state_before);
}

/// After a takeover the whole state is durable, so the check reports all of it.
async fn check_taken_over_data(folder: &Path, snapshot: &Path, revision: i64) {
    let restored = folder.join("restored");
    fs::create_dir(&restored).unwrap();
    let output = Command::new(tool("etcdutl"))
        .args([
            "snapshot",
            "restore",
            snapshot.to_str().unwrap(),
            "--name=m",
        ])
        .arg(format!("--data-dir={}", restored.join("data").display()))
        .arg("--initial-cluster=m=http://127.0.0.1:2")
        .arg("--initial-advertise-peer-urls=http://127.0.0.1:2")
        .output()
        .unwrap();
    assert!(output.status.success(), "{}", output_text(&output));
    let mut server = Server::start(Kind::Cairn, &restored, &[]);
    let served = state(server.url()).await.unwrap();
    server.stop();

    let checked = assert_check(&restored.join("data"), &["-w", "json"], 0, &[]);
    let report: Value = serde_json::from_slice(&checked.stdout).unwrap();
    let engine = &report["parts"][1]["facts"];
    assert_eq!(engine["hash"], served.hash.0);
    assert_eq!(engine["revision"], revision);
    assert_eq!(engine["keys"], served.keys.len());
}

/// The check verifies the checksum of a received snapshot that is not installed yet.
fn check_received_snapshot(data: &Path, snapshot: &Path) {
    let received = data.join("member/snap/00000000000000ff.snap.db");
    fs::create_dir_all(received.parent().unwrap()).unwrap();
    fs::copy(snapshot, &received).unwrap();
    assert_check(data, &[], 0, &["checksum \"fits\""]);

    let bytes = fs::metadata(&received).unwrap().len();
    for offset in [9000, bytes / 2, bytes - 40, bytes - 1] {
        println!("flipping a bit at offset {offset}");
        flip_at(&received, offset, 2);
        assert_check(data, &[], 1, &["received snapshot is DAMAGED", ADVICE[0]]);
        flip_at(&received, offset, 2);
    }
    fs::remove_file(&received).unwrap();
}

/// Checks copies of `data` in which a part is missing, moved, newer, or of another member.
fn check_incomplete_copies(folder: &Path, data: &Path) {
    let copy_data = |name: &str| {
        let target = folder.join(name);
        copy(data, &target);
        target
    };

    let without_log = copy_data("logless");
    for file in files(&without_log.join("member/wal")) {
        fs::remove_file(without_log.join("member/wal").join(file)).unwrap();
    }
    assert_check(&without_log, &[], 2, &[]);

    let without_engine = copy_data("stateless");
    fs::remove_dir_all(without_engine.join("member/engine")).unwrap();
    assert_check(&without_engine, &[], 2, &[]);

    let foreign = copy_data("foreign");
    fs::write(
        foreign.join("member/engine/CAIRN_OWNER"),
        "member 1 of cluster 2\n",
    )
    .unwrap();
    assert_check(&foreign, &[], 1, &["is that of \"member 1 of cluster 2\""]);

    let newer = copy_data("newer");
    for file in files(&newer.join("member/engine")) {
        if file.ends_with("CAIRN_FORMAT") {
            fs::write(newer.join("member/engine").join(file), "2\n").unwrap();
        }
    }
    assert_check(&newer, &[], 2, &["start the newer cairn"]);

    let moved = copy_data("moved");
    let wal_dir = folder.join("elsewhere");
    fs::rename(moved.join("member/wal"), &wal_dir).unwrap();
    assert_check(&moved, &[], 2, &[]);
    assert_check(
        &moved,
        &[&format!("--wal-dir={}", wal_dir.display())],
        0,
        &[],
    );

    // The last segment but one is gone.
    let gap = copy_data("gap");
    let mut segments = files(&gap.join("member/wal"));
    segments.retain(|name| name.extension() == Some("wal".as_ref()));
    assert!(segments.len() > 2, "{segments:?}");
    fs::remove_file(gap.join("member/wal").join(&segments[segments.len() - 2])).unwrap();
    assert_check(&gap, &[], 1, &["has a hole"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn check_reads_etcd_data() {
    const PAGE_BYTES: usize = 4096;
    /// The offset of the flags in a page of bbolt, and their value for a leaf.
    const FLAGS_OFFSET: usize = 8;
    const LEAF_FLAG: u8 = 2;

    let folder = tempfile::tempdir().unwrap();
    let mut etcd = Server::start(Kind::Etcd, folder.path(), &["--snapshot-count=50"]);
    for n in 0..200 {
        put(etcd.url(), &format!("k{}", n % 50), &"v".repeat(500)).await;
    }
    let data = folder.path().join("data");
    assert_check(&data, &[], 2, &[]);

    etcd.stop();
    let before = fingerprint(&data);
    assert_check(&data, &[], 0, &["etcd's database is whole"]);
    assert!(fingerprint(&data) == before, "a check changed something");

    let database = data.join("member/snap/db");
    let intact = fs::read(&database).unwrap();
    // Damage the flags of each leaf page in turn. Values have no checksum.
    let mut detected = 0;
    for page in 2..intact.len() / PAGE_BYTES {
        let offset = page * PAGE_BYTES + FLAGS_OFFSET;
        if intact[offset] != LEAF_FLAG {
            continue;
        }
        flip_at(&database, offset as u64, 4);
        detected += usize::from(check(&data, &[]).status.code() == Some(1));
        flip_at(&database, offset as u64, 4);
    }
    assert!(detected > 3, "only {detected} pages");

    let file = fs::OpenOptions::new().write(true).open(&database).unwrap();
    file.set_len(5 * PAGE_BYTES as u64).unwrap();
    assert_check(&data, &[], 1, &["member/snap/db"]);
}
