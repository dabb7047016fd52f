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
    client::{CLUSTER_ID_HEADER, ENGINE_FORMAT_HEADER, HEALTH_HEADER},
    codec::StreamKind,
    hashkv::{self, RequestJson},
    snapshot,
};

/// Maximum size of a posted raft message. Longer messages can only arrive on a stream.
const MAX_POST_BYTES: usize = 64 << 20;
const JSON: &str = "application/json";
const PROTOBUF: &str = "application/protobuf";

type AppState = State<Arc<Transport>>;

/// Everything that a peer port serves.
pub(crate) fn router(transport: Arc<Transport>) -> Router {
    Router::new()
        .route("/raft", post(handle_message))
        .route("/raft/stream/message/{from}", get(message_stream))
        .route("/raft/stream/msgapp/{from}", get(append_stream))
        .route("/raft/snapshot", post(receive_snapshot))
        .route("/members", get(members))
        .route("/members/promote/{id}", post(promote))
        .route(hashkv::PATH, get(hash_kv))
        .route("/leases", post(renew))
        .route("/leases/internal", post(time_to_live))
        .route("/version", get(version))
        .route("/downgrade/enabled", get(is_downgrade_enabled))
        .layer(DefaultBodyLimit::max(MAX_POST_BYTES))
        .layer(from_fn_with_state(
            Arc::clone(&transport),
            run_on_handler_runtime,
        ))
        // Outside of that layer, so that busy clients do not look like a slow network.
        .route("/raft/probing", get(handle_probe))
        .with_state(transport)
}

/// Moves a handler from the connection's runtime to the transport's, so that slow handlers cannot delay heartbeats.
async fn run_on_handler_runtime(
    State(transport): AppState,
    request: Request,
    next: Next,
) -> Response {
    // If the other member disconnects, this future is dropped, and the `JoinSet` aborts the handler.
    let mut handler_task = JoinSet::new();
    handler_task.spawn_on(next.run(request), &transport.runtime);
    match handler_task.join_next().await {
        Some(Ok(response)) => response,
        _ => transport.error_response(StatusCode::INTERNAL_SERVER_ERROR, "the request was aborted"),
    }
}

/// The value of a header; empty if it is missing or not text.
fn header_text(headers: &HeaderMap, name: &str) -> String {
    headers
        .get(name)
        .and_then(|value| value.to_str().ok())
        .unwrap_or_default()
        .to_owned()
}

impl Transport {
    fn error_response(&self, status: StatusCode, text: &str) -> Response {
        let headers = [(CLUSTER_ID_HEADER, ids::to_text(self.config.cluster_id))];
        (status, headers, format!("{text}\n")).into_response()
    }

    /// The error response if the sender has an incompatible version or belongs to another cluster.
    fn reject_if_incompatible(&self, headers: &HeaderMap) -> Option<Response> {
        if !self.is_compatible(headers) {
            return Some(
                self.error_response(StatusCode::PRECONDITION_FAILED, "incompatible version"),
            );
        }
        let own_cluster_id = ids::to_text(self.config.cluster_id);
        let is_from_other_cluster = header_text(headers, CLUSTER_ID_HEADER) != own_cluster_id;
        is_from_other_cluster
            .then(|| self.error_response(StatusCode::PRECONDITION_FAILED, hashkv::CLUSTER_MISMATCH))
    }

    /// The error response if a member's POST is rejected. An unknown sender is added as a peer, so that it gets
    /// responses from now on.
    fn reject_or_register_sender(self: &Arc<Self>, headers: &HeaderMap) -> Option<Response> {
        if let Some(refusal) = self.reject_if_incompatible(headers) {
            return Some(refusal);
        }
        let sender_id = u64::from_str_radix(&header_text(headers, "x-server-from"), 16).ok();
        if sender_id.is_some_and(|sender_id| self.handler.is_removed(sender_id)) {
            let reason = "the member has been removed from the cluster";
            return Some(self.error_response(StatusCode::GONE, reason));
        }
        let receiver_id = header_text(headers, "x-raft-to");
        if !receiver_id.is_empty() && receiver_id != ids::to_text(self.config.member_id) {
            return Some(self.error_response(StatusCode::PRECONDITION_FAILED, "to field mismatch"));
        }
        if let Some(sender_id) = sender_id
            && self.peer(sender_id).is_none()
        {
            self.add_unknown_peer(sender_id, &header_text(headers, "x-peerurls"));
        }
        None
    }

    /// Whether neither member is too old for the other. A member that sends no version is refused.
    fn is_compatible(&self, headers: &HeaderMap) -> bool {
        let parse_release = |name| header_text(headers, name).parse().map(Version::release);
        let sender_version = parse_release("x-server-version");
        let sender_min_version = parse_release("x-min-cluster-version");
        let accepts_sender = sender_version.is_ok_and(|version| version >= self.config.min_version);
        accepts_sender && sender_min_version.is_ok_and(|min| min <= self.config.version.release())
    }

