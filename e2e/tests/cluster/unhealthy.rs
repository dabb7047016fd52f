//! Members that run but are unhealthy, and leaders that die, as real clients see them. `bench --availability` has the times.

use std::{collections::BTreeSet, process::Command, time::Duration};

use e2e::{
    Etcdctl, Kind, Member, Server,
    availability::{Bed, Client, Fault, HANG, Outcome, unix_millis},
    client::{channel, eventually, leader, put, renew, status},
    etcdctl::assert_success,
    process::page,
    root, setting, tool,
};
use proto::{
    etcdserverpb::{
        LeaseGrantRequest, LeaseRevokeRequest, PutRequest, RangeRequest, StatusRequest,
        kv_client::KvClient, lease_client::LeaseClient, maintenance_client::MaintenanceClient,
    },
    health::{
        HealthCheckRequest, health_check_response::ServingStatus, health_client::HealthClient,
    },
};
use tokio::time::{sleep, timeout};

const THREE: [Kind; 3] = [Kind::Cairn; 3];
const ALL: [usize; 3] = [0, 1, 2];
const SLOW: Fault = Fault::SlowSyncs(600);
const UNHEALTHY: &str = "member is unhealthy";
/// This many outcomes of a kind span many turns of each endpoint.
const STREAK: usize = 40;

fn go() -> Command {
    Command::new(tool("clients/go-steady"))
}

fn python() -> Command {
    let mut python = Command::new(tool("clients/python").join("venv/bin/python"));
    python.arg(root().join("e2e/clients/python/steady.py"));
    python
}

pub(crate) fn fetch(server: &Server, path: &str) -> (u16, String) {
    page(
        server.url().rsplit_once(':').unwrap().1.parse().unwrap(),
        path,
    )
    .unwrap()
}

pub(crate) async fn wait_for_reason(server: &Server, reason: Option<&str>) {
    eventually("the verdict", async || {
        let errors = status(server.url()).await.errors;
        (errors
            .iter()
            .find_map(|error| contract::health::reason(error))
            == reason)
            .then_some(())
            .ok_or(errors)
    })
    .await;
}

async fn grpc_health(server: &Server) -> ServingStatus {
    let mut client = HealthClient::new(channel(server.url()));
    let health = client.check(HealthCheckRequest::default()).await;
    health.unwrap().into_inner().status()
}

/// Waits until only `members` answer each kind of request and each watch. No lease may be lost.
async fn wait_until_served_by(client: &Client, members: &[u64]) {
    wait_until_kinds_served_by(client, members, |_| true).await;
}

async fn wait_until_kinds_served_by(client: &Client, members: &[u64], counts: fn(&str) -> bool) {
    let began = unix_millis();
    eventually("the client moves", async || {
        sleep(Duration::from_millis(250)).await;
        let outcomes = client.outcomes();
        let kinds: BTreeSet<&str> = outcomes
            .iter()
            .map(|outcome| outcome.kind.as_str())
            .collect();
        assert!(!kinds.contains("lease"), "a lease is lost");
        kinds
            .into_iter()
            .filter(|kind| counts(kind))
            .try_for_each(|kind| {
                let newest = outcomes
                    .iter()
                    .rev()
                    .filter(|outcome| outcome.kind == kind && outcome.began > began);
                let streak = newest.take_while(|outcome| {
                    outcome.member.as_ref().is_ok_and(|id| members.contains(id))
                });
                (streak.count() >= STREAK)
                    .then_some(())
                    .ok_or(kind.to_owned())
            })
    })
    .await;
}

fn assert_no_failure(client: &Client) {
    let failures: Vec<Outcome> = client
        .outcomes()
        .into_iter()
        .filter(|outcome| outcome.member.is_err())
        .collect();
    assert!(failures.is_empty(), "{failures:?}");
}

