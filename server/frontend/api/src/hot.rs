//! The fast path for Range, Put, DeleteRange and Txn. It turns raw bytes into an encoded reply without axum's router,
//! tonic or a new task. Such a call is "hot". Only complete, uncompressed and well-formed calls qualify.
//! All others go to the router, which also reports their errors.

use std::sync::Arc;

use budget::{Connection, MIN_COUNTED_OPERATIONS};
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
    Caller, CommonName, KvBackend, MAX_RESPONSE_BYTES, Remote, deadline,
    gate::{API_VERSION_KEY, Requirements},
    interceptor::{ClientInfo, weight_if_intercepted},
    kv::{KvCall, KvRequest, KvService},
    layer::is_grpc_type,
    messages::PREFIX_BYTES,
    meter::MeteredCall,
    methods::OK,
};

const SERVICE_PATH: &[u8] = b"/etcdserverpb.KV/";
const CONTENT_TYPE: &str = "content-type";
const ENCODING: &str = "grpc-encoding";
/// From this size on, a range's encoded keys are sent from the read's own buffer instead of being copied.
const MIN_ZERO_COPY_BYTES: usize = budget::MIN_COUNTED_BYTES;

/// Where a call comes from.
#[derive(Clone, Copy, Debug)]
pub struct Origin<'a> {
    /// The client's address; `None` on a unix socket.
    pub remote: Option<Remote>,
    /// The common name in the client's certificate, if certificates authenticate users.
    pub common_name: Option<&'a CommonName>,
    /// The connection in the budget.
    pub connection: Option<&'a Arc<Connection>>,
}

