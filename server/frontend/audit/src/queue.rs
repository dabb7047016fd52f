//! The queue of lines for one output. Lines count as queued until the output has written them, so a failure loses none.

use std::{collections::VecDeque, fmt::Display, time::Duration};

use parking_lot::Mutex;
use tokio::sync::Notify;
use tracing::{error, info};

use crate::{Settings, record::dropped_line};

/// A queue of this size is full: about 50,000 records.
pub const MAX_QUEUED_BYTES: usize = 16 << 20;
/// If auditing is required, a queue drops records only at this multiple of [`MAX_QUEUED_BYTES`].
const REQUIRED_MODE_FACTOR: usize = 8;
/// Maximum size of a chunk, which holds the lines of one write or export. A longer line is a chunk of its own.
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
    /// Bytes that wait to be written.
    pub queued_bytes: usize,
}

pub(crate) struct Queue {
    member: String,
    /// Beyond this, records are dropped.
    drop_threshold_bytes: usize,
    state: Mutex<State>,
    lines_added: Notify,
}

#[derive(Default)]
struct State {
    counts: Counts,
    chunks: VecDeque<Vec<u8>>,
    /// Dropped records that no "dropped" line in the stream has reported yet.
    unreported_drops: u64,
    is_output_failing: bool,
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
        // If auditing is required, a full queue refuses new calls, but the records of running calls must still fit.
        let size_factor = if settings.required {
            REQUIRED_MODE_FACTOR
        } else {
            1
        };
        Self {
            member: settings.member.clone(),
            drop_threshold_bytes: MAX_QUEUED_BYTES * size_factor,
            state: Mutex::new(state),
            lines_added: Notify::new(),
        }
    }

    pub fn counts(&self) -> Counts {
        self.state.lock().counts
    }

    pub fn is_full(&self) -> bool {
        self.counts().queued_bytes >= MAX_QUEUED_BYTES
    }

    /// Appends a line, or counts it as dropped if the queue has no space.
    pub fn push(&self, line: &[u8]) {
        let mut state = self.state.lock();
        if state.counts.queued_bytes >= self.drop_threshold_bytes {
            state.counts.dropped += 1;
            state.unreported_drops += 1;
            return;
        }
        if state.chunks.is_empty() {
            self.lines_added.notify_one();
        }
        state.counts.records += 1;
        state.append(line);
    }

    /// Waits until a line is queued. Returns how long the output should wait for more lines to fill the chunk.
    pub async fn wait_for_lines(&self) -> Duration {
        loop {
            let chunk_count = self.state.lock().chunks.len();
            match chunk_count {
                0 => self.lines_added.notified().await,
                // The only chunk may still fill up. With more chunks, the first one is complete.
                1 => return BATCH_DELAY,
                _ => return Duration::ZERO,
            }
        }
    }

    /// Takes the oldest chunk. Its bytes count as queued until [`Queue::finish`].
    pub fn take(&self) -> Vec<u8> {
        self.state.lock().chunks.pop_front().unwrap_or_default()
    }

    /// Releases a chunk that the output has handled. `lost_records` of its records were rejected permanently.
    pub fn finish(&self, chunk: &[u8], lost_records: u64) {
        let mut state = self.state.lock();
        state.counts.queued_bytes -= chunk.len();
        state.counts.dropped += lost_records;
        // The queue has space again, so report the dropped records in the stream itself.
        let unreported_drops = std::mem::take(&mut state.unreported_drops);
        if unreported_drops > 0 {
            state.append(&dropped_line(&self.member, unreported_drops));
        }
        let output = state.counts.output;
        let was_failing = std::mem::take(&mut state.is_output_failing);
        drop(state);
        if was_failing {
            info!(output, "the audit output works again");
        }
    }

    /// Logs the first of a series of failures.
    pub fn report_failure(&self, failure: &dyn Display) {
        let was_failing = std::mem::replace(&mut self.state.lock().is_output_failing, true);
        if !was_failing {
            let output = self.counts().output;
            error!(output, error = %failure, "could not write audit records; retrying");
        }
    }
}