#[tokio::test]
async fn slow_leader_drains_until_the_quorum_needs_it() {
    let mut bed = Bed::start(&THREE, &[]).await;
    let client = bed.start_client(go(), &ALL);
    let lone_client = bed.start_client(go(), &[0]);
    let python = bed.start_client(python(), &ALL);

    bed.inject(0, SLOW);
    let slow = &bed.servers[0];
    wait_for_reason(slow, Some("SlowDisk")).await;
    for (client, members) in [(&client, &bed.ids[1..]), (&lone_client, &bed.ids[..1])] {
        wait_until_served_by(client, members).await;
        assert_no_failure(client);
    }
    assert_no_failure(&python);
    // A new leader would restart the time of all leases.
    assert_eq!(leader(slow.url()).await, bed.ids[0]);

    // All places show the one verdict.
    assert_eq!(
        ["/readyz", "/health", "/livez"].map(|path| fetch(slow, path).0),
        [503, 503, 200]
    );
    assert!(
        fetch(slow, "/metrics")
            .1
            .contains("cairn_member_unhealthy{reason=\"SlowDisk\"} 1")
    );
    assert_eq!(grpc_health(slow).await, ServingStatus::NotServing);
    let mut maintenance = MaintenanceClient::new(channel(slow.url()));
    let response = maintenance.status(StatusRequest {}).await.unwrap();
    assert_eq!(
        response.metadata().get("cairn-health").unwrap(),
        r#"{"isDraining":true,"reason":"SlowDisk"}"#
    );
    assert!(slow.log().contains(UNHEALTHY));
    let overview = crate::commands::console::fetch_overview(&format!(
        "{},{}",
        bed.servers[1].url(),
        slow.url()
    ));
    assert!(
        overview.contains("Degraded") && overview.contains("SlowDisk"),
        "{overview}"
    );
    let etcdctl = Etcdctl::new(&tool("etcdctl"), slow.url());
    assert!(assert_success(etcdctl.run(&["endpoint", "status"])).contains("SlowDisk"));

    bed.inject(2, Fault::Killed);
    wait_for_reason(&bed.servers[0], None).await;
    put(bed.servers[0].url(), "k", "v").await;
    assert_eq!(fetch(&bed.servers[0], "/readyz").0, 200);
}

async fn assert_clients_leave(
    kinds: &[Kind],
    program: Command,
    faults: &[(usize, Fault, &str)],
) -> (Bed, Client) {
    let mut bed = Bed::start(kinds, &[]).await;
    let client = bed.start_client(program, &(0..kinds.len()).collect::<Vec<_>>());
    let mut healthy = bed.ids.clone();
    for (member, fault, reason) in faults {
        bed.inject(*member, *fault);
        wait_for_reason(&bed.servers[*member], Some(reason)).await;
        healthy.retain(|id| *id != bed.ids[*member]);
    }
    wait_until_served_by(&client, &healthy).await;
    (bed, client)
}

#[tokio::test]
async fn watches_leave_a_hung_disk_beside_etcd() {
    let kinds = [Kind::Cairn, Kind::Etcd, Kind::Etcd];
    let (mut bed, _client) = assert_clients_leave(&kinds, go(), &[(0, HANG, "HungDisk")]).await;
    assert_ne!(leader(bed.servers[0].url()).await, bed.ids[0]);
    // A client that has no other member gets what the member can serve. One with several addresses goes to the next.
    let etcdctl = Etcdctl::new(&tool("etcdctl"), bed.servers[0].url());
    assert!(assert_success(etcdctl.run(&["get", "--consistency=s", "steady"])).contains("steady"));
    let python = bed.start_client(python(), &ALL);
    assert_no_failure(&python);
    let endpoints = ALL.map(|member| bed.servers[member].url()).join(",");
    let usage = ["du", "--command-timeout=1000s", "--endpoints", &endpoints];
    let folder = tempfile::tempdir().unwrap();
    let mut usage = e2e::Process::cairn(&folder.path().join("log"), &usage, &[]);
    assert!(usage.wait_for_exit().success(), "{}", usage.log());

    // Without a quorum it stops draining, and still names the cause.
    bed.inject(1, Fault::Killed);
    bed.inject(2, Fault::Killed);
    eventually("no drain", async || {
        fetch(&bed.servers[0], "/metrics")
            .1
            .find("cairn_member_draining 0")
            .ok_or(())
    })
    .await;
    wait_for_reason(&bed.servers[0], Some("HungDisk")).await;
}

