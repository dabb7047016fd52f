//! Plans a restore: which base (full backup) and which log objects lead to a moment. It uses only names and manifests,
//! and does no I/O.

use proto::cairnpb::{Moment, Position};

use crate::layout::{Base, LogName};

/// What is to be restored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Target {
    /// The newest state in the archive.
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
    /// After the last entry of the log objects.
    End,
    /// After the entry with this index.
    Index(u64),
    /// After the first entry that brings the keys to this revision or a higher one.
    Revision(i64),
}

/// How to restore a point in time: a base (full backup), and the log objects to apply to it, in order.
#[derive(Clone, Debug, PartialEq)]
pub struct Plan<'a> {
    /// The full backup to start from.
    pub base: &'a Base,
    /// The log objects to replay. They may overlap, but each adds at least one entry.
    pub objects: Vec<&'a LogName>,
    /// Where to stop.
    pub stop: Stop,
}

/// Why a moment cannot be restored.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
pub enum Unrestorable {
    /// There is no base.
    #[error("there is no complete base in this history yet")]
    NoBase,
    /// The moment is before the first base.
    #[error("the first moment that can be restored is revision {revision}, index {index}{}", time_suffix(*taken))]
    TooEarly {
        /// The revision of the first base.
        revision: i64,
        /// The index of the first base's last entry.
        index: u64,
        /// When the first base was taken.
        taken: i64,
    },
    /// The moment is after the last entry.
    #[error("the archive ends at index {index}{}; --to newest gives the last moment", time_suffix(*until))]
    TooLate {
        /// The index of the last archived entry.
        index: u64,
        /// The last time that is known; 0 when none is.
        until: i64,
    },
    /// Entries are missing before the moment.
    #[error("the entries after index {index}{} are missing in the archive; restore the moment before with --to index={index}, or one after the next base", time_suffix(*until))]
    Gap {
        /// The index of the last entry before the gap.
        index: u64,
        /// The time of that entry; 0 when it is not known.
        until: i64,
    },
    /// The time is in a gap. The string describes that gap.
    #[error("there is a gap {0}. Restore a moment before or after it")]
    InGap(String),
    /// The log for the requested time is not in the archive. Only an earlier full backup can be restored.
    #[error("there is no log for this time. The last base before it has index {index}{}: restore that one with --to index={index}", time_suffix(*taken))]
    OnlyBase {
        /// The last entry of the last base before the time.
        index: u64,
        /// When that base was taken.
        taken: i64,
    },
    /// The members recorded no timestamps around the requested time, so the last entry at that time is unknown.
    #[error("it is not known which entries were applied by then: the members have no times between {} and {}. Choose a revision or an index instead: --to revision=N", format_time(*from), format_time(*to))]
    UnknownTime {
        /// The last recorded time before the requested one; 0 when there is none.
        from: i64,
        /// The first recorded time after the requested one.
        to: i64,
    },
    /// The requested time occurs twice in the log, for example because a clock was set back.
    #[error("the archive has this time twice: a clock was set back, or a member lagged. Choose one of the two moments: --to index={} (revision {}) or --to index={} (revision {})", first.index, first.revision, last.index, last.revision)]
    TimeRepeated {
        /// The first moment with the requested time.
        first: Moment,
        /// The last moment with that time.
        last: Moment,
    },
}

/// Formats a time with its milliseconds, so that a restore accepts it and means the same moment.
pub fn format_time(millis: i64) -> String {
    units::format_millis(millis).unwrap_or_else(|| "the beginning".to_owned())
}

/// ", at <time>" for a message; empty for 0, which stands for an unknown time.
fn time_suffix(millis: i64) -> String {
    match millis {
        0 => String::new(),
        millis => format!(", at {}", format_time(millis)),
    }
}

/// Sorts log objects by their first entry, as all functions of this module expect.
pub fn sort(logs: &mut [LogName]) {
    logs.sort_by_key(|log| (log.before.index, log.last.index, log.random_id));
}

