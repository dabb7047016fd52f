//! A follower's part in cut-overs: the coordinator's requests, and the steps that it takes by itself.

use std::time::{Duration, Instant};

use anyhow::{Context, anyhow, ensure};
use cutover::{
    Attempt, Handover, Observation, PATH, Peer, Phase, Plan, Request, SourceState, Status, Step,
    Vote, next_step, plan,
};
use datadir::role::{Migration, Record};
use futures::future::join_all;
use succession::Fence;
use tokio::time::timeout;
use tracing::{info, warn};

use crate::{
    Alarm, Follower, STOPPED_AFTER, Voter, alarms_of,
    follower::{Progress, Task},
};

/// How often source and peers are observed: normally, and for [`BUSY_PERIOD`] after a step of a cut-over.
const IDLE_INTERVAL: Duration = Duration::from_secs(1);
const BUSY_INTERVAL: Duration = Duration::from_millis(20);
const BUSY_PERIOD: Duration = Duration::from_secs(30);
/// Timeouts of one observation. A later one repeats it.
const PEER_TIMEOUT: Duration = Duration::from_secs(1);
const SOURCE_TIMEOUT: Duration = Duration::from_secs(5);
/// [`STOPPED_AFTER`] under the operator. The address of a deleted pod never answers, so the pause includes this time.
/// It can be short, because the operator has seen the pods end.
const POD_STOPPED_AFTER: Duration = Duration::from_millis(300);

impl Follower {
    /// Executes a coordinator's request.
    ///
    /// # Errors
    /// The request does not fit the follower's state, or the vote cannot be written.
    pub(crate) fn execute(&self, request: Request) -> anyhow::Result<()> {
        let mut progress = self.progress.lock();
        let vote = progress.status.vote;
        match request {
            Request::Prepare {
                attempt,
                max_pause_millis,
            } => {
                let prepared = vote.prepare(attempt)?;
                progress.max_pause_millis = max_pause_millis;
                progress.status.abort_reason = None;
                // A problem from before would end the new attempt.
                progress.survey = None;
                progress.problems.remove(&Task::Compare);
                self.set_vote(&mut progress, prepared)?;
            }
            Request::Pause { attempt } => {
                let is_open = (vote.attempt, vote.phase) == (attempt, Phase::Prepared);
                ensure!(is_open, cutover::Refusal(vote));
                ensure!(
                    progress.status.is_prepared && progress.status.members.len() == 1,
                    "only a sole follower that has compared hashes pauses the source"
                );
                progress.status.is_pausing = true;
                self.wake.send_replace(());
            }
            Request::Verify { attempt } => {
                let is_open = (vote.attempt, vote.phase) == (attempt, Phase::Prepared);
                ensure!(is_open, cutover::Refusal(vote));
                if !std::mem::replace(&mut progress.is_verify_requested, true) {
                    self.wake.send_replace(());
                }
            }
            Request::Hold { attempt, handover } => {
                let holding = vote.hold(attempt, handover)?;
                let is_verified = progress.status.verified == Some(handover.contents);
                ensure!(is_verified, "the follower has not verified this state");
                self.set_vote(&mut progress, holding)?;
            }
            Request::Commit { attempt } => {
                // The follower votes only after it has seen for itself that the source is stopped.
                vote.commit(attempt)?;
                if !std::mem::replace(&mut progress.is_commit_requested, true) {
                    self.wake.send_replace(());
                }
            }
            Request::Abort { attempt } => self.set_vote(&mut progress, vote.abort(attempt)?)?,
        }
        Ok(())
    }

