//! The default size of the budget.

use sysinfo::{Pid, Process, ProcessRefreshKind, ProcessesToUpdate, System};
use tracing::warn;

/// The default budget is the machine's or the cgroup's total memory divided by this.
const DEFAULT_DIVISOR: u64 = 2;
/// The minimum default budget, so that large requests can be served.
const MIN_DEFAULT_BYTES: u64 = 64 << 20;
/// The budget if the size of the memory cannot be read.
const FALLBACK_BYTES: u64 = 512 << 20;

/// The default budget: a part of the machine's memory or of the cgroup limit.
pub fn default_bytes() -> u64 {
    match usable_bytes() {
        Ok(usable) => (usable / DEFAULT_DIVISOR).max(MIN_DEFAULT_BYTES),
        Err(error) => {
            warn!(%error, "could not determine the available memory; set --cairn-client-memory-bytes");
            FALLBACK_BYTES
        }
    }
}

/// The memory limit of this process's cgroup, if it is known and lower than the machine's memory.
pub fn cgroup_limit() -> Option<u64> {
    let (machine, limit) = machine_bytes_and_limit().ok()?;
    (limit < machine).then_some(limit)
}

/// The machine's memory, or the limit of this process's cgroup if that is lower.
fn usable_bytes() -> Result<u64, sysinfo::Error> {
    machine_bytes_and_limit().map(|(machine, limit)| machine.min(limit))
}

fn machine_bytes_and_limit() -> Result<(u64, u64), sysinfo::Error> {
    let mut system = System::new()?;
    system.refresh_memory();
    let pid = Pid::from_u32(std::process::id());
    let refresh_kind = ProcessRefreshKind::nothing();
    let remove_dead_processes = false;
    system.refresh_processes_specifics(
        ProcessesToUpdate::Some(&[pid]),
        remove_dead_processes,
        refresh_kind,
    );
    let limit = system
        .process(pid)
        .and_then(Process::cgroup_limits)
        .map_or(u64::MAX, |cgroup| cgroup.total_memory);
    Ok((system.total_memory(), limit))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn default_budget_fits_available_memory() {
        let usable = usable_bytes().unwrap();
        assert!((MIN_DEFAULT_BYTES..usable).contains(&default_bytes()));
    }
}
