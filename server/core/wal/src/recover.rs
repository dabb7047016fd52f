//! Opening a log: reads what it holds, repairs a torn tail, and rejects damage.

use std::{
    collections::VecDeque,
    io,
    path::{Path, PathBuf},
    sync::Arc,
};

use bytes::Bytes;
use parking_lot::RwLock;
use prost::Message;
use proto::{
    raftpb::{ConfState, Entry, EntryType, HardState},
    walpb,
};

use crate::{
    Error, Metadata, Options, Reader, SnapshotMark, Start, Vfs, VfsFile, Wal,
    frame::{self, Frame, FrameReader},
    index::{EntryLocator, SeekPoint},
    log::{RecoveryPoint, segment_source},
    reader::decode,
    segment::{Segment, SegmentName, clear_end},
};

/// [`Wal::open`] returns the newest entries in memory, up to this many bytes of data.
pub const TAIL_BYTES: usize = 32 << 20;
/// A backup copy of a torn segment is written in pieces of this many bytes.
const COPY_CHUNK_BYTES: usize = 1 << 20;

/// What a log held when it was opened.
#[derive(Clone, Debug, PartialEq)]
pub struct Recovered {
    /// The member and cluster that own the log.
    pub metadata: Metadata,
    /// The last state written; the default when there is none.
    pub hard_state: HardState,
    /// Where the log begins: the newest snapshot record that the caller's state covers.
    pub start: Start,
    /// The newest entries after it, without a gap up to the last; older ones come from [`crate::Reader`].
    pub entries: Vec<Entry>,
    /// Every committed snapshot record from `start` on, in the log's order. This includes records that are newer than
    /// the caller's state.
    pub marks: Vec<SnapshotMark>,
    /// The index of the oldest snapshot record from which the log has no gap. An older state cannot use this log.
    pub oldest_start_index: u64,
    /// The torn tail that was removed, if there was one.
    pub repair: Option<Repair>,
}

/// A tail that a power cut tore, and that was removed. None of it was ever acknowledged, since no sync of it completed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Repair {
    /// The segment.
    pub segment: PathBuf,
    /// Where the torn record began: the segment's new end.
    pub offset: u64,
    /// The path of a copy of the segment from before the repair.
    pub copy: PathBuf,
}

/// What [`Wal::verify`] found in a log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogSummary {
    /// The member and cluster that own the log.
    pub metadata: Metadata,
    /// How many segments there are.
    pub segments: usize,
    /// Bytes of their records.
    pub bytes: u64,
    /// Where the log begins: the newest snapshot record that the caller's state covers.
    pub start: SnapshotMark,
    /// The last entry that is known to be committed.
    pub commit: u64,
    /// The last entry.
    pub last: u64,
    /// If a power cut tore the tail: the segment, and the offset of the torn record.
    pub torn: Option<(PathBuf, u64)>,
}

