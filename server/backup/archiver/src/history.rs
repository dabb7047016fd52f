//! A history is the archived backups of one cluster's log. Finds the history that a live cluster continues, or begins
//! one.

use archive::{Archive, Base, History, HistoryId, Listing, Manifest, Parent};
use client::{FollowError, JournalStream, Members};
use proto::cairnpb::{self, Fork, Moment, Position};
use state::journal::position;
use succession::history::may_replace;
use tracing::{info, warn};

use super::{
    now,
    owner::{self, Ownership},
};

/// Maximum number of histories that are compared with a cluster, the newest first.
const MAX_COMPARED_HISTORIES: usize = 16;

/// The end of a log. A cluster that is recreated with the same flags has the same ID, and its empty entries can match
/// the old ones. Only an entry with data identifies a cluster, because the data contains a request ID.
#[derive(Clone, Copy, Debug)]
pub(super) struct LogEnd {
    pub last: Position,
    /// The last entry with data, if it is known. It identifies the cluster.
    pub anchor: Option<Position>,
}

impl LogEnd {
    pub fn at(last: Position) -> Self {
        let anchor = Some(last).filter(has_data);
        Self { last, anchor }
    }

    pub fn advance(&mut self, next: Position) {
        self.last = next;
        self.anchor = Self::at(next).anchor.or(self.anchor);
    }

    /// Opens the journal after `last`. Fails unless the cluster's log has both `anchor` and `last`.
    pub async fn open_journal(&self, members: &Members) -> Result<JournalStream, FollowError> {
        if let Some(anchor) = self.anchor.filter(|anchor| *anchor != self.last) {
            members.open_journal(Some(anchor)).await?;
        }
        members.open_journal(Some(self.last)).await
    }
}

/// Whether a log entry has data. An entry without data has the checksum 0.
fn has_data(entry: &Position) -> bool {
    entry.checksum != 0
}

/// A history, and the journal from where it continues.
pub(super) struct ResumedHistory {
    pub history: History,
    pub journal: JournalStream,
    pub log_end: LogEnd,
    /// The last archived moment (a log index with its time). `None` if it is unknown, or a gap follows it.
    pub moment: Option<Moment>,
    /// The index of the last archived entry, if a gap follows it because no member has the next entry any more.
    pub gap_after: Option<u64>,
}

