//! The journal: streams applied entries from the WAL to clients, with timestamps. Any member serves readers. The WAL is
//! never retained for them. A reader that is too late gets the first available index.

use std::{
    collections::VecDeque,
    sync::{Arc, atomic::Ordering},
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use api::{Backend, backend::JournalError};
use archive::timeline::MAX_STEP_MS;
use parking_lot::Mutex;
use proto::{
    cairnpb::{FollowResponse, Moment, Opened, Position},
    raftpb::Entry,
};
use state::{
    journal::{position, redact_login},
    version,
};
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore, mpsc},
    task::spawn_blocking,
    time::{sleep, timeout},
};

use super::{
    backend::NodeBackend,
    shared::{Shared, min_lease_ttl},
};

/// How often the applied index is recorded with the time while nothing is written. Idle readers get a response equally
/// often.
const IDLE_RECORD_INTERVAL: Duration = Duration::from_secs(1);
/// Minimum time between two records. A new entry is recorded as soon as this allows.
const MIN_RECORD_INTERVAL: Duration = Duration::from_millis(100);
/// Maximum number of stored moments: at least 13 hours on a cluster that writes continuously.
const MAX_MOMENTS: usize = 1 << 16;
/// Maximum number of consecutive entries without data before which a stream begins. Each election adds one.
const MAX_EMPTY_ENTRIES: u64 = 64;
/// Bytes of entries in one response, unless a single entry is longer.
const RESPONSE_BYTES: usize = 1 << 20;
/// Maximum number of queued responses for each reader.
const MAX_QUEUED_RESPONSES: usize = 1;
/// Maximum number of concurrent readers.
const MAX_READERS: usize = 8;
/// Retry delay for an entry that is applied but not yet in the WAL.
const RETRY_DELAY: Duration = Duration::from_millis(20);

/// A reader that has caught up gets the next entries together, after this delay. One WAL read and one message for each
/// batch would slow the member down.
const BATCH_DELAY: Duration = Duration::from_millis(50);

type Responses = mpsc::Receiver<Result<FollowResponse, JournalError>>;

/// A member's state for journal readers.
pub(crate) struct Journal {
    moments: Mutex<VecDeque<Moment>>,
    readers: Arc<Semaphore>,
}

impl Default for Journal {
    fn default() -> Self {
        Self {
            moments: Mutex::default(),
            readers: Arc::new(Semaphore::new(MAX_READERS)),
        }
    }
}

impl Journal {
    /// Records that `index` is the last entry at `now`, in milliseconds since 1970.
    fn record_time(&self, index: u64, revision: i64, now: i64) {
        let mut moments = self.moments.lock();
        // A span must not cover a clock jump: a restore would map all times in it to this entry.
        let continues = |last: &&mut Moment| {
            last.index == index && last.until.abs_diff(now) <= MAX_STEP_MS.unsigned_abs()
        };
        if let Some(last) = moments.back_mut().filter(continues) {
            last.until = last.until.max(now);
            return;
        }
        if moments.len() == MAX_MOMENTS {
            // Keep one moment for each second, and drop the oldest if that frees too little.
            let mut second = None;
            moments.retain(|moment| {
                let kept = second.replace(moment.until / 1000);
                kept != second
            });
            let excess = moments.len().saturating_sub(MAX_MOMENTS / 4 * 3);
            moments.drain(..excess);
        }
        moments.push_back(Moment {
            index,
            revision,
            since: now,
            until: now,
        });
    }

    /// The moments from the last one at or before `from`, up to the entry `to`.
    fn moments(&self, from: u64, to: u64) -> Vec<Moment> {
        let moments = self.moments.lock();
        let first = moments.partition_point(|moment| moment.index <= from);
        moments
            .iter()
            .skip(first.saturating_sub(1))
            .take_while(|moment| moment.index <= to)
            .copied()
            .collect()
    }
}

/// Records the applied index with the time. Entries have no timestamp, and the time at which a reader receives them is
/// wrong after a pause.
pub(crate) async fn record_times(shared: Arc<Shared>) {
    let backend = NodeBackend::new(Arc::clone(&shared));
    loop {
        let recorded = record_confirmed_time(&shared, &backend).await;
        sleep(MIN_RECORD_INTERVAL).await;
        if let Some(index) = recorded {
            let next = shared.wait_applied(index + 1);
            let _ = timeout(IDLE_RECORD_INTERVAL - MIN_RECORD_INTERVAL, next).await;
        }
    }
}

