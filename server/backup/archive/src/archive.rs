//! Reads, writes, lists and deletes the objects of an archive. A base is a full backup of the database, and a log
//! object holds the raft entries between two positions.

mod download;
mod heartbeat;
mod inventory;
mod recent;
mod sites;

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
use object_store::{ObjectStore, ObjectStoreExt, path::Path as ObjectPath, prefix::PrefixStore};
use proto::cairnpb::LogObject;
use serde::{Serialize, de::DeserializeOwned};
use tokio::{sync::mpsc, task::spawn_blocking, time::timeout};

use self::download::Download;
pub use self::{
    heartbeat::{Heartbeat, HeartbeatObject, KeysHash},
    inventory::Inventory,
};
use crate::{
    base::{compress, decompress},
    cloud::{Connection, Variables},
    deadline::{STALL_TIMEOUT, with_timeout},
    error::Error,
    layout::{
        self, BASES_FOLDER, Base, BaseName, DamageMark, FORMAT_FOLDER, HISTORY_FILE, History,
        HistoryId, LOG_FOLDER, LogName, MANIFEST_FILE, Manifest, VERIFICATION_FILE, Verification,
    },
    location::{Location, Provider},
    log,
    plan::Target,
    seal::{Decryption, Encryption, Key as EncryptionKey, Keys},
    upload::Upload,
};

/// The approximate size of the entries in one log object, in bytes. It holds at least one entry.
pub const MAX_LOG_BYTES: usize = 4 << 20;
/// Maximum size of a JSON object that is read, such as a history or a manifest.
const MAX_JSON_BYTES: u64 = 1 << 20;
/// Maximum size of a log object that is read.
const MAX_LOG_DOWNLOAD_BYTES: u64 = 1 << 30;
/// How many small objects are read concurrently.
const MAX_CONCURRENT_READS: usize = 8;
/// Maximum number of parts of a base that wait for their upload.
const MAX_QUEUED_PARTS: usize = 1;
/// Maximum number of downloaded chunks that wait for their decompression. They are small, and each wait wakes a thread.
const MAX_QUEUED_CHUNKS: usize = 64;

/// A handle to an open archive. Clones are cheap.
#[derive(Clone, Debug)]
pub struct Archive {
    store: Arc<dyn ObjectStore>,
    location: Location,
    /// The encryption keys.
    keys: Arc<Keys>,
    /// The bytes of bases that were uploaded and downloaded, shared by all clones.
    transferred_bytes: Arc<AtomicU64>,
}

/// A history, with the names of all its objects.
#[derive(Clone, Debug)]
pub struct Listing {
    /// The history.
    pub history: History,
    /// Whether `history.json` is missing or damaged. `history` then has only its ID and an estimated creation time.
    pub is_history_damaged: bool,
    /// The complete bases (full backups), the oldest first.
    pub bases: Vec<Base>,
    /// Bases without a manifest: their upload runs, or was interrupted.
    pub incomplete: Vec<BaseName>,
    /// Bases whose manifest cannot be read.
    pub damaged: Vec<BaseName>,
    /// The log objects, sorted by their first entry.
    pub logs: Vec<LogName>,
    /// The last index of each log object, and its size in bytes.
    pub log_sizes: Vec<(u64, u64)>,
    /// The records of known damage. Objects marked as damaged stay in `bases` and `logs`: they may have been repaired.
    pub marks: Vec<DamageMark>,
}

impl Listing {
    /// A copy of this listing without the objects that are marked as damaged.
    pub fn intact(&self) -> Self {
        let identity = |log: &LogName| (log.before.index, log.last.index, log.random_id);
        let marked: HashSet<_> = self
            .marks
            .iter()
            .filter_map(|mark| match mark {
                DamageMark::Log(name) => Some(identity(name)),
                _ => None,
            })
            .collect();
        let mut intact = self.with_intact_bases();
        intact.logs.retain(|log| !marked.contains(&identity(log)));
        intact
    }

    /// A copy of this listing in which the bases that are marked as damaged have moved from `bases` to `damaged`.
    pub fn with_intact_bases(&self) -> Self {
        let mut intact = self.clone();
        let is_marked = |base: &mut Base| self.marks.contains(&DamageMark::Base(base.name));
        let marked = intact.bases.extract_if(.., is_marked);
        intact.damaged.extend(marked.map(|base| base.name));
        intact
    }

