//! etcd 3.4 and 3.5. A member that is alone is taken over, and can go back. Other data and such peers are refused
//! before anything is written, and the way that the message names works.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
    time::{Duration, Instant},
};

use e2e::{
    Etcdctl, Kind, Member, Server,
    client::{LIMIT, channel, eventually, get, grow, ids, lead, leader, put, shrink, status},
    etcdctl::ok,
    failpoints::died_at,
    process::{contents, export, said},
    program, tool,
};
use proto::etcdserverpb::{MemberAddRequest, MemberListRequest, cluster_client::ClusterClient};
use serde_json::Value;

/// Failpoints in the conversion of an old member's data.
pub const POINTS: &[&str] = &[
    "importBeforeFlush=panic",
    "takeoverAfterConvert=panic",
    "takeoverBeforeAside=panic",
];
const POLL: Duration = Duration::from_millis(20);
const ROOT: &str = "--user=root:first";
/// Makes etcd take raft snapshots, so that its members are in a `.snap` file instead of the log.
const SNAPSHOTS: &str = "--snapshot-count=5";
/// Keeps etcd from committing its database, so that a kill leaves recent writes only in the log.
const LAZY_DATABASE: &str = "--backend-batch-interval=1h";

/// One member and its data directory, on which any kind of server can be started.
struct Place<'a> {
    folder: &'a Path,
    member: Member,
}