    /// Accepts a member's request for a stream. The response's body carries this member's messages to that member. The
    /// error texts are etcd's.
    fn accept_stream(
        self: &Arc<Self>,
        headers: &HeaderMap,
        sender_id: &str,
        stream_kind: StreamKind,
    ) -> Response {
        if let Some(refusal) = self.reject_if_incompatible(headers) {
            return refusal;
        }
        let Ok(sender_id) = u64::from_str_radix(sender_id, 16) else {
            return self.error_response(StatusCode::NOT_FOUND, "invalid from");
        };
        if self.handler.is_removed(sender_id) {
            return self.error_response(StatusCode::GONE, "removed member");
        }
        let Some(peer) = self.peer(sender_id) else {
            // Refuse the unknown sender this time, but add it as a peer so that its next attempt succeeds.
            self.add_unknown_peer(sender_id, &header_text(headers, "x-peerurls"));
            return self.error_response(StatusCode::NOT_FOUND, "error sender not found");
        };
        if header_text(headers, "x-raft-to") != ids::to_text(self.config.member_id) {
            return self.error_response(StatusCode::PRECONDITION_FAILED, "to field mismatch");
        }
        let frames = peer.outbound(stream_kind).attach();
        let headers = [
            (CLUSTER_ID_HEADER, ids::to_text(self.config.cluster_id)),
            ("x-server-version", self.config.version.to_string()),
            ("x-min-cluster-version", self.config.min_version.to_string()),
        ];
        (StatusCode::OK, headers, Body::from_stream(frames)).into_response()
    }
}

async fn message_stream(
    State(transport): AppState,
    Path(from): Path<String>,
    headers: HeaderMap,
) -> Response {
    transport.accept_stream(&headers, &from, StreamKind::Message)
}

async fn append_stream(
    State(transport): AppState,
    Path(from): Path<String>,
    headers: HeaderMap,
) -> Response {
    transport.accept_stream(&headers, &from, StreamKind::Append)
}

async fn handle_message(State(transport): AppState, headers: HeaderMap, body: Bytes) -> Response {
    if let Some(refusal) = transport.reject_or_register_sender(&headers) {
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

async fn receive_snapshot(State(transport): AppState, headers: HeaderMap, body: Body) -> Response {
    if let Some(refusal) = transport.reject_or_register_sender(&headers) {
        return refusal;
    }
    snapshot::receive(&transport, &headers, body)
        .await
        .into_response()
}

/// Answers a probe in the format of etcd's prober. It includes the time, because the prober warns about clock skew.
async fn handle_probe(State(transport): AppState) -> Response {
    let now = transport.handler.wall_clock();
    let body = json!({ "OK": true, "Now": now }).to_string();
    let headers = [
        (header::CONTENT_TYPE.as_str(), JSON.to_owned()),
        (HEALTH_HEADER, transport.handler.health()),
        (
            ENGINE_FORMAT_HEADER,
            transport.config.engine_format.to_string(),
        ),
    ];
    (headers, body).into_response()
}

async fn members(State(transport): AppState) -> Response {
    let members = transport.handler.members();
    let headers = [
        (CLUSTER_ID_HEADER, ids::to_text(transport.config.cluster_id)),
        ("content-type", JSON.to_owned()),
    ];
    // Serializing members cannot fail.
    let body = serde_json::to_string(&members).unwrap_or_default() + "\n";
    (headers, body).into_response()
}

async fn promote(
    State(transport): AppState,
    Path(id): Path<String>,
    headers: HeaderMap,
) -> Response {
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

/// The response to a failed lease call. Unexpected errors get etcd's text for a member that is not the leader.
fn lease_error_response(error: Error) -> Response {
    match error {
        Error::LeaseNotFound => (StatusCode::NOT_FOUND, "requested lease not found\n"),
        Error::Timeout => (StatusCode::REQUEST_TIMEOUT, "request timed out\n"),
        _ => (StatusCode::INTERNAL_SERVER_ERROR, "not a primary lessor\n"),
    }
    .into_response()
}

async fn renew(State(transport): AppState, body: Bytes) -> Response {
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
        Err(error) => lease_error_response(error),
    }
}

async fn time_to_live(State(transport): AppState, body: Bytes) -> Response {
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
        Err(error) => lease_error_response(error),
    }
}

async fn hash_kv(State(transport): AppState, headers: HeaderMap, body: Bytes) -> Response {
    let own_cluster_id = ids::to_text(transport.config.cluster_id);
    if hashkv::is_from_other_cluster(&headers, &own_cluster_id) {
        let text = format!("{}\n", hashkv::CLUSTER_MISMATCH);
        return (StatusCode::PRECONDITION_FAILED, text).into_response();
    }
    let Ok(request) = serde_json::from_slice::<RequestJson>(&body) else {
        return (StatusCode::BAD_REQUEST, "error unmarshalling request\n").into_response();
    };
    match transport.handler.hash_kv(request.revision).await {
        Ok(hash) => {
            let headers = [
                (CLUSTER_ID_HEADER, own_cluster_id),
                ("content-type", JSON.to_owned()),
            ];
            (headers, hash.to_json()).into_response()
        }
        Err(error) => {
            let text = format!("{}\n", hashkv::error_text(error));
            (StatusCode::BAD_REQUEST, text).into_response()
        }
    }
}

async fn version(State(transport): AppState) -> Response {
    let body = transport.handler.versions();
    ([(header::CONTENT_TYPE, JSON)], body).into_response()
}

async fn is_downgrade_enabled(State(transport): AppState) -> Response {
    transport.handler.downgrading().to_string().into_response()
}
