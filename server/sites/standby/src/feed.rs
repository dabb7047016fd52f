//! Receives the primary's entries: from its journal, or else from its archive, or else by way of a new base.

use std::{
    convert::Infallible,
    time::{Duration, Instant},
};

use anyhow::{Context, anyhow, bail, ensure};
use client::{JournalStream, describe_status};
use datadir::role::Record;
use process::format_error;
use proto::{
    cairnpb::{FollowResponse, Fork, History, Moment, Position, SiteRole},
    raftpb::Entry,
};
use succession::{
    fork::{Relation, find_successor, relate},
    handover::JOURNAL,
    history,
};
use tokio::time::{sleep, timeout};
use tonic::Code;
use tracing::info;

use crate::{
    Answer, Standby,
    archive_feed::Polls,
    describe, digest,
    problem::{Conflict, Problem},
    standby::Fatal,
};

/// The name of the other feed than [`JOURNAL`].
pub(crate) const ARCHIVE: &str = "archive";

/// The pause between two rounds in which the journal could not be read.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// How long the archive gets to show entries that the journal no longer has. An archiver uploads every ten seconds.
const ARCHIVE_PATIENCE: Duration = Duration::from_secs(30);
/// When a promotion reads the rest of the journal, it gives up after this time without a response.
const REST_TIMEOUT: Duration = Duration::from_secs(2);

/// What a feed knows about the entries after the log's end.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Next {
    /// None are known.
    #[default]
    Unknown,
    /// There are some, and they may still arrive.
    Missing,
    /// They will not arrive, so a base is needed.
    Lost,
}

/// What the rounds remember.
#[derive(Default)]
struct Rounds {
    polls: Polls,
    /// The log's end while entries are missing after it, and since when.
    stuck: Option<(u64, Instant)>,
}

impl Standby {
    pub(crate) async fn receive(&self) -> anyhow::Result<Infallible> {
        let mut control = self.control.subscribe();
        let mut rounds = Rounds::default();
        loop {
            let _ = control.wait_for(|control| !control.stops_feeds).await;
            let stopped = async { drop(control.wait_for(|control| control.stops_feeds).await) };
            let result = tokio::select! {
                result = self.run_round(&mut rounds) => result,
                () = stopped => Ok(()),
            };
            self.progress.lock().is_loading = false;
            match result.map_err(anyhow::Error::downcast) {
                Ok(()) => continue,
                Err(Ok(Fatal(error))) => return Err(error),
                Err(Err(error)) => self.report(Some(&error)),
            }
            sleep(RETRY_DELAY).await;
        }
    }

    /// Follows the journal as long as it can. Otherwise it polls the archive once, and loads a base if it must.
    async fn run_round(&self, rounds: &mut Rounds) -> anyhow::Result<()> {
        let mut problems = Vec::new();
        let mut note = |error: anyhow::Error| {
            ensure!(!error.is::<Fatal>(), error);
            problems.push(error);
            Ok(())
        };
        let primary = match self.find_primary().await {
            Ok(members) => members,
            Err(error) => note(error).map(|()| Vec::new())?,
        };

        let mut next = if self.needs_base() {
            Next::Lost
        } else {
            Next::Unknown
        };
        if next != Next::Lost && !primary.is_empty() {
            match self.open_journal(&primary, self.log.extent().end).await {
                Ok(Some(journal)) => {
                    rounds.polls = Polls::default();
                    let Err(error) = self.follow_journal(journal).await;
                    self.progress.lock().feed = "";
                    return Err(error);
                }
                Ok(None) if self.remote.has_archive() => next = Next::Missing,
                Ok(None) => next = Next::Lost,
                Err(error) => note(error)?,
            }
        }
        if next != Next::Lost && self.remote.has_archive() {
            let polled = self.poll_archive_when_due(&mut rounds.polls).await;
            self.progress.lock().feed = if polled.is_ok() { ARCHIVE } else { "" };
            match polled {
                Ok(archived) => next = next.max(archived),
                Err(error) => note(error)?,
            }
        }

        let end = self.log.extent().last_index();
        let stuck = rounds.stuck.filter(|(index, _)| *index == end);
        rounds.stuck = (next == Next::Missing).then(|| stuck.unwrap_or((end, Instant::now())));
        let stuck_for = rounds.stuck.map(|(_, since)| since.elapsed());
        if next == Next::Lost || stuck_for > Some(ARCHIVE_PATIENCE) {
            rounds.polls = Polls::default();
            match self.load_base(&primary).await {
                Ok(()) => return Ok(()),
                Err(error) => note(error)?,
            }
        }

        if self.remote.members.is_none() && !self.remote.has_archive() {
            problems.push(anyhow!(
                "this member knows no primary: start it with --cairn-remote"
            ));
        }
        ensure!(problems.is_empty(), Problem::of_all(&problems));
        self.report(None);
        sleep(RETRY_DELAY).await;
        Ok(())
    }

