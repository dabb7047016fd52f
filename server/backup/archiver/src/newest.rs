//! Finds the newest history of an archive. If that is ambiguous, the user must choose, because a restore of the wrong
//! history looks like a success.

use anyhow::{Context, bail, ensure};
use archive::{Archive, Listing};

use succession::history::{ids, is_same};

use super::{now, restore::REVISION_MARGIN};

/// If the clocks of two machines differ by more milliseconds than this (one hour), one of them is wrong.
const MAX_SKEW_MS: i64 = 3_600_000;
/// Two clusters ran at the same time if their histories overlap by more milliseconds than this.
const MAX_OVERLAP_MS: i64 = 10_000;
/// Maximum number of warnings. The result of a restore must fit into the 4 KiB of a termination message.
const MAX_WARNINGS: usize = 8;
const CHOOSE_HINT: &str = "Choose a history with --history; 'cairn backup list' shows them";

/// Returns the history with this `id`. If `id` is empty, returns the most recently written history.
///
/// # Errors
/// No such history exists, it is not certain which is the newest, or it has another encryption key.
pub(super) fn select_history<'a>(
    archive: &Archive,
    listings: &'a [Listing],
    id: &str,
) -> anyhow::Result<&'a Listing> {
    let listing = if id.is_empty() {
        find_newest(listings)?
            .with_context(|| format!("there is no backup in {} yet", archive.location()))?
    } else {
        let found = listings
            .iter()
            .find(|listing| listing.history.id.to_string() == id);
        found.with_context(|| {
            format!("the archive has no history {id}: 'cairn backup list' shows those that it has")
        })?
    };
    archive.check_key(&listing.history)?;
    Ok(listing)
}

/// The history that was written last, or `None` if no history has a base. Fails if the choice is ambiguous.
fn find_newest(listings: &[Listing]) -> anyhow::Result<Option<&Listing>> {
    let non_empty = || listings.iter().filter(|listing| !listing.is_empty());
    let has_base = |listing: &Listing| !listing.bases.is_empty() || !listing.damaged.is_empty();
    let newest = non_empty().max_by_key(|listing| listing.end_time());
    let Some(newest) = newest.filter(|_| listings.iter().any(has_base)) else {
        return Ok(None);
    };

    let id = newest.history.id;
    ensure!(
        !newest.bases.is_empty(),
        "the newest history, {id}, cannot be restored: its bases are missing or damaged. {CHOOSE_HINT}"
    );

    for other in non_empty().filter(|other| other.history.id != id) {
        ensure!(
            newest.end_time() <= now() + MAX_SKEW_MS,
            "history {id} ends in the future, so it is not known which history is the newest. Check the clock of this \
             machine. {CHOOSE_HINT}"
        );
        // An empty cluster ID is an unknown one. Equal IDs prove nothing: a copy with the same flags has the same one.
        let newest_cluster = &newest.history.cluster_id;
        let other_cluster = &other.history.cluster_id;
        if newest_cluster.is_empty() || other_cluster.is_empty() {
            continue;
        }
        // A restored cluster begins after the original ends, at a higher revision. Otherwise the two are unrelated.
        let overlap_ms = other.end_time().saturating_sub(newest.start_time());
        if overlap_ms > MAX_OVERLAP_MS
            || other.revision() > newest.revision()
            || is_stranger(newest, other)
        {
            bail!(
                "the archive has two clusters: history {id} of cluster {newest_cluster} was written last, and does not continue \
                 history {} of cluster {other_cluster}. {CHOOSE_HINT}",
                other.history.id
            );
        }
    }
    Ok(Some(newest))
}

/// Whether a cluster has shown that it does not stem from that of an earlier history: it names none of its ancestors, and
/// lacks the jump of revisions that each restore from this archive makes. etcd and earlier releases name no ancestors.
pub(super) fn is_stranger(later: &Listing, earlier: &Listing) -> bool {
    let [own, others] = [later, earlier].map(|listing| &listing.history.lineage);
    let is_named = !ids(own).is_empty() && !ids(others).is_empty();
    let shares_ancestor =
        (own.iter()).any(|one| others.iter().any(|other| is_same(&one.ids, &other.ids)));
    let jump = later.revision().saturating_sub(earlier.revision());
    is_named && !shares_ancestor && jump < (REVISION_MARGIN / 2).cast_signed()
}

/// Fails if the archive records that a standby has replaced the cluster of this history, and so has the newer data.
pub(super) async fn check_successor(archive: &Archive, listing: &Listing) -> anyhow::Result<()> {
    let history = &listing.history;
    let own_ids = ids(&history.lineage);
    // An unreadable claim must not prevent a restore, which warns of it.
    let claims = archive
        .claims(&history.cluster_id)
        .await
        .unwrap_or_default();
    // A restored cluster can have the ID of an ancestor that was replaced.
    let successor = claims.iter().find(|claim| {
        own_ids.is_empty()
            || claim.source_history.is_empty()
            || is_same(&claim.source_history, own_ids)
    });
    match successor {
        Some(successor) => bail!(
            "the site {:?} has replaced this cluster at revision {}, and its archive has the later writes. Restore from \
             there, or give --history {} for the older data here",
            successor.site,
            successor.revision,
            history.id
        ),
        None => Ok(()),
    }
}

/// Returns a warning for each sign that the cluster had a newer state than the end of the history `chosen`. `listings`
/// are all histories of the archive.
pub(super) fn find_warnings(listings: &[Listing], chosen: &Listing) -> Vec<String> {
    let others = listings
        .iter()
        .filter(|other| other.history.id != chosen.history.id);
    let history_warnings = others.filter_map(|other| {
        let problem = if other.is_history_damaged {
            "has a damaged history.json, so its cluster is not known"
        } else if other.is_empty() && other.history.created > chosen.end_time() {
            "began later, and has no backup"
        } else if other.revision() > chosen.revision() {
            "is older, but has higher revisions: the cluster was created again, or has lost writes"
        } else {
            return None;
        };
        Some(format!("history {} {problem}", other.history.id))
    });

    let log_ends = chosen.logs.iter().map(|log| log.last.index);
    let last_index = log_ends
        .chain(chosen.bases.iter().map(|base| base.name.index))
        .max();
    let later_incomplete_bases = chosen
        .incomplete
        .iter()
        .filter(|name| Some(name.index) > last_index);
    let base_warnings = later_incomplete_bases.map(|name| {
        format!("the later base {name} has no manifest: it is being uploaded, was interrupted, or is damaged")
    });
    history_warnings
        .chain(base_warnings)
        .take(MAX_WARNINGS)
        .collect()
}
