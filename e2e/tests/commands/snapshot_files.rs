//! `cairn snapshot`, compared with etcdctl and etcdutl: the same messages and exit codes, and data directories that
//! either server starts on.

use std::{
    fs,
    path::Path,
    process::{Command, Stdio},
    thread::sleep,
    time::{Duration, Instant},
};

use e2e::{
    Etcdctl, Kind, Member, Server, etcdctl::assert_success, pages, process::signal,
    programs_folder, tool,
};

use crate::{
    cluster::takeover::wait_for_failure,
    durability::snapshots::{path_str, revision, state, write_workload},
};

/// Restores `s.db` of the parent folder as the member that [`Server::start`] runs.
const RESTORE_ARGUMENTS: [&str; 6] = [
    "restore",
    "../s.db",
    "--data-dir=data",
    "--name=m",
    "--initial-cluster=m=http://127.0.0.1:2",
    "--initial-advertise-peer-urls=http://127.0.0.1:2",
];

/// How long anything may take on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(60);
/// The length of the checksum at the end of a snapshot file.
const SHA256_BYTES: usize = 32;
/// The exit code with which etcdctl reports a failed save.
const EXIT_SAVE_FAILED: i32 = 5;
/// The exit code after SIGINT: 128 plus the signal's number.
const EXIT_SIGINT: i32 = 130;

/// The exit code and output of a command.
#[derive(Debug, PartialEq)]
struct CommandResult {
    code: Option<i32>,
    output: String,
    errors: String,
}

/// Runs the `snapshot` sub-command of `program` in a folder. `program` is "cairn", "etcdctl" or "etcdutl".
fn run_snapshot_command(
    program: &str,
    folder: &Path,
    arguments: &[&str],
    env: &[(&str, &str)],
) -> CommandResult {
    let binary = match program {
        "cairn" => programs_folder().join("cairn"),
        name => tool(name),
    };
    let output = Command::new(binary)
        .arg("snapshot")
        .args(arguments)
        .current_dir(folder)
        .env_clear()
        .envs(env.iter().copied())
        .stdin(Stdio::null())
        .output()
        .unwrap();

    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    // etcd's tools also write log lines to standard error, as JSON or starting with the year. They are not compared.
    let is_log = |line: &&str| line.starts_with('{') || line.starts_with("20");
    let stderr = text(&output.stderr);
    let errors: Vec<&str> = stderr.lines().filter(|line| !is_log(line)).collect();
    CommandResult {
        code: output.status.code(),
        output: text(&output.stdout),
        errors: errors.join("\n"),
    }
}

fn cairn_snapshot(folder: &Path, arguments: &[&str]) -> CommandResult {
    run_snapshot_command("cairn", folder, arguments, &[])
}

/// The output of a command that must succeed.
fn stdout_of_success(result: CommandResult) -> String {
    assert_eq!(result.code, Some(0), "{result:?}");
    result.output
}

fn etcdctl(server: &Server) -> Etcdctl {
    Etcdctl::new(&tool("etcdctl"), server.url())
}

/// Starts a server, writes a mixed workload, and saves its snapshot as `s.db` in `folder`.
fn start_and_save(kind: Kind, folder: &Path) -> Server {
    let server = Server::start(kind, folder, &[]);
    write_workload(&server, 1);
    write_workload(&server, 2);
    let env = [("ETCDCTL_ENDPOINTS", server.url())];
    stdout_of_success(run_snapshot_command(
        "cairn",
        folder,
        &["save", "s.db"],
        &env,
    ));
    server
}

#[test]
fn save_and_status_match_etcd_tools() {
    for kind in [Kind::Etcd, Kind::Cairn] {
        let folder = tempfile::tempdir().unwrap();
        let folder = folder.path();
        let server = start_and_save(kind, folder);
        let env = [("ETCDCTL_ENDPOINTS", server.url())];
        let from_etcd = run_snapshot_command("etcdctl", folder, &["save", "s.db"], &env);
        assert_eq!(
            run_snapshot_command("cairn", folder, &["save", "s.db"], &env),
            from_etcd
        );
        assert!(!folder.join("s.db.part").exists());

        stdout_of_success(cairn_snapshot(folder, &["verify", "s.db"]));
        for format in ["simple", "table", "json", "fields", "protobuf", "yaml"] {
            let status = ["status", "s.db", "-w", format];
            let from_etcd = run_snapshot_command("etcdutl", folder, &status, &[]);
            assert_eq!(cairn_snapshot(folder, &status), from_etcd, "{kind:?}");
        }

        // A snapshot without its checksum is what a plain copy of the database file looks like.
        let bytes = fs::read(folder.join("s.db")).unwrap();
        fs::write(folder.join("copy.db"), &bytes[..bytes.len() - SHA256_BYTES]).unwrap();
        let status = ["status", "copy.db"];
        assert_eq!(
            cairn_snapshot(folder, &status),
            run_snapshot_command("etcdutl", folder, &status, &[])
        );
        let checked = stdout_of_success(cairn_snapshot(folder, &["verify", "copy.db"]));
        assert!(checked.contains("no SHA-256"), "{checked}");
    }
}

