//! Deleting segments, resetting the log to a snapshot, and what a power cut at any of their steps leaves.

use std::{
    collections::BTreeSet,
    sync::atomic::{AtomicU64, Ordering},
    thread,
};

use prost::Message;
use proto::walpb;

use super::*;
use crate::frame;

/// An index or size that sets no limit. With this state index, recovery starts at the newest snapshot record.
const NO_LIMIT: u64 = u64::MAX;

fn mark(index: u64, term: u64) -> SnapshotMark {
    SnapshotMark { index, term }
}

fn open_at<V: Vfs>(vfs: &Arc<V>, state_index: u64) -> Result<(Wal<V>, Recovered), Error> {
    Wal::open(Arc::clone(vfs), Path::new(DIR), state_index, SMALL_SEGMENTS)
}

fn segment_names<V: Vfs>(vfs: &V) -> Vec<String> {
    let mut names = vfs.list(Path::new(DIR)).unwrap();
    names.retain(|name| name.ends_with(".wal"));
    names
}

/// Creates a log with the synced entries 1 to `count` of term 1. The commit index is half of the last index.
fn create_with_entries(vfs: &Arc<MemVfs>, rng: &mut Rng, count: u64) -> (Wal<MemVfs>, Vec<Entry>) {
    let mut wal = create(vfs, Path::new(DIR), SMALL_SEGMENTS);
    let size = |rng: &mut Rng| rng.below(1500) as usize;
    let entries: Vec<_> = (1..=count).map(|i| entry(i, 1, size(rng))).collect();
    for entry in &entries {
        let commit = entry.index.unwrap_or_default() / 2;
        let entries = std::slice::from_ref(entry);
        wal.append(entries, Some(&hard_state(1, commit)), SYNC)
            .unwrap();
    }
    (wal, entries)
}

/// The file system after the process has died: one time in four it was only killed, and otherwise the power was cut.
fn after_process_death(vfs: &Arc<MemVfs>, rng: &mut Rng) -> Arc<MemVfs> {
    if rng.below(4) == 0 {
        // Let the disk work again.
        vfs.fail_after(u64::MAX);
        return Arc::clone(vfs);
    }
    Arc::new(vfs.crash(rng.next_u64()))
}

/// The state is durable up to entry 30, and the process dies at each step of truncating the log up to there. The
/// remaining log has every synced entry after 30, even after a second crash.
#[test]
fn power_cut_during_truncation_leaves_no_gap() {
    let mut deleted_counts = BTreeSet::new();
    let mut crash_points = 0;
    for seed in 0..60 {
        for successful_calls in 0.. {
            let mut rng = Rng(seed << 32 | successful_calls);
            let vfs = Arc::new(MemVfs::new());
            let (mut wal, mut written) = create_with_entries(&vfs, &mut rng, 40);
            wal.save_snapshot_mark(mark(8, 1), members(&[1])).unwrap();
            let unsynced = entry(41, 1, rng.below(1500) as usize);
            wal.append(std::slice::from_ref(&unsynced), None, NO_SYNC)
                .unwrap();
            written.push(unsynced);
            let segments_before = segment_names(&*vfs).len();

            // Each round lets one more call succeed, until the truncation completes.
            vfs.fail_after(successful_calls);
            let saved = wal.save_snapshot_mark(mark(30, 1), members(&[1, 2]));
            let has_completed = saved.is_ok() && wal.release(30).is_ok();
            drop(wal);

            let vfs = after_process_death(&vfs, &mut rng);
            let (mut wal, recovered) = open_at(&vfs, 30).unwrap_or_else(|error| {
                panic!("seed {seed}, {successful_calls} calls: {error}");
            });
            // Recovery starts at the new snapshot record, or at the old one if saving the new one failed.
            let start = recovered.start.mark.index;
            assert!(start == 30 || (start == 8 && saved.is_err()), "{start}");
            let last = wal.last_index();
            assert!(last >= 40, "{last}");
            assert_eq!(recovered.entries, written[start as usize..last as usize]);
            deleted_counts.insert(segments_before - segment_names(&*vfs).len());
            // Append, and then cut the power: the files that the first process left behind may not have been durable.
            wal.append(&[entry(last + 1, 2, 100)], None, SYNC).unwrap();
            drop(wal);
            let vfs = Arc::new(vfs.crash(rng.next_u64()));
            let (wal, recovered_again) = open_at(&vfs, 30).unwrap();
            assert_eq!(wal.last_index(), last + 1);
            assert_eq!(recovered_again.start, recovered.start);
            crash_points += 1;
            if has_completed {
                break;
            }
        }
    }
    // The 60 seeds must have crashed at several points each, and after different numbers of deleted segments.
    assert!(crash_points > 60 * 5, "{crash_points}");
    assert!(
        deleted_counts.len() > 4 && deleted_counts.contains(&0),
        "{deleted_counts:?}"
    );
}

