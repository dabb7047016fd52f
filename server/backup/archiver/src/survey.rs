//! Lists the archive and derives the status from it. What the archiver once wrote proves nothing: objects get lost.

use std::{cmp::Reverse, ops::RangeInclusive, time::Duration};

use anyhow::anyhow;
use archive::{
    Archive, Base, Cause, Coverage, HistoryId, Inventory, Listing, Mark, Retention, plan,
};
use contract::backup::{Gap, MAX_REPORTED_BASES, MAX_REPORTED_GAPS, Reason};
use tokio::{
    sync::{Mutex, Notify, watch},
    time::sleep,
};

use super::{base, follow::ArchivePosition, now, status::Status};

/// How often the archive is checked, with one request on average.
const CHECK_EVERY: Duration = Duration::from_secs(10);
/// The objects that one request lists.
const OBJECTS_PER_PAGE: usize = 1000;

/// The result of listing the archive.
pub(super) struct Survey {
    pub all: Vec<Listing>,
    /// The index of the cluster's history in `all`.
    current: usize,
    /// That history without its damaged objects.
    pub intact: Listing,
    /// Whether a base and its log lead to the last archived entry.
    pub is_complete: bool,
    pub archived: ArchivePosition,
    /// Whether objects were lost or damaged since the survey before.
    has_new_damage: bool,
}

impl Survey {
    pub fn listing(&self) -> &Listing {
        &self.all[self.current]
    }
}

/// What the last survey found.
struct LastSurvey {
    history: HistoryId,
    /// See [`ArchivePosition::start`].
    start: u64,
    restorable: Vec<RangeInclusive<u64>>,
    /// The one of them that the archiver continues.
    continued: Option<usize>,
    marks: usize,
}

pub(super) struct Surveyor {
    pub archive: Archive,
    pub archived: watch::Receiver<ArchivePosition>,
    /// Notified when a check has found damage that may need a new base.
    pub damaged: Notify,
    status: Status,
    retention: Retention,
    /// Locked during a survey, so that an older listing never replaces a newer one in the status.
    last_survey: Mutex<Option<LastSurvey>>,
}

impl Surveyor {
    pub fn new(
        archive: Archive,
        archived: watch::Receiver<ArchivePosition>,
        status: Status,
        retention: Retention,
    ) -> Self {
        Self {
            archive,
            archived,
            damaged: Notify::new(),
            status,
            retention,
            last_survey: Mutex::default(),
        }
    }

    /// Surveys the archive whenever it has changed by more than new log objects. Never returns.
    pub async fn watch(&self) {
        let mut previous: Option<(Inventory, ArchivePosition)> = None;
        let mut skipped = 0;
        loop {
            sleep(CHECK_EVERY).await;
            let archived = self.archived.borrow().clone();
            let id = archived.history.id;
            // A large archive is listed less often. One object shows in between that it was not emptied.
            let objects = previous
                .as_ref()
                .map_or(0, |(inventory, _)| inventory.logs.len());
            if skipped < objects / OBJECTS_PER_PAGE && self.archive.has_history(id).await {
                skipped += 1;
                continue;
            }
            skipped = 0;

            let inventory = self.archive.take_inventory(id).await.ok();
            let is_as_expected = match (&inventory, &previous) {
                (Some(inventory), Some((earlier, earlier_position))) => {
                    let from = earlier_position.last;
                    let written = plan::chain(&inventory.logs, from.index, from.term);
                    let reached = written.last().map_or(from.index, |log| log.last.index);
                    inventory.extends(earlier)
                        && reached >= archived.last.index
                        && earlier_position.timed_since == archived.timed_since
                }
                _ => false,
            };
            let is_known = is_as_expected || self.refresh().await;
            previous = inventory
                .filter(|_| is_known)
                .map(|inventory| (inventory, archived));
        }
    }

