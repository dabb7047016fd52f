//! What one client or prefix uses, and its limits.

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

use crate::{Reason, Refusal, Rule, Stored, bucket::Bucket, stored::CountedPrefix};

/// The client or prefix that the account belongs to.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Subject {
    /// An etcd user, or the common name of a certificate.
    User(Arc<str>),
    /// A client without a name. `None` on a unix socket.
    Address(Option<IpAddr>),
    /// The clients beyond [`crate::MAX_ACCOUNTS`].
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
    /// Its limits.
    pub rule: Rule,
    /// Requests that were admitted.
    pub requests: u64,
    /// Those of them that had to wait.
    pub delayed: u64,
    /// Requests that were refused.
    pub refused: u64,
    /// Bytes of requests, responses and events.
    pub bytes: u64,
    /// Short requests that run now.
    pub running: u64,
    /// Watchers that exist now.
    pub watches: u64,
    /// Leases that exist now, of those that were granted through this member.
    pub leases: u64,
    /// Bytes of its keys, if they are limited and counted.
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
    pub prefix: CountedPrefix,
    pub bytes: u64,
}

#[derive(Default)]
pub(crate) struct State {
    pub rule: Rule,
    pub request_rate: Option<Bucket>,
    pub byte_rate: Option<Bucket>,
    pub concurrency: Option<Arc<Semaphore>>,
    pub storage_limit: Option<StorageLimit>,
    /// The cost of the calls that wait.
    pub waiting_bytes: usize,
    /// A moving average of its responses.
    pub response_bytes: usize,
    /// A moving average of how long its writes run.
    pub write_time: Duration,
    pub called_at: Option<Instant>,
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
            called_at: Some(Instant::now()),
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

    pub(crate) fn set_rule(&self, rule: Rule, storage_limit: Option<StorageLimit>) {
        let mut state = self.lock();
        let old_request_rate = state.request_rate;
        let old_byte_rate = state.byte_rate;
        let rate = rule.requests_per_second;
        state.request_rate = rate.map(|rate| Bucket::new(rate, rule.burst(), old_request_rate));
        let rate = rule.bytes_per_second.map(|rate| rate.0 as f64);
        state.byte_rate = rate.map(|rate| Bucket::new(rate, rate, old_byte_rate));
        if rule.concurrent_requests != state.rule.concurrent_requests {
            // Calls that run or wait finish under the old limit.
            let permits = rule.concurrent_requests;
            state.concurrency = permits.map(|permits| Arc::new(Semaphore::new(permits as usize)));
        }
        state.storage_limit = storage_limit;
        state.rule = rule;
    }

    pub(crate) fn idle_for(&self) -> Duration {
        let called_at = self.lock().called_at;
        called_at.map_or(Duration::MAX, |called_at| called_at.elapsed())
    }

    pub(crate) fn usage(&self, stored: &Stored) -> Usage {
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
                .and_then(|storage_limit| stored.bytes(&storage_limit.prefix)),
        }
    }

    /// Counts bytes that a stream has sent.
    pub fn count_sent(&self, bytes: usize) {
        let mut state = self.lock();
        state.bytes += bytes as u64;
        if let Some(bucket) = &mut state.byte_rate {
            bucket.take(bytes as f64, Instant::now());
        }
    }

    /// Waits until a stream may send again. Cancel-safe.
    pub async fn wait_to_send(&self) {
        /// A limit that is raised meanwhile applies after this time.
        const RECHECK: Duration = Duration::from_secs(1);
        loop {
            let bucket = self.lock().byte_rate;
            match bucket.map(|mut bucket| bucket.wait_for(0.0, Instant::now())) {
                None | Some(Duration::ZERO) => return,
                Some(wait) if wait <= RECHECK => return tokio::time::sleep(wait).await,
                Some(_) => tokio::time::sleep(RECHECK).await,
            }
        }
    }

    /// Counts a watcher until the result is dropped.
    ///
    /// # Errors
    /// It has its maximum number of watchers.
    pub fn hold_watch(self: &Arc<Self>) -> Result<Held, Refusal> {
        self.hold(Resource::Watch)
    }

    /// Counts a lease until the result is dropped.
    ///
    /// # Errors
    /// It has its maximum number of leases.
    pub fn hold_lease(self: &Arc<Self>) -> Result<Held, Refusal> {
        self.hold(Resource::Lease)
    }

    fn hold(self: &Arc<Self>, resource: Resource) -> Result<Held, Refusal> {
        let mut state = self.lock();
        let (limit, reason): (_, fn(u64) -> Reason) = match resource {
            Resource::Watch => (state.rule.watches, Reason::Watches),
            Resource::Lease => (state.rule.leases, Reason::Leases),
        };
        let count = resource.count(&mut state);
        if let Some(limit) = limit.filter(|limit| *count >= *limit) {
            drop(state);
            return Err(self.refuse(reason(limit), None));
        }
        *count += 1;
        Ok(Held(Arc::clone(self), resource))
    }

    /// Counts a refusal.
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
    fn count(self, state: &mut State) -> &mut u64 {
        match self {
            Self::Watch => &mut state.watches,
            Self::Lease => &mut state.leases,
        }
    }
}

/// A watcher or a lease that an account has.
pub struct Held(Arc<Account>, Resource);

impl Drop for Held {
    fn drop(&mut self) {
        *self.1.count(&mut self.0.lock()) -= 1;
    }
}
