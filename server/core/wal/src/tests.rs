//! Tests of the whole log: it is written, interrupted by power cuts, damaged, and opened again.

use std::{
    fs::{self, OpenOptions},
    os::unix::fs::MetadataExt,
    path::Path,
    sync::Arc,
    time::{Duration, Instant},
};

use nix::{
    errno::Errno,
    fcntl::{FcntlArg, fcntl},
    libc,
};
use proto::raftpb::{ConfState, Entry, HardState};

use crate::{mem::Rng, *};

mod truncation;

const DIR: &str = "/data/wal";
const METADATA: Metadata = Metadata {
    node_id: 0x8e9e_05c5_2164_694d,
    cluster_id: 0xcdf8_1819_4e3a_8c32,
};
// The values of the last argument of `Wal::append`.
const SYNC: bool = true;
const NO_SYNC: bool = false;
/// The last index of a state to which no entry was applied.
const EMPTY_STATE: u64 = 0;
const SMALL_SEGMENTS: Options = Options {
    segment_bytes: 4096,
    prepare_ahead: false,
};

fn entry(index: u64, term: u64, size: usize) -> Entry {
    Entry {
        r#type: Some(proto::raftpb::EntryType::EntryNormal as i32),
        term: Some(term),
        index: Some(index),
        // The data has no zeros, so that recovery can recognize a lost sector.
        data: Some(vec![b'a' + (index % 20) as u8; size].into()),
    }
}

fn hard_state(term: u64, commit: u64) -> HardState {
    HardState {
        term: Some(term),
        vote: Some(1),
        commit: Some(commit),
    }
}

fn members(ids: &[u64]) -> ConfState {
    ConfState {
        voters: ids.to_vec(),
        ..ConfState::default()
    }
}

fn create<V: Vfs>(vfs: &Arc<V>, dir: &Path, options: Options) -> Wal<V> {
    Wal::create(Arc::clone(vfs), dir, METADATA, options).unwrap()
}

fn open<V: Vfs>(vfs: &Arc<V>, dir: &Path) -> Result<(Wal<V>, Recovered), Error> {
    Wal::open(Arc::clone(vfs), dir, EMPTY_STATE, SMALL_SEGMENTS)
}

#[test]
fn log_round_trips_on_a_real_disk() {
    let folder = tempfile::tempdir().unwrap();
    let dir = folder.path().join("wal");
    let vfs = Arc::new(OsVfs::new());
    let options = Options {
        prepare_ahead: true,
        ..SMALL_SEGMENTS
    };
    let entries: Vec<_> = (1..=100).map(|index| entry(index, 2, 200)).collect();
    let mut wal = create(&vfs, &dir, options);
    for batch in entries.chunks(7) {
        wal.append(batch, Some(&hard_state(2, batch[0].index.unwrap())), SYNC)
            .unwrap();
    }
    let reader = wal.reader();
    // read(from, to, max_bytes) returns at least one entry. Three entries of about 200 bytes fit into 700.
    assert_eq!(reader.read(1, 101, usize::MAX).unwrap(), entries);
    assert_eq!(reader.read(40, 101, 1).unwrap(), entries[39..40]);
    assert_eq!(reader.read(40, 45, 700).unwrap().len(), 3);
    assert_eq!((reader.term(100), reader.term(101)), (Some(2), None));
    // The log does not hold an entry 0, so this read is empty.
    assert_eq!(reader.read(0, 3, 1).unwrap(), []);
    let error = reader.read(101, 102, 1).unwrap_err().to_string();
    assert!(error.contains("above 100 are not"), "{error}");

    // An open log cannot be opened again, and an existing log cannot be created again.
    let error = open(&vfs, &dir).err().unwrap().to_string();
    assert!(error.contains("another process uses"), "{error}");
    drop((wal, reader));
    let error = Wal::create(Arc::clone(&vfs), &dir, METADATA, SMALL_SEGMENTS).err();
    assert!(matches!(error, Some(Error::Exists(_))));

    // Reopening recovers everything. The last batch began at entry 99, which was written as the commit index.
    let (wal, recovered) = open(&vfs, &dir).unwrap();
    assert_eq!(recovered.entries, entries);
    assert_eq!(recovered.hard_state, hard_state(2, 99));
    assert_eq!((recovered.metadata, wal.metadata()), (METADATA, METADATA));
    assert_eq!(recovered.start, Start::default());
    assert_eq!(recovered.marks, [SnapshotMark::default()]);
    assert_eq!(recovered.repair, None);
    drop(wal);
    assert_eq!(Wal::metadata_of(&*vfs, &dir).unwrap(), METADATA);
    assert!(fs::read_dir(&dir).unwrap().count() > 3, "it was never cut");
}

