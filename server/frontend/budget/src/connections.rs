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
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use crate::{ArrivingRequest, Budget, Exhausted, Held};

/// While memory is short, a client is disconnected if it reads less than [`MIN_READ_BYTES`] in this time.
const SLOW_CLIENT_TIMEOUT: Duration = Duration::from_secs(10);
/// Even a client on a slow network reads this much within [`SLOW_CLIENT_TIMEOUT`].
const MIN_READ_BYTES: usize = 256 << 10;
/// When no further connection fits, a client that has more than one of this many loses some.
const CONNECTIONS_PER_FAIR_ONE: usize = 4;
/// One of this many connections is closed at once then, because the search for them visits all.
const CONNECTIONS_PER_CLOSED_ONE: usize = 64;
/// The values of [`Connection::user`] that name no user.
const NO_USER: u64 = 0;
const SEVERAL_USERS: u64 = 1;

/// The owner of what a call holds: a user, a certificate's name or an address.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Client(pub(crate) u64);

impl Client {
    /// The server itself, and its peers.
    pub const SERVER: Self = Self(0);

    pub(crate) fn named(name: &str) -> Self {
        Self::hashed(name)
    }

    /// The key is random, so a client cannot choose a name that counts as another client's.
    fn hashed(identity: impl Hash) -> Self {
        static KEY: LazyLock<RandomState> = LazyLock::new(RandomState::new);
        Self(KEY.hash_one(identity).max(SEVERAL_USERS + 1))
    }
}

/// All connections.
#[derive(Debug, Default)]
pub(crate) struct Connections {
    /// The oldest is first.
    all: Mutex<Vec<Weak<Connection>>>,
    /// Bytes of unread small responses, summed over all connections.
    small_response_bytes: AtomicUsize,
}

