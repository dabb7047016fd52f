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

/// Number of the root folder, as FUSE has it.
pub(super) const ROOT: u64 = 1;
/// Pages that the disk holds: 4 GiB.
pub(super) const CAPACITY: u64 = 1 << 20;
/// Maximum length of a file, in bytes.
const MAX_LENGTH: u64 = 1 << 40;

type Names = BTreeMap<OsString, u64>;

/// A name in a folder.
#[derive(Clone)]
pub(super) struct DirEntry {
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
    Set(DirEntry, u64),
    Remove(DirEntry),
    Move(DirEntry, DirEntry, u64),
}

impl Change {
    /// The folders that it changes. It happens in all of them or in none.
    fn folders(&self) -> impl Iterator<Item = u64> + use<> {
        let (first, second) = match self {
            Self::Set(dir_entry, _) | Self::Remove(dir_entry) => {
                (dir_entry.folder, dir_entry.folder)
            }
            Self::Move(from, to, _) => (from.folder, to.folder),
        };
        [first]
            .into_iter()
            .chain((second != first).then_some(second))
    }
}

#[derive(Clone)]
pub(super) struct Folder {
    pub parent: u64,
    pub names: Names,
    durable: Names,
}

impl Folder {
    fn new(parent: u64) -> Self {
        Self {
            parent,
            names: Names::new(),
            durable: Names::new(),
        }
    }
}

#[derive(Clone)]
pub(super) enum Content {
    File(File),
    Folder(Folder),
}

/// A file or folder. Its mode is durable at once, which nothing here depends on.
#[derive(Clone)]
pub(super) struct Node {
    pub mode: u16,
    pub content: Content,
}

/// A disk. Clones are cheap: they share the content.
#[derive(Clone)]
pub(super) struct Disk {
    nodes: BTreeMap<u64, Node>,
    next: u64,
    /// In the order in which they were made.
    pending: Vec<Change>,
    pages: u64,
}

/// Selects one of a folder's two states, current or synced.
type NamesSelector = fn(&mut Folder) -> &mut Names;

impl Disk {
    pub(super) fn new() -> Self {
        let root = Node {
            mode: 0o755,
            content: Content::Folder(Folder::new(ROOT)),
        };
        Self {
            nodes: BTreeMap::from([(ROOT, root)]),
            next: ROOT + 1,
            pending: Vec::new(),
            pages: 0,
        }
    }

    pub(super) fn node(&self, node: u64) -> Result<&Node, Errno> {
        self.nodes.get(&node).ok_or(Errno::ENOENT)
    }

    pub(super) fn folder(&self, node: u64) -> Result<&Folder, Errno> {
        match &self.node(node)?.content {
            Content::Folder(folder) => Ok(folder),
            Content::File(_) => Err(Errno::ENOTDIR),
        }
    }

    pub(super) fn file(&self, node: u64) -> Result<&File, Errno> {
        match &self.node(node)?.content {
            Content::File(file) => Ok(file),
            Content::Folder(_) => Err(Errno::EISDIR),
        }
    }

    pub(super) fn find(&self, dir_entry: &DirEntry) -> Result<u64, Errno> {
        let folder = self.folder(dir_entry.folder)?;
        folder
            .names
            .get(&dir_entry.name)
            .copied()
            .ok_or(Errno::ENOENT)
    }

    /// Pages that are left of [`CAPACITY`].
    pub(super) fn free_pages(&self) -> u64 {
        CAPACITY.saturating_sub(self.pages)
    }

    pub(super) fn set_mode(&mut self, node: u64, mode: u16) -> Result<(), Errno> {
        self.nodes.get_mut(&node).ok_or(Errno::ENOENT)?.mode = mode;
        Ok(())
    }

    /// Changes a file's content or length, up to the byte `end`.
    pub(super) fn edit(
        &mut self,
        node: u64,
        end: u64,
        edit: impl FnOnce(&mut File),
    ) -> Result<(), Errno> {
        if end > MAX_LENGTH {
            return Err(Errno::EFBIG);
        }
        if self.free_pages() == 0 {
            return Err(Errno::ENOSPC);
        }
        self.update_file(node, edit)
    }

    /// Makes a file's content and length durable.
    pub(super) fn sync_file(&mut self, node: u64) -> Result<(), Errno> {
        self.update_file(node, File::sync)
    }

    fn update_file(&mut self, node: u64, update: impl FnOnce(&mut File)) -> Result<(), Errno> {
        let Some(node) = self.nodes.get_mut(&node) else {
            return Err(Errno::ENOENT);
        };
        let Content::File(file) = &mut node.content else {
            return Err(Errno::EISDIR);
        };
        let before = file.pages();
        update(file);
        self.pages = self.pages + file.pages() - before;
        Ok(())
    }

    /// A new file or folder.
    pub(super) fn create(
        &mut self,
        dir_entry: DirEntry,
        mode: u16,
        is_folder: bool,
    ) -> Result<u64, Errno> {
        if self
            .folder(dir_entry.folder)?
            .names
            .contains_key(&dir_entry.name)
        {
            return Err(Errno::EEXIST);
        }

        let node = self.next;
        self.next += 1;
        let content = if is_folder {
            Content::Folder(Folder::new(dir_entry.folder))
        } else {
            Content::File(File::default())
        };
        self.nodes.insert(node, Node { mode, content });
        self.change(Change::Set(dir_entry, node));
        Ok(node)
    }

