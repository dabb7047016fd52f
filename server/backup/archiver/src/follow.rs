//! Reads the journal (the stream of a member's raft entries), and uploads it as log objects. Uploads run one at a time,
//! so a crash cannot leave a missing object before an archived one.

use std::time::Duration;

use archive::{Archive, History, LogName};
use client::{FollowError, JournalStream, Members};
use contract::backup::Reason;
use futures::{
    FutureExt,
    future::{BoxFuture, OptionFuture},
};
use proto::cairnpb::{FollowResponse, Moment, Position};
use tokio::{
    sync::watch,
    time::{Instant, sleep, sleep_until, timeout_at},
};
use tracing::{info, warn};

use super::{
    backoff,
    clocks::ClockChecker,
    history::{self, ResumedHistory},
    pending::EntryBuffer,
    status::Status,
};

/// Maximum delay between two attempts. Members keep their log only for a limited time.
const MAX_BACKOFF: Duration = Duration::from_secs(8);

/// How long entries wait for their upload while the archiver looks for another member.
const SWITCH_TIMEOUT: Duration = Duration::from_secs(2);

/// How far the log is archived.
#[derive(Clone, Debug)]
pub(super) struct ArchivePosition {
    pub history: History,
    /// This process has archived all entries after this index, up to `last`.
    pub start: u64,
    /// The last archived entry.
    pub last: Position,
    /// The end of the last period without timestamps, in milliseconds since 1970. 0 if this process saw no such period.
    pub timestamps_since: i64,
}

impl ArchivePosition {
    fn at(history: History, last: Position) -> Self {
        Self {
            history,
            start: last.index,
            last,
            timestamps_since: 0,
        }
    }
}

/// Reads the journal of one member at a time, and uploads its entries as log objects.
pub(super) struct JournalArchiver {
    archive: Archive,
    members: Members,
    status: Status,
    archive_end: watch::Sender<ArchivePosition>,
    pending: EntryBuffer,
    /// The upload in progress. It retries until it succeeds.
    upload: Option<BoxFuture<'static, LogName>>,
    clock_checker: ClockChecker,
    /// The last moment that the current journal has sent.
    last_received: Option<Moment>,
    /// Whether the current journal has sent a new moment after its first one, which shows that its member has a quorum.
    has_quorum: bool,
    /// When a member last showed that it had no further entries.
    heard_at: Instant,
}

impl JournalArchiver {
    /// Waits until the cluster and the archive's store respond, then opens the journal where the archive ends.
    pub async fn begin(
        archive: Archive,
        members: Members,
        status: Status,
    ) -> anyhow::Result<(Self, JournalStream)> {
        let resumed = find_history(&archive, &members, &status).await?;
        report_history(&status, &resumed);
        let archiver = Self {
            clock_checker: ClockChecker::new(members.clone(), status.clone()),
            archive,
            members,
            status,
            archive_end: watch::Sender::new(ArchivePosition::at(
                resumed.history,
                resumed.log_end.last,
            )),
            pending: EntryBuffer::after(resumed.log_end, resumed.moment),
            upload: None,
            last_received: None,
            has_quorum: false,
            heard_at: Instant::now(),
        };
        Ok((archiver, resumed.journal))
    }

    pub fn subscribe(&self) -> watch::Receiver<ArchivePosition> {
        self.archive_end.subscribe()
    }

    /// Archives the journal until a permanent error occurs.
    pub async fn archive_journal(&mut self, mut journal: JournalStream) -> anyhow::Result<()> {
        loop {
            info!(
                endpoint = journal.endpoint,
                index = self.pending.log_end.last.index,
                "following the journal"
            );
            self.last_received = None;
            self.has_quorum = false;
            let members = self.members.clone();
            let endpoint = journal.endpoint.clone();
            let read_result = tokio::select! {
                read_result = self.read_journal(&mut journal) => read_result,
                error = members.wait_until_stale(&endpoint) => Err(error),
            };
            drop(journal);

            journal = match read_result {
                Ok(better_journal) => {
                    info!(endpoint, "another member has better times");
                    better_journal
                }
                Err(error) => {
                    warn!(endpoint, %error, "the journal stream was interrupted");
                    // A partitioned member accepts streams but sends nothing, so report it unless it showed a quorum.
                    if !self.has_quorum {
                        self.status
                            .report_failure(Reason::ClusterUnreachable, &error);
                    }
                    self.reopen().await?
                }
            };
        }
    }

