//! The snapshots that a member has received from its leader, and not yet deleted.

use std::{
    fs,
    io::{self, ErrorKind},
    path::{Path, PathBuf},
};

use peer::SnapshotForm;

/// Suffix of a received database, as in etcd.
const DATABASE_SUFFIX: &str = ".snap.db";
/// Suffix of a folder with received engine files.
const ENGINE_FILES_SUFFIX: &str = ".snap.engine";
/// Extension of a snapshot while it is being received.
pub const PART: &str = "part";
/// Prefixes of temporary files of etcd: received snapshots and defragmentations. etcd removes them when it starts.
const ETCD_TEMPORARY_PREFIXES: [&str; 2] = ["tmp", "db.tmp"];

/// The path of the received snapshot that ends with the entry `index`.
pub fn received_path(folder: &Path, index: u64, form: SnapshotForm) -> PathBuf {
    let suffix = match form {
        SnapshotForm::Database => DATABASE_SUFFIX,
        SnapshotForm::EngineFiles => ENGINE_FILES_SUFFIX,
    };
    folder.join(format!("{index:016x}{suffix}"))
}

/// Lists received snapshots with their index: databases, and folders with engine files.
pub fn list_received(folder: &Path) -> io::Result<Vec<(u64, PathBuf)>> {
    let mut snapshots = Vec::new();
    for path in list_folder(folder)? {
        let name = path.file_name().and_then(|name| name.to_str());
        let hex_index = name.and_then(|name| {
            name.strip_suffix(DATABASE_SUFFIX)
                .or_else(|| name.strip_suffix(ENGINE_FILES_SUFFIX))
        });
        if let Some(hex_index) = hex_index
            && let Ok(index) = u64::from_str_radix(hex_index, 16)
        {
            snapshots.push((index, path));
        }
    }
    Ok(snapshots)
}

/// Deletes the received snapshots in `folder` up to the index `applied`.
pub fn delete_received_in(folder: &Path, applied: u64) -> io::Result<()> {
    for (index, path) in list_received(folder)? {
        if index <= applied {
            failpoint::SNAP_BEFORE_SWEEP.hit();
            remove(&path)?;
        }
    }
    Ok(())
}

/// Deletes the partial snapshots that an earlier process left.
pub fn remove_partial(folder: &Path) -> io::Result<()> {
    list_partial(folder)?
        .iter()
        .try_for_each(|part| remove(part))
}

/// Lists incomplete snapshots: Cairn's own, and the temporary files that an etcd left.
pub fn list_partial(folder: &Path) -> io::Result<Vec<PathBuf>> {
    let is_partial = |path: &PathBuf| {
        let name = path.file_name().unwrap_or_default().as_encoded_bytes();
        let is_etcd_temporary = ETCD_TEMPORARY_PREFIXES
            .iter()
            .any(|prefix| name.starts_with(prefix.as_bytes()));
        is_etcd_temporary || path.extension().is_some_and(|extension| extension == PART)
    };
    let mut paths = list_folder(folder)?;
    paths.retain(is_partial);
    Ok(paths)
}

/// Lists a folder. A missing folder is empty.
fn list_folder(folder: &Path) -> io::Result<Vec<PathBuf>> {
    match fs::read_dir(folder) {
        Ok(entries) => entries.map(|entry| Ok(entry?.path())).collect(),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(Vec::new()),
        Err(error) => Err(error),
    }
}

/// Removes a file, or a folder with its files.
pub fn remove(path: &Path) -> io::Result<()> {
    if path.is_dir() {
        fs::remove_dir_all(path)
    } else {
        fs::remove_file(path)
    }
}
