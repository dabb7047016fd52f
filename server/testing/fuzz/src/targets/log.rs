//! `member/wal`: a raw segment, and records with valid checksums.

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
/// The one segment.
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
const CRC: u8 = 4;
const SNAPSHOT: u8 = 5;

/// Opens a log at each of its snapshot marks, and reads all entries.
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

    for at_most in [0, 3, u64::MAX] {
        let vfs = new_vfs();
        // This may fail on errors that the full check also finds.
        let _ = Wal::metadata_of(&*vfs, dir);
        let verified = Wal::verify(&*vfs, dir, at_most);
        let opened = Wal::open(Arc::clone(&vfs), dir, at_most, OPTIONS);
        let (Ok(verified), Ok((wal, recovered))) = (&verified, &opened) else {
            assert_eq!(verified.is_ok(), opened.is_ok(), "{verified:?}");
            continue;
        };

        assert_eq!(verified.last, wal.last_index());
        assert_eq!(verified.start, recovered.start.mark);
        let first = wal.first_index();
        let last = wal.last_index();
        let read = wal.reader().read(first, last + 1, usize::MAX).unwrap();
        assert_eq!(read.len() as u64, last + 1 - first);
        assert!(read.ends_with(&recovered.entries));

        drop(opened);
        // A repaired log needs no second repair.
        let reopened = Wal::open(vfs, dir, at_most, OPTIONS).unwrap().1;
        assert_eq!(reopened.repair, None);
    }
}

pub(super) fn file(input: &[u8]) {
    open_segment(input);
}

/// Each piece is a record: its type, then its data. Checksums are computed here, so that the code behind the checksum
/// test is reached.
pub(super) fn records(input: &[u8]) {
    let mut segment = Vec::new();
    let mut crc = 0;
    for piece in pieces(input) {
        let (kind, data) = piece.split_first().unwrap_or((&0, &[]));
        let data = (*kind != CRC).then(|| bytes::Bytes::copy_from_slice(data));
        crc = crc32c::crc32c_append(crc, data.as_deref().unwrap_or_default());
        let record = walpb::Record {
            r#type: Some(i64::from(*kind)),
            crc: Some(crc),
            data,
        };
        let record = record.encode_to_vec();

        // A record is padded to 8 bytes. The top byte of its length field says by how many.
        let padding = record.len().wrapping_neg() % 8;
        let mut length_field = record.len() as u64;
        if padding > 0 {
            length_field |= (0x80 | padding as u64) << 56;
        }
        segment.extend(length_field.to_le_bytes());
        segment.extend(record);
        segment.resize(segment.len() + padding, 0);
    }
    segment.resize(segment.len() + 1024, 0);
    open_segment(&segment);
}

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

fn members() -> ConfState {
    ConfState {
        voters: vec![1, 2, 3],
        ..ConfState::default()
    }
}

pub(super) fn file_seeds() -> Vec<Vec<u8>> {
    let dir = Path::new(DIR);
    let owner = Metadata {
        node_id: 1,
        cluster_id: 2,
    };
    let vfs = Arc::new(MemVfs::new());
    let mut wal = Wal::create(Arc::clone(&vfs), dir, owner, OPTIONS).unwrap();
    let read = || {
        let file = vfs.open_to_read(&dir.join(SEGMENT_NAME)).unwrap();
        let mut bytes = vec![0; file.len().unwrap() as usize];
        file.read_at(&mut bytes, 0).unwrap();
        bytes
    };

    let empty = read();
    for index in 1..=6 {
        wal.append(&[entry(index, 1)], Some(&hard_state(1, index)), true)
            .unwrap();
    }
    wal.append(&[entry(5, 2), entry(6, 2)], Some(&hard_state(2, 5)), true)
        .unwrap();
    let mark = SnapshotMark { index: 3, term: 1 };
    wal.save_snapshot_mark(mark, members()).unwrap();
    let full = read();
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
            conf_state: Some(members()),
        };
        record(SNAPSHOT, mark.encode_to_vec())
    };

    let mut log = vec![
        record(CRC, Vec::new()),
        record(METADATA, metadata.encode_to_vec()),
        mark(0, 0),
    ];
    let short = join(&log);

    for index in 1..=5 {
        log.push(record(ENTRY, entry(index, 1).encode_to_vec()));
        log.push(record(HARD_STATE, hard_state(1, index).encode_to_vec()));
    }
    log.push(mark(3, 1));
    let replaced = [
        log.clone(),
        vec![record(ENTRY, entry(4, 2).encode_to_vec())],
    ]
    .concat();
    vec![short, join(&log), join(&replaced)]
}
