//! What a member measures about itself, with nothing but raft's messages.
//!
//! - One entry at a time is timed until it is committed, and until it is durable here. The first is the majority's speed.
//! - Twice in an election timeout, a ReadIndex request checks the way to the leader and back, and the leader's quorum.
//!   Its index shows how far this member is behind. Heartbeats show none of that.

use std::{collections::VecDeque, time::Duration};

use super::{BEHIND_AFTER, NO_LEADER_AFTER, SLOW_DISK_AFTER, SLOWER_FACTOR};
use crate::{Driver, ReadReady, stalls::HUNG_AFTER};

/// A round trip, or the time between two ticks, is late beyond this many ticks.
const LATE_TICKS: u32 = 2;
/// Of the last eight round trips, this many must be late for a link to count as slow.
const MIN_LATE_ROUND_TRIPS: u32 = 3;
/// What is left of a lag one tick later.
const LAG_FADE: f64 = 0.8;
/// Maximum number of unanswered ReadIndex requests that are remembered.
const MAX_CHECKS: usize = 16;
/// Maximum number of remembered commit indexes. A longer lag is underestimated.
const MAX_COMMIT_MARKS: usize = 1024;
/// Timings of writes are forgotten after this many election timeouts without a write.
const IDLE_ELECTION_TIMEOUTS: u32 = 10;

/// The entry that is being timed.
struct Sample {
    index: u64,
    term: u64,
    began: Duration,
    awaits_commit: bool,
    awaits_write: bool,
}

#[derive(Default)]
pub(super) struct Vitals {
    tick: Duration,
    election_timeout: Duration,
    last_tick_at: Option<Duration>,
    /// The contexts of unanswered ReadIndex requests, and when they were made.
    checks: VecDeque<(u64, Duration)>,
    /// When the last one was made, and in which term.
    last_check: Option<(Duration, u64)>,
    /// When the last one was answered, and its index. A late answer still shows that there is a leader.
    confirmed_at: Option<Duration>,
    confirmed_index: u64,
    first_confirmed_index: Option<u64>,
    /// One bit for each of the last round trips, set if it was late.
    late_round_trips: u8,
    /// Their moving average.
    pub round_trip: Duration,
    /// Indexes that are not applied yet, and since when each is known to be committed.
    commit_marks: VecDeque<(u64, Duration)>,
    /// For how long the oldest unfinished write has been the oldest.
    pub write_pending_for: Duration,
    /// The applied index while entries wait, and since when it has not changed.
    pending_apply: Option<(u64, Duration)>,
    sample: Option<Sample>,
    last_sample_at: Duration,
    last_index: u64,
    last_commit_time: Duration,
    last_write_time: Duration,
    /// Grows with slow writes, and shrinks with others.
    pub time_in_slow_writes: Duration,
    /// Grows while committed entries wait long, and shrinks otherwise.
    pub time_behind: Duration,
    /// The longest lag of late. It fades, and does not fall to zero with each applied batch.
    recent_lag: Duration,
    /// Whether this member has been up to date since its start.
    pub has_caught_up: bool,
}

/// Keeps the time since which a value has been the same.
fn track(tracked: &mut Option<(u64, Duration)>, value: Option<u64>, now: Duration) {
    if tracked.map(|(old, _)| old) != value {
        *tracked = value.map(|value| (value, now));
    }
}

fn age(tracked: Option<(u64, Duration)>, now: Duration) -> Duration {
    tracked.map_or(Duration::ZERO, |(_, since)| now.saturating_sub(since))
}

impl Vitals {
    pub fn new(tick: Duration, election_timeout: Duration) -> Self {
        Self {
            tick,
            election_timeout,
            ..Self::default()
        }
    }

    pub fn unconfirmed_for(&self, now: Duration) -> Duration {
        now.saturating_sub(self.confirmed_at.unwrap_or_default())
    }

    pub fn has_no_leader(&self, now: Duration) -> bool {
        self.unconfirmed_for(now) >= NO_LEADER_AFTER * self.election_timeout
    }

    pub fn has_late_round_trips(&self) -> bool {
        self.late_round_trips.count_ones() >= MIN_LATE_ROUND_TRIPS
    }

    /// Whether the last round trip was in time, and no committed entry waits long.
    pub fn is_up_to_date(&self, now: Duration) -> bool {
        self.late_round_trips & 1 == 0 && self.lag(now) <= LATE_TICKS * self.tick
    }

    pub fn apply_pending_for(&self, now: Duration) -> Duration {
        age(self.pending_apply, now)
    }

    /// For how long the oldest unapplied entry has been committed.
    pub fn lag(&self, now: Duration) -> Duration {
        age(self.commit_marks.front().copied(), now)
    }

    /// How long this member takes for an entry.
    pub fn delay(&self) -> Duration {
        self.last_write_time
            .max(self.write_pending_for)
            .max(self.recent_lag)
    }

    /// How long the majority takes for an entry.
    pub fn commit_time(&self, now: Duration) -> Duration {
        let waiting = self.sample.as_ref().filter(|sample| sample.awaits_commit);
        self.last_commit_time
            .max(age(waiting.map(|sample| (sample.index, sample.began)), now))
    }

