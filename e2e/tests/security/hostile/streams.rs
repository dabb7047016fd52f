//! Streams other than watches whose client reads nothing.

use e2e::{
    Kind, Server,
    client::{channel, eventually},
    process::Memory,
};
use proto::{
    etcdserverpb::{RangeRequest, kv_client::KvClient},
    v3electionpb::LeaderRequest,
};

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
async fn unread_observers_and_range_streams_stay_within_the_budget() {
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
    for index in 0..OBSERVERS + RANGE_STREAMS {
        let stream = client_stream_id(index);
        if index < OBSERVERS {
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
    // Each of the two kinds of streams alone would take over 350 MiB.
    let growth = (memory.peak() - idle_bytes) / MIB;
    assert!(growth < 250, "{growth} MiB");
}
