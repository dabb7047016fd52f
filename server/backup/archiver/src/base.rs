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
    history::{self, LogEnd},
    now,
    progress::{format_size, with_progress},
    scratch::ScratchDir,
};

/// A downloaded and verified snapshot.
pub(super) struct DownloadedBase {
    file: File,
    pub manifest: Manifest,
    /// The ID of the cluster, in hexadecimal digits.
    pub cluster_id: String,
    /// Whether the member that sent the snapshot had a quorum.
    sender_had_quorum: bool,
}

/// `cairn backup now`: writes one base to the cluster's history, or to a new one.
pub(super) async fn back_up_now(
    archive: &Archive,
    members: &Members,
    scratch: &ScratchDir,
) -> anyhow::Result<BaseInfo> {
    let found_history = history::find(archive, members)
        .await
        .map(|resumed| resumed.history);
    let (history, base) = match found_history {
        Ok(history) => (
            history,
            download_with_position(members, scratch, None).await?,
        ),
        // etcd has no journal, so its history can only be found from the downloaded snapshot.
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
    if !base.sender_had_quorum {
        eprintln!(
            "Warning: member {} has no quorum, so the base may lack writes that other members have acknowledged",
            base.manifest.member_id
        );
    }
    base.upload(archive, history.id).await
}

/// Downloads a snapshot and the checksum of its last entry. The next backup recognizes the cluster by that checksum,
/// even if no log was archived. `previous_sender` is the ID of the member that sent the last base.
pub(super) async fn download_with_position(
    members: &Members,
    scratch: &ScratchDir,
    previous_sender: Option<&str>,
) -> anyhow::Result<DownloadedBase> {
    // Without a position, the journal begins at the member's current entry.
    let mut journal = members.open_journal(None).await?;
    let skew_ms = Clocks::read(members).await.skew();
    let mut base = download(members, scratch, previous_sender).await?;
    let found = base.manifest.index;
    let needed = journal.after.index;
    // The archived log might not begin until after the entry `needed`, so an older snapshot would leave a gap.
    ensure!(
        found >= needed,
        "the member lags: its snapshot ends with entry {found}, and {needed} is needed"
    );

    base.manifest.min_lease_ttl = journal.opened.min_lease_ttl;
    base.manifest.member_time = skew_ms.map(|skew_ms| base.manifest.taken.saturating_add(skew_ms));
    // The member may have truncated its log during a long download. The base then has no checksum.
    if let Ok(LogEnd { last, anchor }) = read_up_to(&mut journal, found).await {
        base.manifest.checksum = Some(last.checksum);
        base.manifest.anchor = anchor.map(|entry| (entry.index, entry.term, entry.checksum));
    }
    Ok(base)
}

/// Reads the journal up to the entry at `index`.
async fn read_up_to(journal: &mut JournalStream, index: u64) -> anyhow::Result<LogEnd> {
    let mut log_end = LogEnd::at(journal.after);
    while log_end.last.index < index {
        let entries = journal.next().await?.entries;
        for entry in entries.iter().filter(|entry| entry.index() <= index) {
            log_end.advance(state::journal::position(entry));
        }
    }
    Ok(log_end)
}

/// Downloads the snapshot of a member.
async fn download(
    members: &Members,
    scratch: &ScratchDir,
    previous_sender: Option<&str>,
) -> anyhow::Result<DownloadedBase> {
    let CurrentSnapshot {
        status,
        mut blobs,
        confirmed: quorum_confirmed_at,
    } = members.current_snapshot(previous_sender).await?;
    let taken_at = quorum_confirmed_at.unwrap_or_else(now);

    let mut file = scratch.create_file(status.db_size_in_use.try_into().unwrap_or_default())?;
    let remaining_bytes = Cell::new(0);
    let receiving = receive(&mut blobs, |blob| {
        remaining_bytes.set(blob.remaining_bytes);
        file.write_all(&blob.blob)
            .context("could not write to the folder for temporary files; name a larger one with --scratch-dir")
    });
    with_progress(
        || {
            format!(
                "receiving the database: {} left",
                format_size(remaining_bytes.get())
            )
        },
        receiving,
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
        sender_had_quorum: quorum_confirmed_at.is_some(),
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

/// Summarizes a base for the status report and for the output of `cairn backup now`.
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

    // Rows are sorted by revision, so the last row is the newest. An empty store has revision 1.
    let newest_key_revision = database
        .rows(b"key")?
        .last()
        .transpose()?
        .and_then(|(key, _)| mvcc::RowKey::decode(&key))
        .map_or(1, |key| key.revision.main);
    // If all keys were deleted and compacted, only the compaction row still has the revision, in its first 8 bytes.
    let compacted_revision = meta
        .iter()
        .find(|(key, _)| *key == mvcc::SCHEDULED_COMPACT)
        .and_then(|(_, value)| Some(i64::from_be_bytes(value.get(..8)?.try_into().ok()?)));
    let revision = newest_key_revision.max(compacted_revision.unwrap_or_default());
    Ok((applied.index, applied.term, revision))
}
