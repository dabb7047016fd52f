//! Finds the most nodes for which a store keeps writes and their events fast, over a cycle of compaction.

use e2e::Kind;

use super::store::{LoadedStore, Setup};
use crate::report::Report;

const MAX_P99_MILLIS: f64 = 100.0;
/// Two loads that the search tries are this factor apart. Each try takes minutes.
const STEP: f64 = 1.25;
/// Loads are rounded to this many nodes, and the search ends below [`MIN_NODES`].
const NODES_UNIT: u32 = 50;
const MIN_NODES: u32 = 200;
/// A generator that is busier than this may itself have caused a failure.
const MAX_GENERATOR_CPU_SHARE: f64 = 0.85;

/// The goals, as multiples of etcd's figures.
const MIN_CAPACITY_RATIO: u32 = 5;
const MAX_DISK_RATIO: f64 = 1.0;

/// The most nodes that have passed, and the fewest that have failed.
#[derive(Clone, Copy, Default)]
struct Bounds {
    passed: Option<u32>,
    failed: Option<u32>,
}

impl Bounds {
    /// Records a result, and returns the next load to try: a step up or down, until the result changes.
    fn record(&mut self, nodes: u32, has_passed: bool) -> Option<u32> {
        let (bound, factor) = if has_passed {
            (&mut self.passed, STEP)
        } else {
            (&mut self.failed, 1.0 / STEP)
        };
        *bound = Some(nodes);
        let next = (f64::from(nodes) * factor / f64::from(NODES_UNIT)).round() as u32 * NODES_UNIT;
        let is_open = self.passed.is_none() || self.failed.is_none();
        (is_open && next >= MIN_NODES).then_some(next)
    }
}

/// Searches from the nodes of `setup` on. If etcd is among the `stores`, Cairn begins at its goal.
pub async fn compare(report: &mut Report, stores: &[Kind], mut setup: Setup) {
    let mut capacities = Vec::new();
    for &kind in stores {
        let (bounds, written_gib) = search(report, kind, setup).await;
        let (passed, failed) = (bounds.passed.unwrap_or(0), bounds.failed.unwrap());
        report.print(&format!(
            "  {kind:?} carries {passed} nodes, and not {failed}"
        ));
        capacities.push((f64::from(passed), f64::from(failed)));
        if kind == Kind::Etcd && passed > 0 && stores.contains(&Kind::Cairn) {
            setup.nodes = passed;
            compare_disk_writes(report, setup, written_gib).await;
        }
        setup.nodes = MIN_NODES.max(passed * MIN_CAPACITY_RATIO);
    }

    if let [(theirs, their_failure), (ours, _)] = capacities[..] {
        // etcd's capacity lies anywhere below the load that has failed, so only that load proves a ratio.
        let (ratio, proven) = (ours / theirs, ours / their_failure);
        report.print(&format!("  ratio {ratio:.2}, at least {proven:.2}"));
        let goal = f64::from(MIN_CAPACITY_RATIO);
        report.check_limit("etcd's share of the capacity", 1.0 / ratio, 1.0 / goal);
    }
}

/// Runs Cairn at etcd's capacity. Above it, etcd's run ends early, and the two would not have done the same work.
async fn compare_disk_writes(report: &mut Report, setup: Setup, etcd_written_gib: f64) {
    let figures = LoadedStore::fill(Kind::Cairn, setup).await.run().await;
    figures.print(report, Kind::Cairn, setup.nodes);
    let ratio = figures.usage.written_gib / etcd_written_gib;
    let what = "bytes to the disk, as a multiple of etcd's";
    report.print(&format!("  {what}: {ratio:.2}"));
    report.check_limit(what, ratio, MAX_DISK_RATIO);
}

/// Each load has a new store, and one try. Also returns the GiB that the largest load that passed wrote to the disk.
async fn search(report: &mut Report, kind: Kind, setup: Setup) -> (Bounds, f64) {
    let (mut bounds, mut written_gib) = (Bounds::default(), f64::NAN);
    let mut next = Some(setup.nodes);
    while let Some(nodes) = next {
        let mut store = LoadedStore::fill(kind, Setup { nodes, ..setup }).await;
        let figures = store.run().await;
        figures.print(report, kind, nodes);

        let has_passed = figures.p99_millis() < MAX_P99_MILLIS;
        if has_passed {
            written_gib = figures.usage.written_gib;
        } else if figures.generator_cpu_share > MAX_GENERATOR_CPU_SHARE {
            report.print("  the generator's core was full, so the store may carry more");
        }
        next = bounds.record(nodes, has_passed);
    }
    (bounds, written_gib)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn search_ends_on_both_sides_of_the_capacity_from_any_start() {
        for capacity in (0..30_000).step_by(170) {
            for start in [MIN_NODES, 5000] {
                let mut bounds = Bounds::default();
                let mut next = Some(start);
                while let Some(nodes) = next {
                    next = bounds.record(nodes, nodes <= capacity);
                }
                let (passed, failed) = (bounds.passed.unwrap_or(0), bounds.failed.unwrap());
                assert!((passed..failed).contains(&capacity));
                assert!(failed <= MIN_NODES.max(passed * 5 / 4 + NODES_UNIT));
            }
        }
    }
}