    /// Makes a vote durable, and only then shows it.
    fn set_vote(&self, progress: &mut Progress, vote: Vote) -> anyhow::Result<()> {
        if vote == progress.status.vote {
            return Ok(());
        }
        let record = Migration {
            clusters: progress
                .status
                .clusters
                .context("the follower has not reached the source yet")?,
            members: progress.status.members.clone(),
            vote,
            max_pause_millis: progress.max_pause_millis,
            source_urls: progress.status.source_urls.clone(),
            source_index: progress.source_index,
        };
        Record::Migration(record).write(&self.config)?;
        info!(attempt = vote.attempt, phase = ?vote.phase, "the cut-over has reached a new phase");

        progress.status.vote = vote;
        if !vote.is_holding() {
            progress.status.is_prepared = false;
            progress.status.is_pausing = false;
            progress.status.verified = None;
            progress.is_verify_requested = false;
            progress.is_commit_requested = false;
        }
        self.wake.send_replace(());
        Ok(())
    }

    /// Observes source and peers, and takes the steps that follow, until a cut-over is committed.
    pub(crate) async fn vote_until_committed(
        &self,
        can_serve: impl Fn() -> anyhow::Result<()>,
    ) -> anyhow::Result<Handover> {
        let mut wake = self.wake.subscribe();
        let mut busy_until = Instant::now();
        // The attempt whose fence was seen last, and when it was first seen.
        let mut fenced_since: Option<(Attempt, Instant)> = None;
        loop {
            let (vote, is_commit_requested, is_in_pause, max_pause) = {
                let progress = self.progress.lock();
                wake.mark_unchanged();
                let max_pause = Duration::from_millis(progress.max_pause_millis);
                (
                    progress.status.vote,
                    progress.is_commit_requested,
                    progress.is_verify_requested,
                    max_pause,
                )
            };
            let observe =
                async { tokio::join!(self.observe_source(vote), self.observe_members(vote)) };
            // An observation from before a request could wait for a timeout, and would be outdated anyway.
            let ((source, voter), members) = tokio::select! {
                observed = observe => observed,
                _ = wake.changed() => {
                    busy_until = Instant::now() + BUSY_PERIOD;
                    continue;
                }
            };

            let is_fenced = matches!(&source, SourceState::Running { fences, .. } if fences.contains(&vote.attempt));
            fenced_since = fenced_since.filter(|(attempt, _)| *attempt == vote.attempt);
            if is_fenced {
                fenced_since.get_or_insert((vote.attempt, Instant::now()));
            }
            let observed = Observation {
                source: &source,
                members: &members,
                revision: self.status().source_revision,
                is_overdue: fenced_since.is_some_and(|(_, since)| since.elapsed() >= max_pause),
                is_commit_requested,
            };

            let result = match next_step(vote, &observed) {
                Some(Step::Promote(handover)) => return Ok(handover),
                Some(Step::Abort(reason)) => self.abort(vote, reason),
                Some(Step::Commit) => can_serve().and_then(|()| self.commit(vote)),
                Some(Step::Lift(attempt)) => self.lift(voter, attempt).await,
                None => check_not_left_behind(&members),
            };
            self.report(Task::Vote, result.err().as_ref());

            let is_busy = (is_in_pause || vote.is_holding()) && Instant::now() < busy_until;
            let interval = if is_busy {
                BUSY_INTERVAL
            } else {
                IDLE_INTERVAL
            };
            if timeout(interval, wake.changed()).await.is_ok() {
                busy_until = Instant::now() + BUSY_PERIOD;
            }
        }
    }

