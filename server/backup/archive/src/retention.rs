//! Which objects of an archive are deleted. Pure: it works on listings.

use std::{collections::BTreeSet, time::Duration};

use jiff::{Timestamp, tz::TimeZone};

use crate::{Base, BaseName, HistoryId, Listing, LogName, Mark};

/// Minimum age of a history before anything of earlier ones is deleted. A cluster that is recreated empty by mistake must
/// not delete the old backups at its start.
const SUCCESSOR_AGE: Duration = Duration::from_secs(7 * 24 * 3600);
/// A base that is ahead of the clock by this many milliseconds was taken with a wrong clock.
const FUTURE_MS: i64 = 3_600_000;

/// What is kept. An object stays if any rule keeps it. Without any rule everything stays.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Retention {
    /// Every moment within this duration.
    pub within: Duration,
    /// This many of the newest bases.
    pub last: usize,
    /// The last base of each hour, for this many hours that have one.
    pub hourly: usize,
    /// The same for days, in UTC.
    pub daily: usize,
    /// The same for weeks, which begin on Monday.
    pub weekly: usize,
    /// The same for months.
    pub monthly: usize,
}

/// What is deleted of one history.
#[derive(Clone, Debug, PartialEq)]
pub struct Expired {
    /// The history.
    pub history: HistoryId,
    /// Bases.
    pub bases: Vec<BaseName>,
    /// Log objects.
    pub logs: Vec<LogName>,
    /// Marks of damage that no longer matters.
    pub marks: Vec<Mark>,
    /// Whether nothing is left of the history.
    pub is_all: bool,
}

impl Retention {
    /// What is deleted at `now`, in milliseconds since 1970, of the `current` history and of those that ended before
    /// it. The newest base, the last verified one and the log after them are always kept.
    pub fn find_expired(&self, all: &[Listing], current: HistoryId, now: i64) -> Vec<Expired> {
        // A damaged base must not count as kept in place of an intact one.
        let all: Vec<Listing> = all.iter().map(Listing::with_intact_bases).collect();
        let current = all.iter().find(|listing| listing.history.id == current);
        let Some(current) = current.filter(|_| *self != Self::default()) else {
            return Vec::new();
        };
        let ago =
            |age: Duration| now.saturating_sub(age.as_millis().try_into().unwrap_or(i64::MAX));

        // Earlier histories expire only when the current one is verified and old enough.
        let created = current.history.created;
        let verified = current
            .bases
            .iter()
            .rfind(|base| base.verified_at().is_some());
        let is_established = verified.is_some() && created <= ago(self.within.max(SUCCESSOR_AGE));
        let earlier: Vec<&Listing> = all
            .iter()
            .filter(|other| other.history.id != current.history.id)
            .filter(|other| is_established && other.end_time() <= created)
            .collect();

        let bases = earlier
            .iter()
            .chain([&current])
            .flat_map(|listing| listing.bases.iter().map(|base| (listing.history.id, base)));
        let kept = self.kept_by_count(bases.collect());
        let mut expired: Vec<Expired> = earlier
            .iter()
            .map(|listing| expire_before(listing, listing.bases.len(), &kept))
            .collect();

        // Only an unbroken run of old bases counts: after a clock was set back, a new base can look old. A base from
        // the future does not end the run, or nothing would be deleted until its time.
        let is_old = |base: &Base| base.manifest.taken <= ago(self.within);
        let run_length = current
            .bases
            .iter()
            .take_while(|base| is_old(base) || base.manifest.taken > now.saturating_add(FUTURE_MS))
            .count();
        if let Some(last_old) = current.bases[..run_length].iter().rposition(is_old) {
            let first_kept = current
                .bases
                .iter()
                .position(|base| Some(base) == verified)
                .map_or(last_old, |position| position.min(last_old));
            expired.push(expire_before(current, first_kept, &kept));
        }

        expired.retain(|objects| {
            objects.is_all || objects.bases.len() + objects.logs.len() + objects.marks.len() > 0
        });
        expired
    }

