//! Opens a file and reads its rows, with positional reads. Nothing in the file is trusted: each page must carry its own
//! page number, and its keys must lie in the range that its parent gives it. So no page is read twice for one bucket,
//! and no walk is longer than the file.

use std::{fs::File, io, os::unix::fs::FileExt};

use bytes::Bytes;

use crate::{
    Error,
    error::format_key,
    format::{
        BRANCH_PAGE, BUCKET_HEADER_BYTES, BucketHeader, LEAF_PAGE, MAX_BRANCH_BYTES, MAX_BUCKETS,
        MAX_PAGE_BYTES, META_BYTES, META_PAGES, MIN_PAGE_BYTES, Meta, NO_FREELIST,
        PAGE_HEADER_BYTES, PageHeader,
    },
    node::{Node, Row, data_end, elements_end},
};

/// Maximum depth of a tree. A deeper one would exceed the maximum file size, even with only two children per branch.
const MAX_DEPTH: usize = 48;

/// A source that can be read at offsets.
pub trait ReadAt {
    /// The current length of the source, in bytes.
    fn file_bytes(&self) -> io::Result<u64>;

    /// Fills all of `buffer` from `offset` on. Fails if the source ends before that.
    fn read_at_exactly(&self, buffer: &mut [u8], offset: u64) -> io::Result<()>;
}

impl ReadAt for File {
    fn file_bytes(&self) -> io::Result<u64> {
        Ok(self.metadata()?.len())
    }

    fn read_at_exactly(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        self.read_exact_at(buffer, offset)
    }
}

impl ReadAt for [u8] {
    fn file_bytes(&self) -> io::Result<u64> {
        Ok(self.len() as u64)
    }

    fn read_at_exactly(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        let start = usize::try_from(offset).ok();
        let found = start
            .and_then(|start| self.get(start..))
            .and_then(|rest| rest.get(..buffer.len()))
            .ok_or(io::ErrorKind::UnexpectedEof)?;
        buffer.copy_from_slice(found);
        Ok(())
    }
}

impl ReadAt for Vec<u8> {
    fn file_bytes(&self) -> io::Result<u64> {
        self.as_slice().file_bytes()
    }

    fn read_at_exactly(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        self.as_slice().read_at_exactly(buffer, offset)
    }
}

impl ReadAt for Bytes {
    fn file_bytes(&self) -> io::Result<u64> {
        self.as_ref().file_bytes()
    }

    fn read_at_exactly(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        self.as_ref().read_at_exactly(buffer, offset)
    }
}

impl<R: ReadAt + ?Sized> ReadAt for &R {
    fn file_bytes(&self) -> io::Result<u64> {
        (**self).file_bytes()
    }

    fn read_at_exactly(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        (**self).read_at_exactly(buffer, offset)
    }
}

/// A bbolt file, as of its last committed transaction. Nothing may write to the file while it is open: stop its etcd.
///
/// Any page size is supported, and so is a freelist that is not stored in the file (as with etcd). Only the pages of
/// one path through a tree are in memory, but a single leaf can take up to 2 GiB.
#[derive(Debug)]
pub struct Database<R> {
    file: R,
    meta: Meta,
}

impl<R: ReadAt> Database<R> {
    /// Reads the meta pages and uses the newer valid one. Refuses a file that is shorter than that meta page says. No
    /// other page is read.
    pub fn open(file: R) -> Result<Self, Error> {
        let found = file
            .file_bytes()
            .map_err(Error::io("see the file's length"))?;
        let meta = newest_meta(&file, found)?;
        let needed = meta.high_water.saturating_mul(u64::from(meta.page_bytes));
        if needed > found {
            return Err(Error::Truncated { needed, found });
        }
        let database = Self { file, meta };
        // bbolt alternates between the two meta pages, so the transaction ID identifies the page for error messages.
        let meta_page = meta.transaction % META_PAGES;
        database.check_in_bounds(meta_page, "root", meta.root_bucket.root, 1)?;
        if meta.freelist != NO_FREELIST {
            database.check_in_bounds(meta_page, "freelist", meta.freelist, 1)?;
        }
        Ok(database)
    }

    /// Size of a page, in bytes.
    pub fn page_bytes(&self) -> usize {
        self.meta.page_bytes as usize
    }

