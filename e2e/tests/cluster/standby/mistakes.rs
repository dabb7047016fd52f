//! One step beside the manual: sites that are wiped, restored, promoted twice or set up badly.

mod advice;
mod handover;
mod partial;
mod rejoin;
mod settings;
mod ways_back;

use std::{fs, path::Path, process::Command, time::Duration};

use e2e::{
    Kind, Link, Process, Server,
    client::{channel, short_log_flags},
    etcdctl::assert_success,
    migration::migrate,
    process::copy,
    sites::Site,
    tool,
};
use proto::etcdserverpb::{
    AlarmRequest, AlarmType, alarm_request::AlarmAction, maintenance_client::MaintenanceClient,
};

use super::{assert_fails, cluster_id, etcdctl, read, start_pair, wait_until};

/// The revisions that a forced promotion skips, and the `--bump-revision` of the manual.
const BILLION: i64 = 1_000_000_000;

fn wait_for_problem(site: &Site, text: &str) {
    wait_until(text, || {
        let outcome = site.run("standby status");
        outcome.code == 1 && outcome.errors.contains(text)
    });
}

/// Waits until a standby reports that its primary has another history, in words and in the field for programs.
fn wait_for_other_history(standby: &Site) {
    wait_for_problem(standby, "another history");
    standby.wait_for_all(|status| status["needsRejoin"] == true);
}

fn wait_until_green(site: &Site) {
    wait_until("a green status", || site.run("standby status").code == 0);
}

fn wait_for_heartbeat(primary: &Site) {
    let folder = format!(
        "{}/v1/sites/{}.heartbeats",
        primary.archive(),
        cluster_id(primary)
    );
    wait_until("a heartbeat", || {
        let mut files = fs::read_dir(&folder).into_iter().flatten();
        files.any(|file| file.unwrap().path().extension() == Some("json".as_ref()))
    });
}

/// East, a standby with its journal and its archive, and its archiver after the first heartbeat.
fn start_pair_with_both_feeds(folder: &Path) -> (Site, Site, Process) {
    let [mut east, mut west] = ["east", "west"].map(|name| Site::new(folder, name, 1));
    east.start_primary(&[west.remote_flag()]);
    let archiver = east.start_archiver();
    west.launch_standby(&[east.remote_flag(), east.archive_flag()]);
    wait_until_green(&west);
    wait_for_heartbeat(&east);
    (east, west, archiver)
}

/// East, a standby that follows only its archive, and its archiver.
fn start_archive_pair(folder: &Path, standby_flags: &[String]) -> (Site, Site, Process) {
    let [mut east, mut west] = ["east", "west"].map(|name| Site::new(folder, name, 1));
    east.start_primary(&[west.archive_flag()]);
    let archiver = east.start_archiver();
    west.launch_standby(&[&[east.archive_flag()], standby_flags].concat());
    wait_until_green(&west);
    (east, west, archiver)
}

/// East with three members, a standby that has just lost its way there, and that way.
fn start_cut_pair(folder: &Path) -> (Site, Site, Link) {
    let [mut east, mut west] =
        [("east", 3), ("west", 1)].map(|(name, size)| Site::new(folder, name, size));
    let to_east = Link::to(&east.urls, Duration::ZERO);
    east.start_primary(&[west.remote_flag()]);
    west.launch_standby(&[format!("--cairn-remote={}", to_east.endpoints())]);
    west.wait_until_following(&east, "journal");
    to_east.set_cut(true);
    (east, west, to_east)
}

/// Sites that log in at each other with the file `password`.
fn start_pair_with_password(folder: &Path, password: &str) -> (Site, Site) {
    let file = folder.join("password");
    fs::write(&file, password).unwrap();
    let flags = [
        format!("--cairn-remote-password-file={}", file.display()),
        "--bcrypt-cost=4".to_owned(),
    ];
    start_pair(folder, 1, &flags, |member| member)
}

fn enable_auth(primary: &mut Site, standby: &mut Site, password: &str) {
    for command in [
        &format!("user add root:{password}"),
        "user grant-role root root",
        "auth enable",
    ] {
        assert_success(etcdctl(primary, command));
    }
    for site in [primary, standby] {
        site.client_flags.push(format!("--user=root:{password}"));
    }
}

/// Saves `backup.db`, and returns the line of `member list` for [`restore`].
fn back_up(folder: &Path, east: &Site) -> String {
    east.run_ok(&format!("snapshot save {}/backup.db", folder.display()));
    assert_success(etcdctl(east, "member list"))
}

fn wipe(folder: &Path, site: &mut Site) {
    site.servers[0].kill();
    fs::remove_dir_all(folder.join(format!("{}0", site.name))).unwrap();
}

