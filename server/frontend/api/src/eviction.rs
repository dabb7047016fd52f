//! How an unhealthy member moves its clients to the others, and still serves those that know no other.
//!
//! A GOAWAY alone moves no client that balances its calls: it reconnects at once. A closed port would, but it also locks
//! out diagnosis, and clients with one endpoint. So:
//!
//! 1. In rounds, all connections get a GOAWAY, and watches end with an error after which clients resume them.
//! 2. A new connection waits for [`HANDSHAKE_DELAY`]. Clients use their other members meanwhile. gRPC's C core, as in
//!    Python, connects to its next address and stays there.
//! 3. Go and Java use the connection again. Its first call is refused so that they retry it, with another GOAWAY.
//! 4. If that same call comes back on a new connection, its client has no other member, and is served.

use std::{
    collections::VecDeque,
    hash::{DefaultHasher, Hash, Hasher},
    net::IpAddr,
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use http::HeaderMap;
use http2::{Admission, Head};
use tokio::{sync::watch, time::Instant};
use tonic::Status;

use crate::{deadline, gate::API_VERSION_KEY};

/// Longer than the 250 ms after which gRPC tries its next address, and shorter than the dial timeouts of tools.
pub const HANDSHAKE_DELAY: Duration = Duration::from_millis(400);
/// How much the times of a retry may differ from the expected ones.
const TOLERANCE: Duration = Duration::from_millis(200);
/// How long a refused call is remembered, and how many are.
const REFUSAL_LIFETIME: Duration = Duration::from_secs(2);
const MAX_REFUSALS: usize = 16_384;
/// The only error after which etcd's Go client repeats a write. It does so many times, and gRPC itself only once.
const GO_RETRY_MESSAGE: &str = "there is no connection available";
/// The calls that any member can answer. Others are meant for this one.
const MOVABLE_PATHS: [&[u8]; 7] = [
    b"/etcdserverpb.KV/",
    b"/etcdserverpb.Watch/",
    b"/etcdserverpb.Lease/",
    b"/etcdserverpb.Auth/",
    b"/etcdserverpb.Cluster/",
    b"/v3lockpb.",
    b"/v3electionpb.",
];
const STREAM_METHODS: [&[u8]; 4] = [b"/Watch", b"/LeaseKeepAlive", b"/RangeStream", b"/Observe"];

/// What is wrong with a member that drains its clients.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Trouble {
    /// Whether requests that need raft would only time out.
    pub is_blocked: bool,
    /// Whether the way to the leader is affected. Otherwise lease renewals work, because they need no disk.
    pub is_network: bool,
}

struct Refusal {
    /// The hash of the client's address, the path and the body.
    call: u64,
    deadline: Option<Instant>,
    at: Instant,
}

/// Whether a member drains its clients.
#[derive(Default)]
pub struct Eviction {
    /// Saves the requests of a healthy member a lock.
    is_draining: AtomicBool,
    /// Receivers are notified only of rounds.
    trouble: watch::Sender<Option<Trouble>>,
    refusals: Mutex<VecDeque<Refusal>>,
}

impl Eviction {
    /// Sets the member's state. With `begins_round`, its current clients are sent away.
    pub fn update(&self, trouble: Option<Trouble>, begins_round: bool) {
        self.is_draining.store(trouble.is_some(), Relaxed);
        self.trouble.send_if_modified(|current| {
            *current = trouble;
            begins_round
        });
    }

    /// `None` unless the member drains its clients.
    pub fn trouble(&self) -> Option<Trouble> {
        self.is_draining
            .load(Relaxed)
            .then(|| *self.trouble.borrow())
            .flatten()
    }

    /// Completes at the first round after this call whose trouble `matters`.
    pub fn next_round(
        &self,
        matters: fn(Trouble) -> bool,
    ) -> impl Future<Output = ()> + Send + use<> {
        let mut rounds = self.trouble.subscribe();
        async move {
            while rounds.changed().await.is_ok() {
                if rounds.borrow().is_some_and(matters) {
                    return;
                }
            }
            std::future::pending().await
        }
    }
}

/// One connection of a client.
pub struct Visit {
    /// The member's state.
    pub eviction: Arc<Eviction>,
    address: Option<IpAddr>,
    opened_at: Instant,
    /// Whether the client has shown that it knows no other member.
    may_stay: AtomicBool,
}

