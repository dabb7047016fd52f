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

/// Reads the log for an applied index of `applied_index`, also in the output format of `waltool`.
fn read_with_cairn(dir: &Path, applied_index: u64) -> (Recovered, Value) {
    let (wal, recovered) = open(dir, applied_index);
    let from = recovered.start.mark.index + 1;
    let to = wal.last_index() + 1;
    let entries = wal.reader().read(from, to, usize::MAX).unwrap();
    // Recovery returns the newest of these entries.
    assert!(entries.ends_with(&recovered.entries));
    assert_eq!(wal.metadata(), recovered.metadata);
    drop(wal);
    let owner = retry_while_locked(|| Wal::metadata_of(&OsVfs::new(), dir)).unwrap();
    assert_eq!(owner, recovered.metadata);
    let entry = |entry: &Entry| {
        let data = entry.data.clone().unwrap_or_default();
        let sum = hex::encode(Sha256::digest(&data));
        json!({"term": entry.term, "index": entry.index, "size": data.len(), "sum": sum})
    };
    let mark = |mark: &SnapshotMark| json!({"index": mark.index, "term": mark.term});
    let all = json!({
        "node_id": recovered.metadata.node_id,
        "cluster_id": recovered.metadata.cluster_id,
        "term": recovered.hard_state.term,
        "vote": recovered.hard_state.vote,
        "commit": recovered.hard_state.commit,
        "entries": entries.iter().map(entry).collect::<Vec<_>>(),
        "marks": recovered.marks.iter().map(mark).collect::<Vec<_>>(),
    });
    (recovered, all)
}

/// Asserts that both sides read the same, from the snapshot that we choose for an applied index of `applied_index`.
fn both_read(dir: &Path, applied_index: u64) -> Recovered {
    let (recovered, ours) = read_with_cairn(dir, applied_index);
    assert_eq!(read_with_etcd(dir, recovered.start.mark).unwrap(), ours);
    recovered
}

const OPTIONS: Options = Options {
    segment_bytes: 16 << 10,
    prepare_ahead: true,
};

fn open(dir: &Path, applied_index: u64) -> (Wal<OsVfs>, Recovered) {
    try_open(dir, applied_index).unwrap()
}

fn try_open(dir: &Path, applied_index: u64) -> Result<(Wal<OsVfs>, Recovered), wal::Error> {
    retry_while_locked(|| Wal::open(Arc::new(OsVfs::new()), dir, applied_index, OPTIONS))
}

/// Retries while a file is locked. Other tests in this process start programs, which hold our open files between fork
/// and exec, even those that we close meanwhile.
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

fn append(wal: &mut Wal<OsVfs>, indexes: std::ops::RangeInclusive<u64>, term: u64) {
    for index in indexes {
        let entry = Entry {
            r#type: Some(0),
            term: Some(term),
            index: Some(index),
            data: Some(format!("{index} ").repeat(index as usize).into()),
        };
        let state = HardState {
            term: Some(term),
            vote: Some(3),
            commit: Some(index / 2),
        };
        wal.append(&[entry], Some(&state), true).unwrap();
    }
}

fn segments(dir: &Path) -> usize {
    fs::read_dir(dir)
        .unwrap()
        .map(|entry| entry.unwrap().path())
        .filter(|path| path.extension().is_some_and(|ext| ext == "wal"))
        .count()
}

const OWNER: Metadata = Metadata {
    node_id: 0x8e9e_05c5_2164_694d,
    cluster_id: 0xcdf8_1819_4e3a_8c32,
};

fn create(dir: &Path) -> Wal<OsVfs> {
    Wal::create(Arc::new(OsVfs::new()), dir, OWNER, OPTIONS).unwrap()
}

fn members() -> ConfState {
    ConfState {
        voters: vec![OWNER.node_id],
        auto_leave: Some(false),
        ..ConfState::default()
    }
}

fn mark(index: u64, term: u64) -> SnapshotMark {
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
    wal.save_snapshot_mark(mark(60, 1), members()).unwrap();
    drop(wal);
    let (mut wal, _) = open(&dir, 0);
    append(&mut wal, 131..=140, 3);
    drop(wal);
    assert!(segments(&dir) > 3, "the log was never cut");

    let ours = both_read(&dir, 0);
    assert_eq!(ours.entries.len(), 140);
    assert_eq!(ours.marks.len(), 2);
    assert_eq!(both_read(&dir, 60).entries.len(), 80);
}

