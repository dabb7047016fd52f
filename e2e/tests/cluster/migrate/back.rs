//! The way back from Cairn to the release that a cluster came from.

use std::{fs, path::Path};

use e2e::{
    Kind, Member, Server,
    etcdctl::assert_success,
    migration::{Migration, endpoints, migrate},
    process::run_subcommand,
    program,
    sites::Site,
};

use super::{Source, assert_fails, wait_until};

/// Starts an etcd on the file `back.db`.
fn start_restored(folder: &Path, member: Member) -> Vec<Server> {
    let restore = [
        "snapshot",
        "restore",
        "--for-etcd",
        &format!("{}/back.db", folder.display()),
        &format!("--name={}", member.name()),
        &format!("--data-dir={}/{}", folder.display(), member.name()),
        &format!("--initial-cluster={}", member.initial_cluster_entry()),
        &format!("--initial-advertise-peer-urls={}", member.peer_url()),
    ];
    let (code, _, errors) = run_subcommand(&program(Kind::Cairn), &restore);
    assert_eq!(code, Some(0), "{errors}");
    Server::start_cluster(folder, &[member])
}

fn migrate_there_and_back(kind: Kind, release: &str) {
    let mut source = Source::start(kind, 1, &[]);
    source.enable_passwords();
    let mut migration = source.follow(&[]);
    migration.cut_over(&source.servers);

    let granted = assert_success(source.etcdctl("lease grant 600"));
    let lease = granted.split(' ').nth(1).unwrap();
    for command in [
        "put a 1",
        &format!("put a 2 --lease={lease}"),
        "user add bob:secret",
        "user grant-role bob a",
    ] {
        assert_success(source.etcdctl(command));
    }
    let state = |source: &Source| {
        [
            "get a --rev=2",
            "get a --user=bob:secret",
            "lease list",
            "endpoint hashkv --write-out=json",
        ]
        .map(|command| {
            let output = assert_success(source.etcdctl(command));
            // Of the JSON, only the hash is the same in all releases.
            let json: Option<serde_json::Value> = serde_json::from_str(&output).ok();
            json.map_or(output, |json| json[0]["HashKV"]["hash"].to_string())
        })
    };
    let state_in_cairn = state(&source);

    let folder = source.folder.path().to_owned();
    let file = folder.join("back.db").display().to_string();
    let url = endpoints(&source.servers);
    let back = |user| {
        migrate(&[
            "back",
            "--from",
            &url,
            "--user",
            user,
            "--etcd-version",
            release,
            &file,
        ])
    };
    assert_fails(&back("ann:ann"), "permission denied");
    assert_success(source.etcdctl("del missing"));
    assert_success(back("root:root"));
    source.assert_fenced();
    assert_fails(&back("root:root"), "exists already");
    migration.new[0].stop();

    let member = Member::new(kind, "returned").with_client_url(&url);
    source.servers = start_restored(&folder, member);
    assert_eq!(state(&source), state_in_cairn);
    assert_success(source.etcdctl(&format!("lease revoke {lease}")));
    assert_eq!(assert_success(source.etcdctl("get a")), "");
}

#[test]
fn each_release_runs_on_the_saved_data() {
    for (kind, release) in [
        (Kind::Etcd34, "3.4"),
        (Kind::Etcd35, "3.5"),
        (Kind::Etcd36, "3.6"),
        (Kind::Etcd, "3.7"),
    ] {
        migrate_there_and_back(kind, release);
    }
}

