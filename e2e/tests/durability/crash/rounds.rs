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
const ROUNDS_TO_REACH_ALL: u64 = 300;
/// Rounds for each cluster. Then its history is checked, and a new cluster is bootstrapped.
const ROUNDS_PER_CLUSTER: u64 = 20;
const MEMBERS: usize = 3;
/// Load before a fault.
const LOAD_BEFORE_FAULT_MS: std::ops::Range<u64> = 150..600;
/// How long a member is paused: longer than the election timeout.
const PAUSE: Duration = Duration::from_millis(1300);
/// How long a member may take to reach a failpoint.
const FAILPOINT_TIMEOUT: Duration = Duration::from_secs(4);
/// The size of a member's disk in bytes: many times what a cluster writes.
const DISK_BYTES: u64 = 1 << 30;
/// How long anything may take on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(10);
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
const DURING_INSTALL: &[&str] = &[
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
const SEND_FAILPOINT: &str = "snapBeforeSendPiece";
/// The failpoint that injects a fatal error when a snapshot arrives.
const SYNC_ERROR_FAILPOINT: &str = "snapDBDirSyncError";
/// Failpoints that every start reaches.
const DURING_START: &[&str] = &[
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
    UNDER_LOAD
        .iter()
        .chain(DURING_INSTALL)
        .chain(DURING_START)
        .chain([&SEND_FAILPOINT])
        .copied()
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
    TerminateLeader,
    /// A leadership transfer.
    MoveLeader,
    /// The leader waits before each write of its log.
    SlowLeader,
    /// A follower drops the messages of the other members.
    DropMessages,
    /// The leader or a follower crashes at a failpoint.
    CrashLeader,
    CrashFollower,
    /// A member crashes at a failpoint while it starts.
    CrashAtStart,
    /// The receiver or the sender of a snapshot crashes at a failpoint.
    CrashAtInstall,
    CrashAtSend,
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
    (Fault::TerminateLeader, 3),
    (Fault::MoveLeader, 2),
    (Fault::SlowLeader, 3),
    (Fault::DropMessages, 3),
    (Fault::CrashLeader, 18),
    (Fault::CrashFollower, 16),
    (Fault::CrashAtStart, 5),
    (Fault::CrashAtInstall, 18),
    (Fault::CrashAtSend, 3),
    (Fault::FailedInstall, 2),
    (Fault::FullDisk, 4),
];

/// Counts of the injected faults and the reached failpoints.
#[derive(Default)]
struct Coverage {
    rounds: BTreeMap<Fault, u64>,
    /// How often each failpoint was set, and how often it crashed its member.
    points: BTreeMap<&'static str, (u64, u64)>,
}

impl Coverage {
    /// Picks one of the least reached failpoints, and among those the least tried.
    fn pick_failpoint(&self, points: &[&'static str], rng: &mut StdRng) -> &'static str {
        let rank = |point: &&'static str| {
            let (tried, reached) = self.points.get(point).copied().unwrap_or_default();
            (reached, tried)
        };
        let least = points.iter().map(rank).min();
        let least: Vec<_> = points
            .iter()
            .filter(|point| Some(rank(point)) == least)
            .collect();
        least.choose(rng).unwrap()
    }

    fn record(&mut self, point: &'static str, reached: bool) {
        let (tried, hit) = self.points.entry(point).or_default();
        *tried += 1;
        *hit += u64::from(reached);
    }

    fn unreached(&self) -> Vec<&'static str> {
        let reached = |point: &&str| self.points.get(point).is_some_and(|(_, hit)| *hit > 0);
        let mut unreached: Vec<_> = points().filter(|point| !reached(point)).collect();
        unreached.sort_unstable();
        unreached.dedup();
        unreached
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
    async fn bootstrap() -> Self {
        let folder = tempfile::tempdir().unwrap();
        let disk = Volume::new(DISK_BYTES);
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

    /// The leader, according to the serving member `observer`.
    async fn leader(&self, observer: usize) -> usize {
        let url = self.servers[observer].url();
        let began = Instant::now();
        loop {
            let leader = status(url).await.leader;
            if let Some(member) = self.ids.iter().position(|id| *id == leader) {
                return member;
            }
            assert!(began.elapsed() < TIMEOUT, "no leader");
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Waits up to `limit` for this member to crash at a failpoint. Returns whether it did.
    async fn wait_for_crash(&mut self, member: usize, point: &str, limit: Duration) -> bool {
        let began = Instant::now();
        while began.elapsed() < limit {
            if self.servers[member].ended().is_some() {
                let log = self.servers[member].log();
                assert_eq!(died_at(&log), Some(point), "another end:\n{log}");
                return true;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        false
    }

    /// Restarts the members that have exited, until all serve. On a busy machine a member reaches the `expected` failpoint
    /// late, and takes a while to exit after it has logged its crash.
    fn restart_exited(&mut self, expected: Option<&str>) {
        let began = Instant::now();
        let mut restarted = [false; MEMBERS];
        let is_serving = |server: &mut Server| {
            server.ended().is_none() && server.is_ready() && died_at(&server.log()).is_none()
        };
        // The members that this round has ended, in whichever way.
        let was_down: Vec<bool> = self
            .servers
            .iter_mut()
            .map(|server| server.ended().is_some())
            .collect();

        while let Some(member) = self
            .servers
            .iter_mut()
            .position(|server| !is_serving(server))
        {
            assert!(
                began.elapsed() < TIMEOUT,
                "not ready:\n{}",
                self.servers[member].log()
            );
            for (member, server) in self.servers.iter_mut().enumerate() {
                if server.ended().is_none() {
                    continue;
                }
                let log = server.log();
                let is_expected =
                    died_at(&log).map_or(was_down[member], |point| Some(point) == expected);
                assert!(is_expected && !restarted[member], "{log}");
                restarted[member] = true;
                server.failpoints().at_start("");
                server.relaunch();
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    async fn assert_hashes_agree(&self) {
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
            let hash = eventually("hash", async || client.hash_kv(request).await)
                .await
                .into_inner();
            hashes.push((hash.hash, hash.hash_revision, hash.compact_revision));
        }
        let are_equal = hashes.iter().all(|hash| hash.0 == hashes[0].0);
        assert!(are_equal, "at {revision}: {hashes:x?}");
    }

    async fn run_round(&mut self, fault: Fault, rng: &mut StdRng, coverage: &mut Coverage) {
        tokio::time::sleep(Duration::from_millis(
            rng.random_range(LOAD_BEFORE_FAULT_MS),
        ))
        .await;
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
            Fault::TerminateLeader => {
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
                let failpoints = self.servers[leader].failpoints();
                failpoints.enable("raftBeforeSave", "sleep(700)");
                tokio::time::sleep(PAUSE).await;
                self.servers[leader].failpoints().disable("raftBeforeSave");
            }
            Fault::DropMessages => {
                let failpoints = self.servers[follower].failpoints();
                failpoints.enable("raftDropHeartbeat", "return");
                tokio::time::sleep(PAUSE).await;
                self.servers[follower]
                    .failpoints()
                    .disable("raftDropHeartbeat");
            }
            Fault::CrashLeader => point = Some(self.crash_under_load(leader, rng, coverage).await),
            Fault::CrashFollower => {
                point = Some(self.crash_under_load(follower, rng, coverage).await)
            }
            Fault::CrashAtStart => {
                let name = coverage.pick_failpoint(DURING_START, rng);
                self.servers[follower].kill();
                self.start_crashing(follower, name, rng.random_range(0..3), coverage)
                    .await;
                point = Some(name);
            }
            Fault::CrashAtInstall => {
                let name = coverage.pick_failpoint(DURING_INSTALL, rng);
                self.fall_behind(follower, third).await;
                self.start_crashing(follower, name, 0, coverage).await;
                point = Some(name);
            }
            Fault::CrashAtSend => {
                self.crash_sender(follower, third, rng, coverage).await;
                point = Some(SEND_FAILPOINT);
            }
            Fault::FailedInstall => self.fail_install(follower, third).await,
            Fault::FullDisk => {
                self.disk.fill(0);
                tokio::time::sleep(PAUSE).await;
                self.disk.clear();
                // A member whose engine failed to write exits at its next disk check.
                tokio::time::sleep(PAUSE).await;
            }
        }

        self.restart_exited(point);
        for server in &mut self.servers {
            if let Some(point) = point {
                server.failpoints().disable(point);
            }
        }
        // The failpoint may have been reached just before it was cleared.
        self.restart_exited(point);
    }

    /// Crashes the leader while it sends a snapshot to `follower`.
    async fn crash_sender(
        &mut self,
        follower: usize,
        third: usize,
        rng: &mut StdRng,
        coverage: &mut Coverage,
    ) {
        self.fall_behind(follower, third).await;
        let leader = self.leader(third).await;
        let terms = format!("{}*off->panic", rng.random_range(0..2));
        self.servers[leader]
            .failpoints()
            .enable(SEND_FAILPOINT, &terms);
        self.servers[follower].relaunch();
        let has_crashed = self
            .wait_for_crash(leader, SEND_FAILPOINT, FAILPOINT_TIMEOUT)
            .await;
        coverage.record(SEND_FAILPOINT, has_crashed);
    }

    /// Lets the directory sync fail when `follower` receives a snapshot.
    async fn fail_install(&mut self, follower: usize, third: usize) {
        self.fall_behind(follower, third).await;
        let terms = format!("{SYNC_ERROR_FAILPOINT}=return(\"no\")");
        self.servers[follower].failpoints().at_start(&terms);
        self.servers[follower].relaunch();
        let began = Instant::now();
        // It may have caught up from the log instead.
        while self.servers[follower].ended().is_none() && began.elapsed() < FAILPOINT_TIMEOUT {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        self.servers[follower].failpoints().at_start("");
        self.servers[follower]
            .failpoints()
            .disable(SYNC_ERROR_FAILPOINT);
    }

    /// Pauses a member until another one is the leader, or for a fixed time.
    async fn pause(&mut self, member: usize, other: Option<usize>) {
        self.servers[member].signal("STOP");
        let began = Instant::now();
        while began.elapsed() < PAUSE {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        if let Some(other) = other {
            let began = Instant::now();
            while self.leader(other).await == member && began.elapsed() < TIMEOUT {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        }
        self.servers[member].signal("CONT");
    }

    /// Sets a failpoint that crashes this member under load.
    async fn crash_under_load(
        &mut self,
        member: usize,
        rng: &mut StdRng,
        coverage: &mut Coverage,
    ) -> &'static str {
        let name = coverage.pick_failpoint(UNDER_LOAD, rng);
        // Sometimes skip the first few hits.
        let terms = format!("{}*off->panic", rng.random_range(0..4));
        self.servers[member].failpoints().enable(name, &terms);
        let has_crashed = self.wait_for_crash(member, name, FAILPOINT_TIMEOUT).await;
        coverage.record(name, has_crashed);
        name
    }

    /// Keeps a member down until the others have truncated the entries that it needs.
    async fn fall_behind(&mut self, member: usize, other: usize) {
        self.servers[member].kill();
        let truncations = |server: &Server| server.log().matches("compacted Raft logs").count();
        let before = truncations(&self.servers[other]);
        let began = Instant::now();
        while truncations(&self.servers[other]) < before + 3
            && began.elapsed() < 2 * FAILPOINT_TIMEOUT
        {
            tokio::time::sleep(10 * POLL_INTERVAL).await;
        }
    }

    /// Starts a member with a failpoint that crashes it.
    async fn start_crashing(
        &mut self,
        member: usize,
        name: &'static str,
        skip: u64,
        coverage: &mut Coverage,
    ) {
        let terms = format!("{name}={skip}*off->panic");
        self.servers[member].failpoints().at_start(&terms);
        self.servers[member].relaunch();
        let has_crashed = self.wait_for_crash(member, name, FAILPOINT_TIMEOUT).await;
        self.servers[member].failpoints().at_start("");
        coverage.record(name, has_crashed);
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

fn draw_fault(rng: &mut StdRng) -> Fault {
    FAULTS
        .choose_weighted(rng, |(_, weight)| *weight)
        .unwrap()
        .0
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cluster_stays_consistent_through_fault_rounds() {
    let rounds = setting("CAIRN_ROUNDS", ROUNDS);
    let seed = setting("CAIRN_SEED", 1);
    println!("CAIRN_ROUNDS={rounds} CAIRN_SEED={seed}");
    let mut rng = StdRng::seed_from_u64(seed);
    let mut coverage = Coverage::default();

    let mut done = 0;
    let mut acknowledged = 0;
    let mut events = 0;
    while done < rounds {
        let mut cluster = Cluster::bootstrap().await;
        let load = Load::start(cluster.targets(), options(rng.random())).await;
        for _ in 0..ROUNDS_PER_CLUSTER.min(rounds - done) {
            let fault = draw_fault(&mut rng);
            let began = Instant::now();
            cluster.run_round(fault, &mut rng, &mut coverage).await;
            *coverage.rounds.entry(fault).or_default() += 1;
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
        cluster.assert_hashes_agree().await;
    }

    coverage.print();
    println!(
        "{done} rounds, {acknowledged} acknowledged writes, {events} events; none lost, none \
         invented, no stale read"
    );
    let unreached = coverage.unreached();
    assert!(
        done < ROUNDS_TO_REACH_ALL || unreached.is_empty(),
        "never reached: {unreached:?}"
    );
}
