//! The simulated world: an event-driven clock, members, clients and invariants.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BinaryHeap},
    sync::Arc,
    time::Duration,
};

use checker::{History, Operation, Outcome, Request};
use consensus::Role;
use mvcc::Engine;
use proto::raftpb::{Message, MessageType};
use rand::{Rng, SeedableRng, rngs::StdRng};
use state::{Member, MemberChange, Members, Version, version};

use crate::{
    checks::Checks,
    clients::{self, Clients, LEASES},
    convert,
    disk::{Buckets, Crash, Disk},
    faults::Keeper,
    network::{Fate, Network},
    node::{DeathCause, LEASE_SCAN, Node, NodeOutput, Reader, TICK, Waiter},
    report::Report,
    watchers::Session,
};

/// Nanoseconds since the world began.
pub type Time = u64;

pub(crate) const MICRO: Time = 1_000;
pub(crate) const MILLI: Time = 1_000 * MICRO;
/// One simulated second.
pub const SECOND: Time = 1_000 * MILLI;

/// The server version of members that are not upgraded yet.
const OLD_SERVER: Version = Version::new(3, 6, 16);
/// The probability that an initial member has that version.
const OLD_FOUNDERS: f64 = 0.3;
/// The probability that a crashed member restarts with the newest version.
const UPGRADES: f64 = 0.3;
/// The possible numbers of initial members.
const FOUNDERS: [u64; 8] = [1, 3, 3, 3, 3, 3, 3, 5];
const CLIENTS: u64 = 10;
const SESSIONS: usize = 4;
/// The request timeout of clients.
const REQUEST_TIMEOUT: Time = SECOND;
/// The interval of a member's housekeeping for its log, engine and watchers.
const HOUSEKEEPING_INTERVAL: Time = SECOND;
/// How long a removed member keeps running.
const PARTING: Time = SECOND;
/// After all faults are repaired, the cluster must converge within this time.
const HEALING: Time = 60 * SECOND;
/// How long the cluster must be unchanged to count as converged.
const QUIET: Time = 2 * SECOND;
/// The maximum number of reads that it takes to drain a stream.
const MAX_TAKES: usize = 10_000;
/// A lease lives for at least this percentage of its TTL, however fast its leader's clock runs.
const LEASE_SHARE: u64 = 90;

/// A scheduled event.
#[derive(Debug)]
pub(crate) enum Event {
    /// A step of one run of a member.
    Member(u64, u64, Step),
    Deliver(Box<Message>),
    /// The sender of a snapshot learns the result.
    Taken {
        sender: u64,
        member: u64,
        ok: bool,
    },
    Start(u64),
    /// A removed member shuts down.
    Part(u64),
    /// A request arrives at a member.
    Ask {
        member: u64,
        operation: usize,
    },
    /// A response arrives at a client.
    Answer(usize, Box<Outcome>),
    /// A client begins its next operation.
    Think(u64),
    /// A client's request times out.
    GiveUp(usize),
    /// A client polls its watch stream.
    Watch(usize),
    /// The holder of a lease renews it.
    Renew(i64),
    /// A fault is injected.
    Fault,
    /// A fault is repaired.
    Repair(crate::faults::Repair),
}

/// A step of one of a member's threads or tasks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Step {
    Tick,
    Write,
    Fetch,
    Apply,
    Compact,
    Defragment,
    Housekeeping,
    Leases,
}

struct Due {
    at: Time,
    seq: u64,
    event: Event,
}

impl PartialEq for Due {
    fn eq(&self, other: &Self) -> bool {
        self.seq == other.seq
    }
}

impl Eq for Due {}

impl PartialOrd for Due {
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Due {
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        (self.at, self.seq).cmp(&(other.at, other.seq))
    }
}

/// A member's machine: it may be up or down, slow, and its clock wrong.
pub(crate) struct Slot {
    pub node: Option<Box<Node>>,
    /// The disk, while the member is down.
    disk: Option<Disk>,
    /// The last durable index of its log when it went down.
    persisted: u64,
    /// The speed of its clock, in parts per million of the true speed.
    rate: u64,
    /// How far its clock jumped.
    pub jumped: Time,
    /// Nothing runs until then.
    pub paused: Time,
    /// The maximum latency of a log write or read.
    pub slow_disk: Time,
    /// Disk I/O hangs until then.
    pub hung_disk: Time,
    /// The maximum delay before a batch is applied.
    pub slow_apply: Time,
    pub removed: bool,
    /// The version of the server that runs or last ran there. A restart may upgrade it.
    server: Version,
    /// Steps that are already scheduled.
    scheduled: BTreeMap<Step, u64>,
}

