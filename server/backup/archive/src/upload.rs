//! Multipart uploads, with a deadline for each call.

use std::{
    sync::atomic::{AtomicU64, Ordering},
    time::Duration,
};

use bytes::Bytes;
use futures::{TryStreamExt, stream::FuturesUnordered};
use object_store::{MultipartUpload, ObjectStore, ObjectStoreExt, path::Path as ObjectPath};
use tokio::sync::mpsc;

use crate::{
    deadline::{STALL_TIMEOUT, with_timeout},
    error::Error,
};

/// Maximum number of parts that are uploaded concurrently.
const MAX_CONCURRENT_PARTS: usize = 2;
/// How long a store may take to join the parts. S3 can need several minutes, so `STALL_TIMEOUT` is too short.
const COMPLETE_TIMEOUT: Duration = Duration::from_secs(15 * 60);

/// An upload that has begun. End it with [`Upload::complete`] or [`Upload::abort`].
pub(crate) struct Upload {
    multipart: Box<dyn MultipartUpload>,
    /// The text for error messages: "write" and the object's key.
    action: String,
}

impl Upload {
    pub async fn begin(store: &dyn ObjectStore, key: &ObjectPath) -> Result<Self, Error> {
        let action = format!("write {key}");
        let multipart = with_timeout(STALL_TIMEOUT, &action, store.put_multipart(key)).await?;
        Ok(Self { multipart, action })
    }

    /// Uploads parts as they arrive, a few at a time. Returns their total size, which is also added to `transferred`.
    pub async fn send(
        &mut self,
        mut parts: mpsc::Receiver<Bytes>,
        transferred: &AtomicU64,
    ) -> Result<u64, Error> {
        let mut bytes = 0;
        let mut uploads = FuturesUnordered::new();
        while let Some(part) = parts.recv().await {
            bytes += part.len() as u64;
            transferred.fetch_add(part.len() as u64, Ordering::Relaxed);
            let upload = self.multipart.put_part(part.into());
            uploads.push(with_timeout(STALL_TIMEOUT, &self.action, upload));
            if uploads.len() >= MAX_CONCURRENT_PARTS {
                uploads.try_next().await?;
            }
        }
        while uploads.try_next().await?.is_some() {}
        Ok(bytes)
    }

    /// Creates the object. A failure aborts the upload.
    pub async fn complete(mut self) -> Result<(), Error> {
        let completed =
            with_timeout(COMPLETE_TIMEOUT, &self.action, self.multipart.complete()).await;
        if completed.is_err() {
            self.abort().await;
        }
        completed.map(drop)
    }

    /// Deletes the parts, which the store may otherwise keep and bill.
    pub async fn abort(mut self) {
        // An error is ignored here, so that it does not hide the reason why the upload failed.
        let _ = with_timeout(STALL_TIMEOUT, &self.action, self.multipart.abort()).await;
    }
}
