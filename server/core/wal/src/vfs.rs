//! The file system that the log uses: its traits, and their implementation on the operating system.

use std::{
    fs::{self, File, OpenOptions},
    io,
    os::unix::fs::{DirBuilderExt, FileExt, MetadataExt, OpenOptionsExt},
    path::Path,
};

use nix::{
    errno::Errno,
    fcntl::{FcntlArg, fcntl},
    libc,
};
use rustix::fs::{FallocateFlags, fallocate, statvfs};

/// Mode of the log's files, as etcd's.
const FILE_MODE: u32 = 0o600;
/// Mode of the log's directory, as etcd's.
const DIR_MODE: u32 = 0o700;

/// The file system operations that the log needs. A change is durable only after the matching sync: data and length by
/// [`VfsFile::sync_data`], and names by [`Vfs::sync_dir`] of their directory.
pub trait Vfs: Send + Sync + 'static {
    /// An open file.
    type File: VfsFile;

    /// Creates an empty file, or empties the one that is there, for reading and writing.
    fn create(&self, path: &Path) -> io::Result<Self::File>;
    /// Opens an existing file for reading and writing, and locks it against other processes, including
    /// an etcd.
    fn open(&self, path: &Path) -> io::Result<Self::File>;
    /// Opens an existing file to be read only, and locks it against processes that write.
    fn open_to_read(&self, path: &Path) -> io::Result<Self::File>;
    /// Renames a file or directory; an existing file at `to` is replaced.
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;
    /// Removes a file.
    fn remove(&self, path: &Path) -> io::Result<()>;
    /// File and directory names in `dir`, sorted, without their path.
    fn list(&self, dir: &Path) -> io::Result<Vec<String>>;
    /// Makes the names in `dir` durable.
    fn sync_dir(&self, dir: &Path) -> io::Result<()>;
    /// Creates a directory and its parents, durably; an existing one is fine.
    fn create_dir(&self, dir: &Path) -> io::Result<()>;
    /// Removes an empty directory.
    fn remove_dir(&self, dir: &Path) -> io::Result<()>;
    /// Bytes that are free on the disk of a directory, for an ordinary user.
    fn free_bytes(&self, dir: &Path) -> io::Result<u64>;
}

/// An open file. Reads and writes name their offset, so it can be shared between threads.
pub trait VfsFile: Send + Sync + 'static {
    /// Reads up to `buf.len()` bytes; less only at the end of the file.
    fn read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<usize>;
    /// Writes all of `data`, growing the file where needed.
    fn write_at(&self, data: &[u8], offset: u64) -> io::Result<()>;
    /// Makes content and length durable.
    fn sync_data(&self) -> io::Result<()>;
    /// Truncates the file, or extends it with zeros.
    fn set_len(&self, len: u64) -> io::Result<()>;
    /// Extends the file to `len` bytes that read as zeros. Allocates their blocks if the file system can.
    fn allocate(&self, len: u64) -> io::Result<()> {
        self.set_len(len)
    }
    /// Length in bytes.
    fn len(&self) -> io::Result<u64>;
    /// Whether the file holds nothing.
    fn is_empty(&self) -> io::Result<bool> {
        Ok(self.len()? == 0)
    }
    /// Whether the file is known to be deleted, with no hard link left.
    fn is_deleted(&self) -> bool {
        false
    }
}

/// The operating system's file system.
#[derive(Clone, Copy, Debug, Default)]
pub struct OsVfs {
    no_sync: bool,
}

impl OsVfs {
    /// A file system that really syncs.
    pub fn new() -> Self {
        Self::default()
    }

    /// Never syncs: for `--unsafe-no-fsync`. A power cut then loses acknowledged writes.
    pub fn without_sync() -> Self {
        Self { no_sync: true }
    }

    fn lock(&self, file: File, lock: Lock) -> io::Result<OsFile> {
        match lock.take(&file) {
            Ok(()) => Ok(OsFile {
                file,
                no_sync: self.no_sync,
            }),
            Err(fs::TryLockError::WouldBlock) => Err(io::Error::new(
                io::ErrorKind::WouldBlock,
                "the file is locked: another process uses this data directory; stop that cairn or etcd first",
            )),
            Err(fs::TryLockError::Error(error)) => Err(error),
        }
    }
}

/// A lock on a file against other processes. It is held until the file is closed.
///
/// It is the lock that etcd takes: one of the open file description (OFD, `F_OFD_SETLK`), or `flock` on a kernel
/// without those. On a local disk the two kinds do not conflict.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Lock {
    /// For readers. The file must be open for reading.
    Shared,
    /// For the writer. The file must be open for writing: NFS refuses it otherwise (EBADF).
    Exclusive,
}

impl Lock {
    fn take(self, file: &File) -> Result<(), fs::TryLockError> {
        let kind = match self {
            Self::Shared => libc::F_RDLCK,
            Self::Exclusive => libc::F_WRLCK,
        };
        match set_ofd_lock(file, kind) {
            Ok(()) => Ok(()),
            // The kernel has no OFD locks.
            Err(Errno::EINVAL) if self == Self::Shared => file.try_lock_shared(),
            Err(Errno::EINVAL) => file.try_lock(),
            Err(Errno::EAGAIN | Errno::EACCES) => Err(fs::TryLockError::WouldBlock),
            Err(error) => Err(fs::TryLockError::Error(error.into())),
        }
    }
}

