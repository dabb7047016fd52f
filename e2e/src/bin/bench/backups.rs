//! Measures backups: the speed and memory of each command compared with etcd's snapshots, and the overhead of an
//! archiver on a busy leader.

use std::{
    fs,
    path::Path,
    process::Command,
    time::{Duration, Instant},
};

use e2e::{Kind, Process, program, tool};
use proto::etcdserverpb::{RequestOp, TxnRequest, request_op::Request};
use tokio::{task::JoinSet, time::Interval};

use crate::{
    Figure,
    cluster::{Cluster, VALUE_BYTES, half_random_put},
    report::{Report, median},
    workload::{self, Workload},
};

/// Bytes of a value in the large store, about as in Kubernetes.
const LARGE_VALUE: usize = 2000;
/// Maximum memory of the archiver while it archives, in MiB.
const MAX_ARCHIVING_MIB: f64 = 100.0;
/// Maximum memory of a verification, in MiB.
const MAX_VERIFYING_MIB: f64 = 300.0;
/// Maximum CPU time per put on the leader with an archiver, as a multiple of that without. Throughput has no limit,
/// because here the archiver shares the cores with the leader.
const MAX_LEADER_CPU_RATIO: f64 = 1.1;
/// Time in which the archiver writes all that it has read.
const ARCHIVER_LAG: Duration = Duration::from_secs(10);
/// Bytes a second with which the store is filled. An archiver that shares two cores with the member and the client falls
/// behind at twice that, and the log would have a gap.
const FILL_BYTES_PER_SECOND: usize = 50_000_000;
/// Bytes a second that the cluster writes while a base is taken under load.
const LOAD_BYTES_PER_SECOND: usize = 20_000_000;
/// Puts of one transaction of both loads.
const LOAD_PUTS: usize = 100;
const LOAD_TXN_BYTES: usize = LOAD_PUTS * LARGE_VALUE;
/// Transactions that may be in flight, so that one slow commit does not lower the rate.
const LOAD_IN_FLIGHT: usize = 8;
const POLL_INTERVAL: Duration = Duration::from_millis(10);
const ARCHIVE: &str = "--archive=archive --encryption-key-file=key --scratch-dir=.";

/// A working directory with a key, for one archive.
struct Workspace(tempfile::TempDir);

impl Workspace {
    fn new() -> Self {
        let folder = tempfile::tempdir().unwrap();
        fs::write(folder.path().join("key"), "A".repeat(43) + "=").unwrap();
        Self(folder)
    }

    fn spawn(&self, program: &Path, arguments: &str) -> Process {
        let mut command = Command::new(program);
        command.current_dir(&self.0);
        let arguments: Vec<&str> = arguments.split(' ').collect();

        Process::spawn(command, &self.0.path().join("log"), &arguments, &[])
    }

    fn spawn_archiver(&self, cluster: &Cluster) -> Process {
        let arguments = format!(
            "backup run {ARCHIVE} --verify=false --endpoints={}",
            cluster.url()
        );
        self.spawn(&program(Kind::Cairn), &arguments)
    }

    fn start_archiver(&self, cluster: &Cluster) -> Process {
        let mut archiver = self.spawn_archiver(cluster);
        archiver.wait_for("archived a base");
        archiver
    }

    /// Runs a command to its end. Returns its seconds and its peak memory in MiB.
    fn measure(&self, program: &Path, arguments: &str) -> (f64, f64) {
        let began = Instant::now();
        let mut process = self.spawn(program, arguments);
        let mut peak = 0.0;
        while process.is_running() {
            peak = process.peak_mib().unwrap_or(peak);
            std::thread::sleep(POLL_INTERVAL);
        }

        let seconds = began.elapsed().as_secs_f64();
        assert!(process.wait_end().success(), "{}", process.log());
        let restored = self.0.path().join("restored");
        if restored.exists() {
            fs::remove_dir_all(restored).unwrap();
        }
        (seconds, peak)
    }
}

