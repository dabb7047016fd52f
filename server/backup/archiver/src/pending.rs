//! Buffers journal entries, and decides when they are written as a log object.

use std::time::Duration;

use anyhow::ensure;
use archive::{
    LogName, MAX_LOG_BYTES,
    timeline::{MAX_STEP_MS, RESOLUTION_MS},
};
use proto::{
    cairnpb::{LogObject, Moment, Position},
    raftpb::Entry,
};
use state::journal::position;
use tokio::time::Instant;

use super::history::LogEnd;

/// A log object is written when its first entry has waited this long. Including the upload, the archive then lags by at
/// most ten seconds.
const MAX_BUFFER_TIME: Duration = Duration::from_secs(8);
/// Additional wait while no buffered entry has a timestamp, so that the object can get one for its name.
const TIMESTAMP_WAIT: Duration = Duration::from_millis(1500);
/// Maximum bytes of entries that are buffered during an upload. With a slow store, objects grow to this size and need
/// fewer round trips.
const MAX_PENDING_BYTES: usize = 2 * MAX_LOG_BYTES;
/// Maximum number of moments that are buffered while no entry arrives. Each switch to another member adds a moment, and
/// so does each jump of a member's clock.
const MAX_IDLE_MOMENTS: usize = 1024;

/// Log entries that were read but are not archived yet, with their moments (the times at which they were applied).
#[derive(Debug)]
pub(super) struct EntryBuffer {
    /// The entry before the first buffered one.
    before: Position,
    pub log_end: LogEnd,
    /// The entry of the last moment, or one close to it. After a switch, the new member's journal is read from there.
    pub timestamped_entry: Position,
    entries: Vec<Entry>,
    bytes: usize,
    /// The first moment is the last one of the previous log object, so that the names of the two show no gap in time.
    moments: Vec<Moment>,
    /// Whether the only moment so far was read from the archive, so no archiver has recorded times since that moment.
    is_resumed: bool,
    /// When timestamps resumed after the last period without any, in milliseconds since 1970. 0 if there was none.
    pub timestamps_since: i64,
    /// When the oldest buffered entry arrived. `None` while the buffer is empty.
    pub first_entry_at: Option<Instant>,
}

impl EntryBuffer {
    /// Creates an empty buffer that continues after `log_end`. `moment` is the last moment in the archive.
    pub fn after(log_end: LogEnd, moment: Option<Moment>) -> Self {
        Self {
            before: log_end.last,
            log_end,
            timestamped_entry: log_end.last,
            entries: Vec::new(),
            bytes: 0,
            moments: Vec::from_iter(moment),
            is_resumed: moment.is_some(),
            timestamps_since: 0,
            first_entry_at: None,
        }
    }

    /// Buffers entries. Skips known ones, which arrive again when another member is read from `timestamped_entry` on.
    ///
    /// # Errors
    /// The entries do not continue the buffered ones.
    pub fn append(&mut self, entries: Vec<Entry>) -> anyhow::Result<()> {
        for entry in entries {
            let position = position(&entry);
            let last = self.log_end.last;
            if position.index < last.index || position == last {
                continue;
            }
            ensure!(
                position.index == last.index + 1,
                "received entry {} after entry {}",
                position.index,
                last.index
            );
            self.log_end.advance(position);
            self.bytes += memory_bytes(&entry);
            self.entries.push(entry);
            self.first_entry_at.get_or_insert_with(Instant::now);
        }
        Ok(())
    }

    pub fn last_moment(&self) -> Option<Moment> {
        self.moments.last().copied()
    }

    /// Adds a moment. Its index must not be below the index of the last moment.
    pub fn add_moment(&mut self, moment: Moment) {
        // If keys changed while no member recorded times, a restore into that period would be a guess. Drop the earlier
        // moment, so that the archive shows the period as a gap.
        if std::mem::take(&mut self.is_resumed)
            && let Some(last) = self.last_moment()
            && last.revision != moment.revision
            && moment.since.saturating_sub(last.until) > MAX_STEP_MS
        {
            self.moments.clear();
            self.timestamps_since = moment.since;
        }

        // A moment with the same index that overlaps the last moment extends it, instead of being added.
        let can_be_extended = |last: &&mut Moment| {
            let end = moment.until.saturating_add(RESOLUTION_MS);
            last.index == moment.index && (moment.since..=end).contains(&last.until)
        };
        match self.moments.last_mut().filter(can_be_extended) {
            Some(last) => last.until = last.until.max(moment.until),
            None => self.moments.push(moment),
        }

        if let Some(entry) = self.entries_up_to(moment.index).last() {
            self.timestamped_entry = position(entry);
        } else if moment.index == self.before.index {
            self.timestamped_entry = self.before;
        }
        if self.entries.is_empty() && self.moments.len() > MAX_IDLE_MOMENTS {
            // Drop the second oldest moment: the oldest connects this log object to the previous one.
            self.moments.remove(1);
        }
    }

