//! The simulated world: an event-driven clock, members, clients and invariants.

mod hosts;
mod lasting;
mod recovery;
mod sites;
mod workload;

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BinaryHeap},
};

use checker::Outcome;
use consensus::health::Answer;
use proto::raftpb::Message;
use rand::{Rng, SeedableRng, rngs::StdRng};
use state::{Member, Version, version};

use crate::{
    checks::Checks,
    clients::{Clients, LEASE_COUNT},
    convert,
    disk::Disk,
    faults::Admin,
    network::Network,
    node::Node,
    report::Report,
    watchers::WatchClient,
};

/// Simulated nanoseconds: either an instant, counted from the start of the world, or a duration.
pub type Time = u64;

pub(crate) const MICRO: Time = 1_000;
pub(crate) const MILLI: Time = 1_000 * MICRO;
/// One simulated second.
pub const SECOND: Time = 1_000 * MILLI;

/// The maximum latency of a log write or read on a healthy disk.
pub(crate) const NORMAL_DISK_LATENCY: Time = 2 * MILLI;
/// The maximum delay before a healthy member applies a committed batch.
pub(crate) const NORMAL_APPLY_DELAY: Time = MILLI;

/// The server version of members that are not upgraded yet.
const OLD_SERVER_VERSION: Version = Version::new(3, 6, 16);
/// The probability that an initial member runs [`OLD_SERVER_VERSION`].
const OLD_VERSION_PROBABILITY: f64 = 0.3;
/// Each world picks its initial number of members from this list. Repeated entries make three the most likely size.
const INITIAL_SIZES: [u64; 8] = [1, 3, 3, 3, 3, 3, 3, 5];
/// The share of worlds that end with faults which are not repaired.
const LASTING_FAULT_PROBABILITY: f64 = 0.4;
const CLIENT_COUNT: u64 = 10;
/// The number of watch streams.
const WATCH_CLIENT_COUNT: usize = 4;
/// A lease lives for at least this percentage of its TTL, however fast its leader's clock runs.
const MIN_LEASE_PERCENT: u64 = 90;

/// A scheduled event.
#[derive(Debug)]
pub(crate) enum Event {
    /// One of a member's threads runs a step. The event is ignored if that incarnation of the member has crashed.
    RunStep {
        id: u64,
        incarnation: u64,
        step: Step,
    },
    /// A raft message arrives.
    Deliver(Box<Message>),
    /// The sender of a snapshot learns whether `member` has accepted it.
    SnapshotResult {
        sender: u64,
        member: u64,
        is_accepted: bool,
    },
    /// `member` gets the answer about the health of `peer`, or gives up.
    PeerHealth {
        member: u64,
        peer: u64,
        answer: Option<Answer>,
    },
    /// `member` notices that the process of `peer` is gone.
    PeerDown { member: u64, peer: u64 },
    /// A member starts.
    Start(u64),
    /// A removed member shuts down.
    StopRemoved(u64),
    /// A request arrives at a member.
    ClientRequest { member: u64, operation: usize },
    /// The response to the operation with this index arrives at its client.
    ClientResponse(usize, Box<Outcome>),
    /// The client with this ID begins its next operation.
    BeginOperation(u64),
    /// The operation with this index times out, unless it has its response.
    RequestTimeout(usize),
    /// The watch client with this index polls its watch stream.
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
    /// Advances raft's clock.
    Tick,
    /// Writes pending entries to the log.
    Write,
    /// Reads entries from the log that raft has evicted from its cache.
    Fetch,
    Apply,
    Compact,
    Defragment,
    /// Flushes the engine, truncates the log, sends watch progress and raises the cluster version.
    Housekeeping,
    /// Scans for expired leases.
    ScanLeases,
}

/// An entry of the event queue. Events with the same time run in the order of scheduling, which keeps runs repeatable.
struct ScheduledEvent {
    due_at: Time,
    sequence: u64,
    event: Event,
}

impl PartialEq for ScheduledEvent {
    fn eq(&self, other: &Self) -> bool {
        self.sequence == other.sequence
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
        (self.due_at, self.sequence).cmp(&(other.due_at, other.sequence))
    }
}

