//! Counts the memory of all streams against one budget.

use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering::Relaxed},
};

use proto::framed::Events;

/// The limit on the memory of all streams together, and its current use.
#[derive(Clone, Debug)]
pub(crate) struct MemoryBudget {
    /// Bytes in use. Bytes that streams share count once.
    held: Arc<AtomicUsize>,
    /// The memory budget, in bytes.
    pub limit: usize,
}

impl MemoryBudget {
    pub fn new(limit: usize) -> Self {
        let held = Arc::default();
        Self { held, limit }
    }

    pub fn held_bytes(&self) -> usize {
        self.held.load(Relaxed)
    }

    pub fn is_full(&self) -> bool {
        self.held_bytes() >= self.limit
    }

    /// Reserves bytes until the result is dropped.
    pub fn reserve(&self, bytes: usize) -> Reservation {
        let mut reservation = Reservation {
            budget: self.clone(),
            bytes: 0,
        };
        reservation.add(bytes);
        reservation
    }

    /// Reserves the memory of `events` until the last stream drops them.
    pub fn reserve_events(&self, events: Events) -> Events {
        let reservation = self.reserve(events.byte_len());
        events.with_guard(reservation)
    }
}

/// Bytes that count against a budget until the reservation is dropped.
#[derive(Debug)]
pub(crate) struct Reservation {
    pub budget: MemoryBudget,
    bytes: usize,
}

impl Reservation {
    pub fn add(&mut self, bytes: usize) {
        self.budget.held.fetch_add(bytes, Relaxed);
        self.bytes += bytes;
    }

    pub fn remove(&mut self, bytes: usize) {
        self.budget.held.fetch_sub(bytes, Relaxed);
        self.bytes -= bytes;
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.budget.held.fetch_sub(self.bytes, Relaxed);
    }
}
