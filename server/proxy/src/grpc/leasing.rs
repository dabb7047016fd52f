//! Keys that this proxy owns: their reads are answered here, and who wants to write one asks for it first.
//! By the protocol of etcd's own package for it, so that its clients and other proxies may have the same
//! prefix. Who writes past the protocol is not noticed, as in etcd.
//!
//! A key's owner is whose lease holds the key of that name behind the prefix. Who else wants to write it
//! writes `REVOKE` there, and waits until that is gone.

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
    call::{self, Call, caller},
    feeds::Interest,
    kv,
    namespace::Namespace,
};

/// How long keys are owned by a proxy that is gone, in seconds; as in etcd.
const TTL: u32 = 60;
/// The lease is renewed so many times while it lives.
const RENEWALS: u32 = 3;
/// Between two tries to get one.
const AGAIN: Duration = Duration::from_secs(1);
/// How long a renewal may take.
const CALL: Duration = Duration::from_secs(5);
/// What others write where they want a key.
const REVOKE: &[u8] = b"REVOKE";
/// A key that others wanted is left to them for so long; as in etcd.
const REST: Duration = Duration::from_secs(2);
/// Keys that are owned at once.
const MAX_OWNED: usize = 10_000;
/// Between two looks whether another owner has let go: the first time, and at most.
const LOOK: (Duration, Duration) = (Duration::from_millis(2), Duration::from_millis(500));

/// What this proxy owns, and knows of it.
#[derive(Debug)]
pub(crate) struct Leasing {
    /// Stands before the names of keys where their owners do.
    prefix: Namespace,
    answers: Cache,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    session: Option<Session>,
    owned: HashMap<Bytes, Claim>,
    /// How many keys were tried to take.
    tries: u64,
    /// When others wanted a key.
    wanted: HashMap<Bytes, Instant>,
}

/// How far a key is this proxy's.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Claim {
    /// It is being taken, by this try: one that is answered late must not pass for a later one.
    Tried(u64),
    /// It is owned since a revision.
    Since(i64),
}

#[derive(Clone, Copy, Debug)]
struct Session {
    lease: i64,
    /// Members may forget it later, not sooner.
    until: Instant,
}

/// What a read of a key is to this proxy.
enum Standing {
    Owned,
    /// Nobody's, as far as is known; this lease may take it, by this try.
    Free(i64, u64),
    Others,
}

impl Leasing {
    /// Nothing is owned yet. `None` without a prefix.
    pub fn new(prefix: &str) -> Option<Self> {
        (!prefix.is_empty()).then(|| Self {
            prefix: Namespace::new(prefix),
            answers: Cache::lasting(),
            state: Mutex::default(),
        })
    }

    fn standing(&self, key: &Bytes) -> Standing {
        let now = Instant::now();
        let mut state = self.state.lock();
        let Some(session) = state.session.filter(|session| session.until > now) else {
            return Standing::Others;
        };
        let wanted = state.wanted.get(key);
        match state.owned.get(key) {
            Some(Claim::Since(_)) => Standing::Owned,
            Some(Claim::Tried(_)) => Standing::Others,
            None if wanted.is_some_and(|at| now - *at < REST) => Standing::Others,
            None if state.owned.len() >= MAX_OWNED => Standing::Others,
            None => {
                state.tries += 1;
                let tried = state.tries;
                state.owned.insert(key.clone(), Claim::Tried(tried));
                Standing::Free(session.lease, tried)
            }
        }
    }

    /// Since when a key is owned; 0 when it is not.
    fn since(&self, key: &Bytes) -> i64 {
        match self.state.lock().owned.get(key) {
            Some(Claim::Since(revision)) => *revision,
            Some(Claim::Tried(_)) | None => 0,
        }
    }

    /// Lets go of a key, unless it was taken again since a revision.
    fn release(&self, key: &Bytes, revision: i64) {
        let mut state = self.state.lock();
        let is_older = |claim: &Claim| !matches!(claim, Claim::Since(since) if *since >= revision);
        if state.owned.get(key).is_some_and(is_older) {
            let now = Instant::now();
            state.owned.remove(key);
            state.wanted.retain(|_, at| now - *at < REST);
            state.wanted.insert(key.clone(), now);
        }
        drop(state);
        self.answers.wrote(Keys(key.clone(), Bytes::new()));
    }

    fn release_all(&self) {
        let mut state = self.state.lock();
        *state = State {
            tries: state.tries,
            ..State::default()
        };
        drop(state);
        self.answers.wrote(Keys::all());
    }
}

/// A key that is being taken. Unless that is done the key is nobody's when this is dropped.
struct Taking<'a> {
    leasing: &'a Leasing,
    key: &'a Bytes,
    tried: u64,
}