#[test]
fn new_page_is_written_completely() {
    use crate::log::PAGE_BYTES;
    let options = Options {
        segment_bytes: 3 * PAGE_BYTES - 100,
        ..SMALL_SEGMENTS
    };
    let mut wal = create(&Arc::new(MemVfs::new()), Path::new(DIR), options);
    let segment = Arc::clone(&wal.segment);
    // Plants a marker byte just before `end`, appends `entry`, and returns whether padding has zeroed the marker.
    let mut is_padded_up_to = |end: u64, entry: Entry| {
        segment.file.write_at(&[1], end - 1).unwrap();
        wal.append(&[entry], None, SYNC).unwrap();
        let mut byte = [1];
        segment.file.read_at(&mut byte, end - 1).unwrap();
        byte == [0]
    };
    // An append within a page is not padded. One that enters a new page is, but not beyond the end of the segment.
    assert!(!is_padded_up_to(PAGE_BYTES, entry(1, 1, 100)));
    assert!(is_padded_up_to(2 * PAGE_BYTES, entry(2, 1, 4096)));
    assert!(is_padded_up_to(options.segment_bytes, entry(3, 1, 4096)));
    assert_eq!(segment.file.len().unwrap(), options.segment_bytes);
}

#[test]
fn entries_are_replaced_and_gaps_refused() {
    let vfs = Arc::new(MemVfs::new());
    let mut wal = create(&vfs, Path::new(DIR), SMALL_SEGMENTS);
    let original: Vec<_> = (1..=9).map(|index| entry(index, 1, 10)).collect();
    wal.append(&original, None, SYNC).unwrap();

    for (bad, expected_error) in [
        (vec![entry(11, 1, 1)], "entry 11 does not continue"),
        (vec![entry(0, 1, 1)], "entry 0 does not continue"),
        (
            vec![entry(10, 1, 1), entry(12, 1, 1)],
            "entry 12 where 11 belongs",
        ),
    ] {
        let error = wal.append(&bad, None, SYNC).unwrap_err().to_string();
        assert!(error.contains(expected_error), "{error}");
    }

    // Entries 5 and 6 of term 2 replace the entries 5 to 9.
    wal.append(&[entry(5, 2, 10), entry(6, 2, 10)], None, SYNC)
        .unwrap();
    let expected = [&original[..4], &[entry(5, 2, 10), entry(6, 2, 10)]].concat();
    assert_eq!(wal.reader().read(1, 7, usize::MAX).unwrap(), expected);

    // A snapshot record must name an entry of the log, with that entry's term.
    let mark = SnapshotMark { index: 4, term: 1 };
    wal.save_snapshot_mark(mark, members(&[1])).unwrap();
    for (index, term, expected_error) in [
        (
            4,
            9,
            "a snapshot at 4 of term 9, which is of term 1 in the log",
        ),
        (7, 2, "a snapshot at 7 of a log of 1 to 6"),
    ] {
        let mark = SnapshotMark { index, term };
        let error = wal.save_snapshot_mark(mark, members(&[1])).unwrap_err();
        assert!(error.to_string().contains(expected_error), "{error}");
    }

    // An entry that a snapshot covers cannot be replaced.
    let error = wal.append(&[entry(4, 2, 1)], None, SYNC).unwrap_err();
    let expected_error = "entry 4 does not continue a log of 5 to 6";
    assert!(error.to_string().contains(expected_error), "{error}");

    // Opened for an empty state, the log starts at its beginning.
    drop(wal);
    let (wal, recovered) = open(&vfs, Path::new(DIR)).unwrap();
    assert_eq!(recovered.entries, expected);
    assert_eq!(recovered.marks, [SnapshotMark::default(), mark]);
    drop(wal);

    // Opened for a state that includes entry 4, it starts at the snapshot record.
    for state_index in [4, 5, u64::MAX] {
        let (wal, recovered) = Wal::open(
            Arc::clone(&vfs),
            Path::new(DIR),
            state_index,
            SMALL_SEGMENTS,
        )
        .unwrap();
        assert_eq!(recovered.start.mark, mark);
        assert_eq!(recovered.start.conf_state, members(&[1]));
        assert_eq!(recovered.marks, [mark]);
        // Saving the snapshot record raised the commit index to 4. Recovery would otherwise ignore the record.
        assert_eq!(recovered.hard_state.commit, Some(4));
        assert_eq!(recovered.entries, expected[4..]);
        assert_eq!((wal.first_index(), wal.last_index()), (5, 6));
        assert_eq!(wal.reader().term(4), Some(1));
        assert_eq!(wal.reader().read(4, 7, usize::MAX).unwrap(), []);
    }
    let (_, recovered) = Wal::open(vfs, Path::new(DIR), 3, SMALL_SEGMENTS).unwrap();
    assert_eq!(recovered.start, Start::default());
}

