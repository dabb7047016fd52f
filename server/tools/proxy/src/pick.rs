//! Picks the endpoint for the next connection: by RFC 2782's rules for SRV records, otherwise round-robin.

use std::sync::{
    Arc,
    atomic::{AtomicBool, AtomicUsize, Ordering},
};

use tokio::sync::{Notify, Semaphore};

/// The percentage of connections for endpoints of weight 0, when others have a weight. RFC 2782 gives them a very small
/// chance; the value is etcd's.
const WEIGHTLESS_PERCENT: u32 = 1;

/// The address of a member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Endpoint {
    /// Its host name or address.
    pub host: String,
    /// Its port.
    pub port: u16,
    /// The SRV priority. Only reachable endpoints with the lowest value are used.
    pub priority: u16,
    /// The SRV weight: its share of the connections. 0 means a very small share.
    pub weight: u16,
}

impl Endpoint {
    /// An endpoint without priority or weight.
    pub fn new(host: String, port: u16) -> Self {
        Self {
            host,
            port,
            priority: 0,
            weight: 0,
        }
    }

    /// The address for dialing and for logs.
    pub fn address(&self) -> String {
        if self.host.contains(':') {
            format!("[{}]:{}", self.host, self.port)
        } else {
            format!("{}:{}", self.host, self.port)
        }
    }
}

/// An endpoint, and whether it was reachable at the last attempt.
#[derive(Debug)]
pub(crate) struct Remote {
    endpoint: Endpoint,
    pub address: String,
    active: AtomicBool,
    /// Permits for connections that have received no byte from it yet.
    pub unanswered: Arc<Semaphore>,
    /// Number of connections that wait for a permit.
    pub queued: AtomicUsize,
    /// Number of connections that got a response.
    pub answered: AtomicUsize,
    /// Closes all connections that wait for a response or a permit.
    pub close_unanswered: Notify,
}

impl Remote {
    pub fn host(&self) -> &str {
        &self.endpoint.host
    }

    pub fn port(&self) -> u16 {
        self.endpoint.port
    }

    pub fn is_active(&self) -> bool {
        self.active.load(Ordering::Acquire)
    }

    /// Records whether it is reachable, and returns whether that changed.
    pub fn set_active(&self, active: bool) -> bool {
        self.active.swap(active, Ordering::AcqRel) != active
    }
}

/// All endpoints.
#[derive(Debug)]
pub(crate) struct Remotes {
    all: Vec<Remote>,
    turn: AtomicUsize,
}

impl Remotes {
    /// Each endpoint allows `max_unanswered` connections that have no response yet.
    pub fn new(endpoints: Vec<Endpoint>, max_unanswered: usize) -> Self {
        let remote = |endpoint: Endpoint| Remote {
            address: endpoint.address(),
            endpoint,
            active: AtomicBool::new(true),
            unanswered: Arc::new(Semaphore::new(max_unanswered)),
            queued: AtomicUsize::new(0),
            answered: AtomicUsize::new(0),
            close_unanswered: Notify::new(),
        };
        Self {
            all: endpoints.into_iter().map(remote).collect(),
            turn: AtomicUsize::new(0),
        }
    }

    pub fn all(&self) -> &[Remote] {
        &self.all
    }

    /// The index of the next endpoint; `None` if none is reachable.
    pub fn pick(&self) -> Option<usize> {
        self.pick_by(|bound| rand::random_range(0..bound))
    }

    /// Like `pick`, with `random(below)` returning a number in `0..below`.
    fn pick_by(&self, mut random: impl FnMut(u32) -> u32) -> Option<usize> {
        let active = || (0..self.all.len()).filter(|&index| self.all[index].is_active());
        let endpoint = |index: usize| &self.all[index].endpoint;
        let lowest_priority = active().map(|index| endpoint(index).priority).min()?;
        let (weighted, weightless): (Vec<usize>, Vec<usize>) = active()
            .filter(|&index| endpoint(index).priority == lowest_priority)
            .partition(|&index| endpoint(index).weight > 0);

        let uses_round_robin =
            weighted.is_empty() || !weightless.is_empty() && random(100) < WEIGHTLESS_PERCENT;
        if uses_round_robin {
            let turn = self.turn.fetch_add(1, Ordering::Relaxed);
            return Some(weightless[turn % weightless.len()]);
        }

        let weight = |index: usize| u32::from(endpoint(index).weight);
        let mut remaining = random(weighted.iter().map(|&index| weight(index)).sum());
        weighted.into_iter().find(|&index| {
            let is_picked = remaining < weight(index);
            remaining = remaining.saturating_sub(weight(index));
            is_picked
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Endpoints from `(priority, weight)`.
    fn remotes(list: &[(u16, u16)]) -> Remotes {
        let endpoints = list.iter().map(|&(priority, weight)| Endpoint {
            host: "h".to_owned(),
            port: 1,
            priority,
            weight,
        });
        Remotes::new(endpoints.collect(), 1)
    }

    #[test]
    fn weightless_endpoints_use_round_robin() {
        let remotes = remotes(&[(0, 0), (0, 0), (0, 0)]);
        let never = |_| panic!("nothing is left to chance");
        let picked: Vec<_> = (0..4).map(|_| remotes.pick_by(never)).collect();
        assert_eq!(picked, [Some(0), Some(1), Some(2), Some(0)]);
        assert!(remotes.all()[0].set_active(false));
        assert!(!remotes.all()[0].set_active(false));
        let picked: Vec<_> = (0..2).map(|_| remotes.pick_by(never)).collect();
        assert!(!picked.contains(&Some(0)), "{picked:?}");
        for remote in remotes.all() {
            remote.set_active(false);
        }
        assert_eq!(remotes.pick_by(never), None);
    }

    #[test]
    fn lowest_reachable_priority_is_used() {
        let remotes = remotes(&[(20, 0), (10, 0), (10, 0)]);
        for _ in 0..4 {
            assert_ne!(remotes.pick(), Some(0));
        }
        remotes.all()[1].set_active(false);
        remotes.all()[2].set_active(false);
        assert_eq!(remotes.pick(), Some(0));
    }

    #[test]
    fn picks_are_proportional_to_weight() {
        let remotes = remotes(&[(0, 3), (0, 1), (0, 0)]);
        // The first number decides between those with weight and those without.
        let pick = |number: u32| {
            let mut numbers = [WEIGHTLESS_PERCENT, number].into_iter();
            remotes.pick_by(|bound| {
                let number = numbers.next().unwrap();
                assert!(number < bound);
                number
            })
        };
        let picked: Vec<_> = (0..4).map(pick).collect();
        assert_eq!(picked, [Some(0), Some(0), Some(0), Some(1)]);
        assert_eq!(remotes.pick_by(|_| 0), Some(2));
    }

    #[test]
    fn ipv6_address_gets_brackets() {
        let address = |host: &str| Endpoint::new(host.to_owned(), 1).address();
        assert_eq!(address("a.example."), "a.example.:1");
        assert_eq!(address("::1"), "[::1]:1");
    }
}