impl<V: Vfs> Wal<V> {
    /// Opens the log in `dir` for appending. `state_index` is the last index of the caller's durable state. Recovery
    /// starts at the newest snapshot record that is committed and not above `state_index`, as in etcd. Entries up to
    /// that record are not returned, and [`Reader`](crate::Reader)s do not see them.
    ///
    /// A torn tail is removed only by etcd's rule: it is in the last segment, and a whole sector of the record never
    /// reached the disk. Unlike etcd, Cairn reports damage if the record is intact and only its length word is wrong.
    ///
    /// # Errors
    /// [`Error::SnapshotNotFound`] when the log begins after `state_index`, and any damage; nothing is changed then.
    pub fn open(
        vfs: Arc<V>,
        dir: &Path,
        state_index: u64,
        options: Options,
    ) -> Result<(Self, Recovered), Error> {
        let files = open_files(dir, list_segments(&*vfs, dir)?, |path| vfs.open(path))?;
        let mut scan = Scan::new(dir, state_index);
        let mut closed_segments = scan.read_segments(files)?;
        let (metadata, start_record) = scan.finish()?;
        let Some(segment) = closed_segments.pop_back() else {
            return Err(Error::NotFound(dir.to_owned()));
        };

        let repair = if scan.torn {
            Some(copy_torn_segment(&*vfs, dir, &segment, scan.offset)?)
        } else {
            None
        };

        // Zero everything after the last record before anything is appended: a stale byte there would be mistaken for
        // a record after the next crash.
        let length = clear_end(&segment.file, scan.offset, options.segment_bytes)
            .map_err(Error::io("clear the end of", &segment.path))?;
        // An earlier process may have crashed after it renamed a segment, but before it synced the directory.
        vfs.sync_dir(dir).map_err(Error::io("sync", dir))?;
        // Everything that was read is durable: the last segment was synced just now, and the others when they were
        // closed.
        scan.locator.mark_all_synced();

        let recovered = Recovered {
            metadata,
            hard_state: scan.hard_state,
            start: Start {
                mark: start_record.mark,
                conf_state: start_record.conf_state.unwrap_or_default(),
            },
            entries: scan.tail.into(),
            marks: scan.marks,
            oldest_start_index: scan.oldest_start_index,
            repair,
        };
        let wal = Self {
            segment_source: segment_source(&vfs, dir, options)?,
            vfs,
            dir: dir.to_owned(),
            options,
            metadata,
            hard_state: scan.hard_state,
            closed_segments,
            segment,
            recovery_point: RecoveryPoint {
                index: start_record.mark.index,
                seq: start_record.seq,
            },
            offset: scan.offset,
            file_len: length,
            is_zero_filled: false,
            running_crc: scan.running_crc.unwrap_or_default(),
            locator: Arc::new(RwLock::new(scan.locator)),
            poisoned: false,
            appended_bytes: 0,
        };
        Ok((wal, recovered))
    }

    /// Reads the log in `dir` as [`Wal::open`] does, and changes nothing. A torn tail is not damage: the next start
    /// removes it.
    ///
    /// # Errors
    /// As [`Wal::open`]; also when another process has the log open.
    pub fn verify(vfs: &V, dir: &Path, state_index: u64) -> Result<LogSummary, Error> {
        Self::read(vfs, dir, state_index).map(|(summary, _)| summary)
    }

    /// Like [`Wal::verify`], and also returns a reader. While the reader exists, the log cannot be opened for
    /// appending.
    ///
    /// # Errors
    /// As [`Wal::verify`].
    pub fn read(vfs: &V, dir: &Path, state_index: u64) -> Result<(LogSummary, Reader<V>), Error> {
        let files = open_files(dir, list_segments(vfs, dir)?, |path| vfs.open_to_read(path))?;
        let mut scan = Scan::new(dir, state_index);
        let segments = scan.read_segments(files)?;
        let (metadata, start_record) = scan.finish()?;
        let newest = segments.back();
        let torn = match newest {
            Some(newest) if scan.torn => Some((newest.path.clone(), scan.offset)),
            _ => None,
        };
        let summary = LogSummary {
            metadata,
            segments: segments.len(),
            bytes: newest.map_or(0, |newest| newest.start_offset) + scan.offset,
            start: start_record.mark,
            commit: scan.hard_state.commit.unwrap_or_default(),
            last: scan.locator.last(),
            torn,
        };
        Ok((summary, Reader::new(Arc::new(RwLock::new(scan.locator)))))
    }

    /// Reads the member and cluster IDs from the oldest segment in `dir`. Fails while the log is open, and so locked.
    ///
    /// # Errors
    /// [`Error::NotFound`] when there is no log, [`Error::Corrupt`] when the head is invalid, and I/O errors.
    pub fn metadata_of(vfs: &V, dir: &Path) -> Result<Metadata, Error> {
        let Some(path) = list_segments(vfs, dir)?.first().map(|name| name.path(dir)) else {
            return Err(Error::NotFound(dir.to_owned()));
        };
        let file = vfs.open(&path).map_err(Error::io("open", &path))?;
        let read_error = |cause| Error::io("read", &path)(cause);
        let mut frames = FrameReader::new(&file, 0).map_err(read_error)?;

        let mut running_crc = None;
        loop {
            let offset = frames.offset();
            let damaged = |problem: String| Error::Corrupt {
                path: path.clone(),
                offset,
                problem,
            };

            let missing =
                || damaged("the segment does not begin with a metadata record".to_owned());
            let Frame::Record { record, .. } = frames.next().map_err(read_error)? else {
                return Err(missing());
            };
            running_crc = Some(next_running_crc(running_crc, &record).map_err(damaged)?);
            match record.r#type.unwrap_or_default() {
                frame::CRC => {}
                frame::METADATA => {
                    let data = record.data.unwrap_or_default();
                    return Metadata::decode(&data).map_err(|cause| damaged(cause.to_string()));
                }
                // Every segment begins with a CRC record and a metadata record.
                _ => return Err(missing()),
            }
        }
    }
}

