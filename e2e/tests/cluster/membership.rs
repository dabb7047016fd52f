//! Clusters: members killed in turn under load, membership changes, and mixed clusters of Cairn and real etcd.

use std::{
    collections::HashMap,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};

use e2e::{
    Kind, Member, Server,
    client::{
        LIMIT, agree, channel, eventually, get, grow, ids, lead, leader, put, short, shrink, status,
    },
};
use futures::future::join_all;
use proto::etcdserverpb::{
    LeaseGrantRequest, LeaseKeepAliveRequest, LeaseTimeToLiveRequest, MemberAddRequest,
    MemberListRequest, MemberPromoteRequest, MemberRemoveRequest, PutRequest, RangeRequest,
    cluster_client::ClusterClient, kv_client::KvClient, lease_client::LeaseClient,
};
use tonic::transport::Channel;

/// Kills in the gate.
const KILLS: usize = 30;
/// Call timeout, after which a writer tries another member.
const CALL: Duration = Duration::from_secs(2);
/// The number of writers. Each write uses a new key.
const WRITERS: usize = 6;

/// What was acknowledged: key to revision.
type Book = Arc<Mutex<HashMap<String, i64>>>;

/// Writes each key once, to any member that responds.
async fn write(writer: usize, urls: Vec<String>, book: Book, stop: Arc<AtomicBool>) {
    let clients: Vec<Channel> = urls.iter().map(|url| channel(url)).collect();
    let mut at = writer;
    for number in 0.. {
        if stop.load(Ordering::Relaxed) {
            return;
        }
        let key = format!("w{writer}/{number}");
        let mut kv = KvClient::new(clients[at % clients.len()].clone());
        let request = PutRequest {
            key: key.clone().into(),
            value: key.clone().into(),
            ..PutRequest::default()
        };
        match tokio::time::timeout(CALL, kv.put(request)).await {
            Ok(Ok(response)) => {
                let revision = response.into_inner().header.unwrap().revision;
                book.lock().unwrap().insert(key, revision);
            }
            // The outcome is unknown. The next write goes to another member.
            _ => at += 1,
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn three_members_lose_nothing_to_kills_in_turns() {
    let folder = tempfile::tempdir().unwrap();
    // The log is truncated continuously, so that some members catch up by snapshots.
    let members =
        ["a", "b", "c"].map(|name| Member::new(Kind::Cairn, name).with_flags(short(Kind::Cairn)));
    let mut servers = Server::found(folder.path(), &members);
    let urls: Vec<String> = servers
        .iter()
        .map(|server| server.url().to_owned())
        .collect();
    let (book, stop) = (Book::default(), Arc::new(AtomicBool::new(false)));
    let writers: Vec<_> = (0..WRITERS)
        .map(|n| tokio::spawn(write(n, urls.clone(), Arc::clone(&book), Arc::clone(&stop))))
        .collect();
    for kill in 0..KILLS {
        tokio::time::sleep(Duration::from_millis(200)).await;
        let server = &mut servers[kill % 3];
        server.kill();
        tokio::time::sleep(Duration::from_millis(100)).await;
        // Ready means that a leader was found and the member's own entry applied.
        server.restart();
    }
    stop.store(true, Ordering::Relaxed);
    for writer in writers {
        writer.await.unwrap();
    }
    let urls: Vec<&str> = urls.iter().map(String::as_str).collect();
    agree(&urls).await;
    let mut kv = KvClient::new(channel(urls[0]));
    let request = RangeRequest {
        key: "w".into(),
        range_end: "x".into(),
        ..RangeRequest::default()
    };
    let found = eventually("read", async || kv.range(request.clone()).await).await;
    let found: HashMap<String, i64> = found
        .into_inner()
        .kvs
        .into_iter()
        .map(|kv| (String::from_utf8(kv.key.to_vec()).unwrap(), kv.mod_revision))
        .collect();
    let book = book.lock().unwrap();
    for (key, revision) in book.iter() {
        assert_eq!(found.get(key), Some(revision), "{key}");
    }
    assert!(book.len() > KILLS * 10, "only {} writes", book.len());
    println!(
        "{KILLS} kills, {} acknowledged writes, none lost",
        book.len()
    );
}

/// Under a light load, the thread that has an input runs raft's round. Under a heavy one, the raft thread does.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_write_is_applied_once_while_the_load_changes() {
    const BURSTS: i64 = 8;
    const BURST_WRITES: i64 = 50;
    /// More than the two ticks after which the load counts as light.
    const CALM: Duration = Duration::from_millis(300);
    let folder = tempfile::tempdir().unwrap();
    // No election, which could lose a request, even on a busy machine.
    let member = |name| {
        Member::new(Kind::Cairn, name).with_flags(vec!["--election-timeout=5000".to_owned()])
    };
    let servers = Server::found(folder.path(), &["a", "b", "c"].map(member));
    let urls: Vec<&str> = servers.iter().map(Server::url).collect();
    agree(&urls).await;
    let channels: Vec<Channel> = urls.iter().map(|url| channel(url)).collect();
    let kv = |n: i64| KvClient::new(channels[n as usize % channels.len()].clone());
    // Puts a key through one member, and returns its version at the next one.
    let put_and_get = async |key: &'static str, n: i64| {
        let put = PutRequest {
            key: key.into(),
            ..PutRequest::default()
        };
        kv(n).put(put).await.unwrap();
        let get = RangeRequest {
            key: key.into(),
            ..RangeRequest::default()
        };
        kv(n + 1).range(get).await.unwrap().into_inner().kvs[0].version
    };
    let is_over = AtomicBool::new(false);
    let lone = async {
        for version in (1..).take_while(|_| !is_over.load(Ordering::Relaxed)) {
            assert_eq!(put_and_get("lone", version).await, version);
        }
    };
    let bursts = async {
        for burst in 1..=BURSTS {
            tokio::time::sleep(CALM).await;
            let versions = join_all((0..BURST_WRITES).map(|n| put_and_get("burst", n))).await;
            assert_eq!(versions.into_iter().max(), Some(burst * BURST_WRITES));
        }
        is_over.store(true, Ordering::Relaxed);
    };
    tokio::join!(lone, bursts);
    agree(&urls).await;
}

/// The other members need not wait for the election timeout, and no member logs an error.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_terminated_leader_transfers_leadership() {
    let folder = tempfile::tempdir().unwrap();
    let members = ["a", "b", "c"].map(|name| Member::new(Kind::Cairn, name));
    let mut servers = Server::found(folder.path(), &members);
    for _ in 0..3 {
        let leader = leader(servers[0].url()).await;
        let mut at = 0;
        while status(servers[at].url()).await.header.unwrap().member_id != leader {
            at += 1;
        }
        assert!(servers[at].stop().success());
        let log = servers[at].log();
        assert!(log.contains("leadership transferred"), "{log}");
        put(servers[(at + 1) % 3].url(), "without it", "1").await;
        for server in &servers {
            assert!(
                !server.log().contains("\"level\":\"error\""),
                "{}",
                server.log()
            );
        }
        servers[at].restart();
    }
}

