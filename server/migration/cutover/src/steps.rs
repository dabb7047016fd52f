//! What a follower does by itself, and how a coordinator begins.

use succession::agreement::majority;

use crate::{Attempt, Handover, Outcome, Peer, Phase, Vote, decide};

/// The source, as one follower sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SourceState {
    /// No member answers.
    Stopped,
    /// A member answers, but no linearizable read. The source may be stopping.
    WithoutQuorum,
    /// The source answers a linearizable read.
    Running {
        /// The attempts of this migration whose fence is raised.
        fences: Vec<Attempt>,
        /// Whether there is another alarm. In etcd 3.4 and 3.5, that lets writes pass the fence.
        has_other_alarm: bool,
    },
}

/// What a follower knows when it chooses a step. It must have been observed after the follower's vote last changed.
#[derive(Clone, Debug)]
pub struct Observation<'a> {
    /// The source.
    pub source: &'a SourceState,
    /// All members of the new cluster, this follower included.
    pub members: &'a [Peer],
    /// The newest revision that the follower knows the source to have.
    pub revision: i64,
    /// Whether the source has been fenced for longer than the attempt allows.
    pub is_overdue: bool,
    /// Whether the coordinator has reported that the source is stopped.
    pub is_commit_requested: bool,
}

/// A follower's next step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// Vote to lift the fence, for this reason.
    Abort(&'static str),
    /// Vote to serve.
    Commit,
    /// Lift the fence of this attempt.
    Lift(Attempt),
    /// Become a member of the new cluster.
    Promote(Handover),
}

/// What a follower does next, if anything. With these steps, a fence never outlives its coordinator while the source
/// and a majority of the followers run.
pub fn next_step(vote: Vote, observed: &Observation<'_>) -> Option<Step> {
    let outcome = decide(vote.attempt, observed.members);
    if outcome == Some(Outcome::Committed) {
        return vote.handover.map(Step::Promote);
    }
    if outcome == Some(Outcome::Aborted) && vote.phase != Phase::Aborted {
        return Some(Step::Abort("most followers have aborted the cut-over"));
    }

    let is_open = matches!(vote.phase, Phase::Prepared | Phase::Holding);
    let final_revision = vote.handover.map(|handover| handover.contents.revision);
    if is_open && final_revision.is_some_and(|revision| observed.revision > revision) {
        return Some(Step::Abort(
            "the source has accepted a write in spite of the fence",
        ));
    }

    match observed.source {
        SourceState::Running {
            fences,
            has_other_alarm,
        } => {
            // A follower that has lost its disk knows no attempt, so it lifts nothing.
            let is_aborted = |attempt: &&Attempt| {
                **attempt <= vote.attempt
                    && decide(**attempt, observed.members) == Some(Outcome::Aborted)
            };
            if let Some(attempt) = fences.iter().find(is_aborted) {
                return Some(Step::Lift(*attempt));
            }

            let is_fenced = fences.contains(&vote.attempt);
            if vote.phase == Phase::Holding && (!is_fenced || *has_other_alarm) {
                return Some(Step::Abort("the alarms of the fenced source have changed"));
            }
            (is_open && is_fenced && observed.is_overdue)
                .then_some(Step::Abort("the source still runs after the maximum pause"))
        }
        SourceState::WithoutQuorum => None,
        SourceState::Stopped => {
            // A network partition looks the same, so a follower never commits without the coordinator's report.
            // Another follower's vote proves that there was one.
            let committed = Vote {
                phase: Phase::Committed,
                ..vote
            };
            let is_reported = observed.is_commit_requested
                || observed.members.contains(&Peer::Follower(committed));
            (vote.phase == Phase::Holding && is_reported).then_some(Step::Commit)
        }
    }
}

/// How a coordinator begins.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Plan {
    /// Begin this attempt, after aborting what is left of earlier ones.
    Begin(Attempt),
    /// Finish this attempt of an earlier coordinator: stop the source if it runs, and commit.
    Finish(Attempt),
}

/// What a coordinator does with the votes that it finds. It finishes an earlier attempt only if it must: followers
/// may abort it at any moment while the source has a quorum, and the source would then be stopped in vain.
pub fn plan(members: &[Peer], source_has_quorum: bool) -> Plan {
    let attempts = members.iter().filter_map(|member| match member {
        Peer::Follower(vote) => Some(vote.attempt),
        Peer::Promoted(attempt) => Some(*attempt),
        Peer::Unreachable => None,
    });
    let newest = attempts.clone().max().unwrap_or_default();
    let is_committed = |attempt: &Attempt| decide(*attempt, members) == Some(Outcome::Committed);
    if let Some(attempt) = attempts.into_iter().find(is_committed) {
        return Plan::Finish(attempt);
    }

    let holders = members.iter().filter(|member| {
        matches!(member, Peer::Follower(vote) if vote.attempt == newest && vote.is_holding())
    });
    if !source_has_quorum && holders.count() >= majority(members.len()) {
        Plan::Finish(newest)
    } else {
        // Followers refuse the last number the second time.
        Plan::Begin(newest.saturating_add(1))
    }
}