/// The longest gapless sequence of log objects that continues a state whose last entry has this `index` and `term`.
/// `logs` must be sorted.
pub fn chain(logs: &[LogName], index: u64, term: u64) -> Vec<&LogName> {
    let mut chain: Vec<&LogName> = Vec::new();
    let mut remaining = logs.iter().peekable();
    let mut best_next: Option<&LogName> = None;
    loop {
        let chain_end = chain.last().map(|log| log.last);
        let reached = chain_end.map_or(index, |chain_end| chain_end.index);
        // Of the objects that begin at or before the end of the chain, take the one that reaches farthest.
        while let Some(log) = remaining.next_if(|log| log.before.index <= reached) {
            let continues = match chain_end {
                // An overlapping object is accepted, because its name has no checksum to compare at this index.
                _ if log.before.index < reached => true,
                // An adjacent one must follow the same entry. For the initial state, only the term is compared.
                Some(chain_end) => log.before == chain_end,
                None => log.before.term == term,
            };
            let farthest = best_next.map_or(reached, |best_next| best_next.last.index);
            if continues && log.last.index > farthest {
                best_next = Some(log);
            }
        }
        match best_next.take() {
            Some(log) if log.last.index > reached => chain.push(log),
            _ => return chain,
        }
    }
}

/// A way to `stop` that avoids `base`: from an earlier base, whose log reaches `base` without a gap. Without that
/// condition, a restore of the newest moment could end at the gap, and succeed with older data.
pub fn plan_without_base<'a>(
    bases: &'a [Base],
    logs: &'a [LogName],
    base: &Base,
    stop: Stop,
) -> Option<Plan<'a>> {
    let earlier = &bases[..bases.iter().position(|other| other == base)?];
    plan_restore(earlier, logs, Stop::Index(base.name.index)).ok()?;
    plan_restore(earlier, logs, stop).ok()
}

/// Chooses the newest base that is not after `stop`, and the objects from there on. `bases` and `logs` are sorted.
///
/// # Errors
/// Why `stop` cannot be reached.
pub fn plan_restore<'a>(
    bases: &'a [Base],
    logs: &'a [LogName],
    stop: Stop,
) -> Result<Plan<'a>, Unrestorable> {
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

    // The chain ends without reaching `stop`. If the archive has anything later, entries are missing in between.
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
        return Err(Unrestorable::Gap { index, until });
    }
    match (stop, objects.last()) {
        // `Stop::End` is satisfied by any chain. For a revision, only the replay can tell: the revision in an object's
        // name can lag behind its last entries.
        (Stop::Revision(_), Some(_)) | (Stop::End, _) => Ok(Plan {
            base,
            objects,
            stop,
        }),
        _ => Err(Unrestorable::TooLate { index, until }),
    }
}

/// The error for a moment before the history begins.
pub fn too_early(bases: &[Base]) -> Unrestorable {
    let first = bases.first();
    first.map_or(Unrestorable::NoBase, |first| Unrestorable::TooEarly {
        revision: first.manifest.revision,
        index: first.manifest.index,
        taken: first.time(),
    })
}

/// A continuous part of a history in which every moment can be restored.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Stretch {
    /// The first restorable index: the last entry of the stretch's first base.
    pub first: u64,
    /// The revision of that base.
    pub first_revision: i64,
    /// When that base was taken.
    pub since: i64,
    /// The last restorable index.
    pub last: u64,
    /// The last revision that is known for the stretch.
    pub last_revision: i64,
    /// The last time that is known for the stretch.
    pub until: i64,
    /// The number of bases in the stretch.
    pub bases: usize,
}

