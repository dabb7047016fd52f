//! Our log and etcd's Go package each read what the other wrote. The Go side is `e2e/waltool`, and `go.mod` pins etcd.

use std::{
    fs,
    path::Path,
    process::{Command, Output},
    sync::Arc,
    time::{Duration, Instant},
};

use e2e::tool;
use proto::raftpb::{ConfState, Entry, HardState};
use serde_json::{Value, json};
use sha2::{Digest, Sha256};
use wal::{Metadata, Options, OsVfs, Recovered, SnapshotMark, Wal};

fn waltool(arguments: &[&str]) -> Output {
    Command::new(tool("waltool"))
        .args(arguments)
        .output()
        .unwrap()
}

fn assert_success(output: &Output) {
    let error = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{error}");
}

/// Reads the log from the snapshot record `start` with etcd's package. Returns `waltool`'s JSON, or its error message.
fn read_with_etcd(dir: &Path, start: SnapshotMark) -> Result<Value, String> {
    let SnapshotMark { index, term } = start;
    let [index, term] = [index, term].map(|n| n.to_string());
    let output = waltool(&["read", dir.to_str().unwrap(), &index, &term]);
    if output.status.success() {
        Ok(serde_json::from_slice(&output.stdout).unwrap())
    } else {
        Err(String::from_utf8_lossy(&output.stderr).into_owned())
    }
}

const BEGINNING: SnapshotMark = SnapshotMark { index: 0, term: 0 };

/// Reads the log as a member with this applied index would. Also returns the result in `waltool`'s JSON format.
fn read_with_cairn(dir: &Path, applied_index: u64) -> (Recovered, Value) {
    let (wal, recovered) = open(dir, applied_index);
    let from = recovered.start.mark.index + 1;
    let to = wal.last_index() + 1;
    let entries = wal.reader().read(from, to, usize::MAX).unwrap();
    // The entries that recovery returns must be a suffix of the whole log.
    assert!(entries.ends_with(&recovered.entries));
    assert_eq!(wal.metadata(), recovered.metadata);
    drop(wal);
    let metadata = retry_while_locked(|| Wal::metadata_of(&OsVfs::new(), dir)).unwrap();
    assert_eq!(metadata, recovered.metadata);
    let entry_json = |entry: &Entry| {
        let data = entry.data.clone().unwrap_or_default();
        let sum = hex::encode(Sha256::digest(&data));
        json!({"term": entry.term, "index": entry.index, "size": data.len(), "sum": sum})
    };
    let mark_json = |mark: &SnapshotMark| json!({"index": mark.index, "term": mark.term});
    let log_json = json!({
        "node_id": recovered.metadata.node_id,
        "cluster_id": recovered.metadata.cluster_id,
        "term": recovered.hard_state.term,
        "vote": recovered.hard_state.vote,
        "commit": recovered.hard_state.commit,
        "entries": entries.iter().map(entry_json).collect::<Vec<_>>(),
        "marks": recovered.marks.iter().map(mark_json).collect::<Vec<_>>(),
    });
    (recovered, log_json)
}

/// Reads the log with Cairn and with etcd, from the snapshot record that Cairn chooses for `applied_index`. Asserts
/// that both read the same, and returns it.
fn read_with_cairn_and_etcd_at(dir: &Path, applied_index: u64) -> Recovered {
    let (recovered, cairn_json) = read_with_cairn(dir, applied_index);
    assert_eq!(
        read_with_etcd(dir, recovered.start.mark).unwrap(),
        cairn_json
    );
    recovered
}

const OPTIONS: Options = Options {
    segment_bytes: 16 << 10,
    prepare_ahead: true,
};

fn open(dir: &Path, applied_index: u64) -> (Wal<OsVfs>, Recovered) {
    try_open_at_applied_index(dir, applied_index).unwrap()
}

fn try_open_at_applied_index(
    dir: &Path,
    applied_index: u64,
) -> Result<(Wal<OsVfs>, Recovered), wal::Error> {
    retry_while_locked(|| Wal::open(Arc::new(OsVfs::new()), dir, applied_index, OPTIONS))
}

