//! Simulates a fixed range of seeds. `CAIRN_SIM` sets their number, `CAIRN_SIM_SEED` the first one. `make sim` uses
//! other seeds. Repeat a failed seed with `make sim SEED=...`, and add it to [`REGRESSION_SEEDS`] once you understand it.

use crate::{Report, Settings, World};

/// Worlds in the gate: a minute or less, depending on the machine's load.
const RUNS: u64 = 400;
/// The first seed.
const FIRST: u64 = 1_885_287_434_158_107;
/// Seeds that once found a bug: an injected bug of etcd (see `BUGS.md`), or one of ours.
const REGRESSION_SEEDS: &[(&str, u64)] = &[
    ("etcd #13766 #15220 #17529 #17780 #18089 #18667 #19179", 0),
    ("etcd #15271 #20221", 1),
    ("etcd #14370", 2),
    ("etcd #20418", 3),
    ("a snapshot after which watchers miss events", 4),
    ("etcd #14685", 6),
    ("etcd #18055", 9),
    ("votes that leave before they are durable", 13),
];

fn run(seed: u64) -> Report {
    println!("make sim SEED={seed}");
    World::new(seed, Settings::default()).run()
}

fn setting(name: &str) -> Option<u64> {
    std::env::var(name).ok().map(|value| value.parse().unwrap())
}

#[test]
fn invariants_hold_under_random_faults() {
    let first = setting("CAIRN_SIM_SEED").unwrap_or(FIRST);
    let runs = setting("CAIRN_SIM").unwrap_or(RUNS);
    let mut total = Report::default();
    for seed in first..first + runs {
        total.add(&run(seed));
    }
    println!("{runs} worlds: {total}");
    if runs < RUNS / 10 {
        return;
    }

    // A world without activity would pass every check.
    assert!(total.operations >= 20 * total.seconds, "{total}");
    assert!(total.answered > total.operations / 2, "{total}");
    assert!(5 * total.total_faults() >= total.seconds, "{total}");
    assert!(
        total.crashes > 3 * runs && total.leaders > 2 * runs,
        "{total}"
    );
    assert!(
        total.snapshots > runs && total.refused_starts > 0,
        "{total}"
    );
    assert!(total.unknown_done > runs && total.expired > runs, "{total}");
    assert!(total.renewed > 5 * runs, "{total}");
    assert!(
        total.faults.contains_key("removal of the leader of two"),
        "{total}"
    );
    assert!(total.progress > 50 * runs, "{total}");
    // All five faults that hit a new leader occur.
    let is_new_leader_fault = |name: &&&str| name.contains("new leader");
    assert_eq!(
        total.faults.keys().filter(is_new_leader_fault).count(),
        5,
        "{total}"
    );
    // In some worlds, members of the previous version are replaced one by one.
    assert!(total.cluster_versions > runs + runs / 5, "{total}");
}

#[test]
fn regression_seeds_pass() {
    for (name, seed) in REGRESSION_SEEDS {
        println!("{name}");
        run(*seed);
    }
}

/// Without this control, the tests above might check nothing.
#[test]
#[should_panic]
fn disks_that_skip_sync_violate_invariants() {
    for seed in 0..20 {
        let settings = Settings {
            disks_skip_sync: true,
            ..Settings::default()
        };
        World::new(seed, settings).run();
    }
}

#[test]
fn world_without_faults_has_no_crashes() {
    let settings = Settings {
        faults: false,
        ..Settings::default()
    };
    let report = World::new(1, settings).run();
    assert_eq!(report.total_faults(), 0);
    assert!(report.crashes == 0 && report.unknown_done == 0, "{report}");
}

#[test]
fn same_seed_gives_same_report() {
    assert_eq!(run(7), run(7));
}
