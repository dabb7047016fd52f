//! Calls with a single request, which are nearly all of etcd's calls. The request is buffered, so that it can go to the
//! next member if the first is unreachable. The response is streamed through.

use std::{
    io::Read,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
    time::Duration,
};

use axum::{body::Body, response::Response};
use bytes::{BufMut, Bytes, BytesMut};
use flate2::read::GzDecoder;
use http::{HeaderMap, HeaderValue, Request, Uri, header, uri::PathAndQuery};
use http_body::{Body as HttpBody, Frame, SizeHint};
use http_body_util::{BodyExt, Full, Limited};
use hyper::body::Incoming;
use prost::Message;
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore},
    time::timeout,
};
use tonic::{Code, Status};

use super::cache::MAX_CACHEABLE_BYTES;

/// Length of a gRPC message's frame header: the compression flag and the length.
const FRAME_HEADER_BYTES: usize = 5;
/// The first byte of the frame header of an uncompressed message.
const UNCOMPRESSED_FLAG: u8 = 0;
/// Maximum size of a received request, as in grpc-go.
const MAX_REQUEST_BYTES: usize = 4 << 20;
/// Headers that concern the client's own connection, or compression, which the proxy does not use.
const HOP_HEADERS: [&str; 8] = [
    "host",
    "connection",
    "content-length",
    "transfer-encoding",
    "accept-encoding",
    "grpc-encoding",
    "grpc-accept-encoding",
    "te",
];

/// The memory budget for buffered requests, in bytes. Beyond it clients get backpressure.
const MEMORY_BUDGET: usize = 256 << 20;
/// Requests up to this size do not count against the budget, so large requests of other clients cannot block them.
const MAX_UNBUDGETED_BYTES: usize = 64 << 10;
/// Bytes per semaphore permit.
const BYTES_PER_PERMIT: usize = 1 << 10;
/// The timeout for receiving a whole request.
const RECEIVE_TIMEOUT: Duration = Duration::from_secs(60);

/// The memory budget for the requests of all calls.
#[derive(Clone, Debug)]
pub(crate) struct MemoryBudget(Arc<Semaphore>);

impl Default for MemoryBudget {
    fn default() -> Self {
        Self(Arc::new(Semaphore::new(MEMORY_BUDGET / BYTES_PER_PERMIT)))
    }
}

/// A call with one request.
#[derive(Clone, Debug)]
pub(crate) struct Call {
    path: PathAndQuery,
    headers: HeaderMap,
    /// The encoded request, with its gRPC frame header.
    framed: Bytes,
    /// The request's share of the memory budget, held until the call ends.
    _permit: Option<Arc<OwnedSemaphorePermit>>,
}

impl Call {
    /// Reads a client's call. A request larger than `max_bytes` bytes is rejected.
    ///
    /// # Errors
    /// The request is too large, missing or timed out, or its client disconnected.
    pub async fn read(
        request: Request<Body>,
        max_bytes: usize,
        budget: &MemoryBudget,
    ) -> Result<Self, Status> {
        let timed_out = |_| {
            Err(Status::deadline_exceeded(
                "the request took too long to come",
            ))
        };
        timeout(RECEIVE_TIMEOUT, Self::receive(request, max_bytes, budget))
            .await
            .unwrap_or_else(timed_out)
    }

    async fn receive(
        request: Request<Body>,
        max_bytes: usize,
        budget: &MemoryBudget,
    ) -> Result<Self, Status> {
        let (parts, mut body) = request.into_parts();
        check_encoding(&parts.headers)?;

        let mut framed = BytesMut::new();
        let mut permit = None;
        while let Some(frame) = body.frame().await {
            let frame = frame.map_err(|error| Status::cancelled(error.to_string()))?;
            let Ok(data) = frame.into_data() else {
                continue;
            };
            framed.put(data);
            if let Some((is_compressed, length)) = parse_frame_header(&framed) {
                if length > MAX_REQUEST_BYTES {
                    return Err(too_large("grpc: received", length, MAX_REQUEST_BYTES));
                }
                if framed.len() > FRAME_HEADER_BYTES + length {
                    return Err(Status::internal("more than one request for one answer"));
                }
                // The decompressed size is unknown, so assume the maximum.
                let reserved_bytes = if is_compressed {
                    MAX_REQUEST_BYTES
                } else {
                    length
                };
                if permit.is_none() && reserved_bytes > MAX_UNBUDGETED_BYTES {
                    // The client gets backpressure while this waits. The count fits in a `u32`, because the size
                    // is at most `MAX_REQUEST_BYTES`.
                    let permit_count =
                        u32::try_from(reserved_bytes / BYTES_PER_PERMIT + 1).unwrap_or(u32::MAX);
                    let acquired = Arc::clone(&budget.0).acquire_many_owned(permit_count).await;
                    permit = acquired.ok().map(Arc::new);
                }
            }
        }

        if parse_frame_header(&framed).is_some_and(|(is_compressed, _)| is_compressed) {
            framed = decompress(&framed)?;
        }
        match message_length(&framed)? {
            Some(length) if length > max_bytes => {
                Err(too_large("trying to send", length, max_bytes))
            }
            Some(length) if framed.len() == FRAME_HEADER_BYTES + length => Ok(Self {
                path: path_of(&parts.uri),
                headers: forwarded_headers(&parts.headers),
                framed: framed.freeze(),
                _permit: permit,
            }),
            _ => Err(Status::internal("the call has no whole request")),
        }
    }

