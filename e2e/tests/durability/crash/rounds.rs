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

/// The default number of rounds.
const ROUNDS: u64 = 16;
/// With at least this many rounds, every failpoint must be reached.
const ROUNDS_TO_REACH_ALL: u64 = 300;
/// After this many rounds a cluster's history is checked, and a new cluster is bootstrapped.
const ROUNDS_PER_CLUSTER: u64 = 20;
const MEMBERS: usize = 3;
/// How long the load runs before each fault.
const LOAD_BEFORE_FAULT_MS: std::ops::Range<u64> = 150..600;
/// How long a member is paused: longer than the election timeout.
const FAULT_DURATION: Duration = Duration::from_millis(1300);
/// How long a member may take to reach a failpoint.
const FAILPOINT_TIMEOUT: Duration = Duration::from_secs(4);
/// The size of a member's disk in bytes: many times what a cluster writes.
const DISK_BYTES: u64 = 1 << 30;
/// How long anything may take on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// Small WAL segments, so that old ones are soon deleted and members catch up by snapshots. A short election timeout,
/// so that an election does not take most of a round.
const FLAGS: [&str; 4] = [
    "--cairn-wal-segment-bytes=65536",
    "--snapshot-catchup-entries=10",
    "--heartbeat-interval=50",
    "--election-timeout=400",
];

/// Failpoints that any member reaches under load. "Snaphot" is etcd's spelling.
const LOAD_FAILPOINTS: &[&str] = &[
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
const INSTALL_FAILPOINTS: &[&str] = &[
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
const START_FAILPOINTS: &[&str] = &[
    "bootAfterClaim",
    "walBeforeFill",
    "walAfterFill",
    "raftBeforeSave",
    "walAfterSync",
    "beforeApplyOneEntryNormal",
    "beforePublishing",
];

/// The failpoints at which the rounds crash members.
pub fn all_failpoints() -> impl Iterator<Item = &'static str> {
    LOAD_FAILPOINTS
        .iter()
        .chain(INSTALL_FAILPOINTS)
        .chain(START_FAILPOINTS)
        .chain([&SEND_FAILPOINT])
        .copied()
}

/// The fault of a round.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Fault {
    /// SIGKILL for the leader. The next three variants kill a follower, the leader and a follower, or all members.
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
    /// A follower drops the heartbeats that it receives.
    DropHeartbeats,
    /// The leader or a follower crashes at a failpoint.
    CrashLeader,
    CrashFollower,
    /// A member crashes at a failpoint while it starts.
    CrashAtStart,
    /// The receiver or the sender of a snapshot crashes at a failpoint.
    CrashSnapshotReceiver,
    CrashSnapshotSender,
    /// The directory of a received snapshot cannot be synced.
    FailSnapshotSync,
    /// The first member's disk is full for a while.
    FullDisk,
}

/// Each fault with its relative probability.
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
    (Fault::DropHeartbeats, 3),
    (Fault::CrashLeader, 18),
    (Fault::CrashFollower, 16),
    (Fault::CrashAtStart, 5),
    (Fault::CrashSnapshotReceiver, 18),
    (Fault::CrashSnapshotSender, 3),
    (Fault::FailSnapshotSync, 2),
    (Fault::FullDisk, 4),
];

/// How often a failpoint crashed its member, and how often it was enabled. The order compares crashes first.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
struct FailpointCounts {
    crash_count: u64,
    enable_count: u64,
}
/// Counts of the injected faults and the reached failpoints.
#[derive(Default)]
struct Coverage {
    rounds: BTreeMap<Fault, u64>,
    failpoints: BTreeMap<&'static str, FailpointCounts>,
}

impl Coverage {
    fn counts(&self, failpoint: &str) -> FailpointCounts {
        self.failpoints.get(failpoint).copied().unwrap_or_default()
    }