/// A learner applies its promotion after the leader, which answers the caller.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_promotion_holds_for_all_calls_behind_it() {
    let folder = tempfile::tempdir().unwrap();
    let voter = Member::new(Kind::Cairn, "a");
    let learner = Member::new(Kind::Cairn, "b").with_failpoints("");
    let first = Server::found(folder.path(), std::slice::from_ref(&voter));
    let mut cluster = ClusterClient::new(channel(first[0].url()));
    let add = MemberAddRequest {
        peer_ur_ls: vec![learner.peer_url().to_owned()],
        is_learner: true,
    };
    let added = cluster.member_add(add).await.unwrap().into_inner();
    let mut second = learner.launch(folder.path(), &[&voter, &learner], "existing");
    second.wait_ready();
    let mut kv = KvClient::new(channel(second.url()));
    let put = PutRequest {
        key: "a".into(),
        ..PutRequest::default()
    };
    let refused = kv.put(put.clone()).await.unwrap_err();
    let text = "etcdserver: rpc not supported for learner";
    assert_eq!(refused.message(), text);
    // From now on the learner publishes each state late.
    let slow = "sleep(\"300ms\")";
    assert!(second.failpoints().tell("beforeWritebackBuf", slow));
    let promote = MemberPromoteRequest {
        id: added.member.unwrap().id,
    };
    eventually("promote", async || cluster.member_promote(promote).await).await;
    kv.put(put).await.unwrap();
}

