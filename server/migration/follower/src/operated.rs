//! What a follower does in addition under the operator. It is the only follower there, and the operator does not reach
//! the source. So the follower examines and fences the source itself.

use std::time::{Duration, Instant};

use anyhow::anyhow;
use cutover::{Attempt, Handover, MAX_LAG, Phase, Request};
use process::format_error;
use succession::Fence;
use tokio::time::timeout;

use crate::{Follower, Voter, follower::Interruption, survey::Survey};

/// How long the result of a survey is used. Each survey makes the source's members hash their data.
const SURVEY_LIFETIME: Duration = Duration::from_secs(60);
/// Where Kubernetes stores EtcdClusters.
const CLUSTERS_PREFIX: &str = "/registry/cairn.dev/etcdclusters/";
/// How often the follower catches up before it gives up getting close to the source.
const CATCH_UP_ROUNDS: usize = 10;
/// How long a follower that is being stopped tries to lift its fence.
const ABANDON_TIMEOUT: Duration = Duration::from_secs(5);

impl Follower {
    /// Fails with the reasons why the source cannot be migrated. Without the operator, the coordinator checks that.
    pub(crate) async fn check_source_for_operator(&self) -> anyhow::Result<()> {
        let Some(guard) = &self.config.guard else {
            return Ok(());
        };
        let known = self.progress.lock().survey.clone();
        let refusal = match known.filter(|(time, _)| time.elapsed() < SURVEY_LIFETIME) {
            Some((_, refusal)) => refusal,
            None => {
                let refusal = self.find_refusal(&guard.cluster_uid).await?;
                self.progress.lock().survey = Some((Instant::now(), refusal.clone()));
                refusal
            }
        };
        refusal.map_or(Ok(()), |refusal| Err(anyhow!(refusal)))
    }

    async fn find_refusal(&self, cluster_uid: &str) -> anyhow::Result<Option<String>> {
        let voter = self.source.choose_voter(None).await?;
        let drop_v2_keys = false;
        let survey = Survey::take(self.source.clone(), drop_v2_keys).await?;
        let names = survey
            .members
            .into_iter()
            .filter_map(|member| member.certificate_names);
        {
            let status = &mut self.progress.lock().status;
            status.certificate_names = names.flatten().collect();
            status.has_auth = survey.auth.map(|auth| auth.enabled);
        }

        if let Some(refusal) = survey.refusals.first() {
            return Ok(Some(format!("{}. {}", refusal.problem, refusal.remedy)));
        }
        let stores_own_cluster = voter.has_value_with(CLUSTERS_PREFIX, cluster_uid).await?;
        Ok(stores_own_cluster.then(|| {
            "the source stores this Kubernetes, which could finish no cut-over while writes are paused. Migrate it \
             with 'cairn migrate' on its machines"
                .to_owned()
        }))
    }

    /// Fences the source, makes the copy equal to it, and holds. It may be repeated after an error. If the attempt is
    /// aborted meanwhile, the vote's task lifts the fence.
    pub(crate) async fn pause(
        &self,
        voter: &Voter,
        attempt: Attempt,
        compared: i64,
    ) -> Result<(), Interruption> {
        if !self.progress.lock().is_verify_requested {
            self.catch_up(voter).await?;
        }
        self.execute(Request::Verify { attempt })?;
        if let Some(clusters) = self.status().clusters {
            voter
                .raise(Fence::for_cutover(clusters.target.0, attempt))
                .await?;
        }

        let contents = self.verify(voter, attempt, compared).await?;
        failpoint::FOLLOW_AFTER_VERIFY.hit();
        {
            let own = &mut self.progress.lock().status;
            own.verified = (own.is_pausing && own.vote.attempt == attempt).then_some(contents);
        }
        let handover = Handover::new(contents, voter.status.raft_index, voter.status.raft_term);
        Ok(self.execute(Request::Hold { attempt, handover })?)
    }

    async fn catch_up(&self, voter: &Voter) -> anyhow::Result<()> {
        for _ in 0..CATCH_UP_ROUNDS {
            let revision = voter.revision().await?;
            let read_at = Instant::now();
            self.wait_for_revision(revision).await;
            if read_at.elapsed() <= MAX_LAG {
                return Ok(());
            }
        }
        Err(anyhow!(
            "the follower stays behind the source. Try again when it has fewer writes"
        ))
    }

    /// Aborts the cut-over and lifts its fence, because the pod is being stopped. No other may follow: its EtcdCluster
    /// may be deleted. If the source has no quorum any more, the cut-over is left for the next pod to finish.
    pub async fn abandon(&self) {
        let vote = self.vote();
        if self.config.guard.is_none() || !matches!(vote.phase, Phase::Prepared | Phase::Holding) {
            return;
        }
        let abort = async {
            let source = self.status().clusters.map(|clusters| clusters.source);
            let voter = self.source.choose_voter(source).await?;
            voter.revision().await?;
            self.abort(vote, "the follower's pod was stopped")?;
            if self.vote().phase == Phase::Aborted {
                self.lift(Some(voter), vote.attempt).await?;
            }
            anyhow::Ok(())
        };
        let result = timeout(ABANDON_TIMEOUT, abort).await;
        if let Err(error) = result.map_err(anyhow::Error::new).flatten() {
            tracing::warn!(
                error = format_error(&error),
                "could not abort the cut-over before the end"
            );
        }
    }
}
