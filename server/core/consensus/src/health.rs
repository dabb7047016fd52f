//! The one verdict on this member's health.
//!
//! A member first finds a symptom in its own measurements (`health/vitals.rs`). Only then does it ask its peers for their
//! [`Report`]. It drains its clients if a majority without it is much better off. So no member leaves a cluster in which
//! all are slow. One that cannot serve at all also drains if its peers are silent. A slow member keeps replicating and
//! voting.
//!
//! A leader hands over only if it hangs. A slow one commits through its followers, and each new leader restarts the time
//! of all leases.
//!
//! All limits are multiples of the tick or of the election timeout, which users raise for slow networks and disks.

mod vitals;

use std::{cmp::Reverse, collections::BTreeMap, time::Duration};

use raft::StateRole;

use self::vitals::Vitals;
use crate::{Driver, ReadReady, stalls::HUNG_AFTER};

/// A member counts as slow if it takes this many times as long as others. An entry that waits behind another sync takes
/// twice as long on an equal disk.
const SLOWER_FACTOR: u32 = 4;
/// A symptom must outlast this many ticks, so that a paused process first reads its messages.
const MIN_SYMPTOM_TICKS: u32 = 3;

// The following are numbers of election timeouts.
/// Without a confirmed leader for this long, a member has none.
const NO_LEADER_AFTER: u32 = 2;
/// This much time in slow writes makes a slow disk.
const SLOW_DISK_AFTER: u32 = 3;
/// This much time with committed entries that wait makes a member far behind.
const BEHIND_AFTER: u32 = 2;
/// A member that lags this much would only let requests time out.
const BLOCKED_AFTER: u32 = 5;
/// A drain ends after this long without a majority that is better off. An election among the others is shorter.
const MAJORITY_LOST_AFTER: u32 = 3;
/// Slowness comes and goes, so it must be gone for this long.
const SLOW_PROBATION: u32 = 3;
/// How long a peer's answer stays valid.
const ANSWER_LIFETIME: u32 = 3;
/// The pause between two attempts to transfer leadership. Each blocks writes for up to an election timeout.
const TRANSFER_INTERVAL: u32 = 2;

/// Why a member is unhealthy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reason {
    /// No leader answers it, or no quorum answers it as the leader.
    NoLeader,
    /// A write of its log does not end.
    HungDisk,
    /// It writes its log much slower than the majority.
    SlowDisk,
    /// It has committed entries, and applies none.
    StalledApply,
    /// Its messages are late, because of its network or because its process gets no CPU.
    SlowNetwork,
    /// It applies entries long after the others.
    FarBehind,
    /// Its disk is nearly full.
    LowSpace,
}

impl Reason {
    /// All reasons.
    pub const ALL: [Self; 7] = [
        Self::NoLeader,
        Self::HungDisk,
        Self::SlowDisk,
        Self::StalledApply,
        Self::SlowNetwork,
        Self::FarBehind,
        Self::LowSpace,
    ];

    /// For how long this member alone must have the symptom. A common cause reaches members at slightly different times.
    fn confirmation(self, election_timeout: Duration) -> Duration {
        match self {
            Self::NoLeader | Self::HungDisk => Duration::ZERO,
            Self::SlowDisk => election_timeout,
            Self::StalledApply | Self::SlowNetwork | Self::FarBehind | Self::LowSpace => {
                3 * election_timeout
            }
        }
    }

    /// For how long the symptom must be gone.
    fn probation(self, election_timeout: Duration) -> Duration {
        match self {
            Self::NoLeader | Self::HungDisk | Self::LowSpace => election_timeout / 2,
            Self::StalledApply | Self::FarBehind => election_timeout,
            Self::SlowDisk | Self::SlowNetwork => SLOW_PROBATION * election_timeout,
        }
    }
}

