//! The queue behind locks and elections. Each caller has its own key under a prefix, attached to its lease. The key
//! with the lowest create revision is first in the queue.
//!
//! The keys and the order of writes are those of etcd's Go package `concurrency`, so its clients share the same queue.
//! All requests go through the backend with the caller's permissions.

use bytes::Bytes;
use prost::Message;
use proto::{
    etcdserverpb::{
        Compare, DeleteRangeRequest, LeaseGrantRequest, PutRequest, RangeRequest, RangeResponse,
        RequestOp, ResponseHeader, TxnRequest, TxnResponse, WatchCreateRequest, WatchResponse,
        compare::{CompareResult, CompareTarget, TargetUnion},
        range_request::{SortOrder, SortTarget},
        request_op, response_op,
    },
    mvccpb::{KeyValue, event::EventType},
};
use state::Error;
use tonic::{Request, Status};

use crate::{
    Caller, Keys, Leases,
    backend::{PERMISSION_DENIED, WatchHandle},
    checks,
    interceptor::Source,
    status,
};

/// The TTL in seconds of the lease that the server grants to a caller without one. It is never renewed.
const LEASE_TTL: i64 = 60;

/// A backend with the permissions of one caller.
#[derive(Clone)]
pub(crate) struct Client<B> {
    backend: B,
    caller: Caller,
    /// Set if calls are intercepted.
    source: Option<Box<Source>>,
}

/// Converts an error to the code `Unknown`. etcd's server calls itself through its own client, which drops error codes.
pub(crate) fn unknown_status(error: Error) -> Status {
    Status::unknown(error.text())
}

/// A comparison that holds if the key was created at `revision`; 0 means that the key does not exist.
fn created_at(key: &Bytes, revision: i64) -> Compare {
    Compare {
        result: CompareResult::Equal as i32,
        target: CompareTarget::Create as i32,
        key: key.clone(),
        target_union: Some(TargetUnion::CreateRevision(revision)),
        ..Compare::default()
    }
}

pub(crate) fn put_op(key: &Bytes, value: &Bytes, lease: i64) -> RequestOp {
    RequestOp {
        request: Some(request_op::Request::RequestPut(PutRequest {
            key: key.clone(),
            value: value.clone(),
            lease,
            ..PutRequest::default()
        })),
    }
}

pub(crate) fn get_op(request: RangeRequest) -> RequestOp {
    RequestOp {
        request: Some(request_op::Request::RequestRange(request)),
    }
}

fn delete_op(key: &Bytes) -> RequestOp {
    RequestOp {
        request: Some(request_op::Request::RequestDeleteRange(
            DeleteRangeRequest {
                key: key.clone(),
                ..DeleteRangeRequest::default()
            },
        )),
    }
}

pub(crate) fn get(key: &Bytes) -> RangeRequest {
    RangeRequest {
        key: key.clone(),
        ..RangeRequest::default()
    }
}

/// Reads the first key in the queue.
pub(crate) fn first_in_queue(prefix: &Bytes) -> RangeRequest {
    RangeRequest {
        range_end: proto::keys::range_end(prefix).into(),
        limit: 1,
        sort_order: SortOrder::Ascend as i32,
        sort_target: SortTarget::Create as i32,
        ..get(prefix)
    }
}

/// Reads the last key in the queue that was created at or before `revision`.
fn last_in_queue_until(prefix: &Bytes, revision: i64) -> RangeRequest {
    RangeRequest {
        sort_order: SortOrder::Descend as i32,
        max_create_revision: revision,
        ..first_in_queue(prefix)
    }
}

/// The key prefix of a name's queue.
pub(crate) fn queue_prefix(name: &[u8]) -> Bytes {
    [name, b"/"].concat().into()
}

/// The queue key for a lease. The lease ID is formatted as in Go.
pub(crate) fn queue_key(prefix: &[u8], lease: i64) -> Bytes {
    let sign = if lease < 0 { "-" } else { "" };
    let lease = format!("{sign}{:x}", lease.unsigned_abs());
    [prefix, lease.as_bytes()].concat().into()
}

