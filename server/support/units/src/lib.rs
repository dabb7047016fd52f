//! Reads text, times, schedules, durations and sizes as people write them, and as Cairn prints them.
//!
//! Owns: the encoding of their files, their syntax in flags, files and forms, and the hint at a space that only looks
//! like one.
//!
//! Must never know: a clock, or what a value is used for.
//!
//! Start reading at [`parse_time`].

mod schedule;

use std::{borrow::Cow, io, time::Duration};

use bytesize::ByteSize;
use jiff::{Span, SpanRelativeTo, Timestamp};

pub use self::schedule::Schedule;

/// Decodes a file that a person has saved: UTF-8, or what its byte order mark says, as Windows' programs write one.
///
/// # Errors
/// Some bytes are not text. A replacement for them would change a password or a prefix unnoticed.
pub fn decode_text(bytes: &[u8]) -> io::Result<Cow<'_, str>> {
    let (text, _, is_malformed) = encoding_rs::UTF_8.decode(bytes);
    if !is_malformed {
        return Ok(text);
    }
    let lines = text.lines();
    let line = 1 + lines
        .take_while(|line| !line.contains(char::REPLACEMENT_CHARACTER))
        .count();
    let problem = format!("line {line} has a byte that is not UTF-8: save it as UTF-8");
    Err(io::Error::new(io::ErrorKind::InvalidData, problem))
}

/// Formats milliseconds since 1970 so that [`parse_time`] reads the same moment. `None` for 0, an unknown time.
pub fn format_millis(millis: i64) -> Option<String> {
    let time = Timestamp::from_millisecond(millis).ok()?;
    (millis != 0).then(|| format!("{time:.3}"))
}

/// Reads a time with its zone, a Unix time after `@`, or a duration before `now`. Without a zone, a time could be off by hours.
pub fn parse_time(text: &str, now: Timestamp) -> Option<Timestamp> {
    let text = text.trim();
    if let Some(seconds) = text.strip_prefix('@') {
        return Timestamp::from_second(seconds.parse().ok()?).ok();
    }
    // 03:10:00 is also a duration, but people mean a time of day.
    if text.contains(':') || text.ends_with('Z') {
        // Go prints the offset and then the name of the zone.
        let compact = text
            .replace(" +0000 UTC", "Z")
            .replace(" UTC", "Z")
            .replace(" +", "+")
            .replace(" -", "-");
        return compact.parse().ok();
    }
    let age = text
        .strip_suffix(" ago")
        .or(text.strip_prefix('-'))
        .unwrap_or(text);
    text.parse().ok().or_else(|| {
        now.checked_sub(parse_duration(age).filter(|_| age != "0")?)
            .ok()
    })
}

/// Reads `1h30m` as Go does, and also `14d`, `2w` and `12 min`. A day has 24 hours. The maximum is Go's, 292 years.
pub fn parse_duration(text: &str) -> Option<Duration> {
    parse_compact_duration(text).or_else(|| {
        let duration = text
            .parse::<Span>()
            .ok()?
            .to_duration(SpanRelativeTo::days_are_24_hours())
            .ok()?;
        i64::try_from(duration.as_nanos())
            .ok()
            .and(duration.try_into().ok())
    })
}

fn parse_compact_duration(text: &str) -> Option<Duration> {
    if text == "0" {
        return Some(Duration::ZERO);
    }
    let mut rest = text.strip_prefix('+').unwrap_or(text);
    let mut nanos = 0.0;
    while !rest.is_empty() {
        let number_len = rest.find(|c: char| !c.is_ascii_digit() && c != '.')?;
        let (number, tail) = rest.split_at(number_len);
        let unit_len = tail.find(|c: char| c.is_ascii_digit() || c == '.');
        let (unit, tail) = tail.split_at(unit_len.unwrap_or(tail.len()));
        let nanos_per_unit = match unit {
            "ns" => 1.0,
            // The micro sign and the Greek letter mu look alike, and Go accepts both.
            "us" | "µs" | "μs" => 1e3,
            "ms" => 1e6,
            "s" => 1e9,
            "m" => 60e9,
            "h" => 3600e9,
            "d" => 86_400e9,
            _ => return None,
        };
        nanos += number.parse::<f64>().ok()? * nanos_per_unit;
        rest = tail;
    }
    // Go holds a duration as nanoseconds in an i64.
    let fits = !text.is_empty() && nanos <= i64::MAX as f64;
    fits.then(|| Duration::from_nanos(nanos as u64))
}

