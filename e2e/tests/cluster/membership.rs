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
        LIMIT, add_voter, channel, eventually, get, ids, leader, put, remove_member,
        short_log_flags, status, transfer_leadership, wait_for_equal_hashes,
    },
};
use futures::future::join_all;
use proto::etcdserverpb::{
    LeaseGrantRequest, LeaseKeepAliveRequest, LeaseTimeToLiveRequest, MemberAddRequest,
    MemberListRequest, MemberPromoteRequest, MemberRemoveRequest, PutRequest, RangeRequest,
    cluster_client::ClusterClient, kv_client::KvClient, lease_client::LeaseClient,
};
use tonic::transport::Channel;

/// The value of the `serializable` argument of `get` that asks for a linearizable read.
const LINEARIZABLE: bool = false;

/// How many times a member is killed and restarted under load.
const KILLS: usize = 30;
/// Call timeout, after which a writer tries another member.
const CALL_TIMEOUT: Duration = Duration::from_secs(2);
/// The number of writers. Each write uses a new key.
const WRITERS: usize = 6;

/// The acknowledged writes: each key with the revision of its put.
type AcknowledgedWrites = Arc<Mutex<HashMap<String, i64>>>;

/// Puts new keys until `stop` is set, and records each acknowledged put. After a failure it switches members.
async fn write_until_stopped(
    writer: usize,
    urls: Vec<String>,
    acknowledged: AcknowledgedWrites,
    stop: Arc<AtomicBool>,
) {
    let channels: Vec<Channel> = urls.iter().map(|url| channel(url)).collect();
    // Spread the writers over the members.
    let mut member_index = writer;
    for number in 0.. {
        if stop.load(Ordering::Relaxed) {
            return;
        }
        let key = format!("w{writer}/{number}");
        let mut kv = KvClient::new(channels[member_index % channels.len()].clone());
        let request = PutRequest {
            key: key.clone().into(),
            value: key.clone().into(),
            ..PutRequest::default()
        };
        match tokio::time::timeout(CALL_TIMEOUT, kv.put(request)).await {
            Ok(Ok(response)) => {
                let revision = response.into_inner().header.unwrap().revision;
                acknowledged.lock().unwrap().insert(key, revision);
            }
            // The outcome is unknown. The next write goes to another member.
            _ => member_index += 1,
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "it kills each member under load: make full SHARD=slow"]
async fn rolling_kills_lose_no_acknowledged_write() {
    let folder = tempfile::tempdir().unwrap();
    // The log is truncated continuously, so that some members catch up by snapshots.
    let members = ["a", "b", "c"]
        .map(|name| Member::new(Kind::Cairn, name).with_flags(short_log_flags(Kind::Cairn)));
    let mut servers = Server::start_cluster(folder.path(), &members);
    let urls: Vec<String> = servers
        .iter()
        .map(|server| server.url().to_owned())
        .collect();

    let acknowledged = AcknowledgedWrites::default();
    let stop = Arc::new(AtomicBool::new(false));
    let writers: Vec<_> = (0..WRITERS)
        .map(|n| {
            tokio::spawn(write_until_stopped(
                n,
                urls.clone(),
                Arc::clone(&acknowledged),
                Arc::clone(&stop),
            ))
        })
        .collect();

    // Kill and restart the members in turn while the writers run.
    for kill in 0..KILLS {
        tokio::time::sleep(Duration::from_millis(200)).await;
        let server = &mut servers[kill % 3];
        server.kill();
        tokio::time::sleep(Duration::from_millis(100)).await;
        // `restart` returns once the member has found a leader and applied an entry of its own.
        server.restart();
    }
    stop.store(true, Ordering::Relaxed);
    for writer in writers {
        writer.await.unwrap();
    }

    // Every acknowledged key must exist, with the revision that was acknowledged.
    let urls: Vec<&str> = urls.iter().map(String::as_str).collect();
    wait_for_equal_hashes(&urls).await;
    let mut kv = KvClient::new(channel(urls[0]));
    let request = RangeRequest {
        key: "w".into(),
        range_end: "x".into(),
        ..RangeRequest::default()
    };
    let found: HashMap<String, i64> = eventually("read", async || kv.range(request.clone()).await)
        .await
        .into_inner()
        .kvs
        .into_iter()
        .map(|kv| (String::from_utf8(kv.key.to_vec()).unwrap(), kv.mod_revision))
        .collect();

    let acknowledged = acknowledged.lock().unwrap();
    for (key, revision) in acknowledged.iter() {
        assert_eq!(found.get(key), Some(revision), "{key}");
    }
    // The writers must have made progress between the kills.
    assert!(
        acknowledged.len() > KILLS * 10,
        "only {} writes",
        acknowledged.len()
    );
    println!(
        "{KILLS} kills, {} acknowledged writes, none lost",
        acknowledged.len()
    );
}

/// Under a light load, the thread that receives a request runs raft itself. Under a heavy load, the raft thread does.
/// No write may be lost or applied twice when the load switches between the two.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writes_apply_once_under_changing_load() {
    const BURSTS: i64 = 8;
    const BURST_WRITES: i64 = 50;
    /// Longer than two raft ticks, so that the server switches back to its light-load mode between bursts.
    const PAUSE_BETWEEN_BURSTS: Duration = Duration::from_millis(300);

    let folder = tempfile::tempdir().unwrap();
    // The long election timeout prevents elections, which could lose a request, even on a busy machine.
    let member = |name| {
        Member::new(Kind::Cairn, name).with_flags(vec!["--election-timeout=5000".to_owned()])
    };
    let servers = Server::start_cluster(folder.path(), &["a", "b", "c"].map(member));
    let urls: Vec<&str> = servers.iter().map(Server::url).collect();
    wait_for_equal_hashes(&urls).await;

    let channels: Vec<Channel> = urls.iter().map(|url| channel(url)).collect();
    let kv = |n: i64| KvClient::new(channels[n as usize % channels.len()].clone());
    // Puts a key through member `n` (modulo 3), and returns the key's version as read through the next member.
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

    // One writer runs throughout, and bursts of concurrent writes interrupt it. A key's version counts its puts.
    let are_bursts_done = AtomicBool::new(false);
    let single_writer = async {
        for version in (1..).take_while(|_| !are_bursts_done.load(Ordering::Relaxed)) {
            assert_eq!(put_and_get("lone", version).await, version);
        }
    };
    let bursts = async {
        for burst in 1..=BURSTS {
            tokio::time::sleep(PAUSE_BETWEEN_BURSTS).await;
            let versions = join_all((0..BURST_WRITES).map(|n| put_and_get("burst", n))).await;
            assert_eq!(versions.into_iter().max(), Some(burst * BURST_WRITES));
        }
        are_bursts_done.store(true, Ordering::Relaxed);
    };
    tokio::join!(single_writer, bursts);
    wait_for_equal_hashes(&urls).await;
}

/// A leader that is stopped gracefully transfers leadership first, so the other members need not wait for the election
/// timeout. No member may log an error.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn terminated_leader_transfers_leadership() {
    let folder = tempfile::tempdir().unwrap();
    let members = ["a", "b", "c"].map(|name| Member::new(Kind::Cairn, name));
    let mut servers = Server::start_cluster(folder.path(), &members);
    for _ in 0..3 {
        let leader = leader(servers[0].url()).await;
        let mut leader_index = 0;
        while status(servers[leader_index].url())
            .await
            .header
            .unwrap()
            .member_id
            != leader
        {
            leader_index += 1;
        }
        assert!(servers[leader_index].stop().success());
        let log = servers[leader_index].log();
        assert!(log.contains("leadership transferred"), "{log}");
        put(servers[(leader_index + 1) % 3].url(), "without it", "1").await;
        for server in &servers {
            assert!(
                !server.log().contains("\"level\":\"error\""),
                "{}",
                server.log()
            );
        }
        servers[leader_index].restart();
    }
}

