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

/// Protobuf field numbers on the way to a transaction, in `InternalRaftRequest`, `TxnRequest` and `RequestOp`.
const REQUEST_TXN_FIELD: u32 = 6;
const COMPARE_FIELD: u32 = 1;
const SUCCESS_FIELD: u32 = 2;
const FAILURE_FIELD: u32 = 3;
const OP_TXN_FIELD: u32 = 4;
/// Protobuf field numbers on the way to the key of a put, in `InternalRaftRequest`, `RequestOp` and `PutRequest`.
const REQUEST_PUT_FIELD: u32 = 4;
const OP_PUT_FIELD: u32 = 2;
const PUT_KEY_FIELD: u32 = 1;

/// Decodes the data of a normal log entry.
///
/// # Errors
/// The data is not a valid request.
pub fn decode(data: Bytes) -> Result<InternalRaftRequest, DecodeError> {
    match InternalRaftRequest::decode(data.clone()) {
        Ok(request) => Ok(request),
        // The slow path is tried after any error. If the depth was not the cause, it fails too.
        Err(_) => decode_deep_request(data),
    }
}

/// Appends the keys that a request puts, assuming that a transaction takes its `success` branch. They are only a hint
/// for prefetching, so this does not decode the request, and skips nested transactions and malformed data.
pub fn add_put_keys<'a>(data: &'a [u8], keys: &mut Vec<&'a [u8]>) {
    let fields_numbered = |wanted, data| {
        length_delimited_fields(data)
            .filter_map(move |(number, field)| (number == wanted).then_some(field))
    };
    let key_of = |put| fields_numbered(PUT_KEY_FIELD, put).next();
    for (number, request) in length_delimited_fields(data) {
        match number {
            REQUEST_PUT_FIELD => keys.extend(key_of(request)),
            REQUEST_TXN_FIELD => {
                let puts = fields_numbered(SUCCESS_FIELD, request)
                    .flat_map(|op| fields_numbered(OP_PUT_FIELD, op));
                keys.extend(puts.filter_map(key_of));
            }
            _ => {}
        }
    }
}

/// The comparisons and operations of an encoded transaction and of all nested ones, without decoding it. What is
/// malformed or nested too deep is not counted, because it is not decoded either.
pub fn count_operations(txn: &[u8]) -> usize {
    fn count(txn: &[u8], depth: usize) -> usize {
        let count_nested = |op| {
            let fields = length_delimited_fields(op).filter(|(number, _)| *number == OP_TXN_FIELD);
            fields.map(|(_, txn)| count(txn, depth + 1)).sum::<usize>()
        };
        let count_field = |(number, field)| match number {
            SUCCESS_FIELD | FAILURE_FIELD if depth < MAX_DEPTH => 1 + count_nested(field),
            _ => usize::from(number == COMPARE_FIELD),
        };
        length_delimited_fields(txn).map(count_field).sum()
    }
    count(txn, 0)
}

/// The fields of a protobuf message that hold bytes or messages, as (field number, content), up to the first error.
fn length_delimited_fields(mut data: &[u8]) -> impl Iterator<Item = (u32, &[u8])> {
    std::iter::from_fn(move || {
        while !data.is_empty() {
            let (number, wire_type) = decode_key(&mut data).ok()?;
            if wire_type == WireType::LengthDelimited {
                let length = usize::try_from(decode_varint(&mut data).ok()?).ok()?;
                return Some((number, data.split_off(..length)?));
            }
            skip_field(wire_type, number, &mut data, DecodeContext::default()).ok()?;
        }
        None
    })
}

/// Decodes a request one transaction at a time, so that the library never sees the whole depth.
fn decode_deep_request(data: Bytes) -> Result<InternalRaftRequest, DecodeError> {
    let (other_fields, txn_fields) = split_fields(data, &[REQUEST_TXN_FIELD])?;
    let mut request = InternalRaftRequest::decode(other_fields)?;
    // If the field occurs more than once, the last one wins.
    for (_, txn) in txn_fields {
        request.txn = Some(decode_deep_txn(txn, 1)?);
    }
    Ok(request)
}

