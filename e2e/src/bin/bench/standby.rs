//! A standby 80 ms away: its lag beside that of `etcdctl make-mirror`, what it costs the primary, and how long a
//! switchover and a forced promotion take.

use std::{
    process::Command,
    time::{Duration, Instant},
};

use e2e::{
    Etcdctl, Kind, Link, Process, client::channel, etcdctl::assert_success, sites::Site, tool,
};
use proto::{
    cairnpb::{FollowRequest, journal_client::JournalClient},
    etcdserverpb::{RangeRequest, kv_client::KvClient},
};
use tokio::{
    sync::watch,
    task::{JoinSet, block_in_place},
    time::{MissedTickBehavior, interval, sleep, timeout},
};

use crate::{
    Arguments,
    cluster::{Cluster, QUOTA_FLAG, VALUE_BYTES, half_compressible_put, put},
    migration::PARTS,
    report::{Measurement, Report, median},
};

const ROUND_TRIP: Duration = Duration::from_millis(80);
const WRITES_PER_SECOND: u32 = 5000;
/// Each of these clients writes its share of that rate.
const WRITERS: u32 = 100;
/// The size of each value with which the store is filled.
const FILL_VALUE_BYTES: usize = 2000;
/// The pause between two requests of the clients that measure the lag and the pauses.
const PROBE_INTERVAL: Duration = Duration::from_millis(5);
/// A copy that has not caught up this long after a turn is not waited for.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(10);
/// The limits, in seconds.
const MAX_LAG: f64 = 1.0;
const MAX_SWITCHOVER_PAUSE: f64 = 5.0;
const MAX_PROMOTION_TIME: f64 = 10.0;

/// Measures a store of `megabytes` on one member for each site, and on three. Returns whether all limits are met.
pub async fn run(report: &mut Report, arguments: &Arguments, megabytes: u64) -> bool {
    report.print_baseline_version();
    for (name, members) in PARTS {
        if arguments.selects(name) {
            report.print(&format!("{members} member(s) at each site, {megabytes} MB"));
            measure_standby(report, arguments, megabytes, members).await;
            measure_mirror(report, arguments, members).await;
        }
    }
    report.conclude("the standby meets its limits")
}

async fn measure_standby(
    report: &mut Report,
    arguments: &Arguments,
    megabytes: u64,
    members: usize,
) {
    let folder = tempfile::tempdir().unwrap();
    let mut west = Site::new(folder.path(), "west", members);
    let to_west = Link::to(&west.urls, ROUND_TRIP);
    let flags = [
        "--cairn-site=east".to_owned(),
        format!("--cairn-remote={}", to_west.endpoints()),
    ];
    let mut primary = Cluster::start_with(Kind::Cairn, members, FILL_VALUE_BYTES, &flags).await;
    let keys = megabytes * 1_000_000 / FILL_VALUE_BYTES as u64;
    primary
        .fill_with("data/", keys, half_compressible_put)
        .await;
    let mut east = Site::new(folder.path(), "east", 0);
    east.urls = primary
        .servers()
        .iter()
        .map(|server| server.url().to_owned())
        .collect();
    let to_east = Link::to(&east.urls, ROUND_TRIP);

    let began = Instant::now();
    west.launch_standby(&[
        QUOTA_FLAG.to_owned(),
        format!("--cairn-remote={}", to_east.endpoints()),
    ]);
    wait_until_compared(&west).await;
    report.print(&format!(
        "  first equal hash after {:.1} s",
        began.elapsed().as_secs_f64()
    ));
    primary.wait_until_idle().await;

    // The turns without a standby are those in which it is stopped. It catches up before its own.
    let [mut alone, mut read, mut followed] = [const { Vec::new() }; 3];
    let mut lags = Vec::new();
    for _ in 0..arguments.rounds() {
        west.servers.iter().for_each(|server| server.signal("STOP"));
        to_east.set_cut(true);
        alone.push(write_at_fixed_rate(&primary, arguments.round_duration()).await);
        read.push(write_beside_readers(&primary, arguments.round_duration()).await);
        to_east.set_cut(false);
        west.servers.iter().for_each(|server| server.signal("CONT"));
        block_in_place(|| west.wait_until_following(&east, "journal"));
        let (measurement, turn_lags) =
            measure_lag(&primary, &west.urls[0], arguments.round_duration()).await;
        followed.push(measurement);
        lags.extend(turn_lags);
    }
    for (name, turns) in [
        ("without a standby", &alone),
        ("with readers of the journal that keep nothing", &read),
        ("with the standby on the same cores and disk", &followed),
    ] {
        let p99s: Vec<f64> = turns.iter().map(|turn| turn.p99_millis).collect();
        report.print(&format!(
            "  {name}: {:.0} puts per second, {:.0} µs of CPU for each, p99 {:.1} ms of the turns {p99s:.1?}",
            median(turns.iter().map(|turn| turn.per_second)),
            median(turns.iter().map(|turn| turn.cpu_micros_per_unit)),
            median(p99s.iter().copied()),
        ));
    }
    report.print(&format!(
        "  median lag: {:.2} s",
        median(lags.iter().copied())
    ));
    report_seconds(
        report,
        "the longest lag",
        lags.into_iter().fold(0.0, f64::max),
        MAX_LAG,
    );

    let pause = measure_pause(&east, &west, || drop(west.run_ok("standby switchover"))).await;
    report_seconds(
        report,
        "the pause of writes in a switchover",
        pause,
        MAX_SWITCHOVER_PAUSE,
    );

    wait_until_compared(&east).await;
    let abandon = format!(
        "standby promote --abandon={}",
        west.statuses()[0]["clusterId"].as_str().unwrap()
    );
    // A lost site refuses no connection, so each question to it must time out.
    west.servers.iter().for_each(|server| server.signal("STOP"));
    let time = measure_pause(&west, &east, || drop(east.run_ok(&abandon))).await;
    report_seconds(
        report,
        "the time until a forced promotion serves",
        time,
        MAX_PROMOTION_TIME,
    );
    west.servers.iter_mut().for_each(e2e::Server::kill);
    primary.stop();
}

