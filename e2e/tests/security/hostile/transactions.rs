//! Transactions that are small on the wire, and large in memory.

use e2e::{Kind, Server, client::channel, process::Memory};
use futures::future::join_all;
use proto::etcdserverpb::{
    Compare, RequestOp, TxnRequest, kv_client::KvClient, request_op::Request,
};
use tonic::codec::CompressionEncoding;

use super::{MIB, TOO_MANY_REQUESTS};

const TOO_MANY_OPERATIONS: &str = "etcdserver: too many operations in txn request";

/// A transaction whose three lists have `lengths[0]` elements. Its operations are such transactions of the other lengths.
fn nested(lengths: &[usize]) -> TxnRequest {
    let Some((&length, inner)) = lengths.split_first() else {
        return TxnRequest::default();
    };
    let compare = Compare {
        key: "k".into(),
        ..Compare::default()
    };
    let request = Some(Request::RequestTxn(nested(inner)));
    let ops = vec![RequestOp { request }; length];
    TxnRequest {
        compare: vec![compare; length],
        success: ops.clone(),
        failure: ops,
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn operations_are_counted_before_they_are_decoded() {
    let folder = tempfile::tempdir().unwrap();
    let flags = ["--unsafe-no-fsync", "--cairn-client-memory-bytes=67108864"];
    let server = Server::start(Kind::Cairn, folder.path(), &flags);
    let (mut kv, memory) = (
        KvClient::new(channel(server.url())),
        Memory::of(server.pid()),
    );
    let idle_bytes = memory.now();

    // Decoded, it would take over 100 MiB.
    let empty_compares = TxnRequest {
        compare: vec![Compare::default(); 1_000_000],
        ..TxnRequest::default()
    };
    let gzip = kv.clone().send_compressed(CompressionEncoding::Gzip);
    for mut kv in [kv.clone(), gzip] {
        let refusal = kv.txn(empty_compares.clone()).await.unwrap_err();
        assert_eq!(refusal.message(), TOO_MANY_OPERATIONS);
    }
    assert!(memory.peak() < idle_bytes + 50 * MIB);

    // The largest transaction of two levels that etcd accepts. A third level can have many more operations.
    let largest = nested(&[64, 64]);
    kv.txn(largest.clone()).await.unwrap();
    let refusal = kv.txn(nested(&[16, 16, 16])).await.unwrap_err();
    assert_eq!(refusal.message(), TOO_MANY_OPERATIONS);

    // A few of them fill their client's share of the budget, so the others are refused meanwhile.
    let calls = (0..30).map(|_| async { kv.clone().txn(largest.clone()).await.err() });
    for refusal in join_all(calls).await.into_iter().flatten() {
        assert_eq!(refusal.message(), TOO_MANY_REQUESTS);
    }
    assert!(memory.peak() < idle_bytes + 100 * MIB);
    kv.txn(largest).await.unwrap();
}
