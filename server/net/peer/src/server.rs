//! The handlers for requests from other members.

use std::sync::Arc;

use axum::{
    Router,
    body::Body,
    extract::{DefaultBodyLimit, Path, Request, State},
    middleware::{Next, from_fn_with_state},
    response::{IntoResponse, Response},
    routing::{get, post},
};
use bytes::Bytes;
use http::{HeaderMap, StatusCode, header};
use prost::Message as _;
use proto::{
    etcdserverpb::{LeaseKeepAliveRequest, LeaseKeepAliveResponse, ResponseHeader},
    leasepb::{LeaseInternalRequest, LeaseInternalResponse},
    raftpb::Message,
};
use serde_json::json;
use state::{Error, Version, ids};
use tokio::task::JoinSet;

use crate::{
    Transport,
    client::{CLUSTER_ID, ENGINE_FORMAT},
    codec::Stream,
    hashkv::{self, RequestJson},
    snapshot,
};

/// The longest message that may be posted: anything longer comes by a stream.
const MAX_POST_BYTES: usize = 64 << 20;
const JSON: &str = "application/json";
const PROTOBUF: &str = "application/protobuf";

type Shared = State<Arc<Transport>>;

/// Everything that a peer port serves.
pub(crate) fn router(transport: Arc<Transport>) -> Router {
    Router::new()
        .route("/raft", post(handle_message))
        .route("/raft/stream/message/{from}", get(message_stream))
        .route("/raft/stream/msgapp/{from}", get(append_stream))
        .route("/raft/snapshot", post(receive_snapshot))
        .route("/raft/probing", get(handle_probe))
        .route("/members", get(members))
        .route("/members/promote/{id}", post(promote))
        .route(hashkv::PATH, get(hash_kv))
        .route("/leases", post(renew))
        .route("/leases/internal", post(time_to_live))
        .route("/version", get(version))
        .route("/downgrade/enabled", get(downgrade))
        .layer(DefaultBodyLimit::max(MAX_POST_BYTES))
        .layer(from_fn_with_state(
            Arc::clone(&transport),
            run_on_handler_runtime,
        ))
        .with_state(transport)
}

/// Runs a handler outside of the runtime of its connection, where it cannot delay heartbeats.
async fn run_on_handler_runtime(
    State(transport): Shared,
    request: Request,
    next: Next,
) -> Response {
    // Dropping the set ends the handler, when the other member has gone.
    let mut handler = JoinSet::new();
    handler.spawn_on(next.run(request), &transport.runtime);
    match handler.join_next().await {
        Some(Ok(response)) => response,
        _ => transport.error_response(StatusCode::INTERNAL_SERVER_ERROR, "the request was aborted"),
    }
}

fn header_text(headers: &HeaderMap, name: &str) -> String {
    headers
        .get(name)
        .and_then(|value| value.to_str().ok())
        .unwrap_or_default()
        .to_owned()
}

impl Transport {
    fn error_response(&self, status: StatusCode, text: &str) -> Response {
        let headers = [(CLUSTER_ID, ids::to_text(self.config.cluster_id))];
        (status, headers, format!("{text}\n")).into_response()
    }

    /// The error response if the sender has an incompatible version or belongs to another cluster.
    fn check_compatibility(&self, headers: &HeaderMap) -> Option<Response> {
        if !self.is_compatible(headers) {
            return Some(
                self.error_response(StatusCode::PRECONDITION_FAILED, "incompatible version"),
            );
        }
        let own_cluster_id = ids::to_text(self.config.cluster_id);
        let is_foreign = header_text(headers, CLUSTER_ID) != own_cluster_id;
        is_foreign
            .then(|| self.error_response(StatusCode::PRECONDITION_FAILED, hashkv::CLUSTER_MISMATCH))
    }

