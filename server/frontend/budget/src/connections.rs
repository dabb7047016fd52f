//! The connections: which client each belongs to, its unread responses, and which ones are closed when they hold too much.

use std::{
    hash::{BuildHasher, Hash, RandomState},
    net::IpAddr,
    sync::{
        Arc, LazyLock, Weak,
        atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use parking_lot::Mutex;
use rustc_hash::FxHashMap;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use crate::{
    ArrivingRequest, Budget, CALL_BYTES, Exhausted, Held, MIN_COUNTED_BYTES, STREAM_BYTES,
    pool::Use,
};

/// The memory of a connection without calls, and what TLS adds.
const CONNECTION_BYTES: usize = 7 << 10;
const TLS_BYTES: usize = 10 << 10;

/// While memory is short, a client is disconnected if it reads less than [`MIN_READ_BYTES`] in this time.
const SLOW_CLIENT_TIMEOUT: Duration = Duration::from_secs(10);
/// Even a client on a slow network reads this much within [`SLOW_CLIENT_TIMEOUT`].
const MIN_READ_BYTES: usize = 256 << 10;
/// When no further connection fits, a client that has more than one of this many loses some.
const CONNECTIONS_PER_FAIR_ONE: usize = 4;
/// One of this many connections is closed at once then, because the search for them visits all.
const CONNECTIONS_PER_CLOSED_ONE: usize = 64;
/// A new connection has this long for its first call. When a fleet reconnects, its old connections fill all places for a
/// moment.
const FIRST_CALL_TIME: Duration = Duration::from_secs(2);
/// The values of [`Connection::user`] that name no user.
const NO_USER: u64 = 0;
const SEVERAL_USERS: u64 = 1;

/// The owner of what a call holds: a connection, and its identity, which is a user, a certificate's name or an address.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Client {
    pub(crate) identity: u64,
    pub(crate) connection: u64,
    /// Its identity's share of [`crate::Seats`]. 0 in all other pools.
    pub(crate) weight: u32,
}

impl Client {
    /// The server itself, and its peers.
    pub const SERVER: Self = Self {
        identity: 0,
        connection: 0,
        weight: 0,
    };

    /// The same connection, as that of an account with a weight. A proxy's connection has calls of many accounts.
    pub fn weighted(self, account: u64, weight: u32) -> Self {
        Self {
            identity: account,
            weight,
            ..self
        }
    }

    #[cfg(test)]
    pub(crate) fn named(name: &str) -> Self {
        Self {
            identity: identity_of(name),
            ..Self::SERVER
        }
    }
}

/// The key is random, so a client cannot choose a name that counts as another client's.
fn identity_of(name: impl Hash) -> u64 {
    static KEY: LazyLock<RandomState> = LazyLock::new(RandomState::new);
    KEY.hash_one(name).max(SEVERAL_USERS + 1)
}

/// The time since the first call of this function, which is at least 1.
fn now_millis() -> u64 {
    static START: LazyLock<Instant> = LazyLock::new(Instant::now);
    START.elapsed().as_millis() as u64 + 1
}

/// All connections.
#[derive(Debug, Default)]
pub(crate) struct Connections {
    /// The oldest is first.
    all: Mutex<Vec<Weak<Connection>>>,
    last_id: AtomicU64,
}

/// One connection.
#[derive(Debug)]
pub struct Connection {
    pub(crate) budget: Budget,
    id: u64,
    memory: Mutex<Held>,
    /// `None` on a unix socket.
    address: Option<IpAddr>,
    /// The identity of its certificate, or else of its address.
    origin: AtomicU64,
    /// The identity of the only user that has called on it.
    user: AtomicU64,
    has_called: AtomicBool,
    /// When it was accepted, or has finished its TLS handshake.
    opened_at: Mutex<Instant>,
    /// When the last request arrived, also one that is not counted as a call; 0 if none has.
    used_at: AtomicU64,
    /// Its place among the busy connections, which its open calls share.
    place: Mutex<Weak<Held>>,
    /// Bytes of responses that the client has not read yet.
    unread_bytes: AtomicUsize,
    /// The part of `unread_bytes` that is in small responses.
    small_responses: Mutex<Held>,
    /// How often `unread_bytes` dropped to zero. A client that catches up during a check is not slow.
    times_caught_up: AtomicUsize,
    /// Bytes that the client has read.
    read_bytes: AtomicUsize,
    must_close: CancellationToken,
    /// Set once it is a websocket, whose library collects each message before any call sees it.
    pub(crate) arriving_message: Mutex<Option<ArrivingRequest>>,
}

/// Counts a call as open until it is dropped.
#[derive(Debug)]
pub struct OpenCall {
    _memory: Held,
    _place: Option<Arc<Held>>,
}

/// A response, or a chunk of one, that its client has not read yet.
#[derive(Debug)]
pub struct UnreadResponse {
    connection: Arc<Connection>,
    held: Held,
}

impl Budget {
    /// Registers a connection.
    pub fn add_connection(&self, address: Option<IpAddr>) -> Arc<Connection> {
        let address = address.map(|address| address.to_canonical());
        let client = Client {
            identity: identity_of(address),
            connection: self.pools.connections.last_id.fetch_add(1, Relaxed) + 1,
            weight: 0,
        };
        let memory = &self.pools.memory;
        let connection = Arc::new(Connection {
            budget: self.clone(),
            id: client.connection,
            memory: Mutex::new(memory.hold(client, Use::Standing, CONNECTION_BYTES)),
            address,
            origin: AtomicU64::new(client.identity),
            user: AtomicU64::new(NO_USER),
            has_called: AtomicBool::new(false),
            opened_at: Mutex::new(Instant::now()),
            used_at: AtomicU64::new(0),
            place: Mutex::default(),
            unread_bytes: AtomicUsize::new(0),
            small_responses: Mutex::new(memory.hold(client, Use::Work, 0)),
            times_caught_up: AtomicUsize::new(0),
            read_bytes: AtomicUsize::new(0),
            must_close: CancellationToken::new(),
            arriving_message: Mutex::default(),
        });
        let mut all = self.pools.connections.all.lock();
        // Remove closed connections only before the vector would grow, which keeps the average cost low.
        if all.len() == all.capacity() {
            all.retain(|connection| connection.strong_count() > 0);
        }
        all.push(Arc::downgrade(&connection));
        connection
    }

    fn open_connections(&self) -> Vec<Arc<Connection>> {
        let all = self.pools.connections.all.lock();
        let open = all.iter().filter_map(Weak::upgrade);
        open.filter(|connection| !connection.must_close.is_cancelled())
            .collect()
    }

    /// Whether connections, streams and watchers leave memory for a further connection.
    pub fn has_memory_for_connection(&self) -> bool {
        !self.pools.memory.is_occupied()
    }

    /// Call this when no further connection fits. If one identity has a large part of all connections, closes some of
    /// them that are not new and have no open call: first those that were never used, then those that have been idle longest.
    pub fn make_room_for_connection(&self) {
        let open = self.open_connections();
        let total = open.len();
        let mut by_identity: FxHashMap<u64, Vec<Arc<Connection>>> = FxHashMap::default();
        for connection in open {
            let own = by_identity.entry(connection.client().identity);
            own.or_default().push(connection);
        }
        let most = by_identity.into_values().max_by_key(Vec::len);
        let Some(mut most) = most.filter(|most| most.len() * CONNECTIONS_PER_FAIR_ONE > total)
        else {
            return;
        };

        let count = most.len();
        most.retain(|connection| {
            // A response may outlast its call.
            connection.place.lock().strong_count() == 0
                && connection.unread_bytes.load(Relaxed) == 0
                && connection.opened_at.lock().elapsed() >= FIRST_CALL_TIME
        });
        most.sort_by_cached_key(|connection| connection.used_at.load(Relaxed));
        most.truncate(total.div_ceil(CONNECTIONS_PER_CLOSED_ONE));
        if let Some(first) = most.first() {
            warn!(
                address = first.address_text(),
                "client-connections" = count,
                closed = most.len(),
                "no further connection fits; closing idle ones of the client that has most"
            );
        }
        for connection in most {
            connection.must_close.cancel();
        }
    }

    /// If memory `is_short` now and in ten seconds, disconnects the clients that have read too little in between.
    pub async fn disconnect_slow_clients(&self, is_short: impl Fn() -> bool) {
        if !is_short() {
            return;
        }
        let progress = |connection: &Connection| {
            [&connection.read_bytes, &connection.times_caught_up].map(|count| count.load(Relaxed))
        };
        let behind: Vec<_> = self
            .open_connections()
            .iter()
            .filter(|connection| connection.unread_bytes.load(Relaxed) > 0)
            .map(|connection| (Arc::downgrade(connection), progress(connection)))
            .collect();
        sleep(SLOW_CLIENT_TIMEOUT).await;
        if !is_short() {
            return;
        }

        for (connection, [read_before, caught_up_before]) in behind {
            let Some(connection) = connection.upgrade() else {
                continue;
            };
            let [read, caught_up] = progress(&connection);
            let read_bytes = read.wrapping_sub(read_before);
            if caught_up == caught_up_before && read_bytes < MIN_READ_BYTES {
                info!(
                    address = connection.address_text(),
                    "waiting-bytes" = connection.unread_bytes.load(Relaxed),
                    "taken-bytes" = read_bytes,
                    "disconnected a slow client: it does not read its responses, and other clients wait for memory"
                );
                connection.must_close.cancel();
            }
        }
    }
}

impl Connection {
    /// The owner of what its calls hold. Its identity is its user, or else its certificate's name, or else its address. A
    /// connection with several users, such as a proxy's, belongs to none of them.
    pub fn client(&self) -> Client {
        let identity = match self.user.load(Relaxed) {
            NO_USER | SEVERAL_USERS => self.origin.load(Relaxed),
            user => user,
        };
        Client {
            identity,
            connection: self.id,
            weight: 0,
        }
    }

    /// Records that a request has arrived.
    pub fn mark_used(&self) {
        self.used_at.store(now_millis(), Relaxed);
    }

    /// Records that it uses TLS.
    pub fn count_tls(&self) {
        self.memory.lock().resize(CONNECTION_BYTES + TLS_BYTES);
        *self.opened_at.lock() = Instant::now();
    }

    /// Records the name in its verified certificate.
    pub fn set_certificate_name(&self, name: &str) {
        self.origin.store(identity_of(name), Relaxed);
    }

    /// Records that a user has proved its name in a call.
    pub fn add_user(&self, name: &str) {
        let user = identity_of(name);
        // An error means that nothing changes.
        let _ = self.user.fetch_update(Relaxed, Relaxed, |known| {
            (known != user).then_some(if known == NO_USER {
                user
            } else {
                SEVERAL_USERS
            })
        });
    }

    /// Is canceled when the listener must close the connection.
    pub fn must_close(&self) -> &CancellationToken {
        &self.must_close
    }

    fn address_text(&self) -> String {
        self.address
            .map_or_else(|| "unix".to_owned(), |address| address.to_string())
    }

    /// Counts a call as open. One that `is_lasting` is a stream, or waits for other callers.
    ///
    /// The call waits while its identity has nearly all connections that the server can have. A first call that is not
    /// lasting is never delayed or refused, because it may prove that the connection has another identity than its address.
    ///
    /// # Errors
    /// The memory is used up.
    pub async fn begin_call(&self, is_lasting: bool) -> Result<OpenCall, Exhausted> {
        let (budget, client) = (&self.budget, self.client());
        if !self.has_called.swap(true, Relaxed) && !is_lasting {
            return Ok(OpenCall {
                _memory: budget.pools.memory.hold(client, Use::Request, CALL_BYTES),
                _place: None,
            });
        }
        let memory = if is_lasting {
            budget.take_memory(client, Use::Standing, STREAM_BYTES)?
        } else {
            budget.take_memory(client, Use::Request, CALL_BYTES)?
        };
        let shared = self.place.lock().upgrade();
        let place = match shared {
            Some(place) => place,
            None => {
                let own = Arc::new(Box::pin(budget.pools.busy_connections.take(client, 1)).await);
                let mut place = self.place.lock();
                // Another call of the connection may have got one meanwhile.
                place.upgrade().unwrap_or_else(|| {
                    *place = Arc::downgrade(&own);
                    own
                })
            }
        };
        Ok(OpenCall {
            _memory: memory,
            _place: Some(place),
        })
    }

    /// Counts a response, or a chunk of one, unless it is small.
    ///
    /// Some responses cannot wait before they are built, such as those of writes. A connection that leaves them unread
    /// until the budget is exceeded is closed.
    pub fn count_response(self: &Arc<Self>, bytes: usize) -> Option<UnreadResponse> {
        let client = self.client();
        let held = self.budget.count_built(client, bytes)?;
        let unread_before = self.unread_bytes.fetch_add(bytes, Relaxed);
        if unread_before > 0
            && self.budget.pools.memory.is_overdrawn_by(client)
            && !self.must_close.is_cancelled()
        {
            warn!(
                address = self.address_text(),
                "waiting-bytes" = unread_before,
                "disconnected a client: its unread responses exceed --cairn-client-memory-bytes"
            );
            self.must_close.cancel();
        }
        Some(UnreadResponse {
            connection: Arc::clone(self),
            held,
        })
    }

    /// Sets the bytes of unread small responses in this connection. Returns whether there is room for more.
    pub fn set_small_response_bytes(&self, bytes: usize) -> bool {
        let mut held = self.small_responses.lock();
        let previous_bytes = held.amount();
        if previous_bytes == 0 {
            // Its identity may have changed.
            held.client = self.client();
        }
        held.resize(bytes);
        if bytes > previous_bytes {
            self.unread_bytes.fetch_add(bytes - previous_bytes, Relaxed);
        } else if bytes < previous_bytes {
            // A decrease means that the client has read the difference.
            self.read_bytes.fetch_add(previous_bytes - bytes, Relaxed);
            self.release(previous_bytes - bytes);
        }
        self.budget.admits_response(held.client, MIN_COUNTED_BYTES)
    }

    /// Whether all clients together hold more than the budget.
    pub fn is_budget_overdrawn(&self) -> bool {
        self.budget.pools.memory.unused() == 0
    }

    /// Stops counting `bytes` as unread. If none remain, the client has caught up.
    fn release(&self, bytes: usize) {
        if self.unread_bytes.fetch_sub(bytes, Relaxed) == bytes {
            self.times_caught_up.fetch_add(1, Relaxed);
        }
    }
}

impl UnreadResponse {
    /// Records that the client has read `bytes` more.
    pub fn record_read(&self, bytes: usize) {
        self.connection.read_bytes.fetch_add(bytes, Relaxed);
    }
}

impl Drop for UnreadResponse {
    fn drop(&mut self) {
        self.connection.release(self.held.amount());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const RESPONSE_BYTES: usize = 1 << 20;

    fn connect(budget: &Budget, user: &str) -> Arc<Connection> {
        let connection = budget.add_connection(None);
        connection.add_user(user);
        connection
    }

    fn is_closed(connection: &Arc<Connection>) -> bool {
        connection.must_close().is_cancelled()
    }

    #[test]
    fn connection_belongs_to_its_only_user() {
        let budget = Budget::unlimited();
        let [connection, same_address] = [(); 2].map(|()| budget.add_connection(None));
        assert_eq!(connection.client().identity, same_address.client().identity);
        connection.set_certificate_name("proxy");
        for (user, owner) in [
            ("ann", "ann"),
            ("ann", "ann"),
            ("bob", "proxy"),
            ("ann", "proxy"),
        ] {
            connection.add_user(user);
            assert_eq!(connection.client().identity, identity_of(owner));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn slow_client_is_disconnected_only_while_memory_is_short() {
        let budget = Budget::new(64 << 20);
        let connections =
            ["reads", "stalls", "stalls on little"].map(|user| connect(&budget, user));
        let response = connections[0].count_response(RESPONSE_BYTES).unwrap();
        let _unread = connections[1].count_response(RESPONSE_BYTES);
        assert!(connections[2].set_small_response_bytes(10));

        for (stays_short, expected) in [(false, [false; 3]), (true, [false, true, true])] {
            let is_short = AtomicBool::new(true);
            tokio::join!(
                budget.disconnect_slow_clients(|| is_short.load(Relaxed)),
                async {
                    sleep(SLOW_CLIENT_TIMEOUT / 2).await;
                    response.record_read(MIN_READ_BYTES);
                    is_short.store(stays_short, Relaxed);
                }
            );
            assert_eq!(connections.each_ref().map(is_closed), expected);
        }
    }

    #[test]
    fn small_responses_are_limited_by_the_budget_alone() {
        let budget = Budget::new(1 << 30);
        let (slow, other) = (connect(&budget, "ann"), connect(&budget, "bob"));
        assert!(slow.set_small_response_bytes(600 << 20));
        assert!(!slow.set_small_response_bytes(750 << 20) && !slow.is_budget_overdrawn());
        assert!(other.set_small_response_bytes(1 << 20));
        assert!(!slow.set_small_response_bytes(900 << 20) && slow.is_budget_overdrawn());
        drop(slow);
        assert!(!other.is_budget_overdrawn());
    }

    #[test]
    fn client_that_leaves_the_whole_budget_unread_is_disconnected() {
        let budget = Budget::new(8 * RESPONSE_BYTES as u64);
        let (greedy, other) = (connect(&budget, "ann"), connect(&budget, "bob"));
        let _unread = [(); 6].map(|()| greedy.count_response(RESPONSE_BYTES));
        let _read_soon = [(); 2].map(|()| other.count_response(RESPONSE_BYTES / 2));
        assert!(!is_closed(&greedy) && !is_closed(&other));
        greedy.count_response(RESPONSE_BYTES);
        assert!(is_closed(&greedy));
    }

    #[tokio::test]
    async fn leaked_streams_refuse_only_the_streams_of_their_identity() {
        let budget = Budget::new(64 << 20);
        let leaking = budget.add_connection(None);
        let mut leaked = Vec::new();
        while let Ok(stream) = leaking.begin_call(true).await {
            leaked.push(stream);
        }
        assert_eq!(leaked.len(), ((42 << 20) - CONNECTION_BYTES) / STREAM_BYTES);
        leaking.begin_call(false).await.unwrap();

        // A new connection from the same address may log in, and then has a share of its own.
        let new = budget.add_connection(None);
        assert_eq!(new.begin_call(true).await.unwrap_err(), Exhausted);
        new.add_user("root");
        new.begin_call(true).await.unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn fleet_with_all_connections_loses_no_call_and_leaves_room_for_others() {
        let budget = Budget::with_connections(64 << 20, 64);
        let fleet: Vec<_> = (0..64).map(|_| connect(&budget, "fleet")).collect();
        let mut streams = Vec::new();
        for connection in &fleet {
            let stream = tokio::time::timeout(SLOW_CLIENT_TIMEOUT, connection.begin_call(true));
            streams.extend(stream.await.map(Result::unwrap));
        }
        assert_eq!(streams.len(), 61);

        for _ in 0..10 {
            budget.make_room_for_connection();
        }
        let closed: Vec<bool> = fleet.iter().map(is_closed).collect();
        assert_eq!(closed, [vec![false; 61], vec![true; 3]].concat());
        connect(&budget, "other").begin_call(true).await.unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_client_with_many_connections_makes_room() {
        let budget = Budget::unlimited();
        let few: Vec<_> = (0..8).map(|n| connect(&budget, &n.to_string())).collect();
        budget.make_room_for_connection();
        assert!(!few.iter().any(is_closed));

        let many = [(); 4].map(|()| connect(&budget, "ann"));
        let _stream = many[0].begin_call(true).await;
        many[1].mark_used();
        budget.make_room_for_connection();
        assert!(!many.iter().any(is_closed));
        sleep(FIRST_CALL_TIME).await;
        budget.make_room_for_connection();
        assert_eq!(many.each_ref().map(is_closed), [false, false, true, false]);
        assert!(!few.iter().any(is_closed));
    }
}
