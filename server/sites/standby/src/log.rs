//! The entries that a standby has received, as the primary has them. They wait here for a delay, and for the import of
//! a base. After a crash they are replayed, so a member never goes back behind what it has served.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
};

use anyhow::{Context, ensure};
use config::Config;
use datadir::DataPaths;
use parking_lot::Mutex;
use proto::{
    cairnpb::Position,
    raftpb::{ConfState, Entry, HardState},
};
use state::journal::position;
use tokio::sync::watch;
use wal::{Metadata, OsVfs, Reader, SnapshotMark, Wal};

use crate::run_blocking;

/// The log belongs to no member of any cluster.
pub(crate) const NO_IDS: Metadata = Metadata {
    node_id: 0,
    cluster_id: 0,
};
/// Bytes of entries in one read, unless a single entry is longer.
const MAX_READ_BYTES: usize = 1 << 20;

/// The log's folder. It is not that of a raft log, so that no release starts raft on a standby's data.
pub(crate) fn folder(paths: &DataPaths) -> PathBuf {
    with_suffix(&paths.log, ".standby")
}

pub(crate) fn with_suffix(folder: &Path, suffix: &str) -> PathBuf {
    // Collecting the components drops a trailing slash.
    let mut path = folder.components().collect::<PathBuf>().into_os_string();
    path.push(suffix);
    path.into()
}

/// Where the log begins and ends.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Extent {
    /// A state must have this entry for the log to continue it.
    pub start: u64,
    /// The last entry; `None` before the first base.
    pub end: Option<Position>,
    /// Whether a promotion has stopped all changes.
    pub is_closed: bool,
}

impl Extent {
    pub fn last_index(&self) -> u64 {
        self.end.map_or(0, |end| end.index)
    }
}

/// A standby's log. Clones refer to the same one.
#[derive(Clone)]
pub struct Log {
    /// Its folder.
    pub folder: PathBuf,
    /// Its files, for the task that truncates them.
    pub wal: Arc<Mutex<Wal<OsVfs>>>,
    /// Reads entries while others are appended.
    pub reader: Reader<OsVfs>,
    /// It changes only while `wal` is locked. A write goes on after its task is dropped, so each looks here first.
    pub(crate) extent: watch::Sender<Extent>,
}

impl Log {
    /// Opens or creates the log. `start` is the entry after which it was last begun.
    pub(crate) fn open(config: &Config, start: Option<(u64, u64, u32)>) -> anyhow::Result<Self> {
        let folder = folder(&DataPaths::of(config));
        let vfs = Arc::new(if config.unsafe_no_fsync {
            OsVfs::without_sync()
        } else {
            OsVfs::new()
        });
        let options = || wal::Options {
            segment_bytes: datadir::segment_bytes(config),
            ..wal::Options::default()
        };
        let context = || format!("could not open the log {}", folder.display());
        if !datadir::has_log(&vfs, &folder)? {
            Wal::create(Arc::clone(&vfs), &folder, NO_IDS, options()).with_context(context)?;
        }
        let newest_start = u64::MAX;
        let (wal, recovered) =
            Wal::open(vfs, &folder, newest_start, options()).with_context(context)?;

        let (reader, last) = (wal.reader(), wal.last_index());
        let last_entry = reader.read(last.max(1), last + 1, MAX_READ_BYTES)?.pop();
        // A crash between the record and the log leaves no end, and a new base is loaded.
        let start = start.filter(|(index, ..)| *index == last);
        let start = start.map(|(index, term, checksum)| Position {
            index,
            term,
            checksum,
        });
        Ok(Self {
            folder,
            extent: watch::Sender::new(Extent {
                start: recovered.start.mark.index,
                end: last_entry.as_ref().map(position).or(start),
                is_closed: false,
            }),
            wal: Arc::new(Mutex::new(wal)),
            reader,
        })
    }

    pub(crate) fn extent(&self) -> Extent {
        *self.extent.borrow()
    }

    /// Appends those entries durably that are new. It does nothing while the log is closed.
    pub(crate) async fn append(&self, mut entries: Vec<Entry>) -> anyhow::Result<()> {
        if entries.is_empty() {
            return Ok(());
        }
        self.change(move |wal, extent| {
            entries.retain(|entry| entry.index() > extent.last_index());
            let Some(last) = entries.last().filter(|_| !extent.is_closed) else {
                return Ok(());
            };
            let sync = true;
            let end = position(last);
            wal.append(&entries, Some(&committed(end)), sync)?;
            extent.end = Some(end);
            Ok(())
        })
        .await
    }

    /// Drops all entries, and continues after `start`, which is beyond them.
    pub(crate) async fn begin_after(&self, start: Position) -> anyhow::Result<()> {
        self.change(move |wal, extent| {
            ensure!(!extent.is_closed, "a promotion is in progress");
            if start.index != wal.last_index() {
                let Position { index, term, .. } = start;
                wal.restart_at(
                    SnapshotMark { index, term },
                    ConfState::default(),
                    &committed(start),
                )?;
            }
            (extent.start, extent.end) = (start.index, Some(start));
            Ok(())
        })
        .await
    }

    /// Stops or allows changes. When it returns, no earlier change is still running.
    pub(crate) async fn set_closed(&self, is_closed: bool) -> anyhow::Result<()> {
        self.change(move |_, extent| {
            extent.is_closed = is_closed;
            Ok(())
        })
        .await
    }

    /// The next entries in `after + 1..=last`. None if the log no longer has the first.
    pub(crate) async fn read(&self, after: u64, last: u64) -> anyhow::Result<Vec<Entry>> {
        let reader = self.reader.clone();
        run_blocking(move || Ok(reader.read(after.saturating_add(1), last + 1, MAX_READ_BYTES)?))
            .await
    }

    async fn change(
        &self,
        change: impl FnOnce(&mut Wal<OsVfs>, &mut Extent) -> anyhow::Result<()> + Send + 'static,
    ) -> anyhow::Result<()> {
        let log = self.clone();
        run_blocking(move || {
            let mut wal = log.wal.lock();
            let mut extent = log.extent();
            change(&mut wal, &mut extent)?;
            log.extent.send_replace(extent);
            Ok(())
        })
        .await
    }
}

/// A feed has only committed entries.
fn committed(last: Position) -> HardState {
    HardState {
        term: Some(last.term),
        vote: Some(0),
        commit: Some(last.index),
    }
}
