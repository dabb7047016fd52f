//! The file format: page headers, meta pages, bucket headers. All numbers are little-endian, as bbolt writes them on
//! every machine that Cairn runs on.
//!
//! A page starts with a header of 16 bytes: its number, its kind, the number of elements, and the number of overflow
//! pages. Then comes one element of 16 bytes for each row, and then the rows' keys and values, back to back. An element
//! holds the offset of its key, counted from the element itself. Pages 0 and 1 are meta pages; the valid one with the
//! higher transaction ID is current.

use bytes::{Buf, BufMut};

/// The page size of the files that this crate writes. It can also read files with other page sizes.
pub const PAGE_BYTES: usize = 4096;
/// Longest key, and longest name of a bucket.
pub const MAX_KEY_BYTES: usize = 32_768;
/// Longest value.
pub const MAX_VALUE_BYTES: usize = (1 << 31) - 2;
/// Maximum distance from the start of a row's element to the end of its value: bbolt cannot address more.
pub const MAX_ROW_BYTES: usize = (1 << 31) - 1;
/// Longest file: the most that bbolt can map.
pub const MAX_FILE_BYTES: u64 = (1 << 48) - 1;
/// Maximum number of buckets in a file, which bounds the memory for a list of them. etcd has about ten.
pub const MAX_BUCKETS: usize = 4096;

/// The range of page sizes that can be read, all powers of two. It is wider than the 4 to 64 KiB of real systems.
pub(crate) const MIN_PAGE_BYTES: u64 = 1 << 10;
pub(crate) const MAX_PAGE_BYTES: u64 = 1 << 24;

/// Maximum size of a branch page. bbolt lets a branch outgrow its page only while it has up to five long keys.
pub(crate) const MAX_BRANCH_BYTES: u64 = MAX_PAGE_BYTES;

/// Bytes of a page's header.
pub(crate) const PAGE_HEADER_BYTES: usize = 16;
/// Bytes of an element, in both leaves and branches.
pub(crate) const ELEMENT_BYTES: usize = 16;
/// Bytes of a bucket's header, which is the value of a row with the flag [`BUCKET_FLAG`].
pub(crate) const BUCKET_HEADER_BYTES: usize = 16;
/// Bytes of a meta page's content, after its header.
pub(crate) const META_BYTES: usize = 64;

// The values of `PageHeader::kind`.
pub(crate) const BRANCH_PAGE: u16 = 0x01;
pub(crate) const LEAF_PAGE: u16 = 0x02;
pub(crate) const META_PAGE: u16 = 0x04;
pub(crate) const FREELIST_PAGE: u16 = 0x10;

/// Flag of a row whose value is a bucket.
pub(crate) const BUCKET_FLAG: u32 = 1;
/// The value of `Meta::freelist` when the file stores no freelist.
pub(crate) const NO_FREELIST: u64 = u64::MAX;
/// Pages 0 and 1 are meta pages.
pub(crate) const META_PAGES: u64 = 2;

const MAGIC: u32 = 0xED0C_DAED;
const VERSION: u32 = 2;
/// The offset of a meta page's checksum, which covers the bytes before it.
const CHECKSUM_OFFSET: usize = META_BYTES - 8;

/// What every page begins with.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct PageHeader {
    pub(crate) id: u64,
    pub(crate) kind: u16,
    /// The number of elements, or for a freelist the number of pages that it lists.
    pub(crate) count: u16,
    /// The number of following pages that belong to this one.
    pub(crate) overflow: u32,
}

impl PageHeader {
    /// Appends the encoded header to `out`.
    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        out.put_u64_le(self.id);
        out.put_u16_le(self.kind);
        out.put_u16_le(self.count);
        out.put_u32_le(self.overflow);
    }

    /// Parses the header at the start of `bytes`. Returns `None` when there are too few bytes.
    pub(crate) fn parse(bytes: &[u8]) -> Option<Self> {
        let mut bytes = bytes.get(..PAGE_HEADER_BYTES)?;
        Some(Self {
            id: bytes.get_u64_le(),
            kind: bytes.get_u16_le(),
            count: bytes.get_u16_le(),
            overflow: bytes.get_u32_le(),
        })
    }
}

/// Where a bucket's rows are.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct BucketHeader {
    /// Its root page; 0 for an inline bucket, whose page follows this header in the same value.
    pub(crate) root: u64,
    /// A counter that bbolt offers to applications. etcd does not use it.
    pub(crate) sequence: u64,
}

impl BucketHeader {
    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        out.put_u64_le(self.root);
        out.put_u64_le(self.sequence);
    }

    pub(crate) fn parse(bytes: &[u8]) -> Option<Self> {
        let mut bytes = bytes.get(..BUCKET_HEADER_BYTES)?;
        Some(Self {
            root: bytes.get_u64_le(),
            sequence: bytes.get_u64_le(),
        })
    }
}

/// One of the two meta pages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Meta {
    pub(crate) page_bytes: u32,
    /// The root bucket, which has one row for each top-level bucket.
    pub(crate) root_bucket: BucketHeader,
    /// The page of the freelist, or [`NO_FREELIST`].
    pub(crate) freelist: u64,
    /// All pages in use are below this one.
    pub(crate) high_water: u64,
    /// The ID of the transaction that wrote this meta page. Of the two meta pages, that with the higher ID is current.
    pub(crate) transaction: u64,
}

impl Meta {
    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        let start = out.len();
        out.put_u32_le(MAGIC);
        out.put_u32_le(VERSION);
        out.put_u32_le(self.page_bytes);
        // The flags field, which bbolt does not use.
        out.put_u32_le(0);
        self.root_bucket.encode(out);
        out.put_u64_le(self.freelist);
        out.put_u64_le(self.high_water);
        out.put_u64_le(self.transaction);
        let checksum = checksum(&out[start..]);
        out.put_u64_le(checksum);
    }

    /// Parses the bytes after the page's header. The error says why they are invalid.
    pub(crate) fn parse(bytes: &[u8]) -> Result<Self, String> {
        let Some(meta_bytes) = bytes.get(..META_BYTES) else {
            return Err("too short".to_owned());
        };

        let (mut fields, mut trailer) = meta_bytes.split_at(CHECKSUM_OFFSET);
        let stored = trailer.get_u64_le();
        let computed = checksum(fields);
        let magic = fields.get_u32_le();
        let version = fields.get_u32_le();
        if magic != MAGIC {
            return Err(format!("magic number {magic:#x}"));
        }
        if version != VERSION {
            return Err(format!("version {version}, only {VERSION} is known"));
        }
        if stored != computed {
            return Err("its checksum does not fit".to_owned());
        }

        let page_bytes = fields.get_u32_le();
        let supported_sizes = MIN_PAGE_BYTES..=MAX_PAGE_BYTES;
        if !page_bytes.is_power_of_two() || !supported_sizes.contains(&u64::from(page_bytes)) {
            return Err(format!("page size {page_bytes}"));
        }
        let _flags = fields.get_u32_le();
        Ok(Self {
            page_bytes,
            root_bucket: BucketHeader {
                root: fields.get_u64_le(),
                sequence: fields.get_u64_le(),
            },
            freelist: fields.get_u64_le(),
            high_water: fields.get_u64_le(),
            transaction: fields.get_u64_le(),
        })
    }
}

/// The 64-bit FNV-1a hash, which bbolt uses as the checksum of a meta page.
fn checksum(bytes: &[u8]) -> u64 {
    bytes.iter().fold(0xcbf2_9ce4_8422_2325, |sum, byte| {
        (sum ^ u64::from(*byte)).wrapping_mul(0x0000_0100_0000_01b3)
    })
}
