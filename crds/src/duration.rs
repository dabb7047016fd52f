//! Durations in specs: hours, minutes and seconds, such as `24h` or `1h30m`. Those of backups can also be days.

pub use units::parse_duration as parse;

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn parses_hours_minutes_and_seconds() {
        // (text, expected seconds or `None` if it is invalid)
        for (text, seconds) in [
            ("24h", Some(86_400)),
            ("1h30m", Some(5400)),
            ("1h1m1s", Some(3661)),
            ("90s", Some(90)),
            ("0s", Some(0)),
            ("007m", Some(420)),
            // The largest value that the CRDs admit. 3661 seconds are 1h1m1s.
            ("999999h999999m999999s", Some(999_999 * 3661)),
            ("", None),
            ("h", None),
            ("5", None),
            ("-1h", None),
            ("99999999999999999999h", None),
        ] {
            assert_eq!(parse(text), seconds.map(Duration::from_secs), "{text}");
        }
    }
}
