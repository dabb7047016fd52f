//! Sends and receives snapshots as etcd does: one POST whose body is the message and then the database, of any length.
//! The receiver is probed before each snapshot. A Cairn member reports its engine format, and gets engine files instead
//! of the database if the formats are equal.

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
    client::{ENGINE_FORMAT, RequestBody, build_uri, engine_format},
    transport::Peer,
};

/// Maximum size of the message before a database. It holds the members, and nothing that grows with the keys.
pub const MAX_MESSAGE_BYTES: usize = 64 << 20;
/// A snapshot transfer that makes no progress for this long is aborted.
pub const STALL_TIMEOUT: Duration = Duration::from_secs(30);
/// How long the receiver may take to make a complete snapshot durable, plus the time to verify it.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(120);
/// The lowest rate, in bytes per second, at which the receiver is expected to verify a snapshot.
const VERIFIED_BYTES_PER_SECOND: u64 = 20 << 20;
/// The size of the length prefix of the message.
const LENGTH_BYTES: usize = 8;

/// Sends a snapshot to a member, and reports the result to raft.
pub(crate) async fn send(transport: Arc<Transport>, peer: Weak<Peer>, message: Message) {
    let to = message.to.unwrap_or_default();
    let mut index = snapshot_index(&message);
    let Some(peer) = peer.upgrade() else {
        return;
    };
    let sent = send_to(&transport, &peer, message, &mut index).await;
    match &sent {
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
    transport.handler.report_snapshot(to, sent.is_ok());
}

/// The entry that a snapshot message stands for; 0 when it does not say.
pub fn snapshot_index(message: &Message) -> u64 {
    message
        .snapshot
        .as_ref()
        .and_then(|snapshot| snapshot.metadata.as_ref())
        .and_then(|metadata| metadata.index)
        .unwrap_or_default()
}

/// Sends a snapshot and returns its length. `index` becomes the entry of the state that is sent.
async fn send_to(
    transport: &Transport,
    peer: &Peer,
    message: Message,
    index: &mut u64,
) -> Result<u64, String> {
    let own_format = transport.config.engine_format;
    let probe = transport.client().probe(&[peer.url()]).await;
    let best_form = match probe.and_then(|probe| probe.engine_format) {
        Some(format) if format == own_format => SnapshotForm::EngineFiles,
        _ => SnapshotForm::Database,
    };
    let OutgoingSnapshot {
        message,
        form,
        body,
    } = transport.handler.open_snapshot(message, best_form).await?;
    *index = snapshot_index(&message);

    // The body: the length of the message, the message, and the state.
    let mut head = BytesMut::new();
    let length = message.encoded_len() as u64;
    head.extend_from_slice(&length.to_be_bytes());
    message
        .encode(&mut head)
        .map_err(|error| error.to_string())?;
    let head = tokio_stream::once(Ok(head.freeze()));
    let sent = Arc::new(AtomicU64::new(0));
    let counted = CountedBody {
        inner: Box::pin(head.chain(body)),
        sent: Arc::clone(&sent),
    };
    let body: RequestBody = StreamBody::new(counted).boxed_unsync();

    let uri = build_uri(&peer.url(), "/raft/snapshot")?;
    let mut request = transport.request(Method::POST, uri, peer.id, body)?;
    if form == SnapshotForm::EngineFiles {
        let headers = request.headers_mut();
        headers.insert(ENGINE_FORMAT, HeaderValue::from(own_format));
    }

    let response = transport.client().send_without_timeout(request);
    let response = wait_while_progressing(response, &sent).await?;
    match response.status() {
        StatusCode::NO_CONTENT => Ok(sent.load(Relaxed) & !END_BIT),
        status => Err(format!("the member responded with {status}")),
    }
}

/// The bit that marks a byte count as final.
const END_BIT: u64 = 1 << 63;

/// Waits for the response for as long as the transfer makes progress.
async fn wait_while_progressing<T>(
    response: impl Future<Output = Result<T, String>>,
    sent: &AtomicU64,
) -> Result<T, String> {
    tokio::pin!(response);
    let mut ticks = interval(Duration::from_secs(1));
    let mut last_sent = 0;
    let mut last_progress = tokio::time::Instant::now();
    loop {
        tokio::select! {
            response = &mut response => return response,
            _ = ticks.tick() => {}
        }
        let progress = sent.load(Relaxed);
        if progress != last_sent {
            last_sent = progress;
            last_progress = tokio::time::Instant::now();
        }
        let limit = match progress & END_BIT {
            0 => STALL_TIMEOUT,
            _ => {
                RESPONSE_TIMEOUT
                    + Duration::from_secs((progress & !END_BIT) / VERIFIED_BYTES_PER_SECOND)
            }
        };
        if last_progress.elapsed() > limit {
            return Err(format!(
                "the transfer stalled after {} bytes",
                progress & !END_BIT
            ));
        }
    }
}

/// Counts the bytes sent, so that a stalled transfer is noticed.
struct CountedBody {
    inner: SnapshotBody,
    sent: Arc<AtomicU64>,
}

impl Stream for CountedBody {
    type Item = io::Result<Frame<Bytes>>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        match ready!(self.inner.as_mut().poll_next(cx)) {
            Some(Ok(bytes)) => {
                self.sent.fetch_add(bytes.len() as u64, Relaxed);
                Poll::Ready(Some(Ok(Frame::data(bytes))))
            }
            Some(Err(error)) => Poll::Ready(Some(Err(error))),
            None => {
                self.sent.fetch_or(END_BIT, Relaxed);
                Poll::Ready(None)
            }
        }
    }
}

