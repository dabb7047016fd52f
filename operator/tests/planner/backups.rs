//! `status.backup` and the condition BackupHealthy follow the archiver's report.

use contract::backup::{Problem, Report};
use crds::status::condition::BACKUP_HEALTHY;
use planner::{observed::Observed, plan::Step};
use serde_json::{from_value, json};

use super::{
    picture::{ago, healthy_cluster},
    settled,
};

/// The window of a healthy cluster, in milliseconds. It has no whole second.
const WINDOW: (i64, i64) = (10_200, 10_800);

fn backed_up() -> Observed {
    let mut seen = settled(healthy_cluster(3)).0;
    let backup = json!({ "volume": { "claimName": "backups" }, "baseInterval": "1h" });
    seen.spec.backup = from_value(backup).unwrap();
    seen.spec.network_policy.enabled = false;
    seen.network_policy = None;
    seen.backups.archiver = Some((Default::default(), true));
    seen.backups.report = Some(Report {
        cluster_id: seen.status.cluster_id.clone().unwrap(),
        recoverable_from: Some(WINDOW.0),
        recoverable_to: Some(WINDOW.1),
        last_base: Some(ago(20).as_millisecond()),
        listed: Some(1),
        ..Report::default()
    });
    settled(seen).0
}

fn report(seen: &mut Observed) -> &mut Report {
    seen.backups.report.as_mut().unwrap()
}

fn add_problem(seen: &mut Observed, reason: &str) {
    report(seen).problems.push(Problem {
        reason: reason.into(),
        message: "it fails".into(),
    });
}

fn window(seen: &Observed) -> Option<(i64, i64)> {
    let backup = seen.status.backup.clone()?;
    let (from, to) = backup.recoverable_from.zip(backup.recoverable_to)?;
    Some((from.0.as_millisecond(), to.0.as_millisecond()))
}

/// The status was written a moment ago, and in half of the runs a step is due. Neither delays bad news.
#[test]
fn the_status_never_promises_more_than_the_report() {
    type Row = (fn(&mut Observed), &'static str, Option<(i64, i64)>);
    let rows: [Row; 8] = [
        (|_| {}, "Archiving", Some(WINDOW)),
        (
            |seen| add_problem(seen, "StoreFailing"),
            "StoreFailing",
            Some(WINDOW),
        ),
        (
            |seen| {
                add_problem(seen, "ArchiveLost");
                report(seen).recoverable_from = None;
            },
            "ArchiveLost",
            None,
        ),
        (
            |seen| report(seen).recoverable_from = None,
            "AwaitingBase",
            None,
        ),
        (
            |seen| report(seen).recoverable_from = Some(10_500),
            "Archiving",
            Some((10_500, 10_800)),
        ),
        (
            |seen| report(seen).recoverable_to = Some(10_500),
            "Archiving",
            Some((10_200, 10_500)),
        ),
        (
            |seen| *report(seen) = Report::default(),
            "AwaitingBase",
            None,
        ),
        (|seen| seen.backups.report = None, "ArchiverStarting", None),
    ];
    for (row, (change, reason, expected)) in rows.into_iter().enumerate() {
        for is_step_due in [false, true] {
            let mut seen = backed_up();
            change(&mut seen);
            seen.peer_service = Some(!is_step_due);
            let (seen, step) = settled(seen);
            assert_eq!(step == Step::ApplyPeerService, is_step_due);
            let healthy = seen.status.condition(BACKUP_HEALTHY).unwrap();
            assert_eq!(
                (&*healthy.reason, window(&seen)),
                (reason, expected),
                "row {row}"
            );
            assert_eq!(healthy.status == "True", reason == "Archiving", "row {row}");
        }
    }
}

#[test]
fn the_next_base_stays_due_while_the_archiver_is_down_but_not_in_hibernation() {
    let next = |seen| {
        settled(seen)
            .0
            .status
            .backup
            .unwrap()
            .next_base
            .map(|at| at.0)
    };
    let mut seen = backed_up();
    seen.backups.report = None;
    assert_eq!(next(seen.clone()), Some(ago(-40)));
    seen.spec.hibernated = true;
    assert_eq!(next(seen), None);
}
