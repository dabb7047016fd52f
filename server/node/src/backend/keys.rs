//! Reads, writes and watches.

use api::{Backend, Caller};
use budget::Client;
use bytes::Bytes;
use prost::Message;
use proto::{
    etcdserverpb::{
        CompactionRequest, CompactionResponse, DeleteRangeRequest, DeleteRangeResponse,
        InternalRaftRequest, PutRequest, PutResponse, RangeRequest, RangeResponse, TxnRequest,
        TxnResponse, request_op::Request,
    },
    framed,
};
use state::{AuthInfo, Error, Published, Reply};

use super::{NodeBackend, expect_reply};
use crate::{
    child_spans, interceptor::value_length, reads::Chunk, shared::Snapshot, telemetry, watches,
};

/// A put with `ignore_value` copies the stored value. About this many copies are in memory on its way into RocksDB.
const COPIES_PER_IGNORE_VALUE_PUT: usize = 4;

impl NodeBackend {
    /// Refuses a transaction whose `ignore_value` puts would copy too many bytes of stored values. Its raft entry is
    /// small, but every member would need memory for all those values at once, and again after each restart.
    async fn check_ignore_value_bytes(
        &self,
        caller: &Caller,
        request: &TxnRequest,
        keys: Vec<Bytes>,
    ) -> Result<(), Error> {
        // Check the permissions first, because the refusal reveals the sizes of the values. The empty list skips the
        // keys that are attached to leases: apply checks everything again.
        let may_write = |state: &Published<Snapshot>, user: &AuthInfo| {
            state.auth.check_txn(user, request, &|_, _| Ok(None))
        };
        // Without a turn, each waiting transaction would have a thread with a value in memory.
        let thread = self.take_read_thread(caller.client()).await?;
        let state = self.check_permission(caller, may_write).await?;
        let mut remaining_bytes =
            self.shared.budget.max_response_bytes() / COPIES_PER_IGNORE_VALUE_PUT;
        let fits = self.read_blocking(thread, state, move |state| {
            for key in keys {
                let bytes = value_length(state, key)?.unwrap_or(0);
                let Some(rest) = remaining_bytes.checked_sub(bytes) else {
                    return Ok(false);
                };
                remaining_bytes = rest;
            }
            Ok(true)
        });
        if fits.await? {
            Ok(())
        } else {
            Err(Error::KeptValuesTooLarge)
        }
    }
}

/// The keys of the puts with `ignore_value`, in all branches.
fn keys_of_ignore_value_puts(request: &TxnRequest) -> Vec<Bytes> {
    let mut keys = Vec::new();
    for op in request.success.iter().chain(&request.failure) {
        match &op.request {
            Some(Request::RequestPut(put)) if put.ignore_value => keys.push(put.key.clone()),
            Some(Request::RequestTxn(nested)) => keys.extend(keys_of_ignore_value_puts(nested)),
            _ => {}
        }
    }
    keys
}

impl api::KvBackend for NodeBackend {
    type Watch = watches::WatchStream;

    async fn range(
        &self,
        caller: &Caller,
        request: RangeRequest,
    ) -> Result<framed::RangeResponse, Error> {
        let _span = child_spans::range(&request);
        let began = self.shared.now();
        if !request.serializable {
            let _budget_hold = self
                .shared
                .budget
                .hold_request(caller.client(), request.key.len() + request.range_end.len());
            self.wait_readable(caller).await?;
        }

        let read_began = self.shared.now();
        let response = self.read_as_caller(caller, request).await;
        let ended = self.shared.now();
        let counters = &self.shared.counters;
        counters.record_range(ended.saturating_sub(read_began), response.is_ok());
        let took = ended.saturating_sub(began);
        counters.record_request(state::RANGE, took, response.is_ok());
        response
    }

    async fn read(&self, client: Client, request: RangeRequest) -> Result<RangeResponse, Error> {
        let began = self.shared.now();
        let response = self.read_permitted(client, Chunk(request)).await;
        let took = self.shared.now().saturating_sub(began);
        self.shared.counters.record_range(took, response.is_ok());
        response
    }

    fn count_slow_read(&self) {
        // etcd counts slow reads in its metric of slow applies.
        self.shared.counters.count_slow_apply();
    }

    async fn put(&self, caller: &Caller, request: PutRequest) -> Result<PutResponse, Error> {
        self.check_quota(state::cost::put(&request)).await?;
        let span = child_spans::put(&request);
        let proposal = InternalRaftRequest {
            put: Some(request),
            ..InternalRaftRequest::default()
        };
        let proposed = span.run(self.propose_as_caller(caller, proposal));
        expect_reply!(proposed.await?, Put)
    }

    async fn delete_range(
        &self,
        caller: &Caller,
        request: DeleteRangeRequest,
    ) -> Result<DeleteRangeResponse, Error> {
        let span = child_spans::delete_range(&request);
        let proposal = InternalRaftRequest {
            delete_range: Some(request),
            ..InternalRaftRequest::default()
        };
        let proposed = span.run(self.propose_as_caller(caller, proposal));
        expect_reply!(proposed.await?, DeleteRange)
    }

    async fn txn(&self, caller: &Caller, request: TxnRequest) -> Result<TxnResponse, Error> {
        if mvcc::is_read_only(&request) {
            let _span = child_spans::txn(&request);
            if !mvcc::is_serializable(&request) {
                let _budget_hold = self
                    .shared
                    .budget
                    .hold_request(caller.client(), request.encoded_len());
                self.wait_readable(caller).await?;
            }
            let began = self.shared.now();
            let response = self.read_as_caller(caller, request).await;
            let counters = &self.shared.counters;
            let took = self.shared.now().saturating_sub(began);
            counters.record_request(telemetry::READONLY_TXN, took, response.is_ok());
            return response.map(|(response, range_count)| {
                counters.record_read_txn(range_count);
                response
            });
        }

        self.check_quota(state::cost::txn(&request)).await?;
        let ignore_value_keys = keys_of_ignore_value_puts(&request);
        // A single stored value is no larger than an ordinary put, so it needs no check.
        if ignore_value_keys.len() > 1 {
            // Boxed, because this rarely used future would otherwise enlarge the future of every call.
            Box::pin(self.check_ignore_value_bytes(caller, &request, ignore_value_keys)).await?;
        }

        let span = child_spans::txn(&request);
        let proposal = InternalRaftRequest {
            txn: Some(request),
            ..InternalRaftRequest::default()
        };
        let proposed = span.run(self.propose_as_caller(caller, proposal));
        expect_reply!(proposed.await?, Txn)
    }

    async fn compact(
        &self,
        caller: &Caller,
        request: CompactionRequest,
    ) -> Result<CompactionResponse, Error> {
        let span = child_spans::compact(&request);
        let mut compaction_progress = self.shared.compacted.subscribe();
        let proposal = InternalRaftRequest {
            compaction: Some(request),
            ..InternalRaftRequest::default()
        };
        let proposed = span.clone().run(self.propose_as_caller(caller, proposal));
        let response = expect_reply!(proposed.await?, Compaction)?;
        if request.physical {
            // A physical compaction responds only after its rows are deleted.
            compaction_progress
                .wait_for(|finished_revision| *finished_revision >= request.revision)
                .await
                .map_err(|_| Error::Stopped)?;
        }
        Ok(response)
    }

    fn watch(&self, caller: &Caller) -> watches::WatchStream {
        watches::WatchStream::open(&self.shared, caller.clone())
    }
}
