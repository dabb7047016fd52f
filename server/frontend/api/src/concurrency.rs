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
    Caller, KvBackend, LeaseBackend,
    backend::{PERMISSION_DENIED, WatchHandle},
    checks,
    interceptor::{ClientInfo, grant_lease},
    status,
};

/// The TTL in seconds of the lease that the server grants to a caller without one. It is never renewed.
const LEASE_TTL: i64 = 60;

/// A backend with the permissions of one caller.
#[derive(Clone)]
pub(crate) struct CallerBackend<B> {
    backend: B,
    caller: Caller,
    /// The client's connection details; `None` unless limits or the audit stream are enabled.
    client_info: Option<Box<ClientInfo>>,
}

/// Converts an error to the code `Unknown`. etcd's server calls itself through its own client, which drops error codes.
pub(crate) fn with_code_unknown(error: Error) -> Status {
    Status::unknown(error.text())
}

/// A comparison that holds if the key was created at `revision`; 0 means that the key does not exist.
fn compare_create_revision(key: &Bytes, revision: i64) -> Compare {
    Compare {
        result: CompareResult::Equal as i32,
        target: CompareTarget::Create as i32,
        key: key.clone(),
        target_union: Some(TargetUnion::CreateRevision(revision)),
        ..Compare::default()
    }
}

/// A transaction operation that puts a key attached to `lease`.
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

/// A request that reads a single key.
pub(crate) fn get_request(key: &Bytes) -> RangeRequest {
    RangeRequest {
        key: key.clone(),
        ..RangeRequest::default()
    }
}

/// A request that reads the first key in the queue, which is the lock's owner or the election's leader.
pub(crate) fn first_in_queue(prefix: &Bytes) -> RangeRequest {
    RangeRequest {
        range_end: proto::keys::range_end(prefix).into(),
        limit: 1,
        sort_order: SortOrder::Ascend as i32,
        sort_target: SortTarget::Create as i32,
        ..get_request(prefix)
    }
}

/// A request that reads the last key in the queue that was created at or before `revision`.
fn last_in_queue_until(prefix: &Bytes, revision: i64) -> RangeRequest {
    RangeRequest {
        sort_order: SortOrder::Descend as i32,
        max_create_revision: revision,
        ..first_in_queue(prefix)
    }
}

/// The key prefix of the queue for the lock or election with this name.
pub(crate) fn queue_prefix(name: &[u8]) -> Bytes {
    [name, b"/"].concat().into()
}

/// The queue key for a lease. The lease ID is formatted like Go's `%x`, so a negative ID has a minus sign.
pub(crate) fn queue_key(prefix: &[u8], lease: i64) -> Bytes {
    let sign = if lease < 0 { "-" } else { "" };
    let lease_hex = format!("{sign}{:x}", lease.unsigned_abs());
    [prefix, lease_hex.as_bytes()].concat().into()
}

/// The keys that the transaction's operation at `index` returned; empty if that operation is not a range.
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

impl<B: KvBackend + LeaseBackend> CallerBackend<B> {
    pub fn from_request<T>(backend: &B, request: &Request<T>) -> Self {
        Self {
            backend: backend.clone(),
            // Always read the credentials: authentication may be enabled while a lock or campaign waits.
            caller: Caller::from_request(request),
            client_info: ClientInfo::from_request(backend, request),
        }
    }

    /// The owner of what the call holds.
    pub fn client(&self) -> budget::Client {
        self.caller.client()
    }

    /// Returns the `requested` lease, or grants a new one if it is 0. The error is `ResourceExhausted` only if the
    /// caller has reached its limit of leases.
    pub async fn lease_or_grant(&self, requested: i64) -> Result<i64, Status> {
        if requested != 0 {
            return Ok(requested);
        }
        let request = LeaseGrantRequest {
            ttl: LEASE_TTL,
            id: 0, // The server chooses the ID.
        };
        let granted = grant_lease(
            &self.backend,
            &self.caller,
            self.client_info.as_deref(),
            request,
        );
        Ok(granted.await?.map_err(with_code_unknown)?.id)
    }

    /// Reads a range with the caller's permissions, and decodes its keys.
    pub async fn range(&self, request: RangeRequest) -> Result<RangeResponse, Error> {
        checks::validate_range(&request)?;
        let mut response = self.backend.range(&self.caller, request).await?;
        status::fill_header(&self.backend, &mut response.header);
        // The backend returns the keys still encoded, so re-parse the response to get at them. This cannot fail.
        RangeResponse::decode(&response.encode_to_vec()[..]).map_err(|_| Error::Stopped)
    }

