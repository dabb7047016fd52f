//! The log as it is written: creation, appending, cutting segments, dropping them.

use std::{
    collections::VecDeque,
    path::{Path, PathBuf},
    sync::Arc,
};

use parking_lot::RwLock;
use prost::Message;
use proto::{
    entries::data_bytes,
    etcdserverpb,
    raftpb::{ConfState, Entry, HardState},
    walpb,
};

use crate::{
    Error, HeldSegments, Reader, Vfs, VfsFile,
    frame::{self, encode},
    index::{Checkpoint, Index},
    segment::{Name, Segment, SegmentSource, extend},
};

/// Length at which a segment is closed and the next one begun, in bytes. etcd's are 64,000,000 long;
/// its reader takes any length.
pub const SEGMENT_BYTES: u64 = 64 << 20;
/// Maximum number of segments that one call of [`Wal::release`] deletes, since appends wait for it.
pub const RELEASE_AT_ONCE: usize = 8;
/// The most that a frame adds to the data of an entry, and the most that a hard state takes.
const FRAME_BYTES: usize = 64;
/// The unit in which the system caches a file.
pub(crate) const PAGE_BYTES: u64 = 4096;

/// How the log is written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Options {
    /// Length at which a segment is closed, in bytes. A record is never split, so a segment may exceed this by its last
    /// append.
    pub segment_bytes: u64,
    /// Whether a thread fills the next segment with zeros, in step with appends. Without it the next
    /// segment is allocated at the cut, which keeps a simulation in one thread.
    pub prepare_ahead: bool,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            segment_bytes: SEGMENT_BYTES,
            prepare_ahead: true,
        }
    }
}

/// The member and cluster that own the log. Every segment records them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Metadata {
    /// The member.
    pub node_id: u64,
    /// Its cluster.
    pub cluster_id: u64,
}

impl Metadata {
    fn encode(self) -> Vec<u8> {
        // Both fields are written even when they are 0, as etcd does.
        etcdserverpb::Metadata {
            node_id: Some(self.node_id),
            cluster_id: Some(self.cluster_id),
        }
        .encode_to_vec()
    }

    pub(crate) fn decode(data: &[u8]) -> Result<Self, prost::DecodeError> {
        let record = etcdserverpb::Metadata::decode(data)?;
        Ok(Self {
            node_id: record.node_id.unwrap_or_default(),
            cluster_id: record.cluster_id.unwrap_or_default(),
        })
    }
}

/// The entry that a snapshot stands for; (0, 0) is the beginning of the log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SnapshotMark {
    /// Its index.
    pub index: u64,
    /// Its term.
    pub term: u64,
}

/// Where a reader starts in the log: the content of a snapshot record.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Start {
    /// The entry before the first one.
    pub mark: SnapshotMark,
    /// The members as of it; empty when the record does not say, as at the beginning of a log.
    pub conf_state: ConfState,
}

/// What [`Wal::release`] dropped.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ReleasedSegments {
    /// Segments.
    pub segments: usize,
    /// Bytes that their records took.
    pub bytes: u64,
    /// Whether [`RELEASE_AT_ONCE`] was reached and there is more to drop.
    pub more: bool,
}

/// The newest snapshot record that is known to be durable and whose state is on disk.
#[derive(Clone, Copy)]
pub(crate) struct Anchor {
    pub index: u64,
    /// Sequence number of the segment that holds the record.
    pub seq: u64,
}

fn mark_record(mark: SnapshotMark, conf_state: Option<ConfState>) -> Vec<u8> {
    walpb::Snapshot {
        index: Some(mark.index),
        term: Some(mark.term),
        conf_state,
    }
    .encode_to_vec()
}

