//! Three members under recorded load: one fault each round, after which all of them serve again.

use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, Instant},
};

use e2e::{
    Kind, Member, Server, Volume,
    client::{channel, eventually, ids, status},
    failpoints::died_at,
    load::{Load, Options, Targets},
    setting,
};
use proto::etcdserverpb::{
    HashKvRequest, MoveLeaderRequest, PutRequest, kv_client::KvClient,
    maintenance_client::MaintenanceClient,
};
use rand::{Rng, SeedableRng, rngs::StdRng, seq::IndexedRandom};

/// Rounds in the gate.
const ROUNDS: u64 = 16;
/// With at least this many rounds, every failpoint must be reached.
const ALL_POINTS: u64 = 300;
/// Rounds for each cluster. Then its history is checked, and a new cluster is bootstrapped.
const OF_A_CLUSTER: u64 = 20;
const MEMBERS: usize = 3;
/// Load before a fault.
const BEFORE: std::ops::Range<u64> = 150..600;
/// How long a member is paused: longer than the election timeout.
const PAUSE: Duration = Duration::from_millis(1300);
/// How long a member may take to reach a failpoint.
const REACH: Duration = Duration::from_secs(4);
/// The size of a member's disk in bytes: many times what a cluster writes.
const DISK: u64 = 1 << 30;
/// How long anything may take on a busy machine.
const LIMIT: Duration = Duration::from_secs(60);
const POLL: Duration = Duration::from_millis(10);
/// Short segments, so that the log is cut and truncated and members catch up by snapshots. A short election timeout, so
/// that an election does not take most of a round.
const FLAGS: [&str; 4] = [
    "--cairn-wal-segment-bytes=65536",
    "--snapshot-catchup-entries=10",
    "--heartbeat-interval=50",
    "--election-timeout=400",
];

/// Failpoints that the apply, raft and log threads of any member reach under load.
const UNDER_LOAD: &[&str] = &[
    "raftBeforeSave",
    "raftAfterSave",
    "raftBeforeLeaderSend",
    "raftBeforeFollowerSend",
    "raftBeforeWALSaveSnaphot",
    "raftAfterWALRelease",
    "raftBeforeAdvance",
    "walBeforeSync",
    "walAfterSync",
    "walBeforeFill",
    "walAfterFill",
    "walBeforeCloseSegment",
    "walAfterCloseSegment",
    "walBeforeHeadSync",
    "walBeforeSegmentRename",
    "walBeforeSegmentDirSync",
    "walAfterCut",
    "walBeforeRemoveSegment",
    "walAfterRemoveSegment",
    "beforeApplyOneEntryNormal",
    "beforeWritebackBuf",
    "afterWritebackBuf",
    "beforeCommit",
    "afterCommit",
    "compactBeforeCommitScheduledCompact",
    "compactAfterCommitScheduledCompact",
    "compactBeforeSetFinishedCompact",
    "compactAfterSetFinishedCompact",
    "defragBeforeCopy",
    "beforeSendWatchResponse",
];
/// Failpoints that a member reaches when it installs a snapshot.
const INSTALLING: &[&str] = &[
    "raftBeforeSaveSnap",
    "raftAfterSaveSnap",
    "raftBeforeWALSaveSnaphot",
    "raftBeforeApplySnap",
    "raftAfterApplySnap",
    "snapBeforeBodySync",
    "snapBeforeRename",
    "snapDBRenameBeforeDirSync",
    "snapAfterDirSync",
    "applyBeforeOpenSnapshot",
    "applyAfterOpenSnapshot",
    "snapBeforeSweep",
    "engineAfterBuild",
    "engineBeforeRename",
    "engineBeforeDirSync",
    "engineBeforeSwitch",
    "engineAfterSwitch",
    "engineBeforeRemove",
];
/// The failpoint that the sender of a snapshot reaches.
const SENDING: &str = "snapBeforeSendPiece";
/// The failpoint that injects a fatal error when a snapshot arrives.
const FAILING: &str = "snapDBDirSyncError";
/// Failpoints that every start reaches.
const STARTING: &[&str] = &[
    "bootAfterClaim",
    "walBeforeFill",
    "walAfterFill",
    "raftBeforeSave",
    "walAfterSync",
    "beforeApplyOneEntryNormal",
    "beforePublishing",
];

