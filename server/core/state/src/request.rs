//! Decodes a request from the log, even with deeply nested transactions. The protobuf library stops at 100 nested
//! messages, and each transaction takes two; etcd commits deeper ones.

use bytes::{Bytes, BytesMut};
use prost::{
    DecodeError, Message,
    encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field},
};
use proto::etcdserverpb::{InternalRaftRequest, RequestOp, TxnRequest, request_op::Request};

/// Maximum depth of nested transactions. etcd's `--max-txn-ops` counts each level as an operation, and is 128 by
/// default.
const MAX_DEPTH: usize = 256;

/// Numbers of fields that lead to transactions.
const REQUEST_TXN: u32 = 6;
const SUCCESS: u32 = 2;
const FAILURE: u32 = 3;
const OP_TXN: u32 = 4;
/// Numbers of fields that lead to the key of a put.
const REQUEST_PUT: u32 = 4;
const OP_PUT: u32 = 2;
const PUT_KEY: u32 = 1;

/// Reads a request.
///
/// # Errors
/// What is wrong with it.
pub fn decode(data: Bytes) -> Result<InternalRaftRequest, DecodeError> {
    match InternalRaftRequest::decode(data.clone()) {
        Ok(request) => Ok(request),
        // Retries after any error: one that is not about the depth occurs again.
        Err(_) => decode_deep_request(data),
    }
}

/// Adds the keys that a request puts, if it passes its comparisons. It is only a hint, so it reads no more than it must,
/// and skips nested transactions and what is malformed.
pub fn add_put_keys<'a>(data: &'a [u8], keys: &mut Vec<&'a [u8]>) {
    let fields_numbered = |wanted, data| {
        fields(data).filter_map(move |(number, field)| (number == wanted).then_some(field))
    };
    let key_of = |put| fields_numbered(PUT_KEY, put).next();
    for (number, request) in fields(data) {
        match number {
            REQUEST_PUT => keys.extend(key_of(request)),
            REQUEST_TXN => {
                let puts =
                    fields_numbered(SUCCESS, request).flat_map(|op| fields_numbered(OP_PUT, op));
                keys.extend(puts.filter_map(key_of));
            }
            _ => {}
        }
    }
}

/// The fields of a message that are bytes or messages, with their numbers, up to the first error.
fn fields(mut data: &[u8]) -> impl Iterator<Item = (u32, &[u8])> {
    std::iter::from_fn(move || {
        while !data.is_empty() {
            let (number, kind) = decode_key(&mut data).ok()?;
            if kind == WireType::LengthDelimited {
                let length = usize::try_from(decode_varint(&mut data).ok()?).ok()?;
                return Some((number, data.split_off(..length)?));
            }
            skip_field(kind, number, &mut data, DecodeContext::default()).ok()?;
        }
        None
    })
}

fn decode_deep_request(data: Bytes) -> Result<InternalRaftRequest, DecodeError> {
    let (rest, parts) = split_fields(data, &[REQUEST_TXN])?;
    let mut request = InternalRaftRequest::decode(rest)?;
    for (_, txn) in parts {
        request.txn = Some(decode_deep_txn(txn, 1)?);
    }
    Ok(request)
}

fn decode_deep_txn(data: Bytes, depth: usize) -> Result<TxnRequest, DecodeError> {
    if depth > MAX_DEPTH {
        // The library decodes a few more levels, or returns an error.
        return TxnRequest::decode(data);
    }
    let (rest, parts) = split_fields(data, &[SUCCESS, FAILURE])?;
    let mut txn = TxnRequest::decode(rest)?;
    for (branch, op) in parts {
        let (rest, nested) = split_fields(op, &[OP_TXN])?;
        let mut op = RequestOp::decode(rest)?;
        for (_, nested) in nested {
            op.request = Some(Request::RequestTxn(decode_deep_txn(nested, depth + 1)?));
        }
        match branch {
            SUCCESS => txn.success.push(op),
            _ => txn.failure.push(op),
        }
    }
    Ok(txn)
}

/// Splits a message into the rest and the fields with these `numbers`, which are messages, in order.
fn split_fields(
    mut data: Bytes,
    numbers: &[u32],
) -> Result<(BytesMut, Vec<(u32, Bytes)>), DecodeError> {
    let mut rest = BytesMut::new();
    let mut parts = Vec::new();
    while !data.is_empty() {
        let mut field = data.clone();
        let (number, kind) = decode_key(&mut data)?;
        skip_field(kind, number, &mut data, DecodeContext::default())?;
        field.truncate(field.len() - data.len());
        if numbers.contains(&number) {
            decode_key(&mut field)?;
            decode_varint(&mut field)?;
            parts.push((number, field));
        } else {
            rest.extend_from_slice(&field);
        }
    }
    Ok((rest, parts))
}

#[cfg(test)]
mod tests {
    use proto::etcdserverpb::{Compare, PutRequest, RequestHeader};

    use super::*;

    fn nested(depth: usize) -> InternalRaftRequest {
        let put = |key: &'static str| RequestOp {
            request: Some(Request::RequestPut(PutRequest {
                key: key.into(),
                ..PutRequest::default()
            })),
        };
        let mut txn = TxnRequest::default();
        for _ in 0..depth {
            let inner = RequestOp {
                request: Some(Request::RequestTxn(txn)),
            };
            txn = TxnRequest {
                compare: vec![Compare::default()],
                success: vec![put("a"), inner, put("b")],
                failure: vec![put("c")],
            };
        }
        InternalRaftRequest {
            header: Some(RequestHeader {
                id: 7,
                ..RequestHeader::default()
            }),
            txn: Some(txn),
            ..InternalRaftRequest::default()
        }
    }

    #[test]
    fn nested_transactions_decode_to_etcds_depth() {
        for depth in [0, 1, 40, 60, 128, MAX_DEPTH] {
            let request = nested(depth);
            let data = Bytes::from(request.encode_to_vec());
            assert_eq!(
                InternalRaftRequest::decode(data.clone()).is_ok(),
                depth < 50
            );
            assert_eq!(decode(data).unwrap(), request, "{depth}");
        }
        assert!(decode(nested(2 * MAX_DEPTH).encode_to_vec().into()).is_err());
    }

    #[test]
    fn put_keys_are_found_without_decoding() {
        let put = InternalRaftRequest {
            id: 9,
            put: Some(PutRequest {
                key: "k".into(),
                value: "v".into(),
                lease: 3,
                ..PutRequest::default()
            }),
            ..InternalRaftRequest::default()
        };
        let put = put.encode_to_vec();
        let txn = nested(2).encode_to_vec();
        let mut keys = Vec::new();
        for data in [&put[..], &txn, &put[..put.len() - 1], &[0xff; 9], &[]] {
            add_put_keys(data, &mut keys);
        }
        assert_eq!(keys, [b"k", b"a", b"b"]);
    }

    #[test]
    fn malformed_request_fails_to_decode() {
        let cut = |data: Vec<u8>| Bytes::from(data[..data.len() - 1].to_vec());
        assert!(decode(cut(nested(60).encode_to_vec())).is_err());
        assert!(decode(Bytes::from_static(&[0xff; 9])).is_err());
    }
}
