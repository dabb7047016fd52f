//! Simulated disks, and what survives a crash.

use std::{collections::BTreeMap, convert::Infallible, path::Path, sync::Arc};

use bytes::Bytes;
use mvcc::MemEngine;
use prost::Message as _;
use proto::{
    cairnpb::Fork,
    raftpb::{Entry, EntryType, HardState},
};
use state::{BucketRow, BucketSink, BucketSource, Member, Members, members};
use succession::fork::{first_entry, log_start};
use wal::{MemVfs, Metadata, SnapshotMark, Vfs, VfsFile, Wal};

/// The size of a log segment. It is small, so that segments are often rotated and deleted.
const SEGMENT_BYTES: u64 = 4 << 10;
/// The maximum distance of a flipped bit from the end of the written data, in bytes.
const MAX_FLIP_DISTANCE: u64 = 1 << 10;
/// A crash keeps a random number of the engine's unflushed batches, below this arbitrary limit.
const SURVIVING_BATCH_LIMIT: usize = 7;
pub(crate) const WAL_DIR: &str = "/wal";

/// A member's disk.
pub(crate) struct Disk {
    pub files: Arc<MemVfs>,
    pub engine: Arc<MemEngine>,
    /// The databases of received snapshots, by snapshot index. They are synced before raft sees the snapshot.
    pub received_snapshots: BTreeMap<u64, Arc<Buckets>>,
}

/// How a member crashes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Crash {
    /// The process is killed. The kernel keeps the log's writes, but unflushed rows of the engine are lost.
    Kill,
    /// The power is cut: random parts of the unsynced data are lost.
    PowerCut,
}

impl Disk {
    /// The disk of an initial member: the log begins with all initial members, as the server creates it.
    pub fn bootstrap(id: u64, members: &[Member]) -> Self {
        let (disk, mut wal) = Self::create(id);
        let changes = members::bootstrap_changes(members);
        // Each member is added by one entry of term 1, and all these entries are committed from the start.
        let hard_state = HardState {
            term: Some(1),
            vote: Some(0),
            commit: Some(changes.len() as u64),
        };
        let entries: Vec<Entry> = changes
            .iter()
            .zip(1..)
            .map(|(change, index)| Entry {
                r#type: Some(EntryType::EntryConfChange as i32),
                term: Some(1),
                index: Some(index),
                data: Some(change.encode_to_vec().into()),
            })
            .collect();
        let sync = true;
        wal.append(&entries, Some(&hard_state), sync).unwrap();
        disk
    }

    /// The empty disk of a joining member.
    pub fn empty(id: u64) -> Self {
        let (disk, _wal) = Self::create(id);
        disk
    }

    /// The disk of a promoted standby. Its log has only the first entry of the fork.
    pub fn promoted(id: u64, engine: Arc<MemEngine>, fork: &Fork, members: &Members) -> Self {
        let (disk, mut wal) = Self::create(id);
        let (index, term) = log_start(fork);
        let hard_state = |commit| HardState {
            term: Some(term),
            vote: Some(0),
            commit: Some(commit),
        };
        wal.restart_at(
            SnapshotMark { index, term },
            members.conf_state(),
            &hard_state(index),
        )
        .unwrap();
        wal.release(index).unwrap();
        let sync = true;
        wal.append(&[first_entry(fork)], Some(&hard_state(index + 1)), sync)
            .unwrap();
        Self { engine, ..disk }
    }

    fn create(id: u64) -> (Self, Wal<MemVfs>) {
        let files = Arc::new(MemVfs::new());
        let metadata = Metadata {
            node_id: id,
            cluster_id: 1,
        };
        let created = Wal::create(
            Arc::clone(&files),
            Path::new(WAL_DIR),
            metadata,
            wal_options(),
        );
        let disk = Self {
            files,
            engine: Arc::default(),
            received_snapshots: BTreeMap::new(),
        };
        (disk, created.unwrap())
    }