    /// Runs `then` if the key's create revision is `create_revision`, and `otherwise` if not. A missing key has 0.
    pub async fn txn_if_created_at(
        &self,
        key: &Bytes,
        create_revision: i64,
        then: Vec<RequestOp>,
        otherwise: Vec<RequestOp>,
    ) -> Result<TxnResponse, Error> {
        let request = TxnRequest {
            compare: vec![compare_create_revision(key, create_revision)],
            success: then,
            failure: otherwise,
        };
        checks::validate_txn(&request, self.backend.limits().max_txn_ops)?;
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
        self.txn_if_created_at(key, create_revision, then, Vec::new())
            .await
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
        let mut watch = self.backend.watch(&self.caller);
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
            held: None,
            client: self.client(),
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
            // Wait for the deletion of the nearest predecessor, then check whether an earlier one remains.
            let predecessors = self.range(last_in_queue_until(prefix, revision)).await?;
            let Some(predecessor) = predecessors.kvs.first() else {
                return Ok(());
            };
            let start_revision = header_revision(predecessors.header.as_ref());
            let mut events = self
                .watch(&predecessor.key, Bytes::new(), start_revision)
                .await?;
            // Skip all events until the predecessor's key is deleted.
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
    /// The header of the watch response that contained the event.
    pub header: Option<ResponseHeader>,
}

/// A watch of one caller.
pub(crate) struct EventStream<B: KvBackend + LeaseBackend> {
    backend: B,
    watch: B::Watch,
    /// Counts the events that were returned last, which are a copy.
    held: Option<budget::BuiltResponse>,
    client: budget::Client,
}

impl<B: KvBackend + LeaseBackend> EventStream<B> {
    /// The next events; the list may be empty.
    ///
    /// # Errors
    /// `PermissionDenied` if the caller's user may no longer read the keys, `Compacted` if the events are compacted,
    /// `TooManyRequests` if the memory budget is used up, `Stopped` if the server stops.
    pub async fn next(&mut self) -> Result<Vec<Event>, Error> {
        self.held = None;
        let responses = self.watch.next().await.ok_or(Error::Stopped)?;
        let bytes = responses.iter().map(|response| response.events.byte_len());
        self.held = self
            .backend
            .budget()
            .hold_response(self.client, bytes.sum());

        let mut events = Vec::new();
        for mut response in responses {
            status::set_ids_and_term(&self.backend, response.header.get_or_insert_default());
            if response.canceled {
                let reason = &response.cancel_reason;
                return Err(if response.compact_revision != 0 {
                    Error::Compacted
                } else if *reason == Error::TooManyRequests.to_string() {
                    Error::TooManyRequests
                } else if *reason == PERMISSION_DENIED {
                    Error::PermissionDenied
                } else {
                    Error::WatchCanceled
                });
            }
            // The backend returns the events still encoded, so re-parse the response to get at them. This cannot fail.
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

/// A place in the queue of a lock or election. Dropping it while it waits deletes its key, so a disconnected client
/// never gets the lock.
pub(crate) struct QueueEntry<B: KvBackend + LeaseBackend> {
    caller_backend: CallerBackend<B>,
    prefix: Bytes,
    key: Bytes,
    create_revision: i64,
    delete_key_on_drop: bool,
}

impl<B: KvBackend + LeaseBackend> QueueEntry<B> {
    pub fn new(
        caller_backend: CallerBackend<B>,
        prefix: Bytes,
        key: Bytes,
        create_revision: i64,
    ) -> Self {
        Self {
            caller_backend,
            prefix,
            key,
            create_revision,
            delete_key_on_drop: false,
        }
    }

    /// Waits until all earlier keys are deleted. After this call, dropping the entry deletes its key, unless
    /// [`QueueEntry::keep_key_on_drop`] was called.
    ///
    /// # Errors
    /// The backend's errors, and `TooManyRequests` if waiting callers have used up their memory budget.
    pub async fn wait_turn(&mut self) -> Result<(), Error> {
        self.delete_key_on_drop = true;
        let bytes = self.prefix.len() + self.key.len();
        let _memory_hold = self
            .caller_backend
            .backend
            .budget()
            .hold_blocked_request(self.caller_backend.client(), bytes)
            .map_err(|_| Error::TooManyRequests)?;
        let last_earlier_revision = self.create_revision - 1;
        self.caller_backend
            .wait_turn(&self.prefix, last_earlier_revision)
            .await
    }

    /// Keeps the key: the caller is first in the queue and is about to get its response.
    pub fn keep_key_on_drop(mut self) {
        self.delete_key_on_drop = false;
    }
}

impl<B: KvBackend + LeaseBackend> Drop for QueueEntry<B> {
    fn drop(&mut self) {
        if !self.delete_key_on_drop {
            return;
        }
        let caller_backend = self.caller_backend.clone();
        let create_revision = self.create_revision;
        let key = std::mem::take(&mut self.key);
        tokio::spawn(async move {
            // If the delete fails, the key is deleted when its lease expires.
            let _ = caller_backend.leave_queue(&key, create_revision).await;
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn queue_keys_match_go_client() {
        let key_for_lease = |lease| queue_key(&queue_prefix(b"n"), lease);
        assert_eq!(key_for_lease(0x1f), "n/1f");
        assert_eq!(key_for_lease(i64::MAX), "n/7fffffffffffffff");
        assert_eq!(key_for_lease(-2), "n/-2");
        assert_eq!(key_for_lease(i64::MIN), "n/-8000000000000000");
        assert_eq!(queue_prefix(b""), "/");
    }
}
