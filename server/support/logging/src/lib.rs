//! Log lines in etcd's formats: JSON with level, ts, caller and msg, or the console format.
//!
//! Owns: the format of a line, and the outputs: standard streams, files with rotation, and journald.
//!
//! Must never know: what is logged.
//!
//! Start reading in `init`.

mod journald;
mod queue;
mod rotation;

use std::{fmt, fs::OpenOptions, io, path::Path, sync::Mutex};

use anyhow::Context;
use config::{JOURNAL, Log, LogRotation};
use jiff::{Timestamp, tz::TimeZone};
use serde_json::{Map, Value, json};
use tracing::{
    Event, Level, Subscriber, error,
    field::{Field, Visit},
    info,
};
use tracing_subscriber::{
    Layer,
    filter::{LevelFilter, Targets},
    fmt::{FmtContext, FormatEvent, FormatFields, format::Writer, writer::BoxMakeWriter},
    layer::SubscriberExt,
    registry::LookupSpan,
    util::SubscriberInitExt,
};

use crate::{journald::Journal, queue::Queue};

pub use crate::{
    queue::{dropped_lines, flush},
    rotation::RotatingFile,
};

/// The flag whose value must not be logged.
const PASSWORD_FLAG: &str = "discovery-password";
/// Replaces the password in the log.
const REDACTED: &str = "***";

/// Logs as etcd's sub-commands do: JSON to standard error, at level info, or debug with `verbose`. The lines are queued:
/// see [`flush`].
pub fn init_default(verbose: bool) -> anyhow::Result<()> {
    let level = if verbose {
        LevelFilter::DEBUG
    } else {
        LevelFilter::INFO
    };
    // Keep only the MCP library's errors: its other levels log each request, sometimes with the arguments.
    let filter = Targets::new()
        .with_default(level)
        .with_target("rmcp", LevelFilter::ERROR);
    let json = true;
    let layer = tracing_subscriber::fmt::layer().with_writer(Queue::start(Box::new(io::stderr()))?);
    tracing_subscriber::registry()
        .with(
            layer
                .event_format(LineFormat::new(json))
                .with_filter(filter),
        )
        .try_init()
        .context("could not set up logging")?;
    log_panics();
    Ok(())
}

/// Sends panic messages to the log. A panic ends only its task or thread, unless that thread is essential.
fn log_panics() {
    std::panic::set_hook(Box::new(|panic| error!("{panic}")));
}

/// Logs the command line, without the password.
pub fn log_arguments() {
    let args = std::env::args_os().map(|arg| arg.to_string_lossy().into_owned());
    let args = without_password(args.collect());
    info!(settings = %json!({ "args": args }), "Running: ");
}

fn without_password(mut args: Vec<String>) -> Vec<String> {
    for index in 0..args.len() {
        let flag = args[index].trim_start_matches('-');
        match flag.split_once('=') {
            // `--flag=password`
            Some((name, _)) if name == PASSWORD_FLAG => {
                args[index] = format!("--{PASSWORD_FLAG}={REDACTED}")
            }
            // `--flag password`
            None if flag == PASSWORD_FLAG && index + 1 < args.len() => {
                REDACTED.clone_into(&mut args[index + 1])
            }
            _ => {}
        }
    }
    args
}

/// Sets up the configured log outputs, for a command that may wait for them.
pub fn init(log: &Log) -> anyhow::Result<()> {
    init_with(log, |output| Ok(BoxMakeWriter::new(Mutex::new(output))))
}

/// Like [`init`], for a server. Each output gets a thread, and lines are dropped if it falls behind. See [`flush`].
pub fn init_queued(log: &Log) -> anyhow::Result<()> {
    init_with(log, |output| Queue::start(output).map(BoxMakeWriter::new))
}

fn init_with(
    log: &Log,
    share: fn(Box<dyn io::Write + Send>) -> io::Result<BoxMakeWriter>,
) -> anyhow::Result<()> {
    let level = match log.level.as_str() {
        "debug" => LevelFilter::DEBUG,
        "info" => LevelFilter::INFO,
        "warn" => LevelFilter::WARN,
        // "error", and also etcd's "panic" and "fatal", which tracing does not have.
        _ => LevelFilter::ERROR,
    };

    let mut layers = Vec::new();
    for output in &log.outputs {
        let layer = tracing_subscriber::fmt::layer()
            .with_writer(share(open_output(output, log.rotation.as_ref())?)?);
        layers.push(layer.event_format(LineFormat::new(log.json)));
    }

    tracing_subscriber::registry()
        .with(layers.with_filter(level))
        .init();
    log_panics();
    Ok(())
}

fn open_output(
    output: &str,
    rotation: Option<&LogRotation>,
) -> anyhow::Result<Box<dyn io::Write + Send>> {
    Ok(match (output, rotation) {
        ("default" | "stderr", _) => Box::new(io::stderr()),
        ("stdout", _) => Box::new(io::stdout()),
        (JOURNAL, _) => Box::new(Journal::open()?),
        (path, Some(rotation)) => {
            let file = RotatingFile::open(Path::new(path), rotation)?;
            Box::new(file)
        }
        (path, None) => {
            let file = OpenOptions::new()
                .create(true)
                .append(true)
                .open(path)
                .with_context(|| format!("could not open the log output {path}"))?;
            Box::new(file)
        }
    })
}

