//! Serves the kernel's FUSE requests from the disk.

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
    Power,
    disk::{CAPACITY, Content, DirEntry, Disk},
    file::PAGE,
};

/// All changes go through the kernel, so it may cache entries and attributes.
const TTL: Duration = Duration::from_secs(3600);
/// The interval at which a hung call checks whether to continue.
const HANG_POLL_INTERVAL: Duration = Duration::from_millis(5);
const GENERATION: Generation = Generation(0);
/// File handles: the access mode that a file was opened with.
const READ_ONLY: FileHandle = FileHandle(1);
const WRITE_ONLY: FileHandle = FileHandle(2);
const READ_WRITE: FileHandle = FileHandle(3);
const NAME_LENGTH: u32 = 255;

/// Modes of `fallocate`.
const KEEP_SIZE: i32 = 1;
const PUNCH_HOLE: i32 = 2;
const ZERO_RANGE: i32 = 16;

pub(super) struct Adapter {
    power: Arc<Mutex<Power>>,
    /// The entries of each open folder when it was opened, so that later changes do not disturb a listing that is read
    /// in pieces.
    listings: Mutex<HashMap<u64, Vec<(OsString, u64)>>>,
    next_listing: AtomicU64,
    /// The owners of `flock` locks by file, and whether each lock is exclusive.
    locks: Mutex<HashMap<u64, BTreeMap<u64, bool>>>,
}

impl Adapter {
    pub(super) fn new(power: Arc<Mutex<Power>>) -> Self {
        Self {
            power,
            listings: Mutex::default(),
            next_listing: AtomicU64::new(1),
            locks: Mutex::default(),
        }
    }

    /// Locks or unlocks a file as an NFS client does: an exclusive lock needs a file that is open for writing, a shared
    /// one a file that is open for reading.
    fn lock(
        &self,
        file: u64,
        opened: FileHandle,
        owner: LockOwner,
        kind: i32,
    ) -> Result<(), Errno> {
        let mut locks = self.locks.lock().unwrap();
        let owners = locks.entry(file).or_default();
        if kind == libc::F_UNLCK {
            owners.remove(&owner.0);
            return Ok(());
        }

        let is_exclusive = kind == libc::F_WRLCK;
        let wrong_mode = if is_exclusive { READ_ONLY } else { WRITE_ONLY };
        if opened == wrong_mode {
            return Err(Errno::EBADF);
        }

        let mut others = owners.iter().filter(|(other, _)| **other != owner.0);
        if others.any(|(_, other)| is_exclusive || *other) {
            return Err(Errno::EAGAIN);
        }
        owners.insert(owner.0, is_exclusive);
        Ok(())
    }

    fn power(&self) -> MutexGuard<'_, Power> {
        self.power.lock().unwrap()
    }

    /// Waits while the disk hangs. Requests are served sequentially, so later ones wait too.
    fn wait_while_hung(&self) {
        while self.power().is_hung {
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
        self.power().change(Some(name), |disk| {
            let node = disk.create(dir_entry, mode as u16 & 0o7777, is_folder)?;
            attributes(disk, node)
        })
    }

    fn remove(&self, parent: INodeNo, name: &OsStr, is_folder: bool) -> Result<(), Errno> {
        let dir_entry = DirEntry::new(parent.0, name);
        let mut power = self.power();
        power.change(Some(name), |disk| disk.remove(dir_entry, is_folder))
    }

    fn list(&self, node: u64) -> Result<u64, Errno> {
        let power = self.power();
        let folder = power.disk()?.folder(node)?;
        let mut names = vec![(".".into(), node), ("..".into(), folder.parent)];
        names.extend(
            folder
                .names
                .iter()
                .map(|(name, node)| (name.clone(), *node)),
        );
        let handle = self.next_listing.fetch_add(1, Ordering::Relaxed);
        self.listings.lock().unwrap().insert(handle, names);
        Ok(handle)
    }
}

fn attributes(disk: &Disk, number: u64) -> Result<FileAttr, Errno> {
    let node = disk.node(number)?;
    let (kind, size, blocks, nlink) = match &node.content {
        Content::File(file) => {
            let blocks = file.pages() * (PAGE as u64 / 512);
            (FileType::RegularFile, file.len(), blocks, 1)
        }
        Content::Folder(_) => (FileType::Directory, 0, 0, 2),
    };

    Ok(FileAttr {
        ino: INodeNo(number),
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
        blksize: PAGE as u32,
        flags: 0,
    })
}

fn access_handle(flags: i32) -> FileHandle {
    match OpenFlags(flags).acc_mode() {
        OpenAccMode::O_RDONLY => READ_ONLY,
        OpenAccMode::O_WRONLY => WRITE_ONLY,
        OpenAccMode::O_RDWR => READ_WRITE,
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
        Ok(attributes) => reply.entry(&TTL, &attributes, GENERATION),
        Err(error) => reply.error(error),
    }
}

fn reply_attr(found: Result<FileAttr, Errno>, reply: ReplyAttr) {
    match found {
        Ok(attributes) => reply.attr(&TTL, &attributes),
        Err(error) => reply.error(error),
    }
}

