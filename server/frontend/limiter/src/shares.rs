//! Fair shares. A running call takes seats. A client may take any free seat, and its share of the seats even when none is
//! free. So a client with few calls never waits here, and the queues inside the server stay short for it.

use std::{collections::VecDeque, sync::Arc, time::Duration};

use parking_lot::Mutex;
use rustc_hash::FxHashMap;
use tokio::{sync::oneshot, time::Instant};

/// A client has no limit until another one calls, and again after this time without one.
const CONTENTION_WINDOW: Duration = Duration::from_secs(10);
/// A queue of this length, or of a higher power of two, is cleared of cancelled calls.
const MIN_PRUNED_QUEUE: usize = 1024;

#[derive(Default)]
pub(crate) struct Shares(Mutex<State>);

#[derive(Default)]
struct State {
    /// `None` while fair shares are off.
    seats: Option<u32>,
    taken_seats: u64,
    /// The clients that have seats, by account. A client that waits has at least one, so its own calls wake it.
    clients: FxHashMap<u64, Client>,
    total_weight: u64,
    /// The account and the time of the latest call.
    last_call: Option<(u64, Instant)>,
    contended_until: Option<Instant>,
}

struct Client {
    weight: u64,
    taken_seats: u64,
    /// The waiting calls, each with the number of seats that it needs.
    queue: VecDeque<(u64, oneshot::Sender<()>)>,
}

impl Shares {
    pub fn set_seats(&self, seats: Option<u32>) {
        self.0.lock().seats = seats;
    }

    /// Asks for `width` seats. `None` while fair shares are off.
    pub fn request_seats(
        self: &Arc<Self>,
        id: u64,
        weight: u32,
        width: u32,
        now: Instant,
    ) -> Option<Seat> {
        let state = &mut *self.0.lock();
        let width = u64::from(width.min(state.seats?));

        // A call of another client makes the server contended.
        if let Some((_, other_called_at)) = state
            .last_call
            .replace((id, now))
            .filter(|(last, _)| *last != id)
        {
            state.contended_until = Some(other_called_at + CONTENTION_WINDOW);
        }

        let client = state.clients.entry(id).or_insert_with(|| {
            state.total_weight += u64::from(weight);
            Client {
                weight: weight.into(),
                taken_seats: 0,
                queue: VecDeque::new(),
            }
        });
        let is_queue_empty = client.queue.is_empty();
        let mut seat = Seat {
            shares: Arc::clone(self),
            id,
            width,
            grant: None,
        };

        let has_capacity = state.is_within_share(id, width) || state.has_free_seats(width, now);
        let client = state.clients.get_mut(&id)?;
        if is_queue_empty && has_capacity {
            client.taken_seats += width;
            state.taken_seats += width;
        } else {
            let length = client.queue.len();
            if length >= MIN_PRUNED_QUEUE && length.is_power_of_two() {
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
        client.taken_seats -= width;
        state.taken_seats -= width;
        while state.grant_next(id, |state, width| state.is_within_share(id, width)) {}
        if let Some(client) = state
            .clients
            .get(&id)
            .filter(|client| client.taken_seats == 0)
        {
            state.total_weight -= client.weight;
            state.clients.remove(&id);
        }
        // While a seat is free, there are fewer clients than seats.
        while state.has_free_seats(1, now)
            && let Some(id) = state.furthest_behind()
            && state.grant_next(id, |state, width| state.has_free_seats(width, now))
        {}
    }
}

impl State {
    fn has_free_seats(&self, width: u64, now: Instant) -> bool {
        let is_contended = self.contended_until.is_some_and(|until| now < until);
        let seats = self.seats.filter(|_| is_contended);
        seats.is_none_or(|seats| self.taken_seats + width <= seats.into())
    }

    fn is_within_share(&self, id: u64, width: u64) -> bool {
        let seats = u64::from(self.seats.unwrap_or_default());
        self.clients.get(&id).is_some_and(|client| {
            client.taken_seats == 0
                || client.taken_seats + width <= seats * client.weight / self.total_weight
        })
    }

    /// The waiting client with the fewest seats for its weight.
    fn furthest_behind(&self) -> Option<u64> {
        let waiting = self
            .clients
            .iter()
            .filter(|(_, client)| !client.queue.is_empty());
        waiting
            .min_by(|(_, a), (_, b)| (a.taken_seats * b.weight).cmp(&(b.taken_seats * a.weight)))
            .map(|(id, _)| *id)
    }

    /// Takes the first call out of a client's queue, if its width `fits`.
    fn grant_next(&mut self, id: u64, fits: impl Fn(&Self, u64) -> bool) -> bool {
        let first = self
            .clients
            .get(&id)
            .and_then(|client| client.queue.front());
        if !first.is_some_and(|(width, _)| fits(self, *width)) {
            return false;
        }
        if let Some(client) = self.clients.get_mut(&id)
            && let Some((width, grant)) = client.queue.pop_front()
            && grant.send(()).is_ok()
        {
            client.taken_seats += width;
            self.taken_seats += width;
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
