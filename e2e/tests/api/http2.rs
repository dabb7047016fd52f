//! Tests Cairn's own HTTP/2 server: conformance, and the `:authority` values that clients send. Small KV calls take a
//! "hot path" that bypasses the router, and must behave exactly like routed calls.

use std::{path::Path, process::Command};

use bytes::Bytes;
use e2e::{
    Kind, Process, Server,
    client::{self, LIMIT},
    free_port,
    process::page,
    tool,
};
use http_body_util::Full;
use hyper_util::{client::legacy::Client, rt::TokioExecutor};
use prost::Message;
use proto::etcdserverpb::{
    LeaseKeepAliveRequest, LeaseKeepAliveResponse, PutRequest, RangeRequest, RangeResponse,
};

use crate::{
    clients::libraries::run,
    security::hostile::frames::{
        DATA, END_STREAM, RawConnection, call_headers, call_headers_to, call_headers_with, frame,
        grpc_message,
    },
};

/// The value of the `serializable` argument of `get` that asks for a linearizable read.
const LINEARIZABLE: bool = false;

const RANGE_PATH: &str = "/etcdserverpb.KV/Range";
const PUT_PATH: &str = "/etcdserverpb.KV/Put";
/// The length of a gRPC message's prefix.
const GRPC_PREFIX_BYTES: usize = 5;

fn port_of(url: &str) -> u16 {
    url.rsplit_once(':').unwrap().1.parse().unwrap()
}

/// Starts `cairn grpc-proxy` in front of a server, and returns its URL.
fn start_proxy(folder: &Path, server_url: &str) -> (Process, String) {
    let address = format!("127.0.0.1:{}", free_port());
    let arguments = [
        "grpc-proxy".to_owned(),
        "start".to_owned(),
        format!("--listen-addr={address}"),
        format!("--endpoints=127.0.0.1:{}", port_of(server_url)),
    ];
    let mut proxy = Process::cairn(&folder.join("proxy.log"), &arguments, &[]);
    proxy.wait_for("started gRPC proxy");
    (proxy, format!("http://{address}"))
}

fn range_request(key: &'static str) -> RangeRequest {
    RangeRequest {
        key: key.into(),
        ..RangeRequest::default()
    }
}

#[test]
#[ignore = "needs h2spec: make full SHARD=h2spec"]
fn h2spec_passes_except_invalid_preface() {
    let folder = tempfile::tempdir().unwrap();
    let server = Server::start(
        Kind::Cairn,
        folder.path(),
        &["--max-concurrent-streams=100"],
    );

    // h2spec exits with 1 after any failure, and one failure is expected. So ignore the exit code and check the report.
    let mut h2spec = Command::new("sh");
    h2spec
        .args(["-c", "\"$0\" \"$@\"; true"])
        .arg(tool("h2spec"));
    h2spec.args([
        "--strict",
        "--timeout=10",
        "--path=/version",
        "--host=127.0.0.1",
    ]);
    h2spec.arg(format!("--port={}", port_of(server.url())));

    let report = run(h2spec, folder.path(), 4 * LIMIT);
    let (_, failures) = report.split_once("Failures:").unwrap();
    let failed = failures
        .lines()
        .filter_map(|line| line.trim().strip_prefix("× "));
    // The port also serves HTTP/1.1, so an invalid HTTP/2 preface gets the HTTP/1.1 status 400.
    let expected = ["2: Sends invalid connection preface"];
    assert_eq!(failed.collect::<Vec<_>>(), expected, "{failures}");
    assert!(report.contains("146 tests, 145 passed"), "{failures}");
}

