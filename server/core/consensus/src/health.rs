//! The one verdict on this member's health.
//!
//! A member first finds a symptom in its own measurements (`health/vitals.rs`). Only then does it ask its peers for their
//! [`Report`]. It is unhealthy if a majority without it is well, and much faster. So no member leaves a cluster in which
//! all are slow, and those that leave are always a minority. An unhealthy member keeps replicating and voting.
//!
//! All limits are multiples of the tick or of the election timeout, which users raise for slow networks and disks.

mod vitals;

use std::{collections::BTreeMap, time::Duration};

use raft::StateRole;

use self::vitals::Vitals;
use crate::{Driver, ReadReady};

/// A member counts as slow if it takes this many times as long as others. An entry that waits behind another sync takes
/// twice as long on an equal disk.
const SLOWER_FACTOR: u32 = 4;
/// A symptom must outlast this many ticks, so that a paused process first reads its messages.
const MIN_SYMPTOM_TICKS: u32 = 3;
/// Of the last round trips, this many must be late for a link to count as slow.
const MIN_LATE_ROUND_TRIPS: u32 = 3;
/// A peer's answer is late if it follows the previous one after more than this many ticks.
const LATE_ANSWER_TICKS: u32 = 3;
/// Each relapse doubles the time that a member must be well to recover, up to this many times.
const MAX_RELAPSES: u32 = 5;

// The following are numbers of election timeouts.
/// Without a confirmed leader for this long, a member has none.
const NO_LEADER_AFTER: u32 = 2;
/// Without progress for this long, a disk or the apply thread hangs.
const HUNG_AFTER: u32 = 2;
/// This much time in slow writes makes a slow disk.
const SLOW_DISK_AFTER: u32 = 3;
/// This much time with committed entries that wait makes a member far behind.
const BEHIND_AFTER: u32 = 2;
/// A member that lags this much would only let requests time out.
const BLOCKED_AFTER: u32 = 5;
/// A drain ends after this long without a majority that is well. An election among the others is shorter.
const MAJORITY_LOST_AFTER: u32 = 3;
/// A member that has found a leader again needs this long to measure that its round trips are late.
const SLOW_NETWORK_AFTER: u32 = 4;
/// How long a peer's answer stays valid.
const ANSWER_LIFETIME: u32 = 3;
/// The pause between two attempts to transfer leadership. Each blocks writes for up to an election timeout.
const TRANSFER_INTERVAL: u32 = 2;
/// Relapses are forgotten after this long in good health.
const RELAPSE_MEMORY: u32 = 300;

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
}

impl Reason {
    /// All reasons.
    pub const ALL: [Self; 6] = [
        Self::NoLeader,
        Self::HungDisk,
        Self::SlowDisk,
        Self::StalledApply,
        Self::SlowNetwork,
        Self::FarBehind,
    ];

    /// Whether the member has trouble reaching the others.
    pub fn is_network(self) -> bool {
        matches!(self, Self::NoLeader | Self::SlowNetwork)
    }

    /// For how many election timeouts this member alone must have the symptom. A common cause reaches members at
    /// slightly different times.
    fn confirmation(self) -> u32 {
        match self {
            Self::NoLeader | Self::HungDisk => 0,
            Self::SlowDisk => 1,
            Self::StalledApply | Self::SlowNetwork | Self::FarBehind => 3,
        }
    }

