//! Encryption keys that are changed or forgotten.

use e2e::process::{contents, wait_for_page};

use super::*;

/// Writes a key that is made of one letter, and returns its path.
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

    store.key = None;
    let now = ["now", "--endpoints", server.url()];
    let former = format!("--former-encryption-key-file={key}");
    store.assert_fails(&now, "--allow-unencrypted");
    store.assert_fails(&[&now[..], &[&former]].concat(), "--allow-unencrypted");
    let port = free_port();
    let log = folder.path().join("archiver.log");
    let listen = format!("--listen-metrics-url=http://127.0.0.1:{port}");
    let archiver = Archiver::start(&store, &server, &log, &[&listen]);
    wait_for_page(port, "/status", 200, "--allow-unencrypted");
    archiver.stop();
    assert_eq!(contents(&archive), before);

    // A later plain history does not end the check, nor does the loss of the object that names the key.
    store.ok(&[&now[..], &["--allow-unencrypted"]].concat());
    store.assert_fails(&now, "--allow-unencrypted");
    let history = history.as_str().unwrap();
    fs::remove_file(archive.join(format!("v1/{history}/history.json"))).unwrap();
    store.assert_fails(&now, "--allow-unencrypted");
}

#[test]
fn former_keys_decrypt_older_histories() {
    let folder = tempfile::tempdir().unwrap();
    let mut store = Store::folder(folder.path());
    let (server, etcdctl) = start_single(Kind::Cairn, folder.path(), &[]);
    let keys = ["A", "E", "I"].map(|letter| write_key(folder.path(), letter));
    let former = keys
        .clone()
        .map(|key| format!("--former-encryption-key-file={key}"));
    store.key = Some(keys[0].clone());
    let archiver = Archiver::start(&store, &server, &folder.path().join("archiver.log"), &[]);
    store.wait_restorable(1);
    let first = store.wait_restorable(put(&etcdctl, "in-the-log"))["history"].clone();
    archiver.stop();

    // A former key does not encrypt: the new key begins a history.
    store.key = Some(keys[2].clone());
    put(&etcdctl, "later");
    let now = ["now", "--endpoints", server.url(), "-o", "json", &former[0]];
    assert_ne!(json(&store.ok(&now))["history"], first);
    store.ok(&["verify"]);

    let history = format!("--history={}", first.as_str().unwrap());
    store.assert_fails(
        &["verify", &history, &former[1]],
        "--former-encryption-key-file",
    );
    let both = [&history[..], &former[1], &former[0]];
    let (_server, restored) = store.start_restored(&folder.path().join("restored"), &both);
    assert_eq!(
        ok(restored.run(&["get", "", "--prefix"])),
        "in-the-log\n1\n"
    );
    store.key = None;
    let log = store.ok(&[
        "log",
        "--key=in-the-log",
        "-o",
        "json",
        &history,
        &former[0],
    ]);
    assert!(log.contains("revision"), "{log}");
}
