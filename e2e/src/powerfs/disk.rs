//! Files and folders, and the effect of a power cut on them.

use std::{
    collections::{BTreeMap, BTreeSet},
    ffi::{OsStr, OsString},
    fs, io,
    path::Path,
};

use fuser::Errno;
use rand::{Rng, rngs::StdRng};

use super::file::File;

/// The inode number of the root folder, which FUSE prescribes.
pub(super) const ROOT: u64 = 1;
/// The size of the disk: 4 GiB.
pub(super) const CAPACITY_PAGES: u64 = 1 << 20;
/// Maximum length of a file, in bytes. It exceeds the disk's size, because files may be sparse.
const MAX_LENGTH: u64 = 1 << 40;

/// The entries of a folder: each name with its inode number.
type Entries = BTreeMap<OsString, u64>;

/// A name in a folder.
#[derive(Clone)]
pub(super) struct DirEntry {
    /// The inode number of the folder.
    pub folder: u64,
    pub name: OsString,
}

impl DirEntry {
    pub(super) fn new(folder: u64, name: &OsStr) -> Self {
        Self {
            folder,
            name: name.to_owned(),
        }
    }
}

/// An unsynced change of directory entries.
#[derive(Clone)]
enum Change {
    /// Adds or replaces a directory entry, which then refers to this inode number.
    SetEntry(DirEntry, u64),
    Remove(DirEntry),
    /// A rename: (old name, new name, inode number).
    Move(DirEntry, DirEntry, u64),
}

impl Change {
    /// The one or two folders that the change affects. It becomes durable in all of them or in none.
    fn folders(&self) -> impl Iterator<Item = u64> + use<> {
        let (first, second) = match self {
            Self::SetEntry(dir_entry, _) | Self::Remove(dir_entry) => {
                (dir_entry.folder, dir_entry.folder)
            }
            Self::Move(from, to, _) => (from.folder, to.folder),
        };
        let other_folder = (second != first).then_some(second);
        std::iter::once(first).chain(other_folder)
    }
}

#[derive(Clone)]
pub(super) struct Folder {
    pub parent_inode: u64,
    /// The entries that programs see.
    pub visible_entries: Entries,
    /// The entries that survive any power cut.
    durable_entries: Entries,
}

impl Folder {
    fn new(parent_inode: u64) -> Self {
        Self {
            parent_inode,
            visible_entries: Entries::new(),
            durable_entries: Entries::new(),
        }
    }
}

#[derive(Clone)]
pub(super) enum Content {
    File(File),
    Folder(Folder),
}

/// A file or folder. A change of its mode is durable at once, because no test depends on losing one.
#[derive(Clone)]
pub(super) struct Node {
    pub mode: u16,
    pub content: Content,
}

/// A disk. Clones are cheap and independent: they share file content until one of them writes.
#[derive(Clone)]
pub(super) struct Disk {
    /// All files and folders, by inode number.
    nodes: BTreeMap<u64, Node>,
    next_inode: u64,
    /// The changes of directory entries that are not synced yet, oldest first.
    pending: Vec<Change>,
    used_pages: u64,
}

/// Selects one of a folder's two states, current or synced.
type EntriesSelector = fn(&mut Folder) -> &mut Entries;

impl Disk {
    pub(super) fn new() -> Self {
        let root = Node {
            mode: 0o755,
            content: Content::Folder(Folder::new(ROOT)),
        };
        Self {
            nodes: BTreeMap::from([(ROOT, root)]),
            next_inode: ROOT + 1,
            pending: Vec::new(),
            used_pages: 0,
        }
    }

    pub(super) fn node(&self, inode: u64) -> Result<&Node, Errno> {
        self.nodes.get(&inode).ok_or(Errno::ENOENT)
    }

    pub(super) fn folder(&self, inode: u64) -> Result<&Folder, Errno> {
        match &self.node(inode)?.content {
            Content::Folder(folder) => Ok(folder),
            Content::File(_) => Err(Errno::ENOTDIR),
        }
    }

    pub(super) fn file(&self, inode: u64) -> Result<&File, Errno> {
        match &self.node(inode)?.content {
            Content::File(file) => Ok(file),
            Content::Folder(_) => Err(Errno::EISDIR),
        }
    }

    /// Looks up the inode number that a name refers to.
    pub(super) fn find(&self, dir_entry: &DirEntry) -> Result<u64, Errno> {
        let folder = self.folder(dir_entry.folder)?;
        folder
            .visible_entries
            .get(&dir_entry.name)
            .copied()
            .ok_or(Errno::ENOENT)
    }

    /// The number of pages that are not in use.
    pub(super) fn free_pages(&self) -> u64 {
        CAPACITY_PAGES.saturating_sub(self.used_pages)
    }

    pub(super) fn set_mode(&mut self, inode: u64, mode: u16) -> Result<(), Errno> {
        self.nodes.get_mut(&inode).ok_or(Errno::ENOENT)?.mode = mode;
        Ok(())
    }

