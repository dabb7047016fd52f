//! Multipart uploads, with a deadline for each call.

use std::{
    sync::atomic::{AtomicU64, Ordering},
    time::Duration,
};

use bytes::Bytes;
use futures::{TryStreamExt, stream::FuturesUnordered};
use object_store::{MultipartUpload, ObjectStore, ObjectStoreExt, path::Path as Key};
use tokio::sync::mpsc;

use crate::{
    deadline::{STALL_TIMEOUT, within},
    error::Error,
};

/// Parts that are uploaded at once.
const MAX_CONCURRENT_UPLOADS: usize = 2;
/// How long a store may take to join the parts. S3 can need several minutes, and sends spaces meanwhile.
const COMPLETE_TIMEOUT: Duration = Duration::from_secs(15 * 60);

/// An upload that has begun. End it with [`Upload::complete`] or [`Upload::abort`].
pub(crate) struct Upload {
    parts: Box<dyn MultipartUpload>,
    /// For errors.
    action: String,
}

impl Upload {
    pub async fn begin(store: &dyn ObjectStore, key: &Key) -> Result<Self, Error> {
        let action = format!("write {key}");
        let parts = within(STALL_TIMEOUT, &action, store.put_multipart(key)).await?;
        Ok(Self { parts, action })
    }

    /// Uploads parts as they come, a few at once. Returns their bytes.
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
            let upload = self.parts.put_part(part.into());
            uploads.push(within(STALL_TIMEOUT, &self.action, upload));
            if uploads.len() >= MAX_CONCURRENT_UPLOADS {
                uploads.try_next().await?;
            }
        }
        while uploads.try_next().await?.is_some() {}
        Ok(bytes)
    }

    /// Creates the object. A failure aborts the upload.
    pub async fn complete(mut self) -> Result<(), Error> {
        let completed = within(COMPLETE_TIMEOUT, &self.action, self.parts.complete()).await;
        if completed.is_err() {
            self.abort().await;
        }
        completed.map(drop)
    }

    /// Deletes the parts, which the store may otherwise keep and bill.
    pub async fn abort(mut self) {
        // The caller reports why the upload failed.
        let _ = within(STALL_TIMEOUT, &self.action, self.parts.abort()).await;
    }
}
