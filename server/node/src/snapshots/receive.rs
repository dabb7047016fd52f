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
/// Maximum number of received chunks that wait for the disk.
const MAX_UNWRITTEN_CHUNKS: usize = 4;
/// Bytes received between two checks of the free space.
const SPACE_CHECK_BYTES: u64 = 16 << 20;

/// Receives a snapshot from a peer. The data is durable, complete and verified before raft gets the message, because
/// raft then discards the WAL, and a restart needs the snapshot.
pub(crate) async fn receive(
    shared: &Shared,
    message: Message,
    form: SnapshotForm,
    body: SnapshotBody,
) -> Result<(), String> {
    let snapshots = &shared.snapshots;
    let counters = &shared.counters.snapshots;
    let mut metrics_guard = counters.begin_receive(message.from.unwrap_or_default());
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
        // After a failed sync the state of the disk is unknown, so the node must stop.
        if let SaveError::NotSynced(_) = error {
            shared.fail_node(error.to_string());
        }
        error.to_string()
    })?;
    let took = began.elapsed();
    counters.record_saved(took, sync);
    info!(index, bytes, ?form, ?took, "saved a received snapshot");

    let (ack, accepted) = oneshot::channel();
    let input = RaftInput::SnapshotReceived(Box::new(message), ack);
    let shutting_down = || "this member is shutting down".to_owned();
    shared.to_raft.send(input).map_err(|_| shutting_down())?;
    accepted.await.map_err(|_| shutting_down())??;
    metrics_guard.success = true;
    Ok(())
}

/// Stores a snapshot's body in `folder`. This task forwards the chunks, and a blocking thread writes them.
async fn save(
    folder: &Path,
    index: u64,
    form: SnapshotForm,
    mut body: SnapshotBody,
) -> Result<SavedSnapshot, SaveError> {
    let (chunk_sender, receiver) = mpsc::channel::<Bytes>(MAX_UNWRITTEN_CHUNKS);
    let folder = folder.to_owned();

    let writer = tokio::task::spawn_blocking(move || {
        let path = received_path(&folder, index, form);
        let temp_path = partial_path(&path);
        let mut source = BodyReader::new(receiver);
        let mut write_and_rename = || -> Result<SavedSnapshot, SaveError> {
            // Creating the folder includes a sync.
            OsVfs::new()
                .create_dir(&folder)
                .map_err(SaveError::from_sync_error)?;
            let saved = match form {
                SnapshotForm::Database => save_database(&folder, &temp_path, index, &mut source),
                SnapshotForm::EngineFiles => save_files(&folder, &temp_path, index, &mut source),
            }?;
            rename_durably(&folder, &temp_path, &path)?;
            Ok(saved)
        };
        let saved = write_and_rename();
        if saved.is_err() && temp_path.exists() {
            // This frees the space again if the snapshot filled the disk.
            remove(&temp_path)?;
        }
        saved
    });

    let forwarded: io::Result<()> = async {
        while let Some(chunk) = body.next().await {
            let chunk = chunk?;
            if !chunk.is_empty() && chunk_sender.send(chunk).await.is_err() {
                // The writer has failed. Return `Ok`, so that its error is the one reported below.
                return Ok(());
            }
        }
        // An empty chunk marks the end of the body.
        let _ = chunk_sender.send(Bytes::new()).await;
        Ok(())
    }
    .await;
    drop(chunk_sender);

    let saved = writer.await.map_err(io::Error::other)?;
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

/// Writes a database to `temp_path`, and checks that it ends with entry `index`.
fn save_database(
    folder: &Path,
    temp_path: &Path,
    index: u64,
    source: &mut BodyReader,
) -> Result<SavedSnapshot, SaveError> {
    let mut file = ReceivedFile::new(File::create(temp_path)?);
    let mut bytes = 0;
    let mut bytes_at_last_check = 0;
    let mut checksum = digest::Context::new(&digest::SHA256);
    let mut chunk = vec![0; WRITE_BYTES];

    loop {
        let length = source.read(&mut chunk)?;
        if length == 0 {
            break;
        }
        bytes += length as u64;
        checksum.update(&chunk[..length]);
        file.append(&chunk[..length])?;
        if bytes >= bytes_at_last_check + SPACE_CHECK_BYTES {
            bytes_at_last_check = bytes;
            check_space_to_install(folder, bytes)?;
        }
    }

    // Append a checksum: the file may wait here for some time, and bbolt has no row checksums of its own.
    file.append(checksum.finish().as_ref())?;
    failpoint::SNAP_BEFORE_BODY_SYNC.hit();
    let sync = file.finish()?;
    check_space_to_install(folder, bytes)?;
    database::check_received(temp_path, index)?;
    Ok(SavedSnapshot { bytes, sync })
}

/// Writes a peer's engine files to the folder `temp_path`, and checks that they end with entry `index`.
fn save_files(
    folder: &Path,
    temp_path: &Path,
    index: u64,
    source: &mut BodyReader,
) -> Result<SavedSnapshot, SaveError> {
    if temp_path.exists() {
        remove(temp_path)?;
    }
    fs::create_dir(temp_path)?;
    let saved = engine_files::receive(source, temp_path, |remaining| {
        check_space_for_files(folder, remaining)
    })?;
    let last_index = engine_files::check(temp_path)?.applied.index;
    if last_index != index {
        let problem = format!("its files end with entry {last_index}, but should end with {index}");
        return Err(anyhow::anyhow!(problem).into());
    }
    Ok(saved)
}

/// Durably renames a received snapshot to its final name.
fn rename_durably(folder: &Path, temp_path: &Path, path: &Path) -> Result<(), SaveError> {
    failpoint::SNAP_BEFORE_RENAME.hit();
    if path.is_dir() {
        // These engine files were received before, and raft did not accept them. A rename replaces a file, but no
        // folder.
        remove(path)?;
    }
    fs::rename(temp_path, path)?;
    failpoint::SNAP_DB_RENAME_BEFORE_DIR_SYNC.hit();
    failpoint::SNAP_DB_DIR_SYNC_ERROR
        .fail()
        .and_then(|()| sync_folder(folder))
        .map_err(SaveError::from_sync_error)?;
    failpoint::SNAP_AFTER_DIR_SYNC.hit();
    Ok(())
}

/// Checks that the `remaining` bytes of engine files fit on the disk.
fn check_space_for_files(folder: &Path, remaining: u64) -> anyhow::Result<()> {
    let (free, needed) = (
        free_bytes(folder)?,
        room::free_bytes_for_engine_files(remaining),
    );
    ensure!(
        free >= needed,
        "not enough disk space for its files: {free} bytes are free, and {needed} are needed. Free space on this \
         disk or enlarge it; the leader will send the snapshot again"
    );
    Ok(())
}

/// Checks that an engine built from a database of `bytes` fits on the disk. Neither the database nor the current
/// engine can be deleted before the new one is complete.
fn check_space_to_install(folder: &Path, bytes: u64) -> anyhow::Result<()> {
    let (free, needed) = (free_bytes(folder)?, room::free_bytes_to_install(bytes));
    ensure!(
        free >= needed,
        "not enough disk space to install it: {free} bytes are free after receiving {bytes}, and {needed} are \
         needed. Free space on this disk or enlarge it; the leader will send the snapshot again"
    );
    Ok(())
}