    /// The bases that the rules with a number keep. `bases` are in the order in which they were taken.
    fn kept_by_count(&self, bases: Vec<(HistoryId, &Base)>) -> BTreeSet<(HistoryId, BaseName)> {
        let newest_first = || bases.iter().rev();
        let mut kept: Vec<_> = newest_first().take(self.last).collect();
        let rules = [
            (self.hourly, "%F %H"),
            (self.daily, "%F"),
            (self.weekly, "%G %V"),
            (self.monthly, "%Y %m"),
        ];
        for (count, period) in rules {
            let mut periods = BTreeSet::new();
            let last_of_each = newest_first().filter(|(_, base)| {
                let taken = Timestamp::from_millisecond(base.manifest.taken).unwrap_or_default();
                periods.insert(taken.to_zoned(TimeZone::UTC).strftime(period).to_string())
            });
            kept.extend(last_of_each.take(count));
        }
        kept.into_iter()
            .map(|(history, base)| (*history, base.name))
            .collect()
    }
}

/// Expires what precedes the base at position `first_kept`, except the bases in `kept`.
fn expire_before(
    listing: &Listing,
    first_kept: usize,
    kept: &BTreeSet<(HistoryId, BaseName)>,
) -> Expired {
    let history = listing.history.id;
    let mut bases: Vec<_> = listing.bases[..first_kept]
        .iter()
        .map(|base| base.name)
        .filter(|name| !kept.contains(&(history, *name)))
        .collect();
    let is_all = bases.len() == listing.bases.len();

    let index = listing
        .bases
        .get(first_kept)
        .map_or(u64::MAX, |base| base.name.index);
    // A damaged base goes with the log around it.
    bases.extend(listing.damaged.iter().filter(|name| name.index < index));
    let logs = listing.logs.iter().filter(|log| log.last.index <= index);
    let marks = listing.marks.iter().filter(|mark| match mark {
        Mark::Base(name) => name.index < index,
        mark => mark.index() <= index,
    });

    Expired {
        history,
        marks: marks.copied().collect(),
        is_all,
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

    /// Entries of a day: the fixtures have one a second.
    const DAY: u64 = 86_400;

    /// One verified base and one log object for each day. Day 0 is Wednesday, 2026-12-23.
    fn days(id: u64, days: std::ops::Range<u64>) -> Listing {
        let bases = days.clone().map(|day| with_verification(base(day * DAY)));
        listing(
            id,
            bases.collect(),
            days.map(|day| log(day * DAY, (day + 1) * DAY)).collect(),
        )
    }

    fn within(seconds: u64) -> Retention {
        Retention {
            within: Duration::from_secs(seconds),
            ..Retention::default()
        }
    }

    /// What is left when the last history is the current one.
    fn prune(retention: Retention, mut all: Vec<Listing>, now: u64) -> Vec<Listing> {
        for expired in retention.find_expired(&all, all.last().unwrap().history.id, time_of(now)) {
            let position = all
                .iter()
                .position(|listing| listing.history.id == expired.history)
                .unwrap();
            all[position]
                .bases
                .retain(|base| !expired.bases.contains(&base.name));
            all[position].logs.retain(|log| !expired.logs.contains(log));
            if expired.is_all {
                all.remove(position);
            }
        }
        all
    }

    fn remaining_days(retention: Retention, all: Vec<Listing>, today: u64) -> Vec<u64> {
        prune(retention, all, today * DAY)
            .into_iter()
            .flat_map(|listing| listing.bases)
            .map(|base| base.name.index / DAY)
            .collect()
    }

    proptest! {
        #[test]
        fn window_and_last_verified_base_stay_restorable(
            (mut bases, logs) in archives(), window in 1..340u64, verified_position in 0..8usize, last in 0..3usize,
        ) {
            let mut from = 340 - window;
            if let Some(base) = bases.get_mut(verified_position) {
                *base = with_verification(base.clone());
                from = from.min(base.name.index);
            }
            let retention = Retention { last, ..within(window) };
            let remaining = prune(retention, vec![listing(1, bases.clone(), logs.clone())], 340).remove(0);
            prop_assert_eq!(bases.last(), remaining.bases.last());
            for stop in (from..340).map(Stop::Index) {
                let before = plan_restore(&bases, &logs, stop);
                let after = plan_restore(&remaining.bases, &remaining.logs, stop);
                prop_assert_eq!(before.is_ok(), after.is_ok(), "{:?}", stop);
            }
        }
    }

    #[test]
    fn count_rules_keep_last_base_of_each_period() {
        let none = Retention::default();
        for (retention, expected) in [
            (within(2 * DAY), vec![47, 48, 49]),
            (Retention { last: 2, ..none }, vec![48, 49]),
            (
                Retention {
                    hourly: 2,
                    daily: 3,
                    ..none
                },
                vec![47, 48, 49],
            ),
            // Sundays.
            (Retention { weekly: 3, ..none }, vec![39, 46, 49]),
            // The last days of December and January.
            (
                Retention {
                    monthly: 12,
                    ..within(DAY)
                },
                vec![8, 39, 48, 49],
            ),
            (none, (0..50).collect()),
        ] {
            assert_eq!(
                remaining_days(retention, vec![days(1, 0..50)], 49),
                expected,
                "{retention:?}"
            );
        }
    }

    #[test]
    fn earlier_histories_stay_until_successor_is_established() {
        let remaining_histories = |earlier, current: Listing, today| {
            prune(within(DAY), vec![days(1, earlier), current], today * DAY).len()
        };
        assert_eq!(remaining_histories(0..3, days(2, 100..106), 106), 2);
        assert_eq!(remaining_histories(0..3, days(2, 100..107), 107), 1);
        // Another cluster that wrote to the same archive at the same time.
        assert_eq!(remaining_histories(0..102, days(2, 100..107), 107), 2);
        assert_eq!(
            remaining_histories(0..3, listing(2, vec![base(100 * DAY)], Vec::new()), 107),
            2
        );
        let monthly = Retention {
            monthly: 2,
            ..Retention::default()
        };
        assert_eq!(
            remaining_days(monthly, vec![days(1, 0..3), days(2, 100..108)], 107),
            [2, 107]
        );
    }

    #[test]
    fn future_base_does_not_stop_retention() {
        let mut listing = days(1, 0..9);
        for day in [1, 7] {
            listing.bases[day].manifest.taken = time_of(365 * DAY);
        }
        assert_eq!(remaining_days(within(2 * DAY), vec![listing], 8), [6, 7, 8]);
    }

    #[test]
    fn damaged_base_expires_with_surrounding_log() {
        let mut listing = days(1, 0..9);
        let [old, new] = [2, 7].map(|day| base(day * DAY + 1).name);
        listing.damaged = vec![old, new];
        let expired = within(2 * DAY).find_expired(&[listing], HistoryId(1), time_of(8 * DAY));
        assert!(expired[0].bases.contains(&old) && !expired[0].bases.contains(&new));
    }

    #[test]
    fn marked_base_does_not_count_and_marks_expire() {
        let mut listing = days(1, 0..9);
        let old = Mark::Lost(DAY);
        listing.marks = vec![old, Mark::Base(base(8 * DAY).name)];
        let last = Retention {
            last: 1,
            ..Retention::default()
        };
        let expired = last.find_expired(&[listing.clone()], HistoryId(1), time_of(8 * DAY));
        assert_eq!(expired[0].marks, [old]);
        assert_eq!(remaining_days(last, vec![listing], 8), [7, 8]);
    }

    #[test]
    fn clock_set_back_deletes_nothing_in_window() {
        let mut listing = days(1, 0..5);
        listing.bases[3].manifest.taken = 0;
        assert_eq!(
            remaining_days(within(3 * DAY), vec![listing], 4),
            [1, 2, 3, 4]
        );
    }
}
