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
    etcdctl::assert_success,
    process::{copy, export},
    target_folder, tool,
};

/// How long anything may take on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(60);
/// How long a test lets a server do its background work after a start.
const SETTLE_TIME: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// With these flags the log is truncated early, so that etcd cannot start from it.
const SHORT_LOG_FLAGS: [&str; 2] = [
    "--cairn-wal-segment-bytes=65536",
    "--snapshot-catchup-entries=10",
];
const KEYS: usize = 60;

/// Runs an etcdctl command that must succeed.
fn etcdctl_output(server: &Server, arguments: &[&str]) -> String {
    assert_success(Etcdctl::new(&tool("etcdctl"), server.url()).run(arguments))
}

/// Overwrites `KEYS` keys with values of 10 kB.
fn overwrite_keys(server: &Server, round: usize) {
    let etcdctl = Etcdctl::new(&tool("etcdctl"), server.url());
    let value = format!("{round}").repeat(10_000);
    for key in 0..KEYS {
        assert_success(etcdctl.run_with_input(&["put", &format!("k{key}")], &value));
    }
}

/// All keys with their values and revisions, as text. The Raft term is left out, because a restart changes it.
fn dump_keys(server: &Server) -> String {
    etcdctl_output(server, &["get", "", "--prefix", "-w", "fields"])
        .lines()
        .filter(|line| !line.contains("RaftTerm"))
        .collect::<Vec<_>>()
        .join("\n")
}

