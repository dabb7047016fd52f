//! A second loss, or a second promotion, while the sites have not recovered from the first.

use super::*;

/// Puts the data that a member has kept in the place of its own, as its status advises.
fn return_to_kept_data(folder: &Path, site: &mut Site, lost_cluster: &str) {
    let data = folder.join(format!("{}0/member", site.name));
    let kept = data.with_extension("superseded");
    let advice = format!("swap the folders {} and {}", kept.display(), data.display());
    wait_for_problem(site, &advice);
    assert_fails(&site.run(&abandon(lost_cluster)), &advice);
    site.servers[0].kill();
    fs::remove_dir_all(&data).unwrap();
    fs::rename(kept, data).unwrap();
    site.servers[0].relaunch();
}

#[test]
fn site_that_has_rejoined_serves_its_kept_data_when_the_primary_is_lost() {
    let folder = tempfile::tempdir().unwrap();
    let (mut east, mut west) = start_pair(folder.path(), 1, &[], |member| member);
    east.run_ok("put key value");
    east.servers[0].kill();
    west.run_ok(&abandon(&cluster_id(&west)));
    let lost = cluster_id(&west);
    east.servers[0].relaunch();
    wait_until("a rejoin", || east.run("standby rejoin").code == 0);
    east.wait_until_following(&west, "journal");

    // This leaves what the loss of west during the download would.
    west.servers[0].kill();
    east.servers[0].kill();
    fs::remove_dir_all(folder.path().join("east0/member")).unwrap();
    east.servers[0].relaunch();
    return_to_kept_data(folder.path(), &mut east, &lost);
    east.wait_for_all(|status| status["role"] == "superseded");
    east.run_ok(&abandon(&lost));
    assert_eq!(read(&east, "key"), "value");
    assert!(revision(&east) > 2 * BILLION);
}

#[test]
fn standby_that_lags_behind_a_promotion_keeps_its_copy() {
    let folder = tempfile::tempdir().unwrap();
    let (east, west) = start_pair(folder.path(), 1, &[], |member| member);
    let mut north = Site::new(folder.path(), "north", 1);
    north.launch_standby(&[east.remote_flag()]);
    east.run_ok("put key value");
    north.wait_until_following(&east, "journal");
    north.servers[0].stop();
    east.run_ok("put other value");
    west.run_ok("standby switchover");
    north.launch_standby(&[west.remote_flag()]);
    north.wait_until_following(&west, "journal");

    let lost = cluster_id(&west);
    drop((east, west));
    north.servers[0].kill();
    fs::remove_dir_all(folder.path().join("north0/member")).unwrap();
    north.servers[0].relaunch();
    return_to_kept_data(folder.path(), &mut north, &lost);
    north.wait_for_all(|status| status["index"] != 0);
    north.run_ok(&format!("{} --without-claim", abandon(&cluster_id(&north))));
    assert_eq!(read(&north, "key"), "value");
    assert!(revision(&north) > BILLION);
}

#[test]
fn kept_data_is_not_advised_beside_a_member_with_a_copy() {
    let folder = tempfile::tempdir().unwrap();
    let [mut east, mut west] =
        [("east", 1), ("west", 2)].map(|(name, size)| Site::new(folder.path(), name, size));
    east.start_primary(&[west.remote_flag()]);
    west.launch_standby(&[east.remote_flag()]);
    west.wait_until_following(&east, "journal");
    let first = west.client_of(0..1);
    first.run_ok("standby rejoin");
    wait_until("the kept data", || {
        folder.path().join("west0/member.superseded").exists()
    });
    west.wait_until_following(&east, "journal");

    drop(east);
    west.servers[0].kill();
    fs::remove_dir_all(folder.path().join("west0/member")).unwrap();
    west.servers[0].relaunch();
    wait_for_problem(&first, "the member needs a new copy");
    assert!(!first.run("standby status").errors.contains("swap"));
    west.servers[1].kill();
    wait_for_problem(&first, "swap the folders");
}

