//! Auto-compaction, by `--auto-compaction-mode` and `--auto-compaction-retention`. As in etcd, every member samples
//! revisions and the leader compacts. [`Schedule`] decides when. It is pure: the caller passes the time.

use std::{collections::VecDeque, sync::Arc, time::Duration};

use api::{Caller, Keys};
use config::AutoCompaction;
use proto::etcdserverpb::CompactionRequest;
use state::Error;
use tracing::{info, warn};

use super::{backend::NodeBackend, shared::Shared};

/// With a longer retention period, compaction still runs once an hour.
const MAX_INTERVAL: Duration = Duration::from_secs(3600);
/// Revision samples in each interval. A failed compaction is retried equally often.
const SAMPLES_PER_INTERVAL: u32 = 10;
/// Minimum time between two samples, however short the period is.
const MIN_PAUSE: Duration = Duration::from_millis(10);
/// Check interval in revision mode.
const REVISION_PAUSE: Duration = Duration::from_secs(300);

/// Decides when to compact, and at which revision.
#[derive(Debug)]
pub(crate) enum Schedule {
    Periodic(Periodic),
    /// Keeps the last `kept` revisions.
    Revisions {
        kept: i64,
        last: i64,
    },
}

/// Keeps the history of the last period.
#[derive(Debug)]
pub(crate) struct Periodic {
    period: Duration,
    /// The revisions sampled in the last period, oldest first.
    samples: VecDeque<i64>,
    /// The revision of the last compaction.
    last: i64,
    /// The time of the last compaction, or of the start.
    since: Duration,
    /// Delay after `since`: a whole period at first, then one interval.
    wait: Duration,
}

impl Periodic {
    fn interval(&self) -> Duration {
        self.period.min(MAX_INTERVAL)
    }

    fn pause(&self) -> Duration {
        (self.interval() / SAMPLES_PER_INTERVAL).max(MIN_PAUSE)
    }

    /// The number of samples in a period, including both ends.
    fn samples_per_period(&self) -> usize {
        let samples = self.period.as_nanos() / self.pause().as_nanos();
        usize::try_from(samples).map_or(usize::MAX, |samples| samples.saturating_add(1))
    }

    fn add_sample(&mut self, revision: i64) {
        self.samples.push_back(revision);
        if self.samples.len() > self.samples_per_period() {
            self.samples.pop_front();
        }
    }

    fn due_revision(&mut self, now: Duration) -> Option<i64> {
        let oldest = *self.samples.front()?;
        if now.saturating_sub(self.since) < self.wait || oldest == self.last {
            return None;
        }
        self.wait = self.interval();
        Some(oldest)
    }
}

impl Schedule {
    /// A schedule that starts at `now`.
    pub fn new(policy: AutoCompaction, now: Duration) -> Self {
        match policy {
            AutoCompaction::Periodic(period) => Self::Periodic(Periodic {
                period,
                samples: VecDeque::new(),
                last: 0,
                since: now,
                wait: period,
            }),
            AutoCompaction::Revisions(kept) => Self::Revisions { kept, last: 0 },
        }
    }

    /// Time until the next check.
    pub fn pause(&self) -> Duration {
        match self {
            Self::Periodic(periodic) => periodic.pause(),
            Self::Revisions { .. } => REVISION_PAUSE,
        }
    }

    /// Samples the current revision. Call it before each pause.
    pub fn add_sample(&mut self, revision: i64) {
        if let Self::Periodic(periodic) = self {
            periodic.add_sample(revision);
        }
    }

    /// The revision to compact at, if a compaction is due. The leader calls it after each pause.
    pub fn due_revision(&mut self, now: Duration, revision: i64) -> Option<i64> {
        match self {
            Self::Periodic(periodic) => periodic.due_revision(now),
            Self::Revisions { kept, last } => {
                let target = revision.saturating_sub(*kept);
                (target > 0 && target != *last).then_some(target)
            }
        }
    }

    /// Records a successful compaction. Without this call, it is due again after the next pause.
    pub fn record_compaction(&mut self, target: i64, now: Duration) {
        match self {
            Self::Periodic(periodic) => {
                periodic.last = target;
                periodic.since = now;
            }
            Self::Revisions { last, .. } => *last = target,
        }
    }

    fn mode(&self) -> &'static str {
        match self {
            Self::Periodic(_) => "periodic",
            Self::Revisions { .. } => "revision",
        }
    }
}