/// Restores `backup.db` for a line of `member list`. etcd's tool knows nothing of the identity, and copies it.
fn restore(folder: &Path, east: &mut Site, member: &str, token: &str) {
    wipe(folder, east);
    let peer_url = member.split(", ").nth(3).unwrap();
    let arguments = format!(
        "snapshot restore backup.db --name=east0 --data-dir=east0 --initial-cluster=east0={peer_url} \
         --initial-cluster-token={token} --initial-advertise-peer-urls={peer_url} --bump-revision={BILLION} --mark-compacted"
    );
    let output = Command::new(tool("etcdutl"))
        .args(arguments.split(' '))
        .current_dir(folder)
        .output();
    assert_success(output.unwrap().into());
}

/// Writes until the log has none of the entries that it has now, or gets next.
fn fill_until_truncated(folder: &Path, site: &Site) {
    let put = || site.run_ok(&format!("put key {}", "v".repeat(100_000)));
    for _ in 0..10 {
        put();
    }
    let files = fs::read_dir(folder.join(format!("{}0/member/wal", site.name))).unwrap();
    let paths = files.map(|file| file.unwrap().path());
    let last_segment = paths
        .filter(|path| path.extension() == Some("wal".as_ref()))
        .max()
        .unwrap();
    wait_until("the truncation", || {
        put();
        !last_segment.exists()
    });
}

fn abandon(cluster_id: &str) -> String {
    format!("standby promote --abandon={cluster_id}")
}

fn revision(primary: &Site) -> i64 {
    primary.wait_until_primary()["revision"].as_i64().unwrap()
}

#[test]
fn primary_has_named_its_history_when_it_serves() {
    let folder = tempfile::tempdir().unwrap();
    let [mut east, west] = ["east", "west"].map(|name| Site::new(folder.path(), name, 1));
    east.start_primary(&[west.remote_flag()]);
    let status = &east.statuses()[0];
    assert!(status["histories"][0]["ids"][0].is_string(), "{status}");
}

#[test]
fn new_history_never_passes_for_a_gap() {
    let folder = tempfile::tempdir().unwrap();
    let (mut east, mut west) =
        start_pair(folder.path(), 1, &short_log_flags(Kind::Cairn), |member| {
            member
        });
    east.run_ok("put key precious");
    let back_up = format!("backup now --archive={}", east.archive());
    east.run_ok(&back_up);
    west.wait_until_following(&east, "journal");

    // The standby sees the new primary only when no entry can be compared any more.
    west.servers[0].kill();
    wipe(folder.path(), &mut east);
    east.servers[0].restart();
    fill_until_truncated(folder.path(), &east);
    west.servers[0].relaunch();
    wait_for_other_history(&west);
    east.run_ok(&back_up);
    assert_eq!(
        fs::read_dir(format!("{}/v1", east.archive()))
            .unwrap()
            .count(),
        2
    );

    west.run_ok(&abandon(&cluster_id(&west)));
    assert_eq!(read(&west, "key"), "precious");
    wait_for_problem(&east, "replaced this cluster with another history");
}

#[test]
fn restore_shows_in_the_archive_and_its_revisions_are_skipped() {
    let folder = tempfile::tempdir().unwrap();
    let [mut east, mut west] = ["east", "west"].map(|name| Site::new(folder.path(), name, 1));
    east.start_primary(&[]);
    for _ in 0..10 {
        east.run_ok("put key old");
    }
    let archiver = east.start_archiver();
    west.launch_standby(&[east.archive_flag()]);
    wait_until_green(&west);
    let member = back_up(folder.path(), &east);

    drop(archiver);
    restore(folder.path(), &mut east, &member, "etcd-cluster");
    east.servers[0].restart();
    assert_eq!(cluster_id(&east), cluster_id(&west));
    east.run_ok("put key new");
    let _archiver = east.start_archiver();
    wait_for_other_history(&west);

    west.run_ok(&abandon(&cluster_id(&west)));
    assert!(revision(&west) > 2 * BILLION);
}

#[test]
fn wiped_former_primary_never_stays_beside_its_successor() {
    let folder = tempfile::tempdir().unwrap();
    let (mut east, mut west) = start_pair(folder.path(), 1, &[], |member| member);
    east.run_ok("put key value");
    west.run_ok("standby switchover");
    wipe(folder.path(), &mut east);
    east.servers[0].relaunch();
    east.wait_until_following(&west, "journal");
    assert_eq!(read(&east, "key"), "value");

    // Now it cannot ask at its start, and gets a cluster ID that no promotion names.
    west.servers[0].kill();
    wipe(folder.path(), &mut east);
    east.start_primary(&[west.remote_flag()]);
    wait_for_problem(&east, "may not notice a primary");
    west.servers[0].restart();
    east.wait_for_all(|status| status["role"] == "superseded");
    west.run_ok("put key later");
}

