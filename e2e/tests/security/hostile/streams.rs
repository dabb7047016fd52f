//! Streams that stay open: those whose client reads nothing, and those with large requests.

use e2e::{
    Kind, Server,
    client::{channel, eventually},
    process::Memory,
};
use proto::{
    etcdserverpb::{
        RangeRequest, WatchCreateRequest, WatchRequest, kv_client::KvClient,
        watch_client::WatchClient, watch_request::RequestUnion,
    },
    health::{HealthCheckRequest, health_client::HealthClient},
    v3electionpb::LeaderRequest,
};
use tokio_stream::{StreamExt, once, pending};

use super::{
    FILL_TIME, MIB, RANGE_STREAM, ZERO_WINDOW, client_stream_id,
    frames::{HEADERS, RawConnection},
    put,
};

const OBSERVE: &str = "/v3electionpb.Election/Observe";
const OBSERVERS: u32 = 300;
const RANGE_STREAMS: u32 = 30;
const LARGE_VALUES: usize = 12;

#[tokio::test(flavor = "multi_thread")]
async fn unread_observers_stay_within_the_budget() {
    check_unread_streams(OBSERVERS, 0).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "measures memory, alone on the machine: make full SHARD=memory"]
async fn unread_range_streams_stay_within_the_budget() {
    check_unread_streams(0, RANGE_STREAMS).await;
}

async fn check_unread_streams(observers: u32, range_streams: u32) {
    let folder = tempfile::tempdir().unwrap();
    let flags = ["--unsafe-no-fsync", "--cairn-client-memory-bytes=67108864"];
    let server = Server::start(Kind::Cairn, folder.path(), &flags);
    let mut kv = KvClient::new(channel(server.url()));
    // The ten small keys are the first part of a stream, and make the next part large.
    for number in 0..10 + LARGE_VALUES {
        let bytes = if number < 10 { 1 } else { MIB };
        kv.put(put(format!("range/{number:02}"), bytes))
            .await
            .unwrap();
    }
    kv.put(put("election/1".to_owned(), 1)).await.unwrap();
    let memory = Memory::of(server.pid());
    let idle_bytes = memory.now();

    let mut stalled = RawConnection::connect_with_window(server.url(), ZERO_WINDOW).await;
    let election = LeaderRequest {
        name: "election".into(),
    };
    let range = RangeRequest {
        key: "range/".into(),
        range_end: "range0".into(),
        ..RangeRequest::default()
    };
    for index in 0..observers + range_streams {
        let stream = client_stream_id(index);
        if index < observers {
            stalled.call(stream, OBSERVE, &election).await;
        } else {
            stalled.call(stream, RANGE_STREAM, &range).await;
        }
        stalled.next_frame_of_kind(HEADERS).await.unwrap();
    }
    for _ in 0..3 {
        let proclaim = put("election/1".to_owned(), MIB);
        eventually("a put", async || kv.put(proclaim.clone()).await).await;
    }
    tokio::time::sleep(FILL_TIME).await;
    // Without the budget, either kind of stream takes over 350 MiB.
    let growth = (memory.peak() - idle_bytes) / MIB;
    assert!(growth < 250, "{growth} MiB");
}

#[tokio::test(flavor = "multi_thread")]
async fn open_streams_keep_no_large_requests_beyond_the_budget() {
    const STREAMS: usize = 300;
    let folder = tempfile::tempdir().unwrap();
    let flags = ["--cairn-client-memory-bytes=67108864"];
    let server = Server::start(Kind::Cairn, folder.path(), &flags);
    let memory = Memory::of(server.pid());
    let idle_bytes = memory.now();

    let channel = channel(server.url());
    let (mut health_streams, mut watch_streams, mut refusals) = (Vec::new(), Vec::new(), 0);
    let mut health = HealthClient::new(channel.clone());
    for _ in 0..STREAMS {
        let service = "s".repeat(MIB);
        health_streams.push(health.watch(HealthCheckRequest { service }).await.unwrap());
    }
    for _ in 0..STREAMS {
        // The watcher is refused for its revision, so only the stream could keep the request.
        let request_union = Some(RequestUnion::CreateRequest(WatchCreateRequest {
            key: vec![b'k'; MIB].into(),
            start_revision: -1,
            ..WatchCreateRequest::default()
        }));
        let requests = once(WatchRequest { request_union }).chain(pending());
        let opened = WatchClient::new(channel.clone()).watch(requests).await;
        let mut responses = opened.unwrap().into_inner();
        if let Err(status) = responses.message().await {
            assert_eq!(status.message(), "etcdserver: too many requests");
            refusals += 1;
        }
        watch_streams.push(responses);
    }
    // Each of the two kinds of streams alone would take 300 MiB.
    let growth = (memory.peak() - idle_bytes) / MIB;
    assert!(
        growth < 200 && refusals < STREAMS,
        "{growth} MiB, {refusals} refusals"
    );
}