/// Writes at a fixed rate.
struct SteadyLoad {
    ticks: Interval,
    in_flight: JoinSet<()>,
}

impl SteadyLoad {
    fn new(bytes_per_second: usize) -> Self {
        let period = Duration::from_secs_f64(LOAD_TXN_BYTES as f64 / bytes_per_second as f64);
        Self {
            ticks: tokio::time::interval(period),
            in_flight: JoinSet::new(),
        }
    }

    /// Starts the next transaction when it is due.
    async fn write(&mut self, cluster: &Cluster, prefix: &str, first_key: u64) {
        self.ticks.tick().await;
        if self.in_flight.len() == LOAD_IN_FLIGHT {
            self.in_flight.join_next().await.unwrap().unwrap();
        }
        let puts = (first_key..).take(LOAD_PUTS).map(|key| RequestOp {
            request: Some(Request::RequestPut(half_random_put(
                prefix,
                key,
                LARGE_VALUE,
            ))),
        });
        let request = TxnRequest {
            success: puts.collect(),
            ..TxnRequest::default()
        };
        let mut kv = cluster.kv(0);
        self.in_flight
            .spawn(async move { drop(kv.txn(request).await.unwrap()) });
    }
}

fn count_gaps(archiver: &Process) -> usize {
    archiver.log().matches("entries are missing").count()
}

/// Measures each command on a store with `megabytes` of values.
pub async fn measure_commands(report: &mut Report, megabytes: u64) {
    let keys = megabytes * 1_000_000 / LARGE_VALUE as u64;
    report.print(&format!(
        "{keys} keys with {megabytes} MB of values; each command runs once"
    ));

    let mut print_row = |name: &str, (seconds, peak): (f64, f64)| {
        let speed = megabytes as f64 / seconds;
        report.print(&format!(
            "{name:<36} {seconds:>7.1} s {speed:>6.0} MB/s {peak:>6.0} MiB"
        ));
        peak
    };

    let workspace = Workspace::new();
    let cairn = program(Kind::Cairn);
    let cluster = Cluster::start(Kind::Cairn, 1, LARGE_VALUE).await;
    let mut archiver = workspace.start_archiver(&cluster);

    let began = Instant::now();
    let mut load = SteadyLoad::new(FILL_BYTES_PER_SECOND);
    for first_key in (0..keys).step_by(LOAD_PUTS) {
        load.write(&cluster, "many/", first_key).await;
    }
    load.in_flight.join_all().await;
    let seconds = began.elapsed().as_secs_f64();

    tokio::time::sleep(ARCHIVER_LAG).await;
    let archiving_mib = print_row(
        "cairn backup run, during the fill",
        (seconds, archiver.peak_mib().unwrap()),
    );
    archiver.signal("TERM");
    archiver.wait_end();
    // Otherwise the first restore would not replay all of the log.
    assert_eq!(count_gaps(&archiver), 0, "the archiver fell behind");

    let backup =
        |arguments: &str| workspace.measure(&cairn, &format!("backup {arguments} {ARCHIVE}"));
    print_row(
        "cairn backup restore, from the log",
        backup("restore --data-dir=restored"),
    );
    let base_mib = print_row(
        "cairn backup now",
        backup(&format!("now --endpoints={}", cluster.url())),
    );
    print_row(
        "cairn backup restore, from a base",
        backup("restore --data-dir=restored"),
    );
    let verifying_mib = print_row("cairn backup verify", backup("verify"));
    // A snapshot is twice as large as its values. What is no longer needed is deleted early, to save disk space.
    drop(workspace);

    let workspace = Workspace::new();
    let save = |cluster: &Cluster| format!("snapshot save saved.db --endpoints={}", cluster.url());
    let restore = "snapshot restore saved.db --data-dir=restored";
    print_row(
        "cairn snapshot save",
        workspace.measure(&cairn, &save(&cluster)),
    );
    print_row("cairn snapshot restore", workspace.measure(&cairn, restore));

    drop(workspace);
    let loaded = measure_base_under_load(&cluster).await;
    let under_load_mib = print_row(
        "a base of backup run, under load",
        (loaded.seconds, loaded.peak_mib),
    );
    drop(cluster);

    let cluster = Cluster::start(Kind::Etcd, 1, LARGE_VALUE).await;
    let workspace = Workspace::new();
    cluster.fill_with("many/", keys, half_random_put).await;
    print_row(
        "etcdctl snapshot save, of etcd",
        workspace.measure(&tool("etcdctl"), &save(&cluster)),
    );
    drop(cluster);
    print_row(
        "etcdutl snapshot restore",
        workspace.measure(&tool("etcdutl"), restore),
    );

    report.print(&format!(
        "the load beside that base wrote {:.1} MB/s; the archive has {} gaps",
        loaded.megabytes_per_second, loaded.gaps
    ));
    report.check_limit("gaps under load", loaded.gaps as f64, 0.0);
    let archiving_mib = archiving_mib.max(base_mib).max(under_load_mib);
    report.check_limit("MiB while archiving", archiving_mib, MAX_ARCHIVING_MIB);
    report.check_limit("MiB while verifying", verifying_mib, MAX_VERIFYING_MIB);
}

