//! Resolves the point in time to restore: its history, its base and its log objects.

use std::time::Duration;

use anyhow::{Context, bail, ensure};
use archive::{
    Archive, Base, Cause, Coverage, HistoryId, Listing, LogName,
    plan::{self, Plan, Stop, Stretch, Target, Unrestorable, format_time},
    timeline,
};
use inspect::Point;
use jiff::Timestamp;

use super::{newest, now};

/// A running archiver uploads each write within this many milliseconds.
const ARCHIVED_WITHIN_MS: i64 = 12_000;
/// Maximum number of log objects that are read to find a time. Clock jumps and concurrent archivers cause overlaps.
const MAX_OBJECTS_AT_TIME: usize = 256;

/// Parses the value of `--to`.
///
/// # Errors
/// The text is not a time, a revision or an index.
pub(super) fn parse(text: &str) -> anyhow::Result<Target> {
    if text.is_empty() {
        return Ok(Target::Newest);
    }
    Point::parse(text, Timestamp::now())
        .map(to_target)
        .context("--to")
}

pub(super) fn to_target(point: Point) -> Target {
    match point {
        Point::Newest => Target::Newest,
        Point::Revision(revision) => Target::Revision(revision),
        Point::Index(index) => Target::Index(index),
        Point::Time(time) => Target::Time(time.as_millisecond()),
    }
}

/// The base and the log objects that lead to a moment.
pub(super) struct RestoreSource {
    pub history: HistoryId,
    pub base: Base,
    pub objects: Vec<LogName>,
    pub stop: Stop,
    /// Whether keys and leases are replayed. Without them, a replay is quick and gives the users and roles.
    pub has_keys: bool,
    /// Warnings for the user about how the restored moment may differ from the requested one.
    pub warnings: Vec<String>,
}

impl RestoreSource {
    pub fn new(listing: &Listing, plan: Plan<'_>) -> Self {
        Self {
            history: listing.history.id,
            base: plan.base.clone(),
            objects: plan.objects.into_iter().copied().collect(),
            stop: plan.stop,
            has_keys: true,
            warnings: Vec::new(),
        }
    }

    /// The same moment from the previous base, if the log between the two is complete.
    pub fn with_earlier_base(&self, listings: &[Listing]) -> Option<Self> {
        let listing = listings
            .iter()
            .find(|listing| listing.history.id == self.history)?;
        let plan = plan::plan_without_base(&listing.bases, &listing.logs, &self.base, self.stop)?;
        Some(Self::new(listing, plan))
    }
}

/// Lists an archive. If the target time is only seconds ago, waits for the archiver first.
pub(super) async fn list_for_target(
    archive: &Archive,
    target: Target,
) -> Result<Vec<Listing>, archive::Error> {
    list_since(archive, target, None).await
}

/// Like [`list_for_target`], without the log objects that are too old for `oldest`.
pub(super) async fn list_since(
    archive: &Archive,
    target: Target,
    oldest: Option<Target>,
) -> Result<Vec<Listing>, archive::Error> {
    let listings = archive.list_all_for(oldest).await?;
    // Wait only if the time is within the archiver's usual lag, and no history has a log object that reaches it yet.
    if let Target::Time(time) = target
        && let wait_ms @ 0..=ARCHIVED_WITHIN_MS = time + ARCHIVED_WITHIN_MS - now()
        && listings
            .iter()
            .filter_map(|listing| listing.logs.last())
            .all(|log| log.until < time)
    {
        tokio::time::sleep(Duration::from_millis(wait_ms.unsigned_abs())).await;
        return archive.list_all_for(oldest).await;
    }
    Ok(listings)
}

