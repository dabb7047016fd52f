//! Leasing: the proxy serves reads of the keys that it owns, and a writer must first revoke the ownership. The protocol
//! is that of etcd's `leasing` package, so its clients and other proxies can share the prefix. As in etcd, writes that
//! bypass the protocol are not noticed.
//!
//! Ownership of KEY is recorded in the "owner key" LEASING_PREFIX + KEY, which is attached to the owner's lease.
//! Another writer puts `REVOKE` into the owner key, and waits until that key is deleted.

use std::{
    collections::HashMap,
    time::{Duration, Instant},
};

use bytes::Bytes;
use http::HeaderMap;
use parking_lot::Mutex;
use proto::{
    etcdserverpb::{
        Compare, DeleteRangeRequest, LeaseGrantRequest, LeaseGrantResponse, LeaseRevokeRequest,
        LeaseRevokeResponse, PutRequest, RangeRequest, RangeResponse, RequestOp, ResponseHeader,
        TxnRequest, TxnResponse, WatchResponse,
        compare::{CompareResult, CompareTarget, TargetUnion},
        request_op::Request,
        response_op::Response,
    },
    mvccpb::{KeyValue, event::EventType},
};
use tokio::time::{sleep, timeout};
use tonic::Status;
use tracing::warn;

use super::{
    Proxy,
    cache::{Cache, KeyRange, MAX_CACHEABLE_BYTES},
    call::{self, Call, caller_identity},
    feeds::WatchSpec,
    kv,
    namespace::Namespace,
};

/// The TTL in seconds of the lease that holds the owner keys, as in etcd.
const TTL_SECONDS: u32 = 60;
/// How often the lease is renewed within its TTL.
const RENEWALS_PER_TTL: u32 = 3;
/// The delay before a lease grant is retried.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// The timeout of a renewal.
const CALL_TIMEOUT: Duration = Duration::from_secs(5);
/// The value that another writer puts into an owner key, to ask the owner to release the key.
const REVOKE: &[u8] = b"REVOKE";
/// A revoked key is not acquired again for this long, as in etcd.
const REACQUIRE_DELAY: Duration = Duration::from_secs(2);
/// Maximum number of owned keys.
const MAX_OWNED: usize = 10_000;
/// The first interval for polling whether another owner has released a key. It doubles with each poll.
const FIRST_POLL_INTERVAL: Duration = Duration::from_millis(2);
const MAX_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// No key is created before revision 1, so "all owner keys were created before it" holds only if none exists.
const FIRST_REVISION: i64 = 1;

/// The keys that this proxy owns, and their cached responses.
#[derive(Debug)]
pub(crate) struct Leasing {
    /// The prefix of owner keys.
    prefix: Namespace,
    cache: Cache,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    session: Option<Session>,
    key_states: HashMap<Bytes, KeyState>,
    /// Counts the attempts to acquire any key, so that each attempt has a unique number.
    attempt_count: u64,
    /// When each key was last revoked.
    revoked_at: HashMap<Bytes, Instant>,
}

/// The state of this proxy's ownership of a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum KeyState {
    /// The attempt with this number is acquiring the key. A late response to an earlier attempt has another number.
    Acquiring(u64),
    /// The key is owned since this revision.
    OwnedSince(i64),
}

/// The lease that this proxy's owner keys are attached to.
#[derive(Clone, Copy, Debug)]
struct Session {
    lease: i64,
    /// The lease does not expire on the members before this time.
    valid_until: Instant,
}

/// The ownership of a key that is being read.
enum Ownership {
    Owned,
    /// No owner is known. The proxy may try to acquire the key.
    Free {
        lease: i64,
        attempt: u64,
    },
    /// Another client owns the key, or this proxy may not acquire it now.
    Unavailable,
}

impl Leasing {
    /// Creates the state without any owned keys. Returns `None` for an empty prefix, which disables leasing.
    pub fn new(prefix: &str) -> Option<Self> {
        (!prefix.is_empty()).then(|| Self {
            prefix: Namespace::new(prefix),
            cache: Cache::without_expiry(),
            state: Mutex::default(),
        })
    }