/// All of the failpoints above.
pub fn points() -> impl Iterator<Item = &'static str> {
    let all = UNDER_LOAD.iter().chain(INSTALLING).chain(STARTING);
    all.chain([&SENDING]).copied()
}

/// The fault of a round.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Fault {
    /// kill -9 of the leader, a follower, two, all.
    KillLeader,
    KillFollower,
    KillTwo,
    KillAll,
    /// SIGSTOP, then SIGCONT once there is a new leader. The member then answers requests from before and during the
    /// pause.
    PauseLeader,
    PauseFollower,
    /// SIGTERM of the leader.
    EndLeader,
    /// A leadership transfer.
    MoveLeader,
    /// The leader waits before each write of its log.
    SlowLeader,
    /// A follower drops the messages of the other members.
    Deaf,
    /// The leader or a follower crashes at a failpoint.
    PointOfLeader,
    PointOfFollower,
    /// A member crashes at a failpoint while it starts.
    PointOfStart,
    /// The receiver or the sender of a snapshot crashes at a failpoint.
    PointOfInstall,
    PointOfSend,
    /// The directory of a received snapshot cannot be synced.
    FailedInstall,
    /// The first member's disk is full for a while.
    FullDisk,
}

/// The faults with their weights.
const FAULTS: &[(Fault, u32)] = &[
    (Fault::KillLeader, 6),
    (Fault::KillFollower, 4),
    (Fault::KillTwo, 3),
    (Fault::KillAll, 4),
    (Fault::PauseLeader, 8),
    (Fault::PauseFollower, 2),
    (Fault::EndLeader, 3),
    (Fault::MoveLeader, 2),
    (Fault::SlowLeader, 3),
    (Fault::Deaf, 3),
    (Fault::PointOfLeader, 18),
    (Fault::PointOfFollower, 16),
    (Fault::PointOfStart, 5),
    (Fault::PointOfInstall, 18),
    (Fault::PointOfSend, 3),
    (Fault::FailedInstall, 2),
    (Fault::FullDisk, 4),
];

/// Counts of the injected faults and the reached failpoints.
#[derive(Default)]
struct Tally {
    rounds: BTreeMap<Fault, u64>,
    /// How often each failpoint was set, and how often it crashed its member.
    points: BTreeMap<&'static str, (u64, u64)>,
}

impl Tally {
    /// Picks one of the least reached failpoints, and among those the least tried.
    fn next(&self, points: &[&'static str], rng: &mut StdRng) -> &'static str {
        let rank = |point: &&'static str| {
            let (tried, reached) = self.points.get(point).copied().unwrap_or_default();
            (reached, tried)
        };
        let least = points.iter().map(rank).min();
        let least: Vec<_> = points.iter().filter(|at| Some(rank(at)) == least).collect();
        least.choose(rng).unwrap()
    }

    fn tried(&mut self, point: &'static str, reached: bool) {
        let (tried, hit) = self.points.entry(point).or_default();
        *tried += 1;
        *hit += u64::from(reached);
    }

    fn unreached(&self) -> Vec<&'static str> {
        let reached = |point: &&str| self.points.get(point).is_some_and(|(_, hit)| *hit > 0);
        let mut left: Vec<_> = points().filter(|point| !reached(point)).collect();
        left.sort_unstable();
        left.dedup();
        left
    }

    fn print(&self) {
        for (fault, rounds) in &self.rounds {
            println!("{rounds:5} rounds  {fault:?}");
        }
        for (point, (tried, reached)) in &self.points {
            println!("{reached:5} of {tried:3}  {point}");
        }
        println!("not reached: {:?}", self.unreached());
    }
}