/// `last_synced` is the `(term, index)` from which a member reports its durable index.
#[test]
fn last_synced_follows_syncs() {
    let vfs = Arc::new(MemVfs::new());
    let mut wal = create(&vfs, Path::new(DIR), SMALL_SEGMENTS);
    let reader = wal.reader();
    assert_eq!(reader.last_synced(), Some((0, 0)));
    let first: Vec<_> = (1..=5).map(|index| entry(index, 1, 10)).collect();
    wal.append(&first, None, NO_SYNC).unwrap();
    assert_eq!(reader.last_synced(), Some((0, 0)));
    wal.append(&[], None, SYNC).unwrap();
    assert_eq!(reader.last_synced(), Some((1, 5)));
    // A new leader's entry 4 replaces the entries 4 and 5. Until the sync, entry 3 is the last durable one.
    wal.append(&[entry(4, 2, 10)], None, NO_SYNC).unwrap();
    assert_eq!(reader.last_synced(), Some((1, 3)));
    wal.append(&[], None, SYNC).unwrap();
    assert_eq!(reader.last_synced(), Some((2, 4)));
    drop((wal, reader));
    let (mut wal, _) = open(&vfs, Path::new(DIR)).unwrap();
    assert_eq!(wal.reader().last_synced(), Some((2, 4)));
    let mark = SnapshotMark { index: 9, term: 3 };
    wal.restart_at(mark, members(&[1]), &hard_state(3, 9))
        .unwrap();
    assert_eq!(wal.reader().last_synced(), Some((3, 9)));
}

