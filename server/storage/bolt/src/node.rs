//! Parses and validates one leaf or branch.
//!
//! Keys and values must be contiguous, as every version of bbolt writes them. So no element can claim the bytes of
//! another, and a page never yields more data than it holds.

use bytes::{Buf, Bytes};

use crate::{
    Error,
    error::format_key,
    format::{
        BRANCH_PAGE, BUCKET_FLAG, ELEMENT_BYTES, LEAF_PAGE, MAX_KEY_BYTES, MAX_ROW_BYTES,
        PAGE_HEADER_BYTES, PageHeader,
    },
};

/// A leaf or branch whose elements are in bounds and in order.
#[derive(Clone, Debug)]
pub(crate) struct Node {
    /// The node's page number. For an inline bucket, it is that of the leaf that holds the bucket.
    page: u64,
    header: PageHeader,
    data: Bytes,
}

/// A row of a leaf.
#[derive(Clone, Debug)]
pub(crate) struct Row {
    pub(crate) key: Bytes,
    pub(crate) value: Bytes,
    pub(crate) is_bucket: bool,
    /// The number of the page that holds the row.
    pub(crate) page: u64,
}

/// The fixed-size entry that describes one row of a leaf, or one child of a branch.
#[derive(Clone, Copy)]
struct Element {
    flags: u32,
    /// The offset of the key, counted from the start of this element.
    key_offset: u32,
    key_len: u32,
    value_len: u32,
    /// The child's page number. Only a branch has children.
    child: u64,
}

impl Element {
    /// Reads the element at `offset`, which must be in bounds.
    fn parse(header: &PageHeader, bytes: &[u8], offset: usize) -> Self {
        let mut bytes = &bytes[offset..offset + ELEMENT_BYTES];
        if header.kind == LEAF_PAGE {
            Self {
                flags: bytes.get_u32_le(),
                key_offset: bytes.get_u32_le(),
                key_len: bytes.get_u32_le(),
                value_len: bytes.get_u32_le(),
                child: 0,
            }
        } else {
            Self {
                flags: 0,
                key_offset: bytes.get_u32_le(),
                key_len: bytes.get_u32_le(),
                value_len: 0,
                child: bytes.get_u64_le(),
            }
        }
    }
}

/// The offset in a page with this header at which its elements end and its keys begin.
pub(crate) fn elements_end(header: &PageHeader) -> usize {
    PAGE_HEADER_BYTES + ELEMENT_BYTES * usize::from(header.count)
}

/// Checks all elements, and returns where the last key or value ends: at most at `capacity_bytes`, the number of bytes
/// that belong to the page. `head` must hold at least [`elements_end`] bytes.
pub(crate) fn data_end(
    page: u64,
    header: &PageHeader,
    head: &[u8],
    capacity_bytes: u64,
) -> Result<u64, Error> {
    let mut end = elements_end(header) as u64;
    for i in 0..usize::from(header.count) {
        let damaged = |problem: String| Err(Error::damaged(page, format!("element {i} {problem}")));
        let offset = PAGE_HEADER_BYTES + ELEMENT_BYTES * i;
        let element = Element::parse(header, head, offset);
        if element.flags & !BUCKET_FLAG != 0 {
            return damaged(format!("has the unknown flags {:#x}", element.flags));
        }
        if element.key_len == 0 || element.key_len as usize > MAX_KEY_BYTES {
            return damaged(format!("has a key of {} bytes", element.key_len));
        }
        if offset as u64 + u64::from(element.key_offset) != end {
            return damaged("does not point to the end of the one before".to_owned());
        }
        let row_bytes = u64::from(element.key_len) + u64::from(element.value_len);
        let distance_to_row_end = u64::from(element.key_offset) + row_bytes;
        if distance_to_row_end > MAX_ROW_BYTES as u64 || row_bytes > capacity_bytes - end {
            return damaged(format!("of {row_bytes} bytes reaches beyond the page"));
        }
        end += row_bytes;
    }
    Ok(end)
}