#[test]
fn members_that_were_left_out_make_no_second_primary() {
    let folder = tempfile::tempdir().unwrap();
    let [mut east, mut west] =
        [("east", 1), ("west", 3)].map(|(name, size)| Site::new(folder.path(), name, size));
    east.start_primary(&[]);
    let entries = std::cell::RefCell::new(Vec::new());
    west.launch_with(
        &[east.remote_flag(), "--cairn-standby".to_owned()],
        |member| {
            entries.borrow_mut().push(member.initial_cluster_entry());
            member
        },
    );
    west.wait_until_following(&east, "journal");
    let promote = abandon(&cluster_id(&east));
    east.servers[0].kill();
    let (first, others) = (west.client_of(0..1), west.client_of(1..3));
    first.run_ok(&format!("{promote} --members={}", entries.borrow()[0]));

    let insist = format!("{promote} --without-claim");
    assert_fails(&others.run(&insist), "has replaced the primary already");
    west.servers[0].kill();
    assert_fails(&others.run(&promote), "If it is gone for good");
    others.run_ok(&insist);
    assert!(revision(&others) > 2 * BILLION);
}

#[test]
fn wiped_successor_is_not_promoted_again_from_the_old_archive() {
    let folder = tempfile::tempdir().unwrap();
    let (east, mut west, archiver) = start_archive_pair(folder.path(), &[]);
    let promote = abandon(&cluster_id(&east));
    drop((archiver, east));
    west.run_ok(&promote);

    wipe(folder.path(), &mut west);
    west.servers[0].relaunch();
    wait_for_problem(&west, "site west was promoted");
    assert_fails(&west.run(&promote), "has claimed the succession");
}

#[test]
fn second_forced_promotion_of_one_copy_does_not_pass_for_the_first() {
    let folder = tempfile::tempdir().unwrap();
    let (east, mut west) = start_pair(folder.path(), 1, &short_log_flags(Kind::Cairn), |member| {
        member
    });
    let promote = abandon(&cluster_id(&east));
    drop(east);
    west.servers[0].kill();
    let [disk, old_disk] = ["west0", "old-disk"].map(|name| folder.path().join(name));
    copy(&disk, &old_disk);
    west.servers[0].restart();
    west.run_ok(&promote);
    west.run_ok("put key precious");
    let mut north = Site::new(folder.path(), "north", 1);
    north.launch_standby(&[west.remote_flag()]);
    north.wait_until_following(&west, "journal");
    north.servers[0].kill();

    wipe(folder.path(), &mut west);
    fs::rename(old_disk, disk).unwrap();
    west.servers[0].restart();
    west.run_ok(&promote);
    fill_until_truncated(folder.path(), &west);
    assert_success(etcdctl(&west, &format!("compact {}", revision(&west))));
    north.servers[0].relaunch();
    wait_for_other_history(&north);
    assert_eq!(cluster_id(&north), cluster_id(&west));
    assert_eq!(read(&north, "key"), "precious");
}

#[test]
fn delayed_standby_knows_the_history_of_a_forced_promotion_at_once() {
    let folder = tempfile::tempdir().unwrap();
    let [mut east, mut west] = ["east", "west"].map(|name| Site::new(folder.path(), name, 1));
    east.start_primary(&[west.remote_flag(), "--cairn-standby-delay=1h".to_owned()]);
    west.launch_standby(&[east.remote_flag()]);
    west.wait_until_following(&east, "journal");
    west.run_ok(&abandon(&cluster_id(&east)));

    let histories = west.wait_until_primary()["histories"].clone();
    assert!(histories[1]["ids"][0].is_string(), "{histories}");
    east.wait_for_all(|status| status["histories"] == histories);
}

#[test]
fn superseded_site_returns_when_its_successor_is_gone() {
    let folder = tempfile::tempdir().unwrap();
    let (mut east, mut west, to_east) = start_cut_pair(folder.path());
    east.run_ok("put key only-east");
    west.run_ok(&abandon(&cluster_id(&east)));
    east.wait_for_all(|status| status["role"] == "superseded");
    let way_back = abandon(&cluster_id(&west));
    east.servers.iter_mut().for_each(Server::kill);
    east.servers.iter_mut().for_each(Server::relaunch);
    east.wait_for_all(|status| status["role"] == "superseded");
    assert_fails(&east.run(&way_back), "site west serves");

    west.servers[0].kill();
    assert_fails(&east.run("standby rejoin"), &way_back.replace('=', " "));
    east.run_ok(&way_back);
    assert!(revision(&east) > 2 * BILLION);
    assert_eq!(east.run_ok("get key"), "key\nonly-east\n");

    to_east.set_cut(false);
    west.servers[0].relaunch();
    west.wait_for_all(|status| status["role"] == "superseded");
    east.run_ok("put key later");
}

