//! Auto-compaction, by `--auto-compaction-mode` and `--auto-compaction-retention`. As in etcd, every member samples
//! revisions and the leader compacts. [`Schedule`] decides when. It is pure: the caller passes the time.

use std::{collections::VecDeque, sync::Arc, time::Duration};

use api::{Caller, KvBackend};
use config::AutoCompaction;
use proto::etcdserverpb::CompactionRequest;
use state::Error;
use tracing::{info, warn};

use super::{backend::NodeBackend, shared::Shared};

/// Maximum time between two compactions. It applies if the retention is longer than this.
const MAX_COMPACTION_INTERVAL: Duration = Duration::from_secs(3600);
/// Number of revision samples in each interval. A failed compaction is retried at each sample.
const SAMPLES_PER_INTERVAL: u32 = 10;
/// Minimum time between two samples, however short the period is.
const MIN_CHECK_INTERVAL: Duration = Duration::from_millis(10);
/// Check interval in revision mode.
const REVISION_CHECK_INTERVAL: Duration = Duration::from_secs(300);

/// Decides when to compact, and at which revision.
#[derive(Debug)]
pub(crate) enum Schedule {
    Periodic(Periodic),
    Revisions {
        /// The number of newest revisions that are kept.
        kept_revisions: i64,
        /// The revision of the last compaction.
        last_compacted: i64,
    },
}

/// Keeps the history of the last period.
#[derive(Debug)]
pub(crate) struct Periodic {
    /// How long history is kept.
    retention: Duration,
    /// The revisions sampled in the last period, oldest first.
    samples: VecDeque<i64>,
    /// The revision of the last compaction.
    last_compacted: i64,
    /// The time of the last compaction, or of the start.
    last_compacted_at: Duration,
    /// Delay from `last_compacted_at` to the next compaction: the retention at first, then the compaction interval.
    delay: Duration,
}

impl Periodic {
    /// The time between two compactions.
    fn compaction_interval(&self) -> Duration {
        self.retention.min(MAX_COMPACTION_INTERVAL)
    }

    /// The time between two samples.
    fn check_interval(&self) -> Duration {
        (self.compaction_interval() / SAMPLES_PER_INTERVAL).max(MIN_CHECK_INTERVAL)
    }

    /// The number of samples in a period, including both ends.
    fn max_samples(&self) -> usize {
        let samples = self.retention.as_nanos() / self.check_interval().as_nanos();
        usize::try_from(samples).map_or(usize::MAX, |samples| samples.saturating_add(1))
    }

    fn add_sample(&mut self, revision: i64) {
        self.samples.push_back(revision);
        if self.samples.len() > self.max_samples() {
            self.samples.pop_front();
        }
    }

    fn due_revision(&mut self, now: Duration) -> Option<i64> {
        let oldest = *self.samples.front()?;
        if now.saturating_sub(self.last_compacted_at) < self.delay || oldest == self.last_compacted
        {
            return None;
        }
        // Only the first compaction waits for the whole retention.
        self.delay = self.compaction_interval();
        Some(oldest)
    }
}

impl Schedule {
    /// A schedule that starts at `now`.
    pub fn new(policy: AutoCompaction, now: Duration) -> Self {
        match policy {
            AutoCompaction::Periodic(retention) => Self::Periodic(Periodic {
                retention,
                samples: VecDeque::new(),
                last_compacted: 0,
                last_compacted_at: now,
                delay: retention,
            }),
            AutoCompaction::Revisions(kept_revisions) => Self::Revisions {
                kept_revisions,
                last_compacted: 0,
            },
        }
    }

    /// Time until the next check.
    pub fn check_interval(&self) -> Duration {
        match self {
            Self::Periodic(periodic) => periodic.check_interval(),
            Self::Revisions { .. } => REVISION_CHECK_INTERVAL,
        }
    }

    /// Samples the current revision. Call it once in each check interval, before sleeping.
    pub fn add_sample(&mut self, revision: i64) {
        if let Self::Periodic(periodic) = self {
            periodic.add_sample(revision);
        }
    }

    /// The revision to compact at, if a compaction is due. The leader calls it at the end of each check interval.
    pub fn due_revision(&mut self, now: Duration, revision: i64) -> Option<i64> {
        match self {
            Self::Periodic(periodic) => periodic.due_revision(now),
            Self::Revisions {
                kept_revisions,
                last_compacted,
            } => {
                let target = revision.saturating_sub(*kept_revisions);
                (target > 0 && target != *last_compacted).then_some(target)
            }
        }
    }

