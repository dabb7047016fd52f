//! Concurrency limits and backpressure for reads with possibly large responses.
//!
//! The size of a response is unknown before the read. So most reads run at once. A read is repeated in its turn if the
//! memory budget (`room.rs`) is full, or if it exceeds [`LARGE_RESPONSE_BYTES`] bytes while other large reads run. Memory is
//! thus bounded by the budget, a limited number of small responses in progress, and very few large ones.

use std::sync::{Arc, LazyLock};

use api::Caller;
use prost::Message;
use proto::{
    etcdserverpb::{
        DeleteRangeRequest, InternalRaftRequest, RangeRequest, TxnRequest, TxnResponse,
        request_op::Request,
    },
    framed,
};
use state::{AuthInfo, Error, Published};
use tokio::sync::{Semaphore, SemaphorePermit};

use super::{backend::NodeBackend, shared::Snapshot};
use crate::room::{LARGE_RESPONSE_BYTES, LARGE_RESPONSES, Reservation, budget_for};

/// A range with a higher limit is read on a blocking thread.
const SMALL_RANGE: i64 = 16;
/// Limits concurrent reads on blocking threads. Each core gets several, because they wait for the disk.
static READS: LazyLock<Semaphore> = LazyLock::new(|| Semaphore::new(8 * cores()));
/// Limits concurrent large reads.
static LONG_READS: LazyLock<Semaphore> = LazyLock::new(|| Semaphore::new(cores().max(2)));
/// Estimated bytes for each key in the response to a write.
const RESPONSE_BYTES_PER_KEY: u64 = 256;

fn cores() -> usize {
    std::thread::available_parallelism().map_or(1, usize::from)
}

/// A read-only request.
pub(super) trait Reads: Send + Sized + 'static {
    type ReadResponse: ReadResponse;

    /// Whether it is read on the connection's task.
    fn is_small(&self) -> bool;

    /// Checks the user's permission in a state.
    fn may_read(&self, state: &Published<Snapshot>, by: &AuthInfo) -> Result<(), Error>;

    /// Reads a state. Fails with `TooLong` above roughly `max_bytes`.
    fn read(
        &self,
        state: &Published<Snapshot>,
        max_bytes: usize,
    ) -> Result<Self::ReadResponse, mvcc::Error>;
}

/// The response to a read.
pub(super) trait ReadResponse: Send + 'static {
    /// How many bytes of keys and values it has.
    fn length(&self) -> usize;

    /// Holds `kept` until the response is encoded for its connection, if the type supports that.
    fn with_guard(self, kept: impl Send + 'static) -> Self;
}

impl Reads for RangeRequest {
    type ReadResponse = framed::RangeResponse;

    fn is_small(&self) -> bool {
        self.range_end.is_empty() || self.count_only || (1..=SMALL_RANGE).contains(&self.limit)
    }

    fn may_read(&self, state: &Published<Snapshot>, by: &AuthInfo) -> Result<(), Error> {
        state.auth.check_read(by, &self.key, &self.range_end)
    }

    fn read(
        &self,
        state: &Published<Snapshot>,
        max_bytes: usize,
    ) -> Result<Self::ReadResponse, mvcc::Error> {
        state.view.range_framed(self, max_bytes)
    }
}

impl ReadResponse for framed::RangeResponse {
    fn length(&self) -> usize {
        self.kvs.byte_len()
    }

    fn with_guard(mut self, kept: impl Send + 'static) -> Self {
        self.kvs = self.kvs.with_guard(kept);
        self
    }
}

impl Reads for TxnRequest {
    /// The response, and the number of ranges read.
    type ReadResponse = (TxnResponse, u64);

    fn is_small(&self) -> bool {
        false
    }

    fn may_read(&self, state: &Published<Snapshot>, by: &AuthInfo) -> Result<(), Error> {
        // There are no puts in it, so no leases.
        state.auth.check_txn(by, self, &|_| Vec::new())
    }

    fn read(
        &self,
        state: &Published<Snapshot>,
        max_bytes: usize,
    ) -> Result<Self::ReadResponse, mvcc::Error> {
        let response = state.view.txn(self, max_bytes)?;
        let ranges = state::ranges_of(self, &response);
        Ok((response, ranges))
    }
}

impl ReadResponse for (TxnResponse, u64) {
    fn length(&self) -> usize {
        self.0.encoded_len()
    }

    fn with_guard(self, _: impl Send + 'static) -> Self {
        self
    }
}

impl NodeBackend {
    /// Checks the caller's permission and reads, both on the same state.
    pub(super) async fn read_for<R: Reads>(
        &self,
        caller: &Caller,
        r: R,
    ) -> Result<R::ReadResponse, Error> {
        let may_read = |state: &Published<Snapshot>, by: &AuthInfo| r.may_read(state, by);
        let state = self.check_permission(caller, may_read).await?;
        if !r.is_small() {
            return self.read_in_turn(caller, r, state).await;
        }
        match r.read(&state, LARGE_RESPONSE_BYTES) {
            Ok(answer) if fits_budget(&answer) => Ok(answer),
            Ok(_) | Err(mvcc::Error::TooLong) => self.read_in_turn(caller, r, state).await,
            Err(error) => self.map_store_error(Err(error)),
        }
    }