    /// The state of the source, and the member that has shown it.
    async fn observe_source(&self, vote: Vote) -> (SourceState, Option<Voter>) {
        let clusters = self.progress.lock().status.clusters;
        // After its vote to commit, only the other votes matter to a follower.
        let Some(clusters) = clusters.filter(|_| vote.phase != Phase::Committed) else {
            return (SourceState::WithoutQuorum, None);
        };
        if vote.is_holding() && self.is_source_stopped().await {
            return (SourceState::Stopped, None);
        }

        let observe = async {
            let source = self.whole_source.lock().clone();
            let voter = source.choose_voter(Some(clusters.source)).await?;
            anyhow::Ok((voter.current_status().await?, voter))
        };
        let Ok(Ok((status, voter))) = timeout(SOURCE_TIMEOUT, observe).await else {
            return (SourceState::WithoutQuorum, None);
        };
        let mut progress = self.progress.lock();
        progress.status.source_revision = status.header.unwrap_or_default().revision;
        progress.last_contact = Some(Instant::now());

        let alarms = alarms_of(&status);
        let own_attempt = |alarm: &Alarm| match alarm {
            Alarm::Fence(fence) => fence.attempt_for(clusters.target.0),
            Alarm::Other(_) => None,
        };
        let fences: Vec<Attempt> = alarms.iter().filter_map(own_attempt).collect();
        let has_other_alarm = fences.len() < alarms.len();
        progress.status.is_fenced = !fences.is_empty();
        (
            SourceState::Running {
                fences,
                has_other_alarm,
            },
            Some(voter),
        )
    }

    async fn is_source_stopped(&self) -> bool {
        let timeout = match self.config.guard {
            Some(_) => POD_STOPPED_AFTER,
            None => STOPPED_AFTER,
        };
        let source = self.whole_source.lock().clone();
        source.running_endpoints(timeout).await.is_empty()
    }

    /// The votes of all members of the new cluster.
    async fn observe_members(&self, own_vote: Vote) -> Vec<Peer> {
        let own = self.status();
        let observe = async |(name, urls): (&String, &Vec<String>)| {
            if *name == own.name {
                return Peer::Follower(own_vote);
            }
            let body = timeout(PEER_TIMEOUT, self.peers.get(urls, PATH)).await;
            let status = body
                .ok()
                .flatten()
                .and_then(|body| serde_json::from_slice::<Status>(&body).ok());
            // A follower that has never reached the source knows no IDs, and has no vote that they could decide.
            let is_same_migration = |status: &Status| {
                status.name == *name && (status.clusters == own.clusters || own.clusters.is_none())
            };
            status
                .filter(is_same_migration)
                .map_or(Peer::Unreachable, |status| status.to_peer())
        };
        join_all(own.members.iter().map(observe)).await
    }

    /// Votes to abort, unless a request has changed the vote since it was `observed`.
    pub(crate) fn abort(&self, observed: Vote, reason: &str) -> anyhow::Result<()> {
        let mut progress = self.progress.lock();
        if progress.status.vote == observed {
            warn!(attempt = observed.attempt, reason, "aborting the cut-over");
            let phase = Phase::Aborted;
            self.set_vote(&mut progress, Vote { phase, ..observed })?;
            progress.status.abort_reason = Some(reason.to_owned());
        }
        Ok(())
    }

    fn commit(&self, observed: Vote) -> anyhow::Result<()> {
        let mut progress = self.progress.lock();
        if progress.status.vote == observed {
            self.set_vote(&mut progress, observed.commit(observed.attempt)?)?;
            failpoint::FOLLOW_AFTER_COMMIT.hit();
        }
        Ok(())
    }

    pub(crate) async fn lift(&self, voter: Option<Voter>, attempt: Attempt) -> anyhow::Result<()> {
        if let (Some(voter), Some(clusters)) = (voter, self.status().clusters) {
            let fence = Fence::for_cutover(clusters.target.0, attempt);
            voter
                .lift(fence)
                .await
                .context("could not lift the fence")?;
            info!(attempt, "lifted the fence: the source accepts writes again");
        }
        Ok(())
    }
}

/// Fails if the others have committed a cut-over that this follower did not hold, or no longer knows.
fn check_not_left_behind(members: &[Peer]) -> anyhow::Result<()> {
    let source_has_quorum = true;
    match plan(members, source_has_quorum) {
        Plan::Begin(_) => Ok(()),
        Plan::Finish(_) => Err(anyhow!(
            "the other members have cut over, and this one lacks their final state. Remove it from the new cluster, \
             delete its data directory, and add it again"
        )),
    }
}