impl<'a> Place<'a> {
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
        let quick = ["--bcrypt-cost=4", "--strict-reconfig-check=false"];
        let flags = quick.iter().chain(flags).map(|&flag| flag.to_owned());
        let member = self.member.clone().with_kind(kind);
        member.with_flags(flags.collect())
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
    fn restore(&self, program: &Path, snapshot: &Path, cluster: &[&Place<'_>]) {
        let _ = fs::remove_dir_all(self.data());
        let pairs: Vec<String> = cluster.iter().map(|place| place.member.pair()).collect();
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
            .output();
        let output = output.unwrap();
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
        assert!(!server.is_ready() && began.elapsed() < LIMIT, "it runs");
        std::thread::sleep(POLL);
    }
    assert!(!server.ended().unwrap().success());
    server.log()
}

fn wait_for_log(server: &Server, text: &str) {
    let began = Instant::now();
    while !server.log().contains(text) {
        assert!(began.elapsed() < LIMIT, "{text:?} is missing");
        std::thread::sleep(POLL);
    }
}

fn etcdctl(server: &Server) -> Etcdctl {
    Etcdctl::new(&tool("etcdctl"), server.url())
}

fn run(server: &Server, line: &str) -> String {
    ok(etcdctl(server).run(&line.split(' ').collect::<Vec<_>>()))
}

/// The revision, and all keys with their values, revisions and leases.
fn keys(server: &Server) -> (Value, Value) {
    let printed = run(server, &format!("get --from-key ! -w json {ROOT}"));
    let mut found: Value = serde_json::from_str(&printed).unwrap();
    (found["header"]["revision"].take(), found["kvs"].take())
}

/// Enough writes for a raft snapshot with [`SNAPSHOTS`].
async fn fill(server: &Server) {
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
    let (code, _, errors) = said(&program(Kind::Cairn), &[&save, flags].concat());
    assert_eq!(code, Some(0), "{errors}");
    file
}

/// For each member that a server lists, whether it is a learner.
async fn learners(server: &Server) -> Vec<bool> {
    let mut client = ClusterClient::new(channel(server.url()));
    let list = async || client.member_list(MemberListRequest::default()).await;
    let members = eventually("list", list).await.into_inner().members;
    members.iter().map(|member| member.is_learner).collect()
}

/// Takes over a member with a lease and users, restarts and exports it, goes back, and takes it over again.
async fn take_over_and_go_back(kind: Kind) {
    let folder = tempfile::tempdir().unwrap();
    let place = Place::new(folder.path(), "m");
    let mut old = place.start(kind, &[SNAPSHOTS]);
    fill(&old).await;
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
    let known = keys(&old);
    old.stop();

    let mut cairn = place.start(Kind::Cairn, &[]);
    assert_eq!(keys(&cairn), known);
    assert_ne!(etcdctl(&cairn).run(&["get", "k0"]).code, 0);
    let found = etcdctl(&cairn).status(&[ROOT]);
    assert_eq!(found["header"]["member_id"], identity.member_id);
    assert_eq!(found["header"]["cluster_id"], identity.cluster_id);
    run(&cairn, &format!("put later v --lease={lease} {ROOT}"));
    let known = keys(&cairn);
    wait_for_log(&cairn, "cluster version is updated");
    cairn.kill();
    cairn.restart();
    assert_eq!(keys(&cairn), known);
    let snapshot = save_snapshot(&cairn, folder.path(), &[ROOT]);
    cairn.stop();

    let exported = Place::new(folder.path(), "exported");
    let output = export(&place.data(), &exported.data());
    assert!(output.status.success(), "{output:?}");
    assert_eq!(keys(&exported.start(Kind::Etcd, &[])), known);

    place.restore(&program(Kind::Cairn), &snapshot, &[&place]);
    let mut old = place.start(kind, &[]);
    assert_eq!(keys(&old), known);
    run(&old, &format!("lease revoke {lease} {ROOT}"));
    let without_lease = keys(&old);
    assert_eq!(without_lease.1.as_array().unwrap().len(), 5);
    old.stop();
    old.restart();
    old.stop();
    assert_eq!(keys(&place.start(Kind::Cairn, &[])), without_lease);
}

#[tokio::test]
async fn a_single_member_of_etcd_3_4_is_taken_over_and_goes_back() {
    take_over_and_go_back(Kind::Etcd34).await;
}

#[tokio::test]
async fn a_single_member_of_etcd_3_5_12_is_taken_over_and_goes_back() {
    take_over_and_go_back(Kind::Etcd3512).await;
}

#[tokio::test]
#[ignore = "builds one more etcd: make full SHARD=slow"]
async fn the_newest_etcd_3_5_is_treated_alike() {
    take_over_and_go_back(Kind::Etcd35).await;
    refuse_cluster(Kind::Etcd35).await;
    refuse_peers(Kind::Etcd35).await;
    refuse_v2_keys(Kind::Etcd35, &[SNAPSHOTS]).await;
}

/// The log has a password in clear and v2 requests. Any member that got those entries would end.
#[tokio::test]
async fn writes_that_are_only_in_the_log_are_kept_and_never_sent_to_a_new_member() {
    let folder = tempfile::tempdir().unwrap();
    let place = Place::new(folder.path(), "m");
    let mut old = place.start(Kind::Etcd34, &[LAZY_DATABASE]);
    fill(&old).await;
    run(&old, "user add root:first");
    let known = keys(&old);
    old.kill();

    let cairn = place.start(Kind::Cairn, &[]);
    assert_eq!(keys(&cairn), known);
    wait_for_log(&cairn, "cluster version is updated");
    let new = Member::new(Kind::Etcd, "new");
    let (_, etcd) = grow(cairn.url(), &new, &[&place.member, &new], folder.path()).await;
    run(&etcd, "user grant-role root root");
    run(&etcd, "auth enable");
    assert_eq!(keys(&etcd), known);
}

/// The database lists the members of the snapshot's cluster.
#[tokio::test]
async fn members_that_a_restore_of_etcd_3_4_left_are_dropped() {
    let folder = tempfile::tempdir().unwrap();
    let gone = Place::new(folder.path(), "gone").start(Kind::Etcd34, &[]);
    fill(&gone).await;
    let snapshot = save_snapshot(&gone, folder.path(), &[]);
    let known = keys(&gone);
    let place = Place::new(folder.path(), "m");
    for has_run in [false, true] {
        place.restore(&tool("etcdctl34"), &snapshot, &[&place]);
        if has_run {
            place.start(Kind::Etcd34, &[]).stop();
        }
        let cairn = place.start(Kind::Cairn, &[]);
        assert_eq!(keys(&cairn), known);
        assert_eq!(learners(&cairn).await, [false]);
    }

    // Such members survive upgrades of etcd.
    place.restore(&tool("etcdctl34"), &snapshot, &[&place]);
    let mut old = place.start(Kind::Etcd34, &[]);
    wait_for_log(&old, "set the initial cluster version");
    put(old.url(), "k", "v").await;
    old.stop();
    place.claim_version_3_6();
    place.assert_refused("raft's configuration disagree about member");
}

/// Three members, two of them promoted from learners, as kubeadm does. 3.5.12 stores no promotion in its database.
async fn refuse_cluster(kind: Kind) {
    let folder = tempfile::tempdir().unwrap();
    let places = ["a", "b", "c"].map(|name| Place::new(folder.path(), name));
    let members = places.each_ref().map(|place| place.as_kind(kind, &[]));
    let mut servers = vec![places[0].start(kind, &[])];
    for count in 2..=3 {
        let all: Vec<&Member> = members[..count].iter().collect();
        let (_, server) = grow(servers[0].url(), all[count - 1], &all, folder.path()).await;
        servers.push(server);
    }
    fill(&servers[0]).await;
    let known = keys(&servers[2]);
    let snapshot = save_snapshot(&servers[0], folder.path(), &[]);

    servers[0].stop();
    places[0].assert_refused("its cluster has 3 members");
    servers[0].restart();
    assert_eq!(keys(&servers[0]), known);

    // A promoted member that is left alone is a learner in its own database.
    let ids = ids(&servers).await;
    let leading = leader(servers[2].url()).await;
    let leading = ids.iter().position(|id| *id == leading).unwrap();
    lead(servers[leading].url(), ids[2]).await;
    for id in &ids[..2] {
        shrink(servers[2].url(), *id).await;
    }
    servers[2].stop();
    drop(servers);
    let alone = places[2].start(Kind::Cairn, &[]);
    assert_eq!(keys(&alone), known);
    assert_eq!(learners(&alone).await, [false]);
    drop(alone);

    // The way that the refusal names.
    for place in &places {
        place.restore(&program(Kind::Cairn), &snapshot, &places.each_ref());
    }
    let cairns = places
        .each_ref()
        .map(|place| place.as_kind(Kind::Cairn, &[]));
    for cairn in &Server::found(folder.path(), &cairns) {
        assert_eq!(keys(cairn), known);
    }
}

#[tokio::test]
async fn a_member_of_an_old_cluster_is_refused_unchanged() {
    refuse_cluster(Kind::Etcd3512).await;
}

async fn refuse_peers(kind: Kind) {
    let folder = tempfile::tempdir().unwrap();
    let places = ["a", "b", "c", "d"].map(|name| Place::new(folder.path(), name));
    let [first, joining, early, late] = &places;

    // Cairn is added to a cluster that runs, or is started as one of its founders.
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

    // The old founder comes after Cairn has asked. Neither gets a message of the other.
    let both = [&early.member, &late.member];
    let cairn = early.member.launch(folder.path(), &both, "new");
    wait_for_log(&cairn, "founded a cluster");
    let mut old = late.as_kind(kind, &[]).launch(folder.path(), &both, "new");
    wait_for_log(&cairn, "no messages are exchanged with it");
    wait_for_log(&old, "compatib");
    assert!(old.ended().is_none() && !old.is_ready() && !cairn.is_ready());
}

#[tokio::test]
async fn old_peers_are_refused_before_anything_is_proposed() {
    refuse_peers(Kind::Etcd34).await;
    refuse_peers(Kind::Etcd3512).await;
}

async fn refuse_v2_keys(kind: Kind, flags: &[&str]) {
    let folder = tempfile::tempdir().unwrap();
    let place = Place::new(folder.path(), "m");
    let mut old = place.start(kind, &[flags, &["--enable-v2"]].concat());
    let written = Command::new("curl")
        .args(["-fsS", "--noproxy", "*", "-X", "PUT", "-d", "value=db1"])
        .arg(format!("{}/v2/keys/service/leader", old.url()))
        .output();
    assert!(written.unwrap().status.success());
    fill(&old).await;
    let known = keys(&old);
    old.stop();

    place.assert_refused("/service/leader");
    place.assert_refused("--cairn-drop-v2-keys");
    let mut cairn = place.start(Kind::Cairn, &["--cairn-drop-v2-keys"]);
    assert!(cairn.log().contains("dropping the keys of the v2 API"));
    cairn.stop();
    assert_eq!(keys(&place.start(Kind::Cairn, &[])), known);
}

/// The key is in the log, or in the last raft snapshot.
#[tokio::test]
async fn keys_of_the_v2_api_are_dropped_only_on_request() {
    refuse_v2_keys(Kind::Etcd34, &[]).await;
    refuse_v2_keys(Kind::Etcd3512, &[SNAPSHOTS]).await;
}

#[tokio::test]
async fn after_a_takeover_that_fails_either_server_starts() {
    let folder = tempfile::tempdir().unwrap();
    let place = Place::new(folder.path(), "m");
    let mut old = place.start(Kind::Etcd34, &[SNAPSHOTS]);
    fill(&old).await;
    for terms in POINTS {
        old.stop();
        place.crash_at(terms);
        old.restart();
        put(old.url(), terms, "v").await;
    }
    let known = keys(&old);
    // Without a change of keys, etcd 3.4 records no progress in its database.
    old.stop();
    old.restart();
    old.stop();

    for terms in POINTS {
        place.crash_at(terms);
    }
    assert_eq!(keys(&place.start(Kind::Cairn, &[])), known);
    assert!(!place.database().exists());
}

#[tokio::test]
async fn a_denied_request_that_the_database_may_lack_stops_the_takeover() {
    let folder = tempfile::tempdir().unwrap();
    let place = Place::new(folder.path(), "m");
    let mut old = place.start(Kind::Etcd34, &[]);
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
    let log = wait_for_failure(place.launch(Kind::Cairn, &[]));
    assert!(
        log.contains("start that etcd once more, write a key"),
        "{log}"
    );

    old.restart();
    run(&old, &format!("put any v {ROOT}"));
    let known = keys(&old);
    old.stop();
    assert_eq!(keys(&place.start(Kind::Cairn, &[])), known);
}

/// An earlier Cairn imported the database of etcd 3.4 as it was, without a term and raft's configuration.
#[tokio::test]
async fn a_state_without_a_term_starts_and_is_exported() {
    let folder = tempfile::tempdir().unwrap();
    for is_exported in [false, true] {
        let place = Place::new(folder.path(), &format!("m-{is_exported}"));
        let mut old = place.start(Kind::Etcd34, &[]);
        wait_for_log(&old, "set the initial cluster version");
        fill(&old).await;
        old.stop();
        place.claim_version_3_6();
        place.crash_at("engineAfterSwitch=panic");
        fs::remove_file(place.database()).unwrap();

        let server = if is_exported {
            let exported = Place::new(folder.path(), "exported");
            let output = export(&place.data(), &exported.data());
            assert!(output.status.success(), "{output:?}");
            exported.start(Kind::Etcd, &[])
        } else {
            place.start(Kind::Cairn, &[])
        };
        assert_eq!(get(server.url(), "k1", false).await.as_deref(), Some("11"));
    }
}
