//! The way back from Cairn to the release that a cluster came from.

use e2e::{
    Kind, Member,
    etcdctl::assert_success,
    migration::{endpoints, migrate},
    process::run_subcommand,
    program,
};

use super::{Source, assert_fails};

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
    let restore = [
        "snapshot",
        "restore",
        &file,
        "--name=returned",
        &format!("--data-dir={}/returned", folder.display()),
        &format!("--initial-cluster={}", member.initial_cluster_entry()),
        &format!("--initial-advertise-peer-urls={}", member.peer_url()),
    ];
    let (code, _, errors) = run_subcommand(&program(Kind::Cairn), &restore);
    assert_eq!(code, Some(0), "{errors}");
    source.servers = e2e::Server::start_cluster(&folder, &[member]);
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