/// The parameters of a world, besides its seed.
#[derive(Clone, Copy, Debug)]
pub struct Settings {
    /// How long faults are injected, in simulated seconds.
    pub seconds: u64,
    /// Whether faults are injected.
    pub faults: bool,
    /// Whether disks only pretend to sync, which must violate the invariants.
    pub forgetful_disks: bool,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            seconds: 60,
            faults: true,
            forgetful_disks: false,
        }
    }
}

/// The whole simulation.
pub struct World {
    pub(crate) rng: StdRng,
    pub(crate) now: Time,
    seq: u64,
    lives: u64,
    queue: BinaryHeap<Reverse<Due>>,
    pub(crate) slots: BTreeMap<u64, Slot>,
    /// The last durable index of removed members that have shut down. A leader counts their entries until it has
    /// applied the removal. Majorities of the remaining members still intersect then.
    parted: BTreeMap<u64, u64>,
    pub(crate) network: Network,
    pub(crate) keeper: Keeper,
    clients: Clients,
    sessions: Vec<Session>,
    checks: Checks,
    pub(crate) report: Report,
    pub(crate) settings: Settings,
    /// Whether clocks of this world may jump.
    pub(crate) clocks_jump: bool,
    /// Whether the final recovery has begun.
    heals: bool,
}

impl World {
    /// A new cluster.
    pub fn new(seed: u64, settings: Settings) -> Self {
        let mut rng = StdRng::seed_from_u64(seed);
        let founders = FOUNDERS[rng.random_range(0..FOUNDERS.len())];
        let clocks_jump = settings.faults && rng.random_bool(0.3);
        let mut world = Self {
            now: 0,
            seq: 0,
            lives: 0,
            queue: BinaryHeap::new(),
            slots: BTreeMap::new(),
            parted: BTreeMap::new(),
            network: Network::default(),
            keeper: Keeper::new(founders + 1, &mut rng),
            clients: Clients::new(if clocks_jump {
                0
            } else {
                convert::LEASE_SECONDS as u64 * SECOND * LEASE_SHARE / 100
            }),
            sessions: (0..SESSIONS).map(|_| Session::new(&mut rng)).collect(),
            checks: Checks::default(),
            report: Report::default(),
            settings,
            clocks_jump,
            heals: false,
            rng,
        };
        let members: Vec<Member> = (1..=founders).map(member).collect();
        for id in 1..=founders {
            let server = if world.rng.random_bool(OLD_FOUNDERS) {
                OLD_SERVER
            } else {
                version::SERVER
            };
            world.add_slot(id, Disk::bootstrap(id, &members), server);
            world.start(id);
        }
        for client in 0..CLIENTS {
            world.schedule_after(SECOND, Event::Think(client));
        }
        for session in 0..SESSIONS {
            world.schedule_after(SECOND, Event::Watch(session));
        }
        for lease in 1..=LEASES {
            world.schedule_after(SECOND, Event::Renew(lease));
        }
        if settings.faults {
            world.schedule_after(2 * SECOND, Event::Fault);
        }
        world
    }

    /// Runs the simulation: faults, then the final recovery, then the history check.
    pub fn run(mut self) -> Report {
        let end = self.settings.seconds * SECOND;
        self.run_until(end);
        self.heal();
        self.judge()
    }

    fn run_until(&mut self, end: Time) {
        while let Some(Reverse(due)) = self.queue.pop() {
            if due.at > end {
                self.queue.push(Reverse(due));
                break;
            }
            self.now = self.now.max(due.at);
            self.report.events += 1;
            self.handle_event(due.event);
        }
        self.now = end;
    }

    pub(crate) fn schedule_after(&mut self, delay: Time, event: Event) {
        self.seq += 1;
        self.queue.push(Reverse(Due {
            at: self.now + delay,
            seq: self.seq,
            event,
        }));
    }

    fn handle_event(&mut self, event: Event) {
        match event {
            Event::Member(id, life, step) => self.step(id, life, step),
            Event::Deliver(message) => self.deliver(message),
            Event::Taken { sender, member, ok } => {
                if let Some(node) = self.node(sender) {
                    node.driver.report_snapshot(member, ok);
                    self.run_raft_thread(sender);
                }
            }
            Event::Start(id) => self.start(id),
            Event::Part(id) => self.stop_removed(id),
            Event::Ask { member, operation } => self.handle_request(member, operation),
            Event::Answer(operation, outcome) => self.handle_response(operation, *outcome),
            Event::Think(client) => self.begin_operation(client),
            Event::GiveUp(operation) => self.give_up(operation),
            Event::Watch(session) => self.watch(session),
            Event::Renew(lease) => self.renew(lease),
            Event::Fault if self.heals => {}
            Event::Fault => self.inject_fault(),
            Event::Repair(repair) => self.repair(repair),
        }
    }

