//! Leasing: the proxy serves reads of the keys that it owns, and a writer must first revoke the ownership. The protocol
//! is that of etcd's `leasing` package, so its clients and other proxies can share the prefix. As in etcd, writes that
//! bypass the protocol are not noticed.
//!
//! A key's owner key is its name under the prefix, attached to the owner's lease. Another writer puts `REVOKE` into the
//! owner key, and waits until that key is deleted.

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
    cache::{Cache, KeyRange, MAX_RESPONSE_BYTES},
    call::{self, Call, caller_key},
    feeds::WatchSpec,
    kv,
    namespace::Namespace,
};

/// The TTL in seconds of the lease that holds the owner keys, as in etcd.
const TTL: u32 = 60;
/// Number of renewals per lease TTL.
const RENEWALS: u32 = 3;
/// The delay before a lease grant is retried.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// The timeout of a renewal.
const CALL_TIMEOUT: Duration = Duration::from_secs(5);
/// The value that other writers put into an owner key.
const REVOKE: &[u8] = b"REVOKE";
/// A revoked key is not acquired again for this long, as in etcd.
const REACQUIRE_DELAY: Duration = Duration::from_secs(2);
/// Maximum number of owned keys.
const MAX_OWNED: usize = 10_000;
/// The first and the maximum interval for polling whether another owner has released a key.
const POLL_BACKOFF: (Duration, Duration) = (Duration::from_millis(2), Duration::from_millis(500));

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
    owned: HashMap<Bytes, Claim>,
    /// Number of attempts to acquire a key.
    attempts: u64,
    /// When each key was last revoked.
    revoked_at: HashMap<Bytes, Instant>,
}

/// The state of this proxy's ownership of a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Claim {
    /// This attempt is acquiring the key. The number stops a late response from being mistaken for a later attempt's.
    Acquiring(u64),
    /// The key is owned since this revision.
    OwnedSince(i64),
}

#[derive(Clone, Copy, Debug)]
struct Session {
    lease: i64,
    /// The lease expires on members no earlier than this.
    until: Instant,
}

/// The ownership of a key that is being read.
enum Ownership {
    Owned,
    /// No owner is known. The proxy may acquire the key with this lease and attempt number.
    Free(i64, u64),
    /// Another client owns the key, or this proxy may not acquire it now.
    Unavailable,
}

impl Leasing {
    /// Starts without owned keys. `None` without a prefix.
    pub fn new(prefix: &str) -> Option<Self> {
        (!prefix.is_empty()).then(|| Self {
            prefix: Namespace::new(prefix),
            cache: Cache::without_expiry(),
            state: Mutex::default(),
        })
    }

    fn ownership(&self, key: &Bytes) -> Ownership {
        let now = Instant::now();
        let mut state = self.state.lock();
        let Some(session) = state.session.filter(|session| session.until > now) else {
            return Ownership::Unavailable;
        };
        let revoked_at = state.revoked_at.get(key);
        match state.owned.get(key) {
            Some(Claim::OwnedSince(_)) => Ownership::Owned,
            Some(Claim::Acquiring(_)) => Ownership::Unavailable,
            None if revoked_at.is_some_and(|time| now - *time < REACQUIRE_DELAY) => {
                Ownership::Unavailable
            }
            None if state.owned.len() >= MAX_OWNED => Ownership::Unavailable,
            None => {
                state.attempts += 1;
                let attempt = state.attempts;
                state.owned.insert(key.clone(), Claim::Acquiring(attempt));
                Ownership::Free(session.lease, attempt)
            }
        }
    }

    /// The revision since which a key is owned; 0 if it is not owned.
    fn owned_since(&self, key: &Bytes) -> i64 {
        match self.state.lock().owned.get(key) {
            Some(Claim::OwnedSince(revision)) => *revision,
            Some(Claim::Acquiring(_)) | None => 0,
        }
    }

    /// Releases a key, unless it was acquired again since `revision`.
    fn release(&self, key: &Bytes, revision: i64) {
        let mut state = self.state.lock();
        let is_older =
            |claim: &Claim| !matches!(claim, Claim::OwnedSince(since) if *since >= revision);
        if state.owned.get(key).is_some_and(is_older) {
            let now = Instant::now();
            state.owned.remove(key);
            state
                .revoked_at
                .retain(|_, time| now - *time < REACQUIRE_DELAY);
            state.revoked_at.insert(key.clone(), now);
        }
        drop(state);
        self.cache.invalidate(KeyRange::single(key.clone()));
    }

