//! The journal: streams applied entries from the WAL to clients, its readers, with timestamps. Any member serves them.
//! Readers do not delay WAL truncation: one whose position was truncated gets an error with the first available index.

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
    etcdserverpb::InternalRaftRequest,
    raftpb::Entry,
};
use state::{
    journal::{position, redact_login},
    version,
};
use succession::history;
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
/// Minimum time between two timestamps. A new entry gets its timestamp as soon as this allows.
const MIN_RECORD_INTERVAL: Duration = Duration::from_millis(100);
/// Maximum number of stored moments. A `Moment` is an entry's index, with the time span in which it was the newest
/// entry. When they are full, they are thinned to one a second, and the three quarters that stay cover 13 hours.
const MAX_MOMENTS: usize = 1 << 16;
/// Maximum number of empty entries that are skipped in the search for a stream's start. Each election adds one.
const MAX_EMPTY_ENTRIES: u64 = 64;
/// Bytes of entries in one response, unless a single entry is longer.
const MAX_RESPONSE_BYTES: usize = 1 << 20;
/// Maximum number of queued responses for each reader.
const MAX_QUEUED_RESPONSES: usize = 1;
/// Maximum number of concurrent readers.
const MAX_READERS: usize = 8;
/// Retry delay for an entry that is applied but not yet in the WAL.
const RETRY_DELAY: Duration = Duration::from_millis(20);

/// A reader that has caught up gets the next entries together, after this delay. A WAL read and a message after every
/// write would slow the member down.
const BATCH_DELAY: Duration = Duration::from_millis(50);

type Responses = mpsc::Receiver<Result<FollowResponse, JournalError>>;

/// A member's state for journal readers.
pub(crate) struct Journal {
    moments: Mutex<VecDeque<Moment>>,
    reader_permits: Arc<Semaphore>,
    /// Held while the history is named, so that readers that come at once cause one entry.
    naming: tokio::sync::Mutex<()>,
}

impl Default for Journal {
    fn default() -> Self {
        Self {
            moments: Mutex::default(),
            naming: tokio::sync::Mutex::default(),
            reader_permits: Arc::new(Semaphore::new(MAX_READERS)),
        }
    }
}

