//! `status.backup` and the condition BackupHealthy follow the archiver's report.

use contract::backup::{Problem, Report};
use crds::status::condition::BACKUP_HEALTHY;
use planner::{
    observed::Observed,
    step::{SharedStep, Step},
};
use serde_json::{from_value, json};

use crate::{
    generate::{healthy_cluster, in_minutes, minutes_ago},
    plan_until_stable, with_stable_status,
};

/// The recovery window of a healthy cluster, in milliseconds. It contains no whole second, so rounding would be
/// noticed.
const WINDOW_START: i64 = 10_200;
const WINDOW_MIDDLE: i64 = 10_500;
const WINDOW_END: i64 = 10_800;
const WINDOW: (i64, i64) = (WINDOW_START, WINDOW_END);

/// A healthy cluster with an hourly base backup, the last one 20 minutes ago.
fn cluster_with_backups() -> Observed {
    let mut observed = with_stable_status(healthy_cluster(3));
    let backup = json!({ "volume": { "claimName": "backups" }, "baseInterval": "1h" });
    observed.spec.backup = from_value(backup).unwrap();
    observed.spec.network_policy.enabled = false;
    observed.network_policy = None;
    let is_archiver_up_to_date = true;
    observed.backups.archiver = Some((Default::default(), is_archiver_up_to_date));
    observed.backups.report = Some(Report {
        cluster_id: observed.status.cluster_id.clone().unwrap(),
        recoverable_from: Some(WINDOW_START),
        recoverable_to: Some(WINDOW_END),
        last_base: Some(minutes_ago(20).as_millisecond()),
        listed: Some(1),
        ..Report::default()
    });
    with_stable_status(observed)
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

/// The operator normally delays a status update if it has just written one, or if it has a step to take. Neither may
/// delay the report of a failure or of a smaller recovery window.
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
        // The recovery window shrinks at its start, then at its end.
        (
            |observed| report_of(observed).recoverable_from = Some(WINDOW_MIDDLE),
            "Archiving",
            Some((WINDOW_MIDDLE, WINDOW_END)),
        ),
        (
            |observed| report_of(observed).recoverable_to = Some(WINDOW_MIDDLE),
            "Archiving",
            Some((WINDOW_START, WINDOW_MIDDLE)),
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
        for has_pending_step in [false, true] {
            let mut observed = cluster_with_backups();
            change(&mut observed);
            // `Some(false)` is an outdated headless Service, which gives the planner a step to take.
            observed.peer_service = Some(!has_pending_step);
            let (observed, step) = plan_until_stable(observed);
            assert_eq!(
                step == Step::Shared(SharedStep::ApplyPeerService),
                has_pending_step
            );
            let backup_condition = observed.status.condition(BACKUP_HEALTHY).unwrap();
            assert_eq!(
                (&*backup_condition.reason, recovery_window(&observed)),
                (reason, expected),
                "row {row}"
            );
            assert_eq!(
                backup_condition.status == "True",
                reason == "Archiving",
                "row {row}"
            );
        }
    }
}

#[test]
fn next_base_stays_due_unless_hibernated() {
    let next_base = |observed| {
        let backup_status = with_stable_status(observed).status.backup.unwrap();
        backup_status.next_base.map(|time| time.0)
    };
    let mut observed = cluster_with_backups();
    observed.backups.report = None;
    // The last base was taken 20 minutes ago, and the interval is an hour.
    assert_eq!(next_base(observed.clone()), Some(in_minutes(40)));
    observed.spec.hibernated = true;
    assert_eq!(next_base(observed), None);
}