    fn release_all(&self) {
        let mut state = self.state.lock();
        *state = State {
            attempts: state.attempts,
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
        let claim = state.owned.get_mut(self.key);
        if let Some(claim) = claim.filter(|claim| **claim == Claim::Acquiring(self.attempt)) {
            *claim = Claim::OwnedSince(revision);
        }
    }
}

impl Drop for AcquireGuard<'_> {
    fn drop(&mut self) {
        let mut state = self.leasing.state.lock();
        if state.owned.get(self.key) == Some(&Claim::Acquiring(self.attempt)) {
            state.owned.remove(self.key);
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
    /// Serves a read of an owned key, or acquires the key if it has no owner. `None` means that the read must be
    /// forwarded.
    pub(super) async fn read_owned(
        &self,
        call: &Call,
        request: &RangeRequest,
    ) -> Result<Option<Bytes>, Status> {
        let Some(leasing) = &self.leasing else {
            return Ok(None);
        };
        // Only anonymous reads are served here: permissions differ between users and can be revoked.
        let is_anonymous = caller_key(call.headers()) == caller_key(&HeaderMap::new());
        let is_current_single_key =
            request.range_end.is_empty() && request.revision == 0 && !request.serializable;
        if !is_anonymous || !is_current_single_key || request.key.is_empty() {
            return Ok(None);
        }

        let key = kv::cache_key(call, request);
        let read_start = leasing.cache.begin();
        let response = match leasing.ownership(&request.key) {
            Ownership::Unavailable => return Ok(None),
            Ownership::Owned => {
                if let Some(response) = leasing.cache.get(&key) {
                    return Ok(Some(response));
                }
                let txn = TxnRequest {
                    success: vec![op(Request::RequestRange(request.clone()))],
                    ..TxnRequest::default()
                };
                first_range(self.run_txn(call.headers(), txn).await?)?
            }
            Ownership::Free(lease, attempt) => {
                let guard = AcquireGuard {
                    leasing,
                    key: &request.key,
                    attempt,
                };
                self.read_and_acquire(guard, call, request, lease).await?
            }
        };

        let may_expire = may_expire(&response);
        let response = call::encode_with_prefix(&response);
        if !may_expire
            && leasing.owned_since(&request.key) > 0
            && response.len() <= MAX_RESPONSE_BYTES
        {
            let keys = KeyRange::single(request.key.clone());
            leasing.cache.add(key, keys, response.clone(), read_start);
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
        let owner = guard.leasing.prefix.key(&request.key);
        let put = PutRequest {
            key: owner.clone(),
            lease,
            ..PutRequest::default()
        };
        let read_owner = RangeRequest {
            key: owner.clone(),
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
        let txn = TxnRequest {
            compare: vec![owned_before(owner, Bytes::new(), 1), has_no_lease],
            success: vec![read(), op(Request::RequestPut(put))],
            failure: vec![read(), op(Request::RequestRange(read_owner))],
        };

        let response = self.run_txn(call.headers(), txn).await?;
        if response.succeeded {
            guard.mark_owned(response.header.map_or(0, |header| header.revision));
            return first_range(response);
        }

        let mut ranges = range_responses(response);
        let range = ranges.next();
        // An earlier attempt acquired the key, but was dropped before its response arrived.
        let owner = ranges.next().and_then(|owner| owner.kvs.into_iter().next());
        if let Some(owner) = owner.filter(|owner| owner.lease == lease && owner.value != REVOKE) {
            guard.mark_owned(owner.create_revision);
        }
        range.ok_or_else(|| Status::internal(kv::UNEXPECTED_RESPONSE))
    }

    /// Runs a transaction once no other proxy or client owns the keys that it writes.
    pub(super) async fn write_owned(
        &self,
        leasing: &Leasing,
        call: &Call,
        txn: TxnRequest,
    ) -> Result<TxnResponse, Status> {
        let mut keys = Vec::new();
        kv::collect_written_keys(&txn, &mut keys);
        leasing.cache.begin_write(&keys);
        let writing = WriteGuard { leasing, keys };

        let mut poll_interval = POLL_BACKOFF.0;
        loop {
            // For ranges this proxy releases its own keys too: they are written more often than they are read.
            let (compare, failure) = writing
                .keys
                .iter()
                .map(|range| {
                    let (key, end) = range.bounds();
                    let owner = leasing.prefix.key(key);
                    let end = leasing.prefix.prefix_range_end(end);
                    let before = if end.is_empty() {
                        leasing.owned_since(key) + 1
                    } else {
                        1
                    };
                    let read = RangeRequest {
                        key: owner.clone(),
                        range_end: end.clone(),
                        ..RangeRequest::default()
                    };
                    let read = op(Request::RequestRange(read));
                    (owned_before(owner, end, before), read)
                })
                .unzip();
            let guarded = TxnRequest {
                compare,
                success: vec![op(Request::RequestTxn(txn.clone()))],
                failure,
            };

            let mut response = self.run_txn(call.headers(), guarded).await?;
            if response.succeeded {
                let result = response.responses.pop().and_then(|first| first.response);
                let Some(Response::ResponseTxn(result)) = result else {
                    return Err(Status::internal(kv::UNEXPECTED_RESPONSE));
                };
                return Ok(TxnResponse {
                    header: response.header,
                    ..result
                });
            }

            for owner in range_responses(response).flat_map(|range| range.kvs) {
                self.request_release(call.headers(), owner).await?;
            }
            sleep(poll_interval).await;
            poll_interval = (poll_interval * 2).min(POLL_BACKOFF.1);
        }
    }

    /// Like [`Proxy::write_owned`], for a single write. Returns its response and the header.
    pub(super) async fn write_one(
        &self,
        leasing: &Leasing,
        call: &Call,
        request: Request,
    ) -> Result<(Option<ResponseHeader>, Option<Response>), Status> {
        let txn = TxnRequest {
            success: vec![op(request)],
            ..TxnRequest::default()
        };
        let mut result = self.write_owned(leasing, call, txn).await?;
        let response = result.responses.pop().and_then(|first| first.response);
        Ok((result.header, response))
    }

    /// Asks an owner to release a key.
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
            compare: vec![has_same_owner(&owner)],
            success: vec![op(Request::RequestPut(put))],
            ..TxnRequest::default()
        };
        self.run_txn(headers, txn).await.map(|_| ())
    }

    /// Maintains key ownership for as long as this proxy runs.
    pub(super) async fn own_keys(&self, leasing: &Leasing) {
        loop {
            if let Err(status) = self.own_keys_once(leasing).await {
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
    async fn own_keys_once(&self, leasing: &Leasing) -> Result<(), Status> {
        let requested_at = Instant::now();
        let grant = LeaseGrantRequest {
            ttl: TTL.into(),
            id: 0,
        };
        let granted: LeaseGrantResponse = self
            .call_as_proxy("/etcdserverpb.Lease/LeaseGrant", &grant)
            .await?;

        let spec = WatchSpec {
            key: leasing.prefix.key(&Bytes::new()),
            end: leasing.prefix.prefix_range_end(&Bytes::from_static(&[0])),
            prev_kv: false,
            needs_leader: false,
        };
        let start_revision = granted.header.map_or(0, |header| header.revision) + 1;
        let (_requests, mut revocations) = self
            .feeds
            .open(&spec, start_revision, &HeaderMap::new())
            .await?;

        let lease = granted.id;
        leasing.state.lock().session = Some(Session {
            lease,
            until: requested_at + ttl(),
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
        // Otherwise writers would wait for the lease to expire.
        let revoke = LeaseRevokeRequest { id: lease };
        let _: Result<LeaseRevokeResponse, _> = self
            .call_as_proxy("/etcdserverpb.Lease/LeaseRevoke", &revoke)
            .await;
        ended
    }

    async fn renew_until_lost(&self, leasing: &Leasing, lease: i64) -> Status {
        let headers = HeaderMap::new();
        loop {
            sleep(ttl() / RENEWALS).await;
            let requested_at = Instant::now();
            let renewed = self.renewals.renew(&self.members, &headers, lease);
            let renewed = timeout(CALL_TIMEOUT, renewed).await;
            let mut state = leasing.state.lock();
            let Some(session) = &mut state.session else {
                return Status::internal("there is no lease to renew");
            };
            match renewed {
                Ok(Ok(response)) if response.ttl > 0 => session.until = requested_at + ttl(),
                Ok(Ok(_)) => return Status::not_found("the lease is gone"),
                // There is time to retry.
                _ if session.until > Instant::now() => {}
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
                leasing.release(&key, owner.mod_revision);
                let delete = DeleteRangeRequest {
                    key: owner.key.clone(),
                    ..DeleteRangeRequest::default()
                };
                let txn = TxnRequest {
                    compare: vec![has_same_owner(&owner)],
                    success: vec![op(Request::RequestDeleteRange(delete))],
                    ..TxnRequest::default()
                };
                self.run_txn(&HeaderMap::new(), txn).await?;
            }
        }
        Ok(())
    }

    /// Runs a transaction of the proxy with a client's credentials.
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

fn ttl() -> Duration {
    Duration::from_secs(TTL.into())
}

fn op(request: Request) -> RequestOp {
    RequestOp {
        request: Some(request),
    }
}

/// A comparison that holds if all owner keys in the range, if any, were created before `revision`.
fn owned_before(key: Bytes, range_end: Bytes, revision: i64) -> Compare {
    Compare {
        key,
        range_end,
        target: CompareTarget::Create.into(),
        result: CompareResult::Less.into(),
        target_union: Some(TargetUnion::CreateRevision(revision)),
    }
}

/// A comparison that holds if the key still has this owner.
fn has_same_owner(owner: &KeyValue) -> Compare {
    Compare {
        result: CompareResult::Equal.into(),
        ..owned_before(owner.key.clone(), Bytes::new(), owner.create_revision)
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

/// Whether a returned key has a lease. It would expire without any revocation of its ownership.
fn may_expire(response: &RangeResponse) -> bool {
    let has_all_keys = response.count == response.kvs.len() as i64;
    !has_all_keys || response.kvs.iter().any(|kv| kv.lease != 0)
}

fn first_range(response: TxnResponse) -> Result<RangeResponse, Status> {
    let missing = || Status::internal(kv::UNEXPECTED_RESPONSE);
    range_responses(response).next().ok_or_else(missing)
}
