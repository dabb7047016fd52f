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
    client::{channel, put, short_log_flags, status},
    pages,
    process::copy,
    setting, target_folder, tool,
};
use proto::etcdserverpb::{
    CompactionRequest, DefragmentRequest, DeleteRangeRequest, HashKvRequest, LeaseGrantRequest,
    LeaseLeasesRequest, PutRequest, RangeRequest, kv_client::KvClient, lease_client::LeaseClient,
    maintenance_client::MaintenanceClient,
};
use rand::{Rng, SeedableRng, rngs::StdRng};
use serde_json::Value;

use crate::cluster::lag::Lag;

/// How long anything may take on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(60);
/// The number of bit flips in random files, in addition to one in every file. `CAIRN_FLIPS` overrides it.
const FLIPS: usize = 25;
/// Flags that produce several log segments and engine files.
const SHORT_LOG_FLAGS: [&str; 2] = [
    "--cairn-wal-segment-bytes=65536",
    "--snapshot-catchup-entries=10",
];
// The exit codes of `cairn check`.
const EXIT_INTACT: i32 = 0;
const EXIT_DAMAGED: i32 = 1;
const EXIT_CANNOT_CHECK: i32 = 2;
/// The advice for a member whose data cannot be repaired.
const REPLACE_DATA_ADVICE: &str = "delete its data directory and add it again";
/// Each fatal error must contain one of these pieces of advice.
const ADVICE: [&str; 5] = [
    REPLACE_DATA_ADVICE,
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
    /// The keys as they were 30 revisions earlier.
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
    let mut list_at_revision = async |revision| {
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
    let keys = list_at_revision(0).await?;
    let old_keys = list_at_revision(revision - 30).await?;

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

/// Writes a mixed workload: short and long values, overwrites, deletes, a lease and a compaction.
async fn write_workload(url: &str, round: usize) {
    let mut lease = LeaseClient::new(channel(url));
    let id = 100 + round as i64;
    let grant = LeaseGrantRequest { id, ttl: 60_000 };
    lease.lease_grant(grant).await.unwrap();
    let mut kv = KvClient::new(channel(url));
    for n in 0..120_usize {
        // 90 keys in a scattered order. Every ninth value is long, and every eleventh key has the lease.
        let request = PutRequest {
            key: format!("k/{:03}", n * 7 % 90).into(),
            value: vec![b'a' + (n % 26) as u8; if n % 9 == 0 { 3000 } else { 150 }].into(),
            lease: if n % 11 == 0 { id } else { 0 },
            ..PutRequest::default()
        };
        let put = kv.put(request).await.unwrap().into_inner();
        let revision = put.header.unwrap().revision;
        // Halfway through, compact the history and delete a range.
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
    let mut server = Server::start(Kind::Cairn, folder, &SHORT_LOG_FLAGS);
    for round in 0..4 {
        write_workload(server.url(), round).await;
        // One clean restart, so that the directory has data from before a shutdown and from before a kill.
        if round == 2 {
            server.stop();
            server.restart();
        }
    }
    let state = state(server.url()).await.unwrap();
    server.kill();
    state
}

/// The sorted paths of all files below `folder`, relative to it.
fn files(folder: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    let mut folders = vec![folder.to_owned()];
    while let Some(current_folder) = folders.pop() {
        for entry in fs::read_dir(current_folder).unwrap() {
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

/// Flips a random bit of a file and describes its position, or returns `None` for an empty file. Half of the flips are
/// in the first 8 KiB, which hold the headers, or all of a small file.
fn flip_random_bit(file: &Path, rng: &mut StdRng) -> Option<String> {
    let length = fs::metadata(file).unwrap().len();
    if length == 0 {
        return None;
    }
    let offset_limit = if rng.random_bool(0.5) {
        length.min(8192)
    } else {
        length
    };
    let offset = rng.random_range(0..offset_limit);
    let bit = rng.random_range(0..8);
    flip_bit(file, offset, bit);
    Some(format!("bit {bit} of byte {offset} of {}", file.display()))
}

fn flip_bit(file: &Path, offset: u64, bit: u32) {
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
fn run_cairn_check(data: &Path, extra_flags: &[&str]) -> Output {
    let command_line = pages::command("docs/start/migration.md", "cairn check --data-dir")
        .replace("DIRECTORY", &data.display().to_string());
    Command::new(target_folder().join("cairn"))
        // The first word is the program's name.
        .args(command_line.split(' ').skip(1))
        .args(extra_flags)
        .env_clear()
        .output()
        .unwrap()
}

/// Runs `cairn check`, which must exit with `code` and print all of `expected_texts`. Returns its output.
#[track_caller]
fn assert_cairn_check(
    data: &Path,
    extra_flags: &[&str],
    code: i32,
    expected_texts: &[&str],
) -> Output {
    let output = run_cairn_check(data, extra_flags);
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

/// Starts a server on damaged data. It must either serve the `expected` state or exit with code 1.
async fn serve_damaged(data: &Path, expected: &State, case: &str) -> Outcome {
    let log = data.with_extension("log");
    let mut server = Server::launch_single(Kind::Cairn, data, log, &SHORT_LOG_FLAGS);
    let began = Instant::now();
    while !server.is_ready() && server.exit_status().is_none() {
        assert!(began.elapsed() < TIMEOUT, "{case}: {}", server.log());
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    if server.exit_status().is_none() {
        match state(server.url()).await {
            Ok(state) => {
                assert!(state == *expected, "{case}: served something else");
                return Outcome::Unchanged;
            }
            // A failed read is acceptable only if the server then exits.
            Err(error) => {
                while server.exit_status().is_none() {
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
    let code = server.exit_status().unwrap().code();
    assert_eq!(code, Some(1), "{case}: {}", server.log());
    Outcome::Exited(fatal_line(&server))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bit_flips_are_refused_or_harmless() {
    let seed = setting("CAIRN_SEED", 1);
    let extra_flips = setting("CAIRN_FLIPS", FLIPS as u64) as usize;
    println!("CAIRN_SEED={seed}");
    let mut rng = StdRng::seed_from_u64(seed);

    let folder = tempfile::tempdir().unwrap();
    let expected = create_data(folder.path()).await;
    let data = folder.path().join("data");
    assert_cairn_check(&data, &[], EXIT_INTACT, &[]);

    // Damage every file once, and some random files again.
    let all_files = files(&data);
    let random_files: Vec<PathBuf> = (0..extra_flips)
        .map(|_| all_files[rng.random_range(0..all_files.len())].clone())
        .collect();
    let chosen = [all_files, random_files].concat();

    let mut unchanged = 0;
    let mut refused = 0;
    for (n, file) in chosen.into_iter().enumerate() {
        let damaged_copy = folder.path().join(format!("flip{n}"));
        copy(&data, &damaged_copy);
        let Some(flip_position) = flip_random_bit(&damaged_copy.join(&file), &mut rng) else {
            fs::remove_dir_all(&damaged_copy).unwrap();
            continue;
        };
        let case = format!("CAIRN_SEED={seed}: {flip_position}");
        let checked = run_cairn_check(&damaged_copy, &[]);
        match serve_damaged(&damaged_copy, &expected, &case).await {
            Outcome::Unchanged => unchanged += 1,
            Outcome::Exited(message) => {
                refused += 1;
                let name = file.file_name().unwrap().to_str().unwrap();
                let parent = file.parent().unwrap().to_str().unwrap();
                // The error must name the damaged file. If the flip hit a stored file name, the folder is enough.
                assert!(
                    message.contains(name) || message.contains(parent),
                    "{case}: {message}"
                );
                let has_advice = ADVICE.iter().any(|advice| message.contains(advice));
                assert!(has_advice, "{case}: {message}");
                // `cairn check` must not accept data that the server refuses.
                assert_ne!(
                    checked.status.code(),
                    Some(EXIT_INTACT),
                    "{case}: {}",
                    output_text(&checked)
                );
            }
        }
        fs::remove_dir_all(&damaged_copy).unwrap();
    }
    println!("{unchanged} changed nothing, {refused} were refused");
    assert!(refused > 5, "only {refused} were refused");
}

/// Damages table blocks that the running server has not read since its start. Reading them must stop the server.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn damaged_block_stops_server_on_read() {
    let folder = tempfile::tempdir().unwrap();
    let mut server = Server::start(Kind::Cairn, folder.path(), &[]);
    for round in 0..4 {
        write_workload(server.url(), round).await;
    }
    // This leaves all rows in merged tables. So the restarted server replays no write, which would bring blocks into its
    // cache, and it neither writes nor deletes a table while this test damages them.
    let mut maintenance = MaintenanceClient::new(channel(server.url()));
    maintenance.defragment(DefragmentRequest {}).await.unwrap();
    server.stop();
    server.restart();

    let engine = folder.path().join("data/member/engine");
    let mut tables = files(&engine);
    tables.retain(|file| file.extension().is_some_and(|extension| extension == "sst"));
    // Byte 20 is in each table's first block, which holds rows.
    for table in &tables {
        flip_bit(&engine.join(table), 20, 3);
    }

    let served = state(server.url()).await;
    assert!(served.is_err(), "served in spite of damage in {tables:?}");
    let began = Instant::now();
    while server.exit_status().is_none() {
        assert!(began.elapsed() < TIMEOUT, "{}", server.log());
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    assert_eq!(server.exit_status().unwrap().code(), Some(1));
    let message = fatal_line(&server);
    assert!(
        message.contains(".sst") && message.contains(REPLACE_DATA_ADVICE),
        "{message}"
    );
    assert_cairn_check(
        &folder.path().join("data"),
        &[],
        EXIT_DAMAGED,
        &["engine is DAMAGED"],
    );
}

/// Keeps hard links to a received snapshot (a database, or a folder of engine files), because the member removes it
/// right after the installation.
fn spawn_snapshot_linker(
    snapshots: PathBuf,
    links_folder: PathBuf,
    stop: Arc<AtomicBool>,
) -> JoinHandle<()> {
    std::thread::spawn(move || {
        while !stop.load(Ordering::Relaxed) {
            for entry in fs::read_dir(&snapshots).into_iter().flatten().flatten() {
                let name = entry.file_name();
                let text = name.to_string_lossy();
                // An error means that the file is already linked, or gone.
                if text.ends_with(".snap.db") {
                    let _ = fs::hard_link(entry.path(), links_folder.join(name));
                } else if text.ends_with(".snap.engine") {
                    let _ = fs::create_dir(links_folder.join(&name));
                    for file in fs::read_dir(entry.path()).into_iter().flatten().flatten() {
                        let target = links_folder.join(&name).join(file.file_name());
                        let _ = fs::hard_link(file.path(), target);
                    }
                }
            }
            std::thread::sleep(Duration::from_millis(1));
        }
    })
}

/// A member crashes after it has received a snapshot and before it has installed it. Its WAL already begins at the
/// snapshot, while its storage engine still holds the earlier state.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn received_engine_files_install_only_if_intact() {
    assert_only_intact_snapshot_installs(Kind::Cairn).await;
}

/// etcd sends a database instead of the engine's files.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "the gate damages only engine files: make full SHARD=slow"]
async fn received_database_installs_only_if_intact() {
    assert_only_intact_snapshot_installs(Kind::Etcd).await;
}

/// Recreates a crash of member "c" between receiving a snapshot and installing it. `others` is the kind of the senders.
async fn assert_only_intact_snapshot_installs(others: Kind) {
    let folder = tempfile::tempdir().unwrap();
    let members = [("a", others), ("b", others), ("c", Kind::Cairn)]
        .map(|(name, kind)| Member::new(kind, name).with_flags(short_log_flags(kind)));
    let mut servers = Server::start_cluster(folder.path(), &members);

    // Wait until "c" has applied a first write.
    put(servers[0].url(), "first", "1").await;
    let first_revision = status(servers[0].url()).await.header.unwrap().revision;
    let began = Instant::now();
    while status(servers[2].url()).await.header.unwrap().revision < first_revision {
        assert!(began.elapsed() < TIMEOUT, "behind");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }

    // Stop "c", and keep a copy of its data with the old engine.
    servers[2].kill();
    let data = folder.path().join("c");
    let old_data = folder.path().join("old");
    copy(&data, &old_data);
    // Write until both other members have truncated the entries that "c" lacks.
    let lag = Lag::begin(&servers[0]);
    let began = Instant::now();
    let mut round = 0;
    while round < 4 || !lag.needs_snapshot(&servers[..2]) {
        assert!(began.elapsed() < TIMEOUT, "the log is not shortened");
        put(servers[0].url(), "led", "1").await;
        write_workload(servers[0].url(), round).await;
        round += 1;
    }

    // Let "c" catch up by a snapshot, and keep hard links to the snapshot's files.
    let links_folder = folder.path().join("kept");
    let stop = Arc::new(AtomicBool::new(false));
    fs::create_dir(&links_folder).unwrap();
    let linker = spawn_snapshot_linker(
        data.join("member/snap"),
        links_folder.clone(),
        Arc::clone(&stop),
    );
    servers[2].relaunch();
    let began = Instant::now();
    while !servers[2].log().contains("applied snapshot") {
        assert!(began.elapsed() < TIMEOUT, "{}", servers[2].log());
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    servers.iter_mut().for_each(Server::kill);
    stop.store(true, Ordering::Relaxed);
    linker.join().unwrap();
    let snapshot_name = fs::read_dir(&links_folder)
        .unwrap()
        .next()
        .expect("a received snapshot")
        .unwrap()
        .file_name();

    // Recreate a crash just before the installation: the new log, the received snapshot, and the old engine.
    let snapshots = data.join("member/snap");
    fs::create_dir_all(&snapshots).unwrap();
    copy(
        &links_folder.join(&snapshot_name),
        &snapshots.join(&snapshot_name),
    );
    fs::remove_dir_all(data.join("member/engine")).unwrap();
    copy(&old_data.join("member/engine"), &data.join("member/engine"));
    assert_cairn_check(&data, &[], EXIT_INTACT, &[]);
    assert_damaged_copies_are_refused(folder.path(), &data, &snapshot_name).await;

    // The undamaged snapshot is installed at the next start, and "c" reaches the same state as "a".
    servers.iter_mut().for_each(Server::relaunch);
    servers.iter_mut().for_each(Server::wait_ready);
    let install_message = "installing a snapshot that was received";
    assert!(
        servers[2].log().contains(install_message),
        "{}",
        servers[2].log()
    );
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

/// Flips a bit of the received snapshot in copies of `data`. The server and `cairn check` must refuse each copy.
async fn assert_damaged_copies_are_refused(folder: &Path, data: &Path, snapshot_name: &OsStr) {
    let seed = setting("CAIRN_SEED", 1);
    let mut rng = StdRng::seed_from_u64(seed);
    for _ in 0..6 {
        let damaged_copy = folder.join("c-damaged");
        copy(data, &damaged_copy);
        let mut target = damaged_copy.join("member/snap").join(snapshot_name);
        if target.is_dir() {
            let names = files(&target);
            target = target.join(&names[rng.random_range(0..names.len())]);
        }
        let flip_position = flip_random_bit(&target, &mut rng).unwrap();
        let mut server = Server::launch_single(Kind::Cairn, &damaged_copy, folder.join("log"), &[]);
        let began = Instant::now();
        while server.exit_status().is_none() {
            assert!(
                began.elapsed() < TIMEOUT,
                "{seed} {flip_position}: {}",
                server.log()
            );
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        let message = fatal_line(&server);
        let names_snapshot = message.contains(snapshot_name.to_str().unwrap());
        assert!(
            names_snapshot && message.contains(REPLACE_DATA_ADVICE),
            "{seed} {flip_position}: {message}"
        );
        assert_cairn_check(&damaged_copy, &[], EXIT_DAMAGED, &[]);
        fs::remove_dir_all(&damaged_copy).unwrap();
    }
}

/// The content and modification time (seconds, nanoseconds) of each file, to show that a check changed nothing.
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
    let mut server = Server::start(Kind::Cairn, folder.path(), &SHORT_LOG_FLAGS[..1]);
    for round in 0..3 {
        write_workload(server.url(), round).await;
    }
    let data = folder.path().join("data");

    // The directory of a running server cannot be checked.
    let in_use = [
        "could not be checked",
        "end the server that runs on it first",
    ];
    assert_cairn_check(&data, &[], EXIT_CANNOT_CHECK, &in_use);

    let saved = folder.path().join("saved.db");
    let save = ["snapshot", "save", saved.to_str().unwrap()];
    let outcome = Etcdctl::new(&tool("etcdctl"), server.url()).run(&save);
    assert_eq!(outcome.code, 0, "{outcome:?}");
    let state_before = state(server.url()).await.unwrap();
    let revision = status(server.url()).await.header.unwrap().revision;
    server.stop();

    // The stopped member's directory is intact, and the check changes no file.
    let files_before = fingerprint(&data);
    let checked = assert_cairn_check(&data, &["-w", "json"], EXIT_INTACT, &[]);
    assert!(
        fingerprint(&data) == files_before,
        "a check changed something"
    );
    let report: Value = serde_json::from_slice(&checked.stdout).unwrap();
    assert_eq!(report["verdict"], "whole");
    let engine = &report["parts"][1];
    assert_eq!(engine["name"], "engine");
    // The log may be ahead of the engine's last flush.
    let engine_revision = engine["facts"]["revision"].as_i64().unwrap();
    assert!(
        engine_revision > 1 && engine_revision <= revision,
        "{report}"
    );
    assert!(output_text(&run_cairn_check(&data, &[])).contains("log is whole"));

    assert_taken_over_data_matches(folder.path(), &saved, revision).await;
    assert_snapshot_checksum_is_verified(&data, &saved);
    assert_incomplete_copies_are_reported(folder.path(), &data);
    // A missing directory and an unsupported output format are errors of usage.
    assert_cairn_check(&folder.path().join("nothing"), &[], EXIT_CANNOT_CHECK, &[]);
    assert_cairn_check(&data, &["-w", "table"], EXIT_CANNOT_CHECK, &[]);

    // The member's state is unchanged.
    server.restart();
    assert!(state(server.url()).await.unwrap() == state_before);
}

/// Checks a data directory that Cairn took over from `snapshot`. Its whole state is durable, so the check must report
/// the hash, revision and keys that the server served.
async fn assert_taken_over_data_matches(folder: &Path, snapshot: &Path, revision: i64) {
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

    let checked = assert_cairn_check(&restored.join("data"), &["-w", "json"], EXIT_INTACT, &[]);
    let report: Value = serde_json::from_slice(&checked.stdout).unwrap();
    let engine = &report["parts"][1]["facts"];
    let (served_hash, _, _) = served.hash;
    assert_eq!(engine["hash"], served_hash);
    assert_eq!(engine["revision"], revision);
    assert_eq!(engine["keys"], served.keys.len());
}

/// `cairn check` verifies the checksum of a received snapshot that is not installed yet.
fn assert_snapshot_checksum_is_verified(data: &Path, snapshot: &Path) {
    let received = data.join("member/snap/00000000000000ff.snap.db");
    fs::create_dir_all(received.parent().unwrap()).unwrap();
    fs::copy(snapshot, &received).unwrap();
    assert_cairn_check(data, &[], EXIT_INTACT, &["checksum \"fits\""]);

    let length = fs::metadata(&received).unwrap().len();
    // Flip a bit near the start, in the middle, at the end of the database, and in the checksum. Then undo the flip.
    for offset in [9000, length / 2, length - 40, length - 1] {
        println!("flipping a bit at offset {offset}");
        flip_bit(&received, offset, 2);
        assert_cairn_check(
            data,
            &[],
            EXIT_DAMAGED,
            &["received snapshot is DAMAGED", REPLACE_DATA_ADVICE],
        );
        flip_bit(&received, offset, 2);
    }
    fs::remove_file(&received).unwrap();
}

/// Checks copies of `data` in which a part is missing, moved, newer, or of another member.
fn assert_incomplete_copies_are_reported(folder: &Path, data: &Path) {
    let copy_data = |name: &str| {
        let target = folder.join(name);
        copy(data, &target);
        target
    };

    let without_log = copy_data("logless");
    for file in files(&without_log.join("member/wal")) {
        fs::remove_file(without_log.join("member/wal").join(file)).unwrap();
    }
    assert_cairn_check(&without_log, &[], EXIT_CANNOT_CHECK, &[]);

    let without_engine = copy_data("stateless");
    fs::remove_dir_all(without_engine.join("member/engine")).unwrap();
    assert_cairn_check(&without_engine, &[], EXIT_CANNOT_CHECK, &[]);

    // The engine belongs to another member.
    let foreign = copy_data("foreign");
    fs::write(
        foreign.join("member/engine/CAIRN_OWNER"),
        "member 1 of cluster 2\n",
    )
    .unwrap();
    assert_cairn_check(
        &foreign,
        &[],
        EXIT_DAMAGED,
        &["is that of \"member 1 of cluster 2\""],
    );

    // The engine has the format of a future release.
    let newer = copy_data("newer");
    for file in files(&newer.join("member/engine")) {
        if file.ends_with("CAIRN_FORMAT") {
            fs::write(newer.join("member/engine").join(file), "2\n").unwrap();
        }
    }
    assert_cairn_check(&newer, &[], EXIT_CANNOT_CHECK, &["start the newer cairn"]);

    // The log is in a separate directory, which the check finds only with a flag.
    let moved = copy_data("moved");
    let wal_dir = folder.join("elsewhere");
    fs::rename(moved.join("member/wal"), &wal_dir).unwrap();
    assert_cairn_check(&moved, &[], EXIT_CANNOT_CHECK, &[]);
    assert_cairn_check(
        &moved,
        &[&format!("--wal-dir={}", wal_dir.display())],
        EXIT_INTACT,
        &[],
    );

    // The second to last segment is missing.
    let gap = copy_data("gap");
    let mut segments = files(&gap.join("member/wal"));
    segments.retain(|name| name.extension() == Some("wal".as_ref()));
    assert!(segments.len() > 2, "{segments:?}");
    fs::remove_file(gap.join("member/wal").join(&segments[segments.len() - 2])).unwrap();
    assert_cairn_check(&gap, &[], EXIT_DAMAGED, &["has a hole"]);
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
    // The directory cannot be checked while etcd runs.
    assert_cairn_check(&data, &[], EXIT_CANNOT_CHECK, &[]);

    etcd.stop();
    let files_before = fingerprint(&data);
    assert_cairn_check(&data, &[], EXIT_INTACT, &["etcd's database is whole"]);
    assert!(
        fingerprint(&data) == files_before,
        "a check changed something"
    );

    let database = data.join("member/snap/db");
    let intact = fs::read(&database).unwrap();
    // After the two meta pages, flip a flag of each leaf page and flip it back. Damage to a free page goes unnoticed.
    let mut detected = 0;
    for page in 2..intact.len() / PAGE_BYTES {
        let offset = page * PAGE_BYTES + FLAGS_OFFSET;
        if intact[offset] != LEAF_FLAG {
            continue;
        }
        flip_bit(&database, offset as u64, 4);
        detected += usize::from(run_cairn_check(&data, &[]).status.code() == Some(EXIT_DAMAGED));
        flip_bit(&database, offset as u64, 4);
    }
    assert!(detected > 3, "only {detected} pages");

    // A truncated database is reported with its path.
    let file = fs::OpenOptions::new().write(true).open(&database).unwrap();
    file.set_len(5 * PAGE_BYTES as u64).unwrap();
    assert_cairn_check(&data, &[], EXIT_DAMAGED, &["member/snap/db"]);
}
