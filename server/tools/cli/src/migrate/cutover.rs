//! `cairn migrate cutover`: the coordinator. It keeps no state, so it may be killed and run again at any step.

use std::time::{Duration, Instant};

use anyhow::{Context, anyhow, bail, ensure};
use cutover::{
    Activity, Attempt, Clusters, Contents, Handover, MAX_LAG, Outcome, Plan, Request, Status,
    decide, plan,
};
use follower::{Alarm, STOPPED_AFTER, Source, alarms_of, survey::Survey};
use process::{format_error, signals::ShutdownSignals};
use succession::{Fence, agreement::majority};
use tokio::{
    process::Command,
    time::{sleep, timeout},
};

use super::{
    abort::{abort_up_to, has_fence_for, lift},
    followers::{Answers, Followers},
    grammar::Cutover,
    print,
    report::{describe_activity, describe_refusals},
    stop::Descendants,
};

/// How often followers are asked while writes are paused, and before that.
const PAUSED_POLL_INTERVAL: Duration = Duration::from_millis(10);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How often progress is printed while followers prepare.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);
/// Before the fence, a follower may have a problem, or be too far behind, for this long.
const PROBLEM_TIMEOUT: Duration = Duration::from_secs(15);

/// Timeout for the stop command. While the source has a quorum, the maximum pause ends it earlier.
const STOP_COMMAND_TIMEOUT: Duration = Duration::from_secs(300);
/// How long members of the source may still answer after the stop command.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);
/// How long most members may take to serve, and then the rest.
const SERVE_TIMEOUT: Duration = Duration::from_secs(60);
const LAST_MEMBER_TIMEOUT: Duration = Duration::from_secs(10);

/// What a failed attempt must undo.
#[derive(Clone, Copy)]
enum Stage {
    /// The source is unchanged.
    Preparing,
    /// The source may be fenced. No follower can commit, because none holds.
    Fenced,
    /// Followers may hold, so only their majority can allow the fence to be lifted.
    Holding,
}

struct Coordinator<'a> {
    settings: &'a Cutover,
    source: Source,
    followers: Followers,
    clusters: Clusters,
    stage: Stage,
    fenced_at: Option<Instant>,
}

pub(super) async fn run(settings: &Cutover) -> anyhow::Result<()> {
    let followers = Followers::find(&settings.followers).await?;
    let mut coordinator = Coordinator {
        settings,
        source: followers.complete(Source::new(&settings.source)?),
        clusters: followers.clusters()?,
        followers,
        stage: Stage::Preparing,
        fenced_at: None,
    };

    let alarms = coordinator.read_alarms().await;
    let answers = coordinator.followers.ask(None).await;
    let (attempt, is_new) = match plan(&answers.peers(), alarms.is_some()) {
        Plan::Finish(attempt) => (attempt, false),
        Plan::Begin(attempt) => {
            if let Some(split) = &coordinator.followers.split {
                bail!("nothing was changed: {split}");
            }
            let is_fenced =
                alarms.is_some_and(|alarms| has_fence_for(&alarms, coordinator.clusters));
            if is_fenced || answers.statuses().any(|status| status.vote.is_holding()) {
                print("Aborting an earlier cut-over");
                abort_up_to(&coordinator.source, &coordinator.followers, attempt - 1).await?;
            }
            answers
                .require_all()
                .context("all followers must run; nothing was changed")?;
            coordinator.check_source().await?;
            (attempt, true)
        }
    };

    // Until here, a signal could end the process. From here on there may be a fence to lift.
    let mut signals = ShutdownSignals::listen()?;
    if decide(attempt, &answers.peers()) == Some(Outcome::Committed) {
        for status in answers.statuses() {
            if let (Activity::Promoted, Some(problem)) = (status.activity, &status.problem) {
                bail!("{}: {problem}", status.name);
            }
        }
        coordinator.check_source_stays_stopped().await?;
    } else {
        let descendants = Descendants::adopt().context("could not prepare for --stop-command")?;
        let result = tokio::select! { result = coordinator.pause_and_stop(attempt, is_new) => result,
            () = signals.recv() => Err(anyhow!("interrupted")),
        };
        if let Err(error) = result {
            for process in descendants.end().await {
                print(&format!(
                    "Warning: process {process} of --stop-command still runs, and may stop the source. End it"
                ));
            }
            let outcome = coordinator.give_up(attempt).await;
            let outcome = outcome.map_or_else(|error| format_error(&error), str::to_owned);
            bail!(
                "{}\nThe cut-over has failed: {outcome}",
                format_error(&error)
            );
        }
    }

    failpoint::CUTOVER_AFTER_STOP.hit();
    tokio::select! {
        result = coordinator.commit(attempt) => result,
        () = signals.recv() => bail!("interrupted. The source is stopped: run this command again to finish"),
    }
}

