//! The training run for profile-guided optimization: runs all workloads on an instrumented server. `.ci/pgo` calls it.

use std::time::Duration;

use e2e::Kind;

use crate::{
    CASES, Setup,
    cluster::{Cluster, VALUE_BYTES},
    fill, foreign, kubernetes,
    workload::{self, Workload},
};

/// How long each workload runs. A short time is enough, because the compiler only needs relative branch counts.
const WORKLOAD_DURATION: Duration = Duration::from_secs(2);

/// Runs each workload with both load generators, then snapshots, a compaction and Kubernetes' requests. The servers write
/// their profiles when they exit.
pub async fn run() {
    for setup in [Setup::OneMember, Setup::ThreeMembers] {
        let mut cluster = Cluster::start(Kind::Cairn, setup.members(), VALUE_BYTES).await;
        fill(&cluster, setup).await;
        for case in CASES.iter().filter(|case| case.setup == setup) {
            println!("{}", case.name);
            cluster.connect(case.connections).await;
            workload::measure(&cluster, case.workload, case.clients, WORKLOAD_DURATION).await;
            if foreign::supports(case) {
                foreign::measure(&cluster, case);
            }
        }
        let snapshot_clients = 1;
        workload::measure(
            &cluster,
            Workload::Snapshot,
            snapshot_clients,
            WORKLOAD_DURATION,
        )
        .await;
        cluster.compact().await;
        cluster.stop();

        println!("kubernetes");
        kubernetes::train(setup.members()).await;
    }
}