fn wait_until(what: &str, server: &Server, mut condition: impl FnMut() -> bool) {
    let began = Instant::now();
    while !condition() {
        assert!(began.elapsed() < TIMEOUT, "{what}:\n{}", server.log());
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Waits until a server has exited, and returns its log. The server must not have served clients.
fn wait_for_refusal(mut server: Server) -> String {
    let began = Instant::now();
    while server.exit_status().is_none() {
        assert!(began.elapsed() < TIMEOUT, "it runs on:\n{}", server.log());
        std::thread::sleep(POLL_INTERVAL);
    }
    assert!(!server.is_ready(), "it served:\n{}", server.log());
    server.log()
}

/// The path of etcd's bbolt file in a data directory.
fn database_path(data: &Path) -> PathBuf {
    data.join("member/snap/db")
}

/// Whether the process has opened this file.
fn has_open(server: &Server, file: &Path) -> bool {
    let descriptors = fs::read_dir(format!("/proc/{}/fd", server.pid())).unwrap();
    let mut targets = descriptors.flat_map(|descriptor| fs::read_link(descriptor?.path()));
    targets.any(|target| target == file)
}

#[test]
fn etcd_cannot_open_directory_of_running_cairn() {
    let folder = tempfile::tempdir().unwrap();
    let data = folder.path().canonicalize().unwrap().join("data");
    let wal_flag = format!("--wal-dir={}", folder.path().join("wal").display());
    // Cairn's WAL is still complete, so etcd could start from it. Only the locks prevent that.
    let mut cairn = Server::start(Kind::Cairn, folder.path(), &[&wal_flag]);
    etcdctl_output(&cairn, &["put", "k", "v"]);
    let keys_before = dump_keys(&cairn);
    for kind in [Kind::Etcd, Kind::Etcd36] {
        let log = || folder.path().join(format!("{kind:?}.log"));
        let other = data.with_file_name(format!("{kind:?}"));
        let output = wait_for_refusal(Server::launch_single(kind, &other, log(), &[&wal_flag]));
        assert!(output.contains("file already locked"), "{output}");

        // Without the WAL, etcd would create a cluster of its own. It waits for the lock on its database instead.
        let etcd = Server::launch_single(kind, &data, log(), &[]);
        let database = database_path(&data);
        wait_until("an open database", &etcd, || has_open(&etcd, &database));
        assert!(fs::File::open(&database).unwrap().try_lock().is_err());
        assert_eq!(dump_keys(&cairn), keys_before);
        assert_eq!(fs::metadata(&database).unwrap().len(), 0);
        drop(etcd);

        // The empty file is no leftover of an etcd.
        cairn.kill();
        cairn.restart();
        assert_eq!(dump_keys(&cairn), keys_before);
        assert!(!database.with_extension("superseded").exists());
    }
}

#[test]
fn cairn_cannot_open_directory_of_running_etcd() {
    let folder = tempfile::tempdir().unwrap();
    let data = folder.path().join("data");
    let mut etcd = Server::start(Kind::Etcd, folder.path(), &[]);
    etcdctl_output(&etcd, &["put", "k", "v"]);
    let keys_before = dump_keys(&etcd);

    let log = || folder.path().join("cairn.log");
    let output = wait_for_refusal(Server::launch_single(Kind::Cairn, &data, log(), &[]));
    assert!(output.contains("another process has it open"), "{output}");
    assert!(output.contains("member/snap/db"), "{output}");

    // Cairn also refuses another data directory that uses etcd's locked WAL directory.
    let wal_flag = format!("--wal-dir={}", data.join("member/wal").display());
    let other = folder.path().join("other");
    let output = wait_for_refusal(Server::launch_single(
        Kind::Cairn,
        &other,
        log(),
        &[&wal_flag],
    ));
    assert!(
        output.contains("another process uses this data directory"),
        "{output}"
    );
    // An export of the locked directory is refused too.
    assert!(!export(&data, &folder.path().join("out")).status.success());

    // etcd is unaffected.
    etcdctl_output(&etcd, &["put", "k2", "v"]);
    etcd.kill();
    etcd.restart();
    assert!(dump_keys(&etcd).len() > keys_before.len());
}

/// Each failed start of etcd leaves a different kind of database. Cairn must report it, clear it away and keep its
/// data.
#[test]
fn cairn_restarts_after_failed_etcd_start() {
    let folder = tempfile::tempdir().unwrap();
    let data = folder.path().join("data");
    let mut cairn = Server::start(Kind::Cairn, folder.path(), &SHORT_LOG_FLAGS);
    overwrite_keys(&cairn, 0);
    wait_until("a short log", &cairn, || {
        !data
            .join("member/wal/0000000000000000-0000000000000000.wal")
            .exists()
    });

    // A real etcd database, from which one case below makes a truncated file.
    let etcd_folder = folder.path().join("real");
    fs::create_dir(&etcd_folder).unwrap();
    let mut etcd = Server::start(Kind::Etcd, &etcd_folder, &[]);
    etcdctl_output(&etcd, &["put", "k", "v"]);
    etcd.stop();
    let etcd_database = database_path(&etcd_folder.join("data"));

    type CreateLeftover<'a> = &'a dyn Fn();
    let failed_starts: [(&str, CreateLeftover<'_>); 4] = [
        // (expected log message, function that creates the leftover database)
        ("no entry was applied", &|| {
            let log = folder.path().join("etcd.log");
            wait_for_refusal(Server::launch_single(Kind::Etcd, &data, log, &[]));
        }),
        ("no entry was applied", &|| {
            let log = folder.path().join("etcd36.log");
            wait_for_refusal(Server::launch_single(Kind::Etcd36, &data, log, &[]));
        }),
        // A truncated file.
        ("damaged database of etcd", &|| {
            let bytes = fs::read(&etcd_database).unwrap();
            fs::write(database_path(&data), &bytes[..5000]).unwrap();
        }),
        // A file of zeros.
        ("damaged database of etcd", &|| {
            fs::write(database_path(&data), vec![0; 16 << 10]).unwrap();
        }),
    ];

    for (round, (expected_message, create_leftover)) in failed_starts.into_iter().enumerate() {
        let keys_before = dump_keys(&cairn);
        cairn.stop();

        // Create the database and temporary files that etcd leaves behind. `cairn check` must report them as harmless.
        fs::create_dir_all(data.join("member/snap")).unwrap();
        for unfinished in ["tmp123", "db.tmp.456"] {
            fs::write(data.join("member/snap").join(unfinished), "x").unwrap();
        }
        create_leftover();
        assert!(
            database_path(&data).exists(),
            "{expected_message}: nothing is left"
        );
        let check = Command::new(target_folder().join("cairn"))
            .arg("check")
            .arg(format!("--data-dir={}", data.display()))
            .output()
            .unwrap();
        let checked = String::from_utf8_lossy(&check.stdout);
        assert!(check.status.success(), "{checked}");
        assert!(checked.contains("no start needs"), "{checked}");

        // Cairn starts with its own data. It has deleted each leftover, or renamed it to "….superseded".
        cairn.restart();
        let log = cairn.log();
        assert!(
            log.contains(expected_message) && log.contains("member/snap/db"),
            "{expected_message}: {log}"
        );
        assert_eq!(dump_keys(&cairn), keys_before, "{expected_message}");

        let leftovers: Vec<String> = fs::read_dir(data.join("member/snap"))
            .unwrap()
            .map(|entry| entry.unwrap().file_name().into_string().unwrap())
            .filter(|name| !name.ends_with("superseded"))
            .collect();
        assert!(leftovers.is_empty(), "{leftovers:?}");
        overwrite_keys(&cairn, round + 1);
    }
}

/// An etcd that finds no cluster to join leaves a database and no WAL. Cairn must bootstrap over it.
#[test]
fn bootstrap_succeeds_after_failed_etcd_join() {
    let folder = tempfile::tempdir().unwrap();
    let data = folder.path().join("data");
    let log = folder.path().join("etcd.log");
    let join_flags = ["--initial-cluster-state=existing"];
    wait_for_refusal(Server::launch_single(Kind::Etcd, &data, log, &join_flags));
    assert!(database_path(&data).exists());
    let cairn = Server::start(Kind::Cairn, folder.path(), &[]);
    etcdctl_output(&cairn, &["put", "k", "v"]);

    // A database with data but without a log is refused, because its log may be in another folder.
    let other = folder.path().join("other");
    fs::create_dir(&other).unwrap();
    let mut etcd = Server::start(Kind::Etcd, &other, &[]);
    etcdctl_output(&etcd, &["put", "k", "v"]);
    etcd.stop();
    let data = other.join("data");
    fs::rename(data.join("member/wal"), other.join("wal")).unwrap();
    let log = folder.path().join("refused.log");
    let output = wait_for_refusal(Server::launch_single(Kind::Cairn, &data, log, &[]));
    assert!(output.contains("there is no log in"), "{output}");
}

/// An etcd on Cairn's data directory does not find the separate WAL, and bootstraps a new cluster with the same IDs.
#[test]
fn database_of_another_log_is_ignored() {
    let folder = tempfile::tempdir().unwrap();
    let flag = format!("--wal-dir={}", folder.path().join("wal").display());
    let mut cairn = Server::start(Kind::Cairn, folder.path(), &[&flag]);
    etcdctl_output(&cairn, &["put", "k", "cairn"]);
    let keys_before = dump_keys(&cairn);
    cairn.stop();

    let mut etcd = Server::start(Kind::Etcd, folder.path(), &[]);
    overwrite_keys(&etcd, 1);
    etcd.stop();

    // Cairn ignores that cluster's database, and keeps its own data.
    cairn.restart();
    assert!(
        cairn.log().contains("belongs to another log"),
        "{}",
        cairn.log()
    );
    assert_eq!(dump_keys(&cairn), keys_before);
    etcdctl_output(&cairn, &["put", "k", "later"]);
    cairn.kill();
    cairn.restart();
    assert_eq!(
        etcdctl_output(&cairn, &["get", "k", "--print-value-only"]),
        "later\n"
    );
}

/// All files and folders below a folder, with their modes.
fn modes(folder: &Path) -> Vec<(PathBuf, u32)> {
    let mut found = Vec::new();
    for entry in fs::read_dir(folder).unwrap() {
        let path = entry.unwrap().path();
        // The engine may have removed the file meanwhile.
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

    // Starts and stops a server. Returns the level and text of its warning about the directory's mode.
    let start_and_read_warning = |kind, log_name: &str| {
        let log_path = folder.path().join(log_name);
        let mut server = Server::launch_single(kind, &data, log_path, &[]);
        server.wait_ready();
        let log = server.log();
        let line = log
            .lines()
            .find(|line| line.contains("check file permission"));
        let line: serde_json::Value = serde_json::from_str(line.unwrap()).unwrap();
        server.stop();
        (line["level"].clone(), line["error"].clone())
    };

    let first_warning = start_and_read_warning(Kind::Cairn, "1");
    // Neither the group nor others have any permission on what the server or an export writes.
    for (path, mode) in modes(&data) {
        assert_eq!(mode & 0o077, 0, "{}: {mode:o}", path.display());
    }
    let export_dir = folder.path().join("out");
    assert!(export(&data, &export_dir).status.success());
    for (path, mode) in modes(&export_dir) {
        assert_eq!(mode & 0o077, 0, "{}: {mode:o}", path.display());
    }

    // A start revokes the access of others. Earlier versions created the mode 0o755. Kubernetes sets 0o2775 for a
    // pod's `fsGroup`, and then the group keeps its access.
    let engine = data.join("member/engine");
    for (initial_mode, expected_mode) in [(0o755, 0o700), (0o2775, 0o2770)] {
        set_mode(&engine, initial_mode);
        assert_eq!(start_and_read_warning(Kind::Cairn, "2"), first_warning);
        let mode = fs::metadata(&engine).unwrap().permissions().mode() & 0o7777;
        assert_eq!(mode, expected_mode);
    }

    // etcd gives the same warning for a directory with the same path and mode.
    let copied = folder.path().join("copied");
    copy(&export_dir, &copied);
    fs::remove_dir_all(&data).unwrap();
    fs::rename(&copied, &data).unwrap();
    set_mode(&data, 0o755);
    assert_eq!(start_and_read_warning(Kind::Etcd, "3"), first_warning);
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
    // Measure the first start, and a restart.
    for _ in 0..2 {
        etcdctl_output(&cairn, &["put", "k", "v"]);
        std::thread::sleep(SETTLE_TIME);
        let bytes = written_bytes(&cairn);
        assert!(bytes < MAX_BYTES, "{bytes}");
        cairn.stop();
        cairn.restart();
    }
}