/// Uses command lines from Kubernetes' guide and from backup jobs. Each also runs with etcd's tool, to show it is
/// valid.
#[test]
fn command_lines_of_etcd_tools_work_unchanged() {
    let folder = tempfile::tempdir().unwrap();
    let folder = folder.path();
    // The member counts usage only if it has a limits file, and `cairn usage` runs below.
    let limits_file = folder.join("limits.yaml");
    fs::write(&limits_file, "").unwrap();
    let limits_flag = format!("--cairn-limits-file={}", limits_file.display());
    let server = Server::start(Kind::Cairn, folder, &["--bcrypt-cost=4", &limits_flag]);
    for line in [
        "user add root:secret",
        "user grant-role root root",
        "user add system:backup --new-user-password=word",
        "user grant-role system:backup root",
        "auth enable",
    ] {
        assert_success(etcdctl(&server).run(&line.split(' ').collect::<Vec<_>>()));
    }

    let run = |program: &Path, line: &str| {
        let line = line.replace("URL", server.url());
        let mut command = Command::new(program);
        command.args(line.split(' ')).current_dir(folder);
        command.env_clear().stdin(Stdio::null()).output().unwrap()
    };
    // Get root's token from the REST gateway.
    let curl_line =
        r#"-s --noproxy * URL/v3/auth/authenticate -d {"name":"root","password":"secret"}"#;
    let login: serde_json::Value =
        serde_json::from_slice(&run(Path::new("curl"), curl_line).stdout).unwrap();
    let token_flag = format!("--auth-jwt-token={}", login["token"].as_str().unwrap());

    let cairn = programs_folder().join("cairn");
    // Each line runs with etcd's tool and with Cairn. `run` replaces "URL" with the server's URL.
    for (etcd_tool, line, succeeds) in [
        // (etcd's tool, arguments, whether the command succeeds)
        (
            "etcdctl",
            "--endpoints URL/ --user=system:backup --password word snapshot save s.db",
            true,
        ),
        (
            "etcdctl",
            &format!("snapshot --endpoints=URL {token_flag} save s.db"),
            true,
        ),
        (
            "etcdctl",
            "snapshot save s.db --endpoints=URL --auth-jwt-token=wrong",
            false,
        ),
        (
            "etcdctl",
            "--debug -w json --hex --keepalive-time=1s --keepalive-timeout=9s --max-recv-bytes=100000000 \
             --max-request-bytes=1000 --insecure-discovery --insecure-transport=false snapshot save s.db \
             --endpoints=URL --user=root:secret",
            true,
        ),
        (
            "etcdutl",
            "--write-out=table --timeout 5s snapshot status s.db",
            true,
        ),
        ("etcdutl", "--data-dir restored snapshot restore s.db", true),
    ] {
        for program in [&tool(etcd_tool), &cairn] {
            let _ = fs::remove_dir_all(folder.join("restored"));
            let output = run(program, line);
            assert_eq!(
                output.status.success(),
                succeeds,
                "{program:?} {line}: {output:?}"
            );
        }
    }

    assert!(folder.join("restored/member/engine").exists());
    // Cairn's own commands accept the same global flags.
    for command in ["usage", "backup now --archive=archive"] {
        let output = run(&cairn, &format!("--endpoints=URL {token_flag} {command}"));
        assert!(output.status.success(), "{command}: {output:?}");
    }
}

