//! Finds the most tenants for which a store keeps writes and their events fast, over a compaction.

use e2e::Kind;

use super::store::{LoadedStore, Setup, Turn};
use crate::report::Report;

const MAX_P99_MILLIS: f64 = 100.0;
/// The search ends when the load that fails is at most this multiple of the one that passes.
const RESOLUTION: f64 = 1.25;
/// A generator that is busier than this may itself have caused a failure.
const MAX_GENERATOR_CPU_SHARE: f64 = 0.85;

/// The goals, as multiples of etcd's figures.
const MIN_CAPACITY_RATIO: f64 = 3.0;
const MAX_MEMORY_RATIO: f64 = 1.0 / 3.0;

/// The most tenants that have passed, and the fewest that have failed.
#[derive(Default)]
struct Bounds {
    passed: u32,
    failed: Option<u32>,
}

impl Bounds {
    /// Records a result, and returns the next load to try. It doubles until one fails, and then bisects.
    fn record(&mut self, tenants: u32, has_passed: bool) -> Option<u32> {
        if has_passed {
            self.passed = tenants;
        } else {
            self.failed = Some(tenants);
        }
        let Some(failed) = self.failed else {
            return Some(2 * self.passed);
        };
        let middle = self.passed.midpoint(failed);
        (middle > self.passed && f64::from(failed) > RESOLUTION * f64::from(self.passed))
            .then_some(middle)
    }
}

/// Measures etcd from the tenants of `setup` on, and Cairn from etcd's capacity on.
pub async fn compare(report: &mut Report, name: &str, setup: Setup<'_>, nodes_per_tenant: u32) {
    let (theirs, their_turns) = search(report, Kind::Etcd, setup).await;
    let (ours, our_turns) = search(
        report,
        Kind::Cairn,
        Setup {
            tenants: theirs.passed.max(1),
            ..setup
        },
    )
    .await;

    // etcd's capacity lies anywhere below the load that has failed, so only that load proves a ratio.
    let [ratio, proven] = [theirs.passed, theirs.failed.unwrap()]
        .map(|theirs| f64::from(ours.passed) / f64::from(theirs));
    let [our_nodes, their_nodes] =
        [ours.passed, theirs.passed].map(|tenants| tenants * nodes_per_tenant);
    report.print(&format!("  capacity in nodes: cairn {our_nodes}, etcd {their_nodes}, ratio {ratio:.2}, at least {proven:.2}"));
    report.check_limit(
        &format!("{name}, etcd's share of the capacity"),
        1.0 / proven,
        1.0 / MIN_CAPACITY_RATIO,
    );

    let memory = |turns: &[(u32, Turn)]| {
        let found = turns.iter().find(|(tenants, _)| *tenants == theirs.passed);
        found.map_or(f64::NAN, |(_, turn)| turn.memory_mib)
    };
    let ratio = memory(&our_turns) / memory(&their_turns);
    report.print(&format!("  memory at etcd's capacity: ratio {ratio:.2}"));
    report.check_limit(&format!("{name}, memory"), ratio, MAX_MEMORY_RATIO);
}

/// Returns the capacity in tenants, and the turn of each load. Each has a new store.
async fn search(report: &mut Report, kind: Kind, setup: Setup<'_>) -> (Bounds, Vec<(u32, Turn)>) {
    let mut bounds = Bounds::default();
    let mut turns = Vec::new();
    let mut next = Some(setup.tenants);
    while let Some(tenants) = next {
        let mut store = LoadedStore::fill(kind, Setup { tenants, ..setup }).await;
        let mut run = || {
            let turn = store.run_over_compaction();
            report.print(&format!(
                "  {:<5} {tenants:>3} tenants: {turn}",
                format!("{kind:?}")
            ));
            turn
        };
        let mut turn = run();
        // One stall of the machine must not end the search.
        if turn.p99_millis() >= MAX_P99_MILLIS
            && turn.write_p50_millis < MAX_P99_MILLIS
            && !turn.is_overloaded
        {
            turn = run();
        }

        let has_passed = turn.p99_millis() < MAX_P99_MILLIS;
        let is_delayed = turn.write_p50_millis >= setup.sync_delay.as_secs_f64() * 1e3;
        assert!(
            is_delayed || !has_passed,
            "strace has not delayed the syncs"
        );
        if !has_passed && turn.generator_cpu_share > MAX_GENERATOR_CPU_SHARE {
            report.print("  the generator's core was full, so the store may carry more");
        }
        turns.push((tenants, turn));
        next = bounds.record(tenants, has_passed);
    }
    (bounds, turns)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn search_ends_just_below_the_capacity_from_any_start() {
        for (capacity, start) in (0..200).flat_map(|capacity| [(capacity, 1), (capacity, 50)]) {
            let mut bounds = Bounds::default();
            let mut next = Some(start);
            while let Some(tenants) = next {
                next = bounds.record(tenants, tenants <= capacity);
            }
            assert!(bounds.passed <= capacity);
            assert!(RESOLUTION * f64::from(bounds.passed) >= f64::from(capacity));
        }
    }
}
