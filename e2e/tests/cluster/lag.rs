//! Detects when a stopped member can no longer catch up from the logs of the others, and so needs a snapshot.

use std::time::{Duration, Instant};

use e2e::{Etcdctl, Server, tool};
use serde_json::Value;

/// How long an election may take on a busy machine.
const LEADER_WAIT_TIMEOUT: Duration = Duration::from_secs(60);

/// The position of a stopped member in the raft log.
pub(crate) struct Lag {
    /// The stopped member has no committed entry after this index.
    commit_index_at_stop: u64,
}

impl Lag {
    /// Records the position by asking a `running` member. Nothing may have been written since the other member stopped.
    pub(crate) fn begin(running: &Server) -> Self {
        let etcdctl = Etcdctl::new(&tool("etcdctl"), running.url());
        // After a linearizable read there is a leader, and this member knows all that is committed.
        let began = Instant::now();
        while etcdctl.run(&["get", "none"]).code != 0 {
            assert!(
                began.elapsed() < LEADER_WAIT_TIMEOUT,
                "no leader: {}",
                running.log()
            );
        }
        let commit_index_at_stop = etcdctl.status(&[])["raftIndex"].as_u64().unwrap();
        Self {
            commit_index_at_stop,
        }
    }

    /// Whether all of `others`, which must be Cairn members, have dropped the next entry that the stopped member needs.
    pub(crate) fn needs_snapshot(&self, others: &[Server]) -> bool {
        others
            .iter()
            .all(|other| first_index(other) > self.commit_index_at_stop + 1)
    }
}

/// The index of the first entry in the server's WAL, as logged at its last truncation, or 0 if there was none.
fn first_index(server: &Server) -> u64 {
    let log_output = server.log();
    // Skip a line that does not parse: the server may still be writing its last line.
    log_output
        .lines()
        .rev()
        .filter(|line| line.contains("compacted Raft logs"))
        .find_map(|line| serde_json::from_str::<Value>(line).ok())
        .map_or(0, |line| line["first-index"].as_u64().unwrap())
}