/// A log is reopened several times after power cuts, which keep any part of the unsynced writes. No synced entry is
/// ever lost or changed, and no entry appears that was not written.
#[test]
fn power_cuts_lose_no_synced_entry() {
    let mut torn_tails = 0;
    for seed in 0..400 {
        let mut rng = Rng(seed);
        let mut vfs = Arc::new(MemVfs::new());
        let mut wal = create(&vfs, Path::new(DIR), SMALL_SEGMENTS);
        // All entries that were written, and how many of them are synced.
        let mut written: Vec<Entry> = Vec::new();
        let mut synced = 0;
        for term in 1..=4 {
            for _ in 0..rng.below(12) {
                let entries: Vec<_> = (1..=rng.below(4))
                    .map(|n| entry(written.len() as u64 + n, term, rng.below(1500) as usize))
                    .collect();
                written.extend(entries.clone());
                let sync = rng.below(3) > 0;
                wal.append(&entries, Some(&hard_state(term, synced as u64)), sync)
                    .unwrap();
                if sync {
                    synced = written.len();
                }
            }

            drop(wal);
            vfs = Arc::new(vfs.crash(rng.next_u64()));
            let (reopened, recovered) = open(&vfs, Path::new(DIR)).unwrap();
            wal = reopened;
            let recovered_len = recovered.entries.len();
            assert!(
                recovered_len >= synced,
                "{} of {synced} synced entries",
                recovered_len
            );
            assert_eq!(recovered.entries, written[..recovered_len]);
            assert!(recovered.hard_state.commit.unwrap_or_default() <= recovered_len as u64);
            torn_tails += usize::from(recovered.repair.is_some());
            written.truncate(recovered_len);
            synced = recovered_len;
        }
    }

    assert!(
        torn_tails > 20,
        "only {torn_tails} torn tails: the test does not reach them"
    );
}

/// A second power cut comes at a random call while the log is being opened, which may be repairing a torn tail.
#[test]
fn power_cut_during_open_loses_nothing() {
    let mut torn_tails = 0;
    for seed in 0..2000 {
        let mut rng = Rng(seed);
        let vfs = Arc::new(MemVfs::new());
        let mut wal = create(&vfs, Path::new(DIR), SMALL_SEGMENTS);
        let synced = 1 + rng.below(4);
        for index in 1..=synced {
            let size = rng.below(1500) as usize;
            wal.append(&[entry(index, 1, size)], None, SYNC).unwrap();
        }
        let size = rng.below(3000) as usize;
        wal.append(&[entry(synced + 1, 1, size)], None, NO_SYNC)
            .unwrap();
        drop(wal);
        // The first power cut may tear the unsynced entry. The disk then fails during recovery, before the second cut.
        let vfs = Arc::new(vfs.crash(rng.next_u64()));
        vfs.fail_after(rng.below(12));
        drop(open(&vfs, Path::new(DIR)));
        let vfs = Arc::new(vfs.crash(rng.next_u64()));
        let (_, recovered) = open(&vfs, Path::new(DIR)).unwrap_or_else(|error| {
            panic!("seed {seed}: {error}");
        });
        assert!(recovered.entries.len() as u64 >= synced, "seed {seed}");
        torn_tails += usize::from(recovered.repair.is_some());
    }
    assert!(torn_tails > 100, "only {torn_tails} tails were torn twice");
}

/// Every flipped bit in a record is either reported as damage, or changes nothing that is recovered.
#[test]
fn flipped_bit_is_detected_or_harmless() {
    let folder = tempfile::tempdir().unwrap();
    let dir = folder.path().join("wal");
    let vfs = Arc::new(OsVfs::without_sync());
    let mut wal = create(&vfs, &dir, SMALL_SEGMENTS);
    // The CRC does not cover a record's type, and an entry without data looks like a hard state. So every fourth entry
    // has no data.
    let mut entries = Vec::new();
    for (index, term) in (1..=8).zip([1, 1, 1, 2, 2, 4, 4, 4]) {
        let mut new_entry = entry(index, term, 20);
        if index % 4 == 0 {
            new_entry.data = None;
        }
        wal.append(
            &[new_entry.clone()],
            Some(&hard_state(term, index - 1)),
            SYNC,
        )
        .unwrap();
        entries.push(new_entry);
    }
    drop(wal);

    let file = dir.join("0000000000000000-0000000000000000.wal");
    let original = fs::read(&file).unwrap();
    let last_nonzero_byte = original.iter().rposition(|byte| *byte != 0).unwrap();

    let mut detected = 0;
    for bit_index in 0..8 * (last_nonzero_byte + 1) {
        let byte_index = bit_index / 8;
        let mut bytes = original.clone();
        bytes[byte_index] ^= 1 << (bit_index % 8);
        fs::write(&file, &bytes).unwrap();
        if let Ok(owner) = Wal::metadata_of(&*vfs, &dir) {
            assert_eq!(owner, METADATA, "byte {byte_index}");
        }
        match open(&vfs, &dir) {
            Err(error) => {
                detected += 1;
                let text = error.to_string();
                assert!(text.starts_with("wal: "), "{text}");
                assert!(error.is_damage(), "bit {bit_index}: {text}");
                assert_eq!(fs::read(&file).unwrap(), bytes, "a refused log was changed");
            }
            // The flipped bit carries no information, as in padding.
            Ok((_, recovered)) => {
                assert_eq!(recovered.entries, entries, "bit {bit_index}");
                assert_eq!(recovered.hard_state, hard_state(4, 7), "bit {bit_index}");
            }
        }
    }

    let flips = 8 * last_nonzero_byte;
    // More than 80 % of the flips must be detected.
    assert!(
        detected * 10 > flips * 8,
        "{detected} of {flips} flips were found"
    );
}