#[tokio::test]
async fn clients_leave_a_member_that_is_cut_off_and_return() {
    let (mut bed, client) =
        assert_clients_leave(&THREE, go(), &[(1, Fault::Rejected, "NoLeader")]).await;
    bed.heal();
    // A member that has caught up serves, even before its verdict says so.
    put(bed.servers[1].url(), "healed", "v").await;
    assert_eq!(grpc_health(&bed.servers[1]).await, ServingStatus::Serving);
    wait_for_reason(&bed.servers[1], None).await;
    let healed = unix_millis();
    let has_returned =
        |outcome: Outcome| outcome.began > healed && outcome.member == Ok(bed.ids[1]);
    eventually("a return", async || {
        client
            .outcomes()
            .into_iter()
            .any(has_returned)
            .then_some(())
            .ok_or(())
    })
    .await;
}

#[tokio::test]
#[ignore = "ten seconds: make full SHARD=unhealthy"]
async fn clients_leave_a_member_whose_firewall_sends_resets() {
    assert_clients_leave(&THREE, go(), &[(1, Fault::Reset, "NoLeader")]).await;
}

#[tokio::test]
#[ignore = "half a minute: make full SHARD=unhealthy"]
async fn clients_leave_two_of_five() {
    let faults = [(1, SLOW, "SlowDisk"), (0, SLOW, "SlowDisk")];
    let (bed, client) = assert_clients_leave(&[Kind::Cairn; 5], go(), &faults).await;
    wait_until_served_by(&bed.start_client(go(), &[0]), &bed.ids[..1]).await;
    // No call fails because two members turn it away.
    assert_no_failure(&client);
}

#[tokio::test]
#[ignore = "half a minute: make full SHARD=unhealthy"]
async fn clients_leave_a_follower_without_cpu() {
    let mut bed = Bed::start(&THREE, &[]).await;
    let client = bed.start_client(go(), &ALL);
    bed.inject(1, Fault::Throttled(10));
    wait_for_reason(&bed.servers[1], Some("SlowNetwork")).await;
    // Equal gets that the member answers in bursts look like retries, so it serves some of them.
    let healthy = [bed.ids[0], bed.ids[2]];
    wait_until_kinds_served_by(&client, &healthy, |kind| kind != "get").await;
    assert_no_failure(&client);
}

#[tokio::test]
#[ignore = "needs Java: make full SHARD=unhealthy"]
async fn java_loses_nothing_at_a_slow_member() {
    let folder = tool("clients/java/target").display().to_string();
    let mut java = Command::new("java");
    java.args([
        "-cp",
        &format!("{folder}/classes:{folder}/dependency/*"),
        "Steady",
    ]);
    let mut bed = Bed::start(&THREE, &[]).await;
    let client = bed.start_client(java, &ALL);
    bed.inject(0, SLOW);
    wait_for_reason(&bed.servers[0], Some("SlowDisk")).await;
    wait_until_served_by(&client, &bed.ids).await;
    assert_no_failure(&client);
}

