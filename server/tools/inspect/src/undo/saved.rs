//! Opens saved plans: to resume them, to revert them, and to carry their values into another history.
//!
//! Another history uses the same revisions for other writes. So no guard and no outcome of a plan counts there.

use std::{
    collections::VecDeque,
    path::{Path, PathBuf},
    sync::Arc,
};

use anyhow::{Result, bail, ensure};
use proto::mvccpb::KeyValue;

use super::{
    Action, Leases, NEWEST, OtherCluster, Plan,
    file::{Entry, Header, Outcome, PlanFile, Step, Value},
    origin::Origin,
    plan_path,
};

/// A plan cannot be resumed after its revert. The path is that of a new plan with its values.
#[derive(Debug, thiserror::Error)]
#[error(
    "this plan was begun, and then reverted. For a new plan with its values, run 'cairn undo' with --resume {}",
    .0.display()
)]
pub struct PlanReverted(PathBuf);
use crate::{Compacted, Pages, Writable};

/// Looks up keys in their order, page by page.
struct Cursor {
    pages: Pages,
    unread: VecDeque<KeyValue>,
}

impl Cursor {
    fn new(plan: &Plan) -> Self {
        Self {
            pages: plan.state(NEWEST).pages(&plan.span),
            unread: VecDeque::new(),
        }
    }

    async fn get(&mut self, key: &[u8]) -> Result<Option<KeyValue>> {
        while self.unread.back().is_none_or(|last| last.key < key)
            && let Some(page) = self.pages.next().await?
        {
            self.unread = page.into();
        }
        while self.unread.pop_front_if(|kv| kv.key < key).is_some() {}
        Ok(self.unread.pop_front_if(|kv| kv.key == key))
    }
}

/// The step that reverts one which is written, or may be.
fn invert(Entry { step, outcome, .. }: Entry) -> Option<Step> {
    let (Outcome::Written(revision) | Outcome::Sent(revision)) = outcome else {
        return None;
    };
    Some(Step {
        key: step.key,
        guard: step.wanted.as_ref().map_or(0, |_| revision),
        guarded_since: revision,
        wanted: step.replaced,
        replaced: step.wanted,
    })
}

/// Lets a revert delete a key that would have ended with its lease, had there been no undo.
async fn follow_lease(step: &mut Step, leases: &mut Leases<'_>) -> Result<()> {
    if !leases.check(step).await?.is_open() {
        step.wanted = None;
    }
    Ok(())
}

/// Why the values of a plan go into a new one.
#[derive(Clone, Copy, PartialEq)]
enum Renewal {
    /// To resume it in another history.
    Rest,
    /// To revert it there.
    Inverse,
    AfterRevert,
}

fn derive_id(id: u64, distinction: u64) -> u64 {
    (id.rotate_left(32) ^ distinction).wrapping_mul(0x9e37_79b9_7f4a_7c15)
}

impl Plan {
    /// Opens a saved plan, to carry out its rest.
    ///
    /// # Errors
    /// [`OtherCluster`]; the file is damaged or in use; its writes were reverted; or the cluster fails.
    pub async fn resume(path: &Path, cluster: Arc<dyn Writable>) -> Result<Self> {
        let plan = Self::open(path, cluster.clone())?.verify().await?;
        let revert = plan_path(plan.file.folder(), plan.revert_id());
        if revert.exists() && Self::open(&revert, cluster)?.verify().await?.written > 0 {
            let renewed = plan
                .renew(rand::random(), Renewal::AfterRevert)
                .await?
                .save()?;
            bail!(PlanReverted(renewed));
        }
        Ok(plan)
    }

    /// The plan that reverts exactly the writes of a saved one. If that has begun, it is continued.
    ///
    /// # Errors
    /// As for [`Plan::resume`].
    pub async fn revert(path: &Path, cluster: Arc<dyn Writable>) -> Result<Self> {
        let undone = Self::open(path, cluster.clone())?.verify().await?;
        let saved = plan_path(undone.file.folder(), undone.revert_id());
        if saved.exists() {
            return Self::resume(&saved, cluster).await;
        }

        let inverts = true;
        let mut file = undone.begin_successor(undone.revert_id(), inverts).await?;
        let (mut cursor, mut leases) = (Cursor::new(&undone), Leases::new(&*cluster));
        for entry in undone.file.entries() {
            // The history has shown that a transaction which is still marked as sent was not applied.
            if let Some(mut step) = Some(entry?)
                .filter(|entry| !entry.outcome.is_open())
                .and_then(invert)
            {
                follow_lease(&mut step, &mut leases).await?;
                let outcome = match cursor.get(&step.key).await?.as_ref() {
                    present if step.is_wanted(present) => Outcome::Skipped(Action::Unneeded),
                    present if step.is_unchanged(present) => Outcome::Pending,
                    _ => Outcome::Skipped(Action::Conflict),
                };
                file.push(&step, outcome)?;
            }
        }
        file.finish()?;
        Self::load(file, cluster)
    }

