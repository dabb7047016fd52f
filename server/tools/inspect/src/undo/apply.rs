//! Sends the steps of a plan as guarded transactions.

use anyhow::{Context, Result, bail, ensure};
use futures::TryStreamExt;
use parking_lot::Mutex;
use prost::Message;
use proto::etcdserverpb::{
    Compare, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest, TxnResponse,
    compare::{CompareResult, CompareTarget, TargetUnion},
    request_op::Request,
    response_op::Response,
};
use rustc_hash::FxHashMap;

use super::{
    Action, Plan, Summary,
    check::database_bytes,
    file::{Entry, Outcome, Step},
};
use crate::{
    CallError, Change, Compacted, Unanswered, if_permitted,
    text::{count, escape},
};

/// The default of `--max-txn-ops`. A cluster with a lower limit gets smaller transactions after its first refusal.
pub(super) const BATCH_STEPS: usize = 128;
/// Well below the default of `--max-request-bytes`.
const BATCH_BYTES: usize = 1 << 20;
/// A batch in memory also has the values that it replaces.
const BATCH_MEMORY_BYTES: usize = 16 << 20;
/// A transaction that gets no answer is sent at most this often.
const MAX_ATTEMPTS: usize = 5;
/// The room is measured again after this part of it is used. Others write too.
const ROOM_CHECK_DIVISOR: u64 = 4;

const TOO_MANY_OPERATIONS: &str = "too many operations";
const LEASE_NOT_FOUND: &str = "requested lease not found";
/// The refusals that may be due to only some keys of a transaction. Its halves are tried then.
const PARTIAL_REFUSALS: [&str; 6] = [
    TOO_MANY_OPERATIONS,
    LEASE_NOT_FOUND,
    "request is too large",
    "larger than max",
    "permission denied",
    "limit storedBytes",
];

/// What one run of a plan has done so far. It stays valid when the run fails or is cancelled.
#[derive(Debug, Default)]
pub struct Progress(Mutex<Summary>);

impl Progress {
    /// The keys that this run has written, and all that are skipped. After a cancellation, those of one more transaction may have been written.
    pub fn summary(&self) -> Summary {
        self.0.lock().clone()
    }

    fn add(&self, entries: &[Entry]) {
        for Entry { step, outcome, .. } in entries {
            match outcome {
                Outcome::Written(_) => self.0.lock().add(step.action(), &step.key),
                Outcome::Skipped(action) => self.0.lock().add(*action, &step.key),
                Outcome::Pending | Outcome::Sent(_) => {}
            }
        }
    }
}

pub(super) fn fits_one_batch(steps: usize, bytes: usize) -> bool {
    steps <= 1 || (steps <= BATCH_STEPS && bytes <= BATCH_BYTES)
}

impl Plan {
    /// Saves and checks the plan, and writes its remaining keys in their order. A key that has changed since the plan stays.
    ///
    /// # Errors
    /// The check fails, the cluster does not answer, or it has refused some keys. [`Plan::resume`] continues then.
    pub async fn apply(mut self, progress: &Progress) -> Result<()> {
        self.save_until_done()?;
        self.check().await?;
        for action in Action::SKIPS {
            progress.0.lock().0[action as usize] = self.summary.of(action).clone();
        }
        let mut writer = Writer {
            plan: &self,
            progress,
            max_steps: BATCH_STEPS,
            revision: 0,
            first_refusal: None,
        };
        writer.write(self.sent_entries()?).await?;
        self.skip_deleted_again(progress).await?;
        writer.write_rest().await?;
        if writer.first_refusal.is_some() {
            // Later deletions may have made room under a limit.
            writer.write_rest().await?;
        }

        if let Some(refusal) = writer.first_refusal {
            bail!(
                "the cluster refused {}. The first is {refusal}",
                count(progress.summary().of(Action::Refused).count, "key")
            );
        }
        Ok(())
    }

