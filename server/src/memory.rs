//! The memory budget for clients, and its shares. The store and its caches use memory in addition.

use sysinfo::{Pid, Process, ProcessRefreshKind, ProcessesToUpdate, System};
use tracing::warn;

/// The default budget is the available memory divided by this.
const DEFAULT_DIVISOR: u64 = 4;
/// The minimum default budget, so that large requests can be served.
const MIN_DEFAULT_BYTES: u64 = 256 << 20;

/// The shares of the budget, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Shares {
    /// Large responses that clients have not read yet (`room.rs`).
    pub large_responses: usize,
    /// Other responses.
    pub responses: usize,
    /// Requests that are being received or waiting to be executed.
    pub requests: usize,
    /// Events queued in watch streams.
    pub events: usize,
}

impl Shares {
    /// Divides a budget of `bytes`.
    pub fn of(bytes: u64) -> Self {
        let eighth = usize::try_from(bytes / 8).unwrap_or(usize::MAX / 8);
        Self {
            large_responses: 2 * eighth,
            responses: 2 * eighth,
            requests: 3 * eighth,
            events: eighth,
        }
    }
}

/// The default budget: a part of the machine's memory or of the cgroup limit.
pub(crate) fn for_clients() -> u64 {
    let usable = usable_bytes().unwrap_or_else(|error| {
        warn!(%error, "could not determine the available memory; using the minimum memory budget for clients");
        0
    });
    (usable / DEFAULT_DIVISOR).max(MIN_DEFAULT_BYTES)
}

fn usable_bytes() -> Result<u64, sysinfo::Error> {
    let mut system = System::new()?;
    system.refresh_memory();
    let own = Pid::from_u32(std::process::id());
    let what = ProcessRefreshKind::nothing();
    system.refresh_processes_specifics(ProcessesToUpdate::Some(&[own]), false, what);
    let group = system.process(own).and_then(Process::cgroup_limits);
    let limit = group.map_or(u64::MAX, |group| group.total_memory);
    Ok(limit.min(system.total_memory()))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn shares_are_all_there_is() {
        let shares = Shares::of(800);
        let Shares {
            large_responses,
            responses,
            requests,
            events,
        } = shares;
        assert_eq!(large_responses + responses + requests + events, 800);
        assert!(for_clients() >= MIN_DEFAULT_BYTES);
        assert!(usable_bytes().unwrap() > MIN_DEFAULT_BYTES);
    }
}
