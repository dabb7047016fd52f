//! Point-in-time backups: `cairn backup` against servers, with the archive in a folder or in an object store.

mod buckets;
mod check;
mod clocks;
pub(crate) mod clouds;
mod clusters;
mod damage;
mod empty;
mod gaps;
mod identity;
mod import;
mod inspect;
mod keys;
mod lives;
mod newest;
mod owner;
mod proof;
mod recovery;
mod sites;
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
    client::{channel, short_log_flags},
    etcdctl::assert_success,
    free_port, pages,
    process::signal,
    program, programs_folder, tool,
};
use prost::Message as _;
use proto::{
    cairnpb::{FollowRequest, FollowResponse, Position, journal_client::JournalClient},
    etcdserverpb::{AuthenticateRequest, InternalRaftRequest, auth_client::AuthClient},
};
use serde_json::Value;
use tonic::{Code, Request, Status};

/// Timeout for any wait on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(90);
/// The flag with which etcdctl and `cairn backup` authenticate as root.
const AS_ROOT: &str = "--user=root:secret";
const SECRET_KEY: &str = "/registry/secrets/shop/db";
/// The magic number of zstd files.
const ZSTD_MAGIC: [u8; 4] = [0x28, 0xb5, 0x2f, 0xfd];

/// The location of an archive, and the settings that a process needs to reach it.
struct Store {
    location: String,
    /// The path of the encryption key's file, if the archive is encrypted.
    key: Option<String>,
    /// The environment variables with the address and credentials of the object store.
    variables: BTreeMap<&'static str, String>,
    /// The one of them that has the store's URL.
    endpoint_variable: &'static str,
    /// The processes of the object store, which are killed on drop.
    servers: Vec<Child>,
}

/// Creates the folders of a versitygw S3 server with the bucket `backups` below `folder`, and returns its arguments.
pub fn s3_arguments(folder: &Path, address: &str) -> Vec<String> {
    let buckets = folder.join("buckets");
    // versitygw keeps the metadata of objects in this folder, instead of in extended attributes.
    let sidecar = folder.join("sidecar");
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
        assert!(began.elapsed() < TIMEOUT, "timed out waiting for {what}");
        sleep(Duration::from_millis(100));
    }
}

/// Starts a single member, and returns it with an etcdctl that talks to it.
fn start_single(kind: Kind, folder: &Path, flags: &[&str]) -> (Server, Etcdctl) {
    let server = Server::start(kind, folder, flags);
    let etcdctl = Etcdctl::new(&tool("etcdctl"), server.url());
    (server, etcdctl)
}

/// Writes a key, and returns the revision.
fn put(etcdctl: &Etcdctl, key: &str) -> i64 {
    let response = json(&assert_success(
        etcdctl.run(&["put", key, "1", "-w", "json"]),
    ));
    response["header"]["revision"].as_i64().unwrap()
}

impl Store {
    /// An unencrypted archive in the subfolder `archive`.
    fn folder(folder: &Path) -> Self {
        Self {
            location: folder.join("archive").display().to_string(),
            key: None,
            variables: BTreeMap::new(),
            endpoint_variable: "AWS_ENDPOINT_URL",
            servers: Vec::new(),
        }
    }

    /// An encrypted archive, whose key is in `folder`.
    fn encrypted(folder: &Path, location: &str) -> Self {
        // The encryption key: 32 bytes in base64.
        let key_file = folder.join("key");
        fs::write(&key_file, "MDEyMzQ1Njc4OTAxMjM0NTY3ODkwMTIzNDU2Nzg5MDE=").unwrap();
        let mut store = Self::folder(folder);
        store.location = location.to_owned();
        store.key = Some(key_file.display().to_string());
        store
    }

    /// An encrypted archive on a real S3 server on loopback. `server_flags` are extra flags for that server.
    fn s3(folder: &Path, server_flags: &[String]) -> Self {
        let address = format!("127.0.0.1:{}", free_port());
        let mut command = Command::new(tool("versitygw"));
        command
            .args(server_flags)
            .args(s3_arguments(folder, &address))
            .env_clear();
        let mut store = Self::encrypted(folder, "s3://backups/clusters/a");
        store.start_server(&mut command, &folder.join("s3.log"), &address);
        store.variables.extend([
            ("AWS_ENDPOINT_URL", format!("http://{address}")),
            ("AWS_ACCESS_KEY_ID", "key".to_owned()),
            ("AWS_SECRET_ACCESS_KEY", "secret".to_owned()),
        ]);
        store
    }

