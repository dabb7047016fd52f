//! A standby and a restore with a bucket that is large, or has no conditional writes.

use e2e::{Process, sites::Site};

use super::{
    stores::{Action, Proxy},
    *,
};

/// More than a page of a listing.
const OLD_OBJECTS: usize = 3000;

#[test]
fn promotion_and_restore_need_neither_old_objects_nor_conditional_writes() {
    let folder = tempfile::tempdir().unwrap();
    let mut store = Store::s3(folder.path(), &[]);
    store.key = None;
    let proxy = Proxy::start_for(&mut store, |head, _| {
        if head.contains("if-none-match") {
            Action::Respond(501, "<Error><Code>NotImplemented</Code></Error>")
        } else {
            Action::Pass
        }
    });
    let [mut east, west] = ["east", "west"].map(|name| Site::new(folder.path(), name, 1));
    east.start_primary(&[]);
    east.run_ok("put key value");
    let url = east.servers[0].url();
    store.run_expecting_success(&["now", "--endpoints", url, "--allow-unencrypted"]);
    let archive = folder.path().join("buckets/backups/clusters/a/v1");
    let log = fs::read_dir(archive)
        .unwrap()
        .next()
        .unwrap()
        .unwrap()
        .path()
        .join("log");
    fs::create_dir_all(&log).unwrap();
    for number in 0..OLD_OBJECTS {
        fs::write(
            log.join(format!(
                "{:020}-1-00000000.{:020}-1-00000000.0-0.1.{number:08x}.zst",
                1, 2
            )),
            "x",
        )
        .unwrap();
    }

    let flags = [
        "--cairn-standby".to_owned(),
        "--cairn-site=west".to_owned(),
        format!("--cairn-remote-archive={}", store.location),
        format!("--data-dir={}/west", folder.path().display()),
        format!("--listen-client-urls={}", west.endpoints()),
        format!("--advertise-client-urls={}", west.endpoints()),
    ];
    let peer_url = format!("http://127.0.0.1:{}", free_port());
    let peer_flags = [
        "--listen-peer-urls",
        "--initial-advertise-peer-urls",
        "--initial-cluster=default",
    ]
    .map(|flag| format!("{flag}={peer_url}"));
    let variables: Vec<_> = store
        .variables
        .iter()
        .map(|(name, value)| (*name, &value[..]))
        .collect();
    let _standby = Process::cairn(
        &folder.path().join("west.log"),
        &[&flags[..], &peer_flags].concat(),
        &variables,
    );
    let status = west.wait_for_all(|status| status["revision"] == 2);
    let promoted = west.run(&format!(
        "standby promote --abandon={}",
        status["clusterId"].as_str().unwrap()
    ));
    assert!(
        promoted.errors.contains("no conditional writes"),
        "{promoted:?}"
    );
    assert_success(promoted);

    // The restore passes the revisions of the promoted site.
    let history = log.parent().unwrap().file_name().unwrap().to_str().unwrap();
    let restored = folder.path().join("restored");
    let (_server, etcdctl) = store.start_restored(&restored, &["--history", history]);
    assert!(put(&etcdctl, "key") > 2_000_000_000);
    assert!(proxy.has_seen("start-after") && !proxy.has_seen("continuation-token"));

    // Without that flag, it asks before it gives older data than the promoted site has.
    let data_dir = format!("--data-dir={}", restored.join("again").display());
    store.assert_fails(&["restore", &data_dir], r#"the site "west" has replaced"#);
}
