//! Which entry was the last one at a time. Everything here is pure.
//!
//! Only the order of the log is trusted. A clock can jump ahead and back, so a time may be in the archive twice, or only
//! within a jump. Such a time is refused. If no member recorded a time for a while, the next record counts: it has all
//! writes that were acknowledged before.

use proto::cairnpb::Moment;

use crate::{
    Listing,
    layout::{Base, LogName},
    plan::Unreachable,
};

/// A time between two records means the earlier one if they are at most this many milliseconds apart. Members record
/// an entry within 100 ms after they apply it, so writes of this long are missing only if the member stalled just then.
pub const RESOLUTION_MS: i64 = 1_500;
/// Members record their last applied entry at least once a second. If two records are more milliseconds apart than this, the
/// member was not running or its clock jumped.
pub const MAX_STEP_MS: i64 = 5_000;

/// The objects whose moments may reach `time`. After a jump of a clock these can be far apart in the log.
pub fn objects_at(logs: &[LogName], time: i64) -> impl Iterator<Item = &LogName> {
    logs.iter()
        .filter(move |log| log.until != 0 && (log.since..=log.until).contains(&time))
}

/// The moment to restore for `time`, by the moments of each of [`objects_at`]. It begins after `time` if the members
/// have no record of that time.
///
/// # Errors
/// The moments do not say it, or have the time twice.
pub fn moment_at(objects: &[Vec<Moment>], time: i64) -> Result<Moment, Unreachable> {
    let moments = || objects.iter().flatten();
    let pairs = || objects.iter().flat_map(|moments| moments.windows(2));
    let steps = || pairs().filter(|pair| (pair[0].until..pair[1].since).contains(&time));
    let candidates = || {
        let containing = moments().filter(|moment| (moment.since..=moment.until).contains(&time));
        let short_steps = steps().filter(|pair| step_length(pair) <= MAX_STEP_MS);
        containing.chain(short_steps.map(moment_in_step))
    };

    let first = candidates().min_by_key(|moment| moment.index);
    if let Some((&first, &last)) = first.zip(candidates().max_by_key(|moment| moment.index)) {
        // Two members record at different times within a second. The earlier entry then counts: a restore must not
        // include writes from after the moment.
        let early = time.saturating_sub(MAX_STEP_MS);
        let late = time.saturating_add(MAX_STEP_MS);
        let between = first.index..last.index;
        let is_far = |moment: &Moment| {
            (between.contains(&moment.index) && moment.until > late)
                || (between.contains(&moment.index.wrapping_sub(1)) && moment.since < early)
        };
        // The clock may return while the last of these entries is still the newest one.
        let jumps_back = |pair: &[Moment]| {
            !between.is_empty()
                && (first.index..=last.index).contains(&pair[0].index)
                && pair[0].until >= time
                && pair[0].until.saturating_sub(pair[1].since) > MAX_STEP_MS
        };

        if moments().any(is_far) || pairs().any(jumps_back) {
            return Err(Unreachable::TimeRepeated { first, last });
        }
        return Ok(first);
    }

    // The member did not run, or had no quorum. A jump of its clock looks the same, until the clock returns.
    let has_returned = pairs().any(|pair| (pair[1].since..pair[0].until).contains(&time));
    steps()
        .filter(|_| !has_returned)
        .map(moment_in_step)
        .min_by_key(|moment| moment.index)
        .copied()
        .ok_or_else(|| {
            let ends = moments().map(|moment| moment.until);
            let starts = moments().map(|moment| moment.since);
            Unreachable::UnknownTime {
                from: ends.filter(|end| *end < time).max().unwrap_or_default(),
                to: starts.filter(|start| *start > time).min().unwrap_or(time),
            }
        })
}

/// The milliseconds between two consecutive moments.
fn step_length(pair: &[Moment]) -> i64 {
    pair[1].since.saturating_sub(pair[0].until)
}

/// Which of two consecutive moments stands for the times between them.
fn moment_in_step(pair: &[Moment]) -> &Moment {
    if pair[0].index == pair[1].index || step_length(pair) <= RESOLUTION_MS {
        &pair[0]
    } else {
        &pair[1]
    }
}

