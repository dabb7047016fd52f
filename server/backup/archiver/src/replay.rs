//! Rebuilds the state at a moment: imports a base, then applies the later entries as a member does.

use std::{cell::Cell, path::Path, sync::Arc, time::Duration};

use anyhow::{Context, bail, ensure};
use archive::{Archive, Base, plan::Stop};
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
    journal::{position, without_members},
};
use tokio::{sync::mpsc, task::spawn_blocking};

use super::{
    moment::RestoreSource,
    progress::{format_size, with_progress},
    scratch::{Scratch, Workspace},
};

/// Unflushed bytes of the engine at which it is flushed.
const FLUSH_AT_BYTES: u64 = 32 << 20;
/// The engine's block cache. Most rows are read once.
const CACHE_BYTES: usize = 16 << 20;
/// Log objects that are read ahead.
const READ_AHEAD_OBJECTS: usize = 4;
/// Maximum number of entries in one write. An object has 4 MiB of entries.
const MAX_BATCH_ENTRIES: usize = 4096;

/// The effect of one replayed entry.
pub(super) struct ReplayedEntry<'a> {
    pub entry: &'a Entry,
    /// The first time at which it is known to have been applied, in milliseconds since 1970; 0 when it is not known.
    pub time: i64,
    pub outcome: &'a Outcome<<RocksEngine as Engine>::Snapshot>,
}

/// A callback for each replayed entry.
pub(super) type Observer = Box<dyn FnMut(&ReplayedEntry<'_>) -> anyhow::Result<()> + Send>;

/// The state of a moment, in a temporary folder. The fields are dropped in this order: the engine is closed first.
pub(super) struct Replayed {
    pub machine: Machine<RocksEngine>,
    _workspace: Workspace,
}

/// A base is missing or damaged. The one before may lead to the same moment.
#[derive(Debug, thiserror::Error)]
#[error(transparent)]
pub(super) struct DamagedBase(archive::Error);

/// Builds the state at a moment.
///
/// # Errors
/// An object is missing or damaged, disk space is too low, or this version is too old for the log.
pub(super) async fn replay(
    archive: &Archive,
    source: &RestoreSource,
    scratch: &Scratch,
    observer: Option<Observer>,
) -> anyhow::Result<Replayed> {
    let manifest = &source.base.manifest;
    let workspace = scratch.create_workspace(
        manifest
            .bytes
            .saturating_add(room::to_install(manifest.bytes)),
    )?;

    let file = workspace.path().join("database");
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
        archive.get_base(source.history, &source.base, &file),
    )
    .await
    {
        Err(error) if error.is_damage() => return Err(DamagedBase(error).into()),
        downloaded => downloaded?,
    }

    let base = source.base.clone();
    let stop = source.stop;
    let engines = Engines::new(workspace.path().join("engine")).with_cache(CACHE_BYTES);
    let opened = spawn_blocking(move || {
        let replay = Replay::open(&base, &file, &engines, observer)?;
        // The engine now has all the data.
        std::fs::remove_file(&file)?;
        anyhow::Ok(replay)
    });
    let mut replay = with_progress(
        || format!("importing the base: {}", format_size(manifest.bytes)),
        opened,
    )
    .await??;

    // Log objects are downloaded while a thread applies the earlier ones.
    let (sender, mut receiver) = mpsc::channel::<Result<LogObject, archive::Error>>(1);
    let applying = spawn_blocking(move || {
        while let Some(object) = receiver.blocking_recv() {
            replay.apply(object?, stop)?;
        }
        replay.finish(stop)
    });
    let sent_objects = Cell::new(0);
    let download = async {
        let downloads = source
            .objects
            .iter()
            .map(|name| archive.get_log(source.history, name));
        let mut downloads = stream::iter(downloads).buffered(READ_AHEAD_OBJECTS);
        // A closed channel means that the replay failed. Its task returns the error.
        while let Some(object) = downloads.next().await
            && sender.send(object).await.is_ok()
        {
            sent_objects.set(sent_objects.get() + 1);
        }
        drop(sender);
    };
    with_progress(
        || {
            format!(
                "applying the log: {} of {} objects",
                sent_objects.get(),
                source.objects.len()
            )
        },
        download,
    )
    .await;
    Ok(Replayed {
        machine: applying.await??,
        _workspace: workspace,
    })
}

