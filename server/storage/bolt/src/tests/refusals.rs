//! Input that no bbolt file can hold, and second passes that differ from the plan.

use std::io::{self, Write};

use super::{Bucket, Content, bucket, numbered_rows, plan, write, write_with_plan};
use crate::{
    Error, MAX_BUCKETS, MAX_KEY_BYTES, MAX_ROW_BYTES, MAX_VALUE_BYTES, PAGE_BYTES, Planner, Writer,
};

fn error_text<T>(result: Result<T, Error>) -> String {
    result.err().unwrap().to_string()
}

#[test]
fn invalid_lengths_are_refused() {
    let mut planner = Planner::new();
    let refused = error_text(planner.row(b"k", 0));
    assert!(refused.contains("before any bucket"), "{refused}");
    assert!(planner.bucket(b"").is_err());
    assert!(planner.bucket(&[1; MAX_KEY_BYTES + 1]).is_err());
    planner.bucket(&[1; MAX_KEY_BYTES]).unwrap();
    assert!(planner.row(b"", 1).is_err());
    assert!(planner.row(&[1; MAX_KEY_BYTES + 1], 1).is_err());
    planner.row(&[1; MAX_KEY_BYTES], 0).unwrap();
    let refused = error_text(planner.row(b"k", MAX_VALUE_BYTES + 1));
    assert!(refused.contains("0 to 2147483646"), "{refused}");
    // The element (16 bytes), the key (1) and the value must fit MAX_ROW_BYTES. bbolt itself accepts a longer value,
    // and then cannot read the page.
    assert!(planner.row(b"k", MAX_ROW_BYTES - 16).is_err());
    planner.row(b"k", MAX_ROW_BYTES - 17).unwrap();
    // The refused calls left no trace: the plan equals one made from the accepted calls alone.
    let mut accepted_only = Planner::new();
    accepted_only.bucket(&[1; MAX_KEY_BYTES]).unwrap();
    accepted_only.row(&[1; MAX_KEY_BYTES], 0).unwrap();
    accepted_only.row(b"k", MAX_ROW_BYTES - 17).unwrap();
    assert_eq!(planner.finish().unwrap(), accepted_only.finish().unwrap());
}

#[test]
fn too_many_buckets_are_refused() {
    let mut planner = Planner::new();
    for i in 0..MAX_BUCKETS {
        planner.bucket(&i.to_be_bytes()).unwrap();
    }
    assert!(planner.bucket(b"one more").is_err());
}

/// The planner sees only lengths, so the test can plan a file that is larger than any disk.
#[test]
fn unmappable_file_size_is_refused() {
    let mut planner = Planner::new();
    planner.bucket(b"b").unwrap();
    // Each row takes 2^31 bytes, so this many exceed the maximum file size.
    let rows = (crate::MAX_FILE_BYTES >> 31) + 2;
    let failed = (0..rows).find_map(|_| planner.row(b"k", MAX_ROW_BYTES - 17).err());
    let failed = failed.unwrap().to_string();
    assert!(failed.contains("would be longer than"), "{failed}");
    assert!(matches!(planner.finish(), Err(Error::Failed)));
}

