//! Runs reads. Small ones run in the caller's task. Others run on blocking threads, and reserve the memory of their
//! response as they go.

use std::{ops::ControlFlow, sync::Arc};

use api::Caller;
use budget::{BuiltResponse, Client, LARGE_RESPONSE_BYTES, ReadMemory};
use bytes::Bytes;
use mvcc::ReadBudget;
use process::priority::in_background;
use prost::Message;
use proto::{
    etcdserverpb::{
        DeleteRangeRequest, InternalRaftRequest, RangeRequest, RangeResponse, TxnRequest,
        TxnResponse, request_op::Request,
    },
    framed,
};
use state::{AuthInfo, Error, Published};

use super::{
    backend::{NodeBackend, too_many_requests},
    shared::Snapshot,
};

/// A range whose limit is more keys than this is read on a blocking thread.
const MAX_SMALL_RANGE_KEYS: i64 = 16;
/// Estimated bytes for each key that a transaction or a delete returns.
const RESPONSE_BYTES_PER_KEY: u64 = 256;
/// The store's size also has the history, so its size for each key is believed only up to this.
const MAX_MEAN_BYTES_PER_KEY: u64 = 4 << 10;

/// A read of the store whose response may be large.
pub(super) trait Read: Send + Sized + 'static {
    type ReadResponse: ReadResponse;

    /// How often the response is in memory while it is encoded.
    const COPIES: usize = 2;
    /// Whether it is the next part of a stream.
    const IS_PART: bool = false;

    /// Reads a state. Fails with `TooLong` beyond the budget.
    fn read(
        &self,
        state: &Published<Snapshot>,
        budget: ReadBudget,
    ) -> Result<Self::ReadResponse, mvcc::Error>;
}

/// A read-only request of a client.
pub(super) trait ReadRequest: Read {
    /// Whether it returns few keys.
    fn is_small(&self) -> bool;

    /// Whether it is cheap enough to run in the caller's task, where it holds up the connection's other calls.
    fn runs_inline(&self, _state: &Published<Snapshot>) -> bool {
        self.is_small()
    }

    /// Checks the user's permission in a state.
    fn check_read_permission(
        &self,
        state: &Published<Snapshot>,
        user: &AuthInfo,
    ) -> Result<(), Error>;
}

/// The response to a read.
pub(super) trait ReadResponse: Send + Sized + 'static {
    /// How many bytes of keys and values it has.
    fn byte_count(&self) -> usize;

    /// Keeps the memory permit until the response reaches its connection. A type that cannot hold it drops it.
    fn with_guard(self, _memory_permit: BuiltResponse) -> Self {
        self
    }
}

impl ReadRequest for RangeRequest {
    fn is_small(&self) -> bool {
        self.range_end.is_empty()
            || self.count_only
            || (1..=MAX_SMALL_RANGE_KEYS).contains(&self.limit)
    }

    fn runs_inline(&self, state: &Published<Snapshot>) -> bool {
        self.is_small() && state.view.visits_few_rows(self)
    }

    fn check_read_permission(
        &self,
        state: &Published<Snapshot>,
        user: &AuthInfo,
    ) -> Result<(), Error> {
        state.auth.check_read(user, &self.key, &self.range_end)
    }
}

impl Read for RangeRequest {
    type ReadResponse = framed::RangeResponse;

    const COPIES: usize = 1;

    fn read(
        &self,
        state: &Published<Snapshot>,
        budget: ReadBudget,
    ) -> Result<Self::ReadResponse, mvcc::Error> {
        state.view.range_framed(self, budget)
    }
}

impl ReadResponse for framed::RangeResponse {
    fn byte_count(&self) -> usize {
        self.kvs.byte_len()
    }

    fn with_guard(mut self, memory_permit: BuiltResponse) -> Self {
        self.kvs = self.kvs.with_guard(memory_permit);
        self
    }
}

impl ReadRequest for TxnRequest {
    fn is_small(&self) -> bool {
        state::is_short_txn(self)
    }

    fn check_read_permission(
        &self,
        state: &Published<Snapshot>,
        user: &AuthInfo,
    ) -> Result<(), Error> {
        // A read-only transaction has no puts, so the keys of leases need no lookup.
        state.auth.check_txn(user, self, &|_, _| Ok(None))
    }
}

