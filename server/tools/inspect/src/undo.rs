//! Writes an earlier state of some keys into a running cluster.
//!
//! A [`Plan`] is the difference between that state and the cluster at one revision. It waits in a temporary file, so a
//! compaction cannot take it away while a person decides. Each write is guarded by the key's revision in the plan. So a
//! write that is repeated after a timeout, or by a resumed undo, has no second effect.

mod apply;
mod origin;
mod spool;

use std::{
    hash::{DefaultHasher, Hash, Hasher},
    path::PathBuf,
    sync::Arc,
};

use anyhow::{Result, ensure};
use bytes::Bytes;
use proto::mvccpb::KeyValue;
use rustc_hash::FxHashMap;

pub use self::apply::{OtherCluster, Progress, Revert};
use self::spool::{Spool, Step};
use crate::{Difference, Differences, Identity, Span, State, Writable, store::TooOld};

/// The number of keys of each kind that a plan and its result name. The others are only counted.
pub const NAMED_KEYS: usize = 20;
/// Maximum number of leases whose existence is remembered.
const MAX_KNOWN_LEASES: usize = 100_000;
const OTHER_HISTORY_HINT: &str = "Check the endpoints and the backup. To use it anyway, run 'cairn undo' with --other-history, \
                                  or set to.history in an EtcdRestore";

/// What happens to keys that had a lease, or have one now.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Leased {
    /// They stay as they are. Such keys are locks and registrations of running clients.
    #[default]
    Skip,
    /// They are written with their earlier lease. They are skipped if it no longer exists.
    Attach,
    /// They are written without a lease, and never expire.
    Detach,
}

/// What to undo.
#[derive(Clone, Debug)]
pub struct Options {
    /// The keys.
    pub span: Span,
    /// Whether only deleted keys are written.
    pub only_missing: bool,
    /// What happens to keys with a lease.
    pub leased: Leased,
    /// The revision of an earlier plan. Keys that have changed since are not written.
    pub planned_at: Option<i64>,
    /// Whether the earlier state may be that of another cluster.
    pub allows_other_history: bool,
    /// The folder for the plan's temporary file.
    pub scratch_dir: PathBuf,
}

/// What an undo does to a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// The key is missing, and gets its earlier value.
    Recreate,
    /// The key has another value, and gets its earlier one.
    Revert,
    /// The key did not exist.
    Delete,
    /// The key differs, but had a lease or has one.
    SkipLeased,
    /// The key has changed since the plan.
    Conflict,
}

impl Action {
    /// All actions, in the order in which they are shown.
    pub const ALL: [Self; 5] = [
        Self::Recreate,
        Self::Revert,
        Self::Delete,
        Self::SkipLeased,
        Self::Conflict,
    ];

    /// What happens to such keys, for people.
    pub fn describe(self) -> &'static str {
        match self {
            Self::Recreate => "recreate",
            Self::Revert => "revert to the earlier value",
            Self::Delete => "delete, because created since",
            Self::SkipLeased => "skip, because of a lease",
            Self::Conflict => "skip, because changed after the plan",
        }
    }
}

/// Some keys: their number, and the first of them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Keys {
    /// The number of keys.
    pub count: u64,
    /// Up to [`NAMED_KEYS`] of them.
    pub first: Vec<Bytes>,
}

/// The keys of a plan or of its result, by action.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Summary([Keys; Action::ALL.len()]);

impl Summary {
    /// The keys with this action.
    pub fn of(&self, action: Action) -> &Keys {
        &self.0[action as usize]
    }

    /// The number of keys that are written.
    pub fn writes(&self) -> u64 {
        let actions = [Action::Recreate, Action::Revert, Action::Delete];
        actions.map(|action| self.of(action).count).iter().sum()
    }

    fn add(&mut self, action: Action, key: &[u8]) {
        let keys = &mut self.0[action as usize];
        keys.count += 1;
        if keys.first.len() < NAMED_KEYS {
            keys.first.push(Bytes::copy_from_slice(key));
        }
    }
}

/// The writes that lead back to an earlier state.
pub struct Plan {
    /// The revision of the earlier state.
    pub to_revision: i64,
    /// The cluster's revision that the plan is for.
    pub planned_at: i64,
    /// What it will do.
    pub summary: Summary,
    /// Whether `planned_at` is compacted, so that a key that was deleted since then would be recreated.
    pub is_outdated: bool,
    cluster: Arc<dyn Writable>,
    identity: Identity,
    span: Span,
    steps: Spool,
    hasher: DefaultHasher,
}

