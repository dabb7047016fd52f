//! Serves the kernel's FUSE requests from the simulated disk.

use std::{
    collections::{BTreeMap, HashMap},
    ffi::{OsStr, OsString},
    io,
    sync::{
        Arc, Mutex, MutexGuard,
        atomic::{AtomicU64, Ordering},
    },
    thread,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use fuser::{
    BsdFileFlags, Errno, FileAttr, FileHandle, FileType, Filesystem, FopenFlags, Generation,
    INodeNo, InitFlags, KernelConfig, LockOwner, OpenAccMode, OpenFlags, RenameFlags, ReplyAttr,
    ReplyCreate, ReplyData, ReplyDirectory, ReplyEmpty, ReplyEntry, ReplyOpen, ReplyStatfs,
    ReplyWrite, Request, TimeOrNow, WriteFlags,
};
use nix::libc;

use super::{
    DiskState,
    disk::{CAPACITY_PAGES, Content, DirEntry, Disk},
    file::PAGE_BYTES,
};

/// How long the kernel may cache entries and attributes. All changes go through the kernel, so its cache stays valid.
const CACHE_TTL: Duration = Duration::from_secs(3600);
/// While a test makes the disk hang, a blocked sync checks at this interval whether to continue.
const HANG_POLL_INTERVAL: Duration = Duration::from_millis(5);
/// Inode numbers are never reused, so all have the same generation.
const INODE_GENERATION: Generation = Generation(0);
/// A file handle carries only the access mode that the file was opened with, which `flock` needs.
const READ_ONLY_HANDLE: FileHandle = FileHandle(1);
const WRITE_ONLY_HANDLE: FileHandle = FileHandle(2);
const READ_WRITE_HANDLE: FileHandle = FileHandle(3);
const MAX_NAME_LENGTH: u32 = 255;
/// The bits of a file mode without the file's type.
const PERMISSION_BITS: u16 = 0o7777;
/// The unit of `st_blocks`, in bytes.
const STAT_BLOCK_BYTES: u64 = 512;

/// Modes of `fallocate`.
const KEEP_SIZE: i32 = 1;
const PUNCH_HOLE: i32 = 2;
const ZERO_RANGE: i32 = 16;

/// Implements FUSE's `Filesystem` on the simulated disk.
pub(super) struct Adapter {
    state: Arc<Mutex<DiskState>>,
    /// The entries of each open folder when it was opened, by handle. The kernel reads a listing in pieces, and later
    /// changes must not disturb it.
    listings: Mutex<HashMap<u64, Vec<(OsString, u64)>>>,
    next_listing_handle: AtomicU64,
    /// The `flock` locks: maps a file's inode number to the owners of its locks, and each to whether it is exclusive.
    locks: Mutex<HashMap<u64, BTreeMap<u64, bool>>>,
}

impl Adapter {
    pub(super) fn new(state: Arc<Mutex<DiskState>>) -> Self {
        Self {
            state,
            listings: Mutex::default(),
            next_listing_handle: AtomicU64::new(1),
            locks: Mutex::default(),
        }
    }

    /// Serves `flock` with the strict rules of NFS, where servers must work too: an exclusive lock needs a file that is
    /// open for writing, and a shared lock one that is open for reading. The handle encodes how the file was opened.
    fn set_flock(
        &self,
        inode: u64,
        handle: FileHandle,
        owner: LockOwner,
        lock_type: i32,
    ) -> Result<(), Errno> {
        let mut locks = self.locks.lock().unwrap();
        let owners = locks.entry(inode).or_default();
        if lock_type == libc::F_UNLCK {
            owners.remove(&owner.0);
            return Ok(());
        }

        let is_exclusive = lock_type == libc::F_WRLCK;
        let forbidden_handle = if is_exclusive {
            READ_ONLY_HANDLE
        } else {
            WRITE_ONLY_HANDLE
        };
        if handle == forbidden_handle {
            return Err(Errno::EBADF);
        }

        // Two locks of different owners conflict unless both are shared.
        let mut other_locks = owners
            .iter()
            .filter(|(other_owner, _)| **other_owner != owner.0);
        if other_locks.any(|(_, is_other_exclusive)| is_exclusive || *is_other_exclusive) {
            return Err(Errno::EAGAIN);
        }
        owners.insert(owner.0, is_exclusive);
        Ok(())
    }

    fn lock_state(&self) -> MutexGuard<'_, DiskState> {
        self.state.lock().unwrap()
    }

    /// Waits while the disk hangs. Requests are served sequentially, so later ones wait too.
    fn wait_while_hung(&self) {
        while self.lock_state().is_hung {
            thread::sleep(HANG_POLL_INTERVAL);
        }
    }

    /// Creates a file or folder and returns its attributes.
    fn create_node(
        &self,
        parent: INodeNo,
        name: &OsStr,
        mode: u32,
        is_folder: bool,
    ) -> Result<FileAttr, Errno> {
        let dir_entry = DirEntry::new(parent.0, name);
        self.lock_state().change(Some(name), |disk| {
            let inode = disk.create(dir_entry, mode as u16 & PERMISSION_BITS, is_folder)?;
            attributes(disk, inode)
        })
    }

    fn remove(&self, parent: INodeNo, name: &OsStr, is_folder: bool) -> Result<(), Errno> {
        let dir_entry = DirEntry::new(parent.0, name);
        let mut state = self.lock_state();
        state.change(Some(name), |disk| disk.remove(dir_entry, is_folder))
    }

    /// Saves the current entries of a folder for `readdir`, and returns the handle of that listing.
    fn open_listing(&self, inode: u64) -> Result<u64, Errno> {
        let state = self.lock_state();
        let folder = state.powered_disk()?.folder(inode)?;
        let mut entries = vec![(".".into(), inode), ("..".into(), folder.parent_inode)];
        entries.extend(
            folder
                .visible_entries
                .iter()
                .map(|(name, inode)| (name.clone(), *inode)),
        );
        let handle = self.next_listing_handle.fetch_add(1, Ordering::Relaxed);
        self.listings.lock().unwrap().insert(handle, entries);
        Ok(handle)
    }
}

