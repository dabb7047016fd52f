//! Calls with one request, as nearly all of etcd's are: the request is read whole, so that it can go to
//! the next member when the first cannot be reached; the answer goes on as it comes.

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

use super::cache::MAX_ANSWER;

/// A message's flag and length, before it.
const PREFIX: usize = 5;
/// The longest request that is read, as in Go's gRPC.
const MAX_RECEIVED: usize = 4 << 20;
/// Headers that are about the client's own connection, or about packing, which is not done here.
const NOT_PASSED_ON: [&str; 8] = [
    "host",
    "connection",
    "content-length",
    "transfer-encoding",
    "accept-encoding",
    "grpc-encoding",
    "grpc-accept-encoding",
    "te",
];

/// Bytes of requests that are held at once; more wait with their clients. Short requests do not count:
/// nobody can hold them up.
const ROOM: usize = 256 << 20;
const SHORT: usize = 64 << 10;
/// What is counted of them: one unit for each so many bytes.
const UNIT: usize = 1 << 10;
/// How long a request may take to come whole.
const WHOLE: Duration = Duration::from_secs(60);

/// Room for the requests of all calls.
#[derive(Clone, Debug)]
pub(crate) struct Room(Arc<Semaphore>);

impl Default for Room {
    fn default() -> Self {
        Self(Arc::new(Semaphore::new(ROOM / UNIT)))
    }
}

/// A call with one request.
#[derive(Clone, Debug)]
pub(crate) struct Call {
    path: PathAndQuery,
    headers: HeaderMap,
    /// The request behind its prefix.
    framed: Bytes,
    /// What the request takes of the room, until the call ends.
    _held: Option<Arc<OwnedSemaphorePermit>>,
}

impl Call {
    /// Reads a client's call. A request longer than `longest` bytes is not passed on.
    ///
    /// # Errors
    /// It is too long or none, or took too long to come, or its client went away.
    pub async fn read(request: Request<Body>, longest: usize, room: &Room) -> Result<Self, Status> {
        let late = |_| {
            Err(Status::deadline_exceeded(
                "the request took too long to come",
            ))
        };
        let read = timeout(WHOLE, Self::receive(request, longest, room)).await;
        read.unwrap_or_else(late)
    }

    async fn receive(request: Request<Body>, longest: usize, room: &Room) -> Result<Self, Status> {
        let (parts, mut body) = request.into_parts();
        check_encoding(&parts.headers)?;
        let mut framed = BytesMut::new();
        let mut held = None;
        while let Some(frame) = body.frame().await {
            let frame = frame.map_err(|error| Status::cancelled(error.to_string()))?;
            let Ok(data) = frame.into_data() else {
                continue;
            };
            framed.put(data);
            if let Some((packed, length)) = prefix(&framed) {
                if length > MAX_RECEIVED {
                    return Err(too_long("grpc: received", length, MAX_RECEIVED));
                }
                if framed.len() > PREFIX + length {
                    return Err(Status::internal("more than one request for one answer"));
                }
                // What will come out of a packed one nobody knows.
                let most = if packed { MAX_RECEIVED } else { length };
                if held.is_none() && most > SHORT {
                    // What is not read meanwhile waits with the client. Bounded by `MAX_RECEIVED`.
                    let units = u32::try_from(most / UNIT + 1).unwrap_or(u32::MAX);
                    let units = Arc::clone(&room.0).acquire_many_owned(units).await;
                    held = units.ok().map(Arc::new);
                }
            }
        }
        if let Some((true, _)) = prefix(&framed) {
            framed = unpack(&framed)?;
        }
        match length(&framed)? {
            Some(length) if length > longest => Err(too_long("trying to send", length, longest)),
            Some(length) if framed.len() == PREFIX + length => Ok(Self {
                path: path_of(&parts.uri),
                headers: passed_on(&parts.headers),
                framed: framed.freeze(),
                _held: held,
            }),
            _ => Err(Status::internal("the call has no whole request")),
        }
    }

    /// A call of the proxy's own, with the headers of the client for whom it is made.
    pub fn new(path: &'static str, headers: &HeaderMap, request: &impl Message) -> Self {
        Self {
            path: PathAndQuery::from_static(path),
            headers: passed_on(headers),
            framed: framed(request),
            _held: None,
        }
    }

    /// The same with another request.
    pub fn with(self, request: &impl Message) -> Self {
        Self {
            framed: framed(request),
            ..self
        }
    }

    /// What is asked.
    ///
    /// # Errors
    /// It is no such message.
    pub fn decode<M: Message + Default>(&self) -> Result<M, Status> {
        let message = M::decode(self.framed.slice(PREFIX..));
        message.map_err(|error| {
            Status::internal(format!("grpc: error unmarshalling request: {error}"))
        })
    }

