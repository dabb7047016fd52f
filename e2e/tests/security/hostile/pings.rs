//! Keepalives and connection limits, compared with real etcd: the same frames must get the same responses.

use std::time::Duration;

use e2e::{Kind, Server};
use futures::future::join_all;
use proto::etcdserverpb::{WatchCreateRequest, WatchRequest, watch_request::RequestUnion};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
};

use crate::security::hostile::frames::{
    ACK, DATA, Frame, GOAWAY, MAX_CONCURRENT_STREAMS, PING, RST_STREAM, Raw, SETTINGS, call, frame,
    framed,
};

const WATCH: &str = "/etcdserverpb.Watch/Watch";
/// One more early ping than Go's server tolerates.
const TOO_MANY_PINGS: usize = 4;

/// Sends pings, each after the previous acknowledgement. Returns the server's last frame if it disconnects.
async fn ping(raw: &mut Raw, times: usize, pause: Duration) -> Option<Frame> {
    for _ in 0..times {
        // A send error shows up in the following read.
        let _ = raw.send(&frame(PING, 0, 0, &[7; 8])).await;
        loop {
            match raw.next().await {
                Some(frame) if frame.kind == GOAWAY => {
                    raw.until_left().await;
                    return Some(frame);
                }
                Some(frame) if frame.kind == PING && frame.flags == ACK => break,
                Some(_) => {}
                None => panic!("the server closed the connection without GOAWAY"),
            }
        }
        tokio::time::sleep(pause).await;
    }
    None
}

/// Opens a watch that stays open, and waits for its response.
async fn watch(raw: &mut Raw) {
    let create = WatchCreateRequest {
        key: "k".into(),
        ..WatchCreateRequest::default()
    };
    let request = WatchRequest {
        request_union: Some(RequestUnion::CreateRequest(create)),
    };
    let mut frames = call(1, WATCH);
    frames.extend(frame(DATA, 0, 1, &framed(&request)));
    raw.send(&frames).await.unwrap();
    raw.next_of(DATA).await.unwrap();
}

#[tokio::test]
async fn too_many_pings_close_connection_like_etcd() {
    let mut outcomes = Vec::new();
    for kind in [Kind::Etcd, Kind::Cairn] {
        let folder = tempfile::tempdir().unwrap();
        let lenient = Server::start(kind, folder.path(), &["--grpc-keepalive-min-time=1ms"]);
        let mut goaways = Vec::new();
        // Without an active call, frequent pings are not allowed, whatever the flag says.
        let mut raw = Raw::open(lenient.url()).await;
        goaways.push(ping(&mut raw, TOO_MANY_PINGS + 1, Duration::from_millis(10)).await);
        let mut raw = Raw::open(lenient.url()).await;
        watch(&mut raw).await;
        goaways.push(ping(&mut raw, 3 * TOO_MANY_PINGS, Duration::from_millis(10)).await);
        drop(lenient);

        let folder = tempfile::tempdir().unwrap();
        let strict = Server::start(kind, folder.path(), &[]);
        let mut raw = Raw::open(strict.url()).await;
        watch(&mut raw).await;
        goaways.push(ping(&mut raw, TOO_MANY_PINGS, Duration::ZERO).await);
        goaways.push(ping(&mut raw, 1, Duration::ZERO).await);
        outcomes.push(goaways);
    }
    let [etcd, cairn] = &outcomes[..] else {
        panic!("two servers")
    };
    println!("{cairn:?}");
    assert_eq!(cairn, etcd);
}

#[tokio::test]
async fn keepalive_and_stream_limit_match_etcd() {
    let mut outcomes = Vec::new();
    for kind in [Kind::Etcd, Kind::Cairn] {
        let folder = tempfile::tempdir().unwrap();
        let flags = [
            "--grpc-keepalive-interval=1s",
            "--grpc-keepalive-timeout=1s",
            "--max-concurrent-streams=2",
        ];
        let server = Server::start(kind, folder.path(), &flags);
        let mut silent = Raw::open(server.url()).await;
        let streams = silent
            .next_of(SETTINGS)
            .await
            .unwrap()
            .setting(MAX_CONCURRENT_STREAMS);
        let was_pinged = silent.next_of(PING).await.is_some();
        // This client answers no ping.
        silent.until_left().await;
        let mut greedy = Raw::open(server.url()).await;
        for stream in [1, 3, 5] {
            greedy.send(&call(stream, WATCH)).await.unwrap();
        }
        let refused = greedy.next_of(RST_STREAM).await.unwrap();
        outcomes.push((streams, was_pinged, refused.stream, refused.payload));
    }
    println!("{:?}", outcomes[1]);
    assert_eq!(outcomes[1], outcomes[0]);
    assert_eq!(outcomes[1].0, Some(2));
}

#[tokio::test]
async fn idle_http_connection_stays_open_like_etcd() {
    let kept = [Kind::Etcd, Kind::Cairn].map(async |kind| {
        let folder = tempfile::tempdir().unwrap();
        let server = Server::start(kind, folder.path(), &[]);
        let mut stream = TcpStream::connect(server.url().strip_prefix("http://").unwrap())
            .await
            .unwrap();
        for pause in [0, 25] {
            tokio::time::sleep(Duration::from_secs(pause)).await;
            let request = b"GET /version HTTP/1.1\r\nhost: x\r\n\r\n";
            stream.write_all(request).await.unwrap();
            let mut response = [0; 1000];
            let length = stream.read(&mut response).await.unwrap();
            let response = String::from_utf8_lossy(&response[..length]);
            assert!(
                response.starts_with("HTTP/1.1 200"),
                "{kind:?} after {pause} s: {response}"
            );
        }
    });
    join_all(kept).await;
}
