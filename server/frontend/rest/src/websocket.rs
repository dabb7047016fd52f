//! Websockets, as etcd's wsproxy serves them. Each message from the client is a line in the body of a POST. Each line
//! of the response is a message to the client.

use std::sync::Arc;

use axum::{
    body::Body,
    extract::{
        FromRequestParts, Request,
        ws::{Message, WebSocket, WebSocketUpgrade},
    },
    response::{IntoResponse, Response},
};
use budget::Connection;
use bytes::{Bytes, BytesMut};
use futures::{
    SinkExt, StreamExt,
    stream::{SplitSink, SplitStream},
};
use http::{HeaderMap, HeaderValue, Method, header};
use http_body_util::BodyExt;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use crate::Gateway;

/// The word before the token, in the protocol list and in the header.
const BEARER: &str = "Bearer";
/// The cookie that may hold the token.
const TOKEN_COOKIE: &str = "token";
/// Client messages buffered for the call. When the buffer is full, the client gets backpressure.
const BUFFERED_MESSAGES: usize = 1;
/// What a socket reads at once. Even an idle one holds this much, and the library's default is 128 KiB.
const READ_BUFFER_BYTES: usize = 4 << 10;

/// Whether a request asks for a websocket.
pub(crate) fn is_requested(request: &Request) -> bool {
    let header_lists = |name, word: &str| {
        request
            .headers()
            .get_all(name)
            .iter()
            .filter_map(|value| value.to_str().ok())
            .flat_map(|value| value.split(','))
            .any(|value| value.trim().eq_ignore_ascii_case(word))
    };
    header_lists(header::CONNECTION, "upgrade") && header_lists(header::UPGRADE, "websocket")
}

/// Accepts a websocket and serves it in a task of its own.
pub(crate) async fn serve(gateway: Gateway, request: Request) -> Response {
    let (mut parts, _) = request.into_parts();
    let upgrade = match WebSocketUpgrade::from_request_parts(&mut parts, &()).await {
        Ok(upgrade) => upgrade,
        Err(rejected) => return rejected.into_response(),
    };
    // The socket is served as a POST to the same path, whose body is the client's messages.
    let mut call = Request::new(());
    *call.method_mut() = Method::POST;
    *call.uri_mut() = parts.uri;
    *call.headers_mut() = forwarded_headers(&parts.headers);
    *call.extensions_mut() = parts.extensions;
    let max_bytes = gateway.inner.max_json_bytes;
    let connection = call.extensions().get::<Arc<Connection>>().cloned();
    upgrade
        .protocols([BEARER])
        .read_buffer_size(READ_BUFFER_BYTES)
        .max_message_size(max_bytes)
        .max_frame_size(max_bytes)
        .on_upgrade(move |socket| budget::scheduled(connection, proxy(gateway, call, socket)))
}

/// The headers that are forwarded to the call. A token in a cookie or in the protocol list becomes `Authorization`.
fn forwarded_headers(request_headers: &HeaderMap) -> HeaderMap {
    let mut headers = HeaderMap::new();
    for name in [header::ORIGIN, header::REFERER] {
        if let Some(value) = request_headers.get(&name) {
            headers.insert(name, value.clone());
        }
    }
    let token = cookie_token(request_headers).or_else(|| protocol_token(request_headers));
    let token = token.and_then(|token| HeaderValue::from_str(&format!("{BEARER} {token}")).ok());
    if let Some(token) = token {
        headers.insert(header::AUTHORIZATION, token);
    }
    headers
}

/// The token in `Sec-WebSocket-Protocol: Bearer, token`.
fn protocol_token(request_headers: &HeaderMap) -> Option<String> {
    let protocols = request_headers
        .get(header::SEC_WEBSOCKET_PROTOCOL)?
        .to_str()
        .ok()?;
    let (_, token) = protocols.split_once("Bearer,")?;
    Some(token.trim().to_owned())
}

fn cookie_token(request_headers: &HeaderMap) -> Option<String> {
    let token = request_headers
        .get_all(header::COOKIE)
        .iter()
        .filter_map(|cookies| cookies.to_str().ok())
        .flat_map(|cookies| cookies.split(';'))
        .filter_map(|cookie| cookie.trim().split_once('='))
        .find(|(name, _)| *name == TOKEN_COOKIE);
    token.map(|(_, value)| value.to_owned())
}

