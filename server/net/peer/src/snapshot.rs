//! Sends and receives snapshots as etcd does: one POST whose body is raft's `MsgSnap` and then the database, of any
//! length. The receiver is probed first. If it is a Cairn member with the same storage engine format, it gets the
//! engine's own files instead of an etcd database.

use std::{
    io::{self, ErrorKind},
    pin::Pin,
    sync::{
        Arc, Weak,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    task::{Context, Poll, ready},
    time::Duration,
};

use axum::body::Body;
use bytes::{Buf, Bytes, BytesMut};
use http::{HeaderMap, HeaderValue, Method, StatusCode};
use http_body_util::{BodyExt, StreamBody};
use hyper::body::Frame;
use prost::Message as _;
use proto::raftpb::{Message, MessageType};
use state::ids;
use tokio::time::{interval, timeout};
use tokio_stream::{Stream, StreamExt};
use tracing::{info, warn};

use crate::{
    OutgoingSnapshot, SnapshotBody, SnapshotForm, Transport,
    client::{ENGINE_FORMAT_HEADER, RequestBody, build_uri, engine_format},
    transport::Peer,
};

/// Maximum size of the `MsgSnap` before a database. This is ample: it lists the members, and holds no keys.
pub const MAX_MESSAGE_BYTES: usize = 64 << 20;
/// A snapshot transfer that makes no progress for this long is aborted.
pub const STALL_TIMEOUT: Duration = Duration::from_secs(30);
/// How long the receiver may take to make a complete snapshot durable. The time to verify it is added to this.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(120);
/// The lowest rate, in bytes per second, at which the receiver is expected to verify a snapshot.
const MIN_VERIFY_BYTES_PER_SECOND: u64 = 20 << 20;
/// The size of the length prefix of the message.
const LENGTH_BYTES: usize = 8;

/// Sends a snapshot to a member, and reports the result to raft.
pub(crate) async fn send(transport: Arc<Transport>, peer: Weak<Peer>, message: Message) {
    let to = message.to.unwrap_or_default();
    let mut index = snapshot_index(&message);
    let Some(peer) = peer.upgrade() else {
        return;
    };
    // `post_snapshot` updates `index`, so that the log names the snapshot that was actually sent, even after a failure.
    let send_result = post_snapshot(&transport, &peer, message, &mut index).await;
    match &send_result {
        Ok(bytes) => info!(
            "snapshot-index" = index,
            "remote-peer-id" = ids::to_text(to),
            bytes,
            "sent database snapshot"
        ),
        Err(error) => {
            warn!(
                "snapshot-index" = index,
                "remote-peer-id" = ids::to_text(to),
                %error,
                "failed to send database snapshot"
            );
            peer.record_failed_call();
        }
    }
    transport.handler.report_snapshot(to, send_result.is_ok());
}

/// The raft index of a snapshot message; 0 if the message has none.
pub fn snapshot_index(message: &Message) -> u64 {
    message
        .snapshot
        .as_ref()
        .and_then(|snapshot| snapshot.metadata.as_ref())
        .and_then(|metadata| metadata.index)
        .unwrap_or_default()
}

/// Sends a snapshot and returns its length in bytes. Sets `index` to the raft index of the state that is actually sent,
/// which may be later than that of `message`.
async fn post_snapshot(
    transport: &Transport,
    peer: &Peer,
    message: Message,
    index: &mut u64,
) -> Result<u64, String> {
    let own_engine_format = transport.config.engine_format;
    let probe = transport.client().probe(&[peer.url()]).await;
    let preferred_form = match probe.and_then(|probe| probe.engine_format) {
        Some(format) if format == own_engine_format => SnapshotForm::EngineFiles,
        _ => SnapshotForm::Database,
    };
    let OutgoingSnapshot {
        message,
        form,
        body,
    } = transport
        .handler
        .open_snapshot(message, preferred_form)
        .await?;
    *index = snapshot_index(&message);

    // The body: the length of the message, the message, and the state.
    let mut prefixed_message = BytesMut::new();
    let length = message.encoded_len() as u64;
    prefixed_message.extend_from_slice(&length.to_be_bytes());
    message
        .encode(&mut prefixed_message)
        .map_err(|error| error.to_string())?;
    let prefixed_message = tokio_stream::once(Ok(prefixed_message.freeze()));
    let sent_bytes_and_end_bit = Arc::new(AtomicU64::new(0));
    let counted = CountedBody {
        inner: Box::pin(prefixed_message.chain(body)),
        sent_bytes_and_end_bit: Arc::clone(&sent_bytes_and_end_bit),
    };
    let body: RequestBody = StreamBody::new(counted).boxed_unsync();

    let uri = build_uri(&peer.url(), "/raft/snapshot")?;
    let mut request = transport.build_request(Method::POST, uri, peer.id, body)?;
    if form == SnapshotForm::EngineFiles {
        let headers = request.headers_mut();
        headers.insert(ENGINE_FORMAT_HEADER, HeaderValue::from(own_engine_format));
    }

    let response = async {
        transport
            .client()
            .send_without_timeout(request)
            .await
            .map_err(String::from)
    };
    let response = wait_while_progressing(response, &sent_bytes_and_end_bit).await?;
    match response.status() {
        StatusCode::NO_CONTENT => Ok(sent_bytes_and_end_bit.load(Relaxed) & !BODY_ENDED_BIT),
        status => Err(format!("the member responded with {status}")),
    }
}

/// The bit that is set in a transfer's byte counter once the whole body has been sent. One atomic thus holds both.
const BODY_ENDED_BIT: u64 = 1 << 63;

/// Waits for the response for as long as the transfer makes progress.
async fn wait_while_progressing<T>(
    response: impl Future<Output = Result<T, String>>,
    sent_bytes_and_end_bit: &AtomicU64,
) -> Result<T, String> {
    tokio::pin!(response);
    let mut ticks = interval(Duration::from_secs(1));
    let mut last_counter = 0;
    let mut last_progress_at = tokio::time::Instant::now();
    loop {
        tokio::select! {
            response = &mut response => return response,
            _ = ticks.tick() => {}
        }
        let counter = sent_bytes_and_end_bit.load(Relaxed);
        if counter != last_counter {
            last_counter = counter;
            last_progress_at = tokio::time::Instant::now();
        }
        let sent_bytes = counter & !BODY_ENDED_BIT;
        let has_body_ended = counter & BODY_ENDED_BIT != 0;
        let limit = if has_body_ended {
            // The receiver verifies and syncs the snapshot before it responds.
            RESPONSE_TIMEOUT + Duration::from_secs(sent_bytes / MIN_VERIFY_BYTES_PER_SECOND)
        } else {
            STALL_TIMEOUT
        };
        if last_progress_at.elapsed() > limit {
            return Err(format!("the transfer stalled after {sent_bytes} bytes"));
        }
    }
}

/// Counts the bytes sent, so that a stalled transfer is noticed.
struct CountedBody {
    inner: SnapshotBody,
    /// The number of bytes sent, combined with `BODY_ENDED_BIT` at the end.
    sent_bytes_and_end_bit: Arc<AtomicU64>,
}

impl Stream for CountedBody {
    type Item = io::Result<Frame<Bytes>>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        match ready!(self.inner.as_mut().poll_next(cx)) {
            Some(Ok(bytes)) => {
                self.sent_bytes_and_end_bit
                    .fetch_add(bytes.len() as u64, Relaxed);
                Poll::Ready(Some(Ok(Frame::data(bytes))))
            }
            Some(Err(error)) => Poll::Ready(Some(Err(error))),
            None => {
                self.sent_bytes_and_end_bit
                    .fetch_or(BODY_ENDED_BIT, Relaxed);
                Poll::Ready(None)
            }
        }
    }
}

