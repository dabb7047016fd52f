//! `take_job`: claims the first open job that no worker has.

use std::{collections::HashSet, time::Duration};

use inspect::{Span, State};
use jiff::Timestamp;
use proto::{etcdserverpb::TxnRequest, mvccpb::KeyValue};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use tokio::{sync::Semaphore, time::Instant};

use super::{Access, Tool};
use crate::{
    call::Call,
    change::{Change, Effect},
    error::{Error, Result, check_range},
    handle::Handle,
    holding::{Lifetime, OwnerRecord},
    layout::{Space, check_name},
    limits::{HOLD_RANGE, TTL_RANGE, WAIT_RANGE},
    queue::{DEAD, DONE, Job, OPEN, Queue, TAKEN},
    server::Shared,
    txn, watch,
};

#[derive(Deserialize, JsonSchema)]
pub(super) struct TakeJob {
    /// The name of the queue.
    queue: String,
    /// Your name, which other callers see.
    holder: String,
    /// How long to wait if no job is free. Stay below your timeout for a tool call.
    #[serde(default)]
    #[schemars(range(min = *WAIT_RANGE.start(), max = *WAIT_RANGE.end()))]
    wait_seconds: i64,
    /// Another worker can take the job this long after its last renewal; by default 60. If you set it, renew the job yourself or set hold_seconds.
    #[schemars(range(min = *TTL_RANGE.start(), max = *TTL_RANGE.end()))]
    ttl_seconds: Option<i64>,
    /// For how long the server renews the job while you stay connected; by default an hour.
    #[schemars(range(min = *HOLD_RANGE.start(), max = *HOLD_RANGE.end()))]
    hold_seconds: Option<i64>,
}

#[derive(Serialize, JsonSchema)]
pub(super) struct Taken {
    /// Absent if no job is free.
    #[serde(skip_serializing_if = "Option::is_none")]
    job: Option<TakenJob>,
    /// The jobs that are not finished, including those that are taken or wait for a retry. At 0 the queue is empty.
    open_jobs: u64,
}

#[derive(Serialize, JsonSchema)]
struct TakenJob {
    id: String,
    payload: String,
    /// Pass it to complete_job or fail_job. Keep it secret.
    handle: String,
    /// The fencing token. It is larger than that of every earlier attempt. To guard a write with it, pass the fence {"name": "QUEUE/taken/ID", "job": true, "token": …}.
    token: i64,
    /// 1 for the first attempt.
    attempt: i64,
    /// Why an earlier attempt failed.
    #[serde(skip_serializing_if = "Option::is_none")]
    last_error: Option<String>,
    ttl_seconds: i64,
    /// The server renews the job for this long. If it is 0, call renew well before ttl_seconds pass.
    hold_seconds: i64,
}

/// The result of one pass through the open jobs.
enum Pass {
    Took(Box<TakenJob>),
    /// The queue has changed, so its state must be read again.
    Changed,
    /// No job is free. One may become free after this time, without any change.
    Nothing(Duration),
}

impl Tool for TakeJob {
    const NAME: &'static str = "take_job";
    const TITLE: &'static str = "Take a job";
    const DESCRIPTION: &'static str = "Become the only worker of the next free job of a queue. \
        End it with complete_job or fail_job. If you disappear, another worker gets it.";
    const ACCESS: Access = Access::ChangesJobs;
    const IS_IDEMPOTENT: bool = false;

    type Answer = Taken;

    fn permits<'a>(&self, shared: &'a Shared) -> &'a Semaphore {
        shared.permits_for(self.wait_seconds)
    }

    async fn run(self, call: &Call) -> Result<Taken> {
        let queue = Queue::new(call, &self.queue)?;
        check_name("holder", &self.holder)?;
        let lifetime = Lifetime::new(self.ttl_seconds, self.hold_seconds)?;
        let wait = check_range("wait_seconds", self.wait_seconds, WAIT_RANGE)?;
        let deadline = Instant::now() + Duration::from_secs(wait.unsigned_abs());

        let open = Span::Prefix(queue.key(OPEN, ""));
        loop {
            let state = State::at(call.cluster(), &open, None).await?;
            let open_jobs = state.count(&open).await?;
            let pause = match self.take_first(call, &queue, &state, lifetime).await? {
                Pass::Took(job) => {
                    return Ok(Taken {
                        job: Some(*job),
                        open_jobs,
                    });
                }
                Pass::Changed => continue,
                Pass::Nothing(pause) => pause.min(deadline.duration_since(Instant::now())),
            };
            if Instant::now() >= deadline {
                return Ok(Taken {
                    job: None,
                    open_jobs,
                });
            }
            watch::wait_for_change(call, &queue.range, state.revision, Instant::now() + pause)
                .await?;
        }
    }
}