    /// Whether it changes nothing, so that it may be asked twice.
    pub fn is_read(&self) -> bool {
        self.path.path() == "/etcdserverpb.KV/Range"
    }

    /// What came with it.
    pub fn headers(&self) -> &HeaderMap {
        &self.headers
    }

    /// The call as a member gets it, who still has to be named.
    pub fn request(&self) -> Request<tonic::body::Body> {
        let mut request = Request::new(tonic::body::Body::new(Full::new(self.framed.clone())));
        *request.method_mut() = http::Method::POST;
        *request.uri_mut() = Uri::from(self.path.clone());
        *request.headers_mut() = self.headers.clone();
        request
    }
}

fn path_of(uri: &Uri) -> PathAndQuery {
    let path = uri.path_and_query().cloned();
    path.unwrap_or_else(|| PathAndQuery::from_static("/"))
}

/// The same for what several clients share, which must not end when the time of one is over.
pub(crate) fn shared(headers: &HeaderMap) -> HeaderMap {
    let mut shared = passed_on(headers);
    shared.remove("grpc-timeout");
    shared
}

/// What of a client's headers members get: who it is, whether it needs a leader, how long it waits.
pub(crate) fn passed_on(headers: &HeaderMap) -> HeaderMap {
    let mut passed = headers.clone();
    for name in NOT_PASSED_ON {
        passed.remove(name);
    }
    passed.insert(header::TE, HeaderValue::from_static("trailers"));
    let grpc = HeaderValue::from_static("application/grpc");
    passed.insert(header::CONTENT_TYPE, grpc);
    passed
}

/// Who calls, and whether they need a leader: what one is told is not for another.
pub(crate) fn caller(headers: &HeaderMap) -> Bytes {
    let names = ["token", "authorization", "hasleader"];
    let values = names.map(|name| headers.get(name).map_or(&b""[..], |value| value.as_bytes()));
    values.join(&0).into()
}

pub(crate) fn framed(message: &impl Message) -> Bytes {
    let length = message.encoded_len();
    let mut framed = BytesMut::with_capacity(PREFIX + length);
    framed.put_u8(0);
    // No message is longer than Go's gRPC lets through, which is less.
    framed.put_u32(u32::try_from(length).unwrap_or(u32::MAX));
    message.encode_raw(&mut framed);
    framed.freeze()
}

/// Whether the message that begins here is packed, and how long it is; `None` while that is not known.
fn prefix(framed: &[u8]) -> Option<(bool, usize)> {
    let (prefix, _) = framed.split_first_chunk::<PREFIX>()?;
    let [packed, length @ ..] = *prefix;
    Some((packed != 0, u32::from_be_bytes(length) as usize))
}

/// How long it is, where messages have to come as they are: members are not asked for others.
fn length(framed: &[u8]) -> Result<Option<usize>, Status> {
    match prefix(framed) {
        Some((true, _)) => Err(Status::internal("grpc: received a compressed message")),
        of => Ok(of.map(|(_, length)| length)),
    }
}

/// Refuses requests that are packed in a way that is not known.
fn check_encoding(headers: &HeaderMap) -> Result<(), Status> {
    let encoding = headers.get("grpc-encoding").map(|of| of.to_str());
    match encoding {
        None | Some(Ok("identity" | "gzip")) => Ok(()),
        Some(encoding) => Err(Status::unimplemented(format!(
            "grpc: Decompressor is not installed for grpc-encoding {:?}",
            encoding.unwrap_or_default()
        ))),
    }
}

/// A whole request that its client has packed, as it was before.
fn unpack(framed: &[u8]) -> Result<BytesMut, Status> {
    let mut message = Vec::new();
    // One byte more shows that it is too long.
    let unpacked = GzDecoder::new(framed.get(PREFIX..).unwrap_or_default())
        .take(MAX_RECEIVED as u64 + 1)
        .read_to_end(&mut message);
    unpacked.map_err(|error| {
        Status::internal(format!("grpc: failed to read decompressed data: {error}"))
    })?;
    if message.len() > MAX_RECEIVED {
        return Err(Status::resource_exhausted(format!(
            "grpc: received message after decompression larger than max {MAX_RECEIVED}"
        )));
    }
    let mut framed = BytesMut::with_capacity(PREFIX + message.len());
    framed.put_u8(0);
    framed.put_u32(message.len() as u32);
    framed.put(&message[..]);
    Ok(framed)
}

fn too_long(what: &str, length: usize, longest: usize) -> Status {
    Status::resource_exhausted(format!(
        "{what} message larger than max ({length} vs. {longest})"
    ))
}

/// An answer of one message.
pub(crate) fn reply(message: &impl Message) -> Response {
    answered(framed(message))
}

