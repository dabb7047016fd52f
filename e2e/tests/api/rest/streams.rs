//! Streams of the JSON gateway, over chunked HTTP and over websockets.

use e2e::{Kind, Server, process::Memory};
use futures::{SinkExt, StreamExt};
use serde_json::Value;
use tokio_tungstenite::tungstenite::{
    Message,
    client::IntoClientRequest,
    protocol::frame::{
        Frame,
        coding::{Data, OpCode},
    },
};

use super::{
    ServerPair, eventually,
    http::{HttpRequest, HttpResponse, TIMEOUT, normalized},
    port,
};

#[test]
fn watch_stream_sends_each_event_as_line() {
    let pair = ServerPair::start(&["--watch-progress-notify-interval=1s"]);
    // Put `foo` = `old` (`Zm9v` = `b2xk` in base64), then watch its prefix from that revision, without deletions.
    pair.compare_post("/v3/kv/put", r#"{"key":"Zm9v","value":"b2xk"}"#);
    let create = r#"{"create_request":{"key":"Zm9v","range_end":"Zm9w","start_revision":"2",
        "prev_kv":true,"filters":["NODELETE"]}}"#;
    let mut watches = pair
        .ports()
        .map(|port| HttpRequest::post("/v3/watch", create).open(port));

    let mut compare_next_line = |what: &str| {
        let [etcd, cairn] = &mut watches;
        let etcd = etcd.line().unwrap();
        let cairn = cairn.line().unwrap();
        assert_eq!(normalized(&cairn), normalized(&etcd), "{what}");
        cairn
    };
    assert!(compare_next_line("created").contains("\"created\":true"));
    assert!(compare_next_line("history").contains("b2xk"));

    // Each event is flushed as a line at once, however long the stream stays open. The values are `1`, `2` and `<`.
    for value in ["MQ==", "Mg==", "PA=="] {
        let put = format!(r#"{{"key":"Zm9v","value":"{value}"}}"#);
        pair.compare_post("/v3/kv/put", &put);
        assert!(compare_next_line(value).contains(value));
    }

    // The deletion is filtered out, so the next event is the put that follows it.
    pair.compare_post("/v3/kv/deleterange", r#"{"key":"Zm9v"}"#);
    pair.compare_post("/v3/kv/put", r#"{"key":"Zm9vMg==","value":"bGFzdA=="}"#);
    assert!(compare_next_line("after a delete").contains("bGFzdA=="));

    // The status and headers of the streams must be equal too.
    let heads = watches.map(|watch| {
        let head = HttpResponse {
            status: watch.status,
            headers: watch.headers,
            body: String::new(),
        };
        let head = head.normalized();
        (head.status, head.headers)
    });
    assert_eq!(heads[1], heads[0]);

    // Compact, so that a watch from revision 2 is rejected below.
    pair.compare_post("/v3/kv/compaction", r#"{"revision":"4"}"#);
    // Watches that end early or get no events: (request body, number of response lines to compare).
    for (body, line_count) in [
        // Rejected: a negative revision, an empty range, a duplicate watch ID, and a compacted revision.
        (
            r#"{"create_request":{"key":"Zm9v","start_revision":"-1"}}"#,
            1,
        ),
        (r#"{"create_request":{"key":"Zm9v","range_end":"Zm8="}}"#, 1),
        (
            r#"{"create_request":{"watch_id":"7"}}{"create_request":{"watch_id":"7"}}"#,
            2,
        ),
        (r#"{"create_request":{"start_revision":"2"}}"#, 2),
        // A canceled watcher, a progress request, and a periodic progress notification.
        (
            r#"{"create_request":{}} {"cancel_request":{"watch_id":"0"}}"#,
            2,
        ),
        (
            r#"{"create_request":{"key":"eA=="}} {"progress_request":{}}"#,
            2,
        ),
        (
            r#"{"create_request":{"key":"eA==","progress_notify":true}}"#,
            2,
        ),
    ] {
        let [etcd, cairn] = pair.ports().map(|port| {
            let mut stream = HttpRequest::post("/v3/watch", body).open(port);
            let mut lines: Vec<_> = (0..line_count)
                .map(|_| normalized(&stream.line().unwrap()))
                .collect();
            if body.contains("progress_request") {
                // etcd sends the two responses from different queues, in random order.
                lines.sort();
            }
            lines
        });
        assert_eq!(cairn, etcd, "{body}");
    }
}

/// Cairn responds to each renewal while the request body is still open. This is not compared with etcd, which over
/// HTTP/1.1 responds only after a chunked body has ended.
#[test]
fn keepalive_stream_is_full_duplex() {
    let folder = tempfile::tempdir().unwrap();
    let server = Server::start(Kind::Cairn, folder.path(), &[]);
    let port = port(&server);
    HttpRequest::post("/v3/lease/grant", r#"{"TTL":600,"ID":5}"#).send(port);

    // The first renewal is split across two chunks.
    let mut renewals = HttpRequest::post("/v3/lease/keepalive", "").begin_chunked(port);
    renewals.send("{\"ID\":");
    renewals.send("5}");
    let mut responses = renewals.response();
    assert!(responses.line().unwrap().contains("\"TTL\":\"600\""));
    // The renewal of an unknown lease is answered too.
    renewals.send("{\"ID\":6}");
    assert!(responses.line().unwrap().contains("\"ID\":\"6\""));

    // An undecodable request ends the stream with an error.
    renewals.send("nonsense");
    let output = responses.line().unwrap();
    let expected = r#"{"error":{"code":3,"message":"Failed to decode request: invalid character 'o' in literal null (expecting 'u')"}}"#;
    assert_eq!(output, expected);
    assert_eq!(responses.line(), None);

    // An undecodable first request gets an HTTP error. etcd never responds in that case.
    let response = HttpRequest::post("/v3/watch", "{\"create_request\":{\"key\":1}}").send(port);
    assert_eq!(response.status, 400, "{response:?}");
    assert!(
        response
            .body
            .contains("invalid value for bytes field key: 1"),
        "{response:?}"
    );
}

#[test]
fn watcher_ends_when_client_disconnects() {
    let pair = ServerPair::start(&[]);
    for port in pair.ports() {
        let has_watchers = |count: u32| {
            let metrics = HttpRequest::new("GET", "/metrics").send(port).body;
            let line = format!("\netcd_debugging_mvcc_watcher_total {count}\n");
            metrics.contains(&line)
        };
        let mut watch =
            HttpRequest::post("/v3/watch", r#"{"create_request":{"key":"Zm9v"}}"#).open(port);
        watch.line().unwrap();
        eventually("the watcher is there", || has_watchers(1));
        drop(watch);
        eventually("the watcher is gone", || has_watchers(0));
    }
}

type Socket =
    tokio_tungstenite::WebSocketStream<tokio_tungstenite::MaybeTlsStream<tokio::net::TcpStream>>;

/// The next text message; `None` when the socket is closed.
async fn next_text(socket: &mut Socket) -> Option<String> {
    loop {
        let next = tokio::time::timeout(TIMEOUT, socket.next()).await.unwrap();
        match next {
            Some(Ok(Message::Text(text))) => return Some(text.to_string()),
            Some(Ok(Message::Close(_)) | Err(_)) | None => return None,
            Some(Ok(_)) => {}
        }
    }
}

/// Opens a websocket. Browsers pass their token as a subprotocol, and the server must confirm `Bearer`. Any token will
/// do, because authentication is disabled.
async fn open_socket(port: u16, path: &str) -> Socket {
    let url = format!("ws://127.0.0.1:{port}{path}");
    let mut request = url.into_client_request().unwrap();
    let protocols = "Bearer, nonsense.1".parse().unwrap();
    let name = "sec-websocket-protocol";
    request.headers_mut().insert(name, protocols);
    let (socket, response) = tokio_tungstenite::connect_async(request).await.unwrap();
    assert_eq!(response.headers()[name], "Bearer");
    socket
}

#[test]
fn websocket_watch_matches_etcd() {
    let pair = ServerPair::start(&[]);
    let runtime = tokio::runtime::Runtime::new().unwrap();
    runtime.block_on(async {
        let mut sockets = Vec::new();
        for port in pair.ports() {
            sockets.push(open_socket(port, "/v3/watch").await);
        }

        let script = [
            // (step, number of responses to compare). "put <key>" writes a key. Other steps are sent on the sockets.
            (r#"{"create_request":{"key":"Zm9v"}}"#, 1),
            (r#"{"create_request":{"key":"YmFy","watch_id":"5"}}"#, 1),
            ("put Zm9v", 1),
            ("put YmFy", 1),
            (r#"{"progress_request":{}}"#, 1),
            (r#"{"cancel_request":{"watch_id":"5"}}"#, 1),
            ("put Zm9v", 1),
        ];
        for (step, response_count) in script {
            match step.strip_prefix("put ") {
                Some(key) => {
                    let body = format!(r#"{{"key":"{key}","value":"MQ=="}}"#);
                    let pair = &pair;
                    tokio::task::block_in_place(|| pair.compare_post("/v3/kv/put", &body));
                }
                None => {
                    for socket in &mut sockets {
                        socket.send(Message::text(step)).await.unwrap();
                    }
                }
            }

            for _ in 0..response_count {
                let mut lines = Vec::new();
                for socket in &mut sockets {
                    lines.push(normalized(&next_text(socket).await.unwrap()));
                }
                let (etcd, cairn) = (&lines[0], &lines[1]);
                assert_eq!(cairn, etcd, "{step}");
            }
        }

        for mut socket in sockets {
            socket.close(None).await.unwrap();
        }

        for port in pair.ports() {
            // The watchers end with their socket.
            tokio::task::block_in_place(|| {
                eventually("the watchers are gone", || {
                    let metrics = HttpRequest::new("GET", "/metrics").send(port).body;
                    metrics.contains("\netcd_debugging_mvcc_watcher_total 0\n")
                });
            });
        }
    });
}

#[tokio::test]
async fn idle_websockets_take_little_memory() {
    const SOCKETS: usize = 400;
    const MAX_BYTES_EACH: usize = 64 << 10;
    let folder = tempfile::tempdir().unwrap();
    let server = Server::start(Kind::Cairn, folder.path(), &[]);
    let watch = async || {
        let mut socket = open_socket(port(&server), "/v3/watch").await;
        let create = Message::text(r#"{"create_request":{"key":"Zm9v"}}"#);
        socket.send(create).await.unwrap();
        assert!(next_text(&mut socket).await.unwrap().contains("created"));
        socket
    };

    // The first one loads the code.
    let mut sockets = vec![watch().await];
    let memory = Memory::of(server.pid());
    let before = memory.now();
    for _ in 0..SOCKETS {
        sockets.push(watch().await);
    }
    let each = memory.now().saturating_sub(before) / SOCKETS;
    assert!(each < MAX_BYTES_EACH, "{each} bytes for each websocket");
}

#[tokio::test]
async fn unfinished_websocket_messages_stay_within_the_budget() {
    const SOCKETS: usize = 200;
    const MIB: usize = 1 << 20;
    let folder = tempfile::tempdir().unwrap();
    let flags = ["--cairn-client-memory-bytes=67108864"];
    let server = Server::start(Kind::Cairn, folder.path(), &flags);
    let memory = Memory::of(server.pid());
    let before = memory.now();

    let mut sockets = Vec::new();
    for _ in 0..SOCKETS {
        let mut socket = open_socket(port(&server), "/v3/watch").await;
        let is_last = false;
        let part = Frame::message(vec![b' '; MIB], OpCode::Data(Data::Text), is_last);
        // The member may close the socket. Otherwise its pong shows that it has read the part.
        let _ = socket.send(Message::Frame(part)).await;
        let _ = socket.send(Message::Ping("".into())).await;
        socket.next().await;
        sockets.push(socket);
    }
    let growth = (memory.peak() - before) / MIB;
    assert!(growth < SOCKETS / 2, "{growth} MiB");
}

#[test]
fn snapshot_streams_lines_of_blobs() {
    let pair = ServerPair::start(&[]);
    for port in pair.ports() {
        let mut stream = HttpRequest::post("/v3/maintenance/snapshot", "{}").open(port);
        assert_eq!(stream.status, 200);
        let mut bytes = 0;
        let mut last_blob = String::new();
        while let Some(line) = stream.line() {
            let json: Value = serde_json::from_str(&line).unwrap();
            let blob = json["result"]["blob"].as_str().unwrap_or_default();
            // Base64 encodes three bytes in four characters.
            bytes += blob.len() / 4 * 3;
            last_blob = blob.to_owned();
        }
        // The last blob is the snapshot's SHA-256 hash: 32 bytes, which are 44 characters of base64.
        assert_eq!(last_blob.len(), 44, "{port}");
        assert!(bytes > 16 << 10, "{port}: {bytes}");
    }
}
