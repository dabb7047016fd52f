//! Damaged files must be refused with an error that names the page. They must never cause a panic, or work that is out
//! of proportion to the file's length.

use std::{cell::Cell, io};

use proptest::{collection, prelude::*};

use super::{Bucket, Content, bucket, numbered_rows, read, write};
use crate::{
    Database, Error, PAGE_BYTES, ReadAt,
    format::{BRANCH_PAGE, ELEMENT_BYTES, META_BYTES, Meta, PAGE_HEADER_BYTES},
};

/// The bytes of a meta page that its checksum covers. They follow the page header, and the checksum follows them.
const CHECKSUMMED_BYTES: usize = 56;
/// In a written file, the freelist follows the two meta pages.
const FREELIST_ID: usize = 2;
/// In a written file, the first leaf follows the freelist.
const FIRST_LEAF_ID: usize = 3;
/// The offset of the kind in a page header.
const KIND_OFFSET: usize = 8;
/// The offset of the two-byte element count in a page header.
const COUNT_OFFSET: usize = 10;
/// A file that counts the bytes read from it.
struct CountingFile<'a> {
    bytes: &'a [u8],
    bytes_read: Cell<usize>,
}

impl ReadAt for CountingFile<'_> {
    fn file_bytes(&self) -> io::Result<u64> {
        self.bytes.file_bytes()
    }

    fn read_at_exactly(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        self.bytes_read.set(self.bytes_read.get() + buffer.len());
        self.bytes.read_at_exactly(buffer, offset)
    }
}

/// Content with every structure of a file: a branch, leaves, a value of several pages, small buckets and an empty one.
fn content() -> Content {
    // Twelve of these rows fill a page.
    let mut rows = numbered_rows(36, 310);
    rows.insert(b"key000012".to_vec(), vec![3; 9000]);
    Content::from([
        (b"alarm".to_vec(), Bucket::new()),
        (b"key".to_vec(), rows),
        (b"lease".to_vec(), bucket([("a", ""), ("b", "x")])),
        (b"meta".to_vec(), bucket([("term", "12345678")])),
    ])
}

/// Checks and reads a file that may be damaged, and asserts that each step reads a bounded number of bytes.
fn read_all(bytes: &[u8]) -> Result<Content, Error> {
    let counted = CountingFile {
        bytes,
        bytes_read: Cell::new(0),
    };
    let read_since = |before: usize| counted.bytes_read.get() - before;
    let database = Database::open(&counted)?;
    // Opening reads only meta pages, and the check reads each page about once.
    assert!(read_since(0) < 2000);
    let before = counted.bytes_read.get();
    let checked = database.check();
    assert!(read_since(before) <= 2 * bytes.len());
    let before = counted.bytes_read.get();
    let content = read(&database);
    let buckets = database.buckets().map_or(0, |buckets| buckets.len());
    // Reading a bucket searches the root for its name, and then reads its tree.
    assert!(read_since(before) <= (3 + 3 * buckets) * bytes.len());
    // No bucket may yield more data than the file holds.
    if let Ok(content) = &content {
        let length: usize = content
            .values()
            .flatten()
            .map(|(key, value)| key.len() + value.len())
            .sum();
        assert!(length <= buckets * bytes.len());
    }
    checked?;
    content
}

/// Recomputes the checksums of both meta pages.
fn fix_checksums(file: &mut [u8]) {
    for page in [0, PAGE_BYTES] {
        let start = page + PAGE_HEADER_BYTES;
        let checksum_at = start + CHECKSUMMED_BYTES;

        // The checksum is the 64-bit FNV-1a hash.
        let mut sum = 0xcbf2_9ce4_8422_2325_u64;
        for byte in &file[start..checksum_at] {
            sum = (sum ^ u64::from(*byte)).wrapping_mul(0x0000_0100_0000_01b3);
        }
        file[checksum_at..checksum_at + 8].copy_from_slice(&sum.to_le_bytes());
    }
}

#[test]
fn flipped_bytes_cause_no_panic() {
    let content = content();
    let mut file = write(&content);
    let mut refused = 0;
    for offset in 0..file.len() {
        for mask in [0xff, 1 << (offset % 8)] {
            file[offset] ^= mask;
            match read_all(&file) {
                // Damage in a key, a value or unused space may go unnoticed: rows have no checksum.
                Ok(found) => assert_eq!(found.len(), content.len()),
                Err(_) => refused += 1,
            }
            file[offset] ^= mask;
        }
    }
    // Every flip in a page header, element, branch or bucket header is detected. There are over 1500 such flips.
    assert!(refused > 1500, "{refused}");
}

