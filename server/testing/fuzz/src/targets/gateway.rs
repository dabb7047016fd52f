//! The JSON gateway: paths, headers and bodies of REST calls, up to the messages that the services
//! get.

use std::io;

use ::rest::Gateway;
use axum::{Router, body::Body, response::Response};
use bytes::Bytes;
use http::{HeaderMap, Request};
use http_body::Frame;
use http_body_util::{BodyExt, StreamBody};
use tower::ServiceExt;

/// The maximum message size.
const MAX_MESSAGE_BYTES: usize = 32 << 10;
/// A gRPC frame that is a valid response for any method: not compressed, 2 bytes long, with an empty `header` field.
const RESPONSE: &[u8] = b"\0\0\0\0\x02\x0a\0";

/// Stands in for the gRPC services: checks the frames that the gateway sends, and answers with [`RESPONSE`].
async fn fake_service(request: Request<Body>) -> Response {
    let frames = request.into_body().collect().await;
    let frames = frames.map(|frames| frames.to_bytes()).unwrap_or_default();
    // The services get only complete messages within the size limit.
    let mut rest = &frames[..];
    while let Some((prefix, after_prefix)) = rest.split_first_chunk::<5>() {
        // A gRPC frame starts with a compression flag and a 4-byte length.
        let length = u32::from_be_bytes([prefix[1], prefix[2], prefix[3], prefix[4]]) as usize;
        assert!(prefix[0] == 0 && after_prefix.len() >= length, "{frames:?}");
        assert!(length <= 2 * MAX_MESSAGE_BYTES, "{length}");
        rest = &after_prefix[length..];
    }
    assert!(rest.is_empty(), "{rest:?}");

    let mut trailers = HeaderMap::new();
    trailers.insert("grpc-status", 0.into());
    let response = Ok::<_, io::Error>(Frame::data(Bytes::from_static(RESPONSE)));
    let frames = tokio_stream::iter([response, Ok(Frame::trailers(trailers))]);
    Response::builder()
        .header("content-type", "application/grpc")
        .body(Body::new(StreamBody::new(frames)))
        .unwrap()
}

/// Sends the input to the gateway as a POST: a path, one `name: value` header on each line, an empty line, and the
/// body.
pub(super) fn call(input: &[u8]) {
    let Some(request) = super::request(input, |_| "POST") else {
        return;
    };
    super::block_on(async {
        let gateway =
            Gateway::new(Router::new().fallback(fake_service), MAX_MESSAGE_BYTES).unwrap();
        let request: Request<Body> = request;
        // Even a streaming call ends when its request body ends, so this cannot hang.
        let response = gateway
            .router()
            .oneshot(request)
            .await
            .unwrap_or_else(|never| match never {});
        let body = response.into_body().collect().await;
        let body = body.map(|body| body.to_bytes()).unwrap_or_default();
        // Every response is JSON, line by line, or plain text from the HTTP library.
        if body.starts_with(b"{") {
            for line in body
                .split(|byte| *byte == b'\n')
                .filter(|line| !line.is_empty())
            {
                let parsed = serde_json::from_slice::<serde_json::Value>(line);
                assert!(parsed.is_ok(), "{:?}", String::from_utf8_lossy(line));
            }
        }
    });
}

pub(super) fn seeds() -> Vec<Vec<u8>> {
    // Keys and values are in base64: "YQ==" is "a", "Yg==" is "b". The bodies vary the spelling of names and numbers.
    let seed =
        |path: &str, body: &str| format!("{path}\nauthorization: a.1\n\n{body}").into_bytes();
    vec![
        seed(
            "/v3/kv/range",
            r#"{"key":"YQ==","range_end":"Yg==","limit":"5","sort_order":"DESCEND","sort_target":2}"#,
        ),
        seed(
            "/v3/kv/put",
            r#"{"key":"YQ==","value":"\u0059Q==","lease":7,"prevKv":true}"#,
        ),
        seed(
            "/v3/kv/txn",
            r#"{"compare":[{"key":"YQ==","target":"VALUE","result":"EQUAL","value":"Yg=="}],
               "success":[{"request_put":{"key":"YQ==","value":"Yg=="}},
                          {"request_txn":{"failure":[{"requestRange":{"key":"YQ=="}}]}}],
               "failure":[{"request_delete_range":{"key":"YQ=="}}]}"#,
        ),
        seed(
            "/v3/watch",
            "{\"create_request\":{\"key\":\"YQ==\",\"filters\":[\"NOPUT\",1],\"start_revision\":\"-1\"}}\n\
             {\"cancel_request\":{\"watch_id\":1e0}}{\"progress_request\":{}}",
        ),
        seed(
            "/v3/lease/grant",
            r#"{"TTL":60,"ID":"9223372036854775807"}"#,
        ),
        seed("/v3/lease/keepalive", r#"{"ID":7} {"ID":null}"#),
        seed(
            "/v3/cluster/member/add",
            r#"{"peerURLs":["http://a:1"],"isLearner":true}"#,
        ),
        seed("/v3/maintenance/snapshot", "{}"),
        seed(
            "/v3/auth/role/grant",
            r#"{"name":"r","perm":{"permType":"READWRITE","key":"YQ==","range_end":"AA=="}}"#,
        ),
        // A lease ID written as a float, and base64 without padding.
        seed(
            "/v3beta/election/campaign",
            r#"{"name":"YQ==","lease":1.0,"value":"Yg"}"#,
        ),
        // A path, three headers, an empty line, and the body.
        b"/v3/kv/range\ngrpc-timeout: 5S\ngrpc-metadata-a: b\ncookie: token=a\n\n{}".to_vec(),
    ]
}
