//! The log as a whole: written, cut off at any moment, damaged, and opened again.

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
const OWNER: Metadata = Metadata {
    node_id: 0x8e9e_05c5_2164_694d,
    cluster_id: 0xcdf8_1819_4e3a_8c32,
};
const SMALL: Options = Options {
    segment_bytes: 4096,
    prepare_ahead: false,
};

fn entry(index: u64, term: u64, size: usize) -> Entry {
    Entry {
        r#type: Some(0),
        term: Some(term),
        index: Some(index),
        // No zeros, so that a lost sector shows.
        data: Some(vec![b'a' + (index % 20) as u8; size].into()),
    }
}

fn state(term: u64, commit: u64) -> HardState {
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
    Wal::create(Arc::clone(vfs), dir, OWNER, options).unwrap()
}

fn open<V: Vfs>(vfs: &Arc<V>, dir: &Path) -> Result<(Wal<V>, Recovered), Error> {
    Wal::open(Arc::clone(vfs), dir, 0, SMALL)
}

#[test]
fn log_round_trips_on_a_real_disk() {
    let folder = tempfile::tempdir().unwrap();
    let dir = folder.path().join("wal");
    let vfs = Arc::new(OsVfs::new());
    let options = Options {
        prepare_ahead: true,
        ..SMALL
    };
    let entries: Vec<_> = (1..=100).map(|index| entry(index, 2, 200)).collect();
    let mut wal = create(&vfs, &dir, options);
    for piece in entries.chunks(7) {
        wal.append(piece, Some(&state(2, piece[0].index.unwrap())), true)
            .unwrap();
    }
    let reader = wal.reader();
    assert_eq!(reader.read(1, 101, usize::MAX).unwrap(), entries);
    assert_eq!(reader.read(40, 101, 1).unwrap(), entries[39..40]);
    assert_eq!(reader.read(40, 45, 700).unwrap().len(), 3);
    assert_eq!((reader.term(100), reader.term(101)), (Some(2), None));
    assert_eq!(reader.read(0, 3, 1).unwrap(), []);
    let error = reader.read(101, 102, 1).unwrap_err().to_string();
    assert!(error.contains("above 100 are not"), "{error}");

    let error = open(&vfs, &dir).err().unwrap().to_string();
    assert!(error.contains("another process uses"), "{error}");
    drop((wal, reader));
    let error = Wal::create(Arc::clone(&vfs), &dir, OWNER, SMALL).err();
    assert!(matches!(error, Some(Error::Exists(_))));

    let (wal, recovered) = open(&vfs, &dir).unwrap();
    assert_eq!(recovered.entries, entries);
    assert_eq!(recovered.hard_state, state(2, 99));
    assert_eq!((recovered.metadata, wal.metadata()), (OWNER, OWNER));
    assert_eq!(recovered.start, Start::default());
    assert_eq!(recovered.marks, [SnapshotMark::default()]);
    assert_eq!(recovered.repair, None);
    drop(wal);
    assert_eq!(Wal::metadata_of(&*vfs, &dir).unwrap(), OWNER);
    assert!(fs::read_dir(&dir).unwrap().count() > 3, "it was never cut");
}

#[test]
fn new_page_is_written_completely() {
    use crate::log::PAGE_BYTES;
    let options = Options {
        segment_bytes: 3 * PAGE_BYTES - 100,
        ..SMALL
    };
    let mut wal = create(&Arc::new(MemVfs::new()), Path::new(DIR), options);
    let segment = Arc::clone(&wal.segment);
    // Whether an append overwrites the byte before `end`.
    let mut overwrites = |end: u64, entry: Entry| {
        segment.file.write_at(&[1], end - 1).unwrap();
        wal.append(&[entry], None, true).unwrap();
        let mut byte = [1];
        segment.file.read_at(&mut byte, end - 1).unwrap();
        byte == [0]
    };
    assert!(!overwrites(PAGE_BYTES, entry(1, 1, 100)));
    assert!(overwrites(2 * PAGE_BYTES, entry(2, 1, 4096)));
    assert!(overwrites(options.segment_bytes, entry(3, 1, 4096)));
    assert_eq!(segment.file.len().unwrap(), options.segment_bytes);
}

