//! Fair shares. A running call takes seats. A client may take any free seat, and its share of the seats even when none is
//! free. So a client with few calls never waits here, and the queues inside the server stay short for it.

use std::{collections::VecDeque, sync::Arc, time::Duration};

use parking_lot::Mutex;
use rustc_hash::FxHashMap;
use tokio::{sync::oneshot, time::Instant};

/// A client has no limit until another one calls, and again after this time without one.
const CONTENTION: Duration = Duration::from_secs(10);
/// A queue of this length, or of a higher power of two, is cleared of cancelled calls.
const MIN_CLEARED: usize = 1024;

#[derive(Default)]
pub(crate) struct Shares(Mutex<State>);

#[derive(Default)]
struct State {
    /// `None` while fair shares are off.
    seats: Option<u32>,
    taken: u64,
    /// The clients that have seats, by account. A client that waits has at least one, so its own calls wake it.
    clients: FxHashMap<u64, Client>,
    weights: u64,
    last_call: Option<(u64, Instant)>,
    contended_until: Option<Instant>,
}

struct Client {
    weight: u64,
    taken: u64,
    queue: VecDeque<(u64, oneshot::Sender<()>)>,
}

impl Shares {
    pub fn set_seats(&self, seats: Option<u32>) {
        self.0.lock().seats = seats;
    }

    /// Asks for `width` seats. `None` while fair shares are off.
    pub fn ask(self: &Arc<Self>, id: u64, weight: u32, width: u32, now: Instant) -> Option<Seat> {
        let state = &mut *self.0.lock();
        let width = u64::from(width.min(state.seats?));
        if let Some((_, at)) = state
            .last_call
            .replace((id, now))
            .filter(|(last, _)| *last != id)
        {
            state.contended_until = Some(at + CONTENTION);
        }
        let client = state.clients.entry(id).or_insert_with(|| {
            state.weights += u64::from(weight);
            Client {
                weight: weight.into(),
                taken: 0,
                queue: VecDeque::new(),
            }
        });
        let is_next = client.queue.is_empty();
        let mut seat = Seat {
            shares: Arc::clone(self),
            id,
            width,
            grant: None,
        };
        let is_free = state.is_within_share(id, width) || state.has_free(width, now);
        let client = state.clients.get_mut(&id)?;
        if is_next && is_free {
            client.taken += width;
            state.taken += width;
        } else {
            let length = client.queue.len();
            if length >= MIN_CLEARED && length.is_power_of_two() {
                client.queue.retain(|(_, grant)| !grant.is_closed());
            }
            let (grant, granted) = oneshot::channel();
            client.queue.push_back((width, grant));
            seat.grant = Some(granted);
        }
        Some(seat)
    }

    fn release(&self, id: u64, width: u64) {
        let now = Instant::now();
        let state = &mut *self.0.lock();
        let Some(client) = state.clients.get_mut(&id) else {
            return;
        };
        client.taken -= width;
        state.taken -= width;
        while state.grant_next(id, |state, width| state.is_within_share(id, width)) {}
        if let Some(client) = state.clients.get(&id).filter(|client| client.taken == 0) {
            state.weights -= client.weight;
            state.clients.remove(&id);
        }
        // While a seat is free, there are fewer clients than seats.
        while state.has_free(1, now)
            && let Some(id) = state.furthest_behind()
            && state.grant_next(id, |state, width| state.has_free(width, now))
        {}
    }
}

impl State {
    fn has_free(&self, width: u64, now: Instant) -> bool {
        let is_contended = self.contended_until.is_some_and(|until| now < until);
        let seats = self.seats.filter(|_| is_contended);
        seats.is_none_or(|seats| self.taken + width <= seats.into())
    }

    fn is_within_share(&self, id: u64, width: u64) -> bool {
        let seats = u64::from(self.seats.unwrap_or_default());
        self.clients.get(&id).is_some_and(|client| {
            client.taken == 0 || client.taken + width <= seats * client.weight / self.weights
        })
    }

    /// The waiting client with the fewest seats for its weight.
    fn furthest_behind(&self) -> Option<u64> {
        let waiting = self.clients.iter().filter(|(_, of)| !of.queue.is_empty());
        let found =
            waiting.min_by(|(_, a), (_, b)| (a.taken * b.weight).cmp(&(b.taken * a.weight)));
        found.map(|(id, _)| *id)
    }

    /// Takes the first call out of a client's queue, if its width `fits`.
    fn grant_next(&mut self, id: u64, fits: impl Fn(&Self, u64) -> bool) -> bool {
        let first = self.clients.get(&id).and_then(|of| of.queue.front());
        if !first.is_some_and(|(width, _)| fits(self, *width)) {
            return false;
        }
        if let Some(client) = self.clients.get_mut(&id)
            && let Some((width, grant)) = client.queue.pop_front()
            && grant.send(()).is_ok()
        {
            client.taken += width;
            self.taken += width;
        }
        true
    }
}

/// The seats of a call, or its place in the queue.
pub(crate) struct Seat {
    shares: Arc<Shares>,
    id: u64,
    width: u64,
    /// `None` once the call knows that it has the seats.
    grant: Option<oneshot::Receiver<()>>,
}

impl Seat {
    pub fn is_granted(&self) -> bool {
        self.grant.is_none()
    }

    pub async fn wait(&mut self) {
        if let Some(grant) = &mut self.grant {
            // The queue drops a sender only after its receiver.
            let _ = grant.await;
            self.grant = None;
        }
    }
}

impl Drop for Seat {
    fn drop(&mut self) {
        // A call that is cancelled may have been granted its seats a moment before.
        let has_seats = self.grant.take().is_none_or(|mut grant| {
            grant.close();
            grant.try_recv().is_ok()
        });
        if has_seats {
            self.shares.release(self.id, self.width);
        }
    }
}
