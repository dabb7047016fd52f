//! Flag values in Go's syntax.

use std::{num::IntErrorKind, path::PathBuf};

use address::Url;
pub use units::parse_duration;

use crate::{flags::Kind, gates};

/// Reads a boolean as Go does.
pub fn parse_bool(text: &str) -> Option<bool> {
    match text {
        "1" | "t" | "T" | "true" | "TRUE" | "True" => Some(true),
        "0" | "f" | "F" | "false" | "FALSE" | "False" => Some(false),
        _ => None,
    }
}

/// Parses a log level. It ignores case, and accepts the aliases of etcd's logging library.
pub fn parse_log_level(text: &str) -> Option<&'static str> {
    Some(match text.to_ascii_lowercase().as_str() {
        "debug" => "debug",
        "info" | "" => "info",
        "warn" | "warning" => "warn",
        "error" => "error",
        "dpanic" | "panic" => "panic",
        "fatal" => "fatal",
        _ => return None,
    })
}

/// Go's error text for an invalid number.
const INVALID_SYNTAX: &str = "invalid syntax";
/// Go's error text for a number that is too large or too small.
const OUT_OF_RANGE: &str = "value out of range";

/// Parses an integer as Go does: with a base prefix, underscores between digits, and a sign if the type is signed.
///
/// # Errors
/// Go's error text.
pub fn parse_integer<N: TryFrom<i128>>(text: &str) -> Result<N, &'static str> {
    let is_signed = N::try_from(-1).is_ok();
    let (sign, digits) = match text.as_bytes().first() {
        Some(b'-') if is_signed => ("-", &text[1..]),
        Some(b'+') if is_signed => ("", &text[1..]),
        _ => ("", text),
    };
    let (base, digits) = match digits.get(..2) {
        Some("0x" | "0X") => (16, &digits[2..]),
        Some("0b" | "0B") => (2, &digits[2..]),
        Some("0o" | "0O") => (8, &digits[2..]),
        Some(start) if start.starts_with('0') => (8, &digits[1..]),
        _ => (10, digits),
    };

    // An underscore must stand between digits, or directly after the base prefix as in `0x_f`.
    let mut digit_groups = digits.split('_').skip(usize::from(base != 10));
    let digits = digits.replace('_', "");
    if digit_groups.any(str::is_empty) || digits.starts_with(['+', '-']) {
        return Err(INVALID_SYNTAX);
    }

    let number =
        i128::from_str_radix(&format!("{sign}{digits}"), base).map_err(|error| {
            match error.kind() {
                IntErrorKind::PosOverflow | IntErrorKind::NegOverflow => OUT_OF_RANGE,
                _ => INVALID_SYNTAX,
            }
        })?;
    N::try_from(number).map_err(|_| OUT_OF_RANGE)
}

/// The error for an invalid number, with the text of Go's flag package.
fn number_error<N: TryFrom<i128>>(text: &str) -> Option<String> {
    let problem = match parse_integer::<N>(text).err()? {
        INVALID_SYNTAX => "parse error",
        problem => problem,
    };
    Some(problem.to_owned())
}

/// The value of a flag, with a size such as `512MiB` turned into a number if the flag counts bytes.
pub fn without_unit(flag: &str, value: &str) -> String {
    // Digits alone are read by Go's rules, so 010 is 8.
    let has_unit = flag.ends_with("-bytes") && value.contains(char::is_alphabetic);
    units::parse_size(value)
        .filter(|_| has_unit)
        .map_or_else(|| value.to_owned(), |bytes| bytes.to_string())
}

/// Parses comma-separated URLs: http or https with only a host and a port, or unix sockets.
///
/// # Errors
/// etcd's error text.
pub fn parse_urls(text: &str) -> Result<Vec<Url>, String> {
    text.split(',')
        .map(str::trim)
        .filter(|text| !text.is_empty())
        .map(parse_url)
        .collect()
}

/// Like [`parse_urls`], for a single URL.
pub(crate) fn parse_url(text: &str) -> Result<Url, String> {
    let url = Url::parse(text).map_err(|error| {
        // An unescaped IPv6 zone is the most common mistake.
        let has_raw_zone = text.contains("://[") && text.contains('%') && !text.contains("%25");
        let hint = if has_raw_zone {
            ": write %25 before the name of an interface"
        } else {
            ""
        };
        format!("{error}{hint}")
    })?;
    match url.scheme() {
        "http" | "https" if url.port().is_none() => Err(format!(
            "URL address does not have the form \"host:port\": {text}"
        )),
        "http" | "https" if !url.path().is_empty() => {
            Err(format!("URL must not contain a path: {text}"))
        }
        "http" | "https" | "unix" | "unixs" => Ok(url),
        _ => Err(format!(
            "URL scheme must be http, https, unix, or unixs: {text}"
        )),
    }
}

/// A path, unless the text is empty. Scripts pass an empty value when a variable is not set.
pub fn non_empty_path(text: String) -> Option<PathBuf> {
    (!text.is_empty()).then(|| PathBuf::from(text))
}

