//! Buffers journal entries, and decides when they are written as a log object.

use std::time::Duration;

use anyhow::bail;
use archive::{LogName, MAX_LOG_BYTES};
use proto::{
    cairnpb::{FollowResponse, LogObject, Moment, Position},
    raftpb::Entry,
};
use tokio::time::Instant;

/// A log object is written when its first entry has waited this long. Including the upload, the archive then lags by at
/// most ten seconds.
const WRITE_EVERY: Duration = Duration::from_secs(8);
/// Additional wait for the timestamp of the last entry, which members report once a second.
const WAIT_FOR_TIME: Duration = Duration::from_millis(1500);
/// Maximum bytes of entries that are buffered during an upload. With a slow store, objects grow to this size and need
/// fewer round trips.
const MAX_PENDING_BYTES: usize = 2 * MAX_LOG_BYTES;
/// Maximum number of moments that are kept of an idle cluster. A change of the member and a jump of its clock each add one.
const MAX_IDLE_MOMENTS: usize = 1024;

/// Entries that are read and not archived yet.
#[derive(Debug)]
pub(super) struct Pending {
    before: Position,
    pub last: Position,
    entries: Vec<Entry>,
    bytes: usize,
    moments: Vec<Moment>,
    /// When the first entry arrived.
    pub since: Option<Instant>,
}

impl Pending {
    pub fn after(before: Position) -> Self {
        Self {
            before,
            last: before,
            entries: Vec::new(),
            bytes: 0,
            moments: Vec::new(),
            since: None,
        }
    }

    /// # Errors
    /// The entries do not continue those before.
    pub fn append(&mut self, response: FollowResponse) -> anyhow::Result<()> {
        for entry in response.entries {
            let position = state::journal::position(&entry);
            if position.index != self.last.index + 1 {
                bail!(
                    "received entry {} after entry {}",
                    position.index,
                    self.last.index
                );
            }
            self.last = position;
            self.bytes += size_of::<Entry>() + entry.data.as_ref().map_or(0, bytes::Bytes::len);
            self.entries.push(entry);
            self.since.get_or_insert_with(Instant::now);
        }
        for moment in response.moments {
            match self.moments.last_mut() {
                Some(last) if (last.index, last.since) == (moment.index, moment.since) => {
                    *last = moment;
                }
                // The previous member has already reported later moments.
                Some(last) if last.index > moment.index => {}
                _ => self.moments.push(moment),
            }
        }
        if self.entries.is_empty() {
            // An idle cluster: only the moments of its last entry count.
            let newest = self.moments.last().map(|moment| moment.index);
            self.moments.retain(|moment| Some(moment.index) == newest);
            let old = self.moments.len().saturating_sub(MAX_IDLE_MOMENTS);
            self.moments.drain(..old);
        }
        Ok(())
    }

    /// Whether reading must pause until the buffer is written.
    pub fn is_full(&self) -> bool {
        self.bytes >= MAX_PENDING_BYTES
    }

    /// When the buffer must be written.
    pub fn deadline(&self) -> Option<Instant> {
        let is_timed = |moment: &Moment| moment.index == self.last.index;
        let wait = if self.bytes >= MAX_LOG_BYTES {
            Duration::ZERO
        } else if self.moments.last().is_some_and(is_timed) {
            WRITE_EVERY
        } else {
            WRITE_EVERY + WAIT_FOR_TIME
        };
        self.since.map(|since| since + wait)
    }

    /// Drains all entries into a log object.
    pub fn cut_object(&mut self, sealed: bool) -> (LogName, LogObject) {
        let newest = self.moments.last().copied();
        // Minimum and maximum, not first and last: a clock may have jumped in between.
        let since = self.moments.iter().map(|moment| moment.since).min();
        let until = self.moments.iter().map(|moment| moment.until).max();
        let name = LogName {
            before: self.before,
            last: self.last,
            since: since.unwrap_or_default(),
            until: until.unwrap_or_default(),
            revision: newest.map_or(0, |moment| moment.revision),
            unique: rand::random(),
            sealed,
        };
        let object = LogObject {
            before: Some(self.before),
            last: Some(self.last),
            entries: std::mem::take(&mut self.entries),
            moments: std::mem::take(&mut self.moments),
        };
        *self = Self::after(self.last);
        self.moments.extend(newest);
        (name, object)
    }
}
