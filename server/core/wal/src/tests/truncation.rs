//! Deleting segments, restarting the log at a snapshot, and what a power cut at any of their steps leaves.

use std::{
    collections::BTreeSet,
    sync::atomic::{AtomicU64, Ordering},
    thread,
};

use prost::Message;
use proto::walpb;

use super::*;
use crate::frame;

const END: u64 = u64::MAX;

fn mark(index: u64, term: u64) -> SnapshotMark {
    SnapshotMark { index, term }
}

fn open_at<V: Vfs>(vfs: &Arc<V>, at_most: u64) -> Result<(Wal<V>, Recovered), Error> {
    Wal::open(Arc::clone(vfs), Path::new(DIR), at_most, SMALL)
}

fn segments<V: Vfs>(vfs: &V) -> Vec<String> {
    let mut names = vfs.list(Path::new(DIR)).unwrap();
    names.retain(|name| name.ends_with(".wal"));
    names
}

/// A log of the entries 1 to `count` of term 1, all synced; a commit index is known of each.
fn filled(vfs: &Arc<MemVfs>, rng: &mut Rng, count: u64) -> (Wal<MemVfs>, Vec<Entry>) {
    let mut wal = create(vfs, Path::new(DIR), SMALL);
    let size = |rng: &mut Rng| rng.below(1500) as usize;
    let entries: Vec<_> = (1..=count).map(|i| entry(i, 1, size(rng))).collect();
    for entry in &entries {
        let commit = entry.index.unwrap_or_default() / 2;
        let entries = std::slice::from_ref(entry);
        wal.append(entries, Some(&state(1, commit)), true).unwrap();
    }
    (wal, entries)
}

/// What is there after the process died: after a power cut, or without one.
fn after_process_death(vfs: &Arc<MemVfs>, rng: &mut Rng) -> Arc<MemVfs> {
    if rng.below(4) == 0 {
        vfs.fail_after(u64::MAX);
        return Arc::clone(vfs);
    }
    Arc::new(vfs.crash(rng.next_u64()))
}

/// The state is durable up to 30 when the process dies at any step of a truncation up to there. The
/// log that is left continues the state, without a gap, up to all that was synced; and so it does
/// after a second death.
#[test]
fn power_cut_during_truncation_leaves_no_gap() {
    let mut deleted_counts = BTreeSet::new();
    let mut steps = 0;
    for seed in 0..60 {
        for calls in 0.. {
            let mut rng = Rng(seed << 32 | calls);
            let vfs = Arc::new(MemVfs::new());
            let (mut wal, mut written) = filled(&vfs, &mut rng, 40);
            wal.save_snapshot_mark(mark(8, 1), members(&[1])).unwrap();
            let unsynced = entry(41, 1, rng.below(1500) as usize);
            wal.append(std::slice::from_ref(&unsynced), None, false)
                .unwrap();
            written.push(unsynced);
            let all = segments(&*vfs).len();

            vfs.fail_after(calls);
            let saved = wal.save_snapshot_mark(mark(30, 1), members(&[1, 2]));
            let done = saved.is_ok() && wal.release(30).is_ok();
            drop(wal);

            let vfs = after_process_death(&vfs, &mut rng);
            let (mut wal, recovered) = open_at(&vfs, 30).unwrap_or_else(|error| {
                panic!("seed {seed}, {calls} calls: {error}");
            });
            let start = recovered.start.mark.index;
            assert!(start == 30 || (start == 8 && saved.is_err()), "{start}");
            let last = wal.last_index();
            assert!(last >= 40, "{last}");
            assert_eq!(recovered.entries, written[start as usize..last as usize]);
            deleted_counts.insert(all - segments(&*vfs).len());
            // A second run on what the first one left, which may not have been synced.
            wal.append(&[entry(last + 1, 2, 100)], None, true).unwrap();
            drop(wal);
            let vfs = Arc::new(vfs.crash(rng.next_u64()));
            let (wal, again) = open_at(&vfs, 30).unwrap();
            assert_eq!(wal.last_index(), last + 1);
            assert_eq!(again.start, recovered.start);
            steps += 1;
            if done {
                break;
            }
        }
    }
    assert!(steps > 60 * 5, "{steps}");
    assert!(
        deleted_counts.len() > 4 && deleted_counts.contains(&0),
        "{deleted_counts:?}"
    );
}

