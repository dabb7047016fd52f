//! The statistics of a run.

use std::{collections::BTreeMap, fmt};

use checker::Summary;

/// What happened in one simulated cluster (a world), or the sums over several.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Report {
    /// Simulated seconds before the final recovery.
    pub seconds: u64,
    /// Scheduler events of all kinds that were run.
    pub events: u64,
    /// Messages that were delivered.
    pub delivered: u64,
    /// Messages that were lost.
    pub lost: u64,
    /// Operations that clients began.
    pub operations: u64,
    /// Operations that succeeded with a response.
    pub answered: u64,
    /// Successful operations that changed something.
    pub writes: u64,
    /// Writes without a response that turned out to be applied.
    pub applied_unanswered_writes: u64,
    /// Leases that expired with keys attached.
    pub expired_leases: u64,
    /// Times that leases were renewed.
    pub lease_renewals: u64,
    /// Events that watchers received.
    pub watch_events: u64,
    /// Progress notifications that watchers received.
    pub progress_notifications: u64,
    /// Entries that were committed.
    pub entries: u64,
    /// Terms that had a leader.
    pub terms_with_leader: u64,
    /// Members that crashed.
    pub crashes: u64,
    /// Members that started.
    pub starts: u64,
    /// Disks on which a bit was flipped.
    pub bit_flips: u64,
    /// Starts that failed because the member detected a flipped bit in its log.
    pub refused_starts: u64,
    /// Snapshots that members installed.
    pub installed_snapshots: u64,
    /// Versions that the cluster has had.
    pub cluster_versions: u64,
    /// The number of faults of each kind.
    pub faults: BTreeMap<&'static str, u64>,
}

impl Report {
    /// Copies the counters that only the history checker can determine.
    pub(crate) fn copy_from_summary(&mut self, summary: &Summary) {
        self.writes = summary.writes as u64;
        self.applied_unanswered_writes = summary.applied_unanswered_writes as u64;
        self.expired_leases = summary.expired as u64;
        self.watch_events = summary.events as u64;
        self.progress_notifications = summary.progress_notifications as u64;
    }

    /// Adds the counters of another world.
    pub fn add(&mut self, other: &Self) {
        let counters = [
            (&mut self.seconds, other.seconds),
            (&mut self.events, other.events),
            (&mut self.delivered, other.delivered),
            (&mut self.lost, other.lost),
            (&mut self.operations, other.operations),
            (&mut self.answered, other.answered),
            (&mut self.writes, other.writes),
            (
                &mut self.applied_unanswered_writes,
                other.applied_unanswered_writes,
            ),
            (&mut self.expired_leases, other.expired_leases),
            (&mut self.lease_renewals, other.lease_renewals),
            (&mut self.watch_events, other.watch_events),
            (
                &mut self.progress_notifications,
                other.progress_notifications,
            ),
            (&mut self.entries, other.entries),
            (&mut self.terms_with_leader, other.terms_with_leader),
            (&mut self.crashes, other.crashes),
            (&mut self.starts, other.starts),
            (&mut self.bit_flips, other.bit_flips),
            (&mut self.refused_starts, other.refused_starts),
            (&mut self.installed_snapshots, other.installed_snapshots),
            (&mut self.cluster_versions, other.cluster_versions),
        ];
        for (sum, addend) in counters {
            *sum += addend;
        }
        for (fault, count) in &other.faults {
            *self.faults.entry(fault).or_default() += count;
        }
    }

    /// The total number of faults.
    pub fn total_faults(&self) -> u64 {
        self.faults.values().sum()
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(
            f,
            "{} cluster-seconds, {} events, {} messages delivered, {} lost",
            self.seconds, self.events, self.delivered, self.lost
        )?;
        writeln!(
            f,
            "{} operations, {} answered, {} of them writes; {} writes without an answer were done, \
             {} leases ended by themselves, {} renewals",
            self.operations,
            self.answered,
            self.writes,
            self.applied_unanswered_writes,
            self.expired_leases,
            self.lease_renewals
        )?;
        writeln!(
            f,
            "{} entries, {} terms with a leader, {} snapshots installed; watchers: {} events, {} \
             times progress",
            self.entries,
            self.terms_with_leader,
            self.installed_snapshots,
            self.watch_events,
            self.progress_notifications
        )?;
        writeln!(
            f,
            "{} crashes, {} starts; {} disks decayed, {} refused; {} versions of clusters",
            self.crashes, self.starts, self.bit_flips, self.refused_starts, self.cluster_versions
        )?;
        write!(f, "{} faults: {:?}", self.total_faults(), self.faults)
    }
}