/// The machine of a member. It outlives the member's crashes, and may be slow or have a wrong clock.
pub(crate) struct Host {
    /// The running member; `None` while it is down.
    pub node: Option<Box<Node>>,
    /// The disk, while the member is down.
    disk: Option<Disk>,
    /// The last durable index of its log when it went down.
    durable_index: u64,
    /// The speed of its clock, in parts per million of the true speed.
    clock_rate_ppm: u64,
    /// How far its clock jumped.
    pub clock_offset: Time,
    /// The member is frozen until this time: it runs no step and receives no message.
    pub paused_until: Time,
    /// The maximum latency of a log write or read.
    pub max_disk_latency: Time,
    /// Log writes and reads hang until this time.
    pub disk_hung_until: Time,
    /// The maximum delay before a batch is applied.
    pub max_apply_delay: Time,
    /// Whether the member was removed from the cluster. It keeps running for a while afterwards.
    pub removed: bool,
    /// The version of the server that runs or last ran on this host. A restart may upgrade it.
    server_version: Version,
    /// The steps that are already in the event queue, each with the incarnation that it is for.
    scheduled_steps: BTreeMap<Step, u64>,
}

/// The parameters of a world, besides its seed.
#[derive(Clone, Copy, Debug)]
pub struct Settings {
    /// How long faults are injected, in simulated seconds.
    pub seconds: u64,
    /// Whether faults are injected.
    pub faults: bool,
    /// Whether disks only pretend to sync. A test sets this to prove that the invariant checks notice lost writes.
    pub disks_skip_sync: bool,
    /// Whether the cluster hands over to a standby and back, and is then replaced by force.
    pub changes_sites: bool,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            seconds: 60,
            faults: true,
            disks_skip_sync: false,
            changes_sites: false,
        }
    }
}

/// The whole simulation.
pub struct World {
    pub(crate) rng: StdRng,
    pub(crate) now: Time,
    /// The sequence number of the last scheduled event.
    sequence: u64,
    /// The number of member starts so far. Each start takes the next number as its incarnation.
    last_incarnation: u64,
    queue: BinaryHeap<Reverse<ScheduledEvent>>,
    pub(crate) hosts: BTreeMap<u64, Host>,
    /// The last durable log index of each removed member that has shut down. A leader still counts such a member toward
    /// its quorum until it has applied the removal, so the durability check must count it too.
    durable_index_by_removed_member: BTreeMap<u64, u64>,
    pub(crate) network: Network,
    pub(crate) admin: Admin,
    clients: Clients,
    watch_clients: Vec<WatchClient>,
    checks: Checks,
    pub(crate) report: Report,
    pub(crate) settings: Settings,
    /// Whether clocks of this world may jump.
    pub(crate) allows_clock_jumps: bool,
    /// Whether the last phase has begun, in which faults and new requests stop so that the cluster can converge.
    is_winding_down: bool,
    /// Whether the phase of `lasting.rs` has begun. Only then do clients leave a member that drains them.
    has_lasting_faults: bool,
}

