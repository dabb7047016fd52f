//! kill -9 under load: no acknowledged write is lost, no write is invented, and the hashes before and after agree.

use std::{
    collections::HashMap,
    sync::{Arc, Mutex},
    time::Duration,
};

use e2e::{Kind, Server};
use proto::etcdserverpb::{
    CompactionRequest, HashKvRequest, LeaseGrantRequest, LeaseLeasesRequest, PutRequest,
    RangeRequest, kv_client::KvClient, lease_client::LeaseClient,
    maintenance_client::MaintenanceClient,
};
use rand::{Rng, SeedableRng, rngs::StdRng};
use tonic::transport::{Channel, Endpoint};

/// The number of times that the server is killed.
const KILLS: u64 = 30;
/// The number of writers, each with its own keys.
const WRITERS: u64 = 8;
/// The number of keys of each writer.
const KEYS_PER_WRITER: u64 = 20;

/// What a writer knows about one key: the last acknowledged value, and later values with an unknown outcome.
#[derive(Clone, Debug, Default)]
struct KeyState {
    /// The last value that the server acknowledged.
    acknowledged_value: u64,
    /// The revision of the acknowledged value.
    revision: i64,
    /// The last value that was sent. Values count up from 1.
    last_sent_value: u64,
}

/// What the writers know about each key.
type ExpectedKeys = Arc<Mutex<HashMap<String, KeyState>>>;

async fn connect(url: &str) -> Channel {
    Endpoint::from_shared(url.to_owned())
        .unwrap()
        .connect()
        .await
        .unwrap()
}

/// Puts increasing numbers until the server is gone. Returns the number of acknowledged puts.
async fn write_until_error(
    channel: Channel,
    writer: u64,
    seed: u64,
    expected_keys: ExpectedKeys,
) -> u64 {
    let mut rng = StdRng::seed_from_u64(seed ^ (writer << 32));
    let mut client = KvClient::new(channel);
    let mut acknowledged_count = 0;
    loop {
        let key = format!("w{writer}/{}", rng.random_range(0..KEYS_PER_WRITER));
        let value = {
            let mut expected_keys = expected_keys.lock().unwrap();
            let state = expected_keys.entry(key.clone()).or_default();
            state.last_sent_value += 1;
            state.last_sent_value
        };
        let put = client.put(PutRequest {
            key: key.clone().into(),
            value: value.to_string().into(),
            ..PutRequest::default()
        });
        let Ok(response) = put.await else {
            return acknowledged_count;
        };
        acknowledged_count += 1;
        let revision = response.into_inner().header.unwrap().revision;
        let mut expected_keys = expected_keys.lock().unwrap();
        let state = expected_keys.get_mut(&key).unwrap();
        state.acknowledged_value = value;
        state.revision = revision;
    }
}

/// Checks that every key has its last acknowledged value, or one that was sent after it.
async fn assert_no_write_lost(channel: Channel, expected_keys: &ExpectedKeys) {
    let mut client = KvClient::new(channel);
    let range_call = client.range(RangeRequest {
        key: "w".into(),
        range_end: "x".into(),
        ..RangeRequest::default()
    });
    // Each key with its value and revision.
    let found: HashMap<String, (u64, i64)> = range_call
        .await
        .unwrap()
        .into_inner()
        .kvs
        .into_iter()
        .map(|kv| {
            let key = String::from_utf8(kv.key.to_vec()).unwrap();
            let value = std::str::from_utf8(&kv.value).unwrap().parse().unwrap();
            (key, (value, kv.mod_revision))
        })
        .collect();

    let mut expected_keys = expected_keys.lock().unwrap();
    for (key, state) in expected_keys.iter_mut() {
        // A missing key counts as the value 0.
        let (value, revision) = found.get(key).copied().unwrap_or_default();
        assert!(
            value >= state.acknowledged_value && value <= state.last_sent_value,
            "{key}: {value} is there, {state:?}"
        );
        if value == state.acknowledged_value && value != 0 {
            assert_eq!(revision, state.revision, "{key}");
        }
        // The current value is committed, so it must survive from now on.
        state.acknowledged_value = value;
        state.revision = revision;
    }
    for key in found.keys() {
        assert!(expected_keys.contains_key(key), "{key} was never written");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn kills_lose_no_acknowledged_write() {
    let folder = tempfile::tempdir().unwrap();
    let mut server = Server::start(Kind::Cairn, folder.path(), &[]);
    let expected_keys = ExpectedKeys::default();
    let mut acknowledged = 0;
    let mut granted_leases = 0;
    // Each round starts writers, grants a lease, kills the server at a random moment, and checks the restarted server.
    for round in 0..KILLS {
        let channel = connect(server.url()).await;
        let writers: Vec<_> = (0..WRITERS)
            .map(|writer| {
                tokio::spawn(write_until_error(
                    channel.clone(),
                    writer,
                    round,
                    Arc::clone(&expected_keys),
                ))
            })
            .collect();

        let mut rng = StdRng::seed_from_u64(round);
        let mut lease_client = LeaseClient::new(channel.clone());
        let grant = LeaseGrantRequest {
            id: round as i64 + 1,
            ttl: 10_000,
        };
        lease_client.lease_grant(grant).await.unwrap();
        granted_leases += 1;
        tokio::time::sleep(Duration::from_millis(rng.random_range(50..400))).await;
        // Every fifth round starts a compaction just before the kill.
        if round % 5 == 4 {
            let mut kv = KvClient::new(channel.clone());
            let range = RangeRequest {
                key: "w".into(),
                ..RangeRequest::default()
            };
            let header = kv.range(range).await.unwrap().into_inner().header.unwrap();
            let compact = CompactionRequest {
                revision: header.revision - 10,
                physical: false,
            };
            kv.compact(compact).await.unwrap();
        }

        server.kill();
        for writer in writers {
            acknowledged += writer.await.unwrap();
        }

        server.restart();
        let channel = connect(server.url()).await;
        assert_no_write_lost(channel.clone(), &expected_keys).await;
        let mut lease_client = LeaseClient::new(channel);
        let found = lease_client
            .lease_leases(LeaseLeasesRequest {})
            .await
            .unwrap();
        assert_eq!(found.into_inner().leases.len(), granted_leases);
    }

    // Replaying only the log must give the same state as the engine that survived all kills.
    let hash = |url: String| async move {
        let mut client = MaintenanceClient::new(connect(&url).await);
        client
            .hash_kv(HashKvRequest { revision: 0 })
            .await
            .unwrap()
            .into_inner()
    };
    let before = hash(server.url().to_owned()).await;
    assert_eq!(server.stop().code(), Some(0));
    std::fs::remove_dir_all(folder.path().join("data/member/engine")).unwrap();
    server.restart();
    let after = hash(server.url().to_owned()).await;
    assert_eq!(
        (before.hash, before.hash_revision),
        (after.hash, after.hash_revision)
    );
    println!("{KILLS} kills, {acknowledged} acknowledged writes, none lost");
}
