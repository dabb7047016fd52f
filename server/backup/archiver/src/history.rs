//! Finds the history in an archive that a cluster continues, or begins one.

use archive::{Archive, Base, History, HistoryId, Listing, Manifest, Parent};
use client::{FollowError, JournalStream, Members};
use proto::cairnpb::{Moment, Position};
use state::journal::position;
use tracing::info;

use super::now;

/// Maximum number of histories that are compared with a cluster, the newest first.
const MAX_COMPARED: usize = 16;

/// The end of a log. A cluster that is created again with the same flags has the same ID, and can have the same entry
/// without data at the same index and term. Only an entry with data, which has the ID of its request, identifies a cluster.
#[derive(Clone, Copy, Debug)]
pub(super) struct Tip {
    pub last: Position,
    /// The last entry with data, if it is known.
    pub anchor: Option<Position>,
}

impl Tip {
    pub fn at(last: Position) -> Self {
        let anchor = Some(last).filter(has_data);
        Self { last, anchor }
    }

    pub fn advance(&mut self, next: Position) {
        self.last = next;
        self.anchor = Self::at(next).anchor.or(self.anchor);
    }

    /// Opens the journal after the last entry, if the cluster has both entries.
    pub async fn open_journal(&self, members: &Members) -> Result<JournalStream, FollowError> {
        if let Some(anchor) = self.anchor.filter(|anchor| *anchor != self.last) {
            members.open_journal(Some(anchor)).await?;
        }
        members.open_journal(Some(self.last)).await
    }
}

/// The checksum of no data is 0.
fn has_data(entry: &Position) -> bool {
    entry.checksum != 0
}

/// A history, and the journal from where it continues.
pub(super) struct ResumedHistory {
    pub history: History,
    pub journal: JournalStream,
    pub tip: Tip,
    /// The last archived moment, if the journal continues it.
    pub moment: Option<Moment>,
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
    archive.check_encryption().await?;
    let newest = members.open_journal(None).await?;
    let cluster_id = format!("{:x}", newest.opened.cluster_id);

    let mut after_gap = Vec::new();
    let mut parent = None;
    for history in continuable_histories(archive, &cluster_id).await? {
        // Damaged objects at the end are written again, if a member still has their entries.
        let listing = archive.list(history.clone()).await?.intact();
        let end = find_end(archive, &listing).await?;
        let Some((tip, moment)) = end.filter(|(tip, _)| tip.anchor.is_some()) else {
            continue;
        };

        let last = tip.last;
        // No entry can be compared after a gap. But terms and revisions of one cluster never go back.
        let revisions = newest.opening_moment().zip(moment);
        let may_continue = newest.after.term >= last.term
            && revisions.is_none_or(|(current, archived)| current.revision >= archived.revision);

        match open_after(members, &listing, tip).await {
            Ok(journal) => {
                info!(history = %history.id, index = last.index, "continuing the archive");
                return Ok(ResumedHistory {
                    history,
                    journal,
                    tip,
                    moment,
                    gap_after: None,
                });
            }
            Err(FollowError::Truncated) if may_continue => {
                after_gap.push((history, Some(last.index)))
            }
            Err(FollowError::OtherHistory | FollowError::Truncated) => {
                parent.get_or_insert(Parent {
                    history: history.id,
                    index: last.index,
                });
            }
            Err(error) => return Err(error.into()),
        }
    }

    // After a gap, a history continues only if it is the only candidate. Otherwise a new one begins.
    let (history, gap_after) = match (after_gap.pop(), after_gap.is_empty() && parent.is_none()) {
        (Some(only), true) => only,
        _ => (
            create(archive, cluster_id, parent, Some(newest.after)).await?,
            None,
        ),
    };
    Ok(ResumedHistory {
        history,
        tip: Tip::at(newest.after),
        moment: None,
        journal: newest,
        gap_after,
    })
}

/// Opens the journal after `tip`. A base that is ahead of the log must be of the same cluster too.
async fn open_after(
    members: &Members,
    listing: &Listing,
    tip: Tip,
) -> Result<JournalStream, FollowError> {
    let newest = known_entries(listing).filter(has_data);
    if let Some(newest) = newest.max_by_key(|entry| entry.index)
        && newest.index > tip.last.index
        && let Err(error @ (FollowError::OtherHistory | FollowError::Failed(_))) =
            members.open_journal(Some(newest)).await
    {
        return Err(error);
    }
    tip.open_journal(members).await
}

/// Finds the history of a cluster without a journal. Only index, term and revision show whether the cluster continues
/// the last base. No log is archived, so no replay can mix two histories.
pub(super) async fn find_for_etcd(
    archive: &Archive,
    cluster_id: &str,
    new_base: &Manifest,
) -> Result<History, archive::Error> {
    if let Some(newest) = continuable_histories(archive, cluster_id)
        .await?
        .into_iter()
        .next()
    {
        let bases = archive.list(newest.clone()).await?.bases;
        let precedes = |Base { manifest, .. }: &Base| {
            manifest.index <= new_base.index
                && manifest.term <= new_base.term
                && manifest.revision <= new_base.revision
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
    let histories = archive.list_histories().await?;
    Ok(histories
        .into_iter()
        .rev()
        .filter(|history| history.cluster_id == cluster_id && history.key_id == archive.key_id())
        .take(MAX_COMPARED)
        .collect())
}

/// The entry after which the log of a history continues, and its last moment.
async fn find_end(
    archive: &Archive,
    listing: &Listing,
) -> Result<Option<(Tip, Option<Moment>)>, archive::Error> {
    let tip_at = |last: Position| {
        let earlier = known_entries(listing).filter(|entry| entry.index <= last.index);
        let anchor = earlier.filter(has_data).max_by_key(|entry| entry.index);
        Tip { last, anchor }
    };
    if let Some(name) = listing.logs.iter().max_by_key(|log| log.last.index) {
        let object = match archive.get_log(listing.history.id, name).await {
            Err(error) if error.is_damage() => return Ok(Some((tip_at(name.last), None))),
            read => read?,
        };
        let mut tip = tip_at(name.before);
        for entry in &object.entries {
            tip.advance(position(entry));
        }
        return Ok(Some((tip, object.moments.last().copied())));
    }

    let base_end = listing.bases.iter().rev().find_map(|base| {
        let Manifest { index, term, .. } = base.manifest;
        let moment = Moment {
            index,
            revision: base.manifest.revision,
            since: base.time(),
            until: base.time(),
        };
        Some(((index, term, base.manifest.checksum?), Some(moment)))
    });
    let end = base_end.or(listing.history.start.map(|start| (start, None)));
    Ok(end.map(|(last, moment)| (tip_at(to_position(last)), moment)))
}

/// The entries that a listing identifies.
fn known_entries(listing: &Listing) -> impl Iterator<Item = Position> {
    let in_bases = listing.bases.iter().flat_map(|Base { manifest, .. }| {
        let last = manifest
            .checksum
            .map(|checksum| (manifest.index, manifest.term, checksum));
        [last, manifest.anchor]
    });
    let stored = in_bases.chain([listing.history.start]).flatten();
    let in_logs = listing.logs.iter().flat_map(|log| [log.before, log.last]);
    stored.map(to_position).chain(in_logs)
}

fn to_position((index, term, checksum): (u64, u64, u32)) -> Position {
    Position {
        index,
        term,
        checksum,
    }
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
        start: start.map(|entry| (entry.index, entry.term, entry.checksum)),
        key_id: archive.key_id(),
    };
    archive.begin(&history).await?;
    info!(history = %history.id, "beginning a history");
    Ok(history)
}
