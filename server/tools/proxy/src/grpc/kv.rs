//! The KV service. Serializable reads are served from the cache where possible, and keys get the namespace prefix.

use std::sync::{Arc, atomic::Ordering};

use axum::response::Response;
use bytes::Bytes;
use prost::Message;
use proto::etcdserverpb::{
    DeleteRangeRequest, DeleteRangeResponse, PutRequest, PutResponse, RangeRequest, RangeResponse,
    RequestOp, ResponseHeader, TxnRequest, TxnResponse, request_op::Request,
    response_op::Response as OpResponse,
};
use tonic::Status;

use super::{
    Proxy,
    cache::{Cache, CacheKey, KeyRange, MAX_CACHEABLE_BYTES},
    call::{self, Call, caller_identity},
};

/// etcd's error for an empty key. With a namespace the proxy must check for that: members would accept the bare prefix.
const EMPTY_KEY: &str = "etcdserver: key is not provided";

/// The error when no member has the revision that clients have seen. The text is that of etcd's client.
const ALL_MEMBERS_BEHIND: &str = "etcdclient: no cluster members have a revision higher than the previously \
                      received revision";
pub(super) const UNEXPECTED_RESPONSE: &str = "the answer is to something else";
const RANGE_STREAM_UNSUPPORTED: &str = "RangeStream is not supported by the gRPC proxy";
/// Maximum number of attempts to find a member that has the revision that clients have seen.
const MAX_ATTEMPTS: usize = 10;

/// When a write call ends, with any outcome, this guard invalidates the cached responses for its keys. The response may
/// still be streaming then, but a member starts its response only after it has written.
struct InvalidateOnDrop<'a> {
    cache: &'a Cache,
    keys: Vec<KeyRange>,
}

impl Drop for InvalidateOnDrop<'_> {
    fn drop(&mut self) {
        self.keys
            .drain(..)
            .for_each(|keys| self.cache.invalidate(keys));
    }
}

impl Proxy {
    /// Serves a read: from the keys that this proxy owns, from the cache, or from a member.
    pub(super) async fn range(&self, call: Call) -> Result<Response, Status> {
        let mut request: RangeRequest = call.decode()?;
        self.check_key(&request.key)?;
        if let Some(response) = self.read_with_leasing(&call, &request).await? {
            return Ok(call::reply_encoded(response));
        }
        let response_key = cache_key(&call, &request);
        // Monotonic reads bypass the cache, because a cached response may be older than what clients have seen since.
        let may_use_cache = request.serializable && !self.monotonic_reads;
        if may_use_cache && let Some(response) = self.cache.get(&response_key) {
            return Ok(call::reply_encoded(response));
        }

        let keys = KeyRange::new(request.key.clone(), request.range_end.clone());
        let read_start = self.cache.begin_read();
        if self.is_passthrough() {
            let response = self.members.send_call(&call).await?;
            let cache = Arc::clone(&self.cache);
            let add_to_cache = move |response| cache.add(response_key, keys, response, read_start);
            return Ok(self.stream_through(response, Some(Box::new(add_to_cache))));
        }

        self.namespace.prefix_range(&mut request);
        let mut response = self.read_ordered(&call.with_request(&request)).await?;
        self.namespace.strip_range_response(&mut response);
        let response = call::encode_framed(&response);
        if response.len() <= MAX_CACHEABLE_BYTES {
            self.cache
                .add(response_key, keys, response.clone(), read_start);
        }
        Ok(call::reply_encoded(response))
    }

    /// Reads from a member. For monotonic reads, tries members in turn until one has the revision that clients have
    /// seen.
    async fn read_ordered(&self, call: &Call) -> Result<RangeResponse, Status> {
        for _ in 0..MAX_ATTEMPTS {
            let seen_revision = self.seen_revision.load(Ordering::Relaxed);
            let response: RangeResponse = self.call_unary(call).await?;
            if !self.monotonic_reads
                || self.record_revision(response.header.as_ref()) >= seen_revision
            {
                return Ok(response);
            }
        }
        Err(Status::unavailable(ALL_MEMBERS_BEHIND))
    }

    /// Forwards a range stream. With a namespace, the keys in each chunk would have to be rewritten, so the call is
    /// rejected. etcd's proxy always rejects it.
    pub(super) async fn range_stream(&self, call: Call) -> Result<Response, Status> {
        if self.namespace.is_empty() {
            self.forward(&call).await
        } else {
            Err(Status::unimplemented(RANGE_STREAM_UNSUPPORTED))
        }
    }