/// The log is truncated repeatedly between restarts, and reset twice: at a snapshot beyond its end, and at one that
/// replaces a divergent history. Each time etcd opens it at our snapshot record and appends to it.
#[test]
fn etcd_reads_our_truncated_and_reset_log() {
    let folder = tempfile::tempdir().unwrap();
    let dir = folder.path().join("wal");
    let mut wal = create(&dir);
    let path = dir.to_str().unwrap();
    for round in 1..=5 {
        let first = wal.last_index() + 1;
        append(&mut wal, first..=first + 59, round);
        // Not committed, and replaced.
        append(&mut wal, first + 40..=first + 69, round + 1);
        let snapshot = mark(first + 20, round);
        let before = segments(&dir);
        wal.save_snapshot_mark(snapshot, members()).unwrap();
        let released = wal.release(snapshot.index - 3).unwrap();
        assert!(released.segments > 0 || round == 1, "nothing to drop");
        assert_eq!(segments(&dir), before - released.segments);
        drop(wal);
        let ours = both_read(&dir, snapshot.index + 5);
        assert_eq!(
            (ours.start.mark, ours.start.conf_state),
            (snapshot, members())
        );
        assert_eq!(ours.entries.len(), 49);

        let [index, term] = [snapshot.index, snapshot.term].map(|n| n.to_string());
        assert_success(&waltool(&["append", path, &index, &term, "7"]));
        assert_eq!(both_read(&dir, snapshot.index).entries.len(), 56);
        wal = open(&dir, snapshot.index).0;
    }

    let last = wal.last_index();
    let reset_to = |mut wal: Wal<OsVfs>, snapshot: SnapshotMark| {
        let state = HardState {
            term: Some(snapshot.term),
            vote: Some(0),
            commit: Some(snapshot.index),
        };
        wal.restart_at(snapshot, members(), &state).unwrap();
        drop(wal);
        let ours = both_read(&dir, snapshot.index);
        assert_eq!((ours.start.mark, ours.entries.len()), (snapshot, 0));
        assert_eq!(ours.start.conf_state, members());
        open(&dir, snapshot.index).0
    };

    let beyond_end = mark(last + 500, 8);
    let mut wal = reset_to(wal, beyond_end);
    append(&mut wal, beyond_end.index + 1..=last + 560, beyond_end.term);

    // The entries that this snapshot replaces are still in the log, but are not visible.
    let divergent = mark(last + 520, 9);
    let mut wal = reset_to(wal, divergent);
    assert!(segments(&dir) > 3);
    append(
        &mut wal,
        divergent.index + 1..=divergent.index + 2,
        divergent.term,
    );
    drop(wal);
    assert_eq!(both_read(&dir, divergent.index).entries.len(), 2);

    let (mut wal, _) = open(&dir, divergent.index);
    while wal.release(divergent.index).unwrap().more {}
    assert_eq!(segments(&dir), 1);
    drop(wal);
    assert_eq!(both_read(&dir, divergent.index).entries.len(), 2);
    let [index, term] = [divergent.index, divergent.term].map(|n| n.to_string());
    assert_success(&waltool(&["append", path, &index, &term, "40"]));
    assert_eq!(both_read(&dir, u64::MAX).entries.len(), 42);
}

#[test]
fn we_read_and_append_to_etcd_log() {
    let folder = tempfile::tempdir().unwrap();
    let dir = folder.path().join("wal");
    assert_success(&waltool(&["write", dir.to_str().unwrap(), "150"]));
    assert!(segments(&dir) > 3, "etcd never cut it");

    assert_eq!(both_read(&dir, u64::MAX).entries.len(), 150);
    let (mut wal, _) = open(&dir, u64::MAX);
    append(&mut wal, 151..=200, 4);
    drop(wal);
    assert_eq!(both_read(&dir, u64::MAX).entries.len(), 200);
}

/// The last snapshot record is far ahead of the log: the hard state that would have committed it was never written.
#[test]
fn we_read_truncated_etcd_log() {
    let folder = tempfile::tempdir().unwrap();
    let dir = folder.path().join("wal");
    let path = dir.to_str().unwrap();
    assert_success(&waltool(&["truncate", path, "230"]));
    let first = fs::read_dir(&dir)
        .unwrap()
        .map(|f| f.unwrap().file_name())
        .min()
        .unwrap();
    assert!(
        !first.to_str().unwrap().starts_with(&"0".repeat(16)),
        "never purged: {first:?}"
    );

    let newest = both_read(&dir, u64::MAX);
    assert_eq!(newest.start.mark, mark(215, 5));
    assert_eq!(newest.start.conf_state.voters, [7, 215]);
    assert_eq!(newest.entries.len(), 15);
    assert_eq!(both_read(&dir, 214).start.mark, mark(195, 4));
    let refused = try_open(&dir, 100).err().unwrap();
    assert!(
        refused.to_string().contains("snapshot not found"),
        "{refused}"
    );

    // Append past the index of the ignored record.
    let (mut wal, _) = open(&dir, 230);
    append(&mut wal, 231..=300, 6);
    wal.save_snapshot_mark(mark(250, 6), members()).unwrap();
    while wal.release(250).unwrap().more {}
    drop(wal);
    assert_eq!(both_read(&dir, u64::MAX).start.mark, mark(250, 6));
}

