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
//!
//! Step 4 is a guess. A wrong one costs a retry, or gives a call the service that etcd would give it.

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

use http::{HeaderMap, HeaderValue};
use http2::{Admission, Head};
use tokio::{sync::watch, time::Instant};
use tonic::Status;

use crate::{deadline, gate::API_VERSION_KEY};

/// Longer than the 250 ms after which gRPC tries its next address, and shorter than the dial timeouts of tools.
pub const HANDSHAKE_DELAY: Duration = Duration::from_millis(400);
/// A call with a shorter timeout cannot wait for two new connections.
const SHORT_TIMEOUT: Duration = Duration::from_millis(1500);
/// Go's client waits this long before its first retry, but only if it has a single endpoint.
const GO_BACKOFF: Duration = Duration::from_millis(25);
/// A call that has waited for its connection follows the handshake within this time. Go's client tries again if it is
/// late, so its limit can be tight.
const GO_WAKE_UP: Duration = Duration::from_millis(20);
const JAVA_WAKE_UP: Duration = Duration::from_millis(200);
/// How long a refused call is remembered, and how many are.
const REFUSAL_LIFETIME: Duration = Duration::from_secs(2);
const MAX_REFUSALS: usize = 16_384;
/// The only error after which etcd's Go client repeats a write. It does so many times, and gRPC itself only once.
const GO_RETRY_MESSAGE: &str = "there is no connection available";
/// `cairn grpc-proxy` sends this header while it has another member to try. It comes back with a refusal.
const REDIRECT_HEADER: &str = "cairn-redirect";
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

/// What identifies a call and its retries.
#[derive(Clone, Copy)]
struct Call {
    /// The hash of the client's address, the path and the body. All streams of a method have the same.
    hash: u64,
    deadline: Option<Instant>,
    at: Instant,
    /// Whether it seems to have waited for its connection.
    has_waited: bool,
    /// Whether its client repeats it after [`GO_RETRY_MESSAGE`].
    is_go_unary: bool,
}

impl Call {
    /// Whether this call has kept the deadline of `old`. An equal new call has moved it by the time between the two.
    fn has_deadline_of(&self, old: &Self) -> bool {
        let deadlines = self.deadline.zip(old.deadline);
        deadlines.is_some_and(|(new, first)| {
            new.max(first) - new.min(first) <= (self.at - old.at).min(HANDSHAKE_DELAY) / 2
        })
    }
}

/// Whether a member drains its clients.
#[derive(Default)]
pub struct Eviction {
    /// Saves the requests of a healthy member a lock.
    is_draining: AtomicBool,
    /// Receivers are notified only of rounds.
    trouble: watch::Sender<Option<Trouble>>,
    refusals: Mutex<VecDeque<Call>>,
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
    /// Whether the client has shown that it knows no other member.
    may_stay: AtomicBool,
    /// Whether it has made a call during a drain.
    has_called: AtomicBool,
}

impl Visit {
    /// For a connection that has just been accepted from `address`.
    pub fn new(eviction: Arc<Eviction>, address: Option<IpAddr>) -> Self {
        Self {
            eviction,
            address,
            may_stay: AtomicBool::new(false),
            has_called: AtomicBool::new(false),
        }
    }

    /// Completes when the connection is to get a GOAWAY. Call it at the handshake.
    pub fn end(self: Arc<Self>) -> impl Future<Output = ()> + Send {
        let round = self.eviction.next_round(|_| true);
        // Even the refusals of such a member are late. So no connection stays open to attract a call.
        let is_late = self
            .eviction
            .trouble()
            .is_some_and(|trouble| trouble.is_network && !trouble.is_blocked);
        async move {
            if is_late {
                Box::pin(tokio::time::sleep(GO_WAKE_UP)).await;
            }
            if !is_late || self.has_called.load(Relaxed) {
                round.await;
            }
        }
    }

    /// Decides on a request of this connection.
    pub fn admit(&self, head: &Head, body: &[u8], connection_age: Duration) -> Admission {
        if !self.eviction.is_draining.load(Relaxed) || self.may_stay.load(Relaxed) {
            return Admission::Serve;
        }
        self.has_called.store(true, Relaxed);
        let header = |name: &str| {
            head.fields()
                .find(|(key, _)| *key == name.as_bytes())
                .map(|(_, value)| value)
        };
        let mut status = Box::new(HeaderMap::new());
        if header(REDIRECT_HEADER).is_some()
            && crate::status::from_error(state::Error::MemberUnhealthy)
                .add_header(&mut status)
                .is_ok()
        {
            status.insert(REDIRECT_HEADER, HeaderValue::from_static("true"));
            return Admission::Fail(status);
        }

        let path = head.path();
        // Other libraries would report the refusal to their application.
        let agent = String::from_utf8_lossy(header("user-agent").unwrap_or_default());
        let is_go = agent.contains("grpc-go/");
        let retries = is_go || agent.contains("grpc-java");
        if !retries || !MOVABLE_PATHS.iter().any(|prefix| path.starts_with(prefix)) {
            return Admission::Serve;
        }

        let mut hasher = DefaultHasher::new();
        (self.address, path, body).hash(&mut hasher);
        let is_stream = STREAM_METHODS.iter().any(|method| path.ends_with(method));
        self.decide(Call {
            hash: hasher.finish(),
            deadline: header(deadline::TIMEOUT_HEADER).and_then(deadline::from_timeout_header),
            at: Instant::now(),
            has_waited: connection_age < if is_go { GO_WAKE_UP } else { JAVA_WAKE_UP },
            is_go_unary: header(API_VERSION_KEY).is_some() && !is_stream,
        })
    }

