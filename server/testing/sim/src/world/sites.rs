//! A standby at a second site: a switchover, another one back, and then a forced promotion. Faults and clients go on
//! through all of it, and one history covers both switchovers.
//!
//! The fence, the replay, the fork and the new cluster's first election are the server's. The feeds and the agreement
//! of a standby's members need sockets, so only tests with real processes run them.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use checker::{Base, EventKind, KeyRange, Operation, Outcome, Request, wire};
use mvcc::{CompactionProgress, Engine, MemEngine};
use proto::{
    cairnpb::Fork,
    etcdserverpb::{AlarmRequest, InternalRaftRequest, alarm_request::AlarmAction},
};
use rand::Rng;
use state::{Machine, Members, Options, Replica, journal::without_members, version};
use succession::{Fence, fork::first_revision};

use super::{MILLI, SECOND, Settings, World, member};
use crate::{
    checks::Checks,
    clients::LEASE_COUNT,
    disk::{Buckets, Crash, Disk, engine_with},
    node::Waiter,
    report::Report,
};

const STANDBY_MEMBERS: usize = 3;
/// A cluster with faults must serve again within this many attempts.
const MAX_ATTEMPTS: usize = 2000;

/// The engines of a standby's members.
type Copies = Vec<Arc<MemEngine>>;

impl World {
    pub(super) fn run_with_standby(mut self) -> Report {
        let part = self.settings.seconds * SECOND / 8;
        let mut copies = Copies::new();
        for successor in ["west", "east"] {
            self.load_bases(&mut copies);
            self.run_until(self.now + 2 * part);
            copies = self.switch_over(copies, successor);
        }

        // The sites are partitioned. Each member of the standby lacks some entries, and the primary writes on.
        self.load_bases(&mut copies);
        self.run_until(self.now + 2 * part);
        for copy in &mut copies {
            let lag = self.rng.random_range(0..4);
            self.replay(copy, self.checks.last_applied() - lag);
        }
        let fork = choose_fork(&copies, true);
        let base = Base {
            revision: first_revision(&fork),
            kvs: self.keys_at(fork.revision),
        };
        self.run_until(self.now + part);
        assert!(self.checks.revision() < base.revision);

        let settings = Settings {
            seconds: self.settings.seconds / 4,
            ..self.settings
        };
        let mut successor = Self::new(self.rng.random(), settings);
        let mut report = self.run_to_end();
        successor.promote_by_force(copies, &fork, base);
        report.add(&successor.run_to_end());
        report
    }

    /// Returns a member that serves, and lets time pass until there is one.
    fn wait_for_serving_member(&mut self) -> u64 {
        for _ in 0..MAX_ATTEMPTS {
            let serving = self.serving_members();
            if !serving.is_empty() {
                return serving[self.rng.random_range(0..serving.len())];
            }
            self.run_until(self.now + 100 * MILLI);
        }
        panic!("no member serves");
    }

    /// Gives each member of the standby that has no copy the snapshot of a member of the primary.
    fn load_bases(&mut self, copies: &mut Copies) {
        while copies.len() < STANDBY_MEMBERS {
            let id = self.wait_for_serving_member();
            let published = self.node(id).unwrap().machine.published();
            let mut buckets = Buckets::default();
            state::export(published.view.snapshot(), &mut buckets).unwrap();
            copies.push(engine_with(&buckets));
        }
    }

    /// Applies the primary's entries up to `goal` to a copy, which crashes now and then.
    fn replay(&mut self, copy: &mut Arc<MemEngine>, goal: u64) {
        let mut machine = open(copy);
        while machine.published().applied.index < goal {
            let entries = self
                .checks
                .entries
                .range(machine.published().applied.index + 1..=goal);
            let entries = entries.take(self.rng.random_range(1..20));
            let entries: Vec<_> = entries
                .map(|(_, entry)| without_members(entry.clone()))
                .collect();
            machine.apply(&entries, Duration::ZERO, &|_| None).unwrap();
            match self.rng.random_range(0..10) {
                0 => {
                    *copy = Arc::new(copy.crash(self.rng.random_range(0..4)));
                    machine = open(copy);
                }
                1..4 => copy.flush_all(true).unwrap(),
                4..7 => _ = machine.compaction_step().unwrap(),
                _ => {}
            }
        }
        copy.flush_all(true).unwrap();
    }

    /// Promotes the standby, and returns the old members that follow it without a new copy.
    fn switch_over(&mut self, mut copies: Copies, successor: &str) -> Copies {
        let fenced_at = self.raise_fence(successor);
        // Clients keep trying, and elections add entries. None of that may change the data.
        let pause = self.rng.random_range(0..3 * SECOND);
        self.run_until(self.now + pause);
        for copy in &mut copies {
            let goal = self
                .rng
                .random_range(fenced_at..=self.checks.last_applied());
            self.replay(copy, goal);
        }
        let fork = choose_fork(&copies, false);
        assert_eq!(fork.revision, self.checks.revision());

        let running = self.hosts.values().filter_map(|host| host.node.as_deref());
        let fenced = running.filter(|node| node.machine.published().alarms.fence().is_some());
        let mut old: Copies = fenced
            .map(|node| Arc::new(node.disk.engine.crash(usize::MAX)))
            .collect();
        let expected = summarize(&copies[0]);
        for engine in old.iter().chain(&copies) {
            assert_eq!(summarize(engine), expected, "the sites differ at the fence");
        }

        old.truncate(STANDBY_MEMBERS);
        for engine in &old {
            Replica::open(Arc::clone(engine))
                .unwrap()
                .fork(&fork, &Members::default())
                .unwrap();
        }
        self.replace_members(copies, &fork);
        *self.report.faults.entry("switchover").or_default() += 1;
        old
    }

