//! `member/wal`: a raw segment, and records with valid checksums.

use std::{path::Path, sync::Arc};

use prost::Message;
use proto::{
    etcdserverpb,
    raftpb::{ConfState, Entry, HardState},
    walpb,
};
use wal::{MemVfs, Metadata, Options, SnapshotMark, Vfs, VfsFile, Wal};

use super::{join, pieces};

const DIR: &str = "/data/wal";
/// The one segment.
const FIRST: &str = "0000000000000000-0000000000000000.wal";
const OPTIONS: Options = Options {
    segment_bytes: 4096,
    prepare_ahead: false,
};
/// The type of a record that only carries the running checksum.
const CRC: i64 = 4;

/// Opens a log at each of its snapshot marks, and reads all entries.
fn open(segment: &[u8]) {
    let dir = Path::new(DIR);
    let place = || {
        let vfs = Arc::new(MemVfs::new());
        vfs.create_dir(dir).unwrap();
        let file = vfs.create(&dir.join(FIRST)).unwrap();
        file.write_at(segment, 0).unwrap();
        file.sync_data().unwrap();
        vfs.sync_dir(dir).unwrap();
        vfs
    };
    for at_most in [0, 3, u64::MAX] {
        let vfs = place();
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
        let (first, last) = (wal.first_index(), wal.last_index());
        let read = wal.reader().read(first, last + 1, usize::MAX).unwrap();
        assert_eq!(read.len() as u64, last + 1 - first);
        assert!(read.ends_with(&recovered.entries));
        drop(opened);
        // A repaired log needs no second repair.
        let again = Wal::open(vfs, dir, at_most, OPTIONS).unwrap().1;
        assert_eq!(again.repair, None);
    }
}

pub(super) fn file(input: &[u8]) {
    open(input);
}

/// Each piece is a record: its type, then its data. Checksums are computed here, so that the code behind the checksum
/// test is reached.
pub(super) fn records(input: &[u8]) {
    let mut segment = Vec::new();
    let mut chain = 0;
    for piece in pieces(input) {
        let (kind, data) = piece.split_first().unwrap_or((&0, &[]));
        let kind = i64::from(*kind);
        let data = (kind != CRC).then(|| bytes::Bytes::copy_from_slice(data));
        chain = crc32c::crc32c_append(chain, data.as_deref().unwrap_or_default());
        let record = walpb::Record {
            r#type: Some(kind),
            crc: Some(chain),
            data,
        };
        let record = record.encode_to_vec();
        let pad = record.len().wrapping_neg() % 8;
        let mut word = record.len() as u64;
        if pad > 0 {
            word |= (0x80 | pad as u64) << 56;
        }
        segment.extend(word.to_le_bytes());
        segment.extend(record);
        segment.resize(segment.len() + pad, 0);
    }
    segment.resize(segment.len() + 1024, 0);
    open(&segment);
}

fn entry(index: u64, term: u64) -> Entry {
    Entry {
        r#type: Some(0),
        term: Some(term),
        index: Some(index),
        data: Some(vec![b'a' + index as u8; 30 * index as usize].into()),
    }
}

fn state(term: u64, commit: u64) -> HardState {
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
    let (dir, owner) = (
        Path::new(DIR),
        Metadata {
            node_id: 1,
            cluster_id: 2,
        },
    );
    let vfs = Arc::new(MemVfs::new());
    let mut wal = Wal::create(Arc::clone(&vfs), dir, owner, OPTIONS).unwrap();
    let read = || {
        let file = vfs.open_to_read(&dir.join(FIRST)).unwrap();
        let mut bytes = vec![0; file.len().unwrap() as usize];
        file.read_at(&mut bytes, 0).unwrap();
        bytes
    };
    let empty = read();
    for index in 1..=6 {
        wal.append(&[entry(index, 1)], Some(&state(1, index)), true)
            .unwrap();
    }
    wal.append(&[entry(5, 2), entry(6, 2)], Some(&state(2, 5)), true)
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
        record(5, mark.encode_to_vec())
    };
    let mut log = vec![
        record(CRC as u8, Vec::new()),
        record(1, metadata.encode_to_vec()),
        mark(0, 0),
    ];
    let short = join(&log);
    for index in 1..=5 {
        log.push(record(2, entry(index, 1).encode_to_vec()));
        log.push(record(3, state(1, index).encode_to_vec()));
    }
    log.push(mark(3, 1));
    let replaced = [log.clone(), vec![record(2, entry(4, 2).encode_to_vec())]].concat();
    vec![short, join(&log), join(&replaced)]
}