    fn entries_up_to(&self, index: u64) -> &[Entry] {
        &self.entries[..self.entries.partition_point(|entry| entry.index() <= index)]
    }

    /// How many entries have a timestamp.
    fn count_timestamped(&self) -> usize {
        let index = self.last_moment().map_or(0, |moment| moment.index);
        self.entries_up_to(index).len()
    }

    /// Whether an entry has no timestamp yet.
    pub fn lacks_times(&self) -> bool {
        self.count_timestamped() < self.entries.len()
    }

    /// Whether reading must pause until the buffer is written.
    pub fn is_full(&self) -> bool {
        self.bytes >= MAX_PENDING_BYTES
    }

    /// When the buffer must be written.
    pub fn deadline(&self) -> Option<Instant> {
        let wait = if self.bytes >= MAX_LOG_BYTES {
            Duration::ZERO
        } else if self.count_timestamped() > 0 {
            MAX_BUFFER_TIME
        } else {
            MAX_BUFFER_TIME + TIMESTAMP_WAIT
        };
        self.first_entry_at.map(|arrived_at| arrived_at + wait)
    }

    /// Drains entries into a log object. The object ends with the last entry that has a timestamp, so that the index,
    /// time and revision in its name belong together. If no entry has a timestamp, the object takes all entries.
    pub fn take_log_object(&mut self, sealed: bool) -> (LogName, LogObject) {
        let count = match self.count_timestamped() {
            0 => self.entries.len(),
            timed_count => timed_count,
        };
        let remaining = self.entries.split_off(count);
        let entries = std::mem::replace(&mut self.entries, remaining);
        let last = entries.last().map_or(self.before, position);
        // The newest moment also begins the next object, so that the two leave no gap in time.
        let newest_moment = self.last_moment();
        let moments = std::mem::replace(&mut self.moments, Vec::from_iter(newest_moment));

        // The name gets the minimum and maximum time, not the first and last, because a clock may have jumped in
        // between.
        let since = moments.iter().map(|moment| moment.since).min();
        let until = moments.iter().map(|moment| moment.until).max();
        let name = LogName {
            before: self.before,
            last,
            since: since.unwrap_or_default(),
            until: until.unwrap_or_default(),
            revision: newest_moment.map_or(0, |moment| moment.revision),
            random_id: rand::random(),
            sealed,
        };
        let object = LogObject {
            before: Some(self.before),
            last: Some(last),
            entries,
            moments,
        };

        self.before = last;
        self.bytes = self.entries.iter().map(memory_bytes).sum();
        self.first_entry_at = (!self.entries.is_empty()).then(Instant::now);
        (name, object)
    }
}

fn memory_bytes(entry: &Entry) -> usize {
    size_of::<Entry>() + entry.data().len()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    fn entry(index: u64) -> Entry {
        Entry {
            index: Some(index),
            data: Some("request".into()),
            ..Entry::default()
        }
    }

    fn moment(index: u64, revision: i64, time_ms: i64) -> Moment {
        Moment {
            index,
            revision,
            since: time_ms,
            until: time_ms,
        }
    }

    /// A buffer with entries 6 to 9, after an archive that ends with entry 5 and revision 3 at the time 1,000 ms.
    fn resumed_buffer() -> EntryBuffer {
        let log_end = LogEnd::at(position(&entry(5)));
        let mut pending = EntryBuffer::after(log_end, Some(moment(5, 3, 1_000)));
        pending.append((6..=9).map(entry).collect()).unwrap();
        pending
    }

    #[test]
    fn object_ends_with_last_timed_entry() {
        let mut pending = resumed_buffer();
        let (index, revision, time_ms) = (7, 4, 2_000);
        pending.add_moment(moment(index, revision, time_ms));
        // Repeated entries (8 and 9) are skipped, but a missing one (11) is an error.
        pending.append((8..=10).map(entry).collect()).unwrap();
        assert!(pending.append(vec![entry(12)]).is_err());

        // The first object has entries 6 and 7, which have a time.
        let sealed = false;
        let (name, object) = pending.take_log_object(sealed);
        assert_eq!(
            (name.last.index, name.revision, name.until),
            (index, revision, time_ms)
        );
        assert_eq!(object.entries.len(), 2);
        // None of entries 8 to 10 has a time, so the second object takes all three.
        let (name, object) = pending.take_log_object(sealed);
        assert_eq!((name.last.index, object.entries.len()), (10, 3));
        assert_eq!(pending.first_entry_at, None);
    }

    #[test]
    fn untimed_writes_move_start_of_object() {
        // The next moment comes a minute after the archived one. With the archived revision 3, no key changed
        // meanwhile, so the object starts at the archived time. With revision 4, it starts at the new moment.
        for (revision, expected_start_ms) in [(3, 1_000), (4, 60_000)] {
            let mut pending = resumed_buffer();
            pending.add_moment(moment(9, revision, 60_000));
            let is_encrypted = false;
            let (name, _) = pending.take_log_object(is_encrypted);
            assert_eq!(name.since, expected_start_ms);
        }
    }
}
