//! Starts Cairn on data of etcd 3.4 and 3.5. Cairn takes over a single member, and that can be rolled back. Before it
//! writes anything, Cairn refuses data from a cluster of several members, and refuses to join members of these
//! versions. The procedure that its error message recommends is tested too.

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
    etcdctl::assert_success,
    failpoints::died_at,
    process::{contents, export, run_subcommand},
    program, tool,
};
use proto::etcdserverpb::{MemberAddRequest, MemberListRequest, cluster_client::ClusterClient};
use serde_json::Value;

/// The value of the `serializable` argument of `get` that asks for a linearizable read.
const LINEARIZABLE: bool = false;

/// Failpoints in the conversion of an old member's data.
pub const FAILPOINTS: &[&str] = &[
    "importBeforeFlush=panic",
    "takeoverAfterConvert=panic",
    "takeoverBeforeAside=panic",
];
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The user (`root`) and password (`first`) for etcdctl once authentication is enabled.
const AS_ROOT: &str = "--user=root:first";
/// Makes etcd take raft snapshots, so that its members are in a `.snap` file instead of the log.
const FREQUENT_SNAPSHOTS: &str = "--snapshot-count=5";
/// Keeps etcd from committing its database, so that a kill leaves recent writes only in the log.
const NO_DATABASE_COMMIT_FLAG: &str = "--backend-batch-interval=1h";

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

    /// This member's configuration for a server of the given kind.
    fn config_for(&self, kind: Kind, flags: &[&str]) -> Member {
        let common = ["--bcrypt-cost=4", "--strict-reconfig-check=false"];
        let flags = common.iter().chain(flags).map(|&flag| flag.to_owned());
        self.member
            .clone()
            .with_kind(kind)
            .with_flags(flags.collect())
    }

    fn launch(&self, kind: Kind, flags: &[&str]) -> Server {
        let member = self.config_for(kind, flags);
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

    /// Starts Cairn with a failpoint such as `name=panic`, and asserts that it dies there.
    fn run_cairn_until_crash_at(&self, failpoint: &str) {
        let member = self.config_for(Kind::Cairn, &[]).with_failpoints(failpoint);
        let log = wait_for_failure(member.launch(self.folder, &[&member], "new"));
        assert_eq!(died_at(&log), failpoint.split('=').next(), "{log}");
    }

    /// Replaces the data directory with a snapshot, using the `snapshot restore` command of `program`.
    fn restore(&self, program: &Path, snapshot: &Path, cluster: &[&MemberDir<'_>], flags: &[&str]) {
        let _ = fs::remove_dir_all(self.data());
        let cluster_entries: Vec<String> = cluster
            .iter()
            .map(|dir| dir.member.initial_cluster_entry())
            .collect();
        let output = Command::new(program)
            .args(["snapshot", "restore"])
            .args(flags)
            .arg(snapshot)
            .arg(format!("--data-dir={}", self.data().display()))
            .arg(format!("--name={}", self.member.name()))
            .arg(format!("--initial-cluster={}", cluster_entries.join(",")))
            .arg(format!(
                "--initial-advertise-peer-urls={}",
                self.member.peer_url()
            ))
            .output()
            .unwrap();
        assert!(output.status.success(), "{output:?}");
    }

    /// Makes the database claim a cluster version of 3.6, so that Cairn imports it as it is.
    fn fake_database_version_3_6(&self) {
        let mut replace = Command::new(tool("bolttool"));
        replace.arg("replace").arg(self.database());
        // The arguments are bucket, old value and new value.
        let replaced = replace.args(["cluster", "3.4.0", "3.6.0"]).status();
        assert!(replaced.unwrap().success());
    }
}

/// Waits until a server has failed without serving, and returns its log.
pub(crate) fn wait_for_failure(mut server: Server) -> String {
    let began = Instant::now();
    while server.exit_status().is_none() {
        assert!(
            !server.is_ready() && began.elapsed() < LIMIT,
            "the server did not fail"
        );
        std::thread::sleep(POLL_INTERVAL);
    }
    assert!(!server.exit_status().unwrap().success());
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

/// Runs an etcdctl command, given as one line, which must succeed. Returns its output.
fn run_etcdctl(server: &Server, line: &str) -> String {
    assert_success(etcdctl(server).run(&line.split(' ').collect::<Vec<_>>()))
}

/// The revision, and all keys with their values, revisions and leases.
fn dump_keys(server: &Server) -> (Value, Value) {
    // `!` sorts before every key of these tests.
    let printed = run_etcdctl(server, &format!("get --from-key ! -w json {AS_ROOT}"));
    let mut found: Value = serde_json::from_str(&printed).unwrap();
    (found["header"]["revision"].take(), found["kvs"].take())
}

/// Writes the values 0 to 11 to the keys k0 to k4 in turn. That causes a raft snapshot with [`FREQUENT_SNAPSHOTS`].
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
async fn is_learner_by_member(server: &Server) -> Vec<bool> {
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

/// Takes over a single old etcd member that has a lease and users, rolls back to it, and takes it over again.
async fn take_over_and_roll_back(kind: Kind) {
    let folder = tempfile::tempdir().unwrap();
    let dir = MemberDir::new(folder.path(), "m");
    // Prepare the old etcd with some writes, a lease, a compaction amid those writes, and authentication.
    let mut old = dir.start(kind, &[FREQUENT_SNAPSHOTS]);
    write_keys(&old).await;
    let old_header = status(old.url()).await.header.unwrap();
    let granted = run_etcdctl(&old, "lease grant 3600");
    let lease = granted.split(' ').nth(1).unwrap();
    run_etcdctl(&old, &format!("put leased v --lease={lease}"));
    for line in [
        "compact 6",
        "user add root:first",
        "user grant-role root root",
        "auth enable",
    ] {
        run_etcdctl(&old, line);
    }
    let expected = dump_keys(&old);
    old.stop();

    // Cairn starts on that data with the same keys and IDs, and still requires authentication.
    let mut cairn = dir.start(Kind::Cairn, &[]);
    assert_eq!(dump_keys(&cairn), expected);
    assert_ne!(etcdctl(&cairn).run(&["get", "k0"]).code, 0);
    let found = etcdctl(&cairn).status(&[AS_ROOT]);
    assert_eq!(found["header"]["member_id"], old_header.member_id);
    assert_eq!(found["header"]["cluster_id"], old_header.cluster_id);
    // The lease is still usable, and new writes survive a crash.
    run_etcdctl(&cairn, &format!("put later v --lease={lease} {AS_ROOT}"));
    let expected = dump_keys(&cairn);
    wait_for_log(&cairn, "cluster version is updated");
    cairn.kill();
    cairn.restart();
    assert_eq!(dump_keys(&cairn), expected);
    let snapshot = save_snapshot(&cairn, folder.path(), &[AS_ROOT]);
    cairn.stop();

    // A current etcd starts on Cairn's export.
    let exported = MemberDir::new(folder.path(), "exported");
    let output = export(&dir.data(), &exported.data());
    assert!(output.status.success(), "{output:?}");
    assert_eq!(dump_keys(&exported.start(Kind::Etcd, &[])), expected);

    // Roll back: the old etcd starts on a restored snapshot, and revoking the lease leaves only k0 to k4.
    dir.restore(&program(Kind::Cairn), &snapshot, &[&dir], &["--for-etcd"]);
    let mut old = dir.start(kind, &[]);
    assert_eq!(dump_keys(&old), expected);
    run_etcdctl(&old, &format!("lease revoke {lease} {AS_ROOT}"));
    let dump_without_lease = dump_keys(&old);
    let (_, remaining_keys) = &dump_without_lease;
    assert_eq!(remaining_keys.as_array().unwrap().len(), 5);

    // Cairn takes over the rolled-back member again.
    old.stop();
    old.restart();
    old.stop();
    assert_eq!(dump_keys(&dir.start(Kind::Cairn, &[])), dump_without_lease);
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
#[ignore = "repeats four tests: make full SHARD=slow"]
async fn newest_etcd35_is_handled_like_3512() {
    take_over_and_roll_back(Kind::Etcd35).await;
    assert_cluster_refused(Kind::Etcd35).await;
    assert_peers_refused(Kind::Etcd35).await;
    assert_v2_keys_refused(Kind::Etcd35, &[FREQUENT_SNAPSHOTS]).await;
}

/// Writes that exist only in the old etcd's log must survive the takeover. The entries themselves must not be sent to a
/// new member: they include a plaintext password and v2 requests, which would make that member exit.
#[tokio::test]
async fn takeover_keeps_log_only_writes_without_replicating_them() {
    let folder = tempfile::tempdir().unwrap();
    let dir = MemberDir::new(folder.path(), "m");
    let mut old = dir.start(Kind::Etcd34, &[NO_DATABASE_COMMIT_FLAG]);
    write_keys(&old).await;
    run_etcdctl(&old, "user add root:first");
    let expected = dump_keys(&old);
    old.kill();

    let cairn = dir.start(Kind::Cairn, &[]);
    assert_eq!(dump_keys(&cairn), expected);
    wait_for_log(&cairn, "cluster version is updated");
    // A current etcd joins and has the keys. Enabling authentication works only if it also has the user.
    let new = Member::new(Kind::Etcd, "new");
    let (_, etcd) = add_voter(cairn.url(), &new, &[&dir.member, &new], folder.path()).await;
    run_etcdctl(&etcd, "user grant-role root root");
    run_etcdctl(&etcd, "auth enable");
    assert_eq!(dump_keys(&etcd), expected);
}

/// After a restore by etcd 3.4, the database still lists the members of the snapshot's cluster. Cairn must drop them.
#[tokio::test]
async fn takeover_drops_stale_members_of_etcd34_restore() {
    let folder = tempfile::tempdir().unwrap();
    let source = MemberDir::new(folder.path(), "gone").start(Kind::Etcd34, &[]);
    write_keys(&source).await;
    let snapshot = save_snapshot(&source, folder.path(), &[]);
    let expected = dump_keys(&source);
    let dir = MemberDir::new(folder.path(), "m");
    // Whether or not etcd has run on the restored data, Cairn must list exactly one member, a voter.
    for etcd_has_run in [false, true] {
        dir.restore(&tool("etcdctl34"), &snapshot, &[&dir], &[]);
        if etcd_has_run {
            dir.start(Kind::Etcd34, &[]).stop();
        }
        let cairn = dir.start(Kind::Cairn, &[]);
        assert_eq!(dump_keys(&cairn), expected);
        assert_eq!(is_learner_by_member(&cairn).await, [false]);
    }

    // Stale members survive upgrades of etcd. In a database of version 3.6, Cairn refuses them instead of dropping
    // them.
    dir.restore(&tool("etcdctl34"), &snapshot, &[&dir], &[]);
    let mut old = dir.start(Kind::Etcd34, &[]);
    wait_for_log(&old, "set the initial cluster version");
    put(old.url(), "k", "v").await;
    old.stop();
    dir.fake_database_version_3_6();
    dir.assert_refused("raft's configuration disagree about member");
}

/// Asserts that Cairn refuses the data of one of three members. Two of them were promoted from learners, as kubeadm
/// does it. etcd 3.5.12 does not store a promotion in its database.
async fn assert_cluster_refused(kind: Kind) {
    let folder = tempfile::tempdir().unwrap();
    let dirs = ["a", "b", "c"].map(|name| MemberDir::new(folder.path(), name));
    let members = dirs.each_ref().map(|dir| dir.config_for(kind, &[]));
    let mut servers = vec![dirs[0].start(kind, &[])];
    for count in 2..=3 {
        let all: Vec<&Member> = members[..count].iter().collect();
        let (_, server) = add_voter(servers[0].url(), all[count - 1], &all, folder.path()).await;
        servers.push(server);
    }
    write_keys(&servers[0]).await;
    let expected = dump_keys(&servers[2]);
    let snapshot = save_snapshot(&servers[0], folder.path(), &[]);

    // Cairn refuses the data, and the old etcd still starts on it.
    servers[0].stop();
    dirs[0].assert_refused("its cluster has 3 members");
    servers[0].restart();
    assert_eq!(dump_keys(&servers[0]), expected);

    // Shrink the cluster to one promoted member. Its database still calls it a learner, but Cairn must see a voter.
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
    assert_eq!(is_learner_by_member(&survivor).await, [false]);
    drop(survivor);

    // The procedure that the error message names: restore each member from a snapshot.
    for dir in &dirs {
        dir.restore(&program(Kind::Cairn), &snapshot, &dirs.each_ref(), &[]);
    }
    let cairns = dirs.each_ref().map(|dir| dir.config_for(Kind::Cairn, &[]));
    for cairn in &Server::start_cluster(folder.path(), &cairns) {
        assert_eq!(dump_keys(cairn), expected);
    }
}

#[tokio::test]
async fn member_of_old_cluster_is_refused_unchanged() {
    assert_cluster_refused(Kind::Etcd3512).await;
}

/// Asserts that Cairn does not form a cluster with a member of this old kind.
async fn assert_peers_refused(kind: Kind) {
    let folder = tempfile::tempdir().unwrap();
    let dirs = ["a", "b", "c", "d"].map(|name| MemberDir::new(folder.path(), name));
    let [first, joining, early_cairn, late_etcd] = &dirs;

    // Cairn refuses to start beside a running old member, both as an added member and as an initial one.
    let mut old = first.start(kind, &[]);
    let add = MemberAddRequest {
        peer_ur_ls: vec![joining.member.peer_url().to_owned()],
        is_learner: true,
    };
    let mut client = ClusterClient::new(channel(old.url()));
    eventually("add", async || client.member_add(add.clone()).await).await;
    let both = [&first.member, &joining.member];
    for cluster_state in ["existing", "new"] {
        let log = wait_for_failure(joining.member.launch(folder.path(), &both, cluster_state));
        assert!(log.contains("only with etcd 3.6 or later"), "{log}");
        assert!(!joining.data().exists());
    }
    put(old.url(), "k", "v").await;
    old.stop();
    first.assert_refused("its cluster has 2 members");

    // If the old member starts only after Cairn has checked its peers, the two exchange no messages and neither serves.
    let both = [&early_cairn.member, &late_etcd.member];
    let cairn = early_cairn.member.launch(folder.path(), &both, "new");
    wait_for_log(&cairn, "founded a cluster");
    let mut old = late_etcd
        .config_for(kind, &[])
        .launch(folder.path(), &both, "new");
    wait_for_log(&cairn, "no messages are exchanged with it");
    wait_for_log(&old, "compatib");
    assert!(old.exit_status().is_none() && !old.is_ready() && !cairn.is_ready());
}

#[tokio::test]
async fn old_peers_are_refused_before_any_proposal() {
    assert_peers_refused(Kind::Etcd34).await;
    assert_peers_refused(Kind::Etcd3512).await;
}

/// Asserts that Cairn refuses data that has keys of the v2 API, unless a flag allows it to drop them.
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

    // The error names the key and the flag. The flag is needed for one start only.
    dir.assert_refused("/service/leader");
    dir.assert_refused("--cairn-drop-v2-keys");
    let mut cairn = dir.start(Kind::Cairn, &["--cairn-drop-v2-keys"]);
    assert!(cairn.log().contains("dropping the keys of the v2 API"));
    cairn.stop();
    assert_eq!(dump_keys(&dir.start(Kind::Cairn, &[])), expected);
}

/// The v2 key is in the log in the first case, and in the last raft snapshot in the second.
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
    // After a crash at each step of the takeover, the old etcd must still start and accept writes.
    for failpoint in FAILPOINTS {
        old.stop();
        dir.run_cairn_until_crash_at(failpoint);
        old.restart();
        put(old.url(), failpoint, "v").await;
    }
    let expected = dump_keys(&old);
    // Restart once without writing: etcd 3.4 then records no progress in its database.
    old.stop();
    old.restart();
    old.stop();

    // After several crashes in a row, Cairn completes the takeover and removes etcd's database.
    for failpoint in FAILPOINTS {
        dir.run_cairn_until_crash_at(failpoint);
    }
    assert_eq!(dump_keys(&dir.start(Kind::Cairn, &[])), expected);
    assert!(!dir.database().exists());
}

/// If the old etcd's log ends with a request that was denied, Cairn refuses the data and says how to proceed.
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
        run_etcdctl(&old, line);
    }
    run_etcdctl(&old, &format!("put k v {AS_ROOT}"));
    let denied = etcdctl(&old).run(&["put", "k", "w", "--user=app:second"]);
    assert_ne!(denied.code, 0);
    old.stop();
    let log = wait_for_failure(dir.launch(Kind::Cairn, &[]));
    assert!(
        log.contains("start that etcd once more, write a key"),
        "{log}"
    );

    // Follow the advice of the error message. The takeover then succeeds.
    old.restart();
    run_etcdctl(&old, &format!("put any v {AS_ROOT}"));
    let expected = dump_keys(&old);
    old.stop();
    assert_eq!(dump_keys(&dir.start(Kind::Cairn, &[])), expected);
}

