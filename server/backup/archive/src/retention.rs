//! Decides which objects of an archive have expired. It works on listings and does no I/O.

use std::{collections::BTreeSet, time::Duration};

use jiff::{Timestamp, tz::TimeZone};

use crate::{Base, BaseName, DamageMark, HistoryId, Listing, LogName};

/// Earlier histories expire only when the current one has this age. So a cluster that is recreated empty by mistake
/// does not delete the old backups at its start.
const MIN_AGE_OF_CURRENT_HISTORY: Duration = Duration::from_secs(7 * 24 * 3600);
/// A base whose time is more than this many milliseconds in the future was taken with a wrong clock.
const CLOCK_TOLERANCE_MS: i64 = 3_600_000;

/// The retention policy. An object is kept if any rule keeps it. Without any rule, everything is kept.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Retention {
    /// Keep every moment of this recent period restorable.
    pub within: Duration,
    /// Keep this many of the newest bases.
    pub last: usize,
    /// Keep the last base of each hour, for this many hours that have a base.
    pub hourly: usize,
    /// Like `hourly`, for days in UTC.
    pub daily: usize,
    /// Like `hourly`, for weeks that begin on Monday.
    pub weekly: usize,
    /// Like `hourly`, for months.
    pub monthly: usize,
}

/// The objects to delete from one history.
#[derive(Clone, Debug, PartialEq)]
pub struct Expired {
    /// The history.
    pub history: HistoryId,
    /// The expired bases.
    pub bases: Vec<BaseName>,
    /// The expired log objects.
    pub logs: Vec<LogName>,
    /// The records of damage that concern only expired objects.
    pub marks: Vec<DamageMark>,
    /// Whether the whole history has expired.
    pub is_whole_history: bool,
}

impl Retention {
    /// The objects that have expired at `now`, in milliseconds since 1970, in the `current` history and in those that
    /// ended before it began. The newest base, the last verified one, and the log after them are always kept.
    pub fn find_expired(&self, listings: &[Listing], current: HistoryId, now: i64) -> Vec<Expired> {
        // A damaged base must not count as kept in place of an intact one.
        let listings: Vec<Listing> = listings.iter().map(Listing::with_intact_bases).collect();
        let current = listings
            .iter()
            .find(|listing| listing.history.id == current);
        let has_rules = *self != Self::default();
        let Some(current) = current.filter(|_| has_rules) else {
            return Vec::new();
        };
        let time_ago =
            |age: Duration| now.saturating_sub(age.as_millis().try_into().unwrap_or(i64::MAX));

        // Earlier histories expire only when the current one is verified and old enough.
        let created = current.history.created;
        let last_verified = current
            .bases
            .iter()
            .rfind(|base| base.verified_at().is_some());
        let is_established = last_verified.is_some()
            && created <= time_ago(self.within.max(MIN_AGE_OF_CURRENT_HISTORY));
        let earlier: Vec<&Listing> = listings
            .iter()
            .filter(|other| other.history.id != current.history.id)
            .filter(|other| is_established && other.end_time() <= created)
            .collect();

        let bases = earlier
            .iter()
            .chain([&current])
            .flat_map(|listing| listing.bases.iter().map(|base| (listing.history.id, base)));
        let kept_bases = self.kept_by_count(bases.collect());
        // In earlier histories, every base expires unless a rule with a count keeps it.
        let mut expired: Vec<Expired> = earlier
            .iter()
            .map(|listing| expire_before_base(listing, listing.bases.len(), &kept_bases))
            .collect();

        // In the current history, only the unbroken run of old bases at its start can expire: after a clock was set
        // back, a new base can look old. A base from the future does not end the run, or it would block all deletion.
        let is_old = |base: &Base| base.manifest.taken <= time_ago(self.within);
        let run_length = current
            .bases
            .iter()
            .take_while(|base| {
                is_old(base) || base.manifest.taken > now.saturating_add(CLOCK_TOLERANCE_MS)
            })
            .count();
        if let Some(last_old) = current.bases[..run_length].iter().rposition(is_old) {
            // The last old base is kept, because it restores the start of the window. So is the last verified one.
            let first_kept = current
                .bases
                .iter()
                .position(|base| Some(base) == last_verified)
                .map_or(last_old, |position| position.min(last_old));
            expired.push(expire_before_base(current, first_kept, &kept_bases));
        }

        expired.retain(|objects| {
            objects.is_whole_history
                || objects.bases.len() + objects.logs.len() + objects.marks.len() > 0
        });
        expired
    }

