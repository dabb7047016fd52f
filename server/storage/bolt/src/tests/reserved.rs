//! A bucket that is planned from the size of its rows alone.

use proptest::{collection, prelude::*};

use super::{Bucket, Content, bucket, many, round_trip::check, write_as};
use crate::{Error, PAGE_BYTES, Plan, Planner};

/// The bucket that is reserved.
const RESERVED: &[u8] = b"key";

fn row_bytes(rows: &Bucket) -> u64 {
    rows.iter()
        .map(|(key, value)| 16 + key.len() + value.len())
        .sum::<usize>() as u64
}

/// The rows between two other buckets.
fn content_with(rows: Bucket) -> Content {
    Content::from([
        (b"auth".to_vec(), bucket([("k", "v")])),
        (RESERVED.to_vec(), rows),
        (b"lease".to_vec(), many(200, 30)),
    ])
}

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
    write_as(plan, &content, &mut file).unwrap();
    assert_eq!(file.len() as u64, length);
    check(&file, &content);
    length
}

/// Rows of just over half a page, or just over a whole one, would leave half of each page empty.
#[test]
fn reserved_file_wastes_under_five_percent() {
    for value in [0, 256, 1400, 2048, 4056, 4096, 100_000] {
        let rows = many((4 << 20) / (value + 25), value);
        let bytes = row_bytes(&rows);
        assert!(round_trip(rows) < bytes + bytes / 20, "{value}");
    }
}

#[test]
fn a_reserved_bucket_may_stay_empty() {
    round_trip(Bucket::new());
}

#[test]
fn rows_beyond_reservation_fail_the_file() {
    let rows = many(3000, 100);
    let bytes = row_bytes(&rows);
    let content = content_with(rows);
    for reserved in [0, bytes / 2, bytes - 6 * PAGE_BYTES as u64] {
        let plan = plan_with(&content, reserved);
        let length = plan.file_bytes();
        let mut file = Vec::new();
        let differs = write_as(plan, &content, &mut file).unwrap_err();
        assert!(matches!(differs, Error::PlanDiffers(_)), "{differs}");
        assert!((file.len() as u64) < length);
    }
}

#[test]
fn impossible_reservations_are_refused() {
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
        key in prop_oneof![8..20usize, 900..=1000usize],
        longest in prop_oneof![Just(100), Just(3000), Just(9000usize)],
        lengths in collection::vec(any::<usize>(), 0..400),
    ) {
        let row = |(i, length): (usize, usize)| (format!("{i:0key$}").into(), vec![1; length % longest]);
        round_trip(lengths.into_iter().enumerate().map(row).collect());
    }
}
