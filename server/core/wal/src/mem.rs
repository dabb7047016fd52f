//! An in-memory file system with power cuts, for tests and the simulator.
//!
//! A seed decides which unsynced changes survive a cut. Data survives by sectors of 512 bytes. A file ends up with one
//! of the lengths that it had since its last sync. Directory changes survive in the order in which they were made.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    path::{Path, PathBuf},
    sync::Arc,
    sync::atomic::{AtomicU64, Ordering},
};

use parking_lot::Mutex;

use crate::{Vfs, VfsFile, frame::SECTOR_BYTES};

type FilesByPath = BTreeMap<PathBuf, Arc<Inode>>;

/// The content of a file.
#[derive(Default)]
struct Content {
    /// What reads return.
    data: Vec<u8>,
    /// The content at the last sync.
    durable: Vec<u8>,
    /// The numbers of the sectors that changed since the last sync.
    dirty_sectors: BTreeSet<u64>,
    /// The lengths that the file had since the last sync, except for the current one.
    unsynced_lengths: Vec<usize>,
}

impl Content {
    /// Picks a length that the file had since its last sync. If the file grew from there, part of that growth may
    /// survive.
    fn length_after_power_cut(&self, rng: &mut Rng) -> usize {
        let newest = self.data.len();
        let index = rng.below(self.unsynced_lengths.len() as u64 + 1) as usize;
        let length = self.unsynced_lengths.get(index).copied().unwrap_or(newest);
        let next = self
            .unsynced_lengths
            .get(index + 1)
            .copied()
            .unwrap_or(newest);
        let sectors = next.saturating_sub(length) as u64 / SECTOR_BYTES;
        length + (rng.below(sectors + 1) * SECTOR_BYTES) as usize
    }

    fn resize(&mut self, len: usize) {
        if self.data.len() != len {
            self.unsynced_lengths.push(self.data.len());
            self.data.resize(len, 0);
        }
    }
}

/// A file, independent of its names, like an inode.
#[derive(Default)]
struct Inode(Mutex<Content>);

enum DirChange {
    Create(PathBuf, Arc<Inode>),
    Rename(PathBuf, PathBuf),
    Remove(PathBuf),
}

#[derive(Default)]
struct Tree {
    names: FilesByPath,
    /// The names that every power cut keeps.
    durable: FilesByPath,
    /// Changes of names that no directory sync has covered yet, in order.
    pending: Vec<DirChange>,
    dirs: BTreeSet<PathBuf>,
}

/// How many more mutating calls succeed, and by how many bytes files may still grow. `u64::MAX` means no limit.
struct FaultBudget {
    remaining_calls: AtomicU64,
    free_bytes: AtomicU64,
}

impl FaultBudget {
    fn count_call_or_fail(&self) -> io::Result<()> {
        Self::take(&self.remaining_calls, 1).map_err(|()| io::Error::other("the disk is gone"))
    }

    fn spend_bytes(&self, bytes: u64) -> io::Result<()> {
        Self::take(&self.free_bytes, bytes).map_err(|()| io::ErrorKind::StorageFull.into())
    }

    /// Subtracts `amount` from `budget`, or fails if too little is left. An unlimited budget stays unlimited.
    fn take(budget: &AtomicU64, amount: u64) -> Result<(), ()> {
        let taken =
            budget.fetch_update(
                Ordering::SeqCst,
                Ordering::SeqCst,
                |remaining| match remaining {
                    u64::MAX => Some(u64::MAX),
                    remaining => remaining.checked_sub(amount),
                },
            );
        taken.map(drop).map_err(drop)
    }
}

/// A file system in memory. Clones share it.
#[derive(Clone)]
pub struct MemVfs {
    tree: Arc<Mutex<Tree>>,
    budget: Arc<FaultBudget>,
}

impl Default for MemVfs {
    fn default() -> Self {
        Self {
            tree: Arc::default(),
            budget: Arc::new(FaultBudget {
                remaining_calls: AtomicU64::new(u64::MAX),
                free_bytes: AtomicU64::new(u64::MAX),
            }),
        }
    }
}

/// A splitmix64 generator. It decides what a power cut loses, and drives the random tests.
pub(crate) struct Rng(pub u64);

impl Rng {
    pub(crate) fn next_u64(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }

    /// A number from 0 to `limit` - 1.
    pub(crate) fn below(&mut self, limit: u64) -> u64 {
        self.next_u64() % limit
    }
}

