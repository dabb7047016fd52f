//! Fair sharing of the server between clients. Capacity is measured in seats, which each running call occupies. A
//! client may take any free seat. Up to its weighted share, it gets seats even if that exceeds the total. So a client
//! with few calls never waits here, and the queues inside the server stay short for it.

use std::{collections::VecDeque, sync::Arc, time::Duration};

use parking_lot::Mutex;
use rustc_hash::FxHashMap;
use tokio::{sync::oneshot, time::Instant};

/// Seats are limited only for this long after two different clients have called. A lone client has no limit.
const CONTENTION_WINDOW: Duration = Duration::from_secs(10);
/// Canceled calls are removed from a queue when its length reaches this or a higher power of two.
const QUEUE_LENGTH_TO_PRUNE: usize = 1024;

#[derive(Default)]
pub(crate) struct Shares(Mutex<State>);

#[derive(Default)]
struct State {
    /// `None` while fair shares are off.
    seats: Option<u32>,
    taken_seats: u64,
    /// The clients that hold seats, by account ID. A waiting client always holds one, whose release wakes its queue.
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

    /// Takes `seat_count` seats for an account, or queues the call for them. `None` while fair shares are off.
    pub fn request_seats(
        self: &Arc<Self>,
        account_id: u64,
        weight: u32,
        seat_count: u32,
        now: Instant,
    ) -> Option<SeatTicket> {
        let state = &mut *self.0.lock();
        // A call never needs more seats than exist.
        let seat_count = u64::from(seat_count.min(state.seats?));

        // A call of another client makes the server contended.
        if let Some((last_account_id, other_called_at)) = state.last_call.replace((account_id, now))
            && last_account_id != account_id
        {
            state.contended_until = Some(other_called_at + CONTENTION_WINDOW);
        }

        let client = state.clients.entry(account_id).or_insert_with(|| {
            state.total_weight += u64::from(weight);
            Client {
                weight: weight.into(),
                taken_seats: 0,
                queue: VecDeque::new(),
            }
        });
        let is_queue_empty = client.queue.is_empty();
        let mut seat = SeatTicket {
            shares: Arc::clone(self),
            account_id,
            seat_count,
            grant: None,
        };

        let has_capacity =
            state.is_within_share(account_id, seat_count) || state.has_free_seats(seat_count, now);
        let client = state.clients.get_mut(&account_id)?;
        if is_queue_empty && has_capacity {
            client.taken_seats += seat_count;
            state.taken_seats += seat_count;
        } else {
            // Queue the call behind the client's earlier ones. Pruning only at powers of two keeps its average cost
            // low.
            let length = client.queue.len();
            if length >= QUEUE_LENGTH_TO_PRUNE && length.is_power_of_two() {
                client.queue.retain(|(_, grant)| !grant.is_closed());
            }
            let (grant_sender, grant_receiver) = oneshot::channel();
            client.queue.push_back((seat_count, grant_sender));
            seat.grant = Some(grant_receiver);
        }
        Some(seat)
    }

    /// Frees the seats of a finished call, and grants seats to waiting calls.
    fn release(&self, account_id: u64, seat_count: u64) {
        let now = Instant::now();
        let state = &mut *self.0.lock();
        let Some(client) = state.clients.get_mut(&account_id) else {
            return;
        };
        client.taken_seats -= seat_count;
        state.taken_seats -= seat_count;
        // First, the client's own waiting calls get seats, up to its share.
        while state.grant_next(account_id, |state, seat_count| {
            state.is_within_share(account_id, seat_count)
        }) {}
        if let Some(client) = state
            .clients
            .get(&account_id)
            .filter(|client| client.taken_seats == 0)
        {
            state.total_weight -= client.weight;
            state.clients.remove(&account_id);
        }
        // Then free seats go to the least served clients. This search is cheap: there are fewer clients than seats.
        while state.has_free_seats(1, now)
            && let Some(account_id) = state.least_served_client()
            && state.grant_next(account_id, |state, seat_count| {
                state.has_free_seats(seat_count, now)
            })
        {}
    }
}

impl State {
    /// Whether `seat_count` more seats are free. They always are while clients do not contend.
    fn has_free_seats(&self, seat_count: u64, now: Instant) -> bool {
        let is_contended = self.contended_until.is_some_and(|until| now < until);
        match self.seats {
            Some(seats) if is_contended => self.taken_seats + seat_count <= u64::from(seats),
            _ => true,
        }
    }

    /// Whether a client stays within its weighted share with `seat_count` more seats. Its first call always does.
    fn is_within_share(&self, account_id: u64, seat_count: u64) -> bool {
        let seats = u64::from(self.seats.unwrap_or_default());
        self.clients.get(&account_id).is_some_and(|client| {
            client.taken_seats == 0
                || client.taken_seats + seat_count <= seats * client.weight / self.total_weight
        })
    }

    /// The waiting client with the fewest seats for its weight.
    fn least_served_client(&self) -> Option<u64> {
        let waiting = self
            .clients
            .iter()
            .filter(|(_, client)| !client.queue.is_empty());
        // Compare `taken_seats / weight` by cross-multiplying.
        waiting
            .min_by(|(_, a), (_, b)| (a.taken_seats * b.weight).cmp(&(b.taken_seats * a.weight)))
            .map(|(account_id, _)| *account_id)
    }

    /// Grants seats to the first call in a client's queue, if `fits` accepts its seat count. Returns whether a call
    /// left the queue. A canceled call leaves it without taking seats.
    fn grant_next(&mut self, account_id: u64, fits: impl Fn(&Self, u64) -> bool) -> bool {
        let first = self
            .clients
            .get(&account_id)
            .and_then(|client| client.queue.front());
        if !first.is_some_and(|(seat_count, _)| fits(self, *seat_count)) {
            return false;
        }
        if let Some(client) = self.clients.get_mut(&account_id)
            && let Some((seat_count, grant)) = client.queue.pop_front()
            && grant.send(()).is_ok()
        {
            client.taken_seats += seat_count;
            self.taken_seats += seat_count;
        }
        true
    }
}

/// The seats of a call, or its place in the queue.
pub(crate) struct SeatTicket {
    shares: Arc<Shares>,
    account_id: u64,
    seat_count: u64,
    /// Signals that a queued call has been granted its seats; `None` once it holds them.
    grant: Option<oneshot::Receiver<()>>,
}

impl SeatTicket {
    pub fn is_granted(&self) -> bool {
        self.grant.is_none()
    }

    pub async fn wait(&mut self) {
        if let Some(grant) = &mut self.grant {
            // This cannot fail: while the receiver is open, the queue never drops the sender without sending.
            let _ = grant.await;
            self.grant = None;
        }
    }
}

impl Drop for SeatTicket {
    fn drop(&mut self) {
        // A call that is cancelled may have been granted its seats a moment before.
        let has_seats = self.grant.take().is_none_or(|mut grant| {
            grant.close();
            grant.try_recv().is_ok()
        });
        if has_seats {
            self.shares.release(self.account_id, self.seat_count);
        }
    }
}
