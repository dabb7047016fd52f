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
    Metric,
    cluster::{Cluster, VALUE_BYTES, half_compressible_put},
    report::{Report, median},
    workload::{self, Workload},
};

/// Bytes of a value in the large store, about as in Kubernetes.
const LARGE_VALUE_BYTES: usize = 2000;
/// Maximum memory of the archiver while it archives, in MiB.
const MAX_ARCHIVING_MIB: f64 = 100.0;
/// Maximum memory of a verification, in MiB.
const MAX_VERIFYING_MIB: f64 = 300.0;
/// Maximum ratio of the leader's CPU time per put with an archiver to that without one. Throughput is not checked,
/// because here the archiver shares the cores with the leader.
const MAX_LEADER_CPU_RATIO: f64 = 1.1;
/// How long to wait after the last write, so that the archiver has written all entries that it has read.
const ARCHIVER_CATCH_UP_TIME: Duration = Duration::from_secs(10);
/// The write rate that fills the store. At twice this rate, an archiver that shares two cores with the member and the
/// client falls behind, and the archived log has a gap.
const FILL_BYTES_PER_SECOND: usize = 50_000_000;
/// The write rate while the archiver takes a base backup under load.
const LOAD_BYTES_PER_SECOND: usize = 20_000_000;
/// The number of puts in each transaction of a [`SteadyLoad`].
const PUTS_PER_TXN: usize = 100;
const BYTES_PER_TXN: usize = PUTS_PER_TXN * LARGE_VALUE_BYTES;
/// Several transactions may be in flight, so that one slow commit does not lower the write rate.
const MAX_TXNS_IN_FLIGHT: usize = 8;
const POLL_INTERVAL: Duration = Duration::from_millis(10);
const ARCHIVE_FLAGS: &str = "--archive=archive --encryption-key-file=key --scratch-dir=.";

/// The duration and the peak memory of a command.
struct CommandUsage {
    seconds: f64,
    peak_mib: f64,
}

/// A temporary working directory for one archive and its encryption key.
struct ArchiveFolder {
    folder: tempfile::TempDir,
}

impl ArchiveFolder {
    fn new() -> Self {
        let folder = tempfile::tempdir().unwrap();
        // The key is 32 zero bytes in base64.
        fs::write(folder.path().join("key"), "A".repeat(43) + "=").unwrap();
        Self { folder }
    }

    /// Starts a program in this directory. `arguments` are separated by spaces.
    fn spawn(&self, program: &Path, arguments: &str) -> Process {
        let mut command = Command::new(program);
        command.current_dir(&self.folder);
        let arguments: Vec<&str> = arguments.split(' ').collect();

        let extra_env = [];
        Process::spawn(
            command,
            &self.folder.path().join("log"),
            &arguments,
            &extra_env,
        )
    }

    fn spawn_archiver(&self, cluster: &Cluster) -> Process {
        let arguments = format!(
            "backup run {ARCHIVE_FLAGS} --verify=false --endpoints={}",
            cluster.url()
        );
        self.spawn(&program(Kind::Cairn), &arguments)
    }

    /// Starts an archiver, and waits until it has archived its first base backup.
    fn start_archiver_and_wait(&self, cluster: &Cluster) -> Process {
        let mut archiver = self.spawn_archiver(cluster);
        archiver.wait_for("archived a base");
        archiver
    }

    /// Runs a command, which must succeed. Deletes any data directory that it has restored.
    fn measure(&self, program: &Path, arguments: &str) -> CommandUsage {
        let began = Instant::now();
        let mut process = self.spawn(program, arguments);
        let mut peak_mib = 0.0;
        while process.is_running() {
            peak_mib = process.peak_mib().unwrap_or(peak_mib);
            std::thread::sleep(POLL_INTERVAL);
        }

        let seconds = began.elapsed().as_secs_f64();
        assert!(process.wait_for_exit().success(), "{}", process.log());
        let restored = self.folder.path().join("restored");
        if restored.exists() {
            fs::remove_dir_all(restored).unwrap();
        }
        CommandUsage { seconds, peak_mib }
    }
}

/// Writes at a fixed rate.
struct SteadyLoad {
    ticks: Interval,
    in_flight: JoinSet<()>,
}

impl SteadyLoad {
    fn new(bytes_per_second: usize) -> Self {
        let period = Duration::from_secs_f64(BYTES_PER_TXN as f64 / bytes_per_second as f64);
        Self {
            ticks: tokio::time::interval(period),
            in_flight: JoinSet::new(),
        }
    }

