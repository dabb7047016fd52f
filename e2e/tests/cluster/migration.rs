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
    targets: Arc<Targets>,
}

impl<'a> Cluster<'a> {
    async fn bootstrap(folder: &'a Path, members: Vec<Member>) -> Self {
        let targets = Arc::new(Targets::default());
        let servers = Server::found(folder, &members);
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

    /// Adds a member and removes the oldest one. Every second time, the new member becomes leader.
    async fn replace(&mut self, new: Member) {
        let survivor = self.running.last().unwrap().server.url().to_owned();
        let mut all: Vec<&Member> = self.running.iter().map(|running| &running.member).collect();
        all.push(&new);
        let (id, server) = add_voter(&survivor, &new, &all, self.folder).await;
        self.targets.set(new.name(), &server);
        self.agree(&[server.url()]).await;
        if id % 2 == 0 || leader(&survivor).await == self.running[0].id {
            let leader_id = leader(&survivor).await;
            let current = self.running.iter().find(|running| running.id == leader_id);
            transfer_leadership(current.unwrap().server.url(), id).await;
        }

        let member = new;
        self.running.push(RunningMember { member, server, id });
        let mut old = self.running.remove(0);
        self.targets.remove(old.member.name());
        remove_member(self.running.last().unwrap().server.url(), old.id).await;
        old.server.kill();
        self.agree(&[]).await;
    }

    /// Makes the newest member leader, and waits until it has truncated its log, so that a new member needs a snapshot.
    async fn lead_with_a_short_log(&self) {
        let newest = self.running.last().unwrap();
        let began = Instant::now();
        while !newest.server.log().contains("compacted Raft logs") {
            assert!(began.elapsed() < LIMIT, "the log is not shortened");
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        let leader_id = leader(newest.server.url()).await;
        if leader_id != newest.id {
            let current = self
                .running
                .iter()
                .find(|running| running.id == leader_id)
                .unwrap();
            transfer_leadership(current.server.url(), newest.id).await;
        }
    }

    async fn agree(&self, more: &[&str]) {
        let urls = self.running.iter().map(|running| running.server.url());
        wait_for_equal_hashes(&urls.chain(more.iter().copied()).collect::<Vec<_>>()).await;
    }
}

/// Moves a cluster of `kind` to as many Cairns, and back.
async fn migrate_and_return(kind: Kind, cairns: &[&str]) {
    let folder = tempfile::tempdir().unwrap();
    let initial_members = ["e1", "e2", "e3"].map(|name| Member::new(kind, name));
    let mut cluster = Cluster::bootstrap(folder.path(), initial_members.to_vec()).await;
    let load = Load::start(Arc::clone(&cluster.targets), Options::default()).await;

    // Most members catch up from the log. On the way back the log is too short for that.
    for name in cairns {
        let cairn = Member::new(Kind::Cairn, name).with_flags(short_log_flags(Kind::Cairn));
        cluster.replace(cairn).await;
    }

    let operations_halfway = load.operations();
    cluster.lead_with_a_short_log().await;
    for name in ["f1", "f2", "f3"] {
        cluster.replace(Member::new(kind, name)).await;
    }
    let used_snapshot = |running: &RunningMember| running.server.log().contains("applied snapshot");
    assert!(
        cluster.running.iter().any(used_snapshot),
        "all came by the log"
    );

    load.until_leases_end().await;
    let verdict = load.finish().await;
    println!("{verdict:?}");
    assert!(verdict.summary.expired > 0, "{verdict:?}");
    assert!(
        operations_halfway > 500 && verdict.operations > operations_halfway + 500,
        "{verdict:?}"
    );
    cluster.agree(&[]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "a minute and a half under load: make full SHARD=slow"]
async fn cluster_migrates_to_cairn_and_back_under_load() {
    migrate_and_return(Kind::Etcd, &["c1", "c2", "c3"]).await;
}

/// One member of the previous version always stays. Otherwise the cluster version would be raised, and no other such
/// member could join.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "a minute and a half under load: make full SHARD=slow"]
async fn etcd36_cluster_adds_and_removes_cairns_under_load() {
    migrate_and_return(Kind::Etcd36, &["c1", "c2"]).await;
}
