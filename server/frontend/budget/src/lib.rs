//! Backpressure: what a server holds for each client, and what happens at the limit.
//!
//! Owns: `--cairn-client-memory-bytes`, the order in which clients wait for memory, threads and the raft log, and the
//! disconnection of slow clients. Each method of [`Budget`] returns a guard, which counts for one [`Client`] until it is
//! dropped. The diagram shows each stage, its method, and what happens at the limit:
//!
//! ```text
//!  socket ──> open ──────> arriving ──────> waiting ─────┬──> write ───> raft ───> apply ──> watch hub
//!             begin_call   begin_request    hold_request │    reserve_write          │       event_bytes
//!             refused      refused                       │    waits                  │       reads history
//!                                                        └──> read                   │          │
//!                                                             begin_read             │          │ wait_for_events
//!                                                             waits                  │          │
//!                                                                │                   v          │
//!  socket <── unread: Connection::count_response <───────────────┴───────────── response <──────┘
//!             a slow client is disconnected
//! ```
//!
//! All stages count bytes in one pool. Requests are refused when it is full. Making them wait would block their
//! connection, including the calls that must finish to free memory. Responses wait before they are built. Memory that is
//! already allocated is always counted, even beyond the limit. Responses below [`MIN_COUNTED_BYTES`] never wait here:
//! connections only report their total, and accept no further call while it has no room.
//!
//! Must never know: sockets, gRPC, the store.
//!
//! Start reading in `pool.rs`, which has the one rule. `requests.rs` and `responses.rs` are the stages.
//! `connections.rs` says which client a connection belongs to, and closes connections. `run_queues.rs` shares the CPU of
//! their tasks. `seats.rs` is the pool for the limiter's fair shares.

#![cfg_attr(test, allow(clippy::unwrap_used))]

mod connections;
mod machine;
mod pool;
mod requests;
mod responses;
mod run_queues;
mod seats;

use std::{
    error::Error,
    sync::{Arc, atomic::AtomicUsize},
};

use parking_lot::Mutex;

use self::{
    connections::Connections,
    pool::{Pool, Use},
    run_queues::RunQueues,
};
pub use self::{
    connections::{Client, Connection, OpenCall, UnreadResponse},
    machine::{cgroup_limit, default_bytes},
    pool::Held,
    requests::{ArrivingRequest, MIN_COUNTED_OPERATIONS},
    responses::{BuiltResponse, ExpectedResponse, ReadMemory},
    run_queues::scheduled,
    seats::Seats,
};

/// Shorter requests and responses are not counted.
pub const MIN_COUNTED_BYTES: usize = 16 << 10;
/// A response of this size is large.
pub const LARGE_RESPONSE_BYTES: usize = 4 << 20;
/// Maximum total bytes of the writes that are proposed and not yet answered, including their responses.
///
/// The log, the state machine and the engine each copy them, so they take several times as much memory.
const MAX_PENDING_WRITE_BYTES: usize = 20 << 20;
/// The most that one write counts, so that it fits beside a few small ones.
const MAX_WRITE_WEIGHT: usize = 14 << 20;
/// A write counts this much more than its bytes, for the time that it takes to apply.
pub const WRITE_OVERHEAD_BYTES: usize = 1 << 10;
/// The memory of an open call: its task, its headers and its buffers. The sizes here are measured, with 2,000 of each.
const CALL_BYTES: usize = 4 << 10;
/// The same for a stream, and what a watch stream adds.
const STREAM_BYTES: usize = 6 << 10;
const WATCH_STREAM_BYTES: usize = 1 << 10;
/// A watcher counts this much, and its keys [`KEY_COPIES`] times: the hub, its index and the permission check keep them.
const WATCHER_BYTES: usize = 512;
const KEY_COPIES: usize = 4;
/// One identity's concurrent reads for each core. There are several, because a read may wait for the disk.
const READS_PER_CORE: usize = 6;
/// What a thread that hashes a password counts. The reserve then has room for one of another identity.
const PASSWORD_THREAD: usize = 3;
/// One step of the reserve of connections is this part of all.
const CONNECTIONS_PER_STEP: usize = 64;

/// A client holds so much that its call is refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the memory for requests is used up")]
pub struct Exhausted;