fn report_seconds(report: &mut Report, what: &str, seconds: f64, limit: f64) {
    report.print(&format!("  {what}: {seconds:.2} s"));
    report.check_limit(&format!("{what}, in seconds"), seconds, limit);
}

/// A large store needs longer than tests wait.
async fn wait_until_compared(standby: &Site) {
    let is_compared =
        |status: &&serde_json::Value| status["comparedRevision"] != 0 && status["differs"] == false;
    while standby.statuses().iter().filter(is_compared).count() < standby.urls.len() {
        sleep(Duration::from_millis(500)).await;
    }
}

/// Mirrors an etcd into a distant one, and prints the lag and what the copy lacks.
async fn measure_mirror(report: &mut Report, arguments: &Arguments, members: usize) {
    let source = Cluster::start(Kind::Etcd, members, VALUE_BYTES).await;
    let copy = Cluster::start(Kind::Etcd, members, VALUE_BYTES).await;
    let [at_source, at_copy] =
        [&source, &copy].map(|cluster| Etcdctl::new(&tool("etcdctl"), cluster.url()));
    for command in [
        "lease grant 600",
        "user add ann:secret",
        "put old 1",
        "put old 2",
    ] {
        assert_success(at_source.run(&command.split(' ').collect::<Vec<_>>()));
    }

    // It runs beside the copy, where each of its writes is quickest.
    let link = Link::to(&[source.url().to_owned()], ROUND_TRIP);
    let flags = ["make-mirror", "--endpoints", &link.endpoints(), copy.url()];
    let _mirror = Process::spawn(
        Command::new(tool("etcdctl")),
        &copy.folder().join("mirror.log"),
        &flags,
        &[],
    );
    while copy.revision().await == 1 {
        sleep(PROBE_INTERVAL).await;
    }
    let keeps = [
        ("revisions", "get old -wfields", "ModRevision"),
        ("leases", "lease list", "found"),
        ("users", "user list", ""),
    ];
    let keeps = keeps.map(|(what, command, needle)| {
        let [theirs, ours] = [&at_source, &at_copy].map(|etcdctl| {
            let output = etcdctl.run(&command.split(' ').collect::<Vec<_>>()).output;
            output
                .lines()
                .find(|line| line.contains(needle))
                .map(str::to_owned)
        });
        format!("{what}: {}", if theirs == ours { "kept" } else { "lost" })
    });

    let duration = arguments.round_duration() * arguments.rounds() as u32;
    let (measurement, lags) = measure_lag(&source, copy.url(), duration).await;
    let (sent, arrived) = (source.revision().await, copy.revision().await);
    report.print(&format!(
        "  etcdctl make-mirror at {:.0} puts per second for {duration:?}: lag at least {:.1} s, {arrived} of {sent} revisions; {}",
        measurement.per_second,
        lags.into_iter().fold(0.0, f64::max),
        keeps.join(", ")
    ));
}