/// The attributes of the node with this inode number, as `stat` reports them.
fn attributes(disk: &Disk, inode: u64) -> Result<FileAttr, Errno> {
    let node = disk.node(inode)?;
    let (kind, size, blocks, nlink) = match &node.content {
        Content::File(file) => {
            let blocks = file.page_count() * (PAGE_BYTES as u64 / STAT_BLOCK_BYTES);
            (FileType::RegularFile, file.len(), blocks, 1)
        }
        // An empty size, and two links: the folder's name and its ".".
        Content::Folder(_) => (FileType::Directory, 0, 0, 2),
    };

    Ok(FileAttr {
        ino: INodeNo(inode),
        size,
        blocks,
        // No test needs timestamps.
        atime: UNIX_EPOCH,
        mtime: UNIX_EPOCH,
        ctime: UNIX_EPOCH,
        crtime: UNIX_EPOCH,
        kind,
        perm: node.mode,
        nlink,
        uid: 0,
        gid: 0,
        rdev: 0,
        blksize: PAGE_BYTES as u32,
        flags: 0,
    })
}

/// The file handle that encodes the access mode of these `open` flags.
fn handle_for_access_mode(flags: i32) -> FileHandle {
    match OpenFlags(flags).acc_mode() {
        OpenAccMode::O_RDONLY => READ_ONLY_HANDLE,
        OpenAccMode::O_WRONLY => WRITE_ONLY_HANDLE,
        OpenAccMode::O_RDWR => READ_WRITE_HANDLE,
    }
}

fn reply_empty(result: Result<(), Errno>, reply: ReplyEmpty) {
    match result {
        Ok(()) => reply.ok(),
        Err(error) => reply.error(error),
    }
}

fn reply_entry(result: Result<FileAttr, Errno>, reply: ReplyEntry) {
    match result {
        Ok(attributes) => reply.entry(&CACHE_TTL, &attributes, INODE_GENERATION),
        Err(error) => reply.error(error),
    }
}

fn reply_attr(result: Result<FileAttr, Errno>, reply: ReplyAttr) {
    match result {
        Ok(attributes) => reply.attr(&CACHE_TTL, &attributes),
        Err(error) => reply.error(error),
    }
}

// `fcntl` locks, seeks and copies within the file system are not implemented, so the kernel handles them itself.
impl Filesystem for Adapter {
    fn init(&mut self, _: &Request, config: &mut KernelConfig) -> io::Result<()> {
        // Handle `flock` here instead of in the kernel, so that it can check the file's access mode as NFS does.
        let requested = config.add_capabilities(InitFlags::FUSE_FLOCK_LOCKS);
        requested.map_err(|_| io::Error::other("the kernel keeps the locks to itself"))
    }

    fn setlk(
        &self,
        _: &Request,
        ino: INodeNo,
        fh: FileHandle,
        lock_owner: LockOwner,
        _start: u64,
        _end: u64,
        typ: i32,
        _pid: u32,
        sleep: bool,
        reply: ReplyEmpty,
    ) {
        // Refuse to wait for a lock (`sleep`). Requests are served one at a time, so the unlock could never arrive.
        let locked = if sleep && typ != libc::F_UNLCK {
            Err(Errno::EOPNOTSUPP)
        } else {
            self.set_flock(ino.0, fh, lock_owner, typ)
        };
        reply_empty(locked, reply);
    }