/// An earlier Cairn imported the database of etcd 3.4 unchanged, without a term and without raft's configuration. Such
/// a state must still start and export.
#[tokio::test]
async fn state_without_term_starts_and_exports() {
    let folder = tempfile::tempdir().unwrap();
    for is_exported in [false, true] {
        let dir = MemberDir::new(folder.path(), &format!("m-{is_exported}"));
        let mut old = dir.start(Kind::Etcd34, &[]);
        wait_for_log(&old, "set the initial cluster version");
        write_keys(&old).await;
        old.stop();
        // Recreate that state: Cairn imports a database of version 3.6 unchanged. Crash right after the import.
        dir.fake_database_version_3_6();
        dir.run_cairn_until_crash_at("engineAfterSwitch=panic");
        fs::remove_file(dir.database()).unwrap();

        let server = if is_exported {
            let exported = MemberDir::new(folder.path(), "exported");
            let output = export(&dir.data(), &exported.data());
            assert!(output.status.success(), "{output:?}");
            exported.start(Kind::Etcd, &[])
        } else {
            dir.start(Kind::Cairn, &[])
        };
        // 11 is the last value that `write_keys` gives k1.
        assert_eq!(
            get(server.url(), "k1", LINEARIZABLE).await.as_deref(),
            Some("11")
        );
    }
}
