//! Durable operations on files and folders.

use std::{
    fs::{self, File},
    io::{self, Write},
    path::Path,
};

use anyhow::Context;
use wal::{OsVfs, Vfs};

/// Syncs a directory, which makes its entries durable.
pub fn sync_folder(folder: &Path) -> io::Result<()> {
    OsVfs::new().sync_dir(folder)
}

/// Durably creates a directory that only its owner can access, as etcd does.
pub fn create_private_folder(folder: &Path) -> anyhow::Result<()> {
    OsVfs::new()
        .create_dir(folder)
        .with_context(|| format!("could not make the data directory {}", folder.display()))
}

/// Bytes that are free on the disk of a folder.
pub fn free_bytes(folder: &Path) -> io::Result<u64> {
    OsVfs::new().free_bytes(folder)
}

/// The size of the volume on which a folder is, or will be. A volume that does not tell counts as endless.
pub(crate) fn volume_bytes(folder: &Path) -> u64 {
    let mut folders = folder.ancestors().chain([Path::new(".")]);
    let disk = folders.find_map(|folder| rustix::fs::statvfs(folder).ok());
    let bytes = disk.map(|disk| disk.f_blocks.saturating_mul(disk.f_frsize));
    bytes.filter(|bytes| *bytes > 0).unwrap_or(u64::MAX)
}

/// The parent folder of a path. For a bare name it is the working directory.
pub fn folder_of(path: &Path) -> &Path {
    let folder = path
        .parent()
        .filter(|folder| !folder.as_os_str().is_empty());
    folder.unwrap_or(Path::new("."))
}

/// Writes a file atomically: temporary file, sync, rename, sync of the folder. A crash leaves the old or the new
/// content.
pub fn write_synced(folder: &Path, name: &str, content: &[u8]) -> anyhow::Result<()> {
    let path = folder.join(name);
    let temporary = folder.join(format!("{name}.tmp"));
    let write = || -> io::Result<()> {
        let mut file = File::create(&temporary)?;
        file.write_all(content)?;
        file.sync_all()?;
        failpoint::GUARD_BEFORE_RENAME.hit();
        fs::rename(&temporary, &path)?;
        failpoint::GUARD_BEFORE_DIR_SYNC.hit();
        sync_folder(folder)
    };
    write().with_context(|| format!("could not write {}", path.display()))
}
