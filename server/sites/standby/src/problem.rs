//! Why a standby cannot follow its primary.

use process::format_error;

/// The other site has data that does not continue the copy. That lasts until a person decides which data is right.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Conflict {
    #[error(
        "site {site} was promoted at revision {revision}, and this copy may have later writes. Save them, and run \
         'cairn standby rejoin'"
    )]
    LaterWrites { site: String, revision: i64 },
    #[error(
        "the other site has cluster {found}, which does not continue this copy of cluster {followed}. If it is the \
         right one, 'cairn standby rejoin' replaces the copy"
    )]
    OtherCluster { found: String, followed: String },
    #[error(
        "{feed} has another history than this copy: the primary was restored, or created again. If its data is the \
         right one, 'cairn standby rejoin' replaces the copy. Otherwise 'cairn standby promote --abandon {followed}' \
         serves the copy"
    )]
    OtherHistory { feed: String, followed: String },
    #[error(
        "{feed} does not say which history it has, so this member keeps its copy. If its data is the right one, \
         'cairn standby rejoin' replaces the copy"
    )]
    UnknownHistory { feed: String },
}

/// The errors of the feeds, in a form that can be kept and combined. The default is no problem.
#[derive(Clone, Debug, Default, PartialEq, Eq, thiserror::Error)]
#[error("{text}")]
pub(crate) struct Problem {
    pub text: String,
    /// Whether one of the errors is a [`Conflict`].
    pub needs_rejoin: bool,
}

impl Problem {
    pub fn of(error: &anyhow::Error) -> Self {
        let inner = error.downcast_ref::<Self>();
        Self {
            text: format_error(error),
            needs_rejoin: error.is::<Conflict>() || inner.is_some_and(|inner| inner.needs_rejoin),
        }
    }

    pub fn of_all(errors: &[anyhow::Error]) -> Self {
        let problems = errors.iter().map(Self::of);
        Self {
            needs_rejoin: problems.clone().any(|problem| problem.needs_rejoin),
            text: Vec::from_iter(problems.map(|problem| problem.text)).join("; "),
        }
    }
}

#[cfg(test)]
mod tests {
    use anyhow::anyhow;

    use super::*;

    #[test]
    fn only_a_conflict_needs_a_rejoin_whatever_the_text() {
        let feed = "the archive".to_owned();
        let conflict = anyhow!(Conflict::UnknownHistory { feed }).context("could not load");
        // The other site chooses the text of its errors.
        let same_text = anyhow!(format_error(&conflict));
        assert!(!Problem::of(&same_text).needs_rejoin);

        let combined = Problem::of_all(&[same_text, conflict]);
        assert!(combined.needs_rejoin);
        assert_eq!(Problem::of(&combined.clone().into()), combined);
    }
}
