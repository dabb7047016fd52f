//! A database on this machine as a [`Store`]: an imported snapshot file, or a state that was replayed from an archive.

use std::{ops::RangeInclusive, sync::Arc};

use anyhow::Result;
use futures::{
    StreamExt,
    stream::{self, BoxStream},
};
use mvcc::{EventKind, Read, Revision, Selection, View};
use prost::Message;
use proto::{
    etcdserverpb::{RangeRequest, RangeResponse},
    mvccpb::{Event, KeyValue, event::EventType},
};
use tokio::task::spawn_blocking;
use tonic::async_trait;

use crate::{
    Compacted, Span, Store,
    store::{MAX_PAGE_BYTES, PageTooLarge},
};

/// The history is read in pieces of this size.
const PIECE_BYTES: usize = 1 << 20;

/// A state that no longer changes.
pub struct LocalStore<S> {
    database: Arc<Database<S>>,
    history: Vec<String>,
}

/// Fields are dropped in order, so the view closes before its files are deleted.
struct Database<S> {
    view: View<S>,
    _files: Box<dyn Send + Sync>,
}

impl<S> LocalStore<S> {
    /// `history` has the IDs of the state's history. `files` is dropped after the last read has ended.
    pub fn new(view: View<S>, history: Vec<String>, files: impl Send + Sync + 'static) -> Self {
        let database = Database {
            view,
            _files: Box::new(files),
        };
        Self {
            database: Arc::new(database),
            history,
        }
    }
}

#[async_trait]
impl<S: Read + Send + Sync + 'static> Store for LocalStore<S> {
    async fn revisions(&self, _: &Span) -> Result<RangeInclusive<i64>> {
        let view = &self.database.view;
        Ok(view.compact_revision().max(1)..=view.revision())
    }

    async fn range(&self, request: RangeRequest) -> Result<RangeResponse> {
        let database = Arc::clone(&self.database);
        let max_bytes = match request.limit {
            1 => usize::MAX,
            _ => MAX_PAGE_BYTES,
        };
        let response = spawn_blocking(move || {
            database
                .view
                .range_within(&request, mvcc::ReadBudget::new(max_bytes))
        });
        response.await?.map_err(convert_error)
    }

    fn events(
        &self,
        span: &Span,
        revisions: RangeInclusive<i64>,
    ) -> BoxStream<'_, Result<Vec<Event>>> {
        let (first, last) = revisions.into_inner();
        let span = span.clone();
        let pieces = stream::try_unfold(Revision::start(first), move |from| {
            let (database, span) = (Arc::clone(&self.database), span.clone());
            async move {
                if from.main > last.min(database.view.revision()) {
                    return Ok(None);
                }
                let piece = spawn_blocking(move || read_events(&database.view, &span, from, last));
                piece.await?.map(Some)
            }
        });
        pieces.boxed()
    }

    fn saved_history(&self) -> Option<&[String]> {
        Some(&self.history)
    }
}

/// Reads the next events of `span` from `from` on, up to the revision `last`. Also returns where to continue.
///
/// # Errors
/// The engine fails, or `from` is compacted.
pub fn read_events<S: Read>(
    view: &View<S>,
    span: &Span,
    from: Revision,
    last: i64,
) -> Result<(Vec<Event>, Revision)> {
    let select = |revision: Revision, key: &[u8]| {
        if revision.main <= last && span.contains(key) {
            Selection::EventWithPrevious
        } else {
            Selection::Skip
        }
    };
    let piece = view
        .history(from, PIECE_BYTES, select)
        .map_err(convert_error)?;
    let decode = |(_, event): (_, mvcc::Event)| {
        let kind = match event.kind {
            EventKind::Put { .. } => EventType::Put,
            EventKind::Delete => EventType::Delete,
        };
        Ok(Event {
            r#type: kind.into(),
            kv: Some(KeyValue::decode(event.kv)?),
            prev_kv: event.prev.map(KeyValue::decode).transpose()?,
        })
    };
    let events: Result<_> = piece.events.into_iter().map(decode).collect();
    Ok((events?, piece.next))
}

fn convert_error(error: mvcc::Error) -> anyhow::Error {
    match error {
        mvcc::Error::Compacted => Compacted.into(),
        mvcc::Error::TooLong => PageTooLarge.into(),
        other => other.into(),
    }
}
