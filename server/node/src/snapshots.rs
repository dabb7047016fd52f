//! Sends and receives snapshots. Clients and lagging members get a database file in etcd's format. Members that support
//! it get the engine's own files instead. A received snapshot is stored until it is installed.

mod chunks;

use std::{
    collections::{HashMap, HashSet},
    fs::{self, File},
    io::{self, ErrorKind, Read},
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, Instant},
};

use anyhow::{Context, ensure};
use api::backend::SnapshotRoom;
use aws_lc_rs::digest;
use bytes::{Buf, Bytes};
use contract::room::{self, Transfer};
use datadir::{
    ReceivedFile, SaveError, SavedSnapshot, database, engine_files, free_bytes,
    received::{PART, delete_received_in, list_partial, list_received, received_path, remove},
    sync_folder,
};
use parking_lot::Mutex;
use peer::{OutgoingSnapshot, SnapshotBody, SnapshotForm, snapshot_index};
use process::format_error;
use proto::raftpb::{self, Message};
use state::Published;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot};
use tokio_stream::{StreamExt, wrappers::ReceiverStream};
use tracing::{info, warn};
use wal::{OsVfs, Vfs};

use self::chunks::{Pieces, WAITING_PIECES};
use super::{
    raft::RaftInput,
    shared::{Shared, Snapshot},
};

/// Maximum number of concurrent snapshots to members. Each reads the whole state.
const MAX_SENDS: usize = 2;
/// Maximum number of concurrent snapshots to clients. Further requests wait.
const MAX_FOR_CLIENTS: usize = 2;
/// The entries after a snapshot are kept this long after the transfer, because the receiver installs it before it
/// requests them. An offer that raft does not use is held equally long.
const KEPT_AFTER: Duration = Duration::from_secs(30);
/// Bytes of a received snapshot that are written at once.
const WRITE_BYTES: usize = 256 << 10;
/// Received pieces that wait for the disk.
const UNWRITTEN_PIECES: usize = 4;
/// Backoff after a member refuses a snapshot, for example for lack of disk space. It doubles with each refusal, up to
/// [`MAX_BACKOFF`].
const MIN_BACKOFF: Duration = Duration::from_millis(500);
const MAX_BACKOFF: Duration = Duration::from_secs(16);
/// Bytes received between two checks of the free space.
const SPACE_CHECK_BYTES: u64 = 16 << 20;

/// A snapshot for one member.
struct Send {
    index: u64,
    /// The state to send. `None` after the transfer, or when a checkpoint is sent instead.
    state: Option<Arc<Published<Snapshot>>>,
    is_over: bool,
    /// When it was offered, then when it was opened or ended.
    at: Instant,
    opened: bool,
    /// The backoff before the next offer. It grows with each consecutive refusal.
    pause: Duration,
}

impl Send {
    fn is_past(&self) -> bool {
        (self.is_over || !self.opened) && self.at.elapsed() > KEPT_AFTER
    }

    fn is_backing_off(&self) -> bool {
        self.is_over && self.at.elapsed() < self.pause
    }
}

/// Snapshots in transfer to and from peers.
pub(crate) struct Snapshots {
    folder: PathBuf,
    sends: Mutex<HashMap<u64, Send>>,
    receiving: Semaphore,
    for_clients: Arc<Semaphore>,
    /// Members that neither send nor take engine files: an etcd, or an earlier version of Cairn.
    without_files: Mutex<HashSet<u64>>,
    room: Mutex<Option<SnapshotRoom>>,
}

impl Snapshots {
    /// Stores received snapshots in `folder`.
    pub fn new(folder: PathBuf) -> Self {
        Self {
            folder,
            sends: Mutex::default(),
            receiving: Semaphore::new(1),
            for_clients: Arc::new(Semaphore::new(MAX_FOR_CLIENTS)),
            without_files: Mutex::default(),
            room: Mutex::default(),
        }
    }

    /// Records whether a member supports engine files.
    pub fn note_form(&self, member: u64, has_files: bool) {
        let mut without = self.without_files.lock();
        if has_files {
            without.remove(&member)
        } else {
            without.insert(member)
        };
    }