    /// The members of the followed cluster that answer. Without `--cairn-remote` there are none.
    async fn find_primary(&self) -> anyhow::Result<Vec<Answer>> {
        if self.remote.members.is_none() {
            return Ok(Vec::new());
        }
        let answers = self.remote.ask().await;
        let Some((first, _)) = answers.statuses.first() else {
            bail!("the primary does not answer: {}", answers.errors.join("; "));
        };
        let statuses = || answers.statuses.iter().map(|(_, status)| status);
        let Some(newest) = statuses().find(|status| status.role() != SiteRole::Standby) else {
            let endpoint = &first.endpoint;
            bail!("{endpoint} is a standby too: promote one of the two sites");
        };
        let successor = statuses().find_map(|status| status.successor.as_ref());
        if let Some(fork) = successor.filter(|fork| fork.source == newest.cluster_id) {
            return Err(replaced_error(fork));
        }
        self.check_source(&newest.cluster_id, &newest.forks).await?;
        Ok(self.members_of_source(answers.statuses))
    }

    /// Those of the other site's members that belong to the followed cluster. Members with a leader come first.
    pub(crate) fn members_of_source(&self, mut members: Vec<Answer>) -> Vec<Answer> {
        let source = self.source();
        members.retain(|(_, status)| {
            status.role() != SiteRole::Standby && status.cluster_id == source
        });
        members.sort_by_key(|(_, status)| !status.has_leader);
        members
    }

    /// Checks that the other site has the cluster that this member follows. If that cluster was replaced by one with
    /// these forks, the member restarts to follow the new one. No data is given up that the new one lacks.
    pub(crate) async fn check_source(
        &self,
        cluster_id: &str,
        forks: &[Fork],
    ) -> anyhow::Result<()> {
        let source = self.source();
        if source.is_empty() {
            return self.update_record(|following| cluster_id.clone_into(&mut following.source));
        }
        if source == cluster_id {
            return Ok(());
        }
        if self.has_unapplied_entries() || self.is_held() {
            bail!(
                "the other site has a new cluster, and this member has entries of the old one to apply"
            );
        }

        let state = self.host.state();
        let own = describe(&self.config, source.clone(), state.clone()).await;
        let (own, digest) = (own.map_err(Fatal)?, digest(state).await.map_err(Fatal)?);
        let members = self.following().members;
        let successor = find_successor(&own, forks).map(|fork| (fork, relate(&own, digest, fork)));
        let keep_data = own.index > 0;
        let record = match successor {
            _ if own.index == 0 => Record::Clearing { keep_data, members },
            Some((fork, Relation::Equal)) => Record::Demoting(fork.clone(), members),
            Some((_, Relation::Behind)) => {
                self.replace_copy(keep_data).await?;
                return std::future::pending().await;
            }
            Some((fork, Relation::Ahead)) => bail!(Conflict::LaterWrites {
                site: fork.site.clone(),
                revision: fork.revision,
            }),
            None => bail!(Conflict::OtherCluster {
                found: cluster_id.to_owned(),
                followed: source,
            }),
        };
        info!(
            "cluster-id" = cluster_id,
            "the primary was replaced; restarting to follow the new one"
        );
        self.host.flush().await;
        self.restart_as(&record)?;
        std::future::pending().await
    }

