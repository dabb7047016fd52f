//! Finds the entry that was the last one at a given time. It does no I/O. A `Moment` is a member's record that an index
//! was its last applied one from the time `since` to the time `until`.
//!
//! Only the order of the log is trusted, because a clock can jump ahead and back. A time is refused if it occurs twice,
//! or if the clock only jumped over it. For a time at which no member recorded anything, the next record is used,
//! because it includes all writes that were acknowledged before.

use proto::cairnpb::Moment;

use crate::{
    Listing,
    layout::{Base, LogName},
    plan::Unrestorable,
};

/// A time between two records resolves to the earlier one if they are at most this many milliseconds apart. That loses
/// few writes, because a member normally records an entry within 100 ms of applying it.
pub const RESOLUTION_MS: i64 = 1_500;
/// Members record their last applied entry at least once a second. If two records are more than this many milliseconds
/// apart, the member was not running or its clock jumped.
pub const MAX_STEP_MS: i64 = 5_000;

/// The log objects whose range of times contains `time`. After a clock jump they can be far apart in the log.
pub fn objects_at(logs: &[LogName], time: i64) -> impl Iterator<Item = &LogName> {
    logs.iter()
        .filter(move |log| log.has_times() && (log.since..=log.until).contains(&time))
}

/// The moment to restore for `time`. `moments_by_object` holds the moments of each object that [`objects_at`] returned. If the
/// members have no record of that time, the result may begin after it.
///
/// # Errors
/// The moments do not determine an entry for that time, or contain the time twice.
pub fn moment_at(moments_by_object: &[Vec<Moment>], time: i64) -> Result<Moment, Unrestorable> {
    let moments = || moments_by_object.iter().flatten();
    let consecutive_pairs = || {
        moments_by_object
            .iter()
            .flat_map(|moments| moments.windows(2))
    };
    // A step is the interval between two consecutive moments.
    let steps_containing_time =
        || consecutive_pairs().filter(|pair| (pair[0].until..pair[1].since).contains(&time));
    let candidates = || {
        let containing = moments().filter(|moment| (moment.since..=moment.until).contains(&time));
        let short_steps = steps_containing_time().filter(|pair| step_length(pair) <= MAX_STEP_MS);
        containing.chain(short_steps.map(moment_in_step))
    };

    let earliest = candidates().min_by_key(|moment| moment.index);
    let latest = candidates().max_by_key(|moment| moment.index);
    if let (Some(&first), Some(&last)) = (earliest, latest) {
        // Several candidates are normal, because two members record at slightly different times. The earliest is used,
        // since a restore must not include later writes. But if an entry between them is far from `time`, a clock was
        // set back, and the time is ambiguous.
        let window_start = time.saturating_sub(MAX_STEP_MS);
        let window_end = time.saturating_add(MAX_STEP_MS);
        let between = first.index..last.index;
        let is_outside_window = |moment: &Moment| {
            (between.contains(&moment.index) && moment.until > window_end)
                || (between.contains(&moment.index.wrapping_sub(1)) && moment.since < window_start)
        };
        // The clock may also have been set back while the last candidate was still the newest entry.
        let jumps_back = |pair: &[Moment]| {
            !between.is_empty()
                && (first.index..=last.index).contains(&pair[0].index)
                && pair[0].until >= time
                && pair[0].until.saturating_sub(pair[1].since) > MAX_STEP_MS
        };

        if moments().any(is_outside_window) || consecutive_pairs().any(jumps_back) {
            return Err(Unrestorable::TimeRepeated { first, last });
        }
        return Ok(first);
    }

    // No record is near `time`: the member was down or had no quorum. A forward jump of its clock looks the same,
    // unless the clock later jumps back over `time`.
    let clock_jumped_back =
        consecutive_pairs().any(|pair| (pair[1].since..pair[0].until).contains(&time));
    steps_containing_time()
        .filter(|_| !clock_jumped_back)
        .map(moment_in_step)
        .min_by_key(|moment| moment.index)
        .copied()
        .ok_or_else(|| {
            let ends = moments().map(|moment| moment.until);
            let starts = moments().map(|moment| moment.since);
            Unrestorable::UnknownTime {
                from: ends.filter(|end| *end < time).max().unwrap_or_default(),
                to: starts.filter(|start| *start > time).min().unwrap_or(time),
            }
        })
}

/// The milliseconds between two consecutive moments.
fn step_length(pair: &[Moment]) -> i64 {
    pair[1].since.saturating_sub(pair[0].until)
}

/// Which of two consecutive records stands for the times between them. After a long pause it is the later one, which
/// includes every write that was acknowledged during the pause.
fn moment_in_step(pair: &[Moment]) -> &Moment {
    if pair[0].index == pair[1].index || step_length(pair) <= RESOLUTION_MS {
        &pair[0]
    } else {
        &pair[1]
    }
}