/// The names of the segments in `dir`, at least one, in order and without a gap.
fn list_segments<V: Vfs>(vfs: &V, dir: &Path) -> Result<Vec<SegmentName>, Error> {
    let mut names: Vec<_> = vfs
        .list(dir)
        .map_err(Error::io("list", dir))?
        .iter()
        .filter_map(|name| SegmentName::parse(name))
        .collect();
    names.sort();
    if names.is_empty() {
        return Err(Error::NotFound(dir.to_owned()));
    }
    for pair in names.windows(2) {
        if pair[0].seq.checked_add(1) != Some(pair[1].seq) {
            return Err(Error::Gap {
                path: dir.to_owned(),
                problem: format!("segment {} follows {}", pair[1].seq, pair[0].seq),
            });
        }
    }
    Ok(names)
}

type Files<F> = Vec<(SegmentName, PathBuf, F)>;

fn open_files<F>(
    dir: &Path,
    names: Vec<SegmentName>,
    open: impl Fn(&Path) -> io::Result<F>,
) -> Result<Files<F>, Error> {
    let open_segment = |name: SegmentName| {
        let path = name.path(dir);
        let file = open(&path).map_err(Error::io("open", &path))?;
        Ok((name, path, file))
    };
    names.into_iter().map(open_segment).collect()
}

/// Keeps a copy of a torn segment beside it, as etcd does, before its end is cut away.
fn copy_torn_segment<V: Vfs>(
    vfs: &V,
    dir: &Path,
    segment: &Segment<V::File>,
    offset: u64,
) -> Result<Repair, Error> {
    let mut copy = segment.path.clone().into_os_string();
    copy.push(".broken");
    let copy = PathBuf::from(copy);
    let file = vfs.create(&copy).map_err(Error::io("create", &copy))?;

    let mut chunk = vec![0; COPY_CHUNK_BYTES];
    let mut position = 0;
    loop {
        let read = segment.file.read_at(&mut chunk, position);
        let read_len = read.map_err(Error::io("read", &segment.path))?;
        if read_len == 0 {
            break;
        }
        // Chunks of zeros are skipped: the copy reads as zeros there anyway.
        if chunk[..read_len].iter().any(|byte| *byte != 0) {
            file.write_at(&chunk[..read_len], position)
                .map_err(Error::io("write", &copy))?;
        }
        position += read_len as u64;
    }

    let synced = file
        .set_len(position)
        .and_then(|()| file.sync_data())
        .and_then(|()| vfs.sync_dir(dir));
    synced.map_err(Error::io("sync", &copy))?;
    Ok(Repair {
        segment: segment.path.clone(),
        offset,
        copy,
    })
}

/// A snapshot record, and the sequence number of the segment that holds it.
struct SnapshotRecord {
    mark: SnapshotMark,
    conf_state: Option<ConfState>,
    seq: u64,
    /// Whether the entries that continue the snapshot were written after this record. etcd writes them before the hard
    /// state that commits the record, so they must be kept when that commit is read.
    has_following_entries: bool,
}