/// A promoted member must serve writes as soon as the promotion call returns. That is not automatic, because the leader
/// responds before the member has applied the promotion.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn promotion_is_visible_to_following_calls() {
    let folder = tempfile::tempdir().unwrap();
    let voter = Member::new(Kind::Cairn, "a");
    // The learner supports failpoints, but none is enabled yet.
    let learner = Member::new(Kind::Cairn, "b").with_failpoints("");
    let voter_servers = Server::start_cluster(folder.path(), std::slice::from_ref(&voter));
    let mut cluster = ClusterClient::new(channel(voter_servers[0].url()));
    let add = MemberAddRequest {
        peer_ur_ls: vec![learner.peer_url().to_owned()],
        is_learner: true,
    };
    let added = cluster.member_add(add).await.unwrap().into_inner();
    let mut learner_server = learner.launch(folder.path(), &[&voter, &learner], "existing");
    learner_server.wait_ready();

    // A learner refuses writes.
    let mut kv = KvClient::new(channel(learner_server.url()));
    let put = PutRequest {
        key: "a".into(),
        ..PutRequest::default()
    };
    let refused = kv.put(put.clone()).await.unwrap_err();
    let text = "etcdserver: rpc not supported for learner";
    assert_eq!(refused.message(), text);

    // Slow down the learner, so that its promotion takes effect late. The very next put must still succeed.
    let slow = "sleep(\"300ms\")";
    assert!(
        learner_server
            .failpoints()
            .enable("beforeWritebackBuf", slow)
    );
    let promote = MemberPromoteRequest {
        id: added.member.unwrap().id,
    };
    eventually("promote", async || cluster.member_promote(promote).await).await;
    kv.put(put).await.unwrap();
}

