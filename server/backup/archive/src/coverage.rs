//! Which moments of a history can be restored, and which cannot. `cairn backup list`, the archiver's status and a restore
//! by time all use this one answer. Pure: it works on listings.

use std::fmt;

use crate::{
    Listing, Mark,
    plan::{self, Stretch, format_time},
    timeline::MAX_STEP_MS,
};

/// What a history can restore.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Coverage {
    /// The periods in which each time, revision and index can be restored, the oldest first.
    pub ranges: Vec<Stretch>,
    /// The periods that should be restorable and are not, the oldest first. The periods between bases that never had a
    /// log, or whose log has expired, are no gaps.
    pub gaps: Vec<Gap>,
}

/// A period that cannot be restored.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Gap {
    /// Its start, in milliseconds since 1970.
    pub from: i64,
    /// Its end.
    pub to: i64,
    /// The first index that can be restored after it; `None` at the end of a history.
    pub next: Option<u64>,
    /// Why it cannot be restored.
    pub cause: Cause,
}

/// Why a period cannot be restored.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Cause {
    /// The entries after this index were never archived, or were lost while no archiver ran.
    Missing(u64),
    /// An object is known to be lost or damaged.
    Damaged(Mark),
    /// All objects were lost.
    Emptied,
    /// The entries are archived without their times.
    Untimed,
}

impl fmt::Display for Cause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Missing(index) => {
                write!(f, "entries after index {index} are missing in the archive")
            }
            Self::Damaged(Mark::Log(name)) => write!(f, "the log object {name} is damaged"),
            Self::Damaged(Mark::Base(name)) => write!(f, "the base {name} is damaged"),
            Self::Damaged(Mark::Lost(index)) => {
                write!(f, "the object with entry {index} is missing in the archive")
            }
            Self::Damaged(Mark::Emptied(_)) | Self::Emptied => {
                f.write_str("the archive was emptied")
            }
            Self::Untimed => f.write_str(
                "no member knew the times of the entries; their revisions can be restored",
            ),
        }
    }
}

impl fmt::Display for Gap {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let from = format_time(self.from);
        let to = format_time(self.to);
        write!(f, "from {from} to {to}: {}", self.cause)
    }
}

impl Coverage {
    /// By the archive alone.
    pub fn of(listing: &Listing) -> Self {
        Self::up_to(listing, plan::last(&listing.logs).unwrap_or_default().index)
    }

    /// For an archiver that has followed the cluster up to the entry `followed`. A base that is only ahead of the log
    /// makes no gap.
    pub fn up_to(listing: &Listing, followed: u64) -> Self {
        let intact = listing.intact();
        let mut coverage = Self::default();
        let mut previous = None;
        for stretch in plan::restorable_stretches(&intact.bases, &intact.logs) {
            let gap = gap_between(listing, previous, Some(stretch), followed);
            coverage.gaps.extend(gap);
            coverage.add_stretch(&intact, stretch);
            previous = Some(stretch);
        }
        let gap = gap_between(listing, previous, None, followed);
        coverage.gaps.extend(gap);
        coverage
    }

    /// The range that has a time.
    pub fn range_at(&self, time: i64) -> Option<&Stretch> {
        self.ranges
            .iter()
            .find(|range| (range.since..=range.until).contains(&time))
    }

    /// The gap that has a time.
    pub fn gap_at(&self, time: i64) -> Option<&Gap> {
        self.gaps
            .iter()
            .find(|gap| (gap.from..=gap.to).contains(&time))
    }

    /// Adds a stretch, split where the times of one log object do not reach those of the next.
    fn add_stretch(&mut self, listing: &Listing, stretch: Stretch) {
        let bases_in = |first, last| {
            listing
                .bases
                .iter()
                .filter(move |base| (first..=last).contains(&base.name.index))
        };
        let count_bases = |range: Stretch| Stretch {
            bases: bases_in(range.first, range.last).count(),
            ..range
        };
        let term = bases_in(stretch.first, stretch.first)
            .next()
            .map_or(0, |base| base.manifest.term);
        let chain = plan::chain(&listing.logs, stretch.first, term);

        let mut current = stretch;
        let mut until = stretch.since;
        let mut revision = stretch.first_revision;
        for log in chain.into_iter().filter(|log| log.until != 0) {
            let is_long_after = |time: i64| log.since.saturating_sub(time) > MAX_STEP_MS;
            let last = log.before.index.max(current.first);
            if is_long_after(until) && bases_in(last, last).all(|base| is_long_after(base.time())) {
                self.ranges.push(count_bases(Stretch {
                    last,
                    last_revision: revision,
                    until,
                    ..current
                }));
                self.gaps.push(Gap {
                    from: until,
                    to: log.since,
                    next: Some(last),
                    cause: Cause::Untimed,
                });
                (current.first, current.first_revision, current.since) =
                    (last, revision, log.since);
            }
            (until, revision) = (log.until.max(current.since), log.revision.max(revision));
        }
        self.ranges.push(count_bases(current));
    }
}

