//! Simulated disks, and what survives a crash.

use std::{collections::BTreeMap, convert::Infallible, path::Path, sync::Arc};

use bytes::Bytes;
use mvcc::MemEngine;
use prost::Message as _;
use proto::raftpb::{Entry, EntryType, HardState};
use state::{BucketRow, BucketSink, BucketSource, Member, members};
use wal::{MemVfs, Metadata, Vfs, VfsFile, Wal};

/// Small, so that the log is often cut and truncated.
const SEGMENT_BYTES: u64 = 4 << 10;
/// The maximum distance of a flipped bit from the end of the written data, in bytes.
const TAIL_BYTES: u64 = 1 << 10;
pub(crate) const LOG: &str = "/wal";

/// A member's disk.
pub(crate) struct Disk {
    pub files: Arc<MemVfs>,
    pub engine: Arc<MemEngine>,
    /// The databases of received snapshots. They are synced before raft sees the snapshot.
    pub received: BTreeMap<u64, Arc<Buckets>>,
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
        wal.append(&entries, Some(&hard_state), true).unwrap();
        disk
    }

    /// The empty disk of a joining member.
    pub fn join(id: u64) -> Self {
        Self::create(id).0
    }

    fn create(id: u64) -> (Self, Wal<MemVfs>) {
        let files = Arc::new(MemVfs::new());
        let metadata = Metadata {
            node_id: id,
            cluster_id: 1,
        };
        let created = Wal::create(Arc::clone(&files), Path::new(LOG), metadata, wal_options());
        let disk = Self {
            files,
            engine: Arc::default(),
            received: BTreeMap::new(),
        };
        (disk, created.unwrap())
    }

    /// The disk after a crash.
    pub fn crash(&self, kind: Crash, entropy: u64) -> Self {
        let files = match kind {
            Crash::PowerCut => Arc::new(self.files.crash(entropy)),
            Crash::Kill => Arc::clone(&self.files),
        };
        files.fail_after(u64::MAX);
        files.fill_after(u64::MAX);
        Self {
            files,
            engine: Arc::new(self.engine.crash(entropy as usize % 7)),
            received: self.received.clone(),
        }
    }

    /// Silently flips one bit near the end of the log.
    pub fn flip_bit(&self, entropy: u64) {
        let names = self.files.list(Path::new(LOG)).unwrap();
        let segments = names.iter().filter(|name| name.ends_with(".wal"));
        let Some(newest) = segments.max() else { return };
        let file = self.files.open(&Path::new(LOG).join(newest)).unwrap();
        let mut content = vec![0; usize::try_from(file.len().unwrap()).unwrap()];
        file.read_at(&mut content, 0).unwrap();
        let Some(last) = content.iter().rposition(|byte| *byte != 0) else {
            return;
        };
        let reach = (last as u64 + 1).min(TAIL_BYTES);
        let offset = last - usize::try_from(entropy % reach).unwrap();
        let flipped = content[offset] ^ (1 << (entropy >> 32 & 7));
        if flipped == 0 {
            // A length of zero ends the log, as in etcd. In the last bytes of a sector, this cannot be distinguished
            // from a torn write.
            return;
        }
        file.write_at(&[flipped], offset as u64).unwrap();
        file.sync_data().unwrap();
    }

    /// Another disk with the same content.
    pub fn copy(&self) -> Self {
        Self {
            // Everything is synced by now, so a cut loses nothing.
            files: Arc::new(self.files.crash(0)),
            engine: Arc::new(self.engine.crash(usize::MAX)),
            received: self.received.clone(),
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

/// A whole state, as etcd's database has it.
#[derive(Debug, Default)]
pub(crate) struct Buckets(Vec<(String, Vec<(Bytes, Bytes)>)>);

impl BucketSink for Buckets {
    type Error = Infallible;

    fn bucket(&mut self, name: &str) -> Result<(), Infallible> {
        self.0.push((name.to_owned(), Vec::new()));
        Ok(())
    }

    fn row(&mut self, key: &[u8], value: &[u8]) -> Result<(), Infallible> {
        let row = (Bytes::copy_from_slice(key), Bytes::copy_from_slice(value));
        self.0.last_mut().unwrap().1.push(row);
        Ok(())
    }
}

impl BucketSource for Buckets {
    type Error = Infallible;

    fn buckets(&self) -> Result<Vec<Vec<u8>>, Infallible> {
        Ok(self
            .0
            .iter()
            .map(|(name, _)| name.as_bytes().to_vec())
            .collect())
    }

    fn rows(
        &self,
        bucket: &[u8],
    ) -> Result<impl Iterator<Item = BucketRow<Infallible>>, Infallible> {
        Ok(self
            .0
            .iter()
            .filter(move |(name, _)| name.as_bytes() == bucket)
            .flat_map(|(_, rows)| rows.iter().cloned().map(Ok)))
    }
}
