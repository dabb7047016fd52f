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

use super::history::Tip;

/// A log object is written when its first entry has waited this long. Including the upload, the archive then lags by at
/// most ten seconds.
const WRITE_EVERY: Duration = Duration::from_secs(8);
/// Additional wait while no entry has a timestamp.
const TIMESTAMP_WAIT: Duration = Duration::from_millis(1500);
/// Maximum bytes of entries that are buffered during an upload. With a slow store, objects grow to this size and need
/// fewer round trips.
const MAX_PENDING_BYTES: usize = 2 * MAX_LOG_BYTES;
/// Maximum number of moments that are kept without an entry. A change of the member and a jump of its clock each add one.
const MAX_IDLE_MOMENTS: usize = 1024;

/// Entries that are read and not archived yet.
#[derive(Debug)]
pub(super) struct Pending {
    before: Position,
    pub tip: Tip,
    /// The entry of the last moment, or one close to it. Another member's times are read from there.
    pub timed: Position,
    entries: Vec<Entry>,
    bytes: usize,
    /// They begin with the last moment of the object before, so that the names of the two show no gap in time.
    moments: Vec<Moment>,
    /// Whether the only moment is from the archive: no archiver ran since.
    is_resumed: bool,
    /// The end of the last period for which the archive has no times, or 0.
    pub timed_since: i64,
    /// When the first entry arrived.
    pub since: Option<Instant>,
}

impl Pending {
    /// `moment` is the last one in the archive.
    pub fn after(tip: Tip, moment: Option<Moment>) -> Self {
        Self {
            before: tip.last,
            tip,
            timed: tip.last,
            entries: Vec::new(),
            bytes: 0,
            moments: Vec::from_iter(moment),
            is_resumed: moment.is_some(),
            timed_since: 0,
            since: None,
        }
    }

    /// Skips the entries that it has: another member is read from `timed` on.
    ///
    /// # Errors
    /// The entries do not continue those before.
    pub fn append(&mut self, entries: Vec<Entry>) -> anyhow::Result<()> {
        for entry in entries {
            let position = position(&entry);
            let last = self.tip.last;
            if position.index < last.index || position == last {
                continue;
            }
            ensure!(
                position.index == last.index + 1,
                "received entry {} after entry {}",
                position.index,
                last.index
            );
            self.tip.advance(position);
            self.bytes += memory_bytes(&entry);
            self.entries.push(entry);
            self.since.get_or_insert_with(Instant::now);
        }
        Ok(())
    }

    pub fn last_moment(&self) -> Option<Moment> {
        self.moments.last().copied()
    }

    /// Adds a moment whose entry is not before that of the last one.
    pub fn add_moment(&mut self, moment: Moment) {
        // If keys changed while no member recorded times, any restore into that period would be a guess.
        if std::mem::take(&mut self.is_resumed)
            && let Some(last) = self.last_moment()
            && last.revision != moment.revision
            && moment.since.saturating_sub(last.until) > MAX_STEP_MS
        {
            self.moments.clear();
            self.timed_since = moment.since;
        }

        let continues = |last: &&mut Moment| {
            let end = moment.until.saturating_add(RESOLUTION_MS);
            last.index == moment.index && (moment.since..=end).contains(&last.until)
        };
        match self.moments.last_mut().filter(continues) {
            Some(last) => last.until = last.until.max(moment.until),
            None => self.moments.push(moment),
        }

        if let Some(entry) = self.entries_up_to(moment.index).last() {
            self.timed = position(entry);
        } else if moment.index == self.before.index {
            self.timed = self.before;
        }
        if self.entries.is_empty() && self.moments.len() > MAX_IDLE_MOMENTS {
            // The first one connects to the object before.
            self.moments.remove(1);
        }
    }

    fn entries_up_to(&self, index: u64) -> &[Entry] {
        &self.entries[..self.entries.partition_point(|entry| entry.index() <= index)]
    }

    /// How many entries have a timestamp.
    fn count_timed(&self) -> usize {
        let index = self.last_moment().map_or(0, |moment| moment.index);
        self.entries_up_to(index).len()
    }

    /// Whether reading must pause until the buffer is written.
    pub fn is_full(&self) -> bool {
        self.bytes >= MAX_PENDING_BYTES
    }

    /// When the buffer must be written.
    pub fn deadline(&self) -> Option<Instant> {
        let wait = if self.bytes >= MAX_LOG_BYTES {
            Duration::ZERO
        } else if self.count_timed() > 0 {
            WRITE_EVERY
        } else {
            WRITE_EVERY + TIMESTAMP_WAIT
        };
        self.since.map(|since| since + wait)
    }

    /// Drains entries into a log object. It ends with the last entry that has a timestamp, so that index, time and
    /// revision in its name are of one moment. If no entry has one, it takes all.
    pub fn cut_object(&mut self, sealed: bool) -> (LogName, LogObject) {
        let count = Some(self.count_timed()).filter(|count| *count > 0);
        let rest = self.entries.split_off(count.unwrap_or(self.entries.len()));
        let entries = std::mem::replace(&mut self.entries, rest);
        let last = entries.last().map_or(self.before, position);
        let newest = self.last_moment();
        let moments = std::mem::replace(&mut self.moments, Vec::from_iter(newest));

        // Minimum and maximum, not first and last: a clock may have jumped in between.
        let since = moments.iter().map(|moment| moment.since).min();
        let until = moments.iter().map(|moment| moment.until).max();
        let name = LogName {
            before: self.before,
            last,
            since: since.unwrap_or_default(),
            until: until.unwrap_or_default(),
            revision: newest.map_or(0, |moment| moment.revision),
            unique: rand::random(),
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
        self.since = (!self.entries.is_empty()).then(Instant::now);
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

    fn moment(index: u64, revision: i64, time: i64) -> Moment {
        Moment {
            index,
            revision,
            since: time,
            until: time,
        }
    }

    /// Resumed at entry 5, with the entries up to 9.
    fn resumed() -> Pending {
        let tip = Tip::at(position(&entry(5)));
        let mut pending = Pending::after(tip, Some(moment(5, 3, 1_000)));
        pending.append((6..=9).map(entry).collect()).unwrap();
        pending
    }

    #[test]
    fn object_ends_with_last_timed_entry() {
        let mut pending = resumed();
        pending.add_moment(moment(7, 4, 2_000));
        // Another member repeats entries.
        pending.append((8..=10).map(entry).collect()).unwrap();
        assert!(pending.append(vec![entry(12)]).is_err());
        let (name, object) = pending.cut_object(false);
        assert_eq!((name.last.index, name.revision, name.until), (7, 4, 2_000));
        assert_eq!(object.entries.len(), 2);
        let (name, object) = pending.cut_object(false);
        assert_eq!((name.last.index, object.entries.len()), (10, 3));
        assert_eq!(pending.since, None);
    }

    #[test]
    fn untimed_writes_move_start_of_object() {
        // With the archived revision 3 nothing was written meanwhile, so the archived time stays the start.
        for (revision, since) in [(3, 1_000), (4, 60_000)] {
            let mut pending = resumed();
            pending.add_moment(moment(9, revision, 60_000));
            assert_eq!(pending.cut_object(false).0.since, since);
        }
    }
}
