//! Namespaces: the prefix is added to keys in requests and removed in responses, by the rules of etcd's `namespace`
//! package.

use bytes::{BufMut, Bytes, BytesMut};
use proto::{
    etcdserverpb::{
        Compare, DeleteRangeRequest, DeleteRangeResponse, PutRequest, PutResponse, RangeRequest,
        RangeResponse, TxnRequest, TxnResponse, request_op::Request, response_op::Response,
    },
    mvccpb::KeyValue,
};

/// A prefix; an empty one changes nothing.
#[derive(Clone, Debug, Default)]
pub(crate) struct Namespace(Bytes);

impl Namespace {
    pub fn new(prefix: &str) -> Self {
        Self(Bytes::copy_from_slice(prefix.as_bytes()))
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Adds the prefix to a key.
    pub fn add_prefix(&self, key: &Bytes) -> Bytes {
        if self.is_empty() {
            return key.clone();
        }
        let mut prefixed = BytesMut::with_capacity(self.0.len() + key.len());
        prefixed.put_slice(&self.0);
        prefixed.put_slice(key);
        prefixed.freeze()
    }

    /// Adds the prefix to a range end. An empty end (a single key) stays empty. A zero byte (no upper bound) becomes
    /// the end of the namespace.
    pub fn add_prefix_to_end(&self, end: &Bytes) -> Bytes {
        match &end[..] {
            _ if self.is_empty() => end.clone(),
            [] => Bytes::new(),
            [0] => self.prefix_end(),
            _ => self.add_prefix(end),
        }
    }

    /// The first key after all keys with the prefix; a zero byte if there is none.
    fn prefix_end(&self) -> Bytes {
        let Some(mut end) = proto::keys::prefix_end(&self.0) else {
            return Bytes::from_static(&[0]);
        };
        // Like etcd's Go client, keep the length of the prefix: trailing 0xff bytes become zeros instead of being cut
        // off.
        end.resize(self.0.len(), 0);
        end.into()
    }

    /// Removes the prefix from a key; `None` if the key is not in the namespace.
    pub fn strip(&self, key: &Bytes) -> Option<Bytes> {
        let is_inside = key.starts_with(&self.0);
        is_inside.then(|| key.slice(self.0.len()..))
    }

    fn strip_kv(&self, kv: &mut KeyValue) {
        if let Some(key) = self.strip(&kv.key) {
            kv.key = key;
        }
    }

    /// Removes the prefix from keys that are known to be in the namespace.
    pub fn strip_all<'a>(&self, kvs: impl IntoIterator<Item = &'a mut KeyValue>) {
        kvs.into_iter().for_each(|kv| self.strip_kv(kv));
    }

    pub fn prefix_range(&self, request: &mut RangeRequest) {
        request.key = self.add_prefix(&request.key);
        request.range_end = self.add_prefix_to_end(&request.range_end);
    }

    pub fn prefix_put(&self, request: &mut PutRequest) {
        request.key = self.add_prefix(&request.key);
    }

    pub fn prefix_delete(&self, request: &mut DeleteRangeRequest) {
        request.key = self.add_prefix(&request.key);
        request.range_end = self.add_prefix_to_end(&request.range_end);
    }

    /// Adds the prefix to all keys of a transaction and its nested ones. The decoder's depth limit bounds the
    /// recursion.
    pub fn prefix_txn(&self, request: &mut TxnRequest) {
        for Compare { key, range_end, .. } in &mut request.compare {
            *key = self.add_prefix(key);
            *range_end = self.add_prefix_to_end(range_end);
        }
        for op in request.success.iter_mut().chain(&mut request.failure) {
            match &mut op.request {
                Some(Request::RequestRange(range)) => self.prefix_range(range),
                Some(Request::RequestPut(put)) => self.prefix_put(put),
                Some(Request::RequestDeleteRange(delete)) => self.prefix_delete(delete),
                Some(Request::RequestTxn(txn)) => self.prefix_txn(txn),
                None => {}
            }
        }
    }

    pub fn strip_range_response(&self, response: &mut RangeResponse) {
        self.strip_all(&mut response.kvs);
    }

    pub fn strip_put_response(&self, response: &mut PutResponse) {
        self.strip_all(&mut response.prev_kv);
    }

    pub fn strip_delete_response(&self, response: &mut DeleteRangeResponse) {
        self.strip_all(&mut response.prev_kvs);
    }

    pub fn strip_txn_response(&self, response: &mut TxnResponse) {
        for op in &mut response.responses {
            match &mut op.response {
                Some(Response::ResponseRange(range)) => self.strip_range_response(range),
                Some(Response::ResponsePut(put)) => self.strip_put_response(put),
                Some(Response::ResponseDeleteRange(delete)) => self.strip_delete_response(delete),
                Some(Response::ResponseTxn(txn)) => self.strip_txn_response(txn),
                None => {}
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use proto::etcdserverpb::{RequestOp, ResponseOp};

    use super::*;

    #[test]
    fn ranges_stay_in_the_namespace() {
        // (namespace prefix, range end of the request, prefixed range end). "\0" means all keys, and '0' follows '/'.
        for (prefix, end, expected) in [
            (&b"p/"[..], &b""[..], &b""[..]),
            (b"p/", b"x", b"p/x"),
            (b"p/", b"\0", b"p0"),
            (b"p\xff", b"\0", b"q\0"),
            (b"\xff\xff", b"\0", b"\0"),
            (b"", b"\0", b"\0"),
        ] {
            let namespace = Namespace(prefix.into());
            assert_eq!(
                namespace.add_prefix_to_end(&end.into()),
                expected,
                "{prefix:?} {end:?}"
            );
        }
    }

    #[test]
    fn nested_txn_is_prefixed_and_stripped() {
        let namespace = Namespace::new("p/");
        let put = PutRequest {
            key: "a".into(),
            ..PutRequest::default()
        };
        let op = |request| RequestOp {
            request: Some(request),
        };
        let inner = TxnRequest {
            success: vec![op(Request::RequestPut(put))],
            ..TxnRequest::default()
        };
        let mut txn = TxnRequest {
            compare: vec![Compare {
                key: "c".into(),
                range_end: "\0".into(),
                ..Compare::default()
            }],
            failure: vec![op(Request::RequestTxn(inner))],
            ..TxnRequest::default()
        };

        // The prefix is added to the comparison and the nested put. The open range ends at "p0", as '0' follows '/'.
        namespace.prefix_txn(&mut txn);
        assert_eq!(txn.compare[0].key, "p/c");
        assert_eq!(txn.compare[0].range_end, "p0");
        let Some(Request::RequestTxn(inner)) = &txn.failure[0].request else {
            panic!("no transaction")
        };
        let Some(Request::RequestPut(put)) = &inner.success[0].request else {
            panic!("no put")
        };
        assert_eq!(put.key, "p/a");

        // The prefix is removed from the previous key of a delete in a transaction's response.
        let kv = KeyValue {
            key: "p/a".into(),
            ..KeyValue::default()
        };
        let deleted = DeleteRangeResponse {
            prev_kvs: vec![kv],
            ..DeleteRangeResponse::default()
        };
        let mut response = TxnResponse {
            responses: vec![ResponseOp {
                response: Some(Response::ResponseDeleteRange(deleted)),
            }],
            ..TxnResponse::default()
        };

        namespace.strip_txn_response(&mut response);
        let Some(Response::ResponseDeleteRange(deleted)) = &response.responses[0].response else {
            panic!("no answer")
        };
        assert_eq!(deleted.prev_kvs[0].key, "a");
    }
}
