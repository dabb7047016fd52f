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
    ACK, DATA, Frame, GOAWAY, MAX_CONCURRENT_STREAMS, NO_FLAGS, PING, RST_STREAM, RawConnection,
    SETTINGS, call_headers, frame, grpc_message,
};

const WATCH: &str = "/etcdserverpb.Watch/Watch";
/// One more early ping than Go's server tolerates.
const TOO_MANY_PINGS: usize = 4;

/// Sends pings, each after the previous acknowledgement. Returns the server's GOAWAY frame if it disconnects.
async fn send_pings(
    connection: &mut RawConnection,
    times: usize,
    pause: Duration,
) -> Option<Frame> {
    for _ in 0..times {
        // A send error shows up in the following read.
        let _ = connection.send(&frame(PING, NO_FLAGS, 0, &[7; 8])).await;
        loop {
            match connection.next().await {
                Some(frame) if frame.kind == GOAWAY => {
                    connection.read_until_closed().await;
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
async fn open_watch(connection: &mut RawConnection) {
    let create = WatchCreateRequest {
        key: "k".into(),
        ..WatchCreateRequest::default()
    };
    let request = WatchRequest {
        request_union: Some(RequestUnion::CreateRequest(create)),
    };
    let mut frames = call_headers(1, WATCH);
    frames.extend(frame(DATA, NO_FLAGS, 1, &grpc_message(&request)));
    connection.send(&frames).await.unwrap();
    connection.next_frame_of_kind(DATA).await.unwrap();
}

#[tokio::test]
async fn too_many_pings_close_connection_like_etcd() {
    let mut outcomes = Vec::new();
    for kind in [Kind::Etcd, Kind::Cairn] {
        let folder = tempfile::tempdir().unwrap();
        let lenient = Server::start(kind, folder.path(), &["--grpc-keepalive-min-time=1ms"]);
        let mut goaways = Vec::new();
        let pause = Duration::from_millis(10);
        // Without an active call, frequent pings are not allowed, whatever the flag says.
        let mut connection = RawConnection::connect(lenient.url()).await;
        goaways.push(send_pings(&mut connection, TOO_MANY_PINGS + 1, pause).await);
        let mut connection = RawConnection::connect(lenient.url()).await;
        // With an open watch, this server allows a ping every millisecond.
        open_watch(&mut connection).await;
        goaways.push(send_pings(&mut connection, 3 * TOO_MANY_PINGS, pause).await);
        drop(lenient);

        // By default, frequent pings are not allowed even with an open watch.
        let folder = tempfile::tempdir().unwrap();
        let strict = Server::start(kind, folder.path(), &[]);
        let mut connection = RawConnection::connect(strict.url()).await;
        open_watch(&mut connection).await;
        goaways.push(send_pings(&mut connection, TOO_MANY_PINGS, Duration::ZERO).await);
        goaways.push(send_pings(&mut connection, 1, Duration::ZERO).await);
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
        let mut silent = RawConnection::connect(server.url()).await;
        let max_streams = silent
            .next_frame_of_kind(SETTINGS)
            .await
            .unwrap()
            .setting(MAX_CONCURRENT_STREAMS);
        let was_pinged = silent.next_frame_of_kind(PING).await.is_some();
        // This client answers no ping, so the server closes the connection.
        silent.read_until_closed().await;
        // Three streams exceed the limit of two, so the server resets one.
        let mut over_limit = RawConnection::connect(server.url()).await;
        for stream in [1, 3, 5] {
            over_limit.send(&call_headers(stream, WATCH)).await.unwrap();
        }
        let refused = over_limit.next_frame_of_kind(RST_STREAM).await.unwrap();
        outcomes.push((max_streams, was_pinged, refused.stream, refused.payload));
    }
    let (on_etcd, on_cairn) = (&outcomes[0], &outcomes[1]);
    println!("{on_cairn:?}");
    assert_eq!(on_cairn, on_etcd);
    let (max_streams, ..) = on_cairn;
    assert_eq!(*max_streams, Some(2));
}

#[tokio::test]
async fn idle_http_connection_stays_open_like_etcd() {
    let checks = [Kind::Etcd, Kind::Cairn].map(async |kind| {
        let folder = tempfile::tempdir().unwrap();
        let server = Server::start(kind, folder.path(), &[]);
        let mut stream = TcpStream::connect(server.url().strip_prefix("http://").unwrap())
            .await
            .unwrap();
        // Send two requests on one connection, with 25 idle seconds between them.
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
    join_all(checks).await;
}