    /// Returns the index of the fence.
    fn raise_fence(&mut self, successor: &str) -> u64 {
        let alarm = Fence::for_site(successor).alarm();
        let request = InternalRaftRequest {
            alarm: Some(AlarmRequest {
                action: AlarmAction::Activate.into(),
                member_id: alarm.member_id,
                alarm: alarm.alarm,
            }),
            ..InternalRaftRequest::default()
        };
        for _ in 0..MAX_ATTEMPTS {
            let id = self.wait_for_serving_member();
            let member_now = self.clock(id);
            self.node(id)
                .unwrap()
                .propose(request.clone(), Waiter::Admin, member_now);
            self.run_until(self.now + 300 * MILLI);
            if let Some(index) = self.checks.fenced_at {
                return index;
            }
        }
        panic!("the fence is never applied");
    }

    /// Replaces the first members of a new world. Its history begins with `base`.
    fn promote_by_force(&mut self, copies: Copies, fork: &Fork, base: Base) {
        self.checks = Checks::default();
        for watch_client in &mut self.watch_clients {
            watch_client.skip_history();
        }
        let first = self.replace_members(copies, fork);

        let view = self.node(first).unwrap().machine.published().view.clone();
        let read_at = |revision| view.range(&wire::to_range(&KeyRange::all(), 0, revision, false));
        let checker::ResponseKind::Range { kvs, .. } = wire::from_range(read_at(0).unwrap()) else {
            unreachable!("a range has this response");
        };
        assert_eq!((view.revision(), &kvs), (base.revision, &base.kvs));
        assert!(
            read_at(fork.revision).is_err(),
            "clients must read everything again"
        );
        // The history needs the compaction that the promotion has made, and the leases that the copies may have.
        let grants = (1..=LEASE_COUNT).map(|id| Request::LeaseGrant { id, ttl: 0 });
        let earlier = grants.chain([Request::Compact {
            revision: base.revision,
        }]);
        self.clients
            .operations
            .extend(earlier.map(|request| Operation {
                client: u64::MAX,
                member: first,
                request,
                start: 0,
                end: Some(0),
                outcome: Outcome::Unknown,
            }));
        self.checks.base = base;
        *self.report.faults.entry("forced promotion").or_default() += 1;
    }

    /// Stops the primary, and starts the cluster of a fork. Returns the ID of a member that begins with data.
    fn replace_members(&mut self, copies: Copies, fork: &Fork) -> u64 {
        for id in self.hosts.keys().copied().collect::<Vec<_>>() {
            self.stop_member(id, Crash::Kill);
        }
        self.hosts.clear();
        // The old cluster may have had the terms of the new one.
        self.checks.leaders.clear();
        self.checks.fenced_at = None;

        let ids: Vec<u64> = copies.iter().map(|_| self.admin.take_member_id()).collect();
        let members: Members = ids.iter().copied().map(member).collect();
        let mut first = None;
        for (&id, copy) in ids.iter().zip(copies) {
            // A member that has missed the promotion joins empty, and so does one that is behind.
            let (revision, digest, _) = summarize(&copy);
            let has_data = (revision, digest) == (fork.revision, fork.digest)
                && (first.is_none() || self.rng.random_bool(0.7));
            let disk = if has_data {
                first.get_or_insert(id);
                Replica::open(Arc::clone(&copy))
                    .unwrap()
                    .fork(fork, &members)
                    .unwrap();
                Disk::promoted(id, copy, fork, &members)
            } else {
                Disk::empty(id)
            };
            self.add_host(id, disk, version::SERVER);
        }
        for id in ids {
            self.start(id);
        }
        first.unwrap()
    }

    /// The keys at a revision, from the events that the primary has produced.
    fn keys_at(&self, revision: i64) -> Vec<checker::KeyValue> {
        let mut keys = BTreeMap::new();
        for event in self.checks.all_events() {
            match event.kind {
                _ if event.kv.mod_revision > revision => break,
                EventKind::Put => keys.insert(event.kv.key.clone(), event.kv),
                EventKind::Delete => keys.remove(&event.kv.key),
            };
        }
        keys.into_values().collect()
    }
}

fn open(engine: &Arc<MemEngine>) -> Machine<MemEngine> {
    let options = Options {
        member_id: 0,
        quota_bytes: -1,
        max_learners: 1,
        min_lease_ttl: 2,
    };
    Machine::open(Arc::clone(engine), options).unwrap()
}

/// The revision, the digest, and the hash of all keys with their history.
fn summarize(engine: &MemEngine) -> (i64, u32, u32) {
    let mut machine = open(&Arc::new(engine.crash(usize::MAX)));
    while machine.compaction_step().unwrap() != CompactionProgress::Idle {}
    let view = &machine.published().view;
    (
        view.revision(),
        state::site::digest(view).unwrap(),
        view.hash_kv(0).unwrap().hash,
    )
}

/// The fork at the newest of these states.
fn choose_fork(copies: &Copies, is_forced: bool) -> Fork {
    let states = copies.iter().map(|copy| open(copy).published());
    let newest = states.max_by_key(|state| state.applied.index).unwrap();
    Fork {
        cluster_id: format!("{:x}", newest.applied.index),
        index: newest.applied.index,
        term: newest.applied.term,
        revision: newest.view.revision(),
        digest: state::site::digest(&newest.view).unwrap(),
        is_forced,
        ..Fork::default()
    }
}
