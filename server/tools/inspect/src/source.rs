//! Where earlier states come from: the history of a store itself, or an archive of backups.

use std::sync::Arc;

use anyhow::{Result, bail};
use jiff::Timestamp;
use tonic::async_trait;

use crate::{Coverage, Point, Query, Span, State, Store, Visit, history};

/// An archive of `cairn backup`. Unlike a store, it knows times and users.
#[async_trait]
pub trait Archive: Send + Sync {
    /// Rebuilds a state in a temporary folder. Also returns warnings, if it may differ from the requested one.
    async fn state_at(&self, point: Point) -> Result<(State, Vec<String>)>;

    /// Calls `visit` with each change that `query` selects, the oldest first.
    async fn changes(&self, query: &Query, visit: Visit<'_>) -> Result<Coverage>;

    /// The periods that can be restored, and the gaps between them, the oldest first.
    async fn periods(&self) -> Result<Vec<Period>>;
}

/// A period of an archive.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Period {
    /// The ID of its history.
    pub history: String,
    /// Its start.
    pub from: Timestamp,
    /// Its end.
    pub to: Timestamp,
    /// Why it cannot be restored; `None` if it can.
    pub gap: Option<String>,
}

/// What a question about the past reads.
#[derive(Clone)]
pub enum Source {
    /// A cluster or a snapshot file, back to its last compaction.
    Store(Arc<dyn Store>),
    /// An archive.
    Archive(Arc<dyn Archive>),
}

impl Source {
    /// The state at a point, and warnings if it may differ from the requested one.
    ///
    /// # Errors
    /// The source does not have this point. The error says which ones it has.
    pub async fn state_at(&self, span: &Span, point: Point) -> Result<(State, Vec<String>)> {
        match self {
            Self::Archive(archive) => archive.state_at(point).await,
            Self::Store(store) => {
                let state = State::at(Arc::clone(store), span, revision_of(point)?).await?;
                Ok((state, Vec::new()))
            }
        }
    }

    /// Calls `visit` with each change that `query` selects, the oldest first.
    ///
    /// # Errors
    /// The source or `visit` fails.
    pub async fn changes(&self, query: &Query, visit: Visit<'_>) -> Result<Coverage> {
        match self {
            Self::Archive(archive) => archive.changes(query, visit).await,
            Self::Store(store) => history::changes_in_store(store, query, visit).await,
        }
    }
}

/// The revision of a point in a store; `None` for the newest.
pub(crate) fn revision_of(point: Point) -> Result<Option<i64>> {
    match point {
        Point::Newest => Ok(None),
        Point::Revision(revision) => Ok(Some(revision)),
        Point::Time(_) | Point::Index(_) => bail!(
            "only an archive knows the times and indexes of changes. Give a revision, which the history of the keys shows, or \
             use --archive"
        ),
    }
}