/// The health of this member. The default is a healthy one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Verdict {
    /// Why it is unhealthy.
    pub reason: Option<Reason>,
    /// Whether its clients should move to the other members.
    pub is_draining: bool,
    /// Why it cannot get a write committed and applied now, however the others fare.
    pub blocked_by: Option<Reason>,
    /// Whether its entries wait in vain for their commit, which is the fault of others.
    pub is_commit_hung: bool,
    /// Whether a write or a commit is late, so that only the next ticks can tell whether it hangs.
    pub is_in_doubt: bool,
    /// Whether so many voters lack disk space that the rest is no quorum. `None` if that depends on silent ones.
    pub quorum_lacks_space: Option<bool>,
}

/// What a member reports to a peer that asks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Report {
    /// Whether it has no symptom.
    pub is_well: bool,
    /// Whether it has a leader and applies entries, if only slowly.
    pub can_serve: bool,
    /// Whether its disk is nearly full.
    pub lacks_space: bool,
    /// The number of members that it is connected to. The caller fills it in.
    pub links: usize,
    /// How long it takes to write or apply an entry.
    pub delay: Duration,
    /// How long it takes to hear from the leader's quorum.
    pub round_trip: Duration,
}

/// The outcome of asking a peer. A peer that is silent has none.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Answer {
    /// Its report.
    Report(Report),
    /// It runs, but is etcd.
    NoReport,
    /// Its process is gone.
    Down,
}

impl Answer {
    /// Orders members as successors of the leader, the best one last: healthy, connected to most, and near the quorum.
    pub fn rank_as_leader(self) -> impl Ord {
        match self {
            Self::Report(report) => (
                report.can_serve,
                report.is_well,
                report.links,
                Reverse(report.round_trip),
            ),
            Self::NoReport => (true, true, 0, Reverse(Duration::MAX)),
            Self::Down => (false, false, 0, Reverse(Duration::MAX)),
        }
    }
}

struct Peer {
    answer: Answer,
    answered_at: Duration,
}

/// A period of bad health.
struct Episode {
    reason: Reason,
    last_symptom_at: Duration,
    last_majority_at: Duration,
}

/// Watches a [`Driver`]. All times are on one monotonic clock.
pub struct Monitor {
    tick: Duration,
    election_timeout: Duration,
    may_drain: bool,
    vitals: Vitals,
    /// Since when peers are asked.
    asks_since: Option<Duration>,
    peers: BTreeMap<u64, Peer>,
    /// Since when, and for how many ticks, this member has had a symptom that the majority lacks.
    suspicion: Option<(Duration, u32)>,
    episode: Option<Episode>,
    lacks_space: bool,
    has_space_alarm: bool,
    /// The time and the target of the last attempt to transfer leadership.
    last_transfer: Option<(Duration, u64)>,
    verdict: Verdict,
    report: Report,
}

impl Monitor {
    /// Without `may_drain`, no verdict sends clients away.
    pub fn new(driver: &Driver, tick: Duration, may_drain: bool) -> Self {
        let election_timeout = tick * driver.config.election_ticks as u32;
        Self {
            tick,
            election_timeout,
            may_drain,
            vitals: Vitals::new(tick, election_timeout),
            asks_since: None,
            peers: BTreeMap::new(),
            suspicion: None,
            episode: None,
            lacks_space: false,
            has_space_alarm: false,
            last_transfer: None,
            verdict: Verdict::default(),
            report: Report::default(),
        }
    }

    /// The verdict of the last tick.
    pub fn verdict(&self) -> Verdict {
        self.verdict
    }

    /// The answer for peers.
    pub fn report(&self) -> Report {
        self.report
    }

    /// Whether the caller should ask each other voter once a tick, and call [`Monitor::record_answer`].
    pub fn needs_answers(&self) -> bool {
        self.asks_since.is_some()
    }

    /// Times the log's writes. Call it whenever the driver has been polled.
    pub fn observe(&mut self, driver: &Driver, now: Duration) {
        self.vitals.observe(driver, now);
    }

    /// Takes a read of the driver's output. If the monitor has requested it, returns when.
    pub fn record_read(&mut self, read: ReadReady, now: Duration) -> Option<Duration> {
        self.vitals.record_read(read, now)
    }

    /// Takes the answer of the member `id`.
    pub fn record_answer(&mut self, id: u64, answer: Answer, now: Duration) {
        let answered_at = now;
        self.peers.insert(
            id,
            Peer {
                answer,
                answered_at,
            },
        );
    }

