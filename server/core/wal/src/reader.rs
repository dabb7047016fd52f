//! Entries read back from the segments, beside the thread that appends.

use std::sync::Arc;

use bytes::Bytes;
use parking_lot::RwLock;
use prost::Message;
use proto::raftpb::Entry;

use crate::{
    Error, Vfs,
    frame::{self, Frame, FrameReader},
    index::Index,
};

/// Reads entries of a [`crate::Wal`] that is open. Cheap to clone.
pub struct Reader<V: Vfs> {
    index: Arc<RwLock<Index<V::File>>>,
}

impl<V: Vfs> Clone for Reader<V> {
    fn clone(&self) -> Self {
        Self::new(Arc::clone(&self.index))
    }
}

impl<V: Vfs> Reader<V> {
    pub(crate) fn new(index: Arc<RwLock<Index<V::File>>>) -> Self {
        Self { index }
    }

    /// Index of the oldest entry held; one past the newest when there is none.
    pub fn first_index(&self) -> u64 {
        self.index.read().first()
    }

    /// Term of the entry at `index`, from memory; `None` when the log does not hold it.
    pub fn term(&self, index: u64) -> Option<u64> {
        self.index.read().term(index)
    }

    /// Term and index of the newest entry that is known to be durable, both of one moment; `None` when its term is
    /// not known. From memory, and never held up by a disk that hangs.
    pub fn last_synced(&self) -> Option<(u64, u64)> {
        self.index.read().last_synced()
    }

    /// The entries `from..to`, as many as fit into `max_bytes` but at least one. None when the log no longer holds
    /// `from`. Entries that are replaced meanwhile may be returned in their old form: only the caller knows what is
    /// committed. Segments that are deleted meanwhile are read to the end.
    ///
    /// # Errors
    /// [`Error::Unavailable`] above the log's end; [`Error::Corrupt`] when the disk returns different data than was
    /// written.
    pub fn read(&self, from: u64, to: u64, max_bytes: usize) -> Result<Vec<Entry>, Error> {
        let mut entries = Vec::new();
        let mut bytes = 0;
        let mut next = from;
        while next < to {
            // Holding the segment keeps its file, also when its name is removed.
            let (checkpoint, end) = {
                let index = self.index.read();
                if next < index.first() {
                    return Ok(entries);
                }
                index.locate(next).ok_or_else(|| Error::Unavailable {
                    last_index: index.last(),
                })?
            };

            let path = &checkpoint.segment.path;
            let read_error = |cause| Error::io("read", path)(cause);
            let mut frames = FrameReader::new(&checkpoint.segment.file, checkpoint.offset)
                .map_err(read_error)?;
            let mut chain = checkpoint.chain;
            while next < end.min(to) {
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
                chain = crc32c::crc32c_append(chain, &data);
                if record.crc != Some(chain) {
                    return Err(damaged("crc mismatch"));
                }
                if record.r#type != Some(frame::ENTRY) {
                    continue;
                }

                let size = data.len();
                let entry = decode(data).map_err(|problem| damaged(&problem))?;
                if entry.index != Some(next) {
                    // The checkpoint lies before the entry that was asked for.
                    continue;
                }

                if !entries.is_empty() && bytes + size > max_bytes {
                    return Ok(entries);
                }
                bytes += size;
                next += 1;
                entries.push(entry);
            }
        }
        Ok(entries)
    }
}

pub(crate) fn decode(data: Bytes) -> Result<Entry, String> {
    Entry::decode(data).map_err(|cause| format!("an entry does not decode: {cause}"))
}
