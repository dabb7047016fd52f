//! Archives the journal of a cluster. One log object is uploaded at a time, so a crash leaves no hole before a later one.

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
    time::{Instant, sleep, sleep_until},
};
use tracing::{info, warn};

use super::{
    backoff,
    clocks::Timekeeper,
    history::{self, ResumedHistory},
    pending::Pending,
    status::Status,
};

/// Maximum delay between two attempts. Members keep their log only for a limited time.
const MAX_BACKOFF: Duration = Duration::from_secs(8);

/// How far the log is archived.
#[derive(Clone, Debug)]
pub(super) struct ArchivePosition {
    pub history: History,
    /// This process has archived all entries after this index.
    pub start: u64,
    /// The last archived entry.
    pub last: Position,
    /// The end of the last period without times that this process has archived, or 0.
    pub timed_since: i64,
}

impl ArchivePosition {
    fn at(history: History, last: Position) -> Self {
        Self {
            history,
            start: last.index,
            last,
            timed_since: 0,
        }
    }
}

pub(super) struct Follower {
    archive: Archive,
    members: Members,
    status: Status,
    archived: watch::Sender<ArchivePosition>,
    pending: Pending,
    upload: Option<BoxFuture<'static, LogName>>,
    timekeeper: Timekeeper,
    /// The last moment that the current journal has sent.
    last_received: Option<Moment>,
    /// Whether that journal has sent a new moment since its first one. Only then its member has a quorum.
    is_live: bool,
}

impl Follower {
    /// Waits until the cluster and the store answer.
    pub async fn begin(
        archive: Archive,
        members: Members,
        status: Status,
    ) -> anyhow::Result<(Self, JournalStream)> {
        let resumed = find_history(&archive, &members, &status).await?;
        report_history(&status, &resumed);
        let follower = Self {
            timekeeper: Timekeeper::new(members.clone(), status.clone()),
            archive,
            members,
            status,
            archived: watch::Sender::new(ArchivePosition::at(resumed.history, resumed.tip.last)),
            pending: Pending::after(resumed.tip, resumed.moment),
            upload: None,
            last_received: None,
            is_live: false,
        };
        Ok((follower, resumed.journal))
    }

    pub fn subscribe(&self) -> watch::Receiver<ArchivePosition> {
        self.archived.subscribe()
    }

    /// Archives the journal until a permanent error occurs.
    pub async fn archive_journal(&mut self, mut journal: JournalStream) -> anyhow::Result<()> {
        loop {
            info!(
                endpoint = journal.endpoint,
                index = self.pending.tip.last.index,
                "following the journal"
            );
            (self.last_received, self.is_live) = (None, false);
            let members = self.members.clone();
            let endpoint = journal.endpoint.clone();
            let ended = tokio::select! {
                ended = self.read(&mut journal) => ended,
                error = members.wait_until_stale(&endpoint) => Err(error),
            };
            drop(journal);

            journal = match ended {
                Ok(better) => {
                    info!(endpoint, "another member has better times");
                    better
                }
                Err(error) => {
                    warn!(endpoint, %error, "the journal stream was interrupted");
                    // A member that is cut off accepts each new stream, and sends nothing.
                    if !self.is_live {
                        self.status
                            .report_failure(Reason::ClusterUnreachable, &error);
                    }
                    // If the cluster is lost permanently, these entries exist nowhere else.
                    self.flush().await;
                    self.reopen().await?
                }
            };
        }
    }

    /// Reads a journal until it fails, or another one has better times.
    async fn read(&mut self, journal: &mut JournalStream) -> anyhow::Result<JournalStream> {
        loop {
            let upload_deadline = self.pending.deadline().filter(|_| self.upload.is_none());
            tokio::select! {
                biased;
                Some(name) = OptionFuture::from(self.upload.as_mut()) => self.end_upload(&name),
                Some(()) = OptionFuture::from(upload_deadline.map(sleep_until)) => self.begin_upload(),
                response = journal.next(), if !self.pending.is_full() => {
                    if let Some(better) = self.append(&journal.endpoint, response?).await? {
                        return Ok(better);
                    }
                }
            }
        }
    }

