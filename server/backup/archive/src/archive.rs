//! An archive that is open.

mod inventory;

use std::{
    collections::HashSet,
    fs::File,
    io,
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use object_store::{ObjectStore, ObjectStoreExt, path::Path as Key};
use proto::cairnpb::LogObject;
use serde::{Serialize, de::DeserializeOwned};
use tokio::{sync::mpsc, task::spawn_blocking, time::timeout};

pub use self::inventory::Inventory;
use crate::{
    base::{compress, decompress},
    deadline::{STALL_TIMEOUT, within},
    error::Error,
    layout::{
        self, BASES, Base, BaseName, FORMAT, HISTORY, History, HistoryId, LOG, LogName, MANIFEST,
        Manifest, Mark, VERIFICATION, Verification,
    },
    location::{Location, Variables},
    log,
    seal::{Decryption, Encryption, Key as SealKey, Keys},
    upload::Upload,
};

/// The approximate size of the entries in one log object, in bytes. It holds at least one entry.
pub const MAX_LOG_BYTES: usize = 4 << 20;
/// The longest small object that is read: a history or a manifest.
const MAX_JSON_BYTES: u64 = 1 << 20;
/// The longest log object that is read.
const MAX_OBJECT_BYTES: u64 = 1 << 30;
/// How many small objects are read concurrently.
const MAX_CONCURRENT_READS: usize = 8;
/// Parts of a base that wait to be uploaded, or to be decompressed.
const MAX_QUEUED_PARTS: usize = 1;

/// An archive that is open. Clones are cheap.
#[derive(Clone, Debug)]
pub struct Archive {
    store: Arc<dyn ObjectStore>,
    location: Location,
    keys: Arc<Keys>,
    transferred: Arc<AtomicU64>,
}

/// A history with all that is in it.
#[derive(Clone, Debug)]
pub struct Listing {
    /// The history.
    pub history: History,
    /// Whether `history.json` is missing or damaged. `history` then has only the ID and the start.
    pub is_history_damaged: bool,
    /// Its complete bases, the oldest first.
    pub bases: Vec<Base>,
    /// Bases without a manifest: their upload runs, or was interrupted.
    pub incomplete: Vec<BaseName>,
    /// Bases whose manifest cannot be read.
    pub damaged: Vec<BaseName>,
    /// Its log objects, in the order that [`plan`](crate::plan) takes.
    pub logs: Vec<LogName>,
    /// Their size together, in bytes.
    pub log_bytes: u64,
    /// All damage that is known. `bases` and `logs` include the marked objects, which may have been repaired since.
    pub marks: Vec<Mark>,
}

impl Listing {
    /// The same without the objects that are marked as damaged.
    pub fn intact(&self) -> Self {
        let key = |log: &LogName| (log.before.index, log.last.index, log.unique);
        let marked: HashSet<_> = self
            .marks
            .iter()
            .filter_map(|mark| match mark {
                Mark::Log(name) => Some(key(name)),
                _ => None,
            })
            .collect();
        let mut intact = self.with_intact_bases();
        intact.logs.retain(|log| !marked.contains(&key(log)));
        intact
    }

    /// The same with the marked bases among the damaged ones.
    pub fn with_intact_bases(&self) -> Self {
        let mut intact = self.clone();
        let is_marked = |base: &mut Base| self.marks.contains(&Mark::Base(base.name));
        let marked = intact.bases.extract_if(.., is_marked);
        intact.damaged.extend(marked.map(|base| base.name));
        intact
    }

    /// Whether nothing was written to it, or is left of it.
    pub fn is_empty(&self) -> bool {
        self.bases.is_empty() && self.logs.is_empty() && self.marks.is_empty()
    }

    /// When the history began, in milliseconds since 1970. The log corrects an archiver whose clock was ahead.
    pub fn start_time(&self) -> i64 {
        self.logs
            .iter()
            .find(|log| log.until != 0)
            .filter(|log| log.until < self.history.created)
            .map_or(self.history.created, |log| log.since)
    }

    /// The time of its last entries. Earlier objects can have later times, by a clock that was ahead.
    pub fn end_time(&self) -> i64 {
        let log = self.logs.iter().rfind(|log| log.until != 0);
        let is_newer = |base: &&Base| log.is_none_or(|log| log.last.index <= base.name.index);
        let base = self.bases.last().filter(is_newer);
        let times = [log.map(|log| log.until), base.map(Base::time)];
        times
            .into_iter()
            .flatten()
            .max()
            .unwrap_or(self.history.created)
    }

    /// The highest revision that is known of it.
    pub fn revision(&self) -> i64 {
        self.bases
            .iter()
            .map(|base| base.manifest.revision)
            .chain(self.logs.iter().map(|log| log.revision))
            .max()
            .unwrap_or_default()
    }
}

impl Archive {
    /// Opens the archive at `location`, and checks that it can be read. With `create` it may be a new one.
    ///
    /// # Errors
    /// Why there is no archive, with what to do.
    pub async fn open(
        location: &Location,
        variables: &Variables,
        create: bool,
    ) -> Result<Self, Error> {
        let store = match location.open_encoded(variables).await? {
            Some(store) => store,
            None => location.open(variables, create)?,
        };
        let archive = Self {
            store,
            location: location.clone(),
            keys: Arc::default(),
            transferred: Arc::default(),
        };

        let formats = archive.list_folders(&Key::default()).await?;
        let is_newer = |name: &&String| {
            let number = name.strip_prefix('v').map(str::parse::<u32>);
            matches!(number, Some(Ok(2..)))
        };
        if let Some(newer) = formats.iter().find(is_newer) {
            return Err(Error::Newer(newer.clone()));
        }
        if !create && !formats.iter().any(|name| name == FORMAT) {
            return Err(Error::Config(format!(
                "there is no archive in {location}. Check that the bucket, the folder and the prefix are those that the \
                 backup was written to"
            )));
        }
        Ok(archive)
    }

    /// The same with keys: the current one encrypts what is written, and all of them decrypt.
    pub fn with_keys(mut self, keys: Keys) -> Self {
        self.keys = Arc::new(keys);
        self
    }

    /// Whether what is written is encrypted.
    pub fn is_sealed(&self) -> bool {
        self.keys.current.is_some()
    }

    /// The fingerprint of the current key, if there is one.
    pub fn key_id(&self) -> Option<String> {
        self.keys.current.as_ref().map(SealKey::id)
    }

    /// Checks that the objects of a history can be decrypted.
    ///
    /// # Errors
    /// There is no key, or another one.
    pub fn check_key(&self, history: &History) -> Result<(), Error> {
        let name = format!("history {}", history.id);
        let key_ids: Vec<String> = self.keys.all().map(SealKey::id).collect();
        match &history.key_id {
            Some(_) if key_ids.is_empty() => Err(Error::Sealed(name)),
            Some(needed) if !key_ids.contains(needed) => Err(Error::Config(format!(
                "{name} is encrypted with another key: give the key that it was written with, by \
                 --former-encryption-key-file"
            ))),
            _ => Ok(()),
        }
    }

    /// Checks that a forgotten key adds no plain backup to encrypted ones. Call it before the first write.
    ///
    /// # Errors
    /// [`Error::Unencrypted`], or an error of the store.
    pub async fn check_encryption(&self) -> Result<(), Error> {
        if self.is_sealed() || self.keys.allow_unencrypted {
            return Ok(());
        }
        // All histories count: the one that is being written need not be the one that began last.
        for name in self.list_folders(&Key::from(FORMAT)).await? {
            let Ok(id) = name.parse() else { continue };
            let is_sealed = match self.read_history(id).await? {
                Some(history) => history.key_id.is_some(),
                None => self.has_sealed_objects(id).await?,
            };
            if is_sealed {
                return Err(Error::Unencrypted(self.location.to_string()));
            }
        }
        Ok(())
    }

    /// Whether a history is encrypted, by the name of its first database or log object.
    async fn has_sealed_objects(&self, history: HistoryId) -> Result<bool, Error> {
        let folder = folder(history);
        let mut objects = self.store.list(Some(&folder));
        let action = format!("list {folder}");
        while let Some(object) = within(STALL_TIMEOUT, &action, objects.try_next()).await? {
            if let Some(is_sealed) = object.location.filename().and_then(layout::is_sealed) {
                return Ok(is_sealed);
            }
        }
        Ok(false)
    }

    /// Bytes of bases that this archive and its clones have uploaded and downloaded so far.
    pub fn transferred_bytes(&self) -> u64 {
        self.transferred.load(Ordering::Relaxed)
    }

    /// How to encrypt the object at `path`; `None` unless it is `sealed`.
    fn encryption(&self, path: &Key, sealed: bool) -> Result<Option<Encryption>, Error> {
        match (sealed, &self.keys.current) {
            (false, _) => Ok(None),
            (true, Some(key)) => Ok(Some(Encryption {
                key: key.clone(),
                path: path.to_string(),
            })),
            (true, None) => Err(Error::Sealed(path.to_string())),
        }
    }

    /// How to decrypt the object at `path`; `None` unless it is `sealed`.
    fn decryption(&self, path: &Key, sealed: bool) -> Result<Option<Decryption>, Error> {
        let keys: Vec<SealKey> = self.keys.all().cloned().collect();
        let path = path.to_string();
        if sealed && keys.is_empty() {
            return Err(Error::Sealed(path));
        }
        Ok(sealed.then_some(Decryption { keys, path }))
    }

    /// The location of the archive.
    pub fn place(&self) -> &Location {
        &self.location
    }

    /// The histories whose `history.json` can be read, the oldest first.
    ///
    /// # Errors
    /// An error of the store.
    pub async fn list_histories(&self) -> Result<Vec<History>, Error> {
        let mut histories: Vec<History> = self
            .read_histories()
            .await?
            .into_iter()
            .filter_map(|(_, history)| history)
            .collect();
        histories.sort_by_key(|history| (history.created, history.id));
        Ok(histories)
    }

    async fn read_histories(&self) -> Result<Vec<(HistoryId, Option<History>)>, Error> {
        let names = self.list_folders(&Key::from(FORMAT)).await?;
        let reads = names
            .into_iter()
            .filter_map(|name| name.parse().ok())
            .map(|id| async move { Ok((id, self.read_history(id).await?)) });
        let reads = stream::iter(reads).buffered(MAX_CONCURRENT_READS);
        reads.try_collect().await
    }

    /// Begins a history.
    ///
    /// # Errors
    /// An error of the store.
    pub async fn begin(&self, history: &History) -> Result<(), Error> {
        self.put_json(&folder(history.id).join(HISTORY), history)
            .await
    }

    async fn base_names(&self, history: HistoryId) -> Result<Vec<BaseName>, Error> {
        let names = self.list_folders(&folder(history).join(BASES)).await?;
        Ok(names
            .iter()
            .filter_map(|name| BaseName::parse(name))
            .collect())
    }

    /// `None` without a manifest: the upload is not complete. A damaged result of a verification counts as none.
    async fn base(&self, history: HistoryId, name: BaseName) -> Result<Option<Base>, Error> {
        let key = |object| base_folder(history, name).join(object);
        let Some(manifest) = self.get_json(&key(MANIFEST)).await? else {
            return Ok(None);
        };
        let verification = match self.get_json(&key(VERIFICATION)).await {
            Err(error) if error.is_damage() => None,
            read => read?,
        };
        Ok(Some(Base {
            name,
            manifest,
            verification,
        }))
    }

    /// Records the result of a test restore beside its base.
    ///
    /// # Errors
    /// An error of the store.
    pub async fn put_verification(
        &self,
        history: HistoryId,
        base: BaseName,
        verification: &Verification,
    ) -> Result<(), Error> {
        self.put_json(&base_folder(history, base).join(VERIFICATION), verification)
            .await
    }

    /// Lists all histories, the oldest first. This takes one request for 1000 log objects, and two for each base.
    ///
    /// # Errors
    /// An error of the store.
    pub async fn list_all(&self) -> Result<Vec<Listing>, Error> {
        let mut all = Vec::new();
        for (id, history) in self.read_histories().await? {
            match history {
                Some(history) => all.push(self.list(history).await?),
                None => all.extend(self.list_without_history_json(id).await?),
            }
        }
        all.sort_by_key(|listing| (listing.history.created, listing.history.id));
        Ok(all)
    }

    /// Lists a history without its `history.json`. A restore needs only the other objects, and they may be the newest.
    async fn list_without_history_json(&self, id: HistoryId) -> Result<Option<Listing>, Error> {
        let unknown = History {
            id,
            cluster_id: String::new(),
            created: 0,
            parent: None,
            start: None,
            key_id: None,
        };
        let mut listing = self.list(unknown).await?;
        let first_log = listing.logs.iter().find(|log| log.until != 0);
        let start = listing
            .bases
            .first()
            .map(Base::time)
            .or(first_log.map(|log| log.until));
        listing.history.created = start.unwrap_or_default();
        listing.is_history_damaged = true;
        Ok((!listing.is_empty()).then_some(listing))
    }

    /// Lists one history.
    ///
    /// # Errors
    /// An error of the store.
    pub async fn list(&self, history: History) -> Result<Listing, Error> {
        let id = history.id;
        let names = self.base_names(id).await?;

        let mut reads = stream::iter(names)
            .map(|name| async move { (name, self.base(id, name).await) })
            .buffered(MAX_CONCURRENT_READS);
        let mut bases = Vec::new();
        let mut incomplete = Vec::new();
        let mut damaged = Vec::new();
        while let Some((name, base)) = reads.next().await {
            match base {
                Ok(Some(base)) => bases.push(base),
                Ok(None) => incomplete.push(name),
                // It must not keep all other bases from being restored.
                Err(error) if error.is_damage() => damaged.push(name),
                Err(error) => return Err(error),
            }
        }
        bases.sort_by_key(|base| (base.name.index, base.manifest.taken));

        // After the manifests: the database of a base is written before its manifest.
        let inventory = self.take_inventory(id).await?;
        let mut marks: Vec<Mark> = inventory.marks().collect();
        let without_database = bases.iter().filter(|base| !inventory.has_database(base));
        for name in without_database.map(|base| &base.name).chain(&damaged) {
            if !marks.contains(&Mark::Base(*name)) {
                marks.push(Mark::Base(*name));
            }
        }
        Ok(Listing {
            history,
            is_history_damaged: false,
            bases,
            incomplete,
            damaged,
            logs: inventory.logs,
            log_bytes: inventory.log_bytes,
            marks,
        })
    }

    /// Writes a log object.
    ///
    /// # Errors
    /// An error of the store.
    pub async fn put_log(
        &self,
        history: HistoryId,
        name: &LogName,
        object: LogObject,
    ) -> Result<(), Error> {
        let key = folder(history).join(LOG).join(name.to_string());
        let encryption = self.encryption(&key, name.sealed)?;
        let bytes = spawn_blocking(move || log::encode(&object, encryption.as_ref()))
            .await
            .map_err(io::Error::other)??;
        self.put(&key, bytes.into()).await
    }

    /// Reads a log object.
    ///
    /// # Errors
    /// An error of the store, or a damaged object.
    pub async fn get_log(&self, history: HistoryId, name: &LogName) -> Result<LogObject, Error> {
        let key = folder(history).join(LOG).join(name.to_string());
        let decryption = self.decryption(&key, name.sealed)?;
        let bytes = self.get(&key, MAX_OBJECT_BYTES).await?;
        let name = *name;
        spawn_blocking(move || log::decode(&name, &bytes, decryption.as_ref()))
            .await
            .map_err(io::Error::other)?
    }

    /// Writes a base. The manifest, which makes it complete, is written last; its sizes and checksum are filled in
    /// here.
    ///
    /// # Errors
    /// An error of the store or of the file; there is no base then.
    pub async fn put_base(
        &self,
        history: HistoryId,
        database: File,
        manifest: Manifest,
    ) -> Result<Base, Error> {
        let name = BaseName {
            index: manifest.index,
            unique: rand::random(),
        };
        let manifest = Manifest {
            sealed: self.is_sealed(),
            ..manifest
        };

        let folder = base_folder(history, name);
        let key = folder.clone().join(manifest.database());
        let encryption = self.encryption(&key, manifest.sealed)?;

        let mut upload = Upload::begin(&*self.store, &key).await?;
        let (parts, receiver) = mpsc::channel(MAX_QUEUED_PARTS);
        let compressing = spawn_blocking(move || compress(database, encryption.as_ref(), &parts));
        let sent: Result<_, Error> = async {
            // A failure drops the receiver, which ends the compression too.
            let bytes = upload.send(receiver, &self.transferred).await?;
            Ok((compressing.await.map_err(io::Error::other)??, bytes))
        }
        .await;
        let (checksum, compressed_bytes) = match sent {
            Ok(sent) => sent,
            Err(error) => {
                upload.abort().await;
                return Err(error);
            }
        };
        upload.complete().await?;

        let manifest = Manifest {
            bytes: checksum.bytes,
            sha256: checksum.sha256,
            compressed_bytes,
            ..manifest
        };
        self.put_json(&folder.join(MANIFEST), &manifest).await?;
        Ok(Base {
            name,
            manifest,
            verification: None,
        })
    }

    /// Writes the database of a base to the file `to`.
    ///
    /// # Errors
    /// An error of the store or of the file, or a damaged base.
    pub async fn get_base(&self, history: HistoryId, base: &Base, to: &Path) -> Result<(), Error> {
        let key = base_folder(history, base.name).join(base.manifest.database());
        let decryption = self.decryption(&key, base.manifest.sealed)?;
        let to = to.to_owned();
        let limit = base.manifest.bytes;

        let (chunks, receiver) = mpsc::channel(MAX_QUEUED_PARTS);
        let writing = spawn_blocking(move || decompress(receiver, decryption.as_ref(), &to, limit));
        let downloaded = self.download(&key, chunks).await;
        let written = writing.await.map_err(io::Error::other)?;
        downloaded?;

        let checksum = match written {
            // zstd's own errors, and a file that ends early.
            Err(error) if error.raw_os_error().is_none() => {
                return Err(Error::content(key.as_ref(), &error));
            }
            written => written?,
        };
        if checksum.sha256 != base.manifest.sha256 || checksum.bytes != base.manifest.bytes {
            return Err(Error::Damaged {
                path: key.to_string(),
                problem: "its checksum is not that of the manifest".to_owned(),
            });
        }
        Ok(())
    }

    /// Sends the content of an object to `chunks`.
    async fn download(&self, key: &Key, chunks: mpsc::Sender<Bytes>) -> Result<(), Error> {
        let action = format!("read {key}");
        let object = within(STALL_TIMEOUT, &action, self.store.get(key)).await?;
        let mut stream = object.into_stream();
        while let Some(chunk) = within(STALL_TIMEOUT, &action, stream.try_next()).await? {
            self.transferred
                .fetch_add(chunk.len() as u64, Ordering::Relaxed);
            if chunks.send(chunk).await.is_err() {
                // The receiver has failed, and reports why.
                break;
            }
        }
        Ok(())
    }

    /// Deletes bases, then log objects.
    ///
    /// # Errors
    /// An error of the store. A later call deletes the rest.
    pub async fn remove(
        &self,
        history: HistoryId,
        bases: &[BaseName],
        logs: &[LogName],
    ) -> Result<(), Error> {
        for base in bases {
            let folder = base_folder(history, *base);
            // The manifest first: after a crash a half-deleted base does not count as one.
            self.delete(vec![folder.clone().join(MANIFEST)]).await?;
            self.delete_folder(&folder).await?;
        }
        let key = |name: &LogName| folder(history).join(LOG).join(name.to_string());
        self.delete(logs.iter().map(key).collect()).await
    }

    /// Deletes what is left of a history without bases.
    ///
    /// # Errors
    /// An error of the store.
    pub async fn remove_history(&self, history: HistoryId) -> Result<(), Error> {
        self.delete_folder(&folder(history)).await
    }

    /// Deletes what interrupted uploads have left. An upload counts as interrupted when two later bases are complete.
    ///
    /// # Errors
    /// An error of the store.
    pub async fn remove_incomplete(&self, listing: &Listing) -> Result<(), Error> {
        let (id, [.., later, _]) = (listing.history.id, &listing.bases[..]) else {
            return Ok(());
        };
        for name in &listing.incomplete {
            // A slow upload may have ended since the listing.
            if name.index < later.name.index && self.base(id, *name).await?.is_none() {
                self.delete_folder(&base_folder(id, *name)).await?;
            }
        }
        Ok(())
    }

    async fn delete_folder(&self, folder: &Key) -> Result<(), Error> {
        if let Location::Folder(root) = &self.location {
            // The library neither lists the files of interrupted uploads nor deletes folders.
            let removing = tokio::fs::remove_dir_all(root.join(folder.as_ref()));
            let removed = timeout(STALL_TIMEOUT, removing).await;
            return match removed.map_err(|_| Error::timeout(format!("delete {folder}")))? {
                Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error.into()),
                _ => Ok(()),
            };
        }

        let listing = self
            .store
            .list(Some(folder))
            .map_ok(|object| object.location);
        let keys = within(
            STALL_TIMEOUT,
            &format!("list {folder}"),
            listing.try_collect(),
        )
        .await?;
        self.delete(keys).await
    }

    async fn delete(&self, keys: Vec<Key>) -> Result<(), Error> {
        let action = || format!("delete old objects in {}", self.location);
        let keys = stream::iter(keys).map(Ok).boxed();
        let mut deleted = self.store.delete_stream(keys);
        loop {
            let next = timeout(STALL_TIMEOUT, deleted.next()).await;
            match next.map_err(|_| Error::timeout(action()))? {
                None => return Ok(()),
                Some(Ok(_) | Err(object_store::Error::NotFound { .. })) => {}
                Some(Err(error)) => return Err(Error::store(action(), &error)),
            }
        }
    }

    /// The names of the folders in one.
    async fn list_folders(&self, key: &Key) -> Result<Vec<String>, Error> {
        let action = format!("list {}", self.location);
        let listed = within(
            STALL_TIMEOUT,
            &action,
            self.store.list_with_delimiter(Some(key)),
        )
        .await?;
        Ok(listed
            .common_prefixes
            .iter()
            .filter_map(|key| Some(key.filename()?.to_owned()))
            .collect())
    }

    async fn put(&self, key: &Key, bytes: Bytes) -> Result<(), Error> {
        let put = self.store.put(key, bytes.into());
        within(STALL_TIMEOUT, &format!("write {key}"), put)
            .await
            .map(drop)
    }

    async fn get(&self, key: &Key, limit: u64) -> Result<Bytes, Error> {
        let read = async {
            let object = self.store.get(key).await?;
            if object.meta.size <= limit {
                object.bytes().await.map(Some)
            } else {
                Ok(None)
            }
        };
        within(STALL_TIMEOUT, &format!("read {key}"), read)
            .await?
            .ok_or_else(|| Error::Damaged {
                path: key.to_string(),
                problem: format!("it has more than {limit} bytes"),
            })
    }

    async fn put_json(&self, key: &Key, value: &impl Serialize) -> Result<(), Error> {
        let bytes = serde_json::to_vec_pretty(value).map_err(io::Error::other)?;
        self.put(key, bytes.into()).await
    }

    /// `None` when the object does not exist.
    async fn get_json<T: DeserializeOwned>(&self, key: &Key) -> Result<Option<T>, Error> {
        let bytes = match self.get(key, MAX_JSON_BYTES).await {
            Err(error) if error.is_missing() => return Ok(None),
            read => read?,
        };
        serde_json::from_slice(&bytes)
            .map(Some)
            .map_err(|error| Error::Damaged {
                path: key.to_string(),
                problem: error.to_string(),
            })
    }
}

