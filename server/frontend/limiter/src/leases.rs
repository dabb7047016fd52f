//! Which client has which lease. The log does not record that, so a member knows it only of the leases that were granted
//! through it since its start.

use std::collections::BTreeMap;

use parking_lot::Mutex;

use crate::Held;

/// Leases that one sweep checks.
const LEASES_PER_SWEEP: usize = 4096;

/// The leases that count for an account.
#[derive(Default)]
pub struct Leases(Mutex<State>);

#[derive(Default)]
struct State {
    held: BTreeMap<i64, Held>,
    /// The ID at which the next sweep begins; `None` for the first.
    next: Option<i64>,
}

impl Leases {
    /// Counts a lease that was granted.
    pub fn insert(&self, id: i64, held: Held) {
        self.0.lock().held.insert(id, held);
    }

    /// Stops counting a lease that was revoked.
    pub fn remove(&self, id: i64) {
        self.0.lock().held.remove(&id);
    }

    /// Checks the next few leases, and stops counting those that expired or were revoked through another member.
    pub fn sweep(&self, exists: impl Fn(i64) -> bool) {
        let state = &mut *self.0.lock();
        let mut ids = state
            .held
            .range(state.next.unwrap_or(i64::MIN)..)
            .map(|(id, _)| *id);
        let ended: Vec<i64> = ids
            .by_ref()
            .take(LEASES_PER_SWEEP)
            .filter(|id| !exists(*id))
            .collect();
        state.next = ids.next();
        for id in ended {
            state.held.remove(&id);
        }
    }
}
