//! Downloads snapshots from members and uploads them to an archive as bases.

use std::{
    cell::Cell,
    fs::File,
    io::{Seek, Write},
};

use anyhow::{Context, ensure};
use archive::{Archive, Base, HistoryId, Manifest};
use bolt::Database;
use client::{CurrentSnapshot, FollowError, JournalStream, Members, receive};
use contract::backup::BaseInfo;
use tokio::task::spawn_blocking;

use super::{
    clocks::Clocks,
    history::{self, Tip},
    now,
    progress::{format_size, with_progress},
    scratch::Scratch,
};

/// A downloaded and verified snapshot.
pub(super) struct DownloadedBase {
    file: File,
    pub manifest: Manifest,
    /// In hexadecimal digits.
    pub cluster_id: String,
    /// Whether its member had a quorum.
    is_confirmed: bool,
}

/// `cairn backup now`: writes one base to the cluster's history, or to a new one.
pub(super) async fn back_up_now(
    archive: &Archive,
    members: &Members,
    scratch: &Scratch,
) -> anyhow::Result<BaseInfo> {
    let resumed = history::find(archive, members)
        .await
        .map(|resumed| resumed.history);
    let (history, base) = match resumed {
        Ok(history) => (
            history,
            download_with_position(members, scratch, None).await?,
        ),
        Err(history::Error::Members(FollowError::Unsupported)) => {
            let base = download(members, scratch, None).await?;
            (
                history::find_for_etcd(archive, &base.cluster_id, &base.manifest).await?,
                base,
            )
        }
        Err(error) => return Err(error.into()),
    };

    ensure!(
        base.cluster_id == history.cluster_id,
        "the endpoints lead to more than one cluster"
    );
    if !base.is_confirmed {
        eprintln!(
            "Warning: member {} has no quorum, so the base may lack writes that other members have acknowledged",
            base.manifest.member_id
        );
    }
    base.upload(archive, history.id).await
}

/// Downloads a snapshot and the checksum of its last entry. The next backup recognizes the cluster by that checksum,
/// even if no log was archived. `previous` is the member that sent the last base.
pub(super) async fn download_with_position(
    members: &Members,
    scratch: &Scratch,
    previous: Option<&str>,
) -> anyhow::Result<DownloadedBase> {
    let mut journal = members.open_journal(None).await?;
    let skew = Clocks::read(members).await.skew();
    let mut base = download(members, scratch, previous).await?;
    let found = base.manifest.index;
    let needed = journal.after.index;
    // The archived log may begin no earlier than that entry.
    ensure!(
        found >= needed,
        "the member lags: its snapshot ends with entry {found}, and {needed} is needed"
    );

    base.manifest.min_lease_ttl = journal.opened.min_lease_ttl;
    base.manifest.member_time = skew.map(|skew| base.manifest.taken.saturating_add(skew));
    // The log may have been truncated during a long download.
    if let Ok(Tip { last, anchor }) = read_up_to(&mut journal, found).await {
        base.manifest.checksum = Some(last.checksum);
        base.manifest.anchor = anchor.map(|entry| (entry.index, entry.term, entry.checksum));
    }
    Ok(base)
}

/// Reads the journal up to the entry at `index`.
async fn read_up_to(journal: &mut JournalStream, index: u64) -> anyhow::Result<Tip> {
    let mut tip = Tip::at(journal.after);
    while tip.last.index < index {
        let entries = journal.next().await?.entries;
        for entry in entries.iter().filter(|entry| entry.index() <= index) {
            tip.advance(state::journal::position(entry));
        }
    }
    Ok(tip)
}

/// Downloads the snapshot of a member.
async fn download(
    members: &Members,
    scratch: &Scratch,
    previous: Option<&str>,
) -> anyhow::Result<DownloadedBase> {
    let CurrentSnapshot {
        status,
        mut blobs,
        confirmed,
    } = members.current_snapshot(previous).await?;
    let taken_at = confirmed.unwrap_or_else(now);

    let mut file = scratch.create_file(status.db_size_in_use.try_into().unwrap_or_default())?;
    let remaining = Cell::new(0);
    let received = receive(&mut blobs, |blob| {
        remaining.set(blob.remaining_bytes);
        file.write_all(&blob.blob)
            .context("could not write to the folder for temporary files; name a larger one with --scratch-dir")
    });
    with_progress(
        || {
            format!(
                "receiving the database: {} left",
                format_size(remaining.get())
            )
        },
        received,
    )
    .await?;

    let inspected = spawn_blocking(move || {
        let (index, term, revision) = read_position(&file)?;
        file.rewind()?;
        anyhow::Ok((file, index, term, revision))
    });
    let (file, index, term, revision) = inspected.await??;

    let header = status.header.unwrap_or_default();
    Ok(DownloadedBase {
        cluster_id: format!("{:x}", header.cluster_id),
        is_confirmed: confirmed.is_some(),
        file,
        manifest: Manifest {
            index,
            term,
            revision,
            taken: taken_at,
            server_version: status.version,
            member_id: format!("{:x}", header.member_id),
            ..Manifest::default()
        },
    })
}

impl DownloadedBase {
    /// Uploads the snapshot as a base.
    pub async fn upload(self, archive: &Archive, history: HistoryId) -> anyhow::Result<BaseInfo> {
        let bytes_before = archive.transferred_bytes();
        let progress = || {
            format!(
                "uploading the base: {} so far",
                format_size(archive.transferred_bytes() - bytes_before)
            )
        };
        let base = with_progress(
            progress,
            archive.put_base(history, self.file, self.manifest),
        )
        .await?;
        Ok(describe(history, &base))
    }
}

pub(super) fn describe(history: HistoryId, base: &Base) -> BaseInfo {
    let Manifest {
        index,
        revision,
        taken,
        bytes,
        compressed_bytes,
        scheduled,
        ..
    } = base.manifest;
    BaseInfo {
        history: history.to_string(),
        name: base.name.to_string(),
        verified: base.verified_at(),
        index,
        revision,
        taken,
        bytes,
        compressed_bytes,
        scheduled,
    }
}

/// Index and term of the last entry in a database, and the revision of its keys.
fn read_position(file: &File) -> anyhow::Result<(u64, u64, i64)> {
    let database = Database::open(file.try_clone()?)?;
    let meta = database.rows(b"meta")?.collect::<Result<Vec<_>, _>>()?;
    let applied =
        state::applied_of(&meta).context("the snapshot does not say which entries are in it")?;

    let newest = database
        .rows(b"key")?
        .last()
        .transpose()?
        .and_then(|(key, _)| mvcc::RowKey::decode(&key))
        .map_or(1, |key| key.revision.main);
    // If all keys were deleted and compacted, only the compaction has the revision.
    let compacted = meta
        .iter()
        .find(|(key, _)| *key == mvcc::SCHEDULED_COMPACT)
        .and_then(|(_, value)| Some(i64::from_be_bytes(value.get(..8)?.try_into().ok()?)));
    let revision = newest.max(compacted.unwrap_or_default());
    Ok((applied.index, applied.term, revision))
}