/// An open log. One at a time has a directory open; [`Reader`]s share it.
pub struct Wal<V: Vfs> {
    pub(crate) vfs: Arc<V>,
    pub(crate) dir: PathBuf,
    pub(crate) options: Options,
    pub(crate) metadata: Metadata,
    pub(crate) hard_state: HardState,
    /// The segments before the one that is written, oldest first.
    pub(crate) closed: VecDeque<Arc<Segment<V::File>>>,
    pub(crate) segment: Arc<Segment<V::File>>,
    pub(crate) anchor: Anchor,
    /// Where the next frame goes.
    pub(crate) offset: u64,
    /// Length of the segment's file. From `offset` to here it reads as zeros, durably.
    pub(crate) length: u64,
    /// Whether these zeros were written and not only allocated: syncs then change no metadata.
    pub(crate) is_filled: bool,
    /// The CRC of everything before `offset`.
    pub(crate) chain: u32,
    pub(crate) index: Arc<RwLock<Index<V::File>>>,
    pub(crate) source: SegmentSource<V>,
    /// Set while a write is under way, so that it stays set when the write fails.
    pub(crate) poisoned: bool,
    /// Bytes of frames appended since it was opened.
    pub(crate) appended: u64,
}

impl<V: Vfs> Wal<V> {
    /// Creates a log in `dir`, which must be missing or empty.
    ///
    /// It is created under another name and renamed when it is complete: a crash leaves no log or this one.
    ///
    /// # Errors
    /// [`Error::Exists`] when there is a log, and I/O errors. A directory that holds anything else is not replaced.
    pub fn create(
        vfs: Arc<V>,
        dir: &Path,
        metadata: Metadata,
        options: Options,
    ) -> Result<Self, Error> {
        // The rename replaces an empty directory, which may have been created for the log.
        let names = vfs.list(dir).unwrap_or_default();
        if names.iter().any(|name| Name::parse(name).is_some()) {
            return Err(Error::Exists(dir.to_owned()));
        }

        // Appends to the whole name: two logs side by side may differ only in what looks like an extension.
        let mut temp_dir = dir.as_os_str().to_owned();
        temp_dir.push(".tmp");
        let temp_dir = PathBuf::from(temp_dir);
        remove_temp_dir(&*vfs, &temp_dir)?;
        vfs.create_dir(&temp_dir)
            .map_err(Error::io("create", &temp_dir))?;
        let prepared = SegmentSource::inline().next(&*vfs, &temp_dir, options.segment_bytes)?;
        let name = Name { seq: 0, index: 0 };

        let mut head = Vec::new();
        let chain = encode(&mut head, 0, frame::CRC, None);
        let chain = encode(&mut head, chain, frame::METADATA, Some(&metadata.encode()));
        let mark = mark_record(SnapshotMark::default(), None);
        let chain = encode(&mut head, chain, frame::SNAPSHOT, Some(&mark));
        let mut segment = prepared.begin(&*vfs, &temp_dir, name, 0, &head)?;

        failpoint::WAL_BEFORE_CREATE_RENAME.hit();
        let renamed = vfs.rename(&temp_dir, dir);
        failpoint::WAL_AFTER_CREATE_RENAME.hit();
        let parent = dir.parent().unwrap_or(dir);
        renamed
            .and_then(|()| vfs.sync_dir(parent))
            .map_err(Error::io("put in place", dir))?;
        segment.path = name.path(dir);

        Ok(Self {
            source: source(&vfs, dir, options)?,
            vfs,
            dir: dir.to_owned(),
            options,
            metadata,
            hard_state: HardState::default(),
            closed: VecDeque::new(),
            segment: Arc::new(segment),
            anchor: Anchor { index: 0, seq: 0 },
            offset: head.len() as u64,
            length: options.segment_bytes,
            is_filled: false,
            chain,
            index: Arc::new(RwLock::new(Index::starting_after(0, 0))),
            poisoned: false,
            appended: 0,
        })
    }

    /// The member and cluster that own the log.
    pub fn metadata(&self) -> Metadata {
        self.metadata
    }