    /// Returns the ownership of a key. If the key is free, also reserves it for an attempt to acquire it.
    fn check_or_reserve(&self, key: &Bytes) -> Ownership {
        let now = Instant::now();
        let mut state = self.state.lock();
        let Some(session) = state.session.filter(|session| session.valid_until > now) else {
            return Ownership::Unavailable;
        };
        let revoked_at = state.revoked_at.get(key);
        match state.key_states.get(key) {
            Some(KeyState::OwnedSince(_)) => Ownership::Owned,
            Some(KeyState::Acquiring(_)) => Ownership::Unavailable,
            None if revoked_at.is_some_and(|time| now - *time < REACQUIRE_DELAY) => {
                Ownership::Unavailable
            }
            None if state.key_states.len() >= MAX_OWNED => Ownership::Unavailable,
            None => {
                state.attempt_count += 1;
                let attempt = state.attempt_count;
                state
                    .key_states
                    .insert(key.clone(), KeyState::Acquiring(attempt));
                Ownership::Free {
                    lease: session.lease,
                    attempt,
                }
            }
        }
    }

    /// The revision since which a key is owned; 0 if it is not owned.
    fn owned_since(&self, key: &Bytes) -> i64 {
        match self.state.lock().key_states.get(key) {
            Some(KeyState::OwnedSince(revision)) => *revision,
            Some(KeyState::Acquiring(_)) | None => 0,
        }
    }

    /// Releases a key, unless it was acquired again since `revision`. It is not reacquired for `REACQUIRE_DELAY`.
    fn release(&self, key: &Bytes, revision: i64) {
        let mut state = self.state.lock();
        let predates_revision = |key_state: &KeyState| !matches!(key_state, KeyState::OwnedSince(since) if *since >= revision);
        if state.key_states.get(key).is_some_and(predates_revision) {
            let now = Instant::now();
            state.key_states.remove(key);
            state
                .revoked_at
                .retain(|_, time| now - *time < REACQUIRE_DELAY);
            state.revoked_at.insert(key.clone(), now);
        }
        drop(state);
        self.cache.invalidate(KeyRange::single(key.clone()));
    }

    /// Forgets the session and all owned keys. The attempt counter survives, so that attempt numbers stay unique.
    fn release_all(&self) {
        let mut state = self.state.lock();
        *state = State {
            attempt_count: state.attempt_count,
            ..State::default()
        };
        drop(state);
        self.cache.invalidate(KeyRange::all());
    }
}

/// An attempt to acquire a key. Dropping it before `mark_owned` leaves the key unowned.
struct AcquireGuard<'a> {
    leasing: &'a Leasing,
    key: &'a Bytes,
    attempt: u64,
}

impl AcquireGuard<'_> {
    /// Marks the key as owned since `revision`, unless it was revoked meanwhile.
    fn mark_owned(&self, revision: i64) {
        let mut state = self.leasing.state.lock();
        let key_state = state.key_states.get_mut(self.key);
        if let Some(key_state) =
            key_state.filter(|key_state| **key_state == KeyState::Acquiring(self.attempt))
        {
            *key_state = KeyState::OwnedSince(revision);
        }
    }
}

impl Drop for AcquireGuard<'_> {
    fn drop(&mut self) {
        let mut state = self.leasing.state.lock();
        if state.key_states.get(self.key) == Some(&KeyState::Acquiring(self.attempt)) {
            state.key_states.remove(self.key);
        }
    }
}

/// A write in progress. Its keys are not cached until it is dropped.
struct WriteGuard<'a> {
    leasing: &'a Leasing,
    keys: Vec<KeyRange>,
}

impl Drop for WriteGuard<'_> {
    fn drop(&mut self) {
        let keys = self.keys.drain(..);
        keys.for_each(|keys| self.leasing.cache.end_write(keys));
    }
}

impl Proxy {
    /// Serves a read of a key that this proxy owns, or acquires the key if it has no owner. Returns the encoded
    /// response, or `None` if the read must be forwarded.
    pub(super) async fn read_with_leasing(
        &self,
        call: &Call,
        request: &RangeRequest,
    ) -> Result<Option<Bytes>, Status> {
        let Some(leasing) = &self.leasing else {
            return Ok(None);
        };
        // Only anonymous reads are served here: permissions differ between users and can be revoked.
        let is_anonymous = caller_identity(call.headers()) == caller_identity(&HeaderMap::new());
        let is_current_single_key =
            request.range_end.is_empty() && request.revision == 0 && !request.serializable;
        if !is_anonymous || !is_current_single_key || request.key.is_empty() {
            return Ok(None);
        }

        let cache_key = kv::cache_key(call, request);
        let read_start = leasing.cache.begin_read();
        let response = match leasing.check_or_reserve(&request.key) {
            Ownership::Unavailable => return Ok(None),
            Ownership::Owned => {
                if let Some(response) = leasing.cache.get(&cache_key) {
                    return Ok(Some(response));
                }
                let txn = TxnRequest {
                    success: vec![op(Request::RequestRange(request.clone()))],
                    ..TxnRequest::default()
                };
                first_range(self.run_txn(call.headers(), txn).await?)?
            }
            Ownership::Free { lease, attempt } => {
                let guard = AcquireGuard {
                    leasing,
                    key: &request.key,
                    attempt,
                };
                self.read_and_acquire(guard, call, request, lease).await?
            }
        };

        // Cache the response only if the key is still owned, and cannot expire without a revocation.
        let may_expire = may_expire(&response);
        let response = call::encode_framed(&response);
        if !may_expire
            && leasing.owned_since(&request.key) > 0
            && response.len() <= MAX_CACHEABLE_BYTES
        {
            let keys = KeyRange::single(request.key.clone());
            leasing
                .cache
                .add(cache_key, keys, response.clone(), read_start);
        }
        Ok(Some(response))
    }

