//! Computes which periods of a history can and cannot be restored. `cairn backup list`, the archiver's status and
//! a restore by time all use this, so they agree. It works on listings and does no I/O.

use std::fmt;

use crate::{
    DamageMark, Listing,
    plan::{self, Stretch, format_time},
    timeline::MAX_STEP_MS,
};

/// What a history can restore.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Coverage {
    /// The periods in which each time, revision and index can be restored, the oldest first.
    pub ranges: Vec<Stretch>,
    /// The periods that should be restorable but are not, the oldest first. A period between two bases is not a gap if
    /// it never had a log, or if its log has expired.
    pub gaps: Vec<Gap>,
}

/// A period that cannot be restored.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Gap {
    /// The start of the gap, in milliseconds since 1970.
    pub from: i64,
    /// The end of the gap, in milliseconds since 1970.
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
    Damaged(DamageMark),
    /// All objects were lost. This stands for the mark `Emptied`, so that cause never appears within `Damaged`.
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
            Self::Damaged(DamageMark::Log(name)) => write!(f, "the log object {name} is damaged"),
            Self::Damaged(DamageMark::Base(name)) => write!(f, "the base {name} is damaged"),
            Self::Damaged(DamageMark::Lost(index)) => {
                write!(f, "the object with entry {index} is missing in the archive")
            }
            Self::Damaged(DamageMark::Emptied(_)) | Self::Emptied => {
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
    /// The coverage according to the archive alone, without knowledge of a running archiver.
    pub fn of(listing: &Listing) -> Self {
        Self::up_to(listing, plan::last(&listing.logs).unwrap_or_default().index)
    }

    /// The coverage as seen by an archiver that has read the cluster's log up to `followed_index`. Entries beyond that
    /// are not expected in the archive yet, so a base that is merely ahead of the log causes no gap.
    pub fn up_to(listing: &Listing, followed_index: u64) -> Self {
        let intact = listing.intact();
        let mut coverage = Self::default();
        let mut previous = None;
        for stretch in plan::restorable_stretches(&intact.bases, &intact.logs) {
            let gap = gap_between(listing, previous, Some(stretch), followed_index);
            coverage.gaps.extend(gap);
            coverage.add_stretch(&intact, stretch);
            previous = Some(stretch);
        }
        let gap = gap_between(listing, previous, None, followed_index);
        coverage.gaps.extend(gap);
        coverage
    }

    /// The restorable range that contains `time`.
    pub fn range_at(&self, time: i64) -> Option<&Stretch> {
        self.ranges
            .iter()
            .find(|range| (range.since..=range.until).contains(&time))
    }

    /// The gap that contains `time`.
    pub fn gap_at(&self, time: i64) -> Option<&Gap> {
        self.gaps
            .iter()
            .find(|gap| (gap.from..=gap.to).contains(&time))
    }

    /// Adds a stretch to `ranges`. It is split, with an `Untimed` gap, wherever a log object begins long after the
    /// previous one ended.
    fn add_stretch(&mut self, listing: &Listing, stretch: Stretch) {
        let bases_between = |first, last| {
            listing
                .bases
                .iter()
                .filter(move |base| (first..=last).contains(&base.name.index))
        };
        let with_base_count = |range: Stretch| Stretch {
            bases: bases_between(range.first, range.last).count(),
            ..range
        };
        let term = bases_between(stretch.first, stretch.first)
            .next()
            .map_or(0, |base| base.manifest.term);
        let chain = plan::chain(&listing.logs, stretch.first, term);

        // `current` is the range being built. `until` and `revision` are those of the log objects so far.
        let mut current = stretch;
        let mut until = stretch.since;
        let mut revision = stretch.first_revision;
        for log in chain.into_iter().filter(|log| log.has_times()) {
            let is_long_after = |time: i64| log.since.saturating_sub(time) > MAX_STEP_MS;
            let split_index = log.before.index.max(current.first);
            // Split where the timestamps have a hole, unless a base at that index was taken shortly before this object.
            if is_long_after(until)
                && bases_between(split_index, split_index).all(|base| is_long_after(base.time()))
            {
                self.ranges.push(with_base_count(Stretch {
                    last: split_index,
                    last_revision: revision,
                    until,
                    ..current
                }));
                self.gaps.push(Gap {
                    from: until,
                    to: log.since,
                    next: Some(split_index),
                    cause: Cause::Untimed,
                });
                current.first = split_index;
                current.first_revision = revision;
                current.since = log.since;
            }
            until = log.until.max(current.since);
            revision = log.revision.max(revision);
        }
        self.ranges.push(with_base_count(current));
    }
}