fn apply_dir_change(names: &mut FilesByPath, op: &DirChange) {
    match op {
        DirChange::Create(path, inode) => {
            names.insert(path.clone(), Arc::clone(inode));
        }
        DirChange::Remove(path) => {
            names.remove(path);
        }
        DirChange::Rename(from, to) => {
            if let Some(inode) = names.remove(from) {
                names.insert(to.clone(), inode);
            }
            // If `from` is a directory, the files in it move too.
            let inside: Vec<PathBuf> = names
                .keys()
                .filter(|p| p.starts_with(from))
                .cloned()
                .collect();
            for path in inside {
                if let (Some(inode), Ok(rest)) = (names.remove(&path), path.strip_prefix(from)) {
                    names.insert(to.join(rest), inode);
                }
            }
        }
    }
}

impl DirChange {
    fn affects_dir(&self, dir: &Path) -> bool {
        let is_in_dir = |path: &Path| path.parent() == Some(dir);
        match self {
            DirChange::Create(path, _) | DirChange::Remove(path) => is_in_dir(path),
            DirChange::Rename(from, to) => is_in_dir(from) || is_in_dir(to),
        }
    }
}

impl MemVfs {
    /// An empty file system.
    pub fn new() -> Self {
        Self::default()
    }

    /// Lets `calls` more mutating calls (create, write, sync, rename, remove) succeed. All later ones fail.
    pub fn fail_after(&self, calls: u64) {
        self.budget.remaining_calls.store(calls, Ordering::SeqCst);
    }

    /// Files may grow by `bytes` in all from now on; then the disk is full. `u64::MAX` is no limit.
    pub fn set_free_bytes(&self, bytes: u64) {
        self.budget.free_bytes.store(bytes, Ordering::SeqCst);
    }

    /// Returns a copy of the file system as a power cut would leave it. `self` and its open files are not affected.
    pub fn crash(&self, seed: u64) -> MemVfs {
        let mut rng = Rng(seed);
        let tree = self.tree.lock();
        let mut names = tree.durable.clone();
        let kept_ops = rng.below(tree.pending.len() as u64 + 1);
        for op in tree.pending.iter().take(kept_ops as usize) {
            apply_dir_change(&mut names, op);
        }
        // The chance, in eighths, that an unsynced change survives. With some seeds all are lost, and with some none.
        let kept_eighths = rng.below(9);
        let names: FilesByPath = names
            .iter()
            .map(|(path, inode)| (path.clone(), inode.after_power_cut(&mut rng, kept_eighths)))
            .collect();
        let after = MemVfs::new();
        *after.tree.lock() = Tree {
            durable: names.clone(),
            names,
            pending: Vec::new(),
            dirs: tree.dirs.clone(),
        };
        after
    }

    fn find(&self, path: &Path) -> io::Result<Arc<Inode>> {
        self.tree
            .lock()
            .names
            .get(path)
            .cloned()
            .ok_or_else(|| io::Error::new(io::ErrorKind::NotFound, "no such file"))
    }

    fn open_inode(&self, inode: Arc<Inode>) -> MemFile {
        MemFile {
            inode,
            budget: Arc::clone(&self.budget),
        }
    }

    fn change_directory(&self, op: DirChange) -> io::Result<()> {
        self.budget.count_call_or_fail()?;
        let mut tree = self.tree.lock();
        apply_dir_change(&mut tree.names, &op);
        tree.pending.push(op);
        Ok(())
    }
}

impl Inode {
    /// The file after a power cut. Each unsynced change survives with a chance of `kept_eighths` in 8.
    fn after_power_cut(&self, rng: &mut Rng, kept_eighths: u64) -> Arc<Inode> {
        let content = self.0.lock();
        let mut data = content.durable.clone();
        if !content.unsynced_lengths.is_empty() && rng.below(8) < kept_eighths {
            data.resize(content.length_after_power_cut(rng), 0);
        }
        for sector in &content.dirty_sectors {
            if rng.below(8) >= kept_eighths {
                continue;
            }
            let from = (sector * SECTOR_BYTES) as usize;
            let to = (from + SECTOR_BYTES as usize)
                .min(data.len())
                .min(content.data.len());
            if from < to {
                data[from..to].copy_from_slice(&content.data[from..to]);
            }
        }
        Arc::new(Inode(Mutex::new(Content {
            durable: data.clone(),
            data,
            ..Content::default()
        })))
    }
}

