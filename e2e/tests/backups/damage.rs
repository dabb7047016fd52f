//! Archives that are damaged, wrong or old.

use e2e::{process::copy, root};

use super::*;

/// Writes three base backups, each followed by a log object with one put of `key`. The newest revision is 4.
fn write_archive(store: &Store, folder: &Path, key: &str) {
    fs::create_dir_all(folder).unwrap();
    let (mut server, etcdctl) = start_single(Kind::Cairn, folder, &[]);
    store.take_base(&server);
    let _archiver = Archiver::start(
        store,
        &server,
        &folder.join("archiver.log"),
        &["--verify=false"],
    );
    for round in 0..3 {
        let revision = put(&etcdctl, key);
        store.wait_restorable(revision);
        if round < 2 {
            store.take_base(&server);
        }
    }
    server.kill();
}

/// The objects whose path contains `substring`, sorted.
pub fn objects(store: &Store, substring: &str) -> Vec<PathBuf> {
    let mut found = files(Path::new(&store.location));
    found.retain(|path| path.to_str().unwrap().contains(substring));
    found.sort();
    found
}

#[test]
fn missing_changed_and_truncated_objects_are_detected() {
    let folder = tempfile::tempdir().unwrap();
    let diverged_folder = tempfile::tempdir().unwrap();
    let store = Store::folder(folder.path());
    let archive_with_other_keys = Store::folder(diverged_folder.path());
    std::thread::scope(|scope| {
        scope.spawn(|| write_archive(&archive_with_other_keys, diverged_folder.path(), "other"));
        write_archive(&store, folder.path(), "key");
    });
    // The second and third base each equal a replay of the log onto the base before.
    assert_eq!(
        store
            .run_expecting_success(&["verify", "--all"])
            .matches("equals the base")
            .count(),
        2
    );

    let logs = objects(&store, "/log/");
    let bases = objects(&store, "database");
    let snapshot = folder.path().join("snapshot");
    let restore_arguments = ["restore", "--snapshot", snapshot.to_str().unwrap()];
    let corruptions: [fn(&mut Vec<u8>); 3] = [
        |bytes| *bytes.last_mut().unwrap() ^= 1,
        |bytes| bytes.truncate(bytes.len() / 2),
        Vec::clear,
    ];
    // A restore of the newest state can use the third base, or replay the log onto the second. So only the newest
    // log object is indispensable.
    for corrupt in corruptions {
        for (path, is_restorable) in [(&logs[1], true), (&bases[2], true), (&logs[2], false)] {
            let original_bytes = fs::read(path).unwrap();
            let mut corrupted = original_bytes.clone();
            corrupt(&mut corrupted);
            fs::write(path, corrupted).unwrap();
            store.assert_fails(&["verify"], "is damaged");
            if is_restorable {
                assert!(
                    store
                        .run_expecting_success(&["list"])
                        .contains("VERIFICATION FAILED")
                );
                assert!(
                    store
                        .run_expecting_success(&restore_arguments)
                        .contains("revision 4 ")
                );
                fs::remove_file(&snapshot).unwrap();
            } else {
                store.assert_fails(&restore_arguments, "is damaged");
                assert!(!snapshot.exists());
            }
            fs::write(path, original_bytes).unwrap();
        }
    }

    // The manifest of the third and newest base is truncated. The restore reaches the last revision from an older base.
    let manifest = &objects(&store, "manifest")[2];
    let original_bytes = fs::read(manifest).unwrap();
    fs::write(manifest, &original_bytes[..original_bytes.len() / 2]).unwrap();
    store.assert_fails(&["verify"], "is damaged");
    assert!(store.run_expecting_success(&["list"]).contains("DAMAGED"));
    assert!(
        store
            .run_expecting_success(&restore_arguments)
            .contains("revision 4 ")
    );
    fs::remove_file(&snapshot).unwrap();
    fs::write(manifest, original_bytes).unwrap();

    // The newest base is replaced by an intact base of a member with other keys. It differs from the replayed log.
    for name in ["database", "manifest"] {
        fs::copy(
            &objects(&archive_with_other_keys, name)[2],
            &objects(&store, name)[2],
        )
        .unwrap();
    }
    store.assert_fails(&["verify"], "keys differ");

    // Without both the newest base and the second log object, the newest state cannot be restored.
    fs::remove_dir_all(bases[2].parent().unwrap()).unwrap();
    fs::remove_file(&logs[1]).unwrap();
    store.assert_fails(&restore_arguments, "are missing in the archive");
    store.assert_fails(&["verify"], "are missing in the archive");
}

#[test]
fn etcd_bases_restore_and_new_key_starts_history() {
    let folder = tempfile::tempdir().unwrap();
    let mut store = Store::folder(folder.path());
    let (server, etcdctl) = start_single(Kind::Etcd, folder.path(), &[]);
    let key = folder.path().join("key");
    store.key = Some(key.display().to_string());
    // Take one backup with each of two encryption keys. 43 times "A" or "E", plus "=", is valid base64 for 32 bytes.
    // The line ending must be ignored.
    let histories = ["A", "E"].map(|letter| {
        fs::write(&key, letter.repeat(43) + "=\r\n").unwrap();
        put(&etcdctl, letter);
        store.take_base(&server)["history"]
            .as_str()
            .unwrap()
            .to_owned()
    });
    store.run_expecting_success(&["verify"]);
    store.assert_fails(&["verify", "--history", &histories[0]], "another key");
    let (_server, restored_etcdctl) = store.start_restored(&folder.path().join("restored"), &[]);
    assert_eq!(
        assert_success(restored_etcdctl.run(&["get", "", "--prefix"])),
        "A\n1\nE\n1\n"
    );
    // etcd has no journal to follow, so the archiver refuses to run and recommends single backups.
    store.assert_fails(&["run", "--endpoints", server.url()], "cairn backup now");
    store.key = None;
    store.assert_fails(&["verify"], "--encryption-key-file");
}

/// `e2e/archives/README.md` describes the keys, the user and the lease that each of these archives contains.
#[test]
fn every_released_archive_format_restores() {
    let archives: Vec<PathBuf> = fs::read_dir(root().join("e2e/archives"))
        .unwrap()
        .map(|entry| entry.unwrap().path())
        .filter(|path| path.is_dir())
        .collect();
    assert!(!archives.is_empty());
    for archive in archives {
        let folder = tempfile::tempdir().unwrap();
        let mut store = Store::folder(folder.path());
        copy(&archive, Path::new(&store.location));
        store.key = Some(format!("{}/key", store.location));
        assert!(
            store
                .run_expecting_success(&["verify", "--all"])
                .contains("equals the base")
        );
        let (_server, restored_etcdctl) = store.start_restored(folder.path(), &["--to=revision=3"]);
        assert_eq!(
            assert_success(restored_etcdctl.run(&["get", "", "--prefix"])),
            "base\n1\nlog\n2\n"
        );
        assert_eq!(
            assert_success(restored_etcdctl.run(&["user", "list"])),
            "ann\n"
        );
        assert!(
            assert_success(restored_etcdctl.run(&["lease", "list"])).contains("found 1 leases")
        );
    }
}