/// A ConfChangeV2 (entry type 2) counts as damage: a hard state of term 2 with a damaged record type decodes as one.
#[test]
fn conf_change_v2_entry_is_refused() {
    let vfs = Arc::new(MemVfs::new());
    let mut wal = create(&vfs, Path::new(DIR), SMALL_SEGMENTS);
    let mut change = entry(1, 1, 0);
    change.r#type = Some(2);
    wal.append(&[change], None, SYNC).unwrap();
    drop(wal);
    let error = open(&vfs, Path::new(DIR)).err().unwrap().to_string();
    assert!(error.contains("entry 1 of type 2"), "{error}");
}

#[test]
fn missing_segment_is_reported() {
    let folder = tempfile::tempdir().unwrap();
    let dir = folder.path().join("wal");
    let vfs = Arc::new(OsVfs::without_sync());
    let mut wal = create(&vfs, &dir, SMALL_SEGMENTS);
    for index in 1..=40 {
        wal.append(&[entry(index, 1, 500)], None, SYNC).unwrap();
    }
    drop(wal);
    let error = Wal::metadata_of(&*vfs, folder.path()).unwrap_err();
    assert!(error.to_string().contains("holds no segment"), "{error}");
    // Delete segment 2 from the middle of the log.
    let mut names = vfs.list(&dir).unwrap();
    names.retain(|name| name.starts_with("0000000000000002-"));
    fs::remove_file(dir.join(&names[0])).unwrap();
    let error = open(&vfs, &dir).err().unwrap().to_string();
    assert!(error.contains("segment 3 follows 1"), "{error}");
    // A directory without a segment, and then with a segment that holds no record.
    let empty = folder.path().join("empty");
    fs::create_dir(&empty).unwrap();
    let error = open(&vfs, &empty).err().unwrap().to_string();
    assert!(error.contains("holds no segment"), "{error}");
    fs::write(empty.join("0000000000000000-0000000000000000.wal"), "x").unwrap();
    let error = Wal::open(vfs, &empty, u64::MAX, SMALL_SEGMENTS)
        .err()
        .unwrap()
        .to_string();
    assert!(error.contains("no record says where it begins"), "{error}");
}

/// After a failed write the content of the disk is unknown, so the log refuses further appends. Whichever call fails
/// first, all entries that were synced before are recovered.
#[test]
fn failed_write_poisons_the_log() {
    let mut failed_runs = 0;
    for successful_calls in 0..120 {
        let vfs = Arc::new(MemVfs::new());
        let mut wal = create(&vfs, Path::new(DIR), SMALL_SEGMENTS);
        vfs.fail_after(successful_calls);
        let mut synced = 0;
        for index in 1..=30 {
            match wal.append(&[entry(index, 1, 700)], None, SYNC) {
                Ok(()) => synced = index,
                Err(_) => break,
            }
        }
        if synced < 30 {
            failed_runs += 1;
            let retry = wal.append(&[entry(synced + 1, 1, 1)], None, SYNC);
            assert!(matches!(retry, Err(Error::Poisoned)), "{retry:?}");
        }
        drop(wal);
        let vfs = Arc::new(vfs.crash(successful_calls));
        vfs.fail_after(u64::MAX);
        let (_, recovered) = open(&vfs, Path::new(DIR)).unwrap();
        assert!(recovered.entries.len() as u64 >= synced);
    }
    assert!(failed_runs > 20, "{failed_runs}");
}