#[test]
fn second_migration_neither_serves_old_data_nor_meets_an_old_successor() {
    let folder = tempfile::tempdir().unwrap();
    let folder = folder.path();
    let [east, mut west] = ["east", "west"].map(|name| Site::new(folder, name, 1));
    let etcd = Member::new(Kind::Etcd, "etcd");
    let mut old = Server::start_cluster(folder, std::slice::from_ref(&etcd));
    let etcd = etcd.with_client_url(old[0].url());
    let follower = Member::new(Kind::Cairn, "east0")
        .with_client_url(&east.urls[0])
        .with_flags(vec!["--cairn-site=east".to_owned(), west.remote_flag()]);
    let mut migration = Migration::start(folder, &old, vec![follower]);
    migration.wait_until_following();
    migration.cut_over(&old);

    // The standby now knows a successor of the migrated cluster.
    west.launch_standby(&[east.remote_flag()]);
    for (standby, primary) in [(&west, &east), (&east, &west)] {
        standby.wait_until_following(primary, "journal");
        standby.run_ok("standby switchover");
    }
    west.wait_until_following(&east, "journal");
    east.run_ok(&format!(
        "migrate back --from={} --etcd-version=3.7 {}/back.db",
        east.endpoints(),
        folder.display()
    ));

    // With its old flags the etcd has its old ID, and so will the cluster that replaces it.
    old.clear();
    fs::remove_dir_all(folder.join("etcd")).unwrap();
    old = start_restored(folder, etcd);
    let put = ["put", "key", "later", "--endpoints", old[0].url()];
    assert_eq!(run_subcommand(&program(Kind::Cairn), &put).0, Some(0));
    let advice = "delete their data";
    assert_fails(&migration.run("status", &[]), advice);
    assert_fails(&migration.run("cutover", &["--stop-command=true"]), advice);

    migration.new[0].kill();
    fs::remove_dir_all(folder.join("east0")).unwrap();
    migration.new[0].relaunch();
    migration.wait_until_following();
    migration.cut_over(&old);
    assert_eq!(east.run_ok("get key"), "key\nlater\n");
    wait_until("a rejoin", || west.run("standby rejoin").code == 0);
    west.wait_until_following(&east, "journal");
}

#[test]
fn migration_after_a_rehearsal_with_a_standby_needs_a_new_token() {
    let folder = tempfile::tempdir().unwrap();
    let folder = folder.path();
    let [east, mut west] = ["east", "west"].map(|name| Site::new(folder, name, 1));
    let mut old = Server::start_cluster(folder, &[Member::new(Kind::Etcd, "etcd")]);
    let follower = Member::new(Kind::Cairn, "east0")
        .with_client_url(&east.urls[0])
        .with_flags(vec!["--cairn-site=east".to_owned(), west.remote_flag()]);
    let mut migration = Migration::start(folder, &old, vec![follower]);
    migration.wait_until_following();
    migration.cut_over(&old);
    west.launch_standby(&[east.remote_flag()]);
    for (standby, primary) in [(&west, &east), (&east, &west)] {
        standby.wait_until_following(primary, "journal");
        standby.run_ok("standby switchover");
    }
    west.wait_until_following(&east, "journal");

    migration.new[0].kill();
    fs::remove_dir_all(folder.join("east0")).unwrap();
    old[0].kill();
    old[0].relaunch();
    let from = format!("--from={}", old[0].url());
    wait_until("an abort", || {
        e2e::migration::migrate(&["abort", "--force", &from]).code == 0
    });
    let put = ["put", "key", "real", "--endpoints", old[0].url()];
    assert_eq!(run_subcommand(&program(Kind::Cairn), &put).0, Some(0));
    migration.new[0].relaunch();
    let advice = "a new --initial-cluster-token";
    wait_until(advice, || {
        migration.run("status", &[]).errors.contains(advice)
    });
    let outcome = migration.run("cutover", &["--stop-command=true"]);
    assert_fails(&outcome, advice);
    assert!(!outcome.output.contains("Pausing"), "{outcome:?}");

    migration.new[0].kill();
    migration.new[0].add_flags(&["--initial-cluster-token=real"]);
    migration.new[0].relaunch();
    migration.wait_until_following();
    migration.cut_over(&old);
    wait_until("a rejoin", || west.run("standby rejoin").code == 0);
    west.wait_until_following(&east, "journal");
    assert_eq!(east.run_ok("get key"), "key\nreal\n");
}

#[test]
fn repeated_cutover_warns_of_a_source_that_takes_writes_again() {
    let mut source = Source::start(Kind::Etcd, 1, &[]);
    let follower = Member::new(Kind::Cairn, "new");
    let mut migration = Migration::start(source.folder.path(), &source.servers, vec![follower]);
    migration.wait_until_following();
    migration.cut_over(&source.servers);

    source.servers[0].kill();
    source.servers[0].relaunch();
    wait_until("the old member", || source.etcdctl("get key").code == 0);
    let repeat = || migration.run("cutover", &["--stop-command=true"]);
    assert_fails(&repeat(), "runs. Stop it");
    assert_success(source.etcdctl("alarm disarm"));
    assert_fails(&repeat(), "Cairn lacks them");
}
