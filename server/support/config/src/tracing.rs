//! `--enable-distributed-tracing` and the flags that go with it.

use crate::{Error, FlagValues, values};

/// The denominator of the sampling rate.
const MILLION: u32 = 1_000_000;

/// The tracing settings.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Tracing {
    /// Host and port of a collector that speaks OTLP over gRPC.
    pub address: String,
    /// The service name in spans; the same for all members.
    pub service_name: String,
    /// The instance ID in spans, which identifies this member; omitted when `None`.
    pub instance_id: Option<String>,
    /// How many of a million calls without a parent span start a trace.
    pub samples_per_million: u32,
}

impl Tracing {
    /// Reads the tracing flags; `None` when tracing is disabled. As in etcd, nothing is validated then.
    pub(crate) fn from_flags(flags: &FlagValues<'_>) -> Result<Option<Self>, Error> {
        if !flags.bool("enable-distributed-tracing") {
            return Ok(None);
        }

        // The messages are etcd's, including the typo. Despite their wording, 0 and a million are both accepted.
        let invalid = |problem: &str| {
            Error::Invalid(format!(
                "distributed tracing configurition is not valid: ({problem}): give \
                 --distributed-tracing-sampling-rate 0 to {MILLION}"
            ))
        };
        let rate: i64 = flags.number("distributed-tracing-sampling-rate")?;
        if rate < 0 {
            return Err(invalid("tracing sampling rate must be positive"));
        }
        let too_high = || {
            invalid(&format!(
                "tracing sampling rate must be less than {MILLION}"
            ))
        };
        let samples_per_million = u32::try_from(rate).ok().filter(|rate| *rate <= MILLION);

        let instance_id = flags.text("distributed-tracing-instance-id");
        Ok(Some(Self {
            address: check_address(flags.text("distributed-tracing-address"))?,
            service_name: flags.text("distributed-tracing-service-name"),
            instance_id: Some(instance_id).filter(|id| !id.is_empty()),
            samples_per_million: samples_per_million.ok_or_else(too_high)?,
        }))
    }
}

/// Checks that the address is a host and a port. etcd accepts any text, and then silently sends no spans.
fn check_address(text: String) -> Result<String, Error> {
    match values::parse_urls(&format!("http://{text}")) {
        // A comma in the text would make it several URLs.
        Ok(urls) if urls.len() == 1 => Ok(text),
        _ => Err(Error::Invalid(format!(
            "--distributed-tracing-address={text} is not a collector address: give its host and \
             port alone, as localhost:4317"
        ))),
    }
}