    fn release(
        &self,
        _: &Request,
        ino: INodeNo,
        fh: FileHandle,
        _: OpenFlags,
        lock_owner: Option<LockOwner>,
        _flush: bool,
        reply: ReplyEmpty,
    ) {
        // Closing a file releases its lock. The kernel passes an owner only if the file was locked.
        let unlocked = lock_owner.map_or(Ok(()), |owner| {
            self.set_flock(ino.0, fh, owner, libc::F_UNLCK)
        });
        reply_empty(unlocked, reply);
    }

    fn lookup(&self, _: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEntry) {
        let state = self.lock_state();
        let dir_entry = DirEntry::new(parent.0, name);
        let found = state
            .powered_disk()
            .and_then(|disk| attributes(disk, disk.find(&dir_entry)?));
        reply_entry(found, reply);
    }

    fn getattr(&self, _: &Request, ino: INodeNo, _: Option<FileHandle>, reply: ReplyAttr) {
        let state = self.lock_state();
        reply_attr(
            state
                .powered_disk()
                .and_then(|disk| attributes(disk, ino.0)),
            reply,
        );
    }

    fn setattr(
        &self,
        _: &Request,
        ino: INodeNo,
        mode: Option<u32>,
        _uid: Option<u32>,
        _gid: Option<u32>,
        size: Option<u64>,
        _atime: Option<TimeOrNow>,
        _mtime: Option<TimeOrNow>,
        _ctime: Option<SystemTime>,
        _fh: Option<FileHandle>,
        _crtime: Option<SystemTime>,
        _chgtime: Option<SystemTime>,
        _bkuptime: Option<SystemTime>,
        _flags: Option<BsdFileFlags>,
        reply: ReplyAttr,
    ) {
        // Only the mode and the size can change. Owners and timestamps are ignored.
        let new_attributes = self.lock_state().change(None, |disk| {
            if let Some(mode) = mode {
                disk.set_mode(ino.0, mode as u16 & PERMISSION_BITS)?;
            }
            if let Some(size) = size {
                disk.edit(ino.0, size, |file| file.set_len(size))?;
            }
            attributes(disk, ino.0)
        });
        reply_attr(new_attributes, reply);
    }

    fn mkdir(
        &self,
        _: &Request,
        parent: INodeNo,
        name: &OsStr,
        mode: u32,
        umask: u32,
        reply: ReplyEntry,
    ) {
        let is_folder = true;
        reply_entry(
            self.create_node(parent, name, mode & !umask, is_folder),
            reply,
        );
    }

    fn create(
        &self,
        _: &Request,
        parent: INodeNo,
        name: &OsStr,
        mode: u32,
        umask: u32,
        flags: i32,
        reply: ReplyCreate,
    ) {
        let is_folder = false;
        match self.create_node(parent, name, mode & !umask, is_folder) {
            Ok(attributes) => reply.created(
                &CACHE_TTL,
                &attributes,
                INODE_GENERATION,
                handle_for_access_mode(flags),
                FopenFlags::FOPEN_KEEP_CACHE,
            ),
            Err(error) => reply.error(error),
        }
    }

    fn unlink(&self, _: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        let is_folder = false;
        reply_empty(self.remove(parent, name, is_folder), reply);
    }

    fn rmdir(&self, _: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        let is_folder = true;
        reply_empty(self.remove(parent, name, is_folder), reply);
    }

    fn rename(
        &self,
        _: &Request,
        parent: INodeNo,
        name: &OsStr,
        newparent: INodeNo,
        newname: &OsStr,
        flags: RenameFlags,
        reply: ReplyEmpty,
    ) {
        let replace = !flags.contains(RenameFlags::RENAME_NOREPLACE);
        let unsupported_flags = flags - RenameFlags::RENAME_NOREPLACE;
        if !unsupported_flags.is_empty() {
            return reply.error(Errno::EINVAL);
        }
        let from = DirEntry::new(parent.0, name);
        let to = DirEntry::new(newparent.0, newname);
        let mut state = self.lock_state();
        let renamed = state.change(Some(newname), |disk| disk.rename(from, to, replace));
        drop(state);
        reply_empty(renamed, reply);
    }

    fn link(
        &self,
        _: &Request,
        ino: INodeNo,
        newparent: INodeNo,
        newname: &OsStr,
        reply: ReplyEntry,
    ) {
        let to = DirEntry::new(newparent.0, newname);
        let linked = self.lock_state().change(Some(newname), |disk| {
            disk.link(ino.0, to)?;
            attributes(disk, ino.0)
        });
        reply_entry(linked, reply);
    }

    fn open(&self, _: &Request, _: INodeNo, flags: OpenFlags, reply: ReplyOpen) {
        reply.opened(
            handle_for_access_mode(flags.0),
            FopenFlags::FOPEN_KEEP_CACHE,
        );
    }

