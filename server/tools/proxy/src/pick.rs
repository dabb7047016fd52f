//! Picks the endpoint for the next connection: by RFC 2782's rules for SRV records, otherwise round-robin.

use std::sync::{
    Arc,
    atomic::{AtomicBool, AtomicUsize, Ordering},
};

use tokio::sync::{Notify, Semaphore};

/// The percentage of connections that go to endpoints of weight 0 when others have a weight. RFC 2782 only asks for a
/// very small chance. The value is the same as in etcd.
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
pub(crate) struct EndpointState {
    endpoint: Endpoint,
    pub address: String,
    reachable: AtomicBool,
    /// Limits the connections that have not received a byte from this endpoint yet.
    pub unanswered_permits: Arc<Semaphore>,
    /// Number of connections that wait for a permit of `unanswered_permits`.
    pub queued_count: AtomicUsize,
    /// Number of connections that got a response.
    pub answered_count: AtomicUsize,
    /// Notified to close all connections that wait for a response or a permit.
    pub close_unanswered: Notify,
}

impl EndpointState {
    pub fn host(&self) -> &str {
        &self.endpoint.host
    }

    pub fn port(&self) -> u16 {
        self.endpoint.port
    }

    pub fn is_reachable(&self) -> bool {
        self.reachable.load(Ordering::Acquire)
    }

    /// Records whether the endpoint is reachable, and returns whether that changed.
    pub fn set_reachable(&self, reachable: bool) -> bool {
        self.reachable.swap(reachable, Ordering::AcqRel) != reachable
    }
}

/// All endpoints.
#[derive(Debug)]
pub(crate) struct EndpointPool {
    all: Vec<EndpointState>,
    /// Counts the round-robin picks.
    turn: AtomicUsize,
}

impl EndpointPool {
    /// Each endpoint allows `max_unanswered` connections that have no response yet.
    pub fn new(endpoints: Vec<Endpoint>, max_unanswered: usize) -> Self {
        let endpoint_state = |endpoint: Endpoint| EndpointState {
            address: endpoint.address(),
            endpoint,
            reachable: AtomicBool::new(true),
            unanswered_permits: Arc::new(Semaphore::new(max_unanswered)),
            queued_count: AtomicUsize::new(0),
            answered_count: AtomicUsize::new(0),
            close_unanswered: Notify::new(),
        };
        Self {
            all: endpoints.into_iter().map(endpoint_state).collect(),
            turn: AtomicUsize::new(0),
        }
    }

    pub fn all(&self) -> &[EndpointState] {
        &self.all
    }

    /// The index of the next endpoint; `None` if none is reachable.
    pub fn pick(&self) -> Option<usize> {
        self.pick_with_random(|bound| rand::random_range(0..bound))
    }

    /// Like `pick`, with the source of randomness given: `random(bound)` returns a number in `0..bound`.
    fn pick_with_random(&self, mut random: impl FnMut(u32) -> u32) -> Option<usize> {
        let reachable = || (0..self.all.len()).filter(|&index| self.all[index].is_reachable());
        let endpoint = |index: usize| &self.all[index].endpoint;
        let best_priority = reachable().map(|index| endpoint(index).priority).min()?;
        let (weighted, weightless): (Vec<usize>, Vec<usize>) = reachable()
            .filter(|&index| endpoint(index).priority == best_priority)
            .partition(|&index| endpoint(index).weight > 0);

        // Endpoints of weight 0 take turns. If others have a weight, RFC 2782 still gives them a small share.
        let uses_round_robin =
            weighted.is_empty() || (!weightless.is_empty() && random(100) < WEIGHTLESS_PERCENT);
        if uses_round_robin {
            let turn = self.turn.fetch_add(1, Ordering::Relaxed);
            return Some(weightless[turn % weightless.len()]);
        }

        // Draw a point in the sum of all weights, and find the endpoint whose share contains it.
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

    /// Endpoints with these priorities and weights.
    fn pool(priorities_and_weights: &[(u16, u16)]) -> EndpointPool {
        let endpoints = priorities_and_weights
            .iter()
            .map(|&(priority, weight)| Endpoint {
                host: "h".to_owned(),
                port: 1,
                priority,
                weight,
            });
        let max_unanswered = 1;
        EndpointPool::new(endpoints.collect(), max_unanswered)
    }

    #[test]
    fn weightless_endpoints_use_round_robin() {
        let (priority, weight) = (0, 0);
        let pool = pool(&[(priority, weight); 3]);
        let no_randomness = |_| panic!("nothing is left to chance");
        let picked: Vec<_> = (0..4)
            .map(|_| pool.pick_with_random(no_randomness))
            .collect();
        assert_eq!(picked, [Some(0), Some(1), Some(2), Some(0)]);
        // An unreachable endpoint is skipped. `set_reachable` reports a change only the first time.
        assert!(pool.all()[0].set_reachable(false));
        assert!(!pool.all()[0].set_reachable(false));
        let picked: Vec<_> = (0..2)
            .map(|_| pool.pick_with_random(no_randomness))
            .collect();
        assert!(!picked.contains(&Some(0)), "{picked:?}");
        // Without a reachable endpoint, there is nothing to pick.
        for endpoint_state in pool.all() {
            endpoint_state.set_reachable(false);
        }
        assert_eq!(pool.pick_with_random(no_randomness), None);
    }

    #[test]
    fn lowest_reachable_priority_is_used() {
        // (priority, weight): endpoint 0 is only a fallback for the other two.
        let pool = pool(&[(20, 0), (10, 0), (10, 0)]);
        for _ in 0..4 {
            assert_ne!(pool.pick(), Some(0));
        }
        pool.all()[1].set_reachable(false);
        pool.all()[2].set_reachable(false);
        assert_eq!(pool.pick(), Some(0));
    }

    #[test]
    fn picks_are_proportional_to_weight() {
        // (priority, weight): the weights are 3, 1 and 0.
        let pool = pool(&[(0, 3), (0, 1), (0, 0)]);
        // The first random number selects the weighted endpoints. The second is a point in the sum of their weights.
        let pick = |number: u32| {
            let mut numbers = [WEIGHTLESS_PERCENT, number].into_iter();
            pool.pick_with_random(|bound| {
                let number = numbers.next().unwrap();
                assert!(number < bound);
                number
            })
        };
        let picked: Vec<_> = (0..4).map(pick).collect();
        assert_eq!(picked, [Some(0), Some(0), Some(0), Some(1)]);
        // A first number below `WEIGHTLESS_PERCENT` selects the endpoint of weight 0.
        assert_eq!(pool.pick_with_random(|_| 0), Some(2));
    }

    #[test]
    fn ipv6_address_gets_brackets() {
        let address = |host: &str| Endpoint::new(host.to_owned(), 1).address();
        assert_eq!(address("a.example."), "a.example.:1");
        assert_eq!(address("::1"), "[::1]:1");
    }
}
