//! Which history of an archive is the newest. If that is not certain, the user chooses: a restore of the wrong history
//! looks like a success.

use anyhow::{Context, bail, ensure};
use archive::{Archive, Listing};

use super::now;

/// Maximum difference between the clocks of two machines, in milliseconds, unless one is wrong.
const MAX_SKEW_MS: i64 = 3_600_000;
/// Two clusters ran at the same time if their histories overlap by more milliseconds than this.
const MAX_OVERLAP_MS: i64 = 10_000;
/// Maximum number of warnings. The result of a restore must fit into the 4 KiB of a termination message.
const MAX_WARNINGS: usize = 8;
const CHOOSE_HINT: &str = "Choose a history with --history; 'cairn backup list' shows them";

/// The history with this ID. Without an ID, the most recently written one.
///
/// # Errors
/// No such history exists, it is not certain which is the newest, or it has another encryption key.
pub(super) fn select<'a>(
    archive: &Archive,
    all: &'a [Listing],
    id: &str,
) -> anyhow::Result<&'a Listing> {
    let listing = if id.is_empty() {
        find_newest(all)?
            .with_context(|| format!("there is no backup in {} yet", archive.place()))?
    } else {
        let found = all
            .iter()
            .find(|listing| listing.history.id.to_string() == id);
        found.with_context(|| {
            format!("the archive has no history {id}: 'cairn backup list' shows those that it has")
        })?
    };
    archive.check_key(&listing.history)?;
    Ok(listing)
}

fn find_newest(all: &[Listing]) -> anyhow::Result<Option<&Listing>> {
    let written = || all.iter().filter(|listing| !listing.is_empty());
    let has_base = |listing: &Listing| !listing.bases.is_empty() || !listing.damaged.is_empty();
    let newest = written().max_by_key(|listing| listing.end_time());
    let Some(newest) = newest.filter(|_| all.iter().any(has_base)) else {
        return Ok(None);
    };

    let id = newest.history.id;
    ensure!(
        !newest.bases.is_empty(),
        "the newest history, {id}, cannot be restored: its bases are missing or damaged. {CHOOSE_HINT}"
    );

    for other in written().filter(|other| other.history.id != id) {
        ensure!(
            newest.end_time() <= now() + MAX_SKEW_MS,
            "history {id} ends in the future, so it is not known which history is the newest. Check the clock of this \
             machine. {CHOOSE_HINT}"
        );
        let ours = &newest.history.cluster_id;
        let theirs = &other.history.cluster_id;
        if ours == theirs || ours.is_empty() || theirs.is_empty() {
            continue;
        }
        // A restored cluster begins after the original one, and with a higher revision.
        let overlap = other.end_time().saturating_sub(newest.start_time());
        if overlap > MAX_OVERLAP_MS || other.revision() > newest.revision() {
            bail!(
                "the archive has two clusters: history {id} of cluster {ours} was written last, and does not continue \
                 history {} of cluster {theirs}. {CHOOSE_HINT}",
                other.history.id
            );
        }
    }
    Ok(Some(newest))
}

/// Why the end of `chosen` may not be the newest state, although nothing newer can be restored. `all` are the histories
/// that it was chosen from.
pub(super) fn find_warnings(all: &[Listing], chosen: &Listing) -> Vec<String> {
    let others = all
        .iter()
        .filter(|other| other.history.id != chosen.history.id);
    let about_histories = others.filter_map(|other| {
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
    let end = log_ends
        .chain(chosen.bases.iter().map(|base| base.name.index))
        .max();
    let incomplete = chosen
        .incomplete
        .iter()
        .filter(|name| Some(name.index) > end);
    let about_bases = incomplete.map(|name| {
        format!("the later base {name} has no manifest: it is being uploaded, was interrupted, or is damaged")
    });
    about_histories
        .chain(about_bases)
        .take(MAX_WARNINGS)
        .collect()
}
