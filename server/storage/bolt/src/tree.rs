//! How rows become pages. Both passes run this code, the first with lengths only, so what the first one counts is what
//! the second one writes.
//!
//! Rows fill a leaf. A full leaf is emitted, gets the next page number, and becomes a row (first key, page) of the
//! branch above, which fills up in turn. So one page of each level is in memory.
//!
//! A leaf takes further pages until its bucket wastes little enough. So the bytes of a bucket's rows bound its pages,
//! whatever the length of each row: [`max_pages`].
//!
//! Every branch gets at least two children: bbolt panics when an only child becomes small enough to be merged with its
//! neighbour. A full branch therefore holds back its last child, so that the next branch has two.

use std::{mem, ops::Range};

use crate::{
    Error,
    format::{
        BRANCH_PAGE, ELEMENT, HEADER, LEAF_PAGE, MAX_FILE_BYTES, MAX_ROW_BYTES, META_PAGES,
        PAGE_BYTES, PageHeader,
    },
};

/// Fewest children of a branch.
const MIN_CHILDREN: usize = 2;
/// The leaves of a bucket have at most one byte of headers and padding for this many bytes of rows. A leaf therefore ends
/// after about this many pages at the latest.
const ROW_BYTES_PER_WASTED_BYTE: u64 = 32;
/// Longest key for which [`max_pages`] holds: a branch of one page has room for four.
pub(crate) const MAX_SHORT_KEY_BYTES: usize = 1000;

/// The bytes that leaves may take for `row_bytes` of elements, keys and values.
fn leaf_budget(row_bytes: u64) -> u64 {
    row_bytes.saturating_add(row_bytes / ROW_BYTES_PER_WASTED_BYTE)
}

/// The most pages that a tree takes for `row_bytes` of elements, keys and values, if no key is longer than `key_bytes`.
pub(crate) fn max_pages(row_bytes: u64, key_bytes: usize) -> u64 {
    // The last leaf ends with the rows, and not when the budget allows it.
    let leaves = leaf_budget(row_bytes) / PAGE_BYTES as u64 + 2;
    // A full branch holds back its last child.
    let children = ((PAGE_BYTES - HEADER) / (ELEMENT + key_bytes) - 1) as u64;
    let mut level = leaves;
    let mut pages = leaves;
    while level > 1 {
        level = level.div_ceil(children);
        pages += level;
    }
    pages
}