/// Over a unix socket, gRPC's C core sends the escaped path as the authority, and gRPC for Java the path itself. With
/// several endpoints, some clients send the whole list as the authority.
#[tokio::test]
async fn any_authority_is_served_like_etcd() {
    for kind in [Kind::Etcd, Kind::Cairn] {
        let folder = tempfile::tempdir().unwrap();
        let socket_url = format!("unix://{}", folder.path().join("socket").display());
        let tcp_url = format!("http://127.0.0.1:{}", free_port());
        let listen = format!("--listen-client-urls={tcp_url},{socket_url}");
        let _server = Server::start(kind, folder.path(), &[&listen]);
        let (_proxy, proxy_url) = start_proxy(folder.path(), &tcp_url);

        for url in [&socket_url, &tcp_url, &proxy_url] {
            let mut connection = RawConnection::connect(url).await;
            let authorities = [
                "run%2Fetcd.sock",
                "/run/etcd.sock",
                "10.0.0.1:2379,10.0.0.2:2379",
            ];
            // Range may bypass the router, and RangeStream always goes through it.
            let paths = [RANGE_PATH, "/etcdserverpb.KV/RangeStream"];
            let calls = authorities
                .into_iter()
                .flat_map(|authority| paths.map(|path| (authority, path)));
            // Streams that a client opens have odd IDs.
            for ((authority, path), stream) in calls.zip((1..).step_by(2)) {
                let mut frames = call_headers_to(authority, stream, path, &[]);
                frames.extend(frame(
                    DATA,
                    END_STREAM,
                    stream,
                    &grpc_message(&range_request("k")),
                ));
                connection.send(&frames).await.unwrap();
                let body = connection.next_body().await;
                assert!(
                    body.len() > GRPC_PREFIX_BYTES,
                    "{kind:?} {url} {authority} {path}"
                );
            }
        }
    }
}

#[tokio::test]
async fn stream_accepts_many_small_frames() {
    const MESSAGE_COUNT: usize = 20_000;
    let folder = tempfile::tempdir().unwrap();
    let server = Server::start(Kind::Cairn, folder.path(), &[]);

    // Send every byte of every keep-alive request in a DATA frame of its own.
    let (stream_id, no_flags) = (1, 0);
    let request = LeaseKeepAliveRequest { id: 1 };
    let bytes = grpc_message(&request).into_iter();
    let request_frames: Vec<u8> = bytes
        .flat_map(|byte| frame(DATA, no_flags, stream_id, &[byte]))
        .collect();

    let mut connection = RawConnection::connect(server.url()).await;
    let frames = [
        call_headers(stream_id, "/etcdserverpb.Lease/LeaseKeepAlive"),
        request_frames.repeat(MESSAGE_COUNT),
        frame(DATA, END_STREAM, stream_id, &[]),
    ];
    connection.send(&frames.concat()).await.unwrap();

    let body = connection.next_body().await;
    let mut responses = 0;
    let mut rest = &body[..];
    // The responses are short, so the last byte of each gRPC prefix is the whole length.
    while let Some(([.., length], after)) = rest.split_first_chunk::<GRPC_PREFIX_BYTES>() {
        let message;
        (message, rest) = after.split_at(usize::from(*length));
        assert_eq!(LeaseKeepAliveResponse::decode(message).unwrap().id, 1);
        responses += 1;
    }
    assert_eq!(responses, MESSAGE_COUNT);
}