/// The state of recovery, built from the records read so far.
struct Scan<F> {
    dir: PathBuf,
    /// The last index of the caller's state. Recovery must start at a snapshot record that is not above it.
    state_index: u64,
    /// The newest committed snapshot record so far that is not above `state_index`.
    start: Option<SnapshotRecord>,
    /// Snapshot records above the current commit index, which a later hard state may commit.
    uncommitted_snapshots: Vec<SnapshotRecord>,
    metadata: Option<Metadata>,
    hard_state: HardState,
    /// The committed snapshot records.
    marks: Vec<SnapshotMark>,
    /// The index of the oldest of `marks` from which the log has no gap. `finish` sets it.
    oldest_start_index: u64,
    /// The newest run of entries without a gap.
    locator: EntryLocator<F>,
    /// Describes the last gap before that run, unless a snapshot record explains it.
    last_gap: Option<String>,
    /// The newest entries, up to [`TAIL_BYTES`] of data.
    tail: VecDeque<Entry>,
    tail_bytes: usize,
    /// `None` until the first segment's CRC record.
    running_crc: Option<u32>,
    /// End of the last valid record of the newest segment.
    offset: u64,
    /// Whether the newest segment ends in a torn record.
    torn: bool,
}

impl<F: VfsFile> Scan<F> {
    fn new(dir: &Path, state_index: u64) -> Self {
        Self {
            dir: dir.to_owned(),
            state_index,
            start: None,
            uncommitted_snapshots: Vec::new(),
            metadata: None,
            hard_state: HardState::default(),
            marks: Vec::new(),
            oldest_start_index: 0,
            locator: EntryLocator::starting_at(1),
            last_gap: None,
            tail: VecDeque::new(),
            tail_bytes: 0,
            running_crc: None,
            offset: 0,
            torn: false,
        }
    }

    /// Reads all segments, the oldest first.
    fn read_segments(&mut self, files: Files<F>) -> Result<VecDeque<Arc<Segment<F>>>, Error> {
        let newest_position = files.len().saturating_sub(1);
        let mut segments = VecDeque::with_capacity(files.len());
        let mut start_offset = 0;
        for (position, (name, path, file)) in files.into_iter().enumerate() {
            let segment = Arc::new(Segment {
                name,
                path,
                file,
                start_offset,
            });
            self.read_segment(&segment, position == newest_position)?;
            start_offset += self.offset;
            segments.push_back(segment);
        }
        Ok(segments)
    }

    fn read_segment(&mut self, segment: &Arc<Segment<F>>, is_newest: bool) -> Result<(), Error> {
        self.drop_entries_superseded_by_segment(segment.name.index);
        let read_error = |cause| Error::io("read", &segment.path)(cause);
        let mut frames = FrameReader::new(&segment.file, 0).map_err(read_error)?;

        // A bad record counts as a torn tail only in the newest segment. Anywhere else it is damage.
        loop {
            let offset = frames.offset();
            self.offset = offset;
            let problem = match frames.next().map_err(read_error)? {
                Frame::End => return Ok(()),
                Frame::Record { record, raw } => {
                    match next_running_crc(self.running_crc, &record) {
                        Ok(running_crc) => {
                            self.scan_record(record, segment, offset)
                                .map_err(|problem| problem.into_error(segment, offset))?;
                            self.running_crc = Some(running_crc);
                            continue;
                        }
                        Err(_) if is_newest && self.is_torn(&raw, offset) => {
                            self.torn = true;
                            return Ok(());
                        }
                        Err(problem) => problem,
                    }
                }
                Frame::Garbled { raw, .. } if is_newest && self.is_torn(&raw, offset) => {
                    self.torn = true;
                    return Ok(());
                }
                // The file ends inside a length word. etcd also treats this as a torn tail.
                Frame::Truncated
                    if is_newest && frames.remaining_bytes() < frame::LENGTH_WORD_BYTES =>
                {
                    self.torn = true;
                    return Ok(());
                }
                Frame::Garbled { problem, .. } => problem,
                Frame::Truncated => "the file ends inside of a record".to_owned(),
                Frame::InvalidLength(word) => format!("{word:#x} is not a valid record length"),
            };
            return Err(Problem(problem).into_error(segment, offset));
        }
    }

    /// Whether a bad record is torn: it has a sector of zeros (etcd's rule), and does not parse with a valid CRC. The
    /// second test keeps a flipped bit in the length word from passing as a torn tail, which would drop acknowledged
    /// records.
    fn is_torn(&self, raw: &[u8], offset: u64) -> bool {
        frame::is_torn(raw, offset)
            && frame::parse_complete_record(raw)
                .is_none_or(|record| next_running_crc(self.running_crc, &record).is_err())
    }