fn decode_deep_txn(data: Bytes, depth: usize) -> Result<TxnRequest, DecodeError> {
    if depth > MAX_DEPTH {
        // End this recursion, and leave the rest to the library. It fails if its own limit is exceeded too.
        return TxnRequest::decode(data);
    }
    let (other_fields, op_fields) = split_fields(data, &[SUCCESS_FIELD, FAILURE_FIELD])?;
    let mut txn = TxnRequest::decode(other_fields)?;
    for (branch, op) in op_fields {
        let (other_fields, nested_txns) = split_fields(op, &[OP_TXN_FIELD])?;
        let mut op = RequestOp::decode(other_fields)?;
        for (_, nested_txn) in nested_txns {
            op.request = Some(Request::RequestTxn(decode_deep_txn(nested_txn, depth + 1)?));
        }
        match branch {
            SUCCESS_FIELD => txn.success.push(op),
            _ => txn.failure.push(op),
        }
    }
    Ok(txn)
}

/// Extracts the fields with these `numbers`, which must be messages, from an encoded message. Returns the encoding of
/// all other fields, and the extracted ones in order as (field number, content).
fn split_fields(
    mut data: Bytes,
    numbers: &[u32],
) -> Result<(BytesMut, Vec<(u32, Bytes)>), DecodeError> {
    let mut other_fields = BytesMut::new();
    let mut extracted = Vec::new();
    while !data.is_empty() {
        let mut field = data.clone();
        let (number, wire_type) = decode_key(&mut data)?;
        skip_field(wire_type, number, &mut data, DecodeContext::default())?;
        field.truncate(field.len() - data.len());
        if numbers.contains(&number) {
            // Skip the field's key and length, which leaves its content.
            decode_key(&mut field)?;
            decode_varint(&mut field)?;
            extracted.push((number, field));
        } else {
            other_fields.extend_from_slice(&field);
        }
    }
    Ok((other_fields, extracted))
}

#[cfg(test)]
mod tests {
    use proto::etcdserverpb::{Compare, PutRequest, RequestHeader};

    use super::*;

    /// `depth` nested transactions. Each puts "a" and "b" on success and "c" on failure.
    fn nested_request(depth: usize) -> InternalRaftRequest {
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
            let request = nested_request(depth);
            let data = Bytes::from(request.encode_to_vec());
            // The library alone stops at 100 nested messages, which is 50 transactions.
            assert_eq!(
                InternalRaftRequest::decode(data.clone()).is_ok(),
                depth < 50
            );
            assert_eq!(decode(data).unwrap(), request, "{depth}");
        }
        assert!(decode(nested_request(2 * MAX_DEPTH).encode_to_vec().into()).is_err());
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
        let txn = nested_request(2).encode_to_vec();
        let mut keys = Vec::new();
        // Truncated, invalid and empty inputs add no keys. The transaction adds "a" and "b"; its nested one is skipped.
        let truncated_put = &put[..put.len() - 1];
        for data in [&put[..], &txn, truncated_put, &[0xff; 9], &[]] {
            add_put_keys(data, &mut keys);
        }
        assert_eq!(keys, [b"k", b"a", b"b"]);
    }

    #[test]
    fn operations_are_counted_without_decoding() {
        let count = |depth| count_operations(&nested_request(depth).txn.unwrap().encode_to_vec());
        // Each level has a comparison, three puts and the next level.
        assert_eq!([0, 1, 40].map(count), [0, 5, 200]);
        assert_eq!(count(2 * MAX_DEPTH), 5 * MAX_DEPTH + 1);
        assert_eq!(count_operations(&[0xff; 9]), 0);
    }

    #[test]
    fn malformed_request_fails_to_decode() {
        let drop_last_byte = |data: Vec<u8>| Bytes::from(data[..data.len() - 1].to_vec());
        // 60 levels are too deep for the library alone.
        assert!(decode(drop_last_byte(nested_request(60).encode_to_vec())).is_err());
        assert!(decode(Bytes::from_static(&[0xff; 9])).is_err());
    }
}
