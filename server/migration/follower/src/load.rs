//! Makes a new copy from a snapshot of the source.
//!
//! The watch is opened before the snapshot, and its events wait in a file during the import. So no compaction can
//! overtake the import. The source is also spared a watcher far behind: for each thousand revisions that etcd sends to
//! one, it reads all later revisions again.

use std::{
    fs::{self, File},
    io::{Read, Seek, Write},
    os::unix::fs::OpenOptionsExt,
    path::Path,
    sync::Arc,
};

use anyhow::{Context, ensure};
use bytesize::ByteSize;
use contract::room;
use cutover::Activity;
use datadir::{check_disk, sync_folder};
use prost::Message;
use proto::{etcdserverpb::WatchResponse, mvccpb::Event};
use snapshot::Snapshot;
use tracing::info;

use crate::{
    Follower, Voter, check_version,
    events::Events,
    follower::{Interruption, Task},
    is_nearly_full,
    replica::{Replica, run_blocking},
};

/// The downloaded snapshot, in the folder for snapshots.
const DOWNLOAD_FILE: &str = "source.db";
/// The snapshot of a copy that had more than its source, in the data directory.
const SAVED_FILE: &str = "saved-copy.db";
/// Engines are named after a raft index. A copy has none, and takes one below all of the new log.
const ENGINE_INDEX: u64 = 1;

impl Follower {
    /// A source that is behind was wiped or restored, so the copy may have the last of its data.
    pub(crate) async fn save_copy_if_ahead(&self, was_ahead: bool) -> Result<(), Interruption> {
        let (folder, revision) = (self.config.data_dir.clone(), *self.revision.borrow());
        let path = folder.join(SAVED_FILE);
        if revision == 0
            || path.exists()
            || !(was_ahead || self.has_source_gone_back(revision).await?)
        {
            return Ok(());
        }
        let save = move |replica: &mut Replica| {
            let view = replica.view();
            check_disk(&folder, view.size().unsigned_abs())?;
            let draft = path.with_extension("part");
            let file = File::options()
                .write(true)
                .create(true)
                .truncate(true)
                .mode(0o600)
                .open(&draft)?;
            snapshot::write_with_checksum(&snapshot::State(view.snapshot()), &file)?;
            file.sync_all()?;
            fs::rename(draft, path)?;
            anyhow::Ok(sync_folder(&folder)?)
        };
        self.replica
            .with(|replica| {
                save(replica).context("the source is behind the copy, which could not be saved")
            })
            .await
    }

    /// A restore can raise the revision, but it begins a new log.
    async fn has_source_gone_back(&self, revision: i64) -> Result<bool, Interruption> {
        let known_index = self.progress.lock().source_index;
        let voter = self.choose_voter().await?;
        Ok(voter.revision().await? < revision
            || voter.current_status().await?.raft_index < known_index
            || match self.has_last_change(&voter, revision).await? {
                Some(has_it) => !has_it,
                None => !self.has_old_keys(&voter, revision).await?,
            })
    }

    /// A later copy could not be saved beside it.
    pub(crate) fn check_no_saved_copy(&self) -> anyhow::Result<()> {
        let saved = self.config.data_dir.join(SAVED_FILE);
        ensure!(
            !saved.exists(),
            "the source lacks writes of the copy, and may have been wiped or restored. The snapshot {} has them. \
             Restore the source from it if you need them, and move it away to follow again",
            saved.display()
        );
        Ok(())
    }

    /// Replaces the copy. Returns the watch that continues it, unless that has failed meanwhile.
    pub(crate) async fn load(&self) -> Result<Option<Events>, Interruption> {
        self.progress.lock().source_index = 0;
        let folder = self.paths.snapshot_folder();
        let file = folder.join(DOWNLOAD_FILE);
        let voter = self.choose_voter().await?;
        check_version(&voter.status.version)?;
        let used_bytes = voter.status.db_size_in_use;
        self.check_quota(used_bytes)?;
        // The stale copy goes first, so that the disk needs space for only one.
        let _ = fs::remove_file(&file);
        if self.paths.engines().exists() {
            let engine_folder = self.paths.engine();
            run_blocking(move || Ok(engine::clear(&engine_folder)?)).await?;
        }
        let install_bytes = room::free_bytes_to_install(used_bytes.unsigned_abs());
        let spare_bytes = check_disk(
            &folder,
            voter
                .status
                .db_size
                .unsigned_abs()
                .saturating_add(install_bytes),
        )?;

        let mut events = Some(voter.watch(voter.revision().await?).await?);
        // The applied events will need space too.
        let mut spool = Spool::create(&folder, spare_bytes / 3)?;
        let imported = tokio::select! {
            imported = self.download_and_import(&voter, &file) => imported,
            never = spool.fill(&mut events) => match never {},
        };
        let _ = fs::remove_file(&file);
        let replica = imported?;

        let revision = replica.view().revision();
        info!(revision, "imported a snapshot of the source");
        self.replica.set(replica);
        self.revision.send_replace(revision);
        self.set_activity(Activity::Following);
        for batch in spool.into_batches() {
            self.apply(batch.map_err(Interruption::Fatal)?).await?;
        }
        Ok(events)
    }

