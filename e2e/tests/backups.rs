//! Point-in-time backups: `cairn backup` against servers, with a folder and with a real S3 server.

mod buckets;
mod clocks;
mod clusters;
mod damage;
mod empty;
mod gaps;
mod keys;
mod newest;
mod proof;
mod stores;

use std::{
    collections::BTreeMap,
    fs,
    net::TcpStream,
    path::{Path, PathBuf},
    process::{Child, Command, Output, Stdio},
    thread::sleep,
    time::{Duration, Instant},
};

use e2e::{
    Etcdctl, Kind, Server,
    client::{channel, short},
    etcdctl::ok,
    free_port, pages,
    process::signal,
    program, programs, tool,
};
use prost::Message as _;
use proto::{
    cairnpb::{FollowRequest, FollowResponse, Position, journal_client::JournalClient},
    etcdserverpb::{AuthenticateRequest, InternalRaftRequest, auth_client::AuthClient},
};
use serde_json::Value;
use tonic::{Code, Request, Status};

/// How long anything may take on a busy machine.
const LIMIT: Duration = Duration::from_secs(90);
const ROOT: &str = "--user=root:secret";
/// The magic number of zstd files.
const ZSTD: [u8; 4] = [0x28, 0xb5, 0x2f, 0xfd];

/// The location of an archive, and the settings that a process needs to reach it.
struct Store {
    place: String,
    /// The encryption key, if the archive is encrypted.
    key: Option<String>,
    variables: BTreeMap<&'static str, String>,
    server: Option<Child>,
}

/// The arguments of an S3 server with the bucket `backups` below `folder`.
pub fn s3_arguments(folder: &Path, address: &str) -> Vec<String> {
    let (buckets, sidecar) = (folder.join("buckets"), folder.join("sidecar"));
    fs::create_dir_all(buckets.join("backups")).unwrap();
    fs::create_dir(&sidecar).unwrap();
    let sidecar = format!("--sidecar={}", sidecar.display());
    [
        "--port",
        address,
        "--access=key",
        "--secret=secret",
        "posix",
        &sidecar,
        buckets.to_str().unwrap(),
    ]
    .map(str::to_owned)
    .into()
}

/// Waits until a condition holds.
fn wait_until(what: &str, mut holds: impl FnMut() -> bool) {
    let began = Instant::now();
    while !holds() {
        assert!(began.elapsed() < LIMIT, "waited in vain for {what}");
        sleep(Duration::from_millis(100));
    }
}

/// A single member, and etcdctl for it.
fn single(kind: Kind, folder: &Path, flags: &[&str]) -> (Server, Etcdctl) {
    let server = Server::start(kind, folder, flags);
    let etcdctl = Etcdctl::new(&tool("etcdctl"), server.url());
    (server, etcdctl)
}

/// Writes a key, and returns the revision.
fn put(etcdctl: &Etcdctl, key: &str) -> i64 {
    json(&ok(etcdctl.run(&["put", key, "1", "-w", "json"])))["header"]["revision"]
        .as_i64()
        .unwrap()
}

impl Store {
    fn folder(folder: &Path) -> Self {
        Self {
            place: folder.join("archive").display().to_string(),
            key: None,
            variables: BTreeMap::new(),
            server: None,
        }
    }

    /// An encrypted archive on a real S3 server on loopback.
    fn s3(folder: &Path, flags: &[String]) -> Self {
        let key = folder.join("key");
        fs::write(&key, "MDEyMzQ1Njc4OTAxMjM0NTY3ODkwMTIzNDU2Nzg5MDE=").unwrap();
        let address = format!("127.0.0.1:{}", free_port());
        let log = fs::File::create(folder.join("s3.log")).unwrap();
        let server = Command::new(tool("versitygw"))
            .args(flags)
            .args(s3_arguments(folder, &address))
            .env_clear()
            .stdout(log.try_clone().unwrap())
            .stderr(log)
            .spawn()
            .unwrap();
        wait_until("the S3 server", || TcpStream::connect(&address).is_ok());
        let variables = [
            ("AWS_ENDPOINT_URL", format!("http://{address}")),
            ("AWS_ACCESS_KEY_ID", "key".to_owned()),
            ("AWS_SECRET_ACCESS_KEY", "secret".to_owned()),
        ];
        Self {
            place: "s3://backups/clusters/a".to_owned(),
            key: Some(key.display().to_string()),
            variables: variables.into(),
            server: Some(server),
        }
    }

