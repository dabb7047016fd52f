//! A cluster, its faults and its clients, drawn from a seed.

use std::time::Duration;

use rand::{Rng, SeedableRng, rngs::StdRng, seq::IndexedRandom};

use super::{Fault, HANG};

/// The first fault goes through this list with the seed, so that few consecutive seeds try each one.
const FAULTS: [Fault; 17] = [
    Fault::SlowSyncs(150),
    Fault::CutOff,
    Fault::FreeMebibytes(150),
    HANG,
    Fault::Delayed(400),
    Fault::DeletedData,
    Fault::ZoneLinkCut,
    Fault::SlowSyncs(700),
    Fault::OneWay,
    Fault::Throttled(10),
    Fault::Killed,
    Fault::LostPackets(30),
    Fault::Rejected,
    Fault::SlowSyncs(2000),
    Fault::FreeMebibytes(0),
    Fault::LostPackets(5),
    Fault::ReadOnlyDisk,
];
const FAULT_SECONDS: u64 = 18;
/// A fault that comes and goes is there for the first number of seconds in each period of the second.
const RHYTHMS: [(u64, u64); 2] = [(3, 6), (7, 11)];
/// A second fault may begin this many seconds after the first.
const LATER_SECONDS: u64 = 6;
/// The way of a distant member or client, in one direction.
pub(super) const DISTANCE_MILLIS: u32 = 75;
const BUSY: Duration = Duration::from_millis(250);
const IDLE: Duration = Duration::from_secs(5);

/// What is run once on Cairn and once on etcd. The first member leads at the start.
#[derive(Clone, Debug, Default)]
pub struct Schedule {
    /// The number of voters.
    pub voters: usize,
    /// Whether a learner follows them.
    pub has_learner: bool,
    /// The members that are etcd in both runs.
    pub etcd_members: Vec<usize>,
    /// A member that is far from all others, within the default limits.
    pub distant_member: Option<usize>,
    /// Whether clients use TLS.
    pub has_tls: bool,
    /// Whether clients log in.
    pub has_password: bool,
    /// All faults end after this many seconds.
    pub seconds: u64,
    /// At most one for each member.
    pub faults: Vec<PlannedFault>,
    /// The applications.
    pub clients: Vec<PlannedClient>,
}

/// A fault of one member.
#[derive(Clone, Copy, Debug)]
pub struct PlannedFault {
    /// The member.
    pub member: usize,
    /// What is wrong with it.
    pub fault: Fault,
    /// The second at which it begins.
    pub from: u64,
    /// See [`RHYTHMS`]. Without one, it lasts.
    pub rhythm: Option<(u64, u64)>,
}

/// An application on etcd's Go client.
#[derive(Clone, Copy, Debug)]
pub struct PlannedClient {
    /// Its endpoints.
    pub route: Route,
    /// Whether it is far from all members.
    pub is_far: bool,
    /// The time between two of its puts.
    pub interval: Duration,
    /// Whether it also looks for late writes, and contends for a lock.
    pub is_ordered: bool,
}

/// How a client reaches the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Route {
    /// It has the endpoints of all voters.
    All,
    /// It has only this member's.
    Only(usize),
    /// It has a Service, which first leads to this member.
    Service(usize),
}

impl PlannedFault {
    /// Whether it is there in this second.
    pub fn is_active(&self, second: u64) -> bool {
        let is_on = |since: u64| self.rhythm.is_none_or(|(on, period)| since % period < on);
        second.checked_sub(self.from).is_some_and(is_on)
    }
}

impl Schedule {
    /// The number of voters and learners.
    pub fn members(&self) -> usize {
        self.voters + usize::from(self.has_learner)
    }

    /// The same seed gives the same schedule.
    pub fn draw(seed: u64) -> Self {
        let rng = &mut StdRng::seed_from_u64(seed);
        let fault = match FAULTS[seed as usize % FAULTS.len()] {
            Fault::Rejected if seed.is_multiple_of(2) => Fault::Reset,
            fault => fault,
        };
        // A single member has no peers to lose, and its alarm for a full disk is a documented difference.
        let suits_single = matches!(
            fault,
            Fault::SlowSyncs(_) | Fault::DeletedData | Fault::ReadOnlyDisk | Fault::Throttled(_)
        );
        let sizes = &[1, 3, 3, 3, 5, 5][usize::from(!suits_single)..];
        let voters = *sizes.choose(rng).unwrap();
        let mut schedule = Self {
            voters,
            has_learner: voters > 1 && rng.random_bool(0.2),
            has_tls: rng.random_bool(0.25),
            has_password: rng.random_bool(0.25),
            seconds: FAULT_SECONDS,
            ..Self::default()
        };

        let first = if rng.random() {
            0
        } else {
            rng.random_range(0..schedule.members())
        };
        schedule.add_fault(rng, first, fault, 0);
        if voters > 1 {
            schedule.draw_others(rng, first, fault);
        }
        schedule.draw_clients(rng, first.min(voters - 1));
        schedule
    }

    fn add_fault(&mut self, rng: &mut StdRng, member: usize, fault: Fault, from: u64) {
        let can_end = !matches!(
            fault,
            Fault::DeletedData | Fault::ReadOnlyDisk | Fault::Killed
        );
        let rhythm = RHYTHMS.choose(rng).copied();
        self.faults.push(PlannedFault {
            member,
            fault,
            from,
            rhythm: rhythm.filter(|_| can_end && rng.random_bool(0.4)),
        });
    }

    /// Gives the other members a second fault, a distance, or another program.
    fn draw_others(&mut self, rng: &mut StdRng, first: usize, first_fault: Fault) {
        // Shared storage gives all members the same fault.
        if matches!(first_fault, Fault::SlowSyncs(_)) && rng.random_bool(0.2) {
            let planned = self.faults[0];
            self.faults = (0..self.members())
                .map(|member| PlannedFault { member, ..planned })
                .collect();
            return;
        }

        let mut others: Vec<usize> = (0..self.voters).filter(|other| *other != first).collect();
        if rng.random_bool(0.2) {
            self.etcd_members = others
                .choose_multiple(rng, self.voters / 2)
                .copied()
                .collect();
        }

        if rng.random() {
            // A hung neighbour still answers, and so tests what counts as evidence.
            let (position, fault) = if rng.random() {
                (0, HANG)
            } else {
                (
                    rng.random_range(0..others.len()),
                    *FAULTS.choose(rng).unwrap(),
                )
            };
            let is_full = |fault| matches!(fault, Fault::FreeMebibytes(_));
            let from = *[0, LATER_SECONDS].choose(rng).unwrap();
            if !(is_full(first_fault) && is_full(fault)) {
                self.add_fault(rng, others.remove(position), fault, from);
            }
        }

        others.retain(|other| *other != 0);
        self.distant_member = others.choose(rng).copied().filter(|_| rng.random_bool(0.3));
    }

    fn draw_clients(&mut self, rng: &mut StdRng, faulty: usize) {
        let other = rng.random_range(0..self.voters);
        let third = *[Route::Service(faulty), Route::Only(other)]
            .choose(rng)
            .unwrap();
        for route in [Route::All, Route::Only(faulty), third] {
            let is_idle = route != Route::All && rng.random_bool(0.25);
            self.clients.push(PlannedClient {
                route,
                is_far: route != Route::All && rng.random_bool(0.25),
                interval: if is_idle { IDLE } else { BUSY },
                is_ordered: !is_idle && route != Route::Only(faulty),
            });
        }
    }
}
