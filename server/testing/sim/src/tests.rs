//! Simulates a fixed range of seeds. `CAIRN_SIM` sets their number, `CAIRN_SIM_SEED` the first one. `make sim` uses
//! other seeds. Repeat a failed seed with `make sim SEED=...`, and add it to [`REGRESSION_SEEDS`] once understood.

use crate::{Report, Settings, World};

/// The default number of simulated clusters (worlds). They take a minute or less, depending on the machine's load.
const RUNS: u64 = 400;
/// An arbitrary number. It is fixed, so that the test is repeatable.
const FIRST_SEED: u64 = 1_885_287_434_158_107;
/// (bug, seed that found it). The bug is either a bug of etcd that was injected (see `BUGS.md`), or one of Cairn's.
const REGRESSION_SEEDS: &[(&str, u64)] = &[
    ("etcd #13766 #15220 #17529 #17780 #18089 #18667 #19179", 0),
    ("etcd #15271 #20221", 1),
    ("etcd #14370", 2),
    ("etcd #20418", 3),
    ("a snapshot after which watchers miss events", 4),
    ("etcd #14685", 6),
    ("etcd #18055", 9),
    ("votes that leave before they are durable", 13),
    ("a follower that drains for its slow leader", 1_039_249_878),
    ("a drain that ends on a slow network", 286_525_733),
    ("a handover among equally slow disks", 257_093_041),
    ("a leader that drains for its slow network", 257_093_084),
];

/// Runs one world with the default settings, and first prints the command that repeats it.
fn simulate(seed: u64) -> Report {
    println!("make sim SEED={seed}");
    World::new(seed, Settings::default()).run()
}

fn number_from_env(name: &str) -> Option<u64> {
    std::env::var(name).ok().map(|value| value.parse().unwrap())
}

#[test]
fn invariants_hold_under_random_faults() {
    let first_seed = number_from_env("CAIRN_SIM_SEED").unwrap_or(FIRST_SEED);
    let runs = number_from_env("CAIRN_SIM").unwrap_or(RUNS);
    let mut total = Report::default();
    for seed in first_seed..first_seed + runs {
        total.add(&simulate(seed));
    }
    println!("{runs} worlds: {total}");
    // The statistics below are not reliable for only a few worlds.
    if runs < RUNS / 10 {
        return;
    }

    // An idle world would pass every check, so require a minimum of each kind of activity. On average there must be 20
    // operations in each simulated second, most of them answered, and a fault every 5 seconds.
    assert!(total.operations >= 20 * total.seconds, "{total}");
    assert!(total.answered > total.operations / 2, "{total}");
    assert!(5 * total.total_faults() >= total.seconds, "{total}");
    // The following minimums are averages for each world.
    assert!(
        total.crashes > 3 * runs && total.terms_with_leader > 2 * runs,
        "{total}"
    );
    assert!(
        total.installed_snapshots > runs && total.refused_starts > 0,
        "{total}"
    );
    assert!(
        total.applied_unanswered_writes > runs && total.expired_leases > runs,
        "{total}"
    );
    assert!(total.lease_renewals > 5 * runs, "{total}");
    assert!(
        total.faults.contains_key("removal of the leader of two"),
        "{total}"
    );
    assert!(total.progress_notifications > 50 * runs, "{total}");
    // All five faults that hit a new leader occur.
    let is_new_leader_fault = |name: &&&str| name.contains("new leader");
    assert_eq!(
        total.faults.keys().filter(is_new_leader_fault).count(),
        5,
        "{total}"
    );
    let lasting_faults = total
        .faults
        .keys()
        .filter(|name| name.starts_with("lasting"));
    assert!(runs < RUNS || lasting_faults.count() == 8, "{total}");
    // Each world has one cluster version, and at least one world in five is upgraded to a second one.
    assert!(total.cluster_versions > runs + runs / 5, "{total}");
}

#[test]
fn history_holds_through_switchovers_and_a_forced_promotion() {
    let settings = Settings {
        changes_sites: true,
        ..Settings::default()
    };
    let runs = RUNS / 10;
    let mut total = Report::default();
    for seed in FIRST_SEED..FIRST_SEED + runs {
        println!("make sim SEED={seed} SITES=2");
        total.add(&World::new(seed, settings).run());
    }
    assert_eq!(
        (total.faults["switchover"], total.faults["forced promotion"]),
        (2 * runs, runs)
    );
    assert!(
        total.answered > total.operations / 2 && total.crashes > 3 * runs,
        "{total}"
    );
}

#[test]
fn regression_seeds_pass() {
    for (name, seed) in REGRESSION_SEEDS {
        println!("{name}");
        simulate(*seed);
    }
}

/// A control: disks that lose acknowledged writes must be caught. Otherwise the other tests might check nothing.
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
    assert!(
        report.crashes == 0 && report.applied_unanswered_writes == 0,
        "{report}"
    );
}

#[test]
fn same_seed_gives_same_report() {
    assert_eq!(simulate(7), simulate(7));
}
