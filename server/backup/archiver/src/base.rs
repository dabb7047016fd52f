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
    progress::{size, with_progress},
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
    let found = history::find(archive, members)
        .await
        .map(|found| found.history);
    let (history, taken) = match found {
        Ok(history) => (history, take_with_position(members, scratch, None).await?),
        Err(history::Error::Members(FollowError::Unsupported)) => {
            let taken = take(members, scratch, None).await?;
            (
                history::find_for_etcd(archive, &taken.cluster_id, &taken.manifest).await?,
                taken,
            )
        }
        Err(error) => return Err(error.into()),
    };
    ensure!(
        taken.cluster_id == history.cluster_id,
        "the endpoints lead to more than one cluster"
    );
    if !taken.is_confirmed {
        eprintln!(
            "Warning: member {} has no quorum, so the base may lack writes that other members have acknowledged",
            taken.manifest.member_id
        );
    }
    taken.upload(archive, history.id).await
}

/// Downloads a snapshot and the checksum of its last entry. The next backup recognizes the cluster by that checksum,
/// even if no log was archived. `previous` is the member that sent the last base.
pub(super) async fn take_with_position(
    members: &Members,
    scratch: &Scratch,
    previous: Option<&str>,
) -> anyhow::Result<DownloadedBase> {
    let mut following = members.open_journal(None).await?;
    let skew = Clocks::read(members).await.skew();
    let mut taken = take(members, scratch, previous).await?;
    let (found, needed) = (taken.manifest.index, following.after.index);
    // The archived log may begin no earlier than that entry.
    ensure!(
        found >= needed,
        "the member lags: its snapshot ends with entry {found}, and {needed} is needed"
    );
    taken.manifest.min_lease_ttl = following.opened.min_lease_ttl;
    taken.manifest.member_time = skew.map(|skew| taken.manifest.taken.saturating_add(skew));
    // The log may have been truncated during a long download.
    if let Ok(Tip { last, anchor }) = read_up_to(&mut following, found).await {
        taken.manifest.checksum = Some(last.checksum);
        taken.manifest.anchor = anchor.map(|at| (at.index, at.term, at.checksum));
    }
    Ok(taken)
}

/// Reads the journal up to the entry at `index`.
async fn read_up_to(following: &mut JournalStream, index: u64) -> anyhow::Result<Tip> {
    let mut tip = Tip::at(following.after);
    while tip.last.index < index {
        let entries = following.next().await?.entries;
        for entry in entries.iter().filter(|entry| entry.index() <= index) {
            tip.advance(state::journal::position(entry));
        }
    }
    Ok(tip)
}

/// Downloads the snapshot of a member.
async fn take(
    members: &Members,
    scratch: &Scratch,
    previous: Option<&str>,
) -> anyhow::Result<DownloadedBase> {
    let CurrentSnapshot {
        status,
        mut blobs,
        confirmed,
    } = members.current_snapshot(previous).await?;
    let requested = confirmed.unwrap_or_else(now);
    let mut file = scratch.create_file(status.db_size_in_use.try_into().unwrap_or_default())?;
    let remaining = Cell::new(0);
    let received = receive(&mut blobs, |blob| {
        remaining.set(blob.remaining_bytes);
        file.write_all(&blob.blob)
            .context("could not write to the folder for temporary files; name a larger one with --scratch-dir")
    });
    with_progress(
        || format!("receiving the database: {} left", size(remaining.get())),
        received,
    )
    .await?;
    let taken = spawn_blocking(move || {
        let (index, term, revision) = read_position(&file)?;
        file.rewind()?;
        anyhow::Ok((file, index, term, revision))
    });
    let (file, index, term, revision) = taken.await??;
    let header = status.header.unwrap_or_default();
    Ok(DownloadedBase {
        cluster_id: format!("{:x}", header.cluster_id),
        is_confirmed: confirmed.is_some(),
        file,
        manifest: Manifest {
            index,
            term,
            revision,
            taken: requested,
            server_version: status.version,
            member_id: format!("{:x}", header.member_id),
            ..Manifest::default()
        },
    })
}

impl DownloadedBase {
    /// Uploads the snapshot as a base.
    pub async fn upload(self, archive: &Archive, history: HistoryId) -> anyhow::Result<BaseInfo> {
        let before = archive.transferred_bytes();
        let progress = || {
            format!(
                "uploading the base: {} so far",
                size(archive.transferred_bytes() - before)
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
    let meta: Result<Vec<_>, _> = database.rows(b"meta")?.collect();
    let meta = meta?;
    let applied =
        state::applied_of(&meta).context("the snapshot does not say which entries are in it")?;
    let newest = database.rows(b"key")?.last().transpose()?;
    let newest = newest.and_then(|(key, _)| mvcc::RowKey::decode(&key));
    let newest = newest.map_or(1, |key| key.revision.main);
    // If all keys were deleted and compacted, only the compaction has the revision.
    let compacted = meta.iter().find(|(key, _)| *key == mvcc::SCHEDULED_COMPACT);
    let compacted =
        compacted.and_then(|(_, value)| Some(i64::from_be_bytes(value.get(..8)?.try_into().ok()?)));
    let revision = newest.max(compacted.unwrap_or_default());
    Ok((applied.index, applied.term, revision))
}
