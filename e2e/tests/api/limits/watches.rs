//! Watch responses other than events, and the size of event responses.

use std::time::{Duration, Instant};

use e2e::{
    Kind, Server,
    client::{channel, put},
};
use proto::etcdserverpb::{
    CompactionRequest, DeleteRangeRequest, WatchCancelRequest, WatchCreateRequest,
    WatchProgressRequest, kv_client::KvClient, watch_request::RequestUnion,
};

use crate::api::limits::{Watch, compare_servers, describe_response};

const PROGRESS: RequestUnion = RequestUnion::ProgressRequest(WatchProgressRequest {});

fn watch(key: &'static str, start_revision: i64) -> WatchCreateRequest {
    WatchCreateRequest {
        key: key.into(),
        start_revision,
        progress_notify: true,
        ..WatchCreateRequest::default()
    }
}

/// Kubernetes watches from the revision after the one that it has listed.
#[tokio::test(flavor = "multi_thread")]
async fn watcher_of_future_revision_gets_no_progress() {
    let flags = ["--watch-progress-notify-interval=200ms"];
    let transcript = compare_servers(&flags, async |server| {
        let mut stream = Watch::open(server, watch("a", 2)).await;
        let mut transcript = vec![stream.next_summary().await];
        stream.send(PROGRESS).await;
        transcript.push(stream.silence().await);

        put(server.url(), "elsewhere", "").await;
        transcript.push(stream.next_summary().await);
        stream.send(PROGRESS).await;
        let response = loop {
            let next = stream.next_summary().await;
            if next != transcript[2] {
                break next;
            }
        };
        transcript.push(response);
        transcript
    });
    assert_eq!(transcript.await, ["0@1 created", "nothing", "0@2", "-1@2"]);
}

/// Clients that reconnected together must not all get their progress notifications together.
#[tokio::test(flavor = "multi_thread")]
async fn each_stream_has_own_progress_timer() {
    const PERIOD: Duration = Duration::from_secs(1);
    const STREAMS: u32 = 6;
    for kind in [Kind::Etcd, Kind::Cairn] {
        let folder = tempfile::tempdir().unwrap();
        let flag = "--watch-progress-notify-interval=1s";
        let server = Server::start(kind, folder.path(), &[flag]);

        let mut streams = Vec::new();
        for _ in 0..STREAMS {
            let opened = Instant::now();
            let mut stream = Watch::open(&server, watch("a", 0)).await;
            streams.push(tokio::spawn(async move {
                assert!(stream.next().await.unwrap().created);
                let progress = stream.next().await.unwrap();
                (describe_response(&progress), opened.elapsed())
            }));
            tokio::time::sleep(PERIOD / STREAMS).await;
        }

        for stream in streams {
            let (summary, delay) = stream.await.unwrap();
            assert!(summary == "0@1" && delay >= PERIOD, "{kind:?}: {delay:?}");
        }
    }
}

/// Go's client cancels a watcher that the server has ended, and then reuses its ID.
#[tokio::test(flavor = "multi_thread")]
async fn compacted_watcher_keeps_id_until_canceled() {
    let transcript = compare_servers(&[], async |server| {
        for _ in 0..3 {
            put(server.url(), "a", "").await;
        }
        let compact = CompactionRequest {
            revision: 3,
            physical: true,
        };
        let mut kv = KvClient::new(channel(server.url()));
        kv.compact(compact).await.unwrap();

        let watcher_7 = |start| WatchCreateRequest {
            watch_id: 7,
            ..watch("a", start)
        };
        let create = |start| RequestUnion::CreateRequest(watcher_7(start));
        let cancel = || RequestUnion::CancelRequest(WatchCancelRequest { watch_id: 7 });

        let mut stream = Watch::open(server, watcher_7(2)).await;
        let mut transcript = vec![stream.next_summary().await, stream.next_summary().await];
        for (answered, silent) in [(create(4), PROGRESS), (cancel(), cancel())] {
            stream.send(answered).await;
            transcript.push(stream.next_summary().await);
            stream.send(silent).await;
            transcript.push(stream.silence().await);
        }

        stream.send(create(4)).await;
        transcript.extend([stream.next_summary().await, stream.next_summary().await]);
        stream.send(PROGRESS).await;
        transcript.push(stream.next_summary().await);
        transcript
    });

    let expected = [
        "7@4 created",
        "7@0 canceled compacted at 3",
        "-1@4 created canceled: mvcc: duplicate watch ID provided on the WatchStream",
        "nothing",
        "7@4 canceled",
        "nothing",
        "7@4 created",
        "7@4 a",
        "-1@4",
    ];
    assert_eq!(transcript.await, expected);
}

/// A revision that exceeds the request size limit is fragmented for watchers that request fragments, and sent whole to
/// others.
#[tokio::test(flavor = "multi_thread")]
async fn long_response_is_fragmented_on_request() {
    const KEYS: usize = 20;
    let value = "v".repeat(200_000);
    let transcript = compare_servers(&[], async |server| {
        for n in 0..KEYS {
            put(server.url(), &format!("k{n:02}"), &value).await;
        }

        let mut streams = Vec::new();
        for fragment in [true, false] {
            let all = WatchCreateRequest {
                range_end: "l".into(),
                prev_kv: true,
                fragment,
                ..watch("k", 0)
            };
            let mut stream = Watch::open(server, all).await;
            assert!(stream.next().await.unwrap().created);
            streams.push(stream);
        }

        let delete = DeleteRangeRequest {
            key: "k".into(),
            range_end: "l".into(),
            ..DeleteRangeRequest::default()
        };
        let mut kv = KvClient::new(channel(server.url()));
        kv.delete_range(delete).await.unwrap();

        let mut transcript = Vec::new();
        for stream in &mut streams {
            loop {
                let part = stream.next().await.unwrap();
                transcript.push(describe_response(&part));
                if !part.fragment {
                    break;
                }
            }
        }
        transcript
    });

    let transcript = transcript.await;
    let is_fragment = transcript.iter().map(|part| part.contains("more follows"));
    assert_eq!(
        is_fragment.collect::<Vec<_>>(),
        [true, false, false],
        "{transcript:?}"
    );
}
