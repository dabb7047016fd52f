//! Writing the log: creating it, appending to it, starting a new segment (a "cut", as in etcd), and deleting old ones.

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
    index::{EntryLocator, SeekPoint},
    segment::{PreparedSegment, Segment, SegmentName, SegmentSource},
};

/// Length at which a segment is closed and the next one begun, in bytes. etcd's are 64,000,000 long;
/// its reader takes any length.
pub const SEGMENT_BYTES: u64 = 64 << 20;
/// Maximum number of segments that one call of [`Wal::release`] deletes, since appends wait for it.
pub const MAX_SEGMENTS_PER_RELEASE: usize = 8;
/// An upper bound, in bytes, for what a frame adds to an entry's data, and for a whole hard state frame.
const MAX_FRAME_OVERHEAD_BYTES: usize = 64;
/// The size of a page in the operating system's page cache.
pub(crate) const PAGE_BYTES: u64 = 4096;

/// How the log is written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Options {
    /// Length at which a segment is closed, in bytes. A record is never split, so a segment may exceed this by its last
    /// append.
    pub segment_bytes: u64,
    /// Whether a background thread fills the next segment with zeros, which makes later syncs faster. If false, each
    /// segment is allocated when it is needed, so that the deterministic simulator runs in one thread.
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
    /// The member's ID.
    pub node_id: u64,
    /// The cluster's ID.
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

/// The last entry that a snapshot includes. Index 0 with term 0 is the beginning of the log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SnapshotMark {
    /// The entry's index.
    pub index: u64,
    /// The entry's term.
    pub term: u64,
}

/// Where a reader starts in the log: the content of a snapshot record.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Start {
    /// The snapshot's last entry. The log continues after it.
    pub mark: SnapshotMark,
    /// The membership at that entry. It is empty when the record has none, as at the beginning of a log.
    pub conf_state: ConfState,
}

/// What [`Wal::release`] dropped.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ReleasedSegments {
    /// The number of deleted segments.
    pub segments: usize,
    /// Bytes that their records took.
    pub bytes: u64,
    /// Whether [`MAX_SEGMENTS_PER_RELEASE`] was reached and there is more to drop.
    pub more: bool,
}

/// The newest durable snapshot record that the state machine's durable state covers. Recovery may start there, so its
/// segment is kept.
#[derive(Clone, Copy)]
pub(crate) struct RecoveryPoint {
    pub index: u64,
    /// Sequence number of the segment that holds the record.
    pub seq: u64,
}

fn encode_snapshot_record(mark: SnapshotMark, conf_state: Option<ConfState>) -> Vec<u8> {
    walpb::Snapshot {
        index: Some(mark.index),
        term: Some(mark.term),
        conf_state,
    }
    .encode_to_vec()
}

/// An open log. Only one `Wal` at a time can have a directory open. Its [`Reader`]s share its files.
pub struct Wal<V: Vfs> {
    pub(crate) vfs: Arc<V>,
    pub(crate) dir: PathBuf,
    pub(crate) options: Options,
    pub(crate) metadata: Metadata,
    pub(crate) hard_state: HardState,
    /// The segments before the one that is written, oldest first.
    pub(crate) closed_segments: VecDeque<Arc<Segment<V::File>>>,
    pub(crate) segment: Arc<Segment<V::File>>,
    pub(crate) recovery_point: RecoveryPoint,
    /// The offset in `segment` at which the next frame is written.
    pub(crate) offset: u64,
    /// Length of the segment's file. The bytes between `offset` and this length are zeros, even after a crash.
    pub(crate) file_len: u64,
    /// Whether the segment's zeros were written and not only allocated. Syncs then change no file metadata.
    pub(crate) is_zero_filled: bool,
    /// The CRC of everything before `offset`.
    pub(crate) running_crc: u32,
    pub(crate) locator: Arc<RwLock<EntryLocator<V::File>>>,
    pub(crate) segment_source: SegmentSource<V>,
    /// Refuses all further writes. It is set before each write and cleared after it, so a failed write leaves it set.
    pub(crate) poisoned: bool,
    /// Bytes of frames appended since it was opened.
    pub(crate) appended_bytes: u64,
}