    /// The disk as a restart after a crash finds it. `entropy` is a random number that selects which writes survive.
    pub fn crash(&self, kind: Crash, entropy: u64) -> Self {
        let files = match kind {
            Crash::PowerCut => Arc::new(self.files.crash(entropy)),
            Crash::Kill => Arc::clone(&self.files),
        };
        // A restart clears the injected I/O errors and the limit on free space.
        files.fail_after(u64::MAX);
        files.set_free_bytes(u64::MAX);
        Self {
            files,
            engine: Arc::new(self.engine.crash(entropy as usize % SURVIVING_BATCH_LIMIT)),
            received_snapshots: self.received_snapshots.clone(),
        }
    }

    /// Silently flips one bit near the end of the log. The random number `entropy` selects the byte and the bit.
    pub fn flip_bit(&self, entropy: u64) {
        let names = self.files.list(Path::new(WAL_DIR)).unwrap();
        let segments = names.iter().filter(|name| name.ends_with(".wal"));
        let Some(newest_segment) = segments.max() else {
            return;
        };
        let file = self
            .files
            .open(&Path::new(WAL_DIR).join(newest_segment))
            .unwrap();
        let mut content = vec![0; usize::try_from(file.len().unwrap()).unwrap()];
        file.read_at(&mut content, 0).unwrap();
        // The written data ends at the last byte that is not zero.
        let Some(last_written) = content.iter().rposition(|byte| *byte != 0) else {
            return;
        };
        let tail_length = (last_written as u64 + 1).min(MAX_FLIP_DISTANCE);
        let offset = last_written - usize::try_from(entropy % tail_length).unwrap();
        let bit = (entropy >> 32) & 7;
        let flipped = content[offset] ^ (1 << bit);
        if flipped == 0 {
            // Skip a flip that produces a zero byte, because recovery might not detect it: as in etcd, a record length
            // of zero ends the log, and zeros at the end of a sector look like a torn write.
            return;
        }
        file.write_at(&[flipped], offset as u64).unwrap();
        file.sync_data().unwrap();
    }

    /// Another disk with the same content.
    pub fn copy(&self) -> Self {
        Self {
            // Simulated crashes serve as the copy: the files are all synced, and the engine keeps all its batches.
            files: Arc::new(self.files.crash(0)),
            engine: Arc::new(self.engine.crash(usize::MAX)),
            received_snapshots: self.received_snapshots.clone(),
        }
    }
}

pub(crate) fn wal_options() -> wal::Options {
    wal::Options {
        segment_bytes: SEGMENT_BYTES,
        prepare_ahead: false,
    }
}

/// An engine that durably holds `state`.
pub(crate) fn engine_with(state: &Buckets) -> Arc<MemEngine> {
    let engine = MemEngine::default();
    state::import(&engine, state).unwrap();
    Arc::new(engine)
}

/// A member's whole state in the layout of etcd's database: named buckets of (key, value) rows.
#[derive(Debug, Default)]
pub(crate) struct Buckets {
    buckets: Vec<Bucket>,
}

#[derive(Debug)]
struct Bucket {
    name: String,
    rows: Vec<(Bytes, Bytes)>,
}

impl BucketSink for Buckets {
    type Error = Infallible;

    fn begin_bucket(&mut self, name: &str) -> Result<(), Infallible> {
        self.buckets.push(Bucket {
            name: name.to_owned(),
            rows: Vec::new(),
        });
        Ok(())
    }

    fn add_row(&mut self, key: &[u8], value: &[u8]) -> Result<(), Infallible> {
        let row = (Bytes::copy_from_slice(key), Bytes::copy_from_slice(value));
        self.buckets.last_mut().unwrap().rows.push(row);
        Ok(())
    }
}

impl BucketSource for Buckets {
    type Error = Infallible;

    fn buckets(&self) -> Result<Vec<Vec<u8>>, Infallible> {
        Ok(self
            .buckets
            .iter()
            .map(|bucket| bucket.name.as_bytes().to_vec())
            .collect())
    }

    fn rows(
        &self,
        bucket_name: &[u8],
    ) -> Result<impl Iterator<Item = BucketRow<Infallible>>, Infallible> {
        Ok(self
            .buckets
            .iter()
            .filter(move |bucket| bucket.name.as_bytes() == bucket_name)
            .flat_map(|bucket| bucket.rows.iter().cloned().map(Ok)))
    }
}
