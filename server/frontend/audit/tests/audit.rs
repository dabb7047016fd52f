//! Tests the format of audit records, and an output whose disk fills up.

#![allow(clippy::unwrap_used)]

use std::{
    io::{self, Write},
    sync::Arc,
};

use audit::{Audit, MAX_QUEUED_BYTES, Operation, OperationKind, Record, Settings};
use bytes::Bytes;
use parking_lot::Mutex;
use serde_json::{Value, json};

/// A disk that can fill up. Clones share it.
#[derive(Clone)]
struct Disk(Arc<Mutex<DiskState>>);

struct DiskState {
    content: Vec<u8>,
    capacity: usize,
}

impl Write for Disk {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let DiskState { content, capacity } = &mut *self.0.lock();
        match bytes.len().min(*capacity - content.len()) {
            0 => Err(io::ErrorKind::StorageFull.into()),
            fitting_bytes => content.write(&bytes[..fitting_bytes]),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Disk {
    /// Creates an audit stream that writes to a new disk of `capacity` bytes.
    fn new_with_audit(settings: Settings, capacity: usize) -> (Audit, Self) {
        let mut audit = Audit::new(settings);
        let content = Vec::new();
        let disk = Self(Arc::new(Mutex::new(DiskState { content, capacity })));
        audit.add_file(disk.clone()).unwrap();
        (audit, disk)
    }

    /// Makes the disk unlimited, waits until the queue is written, and parses all records.
    fn lift_limit_and_read_records(&self, audit: &Audit) -> Vec<Value> {
        self.0.lock().capacity = usize::MAX;
        while audit.counts()[0].queued_bytes > 0 {
            audit.drain();
        }
        let text = String::from_utf8(self.0.lock().content.clone()).unwrap();
        // Split wherever any tool would end a line, so that an unescaped line break fails the parse.
        text.split_terminator(['\n', '\r', '\u{85}', '\u{2028}', '\u{2029}'])
            .map(|line| serde_json::from_str(line).unwrap())
            .collect()
    }
}

fn put(key: impl Into<Bytes>) -> Operation {
    Operation {
        kind: OperationKind::Put,
        key: key.into(),
        range_end: Bytes::new(),
        value: Some(Bytes::from_static(b"secret")),
        lease: 0x1f,
    }
}

#[test]
fn keys_are_escaped_and_values_are_optional() {
    for record_values in [false, true] {
        let (audit, disk) = Disk::new_with_audit(
            Settings {
                values: record_values,
                ..Settings::default()
            },
            usize::MAX,
        );
        // This key tries to end the line and forge a second record. The other key is not UTF-8.
        let forged = "a\"}\n{\"user\":\"root\r\u{85}\u{2028}\\\u{2029}";
        audit.record(&Record {
            operations: &[put(forged), put(&b"\xff"[..])],
            ..Record::default()
        });

        let records = disk.lift_limit_and_read_records(&audit);
        let mut expected = json!([
            {"type": "put", "key": forged, "lease": "1f", "valueBytes": 6},
            {"type": "put", "keyBase64": "/w==", "lease": "1f", "valueBytes": 6},
        ]);
        if record_values {
            for operation in expected.as_array_mut().unwrap() {
                operation["value"] = json!("secret");
            }
        }
        assert_eq!(records.len(), 1);
        assert_eq!(records[0]["operations"], expected);
    }
}

#[test]
fn only_rejected_calls_are_truncated() {
    let (audit, disk) = Disk::new_with_audit(Settings::default(), usize::MAX);
    // One ASCII byte, then two-byte characters, so that byte 512 is in the middle of a character.
    let key = format!("a{}", "\u{e9}".repeat(1000));
    for is_rejected in [false, true] {
        audit.record(&Record {
            operations: &vec![put(key.clone()); 100],
            details: &[("name", json!(key))],
            is_rejected,
            ..Record::default()
        });
    }

    let [complete, truncated] = &disk.lift_limit_and_read_records(&audit)[..] else {
        panic!("two records");
    };
    assert_eq!(complete["operations"][99]["key"], key);
    // A rejected call keeps 16 of its 100 operations, and at most 512 bytes of each key or name.
    assert_eq!(truncated["moreOperations"], json!(84));
    assert_eq!(truncated["nameTruncated"], json!(true));
    // The cut is at 511 bytes, so that it does not split a character.
    assert_eq!(truncated["operations"][15]["key"], key[..511]);
}

#[test]
fn full_disk_keeps_lines_intact_and_counts_drops() {
    for required in [false, true] {
        // The disk of 1000 bytes is full in the middle of the first record.
        let (audit, disk) = Disk::new_with_audit(
            Settings {
                required,
                ..Settings::default()
            },
            1000,
        );
        // Write more records than the queue holds.
        let operations = [put("k".repeat(100_000))];
        let count = MAX_QUEUED_BYTES / 100_000 + 10;
        for revision in 1..=count as i64 {
            audit.record(&Record {
                operations: &operations,
                revision,
                ..Record::default()
            });
        }
        assert_eq!(audit.must_refuse_calls(), required);

        // With `required`, no record is lost. Without it, the last line reports how many were dropped.
        let mut records = disk.lift_limit_and_read_records(&audit);
        let dropped = audit.counts()[0].dropped;
        assert_eq!(dropped == 0, required);
        if !required {
            assert_eq!(records.pop().unwrap()["dropped"], dropped);
        }
        // All other records arrive once and in order.
        let revisions = records
            .iter()
            .map(|record| record["revision"].as_u64().unwrap());
        assert!(revisions.eq(1..=count as u64 - dropped));
        assert!(!audit.must_refuse_calls());
    }
}