    async fn download_and_import(
        &self,
        voter: &Voter,
        path: &Path,
    ) -> Result<Replica, Interruption> {
        let mut chunks = voter.snapshot().await?;
        info!(
            endpoint = voter.member.endpoint,
            "downloading a snapshot of the source"
        );
        self.report(Task::Feed, None);
        self.progress.lock().snapshots += 1;

        let write_error = || format!("could not write {}", path.display());
        let mut file = File::create(path).with_context(write_error)?;
        let mut bytes = 0;
        let download = client::receive(&mut chunks, |chunk| {
            bytes += chunk.blob.len() as u64;
            let total_bytes = bytes.saturating_add(chunk.remaining_bytes);
            self.set_activity(Activity::Downloading { bytes, total_bytes });
            file.write_all(&chunk.blob).with_context(write_error)
        });
        download.await?;
        failpoint::FOLLOW_AFTER_DOWNLOAD.hit();

        self.set_activity(Activity::Importing);
        let engines = self.paths.engines();
        let path = path.to_owned();
        run_blocking(move || {
            let engine = engines.clear_and_build(ENGINE_INDEX, None)?;
            state::import(&engine, &Snapshot::open(&path)?)
                .context("could not import the source's snapshot")?;
            engine.make_current()?;
            Ok(Replica::open(Arc::new(engine))?)
        })
        .await
    }

    /// Refuses a store of `bytes` that this member's quota would soon stop.
    pub(crate) fn check_quota(&self, bytes: i64) -> anyhow::Result<()> {
        let quota = state::cost::quota(self.config.quota_bytes).unwrap_or(i64::MAX);
        ensure!(
            !is_nearly_full(bytes, quota),
            "the data has {}, which is too much for this member's quota of {}. Raise its --quota-backend-bytes",
            ByteSize(bytes.unsigned_abs()),
            ByteSize(quota.unsigned_abs())
        );
        Ok(())
    }
}

/// Batches of events in a file without a name, each after its length.
struct Spool {
    file: File,
    batches: u64,
    free_bytes: u64,
}

impl Spool {
    fn create(folder: &Path, max_bytes: u64) -> anyhow::Result<Self> {
        Ok(Self {
            file: tempfile::tempfile_in(folder).context("could not create a file for events")?,
            batches: 0,
            free_bytes: max_bytes,
        })
    }

    /// Stores batches until it is cancelled. If the watch or the file fails, it closes the watch: a later one continues
    /// after the stored batches.
    async fn fill(&mut self, events: &mut Option<Events>) -> std::convert::Infallible {
        while let Some(watch) = events {
            let is_stored = watch.next_batch().await.is_ok_and(|batch| self.push(batch));
            if !is_stored {
                *events = None;
            }
        }
        std::future::pending().await
    }

    fn push(&mut self, events: Vec<Event>) -> bool {
        let response = WatchResponse {
            events,
            ..WatchResponse::default()
        };
        let mut bytes = (response.encoded_len() as u64).to_be_bytes().to_vec();
        response.encode_raw(&mut bytes);
        let Some(free_bytes) = self.free_bytes.checked_sub(bytes.len() as u64) else {
            return false;
        };
        self.free_bytes = free_bytes;
        let is_written = self.file.write_all(&bytes).is_ok();
        self.batches += u64::from(is_written);
        is_written
    }

    fn into_batches(mut self) -> impl Iterator<Item = anyhow::Result<Vec<Event>>> {
        (0..self.batches).map(move |number| {
            if number == 0 {
                self.file.rewind()?;
            }
            let mut length = [0; 8];
            self.file.read_exact(&mut length)?;
            let mut bytes = Vec::new();
            (&self.file)
                .take(u64::from_be_bytes(length))
                .read_to_end(&mut bytes)?;
            Ok(WatchResponse::decode(&bytes[..])?.events)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_spool_keeps_its_first_batches() {
        let folder = tempfile::tempdir().unwrap();
        let batch = |events| vec![Event::default(); events];
        let mut spool = Spool::create(folder.path(), 50).unwrap();
        assert!(spool.push(batch(1)) && spool.push(batch(2)));
        assert!(!spool.push(batch(20)));
        let batches: Vec<_> = spool.into_batches().map(Result::unwrap).collect();
        assert_eq!(batches, [batch(1), batch(2)]);
    }
}