    /// Opens the journal of the first member that continues `after`. `None` if all have truncated the next entry.
    pub(crate) async fn open_journal(
        &self,
        primary: &[Answer],
        after: Option<Position>,
    ) -> anyhow::Result<Option<JournalStream>> {
        let members = self.remote.members()?;
        let own = self.host.state();
        let mut errors = Vec::new();
        for (member, status) in primary {
            // No entry can be compared after a gap. But a cluster's term and revision never decrease.
            let may_continue =
                status.term >= own.applied.term && status.revision >= own.view.revision();
            let endpoint = &member.endpoint;
            match members.open_journal_at(member, after).await {
                Ok(journal) if format!("{:x}", journal.opened.cluster_id) == self.source() => {
                    // Only an entry with data identifies a log.
                    let is_proven = after.is_some_and(|after| after.checksum != 0);
                    let histories = &journal.opened.histories;
                    match after {
                        None => self.check_replacement(histories, endpoint)?,
                        Some(_) if is_proven => {}
                        Some(after) => self.check_history(histories, after.index, endpoint)?,
                    }
                    self.adopt_histories(histories)?;
                    self.update_record(|following| {
                        following.min_lease_ttl = journal.opened.min_lease_ttl;
                        following.has_diverged &= !is_proven;
                    })?;
                    return Ok(Some(journal));
                }
                Ok(_) => errors.push(anyhow!("{endpoint} leads to more than one cluster")),
                Err(error) if error.code() == Code::OutOfRange && may_continue => {}
                Err(error)
                    if matches!(error.code(), Code::OutOfRange | Code::FailedPrecondition) =>
                {
                    // A member that only lags may have a lower revision too.
                    if error.code() == Code::FailedPrecondition {
                        self.update_record(|following| following.has_diverged = true)?;
                    }
                    errors.push(self.other_history(endpoint).into());
                }
                Err(error) => errors.push(anyhow!(describe_status(member, &error))),
            }
        }
        // One member may only lack a leader, while the others have truncated their logs.
        ensure!(errors.len() < primary.len(), Problem::of_all(&errors));
        Ok(None)
    }

    /// The history of the copy, after its ancestors.
    pub(crate) fn histories(&self) -> Vec<History> {
        let own = self.host.state().histories.to_vec();
        if !history::ids(&own).is_empty() {
            return own;
        }
        // After a forced promotion, the entry with the ID may be delayed. A stored state may lack it for good.
        let adopted = self.following().histories;
        let has_ids = |ids| adopted.iter().any(|own| history::is_same(ids, &own.ids));
        let is_related = own.first().is_none_or(|first| has_ids(&first.ids));
        if is_related { adopted } else { own }
    }

    /// Gives a copy without an identity that of the feed that continues it.
    pub(crate) fn adopt_histories(&self, histories: &[History]) -> anyhow::Result<()> {
        if self.applied() > 0 && history::ids(&self.histories()).is_empty() {
            self.remember(|following| following.histories = histories.to_vec())?;
        }
        Ok(())
    }

    /// Fails if `source` is known to lack the copy's entries up to `index`.
    pub(crate) fn check_history(
        &self,
        histories: &[History],
        index: u64,
        source: &str,
    ) -> anyhow::Result<()> {
        let continues = history::continues(histories, &self.histories(), index);
        ensure!(continues != Some(false), self.other_history(source));
        Ok(())
    }

    /// Fails unless a base from `source` has all that the copy has.
    pub(crate) fn check_replacement(
        &self,
        histories: &[History],
        source: &str,
    ) -> anyhow::Result<()> {
        let last = self.applied().max(self.log.extent().last_index());
        self.check_history(histories, last, source)?;
        ensure!(!self.following().has_diverged, self.other_history(source));
        // After a switchover the history has the cluster's ID. That does not come from flags, so it is proof by itself.
        let own = self.histories();
        ensure!(
            history::may_replace(histories, &own, last)
                || history::ids(&own).contains(&self.source()),
            Conflict::UnknownHistory {
                feed: source.to_owned()
            }
        );
        Ok(())
    }