    /// Skips the missing keys that another client has created and deleted since. No guard sees that, but the history does.
    async fn skip_deleted_again(&self, progress: &Progress) -> Result<()> {
        let (oldest, newest) = self.cluster.revisions(&self.span).await?.into_inner();
        let mut since = newest;
        for batch in self.batches() {
            since = batch?
                .iter()
                .filter(|entry| entry.step.guard == 0)
                .fold(since, |since, entry| since.min(entry.step.guarded_since));
        }

        let (mut deletions, mut bytes) = (FxHashMap::default(), 0);
        let mut history = self
            .cluster
            .events(&self.span, since.max(oldest) + 1..=newest);
        loop {
            let events = match if_permitted(history.try_next().await) {
                Err(error) if error.is::<Compacted>() => None,
                events => events?.flatten(),
            };
            let has_ended = events.is_none();
            for change in events
                .into_iter()
                .flatten()
                .map(Change::from)
                .filter(|change| change.after.is_none())
            {
                bytes += change.key.len() + size_of::<(Vec<u8>, i64)>();
                deletions.insert(change.key.to_vec(), change.revision);
            }

            if bytes > BATCH_MEMORY_BYTES || (has_ended && bytes > 0) {
                for batch in self.batches() {
                    let mut changed = batch?;
                    changed.retain(|Entry { step, .. }| {
                        step.guard == 0 && deletions.get(&step.key[..]) > Some(&step.guarded_since)
                    });
                    self.record(&mut changed, Outcome::Skipped(Action::Conflict))?;
                    progress.add(&changed);
                }
                (deletions, bytes) = (FxHashMap::default(), 0);
            }
            if has_ended {
                return Ok(());
            }
        }
    }

    /// The steps that are left, as they fit into transactions.
    pub(super) fn batches(&self) -> impl Iterator<Item = Result<Vec<Entry>>> {
        let is_settled = |entry: &Entry| !entry.outcome.is_open();
        let mut entries = self
            .file
            .entries()
            .filter(move |entry| !entry.as_ref().is_ok_and(is_settled))
            .peekable();
        std::iter::from_fn(move || {
            let (mut steps, mut bytes, mut memory) = (0, 0, 0);
            let mut fits = |Entry { step, .. }: &Entry| {
                let is_full = memory > BATCH_MEMORY_BYTES;
                (steps, bytes, memory) =
                    (steps + 1, bytes + step.bytes(), memory + step.encoded_len());
                !is_full && fits_one_batch(steps, bytes)
            };
            entries.peek()?;
            Some(
                std::iter::from_fn(|| {
                    entries.next_if(|entry| entry.as_ref().map_or(true, &mut fits))
                })
                .collect(),
            )
        })
    }

    pub(super) fn record(&self, entries: &mut [Entry], outcome: Outcome) -> Result<()> {
        entries.iter_mut().for_each(|entry| entry.outcome = outcome);
        self.file.record(entries)
    }
}

struct Writer<'a> {
    plan: &'a Plan,
    progress: &'a Progress,
    max_steps: usize,
    /// The newest revision that the cluster has shown.
    revision: i64,
    /// A key with its error.
    first_refusal: Option<String>,
}

/// How a transaction has ended.
enum Answer {
    /// Its outcomes are recorded.
    Applied,
    /// A guard has failed.
    Changed(TxnResponse),
    /// One of [`PARTIAL_REFUSALS`].
    Refused(String),
}