impl Plan {
    /// Compares `past` with the cluster. It writes nothing.
    ///
    /// # Errors
    /// `past` is of another cluster, a store fails, or the temporary file cannot be written.
    pub async fn new(past: &State, cluster: Arc<dyn Writable>, options: &Options) -> Result<Self> {
        let span = &options.span;
        let identity = cluster.identity(span).await?;
        let present = match State::at(cluster.clone(), span, options.planned_at).await {
            // The revision of each key still shows a later write. A later deletion can no longer be seen.
            Err(error) if error.is::<TooOld>() => State::at(cluster.clone(), span, None).await?,
            present => present?,
        };
        let descends = if options.allows_other_history {
            Some(true)
        } else {
            origin::descends(&present, &identity, past, span).await?
        };
        ensure!(
            descends != Some(false),
            "the backup is of another cluster, or of another history of this one. {OTHER_HISTORY_HINT}"
        );

        let mut plan = Self {
            to_revision: past.revision,
            planned_at: options.planned_at.unwrap_or(present.revision),
            summary: Summary::default(),
            is_outdated: options
                .planned_at
                .is_some_and(|revision| revision != present.revision),
            cluster,
            identity,
            span: span.clone(),
            hasher: DefaultHasher::new(),
            steps: Spool::create(&options.scratch_dir)?,
        };

        let mut known_leases = FxHashMap::default();
        let mut differences = Differences::between(past, &present, span);
        while let Some(difference) = differences.next().await? {
            if options.only_missing && difference.after.is_some() {
                continue;
            }
            let key = difference.key.clone();
            let action = plan
                .add(difference, options.leased, &mut known_leases)
                .await?;
            plan.summary.add(action, &key);
        }

        // After the deletion of all keys nothing is left to compare, and nothing to lose.
        ensure!(
            descends.is_some() || plan.summary.writes() == plan.summary.of(Action::Recreate).count,
            "nothing shows that the backup is of this cluster, and the undo would change or delete keys. {OTHER_HISTORY_HINT}"
        );
        Ok(plan)
    }

    /// A checksum of the cluster's identity and of all differences. It can differ between two builds.
    pub fn checksum(&self) -> u64 {
        let mut hasher = self.hasher.clone();
        self.identity.current().hash(&mut hasher);
        hasher.finish()
    }

    /// What a person should know before the writes, in sentences.
    pub fn warnings(&self) -> Vec<&'static str> {
        let is_foreign = self.to_revision > self.planned_at;
        let warnings = [
            (
                is_foreign,
                "The source has a later revision than the cluster. Check that it is of this cluster.",
            ),
            (
                self.is_outdated,
                "The revision of the first plan is compacted, so keys that were deleted since are recreated too.",
            ),
            (
                !self.is_atomic(),
                "This takes several transactions, so clients will see some keys return before others.",
            ),
        ];
        warnings
            .into_iter()
            .filter_map(|(applies, text)| applies.then_some(text))
            .collect()
    }

    /// Whether all writes fit into one transaction, so that no client sees only some of them.
    fn is_atomic(&self) -> bool {
        apply::fits_one_batch(self.steps.count(), self.steps.bytes())
    }

    /// Decides about one key, and adds its step if it has one.
    async fn add(
        &mut self,
        difference: Difference,
        leased: Leased,
        known_leases: &mut FxHashMap<i64, bool>,
    ) -> Result<Action> {
        let Difference {
            key,
            before: past,
            after: present,
        } = difference;
        let guard = present.as_ref().map_or(0, |kv| kv.mod_revision);
        // Before the leases are looked up, which may expire between two equal plans.
        (&key, past.as_ref().map(|kv| &kv.value), guard).hash(&mut self.hasher);
        if guard > self.planned_at {
            return Ok(Action::Conflict);
        }

        let lease_of = |kv: &Option<KeyValue>| kv.as_ref().map_or(0, |kv| kv.lease);
        let lease = match (leased, lease_of(&past)) {
            (Leased::Skip, 0) if lease_of(&present) == 0 => 0,
            (Leased::Skip, _) => return Ok(Action::SkipLeased),
            (Leased::Detach, _) | (Leased::Attach, 0) => 0,
            (Leased::Attach, lease) if self.lease_exists(lease, known_leases).await? => lease,
            (Leased::Attach, _) => return Ok(Action::SkipLeased),
        };
        let step = Step {
            key,
            value: past.map(|kv| kv.value),
            lease,
            guard,
        };
        self.steps.push(&step)?;
        Ok(step.action())
    }

    async fn lease_exists(&self, lease: i64, known: &mut FxHashMap<i64, bool>) -> Result<bool> {
        if let Some(exists) = known.get(&lease) {
            return Ok(*exists);
        }
        if known.len() == MAX_KNOWN_LEASES {
            known.clear();
        }
        let exists = self.cluster.time_to_live(lease).await?.is_some();
        known.insert(lease, exists);
        Ok(exists)
    }
}
