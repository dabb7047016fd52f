//! `--auto-compaction-mode` and `--auto-compaction-retention`, read as etcd reads them.

use std::time::Duration;

use crate::{Error, FlagValues, values};

const RETENTION: &str = "auto-compaction-retention";
const SECONDS_PER_HOUR: i64 = 3600;

/// How much history auto-compaction keeps.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AutoCompaction {
    /// The history of this period.
    Periodic(Duration),
    /// This number of revisions.
    Revisions(i64),
}

impl AutoCompaction {
    pub(crate) fn from_flags(flags: &FlagValues<'_>) -> Result<Option<Self>, Error> {
        Self::parse(&flags.text("auto-compaction-mode"), &flags.text(RETENTION))
    }

    /// Returns `None` if auto-compaction is off. A bare number counts hours or revisions, depending on the mode. etcd
    /// reads a duration in revision mode as its number of nanoseconds, so Cairn does too.
    fn parse(mode: &str, retention: &str) -> Result<Option<Self>, Error> {
        let too_long = || Error::Invalid(format!("--{RETENTION}[{retention}] is out of range"));
        let by_revision = match mode {
            "periodic" => false,
            "revision" => true,
            "" => return Err(Error::Invalid("undefined auto-compaction-mode".to_owned())),
            _ => {
                let problem = format!("unknown auto-compaction-mode {mode:?}");
                return Err(Error::Invalid(problem));
            }
        };
        if retention.is_empty() {
            return Ok(None);
        }

        let policy = match retention.parse::<i64>() {
            Ok(revisions @ 0..) if by_revision => Self::Revisions(revisions),
            Ok(hours @ 0..) => {
                let seconds = hours.checked_mul(SECONDS_PER_HOUR).ok_or_else(too_long)?;
                Self::Periodic(Duration::from_secs(seconds.unsigned_abs()))
            }
            _ => {
                let period = values::parse_duration(retention).ok_or_else(|| {
                    Error::Invalid(format!(
                        "error parsing CompactionRetention: time: invalid duration \
                         {retention:?}; give --{RETENTION} a duration as 30m or 12h, or a number"
                    ))
                })?;
                if by_revision {
                    // etcd reads a duration in this mode as one revision for each nanosecond.
                    let nanos = i64::try_from(period.as_nanos()).map_err(|_| too_long())?;
                    Self::Revisions(nanos)
                } else {
                    Self::Periodic(period)
                }
            }
        };

        // A retention of zero disables auto-compaction.
        match policy {
            Self::Periodic(Duration::ZERO) | Self::Revisions(0) => Ok(None),
            _ => Ok(Some(policy)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retention_parses_as_in_etcd() {
        let seconds = |seconds| Some(AutoCompaction::Periodic(Duration::from_secs(seconds)));
        for (mode, retention, expected) in [
            ("periodic", "0", None),
            ("revision", "0", None),
            ("periodic", "0s", None),
            ("periodic", "", None),
            ("periodic", "2", seconds(2 * 3600)),
            ("periodic", "1h", seconds(3600)),
            ("periodic", "1m30s", seconds(90)),
            ("revision", "1000", Some(AutoCompaction::Revisions(1000))),
            // One microsecond is 1000 nanoseconds, which count as revisions.
            ("revision", "1us", Some(AutoCompaction::Revisions(1000))),
        ] {
            assert_eq!(AutoCompaction::parse(mode, retention), Ok(expected));
        }

        for retention in ["-1", "-5m", "day", "9223372036854775807"] {
            assert!(
                AutoCompaction::parse("periodic", retention).is_err(),
                "{retention}"
            );
        }
        for mode in ["", "never"] {
            assert!(AutoCompaction::parse(mode, "").is_err(), "{mode}");
        }
    }
}