#[test]
fn entries_are_replaced_and_gaps_refused() {
    let vfs = Arc::new(MemVfs::new());
    let mut wal = create(&vfs, Path::new(DIR), SMALL);
    let first: Vec<_> = (1..=9).map(|index| entry(index, 1, 10)).collect();
    wal.append(&first, None, true).unwrap();

    for (bad, message) in [
        (vec![entry(11, 1, 1)], "entry 11 does not continue"),
        (vec![entry(0, 1, 1)], "entry 0 does not continue"),
        (
            vec![entry(10, 1, 1), entry(12, 1, 1)],
            "entry 12 where 11 belongs",
        ),
    ] {
        let error = wal.append(&bad, None, true).unwrap_err().to_string();
        assert!(error.contains(message), "{error}");
    }

    wal.append(&[entry(5, 2, 10), entry(6, 2, 10)], None, true)
        .unwrap();
    let expected = [&first[..4], &[entry(5, 2, 10), entry(6, 2, 10)]].concat();
    assert_eq!(wal.reader().read(1, 7, usize::MAX).unwrap(), expected);

    let mark = SnapshotMark { index: 4, term: 1 };
    wal.save_snapshot_mark(mark, members(&[1])).unwrap();
    for (index, term, message) in [
        (
            4,
            9,
            "a snapshot at 4 of term 9, which is of term 1 in the log",
        ),
        (7, 2, "a snapshot at 7 of a log of 1 to 6"),
    ] {
        let mark = SnapshotMark { index, term };
        let error = wal.save_snapshot_mark(mark, members(&[1])).unwrap_err();
        assert!(error.to_string().contains(message), "{error}");
    }

    let error = wal.append(&[entry(4, 2, 1)], None, true).unwrap_err();
    let message = "entry 4 does not continue a log of 5 to 6";
    assert!(error.to_string().contains(message), "{error}");

    drop(wal);
    let (wal, recovered) = open(&vfs, Path::new(DIR)).unwrap();
    assert_eq!(recovered.entries, expected);
    assert_eq!(recovered.marks, [SnapshotMark::default(), mark]);
    drop(wal);

    for at_most in [4, 5, u64::MAX] {
        let (wal, recovered) = Wal::open(Arc::clone(&vfs), Path::new(DIR), at_most, SMALL).unwrap();
        assert_eq!(recovered.start.mark, mark);
        assert_eq!(recovered.start.conf_state, members(&[1]));
        assert_eq!(recovered.marks, [mark]);
        // Without this commit index, readers would ignore the record.
        assert_eq!(recovered.hard_state.commit, Some(4));
        assert_eq!(recovered.entries, expected[4..]);
        assert_eq!((wal.first_index(), wal.last_index()), (5, 6));
        assert_eq!(wal.reader().term(4), Some(1));
        assert_eq!(wal.reader().read(4, 7, usize::MAX).unwrap(), []);
    }
    let (_, recovered) = Wal::open(vfs, Path::new(DIR), 3, SMALL).unwrap();
    assert_eq!(recovered.start, Start::default());
}

/// A member reports its durable index from this.
#[test]
fn last_synced_follows_syncs() {
    let vfs = Arc::new(MemVfs::new());
    let mut wal = create(&vfs, Path::new(DIR), SMALL);
    let reader = wal.reader();
    assert_eq!(reader.last_synced(), Some((0, 0)));
    let first: Vec<_> = (1..=5).map(|index| entry(index, 1, 10)).collect();
    wal.append(&first, None, false).unwrap();
    assert_eq!(reader.last_synced(), Some((0, 0)));
    wal.append(&[], None, true).unwrap();
    assert_eq!(reader.last_synced(), Some((1, 5)));
    // What a new leader has takes the place of the last two.
    wal.append(&[entry(4, 2, 10)], None, false).unwrap();
    assert_eq!(reader.last_synced(), Some((1, 3)));
    wal.append(&[], None, true).unwrap();
    assert_eq!(reader.last_synced(), Some((2, 4)));
    drop((wal, reader));
    let (mut wal, _) = open(&vfs, Path::new(DIR)).unwrap();
    assert_eq!(wal.reader().last_synced(), Some((2, 4)));
    let mark = SnapshotMark { index: 9, term: 3 };
    wal.restart_at(mark, members(&[1]), &state(3, 9)).unwrap();
    assert_eq!(wal.reader().last_synced(), Some((3, 9)));
}

