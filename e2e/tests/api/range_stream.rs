//! RangeStream, compared with real etcd on the same keys and requests. The joined chunks and every error must be equal.
//! The servers may split a range differently.

use e2e::{Kind, Server, client::range_stream};
use proto::etcdserverpb::{
    CompactionRequest, DeleteRangeRequest, PutRequest, RangeRequest, RangeResponse, RequestOp,
    TxnRequest,
    kv_client::KvClient,
    range_request::{SortOrder, SortTarget},
    request_op::Request,
};
use tonic::{Code, Status, transport::Channel};

/// The number of keys, which is enough for a response of many chunks.
const KEYS: usize = 3000;
/// Values are of different lengths, up to this.
const LONGEST_VALUE: usize = 5000;

/// Writes `KEYS` keys and deletes every tenth, with 100 operations in each revision. Then compacts at revision 10.
async fn fill(client: &mut KvClient<Channel>) {
    let key = |number: usize| format!("k{number:05}").into();
    let put = |number: usize| {
        Request::RequestPut(PutRequest {
            key: key(number),
            // The prime factor spreads the lengths.
            value: vec![b'v'; number * 7919 % LONGEST_VALUE].into(),
            ..PutRequest::default()
        })
    };
    let delete = |number: usize| {
        Request::RequestDeleteRange(DeleteRangeRequest {
            key: key(number),
            ..DeleteRangeRequest::default()
        })
    };

    let numbers: Vec<usize> = (0..KEYS).collect();
    let puts = numbers.iter().map(|&number| put(number));
    let deletes = numbers.iter().step_by(10).map(|&number| delete(number));
    let operations: Vec<Request> = puts.chain(deletes).collect();
    for batch in operations.chunks(100) {
        let ops = batch.iter().map(|request| RequestOp {
            request: Some(request.clone()),
        });
        let txn = TxnRequest {
            success: ops.collect(),
            ..TxnRequest::default()
        };
        client.txn(txn).await.unwrap();
    }

    // Compact in the middle of the history, so that requests can name revisions on either side.
    let compact = CompactionRequest {
        revision: 10,
        physical: true,
    };
    client.compact(compact).await.unwrap();
}

