//! A small disk that tests can fill up.

use std::{fs, io::Write, path::Path};

use nix::mount::{MntFlags, MsFlags, mount, umount2};
use rustix::fs::statvfs;
use tempfile::TempDir;

use crate::powerfs::own_mounts;

const FILLER: &str = "filler";
const CHUNK: usize = 64 << 10;

/// An in-memory file system of limited size. Dropping it unmounts it.
///
/// As with [`crate::powerfs::PowerFs`], only the thread that creates it and the processes that it starts later see it.
pub struct Volume {
    folder: TempDir,
}

impl Volume {
    /// Mounts a volume of `bytes` bytes.
    ///
    /// # Panics
    /// If mounting is not possible. It needs root.
    pub fn new(bytes: u64) -> Self {
        own_mounts();
        let folder = tempfile::tempdir().unwrap();
        let options = format!("size={bytes}");
        mount(
            Some("volume"),
            folder.path(),
            Some("tmpfs"),
            MsFlags::empty(),
            Some(options.as_str()),
        )
        .unwrap_or_else(|error| panic!("a tmpfs cannot be mounted: {error}"));
        Self { folder }
    }

    /// Where it is mounted.
    pub fn path(&self) -> &Path {
        self.folder.path()
    }

    /// Bytes that are free.
    pub fn free(&self) -> u64 {
        let disk = statvfs(self.path()).unwrap();
        disk.f_bavail * disk.f_frsize
    }

    /// Writes a filler file until at most `free` bytes are free.
    pub fn fill(&self, free: u64) {
        let path = self.path().join(FILLER);
        let mut file = fs::OpenOptions::new()
            .create(true)
            .append(true)
            .open(path)
            .unwrap();
        let chunk = [1; CHUNK];
        while self.free() > free {
            let length = (self.free() - free).min(CHUNK as u64) as usize;
            if file.write_all(&chunk[..length]).is_err() {
                return;
            }
        }
    }

    /// Removes the filler file.
    pub fn clear(&self) {
        fs::remove_file(self.path().join(FILLER)).unwrap();
    }
}

impl Drop for Volume {
    fn drop(&mut self) {
        // A lazy unmount: processes keep their open files, but no path leads there.
        let _ = umount2(self.path(), MntFlags::MNT_DETACH);
    }
}
