//! The log thread: writes raft's appends to the WAL in order, with one sync for each batch.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use consensus::{Append, FetchRequest};
use crossbeam_channel::Receiver;
use parking_lot::Mutex;
use proto::raftpb::Entry;
use tracing::warn;
use wal::{OsVfs, Reader, SnapshotMark, Vfs, Wal};

use super::{
    raft::{Outbox, RaftInput},
    shared::Shared,
};

/// Maximum number of appends in one sync.
const MAX_BATCH_APPENDS: usize = 256;

/// A slower sync is logged as a warning, as in etcd.
const SLOW_SYNC: Duration = Duration::from_secs(1);

/// Writes one append, durably if raft asks for it.
pub(crate) fn write(
    wal: &Mutex<Wal<OsVfs>>,
    shared: &Shared,
    append: &Append,
) -> Result<(), wal::Error> {
    let began = Instant::now();
    let state = append.hard_state.as_ref();
    let mut wal = wal.lock();
    let before = wal.appended_bytes();

    if let Some(snapshot) = &append.snapshot {
        let mark = SnapshotMark {
            index: snapshot.index.unwrap_or_default(),
            term: snapshot.term.unwrap_or_default(),
        };
        let members = snapshot.conf_state.clone().unwrap_or_default();
        let hard_state = state.copied().unwrap_or_default();
        failpoint::RAFT_BEFORE_SAVE_SNAP.hit();
        wal.restart_at(mark, members, &hard_state)?;
        failpoint::RAFT_AFTER_SAVE_SNAP.hit();
    }

    failpoint::RAFT_BEFORE_SAVE.hit();
    wal.append(&append.entries, state, false)?;
    let write = began.elapsed();
    let bytes = wal.appended_bytes() - before;

    let sync = if append.must_sync {
        // An empty append syncs all earlier ones.
        wal.append(&[], None, true)?;
        Some(began.elapsed() - write)
    } else {
        None
    };

    if let Some(took) = sync {
        failpoint::RAFT_AFTER_SAVE.hit();
        if took > SLOW_SYNC {
            warn!(?took, "expected-duration" = ?SLOW_SYNC, "slow fdatasync");
        }
    }
    shared.counters.record_wal_write(bytes, write, sync);
    Ok(())
}

/// Runs until the raft thread stops. A disk error is fatal, because acknowledged data may be lost.
pub(crate) fn run(
    wal: &Mutex<Wal<OsVfs>>,
    shared: &Arc<Shared>,
    appends: &Receiver<Append>,
    outbox: &Outbox,
) {
    while let Ok(first) = appends.recv() {
        let mut batch = vec![first];
        while batch.len() < MAX_BATCH_APPENDS {
            match appends.try_recv() {
                Ok(append) => batch.push(append),
                Err(_) => break,
            }
        }

        // One sync, with the last write, makes all before it durable too.
        let sync = batch.iter().any(|append| append.must_sync);
        let last = batch.len() - 1;
        for (position, append) in batch.iter_mut().enumerate() {
            append.must_sync = sync && position == last;
            if let Err(error) = write(wal, shared, append) {
                shared.fail_node(error);
                return;
            }
        }

        let number = batch[last].number;
        // Notify raft first: a response to these messages may arrive at once.
        let persisted = RaftInput::Persisted(number);
        if shared.to_raft.run_or_send(persisted).is_err() {
            return;
        }
        let messages: Vec<_> = batch
            .into_iter()
            .flat_map(|append| append.then_send)
            .collect();
        if !messages.is_empty() {
            failpoint::RAFT_BEFORE_FOLLOWER_SEND.hit();
            outbox(messages);
        }
    }
}

/// Reads the entries that raft requests. Returns none if a new leader has truncated the log since, because they are no
/// longer needed.
fn fetch<V: Vfs>(reader: &Reader<V>, request: &FetchRequest) -> Result<Vec<Entry>, wal::Error> {
    let max_bytes = usize::try_from(request.max_bytes).unwrap_or(usize::MAX);
    match reader.read(request.lo, request.hi, max_bytes) {
        Err(wal::Error::Unavailable { .. }) => Ok(Vec::new()),
        read => read,
    }
}

/// Reads entries that are no longer in memory, for followers that are far behind.
pub(crate) fn serve_fetches(
    reader: &Reader<OsVfs>,
    shared: &Shared,
    requests: &Receiver<FetchRequest>,
) {
    while let Ok(request) = requests.recv() {
        match fetch(reader, &request) {
            Ok(entries) => {
                let fetched = RaftInput::Fetched(request, entries);
                if shared.to_raft.send(fetched).is_err() {
                    return;
                }
            }
            Err(error) => return shared.fail_node(error),
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use std::{path::Path, sync::Arc};

    use wal::{MemVfs, Metadata, Options, Wal};

    use super::*;

    #[test]
    fn fetch_of_overwritten_entries_is_empty() {
        let entry = |index, term| Entry {
            index: Some(index),
            term: Some(term),
            ..Entry::default()
        };
        let files = Arc::new(MemVfs::new());
        let metadata = Metadata {
            node_id: 1,
            cluster_id: 1,
        };
        let options = Options {
            segment_bytes: 1 << 20,
            prepare_ahead: false,
        };
        let mut wal = Wal::create(files, Path::new("/wal"), metadata, options).unwrap();
        let entries: Vec<Entry> = (1..=9).map(|index| entry(index, 1)).collect();
        wal.append(&entries, None, true).unwrap();
        let request = |lo| FetchRequest {
            id: 1,
            lo,
            hi: 10,
            max_bytes: u64::MAX,
        };
        assert_eq!(fetch(&wal.reader(), &request(4)).unwrap(), entries[3..]);
        wal.append(&[entry(3, 2)], None, true).unwrap();
        for lo in [3, 4, 9] {
            assert!(fetch(&wal.reader(), &request(lo)).unwrap().is_empty());
        }
    }
}