    /// Records the free space and the space that a snapshot needs. `engine` is the size of the engine that holds
    /// `published`.
    pub fn record_space(&self, free: u64, engine: u64, published: &Published<Snapshot>) {
        let members = &published.members;
        // A member counts as the same version until it has answered a probe.
        let older = self.without_files.lock();
        let transfer = if members.iter().any(|member| older.contains(&member.id)) {
            Transfer::Database
        } else {
            Transfer::EngineFiles
        };
        let database = u64::try_from(published.view.size()).unwrap_or_default();
        let needed = match members.len() {
            // A single member receives no snapshots.
            0 | 1 => 0,
            _ => room::to_receive(database, engine, transfer),
        };
        *self.room.lock() = Some(SnapshotRoom { free, needed });
    }

    /// The free and the needed space, as last recorded.
    pub fn recorded_space(&self) -> Option<SnapshotRoom> {
        *self.room.lock()
    }

    /// Waits for a permit to send a snapshot to a client. Hold it for the whole transfer.
    pub async fn turn_of_client(&self) -> Option<OwnedSemaphorePermit> {
        Arc::clone(&self.for_clients).acquire_owned().await.ok()
    }

    /// The snapshot for a lagging member. `None` if the member has to wait.
    pub fn offer_snapshot(
        &self,
        to: u64,
        published: Arc<Published<Snapshot>>,
    ) -> Option<raftpb::Snapshot> {
        // The snapshot must list the receiver as a member, or the receiver would drop it.
        published.members.get(to)?;
        let mut sends = self.sends.lock();
        sends.retain(|_, send| !send.is_past());
        let before = sends.get(&to);
        if before.is_some_and(Send::is_backing_off) {
            return None;
        }
        let pause = before.map_or(Duration::ZERO, |send| send.pause);
        let others = sends
            .iter()
            .filter(|(id, send)| **id != to && !send.is_over);
        if others.count() >= MAX_SENDS {
            return None;
        }
        let snapshot = state::raft_snapshot(&published);
        let send = Send {
            index: published.applied.index,
            state: Some(published),
            is_over: false,
            at: Instant::now(),
            opened: false,
            pause,
        };
        sends.insert(to, send);
        Some(snapshot)
    }

    /// The state that belongs to a snapshot message to `to`.
    fn taken_up(&self, to: u64, index: u64) -> Option<Arc<Published<Snapshot>>> {
        let mut sends = self.sends.lock();
        let send = sends.get_mut(&to).filter(|send| send.index == index)?;
        send.at = Instant::now();
        send.opened = true;
        send.state.clone()
    }

    /// Releases the state held for `to`, which gets engine files at entry `index` instead.
    fn replaced_by_files(&self, to: u64, index: u64) {
        if let Some(send) = self.sends.lock().get_mut(&to) {
            send.index = index;
            send.state = None;
        }
    }

    /// Ends the transfer to `to`, successful or not.
    pub fn end_transfer(&self, to: u64) {
        if let Some(send) = self.sends.lock().get_mut(&to) {
            send.at = Instant::now();
            send.state = None;
            send.is_over = true;
        }
    }

    /// Records whether `to` accepted the snapshot. Snapshots are expensive, so a refusal increases the backoff.
    pub fn record_result(&self, to: u64, taken: bool) {
        if let Some(send) = self.sends.lock().get_mut(&to) {
            send.pause = if taken {
                Duration::ZERO
            } else {
                (2 * send.pause).clamp(MIN_BACKOFF, MAX_BACKOFF)
            };
        }
        self.end_transfer(to);
    }

    /// Forgets the removed member `to`.
    pub fn forget_member(&self, to: u64) {
        self.without_files.lock().remove(&to);
        self.sends.lock().remove(&to);
    }

    /// Drops the transfers that the WAL no longer continues, now that it begins at `first`. Their receivers need
    /// another snapshot anyway.
    pub fn drop_stale_transfers(&self, first: u64) {
        self.sends.lock().retain(|to, send| {
            let needed = send.index + 1 >= first;
            if !needed {
                warn!(peer = %format_args!("{to:x}"), index = send.index,
                    "a snapshot takes so long that the log no longer continues it");
            }
            needed
        });
    }

    /// The first entry that receivers of snapshots will ask for.
    pub fn first_wanted(&self) -> Option<u64> {
        let mut sends = self.sends.lock();
        sends.retain(|_, send| !send.is_past());
        sends.values().map(|send| send.index + 1).min()
    }

    /// The path of the received snapshot at `index`.
    pub fn received_path(&self, index: u64) -> PathBuf {
        let files = received_path(&self.folder, index, SnapshotForm::EngineFiles);
        if files.exists() {
            files
        } else {
            received_path(&self.folder, index, SnapshotForm::Database)
        }
    }