    /// Reads and uploads a journal until it fails. If another member has more complete or more correct timestamps,
    /// stops and returns the journal of that member.
    async fn read_journal(&mut self, journal: &mut JournalStream) -> anyhow::Result<JournalStream> {
        loop {
            let upload_deadline = self.pending.deadline().filter(|_| self.upload.is_none());
            tokio::select! {
                biased;
                Some(name) = OptionFuture::from(self.upload.as_mut()) => self.end_upload(&name),
                Some(()) = OptionFuture::from(upload_deadline.map(sleep_until)) => self.begin_upload(),
                response = journal.next(), if !self.pending.is_full() => {
                    if let Some(better_journal) = self.append(&journal.endpoint, response?).await? {
                        return Ok(better_journal);
                    }
                }
            }
        }
    }

    /// Buffers the entries and moments of a response. If a moment shows a gap or a wrong clock, and another member has
    /// better times, stops and returns the journal of that member.
    async fn append(
        &mut self,
        endpoint: &str,
        response: FollowResponse,
    ) -> anyhow::Result<Option<JournalStream>> {
        self.pending.append(response.entries)?;
        self.status.lock().report.has_pending_entries |= self.pending.first_entry_at.is_some();
        for moment in response.moments {
            self.status.lock().member_time_ms = Some(moment.until);
            // Each response repeats the last moment, and each journal begins with one that may be archived already.
            let previous_moment = self.last_received.replace(moment);
            let is_archived = |last: Moment| match previous_moment {
                Some(_) => moment.index < last.index,
                None => (moment.index, moment.until) <= (last.index, last.until),
            };
            if previous_moment == Some(moment)
                || self.pending.last_moment().is_some_and(is_archived)
            {
                continue;
            }

            if let Some(better_journal) = self
                .clock_checker
                .find_better_journal(endpoint, &self.pending, &moment)
                .await
            {
                return Ok(Some(better_journal));
            }
            self.pending.add_moment(moment);

            // The first moment of a stream can be old. A member records further ones only while it has a quorum.
            if previous_moment.is_some() {
                self.has_quorum = true;
                self.heard_at = Instant::now();
                self.status.clear(Reason::ClusterUnreachable);
                if self.upload.is_none() {
                    self.record_caught_up();
                }
            }
        }
        Ok(None)
    }

    /// Records that the archive is complete up to the arrival of the oldest pending entry, or without one up to the
    /// last word of a member. While a slow upload ends, the cluster may commit entries that the archiver has not read.
    fn record_caught_up(&self) {
        self.status.lock().caught_up_at = self.pending.first_entry_at.unwrap_or(self.heard_at);
    }

    /// Reopens the journal at any member that has the next entry. If none has it, continues after a gap or in another
    /// history.
    async fn reopen(&mut self) -> anyhow::Result<JournalStream> {
        // Times that arrive after the upload of their entries are archived only with the next write. So another member
        // may supply them until that upload is due. A slow store must not keep the archiver from the next member either,
        // which may stop soon.
        let lacks_times = self.upload.is_none() && self.pending.lacks_times();
        let deadline = self.pending.deadline().filter(|_| lacks_times);
        let deadline = deadline.unwrap_or_else(|| Instant::now() + SWITCH_TIMEOUT);
        if let Ok(Ok(journal)) = timeout_at(deadline, self.continue_history()).await {
            return Ok(journal);
        }

        // Upload the pending entries first: if the cluster is lost permanently, they exist nowhere else.
        self.flush().await;
        for failures in 1.. {
            match self.continue_history().await {
                Ok(journal) => return Ok(journal),
                Err(error @ FollowError::Failed(_)) => self.status.report_failure(
                    Reason::ClusterUnreachable,
                    &history::Error::from(error).into(),
                ),
                // The log is truncated, or the endpoints lead to another cluster: retrying cannot help.
                _ => break,
            }
            sleep(backoff(failures, MAX_BACKOFF)).await;
        }

        let resumed = find_history(&self.archive, &self.members, &self.status).await?;
        self.pending = EntryBuffer::after(resumed.log_end, resumed.moment);
        // Publish the position before resetting the report, or a running survey would report the old range again.
        self.archive_end.send_replace(ArchivePosition::at(
            resumed.history.clone(),
            resumed.log_end.last,
        ));
        report_history(&self.status, &resumed);
        Ok(resumed.journal)
    }

