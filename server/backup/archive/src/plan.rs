//! Which base and which log objects lead to a moment. Everything here is pure: it works on names and manifests.

use jiff::Timestamp;
use proto::cairnpb::{Moment, Position};

use crate::layout::{Base, LogName};

/// What is to be restored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Target {
    /// All that is in the archive.
    Newest,
    /// The state at a time, in milliseconds since 1970.
    Time(i64),
    /// The state after the entry that brought the keys to a revision.
    Revision(i64),
    /// The state after an entry of the log.
    Index(u64),
}

/// Where a replay ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stop {
    /// With the last entry of the objects.
    End,
    /// With this entry.
    Index(u64),
    /// With the first entry after which the keys have this revision, or a higher one.
    Revision(i64),
}

/// How to restore a moment: a database, and the log objects to apply to it, in order.
#[derive(Clone, Debug, PartialEq)]
pub struct Plan<'a> {
    /// The database.
    pub base: &'a Base,
    /// The objects. Two may have entries in common; each has at least one that those before it lack.
    pub objects: Vec<&'a LogName>,
    /// Where to stop.
    pub stop: Stop,
}

/// Why a moment cannot be restored.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
pub enum Unreachable {
    /// There is no base.
    #[error("there is no complete base in this history yet")]
    NoBase,
    /// The moment is before the first base.
    #[error("the first moment that can be restored is revision {revision}, index {index}{}", time_suffix(*taken))]
    TooEarly {
        /// The revision of the first base.
        revision: i64,
        /// Its last entry.
        index: u64,
        /// When it was taken.
        taken: i64,
    },
    /// The moment is after the last entry.
    #[error("the archive ends at index {index}{}; leave out --to for the newest moment", time_suffix(*until))]
    TooLate {
        /// The last entry.
        index: u64,
        /// The last time that is known; 0 when none is.
        until: i64,
    },
    /// Entries are missing before the moment.
    #[error("the entries after index {index}{} are missing in the archive; restore the moment before with --to index={index}, or one after the next base", time_suffix(*until))]
    Gap {
        /// The last entry before the gap.
        index: u64,
        /// Its time; 0 when it is not known.
        until: i64,
    },
    /// The time is in a gap, which this describes.
    #[error("there is a gap {0}. Restore a moment before or after it")]
    InGap(String),
    /// No log is kept for the time.
    #[error("there is no log for this time. The last base before it has index {index}{}: restore that one with --to index={index}", time_suffix(*taken))]
    OnlyBase {
        /// The last entry of the last base before the time.
        index: u64,
        /// When that base was taken.
        taken: i64,
    },
    /// It is not known which entries were applied by then.
    #[error("it is not known which entries were applied by then: the members have no times between {} and {}. Choose a revision or an index instead: --to revision=N", format_time(*from), format_time(*to))]
    UnknownTime {
        /// The last time that is known before it; 0 when there is none.
        from: i64,
        /// The first known time after it.
        to: i64,
    },
    /// A clock showed the time twice.
    #[error("the archive has this time twice: a clock was set back, or a member lagged. Choose one of the two moments: --to index={} (revision {}) or --to index={} (revision {})", first.index, first.revision, last.index, last.revision)]
    TimeRepeated {
        /// The first moment with the time.
        first: Moment,
        /// The last one.
        last: Moment,
    },
}

/// Formats a time with its milliseconds, so that a restore accepts it and means the same moment.
pub fn format_time(millis: i64) -> String {
    match Timestamp::from_millisecond(millis) {
        Ok(time) if millis != 0 => format!("{time:.3}"),
        _ => "the beginning".to_owned(),
    }
}

fn time_suffix(millis: i64) -> String {
    match millis {
        0 => String::new(),
        millis => format!(", at {}", format_time(millis)),
    }
}

/// Orders log objects as the functions here take them.
pub fn sort(logs: &mut [LogName]) {
    logs.sort_by_key(|log| (log.before.index, log.last.index, log.unique));
}

