//! Whether a backup or a plan is one of the cluster that an undo would write to.

use std::sync::Arc;

use anyhow::{Result, ensure};
use prost::Message;
use proto::mvccpb::KeyValue;
use succession::history::{is_same, key_descends};

use super::NEWEST;
use crate::{Compacted, Identity, Span, State, Writable, if_permitted, store::TooOld};

/// Without IDs, this many old keys are compared, and at most that many are read to find them.
const COMPARED_KEYS: usize = 1000;
const MAX_READ_KEYS: usize = 100_000;
/// A plan remembers this many keys of its span, and as many of the whole store.
const SAMPLED_KEYS: usize = 8;

/// The plan is not for the cluster that answers.
#[derive(Debug, thiserror::Error)]
#[error(
    "another cluster answers than the one that the plan was made for, or it was restored since. Check the endpoints, or make a new plan"
)]
pub struct OtherCluster;

/// The cluster that a plan was made for.
#[derive(Clone, PartialEq, Message)]
pub(super) struct Origin {
    #[prost(fixed64, tag = "1")]
    cluster_id: u64,
    #[prost(string, optional, tag = "2")]
    history: Option<String>,
    #[prost(int64, tag = "3")]
    pub revision: i64,
    /// Keys at that revision, with checksums as values. They tell clusters with equal flags apart if no history has an ID.
    #[prost(message, repeated, tag = "4")]
    sample: Vec<KeyValue>,
    /// The number of keys in the span.
    #[prost(uint64, tag = "5")]
    pub keys: u64,
}

fn with_checksum(kv: KeyValue) -> KeyValue {
    KeyValue {
        value: crc32c::crc32c(&kv.value).to_le_bytes().to_vec().into(),
        ..kv
    }
}

impl Origin {
    pub async fn read(state: &State, mut identity: Identity, span: &Span) -> Result<Self> {
        let mut sample = Vec::new();
        for span in [span, &Span::Prefix("".into())] {
            let page = if_permitted(state.pages(span).next().await)?.flatten();
            sample.extend(
                page.into_iter()
                    .flatten()
                    .take(SAMPLED_KEYS)
                    .map(with_checksum),
            );
        }
        Ok(Self {
            cluster_id: identity.cluster_id,
            history: identity.lineage.pop(),
            revision: state.revision,
            sample,
            keys: state.count(span).await?,
        })
    }

    pub async fn read_current(cluster: &Arc<dyn Writable>, span: &Span) -> Result<Self> {
        Self::read(
            &State::at(cluster.clone(), span, None).await?,
            cluster.identity(span).await?,
            span,
        )
        .await
    }

    /// The quick part of [`Origin::check`].
    pub fn check_identity(&self, identity: &Identity) -> Result<()> {
        let histories = self.history.as_ref().zip(identity.lineage.last());
        let is_same = identity.cluster_id == self.cluster_id
            && histories.is_none_or(|(planned, found)| planned == found);
        let is_continued = self
            .history
            .as_ref()
            .is_some_and(|planned| identity.continued.contains(planned));
        ensure!(
            (is_same || is_continued) && identity.revision >= self.revision,
            OtherCluster
        );
        Ok(())
    }

    /// Fails with [`OtherCluster`] unless this cluster answers.
    pub async fn check(&self, cluster: &Arc<dyn Writable>, span: &Span) -> Result<()> {
        self.check_identity(&cluster.identity(span).await?)?;
        let state = |revision| State {
            store: cluster.clone(),
            revision,
        };
        match self.check_sample(&state(self.revision), span).await {
            Err(error) if error.is::<Compacted>() => self.check_sample(&state(NEWEST), span).await,
            checked => checked,
        }
    }

    async fn check_sample(&self, state: &State, span: &Span) -> Result<()> {
        let is_same_revision = state.revision == self.revision;
        ensure!(
            !is_same_revision || state.count(span).await? == self.keys,
            OtherCluster
        );

        for sampled in &self.sample {
            let matches = match if_permitted(state.get(&sampled.key).await)? {
                Some(Some(found)) => {
                    key_descends(&with_checksum(found), Some(sampled), self.revision) != Some(false)
                }
                Some(None) => !is_same_revision,
                None => true,
            };
            ensure!(matches, OtherCluster);
        }
        Ok(())
    }
}

/// Whether `present` descends from the history of `past`. `None` if neither an ID nor a key shows that.
pub(super) async fn descends(
    present: &State,
    identity: &Identity,
    past: &State,
    span: &Span,
) -> Result<Option<bool>> {
    let Some(ids) = past.store.saved_history() else {
        return Ok(Some(true));
    };
    if !ids.is_empty() && !identity.lineage.is_empty() {
        return Ok(Some(is_same(ids, &identity.lineage)));
    }

    let revision = past.revision.min(present.revision);
    let later = match State::at(Arc::clone(&present.store), span, Some(revision)).await {
        Err(error) if error.is::<TooOld>() => present.clone(),
        state => state?,
    };
    // A cluster can be behind its own backup after a restore.
    let (earlier, later) = if later.revision < past.revision {
        (&later, past)
    } else {
        (past, &later)
    };
    if earlier.revision == later.revision && earlier.count(span).await? != later.count(span).await?
    {
        return Ok(Some(false));
    }

    let in_span = compare_keys(earlier, later, span).await?;
    let in_store =
        if_permitted(compare_keys(earlier, later, &Span::Prefix("".into())).await)?.flatten();
    Ok(in_span.into_iter().chain(in_store).min())
}

async fn compare_keys(earlier: &State, later: &State, span: &Span) -> Result<Option<bool>> {
    let mut pages = later.pages(span);
    let (mut read, mut compared) = (0, 0);
    while read < MAX_READ_KEYS
        && compared < COMPARED_KEYS
        && let Some(page) = pages.next().await?
    {
        read += page.len();
        for kv in page
            .iter()
            .filter(|kv| kv.create_revision <= earlier.revision)
        {
            if key_descends(kv, earlier.get(&kv.key).await?.as_ref(), earlier.revision)
                == Some(false)
            {
                return Ok(Some(false));
            }
            // Many clusters create the same key first. So a key that has changed since can only disprove.
            compared += usize::from(kv.mod_revision <= earlier.revision);
        }
    }
    Ok((compared > 0).then_some(true))
}
