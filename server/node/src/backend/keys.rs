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
use crate::{interceptor::value_length, child_spans, shared::Snapshot, telemetry, watches};

/// A value that a put keeps is in memory about this often, on its way into RocksDB.
const COPIES_OF_KEPT_VALUES: usize = 4;

impl NodeBackend {
    /// Refuses a transaction that would copy too many bytes of stored values. Its entry is short, but every member would
    /// need memory for all of them at once, and again after each restart.
    async fn admit_kept_values(
        &self,
        caller: &Caller,
        r: &TxnRequest,
        keys: Vec<Bytes>,
    ) -> Result<(), Error> {
        // The refusal says something about the keys. Apply checks the permissions again, with those for leases.
        let may_write =
            |of: &Published<Snapshot>, by: &AuthInfo| of.auth.check_txn(by, r, &|_| Vec::new());
        let published = self.check_permission(caller, may_write).await?;
        let mut left = self.shared.budget.max_response_bytes() / COPIES_OF_KEPT_VALUES;
        let fits = self.read_blocking(published, move |of| {
            for key in keys {
                let bytes = value_length(of, key)?.unwrap_or(0);
                let Some(rest) = left.checked_sub(bytes) else {
                    return Ok(false);
                };
                left = rest;
            }
            Ok(true)
        });
        fits.await?.then_some(()).ok_or(Error::KeptValuesTooLarge)
    }
}

/// The keys of the puts with `ignore_value`, in all branches.
fn keys_with_kept_values(r: &TxnRequest) -> Vec<Bytes> {
    let mut keys = Vec::new();
    for op in r.success.iter().chain(&r.failure) {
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
        r: RangeRequest,
    ) -> Result<framed::RangeResponse, Error> {
        let _part = child_spans::range(&r);
        let began = self.shared.now();
        if !r.serializable {
            let _counted = self
                .shared
                .budget
                .hold_request(r.key.len() + r.range_end.len());
            self.wait_linearizable().await?;
        }
        let waited = self.shared.now();
        let answer = self.read_for(caller, r).await;
        let ended = self.shared.now();
        let counters = &self.shared.counters;
        counters.record_range(ended.saturating_sub(waited), answer.is_ok());
        let took = ended.saturating_sub(began);
        counters.record_request(state::RANGE, took, answer.is_ok());
        answer
    }

    async fn read(&self, r: RangeRequest) -> Result<RangeResponse, Error> {
        // The response is counted only when it is sent. If the budget is full, reserve an estimate until then, so that
        // others wait.
        let estimate = self.shared.settings.max_request_bytes;
        let _held = self.shared.budget.wait_for_responses(estimate).await;
        let began = self.shared.now();
        let max_bytes = self.shared.budget.max_response_bytes();
        let read = self.read_blocking(self.published(), move |published| {
            published.view.range_within(&r, max_bytes)
        });
        let answer = read.await;
        let took = self.shared.now().saturating_sub(began);
        self.shared.counters.record_range(took, answer.is_ok());
        answer
    }

    fn count_slow_read(&self) {
        self.shared.counters.applied_slowly();
    }

    async fn put(&self, caller: &Caller, r: PutRequest) -> Result<PutResponse, Error> {
        self.admit_size(state::cost::put(&r)).await?;
        let part = child_spans::put(&r);
        let request = InternalRaftRequest {
            put: Some(r),
            ..InternalRaftRequest::default()
        };
        let proposed = part.run(self.propose_for(caller, request));
        expect_reply!(proposed.await?, Put)
    }

    async fn delete_range(
        &self,
        caller: &Caller,
        r: DeleteRangeRequest,
    ) -> Result<DeleteRangeResponse, Error> {
        let part = child_spans::delete_range(&r);
        let request = InternalRaftRequest {
            delete_range: Some(r),
            ..InternalRaftRequest::default()
        };
        let proposed = part.run(self.propose_for(caller, request));
        expect_reply!(proposed.await?, DeleteRange)
    }

    async fn txn(&self, caller: &Caller, r: TxnRequest) -> Result<TxnResponse, Error> {
        if mvcc::is_read_only(&r) {
            let _part = child_spans::txn(&r);
            if !mvcc::is_serializable(&r) {
                let _counted = self.shared.budget.hold_request(r.encoded_len());
                self.wait_linearizable().await?;
            }
            let began = self.shared.now();
            let answer = self.read_for(caller, r).await;
            let counters = &self.shared.counters;
            let took = self.shared.now().saturating_sub(began);
            counters.record_request(telemetry::READONLY_TXN, took, answer.is_ok());
            return answer.map(|(response, ranges)| {
                counters.read_txn(ranges);
                response
            });
        }
        self.admit_size(state::cost::txn(&r)).await?;
        let kept = keys_with_kept_values(&r);
        if kept.len() > 1 {
            // Boxed: few calls get here, but the future would enlarge all of them.
            Box::pin(self.admit_kept_values(caller, &r, kept)).await?;
        }
        let part = child_spans::txn(&r);
        let request = InternalRaftRequest {
            txn: Some(r),
            ..InternalRaftRequest::default()
        };
        let proposed = part.run(self.propose_for(caller, request));
        expect_reply!(proposed.await?, Txn)
    }

    async fn compact(
        &self,
        caller: &Caller,
        r: CompactionRequest,
    ) -> Result<CompactionResponse, Error> {
        let part = child_spans::compact(&r);
        let mut compacted = self.shared.compacted.subscribe();
        let request = InternalRaftRequest {
            compaction: Some(r),
            ..InternalRaftRequest::default()
        };
        let proposed = part.clone().run(self.propose_for(caller, request));
        let response = expect_reply!(proposed.await?, Compaction)?;
        if r.physical {
            let done = compacted.wait_for(|done| *done >= r.revision).await;
            done.map_err(|_| Error::Stopped)?;
        }
        Ok(response)
    }

    fn watch(&self) -> watches::Handle {
        watches::Handle::open(&self.shared)
    }
}