/// Demotes east, which then goes down. Returns the command with which it can return, and the token.
fn demote_and_stop(east: &mut Site, west: &Site) -> (String, String) {
    east.run_ok("put key value");
    let token = east
        .run_ok("standby demote --successor=west")
        .trim()
        .to_owned();
    let way_back = format!("{} --without-claim", abandon(&cluster_id(east)));
    assert_fails(&east.run(&abandon(&cluster_id(east))), "no standby");
    west.wait_for_all(|status| status["token"] == token);
    east.servers[0].kill();
    (way_back, token)
}

#[test]
fn fenced_site_returns_when_a_successor_that_it_never_saw_is_gone() {
    let folder = tempfile::tempdir().unwrap();
    let (mut east, mut west) = start_pair(folder.path(), 1, &[], |member| member);
    let (way_back, _) = demote_and_stop(&mut east, &west);
    west.run_ok(&abandon(&cluster_id(&west)));
    west.run_ok("put key lost");
    west.servers[0].kill();

    east.servers[0].relaunch();
    east.wait_for_all(|status| status["role"] == "fenced");
    assert_fails(&east.run("standby cancel"), &way_back.replace('=', " "));
    east.run_ok(&way_back);
    assert_eq!(read(&east, "key"), "value");
    assert!(revision(&east) > 2 * BILLION);
    west.servers[0].relaunch();
    west.wait_for_all(|status| status["role"] == "superseded");
}

#[test]
fn fenced_site_passes_the_revisions_of_a_successor_that_is_a_standby_again() {
    let folder = tempfile::tempdir().unwrap();
    let (mut east, mut west) = start_pair(folder.path(), 1, &[], |member| member);
    let (way_back, _) = demote_and_stop(&mut east, &west);
    west.run_ok(&abandon(&cluster_id(&west)));
    wipe(folder.path(), &mut west);
    west.servers[0].relaunch();
    east.servers[0].relaunch();
    west.wait_for_all(|status| status["token"] != "");

    east.run_ok(&way_back);
    assert!(revision(&east) > 2 * BILLION);
    west.wait_until_following(&east, "journal");
}

#[test]
fn successor_that_refuses_the_login_is_not_gone() {
    let folder = tempfile::tempdir().unwrap();
    let (mut east, mut west) = start_pair_with_password(folder.path(), "old");
    let (way_back, token) = demote_and_stop(&mut east, &west);
    west.run_ok(&format!("standby promote --promotion-token={token}"));
    enable_auth(&mut west, &mut Site::new(folder.path(), "east", 0), "new");

    east.servers[0].restart();
    assert_fails(&east.run(&way_back), "the other site runs");
    assert_eq!(east.statuses()[0]["role"], "fenced");
}

#[test]
fn part_of_a_fenced_site_does_not_replace_the_rest() {
    let folder = tempfile::tempdir().unwrap();
    let (east, west, _link) = start_cut_pair(folder.path());
    drop(west);
    east.run_ok("standby demote --successor=west");
    east.wait_for_all(|status| status["role"] == "fenced");
    let way_back = format!("{} --without-claim", abandon(&cluster_id(&east)));
    let first = east.client_of(0..1);
    assert_fails(&first.run(&way_back), "nothing was changed");
    assert_eq!(first.statuses()[0]["role"], "fenced");

    // This list lacks a majority too, which shows only after the member has left.
    let line = first.run_ok("member list");
    let line = line.lines().find(|line| line.contains("east0")).unwrap();
    let own = format!("--members=east0={}", line.split(", ").nth(3).unwrap());
    let gone = format!("{way_back} {own},gone=http://127.0.0.1:1");
    assert_fails(&first.run(&gone), "a promotion needs 2");
    let others = east.client_of(1..3);
    wait_until("a cancellation", || {
        others.run("standby cancel --force").code == 0
    });
    others.wait_until_primary();
    assert_fails(
        &first.run(&format!("{way_back} {own}")),
        "serves as a primary",
    );
}