impl Node {
    /// Checks that the keys are in order. [`data_end`] must have succeeded, and `data` must hold the page up to there.
    pub(crate) fn new(page: u64, header: PageHeader, data: Bytes) -> Result<Self, Error> {
        let node = Self { page, header, data };
        for i in 1..node.count() {
            let previous_key = node.key_slice(i - 1);
            let key = node.key_slice(i);
            if previous_key >= key {
                let previous_key = format_key(previous_key);
                let key = format_key(key);
                let problem = format!("key {key} of element {i} is not behind {previous_key}");
                return Err(Error::damaged(page, problem));
            }
        }
        Ok(node)
    }

    /// The leaf in the value of an inline bucket, after the bucket's header.
    pub(crate) fn inline(page: u64, data: Bytes) -> Result<Self, Error> {
        let is_complete_leaf =
            |header: &PageHeader| header.kind == LEAF_PAGE && elements_end(header) <= data.len();
        let Some(header) = PageHeader::parse(&data).filter(is_complete_leaf) else {
            return Err(Error::damaged(
                page,
                "holds an inline bucket without a leaf",
            ));
        };
        // Validate the elements against the length of the value.
        data_end(page, &header, &data, data.len() as u64)?;
        Self::new(page, header, data)
    }

    pub(crate) fn page_id(&self) -> u64 {
        self.page
    }

    /// The number of pages that the node takes, including its overflow pages.
    pub(crate) fn page_count(&self) -> u64 {
        1 + u64::from(self.header.overflow)
    }

    pub(crate) fn is_branch(&self) -> bool {
        self.header.kind == BRANCH_PAGE
    }

    pub(crate) fn count(&self) -> usize {
        usize::from(self.header.count)
    }

    /// Returns element `i`, and the offset of its key in the page.
    fn element(&self, i: usize) -> (Element, usize) {
        let offset = PAGE_HEADER_BYTES + ELEMENT_BYTES * i;
        let element = Element::parse(&self.header, &self.data, offset);
        (element, offset + element.key_offset as usize)
    }

    fn key_slice(&self, i: usize) -> &[u8] {
        let (element, key_start) = self.element(i);
        &self.data[key_start..key_start + element.key_len as usize]
    }

    /// The key of element `i`. Here and in the following methods, `i` must be below the count.
    pub(crate) fn key(&self, i: usize) -> Bytes {
        let (element, key_start) = self.element(i);
        self.data
            .slice(key_start..key_start + element.key_len as usize)
    }

    /// The page that element `i` of a branch points to.
    pub(crate) fn child(&self, i: usize) -> u64 {
        let (element, _) = self.element(i);
        element.child
    }

    /// Row `i` of a leaf.
    pub(crate) fn row(&self, i: usize) -> Row {
        let (element, key_start) = self.element(i);
        let value_start = key_start + element.key_len as usize;
        Row {
            key: self.data.slice(key_start..value_start),
            value: self
                .data
                .slice(value_start..value_start + element.value_len as usize),
            is_bucket: element.flags & BUCKET_FLAG != 0,
            page: self.page,
        }
    }

    /// Rejects keys outside the range that the parent branch gives: `low <= key < high`.
    pub(crate) fn check_range(&self, low: &[u8], high: Option<&[u8]>) -> Result<(), Error> {
        let Some(last_position) = self.count().checked_sub(1) else {
            return Err(Error::damaged(self.page, "is empty, and no root"));
        };
        let first = self.key_slice(0);
        let last = self.key_slice(last_position);
        if first < low {
            let problem = format!(
                "its first key {} is before {}, with which its branch names it",
                format_key(first),
                format_key(low)
            );
            return Err(Error::damaged(self.page, problem));
        }
        match high {
            Some(high) if last >= high => {
                let last = format_key(last);
                let high = format_key(high);
                let problem = format!("its last key {last} is not before {high}, the next page's");
                Err(Error::damaged(self.page, problem))
            }
            _ => Ok(()),
        }
    }
}