    /// Index of the oldest entry held; one past [`Self::last_index`] when there is none.
    pub fn first_index(&self) -> u64 {
        self.index.read().first()
    }

    /// Index of the newest entry.
    pub fn last_index(&self) -> u64 {
        self.index.read().last()
    }

    /// Bytes of the log on the disk: all segments, the newest one up to its last record.
    pub fn retained_bytes(&self) -> u64 {
        let oldest = self.closed.front().unwrap_or(&self.segment);
        self.end_offset() - oldest.begin
    }

    /// The lowest index from which all entries are within the newest `bytes` of the log, give or take 64 KiB. One past
    /// [`Self::last_index`] when none fits. Use it to limit how much is retained.
    pub fn index_within(&self, bytes: u64) -> u64 {
        self.index
            .read()
            .first_within_bytes(self.end_offset(), bytes)
    }

    fn end_offset(&self) -> u64 {
        self.segment.begin + self.offset
    }

    /// Bytes that were appended since the log was opened.
    pub fn appended_bytes(&self) -> u64 {
        self.appended
    }

    /// For reading entries from other threads.
    pub fn reader(&self) -> Reader<V> {
        Reader::new(Arc::clone(&self.index))
    }

    /// Appends entries and then the hard state, in one write. Entries from the index of the first one on are replaced.
    /// With `sync` they are durable on return, together with all before them.
    ///
    /// A commit index below one that was written before is raised to it: a snapshot record may depend on that one, and
    /// readers ignore uncommitted records.
    ///
    /// # Errors
    /// [`Error::Refused`] for entries that leave a gap or replace what a snapshot covers; the log is unchanged. Any
    /// other error is fatal: the process must exit.
    pub fn append(
        &mut self,
        entries: &[Entry],
        hard_state: Option<&HardState>,
        sync: bool,
    ) -> Result<(), Error> {
        self.check_order(entries)?;

        // Growing in steps would copy the frames again.
        let bytes = data_bytes(entries) + (entries.len() + 1) * FRAME_BYTES;
        let mut frames = Vec::with_capacity(bytes + PAGE_BYTES as usize);
        let mut positions = Vec::with_capacity(entries.len());
        let mut chain = self.chain;
        let mut record = Vec::new();
        for entry in entries {
            let offset = self.offset + frames.len() as u64;
            positions.push((entry, offset, chain));
            record.clear();
            // A vector always has room.
            let _ = entry.encode(&mut record);
            chain = encode(&mut frames, chain, frame::ENTRY, Some(&record));
        }

        let hard_state = hard_state.map(|state| with_commit_at_least(*state, self.commit()));
        if let Some(state) = &hard_state {
            chain = encode(
                &mut frames,
                chain,
                frame::STATE,
                Some(&state.encode_to_vec()),
            );
        }

        self.write(frames, chain, sync)?;
        {
            let mut index = self.index.write();
            for (entry, offset, chain) in positions {
                let place = Checkpoint {
                    index: entry.index.unwrap_or_default(),
                    segment: Arc::clone(&self.segment),
                    offset,
                    chain,
                };
                index.push(entry.term.unwrap_or_default(), place);
            }
            if sync {
                index.note_synced();
            }
        }

        if let Some(state) = hard_state {
            self.hard_state = state;
        }

        // Under load, the log cuts early from a segment that was only allocated: syncs are faster in a filled one.
        let has_filled_successor = !self.is_filled && self.source.is_filled();
        if self.offset >= self.options.segment_bytes || has_filled_successor {
            self.cut()?;
        }
        Ok(())
    }

