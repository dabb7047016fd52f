//! The one scheduler: a limited amount, such as bytes or threads, what each client holds of it, and which client waits.
//!
//! A pool is cut into steps. Below its last four steps no client waits or is refused. Those four are the reserve:
//!
//! ```text
//!  0                                  open   +1      +2      +3      size
//!  ├─────────── any client ────────────┼──────┼───────┴───────┼───────┤
//!                                      a connection that      one more step of each zone
//!                                      holds little           for what cannot wait
//!                                             an identity that holds little
//! ```
//!
//! So a connection that fills the pool stops no other connection of its identity, and an identity stops no other one.
//! Identities with weights have shares instead of a reserve: up to its share, each may take more than is free.
//! No decision looks at bystanders: its cost does not grow with the number of clients.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
};

use parking_lot::Mutex;
use rustc_hash::FxHashMap;
use tokio::{sync::oneshot, task::JoinHandle};

use crate::Client;

/// The number of steps of a pool that [`Pool::of`] makes.
const STEPS: usize = 16;
const RESERVE_STEPS: usize = 4;
/// The precision of an amount that is divided by a weight.
const WEIGHT_BITS: u32 = 20;

/// What an amount is used for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Use {
    /// It stays as long as its client likes, as a connection or a watcher does. The other uses share what it leaves.
    Standing,
    /// A call or a request. It cannot wait, because it is in memory already.
    Request,
    /// What a call can wait for, such as its response or a thread.
    Work,
}

#[derive(Debug)]
pub(crate) struct Pool {
    size: usize,
    step: usize,
    /// What any client may take for [`Use::Work`] now. It changes only under the lock, and is read without it.
    free: AtomicUsize,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    /// By [`Use`].
    used: [usize; 3],
    /// What has become free for the first waiter. Without this claim, small amounts would overtake a large one forever.
    claimed: usize,
    /// Neither map lists a client that holds nothing and does not wait.
    identities: FxHashMap<u64, Identity>,
    connections: FxHashMap<Client, Share>,
    /// The identities that wait, by [`Identity::rank`].
    waiting: BTreeSet<(usize, u64)>,
    arrivals: u64,
    /// The sum over `identities`.
    weights: usize,
}

#[derive(Debug, Default)]
struct Identity {
    held: usize,
    weight: usize,
    /// Fair queuing: a waiter's turn comes after what its connection holds, and has waited for before.
    queue: BTreeMap<Turn, Waiter>,
    /// The position of the waiter that was served last.
    served: usize,
}

/// The position of a waiter in the queue of its identity, and its arrival.
type Turn = (usize, u64);

/// What one connection holds and waits for.
#[derive(Debug, Default, PartialEq, Eq)]
struct Share {
    held: [usize; 3],
    waiting: usize,
}

#[derive(Debug)]
struct Waiter {
    client: Client,
    amount: usize,
    grant: oneshot::Sender<Held>,
}

/// An amount that counts for a client until this is dropped.
#[derive(Debug)]
pub struct Held {
    pool: Arc<Pool>,
    pub(crate) client: Client,
    purpose: Use,
    amount: usize,
}

impl Pool {
    /// A pool whose last quarter is its reserve.
    pub fn of(size: usize) -> Arc<Self> {
        Self::with_reserve(size - RESERVE_STEPS * (size / STEPS), size / STEPS)
    }

    pub fn with_reserve(open: usize, step: usize) -> Arc<Self> {
        Arc::new(Self {
            size: open + RESERVE_STEPS * step,
            step,
            free: AtomicUsize::new(open),
            state: Mutex::default(),
        })
    }

    /// What the standing amounts leave, and a step of that.
    fn room(&self, state: &State) -> (usize, usize) {
        let standing = state.used[Use::Standing as usize].min(self.size);
        let step = self.step.saturating_sub(standing / STEPS);
        (self.size - standing, step)
    }

    /// The part of the room below the reserve, and how much of the room is used.
    fn open_and_used(&self, state: &State) -> (usize, usize) {
        let (room, step) = self.room(state);
        let used = state.used[Use::Request as usize] + state.used[Use::Work as usize];
        (room.saturating_sub(RESERVE_STEPS * step), used)
    }

    fn largest_in(&self, state: &State) -> usize {
        let (open, _) = self.open_and_used(state);
        open.saturating_sub(self.room(state).1 / 2)
    }

    /// The largest amount that is worth waiting for. It fits while other clients hold a little.
    pub fn largest(&self) -> usize {
        self.largest_in(&self.state.lock())
    }

