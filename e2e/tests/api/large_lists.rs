//! Lists of many megabytes. Only a few of them are read at a time, and their size is guessed from their first keys.

use e2e::{Kind, Server, client};
use proto::etcdserverpb::{RangeRequest, kv_client::KvClient};

const LONG_VALUES: usize = 120;
const LONG_VALUE_BYTES: usize = 100_000;

/// The lengths of the values under a prefix.
async fn list(server: &Server, prefix: &str) -> Vec<usize> {
    let mut kv = KvClient::new(client::channel(server.url())).max_decoding_message_size(usize::MAX);
    let request = RangeRequest {
        key: format!("{prefix}/").into(),
        range_end: format!("{prefix}0").into(),
        ..RangeRequest::default()
    };
    let kvs = kv.range(request).await.unwrap().into_inner().kvs;
    kvs.iter().map(|kv| kv.value.len()).collect()
}

async fn fill(server: &Server, prefix: &str, lengths: &[usize]) {
    for (number, length) in lengths.iter().enumerate() {
        let key = format!("{prefix}/{number:03}");
        client::put(server.url(), &key, &"v".repeat(*length)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_lists_are_whole_however_their_first_keys_mislead() {
    let folder = tempfile::tempdir().unwrap();
    let server = Server::start(Kind::Cairn, folder.path(), &["--unsafe-no-fsync"]);
    let long = |count| vec![LONG_VALUE_BYTES; count];
    let prefixes = [
        ("large", long(LONG_VALUES)),
        ("looks-large", [long(16), vec![1; 100]].concat()),
        ("looks-small", [vec![1; 16], long(LONG_VALUES)].concat()),
    ];
    for (prefix, lengths) in &prefixes {
        fill(&server, prefix, lengths).await;
    }

    let lists = prefixes
        .iter()
        .cycle()
        .take(24)
        .map(async |(prefix, lengths)| {
            assert_eq!(list(&server, prefix).await, *lengths, "{prefix}");
        });
    futures::future::join_all(lists).await;
}

/// The allocator's settings fail silently, so only their effect shows that they are in force.
#[tokio::test]
async fn repeated_list_reuses_its_memory() {
    const STAT_MINOR_FAULTS: usize = 7;
    const PAGES: usize = LONG_VALUES * LONG_VALUE_BYTES / 4096;
    let folder = tempfile::tempdir().unwrap();
    let server = Server::start(Kind::Cairn, folder.path(), &["--unsafe-no-fsync"]);
    fill(&server, "large", &[LONG_VALUE_BYTES; LONG_VALUES]).await;

    // On a busy machine, so much time may pass between two lists that the memory is returned.
    for _ in 0..50 {
        let faults_before = server.stat(STAT_MINOR_FAULTS);
        assert_eq!(list(&server, "large").await.len(), LONG_VALUES);
        if server.stat(STAT_MINOR_FAULTS) - faults_before < PAGES as f64 / 2.0 {
            return;
        }
    }
    panic!("each list has faulted most of its {PAGES} pages in");
}
