//! Finds out whether a transaction was applied although its answer was lost.
//!
//! That its keys have the planned values proves nothing: another client may have written them, and a revert must keep those.

use anyhow::{Result, ensure};
use futures::TryStreamExt;

use super::{
    Action, NEWEST, Plan,
    file::{Entry, Outcome},
};
use crate::{Change, Compacted, Span, State};

impl Plan {
    /// The transaction that was on its way when an earlier run ended.
    pub(super) fn sent_entries(&self) -> Result<Vec<Entry>> {
        let is_other = |entry: &Entry| !matches!(entry.outcome, Outcome::Sent(_));
        self.file
            .entries()
            .filter(|entry| !entry.as_ref().is_ok_and(is_other))
            .collect()
    }

    /// Whether these entries were sent and applied. If so, their outcomes are recorded.
    pub(super) async fn find_sent(&self, entries: &mut [Entry]) -> Result<bool> {
        match self.find_in_history(entries).await {
            Err(error) if error.is::<Compacted>() => self.find_without_history(entries).await,
            found => found,
        }
    }

    async fn find_in_history(&self, entries: &mut [Entry]) -> Result<bool> {
        let Some(Entry {
            step,
            outcome: Outcome::Sent(after),
            ..
        }) = entries.first()
        else {
            return Ok(false);
        };
        let first_key = Span::Key(step.key.clone());
        let (oldest, newest) = self.cluster.revisions(&first_key).await?.into_inner();
        ensure!(oldest <= *after, Compacted);

        let wanted = step.wanted.clone().map(|value| value.bytes);
        let mut batches = self.cluster.events(&first_key, after + 1..=newest);
        while let Some(events) = batches.try_next().await? {
            for change in events.into_iter().map(Change::from) {
                if change.after == wanted && self.was_applied_at(entries, change.revision).await? {
                    self.record(entries, Outcome::Written(change.revision))?;
                    return Ok(true);
                }
            }
        }
        Ok(false)
    }

    async fn was_applied_at(&self, entries: &[Entry], revision: i64) -> Result<bool> {
        for Entry { step, .. } in entries {
            let before = self.state(revision - 1).get(&step.key).await?;
            let after = self.state(revision).get(&step.key).await?;
            if before == after
                || !step.is_unchanged(before.as_ref())
                || !step.is_wanted(after.as_ref())
            {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// After a compaction, only the present keys are left. An applied transaction has changed all of them, in one revision.
    async fn find_without_history(&self, entries: &mut [Entry]) -> Result<bool> {
        let mut found = Vec::new();
        for Entry { step, .. } in &*entries {
            let present = self.state(NEWEST).get(&step.key).await?;
            if step.is_unchanged(present.as_ref()) {
                return Ok(false);
            }
            found.push((
                step.is_wanted(present.as_ref()),
                present.map(|kv| kv.mod_revision),
            ));
        }

        let newest = *self.cluster.revisions(&self.span).await?.end();
        let earliest = found
            .iter()
            .filter_map(|(_, revision)| *revision)
            .min()
            .unwrap_or(newest);
        for (entry, found) in entries.iter_mut().zip(found) {
            entry.outcome = match found {
                (false, _) => Outcome::Skipped(Action::Conflict),
                (true, Some(revision)) if revision > earliest => Outcome::Skipped(Action::Unneeded),
                (true, _) => Outcome::Written(earliest),
            };
        }
        self.file.record(entries)?;
        Ok(true)
    }

    pub(super) fn state(&self, revision: i64) -> State {
        State {
            store: self.cluster.clone(),
            revision,
        }
    }
}
