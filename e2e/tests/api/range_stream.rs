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

/// Enough for many chunks.
const KEYS: usize = 3000;
/// Values are of different lengths, up to this.
const LONGEST_VALUE: usize = 5000;

/// One revision for each hundred puts, then one for each hundred deletions.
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
    let all: Vec<Request> = puts.chain(deletes).collect();
    for batch in all.chunks(100) {
        let ops = batch.iter().map(|request| RequestOp {
            request: Some(request.clone()),
        });
        let txn = TxnRequest {
            success: ops.collect(),
            ..TxnRequest::default()
        };
        client.txn(txn).await.unwrap();
    }

    let compact = CompactionRequest {
        revision: 10,
        physical: true,
    };
    client.compact(compact).await.unwrap();
}

fn requests() -> Vec<RangeRequest> {
    let all = RangeRequest {
        key: "k".into(),
        range_end: "l".into(),
        ..RangeRequest::default()
    };
    let with = |change: fn(&mut RangeRequest)| {
        let mut request = all.clone();
        change(&mut request);
        request
    };

    vec![
        all.clone(),
        with(|request| request.limit = 1),
        with(|request| request.limit = 10),
        with(|request| request.limit = 11),
        with(|request| request.limit = 2699),
        with(|request| request.limit = 2700),
        with(|request| request.limit = 100_000),
        with(|request| request.limit = -1),
        with(|request| request.revision = 20),
        with(|request| {
            request.revision = 20;
            request.limit = 500;
        }),
        with(|request| request.revision = -5),
        with(|request| request.revision = 9),
        with(|request| request.revision = 1_000_000),
        with(|request| request.serializable = true),
        with(|request| request.keys_only = true),
        with(|request| request.count_only = true),
        with(|request| {
            request.count_only = true;
            request.limit = 3;
        }),
        with(|request| request.range_end = vec![0].into()),
        with(|request| {
            request.key = vec![0].into();
            request.range_end = vec![0].into();
        }),
        with(|request| {
            request.key = "k00001".into();
            request.range_end = Vec::new().into();
        }),
        with(|request| request.key = "nothing".into()),
        with(|request| request.key = Vec::new().into()),
        with(|request| request.sort_order = SortOrder::Ascend.into()),
        with(|request| request.sort_order = SortOrder::Descend.into()),
        with(|request| {
            request.sort_order = SortOrder::Ascend.into();
            request.sort_target = SortTarget::Mod.into();
        }),
        with(|request| request.sort_target = SortTarget::Mod.into()),
        with(|request| request.sort_order = 9),
        with(|request| request.min_mod_revision = 5),
        with(|request| request.max_mod_revision = 5),
        with(|request| request.min_create_revision = 5),
        with(|request| request.max_create_revision = 5),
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
        let ours = range_stream(&mut cairn, request.clone())
            .await
            .map_err(code_and_message);
        let theirs = range_stream(&mut etcd, request.clone())
            .await
            .map_err(code_and_message);
        successes += i32::from(ours.is_ok());
        assert!(
            ours == theirs,
            "{request:?}\n{}\n{}",
            summarize(&ours),
            summarize(&theirs)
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

    // More than what connection, stream and server buffer.
    const LARGE_KEYS: usize = 200;
    for number in 0..LARGE_KEYS {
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
    let mut found = first.range_response.unwrap().kvs.len();

    let delete = DeleteRangeRequest {
        key: "k".into(),
        range_end: "l".into(),
        ..DeleteRangeRequest::default()
    };
    let deleted = writer.delete_range(delete).await.unwrap().into_inner();
    let mut last = None;
    while let Some(chunk) = chunks.message().await.unwrap() {
        let chunk = chunk.range_response.unwrap();
        found += chunk.kvs.len();
        last = chunk.header;
    }
    let deletion = deleted.header.unwrap().revision;
    assert_eq!((found, last.unwrap().revision), (LARGE_KEYS, deletion - 1));

    let before = RangeRequest {
        revision: deletion - 1,
        ..all
    };
    let mut chunks = client.range_stream(before).await.unwrap().into_inner();
    chunks.message().await.unwrap().unwrap();
    let compact = CompactionRequest {
        revision: deletion,
        physical: true,
    };
    writer.compact(compact).await.unwrap();
    let ended = loop {
        match chunks.message().await {
            Ok(Some(_)) => {}
            Ok(None) => panic!("all of a compacted revision was sent"),
            Err(status) => break status,
        }
    };
    assert_eq!(ended.code(), Code::OutOfRange);
    assert!(ended.message().contains("compacted"), "{ended}");
}