/// Retries while a file is locked. When another test forks, the child inherits our file locks until it calls exec,
/// so a lock can outlive the `Wal` that we have closed.
fn retry_while_locked<T>(call: impl Fn() -> Result<T, wal::Error>) -> Result<T, wal::Error> {
    let began = Instant::now();
    loop {
        match call() {
            Err(error)
                if error.to_string().contains("is locked")
                    && began.elapsed() < Duration::from_secs(20) =>
            {
                std::thread::sleep(Duration::from_millis(5));
            }
            result => return result,
        }
    }
}

/// Appends entries with these indexes. Each entry is longer than the last, and half of the log counts as committed.
fn append(wal: &mut Wal<OsVfs>, indexes: std::ops::RangeInclusive<u64>, term: u64) {
    for index in indexes {
        let entry = Entry {
            r#type: Some(proto::raftpb::EntryType::EntryNormal as i32),
            term: Some(term),
            index: Some(index),
            data: Some(format!("{index} ").repeat(index as usize).into()),
        };
        let state = HardState {
            term: Some(term),
            vote: Some(3),
            commit: Some(index / 2),
        };
        let must_sync = true;
        wal.append(&[entry], Some(&state), must_sync).unwrap();
    }
}

fn segment_count(dir: &Path) -> usize {
    fs::read_dir(dir)
        .unwrap()
        .map(|entry| entry.unwrap().path())
        .filter(|path| path.extension().is_some_and(|ext| ext == "wal"))
        .count()
}

/// The member and cluster that the logs belong to.
const METADATA: Metadata = Metadata {
    node_id: 0x8e9e_05c5_2164_694d,
    cluster_id: 0xcdf8_1819_4e3a_8c32,
};

fn create(dir: &Path) -> Wal<OsVfs> {
    Wal::create(Arc::new(OsVfs::new()), dir, METADATA, OPTIONS).unwrap()
}

fn members() -> ConfState {
    ConfState {
        voters: vec![METADATA.node_id],
        auto_leave: Some(false),
        ..ConfState::default()
    }
}

fn snapshot_mark(index: u64, term: u64) -> SnapshotMark {
    SnapshotMark { index, term }
}

#[test]
fn etcd_reads_our_log() {
    let folder = tempfile::tempdir().unwrap();
    let dir = folder.path().join("wal");
    let mut wal = create(&dir);
    append(&mut wal, 1..=120, 1);
    // A new leader replaces the tail, a snapshot covers the first entries, and the process restarts.
    append(&mut wal, 100..=130, 2);
    wal.save_snapshot_mark(snapshot_mark(60, 1), members())
        .unwrap();
    drop(wal);
    let (mut wal, _) = open(&dir, 0);
    append(&mut wal, 131..=140, 3);
    drop(wal);
    assert!(segment_count(&dir) > 3, "the log was never cut");

    // The whole log has 140 entries and two snapshot records: the initial one, and the one at index 60.
    let recovered = read_with_cairn_and_etcd_at(&dir, 0);
    assert_eq!(recovered.entries.len(), 140);
    assert_eq!(recovered.marks.len(), 2);
    assert_eq!(
        read_with_cairn_and_etcd_at(&dir, 60).entries.len(),
        140 - 60
    );
}

