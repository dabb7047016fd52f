//! Maintenance windows.

use crds::{cluster::MaintenanceWindow, duration};
use jiff::Timestamp;
pub use units::Schedule;

/// The current state of a cluster's maintenance windows.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Maintenance {
    /// Whether a window is open; `None` if the spec has no windows.
    pub open: Option<bool>,
    /// When the next window opens.
    pub next: Option<Timestamp>,
    /// The one-line error of a window that cannot be parsed. Such a window never opens.
    pub parse_error: Option<String>,
}

impl Maintenance {
    /// Evaluates the windows at `now`.
    pub fn of(windows: &[MaintenanceWindow], now: Timestamp) -> Self {
        let mut maintenance = Self {
            open: (!windows.is_empty()).then_some(false),
            ..Self::default()
        };
        for window in windows {
            match Schedule::read(&window.schedule, window.time_zone.as_deref()) {
                Ok(schedule) => {
                    let length = duration::parse(&window.duration).unwrap_or_default();
                    // The window is open if its schedule fired within the last `length`.
                    let earliest_start = now.checked_sub(length).unwrap_or(Timestamp::MIN);
                    let is_open = schedule
                        .next_after(earliest_start)
                        .is_some_and(|start| start <= now);
                    maintenance.open = maintenance.open.map(|is_any_open| is_any_open || is_open);
                    let next_starts = schedule.next_after(now).into_iter().chain(maintenance.next);
                    maintenance.next = next_starts.min();
                }
                Err(error) => maintenance.parse_error = Some(error),
            }
        }
        maintenance
    }

    /// Whether deferrable maintenance may start now: a window is open, or the spec has no windows.
    pub fn is_allowed(&self) -> bool {
        self.open != Some(false)
    }

    /// Describes the next window, for messages.
    pub fn describe_next(&self) -> String {
        match self.next {
            Some(next) => format!("the maintenance window that opens at {next}"),
            None => "a maintenance window".to_owned(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn windows_open_and_close() {
        let window = |schedule: &str, duration: &str| MaintenanceWindow {
            schedule: schedule.into(),
            time_zone: Some("Europe/Berlin".into()),
            duration: duration.into(),
        };
        // Saturdays from 1:00 to 5:00 UTC, and daily from 11:30 to 11:45 UTC: in winter Berlin is one hour ahead.
        let windows = [window("0 2 * * 6", "4h"), window("30 12 * * *", "15m")];
        let evaluate = |now: &str| Maintenance::of(&windows, now.parse().unwrap());
        // (now, whether a window is open, start of the next window). January 3 is a Saturday.
        for (now, open, next) in [
            ("2026-01-03T00:59:59Z", false, "2026-01-03T01:00:00Z"),
            ("2026-01-03T01:00:00Z", true, "2026-01-03T11:30:00Z"),
            ("2026-01-03T04:59:59Z", true, "2026-01-03T11:30:00Z"),
            ("2026-01-03T05:00:00Z", false, "2026-01-03T11:30:00Z"),
            ("2026-01-04T01:00:00Z", false, "2026-01-04T11:30:00Z"),
            ("2026-01-04T11:44:59Z", true, "2026-01-05T11:30:00Z"),
        ] {
            let maintenance = evaluate(now);
            assert_eq!(maintenance.open, Some(open), "{now}");
            assert_eq!(maintenance.next, Some(next.parse().unwrap()), "{now}");
            assert_eq!(maintenance.is_allowed(), open);
        }
        let without_windows = Maintenance::of(&[], Timestamp::UNIX_EPOCH);
        assert!(without_windows.is_allowed() && without_windows == Maintenance::default());
        // A window that cannot be parsed never opens.
        let invalid_windows = [window("0 25 * * *", "1h")];
        let invalid = Maintenance::of(&invalid_windows, Timestamp::UNIX_EPOCH);
        assert!(!invalid.is_allowed() && invalid.parse_error.unwrap().contains("found 25"));
    }

    #[test]
    fn invalid_schedules_are_reported() {
        for (cron, zone, expected) in [
            ("0 3 * *", None, "must have five fields"),
            ("0 0 3 * * *", None, "must have five fields"),
            ("61 3 * * *", None, "found 61"),
            ("0 3 * * noday", None, "cannot be read"),
            ("0 0 31 2 *", None, "never comes"),
            ("0 3 * * *", Some("Mars/Base"), "Mars/Base"),
        ] {
            let error = Schedule::read(cron, zone).unwrap_err();
            assert!(
                error.contains(expected) && !error.contains('\n'),
                "{cron}: {error}"
            );
        }
    }
}