/// Formats a time for log lines: local time with the offset from UTC.
pub fn format_timestamp(time: Timestamp, zone: &TimeZone) -> String {
    let time = time.to_zoned(zone.clone());
    let pattern = if time.offset().is_zero() {
        "%Y-%m-%dT%H:%M:%S%.6fZ"
    } else {
        "%Y-%m-%dT%H:%M:%S%.6f%z"
    };
    time.strftime(pattern).to_string()
}

/// The format of a line: etcd's JSON or its console format.
struct LineFormat {
    json: bool,
    /// The machine's time zone, or the one in `TZ`. It is read once at the start, as etcd does.
    zone: TimeZone,
}

impl LineFormat {
    fn new(json: bool) -> Self {
        let zone = TimeZone::system();
        Self { json, zone }
    }
}

impl<S, N> FormatEvent<S, N> for LineFormat
where
    S: Subscriber + for<'a> LookupSpan<'a>,
    N: for<'a> FormatFields<'a> + 'static,
{
    fn format_event(
        &self,
        _context: &FmtContext<'_, S, N>,
        mut writer: Writer<'_>,
        event: &Event<'_>,
    ) -> fmt::Result {
        let metadata = event.metadata();
        let level = match *metadata.level() {
            Level::ERROR => "error",
            Level::WARN => "warn",
            Level::INFO => "info",
            Level::DEBUG | Level::TRACE => "debug",
        };
        let mut fields = Fields::default();
        event.record(&mut fields);
        // The caller is the path below `src/` and the line, such as `raft.rs:12`.
        let file = metadata.file().unwrap_or_default();
        let file = file.rsplit_once("src/").map_or(file, |(_, file)| file);
        let caller = format!("{file}:{}", metadata.line().unwrap_or_default());
        let time = format_timestamp(Timestamp::now(), &self.zone);
        let message = &fields.message;

        if self.json {
            let caller = json_string(&caller);
            let message = json_string(message);
            write!(
                writer,
                "{{\"level\":\"{level}\",\"ts\":\"{time}\",\"caller\":{caller},\"msg\":{message}"
            )?;
            for (name, value) in &fields.name_value_pairs {
                write!(writer, ",{}:{value}", json_string(name))?;
            }
            return writeln!(writer, "}}");
        }

        // The console format: columns separated by tabs, and the other fields as a JSON object, if there are any.
        write!(writer, "{time}\t{level}\t{caller}\t{message}")?;
        for (index, (name, value)) in fields.name_value_pairs.iter().enumerate() {
            let separator = if index == 0 { "\t{" } else { ", " };
            write!(writer, "{separator}{}: {value}", json_string(name))?;
        }
        let closing_brace = if fields.name_value_pairs.is_empty() {
            ""
        } else {
            "}"
        };
        writeln!(writer, "{closing_brace}")
    }
}

/// The name of a field whose value is a JSON object. The object's members are logged as separate fields. This works
/// around tracing's limit of 32 fields for an event: etcd's startup line has twice as many.
const FLATTENED_FIELD: &str = "settings";

/// Collects the message and the fields of one log event.
#[derive(Default)]
struct Fields {
    message: String,
    /// All fields except the message. The values are encoded as JSON.
    name_value_pairs: Vec<(String, String)>,
}

impl Fields {
    fn add(&mut self, field: &Field, value: String) {
        self.name_value_pairs.push((field.name().to_owned(), value));
    }
}

impl Visit for Fields {
    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        let value = format!("{value:?}");
        match field.name() {
            "message" => self.message = value,
            FLATTENED_FIELD => {
                let object: Map<String, Value> = serde_json::from_str(&value).unwrap_or_default();
                for (name, value) in object {
                    self.name_value_pairs.push((name, value.to_string()));
                }
            }
            // Lists of strings are JSON arrays, as in etcd's log.
            _ if serde_json::from_str::<Vec<String>>(&value).is_ok() => self.add(field, value),
            _ => self.add(field, json_string(&value)),
        }
    }

    fn record_str(&mut self, field: &Field, value: &str) {
        self.add(field, json_string(value));
    }

    fn record_u64(&mut self, field: &Field, value: u64) {
        self.add(field, value.to_string());
    }

    fn record_i64(&mut self, field: &Field, value: i64) {
        self.add(field, value.to_string());
    }

    fn record_bool(&mut self, field: &Field, value: bool) {
        self.add(field, value.to_string());
    }
}

/// Quotes and escapes a text as a JSON string.
fn json_string(text: &str) -> String {
    Value::from(text).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn passwords_are_not_logged() {
        let args = [
            "cairn",
            "-discovery-password",
            "a",
            "--discovery-password=b",
            "--name=c",
        ];
        let logged = without_password(args.map(str::to_owned).to_vec());
        let expected = [
            "cairn",
            "-discovery-password",
            "***",
            "--discovery-password=***",
            "--name=c",
        ];
        assert_eq!(logged, expected);
    }

    #[test]
    fn timestamps_have_the_zone_offset() {
        let time = Timestamp::UNIX_EPOCH;
        for (hours, expected) in [
            (0, "1970-01-01T00:00:00.000000Z"),
            (9, "1970-01-01T09:00:00.000000+0900"),
            (-5, "1969-12-31T19:00:00.000000-0500"),
        ] {
            let zone = TimeZone::fixed(jiff::tz::Offset::constant(hours));
            assert_eq!(format_timestamp(time, &zone), expected);
        }
    }
}
