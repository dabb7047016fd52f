//! A data directory and other processes: two servers at once, leftovers of an etcd that failed on it, permissions, and
//! how much a start writes.

use std::{
    fs::{self, Permissions},
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
    process::Command,
    time::{Duration, Instant},
};

use e2e::{
    Etcdctl, Kind, Server,
    etcdctl::ok,
    process::{copy, export},
    target_folder, tool,
};

/// How long anything may take on a busy machine.
const LIMIT: Duration = Duration::from_secs(60);
/// Time for a server's own work after its start.
const SETTLE_TIME: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Small segments: the log is soon truncated, and etcd cannot start on it.
const SHORT_LOG_FLAGS: [&str; 2] = [
    "--cairn-wal-segment-bytes=65536",
    "--snapshot-catchup-entries=10",
];
const KEYS: usize = 60;

fn run(server: &Server, arguments: &[&str]) -> String {
    ok(Etcdctl::new(&tool("etcdctl"), server.url()).run(arguments))
}

fn fill(server: &Server, round: usize) {
    let etcdctl = Etcdctl::new(&tool("etcdctl"), server.url());
    let value = format!("{round}").repeat(10_000);
    for key in 0..KEYS {
        ok(etcdctl.run_with(&["put", &format!("k{key}")], &value));
    }
}

/// All keys with their values and revisions.
fn keys(server: &Server) -> String {
    run(server, &["get", "", "--prefix", "-w", "fields"])
        .lines()
        .filter(|line| !line.contains("RaftTerm"))
        .collect::<Vec<_>>()
        .join("\n")
}