struct Cluster {
    folder: tempfile::TempDir,
    /// Where the first member keeps its data.
    disk: Volume,
    servers: Vec<Server>,
    /// The members' IDs.
    ids: Vec<u64>,
}

impl Cluster {
    async fn found() -> Self {
        let folder = tempfile::tempdir().unwrap();
        let disk = Volume::new(DISK);
        let members = ["a", "b", "c"].map(|name| {
            Member::new(Kind::Cairn, name)
                .with_flags(FLAGS.map(str::to_owned).to_vec())
                .with_failpoints("")
        });
        let [first, second, third] = members;
        let members = [first.with_data_on(disk.path()), second, third];
        let servers = Server::found(folder.path(), &members);
        let ids = ids(&servers).await;
        Self {
            folder,
            disk,
            servers,
            ids,
        }
    }

    /// The members, with one identity across restarts: a restart must not take a member back to an older revision.
    fn targets(&self) -> Arc<Targets> {
        let targets = Arc::new(Targets::default());
        for (number, server) in self.servers.iter().enumerate() {
            targets.set(&number.to_string(), server);
        }
        targets
    }

    /// The leader, according to the serving member `ask`.
    async fn leader(&self, ask: usize) -> usize {
        let url = self.servers[ask].url();
        let began = Instant::now();
        loop {
            let leader = status(url).await.leader;
            if let Some(at) = self.ids.iter().position(|id| *id == leader) {
                return at;
            }
            assert!(began.elapsed() < LIMIT, "no leader");
            tokio::time::sleep(POLL).await;
        }
    }

    /// Waits up to `limit` for this member to crash at a failpoint. Returns whether it did.
    async fn dies(&mut self, at: usize, point: &str, limit: Duration) -> bool {
        let began = Instant::now();
        while began.elapsed() < limit {
            if self.servers[at].ended().is_some() {
                let log = self.servers[at].log();
                assert_eq!(died_at(&log), Some(point), "another end:\n{log}");
                return true;
            }
            tokio::time::sleep(POLL).await;
        }
        false
    }

    /// Restarts the members that have exited, until all serve. On a busy machine a member reaches the `expected` failpoint
    /// late, and takes a while to exit after it has logged its crash.
    fn heal(&mut self, expected: Option<&str>) {
        let (began, mut restarted) = (Instant::now(), [false; MEMBERS]);
        let serves = |server: &mut Server| {
            server.ended().is_none() && server.is_ready() && died_at(&server.log()).is_none()
        };
        // The members that this round has ended, in whichever way.
        let was_down: Vec<bool> = self
            .servers
            .iter_mut()
            .map(|server| server.ended().is_some())
            .collect();
        while let Some(at) = self.servers.iter_mut().position(|server| !serves(server)) {
            assert!(
                began.elapsed() < LIMIT,
                "not ready:\n{}",
                self.servers[at].log()
            );
            for (at, server) in self.servers.iter_mut().enumerate() {
                if server.ended().is_none() {
                    continue;
                }
                let log = server.log();
                let is_expected =
                    died_at(&log).map_or(was_down[at], |point| Some(point) == expected);
                assert!(is_expected && !restarted[at], "{log}");
                restarted[at] = true;
                server.failpoints().at_start("");
                server.relaunch();
            }
            std::thread::sleep(POLL);
        }
    }

    async fn agree(&self) {
        let mut kv = KvClient::new(channel(self.servers[0].url()));
        let barrier = PutRequest {
            key: "k/1".into(),
            value: "agree".into(),
            ..PutRequest::default()
        };
        let put = eventually("agree", async || kv.put(barrier.clone()).await).await;
        let revision = put.into_inner().header.unwrap().revision;
        let mut hashes = Vec::new();
        for server in &self.servers {
            let mut client = MaintenanceClient::new(channel(server.url()));
            let request = HashKvRequest { revision };
            // A member may have to catch up first.
            let hash = eventually("hash", async || client.hash_kv(request).await).await;
            let hash = hash.into_inner();
            hashes.push((hash.hash, hash.hash_revision, hash.compact_revision));
        }
        let same = hashes.iter().all(|hash| hash.0 == hashes[0].0);
        assert!(same, "at {revision}: {hashes:x?}");
    }