/// A snapshot replaces a log that ends below it, or one that holds another history at its index.
#[test]
fn power_cut_during_restart_leaves_either_log() {
    let mut old_log_count = 0;
    let mut new_log_count = 0;
    for seed in 0..60 {
        // The log has the entries 1 to 40 of term 1. The snapshot of term 7 is beyond it, or conflicts with it.
        let snapshot = match seed % 2 {
            0 => mark(200, 7),
            _ => mark(33, 7),
        };
        for successful_calls in 0.. {
            let mut rng = Rng(seed << 32 | successful_calls);
            let vfs = Arc::new(MemVfs::new());
            let (mut wal, written) = create_with_entries(&vfs, &mut rng, 40);
            vfs.fail_after(successful_calls);
            // The log must store the snapshot's index as the commit index, and not the 999 that is passed in.
            let restarted = wal.restart_at(snapshot, members(&[4, 5]), &hard_state(8, 999));
            let has_completed = restarted.is_ok() && wal.release(snapshot.index).is_ok();
            drop(wal);

            let vfs = after_process_death(&vfs, &mut rng);
            let (mut wal, recovered) = open_at(&vfs, NO_LIMIT).unwrap_or_else(|error| {
                panic!("seed {seed}, {successful_calls} calls: {error}");
            });
            // Recovery finds either the restarted log or the complete old one.
            let is_reset = recovered.start.mark == snapshot;
            let term = if is_reset {
                new_log_count += 1;
                assert_eq!(recovered.start.conf_state, members(&[4, 5]));
                assert_eq!(recovered.oldest_start_index, snapshot.index);
                assert_eq!(recovered.entries, []);
                assert_eq!(recovered.hard_state, hard_state(8, snapshot.index));
                assert_eq!(wal.last_index(), snapshot.index);
                7
            } else {
                old_log_count += 1;
                assert!(restarted.is_err());
                assert_eq!(recovered.start, Start::default());
                assert_eq!(recovered.oldest_start_index, 0);
                assert_eq!(recovered.entries, written);
                1
            };
            // Append and cut the power again: the new segment's name may not have been durable before the reopening.
            let next = wal.last_index() + 1;
            wal.append(&[entry(next, term, 900)], None, SYNC).unwrap();
            if rng.below(2) == 0 {
                wal.release(snapshot.index).unwrap();
            }
            drop(wal);
            let vfs = Arc::new(vfs.crash(rng.next_u64()));
            // The restarted log cannot be opened for a state that is older than its snapshot.
            if is_reset {
                let refused = open_at(&vfs, snapshot.index - 1).err().unwrap().to_string();
                assert!(
                    refused.contains("snapshot not found: the state"),
                    "{refused}"
                );
                assert!(
                    refused.contains("Put the state or the snapshot file"),
                    "{refused}"
                );
            }
            let (wal, recovered_again) = open_at(&vfs, NO_LIMIT).unwrap();
            assert_eq!(recovered_again.start, recovered.start);
            assert_eq!(
                recovered_again.entries.last(),
                Some(&entry(next, term, 900))
            );
            assert_eq!(wal.last_index(), next);
            if has_completed {
                break;
            }
        }
    }
    assert!(
        old_log_count > 100 && new_log_count > 100,
        "{old_log_count} old, {new_log_count} new"
    );
}