impl Taking<'_> {
    /// It is owned since a revision, if it was not wanted since.
    fn done(&self, revision: i64) {
        let mut state = self.leasing.state.lock();
        let claim = state.owned.get_mut(self.key);
        if let Some(claim) = claim.filter(|claim| **claim == Claim::Tried(self.tried)) {
            *claim = Claim::Since(revision);
        }
    }
}

impl Drop for Taking<'_> {
    fn drop(&mut self) {
        let mut state = self.leasing.state.lock();
        if state.owned.get(self.key) == Some(&Claim::Tried(self.tried)) {
            state.owned.remove(self.key);
        }
    }
}

/// While it is there nothing is kept of what it names, since that is being written.
struct Writing<'a> {
    leasing: &'a Leasing,
    keys: Vec<Keys>,
}

impl Drop for Writing<'_> {
    fn drop(&mut self) {
        let keys = self.keys.drain(..);
        keys.for_each(|keys| self.leasing.answers.written(keys));
    }
}

impl Proxy {
    /// Answers a read by what is owned here, and takes what nobody owns. `None` when members have to be
    /// asked.
    pub(super) async fn read_owned(
        &self,
        call: &Call,
        r: &RangeRequest,
    ) -> Result<Option<Bytes>, Status> {
        let Some(leasing) = &self.leasing else {
            return Ok(None);
        };
        // What somebody may read need not be for others, nor for him for ever.
        let asks_for_all = caller(call.headers()) == caller(&HeaderMap::new());
        let is_now = r.range_end.is_empty() && r.revision == 0 && !r.serializable;
        if !asks_for_all || !is_now || r.key.is_empty() {
            return Ok(None);
        }
        let question = kv::question(call, r);
        let began = leasing.answers.begin();
        let answer = match leasing.standing(&r.key) {
            Standing::Others => return Ok(None),
            Standing::Owned => {
                if let Some(answer) = leasing.answers.get(&question) {
                    return Ok(Some(answer));
                }
                let txn = TxnRequest {
                    success: vec![op(Request::RequestRange(r.clone()))],
                    ..TxnRequest::default()
                };
                first_range(self.own_txn(call.headers(), txn).await?)?
            }
            Standing::Free(lease, tried) => {
                let taking = Taking {
                    leasing,
                    key: &r.key,
                    tried,
                };
                self.take(taking, call, r, lease).await?
            }
        };
        let may_go = may_go(&answer);
        let answer = call::framed(&answer);
        if !may_go && leasing.since(&r.key) > 0 && answer.len() <= MAX_ANSWER {
            let keys = Keys(r.key.clone(), Bytes::new());
            leasing.answers.add(question, keys, answer.clone(), began);
        }
        Ok(Some(answer))
    }