    /// Surveys the archive outside of a round of maintenance. Returns whether it could be listed.
    pub async fn refresh(&self) -> bool {
        let survey = self.survey().await;
        if survey.as_ref().is_some_and(|survey| survey.has_new_damage) {
            self.damaged.notify_one();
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

    async fn list(&self, last_survey: &mut Option<LastSurvey>) -> Result<Survey, archive::Error> {
        // Read before listing, so that the listing has all objects up to this position.
        let archived = self.archived.borrow().clone();
        let listed_at = now();
        let id = archived.history.id;
        let listing = async {
            let mut all = self.archive.list_all().await?;
            let found = all.iter().position(|listing| listing.history.id == id);
            if found.is_none() {
                all.push(self.archive.list(archived.history.clone()).await?);
            }
            Ok::<_, archive::Error>((all, found))
        };
        // What cannot be listed cannot be restored.
        let report_unrecoverable = |_: &_| self.status.lock().report.recoverable_from = None;
        let (mut all, found) = listing.await.inspect_err(report_unrecoverable)?;
        let current = found.unwrap_or(all.len() - 1);
        all[current].history = archived.history.clone();

        let intact = all[current].intact();
        let stretches = plan::restorable_stretches(&intact.bases, &intact.logs);
        let restorable: Vec<_> = stretches
            .iter()
            .map(|stretch| stretch.first..=stretch.last)
            .collect();
        let continued = stretches
            .iter()
            .position(|stretch| stretch.last >= archived.last.index);
        let before = last_survey
            .as_ref()
            .filter(|last_survey| last_survey.history == id);
        let losses = before.map_or_else(Vec::new, |before| {
            self.find_losses(before, &all[current], &restorable, &archived)
        });
        all[current].marks.extend(&losses);
        let marks = all[current].marks.len();
        let survey = Survey {
            all,
            current,
            intact,
            is_complete: continued.is_some(),
            has_new_damage: before.is_some_and(|before| {
                marks > before.marks || (before.continued.is_some() && continued.is_none())
            }),
            archived,
        };
        self.publish(
            &survey,
            continued.map(|index| stretches[index].last),
            listed_at,
        );

        // After the status: a store that has lost objects may also refuse writes.
        if found.is_none() || survey.listing().is_history_damaged {
            // A lifecycle rule of the bucket deletes this oldest object first.
            self.archive.begin(&survey.archived.history).await?;
        }
        for loss in losses {
            self.archive.put_mark(id, loss).await?;
        }
        *last_survey = Some(LastSurvey {
            history: id,
            start: survey.archived.start,
            restorable,
            continued,
            marks,
        });
        Ok(survey)
    }

    /// Marks for the entries that could be restored at the last survey or were archived since, and are gone.
    fn find_losses(
        &self,
        before: &LastSurvey,
        listing: &Listing,
        restorable: &[RangeInclusive<u64>],
        archived: &ArchivePosition,
    ) -> Vec<Mark> {
        if !before.restorable.is_empty() && listing.bases.is_empty() && listing.logs.is_empty() {
            return vec![Mark::Emptied(archived.last.index)];
        }
        let retained = self.first_retained(listing);
        let find_loss = |(range_index, range): (usize, &RangeInclusive<u64>)| {
            let has_grown = before.continued == Some(range_index) && before.start == archived.start;
            let last = if has_grown { archived.last.index } else { 0 };
            let first = retained.max(*range.start());
            let last = last.max(*range.end());
            let surviving = restorable.iter().find(|range| range.contains(&first));
            // The first entry of the range that can no longer be restored.
            let lost = surviving.map_or(first, |surviving| surviving.end() + 1);
            let is_marked = listing.marks.iter().any(|mark| match mark {
                Mark::Log(name) => (name.before.index + 1..=name.last.index).contains(&lost),
                mark => mark.index() == lost,
            });
            (lost <= last && !is_marked).then_some(Mark::Lost(lost))
        };
        before
            .restorable
            .iter()
            .enumerate()
            .filter_map(find_loss)
            .collect()
    }

    /// The index before which the retention of this archiver, or of a second one, may be deleting objects.
    fn first_retained(&self, listing: &Listing) -> u64 {
        let within = i64::try_from(self.retention.within.as_millis()).unwrap_or(i64::MAX);
        let has_retention = self.retention != Retention::default();
        let is_old = |base: &&Base| has_retention && base.manifest.taken <= now() - within;
        let retained = listing.bases.iter().rfind(is_old);
        retained.map_or(0, |base| base.name.index)
    }

    /// `end` is the last entry of the stretch that the archiver continues.
    fn publish(&self, survey: &Survey, end: Option<u64>, listed: i64) {
        let listing = survey.listing();
        let archived = &survey.archived;
        let Coverage { ranges, mut gaps } = Coverage::up_to(listing, archived.last.index);
        let retained = self.first_retained(listing);
        gaps.retain(|gap| !matches!(gap.cause, Cause::Missing(index) if index < retained));
        let range = ranges.iter().rfind(|range| Some(range.last) == end);

        let is_emptied = gaps.iter().any(|gap| gap.cause == Cause::Emptied);
        let lost = (is_emptied && ranges.is_empty()).then(|| {
            format!(
                "the backups in {} are gone: find out what emptied it. A new base follows",
                self.archive.place()
            )
        });
        let mut newest_first = gaps.iter().rev();
        let damaged = newest_first.find(|gap| matches!(gap.cause, Cause::Damaged(_))).map(|gap| {
            format!(
                "nothing can be restored {gap}. Copy the object back and run 'cairn backup verify', or accept the \
                 loss as docs/reference/archive.md describes"
            )
        });
        for (reason, problem) in [
            (Reason::ArchiveLost, lost),
            (Reason::ArchiveDamaged, damaged),
        ] {
            self.report_problem(reason, problem);
        }

        // The next base passing does not show which of two states was wrong.
        let results = || listing.bases.iter().map(|base| base.verification.as_ref());
        let differing = results().flatten().rfind(|result| result.differs);
        if let Some(result) = differing.or(results().next_back().flatten()) {
            self.report_problem(Reason::VerificationFailed, result.problem.clone());
        }

        let mut all_bases: Vec<_> = survey
            .all
            .iter()
            .flat_map(|listing| {
                listing
                    .bases
                    .iter()
                    .map(|base| base::describe(listing.history.id, base))
            })
            .collect();
        all_bases.sort_by_key(|base| Reverse(base.taken));
        let sizes = all_bases
            .iter()
            .map(|base| base.compressed_bytes)
            .chain(survey.all.iter().map(|listing| listing.log_bytes));

        let mut state = self.status.lock();
        // After a gap or in another history, this listing says nothing about the newest entries. Another one follows.
        let latest = self.archived.borrow().clone();
        let continuity = |position: &ArchivePosition| {
            (position.history.id, position.start, position.timed_since)
        };
        if continuity(&latest) != continuity(archived) {
            return;
        }

        state.archive_bytes = sizes.sum();
        state.gap_count = gaps.len();
        all_bases.truncate(MAX_REPORTED_BASES);
        let report = &mut state.report;
        (report.bases, report.listed) = (all_bases, Some(listed));
        let reported = gaps.iter().rev().take(MAX_REPORTED_GAPS).map(|gap| Gap {
            from: gap.from,
            to: gap.to,
            cause: gap.cause.to_string(),
        });
        report.gaps = reported.collect();
        report.recoverable_from = range.map(|range| range.since);
        if latest.last == archived.last || report.recoverable_to.is_none() {
            report.recoverable_to = range.map(|range| range.until);
        }
        let bases = &survey.intact.bases;
        report.last_base = bases.last().map(|base| base.manifest.taken);
        report.last_verified = bases.iter().rev().find_map(Base::verified_at);
    }

    fn report_problem(&self, reason: Reason, problem: Option<String>) {
        let result = problem.map_or(Ok(()), |problem| Err(anyhow!(problem)));
        self.status.report_result(reason, result);
    }
}