#[test]
fn create_accepts_only_an_empty_directory() {
    let folder = tempfile::tempdir().unwrap();
    let dir = folder.path().join("wal");
    let vfs = Arc::new(OsVfs::new());
    fs::create_dir(&dir).unwrap();
    fs::write(dir.join("notes"), "mine").unwrap();
    let refused = Wal::create(Arc::clone(&vfs), &dir, METADATA, SMALL_SEGMENTS);
    let error = refused.err().unwrap().to_string();
    assert!(error.contains("cannot put in place"), "{error}");
    assert_eq!(fs::read_to_string(dir.join("notes")).unwrap(), "mine");
    fs::remove_file(dir.join("notes")).unwrap();
    // The next attempt removes the temporary directory that the refused one left behind.
    drop(create(&vfs, &dir, SMALL_SEGMENTS));
    let (_, recovered) = open(&vfs, &dir).unwrap();
    assert_eq!(recovered.entries, []);
}

/// The thread that prepares segments ends when the log is dropped, so it holds no lock when the log is reopened.
#[test]
fn log_reopens_immediately() {
    let folder = tempfile::tempdir().unwrap();
    let dir = folder.path().join("wal");
    let vfs = Arc::new(OsVfs::without_sync());
    let options = Options {
        segment_bytes: 1 << 20,
        prepare_ahead: true,
    };
    drop(create(&vfs, &dir, options));
    for index in 1..=30 {
        let (mut wal, _) = Wal::open(Arc::clone(&vfs), &dir, EMPTY_STATE, options).unwrap();
        let large = entry(index, 1, 1 << 20);
        wal.append(&[large], None, SYNC).unwrap();
    }
}

/// On a nearly full disk, no segment is prepared in advance. Once there is space again, new segments can be started.
#[test]
fn segment_cut_succeeds_after_disk_was_full() {
    let vfs = Arc::new(MemVfs::new());
    let dir = Path::new(DIR);
    let options = Options {
        prepare_ahead: true,
        ..SMALL_SEGMENTS
    };
    drop(create(&vfs, dir, options));
    // Five segments are less than the space that must stay free, so no segment may be prepared.
    let free_bytes = 5 * options.segment_bytes;
    vfs.set_free_bytes(free_bytes);
    let (mut wal, _) = Wal::open(Arc::clone(&vfs), dir, EMPTY_STATE, options).unwrap();
    // This append is large enough to wake the zero-filling thread. The sleep gives it time to check the free space.
    wal.append(&[entry(1, 1, 2000)], None, SYNC).unwrap();
    std::thread::sleep(Duration::from_millis(50));
    assert_eq!(vfs.free_bytes(dir).unwrap(), free_bytes);
    let names = vfs.list(dir).unwrap();
    assert!(names.iter().all(|name| name.ends_with(".wal")), "{names:?}");
    // With space again, the appends fill several segments.
    vfs.set_free_bytes(u64::MAX);
    for index in 2..=30 {
        wal.append(&[entry(index, 1, 700)], None, SYNC).unwrap();
    }
    drop(wal);
    let (_, recovered) = open(&vfs, dir).unwrap();
    assert_eq!(recovered.entries.len(), 30);
}

