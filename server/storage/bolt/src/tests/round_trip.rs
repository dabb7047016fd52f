//! The reader finds what the writer wrote, in trees of all shapes.

use std::io::Write;

use proptest::{collection, prelude::*};

use super::{Bucket, Content, bucket, numbered_rows, read, write};
use crate::{
    Database, PAGE_BYTES,
    format::{BUCKET_HEADER_BYTES, BucketHeader},
    node::Node,
};

/// Asserts that `file` passes the check and holds `content`, and that no branch of its root bucket has only one child.
pub(super) fn assert_file_holds(file: &[u8], content: &Content) {
    let database = Database::open(file).unwrap();
    database.check().unwrap();
    assert_eq!(&read(&database).unwrap(), content);
    let mut visit = |node: &Node| {
        // bbolt panics when it shrinks the only child of a branch.
        assert!(!node.is_branch() || node.count() >= 2);
        Ok(())
    };
    let mut root = database.walk_root_bucket(&mut visit).unwrap();
    while root.next(&mut visit).unwrap().is_some() {}
}

/// The number of levels in the tree of the bucket `name`.
fn bucket_depth(file: &[u8], name: &[u8]) -> usize {
    let database = Database::open(file).unwrap();
    let mut root = database.walk_root_bucket(&mut |_: &Node| Ok(())).unwrap();
    loop {
        let row = root.next(&mut |_: &Node| Ok(())).unwrap().unwrap();
        if row.key == name {
            assert_eq!(row.value.len(), BUCKET_HEADER_BYTES);
            return depth(&database, BucketHeader::parse(&row.value).unwrap().root);
        }
    }
}

/// The number of levels of the tree whose root is `page`.
fn depth(database: &Database<&[u8]>, page: u64) -> usize {
    let node = database.node(0, page).unwrap();
    if !node.is_branch() {
        return 1;
    }
    assert!(node.count() >= 2);
    1 + depth(database, node.child(0))
}

#[test]
fn file_without_buckets_round_trips() {
    let file = write(&Content::new());
    // Two meta pages, the freelist, and the empty root bucket.
    assert_eq!(file.len(), 4 * PAGE_BYTES);
    assert_file_holds(&file, &Content::new());
}

#[test]
fn empty_buckets_take_no_page() {
    let content = Content::from([
        (b"alarm".to_vec(), Bucket::new()),
        (b"auth".to_vec(), bucket([("k", "")])),
        (b"key".to_vec(), bucket([("", ""); 0])),
        (b"lease".to_vec(), bucket([("k", "v")])),
    ]);
    let file = write(&content);
    // Two meta pages, the freelist, two leaves and the root bucket. The two empty buckets have no page.
    assert_eq!(file.len(), 6 * PAGE_BYTES);
    assert_file_holds(&file, &content);
}

#[test]
fn missing_bucket_has_no_rows() {
    let file = write(&Content::from([(b"b".to_vec(), bucket([("k", "v")]))]));
    let database = Database::open(file).unwrap();
    for name in ["a", "c", ""] {
        assert!(database.rows(name.as_bytes()).unwrap().next().is_none());
    }
}

#[test]
fn thousands_of_rows_make_three_levels() {
    let content = Content::from([(b"key".to_vec(), numbered_rows(20_000, 100))]);
    let file = write(&content);
    assert_file_holds(&file, &content);
    assert_eq!(bucket_depth(&file, b"key"), 3);
}

/// Two rows that fill a page to its last byte make one leaf. With one more byte they need two leaves and a branch.
#[test]
fn leaf_fills_its_page_exactly() {
    // The bytes left for values after the page header, two elements and two keys of one byte.
    let value_bytes = PAGE_BYTES - 16 - 2 * 16 - 2;
    for (extra_bytes, expected_depth) in [(0, 1), (1, 2)] {
        let rows = [
            ("a", "x".repeat(value_bytes - 10)),
            ("b", "y".repeat(10 + extra_bytes)),
        ];
        let rows = rows.map(|(key, value)| (key.into(), value.into()));
        let content = Content::from([(b"key".to_vec(), Bucket::from(rows))]);
        let file = write(&content);
        assert_file_holds(&file, &content);
        assert_eq!(bucket_depth(&file, b"key"), expected_depth);
    }
}