    /// The error response if a member's POST is rejected. An unknown sender is added as a peer, so that it gets
    /// responses from now on.
    fn check_sender(self: &Arc<Self>, headers: &HeaderMap) -> Option<Response> {
        if let Some(refusal) = self.check_compatibility(headers) {
            return Some(refusal);
        }
        let from = u64::from_str_radix(&header_text(headers, "x-server-from"), 16).ok();
        if from.is_some_and(|from| self.handler.is_removed(from)) {
            let reason = "the member has been removed from the cluster";
            return Some(self.error_response(StatusCode::GONE, reason));
        }
        let to = header_text(headers, "x-raft-to");
        if !to.is_empty() && to != ids::to_text(self.config.member_id) {
            return Some(self.error_response(StatusCode::PRECONDITION_FAILED, "to field mismatch"));
        }
        if let Some(from) = from.filter(|from| self.peer(*from).is_none()) {
            self.add_unknown_peer(from, &header_text(headers, "x-peerurls"));
        }
        None
    }

    /// Whether neither member is too old for the other. A member that sends no version counts as etcd 2.0.
    fn is_compatible(&self, headers: &HeaderMap) -> bool {
        let version = |name| header_text(headers, name).parse().map(Version::release);
        let server = version("x-server-version");
        let min = version("x-min-cluster-version");
        let is_supported = |min| min <= self.config.version.release();
        server.is_ok_and(|server| server >= self.config.min_version) && min.is_ok_and(is_supported)
    }

    fn stream(self: &Arc<Self>, headers: &HeaderMap, from: &str, stream: Stream) -> Response {
        if let Some(refusal) = self.check_compatibility(headers) {
            return refusal;
        }
        let Ok(from) = u64::from_str_radix(from, 16) else {
            return self.error_response(StatusCode::NOT_FOUND, "invalid from");
        };
        if self.handler.is_removed(from) {
            return self.error_response(StatusCode::GONE, "removed member");
        }
        let Some(peer) = self.peer(from) else {
            // The sender retries soon.
            self.add_unknown_peer(from, &header_text(headers, "x-peerurls"));
            return self.error_response(StatusCode::NOT_FOUND, "error sender not found");
        };
        if header_text(headers, "x-raft-to") != ids::to_text(self.config.member_id) {
            return self.error_response(StatusCode::PRECONDITION_FAILED, "to field mismatch");
        }
        let frames = peer.outbound(stream).attach();
        let headers = [
            (CLUSTER_ID, ids::to_text(self.config.cluster_id)),
            ("x-server-version", self.config.version.to_string()),
            ("x-min-cluster-version", self.config.min_version.to_string()),
        ];
        (StatusCode::OK, headers, Body::from_stream(frames)).into_response()
    }
}

async fn message_stream(
    State(transport): Shared,
    Path(from): Path<String>,
    headers: HeaderMap,
) -> Response {
    transport.stream(&headers, &from, Stream::Message)
}

async fn append_stream(
    State(transport): Shared,
    Path(from): Path<String>,
    headers: HeaderMap,
) -> Response {
    transport.stream(&headers, &from, Stream::Append)
}

async fn handle_message(State(transport): Shared, headers: HeaderMap, body: Bytes) -> Response {
    if let Some(refusal) = transport.check_sender(&headers) {
        return refusal;
    }
    match Message::decode(body) {
        Ok(message) => {
            transport.handler.step(message).await;
            StatusCode::NO_CONTENT.into_response()
        }
        Err(_) => {
            let text = "error unmarshalling raft message\n";
            (StatusCode::BAD_REQUEST, text).into_response()
        }
    }
}

async fn receive_snapshot(State(transport): Shared, headers: HeaderMap, body: Body) -> Response {
    if let Some(refusal) = transport.check_sender(&headers) {
        return refusal;
    }
    snapshot::receive(&transport, &headers, body)
        .await
        .into_response()
}

/// The format that etcd's prober reads. It includes the time, because the prober warns about clock skew.
async fn handle_probe(State(transport): Shared) -> Response {
    let now = transport.handler.wall_clock();
    let body = json!({ "OK": true, "Now": now }).to_string();
    let headers = [
        (header::CONTENT_TYPE.as_str(), JSON.to_owned()),
        (ENGINE_FORMAT, transport.config.engine_format.to_string()),
    ];
    (headers, body).into_response()
}

async fn members(State(transport): Shared) -> Response {
    let members = transport.handler.members();
    let headers = [
        (CLUSTER_ID, ids::to_text(transport.config.cluster_id)),
        ("content-type", JSON.to_owned()),
    ];
    // Members always have a JSON form.
    let body = serde_json::to_string(&members).unwrap_or_default() + "\n";
    (headers, body).into_response()
}

