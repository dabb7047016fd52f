//! Migrates an etcd under writes: what a follower costs it, how far the follower lags, and how long writes pause.

use std::time::{Duration, Instant};

use e2e::{
    Kind,
    client::channel,
    migration::{Migration, successors},
    process::Memory,
};
use proto::etcdserverpb::kv_client::KvClient;
use tokio::{sync::watch, time::sleep};

use crate::{
    Arguments,
    cluster::{Cluster, half_compressible_put, put},
    report::{Report, median},
    workload::{self, Workload},
};

/// The names for `--only`, each with the number of members.
pub const PARTS: [(&str, usize); 2] = [("one", 1), ("three", 3)];
/// The size of each value of the store.
const VALUE_BYTES: usize = 2000;
/// The clients that write as fast as etcd can.
const FULL_LOAD_CLIENTS: usize = 256;
/// The pause between two puts of the client that measures the cut-over.
const PROBE_INTERVAL: Duration = Duration::from_millis(5);
const STATUS_INTERVAL: Duration = Duration::from_millis(200);
/// The limits: the longest pause of writes in seconds, and the source's CPU per put relative to that without a follower.
const MAX_PAUSE_SECONDS: f64 = 5.0;
const MAX_SOURCE_CPU_RATIO: f64 = 1.1;

/// Measures a store of `megabytes` on one member and on three. Returns whether all limits are met.
pub async fn run(report: &mut Report, arguments: &Arguments, megabytes: u64) -> bool {
    report.print_baseline_version();
    for (name, members) in PARTS {
        if arguments.selects(name) {
            measure(report, arguments, megabytes, members).await;
        }
    }
    report.conclude("the migration meets its limits")
}

async fn measure(report: &mut Report, arguments: &Arguments, megabytes: u64, members: usize) {
    let cluster = Cluster::start(Kind::Etcd, members, VALUE_BYTES).await;
    let keys = megabytes * 1_000_000 / VALUE_BYTES as u64;
    cluster
        .fill_with("data/", keys, half_compressible_put)
        .await;
    report.print(&format!(
        "{members} member(s), {megabytes} MB in {keys} keys"
    ));

    let began = Instant::now();
    let quota = vec![crate::cluster::QUOTA_FLAG.to_owned()];
    let followers = successors(cluster.servers()).into_iter();
    let followers = followers
        .map(|member| member.with_flags(quota.clone()))
        .collect();
    let mut migration = Migration::start(cluster.folder(), cluster.servers(), followers);
    wait_until_current(&migration, &cluster).await;
    report.print(&format!(
        "  first equal hash after {:.1} s",
        began.elapsed().as_secs_f64()
    ));

    let (gaps, output) = measure_cutover(&cluster, &mut migration).await;
    let announced = output
        .lines()
        .find(|line| line.starts_with("Writes were paused"));
    report.print(&format!("  {}", announced.unwrap()));
    report.print(&format!(
        "  longest times without a write, with hashes: {gaps:.2?}"
    ));
    report.check_limit(
        "the longest pause of writes, in seconds",
        gaps[0].as_secs_f64(),
        MAX_PAUSE_SECONDS,
    );
    drop((migration, cluster));

    measure_full_load(report, arguments, members).await;
}

/// Waits until all followers have had an equal hash, and have the source's revision.
async fn wait_until_current(migration: &Migration, cluster: &Cluster) {
    let revision = cluster.revision().await;
    let is_current = |status: &serde_json::Value| {
        status["comparedRevision"].is_i64() && status["revision"].as_i64() >= Some(revision)
    };
    while migration
        .statuses()
        .iter()
        .filter(|status| is_current(status))
        .count()
        < migration.new.len()
    {
        sleep(STATUS_INTERVAL).await;
    }
}

/// Cuts over while one client writes. Returns its three longest times without a write, and the command's output.
async fn measure_cutover(cluster: &Cluster, migration: &mut Migration) -> (Vec<Duration>, String) {
    let mut kv = KvClient::new(channel(cluster.url()));
    let (stop, is_stopped) = watch::channel(false);
    let probe = tokio::spawn(async move {
        let mut gaps = Vec::new();
        let mut written_at = Instant::now();
        loop {
            let is_last = *is_stopped.borrow();
            if kv.put(put("probe/", 0, VALUE_BYTES)).await.is_ok() {
                gaps.push(written_at.elapsed());
                written_at = Instant::now();
                if is_last {
                    return gaps;
                }
            }
            sleep(PROBE_INTERVAL).await;
        }
    });

    let output = tokio::task::block_in_place(|| migration.cut_over(cluster.servers()));
    stop.send_replace(true);
    let mut gaps = probe.await.unwrap();
    gaps.sort_by(|a, b| b.cmp(a));
    gaps.truncate(3);
    (gaps, output)
}

/// Alternates full load on two equal clusters, of which one is followed.
async fn measure_full_load(report: &mut Report, arguments: &Arguments, members: usize) {
    let alone = Cluster::start(Kind::Etcd, members, crate::cluster::VALUE_BYTES).await;
    let followed = Cluster::start(Kind::Etcd, members, crate::cluster::VALUE_BYTES).await;
    let migration = Migration::start(
        followed.folder(),
        followed.servers(),
        successors(followed.servers()),
    );
    wait_until_current(&migration, &followed).await;
    let memory = Memory::of(migration.new[0].pid());

    let (mut cpu_ratios, mut rates, mut lags) = (Vec::new(), Vec::new(), Vec::new());
    let duration = arguments.round_duration();
    for _ in 0..arguments.rounds() {
        let without = workload::measure(&alone, Workload::Put, FULL_LOAD_CLIENTS, duration).await;
        let with = workload::measure(&followed, Workload::Put, FULL_LOAD_CLIENTS, duration).await;
        let revision = followed.revision().await;
        let statuses = migration.statuses();
        lags.extend(
            statuses
                .iter()
                .map(|status| revision - status["revision"].as_i64().unwrap()),
        );
        cpu_ratios.push(with.cpu_micros_per_unit / without.cpu_micros_per_unit);
        rates.push(with.per_second);
        wait_until_current(&migration, &followed).await;
    }

    report.print(&format!(
        "  at {:.0} puts per second: at most {} revisions behind after a turn, a follower's peak {} MiB, source CPU {cpu_ratios:.2?}",
        median(rates.into_iter()),
        lags.iter().max().unwrap(),
        memory.peak() >> 20
    ));
    let cpu_ratio = median(cpu_ratios.into_iter());
    report.check_limit(
        "the source's CPU per put, with : without followers",
        cpu_ratio,
        MAX_SOURCE_CPU_RATIO,
    );
}