/// With values of half a bbolt page, Cairn writes leaves that span many pages. etcd never writes those, but must read
/// them.
#[test]
fn snapshot_is_dense_and_etcd_can_compact_it() {
    let folder = tempfile::tempdir().unwrap();
    let folder = folder.path();
    // Writes 120 values of about half a page in round 0, and a tenth fewer in each later round. The empty lines
    // around the puts end the transaction's other two sections.
    let overwrite = |server: &Server, round: usize| {
        let put = |key| format!("put key{key} {}\n", "v".repeat(2040 + round));
        let puts: String = (0..120).filter(|key| key % 10 >= round).map(put).collect();
        let txn = ["txn", "--interactive=false"];
        assert_success(etcdctl(server).run_with_input(&txn, &format!("\n{puts}\n\n")));
    };

    // The snapshot is less than 10 % larger than the data in use.
    let server = Server::start(Kind::Cairn, folder, &[]);
    (0..8).for_each(|round| overwrite(&server, round));
    let env = [("ETCDCTL_ENDPOINTS", server.url())];
    stdout_of_success(run_snapshot_command(
        "etcdctl",
        folder,
        &["save", "s.db"],
        &env,
    ));
    let in_use = etcdctl(&server).status(&[])["dbSizeInUse"]
        .as_u64()
        .unwrap();
    let length = fs::metadata(folder.join("s.db")).unwrap().len();
    assert!(length < in_use + in_use / 10, "{length} for {in_use}");

    // etcd starts on the snapshot. After the same writes and compaction, both servers have the same hash.
    let restore_folder = folder.join("restored");
    fs::create_dir(&restore_folder).unwrap();
    stdout_of_success(run_snapshot_command(
        "etcdutl",
        &restore_folder,
        &RESTORE_ARGUMENTS,
        &[],
    ));
    let restored = Server::start(Kind::Etcd, &restore_folder, &[]);
    let [from_cairn, from_etcd] = [&server, &restored].map(|server| {
        overwrite(server, 8);
        assert_success(etcdctl(server).run(&["compact", "--physical", "7"]));
        overwrite(server, 9);
        let hash = assert_success(etcdctl(server).run(&["endpoint", "hashkv"]));
        hash.replace(server.url(), "")
    });
    assert_eq!(from_cairn, from_etcd);
    // etcd's database must still be valid: `etcdutl snapshot status` checks all its pages.
    let env = [("ETCDCTL_ENDPOINTS", restored.url())];
    stdout_of_success(run_snapshot_command(
        "etcdctl",
        &restore_folder,
        &["save", "s.db"],
        &env,
    ));
    stdout_of_success(run_snapshot_command(
        "etcdutl",
        &restore_folder,
        &["status", "s.db"],
        &[],
    ));
}