struct Replay {
    machine: Machine<RocksEngine>,
    /// The last applied entry. For the last entry of a base, the checksum may be unknown.
    last: Position,
    knows_checksum: bool,
    observer: Option<Observer>,
}

impl Replay {
    fn open(
        base: &Base,
        file: &Path,
        engines: &Engines,
        observer: Option<Observer>,
    ) -> anyhow::Result<Self> {
        let source = Source::open(file)?;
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
        Ok(Self {
            machine: Machine::open(engine, options)?,
            last: Position {
                index: manifest.index,
                term: manifest.term,
                checksum: manifest.checksum.unwrap_or_default(),
            },
            knows_checksum: manifest.checksum.is_some(),
            observer,
        })
    }

    /// Removes the entries that the state has already, and checks that the others continue it. `before` is the entry before
    /// the first one.
    fn skip_applied(&self, before: Position, entries: &mut Vec<Entry>) -> anyhow::Result<()> {
        // The objects of two archivers may overlap. The entry that both have must then be identical.
        let shared = match self.last.index.checked_sub(before.index) {
            None => bail!(
                "entries {} to {} are missing",
                self.last.index + 1,
                before.index
            ),
            Some(0) => before,
            Some(overlap) => {
                let overlap = usize::try_from(overlap)?.min(entries.len());
                let last = entries.drain(..overlap).next_back();
                last.as_ref().map(position).unwrap_or_default()
            }
        };
        let same_checksum = !self.knows_checksum || shared.checksum == self.last.checksum;
        ensure!(
            shared.index == self.last.index && shared.term == self.last.term && same_checksum,
            Damaged(format!(
                "the archive has two entries {} in one history, which differ: restore a moment before it, or after the next base",
                self.last.index
            ))
        );
        Ok(())
    }

    /// Applies the entries of an object that the state lacks, up to `stop`.
    fn apply(&mut self, object: LogObject, stop: Stop) -> anyhow::Result<()> {
        let mut entries = object.entries;
        self.skip_applied(object.before.unwrap_or_default(), &mut entries)?;
        if let Stop::Index(index) = stop {
            entries.retain(|entry| entry.index() <= index);
        }

        // Apply one entry at a time to stop at an exact revision, or to show the observer each entry's effect.
        let batch_entries = if matches!(stop, Stop::Revision(_)) || self.observer.is_some() {
            1
        } else {
            MAX_BATCH_ENTRIES
        };
        let mut entries = entries.into_iter();
        loop {
            let batch: Vec<Entry> = entries.by_ref().take(batch_entries).collect();
            let Some(last) = batch.last() else {
                return Ok(());
            };
            if self.has_reached(stop) {
                return Ok(());
            }

            self.last = position(last);
            self.knows_checksum = true;
            let batch: Vec<Entry> = batch.into_iter().map(without_members).collect();
            let mut outcome = self.machine.apply(&batch, Duration::ZERO, &|_| false)?;
            while let rest @ [_, ..] = outcome.rest_of(&batch) {
                self.compact_and_flush()?;
                outcome = self.machine.apply(rest, Duration::ZERO, &|_| false)?;
            }

            if let (Some(observer), [entry]) = (&mut self.observer, &batch[..]) {
                let moment = object
                    .moments
                    .iter()
                    .find(|moment| moment.index >= self.last.index);
                observer(&ReplayedEntry {
                    entry,
                    time: moment.map_or(0, |moment| moment.since),
                    outcome: &outcome,
                })?;
            }
            self.compact_and_flush()?;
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

    /// Compacts and flushes, as the apply thread of a member does between entries.
    fn compact_and_flush(&mut self) -> anyhow::Result<()> {
        while self.machine.compaction_pending() {
            if self.machine.compaction_step()? == CompactionProgress::Idle {
                break;
            }
        }
        let engine = self.machine.engine();
        if engine.unflushed_bytes() >= FLUSH_AT_BYTES {
            engine.flush_all(true)?;
        }
        Ok(())
    }

    fn finish(mut self, stop: Stop) -> anyhow::Result<Machine<RocksEngine>> {
        self.compact_and_flush()?;
        let reached = stop == Stop::End || self.has_reached(stop);
        if !reached {
            let index = self.last.index;
            let revision = self.revision();
            let end = format!("the archive ends with revision {revision}, index {index}");
            return Err(anyhow::anyhow!(end)).context("the archive does not have this moment");
        }
        Ok(self.machine)
    }
}
