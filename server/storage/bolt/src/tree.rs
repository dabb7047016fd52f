//! How rows become pages. The planning pass runs this code with lengths only, and the writing pass with the data. So
//! the plan matches the written file.
//!
//! Rows fill a leaf. A full leaf is emitted, gets the next page number, and becomes a row (first key, page) of the
//! branch above, which fills up in turn. So one page of each level is in memory.
//!
//! A leaf gets overflow pages rather than ending with much padding. So the total size of a bucket's rows bounds its
//! number of pages, whatever the length of each row: see [`max_pages`].
//!
//! Every branch gets at least two children: bbolt panics when an only child becomes small enough to be merged with its
//! neighbour. A full branch therefore holds back its last child, so that the next branch has two.

use std::{mem, ops::Range};

use crate::{
    Error,
    format::{
        BRANCH_PAGE, ELEMENT_BYTES, LEAF_PAGE, MAX_FILE_BYTES, MAX_ROW_BYTES, META_PAGES,
        PAGE_BYTES, PAGE_HEADER_BYTES, PageHeader,
    },
};

/// Fewest children of a branch.
const MIN_CHILDREN: usize = 2;
/// The leaves of a bucket have at most one byte of headers and padding for every 32 bytes of rows. A leaf wastes less
/// than a page, so it can always end after about 32 pages.
const ROW_BYTES_PER_WASTED_BYTE: u64 = 32;
/// The longest key for which [`max_pages`] holds: four such keys still fit into a branch of one page.
pub(crate) const MAX_SHORT_KEY_BYTES: usize = 1000;

/// The bytes that leaves may take for `row_bytes` of elements, keys and values.
fn leaf_budget(row_bytes: u64) -> u64 {
    row_bytes.saturating_add(row_bytes / ROW_BYTES_PER_WASTED_BYTE)
}

/// The most pages that a tree takes for `row_bytes` of elements, keys and values, if no key is longer than `key_len`.
pub(crate) fn max_pages(row_bytes: u64, key_len: usize) -> u64 {
    // Two extra pages cover the bucket's last leaf, which has no further rows to fill it and may exceed the budget.
    let leaves = leaf_budget(row_bytes) / PAGE_BYTES as u64 + 2;
    // A full branch holds back its last child.
    let children_per_branch =
        ((PAGE_BYTES - PAGE_HEADER_BYTES) / (ELEMENT_BYTES + key_len) - 1) as u64;
    let mut pages_in_level = leaves;
    let mut pages = leaves;
    while pages_in_level > 1 {
        pages_in_level = pages_in_level.div_ceil(children_per_branch);
        pages += pages_in_level;
    }
    pages
}