/// Why no history could be found or begun.
#[derive(Debug, thiserror::Error)]
pub(super) enum Error {
    #[error(transparent)]
    Archive(#[from] archive::Error),
    #[error("could not follow the cluster: {0}")]
    Members(#[from] FollowError),
    #[error(transparent)]
    NotOwned(owner::Error),
}

impl From<owner::Error> for Error {
    fn from(error: owner::Error) -> Self {
        match error {
            owner::Error::Archive(error) => Self::Archive(error),
            refusal => Self::NotOwned(refusal),
        }
    }
}

/// Finds the history whose last entry is in the cluster's log, and opens the journal there.
pub(super) async fn find(archive: &Archive, members: &Members) -> Result<ResumedHistory, Error> {
    archive.check_encryption().await?;
    // Every writer passes here before its first write. A cluster that does not run takes no archive.
    if let Some(mut ownership) = Ownership::from_environment(archive)? {
        members.open_journal(None).await?;
        ownership.acquire().await?;
    }

    let mut live_journal = members.open_journal(None).await?;
    let cluster_id = format!("{:x}", live_journal.opened.cluster_id);

    // The histories that the cluster may continue after a gap, each with its last archived index.
    let mut gap_candidates = Vec::new();
    // The newest history that the cluster does not continue. A new history records it as its parent.
    let mut parent = None;
    for mut history in continuable_histories(archive, &cluster_id).await? {
        // Leave out damaged objects, so that those at the end are written again if a member still has their entries.
        let listing = archive.list(history.clone()).await?.intact();
        let end = find_end(archive, &listing).await?;
        // Without an anchor (an entry with data), a history cannot be matched to a cluster.
        let Some((log_end, moment)) = end.filter(|(log_end, _)| log_end.anchor.is_some()) else {
            continue;
        };

        let last = log_end.last;
        // After a gap, no entry can be compared. The identity decides, and term and revision never decrease.
        let is_revision_plausible = match (live_journal.opening_moment(), moment) {
            (Some(current), Some(archived)) => current.revision >= archived.revision,
            _ => true,
        };
        let may_continue = live_journal.after.term >= last.term
            && is_revision_plausible
            && may_replace(&live_journal.opened.histories, &history.lineage, last.index);

        match open_journal_after(members, &listing, log_end).await {
            Ok(journal) => {
                info!(history = %history.id, index = last.index, "continuing the archive");
                update_lineage(archive, &mut history, &journal.opened.histories).await;
                return Ok(ResumedHistory {
                    history,
                    journal,
                    log_end,
                    moment,
                    gap_after: None,
                });
            }
            Err(FollowError::Truncated) if may_continue => {
                gap_candidates.push((history, Some(last.index)))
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

    // Continue a history after a gap only if no other history has this cluster ID. Otherwise begin a new one.
    let is_unambiguous = gap_candidates.len() == 1 && parent.is_none();
    let (history, gap_after) = match gap_candidates.pop() {
        Some((mut history, gap_after)) if is_unambiguous => {
            update_lineage(archive, &mut history, &live_journal.opened.histories).await;
            (history, gap_after)
        }
        _ => {
            if let Some((fork, journal)) = open_at_fork(members, &cluster_id).await {
                live_journal = journal;
                parent = parent.or(find_parent(archive, &fork).await?);
            }
            (
                begin_history(archive, cluster_id, parent, Some(&live_journal)).await?,
                None,
            )
        }
    };
    Ok(ResumedHistory {
        history,
        log_end: LogEnd::at(live_journal.after),
        moment: None,
        journal: live_journal,
        gap_after,
    })
}

/// Records the identity of a cluster that has shown to continue a history. Earlier releases have written none.
pub(super) async fn update_lineage(
    archive: &Archive,
    history: &mut History,
    lineage: &[cairnpb::History],
) {
    if !lineage.is_empty() && lineage != history.lineage {
        history.lineage = lineage.to_vec();
        // A bucket may forbid to replace an object, and the backups do not depend on it.
        if let Err(error) = archive.begin_history(history).await {
            warn!(%error, "could not record the identity of the history");
        }
    }
}

/// The journal of a promoted standby from its first entry on, if a member still has that. The old primary can then
/// follow this archive without a base.
async fn open_at_fork(members: &Members, cluster_id: &str) -> Option<(Fork, JournalStream)> {
    for (member, mut status) in members.site_statuses().await.statuses {
        let fork = status.forks.pop();
        if let Some(fork) = fork.filter(|fork| fork.cluster_id == cluster_id) {
            let first = position(&succession::fork::first_entry(&fork));
            if let Ok(journal) = members.open_journal_at(&member, Some(first)).await {
                return Some((fork, journal));
            }
        }
    }
    None
}

/// The history of the cluster that a fork continues, if this archive has it.
async fn find_parent(archive: &Archive, fork: &Fork) -> Result<Option<Parent>, archive::Error> {
    let histories = archive.list_histories().await?;
    let source = histories
        .iter()
        .rfind(|history| history.cluster_id == fork.source);
    Ok(source.map(|history| Parent {
        history: history.id,
        index: fork.index,
    }))
}

/// Opens the journal after `log_end`. If a base is newer than `log_end`, first checks that the cluster has its entry
/// too.
async fn open_journal_after(
    members: &Members,
    listing: &Listing,
    log_end: LogEnd,
) -> Result<JournalStream, FollowError> {
    let entries_with_data = known_positions(listing).filter(has_data);
    if let Some(newest) = entries_with_data.max_by_key(|entry| entry.index)
        && newest.index > log_end.last.index
        && let Err(error @ (FollowError::OtherHistory | FollowError::Failed(_))) =
            members.open_journal(Some(newest)).await
    {
        return Err(error);
    }
    log_end.open_journal(members).await
}

/// Finds the history of an etcd cluster, which offers no journal. Only index, term and revision show whether the
/// cluster continues the last base snapshot. A wrong match is harmless, because no log is archived that a replay could
/// mix up.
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
        let precedes_new_base = |Base { manifest, .. }: &Base| {
            manifest.index <= new_base.index
                && manifest.term <= new_base.term
                && manifest.revision <= new_base.revision
        };
        if bases.last().is_none_or(precedes_new_base) {
            return Ok(newest);
        }
    }
    begin_history(archive, cluster_id.to_owned(), None, None).await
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
        .take(MAX_COMPARED_HISTORIES)
        .collect())
}

/// Finds the last archived entry of a history and its last moment. `None` if the history has no known entry.
async fn find_end(
    archive: &Archive,
    listing: &Listing,
) -> Result<Option<(LogEnd, Option<Moment>)>, archive::Error> {
    let log_end_at = |last: Position| {
        let earlier = known_positions(listing).filter(|entry| entry.index <= last.index);
        let anchor = earlier.filter(has_data).max_by_key(|entry| entry.index);
        LogEnd { last, anchor }
    };
    if let Some(name) = listing.logs.iter().max_by_key(|log| log.last.index) {
        let object = match archive.get_log(listing.history.id, name).await {
            // The name of a damaged object still identifies its last entry, but not its last moment.
            Err(error) if error.is_damage() => return Ok(Some((log_end_at(name.last), None))),
            read => read?,
        };
        let mut log_end = log_end_at(name.before);
        for entry in &object.entries {
            log_end.advance(position(entry));
        }
        return Ok(Some((log_end, object.moments.last().copied())));
    }

    // Without log objects, the history ends with its newest base that has a checksum, or else where it started.
    let base_end = listing.bases.iter().rev().find_map(|base| {
        let Manifest { index, term, .. } = base.manifest;
        let moment = Moment {
            index,
            revision: base.manifest.revision,
            since: base.time(),
            until: base.time(),
        };
        let last_entry = (index, term, base.manifest.checksum?);
        Some((last_entry, Some(moment)))
    });
    let end = base_end.or(listing.history.start.map(|start| (start, None)));
    Ok(end.map(|(last, moment)| (log_end_at(to_position(last)), moment)))
}

/// The log entries whose index, term and checksum a listing shows, without reading any object.
fn known_positions(listing: &Listing) -> impl Iterator<Item = Position> {
    let in_bases = listing.bases.iter().flat_map(|Base { manifest, .. }| {
        let last = manifest
            .checksum
            .map(|checksum| (manifest.index, manifest.term, checksum));
        [last, manifest.anchor]
    });
    let in_manifests = in_bases.chain([listing.history.start]).flatten();
    let in_logs = listing.logs.iter().flat_map(|log| [log.before, log.last]);
    in_manifests.map(to_position).chain(in_logs)
}

fn to_position((index, term, checksum): (u64, u64, u32)) -> Position {
    Position {
        index,
        term,
        checksum,
    }
}

/// Begins a new history in the archive. Its log will be that of `journal`, which is `None` for etcd.
async fn begin_history(
    archive: &Archive,
    cluster_id: String,
    parent: Option<Parent>,
    journal: Option<&JournalStream>,
) -> Result<History, archive::Error> {
    let start = journal.map(|journal| journal.after);
    let history = History {
        id: HistoryId::random(),
        cluster_id,
        created: now(),
        parent,
        start: start.map(|entry| (entry.index, entry.term, entry.checksum)),
        key_id: archive.key_id(),
        lineage: journal
            .map(|journal| journal.opened.histories.clone())
            .unwrap_or_default(),
    };
    archive.begin_history(&history).await?;
    info!(history = %history.id, "beginning a history");
    Ok(history)
}