#[test]
fn small_quota_and_refusing_archive_show_before_the_fence() {
    let folder = tempfile::tempdir().unwrap();
    let (east, mut west) = start_pair(folder.path(), 1, &[], |member| member);
    east.run_ok(&format!("backup now --archive={}", east.archive()));
    // Even root cannot create an object below a link that leads nowhere.
    std::os::unix::fs::symlink("missing", format!("{}/v1/sites", east.archive())).unwrap();
    for (flag, text) in [
        ("--quota-backend-bytes=1024".to_owned(), "Raise its --quota"),
        (east.archive_flag(), "a promotion must write"),
    ] {
        west.servers.clear();
        west.launch_standby(&[east.remote_flag(), flag]);
        wait_for_problem(&west, text);
        assert_fails(&west.run("standby switchover"), text);
    }
    assert!(!east.servers[0].log().contains("fenced for a successor"));
}

#[test]
fn repeated_promotion_of_a_full_store_warns_again() {
    let folder = tempfile::tempdir().unwrap();
    let (east, mut west) = start_pair(folder.path(), 1, &[], |member| member);
    west.servers.clear();
    west.launch_standby(&[east.remote_flag(), "--quota-backend-bytes=1024".to_owned()]);
    wait_for_problem(&west, "fill its quota");
    west.wait_until_following(&east, "journal");
    drop(east);

    let promote = abandon(&cluster_id(&west));
    let assert_warns = || {
        let outcome = west.run(&promote);
        assert!(
            outcome.code == 0 && outcome.errors.contains("accepts no writes"),
            "{outcome:?}"
        );
    };
    assert_warns();
    assert_warns();
    // The first write raises the alarm.
    assert_fails(&west.run("put key value"), "space exceeded");
    assert_warns();
    assert_fails(
        &west.run("standby cancel"),
        "not fenced, but accepts no writes",
    );
}

#[test]
fn standby_logs_in_again_after_a_restore_and_skips_its_revisions() {
    let folder = tempfile::tempdir().unwrap();
    let (mut east, mut west) = start_pair_with_password(folder.path(), "secret");
    // Two switchovers take the log, and so the standby's token, far beyond any index of the restored cluster.
    west.run_ok("standby switchover");
    east.wait_until_following(&west, "journal");
    wait_until_green(&east);
    east.run_ok("standby switchover");
    west.wait_until_following(&east, "journal");
    enable_auth(&mut east, &mut west, "secret");
    west.servers[0].kill();
    west.servers[0].restart();
    wait_until_green(&west);

    let member = back_up(folder.path(), &east);
    restore(folder.path(), &mut east, &member, "restored");
    east.servers[0].restart();
    let used = revision(&east);
    wait_until("the standby to see the restore", || {
        let record = fs::read_to_string(folder.path().join("west0/cairn-site.json")).unwrap();
        record.contains(&format!("\"usedRevision\":{used}"))
    });
    east.servers[0].kill();
    west.run_ok(&abandon(&cluster_id(&west)));
    assert!(revision(&west) >= used + BILLION);
}

#[test]
fn changed_password_is_read_again_at_both_sites() {
    let folder = tempfile::tempdir().unwrap();
    let (mut east, mut west) = start_pair_with_password(folder.path(), "first");
    enable_auth(&mut east, &mut west, "second");
    wait_for_problem(&west, "authentication failed");
    for (password, hint) in [("", "file is empty"), ("second \n", "ends with a space")] {
        fs::write(folder.path().join("password"), password).unwrap();
        wait_for_problem(&west, hint);
    }

    fs::write(folder.path().join("password"), "second").unwrap();
    wait_until_green(&west);
    west.run_ok("standby switchover");
    east.wait_until_following(&west, "journal");
}

#[test]
fn former_primary_is_promoted_with_its_current_members_and_old_flags() {
    let folder = tempfile::tempdir().unwrap();
    let (mut east, west) = start_pair(folder.path(), 1, &[], |member| member);
    west.run_ok("standby switchover");
    east.wait_until_following(&west, "journal");

    // The first member gets another peer URL, and two join it.
    east.servers.clear();
    east.urls.extend(Site::new(folder.path(), "east", 2).urls);
    east.launch_with(
        &[
            west.remote_flag(),
            "--cairn-follow=http://127.0.0.1:1".to_owned(),
        ],
        |member| member,
    );
    wait_until_green(&east);
    east.run_ok("standby switchover");
    east.wait_until_primary();
}

