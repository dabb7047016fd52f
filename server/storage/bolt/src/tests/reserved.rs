//! A bucket that is planned from the size of its rows alone.

use proptest::{collection, prelude::*};

use super::{
    Bucket, Content, bucket, numbered_rows, round_trip::assert_file_holds, write_with_plan,
};
use crate::{Error, PAGE_BYTES, Plan, Planner};

/// The bucket that is reserved.
const RESERVED: &[u8] = b"key";

/// The size of `rows` as `reserve_bucket` counts it: a 16-byte element for each row, plus its key and value.
fn row_bytes(rows: &Bucket) -> u64 {
    rows.iter()
        .map(|(key, value)| 16 + key.len() + value.len())
        .sum::<usize>() as u64
}

/// A file's content with `rows` in the reserved bucket, between two ordinary buckets.
fn content_with(rows: Bucket) -> Content {
    Content::from([
        (b"auth".to_vec(), bucket([("k", "v")])),
        (RESERVED.to_vec(), rows),
        (b"lease".to_vec(), numbered_rows(200, 30)),
    ])
}

/// Plans `content`, but reserves `bytes` for the bucket [`RESERVED`] instead of planning its rows.
fn plan_with(content: &Content, bytes: u64) -> Plan {
    let mut planner = Planner::new();
    for (name, rows) in content {
        if name == RESERVED {
            let longest = rows.keys().map(Vec::len).max().unwrap_or(1);
            planner.reserve_bucket(name, bytes, longest).unwrap();
            continue;
        }
        planner.bucket(name).unwrap();
        for (key, value) in rows {
            planner.row(key, value.len()).unwrap();
        }
    }
    planner.finish().unwrap()
}

/// Writes and checks a file with exactly the bytes of `rows` reserved. Returns its length.
fn round_trip(rows: Bucket) -> u64 {
    let bytes = row_bytes(&rows);
    let content = content_with(rows);
    let plan = plan_with(&content, bytes);
    let length = plan.file_bytes();
    let mut file = Vec::new();
    write_with_plan(plan, &content, &mut file).unwrap();
    assert_eq!(file.len() as u64, length);
    assert_file_holds(&file, &content);
    length
}

/// The lengths include rows of just over half a page and just over a page, which would waste half of one-page leaves.
#[test]
fn reserved_file_wastes_under_five_percent() {
    for value_len in [0, 256, 1400, 2048, 4056, 4096, 100_000] {
        // About 4 MiB in all. A row takes 25 bytes besides its value: its element and a key of 9 bytes.
        let rows = numbered_rows((4 << 20) / (value_len + 25), value_len);
        let bytes = row_bytes(&rows);
        assert!(round_trip(rows) < bytes + bytes / 20, "{value_len}");
    }
}

#[test]
fn a_reserved_bucket_may_stay_empty() {
    round_trip(Bucket::new());
}

#[test]
fn rows_beyond_reservation_fail_the_file() {
    let rows = numbered_rows(3000, 100);
    let bytes = row_bytes(&rows);
    let content = content_with(rows);
    for reserved in [0, bytes / 2, bytes - 6 * PAGE_BYTES as u64] {
        let plan = plan_with(&content, reserved);
        let length = plan.file_bytes();
        let mut file = Vec::new();
        let error = write_with_plan(plan, &content, &mut file).unwrap_err();
        assert!(matches!(error, Error::PlanDiffers(_)), "{error}");
        assert!((file.len() as u64) < length);
    }
}

#[test]
fn impossible_reservations_are_refused() {
    // Keys above 1000 bytes cannot be reserved for, and neither can more bytes than a file holds.
    assert!(Planner::new().reserve_bucket(RESERVED, 1, 1001).is_err());
    assert!(
        Planner::new()
            .reserve_bucket(RESERVED, u64::MAX, 8)
            .is_err()
    );
}

proptest! {
    #[test]
    fn any_rows_fit_their_reservation(
        key_len in prop_oneof![8..20usize, 900..=1000usize],
        max_value_len in prop_oneof![Just(100), Just(3000), Just(9000usize)],
        lengths in collection::vec(any::<usize>(), 0..400),
    ) {
        // The key is the row's number, padded with zeros to `key_len`.
        let row = |(i, length): (usize, usize)| (format!("{i:0key_len$}").into(), vec![1; length % max_value_len]);
        round_trip(lengths.into_iter().enumerate().map(row).collect());
    }
}
