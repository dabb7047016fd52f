//! Estimates how long a restore would take, and how fast the archive grows.

use std::time::Duration;

use archive::{Base, Listing};

/// A restore should serve again within two minutes. The other minute is for starting pods and members, and for the log
/// that is written while the next base is taken.
const MAX_RESTORE_TIME: Duration = Duration::from_secs(60);
/// Speeds in bytes a second, until a verification has measured them. Both are on the slow side.
const BASE_SPEED: u64 = 100 << 20;
const LOG_SPEED: u64 = 4 << 20;
/// A smaller base or log takes mostly fixed times, so its speed says nothing about a larger one.
const MIN_MEASURED_TIME: Duration = Duration::from_secs(1);
const DAY_MS: i64 = 24 * 3600 * 1000;
/// A younger history has no growth yet: its first load of data would count as the rate of each day.
const MIN_AGE_MS: i64 = 3600 * 1000;
/// A volume is reported this many days before it is full.
const WARNING_DAYS: u64 = 3;

/// What a restore of the newest moment has to do.
#[derive(Clone, Copy, Debug)]
pub(super) struct NewestRestore {
    base_time: Duration,
    /// The sizes in the archive of its base, and of the log after that.
    base_bytes: u64,
    pub log_bytes: u64,
    log_speed: u64,
}

fn time_at(bytes: u64, per_second: u64) -> Duration {
    Duration::from_millis(bytes.saturating_mul(1000) / per_second.max(1))
}

impl NewestRestore {
    /// `None` if the history has no base. It uses the speeds of the last verifications.
    pub fn of(intact: &Listing) -> Option<Self> {
        let base = intact.bases.last()?;
        let measured = |base: &Base| {
            let verification = base.verification.as_ref()?;
            Some((verification.speed?, verification.from_index))
        };
        let newest_first = || intact.bases.iter().rev();
        let base_speed = newest_first().find_map(|base| {
            let speed = measured(base)?.0.base_bytes_per_second;
            let is_telling = time_at(base.manifest.bytes, speed) >= MIN_MEASURED_TIME;
            Some(if is_telling {
                speed
            } else {
                speed.max(BASE_SPEED)
            })
        });
        let log_speed = newest_first().find_map(|base| {
            let (speed, from_index) = measured(base)?;
            let speed = speed.log_bytes_per_second?;
            let bytes =
                intact.log_bytes_after(from_index?) - intact.log_bytes_after(base.name.index);
            (time_at(bytes, speed) >= MIN_MEASURED_TIME).then_some(speed)
        });
        Some(Self {
            base_time: time_at(base.manifest.bytes, base_speed.unwrap_or(BASE_SPEED)),
            base_bytes: base.manifest.compressed_bytes,
            log_bytes: intact.log_bytes_after(base.name.index),
            log_speed: log_speed.unwrap_or(LOG_SPEED),
        })
    }

    pub fn time(&self) -> Duration {
        self.base_time + time_at(self.log_bytes, self.log_speed)
    }

    /// Whether the restore is too slow, and a new base would take no more space than the log that it saves.
    pub fn needs_base(&self) -> bool {
        self.time() > MAX_RESTORE_TIME && self.log_bytes >= self.base_bytes
    }
}

/// How a history grows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Growth {
    /// The bytes of log objects and bases that a day adds, before the retention deletes any.
    pub daily_bytes: u64,
    /// What it gains in the next days, beyond what the retention deletes meanwhile.
    pub coming_bytes: u64,
}