    /// A call that the proxy makes on behalf of a client, with that client's headers.
    pub fn new(path: &'static str, headers: &HeaderMap, request: &impl Message) -> Self {
        Self {
            path: PathAndQuery::from_static(path),
            headers: forwarded_headers(headers),
            framed: encode_framed(request),
            _permit: None,
        }
    }

    /// Replaces the request.
    pub fn with_request(self, request: &impl Message) -> Self {
        Self {
            framed: encode_framed(request),
            ..self
        }
    }

    /// Decodes the request.
    ///
    /// # Errors
    /// The request is not a valid message of this type.
    pub fn decode<M: Message + Default>(&self) -> Result<M, Status> {
        M::decode(self.framed.slice(FRAME_HEADER_BYTES..)).map_err(|error| {
            Status::internal(format!("grpc: error unmarshalling request: {error}"))
        })
    }

    /// Whether the call is read-only, and so safe to retry.
    pub fn is_read(&self) -> bool {
        self.path.path() == "/etcdserverpb.KV/Range"
    }

    /// The call's headers.
    pub fn headers(&self) -> &HeaderMap {
        &self.headers
    }

    /// The HTTP request for a member. Its URI still lacks the member's address.
    pub fn request(&self) -> Request<tonic::body::Body> {
        let mut request = Request::new(tonic::body::Body::new(Full::new(self.framed.clone())));
        *request.method_mut() = http::Method::POST;
        *request.uri_mut() = Uri::from(self.path.clone());
        *request.headers_mut() = self.headers.clone();
        request
    }
}

fn path_of(uri: &Uri) -> PathAndQuery {
    uri.path_and_query()
        .cloned()
        .unwrap_or_else(|| PathAndQuery::from_static("/"))
}

/// Like [`forwarded_headers`], without the deadline: a shared call must not end when one client times out.
pub(crate) fn headers_without_deadline(headers: &HeaderMap) -> HeaderMap {
    let mut shared = forwarded_headers(headers);
    shared.remove("grpc-timeout");
    shared
}

/// The client's headers that members get: credentials, the leader requirement and the deadline.
pub(crate) fn forwarded_headers(headers: &HeaderMap) -> HeaderMap {
    let mut forwarded = headers.clone();
    for name in HOP_HEADERS {
        forwarded.remove(name);
    }
    forwarded.insert(header::TE, HeaderValue::from_static("trailers"));
    let grpc = HeaderValue::from_static("application/grpc");
    forwarded.insert(header::CONTENT_TYPE, grpc);
    forwarded
}

/// The caller's credentials and leader requirement, joined by zero bytes. Only callers with equal keys share responses.
pub(crate) fn caller_identity(headers: &HeaderMap) -> Bytes {
    let names = ["token", "authorization", proto::HAS_LEADER];
    names
        .map(|name| headers.get(name).map_or(&b""[..], |value| value.as_bytes()))
        .join(&0)
        .into()
}

/// Encodes a message with its gRPC frame header.
pub(crate) fn encode_framed(message: &impl Message) -> Bytes {
    let length = message.encoded_len();
    let mut framed = BytesMut::with_capacity(FRAME_HEADER_BYTES + length);
    framed.put_u8(UNCOMPRESSED_FLAG);
    // Messages are far smaller than 4 GiB, so the fallback is never used.
    framed.put_u32(u32::try_from(length).unwrap_or(u32::MAX));
    message.encode_raw(&mut framed);
    framed.freeze()
}

