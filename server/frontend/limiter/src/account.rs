//! An account holds the limits and the usage of one client or one key prefix.

use std::{
    fmt,
    net::IpAddr,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use parking_lot::{Mutex, MutexGuard};
use tokio::{sync::Semaphore, time::Instant};

use crate::{Reason, Refusal, Rule, StorageUsage, bucket::Bucket, stored::TrackedPrefix};

/// The client or prefix that the account belongs to.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Subject {
    /// An etcd user, or the common name of a certificate.
    User(Arc<str>),
    /// A client without a user name, identified by its IP address. `None` on a unix socket.
    Address(Option<IpAddr>),
    /// All clients beyond [`crate::MAX_ACCOUNTS`], which share one account.
    Others,
    /// All calls that use keys with this prefix.
    Prefix(Arc<str>),
}

impl Subject {
    /// "user", "address" or "prefix".
    pub fn kind(&self) -> &'static str {
        match self {
            Self::User(_) => "user",
            Self::Address(_) | Self::Others => "address",
            Self::Prefix(_) => "prefix",
        }
    }

    /// The name that rules match.
    pub fn name(&self) -> String {
        match self {
            Self::User(name) | Self::Prefix(name) => name.to_string(),
            Self::Address(Some(address)) => address.to_string(),
            Self::Address(None) => "unix".to_owned(),
            Self::Others => "others".to_owned(),
        }
    }
}

impl fmt::Display for Subject {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {:?}", self.kind(), self.name())
    }
}

/// What an account has used. Totals count from its creation.
#[derive(Clone, Debug, PartialEq)]
pub struct Usage {
    /// The client or prefix that the account belongs to.
    pub subject: Subject,
    /// The account's limits.
    pub rule: Rule,
    /// Requests that were admitted.
    pub requests: u64,
    /// Admitted requests that had to wait.
    pub delayed: u64,
    /// Requests that were refused.
    pub refused: u64,
    /// Bytes of requests, responses and events.
    pub bytes: u64,
    /// Requests that are running, not counting streams and locks.
    pub running: u64,
    /// Watchers that exist now.
    pub watches: u64,
    /// Existing leases that were granted through this member.
    pub leases: u64,
    /// Bytes stored under the account's prefix; `None` without a storage limit, or until they are counted.
    pub stored_bytes: Option<u64>,
}

/// The account of a client or a prefix.
pub struct Account {
    pub(crate) id: u64,
    subject: Subject,
    state: Mutex<State>,
}

/// The limit on the bytes under a prefix.
#[derive(Clone)]
pub(crate) struct StorageLimit {
    pub prefix: TrackedPrefix,
    pub bytes: u64,
}

/// An account's rule, the state that enforces it, and the counters for [`Usage`].
#[derive(Default)]
pub(crate) struct State {
    pub rule: Rule,
    pub request_bucket: Option<Bucket>,
    pub byte_bucket: Option<Bucket>,
    pub concurrency: Option<Arc<Semaphore>>,
    pub storage_limit: Option<StorageLimit>,
    /// The estimated memory of the account's waiting calls.
    pub waiting_bytes: usize,
    /// A moving average of the size of the account's responses.
    pub average_response_bytes: usize,
    /// A moving average of the duration of the account's writes.
    pub average_write_time: Duration,
    pub last_called_at: Option<Instant>,
    /// This and the next three counters are totals. `running`, `watches` and `leases` are current numbers.
    pub requests: u64,
    pub delayed: u64,
    pub refused: u64,
    pub bytes: u64,
    pub running: u64,
    watches: u64,
    leases: u64,
}

impl Account {
    pub(crate) fn new(subject: Subject) -> Arc<Self> {
        static NEXT_ID: AtomicU64 = AtomicU64::new(0);
        let state = State {
            last_called_at: Some(Instant::now()),
            ..State::default()
        };
        Arc::new(Self {
            id: NEXT_ID.fetch_add(1, Ordering::Relaxed),
            subject,
            state: Mutex::new(state),
        })
    }

    /// The client or prefix that the account belongs to.
    pub fn subject(&self) -> &Subject {
        &self.subject
    }