/// Random sequences of all operations that a member does on its log, each ended by a power cut.
#[test]
fn random_operations_survive_power_cuts() {
    let mut deleted_segments = 0;
    let mut resets = 0;
    for seed in 0..300 {
        let mut rng = Rng(seed);
        let mut vfs = Arc::new(MemVfs::new());
        let mut wal = create(&vfs, Path::new(DIR), SMALL_SEGMENTS);
        // `written` holds all entries after `reset_index`, where the log was last restarted at a snapshot.
        let mut reset_index = 0;
        let mut written = Vec::<Entry>::new();
        let mut synced = 0;
        let mut term = 1;
        let mut applied = 0;
        let mut newest_mark = SnapshotMark::default();

        for _ in 0..5 {
            for _ in 0..rng.below(30) {
                let last = reset_index + written.len() as u64;
                match rng.below(12) {
                    // Save a snapshot record for an applied entry.
                    0 if applied > newest_mark.index => {
                        let index = newest_mark.index + 1 + rng.below(applied - newest_mark.index);
                        let entry = &written[(index - reset_index) as usize - 1];
                        newest_mark = mark(index, entry.term.unwrap());
                        wal.save_snapshot_mark(newest_mark, members(&[seed]))
                            .unwrap();
                        synced = last;
                    }
                    // Delete the segments before a random index, which is at most one past the applied index.
                    1 => deleted_segments += wal.release(rng.below(applied + 2)).unwrap().segments,
                    // Receive a snapshot from another member.
                    2 if rng.below(4) == 0 => {
                        term += 1;
                        let index = synced.max(applied) + 1 + rng.below(50);
                        newest_mark = mark(index, term);
                        wal.restart_at(newest_mark, members(&[seed]), &hard_state(term, index))
                            .unwrap();
                        (reset_index, applied, synced) = (index, index, index);
                        written.clear();
                        resets += 1;
                    }
                    // A new leader replaces what is not committed.
                    3 if last > applied => {
                        term += 1;
                        let index = applied + 1 + rng.below(last - applied);
                        written.truncate((index - reset_index) as usize - 1);
                        let new_entry = entry(index, term, 700);
                        written.push(new_entry.clone());
                        wal.append(&[new_entry], Some(&hard_state(term, applied)), SYNC)
                            .unwrap();
                        synced = index;
                    }
                    // Append an entry. Once it is synced, some more entries count as applied.
                    _ => {
                        let size = rng.below(1500) as usize;
                        let new_entry = entry(last + 1, term, size);
                        written.push(new_entry.clone());
                        let sync = rng.below(3) > 0;
                        wal.append(&[new_entry], Some(&hard_state(term, applied)), sync)
                            .unwrap();
                        if sync {
                            synced = last + 1;
                            applied += rng.below(synced - applied + 1);
                        }
                    }
                }
            }

            // After a power cut, the log starts at the newest snapshot record and has every synced entry.
            drop(wal);
            vfs = Arc::new(vfs.crash(rng.next_u64()));
            let (reopened, recovered) =
                open_at(&vfs, applied).unwrap_or_else(|error| panic!("seed {seed}: {error}"));
            wal = reopened;
            assert_eq!(recovered.start.mark, newest_mark, "seed {seed}");
            let last_index = wal.last_index();
            assert!(
                last_index >= synced,
                "seed {seed}: {last_index} of {synced}"
            );
            let from = (newest_mark.index - reset_index) as usize;
            assert_eq!(
                recovered.entries,
                written[from..(last_index - reset_index) as usize]
            );

            let read = wal
                .reader()
                .read(newest_mark.index + 1, last_index + 1, usize::MAX)
                .unwrap();
            assert_eq!(read, recovered.entries);
            written.truncate((last_index - reset_index) as usize);
            synced = last_index;
        }
    }

    assert!(
        deleted_segments > 300 && resets > 50,
        "{deleted_segments} dropped, {resets} begun"
    );
}

/// The engine may lose what it had not flushed, so the log must also open for a state older than its newest snapshot.
#[test]
fn older_state_opens_at_older_snapshot_record() {
    let vfs = Arc::new(MemVfs::new());
    let (mut wal, written) = create_with_entries(&vfs, &mut Rng(5), 60);
    wal.save_snapshot_mark(mark(20, 1), members(&[1])).unwrap();
    wal.save_snapshot_mark(mark(40, 1), members(&[2])).unwrap();
    wal.release(20).unwrap();
    let first = wal.first_index();
    assert!(first > 10 && first <= 20, "{first}");
    drop(wal);
    for (state_index, expected_start) in [(20, 20), (39, 20), (40, 40), (60, 40)] {
        let (wal, recovered) = open_at(&vfs, state_index).unwrap();
        assert_eq!(recovered.start.mark.index, expected_start);
        assert_eq!(recovered.entries, written[expected_start as usize..]);
        assert_eq!(wal.first_index(), expected_start + 1);
        let marks: Vec<_> = recovered.marks.iter().map(|mark| mark.index).collect();
        assert_eq!(
            marks,
            [20, 40]
                .into_iter()
                .filter(|i| *i >= expected_start)
                .collect::<Vec<_>>()
        );
    }
    // A hard state with the older commit index 31 is written late. It must not lower the commit index of 40.
    let (mut wal, _) = open_at(&vfs, 60).unwrap();
    wal.append(&[], Some(&hard_state(1, 31)), SYNC).unwrap();
    drop(wal);
    let (_, recovered) = open_at(&vfs, 60).unwrap();
    assert_eq!(recovered.start.mark.index, 40);
    assert_eq!(recovered.hard_state, hard_state(1, 40));

    // A log that was opened at the snapshot record for 20 keeps all entries after 20, despite the record for 40.
    let (mut wal, _) = open_at(&vfs, 25).unwrap();
    wal.release(NO_LIMIT).unwrap();
    drop(wal);
    let (_, recovered) = open_at(&vfs, 25).unwrap();
    assert_eq!(recovered.entries, written[20..]);
    let error = open_at(&vfs, 19).err().unwrap();
    assert!(
        matches!(
            error,
            Error::SnapshotNotFound {
                state_index: 19,
                first: 11..=20,
                ..
            }
        ),
        "{error}"
    );
}

