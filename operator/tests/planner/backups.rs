//! `status.backup` and the condition BackupHealthy follow the archiver's report.

use contract::backup::{Problem, Report};
use crds::status::condition::BACKUP_HEALTHY;
use planner::{observed::Observed, plan::Step};
use serde_json::{from_value, json};

use crate::planner::{
    generate::{healthy_cluster, in_minutes, minutes_ago},
    plan_until_stable,
};

/// The window of a healthy cluster, in milliseconds. It has no whole second.
const WINDOW: (i64, i64) = (10_200, 10_800);

fn cluster_with_backups() -> Observed {
    let mut observed = plan_until_stable(healthy_cluster(3)).0;
    let backup = json!({ "volume": { "claimName": "backups" }, "baseInterval": "1h" });
    observed.spec.backup = from_value(backup).unwrap();
    observed.spec.network_policy.enabled = false;
    observed.network_policy = None;
    observed.backups.archiver = Some((Default::default(), true));
    observed.backups.report = Some(Report {
        cluster_id: observed.status.cluster_id.clone().unwrap(),
        recoverable_from: Some(WINDOW.0),
        recoverable_to: Some(WINDOW.1),
        last_base: Some(minutes_ago(20).as_millisecond()),
        listed: Some(1),
        ..Report::default()
    });
    plan_until_stable(observed).0
}

fn report_of(observed: &mut Observed) -> &mut Report {
    observed.backups.report.as_mut().unwrap()
}

fn add_problem(observed: &mut Observed, reason: &str) {
    report_of(observed).problems.push(Problem {
        reason: reason.into(),
        message: "it fails".into(),
    });
}

fn recovery_window(observed: &Observed) -> Option<(i64, i64)> {
    let backup = observed.status.backup.clone()?;
    let (from, to) = backup.recoverable_from.zip(backup.recoverable_to)?;
    Some((from.0.as_millisecond(), to.0.as_millisecond()))
}

/// The status was written a moment ago, and in half of the runs a step is due. Neither delays bad news.
#[test]
fn status_never_promises_more_than_report() {
    // A change of the archiver's report, the expected reason of BackupHealthy, and the expected recovery window.
    type Row = (fn(&mut Observed), &'static str, Option<(i64, i64)>);
    let rows: [Row; 8] = [
        (|_| {}, "Archiving", Some(WINDOW)),
        (
            |observed| add_problem(observed, "StoreFailing"),
            "StoreFailing",
            Some(WINDOW),
        ),
        (
            |observed| {
                add_problem(observed, "ArchiveLost");
                report_of(observed).recoverable_from = None;
            },
            "ArchiveLost",
            None,
        ),
        (
            |observed| report_of(observed).recoverable_from = None,
            "AwaitingBase",
            None,
        ),
        (
            |observed| report_of(observed).recoverable_from = Some(10_500),
            "Archiving",
            Some((10_500, 10_800)),
        ),
        (
            |observed| report_of(observed).recoverable_to = Some(10_500),
            "Archiving",
            Some((10_200, 10_500)),
        ),
        (
            |observed| *report_of(observed) = Report::default(),
            "AwaitingBase",
            None,
        ),
        (
            |observed| observed.backups.report = None,
            "ArchiverStarting",
            None,
        ),
    ];

    for (row, (change, reason, expected)) in rows.into_iter().enumerate() {
        for is_step_due in [false, true] {
            let mut observed = cluster_with_backups();
            change(&mut observed);
            observed.peer_service = Some(!is_step_due);
            let (observed, step) = plan_until_stable(observed);
            assert_eq!(step == Step::ApplyPeerService, is_step_due);
            let healthy = observed.status.condition(BACKUP_HEALTHY).unwrap();
            assert_eq!(
                (&*healthy.reason, recovery_window(&observed)),
                (reason, expected),
                "row {row}"
            );
            assert_eq!(healthy.status == "True", reason == "Archiving", "row {row}");
        }
    }
}

#[test]
fn next_base_stays_due_unless_hibernated() {
    let next_base = |observed| {
        plan_until_stable(observed)
            .0
            .status
            .backup
            .unwrap()
            .next_base
            .map(|time| time.0)
    };
    let mut observed = cluster_with_backups();
    observed.backups.report = None;
    assert_eq!(next_base(observed.clone()), Some(in_minutes(40)));
    observed.spec.hibernated = true;
    assert_eq!(next_base(observed), None);
}
