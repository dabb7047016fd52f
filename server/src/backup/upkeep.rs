//! The archiver's periodic work: it takes bases, verifies them and deletes old objects. Each round starts from a
//! listing of the archive, so a restart loses nothing.

use std::{cmp::Reverse, time::Duration};

use anyhow::{Context, anyhow};
use archive::{Archive, Base, Listing, Retention, plan};
use config::BackupRun;
use record::backup::{MAX_REPORTED_BASES, Reason};
use tokio::{sync::watch, time::timeout};
use tracing::{info, warn};

use super::{
    backoff, base,
    client::{FollowError, Members},
    follow::ArchivePosition,
    now,
    scratch::Scratch,
    status::Status,
    verify,
};

/// The longest time between two rounds. A round notices missing objects, and bases of `cairn backup now`.
const ROUND_EVERY: Duration = Duration::from_secs(3600);
/// Maximum delay after a failure.
const MAX_BACKOFF: Duration = Duration::from_secs(600);
/// How long a verification waits for the log up to its base.
const LOG_WAIT: Duration = Duration::from_secs(60);

pub(super) struct Upkeep {
    pub archive: Archive,
    pub members: Members,
    pub scratch: Scratch,
    pub status: Status,
    pub settings: BackupRun,
    pub archived: watch::Receiver<ArchivePosition>,
}

/// The result of listing the archive.
struct Survey {
    all: Vec<Listing>,
    /// The index of the cluster's history in `all`.
    current: usize,
    /// Whether a base and its log lead to the last archived entry.
    is_complete: bool,
    archived: ArchivePosition,
}

impl Survey {
    fn listing(&self) -> &Listing {
        &self.all[self.current]
    }
}

impl Upkeep {
    /// Runs until the follower stops.
    pub async fn run(self) {
        let mut failures = 0;
        let mut changes = self.archived.clone();
        while changes.has_changed().is_ok() {
            let before = changes.borrow().clone();
            let is_other = |now: &ArchivePosition| now.history.id != before.history.id;
            let pause = tokio::select! {
                pause = self.run_round() => pause,
                Ok(_) = changes.wait_for(is_other) => continue,
            };
            failures = if pause.is_some() { 0 } else { failures + 1 };
            let pause = pause.unwrap_or(backoff(
                failures,
                MAX_BACKOFF.min(self.settings.base_interval),
            ));
            // A gap needs a base at once.
            let _ = timeout(
                pause,
                changes.wait_for(|now| is_other(now) || now.start != before.start),
            )
            .await;
        }
    }

    /// Returns the time until the next round, or `None` after a failure. A failed step does not block the others: in a
    /// full archive only deleting works.
    async fn run_round(&self) -> Option<Duration> {
        let survey_again = async || self.report(Reason::ListingFailed, self.list_archive().await);
        let mut survey = survey_again().await?;
        let mut has_failed = false;
        if self.until_next_base(&survey).is_zero() {
            has_failed |= self
                .report(Reason::BaseFailed, self.take_base(&survey).await)
                .is_none();
            survey = survey_again().await?;
        } else {
            self.status.clear(Reason::BaseFailed);
        }
        let newest = survey
            .listing()
            .bases
            .last()
            .filter(|_| self.settings.verify);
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
        if self.report(Reason::RetentionFailed, self.delete_expired(&survey).await)? {
            survey = survey_again().await?;
        }
        // Back off otherwise: taking bases in a loop would only load the cluster.
        (!has_failed && survey.is_complete).then(|| self.until_next_base(&survey).min(ROUND_EVERY))
    }

    fn report<T>(&self, reason: Reason, result: anyhow::Result<T>) -> Option<T> {
        match &result {
            Ok(_) => self.status.clear(reason),
            Err(error) => self.status.report_failure(reason, error),
        }
        result.ok()
    }