#[test]
fn release_drops_exactly_the_unneeded_segments() {
    let folder = tempfile::tempdir().unwrap();
    let dir = folder.path().join("wal");
    let vfs = Arc::new(OsVfs::without_sync());
    let options = Options {
        prepare_ahead: true,
        ..SMALL_SEGMENTS
    };
    let mut wal = create(&vfs, &dir, options);
    let entries: Vec<_> = (1..=200).map(|index| entry(index, 1, 500)).collect();
    for entry in entries.chunks(1) {
        wal.append(entry, Some(&hard_state(1, 0)), NO_SYNC).unwrap();
    }
    let list_segments = || {
        let mut names: Vec<String> = vfs.list(&dir).unwrap();
        names.retain(|name| name.ends_with(".wal"));
        names
    };
    let file_size = |name: &String| fs::metadata(dir.join(name)).unwrap().len();
    // The size of all segments except the last, which is still being written.
    let closed_bytes =
        |names: &[String]| names[..names.len() - 1].iter().map(file_size).sum::<u64>();
    let all_segments = list_segments();
    // Without a snapshot record, nothing can be deleted.
    let released = wal.release(NO_LIMIT).unwrap();
    assert_eq!(released, ReleasedSegments::default(), "no record");
    let bytes = wal.retained_bytes();
    let on_disk = closed_bytes(&all_segments);
    assert!(bytes > on_disk && bytes < on_disk + 4096, "{bytes}");
    assert_eq!(wal.first_index_within(NO_LIMIT), 1);
    assert_eq!(wal.first_index_within(0), 201);
    // The newer half of the bytes holds about half of the 200 entries.
    let within = wal.first_index_within(bytes / 2);
    assert!(within > 90 && within < 110, "{within}");

    // With a record at 150, the segments before it are deleted, a limited number in each call.
    wal.save_snapshot_mark(mark(150, 1), members(&[1])).unwrap();
    let before = wal.retained_bytes();
    let first_release = wal.release(150).unwrap();
    assert_eq!(
        (first_release.segments, first_release.more),
        (MAX_SEGMENTS_PER_RELEASE, true)
    );
    assert_eq!(wal.retained_bytes(), before - first_release.bytes);
    assert_eq!(
        closed_bytes(&list_segments()),
        on_disk - first_release.bytes
    );
    let mut dropped = first_release.segments;
    loop {
        let released = wal.release(150).unwrap();
        dropped += released.segments;
        if !released.more {
            break;
        }
    }
    assert_eq!(list_segments(), all_segments[dropped..]);
    assert_eq!(wal.release(150).unwrap(), ReleasedSegments::default());
    // The oldest remaining segment is the one that holds entry 150.
    let oldest = wal.first_index();
    assert!(oldest > 140 && oldest <= 150, "{oldest}");
    assert_eq!(
        list_segments()[0],
        format!("{dropped:016x}-{oldest:016x}.wal")
    );
    assert_eq!(wal.first_index_within(NO_LIMIT), oldest);
    let reader = wal.reader();
    assert_eq!(reader.read(oldest - 1, 201, usize::MAX).unwrap(), []);
    assert_eq!(
        reader.read(oldest, 201, usize::MAX).unwrap(),
        entries[oldest as usize - 1..]
    );
    assert_eq!(reader.term(oldest - 1), Some(1));

    // After a reset to a snapshot, the next segments are named after the snapshot and then after its entries.
    wal.restart_at(mark(900, 3), members(&[2]), &hard_state(3, 900))
        .unwrap();
    assert_eq!((wal.first_index(), wal.last_index()), (901, 900));
    assert_eq!(wal.first_index_within(NO_LIMIT), 901);
    assert_eq!(reader.read(160, 201, usize::MAX).unwrap(), []);
    assert!(matches!(
        reader.read(901, 902, 1),
        Err(Error::Unavailable { last_index: 900 })
    ));
    while wal.release(900).unwrap().more {}
    wal.append(&[entry(901, 3, 5000)], None, NO_SYNC).unwrap();
    wal.append(&[entry(902, 3, 100)], None, NO_SYNC).unwrap();
    let remaining = list_segments();
    assert_eq!(remaining.len(), 2, "{remaining:?}");
    assert!(
        remaining[0].ends_with(&format!("{:016x}.wal", 900)),
        "{remaining:?}"
    );
    assert!(
        remaining[1].ends_with(&format!("{:016x}.wal", 902)),
        "{remaining:?}"
    );
    // A reset is refused at a committed index, and at an entry that the log already has.
    for (index, term) in [(900, 3), (900, 4), (899, 1), (902, 3)] {
        let restarted = wal.restart_at(mark(index, term), members(&[2]), &hard_state(4, index));
        assert!(matches!(restarted, Err(Error::Refused(_))), "{index}");
    }
    drop((wal, reader));
    assert!(
        file_size(&remaining[0]) < 6000,
        "a closed segment keeps its zeros"
    );
    let others = vfs.list(&dir).unwrap().len() - 2;
    assert!(others <= 3, "{others} files beside the segments");
}

