//! What all questions need of a store: ranges at a revision, and the events between two revisions.

use std::{ops::RangeInclusive, sync::Arc};

use anyhow::{Result, ensure};
use bytes::Bytes;
use futures::stream::BoxStream;
use proto::{
    etcdserverpb::{RangeRequest, RangeResponse, TxnRequest, TxnResponse},
    keys,
    keys::next_key,
    mvccpb::{Event, KeyValue},
};
use tonic::async_trait;

/// The size of a page is adapted toward this. Other clients never wait for more than one such read.
const TARGET_PAGE_BYTES: usize = 2 << 20;
/// Maximum size of a page with several keys. It is reached when large values follow small ones.
pub(crate) const MAX_PAGE_BYTES: usize = 64 << 20;
const FIRST_PAGE_KEYS: i64 = 32;
const MAX_PAGE_KEYS: i64 = 4096;
/// A page grows or shrinks by at most this factor.
const PAGE_GROWTH: i64 = 8;

/// A running cluster, or a database on this machine.
#[async_trait]
pub trait Store: Send + Sync {
    /// The revisions that can be read: from the last compaction to the newest one. It needs only the permission to read
    /// `span`.
    async fn revisions(&self, span: &Span) -> Result<RangeInclusive<i64>>;

    /// The end of [`Store::revisions`], which can be cheaper to find.
    async fn newest_revision(&self, span: &Span) -> Result<i64> {
        Ok(*self.revisions(span).await?.end())
    }

    /// Reads a range.
    ///
    /// # Errors
    /// [`Compacted`]; or [`PageTooLarge`] if `request` allows several keys and they exceed [`MAX_PAGE_BYTES`].
    async fn range(&self, request: RangeRequest) -> Result<RangeResponse>;

    /// The events of `span` in these revisions, in order, with the versions that they replaced.
    fn events(
        &self,
        span: &Span,
        revisions: RangeInclusive<i64>,
    ) -> BoxStream<'_, Result<Vec<Event>>>;

    /// The maximum number of revisions whose events should be read only to add up their sizes.
    async fn max_measured_revisions(&self) -> i64 {
        i64::MAX
    }

    /// If this is a backup: the IDs of its history, which may have none.
    fn saved_history(&self) -> Option<&[String]> {
        None
    }
}

/// A store that an undo can write to.
#[async_trait]
pub trait Writable: Store {
    /// Sends a transaction at most once. After [`Unanswered`], it may have been applied.
    async fn txn(&self, request: TxnRequest) -> Result<TxnResponse>;

    /// The remaining seconds of a lease; `None` if it does not exist.
    async fn time_to_live(&self, lease: i64) -> Result<Option<i64>>;

    /// Which cluster answers. A history gets its ID if it has none. It needs only the permission to read `span`.
    async fn identity(&self, span: &Span) -> Result<Identity>;

    /// What the quota leaves of the fullest member; `None` if no member shows that.
    async fn room(&self) -> Option<Room>;

    /// What the limit `storedBytes` leaves of each prefix that has one. Only root may read that.
    async fn free_bytes_by_prefix(&self) -> Vec<(Bytes, u64)>;
}

/// What tells a cluster from another one at the same address.
#[derive(Clone, Debug, Default)]
pub struct Identity {
    /// The cluster's ID. Clusters with the same flags share it.
    pub cluster_id: u64,
    /// The IDs of its ancestors, and then of its own history. etcd has none, and only root may read them.
    pub lineage: Vec<String>,
    /// The ancestors that it has replaced by switchovers. It has all their writes, at the same revisions.
    pub continued: Vec<String>,
    /// Its newest revision.
    pub revision: i64,
}

/// What a cluster's quota leaves.
pub struct Room {
    /// The free bytes.
    pub free: u64,
    /// Whether a member may be an etcd, whose keys take more space.
    pub has_etcd: bool,
}

/// A write got no answer.
#[derive(Debug, thiserror::Error)]
#[error("the cluster did not answer a write, and may have applied it")]
pub struct Unanswered;

/// A revision that was needed has been compacted.
#[derive(Debug, thiserror::Error)]
#[error("the store has compacted a revision that was being read; try again")]
pub struct Compacted;

#[derive(Debug, thiserror::Error)]
#[error("the response is too large")]
pub(crate) struct PageTooLarge;

/// A set of keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Span {
    /// One key.
    Key(Bytes),
    /// All keys with a prefix, which may be empty.
    Prefix(Bytes),
}

impl Span {
    /// The key or the prefix.
    pub fn name(&self) -> &Bytes {
        match self {
            Self::Key(name) | Self::Prefix(name) => name,
        }
    }

    /// Whether `key` is in the span.
    pub fn contains(&self, key: &[u8]) -> bool {
        match self {
            Self::Key(name) => name == key,
            Self::Prefix(prefix) => key.starts_with(prefix),
        }
    }