/// An idle member writes no zeros. A member under load soon appends to segments that were filled before, so its syncs
/// change no metadata.
#[test]
fn zero_fill_keeps_pace_with_appends() {
    const SEGMENT: u64 = 8 << 20;
    let folder = tempfile::tempdir().unwrap();
    let dir = folder.path().join("wal");
    let vfs = Arc::new(OsVfs::new());
    let options = Options {
        segment_bytes: SEGMENT,
        prepare_ahead: true,
    };
    drop(create(&vfs, &dir, options));
    let (mut wal, _) = Wal::open(Arc::clone(&vfs), &dir, EMPTY_STATE, options).unwrap();
    wal.append(&[entry(1, 1, 100)], None, SYNC).unwrap();
    std::thread::sleep(Duration::from_millis(50));
    assert_eq!(
        vfs.list(&dir).unwrap().len(),
        1,
        "a segment is prepared for an idle log"
    );
    let first_segment = wal.segment.path.clone();
    assert_eq!(fs::metadata(&first_segment).unwrap().len(), SEGMENT);

    // Append until the log has switched to a segment that was filled with zeros.
    let began = Instant::now();
    let mut index = 1;
    while !wal.is_zero_filled {
        assert!(began.elapsed() < Duration::from_secs(60), "never filled");
        // On a busy disk the zeros come late. The first segment must not be full by then.
        if wal.appended_bytes() < SEGMENT / 2 || wal.segment_source.is_zero_filled() {
            index += 1;
            wal.append(&[entry(index, 1, 100 << 10)], None, SYNC)
                .unwrap();
        }
        std::thread::sleep(Duration::from_millis(1));
    }
    // The log left the first segment early, because that one was only allocated.
    assert!(fs::metadata(&first_segment).unwrap().len() < SEGMENT);
    assert!(wal.appended_bytes() > SEGMENT / 5);
    // All blocks of the new segment exist on disk. `blocks` counts units of 512 bytes.
    let blocks = fs::metadata(&wal.segment.path).unwrap().blocks();
    assert!(blocks * 512 >= SEGMENT, "{blocks}");
    drop(wal);
    let names = vfs.list(&dir).unwrap();
    assert!(names.iter().all(|name| name.ends_with(".wal")), "{names:?}");
    let (_, recovered) = Wal::open(vfs, &dir, EMPTY_STATE, options).unwrap();
    assert_eq!(recovered.entries.len() as u64, index);
}

/// etcd uses OFD locks, which do not conflict with `flock` on a local disk. So Cairn must take an OFD lock.
#[test]
fn etcd_and_cairn_lock_each_other_out() {
    let folder = tempfile::tempdir().unwrap();
    let dir = folder.path().join("wal");
    let vfs = Arc::new(OsVfs::new());
    let wal = create(&vfs, &dir, SMALL_SEGMENTS);
    let lock_as_etcd = |kind| {
        let path = dir.join("0000000000000000-0000000000000000.wal");
        let file = OpenOptions::new()
            .read(true)
            .write(true)
            .open(path)
            .unwrap();
        let whole_file = libc::flock {
            l_type: kind as libc::c_short,
            l_whence: libc::SEEK_SET as libc::c_short,
            l_start: 0,
            l_len: 0,
            l_pid: 0,
        };
        fcntl(&file, FcntlArg::F_OFD_SETLK(&whole_file)).map(|_| file)
    };
    // While Cairn has the log open, etcd cannot lock it. While etcd holds the lock, Cairn cannot even read it.
    assert_eq!(lock_as_etcd(libc::F_WRLCK).unwrap_err(), Errno::EAGAIN);
    drop(wal);
    let etcd_lock = lock_as_etcd(libc::F_WRLCK).unwrap();
    let refused = [
        open(&vfs, &dir).err(),
        Wal::verify(&*vfs, &dir, EMPTY_STATE).err(),
    ];
    for error in refused {
        let error = error.unwrap().to_string();
        assert!(error.contains("another process uses"), "{error}");
    }
    drop(etcd_lock);
    Wal::verify(&*vfs, &dir, EMPTY_STATE).unwrap();
    drop(open(&vfs, &dir).unwrap());
}
