//! Cuts the bytes of a snapshot into pieces, and queues them for its receiver.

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

/// A receiver must take this much within [`STALL_TIMEOUT`].
const PIECE_BYTES: usize = 8 * SnapshotFile::BLOB_BYTES;
/// Bytes that are queued together, so that they wake the receiver once.
const BATCH_BYTES: usize = 4 * PIECE_BYTES;
/// Maximum number of queued pieces.
pub(super) const WAITING_PIECES: usize = 4 * BATCH_BYTES / PIECE_BYTES;

/// A writer for a blocking thread of the runtime.
pub(super) struct Pieces {
    batch: BytesMut,
    pieces: mpsc::Sender<io::Result<Bytes>>,
    /// If the writer gives way to clients.
    pace: Option<(Arc<Shared>, Pace)>,
}

impl Pieces {
    pub fn new(pieces: &mpsc::Sender<io::Result<Bytes>>) -> Self {
        Self {
            batch: BytesMut::new(),
            pieces: pieces.clone(),
            pace: None,
        }
    }

    pub fn paced(self, shared: &Arc<Shared>) -> Self {
        let pace = Some((Arc::clone(shared), Pace::new(shared)));
        Self { pace, ..self }
    }
}

impl Write for Pieces {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let room = BATCH_BYTES - self.batch.len();
        self.batch.reserve(room);
        // More would move the batch to a larger buffer.
        let taken = bytes.len().min(room);
        self.batch.extend_from_slice(&bytes[..taken]);
        if self.batch.len() == BATCH_BYTES {
            self.flush()?;
        }
        Ok(taken)
    }

    fn flush(&mut self) -> io::Result<()> {
        let batch = std::mem::take(&mut self.batch).freeze();
        let send = || {
            batch.chunks(PIECE_BYTES).try_for_each(|piece| {
                failpoint::SNAP_BEFORE_SEND_PIECE.hit();
                let piece = Ok(batch.slice_ref(piece));
                Handle::current().block_on(self.pieces.send_timeout(piece, STALL_TIMEOUT))
            })
        };
        let sent = match &mut self.pace {
            Some((shared, pace)) => {
                pace.rest(shared);
                pace.wait(send)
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