impl Read for TxnRequest {
    /// The response, and the number of ranges read.
    type ReadResponse = (TxnResponse, u64);

    fn read(
        &self,
        state: &Published<Snapshot>,
        budget: ReadBudget,
    ) -> Result<Self::ReadResponse, mvcc::Error> {
        let response = state.view.txn(self, budget)?;
        let range_count = state::ranges_of(self, &response);
        Ok((response, range_count))
    }
}

impl ReadResponse for (TxnResponse, u64) {
    fn byte_count(&self) -> usize {
        let (response, _range_count) = self;
        response.encoded_len()
    }
}

/// The next chunk of a range stream.
pub(super) struct Chunk(pub RangeRequest);

impl Read for Chunk {
    type ReadResponse = RangeResponse;

    const IS_PART: bool = true;

    fn read(
        &self,
        state: &Published<Snapshot>,
        budget: ReadBudget,
    ) -> Result<RangeResponse, mvcc::Error> {
        state.view.range_within(&self.0, budget)
    }
}

impl ReadResponse for RangeResponse {
    fn byte_count(&self) -> usize {
        self.encoded_len()
    }
}

/// The keys of the lease with this ID.
pub(super) struct LeaseKeys(pub i64);

impl Read for LeaseKeys {
    type ReadResponse = Vec<Bytes>;

    fn read(
        &self,
        state: &Published<Snapshot>,
        budget: ReadBudget,
    ) -> Result<Vec<Bytes>, mvcc::Error> {
        state.view.lease_keys_within(self.0, budget)
    }
}

impl ReadResponse for Vec<Bytes> {
    fn byte_count(&self) -> usize {
        self.iter().map(Bytes::len).sum()
    }
}

impl NodeBackend {
    /// Checks the caller's permission and reads, both on the same state.
    pub(super) async fn read_as_caller<R: ReadRequest>(
        &self,
        caller: &Caller,
        request: R,
    ) -> Result<R::ReadResponse, Error> {
        let check_read_permission = |state: &Published<Snapshot>, user: &AuthInfo| {
            request.check_read_permission(state, user)
        };
        let state = self.check_permission(caller, check_read_permission).await?;
        if request.runs_inline(&state) {
            match request.read(&state, ReadBudget::new(LARGE_RESPONSE_BYTES)) {
                Ok(response)
                    if self
                        .shared()
                        .budget
                        .admits_response(caller.client(), response.byte_count()) =>
                {
                    return Ok(response);
                }
                // The response is too large after all, or the budget is full. Read again, within the budget.
                Ok(_) | Err(mvcc::Error::TooLong) => {}
                Err(error) => return self.map_store_error(Err(error)),
            }
        }
        // Boxed, so that the futures of small reads stay small.
        Box::pin(self.read_within_budget(caller, request, state)).await
    }

    /// Reads on a blocking thread. A repeated read has a new state, so it checks the permission again.
    async fn read_within_budget<R: ReadRequest>(
        &self,
        caller: &Caller,
        mut request: R,
        mut state: Arc<Published<Snapshot>>,
    ) -> Result<R::ReadResponse, Error> {
        let (budget, client) = (&self.shared().budget, caller.client());
        let mut memory = budget.begin_read(client, R::IS_PART);
        loop {
            (request, memory) = match self.attempt_read(client, request, state, memory).await? {
                ControlFlow::Break(response) => return Ok(response),
                ControlFlow::Continue(repetition) => repetition,
            };
            let check_read_permission = |state: &Published<Snapshot>, user: &AuthInfo| {
                request.check_read_permission(state, user)
            };
            state = self.check_permission(caller, check_read_permission).await?;
        }
    }

    /// Reads the newest state on a blocking thread, for a call that checks its permission itself.
    pub(super) async fn read_permitted<R: Read>(
        &self,
        client: Client,
        mut request: R,
    ) -> Result<R::ReadResponse, Error> {
        let budget = &self.shared().budget;
        let mut memory = budget.begin_read(client, R::IS_PART);
        loop {
            let state = self.shared().published.load_full();
            (request, memory) = match self.attempt_read(client, request, state, memory).await? {
                ControlFlow::Break(response) => return Ok(response),
                ControlFlow::Continue(repetition) => repetition,
            };
        }
    }

