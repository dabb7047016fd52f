use std::{fs, path::Path};

use mvcc::MemEngine;
use state::Machine;

use super::*;

fn founding() -> Founding {
    let member = |name: &str, url: &str| FoundingMember {
        name: name.to_owned(),
        peer_urls: vec![url.to_owned()],
    };
    Founding {
        name: "b".to_owned(),
        members: vec![member("a", "http://a:1"), member("b", "http://b:1")],
        token: "token".to_owned(),
    }
}

fn target(folder: &Path) -> Target {
    Target {
        data_dir: folder.join("data"),
        wal_dir: None,
    }
}

fn target_with_separate_log(folder: &Path) -> Target {
    Target {
        wal_dir: Some(folder.join("log/wal")),
        ..target(folder)
    }
}

fn names(folder: &Path) -> Vec<String> {
    let names = fs::read_dir(folder).unwrap();
    let names = names.map(|entry| entry.unwrap().file_name().into_string().unwrap());
    let mut names: Vec<String> = names.collect();
    names.sort_unstable();
    names
}

/// The database file of a state without keys.
fn empty(folder: &Path) -> PathBuf {
    let engine = std::sync::Arc::new(MemEngine::default());
    let options = state::Options {
        member_id: 0,
        quota_bytes: -1,
        max_learners: 1,
        min_lease_ttl: 1,
    };
    let published = Machine::open(engine, options).unwrap().published();
    let rows = State(published.view.snapshot());
    let path = folder.join("backup.db");
    let plan = plan(&rows).unwrap();
    write(&rows, plan, fs::File::create(&path).unwrap()).unwrap();
    path
}

#[test]
fn a_directory_is_there_as_a_whole_or_not_at_all() {
    let folder = tempfile::tempdir().unwrap();
    let folder = folder.path();
    let database = empty(folder);
    let target = target(folder);
    let made = restore(&database, &founding(), &Revisions::default(), &target).unwrap();
    assert_eq!(made.revision, 0);
    assert_eq!(names(&target.data_dir), ["member"]);
    assert_eq!(names(&target.data_dir.join("member")), ["snap", "wal"]);
    let snap = names(&target.data_dir.join("member/snap"));
    assert_eq!(snap, ["0000000000000001-0000000000000002.snap", "db"]);

    let again = restore(&database, &founding(), &Revisions::default(), &target);
    let refused = again.unwrap_err().to_string();
    assert!(refused.contains("not empty"), "{refused}");
}

#[test]
fn an_intact_snapshot_is_counted_and_a_row_that_no_etcd_writes_is_found() {
    let folder = tempfile::tempdir().unwrap();
    let snapshot = Snapshot::open(&empty(folder.path())).unwrap();
    snapshot.verify().unwrap();
    assert!(!snapshot.has_sum().unwrap());
    let status = snapshot.status().unwrap();
    assert_eq!((status.keys, status.revision), (0, 0));
    let rows = snapshot.check_rows().unwrap();

    let path = folder.path().join("foreign.db");
    let file = fs::File::create(&path).unwrap();
    let foreign = Foreign(&snapshot);
    write(&foreign, plan(&foreign).unwrap(), file).unwrap();
    let snapshot = Snapshot::open(&path).unwrap();
    snapshot.verify().unwrap();
    let refused = snapshot.check_rows().unwrap_err().to_string();
    assert!(refused.contains("bucket \"zoo\""), "{rows}: {refused}");
}

/// A state with a bucket more.
struct Foreign<'a>(&'a Snapshot);

impl Rows for Foreign<'_> {
    fn copy_to<K: state::BucketSink>(
        &self,
        sink: &mut K,
    ) -> Result<(), state::CopyError<K::Error>> {
        self.0.copy_to(sink)?;
        let added = sink.bucket("zoo").and_then(|()| sink.row(b"a", b"b"));
        added.map_err(state::CopyError::Outside)
    }
}