/// Records a moment that has all writes that any member acknowledged before its time, and returns its index. A member
/// that is cut off, lags or was paused records nothing: its own state would lack those writes.
async fn record_confirmed_time(shared: &Shared, backend: &NodeBackend) -> Option<u64> {
    // A new leader answers no read before it has committed an entry.
    let term = shared.published.load().applied.term;
    if shared.leader() == 0 || term != shared.raft.term.load(Ordering::Acquire) {
        return None;
    }
    let began = shared.now();
    let limit = shared.settings.election_timeout;
    let now = SystemTime::now().duration_since(UNIX_EPOCH).ok()?;
    timeout(limit, backend.wait_linearizable())
        .await
        .ok()?
        .ok()?;
    let published = shared.published.load();
    // After a pause, the state has entries from long after the time.
    if shared.now().saturating_sub(began) > limit {
        return None;
    }
    let index = published.applied.index;
    let revision = published.view.revision();
    let now = now.as_millis() as i64;
    shared.journal.record_time(index, revision, now);
    Some(index)
}

/// Streams the entries after `after`, or after the last applied entry that has data.
///
/// # Errors
/// This member cannot serve that position, or has too many readers.
pub(crate) async fn stream_entries(
    shared: &Arc<Shared>,
    after: Option<Position>,
) -> Result<Responses, JournalError> {
    let permit = Arc::clone(&shared.journal.readers)
        .try_acquire_owned()
        .map_err(|_| JournalError::Busy(MAX_READERS))?;
    let after = match after {
        Some(after) => check_position(shared, after).await?,
        None => find_anchor(shared).await?,
    };
    let (responses, receiver) = mpsc::channel(MAX_QUEUED_RESPONSES);
    let shared = Arc::clone(shared);
    tokio::spawn(async move {
        if let Err(error) = serve(&shared, after, &responses, permit).await {
            // Fails only if the reader has disconnected.
            let _ = responses.send(Err(error)).await;
        }
    });
    Ok(receiver)
}

/// The last applied entry that has data, if the log has it. The entry of an election has none, so every cluster may have
/// the same one, and a reader could not recognize this cluster by it.
async fn find_anchor(shared: &Arc<Shared>) -> Result<Position, JournalError> {
    let applied = shared.applied.load(Ordering::Acquire);
    let mut found = None;
    for index in (applied.saturating_sub(MAX_EMPTY_ENTRIES).max(1)..=applied).rev() {
        let Some(entry) = entry_at(shared, index).await? else {
            break;
        };
        found = Some(position(&entry));
        if !entry.data().is_empty() {
            break;
        }
    }
    found.ok_or(JournalError::Empty)
}

/// Checks that the log has the reader's last entry.
async fn check_position(shared: &Arc<Shared>, after: Position) -> Result<Position, JournalError> {
    let is_applied = || shared.applied.load(Ordering::Acquire) >= after.index;
    if !is_applied() {
        // This member may lag. After a linearizable read it has applied all committed entries.
        let backend = NodeBackend::new(Arc::clone(shared));
        let caught_up = backend.wait_linearizable().await;
        caught_up.map_err(JournalError::Failed)?;
    }
    if !is_applied() {
        return Err(JournalError::OtherHistory(after.index));
    }
    match entry_at(shared, after.index).await? {
        Some(entry) if position(&entry) == after => Ok(after),
        Some(_) => Err(JournalError::OtherHistory(after.index)),
        None => Err(JournalError::Gone(shared.log.first_index())),
    }
}

/// An applied entry as the journal shows it; `None` when the log no longer has it.
async fn entry_at(shared: &Arc<Shared>, index: u64) -> Result<Option<Entry>, JournalError> {
    let entries = read(shared, index, index + 1).await?;
    Ok(entries.into_iter().next())
}