impl Journal {
    /// Records that `index` is the last entry at `now`, in milliseconds since 1970.
    fn record_time(&self, index: u64, revision: i64, now: i64) {
        let mut moments = self.moments.lock();
        // Extend the last time span if it has the same entry, unless the clock has jumped. Otherwise a restore would
        // map all times within the jump to this entry.
        let is_continued = |last: &&mut Moment| {
            last.index == index && last.until.abs_diff(now) <= MAX_STEP_MS.unsigned_abs()
        };
        if let Some(last) = moments.back_mut().filter(is_continued) {
            last.until = last.until.max(now);
            return;
        }
        if moments.len() == MAX_MOMENTS {
            // Keep one moment for each second, and drop the oldest if that frees too little.
            let mut previous_second = None;
            moments.retain(|moment| {
                let second = Some(moment.until / 1000);
                let is_new_second = second != previous_second;
                previous_second = second;
                is_new_second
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

    /// The time spans of the entries up to `to_index`, beginning with the last one at or before `from_index`.
    fn moments(&self, from_index: u64, to_index: u64) -> Vec<Moment> {
        let moments = self.moments.lock();
        let first = moments.partition_point(|moment| moment.index <= from_index);
        moments
            .iter()
            .skip(first.saturating_sub(1))
            .take_while(|moment| moment.index <= to_index)
            .copied()
            .collect()
    }
}

/// Records periodically which entry was the newest at which time. Entries have no timestamp, and a backup cannot use
/// the time of arrival, because it may receive them late.
pub(crate) async fn record_times(shared: Arc<Shared>) {
    let backend = NodeBackend::new(Arc::clone(&shared));
    loop {
        let recorded = record_confirmed_time(&shared, &backend).await;
        sleep(MIN_RECORD_INTERVAL).await;
        if let Some(index) = recorded {
            let next_entry_applied = shared.wait_applied(index + 1);
            let _ = timeout(
                IDLE_RECORD_INTERVAL - MIN_RECORD_INTERVAL,
                next_entry_applied,
            )
            .await;
        }
    }
}

/// Records the current time with an applied index that covers every write that any member acknowledged before. Returns
/// the index. A member that is partitioned, lagging or paused records nothing, because it may lack such writes.
async fn record_confirmed_time(shared: &Shared, backend: &NodeBackend) -> Option<u64> {
    // Skip the read if it could only wait: a new leader answers none before it has committed an entry in its term.
    let term = shared.published.load().applied.term;
    if shared.leader() == 0 || term != shared.raft.term.load(Ordering::Acquire) {
        return None;
    }
    let began = shared.now();
    let election_timeout = shared.settings.election_timeout;
    let wall_time = SystemTime::now().duration_since(UNIX_EPOCH).ok()?;
    timeout(election_timeout, backend.wait_linearizable())
        .await
        .ok()?
        .ok()?;
    let published = shared.published.load();
    // If the process was paused during the read, the state may have entries from long after `wall_time`.
    if shared.now().saturating_sub(began) > election_timeout {
        return None;
    }
    let index = published.applied.index;
    let revision = published.view.revision();
    let wall_time_ms = wall_time.as_millis() as i64;
    shared.journal.record_time(index, revision, wall_time_ms);
    Some(index)
}

/// Gives the history an ID if it has none. Without a quorum that is left to a later call: readers must still get entries.
pub(crate) async fn name_history(shared: &Arc<Shared>) {
    let lacks_id = || history::ids(&shared.published.load().histories).is_empty();
    let name = async {
        let _naming = shared.journal.naming.lock().await;
        let backend = NodeBackend::new(Arc::clone(shared));
        if backend.wait_linearizable().await.is_ok() && lacks_id() {
            let request = InternalRaftRequest {
                alarm: Some(history::naming_request(rand::random())),
                ..InternalRaftRequest::default()
            };
            let _ = backend.propose(request).await;
        }
    };
    if lacks_id() && shared.leader() != 0 {
        let _ = timeout(2 * shared.settings.election_timeout, name).await;
    }
}

/// Streams the entries after `after`, or after the last applied entry that has data.
///
/// # Errors
/// This member cannot serve that position, or has too many readers.
pub(crate) async fn stream_entries(
    shared: &Arc<Shared>,
    after: Option<Position>,
) -> Result<Responses, JournalError> {
    if shared.site.is_standby {
        return Err(JournalError::Failed(state::Error::Standby));
    }
    let permit = Arc::clone(&shared.journal.reader_permits)
        .try_acquire_owned()
        .map_err(|_| JournalError::Busy(MAX_READERS))?;
    name_history(shared).await;
    let after = match after {
        Some(after) => check_position(shared, after).await?,
        None => find_start_position(shared).await?,
    };
    let (responses, receiver) = mpsc::channel(MAX_QUEUED_RESPONSES);
    let shared = Arc::clone(shared);
    tokio::spawn(async move {
        if let Err(error) = send_entries(&shared, after, &responses, permit).await {
            // Fails only if the reader has disconnected.
            let _ = responses.send(Err(error)).await;
        }
    });
    Ok(receiver)
}

/// The position of the last applied entry that has data, if the log has it. Empty entries, which elections add, are
/// skipped: they can be identical in different clusters, so a reader could not recognize this cluster by them.
async fn find_start_position(shared: &Arc<Shared>) -> Result<Position, JournalError> {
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
        // The position is beyond all committed entries, so it comes from another cluster or history.
        return Err(JournalError::OtherHistory(after.index));
    }
    match entry_at(shared, after.index).await? {
        Some(entry) if position(&entry) == after => Ok(after),
        Some(_) => Err(JournalError::OtherHistory(after.index)),
        None => Err(JournalError::Gone(shared.log.first_index())),
    }
}

/// An applied entry, with logins redacted; `None` when the WAL no longer has it.
async fn entry_at(shared: &Arc<Shared>, index: u64) -> Result<Option<Entry>, JournalError> {
    let entries = read_applied_entries(shared, index, index + 1).await?;
    Ok(entries.into_iter().next())
}

/// Reads applied entries in `from..to`, with logins redacted. The list is empty if the WAL no longer has the first.
async fn read_applied_entries(
    shared: &Arc<Shared>,
    from: u64,
    to: u64,
) -> Result<Vec<Entry>, JournalError> {
    loop {
        let log = shared.log.clone();
        let read = spawn_blocking(move || {
            let entries = log.read(from, to, MAX_RESPONSE_BYTES)?;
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

/// Sends the entries after `after` and their moments, until the reader disconnects.
async fn send_entries(
    shared: &Arc<Shared>,
    after: Position,
    responses: &mpsc::Sender<Result<FollowResponse, JournalError>>,
    _permit: OwnedSemaphorePermit,
) -> Result<(), JournalError> {
    let settings = &shared.settings;
    // Only the first response carries this header, and it is sent without waiting.
    let mut unsent_header = Some(Opened {
        after: Some(after),
        cluster_id: settings.cluster_id,
        member_id: settings.member_id,
        min_lease_ttl: min_lease_ttl(settings.election_timeout),
        server_version: version::SERVER.to_string(),
        histories: shared.published.load().histories.to_vec(),
    });

    let mut last_sent_index = after.index;
    // The entry of the last time span sent. That span may have been extended since, so each response repeats it.
    let mut last_moment_index = after.index;
    loop {
        // An archiver or a standby goes on at another member.
        if shared
            .health
            .eviction
            .trouble()
            .is_some_and(|trouble| trouble.is_blocked)
            && last_sent_index >= shared.applied.load(Ordering::Acquire)
        {
            return Err(JournalError::Failed(state::Error::MemberUnhealthy));
        }
        if unsent_header.is_none() {
            // If the last entry has no moment yet, one is recorded soon, so check again early.
            let wait = if last_moment_index < last_sent_index {
                MIN_RECORD_INTERVAL
            } else {
                IDLE_RECORD_INTERVAL
            };
            tokio::select! {
                _ = timeout(wait, shared.wait_applied(last_sent_index + 1)) => {}
                () = responses.closed() => return Ok(()),
            }
        }

        let applied = shared.applied.load(Ordering::Acquire);
        let entries = if applied > last_sent_index {
            read_applied_entries(shared, last_sent_index + 1, applied + 1).await?
        } else {
            Vec::new()
        };
        match entries.last() {
            Some(entry) => last_sent_index = entry.index.unwrap_or_default(),
            // The WAL was truncated beyond the reader's position.
            None if applied > last_sent_index => {
                return Err(JournalError::Gone(shared.log.first_index()));
            }
            None => {}
        }

        let moments = shared.journal.moments(last_moment_index, last_sent_index);
        last_moment_index = moments
            .last()
            .map_or(last_moment_index, |moment| moment.index);
        let response = FollowResponse {
            opened: unsent_header.take(),
            entries,
            moments,
            applied_index: applied,
        };
        if responses.send(Ok(response)).await.is_err() {
            return Ok(());
        }

        if last_sent_index >= applied {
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
        // The small step back from time 12 to 11 leaves the span of entry 8 as it is.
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
        // Entry 7 has no moment of its own, so the result begins with the last moment before it.
        assert_eq!(spans(7, 8), [(5, 10, 11), (8, 12, 12)]);
        assert_eq!(spans(8, 8), [(8, 12, 12)]);
        assert_eq!(spans(9, 20), [(9, 13, 13)]);
        // A jump of the clock, forward or back, begins a new moment for the same entry.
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
        // With timestamps 100 ms apart, keeping one a second frees enough space, so the first one stays. With 1000 ms
        // that frees nothing, so the oldest are dropped.
        for (interval_ms, is_first_kept) in [(100, true), (1000, false)] {
            let journal = Journal::default();
            for index in 0..2 * MAX_MOMENTS as u64 {
                journal.record_time(index, 1, index as i64 * interval_ms);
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