/// While segments are being deleted, readers on other threads get either correct entries or none.
#[test]
fn readers_are_safe_during_release() {
    let folder = tempfile::tempdir().unwrap();
    let dir = folder.path().join("wal");
    let vfs = Arc::new(OsVfs::without_sync());
    let mut wal = create(&vfs, &dir, SMALL_SEGMENTS);
    wal.append(&[entry(1, 1, 300)], None, NO_SYNC).unwrap();

    // The index of the newest entry. It is set to 0 to stop the readers.
    let newest = Arc::new(AtomicU64::new(1));
    let threads: Vec<_> = (0..2)
        .map(|seed| {
            let reader = wal.reader();
            let newest = Arc::clone(&newest);
            thread::spawn(move || {
                let mut rng = Rng(seed);
                let mut entries_read = 0;
                let mut empty_reads = 0;
                loop {
                    let last = newest.load(Ordering::SeqCst);
                    if last == 0 {
                        break;
                    }
                    let from = last.saturating_sub(rng.below(120)).max(1);
                    let found = reader.read(from, last + 1, usize::MAX).unwrap();
                    empty_reads += usize::from(found.is_empty());
                    for (found, index) in found.iter().zip(from..) {
                        assert_eq!(found, &entry(index, 1, 300));
                    }
                    entries_read += found.len();
                }
                (entries_read, empty_reads)
            })
        })
        .collect();

    // Keep deleting all but about the newest 40 entries, while the readers start up to 120 entries back.
    for index in 2..=3000 {
        wal.append(&[entry(index, 1, 300)], None, NO_SYNC).unwrap();
        newest.store(index, Ordering::SeqCst);
        if index % 25 == 0 {
            wal.save_snapshot_mark(mark(index - 20, 1), members(&[1]))
                .unwrap();
            while wal.release(index.saturating_sub(40)).unwrap().more {}
        }
    }

    newest.store(0, Ordering::SeqCst);
    for thread in threads {
        let (entries_read, empty_reads) = thread.join().unwrap();
        assert!(
            entries_read > 0,
            "{entries_read} entries read, {empty_reads} times none"
        );
    }
    assert!(wal.first_index() > 2900);
}

/// A record of a hand-written log. Tests use it to build sequences of records that only etcd writes.
enum TestRecord {
    /// Entries with these indexes, all of this term.
    Entries(std::ops::RangeInclusive<u64>, u64),
    /// A hard state with this commit index.
    Commit(u64),
    /// A snapshot record: index and term.
    SnapshotRecord(u64, u64),
}
use TestRecord::{Commit, Entries, SnapshotRecord};