impl<V: Vfs> Wal<V> {
    /// Creates a log in `dir`, which must be missing or empty.
    ///
    /// The log is built under a temporary name and then renamed, so a crash leaves either no log or a complete one.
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
        if names.iter().any(|name| SegmentName::parse(name).is_some()) {
            return Err(Error::Exists(dir.to_owned()));
        }

        // Append the suffix: `with_extension` would map both "a.1" and "a.2" to "a.tmp".
        let mut temp_dir = dir.as_os_str().to_owned();
        temp_dir.push(".tmp");
        let temp_dir = PathBuf::from(temp_dir);
        remove_temp_dir(&*vfs, &temp_dir)?;
        vfs.create_dir(&temp_dir)
            .map_err(Error::io("create", &temp_dir))?;
        let prepared = SegmentSource::inline().next(&*vfs, &temp_dir, options.segment_bytes)?;
        let name = SegmentName { seq: 0, index: 0 };

        let mut head = Vec::new();
        let running_crc = encode(&mut head, 0, frame::CRC, None);
        let running_crc = encode(
            &mut head,
            running_crc,
            frame::METADATA,
            Some(&metadata.encode()),
        );
        let mark = encode_snapshot_record(SnapshotMark::default(), None);
        let running_crc = encode(&mut head, running_crc, frame::SNAPSHOT, Some(&mark));
        let mut segment = prepared.into_segment(&*vfs, &temp_dir, name, 0, &head)?;

        failpoint::WAL_BEFORE_CREATE_RENAME.hit();
        let renamed = vfs.rename(&temp_dir, dir);
        failpoint::WAL_AFTER_CREATE_RENAME.hit();
        let parent = dir.parent().unwrap_or(dir);
        renamed
            .and_then(|()| vfs.sync_dir(parent))
            .map_err(Error::io("put in place", dir))?;
        segment.path = name.path(dir);

