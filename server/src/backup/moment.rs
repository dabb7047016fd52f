//! Resolves the point in time to restore: its history, its base and its log objects.

use std::time::Duration;

use anyhow::{Context, bail, ensure};
use archive::{
    Archive, Base, HistoryId, Listing, LogName,
    plan::{self, Plan, Stop, Target, Unreachable},
    timeline,
};
use jiff::Timestamp;

use super::now;

/// A running archiver archives any moment within this many milliseconds.
const ARCHIVED_WITHIN_MS: i64 = 12_000;
/// Maximum number of log objects that are read to find a time. Each jump of a clock and each further archiver adds some.
const MAX_OBJECTS_AT_TIME: usize = 256;
/// Maximum difference between the clocks of two machines, in milliseconds, unless one is wrong.
const MAX_SKEW_MS: i64 = 3_600_000;

/// Parses the value of `--to`.
///
/// # Errors
/// It is not a time, a revision or an index.
pub(super) fn parse(text: &str) -> anyhow::Result<Target> {
    let bad = || {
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
        return revision.map(Target::Revision).with_context(bad);
    }
    if let Some(index) = text.strip_prefix("index=") {
        return index.parse().ok().map(Target::Index).with_context(bad);
    }
    let time: Timestamp = text.parse().ok().with_context(bad)?;
    Ok(Target::Time(time.as_millisecond()))
}

/// The base and the log objects that lead to a moment.
pub(super) struct RestoreSource {
    pub history: HistoryId,
    pub base: Base,
    pub objects: Vec<LogName>,
    pub stop: Stop,
}

impl RestoreSource {
    pub fn new(listing: &Listing, plan: Plan<'_>) -> Self {
        Self {
            history: listing.history.id,
            base: plan.base.clone(),
            objects: plan.objects.into_iter().copied().collect(),
            stop: plan.stop,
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
    to: Target,
) -> Result<Vec<Listing>, archive::Error> {
    let all = archive.list_all().await?;
    if let Target::Time(time) = to
        && let left @ 0..=ARCHIVED_WITHIN_MS = time + ARCHIVED_WITHIN_MS - now()
        && all
            .iter()
            .filter_map(|of| of.logs.last())
            .all(|log| log.until < time)
    {
        tokio::time::sleep(Duration::from_millis(left.unsigned_abs())).await;
        return archive.list_all().await;
    }
    Ok(all)
}

/// The history with this ID. Without an ID, the most recently written one.
///
/// # Errors
/// No such history exists, or it has another encryption key.
pub(super) fn select<'a>(
    archive: &Archive,
    all: &'a [Listing],
    id: &str,
) -> anyhow::Result<&'a Listing> {
    let listing = if id.is_empty() {
        let restorable = || all.iter().filter(|listing| !listing.bases.is_empty());
        let newest = restorable()
            .max_by_key(|listing| listing.end_time())
            .with_context(|| format!("there is no backup in {} yet", archive.place()))?;
        ensure!(
            restorable().count() == 1 || newest.end_time() <= now() + MAX_SKEW_MS,
            "history {} ends in the future, so it is not known which history is the newest. Check the clock of this \
             machine, or choose one with --history; 'cairn backup list' shows them",
            newest.history.id
        );
        newest
    } else {
        let found = all
            .iter()
            .find(|listing| listing.history.id.to_string() == id);
        found.with_context(|| {
            format!("the archive has no history {id}: 'cairn backup list' shows those that it has")
        })?
    };
    archive.check_key(&listing.history)?;
    Ok(listing)
}

/// Finds a moment in one history of an archive, or in all of them.
///
/// # Errors
/// No history has the moment, or several have it.
pub(super) async fn find(
    archive: &Archive,
    all: &[Listing],
    history: &str,
    to: Target,
) -> anyhow::Result<RestoreSource> {
    let listings = if history.is_empty() && to != Target::Newest && !all.is_empty() {
        all
    } else {
        std::slice::from_ref(select(archive, all, history)?)
    };
    let (mut found, mut missing) = (Vec::new(), Vec::new());
    for listing in listings {
        match plan_for(archive, listing, to).await {
            Ok(plan) => found.push((listing, plan)),
            Err(error) if !error.is::<Unreachable>() => return Err(error),
            Err(why) if listings.len() == 1 => missing.push(why.to_string()),
            Err(why) => missing.push(format!("in history {} {why}", listing.history.id)),
        }
    }
    // Only a replay shows whether the last entries of a history reach a revision. One that is known to reach it wins.
    if let Target::Revision(revision) = to
        && found
            .iter()
            .any(|(listing, _)| listing.revision() >= revision)
    {
        found.retain(|(listing, _)| listing.revision() >= revision);
    }
    if found.len() > 1 {
        let ids: Vec<String> = found
            .iter()
            .map(|(listing, _)| listing.history.id.to_string())
            .collect();
        bail!(
            "{} histories have this moment: {}. Choose one with --history; 'cairn backup list' shows them",
            ids.len(),
            ids.join(", ")
        );
    }
    let Some((listing, plan)) = found.pop() else {
        bail!(
            "the archive does not have this moment ('cairn backup list' shows those that it has): {}",
            missing.join("; ")
        );
    };
    archive.check_key(&listing.history)?;
    Ok(RestoreSource::new(listing, plan))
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

async fn plan_for<'a>(
    archive: &Archive,
    listing: &'a Listing,
    to: Target,
) -> anyhow::Result<Plan<'a>> {
    let stop = match to {
        Target::Newest => Stop::End,
        Target::Revision(revision) => Stop::Revision(revision),
        Target::Index(index) => Stop::Index(index),
        Target::Time(time) => Stop::Index(index_at(archive, listing, time).await?),
    };
    Ok(plan::plan_restore(&listing.bases, &listing.logs, stop)?)
}

async fn index_at(archive: &Archive, listing: &Listing, time: i64) -> anyhow::Result<u64> {
    let history = &listing.history;
    // The first moment of a history can reach back into the one before it.
    let objects =
        timeline::objects_at(&listing.logs, time).filter(|_| time >= listing.start_time());
    let objects: Vec<&LogName> = objects.collect();
    ensure!(
        objects.len() <= MAX_OBJECTS_AT_TIME,
        "the clock of a member passed this time too often: choose a revision instead, --to revision=N"
    );
    let mut moments = Vec::new();
    for name in objects {
        archive.check_key(history)?;
        moments.push(archive.get_log(history.id, name).await?.moments);
    }
    let noted = if moments.is_empty() {
        Err(timeline::not_covered(listing, time))
    } else {
        timeline::index_at(&moments, time)
    };
    match noted {
        Err(why) if !matches!(why, Unreachable::TimeRepeated { .. }) => {
            Ok(timeline::idle_at(&listing.bases, &listing.logs, time).ok_or(why)?)
        }
        noted => Ok(noted?),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn moments_are_times_revisions_and_indexes() {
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