    /// The names of all buckets, in order. Refuses more than [`MAX_BUCKETS`].
    pub fn buckets(&self) -> Result<Vec<Vec<u8>>, Error> {
        let mut names = Vec::new();
        let mut walk = self.walk_root_bucket(&mut visit_nothing)?;
        while let Some(row) = walk.next(&mut visit_nothing)? {
            parse_bucket_header(&row)?;
            if names.len() == MAX_BUCKETS {
                let problem = format!("the file has more than {MAX_BUCKETS} buckets");
                return Err(Error::Unsupported(problem));
            }
            names.push(row.key.to_vec());
        }
        Ok(names)
    }

    /// The rows of a bucket, in key order; none when there is no such bucket.
    ///
    /// Keys and values share the memory of their page, so keeping one keeps the whole page.
    pub fn rows(&self, bucket: &[u8]) -> Result<Rows<'_, R>, Error> {
        let mut root_walk = self.walk_root_bucket(&mut visit_nothing)?;
        let mut walk = None;
        while let Some(row) = root_walk.next(&mut visit_nothing)? {
            let header = parse_bucket_header(&row)?;
            if row.key == bucket {
                walk = Some(Walk::new(self, &row, header, &mut visit_nothing)?);
                break;
            }
        }
        Ok(Rows {
            walk,
            bucket: format_key(bucket),
        })
    }

    /// Starts a walk over the root bucket, whose rows are the buckets. `visit` is called for each page.
    pub(crate) fn walk_root_bucket(
        &self,
        visit: &mut impl PageVisitor,
    ) -> Result<Walk<'_, R>, Error> {
        Walk::from_page(self, self.meta.root_bucket.root, visit)
    }

    pub(crate) fn meta(&self) -> &Meta {
        &self.meta
    }

    /// Reads bytes of a page.
    pub(crate) fn read(&self, page: u64, offset: u64, buffer: &mut [u8]) -> Result<(), Error> {
        let file_offset = page * u64::from(self.meta.page_bytes) + offset;
        self.file
            .read_at_exactly(buffer, file_offset)
            .map_err(Error::io("read a page"))
    }

    /// Checks that the `pages` pages from `id` on are past the meta pages and below the high-water mark. The error
    /// blames the page `referrer`, and calls the reference `what`.
    pub(crate) fn check_in_bounds(
        &self,
        referrer: u64,
        what: &str,
        id: u64,
        pages: u64,
    ) -> Result<(), Error> {
        let end = self.meta.high_water;
        if (META_PAGES..end).contains(&id) && pages <= end - id {
            return Ok(());
        }
        let problem = match pages {
            1 => format!("its {what} is page {id}, of pages {META_PAGES} to {end}"),
            _ => format!("its {what} has {pages} pages from {id} on, of {META_PAGES} to {end}"),
        };
        Err(Error::damaged(referrer, problem))
    }

    /// Parses the header at the start of `bytes`, and checks that it has the number `page` and stays within the file.
    pub(crate) fn header(&self, page: u64, bytes: &[u8]) -> Result<PageHeader, Error> {
        let Some(header) = PageHeader::parse(bytes) else {
            return Err(Error::damaged(page, "is too short"));
        };
        if header.id != page {
            return Err(Error::damaged(
                page,
                format!("calls itself page {}", header.id),
            ));
        }
        self.check_in_bounds(page, "content", page, 1 + u64::from(header.overflow))?;
        Ok(header)
    }

    /// Reads the leaf or branch at `page`, which the page `referrer` points to. Overflow pages are read only as far as
    /// the elements reach.
    pub(crate) fn node(&self, referrer: u64, page: u64) -> Result<Node, Error> {
        self.check_in_bounds(referrer, "child", page, 1)?;
        let mut data = vec![0; self.page_bytes()];
        self.read(page, 0, &mut data)?;
        let header = self.header(page, &data)?;
        if header.kind != LEAF_PAGE && header.kind != BRANCH_PAGE {
            let problem = format!("is no leaf or branch, its kind is {:#x}", header.kind);
            return Err(Error::damaged(page, problem));
        }

        let capacity_bytes = (1 + u64::from(header.overflow)) * u64::from(self.meta.page_bytes);
        let elements_end_offset = elements_end(&header);
        if elements_end_offset as u64 > capacity_bytes {
            let problem = format!("has no room for {} elements", header.count);
            return Err(Error::damaged(page, problem));
        }

        self.read_up_to(page, elements_end_offset, &mut data)?;
        let end = data_end(page, &header, &data, capacity_bytes)?;
        if header.kind == BRANCH_PAGE && end > MAX_BRANCH_BYTES {
            return Err(Error::damaged(page, format!("is a branch of {end} bytes")));
        }
        // The cast is safe: `data_end` limits every row, so `end` is at most slightly above MAX_ROW_BYTES (2 GiB).
        let end = end as usize;
        self.read_up_to(page, end, &mut data)?;
        Node::new(page, header, data.into())
    }

    /// Extends `data`, which holds the start of `page`, to `end` bytes.
    fn read_up_to(&self, page: u64, end: usize, data: &mut Vec<u8>) -> Result<(), Error> {
        let loaded = data.len();
        if end > loaded {
            data.resize(end, 0);
            self.read(page, loaded as u64, &mut data[loaded..])?;
        }
        Ok(())
    }
}

