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

/// A disk with its content and its size.
#[derive(Clone)]
struct Disk(Arc<Mutex<(Vec<u8>, usize)>>);

impl Write for Disk {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let (content, size) = &mut *self.0.lock();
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
        let (mut audit, disk) = (
            Audit::new(settings),
            Self(Arc::new((Vec::new(), size).into())),
        );
        audit.add_file(disk.clone()).unwrap();
        (audit, disk)
    }

    /// All records, after the disk has got space for them.
    fn records(&self, audit: &Audit) -> Vec<Value> {
        self.0.lock().1 = usize::MAX;
        while audit.counts()[0].queued_bytes > 0 {
            audit.drain();
        }
        let text = String::from_utf8(self.0.lock().0.clone()).unwrap();
        let lines = text.split_terminator(['\n', '\r', '\u{85}', '\u{2028}', '\u{2029}']);
        lines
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
fn keys_cannot_forge_a_line_and_values_are_left_out_unless_asked() {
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
fn only_the_record_of_a_rejected_call_is_cut() {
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
    let [whole, cut] = &disk.records(&audit)[..] else {
        panic!("two records");
    };
    assert_eq!(whole["operations"][99]["key"], key);
    assert_eq!(
        (&cut["moreOperations"], &cut["nameTruncated"]),
        (&json!(84), &json!(true))
    );
    assert_eq!(cut["operations"][15]["key"], key[..511]);
}

#[test]
fn a_full_disk_tears_no_line_and_dropped_records_are_counted_in_the_stream() {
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
        let revisions = records.iter().map(|of| of["revision"].as_u64().unwrap());
        assert!(revisions.eq(1..=count as u64 - dropped));
        assert!(!audit.must_refuse());
    }
}
