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
const SETTLE: Duration = Duration::from_secs(2);
const POLL: Duration = Duration::from_millis(20);
/// Small segments: the log is soon truncated, and etcd cannot start on it.
const SHORT: [&str; 2] = [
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

fn wait(what: &str, server: &Server, mut holds: impl FnMut() -> bool) {
    let began = Instant::now();
    while !holds() {
        assert!(began.elapsed() < LIMIT, "{what}:\n{}", server.log());
        std::thread::sleep(POLL);
    }
}

/// Waits until a server has exited, and returns its log. The server must not have served clients.
fn refused(mut server: Server) -> String {
    let began = Instant::now();
    while server.ended().is_none() {
        assert!(began.elapsed() < LIMIT, "it runs on:\n{}", server.log());
        std::thread::sleep(POLL);
    }
    assert!(!server.is_ready(), "it served:\n{}", server.log());
    server.log()
}

fn database(data: &Path) -> PathBuf {
    data.join("member/snap/db")
}

#[test]
fn no_etcd_gets_into_the_directory_of_a_cairn_that_runs() {
    let folder = tempfile::tempdir().unwrap();
    let data = folder.path().join("data");
    // The log is complete, so an etcd could start on it.
    let mut cairn = Server::start(Kind::Cairn, folder.path(), &[]);
    run(&cairn, &["put", "k", "v"]);
    for kind in [Kind::Etcd, Kind::Etcd36] {
        let known = keys(&cairn);
        let log = folder.path().join(format!("{kind:?}.log"));
        let output = refused(Server::launch_single(kind, &data, log, &[]));
        assert!(output.contains("file already locked"), "{output}");
        assert_eq!(keys(&cairn), known);
        // The etcd created its database before it failed.
        assert!(database(&data).exists());
        cairn.kill();
        cairn.restart();
        assert_eq!(keys(&cairn), known);
        assert!(!database(&data).exists());
        run(&cairn, &["put", "k", &format!("{kind:?}")]);
    }
}

#[test]
fn no_cairn_gets_into_the_directory_of_an_etcd_that_runs() {
    let folder = tempfile::tempdir().unwrap();
    let data = folder.path().join("data");
    let mut etcd = Server::start(Kind::Etcd, folder.path(), &[]);
    run(&etcd, &["put", "k", "v"]);
    let known = keys(&etcd);
    let log = || folder.path().join("cairn.log");
    let output = refused(Server::launch_single(Kind::Cairn, &data, log(), &[]));
    assert!(output.contains("another process has it open"), "{output}");
    assert!(output.contains("member/snap/db"), "{output}");
    // The lock on the log is enough.
    let flag = format!("--wal-dir={}", data.join("member/wal").display());
    let other = folder.path().join("other");
    let output = refused(Server::launch_single(Kind::Cairn, &other, log(), &[&flag]));
    assert!(
        output.contains("another process uses this data directory"),
        "{output}"
    );
    assert!(!export(&data, &folder.path().join("out")).status.success());

    run(&etcd, &["put", "k2", "v"]);
    etcd.kill();
    etcd.restart();
    assert!(keys(&etcd).len() > known.len());
}

/// Each failed start of etcd leaves a different kind of database.
#[test]
fn a_cairn_goes_on_after_a_visit_of_etcd_that_failed() {
    let folder = tempfile::tempdir().unwrap();
    let data = folder.path().join("data");
    let mut cairn = Server::start(Kind::Cairn, folder.path(), &SHORT);
    fill(&cairn, 0);
    wait("a short log", &cairn, || {
        !data
            .join("member/wal/0000000000000000-0000000000000000.wal")
            .exists()
    });
    let real = folder.path().join("real");
    fs::create_dir(&real).unwrap();
    let mut etcd = Server::start(Kind::Etcd, &real, &[]);
    run(&etcd, &["put", "k", "v"]);
    etcd.stop();
    let real = database(&real.join("data"));

    type Visit<'a> = &'a dyn Fn();
    let visits: [(&str, Visit<'_>); 5] = [
        ("no entry was applied", &|| {
            let log = folder.path().join("etcd.log");
            refused(Server::launch_single(Kind::Etcd, &data, log, &[]));
        }),
        ("it is empty", &|| fs::write(database(&data), "").unwrap()),
        ("no entry was applied", &|| {
            let log = folder.path().join("etcd36.log");
            refused(Server::launch_single(Kind::Etcd36, &data, log, &[]));
        }),
        // A truncated file.
        ("damaged database of etcd", &|| {
            let bytes = fs::read(&real).unwrap();
            fs::write(database(&data), &bytes[..5000]).unwrap();
        }),
        ("damaged database of etcd", &|| {
            fs::write(database(&data), vec![0; 16 << 10]).unwrap();
        }),
    ];
    for (round, (says, visit)) in visits.into_iter().enumerate() {
        let known = keys(&cairn);
        cairn.stop();
        fs::create_dir_all(data.join("member/snap")).unwrap();
        for unfinished in ["tmp123", "db.tmp.456"] {
            fs::write(data.join("member/snap").join(unfinished), "x").unwrap();
        }
        visit();
        assert!(database(&data).exists(), "{says}: nothing is left");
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
            log.contains(says) && log.contains("member/snap/db"),
            "{says}: {log}"
        );
        assert_eq!(keys(&cairn), known, "{says}");
        let left = fs::read_dir(data.join("member/snap")).unwrap();
        let left = left.map(|entry| entry.unwrap().file_name().into_string().unwrap());
        let left: Vec<String> = left.filter(|name| !name.ends_with("superseded")).collect();
        assert!(left.is_empty(), "{left:?}");
        fill(&cairn, round + 1);
    }
}

/// An etcd that finds no cluster to join leaves a database and no log.
#[test]
fn a_cluster_is_founded_where_an_etcd_did_not_begin() {
    let folder = tempfile::tempdir().unwrap();
    let data = folder.path().join("data");
    let log = folder.path().join("etcd.log");
    let joins = ["--initial-cluster-state=existing"];
    refused(Server::launch_single(Kind::Etcd, &data, log, &joins));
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
    let output = refused(Server::launch_single(Kind::Cairn, &data, log, &[]));
    assert!(output.contains("there is no log in"), "{output}");
}

/// An etcd that is started without `--wal-dir` finds no log and bootstraps a new cluster with the same IDs.
#[test]
fn a_state_of_another_log_is_not_taken_over() {
    let folder = tempfile::tempdir().unwrap();
    let flag = format!("--wal-dir={}", folder.path().join("wal").display());
    let mut cairn = Server::start(Kind::Cairn, folder.path(), &[&flag]);
    run(&cairn, &["put", "k", "cairn"]);
    let known = keys(&cairn);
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
    assert_eq!(keys(&cairn), known);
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
fn only_the_owner_can_access_what_a_server_writes() {
    let folder = tempfile::tempdir().unwrap();
    let data = folder.path().join("data");
    fs::create_dir(&data).unwrap();
    let allow =
        |path: &Path, mode| fs::set_permissions(path, Permissions::from_mode(mode)).unwrap();
    allow(&data, 0o755);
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
        allow(&engine, before);
        assert_eq!(warning(Kind::Cairn, "2"), first_warning);
        let mode = fs::metadata(&engine).unwrap().permissions().mode() & 0o7777;
        assert_eq!(mode, after);
    }
    let copied = folder.path().join("copied");
    copy(&out, &copied);
    fs::remove_dir_all(&data).unwrap();
    fs::rename(&copied, &data).unwrap();
    allow(&data, 0o755);
    assert_eq!(warning(Kind::Etcd, "3"), first_warning);
}

/// Bytes that a process has written to disks.
fn written(server: &Server) -> u64 {
    let io = fs::read_to_string(format!("/proc/{}/io", server.pid())).unwrap();
    let line = io
        .lines()
        .find_map(|line| line.strip_prefix("write_bytes: "));
    line.unwrap().parse().unwrap()
}

#[test]
fn a_start_writes_little() {
    const MAX_BYTES: u64 = 4 << 20;
    let folder = tempfile::tempdir().unwrap();
    let mut cairn = Server::start(Kind::Cairn, folder.path(), &[]);
    for _ in 0..2 {
        run(&cairn, &["put", "k", "v"]);
        std::thread::sleep(SETTLE);
        let bytes = written(&cairn);
        assert!(bytes < MAX_BYTES, "{bytes}");
        cairn.stop();
        cairn.restart();
    }
}