/// As in etcd, whose own test suite expects it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn members_are_added_only_five_seconds_after_a_start_or_a_reconnect() {
    let began = Instant::now();
    let folder = tempfile::tempdir().unwrap();
    let members = ["a", "b", "c"].map(|name| Member::new(Kind::Cairn, name));
    let mut servers = Server::found(folder.path(), &members);
    // Use the leader: a follower cannot know whether the leader has applied the previous change.
    let leader = leader(servers[0].url()).await;
    let ids = ids(&servers).await;
    let leading = ids.iter().position(|id| *id == leader).unwrap();
    let mut cluster = ClusterClient::new(channel(servers[leading].url()));
    let add = MemberAddRequest {
        peer_ur_ls: vec!["http://127.0.0.1:1".to_owned()],
        is_learner: true,
    };
    let added = eventually("add", async || cluster.member_add(add.clone()).await).await;
    assert!(began.elapsed() >= Duration::from_secs(5));
    let id = added.into_inner().member.unwrap().id;
    cluster
        .member_remove(MemberRemoveRequest { id })
        .await
        .unwrap();
    // After a reconnect, a connection must stay up for a while before it counts.
    let began = Instant::now();
    let other = (leading + 1) % 3;
    servers[other].kill();
    servers[other].restart();
    let added = cluster.member_add(add.clone()).await;
    if began.elapsed() < Duration::from_secs(5) {
        let refused = added.unwrap_err();
        assert_eq!(refused.message(), "etcdserver: unhealthy cluster");
        eventually("add", async || cluster.member_add(add.clone()).await).await;
    }
}