/// The keys that one range of a transaction returned; empty if there is no such range.
pub(crate) fn range_kvs(response: &TxnResponse, index: usize) -> &[KeyValue] {
    match response.responses.get(index).map(|op| &op.response) {
        Some(Some(response_op::Response::ResponseRange(range))) => &range.kvs,
        _ => &[],
    }
}

/// The revision in a response header.
pub(crate) fn header_revision(header: Option<&ResponseHeader>) -> i64 {
    header.map_or(0, |header| header.revision)
}

impl<B: Keys + Leases> Client<B> {
    pub fn from_request<T>(backend: &B, request: &Request<T>) -> Self {
        Self {
            backend: backend.clone(),
            // The call may wait for a long time.
            caller: Caller::for_stream(request),
            source: Source::from_request(backend, request),
        }
    }

    /// The caller's lease, or a new one. Only the limit of leases fails with `ResourceExhausted`.
    pub async fn lease(&self, requested: i64) -> Result<i64, Status> {
        if requested != 0 {
            return Ok(requested);
        }
        let request = LeaseGrantRequest {
            ttl: LEASE_TTL,
            id: 0,
        };
        let grant = async {
            let granted = self.backend.lease_grant(&self.caller, request).await;
            Ok(granted.map_err(unknown_status)?.id)
        };
        match &self.source {
            Some(source) => source.count_grant(&self.backend, grant).await,
            None => grant.await,
        }
    }

    /// Reads what is committed.
    pub async fn range(&self, r: RangeRequest) -> Result<RangeResponse, Error> {
        checks::range(&r)?;
        let mut response = self.backend.range(&self.caller, r).await?;
        status::fill_header(&self.backend, &mut response.header);
        // Decoding cannot fail: this process encoded the message.
        RangeResponse::decode(&response.encode_to_vec()[..]).map_err(|_| Error::Stopped)
    }

    /// Runs `then` if the key was created at the given revision, and `otherwise` if not.
    pub async fn txn(
        &self,
        key: &Bytes,
        create_revision: i64,
        then: Vec<RequestOp>,
        otherwise: Vec<RequestOp>,
    ) -> Result<TxnResponse, Error> {
        let request = TxnRequest {
            compare: vec![created_at(key, create_revision)],
            success: then,
            failure: otherwise,
        };
        checks::txn(&request, self.backend.limits().max_txn_ops)?;
        let mut response = self.backend.txn(&self.caller, request).await?;
        status::fill_header(&self.backend, &mut response.header);
        Ok(response)
    }

    /// Leaves a queue: deletes the key if its create revision is still `create_revision`.
    pub async fn leave_queue(
        &self,
        key: &Bytes,
        create_revision: i64,
    ) -> Result<TxnResponse, Error> {
        let then = vec![delete_op(key)];
        self.txn(key, create_revision, then, Vec::new()).await
    }

    /// Watches a key or a range, starting at a revision.
    pub async fn watch(
        &self,
        key: &Bytes,
        range_end: Bytes,
        revision: i64,
    ) -> Result<EventStream<B>, Error> {
        let permit = self
            .backend
            .permit_watch(&self.caller, key, &range_end)
            .await?;
        let mut watch = self.backend.watch();
        let request = WatchCreateRequest {
            key: key.clone(),
            range_end,
            start_revision: revision,
            ..WatchCreateRequest::default()
        };
        watch.create(request, permit);
        Ok(EventStream {
            backend: self.backend.clone(),
            watch,
        })
    }

    /// Watches all keys that begin with a prefix.
    pub async fn watch_prefix(
        &self,
        prefix: &Bytes,
        revision: i64,
    ) -> Result<EventStream<B>, Error> {
        self.watch(prefix, proto::keys::range_end(prefix).into(), revision)
            .await
    }

    /// Waits until all keys of the queue that were created at or before `revision` are deleted.
    async fn wait_turn(&self, prefix: &Bytes, revision: i64) -> Result<(), Error> {
        loop {
            let predecessors = self.range(last_in_queue_until(prefix, revision)).await?;
            let Some(last) = predecessors.kvs.first() else {
                return Ok(());
            };
            let start_revision = header_revision(predecessors.header.as_ref());
            let mut events = self.watch(&last.key, Bytes::new(), start_revision).await?;
            while !events.next().await?.iter().any(is_delete) {}
        }
    }
}

