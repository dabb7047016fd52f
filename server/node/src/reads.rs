//! Runs reads: small ones in the caller's task, and others on blocking threads in the turns that the memory budget gives.

use std::sync::Arc;

use api::Caller;
use budget::{LARGE_RESPONSE_BYTES, ReadTurn};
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

/// A range with a higher limit is read on a blocking thread.
const SMALL_RANGE: i64 = 16;
/// Estimated bytes for each key in the response to a write.
const RESPONSE_BYTES_PER_KEY: u64 = 256;

/// A read-only request.
pub(super) trait ReadRequest: Send + Sized + 'static {
    type ReadResponse: ReadResponse;

    /// Whether it returns few keys.
    fn is_small(&self) -> bool;

    /// Whether it is read on the connection's task. The other calls of the connection wait for it there.
    fn is_quick(&self, _state: &Published<Snapshot>) -> bool {
        self.is_small()
    }

    /// Checks the user's permission in a state.
    fn may_read(&self, state: &Published<Snapshot>, user: &AuthInfo) -> Result<(), Error>;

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

    /// Holds the turn until the response reaches its connection, if the type supports that.
    fn with_guard(self, turn: ReadTurn) -> Self;
}

impl ReadRequest for RangeRequest {
    type ReadResponse = framed::RangeResponse;

    fn is_small(&self) -> bool {
        self.range_end.is_empty() || self.count_only || (1..=SMALL_RANGE).contains(&self.limit)
    }

    fn is_quick(&self, state: &Published<Snapshot>) -> bool {
        self.is_small() && state.view.visits_few_rows(self)
    }

    fn may_read(&self, state: &Published<Snapshot>, user: &AuthInfo) -> Result<(), Error> {
        state.auth.check_read(user, &self.key, &self.range_end)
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

    fn with_guard(mut self, turn: ReadTurn) -> Self {
        self.kvs = self.kvs.with_guard(turn);
        self
    }
}

impl ReadRequest for TxnRequest {
    /// The response, and the number of ranges read.
    type ReadResponse = (TxnResponse, u64);

    fn is_small(&self) -> bool {
        state::is_short_txn(self)
    }

    fn may_read(&self, state: &Published<Snapshot>, user: &AuthInfo) -> Result<(), Error> {
        // There are no puts in it, so no leases.
        state.auth.check_txn(user, self, &|_| Vec::new())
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

    fn with_guard(self, _: ReadTurn) -> Self {
        self
    }
}

impl NodeBackend {
    /// Checks the caller's permission and reads, both on the same state.
    pub(super) async fn read_for<R: ReadRequest>(
        &self,
        caller: &Caller,
        r: R,
    ) -> Result<R::ReadResponse, Error> {
        let may_read = |state: &Published<Snapshot>, user: &AuthInfo| r.may_read(state, user);
        let state = self.check_permission(caller, may_read).await?;
        if r.is_quick(&state) {
            match r.read(&state, LARGE_RESPONSE_BYTES) {
                Ok(response) if self.shared().budget.admits_response(response.length()) => {
                    return Ok(response);
                }
                Ok(_) | Err(mvcc::Error::TooLong) => {}
                Err(error) => return self.map_store_error(Err(error)),
            }
        }
        // Boxed, so that the futures of small reads stay small.
        Box::pin(self.read_in_turn(caller, r, state)).await
    }

    async fn read_in_turn<R: ReadRequest>(
        &self,
        caller: &Caller,
        mut r: R,
        mut state: Arc<Published<Snapshot>>,
    ) -> Result<R::ReadResponse, Error> {
        let budget = &self.shared().budget;
        let mut turn = budget.begin_read().await;
        loop {
            // If the caller disconnects, the read continues and keeps its turn until it ends.
            let read = tokio::task::spawn_blocking(move || {
                let response = r.read(&state, turn.max_bytes());
                (r, turn, response)
            });
            let response;
            (r, turn, response) = read.await.map_err(|_| Error::Stopped)?;
            let length = match response {
                Ok(response) => match budget.finish_read(turn, response.length()) {
                    Some(turn) => return Ok(response.with_guard(turn)),
                    None => response.length(),
                },
                Err(mvcc::Error::TooLong) if !turn.is_large() => {
                    drop(turn);
                    LARGE_RESPONSE_BYTES
                }
                Err(error) => return self.map_store_error(Err(error)),
            };
            turn = budget.wait_to_read(length).await;
            // Load the state again: a read must not hold one while it waits.
            let may_read = |state: &Published<Snapshot>, user: &AuthInfo| r.may_read(state, user);
            state = self.check_permission(caller, may_read).await?;
        }
    }

    /// Estimates the size of the response to a write from its number of keys.
    pub(super) fn estimate_response_bytes(&self, r: &InternalRaftRequest) -> usize {
        let keys = match (&r.txn, &r.delete_range) {
            (Some(txn), _) => self.txn_keys(txn),
            (_, Some(delete)) => self.deleted_keys(delete),
            _ => 0,
        };
        usize::try_from(keys * RESPONSE_BYTES_PER_KEY).unwrap_or(usize::MAX)
    }

    fn txn_keys(&self, r: &TxnRequest) -> u64 {
        let keys = r
            .success
            .iter()
            .chain(&r.failure)
            .map(|op| match &op.request {
                Some(Request::RequestRange(r)) if !r.is_small() => {
                    self.keys_in(&r.key, &r.range_end)
                }
                Some(Request::RequestDeleteRange(r)) => self.deleted_keys(r),
                Some(Request::RequestTxn(r)) => self.txn_keys(r),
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