/// Each read is retried as soon as there is a leader, not when its own retry timer fires.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reads_that_wait_for_a_leader_are_answered_together() {
    /// Less than the retry interval without a new leader.
    const TOGETHER: Duration = Duration::from_millis(300);
    let folder = tempfile::tempdir().unwrap();
    let members = ["a", "b", "c"].map(|name| Member::new(Kind::Cairn, name));
    let mut servers = Server::found(folder.path(), &members);
    put(servers[0].url(), "a", "1").await;
    let ids = ids(&servers).await;
    let leader = leader(servers[0].url()).await;
    let at = ids.iter().position(|id| *id == leader).unwrap();
    let follower = channel(servers[(at + 1) % 3].url());
    let read = RangeRequest {
        key: "a".into(),
        ..RangeRequest::default()
    };
    KvClient::new(follower.clone())
        .range(read.clone())
        .await
        .unwrap();
    servers[at].kill();
    let mut reads = tokio::task::JoinSet::new();
    for _ in 0..10 {
        let (mut kv, read) = (KvClient::new(follower.clone()), read.clone());
        reads.spawn(async move {
            kv.range(read).await.unwrap();
            Instant::now()
        });
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    let answered = reads.join_all().await;
    let (first, last) = (answered.iter().min(), answered.iter().max());
    let apart = last.unwrap().duration_since(*first.unwrap());
    assert!(apart < TOGETHER, "{apart:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn members_come_and_go() {
    let folder = tempfile::tempdir().unwrap();
    let (a, b) = (Member::new(Kind::Cairn, "a"), Member::new(Kind::Cairn, "b"));
    let mut first = a.launch(folder.path(), &[&a], "new");
    first.wait_ready();
    put(first.url(), "before", "1").await;
    let (id, mut second) = grow(first.url(), &b, &[&a, &b], folder.path()).await;
    assert_eq!(
        get(second.url(), "before", false).await.as_deref(),
        Some("1")
    );
    put(second.url(), "through the second", "2").await;
    assert_eq!(
        get(first.url(), "through the second", false)
            .await
            .as_deref(),
        Some("2")
    );
    agree(&[first.url(), second.url()]).await;

    // The leader is removed, and the other member becomes leader at once.
    if leader(first.url()).await != id {
        lead(first.url(), id).await;
    }
    assert_eq!(leader(first.url()).await, id);
    shrink(first.url(), id).await;
    put(first.url(), "alone again", "3").await;
    // A removed member exits and does not start again.
    let began = Instant::now();
    while !second.log().contains("permanently removed") {
        assert!(began.elapsed() < LIMIT, "{}", second.log());
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    second.kill();
    let mut client = ClusterClient::new(channel(first.url()));
    let list = MemberListRequest { linearizable: true };
    let members = eventually("list", async || client.member_list(list).await).await;
    assert_eq!(members.into_inner().members.len(), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_comes_back_to_others_than_it_left() {
    let folder = tempfile::tempdir().unwrap();
    // Otherwise no member could be added while one is down.
    let flags = || vec!["--strict-reconfig-check=false".to_owned()];
    let [a, b, c, d, e] =
        ["a", "b", "c", "d", "e"].map(|name| Member::new(Kind::Cairn, name).with_flags(flags()));
    let first = [&a, &b, &c];
    let mut servers = first.map(|member| member.launch(folder.path(), &first, "new"));
    servers.iter_mut().for_each(Server::wait_ready);
    let b_id = status(servers[1].url()).await.header.unwrap().member_id;
    let c_id = status(servers[2].url()).await.header.unwrap().member_id;
    let [mut away, old_b, old_c] = servers;
    away.kill();

    let (_, new_d) = grow(old_b.url(), &d, &[&b, &c, &d], folder.path()).await;
    shrink(new_d.url(), b_id).await;
    let (_, new_e) = grow(new_d.url(), &e, &[&c, &d, &e], folder.path()).await;
    shrink(new_e.url(), c_id).await;
    drop((old_b, old_c));
    put(new_e.url(), "meanwhile", "1").await;
    away.restart();
    let found = get(away.url(), "meanwhile", false).await;
    assert_eq!(found.as_deref(), Some("1"));
    agree(&[away.url(), new_d.url(), new_e.url()]).await;
}

/// It has lost the entries that it acknowledged, and its vote.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_without_its_data_does_not_found_its_cluster_again() {
    for kind in [Kind::Etcd, Kind::Cairn] {
        let folder = tempfile::tempdir().unwrap();
        let members = ["a", "b", "c"].map(|name| Member::new(kind, name));
        let mut servers = Server::found(folder.path(), &members);
        let mut client = ClusterClient::new(channel(servers[1].url()));
        eventually("all are known", async || {
            let list = MemberListRequest { linearizable: true };
            let list = client.member_list(list).await.map_err(|e| e.to_string())?;
            let members = list.into_inner().members;
            let known = members.iter().all(|one| !one.client_ur_ls.is_empty());
            known.then_some(()).ok_or(format!("{members:?}"))
        })
        .await;
        let lost = &mut servers[0];
        lost.kill();
        std::fs::remove_dir_all(folder.path().join("a")).unwrap();
        lost.relaunch();
        let began = Instant::now();
        let ended = loop {
            if let Some(ended) = lost.ended() {
                break ended;
            }
            assert!(began.elapsed() < LIMIT, "{}", lost.log());
            tokio::time::sleep(Duration::from_millis(50)).await;
        };
        assert_eq!(ended.code(), Some(1));
        let log = lost.log();
        assert!(log.contains("has already been bootstrapped"), "{log}");
        put(servers[2].url(), "without it", "1").await;
    }
}

/// Its identity comes from `--initial-cluster` alone, under any host name that resolves to its address.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_joins_under_another_name_of_its_address() {
    for kind in [Kind::Etcd, Kind::Cairn] {
        let folder = tempfile::tempdir().unwrap();
        let (a, b) = (Member::new(kind, "a"), Member::new(kind, "b"));
        let named = match kind {
            // etcd does not resolve `localhost`.
            Kind::Etcd => b.peer_url().to_owned(),
            _ => b.peer_url().replace("127.0.0.1", "localhost"),
        };
        let b = b.with_flags(vec![
            format!("--initial-cluster={},b={named}", a.pair()),
            "--initial-advertise-peer-urls=http://localhost:2380".to_owned(),
        ]);
        let mut first = a.launch(folder.path(), &[&a], "new");
        first.wait_ready();
        let (_, second) = grow(first.url(), &b, &[&a, &b], folder.path()).await;
        put(second.url(), "key", "1").await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cairn_joins_leads_and_replaces_real_etcds() {
    let folder = tempfile::tempdir().unwrap();
    let old = Member::new(Kind::Etcd, "old");
    let new = Member::new(Kind::Cairn, "new");
    let mut etcd = old.launch(folder.path(), &[&old], "new");
    etcd.wait_ready();
    let etcd_id = leader(etcd.url()).await;
    for n in 0..50 {
        put(etcd.url(), &format!("k{}", n % 20), &n.to_string()).await;
    }
    let (cairn_id, cairn) = grow(etcd.url(), &new, &[&old, &new], folder.path()).await;
    assert_eq!(get(cairn.url(), "k19", false).await.as_deref(), Some("39"));
    put(cairn.url(), "through cairn", "1").await;
    agree(&[etcd.url(), cairn.url()]).await;

    // Cairn is the leader of an etcd: reads, writes and leases go through the follower.
    lead(etcd.url(), cairn_id).await;
    assert_eq!(leader(etcd.url()).await, cairn_id);
    put(etcd.url(), "through etcd", "2").await;
    assert_eq!(
        get(etcd.url(), "through etcd", false).await.as_deref(),
        Some("2")
    );
    let mut lease = LeaseClient::new(channel(etcd.url()));
    // The follower may apply a grant before the leader does, and it queries the leader at once.
    for id in 7..107 {
        let grant = LeaseGrantRequest { id, ttl: 600 };
        eventually("grant", async || lease.lease_grant(grant).await).await;
        let alive = tokio_stream::once(LeaseKeepAliveRequest { id });
        let mut alive = lease.lease_keep_alive(alive).await.unwrap().into_inner();
        assert_eq!(alive.message().await.unwrap().unwrap().ttl, 600, "{id}");
    }
    let ask = LeaseTimeToLiveRequest { id: 7, keys: true };
    let left = lease.lease_time_to_live(ask).await.unwrap().into_inner();
    assert_eq!(left.granted_ttl, 600);
    agree(&[etcd.url(), cairn.url()]).await;

    // Add a second Cairn, so that the etcd can be removed.
    let third = Member::new(Kind::Cairn, "third");
    let (_, second) = grow(cairn.url(), &third, &[&old, &new, &third], folder.path()).await;
    agree(&[etcd.url(), cairn.url(), second.url()]).await;
    shrink(cairn.url(), etcd_id).await;
    etcd.kill();
    put(second.url(), "without etcd", "3").await;
    assert_eq!(
        get(cairn.url(), "without etcd", false).await.as_deref(),
        Some("3")
    );
    assert_eq!(get(second.url(), "k19", false).await.as_deref(), Some("39"));
    agree(&[cairn.url(), second.url()]).await;
}

/// Each kind sends a snapshot to the other. A Cairn joins after etcd has truncated its log. An etcd joins, and later
/// restarts, after Cairn has truncated its log.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn snapshots_go_both_ways_between_etcd_and_cairn() {
    let folder = tempfile::tempdir().unwrap();
    let member = |kind, name: &str| Member::new(kind, name).with_flags(short(kind));
    let old = member(Kind::Etcd, "old");
    let mut etcd = old.launch(folder.path(), &[&old], "new");
    etcd.wait_ready();
    let value = "v".repeat(3000);
    for n in 0..120 {
        put(etcd.url(), &format!("k{}", n % 30), &format!("{n}{value}")).await;
    }
    let mut lease = LeaseClient::new(channel(etcd.url()));
    let grant = LeaseGrantRequest { id: 77, ttl: 6000 };
    eventually("grant", async || lease.lease_grant(grant).await).await;
    let attached = PutRequest {
        key: "leased".into(),
        lease: 77,
        ..PutRequest::default()
    };
    let mut kv = KvClient::new(channel(etcd.url()));
    eventually("put", async || kv.put(attached.clone()).await).await;

    let new = member(Kind::Cairn, "new");
    let (cairn_id, cairn) = grow(etcd.url(), &new, &[&old, &new], folder.path()).await;
    assert!(cairn.log().contains("applied snapshot"), "{}", cairn.log());
    agree(&[etcd.url(), cairn.url()]).await;
    let mut lease = LeaseClient::new(channel(cairn.url()));
    let ask = LeaseTimeToLiveRequest { id: 77, keys: true };
    let left = eventually("lease", async || lease.lease_time_to_live(ask).await).await;
    assert_eq!(left.into_inner().keys, ["leased"]);

    // Now the Cairn becomes leader and truncates its log, and an etcd joins.
    lead(etcd.url(), cairn_id).await;
    assert_eq!(leader(cairn.url()).await, cairn_id);
    for n in 0..300 {
        put(cairn.url(), &format!("k{}", n % 40), &format!("{n}{value}")).await;
    }
    let began = Instant::now();
    while !cairn.log().contains("compacted Raft logs") {
        assert!(began.elapsed() < LIMIT, "{}", cairn.log());
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    let third = member(Kind::Etcd, "third");
    let all = [&old, &new, &third];
    let (_, mut joined) = grow(cairn.url(), &third, &all, folder.path()).await;
    assert!(
        cairn.log().contains("sent database snapshot"),
        "{}",
        cairn.log()
    );
    assert!(
        joined.log().contains("applied snapshot"),
        "{}",
        joined.log()
    );
    agree(&[etcd.url(), cairn.url(), joined.url()]).await;
    // The received state survives a restart.
    joined.kill();
    put(cairn.url(), "while it is away", "1").await;
    joined.restart();
    agree(&[etcd.url(), cairn.url(), joined.url()]).await;
    etcd.kill();
    put(joined.url(), "without the first", "1").await;
    etcd.restart();
    agree(&[etcd.url(), cairn.url(), joined.url()]).await;
}
