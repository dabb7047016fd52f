//! Lists the archive and derives the status from the listing, because objects that were written can get lost.

use std::{cmp::Reverse, ops::RangeInclusive, time::Duration};

use anyhow::anyhow;
use archive::{
    Archive, Base, Cause, Coverage, DamageMark, HistoryId, Inventory, Listing, Retention, plan,
};
use contract::backup::{Gap, MAX_REPORTED_BASES, MAX_REPORTED_GAPS, Reason};
use tokio::{
    sync::{Mutex, Notify, watch},
    time::sleep,
};

use super::{
    base,
    follow::ArchivePosition,
    forecast::{Growth, NewestRestore},
    now,
    status::Status,
};

/// How often the archive is checked for changes. Large archives skip checks, to average one request per interval.
const CHECK_EVERY: Duration = Duration::from_secs(10);
/// The number of objects that one list request returns.
const OBJECTS_PER_PAGE: usize = 1000;

/// The result of listing the archive.
pub(super) struct Survey {
    /// The listings of all histories.
    pub listings: Vec<Listing>,
    /// The index of the cluster's history in `listings`.
    current_index: usize,
    /// The cluster's history without its damaged objects.
    pub intact: Listing,
    /// Whether a base and its log lead to the last archived entry.
    pub is_complete: bool,
    pub archive_end: ArchivePosition,
    /// Whether objects were lost or damaged since the survey before.
    has_new_damage: bool,
}

impl Survey {
    /// The listing of the cluster's history.
    pub fn listing(&self) -> &Listing {
        &self.listings[self.current_index]
    }
}

/// What the last survey found.
struct LastSurvey {
    history: HistoryId,
    /// See [`ArchivePosition::start`].
    start: u64,
    /// The ranges of log indexes that could be restored.
    restorable: Vec<RangeInclusive<u64>>,
    /// The position in `restorable` of the range that the archiver is extending.
    growing_range: Option<usize>,
    mark_count: usize,
}

/// Lists the archive, detects lost objects, and updates the status.
pub(super) struct ArchiveMonitor {
    pub archive: Archive,
    pub archive_end: watch::Receiver<ArchivePosition>,
    /// Notified when a check has found damage that may need a new base.
    pub damage_found: Notify,
    status: Status,
    retention: Retention,
    /// The usual time between two bases.
    base_interval: Duration,
    /// Locked during a survey, so that an older listing never replaces a newer one in the status.
    last_survey: Mutex<Option<LastSurvey>>,
}

impl ArchiveMonitor {
    pub fn new(
        archive: Archive,
        archive_end: watch::Receiver<ArchivePosition>,
        status: Status,
        retention: Retention,
        base_interval: Duration,
    ) -> Self {
        Self {
            archive,
            archive_end,
            damage_found: Notify::new(),
            status,
            retention,
            base_interval,
            last_survey: Mutex::default(),
        }
    }

    /// Lists the archive's objects periodically, and runs a full survey after any unexpected change. Never returns.
    pub async fn watch(&self) {
        let mut previous: Option<(Inventory, ArchivePosition)> = None;
        let mut skipped_checks = 0;
        loop {
            sleep(CHECK_EVERY).await;
            let archive_end = self.archive_end.borrow().clone();
            let id = archive_end.history.id;
            // An archive with several pages of objects is listed less often. In between, one request for the history
            // object shows that the archive was not emptied.
            let log_count = previous
                .as_ref()
                .map_or(0, |(inventory, _)| inventory.logs.len());
            if skipped_checks < log_count / OBJECTS_PER_PAGE && self.archive.has_history(id).await {
                skipped_checks += 1;
                continue;
            }
            skipped_checks = 0;

            let inventory = self.archive.take_inventory(id).await.ok();
            // No full survey is needed if the only change is new log objects that lead to the last archived entry.
            let is_as_expected = match (&inventory, &previous) {
                (Some(inventory), Some((earlier, earlier_position))) => {
                    let earlier_last = earlier_position.last;
                    let new_logs =
                        plan::chain(&inventory.logs, earlier_last.index, earlier_last.term);
                    let reached_index = new_logs
                        .last()
                        .map_or(earlier_last.index, |log| log.last.index);
                    inventory.extends(earlier)
                        && reached_index >= archive_end.last.index
                        && earlier_position.timestamps_since == archive_end.timestamps_since
                }
                _ => false,
            };
            let is_status_current = is_as_expected || self.refresh().await;
            previous = inventory
                .filter(|_| is_status_current)
                .map(|inventory| (inventory, archive_end));
        }
    }

    /// Surveys the archive outside of a round of maintenance. Returns whether it could be listed.
    pub async fn refresh(&self) -> bool {
        let survey = self.survey().await;
        if survey.as_ref().is_some_and(|survey| survey.has_new_damage) {
            self.damage_found.notify_one();
        }
        survey.is_some()
    }