    /// The rule of this module.
    fn admits(&self, state: &State, client: Client, purpose: Use, amount: usize) -> bool {
        let (_, used) = self.open_and_used(state);
        if client.weight > 0 {
            let own = state.identities.get(&client.identity);
            let share = |own: &Identity| self.size * own.weight / state.weights;
            return used + amount <= self.size
                || own.is_none_or(|own| own.held == 0 || own.held + amount <= share(own));
        }
        let ((size, step), used) = match purpose {
            Use::Standing => ((self.size, self.step), state.used.iter().sum()),
            Use::Request => (self.room(state), used),
            Use::Work => (self.room(state), used + state.claimed),
        };
        // Work frees the other uses, so they must leave room for it. Its own zones end a step earlier.
        let (most, top) = match purpose {
            Use::Standing => (size - RESERVE_STEPS * step, size),
            Use::Request => (size / 2, size),
            Use::Work => (usize::MAX, size.saturating_sub(step)),
        };
        let open = top.saturating_sub(3 * step);
        let fits =
            |held: usize, limit: usize| held + amount <= limit.saturating_sub(used.max(open));
        let beyond_most = (state.used[purpose as usize] + amount).saturating_sub(most);

        let of_connection = || {
            let share = state.connections.get(&client);
            share.map_or(0, |share| share.held[purpose as usize])
        };
        let of_identity = || (state.identities.get(&client.identity)).map_or(0, |own| own.held);
        (beyond_most == 0 && (used + amount <= open || fits(of_connection(), open + step)))
            || (beyond_most <= 2 * step && fits(of_identity(), top))
    }

    /// Whether a client could take an amount of work now.
    pub fn has_room(&self, client: Client, amount: usize) -> bool {
        amount <= self.free.load(Relaxed)
            || self.admits(&self.state.lock(), client, Use::Work, amount)
    }

    /// What no client holds, with the reserve.
    pub fn unused(&self) -> usize {
        (self.size).saturating_sub(self.state.lock().used.iter().sum())
    }

    /// Whether the standing amounts have reached the part of the reserve that is for other identities.
    pub fn is_occupied(&self) -> bool {
        self.state.lock().used[Use::Standing as usize] >= self.size - 3 * self.step
    }

    /// Whether more than the pool is held, and the client's identity holds more than the reserve would give it.
    pub fn is_overdrawn_by(&self, client: Client) -> bool {
        if self.free.load(Relaxed) > 0 {
            return false;
        }
        let state = self.state.lock();
        let identity = state.identities.get(&client.identity);
        state.used.iter().sum::<usize>() > self.size
            && identity.is_some_and(|identity| identity.held > 3 * self.step)
    }

    /// The work that the client's connection holds.
    pub fn work_of(&self, client: Client) -> usize {
        let state = self.state.lock();
        (state.connections.get(&client)).map_or(0, |share| share.held[Use::Work as usize])
    }

    pub fn has_waiters(&self) -> bool {
        !self.state.lock().waiting.is_empty()
    }

    /// Counts an amount even beyond the pool, because it is allocated already.
    pub fn hold(self: &Arc<Self>, client: Client, purpose: Use, amount: usize) -> Held {
        let mut held = self.guard(client, purpose, 0);
        held.resize(amount);
        held
    }

    /// Takes an amount, unless the client would have to wait.
    pub fn try_take(self: &Arc<Self>, client: Client, purpose: Use, amount: usize) -> Option<Held> {
        let mut held = self.guard(client, purpose, 0);
        held.try_grow_to(amount).then_some(held)
    }

    /// Waits for an amount of work. The identity that holds most waits longest, and within it the connection that does.
    pub async fn take(self: &Arc<Self>, client: Client, amount: usize) -> Held {
        if let Some(held) = self.try_take(client, Use::Work, amount) {
            return held;
        }
        let (grant, granted) = oneshot::channel();
        let waiter = Waiter {
            client,
            amount,
            grant,
        };
        let _queued = Queued {
            turn: self.change(|state| state.enqueue(waiter)),
            pool: self,
            client,
        };
        // The pool drops no waiter whose call still waits.
        (granted.await).unwrap_or_else(|_| self.hold(client, Use::Work, amount))
    }

    fn guard(self: &Arc<Self>, client: Client, purpose: Use, amount: usize) -> Held {
        Held {
            pool: Arc::clone(self),
            client,
            purpose,
            amount,
        }
    }

    /// Makes a change, and serves the waiters that are admitted after it.
    fn change<T>(self: &Arc<Self>, change: impl FnOnce(&mut State) -> T) -> T {
        let mut state = self.state.lock();
        let result = change(&mut state);
        let mut grants = Vec::new();
        while let Some(waiter) = self.pop_admitted(&mut state) {
            state.count(waiter.client, Use::Work, 0, waiter.amount);
            let held = self.guard(waiter.client, Use::Work, waiter.amount);
            grants.push((waiter.grant, held));
        }
        let (open, used) = self.open_and_used(&state);
        let free = open.saturating_sub(used + state.claimed);
        self.free.store(free, Relaxed);
        // A grant for a call that was canceled just now is dropped, which takes the lock.
        drop(state);
        for (grant, held) in grants {
            let _ = grant.send(held);
        }
        result
    }

