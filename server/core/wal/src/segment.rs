//! Segment files: their names, how a new one is allocated, and the thread that fills the next one with zeros.
//!
//! A new segment must read as zeros, even after a crash: etcd's reader takes a zero length word for the end of the log.
//! Allocated blocks read as zeros and cost nothing. But the first write to such a block changes the file's metadata,
//! and each fdatasync then waits for a commit of the file system's journal. So under load a thread writes real zeros to
//! the next segment before its use.

use std::{
    io,
    ops::Range,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
        mpsc::{Receiver, RecvError, Sender, SyncSender, TryRecvError, channel, sync_channel},
    },
    thread,
};

use crate::{Error, Vfs, VfsFile};

/// Zeros are written and synced in pieces of this many bytes. It bounds how long a sync of the log waits behind them.
const ZEROS_PER_SYNC: u64 = 1 << 20;
/// Bytes of zeros in one write call. It is small because Linux may cache a write as one folio, and a large folio slows
/// down every later append and sync in it.
const ZEROS_PER_WRITE: usize = 64 << 10;
/// Zeros written to the next segment for each byte appended to the current one. The next segment is thus complete once
/// a quarter of the current one is used. An idle member fills nothing.
const FILL_RATE: u64 = 4;
/// Name of the segment that is filled ahead of its use.
const NEXT_SEGMENT_NAME: &str = "0.tmp";
/// Name of a segment that is allocated only when it is needed.
const ON_DEMAND_SEGMENT_NAME: &str = "cut.tmp";
/// Names that an earlier process may have left: of this version, an earlier version, or etcd.
const LEFTOVER_FILE_NAMES: [&str; 4] =
    [NEXT_SEGMENT_NAME, "1.tmp", "2.tmp", ON_DEMAND_SEGMENT_NAME];
/// No segment is prepared unless this many more would still fit on the disk. The last space of a nearly full disk is
/// for the engine, which cannot wait.
const RESERVED_SEGMENTS: u64 = 6;

/// Name of a segment: its number in the sequence and the index of the first entry it may hold.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct SegmentName {
    pub seq: u64,
    pub index: u64,
}

impl SegmentName {
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let (seq, index) = text.strip_suffix(".wal")?.split_once('-')?;
        let hex = |digits: &str| match digits.len() {
            16 => u64::from_str_radix(digits, 16).ok(),
            _ => None,
        };
        Some(Self {
            seq: hex(seq)?,
            index: hex(index)?,
        })
    }

    pub(crate) fn path(&self, dir: &Path) -> PathBuf {
        dir.join(format!("{:016x}-{:016x}.wal", self.seq, self.index))
    }
}

/// An open segment. The log, its index and its readers share it.
pub(crate) struct Segment<F> {
    pub name: SegmentName,
    pub path: PathBuf,
    pub file: F,
    /// The segment's position in the whole log: the bytes of records in earlier segments, counted from the oldest one
    /// that existed when the log was opened.
    pub start_offset: u64,
}

/// Extends a file with zeros, durably. Where the file system can allocate blocks, no data is written.
fn extend<F: VfsFile>(file: &F, length: u64) -> io::Result<()> {
    file.allocate(length)?;
    // Without this sync, a power cut after the next write could keep the record and lose the new length.
    file.sync_data()
}

fn write_zeros<F: VfsFile>(file: &F, range: Range<u64>) -> io::Result<()> {
    let zeros = vec![0; ZEROS_PER_WRITE];
    let end = range.end;
    range.step_by(ZEROS_PER_WRITE).try_for_each(|offset| {
        let length = (end - offset).min(ZEROS_PER_WRITE as u64);
        file.write_at(&zeros[..length as usize], offset)
    })
}

/// Clears a file from `from` to its end and extends it to at least `length` bytes, durably. Returns the new length.
/// Only pieces that hold other bytes than zeros are written: usually none.
///
/// The file must not be truncated and regrown instead. A power cut could keep only the truncation, and the file would
/// end inside a torn record, which the next start reports as damage.
pub(crate) fn clear_end<F: VfsFile>(file: &F, from: u64, length: u64) -> io::Result<u64> {
    let file_len = file.len()?;
    let zeros = vec![0; ZEROS_PER_SYNC as usize];
    let mut piece = zeros.clone();
    let mut offset = from;
    while offset < file_len {
        let piece_len = (file_len - offset).min(ZEROS_PER_SYNC) as usize;
        let read = file.read_at(&mut piece[..piece_len], offset)?;
        if read == 0 {
            break;
        }
        if piece[..read] != zeros[..read] {
            write_zeros(file, offset..offset + read as u64)?;
        }
        offset += read as u64;
    }
    let length = length.max(file_len);
    if length > file_len {
        file.allocate(length)?;
    }
    // Sync even if nothing was written: an earlier start may have been killed with its zeros still in the page cache.
    file.sync_data()?;
    Ok(length)
}