    /// Takes whether this member's disk is nearly full, and whether the cluster has the alarm for that.
    pub fn record_space(&mut self, lacks_space: bool, has_space_alarm: bool) {
        (self.lacks_space, self.has_space_alarm) = (lacks_space, has_space_alarm);
    }

    /// Renews the verdict, after [`Driver::tick`]. It may request a read with `unique_ctx`, or transfer leadership.
    pub fn tick(&mut self, driver: &mut Driver, unique_ctx: u64, now: Duration) {
        self.vitals.tick(driver, unique_ctx, now);
        let symptom = self.find_symptom(driver, now);
        let is_unconfirmed = self.vitals.unconfirmed_for(now) > self.election_timeout;
        let may_hang = driver.node.raft.state == StateRole::Leader && driver.is_progress_in_doubt();
        if symptom.is_some()
            || may_hang
            || is_unconfirmed
            || self.episode.is_some()
            || self.has_space_alarm
        {
            self.asks_since.get_or_insert(now);
        } else {
            self.asks_since = None;
            self.peers.clear();
        }

        // A member that has just started serves no clients yet, and is behind for a good reason.
        if self.vitals.has_caught_up {
            self.update_episode(driver, symptom, now);
        }
        let limit = BLOCKED_AFTER * self.election_timeout;
        let is_stuck = self.vitals.lag(now) >= limit;
        let blocked_by = match symptom {
            Some(Reason::NoLeader | Reason::HungDisk) => symptom,
            Some(Reason::StalledApply) => symptom.filter(|_| is_stuck),
            _ => is_stuck.then_some(Reason::FarBehind),
        };
        // These are wrong however the others fare.
        let plain_fault = (self.vitals.write_pending_for >= limit)
            .then_some(Reason::HungDisk)
            .or(symptom.filter(|symptom| matches!(symptom, Reason::NoLeader | Reason::LowSpace)));
        let episode_reason = self.episode.as_ref().map(|episode| episode.reason);
        self.verdict = Verdict {
            reason: episode_reason.or(plain_fault),
            is_draining: self.may_drain && self.episode.is_some(),
            blocked_by,
            is_commit_hung: driver.is_commit_hung(),
            is_in_doubt: driver.is_progress_in_doubt(),
            quorum_lacks_space: self.judge_space(driver, now),
        };

        let can_serve = self.vitals.has_caught_up
            && !is_unconfirmed
            && blocked_by.is_none()
            && symptom != Some(Reason::StalledApply);
        self.report = Report {
            is_well: can_serve && symptom.is_none() && self.episode.is_none(),
            can_serve,
            lacks_space: self.lacks_space,
            links: 0,
            delay: self.vitals.delay(),
            round_trip: self.vitals.round_trip,
        };
        driver.stalls.is_leader_as_slow = matches!(
            self.answer_of(driver.node.raft.leader_id, now),
            Some(Answer::Report(leader)) if leader.delay.saturating_mul(SLOWER_FACTOR) > self.report.delay
        );
        driver.stalls.etcd_peers = other_voters(driver)
            .filter(|id| self.answer_of(*id, now) == Some(Answer::NoReport))
            .collect();
        driver.failover.campaigns_last =
            self.episode.is_some() || self.vitals.round_trip > self.tick;

        // A follower may need entries from the hung disk. No majority is better off then, until another member leads.
        let must_hand_over = match blocked_by {
            // A successor whose quorum needs this disk would commit nothing either.
            Some(Reason::HungDisk) => {
                let is_up = |id: &u64| self.answer_of(*id, now) != Some(Answer::Down);
                other_voters(driver).filter(is_up).count() >= quorum(driver)
                    && (self.verdict.reason.is_some() || self.has_better_successor(driver, now))
            }
            reason => reason == Some(Reason::StalledApply),
        };
        if must_hand_over && driver.node.raft.state == StateRole::Leader {
            self.transfer_leadership(driver, now);
        }
    }