    /// Changes a file's content or length. `end_offset` is where the change ends. It only serves to enforce
    /// [`MAX_LENGTH`].
    pub(super) fn edit(
        &mut self,
        inode: u64,
        end_offset: u64,
        change: impl FnOnce(&mut File),
    ) -> Result<(), Errno> {
        if end_offset > MAX_LENGTH {
            return Err(Errno::EFBIG);
        }
        if self.free_pages() == 0 {
            return Err(Errno::ENOSPC);
        }
        self.update_file(inode, change)
    }

    /// Makes a file's content and length durable.
    pub(super) fn sync_file(&mut self, inode: u64) -> Result<(), Errno> {
        self.update_file(inode, File::sync)
    }

    /// Applies `update` to a file, and accounts for the pages that it allocates or frees.
    fn update_file(&mut self, inode: u64, update: impl FnOnce(&mut File)) -> Result<(), Errno> {
        let Some(node) = self.nodes.get_mut(&inode) else {
            return Err(Errno::ENOENT);
        };
        let Content::File(file) = &mut node.content else {
            return Err(Errno::EISDIR);
        };
        let pages_before = file.page_count();
        update(file);
        self.used_pages = self.used_pages + file.page_count() - pages_before;
        Ok(())
    }

    /// Creates an empty file or folder, and returns its inode number.
    pub(super) fn create(
        &mut self,
        dir_entry: DirEntry,
        mode: u16,
        is_folder: bool,
    ) -> Result<u64, Errno> {
        let parent = self.folder(dir_entry.folder)?;
        if parent.visible_entries.contains_key(&dir_entry.name) {
            return Err(Errno::EEXIST);
        }

        let inode = self.next_inode;
        self.next_inode += 1;
        let content = if is_folder {
            Content::Folder(Folder::new(dir_entry.folder))
        } else {
            Content::File(File::default())
        };
        self.nodes.insert(inode, Node { mode, content });
        self.apply_and_queue(Change::SetEntry(dir_entry, inode));
        Ok(inode)
    }

    /// Removes a name. The inode stays until the next power cut: it may be open, and the cut may undo the removal.
    pub(super) fn remove(
        &mut self,
        dir_entry: DirEntry,
        expects_folder: bool,
    ) -> Result<(), Errno> {
        let inode = self.find(&dir_entry)?;
        match (&self.node(inode)?.content, expects_folder) {
            (Content::Folder(_), false) => return Err(Errno::EISDIR),
            (Content::File(_), true) => return Err(Errno::ENOTDIR),
            (Content::Folder(inner), true) if !inner.visible_entries.is_empty() => {
                return Err(Errno::ENOTEMPTY);
            }
            _ => {}
        }
        self.apply_and_queue(Change::Remove(dir_entry));
        Ok(())
    }

    /// Renames a file or folder, with the errors of rename(2). An existing `to` is an error unless `replace` is set.
    pub(super) fn rename(
        &mut self,
        from: DirEntry,
        to: DirEntry,
        replace: bool,
    ) -> Result<(), Errno> {
        let inode = self.find(&from)?;
        if let Ok(replaced_inode) = self.find(&to) {
            if !replace {
                return Err(Errno::EEXIST);
            }
            match (
                &self.node(inode)?.content,
                &self.node(replaced_inode)?.content,
            ) {
                (Content::Folder(_), Content::File(_)) => return Err(Errno::ENOTDIR),
                (Content::File(_), Content::Folder(_)) => return Err(Errno::EISDIR),
                (Content::Folder(_), Content::Folder(old)) if !old.visible_entries.is_empty() => {
                    return Err(Errno::ENOTEMPTY);
                }
                _ => {}
            }
            // Both names are links to the same file, for which rename(2) does nothing.
            if replaced_inode == inode {
                return Ok(());
            }
        }

        // Fail if the destination folder does not exist.
        self.folder(to.folder)?;
        self.apply_and_queue(Change::Move(from, to.clone(), inode));
        if let Some(folder) = self.folder_mut(inode) {
            folder.parent_inode = to.folder;
        }
        Ok(())
    }

    /// Creates a hard link.
    pub(super) fn link(&mut self, inode: u64, to: DirEntry) -> Result<(), Errno> {
        // Fail unless the inode is a file.
        self.file(inode)?;
        if self
            .folder(to.folder)?
            .visible_entries
            .contains_key(&to.name)
        {
            return Err(Errno::EEXIST);
        }
        self.apply_and_queue(Change::SetEntry(to, inode));
        Ok(())
    }

    /// Makes a change visible to programs at once, and queues it until a sync makes it durable.
    fn apply_and_queue(&mut self, change: Change) {
        self.apply(&change, |folder| &mut folder.visible_entries);
        self.pending.push(change);
    }