/// The last entry at `time`, if a later base shows that nothing was written since an earlier time. No log object covers
/// such a time before the next write.
pub fn idle_at(bases: &[Base], logs: &[LogName], time: i64) -> Option<u64> {
    let is_earlier_base = |base: &&Base| base.time() <= time;
    let is_earlier_log = |log: &&LogName| log.until != 0 && log.until <= time;
    // The last entry that is known to be older. A base from the future does not hide later bases.
    let bases_before = bases
        .iter()
        .filter(is_earlier_base)
        .map(|base| (base.name.index, base.manifest.revision));
    let logs_before = logs
        .iter()
        .filter(is_earlier_log)
        .map(|log| (log.last.index, log.revision));
    let before = bases_before.chain(logs_before).max()?;

    let first_later = bases
        .iter()
        .find(|base| base.time() >= time && (base.name.index, base.manifest.revision) == before)?;

    // A clock that was set back makes a new entry look old.
    let mut earlier_bases = bases.iter().filter(|base| base.name.index < before.0);
    let mut earlier_logs = logs.iter().filter(|log| log.last.index < before.0);
    let is_set_back =
        earlier_bases.any(|base| base.time() > time) || earlier_logs.any(|log| log.until > time);
    (!is_set_back).then_some(first_later.name.index)
}