    /// Lists the archive, and updates the status. `None` after a failure, which is reported.
    pub async fn survey(&self) -> Option<Survey> {
        let mut last_survey = self.last_survey.lock().await;
        let survey = self.list(&mut last_survey).await;
        self.status
            .report_result(Reason::ListingFailed, survey.map_err(Into::into))
    }

    /// Lists all histories, compares the current one with `last_survey`, publishes the status, and records losses.
    async fn list(&self, last_survey: &mut Option<LastSurvey>) -> Result<Survey, archive::Error> {
        // Read before listing, so that the listing has all objects up to this position.
        let archive_end = self.archive_end.borrow().clone();
        let listed_at = now();
        let id = archive_end.history.id;
        let listing = async {
            let mut listings = self.archive.list_all().await?;
            let listed_position = listings.iter().position(|listing| listing.history.id == id);
            // A history whose objects are all gone is not listed, but the survey needs a listing of it.
            if listed_position.is_none() {
                listings.push(self.archive.list(archive_end.history.clone()).await?);
            }
            Ok::<_, archive::Error>((listings, listed_position))
        };
        // An archive that cannot be listed cannot be restored either.
        let report_unrecoverable = |_: &_| self.status.lock().report.recoverable_from = None;
        let (mut listings, listed_position) = listing.await.inspect_err(report_unrecoverable)?;
        let current_index = listed_position.unwrap_or(listings.len() - 1);
        listings[current_index].history = archive_end.history.clone();

        let intact = listings[current_index].intact();
        let stretches = plan::restorable_stretches(&intact.bases, &intact.logs);
        let restorable: Vec<_> = stretches
            .iter()
            .map(|stretch| stretch.first..=stretch.last)
            .collect();
        let growing_range = stretches
            .iter()
            .position(|stretch| stretch.last >= archive_end.last.index);
        let previous = last_survey
            .as_ref()
            .filter(|last_survey| last_survey.history == id);
        let losses = previous.map_or_else(Vec::new, |previous| {
            self.find_losses(
                previous,
                &listings[current_index],
                &restorable,
                &archive_end,
            )
        });
        listings[current_index].marks.extend(&losses);
        let mark_count = listings[current_index].marks.len();
        let has_new_damage = previous.is_some_and(|previous| {
            let lost_growing_range = previous.growing_range.is_some() && growing_range.is_none();
            mark_count > previous.mark_count || lost_growing_range
        });
        let survey = Survey {
            listings,
            current_index,
            intact,
            is_complete: growing_range.is_some(),
            has_new_damage,
            archive_end,
        };
        self.publish(
            &survey,
            growing_range.map(|index| stretches[index].last),
            listed_at,
        );

        // Write to the archive only after publishing the status: a store that has lost objects may also refuse writes.
        if listed_position.is_none() || survey.listing().is_history_damaged {
            // Write `history.json` again. It is the oldest object, so a lifecycle rule of the bucket deletes it first.
            self.archive
                .begin_history(&survey.archive_end.history)
                .await?;
        }
        for loss in losses {
            self.archive.put_mark(id, loss).await?;
        }
        *last_survey = Some(LastSurvey {
            history: id,
            start: survey.archive_end.start,
            restorable,
            growing_range,
            mark_count,
        });
        Ok(survey)
    }

    /// Returns marks for the entries that are gone, although the last survey could restore them or they were archived
    /// since.
    fn find_losses(
        &self,
        previous: &LastSurvey,
        listing: &Listing,
        restorable: &[RangeInclusive<u64>],
        archive_end: &ArchivePosition,
    ) -> Vec<DamageMark> {
        if !previous.restorable.is_empty() && listing.bases.is_empty() && listing.logs.is_empty() {
            return vec![DamageMark::Emptied(archive_end.last.index)];
        }
        let first_retained = self.first_retained(listing);
        let find_loss = |(range_index, range): (usize, &RangeInclusive<u64>)| {
            // Expect the same range as before, shortened at its start by expiry and extended by newly archived entries.
            let has_grown =
                previous.growing_range == Some(range_index) && previous.start == archive_end.start;
            let grown_to = if has_grown { archive_end.last.index } else { 0 };
            let expected_first = first_retained.max(*range.start());
            let expected_last = grown_to.max(*range.end());
            let surviving = restorable
                .iter()
                .find(|range| range.contains(&expected_first));
            let first_lost = surviving.map_or(expected_first, |surviving| surviving.end() + 1);
            let is_marked = listing.marks.iter().any(|mark| match mark {
                DamageMark::Log(name) => {
                    (name.before.index + 1..=name.last.index).contains(&first_lost)
                }
                mark => mark.index() == first_lost,
            });
            (first_lost <= expected_last && !is_marked).then_some(DamageMark::Lost(first_lost))
        };
        previous
            .restorable
            .iter()
            .enumerate()
            .filter_map(find_loss)
            .collect()
    }

