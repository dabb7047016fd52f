//! Resolves the point in time to restore: its history, its base and its log objects.

use std::time::Duration;

use anyhow::{Context, bail, ensure};
use archive::{
    Archive, Base, Cause, Coverage, HistoryId, Listing, LogName,
    plan::{self, Plan, Stop, Stretch, Target, Unreachable, format_time},
    timeline,
};
use jiff::Timestamp;

use super::{newest, now};

/// A running archiver archives any moment within this many milliseconds.
const ARCHIVED_WITHIN_MS: i64 = 12_000;
/// Maximum number of log objects that are read to find a time. Each jump of a clock and each further archiver adds some.
const MAX_OBJECTS_AT_TIME: usize = 256;

/// Parses the value of `--to`.
///
/// # Errors
/// It is not a time, a revision or an index.
pub(super) fn parse(text: &str) -> anyhow::Result<Target> {
    let invalid = || {
        format!(
            "--to={text} is no moment: give a time with its zone such as 2026-12-24T18:00:00Z, revision=N or index=N, or \
             leave it out for the newest moment"
        )
    };
    if text.is_empty() {
        return Ok(Target::Newest);
    }
    if let Some(revision) = text.strip_prefix("revision=") {
        let revision = revision.parse().ok().filter(|revision| *revision > 0);
        return revision.map(Target::Revision).with_context(invalid);
    }
    if let Some(index) = text.strip_prefix("index=") {
        return index.parse().ok().map(Target::Index).with_context(invalid);
    }
    let time: Timestamp = text.parse().ok().with_context(invalid)?;
    Ok(Target::Time(time.as_millisecond()))
}

/// The base and the log objects that lead to a moment.
pub(super) struct RestoreSource {
    pub history: HistoryId,
    pub base: Base,
    pub objects: Vec<LogName>,
    pub stop: Stop,
    /// How the moment may differ from the requested one.
    pub warnings: Vec<String>,
}

impl RestoreSource {
    pub fn new(listing: &Listing, plan: Plan<'_>) -> Self {
        Self {
            history: listing.history.id,
            base: plan.base.clone(),
            objects: plan.objects.into_iter().copied().collect(),
            stop: plan.stop,
            warnings: Vec::new(),
        }
    }

    /// The same moment from the previous base, if the log between the two is complete.
    pub fn with_earlier_base(&self, all: &[Listing]) -> Option<Self> {
        let listing = all
            .iter()
            .find(|listing| listing.history.id == self.history)?;
        let earlier = &listing.bases[..listing.bases.iter().position(|base| *base == self.base)?];
        plan::plan_restore(earlier, &listing.logs, Stop::Index(self.base.name.index)).ok()?;
        Some(Self::new(
            listing,
            plan::plan_restore(earlier, &listing.logs, self.stop).ok()?,
        ))
    }
}

/// Lists an archive. If the target time is only seconds ago, waits for the archiver first.
pub(super) async fn list_for(
    archive: &Archive,
    target: Target,
) -> Result<Vec<Listing>, archive::Error> {
    let all = archive.list_all().await?;
    if let Target::Time(time) = target
        && let wait_ms @ 0..=ARCHIVED_WITHIN_MS = time + ARCHIVED_WITHIN_MS - now()
        && all
            .iter()
            .filter_map(|listing| listing.logs.last())
            .all(|log| log.until < time)
    {
        tokio::time::sleep(Duration::from_millis(wait_ms.unsigned_abs())).await;
        return archive.list_all().await;
    }
    Ok(all)
}