#[tokio::test]
async fn probes_fail_while_a_majority_of_disks_hangs() {
    for size in [1, 3] {
        let mut bed = Bed::start(&THREE[..size], &[]).await;
        let _client = bed.start_client(go(), &[0]);
        for member in size / 2..size {
            bed.inject(member, HANG);
        }

        // A probe that arrives before the verdict waits for it.
        let mut kv = KvClient::new(channel(bed.servers[0].url()));
        let request = PutRequest {
            key: "late".into(),
            ..PutRequest::default()
        };
        assert!(
            timeout(Duration::from_millis(1500), kv.put(request))
                .await
                .is_err()
        );
        assert_eq!(fetch(&bed.servers[0], "/readyz").0, 503);

        for server in &bed.servers {
            eventually("a failed probe", async || {
                (grpc_health(server).await == ServingStatus::NotServing)
                    .then_some(())
                    .ok_or(())
            })
            .await;
            assert_eq!(
                ["/readyz", "/health", "/livez"].map(|path| fetch(server, path).0),
                [503, 503, 200]
            );
        }
    }
}

#[tokio::test]
#[ignore = "twenty seconds: make full SHARD=unhealthy"]
async fn idle_watch_outlasts_a_drain_after_a_compaction() {
    let mut bed = Bed::start(&THREE, &[]).await;
    let folder = tempfile::tempdir().unwrap();
    let (url, other_url) = (
        bed.servers[1].url().to_owned(),
        bed.servers[0].url().to_owned(),
    );
    let arguments = ["--endpoints", &url, "watch", "idle"];
    let mut watch = e2e::Process::spawn(
        Command::new(tool("etcdctl")),
        &folder.path().join("log"),
        &arguments,
        &[],
    );
    eventually("the watch", async || {
        put(&other_url, "idle", "before").await;
        watch.log().find("before").ok_or(())
    })
    .await;
    let client = bed.start_client(go(), &[1]);
    wait_until_served_by(&client, &bed.ids[1..2]).await;
    let revision = status(&url).await.header.unwrap().revision;
    assert_success(Etcdctl::new(&tool("etcdctl"), &url).run(&["compact", &revision.to_string()]));

    bed.inject(1, SLOW);
    wait_for_reason(&bed.servers[1], Some("SlowDisk")).await;
    wait_until_served_by(&client, &bed.ids[1..2]).await;
    put(&other_url, "idle", "after").await;
    watch.wait_for("after");
}

#[tokio::test]
async fn watches_outlast_a_partition_of_all() {
    let mut bed = Bed::start(&THREE, &[]).await;
    let client = bed.start_client(go(), &ALL);
    for member in ALL {
        bed.inject(member, Fault::OneWay);
    }
    for server in &bed.servers {
        wait_for_reason(server, Some("NoLeader")).await;
    }
    sleep(Duration::from_secs(3)).await;
    bed.heal();
    let healed = unix_millis();
    for watch in ["watch0", "watch1", "watch2"] {
        let is_event = |outcome: Outcome| {
            outcome.kind == watch && outcome.began > healed && outcome.member.is_ok()
        };
        eventually(watch, async || {
            client
                .outcomes()
                .into_iter()
                .any(is_event)
                .then_some(())
                .ok_or(())
        })
        .await;
    }
}

#[tokio::test]
async fn grpc_proxy_avoids_a_slow_member() {
    let mut bed = Bed::start(&THREE, &[]).await;
    let folder = tempfile::tempdir().unwrap();
    let endpoints = ALL.map(|member| bed.servers[member].url()).join(",");
    let arguments = [
        "grpc-proxy",
        "start",
        "--listen-addr=127.0.0.1:2379",
        "--endpoints",
        &endpoints,
    ];
    let _proxy = e2e::Process::cairn(&folder.path().join("log"), &arguments, &[]);
    let client = bed.start_client_at(go(), &["http://127.0.0.1:2379"]);
    bed.inject(1, SLOW);
    wait_for_reason(&bed.servers[1], Some("SlowDisk")).await;
    wait_until_served_by(&client, &[bed.ids[0], bed.ids[2]]).await;
}

#[tokio::test]
async fn nothing_changes_if_all_disks_are_slow() {
    let mut bed = Bed::start(&THREE, &[]).await;
    let client = bed.start_client(go(), &ALL);
    let term = status(bed.servers[0].url()).await.raft_term;
    for member in ALL {
        bed.inject(member, Fault::SlowSyncs(700));
    }
    for _ in 0..2 {
        wait_until_served_by(&client, &bed.ids).await;
    }
    assert_no_failure(&client);
    assert_eq!(status(bed.servers[0].url()).await.raft_term, term);
    assert!(
        bed.servers
            .iter()
            .all(|server| !server.log().contains(UNHEALTHY))
    );
}