/// Creates a file system with one segment that holds these records, and whose name has the index `index`.
fn write_segment(index: u64, records: &[TestRecord]) -> Arc<MemVfs> {
    let vfs = Arc::new(MemVfs::new());
    let mut bytes = Vec::new();
    let mut running_crc = frame::encode(&mut bytes, 0, frame::CRC, None);
    let mut append_record = |kind, data: Vec<u8>| {
        running_crc = frame::encode(&mut bytes, running_crc, kind, Some(&data));
    };
    append_record(frame::METADATA, {
        let owner = proto::etcdserverpb::Metadata {
            node_id: Some(METADATA.node_id),
            cluster_id: Some(METADATA.cluster_id),
        };
        owner.encode_to_vec()
    });

    for record in records {
        match record {
            Entries(range, term) => {
                for index in range.clone() {
                    append_record(frame::ENTRY, entry(index, *term, 20).encode_to_vec());
                }
            }
            Commit(commit) => append_record(frame::STATE, hard_state(1, *commit).encode_to_vec()),
            SnapshotRecord(index, term) => append_record(frame::SNAPSHOT, {
                let record = walpb::Snapshot {
                    index: Some(*index),
                    term: Some(*term),
                    conf_state: Some(members(&[*index])),
                };
                record.encode_to_vec()
            }),
        }
    }

    vfs.create_dir(Path::new(DIR)).unwrap();
    let name = crate::segment::SegmentName { seq: 0, index };
    let file = vfs.create(&name.path(Path::new(DIR))).unwrap();
    file.write_at(&bytes, 0).unwrap();
    vfs
}

/// Where a log starts and ends after recovery.
#[derive(Debug, PartialEq)]
struct Bounds {
    /// The index of the snapshot record that the log starts at.
    start: u64,
    /// The term of the entry after that record, if there is one.
    next_term: Option<u64>,
    last: u64,
}

/// The bounds of a log that has entries of `next_term` right after its snapshot record at `start`, and ends at `last`.
fn start_term_last(start: u64, next_term: u64, last: u64) -> Bounds {
    Bounds {
        start,
        next_term: Some(next_term),
        last,
    }
}

/// The bounds of a log that has no entry after its snapshot record at `start`.
fn empty_after(start: u64) -> Bounds {
    Bounds {
        start,
        next_term: None,
        last: start,
    }
}

/// Opens the log for a state up to `state_index`, and checks that the recovered entries have no gap.
fn recover(vfs: &Arc<MemVfs>, state_index: u64) -> Result<Bounds, String> {
    let (wal, recovered) = open_at(vfs, state_index).map_err(|error| error.to_string())?;
    let start = recovered.start.mark.index;
    let indexes: Vec<_> = recovered.entries.iter().map(|e| e.index.unwrap()).collect();
    assert_eq!(indexes, (start + 1..=wal.last_index()).collect::<Vec<_>>());
    let next_term = recovered.entries.first().and_then(|entry| entry.term);
    Ok(Bounds {
        start,
        next_term,
        last: wal.last_index(),
    })
}

#[test]
fn snapshot_records_count_only_when_committed() {
    // Snapshot records above the commit index of 40 are ignored: the crash came before the hard state was written.
    let log = [
        SnapshotRecord(0, 0),
        Entries(1..=50, 1),
        Commit(40),
        SnapshotRecord(30, 1),
        SnapshotRecord(45, 1),
        SnapshotRecord(200, 5),
    ];
    let vfs = write_segment(0, &log);
    assert_eq!(recover(&vfs, NO_LIMIT), Ok(start_term_last(30, 1, 50)));
    assert_eq!(recover(&vfs, 29), Ok(start_term_last(0, 1, 50)));
    let (mut wal, recovered) = open_at(&vfs, NO_LIMIT).unwrap();
    assert_eq!(recovered.marks, [mark(30, 1)]);
    // The log continues past the ignored records. Each starts to count once the commit index reaches it.
    let more: Vec<_> = (51..=250).map(|index| entry(index, 5, 20)).collect();
    wal.append(&more, Some(&hard_state(5, 199)), SYNC).unwrap();
    drop(wal);
    assert_eq!(recover(&vfs, NO_LIMIT), Ok(start_term_last(45, 1, 250)));
    let (mut wal, _) = open_at(&vfs, NO_LIMIT).unwrap();
    wal.append(&[], Some(&hard_state(5, 220)), SYNC).unwrap();
    drop(wal);
    assert_eq!(recover(&vfs, NO_LIMIT), Ok(start_term_last(200, 5, 250)));

    // etcd writes a received snapshot's record first, then the following entries, and then the hard state.
    let mut log = vec![
        SnapshotRecord(0, 0),
        Entries(1..=50, 1),
        Commit(40),
        SnapshotRecord(200, 5),
    ];
    log.extend([Entries(201..=210, 5), Commit(200)]);
    let received = write_segment(0, &log);
    assert_eq!(
        recover(&received, NO_LIMIT),
        Ok(start_term_last(200, 5, 210))
    );
    let refused = recover(&received, 199).unwrap_err();
    assert!(
        refused.contains("has a hole: entry 201 follows entry 50"),
        "{refused}"
    );
}