    /// Applies a change to either the visible or the durable entries, as `select_entries` chooses.
    fn apply(&mut self, change: &Change, select_entries: EntriesSelector) {
        match change {
            Change::SetEntry(dir_entry, inode) => {
                self.insert_name(dir_entry, *inode, select_entries)
            }
            Change::Remove(dir_entry) => self.remove_name(dir_entry, select_entries),
            Change::Move(from, to, inode) => {
                self.remove_name(from, select_entries);
                self.insert_name(to, *inode, select_entries);
            }
        }
    }

    fn insert_name(&mut self, dir_entry: &DirEntry, inode: u64, select_entries: EntriesSelector) {
        if let Some(folder) = self.folder_mut(dir_entry.folder) {
            select_entries(folder).insert(dir_entry.name.clone(), inode);
        }
    }

    fn remove_name(&mut self, dir_entry: &DirEntry, select_entries: EntriesSelector) {
        if let Some(folder) = self.folder_mut(dir_entry.folder) {
            select_entries(folder).remove(&dir_entry.name);
        }
    }

    fn folder_mut(&mut self, inode: u64) -> Option<&mut Folder> {
        match &mut self.nodes.get_mut(&inode)?.content {
            Content::Folder(folder) => Some(folder),
            Content::File(_) => None,
        }
    }

    /// Makes the names of a folder durable, with the changes in other folders that they depend on. A file that was
    /// moved here has left its old folder, so its arrival there must be durable too.
    pub(super) fn sync_folder(&mut self, folder: u64) -> Result<(), Errno> {
        // Fail unless the inode is a folder.
        self.folder(folder)?;
        let mut affected = BTreeSet::from([folder]);
        let mut to_sync = Vec::new();
        let mut still_pending = Vec::new();
        // Go from the newest change to the oldest: once a move is synced, so are the earlier changes of both its
        // folders.
        for change in std::mem::take(&mut self.pending).into_iter().rev() {
            if change.folders().any(|folder| affected.contains(&folder)) {
                affected.extend(change.folders());
                to_sync.push(change);
            } else {
                still_pending.push(change);
            }
        }

        for change in to_sync.into_iter().rev() {
            self.apply(&change, |folder| &mut folder.durable_entries);
        }
        still_pending.reverse();
        self.pending = still_pending;
        Ok(())
    }

    /// Returns the disk after a power cut. Each folder keeps its oldest unsynced changes, up to a random point. Each
    /// file keeps what [`File::after_cut`] returns. Inodes without a name are lost.
    pub(super) fn after_cut(&self, rng: &mut StdRng) -> Self {
        let mut surviving_disk = self.clone();
        surviving_disk.persist_oldest_changes(rng);

        // Keep only the nodes that a durable name leads to.
        let mut reachable = BTreeMap::new();
        let mut unvisited = vec![ROOT];
        while let Some(inode) = unvisited.pop() {
            let Some(node) = surviving_disk.nodes.remove(&inode) else {
                continue;
            };
            let Content::Folder(mut folder) = node.content else {
                reachable.insert(inode, node);
                continue;
            };
            folder.visible_entries = folder.durable_entries.clone();
            unvisited.extend(folder.visible_entries.values());
            let content = Content::Folder(folder);
            reachable.insert(inode, Node { content, ..node });
        }

        // Each remaining file loses a random part of its unsynced data.
        surviving_disk.used_pages = 0;
        for node in reachable.values_mut() {
            if let Content::File(file) = &mut node.content {
                *file = file.after_cut(rng);
                surviving_disk.used_pages += file.page_count();
            }
        }
        surviving_disk.nodes = reachable;
        surviving_disk
    }

    /// Makes a random number of each folder's oldest pending changes durable, and drops the others.
    fn persist_oldest_changes(&mut self, rng: &mut StdRng) {
        let pending = std::mem::take(&mut self.pending);
        // Count the pending changes of each folder, then choose how many of them survive.
        let mut changes_to_keep: BTreeMap<u64, usize> = BTreeMap::new();
        for folder in pending.iter().flat_map(Change::folders) {
            *changes_to_keep.entry(folder).or_default() += 1;
        }
        for count in changes_to_keep.values_mut() {
            *count = rng.random_range(0..=*count);
        }

        for change in &pending {
            let is_kept = change.folders().all(|folder| changes_to_keep[&folder] > 0);
            for folder in change.folders() {
                // After a lost change, all later changes of that folder are lost.
                let count = changes_to_keep.entry(folder).or_default();
                *count = if is_kept { *count - 1 } else { 0 };
            }
            if is_kept {
                self.apply(change, |folder| &mut folder.durable_entries);
            }
        }
    }

    /// Copies a node and all below it to the path `to` on the host, for inspection.
    pub(super) fn save(&self, inode: u64, to: &Path) -> io::Result<()> {
        let Some(found) = self.nodes.get(&inode) else {
            return Ok(());
        };
        match &found.content {
            Content::File(file) => fs::write(to, file.read(0, file.len() as usize)),
            Content::Folder(folder) => {
                fs::create_dir_all(to)?;
                let mut visible_entries = folder.visible_entries.iter();
                visible_entries.try_for_each(|(name, inode)| self.save(*inode, &to.join(name)))
            }
        }
    }
}
