//! Rebuilds a past state: imports a base snapshot, then applies the later log entries as a member does.

use std::{
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use anyhow::{Context, bail, ensure};
use archive::{Archive, Base, Listing, plan::Stop};
use contract::room;
use datadir::{
    database::{Engines, Source},
    failure::Damaged,
};
use engine::RocksEngine;
use futures::{StreamExt, stream};
use mvcc::{CompactionProgress, Engine};
use proto::{
    cairnpb::{LogObject, Position},
    raftpb::Entry,
};
use state::{
    Machine, Options, Outcome,
    journal::{position, without_keys, without_members},
};
use tokio::{sync::mpsc, task::spawn_blocking};

use super::{
    moment::RestoreSource,
    progress::{format_size, with_progress},
    scratch::{LockedTempDir, ScratchDir},
};

/// Compactions are carried out when the state has grown by half, and by at least this. Until then the files of values
/// are only appended to, whereas each compaction makes RocksDB rewrite them all.
const MIN_UNCOMPACTED_BYTES: i64 = 64 << 20;
/// Log objects that are read ahead.
const READ_AHEAD_OBJECTS: usize = 8;
/// Maximum number of entries in one engine write. A log object limits their total size to 4 MiB.
const MAX_BATCH_ENTRIES: usize = 4096;

/// The effect of one replayed entry.
pub(super) struct ReplayedEntry<'a> {
    pub entry: &'a Entry,
    /// The first time at which the entry is known to have been applied, in milliseconds since 1970; 0 if unknown.
    pub time: i64,
    pub outcome: &'a Outcome<<RocksEngine as Engine>::Snapshot>,
}