/// Small KV calls bypass the router (the "hot path"), unless they have a `grpc-encoding` header. This test sends the
/// same calls with and without that header.
#[tokio::test]
async fn hot_path_matches_router_in_responses_and_metrics() {
    let mut runs = Vec::new();
    for headers in [&[][..], &[("grpc-encoding", "identity")]] {
        let folder = tempfile::tempdir().unwrap();
        let server = Server::start(Kind::Cairn, folder.path(), &[]);

        let put = |key: &'static str| PutRequest {
            key: key.into(),
            value: vec![7; 10_000].into(),
            ..PutRequest::default()
        };
        let list = RangeRequest {
            range_end: "z".into(),
            limit: 2,
            ..range_request("a")
        };
        let requests = [
            (PUT_PATH, grpc_message(&put("a"))),
            (PUT_PATH, grpc_message(&put("b"))),
            (PUT_PATH, grpc_message(&put("c"))),
            (PUT_PATH, grpc_message(&put(""))),
            // A gRPC prefix with the length 1, and one byte that is not a valid protobuf message.
            (PUT_PATH, vec![0, 0, 0, 0, 1, 0xff]),
            (RANGE_PATH, grpc_message(&range_request("b"))),
            (RANGE_PATH, grpc_message(&list)),
        ];

        let mut connection = RawConnection::connect(server.url()).await;
        let mut bodies = Vec::new();
        for ((path, request), stream) in requests.into_iter().zip((1..).step_by(2)) {
            let header_groups = [
                headers,
                // "1M" is one minute.
                &[("client-api-version", "3.7"), ("grpc-timeout", "1M")],
            ];
            let mut frames = call_headers_with(stream, path, &header_groups.concat());
            frames.extend(frame(DATA, END_STREAM, stream, &request));
            connection.send(&frames).await.unwrap();
            bodies.push(connection.next_body().await);
        }

        // The last request lists the three keys with a limit of two.
        let last_body = bodies.last().unwrap();
        let listed = RangeResponse::decode(&last_body[GRPC_PREFIX_BYTES..]).unwrap();
        assert_eq!((listed.kvs.len(), listed.more, listed.count), (2, true, 3));

        let (_, metrics) = page(port_of(server.url()), "/metrics").unwrap();
        let call_metrics = [
            "grpc_server_",
            "etcd_network_client_",
            "etcd_server_client_",
        ];
        let counted = metrics.lines().filter(|line| {
            call_metrics.iter().any(|prefix| line.starts_with(prefix)) && !line.ends_with(" 0")
        });
        runs.push((counted.map(str::to_owned).collect::<Vec<_>>(), bodies));
    }

    let (bypass_metrics, bypass_bodies) = &runs[0];
    let (routed_metrics, routed_bodies) = &runs[1];
    assert!(bypass_metrics.len() > 10, "{bypass_metrics:?}");
    assert_eq!(bypass_metrics, routed_metrics);
    assert!(bypass_bodies == routed_bodies);
}

/// A web page can make a browser post `text/plain` to any address without a CORS preflight. That must not write a key.
#[tokio::test]
async fn non_grpc_request_is_refused_like_etcd() {
    // (method, content type, expected HTTP status)
    let requests = [
        ("POST", Some("text/plain"), 415),
        ("POST", None, 415),
        ("POST", Some("application/grpc-web"), 415),
        ("PUT", Some("application/grpc"), 405),
        ("POST", Some("application/grpc+proto"), 200),
        ("POST", Some("application/grpc;a=b"), 200),
    ];
    let http = Client::builder(TokioExecutor::new())
        .http2_only(true)
        .build_http::<Full<Bytes>>();
    let folders = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let etcd = Server::start(Kind::Etcd, folders[0].path(), &[]);
    let cairn = Server::start(Kind::Cairn, folders[1].path(), &[]);
    let (_proxy, proxy_url) = start_proxy(folders[1].path(), cairn.url());

    for (method, content_type, http_status) in requests {
        let mut etcd_status = None;
        for url in [etcd.url(), cairn.url(), &proxy_url] {
            // A call with an encoding goes through the router, and one without may bypass it. Try both.
            for encoding in [None, Some("identity")] {
                let key = format!("{url} {method} {content_type:?} {encoding:?}");
                let put = PutRequest {
                    key: key.clone().into(),
                    ..PutRequest::default()
                };
                let mut request = http::Request::builder()
                    .method(method)
                    .uri(format!("{url}{PUT_PATH}"));
                for (name, value) in [("content-type", content_type), ("grpc-encoding", encoding)] {
                    if let Some(value) = value {
                        request = request.header(name, value);
                    }
                }
                let request = request.body(Full::new(grpc_message(&put).into())).unwrap();
                let response = http.request(request).await.unwrap();

                assert_eq!(response.status(), http_status, "{key}");
                let status = tonic::Status::from_header_map(response.headers())
                    .map(|status| (status.code(), status.message().to_owned()));
                // etcd is called first, and all later calls must return its gRPC status.
                assert_eq!(
                    etcd_status.get_or_insert_with(|| status.clone()),
                    &status,
                    "{key}"
                );
                let written = client::get(url, &key, LINEARIZABLE).await;
                assert_eq!(written.is_some(), http_status == 200, "{key}");
            }
        }
    }
}
