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
    index::{Checkpoint, Index},
    log::{Anchor, source},
    reader::decode,
    segment::{Name, Segment, clear_end},
};

/// Entries that are handed over in memory: the newest, up to this many bytes of data.
pub const TAIL_BYTES: usize = 32 << 20;
/// A torn segment is copied in pieces of this many bytes.
const COPY_CHUNK: usize = 1 << 20;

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
    /// Every committed snapshot record from that one on, in the log's order; also those above what
    /// the log was opened for.
    pub marks: Vec<SnapshotMark>,
    /// The last index of the oldest state that the log continues. It cannot be opened for an older state.
    pub continues: u64,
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
    /// The segment as it was found.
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
    /// The segment whose end a power cut tore, and where it did.
    pub torn: Option<(PathBuf, u64)>,
}

impl<V: Vfs> Wal<V> {
    /// Opens the log in `dir` for appending, for a state that is durable up to `at_most`. It is read from the newest
    /// committed snapshot record that is not above `at_most`. As in etcd, records above the last commit index are
    /// ignored. Entries up to that record are not returned, and [`Reader`](crate::Reader)s do not see them.
    ///
    /// A torn tail is removed only by etcd's rule: it is in the last segment, and a whole sector of the record never
    /// reached the disk. One case that etcd treats as torn is rejected: a record that is complete although its length
    /// word says otherwise.
    ///
    /// # Errors
    /// [`Error::SnapshotNotFound`] when the log begins after `at_most`, and any damage; nothing is changed then.
    pub fn open(
        vfs: Arc<V>,
        dir: &Path,
        at_most: u64,
        options: Options,
    ) -> Result<(Self, Recovered), Error> {
        let files = open_files(dir, names(&*vfs, dir)?, |path| vfs.open(path))?;
        let mut scan = Scan::new(dir, at_most);
        let mut closed = scan.read_segments(files)?;
        let (metadata, found) = scan.finish()?;
        let Some(segment) = closed.pop_back() else {
            return Err(Error::NotFound(dir.to_owned()));
        };

        let repair = if scan.torn {
            Some(copy_torn_segment(&*vfs, dir, &segment, scan.offset)?)
        } else {
            None
        };

        // Zeroes everything after the last record before anything is appended: a stale byte there would be mistaken for
        // a record after the next crash.
        let length = clear_end(&segment.file, scan.offset, options.segment_bytes)
            .map_err(Error::io("clear the end of", &segment.path))?;
        // The process that named the segments may have crashed before the names were durable.
        vfs.sync_dir(dir).map_err(Error::io("sync", dir))?;
        // Everything that was read is durable: the last segment was synced just now, and the others when they were
        // closed.
        scan.index.note_synced();

        let recovered = Recovered {
            metadata,
            hard_state: scan.hard_state,
            start: Start {
                mark: found.mark,
                conf_state: found.conf_state.unwrap_or_default(),
            },
            entries: scan.tail.into(),
            marks: scan.marks,
            continues: scan.continues,
            repair,
        };
        let wal = Self {
            source: source(&vfs, dir, options)?,
            vfs,
            dir: dir.to_owned(),
            options,
            metadata,
            hard_state: scan.hard_state,
            closed,
            segment,
            anchor: Anchor {
                index: found.mark.index,
                seq: found.seq,
            },
            offset: scan.offset,
            length,
            is_filled: false,
            chain: scan.chain.unwrap_or_default(),
            index: Arc::new(RwLock::new(scan.index)),
            poisoned: false,
            appended: 0,
        };
        Ok((wal, recovered))
    }

    /// Reads the log in `dir` as [`Wal::open`] does, and changes nothing. A torn tail is not damage: the next start
    /// removes it.
    ///
    /// # Errors
    /// As [`Wal::open`]; also when another process has the log open.
    pub fn verify(vfs: &V, dir: &Path, at_most: u64) -> Result<LogSummary, Error> {
        Self::read(vfs, dir, at_most).map(|(summary, _)| summary)
    }

