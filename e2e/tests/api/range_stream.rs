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
    for hundred in all.chunks(100) {
        let ops = hundred.iter().map(|request| RequestOp {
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
        with(|r| r.limit = 1),
        with(|r| r.limit = 10),
        with(|r| r.limit = 11),
        with(|r| r.limit = 2699),
        with(|r| r.limit = 2700),
        with(|r| r.limit = 100_000),
        with(|r| r.limit = -1),
        with(|r| r.revision = 20),
        with(|r| {
            r.revision = 20;
            r.limit = 500;
        }),
        with(|r| r.revision = -5),
        with(|r| r.revision = 9),
        with(|r| r.revision = 1_000_000),
        with(|r| r.serializable = true),
        with(|r| r.keys_only = true),
        with(|r| r.count_only = true),
        with(|r| {
            r.count_only = true;
            r.limit = 3;
        }),
        with(|r| r.range_end = vec![0].into()),
        with(|r| {
            r.key = vec![0].into();
            r.range_end = vec![0].into();
        }),
        with(|r| {
            r.key = "k00001".into();
            r.range_end = Vec::new().into();
        }),
        with(|r| r.key = "nothing".into()),
        with(|r| r.key = Vec::new().into()),
        with(|r| r.sort_order = SortOrder::Ascend.into()),
        with(|r| r.sort_order = SortOrder::Descend.into()),
        with(|r| {
            r.sort_order = SortOrder::Ascend.into();
            r.sort_target = SortTarget::Mod.into();
        }),
        with(|r| r.sort_target = SortTarget::Mod.into()),
        with(|r| r.sort_order = 9),
        with(|r| r.min_mod_revision = 5),
        with(|r| r.max_mod_revision = 5),
        with(|r| r.min_create_revision = 5),
        with(|r| r.max_create_revision = 5),
    ]
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pieces_add_up_to_what_etcd_sends() {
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
    let mut answered = 0;
    for request in requests() {
        let ours = range_stream(&mut cairn, request.clone())
            .await
            .map_err(code_and_message);
        let theirs = range_stream(&mut etcd, request.clone())
            .await
            .map_err(code_and_message);
        answered += i32::from(ours.is_ok());
        assert!(
            ours == theirs,
            "{request:?}\n{}\n{}",
            brief(&ours),
            brief(&theirs)
        );
    }
    assert!(answered > 15, "most requests are good ones: {answered}");
}

fn code_and_message(status: Status) -> (Code, String) {
    (status.code(), status.message().to_owned())
}

fn brief(answer: &Result<RangeResponse, (Code, String)>) -> String {
    match answer {
        Ok(whole) => format!(
            "{} keys, {:?}, count {}, more {}",
            whole.kvs.len(),
            whole.header,
            whole.count,
            whole.more
        ),
        Err(error) => format!("{error:?}"),
    }
}

/// A stream shows one revision, regardless of concurrent writes. It fails if that revision is compacted before it is
/// sent completely.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writes_do_not_show_in_a_stream_and_compaction_ends_it() {
    let folder = tempfile::tempdir().unwrap();
    let server = Server::start(Kind::Cairn, folder.path(), &[]);
    let mut client = KvClient::connect(server.url().to_owned()).await.unwrap();
    // More than what connection, stream and server buffer.
    const LARGE: usize = 200;
    for number in 0..LARGE {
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
    let mut pieces = client.range_stream(all.clone()).await.unwrap().into_inner();
    let first = pieces.message().await.unwrap().unwrap();
    let mut found = first.range_response.unwrap().kvs.len();
    let delete = DeleteRangeRequest {
        key: "k".into(),
        range_end: "l".into(),
        ..DeleteRangeRequest::default()
    };
    let deleted = writer.delete_range(delete).await.unwrap().into_inner();
    let mut last = None;
    while let Some(piece) = pieces.message().await.unwrap() {
        let piece = piece.range_response.unwrap();
        found += piece.kvs.len();
        last = piece.header;
    }
    let deletion = deleted.header.unwrap().revision;
    assert_eq!((found, last.unwrap().revision), (LARGE, deletion - 1));

    let before = RangeRequest {
        revision: deletion - 1,
        ..all
    };
    let mut pieces = client.range_stream(before).await.unwrap().into_inner();
    pieces.message().await.unwrap().unwrap();
    let compact = CompactionRequest {
        revision: deletion,
        physical: true,
    };
    writer.compact(compact).await.unwrap();
    let ended = loop {
        match pieces.message().await {
            Ok(Some(_)) => {}
            Ok(None) => panic!("all of a compacted revision was sent"),
            Err(status) => break status,
        }
    };
    assert_eq!(ended.code(), Code::OutOfRange);
    assert!(ended.message().contains("compacted"), "{ended}");
}