    /// Deletes received snapshots up to the index `applied`.
    pub fn delete_received(&self, applied: u64) -> io::Result<()> {
        delete_received_in(&self.folder, applied)
    }

    /// Disk usage of snapshots that are being received or are newer than `applied`. Installing them frees that space.
    pub fn pending_bytes(&self, applied: u64) -> io::Result<u64> {
        let came = list_received(&self.folder)?.into_iter();
        let came = came.filter(|(index, _)| *index > applied);
        let all = list_partial(&self.folder)?.into_iter();
        let all = all.chain(came.map(|(_, path)| path));
        Ok(all.map(|path| bytes_of(&path)).sum())
    }
}

/// The size of a file, or of the files in a folder that no engine shares by a hard link. A missing path has size 0.
fn bytes_of(path: &Path) -> u64 {
    match fs::read_dir(path) {
        Ok(files) => {
            let files = files.filter_map(|file| file.ok()?.metadata().ok());
            let own = files.filter(|file| file.nlink() == 1);
            own.map(|file| file.len()).sum()
        }
        Err(_) => fs::metadata(path).map_or(0, |file| file.len()),
    }
}

/// A database file that is being streamed from a state.
pub(crate) struct DatabaseStream {
    pub bytes: u64,
    pub pieces: mpsc::Receiver<io::Result<Bytes>>,
}

/// Streams the database file of a state from a blocking thread. Its length is known when this returns. The thread holds
/// the state and the permit `turn` until the last chunk is read, the receiver is dropped, or the receiver stalls.
pub(crate) async fn stream_database(
    shared: &Arc<Shared>,
    published: Arc<Published<Snapshot>>,
    turn: Option<OwnedSemaphorePermit>,
) -> io::Result<DatabaseStream> {
    let shared = Arc::clone(shared);
    let (pieces, receiver) = mpsc::channel(WAITING_PIECES);
    let (planned, plan) = oneshot::channel();
    tokio::task::spawn_blocking(move || {
        let _turn = turn;
        let began = Instant::now();
        let view = published.view.map_snapshot(Snapshot::without_cache_fill);
        let layout = match snapshot::plan_by_size(&view) {
            Ok(layout) => layout,
            Err(error) => {
                let _ = planned.send(Err(error));
                return;
            }
        };
        let bytes = layout.file_bytes();
        if planned.send(Ok(bytes)).is_err() {
            return;
        }
        let written = database::write(view.snapshot(), layout, Pieces::new(&pieces).paced(&shared));
        finish(&shared, &pieces, began, written);
    });
    let bytes = plan.await.map_err(io::Error::other)??;
    Ok(DatabaseStream {
        bytes,
        pieces: receiver,
    })
}

/// Logs and counts the result of streaming a snapshot.
fn finish(
    shared: &Shared,
    pieces: &mpsc::Sender<io::Result<Bytes>>,
    began: Instant,
    written: io::Result<()>,
) {
    match written {
        Ok(()) => {
            let took = began.elapsed();
            shared.counters.snapshots.record_created(took);
            info!(?took, "made a snapshot");
        }
        // The reader gets the error, unless it is gone. A stalled reader notices that the end is missing.
        Err(error) => {
            info!(%error, "aborted a snapshot");
            let _ = pieces.try_send(Err(error));
        }
    }
}

/// Opens the state of a snapshot message, in the best format that the receiver supports.
pub(crate) async fn open(
    shared: &Arc<Shared>,
    message: Message,
    best: SnapshotForm,
) -> Result<OutgoingSnapshot, String> {
    let to = message.to.unwrap_or_default();
    let state = shared.snapshots.taken_up(to, snapshot_index(&message));
    let state = state.ok_or("its state is no longer held")?;
    shared.counters.snapshots.send_began(to);
    if best == SnapshotForm::EngineFiles {
        match open_files(shared, &message).await {
            Ok(snapshot) => {
                let index = snapshot_index(&snapshot.message);
                shared.snapshots.replaced_by_files(to, index);
                return Ok(snapshot);
            }
            // A disk without hard links, for example.
            Err(error) => warn!(
                error = format_error(&error),
                "could not send the engine's files; sending a database instead"
            ),
        }
    }
    let made = stream_database(shared, state, None).await;
    let made = made.map_err(|error| error.to_string())?;
    Ok(OutgoingSnapshot {
        message,
        form: SnapshotForm::Database,
        body: Box::pin(ReceiverStream::new(made.pieces)),
    })
}