    fn start_server(&mut self, command: &mut Command, log: &Path, address: &str) {
        let log = fs::File::create(log).unwrap();
        command.stdout(log.try_clone().unwrap()).stderr(log);
        self.servers.push(command.spawn().unwrap());
        wait_until("the object store", || TcpStream::connect(address).is_ok());
    }

    /// The host and port of the object store.
    fn address(&self) -> String {
        let url = &self.variables[self.endpoint_variable];
        url.split('/').nth(2).unwrap().to_owned()
    }

    /// Builds a `cairn backup` command for this archive. The first argument is the sub-command.
    fn command(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new(program(Kind::Cairn));
        command
            .arg("backup")
            .arg(arguments[0])
            .arg(format!("--archive={}", self.location))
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

    /// Runs a `cairn backup` command that must succeed, and returns its standard output.
    fn run_expecting_success(&self, arguments: &[&str]) -> String {
        let output = self.run(arguments);
        let errors = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "{arguments:?}: {errors}");
        String::from_utf8(output.stdout).unwrap()
    }

    /// Runs a command that must fail with a message that contains `message`.
    fn assert_fails(&self, arguments: &[&str], message: &str) {
        let output = self.run(arguments);
        let errors = String::from_utf8_lossy(&output.stderr);
        assert!(
            output.status.code() == Some(1) && errors.contains(message),
            "{arguments:?}: {errors}"
        );
    }

    /// What `cairn backup list` prints for each cluster history in the archive: its base backups and restorable ranges.
    fn histories(&self) -> Vec<Value> {
        json(&self.run_expecting_success(&["list", "-o", "json"]))["histories"]
            .as_array()
            .unwrap()
            .clone()
    }

    /// Takes a base backup with `cairn backup now`, and returns what the command printed.
    fn take_base(&self, server: &Server) -> Value {
        json(&self.run_expecting_success(&["now", "--endpoints", server.url(), "-o", "json"]))
    }

    /// Restores the archive into a data directory in `folder`.
    fn restore_into(&self, folder: &Path, extra_args: &[&str]) -> Output {
        fs::create_dir_all(folder).unwrap();
        let data_dir_flag = format!("--data-dir={}", folder.join("data").display());
        // The name and peer URL are those with which `start_single` starts the member.
        let restore = [
            "restore",
            &data_dir_flag,
            "--name=m",
            "--initial-cluster=m=http://127.0.0.1:2",
        ];
        self.run(&[&restore[..], extra_args].concat())
    }

    /// Restores the archive into a data directory in `folder`, and starts a member on it.
    fn start_restored(&self, folder: &Path, extra_args: &[&str]) -> (Server, Etcdctl) {
        let output = self.restore_into(folder, extra_args);
        assert!(output.status.success(), "{extra_args:?}: {output:?}");
        start_single(Kind::Cairn, folder, &[])
    }

    /// Waits until the newest history in the archive can be restored up to `revision`, and returns that history.
    fn wait_restorable(&self, revision: i64) -> Value {
        let began = Instant::now();
        loop {
            let output = self.run(&["list", "-w", "json"]);
            // The command prints no JSON until the archiver has written its first object.
            let list: Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
            let histories = list["histories"].as_array().cloned().unwrap_or_default();
            let newest_history = histories.last().cloned().unwrap_or_default();
            let ranges = newest_history["restorable"]
                .as_array()
                .cloned()
                .unwrap_or_default();
            let restorable_up_to = ranges
                .last()
                .map(|range| range["to"]["revision"].as_i64().unwrap());
            if restorable_up_to.is_some_and(|up_to| up_to >= revision) {
                return newest_history;
            }
            assert!(began.elapsed() < TIMEOUT, "revision {revision}: {list}");
            sleep(Duration::from_millis(200));
        }
    }
}

impl Drop for Store {
    fn drop(&mut self) {
        for server in &mut self.servers {
            let _ = server.kill();
            let _ = server.wait();
        }
    }
}