/// A member can be added only when all members have been connected for five seconds. etcd's test suite expects this.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn member_add_waits_five_seconds_after_reconnect() {
    let began = Instant::now();
    let folder = tempfile::tempdir().unwrap();
    let members = ["a", "b", "c"].map(|name| Member::new(Kind::Cairn, name));
    let mut servers = Server::start_cluster(folder.path(), &members);
    // Use the leader: a follower cannot know whether the leader has applied the previous change.
    let leader = leader(servers[0].url()).await;
    let ids = ids(&servers).await;
    let leader_index = ids.iter().position(|id| *id == leader).unwrap();
    let mut cluster = ClusterClient::new(channel(servers[leader_index].url()));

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

    // After a reconnect, additions are refused for five seconds again. On a slow machine those may be over already.
    let began = Instant::now();
    let other = (leader_index + 1) % 3;
    servers[other].kill();
    servers[other].restart();
    let add_result = cluster.member_add(add.clone()).await;
    if began.elapsed() < Duration::from_secs(5) {
        let refused = add_result.unwrap_err();
        assert_eq!(refused.message(), "etcdserver: unhealthy cluster");
        eventually("add", async || cluster.member_add(add.clone()).await).await;
    }
}

/// Reads that wait for a leader are all retried as soon as there is one, not when each read's own retry timer fires.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reads_waiting_for_leader_complete_together() {
    /// The longest time between the first and the last completion. It is shorter than the interval of the retry timer.
    const MAX_SPREAD: Duration = Duration::from_millis(300);

    let folder = tempfile::tempdir().unwrap();
    let members = ["a", "b", "c"].map(|name| Member::new(Kind::Cairn, name));
    let servers = Server::start_cluster(folder.path(), &members);
    put(servers[0].url(), "a", "1").await;
    let ids = ids(&servers).await;
    let leader = leader(servers[0].url()).await;
    let leader_index = ids.iter().position(|id| *id == leader).unwrap();
    let follower = channel(servers[(leader_index + 1) % 3].url());
    let read = RangeRequest {
        key: "a".into(),
        ..RangeRequest::default()
    };
    KvClient::new(follower.clone())
        .range(read.clone())
        .await
        .unwrap();

    // Freeze the leader, and start ten reads 50 ms apart. Retried by their own timers, they would also end far apart.
    servers[leader_index].signal("STOP");
    let mut reads = tokio::task::JoinSet::new();
    for _ in 0..10 {
        let mut kv = KvClient::new(follower.clone());
        let read = read.clone();
        reads.spawn(async move {
            kv.range(read).await.unwrap();
            Instant::now()
        });
        tokio::time::sleep(Duration::from_millis(50)).await;
    }

    let completed_at = reads.join_all().await;
    let first = completed_at.iter().min();
    let last = completed_at.iter().max();
    let spread = last.unwrap().duration_since(*first.unwrap());
    assert!(spread < MAX_SPREAD, "{spread:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn member_is_added_and_leader_removed() {
    let folder = tempfile::tempdir().unwrap();
    let a = Member::new(Kind::Cairn, "a");
    let b = Member::new(Kind::Cairn, "b");
    let mut server_a = a.launch(folder.path(), &[&a], "new");
    server_a.wait_ready();
    put(server_a.url(), "before", "1").await;
    // A second member joins. Each member sees the writes made through the other.
    let (b_id, mut server_b) = add_voter(server_a.url(), &b, &[&a, &b], folder.path()).await;
    assert_eq!(
        get(server_b.url(), "before", LINEARIZABLE).await.as_deref(),
        Some("1")
    );
    put(server_b.url(), "through the second", "2").await;
    assert_eq!(
        get(server_a.url(), "through the second", LINEARIZABLE)
            .await
            .as_deref(),
        Some("2")
    );
    wait_for_equal_hashes(&[server_a.url(), server_b.url()]).await;

    // Make the second member the leader and remove it. The first member must take over.
    if leader(server_a.url()).await != b_id {
        transfer_leadership(server_a.url(), b_id).await;
    }
    assert_eq!(leader(server_a.url()).await, b_id);
    remove_member(server_a.url(), b_id).await;
    put(server_a.url(), "alone again", "3").await;

    // The removed member logs its removal, and the cluster no longer lists it.
    let began = Instant::now();
    while !server_b.log().contains("permanently removed") {
        assert!(began.elapsed() < LIMIT, "{}", server_b.log());
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    server_b.kill();
    let mut client = ClusterClient::new(channel(server_a.url()));
    let list = MemberListRequest { linearizable: true };
    let members = eventually("list", async || client.member_list(list).await).await;
    assert_eq!(members.into_inner().members.len(), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn member_rejoins_after_all_peers_were_replaced() {
    let folder = tempfile::tempdir().unwrap();
    // With the strict reconfiguration check, no member could be added while one is down.
    let flags = || vec!["--strict-reconfig-check=false".to_owned()];
    let [a, b, c, d, e] =
        ["a", "b", "c", "d", "e"].map(|name| Member::new(Kind::Cairn, name).with_flags(flags()));
    let initial = [&a, &b, &c];
    let mut servers = initial.map(|member| member.launch(folder.path(), &initial, "new"));
    servers.iter_mut().for_each(Server::wait_ready);
    let b_id = status(servers[1].url()).await.header.unwrap().member_id;
    let c_id = status(servers[2].url()).await.header.unwrap().member_id;
    let [mut server_a, old_b, old_c] = servers;
    server_a.kill();

    // While a is down, replace b with d, and c with e.
    let (_, new_d) = add_voter(old_b.url(), &d, &[&b, &c, &d], folder.path()).await;
    remove_member(new_d.url(), b_id).await;
    let (_, new_e) = add_voter(new_d.url(), &e, &[&c, &d, &e], folder.path()).await;
    remove_member(new_e.url(), c_id).await;
    drop((old_b, old_c));
    put(new_e.url(), "meanwhile", "1").await;
    // Member a knows none of the current members, and must still catch up.
    server_a.restart();
    let found = get(server_a.url(), "meanwhile", LINEARIZABLE).await;
    assert_eq!(found.as_deref(), Some("1"));
    wait_for_equal_hashes(&[server_a.url(), new_d.url(), new_e.url()]).await;
}

/// A member with an empty data directory has lost its vote and the entries that it acknowledged. It must exit instead
/// of rejoining under its old ID.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn member_with_lost_data_refuses_to_bootstrap() {
    for kind in [Kind::Etcd, Kind::Cairn] {
        let folder = tempfile::tempdir().unwrap();
        let members = ["a", "b", "c"].map(|name| Member::new(kind, name));
        let mut servers = Server::start_cluster(folder.path(), &members);
        let mut client = ClusterClient::new(channel(servers[1].url()));
        // Wait until all members have published their client URLs, which marks them as bootstrapped.
        eventually("all are known", async || {
            let list = MemberListRequest { linearizable: true };
            let list = client.member_list(list).await.map_err(|e| e.to_string())?;
            let members = list.into_inner().members;
            let all_published = members.iter().all(|member| !member.client_ur_ls.is_empty());
            if all_published {
                Ok(())
            } else {
                Err(format!("{members:?}"))
            }
        })
        .await;

        // Delete the data of member a, and start it again with its original flags.
        let lost = &mut servers[0];
        lost.kill();
        std::fs::remove_dir_all(folder.path().join("a")).unwrap();
        lost.relaunch();
        let began = Instant::now();
        let exit_status = loop {
            if let Some(exit_status) = lost.exit_status() {
                break exit_status;
            }
            assert!(began.elapsed() < LIMIT, "{}", lost.log());
            tokio::time::sleep(Duration::from_millis(50)).await;
        };

        assert_eq!(exit_status.code(), Some(1));
        let log = lost.log();
        assert!(log.contains("has already been bootstrapped"), "{log}");
        put(servers[2].url(), "without it", "1").await;
    }
}

/// A joining member is identified by its entry in the initial cluster alone, under any host name for its address.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn member_joins_under_host_name_alias() {
    for kind in [Kind::Etcd, Kind::Cairn] {
        let folder = tempfile::tempdir().unwrap();
        let a = Member::new(kind, "a");
        let b = Member::new(kind, "b");
        let aliased_url = match kind {
            // etcd does not resolve `localhost`.
            Kind::Etcd => b.peer_url().to_owned(),
            _ => b.peer_url().replace("127.0.0.1", "localhost"),
        };
        let b = b.with_flags(vec![
            format!(
                "--initial-cluster={},b={aliased_url}",
                a.initial_cluster_entry()
            ),
            // This URL matches no member, which must not matter.
            "--initial-advertise-peer-urls=http://localhost:2380".to_owned(),
        ]);
        let mut first = a.launch(folder.path(), &[&a], "new");
        first.wait_ready();
        let (_, second) = add_voter(first.url(), &b, &[&a, &b], folder.path()).await;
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
    // Write 20 keys repeatedly. The last value of k19 is 39. Then a Cairn member joins and must have them.
    for n in 0..50 {
        put(etcd.url(), &format!("k{}", n % 20), &n.to_string()).await;
    }
    let (cairn_id, cairn) = add_voter(etcd.url(), &new, &[&old, &new], folder.path()).await;
    assert_eq!(
        get(cairn.url(), "k19", LINEARIZABLE).await.as_deref(),
        Some("39")
    );
    put(cairn.url(), "through cairn", "1").await;
    wait_for_equal_hashes(&[etcd.url(), cairn.url()]).await;

    // With Cairn as the leader, reads, writes and lease calls through the etcd follower must work.
    transfer_leadership(etcd.url(), cairn_id).await;
    assert_eq!(leader(etcd.url()).await, cairn_id);
    put(etcd.url(), "through etcd", "2").await;
    assert_eq!(
        get(etcd.url(), "through etcd", LINEARIZABLE)
            .await
            .as_deref(),
        Some("2")
    );
    let mut lease = LeaseClient::new(channel(etcd.url()));
    // The follower may apply a grant before the leader does, and forwards the renewal at once. Try that race 100 times.
    for id in 7..107 {
        let grant = LeaseGrantRequest { id, ttl: 600 };
        eventually("grant", async || lease.lease_grant(grant).await).await;
        let renewal = tokio_stream::once(LeaseKeepAliveRequest { id });
        let mut renewal = lease.lease_keep_alive(renewal).await.unwrap().into_inner();
        assert_eq!(renewal.message().await.unwrap().unwrap().ttl, 600, "{id}");
    }
    let request = LeaseTimeToLiveRequest { id: 7, keys: true };
    let time_to_live = lease
        .lease_time_to_live(request)
        .await
        .unwrap()
        .into_inner();
    assert_eq!(time_to_live.granted_ttl, 600);
    wait_for_equal_hashes(&[etcd.url(), cairn.url()]).await;

    // Add a second Cairn, so that the etcd can be removed.
    let third = Member::new(Kind::Cairn, "third");
    let (_, cairn_2) = add_voter(cairn.url(), &third, &[&old, &new, &third], folder.path()).await;
    wait_for_equal_hashes(&[etcd.url(), cairn.url(), cairn_2.url()]).await;
    remove_member(cairn.url(), etcd_id).await;
    etcd.kill();
    put(cairn_2.url(), "without etcd", "3").await;
    assert_eq!(
        get(cairn.url(), "without etcd", LINEARIZABLE)
            .await
            .as_deref(),
        Some("3")
    );
    // The newest member also has what was written to etcd at the start.
    assert_eq!(
        get(cairn_2.url(), "k19", LINEARIZABLE).await.as_deref(),
        Some("39")
    );
    wait_for_equal_hashes(&[cairn.url(), cairn_2.url()]).await;
}

/// Each kind sends a snapshot to the other. A Cairn joins after etcd has truncated its log. An etcd joins, and later
/// restarts, after Cairn has truncated its log.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn etcd_and_cairn_exchange_snapshots() {
    let folder = tempfile::tempdir().unwrap();
    let member = |kind, name: &str| Member::new(kind, name).with_flags(short_log_flags(kind));
    let old = member(Kind::Etcd, "old");
    let mut etcd = old.launch(folder.path(), &[&old], "new");
    etcd.wait_ready();
    // Write enough for etcd to truncate its log, and attach one key to a lease.
    let value = "v".repeat(3000);
    for n in 0..120 {
        put(etcd.url(), &format!("k{}", n % 30), &format!("{n}{value}")).await;
    }

    const LEASE: i64 = 77;
    let mut lease = LeaseClient::new(channel(etcd.url()));
    let grant = LeaseGrantRequest {
        id: LEASE,
        ttl: 6000,
    };
    eventually("grant", async || lease.lease_grant(grant).await).await;
    let leased_put = PutRequest {
        key: "leased".into(),
        lease: LEASE,
        ..PutRequest::default()
    };
    let mut kv = KvClient::new(channel(etcd.url()));
    eventually("put", async || kv.put(leased_put.clone()).await).await;

    // A Cairn member joins. It needs a snapshot from etcd, which must include the lease.
    let new = member(Kind::Cairn, "new");
    let (cairn_id, cairn) = add_voter(etcd.url(), &new, &[&old, &new], folder.path()).await;
    assert!(cairn.log().contains("applied snapshot"), "{}", cairn.log());
    wait_for_equal_hashes(&[etcd.url(), cairn.url()]).await;
    let mut lease = LeaseClient::new(channel(cairn.url()));
    let request = LeaseTimeToLiveRequest {
        id: LEASE,
        keys: true,
    };
    let time_to_live = eventually("lease", async || lease.lease_time_to_live(request).await).await;
    assert_eq!(time_to_live.into_inner().keys, ["leased"]);

    // The Cairn member becomes the leader, and receives writes until it truncates its log.
    transfer_leadership(etcd.url(), cairn_id).await;
    assert_eq!(leader(cairn.url()).await, cairn_id);
    for n in 0..300 {
        put(cairn.url(), &format!("k{}", n % 40), &format!("{n}{value}")).await;
    }
    let began = Instant::now();
    while !cairn.log().contains("compacted Raft logs") {
        assert!(began.elapsed() < LIMIT, "{}", cairn.log());
        tokio::time::sleep(Duration::from_millis(100)).await;
    }

    // A second etcd member joins, and needs a snapshot from Cairn.
    let third = member(Kind::Etcd, "third");
    let all = [&old, &new, &third];
    let (_, mut joined) = add_voter(cairn.url(), &third, &all, folder.path()).await;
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
    wait_for_equal_hashes(&[etcd.url(), cairn.url(), joined.url()]).await;

    // The received state survives a restart.
    joined.kill();
    put(cairn.url(), "while it is away", "1").await;
    joined.restart();
    wait_for_equal_hashes(&[etcd.url(), cairn.url(), joined.url()]).await;
    // The cluster keeps its quorum without the original etcd, which then catches up.
    etcd.kill();
    put(joined.url(), "without the original etcd", "1").await;
    etcd.restart();
    wait_for_equal_hashes(&[etcd.url(), cairn.url(), joined.url()]).await;
}
