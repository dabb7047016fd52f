//! The log thread: writes raft's appends to the WAL in order, with one sync for each batch.

use std::{
    sync::{Arc, mpsc},
    time::{Duration, Instant},
};

use consensus::{Append, FetchRequest};
use crossbeam_channel::Receiver;
use parking_lot::{Mutex, MutexGuard};
use proto::raftpb::Entry;
use tracing::{error, warn};
use wal::{OsVfs, Reader, SnapshotMark, Vfs, Wal};

use super::{
    raft::{Outbox, RaftInput},
    shared::Shared,
};

/// Maximum number of appends in one sync.
const MAX_BATCH_APPENDS: usize = 256;

/// A slower sync is logged as a warning, as in etcd.
const SLOW_SYNC: Duration = Duration::from_secs(1);

const FULL_DISK_RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// Repeats a write while the disk has no room for it. The truncation, which frees space, gets the log meanwhile.
fn write_when_it_fits(
    wal: &mut MutexGuard<'_, Wal<OsVfs>>,
    shared: &Shared,
    write: impl Fn(&mut Wal<OsVfs>) -> Result<(), wal::Error>,
) -> Result<(), wal::Error> {
    let mut is_reported = false;
    loop {
        match write(wal) {
            Err(error) if wal.can_retry(&error) && !shared.is_stopping() => {
                if !std::mem::replace(&mut is_reported, true) {
                    error!(%error, "the disk is full; the log waits for space");
                }
                MutexGuard::unlocked(wal, || std::thread::sleep(FULL_DISK_RETRY_INTERVAL));
            }
            written => return written,
        }
    }
}

/// Writes one append, durably if raft asks for it.
pub(crate) fn write(
    wal: &Mutex<Wal<OsVfs>>,
    shared: &Shared,
    append: &Append,
) -> Result<(), wal::Error> {
    let began = Instant::now();
    let new_hard_state = append.hard_state.as_ref();
    let mut wal = wal.lock();
    let bytes_before = wal.appended_bytes();

    if let Some(snapshot) = &append.snapshot {
        let mark = SnapshotMark {
            index: snapshot.index.unwrap_or_default(),
            term: snapshot.term.unwrap_or_default(),
        };
        let members = snapshot.conf_state.clone().unwrap_or_default();
        let hard_state = new_hard_state.copied().unwrap_or_default();
        failpoint::RAFT_BEFORE_SAVE_SNAP.hit();
        write_when_it_fits(&mut wal, shared, |wal| {
            wal.restart_at(mark, members.clone(), &hard_state)
        })?;
        failpoint::RAFT_AFTER_SAVE_SNAP.hit();
    }

    failpoint::RAFT_BEFORE_SAVE.hit();
    // Write without a sync first, so that the write and the sync are timed separately.
    let sync = false;
    write_when_it_fits(&mut wal, shared, |wal| {
        wal.append(&append.entries, new_hard_state, sync)
    })?;
    let write_time = began.elapsed();
    let bytes = wal.appended_bytes() - bytes_before;

    let sync_time = if append.must_sync {
        // An empty append syncs all earlier ones.
        let sync = true;
        wal.append(&[], None, sync)?;
        Some(began.elapsed() - write_time)
    } else {
        None
    };

    if let Some(took) = sync_time {
        failpoint::RAFT_AFTER_SAVE.hit();
        if took > SLOW_SYNC {
            warn!(?took, "expected-duration" = ?SLOW_SYNC, "slow fdatasync");
        }
    }
    shared
        .counters
        .record_wal_write(bytes, write_time, sync_time);
    Ok(())
}

/// Runs until the raft thread stops. A disk error is fatal, because acknowledged data may be lost.
pub(crate) fn run(
    wal: &Mutex<Wal<OsVfs>>,
    shared: &Arc<Shared>,
    appends: &mpsc::Receiver<Append>,
    send_to_peers: &Outbox,
) {
    while let Ok(first) = appends.recv() {
        let mut batch = vec![first];
        while batch.len() < MAX_BATCH_APPENDS {
            match appends.try_recv() {
                Ok(append) => batch.push(append),
                Err(_) => break,
            }
        }

        // A single sync after the last write makes the whole batch durable.
        let batch_needs_sync = batch.iter().any(|append| append.must_sync);
        let last_position = batch.len() - 1;
        for (position, append) in batch.iter_mut().enumerate() {
            append.must_sync = batch_needs_sync && position == last_position;
            if let Err(error) = write(wal, shared, append) {
                shared.fail_node(error);
                return;
            }
        }

        let write_number = batch[last_position].number;
        // Notify raft before sending the messages that waited for the write, because a response may arrive at once.
        let persisted = RaftInput::Persisted(write_number);
        if shared.to_raft.handle_inline_or_send(persisted).is_err() {
            return;
        }
        let messages: Vec<_> = batch
            .into_iter()
            .flat_map(|append| append.then_send)
            .collect();
        if !messages.is_empty() {
            failpoint::RAFT_BEFORE_FOLLOWER_SEND.hit();
            send_to_peers(messages);
        }
    }
}

/// Reads the entries that raft requests. If a new leader has overwritten them since, raft no longer needs them, and
/// the list is empty.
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
        // A fetch from index 4 returns the entries 4 to 9.
        assert_eq!(fetch(&wal.reader(), &request(4)).unwrap(), entries[3..]);
        // A new leader overwrites the log from index 3 on, so no range up to index 9 exists any more.
        wal.append(&[entry(3, 2)], None, true).unwrap();
        for lo in [3, 4, 9] {
            assert!(fetch(&wal.reader(), &request(lo)).unwrap().is_empty());
        }
    }
}