    // Members.

    pub(crate) fn add_slot(&mut self, id: u64, disk: Disk, server: Version) {
        let rate = self.rng.random_range(950_000..1_050_000);
        self.slots.insert(
            id,
            Slot {
                node: None,
                disk: Some(disk),
                persisted: 0,
                rate,
                jumped: 0,
                paused: 0,
                slow_disk: 2 * MILLI,
                hung_disk: 0,
                slow_apply: MILLI,
                removed: false,
                server,
                scheduled: BTreeMap::new(),
            },
        );
    }

    pub(crate) fn node(&mut self, id: u64) -> Option<&mut Node> {
        self.slots.get_mut(&id)?.node.as_deref_mut()
    }

    /// The time on a member's clock.
    pub(crate) fn clock(&self, id: u64) -> Duration {
        let slot = &self.slots[&id];
        Duration::from_nanos(self.now / 1000 * slot.rate / 1000 + slot.jumped)
    }

    /// Starts a member on its disk. If the log is damaged, the start fails and the disk is restored from an earlier
    /// copy.
    fn start(&mut self, id: u64) {
        let seed = self.rng.random();
        self.lives += 1;
        let life = self.lives;
        let decayed = self.keeper.copies.remove(&id);
        let Some(slot) = self.slots.get_mut(&id) else {
            return;
        };
        if slot.node.is_some() {
            return;
        }
        let disk = slot.disk.take().unwrap();
        let mut node = match (Node::start(id, life, disk, seed), decayed) {
            (Ok(node), _) => node,
            (Err(_), Some(copy)) => {
                self.report.refused_starts += 1;
                Node::start(id, life, copy, seed).unwrap()
            }
            (Err(error), None) => panic!("member {id} does not start: {error}"),
        };
        node.forgets = self.settings.forgetful_disks;
        let members = node.machine.published().members.clone();
        slot.node = Some(Box::new(node));
        slot.scheduled.clear();
        self.report.starts += 1;
        for (step, period) in [(Step::Tick, TICK), (Step::Leases, LEASE_SCAN)] {
            let first = self.rng.random_range(0..period.as_nanos() as u64);
            self.schedule_after(first, Event::Member(id, life, step));
        }
        let first = self.rng.random_range(0..HOUSEKEEPING_INTERVAL);
        self.schedule_after(first, Event::Member(id, life, Step::Housekeeping));
        // The previous run may have crashed after it applied a change and before it reported it, with no other member
        // to report it.
        for change in Members::default().changes_to(&members) {
            self.apply_member_change(&change);
        }
        for removed in members.removed() {
            self.apply_member_change(&MemberChange::Remove(removed));
        }
        self.run_raft_thread(id);
    }

    /// Stops a member. Its pending requests get no response.
    pub(crate) fn stop_member(&mut self, id: u64, how: Crash) {
        let chance = self.rng.random();
        let Some(slot) = self.slots.get_mut(&id) else {
            return;
        };
        let Some(node) = slot.node.take() else {
            return;
        };
        self.report.snapshots += node.installed as u64;
        slot.persisted = if node.forgets { 0 } else { node.synced };
        slot.disk = Some(node.disk.crash(how, chance));
        slot.paused = 0;
        if let Some((sender, _)) = node.received {
            // The connection ends with it.
            let (member, ok) = (id, false);
            self.schedule_after(MILLI, Event::Taken { sender, member, ok });
        }
    }

    /// Crashes a member, and restarts it after a while.
    pub(crate) fn crash(&mut self, id: u64, how: Crash) {
        self.stop_member(id, how);
        self.report.crashes += 1;
        let rest = self.rng.random_range(50 * MILLI..3 * SECOND);
        if self.rng.random_bool(UPGRADES)
            && let Some(slot) = self.slots.get_mut(&id)
        {
            slot.server = version::SERVER;
        }
        if self.keeper.should_flip_bit(&mut self.rng)
            && let Some(disk) = self.slots.get(&id).and_then(|slot| slot.disk.as_ref())
        {
            self.keeper.copies.insert(id, disk.copy());
            disk.flip_bit(self.rng.random());
            self.report.decays += 1;
        }
        self.schedule_after(rest, Event::Start(id));
    }

    fn handle_death(&mut self, id: u64, why: &DeathCause) {
        if let DeathCause::Disk(error) = why {
            let expected = self.node(id).is_some_and(|node| node.disk_may_fail);
            assert!(expected, "member {id} died: {error}");
        }
        let how = self.some_crash();
        self.crash(id, how);
    }

