//! `cairn snapshot`, compared with etcdctl and etcdutl: the same messages and exit codes, and data directories that
//! either server starts on.

use std::{
    fs,
    path::Path,
    process::{Command, Stdio},
    thread::sleep,
    time::{Duration, Instant},
};

use e2e::{Etcdctl, Kind, Member, Server, etcdctl::ok, pages, process::signal, programs, tool};

use crate::durability::snapshots::{revision, state, text, work};

/// Restores `s.db` of the parent folder as the member that [`Server::start`] runs.
const RESTORE: [&str; 6] = [
    "restore",
    "../s.db",
    "--data-dir=data",
    "--name=m",
    "--initial-cluster=m=http://127.0.0.1:2",
    "--initial-advertise-peer-urls=http://127.0.0.1:2",
];

/// How long anything may take on a busy machine.
const LIMIT: Duration = Duration::from_secs(60);

/// The exit code and output of a command.
#[derive(Debug, PartialEq)]
struct CommandResult {
    code: Option<i32>,
    output: String,
    errors: String,
}

/// Runs `cairn snapshot`, or etcd's equivalent, in a folder.
fn run(program: &str, folder: &Path, arguments: &[&str], env: &[(&str, &str)]) -> CommandResult {
    let binary = match program {
        "cairn" => programs().join("cairn"),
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
    // etcd's tools log what they do.
    let is_log = |line: &&str| line.starts_with('{') || line.starts_with("20");
    let errors = text(&output.stderr);
    let errors: Vec<&str> = errors.lines().filter(|line| !is_log(line)).collect();
    CommandResult {
        code: output.status.code(),
        output: text(&output.stdout),
        errors: errors.join("\n"),
    }
}

fn cairn(folder: &Path, arguments: &[&str]) -> CommandResult {
    run("cairn", folder, arguments, &[])
}

/// The output of a command that must succeed.
fn done(result: CommandResult) -> String {
    assert_eq!(result.code, Some(0), "{result:?}");
    result.output
}

fn etcdctl(server: &Server) -> Etcdctl {
    Etcdctl::new(&tool("etcdctl"), server.url())
}

/// A server with some of everything, and a snapshot of it.
fn saved(kind: Kind, folder: &Path) -> Server {
    let server = Server::start(kind, folder, &[]);
    work(&server, 1);
    work(&server, 2);
    let env = [("ETCDCTL_ENDPOINTS", server.url())];
    done(run("cairn", folder, &["save", "s.db"], &env));
    server
}

#[test]
fn files_are_saved_and_described_as_by_etcds_tools() {
    for kind in [Kind::Etcd, Kind::Cairn] {
        let folder = tempfile::tempdir().unwrap();
        let folder = folder.path();
        let server = saved(kind, folder);
        let env = [("ETCDCTL_ENDPOINTS", server.url())];
        let theirs = run("etcdctl", folder, &["save", "s.db"], &env);
        assert_eq!(run("cairn", folder, &["save", "s.db"], &env), theirs);
        assert!(!folder.join("s.db.part").exists());

        done(cairn(folder, &["verify", "s.db"]));
        for form in ["simple", "table", "json", "fields", "protobuf", "yaml"] {
            let status = ["status", "s.db", "-w", form];
            let theirs = run("etcdutl", folder, &status, &[]);
            assert_eq!(cairn(folder, &status), theirs, "{kind:?}");
        }
        // Without its checksum, as a copy of the database.
        let bytes = fs::read(folder.join("s.db")).unwrap();
        fs::write(folder.join("copy.db"), &bytes[..bytes.len() - 32]).unwrap();
        let status = ["status", "copy.db"];
        assert_eq!(cairn(folder, &status), run("etcdutl", folder, &status, &[]));
        let checked = done(cairn(folder, &["verify", "copy.db"]));
        assert!(checked.contains("no SHA-256"), "{checked}");
    }
}

/// Command lines as Kubernetes' guide and backup jobs have them. etcd's tools show that they are right.
#[test]
fn the_command_lines_of_etcds_tools_work_unchanged() {
    let folder = tempfile::tempdir().unwrap();
    let folder = folder.path();
    // Without this file the member counts no usage.
    let limits = folder.join("limits.yaml");
    fs::write(&limits, "").unwrap();
    let limits = format!("--cairn-limits-file={}", limits.display());
    let server = Server::start(Kind::Cairn, folder, &["--bcrypt-cost=4", &limits]);
    for line in [
        "user add root:secret",
        "user grant-role root root",
        "user add system:backup --new-user-password=word",
        "user grant-role system:backup root",
        "auth enable",
    ] {
        ok(etcdctl(&server).run(&line.split(' ').collect::<Vec<_>>()));
    }
    let run = |program: &Path, line: &str| {
        let line = line.replace("URL", server.url());
        let mut command = Command::new(program);
        command.args(line.split(' ')).current_dir(folder);
        command.env_clear().stdin(Stdio::null()).output().unwrap()
    };
    let login = r#"-s --noproxy * URL/v3/auth/authenticate -d {"name":"root","password":"secret"}"#;
    let login: serde_json::Value =
        serde_json::from_slice(&run(Path::new("curl"), login).stdout).unwrap();
    let token = format!("--auth-jwt-token={}", login["token"].as_str().unwrap());

    let cairn = programs().join("cairn");
    for (theirs, line, works) in [
        (
            "etcdctl",
            "--endpoints URL/ --user=system:backup --password word snapshot save s.db",
            true,
        ),
        (
            "etcdctl",
            &format!("snapshot --endpoints=URL {token} save s.db"),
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
        for program in [&tool(theirs), &cairn] {
            let _ = fs::remove_dir_all(folder.join("restored"));
            let output = run(program, line);
            assert_eq!(
                output.status.success(),
                works,
                "{program:?} {line}: {output:?}"
            );
        }
    }
    assert!(folder.join("restored/member/snap/db").exists());
    for command in ["usage", "backup now --archive=archive"] {
        let output = run(&cairn, &format!("--endpoints=URL {token} {command}"));
        assert!(output.status.success(), "{command}: {output:?}");
    }
}

/// Values of half a page make leaves of many pages, which etcd itself never writes.
#[test]
fn a_snapshot_is_as_long_as_its_rows_and_etcd_compacts_in_it() {
    let folder = tempfile::tempdir().unwrap();
    let folder = folder.path();
    let overwrite = |server: &Server, round: usize| {
        let put = |key| format!("put key{key} {}\n", "v".repeat(2040 + round));
        let puts: String = (0..120).filter(|key| key % 10 >= round).map(put).collect();
        let txn = ["txn", "--interactive=false"];
        ok(etcdctl(server).run_with(&txn, &format!("\n{puts}\n\n")));
    };
    let server = Server::start(Kind::Cairn, folder, &[]);
    (0..8).for_each(|round| overwrite(&server, round));
    let env = [("ETCDCTL_ENDPOINTS", server.url())];
    done(run("etcdctl", folder, &["save", "s.db"], &env));
    let in_use = etcdctl(&server).status(&[])["dbSizeInUse"]
        .as_u64()
        .unwrap();
    let length = fs::metadata(folder.join("s.db")).unwrap().len();
    assert!(length < in_use + in_use / 10, "{length} for {in_use}");

    let inner = folder.join("restored");
    fs::create_dir(&inner).unwrap();
    done(run("etcdutl", &inner, &RESTORE, &[]));
    let restored = Server::start(Kind::Etcd, &inner, &[]);
    let [ours, theirs] = [&server, &restored].map(|server| {
        overwrite(server, 8);
        ok(etcdctl(server).run(&["compact", "--physical", "7"]));
        overwrite(server, 9);
        let hash = ok(etcdctl(server).run(&["endpoint", "hashkv"]));
        hash.replace(server.url(), "")
    });
    assert_eq!(ours, theirs);
    // etcdutl checks all pages.
    let env = [("ETCDCTL_ENDPOINTS", restored.url())];
    done(run("etcdctl", &inner, &["save", "s.db"], &env));
    done(run("etcdutl", &inner, &["status", "s.db"], &[]));
}

#[test]
fn mistakes_end_as_with_etcds_tools_and_change_nothing() {
    let folder = tempfile::tempdir().unwrap();
    let folder = folder.path();
    drop(saved(Kind::Etcd, folder));
    let bytes = fs::read(folder.join("s.db")).unwrap();
    let file = |name: &str, bytes: &[u8]| fs::write(folder.join(name), bytes).unwrap();
    file("copy.db", &bytes[..bytes.len() - 32]);
    let mut changed = bytes.clone();
    let middle = changed.len() / 2;
    changed[middle] ^= 1;
    file("changed.db", &changed);
    file("zipped.db", b"\x1f\x8b\x08\0\0\0\0\0\0\0\0\0");
    file("cut.db", &bytes[..bytes.len() / 2 / 4096 * 4096]);
    file("empty.db", b"");
    let names = || {
        let names = fs::read_dir(folder).unwrap();
        let mut names: Vec<_> = names.map(|entry| entry.unwrap().file_name()).collect();
        names.sort();
        names
    };
    let before = names();

    // Errors begin with the message of etcd's tools. Advice may follow.
    let long = "http://127.0.0.1:5";
    let cluster = format!("--initial-cluster=default={long}");
    let twice = "--initial-cluster=default=http://localhost:2380,b=http://localhost:2380";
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
        &["restore", "s.db", twice],
        &["restore", "s.db", "--data-dir=data"],
        &["restore", "copy.db", "--data-dir=new"],
        &["restore", "changed.db", "--data-dir=new"],
    ] {
        let (ours, theirs) = (
            cairn(folder, arguments),
            run("etcdutl", folder, arguments, &[]),
        );
        // etcd's tool leaves a partial directory.
        let _ = fs::remove_dir_all(folder.join("new"));
        assert_eq!(ours.code, theirs.code, "{arguments:?}: {ours:?} {theirs:?}");
        let first = theirs.errors.lines().next().unwrap();
        assert!(
            ours.errors
                .replace("changed.db is damaged: ", "")
                .starts_with(first.split(" (").next().unwrap()),
            "{arguments:?}: {ours:?}, {first}"
        );
        assert_eq!(names(), before, "{arguments:?}");
    }

    // Cases in which etcd's tools give little information, or panic.
    for (file, part) in [
        ("zipped.db", "decompress it with gunzip"),
        ("cut.db", "is cut off"),
        ("empty.db", "is empty"),
        ("missing.db", "No such file"),
        ("data", "is no file"),
    ] {
        for command in ["status", "verify", "restore"] {
            let result = cairn(folder, &[command, file]);
            assert_eq!(result.code, Some(1), "{result:?}");
            assert!(result.errors.contains(part), "{command} {file}: {result:?}");
            assert_eq!(names(), before, "{command} {file}");
        }
    }
    let verified = cairn(folder, &["verify", "changed.db"]);
    assert!(verified.errors.contains("is damaged"), "{verified:?}");
    let several = ["save", "new.db", "--endpoints=a:1,b:1"];
    let theirs = run("etcdctl", folder, &several, &[]);
    let ours = cairn(folder, &several);
    assert_eq!(ours.code, theirs.code);
    assert!(
        ours.errors.starts_with(&theirs.errors),
        "{ours:?} {theirs:?}"
    );
    let unreachable = ["save", "new.db", "--endpoints=127.0.0.1:1"];
    let result = cairn(folder, &unreachable);
    assert_eq!(result.code, Some(5), "{result:?}");
    assert_eq!(names(), before);
}

#[test]
fn an_interrupted_save_leaves_nothing() {
    let folder = tempfile::tempdir().unwrap();
    let server = Server::start(Kind::Cairn, folder.path(), &[]);
    server.signal("STOP");
    let mut save = Command::new(programs().join("cairn"))
        .args(["snapshot", "save", "s.db", "--endpoints", server.url()])
        .args(["--dial-timeout=60s"])
        .current_dir(folder.path())
        .spawn()
        .unwrap();
    let part = folder.path().join("s.db.part");
    let began = Instant::now();
    while !part.exists() {
        assert!(began.elapsed() < LIMIT, "no file is begun");
        sleep(Duration::from_millis(10));
    }
    signal(save.id(), "INT");
    assert_eq!(save.wait().unwrap().code(), Some(130));
    assert!(!part.exists() && !folder.path().join("s.db").exists());
    server.signal("CONT");
}

/// A single member with a separate log directory.
#[test]
fn a_restored_member_has_all_that_the_old_one_had() {
    let folder = tempfile::tempdir().unwrap();
    let folder = folder.path();
    let server = saved(Kind::Cairn, folder);
    let expected = state(&server);
    for kind in [Kind::Etcd, Kind::Cairn] {
        let inner = folder.join(format!("{kind:?}"));
        fs::create_dir(&inner).unwrap();
        let wal = format!("--wal-dir={}", inner.join("log-dir/wal").display());
        let result = cairn(&inner, &[&RESTORE[..], &[&wal]].concat());
        done(result);
        let mut restored = Server::start(kind, &inner, &[&wal]);
        assert_eq!(state(&restored), expected, "{kind:?}");
        work(&restored, 3);
        let later = state(&restored);
        restored.kill();
        restored.restart();
        assert_eq!(state(&restored), later, "{kind:?}");
    }
}

/// Users, three members of either kind that either tool restored, and a watcher of the old cluster.
#[test]
fn a_restored_cluster_goes_on_where_no_client_has_been() {
    let folder = tempfile::tempdir().unwrap();
    let folder = folder.path();
    let old = Server::start(Kind::Etcd, folder, &[]);
    work(&old, 1);
    let seen = revision(&old);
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
        ok(etcdctl(&old).run(command));
    }
    let endpoint = ["--endpoints", old.url()];
    let refused = cairn(folder, &[&["save", "s.db"], &endpoint[..]].concat());
    assert_eq!(refused.code, Some(5), "{refused:?}");
    let user = ["--user", "root:secret"];
    done(cairn(
        folder,
        &[&["save", "s.db"], &endpoint[..], &user].concat(),
    ));
    drop(old);

    let members = [
        Member::new(Kind::Cairn, "a"),
        Member::new(Kind::Cairn, "b"),
        Member::new(Kind::Etcd, "c"),
    ];
    let pairs: Vec<String> = members.iter().map(Member::pair).collect();
    let cluster = format!("--initial-cluster={}", pairs.join(","));
    for (member, program) in members.iter().zip(["cairn", "etcdutl", "cairn"]) {
        let name = member.name();
        let arguments = [
            "restore",
            "s.db",
            &format!("--name={name}"),
            &format!("--data-dir={name}"),
            &format!("--initial-advertise-peer-urls={}", member.peer_url()),
            &cluster,
            "--initial-cluster-token=new",
            "--bump-revision=1000000",
            "--mark-compacted",
        ];
        done(run(program, folder, &arguments, &[]));
    }
    let servers = Server::found(folder, &members);
    let as_root =
        |server: &Server, command: &[&str]| ok(etcdctl(server).run(&[command, &user].concat()));
    let hash = |server: &Server| {
        let result = as_root(server, &["endpoint", "hashkv"]);
        let (_, hash) = result.trim().split_once(", ").unwrap();
        hash.to_owned()
    };
    let hashes: Vec<String> = servers.iter().map(hash).collect();
    assert!(hashes.iter().all(|hash| *hash == hashes[0]), "{hashes:?}");
    for server in &servers {
        let value = as_root(server, &["get", "k/01", "--print-value-only"]);
        assert_eq!(value, "late 1\n");
        let from = format!("--rev={seen}");
        let watched = etcdctl(server).run(&[&["watch", "k/01", &from], &user[..]].concat());
        assert!(watched.errors.contains("has been compacted"), "{watched:?}");
        let hers = ["--user", "ann:hers"];
        ok(etcdctl(server).run(&[&["get", "k/01"], &hers[..]].concat()));
        let refused = etcdctl(server).run(&[&["put", "k/01", "x"], &hers[..]].concat());
        assert!(refused.errors.contains("permission denied"), "{refused:?}");
    }
    as_root(&servers[2], &["put", "k/01", "new"]);
    let json = as_root(&servers[0], &["get", "k/01", "-w", "json"]);
    let json: serde_json::Value = serde_json::from_str(&json).unwrap();
    assert!(json["kvs"][0]["mod_revision"].as_i64().unwrap() > 1_000_000);
}

