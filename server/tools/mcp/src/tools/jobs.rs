//! `add_job`, `complete_job` and `fail_job`. Each can be repeated: the job's ID or token shows an earlier success.

use jiff::Timestamp;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::json;
use sha2::{Digest, Sha256};

use super::{Access, Tool};
use crate::{
    call::Call,
    change::{Change, Effect},
    entry::json_bytes,
    error::{Code, Error, Result, check_range},
    handle::Handle,
    layout::check_name,
    limits::{
        ATTEMPTS_RANGE, DEFAULT_ATTEMPTS, IDEMPOTENCY_KEY_SIZE_RANGE, MAX_JOB_TEXT_BYTES,
        RETRY_DELAY_RANGE,
    },
    queue::{DEAD, DONE, Job, OPEN, Queue, TAKEN},
    record::IdempotencyRecord,
    txn,
};

/// Where a job is.
#[derive(Clone, Copy, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
enum JobState {
    Open,
    Done,
    Dead,
}

#[derive(Deserialize, JsonSchema)]
pub(super) struct AddJob {
    /// The name of the queue, without a slash. It needs no set-up.
    queue: String,
    /// What the worker has to do.
    payload: String,
    /// With your own ID, the job is added only once, even if you repeat the call. Jobs are taken in the alphabetical order of their IDs, so 10 before 2.
    id: Option<String>,
    /// A random string. If you repeat the call with it within ten minutes, you get the same answer and no second job.
    idempotency_key: Option<String>,
    /// After this many failed or abandoned attempts, the job becomes a dead letter.
    #[serde(default = "default_attempts")]
    #[schemars(range(min = *ATTEMPTS_RANGE.start(), max = *ATTEMPTS_RANGE.end()))]
    max_attempts: i64,
}

fn default_attempts() -> i64 {
    DEFAULT_ATTEMPTS
}

#[derive(Serialize, Deserialize, JsonSchema)]
pub(super) struct Added {
    id: String,
    /// False if the job existed already.
    added: bool,
    state: JobState,
}

impl Tool for AddJob {
    const NAME: &'static str = "add_job";
    const TITLE: &'static str = "Add a job";
    const DESCRIPTION: &'static str = "Add a job to a work queue, for any agent to take. \
        With the ID of a dead letter, it queues that job again. \
        To see the jobs, call list with space \"jobs\" and the prefix QUEUE/open/, QUEUE/done/ or QUEUE/dead/. \
        Finished jobs expire, so read their results soon.";
    const ACCESS: Access = Access::ChangesJobs;
    const IS_IDEMPOTENT: bool = false;

    type Answer = Added;

    async fn run(self, call: &Call) -> Result<Added> {
        let queue = Queue::new(call, &self.queue)?;
        check_text("payload", &self.payload)?;
        let mut record = self.record(call)?;
        let job = Job {
            payload: self.payload,
            max_attempts: Some(check_range(
                "max_attempts",
                self.max_attempts,
                ATTEMPTS_RANGE,
            )?),
            ..Job::default()
        };
        let has_new_id = self.id.is_none();
        // The time comes first, so that such jobs are taken in the order in which they were added.
        let new_id = || {
            format!(
                "{:016}-{:08x}",
                Timestamp::now().as_microsecond(),
                rand::random::<u32>()
            )
        };
        let id = self.id.unwrap_or_else(new_id);
        check_name("id", &id)?;

        let [open, done, dead] = [OPEN, DONE, DEAD].map(|folder| queue.key(folder, &id));
        let mut answer = Added {
            id,
            added: true,
            state: JobState::Open,
        };
        if let Some(record) = &mut record {
            record.answer = Some(json!(answer));
        }
        let change = Change {
            key: &open,
            effect: Effect::Put(job.encode()),
            others: vec![(dead, Effect::Delete)],
            conditions: vec![txn::has_revision(&open, 0), txn::has_revision(&done, 0)],
            fence_key: Some(&done),
            record: record.as_ref(),
        };
        let Err(refusal) = change.commit(call).await? else {
            return match record {
                Some(record) => record.stored_answer(call).await,
                None => Ok(answer),
            };
        };

        // Only an attempt whose answer was lost can have used a new ID.
        answer.added = has_new_id;
        answer.state = refusal
            .fence_claim
            .map_or(JobState::Open, |_| JobState::Done);
        if let Some(mut record) = record {
            record.answer = Some(json!(answer));
            record.save(call).await?;
        }
        Ok(answer)
    }
}

impl AddJob {
    fn record(&self, call: &Call) -> Result<Option<IdempotencyRecord>> {
        // Unlike the other tools, this one takes keys of any length.
        let key = self.idempotency_key.as_ref().map(|key| {
            if key.is_empty() || IDEMPOTENCY_KEY_SIZE_RANGE.contains(&key.len()) {
                key.clone()
            } else {
                hex::encode(Sha256::digest(key))
            }
        });
        IdempotencyRecord::new(
            call,
            Self::NAME,
            key.as_deref(),
            &(&self.queue, &self.payload, &self.id, self.max_attempts),
        )
    }
}

fn check_text(argument: &str, text: &str) -> Result<()> {
    check_range(
        &format!("the size of {argument} as JSON"),
        json_bytes(&text) - "\"\"".len(),
        0..=MAX_JOB_TEXT_BYTES,
    )
    .map(drop)
}