    /// Reads a key, and acquires it if it has no owner. A key with a lease can expire, so it is never acquired.
    async fn read_and_acquire(
        &self,
        guard: AcquireGuard<'_>,
        call: &Call,
        request: &RangeRequest,
        lease: i64,
    ) -> Result<RangeResponse, Status> {
        let owner_key = guard.leasing.prefix.add_prefix(&request.key);
        let put_owner = PutRequest {
            key: owner_key.clone(),
            lease,
            ..PutRequest::default()
        };
        let read_owner = RangeRequest {
            key: owner_key.clone(),
            ..RangeRequest::default()
        };
        let read = || op(Request::RequestRange(request.clone()));
        let has_no_lease = Compare {
            key: request.key.clone(),
            target: CompareTarget::Lease.into(),
            result: CompareResult::Equal.into(),
            target_union: Some(TargetUnion::Lease(0)),
            ..Compare::default()
        };
        let has_no_owner = compare_created_before(owner_key, Bytes::new(), FIRST_REVISION);
        let txn = TxnRequest {
            compare: vec![has_no_owner, has_no_lease],
            success: vec![read(), op(Request::RequestPut(put_owner))],
            failure: vec![read(), op(Request::RequestRange(read_owner))],
        };

        let response = self.run_txn(call.headers(), txn).await?;
        if response.succeeded {
            guard.mark_owned(response.header.map_or(0, |header| header.revision));
            return first_range(response);
        }

        let mut ranges = range_responses(response);
        let range = ranges.next();
        // The owner key may be this proxy's own, from an earlier attempt that was dropped before its response arrived.
        let owner = ranges.next().and_then(|owner| owner.kvs.into_iter().next());
        if let Some(owner) = owner.filter(|owner| owner.lease == lease && owner.value != REVOKE) {
            guard.mark_owned(owner.create_revision);
        }
        range.ok_or_else(|| Status::internal(kv::UNEXPECTED_RESPONSE))
    }

    /// Runs a transaction once no other proxy or client owns the keys that it writes.
    pub(super) async fn txn_with_leasing(
        &self,
        leasing: &Leasing,
        call: &Call,
        txn: TxnRequest,
    ) -> Result<TxnResponse, Status> {
        let mut keys = Vec::new();
        kv::collect_written_keys(&txn, &mut keys);
        leasing.cache.begin_write(&keys);
        let writing = WriteGuard { leasing, keys };

        let mut poll_interval = FIRST_POLL_INTERVAL;
        loop {
            // Require that no written range has another owner. The failure branch reads the owner keys.
            let (compare, failure) = writing
                .keys
                .iter()
                .map(|range| {
                    let (key, end) = range.bounds();
                    let owner_key = leasing.prefix.add_prefix(key);
                    let owner_end = leasing.prefix.add_prefix_to_end(end);
                    // A write of a single key accepts this proxy as the owner. A write of a range accepts no owner at
                    // all, because such keys are written more often than they are read.
                    let created_before = if owner_end.is_empty() {
                        leasing.owned_since(key) + 1
                    } else {
                        FIRST_REVISION
                    };
                    let read_owners = RangeRequest {
                        key: owner_key.clone(),
                        range_end: owner_end.clone(),
                        ..RangeRequest::default()
                    };
                    let has_no_other_owner =
                        compare_created_before(owner_key, owner_end, created_before);
                    (has_no_other_owner, op(Request::RequestRange(read_owners)))
                })
                .unzip();
            let guarded_txn = TxnRequest {
                compare,
                success: vec![op(Request::RequestTxn(txn.clone()))],
                failure,
            };

            let mut response = self.run_txn(call.headers(), guarded_txn).await?;
            if response.succeeded {
                let result = response.responses.pop().and_then(|only| only.response);
                let Some(Response::ResponseTxn(result)) = result else {
                    return Err(Status::internal(kv::UNEXPECTED_RESPONSE));
                };
                return Ok(TxnResponse {
                    header: response.header,
                    ..result
                });
            }

            // Some keys have owners. Ask them to release the keys, and try again.
            for owner in range_responses(response).flat_map(|range| range.kvs) {
                self.request_release(call.headers(), owner).await?;
            }
            sleep(poll_interval).await;
            poll_interval = (poll_interval * 2).min(MAX_POLL_INTERVAL);
        }
    }