#[test]
fn errors_match_etcd_tools_and_change_nothing() {
    let folder = tempfile::tempdir().unwrap();
    let folder = folder.path();
    drop(start_and_save(Kind::Etcd, folder));

    // Derive invalid files from a good snapshot: one without a checksum, one with a flipped bit, and so on.
    let bytes = fs::read(folder.join("s.db")).unwrap();
    let write_file = |name: &str, bytes: &[u8]| fs::write(folder.join(name), bytes).unwrap();
    write_file("copy.db", &bytes[..bytes.len() - SHA256_BYTES]);
    let mut changed = bytes.clone();
    let middle = changed.len() / 2;
    changed[middle] ^= 1;
    write_file("changed.db", &changed);

    // The header of a gzip file.
    write_file("zipped.db", b"\x1f\x8b\x08\0\0\0\0\0\0\0\0\0");
    // The first half of the file, cut at a page boundary.
    write_file("cut.db", &bytes[..bytes.len() / 2 / 4096 * 4096]);
    write_file("empty.db", b"");

    let list_folder = || {
        let mut names: Vec<_> = fs::read_dir(folder)
            .unwrap()
            .map(|entry| entry.unwrap().file_name())
            .collect();
        names.sort();
        names
    };
    let files_before = list_folder();

    // Each of Cairn's errors must begin with etcdutl's message, and may add advice.
    let peer_url = "http://127.0.0.1:5";
    let cluster = format!("--initial-cluster=default={peer_url}");
    let duplicate_url_flag =
        "--initial-cluster=default=http://localhost:2380,b=http://localhost:2380";
    for arguments in [
        &["status"][..],
        &["status", "s.db", "s.db"],
        &["status", "s.db", "--nonsense"],
        &["status", "s.db", "-w"],
        &["restore"],
        &["restore", "s.db", "--bump-revision=x"],
        &["restore", "s.db", "--bump-revision=5"],
        &["restore", "s.db", "--mark-compacted"],
        &["restore", "s.db", "--name=other"],
        &["restore", "s.db", &cluster],
        &["restore", "s.db", duplicate_url_flag],
        &["restore", "s.db", "--data-dir=data"],
        &["restore", "copy.db", "--data-dir=new"],
        &["restore", "changed.db", "--data-dir=new"],
    ] {
        let from_cairn = cairn_snapshot(folder, arguments);
        let from_etcd = run_snapshot_command("etcdutl", folder, arguments, &[]);
        // etcd's tool leaves a partial directory.
        let _ = fs::remove_dir_all(folder.join("new"));
        assert_eq!(
            from_cairn.code, from_etcd.code,
            "{arguments:?}: {from_cairn:?} {from_etcd:?}"
        );
        // Cairn adds the file's name, and words the details in parentheses differently.
        let etcd_message = from_etcd.errors.lines().next().unwrap();
        assert!(
            from_cairn
                .errors
                .replace("changed.db is damaged: ", "")
                .starts_with(etcd_message.split(" (").next().unwrap()),
            "{arguments:?}: {from_cairn:?}, {etcd_message}"
        );
        assert_eq!(list_folder(), files_before, "{arguments:?}");
    }

    // For these files etcd's tools give little information, or panic. Cairn must name the problem.
    for (file, expected_message) in [
        ("zipped.db", "cannot be unpacked"),
        ("cut.db", "is cut off"),
        ("empty.db", "is empty"),
        ("missing.db", "No such file"),
        ("data", "is no file"),
    ] {
        for command in ["status", "verify", "restore"] {
            let result = cairn_snapshot(folder, &[command, file]);
            assert_eq!(result.code, Some(1), "{result:?}");
            assert!(
                result.errors.contains(expected_message),
                "{command} {file}: {result:?}"
            );
            assert_eq!(list_folder(), files_before, "{command} {file}");
        }
    }

    let failed_verification = cairn_snapshot(folder, &["verify", "changed.db"]);
    assert!(
        failed_verification.errors.contains("is damaged"),
        "{failed_verification:?}"
    );

    // A snapshot is saved from exactly one endpoint.
    let several_endpoints = ["save", "new.db", "--endpoints=a:1,b:1"];
    let from_etcd = run_snapshot_command("etcdctl", folder, &several_endpoints, &[]);
    let from_cairn = cairn_snapshot(folder, &several_endpoints);
    assert_eq!(from_cairn.code, from_etcd.code);
    assert!(
        from_cairn.errors.starts_with(&from_etcd.errors),
        "{from_cairn:?} {from_etcd:?}"
    );

    let unreachable = ["save", "new.db", "--endpoints=127.0.0.1:1"];
    let result = cairn_snapshot(folder, &unreachable);
    assert_eq!(result.code, Some(EXIT_SAVE_FAILED), "{result:?}");
    assert_eq!(list_folder(), files_before);
}

#[test]
fn interrupted_save_leaves_no_file() {
    let folder = tempfile::tempdir().unwrap();
    let server = Server::start(Kind::Cairn, folder.path(), &[]);
    // With the server paused, the save hangs after it has created its temporary file.
    server.signal("STOP");
    let mut save = Command::new(programs_folder().join("cairn"))
        .args(["snapshot", "save", "s.db", "--endpoints", server.url()])
        .args(["--dial-timeout=60s"])
        .current_dir(folder.path())
        .spawn()
        .unwrap();

    let partial_file = folder.path().join("s.db.part");
    let began = Instant::now();
    while !partial_file.exists() {
        assert!(began.elapsed() < TIMEOUT, "no file is begun");
        sleep(Duration::from_millis(10));
    }

    signal(save.id(), "INT");
    assert_eq!(save.wait().unwrap().code(), Some(EXIT_SIGINT));
    assert!(!partial_file.exists() && !folder.path().join("s.db").exists());
    server.signal("CONT");
}