    pub(crate) fn some_crash(&mut self) -> Crash {
        if self.rng.random_bool(0.5) {
            Crash::Kill
        } else {
            Crash::PowerCut
        }
    }

    fn step(&mut self, id: u64, life: u64, step: Step) {
        let now = self.now;
        let Some(slot) = self.slots.get_mut(&id) else {
            return;
        };
        if slot.node.as_ref().is_none_or(|node| node.life != life) {
            return;
        }
        let wait = match step {
            Step::Write | Step::Fetch => slot.paused.max(slot.hung_disk),
            _ => slot.paused,
        };
        if wait > now {
            self.schedule_after(wait - now, Event::Member(id, life, step));
            return;
        }
        slot.scheduled.remove(&step);
        match self.do_step(id, step) {
            Ok(()) => self.run_raft_thread(id),
            Err(died) => self.handle_death(id, &died),
        }
        if let Some((step, period)) = period_of(step) {
            let rate = self.slots.get(&id).map_or(1_000_000, |slot| slot.rate);
            let delay = period * 1_000_000 / rate;
            self.schedule_after(delay, Event::Member(id, life, step));
        }
    }

    fn do_step(&mut self, id: u64, step: Step) -> Result<(), DeathCause> {
        let clock = self.clock(id);
        let gather = self.rng.random_range(1..5);
        let (flushes, defragments) = (self.rng.random_bool(0.4), self.rng.random_bool(0.02));
        let Some(node) = self.node(id) else {
            return Ok(());
        };
        match step {
            Step::Tick => {
                node.tick(clock);
                node.publish(clock);
            }
            Step::Write => {
                let out = node.write(gather)?;
                self.dispatch_outputs(id, out);
            }
            Step::Fetch => node.fetch(),
            Step::Apply => {
                let applied = node.apply(gather, clock);
                if let Some((entries, events)) = node.unreported.take() {
                    self.checks
                        .entries_and_events(id, &entries, &events, self.now);
                }
                self.handle_applied(id, applied?);
            }
            Step::Compact => {
                node.compact();
            }
            Step::Defragment => node.defragment(),
            Step::Housekeeping => {
                if flushes {
                    node.disk.engine.flush_all(true).unwrap();
                }
                if defragments {
                    node.begin_defragment();
                }
                node.truncate()?;
                node.hub.progress_tick();
                let durable = state::persisted(&*node.disk.engine).unwrap();
                let applied = node.machine.published().applied.index;
                assert!(durable.is_none_or(|durable| durable.applied.index <= applied));
                self.decide_version(id);
            }
            Step::Leases => {
                let requests = node.scan_leases(clock);
                if !requests.is_empty() {
                    self.checks.record_revocations(requests, self.now);
                    self.disturb_revocation(id);
                }
            }
        }
        Ok(())
    }

    /// A leader raises the cluster version to the highest one that all members support, if it can reach them all.
    fn decide_version(&mut self, id: u64) {
        let clock = self.clock(id);
        let Some(node) = self.slots[&id].node.as_deref() else {
            return;
        };
        if node.driver.status().role != Role::Leader {
            return;
        }
        let published = node.machine.published();
        let Some(decided) = self.allowed_version(&published.members) else {
            return;
        };
        if published.cluster_version.is_none_or(|now| now < decided) {
            self.node(id).unwrap().raise_version(decided, clock);
        }
    }

    /// The highest version that all members support, if all of them are up.
    fn allowed_version(&self, members: &Members) -> Option<Version> {
        let versions = members.iter().map(|member| {
            let slot = self.slots.get(&member.id)?;
            slot.node.as_ref().map(|_| slot.server)
        });
        version::next_cluster_version(None, versions, &version::Downgrade::default())
    }

    /// Runs a member's raft thread after each of its steps, and dispatches the outputs.
    pub(crate) fn run_raft_thread(&mut self, id: u64) {
        let clock = self.clock(id);
        let Some(node) = self.node(id) else {
            return;
        };
        match node.run_raft_round(clock) {
            Ok(out) => self.dispatch_outputs(id, out),
            Err(died) => return self.handle_death(id, &died),
        }
        if self
            .node(id)
            .is_some_and(|node| std::mem::take(&mut node.elected))
        {
            self.disturb_leader(id);
        }
        self.check(id);
        self.schedule(id);
    }

