//! Segment files: their names, how a new one is allocated, and the thread that fills the next one with zeros.
//!
//! A new segment reads as zeros, durably, before it is used: etcd's reader takes a zero length word for the end of the
//! log. Allocated blocks read as zeros and cost nothing. But the first write to such a block changes the file's
//! metadata, and each fdatasync then waits for a commit of the file system's journal. So under load a thread writes
//! real zeros to the next segment before its use.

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
const PIECE_BYTES: u64 = 1 << 20;
/// Bytes of zeros in one write. Linux may cache a write as one large folio, and each later append and sync then walks all
/// blocks of that folio.
const WRITE_BYTES: usize = 64 << 10;
/// Zeros written to the next segment for each byte appended to the current one. The next segment is filled when a
/// quarter of the current one is used. An idle member fills nothing.
const FILL_RATE: u64 = 4;
/// Name of the segment that is filled ahead of its use.
const NEXT_SEGMENT_NAME: &str = "0.tmp";
/// Name of a segment that is allocated at the cut.
const CUT_SEGMENT_NAME: &str = "cut.tmp";
/// Names that an earlier process may have left: of this version, an earlier version, or etcd.
const LEFTOVERS: [&str; 4] = [NEXT_SEGMENT_NAME, "1.tmp", "2.tmp", CUT_SEGMENT_NAME];
/// No segment is prepared unless this many more would still fit on the disk. The last space of a nearly full disk is
/// for the engine, which cannot wait.
const RESERVED_SEGMENTS: u64 = 6;

/// Name of a segment: its number in the sequence and the index of the first entry it may hold.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Name {
    pub seq: u64,
    pub index: u64,
}

impl Name {
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let (seq, index) = text.strip_suffix(".wal")?.split_once('-')?;
        let hex = |s: &str| (s.len() == 16).then(|| u64::from_str_radix(s, 16).ok())?;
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
    pub name: Name,
    pub path: PathBuf,
    pub file: F,
    /// Bytes of records in the segments before it, counted from the oldest one that was there when
    /// the log was opened.
    pub begin: u64,
}

/// Extends a file with zeros, durably. Where the file system can allocate blocks, no data is written.
pub(crate) fn extend<F: VfsFile>(file: &F, length: u64) -> io::Result<()> {
    file.allocate(length)?;
    // Survives a power cut after the next write: without this sync the record could be kept and the length lost.
    file.sync_data()
}

fn write_zeros<F: VfsFile>(file: &F, range: Range<u64>) -> io::Result<()> {
    let zeros = vec![0; WRITE_BYTES];
    let end = range.end;
    range.step_by(WRITE_BYTES).try_for_each(|offset| {
        let length = (end - offset).min(WRITE_BYTES as u64);
        file.write_at(&zeros[..length as usize], offset)
    })
}

/// Clears a file from `from` to its end and extends it to at least `length` bytes, durably. Returns the new length.
/// Only pieces that hold other bytes than zeros are written: usually none.
///
/// The file is not truncated first. After a power cut the shorter length could be there without the zeros. The file
/// would then end inside a torn record, which the next start reports as damage.
pub(crate) fn clear_end<F: VfsFile>(file: &F, from: u64, length: u64) -> io::Result<u64> {
    let file_len = file.len()?;
    let zeros = vec![0; PIECE_BYTES as usize];
    let mut piece = zeros.clone();
    let mut offset = from;
    while offset < file_len {
        let piece_len = (file_len - offset).min(PIECE_BYTES) as usize;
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
    // Needed even if nothing was written: a process killed here may have left its zeros in the page cache only.
    file.sync_data()?;
    Ok(length)
}

/// A file with a temporary name that reads as zeros, durably, and is to become a segment.
pub(crate) struct Prepared<F> {
    path: PathBuf,
    file: F,
    /// Zeros were written up to here. Later blocks are only allocated.
    filled: u64,
}

impl<F: VfsFile> Prepared<F> {
    /// Whether zeros were written up to `bytes`.
    pub(crate) fn is_filled(&self, bytes: u64) -> bool {
        self.filled >= bytes
    }

    /// Turns it into the segment `name` of `dir`, after `begin` bytes of earlier segments. It is renamed only after its
    /// head is durable: a crash leaves a whole segment or none.
    pub(crate) fn begin<V: Vfs<File = F>>(
        self,
        vfs: &V,
        dir: &Path,
        name: Name,
        begin: u64,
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
            begin,
        })
    }
}