    /// For how many election timeouts the symptom must be gone. Slowness comes and goes.
    fn probation(self) -> u32 {
        match self {
            Self::NoLeader | Self::FarBehind => 1,
            Self::HungDisk | Self::SlowDisk | Self::StalledApply | Self::SlowNetwork => 10,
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
    /// Whether it also cannot serve those that stay.
    pub is_blocked: bool,
}

/// What a member reports to a peer that asks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Report {
    /// Whether it has no symptom, and could take the peer's clients.
    pub is_well: bool,
    /// Whether it reaches a quorum in time, and lacks at most a leader that does so too.
    pub is_connected: bool,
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
    /// It runs, but is etcd or an earlier Cairn.
    NoReport,
    /// Its process is gone.
    Down,
}

struct Peer {
    answer: Answer,
    answered_at: Duration,
    /// One bit for each of the last answers, set if it was late.
    late_answers: u16,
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
    recovered_at: Option<Duration>,
    relapses: u32,
    /// The time and the target of the last attempt to transfer leadership.
    last_transfer: Option<(Duration, u64)>,
    verdict: Verdict,
    report: Report,
}

impl Monitor {
    /// Without `may_drain`, the verdict has only a reason, and only a leader that hangs transfers leadership.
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
            recovered_at: None,
            relapses: 0,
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
        let previous = self.peers.get(&id);
        let since = previous
            .map(|peer| peer.answered_at)
            .or(self.asks_since)
            .unwrap_or(now);
        // A long wait counts as several late answers, or the slowest links would take longest to notice.
        let waits = now
            .saturating_sub(since)
            .div_duration_f64(LATE_ANSWER_TICKS * self.tick);
        let late = MIN_LATE_ROUND_TRIPS.min(waits as u32);
        let late_answers =
            (previous.map_or(0, |peer| peer.late_answers) << late.max(1)) | ((1 << late) - 1);
        self.peers.insert(
            id,
            Peer {
                answer,
                answered_at: now,
                late_answers,
            },
        );
    }

    /// Renews the verdict, after [`Driver::tick`]. It may request a read with `unique_ctx`, or transfer leadership.
    pub fn tick(&mut self, driver: &mut Driver, unique_ctx: u64, now: Duration) {
        self.vitals.tick(driver, unique_ctx, now);
        let symptom = self.find_symptom(driver, now);
        let is_unconfirmed = self.vitals.unconfirmed_for(now) > self.election_timeout;
        if symptom.is_some()
            || is_unconfirmed
            || self.vitals.has_late_round_trips()
            || self.episode.is_some()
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
        let is_stuck = self.vitals.delay(now) >= BLOCKED_AFTER * self.election_timeout;
        let hangs = matches!(symptom, Some(Reason::HungDisk | Reason::StalledApply));
        let has_no_leader = symptom == Some(Reason::NoLeader);
        let is_draining = self.may_drain && self.episode.is_some();
        // These two are wrong however the others fare.
        let is_disk_hung =
            self.vitals.write_pending_for(now) >= BLOCKED_AFTER * self.election_timeout;
        let plain_fault = is_disk_hung
            .then_some(Reason::HungDisk)
            .or(symptom.filter(|_| has_no_leader));
        self.verdict = Verdict {
            reason: self
                .episode
                .as_ref()
                .map(|episode| episode.reason)
                .or(plain_fault),
            is_draining,
            is_blocked: is_draining
                && (has_no_leader || self.vitals.lag(now) >= BLOCKED_AFTER * self.election_timeout),
        };
        self.report = Report {
            is_well: self.vitals.has_caught_up
                && symptom.is_none()
                && !is_unconfirmed
                && self.episode.is_none(),
            is_connected: self.episode.is_none()
                && symptom.is_none_or(|reason| reason == Reason::NoLeader)
                && self.reaches_quorum(driver, now),
            delay: self.vitals.delay(now),
            round_trip: self.vitals.round_trip,
        };
        driver.failover.is_unhealthy = self.episode.is_some();

        // A follower may need entries from the hung disk. No majority is well then, until another member leads.
        let must_hand_over =
            (is_draining && symptom.is_some()) || (hangs && (is_stuck || self.episode.is_some()));
        if must_hand_over && driver.node.raft.state == StateRole::Leader {
            self.transfer_leadership(driver, now);
        }
    }