    /// A new plan for this cluster, from the saved plan of any. With `inverts`, it reverts the writes of that one.
    ///
    /// # Errors
    /// The file is damaged or in use, or the cluster fails.
    pub async fn transfer(path: &Path, cluster: Arc<dyn Writable>, inverts: bool) -> Result<Self> {
        let old = Self::open(path, cluster.clone())?;
        // Each history gets one such plan, so a repeated command makes no change twice.
        let identity = cluster.identity(&old.span).await?;
        let history = u64::from(crc32c::crc32c(identity.lineage.concat().as_bytes()));
        let [forward, backward] =
            [old.id(), old.revert_id()].map(|id| derive_id(id, !identity.cluster_id ^ history));

        let continued = plan_path(old.file.folder(), forward);
        if inverts
            && continued.exists()
            && let Ok(revert) = Self::revert(&continued, cluster.clone()).await
        {
            ensure!(
                revert.summary.writes() == 0,
                "another plan has continued this one here. Revert that first: --revert {}",
                continued.display()
            );
        }
        let (id, renewal) = if inverts {
            (backward, Renewal::Inverse)
        } else {
            (forward, Renewal::Rest)
        };
        let saved = plan_path(old.file.folder(), id);
        if !saved.exists() {
            return old.renew(id, renewal).await;
        }
        match Self::resume(&saved, cluster).await {
            // Without IDs, two restores look the same.
            Err(error) if error.is::<OtherCluster>() => old.renew(rand::random(), renewal).await,
            resumed => resumed,
        }
    }

    /// Also plans the keys that were written since, but have the expected value. It stays the same plan with the same file,
    /// so no change is made twice, and a revert finds all.
    ///
    /// # Errors
    /// The file cannot be written, or the cluster fails.
    pub async fn match_by_value(self) -> Result<Self> {
        let mut file = PlanFile::create(self.file.folder(), self.file.header.clone())?;
        let revision = self.cluster.newest_revision(&self.span).await?;
        let (mut cursor, mut leases) = (Cursor::new(&self), Leases::new(&*self.cluster));
        for entry in self.file.entries() {
            let Entry {
                mut step,
                mut outcome,
                ..
            } = entry?;
            let present = cursor.get(&step.key).await?;
            // A transaction that was sent may still arrive, with its old guards.
            if matches!(
                outcome,
                Outcome::Pending | Outcome::Skipped(Action::Conflict | Action::Refused)
            ) && step.wanted != step.replaced
                && present.as_ref().map(Value::from) == step.replaced
            {
                step.guard = present.map_or(0, |kv| kv.mod_revision);
                step.guarded_since = revision;
                outcome = leases.check(&step).await?;
            }
            file.push(&step, outcome)?;
        }
        file.finish()?;
        file.replace(self.file)?;
        Self::load(file, self.cluster)
    }

    /// Whether other clients have changed the plan's span after its last write. It needs no revision history.
    ///
    /// # Errors
    /// The file is damaged, or the cluster fails.
    pub async fn has_later_changes(&self) -> Result<bool> {
        let (mut last_revision, mut expected_keys) = (self.origin().revision, self.origin().keys);
        for entry in self.file.entries() {
            let Entry { step, outcome, .. } = entry?;
            if let Outcome::Written(revision) = outcome {
                last_revision = last_revision.max(revision);
                expected_keys = (expected_keys + u64::from(step.wanted.is_some()))
                    .saturating_sub(step.replaced.is_some().into());
            }
        }

        let mut pages = self.state(NEWEST).pages(&self.span).keys_only();
        let mut keys = 0;
        while let Some(page) = pages.next().await? {
            if page.iter().any(|kv| kv.mod_revision > last_revision) {
                return Ok(true);
            }
            keys += page.len() as u64;
        }
        Ok(keys != expected_keys)
    }