impl World {
    /// Starts a new cluster, and schedules the first events of its clients and the first fault.
    pub fn new(seed: u64, settings: Settings) -> Self {
        let mut rng = StdRng::seed_from_u64(seed);
        let initial_size = INITIAL_SIZES[rng.random_range(0..INITIAL_SIZES.len())];
        let allows_clock_jumps = settings.faults && rng.random_bool(0.3);
        // A clock jump can expire a lease at any time. The lifetime 0 turns off the check for early expiry.
        let min_lease_lifetime = if allows_clock_jumps {
            0
        } else {
            convert::LEASE_SECONDS as u64 * SECOND * MIN_LEASE_PERCENT / 100
        };

        let next_member_id = initial_size + 1;
        let mut world = Self {
            now: 0,
            sequence: 0,
            last_incarnation: 0,
            queue: BinaryHeap::new(),
            hosts: BTreeMap::new(),
            durable_index_by_removed_member: BTreeMap::new(),
            network: Network::default(),
            admin: Admin::new(next_member_id, &mut rng),
            clients: Clients::new(min_lease_lifetime),
            watch_clients: (0..WATCH_CLIENT_COUNT)
                .map(|_| WatchClient::new(&mut rng))
                .collect(),
            checks: Checks::default(),
            report: Report::default(),
            settings,
            allows_clock_jumps,
            is_winding_down: false,
            has_lasting_faults: false,
            rng,
        };

        let members: Vec<Member> = (1..=initial_size).map(member).collect();
        for id in 1..=initial_size {
            let server_version = if world.rng.random_bool(OLD_VERSION_PROBABILITY) {
                OLD_SERVER_VERSION
            } else {
                version::SERVER
            };
            world.add_host(id, Disk::bootstrap(id, &members), server_version);
            world.start(id);
        }

        for client in 0..CLIENT_COUNT {
            world.schedule_after(SECOND, Event::BeginOperation(client));
        }
        for watch_client in 0..WATCH_CLIENT_COUNT {
            world.schedule_after(SECOND, Event::PollWatch(watch_client));
        }
        for lease in 1..=LEASE_COUNT {
            world.schedule_after(SECOND, Event::RenewLease(lease));
        }
        if settings.faults {
            world.schedule_after(2 * SECOND, Event::Fault);
        }
        world
    }

    /// Runs the simulation: faults, then the final recovery, then the history check.
    pub fn run(self) -> Report {
        if self.settings.changes_sites {
            return self.run_with_standby();
        }
        self.run_to_end()
    }

    fn run_to_end(mut self) -> Report {
        let end = self.settings.seconds * SECOND;
        self.run_until(end.max(self.now));
        let has_faults = self.settings.faults;
        self.recover();
        if has_faults
            && !self.settings.changes_sites
            && self.rng.random_bool(LASTING_FAULT_PROBABILITY)
        {
            self.run_lasting_faults();
            self.recover();
        }
        self.check_final_state()
    }

    /// Runs all events that are due up to `end`, in order, and then sets the clock to `end`.
    fn run_until(&mut self, end: Time) {
        while let Some(Reverse(scheduled)) = self.queue.pop() {
            if scheduled.due_at > end {
                self.queue.push(Reverse(scheduled));
                break;
            }
            self.now = self.now.max(scheduled.due_at);
            self.report.events += 1;
            self.handle_event(scheduled.event);
        }
        self.now = end;
    }

    pub(crate) fn schedule_after(&mut self, delay: Time, event: Event) {
        self.sequence += 1;
        self.queue.push(Reverse(ScheduledEvent {
            due_at: self.now + delay,
            sequence: self.sequence,
            event,
        }));
    }

    fn handle_event(&mut self, event: Event) {
        match event {
            Event::RunStep {
                id,
                incarnation,
                step,
            } => self.handle_step(id, incarnation, step),
            Event::Deliver(message) => self.deliver(message),
            Event::SnapshotResult {
                sender,
                member,
                is_accepted,
            } => {
                if let Some(node) = self.node(sender) {
                    node.driver.report_snapshot(member, is_accepted);
                    self.run_raft_thread(sender);
                }
            }
            Event::PeerHealth {
                member,
                peer,
                answer,
            } => self.record_peer_health(member, peer, answer),
            Event::PeerDown { member, peer } => self.report_peer_down(member, peer),
            Event::Start(id) => self.start(id),
            Event::StopRemoved(id) => self.stop_removed(id),
            Event::ClientRequest { member, operation } => self.handle_request(member, operation),
            Event::ClientResponse(operation, outcome) => self.handle_response(operation, *outcome),
            Event::BeginOperation(client) => self.begin_operation(client),
            Event::RequestTimeout(operation) => self.time_out(operation),
            Event::PollWatch(watch_client) => self.poll_watch(watch_client),
            Event::RenewLease(lease) => self.request_lease_renewal(lease),
            Event::Fault if self.is_winding_down => {}
            Event::Fault => self.inject_fault(),
            Event::Repair(repair) => self.repair(repair),
        }
    }
}

/// The membership record of a voter with this ID.
pub(crate) fn member(id: u64) -> Member {
    Member {
        id,
        peer_urls: vec![format!("http://m{id}:2380")],
        name: format!("m{id}"),
        ..Member::default()
    }
}
