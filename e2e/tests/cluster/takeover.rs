//! Data of etcd 3.4 and 3.5. Cairn takes over a single member, which can be rolled back. It refuses other data, and
//! peers of these versions, before anything is written. The procedure that the error message names works.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
    time::{Duration, Instant},
};

use e2e::{
    Etcdctl, Kind, Member, Server,
    client::{
        LIMIT, add_voter, channel, eventually, get, ids, leader, put, remove_member, status,
        transfer_leadership,
    },
    etcdctl::ok,
    failpoints::died_at,
    process::{contents, export, run_subcommand},
    program, tool,
};
use proto::etcdserverpb::{MemberAddRequest, MemberListRequest, cluster_client::ClusterClient};
use serde_json::Value;

/// Failpoints in the conversion of an old member's data.
pub const FAILPOINTS: &[&str] = &[
    "importBeforeFlush=panic",
    "takeoverAfterConvert=panic",
    "takeoverBeforeAside=panic",
];
const POLL_INTERVAL: Duration = Duration::from_millis(20);
const ROOT: &str = "--user=root:first";
/// Makes etcd take raft snapshots, so that its members are in a `.snap` file instead of the log.
const FREQUENT_SNAPSHOTS: &str = "--snapshot-count=5";
/// Keeps etcd from committing its database, so that a kill leaves recent writes only in the log.
const LAZY_DATABASE: &str = "--backend-batch-interval=1h";

/// One member and its data directory, on which any kind of server can be started.
struct MemberDir<'a> {
    folder: &'a Path,
    member: Member,
}

impl<'a> MemberDir<'a> {
    fn new(folder: &'a Path, name: &str) -> Self {
        let member = Member::new(Kind::Cairn, name);
        Self { folder, member }
    }

    fn data(&self) -> PathBuf {
        self.folder.join(self.member.name())
    }

    fn database(&self) -> PathBuf {
        self.data().join("member/snap/db")
    }

    fn as_kind(&self, kind: Kind, flags: &[&str]) -> Member {
        let common = ["--bcrypt-cost=4", "--strict-reconfig-check=false"];
        let flags = common.iter().chain(flags).map(|&flag| flag.to_owned());
        self.member
            .clone()
            .with_kind(kind)
            .with_flags(flags.collect())
    }

    fn launch(&self, kind: Kind, flags: &[&str]) -> Server {
        let member = self.as_kind(kind, flags);
        member.launch(self.folder, &[&member], "new")
    }

    fn start(&self, kind: Kind, flags: &[&str]) -> Server {
        let mut server = self.launch(kind, flags);
        server.wait_ready();
        server
    }

    /// Starts Cairn, which must refuse the data with this text and change no byte of it.
    fn assert_refused(&self, text: &str) {
        let before = contents(&self.data());
        let log = wait_for_failure(self.launch(Kind::Cairn, &[]));
        assert!(log.contains(text), "{log}");
        assert_eq!(contents(&self.data()), before);
    }

    /// Starts Cairn, which dies at a failpoint.
    fn crash_at(&self, terms: &str) {
        let member = self.as_kind(Kind::Cairn, &[]).with_failpoints(terms);
        let log = wait_for_failure(member.launch(self.folder, &[&member], "new"));
        assert_eq!(died_at(&log), terms.split('=').next(), "{log}");
    }