    fn schedule(&mut self, id: u64) {
        let Some(slot) = self.slots.get_mut(&id) else {
            return;
        };
        let Some(node) = slot.node.as_deref() else {
            return;
        };
        let life = node.life;
        let disk = slot.slow_disk;
        let wanted = [
            (!node.appends.is_empty(), Step::Write, disk),
            (!node.fetches.is_empty(), Step::Fetch, disk),
            (!node.to_apply.is_empty(), Step::Apply, slot.slow_apply),
            (node.machine.compaction_pending(), Step::Compact, 20 * MILLI),
            (!node.fragmented.is_empty(), Step::Defragment, 20 * MILLI),
        ];
        for (wanted, step, most) in wanted {
            let slot = self.slots.get_mut(&id).unwrap();
            if wanted && slot.scheduled.insert(step, life).is_none() {
                let delay = self.rng.random_range(most / 10..=most);
                self.schedule_after(delay, Event::Member(id, life, step));
            }
        }
    }

    fn dispatch_outputs(&mut self, id: u64, out: NodeOutput) {
        for message in out.send {
            self.send(message);
        }
        for (sender, ok) in out.taken {
            let member = id;
            self.schedule_after(MILLI, Event::Taken { sender, member, ok });
        }
        for reader in out.reads {
            let clock = self.clock(id);
            let Some(node) = self.slots[&id].node.as_deref() else {
                return;
            };
            match reader {
                Reader::Client(operation) => {
                    let request = &self.clients.operations[operation].request;
                    let outcome = clients::read(node, request);
                    self.send_response(operation, outcome);
                }
                Reader::Holder(lease, since) if node.renew(lease, since, clock) => {
                    self.report.renewed += 1;
                    let until = self.now + self.clients.lease_time;
                    self.checks.record_renewal(lease, until);
                }
                Reader::Holder(..) => {}
            }
        }
    }

    fn send(&mut self, message: Message) {
        match self.network.decide_fate(&mut self.rng, &message, self.now) {
            Fate::Lost => self.drop_message(&message),
            Fate::Arrives(delay, again) => {
                if let Some(again) = again {
                    self.schedule_after(again, Event::Deliver(Box::new(message.clone())));
                }
                self.schedule_after(delay, Event::Deliver(Box::new(message)));
            }
        }
    }

