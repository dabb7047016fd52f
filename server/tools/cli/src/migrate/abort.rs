//! `cairn migrate abort`, and the end of an attempt that has failed.

use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use config::Client;
use cutover::{Attempt, ClusterId, Clusters, Outcome, Request, decide};
use follower::{Alarm, STOPPED_AFTER, Source, alarms_of};
use succession::{Fence, Owner};
use tokio::time::sleep;

use super::{followers::Followers, print};

/// How long lifting a fence is retried. It covers an election.
const LIFT_TIMEOUT: Duration = Duration::from_secs(10);
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// Aborts the newest attempt. Without `followers`, it only lifts the fences of all migrations.
pub(super) async fn run(source: &Client, followers: Option<&Client>) -> anyhow::Result<()> {
    let source = Source::new(source)?;
    let Some(followers) = followers else {
        let remaining = lift(&source, None, |fence| fence.owner() != Owner::Site).await?;
        return report_remaining(&remaining);
    };

    let followers = Followers::find(followers).await?;
    let source = followers.complete(source);
    let answers = followers.ask(None).await;
    let attempts = answers.statuses().map(|status| status.vote.attempt);
    let remaining = abort_up_to(&source, &followers, attempts.max().unwrap_or_default()).await?;
    report_remaining(&remaining)?;
    print("The followers go on copying it. To end the migration, stop them and delete their data.");
    Ok(())
}

fn report_remaining(alarms: &[Alarm]) -> anyhow::Result<()> {
    match alarms.first() {
        None => print("The source is not fenced, and accepts writes."),
        Some(Alarm::Other(kind)) => bail!("the source is not fenced, but has the alarm {kind}"),
        Some(Alarm::Fence(fence)) if fence.owner() != Owner::Cutover => bail!(fence.describe()),
        Some(Alarm::Fence(_)) => bail!(
            "the source has a fence that these followers do not know. If its migration has not cut over, stop those \
             followers, delete their data, and give --force"
        ),
    }
    Ok(())
}

/// Makes the followers abort all attempts up to `attempt`, and lifts their fences. Returns the alarms that remain.
pub(super) async fn abort_up_to(
    source: &Source,
    followers: &Followers,
    attempt: Attempt,
) -> anyhow::Result<Vec<Alarm>> {
    let clusters = followers.clusters()?;
    if attempt > 0 {
        followers.ask(Some(Request::Abort { attempt })).await;
    }

    // A follower that has refused the request still has a vote that counts.
    let answers = followers.ask(None).await;
    let peers = answers.peers();
    let outcomes = |attempt| decide(attempt, &peers);
    if answers
        .statuses()
        .any(|status| outcomes(status.vote.attempt) == Some(Outcome::Committed))
    {
        bail!(
            "the cut-over is committed, and the source must stay stopped. 'cairn migrate cutover' waits until Cairn \
             serves, and 'cairn migrate back' returns to etcd"
        );
    }

    let is_aborted = |fence: Fence| {
        let own_attempt = fence
            .attempt_for(clusters.target.0)
            .filter(|own| *own <= attempt);
        own_attempt.is_some_and(|own| outcomes(own) == Some(Outcome::Aborted))
    };
    let remaining = lift(source, Some(clusters.source), is_aborted).await.context(
        "the source cannot be reached. Start its members if they are stopped: the followers then lift any fence",
    )?;
    if has_fence_for(&remaining, clusters)
        && let Err(error) = answers.require_all()
    {
        bail!(
            "the source stays fenced, because most followers must agree to lift the fence ({error}). Start them: they \
             then lift it. If they are lost, stop the rest, delete their data, and run 'cairn migrate abort --force'"
        );
    }
    Ok(remaining)
}

/// Whether a fence of this migration is among the alarms.
pub(super) fn has_fence_for(alarms: &[Alarm], clusters: Clusters) -> bool {
    let is_own = |alarm: &Alarm| matches!(alarm, Alarm::Fence(fence) if fence.attempt_for(clusters.target.0).is_some());
    alarms.iter().any(is_own)
}

/// Lifts the fences that `is_chosen` accepts. Returns the alarms that remain.
pub(super) async fn lift(
    source: &Source,
    cluster_id: Option<ClusterId>,
    is_chosen: impl Fn(Fence) -> bool,
) -> anyhow::Result<Vec<Alarm>> {
    let lift_once = async || {
        let voter = source.choose_voter(cluster_id).await?;
        for alarm in alarms_of(&voter.current_status().await?) {
            if let Alarm::Fence(fence) = alarm
                && is_chosen(fence)
            {
                voter.lift(fence).await?;
            }
        }
        anyhow::Ok(alarms_of(&voter.current_status().await?))
    };

    let began = Instant::now();
    loop {
        match lift_once().await {
            Err(_)
                if began.elapsed() < LIFT_TIMEOUT
                    && !source.running_endpoints(STOPPED_AFTER).await.is_empty() =>
            {
                sleep(RETRY_DELAY).await;
            }
            result => return result,
        }
    }
}
