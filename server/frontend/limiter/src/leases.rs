//! Tracks which client owns which lease. The raft log does not record the owner, so a member knows it only for the
//! leases that were granted through that member since it started.

use std::{collections::BTreeMap, time::Duration};

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::LimitSlot;

/// Leases that one sweep checks.
const LEASES_PER_SWEEP: usize = 4096;
/// How long a grant whose caller has given up may still be applied. It is above the timeout of a request.
const GRANT_PATIENCE: Duration = Duration::from_secs(15);

/// The leases that count for an account.
#[derive(Default)]
pub struct Leases(Mutex<State>);

#[derive(Default)]
struct State {
    /// Each slot, and when its lease must exist at the latest.
    slots: BTreeMap<i64, (LimitSlot, Instant)>,
    /// The lease ID at which the next sweep begins; `None` to begin at the lowest ID.
    resume_sweep_at: Option<i64>,
}

impl Leases {
    /// Counts a lease that was granted.
    pub fn insert(&self, id: i64, slot: LimitSlot) {
        self.0.lock().slots.insert(id, (slot, Instant::now()));
    }

    /// Counts a lease whose grant may or may not be applied. If it is another client's, that client keeps it.
    pub fn insert_uncertain(&self, id: i64, slot: LimitSlot) {
        let due = Instant::now() + GRANT_PATIENCE;
        self.0.lock().slots.entry(id).or_insert((slot, due));
    }

    /// Stops counting a lease that was revoked.
    pub fn remove(&self, id: i64) {
        self.0.lock().slots.remove(&id);
    }

    /// Checks the next batch of leases, and stops counting those for which `exists` is false.
    pub fn sweep(&self, exists: impl Fn(i64) -> bool) {
        let state = &mut *self.0.lock();
        let mut ids = state
            .slots
            .range(state.resume_sweep_at.unwrap_or(i64::MIN)..)
            .map(|(id, (_, due))| (*id, *due));
        let now = Instant::now();
        let ended: Vec<i64> = ids
            .by_ref()
            .take(LEASES_PER_SWEEP)
            .filter(|(id, due)| *due <= now && !exists(*id))
            .map(|(id, _)| id)
            .collect();
        state.resume_sweep_at = ids.next().map(|(id, _)| id);
        for id in ended {
            state.slots.remove(&id);
        }
    }
}