/// The result of an archiver under write load.
struct BaseUnderLoad {
    seconds: f64,
    peak_mib: f64,
    megabytes_per_second: f64,
    gaps: usize,
}

/// Starts an archiver under a steady load and waits for its first base. The archiver must keep up with the log
/// meanwhile.
async fn measure_base_under_load(cluster: &Cluster) -> BaseUnderLoad {
    let workspace = Workspace::new();
    let mut archiver = workspace.spawn_archiver(cluster);
    let mut load = SteadyLoad::new(LOAD_BYTES_PER_SECOND);

    let began = Instant::now();
    let mut written = 0;
    while !archiver.log().contains("archived a base") {
        assert!(archiver.is_running(), "{}", archiver.log());
        load.write(cluster, "load/", 0).await;
        written += LOAD_TXN_BYTES;
    }
    load.in_flight.join_all().await;

    let seconds = began.elapsed().as_secs_f64();
    tokio::time::sleep(ARCHIVER_LAG).await;
    BaseUnderLoad {
        seconds,
        peak_mib: archiver.peak_mib().unwrap(),
        megabytes_per_second: written as f64 / 1e6 / seconds,
        gaps: count_gaps(&archiver),
    }
}

/// Measures puts on two members in turns. One of them has an archiver.
pub async fn measure_leader(report: &mut Report, rounds: u64, time: Duration) {
    let start = || Cluster::start(Kind::Cairn, 1, VALUE_BYTES);
    let clusters = [start().await, start().await];
    let workspace = Workspace::new();
    let _archiver = workspace.start_archiver(&clusters[1]);

    let mut turns = [Vec::new(), Vec::new()];
    for round in 0..rounds {
        for index in if round % 2 == 0 { [0, 1] } else { [1, 0] } {
            turns[index].push(workload::turn(&clusters[index], Workload::Put, 256, time).await);
        }
    }

    let mut compare = |name: &str, figure: Figure| {
        let [without, with] = turns
            .each_ref()
            .map(|turns| median(turns.iter().map(figure)));
        let ratio = with / without;
        report.print(&format!("put-256, {name:<8} {without:>9.1} without an archiver {with:>9.1} with one {ratio:>6.2}"));
        ratio
    };

    compare("per s", |turn| turn.per_second);
    compare("p99 ms", |turn| turn.p99_millis);
    let cpu = compare("cpu us", |turn| turn.cpu_micros);
    report.check_limit(
        "the leader's CPU with an archiver",
        cpu,
        MAX_LEADER_CPU_RATIO,
    );
}

/// Reports whether all limits are met.
pub fn print_verdict(report: &mut Report) -> bool {
    report.conclude(&format!(
        "at most {MAX_ARCHIVING_MIB} MiB to archive, {MAX_VERIFYING_MIB} MiB to verify, and {MAX_LEADER_CPU_RATIO} times the leader's CPU per put"
    ))
}
