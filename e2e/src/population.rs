//! Populations: many processes that use one member at once. A seed draws what they do, how they share names, and what
//! the member may use. [`twin`] gives the same population to Cairn and to etcd.

mod member;
mod process;
pub mod twin;
mod wire;

use rand::{Rng, SeedableRng, rngs::StdRng, seq::IndexedRandom};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

pub use self::{
    member::{add_users, log_in},
    process::{as_user, watch},
};

const MAX_PROCESSES: usize = 20_000;
/// The part of the limit of open files that a population may fill. Cairn keeps more in reserve than etcd does.
const USABLE_PERCENT_OF_FILES: u64 = 85;
/// etcd is killed with half as many.
const MAX_PROCESSES_PER_MIB: usize = 20;
const VALUE_BYTES: usize = 10_000;
/// The processes of one role together read at most about this many keys in a round.
const MAX_READ_KEYS: usize = 90_000;
/// The paused processes together have this many watchers.
const PAUSED_WATCHERS: usize = 20_000;

/// What a process does in each round. Afterwards it reads one key, unless it is paused or slow.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Role {
    /// It gets an event.
    Watch,
    /// It renews its lease.
    Renew,
    /// It does both of these.
    Agent,
    /// It takes and releases a lock that others want too.
    Lock,
    /// It reads all data in pages.
    Page,
    /// It reads all data in one response.
    List,
    /// It opens several streams of all data, and reads the last one first.
    Stream,
    /// It writes the key that the paused ones watch.
    Write,
    /// It has many watchers, and has stopped reading its socket.
    Pause,
    /// It asks for all data several times, over a slow link.
    ReadSlowly,
}

/// What is run once on Cairn and once on etcd.
#[derive(Clone, Debug)]
pub struct Population {
    /// How many processes have each role.
    pub roles: Vec<(Role, usize)>,
    /// The processes share this many addresses.
    pub addresses: usize,
    /// They share this many users. With none, authentication is off.
    pub users: usize,
    /// They share this many client certificates. `None` is without TLS.
    pub certificates: Option<usize>,
    /// Whether every second process connects to etcd's `grpc-proxy`.
    pub has_proxy: bool,
    /// Whether all connect again at once before the last round.
    pub reconnects: bool,
    /// The number of keys of the data. They are deleted at the end.
    pub keys: usize,
    /// The member's limit of open files.
    pub files: u64,
    /// The member's limit of memory.
    pub memory_mib: Option<u64>,
    /// The size of the member's volume.
    pub volume_mib: Option<u64>,
}

/// Raises this process's limit of open files as far as allowed, and returns it.
pub fn raise_file_limit() -> u64 {
    let Rlimit { maximum, .. } = getrlimit(Resource::Nofile);
    let current = maximum;
    setrlimit(Resource::Nofile, Rlimit { current, maximum }).unwrap();
    maximum.unwrap_or(u64::MAX)
}

impl Population {
    /// The same seed gives the same population, unless this machine's limit of open files is too low for it.
    pub fn draw(seed: u64) -> Self {
        let rng = &mut StdRng::seed_from_u64(seed);
        let files = (*[4096, 32_768, 32_768].choose(rng).unwrap()).min(raise_file_limit());
        let most = MAX_PROCESSES.min((files * USABLE_PERCENT_OF_FILES / 100) as usize);
        // Each order of magnitude is equally likely, and the limit itself is not rare.
        let fleet = (30.0 * 1000_f64.powf(rng.random())) as usize;
        let keys = *[300, 300, 300, 300, 300, 3000, 3000, 15_000]
            .choose(rng)
            .unwrap();

        let mut roles = vec![(Role::Write, 1)];
        for (role, max, reads) in [
            (Role::Lock, 50, 0),
            (Role::Page, 12, 3),
            (Role::List, 6, 1),
            (Role::Stream, 4, 3 * process::STREAMS),
            (Role::Pause, 20, 0),
            (Role::ReadSlowly, 3, 0),
        ] {
            let max = max.min(MAX_READ_KEYS / (keys * reads).max(1));
            if rng.random_bool(0.4) && max > 0 {
                roles.push((role, rng.random_range(max.div_ceil(2)..=max)));
            }
        }
        let memory_mib = *[None, Some(256), Some(512), Some(1024)]
            .choose(rng)
            .unwrap();
        let most = memory_mib.map_or(most, |mib| most.min(mib as usize * MAX_PROCESSES_PER_MIB));
        let fleet = fleet.min(most - roles.iter().map(|(_, count)| count).sum::<usize>());
        let watching = fleet * rng.random_range(0..=4) / 4;
        roles.extend([(Role::Watch, watching), (Role::Renew, fleet - watching)]);
        roles.retain(|(_, count)| *count > 0);

        let certificates = *[None, None, None, Some(0), Some(1), Some(3)]
            .choose(rng)
            .unwrap();
        Self {
            roles,
            addresses: *[1, 1, 8, MAX_PROCESSES].choose(rng).unwrap(),
            users: *[0, 0, 1, 20].choose(rng).unwrap(),
            certificates,
            has_proxy: rng.random_bool(0.3) && certificates.is_none(),
            reconnects: rng.random_bool(0.3),
            keys,
            files,
            memory_mib,
            // The volume is in memory, and would count towards that limit.
            volume_mib: [512, 2048]
                .choose(rng)
                .copied()
                .filter(|_| memory_mib.is_none()),
        }
    }

    /// The role of each process.
    fn processes(&self) -> impl Iterator<Item = Role> {
        (self.roles.iter()).flat_map(|(role, count)| std::iter::repeat_n(*role, *count))
    }

    fn watchers_per_paused_process(&self) -> usize {
        PAUSED_WATCHERS
            / self
                .processes()
                .filter(|role| *role == Role::Pause)
                .count()
                .max(1)
    }
}