    /// Reads a key, and takes it if it is nobody's. One under a lease may go by itself, and is never
    /// taken.
    async fn take(
        &self,
        taking: Taking<'_>,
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
            taking.done(answer.header.map_or(0, |header| header.revision));
            return first_range(answer);
        }
        let mut ranges = ranges(answer);
        let found = ranges.next();
        // An earlier try took it, and nobody was there any more to hear of that.
        let owner = ranges.next().and_then(|owner| owner.kvs.into_iter().next());
        if let Some(owner) = owner.filter(|owner| owner.lease == lease && owner.value != REVOKE) {
            taking.done(owner.create_revision);
        }
        found.ok_or_else(|| Status::internal(kv::ANOTHER))
    }

    /// Does a transaction when nobody else owns what it writes.
    pub(super) async fn write_owned(
        &self,
        leasing: &Leasing,
        call: &Call,
        txn: TxnRequest,
    ) -> Result<TxnResponse, Status> {
        let mut keys = Vec::new();
        kv::written(&txn, &mut keys);
        leasing.answers.writing(&keys);
        let writing = Writing { leasing, keys };
        let mut look = LOOK.0;
        loop {
            // Of ranges this proxy lets go too: what is in them is read less often than it is written.
            let (compare, failure) = writing
                .keys
                .iter()
                .map(|Keys(key, end)| {
                    let owner = leasing.prefix.key(key);
                    let end = leasing.prefix.end(end);
                    let before = if end.is_empty() {
                        leasing.since(key) + 1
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
            for owner in ranges(answer).flat_map(|range| range.kvs) {
                self.want(call.headers(), owner).await?;
            }
            sleep(look).await;
            look = (look * 2).min(LOOK.1);
        }
    }

    /// The same of one write; returns its answer, with its header beside.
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

    /// Asks an owner to let go.
    async fn want(&self, headers: &HeaderMap, owner: KeyValue) -> Result<(), Status> {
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

    /// Owns keys, as long as this proxy lives.
    pub(super) async fn own_keys(&self, leasing: &Leasing) {
        loop {
            if let Err(status) = self.own_keys_once(leasing).await {
                warn!(
                    error = status.message(),
                    "keys are owned no more; reads go to members until there is another lease"
                );
            }
            leasing.release_all();
            sleep(AGAIN).await;
        }
    }

    /// The same under one lease, until it is gone or nobody hears what others want.
    async fn own_keys_once(&self, leasing: &Leasing) -> Result<(), Status> {
        let asked = Instant::now();
        let grant = LeaseGrantRequest {
            ttl: TTL.into(),
            id: 0,
        };
        let granted: LeaseGrantResponse =
            self.own("/etcdserverpb.Lease/LeaseGrant", &grant).await?;
        let interest = Interest {
            key: leasing.prefix.key(&Bytes::new()),
            end: leasing.prefix.end(&Bytes::from_static(&[0])),
            prev_kv: false,
            needs_leader: false,
        };
        let from = granted.header.map_or(0, |header| header.revision) + 1;
        let (_asks, mut wishes) = self.feeds.open(&interest, from, &HeaderMap::new()).await?;
        let lease = granted.id;
        leasing.state.lock().session = Some(Session {
            lease,
            until: asked + ttl(),
        });
        let listen = async {
            while let Some(told) = wishes.message().await? {
                self.hear(leasing, lease, told).await?;
            }
            Err(Status::unavailable("the watch ended"))
        };
        let ended = tokio::select! {
            ended = listen => ended,
            ended = self.renew_until_lost(leasing, lease) => Err(ended),
        };
        leasing.release_all();
        // Or others would wait for its end.
        let revoke = LeaseRevokeRequest { id: lease };
        let _: Result<LeaseRevokeResponse, _> =
            self.own("/etcdserverpb.Lease/LeaseRevoke", &revoke).await;
        ended
    }

    async fn renew_until_lost(&self, leasing: &Leasing, lease: i64) -> Status {
        let headers = HeaderMap::new();
        loop {
            sleep(ttl() / RENEWALS).await;
            let asked = Instant::now();
            let renewed = self.renewals.renew(&self.members, &headers, lease);
            let renewed = timeout(CALL, renewed).await;
            let mut state = leasing.state.lock();
            let Some(session) = &mut state.session else {
                return Status::internal("there is no lease to renew");
            };
            match renewed {
                Ok(Ok(answer)) if answer.ttl > 0 => session.until = asked + ttl(),
                Ok(Ok(_)) => return Status::not_found("the lease is gone"),
                // There is time for another try.
                _ if session.until > Instant::now() => {}
                _ => return Status::unavailable("the lease was not renewed in time"),
            }
        }
    }

    /// Lets go of what others want.
    async fn hear(&self, leasing: &Leasing, lease: i64, told: WatchResponse) -> Result<(), Status> {
        if told.canceled {
            return Err(Status::aborted(told.cancel_reason));
        }
        for event in told.events {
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

    /// A transaction of the proxy's own, in somebody's name.
    async fn own_txn(
        &self,
        headers: &HeaderMap,
        mut txn: TxnRequest,
    ) -> Result<TxnResponse, Status> {
        self.namespace.txn(&mut txn);
        let call = Call::new("/etcdserverpb.KV/Txn", headers, &txn);
        let mut answer: TxnResponse = self.answer(&call).await?;
        self.sees(answer.header.as_ref());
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

/// Whether all owners of these keys, if there are any, became it before a revision.
fn owned_before(key: Bytes, range_end: Bytes, revision: i64) -> Compare {
    Compare {
        key,
        range_end,
        target: CompareTarget::Create.into(),
        result: CompareResult::Less.into(),
        target_union: Some(TargetUnion::CreateRevision(revision)),
    }
}

/// Whether this owner is still it.
fn owned_since(owner: &KeyValue) -> Compare {
    Compare {
        result: CompareResult::Equal.into(),
        ..owned_before(owner.key.clone(), Bytes::new(), owner.create_revision)
    }
}

fn ranges(answer: TxnResponse) -> impl Iterator<Item = RangeResponse> {
    let header = answer.header;
    answer
        .responses
        .into_iter()
        .filter_map(move |of| match of.response {
            Some(Response::ResponseRange(range)) => Some(RangeResponse { header, ..range }),
            _ => None,
        })
}

/// Whether what was found may go by itself, with a lease. Nobody would ask its owner for it.
fn may_go(answer: &RangeResponse) -> bool {
    let is_shown = answer.count == answer.kvs.len() as i64;
    !is_shown || answer.kvs.iter().any(|kv| kv.lease != 0)
}

fn first_range(answer: TxnResponse) -> Result<RangeResponse, Status> {
    let missing = || Status::internal(kv::ANOTHER);
    ranges(answer).next().ok_or_else(missing)
}
