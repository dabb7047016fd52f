//! The KV service. Serializable reads are served from the cache where possible, and keys get the namespace prefix.

use std::sync::{Arc, atomic::Ordering};

use axum::response::Response;
use bytes::Bytes;
use prost::Message;
use proto::etcdserverpb::{
    DeleteRangeRequest, DeleteRangeResponse, PutRequest, PutResponse, RangeRequest, RangeResponse,
    RequestOp, ResponseHeader, TxnRequest, TxnResponse, request_op::Request,
    response_op::Response as Answer,
};
use tonic::Status;

use super::{
    Proxy,
    cache::{Cache, CacheKey, Keys, MAX_ANSWER},
    call::{self, Call, caller_key},
};

/// etcd's error text. The proxy checks this itself, because with a namespace the prefix alone would be a valid key.
const EMPTY_KEY: &str = "etcdserver: key is not provided";

/// The error text of etcd's client, which also tries members in turn.
const BEHIND: &str = "etcdclient: no cluster members have a revision higher than the previously \
                      received revision";
pub(super) const ANOTHER: &str = "the answer is to something else";
const NO_STREAM: &str = "RangeStream is not supported by the gRPC proxy";
/// Maximum number of attempts to find a member that has the revision that clients have seen.
const MAX_ATTEMPTS: usize = 10;

/// The keys that a call writes. They are invalidated when the call ends, whatever its outcome. A member starts its
/// response only after it has written.
struct Writes<'a> {
    cache: &'a Cache,
    keys: Vec<Keys>,
}

impl Drop for Writes<'_> {
    fn drop(&mut self) {
        self.keys
            .drain(..)
            .for_each(|keys| self.cache.invalidate(keys));
    }
}

impl Proxy {
    pub(super) async fn range(&self, call: Call) -> Result<Response, Status> {
        let mut request: RangeRequest = call.decode()?;
        self.check_key(&request.key)?;
        if let Some(answer) = self.read_owned(&call, &request).await? {
            return Ok(call::reply_encoded(answer));
        }
        let question = cache_key(&call, &request);
        // With ordering, a cached response may be older than what clients have seen since.
        let may_be_old = request.serializable && !self.ordering;
        if may_be_old && let Some(answer) = self.cache.get(&question) {
            return Ok(call::reply_encoded(answer));
        }
        let keys = Keys(request.key.clone(), request.range_end.clone());
        let began = self.cache.begin();
        if self.is_plain() {
            let response = self.members.send_call(&call).await?;
            let cache = Arc::clone(&self.cache);
            let keep = move |answer| cache.add(question, keys, answer, began);
            return Ok(self.pass(response, Some(Box::new(keep))));
        }
        self.namespace.range(&mut request);
        let mut answer = self.read(&call.with_request(&request)).await?;
        self.namespace.strip_range_response(&mut answer);
        let answer = call::encode_with_prefix(&answer);
        if answer.len() <= MAX_ANSWER {
            self.cache.add(question, keys, answer.clone(), began);
        }
        Ok(call::reply_encoded(answer))
    }

    /// Reads from a member. With ordering, tries members in turn until one has the revision that clients have seen.
    async fn read(&self, call: &Call) -> Result<RangeResponse, Status> {
        for _ in 0..MAX_ATTEMPTS {
            let seen = self.seen.load(Ordering::Relaxed);
            let answer: RangeResponse = self.answer(call).await?;
            if !self.ordering || self.record_revision(answer.header.as_ref()) >= seen {
                return Ok(answer);
            }
        }
        Err(Status::unavailable(BEHIND))
    }

    /// Forwards a range stream. With a namespace its pieces would have to be rewritten, so it is rejected. etcd's proxy
    /// always rejects it.
    pub(super) async fn range_stream(&self, call: Call) -> Result<Response, Status> {
        if self.namespace.is_empty() {
            self.forward(&call).await
        } else {
            Err(Status::unimplemented(NO_STREAM))
        }
    }

    pub(super) async fn put(&self, call: Call) -> Result<Response, Status> {
        let mut request: PutRequest = call.decode()?;
        self.check_key(&request.key)?;
        let _writes = self.track_writes(vec![Keys(request.key.clone(), Bytes::new())]);
        if let Some(leasing) = &self.leasing {
            let put = Request::RequestPut(request);
            return match self.write_one(leasing, &call, put).await? {
                (header, Some(Answer::ResponsePut(put))) => {
                    Ok(call::reply(&PutResponse { header, ..put }))
                }
                _ => Err(Status::internal(ANOTHER)),
            };
        }
        if self.is_plain() {
            return self.forward(&call).await;
        }
        self.namespace.put(&mut request);
        let mut answer: PutResponse = self.answer(&call.with_request(&request)).await?;
        self.record_revision(answer.header.as_ref());
        self.namespace.was_put(&mut answer);
        Ok(call::reply(&answer))
    }

