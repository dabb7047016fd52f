//! Gives a server that counts its branches the work that the release should be fast at. `.ci/pgo` runs it.

use std::time::Duration;

use e2e::Kind;

use crate::{
    LINES, Stage, fill, foreign,
    side::{Side, VALUE},
    work::{self, Work},
};

/// How long each line runs. The compiler needs only the proportions.
const TURN: Duration = Duration::from_secs(2);

/// Runs each line with both load generators, then snapshots and a compaction. The servers write their counts when they
/// exit.
pub async fn run() {
    for stage in [Stage::One, Stage::Three] {
        let mut side = Side::start(Kind::Cairn, stage.members(), VALUE).await;
        fill(&side, stage).await;
        for line in LINES.iter().filter(|line| line.stage == stage) {
            println!("{}", line.name);
            side.connect(line.connections).await;
            work::turn(&side, line.work, line.clients, TURN).await;
            if foreign::has(line) {
                foreign::turn(&side, line);
            }
        }
        work::turn(&side, Work::Snapshot, 1, TURN).await;
        side.compact().await;
        side.stop();
    }
}