/// The log is truncated repeatedly between restarts, and reset twice: at a snapshot beyond its end, and at one that
/// replaces a divergent history. Each time etcd opens it at our snapshot record and appends to it.
#[test]
fn etcd_reads_our_truncated_and_reset_log() {
    let folder = tempfile::tempdir().unwrap();
    let dir = folder.path().join("wal");
    let mut wal = create(&dir);
    let path = dir.to_str().unwrap();
    for round_term in 1..=5 {
        let first = wal.last_index() + 1;
        append(&mut wal, first..=first + 59, round_term);
        // A new leader replaces the last 20 entries with 30 of its own. Then a snapshot allows a truncation.
        append(&mut wal, first + 40..=first + 69, round_term + 1);
        let snapshot = snapshot_mark(first + 20, round_term);
        let before = segment_count(&dir);
        wal.save_snapshot_mark(snapshot, members()).unwrap();
        let released = wal.release(snapshot.index - 3).unwrap();
        assert!(released.segments > 0 || round_term == 1, "nothing to drop");
        assert_eq!(segment_count(&dir), before - released.segments);
        drop(wal);
        let recovered = read_with_cairn_and_etcd_at(&dir, snapshot.index + 5);
        assert_eq!(
            (recovered.start.mark, recovered.start.conf_state),
            (snapshot, members())
        );
        // The snapshot is at `first + 20`, and the log ends at `first + 69`.
        assert_eq!(recovered.entries.len(), 49);

        // etcd appends 7 entries.
        let [index, term] = [snapshot.index, snapshot.term].map(|n| n.to_string());
        assert_success(&waltool(&["append", path, &index, &term, "7"]));
        assert_eq!(
            read_with_cairn_and_etcd_at(&dir, snapshot.index)
                .entries
                .len(),
            49 + 7
        );
        wal = open(&dir, snapshot.index).0;
    }

    let last = wal.last_index();
    // Restarts the log at a snapshot, checks that both sides read no entries after it, and reopens it.
    let reset_to = |mut wal: Wal<OsVfs>, snapshot: SnapshotMark| {
        let state = HardState {
            term: Some(snapshot.term),
            vote: Some(0),
            commit: Some(snapshot.index),
        };
        wal.restart_at(snapshot, members(), &state).unwrap();
        drop(wal);
        let recovered = read_with_cairn_and_etcd_at(&dir, snapshot.index);
        assert_eq!(
            (recovered.start.mark, recovered.entries.len()),
            (snapshot, 0)
        );
        assert_eq!(recovered.start.conf_state, members());
        open(&dir, snapshot.index).0
    };

    let snapshot_beyond_end = snapshot_mark(last + 500, 8);
    let mut wal = reset_to(wal, snapshot_beyond_end);
    append(
        &mut wal,
        snapshot_beyond_end.index + 1..=last + 560,
        snapshot_beyond_end.term,
    );

    // The entries that this snapshot replaces are still in the log, but are not visible.
    let divergent_snapshot = snapshot_mark(last + 520, 9);
    let mut wal = reset_to(wal, divergent_snapshot);
    assert!(segment_count(&dir) > 3);
    append(
        &mut wal,
        divergent_snapshot.index + 1..=divergent_snapshot.index + 2,
        divergent_snapshot.term,
    );
    drop(wal);
    assert_eq!(
        read_with_cairn_and_etcd_at(&dir, divergent_snapshot.index)
            .entries
            .len(),
        2
    );

    // Delete all older segments. The two entries remain, and etcd appends 40 more.
    let (mut wal, _) = open(&dir, divergent_snapshot.index);
    while wal.release(divergent_snapshot.index).unwrap().more {}
    assert_eq!(segment_count(&dir), 1);
    drop(wal);
    assert_eq!(
        read_with_cairn_and_etcd_at(&dir, divergent_snapshot.index)
            .entries
            .len(),
        2
    );
    let [index, term] = [divergent_snapshot.index, divergent_snapshot.term].map(|n| n.to_string());
    assert_success(&waltool(&["append", path, &index, &term, "40"]));
    assert_eq!(
        read_with_cairn_and_etcd_at(&dir, u64::MAX).entries.len(),
        2 + 40
    );
}

#[test]
fn we_read_and_append_to_etcd_log() {
    let folder = tempfile::tempdir().unwrap();
    let dir = folder.path().join("wal");
    // etcd writes 150 entries, and Cairn appends 50.
    assert_success(&waltool(&["write", dir.to_str().unwrap(), "150"]));
    assert!(segment_count(&dir) > 3, "etcd never cut it");

    assert_eq!(
        read_with_cairn_and_etcd_at(&dir, u64::MAX).entries.len(),
        150
    );
    let (mut wal, _) = open(&dir, u64::MAX);
    append(&mut wal, 151..=200, 4);
    drop(wal);
    assert_eq!(
        read_with_cairn_and_etcd_at(&dir, u64::MAX).entries.len(),
        200
    );
}