    fn find_symptom(&self, driver: &Driver, now: Duration) -> Option<Reason> {
        let (vitals, timeout) = (&self.vitals, self.election_timeout);
        if vitals.has_no_leader(now) {
            Some(Reason::NoLeader)
        } else if driver.is_write_hung() {
            Some(Reason::HungDisk)
        } else if vitals.time_in_slow_writes >= SLOW_DISK_AFTER * timeout {
            Some(Reason::SlowDisk)
        } else if vitals.apply_pending_for(now) >= HUNG_AFTER * timeout {
            Some(Reason::StalledApply)
        } else if vitals.has_late_round_trips() {
            Some(Reason::SlowNetwork)
        } else if vitals.time_behind >= BEHIND_AFTER * timeout {
            Some(Reason::FarBehind)
        } else {
            self.lacks_space.then_some(Reason::LowSpace)
        }
    }

    fn update_episode(&mut self, driver: &Driver, symptom: Option<Reason>, now: Duration) {
        let timeout = self.election_timeout;
        let Some(reason) = symptom.or(self.episode.as_ref().map(|episode| episode.reason)) else {
            self.suspicion = None;
            return;
        };
        let is_better_off = |id| self.is_better_off(id, reason, now);
        // Each round trip of a follower contains the leader's. One that reports a shorter one has not noticed yet.
        let slows_all =
            reason == Reason::SlowNetwork && driver.node.raft.state == StateRole::Leader;
        let has_majority = !slows_all
            && other_voters(driver).filter(|id| is_better_off(*id)).count() >= quorum(driver);

        if let Some(episode) = &mut self.episode {
            let is_probation_over =
                now > episode.last_symptom_at + episode.reason.probation(timeout);
            // A further symptom that the others have too is no reason to go on.
            let symptom = symptom.filter(|symptom| has_majority || *symptom == episode.reason);
            // A slow disk also lags, which must not hide the cause or shorten the probation.
            if has_majority && (reason != Reason::FarBehind || is_probation_over) {
                episode.reason = reason;
            }
            if symptom == Some(episode.reason) {
                episode.last_symptom_at = now;
            }
            if has_majority {
                episode.last_majority_at = now;
            }
            let has_recovered =
                symptom.is_none() && is_probation_over && self.vitals.is_up_to_date(now);
            if has_recovered || now > episode.last_majority_at + MAJORITY_LOST_AFTER * timeout {
                self.episode = None;
            }
            return;
        }

        let (since, ticks) = self.suspicion.take().unwrap_or((now, 0));
        if !has_majority {
            return;
        }
        if ticks < MIN_SYMPTOM_TICKS || now < since + reason.confirmation(timeout) {
            self.suspicion = Some((since, ticks + 1));
            return;
        }
        self.episode = Some(Episode {
            reason,
            last_symptom_at: now,
            last_majority_at: now,
        });
    }

    /// Whether clients would fare better at the peer `id`.
    fn is_better_off(&self, id: u64, reason: Reason, now: Duration) -> bool {
        let is_known = (self.episode.as_ref()).is_some_and(|episode| episode.reason == reason);
        // A member that cannot serve at all need not know more, and lost answers are a part of a slow network.
        if self.is_silent(id, now)
            && (matches!(reason, Reason::NoLeader | Reason::HungDisk)
                || (reason == Reason::SlowNetwork && self.episode.is_some()))
        {
            return true;
        }
        let is_faster =
            |theirs: Duration, own| is_known || theirs.saturating_mul(SLOWER_FACTOR) <= own;
        let delay = self.vitals.delay();
        match (self.answer_of(id, now), reason) {
            (Some(Answer::Report(report)), Reason::NoLeader) => report.can_serve,
            (Some(Answer::Report(report)), Reason::HungDisk | Reason::StalledApply) => {
                report.can_serve && is_faster(report.delay, delay)
            }
            (Some(Answer::Report(report)), Reason::SlowDisk | Reason::FarBehind) => {
                report.is_well && is_faster(report.delay, delay)
            }
            (Some(Answer::Report(report)), Reason::SlowNetwork) => {
                report.is_well && is_faster(report.round_trip, self.vitals.round_trip)
            }
            (Some(Answer::Report(report)), Reason::LowSpace) => report.is_well,
            (Some(Answer::NoReport), Reason::LowSpace) => true,
            (Some(Answer::NoReport), Reason::NoLeader | Reason::SlowNetwork) => false,
            (Some(Answer::NoReport), _) => is_faster(self.vitals.commit_time(now), delay),
            (Some(Answer::Down) | None, _) => false,
        }
    }