#[derive(Serialize, JsonSchema)]
pub(super) struct Ended {
    id: String,
    /// "open" means that the job will be tried again.
    state: JobState,
}

#[derive(Deserialize, JsonSchema)]
pub(super) struct CompleteJob {
    /// The handle from take_job.
    handle: String,
    /// The result, which is stored with the job.
    result: Option<String>,
}

impl Tool for CompleteJob {
    const NAME: &'static str = "complete_job";
    const TITLE: &'static str = "Complete a job";
    const DESCRIPTION: &'static str = "Mark your job as done, and store its result. It is safe to repeat. \
        Fails with \"lost\" if the job is no longer yours: then your result does not count.";
    const ACCESS: Access = Access::ChangesJobs;

    type Answer = Ended;

    async fn run(self, call: &Call) -> Result<Ended> {
        check_text("result", self.result.as_deref().unwrap_or_default())?;
        let complete = |job: &mut Job| {
            job.result = self.result;
            job.finished_ms = Some(Timestamp::now().as_millisecond());
            job.expires_ms = call.shared.expiry.deadline_ms();
            JobState::Done
        };
        end_attempt(call, &self.handle, &[JobState::Done], complete).await
    }
}

#[derive(Deserialize, JsonSchema)]
pub(super) struct FailJob {
    /// The handle from take_job.
    handle: String,
    /// What went wrong. The next worker sees it.
    error: String,
    /// Set false if another attempt cannot help.
    #[serde(default = "default_retry")]
    retry: bool,
    /// No worker gets the job before this time has passed.
    #[serde(default)]
    #[schemars(range(min = *RETRY_DELAY_RANGE.start(), max = *RETRY_DELAY_RANGE.end()))]
    retry_after_seconds: i64,
}

fn default_retry() -> bool {
    true
}

impl Tool for FailJob {
    const NAME: &'static str = "fail_job";
    const TITLE: &'static str = "Fail a job";
    const DESCRIPTION: &'static str = "Give up your attempt at a job. It is tried again, \
        or becomes a dead letter if it has no attempts left.";
    const ACCESS: Access = Access::ChangesJobs;

    type Answer = Ended;

    async fn run(self, call: &Call) -> Result<Ended> {
        check_text("error", &self.error)?;
        let delay = check_range(
            "retry_after_seconds",
            self.retry_after_seconds,
            RETRY_DELAY_RANGE,
        )?;
        let fail = |job: &mut Job| {
            job.error = Some(self.error);
            if !self.retry || job.attempts_left() == 0 {
                return JobState::Dead;
            }
            job.not_before_ms =
                (delay > 0).then(|| Timestamp::now().as_millisecond() + 1000 * delay);
            JobState::Open
        };
        end_attempt(call, &self.handle, &[JobState::Open, JobState::Dead], fail).await
    }
}

impl JobState {
    fn folder(self) -> &'static str {
        match self {
            Self::Open => OPEN,
            Self::Done => DONE,
            Self::Dead => DEAD,
        }
    }
}

/// Updates a taken job with `decide`, and moves it to the state that this returns, which is one of `outcomes`.
async fn end_attempt(
    call: &Call,
    handle: &str,
    outcomes: &[JobState],
    decide: impl FnOnce(&mut Job) -> JobState,
) -> Result<Ended> {
    let handle: Handle = handle.parse()?;
    let (queue, id) = Queue::of_handle(call, &handle)?;
    let (open, taken) = (queue.key(OPEN, &id), queue.key(TAKEN, &id));

    // An undo can bring back a job that is finished.
    let done = queue.key(DONE, &id);
    if let (Some(stored), _) = call.get(&open).await? {
        let mut job = Job {
            token: Some(handle.revision),
            ..Job::decode(&stored)
        };
        let state = decide(&mut job);
        let mut others = vec![(queue.key(state.folder(), &id), Effect::Put(job.encode()))];
        others.extend((state.folder() != OPEN).then(|| (open.clone(), Effect::Delete)));
        let mut conditions = handle.conditions(&taken);
        conditions.push(txn::has_revision(&open, stored.mod_revision));
        conditions.push(txn::has_revision(&done, 0));
        let change = Change {
            key: &taken,
            effect: Effect::Delete,
            others,
            conditions,
            fence_key: None,
            record: None,
        };
        if change.commit(call).await?.is_ok() {
            call.discard_unused_lease(handle.lease).await;
            if let JobState::Done = state {
                call.shared.expiry.count_finished(call, &queue).await;
            }
            return Ok(Ended { id, state });
        }
    }

    // An earlier call, or an attempt whose answer was lost, has left its token in the job.
    for &state in outcomes {
        let (stored, _) = call.get(&queue.key(state.folder(), &id)).await?;
        if stored.is_some_and(|stored| Job::decode(&stored).token == Some(handle.revision)) {
            call.discard_unused_lease(handle.lease).await;
            return Ok(Ended { id, state });
        }
    }
    Err(Error::new(
        Code::Lost,
        format!("the job {id:?} is no longer yours: your attempt has expired or ended"),
        "Stop the work on this job. Call take_job for another one.",
    ))
}