impl Vfs for MemVfs {
    type File = MemFile;

    fn create(&self, path: &Path) -> io::Result<MemFile> {
        if let Ok(inode) = self.find(path) {
            let file = self.open_inode(inode);
            file.set_len(0)?;
            return Ok(file);
        }
        let inode = Arc::new(Inode::default());
        self.change_directory(DirChange::Create(path.to_path_buf(), Arc::clone(&inode)))?;
        Ok(self.open_inode(inode))
    }

    fn open_to_read(&self, path: &Path) -> io::Result<MemFile> {
        self.open(path)
    }

    fn open(&self, path: &Path) -> io::Result<MemFile> {
        Ok(self.open_inode(self.find(path)?))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        {
            let mut tree = self.tree.lock();
            if tree.dirs.contains(from) {
                // Move the directory and its subdirectories. `change_directory` moves the files.
                let inside: Vec<PathBuf> = tree
                    .dirs
                    .iter()
                    .filter(|d| d.starts_with(from))
                    .cloned()
                    .collect();
                for dir in inside {
                    tree.dirs.remove(&dir);
                    if let Ok(rest) = dir.strip_prefix(from) {
                        // Collecting the components drops the trailing slash that joining an empty `rest` adds.
                        tree.dirs.insert(to.join(rest).components().collect());
                    }
                }
            } else if !tree.names.contains_key(from) {
                return Err(io::ErrorKind::NotFound.into());
            }
        }
        self.change_directory(DirChange::Rename(from.to_path_buf(), to.to_path_buf()))
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        self.find(path)?;
        self.change_directory(DirChange::Remove(path.to_path_buf()))
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        let tree = self.tree.lock();
        if !tree.dirs.contains(dir) && !tree.names.keys().any(|p| p.starts_with(dir)) {
            return Err(io::ErrorKind::NotFound.into());
        }
        let paths = tree.names.keys().chain(&tree.dirs);
        let mut names: Vec<String> = paths
            .filter(|p| p.parent() == Some(dir))
            .filter_map(|p| Some(p.file_name()?.to_str()?.to_owned()))
            .collect();
        names.sort();
        Ok(names)
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        self.budget.count_call_or_fail()?;
        let mut tree = self.tree.lock();
        let (durable_ops, other_ops): (Vec<DirChange>, _) = std::mem::take(&mut tree.pending)
            .into_iter()
            .partition(|op| op.affects_dir(dir));
        tree.pending = other_ops;
        for op in &durable_ops {
            apply_dir_change(&mut tree.durable, op);
        }
        Ok(())
    }

    fn create_dir(&self, dir: &Path) -> io::Result<()> {
        self.budget.count_call_or_fail()?;
        let mut tree = self.tree.lock();
        for dir in dir.ancestors() {
            tree.dirs.insert(dir.to_path_buf());
        }
        Ok(())
    }

    fn remove_dir(&self, dir: &Path) -> io::Result<()> {
        self.budget.count_call_or_fail()?;
        if !self.list(dir)?.is_empty() {
            return Err(io::ErrorKind::DirectoryNotEmpty.into());
        }
        self.tree.lock().dirs.remove(dir);
        Ok(())
    }

    fn free_bytes(&self, _dir: &Path) -> io::Result<u64> {
        Ok(self.budget.free_bytes.load(Ordering::SeqCst))
    }
}

/// A file of [`MemVfs`].
pub struct MemFile {
    inode: Arc<Inode>,
    budget: Arc<FaultBudget>,
}

impl VfsFile for MemFile {
    fn read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<usize> {
        let content = self.inode.0.lock();
        let rest = content.data.get(offset as usize..).unwrap_or_default();
        let n = rest.len().min(buf.len());
        buf[..n].copy_from_slice(&rest[..n]);
        Ok(n)
    }

    fn write_at(&self, data: &[u8], offset: u64) -> io::Result<()> {
        self.budget.count_call_or_fail()?;
        let mut content = self.inode.0.lock();
        let end = offset as usize + data.len();
        if content.data.len() < end {
            self.budget.spend_bytes((end - content.data.len()) as u64)?;
            content.resize(end);
        }
        content.data[offset as usize..end].copy_from_slice(data);
        if !data.is_empty() {
            content
                .dirty_sectors
                .extend(offset / SECTOR_BYTES..=(end as u64 - 1) / SECTOR_BYTES);
        }
        Ok(())
    }