/// Restores a single member with a separate WAL directory. etcd and Cairn must both start on it, and survive a kill.
#[test]
fn restored_member_has_same_state() {
    let folder = tempfile::tempdir().unwrap();
    let folder = folder.path();
    let server = start_and_save(Kind::Cairn, folder);
    let expected = state(&server);
    for (kind, for_etcd) in [
        (Kind::Etcd, true),
        (Kind::Cairn, true),
        (Kind::Cairn, false),
    ] {
        let restore_folder = folder.join(format!("{kind:?}-{for_etcd}"));
        let format_flag = format!("--for-etcd={for_etcd}");
        fs::create_dir(&restore_folder).unwrap();
        let wal_flag = format!("--wal-dir={}", restore_folder.join("log-dir/wal").display());
        let result = cairn_snapshot(
            &restore_folder,
            &[&RESTORE_ARGUMENTS[..], &[&wal_flag, &format_flag]].concat(),
        );
        stdout_of_success(result);
        let mut restored = Server::start(kind, &restore_folder, &[&wal_flag]);
        assert_eq!(state(&restored), expected, "{kind:?}");
        write_workload(&restored, 3);
        let later = state(&restored);
        restored.kill();
        restored.restart();
        assert_eq!(state(&restored), later, "{kind:?}");
    }
}

#[test]
fn etcd_refuses_a_directory_for_cairn_and_leaves_it_usable() {
    let folder = tempfile::tempdir().unwrap();
    let expected = state(&start_and_save(Kind::Cairn, folder.path()));
    let folder = &folder.path().join("restored");
    fs::create_dir(folder).unwrap();
    let output = stdout_of_success(cairn_snapshot(folder, &RESTORE_ARGUMENTS));
    assert!(output.contains("--for-etcd"), "{output}");

    let log = folder.join("etcd.log");
    wait_for_failure(Server::launch_single(
        Kind::Etcd,
        &folder.join("data"),
        log,
        &[],
    ));
    assert_eq!(state(&Server::start(Kind::Cairn, folder, &[])), expected);
}

#[test]
fn only_the_same_state_gives_the_same_cluster() {
    let folder = tempfile::tempdir().unwrap();
    let folder = folder.path();
    let server = start_and_save(Kind::Cairn, folder);
    assert_success(etcdctl(&server).run(&["role", "add", "later"]));
    let env = [("ETCDCTL_ENDPOINTS", server.url())];
    let saved = run_snapshot_command("cairn", folder, &["save", "later.db"], &env);
    stdout_of_success(saved);

    let [first, second, third] =
        [("a", "s.db"), ("b", "s.db"), ("c", "later.db")].map(|(name, file)| {
            // The parent of such a relative path is empty.
            let folders = [
                format!("--data-dir={name}"),
                format!("--wal-dir={name}.wal"),
            ];
            let result = cairn_snapshot(folder, &["restore", file, &folders[0], &folders[1]]);
            let output = stdout_of_success(result);
            output.split_once("new cluster").unwrap().1.to_owned()
        });
    assert_eq!(first, second);
    assert_ne!(first, third);
}