    fn find_symptom(&self, driver: &Driver, now: Duration) -> Option<Reason> {
        let (vitals, timeout) = (&self.vitals, self.election_timeout);
        if vitals.unconfirmed_for(now) >= NO_LEADER_AFTER * timeout {
            Some(Reason::NoLeader)
        } else if vitals.write_pending_for(now) >= HUNG_AFTER * timeout {
            Some(Reason::HungDisk)
        } else if vitals.time_in_slow_writes >= SLOW_DISK_AFTER * timeout {
            Some(Reason::SlowDisk)
        } else if vitals.apply_pending_for(now) >= HUNG_AFTER * timeout {
            Some(Reason::StalledApply)
        } else if vitals.has_late_round_trips() && !self.reaches_quorum(driver, now) {
            Some(Reason::SlowNetwork)
        } else {
            (vitals.time_behind >= BEHIND_AFTER * timeout).then_some(Reason::FarBehind)
        }
    }

    /// A late leader makes the round trips of all members late, but its followers still reach each other in time.
    fn reaches_quorum(&self, driver: &Driver, now: Duration) -> bool {
        let is_prompt = |peer: &Peer| {
            peer.answer != Answer::Down && peer.late_answers.count_ones() < MIN_LATE_ROUND_TRIPS
        };
        self.count_voters(driver, |peer| {
            !self.is_silent(peer, now) && peer.is_none_or(is_prompt)
        }) + 1
            >= quorum(driver)
    }

    fn update_episode(&mut self, driver: &Driver, symptom: Option<Reason>, now: Duration) {
        let timeout = self.election_timeout;
        let Some(reason) = symptom.or(self.episode.as_ref().map(|episode| episode.reason)) else {
            self.suspicion = None;
            return;
        };
        // If this member leads, the others cannot be well until it has handed over.
        let may_be_the_cause =
            driver.node.raft.state == StateRole::Leader || self.episode.is_some();
        let is_cut_off =
            may_be_the_cause && reason.is_network() && !self.reaches_quorum(driver, now);
        let is_better_off = |peer: Option<&Peer>| {
            let is_connected = peer.is_some_and(
                |peer| matches!(peer.answer, Answer::Report(report) if report.is_connected),
            );
            // A leader that is starved of CPU may not even get to read the answers.
            let is_unheard = peer.is_none() && self.is_silent(peer, now);
            (is_cut_off && (is_connected || is_unheard))
                || self.is_better_off(peer, reason, symptom.is_some(), now)
        };
        let has_majority = self.count_voters(driver, is_better_off) >= quorum(driver);

        if let Some(episode) = &mut self.episode {
            let shortest = if is_cut_off { SLOW_NETWORK_AFTER } else { 0 };
            let probation = timeout * (episode.reason.probation() << self.relapses).max(shortest);
            // A slow disk also lags, which must not hide the cause or shorten the probation.
            if reason != Reason::FarBehind || now > episode.last_symptom_at + probation {
                episode.reason = reason;
            }
            if symptom == Some(episode.reason) {
                episode.last_symptom_at = now;
            }
            if has_majority {
                episode.last_majority_at = now;
            }
            if now > episode.last_symptom_at + probation
                || now > episode.last_majority_at + MAJORITY_LOST_AFTER * timeout
            {
                self.episode = None;
                self.recovered_at = Some(now);
            }
            return;
        }

        let (since, ticks) = self.suspicion.take().unwrap_or((now, 0));
        if !has_majority {
            return;
        }
        if ticks < MIN_SYMPTOM_TICKS || now < since + reason.confirmation() * timeout {
            self.suspicion = Some((since, ticks + 1));
            return;
        }
        let is_relapse = self
            .recovered_at
            .is_some_and(|at| now < at + RELAPSE_MEMORY * timeout);
        self.relapses = if is_relapse {
            MAX_RELAPSES.min(self.relapses + 1)
        } else {
            0
        };
        self.episode = Some(Episode {
            reason,
            last_symptom_at: now,
            last_majority_at: now,
        });
    }