    /// Durably records that the state is on disk up to `mark`, so that recovery may start there. The commit index is
    /// raised to it in the same write; otherwise readers would ignore the record. Entries are kept until
    /// [`Self::release`].
    ///
    /// # Errors
    /// [`Error::Refused`] for a mark that is not an entry of the log; any other error is fatal.
    pub fn save_snapshot_mark(
        &mut self,
        mark: SnapshotMark,
        conf_state: ConfState,
    ) -> Result<(), Error> {
        let oldest = self.first_index();
        let last = self.last_index();
        match self.index.read().term(mark.index) {
            Some(term) if term == mark.term => {}
            Some(term) => {
                let SnapshotMark { index, term: found } = mark;
                return Err(Error::Refused(format!(
                    "a snapshot at {index} of term {found}, which is of term {term} in the log"
                )));
            }
            None => {
                return Err(Error::Refused(format!(
                    "a snapshot at {} of a log of {oldest} to {last}",
                    mark.index
                )));
            }
        }

        let mut frames = Vec::new();
        let mut chain = self.chain;
        let state = with_commit_at_least(self.hard_state, mark.index);
        if state != self.hard_state {
            let data = state.encode_to_vec();
            chain = encode(&mut frames, chain, frame::STATE, Some(&data));
        }

        failpoint::RAFT_BEFORE_WAL_SAVE_SNAPSHOT.hit();
        let data = mark_record(mark, Some(conf_state));
        let chain = encode(&mut frames, chain, frame::SNAPSHOT, Some(&data));
        self.write(frames, chain, true)?;
        self.hard_state = state;
        self.anchor_at(mark.index);
        Ok(())
    }

    /// Deletes the oldest segments whose entries are all below `index`. Keeps those that the newest snapshot record
    /// needs (the last one saved, or the one that the log was opened at). So after a crash at any point, both Cairn and
    /// etcd find a log without a gap from that record on. [`Self::first_index`] rises to the oldest remaining entry.
    /// One call deletes at most [`RELEASE_AT_ONCE`] segments.
    ///
    /// # Errors
    /// Any error is fatal.
    pub fn release(&mut self, index: u64) -> Result<ReleasedSegments, Error> {
        if self.poisoned {
            return Err(Error::Poisoned);
        }
        let droppable = self.count_droppable(index, self.anchor);
        let count = droppable.min(RELEASE_AT_ONCE);
        if count == 0 {
            return Ok(ReleasedSegments::default());
        }
        let oldest = self.closed.get(count).unwrap_or(&self.segment);
        let first = oldest.name.index;
        let begin = oldest.begin;
        let old_begin = self.closed.front().map_or(begin, |segment| segment.begin);
        self.index.write().drop_before(first);

        self.poisoned = true;
        for segment in self.closed.drain(..count) {
            // Oldest first, and each removal is durable before the next: a crash always leaves a sequence without a
            // gap.
            failpoint::WAL_BEFORE_REMOVE_SEGMENT.hit();
            let removed = self.vfs.remove(&segment.path);
            failpoint::WAL_AFTER_REMOVE_SEGMENT.hit();
            removed
                .and_then(|()| self.vfs.sync_dir(&self.dir))
                .map_err(Error::io("remove", &segment.path))?;
        }
        self.poisoned = false;
        Ok(ReleasedSegments {
            segments: count,
            bytes: begin - old_begin,
            more: count < droppable,
        })
    }

    /// Keeps the segments that [`Self::release`] may delete open, so that appends need not wait while their blocks and
    /// cached pages are freed.
    pub fn hold_oldest(&self) -> HeldSegments<V::File> {
        let oldest = self.closed.iter().take(RELEASE_AT_ONCE);
        HeldSegments(oldest.cloned().collect())
    }

    /// Whether [`Self::release`] of `index` would delete a segment, once a snapshot record at or above `index` is
    /// saved.
    pub fn is_releasable(&self, index: u64) -> bool {
        let seq = self.segment.name.seq;
        self.count_droppable(index, Anchor { index, seq }) > 0
    }

