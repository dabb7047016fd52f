//! The archiver's periodic work: it takes bases, verifies them and deletes old objects. Each round starts from a
//! listing of the archive, so a restart loses nothing.

use std::time::Duration;

use anyhow::Context;
use archive::{Archive, Base, Retention};
use client::{FollowError, Members};
use contract::backup::Reason;
use jiff::Timestamp;
use tokio::{
    sync::watch,
    time::{sleep, timeout},
};
use tracing::{info, warn};

use super::{
    backoff, base,
    follow::ArchivePosition,
    forecast::NewestRestore,
    grammar::BackupRun,
    now,
    scratch::ScratchDir,
    scrub,
    status::Status,
    survey::{ArchiveMonitor, Survey},
    verify,
};

/// The longest time between two rounds. Rounds run even when no base snapshot is due, to verify manual backups.
const ROUND_EVERY: Duration = Duration::from_secs(3600);
/// Maximum delay after a failure.
const MAX_BACKOFF: Duration = Duration::from_secs(600);
/// How long the verification of a base waits until the log is archived up to that base.
const LOG_WAIT: Duration = Duration::from_secs(60);

/// How often a pause looks whether the log has grown too long for a quick restore.
const DEADLINE_CHECK_EVERY: Duration = Duration::from_secs(5);

/// The time from `taken`, in milliseconds since 1970, until the clock asks for the next base.
fn interval_after(settings: &BackupRun, taken: i64) -> Duration {
    let by_schedule = settings.base_schedule.as_ref().and_then(|schedule| {
        let taken = Timestamp::from_millisecond(taken).ok()?;
        Some(
            schedule
                .next_after(taken)?
                .duration_since(taken)
                .unsigned_abs(),
        )
    });
    by_schedule.unwrap_or(settings.base_interval)
}

/// The mean time between the next bases that the clock asks for.
fn usual_interval(settings: &BackupRun) -> Duration {
    const BASES: u32 = 30;
    let first = now() + interval_after(settings, now()).as_millis() as i64;
    let later = |time, _| time + interval_after(settings, time).as_millis() as i64;
    Duration::from_millis((0..BASES).fold(first, later).abs_diff(first)) / BASES
}

pub(super) struct Maintenance {
    archive: Archive,
    members: Members,
    scratch: ScratchDir,
    status: Status,
    settings: BackupRun,
    retention: Retention,
    archive_end: watch::Receiver<ArchivePosition>,
    monitor: ArchiveMonitor,
}

impl Maintenance {
    pub fn new(
        archive: Archive,
        members: Members,
        scratch: ScratchDir,
        status: Status,
        settings: &BackupRun,
        archive_end: watch::Receiver<ArchivePosition>,
    ) -> Self {
        let [last, hourly, daily, weekly, monthly] = settings.keep_bases;
        let retention = settings.keep.map(|within| Retention {
            within,
            last,
            hourly,
            daily,
            weekly,
            monthly,
        });
        if retention.is_none() && settings.keep_bases != [0; 5] {
            warn!("without --keep nothing is deleted, so the other --keep flags have no effect");
        }
        let retention = retention.unwrap_or_default();
        Self {
            monitor: ArchiveMonitor::new(
                archive.clone(),
                archive_end.clone(),
                status.clone(),
                retention,
                usual_interval(settings),
            ),
            archive,
            members,
            scratch,
            status,
            settings: settings.clone(),
            retention,
            archive_end,
        }
    }

    /// Runs until the journal archiver stops. The survey and the scrub run concurrently with the rounds, which can take
    /// hours.
    pub async fn run(self) {
        tokio::select! {
            () = self.run_rounds() => {}
            () = self.monitor.watch() => {}
            () = scrub::run(&self.monitor, self.settings.scrub_interval) => {}
        }
    }

    async fn run_rounds(&self) {
        let mut failures = 0;
        let mut positions = self.archive_end.clone();
        // `has_changed` fails once the sender is dropped.
        while positions.has_changed().is_ok() {
            let at_round_start = positions.borrow().clone();
            let is_other_history =
                |position: &ArchivePosition| position.history.id != at_round_start.history.id;
            // A round is abandoned when the journal archiver switches to another history.
            let pause_after_success = tokio::select! {
                pause = self.run_round() => pause,
                Ok(_) = positions.wait_for(is_other_history) => continue,
            };
            failures = if pause_after_success.is_some() {
                0
            } else {
                failures + 1
            };
            let max_backoff = MAX_BACKOFF.min(self.settings.base_interval);
            let pause = pause_after_success.unwrap_or(backoff(failures, max_backoff));
            // End the pause after damage, a new history or a gap in the log: each needs a new base snapshot at once.
            tokio::select! {
                () = sleep(pause) => {}
                () = self.monitor.damage_found.notified() => {}
                () = self.wait_for_long_log(), if failures == 0 => {}
                _ = positions.wait_for(|position| is_other_history(position) || position.start != at_round_start.start) => {}
            }
        }
    }

    async fn wait_for_long_log(&self) {
        loop {
            sleep(DEADLINE_CHECK_EVERY).await;
            if (self.status.lock().newest_restore).is_some_and(|restore| restore.needs_base()) {
                return;
            }
        }
    }

