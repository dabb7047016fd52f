//! Flag values in Go's syntax.

use std::{num::IntErrorKind, time::Duration};

use address::Url;

use crate::flags::Kind;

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
const NO_NUMBER: &str = "invalid syntax";
/// Go's error text for a number that is too large or too small.
const OUT_OF_RANGE: &str = "value out of range";

/// Parses an integer as Go does: with a base prefix, underscores between digits, and a sign if the type is signed.
///
/// # Errors
/// Go's error text.
pub(crate) fn parse_integer<N: TryFrom<i128>>(text: &str) -> Result<N, &'static str> {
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
        Some(two) if two.starts_with('0') => (8, &digits[1..]),
        _ => (10, digits),
    };
    // The base prefix counts as a digit before the first underscore.
    let mut parts = digits.split('_').skip(usize::from(base != 10));
    let digits = digits.replace('_', "");
    if parts.any(str::is_empty) || digits.starts_with(['+', '-']) {
        return Err(NO_NUMBER);
    }
    let number = i128::from_str_radix(&format!("{sign}{digits}"), base);
    let number = number.map_err(|error| match error.kind() {
        IntErrorKind::PosOverflow | IntErrorKind::NegOverflow => OUT_OF_RANGE,
        _ => NO_NUMBER,
    })?;
    N::try_from(number).map_err(|_| OUT_OF_RANGE)
}

/// The error for an invalid number, with the text of Go's flag package.
fn no_number<N: TryFrom<i128>>(text: &str) -> Option<String> {
    let problem = match parse_integer::<N>(text).err()? {
        NO_NUMBER => "parse error",
        problem => problem,
    };
    Some(problem.to_owned())
}

/// Reads a duration as Go does: numbers with units, as `1h30m` or `1.5s`, or `0`.
pub fn duration(text: &str) -> Option<Duration> {
    if text == "0" {
        return Some(Duration::ZERO);
    }
    let mut rest = text.strip_prefix('+').unwrap_or(text);
    let mut nanos = 0.0;
    while !rest.is_empty() {
        let digits = rest.find(|c: char| !c.is_ascii_digit() && c != '.')?;
        let (number, tail) = rest.split_at(digits);
        let unit = tail.find(|c: char| c.is_ascii_digit() || c == '.');
        let (unit, tail) = tail.split_at(unit.unwrap_or(tail.len()));
        let scale = match unit {
            "ns" => 1.0,
            "us" | "µs" | "μs" => 1e3,
            "ms" => 1e6,
            "s" => 1e9,
            "m" => 60e9,
            "h" => 3600e9,
            _ => return None,
        };
        nanos += number.parse::<f64>().ok()? * scale;
        rest = tail;
    }
    let fits = !text.is_empty() && nanos <= i64::MAX as f64;
    fits.then(|| Duration::from_nanos(nanos as u64))
}

/// Parses comma-separated URLs: http or https with only a host and a port, or unix sockets.
///
/// # Errors
/// etcd's error text.
pub fn urls(text: &str) -> Result<Vec<Url>, String> {
    let texts = text.split(',').map(str::trim);
    texts.filter(|text| !text.is_empty()).map(url).collect()
}

