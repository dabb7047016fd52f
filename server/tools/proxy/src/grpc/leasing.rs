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
    cache::{Cache, Keys, MAX_ANSWER},
    call::{self, Call, caller_key},
    feeds::Interest,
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
    answers: Cache,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    session: Option<Session>,
    owned: HashMap<Bytes, Claim>,
    /// Number of attempts to acquire a key.
    tries: u64,
    /// When each key was last revoked.
    wanted: HashMap<Bytes, Instant>,
}

/// The state of this proxy's ownership of a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Claim {
    /// This attempt is acquiring the key. The number stops a late response from being mistaken for a later attempt's.
    Tried(u64),
    /// The key is owned since this revision.
    Since(i64),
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
    Others,
}

impl Leasing {
    /// Starts without owned keys. `None` without a prefix.
    pub fn new(prefix: &str) -> Option<Self> {
        (!prefix.is_empty()).then(|| Self {
            prefix: Namespace::new(prefix),
            answers: Cache::without_expiry(),
            state: Mutex::default(),
        })
    }

    fn ownership(&self, key: &Bytes) -> Ownership {
        let now = Instant::now();
        let mut state = self.state.lock();
        let Some(session) = state.session.filter(|session| session.until > now) else {
            return Ownership::Others;
        };
        let wanted = state.wanted.get(key);
        match state.owned.get(key) {
            Some(Claim::Since(_)) => Ownership::Owned,
            Some(Claim::Tried(_)) => Ownership::Others,
            None if wanted.is_some_and(|at| now - *at < REACQUIRE_DELAY) => Ownership::Others,
            None if state.owned.len() >= MAX_OWNED => Ownership::Others,
            None => {
                state.tries += 1;
                let tried = state.tries;
                state.owned.insert(key.clone(), Claim::Tried(tried));
                Ownership::Free(session.lease, tried)
            }
        }
    }

    /// The revision since which a key is owned; 0 if it is not owned.
    fn owned_since(&self, key: &Bytes) -> i64 {
        match self.state.lock().owned.get(key) {
            Some(Claim::Since(revision)) => *revision,
            Some(Claim::Tried(_)) | None => 0,
        }
    }

    /// Releases a key, unless it was acquired again since `revision`.
    fn release(&self, key: &Bytes, revision: i64) {
        let mut state = self.state.lock();
        let is_older = |claim: &Claim| !matches!(claim, Claim::Since(since) if *since >= revision);
        if state.owned.get(key).is_some_and(is_older) {
            let now = Instant::now();
            state.owned.remove(key);
            state.wanted.retain(|_, at| now - *at < REACQUIRE_DELAY);
            state.wanted.insert(key.clone(), now);
        }
        drop(state);
        self.answers.invalidate(Keys(key.clone(), Bytes::new()));
    }

    fn release_all(&self) {
        let mut state = self.state.lock();
        *state = State {
            tries: state.tries,
            ..State::default()
        };
        drop(state);
        self.answers.invalidate(Keys::all());
    }
}

/// An attempt to acquire a key. Dropping it before `mark_owned` leaves the key unowned.
struct AcquireGuard<'a> {
    leasing: &'a Leasing,
    key: &'a Bytes,
    tried: u64,
}

impl AcquireGuard<'_> {
    /// Marks the key as owned since `revision`, unless it was revoked meanwhile.
    fn mark_owned(&self, revision: i64) {
        let mut state = self.leasing.state.lock();
        let claim = state.owned.get_mut(self.key);
        if let Some(claim) = claim.filter(|claim| **claim == Claim::Tried(self.tried)) {
            *claim = Claim::Since(revision);
        }
    }
}

impl Drop for AcquireGuard<'_> {
    fn drop(&mut self) {
        let mut state = self.leasing.state.lock();
        if state.owned.get(self.key) == Some(&Claim::Tried(self.tried)) {
            state.owned.remove(self.key);
        }
    }
}

/// A write in progress. Its keys are not cached until it is dropped.
struct WriteGuard<'a> {
    leasing: &'a Leasing,
    keys: Vec<Keys>,
}

