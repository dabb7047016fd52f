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

/// Kills in the gate.
const KILLS: u64 = 30;
/// Writers, each with keys of its own.
const WRITERS: u64 = 8;
/// Keys of one writer.
const KEYS: u64 = 20;

/// What a writer knows about one key: the last acknowledged value, and later values with an unknown outcome.
#[derive(Clone, Debug, Default)]
struct KeyState {
    acknowledged: u64,
    revision: i64,
    sent: u64,
}

type Ledger = Arc<Mutex<HashMap<String, KeyState>>>;

async fn connect(url: &str) -> Channel {
    Endpoint::from_shared(url.to_owned())
        .unwrap()
        .connect()
        .await
        .unwrap()
}

/// Puts increasing numbers until the server is gone.
async fn write(channel: Channel, writer: u64, seed: u64, ledger: Ledger) -> u64 {
    let mut rng = StdRng::seed_from_u64(seed ^ writer << 32);
    let mut client = KvClient::new(channel);
    let mut acknowledged = 0;
    loop {
        let key = format!("w{writer}/{}", rng.random_range(0..KEYS));
        let value = {
            let mut ledger = ledger.lock().unwrap();
            let state = ledger.entry(key.clone()).or_default();
            state.sent += 1;
            state.sent
        };
        let put = client.put(PutRequest {
            key: key.clone().into(),
            value: value.to_string().into(),
            ..PutRequest::default()
        });
        let Ok(response) = put.await else {
            return acknowledged;
        };
        acknowledged += 1;
        let revision = response.into_inner().header.unwrap().revision;
        let mut ledger = ledger.lock().unwrap();
        let state = ledger.get_mut(&key).unwrap();
        state.acknowledged = value;
        state.revision = revision;
    }
}

/// Every key has its last acknowledged value, or one that was sent after it.
async fn check(channel: Channel, ledger: &Ledger) {
    let mut client = KvClient::new(channel);
    let all = client.range(RangeRequest {
        key: "w".into(),
        range_end: "x".into(),
        ..RangeRequest::default()
    });
    let found: HashMap<String, (u64, i64)> = all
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

    let mut ledger = ledger.lock().unwrap();
    for (key, state) in ledger.iter_mut() {
        let (value, revision) = found.get(key).copied().unwrap_or_default();
        assert!(
            value >= state.acknowledged && value <= state.sent,
            "{key}: {value} is there, {state:?}"
        );
        if value == state.acknowledged && value != 0 {
            assert_eq!(revision, state.revision, "{key}");
        }
        // The current value is committed, so it must survive from now on.
        state.acknowledged = value;
        state.revision = revision;
    }
    for key in found.keys() {
        assert!(ledger.contains_key(key), "{key} was never written");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn kills_lose_no_acknowledged_write() {
    let folder = tempfile::tempdir().unwrap();
    let mut server = Server::start(Kind::Cairn, folder.path(), &[]);
    let ledger = Ledger::default();
    let mut acknowledged = 0;
    let mut leases = 0;
    for kill in 0..KILLS {
        let channel = connect(server.url()).await;
        let writers: Vec<_> = (0..WRITERS)
            .map(|writer| tokio::spawn(write(channel.clone(), writer, kill, Arc::clone(&ledger))))
            .collect();

        let mut rng = StdRng::seed_from_u64(kill);
        let mut lease = LeaseClient::new(channel.clone());
        let grant = LeaseGrantRequest {
            id: kill as i64 + 1,
            ttl: 10_000,
        };
        lease.lease_grant(grant).await.unwrap();
        leases += 1;
        tokio::time::sleep(Duration::from_millis(rng.random_range(50..400))).await;
        if kill % 5 == 4 {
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
        check(channel.clone(), &ledger).await;
        let mut lease = LeaseClient::new(channel);
        let found = lease.lease_leases(LeaseLeasesRequest {}).await.unwrap();
        assert_eq!(found.into_inner().leases.len(), leases);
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
