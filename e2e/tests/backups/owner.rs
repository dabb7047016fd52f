//! Under an operator, only the cluster that owns an archive writes to it.

use contract::backup::{WRITER_VARIABLE, Writer};
use e2e::process::wait_for_page;

use super::{
    stores::{Action, Proxy, start_archiver_with_status_port},
    *,
};

fn write_as(store: &mut Store, name: &str, takes_over: Option<&str>) {
    let writer = Writer {
        name: name.to_owned(),
        uid: "01234567".to_owned(),
        takes_over: takes_over.map(str::to_owned),
    };
    store
        .variables
        .insert(WRITER_VARIABLE, serde_json::to_string(&writer).unwrap());
}

#[test]
fn copy_reads_the_archive_but_writes_only_after_a_takeover() {
    let folder = tempfile::tempdir().unwrap();
    let mut store = Store::s3(folder.path(), &[]);
    let (original, etcdctl) = start_single(Kind::Cairn, folder.path(), &[]);
    write_as(&mut store, "prod/db", None);
    let mut archiver = Archiver::start(&store, &original, &folder.path().join("original.log"), &[]);
    store.wait_restorable(put(&etcdctl, "production"));

    write_as(&mut store, "staging/db", None);
    let copy_folder = folder.path().join("copy");
    let (copy, etcdctl) = store.start_restored(&copy_folder, &[]);
    let revision = put(&etcdctl, "staging");
    let now = ["now", "--endpoints", copy.url()];
    store.assert_fails(&now, "belongs to the EtcdCluster prod/db");
    store.assert_fails(&now, "cairn.dev/take-archive to 01234567-1");
    let (refused, port) = start_archiver_with_status_port(&store, &copy, &copy_folder);
    wait_for_page(port, "/status", 200, "ArchiveNotOwned");
    refused.stop();
    assert_eq!(store.histories().len(), 1);

    write_as(&mut store, "staging/db", Some("01234567-1"));
    assert_eq!(store.take_base(&copy)["revision"], revision);
    wait_until("the former owner's exit", || {
        archiver.0.try_wait().unwrap().is_some()
    });
}

#[test]
fn store_that_denies_reads_of_missing_objects_is_asked_by_a_listing() {
    let folder = tempfile::tempdir().unwrap();
    let mut store = Store::s3(folder.path(), &[]);
    let proxy = Proxy::start_for(&mut store, |_, _| Action::DenyIfMissing);
    let (server, _) = start_single(Kind::Cairn, folder.path(), &[]);
    write_as(&mut store, "prod/db", None);
    store.run_expecting_success(&["check"]);
    store.take_base(&server);
    store.run_expecting_success(&["verify"]);
    // The printed policy allows no other listing.
    let heads = proxy.take_heads();
    for listing in heads.iter().filter(|head| head.contains("list-type")) {
        assert!(listing.contains("prefix=clusters%2Fa%2F"), "{listing}");
    }

    // A record that exists and cannot be read does not count as missing.
    proxy.set_rule(|head, _| {
        if head.starts_with("GET") && head.contains("/owner-") {
            Action::Respond(403, super::stores::ACCESS_DENIED)
        } else {
            Action::Pass
        }
    });
    store.assert_fails(&["now", "--endpoints", server.url()], "AccessDenied");
    assert!(!proxy.has_seen("PUT "));
}

#[test]
fn root_does_not_write_into_the_folder_of_another_user() {
    let folder = tempfile::tempdir().unwrap();
    let store = Store::folder(folder.path());
    fs::create_dir_all(&store.location).unwrap();
    std::os::unix::fs::chown(&store.location, Some(65534), None).unwrap();
    for command in ["run", "now", "verify", "check"] {
        store.assert_fails(&[command], "sudo -u '#65534'");
    }
    assert_eq!(fs::read_dir(&store.location).unwrap().count(), 0);
}
