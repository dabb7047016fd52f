//! Cairn's own HTTP/2: conformance, the authorities that clients send, and that hot calls differ from others only in
//! their cost.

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
    security::hostile::frames::{DATA, END_STREAM, Raw, call, call_to, call_with, frame, framed},
};

const RANGE: &str = "/etcdserverpb.KV/Range";
const PUT: &str = "/etcdserverpb.KV/Put";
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

fn get(key: &'static str) -> RangeRequest {
    RangeRequest {
        key: key.into(),
        ..RangeRequest::default()
    }
}

#[test]
fn h2spec_passes_except_invalid_preface() {
    let folder = tempfile::tempdir().unwrap();
    let server = Server::start(
        Kind::Cairn,
        folder.path(),
        &["--max-concurrent-streams=100"],
    );

    // h2spec exits with 1 after any failure, so its report decides.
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
    // The port also serves HTTP/1.1, which responds to anything else with its status 400.
    let expected = ["2: Sends invalid connection preface"];
    assert_eq!(failed.collect::<Vec<_>>(), expected, "{failures}");
    assert!(report.contains("146 tests, 145 passed"), "{failures}");
}

/// Over a unix socket, gRPC's C core sends the escaped path as the authority, and gRPC for Java the path itself. With
/// several endpoints, some clients send their list.
#[tokio::test]
async fn any_authority_is_served_like_etcd() {
    for kind in [Kind::Etcd, Kind::Cairn] {
        let folder = tempfile::tempdir().unwrap();
        let socket = format!("unix://{}", folder.path().join("socket").display());
        let tcp = format!("http://127.0.0.1:{}", free_port());
        let listen = format!("--listen-client-urls={tcp},{socket}");
        let _server = Server::start(kind, folder.path(), &[&listen]);
        let (_proxy, proxy) = start_proxy(folder.path(), &tcp);

        for url in [&socket, &tcp, &proxy] {
            let mut raw = Raw::open(url).await;
            let authorities = [
                "run%2Fetcd.sock",
                "/run/etcd.sock",
                "10.0.0.1:2379,10.0.0.2:2379",
            ];
            // The second method is never hot.
            let paths = [RANGE, "/etcdserverpb.KV/RangeStream"];
            let calls = authorities
                .into_iter()
                .flat_map(|authority| paths.map(|path| (authority, path)));
            for ((authority, path), stream) in calls.zip((1..).step_by(2)) {
                let mut frames = call_to(authority, stream, path, &[]);
                frames.extend(frame(DATA, END_STREAM, stream, &framed(&get("k"))));
                raw.send(&frames).await.unwrap();
                let body = raw.next_body().await;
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
    const MESSAGES: usize = 20_000;
    let folder = tempfile::tempdir().unwrap();
    let server = Server::start(Kind::Cairn, folder.path(), &[]);

    let request = LeaseKeepAliveRequest { id: 1 };
    let bytes = framed(&request).into_iter();
    let message: Vec<u8> = bytes.flat_map(|byte| frame(DATA, 0, 1, &[byte])).collect();

    let mut raw = Raw::open(server.url()).await;
    let frames = [
        call(1, "/etcdserverpb.Lease/LeaseKeepAlive"),
        message.repeat(MESSAGES),
        frame(DATA, END_STREAM, 1, &[]),
    ];
    raw.send(&frames.concat()).await.unwrap();

    let body = raw.next_body().await;
    let mut responses = 0;
    let mut rest = &body[..];
    while let Some(([.., length], after)) = rest.split_first_chunk::<GRPC_PREFIX_BYTES>() {
        let message;
        (message, rest) = after.split_at(usize::from(*length));
        assert_eq!(LeaseKeepAliveResponse::decode(message).unwrap().id, 1);
        responses += 1;
    }
    assert_eq!(responses, MESSAGES);
}

/// A call that names an encoding takes the way through the router.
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
            ..get("a")
        };
        let requests = [
            (PUT, framed(&put("a"))),
            (PUT, framed(&put("b"))),
            (PUT, framed(&put("c"))),
            (PUT, framed(&put(""))),
            // Not a valid protobuf message.
            (PUT, vec![0, 0, 0, 0, 1, 0xff]),
            (RANGE, framed(&get("b"))),
            (RANGE, framed(&list)),
        ];

        let mut raw = Raw::open(server.url()).await;
        let mut bodies = Vec::new();
        for ((path, request), stream) in requests.into_iter().zip((1..).step_by(2)) {
            let headers = [
                headers,
                &[("client-api-version", "3.7"), ("grpc-timeout", "1M")],
            ];
            let mut frames = call_with(stream, path, &headers.concat());
            frames.extend(frame(DATA, END_STREAM, stream, &request));
            raw.send(&frames).await.unwrap();
            bodies.push(raw.next_body().await);
        }

        let listed = RangeResponse::decode(&bodies[6][GRPC_PREFIX_BYTES..]).unwrap();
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

    assert!(runs[0].0.len() > 10, "{:?}", runs[0].0);
    assert_eq!(runs[0].0, runs[1].0);
    assert!(runs[0].1 == runs[1].1);
}

/// A web page can make a browser post `text/plain` to any address, without asking first.
#[tokio::test]
async fn non_grpc_request_is_refused_like_etcd() {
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
    let (_proxy, proxy) = start_proxy(folders[1].path(), cairn.url());

    for (method, content_type, code) in requests {
        let mut etcd_status = None;
        for url in [etcd.url(), cairn.url(), &proxy] {
            // A call that names an encoding is never hot.
            for encoding in [None, Some("identity")] {
                let key = format!("{url} {method} {content_type:?} {encoding:?}");
                let put = PutRequest {
                    key: key.clone().into(),
                    ..PutRequest::default()
                };
                let mut request = http::Request::builder()
                    .method(method)
                    .uri(format!("{url}{PUT}"));
                for (name, value) in [("content-type", content_type), ("grpc-encoding", encoding)] {
                    if let Some(value) = value {
                        request = request.header(name, value);
                    }
                }
                let request = request.body(Full::new(framed(&put).into())).unwrap();
                let response = http.request(request).await.unwrap();

                assert_eq!(response.status(), code, "{key}");
                let status = tonic::Status::from_header_map(response.headers())
                    .map(|status| (status.code(), status.message().to_owned()));
                assert_eq!(
                    etcd_status.get_or_insert_with(|| status.clone()),
                    &status,
                    "{key}"
                );
                let written = client::get(url, &key, false).await;
                assert_eq!(written.is_some(), code == 200, "{key}");
            }
        }
    }
}
