//! Reads entries from the segments, concurrently with the thread that appends.

use std::sync::Arc;

use bytes::Bytes;
use parking_lot::RwLock;
use prost::Message;
use proto::raftpb::Entry;

use crate::{
    Error, Vfs,
    frame::{self, Frame, FrameReader},
    index::EntryLocator,
};

/// Reads entries of a [`crate::Wal`] that is open. Cheap to clone.
pub struct Reader<V: Vfs> {
    locator: Arc<RwLock<EntryLocator<V::File>>>,
}

impl<V: Vfs> Clone for Reader<V> {
    fn clone(&self) -> Self {
        Self::new(Arc::clone(&self.locator))
    }
}

impl<V: Vfs> Reader<V> {
    pub(crate) fn new(locator: Arc<RwLock<EntryLocator<V::File>>>) -> Self {
        Self { locator }
    }

    /// The index of the oldest entry, or one past the last index when the log is empty.
    pub fn first_index(&self) -> u64 {
        self.locator.read().first()
    }

    /// Term of the entry at `index`, from memory; `None` when the log does not hold it.
    pub fn term(&self, index: u64) -> Option<u64> {
        self.locator.read().term(index)
    }

    /// The `(term, index)` of the newest entry that is known to be durable, or `None` when its term is not known. Both
    /// are read together from memory, so a hung disk never blocks this.
    pub fn last_synced(&self) -> Option<(u64, u64)> {
        self.locator.read().last_synced()
    }

    /// Reads the entries `from..to`, as many as fit into `max_bytes` but at least one. The result is empty when the log
    /// no longer holds `from`. Entries that are replaced meanwhile may be returned in their old form: only the caller
    /// knows what is committed. Deleting a segment does not disturb a read that is in progress.
    ///
    /// # Errors
    /// [`Error::Unavailable`] above the log's end; [`Error::Corrupt`] when the disk returns different data than was
    /// written.
    pub fn read(&self, from: u64, to: u64, max_bytes: usize) -> Result<Vec<Entry>, Error> {
        let mut entries = Vec::new();
        let mut total_bytes = 0;
        let mut next_index = from;
        while next_index < to {
            // The seek point keeps the segment's file open, so it stays readable even if it is deleted.
            let (seek_point, seek_point_end) = {
                let locator = self.locator.read();
                if next_index < locator.first() {
                    return Ok(entries);
                }
                locator
                    .locate(next_index)
                    .ok_or_else(|| Error::Unavailable {
                        last_index: locator.last(),
                    })?
            };

            let path = &seek_point.segment.path;
            let read_error = |cause| Error::io("read", path)(cause);
            let mut frames = FrameReader::new(&seek_point.segment.file, seek_point.offset)
                .map_err(read_error)?;
            let mut running_crc = seek_point.running_crc;
            while next_index < seek_point_end.min(to) {
                let offset = frames.offset();
                let damaged = |problem: &str| Error::Corrupt {
                    path: path.clone(),
                    offset,
                    problem: problem.to_owned(),
                };
                let Frame::Record { record, .. } = frames.next().map_err(read_error)? else {
                    return Err(damaged("an entry is missing"));
                };

                let data = record.data.unwrap_or_default();
                running_crc = crc32c::crc32c_append(running_crc, &data);
                if record.crc != Some(running_crc) {
                    return Err(damaged("crc mismatch"));
                }
                if record.r#type != Some(frame::ENTRY) {
                    continue;
                }

                let size = data.len();
                let entry = decode(data).map_err(|problem| damaged(&problem))?;
                if entry.index != Some(next_index) {
                    // Skip the entries between the seek point and the requested one.
                    continue;
                }

                if !entries.is_empty() && total_bytes + size > max_bytes {
                    return Ok(entries);
                }
                total_bytes += size;
                next_index += 1;
                entries.push(entry);
            }
        }
        Ok(entries)
    }
}

pub(crate) fn decode(data: Bytes) -> Result<Entry, String> {
    Entry::decode(data).map_err(|cause| format!("an entry does not decode: {cause}"))
}