/// One connection.
#[derive(Debug)]
pub struct Connection {
    pub(crate) budget: Budget,
    /// `None` on a unix socket.
    address: Option<IpAddr>,
    /// The [`Client`] of its certificate, or else of its address.
    origin: AtomicU64,
    /// The [`Client`] of the only user that has called on it.
    user: AtomicU64,
    has_called: AtomicBool,
    /// Whether any request has arrived, also one that is not counted as a call.
    is_used: AtomicBool,
    open_calls: AtomicUsize,
    /// Bytes of responses that the client has not read yet.
    unread_bytes: AtomicUsize,
    /// The part of `unread_bytes` that is in small responses.
    small_response_bytes: AtomicUsize,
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
    connection: Arc<Connection>,
    _held: Held,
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
        let connection = Arc::new(Connection {
            budget: self.clone(),
            address,
            origin: AtomicU64::new(Client::hashed(address).0),
            user: AtomicU64::new(NO_USER),
            has_called: AtomicBool::new(false),
            is_used: AtomicBool::new(false),
            open_calls: AtomicUsize::new(0),
            unread_bytes: AtomicUsize::new(0),
            small_response_bytes: AtomicUsize::new(0),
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

    /// Bytes of the small responses that wait in all connections.
    pub fn small_response_bytes(&self) -> usize {
        self.pools.connections.small_response_bytes.load(Relaxed)
    }

    /// Call this when no further connection fits. If one client has a large part of all connections, closes the oldest
    /// of them: first those that were never used, then those without an open call.
    pub fn make_room_for_connection(&self) {
        let open = self.open_connections();
        let total = open.len();
        let mut by_client: FxHashMap<Client, Vec<Arc<Connection>>> = FxHashMap::default();
        for connection in open {
            by_client
                .entry(connection.client())
                .or_default()
                .push(connection);
        }
        let most = by_client.into_values().max_by_key(Vec::len);
        let Some(mut most) = most.filter(|most| most.len() * CONNECTIONS_PER_FAIR_ONE > total)
        else {
            return;
        };

        most.sort_by_cached_key(|connection| {
            (
                connection.open_calls.load(Relaxed) > 0,
                connection.is_used.load(Relaxed),
            )
        });
        let closed = &most[..total.div_ceil(CONNECTIONS_PER_CLOSED_ONE)];
        warn!(
            address = closed[0].address_text(),
            "client-connections" = most.len(),
            closed = closed.len(),
            "no further connection fits; closing the oldest ones of the client that has most"
        );
        for connection in closed {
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
    /// The owner of what its calls hold: its user, or else its certificate's name, or else its address. A connection with
    /// several users, such as a proxy's, belongs to none of them.
    pub fn client(&self) -> Client {
        match self.user.load(Relaxed) {
            NO_USER | SEVERAL_USERS => Client(self.origin.load(Relaxed)),
            user => Client(user),
        }
    }

    /// Records that a request has arrived.
    pub fn mark_used(&self) {
        self.is_used.store(true, Relaxed);
    }

    /// Records the name in its verified certificate.
    pub fn set_certificate_name(&self, name: &str) {
        self.origin.store(Client::named(name).0, Relaxed);
    }

    /// Records that a user has proved its name in a call.
    pub fn add_user(&self, name: &str) {
        let Client(user) = Client::named(name);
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

    /// Counts a call as open. One that `is_lasting` waits for events or for other callers. A first call that does not is
    /// never refused, because it may prove that the connection belongs to another client than its address.
    ///
    /// # Errors
    /// The client has too many open calls.
    pub fn begin_call(self: &Arc<Self>, is_lasting: bool) -> Result<OpenCall, Exhausted> {
        let (pools, client) = (&self.budget.pools, self.client());
        let is_first = !self.has_called.swap(true, Relaxed);
        let held = match (is_lasting, is_first) {
            (true, _) => pools.lasting_calls.try_take(client, 1),
            (false, true) => Some(pools.calls.hold(client, 1)),
            (false, false) => pools.calls.try_take(client, 1),
        }
        .ok_or(Exhausted)?;
        self.open_calls.fetch_add(1, Relaxed);
        Ok(OpenCall {
            connection: Arc::clone(self),
            _held: held,
        })
    }

    /// Counts a response, or a chunk of one, unless it is small.
    ///
    /// Some responses cannot wait before they are built, such as those of writes. A client that has left the whole
    /// budget unread in that way is disconnected.
    pub fn count_response(self: &Arc<Self>, bytes: usize) -> Option<UnreadResponse> {
        let (pool, client) = (self.budget.pool_for_response(bytes)?, self.client());
        let unread_before = self.unread_bytes.fetch_add(bytes, Relaxed);
        if pool.is_short()
            && pool.held_by(client) >= self.budget.max_response_bytes()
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
            held: pool.hold(client, bytes),
        })
    }

    /// Sets the bytes of unread small responses in this connection. Returns the total of all connections.
    pub fn set_small_response_bytes(&self, bytes: usize) -> usize {
        let previous_bytes = self.small_response_bytes.swap(bytes, Relaxed);
        let total = &self.budget.pools.connections.small_response_bytes;
        if bytes > previous_bytes {
            self.unread_bytes.fetch_add(bytes - previous_bytes, Relaxed);
            total.fetch_add(bytes - previous_bytes, Relaxed);
        } else if bytes < previous_bytes {
            // A decrease means that the client has read the difference.
            self.read_bytes.fetch_add(previous_bytes - bytes, Relaxed);
            self.release(previous_bytes - bytes);
            total.fetch_sub(previous_bytes - bytes, Relaxed);
        }
        total.load(Relaxed)
    }

    /// Stops counting `bytes` as unread. If none remain, the client has caught up.
    fn release(&self, bytes: usize) {
        if self.unread_bytes.fetch_sub(bytes, Relaxed) == bytes {
            self.times_caught_up.fetch_add(1, Relaxed);
        }
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.set_small_response_bytes(0);
    }
}

impl Drop for OpenCall {
    fn drop(&mut self) {
        self.connection.open_calls.fetch_sub(1, Relaxed);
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
    use crate::MIN_CALLS;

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
        assert_eq!(connection.client(), same_address.client());
        connection.set_certificate_name("proxy");
        for (user, owner) in [
            ("ann", "ann"),
            ("ann", "ann"),
            ("bob", "proxy"),
            ("ann", "proxy"),
        ] {
            connection.add_user(user);
            assert_eq!(connection.client(), Client::named(owner));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn slow_client_is_disconnected_only_while_memory_is_short() {
        let budget = Budget::new(64 << 20);
        let connections =
            ["reads", "stalls", "stalls on little"].map(|user| connect(&budget, user));
        let response = connections[0].count_response(RESPONSE_BYTES).unwrap();
        let _unread = connections[1].count_response(RESPONSE_BYTES);
        assert_eq!(connections[2].set_small_response_bytes(10), 10);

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
        drop(connections);
        assert_eq!(budget.small_response_bytes(), 0);
    }

    #[test]
    fn client_that_leaves_the_whole_budget_unread_is_disconnected() {
        let budget = Budget::new(8 * RESPONSE_BYTES as u64);
        let (greedy, other) = (connect(&budget, "ann"), connect(&budget, "bob"));
        let _unread = [(); 8].map(|()| greedy.count_response(RESPONSE_BYTES));
        other.count_response(RESPONSE_BYTES);
        assert!(!is_closed(&greedy) && !is_closed(&other));
        greedy.count_response(RESPONSE_BYTES);
        assert!(is_closed(&greedy));
    }

    #[test]
    fn leaked_streams_refuse_only_their_client() {
        let budget = Budget::new(64 << 20);
        let leaking = budget.add_connection(None);
        // Lasting calls leave room for as many others.
        let leaked: [Vec<_>; 2] = [true, false]
            .map(|is_lasting| std::iter::from_fn(|| leaking.begin_call(is_lasting).ok()).collect());
        assert_eq!(leaked.each_ref().map(Vec::len), [MIN_CALLS / 4 * 3; 2]);

        // A new connection from the same address may log in, and then has a share of its own.
        let new = budget.add_connection(None);
        new.begin_call(false).unwrap();
        assert_eq!(new.begin_call(false).unwrap_err(), Exhausted);
        new.add_user("root");
        new.begin_call(true).unwrap();
    }

    #[test]
    fn only_a_client_with_many_connections_makes_room() {
        let budget = Budget::unlimited();
        let few: Vec<_> = (0..8).map(|n| connect(&budget, &n.to_string())).collect();
        budget.make_room_for_connection();
        assert!(!few.iter().any(is_closed));

        let many = [(); 4].map(|()| connect(&budget, "ann"));
        let _stream = many[0].begin_call(true);
        many[1].mark_used();
        budget.make_room_for_connection();
        assert_eq!(many.each_ref().map(is_closed), [false, false, true, false]);
        assert!(!few.iter().any(is_closed));
    }
}
