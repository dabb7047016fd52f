//! Backpressure: what a server holds for each client, and what happens at the limit.
//!
//! Owns: the division of `--cairn-client-memory-bytes` and of the threads into pools, the order in which clients wait
//! for them, and the disconnection of slow clients. Each method of [`Budget`] returns a guard, which counts for one
//! [`Client`] until it is dropped. The diagram shows each stage, its method, and what happens at its limit:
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
//! Requests are refused at their limit. Making them wait would block their connection, including the calls that must
//! finish to free memory. Responses wait before they are built. Memory that is already allocated is always counted,
//! even beyond the limit. Responses below [`MIN_COUNTED_BYTES`] never wait here: connections only report their total,
//! and apply backpressure themselves.
//!
//! Must never know: sockets, gRPC, the store.
//!
//! Start reading in `pool.rs`, which has the one rule for all pools. `requests.rs`, `reads.rs` and `responses.rs` are
//! the stages. `connections.rs` says which client a connection belongs to, and closes connections.
//! `run_queues.rs` shares the CPU of their tasks.

#![cfg_attr(test, allow(clippy::unwrap_used))]

mod connections;
mod machine;
mod pool;
mod reads;
mod requests;
mod responses;
mod run_queues;

use std::{error::Error, sync::Arc};

use self::{connections::Connections, pool::Pool, run_queues::RunQueues};
pub use self::{
    connections::{Client, Connection, OpenCall, UnreadResponse},
    machine::{cgroup_limit, default_bytes},
    pool::Held,
    reads::ReadTurn,
    requests::{ArrivingRequest, BlockedRequest, MIN_COUNTED_OPERATIONS},
    run_queues::scheduled,
};

/// Shorter requests and responses are not counted.
pub const MIN_COUNTED_BYTES: usize = 16 << 10;
/// Responses of at least this size get a separate part of the budget, so that they cannot block smaller ones.
pub const LARGE_RESPONSE_BYTES: usize = 4 << 20;
/// Maximum total bytes of the writes that are proposed and not yet answered, including their responses.
///
/// The log, the state machine and the engine each copy them, so they take several times as much memory.
const MAX_PENDING_WRITE_BYTES: usize = 20 << 20;
/// A write counts this much more than its bytes, for the time that it takes to apply.
pub const WRITE_OVERHEAD_BYTES: usize = 1 << 10;
/// One lasting call, and one other call, may be open for each this many bytes of the budget.
const BYTES_PER_CALL: usize = 32 << 10;
/// The number of such calls with the smallest default budget. A smaller budget allows as many.
const MIN_CALLS: usize = 8 << 10;
/// A watcher counts this much, and its keys [`KEY_COPIES`] times: the hub, its index and the permission check keep them.
const WATCHER_BYTES: usize = 512;
const KEY_COPIES: usize = 4;
/// Concurrent reads for each core. There are several, because a read may wait for the disk.
const READS_PER_CORE: usize = 8;
/// Concurrent large reads of one client: one for each core, and at least this many.
const MIN_LARGE_READS: usize = 2;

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

/// The parts into which the budget is divided.
#[derive(Debug)]
struct Pools {
    calls: Arc<Pool>,
    /// Apart from `calls`, so that a client with too many waiters can still unlock, and keep its leases.
    lasting_calls: Arc<Pool>,
    requests: Arc<Pool>,
    /// The part of `requests` whose callers wait for other callers, such as for a lock.
    blocked_requests: Arc<Pool>,
    /// Apart from `requests`, so that a client whose streams keep too much can still write.
    stream_buffers: Arc<Pool>,
    watchers: Arc<Pool>,
    writes: Arc<Pool>,
    read_threads: Arc<Pool>,
    /// The reads that may return a large response.
    large_reads: Arc<Pool>,
    password_threads: Arc<Pool>,
    responses: Arc<Pool>,
    large_responses: Arc<Pool>,
    event_bytes: usize,
    max_response_bytes: usize,
    connections: Connections,
    run_queues: RunQueues,
}