    async fn round(&mut self, fault: Fault, rng: &mut StdRng, tally: &mut Tally) {
        tokio::time::sleep(Duration::from_millis(rng.random_range(BEFORE))).await;
        let leader = self.leader(0).await;
        let follower = (leader + rng.random_range(1..MEMBERS)) % MEMBERS;
        let third = MEMBERS - leader - follower;
        let mut point = None;
        match fault {
            Fault::KillLeader => self.servers[leader].kill(),
            Fault::KillFollower => self.servers[follower].kill(),
            Fault::KillTwo => {
                self.servers[leader].kill();
                self.servers[follower].kill();
            }
            Fault::KillAll => self.servers.iter_mut().for_each(Server::kill),
            Fault::PauseLeader => self.pause(leader, Some(follower)).await,
            Fault::PauseFollower => self.pause(follower, None).await,
            Fault::EndLeader => {
                let status = self.servers[leader].stop();
                assert!(status.success(), "{}", self.servers[leader].log());
            }
            Fault::MoveLeader => {
                let to = MoveLeaderRequest {
                    target_id: self.ids[follower],
                };
                let mut client = MaintenanceClient::new(channel(self.servers[leader].url()));
                // The load goes on either way.
                let _ = client.move_leader(to).await;
            }
            Fault::SlowLeader => {
                let slow = self.servers[leader].failpoints();
                slow.tell("raftBeforeSave", "sleep(700)");
                tokio::time::sleep(PAUSE).await;
                self.servers[leader].failpoints().forget("raftBeforeSave");
            }
            Fault::Deaf => {
                let deaf = self.servers[follower].failpoints();
                deaf.tell("raftDropHeartbeat", "return");
                tokio::time::sleep(PAUSE).await;
                self.servers[follower]
                    .failpoints()
                    .forget("raftDropHeartbeat");
            }
            Fault::PointOfLeader => point = Some(self.point(leader, rng, tally).await),
            Fault::PointOfFollower => point = Some(self.point(follower, rng, tally).await),
            Fault::PointOfStart => {
                let name = tally.next(STARTING, rng);
                self.servers[follower].kill();
                self.start_dying(follower, name, rng.random_range(0..3), tally)
                    .await;
                point = Some(name);
            }
            Fault::PointOfInstall => {
                let name = tally.next(INSTALLING, rng);
                self.lag(follower, third).await;
                self.start_dying(follower, name, 0, tally).await;
                point = Some(name);
            }
            Fault::PointOfSend => {
                self.lag(follower, third).await;
                let leader = self.leader(third).await;
                let terms = format!("{}*off->panic", rng.random_range(0..2));
                self.servers[leader].failpoints().tell(SENDING, &terms);
                self.servers[follower].relaunch();
                let dies = self.dies(leader, SENDING, REACH).await;
                tally.tried(SENDING, dies);
                point = Some(SENDING);
            }
            Fault::FailedInstall => {
                self.lag(follower, third).await;
                let terms = format!("{FAILING}=return(\"no\")");
                self.servers[follower].failpoints().at_start(&terms);
                self.servers[follower].relaunch();
                let began = Instant::now();
                // It may have caught up from the log instead.
                while self.servers[follower].ended().is_none() && began.elapsed() < REACH {
                    tokio::time::sleep(POLL).await;
                }
                self.servers[follower].failpoints().at_start("");
                self.servers[follower].failpoints().forget(FAILING);
            }
            Fault::FullDisk => {
                self.disk.fill(0);
                tokio::time::sleep(PAUSE).await;
                self.disk.clear();
                // A member whose engine failed to write exits at its next disk check.
                tokio::time::sleep(PAUSE).await;
            }
        }
        self.heal(point);
        for server in &mut self.servers {
            if let Some(point) = point {
                server.failpoints().forget(point);
            }
        }
        // The failpoint may have been reached just before it was cleared.
        self.heal(point);
    }