    /// Adds a record whose CRC is valid to the state of the scan.
    fn scan_record(
        &mut self,
        record: walpb::Record,
        segment: &Arc<Segment<F>>,
        offset: u64,
    ) -> Result<(), Problem> {
        let data = record.data.unwrap_or_default();
        let garbled = |cause: prost::DecodeError| Problem(cause.to_string());
        match record.r#type.unwrap_or_default() {
            frame::CRC => {}
            frame::METADATA => {
                let found = Metadata::decode(&data).map_err(garbled)?;
                if self.metadata.replace(found).is_some_and(|old| old != found) {
                    return Err(Problem(
                        "conflicting metadata found: the segment is another member's, or the type of \
                         a record is damaged"
                            .to_owned(),
                    ));
                }
            }
            frame::STATE => {
                let length = data.len();
                let state = HardState::decode(data).map_err(garbled)?;
                // The CRC does not cover a record's type. Another kind of record may decode as a hard state, but then
                // it has extra fields or an implausible term.
                if state.encoded_len() != length || state.term() < self.hard_state.term() {
                    return Err(Problem(format!(
                        "a state of term {} after one of term {}, or another record's type is \
                         damaged",
                        state.term(),
                        self.hard_state.term()
                    )));
                }
                self.hard_state = state;
                self.process_committed_snapshots();
            }
            frame::ENTRY => self.scan_entry(data, segment, offset)?,
            frame::SNAPSHOT => {
                let record = walpb::Snapshot::decode(data).map_err(garbled)?;
                let mark = SnapshotMark {
                    index: check_index(record.index)?,
                    term: record.term.unwrap_or_default(),
                };
                self.uncommitted_snapshots.push(SnapshotRecord {
                    mark,
                    conf_state: record.conf_state,
                    seq: segment.name.seq,
                    has_following_entries: false,
                });
                self.process_committed_snapshots();
            }
            other => return Err(Problem(format!("{other} is not a valid record type"))),
        }
        Ok(())
    }

    fn scan_entry(
        &mut self,
        data: Bytes,
        segment: &Arc<Segment<F>>,
        offset: u64,
    ) -> Result<(), Problem> {
        let size = data.len();
        let entry = decode(data).map_err(Problem)?;
        let index = check_index(entry.index)?;
        let first = self.locator.first();
        let last = self.locator.last();
        if index == 0 {
            // Entries start at index 1, so this one belongs to no log.
            return Ok(());
        }
        self.check_plausible(&entry, index).map_err(Problem)?;

        // The entry right after a snapshot continues that snapshot. An entry at or below it abandons the snapshot
        // again.
        for record in &mut self.uncommitted_snapshots {
            let snapshot_index = record.mark.index;
            record.has_following_entries = index > snapshot_index
                && (record.has_following_entries || index == snapshot_index + 1);
        }

        if index < first || index > last + 1 {
            // The log begins here, or the entries in between are gone. That is an error only if recovery needs them.
            if first <= last {
                self.last_gap = Some(format!("entry {index} follows entry {last}"));
            }
            self.reset_entries(EntryLocator::starting_at(index));
        }

        // The entry replaces any that an earlier leader wrote from its index on.
        self.drop_tail_from(index);
        let position = SeekPoint {
            index,
            segment: Arc::clone(segment),
            offset,
            running_crc: self.running_crc.unwrap_or_default(),
        };
        self.locator.push(entry.term.unwrap_or_default(), position);

        // Only the newest entries stay in memory.
        self.tail_bytes += data_len(&entry);
        self.tail.push_back(entry);
        // The newest entry is kept even if it alone exceeds the limit.
        while self.tail_bytes > TAIL_BYTES.max(size) {
            let Some(old) = self.tail.pop_front() else {
                break;
            };
            self.tail_bytes -= data_len(&old);
        }
        Ok(())
    }

    /// A record's CRC does not cover its type. A hard state whose type was damaged to "entry" decodes as an entry, with
    /// its term as type, its vote as term, and its commit index as index.
    fn check_plausible(&self, entry: &Entry, index: u64) -> Result<(), String> {
        let is_empty = entry.data.as_ref().is_none_or(Bytes::is_empty);
        let has_valid_type = match EntryType::try_from(entry.r#type.unwrap_or_default()) {
            Ok(EntryType::EntryNormal) => true,
            Ok(EntryType::EntryConfChange) => !is_empty,
            // etcd never proposes a ConfChangeV2, and crashes if one is committed.
            Ok(EntryType::EntryConfChangeV2) | Err(_) => false,
        };
        // Skip the term check while a snapshot is uncommitted: the previous entry may belong to the log that it
        // replaces.
        let previous_term = if self.uncommitted_snapshots.is_empty() {
            self.locator.term(index - 1).unwrap_or_default()
        } else {
            0
        };
        if has_valid_type && entry.term() >= previous_term {
            Ok(())
        } else {
            Err(format!(
                "entry {index} of type {} and term {} after one of term {previous_term}, or another \
                 record's type is damaged",
                entry.r#type.unwrap_or_default(),
                entry.term()
            ))
        }
    }

    /// Processes the snapshot records that the current commit index covers.
    fn process_committed_snapshots(&mut self) {
        let commit = self.hard_state.commit.unwrap_or_default();
        let (committed, uncommitted_snapshots): (Vec<SnapshotRecord>, _) =
            std::mem::take(&mut self.uncommitted_snapshots)
                .into_iter()
                .partition(|record| record.mark.index <= commit);
        self.uncommitted_snapshots = uncommitted_snapshots;
        for record in committed {
            self.process_snapshot_record(record);
        }
    }

    /// Processes a committed snapshot record. If the log has the snapshot's last entry, the log stays valid. Otherwise
    /// the snapshot was received from another member, and replaces the entries read so far.
    fn process_snapshot_record(&mut self, record: SnapshotRecord) {
        let SnapshotMark { index, term } = record.mark;
        match self.locator.term(index) {
            // The log has the snapshot's last entry.
            Some(found) if found == term => {}
            // Entries that begin right after the snapshot belong to it, wherever the record is.
            None if index + 1 == self.locator.first() => self.locator.set_term_before_first(term),
            // The snapshot is older than the entries that are still in the log.
            None if index < self.locator.first() => {}
            // A received snapshot, whose following entries are already read. Drop only the old history before them.
            Some(_) if record.has_following_entries => {
                self.locator.rebase_on_snapshot(index, term);
                self.drop_tail_through(index);
            }
            // A received snapshot without following entries: the log restarts after it.
            _ => {
                self.last_gap = None;
                self.reset_entries(EntryLocator::starting_after(index, term));
            }
        }
        self.marks.push(record.mark);
        let start_index = self.start.as_ref().map_or(0, |start| start.mark.index);
        if index <= self.state_index && index >= start_index {
            self.start = Some(record);
        }
    }

    /// Drops the entries from `index` on, on reaching a segment with `index` in its name. They were already obsolete
    /// when that segment was created. This discards the log that a received snapshot replaced, even if it is partly
    /// deleted.
    fn drop_entries_superseded_by_segment(&mut self, index: u64) {
        let index = index.max(1);
        if index < self.locator.first() {
            self.reset_entries(EntryLocator::starting_at(index));
        } else if index <= self.locator.last() {
            self.locator.truncate_after(index - 1);
            self.drop_tail_from(index);
        }
    }

    /// Removes the entries from `index` on from the in-memory tail.
    fn drop_tail_from(&mut self, index: u64) {
        while self.tail.back().is_some_and(|old| old.index >= Some(index)) {
            let old = self.tail.pop_back();
            self.tail_bytes -= old.map_or(0, |old| data_len(&old));
        }
    }

    /// Removes the entries up to `index` from the in-memory tail.
    fn drop_tail_through(&mut self, index: u64) {
        while self
            .tail
            .front()
            .is_some_and(|old| old.index <= Some(index))
        {
            let old = self.tail.pop_front();
            self.tail_bytes -= old.map_or(0, |old| data_len(&old));
        }
    }

    /// Forgets all entries read so far, and continues with the empty `locator`.
    fn reset_entries(&mut self, locator: EntryLocator<F>) {
        self.locator = locator;
        self.tail.clear();
        self.tail_bytes = 0;
    }

    /// Checks that the log has no gap from its start on, and forgets what comes before.
    fn finish(&mut self) -> Result<(Metadata, SnapshotRecord), Error> {
        let commit = self.hard_state.commit.unwrap_or_default();
        let first = self.locator.first();
        let last = self.locator.last();
        let gap = |problem: String| Error::Gap {
            path: self.dir.clone(),
            problem,
        };

        // Refuse to start if entries continue a received snapshot that no hard state commits. They could be mistaken
        // for part of the log that the snapshot replaces.
        let lacks_commit = |record: &&SnapshotRecord| {
            let SnapshotMark { index, term } = record.mark;
            record.has_following_entries && self.locator.term(index) != Some(term)
        };
        if let Some(SnapshotRecord { mark, .. }) =
            self.uncommitted_snapshots.iter().find(lacks_commit)
        {
            return Err(gap(format!(
                "entries follow the snapshot at {}, and the state that commits it is missing",
                mark.index
            )));
        }

        let start = match (self.start.take(), self.last_gap.take()) {
            (Some(start), _) if start.mark.index + 1 >= first => start,
            (Some(_), Some(last_gap)) => return Err(gap(last_gap)),
            // The caller accepts any starting point, so the fault is in the log and not in the caller's state.
            _ if self.state_index == u64::MAX => {
                return Err(gap("no record says where it begins".to_owned()));
            }
            _ => {
                return Err(Error::SnapshotNotFound {
                    path: self.dir.clone(),
                    state_index: self.state_index,
                    first,
                });
            }
        };

        // The snapshot's last entry is committed, even if a later hard state has a lower commit index.
        let commit = commit.max(start.mark.index);
        if commit > last {
            let problem = format!("entry {commit} is committed and the log ends at {last}");
            return Err(gap(problem));
        }
        let no_metadata = || gap("the metadata record is missing".to_owned());
        let metadata = self.metadata.ok_or_else(no_metadata)?;

        let start_index = start.mark.index;
        let possible_starts = self
            .marks
            .iter()
            .map(|mark| mark.index)
            .filter(|index| index + 1 >= first);
        self.oldest_start_index = possible_starts.min().unwrap_or(start_index);
        self.locator.drop_before(start_index + 1);
        self.drop_tail_through(start_index);
        self.marks.retain(|mark| mark.index >= start_index);
        Ok((metadata, start))
    }
}