/// Values that end just before, at and just after the end of their third page, between short values.
#[test]
fn long_values_round_trip_between_short_ones() {
    let mut rows = numbered_rows(40, 50);
    for step in 0..4 {
        // Three pages, less the page header (16), the element (16) and the key (9), and then -2 to +1 bytes.
        let value = vec![7; 3 * PAGE_BYTES - 16 - 16 - 9 + step - 2];
        rows.insert(format!("key{:06}", step * 10).into_bytes(), value);
    }
    rows.insert(b"long".to_vec(), vec![9; 1 << 20]);
    let content = Content::from([(b"key".to_vec(), rows)]);
    assert_file_holds(&write(&content), &content);
}

/// With keys of the maximum length, each branch is longer than a page and has few children, so the tree is deep.
#[test]
fn longest_keys_make_multi_page_branches() {
    let rows = (0..40u8).map(|i| {
        let mut key = vec![b'k'; crate::MAX_KEY_BYTES];
        key[100] = i;
        (key, vec![i; 10])
    });
    let content = Content::from([(b"key".to_vec(), rows.collect())]);
    let file = write(&content);
    assert_file_holds(&file, &content);
    assert!(bucket_depth(&file, b"key") >= 4);
}

#[test]
fn many_buckets_make_three_levels() {
    let name = |i| format!("{i:04}{}", "n".repeat(200)).into_bytes();
    let content: Content = (0..crate::MAX_BUCKETS)
        .map(|i| (name(i), numbered_rows(i % 3, 20)))
        .collect();
    let file = write(&content);
    assert_file_holds(&file, &content);

    // A page holds 17 such names: about 250 leaves, 15 branches above them, and the root.
    let database = Database::open(&file[..]).unwrap();
    assert_eq!(depth(&database, database.meta().root_bucket.root), 3);
}

#[test]
fn real_file_with_trailing_bytes_is_read() {
    let content = Content::from([(b"key".to_vec(), numbered_rows(500, 100))]);
    let mut file = tempfile::tempfile().unwrap();
    file.write_all(&write(&content)).unwrap();
    // bbolt grows its files ahead of need, so they have bytes after the last page.
    file.write_all(&[1; 10_000]).unwrap();
    let database = Database::open(file).unwrap();
    database.check().unwrap();
    assert_eq!(read(&database).unwrap(), content);
}

/// Mostly short keys, some long ones, and a few of a page or more.
fn any_key() -> impl Strategy<Value = Vec<u8>> {
    prop_oneof![
        8 => collection::vec(any::<u8>(), 1..20),
        2 => collection::vec(any::<u8>(), 500..2000),
        1 => (any::<u64>(), 4000..9000usize).prop_map(|(first, length)| {
            let mut key = first.to_be_bytes().to_vec();
            key.resize(length, 1);
            key
        }),
    ]
}

fn any_value() -> impl Strategy<Value = Vec<u8>> {
    let length = prop_oneof![
        2 => Just(0),
        8 => 1..200usize,
        2 => 200..4096usize,
        1 => 4000..20_000usize,
    ];
    (any::<u8>(), length).prop_map(|(byte, length)| vec![byte; length])
}

fn any_content() -> impl Strategy<Value = Content> {
    let rows = prop_oneof![
        collection::btree_map(any_key(), any_value(), 0..4),
        collection::btree_map(any_key(), any_value(), 0..120),
    ];
    collection::btree_map(collection::vec(any::<u8>(), 1..30), rows, 0..6)
}

proptest! {
    #[test]
    fn any_content_round_trips(content in any_content()) {
        assert_file_holds(&write(&content), &content);
    }
}
