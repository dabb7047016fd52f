//! Parses durations in flags and formats errors. The operator's own command line uses these too.

use std::time::Duration;

use snafu::CleanedErrorText;

/// Parses a duration above zero, such as `60s`.
pub fn parse_duration(text: &str) -> Result<Duration, String> {
    units::parse_duration(text)
        .filter(|time| !time.is_zero())
        .ok_or_else(|| "expected a time such as 500ms, 60s or 2m".to_owned())
}

/// Formats an error and its causes as one line. A cause that a library repeats in its own message appears only once.
pub fn error_chain(error: &anyhow::Error) -> String {
    let messages: Vec<String> = CleanedErrorText::new(error.as_ref())
        .map(|(_, text, _)| text)
        .filter(|text| !text.is_empty())
        .collect();
    messages.join(": ")
}