    pub(super) async fn delete_range(&self, call: Call) -> Result<Response, Status> {
        let mut request: DeleteRangeRequest = call.decode()?;
        self.check_key(&request.key)?;
        let keys = Keys(request.key.clone(), request.range_end.clone());
        let _writes = self.track_writes(vec![keys]);
        if let Some(leasing) = &self.leasing {
            let delete = Request::RequestDeleteRange(request);
            return match self.write_one(leasing, &call, delete).await? {
                (header, Some(Answer::ResponseDeleteRange(deleted))) => {
                    Ok(call::reply(&DeleteRangeResponse { header, ..deleted }))
                }
                _ => Err(Status::internal(ANOTHER)),
            };
        }
        if self.is_plain() {
            return self.forward(&call).await;
        }
        self.namespace.delete(&mut request);
        let mut answer: DeleteRangeResponse = self.answer(&call.with_request(&request)).await?;
        self.record_revision(answer.header.as_ref());
        self.namespace.strip_delete_response(&mut answer);
        Ok(call::reply(&answer))
    }

    pub(super) async fn txn(&self, call: Call) -> Result<Response, Status> {
        let request = call.decode::<TxnRequest>();
        let mut keys = Vec::new();
        match &request {
            Ok(request) => collect_written_keys(request, &mut keys),
            // It may be nested too deeply for this decoder, but not for members.
            Err(_) => keys.push(Keys::all()),
        }
        let writes = !keys.is_empty();
        let _writes = self.track_writes(keys);
        if writes && let Some(leasing) = &self.leasing {
            let done = self.write_owned(leasing, &call, request?).await?;
            return Ok(call::reply(&done));
        }
        if self.is_plain() {
            return self.forward(&call).await;
        }
        let mut request = request?;
        self.namespace.txn(&mut request);
        let mut answer: TxnResponse = self.answer(&call.with_request(&request)).await?;
        self.record_revision(answer.header.as_ref());
        self.namespace.txn_done(&mut answer);
        Ok(call::reply(&answer))
    }

    pub(super) async fn compact(&self, call: Call) -> Result<Response, Status> {
        // Old revisions of any key may be cached.
        let _writes = self.track_writes(vec![Keys::all()]);
        self.forward(&call).await
    }

    /// Whether responses can be forwarded without decoding.
    fn is_plain(&self) -> bool {
        self.namespace.is_empty() && !self.ordering
    }

    /// Records the revision that clients have seen, and returns it.
    pub(super) fn record_revision(&self, header: Option<&ResponseHeader>) -> i64 {
        let revision = header.map_or(0, |header| header.revision);
        self.seen.fetch_max(revision, Ordering::Relaxed);
        revision
    }

    fn track_writes(&self, keys: Vec<Keys>) -> Writes<'_> {
        Writes {
            cache: &self.cache,
            keys,
        }
    }

    fn check_key(&self, key: &Bytes) -> Result<(), Status> {
        if key.is_empty() && !self.namespace.is_empty() {
            Err(Status::invalid_argument(EMPTY_KEY))
        } else {
            Ok(())
        }
    }
}

/// The cache key of a read. As in etcd, the response to a linearizable read also serves a serializable one.
pub(super) fn cache_key(call: &Call, request: &RangeRequest) -> CacheKey {
    let request = RangeRequest {
        serializable: true,
        ..request.clone()
    };
    CacheKey {
        caller: caller_key(call.headers()),
        request: request.encode_to_vec().into(),
    }
}

/// Collects the keys that either branch of a transaction may write.
pub(super) fn collect_written_keys(request: &TxnRequest, keys: &mut Vec<Keys>) {
    for RequestOp { request } in request.success.iter().chain(&request.failure) {
        match request {
            Some(Request::RequestPut(r)) => keys.push(Keys(r.key.clone(), Bytes::new())),
            Some(Request::RequestDeleteRange(r)) => {
                keys.push(Keys(r.key.clone(), r.range_end.clone()));
            }
            Some(Request::RequestTxn(r)) => collect_written_keys(r, keys),
            Some(Request::RequestRange(_)) | None => {}
        }
    }
}
