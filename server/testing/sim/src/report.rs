//! The statistics of a run.

use std::{collections::BTreeMap, fmt};

use checker::Summary;

/// Counters for one world or several.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Report {
    /// Simulated seconds before the final recovery.
    pub seconds: u64,
    /// Events of all kinds.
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
    pub unknown_done: u64,
    /// Leases that expired with keys attached.
    pub expired: u64,
    /// Times that leases were renewed.
    pub renewed: u64,
    /// Events that watchers received.
    pub watched: u64,
    /// Progress notifications that watchers received.
    pub progress: u64,
    /// Entries that were committed.
    pub entries: u64,
    /// Terms that had a leader.
    pub leaders: u64,
    /// Members that crashed.
    pub crashes: u64,
    /// Members that started.
    pub starts: u64,
    /// Disks on which a bit was flipped.
    pub bit_flips: u64,
    /// Members that refused to start on such a disk.
    pub refused_starts: u64,
    /// Snapshots that members installed.
    pub snapshots: u64,
    /// Versions that the cluster has had.
    pub cluster_versions: u64,
    /// The number of faults of each kind.
    pub faults: BTreeMap<&'static str, u64>,
}

impl Report {
    pub(crate) fn add_summary(&mut self, summary: &Summary) {
        self.writes = summary.writes as u64;
        self.unknown_done = summary.unknown_done as u64;
        self.expired = summary.expired as u64;
        self.watched = summary.events as u64;
        self.progress = summary.progress as u64;
    }

    /// Adds the counters of another world.
    pub fn add(&mut self, other: &Self) {
        let numbers = [
            (&mut self.seconds, other.seconds),
            (&mut self.events, other.events),
            (&mut self.delivered, other.delivered),
            (&mut self.lost, other.lost),
            (&mut self.operations, other.operations),
            (&mut self.answered, other.answered),
            (&mut self.writes, other.writes),
            (&mut self.unknown_done, other.unknown_done),
            (&mut self.expired, other.expired),
            (&mut self.renewed, other.renewed),
            (&mut self.watched, other.watched),
            (&mut self.progress, other.progress),
            (&mut self.entries, other.entries),
            (&mut self.leaders, other.leaders),
            (&mut self.crashes, other.crashes),
            (&mut self.starts, other.starts),
            (&mut self.bit_flips, other.bit_flips),
            (&mut self.refused_starts, other.refused_starts),
            (&mut self.snapshots, other.snapshots),
            (&mut self.cluster_versions, other.cluster_versions),
        ];
        for (sum, number) in numbers {
            *sum += number;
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
            self.unknown_done,
            self.expired,
            self.renewed
        )?;
        writeln!(
            f,
            "{} entries, {} terms with a leader, {} snapshots installed; watchers: {} events, {} \
             times progress",
            self.entries, self.leaders, self.snapshots, self.watched, self.progress
        )?;
        writeln!(
            f,
            "{} crashes, {} starts; {} disks decayed, {} refused; {} versions of clusters",
            self.crashes, self.starts, self.bit_flips, self.refused_starts, self.cluster_versions
        )?;
        write!(f, "{} faults: {:?}", self.total_faults(), self.faults)
    }
}
