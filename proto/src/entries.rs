//! The size of raft entries.

use crate::raftpb::Entry;

/// The total size of the entries' payloads, in bytes.
pub fn data_bytes(entries: &[Entry]) -> usize {
    let data = entries.iter().filter_map(|entry| entry.data.as_ref());
    data.map(|data| data.len()).sum()
}