/// Like [`urls`], for a single URL.
pub(crate) fn url(text: &str) -> Result<Url, String> {
    let url = Url::parse(text).map_err(|error| {
        // An unescaped IPv6 zone is the most common mistake.
        let zone = text.contains("://[") && text.contains('%') && !text.contains("%25");
        let hint = if zone {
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

/// Gates that set all gates of a stage, except those that are set explicitly.
const ALL_ALPHA: &str = "AllAlpha";
const ALL_BETA: &str = "AllBeta";
const ALPHA: &str = "ALPHA";
const BETA: &str = "BETA";
/// Members compare their keys with others' before they serve.
pub(crate) const INITIAL_CORRUPT_CHECK: &str = "InitialCorruptCheck";
/// The leader checkpoints the remaining TTLs of leases.
pub(crate) const LEASE_CHECKPOINT: &str = "LeaseCheckpoint";
/// The leader compares the members' compaction hashes.
pub(crate) const COMPACT_HASH_CHECK: &str = "CompactHashCheck";
/// A known lease is renewed without waiting for pending entries to be applied.
pub(crate) const FAST_LEASE_KEEP_ALIVE: &str = "FastLeaseKeepAlive";
/// It used to persist the remaining TTLs of leases, which is now always done.
pub(crate) const LEASE_CHECKPOINT_PERSIST: &str = "LeaseCheckpointPersist";
/// Leases are still revoked while an apply backlog causes other requests to be rejected.
pub(crate) const PRIORITY_REQUEST: &str = "PriorityRequest";
/// Outgoing peer connections use an advertised address as their source.
pub(crate) const SET_MEMBER_LOCAL_ADDR: &str = "SetMemberLocalAddr";
/// The health service reports NOT_SERVING during defragmentation.
pub(crate) const STOP_SERVICE_ON_DEFRAG: &str = "StopGRPCServiceOnDefrag";
pub(crate) const TXN_SHARED_BUFFER: &str = "TxnModeWriteWithSharedBuffer";

/// One of etcd's feature gates.
pub(crate) struct Gate {
    pub name: &'static str,
    /// Beta gates are on by default, and alpha gates off.
    is_beta: bool,
    /// Whether it has an effect in Cairn.
    pub works: bool,
}

const fn gate(name: &'static str, is_beta: bool, works: bool) -> Gate {
    Gate {
        name,
        is_beta,
        works,
    }
}

/// etcd's feature gates, except `AllAlpha` and `AllBeta`.
pub(crate) const GATES: &[Gate] = &[
    gate(COMPACT_HASH_CHECK, false, true),
    gate(FAST_LEASE_KEEP_ALIVE, true, true),
    gate(INITIAL_CORRUPT_CHECK, false, true),
    gate(LEASE_CHECKPOINT, false, true),
    gate(LEASE_CHECKPOINT_PERSIST, false, false),
    gate(PRIORITY_REQUEST, false, true),
    gate(SET_MEMBER_LOCAL_ADDR, false, true),
    gate(STOP_SERVICE_ON_DEFRAG, false, true),
    gate(TXN_SHARED_BUFFER, true, false),
];

/// Separates the lists of a flag that is given several times.
const AND: char = '\n';

/// Appends a list of gates to the lists given before.
pub(crate) fn more_gates(before: &str, list: &str) -> String {
    format!("{before}{AND}{list}")
}

/// Whether a gate is enabled, given lists that [`value_error`] has accepted. `AllAlpha` and `AllBeta` do not override a
/// gate that is set by name, or by an earlier list.
pub(crate) fn is_enabled(gates: &str, gate: &Gate) -> bool {
    let stage = if gate.is_beta { ALL_BETA } else { ALL_ALPHA };
    let of_stage = || gates.split(AND).find_map(|list| gate_value(list, stage));
    let own = gate_value(gates, gate.name);
    own.or_else(of_stage).unwrap_or(gate.is_beta)
}

/// The value that the lists give a gate. The last one wins.
pub(crate) fn gate_value(gates: &str, name: &str) -> Option<bool> {
    let pairs = gates.split([',', AND]);
    let pairs = pairs.filter_map(|pair| pair.split_once('='));
    let last = pairs.rev().find(|(found, _)| found.trim() == name);
    last.and_then(|(_, value)| parse_bool(value.trim()))
}

/// All gates, including `AllAlpha` and `AllBeta`: name, stage, and whether the gate is enabled.
pub(crate) fn all_gates(gates: &str) -> Vec<(&'static str, &'static str, bool)> {
    // No other gate affects these.
    let many = [(ALL_ALPHA, ALPHA), (ALL_BETA, BETA)];
    let many = many.map(|(name, stage)| (name, stage, gate_value(gates, name) == Some(true)));
    let each = GATES.iter().map(|gate| {
        let stage = if gate.is_beta { BETA } else { ALPHA };
        (gate.name, stage, is_enabled(gates, gate))
    });
    many.into_iter().chain(each).collect()
}

/// Whether a gate is enabled by default.
pub(crate) fn is_enabled_by_default(gate: &Gate) -> bool {
    gate.is_beta
}

/// The error in a list of gates such as `Name=true,Other=false`, if any.
fn gates_problem(text: &str) -> Option<String> {
    let pairs = text
        .split(',')
        .map(str::trim)
        .filter(|pair| !pair.is_empty());
    for pair in pairs {
        let Some((name, value)) = pair.split_once('=') else {
            return Some(format!("missing bool value for {pair}"));
        };
        let known = GATES.iter().map(|gate| gate.name);
        if !known
            .chain([ALL_ALPHA, ALL_BETA])
            .any(|known| known == name.trim())
        {
            return Some(format!("unrecognized feature gate: {}", name.trim()));
        }
        if parse_bool(value.trim()).is_none() {
            return Some(format!("invalid value of {name}={value}: parse error"));
        }
    }
    None
}

/// The error for an invalid value of a type, with Go's text; `None` if the value is valid.
pub(crate) fn value_error(kind: Kind, value: &str) -> Option<String> {
    let parse_error = || "parse error".to_owned();
    match kind {
        Kind::Text => None,
        Kind::Bool => parse_bool(value).is_none().then(parse_error),
        Kind::Int => no_number::<i64>(value),
        Kind::Uint => no_number::<u64>(value),
        // etcd has its own parser for this type.
        Kind::Uint32 => parse_integer::<u32>(value)
            .err()
            .map(|problem| format!("strconv.ParseUint: parsing {value:?}: {problem}")),
        Kind::Duration => duration(value).is_none().then(parse_error),
        Kind::Urls => urls(value).err(),
        Kind::Origins if value == "*" => None,
        Kind::Origins if value.is_empty() => {
            Some("URL scheme must be http, https, unix, or unixs: ; give * to allow all".to_owned())
        }
        Kind::Origins => urls(value).err(),
        Kind::Gates => gates_problem(value),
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
    use super::*;

    #[test]
    fn numbers_are_gos() {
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
            assert_eq!(parse_integer::<i64>(text), Err(NO_NUMBER), "{text}");
        }
        assert_eq!(parse_integer::<u64>("18446744073709551615"), Ok(u64::MAX));
        assert_eq!(parse_integer::<u64>("+5"), Err(NO_NUMBER));
        assert_eq!(parse_integer::<u32>("4294967296"), Err(OUT_OF_RANGE));
    }

    #[test]
    fn durations_are_gos() {
        let check = |text: &str, expected: Option<u64>| {
            assert_eq!(
                duration(text),
                expected.map(Duration::from_millis),
                "{text}"
            );
        };
        check("100ms", Some(100));
        check("1h30m", Some(5_400_000));
        check("1.5s", Some(1500));
        check("10m0s", Some(600_000));
        check("0", Some(0));
        check("0s", Some(0));
        for bad in ["", "5", "5x", "-1s", "s", "1s5", "99999999h"] {
            check(bad, None);
        }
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
    fn gates_are_etcds() {
        assert_eq!(
            gates_problem("InitialCorruptCheck=true, AllBeta=false"),
            None
        );
        for bad in ["Nothing=true", "AllBeta", "AllBeta=maybe"] {
            assert!(gates_problem(bad).is_some(), "{bad}");
        }
        let check = |gates: &str, name: &str, expected: bool| {
            let gate = GATES.iter().find(|gate| gate.name == name).unwrap();
            assert_eq!(is_enabled(gates, gate), expected, "{gates} {name}");
        };
        let all = all_gates("AllAlpha=true,InitialCorruptCheck=false");
        assert_eq!(all.len(), GATES.len() + 2);
        for expected in [
            ("AllAlpha", "ALPHA", true),
            ("AllBeta", "BETA", false),
            ("InitialCorruptCheck", "ALPHA", false),
            ("PriorityRequest", "ALPHA", true),
            ("FastLeaseKeepAlive", "BETA", true),
        ] {
            assert!(all.contains(&expected), "{expected:?}");
        }
        check("", "InitialCorruptCheck", false);
        check("", "FastLeaseKeepAlive", true);
        check("InitialCorruptCheck=true", "InitialCorruptCheck", true);
        check("InitialCorruptCheck=true", "CompactHashCheck", false);
        check("AllAlpha=true", "CompactHashCheck", true);
        check("AllAlpha=true", "FastLeaseKeepAlive", true);
        check("AllBeta=false", "FastLeaseKeepAlive", false);
        for both in [
            "AllAlpha=true, CompactHashCheck=false",
            "CompactHashCheck=f,AllAlpha=1",
        ] {
            check(both, "CompactHashCheck", false);
            check(both, "InitialCorruptCheck", true);
        }
        let again = more_gates("AllAlpha=true", "AllAlpha=false,CompactHashCheck=false");
        check(&again, "CompactHashCheck", false);
        check(&again, "InitialCorruptCheck", true);
        assert!(all_gates(&again).contains(&("AllAlpha", "ALPHA", false)));
    }

    #[test]
    fn urls_are_checked() {
        assert_eq!(urls("http://a:1,https://b:2").unwrap().len(), 2);
        assert_eq!(urls("").unwrap(), []);
        assert!(urls("https://a:443,http://[::1]:80").is_ok());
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
            assert!(urls(bad).is_err(), "{bad}");
        }
        // The text stays as it is: IDs are computed from it.
        for good in [
            "http://x:80",
            "https://x:443",
            "http://[fe80::1%25eth0]:2380",
            "http://127.1:2380",
            "unix://localhost:2380",
        ] {
            assert_eq!(urls(good).unwrap()[0].as_str(), good);
        }
        assert_eq!(urls("HTTP://A:1").unwrap()[0].as_str(), "http://A:1");
    }
}