    pub fn observe(&mut self, driver: &Driver, now: Duration) {
        let raft = &driver.node.raft;
        let log = &raft.raft_log;
        // Another leader may replace the entry.
        self.sample
            .take_if(|sample| sample.term != raft.term || sample.index > log.last_index());
        if let Some(sample) = &mut self.sample {
            let took = now.saturating_sub(sample.began);
            if log.committed >= sample.index && std::mem::take(&mut sample.awaits_commit) {
                self.last_commit_time = took;
            }
            if log.persisted >= sample.index && std::mem::take(&mut sample.awaits_write) {
                self.last_write_time = took;
            }
            if !sample.awaits_commit && !sample.awaits_write {
                self.finish_sample(now);
            }
        }

        let index = log.last_index();
        let is_new = std::mem::replace(&mut self.last_index, index) < index;
        if self.sample.is_none() && is_new && log.persisted < index {
            self.sample = Some(Sample {
                index,
                term: raft.term,
                began: now,
                // An entry that arrives after its commit says nothing about the majority's speed.
                awaits_commit: log.committed < index,
                awaits_write: true,
            });
        }
    }

    fn finish_sample(&mut self, now: Duration) {
        self.sample = None;
        let (took, timeout) = (self.last_write_time, self.election_timeout);
        let elapsed = now.saturating_sub(std::mem::replace(&mut self.last_sample_at, now));
        self.time_in_slow_writes = if took > self.tick.max(SLOWER_FACTOR * self.last_commit_time) {
            // Neither one long write nor a few rare ones make a slow disk.
            let weight = elapsed.min(took.clamp(timeout / 2, HUNG_AFTER * timeout));
            (self.time_in_slow_writes + weight).min((SLOW_DISK_AFTER + 1) * timeout)
        } else {
            self.time_in_slow_writes.saturating_sub(elapsed)
        };
    }

    pub fn record_read(&mut self, read: ReadReady, now: Duration) -> Option<Duration> {
        // The checks of a partition are answered together when it ends. They count as one late round trip, or a healed
        // link would pass for a slow one.
        if self.confirmed_at.is_some() && self.has_no_leader(now) {
            self.checks.clear();
            self.last_check = None;
            self.late_round_trips = 1;
        }
        // The reads of clients count too: under overload, the monitor's own wait behind them.
        self.confirmed_at = self.confirmed_at.and(Some(now));
        let position = self.checks.iter().position(|(ctx, _)| *ctx == read.ctx)?;
        let (_, asked_at) = self.checks[position];
        self.checks.drain(..=position);
        let is_late = position > 0 || now > asked_at + LATE_TICKS * self.tick;
        self.late_round_trips = (self.late_round_trips << 1) | u8::from(is_late);
        self.round_trip = (self.round_trip * 3 + now.saturating_sub(asked_at)) / 4;
        self.confirmed_at = Some(now);
        self.confirmed_index = read.index;
        Some(asked_at)
    }

    pub fn tick(&mut self, driver: &mut Driver, unique_ctx: u64, now: Duration) {
        // A throttled process has fast round trips while it runs.
        let since_last_tick = now.saturating_sub(self.last_tick_at.replace(now).unwrap_or(now));
        if since_last_tick > LATE_TICKS * self.tick {
            self.late_round_trips = (self.late_round_trips << 1) | 1;
            self.round_trip = self.round_trip.max(since_last_tick);
        }
        self.check_leader(driver, unique_ctx, now);

        let applied = driver.node.raft.raft_log.applied;
        let is_applying = driver.is_applying() && !driver.snapshot_installs.is_pending();
        self.write_pending_for = self.tick * driver.stalls.write.ticks as u32;
        track(&mut self.pending_apply, is_applying.then_some(applied), now);

        let committed = driver.commit().max(self.confirmed_index);
        let is_new = self
            .commit_marks
            .back()
            .is_none_or(|(index, _)| *index < committed);
        if is_new && self.commit_marks.len() < MAX_COMMIT_MARKS {
            self.commit_marks.push_back((committed, now));
        }
        self.commit_marks.retain(|(index, _)| *index > applied);
        let lag = self.lag(now);
        self.recent_lag = lag.max(self.recent_lag.mul_f64(LAG_FADE));
        self.time_behind = if driver.is_write_hung() || self.has_no_leader(now) {
            // The fault explains this lag, which ends with it.
            Duration::ZERO
        } else if lag > LATE_TICKS * self.tick {
            (self.time_behind + self.tick).min((BEHIND_AFTER + 1) * self.election_timeout)
        } else {
            self.time_behind.saturating_sub(self.tick / 2)
        };
        // The first confirmed index stands for the start. A slow member never reaches the newest one.
        if !self.has_caught_up && self.confirmed_at.is_some() {
            self.has_caught_up = applied
                >= *self
                    .first_confirmed_index
                    .get_or_insert(self.confirmed_index);
        }

        if self.sample.is_none()
            && now > self.last_sample_at + IDLE_ELECTION_TIMEOUTS * self.election_timeout
        {
            self.time_in_slow_writes = Duration::ZERO;
            self.last_write_time = Duration::ZERO;
        }
    }

    fn check_leader(&mut self, driver: &mut Driver, ctx: u64, now: Duration) {
        if driver.reads_alone() {
            self.confirmed_at = Some(now);
            return;
        }
        let term = driver.node.raft.term;
        let is_due = self.last_check.is_none_or(|(at, last_term)| {
            last_term != term || now >= at + self.election_timeout / 2
        });
        if is_due && !driver.is_leaderless() && driver.read_index(ctx).is_ok() {
            self.last_check = Some((now, term));
            if self.checks.len() == MAX_CHECKS {
                self.checks.pop_front();
            }
            self.checks.push_back((ctx, now));
        }
    }
}