/// The gap between the stretches `before` and `after`, if there is one. `before` is `None` at the start of the history,
/// and `after` at its end.
fn gap_between(
    listing: &Listing,
    before: Option<Stretch>,
    after: Option<Stretch>,
    followed_index: u64,
) -> Option<Gap> {
    let first_unrestorable = before.map_or(0, |before| before.last.saturating_add(1));
    let next_restorable = after.map_or(u64::MAX, |after| after.first);
    let is_in_gap = |mark: &&DamageMark| match **mark {
        // No restore needs the log before the first base.
        DamageMark::Log(name) => {
            before.is_some()
                && name.last.index >= first_unrestorable
                && name.before.index < next_restorable
        }
        DamageMark::Lost(index) if before.is_some() => {
            (first_unrestorable..=next_restorable).contains(&index)
        }
        DamageMark::Emptied(index) => (first_unrestorable..=next_restorable).contains(&index),
        DamageMark::Base(_) | DamageMark::Lost(_) => {
            (first_unrestorable..next_restorable).contains(&mark.index())
        }
    };

    // Without a mark of damage, there is a gap only if a log should exist here. Retention deletes the oldest log
    // objects first, so entries that are missing after an existing object have not merely expired.
    let should_have_log = |before: &Stretch| {
        let has_log = before.last > before.first;
        // A test restore that replayed the log up to the next base proves that this log once existed.
        let was_replayed = listing
            .bases
            .iter()
            .filter(|base| base.name.index == next_restorable)
            .any(|base| {
                let verification = base.verification.as_ref();
                verification.is_some_and(|verification| verification.from_index.is_some())
            });
        let has_earlier_log = listing
            .logs
            .iter()
            .any(|log| log.last.index <= next_restorable);
        (before.last < followed_index && (has_log || has_earlier_log)) || (has_log && was_replayed)
    };

    // A check that runs while the archive is emptied marks its object as damaged. That is not the cause.
    let marks = listing.marks.iter().filter(is_in_gap);
    let cause = match marks.min_by_key(|mark| !matches!(mark, DamageMark::Emptied(_))) {
        Some(DamageMark::Emptied(_)) => Cause::Emptied,
        Some(mark) => Cause::Damaged(*mark),
        None => Cause::Missing(before.filter(should_have_log)?.last),
    };

    let to = after.map_or_else(|| listing.end_time(), |after| after.since);
    // A gap before the first stretch begins with the first log object that has timestamps. Without one, or if the
    // archive was emptied, it begins when the history was created.
    let history_start = listing
        .logs
        .iter()
        .find(|log| log.has_times())
        .filter(|_| cause != Cause::Emptied)
        .map_or(listing.history.created, |log| log.since);
    let from = before.map_or(history_start.min(to), |before| before.until);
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

    /// A history with bases at the indexes `bases`, and a log object of ten entries after each index in `logs`.
    fn history_with(bases: &[u64], logs: &[u64]) -> Listing {
        let bases = bases.iter().copied().map(base).collect();
        listing(
            1,
            bases,
            logs.iter()
                .map(|before| log(*before, before + 10))
                .collect(),
        )
    }

    fn causes(listing: &Listing) -> Vec<Cause> {
        let gaps = Coverage::of(listing).gaps;
        gaps.iter().map(|gap| gap.cause).collect()
    }

    #[test]
    fn hole_in_log_is_a_gap() {
        // There are bases at 0 and 30, and log objects for the entries 1 to 10 and 21 to 30. So restores are impossible
        // after index 10, and possible again from index 30.
        let expected = Gap {
            from: time_of(10),
            to: time_of(30),
            next: Some(30),
            cause: Cause::Missing(10),
        };
        assert_eq!(
            Coverage::of(&history_with(&[0, 30], &[0, 20])).gaps,
            [expected]
        );
        assert_eq!(causes(&history_with(&[0], &[0, 20])), [Cause::Missing(10)]);

        // No gap arises without any log, for old bases whose log has expired, or for a base that is ahead of the log.
        for logs in [&[][..], &[60], &[0, 10, 20]] {
            assert_eq!(causes(&history_with(&[0, 30, 60], logs)), [], "{logs:?}");
        }
        // It is a gap if the archiver has followed the cluster up to index 30, but the log ends at 10.
        let skipped = Coverage::up_to(&history_with(&[0, 30], &[0]), 30);
        assert_eq!(skipped.gaps, [expected]);
    }

    #[test]
    fn damage_is_a_gap_unless_redundant() {
        // The causes of the gaps in a complete history (bases at 0 and 30, entries 1 to 40) with one mark of damage.
        let causes_with = |mark| {
            causes(&Listing {
                marks: vec![mark],
                ..history_with(&[0, 30], &[0, 10, 20, 30])
            })
        };
        let first_base = DamageMark::Base(base(0).name);
        for mark in [
            DamageMark::Log(log(10, 20)),
            DamageMark::Log(log(30, 40)),
            first_base,
        ] {
            assert_eq!(causes_with(mark), [Cause::Damaged(mark)]);
        }
        // The base at 30 is redundant, because the log leads there from the first base.
        assert_eq!(causes_with(DamageMark::Base(base(30).name)), []);
        // The object with entry 11 was marked as lost, but is listed again: it was copied back.
        assert_eq!(causes_with(DamageMark::Lost(11)), []);
        assert_eq!(causes_with(DamageMark::Emptied(0)), [Cause::Emptied]);
    }

    #[test]
    fn emptied_archive_explains_a_damaged_base() {
        // Before and after the base that follows the loss.
        for bases in [&[][..], &[30]] {
            let listing = Listing {
                marks: vec![DamageMark::Base(base(5).name), DamageMark::Emptied(5)],
                ..history_with(bases, &[])
            };
            assert_eq!(causes(&listing), [Cause::Emptied], "{bases:?}");
        }
    }

    #[test]
    fn period_without_times_splits_range() {
        let mut listing = history_with(&[0], &[0, 10, 20]);
        // The first object ends at second 10, and the timestamps of the second object begin only at second 19.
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
        fn no_range_needs_a_marked_object((bases, logs) in archives(), damage_bits in any::<u64>()) {
            // The bits of `damage_bits` select about one object in four.
            let is_marked = |log: &LogName| (damage_bits >> (log.last.index % 64)) & 3 == 0;
            let mut listing = listing(1, bases, logs);
            listing.marks = listing.logs.iter().copied().filter(is_marked).map(DamageMark::Log).collect();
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