    /// The total size of the log objects that have an entry after this index, in bytes.
    pub fn log_bytes_after(&self, index: u64) -> u64 {
        let later = self.log_sizes.iter().filter(|(last, _)| *last > index);
        later.map(|(_, bytes)| bytes).sum()
    }

    /// Whether the history has no bases, log objects or marks.
    pub fn is_empty(&self) -> bool {
        self.bases.is_empty() && self.logs.is_empty() && self.marks.is_empty()
    }

    /// When the history began, in milliseconds since 1970. If its first log object with timestamps ends before
    /// `history.created`, the archiver's clock was ahead, and the time of that object is used.
    pub fn start_time(&self) -> i64 {
        self.logs
            .iter()
            .find(|log| log.has_times())
            .filter(|log| log.until < self.history.created)
            .map_or(self.history.created, |log| log.since)
    }

    /// The time of the history's last entries. Only the last log object and the last base count, because a clock that
    /// was ahead can have given earlier objects later times.
    pub fn end_time(&self) -> i64 {
        let last_log = self.logs.iter().rfind(|log| log.has_times());
        let is_at_end = |base: &&Base| last_log.is_none_or(|log| log.last.index <= base.name.index);
        let final_base = self.bases.last().filter(is_at_end);
        let times = [last_log.map(|log| log.until), final_base.map(Base::time)];
        times
            .into_iter()
            .flatten()
            .max()
            .unwrap_or(self.history.created)
    }

    /// The highest revision in any base or log object of the history.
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
    /// Opens the archive at `location`, and checks that it can be read. With `create`, it need not exist yet.
    ///
    /// # Errors
    /// The archive is missing, unreadable, or in a newer format. The message says what to do.
    pub async fn open(
        location: &Location,
        variables: &Variables,
        create: bool,
    ) -> Result<Self, Error> {
        let (archive, _, formats) = Self::connect(location, variables, create).await?;
        let formats = formats?;
        if !create && !formats.iter().any(|name| name == FORMAT_FOLDER) {
            return Err(Error::NoArchive(format!(
                "{location}. Check that the bucket, the folder and the prefix are those that the \
                 backup was written to"
            )));
        }
        Ok(archive)
    }

    /// Connects, and lists the formats. That may fail while other requests work, so it has a result of its own.
    pub(crate) async fn connect(
        location: &Location,
        variables: &Variables,
        create: bool,
    ) -> Result<(Self, Connection, Result<Vec<String>, Error>), Error> {
        let mut region = None;
        loop {
            let connection = location.connect(variables, region.as_deref(), create)?;
            let mut archive = Self {
                store: Arc::clone(&connection.store),
                location: location.clone(),
                keys: Arc::default(),
                transferred_bytes: Arc::default(),
            };
            match archive.enter_prefix_and_list_formats().await {
                Err(Error::OtherRegion(named)) if region.is_none() => region = Some(named),
                formats => return Ok((archive, connection, formats)),
            }
        }
    }

    /// Narrows the store from the whole bucket to the archive. Returns its top folders, each a version of the format.
    async fn enter_prefix_and_list_formats(&mut self) -> Result<Vec<String>, Error> {
        if let Location::Bucket {
            provider, prefix, ..
        } = &self.location
        {
            // `parse` keeps the prefix as it is, whereas `from` percent-encodes it (`a%7E` for `a~`).
            let mut path =
                ObjectPath::parse(prefix).map_err(|error| Error::Config(error.to_string()))?;
            let encoded = ObjectPath::from(prefix.as_str());
            // An archive that an earlier release wrote below the encoded prefix takes precedence.
            if *provider == Provider::S3 && encoded != path {
                match self
                    .list_folders(&encoded.clone().join(FORMAT_FOLDER))
                    .await
                {
                    Ok(histories) if !histories.is_empty() => path = encoded,
                    // A bucket policy may allow only the unencoded prefix. After another error, to go on could begin a
                    // second archive beside the old one.
                    Err(error) if !error.is_denial() => return Err(error),
                    _ => {}
                }
            }
            self.store = Arc::new(PrefixStore::new(Arc::clone(&self.store), path));
        }

        let formats = self.list_folders(&ObjectPath::default()).await?;
        let is_newer = |name: &&String| {
            let number = name.strip_prefix('v').map(str::parse::<u32>);
            matches!(number, Some(Ok(2..)))
        };
        match formats.iter().find(is_newer) {
            Some(newer) => Err(Error::NewerFormat(newer.clone())),
            None => Ok(formats),
        }
    }

