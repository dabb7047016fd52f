//! Gives a server that counts its branches the work that the release should be fast at. `.ci/pgo` runs it.

use std::time::Duration;

use e2e::Kind;

use crate::{
    LINES, Stage,
    cluster::{Cluster, VALUE_BYTES},
    fill, foreign,
    workload::{self, Workload},
};

/// How long each line runs. The compiler needs only the proportions.
const TURN: Duration = Duration::from_secs(2);

/// Runs each line with both load generators, then snapshots and a compaction. The servers write their counts when they
/// exit.
pub async fn run() {
    for stage in [Stage::OneMember, Stage::ThreeMembers] {
        let mut cluster = Cluster::start(Kind::Cairn, stage.members(), VALUE_BYTES).await;
        fill(&cluster, stage).await;
        for line in LINES.iter().filter(|line| line.stage == stage) {
            println!("{}", line.name);
            cluster.connect(line.connections).await;
            workload::turn(&cluster, line.workload, line.clients, TURN).await;
            if foreign::supports(line) {
                foreign::turn(&cluster, line);
            }
        }
        workload::turn(&cluster, Workload::Snapshot, 1, TURN).await;
        cluster.compact().await;
        cluster.stop();
    }
}
