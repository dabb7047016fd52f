//! Sends the steps of a plan as guarded transactions.

use std::sync::Arc;

use anyhow::{Context, Result, ensure};
use parking_lot::Mutex;
use proto::etcdserverpb::{
    Compare, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest, TxnResponse,
    compare::{CompareResult, CompareTarget, TargetUnion},
    request_op::Request,
    response_op::Response,
};

use super::{Action, Plan, Summary, spool::Step};
use crate::{CallError, Writable, text::escape};

/// The default of `--max-txn-ops`. A cluster with a lower limit gets smaller transactions after its first refusal.
const BATCH_STEPS: usize = 128;
/// Well below the default of `--max-request-bytes`.
const BATCH_BYTES: usize = 1 << 20;
/// The errors after which the halves of a transaction are tried.
const SIZE_ERRORS: [&str; 3] = [
    "too many operations",
    "request is too large",
    "larger than max",
];
const LEASE_NOT_FOUND: &str = "requested lease not found";

/// The plan is void, and must not be resumed.
#[derive(Debug, thiserror::Error)]
#[error(
    "another cluster answers than the one that the plan was made for. Check the endpoints, and make a new plan"
)]
pub struct OtherCluster;

/// What an undo has done so far. It stays valid when the undo fails or is cancelled.
#[derive(Debug, Default)]
pub struct Progress {
    summary: Mutex<Summary>,
    revert: Mutex<Option<Revert>>,
}

/// The settings of an undo that reverts another one. It keeps what other clients wrote before the first transaction of
/// that one, and after its last.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Revert {
    /// The revision before the first write.
    pub to_revision: i64,
    /// The revision of the last write.
    pub planned_at: i64,
}

impl Progress {
    /// The keys that are done. After a cancellation, those of one more transaction may have been written.
    pub fn summary(&self) -> Summary {
        self.summary.lock().clone()
    }

    /// How to revert the writes so far; `None` if there were none.
    pub fn revert(&self) -> Option<Revert> {
        *self.revert.lock()
    }

    /// Records a write that came after the revision `after`, and no later than `up_to`.
    fn add_revisions(&self, after: i64, up_to: i64) {
        let mut revert = self.revert.lock();
        *revert = Some(Revert {
            to_revision: revert.map_or(after, |earlier| earlier.to_revision.min(after)),
            planned_at: up_to,
        });
    }

    fn add(&self, action: Action, step: &Step) {
        self.summary.lock().add(action, &step.key);
    }
}

pub(super) fn fits_one_batch(steps: usize, bytes: usize) -> bool {
    steps <= 1 || (steps <= BATCH_STEPS && bytes <= BATCH_BYTES)
}

impl Plan {
    /// Writes the keys in their order. A key that has changed since the plan is counted as a conflict, and stays.
    ///
    /// # Errors
    /// The cluster refuses a write, or does not answer. Earlier transactions stay applied.
    pub async fn apply(self, progress: &Progress) -> Result<()> {
        // A person may take long to decide, and a tunnel or a name may lead elsewhere by then.
        ensure!(
            self.cluster.identity(&self.span).await?.current() == self.identity.current(),
            OtherCluster
        );
        for action in [Action::SkipLeased, Action::Conflict] {
            progress.summary.lock().0[action as usize] = self.summary.of(action).clone();
        }
        let mut writer = Writer {
            cluster: self.cluster,
            planned_at: self.planned_at,
            progress,
            max_steps: BATCH_STEPS,
        };

        let mut batch = Vec::new();
        let mut bytes = 0;
        for step in self.steps.into_steps()? {
            let step = step.context("could not read the plan from its temporary file")?;
            if batch.len() >= writer.max_steps
                || !fits_one_batch(batch.len() + 1, bytes + step.bytes())
            {
                writer.write(std::mem::take(&mut batch)).await?;
                bytes = 0;
            }
            bytes += step.bytes();
            batch.push(step);
        }
        writer.write(batch).await
    }
}

struct Writer<'a> {
    cluster: Arc<dyn Writable>,
    planned_at: i64,
    progress: &'a Progress,
    max_steps: usize,
}

