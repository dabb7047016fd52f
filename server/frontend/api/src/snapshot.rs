//! Maintenance.Snapshot: streams the state as an etcd database file, followed by its SHA-256.

use std::{
    io,
    sync::Arc,
    time::{Duration, Instant},
};

use aws_lc_rs::digest;
use bytes::Bytes;
use futures::{
    StreamExt, TryFutureExt,
    stream::{self, BoxStream},
};
use parking_lot::Mutex;
use proto::etcdserverpb::SnapshotResponse;
use tokio::{sync::mpsc, time::timeout};
use tonic::{Response, Status};
use tracing::info;

use crate::{MaintenanceBackend, status};

/// Number of pieces of the file that are queued for the connection, so that hashing and sending run in parallel.
const BUFFERED_PIECES: usize = 16;

/// A database file that is being generated.
#[derive(Debug)]
pub struct SnapshotFile {
    /// The file's length in bytes.
    pub bytes: u64,
    /// The storage version of its content.
    pub version: String,
    /// The file's content in order. No piece follows an error.
    pub pieces: mpsc::Receiver<io::Result<Bytes>>,
    /// The stream fails when the client takes no chunk for this long.
    pub stall_timeout: Duration,
}

impl SnapshotFile {
    /// Maximum bytes of the file in one response: 32 KiB, less 512 bytes for the other fields. For each larger message,
    /// Go's gRPC client zeroes a buffer of 1 MiB, which doubles the CPU time of etcdctl.
    pub const BLOB_BYTES: usize = (32 << 10) - 512;
}

pub(crate) type BlobStream = BoxStream<'static, Result<SnapshotResponse, Status>>;
/// The sending end of the queue. Each item holds all responses for one piece of the file.
type Sender = mpsc::Sender<Vec<Result<SnapshotResponse, Status>>>;

/// Starts the stream.
pub(crate) async fn open<B: MaintenanceBackend>(
    backend: &B,
) -> Result<Response<BlobStream>, Status> {
    let file = backend.snapshot().await.map_err(status::from_error)?;
    Ok(Response::new(stream_blobs(file)))
}

/// Starts a task that hashes the file and queues its responses, and returns the stream that reads the queue.
fn stream_blobs(file: SnapshotFile) -> BlobStream {
    let (blob_sender, receiver) = mpsc::channel(BUFFERED_PIECES);
    // The task holds the receiver only weakly, so that dropping the stream closes the queue.
    let receiver = Arc::new(Mutex::new(receiver));
    let weak_receiver = Arc::downgrade(&receiver);
    tokio::spawn(async move {
        if let Err(status) = send_file(file, &blob_sender).await
            && let Some(receiver) = weak_receiver.upgrade()
        {
            // The queued blobs are of no use now, and a stalled client would keep them until it disconnects.
            let mut unsent = receiver.lock();
            while unsent.try_recv().is_ok() {}
            // This cannot fail, because the queue is open and was just emptied.
            let _ = blob_sender.try_send(vec![Err(status)]);
        }
    });
    let pieces = stream::poll_fn(move |cx| receiver.lock().poll_recv(cx));
    pieces.flat_map(stream::iter).boxed()
}