    /// The first index that the retention keeps. Earlier objects may have been deleted by this archiver or a second
    /// one.
    fn first_retained(&self, listing: &Listing) -> u64 {
        let within_ms = i64::try_from(self.retention.within.as_millis()).unwrap_or(i64::MAX);
        let has_retention = self.retention != Retention::default();
        let is_old = |base: &&Base| has_retention && base.manifest.taken <= now() - within_ms;
        // The newest base before the retention window is kept, because restores into the window start from it.
        let retained = listing.bases.iter().rfind(is_old);
        retained.map_or(0, |base| base.name.index)
    }

    /// Updates the status from a survey. `growing_range_end` is the last index of the range that the archiver is
    /// extending.
    fn publish(&self, survey: &Survey, growing_range_end: Option<u64>, listed_at: i64) {
        let listing = survey.listing();
        let archive_end = &survey.archive_end;
        let Coverage { ranges, mut gaps } = Coverage::up_to(listing, archive_end.last.index);
        // Entries that the retention has deleted are not a gap.
        let first_retained = self.first_retained(listing);
        gaps.retain(|gap| !matches!(gap.cause, Cause::Missing(index) if index < first_retained));
        let range = ranges
            .iter()
            .rfind(|range| Some(range.last) == growing_range_end);

        let is_emptied = gaps.iter().any(|gap| gap.cause == Cause::Emptied);
        let lost_message = (is_emptied && ranges.is_empty()).then(|| {
            format!(
                "the backups in {} are gone: find out what emptied it. A new base follows",
                self.archive.location()
            )
        });
        let mut newest_first = gaps.iter().rev();
        let damaged_message = newest_first.find(|gap| matches!(gap.cause, Cause::Damaged(_))).map(|gap| {
            format!(
                "nothing can be restored {gap}. Copy the object back and run 'cairn backup verify', or accept the \
                 loss as docs/reference/archive.md describes"
            )
        });
        for (reason, problem) in [
            (Reason::ArchiveLost, lost_message),
            (Reason::ArchiveDamaged, damaged_message),
        ] {
            self.report_problem(reason, problem);
        }

        // A verification that found different states stays reported even if a later base passes, because that does not
        // show which of the two states was wrong. Otherwise the result of the newest base is reported.
        let results = || listing.bases.iter().map(|base| base.verification.as_ref());
        let last_differing = results().flatten().rfind(|result| result.differs);
        let newest_result = results().next_back().flatten();
        if let Some(result) = last_differing.or(newest_result) {
            self.report_problem(Reason::VerificationFailed, result.problem.clone());
        }

        let mut all_bases: Vec<_> = survey
            .listings
            .iter()
            .flat_map(|listing| {
                listing
                    .bases
                    .iter()
                    .map(|base| base::describe(listing.history.id, base))
            })
            .collect();
        all_bases.sort_by_key(|base| Reverse(base.taken));
        let sizes = all_bases.iter().map(|base| base.compressed_bytes).chain(
            survey
                .listings
                .iter()
                .map(|listing| listing.log_bytes_after(0)),
        );

        let newest_restore = NewestRestore::of(&survey.intact).filter(|_| survey.is_complete);
        let kept = Some(self.retention.within).filter(|_| self.retention != Retention::default());
        let growth = Growth::of(listing, kept, self.base_interval, listed_at);

        let mut state = self.status.lock();
        // If the journal archiver has met a gap or switched history since the listing, the listing is out of date. The
        // next survey will update the report.
        let latest = self.archive_end.borrow().clone();
        let continuity = |position: &ArchivePosition| {
            (
                position.history.id,
                position.start,
                position.timestamps_since,
            )
        };
        if continuity(&latest) != continuity(archive_end) {
            return;
        }

        state.archive_bytes = sizes.sum();
        state.newest_restore = newest_restore;
        state.growth = growth;
        state.current_gap_count = gaps.len();
        all_bases.truncate(MAX_REPORTED_BASES);
        let report = &mut state.report;
        report.bases = all_bases;
        report.listed = Some(listed_at);
        let reported = gaps.iter().rev().take(MAX_REPORTED_GAPS).map(|gap| Gap {
            from: gap.from,
            to: gap.to,
            cause: gap.cause.to_string(),
        });
        report.gaps = reported.collect();
        report.recoverable_from = range.map(|range| range.since);
        // If the journal archiver has archived more since the listing, it has already reported a newer end.
        if latest.last == archive_end.last || report.recoverable_to.is_none() {
            report.recoverable_to = range.map(|range| range.until);
        }
        let bases = &survey.intact.bases;
        report.last_base = bases.last().map(|base| base.manifest.taken);
        report.last_verified = bases.iter().rev().find_map(Base::verified_at);
    }

    /// Reports `problem` for `reason`, or clears the reason if there is none.
    fn report_problem(&self, reason: Reason, problem: Option<String>) {
        let result = problem.map_or(Ok(()), |problem| Err(anyhow!(problem)));
        self.status.report_result(reason, result);
    }
}
