//! A small disk that tests can fill up.

use std::{fs, io::Write, path::Path};

use nix::mount::{MntFlags, MsFlags, mount, umount2};
use rustix::fs::statvfs;
use tempfile::TempDir;

use crate::powerfs::enter_private_mount_namespace;

/// The name of the file that uses up the volume's space.
const FILLER: &str = "filler";
const CHUNK_BYTES: usize = 64 << 10;

/// An in-memory file system of limited size. Dropping it unmounts it.
///
/// Like a [`crate::powerfs::PowerFs`], it is visible only to the creating thread and to processes that it starts later.
pub struct Volume {
    folder: TempDir,
}

impl Volume {
    /// Mounts a volume of `bytes` bytes.
    ///
    /// # Panics
    /// If mounting is not possible. It needs root.
    pub fn new(bytes: u64) -> Self {
        enter_private_mount_namespace();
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

    /// The volume's mount point.
    pub fn path(&self) -> &Path {
        self.folder.path()
    }

    /// The free space, in bytes.
    pub fn free(&self) -> u64 {
        let disk = statvfs(self.path()).unwrap();
        disk.f_bavail * disk.f_frsize
    }

    /// Writes a filler file until at most `max_free` bytes are free.
    pub fn fill(&self, max_free: u64) {
        let path = self.path().join(FILLER);
        let mut file = fs::OpenOptions::new()
            .create(true)
            .append(true)
            .open(path)
            .unwrap();
        let chunk = [1; CHUNK_BYTES];
        while self.free() > max_free {
            let length = (self.free() - max_free).min(CHUNK_BYTES as u64) as usize;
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
        // Unmount lazily, because processes may still have open files on the volume.
        let _ = umount2(self.path(), MntFlags::MNT_DETACH);
    }
}