    /// Picks one of the failpoints that were reached least often, and among those one that was enabled least often.
    fn pick_failpoint(&self, failpoints: &[&'static str], rng: &mut StdRng) -> &'static str {
        let lowest_counts = failpoints
            .iter()
            .map(|failpoint| self.counts(failpoint))
            .min();
        let least_covered: Vec<_> = failpoints
            .iter()
            .filter(|failpoint| Some(self.counts(failpoint)) == lowest_counts)
            .collect();
        least_covered.choose(rng).unwrap()
    }

    fn record(&mut self, failpoint: &'static str, was_reached: bool) {
        let counts = self.failpoints.entry(failpoint).or_default();
        counts.enable_count += 1;
        counts.crash_count += u64::from(was_reached);
    }

    fn unreached(&self) -> Vec<&'static str> {
        let mut unreached: Vec<_> = all_failpoints()
            .filter(|failpoint| self.counts(failpoint).crash_count == 0)
            .collect();
        unreached.sort_unstable();
        unreached.dedup();
        unreached
    }

    fn print(&self) {
        for (fault, rounds) in &self.rounds {
            println!("{rounds:5} rounds  {fault:?}");
        }
        for (
            failpoint,
            FailpointCounts {
                crash_count,
                enable_count,
            },
        ) in &self.failpoints
        {
            println!("{crash_count:5} of {enable_count:3}  {failpoint}");
        }
        println!("not reached: {:?}", self.unreached());
    }
}

struct Cluster {
    folder: tempfile::TempDir,
    /// The first member's data volume, which `Fault::FullDisk` fills.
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
        let servers = Server::start_cluster(folder.path(), &members);
        let ids = ids(&servers).await;
        Self {
            folder,
            disk,
            servers,
            ids,
        }
    }

    /// The members as targets of the load, named by their index. The name survives restarts, so the checker notices
    /// if a restart returns a member to an older revision.
    fn targets(&self) -> Arc<Targets> {
        let targets = Arc::new(Targets::default());
        for (number, server) in self.servers.iter().enumerate() {
            targets.set(&number.to_string(), server);
        }
        targets
    }

    /// The index of the leader, according to the member `observer`, which must be running.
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

    /// Waits up to `timeout` for this member to crash at a failpoint. Returns whether it did.
    async fn wait_for_crash(&mut self, member: usize, failpoint: &str, timeout: Duration) -> bool {
        let began = Instant::now();
        while began.elapsed() < timeout {
            if self.servers[member].exit_status().is_some() {
                let log = self.servers[member].log();
                assert_eq!(died_at(&log), Some(failpoint), "another end:\n{log}");
                return true;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        false
    }

    /// Restarts the members that have exited, until all serve. A member may still crash at `expected_failpoint`
    /// meanwhile: on a busy machine it reaches the failpoint late, and exits a while after logging the crash.
    fn restart_exited(&mut self, expected_failpoint: Option<&str>) {
        let began = Instant::now();
        let mut restarted = [false; MEMBERS];
        let is_serving = |server: &mut Server| {
            server.exit_status().is_none() && server.is_ready() && died_at(&server.log()).is_none()
        };
        // The members that the round's fault has already stopped.
        let was_down: Vec<bool> = self
            .servers
            .iter_mut()
            .map(|server| server.exit_status().is_some())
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
                if server.exit_status().is_none() {
                    continue;
                }
                let log = server.log();
                let is_expected = match died_at(&log) {
                    Some(failpoint) => Some(failpoint) == expected_failpoint,
                    None => was_down[member],
                };
                assert!(is_expected && !restarted[member], "{log}");
                restarted[member] = true;
                server.failpoints().at_start("");
                server.relaunch();
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    /// Writes one more key, and checks that all members have the same hash at its revision.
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
        let (first_hash, _, _) = hashes[0];
        let are_equal = hashes.iter().all(|(hash, _, _)| *hash == first_hash);
        assert!(are_equal, "at {revision}: {hashes:x?}");
    }

    /// Injects one fault under load, and returns when all members serve again.
    async fn run_round(&mut self, fault: Fault, rng: &mut StdRng, coverage: &mut Coverage) {
        tokio::time::sleep(Duration::from_millis(
            rng.random_range(LOAD_BEFORE_FAULT_MS),
        ))
        .await;
        let leader = self.leader(0).await;
        let follower = (leader + rng.random_range(1..MEMBERS)) % MEMBERS;
        // The three indexes add up to 0 + 1 + 2, which equals `MEMBERS`.
        let other_follower = MEMBERS - leader - follower;

        let mut enabled_failpoint = None;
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
                let request = MoveLeaderRequest {
                    target_id: self.ids[follower],
                };
                let mut client = MaintenanceClient::new(channel(self.servers[leader].url()));
                // A failed transfer is acceptable: the round only checks that the load stays consistent.
                let _ = client.move_leader(request).await;
            }
            Fault::SlowLeader => {
                let failpoints = self.servers[leader].failpoints();
                failpoints.enable("raftBeforeSave", "sleep(700)");
                tokio::time::sleep(FAULT_DURATION).await;
                self.servers[leader].failpoints().disable("raftBeforeSave");
            }
            Fault::DropHeartbeats => {
                let failpoints = self.servers[follower].failpoints();
                failpoints.enable("raftDropHeartbeat", "return");
                tokio::time::sleep(FAULT_DURATION).await;
                self.servers[follower]
                    .failpoints()
                    .disable("raftDropHeartbeat");
            }
            Fault::CrashLeader => {
                enabled_failpoint = Some(self.crash_under_load(leader, rng, coverage).await)
            }
            Fault::CrashFollower => {
                enabled_failpoint = Some(self.crash_under_load(follower, rng, coverage).await)
            }
            Fault::CrashAtStart => {
                let name = coverage.pick_failpoint(START_FAILPOINTS, rng);
                self.servers[follower].kill();
                let skipped_hits = rng.random_range(0..3);
                self.start_with_crash_failpoint(follower, name, skipped_hits, coverage)
                    .await;
                enabled_failpoint = Some(name);
            }
            Fault::CrashSnapshotReceiver => {
                let name = coverage.pick_failpoint(INSTALL_FAILPOINTS, rng);
                self.kill_until_snapshot_needed(follower, other_follower)
                    .await;
                let skipped_hits = 0;
                self.start_with_crash_failpoint(follower, name, skipped_hits, coverage)
                    .await;
                enabled_failpoint = Some(name);
            }
            Fault::CrashSnapshotSender => {
                self.crash_sender(follower, other_follower, rng, coverage)
                    .await;
                enabled_failpoint = Some(SEND_FAILPOINT);
            }
            Fault::FailSnapshotSync => self.fail_install(follower, other_follower).await,
            Fault::FullDisk => {
                self.disk.fill(0);
                tokio::time::sleep(FAULT_DURATION).await;
                self.disk.clear();
                // A member whose engine failed to write exits at its next disk check.
                tokio::time::sleep(FAULT_DURATION).await;
            }
        }

        self.restart_exited(enabled_failpoint);
        for server in &mut self.servers {
            if let Some(enabled_failpoint) = enabled_failpoint {
                server.failpoints().disable(enabled_failpoint);
            }
        }
        // The failpoint may have been reached just before it was cleared.
        self.restart_exited(enabled_failpoint);
    }