/// Compacts for as long as the node runs.
pub(crate) async fn run(shared: Arc<Shared>, policy: AutoCompaction) {
    let mut schedule = Schedule::new(policy, shared.now());
    let revision = || shared.published.load().view.revision();
    let mode = schedule.mode();
    loop {
        schedule.add_sample(revision());
        tokio::time::sleep(schedule.pause()).await;
        if !shared.is_leader() {
            continue;
        }
        let Some(target) = schedule.due_revision(shared.now(), revision()) else {
            continue;
        };
        info!(revision = target, "starting auto {mode} compaction");
        let backend = NodeBackend::new(Arc::clone(&shared));
        let request = CompactionRequest {
            revision: target,
            physical: false,
        };
        match backend.compact(&Caller::server(), request).await {
            // A client may have compacted further already.
            Ok(_) | Err(Error::Compacted) => {
                info!(revision = target, "completed auto {mode} compaction");
                schedule.record_compaction(target, shared.now());
            }
            Err(error) => warn!(revision = target, %error, "failed auto {mode} compaction"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);
    const MINUTE: Duration = Duration::from_secs(60);
    const HOUR: Duration = Duration::from_secs(3600);

    /// Simulates `time` with one new revision each second, starting at 1. Returns the second and the revision of each
    /// compaction. `can_compact` says whether compaction is possible at a given time.
    fn simulate_compactions(
        policy: AutoCompaction,
        time: Duration,
        can_compact: impl Fn(Duration) -> bool,
    ) -> Vec<(u64, i64)> {
        let revision = |now: Duration| 1 + now.as_secs() as i64;
        let mut now = Duration::ZERO;
        let mut schedule = Schedule::new(policy, now);
        let mut done = Vec::new();
        while now < time {
            schedule.add_sample(revision(now));
            now += schedule.pause();
            if !can_compact(now) {
                continue;
            }
            if let Some(target) = schedule.due_revision(now, revision(now)) {
                done.push((now.as_secs(), target));
                schedule.record_compaction(target, now);
            }
        }
        done
    }

    #[test]
    fn short_retention_compacts_once_per_period() {
        let compacted = simulate_compactions(AutoCompaction::Periodic(10 * MINUTE), HOUR, |_| true);
        // Samples are a minute apart. The oldest of 11 is a period and a pause old.
        assert_eq!(compacted[..3], [(600, 1), (1200, 541), (1800, 1141)]);
        let compacted =
            simulate_compactions(AutoCompaction::Periodic(5 * SECOND), 20 * SECOND, |_| true);
        assert_eq!(compacted[..3], [(5, 1), (10, 5), (15, 10)]);
    }

    #[test]
    fn long_retention_compacts_hourly() {
        let compacted =
            simulate_compactions(AutoCompaction::Periodic(24 * HOUR), 27 * HOUR, |_| true);
        let hour = 3600;
        // The second of each compaction, and its revision.
        assert_eq!(
            compacted,
            [
                (24 * hour, 1),
                (25 * hour, 3241),
                (26 * hour, 6841),
                (27 * hour, 10441),
            ]
        );
    }

    #[test]
    fn missed_compaction_runs_at_next_check() {
        let can_compact = |now: Duration| now >= 25 * MINUTE;
        let compacted =
            simulate_compactions(AutoCompaction::Periodic(10 * MINUTE), HOUR, can_compact);
        assert_eq!(compacted[..2], [(1500, 841), (2100, 1441)]);
    }

    #[test]
    fn without_new_revisions_nothing_is_compacted() {
        let mut schedule = Schedule::new(AutoCompaction::Periodic(SECOND), Duration::ZERO);
        let mut now = Duration::ZERO;
        let mut compacted = Vec::new();
        for _ in 0..100 {
            schedule.add_sample(7);
            now += schedule.pause();
            if let Some(target) = schedule.due_revision(now, 7) {
                compacted.push(target);
                schedule.record_compaction(target, now);
            }
        }
        assert_eq!(compacted, [7]);
    }

    #[test]
    fn revision_mode_keeps_configured_count() {
        let policy = AutoCompaction::Revisions(1000);
        let compacted = simulate_compactions(policy, HOUR / 2, |_| true);
        assert_eq!(compacted, [(1200, 201), (1500, 501), (1800, 801)]);
        let can_compact = |now: Duration| now > HOUR / 4;
        assert_eq!(
            simulate_compactions(policy, HOUR / 2, can_compact),
            [(1200, 201), (1500, 501), (1800, 801)]
        );
    }

    #[test]
    fn a_failed_compaction_is_due_again() {
        let mut schedule = Schedule::new(AutoCompaction::Revisions(10), Duration::ZERO);
        assert_eq!(schedule.due_revision(REVISION_PAUSE, 10), None);
        assert_eq!(schedule.due_revision(REVISION_PAUSE, 11), Some(1));
        assert_eq!(schedule.due_revision(REVISION_PAUSE, 11), Some(1));
        schedule.record_compaction(1, REVISION_PAUSE);
        assert_eq!(schedule.due_revision(REVISION_PAUSE, 11), None);
    }

    #[test]
    fn tiny_period_gets_minimum_pause() {
        let schedule = Schedule::new(AutoCompaction::Periodic(Duration::from_nanos(1)), SECOND);
        assert_eq!(schedule.pause(), MIN_PAUSE);
    }
}
