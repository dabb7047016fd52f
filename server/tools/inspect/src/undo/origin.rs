//! Whether a backup is one of the cluster that an undo would write to.

use std::sync::Arc;

use anyhow::Result;
use succession::history::{is_same, key_descends};
use tonic::Code;

use crate::{CallError, Identity, Span, State, store::TooOld};

/// Without IDs, this many old keys are compared, and at most that many are read to find them.
const COMPARED_KEYS: usize = 1000;
const MAX_READ_KEYS: usize = 100_000;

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
    let is_denied = |CallError(status): &CallError| status.code() == Code::PermissionDenied;
    let in_store = match compare_keys(earlier, later, &Span::Prefix("".into())).await {
        Err(error) if error.downcast_ref().is_some_and(is_denied) => None,
        found => found?,
    };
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
            compared += 1;
        }
    }
    Ok((compared > 0).then_some(true))
}
