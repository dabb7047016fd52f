//! Detects when a stopped member can no longer catch up from the logs of the others, and so needs a snapshot.

use std::time::{Duration, Instant};

use e2e::{Etcdctl, Kind, Server, tool};
use serde_json::Value;

/// How long an election may take on a busy machine.
const LEADER_WAIT_TIMEOUT: Duration = Duration::from_secs(60);
/// The entries that etcd keeps before its snapshot, with `short_log_flags`.
const ETCD_CATCH_UP_ENTRIES: u64 = 5;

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

    /// Whether all of `others` have dropped the next entry that the stopped member needs.
    pub(crate) fn needs_snapshot(&self, others: &[Server]) -> bool {
        others
            .iter()
            .all(|other| first_index(other) > self.commit_index_at_stop + 1)
    }
}

/// An index before which the server's log has no entries, as logged at its last truncation, or 0 if there was none.
fn first_index(server: &Server) -> u64 {
    // etcd logs only its snapshots, after each of which it truncates the log.
    let (message, field, entries_kept) = match server.kind() {
        Kind::Cairn | Kind::CairnRelease(_) => ("compacted Raft logs", "first-index", 0),
        _ => ("saved snapshot", "snapshot-index", ETCD_CATCH_UP_ENTRIES),
    };
    let log_output = server.log();
    // Skip a line that does not parse: the server may still be writing its last line.
    log_output
        .lines()
        .rev()
        .filter(|line| line.contains(message))
        .find_map(|line| serde_json::from_str::<Value>(line).ok())
        .map_or(0, |line| line[field].as_u64().unwrap())
        .saturating_sub(entries_kept)
}