/// The restorable stretches of a history, the oldest first. `bases` and `logs` must be sorted.
pub fn restorable_stretches(bases: &[Base], logs: &[LogName]) -> Vec<Stretch> {
    let mut stretches: Vec<Stretch> = Vec::new();
    for base in bases {
        let index = base.name.index;
        let manifest = &base.manifest;
        // A base within the previous stretch belongs to it. Any other base begins a new stretch.
        if let Some(stretch) = stretches.last_mut().filter(|stretch| index <= stretch.last) {
            stretch.bases += 1;
            if index == stretch.last {
                stretch.until = stretch.until.max(base.time());
                stretch.last_revision = stretch.last_revision.max(manifest.revision);
            }
            continue;
        }

        let chain = chain(logs, index, manifest.term);
        let last_with_times = chain.iter().rfind(|log| log.has_times());
        // If the whole log after the base is older than the base, the archiver's clock was ahead. The stretch then
        // begins at the end of the first log object that follows the base and has timestamps.
        let was_clock_ahead = last_with_times.is_some_and(|log| log.until < base.time());
        let since = chain
            .iter()
            .find(|log| was_clock_ahead && log.before.index >= index && log.has_times())
            .map_or(base.time(), |log| log.until);

        stretches.push(Stretch {
            first: index,
            first_revision: manifest.revision,
            since,
            last: chain.last().map_or(index, |log| log.last.index),
            last_revision: last_with_times
                .map_or(0, |log| log.revision)
                .max(manifest.revision),
            until: last_with_times.map_or(0, |log| log.until).max(since),
            bases: 1,
        });
    }
    stretches
}