    pub(crate) fn store(&self) -> &dyn ObjectStore {
        &*self.store
    }

    /// Sets the encryption keys. The current key encrypts new objects, and all keys are tried for decryption.
    pub fn with_keys(mut self, keys: Keys) -> Self {
        self.keys = Arc::new(keys);
        self
    }

    /// Whether new objects are encrypted.
    pub fn is_encrypted(&self) -> bool {
        self.keys.current.is_some()
    }

    /// The fingerprint of the current key, if there is one.
    pub fn key_id(&self) -> Option<String> {
        self.keys.current.as_ref().map(EncryptionKey::id)
    }

    /// Checks that the objects of a history can be decrypted.
    ///
    /// # Errors
    /// The history is encrypted, and its key is not among the configured ones.
    pub fn check_key(&self, history: &History) -> Result<(), Error> {
        let name = format!("history {}", history.id);
        let key_ids: Vec<String> = self.keys.all().map(EncryptionKey::id).collect();
        match &history.key_id {
            Some(_) if key_ids.is_empty() => Err(Error::KeyMissing(name)),
            Some(needed) if !key_ids.contains(needed) => Err(Error::Config(format!(
                "{name} is encrypted with another key: give the key that it was written with, by \
                 --former-encryption-key-file"
            ))),
            _ => Ok(()),
        }
    }

    /// Refuses to begin an archive in a bucket without a key, or to add unencrypted backups to encrypted ones, unless
    /// the user has chosen that. Call it before the first write.
    ///
    /// # Errors
    /// [`Error::NewUnencrypted`], [`Error::Unencrypted`], or an error of the store.
    pub async fn check_encryption(&self) -> Result<(), Error> {
        if self.is_encrypted() || self.keys.allow_unencrypted {
            return Ok(());
        }
        let names = self.list_folders(&ObjectPath::from(FORMAT_FOLDER)).await?;
        let ids: Vec<HistoryId> = names.iter().filter_map(|name| name.parse().ok()).collect();
        if ids.is_empty() && matches!(self.location, Location::Bucket { .. }) {
            return Err(Error::NewUnencrypted(self.location.to_string()));
        }
        // All histories are checked, because the one that is being written need not be the one that began last.
        for id in ids {
            let is_encrypted = match self.read_history(id).await? {
                Some(history) => history.key_id.is_some(),
                None => self.has_encrypted_objects(id).await?,
            };
            if is_encrypted {
                return Err(Error::Unencrypted(self.location.to_string()));
            }
        }
        Ok(())
    }

    /// Whether a history is encrypted, judging by the file name of its first database or log object.
    async fn has_encrypted_objects(&self, history: HistoryId) -> Result<bool, Error> {
        let folder = history_folder(history);
        let mut objects = self.store.list(Some(&folder));
        let action = format!("list {folder}");
        while let Some(object) = with_timeout(STALL_TIMEOUT, &action, objects.try_next()).await? {
            if let Some(is_encrypted) = object.location.filename().and_then(layout::is_encrypted) {
                return Ok(is_encrypted);
            }
        }
        Ok(false)
    }

    /// Bytes of bases that this archive and its clones have uploaded and downloaded so far.
    pub fn transferred_bytes(&self) -> u64 {
        self.transferred_bytes.load(Ordering::Relaxed)
    }

    /// The key and associated data for encrypting the object at `path`; `None` if `sealed` (encrypted) is false.
    fn encryption(&self, path: &ObjectPath, sealed: bool) -> Result<Option<Encryption>, Error> {
        match (sealed, &self.keys.current) {
            (false, _) => Ok(None),
            (true, Some(key)) => Ok(Some(Encryption {
                key: key.clone(),
                path: path.to_string(),
            })),
            (true, None) => Err(Error::KeyMissing(path.to_string())),
        }
    }