    fn decide(&self, call: Call) -> Admission {
        let is_blocked = self
            .eviction
            .trouble()
            .is_some_and(|trouble| trouble.is_blocked);
        let mut refusals = self
            .eviction
            .refusals
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        while refusals.len() >= MAX_REFUSALS
            || refusals
                .front()
                .is_some_and(|old| old.at + REFUSAL_LIFETIME < call.at)
        {
            refusals.pop_front();
        }
        let equal = refusals.iter().filter(|old| old.hash == call.hash);
        let retry_after = equal
            .clone()
            .rfind(|old| call.has_deadline_of(old))
            .map(|old| call.at - old.at);

        if retry_after.is_some_and(|after| after >= HANDSHAKE_DELAY) {
            self.may_stay.store(true, Relaxed);
            return Admission::Serve;
        }
        // Without a deadline, it may as well be an equal call of a client that has other members. A blocked member would
        // fail that, so it wants to see the call wait twice.
        let is_proof =
            |old: &Call| old.at + HANDSHAKE_DELAY <= call.at && (old.has_waited || !is_blocked);
        if call.deadline.is_none() && call.has_waited && equal.clone().any(is_proof) {
            return Admission::ServeLast;
        }
        // A hurried call is retried on this connection. If it comes back without a backoff, its client has other members.
        let is_hurried = call
            .deadline
            .is_some_and(|deadline| deadline < call.at + SHORT_TIMEOUT);
        let has_backed_off = retry_after.is_some_and(|after| after >= GO_BACKOFF * 3 / 4);
        if is_hurried && (has_backed_off || (!call.is_go_unary && !is_blocked)) {
            return Admission::Serve;
        }

        refusals.push_back(call);
        let mut status = Box::new(HeaderMap::new());
        if !call.is_go_unary
            || Status::unavailable(GO_RETRY_MESSAGE)
                .add_header(&mut status)
                .is_err()
        {
            Admission::Refuse
        } else if is_hurried && retry_after.is_none() {
            Admission::Fail(status)
        } else {
            Admission::FailLast(status)
        }
    }
}

#[cfg(test)]
mod tests {
    use Admission::{Fail, FailLast, Refuse, Serve, ServeLast};

    use super::*;

    /// The admissions of equal calls on new connections, each as (arrival, deadline, has waited), in milliseconds.
    fn admit<const N: usize>(
        is_blocked: bool,
        calls: [(u64, Option<u64>, bool); N],
    ) -> [Admission; N] {
        let eviction = Arc::new(Eviction::default());
        eviction.update(
            Some(Trouble {
                is_blocked,
                is_network: false,
            }),
            true,
        );
        let start = Instant::now();
        let time = |millis| start + Duration::from_millis(millis);
        calls.map(|(at, deadline, has_waited)| {
            let call = Call {
                hash: 1,
                deadline: deadline.map(time),
                at: time(at),
                has_waited,
                is_go_unary: deadline.is_some(),
            };
            Visit::new(Arc::clone(&eviction), None).decide(call)
        })
    }

    #[test]
    fn retry_is_known_by_its_deadline() {
        let calls = [
            (0, Some(5000), true),
            (410, Some(5410), true),
            (820, Some(5411), true),
        ];
        assert!(matches!(
            admit(false, calls),
            [FailLast(_), FailLast(_), Serve]
        ));
    }

    #[test]
    fn hurried_call_is_served_only_after_a_backoff() {
        let calls = [
            (0, Some(300), false),
            (25, Some(300), false),
            (50, Some(350), false),
            (51, Some(350), false),
        ];
        assert!(matches!(
            admit(false, calls),
            [Fail(_), Serve, Fail(_), FailLast(_)]
        ));
    }

    #[test]
    fn stream_is_served_only_if_it_has_waited() {
        let calls = [
            (0, None, false),
            (500, None, false),
            (1000, None, true),
            (1500, None, true),
            (9000, None, true),
        ];
        assert_eq!(
            admit(false, calls),
            [Refuse, Refuse, ServeLast, ServeLast, Refuse]
        );
        assert_eq!(
            admit(true, calls),
            [Refuse, Refuse, Refuse, ServeLast, Refuse]
        );
    }
}
