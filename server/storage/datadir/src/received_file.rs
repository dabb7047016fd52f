//! Writes a file of a received snapshot, and syncs it in pieces. Syncing a whole file at once would delay every WAL on
//! that disk: by 70 ms for a RocksDB table file, and by seconds for a database.

use std::{
    fs::File,
    io::{self, ErrorKind, Write},
    time::{Duration, Instant},
};

/// Bytes between two syncs. This interval slows the transfer by 7 %; syncing every 1 MiB would slow it by 25 %.
const SYNC_BYTES: usize = 4 << 20;

/// A received snapshot that is durable.
pub struct SavedSnapshot {
    /// Its size in bytes.
    pub bytes: u64,
    /// How long its syncs took.
    pub sync: Duration,
}

/// Why a snapshot was not saved.
#[derive(Debug, thiserror::Error)]
pub enum SaveError {
    /// The snapshot is invalid, the transfer failed, or disk space is too low. No partial file remains.
    #[error("could not save the snapshot: {0:#}")]
    Refused(anyhow::Error),
    /// The disk lost a write, and may have lost others. The process must exit.
    #[error("could not sync a received snapshot: {0}")]
    NotSynced(io::Error),
}

impl From<io::Error> for SaveError {
    fn from(error: io::Error) -> Self {
        Self::Refused(error.into())
    }
}

impl From<anyhow::Error> for SaveError {
    fn from(error: anyhow::Error) -> Self {
        Self::Refused(error)
    }
}

impl SaveError {
    /// Classifies the error of a sync. A full disk loses no other data, so it fails only this snapshot and is not
    /// fatal.
    pub fn from_sync_error(error: io::Error) -> Self {
        match error.kind() {
            ErrorKind::StorageFull => error.into(),
            _ => Self::NotSynced(error),
        }
    }
}

/// A file that is being received.
pub struct ReceivedFile {
    file: File,
    unsynced_bytes: usize,
    sync_time: Duration,
}

impl ReceivedFile {
    /// Wraps a new, empty file.
    pub fn new(file: File) -> Self {
        Self {
            file,
            unsynced_bytes: 0,
            sync_time: Duration::ZERO,
        }
    }

    /// Writes bytes, and syncs when enough are unsynced.
    ///
    /// A failed sync is fatal here too, because the system reports a lost write only once and `finish` would miss it.
    pub fn append(&mut self, bytes: &[u8]) -> Result<(), SaveError> {
        self.file.write_all(bytes)?;
        self.unsynced_bytes += bytes.len();
        if self.unsynced_bytes >= SYNC_BYTES {
            self.sync()?;
        }
        Ok(())
    }

    /// Makes the whole file durable, and returns the total duration of its syncs.
    pub fn finish(mut self) -> Result<Duration, SaveError> {
        self.sync()?;
        Ok(self.sync_time)
    }

    fn sync(&mut self) -> Result<(), SaveError> {
        let began = Instant::now();
        self.file.sync_all().map_err(SaveError::from_sync_error)?;
        self.sync_time += began.elapsed();
        self.unsynced_bytes = 0;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    fn open(device: &str) -> ReceivedFile {
        ReceivedFile::new(File::options().write(true).open(device).unwrap())
    }

    #[test]
    fn failed_sync_is_fatal_unlike_full_disk() {
        // /dev/null accepts writes and fails syncs. The first sync happens when SYNC_BYTES are written.
        let mut file = open("/dev/null");
        file.append(&vec![0; SYNC_BYTES - 1]).unwrap();
        let error = file.append(&[0]).unwrap_err();
        assert!(matches!(error, SaveError::NotSynced(_)));

        // /dev/full fails every write as a full disk does.
        let error = open("/dev/full").append(&[0]).unwrap_err();
        assert!(matches!(error, SaveError::Refused(_)));
    }
}
