//! Tells when a stopped member can no longer catch up from the logs of the others.

use std::time::{Duration, Instant};

use e2e::{Etcdctl, Server, tool};
use serde_json::Value;

/// How long an election may take on a busy machine.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(60);

/// Where a stopped member is in the log.
///
/// The number of truncations says nothing about that: during an election several may drop only entries that it has.
pub(crate) struct Lag {
    /// The member has no entry of the cluster after this one.
    index: u64,
}

impl Lag {
    /// Asks one of the `running` members. Nothing may have been written since the other one stopped.
    pub(crate) fn begin(running: &Server) -> Self {
        let etcdctl = Etcdctl::new(&tool("etcdctl"), running.url());
        // After a linearizable read there is a leader, and this member knows all that is committed.
        let began = Instant::now();
        while etcdctl.run(&["get", "none"]).code != 0 {
            assert!(
                began.elapsed() < ELECTION_TIMEOUT,
                "no leader: {}",
                running.log()
            );
        }
        let index = etcdctl.status(&[])["raftIndex"].as_u64().unwrap();
        Self { index }
    }

    /// Whether all these Cairns have dropped the next entry that the member needs.
    pub(crate) fn needs_snapshot(&self, others: &[Server]) -> bool {
        others
            .iter()
            .all(|other| first_index(other) > self.index + 1)
    }
}

/// The first entry in the WAL after the last truncation, or 0.
fn first_index(server: &Server) -> u64 {
    let log = server.log();
    // The last line may be incomplete.
    log.lines()
        .rev()
        .filter(|line| line.contains("compacted Raft logs"))
        .find_map(|line| serde_json::from_str::<Value>(line).ok())
        .map_or(0, |line| line["first-index"].as_u64().unwrap())
}