#[test]
fn refused_commands_keep_the_delay_and_the_fence_of_a_migration() {
    let folder = tempfile::tempdir().unwrap();
    let [mut east, mut west] = ["east", "west"].map(|name| Site::new(folder.path(), name, 1));
    east.start_primary(&[west.remote_flag()]);
    east.run_ok("put key precious");
    west.launch_standby(&[east.remote_flag(), "--cairn-standby-delay=1h".to_owned()]);
    wait_until_green(&west);
    east.run_ok("del key");
    let token = east.run_ok("standby demote --successor=west");
    east.run_ok("standby cancel");
    assert_fails(
        &west.run(&format!(
            "standby promote --promotion-token={}",
            token.trim()
        )),
        "its token is void",
    );

    let file = folder.path().join("back.db");
    assert_success(migrate(&[
        "back",
        "--from",
        &east.endpoints(),
        "--etcd-version=3.5",
        file.to_str().unwrap(),
    ]));
    let text = "a migration has fenced";
    wait_for_problem(&west, text);
    assert_fails(&west.run(&abandon(&cluster_id(&west))), text);
    for command in [
        "standby status",
        "standby demote --successor=west",
        "standby cancel",
    ] {
        assert_fails(&east.run(command), text);
    }
    assert_eq!(read(&west, "key"), "precious");
}

#[tokio::test]
async fn migration_neither_lifts_nor_joins_the_fence_of_a_site() {
    let folder = tempfile::tempdir().unwrap();
    let (east, west) = start_pair(folder.path(), 1, &[], |member| member);
    let token = east.run_ok("standby demote --successor=west");
    let url = east.endpoints();
    assert_fails(&migrate(&["abort", "--force", "--from", &url]), "fenced");

    // The request of a 'migrate back' that has looked before the demotion.
    let late = AlarmRequest {
        action: AlarmAction::Activate.into(),
        member_id: 0xfe2c_ed00_0001_0000,
        alarm: AlarmType::Corrupt.into(),
    };
    let refusal = MaintenanceClient::new(channel(&url))
        .alarm(late)
        .await
        .unwrap_err();
    assert!(refusal.message().contains("fenced"), "{refusal}");
    west.run_ok(&format!(
        "standby promote --promotion-token={}",
        token.trim()
    ));
}

#[test]
fn copy_keeps_the_fence_of_a_migration_when_the_primary_is_gone() {
    let folder = tempfile::tempdir().unwrap();
    let (east, west) = start_pair(folder.path(), 1, &[], |member| member);
    let file = folder.path().join("back.db");
    assert_success(migrate(&[
        "back",
        "--from",
        &east.endpoints(),
        "--etcd-version=3.5",
        file.to_str().unwrap(),
    ]));
    west.wait_until_following(&east, "journal");
    drop(east);

    let promote = abandon(&cluster_id(&west));
    assert_fails(&west.run(&promote), "etcd may have replaced it");
    west.run_ok(&format!("{promote} --without-claim"));
    west.run_ok("put key value");
}

#[test]
fn space_that_the_primary_has_freed_is_free_after_a_promotion() {
    let folder = tempfile::tempdir().unwrap();
    let [mut east, mut west] = ["east", "west"].map(|name| Site::new(folder.path(), name, 1));
    east.start_primary(&[]);
    west.launch_standby(&[
        east.remote_flag(),
        "--quota-backend-bytes=500000".to_owned(),
    ]);
    wait_until_green(&west);
    for _ in 0..6 {
        east.run_ok(&format!("put key {}", "v".repeat(100_000)));
    }
    wait_for_problem(&west, "fill its quota");
    assert_fails(&west.run(&abandon(&cluster_id(&west))), "fill its quota");

    assert_success(etcdctl(&east, &format!("compact {}", revision(&east))));
    wait_until_green(&west);
    west.run_ok(&abandon(&cluster_id(&west)));
    west.run_ok("put key value");
}

#[test]
fn restored_backup_gives_way_to_the_successor_that_serves() {
    let folder = tempfile::tempdir().unwrap();
    let (mut east, mut west) = start_pair(folder.path(), 1, &[], |member| member);
    let member = back_up(folder.path(), &east);
    west.run_ok("standby switchover");

    restore(folder.path(), &mut east, &member, "another");
    west.servers[0].kill();
    east.servers[0].restart();
    east.run_ok("put key stale");
    west.servers[0].restart();
    east.wait_for_all(|status| status["role"] == "superseded");
    west.run_ok("put key value");
}