    /// Removes a name. The node stays until the power cut: it may be open, and the cut may undo the removal.
    pub(super) fn remove(&mut self, dir_entry: DirEntry, is_folder: bool) -> Result<(), Errno> {
        let node = self.find(&dir_entry)?;
        match (&self.node(node)?.content, is_folder) {
            (Content::Folder(_), false) => return Err(Errno::EISDIR),
            (Content::File(_), true) => return Err(Errno::ENOTDIR),
            (Content::Folder(inner), true) if !inner.names.is_empty() => {
                return Err(Errno::ENOTEMPTY);
            }
            _ => {}
        }
        self.change(Change::Remove(dir_entry));
        Ok(())
    }

    pub(super) fn rename(
        &mut self,
        from: DirEntry,
        to: DirEntry,
        replace: bool,
    ) -> Result<(), Errno> {
        let node = self.find(&from)?;
        if let Ok(target) = self.find(&to) {
            if !replace {
                return Err(Errno::EEXIST);
            }
            match (&self.node(node)?.content, &self.node(target)?.content) {
                (Content::Folder(_), Content::File(_)) => return Err(Errno::ENOTDIR),
                (Content::File(_), Content::Folder(_)) => return Err(Errno::EISDIR),
                (Content::Folder(_), Content::Folder(old)) if !old.names.is_empty() => {
                    return Err(Errno::ENOTEMPTY);
                }
                _ => {}
            }
            if target == node {
                return Ok(());
            }
        }

        self.folder(to.folder)?;
        self.change(Change::Move(from, to.clone(), node));
        if let Some(folder) = self.folder_mut(node) {
            folder.parent = to.folder;
        }
        Ok(())
    }

    /// Creates a hard link.
    pub(super) fn link(&mut self, node: u64, to: DirEntry) -> Result<(), Errno> {
        self.file(node)?;
        if self.folder(to.folder)?.names.contains_key(&to.name) {
            return Err(Errno::EEXIST);
        }
        self.change(Change::Set(to, node));
        Ok(())
    }

    fn change(&mut self, change: Change) {
        self.apply(&change, |folder| &mut folder.names);
        self.pending.push(change);
    }

    fn apply(&mut self, change: &Change, state: NamesSelector) {
        match change {
            Change::Set(dir_entry, node) => self.set(dir_entry, *node, state),
            Change::Remove(dir_entry) => self.unset(dir_entry, state),
            Change::Move(from, to, node) => {
                self.unset(from, state);
                self.set(to, *node, state);
            }
        }
    }

    fn set(&mut self, dir_entry: &DirEntry, node: u64, state: NamesSelector) {
        if let Some(folder) = self.folder_mut(dir_entry.folder) {
            state(folder).insert(dir_entry.name.clone(), node);
        }
    }

    fn unset(&mut self, dir_entry: &DirEntry, state: NamesSelector) {
        if let Some(folder) = self.folder_mut(dir_entry.folder) {
            state(folder).remove(&dir_entry.name);
        }
    }

    fn folder_mut(&mut self, node: u64) -> Option<&mut Folder> {
        match &mut self.nodes.get_mut(&node)?.content {
            Content::Folder(folder) => Some(folder),
            Content::File(_) => None,
        }
    }

    /// Makes the names of a folder durable, with the changes in other folders that they depend on. A file that was
    /// moved here has left its old folder, so its arrival there must be durable too.
    pub(super) fn sync_folder(&mut self, folder: u64) -> Result<(), Errno> {
        self.folder(folder)?;
        let mut affected = BTreeSet::from([folder]);
        let mut durable = Vec::new();
        let mut later = Vec::new();
        for change in std::mem::take(&mut self.pending).into_iter().rev() {
            if change.folders().any(|folder| affected.contains(&folder)) {
                affected.extend(change.folders());
                durable.push(change);
            } else {
                later.push(change);
            }
        }

        for change in durable.into_iter().rev() {
            self.apply(&change, |folder| &mut folder.durable);
        }
        later.reverse();
        self.pending = later;
        Ok(())
    }

    /// Returns the disk after a power cut. Each folder keeps a prefix of its unsynced changes, and each file what
    /// [`File::after_cut`] returns. Nodes without a name are lost.
    pub(super) fn after_cut(&self, rng: &mut StdRng) -> Self {
        let mut survivor = self.clone();
        survivor.keep_some_names(rng);

        // Keep only the nodes that a durable name leads to.
        let mut reachable = BTreeMap::new();
        let mut folders = vec![ROOT];
        while let Some(number) = folders.pop() {
            let Some(node) = survivor.nodes.remove(&number) else {
                continue;
            };
            let Content::Folder(mut folder) = node.content else {
                reachable.insert(number, node);
                continue;
            };
            folder.names = folder.durable.clone();
            folders.extend(folder.names.values());
            let content = Content::Folder(folder);
            reachable.insert(number, Node { content, ..node });
        }

        survivor.pages = 0;
        for node in reachable.values_mut() {
            if let Content::File(file) = &mut node.content {
                *file = file.after_cut(rng);
                survivor.pages += file.pages();
            }
        }
        survivor.nodes = reachable;
        survivor
    }

    fn keep_some_names(&mut self, rng: &mut StdRng) {
        let pending = std::mem::take(&mut self.pending);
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
                self.apply(change, |folder| &mut folder.durable);
            }
        }
    }

    /// Copies everything to a folder on the host, for inspection.
    pub(super) fn save(&self, node: u64, to: &Path) -> io::Result<()> {
        let Some(found) = self.nodes.get(&node) else {
            return Ok(());
        };
        match &found.content {
            Content::File(file) => fs::write(to, file.read(0, file.len() as usize)),
            Content::Folder(folder) => {
                fs::create_dir_all(to)?;
                let mut names = folder.names.iter();
                names.try_for_each(|(name, node)| self.save(*node, &to.join(name)))
            }
        }
    }
}