fn is_delete(event: &Event) -> bool {
    event.kind == EventType::Delete
}

/// One watch event.
pub(crate) struct Event {
    pub kind: EventType,
    pub kv: KeyValue,
    /// The header of its watch response.
    pub header: Option<ResponseHeader>,
}

/// A watch of one caller.
pub(crate) struct EventStream<B: Keys + Leases> {
    backend: B,
    watch: B::Watch,
}

impl<B: Keys + Leases> EventStream<B> {
    /// The next events; the list may be empty.
    ///
    /// # Errors
    /// `PermissionDenied` if the caller's user may no longer read the keys, `Compacted` if the events are compacted,
    /// `TooManyRequests` if the memory budget is used up, `Stopped` if the server stops.
    pub async fn next(&mut self) -> Result<Vec<Event>, Error> {
        let mut events = Vec::new();
        for mut response in self.watch.next().await.ok_or(Error::Stopped)? {
            status::set_ids_and_term(&self.backend, response.header.get_or_insert_default());
            if response.canceled {
                let exhausted = Error::TooManyRequests;
                return Err(match response.compact_revision {
                    0 if response.cancel_reason == exhausted.to_string() => exhausted,
                    0 if response.cancel_reason == PERMISSION_DENIED => Error::PermissionDenied,
                    0 => Error::WatchCanceled,
                    _ => Error::Compacted,
                });
            }
            let response =
                WatchResponse::decode(&response.encode_to_vec()[..]).map_err(|_| Error::Stopped)?;
            let header = response.header;
            events.extend(response.events.into_iter().map(|event| Event {
                kind: event.r#type(),
                kv: event.kv.unwrap_or_default(),
                header,
            }));
        }
        Ok(events)
    }
}

/// A place in a queue. Dropping it while it waits deletes its key, so a disconnected client never gets the lock.
pub(crate) struct QueueEntry<B: Keys + Leases> {
    client: Client<B>,
    prefix: Bytes,
    key: Bytes,
    create_revision: i64,
    is_waiting: bool,
}

impl<B: Keys + Leases> QueueEntry<B> {
    pub fn new(client: Client<B>, prefix: Bytes, key: Bytes, create_revision: i64) -> Self {
        Self {
            client,
            prefix,
            key,
            create_revision,
            is_waiting: false,
        }
    }

    /// Waits until all earlier keys are deleted. After this call, dropping the entry deletes its key, unless
    /// [`QueueEntry::keep_key`] was called.
    ///
    /// # Errors
    /// The backend's errors, and `TooManyRequests` if waiting callers have used up their memory budget.
    pub async fn wait_turn(&mut self) -> Result<(), Error> {
        self.is_waiting = true;
        let bytes = self.prefix.len() + self.key.len();
        let _counted = self
            .client
            .backend
            .budget()
            .hold_waiting(bytes)
            .map_err(|_| Error::TooManyRequests)?;
        let before = self.create_revision - 1;
        self.client.wait_turn(&self.prefix, before).await
    }

    /// Keeps the key: the caller is first in the queue and is about to get its response.
    pub fn keep_key(mut self) {
        self.is_waiting = false;
    }
}

impl<B: Keys + Leases> Drop for QueueEntry<B> {
    fn drop(&mut self) {
        if !self.is_waiting {
            return;
        }
        let client = self.client.clone();
        let create_revision = self.create_revision;
        let key = std::mem::take(&mut self.key);
        tokio::spawn(async move {
            // If the delete fails, the key is deleted when its lease expires.
            let _ = client.leave_queue(&key, create_revision).await;
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn queue_keys_match_go_client() {
        let key = |lease| queue_key(&queue_prefix(b"n"), lease);
        assert_eq!(key(0x1f), "n/1f");
        assert_eq!(key(i64::MAX), "n/7fffffffffffffff");
        assert_eq!(key(-2), "n/-2");
        assert_eq!(key(i64::MIN), "n/-8000000000000000");
        assert_eq!(queue_prefix(b""), "/");
    }
}
