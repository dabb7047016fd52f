//! A point in a store's history, as people write it.

use std::fmt;

use anyhow::{Result, bail};
use jiff::Timestamp;

/// A point in a store's history.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Point {
    /// The last change that the source has.
    Newest,
    /// The state after this revision.
    Revision(i64),
    /// The state after this entry of the log.
    Index(u64),
    /// The state at this time.
    Time(Timestamp),
}

impl Point {
    /// Parses `4711`, `revision=4711`, `index=12`, `2026-12-24T18:00:00Z`, `90m` (before `now`) or `newest`.
    ///
    /// # Errors
    /// The text is none of these.
    pub fn parse(text: &str, now: Timestamp) -> Result<Self> {
        let text = text.trim();
        let number = text.strip_prefix("revision=").unwrap_or(text);
        if let Ok(revision @ 1..) = number.parse() {
            return Ok(Self::Revision(revision));
        }
        if let Some(Ok(index)) = text.strip_prefix("index=").map(str::parse) {
            return Ok(Self::Index(index));
        }
        if let Some(time) = units::parse_time(text, now) {
            return Ok(Self::Time(time));
        }
        if text != "newest" {
            bail!(
                "{text:?} is no point in the history: give a revision such as 4711, a time with its zone such as \
                 2026-12-24T18:00:00Z, or a time ago such as 90m"
            );
        }
        Ok(Self::Newest)
    }
}

/// The form that [`Point::parse`] reads as the same point at any later time.
impl fmt::Display for Point {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Newest => f.write_str("newest"),
            Self::Revision(revision) => revision.fmt(f),
            Self::Index(index) => write!(f, "index={index}"),
            Self::Time(time) => write!(f, "{time:.3}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parse_accepts_revisions_times_and_ages() {
        let now = "2026-12-24T18:00:00Z".parse().unwrap();
        for (text, expected) in [
            ("7", "7"),
            ("revision=7", "7"),
            ("newest", "newest"),
            ("2026-12-24 19:00+01:00", "2026-12-24T18:00:00.000Z"),
            ("1h30m", "2026-12-24T16:30:00.000Z"),
            ("2 days ago", "2026-12-22T18:00:00.000Z"),
        ] {
            assert_eq!(Point::parse(text, now).unwrap().to_string(), expected);
        }
        for text in [
            "",
            "0",
            "-5",
            "03:10",
            "03:10:00",
            "2026-12-24T18:00:00",
            "1mo",
        ] {
            assert!(Point::parse(text, now).is_err(), "{text}");
        }
    }
}
