//! Streams of the JSON gateway, over chunked HTTP and over websockets.

use e2e::{Kind, Server};
use futures::{SinkExt, StreamExt};
use serde_json::Value;
use tokio_tungstenite::tungstenite::{Message, client::IntoClientRequest};

use super::{
    ServerPair, eventually,
    http::{HttpRequest, HttpResponse, LIMIT, comparable},
    port,
};

#[test]
fn watch_stream_sends_each_event_as_line() {
    let pair = ServerPair::start(&["--watch-progress-notify-interval=1s"]);
    pair.json("/v3/kv/put", r#"{"key":"Zm9v","value":"b2xk"}"#);
    let create = r#"{"create_request":{"key":"Zm9v","range_end":"Zm9w","start_revision":"2",
        "prev_kv":true,"filters":["NODELETE"]}}"#;
    let mut watches = pair
        .ports()
        .map(|port| HttpRequest::post("/v3/watch", create).open(port));

    let mut next = |what: &str| {
        let [etcd, cairn] = &mut watches;
        let etcd = etcd.line().unwrap();
        let cairn = cairn.line().unwrap();
        assert_eq!(comparable(&cairn), comparable(&etcd), "{what}");
        cairn
    };
    assert!(next("created").contains("\"created\":true"));
    assert!(next("history").contains("b2xk"));

    // Each event is flushed as a line at once, however long the stream stays open.
    for value in ["MQ==", "Mg==", "PA=="] {
        let put = format!(r#"{{"key":"Zm9v","value":"{value}"}}"#);
        pair.json("/v3/kv/put", &put);
        assert!(next(value).contains(value));
    }

    pair.json("/v3/kv/deleterange", r#"{"key":"Zm9v"}"#);
    pair.json("/v3/kv/put", r#"{"key":"Zm9vMg==","value":"bGFzdA=="}"#);
    assert!(next("after a delete").contains("bGFzdA=="));

    let heads = watches.map(|watch| {
        let HttpResponse {
            status, headers, ..
        } = HttpResponse {
            status: watch.status,
            headers: watch.headers,
            body: String::new(),
        }
        .comparable();
        (status, headers)
    });
    assert_eq!(heads[1], heads[0]);

    // Watches that are rejected.
    pair.json("/v3/kv/compaction", r#"{"revision":"4"}"#);

    // Each body with the number of lines to read.
    for (body, lines) in [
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
        let output = pair.ports().map(|port| {
            let mut stream = HttpRequest::post("/v3/watch", body).open(port);
            let mut lines: Vec<_> = (0..lines)
                .map(|_| comparable(&stream.line().unwrap()))
                .collect();
            if body.contains("progress_request") {
                // etcd sends the two responses from different queues, in random order.
                lines.sort();
            }
            lines
        });
        assert_eq!(output[1], output[0], "{body}");
    }
}

/// Only Cairn: over HTTP/1.1, etcd responds to a chunked body only after it has ended.
#[test]
fn keepalive_stream_is_full_duplex() {
    let folder = tempfile::tempdir().unwrap();
    let server = Server::start(Kind::Cairn, folder.path(), &[]);
    let port = port(&server);
    HttpRequest::post("/v3/lease/grant", r#"{"TTL":600,"ID":5}"#).send(port);

    let mut renewals = HttpRequest::post("/v3/lease/keepalive", "").begin(port);
    renewals.send("{\"ID\":");
    renewals.send("5}");
    let mut responses = renewals.response();
    assert!(responses.line().unwrap().contains("\"TTL\":\"600\""));
    renewals.send("{\"ID\":6}");
    assert!(responses.line().unwrap().contains("\"ID\":\"6\""));

    // An undecodable request ends the stream with an error.
    renewals.send("nonsense");
    let output = responses.line().unwrap();
    let expected = r#"{"error":{"code":3,"message":"Failed to decode request: invalid character 'o' in literal null (expecting 'u')"}}"#;
    assert_eq!(output, expected);
    assert_eq!(responses.line(), None);

    // The same before the first response, where etcd never responds.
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
        let next = tokio::time::timeout(LIMIT, socket.next()).await.unwrap();
        match next {
            Some(Ok(Message::Text(text))) => return Some(text.to_string()),
            Some(Ok(Message::Close(_)) | Err(_)) | None => return None,
            Some(Ok(_)) => {}
        }
    }
}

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
            // Each request or put with the number of responses to read.
            (r#"{"create_request":{"key":"Zm9v"}}"#, 1),
            (r#"{"create_request":{"key":"YmFy","watch_id":"5"}}"#, 1),
            ("put Zm9v", 1),
            ("put YmFy", 1),
            (r#"{"progress_request":{}}"#, 1),
            (r#"{"cancel_request":{"watch_id":"5"}}"#, 1),
            ("put Zm9v", 1),
        ];
        for (step, responses) in script {
            match step.strip_prefix("put ") {
                Some(key) => {
                    let body = format!(r#"{{"key":"{key}","value":"MQ=="}}"#);
                    let pair = &pair;
                    tokio::task::block_in_place(|| pair.json("/v3/kv/put", &body));
                }
                None => {
                    for socket in &mut sockets {
                        socket.send(Message::text(step)).await.unwrap();
                    }
                }
            }

            for _ in 0..responses {
                let mut lines = Vec::new();
                for socket in &mut sockets {
                    lines.push(comparable(&next_text(socket).await.unwrap()));
                }
                assert_eq!(lines[1], lines[0], "{step}");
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

#[test]
fn snapshot_streams_lines_of_blobs() {
    let pair = ServerPair::start(&[]);
    for port in pair.ports() {
        let mut stream = HttpRequest::post("/v3/maintenance/snapshot", "{}").open(port);
        assert_eq!(stream.status, 200);
        let mut bytes = 0;
        let mut last = String::new();
        while let Some(line) = stream.line() {
            let json: Value = serde_json::from_str(&line).unwrap();
            let blob = json["result"]["blob"].as_str().unwrap_or_default();
            bytes += blob.len() / 4 * 3;
            last = blob.to_owned();
        }
        // The last one is the hash of 32 bytes.
        assert_eq!(last.len(), 44, "{port}");
        assert!(bytes > 16 << 10, "{port}: {bytes}");
    }
}