#[test]
fn we_read_etcd_log_after_received_snapshot() {
    let folder = tempfile::tempdir().unwrap();
    // A log of 60 entries, then a snapshot of term 3, then more entries.
    let receive = |name: String, index: u64, entries: &str| {
        let dir = folder.path().join(name);
        let index = index.to_string();
        let path = dir.to_str().unwrap();
        assert_success(&waltool(&["receive", path, "60", &index, "3", entries]));
        dir
    };

    // Snapshots just after the end of the log, and far beyond it.
    for index in [61, 400] {
        let dir = receive(format!("wal{index}"), index, "10");
        let ours = both_read(&dir, index);
        assert_eq!((ours.start.mark, ours.entries.len()), (mark(index, 3), 10));
        let refused = try_open(&dir, index - 1);
        assert!(refused.is_err(), "entries are missing");
    }

    // A snapshot that replaces the last entries.
    let dir = receive("wal".to_owned(), 45, "10");
    let ours = both_read(&dir, 45);
    let terms: Vec<_> = ours.entries.iter().map(|e| e.term.unwrap()).collect();
    assert_eq!(terms, [3; 10]);

    // Until new entries are written, etcd returns the stale ones after the snapshot, which raft must not see.
    let dir = receive("none".to_owned(), 45, "0");
    let read_by_etcd = read_with_etcd(&dir, mark(45, 3)).unwrap();
    assert_eq!(read_by_etcd["entries"].as_array().unwrap().len(), 15);
    let (_, recovered) = open(&dir, 45);
    assert_eq!(
        (recovered.start.mark, recovered.entries.len()),
        (mark(45, 3), 0)
    );
}

/// The log of a real etcd that took many snapshots and purged what they cover.
#[tokio::test]
async fn we_read_log_of_real_etcd() {
    let folder = tempfile::tempdir().unwrap();
    let flags = ["--snapshot-count=10", "--max-wals=1", "--unsafe-no-fsync"];
    let mut server = e2e::Server::start(e2e::Kind::Etcd, folder.path(), &flags);
    let dir = folder.path().join("data/member/wal");
    // Three segments of 64,000,000 bytes and a part of the fourth.
    let value = "x".repeat(1 << 20);
    for n in 0..220 {
        e2e::client::put(server.url(), &format!("key{}", n % 4), &value).await;
    }

    server.stop();
    let before = segments(&dir);
    // etcd purges segments when it starts, and then every 30 s.
    server.restart();
    let began = std::time::Instant::now();
    while segments(&dir) == before {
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

    let newest = both_read(&dir, u64::MAX);
    assert!(
        newest.marks.len() == 1 && newest.start.mark.index > 300,
        "{:?}",
        newest.start
    );
    assert!(!newest.start.conf_state.voters.is_empty());
    let older = both_read(&dir, newest.start.mark.index - 1);
    assert!(older.start.mark.index < newest.start.mark.index);
    let refused = try_open(&dir, 0);
    assert!(refused.is_err(), "the beginning was purged");

    let snapshot = newest.start.mark;
    let (mut wal, _) = open(&dir, snapshot.index);
    let last = wal.last_index();
    append(&mut wal, last + 1..=last + 50, snapshot.term);
    wal.save_snapshot_mark(mark(last, snapshot.term), members())
        .unwrap();
    while wal.release(last).unwrap().more {}
    drop(wal);
    assert_eq!(both_read(&dir, last).entries.len(), 50);
}

/// The comparison would prove nothing if etcd's side accepted anything.
#[test]
fn etcd_and_we_refuse_damaged_log() {
    let folder = tempfile::tempdir().unwrap();
    let dir = folder.path().join("wal");
    waltool(&["write", dir.to_str().unwrap(), "30"]);
    let file = dir.join("0000000000000000-0000000000000000.wal");
    let mut bytes = fs::read(&file).unwrap();
    // Damage the data of the last entry, so that only its CRC detects it.
    let data = [b'a' + 10; 90];
    let offset = bytes.windows(90).position(|window| window == data).unwrap();
    bytes[offset + 45] ^= 1;
    fs::write(&file, bytes).unwrap();
    let error = read_with_etcd(&dir, BEGINNING).unwrap_err();
    assert!(error.contains("crc mismatch"), "{error}");
    let ours = try_open(&dir, 0);
    let error = ours.err().unwrap().to_string();
    assert!(error.contains("crc mismatch"), "{error}");
}
