//! The changes of keys, one by one.

use std::{collections::VecDeque, sync::Arc};

use anyhow::{Result, ensure};
use bytes::Bytes;
use futures::TryStreamExt;
use jiff::Timestamp;
use proto::mvccpb::{Event, event::EventType};
use serde::Serialize;

use crate::{Point, Span, State, Store, source::revision_of};

/// Maximum size of the keys and values that [`Newest`] keeps.
const MAX_KEPT_BYTES: usize = 64 << 20;

/// Receives changes. An error ends the search.
pub type Visit<'a> = &'a mut (dyn FnMut(Change) -> Result<()> + Send);

/// Which changes to find.
#[derive(Clone, Debug)]
pub struct Query {
    /// The keys.
    pub span: Span,
    /// Only changes after this point; `None` for all that the source has.
    pub after: Option<Point>,
    /// Only changes up to this point.
    pub up_to: Point,
}

/// What a search has covered.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Coverage {
    /// The first revision that was searched.
    pub first_revision: i64,
    /// The last revision that was searched.
    pub last_revision: i64,
    /// Which changes cannot be in the result, and why.
    pub notes: Vec<String>,
}

/// What a change did to its key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum ChangeKind {
    /// The key did not exist before.
    Created,
    /// The key got another value, or the same one again.
    Changed,
    /// The key was deleted.
    Deleted,
    /// The key was deleted because its lease expired or was revoked. Only an archive knows the cause.
    Expired,
}

impl ChangeKind {
    /// Its name, as in JSON.
    pub fn name(self) -> &'static str {
        match self {
            Self::Created => "created",
            Self::Changed => "changed",
            Self::Deleted => "deleted",
            Self::Expired => "expired",
        }
    }
}

/// One change of one key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Change {
    /// The revision of the change.
    pub revision: i64,
    /// The key.
    pub key: Bytes,
    /// What was done.
    pub kind: ChangeKind,
    /// The value before; `None` if there was none, or it is compacted.
    pub before: Option<Bytes>,
    /// The value after; `None` after a deletion.
    pub after: Option<Bytes>,
    /// When it was applied, if the source knows.
    pub time: Option<Timestamp>,
    /// The user that made it, if the source knows and authentication was enabled.
    pub user: Option<String>,
}

impl From<Event> for Change {
    fn from(event: Event) -> Self {
        let is_deletion = event.r#type() == EventType::Delete;
        let kv = event.kv.unwrap_or_default();
        Self {
            revision: kv.mod_revision,
            kind: match kv.version {
                _ if is_deletion => ChangeKind::Deleted,
                1 => ChangeKind::Created,
                _ => ChangeKind::Changed,
            },
            key: kv.key,
            before: event.prev_kv.map(|previous| previous.value),
            after: (!is_deletion).then_some(kv.value),
            time: None,
            user: None,
        }
    }
}

impl Change {
    fn bytes(&self) -> usize {
        let values = self.before.iter().chain(&self.after);
        self.key.len() + values.map(Bytes::len).sum::<usize>()
    }
}

pub(crate) async fn changes_in_store(
    store: &Arc<dyn Store>,
    query: &Query,
    visit: Visit<'_>,
) -> Result<Coverage> {
    let up_to = revision_of(query.up_to)?;
    let after = query.after.map(revision_of).transpose()?;
    let last = State::at(Arc::clone(store), &query.span, up_to)
        .await?
        .revision;
    let oldest = (*store.revisions(&query.span).await?.start()).min(last);
    // The newest point as the start leaves no change.
    let after = after.map(|revision| revision.unwrap_or(last));
    ensure!(
        after.is_none_or(|after| after <= last),
        "the start is after revision {last}, which is the end"
    );

    let mut notes = Vec::new();
    if oldest > 1 && after.is_none_or(|after| after < oldest) {
        notes.push(format!("Changes up to revision {oldest} are compacted."));
    }
    // A compaction keeps the version of each key that was current. For a single key, that belongs to its history.
    if let Span::Key(key) = &query.span {
        let store = Arc::clone(store);
        let at_compaction = State {
            store,
            revision: oldest,
        };
        let kept = at_compaction.get(key).await?;
        if let Some(kv) = kept.filter(|kv| after.is_none_or(|after| after < kv.mod_revision)) {
            visit(Change::from(Event {
                kv: Some(kv),
                ..Event::default()
            }))?;
        }
    }

    let first = after.unwrap_or(0).max(oldest) + 1;
    let mut batches = store.events(&query.span, first..=last);
    while let Some(events) = batches.try_next().await? {
        events
            .into_iter()
            .try_for_each(|event| visit(event.into()))?;
    }
    Ok(Coverage {
        first_revision: first.min(last),
        last_revision: last,
        notes,
    })
}

/// Keeps the newest changes of a search, in bounded memory.
pub struct Newest {
    /// The oldest first.
    pub changes: VecDeque<Change>,
    /// The number of older changes that were dropped.
    pub omitted: u64,
    /// The revision of the newest of them.
    pub omitted_revision: Option<i64>,
    limit: usize,
    bytes: usize,
}

impl Newest {
    /// Keeps up to `limit` changes, and fewer if their values are large.
    pub fn new(limit: usize) -> Self {
        Self {
            changes: VecDeque::new(),
            omitted: 0,
            omitted_revision: None,
            limit,
            bytes: 0,
        }
    }

    /// Adds a change that is newer than all others.
    pub fn push(&mut self, change: Change) {
        self.bytes += change.bytes();
        // The bytes are copied, because a slice would keep the whole response that it came in.
        let copy = |bytes: Bytes| Bytes::copy_from_slice(&bytes);
        self.changes.push_back(Change {
            key: copy(change.key),
            before: change.before.map(copy),
            after: change.after.map(copy),
            ..change
        });
        while (self.changes.len() > self.limit
            || (self.bytes > MAX_KEPT_BYTES && self.changes.len() > 1))
            && let Some(oldest) = self.changes.pop_front()
        {
            self.bytes -= oldest.bytes();
            self.omitted += 1;
            self.omitted_revision = Some(oldest.revision);
        }
    }
}