    pub(crate) fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// Applies new limits. The token buckets keep their tokens or their debt.
    pub(crate) fn set_rule(&self, rule: Rule, storage_limit: Option<StorageLimit>) {
        let mut state = self.lock();
        let old_request_bucket = state.request_bucket;
        let old_byte_bucket = state.byte_bucket;
        state.request_bucket = rule
            .requests_per_second
            .map(|per_second| Bucket::new(per_second, rule.burst(), old_request_bucket));
        // The bucket for bytes holds one second's worth.
        let bytes_per_second = rule.bytes_per_second.map(|size| size.0 as f64);
        state.byte_bucket =
            bytes_per_second.map(|per_second| Bucket::new(per_second, per_second, old_byte_bucket));
        if rule.concurrent_requests != state.rule.concurrent_requests {
            // Calls that run or wait finish under the old limit.
            let permits = rule.concurrent_requests;
            state.concurrency = permits.map(|permits| Arc::new(Semaphore::new(permits as usize)));
        }
        state.storage_limit = storage_limit;
        state.rule = rule;
    }

    pub(crate) fn idle_for(&self) -> Duration {
        let last_called_at = self.lock().last_called_at;
        last_called_at.map_or(Duration::MAX, |last_called_at| last_called_at.elapsed())
    }

    pub(crate) fn usage(&self, storage_usage: &StorageUsage) -> Usage {
        let state = self.lock();
        let storage_limit = state.storage_limit.as_ref();
        Usage {
            subject: self.subject.clone(),
            rule: state.rule.clone(),
            requests: state.requests,
            delayed: state.delayed,
            refused: state.refused,
            bytes: state.bytes,
            running: state.running,
            watches: state.watches,
            leases: state.leases,
            stored_bytes: storage_limit
                .and_then(|storage_limit| storage_usage.bytes(&storage_limit.prefix)),
        }
    }

    /// Counts bytes that a stream has sent.
    pub fn count_sent(&self, bytes: usize) {
        let mut state = self.lock();
        state.bytes += bytes as u64;
        if let Some(bucket) = &mut state.byte_bucket {
            bucket.take(bytes as f64, Instant::now());
        }
    }

    /// Waits until the account's byte bucket is out of debt, so that a stream may send again. Cancel-safe.
    pub async fn wait_to_send(&self) {
        /// A long wait is checked again at this interval, in case the limit was raised.
        const RECHECK: Duration = Duration::from_secs(1);
        loop {
            let bucket = self.lock().byte_bucket;
            // Waiting for zero tokens means waiting until the debt is repaid.
            match bucket.map(|mut bucket| bucket.time_until_available(0.0, Instant::now())) {
                None | Some(Duration::ZERO) => return,
                Some(wait) if wait <= RECHECK => return tokio::time::sleep(wait).await,
                Some(_) => tokio::time::sleep(RECHECK).await,
            }
        }
    }

    /// Counts a watcher until the result is dropped.
    ///
    /// # Errors
    /// The account already has its maximum number of watchers.
    pub fn hold_watch(self: &Arc<Self>) -> Result<LimitSlot, Refusal> {
        self.hold(Resource::Watch)
    }

    /// Counts a lease until the result is dropped.
    ///
    /// # Errors
    /// The account already has its maximum number of leases.
    pub fn hold_lease(self: &Arc<Self>) -> Result<LimitSlot, Refusal> {
        self.hold(Resource::Lease)
    }

    fn hold(self: &Arc<Self>, resource: Resource) -> Result<LimitSlot, Refusal> {
        let mut state = self.lock();
        let (limit, to_reason): (_, fn(u64) -> Reason) = match resource {
            Resource::Watch => (state.rule.watches, Reason::Watches),
            Resource::Lease => (state.rule.leases, Reason::Leases),
        };
        let counter = resource.counter(&mut state);
        if let Some(limit) = limit.filter(|limit| *counter >= *limit) {
            // `refuse` takes the lock itself.
            drop(state);
            return Err(self.refuse(to_reason(limit), None));
        }
        *counter += 1;
        Ok(LimitSlot(Arc::clone(self), resource))
    }

    /// Counts and builds a refusal. `retry_after` is `None` if waiting does not help.
    pub(crate) fn refuse(&self, reason: Reason, retry_after: Option<Duration>) -> Refusal {
        self.lock().refused += 1;
        Refusal {
            subject: self.subject.clone(),
            reason,
            retry_after,
        }
    }
}

#[derive(Clone, Copy)]
enum Resource {
    Watch,
    Lease,
}

impl Resource {
    fn counter(self, state: &mut State) -> &mut u64 {
        match self {
            Self::Watch => &mut state.watches,
            Self::Lease => &mut state.leases,
        }
    }
}

/// Counts one watcher or lease toward an account's limit until it is dropped.
pub struct LimitSlot(Arc<Account>, Resource);

impl Drop for LimitSlot {
    fn drop(&mut self) {
        let Self(account, resource) = self;
        *resource.counter(&mut account.lock()) -= 1;
    }
}