#[test]
fn received_snapshot_ends_earlier_history() {
    // Every case starts with the entries 1 to 250 of a deposed leader, of which only 40 are committed.
    let old_history = || {
        vec![
            SnapshotRecord(0, 0),
            Entries(1..=250, 1),
            Commit(40),
            SnapshotRecord(40, 1),
        ]
    };
    let after_old_history = |rest: Vec<TestRecord>| {
        write_segment(
            0,
            &old_history().into_iter().chain(rest).collect::<Vec<_>>(),
        )
    };

    // A committed snapshot of term 5 discards the old entries, including those after its index.
    let vfs = after_old_history(vec![SnapshotRecord(200, 5), Commit(200)]);
    assert_eq!(recover(&vfs, NO_LIMIT), Ok(empty_after(200)));
    let refused = recover(&vfs, 199).unwrap_err();
    assert!(
        refused.contains("reaches to entry 199, and the log"),
        "{refused}"
    );
    assert!(refused.contains("begins with entry 201"), "{refused}");
    let vfs = after_old_history(vec![
        SnapshotRecord(200, 5),
        Commit(200),
        Entries(201..=203, 6),
    ]);
    assert_eq!(recover(&vfs, NO_LIMIT), Ok(start_term_last(200, 6, 203)));

    // etcd writes the entries after a snapshot before the hard state that commits the snapshot.
    let vfs = after_old_history(vec![
        SnapshotRecord(200, 5),
        Entries(201..=203, 6),
        Commit(200),
        Entries(204..=205, 6),
    ]);
    assert_eq!(recover(&vfs, NO_LIMIT), Ok(start_term_last(200, 6, 205)));
    let vfs = after_old_history(vec![
        SnapshotRecord(250, 5),
        Entries(251..=253, 6),
        Commit(250),
    ]);
    assert_eq!(recover(&vfs, NO_LIMIT), Ok(start_term_last(250, 6, 253)));

    // If that hard state is missing, the log is refused, wherever the snapshot is relative to the old entries.
    for index in [200, 250, 300] {
        let vfs = after_old_history(vec![
            SnapshotRecord(index, 5),
            Entries(index + 1..=index + 1, 6),
        ]);
        let refused = recover(&vfs, NO_LIMIT).unwrap_err();
        assert!(
            refused.contains("the state that commits it is missing"),
            "{refused}"
        );
    }

    // The snapshot at 200 was abandoned: later entries overwrote the log from before its index.
    let vfs = after_old_history(vec![
        SnapshotRecord(200, 5),
        Entries(201..=203, 6),
        Entries(150..=202, 6),
        SnapshotRecord(210, 7),
        Commit(210),
    ]);
    assert_eq!(recover(&vfs, NO_LIMIT), Ok(empty_after(210)));

    // The old entries stay if the snapshot is not committed, or if it has their own term.
    assert_eq!(
        recover(&after_old_history(vec![SnapshotRecord(200, 5)]), NO_LIMIT),
        Ok(start_term_last(40, 1, 250))
    );
    assert_eq!(
        recover(
            &after_old_history(vec![SnapshotRecord(200, 1), Commit(220)]),
            NO_LIMIT
        ),
        Ok(start_term_last(200, 1, 250))
    );

    // etcd 3.4 wrote the entries and the hard state first, and then the snapshot record.
    let vfs = after_old_history(vec![
        Entries(301..=303, 5),
        Commit(301),
        SnapshotRecord(300, 5),
    ]);
    assert_eq!(recover(&vfs, NO_LIMIT), Ok(start_term_last(300, 5, 303)));
    let refused = recover(&vfs, 299).unwrap_err();
    assert!(refused.contains("entry 301 follows entry 250"), "{refused}");
}

