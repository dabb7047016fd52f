//! Cuts the bytes of a snapshot into chunks, and queues them for its receiver.

use std::{
    io::{self, ErrorKind, Write},
    sync::Arc,
};

use api::SnapshotFile;
use bytes::{Bytes, BytesMut};
use peer::STALL_TIMEOUT;
use tokio::{
    runtime::Handle,
    sync::mpsc::{self, error::SendTimeoutError},
};

use crate::{pace::Pace, shared::Shared};

/// The size of a chunk. A receiver must read one within [`STALL_TIMEOUT`].
const CHUNK_BYTES: usize = 8 * SnapshotFile::BLOB_BYTES;
/// Bytes that are queued together, so that they wake the receiver once.
const BATCH_BYTES: usize = 4 * CHUNK_BYTES;
/// Maximum number of queued chunks.
pub(super) const MAX_QUEUED_CHUNKS: usize = 4 * BATCH_BYTES / CHUNK_BYTES;

/// Writes a snapshot's bytes to a channel, in chunks. It must run in a blocking thread of the runtime.
pub(super) struct ChunkWriter {
    batch: BytesMut,
    chunks: mpsc::Sender<io::Result<Bytes>>,
    /// Set if the writer pauses to keep the latency of clients low.
    pace: Option<(Arc<Shared>, Pace)>,
}

impl ChunkWriter {
    pub fn new(chunks: &mpsc::Sender<io::Result<Bytes>>) -> Self {
        Self {
            batch: BytesMut::new(),
            chunks: chunks.clone(),
            pace: None,
        }
    }

    /// Makes the writer pause between batches while clients are slow.
    pub fn paced(self, shared: &Arc<Shared>) -> Self {
        let pace = Some((Arc::clone(shared), Pace::new(shared)));
        Self { pace, ..self }
    }
}

impl Write for ChunkWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let free = BATCH_BYTES - self.batch.len();
        self.batch.reserve(free);
        // Take only what fits, because more would move the batch to a larger buffer.
        let taken = bytes.len().min(free);
        self.batch.extend_from_slice(&bytes[..taken]);
        if self.batch.len() == BATCH_BYTES {
            self.flush()?;
        }
        Ok(taken)
    }

    fn flush(&mut self) -> io::Result<()> {
        let batch = std::mem::take(&mut self.batch).freeze();
        let send = || {
            batch.chunks(CHUNK_BYTES).try_for_each(|chunk| {
                failpoint::SNAP_BEFORE_SEND_PIECE.hit();
                let chunk = Ok(batch.slice_ref(chunk));
                Handle::current().block_on(self.chunks.send_timeout(chunk, STALL_TIMEOUT))
            })
        };
        let sent = match &mut self.pace {
            Some((shared, pace)) => {
                pace.pause_after_step(shared);
                pace.run_untimed(send)
            }
            None => send(),
        };
        sent.map_err(|error| {
            let kind = match error {
                SendTimeoutError::Timeout(_) => ErrorKind::TimedOut,
                SendTimeoutError::Closed(_) => ErrorKind::BrokenPipe,
            };
            io::Error::new(kind, "the receiver stopped reading the snapshot")
        })
    }
}