    /// Returns the time until the next round, or `None` after a failure. A failed step does not block the others: in a
    /// full archive only deleting works.
    async fn run_round(&self) -> Option<Duration> {
        let take_survey = async || self.monitor.survey().await;
        let mut survey = take_survey().await?;
        let mut has_failed = false;

        if self.until_next_base(&survey).is_zero() {
            let taken = self.take_base(&survey).await;
            has_failed |= self
                .status
                .report_result(Reason::BaseFailed, taken)
                .is_none();
            survey = take_survey().await?;
        } else {
            self.status.clear(Reason::BaseFailed);
        }

        let newest_base = survey.intact.bases.last().filter(|_| self.settings.verify);
        if let Some(base) = newest_base.filter(|base| base.verification.is_none()) {
            if let Err(error) = self.verify_base(&survey, base).await {
                self.status.report_failure(
                    Reason::VerificationFailed,
                    &error.context("could not run the test restore"),
                );
                has_failed = true;
            }
            survey = take_survey().await?;
        }

        let deletion = self.delete_expired(&survey).await;
        let has_deleted = self
            .status
            .report_result(Reason::RetentionFailed, deletion)?;
        if has_deleted {
            survey = take_survey().await?;
        }

        // If a base is still due, the round counts as failed and backs off: taking bases in a loop would load the
        // cluster.
        let pause = self.until_next_base(&survey).min(ROUND_EVERY);
        if has_failed || pause.is_zero() {
            return None;
        }
        Some(pause)
    }

    /// The time until the next base is due. Zero if no intact base and log lead to the last archived entry, or if that
    /// log would make a restore slow.
    fn until_next_base(&self, survey: &Survey) -> Duration {
        let Some(newest) = survey.intact.bases.last().filter(|_| survey.is_complete) else {
            return Duration::ZERO;
        };
        if NewestRestore::of(&survey.intact).is_some_and(|restore| restore.needs_base()) {
            return Duration::ZERO;
        }
        // A wrong clock can date a base in the future, which must not defer the next one. Bases are sorted by index, so
        // an idle cluster has several newest ones. Take the age from the one whose date is closest to now.
        let now = now();
        let same_index = survey
            .intact
            .bases
            .iter()
            .filter(|base| base.name.index == newest.name.index);
        let ages = same_index.map(|base| now.abs_diff(base.manifest.taken));
        let age_ms = ages.min().unwrap_or_default();

        let mut interval = interval_after(&self.settings, now.saturating_sub_unsigned(age_ms));
        let has_failed_verification =
            newest.verification.is_some() && newest.verified_at().is_none();
        // Replace a base that failed its verification early.
        if has_failed_verification {
            interval = interval.min(ROUND_EVERY);
        }
        interval.saturating_sub(Duration::from_millis(age_ms))
    }

    async fn take_base(&self, survey: &Survey) -> anyhow::Result<()> {
        let ArchivePosition { history, last, .. } = &survey.archive_end;
        let previous_sender = survey
            .listing()
            .bases
            .last()
            .map(|base| &base.manifest.member_id[..]);
        let mut downloaded =
            base::download_with_position(&self.members, &self.scratch, previous_sender).await?;
        // Probe whether the cluster still has the last archived entry: it may have been restored during the download.
        let reopened = self.members.open_journal(Some(*last)).await.map(drop);
        if downloaded.cluster_id != history.cluster_id
            || matches!(reopened, Err(FollowError::OtherHistory))
        {
            return Err(FollowError::OtherHistory.into());
        }

        downloaded.manifest.scheduled = true;
        let base = downloaded.upload(&self.archive, history.id).await?;
        info!(
            index = base.index,
            revision = base.revision,
            bytes = base.bytes,
            "compressed-bytes" = base.compressed_bytes,
            "archived a base"
        );
        Ok(())
    }

    /// Waits until the log is archived up to `base`, verifies the base, and records the result in the archive.
    async fn verify_base(&self, survey: &Survey, base: &Base) -> anyhow::Result<()> {
        let mut archive_end = self.archive_end.clone();
        let reached = archive_end.wait_for(|archive_end| archive_end.last.index >= base.name.index);
        timeout(LOG_WAIT, reached)
            .await
            .map(drop)
            .context("the log up to the base is not archived yet")?;

        let listing = self
            .archive
            .list(survey.archive_end.history.clone())
            .await?
            .intact();
        let (verification, damaged) =
            verify::verify_base(&self.archive, &listing, base, &self.scratch).await?;

        // Write the damage marks first. A base with a result is not verified again, so a crash would lose them.
        for mark in damaged {
            self.archive.put_mark(listing.history.id, mark).await?;
        }
        self.archive
            .put_verification(listing.history.id, base.name, &verification)
            .await?;
        if verification.problem.is_none() {
            info!(
                index = base.name.index,
                from = verification.from_index,
                "verified a base"
            );
        }
        Ok(())
    }

    /// Deletes interrupted uploads and the objects that the retention no longer keeps. Returns whether any had expired.
    async fn delete_expired(&self, survey: &Survey) -> anyhow::Result<bool> {
        if let Err(error) = self.archive.remove_incomplete(survey.listing()).await {
            // This is only a warning: without a retention, the credentials need not allow deletions.
            warn!(%error, "could not delete an interrupted upload");
        }

        let retention = self.retention;
        // Expiry uses the earlier of the member's clock and ours, so one clock that jumps ahead cannot expire
        // everything.
        let member_time_ms = self.status.lock().member_time_ms;
        let has_retention = retention != Retention::default();
        let Some(member_time_ms) = member_time_ms.filter(|_| has_retention) else {
            return Ok(false);
        };
        let expired = retention.find_expired(
            &survey.listings,
            survey.archive_end.history.id,
            now().min(member_time_ms),
        );

        for objects in &expired {
            self.archive
                .remove(objects.history, &objects.bases, &objects.logs)
                .await?;
            self.archive
                .remove_marks(objects.history, &objects.marks)
                .await?;
            if objects.is_whole_history {
                self.archive.remove_history(objects.history).await?;
            }
            info!(history = %objects.history, bases = objects.bases.len(), "log-objects" = objects.logs.len(), "deleted old objects");
        }
        Ok(!expired.is_empty())
    }
}