/// A snapshot replaces a log that ends below it, or one that holds another history at its index.
#[test]
fn power_cut_during_restart_leaves_either_log() {
    let mut old = 0;
    let mut new = 0;
    for seed in 0..60 {
        let snapshot = match seed % 2 {
            0 => mark(200, 7),
            _ => mark(33, 7),
        };
        for calls in 0.. {
            let mut rng = Rng(seed << 32 | calls);
            let vfs = Arc::new(MemVfs::new());
            let (mut wal, written) = filled(&vfs, &mut rng, 40);
            vfs.fail_after(calls);
            // The commit index is the snapshot's, also when raft knows more.
            let restarted = wal.restart_at(snapshot, members(&[4, 5]), &state(8, 999));
            let done = restarted.is_ok() && wal.release(snapshot.index).is_ok();
            drop(wal);

            let vfs = after_process_death(&vfs, &mut rng);
            let (mut wal, recovered) = open_at(&vfs, END).unwrap_or_else(|error| {
                panic!("seed {seed}, {calls} calls: {error}");
            });
            let term = if recovered.start.mark == snapshot {
                new += 1;
                assert_eq!(recovered.start.conf_state, members(&[4, 5]));
                assert_eq!(recovered.continues, snapshot.index);
                assert_eq!(recovered.entries, []);
                assert_eq!(recovered.hard_state, state(8, snapshot.index));
                assert_eq!(wal.last_index(), snapshot.index);
                7
            } else {
                old += 1;
                assert!(restarted.is_err());
                assert_eq!(recovered.start, Start::default());
                assert_eq!(recovered.continues, 0);
                assert_eq!(recovered.entries, written);
                1
            };
            // The next run, on a name that may not be durable yet.
            let next = wal.last_index() + 1;
            wal.append(&[entry(next, term, 900)], None, true).unwrap();
            if rng.below(2) == 0 {
                wal.release(snapshot.index).unwrap();
            }
            drop(wal);
            let vfs = Arc::new(vfs.crash(rng.next_u64()));
            if term == 7 {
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
            let (wal, again) = open_at(&vfs, END).unwrap();
            assert_eq!(again.start, recovered.start);
            assert_eq!(again.entries.last(), Some(&entry(next, term, 900)));
            assert_eq!(wal.last_index(), next);
            if done {
                break;
            }
        }
    }
    assert!(old > 100 && new > 100, "{old} old, {new} new");
}

/// Runs with everything that a member does to its log, each ended by a power cut.
#[test]
fn random_operations_survive_power_cuts() {
    let mut dropped = 0;
    let mut restarts = 0;
    for seed in 0..300 {
        let mut rng = Rng(seed);
        let mut vfs = Arc::new(MemVfs::new());
        let mut wal = create(&vfs, Path::new(DIR), SMALL);
        // All entries since the last restart at `base`.
        let mut base = 0;
        let mut written = Vec::<Entry>::new();
        let mut synced = 0;
        let mut term = 1;
        let mut applied = 0;
        let mut newest = SnapshotMark::default();

        for _ in 0..5 {
            for _ in 0..rng.below(30) {
                let last = base + written.len() as u64;
                match rng.below(12) {
                    0 if applied > newest.index => {
                        let index = newest.index + 1 + rng.below(applied - newest.index);
                        let entry = &written[(index - base) as usize - 1];
                        newest = mark(index, entry.term.unwrap());
                        wal.save_snapshot_mark(newest, members(&[seed])).unwrap();
                        synced = last;
                    }
                    1 => dropped += wal.release(rng.below(applied + 2)).unwrap().segments,
                    2 if rng.below(4) == 0 => {
                        term += 1;
                        let index = synced.max(applied) + 1 + rng.below(50);
                        newest = mark(index, term);
                        wal.restart_at(newest, members(&[seed]), &state(term, index))
                            .unwrap();
                        (base, applied, synced) = (index, index, index);
                        written.clear();
                        restarts += 1;
                    }
                    // A new leader replaces what is not committed.
                    3 if last > applied => {
                        term += 1;
                        let index = applied + 1 + rng.below(last - applied);
                        written.truncate((index - base) as usize - 1);
                        let new = entry(index, term, 700);
                        written.push(new.clone());
                        wal.append(&[new], Some(&state(term, applied)), true)
                            .unwrap();
                        synced = index;
                    }
                    _ => {
                        let size = rng.below(1500) as usize;
                        let new = entry(last + 1, term, size);
                        written.push(new.clone());
                        let sync = rng.below(3) > 0;
                        wal.append(&[new], Some(&state(term, applied)), sync)
                            .unwrap();
                        if sync {
                            synced = last + 1;
                            applied += rng.below(synced - applied + 1);
                        }
                    }
                }
            }

            drop(wal);
            vfs = Arc::new(vfs.crash(rng.next_u64()));
            let (again, recovered) =
                open_at(&vfs, applied).unwrap_or_else(|error| panic!("seed {seed}: {error}"));
            wal = again;
            assert_eq!(recovered.start.mark, newest, "seed {seed}");
            let last_index = wal.last_index();
            assert!(
                last_index >= synced,
                "seed {seed}: {last_index} of {synced}"
            );
            let from = (newest.index - base) as usize;
            assert_eq!(
                recovered.entries,
                written[from..(last_index - base) as usize]
            );

            let read = wal
                .reader()
                .read(newest.index + 1, last_index + 1, usize::MAX)
                .unwrap();
            assert_eq!(read, recovered.entries);
            written.truncate((last_index - base) as usize);
            synced = last_index;
        }
    }

    assert!(
        dropped > 300 && restarts > 50,
        "{dropped} dropped, {restarts} begun"
    );
}

/// The engine may have lost what it had not flushed; truncation went only as far as it had.
#[test]
fn older_state_opens_at_older_snapshot_record() {
    let vfs = Arc::new(MemVfs::new());
    let (mut wal, written) = filled(&vfs, &mut Rng(5), 60);
    wal.save_snapshot_mark(mark(20, 1), members(&[1])).unwrap();
    wal.save_snapshot_mark(mark(40, 1), members(&[2])).unwrap();
    wal.release(20).unwrap();
    let first = wal.first_index();
    assert!(first > 10 && first <= 20, "{first}");
    drop(wal);
    for (at_most, start) in [(20, 20), (39, 20), (40, 40), (60, 40)] {
        let (wal, recovered) = open_at(&vfs, at_most).unwrap();
        assert_eq!(recovered.start.mark.index, start);
        assert_eq!(recovered.entries, written[start as usize..]);
        assert_eq!(wal.first_index(), start + 1);
        let marks: Vec<_> = recovered.marks.iter().map(|mark| mark.index).collect();
        assert_eq!(
            marks,
            [20, 40]
                .into_iter()
                .filter(|i| *i >= start)
                .collect::<Vec<_>>()
        );
    }
    // A hard state that raft handed out before it learned of the snapshot is written after it.
    let (mut wal, _) = open_at(&vfs, 60).unwrap();
    wal.append(&[], Some(&state(1, 31)), true).unwrap();
    drop(wal);
    let (_, recovered) = open_at(&vfs, 60).unwrap();
    assert_eq!(recovered.start.mark.index, 40);
    assert_eq!(recovered.hard_state, state(1, 40));

    // Nothing goes that a start at the older record needs, whatever the newer one says.
    let (mut wal, _) = open_at(&vfs, 25).unwrap();
    wal.release(END).unwrap();
    drop(wal);
    let (_, recovered) = open_at(&vfs, 25).unwrap();
    assert_eq!(recovered.entries, written[20..]);
    let error = open_at(&vfs, 19).err().unwrap();
    assert!(
        matches!(
            error,
            Error::SnapshotNotFound {
                at_most: 19,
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
        ..SMALL
    };
    let mut wal = create(&vfs, &dir, options);
    let entries: Vec<_> = (1..=200).map(|index| entry(index, 1, 500)).collect();
    for entry in entries.chunks(1) {
        wal.append(entry, Some(&state(1, 0)), false).unwrap();
    }
    let names = || {
        let mut names: Vec<String> = vfs.list(&dir).unwrap();
        names.retain(|name| name.ends_with(".wal"));
        names
    };
    let size = |name: &String| fs::metadata(dir.join(name)).unwrap().len();
    let closed = |names: &[String]| names[..names.len() - 1].iter().map(size).sum::<u64>();
    let all = names();
    assert_eq!(
        wal.release(END).unwrap(),
        ReleasedSegments::default(),
        "no record"
    );
    let bytes = wal.retained_bytes();
    assert!(
        bytes > closed(&all) && bytes < closed(&all) + 4096,
        "{bytes}"
    );
    assert_eq!(wal.index_within(END), 1);
    assert_eq!(wal.index_within(0), 201);
    let within = wal.index_within(bytes / 2);
    assert!(within > 90 && within < 110, "{within}");

    wal.save_snapshot_mark(mark(150, 1), members(&[1])).unwrap();
    let before = wal.retained_bytes();
    let on_disk = closed(&all);
    let first = wal.release(150).unwrap();
    assert_eq!((first.segments, first.more), (RELEASE_AT_ONCE, true));
    assert_eq!(wal.retained_bytes(), before - first.bytes);
    assert_eq!(closed(&names()), on_disk - first.bytes);
    let mut dropped = first.segments;
    loop {
        let released = wal.release(150).unwrap();
        dropped += released.segments;
        if !released.more {
            break;
        }
    }
    assert_eq!(names(), all[dropped..]);
    assert_eq!(wal.release(150).unwrap(), ReleasedSegments::default());
    // The oldest one left is the one in which 150 lies, or the one that begins with it.
    let oldest = wal.first_index();
    assert!(oldest > 140 && oldest <= 150, "{oldest}");
    assert_eq!(names()[0], format!("{dropped:016x}-{oldest:016x}.wal"));
    assert_eq!(wal.index_within(END), oldest);
    let reader = wal.reader();
    assert_eq!(reader.read(oldest - 1, 201, usize::MAX).unwrap(), []);
    assert_eq!(
        reader.read(oldest, 201, usize::MAX).unwrap(),
        entries[oldest as usize - 1..]
    );
    assert_eq!(reader.term(oldest - 1), Some(1));

    // After a restart, the next segments are named after the snapshot and then after its entries.
    wal.restart_at(mark(900, 3), members(&[2]), &state(3, 900))
        .unwrap();
    assert_eq!((wal.first_index(), wal.last_index()), (901, 900));
    assert_eq!(wal.index_within(END), 901);
    assert_eq!(reader.read(160, 201, usize::MAX).unwrap(), []);
    assert!(matches!(
        reader.read(901, 902, 1),
        Err(Error::Unavailable { last_index: 900 })
    ));
    while wal.release(900).unwrap().more {}
    wal.append(&[entry(901, 3, 5000)], None, false).unwrap();
    wal.append(&[entry(902, 3, 100)], None, false).unwrap();
    let remaining = names();
    assert_eq!(remaining.len(), 2, "{remaining:?}");
    assert!(
        remaining[0].ends_with(&format!("{:016x}.wal", 900)),
        "{remaining:?}"
    );
    assert!(
        remaining[1].ends_with(&format!("{:016x}.wal", 902)),
        "{remaining:?}"
    );
    for (index, term) in [(900, 3), (900, 4), (899, 1), (902, 3)] {
        let again = wal.restart_at(mark(index, term), members(&[2]), &state(4, index));
        assert!(matches!(again, Err(Error::Refused(_))), "{index}");
    }
    drop((wal, reader));
    assert!(
        size(&remaining[0]) < 6000,
        "a closed segment keeps its zeros"
    );
    let others = vfs.list(&dir).unwrap().len() - 2;
    assert!(others <= 3, "{others} files beside the segments");
}

/// Readers of other threads get whole entries or, once they are dropped, none.
#[test]
fn readers_are_safe_during_release() {
    let folder = tempfile::tempdir().unwrap();
    let dir = folder.path().join("wal");
    let vfs = Arc::new(OsVfs::without_sync());
    let mut wal = create(&vfs, &dir, SMALL);
    wal.append(&[entry(1, 1, 300)], None, false).unwrap();

    // The newest entry; 0 in the end.
    let newest = Arc::new(AtomicU64::new(1));
    let threads: Vec<_> = (0..2)
        .map(|seed| {
            let reader = wal.reader();
            let newest = Arc::clone(&newest);
            thread::spawn(move || {
                let mut rng = Rng(seed);
                let mut read = 0;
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
                    read += found.len();
                }
                (read, empty_reads)
            })
        })
        .collect();

    for index in 2..=3000 {
        wal.append(&[entry(index, 1, 300)], None, false).unwrap();
        newest.store(index, Ordering::SeqCst);
        if index % 25 == 0 {
            wal.save_snapshot_mark(mark(index - 20, 1), members(&[1]))
                .unwrap();
            while wal.release(index.saturating_sub(40)).unwrap().more {}
        }
    }

    newest.store(0, Ordering::SeqCst);
    for thread in threads {
        let (read, empty_reads) = thread.join().unwrap();
        assert!(read > 0, "{read} entries read, {empty_reads} times none");
    }
    assert!(wal.first_index() > 2900);
}

/// A record of a hand-written log, also in orders that only etcd writes.
enum TestRecord {
    /// Their indexes and their term.
    Entries(std::ops::RangeInclusive<u64>, u64),
    /// A hard state with this commit index.
    Commit(u64),
    /// A snapshot record: index and term.
    Mark(u64, u64),
}
use TestRecord::{Commit, Entries, Mark};

/// One segment with these records.
fn write_segment(index: u64, records: &[TestRecord]) -> Arc<MemVfs> {
    let vfs = Arc::new(MemVfs::new());
    let mut bytes = Vec::new();
    let mut chain = frame::encode(&mut bytes, 0, frame::CRC, None);
    let mut put = |kind, data: Vec<u8>| {
        chain = frame::encode(&mut bytes, chain, kind, Some(&data));
    };
    put(frame::METADATA, {
        let owner = proto::etcdserverpb::Metadata {
            node_id: Some(OWNER.node_id),
            cluster_id: Some(OWNER.cluster_id),
        };
        owner.encode_to_vec()
    });

    for record in records {
        match record {
            Entries(range, term) => {
                for index in range.clone() {
                    put(frame::ENTRY, entry(index, *term, 20).encode_to_vec());
                }
            }
            Commit(commit) => put(frame::STATE, state(1, *commit).encode_to_vec()),
            Mark(index, term) => put(frame::SNAPSHOT, {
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
    let name = crate::segment::Name { seq: 0, index };
    let file = vfs.create(&name.path(Path::new(DIR))).unwrap();
    file.write_at(&bytes, 0).unwrap();
    vfs
}

/// The index of the snapshot record that the log starts at, the term of the next entry, and the last index.
fn opened(vfs: &Arc<MemVfs>, at_most: u64) -> Result<(u64, Option<u64>, u64), String> {
    let (wal, recovered) = open_at(vfs, at_most).map_err(|error| error.to_string())?;
    let start = recovered.start.mark.index;
    let indexes: Vec<_> = recovered.entries.iter().map(|e| e.index.unwrap()).collect();
    assert_eq!(indexes, (start + 1..=wal.last_index()).collect::<Vec<_>>());
    let first = recovered.entries.first();
    Ok((start, first.and_then(|e| e.term), wal.last_index()))
}

#[test]
fn snapshot_records_count_only_when_committed() {
    // A record above the commit index counts for nothing: the crash came before the state.
    let log = [
        Mark(0, 0),
        Entries(1..=50, 1),
        Commit(40),
        Mark(30, 1),
        Mark(45, 1),
        Mark(200, 5),
    ];
    let vfs = write_segment(0, &log);
    assert_eq!(opened(&vfs, END), Ok((30, Some(1), 50)));
    assert_eq!(opened(&vfs, 29), Ok((0, Some(1), 50)));
    let (mut wal, recovered) = open_at(&vfs, END).unwrap();
    assert_eq!(recovered.marks, [mark(30, 1)]);
    // The log continues as if it were not there, until the log itself gets to it.
    let more: Vec<_> = (51..=250).map(|index| entry(index, 5, 20)).collect();
    wal.append(&more, Some(&state(5, 199)), true).unwrap();
    drop(wal);
    assert_eq!(opened(&vfs, END), Ok((45, Some(1), 250)));
    let (mut wal, _) = open_at(&vfs, END).unwrap();
    wal.append(&[], Some(&state(5, 220)), true).unwrap();
    drop(wal);
    assert_eq!(opened(&vfs, END), Ok((200, Some(5), 250)));

    // A snapshot that was received: record, then entries and state.
    let mut log = vec![Mark(0, 0), Entries(1..=50, 1), Commit(40), Mark(200, 5)];
    log.extend([Entries(201..=210, 5), Commit(200)]);
    let received = write_segment(0, &log);
    assert_eq!(opened(&received, END), Ok((200, Some(5), 210)));
    let refused = opened(&received, 199).unwrap_err();
    assert!(
        refused.contains("has a hole: entry 201 follows entry 50"),
        "{refused}"
    );
}

#[test]
fn received_snapshot_ends_earlier_history() {
    let before = || vec![Mark(0, 0), Entries(1..=250, 1), Commit(40), Mark(40, 1)];
    let log = |rest: Vec<TestRecord>| {
        write_segment(0, &before().into_iter().chain(rest).collect::<Vec<_>>())
    };

    // Entries up to 250 are those of a leader that lost.
    let vfs = log(vec![Mark(200, 5), Commit(200)]);
    assert_eq!(opened(&vfs, END), Ok((200, None, 200)));
    let refused = opened(&vfs, 199).unwrap_err();
    assert!(
        refused.contains("reaches to entry 199, and the log"),
        "{refused}"
    );
    assert!(refused.contains("begins with entry 201"), "{refused}");
    let vfs = log(vec![Mark(200, 5), Commit(200), Entries(201..=203, 6)]);
    assert_eq!(opened(&vfs, END), Ok((200, Some(6), 203)));

    // etcd writes entries behind it before the state that commits it.
    let vfs = log(vec![
        Mark(200, 5),
        Entries(201..=203, 6),
        Commit(200),
        Entries(204..=205, 6),
    ]);
    assert_eq!(opened(&vfs, END), Ok((200, Some(6), 205)));
    let vfs = log(vec![Mark(250, 5), Entries(251..=253, 6), Commit(250)]);
    assert_eq!(opened(&vfs, END), Ok((250, Some(6), 253)));

    for index in [200, 250, 300] {
        let log = log(vec![Mark(index, 5), Entries(index + 1..=index + 1, 6)]);
        let refused = opened(&log, END).unwrap_err();
        assert!(
            refused.contains("the state that commits it is missing"),
            "{refused}"
        );
    }

    // It was never followed: the log went on from before it.
    let vfs = log(vec![
        Mark(200, 5),
        Entries(201..=203, 6),
        Entries(150..=202, 6),
        Mark(210, 7),
        Commit(210),
    ]);
    assert_eq!(opened(&vfs, END), Ok((210, None, 210)));

    // One that is not committed leaves them, as does one of their own.
    assert_eq!(
        opened(&log(vec![Mark(200, 5)]), END),
        Ok((40, Some(1), 250))
    );
    assert_eq!(
        opened(&log(vec![Mark(200, 1), Commit(220)]), END),
        Ok((200, Some(1), 250))
    );

    // Beyond the end, with the state first, as etcd 3.4 wrote them.
    let vfs = log(vec![Entries(301..=303, 5), Commit(301), Mark(300, 5)]);
    assert_eq!(opened(&vfs, END), Ok((300, Some(5), 303)));
    let refused = opened(&vfs, 299).unwrap_err();
    assert!(refused.contains("entry 301 follows entry 250"), "{refused}");
}

#[test]
fn truncated_log_needs_a_snapshot_record() {
    let log = [
        Commit(120),
        Entries(100..=120, 2),
        Mark(110, 2),
        Entries(121..=130, 2),
    ];
    let vfs = write_segment(100, &log);
    assert_eq!(opened(&vfs, 110), Ok((110, Some(2), 130)));
    assert_eq!(opened(&vfs, END), Ok((110, Some(2), 130)));
    for at_most in [0, 99, 109] {
        let refused = opened(&vfs, at_most).unwrap_err();
        assert!(refused.contains("begins with entry 100"), "{refused}");
    }

    // A gap after the newest record is an error. A gap before the record that the log starts at is not.
    let log = [
        Commit(120),
        Entries(100..=120, 2),
        Mark(110, 2),
        Entries(122..=130, 2),
    ];
    let refused = opened(&write_segment(100, &log), END).unwrap_err();
    assert!(refused.contains("entry 122 follows entry 120"), "{refused}");

    let log = [
        Entries(1..=9, 1),
        Entries(12..=30, 1),
        Commit(20),
        Mark(15, 1),
    ];
    assert_eq!(opened(&write_segment(0, &log), END), Ok((15, Some(1), 30)));

    let log = [Mark(0, 0), Entries(1..=9, 1), Commit(12)];
    let refused = opened(&write_segment(0, &log), END).unwrap_err();
    assert!(
        refused.contains("entry 12 is committed and the log ends at 9"),
        "{refused}"
    );

    // What a snapshot record stands for was replaced by less.
    let log = [
        Mark(0, 0),
        Entries(1..=50, 1),
        Commit(40),
        Mark(40, 1),
        Entries(30..=35, 2),
        Commit(30),
    ];
    let refused = opened(&write_segment(0, &log), END).unwrap_err();
    assert!(
        refused.contains("entry 40 is committed and the log ends at 35"),
        "{refused}"
    );

    let refused = opened(&write_segment(0, &[Mark(u64::MAX, 1)]), END).unwrap_err();
    assert!(refused.contains("is no index"), "{refused}");
}

/// By checking first, a caller avoids writing a record that releases nothing.
#[test]
fn is_releasable_predicts_release() {
    let vfs = Arc::new(MemVfs::new());
    let (mut wal, _) = filled(&vfs, &mut Rng(5), 40);
    let second = segments(&*vfs)[1].clone();
    let second = u64::from_str_radix(&second[17..33], 16).unwrap();
    assert!(!wal.is_releasable(second - 1));
    assert!(wal.is_releasable(second));
    // Releasing needs the record, though.
    assert_eq!(wal.release(second).unwrap(), ReleasedSegments::default());
    for (index, is_released) in [(second - 1, false), (second, true)] {
        assert_eq!(wal.is_releasable(index), is_released);
        wal.save_snapshot_mark(mark(index, 1), members(&[1]))
            .unwrap();
        assert_eq!(wal.release(index).unwrap().segments > 0, is_released);
    }
    assert!(!wal.is_releasable(second));
}

#[test]
fn only_unshared_deleted_segments_are_shrunk() {
    let folder = tempfile::tempdir().unwrap();
    let dir = folder.path().join("wal");
    let mut wal = create(&Arc::new(OsVfs::new()), &dir, SMALL);
    for index in 1..=100 {
        wal.append(&[entry(index, 1, 200)], None, false).unwrap();
    }
    let [plain, linked, read, kept] = [0, 1, 2, 3].map(|index| wal.closed[index].path.clone());
    fs::hard_link(&linked, folder.path().join("copy")).unwrap();
    let held_by_reader = Arc::clone(&wal.closed[2]);
    let files = [plain, linked, read, kept].map(|path| fs::File::open(path).unwrap());
    let lengths = || files.each_ref().map(|file| file.metadata().unwrap().len());
    let mut before = lengths();

    wal.save_snapshot_mark(mark(100, 1), members(&[1])).unwrap();
    let held = wal.hold_oldest();
    assert_eq!(wal.release(wal.closed[3].name.index).unwrap().segments, 3);
    let mut steps = Vec::new();
    held.free(|| steps.push(lengths()[0]));
    assert_eq!(steps, [4000, 3000, 2000, 1000, 0]);
    before[0] = 0;
    assert_eq!(lengths(), before);
    drop(held_by_reader);
}