/// Creates a checkpoint of the engine, and sends its files from a blocking thread. The engine may have applied newer
/// entries by then, so the message is updated to the checkpoint's state.
async fn open_files(shared: &Arc<Shared>, message: &Message) -> anyhow::Result<OutgoingSnapshot> {
    let to = message.to.unwrap_or_default();
    let (index, term) = (snapshot_index(message), message.term.unwrap_or_default());
    let shared = Arc::clone(shared);
    let (pieces, receiver) = mpsc::channel(WAITING_PIECES);
    let (opened, snapshot) = oneshot::channel();
    tokio::task::spawn_blocking(move || {
        let began = Instant::now();
        let open = || -> anyhow::Result<_> {
            let checkpoint = shared.engine.load_full().checkpoint()?;
            let state = engine_files::read_checkpoint(&checkpoint)?;
            let applied = state.applied;
            ensure!(applied.index >= index, "the engine lacks entries");
            // The receiver would get entries of a term that it does not know.
            ensure!(applied.term <= term, "the leader has changed");
            ensure!(state.members.get(to).is_some(), "the member was removed");
            Ok((checkpoint, state::raft_snapshot(&state)))
        };
        let checkpoint = match open() {
            Ok((checkpoint, snapshot)) => {
                if opened.send(Ok(snapshot)).is_err() {
                    return;
                }
                checkpoint
            }
            Err(error) => {
                let _ = opened.send(Err(error));
                return;
            }
        };
        let sent = engine_files::send(&checkpoint, Pieces::new(&pieces));
        finish(&shared, &pieces, began, sent);
        // The receiver waits for the end of the stream.
        drop(pieces);
        checkpoint.remove_slowly();
    });
    let snapshot = snapshot.await.context("its thread ended")??;
    let message = Message {
        snapshot: Some(snapshot),
        ..message.clone()
    };
    Ok(OutgoingSnapshot {
        message,
        form: SnapshotForm::EngineFiles,
        body: Box::pin(ReceiverStream::new(receiver)),
    })
}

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
    let mut counted = counters.receive(message.from.unwrap_or_default());
    let Ok(_only) = snapshots.receiving.try_acquire() else {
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
    let (done, taken) = oneshot::channel();
    let input = RaftInput::Received(Box::new(message), done);
    let ended = || "this member is shutting down".to_owned();
    shared.to_raft.send(input).map_err(|_| ended())?;
    taken.await.map_err(|_| ended())??;
    counted.success = true;
    Ok(())
}

async fn save(
    folder: &Path,
    index: u64,
    form: SnapshotForm,
    mut body: SnapshotBody,
) -> Result<SavedSnapshot, SaveError> {
    let (pieces, receiver) = mpsc::channel::<Bytes>(UNWRITTEN_PIECES);
    let folder = folder.to_owned();
    let saved = tokio::task::spawn_blocking(move || {
        let path = received_path(&folder, index, form);
        let part = part_of(&path);
        let mut source = Incoming::new(receiver);
        let mut save = || -> Result<SavedSnapshot, SaveError> {
            OsVfs::new()
                .create_dir(&folder)
                .map_err(SaveError::of_sync)?;
            let saved = match form {
                SnapshotForm::Database => save_database(&folder, &part, index, &mut source),
                SnapshotForm::EngineFiles => save_files(&folder, &part, index, &mut source),
            }?;
            put_in_place(&folder, &part, &path)?;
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
        while let Some(piece) = body.next().await {
            let piece = piece?;
            if !piece.is_empty() && pieces.send(piece).await.is_err() {
                // The writer has failed, and its error is more useful.
                return Ok(());
            }
        }
        let _ = pieces.send(Bytes::new()).await;
        Ok(())
    }
    .await;
    drop(pieces);
    let saved = saved.await.map_err(io::Error::other)?;
    forwarded?;
    saved
}

/// The temporary name of `path` until it is durable.
fn part_of(path: &Path) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(".");
    name.push(PART);
    name.into()
}

/// Adapts the body of a snapshot to `Read`. An empty chunk marks the end. Without it, the body was truncated.
struct Incoming {
    pieces: mpsc::Receiver<Bytes>,
    piece: Bytes,
    is_whole: bool,
}

impl Incoming {
    fn new(pieces: mpsc::Receiver<Bytes>) -> Self {
        Self {
            pieces,
            piece: Bytes::new(),
            is_whole: false,
        }
    }
}

impl Read for Incoming {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.piece.is_empty() && !self.is_whole {
            let piece = self.pieces.blocking_recv();
            self.piece =
                piece.ok_or_else(|| io::Error::new(ErrorKind::UnexpectedEof, "it broke off"))?;
            self.is_whole = self.piece.is_empty();
        }
        let n = buffer.len().min(self.piece.len());
        self.piece.copy_to_slice(&mut buffer[..n]);
        Ok(n)
    }
}