/// Returns the newer of the valid meta pages. The second one starts one page size into the file, and that size is read
/// from the first one. If the first is invalid, every supported size is tried.
fn newest_meta<R: ReadAt>(file: &R, file_bytes: u64) -> Result<Meta, Error> {
    // The outer error is an I/O failure. The inner one says why there is no valid meta page at `offset`.
    let meta_at = |offset: u64| -> Result<Result<Meta, String>, Error> {
        let mut page = [0; PAGE_HEADER_BYTES + META_BYTES];
        if file_bytes < offset + page.len() as u64 {
            return Ok(Err("behind the end of the file".to_owned()));
        }
        file.read_at_exactly(&mut page, offset)
            .map_err(Error::io("read a meta page"))?;
        Ok(Meta::parse(&page[PAGE_HEADER_BYTES..]).and_then(|meta| {
            if offset == 0 || offset == u64::from(meta.page_bytes) {
                Ok(meta)
            } else {
                Err(format!(
                    "at byte {offset}, with pages of {}",
                    meta.page_bytes
                ))
            }
        }))
    };

    let first_problem = match meta_at(0)? {
        Ok(first) => {
            let second = meta_at(u64::from(first.page_bytes))?;
            let newer = second
                .ok()
                .filter(|second| second.transaction > first.transaction);
            return Ok(newer.unwrap_or(first));
        }
        Err(problem) => problem,
    };

    let mut offset = MIN_PAGE_BYTES;
    while offset <= MAX_PAGE_BYTES {
        if let Ok(second) = meta_at(offset)? {
            return Ok(second);
        }
        offset *= 2;
    }
    Err(Error::NoMeta(format!(
        "the first: {first_problem}; no second one at any page size"
    )))
}

/// Parses the bucket header in `row`. Fails if the row is not a bucket, which every row of the root bucket must be.
pub(crate) fn parse_bucket_header(row: &Row) -> Result<BucketHeader, Error> {
    let header = BucketHeader::parse(&row.value).filter(|_| row.is_bucket);
    header.ok_or_else(|| {
        let key = format_key(&row.key);
        Error::damaged(row.page, format!("its row {key} is no bucket"))
    })
}

/// A callback for each page that a walk reaches, before the page's content is walked.
pub(crate) trait PageVisitor: FnMut(&Node) -> Result<(), Error> {}
impl<F: FnMut(&Node) -> Result<(), Error>> PageVisitor for F {}

fn visit_nothing(_: &Node) -> Result<(), Error> {
    Ok(())
}

/// A walk over all rows of one tree.
#[derive(Debug)]
pub(crate) struct Walk<'a, R> {
    database: &'a Database<R>,
    /// The path from the root to the current page.
    stack: Vec<PathNode>,
}

#[derive(Debug)]
struct PathNode {
    node: Node,
    /// The position of the next element to visit.
    next_position: usize,
    /// The exclusive upper bound for the keys in this page, if it has one.
    upper_key: Option<Bytes>,
}

impl<'a, R: ReadAt> Walk<'a, R> {
    fn from_page(
        database: &'a Database<R>,
        page: u64,
        visit: &mut impl PageVisitor,
    ) -> Result<Self, Error> {
        // The caller has checked the root's bounds, so the referring page (0) is never reported.
        let node = database.node(0, page)?;
        visit(&node)?;
        if node.is_branch() && node.count() == 0 {
            return Err(Error::damaged(page, "is a branch without children"));
        }
        Ok(Self::from_node(database, node))
    }

    fn from_node(database: &'a Database<R>, node: Node) -> Self {
        let current = PathNode {
            node,
            next_position: 0,
            upper_key: None,
        };
        Self {
            database,
            stack: vec![current],
        }
    }