async fn write_at_fixed_rate(cluster: &Cluster, duration: Duration) -> Measurement {
    let (began, cpu_before) = (Instant::now(), cluster.cpu_seconds());
    let mut writers = JoinSet::new();
    for writer in 0..WRITERS {
        let mut kv = cluster.kv(writer as usize);
        writers.spawn(async move {
            let period = Duration::from_secs(1) * WRITERS / WRITES_PER_SECOND;
            sleep(period * writer / WRITERS).await;
            let mut ticks = interval(period);
            ticks.set_missed_tick_behavior(MissedTickBehavior::Burst);
            let mut latencies = Vec::new();
            while began.elapsed() < duration {
                ticks.tick().await;
                let sent_at = Instant::now();
                kv.put(put("load/", writer.into(), VALUE_BYTES))
                    .await
                    .unwrap();
                latencies.push(sent_at.elapsed().as_secs_f64());
            }
            latencies
        });
    }
    let latencies = writers.join_all().await.concat();
    let count = latencies.len() as f64;
    Measurement::of(
        latencies,
        count,
        began.elapsed(),
        cluster.cpu_seconds() - cpu_before,
    )
}

/// Writes for one turn, while each member sends its journal to a reader. That is the primary's share of a standby.
async fn write_beside_readers(cluster: &Cluster, duration: Duration) -> Measurement {
    let mut readers = JoinSet::new();
    for server in cluster.servers() {
        let mut journal = JournalClient::new(channel(server.url()));
        let mut responses = journal
            .follow(FollowRequest::default())
            .await
            .unwrap()
            .into_inner();
        readers.spawn(async move { while let Ok(Some(_)) = responses.message().await {} });
    }
    let measurement = write_at_fixed_rate(cluster, duration).await;
    assert!(readers.try_join_next().is_none(), "a journal has ended");
    measurement
}

/// Writes for one turn. Also returns the seconds from the acknowledgement of some writes until the copy shows them.
async fn measure_lag(
    source: &Cluster,
    copy_url: &str,
    duration: Duration,
) -> (Measurement, Vec<f64>) {
    let mut copy = KvClient::new(channel(copy_url));
    let probe = async {
        let (began, mut lags) = (Instant::now(), Vec::new());
        while began.elapsed() < duration {
            let mark = put("mark/", rand::random::<u32>().into(), 1);
            let read = RangeRequest {
                key: mark.key.clone(),
                serializable: true,
                ..RangeRequest::default()
            };
            source.kv(0).put(mark).await.unwrap();
            let written_at = Instant::now();
            let arrives = async {
                while copy.range(read.clone()).await.unwrap().into_inner().count == 0 {
                    sleep(PROBE_INTERVAL).await;
                }
            };
            let _ = timeout(duration + CATCH_UP_TIMEOUT, arrives).await;
            lags.push(written_at.elapsed().as_secs_f64());
        }
        lags
    };
    tokio::join!(write_at_fixed_rate(source, duration), probe)
}

/// Changes the primary while one client tries both sites in turn. Returns its longest time without a write, in seconds.
async fn measure_pause(old: &Site, new: &Site, change: impl FnOnce()) -> f64 {
    let mut clients = [old, new].map(|site| KvClient::new(channel(&site.urls[0])));
    let (stop, is_stopped) = watch::channel(false);
    let probe = tokio::spawn(async move {
        let (mut written_at, mut longest) = (Instant::now(), Duration::ZERO);
        loop {
            let is_last = *is_stopped.borrow();
            let written = timeout(
                Duration::from_millis(250),
                clients[0].put(put("probe/", 0, VALUE_BYTES)),
            )
            .await;
            if matches!(written, Ok(Ok(_))) {
                longest = longest.max(written_at.elapsed());
                written_at = Instant::now();
                if is_last {
                    return longest.as_secs_f64();
                }
            } else {
                clients.reverse();
            }
            sleep(PROBE_INTERVAL).await;
        }
    });
    block_in_place(change);
    stop.send_replace(true);
    probe.await.unwrap()
}