/// The index of the last entry at `time`, if the cluster was idle then. No log object covers such a time until the next
/// write. The proof is a base that was taken after `time`, but ends with an entry from before it.
pub fn idle_index_at(bases: &[Base], logs: &[LogName], time: i64) -> Option<u64> {
    let is_earlier_base = |base: &&Base| base.time() <= time;
    let is_earlier_log = |log: &&LogName| log.has_times() && log.until <= time;
    // Find the newest (index, revision) that is known to precede `time`. All objects are searched, because a wrong
    // clock can give an early base a late time.
    let bases_before = bases
        .iter()
        .filter(is_earlier_base)
        .map(|base| (base.name.index, base.manifest.revision));
    let logs_before = logs
        .iter()
        .filter(is_earlier_log)
        .map(|log| (log.last.index, log.revision));
    let (index, revision) = bases_before.chain(logs_before).max()?;

    let ends_at_index =
        |base: &Base| base.name.index == index && base.manifest.revision == revision;
    let later_base = bases
        .iter()
        .find(|base| base.time() >= time && ends_at_index(base))?;

    // If an object with a lower index has a time after `time`, a clock was set back, and the times prove nothing.
    let mut lower_index_bases = bases.iter().filter(|base| base.name.index < index);
    let mut lower_index_logs = logs.iter().filter(|log| log.last.index < index);
    let is_set_back = lower_index_bases.any(|base| base.time() > time)
        || lower_index_logs.any(|log| log.until > time);
    (!is_set_back).then_some(later_base.name.index)
}