    /// How many of the oldest segments hold nothing but entries below `index` and are not needed to
    /// begin at `anchor`.
    fn count_droppable(&self, index: u64, anchor: Anchor) -> usize {
        // A segment's name holds the log's next index at the time it was begun, so live entries in earlier segments are
        // lower. etcd finds a record's segment by name, so the index in the oldest name must not be above the record's.
        let limit = index.min(anchor.index);
        let next = self.closed.iter().skip(1).chain([&self.segment]);
        next.zip(1..=self.closed.len())
            .filter(|(next, _)| next.name.index <= limit && next.name.seq <= anchor.seq)
            .last()
            .map_or(0, |(_, count)| count)
    }

    /// Restarts the log after a snapshot from another member: all entries are dropped, and the next one is
    /// `mark.index + 1`. Durable on return; a crash before that leaves the log unchanged. The snapshot's data must be
    /// durable before the call. The commit index of `hard_state` is replaced by the mark's index.
    ///
    /// The record heads a new segment, which is named after the mark. Readers, etcd included, start at the newest
    /// segment whose name is not above the mark. So they never see entries of another history in earlier segments as
    /// following the record. The next [`Self::release`] deletes those segments.
    ///
    /// # Errors
    /// [`Error::Refused`] for a mark that is committed or that the log holds: such a snapshot adds nothing. Any other
    /// error is fatal.
    pub fn restart_at(
        &mut self,
        mark: SnapshotMark,
        conf_state: ConfState,
        hard_state: &HardState,
    ) -> Result<(), Error> {
        let is_in_log = self.index.read().term(mark.index) == Some(mark.term);
        let commit = self.commit();
        if is_in_log || mark.index <= commit {
            return Err(Error::Refused(format!(
                "a snapshot at {} in place of a log that is committed up to {commit} and ends at {}",
                mark.index,
                self.last_index()
            )));
        }
        self.hard_state = HardState {
            commit: Some(mark.index),
            ..*hard_state
        };
        failpoint::RAFT_BEFORE_WAL_SAVE_SNAPSHOT.hit();
        let record = mark_record(mark, Some(conf_state));
        self.begin_segment(mark.index, Some(&record))?;
        *self.index.write() = Index::starting_after(mark.index, mark.term);
        self.anchor_at(mark.index);
        Ok(())
    }

    fn anchor_at(&mut self, index: u64) {
        // An older record is of no use as an anchor.
        if index >= self.anchor.index {
            let seq = self.segment.name.seq;
            self.anchor = Anchor { index, seq };
        }
    }

    fn commit(&self) -> u64 {
        self.hard_state.commit.unwrap_or_default()
    }

    fn check_order(&self, entries: &[Entry]) -> Result<(), Error> {
        let Some(first) = entries.first() else {
            return Ok(());
        };
        let first = first.index.unwrap_or_default();
        let oldest = self.first_index();
        let last = self.last_index();
        let oldest = oldest.max(self.anchor.index + 1);
        if first < oldest || first > last + 1 {
            let text = format!("entry {first} does not continue a log of {oldest} to {last}");
            return Err(Error::Refused(text));
        }
        for (entry, expected) in entries.iter().zip(first..) {
            let found = entry.index.unwrap_or_default();
            if found != expected {
                return Err(Error::Refused(format!(
                    "entry {found} where {expected} belongs"
                )));
            }
        }
        Ok(())
    }

    fn write(&mut self, mut frames: Vec<u8>, chain: u32, sync: bool) -> Result<(), Error> {
        if std::mem::replace(&mut self.poisoned, true) {
            return Err(Error::Poisoned);
        }

        let Segment { file, path, .. } = &*self.segment;
        let bytes = frames.len() as u64;
        let end = self.offset + bytes;
        if end > self.length {
            // Otherwise a power cut could keep a frame's first sector but lose the file's new length, and recovery
            // reports such an end as damage.
            extend(file, end).map_err(Error::io("extend", path))?;
            self.length = end;
        }

        // Before the system writes a part of a page that has left its cache, it reads the page, and the append would wait
        // for the disk twice. So a new page is written whole. Its rest was zeros already.
        if end > self.offset.next_multiple_of(PAGE_BYTES) {
            let page_end = end.next_multiple_of(PAGE_BYTES).min(self.length);
            frames.resize((page_end - self.offset) as usize, 0);
        }

        file.write_at(&frames, self.offset)
            .map_err(Error::io("write", path))?;
        if sync {
            failpoint::WAL_BEFORE_SYNC.hit();
            file.sync_data().map_err(Error::io("sync", path))?;
            failpoint::WAL_AFTER_SYNC.hit();
        }

        self.offset = end;
        self.appended += bytes;
        self.source.count_appended(bytes);
        self.chain = chain;
        self.poisoned = false;
        Ok(())
    }

