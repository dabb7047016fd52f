//! Settings with which a standby follows, although its promotion would fail or be unsafe.

use e2e::Member;

use super::*;

#[test]
fn own_archive_is_reported() {
    let folder = tempfile::tempdir().unwrap();
    let (mut east, west) = start_pair(folder.path(), 1, &[], |member| member);
    east.run_ok(&format!("backup now --archive={}", east.archive()));
    let _archiver = east.start_archiver();
    let heartbeats = format!(
        "{}/v1/sites/{}.heartbeats",
        east.archive(),
        cluster_id(&east)
    );
    wait_until("a heartbeat", || Path::new(&heartbeats).exists());
    west.run_ok("standby switchover");
    east.wait_until_following(&west, "journal");

    // It has the backups of an ancestor, as that of a new primary has at first.
    let flag = east.archive_flag();
    east.servers[0].kill();
    east.servers[0].add_flags(&[&flag]);
    east.servers[0].relaunch();
    wait_for_problem(&east, "that of site east, which is this one");
}

#[test]
fn site_with_the_name_of_its_primary_is_reported() {
    let folder = tempfile::tempdir().unwrap();
    let mut east = Site::new(folder.path(), "east", 1);
    let other_folder = tempfile::tempdir().unwrap();
    let mut twin = Site::new(other_folder.path(), "east", 1);
    east.start_primary(&[twin.remote_flag()]);
    twin.launch_standby(&[east.remote_flag()]);
    wait_for_problem(&twin, "the same --cairn-site");
}

#[test]
fn standby_of_another_cluster_is_reported_beside_the_primary() {
    let folder = tempfile::tempdir().unwrap();
    let (_staging, west) = start_pair(folder.path(), 1, &[], |member| member);
    let mut north = Site::new(folder.path(), "north", 1);
    north.start_primary(&[west.remote_flag()]);
    north.urls.extend(west.urls.clone());
    wait_for_problem(&north, "which is not the primary above");
}

#[test]
fn former_learner_is_reported() {
    let folder = tempfile::tempdir().unwrap();
    let [mut east, mut west] =
        [("east", 2), ("west", 1)].map(|(name, size)| Site::new(folder.path(), name, size));
    let [voter, learner] = [0, 1].map(|number| {
        Member::new(Kind::Cairn, &format!("east{number}"))
            .with_client_url(&east.urls[number])
            .with_flags(vec!["--cairn-site=east".to_owned(), west.remote_flag()])
    });
    east.servers = Server::start_cluster(folder.path(), std::slice::from_ref(&voter));
    let add = format!(
        "member add east1 --learner --peer-urls={}",
        learner.peer_url()
    );
    east.client_of(0..1).run_ok(&add);
    east.servers
        .push(learner.launch(folder.path(), &[&voter, &learner], "existing"));
    west.launch_standby(&[east.remote_flag()]);
    west.wait_until_following(&east, "journal");
    west.run_ok("standby switchover");
    wait_for_problem(&east, "not among the members that a promotion would have");
}

#[test]
fn members_that_each_list_only_themselves_are_refused() {
    let folder = tempfile::tempdir().unwrap();
    let [mut east, mut west] =
        [("east", 1), ("west", 2)].map(|(name, size)| Site::new(folder.path(), name, size));
    east.start_primary(&[west.remote_flag()]);
    for (number, url) in west.urls.clone().iter().enumerate() {
        let flags = ["--cairn-site=west", "--cairn-standby", &east.remote_flag()];
        let member = Member::new(Kind::Cairn, &format!("west{number}"))
            .with_client_url(url)
            .with_flags(flags.map(str::to_owned).to_vec());
        west.servers
            .push(member.launch(folder.path(), &[&member], "new"));
    }
    wait_for_problem(&west, "would form a cluster without member");
    assert_fails(&west.run("standby switchover"), "nothing was changed");
    east.run_ok("put key value");
}

#[test]
fn empty_member_of_a_standby_may_have_the_state_existing() {
    let folder = tempfile::tempdir().unwrap();
    let (east, mut west) = start_pair(folder.path(), 2, &[], |member| member);
    wipe(folder.path(), &mut west);
    west.servers[0].add_flags(&["--initial-cluster-state=existing"]);
    west.servers[0].relaunch();
    west.wait_until_following(&east, "journal");
}

#[test]
fn member_that_is_left_out_may_be_among_the_endpoints() {
    let folder = tempfile::tempdir().unwrap();
    let (_east, west) = start_pair(folder.path(), 2, &[], |member| member);
    let url = west.statuses()[0]["members"][0]["peerUrls"][0].clone();
    west.run_ok(&format!(
        "standby switchover --members=west0={}",
        url.as_str().unwrap()
    ));
    wait_for_problem(&west.client_of(1..2), "add it to that cluster");
}

#[test]
fn file_that_a_restart_needs_is_missed_before_the_fence() {
    let folder = tempfile::tempdir().unwrap();
    let (east, west) = start_pair_with_password(folder.path(), "secret");
    let [file, moved] = ["password", "moved"].map(|name| folder.path().join(name));
    fs::rename(&file, &moved).unwrap();
    assert_fails(&west.run("standby switchover"), "may not start again");
    wait_for_problem(&west, "may not start again");
    assert!(!east.servers[0].log().contains("fenced for a successor"));

    fs::rename(&moved, &file).unwrap();
    wait_until_green(&west);
    west.run_ok("standby switchover");
}

#[test]
fn config_file_that_was_edited_stops_a_switchover() {
    let folder = tempfile::tempdir().unwrap();
    let [mut east, west] = ["east", "west"].map(|name| Site::new(folder.path(), name, 1));
    east.start_primary(&[west.remote_flag()]);
    let [file, data, log] = ["west.yaml", "west0", "west.log"].map(|name| folder.path().join(name));
    let settings = format!(
        "data-dir: {}\nlisten-client-urls: {url}\nadvertise-client-urls: {url}\nlisten-peer-urls: {peer_url}\n\
         initial-advertise-peer-urls: {peer_url}\ninitial-cluster: default={peer_url}\n\
         cairn-site: west\ncairn-standby: true\ncairn-remote: {}\n",
        data.display(),
        east.endpoints(),
        url = west.endpoints(),
        peer_url = format_args!("http://127.0.0.1:{}", e2e::free_port()),
    );
    fs::write(&file, &settings).unwrap();
    let _standby = Process::cairn(&log, &[format!("--config-file={}", file.display())], &[]);
    wait_until_green(&west);

    fs::write(&file, settings.replace("west0", "another-disk")).unwrap();
    assert_fails(&west.run("standby switchover"), "config file has changed");
    wait_for_problem(&west, "config file has changed");
    fs::write(&file, settings + "# A comment changes nothing.\n").unwrap();
    wait_until_green(&west);
    west.run_ok("standby switchover");
}