impl Growth {
    /// Judges by the last day. `kept` is how long an object stays, and `None` if nothing is deleted.
    pub fn of(
        listing: &Listing,
        kept: Option<Duration>,
        interval: Duration,
        now: i64,
    ) -> Option<Self> {
        let age_ms = now - listing.start_time();
        let span_ms = Some(age_ms.min(DAY_MS)).filter(|span_ms| *span_ms >= MIN_AGE_MS)?;
        let is_recent = |time: i64| time > now - span_ms;
        let first_recent = listing.logs.iter().find(|log| is_recent(log.until));
        let log_bytes = first_recent.map_or(0, |log| listing.log_bytes_after(log.before.index));
        let sizes = listing
            .bases
            .iter()
            .map(|base| (base.time(), base.manifest.compressed_bytes));
        // The first base is no growth.
        let recent_bases = sizes.clone().skip(1).filter(|(time, _)| is_recent(*time));
        let base_bytes = recent_bases.map(|(_, bytes)| bytes).sum();

        let scale = |bytes: u64, from_ms: f64, to_ms: f64| (bytes as f64 * to_ms / from_ms) as u64;
        let per_day = |bytes, ms| scale(bytes, ms, DAY_MS as f64);
        let newest_base = sizes.clone().next_back().map_or(0, |(_, bytes)| bytes);
        let daily_bytes = per_day(log_bytes, span_ms as f64)
            + per_day(base_bytes, span_ms as f64)
                .max(per_day(newest_base, interval.as_millis() as f64));

        let bytes = listing.log_bytes_after(0) + sizes.map(|(_, bytes)| bytes).sum::<u64>();
        // The log is kept from the base before the period.
        let final_bytes = kept.map(|kept| {
            scale(
                daily_bytes,
                DAY_MS as f64,
                (kept + interval).as_millis() as f64,
            )
        });
        let until_final =
            final_bytes.map_or(u64::MAX, |final_bytes| final_bytes.saturating_sub(bytes));
        Some(Self {
            daily_bytes,
            coming_bytes: until_final.min(WARNING_DAYS * daily_bytes),
        })
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use archive::{BaseName, History, LogName, Manifest, RestoreSpeed, Verification};
    use proto::cairnpb::Position;

    use super::*;

    const HOUR_MS: i64 = 3600 * 1000;
    const DAY: Duration = Duration::from_secs(24 * 3600);
    const MB: u64 = 1_000_000;

    /// A history with one entry and one log object in each hour. Its bases have 1000 MB, and 100 MB in the archive.
    fn history(base_hours: &[u64], hours: u64, hourly_bytes: u64) -> Listing {
        let time = |hour: u64| (1 + hour as i64) * HOUR_MS;
        let position = |index| Position {
            index,
            ..Position::default()
        };
        let base = |index: &u64| Base {
            name: BaseName {
                index: *index,
                random_id: 0,
            },
            manifest: Manifest {
                taken: time(*index),
                bytes: 1000 * MB,
                compressed_bytes: 100 * MB,
                ..Manifest::default()
            },
            verification: None,
        };
        let log = |hour: u64| LogName {
            before: position(hour - 1),
            last: position(hour),
            since: time(hour - 1) + 1,
            until: time(hour) - 1,
            revision: 0,
            random_id: 0,
            sealed: false,
        };
        Listing {
            history: History {
                id: "0".repeat(16).parse().unwrap(),
                cluster_id: String::new(),
                created: time(0),
                parent: None,
                start: None,
                key_id: None,
                lineage: Vec::new(),
            },
            is_history_damaged: false,
            bases: base_hours.iter().map(base).collect(),
            incomplete: Vec::new(),
            damaged: Vec::new(),
            logs: (1..=hours).map(log).collect(),
            log_sizes: (1..=hours).map(|hour| (hour, hourly_bytes)).collect(),
            marks: Vec::new(),
        }
    }

    #[test]
    fn base_is_due_when_the_log_is_slow_and_larger_than_a_base() {
        let restore = |hours: u64, hourly_bytes, log_speed| {
            let mut listing = history(&[0, 1], 1 + hours, hourly_bytes);
            listing.bases[1].verification = Some(Verification {
                time: 0,
                from_index: Some(0),
                problem: None,
                differs: false,
                speed: Some(RestoreSpeed {
                    base_bytes_per_second: 100 * MB,
                    log_bytes_per_second: Some(log_speed),
                }),
            });
            let restore = NewestRestore::of(&listing).unwrap();
            (restore.time().as_secs(), restore.needs_base())
        };
        assert_eq!(restore(2, 500 * MB, 20 * MB), (60, false));
        assert_eq!(restore(3, 500 * MB, 20 * MB), (85, true));
        // The log is slow, but a base would take more space than it.
        assert_eq!(restore(9, 10 * MB, MB), (100, false));
        // The speed of an idle cluster's log is not believed.
        assert_eq!(restore(23, 1000, 2000), (10, false));
    }

    #[test]
    fn growth_ends_with_the_retention() {
        let growth = |hours: u64, kept_days: Option<u32>| {
            let bases: Vec<u64> = (0..=hours).step_by(24).collect();
            let now = (1 + hours as i64) * HOUR_MS;
            let kept = kept_days.map(|days| DAY * days);
            let growth = Growth::of(&history(&bases, hours, 500 * MB), kept, DAY, now)?;
            Some((growth.daily_bytes / MB, growth.coming_bytes / MB))
        };
        assert_eq!(growth(0, Some(14)), None);
        assert_eq!(growth(2, Some(14)), Some((12_100, 36_300)));
        assert_eq!(growth(14 * 24, Some(14)), Some((12_100, 12_000)));
        assert_eq!(growth(15 * 24, Some(14)), Some((12_100, 0)));
        assert_eq!(growth(15 * 24, None), Some((12_100, 36_300)));
    }
}
