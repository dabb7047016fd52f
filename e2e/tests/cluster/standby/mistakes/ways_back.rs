//! A second loss, or a second promotion, while the sites have not recovered from the first.

use e2e::Member;

use super::*;

/// Supersedes east, which has two members, lets it rejoin, and loses west. Returns east, and the cluster ID of west.
fn rejoin_and_lose_west(folder: &Path, adjust: impl Fn(Member) -> Member) -> (Site, String) {
    let [mut east, mut west] =
        [("east", 2), ("west", 1)].map(|(name, size)| Site::new(folder, name, size));
    east.launch_with(&[west.remote_flag()], adjust);
    east.servers.iter_mut().for_each(Server::wait_ready);
    west.launch_standby(&[east.remote_flag()]);
    west.wait_until_following(&east, "journal");
    // Without a write that west lacks, east would become a standby by itself.
    west.servers[0].kill();
    for number in 0..2 {
        east.client_of(number..number + 1).run_ok("put key value");
    }
    east.servers.iter_mut().for_each(Server::kill);
    west.servers[0].restart();
    west.run_ok(&abandon(&cluster_id(&west)));
    east.servers.iter_mut().for_each(Server::relaunch);
    east.wait_for_all(|status| status["role"] == "superseded");
    wait_until("a rejoin", || east.run("standby rejoin").code == 0);
    east.wait_until_following(&west, "journal");
    (east, cluster_id(&west))
}