/// A running `cairn backup run`, which archives a server's changes continuously. Dropping it kills the process.
struct Archiver(Child);

impl Archiver {
    fn start(store: &Store, server: &Server, log: &Path, extra_args: &[&str]) -> Self {
        let endpoints = format!("--endpoints={}", server.url());
        let log = fs::File::create(log).unwrap();
        let child = store
            .command(&[&["run", &endpoints], extra_args].concat())
            .stdin(Stdio::null())
            .stdout(log.try_clone().unwrap())
            .stderr(log)
            .spawn();
        Self(child.unwrap())
    }

    /// Stops the archiver with SIGTERM, as Kubernetes does. It must exit successfully.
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

/// The current revision of the member that `etcdctl` talks to.
fn revision(etcdctl: &Etcdctl, extra_args: &[&str]) -> i64 {
    etcdctl.status(extra_args)["header"]["revision"]
        .as_i64()
        .unwrap()
}

/// The state that a restore must reproduce: all keys with their metadata, all leases, all users, and the roles of
/// `ann`.
fn dump_state(etcdctl: &Etcdctl, extra_args: &[&str]) -> Value {
    let run = |arguments: &[&str]| assert_success(etcdctl.run(&[arguments, extra_args].concat()));
    let keys = json(&run(&["get", "", "--prefix", "-w", "json"]))["kvs"].clone();
    // The first line of the output is the number of leases. The others are their IDs.
    let mut leases: Vec<String> = run(&["lease", "list"])
        .lines()
        .skip(1)
        .map(str::to_owned)
        .collect();
    leases.sort();
    let lease_details: Vec<Value> = leases
        .iter()
        .map(|lease| {
            let lease = json(&run(&[
                "lease",
                "timetolive",
                lease,
                "--keys",
                "-w",
                "json",
            ]));
            serde_json::json!([lease["granted-ttl"], lease["keys"]])
        })
        .collect();
    serde_json::json!({ "keys": keys, "leases": leases, "granted": lease_details, "users": run(&["user", "list"]),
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

/// The main scenario: a server takes writes, and then all keys are deleted. A restore to a point shortly before the
/// deletion must bring them back.
fn delete_and_restore(store: &Store, folder: &Path) {
    let server = Server::start(Kind::Cairn, folder, &[]);
    let etcdctl = Etcdctl::new(&tool("etcdctl"), server.url());
    let run = |arguments: &[&str]| assert_success(etcdctl.run(&[arguments, &[AS_ROOT]].concat()));

    // Write a key, which gets revision 2, and enable authentication. The archiver's first base backup contains both.
    assert_success(etcdctl.run(&["put", "before/base", "1"]));
    for arguments in [
        &["user", "add", "root:secret"][..],
        &["user", "grant-role", "root", "root"],
        &["auth", "enable"],
    ] {
        assert_success(etcdctl.run(arguments));
    }

    let archiver = Archiver::start(store, &server, &folder.join("archiver.log"), &[AS_ROOT]);
    store.wait_restorable(2);

    write_after_base_backup(&etcdctl);

    // Record the good state. The pauses separate its time clearly from the writes before and after it.
    let state_before_deletion = dump_state(&etcdctl, &[AS_ROOT]);
    let revision_before_deletion = revision(&etcdctl, &[AS_ROOT]);
    sleep(Duration::from_millis(1500));
    let time_before_deletion = now();
    sleep(Duration::from_millis(1500));

    // The accident: all keys and a user are deleted, and the archiver records that too.
    run(&["del", "", "--prefix"]);
    run(&["user", "delete", "ann"]);
    run(&[
        "put",
        SECRET_KEY,
        r#"{"kind":"Secret","apiVersion":"v1","data":{"a":"hunter2"}}"#,
    ]);
    let last_revision = revision(&etcdctl, &[AS_ROOT]);
    store.wait_restorable(last_revision);
    archiver.stop();

    assert_backup_log_shows_users(store);

    // Restores to the time or revision `to`, into the folder `name`. Checks the restored revision, and starts a member.
    let restore = |to: &str, name: &str| {
        let data = folder.join(name);
        let data_dir_flag = format!("--data-dir={}", data.display());
        let printed = store.run_expecting_success(&[
            "restore",
            &format!("--to={to}"),
            "--restore-users",
            &data_dir_flag,
            "--name=m",
            "--initial-cluster=m=http://127.0.0.1:2",
        ]);
        assert!(
            printed.contains(&format!("revision {revision_before_deletion} ")),
            "{printed}"
        );
        let log = folder.join(format!("{name}.log"));
        let mut server = Server::launch_single(Kind::Cairn, &data, log, &[]);
        server.wait_ready();
        server
    };

    // A deleted user comes back only on request.
    let refused = folder.join("refused");
    let to_flag = format!("--to={time_before_deletion}");
    let data_dir_flag = format!("--data-dir={}", refused.display());
    store.assert_fails(
        &["restore", &to_flag, &data_dir_flag],
        r#"the user "ann" was deleted"#,
    );
    assert!(!refused.exists());

    // Restore by time.
    let server_restored_by_time = restore(&time_before_deletion, "by-time");
    let restored_etcdctl = Etcdctl::new(&tool("etcdctl"), server_restored_by_time.url());
    assert_eq!(
        dump_state(&restored_etcdctl, &[AS_ROOT]),
        state_before_deletion
    );
    // Revisions that clients saw after the restored point are not reused, and watchers of old revisions are canceled.
    let restored_revision = revision(&restored_etcdctl, &[AS_ROOT]);
    assert!(
        restored_revision > last_revision,
        "{restored_revision} {last_revision}"
    );
    let old_read = restored_etcdctl.run(&[
        "get",
        "k/00",
        &format!("--rev={revision_before_deletion}"),
        AS_ROOT,
    ]);
    assert!(old_read.errors.contains("compacted"), "{old_read:?}");
    // Passwords and permissions are those of the restored point.
    assert_success(restored_etcdctl.run(&["get", "k/00", "--user=ann:hers"]));
    drop(server_restored_by_time);

    // Restore by revision.
    let server_restored_by_revision = restore(
        &format!("revision={revision_before_deletion}"),
        "by-revision",
    );
    let restored_etcdctl = Etcdctl::new(&tool("etcdctl"), server_restored_by_revision.url());
    assert_eq!(
        dump_state(&restored_etcdctl, &[AS_ROOT]),
        state_before_deletion
    );

    // A real etcd starts on the snapshot, restored with etcd's own tool.
    let snapshot = folder.join("snapshot.db");
    store.run_expecting_success(&[
        "restore",
        &to_flag,
        "--restore-users",
        &format!("--snapshot={}", snapshot.display()),
    ]);
    let etcd = start_etcd_on_snapshot(&snapshot, folder);
    let restored_etcdctl = Etcdctl::new(&tool("etcdctl"), etcd.url());
    assert_eq!(
        dump_state(&restored_etcdctl, &[AS_ROOT]),
        state_before_deletion
    );
}

/// Adds a user, a role, a lease and keys that no base backup contains. Deletes the key that the base backup does
/// contain.
fn write_after_base_backup(etcdctl: &Etcdctl) {
    let run = |arguments: &[&str]| assert_success(etcdctl.run(&[arguments, &[AS_ROOT]].concat()));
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

    // The lease outlives the test. etcdctl prints `lease <ID> granted …`.
    let grant_output = run(&["lease", "grant", "6000"]);
    let lease_flag = format!(
        "--lease={}",
        grant_output.split_whitespace().nth(1).unwrap()
    );
    // 30 writes to 20 keys: the first ten keys are written twice, `k/00` with "0" and then "20".
    for n in 0..30 {
        run(&["put", &format!("k/{:02}", n % 20), &n.to_string()]);
    }
    run(&["put", "k/leased", "1", &lease_flag]);
    run(&["del", "k/07"]);
    run(&["del", "before/base"]);
}

/// Checks that `cairn backup log` shows which user changed a key, also for a request that deleted other keys too.
fn assert_backup_log_shows_users(store: &Store) {
    let log: Vec<Value> = store
        .run_expecting_success(&["log", "--key=k/00", "-w", "json"])
        .lines()
        .map(json)
        .collect();
    let column = |name: &str| -> Vec<&str> {
        log.iter()
            .map(|change| change[name].as_str().unwrap())
            .collect()
    };
    // The key was written twice, and then deleted with all other keys.
    assert_eq!(column("change"), ["put", "put", "delete"], "{log:?}");
    assert_eq!(column("user"), ["root", "root", "root"], "{log:?}");
    assert_eq!(log[1]["before"], log[0]["after"], "{log:?}");

    let text = store.run_expecting_success(&["log", "--key=k/00"]);
    assert!(text.contains("put by root \"20\", before \"0\""));

    // The value of a Secret is hidden, also in base64.
    let log = |flag| store.run_expecting_success(&["log", "--key", SECRET_KEY, flag]);
    assert!(log("--show-secrets").contains("hunter2"));
    assert!(!log("-wsimple").contains("hunter2"));
    assert_eq!(json(&log("-wjson"))["after"]["isHidden"], true);
}

/// Restores a snapshot file with etcdutl, and starts real etcd on the result.
fn start_etcd_on_snapshot(snapshot: &Path, folder: &Path) -> Server {
    // The name and the unused peer URL below are those with which `Server::launch_single` starts the member.
    let data = folder.join("of-etcdutl");
    let output = Command::new(tool("etcdutl"))
        .args(["snapshot", "restore"])
        .arg(snapshot)
        .arg(format!("--data-dir={}", data.display()))
        .args(["--name=m", "--initial-cluster=m=http://127.0.0.1:2"])
        .arg("--initial-advertise-peer-urls=http://127.0.0.1:2")
        .output()
        .unwrap();
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{errors}");

    let mut etcd = Server::launch_single(Kind::Etcd, &data, folder.join("etcd.log"), &[]);
    etcd.wait_ready();
    etcd
}

#[test]
#[ignore = "the gate does the same with S3: make full SHARD=clouds"]
fn deleted_keys_are_restored_from_folder() {
    let folder = tempfile::tempdir().unwrap();
    delete_and_restore(&Store::folder(folder.path()), folder.path());
}

#[test]
fn deleted_keys_are_restored_from_s3() {
    let folder = tempfile::tempdir().unwrap();
    let store = Store::s3(folder.path(), &[]);
    delete_and_restore(&store, folder.path());

    // The data objects are encrypted, and only JSON metadata is not. `unseal` decrypts them with Google's Tink library,
    // without any of Cairn's code. The plaintext must be zstd.
    let archive = folder.path().join("buckets/backups/clusters/a");
    let objects = files(&archive.join("v1"));
    let (encrypted, plain): (Vec<_>, Vec<_>) = objects
        .into_iter()
        .partition(|path| path.extension().is_some_and(|extension| extension == "enc"));
    assert!(encrypted.len() >= 2 && plain.iter().all(|path| path.extension().unwrap() == "json"));
    for path in encrypted {
        let output = Command::new(tool("unseal"))
            // `unseal` takes the key file and the object's name, and reads the object from its standard input.
            .arg(store.key.as_ref().unwrap())
            .arg(path.strip_prefix(&archive).unwrap())
            .stdin(fs::File::open(&path).unwrap())
            .output()
            .unwrap();
        let errors = String::from_utf8_lossy(&output.stderr);
        assert!(
            output.stdout.starts_with(&ZSTD_MAGIC),
            "{}: {errors}",
            path.display()
        );
    }
}

/// All files below a folder.
fn files(folder: &Path) -> Vec<PathBuf> {
    fs::read_dir(folder)
        .unwrap()
        .map(|entry| entry.unwrap().path())
        .flat_map(|path| {
            if path.is_dir() {
                files(&path)
            } else {
                vec![path]
            }
        })
        .collect()
}

/// Writes 1.2 MB, enough for members with [`short_log_flags`] to truncate their Raft log.
fn overflow_log(etcdctl: &Etcdctl) {
    for n in 0..60 {
        assert_success(
            etcdctl.run_with_input(&["put", &format!("long/{}", n % 3)], &"x".repeat(20_000)),
        );
    }
}

#[test]
fn new_base_closes_gap() {
    let folder = tempfile::tempdir().unwrap();
    let store = Store::folder(folder.path());
    let flags = short_log_flags(Kind::Cairn);
    let flags: Vec<&str> = flags.iter().map(String::as_str).collect();
    let server = Server::start(Kind::Cairn, folder.path(), &flags);
    let etcdctl = Etcdctl::new(&tool("etcdctl"), server.url());
    let put = |key| put(&etcdctl, key);

    // The first archiver takes a base backup, and archives the next write without errors. `put` returns the revision.
    put("a");
    let archiver = Archiver::start(&store, &server, &folder.path().join("first.log"), &[]);
    store.wait_restorable(put("b"));
    archiver.stop();
    let log = fs::read_to_string(folder.path().join("first.log")).unwrap();
    assert!(!log.contains(r#""level":"error""#), "{log}");

    // A restarted archiver resumes where the first one stopped: there is still one restorable range and one base.
    let archiver = Archiver::start(&store, &server, &folder.path().join("second.log"), &[]);
    let history = store.wait_restorable(put("c"));
    archiver.stop();
    assert_eq!(
        history["restorable"].as_array().unwrap().len(),
        1,
        "{history}"
    );
    assert_eq!(history["bases"].as_array().unwrap().len(), 1, "{history}");

    // While no archiver runs, the member truncates its log beyond the last archived entry.
    let last_index = history["restorable"][0]["to"]["index"].as_u64().unwrap();
    overflow_log(&etcdctl);
    wait_until("a truncated log", || {
        server.log().contains("compacted Raft logs")
    });
    let archiver = Archiver::start(&store, &server, &folder.path().join("third.log"), &[]);
    let newest_revision = put("d");
    let history = store.wait_restorable(newest_revision);
    archiver.stop();

    // The third archiver had to take a new base. An index in the gap between the two ranges cannot be restored.
    let ranges = history["restorable"].as_array().unwrap();
    assert_eq!(ranges.len(), 2, "{history}");
    let snapshot_flag = format!("--snapshot={}", folder.path().join("none").display());
    let output = store.run(&[
        "restore",
        &format!("--to=index={}", last_index + 1),
        &snapshot_flag,
    ]);
    let errors = String::from_utf8_lossy(&output.stderr).into_owned();
    assert!(
        !output.status.success() && errors.contains("missing"),
        "{errors}"
    );

    // The newest point can be restored.
    let printed = store.run_expecting_success(&["restore", &snapshot_flag]);
    assert!(
        printed.contains(&format!("revision {newest_revision} ")),
        "{printed}"
    );
}

/// Runs the commands of `docs/server/backups.md`.
#[test]
fn documented_commands_work() {
    let folder = tempfile::tempdir().unwrap();
    let store = Store::folder(folder.path());
    let server = Server::start(Kind::Cairn, folder.path(), &[]);
    let etcdctl = Etcdctl::new(&tool("etcdctl"), server.url());
    assert_success(etcdctl.run(&["put", "first", "1"]));

    // Finds the page's command that contains `needle`, and replaces its example archive, endpoints and time. Each call
    // spells out the page, because the test of documented commands looks for it in the source.
    let documented_command = |page: &str, needle: &str, time: &str| {
        let example_endpoints = "10.0.0.1:2379,10.0.0.2:2379,10.0.0.3:2379";
        let line = pages::command(page, needle)
            .replace("/backups/db", &store.location)
            .replace(example_endpoints, server.url())
            .replace("2026-12-24T18:00:00Z", time);
        let mut command = Command::new("sh");
        command
            .args(["-c", &format!("exec {line}")])
            .current_dir(folder.path())
            .env_clear()
            .env(
                "PATH",
                format!("{}:/usr/bin:/bin", programs_folder().display()),
            );
        command
    };
    let stdout_of = |mut command: Command| {
        let output = command.output().unwrap();
        let errors = String::from_utf8_lossy(&output.stderr).into_owned();
        assert!(output.status.success(), "{command:?}: {errors}");
        String::from_utf8(output.stdout).unwrap()
    };

    // Only the restore command contains a time.
    let no_time = "";

    // Archive three revisions: 2 is the first key, 3 writes an order, and 4 deletes it. `time` lies between 3 and 4.
    let archiver =
        documented_command("docs/server/backups.md", "backup run --archive", no_time).spawn();
    let archiver = Archiver(archiver.unwrap());
    store.wait_restorable(2);
    assert_success(etcdctl.run(&["put", "orders/17", "paid"]));
    // The pauses separate `time` clearly from the writes before and after it.
    sleep(Duration::from_millis(2500));
    let time = now();
    sleep(Duration::from_millis(1500));
    assert_success(etcdctl.run(&["del", "orders/17"]));
    store.wait_restorable(4);
    archiver.stop();

    let list_output = stdout_of(documented_command(
        "docs/server/backups.md",
        "backup list",
        no_time,
    ));
    assert!(list_output.contains("revisions 2 to 4"));
    let log_output = stdout_of(documented_command(
        "docs/server/backups.md",
        "backup log",
        no_time,
    ));
    assert!(log_output.contains("put \"paid\""));
    let now_output = stdout_of(documented_command(
        "docs/server/backups.md",
        "backup now --archive",
        no_time,
    ));
    assert!(now_output.contains("revision 4 "));
    let verify_output = stdout_of(documented_command(
        "docs/server/backups.md",
        "backup verify",
        no_time,
    ));
    assert!(verify_output.contains("equals the base"));

    // A restore to `time` ends at revision 3, before the order was deleted.
    let restored = stdout_of(documented_command(
        "docs/server/backups.md",
        "backup restore",
        &time,
    ));
    assert!(restored.contains("revision 3 "), "{restored}");
    assert!(folder.path().join("recovered/member").is_dir());
}

/// Follows a member's journal, the stream of Raft entries that archivers read, and returns the first response. `token`
/// is an auth token.
async fn follow_journal(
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
    JournalClient::new(channel(url))
        .follow(request)
        .await?
        .into_inner()
        .message()
        .await
        .map(Option::unwrap)
}

#[tokio::test]
async fn journal_requires_root_and_omits_secrets() {
    let folder = tempfile::tempdir().unwrap();
    let server = Server::start(Kind::Cairn, folder.path(), &[]);
    let etcdctl = Etcdctl::new(&tool("etcdctl"), server.url());
    let url = server.url();
    // Before authentication is enabled, a call needs no token. Without a position, it reports where the journal begins.
    let start = follow_journal(url, None, None)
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
        assert_success(etcdctl.run(arguments));
    }

    let login = async |name: &str, password: &str| {
        let request = AuthenticateRequest {
            name: name.to_owned(),
            password: password.to_owned(),
        };
        AuthClient::new(channel(url))
            .authenticate(request)
            .await
            .unwrap()
            .into_inner()
            .token
    };
    let root_token = login("root", "secret").await;
    let ann_token = login("ann", "hers").await;

    // With authentication, a call without a token is refused (with etcd's code for that), and so is a user other than
    // root.
    let refused = follow_journal(url, Some(start), None).await.unwrap_err();
    assert_eq!(refused.code(), Code::InvalidArgument, "{refused:?}");
    let refused = follow_journal(url, Some(start), Some(&ann_token))
        .await
        .unwrap_err();
    assert_eq!(refused.code(), Code::PermissionDenied, "{refused:?}");

    // Root gets the entries. Those of the two logins above contain neither the password nor the token.
    let entries = follow_journal(url, Some(start), Some(&root_token))
        .await
        .unwrap()
        .entries;
    assert_eq!(entries[0].index(), start.index + 1);
    let logins: Vec<_> = entries
        .iter()
        .filter_map(|entry| {
            InternalRaftRequest::decode(entry.data().to_vec().as_slice())
                .unwrap()
                .authenticate
        })
        .collect();
    assert!(logins.len() >= 2);
    for login in logins {
        assert_eq!(
            (login.password, login.simple_token),
            (String::new(), String::new())
        );
    }

    // A position that is not in the member's log is refused: one with another checksum, and one beyond the end.
    let diverged = Position {
        checksum: !start.checksum,
        ..start
    };
    let refused = follow_journal(url, Some(diverged), Some(&root_token))
        .await
        .unwrap_err();
    assert_eq!(refused.code(), Code::FailedPrecondition, "{refused:?}");
    let future = Position {
        index: start.index + 1000,
        ..start
    };
    let refused = follow_journal(url, Some(future), Some(&root_token))
        .await
        .unwrap_err();
    assert_eq!(refused.code(), Code::FailedPrecondition, "{refused:?}");
}