/// A synced file of zeros with a temporary name, which will become a segment.
pub(crate) struct PreparedSegment<F> {
    path: PathBuf,
    file: F,
    /// Zeros were written up to here. Later blocks are only allocated.
    zero_bytes: u64,
}

impl<F: VfsFile> PreparedSegment<F> {
    /// Whether zeros were written up to `segment_bytes`.
    pub(crate) fn is_zero_filled(&self, segment_bytes: u64) -> bool {
        self.zero_bytes >= segment_bytes
    }

    /// Turns the file into the segment `name` of `dir`, which starts with the frames in `head`. The file is renamed
    /// only after its head is durable, so a crash leaves a complete segment or none.
    pub(crate) fn into_segment<V: Vfs<File = F>>(
        self,
        vfs: &V,
        dir: &Path,
        name: SegmentName,
        start_offset: u64,
        head: &[u8],
    ) -> Result<Segment<F>, Error> {
        let written = self.file.write_at(head, 0);
        failpoint::WAL_BEFORE_HEAD_SYNC.hit();
        let synced = written.and_then(|()| self.file.sync_data());
        synced.map_err(Error::io("write", &self.path))?;
        let path = name.path(dir);
        failpoint::WAL_BEFORE_SEGMENT_RENAME.hit();
        let renamed = vfs.rename(&self.path, &path);
        failpoint::WAL_BEFORE_SEGMENT_DIR_SYNC.hit();
        renamed
            .and_then(|()| vfs.sync_dir(dir))
            .map_err(Error::io("put in place", &path))?;
        Ok(Segment {
            name,
            path,
            file: self.file,
            start_offset,
        })
    }
}

/// Allocates and syncs a file that reads as `segment_bytes` zeros.
fn prepare<V: Vfs>(
    vfs: &V,
    dir: &Path,
    name: &str,
    segment_bytes: u64,
) -> Result<PreparedSegment<V::File>, Error> {
    let path = dir.join(name);
    // An allocation that fails takes the last free blocks for a moment, and a write of the engine could fail with it.
    if vfs.free_bytes(dir).is_ok_and(|free| free < segment_bytes) {
        return Err(Error::io("allocate", &path)(
            io::ErrorKind::StorageFull.into(),
        ));
    }
    let file = vfs.create(&path).map_err(Error::io("create", &path))?;
    failpoint::WAL_BEFORE_FILL.hit();
    let extended = extend(&file, segment_bytes);
    if extended.is_err() {
        // Frees the blocks. The error from the allocation is the one to report.
        let _ = vfs.remove(&path);
    }
    extended.map_err(Error::io("allocate", &path))?;
    failpoint::WAL_AFTER_FILL.hit();
    Ok(PreparedSegment {
        path,
        file,
        zero_bytes: 0,
    })
}

/// Where new segments come from.
pub(crate) enum SegmentSource<V: Vfs> {
    /// Allocated on demand, without a thread, so that the simulator stays deterministic.
    Inline,
    /// Filled with zeros by a thread, in step with appends.
    Background(FillerHandle<V>),
}

/// The log's side of the thread that fills the next segment.
pub(crate) struct FillerHandle<V: Vfs> {
    /// The channel to the thread. It is `None` only during `drop`.
    commands: Option<Sender<FillerCommand<V>>>,
    /// The thread. It is `None` only during `drop`.
    thread: Option<thread::JoinHandle<()>>,
    /// Whether the next segment is filled to its end.
    is_zero_filled: Arc<AtomicBool>,
    /// How many zeros the thread writes between two syncs.
    piece_bytes: u64,
    /// Bytes appended since the last command to the thread.
    appended: u64,
}

/// Commands to the thread.
enum FillerCommand<V: Vfs> {
    /// Write this many more zeros to the next segment.
    Fill(u64),
    /// Reply with the next segment, even if it is only partly filled.
    Take(SyncSender<TakeResult<V>>),
}

