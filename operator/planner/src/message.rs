//! The reasons and messages of conditions.

mod reason;
pub mod remedy;
pub mod stall;

pub use self::reason::Reason;

/// Normalizes an external message for use inside one of ours: one line, no trailing full stop.
pub fn normalize_message(text: &str) -> String {
    let words: Vec<&str> = text.split_whitespace().collect();
    let text = words.join(" ");
    text.trim_end_matches(['.', ' ']).to_owned()
}

pub(crate) fn capitalize(text: &str) -> String {
    let mut text = text.to_owned();
    if let Some(first) = text.get_mut(..1) {
        first.make_ascii_uppercase();
    }
    text
}

/// Maximum length of a condition message, in bytes. Kubernetes accepts 32 KiB.
const MAX_MESSAGE_BYTES: usize = 2048;

/// Shortens a message to [`MAX_MESSAGE_BYTES`].
pub(crate) fn truncate_message(mut text: String) -> String {
    if text.len() > MAX_MESSAGE_BYTES {
        let mut end = MAX_MESSAGE_BYTES;
        while !text.is_char_boundary(end) {
            end -= 1;
        }
        text.truncate(end);
        text.push('…');
    }
    text
}

/// The reason and message of a condition: for example what is in progress.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConditionReason {
    /// Its reason.
    pub reason: Reason,
    /// What it says to a user.
    pub message: String,
}

impl ConditionReason {
    /// Pairs a reason with its message.
    pub fn new(reason: Reason, message: impl Into<String>) -> Self {
        Self {
            reason,
            message: message.into(),
        }
    }
}
