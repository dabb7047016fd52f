//! Counts the response to a write from the moment it is applied. The apply thread waits for no client, and can make
//! responses faster than connections take them.

use budget::{Budget, BuiltResponse, Client};
use bytes::Bytes;
use prost::Message;
use proto::{
    etcdserverpb::{TxnResponse, response_op::Response},
    mvccpb::KeyValue,
};
use state::Reply;

/// A key of a response. The generated messages have no other place for a guard.
struct CountedKey {
    key: Bytes,
    _held: BuiltResponse,
}

impl AsRef<[u8]> for CountedKey {
    fn as_ref(&self) -> &[u8] {
        &self.key
    }
}

/// Makes a large reply count for its client until it is encoded. Its connection counts it from then on.
pub(crate) fn count_until_dropped(budget: &Budget, client: Client, reply: &mut Reply) {
    let (bytes, first) = match reply {
        Reply::Put(put) => (put.encoded_len(), put.prev_kv.as_mut()),
        Reply::DeleteRange(delete) => (delete.encoded_len(), delete.prev_kvs.first_mut()),
        Reply::Txn(txn) => (txn.encoded_len(), first_key_value(txn)),
        _ => return,
    };
    if let Some(first) = first
        && let Some(_held) = budget.hold_response(client, bytes)
    {
        let key = std::mem::take(&mut first.key);
        first.key = Bytes::from_owner(CountedKey { key, _held });
    }
}

fn first_key_value(txn: &mut TxnResponse) -> Option<&mut KeyValue> {
    txn.responses
        .iter_mut()
        .find_map(|op| match op.response.as_mut()? {
            Response::ResponseRange(range) => range.kvs.first_mut(),
            Response::ResponsePut(put) => put.prev_kv.as_mut(),
            Response::ResponseDeleteRange(delete) => delete.prev_kvs.first_mut(),
            Response::ResponseTxn(nested) => first_key_value(nested),
        })
}

#[cfg(test)]
mod tests {
    use proto::etcdserverpb::{RangeResponse, ResponseOp};

    use super::*;

    #[test]
    fn unsent_reply_leaves_less_for_the_next_one() {
        const MIB: usize = 1 << 20;
        let (budget, client) = (Budget::new(64 << 20), Client::SERVER);
        let kv = KeyValue {
            key: "k".into(),
            value: vec![0; MIB].into(),
            ..KeyValue::default()
        };
        let response = Some(Response::ResponseRange(RangeResponse {
            kvs: vec![kv; 40],
            ..RangeResponse::default()
        }));
        let original = Reply::Txn(TxnResponse {
            responses: vec![ResponseOp { response }],
            ..TxnResponse::default()
        });

        let mut reply = original.clone();
        count_until_dropped(&budget, client, &mut reply);
        assert_eq!(reply, original);
        assert_eq!(budget.max_write_response_bytes() / MIB, 15);
        drop(reply);
        assert_eq!(budget.max_write_response_bytes() / MIB, 40);
    }
}
