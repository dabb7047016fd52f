//! The simulated world: an event-driven clock, members, clients and invariants.

mod hosts;
mod recovery;
mod workload;

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BinaryHeap},
};

use checker::Outcome;
use proto::raftpb::Message;
use rand::{Rng, SeedableRng, rngs::StdRng};
use state::{Member, Version, version};

use crate::{
    checks::Checks,
    clients::{Clients, LEASES},
    convert,
    disk::Disk,
    faults::Admin,
    network::Network,
    node::Node,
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
const OLD_VERSION_PROBABILITY: f64 = 0.3;
/// The possible numbers of initial members.
const INITIAL_SIZES: [u64; 8] = [1, 3, 3, 3, 3, 3, 3, 5];
const CLIENTS: u64 = 10;
const SESSIONS: usize = 4;
/// A lease lives for at least this percentage of its TTL, however fast its leader's clock runs.
const MIN_LEASE_PERCENT: u64 = 90;

/// A scheduled event.
#[derive(Debug)]
pub(crate) enum Event {
    /// A step of one incarnation of a member.
    RunStep {
        id: u64,
        incarnation: u64,
        step: Step,
    },
    /// A raft message arrives.
    Deliver(Box<Message>),
    /// The sender of a snapshot learns whether `member` has accepted it.
    SnapshotResult { sender: u64, member: u64, ok: bool },
    /// A member starts.
    Start(u64),
    /// A removed member shuts down.
    StopRemoved(u64),
    /// A request arrives at a member.
    ClientRequest { member: u64, operation: usize },
    /// A response arrives at a client.
    ClientResponse(usize, Box<Outcome>),
    /// A client begins its next operation.
    BeginOperation(u64),
    /// A client's request times out.
    RequestTimeout(usize),
    /// A client polls its watch stream.
    PollWatch(usize),
    /// The holder of a lease renews it.
    RenewLease(i64),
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

struct ScheduledEvent {
    at: Time,
    seq: u64,
    event: Event,
}

impl PartialEq for ScheduledEvent {
    fn eq(&self, other: &Self) -> bool {
        self.seq == other.seq
    }
}

impl Eq for ScheduledEvent {}

impl PartialOrd for ScheduledEvent {
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for ScheduledEvent {
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        (self.at, self.seq).cmp(&(other.at, other.seq))
    }
}

/// A member's machine: it may be up or down, slow, and its clock wrong.
pub(crate) struct Host {
    pub node: Option<Box<Node>>,
    /// The disk, while the member is down.
    disk: Option<Disk>,
    /// The last durable index of its log when it went down.
    persisted: u64,
    /// The speed of its clock, in parts per million of the true speed.
    clock_rate_ppm: u64,
    /// How far its clock jumped.
    pub clock_offset: Time,
    /// Nothing runs until then.
    pub paused_until: Time,
    /// The maximum latency of a log write or read.
    pub max_disk_latency: Time,
    /// Disk I/O hangs until then.
    pub disk_hung_until: Time,
    /// The maximum delay before a batch is applied.
    pub max_apply_delay: Time,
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
    pub disks_skip_sync: bool,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            seconds: 60,
            faults: true,
            disks_skip_sync: false,
        }
    }
}

/// The whole simulation.
pub struct World {
    pub(crate) rng: StdRng,
    pub(crate) now: Time,
    seq: u64,
    incarnations: u64,
    queue: BinaryHeap<Reverse<ScheduledEvent>>,
    pub(crate) hosts: BTreeMap<u64, Host>,
    /// The last durable index of removed members that have shut down. A leader counts their entries until it has
    /// applied the removal. Majorities of the remaining members still intersect then.
    stopped_members: BTreeMap<u64, u64>,
    pub(crate) network: Network,
    pub(crate) admin: Admin,
    clients: Clients,
    sessions: Vec<Session>,
    checks: Checks,
    pub(crate) report: Report,
    pub(crate) settings: Settings,
    /// Whether clocks of this world may jump.
    pub(crate) clocks_jump: bool,
    /// Whether the final recovery has begun.
    is_recovering: bool,
}

impl World {
    /// A new cluster.
    pub fn new(seed: u64, settings: Settings) -> Self {
        let mut rng = StdRng::seed_from_u64(seed);
        let initial_size = INITIAL_SIZES[rng.random_range(0..INITIAL_SIZES.len())];
        let clocks_jump = settings.faults && rng.random_bool(0.3);

        let mut world = Self {
            now: 0,
            seq: 0,
            incarnations: 0,
            queue: BinaryHeap::new(),
            hosts: BTreeMap::new(),
            stopped_members: BTreeMap::new(),
            network: Network::default(),
            admin: Admin::new(initial_size + 1, &mut rng),
            clients: Clients::new(if clocks_jump {
                0
            } else {
                convert::LEASE_SECONDS as u64 * SECOND * MIN_LEASE_PERCENT / 100
            }),
            sessions: (0..SESSIONS).map(|_| Session::new(&mut rng)).collect(),
            checks: Checks::default(),
            report: Report::default(),
            settings,
            clocks_jump,
            is_recovering: false,
            rng,
        };

        let members: Vec<Member> = (1..=initial_size).map(member).collect();
        for id in 1..=initial_size {
            let server = if world.rng.random_bool(OLD_VERSION_PROBABILITY) {
                OLD_SERVER
            } else {
                version::SERVER
            };
            world.add_host(id, Disk::bootstrap(id, &members), server);
            world.start(id);
        }

        for client in 0..CLIENTS {
            world.schedule_after(SECOND, Event::BeginOperation(client));
        }
        for session in 0..SESSIONS {
            world.schedule_after(SECOND, Event::PollWatch(session));
        }
        for lease in 1..=LEASES {
            world.schedule_after(SECOND, Event::RenewLease(lease));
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
        self.recover();
        self.check_final_state()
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
        self.queue.push(Reverse(ScheduledEvent {
            at: self.now + delay,
            seq: self.seq,
            event,
        }));
    }

    fn handle_event(&mut self, event: Event) {
        match event {
            Event::RunStep {
                id,
                incarnation,
                step,
            } => self.step(id, incarnation, step),
            Event::Deliver(message) => self.deliver(message),
            Event::SnapshotResult { sender, member, ok } => {
                if let Some(node) = self.node(sender) {
                    node.driver.report_snapshot(member, ok);
                    self.run_raft_thread(sender);
                }
            }
            Event::Start(id) => self.start(id),
            Event::StopRemoved(id) => self.stop_removed(id),
            Event::ClientRequest { member, operation } => self.handle_request(member, operation),
            Event::ClientResponse(operation, outcome) => self.handle_response(operation, *outcome),
            Event::BeginOperation(client) => self.begin_operation(client),
            Event::RequestTimeout(operation) => self.time_out(operation),
            Event::PollWatch(session) => self.poll_watch(session),
            Event::RenewLease(lease) => self.renew(lease),
            Event::Fault if self.is_recovering => {}
            Event::Fault => self.inject_fault(),
            Event::Repair(repair) => self.repair(repair),
        }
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