// `fcntl` locks, seeks and copies within the file system are not implemented, so the kernel handles them itself.
impl Filesystem for Adapter {
    fn init(&mut self, _: &Request, config: &mut KernelConfig) -> io::Result<()> {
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
        // Blocking locks are not supported: the kernel's calls are answered one by one.
        let locked = if sleep && typ != libc::F_UNLCK {
            Err(Errno::EOPNOTSUPP)
        } else {
            self.lock(ino.0, fh, lock_owner, typ)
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
        // The kernel names an owner if the file was locked.
        let unlocked =
            lock_owner.map_or(Ok(()), |owner| self.lock(ino.0, fh, owner, libc::F_UNLCK));
        reply_empty(unlocked, reply);
    }

    fn lookup(&self, _: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEntry) {
        let power = self.power();
        let dir_entry = DirEntry::new(parent.0, name);
        let found = power
            .disk()
            .and_then(|disk| attributes(disk, disk.find(&dir_entry)?));
        reply_entry(found, reply);
    }

    fn getattr(&self, _: &Request, ino: INodeNo, _: Option<FileHandle>, reply: ReplyAttr) {
        let power = self.power();
        reply_attr(power.disk().and_then(|disk| attributes(disk, ino.0)), reply);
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
        let changed = self.power().change(None, |disk| {
            if let Some(mode) = mode {
                disk.set_mode(ino.0, mode as u16 & 0o7777)?;
            }
            if let Some(size) = size {
                disk.edit(ino.0, size, |file| file.set_len(size))?;
            }
            attributes(disk, ino.0)
        });
        reply_attr(changed, reply);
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
        reply_entry(self.create_node(parent, name, mode & !umask, true), reply);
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
        match self.create_node(parent, name, mode & !umask, false) {
            Ok(attributes) => reply.created(
                &TTL,
                &attributes,
                GENERATION,
                access_handle(flags),
                FopenFlags::FOPEN_KEEP_CACHE,
            ),
            Err(error) => reply.error(error),
        }
    }

    fn unlink(&self, _: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        reply_empty(self.remove(parent, name, false), reply);
    }

    fn rmdir(&self, _: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        reply_empty(self.remove(parent, name, true), reply);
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
        if !(flags - RenameFlags::RENAME_NOREPLACE).is_empty() {
            return reply.error(Errno::EINVAL);
        }
        let from = DirEntry::new(parent.0, name);
        let to = DirEntry::new(newparent.0, newname);
        let mut power = self.power();
        let renamed = power.change(Some(newname), |disk| disk.rename(from, to, replace));
        drop(power);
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
        let linked = self.power().change(Some(newname), |disk| {
            disk.link(ino.0, to)?;
            attributes(disk, ino.0)
        });
        reply_entry(linked, reply);
    }

    fn open(&self, _: &Request, _: INodeNo, flags: OpenFlags, reply: ReplyOpen) {
        reply.opened(access_handle(flags.0), FopenFlags::FOPEN_KEEP_CACHE);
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
        let power = self.power();
        let file = power.disk().and_then(|disk| disk.file(ino.0));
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
        let end = offset.saturating_add(data.len() as u64);
        let mut power = self.power();
        let written = power.change(None, |disk| {
            disk.edit(ino.0, end, |file| file.write(offset, data))
        });
        drop(power);
        match written {
            Ok(()) => reply.written(data.len() as u32),
            Err(error) => reply.error(error),
        }
    }

    fn flush(&self, _: &Request, _: INodeNo, _: FileHandle, _: LockOwner, reply: ReplyEmpty) {
        reply.ok();
    }

    fn fsync(&self, _: &Request, ino: INodeNo, _: FileHandle, _: bool, reply: ReplyEmpty) {
        self.wait_while_hung();
        let synced = self.power().sync(|disk| disk.sync_file(ino.0));
        reply_empty(synced, reply);
    }

    fn fsyncdir(&self, _: &Request, ino: INodeNo, _: FileHandle, _: bool, reply: ReplyEmpty) {
        self.wait_while_hung();
        let synced = self.power().sync(|disk| disk.sync_folder(ino.0));
        reply_empty(synced, reply);
    }

    fn opendir(&self, _: &Request, ino: INodeNo, _: OpenFlags, reply: ReplyOpen) {
        match self.list(ino.0) {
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
        let power = self.power();
        let disk = match power.disk() {
            Ok(disk) => disk,
            Err(error) => return reply.error(error),
        };

        let listings = self.listings.lock().unwrap();
        let names = listings.get(&fh.0).into_iter().flatten();
        for ((name, node), next) in names.zip(1..).skip(offset as usize) {
            let kind = match disk.folder(*node) {
                Ok(_) => FileType::Directory,
                Err(_) => FileType::RegularFile,
            };
            if reply.add(INodeNo(*node), next, kind, name) {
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
        let power = self.power();
        match power.disk().map(Disk::free_pages) {
            Ok(free) => reply.statfs(
                CAPACITY,
                free,
                free,
                CAPACITY,
                free,
                PAGE as u32,
                NAME_LENGTH,
                PAGE as u32,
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

        let end = offset.saturating_add(length);
        let mut power = self.power();
        let result = power.change(None, |disk| {
            disk.edit(ino.0, end, |file| {
                if mode & (PUNCH_HOLE | ZERO_RANGE) != 0 {
                    file.zero(offset..end.min(file.len()).max(offset));
                }
                if mode & KEEP_SIZE == 0 {
                    file.set_len(end.max(file.len()));
                }
            })
        });
        drop(power);
        reply_empty(result, reply);
    }
}
