//! Runs the operator against a model of Kubernetes and etcd. Each scenario is replayed many times, and in each replay
//! one of the operator's calls fails.
//!
//! The operator's own code runs. Its requests go as HTTP to an in-memory API server, and its etcd calls to a model of
//! membership. A pod decides whether to bootstrap, join or restart with the same function that `cairn` uses. After each
//! reconciliation (a "pass") the world advances by one tick.
//!
//! The invariants are checked at each tick: no cluster is bootstrapped twice, no member rejoins with an empty disk, no
//! action of the operator breaks the quorum, and the PodDisruptionBudget is correct. At the end the cluster must match
//! its spec, or a condition must say what to do.
//!
//! Start with `scenario.rs` for the steps that tests are written in, and `scaling.rs` for simple examples.

// The test harness.
mod api;
mod faults;
mod known_states;
mod prefix_cache;
mod scenario;
mod simulation;
mod world;

// The tests.
mod access;
mod adoption;
mod alarms;
mod backups;
mod broken_planners;
mod certificates;
mod common_labels;
mod cost;
mod defrag;
mod deleted_objects;
mod edited_objects;
mod enumeration;
mod fencing;
mod foreign_objects;
mod held;
mod hibernation;
mod leadership;
mod neighbours;
mod operator_process;
mod overlapping_failures;
mod real;
mod recover;
mod repair;
mod reporting;
mod rights;
mod roll;
mod scaling;
mod sites;
mod storage;
mod surroundings;
mod versions;
mod wal;
mod walk;

use planner::{Settings, versions::Release};

/// Replaying scenarios with faults spends half of its time allocating and freeing objects, so use a faster allocator.
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

/// The name of the EtcdCluster. Its members are `db-0`, `db-1` and so on, and their pods `db-0-0`, `db-1-0`.
const CLUSTER_NAME: &str = "db";

/// Hypothetical future releases.
const RELEASES: &[Release] = &[
    Release {
        cairn: (0, 1),
        etcd: (3, 7),
    },
    Release {
        cairn: (0, 2),
        etcd: (3, 7),
    },
    Release {
        cairn: (0, 3),
        etcd: (3, 8),
    },
];

fn operator_settings() -> Settings {
    Settings {
        server_image: "cairn".into(),
        version: "0.1.0".into(),
        releases: RELEASES,
        cluster_domain: "cluster.local".into(),
        namespace: "cairn-system".into(),
        watches_all_namespaces: true,
    }
}