/// Finds a moment in the history with the ID `history`. If `history` is empty, searches all histories.
///
/// # Errors
/// No history has the moment, or several have it.
pub(super) async fn find_source(
    archive: &Archive,
    all_listings: &[Listing],
    history: &str,
    target: Target,
) -> anyhow::Result<RestoreSource> {
    let searches_all_histories =
        history.is_empty() && target != Target::Newest && !all_listings.is_empty();
    let listings = if searches_all_histories {
        all_listings
    } else {
        std::slice::from_ref(newest::select_history(archive, all_listings, history)?)
    };

    let mut candidates = Vec::new();
    let mut miss_reasons = Vec::new();
    for listing in listings {
        match find_in_history(archive, listing, target).await {
            Ok(source) => candidates.push((listing, source)),
            Err(error) if !error.is::<Unrestorable>() => return Err(error),
            Err(reason) if listings.len() == 1 => miss_reasons.push(reason.to_string()),
            Err(reason) => miss_reasons.push(format!("in history {} {reason}", listing.history.id)),
        }
    }

    // A candidate whose listing shows a lower revision might still reach the target, but only a replay could show that.
    // Drop such candidates if another history certainly reaches it.
    if let Target::Revision(revision) = target
        && candidates
            .iter()
            .any(|(listing, _)| listing.revision() >= revision)
    {
        candidates.retain(|(listing, _)| listing.revision() >= revision);
    }
    if candidates.len() > 1 {
        let ids: Vec<String> = candidates
            .iter()
            .map(|(listing, _)| listing.history.id.to_string())
            .collect();
        bail!(
            "{} histories have this moment: {}. Choose one with --history; 'cairn backup list' shows them",
            ids.len(),
            ids.join(", ")
        );
    }

    let Some((listing, mut source)) = candidates.pop() else {
        bail!(
            "the archive does not have this moment ('cairn backup list' shows those that it has): {}",
            miss_reasons.join("; ")
        );
    };
    archive.check_key(&listing.history)?;
    if target == Target::Newest {
        // If the user chose the history, warnings about other histories are not needed.
        let others = if history.is_empty() {
            newest::check_successor(archive, listing).await?;
            all_listings
        } else {
            &[]
        };
        source.warnings = newest::find_warnings(others, listing);
    }
    Ok(source)
}

/// Everything restorable in a history: for each stretch without a gap, its first base and the log after it.
pub(super) fn restorable_stretches(listing: &Listing) -> impl Iterator<Item = RestoreSource> {
    let Listing { bases, logs, .. } = listing;
    plan::restorable_stretches(bases, logs)
        .into_iter()
        .filter_map(move |stretch| {
            let base = bases.iter().find(|base| base.name.index == stretch.first)?;
            let objects = plan::chain(logs, stretch.first, base.manifest.term);
            Some(RestoreSource::new(
                listing,
                Plan {
                    base,
                    objects,
                    stop: Stop::End,
                },
            ))
        })
}

/// For each stretch without a gap, its last base and the log after it.
pub(super) fn stretch_ends(listing: &Listing) -> impl Iterator<Item = RestoreSource> {
    let Listing { bases, logs, .. } = listing;
    let stretches = plan::restorable_stretches(bases, logs).into_iter();
    stretches.filter_map(move |stretch| {
        let plan = plan::plan_restore(bases, logs, Stop::Index(stretch.last)).ok()?;
        Some(RestoreSource::new(listing, plan))
    })
}

/// Finds a moment in one history, avoiding the objects that are marked as damaged. If the moment cannot be reached
/// without them, they are tried after all, because they may have been repaired.
async fn find_in_history(
    archive: &Archive,
    listing: &Listing,
    target: Target,
) -> anyhow::Result<RestoreSource> {
    let target = match target {
        Target::Newest => Target::Index(newest_index(listing)?),
        target => target,
    };
    match plan_for(archive, &listing.intact(), target).await {
        Err(error) if error.is::<Unrestorable>() && !listing.marks.is_empty() => {
            plan_for(archive, listing, target).await
        }
        planned => planned,
    }
}

/// The index of the last archived entry of a history.
///
/// # Errors
/// The history has no base, or a damage mark shows that a later entry was archived and is lost.
fn newest_index(listing: &Listing) -> anyhow::Result<u64> {
    let base_index = listing.bases.last().map(|base| base.name.index);
    let log_index = plan::last(&listing.logs).map(|last| last.index);
    let index = base_index
        .ok_or(Unrestorable::NoBase)?
        .max(log_index.unwrap_or(0));
    if let Some(mark) = listing.marks.iter().find(|mark| mark.index() > index) {
        bail!(
            "the newest moment cannot be restored: {}. Restore the last one before it with --history {} --to \
             index={index}",
            Cause::Damaged(*mark),
            listing.history.id
        );
    }
    Ok(index)
}

/// Chooses the base and the log objects that lead to `target`.
async fn plan_for(
    archive: &Archive,
    listing: &Listing,
    target: Target,
) -> anyhow::Result<RestoreSource> {
    // `later_time` is set if no member recorded the requested time. The next recorded time is then restored instead.
    let (stop, later_time) = match target {
        Target::Newest => (Stop::End, None),
        Target::Revision(revision) => (Stop::Revision(revision), None),
        Target::Index(index) => (Stop::Index(index), None),
        Target::Time(time) => {
            let (index, applied_at) = index_at(archive, listing, time).await?;
            (
                Stop::Index(index),
                Some(applied_at).filter(|applied_at| *applied_at > time),
            )
        }
    };
    let plan = plan::plan_restore(&listing.bases, &listing.logs, stop)?;
    let mut source = RestoreSource::new(listing, plan);
    source.warnings.extend(later_time.map(|later_time| {
        format!(
            "no member has a record of this time, so the next one is restored: it may have writes up to {}. For an \
             exact moment give --to revision=N",
            format_time(later_time)
        )
    }));
    Ok(source)
}