        Ok(Self {
            segment_source: segment_source(&vfs, dir, options)?,
            vfs,
            dir: dir.to_owned(),
            options,
            metadata,
            hard_state: HardState::default(),
            closed_segments: VecDeque::new(),
            segment: Arc::new(segment),
            recovery_point: RecoveryPoint { index: 0, seq: 0 },
            offset: head.len() as u64,
            file_len: options.segment_bytes,
            is_zero_filled: false,
            running_crc,
            locator: Arc::new(RwLock::new(EntryLocator::starting_after(0, 0))),
            poisoned: false,
            appended_bytes: 0,
        })
    }

    /// The member and cluster that own the log.
    pub fn metadata(&self) -> Metadata {
        self.metadata
    }

    /// The index of the oldest entry, or one past [`Self::last_index`] when the log is empty.
    pub fn first_index(&self) -> u64 {
        self.locator.read().first()
    }

    /// Index of the newest entry.
    pub fn last_index(&self) -> u64 {
        self.locator.read().last()
    }

    /// Bytes of the log on the disk: all segments, the newest one up to its last record.
    pub fn retained_bytes(&self) -> u64 {
        let oldest = self.closed_segments.front().unwrap_or(&self.segment);
        self.end_offset() - oldest.start_offset
    }

    /// The lowest index from which all entries are within the newest `bytes` of the log, give or take 64 KiB. One past
    /// [`Self::last_index`] when none fits. Use it to limit how much is retained.
    pub fn first_index_within(&self, bytes: u64) -> u64 {
        self.locator
            .read()
            .first_within_bytes(self.end_offset(), bytes)
    }

    /// The end of the last record, counted in bytes across all segments.
    fn end_offset(&self) -> u64 {
        self.segment.start_offset + self.offset
    }

    /// Bytes that were appended since the log was opened.
    pub fn appended_bytes(&self) -> u64 {
        self.appended_bytes
    }

    /// Whether a write failed with `error` before it changed anything, and can succeed once the disk has space.
    pub fn can_retry(&self, error: &Error) -> bool {
        error.is_full_disk() && !self.poisoned
    }

    /// For reading entries from other threads.
    pub fn reader(&self) -> Reader<V> {
        Reader::new(Arc::clone(&self.locator))
    }

    /// Appends entries and then the hard state, in one write. Entries from the index of the first one on are replaced.
    /// With `sync` they are durable on return, together with all before them.
    ///
    /// The stored commit index never decreases. Recovery ignores snapshot records above it, so lowering it could
    /// invalidate one.
    ///
    /// # Errors
    /// [`Error::Refused`] for entries that leave a gap or replace what a snapshot covers; the log is unchanged. Any
    /// other error is fatal, unless [`Self::can_retry`] says otherwise: the process must exit.
    pub fn append(
        &mut self,
        entries: &[Entry],
        hard_state: Option<&HardState>,
        sync: bool,
    ) -> Result<(), Error> {
        self.check_order(entries)?;

        // Allocate once, with space for the padding of a page: growing the buffer would copy the frames.
        let bytes = data_bytes(entries) + (entries.len() + 1) * MAX_FRAME_OVERHEAD_BYTES;
        let mut frames = Vec::with_capacity(bytes + PAGE_BYTES as usize);
        let mut positions = Vec::with_capacity(entries.len());
        let mut running_crc = self.running_crc;
        let mut record = Vec::new();
        for entry in entries {
            let offset = self.offset + frames.len() as u64;
            positions.push((entry, offset, running_crc));
            record.clear();
            // Encoding into a `Vec` cannot fail.
            let _ = entry.encode(&mut record);
            running_crc = encode(&mut frames, running_crc, frame::ENTRY, Some(&record));
        }

        let hard_state = hard_state.map(|state| with_commit_at_least(*state, self.commit_index()));
        if let Some(state) = &hard_state {
            running_crc = encode(
                &mut frames,
                running_crc,
                frame::STATE,
                Some(&state.encode_to_vec()),
            );
        }

        self.write(frames, running_crc, sync)?;
        {
            let mut locator = self.locator.write();
            for (entry, offset, running_crc) in positions {
                let position = SeekPoint {
                    index: entry.index.unwrap_or_default(),
                    segment: Arc::clone(&self.segment),
                    offset,
                    running_crc,
                };
                locator.push(entry.term.unwrap_or_default(), position);
            }
            if sync {
                locator.mark_all_synced();
            }
        }

        if let Some(state) = hard_state {
            self.hard_state = state;
        }

        // Syncs are faster in a zero-filled segment. If the current one is not, switch as soon as the next one is
        // ready.
        let has_filled_successor = !self.is_zero_filled && self.segment_source.is_zero_filled();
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
        match self.locator.read().term(mark.index) {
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
        let mut running_crc = self.running_crc;
        let state = with_commit_at_least(self.hard_state, mark.index);
        if state != self.hard_state {
            let data = state.encode_to_vec();
            running_crc = encode(&mut frames, running_crc, frame::STATE, Some(&data));
        }

        failpoint::RAFT_BEFORE_WAL_SAVE_SNAPSHOT.hit();
        let data = encode_snapshot_record(mark, Some(conf_state));
        let running_crc = encode(&mut frames, running_crc, frame::SNAPSHOT, Some(&data));
        self.write(frames, running_crc, true)?;
        self.hard_state = state;
        self.advance_recovery_point(mark.index);
        Ok(())
    }

    /// Deletes the oldest segments whose entries are all below `index`. Keeps those that the newest snapshot record
    /// needs (the last one saved, or the one that the log was opened at). So after a crash at any point, both Cairn and
    /// etcd find a log without a gap from that record on. [`Self::first_index`] rises to the oldest remaining entry.
    /// One call deletes at most [`MAX_SEGMENTS_PER_RELEASE`] segments.
    ///
    /// # Errors
    /// Any error is fatal.
    pub fn release(&mut self, index: u64) -> Result<ReleasedSegments, Error> {
        if self.poisoned {
            return Err(Error::Poisoned);
        }
        let deletable = self.count_deletable(index, self.recovery_point);
        let count = deletable.min(MAX_SEGMENTS_PER_RELEASE);
        if count == 0 {
            return Ok(ReleasedSegments::default());
        }
        let oldest_kept = self.closed_segments.get(count).unwrap_or(&self.segment);
        let first = oldest_kept.name.index;
        let new_start = oldest_kept.start_offset;
        let old_start = self
            .closed_segments
            .front()
            .map_or(new_start, |segment| segment.start_offset);
        self.locator.write().drop_before(first);

        // The log stays poisoned if a removal fails.
        self.poisoned = true;
        for segment in self.closed_segments.drain(..count) {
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
            bytes: new_start - old_start,
            more: count < deletable,
        })
    }

    /// Holds the oldest segments open across [`Self::release`]. Their blocks and cached pages are then freed later, and
    /// appends need not wait for that.
    pub fn hold_oldest(&self) -> HeldSegments<V::File> {
        let oldest = self.closed_segments.iter().take(MAX_SEGMENTS_PER_RELEASE);
        HeldSegments(oldest.cloned().collect())
    }

    /// Whether [`Self::release`] of `index` would delete a segment, once a snapshot record at or above `index` is
    /// saved.
    pub fn is_releasable(&self, index: u64) -> bool {
        let seq = self.segment.name.seq;
        self.count_deletable(index, RecoveryPoint { index, seq }) > 0
    }

    /// Counts the oldest segments that hold only entries below `index`, and that recovery from `recovery_point` does
    /// not need.
    fn count_deletable(&self, index: u64, recovery_point: RecoveryPoint) -> usize {
        // A segment's name holds the log's next index at the time it was begun, so earlier segments hold only lower
        // entries. etcd finds a snapshot record's segment by name, so the oldest name must not exceed that record's
        // index.
        let limit = index.min(recovery_point.index);
        // A segment can be deleted, together with all older ones, if the log can start at its successor.
        let successors = self.closed_segments.iter().skip(1).chain([&self.segment]);
        successors
            .zip(1..=self.closed_segments.len())
            .filter(|(successor, _)| {
                successor.name.index <= limit && successor.name.seq <= recovery_point.seq
            })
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
        let is_in_log = self.locator.read().term(mark.index) == Some(mark.term);
        let commit = self.commit_index();
        if is_in_log || mark.index <= commit {
            return Err(Error::Refused(format!(
                "a snapshot at {} in place of a log that is committed up to {commit} and ends at {}",
                mark.index,
                self.last_index()
            )));
        }
        let next = self.next_segment()?;
        self.hard_state = HardState {
            commit: Some(mark.index),
            ..*hard_state
        };
        failpoint::RAFT_BEFORE_WAL_SAVE_SNAPSHOT.hit();
        let record = encode_snapshot_record(mark, Some(conf_state));
        self.begin_segment(next, mark.index, Some(&record))?;
        *self.locator.write() = EntryLocator::starting_after(mark.index, mark.term);
        self.advance_recovery_point(mark.index);
        Ok(())
    }

    /// Notes that recovery may start at the snapshot record for `index`, which was just written to the current segment.
    fn advance_recovery_point(&mut self, index: u64) {
        // The recovery point never moves back to an older snapshot.
        if index >= self.recovery_point.index {
            let seq = self.segment.name.seq;
            self.recovery_point = RecoveryPoint { index, seq };
        }
    }

    fn commit_index(&self) -> u64 {
        self.hard_state.commit.unwrap_or_default()
    }

    /// Checks that `entries` are consecutive, leave no gap, and replace nothing that a snapshot covers.
    fn check_order(&self, entries: &[Entry]) -> Result<(), Error> {
        let Some(first) = entries.first() else {
            return Ok(());
        };
        let first = first.index.unwrap_or_default();
        let oldest = self.first_index();
        let last = self.last_index();
        let oldest = oldest.max(self.recovery_point.index + 1);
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

    /// Writes encoded frames at the end of the log. `running_crc` is the CRC after the last of them.
    fn write(&mut self, mut frames: Vec<u8>, running_crc: u32, sync: bool) -> Result<(), Error> {
        // The log stays poisoned unless this write succeeds.
        if std::mem::replace(&mut self.poisoned, true) {
            return Err(Error::Poisoned);
        }

        let Segment { file, path, .. } = &*self.segment;
        let bytes = frames.len() as u64;
        let end = self.offset + bytes;
        if end > self.file_len {
            // Extend the file durably first. Otherwise a power cut could keep a frame's first sector but lose the
            // file's new length, and recovery reports such an end as damage.
            // A failed allocation may lengthen the file, but only by zeros. A failed sync cannot be repeated.
            if let Err(error) = file.allocate(end).map_err(Error::io("extend", path)) {
                self.poisoned = !error.is_full_disk();
                return Err(error);
            }
            file.sync_data().map_err(Error::io("extend", path))?;
            self.file_len = end;
        }

        // A partial write to an uncached page makes the kernel read that page first, so the append would wait for the
        // disk twice. Pad a write that enters a new page to the end of that page, which holds only zeros anyway.
        if end > self.offset.next_multiple_of(PAGE_BYTES) {
            let page_end = end.next_multiple_of(PAGE_BYTES).min(self.file_len);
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
        self.appended_bytes += bytes;
        self.segment_source.count_appended(bytes);
        self.running_crc = running_crc;
        self.poisoned = false;
        Ok(())
    }

    /// Closes the current segment and starts the next one. While the disk has no room for that, the current one grows.
    fn cut(&mut self) -> Result<(), Error> {
        match self.next_segment() {
            Err(error) if self.can_retry(&error) => Ok(()),
            next => self.begin_segment(next?, self.last_index() + 1, None),
        }
    }

    fn next_segment(&mut self) -> Result<PreparedSegment<V::File>, Error> {
        if self.poisoned {
            return Err(Error::Poisoned);
        }
        let segment_bytes = self.options.segment_bytes;
        let next = self
            .segment_source
            .next(&*self.vfs, &self.dir, segment_bytes);
        self.poisoned = next.as_ref().is_err_and(|error| !error.is_full_disk());
        next
    }

    /// Closes the current segment and starts one with `index` in its name, and with `snapshot_record` in its head if
    /// given. The new segment gets its name only after its head is durable, so a crash leaves it complete or absent.
    fn begin_segment(
        &mut self,
        next: PreparedSegment<V::File>,
        index: u64,
        snapshot_record: Option<&[u8]>,
    ) -> Result<(), Error> {
        // The log stays poisoned unless every step succeeds.
        self.poisoned = true;
        let old_segment = &self.segment;
        failpoint::WAL_BEFORE_CLOSE_SEGMENT.hit();
        let truncated = old_segment.file.set_len(self.offset);
        truncated
            .and_then(|()| old_segment.file.sync_data())
            .map_err(Error::io("close", &old_segment.path))?;
        failpoint::WAL_AFTER_CLOSE_SEGMENT.hit();

        let is_zero_filled = next.is_zero_filled(self.options.segment_bytes);
        let name = SegmentName {
            seq: old_segment.name.seq + 1,
            index,
        };

        let mut head = Vec::new();
        let running_crc = encode(&mut head, self.running_crc, frame::CRC, None);
        let metadata = self.metadata.encode();
        let mut running_crc = encode(&mut head, running_crc, frame::METADATA, Some(&metadata));
        if self.hard_state != HardState::default() {
            let state = self.hard_state.encode_to_vec();
            running_crc = encode(&mut head, running_crc, frame::STATE, Some(&state));
        }
        if let Some(snapshot_record) = snapshot_record {
            running_crc = encode(
                &mut head,
                running_crc,
                frame::SNAPSHOT,
                Some(snapshot_record),
            );
        }

        let start_offset = self.end_offset();
        let next = Arc::new(next.into_segment(&*self.vfs, &self.dir, name, start_offset, &head)?);
        failpoint::WAL_AFTER_CUT.hit();
        self.closed_segments
            .push_back(std::mem::replace(&mut self.segment, next));
        self.offset = head.len() as u64;
        self.file_len = self.options.segment_bytes;
        self.is_zero_filled = is_zero_filled;
        self.running_crc = running_crc;
        self.poisoned = false;
        Ok(())
    }
}

/// Returns `state` with its commit index raised to `index` if it is lower.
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

/// The source of new segments that `options` selects.
pub(crate) fn segment_source<V: Vfs>(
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

/// Removes the temporary directory that a crash during an earlier [`Wal::create`] left behind.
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
