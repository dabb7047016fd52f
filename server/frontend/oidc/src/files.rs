//! Reads files of bounded size, and saves each issuer's last keys, so that a member can start while an issuer is down.

use std::{
    fs::{self, DirBuilder, File},
    io::{self, Write},
    os::unix::fs::DirBuilderExt,
    path::{Path, PathBuf},
};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tracing::warn;

use crate::{
    key_set::KeySet,
    limits::MAX_DOCUMENT_BYTES,
    settings::{IssuerSource, KeySource},
};

/// The extension of a file with saved keys, after the issuer's name.
const EXTENSION: &str = "json";
/// Maximum size of a file with saved keys: a key set and two URLs.
const MAX_SAVED_BYTES: usize = 2 * MAX_DOCUMENT_BYTES;

/// Reads a file of at most [`MAX_DOCUMENT_BYTES`].
pub(crate) fn read(path: &Path) -> io::Result<Vec<u8>> {
    reload::read(path, MAX_DOCUMENT_BYTES)
}

/// Runs file I/O on a blocking thread.
pub(crate) async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, String> + Send + 'static,
) -> Result<T, String> {
    tokio::task::spawn_blocking(work)
        .await
        .map_err(|error| error.to_string())?
}

// The content of a file with saved keys.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct SavedKeysFile {
    issuer: String,
    fetched_from: String,
    key_set: Value,
}

/// A folder with one file for each issuer whose keys are fetched over HTTP.
pub(crate) struct KeyStore {
    folder: PathBuf,
    /// Serializes writes. After a reload, the old and the new task of an issuer may both be saving keys.
    write_lock: Mutex<()>,
}

/// The configured URL of an issuer's keys; `None` for keys from a local file, which are not saved.
fn configured_url(source: &IssuerSource) -> Option<String> {
    match &source.key_source {
        KeySource::Discovery(url) | KeySource::KeySet(url) => Some(url.to_string()),
        KeySource::File(_) => None,
    }
}

impl KeyStore {
    pub fn new(folder: PathBuf) -> Self {
        let write_lock = Mutex::default();
        Self { folder, write_lock }
    }

    fn path(&self, source: &IssuerSource) -> PathBuf {
        self.folder.join(&source.name).with_extension(EXTENSION)
    }

    /// The saved keys, if they belong to the same issuer and came from the same URL. A damaged file is ignored.
    pub fn load(&self, source: &IssuerSource) -> Option<KeySet> {
        let url = configured_url(source)?;
        let path = self.path(source);
        let bytes = match reload::read(&path, MAX_SAVED_BYTES) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return None,
            read => read.map_err(|error| error.to_string()),
        };
        bytes
            .and_then(|bytes| {
                let saved: SavedKeysFile =
                    serde_json::from_slice(&bytes).map_err(|error| error.to_string())?;
                let is_same_source = saved.issuer == source.issuer_url && saved.fetched_from == url;
                is_same_source
                    .then(|| KeySet::from_document(saved.key_set))
                    .transpose()
            })
            .unwrap_or_else(|error| {
                warn!(path = %path.display(), error, "ignoring the saved keys of an OIDC issuer");
                None
            })
    }

    /// Replaces the saved keys atomically and durably, so that a power cut does not revive a rotated key.
    pub fn save(&self, source: &IssuerSource, keys: &KeySet) -> io::Result<()> {
        let Some(fetched_from) = configured_url(source) else {
            return Ok(());
        };
        let bytes = serde_json::to_vec(&SavedKeysFile {
            issuer: source.issuer_url.clone(),
            fetched_from,
            key_set: keys.document().clone(),
        })?;
        let _writing = self.write_lock.lock();
        let path = self.path(source);
        // Skip the write and its syncs if nothing has changed.
        if reload::read(&path, MAX_SAVED_BYTES).is_ok_and(|saved| saved == bytes) {
            return Ok(());
        }
        DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(&self.folder)?;
        let temporary = path.with_extension("tmp");
        let mut file = File::create(&temporary)?;
        file.write_all(&bytes)?;
        file.sync_all()?;
        fs::rename(temporary, path)?;
        File::open(&self.folder)?.sync_all()
    }

    /// Deletes the saved keys of all issuers except `sources`, so that a re-added issuer does not get stale keys.
    pub fn retain<'a>(&self, sources: impl Iterator<Item = &'a IssuerSource>) {
        let kept: Vec<PathBuf> = sources.map(|source| self.path(source)).collect();
        let _writing = self.write_lock.lock();
        for entry in fs::read_dir(&self.folder).into_iter().flatten().flatten() {
            let path = entry.path();
            if path
                .extension()
                .is_some_and(|extension| extension == EXTENSION)
                && !kept.contains(&path)
                && let Err(error) = fs::remove_file(&path)
            {
                warn!(path = %path.display(), %error, "could not delete the keys of a removed OIDC issuer");
            }
        }
    }
}