    /// Reads on a blocking thread. If the response does not fit in the memory budget, it is dropped, and the memory to
    /// repeat the read is returned when there is enough. No engine snapshot is held during that wait.
    async fn attempt_read<R: Read>(
        &self,
        client: Client,
        request: R,
        state: Arc<Published<Snapshot>>,
        memory: ReadMemory,
    ) -> Result<ControlFlow<R::ReadResponse, (R, ReadMemory)>, Error> {
        let budget = &self.shared().budget;
        let thread = budget.take_read_thread(client).await;
        let memory = Arc::new(memory);
        let read_memory = Arc::clone(&memory);
        let read_budget =
            ReadBudget::reserving(budget.max_response_bytes() / R::COPIES, move |bytes| {
                read_memory.try_reserve(R::COPIES * bytes)
            });
        // If the caller disconnects, the read continues and keeps its thread and its memory until it ends.
        let read = thread.map_err(too_many_requests)?.spawn_blocking(move || {
            in_background("long-read", move || {
                let response = request.read(&state, read_budget);
                (request, response)
            })
        });
        let (request, response) = read.await.map_err(|_| Error::Stopped)?;

        let needed_bytes = match response {
            Ok(response) => {
                let built = budget.finish_read(&memory, response.byte_count());
                return Ok(ControlFlow::Break(response.with_guard(built)));
            }
            Err(mvcc::Error::TooLong) => memory.discard().ok_or(Error::ResponseTooLarge)?,
            Err(error) => return self.map_store_error(Err(error)),
        };
        let memory = budget.wait_to_read(client, needed_bytes).await;
        Ok(ControlFlow::Continue((
            request,
            memory.map_err(too_many_requests)?,
        )))
    }

    /// Estimates the response to a write from its number of keys. Returns its size, and the memory that it takes if its
    /// keys are like the store's other keys. It exists twice while it is encoded.
    pub(super) fn estimate_response(&self, request: &InternalRaftRequest) -> (usize, usize) {
        let key_count = match (&request.txn, &request.delete_range) {
            (Some(txn), _) => self.txn_response_keys(txn),
            (_, Some(delete)) => self.delete_response_keys(delete),
            _ => 0,
        };
        if key_count == 0 {
            return (0, 0);
        }
        let view = &self.shared().published.load().view;
        let mean = view.size_in_use().unsigned_abs() / view.key_count().max(1);
        let total =
            |each: u64| usize::try_from(key_count.saturating_mul(each)).unwrap_or(usize::MAX);
        (
            total(RESPONSE_BYTES_PER_KEY),
            total(2 * mean.min(MAX_MEAN_BYTES_PER_KEY)),
        )
    }

    /// An upper bound of the keys that a transaction returns from its large ranges and deletes, in both branches.
    fn txn_response_keys(&self, txn: &TxnRequest) -> u64 {
        let key_count = txn
            .success
            .iter()
            .chain(&txn.failure)
            .map(|op| match &op.request {
                Some(Request::RequestRange(range)) if !range.is_small() => {
                    self.max_keys_in_range(&range.key, &range.range_end)
                }
                Some(Request::RequestDeleteRange(delete)) => self.delete_response_keys(delete),
                Some(Request::RequestTxn(nested)) => self.txn_response_keys(nested),
                _ => 0,
            });
        key_count.sum()
    }

    /// An upper bound of the keys that a range delete returns. A delete of a single key is too small to be counted.
    fn delete_response_keys(&self, delete: &DeleteRangeRequest) -> u64 {
        if delete.prev_kv && !delete.range_end.is_empty() {
            self.max_keys_in_range(&delete.key, &delete.range_end)
        } else {
            0
        }
    }

    pub(super) fn max_keys_in_range(&self, key: &[u8], range_end: &[u8]) -> u64 {
        let state = self.shared().published.load();
        state.view.key_count_at_most(key, range_end)
    }
}