    /// Waits until the next transaction is due, and sends it in the background. It puts the keys from `first_key` on.
    async fn write(&mut self, cluster: &Cluster, prefix: &str, first_key: u64) {
        self.ticks.tick().await;
        if self.in_flight.len() == MAX_TXNS_IN_FLIGHT {
            self.in_flight.join_next().await.unwrap().unwrap();
        }
        let puts = (first_key..).take(PUTS_PER_TXN).map(|key| RequestOp {
            request: Some(Request::RequestPut(half_compressible_put(
                prefix,
                key,
                LARGE_VALUE_BYTES,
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

/// How often the archiver has logged that it missed entries of the member's log.
fn count_gaps(archiver: &Process) -> usize {
    archiver.log().matches("entries are missing").count()
}

/// Measures each backup and snapshot command, of Cairn and of etcd, on a store with `megabytes` of values.
pub async fn measure_commands(report: &mut Report, megabytes: u64) {
    let keys = megabytes * 1_000_000 / LARGE_VALUE_BYTES as u64;
    report.print(&format!(
        "{keys} keys with {megabytes} MB of values; each command runs once"
    ));

    // Prints one row of the table, and returns its peak memory for the limits below.
    let mut print_and_get_peak_mib =
        |name: &str, CommandUsage { seconds, peak_mib }: CommandUsage| {
            let speed = megabytes as f64 / seconds;
            report.print(&format!(
                "{name:<36} {seconds:>7.1} s {speed:>6.0} MB/s {peak_mib:>6.0} MiB"
            ));
            peak_mib
        };

    // Fill the store while an archiver runs, so that all data is in the archived log.
    let member_count = 1;
    let archive_folder = ArchiveFolder::new();
    let cairn = program(Kind::Cairn);
    let cluster = Cluster::start(Kind::Cairn, member_count, LARGE_VALUE_BYTES).await;
    let mut archiver = archive_folder.start_archiver_and_wait(&cluster);

    let began = Instant::now();
    let mut load = SteadyLoad::new(FILL_BYTES_PER_SECOND);
    for first_key in (0..keys).step_by(PUTS_PER_TXN) {
        load.write(&cluster, "many/", first_key).await;
    }
    load.in_flight.join_all().await;
    let seconds = began.elapsed().as_secs_f64();

    tokio::time::sleep(ARCHIVER_CATCH_UP_TIME).await;
    let archiving_mib = print_and_get_peak_mib(
        "cairn backup run, during the fill",
        CommandUsage {
            seconds,
            peak_mib: archiver.peak_mib().unwrap(),
        },
    );
    archiver.signal("TERM");
    archiver.wait_for_exit();
    // With a gap in the archive, the first restore below would not replay the whole log.
    assert_eq!(count_gaps(&archiver), 0, "the archiver fell behind");

    // Restore from the log. Then take a new base backup, and restore from that.
    let measure_backup_command = |arguments: &str| {
        archive_folder.measure(&cairn, &format!("backup {arguments} {ARCHIVE_FLAGS}"))
    };
    print_and_get_peak_mib(
        "cairn backup restore, from the log",
        measure_backup_command("restore --data-dir=restored"),
    );
    let base_mib = print_and_get_peak_mib(
        "cairn backup now",
        measure_backup_command(&format!("now --endpoints={}", cluster.url())),
    );
    print_and_get_peak_mib(
        "cairn backup restore, from a base",
        measure_backup_command("restore --data-dir=restored"),
    );
    let verifying_mib =
        print_and_get_peak_mib("cairn backup verify", measure_backup_command("verify"));
    // Delete the archive to make room on the disk for the snapshot file, which is twice the size of all stored values.
    drop(archive_folder);

    let archive_folder = ArchiveFolder::new();
    let save_arguments =
        |cluster: &Cluster| format!("snapshot save saved.db --endpoints={}", cluster.url());
    let restore_arguments = "snapshot restore saved.db --data-dir=restored";
    print_and_get_peak_mib(
        "cairn snapshot save",
        archive_folder.measure(&cairn, &save_arguments(&cluster)),
    );
    print_and_get_peak_mib(
        "cairn snapshot restore",
        archive_folder.measure(&cairn, restore_arguments),
    );

    drop(archive_folder);
    let under_load = measure_base_under_load(&cluster).await;
    let under_load_mib =
        print_and_get_peak_mib("a base of backup run, under load", under_load.usage);
    drop(cluster);

    // For comparison, run etcd's own tools on an etcd with the same amount of data.
    let cluster = Cluster::start(Kind::Etcd, member_count, LARGE_VALUE_BYTES).await;
    let archive_folder = ArchiveFolder::new();
    cluster
        .fill_with("many/", keys, half_compressible_put)
        .await;
    print_and_get_peak_mib(
        "etcdctl snapshot save, of etcd",
        archive_folder.measure(&tool("etcdctl"), &save_arguments(&cluster)),
    );
    drop(cluster);
    print_and_get_peak_mib(
        "etcdutl snapshot restore",
        archive_folder.measure(&tool("etcdutl"), restore_arguments),
    );

    report.print(&format!(
        "the load beside that base wrote {:.1} MB/s; the archive has {} gaps",
        under_load.megabytes_per_second, under_load.archive_gaps
    ));
    report.check_limit("gaps under load", under_load.archive_gaps as f64, 0.0);
    let peak_archiving_mib = archiving_mib.max(base_mib).max(under_load_mib);
    report.check_limit("MiB while archiving", peak_archiving_mib, MAX_ARCHIVING_MIB);
    report.check_limit("MiB while verifying", verifying_mib, MAX_VERIFYING_MIB);
}

/// The measurements of an archiver that takes a base backup under write load.
struct BaseBackupUnderLoad {
    usage: CommandUsage,
    /// The write rate that the load reached.
    megabytes_per_second: f64,
    archive_gaps: usize,
}

/// Starts an archiver under a steady write load and waits for its first base backup. The archiver must keep up with
/// the log meanwhile.
async fn measure_base_under_load(cluster: &Cluster) -> BaseBackupUnderLoad {
    let archive_folder = ArchiveFolder::new();
    let mut archiver = archive_folder.spawn_archiver(cluster);
    let mut load = SteadyLoad::new(LOAD_BYTES_PER_SECOND);

    let began = Instant::now();
    let mut written_bytes = 0;
    while !archiver.log().contains("archived a base") {
        assert!(archiver.is_running(), "{}", archiver.log());
        // Every transaction overwrites the same keys.
        let first_key = 0;
        load.write(cluster, "load/", first_key).await;
        written_bytes += BYTES_PER_TXN;
    }
    load.in_flight.join_all().await;

    let seconds = began.elapsed().as_secs_f64();
    tokio::time::sleep(ARCHIVER_CATCH_UP_TIME).await;
    BaseBackupUnderLoad {
        usage: CommandUsage {
            seconds,
            peak_mib: archiver.peak_mib().unwrap(),
        },
        megabytes_per_second: written_bytes as f64 / 1e6 / seconds,
        archive_gaps: count_gaps(&archiver),
    }
}

/// Measures what an archiver costs the leader: compares puts on two single-member clusters, one with an archiver.
pub async fn measure_leader(report: &mut Report, rounds: u64, round_duration: Duration) {
    const WITHOUT_ARCHIVER: usize = 0;
    const WITH_ARCHIVER: usize = 1;
    const CLIENTS: usize = 256;

    let member_count = 1;
    let start_cluster = || Cluster::start(Kind::Cairn, member_count, VALUE_BYTES);
    let clusters = [start_cluster().await, start_cluster().await];
    let archive_folder = ArchiveFolder::new();
    let _archiver = archive_folder.start_archiver_and_wait(&clusters[WITH_ARCHIVER]);

    let measure = async |index: usize| {
        workload::measure(&clusters[index], Workload::Put, CLIENTS, round_duration).await
    };
    let measurements = workload::take_turns(
        rounds,
        async || measure(WITHOUT_ARCHIVER).await,
        async || measure(WITH_ARCHIVER).await,
    )
    .await;

    let mut print_ratio = |name: &str, metric: Metric| {
        let [without, with] = measurements
            .each_ref()
            .map(|measurements| median(measurements.iter().map(metric)));
        let ratio = with / without;
        report.print(&format!("put-256, {name:<8} {without:>9.1} without an archiver {with:>9.1} with one {ratio:>6.2}"));
        ratio
    };

    print_ratio("per s", |measurement| measurement.per_second);
    print_ratio("p99 ms", |measurement| measurement.p99_millis);
    let cpu_ratio = print_ratio("cpu us", |measurement| measurement.cpu_micros_per_unit);
    report.check_limit(
        "the leader's CPU with an archiver",
        cpu_ratio,
        MAX_LEADER_CPU_RATIO,
    );
}

/// Reports whether all limits are met.
pub fn print_verdict(report: &mut Report) -> bool {
    report.conclude(&format!(
        "at most {MAX_ARCHIVING_MIB} MiB to archive, {MAX_VERIFYING_MIB} MiB to verify, and {MAX_LEADER_CPU_RATIO} times the leader's CPU per put"
    ))
}