impl TakeJob {
    async fn take_first(
        &self,
        call: &Call,
        queue: &Queue,
        state: &State,
        lifetime: Lifetime,
    ) -> Result<Pass> {
        // There is one such key for each busy worker.
        let mut taken = HashSet::new();
        let mut pages = state.pages(&Span::Prefix(queue.key(TAKEN, ""))).keys_only();
        while let Some(kvs) = pages.next().await? {
            taken.extend(kvs.into_iter().map(|kv| kv.key));
        }

        let mut pass = Pass::Nothing(Duration::MAX);
        let folder = queue.key(OPEN, "");
        let mut pages = state.pages(&Span::Prefix(folder.clone()));
        while let Some(kvs) = pages.next().await? {
            for stored in kvs {
                // No handle could name an ID that another client has chosen outside of these rules.
                let id = str::from_utf8(&stored.key[folder.len()..]).ok();
                let id = id.filter(|id| {
                    check_name("id", id).is_ok() && !taken.contains(&queue.key(TAKEN, id))
                });
                let Some(id) = id else {
                    continue;
                };
                let job = Job::decode(&stored);
                let delay_ms = job
                    .not_before_ms
                    .unwrap_or(0)
                    .saturating_sub(Timestamp::now().as_millisecond());
                if delay_ms > 0 {
                    if let Pass::Nothing(pause) = &mut pass {
                        *pause = Duration::from_millis(delay_ms.unsigned_abs()).min(*pause);
                    }
                    continue;
                }

                if let (Some(done), _) = call.get(&queue.key(DONE, id)).await? {
                    remove_finished(call, &stored, &done).await?;
                } else if job.attempts_left() == 0 {
                    move_to_dead_letters(call, queue, id, &stored).await?;
                } else if let Some(job) = self.try_take(call, queue, id, &stored, lifetime).await? {
                    return Ok(Pass::Took(Box::new(job)));
                }
                pass = Pass::Changed;
            }
        }
        Ok(pass)
    }

    /// `None` if another worker was first.
    async fn try_take(
        &self,
        call: &Call,
        queue: &Queue,
        id: &str,
        stored: &KeyValue,
        lifetime: Lifetime,
    ) -> Result<Option<TakenJob>> {
        if call.cancel_token.is_cancelled() {
            return Err(Error::cancelled());
        }
        // The attempt counts from now on, so a job that kills its workers ends as a dead letter too.
        let mut job = Job::decode(stored);
        job.attempts += 1;
        job.not_before_ms = None;
        job.holder = Some(self.holder.clone());
        let (taken, name) = (queue.key(TAKEN, id), queue.taken_name(id));
        let change = Change {
            key: &taken,
            effect: Effect::PutLeased(self.holder.clone().into(), lifetime.ttl_seconds),
            others: vec![
                (stored.key.clone(), Effect::Put(job.encode())),
                OwnerRecord::write(call, Space::Jobs, &name, lifetime),
            ],
            conditions: vec![
                txn::has_revision(&taken, 0),
                txn::has_revision(&queue.key(DONE, id), 0),
                txn::has_revision(&stored.key, stored.mod_revision),
            ],
            fence_key: None,
            record: None,
        };
        let Ok(receipt) = change.commit(call).await? else {
            return Ok(None);
        };
        // A cancelled caller never gets the handle, so the job must not stay taken.
        if call.cancel_token.is_cancelled() {
            call.discard_lease(receipt.lease.id).await;
            return Err(Error::cancelled());
        }

        let handle = Handle {
            space: Space::Jobs,
            lease: receipt.lease.id,
            revision: receipt.revision,
            name,
        };
        Ok(Some(TakenJob {
            id: id.to_owned(),
            payload: job.payload,
            handle: handle.to_string(),
            token: receipt.revision,
            attempt: job.attempts,
            last_error: job.error,
            ttl_seconds: receipt.lease.ttl_seconds,
            hold_seconds: call.hold(&handle, lifetime),
        }))
    }
}

/// For a job that is open although it is done, as after an undo.
async fn remove_finished(call: &Call, open: &KeyValue, done: &KeyValue) -> Result<()> {
    let request = TxnRequest {
        compare: [open, done]
            .map(|kv| txn::has_revision(&kv.key, kv.mod_revision))
            .into(),
        success: vec![txn::delete(&open.key)],
        failure: Vec::new(),
    };
    call.txn(request).await.map(drop)
}

/// For a job whose last attempt has ended without a result or an error.
async fn move_to_dead_letters(
    call: &Call,
    queue: &Queue,
    id: &str,
    stored: &KeyValue,
) -> Result<()> {
    let mut job = Job::decode(stored);
    if job.attempts > 0 {
        let earlier = job
            .error
            .map(|error| format!("; an earlier one failed with: {error}"));
        job.error = Some(format!(
            "the last attempt expired{}",
            earlier.unwrap_or_default()
        ));
    }
    let change = Change {
        key: &stored.key,
        effect: Effect::Delete,
        others: vec![(queue.key(DEAD, id), Effect::Put(job.encode()))],
        conditions: vec![
            txn::has_revision(&queue.key(TAKEN, id), 0),
            txn::has_revision(&stored.key, stored.mod_revision),
        ],
        fence_key: None,
        record: None,
    };
    change.commit(call).await.map(drop)
}