    /// The `key` and the `range_end` of a request for the span.
    pub fn bounds(&self) -> (Bytes, Bytes) {
        match self {
            Self::Key(key) => (key.clone(), Bytes::new()),
            // A request must have a key, and no key is smaller than a zero byte.
            Self::Prefix(prefix) if prefix.is_empty() => ("\0".into(), "\0".into()),
            Self::Prefix(prefix) => (prefix.clone(), keys::range_end(prefix).into()),
        }
    }
}

/// The keys of a store at one revision.
#[derive(Clone)]
pub struct State {
    /// The store.
    pub store: Arc<dyn Store>,
    /// The revision.
    pub revision: i64,
}

impl State {
    /// The state at `revision`, or else the newest one.
    ///
    /// # Errors
    /// The store does not have this revision.
    pub async fn at(store: Arc<dyn Store>, span: &Span, revision: Option<i64>) -> Result<Self> {
        let Some(revision) = revision else {
            let revision = store.newest_revision(span).await?;
            return Ok(Self { store, revision });
        };
        let (oldest, newest) = store.revisions(span).await?.into_inner();
        ensure!(
            revision <= newest,
            "revision {revision} does not exist: the newest is {newest}"
        );
        if revision < oldest {
            return Err(TooOld { revision, oldest }.into());
        }
        Ok(Self { store, revision })
    }

    /// Reads one key.
    ///
    /// # Errors
    /// The store fails.
    pub async fn get(&self, key: &Bytes) -> Result<Option<KeyValue>> {
        let page = self.pages(&Span::Key(key.clone())).next().await?;
        Ok(page.and_then(|mut kvs| kvs.pop()))
    }

    /// The number of keys in a span.
    ///
    /// # Errors
    /// The store fails.
    pub async fn count(&self, span: &Span) -> Result<u64> {
        let request = RangeRequest {
            count_only: true,
            ..self.request(span)
        };
        Ok(self.store.range(request).await?.count.unsigned_abs())
    }

    /// All keys of a span with their values, in order.
    pub fn pages(&self, span: &Span) -> Pages {
        Pages {
            store: Arc::clone(&self.store),
            next: Some(RangeRequest {
                limit: FIRST_PAGE_KEYS,
                ..self.request(span)
            }),
        }
    }

    pub(crate) fn request(&self, span: &Span) -> RangeRequest {
        let (key, range_end) = span.bounds();
        RangeRequest {
            key,
            range_end,
            revision: self.revision,
            ..RangeRequest::default()
        }
    }
}

/// A requested revision is older than the last compaction.
#[derive(Debug, thiserror::Error)]
#[error(
    "revision {revision} is compacted: the oldest one that the store has is {oldest}. An archive or a snapshot file \
     may still have it"
)]
pub(crate) struct TooOld {
    revision: i64,
    oldest: i64,
}

/// Reads a span page by page.
pub struct Pages {
    store: Arc<dyn Store>,
    /// `None` after the last page.
    next: Option<RangeRequest>,
}

impl Pages {
    /// Leaves out the values.
    #[must_use]
    pub fn keys_only(mut self) -> Self {
        if let Some(request) = &mut self.next {
            request.keys_only = true;
        }
        self
    }

    /// Leaves out the keys of a prefix up to and including `key`.
    #[must_use]
    pub fn after(mut self, key: &[u8]) -> Self {
        if let Some(request) = &mut self.next {
            request.key = request.key.clone().max(next_key(key));
        }
        self
    }

    /// The next page, which is never empty.
    ///
    /// # Errors
    /// The store fails, or has compacted the revision meanwhile.
    pub async fn next(&mut self) -> Result<Option<Vec<KeyValue>>> {
        let Some(request) = &mut self.next else {
            return Ok(None);
        };
        let response = loop {
            match self.store.range(request.clone()).await {
                Err(error) if error.is::<PageTooLarge>() && request.limit > 1 => {
                    request.limit = (request.limit / PAGE_GROWTH).max(1);
                }
                response => break response?,
            }
        };

        match response.kvs.last().filter(|_| response.more) {
            Some(last) => {
                let bytes: usize = response.kvs.iter().map(bytes_of).sum();
                let fitting_keys = response.kvs.len() * TARGET_PAGE_BYTES / bytes.max(1);
                let max_keys = (request.limit * PAGE_GROWTH).min(MAX_PAGE_KEYS);
                request.limit = (fitting_keys as i64).clamp(1, max_keys);
                request.key = next_key(&last.key);
            }
            None => self.next = None,
        }
        Ok(Some(response.kvs).filter(|kvs| !kvs.is_empty()))
    }
}

/// The size of one version of a key: its name and its value.
pub(crate) fn bytes_of(kv: &KeyValue) -> usize {
    kv.key.len() + kv.value.len()
}