    /// Crashes the leader while it sends a snapshot to `follower`.
    async fn crash_sender(
        &mut self,
        follower: usize,
        other_follower: usize,
        rng: &mut StdRng,
        coverage: &mut Coverage,
    ) {
        self.kill_until_snapshot_needed(follower, other_follower)
            .await;
        let leader = self.leader(other_follower).await;
        // In gofail's syntax, `N*off->panic` skips N hits and crashes at the next.
        let failpoint_setting = format!("{}*off->panic", rng.random_range(0..2));
        self.servers[leader]
            .failpoints()
            .enable(SEND_FAILPOINT, &failpoint_setting);
        self.servers[follower].relaunch();
        let has_crashed = self
            .wait_for_crash(leader, SEND_FAILPOINT, FAILPOINT_TIMEOUT)
            .await;
        coverage.record(SEND_FAILPOINT, has_crashed);
    }

    /// Makes the directory sync fail when `follower` receives a snapshot.
    async fn fail_install(&mut self, follower: usize, other_follower: usize) {
        self.kill_until_snapshot_needed(follower, other_follower)
            .await;
        let failpoint_setting = format!("{SYNC_ERROR_FAILPOINT}=return(\"no\")");
        self.servers[follower]
            .failpoints()
            .at_start(&failpoint_setting);
        self.servers[follower].relaunch();
        let began = Instant::now();
        // The follower exits at the failed sync, unless it catches up from the log and needs no snapshot.
        while self.servers[follower].exit_status().is_none() && began.elapsed() < FAILPOINT_TIMEOUT
        {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        self.servers[follower].failpoints().at_start("");
        self.servers[follower]
            .failpoints()
            .disable(SYNC_ERROR_FAILPOINT);
    }

    /// Pauses a member for `FAULT_DURATION`, and then until `observer`, if given, reports another leader.
    async fn pause(&mut self, member: usize, observer: Option<usize>) {
        self.servers[member].signal("STOP");
        tokio::time::sleep(FAULT_DURATION).await;
        if let Some(observer) = observer {
            let began = Instant::now();
            while self.leader(observer).await == member && began.elapsed() < TIMEOUT {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        }
        self.servers[member].signal("CONT");
    }

    /// Enables a failpoint that the load reaches, and waits for the member to crash. Returns the failpoint's name.
    async fn crash_under_load(
        &mut self,
        member: usize,
        rng: &mut StdRng,
        coverage: &mut Coverage,
    ) -> &'static str {
        let name = coverage.pick_failpoint(LOAD_FAILPOINTS, rng);
        // Sometimes skip the first few hits.
        let failpoint_setting = format!("{}*off->panic", rng.random_range(0..4));
        self.servers[member]
            .failpoints()
            .enable(name, &failpoint_setting);
        let has_crashed = self.wait_for_crash(member, name, FAILPOINT_TIMEOUT).await;
        coverage.record(name, has_crashed);
        name
    }

    /// Kills a member, and waits until `observer` has truncated its log three times. The member then needs a snapshot.
    async fn kill_until_snapshot_needed(&mut self, member: usize, observer: usize) {
        self.servers[member].kill();
        let truncations = |server: &Server| server.log().matches("compacted Raft logs").count();
        let before = truncations(&self.servers[observer]);
        let began = Instant::now();
        while truncations(&self.servers[observer]) < before + 3
            && began.elapsed() < 2 * FAILPOINT_TIMEOUT
        {
            tokio::time::sleep(10 * POLL_INTERVAL).await;
        }
    }

    /// Starts a member that crashes at the failpoint `name`, after passing it `skipped_hits` times.
    async fn start_with_crash_failpoint(
        &mut self,
        member: usize,
        name: &'static str,
        skipped_hits: u64,
        coverage: &mut Coverage,
    ) {
        let failpoint_setting = format!("{name}={skipped_hits}*off->panic");
        self.servers[member]
            .failpoints()
            .at_start(&failpoint_setting);
        self.servers[member].relaunch();
        let has_crashed = self.wait_for_crash(member, name, FAILPOINT_TIMEOUT).await;
        self.servers[member].failpoints().at_start("");
        coverage.record(name, has_crashed);
    }
}

/// Options for the load. Its values are long enough to fill a WAL segment every few writes.
fn workload_options(seed: u64) -> Options {
    Options {
        clients: 9,
        value_bytes: 3000,
        seed,
        ..Options::default()
    }
}

fn draw_fault(rng: &mut StdRng) -> Fault {
    let (fault, _) = FAULTS.choose_weighted(rng, |(_, weight)| *weight).unwrap();
    *fault
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cluster_stays_consistent_through_fault_rounds() {
    let rounds = setting("CAIRN_ROUNDS", ROUNDS);
    let seed = setting("CAIRN_SEED", 1);
    println!("CAIRN_ROUNDS={rounds} CAIRN_SEED={seed}");
    let mut rng = StdRng::seed_from_u64(seed);
    let mut coverage = Coverage::default();

    let mut rounds_done = 0;
    let mut acknowledged_writes = 0;
    let mut events = 0;
    while rounds_done < rounds {
        let mut cluster = Cluster::bootstrap().await;
        let load = Load::start(cluster.targets(), workload_options(rng.random())).await;
        for _ in 0..ROUNDS_PER_CLUSTER.min(rounds - rounds_done) {
            let fault = draw_fault(&mut rng);
            let began = Instant::now();
            cluster.run_round(fault, &mut rng, &mut coverage).await;
            *coverage.rounds.entry(fault).or_default() += 1;
            rounds_done += 1;
            println!("round {rounds_done}: {fault:?}, {:?}", began.elapsed());
        }

        let history = load.history().await;
        match checker::check(&history) {
            Ok(summary) => {
                println!("{summary:?}");
                acknowledged_writes += summary.writes;
                events += summary.events;
            }
            Err(violation) => {
                let kept = cluster.folder.keep();
                panic!(
                    "after round {rounds_done}, data in {}: {violation}",
                    kept.display()
                );
            }
        }
        cluster.assert_hashes_agree().await;
    }

    coverage.print();
    println!(
        "{rounds_done} rounds, {acknowledged_writes} acknowledged writes, {events} events; none lost, none \
         invented, no stale read"
    );
    let unreached = coverage.unreached();
    assert!(
        rounds_done < ROUNDS_TO_REACH_ALL || unreached.is_empty(),
        "never reached: {unreached:?}"
    );
}