#[test]
fn third_site_replaces_the_successor_only_when_that_is_gone() {
    let folder = tempfile::tempdir().unwrap();
    let [mut east, mut west, mut north] =
        ["east", "west", "north"].map(|name| Site::new(folder.path(), name, 1));
    let to_east = Link::to(&east.urls, Duration::ZERO);
    east.start_primary(&[west.remote_flag()]);
    west.launch_standby(&[format!("--cairn-remote={}", to_east.endpoints())]);
    north.launch_standby(&[east.remote_flag()]);
    west.wait_until_following(&east, "journal");
    to_east.set_cut(true);
    east.run_ok("put key not-west");
    north.wait_until_following(&east, "journal");
    let promote = format!("{} --without-claim", abandon(&cluster_id(&east)));
    north.servers.clear();
    west.run_ok(&promote);
    east.wait_for_all(|status| status["role"] == "superseded");

    north.launch_standby(&[west.remote_flag()]);
    north.wait_for_all(|status| {
        status["obstacle"]
            .to_string()
            .contains("site west was promoted")
    });
    assert_fails(
        &north.run(&promote),
        "site west has replaced the primary, and serves",
    );

    drop(west);
    north.servers.clear();
    north.launch_standby(&[east.remote_flag()]);
    north.wait_for_all(|status| status["role"] == "standby");
    north.run_ok(&promote);
    assert!(revision(&north) > 2 * BILLION);
    assert_eq!(read(&north, "key"), "not-west");
}

#[test]
fn successor_fences_a_primary_that_cannot_ask() {
    let folder = tempfile::tempdir().unwrap();
    let [mut east, mut west] = ["east", "west"].map(|name| Site::new(folder.path(), name, 1));
    east.start_primary(&[]);
    west.launch_standby(&[east.remote_flag()]);
    wait_until_green(&west);
    east.servers[0].kill();
    west.run_ok(&abandon(&cluster_id(&west)));
    east.servers[0].relaunch();
    east.wait_for_all(|status| status["role"] == "superseded");
}

#[test]
fn standby_keeps_its_copy_when_the_archive_is_gone() {
    let folder = tempfile::tempdir().unwrap();
    let (east, west, archiver) = start_archive_pair(folder.path(), &[]);
    drop(archiver);
    fs::rename(east.archive(), folder.path().join("gone")).unwrap();
    assert_fails(&west.run("standby rejoin"), "keeps its data");
}

#[test]
fn wiped_site_names_the_standby_that_has_the_data() {
    let folder = tempfile::tempdir().unwrap();
    let (mut east, west) = start_pair(folder.path(), 1, &[], |member| member);
    east.run_ok("put key precious");
    west.run_ok("standby switchover");
    let first_successor = cluster_id(&west);
    east.wait_until_following(&west, "journal");
    east.run_ok("standby switchover");
    west.wait_until_following(&east, "journal");
    wipe(folder.path(), &mut east);
    east.servers[0].relaunch();

    let promote = abandon(&cluster_id(&west));
    for command in ["standby rejoin", &abandon(&first_successor)] {
        wait_until("the advice", || {
            east.run(command)
                .errors
                .contains(&promote.replace('=', " "))
        });
    }
    west.run_ok(&promote);
    assert_eq!(read(&west, "key"), "precious");
}

#[test]
fn primary_on_an_old_disk_does_not_replace_the_copy() {
    let folder = tempfile::tempdir().unwrap();
    let (mut east, mut west) =
        start_pair(folder.path(), 1, &short_log_flags(Kind::Cairn), |member| {
            member
        });
    east.servers[0].kill();
    copy(&folder.path().join("east0"), &folder.path().join("old"));
    east.servers[0].restart();
    east.run_ok("put key precious");
    west.wait_until_following(&east, "journal");

    west.servers[0].kill();
    wipe(folder.path(), &mut east);
    fs::rename(folder.path().join("old"), folder.path().join("east0")).unwrap();
    east.servers[0].restart();
    fill_until_truncated(folder.path(), &east);
    // Its term must not give it away.
    east.servers[0].kill();
    east.servers[0].restart();
    west.servers[0].relaunch();
    wait_for_other_history(&west);
    assert_eq!(read(&west, "key"), "precious");
}