/// What differs between the passes.
pub(crate) trait Pass {
    /// A key or a value: its length, or its bytes.
    type Data<'a>: Copy;
    fn bytes(data: Self::Data<'_>) -> usize;
    /// Appends a key or value to a page's data.
    fn append_data(data: Self::Data<'_>, payload: &mut Vec<u8>);
    /// Reads it back from there.
    fn read_data(payload: &[u8], range: Range<usize>) -> Self::Data<'_>;
    /// Takes a page that is complete.
    fn page(&mut self, id: u64, builder: &PageBuilder) -> Result<(), Error>;
    /// Takes pages that stay free.
    fn free_pages(&mut self, count: u64) -> Result<(), Error>;
}

/// One element, and where its key and value begin in what the page keeps.
#[derive(Clone, Copy, Debug)]
struct Element {
    flags: u32,
    offset: usize,
    key: usize,
    value: usize,
    /// Of a branch.
    child: u64,
}

/// A leaf or branch that fills up.
#[derive(Debug)]
pub(crate) struct PageBuilder {
    kind: u16,
    elements: Vec<Element>,
    /// Keys and values, in the second pass.
    payload: Vec<u8>,
    /// How many bytes these have, in both passes.
    data: usize,
}

impl PageBuilder {
    fn new(kind: u16) -> Self {
        Self {
            kind,
            elements: Vec::new(),
            payload: Vec::new(),
            data: 0,
        }
    }

    fn bytes(&self) -> usize {
        HEADER + ELEMENT * self.elements.len() + self.data
    }

    /// How many pages it takes.
    pub(crate) fn pages(&self) -> u64 {
        self.bytes().div_ceil(PAGE_BYTES) as u64
    }

    fn push<P: Pass>(&mut self, flags: u32, key: P::Data<'_>, value: P::Data<'_>) {
        let element = Element {
            flags,
            offset: self.data,
            key: P::bytes(key),
            value: P::bytes(value),
            child: 0,
        };
        self.elements.push(element);
        self.data += element.key + element.value;
        P::append_data(key, &mut self.payload);
        P::append_data(value, &mut self.payload);
    }

    fn push_child<P: Pass>(&mut self, key: P::Data<'_>, child: u64) {
        self.elements.push(Element {
            flags: 0,
            offset: self.data,
            key: P::bytes(key),
            value: 0,
            child,
        });
        self.data += P::bytes(key);
        P::append_data(key, &mut self.payload);
    }

    /// The first key. Never called on an empty draft.
    fn first<P: Pass>(&self) -> P::Data<'_> {
        let bytes = self.elements.first().map_or(0, |element| element.key);
        P::read_data(&self.payload, 0..bytes)
    }

    /// Takes the last child of a branch away, into one of its own.
    fn split_last<P: Pass>(&mut self) -> Self {
        let mut last = PageBuilder::new(self.kind);
        if let Some(Element {
            offset, key, child, ..
        }) = self.elements.pop()
        {
            last.push_child::<P>(P::read_data(&self.payload, offset..offset + key), child);
            self.data = offset;
            self.payload.truncate(offset);
        }
        last
    }

    /// For the next page, in the same memory.
    fn clear(&mut self) {
        self.elements.clear();
        self.payload.clear();
        self.data = 0;
    }

    /// The keys and values, which follow the elements. Only for the second pass.
    pub(crate) fn payload(&self) -> &[u8] {
        &self.payload
    }

    /// The number of zeros that fill its last page.
    pub(crate) fn padding(&self) -> usize {
        self.pages() as usize * PAGE_BYTES - self.bytes()
    }

    /// The header and the elements, as they lie in the file.
    pub(crate) fn put_head(&self, id: u64, out: &mut Vec<u8>) {
        let count = self.elements.len();
        let header = PageHeader {
            id,
            kind: self.kind,
            // The longest leaf of short rows has under 10,000 elements.
            count: count as u16,
            overflow: (self.pages() - 1) as u32,
        };
        header.put(out);
        for (i, element) in self.elements.iter().enumerate() {
            let position = (ELEMENT * (count - i) + element.offset) as u32;
            let key = element.key as u32;
            let child = element.child;
            let words = if self.kind == LEAF_PAGE {
                [element.flags, position, key, element.value as u32]
            } else {
                [position, key, child as u32, (child >> 32) as u32]
            };
            out.extend_from_slice(words.map(u32::to_le_bytes).as_flattened());
        }
    }
}

/// Gives pages their numbers, in the order in which they are emitted.
pub(crate) struct Pages<P> {
    pub(crate) pass: P,
    next: u64,
    failed: bool,
}

impl<P: Pass> Pages<P> {
    /// The first page that it emits is the one behind the freelist.
    pub(crate) fn new(pass: P) -> Self {
        Self {
            pass,
            next: META_PAGES + 1,
            failed: false,
        }
    }

    /// The number of the page that is emitted next.
    pub(crate) fn next(&self) -> u64 {
        self.next
    }

    /// Emits a page and returns its number. After an error no further page is accepted: that page's content is lost.
    pub(crate) fn emit(&mut self, builder: &PageBuilder) -> Result<u64, Error> {
        let id = self.next;
        self.advance(id + builder.pages(), |pass| pass.page(id, builder))?;
        Ok(id)
    }

    /// Leaves the pages before page `end` free.
    pub(crate) fn skip_to(&mut self, end: u64) -> Result<(), Error> {
        let count = end.checked_sub(self.next).ok_or_else(|| overrun(end));
        self.advance(end, |pass| pass.free_pages(count?))
    }

