use std::{fs, path::Path};

use mvcc::MemEngine;
use state::Machine;

use super::*;

fn restore(
    database: &Path,
    cluster: &InitialCluster,
    revisions: &Revisions,
    target: &Target,
) -> Result<Restored, Error> {
    let snapshot = Snapshot::open(database)?;
    snapshot.verify()?;
    restore_for_etcd(&snapshot, cluster, revisions, target)
}

fn initial_cluster() -> InitialCluster {
    let member = |name: &str, url: &str| InitialMember {
        name: name.to_owned(),
        peer_urls: vec![url.to_owned()],
    };
    InitialCluster {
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

fn file_names(folder: &Path) -> Vec<String> {
    let mut names: Vec<String> = fs::read_dir(folder)
        .unwrap()
        .map(|entry| entry.unwrap().file_name().into_string().unwrap())
        .collect();
    names.sort_unstable();
    names
}

/// Writes the database file of a state without keys into `folder`, and returns its path.
fn write_empty_snapshot(folder: &Path) -> PathBuf {
    let engine = std::sync::Arc::new(MemEngine::default());
    let options = state::Options {
        member_id: 0,
        quota_bytes: -1, // No quota.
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
fn restore_creates_directory_and_refuses_to_overwrite() {
    let folder = tempfile::tempdir().unwrap();
    let folder = folder.path();
    let database = write_empty_snapshot(folder);
    let target = target(folder);
    let restored = restore(
        &database,
        &initial_cluster(),
        &Revisions::default(),
        &target,
    )
    .unwrap();
    assert_eq!(restored.revision, 0);
    assert_eq!(file_names(&target.data_dir), ["member"]);
    assert_eq!(file_names(&target.data_dir.join("member")), ["snap", "wal"]);
    let snap = file_names(&target.data_dir.join("member/snap"));
    // The name is `<term>-<index>`: term 1, and one entry for each of the two members.
    assert_eq!(snap, ["0000000000000001-0000000000000002.snap", "db"]);

    // A second restore into the same directory is refused.
    let error = restore(
        &database,
        &initial_cluster(),
        &Revisions::default(),
        &target,
    )
    .unwrap_err()
    .to_string();
    assert!(error.contains("not empty"), "{error}");
}

#[test]
fn status_counts_keys_and_check_finds_unknown_bucket() {
    let folder = tempfile::tempdir().unwrap();
    let snapshot = Snapshot::open(&write_empty_snapshot(folder.path())).unwrap();
    snapshot.verify().unwrap();
    assert!(!snapshot.has_sum().unwrap());
    let status = snapshot.status().unwrap();
    assert_eq!((status.keys, status.revision), (0, 0));
    let row_count = snapshot.check_rows().unwrap();

    // A copy with an unknown bucket is a valid bbolt file, but its rows cannot be restored.
    let path = folder.path().join("foreign.db");
    let file = fs::File::create(&path).unwrap();
    let with_unknown_bucket = WithUnknownBucket(&snapshot);
    write(
        &with_unknown_bucket,
        plan(&with_unknown_bucket).unwrap(),
        file,
    )
    .unwrap();
    let snapshot = Snapshot::open(&path).unwrap();
    snapshot.verify().unwrap();
    let error = snapshot.check_rows().unwrap_err().to_string();
    assert!(error.contains("bucket \"zoo\""), "{row_count}: {error}");
}

/// A snapshot with the additional bucket "zoo", which no etcd has.
struct WithUnknownBucket<'a>(&'a Snapshot);

impl Rows for WithUnknownBucket<'_> {
    fn copy_to<K: state::BucketSink>(
        &self,
        sink: &mut K,
    ) -> Result<(), state::CopyError<K::Error>> {
        self.0.copy_to(sink)?;
        sink.begin_bucket("zoo")
            .and_then(|()| sink.add_row(b"a", b"b"))
            .map_err(state::CopyError::SinkOrSource)
    }
}

#[test]
fn restore_with_separate_log_removes_leftovers() {
    let folder = tempfile::tempdir().unwrap();
    let folder = folder.path();
    let database = write_empty_snapshot(folder);
    let target = target_with_separate_log(folder);
    // An interrupted restore has left its temporary ".restoring" folders for the data and for the log.
    let leftover = target.data_dir.join("member.restoring/snap");
    fs::create_dir_all(&leftover).unwrap();
    fs::write(leftover.join("db"), "half").unwrap();
    fs::create_dir_all(folder.join("log/wal.restoring")).unwrap();
    restore(
        &database,
        &initial_cluster(),
        &Revisions::default(),
        &target,
    )
    .unwrap();
    assert_eq!(file_names(&target.data_dir), ["member"]);
    assert_eq!(file_names(&target.data_dir.join("member")), ["snap"]);
    assert_eq!(file_names(&folder.join("log")), ["wal"]);
    let log = file_names(&folder.join("log/wal"));
    assert_eq!(log, ["0000000000000001-0000000000000002.wal"]);
}

#[test]
fn restore_reuses_only_an_identical_log() {
    let folder = tempfile::tempdir().unwrap();
    let folder = folder.path();
    let database = write_empty_snapshot(folder);
    let target = target_with_separate_log(folder);
    let try_restore =
        |cluster: &InitialCluster| restore(&database, cluster, &Revisions::default(), &target);
    // Imitate a crash after the log was installed, but before the data was: restore, then remove the data.
    try_restore(&initial_cluster()).unwrap();
    let segment = folder.join("log/wal/0000000000000001-0000000000000002.wal");
    let installed_log = fs::read(&segment).unwrap();
    fs::remove_dir_all(&target.data_dir).unwrap();

    // With `bytes` as the existing log, the restore must fail and leave that log as it is.
    let assert_refused = |cluster: &InitialCluster, bytes: &[u8]| {
        fs::write(&segment, bytes).unwrap();
        let error = try_restore(cluster).unwrap_err().to_string();
        assert!(
            error.contains("wal-dir") && error.contains("exists"),
            "{error}"
        );
        assert!(!target.data_dir.exists());
        assert_eq!(file_names(&folder.join("log")), ["wal"]);
        assert!(fs::read(&segment).unwrap() == bytes);
    };
    // Another token gives other IDs, and so a different log.
    let other_cluster = InitialCluster {
        token: "other".to_owned(),
        ..initial_cluster()
    };
    assert_refused(&other_cluster, &installed_log);
    // A changed or longer log may have been written by a member, so it must not be reused.
    let mut used = installed_log.clone();
    *used.last_mut().unwrap() ^= 1;
    assert_refused(&initial_cluster(), &used);
    assert_refused(&initial_cluster(), &[&installed_log[..], b"more"].concat());

    // The identical log is accepted.
    fs::write(&segment, &installed_log).unwrap();
    try_restore(&initial_cluster()).unwrap();
    assert_eq!(file_names(&target.data_dir), ["member"]);
    assert_eq!(file_names(&folder.join("log")), ["wal"]);
}

#[test]
fn bad_input_is_refused_and_leaves_nothing() {
    let folder = tempfile::tempdir().unwrap();
    let folder = folder.path();
    let database = write_empty_snapshot(folder);
    let intact = fs::read(&database).unwrap();
    let target = target(folder);

    let assert_refused = |bytes: &[u8], expected: &str| {
        let path = folder.join("bad.db");
        fs::write(&path, bytes).unwrap();
        let error = restore(&path, &initial_cluster(), &Revisions::default(), &target)
            .unwrap_err()
            .to_string();
        assert!(error.contains(expected), "{error}");
        assert!(!target.data_dir.exists(), "{expected}");
    };
    // Bad files: empty, arbitrary bytes, a gzip header, a truncated database, and a wrong SHA-256 of 32 bytes.
    assert_refused(b"", "is empty");
    assert_refused(&[7; 9000], "this is no bbolt file");
    assert_refused(b"\x1f\x8b\x08\0\0\0\0\0\0\0", "gunzip");
    assert_refused(&intact[..intact.len() / 2], "is cut off");
    let with_wrong_checksum = [&intact[..], &[7; 32]].concat();
    assert_refused(&with_wrong_checksum, "expected sha256 [7 7 ");

    let assert_cluster_refused = |cluster: &InitialCluster, expected: &str| {
        let error = restore(&database, cluster, &Revisions::default(), &target)
            .unwrap_err()
            .to_string();
        assert!(error.contains(expected), "{error}");
        assert!(!target.data_dir.exists(), "{expected}");
    };
    // Bad member lists: the local member is missing, or two members share a URL.
    let mut cluster = initial_cluster();
    cluster.name = "c".to_owned();
    assert_cluster_refused(&cluster, "couldn't find local member \"c\"");
    let mut cluster = initial_cluster();
    cluster.members[0].peer_urls = vec!["http://b:1".to_owned()];
    assert_cluster_refused(&cluster, "a=http://b:1,b=http://b:1 has duplicate url");
}

#[test]
fn gzip_and_zip_with_one_file_are_read() {
    use std::io::Write;

    let folder = tempfile::tempdir().unwrap();
    let path = write_empty_snapshot(folder.path());
    let content = fs::read(&path).unwrap();
    let hash_of = |bytes: &[u8]| {
        fs::write(&path, bytes).unwrap();
        Snapshot::open(&path)
            .map(|snapshot| snapshot.status().unwrap().hash)
            .map_err(|error| error.to_string())
    };
    let zip = |names: &[&str]| {
        let mut archive = rawzip::ZipArchiveWriter::new(Vec::new());
        for name in names {
            let (mut entry, config) = archive
                .new_file(*name)
                .compression_method(rawzip::CompressionMethod::DEFLATE)
                .start()
                .unwrap();
            let mut writer = config.wrap(flate2::write::DeflateEncoder::new(
                &mut entry,
                flate2::Compression::fast(),
            ));
            writer.write_all(&content).unwrap();
            let (encoder, descriptor) = writer.finish().unwrap();
            encoder.finish().unwrap();
            entry.finish(descriptor).unwrap();
        }
        archive.finish().unwrap()
    };
    let mut gzip = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    gzip.write_all(&content).unwrap();

    for mut compressed in [
        gzip.finish().unwrap(),
        zip(&["snapshot"]),
        zip(&["snapshot", "__MACOSX/._snapshot"]),
    ] {
        assert_eq!(hash_of(&compressed).unwrap(), hash_of(&content).unwrap());
        assert!(hash_of(&compressed[..compressed.len() - 9]).is_err());
        let expected = hash_of(&content);
        for position in 0..compressed.len() {
            let mut changed = compressed.clone();
            changed[position] ^= 0xff;
            let hash = hash_of(&changed);
            assert!(hash.is_err() || hash == expected, "{position}");
        }
        compressed[80..90].fill(0x55);
        assert!(hash_of(&compressed).is_err());
    }
    assert!(
        hash_of(&zip(&["a", "b"]))
            .unwrap_err()
            .contains("more than one file")
    );
}