/// The error for a time that no log object covers.
pub fn not_covered(listing: &Listing, time: i64) -> Unreachable {
    let Listing { bases, logs, .. } = listing;
    let newest = logs.iter().rfind(|log| log.until != 0);
    if let Some(newest) = newest.filter(|newest| newest.until < time) {
        return Unreachable::TooLate {
            index: logs.last().unwrap_or(newest).last.index,
            until: newest.until,
        };
    }
    match bases.iter().rfind(|base| base.time() <= time) {
        Some(base) => Unreachable::OnlyBase {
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

    const YEAR: i64 = 365 * 86_400_000;

    /// Moments from `(index, since, until)`.
    fn moments(spans: &[(u64, i64, i64)]) -> Vec<Moment> {
        let moment = |&(index, since, until): &(u64, i64, i64)| Moment {
            index,
            revision: index as i64,
            since,
            until,
        };
        spans.iter().map(moment).collect()
    }

    fn index_at(objects: &[Vec<Moment>], time: i64) -> Result<u64, Unreachable> {
        moment_at(objects, time).map(|moment| moment.index)
    }

    fn index_in_spans(spans: &[(u64, i64, i64)], time: i64) -> Result<u64, Unreachable> {
        index_at(&[moments(spans)], time)
    }

    proptest! {
        #[test]
        fn time_maps_to_its_index(first in 0..100u64, entries in 1..200u64, second in 0..300i64, millis in 0..1000i64) {
            let spans: Vec<_> = (first..first + entries).map(|index| (index, time_of(index), time_of(index))).collect();
            let time = time_of(0) + second * 1000 + millis;
            let from = time_of(first);
            let to = time_of(first + entries - 1);
            match index_in_spans(&spans, time) {
                Ok(index) => prop_assert_eq!(index as i64, second),
                Err(_) => prop_assert!(time < from || time > to),
            }
        }

        /// A member notes each second, with or without a write, and its clock is wrong for a while.
        #[test]
        fn wrong_clock_never_selects_distant_entry(
            writes in prop::collection::vec(any::<bool>(), 120),
            wrong in (1..50i64, 1..50i64).prop_map(|(from, seconds)| from..from + seconds),
            offset in prop_oneof![Just(YEAR), Just(-YEAR), 20_000..100_000i64, -100_000..-20_000i64],
            per_object in 2..20usize,
        ) {
            let mut spans = Vec::<(u64, i64, i64)>::new();
            let mut truth = Vec::new();
            for (second, writes) in (0..).zip(writes) {
                let index = truth.last().unwrap_or(&0) + u64::from(writes);
                let now = time_of(0) + second * 1000 + if wrong.contains(&second) { offset } else { 0 };
                truth.push(index);
                match spans.last_mut() {
                    Some(last) if last.0 == index && last.2 + 1000 == now => last.2 = now,
                    _ => spans.push((index, now, now)),
                }
            }
            // Each object begins with the last moment of the one before.
            let objects: Vec<_> = (0..spans.len()).step_by(per_object)
                .map(|from| moments(&spans[from..spans.len().min(from + per_object + 1)])).collect();
            for (second, &expected) in (0..).zip(&truth).filter(|(second, _)| !wrong.contains(second)) {
                let time = time_of(0) + second * 1000;
                let mut reaching = objects.clone();
                reaching.retain(|object| object.iter().any(|moment| moment.since <= time) && object.iter().any(|moment| moment.until >= time));
                match index_at(&reaching, time) {
                    Ok(index) if offset.abs() == YEAR => prop_assert_eq!(index, expected, "second {}", second),
                    // A clock that showed the time twice is taken for two members if that changes only a few seconds.
                    Ok(index) => {
                        let earliest = truth[(second - 1 - MAX_STEP_MS / 1000).max(0) as usize];
                        prop_assert!((earliest..=expected).contains(&index), "second {}: {}", second, index);
                    }
                    Err(error) => prop_assert!(offset.abs() < YEAR, "second {}: {}", second, error),
                }
            }
        }
    }

    #[test]
    fn clock_returning_to_same_time_is_ambiguous() {
        let objects = [
            moments(&[(30, 76_001, 76_001), (31, 77_001, 77_001)]),
            moments(&[(40, 96_001, 96_001), (40, 77_000, 78_000)]),
        ];
        let found = index_at(&objects, 77_000);
        assert!(matches!(found, Err(Unreachable::TimeRepeated { .. })));
    }

    #[test]
    fn later_base_proves_idle_period() {
        let mut bases = [base(0), base(10)];
        bases[1].manifest.taken = time_of(500);
        let idle_index = |last, second| idle_at(&bases, &[log(0, last)], time_of(second));
        assert_eq!(idle_index(10, 200), Some(10));
        assert_eq!(
            [idle_index(10, 9), idle_index(10, 501), idle_index(9, 200)],
            [None; 3]
        );
        // The archiver's clock was ahead: the cluster went on before that time.
        let logs = [log(0, 10), log(10, 20)];
        assert_eq!(idle_at(&bases, &logs, time_of(200)), None);
    }

    #[test]
    fn unrecorded_time_includes_all_earlier_writes() {
        // Idle until 90 s, then a restart of the member, then a clock that was set back.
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
        assert_eq!(index_in_spans(&spans, 120_000), Ok(40));
        assert_eq!(
            index_in_spans(&[(5, 0, 1_000), (9, 4_000, 4_000)], 3_000),
            Ok(9)
        );
        for time in [500, 170_000, 300_000] {
            assert!(index_in_spans(&spans, time).is_err(), "{time}");
        }
        assert!(index_at(&[], 1).is_err());
    }

    #[test]
    fn idle_pause_resolves_but_clock_jump_fails() {
        let paused = [(5, 1_000, 2_000), (5, 90_000, 91_000), (6, 92_000, 92_000)];
        assert_eq!(index_in_spans(&paused, 50_000), Ok(5));
        let jumped = [(5, 1_000, 2_000), (5, YEAR, YEAR), (5, 4_000, 5_000)];
        assert!(index_in_spans(&jumped, 50_000).is_err());
    }

    #[test]
    fn repeated_time_error_names_both_entries() {
        // As a member of an earlier version notes a jump while nothing is written.
        let objects = [
            moments(&[(5, 1_000, YEAR), (6, 20_000, 21_000)]),
            moments(&[(80, 50_000, 50_000), (90, 51_000, 51_000)]),
        ];
        let error = index_at(&objects, 50_500).unwrap_err().to_string();
        assert!(
            error.contains("--to index=5") && error.contains("--to index=80"),
            "{error}"
        );
        // Two archivers that follow two members.
        let objects = [
            moments(&[(10, 1_000, 1_000), (20, 2_000, 2_000)]),
            moments(&[(15, 1_500, 1_500), (25, 2_500, 2_500)]),
        ];
        assert_eq!(index_at(&objects, 1_700), Ok(10));
    }
}