    /// Replaces the data with a snapshot, by the `snapshot restore` of `program`.
    fn restore(&self, program: &Path, snapshot: &Path, cluster: &[&MemberDir<'_>]) {
        let _ = fs::remove_dir_all(self.data());
        let pairs: Vec<String> = cluster.iter().map(|dir| dir.member.pair()).collect();
        let output = Command::new(program)
            .args(["snapshot", "restore"])
            .arg(snapshot)
            .arg(format!("--data-dir={}", self.data().display()))
            .arg(format!("--name={}", self.member.name()))
            .arg(format!("--initial-cluster={}", pairs.join(",")))
            .arg(format!(
                "--initial-advertise-peer-urls={}",
                self.member.peer_url()
            ))
            .output()
            .unwrap();
        assert!(output.status.success(), "{output:?}");
    }

    /// Makes the database claim a cluster version of 3.6, so that Cairn imports it as it is.
    fn claim_version_3_6(&self) {
        let mut replace = Command::new(tool("bolttool"));
        replace.arg("replace").arg(self.database());
        let replaced = replace.args(["cluster", "3.4.0", "3.6.0"]).status();
        assert!(replaced.unwrap().success());
    }
}

/// Waits until a server has failed without serving, and returns its log.
fn wait_for_failure(mut server: Server) -> String {
    let began = Instant::now();
    while server.ended().is_none() {
        assert!(
            !server.is_ready() && began.elapsed() < LIMIT,
            "the server did not fail"
        );
        std::thread::sleep(POLL_INTERVAL);
    }
    assert!(!server.ended().unwrap().success());
    server.log()
}

fn wait_for_log(server: &Server, text: &str) {
    let began = Instant::now();
    while !server.log().contains(text) {
        assert!(began.elapsed() < LIMIT, "{text:?} is missing");
        std::thread::sleep(POLL_INTERVAL);
    }
}

fn etcdctl(server: &Server) -> Etcdctl {
    Etcdctl::new(&tool("etcdctl"), server.url())
}

fn run(server: &Server, line: &str) -> String {
    ok(etcdctl(server).run(&line.split(' ').collect::<Vec<_>>()))
}

/// The revision, and all keys with their values, revisions and leases.
fn dump_keys(server: &Server) -> (Value, Value) {
    let printed = run(server, &format!("get --from-key ! -w json {ROOT}"));
    let mut found: Value = serde_json::from_str(&printed).unwrap();
    (found["header"]["revision"].take(), found["kvs"].take())
}

/// Enough writes for a raft snapshot with [`FREQUENT_SNAPSHOTS`].
async fn write_keys(server: &Server) {
    for number in 0..12 {
        put(
            server.url(),
            &format!("k{}", number % 5),
            &number.to_string(),
        )
        .await;
    }
}

fn save_snapshot(server: &Server, folder: &Path, flags: &[&str]) -> PathBuf {
    let file = folder.join("snapshot.db");
    let _ = fs::remove_file(&file);
    let endpoints = format!("--endpoints={}", server.url());
    let save = ["snapshot", "save", file.to_str().unwrap(), &endpoints];
    let (code, _, errors) = run_subcommand(&program(Kind::Cairn), &[&save, flags].concat());
    assert_eq!(code, Some(0), "{errors}");
    file
}

/// For each member that a server lists, whether it is a learner.
async fn learners(server: &Server) -> Vec<bool> {
    let mut client = ClusterClient::new(channel(server.url()));
    let list = async || client.member_list(MemberListRequest::default()).await;
    eventually("list", list)
        .await
        .into_inner()
        .members
        .iter()
        .map(|member| member.is_learner)
        .collect()
}

/// Takes over a member with a lease and users, restarts and exports it, goes back, and takes it over again.
async fn take_over_and_roll_back(kind: Kind) {
    let folder = tempfile::tempdir().unwrap();
    let dir = MemberDir::new(folder.path(), "m");
    let mut old = dir.start(kind, &[FREQUENT_SNAPSHOTS]);
    write_keys(&old).await;
    let identity = status(old.url()).await.header.unwrap();
    let granted = run(&old, "lease grant 3600");
    let lease = granted.split(' ').nth(1).unwrap();
    run(&old, &format!("put leased v --lease={lease}"));
    for line in [
        "compact 6",
        "user add root:first",
        "user grant-role root root",
        "auth enable",
    ] {
        run(&old, line);
    }
    let expected = dump_keys(&old);
    old.stop();

    let mut cairn = dir.start(Kind::Cairn, &[]);
    assert_eq!(dump_keys(&cairn), expected);
    assert_ne!(etcdctl(&cairn).run(&["get", "k0"]).code, 0);
    let found = etcdctl(&cairn).status(&[ROOT]);
    assert_eq!(found["header"]["member_id"], identity.member_id);
    assert_eq!(found["header"]["cluster_id"], identity.cluster_id);
    run(&cairn, &format!("put later v --lease={lease} {ROOT}"));
    let expected = dump_keys(&cairn);
    wait_for_log(&cairn, "cluster version is updated");
    cairn.kill();
    cairn.restart();
    assert_eq!(dump_keys(&cairn), expected);
    let snapshot = save_snapshot(&cairn, folder.path(), &[ROOT]);
    cairn.stop();

    let exported = MemberDir::new(folder.path(), "exported");
    let output = export(&dir.data(), &exported.data());
    assert!(output.status.success(), "{output:?}");
    assert_eq!(dump_keys(&exported.start(Kind::Etcd, &[])), expected);

    dir.restore(&program(Kind::Cairn), &snapshot, &[&dir]);
    let mut old = dir.start(kind, &[]);
    assert_eq!(dump_keys(&old), expected);
    run(&old, &format!("lease revoke {lease} {ROOT}"));
    let without_lease = dump_keys(&old);
    assert_eq!(without_lease.1.as_array().unwrap().len(), 5);
    old.stop();
    old.restart();
    old.stop();
    assert_eq!(dump_keys(&dir.start(Kind::Cairn, &[])), without_lease);
}

#[tokio::test]
async fn single_etcd34_is_taken_over_and_rolled_back() {
    take_over_and_roll_back(Kind::Etcd34).await;
}

#[tokio::test]
async fn single_etcd3512_is_taken_over_and_rolled_back() {
    take_over_and_roll_back(Kind::Etcd3512).await;
}

#[tokio::test]
#[ignore = "builds one more etcd: make full SHARD=slow"]
async fn newest_etcd35_is_handled_like_3512() {
    take_over_and_roll_back(Kind::Etcd35).await;
    assert_cluster_refused(Kind::Etcd35).await;
    assert_peers_refused(Kind::Etcd35).await;
    assert_v2_keys_refused(Kind::Etcd35, &[FREQUENT_SNAPSHOTS]).await;
}

/// The log has a plaintext password and v2 requests. Any member that got those entries would exit.
#[tokio::test]
async fn takeover_keeps_log_only_writes_without_replicating_them() {
    let folder = tempfile::tempdir().unwrap();
    let dir = MemberDir::new(folder.path(), "m");
    let mut old = dir.start(Kind::Etcd34, &[LAZY_DATABASE]);
    write_keys(&old).await;
    run(&old, "user add root:first");
    let expected = dump_keys(&old);
    old.kill();

    let cairn = dir.start(Kind::Cairn, &[]);
    assert_eq!(dump_keys(&cairn), expected);
    wait_for_log(&cairn, "cluster version is updated");
    let new = Member::new(Kind::Etcd, "new");
    let (_, etcd) = add_voter(cairn.url(), &new, &[&dir.member, &new], folder.path()).await;
    run(&etcd, "user grant-role root root");
    run(&etcd, "auth enable");
    assert_eq!(dump_keys(&etcd), expected);
}

/// The database lists the members of the snapshot's cluster.
#[tokio::test]
async fn takeover_drops_stale_members_of_etcd34_restore() {
    let folder = tempfile::tempdir().unwrap();
    let source = MemberDir::new(folder.path(), "gone").start(Kind::Etcd34, &[]);
    write_keys(&source).await;
    let snapshot = save_snapshot(&source, folder.path(), &[]);
    let expected = dump_keys(&source);
    let dir = MemberDir::new(folder.path(), "m");
    for has_run in [false, true] {
        dir.restore(&tool("etcdctl34"), &snapshot, &[&dir]);
        if has_run {
            dir.start(Kind::Etcd34, &[]).stop();
        }
        let cairn = dir.start(Kind::Cairn, &[]);
        assert_eq!(dump_keys(&cairn), expected);
        assert_eq!(learners(&cairn).await, [false]);
    }

    // Such members survive upgrades of etcd.
    dir.restore(&tool("etcdctl34"), &snapshot, &[&dir]);
    let mut old = dir.start(Kind::Etcd34, &[]);
    wait_for_log(&old, "set the initial cluster version");
    put(old.url(), "k", "v").await;
    old.stop();
    dir.claim_version_3_6();
    dir.assert_refused("raft's configuration disagree about member");
}

/// Three members, two of them promoted from learners, as kubeadm does. 3.5.12 stores no promotion in its database.
async fn assert_cluster_refused(kind: Kind) {
    let folder = tempfile::tempdir().unwrap();
    let dirs = ["a", "b", "c"].map(|name| MemberDir::new(folder.path(), name));
    let members = dirs.each_ref().map(|dir| dir.as_kind(kind, &[]));
    let mut servers = vec![dirs[0].start(kind, &[])];
    for count in 2..=3 {
        let all: Vec<&Member> = members[..count].iter().collect();
        let (_, server) = add_voter(servers[0].url(), all[count - 1], &all, folder.path()).await;
        servers.push(server);
    }
    write_keys(&servers[0]).await;
    let expected = dump_keys(&servers[2]);
    let snapshot = save_snapshot(&servers[0], folder.path(), &[]);

    servers[0].stop();
    dirs[0].assert_refused("its cluster has 3 members");
    servers[0].restart();
    assert_eq!(dump_keys(&servers[0]), expected);

    // A promoted member that is left alone is a learner in its own database.
    let ids = ids(&servers).await;
    let leader_id = leader(servers[2].url()).await;
    let leader_index = ids.iter().position(|id| *id == leader_id).unwrap();
    transfer_leadership(servers[leader_index].url(), ids[2]).await;
    for id in &ids[..2] {
        remove_member(servers[2].url(), *id).await;
    }
    servers[2].stop();
    drop(servers);
    let survivor = dirs[2].start(Kind::Cairn, &[]);
    assert_eq!(dump_keys(&survivor), expected);
    assert_eq!(learners(&survivor).await, [false]);
    drop(survivor);

    // The procedure that the error message names: restore each member from a snapshot.
    for dir in &dirs {
        dir.restore(&program(Kind::Cairn), &snapshot, &dirs.each_ref());
    }
    let cairns = dirs.each_ref().map(|dir| dir.as_kind(Kind::Cairn, &[]));
    for cairn in &Server::found(folder.path(), &cairns) {
        assert_eq!(dump_keys(cairn), expected);
    }
}

#[tokio::test]
async fn member_of_old_cluster_is_refused_unchanged() {
    assert_cluster_refused(Kind::Etcd3512).await;
}

async fn assert_peers_refused(kind: Kind) {
    let folder = tempfile::tempdir().unwrap();
    let dirs = ["a", "b", "c", "d"].map(|name| MemberDir::new(folder.path(), name));
    let [first, joining, early, late] = &dirs;

    // Cairn is added to a cluster that runs, or is started as one of its initial members.
    let mut old = first.start(kind, &[]);
    let add = MemberAddRequest {
        peer_ur_ls: vec![joining.member.peer_url().to_owned()],
        is_learner: true,
    };
    let mut client = ClusterClient::new(channel(old.url()));
    eventually("add", async || client.member_add(add.clone()).await).await;
    let both = [&first.member, &joining.member];
    for state in ["existing", "new"] {
        let log = wait_for_failure(joining.member.launch(folder.path(), &both, state));
        assert!(log.contains("only with etcd 3.6 or later"), "{log}");
        assert!(!joining.data().exists());
    }
    put(old.url(), "k", "v").await;
    old.stop();
    first.assert_refused("its cluster has 2 members");

    // The old member starts after Cairn has checked its peers. They exchange no messages.
    let both = [&early.member, &late.member];
    let cairn = early.member.launch(folder.path(), &both, "new");
    wait_for_log(&cairn, "founded a cluster");
    let mut old = late.as_kind(kind, &[]).launch(folder.path(), &both, "new");
    wait_for_log(&cairn, "no messages are exchanged with it");
    wait_for_log(&old, "compatib");
    assert!(old.ended().is_none() && !old.is_ready() && !cairn.is_ready());
}

#[tokio::test]
async fn old_peers_are_refused_before_any_proposal() {
    assert_peers_refused(Kind::Etcd34).await;
    assert_peers_refused(Kind::Etcd3512).await;
}

async fn assert_v2_keys_refused(kind: Kind, flags: &[&str]) {
    let folder = tempfile::tempdir().unwrap();
    let dir = MemberDir::new(folder.path(), "m");
    let mut old = dir.start(kind, &[flags, &["--enable-v2"]].concat());
    let written = Command::new("curl")
        .args(["-fsS", "--noproxy", "*", "-X", "PUT", "-d", "value=db1"])
        .arg(format!("{}/v2/keys/service/leader", old.url()))
        .output();
    assert!(written.unwrap().status.success());
    write_keys(&old).await;
    let expected = dump_keys(&old);
    old.stop();

    dir.assert_refused("/service/leader");
    dir.assert_refused("--cairn-drop-v2-keys");
    let mut cairn = dir.start(Kind::Cairn, &["--cairn-drop-v2-keys"]);
    assert!(cairn.log().contains("dropping the keys of the v2 API"));
    cairn.stop();
    assert_eq!(dump_keys(&dir.start(Kind::Cairn, &[])), expected);
}

/// The key is in the log, or in the last raft snapshot.
#[tokio::test]
async fn v2_keys_are_dropped_only_with_flag() {
    assert_v2_keys_refused(Kind::Etcd34, &[]).await;
    assert_v2_keys_refused(Kind::Etcd3512, &[FREQUENT_SNAPSHOTS]).await;
}

#[tokio::test]
async fn either_server_starts_after_failed_takeover() {
    let folder = tempfile::tempdir().unwrap();
    let dir = MemberDir::new(folder.path(), "m");
    let mut old = dir.start(Kind::Etcd34, &[FREQUENT_SNAPSHOTS]);
    write_keys(&old).await;
    for terms in FAILPOINTS {
        old.stop();
        dir.crash_at(terms);
        old.restart();
        put(old.url(), terms, "v").await;
    }
    let expected = dump_keys(&old);
    // Without a change of keys, etcd 3.4 records no progress in its database.
    old.stop();
    old.restart();
    old.stop();

    for terms in FAILPOINTS {
        dir.crash_at(terms);
    }
    assert_eq!(dump_keys(&dir.start(Kind::Cairn, &[])), expected);
    assert!(!dir.database().exists());
}

#[tokio::test]
async fn denied_request_at_log_end_stops_takeover() {
    let folder = tempfile::tempdir().unwrap();
    let dir = MemberDir::new(folder.path(), "m");
    let mut old = dir.start(Kind::Etcd34, &[]);
    for line in [
        "user add root:first",
        "user add app:second",
        "user grant-role root root",
        "auth enable",
    ] {
        run(&old, line);
    }
    run(&old, &format!("put k v {ROOT}"));
    let denied = etcdctl(&old).run(&["put", "k", "w", "--user=app:second"]);
    assert_ne!(denied.code, 0);
    old.stop();
    let log = wait_for_failure(dir.launch(Kind::Cairn, &[]));
    assert!(
        log.contains("start that etcd once more, write a key"),
        "{log}"
    );

    old.restart();
    run(&old, &format!("put any v {ROOT}"));
    let expected = dump_keys(&old);
    old.stop();
    assert_eq!(dump_keys(&dir.start(Kind::Cairn, &[])), expected);
}

/// An earlier Cairn imported the database of etcd 3.4 as it was, without a term and raft's configuration.
#[tokio::test]
async fn state_without_term_starts_and_exports() {
    let folder = tempfile::tempdir().unwrap();
    for is_exported in [false, true] {
        let dir = MemberDir::new(folder.path(), &format!("m-{is_exported}"));
        let mut old = dir.start(Kind::Etcd34, &[]);
        wait_for_log(&old, "set the initial cluster version");
        write_keys(&old).await;
        old.stop();
        dir.claim_version_3_6();
        dir.crash_at("engineAfterSwitch=panic");
        fs::remove_file(dir.database()).unwrap();

        let server = if is_exported {
            let exported = MemberDir::new(folder.path(), "exported");
            let output = export(&dir.data(), &exported.data());
            assert!(output.status.success(), "{output:?}");
            exported.start(Kind::Etcd, &[])
        } else {
            dir.start(Kind::Cairn, &[])
        };
        assert_eq!(get(server.url(), "k1", false).await.as_deref(), Some("11"));
    }
}