    fn pop_admitted(&self, state: &mut State) -> Option<Waiter> {
        let claimed = std::mem::take(&mut state.claimed);
        let (_, identity) = state.waiting.first()?;
        let (&turn, first) = state.identities.get(identity)?.queue.first_key_value()?;
        // Standing amounts may have grown since it was asked for.
        let (client, amount) = (first.client, first.amount.min(self.largest_in(state)));
        if !self.admits(state, client, Use::Work, amount) {
            let (open, used) = self.open_and_used(state);
            state.claimed = claimed.max(open.saturating_sub(used)).min(amount);
            return None;
        }
        state.edit(client, |identity, _| identity.served = turn.0);
        state.dequeue(client, turn)
    }
}

impl State {
    /// Changes the accounts of a client, and keeps [`State::waiting`] in order.
    fn edit<T>(&mut self, client: Client, edit: impl FnOnce(&mut Identity, &mut Share) -> T) -> T {
        let identity = self.identities.entry(client.identity).or_insert_with(|| {
            self.weights += client.weight as usize;
            Identity {
                weight: client.weight as usize,
                ..Identity::default()
            }
        });
        let share = self.connections.entry(client).or_default();
        if let Some(rank) = identity.rank() {
            self.waiting.remove(&(rank, client.identity));
        }
        let result = edit(identity, share);
        if let Some(rank) = identity.rank() {
            self.waiting.insert((rank, client.identity));
        } else if identity.held == 0 {
            self.weights -= identity.weight;
            self.identities.remove(&client.identity);
        }
        if *share == Share::default() {
            self.connections.remove(&client);
        }
        result
    }

    /// Replaces an amount of a client by another.
    fn count(&mut self, client: Client, purpose: Use, old: usize, new: usize) {
        let replace = |sum: &mut usize| *sum = *sum - old + new;
        replace(&mut self.used[purpose as usize]);
        self.edit(client, |identity, share| {
            replace(&mut identity.held);
            replace(&mut share.held[purpose as usize]);
        });
    }

    fn enqueue(&mut self, waiter: Waiter) -> Turn {
        self.arrivals += 1;
        let arrival = self.arrivals;
        self.edit(waiter.client, |identity, share| {
            share.waiting += waiter.amount;
            let position = identity.served + share.held[Use::Work as usize] + share.waiting;
            identity.queue.insert((position, arrival), waiter);
            (position, arrival)
        })
    }

    fn dequeue(&mut self, client: Client, turn: Turn) -> Option<Waiter> {
        self.edit(client, |identity, share| {
            let waiter = identity.queue.remove(&turn)?;
            share.waiting -= waiter.amount;
            Some(waiter)
        })
    }
}

impl Identity {
    /// What it would hold with its first waiter served, for each unit of its weight. `None` if it does not wait.
    fn rank(&self) -> Option<usize> {
        let (_, first) = self.queue.first_key_value()?;
        Some(match (self.weight, self.held) {
            (0, held) => held + first.amount,
            (_, 0) => 0,
            (weight, held) => ((held + first.amount) << WEIGHT_BITS) / weight,
        })
    }
}

/// Takes a canceled call out of its queue.
struct Queued<'a> {
    pool: &'a Arc<Pool>,
    client: Client,
    turn: Turn,
}

impl Drop for Queued<'_> {
    fn drop(&mut self) {
        (self.pool).change(|state| state.dequeue(self.client, self.turn));
    }
}

impl Held {
    /// Runs `work` on a blocking thread. This counts until the work ends, also if its caller gives up.
    pub fn spawn_blocking<T: Send + 'static>(
        self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> JoinHandle<T> {
        tokio::task::spawn_blocking(move || {
            let _held = self;
            work()
        })
    }

    pub(crate) fn amount(&self) -> usize {
        self.amount
    }

    /// Counts at least this amount, unless its client would have to wait for that.
    pub(crate) fn try_grow_to(&mut self, amount: usize) -> bool {
        let (pool, old) = (&self.pool, self.amount);
        let is_admitted = amount <= old
            || pool.change(|state| {
                // Within a share, nothing is claimed for a large waiter, so nothing may overtake it.
                let own = state.identities.get(&self.client.identity);
                let must_queue = own.is_some_and(|own| own.weight > 0 && !own.queue.is_empty());
                let is_admitted =
                    !must_queue && pool.admits(state, self.client, self.purpose, amount - old);
                if is_admitted {
                    state.count(self.client, self.purpose, old, amount);
                }
                is_admitted
            });
        if is_admitted {
            self.amount = amount.max(old);
        }
        is_admitted
    }

