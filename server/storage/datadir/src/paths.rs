//! Where the parts of a member's data are.

use std::{
    io::ErrorKind,
    path::{Path, PathBuf},
};

use anyhow::{Context, ensure};
use config::Config;
use wal::{Metadata, OsVfs, Vfs};

use crate::{database::Engines, folders::volume_bytes};

/// The folder below the data directory that holds all of a member's data, as in etcd.
const MEMBER_FOLDER: &str = "member";
/// The folder of the WAL.
pub const LOG: &str = "wal";
/// The folder of the storage engines.
pub(crate) const ENGINE_FOLDER: &str = "engine";
/// The folder for etcd's database and for received snapshots.
const SNAPSHOTS_FOLDER: &str = "snap";
/// etcd's database.
const DATABASE_FILE: &str = "db";

/// A volume holds at least this many WAL segments of the default size.
const SEGMENTS_PER_VOLUME: u64 = 32;

/// The paths in a data directory.
pub struct DataPaths {
    /// The `member` folder.
    pub folder: PathBuf,
    /// The WAL folder.
    pub log: PathBuf,
    /// The block cache of the engines; 0 is the engine's default.
    cache_bytes: usize,
    memory_limit: Option<u64>,
}

impl DataPaths {
    /// The paths that follow from `--data-dir` and `--wal-dir`.
    pub fn of(config: &Config) -> Self {
        Self {
            folder: config.data_dir.join(MEMBER_FOLDER),
            log: log_folder(config),
            cache_bytes: config.cache_bytes,
            memory_limit: config.memory_limit,
        }
    }

    /// The `member` folder. It holds everything except a WAL in `--wal-dir`.
    pub fn folder(&self) -> &Path {
        &self.folder
    }

    /// Access to the member's current storage engine, and to those that are being built or were replaced.
    pub fn engines(&self) -> Engines {
        let engines = Engines::new(self.engine()).fit(self.memory_limit);
        match self.cache_bytes {
            0 => engines,
            bytes => engines.with_cache(bytes),
        }
    }

    /// The folder of the engines.
    pub fn engine(&self) -> PathBuf {
        self.folder.join(ENGINE_FOLDER)
    }

    /// The folder for etcd's database and for received snapshots.
    pub fn snapshot_folder(&self) -> PathBuf {
        self.folder.join(SNAPSHOTS_FOLDER)
    }

    /// The path of etcd's database. With `--wal-dir`, Cairn keeps an empty file there, see [`crate::database::lock_out_etcd`].
    pub fn database(&self) -> PathBuf {
        self.snapshot_folder().join(DATABASE_FILE)
    }

    /// Whether an etcd has left a database.
    pub fn has_database(&self) -> bool {
        self.database().metadata().is_ok_and(|file| file.len() > 0)
    }
}

/// Whether the data directory holds a member's data, that is, a WAL.
///
/// # Errors
/// The folder is unreadable, or holds an unfinished restore. It must not be mistaken for an empty one.
pub fn has_data(config: &Config) -> anyhow::Result<bool> {
    let has_data = has_log(&OsVfs::new(), &log_folder(config))?;
    let staged = config.data_dir.join(snapshot::STAGING_DIR);
    ensure!(
        has_data || !staged.exists(),
        "a restore to this data directory has not finished: run it again, or delete {} to start without its data",
        staged.display()
    );
    Ok(has_data)
}

/// The size of a WAL segment.
pub fn segment_bytes(config: &Config) -> u64 {
    let default = || default_segment_bytes(&log_folder(config));
    config.wal_segment_bytes.unwrap_or_else(default)
}

pub(crate) fn default_segment_bytes(folder: &Path) -> u64 {
    let mib = (volume_bytes(folder) / SEGMENTS_PER_VOLUME) >> 20;
    (mib.max(1) << 20).min(wal::SEGMENT_BYTES)
}

fn log_folder(config: &Config) -> PathBuf {
    let default_folder = || config.data_dir.join(MEMBER_FOLDER).join(LOG);
    config.wal_dir.clone().unwrap_or_else(default_folder)
}

/// Whether a folder holds a WAL.
///
/// # Errors
/// The folder is unreadable.
pub fn has_log(vfs: &OsVfs, log: &Path) -> anyhow::Result<bool> {
    match vfs.list(log) {
        Ok(names) => Ok(names.iter().any(|name| name.ends_with(".wal"))),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(false),
        Err(error) => Err(error).with_context(|| {
            format!(
                "could not read the log's folder {}; it must be one, and this user's",
                log.display()
            )
        }),
    }
}

/// The owner of an engine, as stored in its owner file.
pub fn owner(metadata: &Metadata) -> String {
    format!(
        "member {:x} of cluster {:x}",
        metadata.node_id, metadata.cluster_id
    )
}