    /// Whether clients would fare better at this peer.
    fn is_better_off(
        &self,
        peer: Option<&Peer>,
        reason: Reason,
        has_symptom: bool,
        now: Duration,
    ) -> bool {
        // A member that is cut off cannot know more. If the others are gone, their clients come back.
        if reason == Reason::NoLeader && has_symptom && self.is_silent(peer, now) {
            return true;
        }
        let is_faster = |delay: Duration| {
            self.episode.is_some() || delay.saturating_mul(SLOWER_FACTOR) <= self.vitals.delay(now)
        };
        let recent =
            peer.filter(|peer| now <= peer.answered_at + ANSWER_LIFETIME * self.election_timeout);
        match recent.map(|peer| peer.answer) {
            Some(Answer::Report(report))
                if reason == Reason::SlowNetwork && self.episode.is_none() =>
            {
                report.is_well
                    && report.round_trip.saturating_mul(SLOWER_FACTOR) <= self.vitals.round_trip
            }
            // If the peer's answers are late too, the leader is slow, and this member's answer may be on its way.
            Some(Answer::Report(report))
                if reason == Reason::NoLeader && self.episode.is_none() =>
            {
                report.is_well
                    && (report.round_trip <= vitals::LATE_TICKS * self.tick
                        || self.vitals.unconfirmed_for(now)
                            >= BLOCKED_AFTER * self.election_timeout)
            }
            Some(Answer::Report(report)) => {
                report.is_well && (reason.is_network() || is_faster(report.delay))
            }
            Some(Answer::NoReport) => {
                !reason.is_network() && is_faster(self.vitals.commit_time(now))
            }
            Some(Answer::Down) => false,
            // Lost answers are a part of this symptom.
            None => reason == Reason::SlowNetwork && self.episode.is_some(),
        }
    }

    fn is_silent(&self, peer: Option<&Peer>, now: Duration) -> bool {
        let since = peer.map(|peer| peer.answered_at).or(self.asks_since);
        since.is_some_and(|since| now >= since + self.election_timeout)
    }

    fn count_voters(&self, driver: &Driver, counts: impl Fn(Option<&Peer>) -> bool) -> usize {
        let raft = &driver.node.raft;
        let voters = raft.prs().conf().voters().ids();
        voters
            .iter()
            .filter(|id| *id != raft.id && counts(self.peers.get(id)))
            .count()
    }

    fn transfer_leadership(&mut self, driver: &mut Driver, now: Duration) {
        if self
            .last_transfer
            .is_some_and(|(at, _)| now < at + TRANSFER_INTERVAL * self.election_timeout)
        {
            return;
        }
        let status = driver.status();
        // A transfer must finish within an election timeout, which a bad network may never allow.
        let has_failed = self
            .last_transfer
            .is_some_and(|(at, _)| now < at + 2 * TRANSFER_INTERVAL * self.election_timeout);
        if has_failed && self.verdict.reason.is_some_and(Reason::is_network) {
            return driver
                .node
                .raft
                .become_follower(status.term, raft::INVALID_ID);
        }
        let candidates = status.peers.iter().filter(|peer| {
            let is_fit = match self.peers.get(&peer.id).map(|peer| peer.answer) {
                Some(Answer::Report(report)) => report.is_well || report.is_connected,
                _ => peer.matched >= status.commit,
            };
            is_fit && peer.id != status.id && !peer.is_learner && peer.recent_active
        });
        let last_target = self.last_transfer.map(|(_, id)| id);
        if let Some(best) =
            candidates.max_by_key(|peer| (Some(peer.id) != last_target, peer.matched))
        {
            self.last_transfer = Some((now, best.id));
            driver.transfer_leader(best.id);
        }
    }
}

fn quorum(driver: &Driver) -> usize {
    driver.node.raft.prs().conf().voters().ids().iter().count() / 2 + 1
}