/// Allocates a file that reads as `bytes` zeros, durably.
fn prepare<V: Vfs>(
    vfs: &V,
    dir: &Path,
    name: &str,
    bytes: u64,
) -> Result<Prepared<V::File>, Error> {
    let path = dir.join(name);
    let file = vfs.create(&path).map_err(Error::io("create", &path))?;
    failpoint::WAL_BEFORE_FILL.hit();
    let extended = extend(&file, bytes);
    if extended.is_err() {
        // Frees the blocks. The error from the allocation is the one to report.
        let _ = vfs.remove(&path);
    }
    extended.map_err(Error::io("allocate", &path))?;
    failpoint::WAL_AFTER_FILL.hit();
    Ok(Prepared {
        path,
        file,
        filled: 0,
    })
}

/// Where new segments come from.
pub(crate) enum SegmentSource<V: Vfs> {
    /// Allocated at the cut, without a thread: a simulation stays deterministic.
    Inline,
    /// Filled with zeros by a thread, in step with appends.
    Background(FillerHandle<V>),
}

/// The log's side of the thread that fills the next segment.
pub(crate) struct FillerHandle<V: Vfs> {
    /// `None` only while it is dropped.
    commands: Option<Sender<FillerCommand<V>>>,
    /// `None` only while it is dropped.
    thread: Option<thread::JoinHandle<()>>,
    /// Whether the next segment is filled to its end.
    is_filled: Arc<AtomicBool>,
    /// Length of a piece of zeros, in bytes.
    piece: u64,
    /// Bytes appended since the last command to the thread.
    appended: u64,
}

/// Commands to the thread.
enum FillerCommand<V: Vfs> {
    /// Write this many more zeros to the next segment.
    Fill(u64),
    /// Hand the next segment over as it is.
    Take(SyncSender<TakeResult<V>>),
}

/// The thread's answer at a cut: the next segment if there is one, or an error that ends the log.
type TakeResult<V> = Result<Option<Prepared<<V as Vfs>::File>>, Error>;

impl<V: Vfs> Drop for FillerHandle<V> {
    /// Waits for the thread: it must not still be writing when the log is opened again.
    fn drop(&mut self) {
        // The thread ends when its channel is closed.
        drop(self.commands.take());
        if let Some(thread) = self.thread.take() {
            // It can only have panicked, and the log is closed either way.
            let _ = thread.join();
        }
    }
}

impl<V: Vfs> SegmentSource<V> {
    pub(crate) fn inline() -> Self {
        SegmentSource::Inline
    }