    pub(crate) fn other_history(&self, feed: &str) -> Conflict {
        Conflict::OtherHistory {
            feed: feed.to_owned(),
            followed: self.source(),
        }
    }

    /// Appends the entries of a journal until it fails.
    pub(crate) async fn follow_journal(
        &self,
        mut journal: JournalStream,
    ) -> anyhow::Result<Infallible> {
        let members = self.remote.members()?;
        let endpoint = journal.endpoint.clone();
        self.progress.lock().journal_endpoint.clone_from(&endpoint);
        let index = journal.after.index;
        info!(endpoint, index, "following the journal");
        let read = async {
            loop {
                let ended = || format!("the journal of {endpoint} has ended");
                let response = journal.next().await.with_context(ended)?;
                self.take_response(response).await?;
                self.progress.lock().feed = JOURNAL;
                self.report(None);
            }
        };
        tokio::select! {
            result = read => result,
            error = members.wait_until_stale(&endpoint) => Err(error),
        }
    }

    async fn take_response(&self, response: FollowResponse) -> anyhow::Result<()> {
        self.take_entries(response.entries, &response.moments)
            .await?;
        let mut progress = self.progress.lock();
        progress.primary_index = response.applied_index;
        progress.last_contact = Some(Instant::now());
        Ok(())
    }

    /// Appends entries that continue the log, and notes their times.
    pub(crate) async fn take_entries(
        &self,
        entries: Vec<Entry>,
        moments: &[Moment],
    ) -> anyhow::Result<()> {
        if !entries.is_empty() {
            // A delayed standby can fill its disk. It stops before, and keeps serving.
            datadir::check_disk(&self.log.folder, 0)?;
        }
        self.log.append(entries).await.map_err(Fatal)?;
        let delay = self.delay_millis();
        let mut progress = self.progress.lock();
        for moment in moments {
            progress.times.add(moment.index, moment.until, delay);
        }
        Ok(())
    }

    /// Reads what the feeds still have, for a forced promotion. Returns what could not be read.
    pub(crate) async fn read_rest(&self, tries_journal: bool, tries_archive: bool) -> Vec<String> {
        let mut failures = Vec::new();
        for (feed, is_tried) in [(JOURNAL, tries_journal), (ARCHIVE, tries_archive)] {
            let read = match feed {
                _ if !is_tried || self.needs_base() => continue,
                JOURNAL => self.read_rest_of_journal().await,
                _ => self.poll_archive(&mut None).await.map(drop),
            };
            if let Err(error) = read.as_ref().map_err(format_error) {
                failures.push(format!("the rest of the {feed} could not be read: {error}"));
            }
        }
        failures
    }

    async fn read_rest_of_journal(&self) -> anyhow::Result<()> {
        let mut primary = self.ask_primary().await;
        let end = self.log.extent().last_index();
        primary.retain(|(_, status)| status.index > end);
        primary.sort_by_key(|(_, status)| std::cmp::Reverse(status.index));
        let Some(goal) = primary.first().map(|(_, status)| status.index) else {
            return Ok(());
        };
        let journal = self.open_journal(&primary, self.log.extent().end).await?;
        let mut journal = journal.context("it no longer has the next entry")?;
        while self.log.extent().last_index() < goal {
            let response = timeout(REST_TIMEOUT, journal.next()).await;
            self.take_response(response.context("it has stopped")??)
                .await?;
        }
        Ok(())
    }
}

pub(crate) fn replaced_error(fork: &Fork) -> anyhow::Error {
    anyhow!(
        "site {} has replaced the cluster that this member follows. If that is another site, give its endpoints and archive",
        fork.site
    )
}
