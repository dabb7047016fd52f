//! Temporary files and folders, which a killed process does not leave behind for long.

use std::{
    fs::{self, File},
    path::{Path, PathBuf},
};

use anyhow::{Context, ensure};
use datadir::free_bytes;
use tempfile::TempDir;

use super::progress::format_size;

/// The beginning of the names of temporary folders.
const PREFIX: &str = ".cairn-restore-";

/// The folder for temporary files.
#[derive(Clone, Debug)]
pub(super) struct Scratch(PathBuf);

/// A temporary folder. It is locked while it is in use, and deleted when it is dropped.
pub(super) struct Workspace {
    folder: TempDir,
    _lock: File,
}

impl Workspace {
    pub fn path(&self) -> &Path {
        self.folder.path()
    }
}

impl Scratch {
    /// Also deletes the folders that killed processes left.
    ///
    /// # Errors
    /// The folder is not writable.
    pub fn new(folder: PathBuf) -> anyhow::Result<Self> {
        for entry in fs::read_dir(&folder).into_iter().flatten().flatten() {
            let path = entry.path();
            // An empty folder may be new and not locked yet.
            let is_abandoned = entry.file_name().to_string_lossy().starts_with(PREFIX)
                && fs::read_dir(&path).is_ok_and(|mut names| names.next().is_some())
                && File::open(&path).is_ok_and(|lock| lock.try_lock().is_ok());
            if is_abandoned {
                let _ = fs::remove_dir_all(&path);
            }
        }
        let scratch = Self(folder);
        scratch.create_file(0)?;
        Ok(scratch)
    }

    /// Creates a file, if `bytes` are free. It has no name, so it disappears with the process.
    pub fn create_file(&self, bytes: u64) -> anyhow::Result<File> {
        self.check_space(bytes)?;
        tempfile::tempfile_in(&self.0).with_context(|| self.error_message())
    }

    /// Creates a folder, if `bytes` are free.
    pub fn create_workspace(&self, bytes: u64) -> anyhow::Result<Workspace> {
        self.check_space(bytes)?;
        let folder = tempfile::Builder::new()
            .prefix(PREFIX)
            .tempdir_in(&self.0)
            .with_context(|| self.error_message())?;
        let lock = File::open(folder.path())?;
        // On a file system without locks no other process gets one either.
        let _ = lock.try_lock();
        Ok(Workspace {
            folder,
            _lock: lock,
        })
    }

    fn check_space(&self, needed: u64) -> anyhow::Result<()> {
        let free = free_bytes(&self.0).with_context(|| self.error_message())?;
        ensure!(
            free >= needed,
            "{} has {} free, and temporary files need {}: use a larger volume, or another --scratch-dir",
            self.0.display(),
            format_size(free),
            format_size(needed)
        );
        Ok(())
    }

    fn error_message(&self) -> String {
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
        let open = || Scratch::new(folder.path().to_owned()).unwrap();
        let used = open().create_workspace(1).unwrap();
        let paths = [
            used.path().to_owned(),
            folder.path().join("other"),
            folder.path().join(format!("{PREFIX}x")),
        ];
        for path in &paths {
            fs::create_dir_all(path.join("engine")).unwrap();
        }
        let error = open().create_file(u64::MAX).unwrap_err();
        assert!(error.to_string().contains("--scratch-dir"), "{error}");
        assert_eq!(paths.map(|path| path.exists()), [true, true, false]);
    }
}