    fn command(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new(program(Kind::Cairn));
        command
            .arg("backup")
            .arg(arguments[0])
            .arg(format!("--archive={}", self.place))
            .args(&arguments[1..])
            .args(
                self.key
                    .iter()
                    .map(|key| format!("--encryption-key-file={key}")),
            )
            // Tests must not use this machine's credentials.
            .env_clear()
            .envs(&self.variables);
        command
    }

    fn run(&self, arguments: &[&str]) -> Output {
        self.command(arguments).output().unwrap()
    }

    fn ok(&self, arguments: &[&str]) -> String {
        let output = self.run(arguments);
        let errors = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "{arguments:?}: {errors}");
        String::from_utf8(output.stdout).unwrap()
    }

    /// Runs a command that must fail with a message that contains `words`.
    fn refuses(&self, arguments: &[&str], words: &str) {
        let output = self.run(arguments);
        let errors = String::from_utf8_lossy(&output.stderr);
        assert!(
            output.status.code() == Some(1) && errors.contains(words),
            "{arguments:?}: {errors}"
        );
    }

    fn histories(&self) -> Vec<Value> {
        json(&self.ok(&["list", "-o", "json"]))["histories"]
            .as_array()
            .unwrap()
            .clone()
    }

    /// `cairn backup now`.
    fn take_base(&self, server: &Server) -> Value {
        json(&self.ok(&["now", "--endpoints", server.url(), "-o", "json"]))
    }

    /// Restores a point in time below `folder`, and starts a member on it.
    fn start_restored(&self, folder: &Path, more: &[&str]) -> (Server, Etcdctl) {
        fs::create_dir_all(folder).unwrap();
        let data = format!("--data-dir={}", folder.join("data").display());
        self.ok(&[
            &[
                "restore",
                &data,
                "--name=m",
                "--initial-cluster=m=http://127.0.0.1:2",
            ],
            more,
        ]
        .concat());
        single(Kind::Cairn, folder, &[])
    }

    /// Waits until the newest history can be restored up to a revision.
    fn wait_for(&self, revision: i64) -> Value {
        let began = Instant::now();
        loop {
            let output = self.run(&["list", "-w", "json"]);
            // There is no archive before the first object.
            let list: Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
            let histories = list["histories"].as_array().cloned().unwrap_or_default();
            let newest = histories.last().cloned().unwrap_or_default();
            let stretches = newest["restorable"].as_array().cloned().unwrap_or_default();
            let last = stretches
                .last()
                .map(|last| last["to"]["revision"].as_i64().unwrap());
            if last.is_some_and(|last| last >= revision) {
                return newest;
            }
            assert!(began.elapsed() < LIMIT, "revision {revision}: {list}");
            sleep(Duration::from_millis(200));
        }
    }
}

impl Drop for Store {
    fn drop(&mut self) {
        if let Some(server) = &mut self.server {
            let _ = server.kill();
            let _ = server.wait();
        }
    }
}

/// A `cairn backup run`.
struct Archiver(Child);

impl Archiver {
    fn start(store: &Store, server: &Server, log: &Path, more: &[&str]) -> Self {
        let endpoints = format!("--endpoints={}", server.url());
        let log = fs::File::create(log).unwrap();
        let child = store
            .command(&[&["run", &endpoints], more].concat())
            .stdin(Stdio::null())
            .stdout(log.try_clone().unwrap())
            .stderr(log)
            .spawn();
        Self(child.unwrap())
    }

    /// Stops the archiver as Kubernetes does.
    fn stop(mut self) {
        signal(self.0.id(), "TERM");
        assert!(self.0.wait().unwrap().success());
    }
}