/// etcd's log ends with a snapshot record far ahead of its entries. The hard state that would have committed that
/// record was never written, so it must be ignored.
#[test]
fn we_read_truncated_etcd_log() {
    let folder = tempfile::tempdir().unwrap();
    let dir = folder.path().join("wal");
    let path = dir.to_str().unwrap();
    // etcd writes 230 entries with snapshot records, and purges the oldest segments.
    assert_success(&waltool(&["truncate", path, "230"]));
    let oldest_segment = fs::read_dir(&dir)
        .unwrap()
        .map(|entry| entry.unwrap().file_name())
        .min()
        .unwrap();
    // A segment's name begins with its sequence number in 16 hex digits.
    assert!(
        !oldest_segment
            .to_str()
            .unwrap()
            .starts_with(&"0".repeat(16)),
        "never purged: {oldest_segment:?}"
    );

    // `waltool` wrote 230 entries, and its last valid snapshot records are at 195 and 215. Index 100 is purged.
    let newest = read_with_cairn_and_etcd_at(&dir, u64::MAX);
    assert_eq!(newest.start.mark, snapshot_mark(215, 5));
    assert_eq!(newest.start.conf_state.voters, [7, 215]);
    assert_eq!(newest.entries.len(), 15);
    assert_eq!(
        read_with_cairn_and_etcd_at(&dir, 214).start.mark,
        snapshot_mark(195, 4)
    );
    let refused = try_open_at_applied_index(&dir, 100).err().unwrap();
    assert!(
        refused.to_string().contains("snapshot not found"),
        "{refused}"
    );

    // Append past the index of the ignored record. Both sides must then start at Cairn's new snapshot record.
    let (mut wal, _) = open(&dir, 230);
    append(&mut wal, 231..=300, 6);
    wal.save_snapshot_mark(snapshot_mark(250, 6), members())
        .unwrap();
    while wal.release(250).unwrap().more {}
    drop(wal);
    assert_eq!(
        read_with_cairn_and_etcd_at(&dir, u64::MAX).start.mark,
        snapshot_mark(250, 6)
    );
}

#[test]
fn we_read_etcd_log_after_received_snapshot() {
    let folder = tempfile::tempdir().unwrap();
    // Lets etcd write 60 entries, then a received snapshot of term 3 at `index`, then `entry_count` more entries.
    let write_log = |name: String, index: u64, entry_count: &str| {
        let dir = folder.path().join(name);
        let index = index.to_string();
        let path = dir.to_str().unwrap();
        assert_success(&waltool(&["receive", path, "60", &index, "3", entry_count]));
        dir
    };

    // Snapshots just after the end of the log, and far beyond it.
    for index in [61, 400] {
        let dir = write_log(format!("wal{index}"), index, "10");
        let recovered = read_with_cairn_and_etcd_at(&dir, index);
        assert_eq!(
            (recovered.start.mark, recovered.entries.len()),
            (snapshot_mark(index, 3), 10)
        );
        let refused = try_open_at_applied_index(&dir, index - 1);
        assert!(refused.is_err(), "entries are missing");
    }

    // A snapshot that replaces the last entries.
    let dir = write_log("wal".to_owned(), 45, "10");
    let recovered = read_with_cairn_and_etcd_at(&dir, 45);
    let terms: Vec<_> = recovered.entries.iter().map(|e| e.term.unwrap()).collect();
    assert_eq!(terms, [3; 10]);

    // Until new entries are written, etcd returns the stale entries 46 to 60. Cairn hides them, as raft must not see
    // them.
    let dir = write_log("none".to_owned(), 45, "0");
    let read_by_etcd = read_with_etcd(&dir, snapshot_mark(45, 3)).unwrap();
    assert_eq!(read_by_etcd["entries"].as_array().unwrap().len(), 15);
    let (_, recovered) = open(&dir, 45);
    assert_eq!(
        (recovered.start.mark, recovered.entries.len()),
        (snapshot_mark(45, 3), 0)
    );
}