fn wait(what: &str, server: &Server, mut condition: impl FnMut() -> bool) {
    let began = Instant::now();
    while !condition() {
        assert!(began.elapsed() < LIMIT, "{what}:\n{}", server.log());
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Waits until a server has exited, and returns its log. The server must not have served clients.
fn wait_for_refusal(mut server: Server) -> String {
    let began = Instant::now();
    while server.ended().is_none() {
        assert!(began.elapsed() < LIMIT, "it runs on:\n{}", server.log());
        std::thread::sleep(POLL_INTERVAL);
    }
    assert!(!server.is_ready(), "it served:\n{}", server.log());
    server.log()
}

fn database(data: &Path) -> PathBuf {
    data.join("member/snap/db")
}

#[test]
fn etcd_cannot_open_directory_of_running_cairn() {
    let folder = tempfile::tempdir().unwrap();
    let data = folder.path().join("data");
    // The log is complete, so an etcd could start on it.
    let mut cairn = Server::start(Kind::Cairn, folder.path(), &[]);
    run(&cairn, &["put", "k", "v"]);
    for kind in [Kind::Etcd, Kind::Etcd36] {
        let keys_before = keys(&cairn);
        let log = folder.path().join(format!("{kind:?}.log"));
        let output = wait_for_refusal(Server::launch_single(kind, &data, log, &[]));
        assert!(output.contains("file already locked"), "{output}");
        assert_eq!(keys(&cairn), keys_before);

        // The etcd created its database before it failed.
        assert!(database(&data).exists());
        cairn.kill();
        cairn.restart();
        assert_eq!(keys(&cairn), keys_before);
        assert!(!database(&data).exists());
        run(&cairn, &["put", "k", &format!("{kind:?}")]);
    }
}

#[test]
fn cairn_cannot_open_directory_of_running_etcd() {
    let folder = tempfile::tempdir().unwrap();
    let data = folder.path().join("data");
    let mut etcd = Server::start(Kind::Etcd, folder.path(), &[]);
    run(&etcd, &["put", "k", "v"]);
    let keys_before = keys(&etcd);

    let log = || folder.path().join("cairn.log");
    let output = wait_for_refusal(Server::launch_single(Kind::Cairn, &data, log(), &[]));
    assert!(output.contains("another process has it open"), "{output}");
    assert!(output.contains("member/snap/db"), "{output}");

    // The lock on the log is enough.
    let flag = format!("--wal-dir={}", data.join("member/wal").display());
    let other = folder.path().join("other");
    let output = wait_for_refusal(Server::launch_single(Kind::Cairn, &other, log(), &[&flag]));
    assert!(
        output.contains("another process uses this data directory"),
        "{output}"
    );
    assert!(!export(&data, &folder.path().join("out")).status.success());

    run(&etcd, &["put", "k2", "v"]);
    etcd.kill();
    etcd.restart();
    assert!(keys(&etcd).len() > keys_before.len());
}

/// Each failed start of etcd leaves a different kind of database.
#[test]
fn cairn_restarts_after_failed_etcd_start() {
    let folder = tempfile::tempdir().unwrap();
    let data = folder.path().join("data");
    let mut cairn = Server::start(Kind::Cairn, folder.path(), &SHORT_LOG_FLAGS);
    fill(&cairn, 0);
    wait("a short log", &cairn, || {
        !data
            .join("member/wal/0000000000000000-0000000000000000.wal")
            .exists()
    });

    let etcd_folder = folder.path().join("real");
    fs::create_dir(&etcd_folder).unwrap();
    let mut etcd = Server::start(Kind::Etcd, &etcd_folder, &[]);
    run(&etcd, &["put", "k", "v"]);
    etcd.stop();
    let etcd_database = database(&etcd_folder.join("data"));

    type LeaveDatabase<'a> = &'a dyn Fn();
    let failed_starts: [(&str, LeaveDatabase<'_>); 5] = [
        ("no entry was applied", &|| {
            let log = folder.path().join("etcd.log");
            wait_for_refusal(Server::launch_single(Kind::Etcd, &data, log, &[]));
        }),
        ("it is empty", &|| fs::write(database(&data), "").unwrap()),
        ("no entry was applied", &|| {
            let log = folder.path().join("etcd36.log");
            wait_for_refusal(Server::launch_single(Kind::Etcd36, &data, log, &[]));
        }),
        // A truncated file.
        ("damaged database of etcd", &|| {
            let bytes = fs::read(&etcd_database).unwrap();
            fs::write(database(&data), &bytes[..5000]).unwrap();
        }),
        ("damaged database of etcd", &|| {
            fs::write(database(&data), vec![0; 16 << 10]).unwrap();
        }),
    ];

    for (round, (message, leave_database)) in failed_starts.into_iter().enumerate() {
        let keys_before = keys(&cairn);
        cairn.stop();

        fs::create_dir_all(data.join("member/snap")).unwrap();
        for unfinished in ["tmp123", "db.tmp.456"] {
            fs::write(data.join("member/snap").join(unfinished), "x").unwrap();
        }
        leave_database();
        assert!(database(&data).exists(), "{message}: nothing is left");
        let check = Command::new(target_folder().join("cairn"))
            .arg("check")
            .arg(format!("--data-dir={}", data.display()))
            .output()
            .unwrap();
        let checked = String::from_utf8_lossy(&check.stdout);
        assert!(check.status.success(), "{checked}");
        assert!(checked.contains("no start needs"), "{checked}");

        cairn.restart();
        let log = cairn.log();
        assert!(
            log.contains(message) && log.contains("member/snap/db"),
            "{message}: {log}"
        );
        assert_eq!(keys(&cairn), keys_before, "{message}");

        let leftovers: Vec<String> = fs::read_dir(data.join("member/snap"))
            .unwrap()
            .map(|entry| entry.unwrap().file_name().into_string().unwrap())
            .filter(|name| !name.ends_with("superseded"))
            .collect();
        assert!(leftovers.is_empty(), "{leftovers:?}");
        fill(&cairn, round + 1);
    }
}

/// An etcd that finds no cluster to join leaves a database and no log.
#[test]
fn bootstrap_succeeds_after_failed_etcd_join() {
    let folder = tempfile::tempdir().unwrap();
    let data = folder.path().join("data");
    let log = folder.path().join("etcd.log");
    let join_flags = ["--initial-cluster-state=existing"];
    wait_for_refusal(Server::launch_single(Kind::Etcd, &data, log, &join_flags));
    assert!(database(&data).exists());
    let cairn = Server::start(Kind::Cairn, folder.path(), &[]);
    run(&cairn, &["put", "k", "v"]);

    // A database with a state is refused: its log may be in another folder.
    let other = folder.path().join("other");
    fs::create_dir(&other).unwrap();
    let mut etcd = Server::start(Kind::Etcd, &other, &[]);
    run(&etcd, &["put", "k", "v"]);
    etcd.stop();
    let data = other.join("data");
    fs::rename(data.join("member/wal"), other.join("wal")).unwrap();
    let log = folder.path().join("refused.log");
    let output = wait_for_refusal(Server::launch_single(Kind::Cairn, &data, log, &[]));
    assert!(output.contains("there is no log in"), "{output}");
}

/// An etcd that is started without `--wal-dir` finds no log and bootstraps a new cluster with the same IDs.
#[test]
fn database_of_another_log_is_ignored() {
    let folder = tempfile::tempdir().unwrap();
    let flag = format!("--wal-dir={}", folder.path().join("wal").display());
    let mut cairn = Server::start(Kind::Cairn, folder.path(), &[&flag]);
    run(&cairn, &["put", "k", "cairn"]);
    let keys_before = keys(&cairn);
    cairn.stop();

    let mut etcd = Server::start(Kind::Etcd, folder.path(), &[]);
    fill(&etcd, 1);
    etcd.stop();

    cairn.restart();
    assert!(
        cairn.log().contains("belongs to another log"),
        "{}",
        cairn.log()
    );
    assert_eq!(keys(&cairn), keys_before);
    run(&cairn, &["put", "k", "later"]);
    cairn.kill();
    cairn.restart();
    assert_eq!(run(&cairn, &["get", "k", "--print-value-only"]), "later\n");
}

/// All files and folders below a folder, with their modes.
fn modes(folder: &Path) -> Vec<(PathBuf, u32)> {
    let mut found = Vec::new();
    for entry in fs::read_dir(folder).unwrap() {
        let path = entry.unwrap().path();
        // The engine removes files meanwhile.
        let Ok(metadata) = fs::metadata(&path) else {
            continue;
        };
        if metadata.is_dir() {
            found.extend(modes(&path));
        }
        found.push((path, metadata.permissions().mode() & 0o7777));
    }
    found
}

#[test]
fn written_files_are_private_to_owner() {
    let folder = tempfile::tempdir().unwrap();
    let data = folder.path().join("data");
    fs::create_dir(&data).unwrap();
    let set_mode =
        |path: &Path, mode| fs::set_permissions(path, Permissions::from_mode(mode)).unwrap();
    set_mode(&data, 0o755);

    let warning = |kind, log: &str| {
        let log = folder.path().join(log);
        let mut server = Server::launch_single(kind, &data, log, &[]);
        server.wait_ready();
        let log = server.log();
        let line = log
            .lines()
            .find(|line| line.contains("check file permission"));
        let line: serde_json::Value = serde_json::from_str(line.unwrap()).unwrap();
        server.stop();
        (line["level"].clone(), line["error"].clone())
    };

    let first_warning = warning(Kind::Cairn, "1");
    for (path, mode) in modes(&data) {
        assert_eq!(mode & 0o077, 0, "{}: {mode:o}", path.display());
    }
    let out = folder.path().join("out");
    assert!(export(&data, &out).status.success());
    for (path, mode) in modes(&out) {
        assert_eq!(mode & 0o077, 0, "{}: {mode:o}", path.display());
    }

    // The modes of earlier versions, and of Kubernetes for a pod's `fsGroup`.
    let engine = data.join("member/engine");
    for (before, after) in [(0o755, 0o700), (0o2775, 0o2770)] {
        set_mode(&engine, before);
        assert_eq!(warning(Kind::Cairn, "2"), first_warning);
        let mode = fs::metadata(&engine).unwrap().permissions().mode() & 0o7777;
        assert_eq!(mode, after);
    }

    let copied = folder.path().join("copied");
    copy(&out, &copied);
    fs::remove_dir_all(&data).unwrap();
    fs::rename(&copied, &data).unwrap();
    set_mode(&data, 0o755);
    assert_eq!(warning(Kind::Etcd, "3"), first_warning);
}

/// Bytes that a process has written to disks.
fn written_bytes(server: &Server) -> u64 {
    let io = fs::read_to_string(format!("/proc/{}/io", server.pid())).unwrap();
    let line = io
        .lines()
        .find_map(|line| line.strip_prefix("write_bytes: "));
    line.unwrap().parse().unwrap()
}

#[test]
fn start_writes_few_bytes() {
    const MAX_BYTES: u64 = 4 << 20;
    let folder = tempfile::tempdir().unwrap();
    let mut cairn = Server::start(Kind::Cairn, folder.path(), &[]);
    for _ in 0..2 {
        run(&cairn, &["put", "k", "v"]);
        std::thread::sleep(SETTLE_TIME);
        let bytes = written_bytes(&cairn);
        assert!(bytes < MAX_BYTES, "{bytes}");
        cairn.stop();
        cairn.restart();
    }
}