/// One life of a log after another, each ended by a power cut that keeps any part of what was not
/// synced. Nothing synced is ever lost or changed, and nothing appears that was not written.
#[test]
fn power_cuts_lose_no_synced_entry() {
    let mut torn = 0;
    for seed in 0..400 {
        let mut rng = Rng(seed);
        let mut vfs = Arc::new(MemVfs::new());
        let mut wal = create(&vfs, Path::new(DIR), SMALL);
        // All that was written, and how much of it is synced.
        let mut written: Vec<Entry> = Vec::new();
        let mut synced = 0;
        for term in 1..=4 {
            for _ in 0..rng.below(12) {
                let entries: Vec<_> = (1..=rng.below(4))
                    .map(|n| entry(written.len() as u64 + n, term, rng.below(1500) as usize))
                    .collect();
                written.extend(entries.clone());
                let sync = rng.below(3) > 0;
                wal.append(&entries, Some(&state(term, synced as u64)), sync)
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
            torn += usize::from(recovered.repair.is_some());
            written.truncate(recovered_len);
            synced = recovered_len;
        }
    }

    assert!(
        torn > 20,
        "only {torn} torn tails: the test does not reach them"
    );
}

/// A second cut while the log is opened, and while a torn tail is cut off it, at any call.
#[test]
fn power_cut_during_open_loses_nothing() {
    let mut torn = 0;
    for seed in 0..2000 {
        let mut rng = Rng(seed);
        let vfs = Arc::new(MemVfs::new());
        let mut wal = create(&vfs, Path::new(DIR), SMALL);
        let synced = 1 + rng.below(4);
        for index in 1..=synced {
            let size = rng.below(1500) as usize;
            wal.append(&[entry(index, 1, size)], None, true).unwrap();
        }
        let size = rng.below(3000) as usize;
        wal.append(&[entry(synced + 1, 1, size)], None, false)
            .unwrap();
        drop(wal);
        let vfs = Arc::new(vfs.crash(rng.next_u64()));
        vfs.fail_after(rng.below(12));
        drop(open(&vfs, Path::new(DIR)));
        let vfs = Arc::new(vfs.crash(rng.next_u64()));
        let (_, recovered) = open(&vfs, Path::new(DIR)).unwrap_or_else(|error| {
            panic!("seed {seed}: {error}");
        });
        assert!(recovered.entries.len() as u64 >= synced, "seed {seed}");
        torn += usize::from(recovered.repair.is_some());
    }
    assert!(torn > 100, "only {torn} tails were torn twice");
}

/// Any bit flipped in any record is either found or lies in the zeros behind the last record.
#[test]
fn flipped_bit_is_detected_or_harmless() {
    let folder = tempfile::tempdir().unwrap();
    let dir = folder.path().join("wal");
    let vfs = Arc::new(OsVfs::without_sync());
    let mut wal = create(&vfs, &dir, SMALL);
    // The CRC leaves the type out, and states and entries look alike but for it.
    let mut entries = Vec::new();
    for (index, term) in (1..=8).zip([1, 1, 1, 2, 2, 4, 4, 4]) {
        let mut next = entry(index, term, 20);
        next.data = next.data.filter(|_| index % 4 != 0);
        wal.append(&[next.clone()], Some(&state(term, index - 1)), true)
            .unwrap();
        entries.push(next);
    }
    drop(wal);

    let file = dir.join("0000000000000000-0000000000000000.wal");
    let original = fs::read(&file).unwrap();
    let end = original.iter().rposition(|byte| *byte != 0).unwrap();

    let mut detected = 0;
    for flip in 0..8 * (end + 1) {
        let byte_index = flip / 8;
        let mut bytes = original.clone();
        bytes[byte_index] ^= 1 << (flip % 8);
        fs::write(&file, &bytes).unwrap();
        if let Ok(owner) = Wal::metadata_of(&*vfs, &dir) {
            assert_eq!(owner, OWNER, "byte {byte_index}");
        }
        match open(&vfs, &dir) {
            Err(error) => {
                detected += 1;
                let text = error.to_string();
                assert!(text.starts_with("wal: "), "{text}");
                assert!(error.is_damage(), "bit {flip}: {text}");
                assert_eq!(fs::read(&file).unwrap(), bytes, "a refused log was changed");
            }
            // Padding carries nothing.
            Ok((_, recovered)) => {
                assert_eq!(recovered.entries, entries, "bit {flip}");
                assert_eq!(recovered.hard_state, state(4, 7), "bit {flip}");
            }
        }
    }

    let flips = 8 * end;
    assert!(
        detected * 10 > flips * 8,
        "{detected} of {flips} flips were found"
    );
}

/// A state of term 2 whose record lost the right type looks like one.
#[test]
fn conf_change_v2_entry_is_refused() {
    let vfs = Arc::new(MemVfs::new());
    let mut wal = create(&vfs, Path::new(DIR), SMALL);
    let mut change = entry(1, 1, 0);
    change.r#type = Some(2);
    wal.append(&[change], None, true).unwrap();
    drop(wal);
    let error = open(&vfs, Path::new(DIR)).err().unwrap().to_string();
    assert!(error.contains("entry 1 of type 2"), "{error}");
}

#[test]
fn missing_segment_is_reported() {
    let folder = tempfile::tempdir().unwrap();
    let dir = folder.path().join("wal");
    let vfs = Arc::new(OsVfs::without_sync());
    let mut wal = create(&vfs, &dir, SMALL);
    for index in 1..=40 {
        wal.append(&[entry(index, 1, 500)], None, true).unwrap();
    }
    drop(wal);
    let error = Wal::metadata_of(&*vfs, folder.path()).unwrap_err();
    assert!(error.to_string().contains("holds no segment"), "{error}");
    let mut names = vfs.list(&dir).unwrap();
    names.retain(|name| name.starts_with("0000000000000002-"));
    fs::remove_file(dir.join(&names[0])).unwrap();
    let error = open(&vfs, &dir).err().unwrap().to_string();
    assert!(error.contains("segment 3 follows 1"), "{error}");
    let empty = folder.path().join("empty");
    fs::create_dir(&empty).unwrap();
    let error = open(&vfs, &empty).err().unwrap().to_string();
    assert!(error.contains("holds no segment"), "{error}");
    fs::write(empty.join("0000000000000000-0000000000000000.wal"), "x").unwrap();
    let error = Wal::open(vfs, &empty, u64::MAX, SMALL)
        .err()
        .unwrap()
        .to_string();
    assert!(error.contains("no record says where it begins"), "{error}");
}

/// What a disk holds after a failed write is unknown, so nothing may be appended behind it; and at
/// whichever call the disk begins to fail, what was synced before is found again.
#[test]
fn failed_write_poisons_the_log() {
    let mut failed = 0;
    for calls in 0..120 {
        let vfs = Arc::new(MemVfs::new());
        let mut wal = create(&vfs, Path::new(DIR), SMALL);
        vfs.fail_after(calls);
        let mut synced = 0;
        for index in 1..=30 {
            match wal.append(&[entry(index, 1, 700)], None, true) {
                Ok(()) => synced = index,
                Err(_) => break,
            }
        }
        if synced < 30 {
            failed += 1;
            let again = wal.append(&[entry(synced + 1, 1, 1)], None, true);
            assert!(matches!(again, Err(Error::Poisoned)), "{again:?}");
        }
        drop(wal);
        let vfs = Arc::new(vfs.crash(calls));
        vfs.fail_after(u64::MAX);
        let (_, recovered) = open(&vfs, Path::new(DIR)).unwrap();
        assert!(recovered.entries.len() as u64 >= synced);
    }
    assert!(failed > 20, "{failed}");
}

#[test]
fn create_accepts_only_an_empty_directory() {
    let folder = tempfile::tempdir().unwrap();
    let dir = folder.path().join("wal");
    let vfs = Arc::new(OsVfs::new());
    fs::create_dir(&dir).unwrap();
    fs::write(dir.join("notes"), "mine").unwrap();
    let refused = Wal::create(Arc::clone(&vfs), &dir, OWNER, SMALL);
    let error = refused.err().unwrap().to_string();
    assert!(error.contains("cannot put in place"), "{error}");
    assert_eq!(fs::read_to_string(dir.join("notes")).unwrap(), "mine");
    fs::remove_file(dir.join("notes")).unwrap();
    // What the refused attempt left behind is cleared away.
    drop(create(&vfs, &dir, SMALL));
    assert_eq!(open(&vfs, &dir).unwrap().1.entries, []);
}

/// The thread that prepares segments ends with the log: the next one finds the directory free.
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
        let (mut wal, _) = Wal::open(Arc::clone(&vfs), &dir, 0, options).unwrap();
        let large = entry(index, 1, 1 << 20);
        wal.append(&[large], None, true).unwrap();
    }
}