/// A callback for each replayed entry.
pub(super) type Observer = Box<dyn FnMut(&ReplayedEntry<'_>) -> anyhow::Result<()> + Send>;

/// A rebuilt state in a temporary folder. Fields are dropped in order, so the engine closes before its folder is
/// deleted.
pub(super) struct ReplayedState {
    pub machine: Machine<RocksEngine>,
    engine: Arc<RocksEngine>,
    /// The first time at which the last entry is known to have been applied, in milliseconds since 1970; 0 if unknown.
    pub time: i64,
    /// How long it took to download and import the base, and to apply the log.
    pub base_time: Duration,
    pub log_time: Duration,
    temp_dir: LockedTempDir,
}

impl ReplayedState {
    /// Drops the state machine. A view of it keeps the engine open, and needs the returned folder.
    pub fn into_files(self) -> LockedTempDir {
        self.temp_dir
    }

    /// Drops the state machine, and lets `change` work on its engine.
    pub fn with_engine<T>(self, change: impl FnOnce(&Arc<RocksEngine>) -> T) -> T {
        drop(self.machine);
        change(&self.engine)
    }
}

/// A base is missing or damaged. An earlier base may still lead to the same moment.
#[derive(Debug, thiserror::Error)]
#[error(transparent)]
pub(super) struct DamagedBase(archive::Error);

/// The engines in a temporary folder.
pub(super) fn engines_in(temp_dir: &LockedTempDir) -> Engines {
    Engines::new(temp_dir.path().join("engine")).fit_to_restore()
}

/// Replays `source`. If its base is damaged, falls back to earlier bases, one after the other. `announce` is called
/// before each attempt.
pub(super) async fn replay_from_any_base(
    archive: &Archive,
    listings: &[Listing],
    mut source: RestoreSource,
    scratch: &ScratchDir,
    announce: fn(&RestoreSource),
) -> anyhow::Result<ReplayedState> {
    loop {
        announce(&source);
        match replay(archive, &source, scratch, None).await {
            Err(error) if error.is::<DamagedBase>() => {
                let mut earlier = source.with_earlier_base(listings);
                if earlier.is_none() {
                    // The listings may lack the log before the base.
                    earlier = source.with_earlier_base(&archive.list_all().await?);
                }
                let Some(earlier) = earlier else {
                    return Err(error);
                };
                eprintln!("Warning: {error}");
                source = RestoreSource {
                    has_keys: source.has_keys,
                    ..earlier
                };
            }
            replayed => return replayed,
        }
    }
}

/// Rebuilds the state that `source` leads to, and calls `observer` for each applied entry.
///
/// # Errors
/// An object is missing or damaged, disk space is too low, or this version is too old for the log.
pub(super) async fn replay(
    archive: &Archive,
    source: &RestoreSource,
    scratch: &ScratchDir,
    observer: Option<Observer>,
) -> anyhow::Result<ReplayedState> {
    let began = Instant::now();
    let manifest = &source.base.manifest;
    let has_keys = source.has_keys;
    // The workspace holds the downloaded database, and the engine that is imported from it.
    let imported_bytes = if has_keys { manifest.bytes } else { 0 };
    let needed_bytes = manifest
        .bytes
        .saturating_add(room::free_bytes_to_install(imported_bytes));
    let temp_dir = scratch.create_temp_dir(needed_bytes)?;

    let database_path = temp_dir.path().join("database");
    let bytes_before = archive.transferred_bytes();
    let progress = || {
        format!(
            "downloading the base: {} of {}",
            format_size(archive.transferred_bytes() - bytes_before),
            format_size(manifest.compressed_bytes)
        )
    };
    match with_progress(
        progress,
        archive.get_base(source.history, &source.base, &database_path),
    )
    .await
    {
        Err(error) if error.is_damage() => return Err(DamagedBase(error).into()),
        downloaded => downloaded?,
    }

    let base = source.base.clone();
    let stop = source.stop;
    let engines = engines_in(&temp_dir);
    let import_task = spawn_blocking(move || {
        let replay = Replayer::open(&base, &database_path, &engines, has_keys, observer)?;
        // The engine has all the data, so the downloaded database is no longer needed.
        std::fs::remove_file(&database_path)?;
        anyhow::Ok(replay)
    });
    let mut replay = with_progress(
        || format!("importing the base: {}", format_size(manifest.bytes)),
        import_task,
    )
    .await??;
    let base_time = began.elapsed();

    // Log objects are downloaded while a thread applies the earlier ones.
    let (sender, mut receiver) = mpsc::channel::<Result<LogObject, archive::Error>>(1);
    let apply_task = spawn_blocking(move || {
        while let Some(object) = receiver.blocking_recv() {
            replay.apply(object?, stop)?;
        }
        replay.finish(stop)
    });
    let sent_objects = AtomicUsize::new(0);
    let download = async {
        let downloads = source
            .objects
            .iter()
            .map(|name| archive.get_log(source.history, name));
        let mut downloads =
            stream::iter(downloads.collect::<Vec<_>>()).buffered(READ_AHEAD_OBJECTS);
        // A closed channel means that the replay failed. Its task returns the error.
        while let Some(object) = downloads.next().await
            && sender.send(object).await.is_ok()
        {
            sent_objects.fetch_add(1, Relaxed);
        }
        drop(sender);
    };
    with_progress(
        || {
            format!(
                "applying the log: {} of {} objects",
                sent_objects.load(Relaxed),
                source.objects.len()
            )
        },
        download,
    )
    .await;
    let replay = apply_task.await??;
    Ok(ReplayedState {
        machine: replay.machine,
        engine: replay.engine,
        time: replay.time,
        base_time,
        log_time: began.elapsed() - base_time,
        temp_dir,
    })
}

/// A state machine that was imported from a base, and applies log objects in order.
struct Replayer {
    machine: Machine<RocksEngine>,
    engine: Arc<RocksEngine>,
    /// See [`RestoreSource::has_keys`].
    has_keys: bool,
    /// The size of the state when it last had no compaction to carry out.
    compacted_bytes: i64,
    /// The last applied entry.
    last: Position,
    /// Whether `last.checksum` is valid. The manifest of a base may lack the checksum of its last entry.
    knows_checksum: bool,
    /// See [`ReplayedState::time`].
    time: i64,
    observer: Option<Observer>,
}

impl Replayer {
    fn open(
        base: &Base,
        file: &Path,
        engines: &Engines,
        has_keys: bool,
        observer: Option<Observer>,
    ) -> anyhow::Result<Self> {
        // The download has compared the file with the SHA-256 in its manifest.
        let source = Source::open_verified(file, has_keys)?;
        source.check_index(base.name.index)?;
        let engine = Arc::new(engines.import(&source)?);
        let options = Options {
            member_id: 0,
            // No quota: alarms are replayed from their own entries.
            quota_bytes: -1,
            max_learners: usize::MAX,
            min_lease_ttl: base.manifest.min_lease_ttl,
        };
        let manifest = &base.manifest;
        let machine = Machine::open(Arc::clone(&engine), options)?;
        Ok(Self {
            compacted_bytes: machine.published().view.size_in_use(),
            machine,
            engine,
            has_keys,
            last: Position {
                index: manifest.index,
                term: manifest.term,
                checksum: manifest.checksum.unwrap_or_default(),
            },
            knows_checksum: manifest.checksum.is_some(),
            time: base.time(),
            observer,
        })
    }

    /// Removes the entries that are already applied, and checks that the rest follow the last applied one. `before` is
    /// the position that precedes `entries`.
    fn skip_applied(&self, before: Position, entries: &mut Vec<Entry>) -> anyhow::Result<()> {
        // The objects of two archivers may overlap. The entry that both have must then be identical.
        let shared_entry = match self.last.index.checked_sub(before.index) {
            None => bail!(
                "entries {} to {} are missing",
                self.last.index + 1,
                before.index
            ),
            // The object begins directly after the last applied entry.
            Some(0) => before,
            Some(overlap) => {
                let overlap = usize::try_from(overlap)?.min(entries.len());
                let last = entries.drain(..overlap).next_back();
                last.as_ref().map(position).unwrap_or_default()
            }
        };
        let same_checksum = !self.knows_checksum || shared_entry.checksum == self.last.checksum;
        ensure!(
            shared_entry.index == self.last.index
                && shared_entry.term == self.last.term
                && same_checksum,
            Damaged(format!(
                "the archive has two entries {} in one history, which differ: restore a moment before it, or after the next base",
                self.last.index
            ))
        );
        Ok(())
    }

    /// Applies the entries of a log object up to `stop`, and skips those that are already applied.
    fn apply(&mut self, object: LogObject, stop: Stop) -> anyhow::Result<()> {
        let mut entries = object.entries;
        self.skip_applied(object.before.unwrap_or_default(), &mut entries)?;
        if let Stop::Index(index) = stop {
            entries.retain(|entry| entry.index() <= index);
        }

        let mut entries = entries.into_iter();
        loop {
            let batch_size = match stop {
                // The observer is shown each entry's effect.
                _ if self.observer.is_some() => 1,
                // An entry raises the revision by at most one, so no batch passes the stop.
                Stop::Revision(revision) => {
                    usize::try_from(revision - self.revision()).unwrap_or(1)
                }
                Stop::End | Stop::Index(_) => MAX_BATCH_ENTRIES,
            };
            let batch = entries
                .by_ref()
                .take(batch_size.clamp(1, MAX_BATCH_ENTRIES));
            let batch: Vec<Entry> = batch.collect();
            let Some(last) = batch.last() else {
                return Ok(());
            };
            if self.has_reached(stop) {
                return Ok(());
            }

            self.last = position(last);
            self.knows_checksum = true;
            // No client waits for a reply. Leases do not expire during a replay, so its clock stays at zero.
            let response_limit = |_: u64| None;
            let mut batch: Vec<Entry> = batch.into_iter().map(without_members).collect();
            if !self.has_keys {
                batch = batch.into_iter().map(without_keys).collect();
            }
            let mut outcome = self
                .machine
                .apply(&batch, Duration::ZERO, &response_limit)?;
            // The state machine may apply only the beginning of a large batch.
            while let unapplied @ [_, ..] = outcome.rest_of(&batch) {
                self.compact_if_grown()?;
                outcome = self
                    .machine
                    .apply(unapplied, Duration::ZERO, &response_limit)?;
            }

            // The first moment at or after the entry gives the earliest time at which it was applied.
            let moment = object
                .moments
                .iter()
                .find(|moment| moment.index >= self.last.index);
            self.time = moment.map_or(0, |moment| moment.since);
            if let (Some(observer), [entry]) = (&mut self.observer, &batch[..]) {
                observer(&ReplayedEntry {
                    entry,
                    time: self.time,
                    outcome: &outcome,
                })?;
            }
            self.compact_if_grown()?;
        }
    }

    fn has_reached(&self, stop: Stop) -> bool {
        match stop {
            Stop::End => false,
            Stop::Index(index) => self.last.index >= index,
            Stop::Revision(revision) => self.revision() >= revision,
        }
    }

    fn revision(&self) -> i64 {
        self.machine.published().view.revision()
    }

    fn compact_if_grown(&mut self) -> anyhow::Result<()> {
        let bytes = self.machine.published().view.size_in_use();
        if !self.machine.compaction_pending() {
            self.compacted_bytes = bytes;
        } else if bytes - self.compacted_bytes > MIN_UNCOMPACTED_BYTES.max(self.compacted_bytes / 2)
        {
            self.compact()?;
        }
        Ok(())
    }

    /// Deletes the rows that the applied compactions have made unreadable.
    fn compact(&mut self) -> anyhow::Result<()> {
        while self.machine.compaction_pending() {
            if self.machine.compaction_step()? == CompactionProgress::Idle {
                break;
            }
        }
        Ok(())
    }

    /// Fails if the log ended before `stop`.
    fn finish(mut self, stop: Stop) -> anyhow::Result<Self> {
        self.compact()?;
        let reached = stop == Stop::End || self.has_reached(stop);
        if !reached {
            let index = self.last.index;
            let revision = self.revision();
            let end = format!("the archive ends with revision {revision}, index {index}");
            return Err(anyhow::anyhow!(end)).context("the archive does not have this moment");
        }
        Ok(self)
    }
}
