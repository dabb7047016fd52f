//! Receives a snapshot from the leader, verifies it, and stores it durably until it is installed.

use std::{
    fs::{self, File},
    io::{self, ErrorKind, Read},
    path::{Path, PathBuf},
    time::Instant,
};

use anyhow::ensure;
use aws_lc_rs::digest;
use bytes::{Buf, Bytes};
use contract::room;
use datadir::{
    ReceivedFile, SaveError, SavedSnapshot, database, engine_files, free_bytes,
    received::{PART, received_path, remove},
    sync_folder,
};
use peer::{SnapshotBody, SnapshotForm, snapshot_index};
use proto::raftpb::Message;
use tokio::sync::{mpsc, oneshot};
use tokio_stream::StreamExt;
use tracing::info;
use wal::{OsVfs, Vfs};

use crate::{raft::RaftInput, shared::Shared};

/// Bytes of a received snapshot that are written at once.
const WRITE_BYTES: usize = 256 << 10;
/// Received chunks that wait for the disk.
const MAX_UNWRITTEN_CHUNKS: usize = 4;
/// Bytes received between two checks of the free space.
const SPACE_CHECK_BYTES: u64 = 16 << 20;

/// Receives a snapshot from a peer. The data is durable, complete and verified before raft gets the message, because
/// afterwards the WAL depends on it.
pub(crate) async fn receive(
    shared: &Shared,
    message: Message,
    form: SnapshotForm,
    body: SnapshotBody,
) -> Result<(), String> {
    let snapshots = &shared.snapshots;
    let counters = &shared.counters.snapshots;
    let mut metrics_guard = counters.receive(message.from.unwrap_or_default());
    let Ok(_permit) = snapshots.receiving.try_acquire() else {
        return Err("another snapshot is being received".to_owned());
    };
    let index = snapshot_index(&message);
    if index == 0 {
        return Err("it has no index".to_owned());
    }

    let began = Instant::now();
    let saved = save(&snapshots.folder, index, form, body).await;
    let SavedSnapshot { bytes, sync } = saved.map_err(|error| {
        if let SaveError::NotSynced(_) = error {
            shared.fail_node(error.to_string());
        }
        error.to_string()
    })?;
    let took = began.elapsed();
    counters.record_saved(took, sync);
    info!(index, bytes, ?form, ?took, "saved a received snapshot");

    let (done, accepted) = oneshot::channel();
    let input = RaftInput::Received(Box::new(message), done);
    let shutting_down = || "this member is shutting down".to_owned();
    shared.to_raft.send(input).map_err(|_| shutting_down())?;
    accepted.await.map_err(|_| shutting_down())??;
    metrics_guard.success = true;
    Ok(())
}

async fn save(
    folder: &Path,
    index: u64,
    form: SnapshotForm,
    mut body: SnapshotBody,
) -> Result<SavedSnapshot, SaveError> {
    let (chunks, receiver) = mpsc::channel::<Bytes>(MAX_UNWRITTEN_CHUNKS);
    let folder = folder.to_owned();

    let saved = tokio::task::spawn_blocking(move || {
        let path = received_path(&folder, index, form);
        let part = partial_path(&path);
        let mut source = BodyReader::new(receiver);
        let mut save = || -> Result<SavedSnapshot, SaveError> {
            OsVfs::new()
                .create_dir(&folder)
                .map_err(SaveError::of_sync)?;
            let saved = match form {
                SnapshotForm::Database => save_database(&folder, &part, index, &mut source),
                SnapshotForm::EngineFiles => save_files(&folder, &part, index, &mut source),
            }?;
            rename_durably(&folder, &part, &path)?;
            Ok(saved)
        };
        let saved = save();
        if saved.is_err() && part.exists() {
            // This frees the space again if the snapshot filled the disk.
            remove(&part)?;
        }
        saved
    });

    let forwarded: io::Result<()> = async {
        while let Some(chunk) = body.next().await {
            let chunk = chunk?;
            if !chunk.is_empty() && chunks.send(chunk).await.is_err() {
                // The writer has failed, and its error is more useful.
                return Ok(());
            }
        }
        let _ = chunks.send(Bytes::new()).await;
        Ok(())
    }
    .await;
    drop(chunks);

    let saved = saved.await.map_err(io::Error::other)?;
    forwarded?;
    saved
}

/// The temporary name of `path` until it is durable.
pub(super) fn partial_path(path: &Path) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(".");
    name.push(PART);
    name.into()
}

