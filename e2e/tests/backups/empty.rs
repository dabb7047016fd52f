//! The operator starts an empty cluster only if `cairn backup list` says that there is no archive.

use std::os::unix::fs::symlink;

use contract::backup::NO_ARCHIVE;

use super::*;

fn is_reported_empty(store: &Store) -> bool {
    let output = store.run(&["list"]);
    let errors = String::from_utf8_lossy(&output.stderr);
    output.status.code() == Some(1) && errors.contains(NO_ARCHIVE)
}

#[test]
fn only_location_without_backups_is_reported_empty() {
    let folder = tempfile::tempdir().unwrap();
    let (server, _) = start_single(Kind::Cairn, folder.path(), &[]);
    let files = Store::folder(folder.path());
    let mut bucket = Store::s3(folder.path(), &[]);
    assert!(is_reported_empty(&files) && is_reported_empty(&bucket));
    let archive = Path::new(&files.location);
    fs::create_dir(archive).unwrap();
    assert!(is_reported_empty(&files));

    for store in [&files, &bucket] {
        store.take_base(&server);
        store.ok(&["list"]);
    }

    let history = fs::read_dir(archive.join("v1")).unwrap().next().unwrap();
    let description = history.unwrap().path().join("history.json");
    fs::write(&description, "damaged").unwrap();
    assert!(!is_reported_empty(&files));
    fs::remove_file(&description).unwrap();
    assert!(!is_reported_empty(&files));

    // A folder that cannot be read, a bucket that does not exist, and wrong credentials.
    fs::remove_dir_all(archive).unwrap();
    symlink(archive, archive).unwrap();
    assert!(!is_reported_empty(&files));
    bucket.location = "s3://typo/a".to_owned();
    assert!(!is_reported_empty(&bucket));
    bucket.location = "s3://backups/unused".to_owned();
    assert!(is_reported_empty(&bucket));
    bucket
        .variables
        .insert("AWS_SECRET_ACCESS_KEY", "wrong".to_owned());
    assert!(!is_reported_empty(&bucket));
}
