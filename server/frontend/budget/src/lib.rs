//! Backpressure: the memory that a server holds for its clients, and what happens at the limit.
//!
//! Owns: the shares of `--cairn-client-memory-bytes`, the order in which callers wait for them, and the disconnection of
//! slow clients. [`Budget`] is the only entry. Each of its methods returns a guard, which counts bytes until it is
//! dropped. A byte passes from one guard to the next:
//!
//! ```text
//!  socket ──> arriving ──────> waiting ─────┬──> write ───> raft ───> apply ──> watch hub
//!             begin_request    hold_request │    reserve_write          │       event_bytes
//!             refused          hold_waiting │    waits                  │       reads history
//!                                           └──> read                   │          │
//!                                                begin_read             │          │ wait_for_responses
//!                                                wait_to_read           │          │
//!                                                   │                   v          │
//!  socket <── unread: Client::count_response <──────┴───────────── response <──────┘
//!             a slow client is disconnected
//! ```
//!
//! Requests are refused at their limit. Making them wait would block their connection, including the calls that must
//! finish to free memory. Responses wait before they are made, in order of arrival. Memory that already exists is
//! always counted, even beyond the limit. Nothing waits for anything below [`MIN_COUNTED_BYTES`]: connections add up
//! their small responses here, and act on the sum themselves.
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

use self::{clients::Clients, reads::Reads, requests::Requests, responses::Responses};
pub use self::{
    clients::{Client, UnreadResponse},
    machine::default_bytes,
    reads::ReadTurn,
    requests::{ArrivingRequest, Exhausted, HeldRequest},
    responses::Reservation,
};

/// Shorter requests and responses are not counted.
pub const MIN_COUNTED_BYTES: usize = 16 << 10;
/// Responses of this size have a share of their own, so that unread full lists do not block paginated ones.
pub const LARGE_RESPONSE_BYTES: usize = 4 << 20;
/// Maximum bytes of writes on their way through the log, with their responses.
///
/// The log, the state machine and the engine each copy them, so they take several times as much memory.
const WRITE_BYTES: usize = 16 << 20;
/// Writes are counted in units of this size.
const WRITE_UNIT: usize = 1 << 10;

/// The memory budget of a server for its clients. Clones share it.
#[derive(Clone, Debug)]
pub struct Budget(Arc<Shares>);

#[derive(Debug)]
struct Shares {
    requests: Arc<Requests>,
    writes: Arc<Semaphore>,
    reads: Reads,
    responses: Arc<Responses>,
    large_responses: Arc<Responses>,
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
    /// Divides `bytes` into shares. The store and its caches use memory in addition.
    pub fn new(bytes: u64) -> Self {
        let eighth = usize::try_from(bytes / 8).unwrap_or(usize::MAX / 8);
        Self(Arc::new(Shares {
            requests: Requests::new(3 * eighth),
            writes: Arc::new(Semaphore::new(WRITE_BYTES / WRITE_UNIT)),
            reads: Reads::new(),
            responses: Responses::new(2 * eighth),
            large_responses: Responses::new(2 * eighth),
            event_bytes: eighth,
            max_response_bytes: (8 * eighth).max(LARGE_RESPONSE_BYTES),
            clients: Clients::default(),
        }))
    }

    /// A budget that is never full.
    pub fn unlimited() -> Self {
        Self::new(u64::MAX)
    }

    /// The share for events in watch streams. The watch hub, which does no I/O, enforces it.
    pub fn event_bytes(&self) -> usize {
        self.0.event_bytes
    }

    /// Maximum size of one response: the whole budget. A larger one could end the process for all clients.
    pub fn max_response_bytes(&self) -> usize {
        self.0.max_response_bytes
    }

    /// Waits in order of arrival until a write of `bytes`, with its expected response, may be proposed.
    pub async fn reserve_write(&self, bytes: usize) -> WriteReservation {
        let units = bytes.min(WRITE_BYTES - 1) / WRITE_UNIT + 1;
        let permit = Arc::clone(&self.0.writes).acquire_many_owned(units as u32);
        // The semaphore is never closed.
        WriteReservation {
            _permit: permit.await.ok(),
        }
    }
}
