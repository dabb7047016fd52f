//! Log outputs and log rotation.

use serde_json::Value;

use crate::{Error, FlagValues, values};

/// The default value of `--log-outputs`. etcd does not allow it together with other outputs.
const DEFAULT_OUTPUT: &str = "default";
/// The output that is systemd's journal.
pub const JOURNAL: &str = "systemd/journal";
/// The outputs that log rotation does not count as files. etcd counts the journal as a file, so Cairn does too.
const STREAM_OUTPUTS: [&str; 3] = [DEFAULT_OUTPUT, "stderr", "stdout"];
/// The default size limit of a log file, in megabytes.
const DEFAULT_FILE_MEGABYTES: u64 = 100;
/// The largest accepted size limit of a log file. It exceeds any disk, and still fits a `u64` as bytes.
const MAX_FILE_MEGABYTES: u64 = 1 << 40;

/// The log settings.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Log {
    /// debug, info, warn, error, panic or fatal.
    pub level: String,
    /// Whether lines are JSON.
    pub json: bool,
    /// Where lines go: default, stderr, stdout, [`JOURNAL`], or files; each once.
    pub outputs: Vec<String>,
    /// The rotation settings. Without them the file grows without limit.
    pub rotation: Option<LogRotation>,
}

/// When a log file is rotated, and which old files are kept. The rules are those of lumberjack, the library that etcd
/// uses.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LogRotation {
    /// Maximum size of a file, in megabytes.
    pub max_megabytes: u64,
    /// Days to keep old files; `None` for no limit.
    pub max_days: Option<u32>,
    /// Number of old files to keep; `None` for no limit.
    pub max_backups: Option<usize>,
    /// Whether the names of old files use local time instead of UTC.
    pub local_time: bool,
    /// Whether old files are compressed.
    pub compress: bool,
}

impl Log {
    pub(crate) fn from_flags(flags: &FlagValues<'_>) -> Result<Self, Error> {
        match flags.text("logger").as_str() {
            "zap" => {}
            "capnslog" => return invalid("--logger=capnslog is removed in v3.5".to_owned()),
            other => return invalid(format!("unknown logger option {other:?}")),
        }
        let outputs = parse_outputs(flags)?;
        Ok(Self {
            // The parser has already refused an invalid level.
            level: values::parse_log_level(&flags.text("log-level"))
                .unwrap_or("info")
                .to_owned(),
            json: match flags.text("log-format").as_str() {
                "json" | "" => true,
                "console" => false,
                other => {
                    return invalid(format!(
                        "unknown log format: {other}, supported values json, console"
                    ));
                }
            },
            rotation: LogRotation::from_flags(flags, &outputs)?,
            outputs,
        })
    }
}

/// The outputs of `--log-outputs`.
fn parse_outputs(flags: &FlagValues<'_>) -> Result<Vec<String>, Error> {
    let text = flags.text("log-outputs");
    let mut outputs: Vec<String> = Vec::new();
    for output in text.split(',') {
        if !outputs.iter().any(|known| known == output) {
            outputs.push(output.to_owned());
        }
    }
    if outputs.len() > 1 && outputs.iter().any(|output| output == DEFAULT_OUTPUT) {
        return invalid(format!(
            "multi logoutput for {DEFAULT_OUTPUT:?} is not supported yet: name stderr in --log-outputs \
             instead"
        ));
    }
    if outputs.len() > 1 && outputs.iter().any(|output| output == JOURNAL) {
        return invalid(format!(
            "running with {JOURNAL} but other '--log-outputs' values ({outputs:?}) are configured: \
             name {JOURNAL} alone"
        ));
    }
    Ok(outputs)
}

impl LogRotation {
    /// Reads the rotation flags; `None` when rotation is disabled.
    fn from_flags(flags: &FlagValues<'_>, outputs: &[String]) -> Result<Option<Self>, Error> {
        if !flags.bool("enable-log-rotation") {
            return Ok(None);
        }
        let file_count = outputs
            .iter()
            .filter(|output| !STREAM_OUTPUTS.contains(&output.as_str()))
            .count();
        // As in etcd, a single stream is refused, but several streams without a file pass. The message has etcd's
        // misspelling of the flag.
        if file_count > 1 || (file_count == 0 && outputs.len() == 1) {
            return invalid(
                "--log-outputs requires a single file path when --log-rotate-config-json is \
                 defined: give one file, or leave out --enable-log-rotation"
                    .to_owned(),
            );
        }
        Self::parse(&flags.text("log-rotation-config-json")).map(Some)
    }