/// Takes a snapshot from a member.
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
    let (message, rest) = match read_head(&mut chunks).await {
        Ok(head) => head,
        Err(error) => return (StatusCode::BAD_REQUEST, format!("{error}\n")),
    };
    if message.r#type != Some(MessageType::MsgSnap as i32) {
        let text = "this is not a snapshot message\n".to_owned();
        return (StatusCode::METHOD_NOT_ALLOWED, text);
    }

    let from = message.from.unwrap_or_default();
    let index = snapshot_index(&message);
    let local = transport.config.member_id;
    info!(
        "local-member-id" = ids::to_text(local),
        "remote-snapshot-sender-id" = ids::to_text(from),
        "incoming-snapshot-index" = index,
        "receiving database snapshot"
    );

    let rest = tokio_stream::once(Ok(rest));
    let chunks = chunks.timeout(STALL_TIMEOUT).map(|chunk| match chunk {
        Ok(chunk) => chunk.map_err(io::Error::other),
        Err(_) => Err(io::Error::new(
            ErrorKind::TimedOut,
            "the snapshot transfer stalled",
        )),
    });
    let body: SnapshotBody = Box::pin(rest.chain(chunks));

    let handler = Arc::clone(&transport.handler);
    // In its own task: this one is dropped when the sender disconnects, and would leave the work half done.
    let received = tokio::spawn(async move { handler.receive_snapshot(message, form, body).await })
        .await
        .unwrap_or_else(|error| Err(error.to_string()));
    match received {
        Ok(()) => (StatusCode::NO_CONTENT, String::new()),
        Err(error) => {
            warn!(
                "local-member-id" = ids::to_text(local),
                "remote-snapshot-sender-id" = ids::to_text(from),
                "incoming-snapshot-index" = index,
                %error,
                "failed to save incoming database snapshot"
            );
            (StatusCode::INTERNAL_SERVER_ERROR, format!("{error}\n"))
        }
    }
}

/// The message, and the first bytes of the database.
async fn read_head<S, E>(chunks: &mut S) -> Result<(Message, Bytes), String>
where
    S: Stream<Item = Result<Bytes, E>> + Unpin,
    E: std::fmt::Display,
{
    let mut buffer = BytesMut::new();
    let mut needed_bytes = LENGTH_BYTES;
    let mut length = None;
    loop {
        while buffer.len() < needed_bytes {
            let chunk = timeout(STALL_TIMEOUT, chunks.next())
                .await
                .map_err(|_| "timed out waiting for the snapshot's message".to_owned())?
                .ok_or("the snapshot ends before its message does")?;
            buffer.extend_from_slice(&chunk.map_err(|error| error.to_string())?);
        }
        match length {
            None => {
                let bytes = usize::try_from(buffer.get_u64()).unwrap_or(usize::MAX);
                if bytes > MAX_MESSAGE_BYTES {
                    return Err(format!("a snapshot's message of {bytes} bytes"));
                }
                length = Some(bytes);
                needed_bytes = bytes;
            }
            Some(bytes) => {
                let message = Message::decode(buffer.split_to(bytes).freeze())
                    .map_err(|error| format!("no message: {error}"))?;
                return Ok((message, buffer.freeze()));
            }
        }
    }
}
