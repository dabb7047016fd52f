//! A member that fell behind receives a snapshot: engine files between two Cairns, etcd's database file with etcd and
//! with Cairn's first release.

use std::time::{Duration, Instant};

use e2e::{
    Kind, Member, Server,
    client::{put, short_log_flags, status, wait_for_equal_hashes},
    previous,
};

use crate::cluster::lag::Lag;

/// How long anything may take on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(90);
/// Ten keys are written in each round.
const ROUNDS: usize = 10;
/// How a Cairn logs the format of a received snapshot.
const ENGINE_FILES_FORMAT: &str = r#""form":"EngineFiles""#;
const DATABASE_FORMAT: &str = r#""form":"Database""#;

/// Lets a member of kind `behind` fall behind two `others` and catch up. Returns its log.
async fn catch_up(others: Kind, behind: Kind) -> String {
    let folder = tempfile::tempdir().unwrap();
    let members = [("a", others), ("b", others), ("c", behind)]
        .map(|(name, kind)| Member::new(kind, name).with_flags(short_log_flags(kind)));
    let mut servers = Server::found(folder.path(), &members);
    let value = "v".repeat(8000);
    put(servers[0].url(), "first", &value).await;

    servers[2].kill();
    let lag = Lag::begin(&servers[0]);
    let began = Instant::now();
    let mut round = 0;
    // etcd does not log truncations. It truncates its log every 20 entries.
    let logs_truncation = !matches!(others, Kind::Etcd | Kind::Etcd36);
    while round < ROUNDS || logs_truncation && !lag.needs_snapshot(&servers[..2]) {
        assert!(began.elapsed() < TIMEOUT, "the logs are not shortened");
        for key in 0..10 {
            put(servers[0].url(), &format!("{round}/{key}"), &value).await;
        }
        round += 1;
    }

    // Writes continue while the snapshot is sent.
    let mut server = servers.remove(2);
    let restarted = tokio::task::spawn_blocking(move || {
        server.restart();
        server
    });
    let mut key = 0;
    while !restarted.is_finished() {
        put(servers[0].url(), &format!("meanwhile/{key}"), "1").await;
        key += 1;
    }
    servers.push(restarted.await.unwrap());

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
    log
}

#[tokio::test]
async fn cairn_receives_engine_files_from_cairn() {
    let log = catch_up(Kind::Cairn, Kind::Cairn).await;
    assert!(
        log.contains(ENGINE_FILES_FORMAT) && !log.contains(DATABASE_FORMAT),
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
async fn released_cairn_sends_and_receives_snapshots() {
    for release in previous::tried() {
        if release.program("cairn").is_none() {
            println!("{} is not in this clone: not tried", release.commit());
            continue;
        }
        // What this version logs, what it must not log, and what the release logs.
        let (form, other_form, received) = if release == previous::oldest() {
            (
                DATABASE_FORMAT,
                ENGINE_FILES_FORMAT,
                "saved a received snapshot",
            )
        } else {
            (ENGINE_FILES_FORMAT, DATABASE_FORMAT, ENGINE_FILES_FORMAT)
        };
        let log = catch_up(Kind::CairnBefore(release), Kind::Cairn).await;
        assert!(log.contains(form) && !log.contains(other_form), "{log}");
        let log = catch_up(Kind::Cairn, Kind::CairnBefore(release)).await;
        assert!(log.contains(received), "{log}");
    }
}