    /// Parses the JSON of `--log-rotation-config-json`, such as `{"maxsize": 100, "compress": true}`.
    pub(crate) fn parse(text: &str) -> Result<Self, Error> {
        let parsed: Value = serde_json::from_str(text).map_err(|error| {
            Error::Invalid(format!("improperly formatted log rotation config: {error}"))
        })?;
        let fields = match parsed {
            Value::Object(fields) => fields,
            // As in Go's JSON decoder, `null` sets nothing.
            Value::Null => serde_json::Map::new(),
            other => {
                return invalid(format!(
                    "invalid log rotation config: {other} is not an object"
                ));
            }
        };

        let mut rotation = Self::default();
        for (name, value) in fields.iter().filter(|(_, value)| !value.is_null()) {
            // Go's JSON decoder ignores the case of names, and ignores unknown names.
            match name.to_ascii_lowercase().as_str() {
                "maxsize" => rotation.max_megabytes = parse_size(name, value)?,
                "maxage" => rotation.max_days = parse_limit(name, value)?,
                "maxbackups" => rotation.max_backups = parse_limit(name, value)?,
                "localtime" => rotation.local_time = parse_bool(name, value)?,
                "compress" => rotation.compress = parse_bool(name, value)?,
                _ => {}
            }
        }
        if rotation.max_megabytes == 0 {
            rotation.max_megabytes = DEFAULT_FILE_MEGABYTES;
        }
        Ok(rotation)
    }
}

fn parse_number(name: &str, value: &Value) -> Result<i64, Error> {
    value.as_i64().ok_or_else(|| {
        Error::Invalid(format!(
            "invalid log rotation config: {name} is {value}, and must be a whole number"
        ))
    })
}

/// Parses `maxsize`. A huge size is rejected, and so is a negative one, with which etcd writes no log at all.
fn parse_size(name: &str, value: &Value) -> Result<u64, Error> {
    let size = u64::try_from(parse_number(name, value)?).ok();
    match size.filter(|size| *size <= MAX_FILE_MEGABYTES) {
        Some(size) => Ok(size),
        None => invalid(format!(
            "invalid log rotation config: {name} is {value}: give megabytes, or 0 for \
             {DEFAULT_FILE_MEGABYTES}"
        )),
    }
}

/// Parses `maxage` or `maxbackups`. Zero or less means no limit, which is `None`.
fn parse_limit<N: TryFrom<i64>>(name: &str, value: &Value) -> Result<Option<N>, Error> {
    let number = parse_number(name, value)?;
    if number <= 0 {
        return Ok(None);
    }
    // A value too large for the type also means no limit.
    Ok(N::try_from(number).ok())
}

fn parse_bool(name: &str, value: &Value) -> Result<bool, Error> {
    value.as_bool().ok_or_else(|| {
        Error::Invalid(format!(
            "invalid log rotation config: {name} is {value}, and must be true or false"
        ))
    })
}

fn invalid<T>(problem: String) -> Result<T, Error> {
    Err(Error::Invalid(problem))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rotation_config_parses_as_in_etcd() {
        let default = LogRotation {
            max_megabytes: 100,
            ..LogRotation::default()
        };
        // Zero, negative and null values select the defaults, and unknown names are ignored.
        for text in [
            "{}",
            "null",
            r#"{"maxsize": 0, "maxage": -1, "maxbackups": 0, "compress": null, "other": []}"#,
        ] {
            assert_eq!(LogRotation::parse(text), Ok(default.clone()), "{text}");
        }

        // The case of names is ignored.
        let text = r#"{"MaxSize": 1, "maxage": 2, "maxbackups": 3, "localtime": true,
                       "compress": true}"#;
        let all_fields_set = LogRotation {
            max_megabytes: 1,
            max_days: Some(2),
            max_backups: Some(3),
            local_time: true,
            compress: true,
        };
        assert_eq!(LogRotation::parse(text), Ok(all_fields_set));

        // (invalid JSON, part of the expected error)
        for (text, expected) in [
            ("", "improperly formatted log rotation config: "),
            (
                "{\"maxsize\":",
                "improperly formatted log rotation config: ",
            ),
            ("[]", "invalid log rotation config: "),
            ("{\"maxsize\": true}", "maxsize is true, and must be a"),
            ("{\"maxage\": 1.5}", "maxage is 1.5, and must be a"),
            ("{\"compress\": 1}", "compress is 1, and must be true"),
            ("{\"maxsize\": -1}", "give megabytes"),
        ] {
            let error = LogRotation::parse(text).unwrap_err().to_string();
            assert!(error.contains(expected), "{text}: {error}");
        }
    }
}
