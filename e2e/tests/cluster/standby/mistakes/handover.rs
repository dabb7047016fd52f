//! The status, a switchover and a demotion make the same check before the fence.

use e2e::{Clock, Member};

use super::*;

const DEMOTE: &str = "standby demote --successor=west";

fn assert_never_fenced(primary: &Site) {
    for server in &primary.servers {
        assert!(!server.log().contains("fenced for a successor"));
    }
}

#[test]
fn demotion_is_refused_unless_its_successor_could_take_over() {
    let folder = tempfile::tempdir().unwrap();
    let (east, mut west) = start_pair(folder.path(), 1, &[], |member| member);
    assert_fails(
        &east.run("standby demote --successor=wset"),
        r#"has the name "west""#,
    );

    west.servers.clear();
    west.launch_standby(&[east.remote_flag(), "--quota-backend-bytes=1024".to_owned()]);
    wait_for_problem(&west, "fill its quota");
    assert_fails(&east.run(DEMOTE), "fill its quota");
    assert_never_fenced(&east);

    west.servers.clear();
    let unchecked = east.run(DEMOTE);
    assert!(
        unchecked.code == 0 && unchecked.errors.contains("needs --force"),
        "{unchecked:?}"
    );
    east.run_ok("standby cancel --force");
}

#[test]
fn member_without_the_settings_of_its_site_stops_only_planned_changes() {
    let folder = tempfile::tempdir().unwrap();
    let [mut east, mut west] =
        [("east", 2), ("west", 1)].map(|(name, size)| Site::new(folder.path(), name, size));
    let mut members = [0, 1].map(|number| {
        Member::new(Kind::Cairn, &format!("east{number}")).with_client_url(&east.urls[number])
    });
    members[0] = members[0]
        .clone()
        .with_flags(vec!["--cairn-site=east".to_owned(), west.remote_flag()]);
    east.servers = Server::start_cluster(folder.path(), &members);
    // As after a replacement, no list of endpoints has the new member.
    let listed = east.client_of(0..1);
    west.launch_standby(&[listed.remote_flag()]);
    west.wait_until_following(&east, "journal");

    for text in [
        "east1 of the primary lacks --cairn-site=east",
        "east1 of the primary lacks --cairn-remote",
    ] {
        wait_for_problem(&listed, text);
        wait_for_problem(&west, text);
        assert_fails(&west.run("standby switchover"), text);
        assert_fails(&east.run(DEMOTE), text);
        east.servers[1].kill();
        east.servers[1].add_flags(&["--cairn-site=east"]);
        east.servers[1].restart();
    }
    assert_never_fenced(&east);

    wait_for_problem(&listed, "lacks --cairn-remote");
    listed.wait_until_primary();
    let forced = west.run(&abandon(&cluster_id(&west)));
    assert!(
        forced.code == 0 && !forced.errors.contains("not fenced"),
        "{forced:?}"
    );
    assert_ne!(east.client_of(1..2).run("put key value").code, 0);
}

#[test]
fn primary_whose_remote_is_its_own_site_is_not_green() {
    let folder = tempfile::tempdir().unwrap();
    let mut east = Site::new(folder.path(), "east", 1);
    let own = east.remote_flag();
    east.start_primary(&[own]);
    wait_for_problem(&east, "a member of its own site");
}

/// Sites whose standby has a clock with this offset, once it has reported that.
fn start_pair_with_clock(folder: &Path, offset: &str) -> (Site, Site) {
    let clock = Clock::new(folder.join("clock"));
    clock.set(offset);
    let (east, west) = start_pair(folder, 1, &[], |member| match member.name() {
        "west0" => member.with_environment(clock.environment()),
        _ => member,
    });
    wait_for_problem(&west, "its clock differs");
    (east, west)
}

#[test]
fn standby_with_a_clock_that_is_ahead_switches_over() {
    let folder = tempfile::tempdir().unwrap();
    let (east, west) = start_pair_with_clock(folder.path(), "+1h");
    wait_until("the switchover", || {
        west.run("standby switchover").code == 0
    });
    wait_for_problem(&east, "its clock differs");
}

#[test]
fn clock_that_is_behind_hides_no_lag_also_after_a_restart() {
    let folder = tempfile::tempdir().unwrap();
    let (east, mut west) = start_pair_with_clock(folder.path(), "-1h");
    let times = folder.path().join("west0/member/cairn-standby-times.json");
    wait_until("the saved times", || times.exists());
    drop(east);
    west.servers[0].kill();
    west.servers[0].relaunch();
    west.wait_for_all(|status| status["currentAt"] != 0 && status["lagMillis"].as_i64() > Some(0));
}

#[test]
fn delayed_standby_says_that_it_needs_the_two_steps() {
    let folder = tempfile::tempdir().unwrap();
    let [mut east, mut west] = ["east", "west"].map(|name| Site::new(folder.path(), name, 1));
    east.start_primary(&[west.remote_flag()]);
    west.launch_standby(&[east.remote_flag(), "--cairn-standby-delay=1h".to_owned()]);
    wait_until_green(&west);
    assert!(
        west.run("standby status")
            .errors
            .contains("'cairn standby demote' and 'promote'")
    );
    let token = east.run_ok(DEMOTE);
    west.run_ok(&format!(
        "standby promote --promotion-token={}",
        token.trim()
    ));
}

#[test]
#[ignore = "it waits for a minute: make full SHARD=standby"]
fn silent_archiver_is_reported_beside_a_journal_that_works() {
    let folder = tempfile::tempdir().unwrap();
    let (east, west, archiver) = start_pair_with_both_feeds(folder.path());

    drop(archiver);
    std::thread::sleep(Duration::from_secs(55));
    wait_for_problem(&west, "archiver has been silent");
    let _archiver = east.start_archiver();
    wait_until_green(&west);
}
