//! Checks a whole file. Every page below the high-water mark must be either used or free, and listed only once.

use bytes::Buf;

use crate::{
    Database, Error, ReadAt,
    error::format_key,
    format::{BucketHeader, FREELIST_PAGE, META_PAGES, NO_FREELIST, PAGE_HEADER_BYTES},
    node::{Node, Row},
    read::{Walk, parse_bucket_header},
};

/// Maximum depth of nested buckets. etcd has none.
const MAX_NESTED: usize = 8;
/// The count in the header of a freelist that is too long for that field. The list then begins with its length.
const LONG_FREELIST: u16 = u16::MAX;
/// How many page numbers of the freelist are read at once.
const FREELIST_CHUNK_IDS: u64 = 8192;
/// Bytes of a page number.
const PAGE_ID_BYTES: u64 = 8;

impl<R: ReadAt> Database<R> {
    /// Length of all pages that were ever in use. The file can be longer.
    pub fn used_bytes(&self) -> u64 {
        self.meta().high_water * self.page_bytes() as u64
    }

    /// Reads every page in use, and rejects the file at the first fault: a page that is used twice, leaked, or both
    /// used and free; keys out of order; anything out of bounds.
    ///
    /// Needs two bits of memory for each page. bbolt keeps no checksums of rows, so a flipped bit in a value is not
    /// detected.
    pub fn check(&self) -> Result<(), Error> {
        let pages = self.meta().high_water;
        let mut used = PageBitmap::new(pages);
        used.mark_or_find_duplicate(0, META_PAGES);
        let free = match self.meta().freelist {
            NO_FREELIST => None,
            freelist => Some(self.read_freelist(freelist, &mut used)?),
        };

        let mut visit =
            |node: &Node| match used.mark_or_find_duplicate(node.page_id(), node.page_count()) {
                None => Ok(()),
                Some(duplicate) => Err(Error::damaged(duplicate, "is in use in two places")),
            };
        let mut root_walk = self.walk_root_bucket(&mut visit)?;
        while let Some(row) = root_walk.next(&mut visit)? {
            self.check_bucket(&row, parse_bucket_header(&row)?, 0, &mut visit)?;
        }

        let Some(free) = free else {
            // Without a stored freelist, every unused page counts as free, so there is nothing to compare.
            return Ok(());
        };
        for page in 0..pages {
            match (used.is_marked(page), free.is_marked(page)) {
                (true, true) => return Err(Error::damaged(page, "is in use and in the freelist")),
                (false, false) => {
                    let problem = "is neither in use nor in the freelist";
                    return Err(Error::damaged(page, problem));
                }
                _ => {}
            }
        }
        Ok(())
    }

    /// Visits all pages of the bucket in `row`, and of the buckets nested in it. `depth` counts its enclosing buckets.
    fn check_bucket(
        &self,
        row: &Row,
        header: BucketHeader,
        depth: usize,
        visit: &mut impl FnMut(&Node) -> Result<(), Error>,
    ) -> Result<(), Error> {
        let mut walk = Walk::new(self, row, header, visit)?;
        while let Some(row) = walk.next(visit)? {
            if !row.is_bucket {
                continue;
            }
            if depth == MAX_NESTED {
                let name = format_key(&row.key);
                let problem = format!("bucket {name} is in {MAX_NESTED} others");
                return Err(Error::Unsupported(problem));
            }
            self.check_bucket(&row, parse_bucket_header(&row)?, depth + 1, visit)?;
        }
        Ok(())
    }

    /// Reads the freelist at `page` and returns the pages that it lists. Marks the freelist's own pages in `used`.
    fn read_freelist(&self, page: u64, used: &mut PageBitmap) -> Result<PageBitmap, Error> {
        let damaged = |problem: String| Err(Error::damaged(page, problem));
        let mut head = [0; PAGE_HEADER_BYTES + PAGE_ID_BYTES as usize];
        self.read(page, 0, &mut head)?;
        let header = self.header(page, &head)?;
        if header.kind != FREELIST_PAGE {
            return damaged(format!("is no freelist, its kind is {:#x}", header.kind));
        }
        let pages = 1 + u64::from(header.overflow);
        if let Some(duplicate) = used.mark_or_find_duplicate(page, pages) {
            return Err(Error::damaged(duplicate, "is in use in two places"));
        }

        let (count, offset) = match header.count {
            LONG_FREELIST => (
                (&head[PAGE_HEADER_BYTES..]).get_u64_le(),
                PAGE_HEADER_BYTES as u64 + PAGE_ID_BYTES,
            ),
            count => (u64::from(count), PAGE_HEADER_BYTES as u64),
        };
        let capacity = (pages * self.page_bytes() as u64 - offset) / PAGE_ID_BYTES;
        if count > capacity {
            return damaged(format!("has no room for {count} page numbers"));
        }

        let mut free = PageBitmap::new(self.meta().high_water);
        let mut chunk = Vec::new();
        let mut read_count = 0;
        while read_count < count {
            let chunk_count = (count - read_count).min(FREELIST_CHUNK_IDS);
            chunk.resize((chunk_count * PAGE_ID_BYTES) as usize, 0);
            self.read(page, offset + read_count * PAGE_ID_BYTES, &mut chunk)?;
            let mut ids = chunk.as_slice();
            while ids.has_remaining() {
                let id = ids.get_u64_le();
                self.check_in_bounds(page, "entry", id, 1)?;
                if free.mark_or_find_duplicate(id, 1).is_some() {
                    return damaged(format!("names page {id} twice"));
                }
            }
            read_count += chunk_count;
        }
        Ok(free)
    }
}

/// One bit for each page.
struct PageBitmap(Vec<u64>);

impl PageBitmap {
    fn new(pages: u64) -> Self {
        // `Database::open` checked that the file has this many pages, so a damaged count cannot exhaust memory.
        Self(vec![0; pages.div_ceil(64) as usize])
    }

    /// Marks `pages` pages from `first` on, which must be within the file. Returns one that was already marked, if any.
    fn mark_or_find_duplicate(&mut self, first: u64, pages: u64) -> Option<u64> {
        let mut duplicate = None;
        for page in first..first + pages {
            let word = &mut self.0[(page / 64) as usize];
            let bit = 1 << (page % 64);
            if *word & bit != 0 {
                duplicate = duplicate.or(Some(page));
            }
            *word |= bit;
        }
        duplicate
    }

    fn is_marked(&self, page: u64) -> bool {
        self.0[(page / 64) as usize] & (1 << (page % 64)) != 0
    }
}
