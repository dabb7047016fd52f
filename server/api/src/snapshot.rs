//! Maintenance.Snapshot: streams the state as an etcd database file, followed by its SHA-256.

use std::{io, time::Instant};

use aws_lc_rs::digest;
use bytes::Bytes;
use futures::{
    StreamExt,
    stream::{self, BoxStream},
};
use proto::etcdserverpb::SnapshotResponse;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Response, Status};
use tracing::info;

use crate::{Upkeep, status};

/// Hashed pieces that wait for the connection.
const WAITING_PIECES: usize = 8;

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
    tokio::spawn(async move {
        if let Err(status) = serve(file, &blobs).await {
            // The send fails only if the client has disconnected.
            let _ = blobs.send(vec![Err(status)]).await;
        }
    });
    ReceiverStream::new(receiver).flat_map(stream::iter).boxed()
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
    let mut left = file.bytes;
    while let Some(piece) = file.pieces.recv().await {
        let piece = piece.map_err(|error| Status::unavailable(error.to_string()))?;
        sum.update(&piece);
        let responses = piece.chunks(SnapshotFile::BLOB_BYTES).map(|blob| {
            left = left.saturating_sub(blob.len() as u64);
            Ok(response(left, piece.slice_ref(blob)))
        });
        if blobs.send(responses.collect()).await.is_err() {
            return Ok(());
        }
    }
    if left > 0 {
        let text = format!("the snapshot lacks its last {left} bytes");
        return Err(Status::unavailable(text));
    }
    let sum = Bytes::copy_from_slice(sum.finish().as_ref());
    if blobs.send(vec![Ok(response(0, sum))]).await.is_ok() {
        info!(
            "total-bytes" = file.bytes,
            took = ?began.elapsed(),
            "successfully sent database snapshot to client"
        );
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use futures::TryStreamExt;
    use prost::Message;

    use super::*;

    /// Streams `content` as a file that announces `bytes`.
    fn blobs_of(content: &[u8], bytes: u64) -> Blobs {
        let (sender, pieces) = mpsc::channel(100);
        for piece in content.chunks(100_000) {
            sender.try_send(Ok(Bytes::copy_from_slice(piece))).unwrap();
        }
        let version = "3.7.0".to_owned();
        stream_blobs(SnapshotFile {
            bytes,
            version,
            pieces,
        })
    }

    #[tokio::test]
    async fn messages_of_up_to_32_kib_carry_the_file_and_then_its_hash() {
        let content: Vec<u8> = (0..500_000_u32).flat_map(u32::to_le_bytes).collect();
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

    #[tokio::test]
    async fn a_file_that_ends_early_gets_an_error_instead_of_a_hash() {
        let responses: Vec<_> = blobs_of(b"page", 10).collect().await;
        let [blob, end] = responses.try_into().unwrap();
        assert_eq!(blob.unwrap().blob, "page");
        assert_eq!(
            end.unwrap_err().message(),
            "the snapshot lacks its last 6 bytes"
        );
    }
}
