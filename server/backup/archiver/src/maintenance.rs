//! The archiver's periodic work: it takes bases, verifies them and deletes old objects. Each round starts from a
//! listing of the archive, so a restart loses nothing.

use std::time::Duration;

use anyhow::Context;
use archive::{Archive, Base, Retention};
use client::{FollowError, Members};
use config::BackupRun;
use contract::backup::Reason;
use tokio::{
    sync::watch,
    time::{sleep, timeout},
};
use tracing::{info, warn};

use super::{
    backoff, base,
    follow::ArchivePosition,
    now,
    scratch::Scratch,
    scrub,
    status::Status,
    survey::{Survey, Surveyor},
    verify,
};

/// The longest time between two rounds. A round also verifies a base of `cairn backup now`.
const ROUND_EVERY: Duration = Duration::from_secs(3600);
/// Maximum delay after a failure.
const MAX_BACKOFF: Duration = Duration::from_secs(600);
/// How long a verification waits for the log up to its base.
const LOG_WAIT: Duration = Duration::from_secs(60);

pub(super) struct Maintenance {
    archive: Archive,
    members: Members,
    scratch: Scratch,
    status: Status,
    settings: BackupRun,
    retention: Retention,
    archived: watch::Receiver<ArchivePosition>,
    surveyor: Surveyor,
}

impl Maintenance {
    pub fn new(
        archive: Archive,
        members: Members,
        scratch: Scratch,
        status: Status,
        settings: &BackupRun,
        archived: watch::Receiver<ArchivePosition>,
    ) -> Self {
        let [last, hourly, daily, weekly, monthly] = settings.keep_bases;
        let retention = Retention {
            within: settings.keep,
            last,
            hourly,
            daily,
            weekly,
            monthly,
        };
        Self {
            surveyor: Surveyor::new(archive.clone(), archived.clone(), status.clone(), retention),
            archive,
            members,
            scratch,
            status,
            settings: settings.clone(),
            retention,
            archived,
        }
    }

    /// Runs until the follower stops. The checks go on during a round, which can take hours.
    pub async fn run(self) {
        tokio::select! {
            () = self.run_rounds() => {}
            () = self.surveyor.watch() => {}
            () = scrub::run(&self.surveyor, self.settings.scrub_interval) => {}
        }
    }

    async fn run_rounds(&self) {
        let mut failures = 0;
        let mut changes = self.archived.clone();
        while changes.has_changed().is_ok() {
            let before = changes.borrow().clone();
            let is_other_history =
                |position: &ArchivePosition| position.history.id != before.history.id;
            let pause = tokio::select! {
                pause = self.run_round() => pause,
                Ok(_) = changes.wait_for(is_other_history) => continue,
            };
            failures = if pause.is_some() { 0 } else { failures + 1 };
            let pause = pause.unwrap_or(backoff(
                failures,
                MAX_BACKOFF.min(self.settings.base_interval),
            ));
            // A gap needs a base at once.
            tokio::select! {
                () = sleep(pause) => {}
                () = self.surveyor.damaged.notified() => {}
                _ = changes.wait_for(|position| is_other_history(position) || position.start != before.start) => {}
            }
        }
    }

    /// Returns the time until the next round, or `None` after a failure. A failed step does not block the others: in a
    /// full archive only deleting works.
    async fn run_round(&self) -> Option<Duration> {
        let survey_again = async || self.surveyor.survey().await;
        let mut survey = survey_again().await?;
        let mut has_failed = false;

        if self.until_next_base(&survey).is_zero() {
            let taken = self.take_base(&survey).await;
            has_failed |= self
                .status
                .report_result(Reason::BaseFailed, taken)
                .is_none();
            survey = survey_again().await?;
        } else {
            self.status.clear(Reason::BaseFailed);
        }

        let newest = survey.intact.bases.last().filter(|_| self.settings.verify);
        if let Some(base) = newest.filter(|base| base.verification.is_none()) {
            if let Err(error) = self.verify_base(&survey, base).await {
                self.status.report_failure(
                    Reason::VerificationFailed,
                    &error.context("could not run the test restore"),
                );
                has_failed = true;
            }
            survey = survey_again().await?;
        }

        let deleted = self.delete_expired(&survey).await;
        if self
            .status
            .report_result(Reason::RetentionFailed, deleted)?
        {
            survey = survey_again().await?;
        }

        // Back off otherwise: taking bases in a loop would only load the cluster.
        let pause = self.until_next_base(&survey).min(ROUND_EVERY);
        (!has_failed && !pause.is_zero()).then_some(pause)
    }