/// Restores a cluster with users into Cairn and etcd members, with `cairn` and etcdutl. The revision is bumped and
/// marked as compacted, so a watch from a revision of the old cluster must fail.
#[test]
fn restore_with_revision_bump_cancels_old_watchers() {
    let folder = tempfile::tempdir().unwrap();
    let folder = folder.path();
    let old_server = Server::start(Kind::Etcd, folder, &[]);
    write_workload(&old_server, 1);
    let old_revision = revision(&old_server);
    for command in [
        &["user", "add", "root:secret"][..],
        &["user", "grant-role", "root", "root"],
        &["user", "add", "ann:hers"],
        &["role", "add", "reader"],
        &[
            "role",
            "grant-permission",
            "reader",
            "read",
            "k/",
            "--prefix",
        ],
        &["user", "grant-role", "ann", "reader"],
        &["auth", "enable"],
    ] {
        assert_success(etcdctl(&old_server).run(command));
    }

    // With authentication enabled, saving needs root's credentials.
    let endpoint = ["--endpoints", old_server.url()];
    let refused = cairn_snapshot(folder, &[&["save", "s.db"], &endpoint[..]].concat());
    assert_eq!(refused.code, Some(EXIT_SAVE_FAILED), "{refused:?}");
    let root_flags = ["--user", "root:secret"];
    stdout_of_success(cairn_snapshot(
        folder,
        &[&["save", "s.db"], &endpoint[..], &root_flags].concat(),
    ));
    drop(old_server);

    let members = [
        Member::new(Kind::Cairn, "a"),
        Member::new(Kind::Cairn, "b"),
        Member::new(Kind::Etcd, "c"),
    ];
    let cluster_entries: Vec<String> = members.iter().map(Member::initial_cluster_entry).collect();
    let initial_cluster_flag = format!("--initial-cluster={}", cluster_entries.join(","));
    let bump_flags = ["--bump-revision=1000000", "--mark-compacted"];
    // Either tool must be able to restore either kind of member.
    for (member, program) in members.iter().zip(["cairn", "etcdutl", "cairn"]) {
        let name = member.name();
        let for_etcd = (program == "cairn").then_some("--for-etcd");
        let arguments = [
            "restore",
            "s.db",
            &format!("--name={name}"),
            &format!("--data-dir={name}"),
            &format!("--initial-advertise-peer-urls={}", member.peer_url()),
            &initial_cluster_flag,
            "--initial-cluster-token=new",
        ];
        let arguments = [&arguments[..], &bump_flags, for_etcd.as_slice()].concat();
        stdout_of_success(run_snapshot_command(program, folder, &arguments, &[]));
    }
    let engine_folder = folder.join("engine");
    fs::create_dir(&engine_folder).unwrap();
    let into_engine = [&RESTORE_ARGUMENTS[..], &bump_flags].concat();
    stdout_of_success(cairn_snapshot(&engine_folder, &into_engine));

    // All members must have the same hash, whichever tool restored them, and into whichever format.
    let mut servers = Server::start_cluster(folder, &members);
    servers.push(Server::start(Kind::Cairn, &engine_folder, &[]));
    let as_root = |server: &Server, command: &[&str]| {
        assert_success(etcdctl(server).run(&[command, &root_flags].concat()))
    };
    let hash = |server: &Server| {
        let result = as_root(server, &["endpoint", "hashkv"]);
        let (_, hash) = result.trim().split_once(", ").unwrap();
        hash.to_owned()
    };
    let hashes: Vec<String> = servers.iter().map(hash).collect();
    assert!(hashes.iter().all(|hash| *hash == hashes[0]), "{hashes:?}");

    // Each member has the old keys and permissions, and refuses a watch from the old revision.
    for server in &servers {
        let value = as_root(server, &["get", "k/01", "--print-value-only"]);
        assert_eq!(value, "late 1\n");
        let from = format!("--rev={old_revision}");
        let watched = etcdctl(server).run(&[&["watch", "k/01", &from], &root_flags[..]].concat());
        assert!(watched.errors.contains("has been compacted"), "{watched:?}");
        let as_ann = ["--user", "ann:hers"];
        assert_success(etcdctl(server).run(&[&["get", "k/01"], &as_ann[..]].concat()));
        let refused = etcdctl(server).run(&[&["put", "k/01", "x"], &as_ann[..]].concat());
        assert!(refused.errors.contains("permission denied"), "{refused:?}");
    }

    // New writes get revisions above the bump.
    as_root(&servers[2], &["put", "k/01", "new"]);
    let json = as_root(&servers[0], &["get", "k/01", "-w", "json"]);
    let json: serde_json::Value = serde_json::from_str(&json).unwrap();
    assert!(json["kvs"][0]["mod_revision"].as_i64().unwrap() > 1_000_000);
}

/// Runs the commands of `docs/server/backups.md`.
#[test]
fn commands_in_backup_manual_work() {
    let folder = tempfile::tempdir().unwrap();
    let folder = folder.path();
    let server = Server::start(Kind::Cairn, folder, &[]);
    assert_success(etcdctl(&server).run(&["put", "k", "v"]));
    let path_variable = format!("{}:/usr/bin:/bin", path_str(&programs_folder()));

    // Runs the command on `page` that contains `snippet` in a shell, and returns its standard output.
    let run_documented = |page: &str, snippet: &str| {
        let output = Command::new("sh")
            .args(["-ec", &pages::command(page, snippet)])
            .current_dir(folder)
            .env_clear()
            .envs([
                ("PATH", &path_variable[..]),
                ("ETCDCTL_ENDPOINTS", server.url()),
            ])
            .output()
            .unwrap();
        let stdout = String::from_utf8_lossy(&output.stdout).into_owned();
        let errors = String::from_utf8_lossy(&output.stderr).into_owned();
        assert!(output.status.success(), "{snippet}: {stdout}{errors}");
        stdout
    };

    run_documented("docs/server/backups.md", "snapshot save");
    assert!(run_documented("docs/server/backups.md", "snapshot status").contains("TOTAL KEYS"));
    assert!(run_documented("docs/server/backups.md", "snapshot verify").contains("is intact"));
    run_documented("docs/server/backups.md", "--data-dir restored");
    assert!(folder.join("restored/member/engine").exists());
    run_documented("docs/server/backups.md", "--name m1");
    assert!(folder.join("m1.etcd/member/engine").exists());
}
