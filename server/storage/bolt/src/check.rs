//! The check of a whole file: every page below the high-water mark is in use once, or free once, and
//! never both.

use bytes::Buf;

use crate::{
    Database, Error, ReadAt,
    error::format_key,
    format::{BucketHeader, FREELIST_PAGE, HEADER, META_PAGES, NO_FREELIST},
    node::{Node, Row},
    read::{Walk, bucket_of_root},
};

/// Maximum depth of nested buckets. etcd has none.
const MAX_NESTED: usize = 8;
/// The count in the header of a freelist that is too long for that field. The list then begins with its length.
const LONG_FREELIST: u16 = u16::MAX;
/// Page numbers of the freelist that are read at once.
const FREELIST_CHUNK: u64 = 8192;
/// Bytes of a page number.
const ID: u64 = 8;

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
        used.set(0, META_PAGES);
        let free = match self.meta().freelist {
            NO_FREELIST => None,
            freelist => Some(self.free_pages(freelist, &mut used)?),
        };

        let mut visit = |node: &Node| match used.set(node.page(), node.pages()) {
            None => Ok(()),
            Some(twice) => Err(Error::damaged(twice, "is in use in two places")),
        };
        let mut root = self.root(&mut visit)?;
        while let Some(row) = root.next(&mut visit)? {
            self.check_bucket(&row, bucket_of_root(&row)?, 0, &mut visit)?;
        }

        let Some(free) = free else {
            return Ok(());
        };
        for page in 0..pages {
            match (used.get(page), free.get(page)) {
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

    fn check_bucket(
        &self,
        row: &Row,
        header: BucketHeader,
        nested: usize,
        visit: &mut impl FnMut(&Node) -> Result<(), Error>,
    ) -> Result<(), Error> {
        let mut walk = Walk::new(self, row, header, visit)?;
        while let Some(row) = walk.next(visit)? {
            if !row.is_bucket {
                continue;
            }
            if nested == MAX_NESTED {
                let name = format_key(&row.key);
                let problem = format!("bucket {name} is in {MAX_NESTED} others");
                return Err(Error::Unsupported(problem));
            }
            self.check_bucket(&row, bucket_of_root(&row)?, nested + 1, visit)?;
        }
        Ok(())
    }

    /// The pages in the freelist, which lies at `page`.
    fn free_pages(&self, page: u64, used: &mut PageBitmap) -> Result<PageBitmap, Error> {
        let damaged = |problem: String| Err(Error::damaged(page, problem));
        let mut head = [0; HEADER + ID as usize];
        self.read(page, 0, &mut head)?;
        let header = self.header(page, &head)?;
        if header.kind != FREELIST_PAGE {
            return damaged(format!("is no freelist, its kind is {:#x}", header.kind));
        }
        let pages = 1 + u64::from(header.overflow);
        if let Some(duplicate) = used.set(page, pages) {
            return Err(Error::damaged(duplicate, "is in use in two places"));
        }

        let (count, offset) = match header.count {
            LONG_FREELIST => ((&head[HEADER..]).get_u64_le(), HEADER as u64 + ID),
            count => (u64::from(count), HEADER as u64),
        };
        let capacity = (pages * self.page_bytes() as u64 - offset) / ID;
        if count > capacity {
            return damaged(format!("has no room for {count} page numbers"));
        }

        let mut free = PageBitmap::new(self.meta().high_water);
        let mut chunk = Vec::new();
        let mut done = 0;
        while done < count {
            let next = (count - done).min(FREELIST_CHUNK);
            chunk.resize((next * ID) as usize, 0);
            self.read(page, offset + done * ID, &mut chunk)?;
            let mut ids = chunk.as_slice();
            while ids.has_remaining() {
                let id = ids.get_u64_le();
                self.check_in_bounds(page, "entry", id, 1)?;
                if free.set(id, 1).is_some() {
                    return damaged(format!("names page {id} twice"));
                }
            }
            done += next;
        }
        Ok(free)
    }
}

/// One bit for each page.
struct PageBitmap(Vec<u64>);

impl PageBitmap {
    fn new(pages: u64) -> Self {
        // The file really has this many pages, so the allocation is a small fraction of its size.
        Self(vec![0; pages.div_ceil(64) as usize])
    }

    /// Marks pages, and returns one that was already marked, if any. They must be within the file.
    fn set(&mut self, first: u64, pages: u64) -> Option<u64> {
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

    fn get(&self, page: u64) -> bool {
        self.0[(page / 64) as usize] & 1 << (page % 64) != 0
    }
}
