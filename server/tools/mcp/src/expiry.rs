//! Deletes the oldest finished jobs of a queue, as further ones are completed.
//!
//! Leases could not do that: their time begins again with each start of a store, and they bound no number.

use std::{
    collections::{BTreeSet, HashMap},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use inspect::{Cluster, Span, State, Writable, if_permitted};
use jiff::Timestamp;
use parking_lot::Mutex;
use proto::etcdserverpb::TxnRequest;
use tokio::{
    sync::Semaphore,
    time::{Instant, timeout},
};
use tracing::warn;

use crate::{
    call::Call,
    layout::Space,
    limits::MAX_SCANS,
    queue::{DONE, Job, OPEN, Queue},
    txn,
};

/// A sweep reads all finished jobs. So the next one waits for this part of their number, or of their time.
const SWEEP_DIVISOR: u32 = 10;
/// How long a call waits for its sweep. Some hosts end the process after each call.
const SWEEP_WAIT: Duration = Duration::from_secs(1);
/// Each takes two operations, so this is half the default of `--max-txn-ops`.
const DELETIONS_PER_TXN: usize = 32;
/// Maximum number of queues whose last sweep is remembered.
const MAX_QUEUES: usize = 4096;

/// Which finished jobs a queue keeps. Zero means no limit.
#[derive(Clone, Copy)]
pub struct Retention {
    /// The number of the newest ones.
    pub jobs: u32,
    /// Their maximum age.
    pub age: Duration,
}

pub(crate) struct Expiry {
    retention: Retention,
    /// For each queue, the time of its last sweep and the completions since.
    queues: Mutex<HashMap<Bytes, (Instant, u32)>>,
    all_swept_at: Mutex<Option<Instant>>,
    permits: Arc<Semaphore>,
}

impl Expiry {
    pub fn new(retention: Retention) -> Self {
        Self {
            retention,
            queues: Mutex::default(),
            all_swept_at: Mutex::default(),
            permits: Arc::new(Semaphore::new(MAX_SCANS)),
        }
    }

    /// Sweeps the queue if that is due.
    pub async fn count_finished(&self, call: &Call, queue: &Queue) {
        let (folder, retention) = (queue.key(DONE, ""), self.retention);
        if let Ok(permit) = Arc::clone(&self.permits).try_acquire_owned()
            && self.is_due(&folder)
        {
            let (cluster, open) = (call.cluster(), queue.key(OPEN, ""));
            let all_queues = call
                .key_range(Space::Jobs, "")
                .ok()
                .filter(|_| self.is_due_for_all());
            let task = tokio::spawn(async move {
                let mut swept =
                    sweep(cluster.clone(), &Span::Prefix(folder), &open, retention).await;
                if let Some(range) = all_queues {
                    swept = swept.and(
                        if_permitted(sweep_all(cluster, range.start, retention.age).await)
                            .map(drop),
                    );
                }
                if let Err(error) = swept {
                    warn!(%error, "could not delete the expired jobs");
                }
                drop(permit);
            });
            let _ = timeout(SWEEP_WAIT, task).await;
        }
    }

    /// When a job expires that is completed now, in milliseconds since 1970.
    pub fn deadline_ms(&self) -> Option<i64> {
        let age = Some(self.retention.age).filter(|age| !age.is_zero())?;
        Some(Timestamp::now().checked_add(age).ok()?.as_millisecond())
    }

    fn is_due_for_all(&self) -> bool {
        let (age, mut swept_at) = (self.retention.age, self.all_swept_at.lock());
        let is_due =
            !age.is_zero() && swept_at.is_none_or(|at| at.elapsed() >= age / SWEEP_DIVISOR);
        if is_due {
            *swept_at = Some(Instant::now());
        }
        is_due
    }

    fn is_due(&self, folder: &Bytes) -> bool {
        let Retention { jobs, age } = self.retention;
        let mut queues = self.queues.lock();
        if let Some((swept_at, completions)) = queues.get_mut(folder) {
            *completions = completions.saturating_add(1);
            if (jobs == 0 || *completions < jobs / SWEEP_DIVISOR)
                && (age.is_zero() || swept_at.elapsed() < age / SWEEP_DIVISOR)
            {
                return false;
            }
        }
        if queues.len() == MAX_QUEUES {
            queues.clear();
        }
        queues.insert(folder.clone(), (Instant::now(), 0));
        jobs > 0 || !age.is_zero()
    }
}

async fn sweep(
    cluster: Arc<Cluster>,
    folder: &Span,
    open_folder: &[u8],
    Retention { jobs, age }: Retention,
) -> anyhow::Result<()> {
    let oldest_ms = Timestamp::now().checked_sub(age)?.as_millisecond();
    let mut newest = BTreeSet::new();
    let mut pages = State::at(cluster.clone(), folder, None)
        .await?
        .pages(folder);
    while let Some(kvs) = pages.next().await? {
        let mut expired = Vec::new();
        for kv in kvs {
            // A slice of the key would keep its whole page.
            let version = (kv.mod_revision, Bytes::copy_from_slice(&kv.key));
            match Job::decode(&kv).finished_ms {
                Some(finished) if !age.is_zero() && finished < oldest_ms => expired.push(version),
                Some(finished) if jobs > 0 => _ = newest.insert((finished, version)),
                _ => {}
            }
            if newest.len() > jobs as usize {
                expired.extend(newest.pop_first().map(|(_, version)| version));
            }
        }

        let open = |done: &Bytes| [open_folder, &done[folder.name().len()..]].concat().into();
        let expired: Vec<_> = expired
            .into_iter()
            .map(|(revision, done)| Expired {
                revision,
                open: open(&done),
                done,
            })
            .collect();
        delete(&cluster, &expired).await?;
    }
    Ok(())
}

/// Covers the queues that are no longer used. Their servers may have had other flags, so each job's own deadline counts too.
async fn sweep_all(cluster: Arc<Cluster>, prefix: Bytes, age: Duration) -> anyhow::Result<()> {
    let (span, now_ms) = (
        Span::Prefix(prefix.clone()),
        Timestamp::now().as_millisecond(),
    );
    let mut pages = State::at(cluster.clone(), &span, None).await?.pages(&span);
    while let Some(kvs) = pages.next().await? {
        let expired = kvs.iter().filter_map(|kv| {
            let (queue, rest) = str::from_utf8(&kv.key[prefix.len()..])
                .ok()?
                .split_once('/')?;
            let (folder, id) = rest.split_once('/')?;
            let job = (folder == DONE).then(|| Job::decode(kv))?;
            let kept_until = job
                .finished_ms?
                .saturating_add(age.as_millis().try_into().ok()?);
            (kept_until.max(job.expires_ms?) < now_ms).then(|| Expired {
                revision: kv.mod_revision,
                done: kv.key.clone(),
                open: [&prefix, format!("{queue}/{OPEN}/{id}").as_bytes()]
                    .concat()
                    .into(),
            })
        });
        delete(&cluster, &expired.collect::<Vec<_>>()).await?;
    }
    Ok(())
}

struct Expired {
    revision: i64,
    done: Bytes,
    /// An undo may have opened the job again. Without its result, it would run twice.
    open: Bytes,
}

/// If another process has been faster with one of them, the next sweep gets the others.
async fn delete(cluster: &Cluster, expired: &[Expired]) -> anyhow::Result<()> {
    for jobs in expired.chunks(DELETIONS_PER_TXN) {
        let request = TxnRequest {
            compare: jobs
                .iter()
                .map(|job| txn::has_revision(&job.done, job.revision))
                .collect(),
            success: jobs
                .iter()
                .flat_map(|job| [txn::delete(&job.done), txn::delete(&job.open)])
                .collect(),
            failure: Vec::new(),
        };
        cluster.txn(request).await?;
    }
    Ok(())
}