    pub(super) async fn put(&self, call: Call) -> Result<Response, Status> {
        let mut request: PutRequest = call.decode()?;
        self.check_key(&request.key)?;
        let _invalidate_on_drop =
            self.invalidate_on_drop(vec![KeyRange::single(request.key.clone())]);
        if let Some(leasing) = &self.leasing {
            let put = Request::RequestPut(request);
            return match self.write_with_leasing(leasing, &call, put).await? {
                (header, Some(OpResponse::ResponsePut(put))) => {
                    Ok(call::reply(&PutResponse { header, ..put }))
                }
                _ => Err(Status::internal(UNEXPECTED_RESPONSE)),
            };
        }
        if self.is_passthrough() {
            return self.forward(&call).await;
        }

        self.namespace.prefix_put(&mut request);
        let mut response: PutResponse = self.call_unary(&call.with_request(&request)).await?;
        self.record_revision(response.header.as_ref());
        self.namespace.strip_put_response(&mut response);
        Ok(call::reply(&response))
    }

    pub(super) async fn delete_range(&self, call: Call) -> Result<Response, Status> {
        let mut request: DeleteRangeRequest = call.decode()?;
        self.check_key(&request.key)?;
        let keys = KeyRange::new(request.key.clone(), request.range_end.clone());
        let _invalidate_on_drop = self.invalidate_on_drop(vec![keys]);
        if let Some(leasing) = &self.leasing {
            let delete = Request::RequestDeleteRange(request);
            return match self.write_with_leasing(leasing, &call, delete).await? {
                (header, Some(OpResponse::ResponseDeleteRange(deleted))) => {
                    Ok(call::reply(&DeleteRangeResponse { header, ..deleted }))
                }
                _ => Err(Status::internal(UNEXPECTED_RESPONSE)),
            };
        }
        if self.is_passthrough() {
            return self.forward(&call).await;
        }

        self.namespace.prefix_delete(&mut request);
        let mut response: DeleteRangeResponse =
            self.call_unary(&call.with_request(&request)).await?;
        self.record_revision(response.header.as_ref());
        self.namespace.strip_delete_response(&mut response);
        Ok(call::reply(&response))
    }

    pub(super) async fn txn(&self, call: Call) -> Result<Response, Status> {
        let request = call.decode::<TxnRequest>();
        let mut keys = Vec::new();
        match &request {
            Ok(request) => collect_written_keys(request, &mut keys),
            // The transaction may be nested too deeply for this decoder, but not for members. Assume it writes all
            // keys.
            Err(_) => keys.push(KeyRange::all()),
        }
        let has_writes = !keys.is_empty();
        let _invalidate_on_drop = self.invalidate_on_drop(keys);
        if has_writes && let Some(leasing) = &self.leasing {
            let response = self.txn_with_leasing(leasing, &call, request?).await?;
            return Ok(call::reply(&response));
        }
        if self.is_passthrough() {
            return self.forward(&call).await;
        }

        let mut request = request?;
        self.namespace.prefix_txn(&mut request);
        let mut response: TxnResponse = self.call_unary(&call.with_request(&request)).await?;
        self.record_revision(response.header.as_ref());
        self.namespace.strip_txn_response(&mut response);
        Ok(call::reply(&response))
    }

    pub(super) async fn compact(&self, call: Call) -> Result<Response, Status> {
        // Invalidate everything: cached reads of old revisions of any key must now fail as compacted.
        let _invalidate_on_drop = self.invalidate_on_drop(vec![KeyRange::all()]);
        self.forward(&call).await
    }

    /// Whether responses can be forwarded without decoding.
    fn is_passthrough(&self) -> bool {
        self.namespace.is_empty() && !self.monotonic_reads
    }

    /// Records the revision that clients have seen, and returns it.
    pub(super) fn record_revision(&self, header: Option<&ResponseHeader>) -> i64 {
        let revision = header.map_or(0, |header| header.revision);
        self.seen_revision.fetch_max(revision, Ordering::Relaxed);
        revision
    }

    /// Returns a guard that invalidates the cached responses for `keys` when it is dropped.
    fn invalidate_on_drop(&self, keys: Vec<KeyRange>) -> InvalidateOnDrop<'_> {
        InvalidateOnDrop {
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
        caller: caller_identity(call.headers()),
        request: request.encode_to_vec().into(),
    }
}

/// Collects the keys that either branch of a transaction may write.
pub(super) fn collect_written_keys(request: &TxnRequest, keys: &mut Vec<KeyRange>) {
    for RequestOp { request } in request.success.iter().chain(&request.failure) {
        match request {
            Some(Request::RequestPut(op)) => keys.push(KeyRange::single(op.key.clone())),
            Some(Request::RequestDeleteRange(op)) => {
                keys.push(KeyRange::new(op.key.clone(), op.range_end.clone()));
            }
            Some(Request::RequestTxn(op)) => collect_written_keys(op, keys),
            Some(Request::RequestRange(_)) | None => {}
        }
    }
}