/// The last space of a nearly full disk is not used for segments ahead of need. And an earlier lack of space does not
/// fail a cut when there is space again.
#[test]
fn segment_cut_succeeds_after_disk_was_full() {
    let vfs = Arc::new(MemVfs::new());
    let dir = Path::new(DIR);
    let options = Options {
        prepare_ahead: true,
        ..SMALL
    };
    drop(create(&vfs, dir, options));
    let free_bytes = 5 * options.segment_bytes;
    vfs.fill_after(free_bytes);
    let (mut wal, _) = Wal::open(Arc::clone(&vfs), dir, 0, options).unwrap();
    // Enough for the thread to prepare the next segment. It may check the free space later than this.
    wal.append(&[entry(1, 1, 2000)], None, true).unwrap();
    std::thread::sleep(Duration::from_millis(50));
    assert_eq!(vfs.free_bytes(dir).unwrap(), free_bytes);
    let names = vfs.list(dir).unwrap();
    assert!(names.iter().all(|name| name.ends_with(".wal")), "{names:?}");
    vfs.fill_after(u64::MAX);
    for index in 2..=30 {
        wal.append(&[entry(index, 1, 700)], None, true).unwrap();
    }
    drop(wal);
    assert_eq!(open(&vfs, dir).unwrap().1.entries.len(), 30);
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
    let (mut wal, _) = Wal::open(Arc::clone(&vfs), &dir, 0, options).unwrap();
    wal.append(&[entry(1, 1, 100)], None, true).unwrap();
    std::thread::sleep(Duration::from_millis(50));
    assert_eq!(
        vfs.list(&dir).unwrap().len(),
        1,
        "a segment is prepared for an idle log"
    );
    let first = wal.segment.path.clone();
    assert_eq!(fs::metadata(&first).unwrap().len(), SEGMENT);

    let began = Instant::now();
    let mut index = 1;
    while !wal.is_filled {
        assert!(began.elapsed() < Duration::from_secs(60), "never filled");
        index += 1;
        wal.append(&[entry(index, 1, 100 << 10)], None, true)
            .unwrap();
        std::thread::sleep(Duration::from_millis(1));
    }
    // The log left the first segment early, because that one was only allocated.
    assert!(fs::metadata(&first).unwrap().len() < SEGMENT);
    assert!(wal.appended_bytes() > SEGMENT / 5);
    let blocks = fs::metadata(&wal.segment.path).unwrap().blocks();
    assert!(blocks * 512 >= SEGMENT, "{blocks}");
    drop(wal);
    let names = vfs.list(&dir).unwrap();
    assert!(names.iter().all(|name| name.ends_with(".wal")), "{names:?}");
    let (_, recovered) = Wal::open(vfs, &dir, 0, options).unwrap();
    assert_eq!(recovered.entries.len() as u64, index);
}

/// etcd uses OFD locks. On a local disk these do not conflict with `flock`.
#[test]
fn etcd_and_cairn_lock_each_other_out() {
    let folder = tempfile::tempdir().unwrap();
    let dir = folder.path().join("wal");
    let vfs = Arc::new(OsVfs::new());
    let wal = create(&vfs, &dir, SMALL);
    let as_etcd = |kind| {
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
    assert_eq!(as_etcd(libc::F_WRLCK).unwrap_err(), Errno::EAGAIN);
    drop(wal);
    let etcd = as_etcd(libc::F_WRLCK).unwrap();
    let refused = [open(&vfs, &dir).err(), Wal::verify(&*vfs, &dir, 0).err()];
    for error in refused {
        let error = error.unwrap().to_string();
        assert!(error.contains("another process uses"), "{error}");
    }
    drop(etcd);
    Wal::verify(&*vfs, &dir, 0).unwrap();
    drop(open(&vfs, &dir).unwrap());
}