    /// The keys and associated data for decrypting the object at `path`; `None` if `sealed` (encrypted) is false.
    fn decryption(&self, path: &ObjectPath, sealed: bool) -> Result<Option<Decryption>, Error> {
        let keys: Vec<EncryptionKey> = self.keys.all().cloned().collect();
        let path = path.to_string();
        if sealed && keys.is_empty() {
            return Err(Error::KeyMissing(path));
        }
        Ok(sealed.then_some(Decryption { keys, path }))
    }

    /// The location of the archive.
    pub fn location(&self) -> &Location {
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

    /// The ID of each history, with its `history.json`; `None` where that is missing or damaged.
    async fn read_histories(&self) -> Result<Vec<(HistoryId, Option<History>)>, Error> {
        let names = self.list_folders(&ObjectPath::from(FORMAT_FOLDER)).await?;
        let reads = names
            .into_iter()
            .filter_map(|name| name.parse().ok())
            .map(|id| async move { Ok((id, self.read_history(id).await?)) });
        let reads = stream::iter(reads).buffered(MAX_CONCURRENT_READS);
        reads.try_collect().await
    }

    /// Begins a history by writing its `history.json`.
    ///
    /// # Errors
    /// An error of the store.
    pub async fn begin_history(&self, history: &History) -> Result<(), Error> {
        self.put_json(&history_folder(history.id).join(HISTORY_FILE), history)
            .await
    }

    async fn base_names(&self, history: HistoryId) -> Result<Vec<BaseName>, Error> {
        let names = self
            .list_folders(&history_folder(history).join(BASES_FOLDER))
            .await?;
        Ok(names
            .iter()
            .filter_map(|name| BaseName::parse(name))
            .collect())
    }

    /// Reads a base's manifest and the result of its last verification. `None` if it has no manifest, which means that
    /// its upload is not complete. A damaged verification is treated as missing.
    async fn read_base(&self, history: HistoryId, name: BaseName) -> Result<Option<Base>, Error> {
        let object_path = |object| base_folder(history, name).join(object);
        let Some(manifest) = self.get_json(&object_path(MANIFEST_FILE)).await? else {
            return Ok(None);
        };
        let verification = match self.get_json(&object_path(VERIFICATION_FILE)).await {
            Err(error) if error.is_damage() => None,
            read => read?,
        };
        Ok(Some(Base {
            name,
            manifest,
            verification,
        }))
    }

    /// Stores the result of verifying a base (by a test restore) beside that base.
    ///
    /// # Errors
    /// An error of the store.
    pub async fn put_verification(
        &self,
        history: HistoryId,
        base: BaseName,
        verification: &Verification,
    ) -> Result<(), Error> {
        self.put_json(
            &base_folder(history, base).join(VERIFICATION_FILE),
            verification,
        )
        .await
    }

    /// Lists all histories, the oldest first. This takes one request per 1000 log objects, and two per base.
    ///
    /// # Errors
    /// An error of the store.
    pub async fn list_all(&self) -> Result<Vec<Listing>, Error> {
        self.list_all_for(None).await
    }

    /// Like [`Archive::list_all`]. With a target, log objects may be left out that are older than its base.
    ///
    /// # Errors
    /// An error of the store.
    pub async fn list_all_for(&self, target: Option<Target>) -> Result<Vec<Listing>, Error> {
        let mut all = Vec::new();
        for (id, history) in self.read_histories().await? {
            match history {
                Some(history) => all.push(self.list_for(history, target).await?),
                None => all.extend(self.list_without_history_json(id).await?),
            }
        }
        all.sort_by_key(|listing| (listing.history.created, listing.history.id));
        Ok(all)
    }

    /// Lists a history whose `history.json` is missing or damaged. A restore does not need that file, and this history
    /// may hold the newest backups. `None` if the history is empty.
    async fn list_without_history_json(&self, id: HistoryId) -> Result<Option<Listing>, Error> {
        let placeholder = History {
            id,
            cluster_id: String::new(),
            created: 0,
            parent: None,
            start: None,
            key_id: None,
            lineage: Vec::new(),
        };
        let mut listing = self.list(placeholder).await?;
        let first_log = listing.logs.iter().find(|log| log.has_times());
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
        self.list_for(history, None).await
    }

    /// Like [`Archive::list_all_for`], for one history.
    ///
    /// # Errors
    /// An error of the store.
    pub async fn list_for(
        &self,
        history: History,
        target: Option<Target>,
    ) -> Result<Listing, Error> {
        let id = history.id;
        let names = self.base_names(id).await?;

        let mut reads = stream::iter(names)
            .map(|name| async move { (name, self.read_base(id, name).await) })
            .buffered(MAX_CONCURRENT_READS);
        let mut bases = Vec::new();
        let mut incomplete = Vec::new();
        let mut damaged = Vec::new();
        while let Some((name, base)) = reads.next().await {
            match base {
                Ok(Some(base)) => bases.push(base),
                Ok(None) => incomplete.push(name),
                // One damaged base must not prevent the restore of all others.
                Err(error) if error.is_damage() => damaged.push(name),
                Err(error) => return Err(error),
            }
        }
        bases.sort_by_key(|base| (base.name.index, base.manifest.taken));

        // List the objects after reading the manifests. A database is written before its manifest, so one that is
        // missing now is really lost, and not still being uploaded.
        let inventory = match target.and_then(|target| recent::first_needed_index(&bases, target)) {
            Some(index) => self.take_inventory_after(&history, index).await?,
            None => self.take_inventory(id).await?,
        };
        // Bases with a lost database or an unreadable manifest count as damaged, even without a stored mark.
        let mut marks: Vec<DamageMark> = inventory.marks().collect();
        let without_database = bases.iter().filter(|base| !inventory.has_database(base));
        for name in without_database.map(|base| &base.name).chain(&damaged) {
            if !marks.contains(&DamageMark::Base(*name)) {
                marks.push(DamageMark::Base(*name));
            }
        }
        Ok(Listing {
            history,
            is_history_damaged: false,
            bases,
            incomplete,
            damaged,
            logs: inventory.logs,
            log_sizes: inventory.log_sizes,
            marks,
        })
    }

    /// Writes a log object, and returns its size in bytes.
    ///
    /// # Errors
    /// An error of the store.
    pub async fn put_log(
        &self,
        history: HistoryId,
        name: &LogName,
        object: LogObject,
    ) -> Result<u64, Error> {
        let object_path = history_folder(history)
            .join(LOG_FOLDER)
            .join(name.to_string());
        let encryption = self.encryption(&object_path, name.sealed)?;
        let bytes = spawn_blocking(move || log::encode(&object, encryption.as_ref()))
            .await
            .map_err(io::Error::other)??;
        let size = bytes.len() as u64;
        self.put(&object_path, bytes.into()).await.map(|()| size)
    }

    /// Reads a log object.
    ///
    /// # Errors
    /// An error of the store, or a damaged object.
    pub async fn get_log(&self, history: HistoryId, name: &LogName) -> Result<LogObject, Error> {
        let object_path = history_folder(history)
            .join(LOG_FOLDER)
            .join(name.to_string());
        let decryption = self.decryption(&object_path, name.sealed)?;
        let bytes = self.get(&object_path, MAX_LOG_DOWNLOAD_BYTES).await?;
        let name = *name;
        spawn_blocking(move || log::decode(&name, &bytes, decryption.as_ref()))
            .await
            .map_err(io::Error::other)?
    }

    /// Writes a base. The manifest, which makes it complete, is written last; its sizes and checksum are filled in
    /// here.
    ///
    /// # Errors
    /// An error of the store or of the file. No complete base is left behind then.
    pub async fn put_base(
        &self,
        history: HistoryId,
        database: File,
        manifest: Manifest,
    ) -> Result<Base, Error> {
        let name = BaseName {
            index: manifest.index,
            random_id: rand::random(),
        };
        let manifest = Manifest {
            sealed: self.is_encrypted(),
            ..manifest
        };

        let folder = base_folder(history, name);
        let object_path = folder.clone().join(manifest.database_file());
        let encryption = self.encryption(&object_path, manifest.sealed)?;

        // A blocking thread compresses the database into parts, which this task uploads as they arrive.
        let mut upload = Upload::begin(&*self.store, &object_path).await?;
        let (part_sender, receiver) = mpsc::channel(MAX_QUEUED_PARTS);
        let compressing =
            spawn_blocking(move || compress(database, encryption.as_ref(), &part_sender));
        let sent: Result<_, Error> = async {
            // A failure drops the receiver, which ends the compression too.
            let sent_bytes = upload.send(receiver, &self.transferred_bytes).await?;
            Ok((compressing.await.map_err(io::Error::other)??, sent_bytes))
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
        self.put_json(&folder.join(MANIFEST_FILE), &manifest)
            .await?;
        Ok(Base {
            name,
            manifest,
            verification: None,
        })
    }

    /// Downloads the database of a base into the file `to`, and verifies its checksum.
    ///
    /// # Errors
    /// An error of the store or of the file, or a damaged base.
    pub async fn get_base(&self, history: HistoryId, base: &Base, to: &Path) -> Result<(), Error> {
        let object_path = base_folder(history, base.name).join(base.manifest.database_file());
        let decryption = self.decryption(&object_path, base.manifest.sealed)?;
        let destination = to.to_owned();
        let max_bytes = base.manifest.bytes;

        // This task downloads chunks, which a blocking thread decompresses into the file.
        let (chunk_sender, receiver) = mpsc::channel(MAX_QUEUED_CHUNKS);
        let writing = spawn_blocking(move || {
            decompress(receiver, decryption.as_ref(), &destination, max_bytes)
        });
        let downloaded = self.download(&object_path, chunk_sender).await;
        let written = writing.await.map_err(io::Error::other)?;
        downloaded?;

        let checksum = match written {
            // An error that is not from the operating system means bad content: truncated, corrupt, or a wrong key.
            Err(error) if error.raw_os_error().is_none() => {
                return Err(Error::content(object_path.as_ref(), &error));
            }
            written => written?,
        };
        if checksum.sha256 != base.manifest.sha256 || checksum.bytes != base.manifest.bytes {
            return Err(Error::Damaged {
                path: object_path.to_string(),
                problem: "its checksum is not that of the manifest".to_owned(),
            });
        }
        Ok(())
    }

    /// Sends the content of an object to `chunks`.
    async fn download(
        &self,
        object_path: &ObjectPath,
        chunks: mpsc::Sender<Bytes>,
    ) -> Result<(), Error> {
        let mut download = Download::begin(&*self.store, object_path).await?;
        while let Some(chunk) = download.next().await? {
            self.transferred_bytes
                .fetch_add(chunk.len() as u64, Ordering::Relaxed);
            if chunks.send(chunk).await.is_err() {
                // The receiver has failed to decompress the content, and reports that error itself.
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
            // The manifest is deleted first, so that a crash cannot leave a partial base that looks complete.
            self.delete(vec![folder.clone().join(MANIFEST_FILE)])
                .await?;
            self.delete_folder(&folder).await?;
        }
        let object_path = |name: &LogName| {
            history_folder(history)
                .join(LOG_FOLDER)
                .join(name.to_string())
        };
        self.delete(logs.iter().map(object_path).collect()).await
    }

    /// Deletes a history's folder with all remaining objects. Remove its bases first.
    ///
    /// # Errors
    /// An error of the store.
    pub async fn remove_history(&self, history: HistoryId) -> Result<(), Error> {
        self.delete_folder(&history_folder(history)).await
    }

    /// Deletes the leftovers of interrupted uploads. An upload counts as interrupted once two later bases are complete.
    ///
    /// # Errors
    /// An error of the store.
    pub async fn remove_incomplete(&self, listing: &Listing) -> Result<(), Error> {
        let id = listing.history.id;
        let [.., second_newest, _] = &listing.bases[..] else {
            return Ok(());
        };
        for name in &listing.incomplete {
            // The manifest is read again, because a slow upload may have completed since the listing.
            if name.index < second_newest.name.index && self.read_base(id, *name).await?.is_none() {
                self.delete_folder(&base_folder(id, *name)).await?;
            }
        }
        Ok(())
    }

    async fn delete_folder(&self, folder: &ObjectPath) -> Result<(), Error> {
        if let Location::Folder(root) = &self.location {
            // `object_store` cannot delete folders or the files of interrupted uploads, so the file system is used.
            let removing = tokio::fs::remove_dir_all(root.join(folder.as_ref()));
            let removed = timeout(STALL_TIMEOUT, removing).await;
            return match removed.map_err(|_| Error::timeout(format!("delete {folder}")))? {
                Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error.into()),
                _ => Ok(()),
            };
        }

        let objects = self
            .store
            .list(Some(folder))
            .map_ok(|object| object.location);
        let paths = with_timeout(
            STALL_TIMEOUT,
            &format!("list {folder}"),
            objects.try_collect(),
        )
        .await?;
        self.delete(paths).await
    }

    /// Deletes objects; those that do not exist are ignored. The timeout applies to each object, not to the whole list.
    pub(crate) async fn delete(&self, paths: Vec<ObjectPath>) -> Result<(), Error> {
        let action = || format!("delete old objects in {}", self.location);
        let paths = stream::iter(paths).map(Ok).boxed();
        let mut deleted = self.store.delete_stream(paths);
        loop {
            let next = timeout(STALL_TIMEOUT, deleted.next()).await;
            match next.map_err(|_| Error::timeout(action()))? {
                None => return Ok(()),
                Some(Ok(_) | Err(object_store::Error::NotFound { .. })) => {}
                Some(Err(error)) => return Err(Error::store(action(), &error)),
            }
        }
    }

    /// The names of the folders directly below `object_path`.
    async fn list_folders(&self, object_path: &ObjectPath) -> Result<Vec<String>, Error> {
        let action = format!("list {}", self.location);
        let listed = with_timeout(
            STALL_TIMEOUT,
            &action,
            self.store.list_with_delimiter(Some(object_path)),
        )
        .await?;
        Ok(listed
            .common_prefixes
            .iter()
            .filter_map(|object_path| Some(object_path.filename()?.to_owned()))
            .collect())
    }

    pub(crate) async fn put(&self, object_path: &ObjectPath, bytes: Bytes) -> Result<(), Error> {
        let put = self.store.put(object_path, bytes.into());
        with_timeout(STALL_TIMEOUT, &format!("write {object_path}"), put)
            .await
            .map(drop)
    }

    /// Reads a whole object. One of more than `limit` bytes counts as damaged.
    pub(crate) async fn get(&self, object_path: &ObjectPath, limit: u64) -> Result<Bytes, Error> {
        let read = async {
            let mut download = Download::begin(&*self.store, object_path).await?;
            if download.size() > limit {
                return Err(Error::Damaged {
                    path: object_path.to_string(),
                    problem: format!("it has more than {limit} bytes"),
                });
            }
            let mut content = Vec::new();
            while let Some(chunk) = download.next().await? {
                content.extend_from_slice(&chunk);
            }
            Ok(content.into())
        };
        let read = timeout(STALL_TIMEOUT, read).await;
        read.map_err(|_| Error::timeout(format!("read {object_path}")))?
    }

    async fn put_json(
        &self,
        object_path: &ObjectPath,
        value: &impl Serialize,
    ) -> Result<(), Error> {
        let bytes = serde_json::to_vec_pretty(value).map_err(io::Error::other)?;
        self.put(object_path, bytes.into()).await
    }

    /// Reads a JSON object; `None` if it does not exist.
    async fn get_json<T: DeserializeOwned>(
        &self,
        object_path: &ObjectPath,
    ) -> Result<Option<T>, Error> {
        let bytes = match self.get(object_path, MAX_JSON_BYTES).await {
            Err(error) if error.is_missing() => return Ok(None),
            read => read?,
        };
        serde_json::from_slice(&bytes)
            .map(Some)
            .map_err(|error| Error::Damaged {
                path: object_path.to_string(),
                problem: error.to_string(),
            })
    }
}

fn history_folder(history: HistoryId) -> ObjectPath {
    ObjectPath::from(FORMAT_FOLDER).join(history.to_string())
}

fn base_folder(history: HistoryId, base: BaseName) -> ObjectPath {
    history_folder(history)
        .join(BASES_FOLDER)
        .join(base.to_string())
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
        let open_archive = |create: bool| Archive::open(&location, &no_variables, create);
        let (create, must_exist) = (true, false);

        // The archive cannot be opened before it is created.
        assert!(open_archive(must_exist).await.is_err());
        let archive = open_archive(create).await.unwrap();
        let history = History {
            id: HistoryId::random(),
            cluster_id: "1f".to_owned(),
            created: 5,
            parent: None,
            start: None,
            key_id: None,
            lineage: Vec::new(),
        };
        archive.begin_history(&history).await.unwrap();
        let archive = open_archive(must_exist).await.unwrap();
        assert_eq!(archive.list_histories().await.unwrap(), from_ref(&history));

        // Upload a base of 20 MB and download it again. Its bytes vary, so that it compresses less well.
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
        let copy_path = folder.path().join("copy");
        archive
            .get_base(history.id, &base, &copy_path)
            .await
            .unwrap();
        assert_eq!(fs::read(&copy_path).unwrap(), content);

        // A base that does not match the checksum in its manifest is reported as damaged.
        let mut wrong_checksum = base.clone();
        wrong_checksum.manifest.sha256.replace_range(0..1, "x");
        let result = archive
            .get_base(history.id, &wrong_checksum, &copy_path)
            .await;
        assert!(matches!(result, Err(Error::Damaged { .. })));

        // Write a log object with the entries 8 and 9, and read it again.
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
            random_id: 1,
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

        // Write an encrypted base and log object, and read them with the same key.
        let key_file = folder.path().join("key");
        let keys_filled_with = |byte: u8| {
            fs::write(&key_file, BASE64_STANDARD.encode([byte; 32])).unwrap();
            Keys {
                current: EncryptionKey::read(&key_file).ok(),
                ..Keys::default()
            }
        };
        let archive_with_key = archive.clone().with_keys(keys_filled_with(1));
        let file = || File::open(&database).unwrap();

        let encrypted_base = archive_with_key
            .put_base(history.id, file(), manifest())
            .await
            .unwrap();
        let encrypted_log = LogName {
            sealed: true,
            ..name
        };
        archive_with_key
            .put_log(history.id, &encrypted_log, object.clone())
            .await
            .unwrap();
        assert_eq!(
            archive_with_key
                .get_log(history.id, &encrypted_log)
                .await
                .unwrap(),
            object
        );
        archive_with_key
            .get_base(history.id, &encrypted_base, &copy_path)
            .await
            .unwrap();
        assert_eq!(fs::read(&copy_path).unwrap(), content);

        // Without the key, or with another one, neither can be read.
        for without_right_key in [
            archive.clone(),
            archive.clone().with_keys(keys_filled_with(2)),
        ] {
            assert!(
                without_right_key
                    .get_log(history.id, &encrypted_log)
                    .await
                    .is_err()
            );
            assert!(
                without_right_key
                    .get_base(history.id, &encrypted_base, &copy_path)
                    .await
                    .is_err()
            );
        }

        archive
            .remove(history.id, &[encrypted_base.name], &[encrypted_log])
            .await
            .unwrap();

        // Remove the unencrypted objects too. Removing them a second time is no error.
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

        // Flipping a bit in any byte of a log object must never yield different entries, and truncating it must fail.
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

        // An archive with a folder of a newer format is refused.
        fs::create_dir(folder.path().join("archive/v2")).unwrap();
        fs::write(folder.path().join("archive/v2/x"), "").unwrap();
        let error = open_archive(create).await.unwrap_err();
        assert!(matches!(error, Error::NewerFormat(_)), "{error}");
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn incomplete_upload_is_deleted_after_two_later_bases() {
        let folder = tempfile::tempdir().unwrap();
        let location = Location::Folder(folder.path().to_owned());
        let create = true;
        let archive = Archive::open(&location, &Variables::new(), create)
            .await
            .unwrap();
        let history = crate::plan::tests::history(1, 0);

        // An interrupted upload at index 5: no manifest, and a partial database under its temporary name ("#1").
        let name = BaseName {
            index: 5,
            random_id: 0,
        };
        let incomplete = folder.path().join(base_folder(history.id, name).as_ref());
        fs::create_dir_all(&incomplete).unwrap();
        fs::write(incomplete.join("database.zst#1"), "half").unwrap();

        // A base with a damaged manifest must be kept, because its database can still be restored by hand.
        let damaged = BaseName { index: 3, ..name };
        let damaged_folder = folder
            .path()
            .join(base_folder(history.id, damaged).as_ref());
        fs::create_dir_all(&damaged_folder).unwrap();
        fs::write(damaged_folder.join(MANIFEST_FILE), "{").unwrap();

        // (index of a new base, whether the interrupted upload is kept). It is deleted once two bases are newer.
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
        assert_eq!(listing.bases.len(), 3);
        assert_eq!(listing.damaged, vec![damaged]);
    }
}