/// Only stored data has these records: a standby without a copy beside its kept data, and one that goes back to it.
#[test]
fn members_without_a_copy_go_back_to_their_kept_data() {
    let folder = tempfile::tempdir().unwrap();
    let log_flag = format!("--wal-dir={}", folder.path().join("east0-log").display());
    let (mut east, lost) = rejoin_and_lose_west(folder.path(), |member| match member.name() {
        "east0" => member.with_flags(vec![log_flag.clone()]),
        _ => member,
    });
    let records = [
        r#"{"resuming":".superseded"}"#.to_owned(),
        format!(r#"{{"standby":{{"source":"{lost}","hasKeptData":true}}}}"#),
    ];
    for (number, record) in records.iter().enumerate() {
        east.servers[number].kill();
        let data = folder.path().join(format!("east{number}"));
        fs::remove_dir_all(data.join("member")).unwrap();
        fs::write(data.join("cairn-site.json"), record).unwrap();
    }

    east.servers[1].relaunch();
    let second = east.client_of(1..2);
    wait_for_problem(&second, "the member needs a new copy");
    assert_eq!(second.statuses()[0]["needsRejoin"], false);
    assert_fails(&second.run(&abandon(&lost)), "no member has a copy");

    // The first member completes its record. The second one takes the manual's way back.
    east.servers[1].kill();
    let data = folder.path().join("east1/member");
    fs::remove_dir_all(&data).unwrap();
    fs::rename(data.with_extension("superseded"), data).unwrap();
    east.servers.iter_mut().for_each(Server::relaunch);
    east.wait_for_all(|status| status["role"] == "superseded");

    east.run_ok(&abandon(&lost));
    assert!(revision(&east) > 2 * BILLION);
    assert_eq!(read(&east, "key"), "value");
    east.run_ok("put key new");
}

#[test]
fn standby_that_lags_behind_a_promotion_keeps_its_old_copy_beside_the_new_one() {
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
    assert!(folder.path().join("north0/member.superseded").exists());
    assert_eq!(read(&north, "other"), "value");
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
fn fenced_site_finds_a_successor_that_refuses_its_login() {
    let folder = tempfile::tempdir().unwrap();
    let (mut east, mut west) = start_pair_with_password(folder.path(), "old");
    let (way_back, token) = demote_and_stop(&mut east, &west);
    west.run_ok(&format!("standby promote --promotion-token={token}"));
    enable_auth(&mut west, &mut Site::new(folder.path(), "east", 0), "new");

    east.servers[0].restart();
    east.wait_for_all(|status| status["role"] == "standby");
    assert_fails(&east.run(&way_back), "this standby follows cluster");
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

    let own = only_first_member(&east);
    let gone = format!("{way_back} {own},gone=http://127.0.0.1:1");
    assert_fails(&first.run(&gone), "nothing was changed");

    // A wrong URL shows only after the member has left.
    let wrong = format!("{way_back} --members=east0=http://127.0.0.1:1");
    assert_fails(&first.run(&wrong), "a promotion needs 1");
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

/// The flag that names `east0` as the only member.
fn only_first_member(east: &Site) -> String {
    let url = east.statuses()[0]["members"][0]["peerUrls"][0].clone();
    format!("--members=east0={}", url.as_str().unwrap())
}

#[test]
fn members_that_a_return_has_left_out_are_superseded() {
    for cancels_first in [false, true] {
        let folder = tempfile::tempdir().unwrap();
        let (mut east, west, _link) = start_cut_pair(folder.path());
        drop(west);
        east.run_ok("standby demote --successor=west");
        east.wait_for_all(|status| status["role"] == "fenced");
        let way_back = format!(
            "{} --without-claim {}",
            abandon(&cluster_id(&east)),
            only_first_member(&east)
        );
        let (first, others) = (east.client_of(0..1), east.client_of(1..3));

        if cancels_first {
            // The two parts never run at the same time, until both accept writes.
            east.servers[1..].iter_mut().for_each(Server::kill);
            first.run_ok(&way_back);
            east.servers[0].kill();
            east.servers[1..].iter_mut().for_each(Server::relaunch);
            wait_until("a cancellation", || {
                others.run("standby cancel --force").code == 0
            });
            east.servers[0].restart();
        } else {
            first.run_ok(&way_back);
            assert_ne!(others.run("standby cancel --force").code, 0);
        }
        others.wait_for_all(|status| status["role"] == "superseded");
        wait_for_problem(&others, "other members of this site have become cluster");
        first.run_ok("put key value");
    }
}

/// East returns after west was promoted and lost, while only `east0` has run. The others are down.
fn return_with_first_member(folder: &Path) -> Site {
    let (mut east, mut west, _link) = start_cut_pair(folder);
    let only_first = only_first_member(&east);
    east.servers.iter_mut().for_each(Server::kill);
    west.run_ok(&abandon(&cluster_id(&west)));
    let lost = cluster_id(&west);
    east.servers[0].relaunch();
    let first = east.client_of(0..1);
    first.wait_for_all(|status| status["role"] == "superseded");
    west.servers[0].kill();
    first.run_ok(&format!("{} {only_first}", abandon(&lost)));
    east
}

#[test]
fn members_that_have_missed_two_promotions_take_no_write() {
    let folder = tempfile::tempdir().unwrap();
    let mut east = return_with_first_member(folder.path());
    east.servers[1..].iter_mut().for_each(Server::relaunch);
    let others = east.client_of(1..3);
    let advice = "other members of this site have become cluster";
    wait_for_problem(&others, advice);
    others.wait_for_all(|status| status["role"] == "superseded");
    assert_fails(&others.run("standby rejoin"), advice);
}

#[test]
fn empty_members_form_no_primary_beside_a_promoted_one() {
    let folder = tempfile::tempdir().unwrap();
    let mut east = return_with_first_member(folder.path());
    for number in 1..3 {
        fs::remove_dir_all(folder.path().join(format!("east{number}"))).unwrap();
        east.servers[number].relaunch();
    }
    east.client_of(1..3)
        .wait_for_all(|status| status["role"] == "standby");

    // They could not ask at their start.
    east.servers.iter_mut().for_each(Server::kill);
    for number in 1..3 {
        fs::remove_dir_all(folder.path().join(format!("east{number}"))).unwrap();
    }
    east.servers[1..].iter_mut().for_each(Server::relaunch);
    east.client_of(1..3).wait_until_primary();
    east.servers[0].relaunch();
    east.client_of(1..3)
        .wait_for_all(|status| status["role"] == "superseded");
    east.client_of(0..1).run_ok("put key value");
}

#[test]
fn member_that_has_missed_two_promotions_joins() {
    let folder = tempfile::tempdir().unwrap();
    let (mut east, mut west, link) = start_cut_pair(folder.path());
    link.set_cut(false);
    east.servers[2].kill();
    let most = east.client_of(0..2);
    wait_until("a switchover", || west.run("standby switchover").code == 0);
    most.wait_until_following(&west, "journal");
    west.servers[0].kill();
    most.run_ok(&abandon(&cluster_id(&most)));

    east.servers[2].relaunch();
    let new_id = cluster_id(&most);
    east.wait_for_all(|status| status["role"] == "primary" && status["clusterId"] == new_id);
}

#[test]
fn old_primary_is_superseded_although_the_password_has_changed() {
    let folder = tempfile::tempdir().unwrap();
    let (mut east, mut west) = start_pair_with_password(folder.path(), "old");
    east.servers[0].kill();
    west.run_ok(&abandon(&cluster_id(&west)));
    let lost = cluster_id(&west);
    enable_auth(&mut west, &mut Site::new(folder.path(), "east", 0), "new");

    // Without its own way to east, west cannot notify it.
    west.servers[0].kill();
    west.servers[0].add_flags(&["--cairn-remote=http://127.0.0.1:1"]);
    west.servers[0].restart();
    east.servers[0].relaunch();
    east.wait_for_all(|status| status["role"] == "superseded");
    for command in ["standby rejoin", &abandon(&lost)] {
        assert_fails(&east.run(command), "Correct the credentials");
    }

    wipe(folder.path(), &mut east);
    east.servers[0].relaunch();
    east.wait_for_all(|status| status["role"] == "standby");
}

#[test]
fn member_that_has_missed_the_return_of_its_fenced_site_joins() {
    let folder = tempfile::tempdir().unwrap();
    let (mut east, mut west, link) = start_cut_pair(folder.path());
    west.servers[0].kill();
    east.run_ok("standby demote --successor=west");
    east.wait_for_all(|status| status["role"] == "fenced");
    let way_back = format!("{} --without-claim", abandon(&cluster_id(&east)));
    east.servers[2].kill();
    let most = east.client_of(0..2);
    most.run_ok(&way_back);
    link.set_cut(false);
    west.servers[0].relaunch();
    west.wait_until_following(&most, "journal");

    // It learns of the promotion from west first.
    east.servers[..2].iter_mut().for_each(Server::kill);
    east.servers[2].relaunch();
    std::thread::sleep(Duration::from_secs(3));
    west.servers[0].kill();
    east.servers[..2].iter_mut().for_each(Server::relaunch);
    let new_id = most.wait_until_primary()["clusterId"].clone();
    east.wait_for_all(|status| status["role"] == "primary" && status["clusterId"] == new_id);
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
fn member_that_joins_a_restore_does_not_take_an_ancestor_for_its_successor() {
    let folder = tempfile::tempdir().unwrap();
    let (mut east, west) = start_pair(folder.path(), 1, &[], |member| member);
    for (standby, primary) in [(&west, &east), (&east, &west)] {
        standby.wait_until_following(primary, "journal");
        standby.run_ok("standby switchover");
    }
    west.wait_until_following(&east, "journal");
    let first_url = east.statuses()[0]["members"][0]["peerUrls"][0].clone();
    let line = back_up(folder.path(), &east);
    restore(folder.path(), &mut east, &line, "etcd-cluster");
    east.servers[0].restart();
    wait_until("a rejoin", || west.run("standby rejoin").code == 0);
    west.wait_until_following(&east, "journal");

    let first = Member::new(Kind::Cairn, "east0").with_peer_url(first_url.as_str().unwrap());
    let learner = Member::new(Kind::Cairn, "east1")
        .with_flags(vec!["--cairn-site=east".to_owned(), west.remote_flag()]);
    east.run_ok(&format!(
        "member add east1 --learner --peer-urls={}",
        learner.peer_url()
    ));
    let mut server = learner.launch(folder.path(), &[&first, &learner], "existing");
    server.wait_ready();
    assert!(!server.log().contains("has replaced this cluster"));
    east.run_ok("put key value");
}

#[test]
fn successor_of_a_restore_does_not_get_the_id_of_its_ancestor() {
    let folder = tempfile::tempdir().unwrap();
    let (mut east, mut west) = start_pair(folder.path(), 1, &[], |member| member);
    for _ in 0..20 {
        east.run_ok("put key value");
    }
    for (standby, primary) in [(&west, &east), (&east, &west)] {
        standby.wait_until_following(primary, "journal");
        standby.run_ok("standby switchover");
    }
    let ancestor = east.statuses()[0]["forks"][0].clone();
    west.servers[0].kill();
    let member = back_up(folder.path(), &east);
    restore(folder.path(), &mut east, &member, "etcd-cluster");
    east.servers[0].restart();
    wipe(folder.path(), &mut west);
    west.servers[0].relaunch();
    west.wait_until_following(&east, "journal");

    // The fence is the last entry.
    while east.statuses()[0]["index"].as_u64().unwrap() + 1 < ancestor["index"].as_u64().unwrap() {
        east.run_ok("put key value");
    }
    west.run_ok("standby switchover");
    let fork = west.statuses()[0]["forks"][2].clone();
    assert_eq!(fork["source"], ancestor["source"]);
    assert_eq!(fork["index"], ancestor["index"].as_u64().unwrap() + 1);
    east.wait_until_following(&west, "journal");
}

#[test]
#[ignore = "it waits for heartbeats: make full SHARD=standby"]
fn successor_whose_archive_is_alive_is_not_gone() {
    let folder = tempfile::tempdir().unwrap();
    let (east, mut west, east_archiver) = start_archive_pair(folder.path(), &[]);
    drop(east_archiver);
    east.run_ok("put key lost");
    west.run_ok(&abandon(&cluster_id(&west)));
    let _east_archiver = east.start_archiver();
    west.run_ok(&format!("backup now --archive={}", west.archive()));
    let _west_archiver = west.start_archiver();
    east.wait_for_all(|status| status["role"] == "superseded");
    let successor = cluster_id(&west);
    let heartbeats = format!("{}/v1/sites/{successor}.heartbeats", west.archive());
    wait_until("a heartbeat", || Path::new(&heartbeats).exists());

    // The member may still be restarting.
    wait_until("a refusal", || {
        let outcome = east.run(&abandon(&successor));
        assert_ne!(outcome.code, 0);
        outcome.errors.contains("as its archive shows")
    });
    west.servers[0].kill();
    wait_until("the return", || east.run(&abandon(&successor)).code == 0);
}

#[test]
#[ignore = "it waits for a minute: make full SHARD=standby"]
fn delayed_standby_reports_an_archive_that_has_stopped() {
    let folder = tempfile::tempdir().unwrap();
    let delay = ["--cairn-standby-delay=1h".to_owned()];
    let (east, west, archiver) = start_archive_pair(folder.path(), &delay);
    drop(archiver);
    std::thread::sleep(Duration::from_secs(55));
    wait_for_problem(&west, "silent for a minute");
    let _archiver = east.start_archiver();
    wait_until_green(&west);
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
    wait_for_other_history(&west);
    assert!(west.statuses()[0]["currentAt"].as_i64().unwrap() < written_at);
    assert_eq!(read(&west, "key"), "30");
}