/// Checks a flag's value against its type. Returns Go's error text, or `None` if the value is valid.
pub(crate) fn value_error(kind: Kind, value: &str) -> Option<String> {
    let parse_error = || "parse error".to_owned();
    match kind {
        Kind::Text => None,
        Kind::Bool => parse_bool(value).is_none().then(parse_error),
        Kind::Int => number_error::<i64>(value),
        Kind::Uint => number_error::<u64>(value),
        // etcd parses this type with its own code, which has another error text.
        Kind::Uint32 => parse_integer::<u32>(value)
            .err()
            .map(|problem| format!("strconv.ParseUint: parsing {value:?}: {problem}")),
        Kind::Duration => parse_duration(value).is_none().then(parse_error),
        Kind::Urls => parse_urls(value).err(),
        Kind::Origins if value == "*" => None,
        Kind::Origins if value.is_empty() => {
            // The message quotes the empty URL after the colon, as etcd's does.
            Some("URL scheme must be http, https, unix, or unixs: ; give * to allow all".to_owned())
        }
        Kind::Origins => parse_urls(value).err(),
        Kind::Gates => gates::list_error(value),
        Kind::Level => parse_log_level(value).is_none().then(|| {
            format!(
                "unrecognized level {value:?}, expected one of: debug, info, warn, error, panic, fatal"
            )
        }),
        Kind::OneOf(words) => (!words.contains(&value)).then(|| {
            let words = words.join(", ");
            format!("invalid value {value:?}, expected one of: {words}")
        }),
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn integers_follow_go_syntax() {
        for (text, expected) in [
            ("0", Ok(0)),
            ("0x10", Ok(16)),
            ("010", Ok(8)),
            ("0_10", Ok(8)),
            ("0o17", Ok(15)),
            ("-0b101", Ok(-5)),
            ("+8_589_934_592", Ok(8_589_934_592)),
            ("0X_fF", Ok(255)),
            ("9223372036854775808", Err(OUT_OF_RANGE)),
            ("-9223372036854775809", Err(OUT_OF_RANGE)),
        ] {
            assert_eq!(parse_integer::<i64>(text), expected, "{text}");
        }
        for text in [
            "", "-", "0x", "0x_", "08", "_1", "1_", "1__0", "1 ", "1e3", "--5", "0x-5", "0x_-5",
        ] {
            assert_eq!(parse_integer::<i64>(text), Err(INVALID_SYNTAX), "{text}");
        }
        assert_eq!(parse_integer::<u64>("18446744073709551615"), Ok(u64::MAX));
        assert_eq!(parse_integer::<u64>("+5"), Err(INVALID_SYNTAX));
        assert_eq!(parse_integer::<u32>("4294967296"), Err(OUT_OF_RANGE));
    }

    #[test]
    fn durations_follow_go_syntax() {
        let assert_millis = |text: &str, expected_millis: Option<u64>| {
            assert_eq!(
                parse_duration(text),
                expected_millis.map(Duration::from_millis),
                "{text}"
            );
        };
        assert_millis("100ms", Some(100));
        assert_millis("1h30m", Some(5_400_000));
        assert_millis("1.5s", Some(1500));
        assert_millis("10m0s", Some(600_000));
        assert_millis("0", Some(0));
        assert_millis("0s", Some(0));
        for bad in ["", "5", "5x", "-1s", "s", "1s5", "99999999h"] {
            assert_millis(bad, None);
        }
    }

    #[test]
    fn sizes_have_units_in_flags_variables_and_files() {
        let parse = |flag: &str, variable: Option<&str>| {
            let env =
                variable.map(|value| ("ETCD_QUOTA_BACKEND_BYTES".to_owned(), value.to_owned()));
            match crate::parse([flag.to_owned()].into_iter(), env.into_iter(), |_| {
                Ok("quota-backend-bytes: 1Gi".into())
            }) {
                Ok(crate::Command::Run(config)) => config.quota_bytes,
                other => panic!("{other:?}"),
            }
        };
        assert_eq!(
            [
                parse("--quota-backend-bytes=1024MiB", None),
                parse("--name=a", Some("1.073741824e+09")),
                parse("--config-file=f", None)
            ],
            [1 << 30; 3]
        );
    }

    #[test]
    fn levels_are_read_in_any_case() {
        for (text, expected) in [
            ("INFO", Some("info")),
            ("", Some("info")),
            ("Warning", Some("warn")),
            ("dpanic", Some("panic")),
            ("loud", None),
        ] {
            assert_eq!(parse_log_level(text), expected, "{text}");
        }
    }

    #[test]
    fn urls_need_scheme_host_and_port() {
        assert_eq!(parse_urls("http://a:1,https://b:2").unwrap().len(), 2);
        assert_eq!(parse_urls("").unwrap(), []);
        assert!(parse_urls("https://a:443,http://[::1]:80").is_ok());
        for bad in [
            "a:1",
            "ftp://a:1",
            "http://a:1/path",
            "http://a:1/",
            "http://",
            "http://a",
            "http://[::1]",
            "http://a:99999",
            "http://a:",
            "http:a:1",
            "http://[fe80::1%eth0]:1",
        ] {
            assert!(parse_urls(bad).is_err(), "{bad}");
        }

        // URLs are not normalized, except for the case of the scheme: member IDs are computed from their text.
        for good in [
            "http://x:80",
            "https://x:443",
            "http://[fe80::1%25eth0]:2380",
            "http://127.1:2380",
            "unix://localhost:2380",
        ] {
            assert_eq!(parse_urls(good).unwrap()[0].as_str(), good);
        }
        assert_eq!(parse_urls("HTTP://A:1").unwrap()[0].as_str(), "http://A:1");
    }
}