/// Receives a snapshot from a member. Returns the status and the text of the response.
pub(crate) async fn receive(
    transport: &Transport,
    headers: &HeaderMap,
    body: Body,
) -> (StatusCode, String) {
    let form = match engine_format(headers) {
        None => SnapshotForm::Database,
        Some(format) if format == transport.config.engine_format => SnapshotForm::EngineFiles,
        Some(format) => {
            let text = format!("this member takes no files of engine format {format}\n");
            return (StatusCode::BAD_REQUEST, text);
        }
    };

    let mut chunks = body.into_data_stream();
    let (message, data_after_message) = match read_raft_message(&mut chunks).await {
        Ok(parts) => parts,
        Err(error) => return (StatusCode::BAD_REQUEST, format!("{error}\n")),
    };
    if message.r#type != Some(MessageType::MsgSnap as i32) {
        let text = "this is not a snapshot message\n".to_owned();
        return (StatusCode::METHOD_NOT_ALLOWED, text);
    }

    let from = message.from.unwrap_or_default();
    let index = snapshot_index(&message);
    let local_id = transport.config.member_id;
    info!(
        "local-member-id" = ids::to_text(local_id),
        "remote-snapshot-sender-id" = ids::to_text(from),
        "incoming-snapshot-index" = index,
        "receiving database snapshot"
    );

    let data_after_message = tokio_stream::once(Ok(data_after_message));
    let chunks = chunks.timeout(STALL_TIMEOUT).map(|chunk| match chunk {
        Ok(chunk) => chunk.map_err(io::Error::other),
        Err(_) => Err(io::Error::new(
            ErrorKind::TimedOut,
            "the snapshot transfer stalled",
        )),
    });
    let body: SnapshotBody = Box::pin(data_after_message.chain(chunks));

    let handler = Arc::clone(&transport.handler);
    // Receive in a separate task. The request's task is dropped if the sender disconnects, which would leave the
    // snapshot half installed.
    let received = tokio::spawn(async move { handler.receive_snapshot(message, form, body).await })
        .await
        .unwrap_or_else(|error| Err(error.to_string()));
    match received {
        Ok(()) => (StatusCode::NO_CONTENT, String::new()),
        Err(error) => {
            warn!(
                "local-member-id" = ids::to_text(local_id),
                "remote-snapshot-sender-id" = ids::to_text(from),
                "incoming-snapshot-index" = index,
                %error,
                "failed to save incoming database snapshot"
            );
            (StatusCode::INTERNAL_SERVER_ERROR, format!("{error}\n"))
        }
    }
}