impl Visit {
    /// For a connection that has just been accepted from `address`.
    pub fn new(eviction: Arc<Eviction>, address: Option<IpAddr>) -> Self {
        Self {
            eviction,
            address,
            opened_at: Instant::now(),
            may_stay: AtomicBool::new(false),
        }
    }

    /// Decides on a request of this connection.
    pub fn admit(&self, head: &Head, body: &[u8]) -> Admission {
        if !self.eviction.is_draining.load(Relaxed) || self.may_stay.load(Relaxed) {
            return Admission::Serve;
        }
        let header = |name: &str| {
            head.fields()
                .find(|(key, _)| *key == name.as_bytes())
                .map(|(_, value)| value)
        };
        let path = head.path();
        // Other libraries would report the refusal to their application.
        let agent = String::from_utf8_lossy(header("user-agent").unwrap_or_default());
        let retries = agent.contains("grpc-go/") || agent.contains("grpc-java");
        if !retries || !MOVABLE_PATHS.iter().any(|prefix| path.starts_with(prefix)) {
            return Admission::Serve;
        }

        let deadline = header(deadline::TIMEOUT_HEADER).and_then(deadline::from_timeout_header);
        let admission = self.refuse_once(path, body, deadline);
        let is_stream = STREAM_METHODS.iter().any(|method| path.ends_with(method));
        let mut status = HeaderMap::new();
        if admission == Admission::Refuse
            && header(API_VERSION_KEY).is_some()
            && !is_stream
            && Status::unavailable(GO_RETRY_MESSAGE)
                .add_header(&mut status)
                .is_ok()
        {
            return Admission::Fail(Box::new(status));
        }
        admission
    }

    fn refuse_once(&self, path: &[u8], body: &[u8], deadline: Option<Instant>) -> Admission {
        let mut hasher = DefaultHasher::new();
        (self.address, path, body).hash(&mut hasher);
        let (call, now) = (hasher.finish(), Instant::now());
        let mut refusals = self
            .eviction
            .refusals
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        while refusals.len() >= MAX_REFUSALS
            || refusals
                .front()
                .is_some_and(|old| old.at + REFUSAL_LIFETIME < now)
        {
            refusals.pop_front();
        }

        // A retry has waited for this connection, and has kept its deadline.
        let is_retry_of = |refusal: &Refusal| {
            refusal.call == call
                && refusal.at + HANDSHAKE_DELAY / 2 <= now
                && match (refusal.deadline, deadline) {
                    (Some(old), Some(new)) => old.max(new) - old.min(new) < TOLERANCE,
                    (None, None) => now < self.opened_at + HANDSHAKE_DELAY + TOLERANCE,
                    _ => false,
                }
        };
        let Some(position) = refusals.iter().position(is_retry_of) else {
            refusals.push_back(Refusal {
                call,
                deadline,
                at: now,
            });
            return Admission::Refuse;
        };
        refusals.remove(position);

        // Without a deadline, it may as well be an equal call of a client that has other members.
        if deadline.is_none() {
            return Admission::ServeLast;
        }
        self.may_stay.store(true, Relaxed);
        Admission::Serve
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_a_retry_of_a_refused_call_is_served() {
        let eviction = Arc::new(Eviction::default());
        let call = async |body: &str, deadline| {
            let visit = Visit::new(Arc::clone(&eviction), None);
            tokio::time::sleep(HANDSHAKE_DELAY).await;
            visit.refuse_once(b"/put", body.as_bytes(), deadline)
        };
        let new_deadline = || Some(Instant::now() + Duration::from_secs(5));

        let deadline = new_deadline();
        assert_eq!(call("a", deadline).await, Admission::Refuse);
        assert_eq!(call("b", deadline).await, Admission::Refuse);
        assert_eq!(call("a", new_deadline()).await, Admission::Refuse);
        assert_eq!(call("a", deadline).await, Admission::Serve);

        assert_eq!(call("a", None).await, Admission::Refuse);
        assert_eq!(call("a", None).await, Admission::ServeLast);
        assert_eq!(call("a", None).await, Admission::Refuse);
        tokio::time::sleep(REFUSAL_LIFETIME).await;
        assert_eq!(call("a", None).await, Admission::Refuse);
    }
}
