//! Streams a snapshot to a client or a member, as a database file or as the engine's files.

use std::{io, sync::Arc, time::Instant};

use anyhow::{Context, ensure};
use bytes::Bytes;
use datadir::{database, engine_files};
use peer::{OutgoingSnapshot, SnapshotForm, snapshot_index};
use process::format_error;
use proto::raftpb::Message;
use state::Published;
use tokio::sync::{OwnedSemaphorePermit, mpsc, oneshot};
use tokio_stream::wrappers::ReceiverStream;
use tracing::{info, warn};

use super::chunks::{ChunkWriter, MAX_QUEUED_CHUNKS};
use crate::shared::{Shared, Snapshot};

/// A database file that is being streamed from a state.
pub(crate) struct DatabaseStream {
    pub bytes: u64,
    pub chunks: mpsc::Receiver<io::Result<Bytes>>,
}

/// Streams the database file of a state from a blocking thread. Its length is known when this returns. The thread holds
/// the state and the `permit` until the last chunk is read, the receiver is dropped, or the receiver stalls.
pub(crate) async fn stream_database(
    shared: &Arc<Shared>,
    published: Arc<Published<Snapshot>>,
    permit: Option<OwnedSemaphorePermit>,
) -> io::Result<DatabaseStream> {
    let shared = Arc::clone(shared);
    let (chunks, receiver) = mpsc::channel(MAX_QUEUED_CHUNKS);
    let (length_sender, length_receiver) = oneshot::channel();
    let export = move || {
        let _permit = permit;
        let began = Instant::now();
        let view = published.view.map_snapshot(Snapshot::without_cache_fill);
        let layout = match snapshot::plan_by_size(&view) {
            Ok(layout) => layout,
            Err(error) => {
                let _ = length_sender.send(Err(error));
                return;
            }
        };
        let bytes = layout.file_bytes();
        if length_sender.send(Ok(bytes)).is_err() {
            return;
        }
        let written = database::write(
            view.snapshot(),
            layout,
            ChunkWriter::new(&chunks).paced(&shared),
        );
        report_result(&shared, &chunks, began, written);
    };
    tokio::task::spawn_blocking(|| process::priority::in_background("export", export));
    let bytes = length_receiver.await.map_err(io::Error::other)??;
    Ok(DatabaseStream {
        bytes,
        chunks: receiver,
    })
}

/// Logs and counts the result of streaming a snapshot.
fn report_result(
    shared: &Shared,
    chunks: &mpsc::Sender<io::Result<Bytes>>,
    began: Instant,
    written: io::Result<()>,
) {
    match written {
        Ok(()) => {
            let took = began.elapsed();
            shared.counters.snapshots.record_created(took);
            info!(?took, "made a snapshot");
        }
        // Pass the error on if the channel has space. Otherwise the reader notices that the snapshot is incomplete.
        Err(error) => {
            info!(%error, "aborted a snapshot");
            let _ = chunks.try_send(Err(error));
        }
    }
}

/// Opens the state of a snapshot message, in the best format that the receiver supports.
pub(crate) async fn open(
    shared: &Arc<Shared>,
    message: Message,
    best_form: SnapshotForm,
) -> Result<OutgoingSnapshot, String> {
    let to = message.to.unwrap_or_default();
    let state = shared
        .snapshots
        .begin_transfer(to, snapshot_index(&message))
        .ok_or("its state is no longer held")?;
    shared.counters.snapshots.record_send_start(to);
    if best_form == SnapshotForm::EngineFiles {
        match send_checkpoint(shared, &message).await {
            Ok(snapshot) => {
                let index = snapshot_index(&snapshot.message);
                shared.snapshots.switch_to_engine_files(to, index);
                return Ok(snapshot);
            }
            // This fails on a file system without hard links, for example. Fall back to a database file.
            Err(error) => warn!(
                error = format_error(&error),
                "could not send the engine's files; sending a database instead"
            ),
        }
    }

    let client_permit = None;
    let stream = stream_database(shared, state, client_permit)
        .await
        .map_err(|error| error.to_string())?;
    Ok(OutgoingSnapshot {
        message,
        form: SnapshotForm::Database,
        body: Box::pin(ReceiverStream::new(stream.chunks)),
    })
}

/// Creates a RocksDB checkpoint, and sends its files from a blocking thread. The engine may have applied newer
/// entries by then, so the message is updated to the checkpoint's state.
async fn send_checkpoint(
    shared: &Arc<Shared>,
    message: &Message,
) -> anyhow::Result<OutgoingSnapshot> {
    let to = message.to.unwrap_or_default();
    let index = snapshot_index(message);
    let term = message.term.unwrap_or_default();
    let shared = Arc::clone(shared);
    let (chunks, receiver) = mpsc::channel(MAX_QUEUED_CHUNKS);
    let (snapshot_sender, snapshot_receiver) = oneshot::channel();

    tokio::task::spawn_blocking(move || {
        let began = Instant::now();
        let create_checkpoint = || -> anyhow::Result<_> {
            let checkpoint = shared.engine.load_full().checkpoint()?;
            let state = engine_files::read_checkpoint(&checkpoint)?;
            let applied = state.applied;
            ensure!(applied.index >= index, "the engine lacks entries");
            // If the checkpoint's term is later than the message's, the peer would get entries of an unknown term.
            ensure!(applied.term <= term, "the leader has changed");
            ensure!(state.members.get(to).is_some(), "the member was removed");
            Ok((checkpoint, state::raft_snapshot(&state)))
        };

        let checkpoint = match create_checkpoint() {
            Ok((checkpoint, snapshot)) => {
                if snapshot_sender.send(Ok(snapshot)).is_err() {
                    return;
                }
                checkpoint
            }
            Err(error) => {
                let _ = snapshot_sender.send(Err(error));
                return;
            }
        };

        let sent = engine_files::send(&checkpoint, ChunkWriter::new(&chunks));
        report_result(&shared, &chunks, began, sent);
        // End the stream first, because the peer waits for that. The removal is slow, so as not to block the disk.
        drop(chunks);
        checkpoint.remove_slowly();
    });

    let snapshot = snapshot_receiver.await.context("its thread ended")??;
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