#[test]
fn truncated_log_needs_a_snapshot_record() {
    // The log starts at entry 100, and its only snapshot record is at 110. It cannot continue an older state.
    let log = [
        Commit(120),
        Entries(100..=120, 2),
        SnapshotRecord(110, 2),
        Entries(121..=130, 2),
    ];
    let vfs = write_segment(100, &log);
    assert_eq!(recover(&vfs, 110), Ok(start_term_last(110, 2, 130)));
    assert_eq!(recover(&vfs, NO_LIMIT), Ok(start_term_last(110, 2, 130)));
    for state_index in [0, 99, 109] {
        let refused = recover(&vfs, state_index).unwrap_err();
        assert!(refused.contains("begins with entry 100"), "{refused}");
    }

    // A gap after the newest snapshot record is an error.
    let log = [
        Commit(120),
        Entries(100..=120, 2),
        SnapshotRecord(110, 2),
        Entries(122..=130, 2),
    ];
    let refused = recover(&write_segment(100, &log), NO_LIMIT).unwrap_err();
    assert!(refused.contains("entry 122 follows entry 120"), "{refused}");

    // The entries 10 and 11 are missing, but recovery starts at the snapshot record for 15 and does not need them.
    let log = [
        Entries(1..=9, 1),
        Entries(12..=30, 1),
        Commit(20),
        SnapshotRecord(15, 1),
    ];
    assert_eq!(
        recover(&write_segment(0, &log), NO_LIMIT),
        Ok(start_term_last(15, 1, 30))
    );

    // The commit index is beyond the last entry.
    let log = [SnapshotRecord(0, 0), Entries(1..=9, 1), Commit(12)];
    let refused = recover(&write_segment(0, &log), NO_LIMIT).unwrap_err();
    assert!(
        refused.contains("entry 12 is committed and the log ends at 9"),
        "{refused}"
    );

    // The entry of the snapshot record at 40 was overwritten, and the log ends before it.
    let log = [
        SnapshotRecord(0, 0),
        Entries(1..=50, 1),
        Commit(40),
        SnapshotRecord(40, 1),
        Entries(30..=35, 2),
        Commit(30),
    ];
    let refused = recover(&write_segment(0, &log), NO_LIMIT).unwrap_err();
    assert!(
        refused.contains("entry 40 is committed and the log ends at 35"),
        "{refused}"
    );

    let refused = recover(&write_segment(0, &[SnapshotRecord(u64::MAX, 1)]), NO_LIMIT).unwrap_err();
    assert!(refused.contains("is no index"), "{refused}");
}

/// By checking first, a caller avoids writing a snapshot record that lets no segment be deleted.
#[test]
fn is_releasable_predicts_release() {
    let vfs = Arc::new(MemVfs::new());
    let (mut wal, _) = create_with_entries(&vfs, &mut Rng(5), 40);
    // A segment's name is "<sequence>-<first index>.wal", with 16 hexadecimal digits each.
    let second_name = segment_names(&*vfs)[1].clone();
    let second_start = u64::from_str_radix(&second_name[17..33], 16).unwrap();
    assert!(!wal.is_releasable(second_start - 1));
    assert!(wal.is_releasable(second_start));
    // The release itself deletes nothing until a snapshot record is saved.
    assert_eq!(
        wal.release(second_start).unwrap(),
        ReleasedSegments::default()
    );
    for (index, is_released) in [(second_start - 1, false), (second_start, true)] {
        assert_eq!(wal.is_releasable(index), is_released);
        wal.save_snapshot_mark(mark(index, 1), members(&[1]))
            .unwrap();
        assert_eq!(wal.release(index).unwrap().segments > 0, is_released);
    }
    assert!(!wal.is_releasable(second_start));
}

#[test]
fn only_unshared_deleted_segments_are_shrunk() {
    let folder = tempfile::tempdir().unwrap();
    let dir = folder.path().join("wal");
    let mut wal = create(&Arc::new(OsVfs::new()), &dir, SMALL_SEGMENTS);
    for index in 1..=100 {
        wal.append(&[entry(index, 1, 200)], None, NO_SYNC).unwrap();
    }
    // Of the four oldest segments, one has a second hard link, one is held by a reader, and the last is not deleted.
    let [plain, linked, being_read, kept] =
        [0, 1, 2, 3].map(|index| wal.closed_segments[index].path.clone());
    fs::hard_link(&linked, folder.path().join("copy")).unwrap();
    let held_by_reader = Arc::clone(&wal.closed_segments[2]);
    let files = [plain, linked, being_read, kept].map(|path| fs::File::open(path).unwrap());
    let lengths = || files.each_ref().map(|file| file.metadata().unwrap().len());
    let mut expected_lengths = lengths();

    wal.save_snapshot_mark(mark(100, 1), members(&[1])).unwrap();
    let held = wal.hold_oldest();
    assert_eq!(
        wal.release(wal.closed_segments[3].name.index)
            .unwrap()
            .segments,
        3
    );
    // Only the first segment is both deleted and unshared. It is shrunk by 1000 bytes before each call of the closure.
    let mut steps = Vec::new();
    held.free(|| steps.push(lengths()[0]));
    assert_eq!(steps, [4000, 3000, 2000, 1000, 0]);
    expected_lengths[0] = 0;
    assert_eq!(lengths(), expected_lengths);
    drop(held_by_reader);
}