/// The filler thread's reply to `Take`: the next segment if there is one, or a fatal error.
type TakeResult<V> = Result<Option<PreparedSegment<<V as Vfs>::File>>, Error>;

impl<V: Vfs> Drop for FillerHandle<V> {
    /// Waits for the thread: it must not still be writing when the log is opened again.
    fn drop(&mut self) {
        // The thread ends when its channel is closed.
        drop(self.commands.take());
        if let Some(thread) = self.thread.take() {
            // `join` fails only if the thread panicked, and the log is closed either way.
            let _ = thread.join();
        }
    }
}

impl<V: Vfs> SegmentSource<V> {
    pub(crate) fn inline() -> Self {
        SegmentSource::Inline
    }

    /// Starts the thread. It ends when the returned value is dropped.
    pub(crate) fn in_background(
        vfs: &Arc<V>,
        dir: &Path,
        segment_bytes: u64,
    ) -> Result<Self, Error> {
        for name in LEFTOVER_FILE_NAMES {
            // Usually the file does not exist. If it cannot be removed, it is overwritten later.
            let _ = vfs.remove(&dir.join(name));
        }
        let (commands, inbox) = channel();
        let is_zero_filled = Arc::new(AtomicBool::new(false));
        let piece_bytes = ZEROS_PER_SYNC.min(segment_bytes);
        let filler = Filler {
            vfs: Arc::clone(vfs),
            dir: dir.to_path_buf(),
            segment_bytes,
            piece_bytes,
            next_segment: None,
            target_zero_bytes: 0,
            is_zero_filled: Arc::clone(&is_zero_filled),
        };
        let thread = thread::Builder::new()
            .name("wal-prepare".into())
            .spawn(move || filler.run(&inbox))
            .map_err(Error::io("start the preparing thread for", dir))?;
        Ok(SegmentSource::Background(FillerHandle {
            commands: Some(commands),
            thread: Some(thread),
            is_zero_filled,
            piece_bytes,
            appended: 0,
        }))
    }

    /// Counts appended bytes. The thread is woken once for each piece of zeros, not for each append.
    pub(crate) fn count_appended(&mut self, bytes: u64) {
        let SegmentSource::Background(filler) = self else {
            return;
        };
        filler.appended += bytes;
        let zeros = filler.appended.saturating_mul(FILL_RATE);
        if zeros >= filler.piece_bytes
            && let Some(commands) = &filler.commands
        {
            filler.appended = 0;
            // If the thread has failed, the next cut reports its error.
            let _ = commands.send(FillerCommand::Fill(zeros));
        }
    }

    /// Whether the next segment is ready and filled with zeros.
    pub(crate) fn is_zero_filled(&self) -> bool {
        match self {
            SegmentSource::Inline => false,
            SegmentSource::Background(filler) => filler.is_zero_filled.load(Ordering::Relaxed),
        }
    }

    /// Returns the file for the next segment: the one that the thread prepared, or else a newly allocated one.
    pub(crate) fn next(
        &mut self,
        vfs: &V,
        dir: &Path,
        segment_bytes: u64,
    ) -> Result<PreparedSegment<V::File>, Error> {
        let prepared = match self {
            SegmentSource::Inline => Ok(None),
            SegmentSource::Background(filler) => {
                filler.appended = 0;
                let (reply_sender, reply) = sync_channel(1);
                let sent = filler
                    .commands
                    .as_ref()
                    .and_then(|commands| commands.send(FillerCommand::Take(reply_sender)).ok());
                // Without a reply the thread has ended, after an earlier error or a panic.
                sent.and_then(|()| reply.recv().ok())
                    .unwrap_or(Err(Error::Poisoned))
            }
        };
        match prepared? {
            Some(prepared) => Ok(prepared),
            // No segment is prepared, for example because the disk was nearly full. It may have space now.
            None => prepare(vfs, dir, ON_DEMAND_SEGMENT_NAME, segment_bytes),
        }
    }
}

/// The thread that writes zeros to the next segment, so that later syncs of it change no file metadata.
struct Filler<V: Vfs> {
    vfs: Arc<V>,
    dir: PathBuf,
    segment_bytes: u64,
    piece_bytes: u64,
    next_segment: Option<PreparedSegment<V::File>>,
    /// How many zeros the next segment should have by now.
    target_zero_bytes: u64,
    is_zero_filled: Arc<AtomicBool>,
}

