//! Runs the load of one large Kubernetes on Cairn and on etcd. The Go program `e2e/kubeload` sends it, so that the store
//! meets the gRPC client that the API server has.

mod capacity;
mod figures;
mod restores;
mod store;

use std::time::Duration;

use e2e::Kind;

use self::store::{LoadedStore, Setup};
use crate::{Arguments, report::Report};

/// Both stores under the same load.
const STALLS: &str = "stalls";
const CAPACITY: &str = "capacity";
const STORES: [(&str, Kind); 2] = [("etcd", Kind::Etcd), ("cairn", Kind::Cairn)];

/// The time between two compactions of the API server. A shorter run would miss a part of their work.
const COMPACTION_INTERVAL: Duration = Duration::from_secs(300);
/// The line [`STALLS`] runs this long by default.
pub const STALLS_LENGTH: Duration = COMPACTION_INTERVAL.saturating_mul(3);
/// A sync on the network disks of clouds takes about this long.
const SLOW_SYNC: Duration = Duration::from_millis(5);

/// The goal of the line [`STALLS`].
const MAX_P99_MILLIS: f64 = 10.0;

/// The names that `--only` accepts.
pub fn names() -> Vec<String> {
    let stores = STORES.map(|(name, _)| name);
    let names = [STALLS, CAPACITY].into_iter().chain(stores);
    names.map(str::to_owned).collect()
}

/// Measures the lines and stores that `--only` names. Returns whether all goals are met.
pub async fn run(report: &mut Report, arguments: &Arguments) -> bool {
    let setup = Setup {
        members: arguments.members.into(),
        sync_delay: SLOW_SYNC * u32::from(arguments.slow_syncs),
        nodes: arguments.nodes,
        length: arguments.round_duration(),
        ends_when_failed: false,
    };
    report.print_baseline_version();
    if arguments.restores {
        let length = (arguments.seconds).map_or(COMPACTION_INTERVAL, Duration::from_secs_f64);
        return restores::run(report, Setup { length, ..setup }).await;
    }
    report.print(&format!(
        "members: {}, all on one core, and the load on another; syncs delayed by {:?}",
        setup.members, setup.sync_delay
    ));

    let names = names();
    let (lines, store_names) = names.split_at(2);
    let stores = STORES
        .into_iter()
        .filter(|(name, _)| arguments.selects_among(store_names, name));
    let stores: Vec<_> = stores.map(|(_, kind)| kind).collect();
    if arguments.selects_among(lines, STALLS) {
        report.print(STALLS);
        compare_stalls(report, &stores, setup).await;
    }
    if arguments.selects_among(lines, CAPACITY) {
        report.print(CAPACITY);
        let setup = Setup {
            length: COMPACTION_INTERVAL,
            ends_when_failed: true,
            ..setup
        };
        capacity::compare(report, &stores, setup).await;
    }
    report.conclude("the measured lines meet their goals")
}

async fn compare_stalls(report: &mut Report, stores: &[Kind], setup: Setup) {
    for &kind in stores {
        let figures = LoadedStore::fill(kind, setup).await.run().await;
        figures.print(report, kind, setup.nodes);
        if kind == Kind::Cairn {
            report.check_limit("p99 in ms", figures.p99_millis(), MAX_P99_MILLIS);
            report.check_limit("writes over 100 ms", figures.slow_writes.into(), 0.0);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::{process::Command, thread};

    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "runs for minutes: make full SHARD=kubernetes-load"]
    async fn load_sees_expiries_and_a_stall() {
        let setup = Setup {
            members: 3,
            sync_delay: SLOW_SYNC,
            nodes: 100,
            length: Duration::from_secs(25),
            ends_when_failed: false,
        };
        for (_, kind) in STORES {
            let mut store = LoadedStore::fill(kind, setup).await;

            // A store that stops for a while must not pass as a fast one.
            let pid = store.cluster.servers()[0].pid().to_string();
            let stall = thread::spawn(move || {
                for signal in ["-STOP", "-CONT"] {
                    thread::sleep(Duration::from_secs(3));
                    Command::new("kill").args([signal, &pid]).status().unwrap();
                }
            });
            let figures = store.run().await;
            stall.join().unwrap();

            // Each node causes 0.19 writes a second. The first leases of the three API servers hold 2,000 events.
            assert!((400..550).contains(&figures.writes), "{figures:?}");
            assert!(figures.expired_events > 0, "{figures:?}");
            assert!(figures.slow_writes >= 10, "{figures:?}");
            assert!(figures.p99_millis() > 1000.0, "{figures:?}");
        }
    }
}