impl Budget {
    /// Divides `bytes` among requests, responses and events. Streams, watchers, writes and threads have limits in addition.
    pub fn new(bytes: u64) -> Self {
        let eighth = usize::try_from(bytes / 8).unwrap_or(usize::MAX / 8);
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        let calls = (8 * eighth / BYTES_PER_CALL).max(MIN_CALLS);
        let pools = Arc::new(Pools {
            calls: Pool::of(calls),
            lasting_calls: Pool::of(calls),
            requests: Pool::of(3 * eighth),
            blocked_requests: Pool::of(3 * eighth / 2),
            stream_buffers: Pool::of(2 * eighth),
            watchers: Pool::of(4 * eighth),
            writes: Pool::of(MAX_PENDING_WRITE_BYTES),
            read_threads: Pool::of(READS_PER_CORE * cores),
            large_reads: Pool::with_reserve(cores.max(MIN_LARGE_READS), 1),
            password_threads: Pool::with_reserve(cores, 1),
            responses: Pool::of(2 * eighth),
            large_responses: Pool::of(2 * eighth),
            event_bytes: eighth,
            max_response_bytes: (8 * eighth).max(LARGE_RESPONSE_BYTES),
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

    /// Maximum size of one response, which is the whole budget. A larger one could run the process out of memory.
    pub fn max_response_bytes(&self) -> usize {
        self.pools.max_response_bytes
    }

    /// Waits until a write may be proposed. It also waits while its client has too many unread responses of the
    /// expected size.
    ///
    /// # Errors
    /// Too many calls of the client wait already.
    pub async fn reserve_write(
        &self,
        client: Client,
        request_bytes: usize,
        response_bytes: usize,
    ) -> Result<Held, Exhausted> {
        let bytes = request_bytes.saturating_add(response_bytes);
        let bytes = bytes.min(MAX_PENDING_WRITE_BYTES) + WRITE_OVERHEAD_BYTES;
        // This wait comes first, so that no other write waits for a client that does not read.
        if let Some(pool) = self.pool_for_response(response_bytes) {
            self.wait_for(pool, client, 0).await?;
        }
        self.wait_for(&self.pools.writes, client, bytes).await
    }

    /// Counts a watcher until the guard is dropped.
    ///
    /// # Errors
    /// The client has too many watchers.
    pub fn hold_watcher(&self, client: Client, key_bytes: usize) -> Result<Held, Exhausted> {
        let bytes = WATCHER_BYTES + KEY_COPIES * key_bytes;
        self.pools.watchers.try_take(client, bytes).ok_or(Exhausted)
    }

    /// Waits for a thread that reads the store. Use it with [`Held::spawn_blocking`].
    ///
    /// # Errors
    /// Too many calls of the client wait already.
    pub async fn take_read_thread(&self, client: Client) -> Result<Held, Exhausted> {
        self.wait_for(&self.pools.read_threads, client, 1).await
    }

    /// Like [`Budget::take_read_thread`], for hashing a password, which occupies a core.
    ///
    /// # Errors
    /// Too many calls of the client wait already.
    pub async fn take_password_thread(&self, client: Client) -> Result<Held, Exhausted> {
        self.wait_for(&self.pools.password_threads, client, 1).await
    }

    /// Takes an amount from a pool. A call that has to wait counts as open meanwhile, which bounds all queues.
    async fn wait_for(
        &self,
        pool: &Arc<Pool>,
        client: Client,
        amount: usize,
    ) -> Result<Held, Exhausted> {
        if let Some(held) = pool.try_take(client, amount) {
            return Ok(held);
        }
        let _call = self.pools.calls.try_take(client, 1).ok_or(Exhausted)?;
        // Boxed, so that the futures of calls that do not wait stay small.
        Ok(Box::pin(pool.take(client, amount)).await)
    }
}
