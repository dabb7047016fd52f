//! The twin test on fixed schedules: what etcd's Go client with all endpoints sees of lasting faults in a cluster of three.

use std::{thread, time::Duration};

use e2e::availability::{
    Fault, HANG,
    schedule::{PlannedClient, PlannedFault, Route, Schedule},
    score::Measure,
    twin,
};

use crate::{Arguments, report::Report};

/// How long a fault lasts.
pub const SECONDS: u64 = 25;
/// The number of points that are measured at once. They mostly wait.
const PARALLEL_POINTS: usize = 2;
const TARGETS: [(&str, &[usize]); 3] = [("leader", &[0]), ("follower", &[1]), ("all", &[0, 1, 2])];
const COLUMNS: [(&str, Measure); 5] = [
    ("failed", Measure::Failed),
    ("bad seconds", Measure::BadSeconds),
    ("pause in ms", Measure::Pause),
    ("lost", Measure::Lost),
    ("connections", Measure::Connections),
];

fn schedule(members: &[usize], fault: Fault) -> Schedule {
    let planned = |member: &usize| PlannedFault {
        member: *member,
        fault,
        from: 0,
        rhythm: None,
    };
    Schedule {
        voters: 3,
        seconds: SECONDS,
        faults: members.iter().map(planned).collect(),
        clients: vec![PlannedClient {
            route: Route::All,
            is_far: false,
            interval: Duration::from_millis(50),
            is_ordered: false,
        }],
        ..Schedule::default()
    }
}

fn points() -> Vec<(String, Schedule)> {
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
                points.push((format!("{target}-{name}"), schedule(members, *fault)));
            }
        }
    }
    points
}

pub fn names() -> Vec<String> {
    points().into_iter().map(|(name, _)| name).collect()
}

/// Reports the first run of each point. Returns whether no point is repeatedly worse than etcd.
pub fn run(report: &mut Report, arguments: &Arguments) -> bool {
    let mut points = points();
    points.retain(|(name, _)| arguments.selects(name));
    report.print(&format!(
        "Each fault lasts {SECONDS} s. Each column has Cairn, then etcd."
    ));
    let titles = COLUMNS.map(|(title, _)| format!("{title:>14}"));
    report.print(&format!("{:<22}{}", "fault", titles.concat()));

    let mut is_never_worse = true;
    for points in points.chunks(PARALLEL_POINTS) {
        thread::scope(|scope| {
            let runs: Vec<_> = points
                .iter()
                .map(|(_, schedule)| scope.spawn(|| twin::compare(schedule)))
                .collect();
            for ((name, _), run) in points.iter().zip(runs) {
                let comparison = run.join().unwrap();
                let columns = COLUMNS.map(|(_, measure)| {
                    let (cairn, etcd) = (&comparison.cairn, &comparison.etcd);
                    format!("{:>8}{:>6}", cairn.total(measure), etcd.total(measure))
                });
                let mut line = format!("{name:<22}{}", columns.concat());
                for subject in comparison.repeated.keys() {
                    is_never_worse = false;
                    line += &format!("  worse: {subject}");
                }
                report.print(&line);
            }
        });
    }
    is_never_worse
}