/// Flips each bit in both meta pages and repairs their checksums, so that the reader must validate the fields.
#[test]
fn flipped_meta_bits_are_refused_or_harmless() {
    let mut file = write(&content());
    for offset in PAGE_HEADER_BYTES..PAGE_HEADER_BYTES + CHECKSUMMED_BYTES {
        for bit in 0..8 {
            for page in [0, PAGE_BYTES] {
                file[page + offset] ^= 1 << bit;
            }
            fix_checksums(&mut file);
            // The flags (12..16) and the root's sequence (24..32) are unused. The transaction ID (48..56) only decides
            // which meta page is newer.
            let harmless = matches!(offset - PAGE_HEADER_BYTES, 12..16 | 24..32 | 48..56);
            assert_eq!(
                read_all(&file).is_ok(),
                harmless,
                "byte {offset}, bit {bit}"
            );
            for page in [0, PAGE_BYTES] {
                file[page + offset] ^= 1 << bit;
            }
        }
    }
}

#[test]
fn every_truncation_is_refused() {
    let file = write(&content());
    for length in 0..file.len() {
        let error = Database::open(&file[..length]).unwrap_err();
        // The first meta page needs its header and 64 bytes.
        if length < PAGE_HEADER_BYTES + META_BYTES {
            assert!(matches!(error, Error::NoMeta(_)), "{error}")
        } else {
            assert!(matches!(error, Error::Truncated { .. }), "{error}")
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(2000))]

    /// Writes random bytes and small page numbers at random offsets, so that pages refer to each other in all ways.
    #[test]
    fn random_damage_causes_no_panic(
        edits in collection::vec((any::<prop::sample::Index>(), 0..12u64, any::<u8>()), 1..20),
    ) {
        let mut file = write(&content());
        for (place, page, byte) in edits {
            let offset = place.index(file.len() - 8);
            // The lowest bit of `byte` selects the kind of damage.
            match byte & 1 {
                0 => file[offset] = byte,
                // Page numbers are stored at multiples of 8 bytes.
                _ => file[offset / 8 * 8..][..8].copy_from_slice(&page.to_le_bytes()),
            }
        }
        fix_checksums(&mut file);
        let _ = read_all(&file);
    }
}

/// Bytes of a page.
fn page_mut(file: &mut [u8], page: usize) -> &mut [u8] {
    &mut file[page * PAGE_BYTES..][..PAGE_BYTES]
}

/// The number of the first page of that kind.
fn find_page(file: &[u8], kind: u16) -> usize {
    let mut pages = file.chunks(PAGE_BYTES);
    let found = pages.position(|page| page[KIND_OFFSET..KIND_OFFSET + 2] == kind.to_le_bytes());
    found.unwrap()
}

/// Applies `damage`, which returns the page to blame, to a valid file. Returns the resulting error message, and the
/// text with which that message must name the page.
fn damage_and_read(damage: impl FnOnce(&mut Vec<u8>) -> usize) -> (String, String) {
    let mut file = write(&content());
    read_all(&file).unwrap();
    let page = damage(&mut file);
    fix_checksums(&mut file);
    let message = read_all(&file).unwrap_err().to_string();
    (message, format!("page {page} is damaged"))
}

