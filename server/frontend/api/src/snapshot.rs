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

use crate::{Upkeep, status};

/// Hashed pieces that wait for the connection. With fewer, a core idles while the client waits for the other one.
const WAITING_PIECES: usize = 16;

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
pub(crate) async fn open<B: Upkeep>(backend: &B) -> Result<Response<Blobs>, Status> {
    let file = backend.snapshot().await.map_err(status::of)?;
    Ok(Response::new(stream_blobs(file)))
}

fn stream_blobs(file: SnapshotFile) -> Blobs {
    let (blobs, receiver) = mpsc::channel(WAITING_PIECES);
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
    let mut sum = digest::Context::new(&digest::SHA256);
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
    let mut left = file.bytes;
    while let Some(piece) = file.pieces.recv().await {
        let piece = piece.map_err(|error| Status::unavailable(error.to_string()))?;
        sum.update(&piece);
        let responses = piece.chunks(SnapshotFile::BLOB_BYTES).map(|blob| {
            left = left.saturating_sub(blob.len() as u64);
            Ok(response(left, piece.slice_ref(blob)))
        });
        send(responses.collect()).await?;
    }
    if left > 0 {
        let text = format!("the snapshot lacks its last {left} bytes");
        return Err(Status::unavailable(text));
    }
    let sum = Bytes::copy_from_slice(sum.finish().as_ref());
    send(vec![Ok(response(0, sum))]).await?;
    // The client may also stall on the last pieces. Each place of the queue that becomes free shows that it reads.
    for places in 1..=WAITING_PIECES {
        // The inner error means that the client has left.
        let _ = timeout(stall_timeout, blobs.reserve_many(places))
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
    fn blobs_of(content: &Bytes, bytes: u64) -> Blobs {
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
    async fn messages_of_up_to_32_kib_carry_the_file_and_then_its_hash() {
        let content: Bytes = (0..500_000_u32).flat_map(u32::to_le_bytes).collect();
        let blobs = blobs_of(&content, content.len() as u64);
        let mut responses: Vec<_> = blobs.try_collect().await.unwrap();
        let sum = responses.pop().unwrap().blob;
        assert_eq!(sum, digest::digest(&digest::SHA256, &content).as_ref());
        let mut rest = &content[..];
        for response in responses {
            assert!(response.encoded_len() <= 32 << 10);
            rest = rest.strip_prefix(&response.blob[..]).unwrap();
            assert_eq!(response.remaining_bytes, rest.len() as u64);
        }
        assert!(rest.is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn a_stalled_client_keeps_no_queued_blobs() {
        // The second file fits into the queue, with its hash.
        for bytes in [4_000_000, 300_000] {
            let content = Bytes::from(vec![7; bytes]);
            let mut blobs = blobs_of(&content, content.len() as u64);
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
    async fn a_slow_client_gets_the_whole_file() {
        let mut blobs = blobs_of(&vec![7; 4_000_000].into(), 4_000_000);
        let mut bytes = 0;
        while let Some(response) = blobs.try_next().await.unwrap() {
            bytes += response.blob.len();
            tokio::time::sleep(STALL_TIMEOUT / 5).await;
        }
        assert_eq!(bytes, 4_000_000 + digest::SHA256_OUTPUT_LEN);
    }

    #[tokio::test]
    async fn a_file_that_ends_early_gets_an_error_instead_of_a_hash() {
        let responses: Vec<_> = blobs_of(&"page".into(), 10).collect().await;
        let [end] = responses.try_into().unwrap();
        assert_eq!(
            end.unwrap_err().message(),
            "the snapshot lacks its last 6 bytes"
        );
    }
}