    /// Opens the journal after the last entry that was read, at any member of the same cluster.
    async fn continue_history(&mut self) -> Result<JournalStream, FollowError> {
        let journal = self.pending.log_end.open_journal(&self.members).await?;
        let mut current = self.archive_end.borrow().history.clone();
        if format!("{:x}", journal.opened.cluster_id) != current.cluster_id {
            return Err(FollowError::OtherHistory);
        }
        history::update_lineage(&self.archive, &mut current, &journal.opened.histories).await;
        self.archive_end
            .send_modify(|archive_end| archive_end.history = current);
        Ok(journal)
    }

    /// Archives all entries that were read, however long the store takes.
    pub async fn flush(&mut self) {
        loop {
            match self.upload.as_mut() {
                Some(upload) => {
                    let name = upload.await;
                    self.end_upload(&name);
                }
                None if self.pending.first_entry_at.is_some() => self.begin_upload(),
                None => return,
            }
        }
    }

    fn begin_upload(&mut self) {
        let (name, object) = self.pending.take_log_object(self.archive.is_encrypted());
        let archive = self.archive.clone();
        let status = self.status.clone();
        let history = self.archive_end.borrow().history.id;
        let upload = async move {
            let mut failures = 0;
            let bytes = loop {
                match archive.put_log(history, &name, object.clone()).await {
                    Ok(bytes) => break bytes,
                    Err(error) => status.report_failure(Reason::StoreFailing, &error.into()),
                }
                failures += 1;
                sleep(backoff(failures, MAX_BACKOFF)).await;
            };
            if let Some(restore) = &mut status.lock().newest_restore {
                restore.log_bytes += bytes;
            }
            status.clear(Reason::StoreFailing);
            name
        };
        self.upload = Some(upload.boxed());
    }

    /// Publishes the new end of the archive after the log object `name` was uploaded.
    fn end_upload(&mut self, name: &LogName) {
        self.upload = None;
        let timestamps_since = self.pending.timestamps_since;
        // A restore by time cannot reach into a period without times, so the recoverable range restarts after it.
        let timestamps_resumed = timestamps_since != self.archive_end.borrow().timestamps_since
            && name.until >= timestamps_since;
        self.archive_end.send_modify(|archive_end| {
            archive_end.last = name.last;
            if timestamps_resumed {
                archive_end.timestamps_since = timestamps_since;
            }
        });
        self.record_caught_up();

        let mut state = self.status.lock();
        state.log_objects += 1;
        let report = &mut state.report;
        report.archived_index = name.last.index;
        report.has_pending_entries = self.pending.first_entry_at.is_some();
        if timestamps_resumed {
            report.recoverable_from = report
                .recoverable_from
                .map(|from| from.max(timestamps_since));
        }
        // The newest object sets the time even if that moves it back, because a clock may have been ahead. 0 is
        // unknown.
        if name.until != 0 {
            report.recoverable_to = Some(name.until);
        }
    }
}

/// Finds the history that the cluster continues. Reports and retries transient errors.
async fn find_history(
    archive: &Archive,
    members: &Members,
    status: &Status,
) -> anyhow::Result<ResumedHistory> {
    let mut failures = 0;
    let resumed = loop {
        let error = match history::find(archive, members).await {
            Ok(resumed) => break resumed,
            Err(error) => error,
        };
        let reason = match &error {
            history::Error::Archive(error) if error.is_transient() => Reason::StoreFailing,
            // This error is permanent, but is reported and retried: an exit would show only as a crash loop.
            history::Error::Archive(
                archive::Error::Unencrypted(_) | archive::Error::NewUnencrypted(_),
            ) => Reason::StoreFailing,
            history::Error::NotOwned(_) => Reason::ArchiveNotOwned,
            history::Error::Members(FollowError::Failed(_) | FollowError::Truncated) => {
                Reason::ClusterUnreachable
            }
            _ => return Err(error.into()),
        };
        status.report_failure(reason, &error.into());
        failures += 1;
        sleep(backoff(failures, MAX_BACKOFF)).await;
    };
    status.clear(Reason::StoreFailing);
    status.clear(Reason::ArchiveNotOwned);
    Ok(resumed)
}

/// Reports the history that is continued. No range counts as recoverable until a survey has listed that history.
fn report_history(status: &Status, resumed: &ResumedHistory) {
    let mut state = status.lock();
    state.report.history = resumed.history.id.to_string();
    state
        .report
        .cluster_id
        .clone_from(&resumed.history.cluster_id);
    state.report.archived_index = resumed.log_end.last.index;
    state.report.recoverable_from = None;
    state.report.recoverable_to = None;
    if let Some(last) = resumed.gap_after {
        warn!(
            last,
            "entries are missing in the archive: no member has them any more. A new base follows"
        );
        state.gaps_total += 1;
    }
}