    /// Like [`Proxy::txn_with_leasing`], for a single put or delete. Returns the header and the response of that
    /// operation.
    pub(super) async fn write_with_leasing(
        &self,
        leasing: &Leasing,
        call: &Call,
        request: Request,
    ) -> Result<(Option<ResponseHeader>, Option<Response>), Status> {
        let txn = TxnRequest {
            success: vec![op(request)],
            ..TxnRequest::default()
        };
        let mut result = self.txn_with_leasing(leasing, call, txn).await?;
        let response = result.responses.pop().and_then(|only| only.response);
        Ok((result.header, response))
    }

    /// Asks an owner to release a key, by putting `REVOKE` into its owner key.
    async fn request_release(&self, headers: &HeaderMap, owner: KeyValue) -> Result<(), Status> {
        if owner.value == REVOKE {
            return Ok(());
        }
        let put = PutRequest {
            key: owner.key.clone(),
            value: Bytes::from_static(REVOKE),
            ignore_lease: true,
            ..PutRequest::default()
        };
        let txn = TxnRequest {
            compare: vec![compare_same_owner(&owner)],
            success: vec![op(Request::RequestPut(put))],
            ..TxnRequest::default()
        };
        self.run_txn(headers, txn).await.map(|_| ())
    }

    /// Maintains key ownership for as long as this proxy runs.
    pub(super) async fn maintain_ownership(&self, leasing: &Leasing) {
        loop {
            if let Err(status) = self.run_ownership_session(leasing).await {
                warn!(
                    error = status.message(),
                    "lost the ownership of keys; forwarding reads to members until a new lease is granted"
                );
            }
            leasing.release_all();
            sleep(RETRY_DELAY).await;
        }
    }

    /// Owns keys under one lease, until the lease is lost or the watch for revocations fails.
    async fn run_ownership_session(&self, leasing: &Leasing) -> Result<(), Status> {
        let requested_at = Instant::now();
        let grant = LeaseGrantRequest {
            ttl: TTL_SECONDS.into(),
            id: 0,
        };
        let granted: LeaseGrantResponse = self
            .call_as_proxy("/etcdserverpb.Lease/LeaseGrant", &grant)
            .await?;

        // Watch all owner keys for revocations. A range end of one zero byte means all keys under the prefix.
        let spec = WatchSpec {
            key: leasing.prefix.add_prefix(&Bytes::new()),
            end: leasing.prefix.add_prefix_to_end(&Bytes::from_static(&[0])),
            prev_kv: false,
            needs_leader: false,
        };
        let start_revision = granted.header.map_or(0, |header| header.revision) + 1;
        let (_requests, mut revocations) = self
            .shared_watches
            .open(&spec, start_revision, &HeaderMap::new())
            .await?;

        let lease = granted.id;
        leasing.state.lock().session = Some(Session {
            lease,
            valid_until: requested_at + lease_ttl(),
        });

        let listen = async {
            while let Some(response) = revocations.message().await? {
                self.handle_revocations(leasing, lease, response).await?;
            }
            Err(Status::unavailable("the watch ended"))
        };
        let ended = tokio::select! {
            ended = listen => ended,
            ended = self.renew_until_lost(leasing, lease) => Err(ended),
        };

        leasing.release_all();
        // Revoke the lease to delete the owner keys. Otherwise writers would have to wait until it expires.
        let revoke = LeaseRevokeRequest { id: lease };
        let _: Result<LeaseRevokeResponse, _> = self
            .call_as_proxy("/etcdserverpb.Lease/LeaseRevoke", &revoke)
            .await;
        ended
    }

