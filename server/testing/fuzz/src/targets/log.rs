//! Two fuzz targets for the write-ahead log: one takes a raw segment, the other records that get valid checksums.

use std::{path::Path, sync::Arc};

use prost::Message;
use proto::{
    etcdserverpb,
    raftpb::{ConfState, Entry, EntryType, HardState},
    walpb,
};
use wal::{MemVfs, Metadata, Options, SnapshotMark, Vfs, VfsFile, Wal};

use super::{join, pieces};

const DIR: &str = "/data/wal";
/// The name of the log's first segment, which is its only one here.
const SEGMENT_NAME: &str = "0000000000000000-0000000000000000.wal";
const OPTIONS: Options = Options {
    segment_bytes: 4096,
    prepare_ahead: false,
};
// The types of records.
const METADATA: u8 = 1;
const ENTRY: u8 = 2;
const HARD_STATE: u8 = 3;
/// Carries only the running checksum.
const CRC_RECORD: u8 = 4;
const SNAPSHOT: u8 = 5;

/// Checks that `Wal::verify` and `Wal::open` agree on a log that consists of this segment, and reads all entries.
fn open_segment(segment: &[u8]) {
    let dir = Path::new(DIR);
    let new_vfs = || {
        let vfs = Arc::new(MemVfs::new());
        vfs.create_dir(dir).unwrap();
        let file = vfs.create(&dir.join(SEGMENT_NAME)).unwrap();
        file.write_at(segment, 0).unwrap();
        file.sync_data().unwrap();
        vfs.sync_dir(dir).unwrap();
        vfs
    };

    // Start at the first snapshot record, at the one that the seed inputs have at index 3, and at the newest.
    for max_snapshot_index in [0, 3, u64::MAX] {
        let vfs = new_vfs();
        // Reading only the metadata may fail, but must not panic.
        let _ = Wal::metadata_of(&*vfs, dir);
        let verified = Wal::verify(&*vfs, dir, max_snapshot_index);
        let opened = Wal::open(Arc::clone(&vfs), dir, max_snapshot_index, OPTIONS);
        let (Ok(verified), Ok((wal, recovered))) = (&verified, &opened) else {
            assert_eq!(verified.is_ok(), opened.is_ok(), "{verified:?}");
            continue;
        };

        assert_eq!(verified.last, wal.last_index());
        assert_eq!(verified.start, recovered.start.mark);
        let first = wal.first_index();
        let last = wal.last_index();
        let entries = wal.reader().read(first, last + 1, usize::MAX).unwrap();
        assert_eq!(entries.len() as u64, last + 1 - first);
        assert!(entries.ends_with(&recovered.entries));

        drop(opened);
        // A repaired log needs no second repair.
        let (_, reopened) = Wal::open(vfs, dir, max_snapshot_index, OPTIONS).unwrap();
        assert_eq!(reopened.repair, None);
    }
}

pub(super) fn file(input: &[u8]) {
    open_segment(input);
}

/// Each length-prefixed piece of the input is a record: its type, then its data. Checksums are computed here, because
/// otherwise nearly every mutated record would be refused for its checksum.
pub(super) fn records(input: &[u8]) {
    let mut segment = Vec::new();
    let mut running_crc = 0;
    for piece in pieces(input) {
        let (kind, data) = piece.split_first().unwrap_or((&0, &[]));
        // A checksum record has no data.
        let data = (*kind != CRC_RECORD).then(|| bytes::Bytes::copy_from_slice(data));
        running_crc = crc32c::crc32c_append(running_crc, data.as_deref().unwrap_or_default());
        let record = walpb::Record {
            r#type: Some(i64::from(*kind)),
            crc: Some(running_crc),
            data,
        };
        let record = record.encode_to_vec();

        // A record is padded to a multiple of 8 bytes. The top byte of its length field is then 0x80 plus the padding.
        let padding = record.len().next_multiple_of(8) - record.len();
        let mut length_field = record.len() as u64;
        if padding > 0 {
            length_field |= (0x80 | padding as u64) << 56;
        }
        segment.extend(length_field.to_le_bytes());
        segment.extend(record);
        segment.resize(segment.len() + padding, 0);
    }
    // A preallocated segment ends in zeros.
    segment.resize(segment.len() + 1024, 0);
    open_segment(&segment);
}

/// An entry whose data has a different letter and length for each index.
fn entry(index: u64, term: u64) -> Entry {
    Entry {
        r#type: Some(EntryType::EntryNormal as i32),
        term: Some(term),
        index: Some(index),
        data: Some(vec![b'a' + index as u8; 30 * index as usize].into()),
    }
}

fn hard_state(term: u64, commit: u64) -> HardState {
    HardState {
        term: Some(term),
        vote: Some(1),
        commit: Some(commit),
    }
}

fn conf_state() -> ConfState {
    ConfState {
        voters: vec![1, 2, 3],
        ..ConfState::default()
    }
}

pub(super) fn file_seeds() -> Vec<Vec<u8>> {
    let dir = Path::new(DIR);
    let metadata = Metadata {
        node_id: 1,
        cluster_id: 2,
    };
    let vfs = Arc::new(MemVfs::new());
    let mut wal = Wal::create(Arc::clone(&vfs), dir, metadata, OPTIONS).unwrap();
    let read_segment = || {
        let file = vfs.open_to_read(&dir.join(SEGMENT_NAME)).unwrap();
        let mut bytes = vec![0; file.len().unwrap() as usize];
        file.read_at(&mut bytes, 0).unwrap();
        bytes
    };

    let empty = read_segment();
    // Six entries of term 1. Then term 2 overwrites the last two, and a snapshot is marked at index 3.
    for index in 1..=6 {
        wal.append(&[entry(index, 1)], Some(&hard_state(1, index)), true)
            .unwrap();
    }
    wal.append(&[entry(5, 2), entry(6, 2)], Some(&hard_state(2, 5)), true)
        .unwrap();
    let mark = SnapshotMark { index: 3, term: 1 };
    wal.save_snapshot_mark(mark, conf_state()).unwrap();
    let full = read_segment();
    // A segment that is cut off, as after a crash.
    let torn = full[..full.len() / 4].to_vec();
    vec![empty, full, torn]
}

pub(super) fn record_seeds() -> Vec<Vec<u8>> {
    let record = |kind: u8, data: Vec<u8>| [vec![kind], data].concat();
    let metadata = etcdserverpb::Metadata {
        node_id: Some(1),
        cluster_id: Some(2),
    };
    let mark = |index, term| {
        let mark = walpb::Snapshot {
            index: Some(index),
            term: Some(term),
            conf_state: Some(conf_state()),
        };
        record(SNAPSHOT, mark.encode_to_vec())
    };

    let mut log = vec![
        record(CRC_RECORD, Vec::new()),
        record(METADATA, metadata.encode_to_vec()),
        mark(0, 0),
    ];
    let header_only = join(&log);

    // Five committed entries of term 1, and a snapshot mark at index 3.
    for index in 1..=5 {
        log.push(record(ENTRY, entry(index, 1).encode_to_vec()));
        log.push(record(HARD_STATE, hard_state(1, index).encode_to_vec()));
    }
    log.push(mark(3, 1));
    // An entry of term 2 overwrites the log from index 4 on.
    let replaced = [
        log.clone(),
        vec![record(ENTRY, entry(4, 2).encode_to_vec())],
    ]
    .concat();
    vec![header_only, join(&log), join(&replaced)]
}