/// Runs the commands of `docs/server/backups.md`.
#[test]
fn the_page_works_as_it_is_written() {
    let folder = tempfile::tempdir().unwrap();
    let folder = folder.path();
    let server = Server::start(Kind::Cairn, folder, &[]);
    ok(etcdctl(&server).run(&["put", "k", "v"]));
    let path = format!("{}:/usr/bin:/bin", text(&programs()));
    let typed = |page: &str, words: &str| {
        let output = Command::new("sh")
            .args(["-ec", &pages::command(page, words)])
            .current_dir(folder)
            .env_clear()
            .envs([("PATH", &path[..]), ("ETCDCTL_ENDPOINTS", server.url())])
            .output()
            .unwrap();
        let (result, errors) = (
            String::from_utf8_lossy(&output.stdout).into_owned(),
            String::from_utf8_lossy(&output.stderr).into_owned(),
        );
        assert!(output.status.success(), "{words}: {result}{errors}");
        result
    };
    typed("docs/server/backups.md", "snapshot save");
    assert!(typed("docs/server/backups.md", "snapshot status").contains("TOTAL KEYS"));
    assert!(typed("docs/server/backups.md", "snapshot verify").contains("is intact"));
    typed("docs/server/backups.md", "--data-dir restored");
    assert!(folder.join("restored/member/snap/db").exists());
    typed("docs/server/backups.md", "--name m1");
    assert!(folder.join("m1.etcd/member/snap/db").exists());
}
