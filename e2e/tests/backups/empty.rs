//! The operator starts an empty cluster only if `cairn backup list` says that there is no archive.

use std::os::unix::fs::symlink;

use contract::backup::{FAILURE_CODES_VARIABLE, TaskFailure};

use super::*;

fn is_reported_empty(store: &Store) -> bool {
    let output = store.run(&["list"]);
    let errors = String::from_utf8_lossy(&output.stderr);
    let is_empty = output.status.code() == Some(1) && errors.contains("there is no archive in ");

    // Users read the words, and the operator reads the code.
    let output = store
        .command(&["list"])
        .env(FAILURE_CODES_VARIABLE, "true")
        .output()
        .unwrap();
    assert_eq!(
        output.status.code() == Some(TaskFailure::NoArchive as i32),
        is_empty
    );
    is_empty
}

#[test]
fn only_location_without_backups_is_reported_empty() {
    let folder = tempfile::tempdir().unwrap();
    let (server, _) = start_single(Kind::Cairn, folder.path(), &[]);
    let folder_store = Store::folder(folder.path());
    let mut bucket_store = Store::s3(folder.path(), &[]);
    // A missing folder, an empty bucket and an empty folder have no archive.
    assert!(is_reported_empty(&folder_store) && is_reported_empty(&bucket_store));
    let archive = Path::new(&folder_store.location);
    fs::create_dir(archive).unwrap();
    assert!(is_reported_empty(&folder_store));

    for store in [&folder_store, &bucket_store] {
        store.take_base(&server);
        store.run_expecting_success(&["list"]);
    }

    // An archive whose `history_folder.json` is damaged or missing is still an archive.
    let history_folder = fs::read_dir(archive.join("v1")).unwrap().next().unwrap();
    let history_json = history_folder.unwrap().path().join("history.json");
    fs::write(&history_json, "damaged").unwrap();
    assert!(!is_reported_empty(&folder_store));
    fs::remove_file(&history_json).unwrap();
    assert!(!is_reported_empty(&folder_store));

    // An unreadable folder (a symlink loop), a missing bucket and wrong credentials are errors, not empty archives.
    fs::remove_dir_all(archive).unwrap();
    symlink(archive, archive).unwrap();
    assert!(!is_reported_empty(&folder_store));
    bucket_store.location = "s3://typo/a".to_owned();
    assert!(!is_reported_empty(&bucket_store));
    bucket_store.location = "s3://backups/unused".to_owned();
    assert!(is_reported_empty(&bucket_store));
    bucket_store
        .variables
        .insert("AWS_SECRET_ACCESS_KEY", "wrong".to_owned());
    assert!(!is_reported_empty(&bucket_store));
}