impl Exhausted {
    /// Whether it is the cause of an error, such as that of a request's body.
    pub fn has_caused(error: &(dyn Error + 'static)) -> bool {
        std::iter::successors(Some(error), |&error| error.source()).any(<dyn Error>::is::<Self>)
    }
}

/// The budget of a server for its clients. Clones share it.
#[derive(Clone, Debug)]
pub struct Budget {
    pools: Arc<Pools>,
}

#[derive(Debug)]
struct Pools {
    memory: Arc<Pool>,
    /// The memory of large responses that are between two holders.
    handovers: Mutex<Vec<Arc<Mutex<Held>>>>,
    /// The part of `memory` that is only reserved, for the responses to writes.
    expected_bytes: AtomicUsize,
    /// The connections with open calls. They cannot be closed to make room, so one identity must not have all.
    busy_connections: Arc<Pool>,
    /// These three bound queues that serve in order of arrival: the raft log, and the blocking threads.
    writes: Arc<Pool>,
    read_threads: Arc<Pool>,
    password_threads: Arc<Pool>,
    event_bytes: usize,
    connections: Connections,
    run_queues: RunQueues,
}

impl Budget {
    /// A budget of `bytes`, for any number of connections.
    pub fn new(bytes: u64) -> Self {
        Self::with_connections(bytes, usize::MAX)
    }

    /// A budget of `bytes`, for a server that can have at most this many connections.
    pub fn with_connections(bytes: u64, connections: usize) -> Self {
        // Sums of amounts must not overflow.
        let bytes = usize::try_from(bytes / 8)
            .unwrap_or(usize::MAX)
            .min(usize::MAX >> 8)
            * 8;
        let connections = connections.min(usize::MAX >> 8);
        let step = connections.div_ceil(CONNECTIONS_PER_STEP);
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        let pools = Arc::new(Pools {
            memory: Pool::of(bytes - bytes / 8),
            handovers: Mutex::default(),
            expected_bytes: AtomicUsize::new(0),
            busy_connections: Pool::with_reserve(connections.saturating_sub(4 * step), step),
            writes: Pool::of(MAX_PENDING_WRITE_BYTES),
            read_threads: Pool::with_reserve(READS_PER_CORE * cores, cores.div_ceil(2)),
            password_threads: Pool::with_reserve(PASSWORD_THREAD * cores, 1),
            event_bytes: bytes / 8,
            connections: Connections::default(),
            run_queues: RunQueues::new(cores),
        });
        Self { pools }
    }

    /// A budget that is never full.
    pub fn unlimited() -> Self {
        Self::new(u64::MAX)
    }

    /// The share for events in watch streams. The watch hub, which does no I/O, enforces it.
    pub fn event_bytes(&self) -> usize {
        self.pools.event_bytes
    }

    /// Maximum memory of one response, beside the connections, streams and watchers that exist now.
    pub fn max_response_bytes(&self) -> usize {
        self.pools.memory.largest()
    }

    /// Waits until a write may be proposed.
    ///
    /// # Errors
    /// Too many calls wait already.
    pub async fn reserve_write(
        &self,
        client: Client,
        request_bytes: usize,
        response_bytes: usize,
    ) -> Result<Held, Exhausted> {
        let bytes = request_bytes.saturating_add(response_bytes);
        let bytes = bytes.min(MAX_WRITE_WEIGHT) + WRITE_OVERHEAD_BYTES;
        self.wait_for(&self.pools.writes, client, bytes).await
    }

    /// Counts what a watch stream takes beyond another stream.
    pub fn hold_watch_stream(&self, client: Client) -> Held {
        self.pools
            .memory
            .hold(client, Use::Standing, WATCH_STREAM_BYTES)
    }

    /// Counts a watcher until the guard is dropped.
    ///
    /// # Errors
    /// The memory is used up.
    pub fn hold_watcher(&self, client: Client, key_bytes: usize) -> Result<Held, Exhausted> {
        self.take_memory(
            client,
            Use::Standing,
            WATCHER_BYTES + KEY_COPIES * key_bytes,
        )
    }

    /// Waits for a thread that reads the store. Use it with [`Held::spawn_blocking`].
    ///
    /// # Errors
    /// Too many calls wait already.
    pub async fn take_read_thread(&self, client: Client) -> Result<Held, Exhausted> {
        self.wait_for(&self.pools.read_threads, client, 1).await
    }

    /// Like [`Budget::take_read_thread`], for hashing a password, which occupies a core.
    ///
    /// # Errors
    /// Too many calls wait already.
    pub async fn take_password_thread(&self, client: Client) -> Result<Held, Exhausted> {
        (self.wait_for(&self.pools.password_threads, client, PASSWORD_THREAD)).await
    }

    fn take_memory(&self, client: Client, purpose: Use, bytes: usize) -> Result<Held, Exhausted> {
        (self.pools.memory.try_take(client, purpose, bytes)).ok_or(Exhausted)
    }

    /// Takes an amount of work from a pool. A call that has to wait counts as open meanwhile, which bounds all queues.
    async fn wait_for(
        &self,
        pool: &Arc<Pool>,
        client: Client,
        amount: usize,
    ) -> Result<Held, Exhausted> {
        if let Some(held) = pool.try_take(client, Use::Work, amount) {
            return Ok(held);
        }
        let _call = self.take_memory(client, Use::Request, CALL_BYTES)?;
        // Boxed, so that the futures of calls that do not wait stay small.
        Ok(Box::pin(pool.take(client, amount)).await)
    }
}
