//! Which users a restored cluster gets. Access that was withdrawn since the moment returns only on request.

use std::sync::Arc;

use anyhow::{Context, ensure};
use archive::{Archive, Listing, plan::Target};
use state::Auth;

use super::{
    grammar::{BackupRestore, Users},
    moment::{self, RestoreSource},
    newest,
    replay::replay_from_any_base,
    rows::{AUTH_FAMILIES, FamilyRows},
    scratch::ScratchDir,
};

/// A refusal names this many users.
const MAX_NAMED: usize = 5;
/// The refusal if the newest users cannot be read.
const UNKNOWN: &str = "access may have been withdrawn since this moment. To return to the users, roles and passwords of \
    the moment all the same, add --restore-users (on Kubernetes: restoreUsers). The newest ones cannot be read";

/// What a restore does with the users of its moment.
pub(super) enum UsersPlan {
    Restore,
    Replace(Vec<FamilyRows>),
    /// They are restored if they have no more access than these.
    Compare(Arc<Auth>),
}

impl UsersPlan {
    /// Reads the newest users of the archive, if the restore of `source` needs them.
    pub async fn make(
        archive: &Archive,
        listings: &[Listing],
        settings: &BackupRestore,
        source: &RestoreSource,
        scratch: &ScratchDir,
    ) -> anyhow::Result<Self> {
        let replay = async |newest| {
            let users_only = RestoreSource {
                has_keys: false,
                ..newest
            };
            replay_from_any_base(archive, listings, users_only, scratch, |_| ()).await
        };
        let is_newest = settings.to.is_empty() && settings.history.is_empty();
        let related = with_descendants(listings, source);
        match settings.users {
            _ if is_newest => Ok(Self::Restore),
            Users::OfMoment => Ok(Self::Restore),
            Users::Newest => {
                let newest = moment::find_source(archive, &related, "", Target::Newest).await;
                let newest =
                    newest.context("--keep-users needs the newest moment of the archive")?;
                let state = replay(newest).await?;
                let published = state.machine.published();
                let read = |family| FamilyRows::read(published.view.snapshot(), family);
                let rows: anyhow::Result<_> = AUTH_FAMILIES.into_iter().map(read).collect();
                Ok(Self::Replace(rows?))
            }
            Users::UnlessWithdrawn => {
                let last = newest::select_history(archive, &related, "").context(UNKNOWN)?;
                let history = last.history.id.to_string();
                let newest = moment::find_source(archive, &related, &history, Target::Newest).await;
                let newest = newest.context(UNKNOWN)?;
                if (newest.history, newest.stop) == (source.history, source.stop) {
                    return Ok(Self::Restore);
                }
                let state = replay(newest).await.context(UNKNOWN)?;
                Ok(Self::Compare(Arc::clone(&state.machine.published().auth)))
            }
        }
    }

    /// The rows that replace those of `restored`.
    ///
    /// # Errors
    /// Access was withdrawn, and the user has not chosen.
    pub fn into_replacements(self, restored: &Auth) -> anyhow::Result<Vec<FamilyRows>> {
        let mut withdrawn = match self {
            Self::Restore => Vec::new(),
            Self::Replace(rows) => return Ok(rows),
            Self::Compare(newest) => restored.withdrawn_in(&newest),
        };
        if withdrawn.len() > MAX_NAMED {
            let others = withdrawn.split_off(MAX_NAMED).len();
            withdrawn.push(format!("and {others} more"));
        }
        ensure!(
            withdrawn.is_empty(),
            "this restore would return access that was withdrawn since its moment: {}. Choose: --keep-users keeps the \
             newest users, roles and passwords, and --restore-users returns to those of the moment. On Kubernetes these \
             are the fields keepUsers and restoreUsers",
            withdrawn.join(", ")
        );
        Ok(Vec::new())
    }
}

/// The history of `source`, and the later ones that may stem from it. The users of another cluster say nothing.
fn with_descendants(listings: &[Listing], source: &RestoreSource) -> Vec<Listing> {
    let is_own = |listing: &&Listing| listing.history.id == source.history;
    let own = listings.iter().find(is_own);
    let may_descend = |other: &Listing| {
        own.is_none_or(|own| other.end_time() >= own.end_time() && !newest::is_stranger(other, own))
    };
    let related = listings
        .iter()
        .filter(|listing| is_own(listing) || may_descend(listing));
    related.cloned().collect()
}