/// The gap between two stretches, before the first one or after the last one.
fn gap_between(
    listing: &Listing,
    before: Option<Stretch>,
    after: Option<Stretch>,
    followed: u64,
) -> Option<Gap> {
    let first = before.map_or(0, |before| before.last.saturating_add(1));
    let next = after.map_or(u64::MAX, |after| after.first);
    let is_inside = |mark: &&Mark| match **mark {
        // No restore needs the log before the first base.
        Mark::Log(name) => before.is_some() && name.last.index >= first && name.before.index < next,
        Mark::Lost(index) if before.is_some() => (first..=next).contains(&index),
        Mark::Emptied(index) => (first..=next).contains(&index),
        Mark::Base(_) | Mark::Lost(_) => (first..next).contains(&mark.index()),
    };

    // Retention deletes the log from its beginning, so a log that ends and begins again has a hole.
    let is_missing = |before: &Stretch| {
        let has_log = before.last > before.first;
        let was_replayed = listing
            .bases
            .iter()
            .filter(|base| base.name.index == next)
            .any(|base| {
                let verification = base.verification.as_ref();
                verification.is_some_and(|verification| verification.from_index.is_some())
            });
        let has_earlier_log = listing.logs.iter().any(|log| log.last.index <= next);
        (before.last < followed && (has_log || has_earlier_log)) || (has_log && was_replayed)
    };

    let cause = match listing.marks.iter().find(is_inside) {
        Some(Mark::Emptied(_)) => Cause::Emptied,
        Some(mark) => Cause::Damaged(*mark),
        None => Cause::Missing(before.filter(is_missing)?.last),
    };

    let to = after.map_or_else(|| listing.end_time(), |after| after.since);
    let start = listing
        .logs
        .iter()
        .find(|log| log.until != 0)
        .filter(|_| cause != Cause::Emptied)
        .map_or(listing.history.created, |log| log.since);
    let from = before.map_or(start.min(to), |before| before.until);
    Some(Gap {
        from,
        to: to.max(from),
        next: after.map(|after| after.first),
        cause,
    })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::{
        LogName,
        plan::{
            Stop, plan_restore,
            tests::{archives, base, listing, log, time_of},
        },
    };

    /// Bases at these indexes, and one log object for ten entries, from each of `logs` on.
    fn archive(bases: &[u64], logs: &[u64]) -> Listing {
        let bases = bases.iter().copied().map(base).collect();
        listing(
            1,
            bases,
            logs.iter().map(|first| log(*first, first + 10)).collect(),
        )
    }

    fn causes(listing: &Listing) -> Vec<Cause> {
        let gaps = Coverage::of(listing).gaps;
        gaps.iter().map(|gap| gap.cause).collect()
    }

    #[test]
    fn hole_in_log_is_a_gap() {
        let expected = Gap {
            from: time_of(10),
            to: time_of(30),
            next: Some(30),
            cause: Cause::Missing(10),
        };
        assert_eq!(Coverage::of(&archive(&[0, 30], &[0, 20])).gaps, [expected]);
        assert_eq!(causes(&archive(&[0], &[0, 20])), [Cause::Missing(10)]);

        // Only bases; old bases whose log has expired; a base that is ahead of the log.
        for logs in [&[][..], &[60], &[0, 10, 20]] {
            assert_eq!(causes(&archive(&[0, 30, 60], logs)), [], "{logs:?}");
        }
        // The archiver knows that it has passed the base.
        let skipped = Coverage::up_to(&archive(&[0, 30], &[0]), 30);
        assert_eq!(skipped.gaps, [expected]);
    }

    #[test]
    fn damage_is_a_gap_unless_redundant() {
        let causes_with = |mark| {
            causes(&Listing {
                marks: vec![mark],
                ..archive(&[0, 30], &[0, 10, 20, 30])
            })
        };
        let first_base = Mark::Base(base(0).name);
        for mark in [Mark::Log(log(10, 20)), Mark::Log(log(30, 40)), first_base] {
            assert_eq!(causes_with(mark), [Cause::Damaged(mark)]);
        }
        assert_eq!(causes_with(Mark::Base(base(30).name)), []);
        // The object was copied back.
        assert_eq!(causes_with(Mark::Lost(11)), []);
        assert_eq!(causes_with(Mark::Emptied(0)), [Cause::Emptied]);
    }

    #[test]
    fn period_without_times_splits_range() {
        let mut listing = archive(&[0], &[0, 10, 20]);
        listing.logs[1].since = time_of(19);
        let Coverage { ranges, gaps } = Coverage::of(&listing);
        let times: Vec<_> = ranges
            .iter()
            .map(|range| (range.since, range.until))
            .collect();
        assert_eq!(
            times,
            [(time_of(0), time_of(10)), (time_of(19), time_of(30))]
        );
        assert_eq!(gaps.len(), 1);
        assert_eq!(gaps[0].cause, Cause::Untimed);
    }

    proptest! {
        #[test]
        fn no_range_needs_a_marked_object((bases, logs) in archives(), marked in any::<u64>()) {
            let is_marked = |log: &LogName| (marked >> (log.last.index % 64)) & 3 == 0;
            let mut listing = listing(1, bases, logs);
            listing.marks = listing.logs.iter().copied().filter(is_marked).map(Mark::Log).collect();
            let intact: Vec<_> = listing.logs.iter().copied().filter(|log| !is_marked(log)).collect();
            let Coverage { ranges, gaps } = Coverage::of(&listing);
            for range in &ranges {
                for index in range.first..=range.last {
                    prop_assert!(plan_restore(&listing.bases, &intact, Stop::Index(index)).is_ok());
                }
                prop_assert!(gaps.iter().all(|gap| gap.to <= range.since || gap.from >= range.until));
            }
        }
    }
}