/// Returns whether the message at the start of `framed` is compressed, and its length. `None` if the frame header is
/// incomplete.
fn parse_frame_header(framed: &[u8]) -> Option<(bool, usize)> {
    let (frame_header, _) = framed.split_first_chunk::<FRAME_HEADER_BYTES>()?;
    let [is_compressed, length @ ..] = *frame_header;
    Some((is_compressed != 0, u32::from_be_bytes(length) as usize))
}

/// The length in the frame header, or `None` if that is incomplete. Fails for a compressed message: the proxy never
/// asks members for compression.
fn message_length(framed: &[u8]) -> Result<Option<usize>, Status> {
    match parse_frame_header(framed) {
        Some((true, _)) => Err(Status::internal("grpc: received a compressed message")),
        frame_header => Ok(frame_header.map(|(_, length)| length)),
    }
}

/// Rejects requests with an unknown compression.
fn check_encoding(headers: &HeaderMap) -> Result<(), Status> {
    let encoding = headers.get("grpc-encoding").map(|value| value.to_str());
    match encoding {
        None | Some(Ok("identity" | "gzip")) => Ok(()),
        Some(encoding) => Err(Status::unimplemented(format!(
            "grpc: Decompressor is not installed for grpc-encoding {:?}",
            encoding.unwrap_or_default()
        ))),
    }
}

/// Decompresses a complete request, and returns it with a new frame header.
fn decompress(framed: &[u8]) -> Result<BytesMut, Status> {
    let mut message = Vec::new();
    // Read one extra byte to detect a request that is too large.
    GzDecoder::new(framed.get(FRAME_HEADER_BYTES..).unwrap_or_default())
        .take(MAX_REQUEST_BYTES as u64 + 1)
        .read_to_end(&mut message)
        .map_err(|error| {
            Status::internal(format!("grpc: failed to read decompressed data: {error}"))
        })?;
    if message.len() > MAX_REQUEST_BYTES {
        return Err(Status::resource_exhausted(format!(
            "grpc: received message after decompression larger than max {MAX_REQUEST_BYTES}"
        )));
    }
    let mut framed = BytesMut::with_capacity(FRAME_HEADER_BYTES + message.len());
    framed.put_u8(UNCOMPRESSED_FLAG);
    framed.put_u32(message.len() as u32);
    framed.put(&message[..]);
    Ok(framed)
}

/// grpc-go's error for a message above a size limit. `action` is the beginning of its text.
fn too_large(action: &str, length: usize, max_bytes: usize) -> Status {
    Status::resource_exhausted(format!(
        "{action} message larger than max ({length} vs. {max_bytes})"
    ))
}

/// A response with one message.
pub(crate) fn reply(message: &impl Message) -> Response {
    reply_encoded(encode_framed(message))
}

/// A response with one message that already has its frame header.
pub(crate) fn reply_encoded(framed: Bytes) -> Response {
    let mut trailers = HeaderMap::new();
    trailers.insert("grpc-status", HeaderValue::from_static("0"));
    let body = Full::new(framed).with_trailers(std::future::ready(Some(Ok(trailers))));
    let mut response = Response::new(Body::new(body));
    let grpc = HeaderValue::from_static("application/grpc");
    response.headers_mut().insert(header::CONTENT_TYPE, grpc);
    response
}

/// Decodes a member's unary response.
///
/// # Errors
/// The member's error, or the response is too large or truncated.
pub(crate) async fn decode_response<M: Message + Default>(
    response: http::Response<Incoming>,
    max_bytes: usize,
) -> Result<M, Status> {
    let (parts, body) = response.into_parts();
    check_status(&parts.headers)?;
    if parts.status != http::StatusCode::OK {
        return Err(Status::unavailable(format!(
            "unexpected HTTP status code received from server: {}",
            parts.status
        )));
    }

    let body = Limited::new(body, max_bytes.saturating_add(FRAME_HEADER_BYTES));
    let collected = body.collect().await.map_err(|error| {
        if error.is::<http_body_util::LengthLimitError>() {
            Status::resource_exhausted(format!(
                "grpc: received message larger than max ({max_bytes} bytes)"
            ))
        } else {
            Status::unavailable(format!("error reading from server: {error}"))
        }
    })?;
    if let Some(trailers) = collected.trailers() {
        check_status(trailers)?;
    }

    let framed = collected.to_bytes();
    match message_length(&framed)? {
        Some(length) if framed.len() == FRAME_HEADER_BYTES + length => {
            M::decode(framed.slice(FRAME_HEADER_BYTES..))
                .map_err(|error| Status::internal(format!("the answer cannot be read: {error}")))
        }
        _ => Err(Status::internal("the answer is no single message")),
    }
}