impl Coordinator<'_> {
    /// The alarms of the source; `None` if it has no quorum.
    async fn read_alarms(&self) -> Option<Vec<Alarm>> {
        let voter = self
            .source
            .choose_voter(Some(self.clusters.source))
            .await
            .ok()?;
        Some(alarms_of(&voter.current_status().await.ok()?))
    }

    /// Refuses what `cairn migrate check` refuses, and finds all members of the source.
    async fn check_source(&mut self) -> anyhow::Result<()> {
        print("Checking the source");
        // An address from an earlier attempt may lead elsewhere by now.
        let survey = Survey::take(
            Source::new(&self.settings.source)?,
            self.settings.drop_v2_keys,
        )
        .await?;
        let expected = self.clusters.source;
        if let Some(found) = survey.cluster_id.filter(|found| *found != expected) {
            bail!(
                "--from names the cluster {found}, and the followers copy {expected}; nothing was changed"
            );
        }
        ensure!(
            survey.refusals.is_empty(),
            "nothing was changed. {}",
            describe_refusals(&survey.refusals).trim_end()
        );
        self.source = survey.source;
        Ok(())
    }

    async fn pause_and_stop(&mut self, attempt: Attempt, is_new: bool) -> anyhow::Result<()> {
        if is_new {
            self.prepare(attempt).await?;
            self.fence_and_hold(attempt).await?;
        } else {
            print("Finishing an earlier cut-over");
            self.stage = Stage::Holding;
        }

        print("Stopping the source");
        tokio::select! {
            result = self.stop_source() => result,
            answers = self.wait_until_aborted(attempt) => bail!("{}", answers.abort_reason()),
        }
    }

    /// Waits until all followers have compared their hashes, and are close behind the source.
    async fn prepare(&self, attempt: Attempt) -> anyhow::Result<()> {
        print("Comparing the followers' data with the source's");
        let request = Request::Prepare {
            attempt,
            max_pause_millis: u64::try_from(self.settings.max_pause.as_millis())?,
        };
        self.followers.ask(Some(request)).await.require_all()?;
        self.wait_for_all(attempt, |status| status.is_prepared)
            .await?;

        let began = Instant::now();
        loop {
            let voter = self.source.choose_voter(Some(self.clusters.source)).await?;
            let revision = voter.revision().await?;
            let read_at = Instant::now();
            self.wait_for_all(attempt, |status| {
                status.is_prepared && status.revision >= revision
            })
            .await?;
            if read_at.elapsed() <= MAX_LAG {
                return Ok(());
            }
            ensure!(
                began.elapsed() < PROBLEM_TIMEOUT.max(read_at.elapsed() * 2),
                "the followers stay {:.1?} behind the source. Try again when it has fewer writes",
                read_at.elapsed()
            );
        }
    }

    /// Waits for the followers as long as they make progress, because a new snapshot may take an hour.
    async fn wait_for_all(
        &self,
        attempt: Attempt,
        is_done: impl Fn(&Status) -> bool,
    ) -> anyhow::Result<()> {
        let mut healthy_at = Instant::now();
        let mut printed_at = Instant::now();
        loop {
            let answers = self.followers.ask(None).await;
            let is_over = |status: &Status| {
                status.vote.attempt != attempt || status.vote.phase != cutover::Phase::Prepared
            };
            ensure!(
                !answers.statuses().any(is_over),
                "{}",
                answers.abort_reason()
            );
            match answers.first_problem() {
                Some(problem) => ensure!(healthy_at.elapsed() < PROBLEM_TIMEOUT, problem),
                None if answers.statuses().all(&is_done) => return Ok(()),
                None => healthy_at = Instant::now(),
            }

            if printed_at.elapsed() >= PROGRESS_INTERVAL {
                printed_at = Instant::now();
                for status in answers.statuses().filter(|status| !is_done(status)) {
                    print(&format!(
                        "  {}: {}, {} revisions behind",
                        status.name,
                        describe_activity(status),
                        status.lag()
                    ));
                }
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    async fn fence_and_hold(&mut self, attempt: Attempt) -> anyhow::Result<()> {
        let voter = self.source.choose_voter(Some(self.clusters.source)).await?;
        print("Pausing writes");
        self.stage = Stage::Fenced;
        self.fenced_at = Some(Instant::now());
        let fence = Fence::for_cutover(self.clusters.target.0, attempt);
        voter
            .raise(fence)
            .await
            .context("could not fence the source")?;
        failpoint::CUTOVER_AFTER_FENCE.hit();

        // The other half is for the stop command. If the followers aborted during it, the source would stop in vain.
        let Ok(contents) = timeout(self.settings.max_pause / 2, self.verify(attempt)).await else {
            let problem = self.followers.ask(None).await.first_problem();
            bail!(
                "the followers did not confirm the source's state within half of --max-pause{}",
                problem
                    .map(|problem| format!(": {problem}"))
                    .unwrap_or_default()
            );
        };
        let contents = contents?;
        let handover = Handover::new(contents, voter.status.raft_index, voter.status.raft_term);
        self.stage = Stage::Holding;
        let request = Request::Hold { attempt, handover };
        self.followers.ask(Some(request)).await.require_all()?;
        failpoint::CUTOVER_AFTER_HOLD.hit();

        let Contents {
            revision,
            keys,
            leases,
            ..
        } = contents;
        print(&format!(
            "All followers have revision {revision}. Keys: {keys}, leases: {leases}"
        ));
        Ok(())
    }

    /// Waits until all followers have the same final state. A follower that fails ends the pause at once.
    async fn verify(&self, attempt: Attempt) -> anyhow::Result<Contents> {
        loop {
            let answers = self.followers.ask(Some(Request::Verify { attempt })).await;
            answers.require_all()?;
            if let Some(stale) = answers.statuses().find(|status| !status.is_prepared) {
                bail!(
                    "{} has restarted, or needs a new snapshot because users have changed. Try again",
                    stale.name
                );
            }

            let verified: Option<Vec<Contents>> =
                answers.statuses().map(|status| status.verified).collect();
            if let Some([first, others @ ..]) = verified.as_deref() {
                ensure!(
                    others.iter().all(|other| other == first),
                    "the followers have different states: {verified:?}"
                );
                return Ok(*first);
            }
            sleep(PAUSED_POLL_INTERVAL).await;
        }
    }

    /// Runs the stop command, and checks that it has stopped all members.
    async fn stop_source(&self) -> anyhow::Result<()> {
        let mut shell = Command::new("/bin/sh");
        shell
            .args(["-c", &self.settings.stop_command])
            .kill_on_drop(true);
        let status = timeout(STOP_COMMAND_TIMEOUT, shell.status()).await;
        let status = status.ok().context("--stop-command does not end")?;
        let status = status.context("could not run --stop-command")?;
        ensure!(status.success(), "--stop-command has failed with {status}");

        let began = Instant::now();
        loop {
            let running = self.source.running_endpoints(STOPPED_AFTER).await;
            if running.is_empty() {
                return Ok(());
            }
            ensure!(
                began.elapsed() < STOP_TIMEOUT,
                "--stop-command has not stopped {}",
                running.join(", ")
            );
            sleep(PAUSED_POLL_INTERVAL).await;
        }
    }

    async fn wait_until_aborted(&self, attempt: Attempt) -> Answers {
        loop {
            sleep(POLL_INTERVAL).await;
            let answers = self.followers.ask(None).await;
            if decide(attempt, &answers.peers()) == Some(Outcome::Aborted) {
                return answers;
            }
        }
    }

    /// Undoes an attempt, and says what state the source is in.
    async fn give_up(&self, attempt: Attempt) -> anyhow::Result<&'static str> {
        let remaining = match self.stage {
            // The attempt may be that of another coordinator, which was faster.
            Stage::Preparing => return Ok("the source was not changed"),
            Stage::Fenced => {
                // The followers lift the fence if it arrives late, or if lifting it here fails.
                let own_fence = Fence::for_cutover(self.clusters.target.0, attempt);
                let (_, remaining) = tokio::join!(
                    self.followers.ask(Some(Request::Abort { attempt })),
                    lift(&self.source, Some(self.clusters.source), |fence| fence
                        == own_fence),
                );
                remaining.context("the source may be fenced until it has a quorum again")?
            }
            Stage::Holding => {
                // An abort cannot make a stopped source serve, and would keep the followers from it too.
                let has_quorum = self.read_alarms().await.is_some();
                let peers = self.followers.ask(None).await.peers();
                if !has_quorum && plan(&peers, has_quorum) == Plan::Finish(attempt) {
                    return Ok(
                        "the source has no quorum, and the followers have its final state. Run this command again to \
                         finish. Or start the source's members: the followers then lift the fence",
                    );
                }
                abort_up_to(&self.source, &self.followers, attempt).await?
            }
        };
        match remaining.first() {
            Some(Alarm::Fence(fence)) => bail!(fence.describe()),
            Some(Alarm::Other(kind)) => bail!("the source has the alarm {kind}"),
            None => {}
        }

        let running = self.source.running_endpoints(STOPPED_AFTER).await;
        Ok(if running.len() < self.source.members.len() {
            "the source accepts writes again. Start those of its members that are stopped"
        } else {
            "the source accepts writes again"
        })
    }

    /// Clients could still read from a source that runs, and renew leases there. Cairn may have its ports by now.
    async fn check_source_stays_stopped(&self) -> anyhow::Result<()> {
        for member in &self.source.members {
            let Ok(status) = self.source.client.status(member).await else {
                continue;
            };
            let is_old = status.header.unwrap_or_default().cluster_id == self.clusters.source.0;
            ensure!(
                !is_old || has_fence_for(&alarms_of(&status), self.clusters),
                "the cut-over is committed, but the old member at {} runs without its fence. If it has taken writes \
                 since, Cairn lacks them: to migrate again, delete the data of Cairn's members. Otherwise stop it, and \
                 keep it from starting",
                member.endpoint
            );
            ensure!(
                !is_old,
                "the cut-over is committed, but the old member at {} runs. Stop it, and keep it from starting",
                member.endpoint
            );
        }
        Ok(())
    }

    /// Reports that the source is stopped, and waits until the new cluster serves.
    async fn commit(&self, attempt: Attempt) -> anyhow::Result<()> {
        print("Starting the new cluster");
        let began = Instant::now();
        let mut served_at = None;
        loop {
            let answers = self.followers.ask(Some(Request::Commit { attempt })).await;
            let serving = self.followers.serving_members(&answers).await;
            if serving.len() >= majority(answers.0.len()) {
                let served_at = *served_at.get_or_insert_with(Instant::now);
                if serving.len() == answers.0.len() || served_at.elapsed() >= LAST_MEMBER_TIMEOUT {
                    self.report_success(&answers, &serving, served_at);
                    return Ok(());
                }
            } else if answers.require_all().is_err() {
                let answers = self.followers.ask(None).await;
                ensure!(
                    decide(attempt, &answers.peers()) != Some(Outcome::Aborted),
                    "the cut-over has failed: {}. Start the source's members again: the followers then lift the fence",
                    answers.abort_reason()
                );
            }

            ensure!(
                served_at.is_some() || began.elapsed() < SERVE_TIMEOUT,
                "the source is stopped, and Cairn does not serve yet: {}\nRepair that, and run this command again",
                answers
                    .first_problem()
                    .as_deref()
                    .unwrap_or("see the logs of its members")
            );
            sleep(PAUSED_POLL_INTERVAL).await;
        }
    }

    fn report_success(
        &self,
        answers: &Answers,
        serving: &[(String, Vec<String>)],
        served_at: Instant,
    ) {
        let urls: Vec<&str> = serving
            .iter()
            .flat_map(|(_, urls)| urls)
            .map(String::as_str)
            .collect();
        print(&format!("Cairn serves at {}", urls.join(",")));
        if let Some(fenced_at) = self.fenced_at {
            print(&format!(
                "Writes were paused for {:.2} s",
                (served_at - fenced_at).as_secs_f64()
            ));
        }
        for (name, _) in answers
            .0
            .iter()
            .filter(|(name, _)| !serving.iter().any(|(serves, _)| serves == name))
        {
            print(&format!(
                "Warning: {name} does not serve yet. Start it, or see its log"
            ));
        }
        print(
            "Keep the old members from starting again. They stay fenced, but would answer reads with old data.",
        );
    }
}