    /// Starts the thread. It ends when the returned value is dropped.
    pub(crate) fn in_background(vfs: &Arc<V>, dir: &Path, bytes: u64) -> Result<Self, Error> {
        for name in LEFTOVERS {
            // Usually there is none. One that cannot be removed is overwritten later.
            let _ = vfs.remove(&dir.join(name));
        }
        let (commands, inbox) = channel();
        let is_filled = Arc::new(AtomicBool::new(false));
        let piece = PIECE_BYTES.min(bytes);
        let filler = Filler {
            vfs: Arc::clone(vfs),
            dir: dir.to_path_buf(),
            bytes,
            piece,
            next: None,
            target_filled: 0,
            is_filled: Arc::clone(&is_filled),
        };
        let thread = thread::Builder::new()
            .name("wal-prepare".into())
            .spawn(move || filler.run(&inbox))
            .map_err(Error::io("start the preparing thread for", dir))?;
        Ok(SegmentSource::Background(FillerHandle {
            commands: Some(commands),
            thread: Some(thread),
            is_filled,
            piece,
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
        if zeros >= filler.piece
            && let Some(commands) = &filler.commands
        {
            filler.appended = 0;
            // If the thread has failed, the next cut reports its error.
            let _ = commands.send(FillerCommand::Fill(zeros));
        }
    }

    /// Whether the next segment is ready and filled with zeros.
    pub(crate) fn is_filled(&self) -> bool {
        match self {
            SegmentSource::Inline => false,
            SegmentSource::Background(filler) => filler.is_filled.load(Ordering::Relaxed),
        }
    }

    pub(crate) fn next(
        &mut self,
        vfs: &V,
        dir: &Path,
        bytes: u64,
    ) -> Result<Prepared<V::File>, Error> {
        let prepared = match self {
            SegmentSource::Inline => Ok(None),
            SegmentSource::Background(filler) => {
                filler.appended = 0;
                let (reply, ready) = sync_channel(1);
                let sent = filler
                    .commands
                    .as_ref()
                    .and_then(|commands| commands.send(FillerCommand::Take(reply)).ok());
                sent.and_then(|()| ready.recv().ok())
                    .unwrap_or(Err(Error::Poisoned))
            }
        };
        // The disk may have been full earlier and have space now.
        prepared?.map_or_else(|| prepare(vfs, dir, CUT_SEGMENT_NAME, bytes), Ok)
    }
}

/// The thread that fills the next segment.
struct Filler<V: Vfs> {
    vfs: Arc<V>,
    dir: PathBuf,
    /// Length of a segment.
    bytes: u64,
    piece: u64,
    next: Option<Prepared<V::File>>,
    /// How many zeros the next segment should have by now.
    target_filled: u64,
    is_filled: Arc<AtomicBool>,
}

impl<V: Vfs> Filler<V> {
    fn run(mut self, commands: &Receiver<FillerCommand<V>>) {
        let mut error_to_report = None;
        loop {
            let filled = self.next.as_ref().map_or(0, |next| next.filled);
            let is_behind =
                error_to_report.is_none() && filled < self.target_filled.min(self.bytes);
            let command = if is_behind {
                commands.try_recv()
            } else {
                commands
                    .recv()
                    .map_err(|RecvError| TryRecvError::Disconnected)
            };

            match command {
                Ok(FillerCommand::Fill(zeros)) => {
                    self.target_filled = self.target_filled.saturating_add(zeros)
                }
                Ok(FillerCommand::Take(reply)) => {
                    self.is_filled.store(false, Ordering::Relaxed);
                    self.target_filled = 0;
                    let ready = error_to_report
                        .take()
                        .map_or_else(|| Ok(self.next.take()), Err);
                    let is_last = ready.is_err();
                    // The receiver is gone if the log was dropped.
                    if reply.send(ready).is_err() || is_last {
                        return;
                    }
                }
                Err(TryRecvError::Empty) => match self.fill() {
                    // The disk filled up after the check. Retried after more appends.
                    Err(error) if error.is_full_disk() => self.discard(),
                    filled => error_to_report = filled.err(),
                },
                Err(TryRecvError::Disconnected) => return self.discard(),
            }
        }
    }

    /// Writes one more piece of zeros. A crash leaves a temporary file, which the next start removes.
    fn fill(&mut self) -> Result<(), Error> {
        let next = match self.next.take() {
            Some(next) => self.next.insert(next),
            None if has_free_space(&*self.vfs, &self.dir, self.bytes)? => {
                let next = prepare(&*self.vfs, &self.dir, NEXT_SEGMENT_NAME, self.bytes)?;
                self.next.insert(next)
            }
            None => {
                self.target_filled = 0;
                return Ok(());
            }
        };
        let piece = self.piece.min(self.bytes - next.filled);
        let written = write_zeros(&next.file, next.filled..next.filled + piece);
        // Each piece is synced: one long writeback would delay the log's own syncs.
        written
            .and_then(|()| next.file.sync_data())
            .map_err(Error::io("fill", &next.path))?;
        next.filled += piece;
        let is_filled = next.filled == self.bytes;
        self.is_filled.store(is_filled, Ordering::Relaxed);
        Ok(())
    }

    /// Removes the next segment and frees its space.
    fn discard(&mut self) {
        self.target_filled = 0;
        if let Some(next) = self.next.take() {
            // If this fails, the next start removes it.
            let _ = self.vfs.remove(&next.path);
        }
    }
}

fn has_free_space<V: Vfs>(vfs: &V, dir: &Path, bytes: u64) -> Result<bool, Error> {
    let free = vfs
        .free_bytes(dir)
        .map_err(Error::io("check the free space in", dir))?;
    Ok(free >= bytes.saturating_mul(RESERVED_SEGMENTS + 1))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn segment_names_match_etcd() {
        let name = Name {
            seq: 3,
            index: 0xab_cdef,
        };
        let text = "0000000000000003-0000000000abcdef.wal";
        assert_eq!(name.path(Path::new("")), Path::new(text));
        assert_eq!(Name::parse(text), Some(name));
        for bad in [
            "0.tmp",
            "0000000000000003-0000000000abcdef.wal.broken",
            "3-abcdef.wal",
            "000000000000000g-0000000000abcdef.wal",
            "00000000000000030000000000abcdef.wal",
        ] {
            assert_eq!(Name::parse(bad), None, "{bad}");
        }
    }
}
