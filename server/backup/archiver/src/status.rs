//! What the archiver reports: `/status` for the operator, `/metrics` for Prometheus.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use archive::Location;
use axum::{Json, Router, extract, routing::get};
use contract::backup::{Problem, REPORT_PATH, Reason, Report};
use datadir::free_bytes;
use metrics::{Text, process_metrics};
use parking_lot::{Mutex, MutexGuard};
use process::format_error;
use tokio::{
    task::spawn_blocking,
    time::{Instant, sleep},
};
use tracing::error;

use super::{
    forecast::{Growth, NewestRestore},
    progress::format_size,
};

/// A longer lag of the archive is reported as a problem. A healthy archiver lags by less than ten seconds.
const MAX_LAG: Duration = Duration::from_secs(60);
/// How often the free space of an archive's volume is measured.
const SPACE_CHECK_INTERVAL: Duration = Duration::from_secs(30);
/// A volume is nearly full when its free space is below this, two bases, and the growth of the next days.
const MIN_FREE_BYTES: u64 = 256 << 20;

/// The archiver's state. Clones share it.
#[derive(Clone)]
pub(super) struct Status(Arc<Mutex<State>>);

pub(super) struct State {
    /// The report without its lag and problems, which `full_report` computes.
    pub report: Report,
    /// The archive has all writes that the cluster committed before this time.
    pub caught_up_at: Instant,
    /// The latest clock reading that a member sent, in milliseconds since 1970.
    pub member_time_ms: Option<i64>,
    /// The number of log objects that this process has written.
    pub log_objects: u64,
    /// How often this process found that no member has the next entry any more.
    pub gaps_total: u64,
    /// The number of gaps that the history had at the last survey.
    pub current_gap_count: usize,
    pub archive_bytes: u64,
    pub newest_restore: Option<NewestRestore>,
    pub growth: Option<Growth>,
    free_bytes: Option<u64>,
    failures: BTreeMap<Reason, String>,
}

impl Status {
    pub fn new() -> Self {
        Self(Arc::new(Mutex::new(State {
            report: Report::default(),
            caught_up_at: Instant::now(),
            member_time_ms: None,
            log_objects: 0,
            gaps_total: 0,
            current_gap_count: 0,
            archive_bytes: 0,
            newest_restore: None,
            growth: None,
            free_bytes: None,
            failures: BTreeMap::new(),
        })))
    }

    pub fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock()
    }

    /// Logs a failure, and reports it until it is cleared.
    pub fn report_failure(&self, reason: Reason, error: &anyhow::Error) {
        let error = format_error(error);
        error!(?reason, error, "the backup has a problem; retrying");
        self.lock().failures.insert(reason, error);
    }

    /// Reports the failure of a step, or clears it.
    pub fn report_result<T>(&self, reason: Reason, result: anyhow::Result<T>) -> Option<T> {
        match &result {
            Ok(_) => self.clear(reason),
            Err(error) => self.report_failure(reason, error),
        }
        result.ok()
    }

    pub fn clear(&self, reason: Reason) {
        self.lock().failures.remove(&reason);
    }

    /// Measures the free space periodically if the archive is a folder. Returns at once for a bucket.
    pub async fn watch_space(self, location: Location) {
        while let Location::Folder(path) = location.clone() {
            let free = spawn_blocking(move || free_bytes(&path).ok()).await;
            self.lock().free_bytes = free.ok().flatten();
            sleep(SPACE_CHECK_INTERVAL).await;
        }
    }

    pub fn router(&self) -> Router {
        Router::new()
            .route("/livez", get(async || "ok\n"))
            .route(
                REPORT_PATH,
                get(async |status: extract::State<Self>| Json(status.lock().full_report())),
            )
            .route(
                "/metrics",
                get(async |status: extract::State<Self>| {
                    let Text(process_text) = process_metrics();
                    process_text + &status.lock().metrics()
                }),
            )
            .with_state(self.clone())
    }
}

impl State {
    /// The reported failures, plus the problems that follow from the current state.
    fn problems(&self) -> BTreeMap<Reason, String> {
        let newest_base_bytes = self
            .report
            .bases
            .first()
            .map_or(0, |base| base.compressed_bytes);
        let coming_bytes = self.growth.map_or(0, |growth| growth.coming_bytes);
        let needed_bytes = MIN_FREE_BYTES + 2 * newest_base_bytes + coming_bytes;
        let mut problems = self.failures.clone();
        if let Some(free) = self.free_bytes.filter(|free| *free < needed_bytes) {
            let growth = self.growth.map_or_else(String::new, |growth| {
                format!(", and a day adds {}", format_size(growth.daily_bytes))
            });
            let message = format!(
                "the volume of the archive is nearly full: it has {} free{growth}. Expand it, or keep fewer backups",
                format_size(free)
            );
            problems.insert(Reason::ArchiveNearlyFull, message);
        }
        for (reason, applies, message) in [
            (
                Reason::AwaitingBase,
                self.report.recoverable_from.is_none(),
                "new writes can be restored once the next base is archived",
            ),
            (
                Reason::ArchiveLagging,
                self.caught_up_at.elapsed() > MAX_LAG,
                "the archive is more than a minute behind the cluster: check the speed of the store",
            ),
        ] {
            if applies {
                problems.insert(reason, message.to_owned());
            }
        }
        problems
    }

