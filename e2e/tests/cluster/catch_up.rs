//! A member that has fallen behind receives a snapshot. Between two Cairn members it consists of RocksDB files. If one
//! side is etcd, it is etcd's database file.

use std::time::{Duration, Instant};

use e2e::{
    Kind, Member, Server,
    client::{put, short_log_flags, status, wait_for_equal_hashes},
    previous,
};

use crate::{
    cluster::lag::Lag,
    durability::snapshots::{state, wait_until, wal_bytes, write_workload},
};

/// The timeout of every wait, long enough for a busy machine.
const TIMEOUT: Duration = Duration::from_secs(90);
/// The minimum number of rounds of ten puts that the stopped member misses.
const ROUNDS: usize = 10;
/// How Cairn logs the format of a received snapshot.
const ENGINE_FILES_FORMAT: &str = r#""form":"EngineFiles""#;
const DATABASE_FORMAT: &str = r#""form":"Database""#;

/// Lets a member fall behind two others and catch up by a snapshot. Returns the receiver's log output.
async fn catch_up(sender_kind: Kind, receiver_kind: Kind) -> String {
    let folder = tempfile::tempdir().unwrap();
    let members = [("a", sender_kind), ("b", sender_kind), ("c", receiver_kind)]
        .map(|(name, kind)| Member::new(kind, name).with_flags(short_log_flags(kind)));
    let mut servers = Server::start_cluster(folder.path(), &members);
    let value = "v".repeat(8000);
    put(servers[0].url(), "first", &value).await;

    // Between members of this build, leases and a compacted history must arrive too.
    let is_this_build = (sender_kind, receiver_kind) == (Kind::Cairn, Kind::Cairn);
    if is_this_build {
        write_workload(&servers[0], 1);
    }

    // Stop the third member, and write until the others have dropped the log entries that it needs.
    servers[2].kill();
    let lag = Lag::begin(&servers[0]);
    if is_this_build {
        put(servers[0].url(), "alive", "1").await;
        write_workload(&servers[0], 2);
    }
    let began = Instant::now();
    let mut round = 0;
    while round < ROUNDS || !lag.needs_snapshot(&servers[..2]) {
        assert!(began.elapsed() < TIMEOUT, "the logs are not shortened");
        for key in 0..10 {
            put(servers[0].url(), &format!("{round}/{key}"), &value).await;
        }
        round += 1;
    }

    for name in ["a", "b"].into_iter().filter(|_| is_this_build) {
        wait_until("a short log", || {
            wal_bytes(&folder.path().join(name)) < 600_000
        });
    }

    // Writes continue while the snapshot is sent.
    let mut server = servers.remove(2);
    let restart_task = tokio::task::spawn_blocking(move || {
        server.restart();
        server
    });
    let mut key = 0;
    while !restart_task.is_finished() {
        put(servers[0].url(), &format!("meanwhile/{key}"), "1").await;
        key += 1;
    }
    servers.push(restart_task.await.unwrap());

    // The member must reach the same revision and hash as the others.
    let revision_of = async |server: &Server| status(server.url()).await.header.unwrap().revision;
    let began = Instant::now();
    let expected = revision_of(&servers[0]).await;
    while revision_of(&servers[2]).await < expected {
        assert!(began.elapsed() < TIMEOUT, "{}", servers[2].log());
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    let urls: Vec<String> = servers
        .iter()
        .map(|server| server.url().to_owned())
        .collect();
    let urls: Vec<&str> = urls.iter().map(String::as_str).collect();
    wait_for_equal_hashes(&urls).await;
    let log = servers[2].log();

    // The snapshot is durable, and the member restarts from it.
    servers[2].kill();
    servers[2].restart();
    put(servers[2].url(), "last", "1").await;
    wait_for_equal_hashes(&urls).await;
    if is_this_build {
        lag_again_and_kill_all(&mut servers, &urls).await;
    }
    log
}

/// Lets a member that stayed up fall behind too. The states must be equal, also after a kill of all members.
async fn lag_again_and_kill_all(servers: &mut [Server], urls: &[&str]) {
    let assert_equal_states = async |servers: &[Server]| {
        put(urls[0], "alive", "2").await;
        wait_for_equal_hashes(urls).await;
        let states: Vec<_> = servers.iter().map(state).collect();
        assert_eq!((&states[0], &states[0]), (&states[1], &states[2]));
    };
    assert_equal_states(servers).await;

    servers[0].kill();
    for key in 0..150 {
        put(urls[1], &format!("again/{}", key % 40), &"v".repeat(8000)).await;
    }
    write_workload(&servers[1], 3);
    servers[0].restart();
    assert_equal_states(servers).await;

    for step in [Server::kill, Server::relaunch, Server::wait_ready] {
        servers.iter_mut().for_each(step);
    }
    assert_equal_states(servers).await;
}

#[tokio::test]
async fn cairn_receives_engine_files_from_cairn() {
    let log = catch_up(Kind::Cairn, Kind::Cairn).await;
    assert!(
        log.contains("applied snapshot")
            && log.contains(ENGINE_FILES_FORMAT)
            && !log.contains(DATABASE_FORMAT),
        "{log}"
    );
}

#[tokio::test]
async fn etcd_receives_database_from_cairn() {
    let log = catch_up(Kind::Cairn, Kind::Etcd).await;
    assert!(log.contains("applied snapshot"), "{log}");
}

#[tokio::test]
async fn cairn_receives_database_from_etcd() {
    let log = catch_up(Kind::Etcd, Kind::Cairn).await;
    assert!(
        log.contains(DATABASE_FORMAT) && !log.contains(ENGINE_FILES_FORMAT),
        "{log}"
    );
}

#[tokio::test]
#[ignore = "runs an earlier release: make full SHARD=releases"]
async fn released_cairn_sends_and_receives_snapshots() {
    let release = Kind::CairnRelease(previous::newest());
    for (sender, receiver) in [(release, Kind::Cairn), (Kind::Cairn, release)] {
        let log = catch_up(sender, receiver).await;
        assert!(
            log.contains(ENGINE_FILES_FORMAT) && !log.contains(DATABASE_FORMAT),
            "{log}"
        );
    }
}