    /// Whether the others are a quorum that serves, and one of them is much better off than this hung member. A slow
    /// one among them rules out a drain, but a handover must not wait: it restarts the time of all leases.
    fn has_better_successor(&self, driver: &Driver, now: Duration) -> bool {
        // Peers on the same storage report their own hang a little later.
        let confirmed_after = HUNG_AFTER * self.election_timeout + MIN_SYMPTOM_TICKS * self.tick;
        let serves = |id: &u64| match self.answer_of(*id, now) {
            Some(Answer::Report(report)) => report.can_serve,
            answer => answer == Some(Answer::NoReport),
        };
        let serving: Vec<u64> = other_voters(driver).filter(serves).collect();
        self.vitals.write_pending_for >= confirmed_after
            && serving.len() >= quorum(driver)
            && (serving.iter()).any(|id| self.is_better_off(*id, Reason::HungDisk, now))
    }

    fn judge_space(&self, driver: &Driver, now: Duration) -> Option<bool> {
        // A joining member knows no voters yet.
        self.asks_since.filter(|_| self.vitals.has_caught_up)?;
        let mut with_space = usize::from(driver.node.raft.promotable() && !self.lacks_space);
        let mut unknown = 0;
        for id in other_voters(driver) {
            match self.answer_of(id, now) {
                Some(Answer::Report(report)) => with_space += usize::from(!report.lacks_space),
                Some(Answer::NoReport) => with_space += 1,
                Some(Answer::Down) | None => unknown += 1,
            }
        }
        let lacks_space = with_space < quorum(driver);
        (lacks_space == (with_space + unknown < quorum(driver))).then_some(lacks_space)
    }

    fn answer_of(&self, id: u64, now: Duration) -> Option<Answer> {
        let peer = self.peers.get(&id)?;
        (now <= peer.answered_at + ANSWER_LIFETIME * self.election_timeout).then_some(peer.answer)
    }

    fn is_silent(&self, id: u64, now: Duration) -> bool {
        let since = self
            .peers
            .get(&id)
            .map(|peer| peer.answered_at)
            .or(self.asks_since);
        since.is_some_and(|since| now >= since + self.election_timeout)
    }

    fn transfer_leadership(&mut self, driver: &mut Driver, now: Duration) {
        if self
            .last_transfer
            .is_some_and(|(at, _)| now < at + TRANSFER_INTERVAL * self.election_timeout)
        {
            return;
        }
        // A target that has just failed to take over comes last.
        let failed_target = self
            .last_transfer
            .filter(|(at, _)| now < *at + 2 * TRANSFER_INTERVAL * self.election_timeout)
            .map(|(_, id)| id);
        let status = driver.status();
        let candidates = status.peers.iter().filter_map(|peer| {
            let answer = self.answer_of(peer.id, now)?;
            let is_fit = match answer {
                Answer::Report(report) => report.can_serve,
                Answer::NoReport => peer.matched >= status.commit,
                Answer::Down => false,
            };
            let rank = (Some(peer.id) != failed_target, answer.rank_as_leader());
            (is_fit && !peer.is_learner && peer.recent_active).then_some((rank, peer.id))
        });
        if let Some((_, best)) = candidates.max() {
            self.last_transfer = Some((now, best));
            driver.transfer_leader(best);
        }
    }
}

fn other_voters(driver: &Driver) -> impl Iterator<Item = u64> {
    let raft = &driver.node.raft;
    let ids = raft.prs().iter().map(|(id, _)| *id);
    ids.filter(|id| *id != raft.id && raft.prs().conf().voters().contains(*id))
}

fn quorum(driver: &Driver) -> usize {
    driver.node.raft.prs().conf().voters().ids().iter().count() / 2 + 1
}
