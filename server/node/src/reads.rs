//! Runs reads. Small ones run in the caller's task. Others run on blocking threads, each with a `ReadTurn`: a permit of
//! the memory budget that limits the size of the response.

use std::sync::Arc;

use api::Caller;
use budget::{LARGE_RESPONSE_BYTES, ReadTurn};
use mvcc::ReadBudget;
use prost::Message;
use proto::{
    etcdserverpb::{
        DeleteRangeRequest, InternalRaftRequest, RangeRequest, TxnRequest, TxnResponse,
        request_op::Request,
    },
    framed,
};
use state::{AuthInfo, Error, Published};

use super::{backend::NodeBackend, shared::Snapshot};

/// A range whose limit is more keys than this is read on a blocking thread.
const MAX_SMALL_RANGE_KEYS: i64 = 16;
/// Estimated bytes for each key that a transaction or a delete returns.
const RESPONSE_BYTES_PER_KEY: u64 = 256;

/// A read-only request.
pub(super) trait ReadRequest: Send + Sized + 'static {
    type ReadResponse: ReadResponse;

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

    /// Reads a state. Fails with `TooLong` beyond the budget.
    fn read(
        &self,
        state: &Published<Snapshot>,
        budget: ReadBudget,
    ) -> Result<Self::ReadResponse, mvcc::Error>;
}

/// The response to a read.
pub(super) trait ReadResponse: Send + 'static {
    /// How many bytes of keys and values it has.
    fn byte_count(&self) -> usize;

    /// Keeps the memory permit until the response reaches its connection. A type that cannot hold it drops it.
    fn with_guard(self, memory_permit: ReadTurn) -> Self;
}

impl ReadRequest for RangeRequest {
    type ReadResponse = framed::RangeResponse;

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

    fn with_guard(mut self, memory_permit: ReadTurn) -> Self {
        self.kvs = self.kvs.with_guard(memory_permit);
        self
    }
}

impl ReadRequest for TxnRequest {
    /// The response, and the number of ranges read.
    type ReadResponse = (TxnResponse, u64);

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

    fn with_guard(self, _: ReadTurn) -> Self {
        self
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
                Ok(response) if self.shared().budget.admits_response(response.byte_count()) => {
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

    /// Reads on a blocking thread. If the response does not fit in the memory budget, it is dropped, and the read is
    /// repeated when there is enough memory.
    async fn read_within_budget<R: ReadRequest>(
        &self,
        caller: &Caller,
        mut request: R,
        mut state: Arc<Published<Snapshot>>,
    ) -> Result<R::ReadResponse, Error> {
        let budget = &self.shared().budget;
        let mut memory_permit = budget.begin_read().await;
        loop {
            // A read that looks large gives up early, unless large ones wait for memory: the guess may be wrong.
            let read_budget =
                if !memory_permit.is_large() && budget.admits_response(LARGE_RESPONSE_BYTES) {
                    ReadBudget::tentative(memory_permit.max_bytes())
                } else {
                    ReadBudget::new(memory_permit.max_bytes())
                };
            // If the caller disconnects, the read continues and keeps its turn until it ends.
            let read = tokio::task::spawn_blocking(move || {
                let response = request.read(&state, read_budget);
                (request, memory_permit, response)
            });
            let response;
            (request, memory_permit, response) = read.await.map_err(|_| Error::Stopped)?;
            let needed_bytes = match response {
                Ok(response) => match budget.finish_read(memory_permit, response.byte_count()) {
                    Some(memory_permit) => return Ok(response.with_guard(memory_permit)),
                    // The response does not fit in the budget.
                    None => response.byte_count(),
                },
                // The response is too large for this permit, so wait for one that allows large responses.
                Err(mvcc::Error::TooLong) if !memory_permit.is_large() => {
                    drop(memory_permit);
                    LARGE_RESPONSE_BYTES
                }
                Err(error) => return self.map_store_error(Err(error)),
            };
            memory_permit = budget.wait_to_repeat_read(needed_bytes).await;
            // Load a new state, because a read must not hold an engine snapshot while it waits.
            let check_read_permission = |state: &Published<Snapshot>, user: &AuthInfo| {
                request.check_read_permission(state, user)
            };
            state = self.check_permission(caller, check_read_permission).await?;
        }
    }

    /// Estimates the size of the response to a write from its number of keys.
    pub(super) fn estimate_response_bytes(&self, request: &InternalRaftRequest) -> usize {
        let key_count = match (&request.txn, &request.delete_range) {
            (Some(txn), _) => self.txn_response_keys(txn),
            (_, Some(delete)) => self.delete_response_keys(delete),
            _ => 0,
        };
        usize::try_from(key_count * RESPONSE_BYTES_PER_KEY).unwrap_or(usize::MAX)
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

    fn max_keys_in_range(&self, key: &[u8], range_end: &[u8]) -> u64 {
        let state = self.shared().published.load();
        state.view.key_count_at_most(key, range_end)
    }
}