/// The log of a real etcd that took many snapshots and purged what they cover.
#[tokio::test]
async fn we_read_log_of_real_etcd() {
    let folder = tempfile::tempdir().unwrap();
    let flags = ["--snapshot-count=10", "--max-wals=1", "--unsafe-no-fsync"];
    let mut server = e2e::Server::start(e2e::Kind::Etcd, folder.path(), &flags);
    let dir = folder.path().join("data/member/wal");
    // 220 MiB fill three of etcd's segments of 64,000,000 bytes, and a part of the fourth.
    let value = "x".repeat(1 << 20);
    for n in 0..220 {
        e2e::client::put(server.url(), &format!("key{}", n % 4), &value).await;
    }

    server.stop();
    // etcd purges segments when it starts, and then every 30 s.
    server.restart();
    let began = std::time::Instant::now();
    while dir.join("0000000000000000-0000000000000000.wal").exists() {
        assert!(
            began.elapsed() < std::time::Duration::from_secs(60),
            "nothing is purged"
        );
        tokio::time::sleep(std::time::Duration::from_millis(50)).await;
    }

    for n in 0..120 {
        e2e::client::put(server.url(), &format!("small{n}"), "value").await;
    }
    // Kill it, so that the end of the log is not closed cleanly.
    server.kill();

    // With a snapshot every 10 entries, the newest one is near the end of the 340 puts.
    let newest = read_with_cairn_and_etcd_at(&dir, u64::MAX);
    assert!(
        newest.marks.len() == 1 && newest.start.mark.index > 300,
        "{:?}",
        newest.start
    );
    assert!(!newest.start.conf_state.voters.is_empty());
    let older = read_with_cairn_and_etcd_at(&dir, newest.start.mark.index - 1);
    assert!(older.start.mark.index < newest.start.mark.index);
    let refused = try_open_at_applied_index(&dir, 0);
    assert!(refused.is_err(), "the beginning was purged");

    // Cairn appends to etcd's log and truncates it, and etcd still reads the result.
    let snapshot = newest.start.mark;
    let (mut wal, _) = open(&dir, snapshot.index);
    let last = wal.last_index();
    append(&mut wal, last + 1..=last + 50, snapshot.term);
    wal.save_snapshot_mark(snapshot_mark(last, snapshot.term), members())
        .unwrap();
    while wal.release(last).unwrap().more {}
    drop(wal);
    assert_eq!(read_with_cairn_and_etcd_at(&dir, last).entries.len(), 50);
}

/// A control test: comparing with etcd would prove nothing if `waltool` accepted every log.
#[test]
fn etcd_and_we_refuse_damaged_log() {
    let folder = tempfile::tempdir().unwrap();
    let dir = folder.path().join("wal");
    waltool(&["write", dir.to_str().unwrap(), "30"]);
    let file = dir.join("0000000000000000-0000000000000000.wal");
    let mut bytes = fs::read(&file).unwrap();
    // Flip a bit in the data of the last entry, which only its CRC can detect. `waltool` fills that entry with these
    // bytes.
    let last_entry_data = [b'a' + 10; 90];
    let offset = bytes
        .windows(last_entry_data.len())
        .position(|window| window == last_entry_data)
        .unwrap();
    bytes[offset + 45] ^= 1;
    fs::write(&file, bytes).unwrap();
    let error = read_with_etcd(&dir, BEGINNING).unwrap_err();
    assert!(error.contains("crc mismatch"), "{error}");
    let opened = try_open_at_applied_index(&dir, 0);
    let error = opened.err().unwrap().to_string();
    assert!(error.contains("crc mismatch"), "{error}");
}