/// Each case gives a part of the expected message, and a function that damages the file and returns the page to blame.
#[test]
fn damage_is_reported_with_its_page() {
    // Overwrites 8 bytes at `offset` of the page `number`, and returns that number.
    let set_u64 = |file: &mut [u8], number: usize, offset: usize, value: u64| {
        page_mut(file, number)[offset..offset + 8].copy_from_slice(&value.to_le_bytes());
        number
    };
    let high_water = write(&content()).len() / PAGE_BYTES;
    let branch = find_page(&write(&content()), BRANCH_PAGE);
    let assert_refused = |expected: &str, damage: &dyn Fn(&mut Vec<u8>) -> usize| {
        let (message, page_text) = damage_and_read(damage);
        assert!(message.contains(&page_text), "{message}, not {page_text}");
        assert!(message.contains(expected), "{message}, not {expected}");
        assert!(message.contains("another copy"), "{message}");
    };

    // Damage to a leaf's header: its page number, its kind (4 is a meta page), its overflow count, its element count.
    assert_refused("calls itself page 9999", &|file| {
        set_u64(file, FIRST_LEAF_ID, 0, 9999)
    });
    assert_refused("no leaf or branch", &|file| {
        page_mut(file, FIRST_LEAF_ID)[KIND_OFFSET] = 4;
        FIRST_LEAF_ID
    });
    assert_refused("has 4294967041 pages", &|file| {
        page_mut(file, FIRST_LEAF_ID)[13..16].fill(0xff);
        FIRST_LEAF_ID
    });
    assert_refused("has no room for", &|file| {
        page_mut(file, FIRST_LEAF_ID)[COUNT_OFFSET..COUNT_OFFSET + 2].fill(0xff);
        FIRST_LEAF_ID
    });
    // A leaf's element has 16 bytes, with the key's position at byte 4 and the key's length at byte 8.
    assert_refused("does not point to the end", &|file| {
        page_mut(file, FIRST_LEAF_ID)[PAGE_HEADER_BYTES + ELEMENT_BYTES + 4] += 1;
        FIRST_LEAF_ID
    });
    assert_refused("has a key of 0 bytes", &|file| {
        set_u64(file, FIRST_LEAF_ID, PAGE_HEADER_BYTES + 8, 0)
    });
    // The second key is made equal to the first.
    assert_refused("is not behind", &|file| {
        let leaf = page_mut(file, FIRST_LEAF_ID);
        let offset = leaf.windows(9).position(|key| key == b"key000001").unwrap();
        leaf[offset..offset + 9].copy_from_slice(b"key000000");
        FIRST_LEAF_ID
    });

    // A branch that points to itself, to one child twice, and out of the file. An element has its child at byte 8.
    assert_refused("its own ancestor", &|file| {
        set_u64(file, branch, PAGE_HEADER_BYTES + 8, branch as u64)
    });
    assert_refused("in use in two places", &|file| {
        set_u64(
            file,
            branch,
            PAGE_HEADER_BYTES + ELEMENT_BYTES + 8,
            FIRST_LEAF_ID as u64,
        );
        FIRST_LEAF_ID
    });
    assert_refused("its child is page 77", &|file| {
        set_u64(file, branch, PAGE_HEADER_BYTES + 8, 77)
    });
    // The branch's key for its first child is raised above that child's first key.
    assert_refused("its first key", &|file| {
        let keys = page_mut(file, branch);
        let offset = keys.windows(9).position(|key| key == b"key000000").unwrap();
        keys[offset + 8] = b'1';
        FIRST_LEAF_ID
    });

    // The freelist has the kind of a leaf (2).
    assert_refused("is no freelist", &|file| {
        page_mut(file, FREELIST_ID)[KIND_OFFSET] = 2;
        FREELIST_ID
    });
    // The freelist lists page 4, which is in use; a page beyond the file; and one page twice.
    assert_refused("in use and in the freelist", &|file| {
        page_mut(file, FREELIST_ID)[COUNT_OFFSET] = 1;
        set_u64(file, FREELIST_ID, PAGE_HEADER_BYTES, 4);
        4
    });
    assert_refused("its entry is page 500", &|file| {
        page_mut(file, FREELIST_ID)[COUNT_OFFSET] = 1;
        set_u64(file, FREELIST_ID, PAGE_HEADER_BYTES, 500)
    });
    assert_refused("names page 4 twice", &|file| {
        page_mut(file, FREELIST_ID)[COUNT_OFFSET] = 2;
        set_u64(file, FREELIST_ID, PAGE_HEADER_BYTES, 4);
        set_u64(file, FREELIST_ID, PAGE_HEADER_BYTES + 8, 4)
    });
    // A count of 0xffff means that the real count follows the header. Here the real count is impossibly large.
    assert_refused("no room for", &|file| {
        page_mut(file, FREELIST_ID)[COUNT_OFFSET..COUNT_OFFSET + 2].fill(0xff);
        set_u64(file, FREELIST_ID, PAGE_HEADER_BYTES, u64::MAX)
    });
    // A leaked page: the high-water mark, at byte 40 of each meta page, covers one more page that nothing refers to.
    assert_refused("neither in use nor in the freelist", &|file| {
        file.extend([0; PAGE_BYTES]);
        for meta in 0..2 {
            set_u64(file, meta, PAGE_HEADER_BYTES + 40, high_water as u64 + 1);
        }
        high_water
    });
}

/// Reading the rows finds the same faults as the check, where they affect rows, and stops there.
#[test]
fn rows_end_at_the_first_fault() {
    let mut file = write(&content());
    // The second leaf gets a wrong page number.
    page_mut(&mut file, 4)[0] = 99;
    let database = Database::open(file).unwrap();
    let rows: Vec<_> = database.rows(b"key").unwrap().collect();
    assert!(rows.len() > 2);
    assert!(rows.iter().take(rows.len() - 1).all(|row| row.is_ok()));
    let last = rows.last().unwrap().as_ref().unwrap_err();
    assert!(matches!(last, Error::Damaged { page: 4, .. }), "{last}");
}

