//! Maintenance.Snapshot: streams the state as an etcd database file, followed by its SHA-256.

use std::{io, time::Instant};

use aws_lc_rs::digest;
use bytes::Bytes;
use proto::etcdserverpb::SnapshotResponse;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Response, Status};
use tracing::info;

use crate::{Upkeep, status};

/// Bytes of the file in one response, as in etcd. Clients may limit the message size.
const BLOB_BYTES: usize = 32 << 10;
/// Responses buffered for the connection.
const WAITING: usize = 8;

/// A database file that is being generated.
#[derive(Debug)]
pub struct SnapshotFile {
    /// Its length.
    pub bytes: u64,
    /// The storage version of its content.
    pub version: String,
    /// Its chunks; an error ends them.
    pub pieces: mpsc::Receiver<io::Result<Bytes>>,
}

pub(crate) type Blobs = ReceiverStream<Result<SnapshotResponse, Status>>;
type Sender = mpsc::Sender<Result<SnapshotResponse, Status>>;

/// Starts the stream.
pub(crate) async fn open<B: Upkeep>(backend: &B) -> Result<Response<Blobs>, Status> {
    let file = backend.snapshot().await.map_err(status::of)?;
    let (blobs, receiver) = mpsc::channel(WAITING);
    tokio::spawn(async move {
        if let Err(status) = serve(file, &blobs).await {
            // The send fails only if the client has disconnected.
            let _ = blobs.send(Err(status)).await;
        }
    });
    Ok(Response::new(ReceiverStream::new(receiver)))
}

async fn serve(mut file: SnapshotFile, blobs: &Sender) -> Result<(), Status> {
    let began = Instant::now();
    info!(
        "total-bytes" = file.bytes,
        "storage-version" = file.version,
        "sending database snapshot to client"
    );
    let mut sum = digest::Context::new(&digest::SHA256);
    let mut left = file.bytes;
    while let Some(piece) = file.pieces.recv().await {
        let mut piece = piece.map_err(|error| Status::unavailable(error.to_string()))?;
        sum.update(&piece);
        while !piece.is_empty() {
            let blob = piece.split_to(piece.len().min(BLOB_BYTES));
            left = left.saturating_sub(blob.len() as u64);
            if !send(blobs, left, blob, &file.version).await {
                return Ok(());
            }
        }
    }
    if left > 0 {
        let text = format!("the snapshot lacks its last {left} bytes");
        return Err(Status::unavailable(text));
    }
    let sum = Bytes::copy_from_slice(sum.finish().as_ref());
    if send(blobs, 0, sum, &file.version).await {
        info!(
            "total-bytes" = file.bytes,
            took = ?began.elapsed(),
            "successfully sent database snapshot to client"
        );
    }
    Ok(())
}

/// Returns whether the client is still connected.
async fn send(blobs: &Sender, remaining_bytes: u64, blob: Bytes, version: &str) -> bool {
    let response = SnapshotResponse {
        header: None,
        remaining_bytes,
        blob,
        version: version.to_owned(),
    };
    blobs.send(Ok(response)).await.is_ok()
}