    async fn read_in_turn<R: Reads>(
        &self,
        caller: &Caller,
        mut r: R,
        mut state: Arc<Published<Snapshot>>,
    ) -> Result<R::ReadResponse, Error> {
        let mut turn = ReadPermits::at_once();
        loop {
            let answer;
            (r, turn, answer) = read_on_thread(r, turn, state).await?;
            let length = match answer {
                Ok(answer) if turn.fits_budget(&answer) => {
                    return Ok(turn.hold_until_encoded(answer));
                }
                Ok(answer) => answer.length(),
                Err(mvcc::Error::TooLong) => LARGE_RESPONSE_BYTES,
                Err(error) => return self.map_store_error(Err(error)),
            };
            drop(turn);
            turn = ReadPermits::wait(length).await?;
            // Load the state again: a read must not hold one while it waits.
            let may_read = |state: &Published<Snapshot>, by: &AuthInfo| r.may_read(state, by);
            state = self.check_permission(caller, may_read).await?;
        }
    }

    /// Estimates the size of the response to a write from its number of keys.
    pub(super) fn answer_bytes(&self, r: &InternalRaftRequest) -> usize {
        let keys = match (&r.txn, &r.delete_range) {
            (Some(txn), _) => self.keys_of(txn),
            (_, Some(delete)) => self.deleted_keys(delete),
            _ => 0,
        };
        usize::try_from(keys * RESPONSE_BYTES_PER_KEY).unwrap_or(usize::MAX)
    }

    fn keys_of(&self, r: &TxnRequest) -> u64 {
        let ops = r.success.iter().chain(&r.failure);
        let keys = ops.map(|op| match &op.request {
            Some(Request::RequestRange(r)) if !r.is_small() => self.keys_in(&r.key, &r.range_end),
            Some(Request::RequestDeleteRange(r)) => self.deleted_keys(r),
            Some(Request::RequestTxn(r)) => self.keys_of(r),
            _ => 0,
        });
        keys.sum()
    }

    fn deleted_keys(&self, r: &DeleteRangeRequest) -> u64 {
        if r.prev_kv && !r.range_end.is_empty() {
            self.keys_in(&r.key, &r.range_end)
        } else {
            0
        }
    }

    fn keys_in(&self, key: &[u8], range_end: &[u8]) -> u64 {
        let state = self.shared().published.load();
        state.view.key_count_at_most(key, range_end)
    }
}

/// The permits that a read holds.
struct ReadPermits {
    /// Allows a response of any size.
    long: Option<SemaphorePermit<'static>>,
    /// Memory reserved for the response.
    held: Option<Reservation>,
}

impl ReadPermits {
    /// A turn without waiting. It takes a permit for a large read if one is free, which avoids a second read if the
    /// response turns out large.
    fn at_once() -> Self {
        let long = LONG_READS.try_acquire().ok();
        Self {
            long: long.filter(|_| !LARGE_RESPONSES.is_full()),
            held: None,
        }
    }

    /// Waits for the permits that a response of `length` bytes needs.
    async fn wait(length: usize) -> Result<Self, Error> {
        let long = match length {
            ..LARGE_RESPONSE_BYTES => None,
            _ => Some(LONG_READS.acquire().await.map_err(|_| Error::Stopped)?),
        };
        let held = match budget_for(length) {
            Some(budget) => Some(budget.take(length).await),
            None => None,
        };
        Ok(Self { long, held })
    }

    fn fits_budget(&self, answer: &impl ReadResponse) -> bool {
        self.held.is_some() || fits_budget(answer)
    }

    /// Holds the permits until the response is encoded. From then on its connection counts it.
    fn hold_until_encoded<A: ReadResponse>(mut self, answer: A) -> A {
        self.long = self
            .long
            .filter(|_| answer.length() >= LARGE_RESPONSE_BYTES);
        match self {
            Self {
                long: None,
                held: None,
            } => answer,
            turn => answer.with_guard(turn),
        }
    }
}

/// Whether the memory budget accepts a response without waiting.
fn fits_budget(answer: &impl ReadResponse) -> bool {
    budget_for(answer.length()).is_none_or(|budget| !budget.is_full())
}

/// Reads a state on a blocking thread. If the caller disconnects, the read continues and keeps its permits until it
/// ends.
async fn read_on_thread<R: Reads>(
    r: R,
    turn: ReadPermits,
    state: Arc<Published<Snapshot>>,
) -> Result<(R, ReadPermits, Result<R::ReadResponse, mvcc::Error>), Error> {
    let one = READS.acquire().await.map_err(|_| Error::Stopped)?;
    let read = tokio::task::spawn_blocking(move || {
        let _one = one;
        let max_bytes = turn
            .long
            .as_ref()
            .map_or(LARGE_RESPONSE_BYTES, |_| usize::MAX);
        let answer = r.read(&state, max_bytes);
        (r, turn, answer)
    });
    read.await.map_err(|_| Error::Stopped)
}
