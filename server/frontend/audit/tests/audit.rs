//! Records, and an output that fails.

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
    size: usize,
}

impl Write for Disk {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let DiskState { content, size } = &mut *self.0.lock();
        match bytes.len().min(*size - content.len()) {
            0 => Err(io::ErrorKind::StorageFull.into()),
            fits => content.write(&bytes[..fits]),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Disk {
    fn attach(settings: Settings, size: usize) -> (Audit, Self) {
        let mut audit = Audit::new(settings);
        let content = Vec::new();
        let disk = Self(Arc::new(Mutex::new(DiskState { content, size })));
        audit.add_file(disk.clone()).unwrap();
        (audit, disk)
    }

    /// All records, after the disk has got space for them.
    fn records(&self, audit: &Audit) -> Vec<Value> {
        self.0.lock().size = usize::MAX;
        while audit.counts()[0].queued_bytes > 0 {
            audit.drain();
        }
        let text = String::from_utf8(self.0.lock().content.clone()).unwrap();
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
    for values in [false, true] {
        let (audit, disk) = Disk::attach(
            Settings {
                values,
                ..Settings::default()
            },
            usize::MAX,
        );
        let forged = "a\"}\n{\"user\":\"root\r\u{85}\u{2028}\\\u{2029}";
        audit.record(&Record {
            operations: &[put(forged), put(&b"\xff"[..])],
            ..Record::default()
        });

        let records = disk.records(&audit);
        let mut expected = json!([
            {"type": "put", "key": forged, "lease": "1f", "valueBytes": 6},
            {"type": "put", "keyBase64": "/w==", "lease": "1f", "valueBytes": 6},
        ]);
        for operation in expected
            .as_array_mut()
            .unwrap()
            .iter_mut()
            .filter(|_| values)
        {
            operation["value"] = json!("secret");
        }
        assert_eq!((records.len(), &records[0]["operations"]), (1, &expected));
    }
}

#[test]
fn only_rejected_calls_are_truncated() {
    let (audit, disk) = Disk::attach(Settings::default(), usize::MAX);
    let key = format!("a{}", "\u{e9}".repeat(1000));
    for is_rejected in [false, true] {
        audit.record(&Record {
            operations: &vec![put(key.clone()); 100],
            details: &[("name", json!(key))],
            is_rejected,
            ..Record::default()
        });
    }

    let [complete, truncated] = &disk.records(&audit)[..] else {
        panic!("two records");
    };
    assert_eq!(complete["operations"][99]["key"], key);
    // A rejected call keeps 16 operations, and 512 bytes of each key, cut between two characters.
    assert_eq!(
        (&truncated["moreOperations"], &truncated["nameTruncated"]),
        (&json!(84), &json!(true))
    );
    assert_eq!(truncated["operations"][15]["key"], key[..511]);
}

#[test]
fn full_disk_keeps_lines_intact_and_counts_drops() {
    for required in [false, true] {
        let (audit, disk) = Disk::attach(
            Settings {
                required,
                ..Settings::default()
            },
            1000,
        );
        let operations = [put("k".repeat(100_000))];
        let count = MAX_QUEUED_BYTES / 100_000 + 10;
        for revision in 1..=count as i64 {
            audit.record(&Record {
                operations: &operations,
                revision,
                ..Record::default()
            });
        }
        assert_eq!(audit.must_refuse(), required);

        let mut records = disk.records(&audit);
        let dropped = audit.counts()[0].dropped;
        assert_eq!(dropped == 0, required);
        if !required {
            assert_eq!(records.pop().unwrap()["dropped"], dropped);
        }
        let revisions = records
            .iter()
            .map(|record| record["revision"].as_u64().unwrap());
        assert!(revisions.eq(1..=count as u64 - dropped));
        assert!(!audit.must_refuse());
    }
}