/// The operations that differ between the planning pass and the writing pass.
pub(crate) trait Pass {
    /// A key or a value: only its length when planning, and its bytes when writing.
    type Data<'a>: Copy;
    /// The length of a key or value.
    fn data_len(data: Self::Data<'_>) -> usize;
    /// Appends a key or value to a page's data.
    fn append_data(data: Self::Data<'_>, payload: &mut Vec<u8>);
    /// Returns the key or value at `range` of a page's data.
    fn slice_data(payload: &[u8], range: Range<usize>) -> Self::Data<'_>;
    /// Outputs a complete leaf or branch as the page `id`.
    fn write_page(&mut self, id: u64, builder: &PageBuilder) -> Result<(), Error>;
    /// Outputs `count` unused pages.
    fn write_unused_pages(&mut self, count: u64) -> Result<(), Error>;
}

/// One row of a leaf, or one child of a branch.
#[derive(Clone, Copy, Debug)]
struct Element {
    flags: u32,
    /// Where the key starts in the page's payload. The value follows it.
    offset: usize,
    key_len: usize,
    value_len: usize,
    /// The child's page number. Only a branch has children.
    child: u64,
}

/// A leaf or branch that is being filled.
#[derive(Debug)]
pub(crate) struct PageBuilder {
    kind: u16,
    elements: Vec<Element>,
    /// The keys and values. It stays empty in the planning pass.
    payload: Vec<u8>,
    /// The length of the keys and values, which both passes count.
    payload_bytes: usize,
}

impl PageBuilder {
    fn new(kind: u16) -> Self {
        Self {
            kind,
            elements: Vec::new(),
            payload: Vec::new(),
            payload_bytes: 0,
        }
    }

    fn byte_len(&self) -> usize {
        PAGE_HEADER_BYTES + ELEMENT_BYTES * self.elements.len() + self.payload_bytes
    }

    /// The number of pages that it takes, including overflow pages.
    pub(crate) fn page_count(&self) -> u64 {
        self.byte_len().div_ceil(PAGE_BYTES) as u64
    }

    /// Adds a row to a leaf.
    fn push<P: Pass>(&mut self, flags: u32, key: P::Data<'_>, value: P::Data<'_>) {
        let element = Element {
            flags,
            offset: self.payload_bytes,
            key_len: P::data_len(key),
            value_len: P::data_len(value),
            child: 0,
        };
        self.elements.push(element);
        self.payload_bytes += element.key_len + element.value_len;
        P::append_data(key, &mut self.payload);
        P::append_data(value, &mut self.payload);
    }

    /// Adds to a branch the page `child`, whose first key is `key`.
    fn push_child<P: Pass>(&mut self, key: P::Data<'_>, child: u64) {
        self.elements.push(Element {
            flags: 0,
            offset: self.payload_bytes,
            key_len: P::data_len(key),
            value_len: 0,
            child,
        });
        self.payload_bytes += P::data_len(key);
        P::append_data(key, &mut self.payload);
    }

    /// The first key. The page must not be empty.
    fn first_key<P: Pass>(&self) -> P::Data<'_> {
        let bytes = self.elements.first().map_or(0, |element| element.key_len);
        P::slice_data(&self.payload, 0..bytes)
    }

    /// Moves the last child of this branch into a new branch, and returns that.
    fn split_last<P: Pass>(&mut self) -> Self {
        let mut last = PageBuilder::new(self.kind);
        if let Some(Element {
            offset,
            key_len,
            child,
            ..
        }) = self.elements.pop()
        {
            last.push_child::<P>(
                P::slice_data(&self.payload, offset..offset + key_len),
                child,
            );
            self.payload_bytes = offset;
            self.payload.truncate(offset);
        }
        last
    }

    /// Empties the builder for the next page, and keeps its allocations.
    fn clear(&mut self) {
        self.elements.clear();
        self.payload.clear();
        self.payload_bytes = 0;
    }

    /// The keys and values, which follow the elements. They exist only in the writing pass.
    pub(crate) fn payload(&self) -> &[u8] {
        &self.payload
    }

    /// The number of zeros that fill its last page.
    pub(crate) fn padding(&self) -> usize {
        self.page_count() as usize * PAGE_BYTES - self.byte_len()
    }

    /// Appends the encoded page header and elements to `out`.
    pub(crate) fn encode_header_and_elements(&self, id: u64, out: &mut Vec<u8>) {
        let count = self.elements.len();
        let header = PageHeader {
            id,
            kind: self.kind,
            // The cast is safe: even the longest leaf of short rows has under 10,000 elements.
            count: count as u16,
            overflow: (self.page_count() - 1) as u32,
        };
        header.encode(out);
        for (i, element) in self.elements.iter().enumerate() {
            // The distance from this element to its key: the remaining elements, and then the earlier payload.
            let position = (ELEMENT_BYTES * (count - i) + element.offset) as u32;
            let key_len = element.key_len as u32;
            let child = element.child;
            let words = if self.kind == LEAF_PAGE {
                [element.flags, position, key_len, element.value_len as u32]
            } else {
                // The child's 64-bit page number is two little-endian words.
                [position, key_len, child as u32, (child >> 32) as u32]
            };
            out.extend_from_slice(words.map(u32::to_le_bytes).as_flattened());
        }
    }
}

/// Gives pages their numbers, in the order in which they are emitted.
pub(crate) struct Pages<P> {
    pub(crate) pass: P,
    next_id: u64,
    /// Whether writing a page has failed.
    failed: bool,
}

impl<P: Pass> Pages<P> {
    /// Numbering starts after the meta pages and the freelist.
    pub(crate) fn new(pass: P) -> Self {
        Self {
            pass,
            next_id: META_PAGES + 1,
            failed: false,
        }
    }

    /// The number of the page that is emitted next.
    pub(crate) fn next_page_id(&self) -> u64 {
        self.next_id
    }

    /// Emits a page and returns its number. After an error no further page is accepted: that page's content is lost.
    pub(crate) fn emit(&mut self, builder: &PageBuilder) -> Result<u64, Error> {
        let id = self.next_id;
        self.advance(id + builder.page_count(), |pass| {
            pass.write_page(id, builder)
        })?;
        Ok(id)
    }

