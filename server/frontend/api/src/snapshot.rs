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

use crate::{Administration, status};

/// Hashed pieces that wait for the connection. With fewer, a core idles while the client waits for the other one.
const BUFFERED_PIECES: usize = 16;

/// A database file that is being generated.
#[derive(Debug)]
pub struct SnapshotFile {
    /// Its length.
    pub bytes: u64,
    /// The storage version of its content.
    pub version: String,
    /// Its chunks; an error ends them.
    pub pieces: mpsc::Receiver<io::Result<Bytes>>,
    /// The stream fails when the client takes no chunk for this long.
    pub stall_timeout: Duration,
}

impl SnapshotFile {
    /// Maximum bytes of the file in one response, so that the whole message has at most 32 KiB. For each longer one, Go's
    /// gRPC client clears a buffer of 1 MiB, which doubles the user time of etcdctl.
    pub const BLOB_BYTES: usize = (32 << 10) - 512;
}

pub(crate) type Blobs = BoxStream<'static, Result<SnapshotResponse, Status>>;
/// Takes the responses of one piece at a time.
type Sender = mpsc::Sender<Vec<Result<SnapshotResponse, Status>>>;

/// Starts the stream.
pub(crate) async fn open<B: Administration>(backend: &B) -> Result<Response<Blobs>, Status> {
    let file = backend.snapshot().await.map_err(status::from)?;
    Ok(Response::new(stream_blobs(file)))
}

fn stream_blobs(file: SnapshotFile) -> Blobs {
    let (blobs, receiver) = mpsc::channel(BUFFERED_PIECES);
    let receiver = Arc::new(Mutex::new(receiver));
    let unsent = Arc::downgrade(&receiver);
    tokio::spawn(async move {
        if let Err(status) = serve(file, &blobs).await
            && let Some(unsent) = unsent.upgrade()
        {
            // The queued blobs are of no use now, and a stalled client would keep them until it disconnects.
            let mut unsent = unsent.lock();
            while unsent.try_recv().is_ok() {}
            // The queue is open and empty.
            let _ = blobs.try_send(vec![Err(status)]);
        }
    });
    let pieces = stream::poll_fn(move |cx| receiver.lock().poll_recv(cx));
    pieces.flat_map(stream::iter).boxed()
}

async fn serve(mut file: SnapshotFile, blobs: &Sender) -> Result<(), Status> {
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
        blobs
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

    // The client may also stall on the last pieces. Each slot of the queue that becomes free shows that it reads.
    for slots in 1..=BUFFERED_PIECES {
        // The inner error means that the client has left.
        let _ = timeout(stall_timeout, blobs.reserve_many(slots))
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

    /// Streams `content` as a file that announces `bytes`.
    fn stream_content(content: &Bytes, bytes: u64) -> Blobs {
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
        // The second file fits into the queue, with its hash.
        for bytes in [4_000_000, 300_000] {
            let content = Bytes::from(vec![7; bytes]);
            let mut blobs = stream_content(&content, content.len() as u64);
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
        let mut bytes = 0;
        while let Some(response) = blobs.try_next().await.unwrap() {
            bytes += response.blob.len();
            tokio::time::sleep(STALL_TIMEOUT / 5).await;
        }
        assert_eq!(bytes, 4_000_000 + digest::SHA256_OUTPUT_LEN);
    }

    #[tokio::test]
    async fn truncated_file_ends_with_error() {
        let responses: Vec<_> = stream_content(&"page".into(), 10).collect().await;
        let [end] = responses.try_into().unwrap();
        assert_eq!(
            end.unwrap_err().message(),
            "the snapshot lacks its last 6 bytes"
        );
    }
}
