//! Backpressure: the memory that a server holds for its clients, and what happens at the limit.
//!
//! Owns: the division of `--cairn-client-memory-bytes` into shares, the order in which callers wait for them, and the
//! disconnection of slow clients. Each method of [`Budget`] returns a guard, which counts bytes until it is dropped.
//! The diagram shows each stage, its method, and what happens at its limit:
//!
//! ```text
//!  socket ──> arriving ──────> waiting ─────┬──> write ───> raft ───> apply ──> watch hub
//!             begin_request    hold_request │    reserve_write          │       event_bytes
//!             refused                       │    waits                  │       reads history
//!                                           └──> read                   │          │
//!                                                begin_read             │          │ wait_for_response_memory
//!                                                wait_to_repeat_read    │          │
//!                                                   │                   v          │
//!  socket <── unread: Client::count_response <──────┴───────────── response <──────┘
//!             a slow client is disconnected
//! ```
//!
//! Requests are refused at their limit. Making them wait would block their connection, including the calls that must
//! finish to free memory. Responses wait before they are built, in order of arrival. Memory that is already allocated
//! is always counted, even beyond the limit. Responses below [`MIN_COUNTED_BYTES`] never wait here: connections only
//! report their total, and apply backpressure themselves.
//!
//! Must never know: sockets, gRPC, the store.
//!
//! Start reading here. `requests.rs`, `reads.rs` and `responses.rs` are the stages, and `clients.rs` finds slow clients.

#![cfg_attr(test, allow(clippy::unwrap_used))]

mod clients;
mod machine;
mod reads;
mod requests;
mod responses;

use std::sync::Arc;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use self::{
    clients::Clients, reads::ReadPermits, requests::RequestShare, responses::ResponseShare,
};
pub use self::{
    clients::{Client, UnreadResponse},
    machine::default_bytes,
    reads::ReadTurn,
    requests::{ArrivingRequest, Exhausted, HeldRequest},
    responses::Reservation,
};

/// Shorter requests and responses are not counted.
pub const MIN_COUNTED_BYTES: usize = 16 << 10;
/// Responses of at least this size get a separate part of the budget, so that they cannot block smaller ones.
pub const LARGE_RESPONSE_BYTES: usize = 4 << 20;
/// Maximum total bytes of the writes that are proposed and not yet answered, including their responses.
///
/// The log, the state machine and the engine each copy them, so they take several times as much memory.
const MAX_PENDING_WRITE_BYTES: usize = 16 << 20;
/// Writes are counted in units of this size.
const WRITE_UNIT: usize = 1 << 10;

/// The memory budget of a server for its clients. Clones share it.
#[derive(Clone, Debug)]
pub struct Budget {
    shares: Arc<Shares>,
}

/// The parts into which the budget is divided.
#[derive(Debug)]
struct Shares {
    requests: Arc<RequestShare>,
    writes: Arc<Semaphore>,
    reads: ReadPermits,
    responses: Arc<ResponseShare>,
    large_responses: Arc<ResponseShare>,
    event_bytes: usize,
    max_response_bytes: usize,
    clients: Clients,
}

/// A write's share of the budget.
#[derive(Debug)]
pub struct WriteReservation {
    _permit: Option<OwnedSemaphorePermit>,
}

impl Budget {
    /// Divides `bytes` among requests, responses and events. Writes and reads have fixed limits of their own.
    pub fn new(bytes: u64) -> Self {
        let eighth = usize::try_from(bytes / 8).unwrap_or(usize::MAX / 8);
        let shares = Arc::new(Shares {
            requests: RequestShare::new(3 * eighth),
            writes: Arc::new(Semaphore::new(MAX_PENDING_WRITE_BYTES / WRITE_UNIT)),
            reads: ReadPermits::new(),
            responses: ResponseShare::new(2 * eighth),
            large_responses: ResponseShare::new(2 * eighth),
            event_bytes: eighth,
            max_response_bytes: (8 * eighth).max(LARGE_RESPONSE_BYTES),
            clients: Clients::default(),
        });
        Self { shares }
    }

    /// A budget that is never full.
    pub fn unlimited() -> Self {
        Self::new(u64::MAX)
    }

    /// The share for events in watch streams. The watch hub, which does no I/O, enforces it.
    pub fn event_bytes(&self) -> usize {
        self.shares.event_bytes
    }

    /// Maximum size of one response, which is the whole budget. A larger one could run the process out of memory.
    pub fn max_response_bytes(&self) -> usize {
        self.shares.max_response_bytes
    }

    /// Waits in order of arrival until a write of `bytes`, with its expected response, may be proposed.
    pub async fn reserve_write(&self, bytes: usize) -> WriteReservation {
        // Take at least one unit, and at most all of them, so that even an oversized write gets its permits.
        let units = bytes.min(MAX_PENDING_WRITE_BYTES - 1) / WRITE_UNIT + 1;
        let permit = Arc::clone(&self.shares.writes).acquire_many_owned(units as u32);
        // The semaphore is never closed.
        WriteReservation {
            _permit: permit.await.ok(),
        }
    }
}