/// Checks a record's CRC and returns the running CRC after it. The first segment's CRC record sets the initial value.
fn next_running_crc(running_crc: Option<u32>, record: &walpb::Record) -> Result<u32, String> {
    let found = record.crc.unwrap_or_default();
    let before = match (running_crc, record.r#type) {
        (None, Some(frame::CRC)) => return Ok(found),
        (None, _) => return Err("the segment does not begin with a CRC record".to_owned()),
        (Some(running_crc), _) => running_crc,
    };
    let data = record.data.as_deref().unwrap_or_default();
    let expected = crc32c::crc32c_append(before, data);
    if found == expected {
        Ok(expected)
    } else {
        Err(format!("crc mismatch: {found:08x}, {expected:08x} wanted"))
    }
}

/// Rejects the two largest indices, so that adding 1 or 2 to an index cannot overflow.
fn check_index(index: Option<u64>) -> Result<u64, Problem> {
    let index = index.unwrap_or_default();
    if index < u64::MAX - 1 {
        Ok(index)
    } else {
        Err(Problem(format!("{index} is no index")))
    }
}

fn data_len(entry: &Entry) -> usize {
    entry.data.as_ref().map_or(0, Bytes::len)
}

/// Why a record is invalid.
struct Problem(String);

impl Problem {
    fn into_error<F>(self, segment: &Segment<F>, offset: u64) -> Error {
        Error::Corrupt {
            path: segment.path.clone(),
            offset,
            problem: self.0,
        }
    }
}