    fn open(path: &Path, cluster: Arc<dyn Writable>) -> Result<Self> {
        Self::load(PlanFile::open(path)?, cluster)
    }

    /// Plans each change again whose key has the value that it was to replace.
    async fn renew(&self, id: u64, renewal: Renewal) -> Result<Self> {
        let mut file = self
            .begin_successor(id, renewal == Renewal::Inverse)
            .await?;
        let (mut cursor, mut leases) = (Cursor::new(self), Leases::new(&*self.cluster));
        for entry in self.file.entries() {
            let entry = entry?;
            let guarded_since = match entry.outcome {
                // This history may have that write, and a later deletion.
                Outcome::Written(revision) if renewal != Renewal::AfterRevert => {
                    revision.min(file.header.planned_at)
                }
                _ => file.header.planned_at,
            };
            let mut step = if renewal == Renewal::Inverse {
                invert(entry)
            } else {
                Some(entry.step)
            };
            if let Some(step) = step.as_mut().filter(|_| file.header.is_revert) {
                follow_lease(step, &mut leases).await?;
            }
            // A key that the first plan has skipped has no values.
            let Some(step) = step.filter(|step| step.wanted != step.replaced) else {
                continue;
            };
            let present = cursor.get(&step.key).await?;
            let outcome = match present.as_ref().map(Value::from) {
                value if value == step.replaced => leases.check(&step).await?,
                value if value == step.wanted => Outcome::Skipped(Action::Unneeded),
                _ => Outcome::Skipped(Action::Conflict),
            };
            let guard = present.map_or(0, |kv| kv.mod_revision);
            file.push(
                &Step {
                    guard,
                    guarded_since,
                    ..step
                },
                outcome,
            )?;
        }
        file.finish()?;
        Self::load(file, self.cluster.clone())
    }

    async fn begin_successor(&self, id: u64, inverts: bool) -> Result<PlanFile> {
        let origin = Origin::read_current(&self.cluster, &self.span).await?;
        let to_revision = if inverts {
            self.planned_at
        } else {
            self.to_revision
        };
        let header = Header {
            id,
            to_revision,
            planned_at: origin.revision,
            origin,
            is_revert: inverts || self.is_revert,
            ..self.file.header.clone()
        };
        PlanFile::create(self.file.folder(), header)
    }

    /// The same writes always get the same revert, so a repeated command reverts nothing twice.
    fn revert_id(&self) -> u64 {
        derive_id(self.id(), self.written)
    }

    /// Checks that the cluster has the plan's history, and settles the transaction that was on its way.
    async fn verify(self) -> Result<Self> {
        self.origin().check(&self.cluster, &self.span).await?;
        self.check_keys().await?;
        if self.find_sent(&mut self.sent_entries()?).await? {
            return Self::load(self.file, self.cluster);
        }
        Ok(self)
    }

    /// A cluster that was restored from a moment after the plan has its origin, but may lack its writes.
    async fn check_keys(&self) -> Result<()> {
        let mut cursor = Cursor::new(self);
        let mut last_write = (0, Step::default());
        for entry in self.file.entries() {
            let Entry { step, outcome, .. } = entry?;
            let (revision, value) = match outcome {
                Outcome::Written(revision) => (revision, &step.wanted),
                _ if outcome.is_open() => (step.guard, &step.replaced),
                _ => continue,
            };
            if let Some(kv) = cursor
                .get(&step.key)
                .await?
                .filter(|kv| kv.mod_revision <= revision)
            {
                ensure!(
                    kv.mod_revision == revision && Some(Value::from(&kv)) == *value,
                    OtherCluster
                );
            }
            if !outcome.is_open() && revision > last_write.0 {
                last_write = (revision, step);
            }
        }

        if let (revision @ 1.., step) = last_write {
            ensure!(
                revision <= *self.cluster.revisions(&self.span).await?.end(),
                OtherCluster
            );
            match self.state(revision).get(&step.key).await {
                Err(error) if error.is::<Compacted>() => {}
                found => ensure!(step.is_wanted(found?.as_ref()), OtherCluster),
            }
        }
        Ok(())
    }
}