impl Writer<'_> {
    /// Tries each open step, also those that were refused.
    async fn write_rest(&mut self) -> Result<()> {
        self.progress.0.lock().0[Action::Refused as usize] = super::Keys::default();
        self.first_refusal = None;

        let mut unchecked_bytes: u64 = 0;
        for batch in self.plan.batches() {
            let batch = batch?;
            let bytes = batch.iter().map(|entry| database_bytes(&entry.step)).sum();
            if bytes > unchecked_bytes {
                unchecked_bytes =
                    self.plan.check_room().await?.unwrap_or(u64::MAX) / ROOM_CHECK_DIVISOR;
            }
            unchecked_bytes = unchecked_bytes.saturating_sub(bytes);
            self.write(batch).await?;
        }
        Ok(())
    }

    /// Writes a batch. Each further attempt has fewer steps, so the loop ends.
    async fn write(&mut self, batch: Vec<Entry>) -> Result<()> {
        let plan = self.plan;
        let identity = plan.cluster.identity(&plan.span).await?;
        plan.origin().check_identity(&identity)?;
        self.revision = identity.revision;

        let mut pending = vec![batch];
        while let Some(mut entries) = pending.pop() {
            let Some(first_key) = entries.first().map(|entry| escape(&entry.step.key)) else {
                continue;
            };
            if entries.len() > self.max_steps {
                pending.push(entries.split_off(self.max_steps));
            }
            let answer = self.send(&mut entries).await;
            match answer.with_context(|| format!("could not write from {first_key} on"))? {
                Answer::Applied => {}
                Answer::Changed(response) => {
                    self.settle_changed(&mut entries, response).await?;
                    pending.push(
                        entries
                            .extract_if(.., |entry| entry.outcome.is_open())
                            .collect(),
                    );
                }
                Answer::Refused(reason) if entries.len() > 1 => {
                    let second_half = entries.split_off(entries.len() / 2);
                    if reason.contains(TOO_MANY_OPERATIONS) {
                        self.max_steps = second_half.len();
                    }
                    pending.extend([second_half, entries]);
                    continue;
                }
                Answer::Refused(reason) if reason.contains(LEASE_NOT_FOUND) => {
                    plan.record(&mut entries, Outcome::Skipped(Action::SkipLeased))?
                }
                Answer::Refused(reason) => {
                    plan.record(&mut entries, Outcome::Skipped(Action::Refused))?;
                    self.first_refusal
                        .get_or_insert(format!("{first_key}: {reason}"));
                }
            }
            self.progress.add(&entries);
        }
        Ok(())
    }

    /// Sends one transaction until it is answered. Without an answer, its entries stay marked as sent.
    async fn send(&mut self, entries: &mut [Entry]) -> Result<Answer> {
        let plan = self.plan;
        for _ in 0..MAX_ATTEMPTS {
            let is_repeated = matches!(entries[0].outcome, Outcome::Sent(_));
            if is_repeated {
                plan.origin().check(&plan.cluster, &plan.span).await?;
                self.revision = *plan.cluster.revisions(&plan.span).await?.end();
                if plan.find_sent(entries).await? {
                    return Ok(Answer::Applied);
                }
            }
            plan.record(entries, Outcome::Sent(self.revision))?;

            let answer = match plan.cluster.txn(to_txn(entries)).await {
                Ok(response) => {
                    self.revision = response.header.unwrap_or_default().revision;
                    if response.succeeded {
                        plan.record(entries, Outcome::Written(self.revision))?;
                        return Ok(Answer::Applied);
                    }
                    Answer::Changed(response)
                }
                Err(error) if error.is::<Unanswered>() => continue,
                Err(error) => {
                    let reason = error
                        .downcast_ref()
                        .map_or("", |CallError(status)| status.message());
                    if !PARTIAL_REFUSALS.iter().any(|text| reason.contains(text)) {
                        // A member applies the request that takes it beyond its quota, and then refuses it.
                        if error.is::<CallError>()
                            && let Ok(false) = plan.find_sent(entries).await
                        {
                            plan.record(entries, Outcome::Pending)?;
                        }
                        self.progress.add(entries);
                        return Err(error);
                    }
                    Answer::Refused(reason.to_owned())
                }
            };

            // The earlier attempt may have arrived just before this one.
            if is_repeated && plan.find_sent(entries).await? {
                return Ok(Answer::Applied);
            }
            plan.record(entries, Outcome::Pending)?;
            return Ok(answer);
        }
        Err(Unanswered.into())
    }

    /// Records the steps whose guard has failed.
    async fn settle_changed(&self, entries: &mut [Entry], response: TxnResponse) -> Result<()> {
        ensure!(
            response.responses.len() == entries.len(),
            "the cluster's answer is incomplete"
        );
        for (Entry { step, outcome, .. }, read) in entries.iter_mut().zip(response.responses) {
            let found = match read.response {
                Some(Response::ResponseRange(mut range)) => range.kvs.pop(),
                _ => None,
            };
            if !step.is_unchanged(found.as_ref()) {
                let present = self.plan.cluster.range(read_key(step)).await?.kvs.pop();
                *outcome = Outcome::Skipped(if step.is_wanted(present.as_ref()) {
                    Action::Unneeded
                } else {
                    Action::Conflict
                });
            }
        }
        ensure!(
            entries.iter().any(|entry| !entry.outcome.is_open()),
            "the cluster refused keys that have not changed"
        );
        self.plan.file.record(entries)
    }
}

fn read_key(step: &Step) -> RangeRequest {
    RangeRequest {
        key: step.key.clone(),
        ..RangeRequest::default()
    }
}

/// Writes all steps if none of their keys has changed. Otherwise it reads their revisions.
fn to_txn(entries: &[Entry]) -> TxnRequest {
    let steps = || entries.iter().map(|entry| &entry.step);
    let guard = |step: &Step| Compare {
        result: CompareResult::Equal.into(),
        target: CompareTarget::Mod.into(),
        key: step.key.clone(),
        target_union: Some(TargetUnion::ModRevision(step.guard)),
        ..Compare::default()
    };
    let write = |step: &Step| match &step.wanted {
        Some(value) => Request::RequestPut(PutRequest {
            key: step.key.clone(),
            value: value.bytes.clone(),
            lease: value.lease,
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
        compare: steps().map(guard).collect(),
        success: steps().map(write).map(to_op).collect(),
        failure: steps().map(read).map(to_op).collect(),
    }
}
