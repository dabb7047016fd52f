//! Websockets, as etcd's wsproxy serves them. Each message from the client is a line in the body of a POST. Each line
//! of the response is a message to the client.

use axum::{
    body::Body,
    extract::{
        FromRequestParts, Request,
        ws::{Message, WebSocket, WebSocketUpgrade},
    },
    response::{IntoResponse, Response},
};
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

/// Whether a request asks for a websocket.
pub(crate) fn is_requested(request: &Request) -> bool {
    let has = |name, word: &str| {
        request
            .headers()
            .get_all(name)
            .iter()
            .filter_map(|value| value.to_str().ok())
            .flat_map(|value| value.split(','))
            .any(|value| value.trim().eq_ignore_ascii_case(word))
    };
    has(header::CONNECTION, "upgrade") && has(header::UPGRADE, "websocket")
}

/// Accepts a websocket and serves it in a task of its own.
pub(crate) async fn serve(gateway: Gateway, request: Request) -> Response {
    let (mut parts, _) = request.into_parts();
    let upgrade = match WebSocketUpgrade::from_request_parts(&mut parts, &()).await {
        Ok(upgrade) => upgrade,
        Err(rejected) => return rejected.into_response(),
    };
    let mut call = Request::new(());
    *call.method_mut() = Method::POST;
    *call.uri_mut() = parts.uri;
    *call.headers_mut() = headers(&parts.headers);
    *call.extensions_mut() = parts.extensions;
    let max_bytes = gateway.0.max_json_bytes;
    upgrade
        .protocols([BEARER])
        .max_message_size(max_bytes)
        .max_frame_size(max_bytes)
        .on_upgrade(move |socket| proxy(gateway, call, socket))
}

/// The headers that are forwarded to the call.
fn headers(request_headers: &HeaderMap) -> HeaderMap {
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

/// Joins a socket and a call until either ends.
async fn proxy(gateway: Gateway, call: Request<()>, socket: WebSocket) {
    let (mut to_client, from_client) = socket.split();
    let (lines, body) = mpsc::channel(BUFFERED_MESSAGES);
    let body = Body::from_stream(ReceiverStream::new(body).map(Ok::<_, std::io::Error>));
    tokio::select! {
        () = read(from_client, lines) => {}
        () = async {
            let response = gateway.call(call.map(|()| body), false).await;
            write(response.into_body(), &mut to_client).await;
        } => {}
    }
    // Both sides may be gone already.
    let _ = to_client.close().await;
}

/// Reads messages until the client closes the socket.
async fn read(mut from_client: SplitStream<WebSocket>, lines: mpsc::Sender<Bytes>) {
    while let Some(Ok(message)) = from_client.next().await {
        let payload = match message {
            Message::Text(text) => Bytes::from(text),
            Message::Binary(bytes) => bytes,
            Message::Ping(_) | Message::Pong(_) => continue,
            Message::Close(_) => return,
        };
        let mut line = BytesMut::from(&payload[..]);
        line.extend_from_slice(b"\n");
        if lines.send(line.freeze()).await.is_err() {
            // The call reads no more requests, but may still respond.
            break;
        }
    }
    // Discard further messages, but keep reading to notice when the client closes.
    while let Some(Ok(message)) = from_client.next().await {
        if matches!(message, Message::Close(_)) {
            return;
        }
    }
}

/// Sends each line of the response.
async fn write(mut body: Body, to_client: &mut SplitSink<WebSocket, Message>) {
    let mut rest = BytesMut::new();
    while let Some(Ok(frame)) = body.frame().await {
        let Ok(data) = frame.into_data() else {
            continue;
        };
        rest.extend_from_slice(&data);
        while let Some(end) = rest.iter().position(|byte| *byte == b'\n') {
            let line = rest.split_to(end + 1);
            if !send(&line[..end], to_client).await {
                return;
            }
        }
    }
    send(&rest, to_client).await;
}

async fn send(line: &[u8], to_client: &mut SplitSink<WebSocket, Message>) -> bool {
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
        assert!(headers(&request_headers).is_empty());
        let protocols = HeaderValue::from_static("Bearer, abc.1");
        request_headers.insert(header::SEC_WEBSOCKET_PROTOCOL, protocols);
        request_headers.insert(header::ORIGIN, HeaderValue::from_static("http://a"));
        assert_eq!(headers(&request_headers)["authorization"], "Bearer abc.1");
        assert_eq!(headers(&request_headers)["origin"], "http://a");
        let cookies = HeaderValue::from_static("a=b; token=def.2; c=d");
        request_headers.insert(header::COOKIE, cookies);
        assert_eq!(headers(&request_headers)["authorization"], "Bearer def.2");
    }
}
