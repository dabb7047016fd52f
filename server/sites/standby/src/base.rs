//! Loads a whole copy, the *base*: at first, and after a gap in the feeds. The old copy is served until the new one is
//! complete, and can be promoted meanwhile.

use std::{
    fs::{self, File},
    io::Write,
    path::{Path, PathBuf},
};

use anyhow::{Context, anyhow, ensure};
use archive::{Archive, Base, History, Listing, plan};
use client::{Member, Members};
use contract::room;
use datadir::{DataPaths, check_disk, database::Source, received};
use futures::TryFutureExt;
use peer::SnapshotForm;
use proto::cairnpb::Position;
use tracing::info;

use crate::{Answer, Standby, archive_feed::position_in, run_blocking, standby::Fatal};

pub(crate) const UNANSWERED: &str = "the primary does not answer";

impl Standby {
    /// Loads a base from one of these members of the primary, or else from the archive.
    pub(crate) async fn load_base(&self, primary: &[Answer]) -> anyhow::Result<()> {
        let path = download_path(&self.paths);
        let _ = fs::remove_file(&path);
        let loaded = match primary {
            [] if self.remote.has_archive() => self.load_from_archive(&path).await,
            [] => Err(anyhow!("the member needs a new copy")),
            _ => self.load_from_primary(primary, &path).await,
        };
        let _ = fs::remove_file(&path);
        loaded
    }

    /// The journal is opened before the snapshot, and goes into the log during the import. So the primary's truncation
    /// cannot overtake the import, however long that takes.
    async fn load_from_primary(&self, primary: &[Answer], path: &Path) -> anyhow::Result<()> {
        // After an interrupted load, the journal may still continue the log.
        let mut journal = None;
        if let end @ Some(_) = self.log.extent().end {
            journal = self.open_journal(primary, end).await?;
        }
        if let (None, [(_, status), ..]) = (&journal, primary) {
            self.compare_before_base(status).await?;
            journal = self.open_journal(primary, None).await?;
        }
        let journal = journal.context("no member of the primary has a journal")?;
        let is_sender = |(member, _): &&Answer| member.endpoint == journal.endpoint;
        let sender = primary.iter().find(is_sender);
        let (member, _) = sender.context("the journal has no endpoint")?;
        let members = self.remote.members()?;
        check_room(&self.paths, size_of_base(members, member).await?)?;
        self.begin_load(journal.after).await?;

        let endpoint = &member.endpoint;
        info!(endpoint, "downloading a base from the primary");
        let load = async {
            download(members, member, path).await?;
            self.install(path).await
        };
        let spool = self.follow_journal(journal);
        tokio::select! {
            loaded = load => loaded,
            // After any other error, the next round continues the log.
            Err(Ok(fatal)) = spool.map_err(anyhow::Error::downcast::<Fatal>) => Err(fatal.into()),
        }
    }

    async fn load_from_archive(&self, path: &Path) -> anyhow::Result<()> {
        let archive = self.remote.archive().await?;
        let history = self.choose_history(&archive).await?;
        self.check_replacement(&history.lineage, "the archive")?;
        let listing = list_newest(&archive, history).await?;
        let (own, extent) = (self.host.state(), self.log.extent());
        let oldest = if self.needs_base() {
            extent.start
        } else {
            extent.last_index() + 1
        };
        let base = listing.bases.last().filter(|base| {
            let manifest = &base.manifest;
            manifest.index >= oldest
                && manifest.term >= own.applied.term
                && manifest.revision >= own.view.revision()
        });
        let base = base.context("the archive has no base that is newer than the copy yet")?;
        let manifest = &base.manifest;
        drop(own);

        let (index, start) = (manifest.index, find_start(&archive, &listing, base).await?);
        self.update_record(|following| following.min_lease_ttl = manifest.min_lease_ttl)?;
        check_room(&self.paths, manifest.bytes)?;
        self.begin_load(start).await?;

        info!(index, "downloading a base from the archive");
        archive.get_base(listing.history.id, base, path).await?;
        self.install(path).await?;
        self.progress.lock().times.add(index, base.time(), 0);
        Ok(())
    }

    /// Makes the log continue after `start`.
    async fn begin_load(&self, start: Position) -> anyhow::Result<()> {
        self.progress.lock().is_loading = true;
        self.report(None);

        let extent = self.log.extent();
        if extent.end.is_none() || start.index > extent.last_index() {
            // The primary may fail during the load. The old copy then has all that was received.
            self.finish_replay().await;
            self.update_record(|following| {
                following.log_start = Some((start.index, start.term, start.checksum))
            })?;
            self.log.begin_after(start).await?;
        }
        failpoint::STANDBY_BEFORE_BASE.hit();
        Ok(())
    }

    /// Replaces the state with a downloaded base.
    async fn install(&self, download: &Path) -> anyhow::Result<()> {
        let (path, start) = (download.to_owned(), self.log.extent().start);
        let index = run_blocking(move || Ok(open_base(&path, start)?.last_index())).await?;
        if index <= self.applied() {
            return Ok(());
        }
        let folder = self.paths.snapshot_folder();
        let received = received::received_path(&folder, index, SnapshotForm::Database);
        fs::rename(download, received)?;
        self.host.install(index).await;
        self.progress.lock().bases += 1;
        Ok(())
    }
}

/// The base while it is downloaded.
pub(crate) fn download_path(paths: &DataPaths) -> PathBuf {
    paths.snapshot_folder().join("primary.db")
}

/// Checks that a base of `bytes` can be downloaded and imported.
pub(crate) fn check_room(paths: &DataPaths, bytes: u64) -> anyhow::Result<()> {
    let needed = bytes.saturating_add(room::free_bytes_to_install(bytes));
    check_disk(&paths.folder, needed).map(drop)
}

pub(crate) async fn size_of_base(members: &Members, member: &Member) -> anyhow::Result<u64> {
    let status = members.status(member).await.context(UNANSWERED)?;
    Ok(status.db_size_in_use.unsigned_abs())
}

pub(crate) async fn list_newest(archive: &Archive, history: History) -> anyhow::Result<Listing> {
    let newest = Some(plan::Target::Newest);
    Ok(archive.list_for(history, newest).await?.intact())
}

pub(crate) async fn download(from: &Members, member: &Member, path: &Path) -> anyhow::Result<()> {
    let chunks = from.snapshot_of(member).await;
    let mut chunks = chunks.context("the primary sends no snapshot")?;
    let write_error = || format!("could not write {}", path.display());
    let mut file = File::create(path).with_context(write_error)?;
    client::receive(&mut chunks, |chunk| {
        file.write_all(&chunk.blob).with_context(write_error)
    })
    .await
}

/// Verifies a downloaded base for a log that begins after the entry `start`. It blocks.
pub(crate) fn open_base(path: &Path, start: u64) -> anyhow::Result<Source> {
    let base = Source::open(path)?;
    ensure!(
        base.last_index() >= start,
        "the member of the primary that sent the base lags behind"
    );
    Ok(base)
}

/// The last entry of an archived base. The journal is asked for the entry after that, so its checksum is needed.
pub(crate) async fn find_start(
    archive: &Archive,
    listing: &Listing,
    base: &Base,
) -> anyhow::Result<Position> {
    let (index, term) = (base.manifest.index, base.manifest.term);
    if let Some(checksum) = base.manifest.checksum {
        return Ok(Position {
            index,
            term,
            checksum,
        });
    }
    let start = match plan::chain(&listing.logs, index, term).first() {
        Some(name) => position_in(&archive.get_log(listing.history.id, name).await?, index),
        None => None,
    };
    start.context("the archive has no log after its newest base yet")
}