    fn full_report(&self) -> Report {
        let problems = self.problems().into_iter();
        let from = self.report.recoverable_from;
        let to = self.report.recoverable_to;
        Report {
            // Report no end without a start, and never an end before the start.
            recoverable_to: from.and(to.max(from)),
            lag_seconds: self.caught_up_at.elapsed().as_secs(),
            restore_seconds: self
                .newest_restore
                .map(|restore| restore.time().as_secs() + 1),
            archive_bytes: self.archive_bytes,
            daily_bytes: self.growth.map(|growth| growth.daily_bytes),
            problems: problems
                .map(|(reason, message)| Problem {
                    reason: reason.name().to_owned(),
                    message,
                })
                .collect(),
            ..self.report.clone()
        }
    }

    fn metrics(&self) -> String {
        let mut text = Text::default();
        let report = self.full_report();

        for (name, help, time_ms) in [
            (
                "cairn_backup_recoverable_from_timestamp_seconds",
                "First moment that can be restored, after the last gap",
                report.recoverable_from,
            ),
            (
                "cairn_backup_recoverable_to_timestamp_seconds",
                "Last moment that can be restored",
                report.recoverable_to,
            ),
            (
                "cairn_backup_last_base_timestamp_seconds",
                "When the newest base was taken",
                report.last_base,
            ),
            (
                "cairn_backup_last_verified_timestamp_seconds",
                "When a test restore passed last",
                report.last_verified,
            ),
        ] {
            text.gauge(
                name,
                &format!("{help}; 0 if there is none."),
                time_ms.unwrap_or_default() as f64 / 1000.0,
            );
        }

        text.gauge(
            "cairn_backup_lag_seconds",
            "For how long writes may be missing in the archive.",
            report.lag_seconds as f64,
        );
        text.gauge(
            "cairn_backup_archive_bytes",
            "Size of the archive when it was last listed.",
            self.archive_bytes as f64,
        );
        text.gauge(
            "cairn_backup_gaps",
            "Periods of the history that cannot be restored.",
            self.current_gap_count as f64,
        );
        for (name, help, value) in [
            (
                "cairn_backup_archive_free_bytes",
                "Free space on the volume of the archive.",
                self.free_bytes,
            ),
            (
                "cairn_backup_archive_daily_bytes",
                "What a day adds to the archive, before old backups are deleted.",
                report.daily_bytes,
            ),
            (
                "cairn_backup_restore_seconds",
                "How long a restore of the newest moment would take.",
                report.restore_seconds,
            ),
        ] {
            if let Some(value) = value {
                text.gauge(name, help, value as f64);
            }
        }

        text.counter(
            "cairn_backup_log_objects_total",
            "Log objects that were written.",
            self.log_objects as f64,
        );
        text.counter(
            "cairn_backup_gaps_total",
            "Times that no member had the next entry any more.",
            self.gaps_total as f64,
        );

        let name = "cairn_backup_problem";
        let problems = self.problems();
        text.family(
            name,
            "gauge",
            "Whether the backup has a problem, by reason.",
        );
        for reason in Reason::ALL {
            text.value(
                name,
                &format!("reason=\"{}\"", reason.name()),
                u8::from(problems.contains_key(&reason)).into(),
            );
        }
        text.0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn problems_are_ordered_by_urgency() {
        let status = Status::new();
        let reasons = || status.lock().problems().into_keys().collect::<Vec<_>>();
        assert_eq!(reasons(), [Reason::AwaitingBase]);

        // With a restorable moment and just enough free space, there is no problem.
        status.lock().report.recoverable_from = Some(1);
        status.lock().free_bytes = Some(MIN_FREE_BYTES);
        assert_eq!(reasons(), []);

        // The same space is too little for an archive that will outgrow it.
        let growth = |coming_bytes| Growth {
            daily_bytes: 1 << 30,
            coming_bytes,
        };
        status.lock().growth = Some(growth(1));
        assert_eq!(reasons(), [Reason::ArchiveNearlyFull]);
        status.lock().growth = Some(growth(0));
        assert_eq!(reasons(), []);

        // Three problems arise at once: a lag, too little space and a failing store.
        sleep(2 * MAX_LAG).await;
        status.lock().free_bytes = Some(MIN_FREE_BYTES - 1);
        status.report_failure(Reason::StoreFailing, &anyhow::anyhow!("503"));
        assert_eq!(
            reasons(),
            [
                Reason::StoreFailing,
                Reason::ArchiveLagging,
                Reason::ArchiveNearlyFull
            ]
        );
    }

    #[test]
    fn every_reason_and_metric_is_documented() {
        for reason in Reason::ALL {
            assert!(
                include_str!("../../../../docs/troubleshooting/conditions.md")
                    .contains(&format!("`{}`", reason.name())),
                "{reason:?}"
            );
        }
        let status = Status::new();
        // The metric for free space exists only after a measurement.
        status.lock().free_bytes = Some(0);
        let metrics = status.lock().metrics();
        for name in metrics
            .lines()
            .filter_map(|line| line.strip_prefix("# TYPE ")?.split(' ').next())
        {
            assert!(
                include_str!("../../../../docs/reference/operator-metrics.md").contains(name),
                "{name}"
            );
        }
    }
}