#[tokio::test]
#[ignore = "ten seconds of waiting: make full SHARD=unhealthy"]
async fn hung_leader_stays_if_the_quorum_needs_its_disk() {
    let mut bed = Bed::start(&THREE, &[]).await;
    let client = bed.start_client(go(), &[0]);
    let term = status(bed.servers[0].url()).await.raft_term;
    bed.inject(2, Fault::Killed);
    bed.inject(0, HANG);
    sleep(Duration::from_secs(8)).await;
    bed.heal();
    wait_until_served_by(&client, &bed.ids[..1]).await;
    assert_eq!(status(bed.servers[0].url()).await.raft_term, term);
}

#[tokio::test]
#[ignore = "ten seconds of waiting: make full SHARD=unhealthy"]
async fn stall_of_all_disks_keeps_the_leader() {
    let mut bed = Bed::start(&THREE, &[]).await;
    let client = bed.start_client(go(), &ALL);
    let term = status(bed.servers[0].url()).await.raft_term;
    for member in ALL {
        bed.inject(member, HANG);
    }
    sleep(Duration::from_secs(6)).await;
    bed.heal();
    wait_until_served_by(&client, &bed.ids).await;
    assert_eq!(status(bed.servers[0].url()).await.raft_term, term);
}

#[tokio::test]
#[ignore = "ten seconds of waiting: make full SHARD=unhealthy"]
async fn write_that_a_deposed_leader_returns_succeeds_beside_etcd() {
    write_while_the_leader_is_cut_off(&[Kind::Cairn, Kind::Cairn, Kind::Etcd]).await;
}

#[tokio::test]
#[ignore = "ten seconds of waiting: make full SHARD=unhealthy"]
async fn write_that_a_deposed_leader_returns_succeeds() {
    write_while_the_leader_is_cut_off(&THREE).await;
}

async fn write_while_the_leader_is_cut_off(kinds: &[Kind]) {
    let mut bed = Bed::start(kinds, &[]).await;
    let mut kv = KvClient::new(channel(bed.servers[1].url()));
    let request = PutRequest {
        key: "k".into(),
        ..Default::default()
    };
    kv.put(request.clone()).await.unwrap();

    // TCP repeats the proposal after about three seconds, when the leader has lost its office.
    bed.inject(0, Fault::CutOff);
    let heal = async {
        sleep(Duration::from_secs(3)).await;
        bed.heal();
    };
    let (answer, ()) = tokio::join!(kv.put(request), heal);
    answer.unwrap();
}

#[tokio::test]
async fn switch_leaves_only_the_report() {
    let mut bed = Bed::start(&THREE, &["--cairn-drain-when-unhealthy=false"]).await;
    let _client = bed.start_client(go(), &ALL);
    bed.inject(0, SLOW);
    eventually("the report", async || {
        bed.servers[0].log().find(UNHEALTHY).ok_or(())
    })
    .await;
    assert!(status(bed.servers[0].url()).await.errors.is_empty());
    assert_eq!(fetch(&bed.servers[0], "/readyz").0, 200);
    assert_eq!(leader(bed.servers[0].url()).await, bed.ids[0]);
}

#[tokio::test]
async fn killed_leader_is_replaced_without_the_election_timeout() {
    let mut bed = Bed::start(&THREE, &[]).await;
    for server in &bed.servers {
        assert_ne!(status(server.url()).await.storage_version, "");
    }
    // Followers whose timeout is far longer than the deadline of the put below.
    for server in &mut bed.servers[1..] {
        server.stop();
        server.add_flags(&[
            "--election-timeout=50000",
            "--initial-election-tick-advance=false",
        ]);
        server.restart();
    }
    sleep(Duration::from_secs(1)).await;
    bed.inject(0, Fault::Killed);
    let put = tokio::time::timeout(Duration::from_secs(40), put(bed.servers[1].url(), "k", "v"));
    put.await.unwrap();
}