#[test]
fn a_log_elsewhere_and_what_an_interrupted_restore_left() {
    let folder = tempfile::tempdir().unwrap();
    let folder = folder.path();
    let database = empty(folder);
    let target = target_with_separate_log(folder);
    let left = target.data_dir.join("member.restoring/snap");
    fs::create_dir_all(&left).unwrap();
    fs::write(left.join("db"), "half").unwrap();
    fs::create_dir_all(folder.join("log/wal.restoring")).unwrap();
    restore(&database, &founding(), &Revisions::default(), &target).unwrap();
    assert_eq!(names(&target.data_dir), ["member"]);
    assert_eq!(names(&target.data_dir.join("member")), ["snap"]);
    assert_eq!(names(&folder.join("log")), ["wal"]);
    let log = names(&folder.join("log/wal"));
    assert_eq!(log, ["0000000000000001-0000000000000002.wal"]);
}

#[test]
fn only_the_log_of_the_same_restore_is_taken_over() {
    let folder = tempfile::tempdir().unwrap();
    let folder = folder.path();
    let database = empty(folder);
    let target = target_with_separate_log(folder);
    let run = |founding: &Founding| restore(&database, founding, &Revisions::default(), &target);
    run(&founding()).unwrap();
    let segment = folder.join("log/wal/0000000000000001-0000000000000002.wal");
    let placed = fs::read(&segment).unwrap();
    fs::remove_dir_all(&target.data_dir).unwrap();

    let refuses = |founding: &Founding, bytes: &[u8]| {
        fs::write(&segment, bytes).unwrap();
        let refused = run(founding).unwrap_err().to_string();
        assert!(
            refused.contains("wal-dir") && refused.contains("exists"),
            "{refused}"
        );
        assert!(!target.data_dir.exists());
        assert_eq!(names(&folder.join("log")), ["wal"]);
        assert!(fs::read(&segment).unwrap() == bytes);
    };
    let other_cluster = Founding {
        token: "other".to_owned(),
        ..founding()
    };
    refuses(&other_cluster, &placed);
    // A member has run on it.
    let mut used = placed.clone();
    *used.last_mut().unwrap() ^= 1;
    refuses(&founding(), &used);
    refuses(&founding(), &[&placed[..], b"more"].concat());

    fs::write(&segment, &placed).unwrap();
    run(&founding()).unwrap();
    assert_eq!(names(&target.data_dir), ["member"]);
    assert_eq!(names(&folder.join("log")), ["wal"]);
}

#[test]
fn bad_input_is_refused_and_leaves_nothing() {
    let folder = tempfile::tempdir().unwrap();
    let folder = folder.path();
    let database = empty(folder);
    let whole = fs::read(&database).unwrap();
    let target = target(folder);
    let check = |bytes: &[u8], expected: &str| {
        let path = folder.join("bad.db");
        fs::write(&path, bytes).unwrap();
        let refused = restore(&path, &founding(), &Revisions::default(), &target);
        let refused = refused.unwrap_err().to_string();
        assert!(refused.contains(expected), "{refused}");
        assert!(!target.data_dir.exists(), "{expected}");
    };
    check(b"", "is empty");
    check(&[7; 9000], "this is no bbolt file");
    check(b"\x1f\x8b\x08\0\0\0\0\0\0\0", "gunzip");
    check(&whole[..whole.len() / 2], "is cut off");
    let summed = [&whole[..], &[7; 32]].concat();
    check(&summed, "expected sha256 [7 7 ");

    let check = |founding: &Founding, expected: &str| {
        let refused = restore(&database, founding, &Revisions::default(), &target);
        let refused = refused.unwrap_err().to_string();
        assert!(refused.contains(expected), "{refused}");
        assert!(!target.data_dir.exists(), "{expected}");
    };
    let mut other = founding();
    other.name = "c".to_owned();
    check(&other, "couldn't find local member \"c\"");
    let mut other = founding();
    other.members[0].peer_urls = vec!["http://b:1".to_owned()];
    check(&other, "a=http://b:1,b=http://b:1 has duplicate url");
}
