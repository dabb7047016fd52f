//! One file: its current content, its durable content, and the versions in between.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
    sync::Arc,
};

use rand::{Rng, rngs::StdRng};

/// The unit that a disk writes atomically, in bytes.
const SECTOR_BYTES: usize = 512;
/// The size of a page in bytes. File content is stored in pages.
pub(super) const PAGE_BYTES: usize = 4096;
/// The maximum number of a page's versions that are remembered between the synced one and the newest.
const MAX_OLDER_VERSIONS: usize = 2;
/// The maximum number of a file's lengths that are remembered, from the synced one to the newest.
const MAX_LENGTHS: usize = 8;
/// A power cut keeps each unsynced sector with a chance of `keep_eighths` in 8. Each file draws its own chance, from 0
/// (lose all unsynced sectors) to this value (keep all).
const EIGHT_EIGHTHS: u32 = 8;

/// The bytes of a page. `None` stands for all zeros, which saves memory for preallocated log files.
type PageData = Option<Arc<[u8; PAGE_BYTES]>>;

static ZEROS: [u8; PAGE_BYTES] = [0; PAGE_BYTES];

/// The bytes of a page, also of one that is stored as `None`.
fn bytes_or_zeros(data: &PageData) -> &[u8; PAGE_BYTES] {
    data.as_deref().unwrap_or(&ZEROS)
}

/// The stored form of a page: `None` if it is all zeros.
fn none_if_zeros(data: [u8; PAGE_BYTES]) -> PageData {
    (data != ZEROS).then(|| Arc::new(data))
}

/// A page of a file, with all versions that a power cut may leave.
#[derive(Clone, Default)]
struct Page {
    newest: PageData,
    durable: PageData,
    /// The unsynced versions between `durable` and `newest`, oldest first.
    unsynced_versions: Vec<PageData>,
    /// One bit for each sector that was written since the last sync.
    dirty_sectors: u8,
}

impl Page {
    fn synced(data: PageData) -> Self {
        Self {
            newest: data.clone(),
            durable: data,
            ..Self::default()
        }
    }

    fn write(&mut self, offset_in_page: usize, data: &[u8]) {
        // Remember the unsynced version that is overwritten: the disk may have written that one when the power is cut.
        if self.dirty_sectors != 0 {
            if self.unsynced_versions.len() == MAX_OLDER_VERSIONS {
                // Bound the memory: a cut can no longer leave the oldest of these versions.
                self.unsynced_versions.remove(0);
            }
            self.unsynced_versions.push(self.newest.clone());
        }

        if data.len() == PAGE_BYTES {
            self.newest = data.try_into().ok().and_then(none_if_zeros);
        } else {
            let newest = self.newest.get_or_insert_with(|| Arc::new(ZEROS));
            Arc::make_mut(newest)[offset_in_page..offset_in_page + data.len()]
                .copy_from_slice(data);
        }

        for sector in
            offset_in_page / SECTOR_BYTES..(offset_in_page + data.len()).div_ceil(SECTOR_BYTES)
        {
            self.dirty_sectors |= 1 << sector;
        }
    }

    /// Returns the page after a power cut. Each unsynced sector has its synced content, or that of any later write.
    fn after_cut(&self, keep_eighths: u32, rng: &mut StdRng) -> PageData {
        if self.dirty_sectors == 0 {
            return self.durable.clone();
        }
        let mut surviving_page = *bytes_or_zeros(&self.durable);
        let is_dirty = |sector: &usize| self.dirty_sectors & (1 << *sector) != 0;
        for sector in (0..PAGE_BYTES / SECTOR_BYTES).filter(is_dirty) {
            if rng.random_range(0..EIGHT_EIGHTHS) >= keep_eighths {
                continue;
            }
            // An index beyond `unsynced_versions` selects the newest version, which is thus the most likely result.
            let version_index = rng.random_range(0..2 * (self.unsynced_versions.len() + 1));
            let version = self
                .unsynced_versions
                .get(version_index)
                .unwrap_or(&self.newest);
            let range = sector * SECTOR_BYTES..(sector + 1) * SECTOR_BYTES;
            surviving_page[range.clone()].copy_from_slice(&bytes_or_zeros(version)[range]);
        }
        none_if_zeros(surviving_page)
    }
}

/// A file's content and length.
#[derive(Clone)]
pub(super) struct File {
    /// Lengths since the last sync: the synced one first, the newest last.
    lengths_since_sync: Vec<u64>,
    /// The pages by number. A page that has only ever been zeros is a hole, and is not stored.
    pages: BTreeMap<u64, Page>,
    /// The numbers of the pages that have unsynced sectors.
    dirty_pages: BTreeSet<u64>,
}

impl Default for File {
    fn default() -> Self {
        Self {
            lengths_since_sync: vec![0],
            pages: BTreeMap::new(),
            dirty_pages: BTreeSet::new(),
        }
    }
}

/// Splits a range of a file's bytes at the page boundaries. Yields each page's number and the range within that page.
fn split_into_pages(range: Range<u64>) -> impl Iterator<Item = (u64, Range<usize>)> {
    let page_bytes = PAGE_BYTES as u64;
    (range.start / page_bytes..range.end.div_ceil(page_bytes)).map(move |page_number| {
        let page_start = page_number * page_bytes;
        let from = range.start.saturating_sub(page_start) as usize;
        let to = (range.end - page_start).min(page_bytes) as usize;
        (page_number, from..to)
    })
}

