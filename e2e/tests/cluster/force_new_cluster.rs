//! A cluster that lost its quorum continues with one member: `--force-new-cluster` on real etcd, on Cairn, and on Cairn
//! with etcd's data.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use e2e::{
    Kind, Member, Server,
    client::{agree, channel, eventually, get, grow, ids, leader, put, short},
};
use proto::etcdserverpb::{
    self, MemberListRequest, PutRequest, StatusRequest, cluster_client::ClusterClient,
    kv_client::KvClient, maintenance_client::MaintenanceClient,
};
use tokio::time::timeout;
use wal::{Options, OsVfs, Wal};

const FORCE: &str = "--force-new-cluster";
/// How long members may take to learn that they were removed.
const TURNED_AWAY: Duration = Duration::from_secs(30);

async fn members(url: &str) -> Vec<etcdserverpb::Member> {
    let mut client = ClusterClient::new(channel(url));
    let list = MemberListRequest { linearizable: true };
    let members = eventually("list", async || client.member_list(list).await).await;
    members.into_inner().members
}

/// A cluster of kind `before` loses two of its three members. The third one continues as `after`.
async fn goes_on_alone(before: Kind, after: Kind, flags: &[String]) {
    let folder = tempfile::tempdir().unwrap();
    let founders =
        ["a", "b", "c"].map(|name| Member::new(before, name).with_flags(flags.to_owned()));
    let servers = Server::found(folder.path(), &founders);
    for n in 0..60 {
        let key = format!("k{}", n % 20);
        put(servers[n % 3].url(), &key, &n.to_string()).await;
    }
    let known = members(servers[0].url()).await;
    assert_eq!(known.len(), 3);
    // The commit index is persisted with the next entry, so only the entries before this one count.
    put(servers[0].url(), "barrier", "1").await;
    agree(&[servers[0].url(), servers[1].url()]).await;
    drop(servers);

    let first = if before == after {
        Member::clone(&founders[0])
    } else {
        Member::clone(&founders[0]).with_kind(after)
    };
    let forced = first.clone().with_flags(vec![FORCE.to_owned()]);
    let mut server = forced.launch(folder.path(), &[&first], "existing");
    server.wait_ready();
    let left = members(server.url()).await;
    assert_eq!(left.len(), 1, "{left:?}");
    let same = known.iter().find(|member| member.id == left[0].id);
    assert_eq!(same.unwrap().peer_ur_ls, left[0].peer_ur_ls);
    assert_eq!(left[0].name, "a");
    for n in 0..20 {
        let value = (n + 40).to_string();
        let found = get(server.url(), &format!("k{n}"), false).await;
        assert_eq!(found.as_deref(), Some(value.as_str()));
    }
    put(server.url(), "alone", "1").await;

    // Again with the flag, as a launcher that keeps it would, then without it.
    server.kill();
    server.restart();
    put(server.url(), "alone", "2").await;
    drop(server);
    let mut server = first.launch(folder.path(), &[&first], "existing");
    server.wait_ready();
    assert_eq!(
        get(server.url(), "alone", false).await.as_deref(),
        Some("2")
    );
    assert_eq!(members(server.url()).await.len(), 1);

    let fourth = Member::new(after, "d");
    let (_, joined) = grow(server.url(), &fourth, &[&first, &fourth], folder.path()).await;
    agree(&[server.url(), joined.url()]).await;
    assert_eq!(members(joined.url()).await.len(), 2);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn etcd_goes_on_alone() {
    goes_on_alone(Kind::Etcd, Kind::Etcd, &[]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cairn_goes_on_alone() {
    goes_on_alone(Kind::Cairn, Kind::Cairn, &[]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cairn_goes_on_alone_with_a_short_log() {
    goes_on_alone(Kind::Cairn, Kind::Cairn, &short(Kind::Cairn)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cairn_goes_on_alone_with_what_an_etcd_left() {
    goes_on_alone(Kind::Etcd, Kind::Cairn, &short(Kind::Etcd)).await;
}

/// Two of three members are removed while they still run, with their own quorum and clients. When they reach the forced
/// member, they learn that they were removed and exit. None of their writes reaches it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn members_removed_by_force_are_rejected() {
    let kind = Kind::Cairn;
    let folder = tempfile::tempdir().unwrap();
    let founders = ["a", "b", "c"].map(|name| Member::new(kind, name));
    let mut servers = Server::found(folder.path(), &founders);
    // The flag keeps the entries that a member knows to be committed, which it learns with the next entry.
    for (key, value) in [("all", "1"), ("next", "1")] {
        put(servers[0].url(), key, value).await;
    }
    let urls: Vec<&str> = servers.iter().map(Server::url).collect();
    agree(&urls).await;
    let mut others = servers.split_off(1);
    drop(servers);
    for n in 0..20 {
        put(others[n % 2].url(), &format!("theirs{n}"), "1").await;
    }

    let first = &founders[0];
    let forced = first.clone().with_flags(vec![FORCE.to_owned()]);
    let mut alone = forced.launch(folder.path(), &[first], "existing");
    alone.wait_ready();
    put(alone.url(), "own", "1").await;
    let (began, mut written) = (Instant::now(), 20);
    while others.iter_mut().any(|other| other.ended().is_none()) {
        assert!(began.elapsed() < TURNED_AWAY, "{}", others[0].log());
        let request = PutRequest {
            key: format!("theirs{written}").into(),
            ..PutRequest::default()
        };
        let mut kv = KvClient::new(channel(others[written % 2].url()));
        let _ = timeout(Duration::from_millis(100), kv.put(request)).await;
        written += 1;
    }
    // A removed member that restarts with its data is rejected too.
    others[0].relaunch();
    let began = Instant::now();
    while others[0].ended().is_none() {
        assert!(began.elapsed() < TURNED_AWAY, "{}", others[0].log());
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    assert!(others[0].log().contains("removed"), "{}", others[0].log());

    put(alone.url(), "own", "2").await;
    for n in 0..written {
        let found = get(alone.url(), &format!("theirs{n}"), false).await;
        assert_eq!(found, None, "{n} of {written}");
    }
    for (key, value) in [("all", "1"), ("own", "2")] {
        assert_eq!(get(alone.url(), key, false).await.as_deref(), Some(value));
    }
    assert_eq!(members(alone.url()).await.len(), 1);
}

/// To choose the surviving member, a user must know which one has the longest log (`docs/troubleshooting/lost-quorum.md`). The log can
/// extend beyond the commit index: here it has an entry that no other member received.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_surviving_member_reports_its_last_index() {
    let folder = tempfile::tempdir().unwrap();
    // A leader accepts writes for this long after it has lost its followers.
    let flags = vec!["--election-timeout=5000".to_owned()];
    let founders =
        ["a", "b", "c"].map(|name| Member::new(Kind::Cairn, name).with_flags(flags.clone()));
    let mut servers = Server::found(folder.path(), &founders);
    put(servers[0].url(), "all", "1").await;
    let (leader, ids) = (leader(servers[0].url()).await, ids(&servers).await);
    let leads = ids.iter().position(|id| *id == leader).unwrap();
    let mut left = servers.remove(leads);
    drop(servers);
    let request = PutRequest {
        key: "alone".into(),
        ..PutRequest::default()
    };
    let mut kv = KvClient::new(channel(left.url()));
    let answer = timeout(Duration::from_secs(1), kv.put(request)).await;
    assert!(!matches!(answer, Ok(Ok(_))), "{answer:?}");

    // After that, its log no longer grows.
    let mut client = MaintenanceClient::new(channel(left.url()));
    let status = eventually("it leads no more", async || {
        let status = client.status(StatusRequest {}).await;
        let status = status.map_err(|error| error.to_string())?;
        match status.get_ref().leader {
            0 => Ok(status),
            leader => Err(format!("{leader:x} leads")),
        }
    })
    .await;
    let last_index = status.metadata().get("cairn-last-entry").unwrap();
    left.kill();
    let log = folder
        .path()
        .join(founders[leads].name())
        .join("member/wal");
    let (log, _) = Wal::open(Arc::new(OsVfs::new()), &log, 0, Options::default()).unwrap();
    let last = log.last_index();
    let term = log.reader().term(last).unwrap();
    assert_eq!(last_index.to_str().unwrap(), format!("{term}/{last}"));
    let known = status.get_ref().raft_index;
    assert!(last > known, "{last} is committed up to {known}");
}