/// The objects that continue a state whose last entry is `index`, of term `term`, as far as they do so without a gap.
/// `logs` are sorted.
pub fn chain(logs: &[LogName], index: u64, term: u64) -> Vec<&LogName> {
    let mut chain: Vec<&LogName> = Vec::new();
    let mut remaining = logs.iter().peekable();
    let mut next: Option<&LogName> = None;
    loop {
        let last = chain.last().map(|log| log.last);
        let reached = last.map_or(index, |last| last.index);
        while let Some(log) = remaining.next_if(|log| log.before.index <= reached) {
            let continues = match last {
                _ if log.before.index < reached => true,
                Some(last) => log.before == last,
                None => log.before.term == term,
            };
            let farthest = next.map_or(reached, |next| next.last.index);
            if continues && log.last.index > farthest {
                next = Some(log);
            }
        }
        match next.take() {
            Some(log) if log.last.index > reached => chain.push(log),
            _ => return chain,
        }
    }
}

/// Chooses the newest base that is not after `stop`, and the objects from there on. `bases` and `logs` are sorted.
///
/// # Errors
/// Why `stop` cannot be reached.
pub fn plan_restore<'a>(
    bases: &'a [Base],
    logs: &'a [LogName],
    stop: Stop,
) -> Result<Plan<'a>, Unreachable> {
    let is_not_after_stop = |base: &&Base| match stop {
        Stop::End => true,
        Stop::Index(index) => base.name.index <= index,
        Stop::Revision(revision) => base.manifest.revision <= revision,
    };
    let base = bases
        .iter()
        .rfind(is_not_after_stop)
        .ok_or_else(|| too_early(bases))?;
    let mut objects = chain(logs, base.name.index, base.manifest.term);

    let reaches_stop = |log: &&LogName| match stop {
        Stop::End => false,
        Stop::Index(index) => log.last.index >= index,
        Stop::Revision(revision) => log.revision >= revision,
    };

    let base_is_at_stop = match stop {
        Stop::End => false,
        Stop::Index(index) => base.name.index == index,
        Stop::Revision(revision) => base.manifest.revision == revision,
    };
    if base_is_at_stop {
        objects.clear();
        return Ok(Plan {
            base,
            objects,
            stop,
        });
    }

    if let Some(position) = objects.iter().position(reaches_stop) {
        objects.truncate(position + 1);
        return Ok(Plan {
            base,
            objects,
            stop,
        });
    }

    let (index, until) = objects
        .last()
        .map_or((base.name.index, base.time()), |log| {
            (log.last.index, log.until)
        });
    let archived_indexes = logs
        .iter()
        .map(|log| log.last.index)
        .chain(bases.iter().map(|base| base.name.index));
    if archived_indexes.max() > Some(index) {
        return Err(Unreachable::Gap { index, until });
    }
    match (stop, objects.last()) {
        // The last moment of an object can be older than its last entries: only the replay knows their revisions.
        (Stop::Revision(_), Some(_)) | (Stop::End, _) => Ok(Plan {
            base,
            objects,
            stop,
        }),
        _ => Err(Unreachable::TooLate { index, until }),
    }
}

/// The error for a moment before the history begins.
pub fn too_early(bases: &[Base]) -> Unreachable {
    let first = bases.first();
    first.map_or(Unreachable::NoBase, |first| Unreachable::TooEarly {
        revision: first.manifest.revision,
        index: first.manifest.index,
        taken: first.time(),
    })
}

/// A stretch of a history in which each moment can be restored.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Stretch {
    /// The last entry of its first base.
    pub first: u64,
    /// The revision of that one.
    pub first_revision: i64,
    /// When that base was taken.
    pub since: i64,
    /// The last entry.
    pub last: u64,
    /// The revision that is known of it.
    pub last_revision: i64,
    /// The last time that is known.
    pub until: i64,
    /// How many bases it has.
    pub bases: usize,
}