    fn advance(
        &mut self,
        end: u64,
        write: impl FnOnce(&mut P) -> Result<(), Error>,
    ) -> Result<(), Error> {
        if self.failed {
            return Err(Error::Failed);
        }
        let emitted = if end > MAX_FILE_BYTES / PAGE_BYTES as u64 {
            Err(Error::Refused(format!(
                "the file would be longer than {MAX_FILE_BYTES} bytes"
            )))
        } else {
            write(&mut self.pass)
        };
        self.failed = emitted.is_err();
        emitted?;
        self.next = end;
        Ok(())
    }
}

/// The error for rows that do not end before page `end`.
pub(crate) fn overrun(end: u64) -> Error {
    Error::PlanDiffers(format!(
        "they take more than the {end} pages that were planned for them"
    ))
}

/// The rows of one bucket.
pub(crate) struct Tree {
    leaf: PageBuilder,
    /// One for each level, starting right above the leaves.
    branches: Vec<PageBuilder>,
    /// The bytes of all rows with their elements, and the pages of the emitted leaves.
    row_bytes: u64,
    leaf_pages: u64,
}

impl Tree {
    pub(crate) fn new() -> Self {
        Self {
            leaf: PageBuilder::new(LEAF_PAGE),
            branches: Vec::new(),
            row_bytes: 0,
            leaf_pages: 0,
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.leaf.elements.is_empty()
    }

    /// Adds a row.
    pub(crate) fn row<P: Pass>(
        &mut self,
        pages: &mut Pages<P>,
        flags: u32,
        key: P::Data<'_>,
        value: P::Data<'_>,
    ) -> Result<(), Error> {
        let row = ELEMENT + P::bytes(key) + P::bytes(value);
        if !self.is_empty() && self.ends_leaf(row) {
            let mut full = mem::replace(&mut self.leaf, PageBuilder::new(LEAF_PAGE));
            self.leaf_pages += full.pages();
            let id = pages.emit(&full)?;
            self.add_child(pages, 0, full.first::<P>(), id)?;
            full.clear();
            self.leaf = full;
        }
        self.leaf.push::<P>(flags, key, value);
        self.row_bytes += row as u64;
        Ok(())
    }

    /// Whether a row of `row` bytes begins the next leaf.
    fn ends_leaf(&self, row: usize) -> bool {
        let pages = self.leaf.pages();
        let bytes_with_row = self.leaf.bytes() + row;
        let is_full = bytes_with_row as u64 > pages * PAGE_BYTES as u64;
        let leaf_bytes = (self.leaf_pages + pages) * PAGE_BYTES as u64;
        // The budget of a row that long pays for this leaf too.
        is_full && (leaf_bytes <= leaf_budget(self.row_bytes) || bytes_with_row > MAX_ROW_BYTES)
    }

    /// Adds a page to the branch above it.
    fn add_child<P: Pass>(
        &mut self,
        pages: &mut Pages<P>,
        level: usize,
        key: P::Data<'_>,
        id: u64,
    ) -> Result<(), Error> {
        if level == self.branches.len() {
            self.branches.push(PageBuilder::new(BRANCH_PAGE));
        }
        let branch = &mut self.branches[level];
        let fits = branch.bytes() + ELEMENT + P::bytes(key) <= PAGE_BYTES;
        // With keys so long that it cannot be split it grows beyond a page, as in bbolt.
        if fits || branch.elements.len() <= MIN_CHILDREN {
            branch.push_child::<P>(key, id);
            return Ok(());
        }
        let mut next = branch.split_last::<P>();
        next.push_child::<P>(key, id);
        let full = mem::replace(branch, next);
        let id = pages.emit(&full)?;
        self.add_child(pages, level + 1, full.first::<P>(), id)
    }

    /// Emits all pages but the root, which it returns.
    pub(crate) fn close<P: Pass>(mut self, pages: &mut Pages<P>) -> Result<PageBuilder, Error> {
        let mut builder = self.leaf;
        self.leaf = PageBuilder::new(LEAF_PAGE);
        let mut level = 0;
        // Every level but the top one has already emitted a page, so the branch above gets at least two children.
        while level < self.branches.len() {
            let id = pages.emit(&builder)?;
            self.add_child(pages, level, builder.first::<P>(), id)?;
            builder = mem::replace(&mut self.branches[level], PageBuilder::new(BRANCH_PAGE));
            level += 1;
        }
        Ok(builder)
    }
}