/// Reads a number of bytes: `1000`, `2GB`, `1.5 MiB`, `512Mi`, or `1.073741824e+09` as Helm prints it.
pub fn parse_size(text: &str) -> Option<u64> {
    let text = text.trim();
    if let Ok(bytes) = text.parse() {
        return Some(bytes);
    }
    let bytes = match text.parse::<f64>() {
        Ok(number) => (number >= 0.0 && number.fract() == 0.0).then_some(number as u64),
        Err(_) => text.parse().ok().map(|ByteSize(bytes)| bytes),
    };
    // Both conversions saturate.
    bytes.filter(|bytes| *bytes < u64::MAX)
}

/// What to append to a complaint about a file that has a no-break space outside of its comments. Web pages and word
/// processors put those into text that is copied from them.
pub fn no_break_space_hint(file: &str) -> String {
    let has_one = |line: &str| {
        let mut setting = line.chars().take_while(|character| *character != '#');
        setting.any(|character| matches!(character, '\u{a0}' | '\u{2007}' | '\u{202f}'))
    };
    let hint = |index| {
        format!(
            "; line {} has a no-break space: replace it with an ordinary space",
            index + 1
        )
    };
    file.lines().position(has_one).map(hint).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_is_decoded_or_refused() {
        for file in [
            &b"a\n\xc3\xa4"[..],
            b"\xef\xbb\xbfa\n\xc3\xa4",
            b"\xff\xfea\0\n\0\xe4\0",
            b"\xfe\xff\0a\0\n\0\xe4",
        ] {
            assert_eq!(decode_text(file).ok().as_deref(), Some("a\nä"), "{file:?}");
        }
        for file in [&b"a\n\xe4"[..], b"\xff\xfea\0\n\0\xe4"] {
            let refusal = decode_text(file).map_err(|error| error.to_string());
            assert!(
                refusal.is_err_and(|text| text.starts_with("line 2 ")),
                "{file:?}"
            );
        }
    }

    #[test]
    fn times_need_a_zone_or_an_age() {
        let at = |seconds| Timestamp::constant(seconds, 0);
        for text in [
            "1970-01-02T00:00:00.000Z",
            "1970-01-02 00:00:00 UTC",
            "1970-01-02 00:00:00 +0000 UTC",
            "1970-01-02 01:00 +01:00",
            "1970-01-01T23:00:00.000000-0100",
            "@86400",
            "2d",
            "2 days ago",
            "-48h",
        ] {
            assert_eq!(parse_time(text, at(3 * 86_400)), Some(at(86_400)), "{text}");
        }
        for text in [
            "",
            "0",
            "86400",
            "03:10:00",
            "1970-01-02",
            "1970-01-02 00:00:00",
            "1970-01-02 00:00:00 CET",
            "1mo",
        ] {
            assert_eq!(parse_time(text, at(0)), None, "{text}");
        }
    }

    #[test]
    fn durations_take_days_and_words() {
        for (text, minutes) in [
            ("14d", 20_160),
            ("2w", 20_160),
            ("1.5d", 2160),
            ("1d30m", 1470),
            ("12 min", 12),
            ("1h 5m", 65),
        ] {
            assert_eq!(
                parse_duration(text),
                Some(Duration::from_mins(minutes)),
                "{text}"
            );
        }
        for text in ["14", "-1d", "1d ago", "1y", "1M", "999999d"] {
            assert_eq!(parse_duration(text), None, "{text}");
        }
    }

    #[test]
    fn sizes_take_units_and_exponents() {
        for text in [
            "1073741824",
            "1GiB",
            "1024Mi",
            "1.073741824e+09",
            &ByteSize(1 << 30).to_string(),
        ] {
            assert_eq!(parse_size(text), Some(1 << 30), "{text}");
        }
        for text in [
            "",
            "1.5",
            "-1",
            "-1GiB",
            "nan",
            "inf",
            "1e30",
            "1,5GB",
            "99999999999PB",
        ] {
            assert_eq!(parse_size(text), None, "{text}");
        }
    }
}
