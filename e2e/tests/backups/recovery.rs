//! The archive and a standby after the operator's recovery from a lost quorum, which changes the state without an entry.

use e2e::{process::copy, sites::Site};
use serde_json::json;

use super::*;

/// Starts the site's stopped member under the bootstrap guard, with a `force-new` record.
fn recover(site: &mut Site, folder: &Path, record_id: &str) {
    let identity = json!({"clusterUID": "cluster", "member": "east0"});
    fs::write(
        folder.join("east0/cairn-identity.json"),
        identity.to_string(),
    )
    .unwrap();
    let record = json!({"recordID": record_id, "clusterUID": "cluster", "member": "east0", "action": "force-new"});
    let path = |name: &str| folder.join(name).display().to_string();
    fs::write(path("record.json"), record.to_string()).unwrap();
    site.launch_with(&[], |member| {
        member.with_environment(vec![
            ("CAIRN_BOOTSTRAP_RECORD", path("record.json")),
            ("CAIRN_BOOTSTRAP_MARKS", path("")),
            ("CAIRN_POD_UID", "pod".to_owned()),
            ("CAIRN_CLUSTER_UID", "cluster".to_owned()),
        ])
    });
    site.servers[0].wait_ready();
}

#[test]
fn copies_follow_a_recovery_only_if_it_loses_none_of_their_writes() {
    let temporary = tempfile::tempdir().unwrap();
    let folder = temporary.path();
    let store = Store::folder(folder);
    let [mut east, mut west] = ["east", "west"].map(|name| Site::new(folder, name, 1));
    east.start_primary(&[]);
    west.launch_standby(&[east.remote_flag()]);
    let etcdctl = Etcdctl::new(&tool("etcdctl"), &east.endpoints());
    let wait_for_standby =
        |revision: i64| west.wait_for_all(|status| status["revision"] == revision);

    assert_success(etcdctl.run(&["user", "add", "ann", "--no-password"]));

    // Nothing is lost: both copies go on with a new base.
    wait_for_standby(put(&etcdctl, "before"));
    store.take_base(&east.servers[0]);
    east.servers[0].stop();
    recover(&mut east, folder, "first");
    let raised = put(&etcdctl, "after");
    assert_eq!(raised, 1_000_000_003);
    wait_for_standby(raised);
    let archiver = Archiver::start(&store, &east.servers[0], &folder.join("archiver.log"), &[]);
    store.wait_restorable(raised);
    archiver.stop();
    assert_eq!(store.histories().len(), 1);
    store.run_expecting_success(&["verify"]);

    // The survivor lacks a write that both copies have.
    east.servers[0].stop();
    copy(&folder.join("east0"), &folder.join("survivor"));
    east.servers[0].restart();
    let lost = put(&etcdctl, "lost");
    wait_for_standby(lost);
    store.take_base(&east.servers[0]);
    east.servers[0].stop();
    fs::remove_dir_all(folder.join("east0")).unwrap();
    fs::rename(folder.join("survivor"), folder.join("east0")).unwrap();
    recover(&mut east, folder, "second");
    assert_eq!(put(&etcdctl, "last"), raised + 1_000_000_001);

    let status = west.wait_for_all(|status| status.to_string().contains("another history"));
    assert_eq!(status["revision"], lost);
    store.take_base(&east.servers[0]);
    assert_eq!(store.histories().len(), 2);
    let (_restored, restored_etcdctl) = store.start_restored(&folder.join("restored"), &[]);
    assert_eq!(
        dump_state(&restored_etcdctl, &[]),
        dump_state(&etcdctl, &[])
    );
}