#[test]
fn standby_follows_the_original_again_after_a_restore_is_undone() {
    let folder = tempfile::tempdir().unwrap();
    let (mut east, mut west, archiver) = start_archive_pair(folder.path(), &[]);
    let member = back_up(folder.path(), &east);
    let (data, kept) = (folder.path().join("east0"), folder.path().join("kept"));

    drop(archiver);
    east.servers[0].kill();
    fs::rename(&data, &kept).unwrap();
    fs::create_dir(&data).unwrap();
    restore(folder.path(), &mut east, &member, "another");
    east.servers[0].restart();
    east.run_ok(&format!("backup now --archive={}", east.archive()));
    let archiver = east.start_archiver();
    let heartbeats = format!(
        "{}/v1/sites/{}.heartbeats",
        east.archive(),
        cluster_id(&east)
    );
    wait_until("a heartbeat", || fs::exists(&heartbeats).unwrap());
    west.servers[0].kill();
    west.servers[0].relaunch();
    west.wait_for_all(|status| status["obstacle"].to_string().contains("would not fence"));
    assert_fails(&west.run(&abandon(&cluster_id(&west))), "would not fence");

    drop(archiver);
    wipe(folder.path(), &mut east);
    fs::rename(kept, data).unwrap();
    east.servers[0].restart();
    east.run_ok("put key newest");
    let _archiver = east.start_archiver();
    wait_until("the new write", || read(&west, "key") == "newest");
    wait_until_green(&west);
}

#[test]
fn delayed_entries_count_against_the_quota_before_a_promotion() {
    let folder = tempfile::tempdir().unwrap();
    let [mut east, mut west] = ["east", "west"].map(|name| Site::new(folder.path(), name, 1));
    east.start_primary(&[]);
    west.launch_standby(&[
        east.remote_flag(),
        "--quota-backend-bytes=100000".to_owned(),
        "--cairn-standby-delay=1h".to_owned(),
    ]);
    wait_until_green(&west);
    east.run_ok(&format!("put key {}", "v".repeat(100_000)));
    assert_fails(&west.run(&abandon(&cluster_id(&west))), "fill its quota");
    wait_for_problem(&west, "fill its quota");
    assert_eq!(read(&west, "key"), "");
    east.run_ok("put key later");
}

#[test]
fn member_that_was_down_all_along_joins_the_site_that_has_returned() {
    let folder = tempfile::tempdir().unwrap();
    let (mut east, west, _to_east) = start_cut_pair(folder.path());
    // This write also makes the commit of the naming entry durable at each member.
    east.run_ok("put key only-east");
    east.wait_for_all(|status| status["revision"] == 2);
    east.servers[2].kill();
    west.run_ok(&abandon(&cluster_id(&west)));
    let (others, way_back) = (east.client_of(0..2), abandon(&cluster_id(&west)));
    others.wait_for_all(|status| status["role"] == "superseded");

    drop(west);
    wait_until("the return", || others.run(&way_back).code == 0);
    east.servers[2].relaunch();
    east.wait_for_all(|status| status["revision"].as_i64() > Some(2 * BILLION));
    assert!(folder.path().join("east2/member.superseded").exists());
}

#[test]
fn superseded_member_replays_its_log_before_it_returns() {
    let folder = tempfile::tempdir().unwrap();
    let [mut east, mut west] = ["east", "west"].map(|name| Site::new(folder.path(), name, 1));
    let to_east = Link::to(&east.urls, Duration::ZERO);
    east.launch_with(&[west.remote_flag()], |member| {
        member.with_failpoints("beforeApplyOneEntryNormal=sleep(150)")
    });
    east.servers[0].wait_ready();
    west.launch_standby(&[format!("--cairn-remote={}", to_east.endpoints())]);
    west.wait_until_following(&east, "journal");
    to_east.set_cut(true);
    east.run_ok("put key only-east");
    west.run_ok(&abandon(&cluster_id(&west)));
    let way_back = abandon(&cluster_id(&west));
    wait_until("the restart", || {
        folder.path().join("east0/cairn-site.json").exists()
    });

    drop(west);
    east.servers[0].kill();
    east.servers[0].relaunch();
    assert_eq!(east.wait_for_all(|_| true)["revision"], 2);
    east.run_ok(&way_back);
    assert_eq!(read(&east, "key"), "only-east");
}

#[test]
fn wiped_member_of_a_former_primary_learns_its_role_at_its_own_site() {
    let folder = tempfile::tempdir().unwrap();
    let (mut east, west, to_east) = start_cut_pair(folder.path());
    to_east.set_cut(false);
    east.run_ok("put key value");
    west.run_ok("standby switchover");
    east.wait_until_following(&west, "journal");
    let promote = abandon(&cluster_id(&west));
    drop(west);

    wipe(folder.path(), &mut east);
    east.servers[0].relaunch();
    east.wait_for_all(|status| status["role"] == "standby");
    east.run_ok(&promote);
    east.wait_until_primary();
    assert_eq!(east.client_of(0..1).run_ok("get key"), "key\nvalue\n");
}