/// Writes a database to `part`, and checks that it ends with entry `index`.
fn save_database(
    folder: &Path,
    part: &Path,
    index: u64,
    source: &mut Incoming,
) -> Result<SavedSnapshot, SaveError> {
    let mut file = ReceivedFile::new(File::create(part)?);
    let (mut bytes, mut checked_at) = (0, 0);
    let mut sum = digest::Context::new(&digest::SHA256);
    let mut chunk = vec![0; WRITE_BYTES];
    loop {
        let n = source.read(&mut chunk)?;
        if n == 0 {
            break;
        }
        bytes += n as u64;
        sum.update(&chunk[..n]);
        file.append(&chunk[..n])?;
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
    source: &mut Incoming,
) -> Result<SavedSnapshot, SaveError> {
    if part.exists() {
        remove(part)?;
    }
    fs::create_dir(part)?;
    let saved = engine_files::receive(source, part, |left| check_space_for_files(folder, left))?;
    let found = engine_files::check(part)?.applied.index;
    if found != index {
        let problem = format!("its files end with entry {found}, but should end with {index}");
        return Err(anyhow::anyhow!(problem).into());
    }
    Ok(saved)
}

/// Durably renames a received snapshot to its final name.
fn put_in_place(folder: &Path, part: &Path, path: &Path) -> Result<(), SaveError> {
    failpoint::SNAP_BEFORE_RENAME.hit();
    if path.is_dir() {
        // The same snapshot was received before, and raft did not accept it.
        remove(path)?;
    }
    fs::rename(part, path)?;
    failpoint::SNAP_DB_RENAME_BEFORE_DIR_SYNC.hit();
    let synced = failpoint::SNAP_DB_DIR_SYNC_ERROR.fail();
    let synced = synced.and_then(|()| sync_folder(folder));
    synced.map_err(SaveError::of_sync)?;
    failpoint::SNAP_AFTER_DIR_SYNC.hit();
    Ok(())
}

/// Checks that the remaining `left` bytes of engine files fit on the disk.
fn check_space_for_files(folder: &Path, left: u64) -> anyhow::Result<()> {
    let (free, needed) = (free_bytes(folder)?, room::for_files(left));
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

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn what_came_whole_stays_and_parts_go() {
        let folder = tempfile::tempdir().unwrap();
        let path = |index, form| received_path(folder.path(), index, form);
        let whole = path(0x1f, SnapshotForm::Database);
        let part = part_of(&path(0x20, SnapshotForm::Database));
        let files = path(0x21, SnapshotForm::EngineFiles);
        let files_part = part_of(&path(0x22, SnapshotForm::EngineFiles));
        fs::write(&whole, "all").unwrap();
        fs::write(&part, "some").unwrap();
        for folder in [&files, &files_part] {
            fs::create_dir(folder).unwrap();
            fs::write(folder.join("1.sst"), "rows").unwrap();
        }
        let of_etcd = ["tmp3141", "db.tmp.592"].map(|name| folder.path().join(name));
        for file in &of_etcd {
            fs::write(file, "some").unwrap();
        }
        datadir::received::remove_parts(folder.path()).unwrap();
        datadir::received::remove_parts(&folder.path().join("none")).unwrap();
        assert!(!part.exists() && !files_part.exists());
        assert!(!of_etcd.iter().any(|file| file.exists()));
        let mut found = list_received(folder.path()).unwrap();
        found.sort();
        assert_eq!(found, [(0x1f, whole), (0x21, files)]);
        assert_eq!(
            Snapshots::new(folder.path().into())
                .pending_bytes(0x1f)
                .unwrap(),
            4
        );
        delete_received_in(folder.path(), 0x21).unwrap();
        assert_eq!(list_received(folder.path()).unwrap(), []);
    }
}