/// The error for a time that no log object covers.
pub fn not_covered(listing: &Listing, time: i64) -> Unrestorable {
    let Listing { bases, logs, .. } = listing;
    let newest = logs.iter().rfind(|log| log.has_times());
    if let Some(newest) = newest.filter(|newest| newest.until < time) {
        return Unrestorable::TooLate {
            index: logs.last().unwrap_or(newest).last.index,
            until: newest.until,
        };
    }
    match bases.iter().rfind(|base| base.time() <= time) {
        Some(base) => Unrestorable::OnlyBase {
            index: base.name.index,
            taken: base.time(),
        },
        None => crate::plan::too_early(bases),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::plan::tests::{base, log, time_of};

    const YEAR_MS: i64 = 365 * 86_400_000;

    /// Builds records from `(index, since, until)`: each index was the last applied one between those times.
    fn moments(spans: &[(u64, i64, i64)]) -> Vec<Moment> {
        let moment = |&(index, since, until): &(u64, i64, i64)| Moment {
            index,
            revision: index as i64,
            since,
            until,
        };
        spans.iter().map(moment).collect()
    }

    fn index_at(objects: &[Vec<Moment>], time: i64) -> Result<u64, Unrestorable> {
        moment_at(objects, time).map(|moment| moment.index)
    }

    fn index_in_spans(spans: &[(u64, i64, i64)], time: i64) -> Result<u64, Unrestorable> {
        index_at(&[moments(spans)], time)
    }

    proptest! {
        #[test]
        fn time_maps_to_its_index(first_index in 0..100u64, entry_count in 1..200u64, second in 0..300i64, millis in 0..1000i64) {
            // The entry with index N is applied at second N, so any time within that second must resolve to it.
            let spans: Vec<_> = (first_index..first_index + entry_count).map(|index| (index, time_of(index), time_of(index))).collect();
            let time = time_of(0) + second * 1000 + millis;
            let from = time_of(first_index);
            let to = time_of(first_index + entry_count - 1);
            match index_in_spans(&spans, time) {
                Ok(index) => prop_assert_eq!(index as i64, second),
                Err(_) => prop_assert!(time < from || time > to),
            }
        }

        /// A member records a moment each second, with or without a write. During `wrong_seconds` its clock is off by
        /// `offset` milliseconds.
        #[test]
        fn wrong_clock_never_selects_distant_entry(
            writes in prop::collection::vec(any::<bool>(), 120),
            wrong_seconds in (1..50i64, 1..50i64).prop_map(|(from, seconds)| from..from + seconds),
            offset in prop_oneof![Just(YEAR_MS), Just(-YEAR_MS), 20_000..100_000i64, -100_000..-20_000i64],
            moments_per_object in 2..20usize,
        ) {
            // The recorded moments as (index, since, until), and the real last index at each second.
            let mut spans = Vec::<(u64, i64, i64)>::new();
            let mut true_index_at = Vec::new();
            for (second, writes) in (0..).zip(writes) {
                let index = true_index_at.last().unwrap_or(&0) + u64::from(writes);
                let now = time_of(0) + second * 1000 + if wrong_seconds.contains(&second) { offset } else { 0 };
                true_index_at.push(index);
                match spans.last_mut() {
                    // Without a write or a clock jump, the previous moment is extended.
                    Some((last_index, _, until)) if *last_index == index && *until + 1000 == now => *until = now,
                    _ => spans.push((index, now, now)),
                }
            }
            // Each object begins with the last moment of the previous object.
            let objects: Vec<_> = (0..spans.len()).step_by(moments_per_object)
                .map(|from| moments(&spans[from..spans.len().min(from + moments_per_object + 1)])).collect();
            for (second, &expected) in (0..).zip(&true_index_at).filter(|(second, _)| !wrong_seconds.contains(second)) {
                let time = time_of(0) + second * 1000;
                // Keep the objects whose range of times contains `time`, as `objects_at` does.
                let mut objects_with_time = objects.clone();
                objects_with_time.retain(|object| {
                    object.iter().any(|moment| moment.since <= time) && object.iter().any(|moment| moment.until >= time)
                });
                match index_at(&objects_with_time, time) {
                    Ok(index) if offset.abs() == YEAR_MS => prop_assert_eq!(index, expected, "second {}", second),
                    // A small jump looks just like the lag between two members, so the result may be up to
                    // `MAX_STEP_MS` early.
                    Ok(index) => {
                        let earliest = true_index_at[(second - 1 - MAX_STEP_MS / 1000).max(0) as usize];
                        prop_assert!((earliest..=expected).contains(&index), "second {}: {}", second, index);
                    }
                    Err(error) => prop_assert!(offset.abs() < YEAR_MS, "second {}: {}", second, error),
                }
            }
        }
    }

    #[test]
    fn clock_returning_to_same_time_is_ambiguous() {
        // (index, since, until): the clock passes 77 s at index 30 or 31, and returns there from 96 s at index 40.
        let objects = [
            moments(&[(30, 76_001, 76_001), (31, 77_001, 77_001)]),
            moments(&[(40, 96_001, 96_001), (40, 77_000, 78_000)]),
        ];
        let found = index_at(&objects, 77_000);
        assert!(matches!(found, Err(Unrestorable::TimeRepeated { .. })));
    }

    #[test]
    fn later_base_proves_idle_period() {
        // Entry 10 is applied at second 10, and a base taken at second 500 still ends with it.
        let mut bases = [base(0), base(10)];
        bases[1].manifest.taken = time_of(500);
        // The last index at `second`, given a log with the entries 1 to `log_end`.
        let idle_index =
            |log_end, second| idle_index_at(&bases, &[log(0, log_end)], time_of(second));
        assert_eq!(idle_index(10, 200), Some(10));
        // The base proves nothing for a time before that entry or after the base, or if the log ends before the entry.
        assert_eq!(idle_index(10, 9), None);
        assert_eq!(idle_index(10, 501), None);
        assert_eq!(idle_index(9, 200), None);
        // The log has later entries with earlier times than the base, so the archiver's clock was ahead.
        let logs = [log(0, 10), log(10, 20)];
        assert_eq!(idle_index_at(&bases, &logs, time_of(200)), None);
    }

    #[test]
    fn unrecorded_time_includes_all_earlier_writes() {
        // (index, since, until): idle until 90 s, the member is down from 92 s to 200 s, then its clock is set back.
        let spans = [
            (5, 1_000, 90_000),
            (9, 91_000, 92_000),
            (40, 200_000, 200_000),
            (50, 150_000, 150_000),
            (60, 201_000, 201_000),
        ];
        assert_eq!(index_in_spans(&spans, 60_000), Ok(5));
        assert_eq!(index_in_spans(&spans, 90_500), Ok(5));
        assert_eq!(index_in_spans(&spans, 92_000), Ok(9));
        // A time between two records that are more than `RESOLUTION_MS` apart resolves to the later one.
        assert_eq!(index_in_spans(&spans, 120_000), Ok(40));
        assert_eq!(
            index_in_spans(&[(5, 0, 1_000), (9, 4_000, 4_000)], 3_000),
            Ok(9)
        );
        // These times are before the first record, within the clock jump, and after the last record.
        for time in [500, 170_000, 300_000] {
            assert!(index_in_spans(&spans, time).is_err(), "{time}");
        }
        assert!(index_at(&[], 1).is_err());
    }

    #[test]
    fn idle_pause_resolves_but_clock_jump_fails() {
        // (index, since, until) in milliseconds: nothing is recorded from 2 s to 90 s, and the index stays the same.
        let paused = [(5, 1_000, 2_000), (5, 90_000, 91_000), (6, 92_000, 92_000)];
        assert_eq!(index_in_spans(&paused, 50_000), Ok(5));
        // Here the clock jumps a year ahead and returns. It never showed 50 s, so that time is refused.
        let jumped = [(5, 1_000, 2_000), (5, YEAR_MS, YEAR_MS), (5, 4_000, 5_000)];
        assert!(index_in_spans(&jumped, 50_000).is_err());
    }

    #[test]
    fn repeated_time_error_names_both_entries() {
        // (index, since, until): earlier releases recorded a clock jump on an idle cluster as one record of a year.
        let objects = [
            moments(&[(5, 1_000, YEAR_MS), (6, 20_000, 21_000)]),
            moments(&[(80, 50_000, 50_000), (90, 51_000, 51_000)]),
        ];
        let error = index_at(&objects, 50_500).unwrap_err().to_string();
        assert!(
            error.contains("--to index=5") && error.contains("--to index=80"),
            "{error}"
        );
        // Overlapping objects from two archivers that follow different members are no error: the earlier entry is used.
        let objects = [
            moments(&[(10, 1_000, 1_000), (20, 2_000, 2_000)]),
            moments(&[(15, 1_500, 1_500), (25, 2_500, 2_500)]),
        ];
        assert_eq!(index_at(&objects, 1_700), Ok(10));
    }
}