    /// Drops a message. If it carries a snapshot, its sender is notified.
    fn drop_message(&mut self, message: &Message) {
        self.report.lost += 1;
        if message.r#type() == MessageType::MsgSnap {
            let (sender, member) = (message.from(), message.to());
            let ok = false;
            self.schedule_after(MILLI, Event::Taken { sender, member, ok });
        }
    }

    fn deliver(&mut self, message: Box<Message>) {
        let (from, to) = (message.from(), message.to());
        let now = self.now;
        let Some(slot) = self.slots.get(&to).filter(|slot| slot.node.is_some()) else {
            return self.drop_message(&message);
        };
        if slot.paused > now {
            let delay = slot.paused - now + self.rng.random_range(0..MILLI);
            self.schedule_after(delay, Event::Deliver(message));
            return;
        }
        let mut state = None;
        if message.r#type() == MessageType::MsgSnap {
            state = self.sent_state(from, &message);
            if state.is_none() {
                // Its sender crashed meanwhile, and with it the connection.
                return self.drop_message(&message);
            }
        }
        self.report.delivered += 1;
        if state.is_some() {
            self.disturb_install(to);
        }
        let mut out = NodeOutput::default();
        self.node(to).unwrap().step(*message, state, &mut out);
        self.dispatch_outputs(to, out);
        self.run_raft_thread(to);
    }

    fn sent_state(&mut self, from: u64, message: &Message) -> Option<Arc<Buckets>> {
        let index = message.snapshot.as_ref()?.metadata.as_ref()?.index();
        self.node(from)?.sends.get(&index).cloned()
    }

    fn handle_applied(&mut self, id: u64, applied: crate::node::Applied) {
        let node = self.slots[&id].node.as_deref().unwrap();
        self.checks.applied_batch(node, &applied, self.now);
        for (waits, reply) in applied.replies {
            if let Waiter::Client(operation) = waits {
                let outcome = match reply {
                    Ok(reply) => Outcome::Done(convert::of_reply(reply)),
                    Err(error) => clients::error_outcome(error),
                };
                self.send_response(operation, outcome);
            }
        }
        for change in applied.members {
            self.apply_member_change(&change);
        }
        if applied.removed_self {
            self.schedule_after(PARTING, Event::Part(id));
        }
    }

    /// Shuts down a removed member. If at most two members remain, they must first know of the removal, or they may
    /// wait for its vote forever. Users are advised to keep the other members up when they shrink a small cluster.
    fn stop_removed(&mut self, id: u64) {
        let mut stay = self.slots.values().filter(|slot| !slot.removed);
        let knows = |slot: &Slot| {
            let node = slot.node.as_deref();
            node.is_some_and(|node| node.machine.published().members.is_removed(id))
        };
        if stay.clone().count() < 3 && !stay.all(knows) {
            return self.schedule_after(PARTING, Event::Part(id));
        }
        self.stop_member(id, Crash::Kill);
        if let Some(slot) = self.slots.remove(&id) {
            self.parted.insert(id, slot.persisted);
        }
    }

    /// Follows a membership change: starts a new member, and eventually shuts down a removed one.
    fn apply_member_change(&mut self, change: &MemberChange) {
        match change {
            // Each member reports the change. Only the first report counts.
            MemberChange::Add(member)
                if !self.slots.contains_key(&member.id)
                    && !self.parted.contains_key(&member.id)
                    && self.keeper.started.insert(member.id) =>
            {
                self.add_slot(member.id, Disk::join(member.id), version::SERVER);
                self.schedule_after(100 * MILLI, Event::Start(member.id));
            }
            MemberChange::Remove(id) => {
                if let Some(slot) = self.slots.get_mut(id)
                    && !std::mem::replace(&mut slot.removed, true)
                {
                    if let Some(node) = slot.node.as_deref_mut() {
                        node.cancel_crashes();
                    }
                    self.schedule_after(5 * SECOND, Event::Part(*id));
                }
            }
            _ => {}
        }
    }

    fn check(&mut self, id: u64) {
        let ups: Vec<&Node> = self
            .slots
            .values()
            .filter_map(|slot| slot.node.as_deref())
            .collect();
        let Some(node) = ups.iter().find(|node| node.id == id) else {
            return;
        };
        let version = node.machine.published().cluster_version;
        assert!(
            version <= Some(self.slots[&id].server),
            "member {id} is of version {}, and the cluster of {version:?}",
            self.slots[&id].server
        );
        let status = node.driver.status();
        let downs = self.slots.iter().filter(|(_, slot)| slot.node.is_none());
        let downs = downs.map(|(id, slot)| (*id, slot.persisted));
        let parted = self.parted.iter().map(|(id, last)| (*id, *last));
        let downs = downs.chain(parted).collect();
        self.checks.step(node, &status, &downs, &ups);
    }

    // Clients.

    /// A client begins an operation, with any member that serves.
    fn begin_operation(&mut self, client: u64) {
        if self.heals {
            return;
        }
        let serving = self.serving_members();
        if serving.is_empty() {
            let delay = self.rng.random_range(50 * MILLI..200 * MILLI);
            self.schedule_after(delay, Event::Think(client));
            return;
        }
        let member = serving[self.rng.random_range(0..serving.len())];
        self.begin(client, member);
    }

    fn begin(&mut self, client: u64, member: u64) {
        let request = self.clients.request(&mut self.rng);
        let operation = self.clients.operations.len();
        self.clients.operations.push(Operation {
            client,
            member,
            request,
            start: self.now,
            end: None,
            outcome: Outcome::Unknown,
        });
        let delay = self.on_the_way();
        self.schedule_after(delay, Event::Ask { member, operation });
        self.schedule_after(REQUEST_TIMEOUT, Event::GiveUp(operation));
    }

    fn on_the_way(&mut self) -> Time {
        self.rng.random_range(50 * MICRO..2 * MILLI)
    }

    /// Members that clients may use. Learners are excluded, because they serve few requests.
    pub(crate) fn serving_members(&self) -> Vec<u64> {
        let ups = self.slots.iter().filter_map(|(id, slot)| {
            let node = slot.node.as_deref()?;
            let members = &node.machine.published().members;
            let votes = members.get(*id).is_some_and(|own| !own.is_learner);
            (node.serving && votes).then_some(*id)
        });
        ups.collect()
    }

    fn handle_request(&mut self, member: u64, operation: usize) {
        let clock = self.slots.get(&member).map(|_| self.clock(member));
        let paused = self.slots.get(&member).map_or(0, |slot| slot.paused);
        if paused > self.now {
            let delay = paused - self.now;
            self.schedule_after(delay, Event::Ask { member, operation });
            return;
        }
        let request = self.clients.operations[operation].request.clone();
        let node = self.node(member).filter(|node| node.serving);
        let (Some(node), Some(clock)) = (node, clock) else {
            // The connection is refused.
            return self.send_response(operation, Outcome::Refused(checker::Refusal::Other));
        };
        if let Request::Range {
            serializable: true, ..
        } = request
        {
            let outcome = clients::read(node, &request);
            return self.send_response(operation, outcome);
        }
        if clients::is_read_only(&request) {
            node.read(Reader::Client(operation))
        } else {
            node.propose(
                convert::to_entry(&request),
                Waiter::Client(operation),
                clock,
            )
        }
        self.run_raft_thread(member);
    }

    fn send_response(&mut self, operation: usize, outcome: Outcome) {
        let delay = self.on_the_way();
        self.schedule_after(delay, Event::Answer(operation, Box::new(outcome)));
    }

    fn handle_response(&mut self, operation: usize, outcome: Outcome) {
        let recorded = &mut self.clients.operations[operation];
        if recorded.end.is_some() {
            // The client has timed out.
            return;
        }
        recorded.end = Some(self.now);
        let client = recorded.client;
        if let Outcome::Done(response) = &outcome {
            self.report.answered += 1;
            self.clients.record_response(response);
        }
        self.clients.operations[operation].outcome = outcome;
        self.next(client);
    }

    fn give_up(&mut self, operation: usize) {
        let recorded = &mut self.clients.operations[operation];
        if recorded.end.is_none() {
            recorded.end = Some(self.now);
            let client = recorded.client;
            self.next(client);
        }
    }

    fn next(&mut self, client: u64) {
        let delay = self.rng.random_range(20 * MILLI..400 * MILLI);
        self.schedule_after(delay, Event::Think(client));
    }

    /// The holder of a lease renews it at the leader that some member reports, sometimes too late.
    fn renew(&mut self, lease: i64) {
        if self.heals {
            return;
        }
        let delay = self.rng.random_range(200 * MILLI..4 * SECOND);
        self.schedule_after(delay, Event::Renew(lease));
        let serving = self.serving_members();
        if serving.is_empty() {
            return;
        }
        let asked = serving[self.rng.random_range(0..serving.len())];
        let leader = self.node(asked).unwrap().driver.status().leader;
        let Some(slot) = self
            .slots
            .get(&leader)
            .filter(|slot| slot.paused <= self.now)
        else {
            return;
        };
        if slot.node.is_some() {
            let clock = self.clock(leader);
            let node = self.node(leader).unwrap();
            node.read(Reader::Holder(lease, clock));
            self.run_raft_thread(leader);
        }
    }

    /// A client polls its watch stream: it opens the stream, reads responses, or moves to another member.
    fn watch(&mut self, session: usize) {
        let delay = match self.rng.random_range(0..10) {
            0 => self.rng.random_range(0..3 * SECOND),
            _ => self.rng.random_range(0..200 * MILLI),
        };
        self.schedule_after(delay, Event::Watch(session));
        let serving = self.serving_members();
        let other = if serving.is_empty() {
            None
        } else {
            Some(serving[self.rng.random_range(0..serving.len())])
        };
        let (moves, asks) = (self.rng.random_bool(0.02), self.rng.random_bool(0.1));
        let now = self.now;
        let session = &mut self.sessions[session];
        let Some((id, life)) = session.member() else {
            if let Some(id) = other {
                let node = self.slots.get_mut(&id).unwrap().node.as_deref_mut();
                session.open(node.unwrap());
            }
            return;
        };
        let slot = self.slots.get_mut(&id);
        if slot.as_ref().is_some_and(|slot| slot.paused > now) {
            return;
        }
        let node = slot.and_then(|slot| slot.node.as_deref_mut());
        let Some(node) = node.filter(|node| node.life == life) else {
            return session.close(None, now);
        };
        session.take(node, now);
        if asks {
            session.ask_progress(node);
        }
        if moves && !self.heals {
            session.close(Some(node), now);
        }
    }

    // The end.

    /// The final recovery, without faults: all members converge, new requests succeed, and every watcher receives all
    /// events.
    fn heal(&mut self) {
        self.heals = true;
        self.report.seconds = self.now / SECOND;
        self.repair_all();
        let end = self.now + HEALING;
        let mut last = None;
        while self.now < end {
            let until = self.now + QUIET;
            self.run_until(until);
            let at_rest = self.converged_index();
            if at_rest.is_some() && at_rest == last {
                break;
            }
            last = at_rest;
        }
        assert!(
            last.is_some(),
            "the cluster does not come to rest: {}",
            self.describe()
        );
        // A recovered cluster must serve requests. Removed members may not have noticed their removal yet.
        let mut members = self.serving_members();
        members.retain(|id| !self.slots[id].removed);
        let first = self.clients.operations.len();
        for (client, member) in (0..).zip(members) {
            self.begin(CLIENTS + client, member);
        }
        let until = self.now + 2 * QUIET;
        self.run_until(until);
        for operation in &self.clients.operations[first..] {
            assert!(
                operation.outcome != Outcome::Unknown,
                "no response to {operation:?}: {}",
                self.describe()
            );
        }
        let rest = self.converged_index();
        assert!(rest.is_some(), "{}", self.describe());
    }

    /// The cluster's applied index, if all members have reached it.
    fn converged_index(&self) -> Option<u64> {
        let applied = self.checks.last_applied();
        let nodes = self.slots.values().filter(|slot| !slot.removed);
        let at = |slot: &Slot| {
            // A member that is still paused has not converged, although its state does not change.
            let node = slot.node.as_deref().filter(|_| slot.paused <= self.now)?;
            Some((
                node.machine.published().applied.index,
                node.driver.status().leader,
            ))
        };
        let all: Option<Vec<_>> = nodes.map(at).collect();
        let all = all?;
        let (_, leader) = *all.first()?;
        (leader != 0 && all.iter().all(|one| *one == (applied, leader))).then_some(applied)
    }

    fn describe(&self) -> String {
        let nodes = self
            .slots
            .iter()
            .map(|(id, slot)| match slot.node.as_deref() {
                Some(node) => format!("{:?} serves: {}\n", node.driver.status(), node.serving),
                None => format!("{id} is down\n"),
            });
        nodes.collect()
    }

    /// Checks that the cluster ends with the version that its members allow.
    fn check_version(&mut self) {
        let mut nodes = self.slots.values().filter(|slot| !slot.removed);
        let node = nodes.find_map(|slot| slot.node.as_deref()).unwrap();
        let published = node.machine.published();
        let (now, allowed) = (
            published.cluster_version,
            self.allowed_version(&published.members),
        );
        let members: Vec<u64> = published.members.iter().map(|member| member.id).collect();
        assert_eq!(now, allowed, "of {members:?}: {}", self.describe());
        self.report.raised = self.checks.versions.len() as u64;
    }

    /// Compares the members, and checks the history.
    fn judge(mut self) -> Report {
        let now = self.now;
        // Reopen the streams of members that are gone, and drain all streams.
        for session in &mut self.sessions {
            let (id, life) = session.member().unwrap_or_default();
            let slot = self.slots.get_mut(&id);
            let node = slot.and_then(|slot| slot.node.as_deref_mut());
            match node.filter(|node| node.life == life) {
                Some(node) => take_all(session, node, now),
                None => session.close(None, now),
            }
            if session.member().is_none() {
                let mut slots = self.slots.values_mut();
                let node = slots.find_map(|slot| slot.node.as_deref_mut());
                let node = node.unwrap();
                session.open(node);
                take_all(session, node, now);
            }
        }
        for slot in self.slots.values_mut().filter(|slot| !slot.removed) {
            let node = slot.node.as_deref_mut().unwrap();
            while node.compact() {}
            self.checks.compare(node, self.checks.last_applied());
            self.report.snapshots += node.installed as u64;
        }
        self.check_version();
        let reached = self.checks.revision();
        let sessions = std::mem::take(&mut self.sessions).into_iter();
        let history = History {
            operations: std::mem::take(&mut self.clients.operations),
            watches: sessions.flat_map(|one| one.into_records(reached)).collect(),
            log: self.checks.log(),
            ..History::default()
        };
        let summary = checker::check(&history).unwrap_or_else(|violation| panic!("{violation}"));
        self.report.operations = history.operations.len() as u64;
        self.report.leaders = self.checks.leaders.len() as u64;
        self.report.entries = self.checks.last_applied();
        self.report.add_summary(&summary);
        self.report
    }
}

/// Reads all responses that a member has for a stream.
fn take_all(session: &mut Session, node: &mut Node, now: Time) {
    for _ in 0..MAX_TAKES {
        session.take(node, now);
        if node.hub.gauges().pending_events == 0 && !node.hub.is_behind() {
            break;
        }
    }
    session.take(node, now);
}

fn period_of(step: Step) -> Option<(Step, Time)> {
    match step {
        Step::Tick => Some((step, TICK.as_nanos() as u64)),
        Step::Leases => Some((step, LEASE_SCAN.as_nanos() as u64)),
        Step::Housekeeping => Some((step, HOUSEKEEPING_INTERVAL)),
        Step::Write | Step::Fetch | Step::Apply | Step::Compact | Step::Defragment => None,
    }
}

pub(crate) fn member(id: u64) -> Member {
    Member {
        id,
        peer_urls: vec![format!("http://m{id}:2380")],
        name: format!("m{id}"),
        ..Member::default()
    }
}