    fn cut(&mut self) -> Result<(), Error> {
        self.begin_segment(self.last_index() + 1, None)
    }

    /// Closes the segment and begins the next, which is named after `index` and begins with `mark`
    /// if there is one. A crash at any step leaves either the old one as the last, or the new one
    /// whole: it gets its name only after its head is durable.
    fn begin_segment(&mut self, index: u64, mark: Option<&[u8]>) -> Result<(), Error> {
        if std::mem::replace(&mut self.poisoned, true) {
            return Err(Error::Poisoned);
        }
        let old = &self.segment;
        failpoint::WAL_BEFORE_CLOSE_SEGMENT.hit();
        let closed = old.file.set_len(self.offset);
        closed
            .and_then(|()| old.file.sync_data())
            .map_err(Error::io("close", &old.path))?;
        failpoint::WAL_AFTER_CLOSE_SEGMENT.hit();

        let next = self
            .source
            .next(&*self.vfs, &self.dir, self.options.segment_bytes)?;
        let is_filled = next.is_filled(self.options.segment_bytes);
        let name = Name {
            seq: old.name.seq + 1,
            index,
        };

        let mut head = Vec::new();
        let chain = encode(&mut head, self.chain, frame::CRC, None);
        let metadata = self.metadata.encode();
        let mut chain = encode(&mut head, chain, frame::METADATA, Some(&metadata));
        if self.hard_state != HardState::default() {
            let state = self.hard_state.encode_to_vec();
            chain = encode(&mut head, chain, frame::STATE, Some(&state));
        }
        if let Some(mark) = mark {
            chain = encode(&mut head, chain, frame::SNAPSHOT, Some(mark));
        }

        let begin = self.end_offset();
        let next = Arc::new(next.begin(&*self.vfs, &self.dir, name, begin, &head)?);
        failpoint::WAL_AFTER_CUT.hit();
        self.closed
            .push_back(std::mem::replace(&mut self.segment, next));
        self.offset = head.len() as u64;
        self.length = self.options.segment_bytes;
        self.is_filled = is_filled;
        self.chain = chain;
        self.poisoned = false;
        Ok(())
    }
}

/// The same with a commit index of at least `index`.
fn with_commit_at_least(state: HardState, index: u64) -> HardState {
    let commit = state.commit.unwrap_or_default();
    if commit < index {
        HardState {
            commit: Some(index),
            ..state
        }
    } else {
        state
    }
}

pub(crate) fn source<V: Vfs>(
    vfs: &Arc<V>,
    dir: &Path,
    options: Options,
) -> Result<SegmentSource<V>, Error> {
    if options.prepare_ahead {
        SegmentSource::in_background(vfs, dir, options.segment_bytes)
    } else {
        Ok(SegmentSource::inline())
    }
}

/// Removes what a crash left of an earlier creation.
fn remove_temp_dir<V: Vfs>(vfs: &V, temp_dir: &Path) -> Result<(), Error> {
    let Ok(names) = vfs.list(temp_dir) else {
        return Ok(());
    };
    for name in names {
        let path = temp_dir.join(name);
        vfs.remove(&path).map_err(Error::io("remove", &path))?;
    }
    vfs.remove_dir(temp_dir)
        .map_err(Error::io("remove", temp_dir))
}
