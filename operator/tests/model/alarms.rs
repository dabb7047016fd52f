//! Models the members' databases and their alarms, and tests the handling of alarms.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use planner::{
    etcd::{Alarm, AlarmKind},
    names::REPLACE,
};

use crate::model::{
    Do, End, created, play_to_end, play_with_faults, roll::Change, some, world::World,
};

/// The database quota in MiB if the spec sets none.
pub const QUOTA: u64 = 1024;

/// The store of a cluster, in MiB.
#[derive(Clone, Debug)]
pub struct Space {
    pub revision: i64,
    pub compacted: i64,
    /// The size of the live keys.
    live: u64,
    /// The size of the history.
    history: u64,
    /// The free space in each member's database.
    free: BTreeMap<u64, u64>,
    pub alarms: BTreeSet<Alarm>,
    /// Members with corrupt keys.
    pub wrong: BTreeSet<u64>,
    /// Whether each corrupt member has different keys.
    pub differ: bool,
    /// A member whose volume is full of other files.
    pub no_disk: Option<u64>,
}

impl Default for Space {
    fn default() -> Self {
        Self {
            revision: 100,
            compacted: 0,
            live: 128,
            history: 128,
            free: BTreeMap::new(),
            alarms: BTreeSet::new(),
            wrong: BTreeSet::new(),
            differ: false,
            no_disk: None,
        }
    }
}

impl Space {
    /// Sets the sizes of live keys and history, as writes and deletes would.
    pub fn fill(&mut self, live: u64, history: u64) {
        (self.live, self.history) = (live, history);
        self.revision += 1000;
    }

    /// Corrupts the keys of the member `wrong`, and raises an alarm for the member `named`.
    pub fn corrupt(&mut self, wrong: u64, named: u64) {
        self.wrong.insert(wrong);
        let (kind, member) = (AlarmKind::Corrupt, named);
        self.alarms.insert(Alarm { kind, member });
    }

    /// Sets the free space in a member's database.
    pub fn set_free(&mut self, member: u64, mebibytes: u64) {
        self.free.insert(member, mebibytes);
    }

    /// Whether no database has free space.
    pub fn is_packed(&self) -> bool {
        self.free.values().all(|free| *free == 0)
    }

    pub fn in_use(&self) -> u64 {
        self.live + self.history
    }

    pub fn hash(&self, member: u64) -> u32 {
        match (self.wrong.contains(&member), self.differ) {
            (false, _) => 7,
            (true, false) => 8,
            (true, true) => 100 + u32::try_from(member).unwrap(),
        }
    }

    pub fn size(&self, member: u64) -> u64 {
        self.in_use() + self.free.get(&member).copied().unwrap_or_default()
    }

    /// Raises NOSPACE for each full member, assuming that clients always write. `members` has their IDs and quotas.
    pub fn tick(&mut self, members: Vec<(u64, u64)>) {
        let full = |(member, quota): &(u64, u64)| {
            self.size(*member) >= *quota || self.no_disk == Some(*member)
        };
        let full = members.into_iter().filter(full);
        let full: Vec<u64> = full.map(|(member, _)| member).collect();
        let kind = AlarmKind::NoSpace;
        let alarms = full.into_iter().map(|member| Alarm { kind, member });
        self.alarms.extend(alarms);
    }

    pub fn compact(&mut self, revision: i64, members: &[u64]) {
        if revision <= self.compacted {
            return;
        }
        self.compacted = revision;
        for member in members {
            *self.free.entry(*member).or_default() += self.history;
        }
        self.history = 0;
    }

    pub fn defragment(&mut self, member: u64) {
        self.free.remove(&member);
    }
}

/// A CORRUPT alarm blocks compaction, so the corrupt member is removed first.
#[test]
fn a_corrupt_member_is_replaced_also_when_the_databases_are_full() {
    let both: fn(&mut World) = |world| {
        let (space, member) = world.space("db-1");
        space.corrupt(member, member);
        space.fill(100, 950);
    };
    let scenario = vec![
        created(3),
        (Do::Hand(both), End::Any),
        (Do::Passes(3), End::Ready),
    ];
    let names = play_to_end(&scenario).world.lock().names();
    assert_eq!(names, ["db-0", "db-2", "db-3"]);
    play_with_faults("corrupt and full", &scenario, some(1));
}

/// One member with the small quota would block all writes. So it must not reach a member that fails briefly, loses its
/// StatefulSet, or replaces another.
#[test]
fn a_refused_quota_reaches_no_member() {
    let fill: fn(&mut World) = |world| world.space("db-0").0.fill(600, 100);
    let tight: Change = |spec| spec.etcd.quota_backend_bytes = Some(Quantity("512Mi".into()));
    let roomy: Change = |spec| spec.etcd.quota_backend_bytes = Some(Quantity("4Gi".into()));
    let moment: fn(&mut World) = |world| {
        world.frozen.insert("db-0".to_owned());
        world.delete_pod("db-0-0");
    };
    let refused = || End::Stalled("QuotaTooSmall");
    for (members, mishap) in [
        (1, Do::Hand(moment)),
        (3, Do::Hand(moment)),
        (3, Do::DeleteSet("db-0")),
        (3, Do::Annotate(REPLACE, Some("db-0"))),
        (3, Do::Hand(|world| world.fail_node("db-0-0"))),
    ] {
        let scenario = vec![
            created(members),
            (Do::Hand(fill), End::Any),
            (Do::Spec(tight), refused()),
            (mishap.clone(), End::Any),
            (Do::Passes(20), refused()),
            (Do::Hand(|world| world.frozen.clear()), End::Any),
            (Do::Passes(200), refused()),
            (Do::Spec(roomy), End::Ready),
        ];
        play_with_faults(
            &format!("{mishap:?} with a quota too small"),
            &scenario,
            some(3),
        );
    }
}

#[test]
fn a_database_that_fills_again_soon_is_compacted_again_at_once() {
    let fill = || {
        (
            Do::Hand(|world| world.space("db-0").0.fill(100, 950)),
            End::Any,
        )
    };
    let wait = |passes| (Do::Passes(passes), End::Any);
    let scenario = vec![created(3), fill(), wait(50), fill(), wait(50)];
    let run = play_to_end(&scenario);
    let alarms = run.world.lock().space("db-0").0.alarms.len();
    assert_eq!(alarms, 0, "{}", run.story("the alarm stands"));
}

/// For example, a node with a local volume is drained. The member cannot be replaced, and will return.
#[test]
fn writes_are_let_in_again_while_a_member_is_away() {
    let mut scenario = vec![
        created(3),
        (Do::Hand(World::keep_disks_on_nodes), End::Any),
        (Do::Cordon("db-1-0"), End::Any),
        (Do::DeletePod("db-1-0"), End::Any),
        (
            Do::Hand(|world| world.space("db-0").0.fill(100, 950)),
            End::Any,
        ),
        (Do::Passes(60), End::Any),
    ];
    let run = play_to_end(&scenario);
    let alarms = run.world.lock().space("db-0").0.alarms.len();
    assert_eq!(alarms, 0, "{}", run.story("the alarm stands"));
    assert_eq!(run.world.lock().names(), ["db-0", "db-1", "db-2"]);
    scenario.push((Do::Hand(World::uncordon_all), End::Ready));
    play_with_faults("full while one is away", &scenario, some(4));
}