    /// Starts a walk over the bucket that `row` holds.
    pub(crate) fn new(
        database: &'a Database<R>,
        row: &Row,
        header: BucketHeader,
        visit: &mut impl PageVisitor,
    ) -> Result<Self, Error> {
        if header.root == 0 {
            // An inline bucket has no page of its own: its leaf follows the header in the row's value.
            let node = Node::inline(row.page, row.value.slice(BUCKET_HEADER_BYTES..))?;
            return Ok(Self::from_node(database, node));
        }
        database.check_in_bounds(row.page, "bucket's root", header.root, 1)?;
        Self::from_page(database, header.root, visit)
    }

    /// The next row, in the order of keys.
    pub(crate) fn next(&mut self, visit: &mut impl PageVisitor) -> Result<Option<Row>, Error> {
        loop {
            let Some(current) = self.stack.last_mut() else {
                return Ok(None);
            };
            let i = current.next_position;
            if i == current.node.count() {
                self.stack.pop();
                continue;
            }
            current.next_position += 1;
            if !current.node.is_branch() {
                return Ok(Some(current.node.row(i)));
            }
            // A child's keys are below the next child's first key. The last child inherits the branch's bound.
            let upper_key = if i + 1 < current.node.count() {
                Some(current.node.key(i + 1))
            } else {
                current.upper_key.clone()
            };
            let lower_key = current.node.key(i);
            let child = current.node.child(i);
            self.descend(child, &lower_key, upper_key, visit)?;
        }
    }

    /// Skips all rows but the last, and reads only the pages on the path to it.
    fn skip_to_last(&mut self, visit: &mut impl PageVisitor) -> Result<(), Error> {
        while let Some(current) = self.stack.last_mut() {
            let Some(last) = current.node.count().checked_sub(1) else {
                return Ok(());
            };
            if !current.node.is_branch() {
                current.next_position = last;
                return Ok(());
            }
            // Mark the branch as finished, because its last child is entered right here.
            current.next_position = last + 1;
            let lower_key = current.node.key(last);
            let child = current.node.child(last);
            let upper_key = current.upper_key.clone();
            self.descend(child, &lower_key, upper_key, visit)?;
        }
        Ok(())
    }

    /// Reads the child `page`, checks that its keys are in `lower_key..upper_key`, and makes it the current page.
    fn descend(
        &mut self,
        page: u64,
        lower_key: &[u8],
        upper_key: Option<Bytes>,
        visit: &mut impl PageVisitor,
    ) -> Result<(), Error> {
        let parent = self
            .stack
            .last()
            .map_or(0, |current| current.node.page_id());
        if self
            .stack
            .iter()
            .any(|current| current.node.page_id() == page)
        {
            let problem = format!("names page {page}, which is its own ancestor");
            return Err(Error::damaged(parent, problem));
        }
        if self.stack.len() == MAX_DEPTH {
            let problem = format!("is below {MAX_DEPTH} others");
            return Err(Error::damaged(page, problem));
        }
        let node = self.database.node(parent, page)?;
        visit(&node)?;
        node.check_range(lower_key, upper_key.as_deref())?;
        self.stack.push(PathNode {
            node,
            next_position: 0,
            upper_key,
        });
        Ok(())
    }
}

/// An iterator over the keys and values of one bucket. It ends after the first error.
#[derive(Debug)]
pub struct Rows<'a, R> {
    walk: Option<Walk<'a, R>>,
    bucket: String,
}

impl<R: ReadAt> Iterator for Rows<'_, R> {
    type Item = Result<(Bytes, Bytes), Error>;

    fn next(&mut self) -> Option<Self::Item> {
        let item = match self.walk.as_mut()?.next(&mut visit_nothing) {
            Ok(None) => return None,
            Ok(Some(row)) if row.is_bucket => Err(Error::Unsupported(format!(
                "bucket {} holds another bucket, {}",
                self.bucket,
                format_key(&row.key)
            ))),
            Ok(Some(row)) => Ok((row.key, row.value)),
            Err(error) => Err(error),
        };
        if item.is_err() {
            self.walk = None;
        }
        Some(item)
    }

    /// Jumps to the last row without reading the rows before it.
    fn last(mut self) -> Option<Self::Item> {
        match self.walk.as_mut()?.skip_to_last(&mut visit_nothing) {
            Ok(()) => self.next(),
            Err(error) => Some(Err(error)),
        }
    }
}
