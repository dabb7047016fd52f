//! Tests that written files can be read again, and that damaged ones are refused. `e2e/tests/durability/bolt.rs` tests
//! against the real bbolt.

mod damage;
mod refusals;
mod reserved;
mod round_trip;

use std::collections::BTreeMap;

use crate::{Database, Error, Plan, Planner, ReadAt, Writer};

/// Rows of one bucket.
type Bucket = BTreeMap<Vec<u8>, Vec<u8>>;
/// The buckets of a file, by name.
type Content = BTreeMap<Vec<u8>, Bucket>;

fn bucket<const N: usize>(rows: [(&str, &str); N]) -> Bucket {
    let row = |(key, value): (&str, &str)| (key.into(), value.into());
    rows.into_iter().map(row).collect()
}

/// `count` rows with the keys `key000000`, `key000001` and so on, and with values of `value_len` bytes.
fn numbered_rows(count: usize, value_len: usize) -> Bucket {
    let row = |i| (format!("key{i:06}").into_bytes(), vec![i as u8; value_len]);
    (0..count).map(row).collect()
}

fn plan(content: &Content) -> Plan {
    let mut planner = Planner::new();
    for (name, rows) in content {
        planner.bucket(name).unwrap();
        for (key, value) in rows {
            planner.row(key, value.len()).unwrap();
        }
    }
    planner.finish().unwrap()
}

fn write_with_plan(plan: Plan, content: &Content, out: &mut Vec<u8>) -> Result<(), Error> {
    let mut writer = Writer::new(plan, out)?;
    for (name, rows) in content {
        writer.bucket(name)?;
        for (key, value) in rows {
            writer.row(key, value)?;
        }
    }
    writer.finish().map(|_| ())
}

fn write(content: &Content) -> Vec<u8> {
    let plan = plan(content);
    let length = plan.file_bytes();
    let mut file = Vec::new();
    write_with_plan(plan, content, &mut file).unwrap();
    assert_eq!(file.len() as u64, length);
    file
}

fn read<R: ReadAt>(database: &Database<R>) -> Result<Content, Error> {
    let mut content = Content::new();
    for name in database.buckets()? {
        let rows: Bucket = database
            .rows(&name)?
            .map(|row| row.map(|(key, value)| (key.to_vec(), value.to_vec())))
            .collect::<Result<_, _>>()?;
        content.insert(name, rows);
    }
    Ok(content)
}
