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

const PROGRESS_REQUEST: RequestUnion = RequestUnion::ProgressRequest(WatchProgressRequest {});

/// A watcher of one key that receives periodic progress notifications.
fn watch_request(key: &'static str, start_revision: i64) -> WatchCreateRequest {
    WatchCreateRequest {
        key: key.into(),
        start_revision,
        progress_notify: true,
        ..WatchCreateRequest::default()
    }
}

/// A watcher gets no progress notification before the store reaches its start revision. Kubernetes creates such
/// watchers: it watches from the revision after the one that it has listed.
#[tokio::test(flavor = "multi_thread")]
async fn watcher_of_future_revision_gets_no_progress() {
    let flags = ["--watch-progress-notify-interval=200ms"];
    let transcript = compare_servers(&flags, async |server| {
        // The store is at revision 1, so a watcher from revision 2 gets no response to a progress request.
        let mut stream = Watch::open(server, watch_request("a", 2)).await;
        let mut transcript = vec![stream.next_summary().await];
        stream.send(PROGRESS_REQUEST).await;
        transcript.push(stream.observe_silence().await);

        // A write to another key reaches revision 2, and the periodic notifications begin.
        put(server.url(), "elsewhere", "").await;
        let periodic_notification = stream.next_summary().await;
        transcript.push(periodic_notification.clone());
        stream.send(PROGRESS_REQUEST).await;
        // Skip further periodic notifications. The response to the request has the watch ID -1.
        let response = loop {
            let next = stream.next_summary().await;
            if next != periodic_notification {
                break next;
            }
        };
        transcript.push(response);
        transcript
    });
    // Each line begins with `<watch ID>@<revision>`. "nothing" means that no response came.
    assert_eq!(transcript.await, ["0@1 created", "nothing", "0@2", "-1@2"]);
}

/// Clients that reconnected together must not all get their progress notifications together.
#[tokio::test(flavor = "multi_thread")]
async fn each_stream_has_own_progress_timer() {
    const NOTIFY_INTERVAL: Duration = Duration::from_secs(1);
    const STREAMS: u32 = 6;
    for kind in [Kind::Etcd, Kind::Cairn] {
        let folder = tempfile::tempdir().unwrap();
        let flag = "--watch-progress-notify-interval=1s";
        let server = Server::start(kind, folder.path(), &[flag]);

        // Open the streams one after another within one period. Each must wait a whole period of its own.
        let mut stream_tasks = Vec::new();
        for _ in 0..STREAMS {
            let opened = Instant::now();
            let mut stream = Watch::open(&server, watch_request("a", 0)).await;
            stream_tasks.push(tokio::spawn(async move {
                assert!(stream.next().await.unwrap().created);
                let progress = stream.next().await.unwrap();
                (describe_response(&progress), opened.elapsed())
            }));
            tokio::time::sleep(NOTIFY_INTERVAL / STREAMS).await;
        }

        for task in stream_tasks {
            let (summary, delay) = task.await.unwrap();
            // "0@1" is a notification for watch ID 0 at revision 1.
            assert!(
                summary == "0@1" && delay >= NOTIFY_INTERVAL,
                "{kind:?}: {delay:?}"
            );
        }
    }
}

/// The ID of a watcher that a compaction ended stays in use until the client cancels it. Go's client does cancel such a
/// watcher, and then reuses its ID.
#[tokio::test(flavor = "multi_thread")]
async fn compacted_watcher_keeps_id_until_canceled() {
    let transcript = compare_servers(&[], async |server| {
        // Write the revisions 2 to 4, and compact at 3.
        for _ in 0..3 {
            put(server.url(), "a", "").await;
        }
        let compact = CompactionRequest {
            revision: 3,
            physical: true,
        };
        let mut kv = KvClient::new(channel(server.url()));
        kv.compact(compact).await.unwrap();

        let watcher_from_revision = |start| WatchCreateRequest {
            watch_id: 7,
            ..watch_request("a", start)
        };
        let create_from_revision =
            |start| RequestUnion::CreateRequest(watcher_from_revision(start));
        let cancel = || RequestUnion::CancelRequest(WatchCancelRequest { watch_id: 7 });

        // The watcher starts in compacted history, so it is created and at once ended.
        let mut stream = Watch::open(server, watcher_from_revision(2)).await;
        let mut transcript = vec![stream.next_summary().await, stream.next_summary().await];
        // Reusing its ID is answered with an error, and a progress request is ignored. Then a cancel is answered, and a
        // second cancel is ignored.
        for (answered_request, ignored_request) in [
            (create_from_revision(4), PROGRESS_REQUEST),
            (cancel(), cancel()),
        ] {
            stream.send(answered_request).await;
            transcript.push(stream.next_summary().await);
            stream.send(ignored_request).await;
            transcript.push(stream.observe_silence().await);
        }

        // After the cancel, the ID is free again.
        stream.send(create_from_revision(4)).await;
        transcript.extend([stream.next_summary().await, stream.next_summary().await]);
        stream.send(PROGRESS_REQUEST).await;
        transcript.push(stream.next_summary().await);
        transcript
    });

    // Each line begins with `<watch ID>@<revision>`. "nothing" means that no response came.
    let expected = [
        "7@4 created",
        "7@0 canceled compacted at 3",
        "-1@4 created canceled: mvcc: duplicate watch ID provided on the WatchStream",
        "nothing",
        "7@4 canceled",
        "nothing",
        "7@4 created",
        "7@4 a",
        "-1@4", // The response to the progress request.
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
                ..watch_request("k", 0)
            };
            let mut stream = Watch::open(server, all).await;
            assert!(stream.next().await.unwrap().created);
            streams.push(stream);
        }

        // Delete all keys in one revision. With their previous values, the events have 4 MB.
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
                let response = stream.next().await.unwrap();
                transcript.push(describe_response(&response));
                if !response.fragment {
                    break;
                }
            }
        }
        transcript
    });

    let transcript = transcript.await;
    // The first watcher gets two fragments, of which only the first is marked. The second gets one whole response.
    let has_more_fragments = transcript.iter().map(|part| part.contains("more follows"));
    assert_eq!(
        has_more_fragments.collect::<Vec<_>>(),
        [true, false, false],
        "{transcript:?}"
    );
}