async fn promote(State(transport): Shared, Path(id): Path<String>, headers: HeaderMap) -> Response {
    let token = headers
        .get(header::AUTHORIZATION)
        .map(|token| String::from_utf8_lossy(token.as_bytes()).into_owned());
    let Ok(id) = id.parse() else {
        return (StatusCode::BAD_REQUEST, "invalid member ID\n").into_response();
    };
    match transport.handler.promote(id, token).await {
        Ok(members) => {
            let body = serde_json::to_string(&members).unwrap_or_default();
            ([(header::CONTENT_TYPE, JSON)], body).into_response()
        }
        Err(error) => {
            let status = match error {
                Error::MemberNotFound => StatusCode::NOT_FOUND,
                Error::MemberNotLearner | Error::LearnerNotReady => StatusCode::PRECONDITION_FAILED,
                _ => StatusCode::INTERNAL_SERVER_ERROR,
            };
            (status, format!("{error}\n")).into_response()
        }
    }
}

fn lease_refusal(error: Error) -> Response {
    match error {
        Error::LeaseNotFound => (StatusCode::NOT_FOUND, "requested lease not found\n"),
        Error::Timeout => (StatusCode::REQUEST_TIMEOUT, "request timed out\n"),
        _ => (StatusCode::INTERNAL_SERVER_ERROR, "not a primary lessor\n"),
    }
    .into_response()
}

async fn renew(State(transport): Shared, body: Bytes) -> Response {
    let Ok(request) = LeaseKeepAliveRequest::decode(body) else {
        return (StatusCode::BAD_REQUEST, "error unmarshalling request\n").into_response();
    };
    match transport.handler.renew_lease(request.id).await {
        Ok(ttl) => {
            let response = LeaseKeepAliveResponse {
                header: Some(ResponseHeader::default()),
                id: request.id,
                ttl,
            };
            let body = response.encode_to_vec();
            ([(header::CONTENT_TYPE, PROTOBUF)], body).into_response()
        }
        Err(error) => lease_refusal(error),
    }
}

async fn time_to_live(State(transport): Shared, body: Bytes) -> Response {
    let request = LeaseInternalRequest::decode(body).ok();
    let Some(request) = request.and_then(|request| request.lease_time_to_live_request) else {
        return (StatusCode::BAD_REQUEST, "error unmarshalling request\n").into_response();
    };
    match transport.handler.lease_time_to_live(request).await {
        Ok(mut response) => {
            // An etcd member reads the header without checking that it exists.
            response.header.get_or_insert_default();
            let response = LeaseInternalResponse {
                lease_time_to_live_response: Some(response),
            };
            let body = response.encode_to_vec();
            ([(header::CONTENT_TYPE, PROTOBUF)], body).into_response()
        }
        Err(error) => lease_refusal(error),
    }
}

async fn hash_kv(State(transport): Shared, headers: HeaderMap, body: Bytes) -> Response {
    let own_cluster_id = ids::to_text(transport.config.cluster_id);
    if hashkv::is_foreign(&headers, &own_cluster_id) {
        let text = format!("{}\n", hashkv::CLUSTER_MISMATCH);
        return (StatusCode::PRECONDITION_FAILED, text).into_response();
    }
    let Ok(request) = serde_json::from_slice::<RequestJson>(&body) else {
        return (StatusCode::BAD_REQUEST, "error unmarshalling request\n").into_response();
    };
    match transport.handler.hash_kv(request.revision).await {
        Ok(hash) => {
            let headers = [
                (CLUSTER_ID, own_cluster_id),
                ("content-type", JSON.to_owned()),
            ];
            (headers, hash.to_json()).into_response()
        }
        Err(error) => {
            let text = format!("{}\n", hashkv::text(error));
            (StatusCode::BAD_REQUEST, text).into_response()
        }
    }
}

async fn version(State(transport): Shared) -> Response {
    let body = transport.handler.versions();
    ([(header::CONTENT_TYPE, JSON)], body).into_response()
}

async fn downgrade(State(transport): Shared) -> Response {
    transport.handler.downgrading().to_string().into_response()
}
