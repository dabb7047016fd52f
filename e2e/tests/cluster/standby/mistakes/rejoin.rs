//! A rejoin loads its new copy first, and swaps only for one that is not older.

use super::*;

#[test]
fn standby_keeps_a_copy_that_is_newer_than_the_archive_of_its_lost_primary() {
    let folder = tempfile::tempdir().unwrap();
    let (east, west, archiver) = start_pair_with_both_feeds(folder.path());
    drop(archiver);
    east.run_ok("put key precious");
    west.wait_until_following(&east, "journal");
    drop(east);

    let promote = abandon(&cluster_id(&west));
    assert_fails(&west.run("standby rejoin"), &promote.replace('=', " "));
    for left in ["member.superseded", "cairn-next-copy"] {
        assert!(!folder.path().join("west0").join(left).exists());
    }
    west.run_ok(&promote);
    assert_eq!(read(&west, "key"), "precious");
}

#[test]
fn standby_rejoins_from_the_archive_alone() {
    let folder = tempfile::tempdir().unwrap();
    let (east, west, archiver) = start_archive_pair(folder.path(), &[]);
    east.run_ok("put key value");
    wait_until("the write", || read(&west, "key") == "value");
    drop((archiver, east));

    west.run_ok("standby rejoin --discard");
    assert_eq!(read(&west, "key"), "value");
    assert!(!folder.path().join("west0/member.superseded").exists());
    west.run_ok(&abandon(&cluster_id(&west)));
}

#[test]
fn new_copy_has_the_writes_that_the_old_one_got_during_the_load() {
    let folder = tempfile::tempdir().unwrap();
    let (mut east, mut west) =
        start_pair(folder.path(), 1, &[], |member| member.with_failpoints(""));
    assert!(
        west.servers[0]
            .failpoints()
            .enable("standbyBeforeBase", "sleep(1500)")
    );
    let client = west.client_of(0..1);
    std::thread::scope(|scope| {
        scope.spawn(|| client.run_ok("standby rejoin"));
        wait_until("the load", || {
            west.servers[0].log().contains("beside the member's data")
        });
        east.run_ok("put key meanwhile");
    });
    wait_until("the write", || read(&west, "key") == "meanwhile");

    // The new copy continues by the journal, and needs no second download.
    west.wait_until_following(&east, "journal");
    assert_eq!(
        west.servers[0].log().matches("downloading a base").count(),
        2
    );
    east.servers[0].kill();
    west.run_ok(&abandon(&cluster_id(&west)));
    assert_eq!(read(&west, "key"), "meanwhile");
}

#[test]
fn superseded_member_keeps_its_role_if_the_primary_dies_in_the_load() {
    let folder = tempfile::tempdir().unwrap();
    let (mut east, mut west) =
        start_pair(folder.path(), 1, &[], |member| member.with_failpoints(""));
    west.servers[0].kill();
    east.run_ok("put key east");
    east.servers[0].kill();
    west.servers[0].restart();
    west.run_ok(&abandon(&cluster_id(&west)));
    east.servers[0]
        .failpoints()
        .at_start("standbyBeforeBase=sleep(3000)");
    east.servers[0].relaunch();
    east.wait_for_all(|status| status["role"] == "superseded");

    let (client, way_back) = (east.client_of(0..1), abandon(&cluster_id(&west)));
    let outcome = std::thread::scope(|scope| {
        let rejoin = scope.spawn(|| client.run("standby rejoin"));
        wait_until("the load", || {
            east.servers[0].log().contains("beside the member's data")
        });
        west.servers[0].kill();
        rejoin.join().unwrap()
    });
    assert_fails(&outcome, "keeps its data");
    assert_eq!(east.statuses()[0]["role"], "superseded");
    east.run_ok(&way_back);
    assert_eq!(read(&east, "key"), "east");
}