    fn read(
        &self,
        _: &Request,
        ino: INodeNo,
        _: FileHandle,
        offset: u64,
        size: u32,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyData,
    ) {
        let state = self.lock_state();
        let file = state.powered_disk().and_then(|disk| disk.file(ino.0));
        match file.map(|file| file.read(offset, size as usize)) {
            Ok(data) => reply.data(&data),
            Err(error) => reply.error(error),
        }
    }

    fn write(
        &self,
        _: &Request,
        ino: INodeNo,
        _: FileHandle,
        offset: u64,
        data: &[u8],
        _: WriteFlags,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyWrite,
    ) {
        let end_offset = offset.saturating_add(data.len() as u64);
        let mut state = self.lock_state();
        let written = state.change(None, |disk| {
            disk.edit(ino.0, end_offset, |file| file.write(offset, data))
        });
        drop(state);
        match written {
            Ok(()) => reply.written(data.len() as u32),
            Err(error) => reply.error(error),
        }
    }

    fn flush(&self, _: &Request, _: INodeNo, _: FileHandle, _: LockOwner, reply: ReplyEmpty) {
        // The kernel sends `flush` when a file is closed. Closing a file does not make it durable.
        reply.ok();
    }

    fn fsync(&self, _: &Request, ino: INodeNo, _: FileHandle, _: bool, reply: ReplyEmpty) {
        self.wait_while_hung();
        let synced = self.lock_state().sync(|disk| disk.sync_file(ino.0));
        reply_empty(synced, reply);
    }

    fn fsyncdir(&self, _: &Request, ino: INodeNo, _: FileHandle, _: bool, reply: ReplyEmpty) {
        self.wait_while_hung();
        let synced = self.lock_state().sync(|disk| disk.sync_folder(ino.0));
        reply_empty(synced, reply);
    }

    fn opendir(&self, _: &Request, ino: INodeNo, _: OpenFlags, reply: ReplyOpen) {
        match self.open_listing(ino.0) {
            Ok(handle) => reply.opened(FileHandle(handle), FopenFlags::empty()),
            Err(error) => reply.error(error),
        }
    }

    fn readdir(
        &self,
        _: &Request,
        _: INodeNo,
        fh: FileHandle,
        offset: u64,
        mut reply: ReplyDirectory,
    ) {
        let state = self.lock_state();
        let disk = match state.powered_disk() {
            Ok(disk) => disk,
            Err(error) => return reply.error(error),
        };

        let listings = self.listings.lock().unwrap();
        let entries = listings.get(&fh.0).into_iter().flatten();
        // Each entry carries the offset from which the kernel continues the listing after it.
        for ((name, inode), next_offset) in entries.zip(1..).skip(offset as usize) {
            let kind = match disk.folder(*inode) {
                Ok(_) => FileType::Directory,
                // The inode exists, so the error means that it is not a folder.
                Err(_) => FileType::RegularFile,
            };
            let is_reply_full = reply.add(INodeNo(*inode), next_offset, kind, name);
            if is_reply_full {
                break;
            }
        }
        reply.ok();
    }

    fn releasedir(&self, _: &Request, _: INodeNo, fh: FileHandle, _: OpenFlags, reply: ReplyEmpty) {
        self.listings.lock().unwrap().remove(&fh.0);
        reply.ok();
    }

    fn statfs(&self, _: &Request, _: INodeNo, reply: ReplyStatfs) {
        let state = self.lock_state();
        match state.powered_disk().map(Disk::free_pages) {
            Ok(free) => reply.statfs(
                CAPACITY_PAGES,    // total blocks
                free,              // free blocks
                free,              // blocks available to unprivileged users
                CAPACITY_PAGES,    // total inodes
                free,              // free inodes
                PAGE_BYTES as u32, // block size
                MAX_NAME_LENGTH,
                PAGE_BYTES as u32, // fragment size
            ),
            Err(error) => reply.error(error),
        }
    }

    fn fallocate(
        &self,
        _: &Request,
        ino: INodeNo,
        _: FileHandle,
        offset: u64,
        length: u64,
        mode: i32,
        reply: ReplyEmpty,
    ) {
        if mode & !(KEEP_SIZE | PUNCH_HOLE | ZERO_RANGE) != 0 {
            return reply.error(Errno::EOPNOTSUPP);
        }

        let end_offset = offset.saturating_add(length);
        let mut state = self.lock_state();
        let result = state.change(None, |disk| {
            disk.edit(ino.0, end_offset, |file| {
                if mode & (PUNCH_HOLE | ZERO_RANGE) != 0 {
                    // Only the part of the range that lies within the file needs zeros.
                    let zeros_end = end_offset.min(file.len()).max(offset);
                    file.zero(offset..zeros_end);
                }
                if mode & KEEP_SIZE == 0 {
                    file.set_len(end_offset.max(file.len()));
                }
            })
        });
        drop(state);
        reply_empty(result, reply);
    }
}
