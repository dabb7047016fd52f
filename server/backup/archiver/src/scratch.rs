//! Temporary files and folders. If a killed process leaves some behind, the next process deletes them.

use std::{
    fs::{self, File},
    path::{Path, PathBuf},
};

use anyhow::{Context, ensure};
use datadir::free_bytes;
use tempfile::TempDir;

use super::progress::format_size;

/// The beginning of the names of temporary folders.
const TEMP_DIR_PREFIX: &str = ".cairn-restore-";

/// The parent directory of all temporary files and folders, as `--scratch-dir` sets it.
#[derive(Clone, Debug)]
pub(super) struct ScratchDir(PathBuf);

/// A temporary folder. It is locked while it is in use, and deleted when it is dropped.
pub(super) struct LockedTempDir {
    folder: TempDir,
    _lock: File,
}

impl LockedTempDir {
    pub fn path(&self) -> &Path {
        self.folder.path()
    }
}

impl ScratchDir {
    /// Uses `folder` for temporary files, and deletes the temporary folders that killed processes left in it.
    ///
    /// # Errors
    /// The folder is not writable.
    pub fn new(folder: PathBuf) -> anyhow::Result<Self> {
        for entry in fs::read_dir(&folder).into_iter().flatten().flatten() {
            let path = entry.path();
            // A folder is abandoned if no process holds its lock. Keep an empty one: it may be new and not locked yet.
            let is_abandoned = entry
                .file_name()
                .to_string_lossy()
                .starts_with(TEMP_DIR_PREFIX)
                && fs::read_dir(&path).is_ok_and(|mut names| names.next().is_some())
                && File::open(&path).is_ok_and(|lock| lock.try_lock().is_ok());
            if is_abandoned {
                let _ = fs::remove_dir_all(&path);
            }
        }
        let scratch = Self(folder);
        // Fail early if the folder is not writable.
        scratch.create_file(0)?;
        Ok(scratch)
    }

    /// Creates a file, or fails if fewer than `bytes` are free. The file has no name, so it disappears with the
    /// process.
    pub fn create_file(&self, bytes: u64) -> anyhow::Result<File> {
        self.check_space(bytes)?;
        tempfile::tempfile_in(&self.0).with_context(|| self.unusable_dir_message())
    }

    /// Creates a locked folder, or fails if fewer than `bytes` are free.
    pub fn create_temp_dir(&self, bytes: u64) -> anyhow::Result<LockedTempDir> {
        self.check_space(bytes)?;
        let folder = tempfile::Builder::new()
            .prefix(TEMP_DIR_PREFIX)
            .tempdir_in(&self.0)
            .with_context(|| self.unusable_dir_message())?;
        let lock = File::open(folder.path())?;
        // A failure is harmless: on a file system without locks, no other process can lock and delete the folder
        // either.
        let _ = lock.try_lock();
        Ok(LockedTempDir {
            folder,
            _lock: lock,
        })
    }

    fn check_space(&self, needed: u64) -> anyhow::Result<()> {
        let free = free_bytes(&self.0).with_context(|| self.unusable_dir_message())?;
        ensure!(
            free >= needed,
            "{} has {} free, and temporary files need {}: use a larger volume, or another --scratch-dir",
            self.0.display(),
            format_size(free),
            format_size(needed)
        );
        Ok(())
    }

    fn unusable_dir_message(&self) -> String {
        format!(
            "could not create temporary files in {}; name another folder with --scratch-dir",
            self.0.display()
        )
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn only_abandoned_folders_are_deleted() {
        let folder = tempfile::tempdir().unwrap();
        let open = || ScratchDir::new(folder.path().to_owned()).unwrap();
        let temp_dir = open().create_temp_dir(1).unwrap();
        let in_use = temp_dir.path().to_owned();
        let unrelated = folder.path().join("other");
        let abandoned = folder.path().join(format!("{TEMP_DIR_PREFIX}x"));
        let paths = [in_use, unrelated, abandoned];
        for path in &paths {
            fs::create_dir_all(path.join("engine")).unwrap();
        }
        // Opening the folder again deletes only the abandoned one. A file that cannot fit is refused.
        let error = open().create_file(u64::MAX).unwrap_err();
        assert!(error.to_string().contains("--scratch-dir"), "{error}");
        assert_eq!(paths.map(|path| path.exists()), [true, true, false]);
    }
}