/// Finds a moment in one history of an archive, or in all of them.
///
/// # Errors
/// No history has the moment, or several have it.
pub(super) async fn find(
    archive: &Archive,
    all: &[Listing],
    history: &str,
    target: Target,
) -> anyhow::Result<RestoreSource> {
    let listings = if history.is_empty() && target != Target::Newest && !all.is_empty() {
        all
    } else {
        std::slice::from_ref(newest::select(archive, all, history)?)
    };

    let mut candidates = Vec::new();
    let mut missing = Vec::new();
    for listing in listings {
        match find_in(archive, listing, target).await {
            Ok(source) => candidates.push((listing, source)),
            Err(error) if !error.is::<Unreachable>() => return Err(error),
            Err(reason) if listings.len() == 1 => missing.push(reason.to_string()),
            Err(reason) => missing.push(format!("in history {} {reason}", listing.history.id)),
        }
    }

    // Only a replay shows whether the last entries of a history reach a revision. One that is known to reach it wins.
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
            missing.join("; ")
        );
    };
    archive.check_key(&listing.history)?;
    if target == Target::Newest {
        let others = if history.is_empty() { all } else { &[] };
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

/// Avoids objects that are marked as damaged. If only they lead to the moment, they are tried: they may be repaired.
async fn find_in(
    archive: &Archive,
    listing: &Listing,
    target: Target,
) -> anyhow::Result<RestoreSource> {
    let target = match target {
        Target::Newest => Target::Index(newest_index(listing)?),
        target => target,
    };
    match plan_for(archive, &listing.intact(), target).await {
        Err(error) if error.is::<Unreachable>() && !listing.marks.is_empty() => {
            plan_for(archive, listing, target).await
        }
        planned => planned,
    }
}

/// The last entry of a history.
///
/// # Errors
/// A later one is known to be lost.
fn newest_index(listing: &Listing) -> anyhow::Result<u64> {
    let base_index = listing.bases.last().map(|base| base.name.index);
    let log_index = plan::last(&listing.logs).map(|last| last.index);
    let index = base_index
        .ok_or(Unreachable::NoBase)?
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

async fn plan_for(
    archive: &Archive,
    listing: &Listing,
    target: Target,
) -> anyhow::Result<RestoreSource> {
    let (stop, later_time) = match target {
        Target::Newest => (Stop::End, None),
        Target::Revision(revision) => (Stop::Revision(revision), None),
        Target::Index(index) => (Stop::Index(index), None),
        Target::Time(time) => {
            let (index, since) = index_at(archive, listing, time).await?;
            (
                Stop::Index(index),
                Some(since).filter(|since| *since > time),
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

/// The entry to restore for a time, and a time at which it is known to have been applied.
async fn index_at(archive: &Archive, listing: &Listing, time: i64) -> anyhow::Result<(u64, i64)> {
    let history = &listing.history;
    let coverage = Coverage::of(listing);
    let range = coverage.range_at(time);
    // The first moment of a history can reach back into the one before it.
    let is_in_history = range.is_some() || time >= listing.start_time();
    let objects: Vec<&LogName> = timeline::objects_at(&listing.logs, time)
        .filter(|_| is_in_history)
        .collect();
    ensure!(
        objects.len() <= MAX_OBJECTS_AT_TIME,
        "the clock of a member passed this time too often: choose a revision instead, --to revision=N"
    );
    let mut moments = Vec::new();
    for name in objects {
        archive.check_key(history)?;
        moments.push(archive.get_log(history.id, name).await?.moments);
    }

    let recorded = if moments.is_empty() {
        Err(timeline::not_covered(listing, time))
    } else {
        timeline::moment_at(&moments, time)
    };
    let reason = match recorded {
        // The moment at the start of a range can be older than its first base.
        Ok(moment) => {
            let first = range.map_or(0, |range| range.first);
            return Ok((moment.index.max(first), moment.since));
        }
        Err(reason @ Unreachable::TimeRepeated { .. }) => return Err(reason.into()),
        Err(reason) => reason,
    };

    let base = listing.bases.iter().find(|base| base.time() == time);
    let known = base.map(|base| base.name.index);
    if let Some(index) = known.or_else(|| timeline::idle_at(&listing.bases, &listing.logs, time)) {
        return Ok((index, time));
    }

    match (range, coverage.gap_at(time)) {
        (Some(range), _) if moments.is_empty() => {
            let next = find_next(archive, listing, range, time).await?;
            Ok(next.ok_or(reason)?)
        }
        (None, Some(gap)) => Err(Unreachable::InGap(gap.to_string()).into()),
        _ => Err(reason.into()),
    }
}

/// The first entry and time of a range that is known after `time`, which is between two objects.
async fn find_next(
    archive: &Archive,
    listing: &Listing,
    range: &Stretch,
    time: i64,
) -> anyhow::Result<Option<(u64, i64)>> {
    let indexes = range.first..=range.last;
    let bases = listing.bases.iter();
    let mut known: Vec<_> = bases.map(|base| (base.name.index, base.time())).collect();
    let is_next = |log: &&LogName| log.since > time && indexes.contains(&log.last.index);
    if let Some(name) = listing.logs.iter().find(is_next) {
        archive.check_key(&listing.history)?;
        let moments = archive.get_log(listing.history.id, name).await?.moments;
        known.extend(moments.iter().map(|moment| (moment.index, moment.since)));
    }
    known.retain(|(index, known_time)| indexes.contains(index) && *known_time >= time);
    Ok(known.into_iter().min())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn parse_accepts_times_revisions_and_indexes() {
        let time = Target::Time(1_798_135_200_000);
        for (text, expected) in [
            ("", Target::Newest),
            ("revision=7", Target::Revision(7)),
            ("index=0", Target::Index(0)),
            ("2026-12-24T18:00:00Z", time),
            ("2026-12-24 19:00:00+01:00", time),
        ] {
            assert_eq!(parse(text).unwrap(), expected, "{text}");
        }
        for text in [
            "7",
            "revision=",
            "revision=-1",
            "2026-12-24T18:00:00",
            "18:00",
            "now",
        ] {
            let error = parse(text).unwrap_err().to_string();
            assert!(error.contains("revision=N"), "{error}");
        }
    }
}