    /// Returns another member's journal instead of taking a moment that is doubtful.
    async fn append(
        &mut self,
        endpoint: &str,
        response: FollowResponse,
    ) -> anyhow::Result<Option<JournalStream>> {
        self.pending.append(response.entries)?;
        for moment in response.moments {
            self.status.lock().member_clock = Some(moment.until);
            // Each response repeats the last moment, and each journal begins with one that may be archived already.
            let previous = self.last_received.replace(moment);
            let is_known = |last: Moment| match previous {
                Some(_) => moment.index < last.index,
                None => (moment.index, moment.until) <= (last.index, last.until),
            };
            if previous == Some(moment) || self.pending.last_moment().is_some_and(is_known) {
                continue;
            }

            if let Some(better) = self
                .timekeeper
                .find_better_journal(endpoint, &self.pending, &moment)
                .await
            {
                return Ok(Some(better));
            }
            self.pending.add_moment(moment);

            if previous.is_some() {
                self.is_live = true;
                self.status.clear(Reason::ClusterUnreachable);
                if self.upload.is_none() {
                    self.record_caught_up();
                }
            }
        }
        Ok(None)
    }

    fn record_caught_up(&self) {
        self.status.lock().complete_at = self.pending.since.unwrap_or_else(Instant::now);
    }

    /// Continues at any member that has the next entry. Otherwise continues after a gap, or in another history.
    async fn reopen(&mut self) -> anyhow::Result<JournalStream> {
        for failures in 1.. {
            match self.pending.tip.open_journal(&self.members).await {
                Ok(journal)
                    if format!("{:x}", journal.opened.cluster_id)
                        == self.archived.borrow().history.cluster_id =>
                {
                    return Ok(journal);
                }
                Err(error @ FollowError::Failed(_)) => self.status.report_failure(
                    Reason::ClusterUnreachable,
                    &history::Error::from(error).into(),
                ),
                _ => break,
            }
            sleep(backoff(failures, MAX_BACKOFF)).await;
        }

        let resumed = find_history(&self.archive, &self.members, &self.status).await?;
        self.pending = Pending::after(resumed.tip, resumed.moment);
        // In this order: a survey that began earlier must not report the old range again.
        self.archived.send_replace(ArchivePosition::at(
            resumed.history.clone(),
            resumed.tip.last,
        ));
        report_history(&self.status, &resumed);
        Ok(resumed.journal)
    }

    /// Archives all entries that were read, however long the store takes.
    pub async fn flush(&mut self) {
        loop {
            match self.upload.as_mut() {
                Some(upload) => {
                    let name = upload.await;
                    self.end_upload(&name);
                }
                None if self.pending.since.is_some() => self.begin_upload(),
                None => return,
            }
        }
    }

    fn begin_upload(&mut self) {
        let (name, object) = self.pending.cut_object(self.archive.is_sealed());
        let archive = self.archive.clone();
        let status = self.status.clone();
        let history = self.archived.borrow().history.id;
        let upload = async move {
            let mut failures = 0;
            while let Err(error) = archive.put_log(history, &name, object.clone()).await {
                status.report_failure(Reason::StoreFailing, &error.into());
                failures += 1;
                sleep(backoff(failures, MAX_BACKOFF)).await;
            }
            status.clear(Reason::StoreFailing);
            name
        };
        self.upload = Some(upload.boxed());
    }

    fn end_upload(&mut self, name: &LogName) {
        self.upload = None;
        let timed_since = self.pending.timed_since;
        let follows_gap =
            timed_since != self.archived.borrow().timed_since && name.until >= timed_since;
        self.archived.send_modify(|archived| {
            archived.last = name.last;
            if follows_gap {
                archived.timed_since = timed_since;
            }
        });
        self.record_caught_up();

        let mut state = self.status.lock();
        state.log_objects += 1;
        let report = &mut state.report;
        if follows_gap {
            report.recoverable_from = report.recoverable_from.map(|from| from.max(timed_since));
        }
        // Not the maximum so far: a clock may have been ahead.
        if name.until != 0 {
            report.recoverable_to = Some(name.until);
        }
    }
}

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
            // An archiver that exits would show only as a crash loop.
            history::Error::Archive(archive::Error::Unencrypted(_)) => Reason::StoreFailing,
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
    Ok(resumed)
}

/// Reports the history that is continued. Nothing counts as recoverable until it is listed.
fn report_history(status: &Status, resumed: &ResumedHistory) {
    let mut state = status.lock();
    state.report.history = resumed.history.id.to_string();
    state
        .report
        .cluster_id
        .clone_from(&resumed.history.cluster_id);
    (state.report.recoverable_from, state.report.recoverable_to) = (None, None);
    if let Some(last) = resumed.gap_after {
        warn!(
            last,
            "entries are missing in the archive: no member has them any more. A new base follows"
        );
        state.gaps_total += 1;
    }
}