/// What can be restored, in order. `bases` and `logs` are sorted.
pub fn restorable_stretches(bases: &[Base], logs: &[LogName]) -> Vec<Stretch> {
    let mut stretches: Vec<Stretch> = Vec::new();
    for base in bases {
        let index = base.name.index;
        let manifest = &base.manifest;
        if let Some(stretch) = stretches.last_mut().filter(|stretch| index <= stretch.last) {
            stretch.bases += 1;
            if index == stretch.last {
                stretch.until = stretch.until.max(base.time());
                stretch.last_revision = stretch.last_revision.max(manifest.revision);
            }
            continue;
        }

        let chain = chain(logs, index, manifest.term);
        let last_timed = chain.iter().rfind(|log| log.until != 0);
        // The archiver's clock was ahead if the whole log after the base is older than the base.
        let is_from_future = last_timed.is_some_and(|log| log.until < base.time());
        let since = chain
            .iter()
            .find(|log| is_from_future && log.before.index >= index && log.until != 0)
            .map_or(base.time(), |log| log.until);

        stretches.push(Stretch {
            first: index,
            first_revision: manifest.revision,
            since,
            last: chain.last().map_or(index, |log| log.last.index),
            last_revision: last_timed
                .map_or(0, |log| log.revision)
                .max(manifest.revision),
            until: last_timed.map_or(0, |log| log.until).max(since),
            bases: 1,
        });
    }
    stretches
}

/// The plan that verifies `base`: an earlier base, and the log between the two. It starts at the last earlier base that
/// had a test restore, so that no part of the log is skipped, or else at the previous base. `None` when no log leads to
/// `base`.
pub fn leading_to<'a>(bases: &'a [Base], logs: &'a [LogName], base: &Base) -> Option<Plan<'a>> {
    let earlier = &bases[..bases.iter().position(|other| other.name == base.name)?];
    let tested = earlier.iter().rfind(|other| other.verification.is_some());
    let stop = Stop::Index(base.name.index);
    tested
        .into_iter()
        .chain(earlier.last())
        .find_map(|from| plan_restore(std::slice::from_ref(from), logs, stop).ok())
}

/// The archived entry with the highest index.
pub fn last(logs: &[LogName]) -> Option<Position> {
    logs.iter()
        .max_by_key(|log| log.last.index)
        .map(|log| log.last)
}