/// Fails if the headers or trailers carry a gRPC status other than OK.
fn check_status(headers: &HeaderMap) -> Result<(), Status> {
    match Status::from_header_map(headers) {
        Some(status) if status.code() != Code::Ok => Err(status),
        _ => Ok(()),
    }
}

/// Streams a member's response through to the client. If the call succeeds and the response is no larger than
/// `MAX_CACHEABLE_BYTES`, `on_complete` gets a copy in the form that [`reply_encoded`] takes.
pub(crate) fn stream_through(
    response: http::Response<Incoming>,
    max_bytes: usize,
    on_complete: Option<CacheCallback>,
) -> Response {
    let (mut parts, body) = response.into_parts();
    // These headers describe the member's connection, not the client's.
    for name in ["content-length", "transfer-encoding", "connection"] {
        parts.headers.remove(name);
    }
    let body = ForwardedBody {
        body,
        max_bytes,
        remaining_bytes: 0,
        frame_header: BytesMut::new(),
        copy_for_cache: on_complete.map(|on_complete| (BytesMut::new(), on_complete)),
        ended: false,
    };
    Response::from_parts(parts, Body::new(body))
}

/// A callback that caches a response.
pub(crate) type CacheCallback = Box<dyn FnOnce(Bytes) + Send>;

/// A response body that is being forwarded.
struct ForwardedBody {
    body: Incoming,
    max_bytes: usize,
    /// Remaining bytes of the current message.
    remaining_bytes: usize,
    /// The received part of the next message's frame header.
    frame_header: BytesMut,
    /// A copy of the forwarded bytes, as long as the response is cacheable.
    copy_for_cache: Option<(BytesMut, CacheCallback)>,
    ended: bool,
}

impl ForwardedBody {
    /// Follows the message boundaries through the next chunk of the body, and fails if a message exceeds `max_bytes`.
    fn check_message_sizes(&mut self, mut data: &[u8]) -> Result<(), Status> {
        while !data.is_empty() {
            // Skip the rest of the current message.
            if self.remaining_bytes > 0 {
                let skipped_bytes = self.remaining_bytes.min(data.len());
                self.remaining_bytes -= skipped_bytes;
                data = &data[skipped_bytes..];
                continue;
            }
            // Collect the frame header of the next message, which may be split over several chunks.
            let copied_bytes = (FRAME_HEADER_BYTES - self.frame_header.len()).min(data.len());
            self.frame_header.put(&data[..copied_bytes]);
            data = &data[copied_bytes..];
            if let Some(length) = message_length(&self.frame_header)? {
                if length > self.max_bytes {
                    return Err(too_large("grpc: received", length, self.max_bytes));
                }
                self.remaining_bytes = length;
                self.frame_header.clear();
            }
        }
        Ok(())
    }

    /// Copies a frame for the cache. At successful trailers, passes the complete response to the callback.
    fn copy_frame_for_cache(&mut self, frame: &Frame<Bytes>) {
        if let Some(data) = frame.data_ref()
            && let Some((copy, _)) = &mut self.copy_for_cache
        {
            if copy.len() + data.len() <= MAX_CACHEABLE_BYTES {
                copy.put(&data[..])
            } else {
                self.copy_for_cache = None;
            }
        }
        if let Some(trailers) = frame.trailers_ref()
            && let Some((copy, on_complete)) = self.copy_for_cache.take()
            && check_status(trailers).is_ok()
        {
            on_complete(copy.freeze());
        }
    }
}

impl HttpBody for ForwardedBody {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, hyper::Error>>> {
        if self.ended {
            return Poll::Ready(None);
        }
        let frame = ready!(Pin::new(&mut self.body).poll_frame(context));
        let Some(frame) = frame.transpose()? else {
            self.ended = true;
            return Poll::Ready(None);
        };
        // An oversized message ends the response, with the error in its trailers.
        if let Some(data) = frame.data_ref()
            && let Err(status) = self.check_message_sizes(data)
        {
            self.ended = true;
            self.copy_for_cache = None;
            let mut trailers = HeaderMap::new();
            // If the text is not a valid header value, only the code is sent.
            let _ = status.add_header(&mut trailers);
            return Poll::Ready(Some(Ok(Frame::trailers(trailers))));
        }
        self.copy_frame_for_cache(&frame);
        Poll::Ready(Some(Ok(frame)))
    }

    fn is_end_stream(&self) -> bool {
        self.ended || self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        // The size is unknown even if the member announced it, because error trailers may replace the data.
        SizeHint::default()
    }
}
