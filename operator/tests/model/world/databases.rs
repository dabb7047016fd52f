//! Models the sizes of the members' databases, their corruption, and their alarms.

use std::collections::{BTreeMap, BTreeSet};

use planner::etcd::{Alarm, AlarmKind};

/// The database quota in MiB if the spec sets none.
pub const DEFAULT_QUOTA_MIB: u64 = 1024;

/// The databases of a cluster's members, and their alarms.
#[derive(Clone, Debug)]
pub struct Databases {
    pub revision: i64,
    /// The revision of the last compaction.
    pub compacted: i64,
    /// The size of the live keys.
    live_mib: u64,
    /// The size of the history.
    history_mib: u64,
    /// The free space in each member's database, by member ID.
    free_mib: BTreeMap<u64, u64>,
    pub alarms: BTreeSet<Alarm>,
    /// Members with corrupt keys.
    pub corrupt_members: BTreeSet<u64>,
    /// Whether each corrupt member has different keys.
    pub has_distinct_corruptions: bool,
    /// A member whose volume is full of other files.
    pub member_with_full_disk: Option<u64>,
}

impl Default for Databases {
    fn default() -> Self {
        Self {
            revision: 100,
            compacted: 0,
            live_mib: 128,
            history_mib: 128,
            free_mib: BTreeMap::new(),
            alarms: BTreeSet::new(),
            corrupt_members: BTreeSet::new(),
            has_distinct_corruptions: false,
            member_with_full_disk: None,
        }
    }
}

impl Databases {
    /// Sets the sizes of live keys and history, as writes and deletes would.
    pub fn fill(&mut self, live_mib: u64, history_mib: u64) {
        (self.live_mib, self.history_mib) = (live_mib, history_mib);
        self.revision += 1000;
    }

    /// Corrupts the keys of `member`, and raises an alarm that names `accused`.
    pub fn corrupt(&mut self, member: u64, accused: u64) {
        self.corrupt_members.insert(member);
        self.alarms.insert(Alarm {
            kind: AlarmKind::Corrupt,
            member: accused,
        });
    }

    /// Sets the free space in a member's database.
    pub fn set_free(&mut self, member: u64, mebibytes: u64) {
        self.free_mib.insert(member, mebibytes);
    }

    /// Whether no database has space left to reclaim.
    pub fn is_defragmented(&self) -> bool {
        self.free_mib.values().all(|free_mib| *free_mib == 0)
    }

    /// The size of the live keys and the history, in MiB.
    pub fn in_use(&self) -> u64 {
        self.live_mib + self.history_mib
    }

    /// The hash of a member's keys. Only equality matters.
    pub fn hash(&self, member: u64) -> u32 {
        const INTACT: u32 = 7;
        const CORRUPT: u32 = 8;
        if !self.corrupt_members.contains(&member) {
            INTACT
        } else if self.has_distinct_corruptions {
            // Any value that is unique to the member will do.
            100 + u32::try_from(member).unwrap()
        } else {
            CORRUPT
        }
    }

    /// The size of a member's database file, including its free space, in MiB.
    pub fn size(&self, member: u64) -> u64 {
        self.in_use() + self.free_mib.get(&member).copied().unwrap_or_default()
    }

    /// Raises NOSPACE for each full member, assuming that clients always write. `members` has their IDs and quotas.
    pub fn tick(&mut self, members: Vec<(u64, u64)>) {
        for (member, quota) in members {
            if self.size(member) >= quota || self.member_with_full_disk == Some(member) {
                self.alarms.insert(Alarm {
                    kind: AlarmKind::NoSpace,
                    member,
                });
            }
        }
    }

    /// Discards the history. Its space stays in each member's file until a defragmentation.
    pub fn compact(&mut self, revision: i64, members: &[u64]) {
        if revision <= self.compacted {
            return;
        }
        self.compacted = revision;
        for member in members {
            *self.free_mib.entry(*member).or_default() += self.history_mib;
        }
        self.history_mib = 0;
    }

    pub fn defragment(&mut self, member: u64) {
        self.free_mib.remove(&member);
    }
}