impl File {
    pub(super) fn len(&self) -> u64 {
        self.lengths_since_sync.last().copied().unwrap_or_default()
    }

    /// The number of allocated pages: the file's size on the disk.
    pub(super) fn page_count(&self) -> u64 {
        self.pages.len() as u64
    }

    pub(super) fn read(&self, offset: u64, length: usize) -> Vec<u8> {
        let end = self.len().min(offset.saturating_add(length as u64));
        let mut content = Vec::with_capacity(end.saturating_sub(offset) as usize);
        if offset < end {
            for (page_number, part) in split_into_pages(offset..end) {
                let page = self
                    .pages
                    .get(&page_number)
                    .map(|page| bytes_or_zeros(&page.newest));
                content.extend_from_slice(&page.unwrap_or(&ZEROS)[part]);
            }
        }
        content
    }

    pub(super) fn write(&mut self, offset: u64, data: &[u8]) {
        let mut rest = data;
        for (page_number, part) in split_into_pages(offset..offset + data.len() as u64) {
            let (head, tail) = rest.split_at(part.len());
            rest = tail;
            self.write_page(page_number, part.start, head);
        }
        self.record_length(self.len().max(offset + data.len() as u64));
    }

    fn write_page(&mut self, page_number: u64, offset_in_page: usize, data: &[u8]) {
        // Writing zeros to a hole changes nothing.
        if !self.pages.contains_key(&page_number) && data == &ZEROS[..data.len()] {
            return;
        }
        self.pages
            .entry(page_number)
            .or_default()
            .write(offset_in_page, data);
        self.dirty_pages.insert(page_number);
    }

    pub(super) fn set_len(&mut self, length: u64) {
        let old_length = self.len();
        if length < old_length {
            // The removed part must read as zeros if the file grows again.
            self.zero(length..old_length);
        }
        self.record_length(length);
    }

    /// Fills the existing part of the range with zeros. The length stays.
    pub(super) fn zero(&mut self, range: Range<u64>) {
        let page_bytes = PAGE_BYTES as u64;
        let touched = self
            .pages
            .range(range.start / page_bytes..range.end.div_ceil(page_bytes));
        let numbers: Vec<u64> = touched.map(|(page_number, _)| *page_number).collect();
        for page_number in numbers {
            let page_start = page_number * page_bytes;
            let from = range.start.saturating_sub(page_start) as usize;
            let to = (range.end - page_start).min(page_bytes) as usize;
            self.write_page(page_number, from, &ZEROS[from..to]);
        }
    }

    fn record_length(&mut self, length: u64) {
        if length == self.len() {
            return;
        }
        if self.lengths_since_sync.len() == MAX_LENGTHS {
            // Forget the oldest unsynced length. Index 0 is the synced length, which must stay.
            self.lengths_since_sync.remove(1);
        }
        self.lengths_since_sync.push(length);
    }

    /// Makes content and length durable.
    pub(super) fn sync(&mut self) {
        self.lengths_since_sync = vec![self.len()];
        for number in std::mem::take(&mut self.dirty_pages) {
            let Some(page) = self.pages.get_mut(&number) else {
                continue;
            };
            match page.newest.take() {
                // `None` is a page of zeros, which becomes a hole.
                None => drop(self.pages.remove(&number)),
                newest => *page = Page::synced(newest),
            }
        }
    }

    /// Returns the file after a power cut.
    pub(super) fn after_cut(&self, rng: &mut StdRng) -> Self {
        let keep_eighths = rng.random_range(0..=EIGHT_EIGHTHS);
        let length = self.length_after_cut(keep_eighths, rng);
        let mut surviving_file = Self {
            lengths_since_sync: vec![length],
            ..Self::default()
        };

        for (number, page) in &self.pages {
            // The pages are in order, so the first one beyond the new length ends the loop.
            let Some(bytes_in_file) = length.checked_sub(number * PAGE_BYTES as u64) else {
                break;
            };
            let mut data = page.after_cut(keep_eighths, rng);
            // The file ends within this page. Clear the rest, which must read as zeros if the file grows again.
            if let Some(data) = &mut data
                && bytes_in_file < PAGE_BYTES as u64
            {
                Arc::make_mut(data)[bytes_in_file as usize..].fill(0);
            }
            if bytes_in_file > 0 && data.is_some() {
                surviving_file.pages.insert(*number, Page::synced(data));
            }
        }
        surviving_file
    }

    /// Picks a length that the file had since its last sync, or one between two successive lengths.
    fn length_after_cut(&self, keep_eighths: u32, rng: &mut StdRng) -> u64 {
        let newest_index = self.lengths_since_sync.len() - 1;
        // A file that loses all unsynced sectors gets its synced length, and one that keeps all gets its newest.
        let chosen = match keep_eighths {
            0 => 0,
            EIGHT_EIGHTHS => newest_index,
            _ => rng.random_range(0..=newest_index),
        };

        let length = self.lengths_since_sync[chosen];
        let next_length = self
            .lengths_since_sync
            .get(chosen + 1)
            .copied()
            .unwrap_or(length);
        if keep_eighths == 0 || next_length <= length {
            return length;
        }
        // The file was growing, so any number of whole pages of that growth may have reached the disk.
        let pages = rng.random_range(0..=(next_length - length) / PAGE_BYTES as u64);
        length + pages * PAGE_BYTES as u64
    }
}