/// Queues the file's content and then its hash. Fails if the file is incomplete or the client stops reading.
async fn send_file(mut file: SnapshotFile, blob_sender: &Sender) -> Result<(), Status> {
    let began = Instant::now();
    info!(
        "total-bytes" = file.bytes,
        "storage-version" = file.version,
        "sending database snapshot to client"
    );

    let mut hash = digest::Context::new(&digest::SHA256);
    let response = |remaining_bytes, blob| SnapshotResponse {
        header: None,
        remaining_bytes,
        blob,
        version: file.version.clone(),
    };
    let stall_timeout = file.stall_timeout;
    let stalled = || Status::unavailable("the receiver stopped reading the snapshot");
    let send = |responses| {
        blob_sender
            .send_timeout(responses, stall_timeout)
            .map_err(|_| stalled())
    };

    let mut remaining = file.bytes;
    while let Some(piece) = file.pieces.recv().await {
        let piece = piece.map_err(|error| Status::unavailable(error.to_string()))?;
        hash.update(&piece);
        let responses = piece.chunks(SnapshotFile::BLOB_BYTES).map(|blob| {
            remaining = remaining.saturating_sub(blob.len() as u64);
            Ok(response(remaining, piece.slice_ref(blob)))
        });
        send(responses.collect()).await?;
    }
    if remaining > 0 {
        let text = format!("the snapshot lacks its last {remaining} bytes");
        return Err(Status::unavailable(text));
    }

    let hash = Bytes::copy_from_slice(hash.finish().as_ref());
    send(vec![Ok(response(0, hash))]).await?;

    // The client may also stall on the last pieces. Reserving one more slot at a time waits until the queue is empty,
    // with a new timeout for each piece.
    for slots in 1..=BUFFERED_PIECES {
        // Ignore the error of `reserve_many`, which only means that the client has disconnected.
        let _ = timeout(stall_timeout, blob_sender.reserve_many(slots))
            .await
            .map_err(|_| stalled())?;
    }

    info!(
        "total-bytes" = file.bytes,
        took = ?began.elapsed(),
        "successfully sent database snapshot to client"
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use futures::TryStreamExt;
    use prost::Message;

    use super::*;

    const STALL_TIMEOUT: Duration = Duration::from_secs(30);

    /// Streams `content` as a file whose announced length is `bytes`.
    fn stream_content(content: &Bytes, bytes: u64) -> BlobStream {
        let (sender, pieces) = mpsc::channel(100);
        for piece in content.chunks(100_000) {
            sender.try_send(Ok(content.slice_ref(piece))).unwrap();
        }
        let version = "3.7.0".to_owned();
        stream_blobs(SnapshotFile {
            bytes,
            version,
            pieces,
            stall_timeout: STALL_TIMEOUT,
        })
    }

    #[tokio::test]
    async fn snapshot_streams_small_blobs_then_hash() {
        let content: Bytes = (0..500_000_u32).flat_map(u32::to_le_bytes).collect();
        let blobs = stream_content(&content, content.len() as u64);
        let mut responses: Vec<_> = blobs.try_collect().await.unwrap();
        let hash = responses.pop().unwrap().blob;
        assert_eq!(hash, digest::digest(&digest::SHA256, &content).as_ref());
        // The blobs before the hash add up to the file, and each message fits into 32 KiB.
        let mut rest = &content[..];
        for response in responses {
            assert!(response.encoded_len() <= 32 << 10);
            rest = rest.strip_prefix(&response.blob[..]).unwrap();
            assert_eq!(response.remaining_bytes, rest.len() as u64);
        }
        assert!(rest.is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn stalled_client_releases_queued_blobs() {
        // The client stalls while the large file is still being queued, and after the small one is queued completely.
        for bytes in [4_000_000, 300_000] {
            let content = Bytes::from(vec![7; bytes]);
            let mut blobs = stream_content(&content, content.len() as u64);
            // Queued blobs share the content's buffer, so `is_unique` shows whether they were released.
            tokio::time::sleep(STALL_TIMEOUT / 2).await;
            assert!(!content.is_unique());
            tokio::time::sleep(STALL_TIMEOUT).await;
            assert!(content.is_unique());
            let status = blobs.try_next().await.unwrap_err();
            assert_eq!(
                status.message(),
                "the receiver stopped reading the snapshot"
            );
        }
    }

    #[tokio::test(start_paused = true)]
    async fn slow_client_receives_whole_file() {
        let mut blobs = stream_content(&vec![7; 4_000_000].into(), 4_000_000);
        let mut received_bytes = 0;
        while let Some(response) = blobs.try_next().await.unwrap() {
            received_bytes += response.blob.len();
            tokio::time::sleep(STALL_TIMEOUT / 5).await;
        }
        // The stream ends with the file's checksum.
        assert_eq!(received_bytes, 4_000_000 + digest::SHA256_OUTPUT_LEN);
    }

    #[tokio::test]
    async fn truncated_file_ends_with_error() {
        // The file announces 10 bytes but has only 4.
        let responses: Vec<_> = stream_content(&"page".into(), 10).collect().await;
        let [end] = responses.try_into().unwrap();
        assert_eq!(
            end.unwrap_err().message(),
            "the snapshot lacks its last 6 bytes"
        );
    }
}
