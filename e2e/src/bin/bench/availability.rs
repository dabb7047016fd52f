//! What etcd's Go client sees of lasting faults in a cluster of three, with default settings and no retries of its own.

use std::{process::Command, thread, time::Duration};

use e2e::{
    Kind,
    availability::{Bed, Fault, HANG, Outcome, unix_millis},
    client::status,
    tool,
};

use crate::{Arguments, report::Report};

/// How long a fault is measured, and how long its last requests may then take.
pub const SECONDS: u64 = 25;
const LAST_REQUESTS: Duration = Duration::from_secs(8);
/// A slower request or event makes its second a bad one.
const GOOD_MILLIS: u64 = 250;
const KINDS: [&str; 5] = ["put", "get", "watch0", "watch1", "watch2"];
/// The number of points that are measured at once. They mostly wait.
const PARALLEL_POINTS: usize = 2;
const TARGETS: [(&str, &[usize]); 3] = [("leader", &[0]), ("follower", &[1]), ("all", &[0, 1, 2])];

struct Point {
    name: String,
    members: &'static [usize],
    fault: Fault,
}

fn points() -> Vec<Point> {
    let delays = [10, 100, 400, 700, 2000]
        .map(|millis| (format!("sync-{millis}ms"), Fault::SlowSyncs(millis)));
    let others = [
        ("hang", HANG),
        ("loss-5", Fault::LostPackets(5)),
        ("loss-30", Fault::LostPackets(30)),
        ("one-way", Fault::OneWay),
        ("cpu-10", Fault::Throttled(10)),
        ("kill", Fault::Killed),
    ];
    let faults = [
        delays.to_vec(),
        others
            .map(|(name, fault)| (name.to_owned(), fault))
            .to_vec(),
    ]
    .concat();
    let mut points = Vec::new();
    for (target, members) in TARGETS {
        for (name, fault) in &faults {
            if members.len() == 1 || matches!(fault, Fault::SlowSyncs(_)) {
                points.push(Point {
                    name: format!("{target}-{name}"),
                    members,
                    fault: *fault,
                });
            }
        }
    }
    points
}

pub fn names() -> Vec<String> {
    points().into_iter().map(|point| point.name).collect()
}

struct Service {
    failed: usize,
    bad_seconds: u64,
    /// The end of the last bad second.
    good_after: u64,
    /// The longest time without a successful put, in milliseconds.
    pause: u64,
    lost_leases: usize,
    elections: u64,
}

fn judge(outcomes: &[Outcome], began: u64, elections: u64) -> Service {
    let end = began + SECONDS * 1000;
    let is_good = |second: u64| {
        let from = began + second * 1000;
        let mut within = outcomes
            .iter()
            .filter(|outcome| (from..from + 1000).contains(&outcome.began));
        KINDS
            .iter()
            .all(|kind| within.clone().any(|outcome| outcome.kind == *kind))
            && within.all(|outcome| outcome.member.is_ok() && outcome.millis <= GOOD_MILLIS)
    };
    let bad: Vec<u64> = (0..SECONDS).filter(|second| !is_good(*second)).collect();

    let puts = outcomes
        .iter()
        .filter(|outcome| outcome.kind == "put" && outcome.member.is_ok());
    let mut put_ends: Vec<u64> = puts
        .map(|put| (put.began + put.millis).clamp(began, end))
        .chain([end])
        .collect();
    put_ends.sort_unstable();
    let failures = outcomes
        .iter()
        .filter(|outcome| outcome.member.is_err() && outcome.began < end);
    let lost_leases = failures
        .clone()
        .filter(|outcome| outcome.kind == "lease")
        .count();
    Service {
        failed: failures.count() - lost_leases,
        bad_seconds: bad.len() as u64,
        good_after: bad.last().map_or(0, |second| second + 1),
        pause: put_ends
            .windows(2)
            .map(|pair| pair[1] - pair[0])
            .max()
            .unwrap_or_default(),
        lost_leases,
        elections,
    }
}

#[tokio::main(flavor = "current_thread")]
async fn measure(kind: Kind, point: &Point) -> Service {
    let mut bed = Bed::start(&[kind; 3], &[]).await;
    let client = bed.start_client(Command::new(tool("clients/go-steady")), &[0, 1, 2]);
    // The other clusters start meanwhile.
    tokio::time::sleep(Duration::from_secs(3)).await;
    let term = status(bed.servers[2].url()).await.raft_term;

    let began = unix_millis();
    for member in point.members {
        bed.inject(*member, point.fault);
    }
    tokio::time::sleep(Duration::from_secs(SECONDS) + LAST_REQUESTS).await;
    let outcomes = client.outcomes();
    bed.heal();
    judge(
        &outcomes,
        began,
        status(bed.servers[2].url()).await.raft_term - term,
    )
}

/// Measures Cairn and etcd at the same time. Returns whether no point is worse than etcd.
pub fn run(report: &mut Report, arguments: &Arguments) -> bool {
    let mut points = points();
    points.retain(|point| arguments.selects(&point.name));
    report.print(&format!(
        "Each fault lasts {SECONDS} s. Each column has Cairn, then etcd."
    ));
    let titles = [
        "failed",
        "bad seconds",
        "good after s",
        "pause in ms",
        "lost leases",
        "elections",
    ];
    report.print(&format!(
        "{:<22}{}",
        "fault",
        titles.map(|title| format!("{title:>14}")).concat()
    ));

    let mut is_never_worse = true;
    for points in points.chunks(PARALLEL_POINTS) {
        thread::scope(|scope| {
            let start = |point| {
                [Kind::Cairn, Kind::Etcd].map(|kind| scope.spawn(move || measure(kind, point)))
            };
            let runs: Vec<_> = points.iter().map(start).collect();
            for (point, run) in points.iter().zip(runs) {
                let [cairn, etcd] = run.map(|thread| thread.join().unwrap());
                let is_worse = cairn.failed > etcd.failed
                    || cairn.bad_seconds > etcd.bad_seconds
                    || cairn.lost_leases > etcd.lost_leases;
                is_never_worse &= !is_worse;
                let [cairn, etcd] = [cairn, etcd].map(|service| {
                    [
                        service.failed as u64,
                        service.bad_seconds,
                        service.good_after,
                        service.pause,
                        service.lost_leases as u64,
                        service.elections,
                    ]
                });
                let columns: Vec<_> = cairn
                    .iter()
                    .zip(etcd)
                    .map(|(cairn, etcd)| format!("{cairn:>8}{etcd:>6}"))
                    .collect();
                report.print(&format!(
                    "{:<22}{}{}",
                    point.name,
                    columns.concat(),
                    if is_worse { "  worse" } else { "" }
                ));
            }
        });
    }
    is_never_worse
}
