//! Reads, writes and watches.

use api::{Backend, Caller};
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
use crate::{child_spans, interceptor::value_length, shared::Snapshot, telemetry, watches};

/// A value that a put keeps is in memory about this often, on its way into RocksDB.
const COPIES_OF_KEPT_VALUES: usize = 4;

impl NodeBackend {
    /// Refuses a transaction that would copy too many bytes of stored values. Its entry is short, but every member would
    /// need memory for all of them at once, and again after each restart.
    async fn check_kept_values_size(
        &self,
        caller: &Caller,
        request: &TxnRequest,
        keys: Vec<Bytes>,
    ) -> Result<(), Error> {
        // The refusal says something about the keys. Apply checks the permissions again, with those for leases.
        let may_write = |state: &Published<Snapshot>, user: &AuthInfo| {
            state.auth.check_txn(user, request, &|_| Vec::new())
        };
        let published = self.check_permission(caller, may_write).await?;
        let mut remaining_bytes = self.shared.budget.max_response_bytes() / COPIES_OF_KEPT_VALUES;
        let fits = self.read_blocking(published, move |state| {
            for key in keys {
                let bytes = value_length(state, key)?.unwrap_or(0);
                let Some(rest) = remaining_bytes.checked_sub(bytes) else {
                    return Ok(false);
                };
                remaining_bytes = rest;
            }
            Ok(true)
        });
        fits.await?.then_some(()).ok_or(Error::KeptValuesTooLarge)
    }
}

/// The keys of the puts with `ignore_value`, in all branches.
fn keys_with_kept_values(request: &TxnRequest) -> Vec<Bytes> {
    let mut keys = Vec::new();
    for op in request.success.iter().chain(&request.failure) {
        match &op.request {
            Some(Request::RequestPut(put)) if put.ignore_value => keys.push(put.key.clone()),
            Some(Request::RequestTxn(nested)) => keys.extend(keys_with_kept_values(nested)),
            _ => {}
        }
    }
    keys
}

impl api::Keys for NodeBackend {
    type Watch = watches::Handle;

    async fn range(
        &self,
        caller: &Caller,
        request: RangeRequest,
    ) -> Result<framed::RangeResponse, Error> {
        let _span = child_spans::range(&request);
        let began = self.shared.now();
        if !request.serializable {
            let _counted = self
                .shared
                .budget
                .hold_request(request.key.len() + request.range_end.len());
            self.wait_linearizable().await?;
        }

        let read_began = self.shared.now();
        let response = self.read_for(caller, request).await;
        let ended = self.shared.now();
        let counters = &self.shared.counters;
        counters.record_range(ended.saturating_sub(read_began), response.is_ok());
        let took = ended.saturating_sub(began);
        counters.record_request(state::RANGE, took, response.is_ok());
        response
    }

    async fn read(&self, request: RangeRequest) -> Result<RangeResponse, Error> {
        // The response is counted only when it is sent. If the budget is full, reserve an estimate until then, so that
        // others wait.
        let estimate = self.shared.settings.max_request_bytes;
        let _held = self.shared.budget.wait_for_responses(estimate).await;
        let began = self.shared.now();
        let max_bytes = self.shared.budget.max_response_bytes();
        let read = self.read_blocking(self.published(), move |published| {
            published.view.range_within(&request, max_bytes)
        });
        let response = read.await;
        let took = self.shared.now().saturating_sub(began);
        self.shared.counters.record_range(took, response.is_ok());
        response
    }

    fn count_slow_read(&self) {
        self.shared.counters.count_slow_apply();
    }

    async fn put(&self, caller: &Caller, request: PutRequest) -> Result<PutResponse, Error> {
        self.check_quota(state::cost::put(&request)).await?;
        let span = child_spans::put(&request);
        let proposal = InternalRaftRequest {
            put: Some(request),
            ..InternalRaftRequest::default()
        };
        let proposed = span.run(self.propose_for(caller, proposal));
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
        let proposed = span.run(self.propose_for(caller, proposal));
        expect_reply!(proposed.await?, DeleteRange)
    }

    async fn txn(&self, caller: &Caller, request: TxnRequest) -> Result<TxnResponse, Error> {
        if mvcc::is_read_only(&request) {
            let _span = child_spans::txn(&request);
            if !mvcc::is_serializable(&request) {
                let _counted = self.shared.budget.hold_request(request.encoded_len());
                self.wait_linearizable().await?;
            }
            let began = self.shared.now();
            let response = self.read_for(caller, request).await;
            let counters = &self.shared.counters;
            let took = self.shared.now().saturating_sub(began);
            counters.record_request(telemetry::READONLY_TXN, took, response.is_ok());
            return response.map(|(response, ranges)| {
                counters.record_read_txn(ranges);
                response
            });
        }

        self.check_quota(state::cost::txn(&request)).await?;
        let kept = keys_with_kept_values(&request);
        if kept.len() > 1 {
            // Boxed: few calls get here, but the future would enlarge all of them.
            Box::pin(self.check_kept_values_size(caller, &request, kept)).await?;
        }

        let span = child_spans::txn(&request);
        let proposal = InternalRaftRequest {
            txn: Some(request),
            ..InternalRaftRequest::default()
        };
        let proposed = span.run(self.propose_for(caller, proposal));
        expect_reply!(proposed.await?, Txn)
    }

    async fn compact(
        &self,
        caller: &Caller,
        request: CompactionRequest,
    ) -> Result<CompactionResponse, Error> {
        let span = child_spans::compact(&request);
        let mut compacted = self.shared.compacted.subscribe();
        let proposal = InternalRaftRequest {
            compaction: Some(request),
            ..InternalRaftRequest::default()
        };
        let proposed = span.clone().run(self.propose_for(caller, proposal));
        let response = expect_reply!(proposed.await?, Compaction)?;
        if request.physical {
            compacted
                .wait_for(|done| *done >= request.revision)
                .await
                .map_err(|_| Error::Stopped)?;
        }
        Ok(response)
    }

    fn watch(&self) -> watches::Handle {
        watches::Handle::open(&self.shared)
    }
}