    /// Lists the archive, and updates the status.
    async fn list_archive(&self) -> anyhow::Result<Survey> {
        // Read before listing, so that the listing has all objects up to this position.
        let (archived, listed) = (self.archived.borrow().clone(), now());
        let mut all = self.archive.list_all().await?;
        let found = all
            .iter()
            .position(|listing| listing.history.id == archived.history.id);
        let current = found.unwrap_or(all.len());
        if found.is_none() {
            // A lifecycle rule of the bucket deletes this oldest object first. Without it no restore finds the others.
            self.archive.begin(&archived.history).await?;
            all.push(self.archive.list(archived.history.clone()).await?);
        }
        let Listing { bases, logs, .. } = &all[current];
        let mut stretches = plan::restorable_stretches(bases, logs).into_iter();
        let stretch = stretches.find(|stretch| stretch.last >= archived.last.index);
        if let Some(verification) = bases.last().and_then(|base| base.verification.as_ref()) {
            let problem = verification.problem.clone();
            self.report(
                Reason::VerificationFailed,
                problem.map_or(Ok(()), |problem| Err(anyhow!(problem))),
            );
        }
        let infos = all.iter().flat_map(|of| {
            of.bases
                .iter()
                .map(|base| base::describe(of.history.id, base))
        });
        let mut infos: Vec<_> = infos.collect();
        infos.sort_by_key(|base| Reverse(base.taken));
        let sizes = infos
            .iter()
            .map(|base| base.compressed_bytes)
            .chain(all.iter().map(|of| of.log_bytes));
        let mut state = self.status.lock();
        state.archive_bytes = sizes.sum();
        infos.truncate(MAX_REPORTED_BASES);
        let report = &mut state.report;
        (report.bases, report.listed) = (infos, Some(listed));
        report.recoverable_from = stretch.map(|stretch| stretch.since);
        report.recoverable_to = report
            .recoverable_to
            .or(stretch.map(|stretch| stretch.until))
            .max(report.recoverable_from);
        report.last_base = bases.last().map(|base| base.manifest.taken);
        report.last_verified = bases.iter().rev().find_map(Base::verified_at);
        Ok(Survey {
            all,
            current,
            is_complete: stretch.is_some(),
            archived,
        })
    }

    fn until_next_base(&self, survey: &Survey) -> Duration {
        let Some(newest) = survey.listing().bases.last().filter(|_| survey.is_complete) else {
            return Duration::ZERO;
        };
        let mut interval = self.settings.base_interval;
        if newest.verification.is_some() && newest.verified_at().is_none() {
            interval = interval.min(ROUND_EVERY);
        }
        // A wrong clock can date a base in the future. That must not defer the next base until then. Such a base stays
        // the newest while nothing is written, so all bases with its index count.
        let same = survey
            .listing()
            .bases
            .iter()
            .filter(|base| base.name.index == newest.name.index);
        let age = same.map(|base| now().abs_diff(base.manifest.taken)).min();
        interval.saturating_sub(Duration::from_millis(age.unwrap_or_default()))
    }

    async fn take_base(&self, survey: &Survey) -> anyhow::Result<()> {
        let ArchivePosition { history, last, .. } = &survey.archived;
        let previous = survey
            .listing()
            .bases
            .last()
            .map(|base| &base.manifest.member_id[..]);
        let mut taken = base::take_with_position(&self.members, &self.scratch, previous).await?;
        // The cluster may have been restored to an older state during the download.
        let followed = self.members.open_journal(Some(*last)).await.map(drop);
        if taken.cluster_id != history.cluster_id
            || matches!(followed, Err(FollowError::OtherHistory))
        {
            return Err(FollowError::OtherHistory.into());
        }
        taken.manifest.scheduled = true;
        let base = taken.upload(&self.archive, history.id).await?;
        info!(
            index = base.index,
            revision = base.revision,
            bytes = base.bytes,
            "compressed-bytes" = base.compressed_bytes,
            "archived a base"
        );
        Ok(())
    }

    async fn verify_base(&self, survey: &Survey, base: &Base) -> anyhow::Result<()> {
        let mut archived = self.archived.clone();
        let reached = archived.wait_for(|archived| archived.last.index >= base.name.index);
        timeout(LOG_WAIT, reached)
            .await
            .map(drop)
            .context("the log up to the base is not archived yet")?;
        let listing = self.archive.list(survey.archived.history.clone()).await?;
        let verification =
            verify::verify_base(&self.archive, &listing, base, &self.scratch).await?;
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
        let [last, hourly, daily, weekly, monthly] = self.settings.keep_bases;
        let retention = Retention {
            within: self.settings.keep,
            last,
            hourly,
            daily,
            weekly,
            monthly,
        };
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
        for of in &expired {
            self.archive.remove(of.history, &of.bases, &of.logs).await?;
            if of.is_all {
                self.archive.remove_history(of.history).await?;
            }
            info!(history = %of.history, bases = of.bases.len(), "log-objects" = of.logs.len(), "deleted old objects");
        }
        Ok(!expired.is_empty())
    }
}
