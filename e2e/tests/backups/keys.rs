//! Encryption keys that are changed or forgotten.

use e2e::process::{contents, wait_for_page};

use super::*;

/// Writes a 32-byte encryption key in base64, and returns its path. The last digit must be "A", "E", "I" or the like.
fn write_key(folder: &Path, letter: &str) -> String {
    let path = folder.join(format!("key,{letter}"));
    fs::write(&path, letter.repeat(43) + "=").unwrap();
    path.display().to_string()
}

#[test]
fn missing_key_writes_nothing() {
    let folder = tempfile::tempdir().unwrap();
    let mut store = Store::folder(folder.path());
    let (server, _) = start_single(Kind::Cairn, folder.path(), &[]);
    let key = write_key(folder.path(), "A");
    store.key = Some(key.clone());
    let history = store.take_base(&server)["history"].clone();
    let archive = PathBuf::from(&store.location);
    let before = contents(&archive);

    // Without the key, neither a single backup nor the archiver may add plain text to the encrypted archive.
    // Their error must name the flag that would allow it.
    store.key = None;
    let backup_now = ["now", "--endpoints", server.url()];
    let former_key_flag = format!("--former-encryption-key-file={key}");
    store.assert_fails(&backup_now, "--allow-unencrypted");
    store.assert_fails(
        &[&backup_now[..], &[&former_key_flag]].concat(),
        "--allow-unencrypted",
    );
    let port = free_port();
    let log = folder.path().join("archiver.log");
    let listen = format!("--listen-metrics-url=http://127.0.0.1:{port}");
    let archiver = Archiver::start(&store, &server, &log, &[&listen]);
    wait_for_page(port, "/status", 200, "--allow-unencrypted");
    archiver.stop();
    assert_eq!(contents(&archive), before);

    // The refusal remains after an unencrypted history was added, and after the loss of `history.json`, which names
    // the encrypted history's key.
    store.run_expecting_success(&[&backup_now[..], &["--allow-unencrypted"]].concat());
    store.assert_fails(&backup_now, "--allow-unencrypted");
    let history = history.as_str().unwrap();
    fs::remove_file(archive.join(format!("v1/{history}/history.json"))).unwrap();
    store.assert_fails(&backup_now, "--allow-unencrypted");
}

#[test]
fn former_keys_decrypt_older_histories() {
    let folder = tempfile::tempdir().unwrap();
    let mut store = Store::folder(folder.path());
    let (server, etcdctl) = start_single(Kind::Cairn, folder.path(), &[]);
    let keys = ["A", "E", "I"].map(|letter| write_key(folder.path(), letter));
    let [right_key_flag, wrong_key_flag, _] = keys
        .clone()
        .map(|key| format!("--former-encryption-key-file={key}"));
    // The first history is encrypted with the first key.
    store.key = Some(keys[0].clone());
    let archiver = Archiver::start(&store, &server, &folder.path().join("archiver.log"), &[]);
    store.wait_restorable(1);
    let first_history = store.wait_restorable(put(&etcdctl, "in-the-log"))["history"].clone();
    archiver.stop();

    // A former key is never used to encrypt, so the new key starts a new history.
    store.key = Some(keys[2].clone());
    put(&etcdctl, "later");
    let backup_now = [
        "now",
        "--endpoints",
        server.url(),
        "-o",
        "json",
        &right_key_flag,
    ];
    assert_ne!(
        json(&store.run_expecting_success(&backup_now))["history"],
        first_history
    );
    store.run_expecting_success(&["verify"]);

    // The first history cannot be read with a wrong former key. It can as soon as one of the former keys is right.
    let history_flag = format!("--history={}", first_history.as_str().unwrap());
    store.assert_fails(
        &["verify", &history_flag, &wrong_key_flag],
        "--former-encryption-key-file",
    );
    let flags_with_right_key = [&history_flag[..], &wrong_key_flag, &right_key_flag];
    let (_server, restored_etcdctl) =
        store.start_restored(&folder.path().join("restored"), &flags_with_right_key);
    assert_eq!(
        assert_success(restored_etcdctl.run(&["get", "", "--prefix"])),
        "in-the-log\n1\n"
    );

    // Reading needs no current key.
    store.key = None;
    let log = store.run_expecting_success(&[
        "log",
        "--key=in-the-log",
        "-o",
        "json",
        &history_flag,
        &right_key_flag,
    ]);
    assert!(log.contains("revision"), "{log}");
}

#[test]
fn new_archive_in_a_bucket_needs_a_key_or_a_choice() {
    let folder = tempfile::tempdir().unwrap();
    let mut store = Store::s3(folder.path(), &[]);
    store.key = None;
    let (server, _) = start_single(Kind::Cairn, folder.path(), &[]);
    let backup_now = ["now", "--endpoints", server.url()];
    store.assert_fails(&backup_now, "in clear text");
    assert!(contents(&folder.path().join("buckets/backups")).is_empty());

    store.run_expecting_success(&[&backup_now[..], &["--allow-unencrypted"]].concat());
    // The archive exists now, and goes on.
    store.take_base(&server);
}
