//! Periods that cannot be restored are reported, and stay reported.

use e2e::process::{page, wait_for_page};

use super::{damage::objects, *};

/// Runs an archiver until it has written a key to a log object of its own.
fn archive_key(store: &Store, server: &Server, etcdctl: &Etcdctl, folder: &Path) {
    let log = folder.join("archiver.log");
    let archiver = Archiver::start(store, server, &log, &["--verify=false"]);
    wait_until("the journal", || {
        fs::read_to_string(&log)
            .unwrap()
            .contains("following the journal")
    });
    put(etcdctl, "key");
    // The archiver shows no sign of an entry before it writes it.
    sleep(Duration::from_secs(1));
    archiver.stop();
}

#[test]
fn damaged_log_object_is_gap_until_repaired() {
    let folder = tempfile::tempdir().unwrap();
    let store = Store::folder(folder.path());
    let (server, etcdctl) = start_single(Kind::Cairn, folder.path(), &[]);
    store.take_base(&server);
    for _ in 0..3 {
        archive_key(&store, &server, &etcdctl, folder.path());
    }
    store.take_base(&server);
    let count = |name: &str| store.histories()[0][name].as_array().unwrap().len();
    let path = &objects(&store, "/log/")[1];
    let intact = fs::read(path).unwrap();

    fs::remove_file(path).unwrap();
    assert_eq!((count("restorable"), count("gaps")), (2, 1));
    store.assert_fails(&["verify", "--all"], "are missing in the archive");

    fs::write(path, &intact[1..]).unwrap();
    store.assert_fails(&["verify"], "is damaged");
    put(&etcdctl, "key");
    store.take_base(&server);
    store.ok(&["verify"]);
    assert_eq!((count("gaps"), count("damagedLogObjects")), (1, 1));

    fs::write(path, intact).unwrap();
    store.ok(&["verify", "--all"]);
    assert_eq!((count("gaps"), count("damagedLogObjects")), (0, 0));
}

#[test]
#[ignore = "waits for three checks of the archive: make full SHARD=slow"]
fn status_reports_losses_after_new_base_and_restart() {
    let folder = tempfile::tempdir().unwrap();
    let store = Store::folder(folder.path());
    let (server, etcdctl) = start_single(Kind::Cairn, folder.path(), &[]);
    let port = free_port();
    let flag = format!("--listen-metrics-url=http://127.0.0.1:{port}");
    let start = || Archiver::start(&store, &server, &folder.path().join("a.log"), &[&flag]);
    let status = || json(&page(port, "/status").unwrap().1);
    let archiver = start();
    wait_for_page(port, "/status", 200, r#""problems":[]"#);
    let first = status();

    // No base can follow while the member is paused.
    server.signal("STOP");
    fs::rename(&store.location, folder.path().join("gone")).unwrap();
    wait_for_page(port, "/status", 200, "ArchiveLost");
    assert!(status()["recoverableFrom"].is_null());
    server.signal("CONT");
    wait_for_page(port, "/status", 200, r#""problems":[]"#);
    let second = status();
    assert!(second["recoverableFrom"].as_i64() > first["recoverableTo"].as_i64());
    assert_eq!(second["gaps"][0]["cause"], "the archive was emptied");

    store.wait_restorable(put(&etcdctl, "key"));
    fs::remove_file(objects(&store, "/log/").last().unwrap()).unwrap();
    wait_for_page(port, "/status", 200, "ArchiveDamaged");
    wait_until("a new base", || status()["recoverableFrom"].is_i64());
    // A new archiver would write the lost entries again if no later object followed them.
    store.wait_restorable(put(&etcdctl, "later"));
    archiver.stop();
    let _archiver = start();
    wait_for_page(port, "/metrics", 200, "cairn_backup_gaps 2");
    let third = status();
    assert_eq!(third["problems"][0]["reason"], "ArchiveDamaged");
    assert_eq!(third["gaps"][0]["to"], third["recoverableFrom"]);
}