    fn until_next_base(&self, survey: &Survey) -> Duration {
        let Some(newest) = survey.intact.bases.last().filter(|_| survey.is_complete) else {
            return Duration::ZERO;
        };
        let mut interval = self.settings.base_interval;
        if newest.verification.is_some() && newest.verified_at().is_none() {
            interval = interval.min(ROUND_EVERY);
        }
        // A wrong clock can date a base in the future. That must not defer the next base until then. Such a base stays
        // the newest while nothing is written, so all bases with its index count.
        let same_index = survey
            .intact
            .bases
            .iter()
            .filter(|base| base.name.index == newest.name.index);
        let age = same_index
            .map(|base| now().abs_diff(base.manifest.taken))
            .min();
        interval.saturating_sub(Duration::from_millis(age.unwrap_or_default()))
    }

    async fn take_base(&self, survey: &Survey) -> anyhow::Result<()> {
        let ArchivePosition { history, last, .. } = &survey.archived;
        let previous = survey
            .listing()
            .bases
            .last()
            .map(|base| &base.manifest.member_id[..]);
        let mut downloaded =
            base::download_with_position(&self.members, &self.scratch, previous).await?;
        // The cluster may have been restored to an older state during the download.
        let followed = self.members.open_journal(Some(*last)).await.map(drop);
        if downloaded.cluster_id != history.cluster_id
            || matches!(followed, Err(FollowError::OtherHistory))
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

    /// Verifies a base, and records the result in the archive.
    async fn verify_base(&self, survey: &Survey, base: &Base) -> anyhow::Result<()> {
        let mut archived = self.archived.clone();
        let reached = archived.wait_for(|archived| archived.last.index >= base.name.index);
        timeout(LOG_WAIT, reached)
            .await
            .map(drop)
            .context("the log up to the base is not archived yet")?;

        let listing = self
            .archive
            .list(survey.archived.history.clone())
            .await?
            .intact();
        let (verification, damaged) =
            verify::verify_base(&self.archive, &listing, base, &self.scratch).await?;

        // The marks first: a base that has a result is not verified again.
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

    /// Returns whether anything has expired.
    async fn delete_expired(&self, survey: &Survey) -> anyhow::Result<bool> {
        if let Err(error) = self.archive.remove_incomplete(survey.listing()).await {
            // Without a retention the credentials need not allow deletions.
            warn!(%error, "could not delete an interrupted upload");
        }

        let retention = self.retention;
        // One clock that jumps ahead must not delete everything.
        let member_clock = self.status.lock().member_clock;
        let Some(member_clock) = member_clock.filter(|_| retention != Retention::default()) else {
            return Ok(false);
        };
        let expired = retention.find_expired(
            &survey.all,
            survey.archived.history.id,
            now().min(member_clock),
        );

        for objects in &expired {
            self.archive
                .remove(objects.history, &objects.bases, &objects.logs)
                .await?;
            self.archive
                .remove_marks(objects.history, &objects.marks)
                .await?;
            if objects.is_all {
                self.archive.remove_history(objects.history).await?;
            }
            info!(history = %objects.history, bases = objects.bases.len(), "log-objects" = objects.logs.len(), "deleted old objects");
        }
        Ok(!expired.is_empty())
    }
}