/// Passes messages between a websocket and a gateway call until either ends.
async fn proxy(gateway: Gateway, call: Request<()>, socket: WebSocket) {
    let (mut to_client, from_client) = socket.split();
    let connection = call.extensions().get::<Arc<Connection>>().cloned();
    let (line_sender, line_receiver) = mpsc::channel(BUFFERED_MESSAGES);
    let body = Body::from_stream(ReceiverStream::new(line_receiver).map(Ok::<_, std::io::Error>));
    // The body lasts as long as the socket, so the call must not wait for its end.
    let discard_trailing_bytes = false;
    tokio::select! {
        () = forward_requests(from_client, connection.as_deref(), line_sender) => {}
        () = async {
            let response = gateway.call(call.map(|()| body), discard_trailing_bytes).await;
            forward_responses(response.into_body(), connection.clone(), &mut to_client).await;
        } => {}
    }
    // Closing fails if the client has already disconnected.
    let _ = to_client.close().await;
}

/// Passes each message of the client to the call as a line, until the client closes the socket.
async fn forward_requests(
    mut from_client: SplitStream<WebSocket>,
    connection: Option<&Connection>,
    line_sender: mpsc::Sender<Bytes>,
) {
    while connection.is_none_or(|connection| connection.begin_message().is_ok()) {
        let payload = match from_client.next().await {
            Some(Ok(Message::Text(text))) => Bytes::from(text),
            Some(Ok(Message::Binary(bytes))) => bytes,
            Some(Ok(Message::Ping(_) | Message::Pong(_))) => continue,
            Some(Ok(Message::Close(_)) | Err(_)) | None => return,
        };
        let mut line = BytesMut::from(&payload[..]);
        line.extend_from_slice(b"\n");
        // A call that reads no more requests may still respond. So keep reading, to notice when the client closes.
        let _ = line_sender.send(line.freeze()).await;
    }
}

/// Sends each line of the response body to the client as one message. It counts for the `connection` until it is sent.
async fn forward_responses(
    mut body: Body,
    connection: Option<Arc<Connection>>,
    to_client: &mut SplitSink<WebSocket, Message>,
) {
    let mut unsent = BytesMut::new();
    let count = |bytes| connection.as_ref()?.count_response(bytes);
    while let Some(Ok(frame)) = body.frame().await {
        let Ok(data) = frame.into_data() else {
            continue;
        };
        unsent.extend_from_slice(&data);
        while let Some(end) = unsent.iter().position(|byte| *byte == b'\n') {
            let line = unsent.split_to(end + 1);
            let _unread = count(line.len());
            if !send_line(&line[..end], to_client).await {
                return;
            }
        }
    }
    let _unread = count(unsent.len());
    send_line(&unsent, to_client).await;
}

/// Sends a line unless it is empty. Returns `false` if the client has disconnected.
async fn send_line(line: &[u8], to_client: &mut SplitSink<WebSocket, Message>) -> bool {
    if line.is_empty() {
        return true;
    }
    let text = String::from_utf8_lossy(line).into_owned();
    to_client.send(Message::Text(text.into())).await.is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn token_is_read_from_protocol_or_cookie() {
        let mut request_headers = HeaderMap::new();
        assert!(forwarded_headers(&request_headers).is_empty());
        let protocols = HeaderValue::from_static("Bearer, abc.1");
        request_headers.insert(header::SEC_WEBSOCKET_PROTOCOL, protocols);
        request_headers.insert(header::ORIGIN, HeaderValue::from_static("http://a"));
        assert_eq!(
            forwarded_headers(&request_headers)["authorization"],
            "Bearer abc.1"
        );
        assert_eq!(forwarded_headers(&request_headers)["origin"], "http://a");
        // A token in a cookie takes precedence.
        let cookies = HeaderValue::from_static("a=b; token=def.2; c=d");
        request_headers.insert(header::COOKIE, cookies);
        assert_eq!(
            forwarded_headers(&request_headers)["authorization"],
            "Bearer def.2"
        );
    }
}