/// The plan that verifies `base` by replaying the log from an earlier base. It starts at the last earlier base that had
/// a test restore, so that no part of the log goes untested, or else at the previous base. `None` when no log leads to
/// `base`.
pub fn plan_verification<'a>(
    bases: &'a [Base],
    logs: &'a [LogName],
    base: &Base,
) -> Option<Plan<'a>> {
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

    /// The position of an entry. The term rises every 50 entries, and the checksum is an arbitrary hash of the index.
    fn position(index: u64) -> Position {
        Position {
            index,
            term: 1 + index / 50,
            checksum: (index as u32).wrapping_mul(0x9e37_79b9),
        }
    }

    /// The time of an entry. In these tests one entry is applied each second, and its revision equals its index.
    pub fn time_of(index: u64) -> i64 {
        1_798_000_000_000 + index as i64 * 1000
    }

    /// The name of a log object with the entries after index `before`, up to and including `last`.
    pub fn log(before: u64, last: u64) -> LogName {
        LogName {
            before: position(before),
            last: position(last),
            since: time_of(before),
            until: time_of(last),
            revision: last as i64,
            random_id: 0,
            sealed: false,
        }
    }

    /// A base that ends with the entry `index`.
    pub fn base(index: u64) -> Base {
        Base {
            name: BaseName {
                index,
                random_id: 0,
            },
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
            speed: None,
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
            lineage: Vec::new(),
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
            log_sizes: Vec::new(),
            marks: Vec::new(),
        }
    }

    /// Random archives: a regular series of log objects with some lost, overlapping objects as a second archiver would
    /// write them, and bases at arbitrary indexes.
    pub fn archives() -> impl Strategy<Value = (Vec<Base>, Vec<LogName>)> {
        // Each object is a pair: the index before its first entry, and its number of entries. No index reaches 340.
        let irregular = prop::collection::vec((0..300u64, 1..40u64), 0..30);
        let regular = (1..40u64, any::<u64>()).prop_map(|(step, loss_bits)| {
            (0..300 / step)
                .map(|position| (position * step, step))
                .enumerate()
                // An object is lost if three random bits are all 0, which is one in eight.
                .filter(|(position, _)| loss_bits >> (position % 64) & 7 != 0)
                .map(|(_, object)| object)
                .collect::<Vec<_>>()
        });
        let bases = prop::collection::btree_set(0..340u64, 0..6);
        (irregular, regular, bases).prop_map(|(irregular, regular, bases)| {
            let mut logs: Vec<_> = irregular
                .into_iter()
                .chain(regular)
                .map(|(before, entries)| log(before, before + entries))
                .collect();
            sort(&mut logs);
            (bases.into_iter().map(base).collect(), logs)
        })
    }

    #[test]
    fn earlier_base_is_used_only_without_a_gap() {
        let bases = [base(10), base(30)];
        let start_without_newest_base = |logs: &[LogName]| {
            let plan = plan_without_base(&bases, logs, &bases[1], Stop::End);
            plan.map(|plan| plan.base.name.index)
        };
        assert_eq!(start_without_newest_base(&[log(10, 40)]), Some(10));
        assert_eq!(start_without_newest_base(&[log(10, 20)]), None);
        assert_eq!(start_without_newest_base(&[]), None);
    }

    proptest! {
        /// The planner must agree with the definition: an index can be restored if some base is followed by log
        /// objects that hold every entry up to it.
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
                // The plan starts from the newest base that is not after the index.
                let usable = bases.iter().filter(|base| base.name.index <= index);
                prop_assert_eq!(usable.map(|base| base.name.index).max(), Some(plan.base.name.index));
            }
            let stretches = restorable_stretches(&bases, &logs);
            let listed = stretches.iter().any(|stretch| (stretch.first..=stretch.last).contains(&index));
            prop_assert_eq!(listed, reachable);
        }
    }

    #[test]
    fn verification_replays_log_since_last_verified_base() {
        let bases = [base(0), with_verification(base(10)), base(20), base(30)];
        // For the base at position `target`: the index at which its verification starts, and the number of log objects.
        let start_and_objects = |logs: &[LogName], base_position: usize| {
            plan_verification(&bases, logs, &bases[base_position])
                .map(|plan| (plan.base.name.index, plan.objects.len()))
        };
        let logs = [log(0, 10), log(10, 20), log(20, 35), log(35, 40)];
        // The base at 30 is verified from the last tested base, at 10, or from 20 if the older log is gone.
        assert_eq!(start_and_objects(&logs, 3), Some((10, 2)));
        assert_eq!(start_and_objects(&logs[2..], 3), Some((20, 1)));
        // There is no plan without a log that leads to the base, nor for the first base.
        assert_eq!(start_and_objects(&logs[3..], 3), None);
        assert_eq!(start_and_objects(&logs, 0), None);
    }

    #[test]
    fn foreign_objects_break_the_chain() {
        let mut logs = vec![log(0, 10), log(10, 20), log(20, 30)];
        // The second object follows a different entry 10, so it is from another history.
        logs[1].before.checksum ^= 1;
        let (term, wrong_term) = (1, 7);
        assert_eq!(chain(&logs, 0, term).len(), 1);
        assert_eq!(chain(&logs, 0, wrong_term).len(), 0);

        // Index 15 cannot be reached from the first base, but index 25 can from the second.
        let bases = [base(0), base(20)];
        let gap = plan_restore(&bases[..1], &logs, Stop::Index(15)).unwrap_err();
        assert!(matches!(gap, Unrestorable::Gap { index: 10, .. }), "{gap}");
        assert!(plan_restore(&bases, &logs, Stop::Index(25)).is_ok());
        // `Stop::End` reports the gap too, and does not silently stop before it.
        assert_eq!(plan_restore(&bases[..1], &logs, Stop::End), Err(gap));
        assert_eq!(restorable_stretches(&bases, &logs).len(), 2);

        // Targets after the last entry, or before the first base, have errors of their own.
        let late = plan_restore(&bases, &logs, Stop::Index(31)).unwrap_err();
        assert!(
            matches!(late, Unrestorable::TooLate { index: 30, .. }),
            "{late}"
        );
        let early = plan_restore(&bases[1..], &logs, Stop::Revision(3)).unwrap_err();
        assert!(matches!(early, Unrestorable::TooEarly { index: 20, .. }));
    }

    #[test]
    fn future_base_does_not_shift_restorable_range() {
        let mut bases = [base(0)];
        // The archiver's clock was far ahead when it took the base, so the times of the log are used.
        bases[0].manifest.taken = time_of(1_000_000);
        let [stretch] = restorable_stretches(&bases, &[log(0, 10), log(10, 20)])[..] else {
            panic!("expected exactly one stretch");
        };
        assert_eq!((stretch.since, stretch.until), (time_of(10), time_of(20)));
    }
}