#[test]
fn unordered_keys_and_buckets_are_refused() {
    let content = Content::from([(b"b".to_vec(), bucket([("b", "x"), ("c", "y")]))]);
    let writer_after_key_b = || {
        let mut writer = Writer::new(plan(&content), Vec::new()).unwrap();
        writer.bucket(b"b").unwrap();
        writer.row(b"b", b"x").unwrap();
        writer
    };

    let mut writer = writer_after_key_b();
    let refused = error_text(writer.row(b"a", b"y"));
    assert!(
        refused.contains(r#"the key "a" comes behind "b""#),
        "{refused}"
    );
    // The writer stays failed.
    assert!(matches!(writer.row(b"c", b"y"), Err(Error::Failed)));
    assert!(matches!(writer.finish(), Err(Error::Failed)));

    let refused = error_text(writer_after_key_b().row(b"b", b"y"));
    assert!(refused.contains(r#"the key "b" comes twice"#), "{refused}");
    let refused = error_text(writer_after_key_b().bucket(b"a"));
    assert!(
        refused.contains(r#"the bucket "a" comes behind "b""#),
        "{refused}"
    );
    let refused = error_text(writer_after_key_b().bucket(b"b"));
    assert!(
        refused.contains(r#"the bucket "b" comes twice"#),
        "{refused}"
    );

    // The order of keys starts over in each bucket.
    let mut writer = writer_after_key_b();
    writer.bucket(b"c").unwrap();
    writer.row(b"a", b"").unwrap();
}

/// A file that differs from the plan is never completed.
#[test]
fn second_pass_must_match_the_plan() {
    let rows = numbered_rows(300, 30);
    let planned = Content::from([
        (b"a".to_vec(), rows.clone()),
        (b"b".to_vec(), Bucket::new()),
        (b"c".to_vec(), bucket([("k", "v"), ("l", "v")])),
    ]);

    let variant = |change: &dyn Fn(&mut Content)| {
        let mut content = planned.clone();
        change(&mut content);
        assert_ne!(content, planned);
        content
    };
    let change_bucket = |name: &str, content: &mut Content, change: &dyn Fn(&mut Bucket)| {
        change(content.get_mut(name.as_bytes()).unwrap());
    };
    let put = |content: &mut Content, name: &str, key: &str, value: &str| {
        change_bucket(name, content, &|rows| {
            rows.insert(key.into(), value.into());
        });
    };

    // Each variant differs from the plan in one way. `put` takes a bucket, a key and a value.
    let variants = [
        // Buckets are missing or added.
        variant(&|content| content.clear()),
        variant(&|content| drop(content.remove(b"b".as_slice()))),
        variant(&|content| drop(content.insert(b"bb".to_vec(), Bucket::new()))),
        // A row is missing or added.
        variant(&|content| change_bucket("a", content, &|rows| drop(rows.pop_first()))),
        variant(&|content| change_bucket("a", content, &|rows| drop(rows.pop_last()))),
        variant(&|content| put(content, "a", "z", "")),
        // A value has another length.
        variant(&|content| put(content, "a", "key000100", "shorter")),
        variant(&|content| put(content, "a", "key000100", &"longer".repeat(10_000))),
        variant(&|content| put(content, "c", "k", "")),
        variant(&|content| put(content, "c", "k", "vv")),
        // The empty bucket has a row.
        variant(&|content| put(content, "b", "k", "")),
        // The total length is the same, but one byte has moved to another row.
        variant(&|content| {
            put(content, "c", "k", "");
            put(content, "c", "l", "vv");
        }),
    ];

    for variant in variants {
        let mut file = Vec::new();
        let error = write_with_plan(plan(&planned), &variant, &mut file).unwrap_err();
        assert!(matches!(error, Error::PlanDiffers(_)), "{error}");
        assert!(file.len() < write(&planned).len());
    }
}

/// A sink that fails like a full disk once its free bytes are used up.
struct SmallDisk {
    free_bytes: usize,
}

impl Write for SmallDisk {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.free_bytes = self
            .free_bytes
            .checked_sub(bytes.len())
            .ok_or(io::ErrorKind::StorageFull)?;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[test]
fn failed_write_stops_the_writer() {
    let content = Content::from([(b"a".to_vec(), numbered_rows(300, 100))]);
    let file_pages = write(&content).len() / PAGE_BYTES;
    for free_pages in 0..file_pages {
        let disk = SmallDisk {
            free_bytes: free_pages * PAGE_BYTES,
        };
        let Ok(mut writer) = Writer::new(plan(&content), disk) else {
            // `new` writes three pages: two meta pages and the freelist.
            assert!(free_pages < 3);
            continue;
        };
        writer.bucket(b"a").unwrap();
        let failures: Vec<Error> = content[b"a".as_slice()]
            .iter()
            .filter_map(|(key, value)| writer.row(key, value).err())
            .collect();
        // The first failure is the disk's error. All later calls report that the writer has failed.
        let mut failures = failures.iter();
        let first = failures.next();
        assert!(first.is_none_or(|first| matches!(first, Error::Io { .. })));
        assert!(failures.all(|failure| matches!(failure, Error::Failed)));
        assert!(writer.finish().is_err());
    }
}