    /// Counts another amount, even beyond the pool.
    pub(crate) fn resize(&mut self, amount: usize) {
        let old = std::mem::replace(&mut self.amount, amount);
        if old != amount {
            (self.pool).change(|state| state.count(self.client, self.purpose, old, amount));
        }
    }

    /// Moves the amount into a new guard, and leaves this one empty.
    pub(crate) fn split_off(&mut self) -> Self {
        let amount = std::mem::take(&mut self.amount);
        self.pool.guard(self.client, self.purpose, amount)
    }
}

impl Drop for Held {
    fn drop(&mut self) {
        self.resize(0);
    }
}

#[cfg(test)]
mod tests {
    use tokio::{sync::mpsc, task::yield_now};

    use super::*;

    fn client(identity: u64, connection: u64) -> Client {
        Client {
            identity,
            connection,
            weight: 0,
        }
    }

    fn take_all(pool: &Arc<Pool>, client: Client, purpose: Use) -> Vec<Held> {
        std::iter::from_fn(|| pool.try_take(client, purpose, 1)).collect()
    }

    #[test]
    fn connection_stops_no_sibling_and_identity_no_other() {
        let pool = Pool::of(1600);
        let greedy = take_all(&pool, client(1, 0), Use::Work);
        let sibling = take_all(&pool, client(1, 1), Use::Work);
        assert_eq!([greedy.len(), sibling.len()], [1200, 50]);

        // However many connections the identity has, its calls and the other identities have room.
        let fleet = (2..1000).flat_map(|number| take_all(&pool, client(1, number), Use::Work));
        let fleet: Vec<Held> = fleet.collect();
        assert_eq!(fleet.len(), 50);
        assert!(pool.try_take(client(1, 0), Use::Request, 100).is_some());
        assert!(pool.try_take(client(1, 0), Use::Standing, 100).is_some());
        assert!(pool.try_take(client(2, 0), Use::Work, 200).is_some());
    }

    #[test]
    fn many_identities_stay_within_the_pool_and_leave_room_for_work() {
        let pool = Pool::of(1600);
        let fill = |purpose| -> Vec<Held> {
            let clients = (0..2000).map(|number| client(number + 2000 * purpose as u64, 0));
            let held = clients.filter_map(|client| pool.try_take(client, purpose, 1));
            held.collect()
        };
        let held = [Use::Standing, Use::Request, Use::Work].map(fill);
        assert_eq!(held.each_ref().map(Vec::len), [1400, 126, 61]);
        drop(held);
        let state = pool.state.lock();
        assert_eq!(state.used, [0; 3]);
        assert!(state.identities.is_empty() && state.connections.is_empty());
    }

    #[tokio::test]
    async fn client_that_holds_least_is_served_first() {
        let pool = Pool::with_reserve(10, 0);
        let (greedy, sibling, other) = (client(1, 0), client(1, 1), client(2, 0));
        let (_little, much) = (
            pool.hold(greedy, Use::Work, 1),
            pool.hold(client(3, 0), Use::Work, 9),
        );
        let (sender, mut granted) = mpsc::unbounded_channel();
        for (number, client) in [greedy, greedy, sibling, other].into_iter().enumerate() {
            let (pool, sender) = (Arc::clone(&pool), sender.clone());
            tokio::spawn(async move { sender.send((number, pool.take(client, 9).await)) });
            yield_now().await;
        }
        assert!(pool.has_waiters() && granted.is_empty());

        drop(much);
        for expected in [3, 2, 0, 1] {
            let (number, _held) = granted.recv().await.unwrap();
            assert_eq!(number, expected);
            yield_now().await;
            assert!(granted.is_empty());
        }
    }

    #[tokio::test]
    async fn small_amounts_do_not_overtake_a_large_one_forever() {
        let pool = Pool::of(1600);
        let mut small = take_all(&pool, client(1, 0), Use::Work);
        let waiting_pool = Arc::clone(&pool);
        let large = tokio::spawn(async move { waiting_pool.take(client(2, 0), 900).await });
        yield_now().await;
        // Each small amount that ends is asked for again at once.
        for _ in 0..1000 {
            small.pop();
            small.extend(pool.try_take(client(1, 0), Use::Work, 1));
        }
        assert!(!pool.has_waiters());
        assert_eq!(large.await.unwrap().amount(), 900);
    }

    #[tokio::test]
    async fn canceled_waiter_leaves_nothing() {
        let (pool, ann) = (Pool::with_reserve(4, 0), client(1, 0));
        let some = pool.hold(ann, Use::Work, 2);
        tokio::select! {
            biased;
            _ = pool.take(ann, 3) => panic!("the pool is full"),
            () = std::future::ready(()) => {}
        }
        assert!(!pool.has_waiters() && pool.has_room(ann, 2));
        drop(some);
        assert!(pool.state.lock().connections.is_empty());
    }
}
