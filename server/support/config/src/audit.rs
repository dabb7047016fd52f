//! `--cairn-audit-log` and the flags that go with it.

use std::path::PathBuf;

use crate::{Error, FlagValues, LogRotation, Url, values};

/// The flags that make sense only with an audit log or a collector.
const DEPENDENT_FLAGS: [&str; 5] = [
    "cairn-audit-log-rotation",
    "cairn-audit-otlp-ca-file",
    "cairn-audit-reads",
    "cairn-audit-required",
    "cairn-audit-values",
];

/// The settings of the audit stream. It has at least one output.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Audit {
    /// The file or stream that audit records are written to.
    pub log: Option<AuditLog>,
    /// A collector that speaks OTLP over gRPC.
    pub collector: Option<Url>,
    /// The CA bundle that verifies the collector; the system's when `None`.
    pub collector_ca: Option<PathBuf>,
    /// Whether reads that succeed are recorded too.
    pub reads: bool,
    /// Whether the values of writes are recorded.
    pub values: bool,
    /// Whether calls are refused while their records could be lost.
    pub required: bool,
}

/// Where the lines of the audit stream are written.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AuditLog {
    /// Standard output.
    Stdout,
    /// A file.
    File(PathBuf, LogRotation),
}

impl Audit {
    /// Reads the audit flags; `None` without an output.
    pub(crate) fn from_flags(flags: &FlagValues<'_>) -> Result<Option<Self>, Error> {
        let rotation = LogRotation::parse(&flags.text("cairn-audit-log-rotation"))
            .map_err(|error| Error::Invalid(format!("--cairn-audit-log-rotation: {error}")))?;
        let log = match flags.text("cairn-audit-log").as_str() {
            "" => None,
            "stdout" | "-" | "/dev/stdout" => Some(AuditLog::Stdout),
            "stderr" | "/dev/stderr" => {
                return Err(Error::Invalid(
                    "--cairn-audit-log cannot share stderr with the log: give stdout or a file"
                        .to_owned(),
                ));
            }
            path => Some(AuditLog::File(path.into(), rotation)),
        };
        let collector = parse_collector(&flags.text("cairn-audit-otlp-endpoint"))?;

        if log.is_none() && collector.is_none() {
            // Refuse other audit flags without an output: the user expects an audit stream, and would get none.
            let differs_from_default =
                |name: &&str| flags.text(name) != crate::flags::default_of(name);
            return match DEPENDENT_FLAGS.into_iter().find(differs_from_default) {
                Some(name) => Err(Error::Invalid(format!(
                    "--{name} needs an output: set --cairn-audit-log or --cairn-audit-otlp-endpoint"
                ))),
                None => Ok(None),
            };
        }

        let collector_ca = flags.path("cairn-audit-otlp-ca-file");
        let is_https = collector
            .as_ref()
            .is_some_and(|url| url.scheme() == "https");
        if collector_ca.is_some() && !is_https {
            return Err(Error::Invalid(
                "--cairn-audit-otlp-ca-file needs an https URL in --cairn-audit-otlp-endpoint"
                    .to_owned(),
            ));
        }
        Ok(Some(Self {
            log,
            collector,
            collector_ca,
            reads: flags.bool("cairn-audit-reads"),
            values: flags.bool("cairn-audit-values"),
            required: flags.bool("cairn-audit-required"),
        }))
    }
}

fn parse_collector(text: &str) -> Result<Option<Url>, Error> {
    if text.is_empty() {
        return Ok(None);
    }
    match values::parse_urls(text).as_deref() {
        Ok([url]) if matches!(url.scheme(), "http" | "https") => Ok(Some(url.clone())),
        _ => Err(Error::Invalid(format!(
            "--cairn-audit-otlp-endpoint={text} is not the URL of a collector: give scheme, host and port of \
             its gRPC receiver, as http://localhost:4317"
        ))),
    }
}