/// An answer of one message that is behind its prefix.
pub(crate) fn answered(framed: Bytes) -> Response {
    let mut trailers = HeaderMap::new();
    trailers.insert("grpc-status", HeaderValue::from_static("0"));
    let body = Full::new(framed).with_trailers(std::future::ready(Some(Ok(trailers))));
    let mut response = Response::new(Body::new(body));
    let grpc = HeaderValue::from_static("application/grpc");
    response.headers_mut().insert(header::CONTENT_TYPE, grpc);
    response
}

/// Takes a member's answer for what it is: a message, or why there is none.
///
/// # Errors
/// The member's, or the answer is too long or broke off.
pub(crate) async fn message<M: Message + Default>(
    response: http::Response<Incoming>,
    longest: usize,
) -> Result<M, Status> {
    let (parts, body) = response.into_parts();
    refused(&parts.headers)?;
    if parts.status != http::StatusCode::OK {
        return Err(Status::unavailable(format!(
            "unexpected HTTP status code received from server: {}",
            parts.status
        )));
    }
    let body = Limited::new(body, longest.saturating_add(PREFIX));
    let collected = body.collect().await.map_err(|error| {
        if error.is::<http_body_util::LengthLimitError>() {
            Status::resource_exhausted(format!(
                "grpc: received message larger than max ({longest} bytes)"
            ))
        } else {
            Status::unavailable(format!("error reading from server: {error}"))
        }
    })?;
    if let Some(trailers) = collected.trailers() {
        refused(trailers)?;
    }
    let framed = collected.to_bytes();
    match length(&framed)? {
        Some(length) if framed.len() == PREFIX + length => M::decode(framed.slice(PREFIX..))
            .map_err(|error| Status::internal(format!("the answer cannot be read: {error}"))),
        _ => Err(Status::internal("the answer is no single message")),
    }
}

fn refused(headers: &HeaderMap) -> Result<(), Status> {
    match Status::from_header_map(headers) {
        Some(status) if status.code() != Code::Ok => Err(status),
        _ => Ok(()),
    }
}

/// Passes a member's answer on as it comes. When it was good and no longer than `MAX_ANSWER`, `keep`
/// is called with it, as [`answered`] takes it.
pub(crate) fn pass(
    response: http::Response<Incoming>,
    longest: usize,
    keep: Option<Keep>,
) -> Response {
    let (mut parts, body) = response.into_parts();
    for name in ["content-length", "transfer-encoding", "connection"] {
        parts.headers.remove(name);
    }
    let body = Passed {
        body,
        longest,
        left: 0,
        prefix: BytesMut::new(),
        seen: keep.map(|keep| (BytesMut::new(), keep)),
        ended: false,
    };
    Response::from_parts(parts, Body::new(body))
}

/// What keeps an answer.
pub(crate) type Keep = Box<dyn FnOnce(Bytes) + Send>;

/// An answer on its way.
struct Passed {
    body: Incoming,
    longest: usize,
    /// Bytes of a message that are still to come.
    left: usize,
    /// What there is of the next message's prefix.
    prefix: BytesMut,
    /// What was passed on, while it may be kept.
    seen: Option<(BytesMut, Keep)>,
    ended: bool,
}

impl Passed {
    /// Looks at the lengths of messages.
    fn look(&mut self, mut data: &[u8]) -> Result<(), Status> {
        while !data.is_empty() {
            if self.left > 0 {
                let passed = self.left.min(data.len());
                self.left -= passed;
                data = &data[passed..];
                continue;
            }
            let taken = (PREFIX - self.prefix.len()).min(data.len());
            self.prefix.put(&data[..taken]);
            data = &data[taken..];
            if let Some(length) = length(&self.prefix)? {
                if length > self.longest {
                    return Err(too_long("grpc: received", length, self.longest));
                }
                self.left = length;
                self.prefix.clear();
            }
        }
        Ok(())
    }

    fn keep(&mut self, frame: &Frame<Bytes>) {
        if let Some(data) = frame.data_ref()
            && let Some((seen, _)) = &mut self.seen
        {
            if seen.len() + data.len() <= MAX_ANSWER {
                seen.put(&data[..])
            } else {
                self.seen = None;
            }
        }
        if let Some(trailers) = frame.trailers_ref()
            && let Some((seen, keep)) = self.seen.take()
            && refused(trailers).is_ok()
        {
            keep(seen.freeze());
        }
    }
}

impl HttpBody for Passed {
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
        if let Some(data) = frame.data_ref()
            && let Err(status) = self.look(data)
        {
            self.ended = true;
            self.seen = None;
            let mut trailers = HeaderMap::new();
            // A text that is no header's value leaves the code.
            let _ = status.add_header(&mut trailers);
            return Poll::Ready(Some(Ok(Frame::trailers(trailers))));
        }
        self.keep(&frame);
        Poll::Ready(Some(Ok(frame)))
    }

    fn is_end_stream(&self) -> bool {
        self.ended || self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        // Trailers may come in place of what was announced.
        SizeHint::default()
    }
}