    /// Leaves the pages before page `end` free.
    pub(crate) fn skip_to(&mut self, end: u64) -> Result<(), Error> {
        let count = end
            .checked_sub(self.next_id)
            .ok_or_else(|| overrun_error(end));
        self.advance(end, |pass| pass.write_unused_pages(count?))
    }

    /// Runs `write` and moves on to the page `end`, unless the file would be too long or an earlier write has failed.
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
        self.next_id = end;
        Ok(())
    }
}

/// The error for rows that do not end before page `end`.
pub(crate) fn overrun_error(end: u64) -> Error {
    Error::PlanDiffers(format!(
        "they take more than the {end} pages that were planned for them"
    ))
}

/// The rows of one bucket.
pub(crate) struct Tree {
    leaf: PageBuilder,
    /// The branch that is being filled at each level, starting right above the leaves.
    branches: Vec<PageBuilder>,
    /// The bytes of all rows so far, including their elements.
    row_bytes: u64,
    /// The pages of the leaves that were already emitted.
    leaf_page_count: u64,
}

impl Tree {
    pub(crate) fn new() -> Self {
        Self {
            leaf: PageBuilder::new(LEAF_PAGE),
            branches: Vec::new(),
            row_bytes: 0,
            leaf_page_count: 0,
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.leaf.elements.is_empty()
    }

    /// Adds a row. If the current leaf ends before it, that leaf is emitted first.
    pub(crate) fn row<P: Pass>(
        &mut self,
        pages: &mut Pages<P>,
        flags: u32,
        key: P::Data<'_>,
        value: P::Data<'_>,
    ) -> Result<(), Error> {
        let row_bytes = ELEMENT_BYTES + P::data_len(key) + P::data_len(value);
        if !self.is_empty() && self.ends_leaf(row_bytes) {
            let mut full = mem::replace(&mut self.leaf, PageBuilder::new(LEAF_PAGE));
            self.leaf_page_count += full.page_count();
            let id = pages.emit(&full)?;
            self.add_child(pages, 0, full.first_key::<P>(), id)?;
            // Reuse the full leaf's buffers for the next one.
            full.clear();
            self.leaf = full;
        }
        self.leaf.push::<P>(flags, key, value);
        self.row_bytes += row_bytes as u64;
        Ok(())
    }

    /// Whether a row of `row_bytes` must start a new leaf. It must if it would add a page to the current leaf, and
    /// ending that leaf here keeps the bucket within its budget of wasted space.
    fn ends_leaf(&self, row_bytes: usize) -> bool {
        let pages = self.leaf.page_count();
        let bytes_with_row = self.leaf.byte_len() + row_bytes;
        let is_full = bytes_with_row as u64 > pages * PAGE_BYTES as u64;
        let leaf_bytes = (self.leaf_page_count + pages) * PAGE_BYTES as u64;
        // bbolt cannot address more than MAX_ROW_BYTES in a leaf, so such a leaf ends regardless of the budget.
        is_full && (leaf_bytes <= leaf_budget(self.row_bytes) || bytes_with_row > MAX_ROW_BYTES)
    }

    /// Adds the page `id`, whose first key is `key`, to the branch at `level`. A full branch is emitted in turn.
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
        let fits = branch.byte_len() + ELEMENT_BYTES + P::data_len(key) <= PAGE_BYTES;
        // A branch with too few children to be split grows beyond a page, as in bbolt. Only very long keys cause that.
        if fits || branch.elements.len() <= MIN_CHILDREN {
            branch.push_child::<P>(key, id);
            return Ok(());
        }
        // Move the last child along, so that the next branch has at least two children.
        let mut next = branch.split_last::<P>();
        next.push_child::<P>(key, id);
        let full = mem::replace(branch, next);
        let id = pages.emit(&full)?;
        self.add_child(pages, level + 1, full.first_key::<P>(), id)
    }

    /// Emits all pages but the root, which it returns.
    pub(crate) fn close<P: Pass>(mut self, pages: &mut Pages<P>) -> Result<PageBuilder, Error> {
        let mut builder = self.leaf;
        self.leaf = PageBuilder::new(LEAF_PAGE);
        let mut level = 0;
        // Every level but the top one has already emitted a page, so the branch above gets at least two children.
        while level < self.branches.len() {
            let id = pages.emit(&builder)?;
            self.add_child(pages, level, builder.first_key::<P>(), id)?;
            builder = mem::replace(&mut self.branches[level], PageBuilder::new(BRANCH_PAGE));
            level += 1;
        }
        Ok(builder)
    }
}