impl Drop for WriteGuard<'_> {
    fn drop(&mut self) {
        let keys = self.keys.drain(..);
        keys.for_each(|keys| self.leasing.answers.end_write(keys));
    }
}

impl Proxy {
    /// Serves a read of an owned key, or acquires the key if it has no owner. `None` means that the read must be
    /// forwarded.
    pub(super) async fn read_owned(
        &self,
        call: &Call,
        r: &RangeRequest,
    ) -> Result<Option<Bytes>, Status> {
        let Some(leasing) = &self.leasing else {
            return Ok(None);
        };
        // Only anonymous reads are served here: permissions differ between users and can be revoked.
        let asks_for_all = caller_key(call.headers()) == caller_key(&HeaderMap::new());
        let is_now = r.range_end.is_empty() && r.revision == 0 && !r.serializable;
        if !asks_for_all || !is_now || r.key.is_empty() {
            return Ok(None);
        }
        let question = kv::cache_key(call, r);
        let began = leasing.answers.begin();
        let answer = match leasing.ownership(&r.key) {
            Ownership::Others => return Ok(None),
            Ownership::Owned => {
                if let Some(answer) = leasing.answers.get(&question) {
                    return Ok(Some(answer));
                }
                let txn = TxnRequest {
                    success: vec![op(Request::RequestRange(r.clone()))],
                    ..TxnRequest::default()
                };
                first_range(self.own_txn(call.headers(), txn).await?)?
            }
            Ownership::Free(lease, tried) => {
                let taking = AcquireGuard {
                    leasing,
                    key: &r.key,
                    tried,
                };
                self.take(taking, call, r, lease).await?
            }
        };
        let may_expire = may_expire(&answer);
        let answer = call::encode_with_prefix(&answer);
        if !may_expire && leasing.owned_since(&r.key) > 0 && answer.len() <= MAX_ANSWER {
            let keys = Keys(r.key.clone(), Bytes::new());
            leasing.answers.add(question, keys, answer.clone(), began);
        }
        Ok(Some(answer))
    }

