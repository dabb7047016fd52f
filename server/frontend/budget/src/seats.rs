//! The seats of `fairShare`: a pool that identities share by their weights, while at least two of them call.

use std::{sync::Arc, time::Duration};

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::{
    Client, Held,
    pool::{Pool, Use},
};

/// Seats are limited only for this long after two different identities have called.
const CONTENTION_WINDOW: Duration = Duration::from_secs(10);

/// The capacity of a server, in the seats that running calls occupy. Its clients come from [`Client::weighted`].
#[derive(Debug)]
pub struct Seats {
    pool: Arc<Pool>,
    count: u32,
    /// The last two identities that have called, the later one first, each with the time of its last call.
    callers: Mutex<[Option<(u64, Instant)>; 2]>,
}

impl Seats {
    /// All seats are free.
    pub fn new(count: u32) -> Self {
        Self {
            pool: Pool::with_reserve(count as usize, 0),
            count,
            callers: Mutex::default(),
        }
    }

    /// Takes seats for a call, unless it would have to wait.
    pub fn try_take(&self, client: Client, seats: u32, now: Instant) -> Option<Held> {
        let mut callers = self.callers.lock();
        let previous = callers[0].replace((client.identity, now));
        if previous.is_some_and(|(identity, _)| identity != client.identity) {
            callers[1] = previous;
        }
        let is_contended = callers[1].is_some_and(|(_, at)| now < at + CONTENTION_WINDOW);
        drop(callers);

        let seats = seats.min(self.count) as usize;
        if is_contended || self.pool.has_waiters() {
            self.pool.try_take(client, Use::Work, seats)
        } else {
            Some(self.pool.hold(client, Use::Work, seats))
        }
    }

    /// Waits for the seats that [`Seats::try_take`] has refused.
    pub async fn take(&self, client: Client, seats: u32) -> Held {
        let seats = seats.min(self.count);
        self.pool.take(client, seats as usize).await
    }
}