/// Reads applied entries in `from..to`, as the journal shows them. Returns none if the WAL no longer has the first.
async fn read(shared: &Arc<Shared>, from: u64, to: u64) -> Result<Vec<Entry>, JournalError> {
    loop {
        let log = shared.log.clone();
        let read = spawn_blocking(move || {
            let entries = log.read(from, to, RESPONSE_BYTES)?;
            Ok(entries.into_iter().map(redact_login).collect())
        });
        match read.await {
            Ok(Ok(entries)) => return Ok(entries),
            // A follower can apply entries before it has written them.
            Ok(Err(wal::Error::Unavailable { .. })) => sleep(RETRY_DELAY).await,
            Ok(Err(error)) => {
                shared.fail_node(error);
                return Err(JournalError::Failed(state::Error::Stopped));
            }
            Err(_) => return Err(JournalError::Failed(state::Error::Stopped)),
        }
    }
}

async fn serve(
    shared: &Arc<Shared>,
    after: Position,
    responses: &mpsc::Sender<Result<FollowResponse, JournalError>>,
    _permit: OwnedSemaphorePermit,
) -> Result<(), JournalError> {
    let settings = &shared.settings;
    let mut opened = Some(Opened {
        after: Some(after),
        cluster_id: settings.cluster_id,
        member_id: settings.member_id,
        min_lease_ttl: min_lease_ttl(settings.election_timeout),
        server_version: version::SERVER.to_string(),
    });

    let mut last = after.index;
    // The index of the last moment sent. That moment may have been extended since.
    let mut last_moment = after.index;
    loop {
        if opened.is_none() {
            // The time of the last entry follows soon.
            let wait = if last_moment < last {
                MIN_RECORD_INTERVAL
            } else {
                IDLE_RECORD_INTERVAL
            };
            tokio::select! {
                _ = timeout(wait, shared.wait_applied(last + 1)) => {}
                () = responses.closed() => return Ok(()),
            }
        }

        let applied = shared.applied.load(Ordering::Acquire);
        let entries = if applied > last {
            read(shared, last + 1, applied + 1).await?
        } else {
            Vec::new()
        };
        match entries.last() {
            Some(entry) => last = entry.index.unwrap_or_default(),
            None if applied > last => return Err(JournalError::Gone(shared.log.first_index())),
            None => {}
        }

        let moments = shared.journal.moments(last_moment, last);
        last_moment = moments.last().map_or(last_moment, |moment| moment.index);
        let response = FollowResponse {
            opened: opened.take(),
            entries,
            moments,
        };
        if responses.send(Ok(response)).await.is_err() {
            return Ok(());
        }

        if last >= applied {
            sleep(BATCH_DELAY).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_of_one_index_form_a_span() {
        let journal = Journal::default();
        for (index, now) in [(5, 10), (5, 11), (8, 12), (8, 11), (9, 13)] {
            journal.record_time(index, index as i64, now);
        }
        // The index, first time and last time of each moment.
        let spans = |from, to| {
            journal
                .moments(from, to)
                .into_iter()
                .map(|moment| (moment.index, moment.since, moment.until))
                .collect::<Vec<_>>()
        };
        assert_eq!(spans(0, 100), [(5, 10, 11), (8, 12, 12), (9, 13, 13)]);
        // The state at entry 7 has the time of the last moment before it.
        assert_eq!(spans(7, 8), [(5, 10, 11), (8, 12, 12)]);
        assert_eq!(spans(8, 8), [(8, 12, 12)]);
        assert_eq!(spans(9, 20), [(9, 13, 13)]);
        for now in [90_000, 91_000, 15] {
            journal.record_time(9, 9, now);
        }
        assert_eq!(
            spans(8, 9)[1..],
            [(9, 13, 13), (9, 90_000, 91_000), (9, 15, 15)]
        );
    }

    #[test]
    fn old_moments_are_thinned_before_dropping() {
        for (step, is_first_kept) in [(100, true), (1000, false)] {
            let journal = Journal::default();
            for index in 0..2 * MAX_MOMENTS as u64 {
                journal.record_time(index, 1, index as i64 * step);
            }
            let moments = journal.moments(0, u64::MAX);
            assert!(moments.len() <= MAX_MOMENTS);
            assert_eq!(moments[0].index == 0, is_first_kept);
            assert!(
                moments
                    .windows(2)
                    .all(|pair| pair[1].since - pair[0].until <= 1000)
            );
        }
    }
}