impl Writer<'_> {
    /// Writes a batch. Each further attempt has fewer steps, so the loop ends.
    async fn write(&mut self, batch: Vec<Step>) -> Result<()> {
        let mut pending = vec![batch];
        while let Some(mut steps) = pending.pop() {
            let Some(first) = steps.first() else {
                continue;
            };
            let error = match self.cluster.txn(to_txn(&steps)).await {
                Ok(response) if response.succeeded => {
                    let revision = response.header.unwrap_or_default().revision;
                    self.progress.add_revisions(revision - 1, revision);
                    steps
                        .iter()
                        .for_each(|step| self.progress.add(step.action(), step));
                    continue;
                }
                Ok(response) => {
                    pending.push(self.settle_changed(steps, response).await?);
                    continue;
                }
                Err(error) => error,
            };

            let refusal = error.downcast_ref::<CallError>();
            let says = |text: &str| {
                refusal.is_some_and(|CallError(status)| status.message().contains(text))
            };
            let is_too_large = SIZE_ERRORS.into_iter().any(says);
            if steps.len() == 1 && says(LEASE_NOT_FOUND) {
                self.progress.add(Action::SkipLeased, first);
            } else if steps.len() > 1 && (is_too_large || says(LEASE_NOT_FOUND)) {
                let second_half = steps.split_off(steps.len() / 2);
                if is_too_large {
                    self.max_steps = self.max_steps.min(second_half.len());
                }
                pending.extend([second_half, steps]);
            } else {
                return Err(
                    error.context(format!("could not write from {} on", escape(&first.key)))
                );
            }
        }
        Ok(())
    }

    /// Counts the steps whose guard has failed, and returns the others.
    async fn settle_changed(&self, steps: Vec<Step>, response: TxnResponse) -> Result<Vec<Step>> {
        let tried = steps.len();
        let revision = response.header.unwrap_or_default().revision;
        ensure!(
            response.responses.len() == tried,
            "the cluster's answer is incomplete"
        );

        let mut unchanged = Vec::new();
        for (step, read) in steps.into_iter().zip(response.responses) {
            let mod_revision = match read.response {
                Some(Response::ResponseRange(range)) => range.kvs.first().map(|kv| kv.mod_revision),
                _ => None,
            };
            if mod_revision.unwrap_or(0) == step.guard {
                unchanged.push(step);
                continue;
            }
            // An attempt whose answer was lost, or an earlier run, may have written the key already.
            let present = self.cluster.range(read_key(&step)).await?.kvs.pop();
            let wanted = step.value.clone().map(|value| (value, step.lease));
            let is_done = present.map(|kv| (kv.value, kv.lease)) == wanted;
            let action = if is_done {
                self.progress.add_revisions(self.planned_at, revision);
                step.action()
            } else {
                Action::Conflict
            };
            self.progress.add(action, &step);
        }
        ensure!(
            unchanged.len() < tried,
            "the cluster refused keys that have not changed"
        );
        Ok(unchanged)
    }
}

fn read_key(step: &Step) -> RangeRequest {
    RangeRequest {
        key: step.key.clone(),
        ..RangeRequest::default()
    }
}

/// Writes all steps if none of their keys has changed. Otherwise it reads their revisions.
fn to_txn(steps: &[Step]) -> TxnRequest {
    let guard = |step: &Step| Compare {
        result: CompareResult::Equal.into(),
        target: CompareTarget::Mod.into(),
        key: step.key.clone(),
        target_union: Some(TargetUnion::ModRevision(step.guard)),
        ..Compare::default()
    };
    let write = |step: &Step| match &step.value {
        Some(value) => Request::RequestPut(PutRequest {
            key: step.key.clone(),
            value: value.clone(),
            lease: step.lease,
            ..PutRequest::default()
        }),
        None => Request::RequestDeleteRange(DeleteRangeRequest {
            key: step.key.clone(),
            ..DeleteRangeRequest::default()
        }),
    };
    let read = |step: &Step| {
        Request::RequestRange(RangeRequest {
            keys_only: true,
            ..read_key(step)
        })
    };

    let to_op = |request| RequestOp {
        request: Some(request),
    };
    TxnRequest {
        compare: steps.iter().map(guard).collect(),
        success: steps.iter().map(write).map(to_op).collect(),
        failure: steps.iter().map(read).map(to_op).collect(),
    }
}