/// Valid and invalid range requests for the keys of `fill`.
fn requests() -> Vec<RangeRequest> {
    let all_keys = RangeRequest {
        key: "k".into(),
        range_end: "l".into(),
        ..RangeRequest::default()
    };
    let all_keys_with = |change: fn(&mut RangeRequest)| {
        let mut request = all_keys.clone();
        change(&mut request);
        request
    };

    vec![
        all_keys.clone(),
        all_keys_with(|request| request.limit = 1),
        all_keys_with(|request| request.limit = 10),
        all_keys_with(|request| request.limit = 11),
        // 2700 keys exist after the deletions.
        all_keys_with(|request| request.limit = 2699),
        all_keys_with(|request| request.limit = 2700),
        all_keys_with(|request| request.limit = 100_000),
        all_keys_with(|request| request.limit = -1),
        // Revision 20 is in the history, 9 is compacted, and 1,000,000 is in the future.
        all_keys_with(|request| request.revision = 20),
        all_keys_with(|request| {
            request.revision = 20;
            request.limit = 500;
        }),
        all_keys_with(|request| request.revision = -5),
        all_keys_with(|request| request.revision = 9),
        all_keys_with(|request| request.revision = 1_000_000),
        all_keys_with(|request| request.serializable = true),
        all_keys_with(|request| request.keys_only = true),
        all_keys_with(|request| request.count_only = true),
        all_keys_with(|request| {
            request.count_only = true;
            request.limit = 3;
        }),
        // A range end of one zero byte means no upper bound.
        all_keys_with(|request| request.range_end = vec![0].into()),
        all_keys_with(|request| {
            request.key = vec![0].into();
            request.range_end = vec![0].into();
        }),
        all_keys_with(|request| {
            request.key = "k00001".into();
            request.range_end = Vec::new().into();
        }),
        all_keys_with(|request| request.key = "nothing".into()),
        all_keys_with(|request| request.key = Vec::new().into()),
        all_keys_with(|request| request.sort_order = SortOrder::Ascend.into()),
        all_keys_with(|request| request.sort_order = SortOrder::Descend.into()),
        all_keys_with(|request| {
            request.sort_order = SortOrder::Ascend.into();
            request.sort_target = SortTarget::Mod.into();
        }),
        all_keys_with(|request| request.sort_target = SortTarget::Mod.into()),
        // 9 is not a valid sort order.
        all_keys_with(|request| request.sort_order = 9),
        all_keys_with(|request| request.min_mod_revision = 5),
        all_keys_with(|request| request.max_mod_revision = 5),
        all_keys_with(|request| request.min_create_revision = 5),
        all_keys_with(|request| request.max_create_revision = 5),
    ]
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn merged_chunks_match_etcd() {
    let folders = [tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap()];
    let cairn = Server::start(Kind::Cairn, folders[0].path(), &[]);
    let etcd = Server::start(Kind::Etcd, folders[1].path(), &["--unsafe-no-fsync"]);
    let connect = |url: String| async {
        let client = KvClient::connect(url).await.unwrap();
        client.max_decoding_message_size(usize::MAX)
    };
    let mut cairn = connect(cairn.url().to_owned()).await;
    let mut etcd = connect(etcd.url().to_owned()).await;
    tokio::join!(fill(&mut cairn), fill(&mut etcd));

    let mut successes = 0;
    for request in requests() {
        let cairn_result = range_stream(&mut cairn, request.clone())
            .await
            .map_err(code_and_message);
        let etcd_result = range_stream(&mut etcd, request.clone())
            .await
            .map_err(code_and_message);
        successes += i32::from(cairn_result.is_ok());
        assert!(
            cairn_result == etcd_result,
            "{request:?}\n{}\n{}",
            summarize(&cairn_result),
            summarize(&etcd_result)
        );
    }
    assert!(successes > 15, "most requests are good ones: {successes}");
}

fn code_and_message(status: Status) -> (Code, String) {
    (status.code(), status.message().to_owned())
}

fn summarize(result: &Result<RangeResponse, (Code, String)>) -> String {
    match result {
        Ok(response) => format!(
            "{} keys, {:?}, count {}, more {}",
            response.kvs.len(),
            response.header,
            response.count,
            response.more
        ),
        Err(error) => format!("{error:?}"),
    }
}

/// A stream shows one revision, regardless of concurrent writes. It fails if that revision is compacted before it is
/// sent completely.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stream_ignores_writes_and_ends_on_compaction() {
    let folder = tempfile::tempdir().unwrap();
    let server = Server::start(Kind::Cairn, folder.path(), &[]);
    let mut client = KvClient::connect(server.url().to_owned()).await.unwrap();

    // The range (40 MB) exceeds the buffers of connection, stream and server, so it cannot be sent all at once.
    const KEY_COUNT: usize = 200;
    for number in 0..KEY_COUNT {
        let put = PutRequest {
            key: format!("k{number:03}").into(),
            value: vec![0; 200_000].into(),
            ..PutRequest::default()
        };
        client.put(put).await.unwrap();
    }

    let all = RangeRequest {
        key: "k".into(),
        range_end: "l".into(),
        ..RangeRequest::default()
    };
    let mut writer = KvClient::connect(server.url().to_owned()).await.unwrap();
    let mut chunks = client.range_stream(all.clone()).await.unwrap().into_inner();
    let first = chunks.message().await.unwrap().unwrap();
    let mut key_count = first.range_response.unwrap().kvs.len();

    // With one chunk received, delete all keys. The stream must still return them all, at the earlier revision.
    let delete = DeleteRangeRequest {
        key: "k".into(),
        range_end: "l".into(),
        ..DeleteRangeRequest::default()
    };
    let deleted = writer.delete_range(delete).await.unwrap().into_inner();
    let mut last_header = None;
    while let Some(chunk) = chunks.message().await.unwrap() {
        let chunk = chunk.range_response.unwrap();
        key_count += chunk.kvs.len();
        last_header = chunk.header;
    }
    let delete_revision = deleted.header.unwrap().revision;
    assert_eq!(
        (key_count, last_header.unwrap().revision),
        (KEY_COUNT, delete_revision - 1)
    );

    // Compact the revision of a second stream after its first chunk. That stream must fail.
    let before_delete = RangeRequest {
        revision: delete_revision - 1,
        ..all
    };
    let mut chunks = client
        .range_stream(before_delete)
        .await
        .unwrap()
        .into_inner();
    chunks.message().await.unwrap().unwrap();
    let compact = CompactionRequest {
        revision: delete_revision,
        physical: true,
    };
    writer.compact(compact).await.unwrap();
    let error = loop {
        match chunks.message().await {
            Ok(Some(_)) => {}
            Ok(None) => panic!("all of a compacted revision was sent"),
            Err(status) => break status,
        }
    };
    assert_eq!(error.code(), Code::OutOfRange);
    assert!(error.message().contains("compacted"), "{error}");
}
