//! Periods that cannot be restored are reported, and stay reported.

use e2e::process::{page, wait_for_page};

use super::{damage::objects, *};

/// Runs an archiver for the time of one put, so that the put gets a log object of its own.
fn archive_one_put(store: &Store, server: &Server, etcdctl: &Etcdctl, folder: &Path) {
    let log = folder.join("archiver.log");
    let archiver = Archiver::start(store, server, &log, &["--verify=false"]);
    wait_until("the journal", || {
        fs::read_to_string(&log)
            .unwrap()
            .contains("following the journal")
    });
    put(etcdctl, "key");
    // The archiver does not report that it has received an entry, so the test can only wait.
    sleep(Duration::from_secs(1));
    archiver.stop();
}

#[test]
fn damaged_log_object_is_gap_until_repaired() {
    let folder = tempfile::tempdir().unwrap();
    let store = Store::folder(folder.path());
    let (server, etcdctl) = start_single(Kind::Cairn, folder.path(), &[]);
    // The archive has a base, three log objects and another base. The middle log object will be damaged.
    store.take_base(&server);
    for _ in 0..3 {
        archive_one_put(&store, &server, &etcdctl, folder.path());
    }
    store.take_base(&server);
    let count = |name: &str| store.histories()[0][name].as_array().unwrap().len();
    let middle_log_object = &objects(&store, "/log/")[1];
    let intact = fs::read(middle_log_object).unwrap();

    // A missing log object splits the restorable range in two.
    fs::remove_file(middle_log_object).unwrap();
    assert_eq!((count("restorable"), count("gaps")), (2, 1));
    store.assert_fails(&["verify", "--all"], "are missing in the archive");

    // A log object that lacks its first byte remains a gap, also after a newer base backup passes verification.
    fs::write(middle_log_object, &intact[1..]).unwrap();
    store.assert_fails(&["verify"], "is damaged");
    put(&etcdctl, "key");
    store.take_base(&server);
    store.run_expecting_success(&["verify"]);
    assert_eq!((count("gaps"), count("damagedLogObjects")), (1, 1));

    // Repairing the object closes the gap.
    fs::write(middle_log_object, intact).unwrap();
    store.run_expecting_success(&["verify", "--all"]);
    assert_eq!((count("gaps"), count("damagedLogObjects")), (0, 0));
}

#[test]
#[ignore = "waits for three checks of the archive: make full SHARD=slow"]
fn status_reports_losses_after_new_base_and_restart() {
    let folder = tempfile::tempdir().unwrap();
    let store = Store::folder(folder.path());
    let (server, etcdctl) = start_single(Kind::Cairn, folder.path(), &[]);
    let port = free_port();
    let listen_flag = format!("--listen-metrics-url=http://127.0.0.1:{port}");
    let start_archiver = || {
        Archiver::start(
            &store,
            &server,
            &folder.path().join("a.log"),
            &[&listen_flag],
        )
    };
    let status = || json(&page(port, "/status").unwrap().1);
    let archiver = start_archiver();
    wait_for_page(port, "/status", 200, r#""problems":[]"#);
    let initial_status = status();

    // The whole archive disappears. The member is paused, so that no new base hides the loss before it is reported.
    server.signal("STOP");
    fs::rename(&store.location, folder.path().join("gone")).unwrap();
    wait_for_page(port, "/status", 200, "ArchiveLost");
    assert!(status()["recoverableFrom"].is_null());
    server.signal("CONT");
    wait_for_page(port, "/status", 200, r#""problems":[]"#);
    let status_after_loss = status();
    assert!(
        status_after_loss["recoverableFrom"].as_i64() > initial_status["recoverableTo"].as_i64()
    );
    assert_eq!(
        status_after_loss["gaps"][0]["cause"],
        "the archive was emptied"
    );

    // The newest log object disappears. This second gap must still be reported after the archiver restarts.
    store.wait_restorable(put(&etcdctl, "key"));
    fs::remove_file(objects(&store, "/log/").last().unwrap()).unwrap();
    wait_for_page(port, "/status", 200, "ArchiveDamaged");
    wait_until("a new base", || status()["recoverableFrom"].is_i64());
    // Archive one more write. Without a later object, a new archiver would upload the lost entries again.
    store.wait_restorable(put(&etcdctl, "later"));
    archiver.stop();
    let _archiver = start_archiver();
    wait_for_page(port, "/metrics", 200, "cairn_backup_gaps 2");
    let status_after_restart = status();
    assert_eq!(
        status_after_restart["problems"][0]["reason"],
        "ArchiveDamaged"
    );
    assert_eq!(
        status_after_restart["gaps"][0]["to"],
        status_after_restart["recoverableFrom"]
    );
}
