//! The fast path for Range, Put, DeleteRange and Txn: from raw bytes to an encoded reply, without the router,
//! tonic and a task. It takes only calls that arrived whole, uncompressed and well-formed. The router reports what is
//! wrong with all others.

use bytes::{BufMut, Bytes};
use http::HeaderMap;
use http2::{Head, HotCall, HotReply};
use prost::Message;
use proto::{
    etcdserverpb::{
        DeleteRangeRequest, DeleteRangeResponse, PutRequest, PutResponse, RangeRequest, TxnRequest,
        TxnResponse,
    },
    framed::RangeResponse,
};
use tonic::Status;

use crate::{
    Caller, CommonName, Keys, MAX_RESPONSE_BYTES, Remote, deadline,
    gate::{API_VERSION, HAS_LEADER, Requirements},
    interceptor::{ON_BEHALF_OF, Source},
    kv::{KvCall, KvRequest, KvService},
    layer::is_grpc_type,
    messages::PREFIX_BYTES,
    meter::MeteredCall,
    methods::OK,
};

const SERVICE_PATH: &[u8] = b"/etcdserverpb.KV/";
const CONTENT_TYPE: &str = "content-type";
const ENCODING: &str = "grpc-encoding";
/// KeyValues of this size are sent from where the read left them.
const MIN_SHARED_BYTES: usize = budget::MIN_COUNTED_BYTES;

/// Where a call comes from.
#[derive(Clone, Copy, Debug)]
pub struct Origin<'a> {
    /// The client's address; `None` on a unix socket.
    pub remote: Option<Remote>,
    /// The name in its certificate, if certificates authenticate users.
    pub common_name: Option<&'a CommonName>,
}