/// Returns the index of the entry to restore for `time`, and a time at which that entry is known to have been applied.
async fn index_at(archive: &Archive, listing: &Listing, time: i64) -> anyhow::Result<(u64, i64)> {
    let history = &listing.history;
    let coverage = Coverage::of(listing);
    let range = coverage.range_at(time);
    // A history's first timestamp can predate the history itself. Leave such a time to the previous history.
    let is_in_history = range.is_some() || time >= listing.start_time();
    let objects: Vec<&LogName> = timeline::objects_at(&listing.logs, time)
        .filter(|_| is_in_history)
        .collect();
    ensure!(
        objects.len() <= MAX_OBJECTS_AT_TIME,
        "the clock of a member passed this time too often: choose a revision instead, --to revision=N"
    );
    let mut moments_by_object = Vec::new();
    for name in objects {
        archive.check_key(history)?;
        moments_by_object.push(archive.get_log(history.id, name).await?.moments);
    }

    let recorded = if moments_by_object.is_empty() {
        Err(timeline::not_covered(listing, time))
    } else {
        timeline::moment_at(&moments_by_object, time)
    };
    let reason = match recorded {
        // The first moment of a range can precede the range's first base, which is the earliest restorable state.
        Ok(moment) => {
            let first_index = range.map_or(0, |range| range.first);
            return Ok((moment.index.max(first_index), moment.since));
        }
        Err(reason @ Unrestorable::TimeRepeated { .. }) => return Err(reason.into()),
        Err(reason) => reason,
    };

    // No log object has a record of the time. A base taken at exactly that time, or an idle period, may still cover it.
    let base = listing.bases.iter().find(|base| base.time() == time);
    let base_index = base.map(|base| base.name.index);
    if let Some(index) =
        base_index.or_else(|| timeline::idle_index_at(&listing.bases, &listing.logs, time))
    {
        return Ok((index, time));
    }

    match (range, coverage.gap_at(time)) {
        // The time is in a restorable range, but between two log objects: use the next recorded moment.
        (Some(range), _) if moments_by_object.is_empty() => {
            let next = find_next_recorded_time(archive, listing, range, time).await?;
            Ok(next.ok_or(reason)?)
        }
        (None, Some(gap)) => Err(Unrestorable::InGap(gap.to_string()).into()),
        _ => Err(reason.into()),
    }
}

/// Returns the index and time of the first base or recorded moment in `range` that is not before `time`.
async fn find_next_recorded_time(
    archive: &Archive,
    listing: &Listing,
    range: &Stretch,
    time: i64,
) -> anyhow::Result<Option<(u64, i64)>> {
    let indexes = range.first..=range.last;
    let bases = listing.bases.iter();
    let mut indexes_and_times: Vec<_> = bases.map(|base| (base.name.index, base.time())).collect();
    let is_next = |log: &&LogName| log.since > time && indexes.contains(&log.last.index);
    if let Some(name) = listing.logs.iter().find(is_next) {
        archive.check_key(&listing.history)?;
        let moments = archive.get_log(listing.history.id, name).await?.moments;
        indexes_and_times.extend(moments.iter().map(|moment| (moment.index, moment.since)));
    }
    indexes_and_times.retain(|(index, known_time)| indexes.contains(index) && *known_time >= time);
    Ok(indexes_and_times.into_iter().min())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn parse_accepts_times_revisions_and_indexes() {
        // 2026-12-24T18:00:00Z in milliseconds since 1970.
        let time = Target::Time(1_798_135_200_000);
        for (text, expected) in [
            ("", Target::Newest),
            ("revision=7", Target::Revision(7)),
            ("7", Target::Revision(7)),
            ("2026-12-24 18:00:00 UTC", time),
            ("index=0", Target::Index(0)),
            ("2026-12-24T18:00:00Z", time),
            ("2026-12-24 19:00:00+01:00", time),
        ] {
            assert_eq!(parse(text).unwrap(), expected, "{text}");
        }
        // Invalid: a missing or negative revision, a time without a zone or a date.
        for text in [
            "revision=",
            "revision=-1",
            "2026-12-24T18:00:00",
            "18:00",
            "now",
        ] {
            let error = format!("{:#}", parse(text).unwrap_err());
            assert!(error.contains("give a revision"), "{error}");
        }
    }
}