    /// Pauses a member until another one is the leader, or for a fixed time.
    async fn pause(&mut self, at: usize, other: Option<usize>) {
        self.servers[at].signal("STOP");
        let began = Instant::now();
        while began.elapsed() < PAUSE {
            tokio::time::sleep(POLL).await;
        }
        if let Some(other) = other {
            let began = Instant::now();
            while self.leader(other).await == at && began.elapsed() < LIMIT {
                tokio::time::sleep(POLL).await;
            }
        }
        self.servers[at].signal("CONT");
    }

    /// Sets a failpoint that crashes this member under load.
    async fn point(&mut self, at: usize, rng: &mut StdRng, tally: &mut Tally) -> &'static str {
        let name = tally.next(UNDER_LOAD, rng);
        // Sometimes skip the first few hits.
        let terms = format!("{}*off->panic", rng.random_range(0..4));
        self.servers[at].failpoints().tell(name, &terms);
        let dies = self.dies(at, name, REACH).await;
        tally.tried(name, dies);
        name
    }

    /// Keeps a member down until the others have truncated the entries that it needs.
    async fn lag(&mut self, at: usize, other: usize) {
        self.servers[at].kill();
        let shortened = |server: &Server| server.log().matches("compacted Raft logs").count();
        let before = shortened(&self.servers[other]);
        let began = Instant::now();
        while shortened(&self.servers[other]) < before + 3 && began.elapsed() < 2 * REACH {
            tokio::time::sleep(10 * POLL).await;
        }
    }

    /// Starts a member with a failpoint that crashes it.
    async fn start_dying(&mut self, at: usize, name: &'static str, skip: u64, tally: &mut Tally) {
        let terms = format!("{name}={skip}*off->panic");
        self.servers[at].failpoints().at_start(&terms);
        self.servers[at].relaunch();
        let dies = self.dies(at, name, REACH).await;
        self.servers[at].failpoints().at_start("");
        tally.tried(name, dies);
    }
}

/// Values so long that segments are cut all the time.
fn options(seed: u64) -> Options {
    Options {
        clients: 9,
        value_bytes: 3000,
        seed,
        ..Options::default()
    }
}

fn draw(rng: &mut StdRng) -> Fault {
    let drawn = FAULTS.choose_weighted(rng, |(_, weight)| *weight);
    drawn.unwrap().0
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn three_members_keep_every_promise_through_rounds_of_faults() {
    let (rounds, seed) = (setting("CAIRN_ROUNDS", ROUNDS), setting("CAIRN_SEED", 1));
    println!("CAIRN_ROUNDS={rounds} CAIRN_SEED={seed}");
    let mut rng = StdRng::seed_from_u64(seed);
    let mut tally = Tally::default();
    let (mut done, mut acknowledged, mut events) = (0, 0, 0);
    while done < rounds {
        let mut cluster = Cluster::found().await;
        let load = Load::start(cluster.targets(), options(rng.random())).await;
        for _ in 0..OF_A_CLUSTER.min(rounds - done) {
            let fault = draw(&mut rng);
            let began = Instant::now();
            cluster.round(fault, &mut rng, &mut tally).await;
            *tally.rounds.entry(fault).or_default() += 1;
            done += 1;
            println!("round {done}: {fault:?}, {:?}", began.elapsed());
        }
        let history = load.history().await;
        match checker::check(&history) {
            Ok(summary) => {
                println!("{summary:?}");
                acknowledged += summary.writes;
                events += summary.events;
            }
            Err(violation) => {
                let kept = cluster.folder.keep();
                panic!(
                    "after round {done}, data in {}: {violation}",
                    kept.display()
                );
            }
        }
        cluster.agree().await;
    }
    tally.print();
    println!(
        "{done} rounds, {acknowledged} acknowledged writes, {events} events; none lost, none \
         invented, no stale read"
    );
    let unreached = tally.unreached();
    assert!(
        done < ALL_POINTS || unreached.is_empty(),
        "never reached: {unreached:?}"
    );
}