/// The calls that bypass the router. See [`http2::Service`].
pub trait HotCalls: Send + Sync {
    /// Whether a request's method and path qualify for the fast path.
    fn is_hot(&self, head: &Head) -> bool;
    /// Starts a call on the fast path. Returns `None` if the router must handle the call.
    fn call(&self, head: &Head, body: &Bytes, origin: Origin<'_>) -> Option<HotCall>;
}

type StartCall<B> = fn(&B, &Head, &Bytes, Origin<'_>) -> Option<HotCall>;

impl<B: KvBackend> HotCalls for KvService<B> {
    fn is_hot(&self, head: &Head) -> bool {
        find_method::<B>(head).is_some()
    }

    fn call(&self, head: &Head, body: &Bytes, origin: Origin<'_>) -> Option<HotCall> {
        let start_call = find_method(head)?;
        start_call(&self.backend, head, body, origin)
    }
}

/// The function that starts this request's KV method, if the method has a fast path.
fn find_method<B: KvBackend>(head: &Head) -> Option<StartCall<B>> {
    match head.path().strip_prefix(SERVICE_PATH)? {
        _ if head.method() != b"POST" => None,
        b"Range" => Some(start::<B, RangeRequest>),
        b"Put" => Some(start::<B, PutRequest>),
        b"Txn" => Some(start::<B, TxnRequest>),
        b"DeleteRange" => Some(start::<B, DeleteRangeRequest>),
        _ => None,
    }
}

/// Decodes a request of type `Q` and starts serving it. Returns `None` if the router must handle the call.
fn start<B, Q>(backend: &B, head: &Head, body: &Bytes, origin: Origin<'_>) -> Option<HotCall>
where
    B: KvBackend,
    Q: KvRequest<Reply: Reply> + Message + Default,
{
    let header_names = [
        CONTENT_TYPE,
        ENCODING,
        deadline::TIMEOUT_HEADER,
        proto::HAS_LEADER,
        API_VERSION_KEY,
    ];
    let [content_type, encoding, timeout, require_leader, api_version] =
        find_headers(head, header_names);
    if !content_type.is_some_and(is_grpc_type) {
        return None;
    }

    // Only one complete, uncompressed message qualifies.
    let (&[compression_flag, length @ ..], message) = body.split_first_chunk::<PREFIX_BYTES>()?;
    let length = u32::from_be_bytes(length);
    if encoding.is_some() || compression_flag != 0 || length as usize != message.len() {
        return None;
    }
    // The on-behalf-of header is binary metadata, which only the router decodes.
    if backend.interceptor().is_some() && find_headers(head, [proto::ON_BEHALF_OF])[0].is_some() {
        return None;
    }
    // The router counts the memory of many operations.
    if Q::METHOD_INDEX == TxnRequest::METHOD_INDEX
        && state::count_operations(message) >= MIN_COUNTED_OPERATIONS
    {
        return None;
    }
    let request = Q::decode(body.slice(PREFIX_BYTES..)).ok()?;

    let caller = if backend.needs_credentials() {
        Caller::from_metadata(|key| find_headers(head, [key])[0], origin.common_name)
    } else {
        Caller::default()
    };
    let caller = caller.on(origin.connection);
    let deadline = timeout.and_then(deadline::from_timeout_header);
    let client_info = weight_if_intercepted(backend).map(|weight| {
        Box::new(ClientInfo {
            weight,
            caller: caller.clone(),
            remote: origin.remote,
            certificate_name: origin.common_name.cloned(),
            is_rest: false,
            deadline,
            on_behalf_of: None,
        })
    });
    let mut call = KvCall {
        requirements: Requirements::new(require_leader, api_version),
        caller,
        remote: origin.remote,
        client_info,
    };

    let meter = backend.meter();
    let mut metered_call =
        MeteredCall::begin(meter.clone(), Q::METHOD_INDEX, api_version, deadline);
    let message_count = 1;
    meter.count_received(Q::METHOD_INDEX, message_count, length.into());
    let backend = backend.clone();
    Some(Box::pin(async move {
        let reply = std::pin::pin!(call.serve(&backend, request));
        let reply = deadline::run_until(deadline, reply).await.flatten();
        match reply.and_then(check_length) {
            Ok((reply, length)) => {
                metered_call.count_sent(message_count, length as u64);
                metered_call.set_code(OK);
                Ok(reply.into_parts(length))
            }
            Err(status) => {
                metered_call.set_code(status.code() as usize);
                to_error_reply(&status)
            }
        }
    }))
}

/// The first value of each of these headers.
fn find_headers<'a, const N: usize>(head: &'a Head, names: [&str; N]) -> [Option<&'a [u8]>; N] {
    let mut values = [None; N];
    for (name, value) in head.fields() {
        if let Some(position) = names.iter().position(|known| known.as_bytes() == name) {
            values[position].get_or_insert(value);
        }
    }
    values
}

/// Returns the reply with its encoded length, or grpc-go's error if it is too large to send.
fn check_length<R: Message>(reply: R) -> Result<(R, usize), Status> {
    match reply.encoded_len() {
        length @ ..=MAX_RESPONSE_BYTES => Ok((reply, length)),
        length => Err(Status::resource_exhausted(format!(
            "grpc: trying to send message larger than max ({length} vs. {MAX_RESPONSE_BYTES})"
        ))),
    }
}

fn to_error_reply(status: &Status) -> HotReply {
    let mut headers = HeaderMap::new();
    // This cannot fail: the message is percent-encoded.
    let _ = status.add_header(&mut headers);
    Err(Box::new(headers))
}

/// A message that a hot call returns.
trait Reply: Message + Sized + Send {
    /// Encodes the reply, which has `length` bytes, as a gRPC message in three parts that are sent in order.
    fn into_parts(self, length: usize) -> [Bytes; 3] {
        encode_into_first_part(&self, length)
    }
}

impl Reply for PutResponse {}
impl Reply for DeleteRangeResponse {}
impl Reply for TxnResponse {}

impl Reply for RangeResponse {
    fn into_parts(self, length: usize) -> [Bytes; 3] {
        if self.kvs.byte_len() < MIN_ZERO_COPY_BYTES {
            return encode_into_first_part(&self, length);
        }
        // A protobuf message is the concatenation of its fields, so the encoded keys can be sent between the fields
        // before and after them without a copy.
        let before_keys = Self {
            header: self.header,
            ..Self::default()
        };
        let after_keys = Self {
            more: self.more,
            count: self.count,
            ..Self::default()
        };
        let before_keys = encode_with_grpc_prefix(&before_keys, before_keys.encoded_len(), length);
        [
            before_keys,
            self.kvs.into_bytes(),
            after_keys.encode_to_vec().into(),
        ]
    }
}

/// Encodes a whole gRPC message into the first part. Only a large range reply needs the other two, so they stay empty.
fn encode_into_first_part(message: &impl Message, length: usize) -> [Bytes; 3] {
    let encoded = encode_with_grpc_prefix(message, length, length);
    [encoded, Bytes::new(), Bytes::new()]
}

/// Encodes `first_part`, which has `first_part_length` bytes, as the beginning of a gRPC message of `message_length` bytes.
fn encode_with_grpc_prefix(
    first_part: &impl Message,
    first_part_length: usize,
    message_length: usize,
) -> Bytes {
    let mut bytes = Vec::with_capacity(PREFIX_BYTES + first_part_length);
    bytes.put_u8(0); // The message is not compressed.
    bytes.put_u32(message_length as u32);
    first_part.encode_raw(&mut bytes);
    bytes.into()
}

#[cfg(test)]
mod tests {
    use proto::{etcdserverpb::ResponseHeader, mvccpb::KeyValue};

    use super::*;

    #[test]
    fn split_range_reply_matches_usual_encoding() {
        for (value_bytes, is_split) in [(10, false), (MIN_ZERO_COPY_BYTES, true)] {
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
            // A split reply has its keys in the middle part. The parts always add up to an ordinary gRPC message.
            assert_eq!(!parts[1].is_empty(), is_split);
            let length_bytes = (encoded.len() as u32).to_be_bytes();
            assert_eq!(parts.concat(), [&[0], &length_bytes[..], &encoded].concat());
        }
    }
}