/// Adapts the body of a snapshot to `Read`. An empty chunk marks the end. Without it, the body was truncated.
struct BodyReader {
    chunks: mpsc::Receiver<Bytes>,
    chunk: Bytes,
    is_complete: bool,
}

impl BodyReader {
    fn new(chunks: mpsc::Receiver<Bytes>) -> Self {
        Self {
            chunks,
            chunk: Bytes::new(),
            is_complete: false,
        }
    }
}

impl Read for BodyReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.chunk.is_empty() && !self.is_complete {
            let chunk = self.chunks.blocking_recv();
            self.chunk =
                chunk.ok_or_else(|| io::Error::new(ErrorKind::UnexpectedEof, "it broke off"))?;
            self.is_complete = self.chunk.is_empty();
        }
        let length = buffer.len().min(self.chunk.len());
        self.chunk.copy_to_slice(&mut buffer[..length]);
        Ok(length)
    }
}

/// Writes a database to `part`, and checks that it ends with entry `index`.
fn save_database(
    folder: &Path,
    part: &Path,
    index: u64,
    source: &mut BodyReader,
) -> Result<SavedSnapshot, SaveError> {
    let mut file = ReceivedFile::new(File::create(part)?);
    let mut bytes = 0;
    let mut checked_at = 0;
    let mut sum = digest::Context::new(&digest::SHA256);
    let mut chunk = vec![0; WRITE_BYTES];

    loop {
        let length = source.read(&mut chunk)?;
        if length == 0 {
            break;
        }
        bytes += length as u64;
        sum.update(&chunk[..length]);
        file.append(&chunk[..length])?;
        if bytes >= checked_at + SPACE_CHECK_BYTES {
            checked_at = bytes;
            check_space(folder, bytes)?;
        }
    }

    // The file may wait here for some time, and bbolt has no row checksums.
    file.append(sum.finish().as_ref())?;
    failpoint::SNAP_BEFORE_BODY_SYNC.hit();
    let sync = file.finish()?;
    check_space(folder, bytes)?;
    database::check_sent(part, index)?;
    Ok(SavedSnapshot { bytes, sync })
}

/// Writes a peer's engine files to the folder `part`, and checks that they end with entry `index`.
fn save_files(
    folder: &Path,
    part: &Path,
    index: u64,
    source: &mut BodyReader,
) -> Result<SavedSnapshot, SaveError> {
    if part.exists() {
        remove(part)?;
    }
    fs::create_dir(part)?;
    let saved = engine_files::receive(source, part, |remaining| {
        check_space_for_files(folder, remaining)
    })?;
    let found = engine_files::check(part)?.applied.index;
    if found != index {
        let problem = format!("its files end with entry {found}, but should end with {index}");
        return Err(anyhow::anyhow!(problem).into());
    }
    Ok(saved)
}

/// Durably renames a received snapshot to its final name.
fn rename_durably(folder: &Path, part: &Path, path: &Path) -> Result<(), SaveError> {
    failpoint::SNAP_BEFORE_RENAME.hit();
    if path.is_dir() {
        // The same snapshot was received before, and raft did not accept it.
        remove(path)?;
    }
    fs::rename(part, path)?;
    failpoint::SNAP_DB_RENAME_BEFORE_DIR_SYNC.hit();
    failpoint::SNAP_DB_DIR_SYNC_ERROR
        .fail()
        .and_then(|()| sync_folder(folder))
        .map_err(SaveError::of_sync)?;
    failpoint::SNAP_AFTER_DIR_SYNC.hit();
    Ok(())
}

/// Checks that the remaining `remaining` bytes of engine files fit on the disk.
fn check_space_for_files(folder: &Path, remaining: u64) -> anyhow::Result<()> {
    let (free, needed) = (free_bytes(folder)?, room::for_files(remaining));
    ensure!(
        free >= needed,
        "not enough disk space for its files: {free} bytes are free, and {needed} are needed. Free space on this \
         disk or enlarge it; the leader will send the snapshot again"
    );
    Ok(())
}

/// Checks that an engine built from a database of `bytes` fits on the disk. The database and the current engine, which
/// serves reads until then, stay there meanwhile.
fn check_space(folder: &Path, bytes: u64) -> anyhow::Result<()> {
    let (free, needed) = (free_bytes(folder)?, room::to_install(bytes));
    ensure!(
        free >= needed,
        "not enough disk space to install it: {free} bytes are free after receiving {bytes}, and {needed} are \
         needed. Free space on this disk or enlarge it; the leader will send the snapshot again"
    );
    Ok(())
}
