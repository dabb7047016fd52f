//! Finds the history in an archive that a cluster continues, or begins one.

use archive::{Archive, Base, History, HistoryId, Listing, Manifest, Parent, plan};
use proto::cairnpb::Position;
use tracing::info;

use super::{
    client::{FollowError, JournalStream, Members},
    now,
};

/// Maximum number of histories that are compared with a cluster, the newest first.
const MAX_COMPARED: usize = 16;

/// A history, and the journal from where it continues.
pub(super) struct ResumedHistory {
    pub history: History,
    pub following: JournalStream,
    /// The last archived entry, if no member has the next one any more.
    pub gap_after: Option<u64>,
}

/// Why no history could be found or begun.
#[derive(Debug, thiserror::Error)]
pub(super) enum Error {
    #[error(transparent)]
    Archive(#[from] archive::Error),
    #[error("could not follow the cluster: {0}")]
    Members(#[from] FollowError),
}

/// Finds the history whose last entry is in the cluster's log, and opens the journal there.
pub(super) async fn find(archive: &Archive, members: &Members) -> Result<ResumedHistory, Error> {
    let newest = members.open_journal(None).await?;
    let cluster_id = format!("{:x}", newest.opened.cluster_id);
    let (mut gaps, mut parent) = (Vec::new(), None);
    for history in continuable_histories(archive, &cluster_id).await? {
        let Some(last) = last_position(&archive.list(history.clone()).await?) else {
            continue;
        };
        match members.open_journal(Some(last)).await {
            Ok(following) => {
                info!(history = %history.id, index = last.index, "continuing the archive");
                return Ok(ResumedHistory {
                    history,
                    following,
                    gap_after: None,
                });
            }
            Err(FollowError::Gone) => gaps.push((history, Some(last.index))),
            Err(FollowError::OtherHistory) => {
                parent.get_or_insert(Parent {
                    history: history.id,
                    index: last.index,
                });
            }
            Err(error) => return Err(error.into()),
        }
    }
    let (history, gap_after) = match (gaps.pop(), gaps.is_empty() && parent.is_none()) {
        (Some(only), true) => only,
        _ => (
            create(archive, cluster_id, parent, Some(newest.after)).await?,
            None,
        ),
    };
    Ok(ResumedHistory {
        history,
        following: newest,
        gap_after,
    })
}

/// Finds the history of a cluster without a journal. Only index and term show whether the cluster continues the last
/// base. No log is archived, so no replay can mix two histories.
pub(super) async fn find_for_etcd(
    archive: &Archive,
    cluster_id: &str,
    taken: &Manifest,
) -> Result<History, archive::Error> {
    if let Some(newest) = continuable_histories(archive, cluster_id)
        .await?
        .into_iter()
        .next()
    {
        let bases = archive.list(newest.clone()).await?.bases;
        let precedes = |Base { manifest, .. }: &Base| {
            manifest.index <= taken.index && manifest.term <= taken.term
        };
        if bases.last().is_none_or(precedes) {
            return Ok(newest);
        }
    }
    create(archive, cluster_id.to_owned(), None, None).await
}

/// The histories that a cluster may continue, newest first. A new encryption key begins a new history, because a
/// restore reads a base and its log with one key.
async fn continuable_histories(
    archive: &Archive,
    cluster_id: &str,
) -> Result<Vec<History>, archive::Error> {
    let histories = archive.list_histories().await?.into_iter().rev();
    let own = histories
        .filter(|history| history.cluster_id == cluster_id && history.key_id == archive.key_id());
    Ok(own.take(MAX_COMPARED).collect())
}

/// The entry after which the log of a history continues.
fn last_position(listing: &Listing) -> Option<Position> {
    let mut manifests = listing.bases.iter().rev().map(|base| &base.manifest);
    let of_base = manifests.find_map(|of| Some((of.index, of.term, of.checksum?)));
    let known = of_base.or(listing.history.start);
    plan::last(&listing.logs).or(known.map(|(index, term, checksum)| Position {
        index,
        term,
        checksum,
    }))
}

async fn create(
    archive: &Archive,
    cluster_id: String,
    parent: Option<Parent>,
    start: Option<Position>,
) -> Result<History, archive::Error> {
    let history = History {
        id: HistoryId::random(),
        cluster_id,
        created: now(),
        parent,
        start: start.map(|at| (at.index, at.term, at.checksum)),
        key_id: archive.key_id(),
    };
    archive.begin(&history).await?;
    info!(history = %history.id, "beginning a history");
    Ok(history)
}