#[cfg(test)]
pub(crate) mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::{
        Listing,
        layout::{BaseName, History, HistoryId, Manifest, Verification},
    };

    fn position(index: u64) -> Position {
        Position {
            index,
            term: 1 + index / 50,
            checksum: (index as u32).wrapping_mul(0x9e37_79b9),
        }
    }

    /// The time and revision of an entry: one a second, each with a revision.
    pub fn time_of(index: u64) -> i64 {
        1_798_000_000_000 + index as i64 * 1000
    }

    pub fn log(before: u64, last: u64) -> LogName {
        LogName {
            before: position(before),
            last: position(last),
            since: time_of(before),
            until: time_of(last),
            revision: last as i64,
            unique: 0,
            sealed: false,
        }
    }

    pub fn base(index: u64) -> Base {
        Base {
            name: BaseName { index, unique: 0 },
            manifest: Manifest {
                index,
                term: position(index).term,
                checksum: None,
                revision: index as i64,
                taken: time_of(index),
                min_lease_ttl: 2,
                ..Manifest::default()
            },
            verification: None,
        }
    }

    pub fn with_verification(mut base: Base) -> Base {
        base.verification = Some(Verification {
            time: base.manifest.taken,
            from_index: None,
            problem: None,
            differs: false,
        });
        base
    }

    pub fn history(id: u64, created: i64) -> History {
        History {
            id: HistoryId(id),
            cluster_id: "1f".to_owned(),
            created,
            parent: None,
            start: None,
            key_id: None,
        }
    }

    pub fn listing(id: u64, bases: Vec<Base>, logs: Vec<LogName>) -> Listing {
        let created = bases.first().map_or(0, |base| base.manifest.taken);
        Listing {
            history: history(id, created),
            is_history_damaged: false,
            bases,
            incomplete: Vec::new(),
            damaged: Vec::new(),
            logs,
            log_bytes: 0,
            marks: Vec::new(),
        }
    }

    /// Objects as one or two archivers leave them, some of them lost, and bases anywhere.
    pub fn archives() -> impl Strategy<Value = (Vec<Base>, Vec<LogName>)> {
        let objects = prop::collection::vec((0..300u64, 1..40u64), 0..30);
        let regular = (1..40u64, any::<u64>()).prop_map(|(step, loss_bits)| {
            (0..300 / step)
                .map(|position| (position * step, step))
                .enumerate()
                // One object in eight is lost.
                .filter(|(position, _)| loss_bits >> (position % 64) & 7 != 0)
                .map(|(_, object)| object)
                .collect::<Vec<_>>()
        });
        let bases = prop::collection::btree_set(0..340u64, 0..6);
        (objects, regular, bases).prop_map(|(irregular, regular, bases)| {
            let mut logs: Vec<_> = irregular
                .into_iter()
                .chain(regular)
                .map(|(first, entries)| log(first, first + entries))
                .collect();
            sort(&mut logs);
            (bases.into_iter().map(base).collect(), logs)
        })
    }

    proptest! {
        /// Checked against the plain meaning: an index can be restored when some base is followed by objects that have
        /// each entry up to it.
        #[test]
        fn index_is_restorable_iff_entries_are_archived(
            (bases, logs) in archives(), index in 0..340u64,
        ) {
            let covered = |entry: u64| {
                logs.iter().any(|log| log.before.index < entry && entry <= log.last.index)
            };
            let reachable = bases.iter().any(|base| {
                base.name.index <= index && (base.name.index + 1..=index).all(covered)
            });
            let plan = plan_restore(&bases, &logs, Stop::Index(index));
            prop_assert_eq!(plan.is_ok(), reachable, "{:?}", plan);
            if let Ok(plan) = plan {
                let mut reached = plan.base.name.index;
                for log in &plan.objects {
                    prop_assert!(log.before.index <= reached && log.last.index > reached);
                    reached = log.last.index;
                }
                prop_assert!(reached >= index);
                // No newer base would do.
                let newer = bases.iter().filter(|base| base.name.index <= index);
                prop_assert_eq!(newer.map(|base| base.name.index).max(), Some(plan.base.name.index));
            }
            let stretches = restorable_stretches(&bases, &logs);
            let listed = stretches.iter().any(|stretch| (stretch.first..=stretch.last).contains(&index));
            prop_assert_eq!(listed, reachable);
        }
    }

    #[test]
    fn verification_replays_log_since_last_verified_base() {
        let bases = [base(0), with_verification(base(10)), base(20), base(30)];
        let start_and_objects = |logs: &[LogName], target: usize| {
            leading_to(&bases, logs, &bases[target])
                .map(|plan| (plan.base.name.index, plan.objects.len()))
        };
        let logs = [log(0, 10), log(10, 20), log(20, 35), log(35, 40)];
        assert_eq!(start_and_objects(&logs, 3), Some((10, 2)));
        assert_eq!(start_and_objects(&logs[2..], 3), Some((20, 1)));
        assert_eq!(start_and_objects(&logs[3..], 3), None);
        assert_eq!(start_and_objects(&logs, 0), None);
    }

    #[test]
    fn foreign_objects_break_the_chain() {
        let mut logs = vec![log(0, 10), log(10, 20), log(20, 30)];
        logs[1].before.checksum ^= 1;
        assert_eq!(chain(&logs, 0, 1).len(), 1);
        assert_eq!(chain(&logs, 0, 7).len(), 0);

        let bases = [base(0), base(20)];
        let gap = plan_restore(&bases[..1], &logs, Stop::Index(15)).unwrap_err();
        assert!(matches!(gap, Unreachable::Gap { index: 10, .. }), "{gap}");
        assert!(plan_restore(&bases, &logs, Stop::Index(25)).is_ok());
        // Restoring the newest moment never silently restores an older one.
        assert_eq!(plan_restore(&bases[..1], &logs, Stop::End), Err(gap));
        assert_eq!(restorable_stretches(&bases, &logs).len(), 2);

        let late = plan_restore(&bases, &logs, Stop::Index(31)).unwrap_err();
        assert!(
            matches!(late, Unreachable::TooLate { index: 30, .. }),
            "{late}"
        );
        let early = plan_restore(&bases[1..], &logs, Stop::Revision(3)).unwrap_err();
        assert!(matches!(early, Unreachable::TooEarly { index: 20, .. }));
    }

    #[test]
    fn future_base_does_not_shift_restorable_range() {
        let mut bases = [base(0)];
        bases[0].manifest.taken = time_of(1_000_000);
        let [stretch] = restorable_stretches(&bases, &[log(0, 10), log(10, 20)])[..] else {
            panic!("one stretch");
        };
        assert_eq!((stretch.since, stretch.until), (time_of(10), time_of(20)));
    }
}