/// The calls that bypass the router. See [`http2::Service`].
pub trait HotCalls: Send + Sync {
    /// Whether a request may be such a call.
    fn is_hot(&self, head: &Head) -> bool;
    /// Starts a call. `None` leaves it to the router.
    fn call(&self, head: &Head, body: &Bytes, origin: Origin<'_>) -> Option<HotCall>;
}

type StartCall<B> = fn(&B, &Head, &Bytes, Origin<'_>) -> Option<HotCall>;

impl<B: Keys> HotCalls for KvService<B> {
    fn is_hot(&self, head: &Head) -> bool {
        find_method::<B>(head).is_some()
    }

    fn call(&self, head: &Head, body: &Bytes, origin: Origin<'_>) -> Option<HotCall> {
        find_method(head)?(&self.0, head, body, origin)
    }
}

fn find_method<B: Keys>(head: &Head) -> Option<StartCall<B>> {
    match head.path().strip_prefix(SERVICE_PATH)? {
        _ if head.method() != b"POST" => None,
        b"Range" => Some(start::<B, RangeRequest>),
        b"Put" => Some(start::<B, PutRequest>),
        b"Txn" => Some(start::<B, TxnRequest>),
        b"DeleteRange" => Some(start::<B, DeleteRangeRequest>),
        _ => None,
    }
}

fn start<B, Q>(backend: &B, head: &Head, body: &Bytes, origin: Origin<'_>) -> Option<HotCall>
where
    B: Keys,
    Q: KvRequest<Reply: Reply> + Message + Default,
{
    let names = [
        CONTENT_TYPE,
        ENCODING,
        deadline::TIMEOUT,
        HAS_LEADER,
        API_VERSION,
    ];
    let [content_type, encoding, timeout, has_leader, version] = find_values(head, names);
    if !content_type.is_some_and(is_grpc_type) {
        return None;
    }

    // Only one complete, uncompressed message qualifies.
    let (&[compressed, length @ ..], message) = body.split_first_chunk::<PREFIX_BYTES>()?;
    let length = u32::from_be_bytes(length);
    if encoding.is_some() || compressed != 0 || length as usize != message.len() {
        return None;
    }
    // The router decodes binary metadata.
    if backend.interceptor().is_some() && find_values(head, [ON_BEHALF_OF])[0].is_some() {
        return None;
    }
    let request = Q::decode(body.slice(PREFIX_BYTES..)).ok()?;

    let caller = if backend.needs_credentials() {
        Caller::from_metadata(|key| find_values(head, [key])[0], origin.common_name)
    } else {
        Caller::default()
    };
    let deadline = timeout.and_then(deadline::parse);
    let source = backend.interceptor().map(|_| {
        Box::new(Source {
            caller: caller.clone(),
            remote: origin.remote,
            certificate: origin.common_name.cloned(),
            is_rest: false,
            deadline,
            on_behalf_of: None,
        })
    });
    let mut call = KvCall {
        requirements: Requirements::new(has_leader, version),
        caller,
        remote: origin.remote,
        source,
    };

    let meter = backend.meter();
    let mut metered = MeteredCall::begin(meter.clone(), Q::METHOD_INDEX, version, deadline);
    meter.count_received(Q::METHOD_INDEX, 1, length.into());
    let backend = backend.clone();
    Some(Box::pin(async move {
        let reply = std::pin::pin!(call.serve(&backend, request));
        let reply = deadline::run_until(deadline, reply).await.flatten();
        match reply.and_then(check_length) {
            Ok((reply, length)) => {
                metered.count_sent(1, length as u64);
                metered.set_code(OK);
                Ok(reply.into_parts(length))
            }
            Err(status) => {
                metered.set_code(status.code() as usize);
                to_error(&status)
            }
        }
    }))
}

/// The first value of each of these headers.
fn find_values<'a, const N: usize>(head: &'a Head, names: [&str; N]) -> [Option<&'a [u8]>; N] {
    let mut values = [None; N];
    for (name, value) in head.fields() {
        if let Some(position) = names.iter().position(|known| known.as_bytes() == name) {
            values[position].get_or_insert(value);
        }
    }
    values
}

/// A reply with its encoded length.
fn check_length<R: Message>(reply: R) -> Result<(R, usize), Status> {
    match reply.encoded_len() {
        length @ ..=MAX_RESPONSE_BYTES => Ok((reply, length)),
        length => Err(Status::resource_exhausted(format!(
            "grpc: trying to send message larger than max ({length} vs. {MAX_RESPONSE_BYTES})"
        ))),
    }
}

fn to_error(status: &Status) -> HotReply {
    let mut headers = HeaderMap::new();
    // This cannot fail: the message is percent-encoded.
    let _ = status.add_header(&mut headers);
    Err(Box::new(headers))
}

/// A message that a hot call returns.
trait Reply: Message + Sized + Send {
    /// The gRPC message, whose content has `length` bytes.
    fn into_parts(self, length: usize) -> [Bytes; 3] {
        into_single_part(&self, length)
    }
}

impl Reply for PutResponse {}
impl Reply for DeleteRangeResponse {}
impl Reply for TxnResponse {}

impl Reply for RangeResponse {
    fn into_parts(self, length: usize) -> [Bytes; 3] {
        if self.kvs.byte_len() < MIN_SHARED_BYTES {
            return into_single_part(&self, length);
        }
        // A message is the concatenation of its fields.
        let before = Self {
            header: self.header,
            ..Self::default()
        };
        let after = Self {
            more: self.more,
            count: self.count,
            ..Self::default()
        };
        let before = encode_after_prefix(&before, before.encoded_len(), length);
        [before, self.kvs.into_bytes(), after.encode_to_vec().into()]
    }
}

fn into_single_part(message: &impl Message, length: usize) -> [Bytes; 3] {
    let encoded = encode_after_prefix(message, length, length);
    [encoded, Bytes::new(), Bytes::new()]
}

/// Encodes `start`, which has `start_length` bytes, as the beginning of a gRPC message of `length` bytes.
fn encode_after_prefix(start: &impl Message, start_length: usize, length: usize) -> Bytes {
    let mut bytes = Vec::with_capacity(PREFIX_BYTES + start_length);
    bytes.put_u8(0);
    bytes.put_u32(length as u32);
    start.encode_raw(&mut bytes);
    bytes.into()
}

#[cfg(test)]
mod tests {
    use proto::{etcdserverpb::ResponseHeader, mvccpb::KeyValue};

    use super::*;

    #[test]
    fn split_range_reply_matches_usual_encoding() {
        for (value_bytes, is_split) in [(10, false), (MIN_SHARED_BYTES, true)] {
            let kv = KeyValue {
                value: vec![7; value_bytes].into(),
                ..KeyValue::default()
            };
            let reply = RangeResponse {
                header: Some(ResponseHeader::default()),
                kvs: [&kv, &kv].into_iter().collect(),
                more: true,
                count: 9,
            };
            let encoded = reply.encode_to_vec();
            let parts = reply.into_parts(encoded.len());
            assert_eq!(!parts[1].is_empty(), is_split);
            let prefix = (encoded.len() as u32).to_be_bytes();
            assert_eq!(parts.concat(), [&[0], &prefix[..], &encoded].concat());
        }
    }
}