    fn sync_data(&self) -> io::Result<()> {
        self.budget.count_call_or_fail()?;
        let mut content = self.inode.0.lock();
        let Content {
            data,
            durable,
            dirty_sectors,
            unsynced_lengths,
        } = &mut *content;
        unsynced_lengths.clear();
        durable.resize(data.len(), 0);
        for sector in std::mem::take(dirty_sectors) {
            let from = (sector * SECTOR_BYTES) as usize;
            let to = (from + SECTOR_BYTES as usize).min(data.len());
            if from < to {
                durable[from..to].copy_from_slice(&data[from..to]);
            }
        }
        Ok(())
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.budget.count_call_or_fail()?;
        let mut content = self.inode.0.lock();
        let old = content.data.len() as u64;
        self.budget.spend_bytes(len.saturating_sub(old))?;
        content.resize(len as usize);
        // Mark the changed range dirty, so that truncated data does not reappear when the file grows again.
        let from = old.min(len);
        let to = old.max(len);
        content
            .dirty_sectors
            .extend(from / SECTOR_BYTES..to.div_ceil(SECTOR_BYTES));
        Ok(())
    }

    fn len(&self) -> io::Result<u64> {
        Ok(self.inode.0.lock().data.len() as u64)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(vfs: &MemVfs, path: &str) -> Option<Vec<u8>> {
        let file = vfs.open(Path::new(path)).ok()?;
        let mut data = vec![0; file.len().unwrap() as usize];
        file.read_at(&mut data, 0).unwrap();
        Some(data)
    }

    #[test]
    fn power_cut_keeps_synced_and_some_unsynced() {
        let vfs = MemVfs::new();
        vfs.create_dir(Path::new("/d")).unwrap();
        let file = vfs.create(Path::new("/d/a")).unwrap();
        file.write_at(&[1; 1024], 0).unwrap();
        file.sync_data().unwrap();
        vfs.sync_dir(Path::new("/d")).unwrap();
        // Neither the overwrite of both 512-byte sectors nor the rename is synced.
        file.write_at(&[2; 1024], 0).unwrap();
        vfs.rename(Path::new("/d/a"), Path::new("/d/b")).unwrap();
        let mut outcomes = BTreeSet::new();
        for seed in 0..200 {
            let after = vfs.crash(seed);
            let at_old_name = read(&after, "/d/a");
            let at_new_name = read(&after, "/d/b");
            assert!(at_old_name.is_some() != at_new_name.is_some());
            let data = at_old_name.clone().or(at_new_name).unwrap();
            assert_eq!(data.len(), 1024);
            outcomes.insert((at_old_name.is_some(), data[0], data[512]));
        }
        // The name and each of the two sectors are independently old or new: 2 * 2 * 2 outcomes.
        assert_eq!(outcomes.len(), 8, "{outcomes:?}");
    }

    #[test]
    fn unsynced_names_may_vanish() {
        let vfs = MemVfs::new();
        vfs.create_dir(Path::new("/d")).unwrap();
        let file = vfs.create(Path::new("/d/a")).unwrap();
        file.sync_data().unwrap();
        let kept = (0..100)
            .filter(|seed| read(&vfs.crash(*seed), "/d/a").is_some())
            .count();
        // The directory was not synced, so about half of the 100 power cuts lose the name.
        assert!(kept > 20 && kept < 80, "{kept}");
    }

    #[test]
    fn full_disk_allows_overwrites() {
        let vfs = MemVfs::new();
        let file = vfs.create(Path::new("/a")).unwrap();
        vfs.set_free_bytes(4);
        file.write_at(b"abcd", 0).unwrap();
        file.write_at(b"xy", 1).unwrap();
        let full = file.write_at(b"z", 4).unwrap_err();
        assert_eq!(full.kind(), io::ErrorKind::StorageFull);
        vfs.set_free_bytes(u64::MAX);
        file.set_len(9).unwrap();
        assert_eq!(read(&vfs, "/a").unwrap(), b"axyd\0\0\0\0\0");
    }

    #[test]
    fn failed_disk_stays_failed() {
        let vfs = MemVfs::new();
        let file = vfs.create(Path::new("/a")).unwrap();
        vfs.fail_after(1);
        file.write_at(b"x", 0).unwrap();
        assert!(file.sync_data().is_err());
        assert!(file.write_at(b"x", 0).is_err());
    }
}
