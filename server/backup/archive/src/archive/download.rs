//! A download that resumes where it broke. `object_store` does that only within its timeout for retries, which counts
//! from the first request.

use std::time::Duration;

use bytes::Bytes;
use futures::{TryStreamExt, stream::BoxStream};
use object_store::{
    GetOptions, GetRange, GetResult, GetResultPayload, ObjectMeta, ObjectStore, ObjectStoreExt,
    path::Path,
};
use tokio::{fs::File, time::sleep};
use tokio_util::io::ReaderStream;

use crate::{
    deadline::{STALL_TIMEOUT, with_timeout},
    error::Error,
};

/// A download fails after this many attempts in a row that bring no byte.
const MAX_RESUMPTIONS: usize = 3;
const RESUME_DELAY: Duration = Duration::from_millis(500);
/// `object_store` reads a file in chunks of 8 KiB, each in a task of its own.
const FILE_CHUNK_BYTES: usize = 256 << 10;

pub(super) struct Download<'a> {
    store: &'a dyn ObjectStore,
    path: &'a Path,
    meta: ObjectMeta,
    received: u64,
    /// `None` after a failure.
    chunks: Option<BoxStream<'static, object_store::Result<Bytes>>>,
}

impl<'a> Download<'a> {
    pub async fn begin(store: &'a dyn ObjectStore, path: &'a Path) -> Result<Self, Error> {
        let action = format!("read {path}");
        let object = match with_timeout(STALL_TIMEOUT, &action, store.get(path)).await {
            Err(error) if error.is_denial() && is_unlisted(store, path).await => {
                return Err(Error::missing(action));
            }
            object => object?,
        };
        Ok(Self {
            store,
            path,
            meta: object.meta.clone(),
            received: 0,
            chunks: Some(into_chunks(object)),
        })
    }

    pub fn size(&self) -> u64 {
        self.meta.size
    }

    /// The next bytes, or `None` at the end.
    pub async fn next(&mut self) -> Result<Option<Bytes>, Error> {
        let action = format!("read {}", self.path);
        let mut resumptions = 0;
        loop {
            match with_timeout(STALL_TIMEOUT, &action, self.try_next()).await {
                Err(_) if resumptions < MAX_RESUMPTIONS => resumptions += 1,
                result => return result,
            }
            sleep(RESUME_DELAY).await;
        }
    }

    async fn try_next(&mut self) -> object_store::Result<Option<Bytes>> {
        let mut chunks = match self.chunks.take() {
            Some(chunks) => chunks,
            None => {
                let options = GetOptions {
                    range: Some(GetRange::Offset(self.received)),
                    if_match: self.meta.e_tag.clone(),
                    ..GetOptions::default()
                };
                self.store.get_opts(self.path, options).await?.into_stream()
            }
        };
        let chunk = chunks.try_next().await?;
        self.received += chunk.as_ref().map_or(0, Bytes::len) as u64;
        self.chunks = Some(chunks);
        Ok(chunk)
    }
}

/// The content of a whole object.
fn into_chunks(object: GetResult) -> BoxStream<'static, object_store::Result<Bytes>> {
    match object.payload {
        GetResultPayload::Stream(chunks) => chunks,
        GetResultPayload::File(file, _) => {
            let chunks = ReaderStream::with_capacity(File::from_std(file), FILE_CHUNK_BYTES);
            Box::pin(chunks.map_err(|error| object_store::Error::Generic {
                store: "LocalFileSystem",
                source: error.into(),
            }))
        }
    }
}

/// Whether a listing of its folder proves that an object does not exist.
///
/// A store denies the read of a missing object to a user that may not list the bucket. Older Ceph does so also if the
/// user may list the archive's prefix.
async fn is_unlisted(store: &dyn ObjectStore, path: &Path) -> bool {
    let mut parts: Vec<_> = path.parts().collect();
    parts.pop();
    let folder = Path::from_iter(parts);
    let listing = store.list_with_delimiter(Some(&folder));
    let listed = with_timeout(STALL_TIMEOUT, "list", listing).await;
    listed.is_ok_and(|listed| listed.objects.iter().all(|object| object.location != *path))
}

#[cfg(test)]
mod tests {
    use futures::{StreamExt, stream};
    use object_store::memory::InMemory;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn stalled_download_resumes_unless_the_object_has_changed() {
        let (store, path) = (InMemory::new(), Path::from("object"));
        store.put(&path, "first rest".into()).await.unwrap();
        let stall = async || {
            let mut download = Download::begin(&store, &path).await.unwrap();
            download.chunks = Some(
                stream::iter([Ok("first ".into())])
                    .chain(stream::pending())
                    .boxed(),
            );
            assert_eq!(download.next().await.unwrap().unwrap(), "first ");
            download
        };
        let (mut resumed, mut outdated) = (stall().await, stall().await);
        assert_eq!(resumed.next().await.unwrap().unwrap(), "rest");
        assert_eq!(resumed.next().await.unwrap(), None);

        store.put(&path, "other content".into()).await.unwrap();
        assert!(outdated.next().await.is_err());
    }
}