    /// The same, with a reader for the entries. The log cannot be opened for appending until the reader is dropped.
    ///
    /// # Errors
    /// As [`Wal::verify`].
    pub fn read(vfs: &V, dir: &Path, at_most: u64) -> Result<(LogSummary, Reader<V>), Error> {
        let files = open_files(dir, names(vfs, dir)?, |path| vfs.open_to_read(path))?;
        let mut scan = Scan::new(dir, at_most);
        let segments = scan.read_segments(files)?;
        let (metadata, found) = scan.finish()?;
        let newest = segments.back();
        let summary = LogSummary {
            metadata,
            segments: segments.len(),
            bytes: newest.map_or(0, |newest| newest.begin) + scan.offset,
            start: found.mark,
            commit: scan.hard_state.commit.unwrap_or_default(),
            last: scan.index.last(),
            torn: newest
                .filter(|_| scan.torn)
                .map(|newest| (newest.path.clone(), scan.offset)),
        };
        Ok((summary, Reader::new(Arc::new(RwLock::new(scan.index)))))
    }

    /// Reads the owner of the log in `dir` from the head of its oldest segment. The log must not be open.
    ///
    /// # Errors
    /// [`Error::NotFound`] when there is no log, [`Error::Corrupt`] when the head is invalid, and I/O errors.
    pub fn metadata_of(vfs: &V, dir: &Path) -> Result<Metadata, Error> {
        let Some(path) = names(vfs, dir)?.first().map(|name| name.path(dir)) else {
            return Err(Error::NotFound(dir.to_owned()));
        };
        let file = vfs.open(&path).map_err(Error::io("open", &path))?;
        let read_error = |cause| Error::io("read", &path)(cause);
        let mut frames = FrameReader::new(&file, 0).map_err(read_error)?;

        let mut chain = None;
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
            chain = Some(chain_after(chain, &record).map_err(damaged)?);
            match record.r#type.unwrap_or_default() {
                frame::CRC => {}
                frame::METADATA => {
                    let data = record.data.unwrap_or_default();
                    return Metadata::decode(&data).map_err(|cause| damaged(cause.to_string()));
                }
                // Every segment begins with these two.
                _ => return Err(missing()),
            }
        }
    }
}