#[test]
fn newer_valid_meta_page_wins() {
    let content = content();
    // Gives the two meta pages these transaction IDs, breaks the magic number of those marked as damaged, and returns
    // the transaction ID that the reader chooses.
    let open_with = |transactions: [u64; 2], damaged: [bool; 2]| {
        let mut file = write(&content);
        for (id, transaction) in transactions.into_iter().enumerate() {
            let transaction_field = PAGE_HEADER_BYTES + 48..PAGE_HEADER_BYTES + 56;
            page_mut(&mut file, id)[transaction_field].copy_from_slice(&transaction.to_le_bytes());
        }
        fix_checksums(&mut file);
        for (id, damaged) in damaged.into_iter().enumerate() {
            page_mut(&mut file, id)[PAGE_HEADER_BYTES] ^= u8::from(damaged);
        }
        Database::open(file).map(|database| {
            assert_eq!(read(&database).unwrap(), content);
            database.meta().transaction
        })
    };

    // open_with(transaction IDs of both meta pages, whether each is damaged)
    assert_eq!(open_with([6, 7], [false, false]).unwrap(), 7);
    assert_eq!(open_with([8, 7], [false, false]).unwrap(), 8);
    assert_eq!(open_with([8, 7], [true, false]).unwrap(), 7);
    assert_eq!(open_with([6, 7], [false, true]).unwrap(), 6);
    let error = open_with([6, 7], [true, true]).unwrap_err().to_string();
    assert!(error.contains("magic number 0xed0cdaec"), "{error}");
    assert!(error.contains("no bbolt file"), "{error}");
}

#[test]
fn meta_pages_of_other_formats_are_reported() {
    let file = write(&Content::new());
    let meta = &file[PAGE_HEADER_BYTES..PAGE_HEADER_BYTES + META_BYTES];
    assert_eq!(Meta::parse(meta).unwrap().page_bytes, 4096);
    let error_with_byte = |offset: usize, byte: u8| {
        let mut meta = meta.to_vec();
        meta[offset] = byte;
        Meta::parse(&meta).unwrap_err()
    };
    // Byte 4 is the version. Byte 33 is part of the freelist's page number, which the checksum covers.
    assert!(error_with_byte(4, 3).contains("version 3"));
    assert!(error_with_byte(33, 3).contains("checksum"));
    assert!(Meta::parse(&meta[1..]).unwrap_err().contains("too short"));
}

/// bbolt allows buckets inside buckets, but etcd has none. Such a file passes the check, but its rows cannot be read.
#[test]
fn nested_bucket_is_checked_but_not_read() {
    // An inline bucket: a header of 16 bytes, then a page header of kind 2, a leaf.
    let mut inline = vec![0; 32];
    inline[24] = 2;
    let rows = Bucket::from([(b"a".to_vec(), b"1".to_vec()), (b"b".to_vec(), inline)]);
    let mut file = write(&Content::from([(b"outer".to_vec(), rows)]));
    // Set the bucket flag in the second element, that of row "b".
    page_mut(&mut file, FIRST_LEAF_ID)[PAGE_HEADER_BYTES + ELEMENT_BYTES] = 1;
    let database = Database::open(file).unwrap();
    database.check().unwrap();
    let mut rows = database.rows(b"outer").unwrap();
    assert!(rows.next().unwrap().is_ok());
    let error = rows.next().unwrap().unwrap_err().to_string();
    assert!(
        error.contains(r#"bucket "outer" holds another bucket, "b""#),
        "{error}"
    );
    assert!(rows.next().is_none());
}

#[test]
fn root_with_plain_rows_is_refused() {
    let mut file = write(&Content::from([(b"b".to_vec(), bucket([("k", "v")]))]));
    // Page 4 is the root bucket. Clear the bucket flag of its only row.
    page_mut(&mut file, 4)[PAGE_HEADER_BYTES] = 0;
    let database = Database::open(file).unwrap();
    for result in [
        database.buckets().map(drop),
        database.rows(b"b").map(drop),
        database.check(),
    ] {
        let error = result.unwrap_err().to_string();
        assert!(
            error.contains(r#"page 4 is damaged: its row "b" is no bucket"#),
            "{error}"
        );
    }
}