#[test]
#[ignore = "it waits for heartbeats: make full SHARD=standby"]
fn restore_with_a_new_id_finds_its_successor_in_the_archive() {
    let folder = tempfile::tempdir().unwrap();
    let (mut east, west, archiver) = start_archive_pair(folder.path(), &[]);
    let member = back_up(folder.path(), &east);
    drop(archiver);
    restore(folder.path(), &mut east, &member, "another");
    west.run_ok(&abandon(&cluster_id(&west)));

    let _archiver = west.start_archiver();
    east.servers[0].relaunch();
    east.wait_for_all(|status| status["role"] == "superseded");
    west.run_ok("put key value");
}

/// Starts east from a backup of west. Each knows only the archive of the other. Returns both, and their archivers.
fn restore_at_the_other_site(folder: &Path, original_runs: bool) -> (Site, Site, [Process; 2]) {
    let [mut east, mut west] =
        [("east", 1), ("west", 3)].map(|(name, size)| Site::new(folder, name, size));
    east.start_primary(&[west.archive_flag()]);
    let member = assert_success(etcdctl(&east, "member list"));
    east.servers[0].kill();
    west.start_primary(&[east.archive_flag()]);
    let archivers = [&east, &west].map(Site::start_archiver);
    let mut north = Site::new(folder, "north", 1);
    north.launch_standby(&[west.archive_flag()]);
    wait_until_green(&north);

    // This lease would expire while the restore waits.
    let first = west.client_of(0..1);
    let granted = assert_success(etcdctl(&first, "lease grant 3"));
    assert_success(etcdctl(
        &first,
        &format!(
            "put leased value --lease={}",
            granted.split(' ').nth(1).unwrap()
        ),
    ));
    back_up(folder, &first);
    if !original_runs {
        west.servers.iter_mut().for_each(Server::kill);
    }
    restore(folder, &mut east, &member, "another");
    east.servers[0].restart();
    (east, west, archivers)
}

#[test]
#[ignore = "it waits for heartbeats: make full SHARD=standby"]
fn restore_takes_no_write_beside_an_original_that_only_the_archive_shows() {
    let folder = tempfile::tempdir().unwrap();
    let original_runs = true;
    let (east, west, _archivers) = restore_at_the_other_site(folder.path(), original_runs);
    assert_ne!(east.run("put key stale").code, 0);
    east.wait_for_all(|status| status["role"] == "superseded");
    west.run_ok("put key value");
}

#[test]
#[ignore = "it waits for heartbeats: make full SHARD=standby"]
fn original_gives_way_to_a_used_restore_that_only_the_archive_shows() {
    let folder = tempfile::tempdir().unwrap();
    let original_runs = false;
    let (east, mut west, _archivers) = restore_at_the_other_site(folder.path(), original_runs);
    east.run_ok("put key new");
    west.servers.iter_mut().for_each(Server::relaunch);
    west.wait_for_all(|status| status["role"] == "superseded");
    east.run_ok("put key value");
    wait_until_green(&east);
}

#[test]
#[ignore = "a promotion waits a minute for the token: make full SHARD=standby"]
fn void_token_keeps_the_delay_of_a_standby_that_cannot_ask() {
    let folder = tempfile::tempdir().unwrap();
    let (east, west, archiver) = start_archive_pair(
        folder.path(),
        &[
            "--cairn-standby-delay=1h",
            "--cairn-wal-segment-bytes=65536",
        ]
        .map(str::to_owned),
    );
    let demote = || {
        format!(
            "standby promote --promotion-token={}",
            east.run_ok("standby demote --successor=west").trim()
        )
    };
    let void = demote();
    east.run_ok("standby cancel --force");
    east.run_ok("put key waits");
    wait_until("the write in the standby's log", || {
        let mut files = fs::read_dir(folder.path().join("west0/member/wal.standby")).unwrap();
        files.any(|file| {
            String::from_utf8_lossy(&fs::read(file.unwrap().path()).unwrap_or_default())
                .contains("waits")
        })
    });

    // Without a heartbeat, only the log shows that the token is void.
    drop(archiver);
    let heartbeats = format!(
        "{}/v1/sites/{}.heartbeats",
        east.archive(),
        cluster_id(&east)
    );
    fs::remove_dir_all(&heartbeats).unwrap();
    assert_fails(&west.run(&void), "no majority has reached the state");
    assert_eq!(read(&west, "key"), "");

    let valid = demote();
    let _archiver = east.start_archiver();
    wait_until("a heartbeat", || {
        let mut files = fs::read_dir(&heartbeats).into_iter().flatten();
        files.any(|file| file.unwrap().path().extension() == Some("json".as_ref()))
    });
    assert_fails(&west.run(&void), "its token is void");
    assert_eq!(read(&west, "key"), "");
    west.run_ok(&valid);
    assert_eq!(read(&west, "key"), "waits");
}
