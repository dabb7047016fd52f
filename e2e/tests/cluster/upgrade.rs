//! A rolling upgrade from the previous version, while clients read, write, watch and renew leases.

use std::sync::Arc;

use e2e::{
    Kind, Member, Server,
    client::{short_log_flags, wait_for_equal_hashes},
    load::{Load, Options, Targets},
    previous,
};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "runs an earlier release: make full SHARD=releases"]
async fn released_cluster_is_upgraded_under_load() {
    let folder = tempfile::tempdir().unwrap();
    let members = ["a", "b", "c"].map(|name| {
        let member = Member::new(Kind::CairnRelease(previous::newest()), name);
        member.with_flags(short_log_flags(Kind::Cairn))
    });
    let all_members: Vec<&Member> = members.iter().collect();
    let mut servers = Server::start_cluster(folder.path(), &members);

    let targets = Arc::new(Targets::default());
    for (member, server) in members.iter().zip(&servers) {
        targets.set(member.name(), server);
    }
    let load = Load::start(Arc::clone(&targets), Options::default()).await;

    for (member, server) in members.iter().zip(&mut servers) {
        // Let the clients complete 1000 operations on each mix of versions.
        let before = load.operations();
        while load.operations() < before + 1_000 {
            tokio::time::sleep(std::time::Duration::from_millis(50)).await;
        }

        assert!(server.stop().success());
        let upgraded = member.clone().with_kind(Kind::Cairn);
        let upgraded = upgraded.with_flags(short_log_flags(Kind::Cairn));
        *server = upgraded.launch(folder.path(), &all_members, "existing");
        server.wait_ready();
        targets.set(member.name(), server);
    }

    // `finish` panics if the clients' history is not consistent.
    let verdict = load.finish().await;
    println!("{verdict:?}");
    wait_for_equal_hashes(&urls_of(&servers)).await;

    // The new version also restarts on its own data.
    for server in &mut servers {
        server.kill();
    }
    for server in &mut servers {
        server.relaunch();
    }
    servers.iter_mut().for_each(Server::wait_ready);
    wait_for_equal_hashes(&urls_of(&servers)).await;
}

fn urls_of(servers: &[Server]) -> Vec<&str> {
    servers.iter().map(Server::url).collect()
}
