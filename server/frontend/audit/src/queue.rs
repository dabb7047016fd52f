//! The lines that one output does not have yet. They stay until it has taken them, so a failure loses none.

use std::{collections::VecDeque, fmt::Display, time::Duration};

use parking_lot::Mutex;
use tokio::sync::Notify;
use tracing::{error, info};

use crate::{Settings, record::dropped_line};

/// A queue of this size is full: about 50,000 records.
pub const MAX_QUEUED_BYTES: usize = 16 << 20;
/// With `required`, a queue drops records only at this multiple of its size.
const REQUIRED_HEADROOM: usize = 8;
/// The size of a write or an export. A longer line is a chunk of its own.
const CHUNK_BYTES: usize = 256 << 10;
/// How long an output waits for more lines before it takes a chunk that is not full.
pub(crate) const BATCH_DELAY: Duration = Duration::from_millis(20);
/// The pause after a failure of an output.
pub(crate) const RETRY_DELAY: Duration = Duration::from_secs(1);

/// The counters of an output.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    /// "file" or "otlp".
    pub output: &'static str,
    /// Records that were queued.
    pub records: u64,
    /// Records that were dropped.
    pub dropped: u64,
    /// Bytes that the output does not have yet.
    pub queued_bytes: usize,
}

pub(crate) struct Queue {
    member: String,
    /// Beyond this, records are dropped.
    max_bytes: usize,
    state: Mutex<State>,
    has_lines: Notify,
}

#[derive(Default)]
struct State {
    counts: Counts,
    chunks: VecDeque<Vec<u8>>,
    /// Records that were dropped since the last line.
    unreported_drops: u64,
    is_failing: bool,
}

impl State {
    fn append(&mut self, line: &[u8]) {
        self.counts.queued_bytes += line.len();
        match self.chunks.back_mut() {
            Some(chunk) if chunk.len() + line.len() <= CHUNK_BYTES => chunk.extend(line),
            _ => self.chunks.push_back(line.to_vec()),
        }
    }
}

impl Queue {
    pub fn new(output: &'static str, settings: &Settings) -> Self {
        let mut state = State::default();
        state.counts.output = output;
        Self {
            member: settings.member.clone(),
            // The calls that were running when the queue became full still need space.
            max_bytes: MAX_QUEUED_BYTES
                * if settings.required {
                    REQUIRED_HEADROOM
                } else {
                    1
                },
            state: Mutex::new(state),
            has_lines: Notify::new(),
        }
    }

    pub fn counts(&self) -> Counts {
        self.state.lock().counts
    }

    pub fn is_full(&self) -> bool {
        self.counts().queued_bytes >= MAX_QUEUED_BYTES
    }

    pub fn push(&self, line: &[u8]) {
        let mut state = self.state.lock();
        if state.counts.queued_bytes >= self.max_bytes {
            state.counts.dropped += 1;
            state.unreported_drops += 1;
            return;
        }
        if state.chunks.is_empty() {
            self.has_lines.notify_one();
        }
        state.counts.records += 1;
        state.append(line);
    }

    /// Waits for a line. Returns how long to wait for more.
    pub async fn wait(&self) -> Duration {
        loop {
            let chunks = self.state.lock().chunks.len();
            match chunks {
                0 => self.has_lines.notified().await,
                1 => return BATCH_DELAY,
                _ => return Duration::ZERO,
            }
        }
    }

    /// The oldest lines. They count as queued until [`Queue::finish`].
    pub fn take(&self) -> Vec<u8> {
        self.state.lock().chunks.pop_front().unwrap_or_default()
    }

    /// Ends a chunk. `lost` is the number of its records that the output will never take.
    pub fn finish(&self, chunk: &[u8], lost: u64) {
        let mut state = self.state.lock();
        state.counts.queued_bytes -= chunk.len();
        state.counts.dropped += lost;
        let unreported_drops = std::mem::take(&mut state.unreported_drops);
        if unreported_drops > 0 {
            state.append(&dropped_line(&self.member, unreported_drops));
        }
        let output = state.counts.output;
        let was_failing = std::mem::take(&mut state.is_failing);
        drop(state);
        if was_failing {
            info!(output, "the audit output works again");
        }
    }

    /// Logs the first of a series of failures.
    pub fn report_failure(&self, failure: &dyn Display) {
        let was_failing = std::mem::replace(&mut self.state.lock().is_failing, true);
        if !was_failing {
            let output = self.counts().output;
            error!(output, error = %failure, "could not write audit records; retrying");
        }
    }
}