    /// Reads a key, and acquires it if it has no owner. A key with a lease can expire, so it is never acquired.
    async fn take(
        &self,
        taking: AcquireGuard<'_>,
        call: &Call,
        r: &RangeRequest,
        lease: i64,
    ) -> Result<RangeResponse, Status> {
        let owner = taking.leasing.prefix.key(&r.key);
        let put = PutRequest {
            key: owner.clone(),
            lease,
            ..PutRequest::default()
        };
        let read_owner = RangeRequest {
            key: owner.clone(),
            ..RangeRequest::default()
        };
        let read = || op(Request::RequestRange(r.clone()));
        let has_no_lease = Compare {
            key: r.key.clone(),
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
        let answer = self.own_txn(call.headers(), txn).await?;
        if answer.succeeded {
            taking.mark_owned(answer.header.map_or(0, |header| header.revision));
            return first_range(answer);
        }
        let mut ranges = range_responses(answer);
        let found = ranges.next();
        // An earlier attempt acquired the key, but was dropped before its response arrived.
        let owner = ranges.next().and_then(|owner| owner.kvs.into_iter().next());
        if let Some(owner) = owner.filter(|owner| owner.lease == lease && owner.value != REVOKE) {
            taking.mark_owned(owner.create_revision);
        }
        found.ok_or_else(|| Status::internal(kv::ANOTHER))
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
        leasing.answers.begin_write(&keys);
        let writing = WriteGuard { leasing, keys };
        let mut look = POLL_BACKOFF.0;
        loop {
            // For ranges this proxy releases its own keys too: they are written more often than they are read.
            let (compare, failure) = writing
                .keys
                .iter()
                .map(|Keys(key, end)| {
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
            let mut answer = self.own_txn(call.headers(), guarded).await?;
            if answer.succeeded {
                let done = answer.responses.pop().and_then(|first| first.response);
                let Some(Response::ResponseTxn(done)) = done else {
                    return Err(Status::internal(kv::ANOTHER));
                };
                return Ok(TxnResponse {
                    header: answer.header,
                    ..done
                });
            }
            for owner in range_responses(answer).flat_map(|range| range.kvs) {
                self.request_release(call.headers(), owner).await?;
            }
            sleep(look).await;
            look = (look * 2).min(POLL_BACKOFF.1);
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
        let mut done = self.write_owned(leasing, call, txn).await?;
        let answer = done.responses.pop().and_then(|first| first.response);
        Ok((done.header, answer))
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
            compare: vec![owned_since(&owner)],
            success: vec![op(Request::RequestPut(put))],
            ..TxnRequest::default()
        };
        self.own_txn(headers, txn).await.map(|_| ())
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
        let asked = Instant::now();
        let grant = LeaseGrantRequest {
            ttl: TTL.into(),
            id: 0,
        };
        let granted: LeaseGrantResponse = self
            .call_as_proxy("/etcdserverpb.Lease/LeaseGrant", &grant)
            .await?;
        let interest = Interest {
            key: leasing.prefix.key(&Bytes::new()),
            end: leasing.prefix.prefix_range_end(&Bytes::from_static(&[0])),
            prev_kv: false,
            needs_leader: false,
        };
        let from = granted.header.map_or(0, |header| header.revision) + 1;
        let (_asks, mut revocations) = self.feeds.open(&interest, from, &HeaderMap::new()).await?;
        let lease = granted.id;
        leasing.state.lock().session = Some(Session {
            lease,
            until: asked + ttl(),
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
            let asked = Instant::now();
            let renewed = self.renewals.renew(&self.members, &headers, lease);
            let renewed = timeout(CALL_TIMEOUT, renewed).await;
            let mut state = leasing.state.lock();
            let Some(session) = &mut state.session else {
                return Status::internal("there is no lease to renew");
            };
            match renewed {
                Ok(Ok(answer)) if answer.ttl > 0 => session.until = asked + ttl(),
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
            let is_gone = event.r#type() == EventType::Delete;
            let Some(mut owner) = event.kv else { continue };
            self.namespace.strip_all([&mut owner]);
            let Some(key) = leasing.prefix.strip(&owner.key) else {
                continue;
            };
            if is_gone {
                leasing.release(&key, owner.mod_revision);
            } else if owner.value == REVOKE && owner.lease == lease {
                leasing.release(&key, owner.mod_revision);
                let delete = DeleteRangeRequest {
                    key: owner.key.clone(),
                    ..DeleteRangeRequest::default()
                };
                let txn = TxnRequest {
                    compare: vec![owned_since(&owner)],
                    success: vec![op(Request::RequestDeleteRange(delete))],
                    ..TxnRequest::default()
                };
                self.own_txn(&HeaderMap::new(), txn).await?;
            }
        }
        Ok(())
    }

    /// Runs a transaction of the proxy with a client's credentials.
    async fn own_txn(
        &self,
        headers: &HeaderMap,
        mut txn: TxnRequest,
    ) -> Result<TxnResponse, Status> {
        self.namespace.txn(&mut txn);
        let call = Call::new("/etcdserverpb.KV/Txn", headers, &txn);
        let mut answer: TxnResponse = self.answer(&call).await?;
        self.record_revision(answer.header.as_ref());
        self.namespace.txn_done(&mut answer);
        Ok(answer)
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
fn owned_since(owner: &KeyValue) -> Compare {
    Compare {
        result: CompareResult::Equal.into(),
        ..owned_before(owner.key.clone(), Bytes::new(), owner.create_revision)
    }
}

fn range_responses(answer: TxnResponse) -> impl Iterator<Item = RangeResponse> {
    let header = answer.header;
    answer
        .responses
        .into_iter()
        .filter_map(move |of| match of.response {
            Some(Response::ResponseRange(range)) => Some(RangeResponse { header, ..range }),
            _ => None,
        })
}

/// Whether a returned key has a lease. It would expire without any revocation of its ownership.
fn may_expire(answer: &RangeResponse) -> bool {
    let is_shown = answer.count == answer.kvs.len() as i64;
    !is_shown || answer.kvs.iter().any(|kv| kv.lease != 0)
}

fn first_range(answer: TxnResponse) -> Result<RangeResponse, Status> {
    let missing = || Status::internal(kv::ANOTHER);
    range_responses(answer).next().ok_or_else(missing)
}