impl<V: Vfs> Filler<V> {
    fn run(mut self, commands: &Receiver<FillerCommand<V>>) {
        let mut error_to_report = None;
        loop {
            let filled = self.next_segment.as_ref().map_or(0, |next| next.zero_bytes);
            let is_behind = error_to_report.is_none()
                && filled < self.target_zero_bytes.min(self.segment_bytes);
            // With zeros left to write, only check for a command. Otherwise sleep until one arrives.
            let command = if is_behind {
                commands.try_recv()
            } else {
                commands
                    .recv()
                    .map_err(|RecvError| TryRecvError::Disconnected)
            };

            match command {
                Ok(FillerCommand::Fill(zeros)) => {
                    self.target_zero_bytes = self.target_zero_bytes.saturating_add(zeros)
                }
                Ok(FillerCommand::Take(reply)) => {
                    self.is_zero_filled.store(false, Ordering::Relaxed);
                    self.target_zero_bytes = 0;
                    let result = match error_to_report.take() {
                        Some(error) => Err(error),
                        None => Ok(self.next_segment.take()),
                    };
                    let has_failed = result.is_err();
                    // The receiver is gone if the log was dropped.
                    if reply.send(result).is_err() || has_failed {
                        return;
                    }
                }
                Err(TryRecvError::Empty) => match self.fill() {
                    // The disk filled up after the check for free space. Filling is retried after more appends.
                    Err(error) if error.is_full_disk() => self.discard(),
                    filled => error_to_report = filled.err(),
                },
                Err(TryRecvError::Disconnected) => return self.discard(),
            }
        }
    }

    /// Writes one more piece of zeros. A crash leaves a temporary file, which the next start removes.
    fn fill(&mut self) -> Result<(), Error> {
        let next = match self.next_segment.take() {
            Some(next) => self.next_segment.insert(next),
            None if has_free_space(&*self.vfs, &self.dir, self.segment_bytes)? => {
                let next = prepare(&*self.vfs, &self.dir, NEXT_SEGMENT_NAME, self.segment_bytes)?;
                self.next_segment.insert(next)
            }
            None => {
                // The disk is nearly full. Do nothing until more appends raise the target again.
                self.target_zero_bytes = 0;
                return Ok(());
            }
        };
        let piece = self.piece_bytes.min(self.segment_bytes - next.zero_bytes);
        let written = write_zeros(&next.file, next.zero_bytes..next.zero_bytes + piece);
        // Each piece is synced: one long writeback would delay the log's own syncs.
        written
            .and_then(|()| next.file.sync_data())
            .map_err(Error::io("fill", &next.path))?;
        next.zero_bytes += piece;
        let is_zero_filled = next.zero_bytes == self.segment_bytes;
        self.is_zero_filled.store(is_zero_filled, Ordering::Relaxed);
        Ok(())
    }

    /// Removes the next segment and frees its space.
    fn discard(&mut self) {
        self.target_zero_bytes = 0;
        if let Some(next) = self.next_segment.take() {
            // If this fails, the next start removes it.
            let _ = self.vfs.remove(&next.path);
        }
    }
}

/// Whether the disk has space for one more segment in addition to [`RESERVED_SEGMENTS`].
fn has_free_space<V: Vfs>(vfs: &V, dir: &Path, segment_bytes: u64) -> Result<bool, Error> {
    let free = vfs
        .free_bytes(dir)
        .map_err(Error::io("check the free space in", dir))?;
    Ok(free >= segment_bytes.saturating_mul(RESERVED_SEGMENTS + 1))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn segment_names_match_etcd() {
        let name = SegmentName {
            seq: 3,
            index: 0xab_cdef,
        };
        let text = "0000000000000003-0000000000abcdef.wal";
        assert_eq!(name.path(Path::new("")), Path::new(text));
        assert_eq!(SegmentName::parse(text), Some(name));
        for bad in [
            "0.tmp",
            "0000000000000003-0000000000abcdef.wal.broken",
            "3-abcdef.wal",
            "000000000000000g-0000000000abcdef.wal",
            "00000000000000030000000000abcdef.wal",
        ] {
            assert_eq!(SegmentName::parse(bad), None, "{bad}");
        }
    }
}