    /// The bases that the rules `last`, `hourly`, `daily`, `weekly` and `monthly` keep. `bases` must be oldest first.
    fn kept_by_count(&self, bases: Vec<(HistoryId, &Base)>) -> BTreeSet<(HistoryId, BaseName)> {
        let newest_first = || bases.iter().rev();
        let mut kept: Vec<_> = newest_first().take(self.last).collect();
        // (number of periods to keep, strftime format that identifies a period)
        let rules = [
            (self.hourly, "%F %H"),
            (self.daily, "%F"),
            (self.weekly, "%G %V"),
            (self.monthly, "%Y %m"),
        ];
        for (count, period_format) in rules {
            let mut seen_periods = BTreeSet::new();
            // Going from newest to oldest, `insert` is true only for the last base of each period.
            let last_of_each = newest_first().filter(|(_, base)| {
                let taken = Timestamp::from_millisecond(base.manifest.taken).unwrap_or_default();
                seen_periods.insert(
                    taken
                        .to_zoned(TimeZone::UTC)
                        .strftime(period_format)
                        .to_string(),
                )
            });
            kept.extend(last_of_each.take(count));
        }
        kept.into_iter()
            .map(|(history, base)| (*history, base.name))
            .collect()
    }
}

/// Expires the bases, log objects and marks before `listing.bases[first_kept_position]`. Bases in `kept_by_count` stay.
fn expire_before_base(
    listing: &Listing,
    first_kept_position: usize,
    kept_by_count: &BTreeSet<(HistoryId, BaseName)>,
) -> Expired {
    let history = listing.history.id;
    let mut bases: Vec<_> = listing.bases[..first_kept_position]
        .iter()
        .map(|base| base.name)
        .filter(|name| !kept_by_count.contains(&(history, *name)))
        .collect();
    let is_whole_history = bases.len() == listing.bases.len();

    let first_kept_index = listing
        .bases
        .get(first_kept_position)
        .map_or(u64::MAX, |base| base.name.index);
    // A damaged base expires together with the log around it.
    bases.extend(
        listing
            .damaged
            .iter()
            .filter(|name| name.index < first_kept_index),
    );
    let logs = listing
        .logs
        .iter()
        .filter(|log| log.last.index <= first_kept_index);
    // The kept base includes the entry at its index, so only the mark of a base at that index is still needed.
    let marks = listing.marks.iter().filter(|mark| match mark {
        DamageMark::Base(name) => name.index < first_kept_index,
        mark => mark.index() <= first_kept_index,
    });

    Expired {
        history,
        marks: marks.copied().collect(),
        is_whole_history,
        bases,
        logs: logs.copied().collect(),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::plan::{
        Stop, plan_restore,
        tests::{archives, base, listing, log, time_of, with_verification},
    };

    /// One day, in seconds. The fixtures apply one entry per second, so this is also a day's range of log indexes.
    const DAY: u64 = 86_400;

    /// A history with one verified base and one log object for each day. Day 0 is Wednesday, 2026-12-23.
    fn daily_history(history_id: u64, days: std::ops::Range<u64>) -> Listing {
        let bases = days.clone().map(|day| with_verification(base(day * DAY)));
        listing(
            history_id,
            bases.collect(),
            days.map(|day| log(day * DAY, (day + 1) * DAY)).collect(),
        )
    }

    fn keep_within(seconds: u64) -> Retention {
        Retention {
            within: Duration::from_secs(seconds),
            ..Retention::default()
        }
    }

    /// Deletes the objects expired at second `now`, and returns the rest. The last history is the current one.
    fn prune(retention: Retention, mut listings: Vec<Listing>, now: u64) -> Vec<Listing> {
        for expired in
            retention.find_expired(&listings, listings.last().unwrap().history.id, time_of(now))
        {
            let position = listings
                .iter()
                .position(|listing| listing.history.id == expired.history)
                .unwrap();
            listings[position]
                .bases
                .retain(|base| !expired.bases.contains(&base.name));
            listings[position]
                .logs
                .retain(|log| !expired.logs.contains(log));
            if expired.is_whole_history {
                listings.remove(position);
            }
        }
        listings
    }

    /// The days whose bases remain after pruning on the day `today`.
    fn remaining_days(retention: Retention, listings: Vec<Listing>, today: u64) -> Vec<u64> {
        prune(retention, listings, today * DAY)
            .into_iter()
            .flat_map(|listing| listing.bases)
            .map(|base| base.name.index / DAY)
            .collect()
    }

    proptest! {
        #[test]
        fn window_and_last_verified_base_stay_restorable(
            (mut bases, logs) in archives(), window_seconds in 1..340u64, verified_position in 0..8usize, last in 0..3usize,
        ) {
            // The fixture's log ends before second 340, when it is pruned. That must not change what is restorable in
            // the window, or from the verified base on.
            let mut first_protected_index = 340 - window_seconds;
            if let Some(base) = bases.get_mut(verified_position) {
                *base = with_verification(base.clone());
                first_protected_index = first_protected_index.min(base.name.index);
            }
            let retention = Retention { last, ..keep_within(window_seconds) };
            let remaining = prune(retention, vec![listing(1, bases.clone(), logs.clone())], 340).remove(0);
            prop_assert_eq!(bases.last(), remaining.bases.last());
            for stop in (first_protected_index..340).map(Stop::Index) {
                let before = plan_restore(&bases, &logs, stop);
                let after = plan_restore(&remaining.bases, &remaining.logs, stop);
                prop_assert_eq!(before.is_ok(), after.is_ok(), "{:?}", stop);
            }
        }
    }

    #[test]
    fn count_rules_keep_last_base_of_each_period() {
        let none = Retention::default();
        // (policy, days whose bases remain) for 50 daily bases, pruned on day 49.
        for (retention, expected) in [
            (keep_within(2 * DAY), vec![47, 48, 49]),
            (Retention { last: 2, ..none }, vec![48, 49]),
            (
                Retention {
                    hourly: 2,
                    daily: 3,
                    ..none
                },
                vec![47, 48, 49],
            ),
            // Days 39 and 46 are Sundays, the last days of their weeks.
            (Retention { weekly: 3, ..none }, vec![39, 46, 49]),
            // Days 8 and 39 are the last days of December and January.
            (
                Retention {
                    monthly: 12,
                    ..keep_within(DAY)
                },
                vec![8, 39, 48, 49],
            ),
            (none, (0..50).collect()),
        ] {
            assert_eq!(
                remaining_days(retention, vec![daily_history(1, 0..50)], 49),
                expected,
                "{retention:?}"
            );
        }
    }

    #[test]
    fn earlier_histories_stay_until_successor_is_established() {
        // (days of the earlier history, current history, today) gives the number of histories that remain.
        let remaining_histories = |earlier, current: Listing, today| {
            prune(
                keep_within(DAY),
                vec![daily_history(1, earlier), current],
                today * DAY,
            )
            .len()
        };
        // History 1 expires when history 2, begun on day 100, reaches `MIN_AGE_OF_CURRENT_HISTORY`: seven days.
        assert_eq!(
            remaining_histories(0..3, daily_history(2, 100..106), 106),
            2
        );
        assert_eq!(
            remaining_histories(0..3, daily_history(2, 100..107), 107),
            1
        );
        // A history that overlaps the current one is kept: another cluster wrote it to the same archive.
        assert_eq!(
            remaining_histories(0..102, daily_history(2, 100..107), 107),
            2
        );
        // It is also kept while the current history has no verified base.
        assert_eq!(
            remaining_histories(0..3, listing(2, vec![base(100 * DAY)], Vec::new()), 107),
            2
        );
        // The rules with a count span histories, so December's last base stays in the earlier one.
        let monthly = Retention {
            monthly: 2,
            ..Retention::default()
        };
        assert_eq!(
            remaining_days(
                monthly,
                vec![daily_history(1, 0..3), daily_history(2, 100..108)],
                107
            ),
            [2, 107]
        );
    }

    #[test]
    fn future_base_does_not_stop_retention() {
        let mut listing = daily_history(1, 0..9);
        // A wrong clock has dated the bases of days 1 and 7 a year ahead.
        for day in [1, 7] {
            listing.bases[day].manifest.taken = time_of(365 * DAY);
        }
        assert_eq!(
            remaining_days(keep_within(2 * DAY), vec![listing], 8),
            [6, 7, 8]
        );
    }

    #[test]
    fn damaged_base_expires_with_surrounding_log() {
        let mut listing = daily_history(1, 0..9);
        // The window of two days begins on day 6, between the two damaged bases.
        let [old, new] = [2, 7].map(|day| base(day * DAY + 1).name);
        listing.damaged = vec![old, new];
        let expired = keep_within(2 * DAY).find_expired(&[listing], HistoryId(1), time_of(8 * DAY));
        assert!(expired[0].bases.contains(&old) && !expired[0].bases.contains(&new));
    }

    #[test]
    fn marked_base_does_not_count_and_marks_expire() {
        let mut listing = daily_history(1, 0..9);
        // An entry of day 1 is lost. The newest base, of day 8, is damaged, so `last: 1` must keep that of day 7.
        let old_mark = DamageMark::Lost(DAY);
        listing.marks = vec![old_mark, DamageMark::Base(base(8 * DAY).name)];
        let keep_last = Retention {
            last: 1,
            ..Retention::default()
        };
        let expired = keep_last.find_expired(&[listing.clone()], HistoryId(1), time_of(8 * DAY));
        assert_eq!(expired[0].marks, [old_mark]);
        assert_eq!(remaining_days(keep_last, vec![listing], 8), [7, 8]);
    }

    #[test]
    fn clock_set_back_deletes_nothing_in_window() {
        let mut listing = daily_history(1, 0..5);
        // The base of day 3 looks very old, because the clock was set back when it was taken.
        listing.bases[3].manifest.taken = 0;
        assert_eq!(
            remaining_days(keep_within(3 * DAY), vec![listing], 4),
            [1, 2, 3, 4]
        );
    }
}