    /// Records a successful compaction. Without this call, it is due again at the next check.
    pub fn record_compaction(&mut self, target: i64, now: Duration) {
        match self {
            Self::Periodic(periodic) => {
                periodic.last_compacted = target;
                periodic.last_compacted_at = now;
            }
            Self::Revisions { last_compacted, .. } => *last_compacted = target,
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
        tokio::time::sleep(schedule.check_interval()).await;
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

    /// Simulates `time` with one new revision each second, starting at 1. Returns (seconds since the start, compacted
    /// revision) for each compaction. `can_compact` says whether compaction is possible at a given time.
    fn simulate_compactions(
        policy: AutoCompaction,
        time: Duration,
        can_compact: impl Fn(Duration) -> bool,
    ) -> Vec<(u64, i64)> {
        let revision = |now: Duration| 1 + now.as_secs() as i64;
        let mut now = Duration::ZERO;
        let mut schedule = Schedule::new(policy, now);
        let mut compactions = Vec::new();
        while now < time {
            schedule.add_sample(revision(now));
            now += schedule.check_interval();
            if !can_compact(now) {
                continue;
            }
            if let Some(target) = schedule.due_revision(now, revision(now)) {
                compactions.push((now.as_secs(), target));
                schedule.record_compaction(target, now);
            }
        }
        compactions
    }

    #[test]
    fn short_retention_compacts_once_per_period() {
        let compacted = simulate_compactions(AutoCompaction::Periodic(10 * MINUTE), HOUR, |_| true);
        // Each pair is (seconds since the start, compacted revision), with one revision written each second. The 11
        // samples are a minute apart and the newest is a minute old, so the oldest has revision 1 + (1200 - 11 * 60).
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
        // Each pair is (second of the compaction, compacted revision). After the first compaction, the revision is that
        // of 24 hours and one check interval (360 s) earlier: 1 + 3600 - 360 = 3241.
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
        // (second, revision): the compaction due at second 600 runs at 1500, and the next one a period later.
        assert_eq!(compacted[..2], [(1500, 841), (2100, 1441)]);
    }

    #[test]
    fn without_new_revisions_nothing_is_compacted() {
        let constant_revision = 7;
        let mut schedule = Schedule::new(AutoCompaction::Periodic(SECOND), Duration::ZERO);
        let mut now = Duration::ZERO;
        let mut compacted = Vec::new();
        for _ in 0..100 {
            schedule.add_sample(constant_revision);
            now += schedule.check_interval();
            if let Some(target) = schedule.due_revision(now, constant_revision) {
                compacted.push(target);
                schedule.record_compaction(target, now);
            }
        }
        assert_eq!(compacted, [constant_revision]);
    }

    #[test]
    fn revision_mode_keeps_configured_count() {
        let policy = AutoCompaction::Revisions(1000);
        let compacted = simulate_compactions(policy, HOUR / 2, |_| true);
        // (seconds, compacted revision), with one revision written each second. Checks are 300 s apart, and the first
        // with more than 1000 revisions is at 1200 s.
        assert_eq!(compacted, [(1200, 201), (1500, 501), (1800, 801)]);
        // An outage that ends before the first compaction is due changes nothing.
        let can_compact = |now: Duration| now > HOUR / 4;
        assert_eq!(
            simulate_compactions(policy, HOUR / 2, can_compact),
            [(1200, 201), (1500, 501), (1800, 801)]
        );
    }

    #[test]
    fn a_failed_compaction_is_due_again() {
        let mut schedule = Schedule::new(AutoCompaction::Revisions(10), Duration::ZERO);
        let now = REVISION_CHECK_INTERVAL;
        // Ten revisions are kept, so revision 11 is the first that makes a compaction due.
        assert_eq!(schedule.due_revision(now, 10), None);
        assert_eq!(schedule.due_revision(now, 11), Some(1));
        // The compaction stays due until its success is recorded.
        assert_eq!(schedule.due_revision(now, 11), Some(1));
        schedule.record_compaction(1, now);
        assert_eq!(schedule.due_revision(now, 11), None);
    }

    #[test]
    fn tiny_retention_gets_minimum_check_interval() {
        let schedule = Schedule::new(AutoCompaction::Periodic(Duration::from_nanos(1)), SECOND);
        assert_eq!(schedule.check_interval(), MIN_CHECK_INTERVAL);
    }
}
