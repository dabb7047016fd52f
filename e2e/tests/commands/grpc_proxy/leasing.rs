//! With a leasing prefix, a proxy owns the keys that it has read, and serves them without a member.

use std::{
    slice,
    sync::atomic::{AtomicUsize, Ordering::Relaxed},
    time::Duration,
};

use e2e::{
    Kind,
    client::{LIMIT, channel, eventually},
};
use proto::etcdserverpb::{
    DeleteRangeRequest, LeaseGrantRequest, LeaseRevokeRequest, PutRequest, RangeRequest, RequestOp,
    TxnRequest, kv_client::KvClient, lease_client::LeaseClient, request_op::Request,
};
use tokio::time::timeout;
use tonic::transport::Channel;

use super::{ProxiedServer, Proxy, compare, compare_txn, metric, put};

/// Makes a proxy take ownership of the keys that it reads, and record that under the prefix "owners/".
const LEASING_PREFIX_FLAG: &str = "--experimental-leasing-prefix=owners/";

/// Cairn's and etcd's proxies give the same output. Revisions are not compared, because etcd's proxy executes a
/// write to an unowned key twice.
#[test]
fn owned_keys_match_etcd_proxy() {
    let cairn_and_etcd = ProxiedServer::start_pair(&[LEASING_PREFIX_FLAG]);
    for arguments in [
        &["put", "a", "1"][..],
        &["get", "a"],
        &["get", "a"],
        &["get", "a", "--keys-only"],
        &["get", "a", "--consistency=s"],
        &["put", "a", "2", "--prev-kv"],
        &["get", "a"],
        &["put", "", "1"],
        &["get", "none"],
        &["put", "none", "1"],
        &["get", "none"],
        &["del", "none"],
        &["get", "none"],
        &["del", "a", "--prev-kv"],
        &["get", "a"],
        &["put", "b", "1"],
        &["get", "b"],
        &["del", "b", "d"],
        &["get", "b"],
        &["put", "c", "3", "--lease=1234"],
    ] {
        compare(&cairn_and_etcd, arguments);
    }

    compare_txn(&cairn_and_etcd);
    compare(&cairn_and_etcd, &["get", "b"]);
}

/// Reads a key through each proxy until one answers from its cache, which shows that it owns the key. The first
/// proxy that reads a key after a write owns it until the next write.
async fn wait_until_owned(proxied: &ProxiedServer, proxy_clients: &[KvClient<Channel>], key: &str) {
    let (_, port) = proxied.server.url().rsplit_once(':').unwrap();
    let port = port.parse().unwrap();
    let read = RangeRequest {
        key: key.to_owned().into(),
        ..RangeRequest::default()
    };
    eventually("reads without the member", async || {
        let mut member_read_counts = Vec::new();
        for proxy in proxy_clients {
            let member_reads = || metric(port, "/metrics", "etcd_mvcc_range_total");
            let before = member_reads();
            for _ in 0..20 {
                proxy.clone().range(read.clone()).await.unwrap();
            }
            let after = member_reads();
            if before == after {
                return Ok(());
            }
            member_read_counts.push((before, after));
        }
        Err(member_read_counts)
    })
    .await;
}

/// A proxy that caches a key is not notified when the key's etcd lease ends, so it must not serve such a key from
/// its cache.
#[tokio::test]
async fn owned_key_is_deleted_with_its_lease() {
    let proxied = ProxiedServer::start(Kind::Cairn, &[LEASING_PREFIX_FLAG]);
    let mut kv = KvClient::new(channel(&proxied.proxy.url));
    put(&mut kv, "k", "1").await;
    wait_until_owned(&proxied, slice::from_ref(&kv), "k").await;

    // Attach the owned key to a lease.
    let mut leases = LeaseClient::new(channel(proxied.server.url()));
    let grant = LeaseGrantRequest { ttl: 60, id: 7 };
    leases.lease_grant(grant).await.unwrap();
    let request = PutRequest {
        key: "k".into(),
        value: "2".into(),
        lease: 7,
        ..PutRequest::default()
    };
    kv.put(request).await.unwrap();

    let read = |count_only| RangeRequest {
        key: "k".into(),
        count_only,
        ..RangeRequest::default()
    };
    // The key exists in the first round. Then its lease is revoked directly at the member, and it must be gone.
    for expected_count in [1, 0] {
        // Each read is repeated, because the first one could fill the cache.
        for count_only in [false, true, false, true] {
            let found = kv.range(read(count_only)).await.unwrap().into_inner();
            assert_eq!(found.count, expected_count);
        }
        if expected_count == 1 {
            let revoke = LeaseRevokeRequest { id: 7 };
            leases.lease_revoke(revoke).await.unwrap();
        }
    }
}

