//! Archives the journal of a cluster. One log object is uploaded at a time, so a crash leaves no hole before a later one.

use std::time::Duration;

use archive::{Archive, History, LogName};
use futures::{
    FutureExt,
    future::{BoxFuture, OptionFuture},
};
use proto::cairnpb::{FollowResponse, Position};
use record::backup::Reason;
use tokio::{
    sync::watch,
    time::{Instant, sleep, sleep_until},
};
use tracing::{info, warn};

use super::{
    backoff,
    client::{FollowError, JournalStream, Members},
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
}

impl ArchivePosition {
    fn at(history: History, last: Position) -> Self {
        Self {
            history,
            start: last.index,
            last,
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
}

impl Follower {
    /// Waits until the cluster and the store answer.
    pub async fn begin(
        archive: Archive,
        members: Members,
        status: Status,
    ) -> anyhow::Result<(Self, JournalStream)> {
        let ResumedHistory {
            history, following, ..
        } = find_history(&archive, &members, &status).await?;
        let follower = Self {
            archive,
            members,
            status,
            archived: watch::Sender::new(ArchivePosition::at(history, following.after)),
            pending: Pending::after(following.after),
            upload: None,
        };
        Ok((follower, following))
    }

    pub fn subscribe(&self) -> watch::Receiver<ArchivePosition> {
        self.archived.subscribe()
    }

    /// Archives the journal until a permanent error occurs.
    pub async fn archive_journal(&mut self, mut following: JournalStream) -> anyhow::Result<()> {
        loop {
            info!(
                endpoint = following.endpoint,
                index = self.pending.last.index,
                "following the journal"
            );
            self.status.clear(Reason::ClusterUnreachable);
            let (members, endpoint) = (self.members.clone(), following.endpoint.clone());
            let error = tokio::select! {
                Err(error) = self.read(&mut following) => error,
                error = members.wait_until_stale(&endpoint) => error,
            };
            drop(following);
            warn!(endpoint, %error, "the journal stream was interrupted");
            // If the cluster is lost permanently, these entries exist nowhere else.
            self.flush().await;
            following = self.reopen().await?;
        }
    }

    async fn read(
        &mut self,
        following: &mut JournalStream,
    ) -> anyhow::Result<std::convert::Infallible> {
        loop {
            let due = self.pending.deadline().filter(|_| self.upload.is_none());
            tokio::select! {
                biased;
                Some(name) = OptionFuture::from(self.upload.as_mut()) => self.end_upload(&name),
                Some(()) = OptionFuture::from(due.map(sleep_until)) => self.begin_upload(),
                response = following.next(), if !self.pending.is_full() => self.append(response?)?,
            }
        }
    }

    fn append(&mut self, response: FollowResponse) -> anyhow::Result<()> {
        let mut state = self.status.lock();
        let clock = response.moments.last().map(|moment| moment.until);
        state.member_clock = clock.or(state.member_clock);
        self.pending.append(response)?;
        if self.upload.is_none() {
            state.complete_at = self.pending.since.unwrap_or_else(Instant::now);
        }
        Ok(())
    }

    /// Continues at any member that has the next entry. Otherwise continues after a gap, or in another history.
    async fn reopen(&mut self) -> anyhow::Result<JournalStream> {
        for failures in 1.. {
            match self.members.open_journal(Some(self.pending.last)).await {
                Ok(following)
                    if format!("{:x}", following.opened.cluster_id)
                        == self.archived.borrow().history.cluster_id =>
                {
                    return Ok(following);
                }
                Err(error @ FollowError::Failed(_)) => self.status.report_failure(
                    Reason::ClusterUnreachable,
                    &history::Error::from(error).into(),
                ),
                _ => break,
            }
            sleep(backoff(failures, MAX_BACKOFF)).await;
        }
        let ResumedHistory {
            history, following, ..
        } = find_history(&self.archive, &self.members, &self.status).await?;
        self.pending = Pending::after(following.after);
        self.archived
            .send_replace(ArchivePosition::at(history, following.after));
        Ok(following)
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
        let (archive, status) = (self.archive.clone(), self.status.clone());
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
        self.archived
            .send_modify(|archived| archived.last = name.last);
        let mut state = self.status.lock();
        state.log_objects += 1;
        state.complete_at = self.pending.since.unwrap_or_else(Instant::now);
        // Not the maximum so far: a clock may have been ahead.
        if name.until != 0 {
            state.report.recoverable_to = Some(name.until);
        }
    }
}

async fn find_history(
    archive: &Archive,
    members: &Members,
    status: &Status,
) -> anyhow::Result<ResumedHistory> {
    let mut failures = 0;
    let continued = loop {
        let error = match history::find(archive, members).await {
            Ok(continued) => break continued,
            Err(error) => error,
        };
        let reason = match &error {
            history::Error::Archive(error) if error.is_transient() => Reason::StoreFailing,
            history::Error::Members(FollowError::Failed(_) | FollowError::Gone) => {
                Reason::ClusterUnreachable
            }
            _ => return Err(error.into()),
        };
        status.report_failure(reason, &error.into());
        failures += 1;
        sleep(backoff(failures, MAX_BACKOFF)).await;
    };
    status.clear(Reason::StoreFailing);
    let mut state = status.lock();
    state.report.history = continued.history.id.to_string();
    state
        .report
        .cluster_id
        .clone_from(&continued.history.cluster_id);
    (state.report.recoverable_from, state.report.recoverable_to) = (None, None);
    if let Some(last) = continued.gap_after {
        warn!(
            last,
            "entries are missing in the archive: no member has them any more. A new base follows"
        );
        state.gaps += 1;
    }
    Ok(continued)
}
