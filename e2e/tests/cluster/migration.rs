//! Migrates a cluster from etcd to Cairn and back, member by member, while clients read, write, watch and renew leases.
//! No client may notice.

use std::{
    path::Path,
    sync::Arc,
    time::{Duration, Instant},
};

use e2e::{
    Kind, Member, Server,
    client::{
        LIMIT, add_voter, leader, remove_member, short_log_flags, status, transfer_leadership,
        wait_for_equal_hashes,
    },
    load::{Load, Options, Targets},
};

/// One member, with its process.
struct RunningMember {
    member: Member,
    server: Server,
    id: u64,
}

/// The current members of the cluster.
struct Cluster<'a> {
    folder: &'a Path,
    running: Vec<RunningMember>,
    /// The members to which the load sends its requests.
    targets: Arc<Targets>,
}

impl<'a> Cluster<'a> {
    async fn bootstrap(folder: &'a Path, members: Vec<Member>) -> Self {
        let targets = Arc::new(Targets::default());
        let servers = Server::start_cluster(folder, &members);
        let mut running = Vec::new();
        for (member, server) in members.into_iter().zip(servers) {
            targets.set(member.name(), &server);
            let id = status(server.url()).await.header.unwrap().member_id;
            running.push(RunningMember { member, server, id });
        }
        Self {
            folder,
            running,
            targets,
        }
    }

    /// Adds a member and removes the oldest one. The new member becomes the leader if the oldest one leads, and
    /// otherwise in about half of the cases, depending on its ID.
    async fn replace(&mut self, member: Member) {
        let survivor_url = self.running.last().unwrap().server.url().to_owned();
        let mut all_members: Vec<&Member> =
            self.running.iter().map(|running| &running.member).collect();
        all_members.push(&member);
        let (id, server) = add_voter(&survivor_url, &member, &all_members, self.folder).await;
        self.targets.set(member.name(), &server);
        self.wait_for_equal_state(&[server.url()]).await;
        if id % 2 == 0 || leader(&survivor_url).await == self.running[0].id {
            let leader_id = leader(&survivor_url).await;
            let leader_member = self.running.iter().find(|running| running.id == leader_id);
            transfer_leadership(leader_member.unwrap().server.url(), id).await;
        }

        self.running.push(RunningMember { member, server, id });
        let mut old = self.running.remove(0);
        self.targets.remove(old.member.name());
        remove_member(self.running.last().unwrap().server.url(), old.id).await;
        old.server.kill();
        self.wait_for_equal_state(&[]).await;
    }

    /// Waits until the newest member has truncated its raft log, and makes it the leader. A new member then needs a
    /// snapshot.
    async fn elect_newest_member_once_truncated(&self) {
        let newest = self.running.last().unwrap();
        let began = Instant::now();
        while !newest.server.log().contains("compacted Raft logs") {
            assert!(began.elapsed() < LIMIT, "the raft log is not truncated");
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        let leader_id = leader(newest.server.url()).await;
        if leader_id != newest.id {
            let leader_member = self
                .running
                .iter()
                .find(|running| running.id == leader_id)
                .unwrap();
            transfer_leadership(leader_member.server.url(), newest.id).await;
        }
    }

    /// Waits until all members, and the servers at `extra_urls`, have the same hash.
    async fn wait_for_equal_state(&self, extra_urls: &[&str]) {
        let urls = self.running.iter().map(|running| running.server.url());
        wait_for_equal_hashes(&urls.chain(extra_urls.iter().copied()).collect::<Vec<_>>()).await;
    }
}

/// Under load, replaces members of an etcd cluster with the named Cairn members, and then migrates back.
async fn migrate_and_return(etcd_kind: Kind, cairn_names: &[&str]) {
    let folder = tempfile::tempdir().unwrap();
    let initial_members = ["e1", "e2", "e3"].map(|name| Member::new(etcd_kind, name));
    let mut cluster = Cluster::bootstrap(folder.path(), initial_members.to_vec()).await;
    let load = Load::start(Arc::clone(&cluster.targets), Options::default()).await;

    // Replace the members with Cairn members, most of which catch up from the log.
    for name in cairn_names {
        let cairn = Member::new(Kind::Cairn, name).with_flags(short_log_flags(Kind::Cairn));
        cluster.replace(cairn).await;
    }

    let operations_halfway = load.operations();
    // Migrate back to etcd. The leader's raft log is truncated, so at least one new member needs a snapshot.
    cluster.elect_newest_member_once_truncated().await;
    for name in ["f1", "f2", "f3"] {
        cluster.replace(Member::new(etcd_kind, name)).await;
    }
    let used_snapshot = |running: &RunningMember| running.server.log().contains("applied snapshot");
    assert!(
        cluster.running.iter().any(used_snapshot),
        "no new member received a snapshot"
    );

    // `finish` checks the clients' history. Leases must have expired, and each direction must have had real load.
    load.wait_for_lease_expiry().await;
    let verdict = load.finish().await;
    println!("{verdict:?}");
    assert!(verdict.summary.expired > 0, "{verdict:?}");
    assert!(
        operations_halfway > 500 && verdict.operations > operations_halfway + 500,
        "{verdict:?}"
    );
    cluster.wait_for_equal_state(&[]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "a minute and a half under load: make full SHARD=slow"]
async fn cluster_migrates_to_cairn_and_back_under_load() {
    migrate_and_return(Kind::Etcd, &["c1", "c2", "c3"]).await;
}

/// One etcd 3.6 member always stays in the cluster. Otherwise the cluster version would rise to 3.7, and no etcd 3.6
/// member could join again.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "a minute and a half under load: make full SHARD=slow"]
async fn etcd36_cluster_adds_and_removes_cairns_under_load() {
    migrate_and_return(Kind::Etcd36, &["c1", "c2"]).await;
}