/// Sets or releases the lock that etcd uses, on the whole file.
fn set_ofd_lock(file: &File, kind: libc::c_int) -> Result<(), Errno> {
    let whole_file = libc::flock {
        l_type: kind as libc::c_short,
        l_whence: libc::SEEK_SET as libc::c_short,
        l_start: 0,
        l_len: 0,
        l_pid: 0,
    };
    fcntl(file, FcntlArg::F_OFD_SETLK(&whole_file)).map(drop)
}

impl Vfs for OsVfs {
    type File = OsFile;

    fn create(&self, path: &Path) -> io::Result<OsFile> {
        let file = OpenOptions::new()
            .read(true)
            .write(true)
            .create(true)
            .truncate(true)
            .mode(FILE_MODE)
            .open(path)?;
        self.lock(file, Lock::Exclusive)
    }

    fn open(&self, path: &Path) -> io::Result<OsFile> {
        let file = OpenOptions::new().read(true).write(true).open(path)?;
        self.lock(file, Lock::Exclusive)
    }

    fn open_to_read(&self, path: &Path) -> io::Result<OsFile> {
        self.lock(File::open(path)?, Lock::Shared)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        fs::rename(from, to)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        fs::remove_file(path)
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        let mut names = Vec::new();
        for entry in fs::read_dir(dir)? {
            // The log creates only UTF-8 names, so others are skipped.
            if let Ok(name) = entry?.file_name().into_string() {
                names.push(name);
            }
        }
        names.sort();
        Ok(names)
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        if self.no_sync {
            return Ok(());
        }
        File::open(or_current(dir))?.sync_all()
    }

    fn create_dir(&self, dir: &Path) -> io::Result<()> {
        // The root directory always exists.
        let Some(parent) = dir.parent().map(or_current) else {
            return Ok(());
        };
        let exists = dir.is_dir();
        if !exists {
            self.create_dir(parent)?;
            let created = fs::DirBuilder::new().mode(DIR_MODE).create(dir);
            // Another process may have created it first.
            created.or_else(|error| if dir.is_dir() { Ok(()) } else { Err(error) })?;
        }
        if self.no_sync || (exists && is_mount(dir, parent)?) {
            return Ok(());
        }
        // Sync the parent even if the directory existed: its creator may have crashed before this step.
        match File::open(parent) {
            Ok(parent) => parent.sync_all(),
            // The parent is not readable, so sync the directory itself. On most file systems that also makes its entry
            // in the parent durable.
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
                File::open(dir)?.sync_all()
            }
            Err(error) => Err(error),
        }
    }

    fn remove_dir(&self, dir: &Path) -> io::Result<()> {
        fs::remove_dir(dir)
    }

    fn free_bytes(&self, dir: &Path) -> io::Result<u64> {
        let disk = statvfs(or_current(dir))?;
        // `f_bavail` excludes the blocks that some file systems reserve for root.
        Ok(disk.f_bavail.saturating_mul(disk.f_frsize))
    }
}

/// The parent of a relative path with one component is empty, which the system does not accept.
fn or_current(dir: &Path) -> &Path {
    if dir.as_os_str().is_empty() {
        Path::new(".")
    } else {
        dir
    }
}

/// Whether `dir` is a mount point. Cairn did not create such a directory, so its parent needs no sync.
fn is_mount(dir: &Path, parent: &Path) -> io::Result<bool> {
    Ok(fs::metadata(dir)?.dev() != fs::metadata(parent)?.dev())
}

/// A file of [`OsVfs`], locked as long as it is open.
#[derive(Debug)]
pub struct OsFile {
    file: File,
    no_sync: bool,
}

impl Drop for OsFile {
    /// Releases the lock at once, so that the log can be reopened. Closing the file can release it late: FUSE does it
    /// in the background, and a child process holds a copy of the descriptor until its exec.
    fn drop(&mut self) {
        if set_ofd_lock(&self.file, libc::F_UNLCK) == Err(Errno::EINVAL) {
            let _ = self.file.unlock();
        }
    }
}

impl VfsFile for OsFile {
    fn read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<usize> {
        let mut filled = 0;
        while filled < buf.len() {
            match self
                .file
                .read_at(&mut buf[filled..], offset + filled as u64)
            {
                Ok(0) => break,
                Ok(n) => filled += n,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        Ok(filled)
    }

    fn write_at(&self, data: &[u8], offset: u64) -> io::Result<()> {
        self.file.write_all_at(data, offset)
    }

    fn sync_data(&self) -> io::Result<()> {
        if self.no_sync {
            return Ok(());
        }
        self.file.sync_data()
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.file.set_len(len)
    }

    fn allocate(&self, len: u64) -> io::Result<()> {
        match fallocate(&self.file, FallocateFlags::empty(), 0, len) {
            // Falls back as etcd does, if the file system lacks `fallocate` or a signal interrupts it. A later write
            // may then find the disk full. That ends the process, and no acknowledged write is lost.
            Err(rustix::io::Errno::OPNOTSUPP | rustix::io::Errno::INTR) => self.file.set_len(len),
            reserved => Ok(reserved?),
        }
    }

    fn len(&self) -> io::Result<u64> {
        Ok(self.file.metadata()?.len())
    }

    fn is_deleted(&self) -> bool {
        self.file.metadata().is_ok_and(|file| file.nlink() == 0)
    }
}
