//! Forwards the log lines of raft-rs, which uses slog, to tracing.

use proto::raftpb::ConfState;
use slog::{Drain, KV, Key, Level, Logger, Never, OwnedKVList, Record, Serializer};
use std::fmt::{Arguments, Write};

/// Logged numbers of at least this value are taken as member IDs. IDs are 64-bit hashes, so fewer than one in 65,000 is
/// smaller and stays decimal. No term or index gets this large: at 100,000 entries a second it would take 89 years.
const MEMBER_ID_THRESHOLD: u64 = 1 << 48;
/// Keys that are left out of log lines, because their values are unreadable `Debug` dumps of raft-rs's types.
const DEBUG_DUMP_KEYS: [&str; 3] = ["config", "peers", "conf change"];
/// raft-rs logs this message with only a debug dump, so it is dropped. [`crate::Driver`] logs the members instead.
const MEMBERS_CHANGED: &str = "switched to configuration";

/// A logger that forwards raft's lines about elections, rejections and panics to tracing. Its per-message lines are
/// dropped unformatted. Member IDs are hexadecimal, as everywhere in the log.
pub(crate) fn logger() -> Logger {
    Logger::root(TracingDrain, slog::o!())
}

struct TracingDrain;

impl Drain for TracingDrain {
    type Ok = ();
    type Err = Never;

    fn log(&self, record: &Record<'_>, _values: &OwnedKVList) -> Result<(), Never> {
        if !record.level().is_at_least(Level::Info) {
            return Ok(());
        }
        let mut text = LogLine(record.msg().to_string());
        if text.0 == MEMBERS_CHANGED {
            return Ok(());
        }
        // Formatting into a string cannot fail.
        let _ = record.kv().serialize(record, &mut text);
        let text = with_hex_ids(&text.0);
        match record.level() {
            Level::Critical | Level::Error => tracing::error!(target: "raft", "{text}"),
            Level::Warning => tracing::warn!(target: "raft", "{text}"),
            _ => tracing::info!(target: "raft", "{text}"),
        }
        Ok(())
    }
}

/// Logs the membership, in the words of etcd's raft.
pub(crate) fn log_members(members: &ConfState) {
    let list = |ids: &[u64]| {
        let ids: Vec<String> = ids.iter().map(|id| format!("{id:x}")).collect();
        ids.join(" ")
    };
    let voters = list(&members.voters);
    let learners = list(&members.learners);
    if learners.is_empty() {
        tracing::info!(target: "raft", "switched to configuration voters=({voters})")
    } else {
        tracing::info!(
            target: "raft",
            "switched to configuration voters=({voters}) learners=({learners})"
        )
    }
}

/// Writes the member IDs in a text as hexadecimal numbers.
fn with_hex_ids(text: &str) -> String {
    let mut converted = String::with_capacity(text.len());
    let mut rest = text;
    while let Some(word_start) = rest.find(|c: char| c.is_ascii_alphanumeric()) {
        let (separator, from_word) = rest.split_at(word_start);
        let word_len = from_word.find(|c: char| !c.is_ascii_alphanumeric());
        let (word, after) = from_word.split_at(word_len.unwrap_or(from_word.len()));
        converted += separator;
        match word.parse::<u64>() {
            // Formatting into a string cannot fail.
            Ok(id) if id >= MEMBER_ID_THRESHOLD => drop(write!(converted, "{id:x}")),
            _ => converted += word,
        }
        rest = after;
    }
    converted + rest
}

/// A log message, to which slog appends the key-value pairs of its record.
struct LogLine(String);

impl Serializer for LogLine {
    fn emit_arguments(&mut self, key: Key, value: &Arguments<'_>) -> slog::Result {
        if DEBUG_DUMP_KEYS.contains(&key) {
            return Ok(());
        }
        write!(self.0, ", {key}: {value}").map_err(slog::Error::Fmt)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_member_ids_become_hexadecimal() {
        for (text, expected) in [
            (
                "received votes response, from: 10276657743932975437, term: 12, approvals: 2",
                "received votes response, from: 8e9e05c52164694d, term: 12, approvals: 2",
            ),
            // The log index is 2^48 - 1, the largest number that stays decimal.
            (
                "broadcasting vote request, log_index: 281474976710655, to: [10276657743932975437, 3]",
                "broadcasting vote request, log_index: 281474976710655, to: [8e9e05c52164694d, 3]",
            ),
            (
                "99999999999999999999999 is no ID",
                "99999999999999999999999 is no ID",
            ),
            ("x10276657743932975437", "x10276657743932975437"),
            ("\u{fc}ber 7", "\u{fc}ber 7"),
            ("", ""),
        ] {
            assert_eq!(with_hex_ids(text), expected);
        }
    }
}
