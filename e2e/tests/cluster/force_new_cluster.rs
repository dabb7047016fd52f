//! A cluster that lost its quorum continues with one member: `--force-new-cluster` on real etcd, on Cairn, and on Cairn
//! with etcd's data.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use e2e::{
    Kind, Member, Server,
    client::{
        add_voter, channel, eventually, get, ids, leader, put, short_log_flags, status,
        wait_for_equal_hashes,
    },
};
use proto::etcdserverpb::{
    self, MemberListRequest, PutRequest, RangeRequest, StatusRequest,
    cluster_client::ClusterClient, kv_client::KvClient, maintenance_client::MaintenanceClient,
};
use tokio::time::timeout;
use wal::{Options, OsVfs, Wal};

/// The value of the `serializable` argument of `get` that asks for a linearizable read.
const LINEARIZABLE: bool = false;

const FORCE_FLAG: &str = "--force-new-cluster";
/// How long members may take to learn that they were removed.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(30);

async fn list_members(url: &str) -> Vec<etcdserverpb::Member> {
    let mut client = ClusterClient::new(channel(url));
    let list = MemberListRequest { linearizable: true };
    eventually("list", async || client.member_list(list).await)
        .await
        .into_inner()
        .members
}

/// A cluster of `old_kind` loses two of its three members. The third one is forced to continue alone, as `new_kind`.
async fn force_new_cluster(old_kind: Kind, new_kind: Kind, flags: &[String]) {
    let folder = tempfile::tempdir().unwrap();
    let initial_members =
        ["a", "b", "c"].map(|name| Member::new(old_kind, name).with_flags(flags.to_owned()));
    let servers = Server::start_cluster(folder.path(), &initial_members);
    // Write 20 keys three times each, through all members. The last value of `k<n>` is n + 40.
    for n in 0..60 {
        let key = format!("k{}", n % 20);
        put(servers[n % 3].url(), &key, &n.to_string()).await;
    }
    let old_members = list_members(servers[0].url()).await;
    assert_eq!(old_members.len(), 3);
    // A member persists the commit index only with the next entry. This write makes the earlier ones count as
    // committed.
    put(servers[0].url(), "barrier", "1").await;
    wait_for_equal_hashes(&[servers[0].url(), servers[1].url()]).await;
    let old_revision = status(servers[0].url()).await.header.unwrap().revision;
    drop(servers);

    // Force a new cluster from member a. It must keep its ID, its peer URLs and all keys.
    let survivor = if old_kind == new_kind {
        // `with_kind` would drop the member's flags.
        Member::clone(&initial_members[0])
    } else {
        Member::clone(&initial_members[0]).with_kind(new_kind)
    };
    let forced = survivor.clone().with_flags(vec![FORCE_FLAG.to_owned()]);
    let mut server = forced.launch(folder.path(), &[&survivor], "existing");
    server.wait_ready();
    let remaining = list_members(server.url()).await;
    assert_eq!(remaining.len(), 1, "{remaining:?}");
    let old_member = old_members
        .iter()
        .find(|member| member.id == remaining[0].id);
    assert_eq!(old_member.unwrap().peer_ur_ls, remaining[0].peer_ur_ls);
    assert_eq!(remaining[0].name, "a");
    for n in 0..20 {
        let value = (n + 40).to_string();
        let found = get(server.url(), &format!("k{n}"), LINEARIZABLE).await;
        assert_eq!(found.as_deref(), Some(value.as_str()));
    }
    // The flag neither raises the revision nor compacts, unlike the operator's bootstrap record.
    let first_write = RangeRequest {
        key: "k0".into(),
        revision: 2,
        ..RangeRequest::default()
    };
    let read = KvClient::new(channel(server.url()))
        .range(first_write)
        .await;
    assert!(read.unwrap().into_inner().header.unwrap().revision <= old_revision);
    put(server.url(), "alone", "1").await;

    // The member restarts with `FORCE_FLAG` still set, as under a service manager, and then without it.
    server.kill();
    server.restart();
    put(server.url(), "alone", "2").await;
    drop(server);
    let mut server = survivor.launch(folder.path(), &[&survivor], "existing");
    server.wait_ready();
    assert_eq!(
        get(server.url(), "alone", LINEARIZABLE).await.as_deref(),
        Some("2")
    );
    assert_eq!(list_members(server.url()).await.len(), 1);

    // The new cluster can grow again.
    let new_member = Member::new(new_kind, "d");
    let (_, joined) = add_voter(
        server.url(),
        &new_member,
        &[&survivor, &new_member],
        folder.path(),
    )
    .await;
    wait_for_equal_hashes(&[server.url(), joined.url()]).await;
    assert_eq!(list_members(joined.url()).await.len(), 2);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn etcd_forces_new_cluster() {
    force_new_cluster(Kind::Etcd, Kind::Etcd, &[]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cairn_forces_new_cluster() {
    force_new_cluster(Kind::Cairn, Kind::Cairn, &[]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cairn_forces_new_cluster_with_short_log() {
    force_new_cluster(Kind::Cairn, Kind::Cairn, &short_log_flags(Kind::Cairn)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cairn_forces_new_cluster_from_etcd_data() {
    force_new_cluster(Kind::Etcd, Kind::Cairn, &short_log_flags(Kind::Etcd)).await;
}

/// Two of three members are removed while they still run, with their own quorum and clients. When they reach the forced
/// member, they learn that they were removed and exit. None of their writes reaches it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn members_removed_by_force_are_rejected() {
    let kind = Kind::Cairn;
    let folder = tempfile::tempdir().unwrap();
    let initial_members = ["a", "b", "c"].map(|name| Member::new(kind, name));
    let mut servers = Server::start_cluster(folder.path(), &initial_members);
    // Forcing keeps only entries known to be committed. The second write persists the commit index of the first.
    for (key, value) in [("all", "1"), ("next", "1")] {
        put(servers[0].url(), key, value).await;
    }
    let urls: Vec<&str> = servers.iter().map(Server::url).collect();
    wait_for_equal_hashes(&urls).await;
    // Stop member a. The other two keep their quorum and accept more writes.
    let mut others = servers.split_off(1);
    drop(servers);
    for n in 0..20 {
        put(others[n % 2].url(), &format!("theirs{n}"), "1").await;
    }

    // Force a new cluster from member a, while the other two still run.
    let member_a = &initial_members[0];
    let forced = member_a.clone().with_flags(vec![FORCE_FLAG.to_owned()]);
    let mut survivor = forced.launch(folder.path(), &[member_a], "existing");
    survivor.wait_ready();
    put(survivor.url(), "own", "1").await;

    // Keep writing to the removed members until both have exited. These writes may fail.
    let began = Instant::now();
    // Continue the numbering of the 20 writes above.
    let mut attempted_writes = 20;
    while others.iter_mut().any(|other| other.exit_status().is_none()) {
        assert!(began.elapsed() < REMOVAL_TIMEOUT, "{}", others[0].log());
        let request = PutRequest {
            key: format!("theirs{attempted_writes}").into(),
            ..PutRequest::default()
        };
        let mut kv = KvClient::new(channel(others[attempted_writes % 2].url()));
        let _ = timeout(Duration::from_millis(100), kv.put(request)).await;
        attempted_writes += 1;
    }

    // A removed member that restarts with its data is rejected too.
    others[0].relaunch();
    let began = Instant::now();
    while others[0].exit_status().is_none() {
        assert!(began.elapsed() < REMOVAL_TIMEOUT, "{}", others[0].log());
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    assert!(others[0].log().contains("removed"), "{}", others[0].log());

    // The survivor has its own writes, and none of those that went to the removed members.
    put(survivor.url(), "own", "2").await;
    for n in 0..attempted_writes {
        let found = get(survivor.url(), &format!("theirs{n}"), LINEARIZABLE).await;
        assert_eq!(found, None, "{n} of {attempted_writes}");
    }
    for (key, value) in [("all", "1"), ("own", "2")] {
        assert_eq!(
            get(survivor.url(), key, LINEARIZABLE).await.as_deref(),
            Some(value)
        );
    }
    assert_eq!(list_members(survivor.url()).await.len(), 1);
}

/// To choose the surviving member, a user must know which one has the longest log
/// (`docs/troubleshooting/lost-quorum.md`). The log can extend beyond the commit index: here it has an entry that no
/// other member received.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn surviving_member_reports_last_index() {
    let folder = tempfile::tempdir().unwrap();
    // A leader accepts writes for this long after it has lost its followers.
    let flags = vec!["--election-timeout=5000".to_owned()];
    let initial_members =
        ["a", "b", "c"].map(|name| Member::new(Kind::Cairn, name).with_flags(flags.clone()));
    let mut servers = Server::start_cluster(folder.path(), &initial_members);
    put(servers[0].url(), "all", "1").await;

    // Stop both followers, and send the leader a put. It appends the entry but cannot commit it.
    let leader = leader(servers[0].url()).await;
    let ids = ids(&servers).await;
    let survivor_position = ids.iter().position(|id| *id == leader).unwrap();
    let mut survivor = servers.remove(survivor_position);
    drop(servers);
    let request = PutRequest {
        key: "alone".into(),
        ..PutRequest::default()
    };
    let mut kv = KvClient::new(channel(survivor.url()));
    let response = timeout(Duration::from_secs(1), kv.put(request)).await;
    assert!(!matches!(response, Ok(Ok(_))), "{response:?}");

    // Wait until the leader steps down, because its log then no longer grows. The leader ID 0 means no leader.
    let mut client = MaintenanceClient::new(channel(survivor.url()));
    let status = eventually("the leader steps down", async || {
        let status = client
            .status(StatusRequest {})
            .await
            .map_err(|error| error.to_string())?;
        match status.get_ref().leader {
            0 => Ok(status),
            leader => Err(format!("{leader:x} leads")),
        }
    })
    .await;
    let reported_last_entry = status.metadata().get("cairn-last-entry").unwrap();

    // The reported `<term>/<index>` must be the last entry of the WAL, which is beyond the commit index.
    survivor.kill();
    let wal_folder = folder
        .path()
        .join(initial_members[survivor_position].name())
        .join("member/wal");
    let (log, _) = Wal::open(Arc::new(OsVfs::new()), &wal_folder, 0, Options::default()).unwrap();
    let last = log.last_index();
    let term = log.reader().term(last).unwrap();
    assert_eq!(
        reported_last_entry.to_str().unwrap(),
        format!("{term}/{last}")
    );
    let commit_index = status.get_ref().raft_index;
    assert!(
        last > commit_index,
        "the last index {last} is not beyond the commit index {commit_index}"
    );
}
