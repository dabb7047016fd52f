//! What every command of `cairn` needs of its process.
//!
//! Owns: exit codes, the runtime and signals of a command, the limit of open files, the allocator, profiles, the
//! priority of background threads, and the notification of systemd.
//!
//! Must never know: which command runs.
//!
//! Start reading in `command.rs`.

pub mod allocator;
pub mod command;
pub mod files;
pub mod priority;
pub mod profile;
pub mod signals;
pub mod systemd;

use snafu::CleanedErrorText;

/// Formats an error and its causes. Many errors include the text of their cause, so repetitions are removed.
pub fn format_error(error: &anyhow::Error) -> String {
    let texts = CleanedErrorText::new(error.as_ref()).map(|(_, text, _)| text);
    let texts: Vec<String> = texts.filter(|text| !text.is_empty()).collect();
    texts.join(": ")
}