    /// Renews the session's lease until it is lost, and returns the reason.
    async fn renew_until_lost(&self, leasing: &Leasing, lease: i64) -> Status {
        let headers = HeaderMap::new();
        loop {
            sleep(lease_ttl() / RENEWALS_PER_TTL).await;
            let requested_at = Instant::now();
            let renewed = self.renewals.renew(&self.members, &headers, lease);
            let renewed = timeout(CALL_TIMEOUT, renewed).await;
            let mut state = leasing.state.lock();
            let Some(session) = &mut state.session else {
                return Status::internal("there is no lease to renew");
            };
            match renewed {
                Ok(Ok(response)) if response.ttl > 0 => {
                    session.valid_until = requested_at + lease_ttl()
                }
                Ok(Ok(_)) => return Status::not_found("the lease is gone"),
                // After an error or a timeout, retry while the lease is still valid.
                _ if session.valid_until > Instant::now() => {}
                _ => return Status::unavailable("the lease was not renewed in time"),
            }
        }
    }

    /// Releases the keys that other writers have revoked.
    async fn handle_revocations(
        &self,
        leasing: &Leasing,
        lease: i64,
        response: WatchResponse,
    ) -> Result<(), Status> {
        if response.canceled {
            return Err(Status::aborted(response.cancel_reason));
        }
        for event in response.events {
            let is_deleted = event.r#type() == EventType::Delete;
            let Some(mut owner) = event.kv else { continue };
            self.namespace.strip_all([&mut owner]);
            let Some(key) = leasing.prefix.strip(&owner.key) else {
                continue;
            };
            if is_deleted {
                leasing.release(&key, owner.mod_revision);
            } else if owner.value == REVOKE && owner.lease == lease {
                // A writer wants a key of this proxy. Stop serving it first, then delete the owner key to let it write.
                leasing.release(&key, owner.mod_revision);
                let delete = DeleteRangeRequest {
                    key: owner.key.clone(),
                    ..DeleteRangeRequest::default()
                };
                let txn = TxnRequest {
                    compare: vec![compare_same_owner(&owner)],
                    success: vec![op(Request::RequestDeleteRange(delete))],
                    ..TxnRequest::default()
                };
                self.run_txn(&HeaderMap::new(), txn).await?;
            }
        }
        Ok(())
    }

    /// Runs a transaction in the namespace. `headers` has a client's credentials, or is empty for the proxy's own.
    async fn run_txn(
        &self,
        headers: &HeaderMap,
        mut txn: TxnRequest,
    ) -> Result<TxnResponse, Status> {
        self.namespace.prefix_txn(&mut txn);
        let call = Call::new("/etcdserverpb.KV/Txn", headers, &txn);
        let mut response: TxnResponse = self.call_unary(&call).await?;
        self.record_revision(response.header.as_ref());
        self.namespace.strip_txn_response(&mut response);
        Ok(response)
    }
}

fn lease_ttl() -> Duration {
    Duration::from_secs(TTL_SECONDS.into())
}

fn op(request: Request) -> RequestOp {
    RequestOp {
        request: Some(request),
    }
}

/// A comparison that holds if all owner keys in the range, if any, were created before `revision`.
fn compare_created_before(key: Bytes, range_end: Bytes, revision: i64) -> Compare {
    Compare {
        key,
        range_end,
        target: CompareTarget::Create.into(),
        result: CompareResult::Less.into(),
        target_union: Some(TargetUnion::CreateRevision(revision)),
    }
}

/// A comparison that holds if the owner key `owner` has not been deleted or recreated.
fn compare_same_owner(owner: &KeyValue) -> Compare {
    Compare {
        result: CompareResult::Equal.into(),
        ..compare_created_before(owner.key.clone(), Bytes::new(), owner.create_revision)
    }
}

fn range_responses(response: TxnResponse) -> impl Iterator<Item = RangeResponse> {
    let header = response.header;
    response
        .responses
        .into_iter()
        .filter_map(move |op_response| match op_response.response {
            Some(Response::ResponseRange(range)) => Some(RangeResponse { header, ..range }),
            _ => None,
        })
}

/// Whether the key has a lease, or may have one because the response omits it. Such a key can expire without any
/// revocation of its ownership, so it must not be cached.
fn may_expire(response: &RangeResponse) -> bool {
    let has_all_keys = response.count == response.kvs.len() as i64;
    !has_all_keys || response.kvs.iter().any(|kv| kv.lease != 0)
}

fn first_range(response: TxnResponse) -> Result<RangeResponse, Status> {
    let missing = || Status::internal(kv::UNEXPECTED_RESPONSE);
    range_responses(response).next().ok_or_else(missing)
}