/// Two proxies own a key in turns. Every read sees all earlier acknowledged writes. Without writes, reads do not reach
/// the members.
#[tokio::test]
async fn one_proxy_owns_a_key_at_a_time() {
    const WRITES: usize = 60;
    for kinds in [[Kind::Cairn, Kind::Cairn], [Kind::Cairn, Kind::Etcd]] {
        let proxied = ProxiedServer::start(kinds[0], &[LEASING_PREFIX_FLAG]);
        let other = Proxy::start(
            kinds[1],
            proxied.folder.path(),
            proxied.server.url(),
            &[LEASING_PREFIX_FLAG],
        );
        let clients = [&proxied.proxy.url, &other.url].map(|url| KvClient::new(channel(url)));
        put(&mut clients[0].clone(), "k", "0").await;

        let last_acknowledged = AtomicUsize::new(0);
        let reads = AtomicUsize::new(0);
        let read_through_proxy = |proxy_index: usize| {
            let mut kv = clients[proxy_index].clone();
            let request = RangeRequest {
                key: "k".into(),
                ..RangeRequest::default()
            };
            async move { kv.range(request).await.unwrap().into_inner().kvs.remove(0) }
        };
        // The key's value is the number of the write, so a lower value than the last acknowledged one is a stale read.
        let assert_fresh_read = async |proxy_index: usize| {
            let acknowledged = last_acknowledged.load(Relaxed);
            let key_value = read_through_proxy(proxy_index).await;
            let found: usize = str::from_utf8(&key_value.value).unwrap().parse().unwrap();
            assert!(
                found >= acknowledged,
                "{kinds:?}: {found} after {acknowledged} by {proxy_index}"
            );
            reads.fetch_add(1, Relaxed);
        };
        // etcd's proxy can cache a read that overlaps the loss of its ownership. It is read only between the writes.
        let reader = async |proxy_index: usize| {
            while kinds[proxy_index] == Kind::Cairn && last_acknowledged.load(Relaxed) < WRITES {
                assert_fresh_read(proxy_index).await;
            }
        };

        let txn = |value: String| TxnRequest {
            success: vec![RequestOp {
                request: Some(Request::RequestPut(PutRequest {
                    key: "k".into(),
                    value: value.into(),
                    ..PutRequest::default()
                })),
            }],
            ..TxnRequest::default()
        };
        let writer = async {
            for n in 1..=WRITES {
                // The writer switches proxies after every three writes.
                let mut kv = clients[n / 3 % 2].clone();
                match n % 10 {
                    // Every tenth write is a transaction, which must invalidate the owner's cache like a put.
                    0 => drop(kv.txn(txn(n.to_string())).await.unwrap()),
                    _ => drop(put(&mut kv, "k", &n.to_string()).await),
                }
                last_acknowledged.store(n, Relaxed);
                assert_fresh_read(1).await;
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        };

        timeout(LIMIT, async {
            tokio::join!(writer, reader(0), reader(0), reader(1), reader(1))
        })
        .await
        .unwrap();
        println!("{kinds:?}: {} reads", reads.load(Relaxed));
        wait_until_owned(&proxied, &clients, "k").await;

        // A range delete removes "k", whichever proxy owns it. The range ends before "owners/", because etcd's proxy
        // would include its own ownership key in the number of deleted keys.
        let delete_user_keys = DeleteRangeRequest {
            key: "a".into(),
            range_end: "o".into(),
            ..DeleteRangeRequest::default()
        };
        let deleted = clients[1]
            .clone()
            .delete_range(delete_user_keys)
            .await
            .unwrap();
        assert_eq!(deleted.into_inner().deleted, 1);
        let read = RangeRequest {
            key: "k".into(),
            ..RangeRequest::default()
        };
        for mut kv in clients {
            let found = kv.range(read.clone()).await.unwrap().into_inner();
            assert_eq!(found.kvs, []);
        }
    }
}