#[test]
fn token_is_void_when_its_fenced_site_has_returned() {
    let folder = tempfile::tempdir().unwrap();
    let (mut east, mut west) = start_pair(folder.path(), 1, &[], |member| member);
    let (way_back, token) = demote_and_stop(&mut east, &west);
    west.servers[0].kill();
    east.servers[0].restart();
    east.run_ok(&way_back);

    west.servers[0].relaunch();
    west.wait_until_following(&east, "journal");
    assert_fails(
        &west.run(&format!("standby promote --promotion-token={token}")),
        "the token is of cluster",
    );
}

#[test]
fn promoted_member_without_its_folder_begins_as_a_standby() {
    let folder = tempfile::tempdir().unwrap();
    let (east, mut west) = start_pair(folder.path(), 1, &[], |member| member);
    west.run_ok("standby switchover");
    east.wait_until_following(&west, "journal");
    west.servers[0].kill();
    east.run_ok(&abandon(&cluster_id(&east)));

    fs::remove_dir_all(folder.path().join("west0/member")).unwrap();
    west.servers[0].relaunch();
    west.wait_until_following(&east, "journal");
}

#[test]
fn restore_with_the_id_of_its_ancestor_is_fenced_by_a_new_claim() {
    let folder = tempfile::tempdir().unwrap();
    let [mut east, mut west] = ["east", "west"].map(|name| Site::new(folder.path(), name, 1));
    let [to_east, to_west] = [&east, &west].map(|site| Link::to(&site.urls, Duration::ZERO));
    let remote = |link: &Link| format!("--cairn-remote={}", link.endpoints());
    east.start_primary(&[remote(&to_west)]);
    let first_id = cluster_id(&east);
    east.run_ok(&format!("backup now --archive={}", east.archive()));
    west.launch_standby(&[remote(&to_east), east.archive_flag()]);
    for (standby, primary) in [(&west, &east), (&east, &west)] {
        standby.wait_until_following(primary, "journal");
        standby.run_ok("standby switchover");
    }

    let member = back_up(folder.path(), &east);
    restore(folder.path(), &mut east, &member, "etcd-cluster");
    east.servers[0].restart();
    assert_eq!(cluster_id(&east), first_id);
    // The ID of a successor follows from the index, so this log must not end where the first one did.
    for _ in 0..20 {
        east.run_ok("put key value");
    }
    let _archiver = east.start_archiver();
    wait_until("a rejoin", || west.run("standby rejoin").code == 0);
    west.wait_until_following(&east, "journal");

    for link in [&to_east, &to_west] {
        link.set_cut(true);
    }
    west.run_ok(&abandon(&first_id));
    east.wait_for_all(|status| status["role"] == "superseded");
}

#[test]
#[ignore = "it waits for heartbeats: make full SHARD=standby"]
fn heartbeat_of_a_primary_on_an_old_disk_proves_nothing() {
    let folder = tempfile::tempdir().unwrap();
    let (mut east, mut west, _archiver) = start_archive_pair(folder.path(), &[]);
    let [disk, old_disk] = ["east0", "old"].map(|name| folder.path().join(name));
    east.servers[0].kill();
    copy(&disk, &old_disk);
    east.servers[0].restart();
    for number in 1..=30 {
        east.run_ok(&format!("put key {number}"));
    }
    wait_until("the last write", || read(&west, "key") == "30");

    west.servers[0].kill();
    wipe(folder.path(), &mut east);
    fs::rename(old_disk, disk).unwrap();
    east.servers[0].restart();
    let written_at = jiff::Timestamp::now().as_millisecond();
    east.run_ok("put key not-west");
    west.servers[0].relaunch();
    wait_for_problem(&west, "another history");
    assert!(west.statuses()[0]["currentAt"].as_i64().unwrap() < written_at);
    assert_eq!(read(&west, "key"), "30");
}
