//! Visits every state that a source, its followers and their coordinators can reach. Any party may pause forever at
//! any step, which is a crash. Each follower may miss one of the others, or the source.

use std::collections::HashSet;

use crate::{
    Attempt, Contents, Handover, Observation, Outcome, Peer, Phase, Plan, SourceState, Step, Vote,
    decide, next_step, plan,
};

/// Enough for a fence or a vote of one attempt to meet the next attempt.
const MAX_ATTEMPT: Attempt = 2;
/// Enough for a write before a fence, and for one after it is lifted.
const MAX_REVISION: i64 = 1;

/// The next step of the coordinator.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Coordinator {
    Gone,
    /// Prepares the follower with this number.
    Prepare(Attempt, usize),
    Fence(Attempt),
    /// Sends the final revision to the follower with this number.
    Hold(Attempt, i64, usize),
    Stop(Attempt),
    Commit(Attempt),
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct World {
    is_source_running: bool,
    revision: i64,
    fences: Vec<Attempt>,
    members: Vec<Peer>,
    coordinator: Coordinator,
    /// The revision with which a member was promoted.
    served_revision: Option<i64>,
}

/// A follower's rule, so that a test can break it.
type Rule = fn(Vote, &Observation<'_>) -> Option<Step>;

impl World {
    fn new(followers: usize) -> Self {
        Self {
            is_source_running: true,
            revision: 0,
            fences: Vec::new(),
            members: vec![Peer::Follower(Vote::default()); followers],
            coordinator: Coordinator::Gone,
            served_revision: None,
        }
    }

    fn with(&self, change: impl FnOnce(&mut Self)) -> Self {
        let mut next = self.clone();
        change(&mut next);
        next
    }

    /// Changes a follower's vote. Returns whether it accepted the change.
    fn request<E>(&mut self, follower: usize, change: impl Fn(Vote) -> Result<Vote, E>) -> bool {
        let Peer::Follower(vote) = &mut self.members[follower] else {
            return false;
        };
        change(*vote).map(|changed| *vote = changed).is_ok()
    }

    fn source(&self) -> SourceState {
        if !self.is_source_running {
            return SourceState::Stopped;
        }
        SourceState::Running {
            fences: self.fences.clone(),
            has_other_alarm: false,
        }
    }

    /// Lets a follower do the step that follows from what it sees.
    fn step_follower(
        &mut self,
        rule: Rule,
        follower: usize,
        source: &SourceState,
        members: &[Peer],
    ) {
        let Peer::Follower(vote) = self.members[follower] else {
            return;
        };
        let observed = Observation {
            source,
            members,
            // The follower's watch may be behind, so safety must not depend on it.
            revision: 0,
            is_overdue: true,
            is_commit_requested: self.coordinator == Coordinator::Commit(vote.attempt),
        };
        match rule(vote, &observed) {
            Some(Step::Abort(_)) => {
                let phase = Phase::Aborted;
                self.members[follower] = Peer::Follower(Vote { phase, ..vote });
            }
            Some(Step::Commit) => assert!(self.request(follower, |vote| vote.commit(vote.attempt))),
            Some(Step::Lift(attempt)) => self.fences.retain(|fence| *fence != attempt),
            Some(Step::Promote(handover)) => {
                self.members[follower] = Peer::Promoted(vote.attempt);
                self.served_revision = Some(handover.contents.revision);
            }
            None => {}
        }
    }

    fn step_coordinator(&mut self) {
        let all = self.members.len();
        self.coordinator = match self.coordinator {
            Coordinator::Gone => match plan(&self.members, self.is_source_running) {
                Plan::Begin(attempt) if attempt <= MAX_ATTEMPT => Coordinator::Prepare(attempt, 0),
                Plan::Begin(_) => Coordinator::Gone,
                Plan::Finish(attempt) => Coordinator::Stop(attempt),
            },
            Coordinator::Prepare(attempt, follower) if follower == all => {
                Coordinator::Fence(attempt)
            }
            Coordinator::Prepare(attempt, follower) => {
                if !self.request(follower, |vote| vote.prepare(attempt)) {
                    return;
                }
                Coordinator::Prepare(attempt, follower + 1)
            }
            Coordinator::Fence(attempt) if self.is_source_running => {
                self.fences.push(attempt);
                Coordinator::Hold(attempt, self.revision, 0)
            }
            Coordinator::Hold(attempt, _, follower) if follower == all => {
                Coordinator::Stop(attempt)
            }
            Coordinator::Hold(attempt, revision, follower) => {
                let mut handover = Handover::default();
                handover.contents = Contents {
                    revision,
                    ..handover.contents
                };
                if !self.request(follower, |vote| vote.hold(attempt, handover)) {
                    return;
                }
                Coordinator::Hold(attempt, revision, follower + 1)
            }
            Coordinator::Stop(attempt) => {
                self.is_source_running = false;
                Coordinator::Commit(attempt)
            }
            waiting @ (Coordinator::Fence(_) | Coordinator::Commit(_)) => waiting,
        };
    }

    fn successors(&self, rule: Rule) -> Vec<Self> {
        let mut next = vec![
            self.with(Self::step_coordinator),
            self.with(|world| world.coordinator = Coordinator::Gone),
            self.with(|world| world.is_source_running ^= true),
        ];
        if self.is_source_running && self.fences.is_empty() && self.revision < MAX_REVISION {
            next.push(self.with(|world| world.revision += 1));
        }

        // A coordinator lifts its own fence before its first hold, and any fence that a majority has aborted.
        for &attempt in &self.fences {
            let is_own = matches!(self.coordinator, Coordinator::Hold(own, _, 0) if own == attempt);
            if is_own || decide(attempt, &self.members) == Some(Outcome::Aborted) {
                next.push(self.with(|world| {
                    world.fences.retain(|fence| *fence != attempt);
                    if is_own {
                        world.coordinator = Coordinator::Gone;
                    }
                }));
            }
        }

        for follower in 0..self.members.len() {
            next.push(
                self.with(|world| _ = world.request(follower, |vote| vote.abort(vote.attempt))),
            );
            for missed in 0..self.members.len() {
                let mut members = self.members.clone();
                if missed != follower {
                    members[missed] = Peer::Unreachable;
                }
                for source in [self.source(), SourceState::Stopped] {
                    next.push(
                        self.with(|world| world.step_follower(rule, follower, &source, &members)),
                    );
                }
            }
        }
        next
    }

    /// Whether the followers alone leave a running source without a fence, or replace it.
    fn resolves_without_coordinator(&self, rule: Rule) -> bool {
        let mut world = self.with(|world| {
            world.coordinator = Coordinator::Gone;
            world.is_source_running = true;
        });
        // Each round lets every follower vote, or act on the votes.
        for _ in 0..4 {
            for follower in 0..world.members.len() {
                let members = world.members.clone();
                world.step_follower(rule, follower, &world.source(), &members);
            }
        }
        world.fences.is_empty() || world.served_revision.is_some()
    }
}

/// Returns the number of states in which a member serves, or the first state that breaks a promise.
fn explore(followers: usize, rule: Rule) -> Result<usize, (&'static str, World)> {
    let mut pending = vec![World::new(followers)];
    let mut seen: HashSet<World> = pending.iter().cloned().collect();
    while let Some(world) = pending.pop() {
        if let Some(revision) = world.served_revision
            && (revision != world.revision || world.fences.is_empty())
        {
            return Err(("a write may be lost", world));
        }
        if !world.resolves_without_coordinator(rule) {
            return Err(("the fence stays", world));
        }
        let successors = world.successors(rule).into_iter();
        pending.extend(successors.filter(|next| seen.insert(next.clone())));
    }
    let serving = seen.iter().filter(|world| world.served_revision.is_some());
    Ok(serving.count())
}

#[test]
fn no_write_is_lost_and_no_fence_stays() {
    for followers in 1..=3 {
        assert!(explore(followers, next_step).unwrap() > 0);
    }
}

#[test]
fn model_finds_a_follower_that_lifts_alone() {
    let lifts_alone: Rule = |vote, observed| match vote.phase {
        Phase::Aborted => Some(Step::Lift(vote.attempt)),
        _ => next_step(vote, observed),
    };
    let (promise, _) = explore(3, lifts_alone).unwrap_err();
    assert_eq!(promise, "a write may be lost");
}

#[test]
fn model_finds_a_follower_without_timeout() {
    let never_overdue: Rule = |vote, observed| {
        let patient = Observation {
            is_overdue: false,
            ..observed.clone()
        };
        next_step(vote, &patient)
    };
    let (promise, _) = explore(1, never_overdue).unwrap_err();
    assert_eq!(promise, "the fence stays");
}

#[test]
fn holding_follower_aborts_when_the_fence_leaks() {
    let prepared = Vote::default().prepare(1).unwrap();
    let vote = prepared.hold(1, Handover::default()).unwrap();
    let running = |fences: &[Attempt], has_other_alarm| SourceState::Running {
        fences: fences.to_vec(),
        has_other_alarm,
    };
    for (source, revision, aborts) in [
        (running(&[1], false), 0, false),
        (running(&[], false), 0, true),
        (running(&[1], true), 0, true),
        (SourceState::Stopped, 1, true),
    ] {
        let observed = Observation {
            source: &source,
            members: &[Peer::Follower(vote)],
            revision,
            is_overdue: false,
            is_commit_requested: true,
        };
        let step = next_step(vote, &observed);
        assert_eq!(matches!(step, Some(Step::Abort(_))), aborts, "{source:?}");
    }
}

#[test]
fn follower_with_a_new_disk_cannot_abort() {
    assert!(Vote::default().abort(1).is_err());
}