/// The names of the segments in `dir`, at least one, in order and without a gap.
fn names<V: Vfs>(vfs: &V, dir: &Path) -> Result<Vec<Name>, Error> {
    let mut names: Vec<_> = vfs
        .list(dir)
        .map_err(Error::io("list", dir))?
        .iter()
        .filter_map(|name| Name::parse(name))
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

type Files<F> = Vec<(Name, PathBuf, F)>;

fn open_files<F>(
    dir: &Path,
    names: Vec<Name>,
    open: impl Fn(&Path) -> io::Result<F>,
) -> Result<Files<F>, Error> {
    let open = |name: Name| {
        let path = name.path(dir);
        let file = open(&path).map_err(Error::io("open", &path))?;
        Ok((name, path, file))
    };
    names.into_iter().map(open).collect()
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

    let mut chunk = vec![0; COPY_CHUNK];
    let mut position = 0;
    loop {
        let read = segment.file.read_at(&mut chunk, position);
        let n = read.map_err(Error::io("read", &segment.path))?;
        if n == 0 {
            break;
        }
        // Zeros after the log's end need no copy.
        if chunk[..n].iter().any(|byte| *byte != 0) {
            file.write_at(&chunk[..n], position)
                .map_err(Error::io("write", &copy))?;
        }
        position += n as u64;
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
    /// Whether the entry after the snapshot, and all later ones, were written after this record. etcd writes them
    /// before the hard state that commits the record.
    is_followed: bool,
}

/// What the records read so far add up to.
struct Scan<F> {
    dir: PathBuf,
    at_most: u64,
    /// The newest record to begin at so far.
    start: Option<SnapshotRecord>,
    /// Records above the commit index so far, which the next state may commit.
    uncommitted: Vec<SnapshotRecord>,
    metadata: Option<Metadata>,
    hard_state: HardState,
    /// The committed snapshot records.
    marks: Vec<SnapshotMark>,
    /// The lowest of them from which on there is no gap, once all is read.
    continues: u64,
    /// The entries without a gap up to the newest.
    index: Index<F>,
    /// The last gap before them that no record explains.
    last_gap: Option<String>,
    tail: VecDeque<Entry>,
    tail_bytes: usize,
    /// `None` until the first segment's CRC record.
    chain: Option<u32>,
    /// End of the last valid record of the newest segment.
    offset: u64,
    torn: bool,
}

impl<F: VfsFile> Scan<F> {
    fn new(dir: &Path, at_most: u64) -> Self {
        Self {
            dir: dir.to_owned(),
            at_most,
            start: None,
            uncommitted: Vec::new(),
            metadata: None,
            hard_state: HardState::default(),
            marks: Vec::new(),
            continues: 0,
            index: Index::from(1),
            last_gap: None,
            tail: VecDeque::new(),
            tail_bytes: 0,
            chain: None,
            offset: 0,
            torn: false,
        }
    }

    /// Reads all segments, the oldest first.
    fn read_segments(&mut self, files: Files<F>) -> Result<VecDeque<Arc<Segment<F>>>, Error> {
        let newest = files.len().saturating_sub(1);
        let mut segments = VecDeque::with_capacity(files.len());
        let mut begin = 0;
        for (position, (name, path, file)) in files.into_iter().enumerate() {
            let segment = Arc::new(Segment {
                name,
                path,
                file,
                begin,
            });
            self.read_segment(&segment, position == newest)?;
            begin += self.offset;
            segments.push_back(segment);
        }
        Ok(segments)
    }

    fn read_segment(&mut self, segment: &Arc<Segment<F>>, is_newest: bool) -> Result<(), Error> {
        self.truncate_before_segment(segment.name.index);
        let read_error = |cause| Error::io("read", &segment.path)(cause);
        let mut frames = FrameReader::new(&segment.file, 0).map_err(read_error)?;

        loop {
            let offset = frames.offset();
            self.offset = offset;
            let problem = match frames.next().map_err(read_error)? {
                Frame::End => return Ok(()),
                Frame::Record { record, raw } => match chain_after(self.chain, &record) {
                    Ok(chain) => {
                        self.apply_record(record, segment, offset)
                            .map_err(|problem| problem.into_error(segment, offset))?;
                        self.chain = Some(chain);
                        continue;
                    }
                    Err(_) if is_newest && self.is_torn(&raw, offset) => {
                        self.torn = true;
                        return Ok(());
                    }
                    Err(problem) => problem,
                },
                Frame::Garbled { raw, .. } if is_newest && self.is_torn(&raw, offset) => {
                    self.torn = true;
                    return Ok(());
                }
                // Not even a length word: etcd also treats this as a torn end.
                Frame::Short if is_newest && frames.remaining_bytes() < frame::WORD => {
                    self.torn = true;
                    return Ok(());
                }
                Frame::Garbled { problem, .. } => problem,
                Frame::Short => "the file ends inside of a record".to_owned(),
                Frame::BadWord(word) => format!("{word:#x} is not a valid record length"),
            };
            return Err(Problem(problem).into_error(segment, offset));
        }
    }

    /// etcd's rule, plus one more. A length word with a flipped bit can reach into the zeros after the log and look
    /// torn. But then its record is complete, and acknowledged records may follow it.
    fn is_torn(&self, raw: &[u8], offset: u64) -> bool {
        frame::is_torn(raw, offset)
            && frame::parse_complete_record(raw)
                .is_none_or(|record| chain_after(self.chain, &record).is_err())
    }

    fn apply_record(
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
                if state.encoded_len() != length || state.term() < self.hard_state.term() {
                    return Err(Problem(format!(
                        "a state of term {} after one of term {}, or another record's type is \
                         damaged",
                        state.term(),
                        self.hard_state.term()
                    )));
                }
                self.hard_state = state;
                self.take_committed_records();
            }
            frame::ENTRY => self.apply_entry(data, segment, offset)?,
            frame::SNAPSHOT => {
                let record = walpb::Snapshot::decode(data).map_err(garbled)?;
                let mark = SnapshotMark {
                    index: check_index(record.index)?,
                    term: record.term.unwrap_or_default(),
                };
                self.uncommitted.push(SnapshotRecord {
                    mark,
                    conf_state: record.conf_state,
                    seq: segment.name.seq,
                    is_followed: false,
                });
                self.take_committed_records();
            }
            other => return Err(Problem(format!("{other} is not a valid record type"))),
        }
        Ok(())
    }

    fn apply_entry(
        &mut self,
        data: Bytes,
        segment: &Arc<Segment<F>>,
        offset: u64,
    ) -> Result<(), Problem> {
        let size = data.len();
        let entry = decode(data).map_err(Problem)?;
        let index = check_index(entry.index)?;
        let first = self.index.first();
        let last = self.index.last();
        if index == 0 {
            // No log begins below it.
            return Ok(());
        }
        self.check_plausible(&entry, index).map_err(Problem)?;

        for record in &mut self.uncommitted {
            let after = record.mark.index;
            record.is_followed = index > after && (record.is_followed || index == after + 1);
        }

        if index < first || index > last + 1 {
            // The log begins here, or the entries in between are gone. That is an error only if recovery needs them.
            if first <= last {
                self.last_gap = Some(format!("entry {index} follows entry {last}"));
            }
            self.begin(Index::from(index));
        }

        // It replaces what an earlier leader wrote from its index on.
        self.drop_tail_from(index);
        let place = Checkpoint {
            index,
            segment: Arc::clone(segment),
            offset,
            chain: self.chain.unwrap_or_default(),
        };
        self.index.push(entry.term.unwrap_or_default(), place);

        // Only the newest entries stay in memory.
        self.tail_bytes += data_len(&entry);
        self.tail.push_back(entry);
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
        // Entries of another history may lie before a snapshot that is not committed yet.
        let previous_term = if self.uncommitted.is_empty() {
            self.index.term(index - 1).unwrap_or_default()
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

    /// Takes the snapshot records that are committed by now.
    fn take_committed_records(&mut self) {
        let commit = self.hard_state.commit.unwrap_or_default();
        let (committed, uncommitted): (Vec<SnapshotRecord>, _) =
            std::mem::take(&mut self.uncommitted)
                .into_iter()
                .partition(|record| record.mark.index <= commit);
        self.uncommitted = uncommitted;
        for record in committed {
            self.process_snapshot_record(record);
        }
    }

    /// Processes a committed record. If the log has the entry that it stands for, later entries continue it. Otherwise
    /// the snapshot came from another member, and the entries belong to another history.
    fn process_snapshot_record(&mut self, record: SnapshotRecord) {
        let SnapshotMark { index, term } = record.mark;
        match self.index.term(index) {
            Some(found) if found == term => {}
            // Entries that begin right after the snapshot belong to it, wherever the record is.
            None if index + 1 == self.index.first() => self.index.set_base(term),
            None if index < self.index.first() => {}
            Some(_) if record.is_followed => {
                self.index.rebase(index, term);
                self.drop_tail_through(index);
            }
            _ => {
                self.last_gap = None;
                self.begin(Index::starting_after(index, term));
            }
        }
        self.marks.push(record.mark);
        let newest = self.start.as_ref().map_or(0, |start| start.mark.index);
        if index <= self.at_most && index >= newest {
            self.start = Some(record);
        }
    }

    /// Called at the start of a segment named after `index`: entries from there on in earlier segments were dead by
    /// then. This is how a restart at a snapshot ends the history before it, even if only some of that history's
    /// segments are left.
    fn truncate_before_segment(&mut self, index: u64) {
        let index = index.max(1);
        if index < self.index.first() {
            self.begin(Index::from(index));
        } else if index <= self.index.last() {
            self.index.truncate_after(index - 1);
            self.drop_tail_from(index);
        }
    }

    /// Removes the entries from `index` on.
    fn drop_tail_from(&mut self, index: u64) {
        while self.tail.back().is_some_and(|old| old.index >= Some(index)) {
            let old = self.tail.pop_back();
            self.tail_bytes -= old.map_or(0, |old| data_len(&old));
        }
    }

    /// Removes the entries up to `index`.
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

    fn begin(&mut self, index: Index<F>) {
        self.index = index;
        self.tail.clear();
        self.tail_bytes = 0;
    }

    /// Checks that the log has no gap from its start on, and forgets what comes before.
    fn finish(&mut self) -> Result<(Metadata, SnapshotRecord), Error> {
        let (commit, first, last) = (
            self.hard_state.commit.unwrap_or_default(),
            self.index.first(),
            self.index.last(),
        );
        let gap = |problem: String| Error::Gap {
            path: self.dir.clone(),
            problem,
        };

        // Refusing to start is better than mistaking these entries for part of the old history.
        let lacks_commit = |record: &&SnapshotRecord| {
            let SnapshotMark { index, term } = record.mark;
            record.is_followed && self.index.term(index) != Some(term)
        };
        if let Some(SnapshotRecord { mark, .. }) = self.uncommitted.iter().find(lacks_commit) {
            return Err(gap(format!(
                "entries follow the snapshot at {}, and the state that commits it is missing",
                mark.index
            )));
        }

        let start = match (self.start.take(), self.last_gap.take()) {
            (Some(start), _) if start.mark.index + 1 >= first => start,
            (Some(_), Some(last_gap)) => return Err(gap(last_gap)),
            _ if self.at_most == u64::MAX => {
                return Err(gap("no record says where it begins".to_owned()));
            }
            _ => {
                return Err(Error::SnapshotNotFound {
                    path: self.dir.clone(),
                    at_most: self.at_most,
                    first,
                });
            }
        };

        // A snapshot record that was taken stands for a committed entry, whatever a later state says.
        let commit = commit.max(start.mark.index);
        if commit > last {
            let problem = format!("entry {commit} is committed and the log ends at {last}");
            return Err(gap(problem));
        }
        let no_metadata = || gap("the metadata record is missing".to_owned());
        let metadata = self.metadata.ok_or_else(no_metadata)?;

        let oldest = start.mark.index;
        let continued = self
            .marks
            .iter()
            .map(|mark| mark.index)
            .filter(|index| index + 1 >= first);
        self.continues = continued.min().unwrap_or(oldest);
        self.index.drop_before(oldest + 1);
        self.drop_tail_through(oldest);
        self.marks.retain(|mark| mark.index >= oldest);
        Ok((metadata, start))
    }
}

/// The CRC chain after a record, if the record matches it. The first segment's CRC record sets the initial value.
fn chain_after(chain: Option<u32>, record: &walpb::Record) -> Result<u32, String> {
    let found = record.crc.unwrap_or_default();
    let before = match (chain, record.r#type) {
        (None, Some(frame::CRC)) => return Ok(found),
        (None, _) => return Err("the segment does not begin with a CRC record".to_owned()),
        (Some(chain), _) => chain,
    };
    let data = record.data.as_deref().unwrap_or_default();
    let expected = crc32c::crc32c_append(before, data);
    if found == expected {
        Ok(expected)
    } else {
        Err(format!("crc mismatch: {found:08x}, {expected:08x} wanted"))
    }
}

/// Rejects an index so large that the next one would overflow.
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