fn folder(history: HistoryId) -> Key {
    Key::from(FORMAT).join(history.to_string())
}

fn base_folder(history: HistoryId, base: BaseName) -> Key {
    folder(history).join(BASES).join(base.to_string())
}

#[cfg(test)]
mod tests {
    use std::{fs, slice::from_ref};

    use base64::{Engine, prelude::BASE64_STANDARD};
    use proto::{
        cairnpb::{Moment, Position},
        raftpb::Entry,
    };

    use super::*;

    fn manifest() -> Manifest {
        Manifest {
            index: 7,
            term: 2,
            checksum: Some(3),
            revision: 5,
            taken: 1,
            min_lease_ttl: 2,
            server_version: "3.7.0".to_owned(),
            member_id: "1f".to_owned(),
            ..Manifest::default()
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    #[expect(
        clippy::too_many_lines,
        reason = "one archive from its creation to its removal"
    )]
    async fn bases_and_logs_round_trip_plain_and_encrypted() {
        let folder = tempfile::tempdir().unwrap();
        let location = Location::Folder(folder.path().join("archive"));
        let no_variables = Variables::new();
        assert!(
            Archive::open(&location, &no_variables, false)
                .await
                .is_err()
        );
        let archive = Archive::open(&location, &no_variables, true).await.unwrap();
        let history = History {
            id: HistoryId::random(),
            cluster_id: "1f".to_owned(),
            created: 5,
            parent: None,
            start: None,
            key_id: None,
        };
        archive.begin(&history).await.unwrap();
        let archive = Archive::open(&location, &no_variables, false)
            .await
            .unwrap();
        assert_eq!(archive.list_histories().await.unwrap(), from_ref(&history));

        // More than one part.
        let database = folder.path().join("db");
        let content: Vec<u8> = (0..20_000_000u32)
            .map(|n| (n.wrapping_mul(n) >> 7) as u8)
            .collect();
        fs::write(&database, &content).unwrap();
        let base = archive
            .put_base(history.id, File::open(&database).unwrap(), manifest())
            .await
            .unwrap();
        assert_eq!(base.manifest.bytes, content.len() as u64);
        let bases = async || archive.list(history.clone()).await.unwrap().bases;
        assert_eq!(bases().await, from_ref(&base));
        let copy = folder.path().join("copy");
        archive.get_base(history.id, &base, &copy).await.unwrap();
        assert_eq!(fs::read(&copy).unwrap(), content);

        let mut wrong_checksum = base.clone();
        wrong_checksum.manifest.sha256.replace_range(0..1, "x");
        let error = archive.get_base(history.id, &wrong_checksum, &copy).await;
        assert!(matches!(error, Err(Error::Damaged { .. })));

        let position = |index| Position {
            index,
            term: 1,
            checksum: 3,
        };
        let name = LogName {
            before: position(7),
            last: position(9),
            since: 1,
            until: 2,
            revision: 4,
            unique: 1,
            sealed: false,
        };
        let entry = |index| Entry {
            index: Some(index),
            data: Some("x".into()),
            ..Entry::default()
        };
        let object = LogObject {
            before: Some(name.before),
            last: Some(name.last),
            entries: vec![entry(8), entry(9)],
            moments: vec![Moment::default()],
        };

        archive
            .put_log(history.id, &name, object.clone())
            .await
            .unwrap();
        assert_eq!(archive.list(history.clone()).await.unwrap().logs, [name]);
        assert_eq!(archive.get_log(history.id, &name).await.unwrap(), object);

        // The same, encrypted: without the key, or with another one, nothing is read.
        let key_file = folder.path().join("key");
        let read_key = |byte: u8| {
            fs::write(&key_file, BASE64_STANDARD.encode([byte; 32])).unwrap();
            Keys {
                current: SealKey::read(&key_file).ok(),
                ..Keys::default()
            }
        };
        let sealed = archive.clone().with_keys(read_key(1));
        let file = || File::open(&database).unwrap();

        let sealed_base = sealed
            .put_base(history.id, file(), manifest())
            .await
            .unwrap();
        let sealed_name = LogName {
            sealed: true,
            ..name
        };
        sealed
            .put_log(history.id, &sealed_name, object.clone())
            .await
            .unwrap();
        assert_eq!(
            sealed.get_log(history.id, &sealed_name).await.unwrap(),
            object
        );
        sealed
            .get_base(history.id, &sealed_base, &copy)
            .await
            .unwrap();
        assert_eq!(fs::read(&copy).unwrap(), content);

        for without_key in [archive.clone(), archive.clone().with_keys(read_key(2))] {
            assert!(without_key.get_log(history.id, &sealed_name).await.is_err());
            assert!(
                without_key
                    .get_base(history.id, &sealed_base, &copy)
                    .await
                    .is_err()
            );
        }

        archive
            .remove(history.id, &[sealed_base.name], &[sealed_name])
            .await
            .unwrap();

        let base_names = &[base.name];
        let log_names = &[name];
        archive
            .remove(history.id, base_names, log_names)
            .await
            .unwrap();
        archive
            .remove(history.id, base_names, log_names)
            .await
            .unwrap();
        assert!(bases().await.is_empty());
        assert!(archive.list(history.clone()).await.unwrap().logs.is_empty());
        archive
            .put_log(history.id, &name, object.clone())
            .await
            .unwrap();

        // No changed byte brings other entries, and no missing one is overlooked.
        let path = folder
            .path()
            .join(format!("archive/v1/{}/log/{name}", history.id));
        let intact = fs::read(&path).unwrap();
        for offset in 0..intact.len() {
            let mut bytes = intact.clone();
            bytes[offset] ^= 1;
            if let Ok(decoded) = log::decode(&name, &bytes, None) {
                assert_eq!(decoded, object, "a change of byte {offset} was not noticed");
            }
            assert!(log::decode(&name, &intact[..offset], None).is_err());
        }

        fs::create_dir(folder.path().join("archive/v2")).unwrap();
        fs::write(folder.path().join("archive/v2/x"), "").unwrap();
        let error = Archive::open(&location, &no_variables, true)
            .await
            .unwrap_err();
        assert!(matches!(error, Error::Newer(_)), "{error}");
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn incomplete_upload_is_deleted_after_two_later_bases() {
        let folder = tempfile::tempdir().unwrap();
        let location = Location::Folder(folder.path().to_owned());
        let archive = Archive::open(&location, &Variables::new(), true)
            .await
            .unwrap();
        let history = crate::plan::tests::history(1, 0);

        let name = BaseName {
            index: 5,
            unique: 0,
        };
        let incomplete = folder.path().join(base_folder(history.id, name).as_ref());
        fs::create_dir_all(&incomplete).unwrap();
        fs::write(incomplete.join("database.zst#1"), "half").unwrap();

        // Its database can still be restored by hand.
        let damaged = BaseName { index: 3, ..name };
        let damaged_folder = folder
            .path()
            .join(base_folder(history.id, damaged).as_ref());
        fs::create_dir_all(&damaged_folder).unwrap();
        fs::write(damaged_folder.join(MANIFEST), "{").unwrap();

        for (index, is_kept) in [(4, true), (6, true), (7, false)] {
            let manifest = Manifest {
                index,
                ..manifest()
            };
            archive
                .put_base(history.id, tempfile::tempfile().unwrap(), manifest)
                .await
                .unwrap();
            let listing = archive.list(history.clone()).await.unwrap();
            archive.remove_incomplete(&listing).await.unwrap();
            assert_eq!(incomplete.exists(), is_kept, "{index}");
        }

        let listing = archive.list(history).await.unwrap();
        assert_eq!((listing.bases.len(), listing.damaged), (3, vec![damaged]));
    }
}