/// Reads the length-prefixed raft message at the start of a snapshot. Also returns the bytes that arrived after it,
/// which are the start of the database or the engine files.
async fn read_raft_message<S, E>(chunks: &mut S) -> Result<(Message, Bytes), String>
where
    S: Stream<Item = Result<Bytes, E>> + Unpin,
    E: std::fmt::Display,
{
    let mut buffer = BytesMut::new();
    let mut needed_bytes = LENGTH_BYTES;
    let mut message_length = None;
    // The first round reads the length prefix, and the second reads the message.
    loop {
        while buffer.len() < needed_bytes {
            let chunk = timeout(STALL_TIMEOUT, chunks.next())
                .await
                .map_err(|_| "timed out waiting for the snapshot's message".to_owned())?
                .ok_or("the snapshot ends before its message does")?;
            buffer.extend_from_slice(&chunk.map_err(|error| error.to_string())?);
        }
        match message_length {
            None => {
                let length = usize::try_from(buffer.get_u64()).unwrap_or(usize::MAX);
                if length > MAX_MESSAGE_BYTES {
                    return Err(format!("a snapshot's message of {length} bytes"));
                }
                message_length = Some(length);
                needed_bytes = length;
            }
            Some(length) => {
                let message = Message::decode(buffer.split_to(length).freeze())
                    .map_err(|error| format!("no message: {error}"))?;
                return Ok((message, buffer.freeze()));
            }
        }
    }
}