impl Drop for Archiver {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn json(text: &str) -> Value {
    serde_json::from_str(text).unwrap_or_else(|error| panic!("{error}: {text}"))
}

fn revision(etcdctl: &Etcdctl, more: &[&str]) -> i64 {
    etcdctl.status(more)["header"]["revision"].as_i64().unwrap()
}

/// All keys with their revisions, versions and leases; all leases; all users with their roles.
fn state(etcdctl: &Etcdctl, more: &[&str]) -> Value {
    let run = |arguments: &[&str]| ok(etcdctl.run(&[arguments, more].concat()));
    let keys = json(&run(&["get", "", "--prefix", "-w", "json"]))["kvs"].clone();
    let mut leases: Vec<String> = run(&["lease", "list"])
        .lines()
        .skip(1)
        .map(str::to_owned)
        .collect();
    leases.sort();
    let granted = leases.iter().map(|lease| {
        let lease = json(&run(&[
            "lease",
            "timetolive",
            lease,
            "--keys",
            "-w",
            "json",
        ]));
        serde_json::json!([lease["granted-ttl"], lease["keys"]])
    });
    let granted: Vec<Value> = granted.collect();
    serde_json::json!({ "keys": keys, "leases": leases, "granted": granted, "users": run(&["user", "list"]),
        "ann": run(&["user", "get", "ann"]) })
}

/// The current time, in the format that users type.
pub fn now() -> String {
    let date = Command::new("date")
        .args(["-u", "+%Y-%m-%dT%H:%M:%S.%3NZ"])
        .output();
    String::from_utf8(date.unwrap().stdout)
        .unwrap()
        .trim()
        .to_owned()
}

/// The main scenario: a server takes writes, all keys are deleted, and a restore returns them as they were a second
/// earlier.
fn thread(store: &Store, folder: &Path) {
    let server = Server::start(Kind::Cairn, folder, &[]);
    let etcdctl = Etcdctl::new(&tool("etcdctl"), server.url());
    let run = |arguments: &[&str]| ok(etcdctl.run(&[arguments, &[ROOT]].concat()));
    ok(etcdctl.run(&["put", "before/base", "1"]));
    for arguments in [
        &["user", "add", "root:secret"][..],
        &["user", "grant-role", "root", "root"],
        &["auth", "enable"],
    ] {
        ok(etcdctl.run(arguments));
    }
    let archiver = Archiver::start(store, &server, &folder.join("archiver.log"), &[ROOT]);
    store.wait_for(2);

    // No base contains any of the following.
    run(&["user", "add", "ann:hers"]);
    run(&["role", "add", "reader"]);
    run(&[
        "role",
        "grant-permission",
        "reader",
        "read",
        "k/",
        "--prefix",
    ]);
    run(&["user", "grant-role", "ann", "reader"]);
    let lease = run(&["lease", "grant", "6000"]);
    let lease = format!("--lease={}", lease.split_whitespace().nth(1).unwrap());
    for n in 0..30 {
        run(&["put", &format!("k/{:02}", n % 20), &n.to_string()]);
    }
    run(&["put", "k/leased", "1", &lease]);
    run(&["del", "k/07"]);
    run(&["del", "before/base"]);
    let before = state(&etcdctl, &[ROOT]);
    let at = revision(&etcdctl, &[ROOT]);
    sleep(Duration::from_millis(1500));
    let moment = now();
    sleep(Duration::from_millis(1500));
    run(&["del", "", "--prefix"]);
    run(&["user", "delete", "ann"]);
    run(&["put", "later", "1"]);
    let gone = revision(&etcdctl, &[ROOT]);
    store.wait_for(gone);
    archiver.stop();

    // The log shows which user changed a key, also for a request that deleted other keys too.
    let log = store.ok(&["log", "--key=k/00", "-w", "json"]);
    let log: Vec<Value> = log.lines().map(json).collect();
    let changes: Vec<&str> = log
        .iter()
        .map(|change| change["change"].as_str().unwrap())
        .collect();
    assert_eq!(changes, ["put", "put", "delete"], "{log:?}");
    let users: Vec<&str> = log
        .iter()
        .map(|change| change["user"].as_str().unwrap())
        .collect();
    assert_eq!(users, ["root", "root", "root"], "{log:?}");
    assert_eq!(log[1]["before"], log[0]["after"], "{log:?}");
    assert!(
        store
            .ok(&["log", "--key=k/00"])
            .contains("put by root \"20\", before \"0\"")
    );

    let restore = |to: &str, name: &str| {
        let data = folder.join(name);
        let target = format!("--data-dir={}", data.display());
        let printed = store.ok(&[
            "restore",
            &format!("--to={to}"),
            &target,
            "--name=m",
            "--initial-cluster=m=http://127.0.0.1:2",
        ]);
        assert!(printed.contains(&format!("revision {at} ")), "{printed}");
        let log = folder.join(format!("{name}.log"));
        let mut server = Server::launch_single(Kind::Cairn, &data, log, &[]);
        server.wait_ready();
        server
    };
    let by_time = restore(&moment, "by-time");
    let restored = Etcdctl::new(&tool("etcdctl"), by_time.url());
    assert_eq!(state(&restored, &[ROOT]), before);
    // Revisions that clients saw after the restored point are not reused, and watchers of old revisions are canceled.
    let newest = revision(&restored, &[ROOT]);
    assert!(newest > gone, "{newest} {gone}");
    let old = restored.run(&["get", "k/00", &format!("--rev={at}"), ROOT]);
    assert!(old.errors.contains("compacted"), "{old:?}");
    // Passwords and permissions are those of the restored point.
    ok(restored.run(&["get", "k/00", "--user=ann:hers"]));
    drop(by_time);

    let by_revision = restore(&format!("revision={at}"), "by-revision");
    let restored = Etcdctl::new(&tool("etcdctl"), by_revision.url());
    assert_eq!(state(&restored, &[ROOT]), before);

    // A real etcd starts on the snapshot, restored with etcd's own tool.
    let snapshot = folder.join("snapshot.db");
    store.ok(&[
        "restore",
        &format!("--to={moment}"),
        &format!("--snapshot={}", snapshot.display()),
    ]);
    let data = folder.join("of-etcdutl");
    let output = Command::new(tool("etcdutl"))
        .args(["snapshot", "restore"])
        .arg(&snapshot)
        .arg(format!("--data-dir={}", data.display()))
        .args(["--name=m", "--initial-cluster=m=http://127.0.0.1:2"])
        .arg("--initial-advertise-peer-urls=http://127.0.0.1:2")
        .output()
        .unwrap();
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{errors}");
    let mut etcd = Server::launch_single(Kind::Etcd, &data, folder.join("etcd.log"), &[]);
    etcd.wait_ready();
    let restored = Etcdctl::new(&tool("etcdctl"), etcd.url());
    assert_eq!(state(&restored, &[ROOT]), before);
}

#[test]
fn deleted_keys_come_back_from_a_folder() {
    let folder = tempfile::tempdir().unwrap();
    thread(&Store::folder(folder.path()), folder.path());
}

#[test]
fn deleted_keys_come_back_from_s3() {
    let folder = tempfile::tempdir().unwrap();
    let store = Store::s3(folder.path(), &[]);
    thread(&store, folder.path());

    // The objects are encrypted, and Tink decrypts them without Cairn.
    let archive = folder.path().join("buckets/backups/clusters/a");
    let objects = files(&archive.join("v1"));
    let (sealed, plain): (Vec<_>, Vec<_>) = objects
        .into_iter()
        .partition(|path| path.extension().is_some_and(|end| end == "enc"));
    assert!(sealed.len() >= 2 && plain.iter().all(|path| path.extension().unwrap() == "json"));
    for path in sealed {
        let output = Command::new(tool("unseal"))
            .arg(store.key.as_ref().unwrap())
            .arg(path.strip_prefix(&archive).unwrap())
            .stdin(fs::File::open(&path).unwrap())
            .output()
            .unwrap();
        let errors = String::from_utf8_lossy(&output.stderr);
        assert!(
            output.stdout.starts_with(&ZSTD),
            "{}: {errors}",
            path.display()
        );
    }
}

/// All files below a folder.
fn files(folder: &Path) -> Vec<PathBuf> {
    let paths = fs::read_dir(folder).unwrap();
    let paths = paths.map(|entry| entry.unwrap().path());
    paths
        .flat_map(|path| {
            if path.is_dir() {
                files(&path)
            } else {
                vec![path]
            }
        })
        .collect()
}

/// Writes large values until the members have truncated their short logs.
fn outgrow_log(etcdctl: &Etcdctl) {
    for n in 0..60 {
        ok(etcdctl.run_with(&["put", &format!("long/{}", n % 3)], &"x".repeat(20_000)));
    }
}

#[test]
fn a_gap_is_closed_by_a_new_base() {
    let folder = tempfile::tempdir().unwrap();
    let store = Store::folder(folder.path());
    let flags = short(Kind::Cairn);
    let flags: Vec<&str> = flags.iter().map(String::as_str).collect();
    let server = Server::start(Kind::Cairn, folder.path(), &flags);
    let etcdctl = Etcdctl::new(&tool("etcdctl"), server.url());
    let put = |key| put(&etcdctl, key);
    put("a");
    let archiver = Archiver::start(&store, &server, &folder.path().join("first.log"), &[]);
    store.wait_for(put("b"));
    archiver.stop();
    let log = fs::read_to_string(folder.path().join("first.log")).unwrap();
    assert!(!log.contains(r#""level":"error""#), "{log}");

    // The archiver resumes where it stopped, and needs no new base.
    let archiver = Archiver::start(&store, &server, &folder.path().join("second.log"), &[]);
    let history = store.wait_for(put("c"));
    archiver.stop();
    assert_eq!(
        history["restorable"].as_array().unwrap().len(),
        1,
        "{history}"
    );
    assert_eq!(history["bases"].as_array().unwrap().len(), 1, "{history}");

    let last = history["restorable"][0]["to"]["index"].as_u64().unwrap();
    outgrow_log(&etcdctl);
    wait_until("a truncated log", || {
        server.log().contains("compacted Raft logs")
    });
    let archiver = Archiver::start(&store, &server, &folder.path().join("third.log"), &[]);
    let newest = put("d");
    let history = store.wait_for(newest);
    archiver.stop();
    let stretches = history["restorable"].as_array().unwrap();
    assert_eq!(stretches.len(), 2, "{history}");
    let snapshot = format!("--snapshot={}", folder.path().join("none").display());
    let output = store.run(&["restore", &format!("--to=index={}", last + 1), &snapshot]);
    let errors = String::from_utf8_lossy(&output.stderr).into_owned();
    assert!(
        !output.status.success() && errors.contains("missing"),
        "{errors}"
    );
    let printed = store.ok(&["restore", &snapshot]);
    assert!(
        printed.contains(&format!("revision {newest} ")),
        "{printed}"
    );
}

/// Runs the commands of `docs/server/backups.md`.
#[test]
fn the_page_works_as_it_is_written() {
    let folder = tempfile::tempdir().unwrap();
    let store = Store::folder(folder.path());
    let server = Server::start(Kind::Cairn, folder.path(), &[]);
    let etcdctl = Etcdctl::new(&tool("etcdctl"), server.url());
    ok(etcdctl.run(&["put", "first", "1"]));
    let typed = |page: &str, words: &str, moment: &str| {
        let members = "10.0.0.1:2379,10.0.0.2:2379,10.0.0.3:2379";
        let words = pages::command(page, words)
            .replace("/backups/db", &store.place)
            .replace(members, server.url())
            .replace("2026-12-24T18:00:00Z", moment);
        let mut command = Command::new("sh");
        command
            .args(["-c", &format!("exec {words}")])
            .current_dir(folder.path())
            .env_clear()
            .env("PATH", format!("{}:/usr/bin:/bin", programs().display()));
        command
    };
    let printed = |mut command: Command| {
        let output = command.output().unwrap();
        let errors = String::from_utf8_lossy(&output.stderr).into_owned();
        assert!(output.status.success(), "{command:?}: {errors}");
        String::from_utf8(output.stdout).unwrap()
    };
    let archiver = typed("docs/server/backups.md", "backup run --archive", "").spawn();
    let archiver = Archiver(archiver.unwrap());
    store.wait_for(2);
    ok(etcdctl.run(&["put", "orders/17", "paid"]));
    sleep(Duration::from_millis(2500));
    let moment = now();
    sleep(Duration::from_millis(1500));
    ok(etcdctl.run(&["del", "orders/17"]));
    store.wait_for(4);
    archiver.stop();
    assert!(printed(typed("docs/server/backups.md", "backup list", "")).contains("revisions 2 to 4"));
    assert!(printed(typed("docs/server/backups.md", "backup log", "")).contains("put \"paid\""));
    assert!(printed(typed("docs/server/backups.md", "backup now --archive", "")).contains("revision 4 "));
    assert!(printed(typed("docs/server/backups.md", "backup verify", "")).contains("equals the base"));
    let restored = printed(typed("docs/server/backups.md", "backup restore", &moment));
    assert!(restored.contains("revision 3 "), "{restored}");
    assert!(folder.path().join("recovered/member").is_dir());
}

/// Opens the journal and returns its beginning.
async fn follow(
    url: &str,
    after: Option<Position>,
    token: Option<&str>,
) -> Result<FollowResponse, Status> {
    let mut request = Request::new(FollowRequest { after });
    if let Some(token) = token {
        request
            .metadata_mut()
            .insert("token", token.parse().unwrap());
    }
    let mut responses = JournalClient::new(channel(url))
        .follow(request)
        .await?
        .into_inner();
    responses.message().await.map(Option::unwrap)
}

#[tokio::test]
async fn the_journal_is_for_root_and_keeps_secrets() {
    let folder = tempfile::tempdir().unwrap();
    let server = Server::start(Kind::Cairn, folder.path(), &[]);
    let etcdctl = Etcdctl::new(&tool("etcdctl"), server.url());
    let url = server.url();
    let begin = follow(url, None, None)
        .await
        .unwrap()
        .opened
        .unwrap()
        .after
        .unwrap();
    for arguments in [
        &["user", "add", "root:secret"][..],
        &["user", "grant-role", "root", "root"],
        &["user", "add", "ann:hers"],
        &["auth", "enable"],
    ] {
        ok(etcdctl.run(arguments));
    }
    let login = async |name: &str, password: &str| {
        let request = AuthenticateRequest {
            name: name.to_owned(),
            password: password.to_owned(),
        };
        let answer = AuthClient::new(channel(url)).authenticate(request).await;
        answer.unwrap().into_inner().token
    };
    let (root, ann) = (login("root", "secret").await, login("ann", "hers").await);
    let refused = follow(url, Some(begin), None).await.unwrap_err();
    assert_eq!(refused.code(), Code::InvalidArgument, "{refused:?}");
    let refused = follow(url, Some(begin), Some(&ann)).await.unwrap_err();
    assert_eq!(refused.code(), Code::PermissionDenied, "{refused:?}");

    let entries = follow(url, Some(begin), Some(&root)).await.unwrap().entries;
    assert_eq!(entries[0].index(), begin.index + 1);
    let logins = entries.iter().filter_map(|entry| {
        let request = InternalRaftRequest::decode(entry.data().to_vec().as_slice());
        request.unwrap().authenticate
    });
    let logins: Vec<_> = logins.collect();
    assert!(logins.len() >= 2);
    for login in logins {
        assert_eq!(
            (login.password, login.simple_token),
            (String::new(), String::new())
        );
    }
    let other = Position {
        checksum: !begin.checksum,
        ..begin
    };
    let refused = follow(url, Some(other), Some(&root)).await.unwrap_err();
    assert_eq!(refused.code(), Code::FailedPrecondition, "{refused:?}");
    let later = Position {
        index: begin.index + 1000,
        ..begin
    };
    let refused = follow(url, Some(later), Some(&root)).await.unwrap_err();
    assert_eq!(refused.code(), Code::FailedPrecondition, "{refused:?}");
}