#[tokio::test]
async fn proposal_that_died_with_the_leader_is_not_repeated() {
    let mut bed = Bed::start(&THREE, &[]).await;
    let mut kv = KvClient::new(channel(bed.servers[1].url()));
    put(bed.servers[1].url(), "other", "v").await;
    bed.servers[0].signal("STOP");
    let kill = async {
        sleep(Duration::from_millis(200)).await;
        bed.inject(0, Fault::Killed);
    };
    let (answer, ()) = tokio::join!(
        kv.put(PutRequest {
            key: "k".into(),
            ..Default::default()
        }),
        kill
    );

    // On a busy machine the put may come so late that it is kept for the next leader.
    let found = kv
        .range(RangeRequest {
            key: "k".into(),
            ..Default::default()
        })
        .await;
    let versions: Vec<i64> = found
        .unwrap()
        .into_inner()
        .kvs
        .iter()
        .map(|kv| kv.version)
        .collect();
    match answer {
        Ok(_) => assert_eq!(versions, [1]),
        Err(error) => assert!(
            versions.is_empty() && error.message().contains("previous leader failure"),
            "{error}"
        ),
    }
}

#[tokio::test]
async fn lease_is_not_renewed_after_a_follower_has_revoked_it() {
    let mut bed = Bed::start(&[Kind::Cairn, Kind::Cairn, Kind::Etcd], &[]).await;
    let at_leader = channel(bed.servers[0].url());
    for id in [1, 2] {
        LeaseClient::new(at_leader.clone())
            .lease_grant(LeaseGrantRequest { id, ttl: 600 })
            .await
            .unwrap();
    }
    // The followers commit and apply without the leader's disk.
    bed.inject(0, Fault::SlowSyncs(400));
    for id in [1, 2] {
        let mut follower = LeaseClient::new(channel(bed.servers[id as usize].url()));
        follower
            .lease_revoke(LeaseRevokeRequest { id })
            .await
            .unwrap();
        assert_eq!(renew(at_leader.clone(), id).await.unwrap(), 0);
    }
}

#[tokio::test]
#[ignore = "minutes of load: make full SHARD=unhealthy"]
async fn full_load_gives_no_verdict_and_no_election() {
    let folder = tempfile::tempdir().unwrap();
    let flags = vec!["--auto-compaction-retention=30s".to_owned()];
    let members =
        ["a", "b", "c"].map(|name| Member::new(Kind::Cairn, name).with_flags(flags.clone()));
    let servers = Server::start_cluster(folder.path(), &members);
    let term = status(servers[0].url()).await.raft_term;

    let end = unix_millis() + 60_000 * setting("CAIRN_MINUTES", 2);
    let channels = ALL.map(|member| channel(servers[member].url()));
    let clients = (0..300).map(|number| {
        let mut kv = KvClient::new(channels[number % 3].clone());
        tokio::spawn(async move {
            while unix_millis() < end {
                let key = bytes::Bytes::from(rand::random::<u16>().to_string());
                kv.put(PutRequest {
                    key: key.clone(),
                    value: vec![1; 256].into(),
                    ..Default::default()
                })
                .await
                .unwrap();
                kv.range(RangeRequest {
                    key,
                    ..Default::default()
                })
                .await
                .unwrap();
            }
        })
    });
    futures::future::try_join_all(clients).await.unwrap();

    for server in &servers {
        let status = status(server.url()).await;
        let log = server.log();
        println!("{} puts", status.header.unwrap().revision);
        assert_eq!(
            (
                status.raft_term,
                log.lines().find(|line| line.contains(UNHEALTHY))
            ),
            (term, None)
        );
    }
}
