//! Writes an earlier state of some keys into a running cluster.
//!
//! A [`Plan`] is the difference between that state and the cluster at one revision. Its file has both values of each key, and
//! what has been written. So a resume and a revert need neither the source nor the cluster's history. Each write is guarded
//! by the key's revision in the plan.

mod apply;
mod check;
mod file;
mod origin;
mod saved;
mod unanswered;

use std::{path::PathBuf, sync::Arc};

use anyhow::{Result, ensure};
use bytes::Bytes;
use rustc_hash::FxHashMap;

pub use self::{
    apply::Progress, check::NoRoom, file::plan_path, origin::OtherCluster, saved::PlanReverted,
};
use self::{
    file::{Header, Outcome, PlanFile, Step, Value},
    origin::Origin,
};
use crate::{Difference, Differences, Span, State, Writable, store::TooOld, text::count};

/// The number of keys of each kind that a plan and its result name. The others are only counted.
pub const NAMED_KEYS: usize = 20;
/// Maximum number of leases whose existence is remembered.
const MAX_KNOWN_LEASES: usize = 100_000;
/// A read at this revision gets the newest one, which no compaction takes away.
const NEWEST: i64 = 0;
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
    /// The folder for the plan's file.
    pub folder: PathBuf,
    /// What the plan is meant to do, in any form. The file keeps it, for a comparison with a repeated request.
    pub request: String,
}

/// What an undo does to a key. The files of plans have these numbers, so add new ones at the end.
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
    /// Another client has made the planned change.
    Unneeded,
    /// The cluster has refused the write. A resume tries it again.
    Refused,
}

impl Action {
    /// All actions, in the order in which they are shown.
    pub const ALL: [Self; 7] = [
        Self::Recreate,
        Self::Revert,
        Self::Delete,
        Self::SkipLeased,
        Self::Conflict,
        Self::Unneeded,
        Self::Refused,
    ];
    /// Those that write nothing.
    pub const SKIPS: [Self; 4] = [
        Self::SkipLeased,
        Self::Conflict,
        Self::Unneeded,
        Self::Refused,
    ];

    /// What happens to such keys, for people.
    pub fn describe(self) -> &'static str {
        match self {
            Self::Recreate => "recreate",
            Self::Revert => "revert to the earlier value",
            Self::Delete => "delete, because created since",
            Self::SkipLeased => "skip, because of a lease",
            Self::Conflict => "skip, because changed after the plan",
            Self::Unneeded => "skip, because another client has done the same",
            Self::Refused => "refused by the cluster",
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

    /// The writes as a question or a button names them, such as `Write 2 keys and delete 1 key`.
    pub fn describe_writes(&self) -> String {
        let deletions = self.of(Action::Delete).count;
        match (self.writes() - deletions, deletions) {
            (puts, 0) => format!("Write {}", count(puts, "key")),
            (0, _) => format!("Delete {}", count(deletions, "key")),
            (puts, _) => format!(
                "Write {} and delete {}",
                count(puts, "key"),
                count(deletions, "key")
            ),
        }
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
    /// The keys that it covers.
    pub span: Span,
    /// Whether it reverts the writes of another plan.
    pub is_revert: bool,
    /// What it will do.
    pub summary: Summary,
    /// The number of keys that earlier runs have written. `summary` leaves them out.
    pub written: u64,
    /// The size of the remaining writes in transactions.
    bytes: usize,
    cluster: Arc<dyn Writable>,
    file: PlanFile,
}

impl Plan {
    /// Compares `past` with the cluster. It writes nothing.
    ///
    /// # Errors
    /// `past` is of another cluster, a store fails, or the plan's file cannot be written.
    pub async fn new(past: &State, cluster: Arc<dyn Writable>, options: &Options) -> Result<Self> {
        Self::for_keys(past, cluster, options, |_| true).await
    }

    /// Like [`Plan::new`], for only those keys of the span that `covers` accepts.
    ///
    /// # Errors
    /// As there.
    pub async fn for_keys(
        past: &State,
        cluster: Arc<dyn Writable>,
        options: &Options,
        covers: impl Fn(&Bytes) -> bool,
    ) -> Result<Self> {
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

        let saved_ids = past.store.saved_history().unwrap_or_default();
        let is_own = identity.lineage.last().is_none_or(|own| {
            saved_ids.is_empty()
                || saved_ids
                    .iter()
                    .any(|id| id == own || identity.continued.contains(id))
        });
        let origin = Origin::read(&present, identity, span).await?;
        let planned_at = options.planned_at.unwrap_or(present.revision);
        let header = Header {
            id: rand::random(),
            origin,
            name: span.name().clone(),
            is_prefix: matches!(span, Span::Prefix(_)),
            to_revision: past.revision,
            planned_at,
            is_revert: false,
            is_from_other_history: !is_own,
            only_missing: options.only_missing,
            request: options.request.clone(),
        };
        let mut file = PlanFile::create(&options.folder, header)?;
        let mut leases = Leases::new(&*cluster);
        let mut differences = Differences::between(past, &present, span);
        while let Some(difference) = differences.next().await? {
            if covers(&difference.key) && (!options.only_missing || difference.after.is_none()) {
                let (step, outcome) =
                    decide(difference, planned_at, options.leased, &mut leases).await?;
                file.push(&step, outcome)?;
            }
        }
        file.finish()?;
        let plan = Self::load(file, cluster)?;

        // After the deletion of all keys nothing is left to compare, and nothing to lose.
        ensure!(
            descends.is_some() || plan.summary.writes() == plan.summary.of(Action::Recreate).count,
            "nothing shows that the backup is of this cluster, and the undo would change or delete keys. {OTHER_HISTORY_HINT}"
        );
        Ok(plan)
    }

    /// Reads the whole file, so damage shows before the first write.
    fn load(file: PlanFile, cluster: Arc<dyn Writable>) -> Result<Self> {
        let (mut summary, mut written, mut bytes) = (Summary::default(), 0, 0);
        for entry in file.entries() {
            let file::Entry { step, outcome, .. } = entry?;
            match outcome {
                Outcome::Written(_) => written += 1,
                Outcome::Skipped(action) if !outcome.is_open() => summary.add(action, &step.key),
                _ => {
                    summary.add(step.action(), &step.key);
                    bytes += step.bytes();
                }
            }
        }

        let Header {
            name,
            is_prefix,
            to_revision,
            planned_at,
            is_revert,
            ..
        } = file.header.clone();
        let span = if is_prefix {
            Span::Prefix(name)
        } else {
            Span::Key(name)
        };
        Ok(Self {
            to_revision,
            planned_at,
            span,
            is_revert,
            summary,
            written,
            bytes,

            cluster,
            file,
        })
    }

    fn origin(&self) -> &Origin {
        &self.file.header.origin
    }

    /// What names the plan, and its file.
    pub fn id(&self) -> u64 {
        self.file.header.id
    }

    /// Whether it was made with [`Options::only_missing`].
    pub fn only_missing(&self) -> bool {
        self.file.header.only_missing
    }

    /// The [`Options::request`] that it was made with.
    pub fn request(&self) -> &str {
        &self.file.header.request
    }

    /// Chooses where a new plan will be saved.
    pub fn set_path(&mut self, path: PathBuf) {
        self.file.path = path;
    }

    /// Lets the plan outlast this process, and returns its path.
    ///
    /// # Errors
    /// The file cannot be written.
    pub fn save(&mut self) -> Result<PathBuf> {
        self.file.save()?;
        Ok(self.file.path.clone())
    }

    /// Like [`Plan::save`], for a plan that is meant to run. It does not expire before its end.
    ///
    /// # Errors
    /// As there.
    pub fn save_until_done(&mut self) -> Result<PathBuf> {
        let path = self.save()?;
        self.file.mark_as_wanted()?;
        Ok(path)
    }

    /// What a person should know before the writes, in sentences.
    pub fn warnings(&self) -> Vec<&'static str> {
        let is_foreign = self.to_revision > self.planned_at;
        let warnings = [
            (
                self.file.header.is_from_other_history && !self.is_revert,
                "The source is of another history, such as the one that this cluster was restored from. Check that you mean it.",
            ),
            (
                is_foreign,
                "The source has a later revision than the cluster. Check that it is of this cluster.",
            ),
            (
                self.origin().revision != self.planned_at,
                "The revision of the first plan is compacted, so keys that were deleted since are recreated too.",
            ),
            (
                !apply::fits_one_batch(self.summary.writes() as usize, self.bytes),
                "This takes several transactions, so clients will see some keys return before others.",
            ),
        ];
        warnings
            .into_iter()
            .filter_map(|(applies, text)| applies.then_some(text))
            .collect()
    }
}

/// The step for one key, and whether it is skipped.
async fn decide(
    difference: Difference,
    planned_at: i64,
    leased: Leased,
    leases: &mut Leases<'_>,
) -> Result<(Step, Outcome)> {
    let mut step = Step {
        key: difference.key,
        wanted: difference.before.as_ref().map(Value::from),
        replaced: difference.after.as_ref().map(Value::from),
        guard: difference.after.map_or(0, |kv| kv.mod_revision),
        guarded_since: planned_at,
    };
    let has_lease = step
        .wanted
        .iter()
        .chain(&step.replaced)
        .any(|value| value.lease != 0);
    if let (Leased::Detach, Some(wanted)) = (leased, &mut step.wanted) {
        wanted.lease = 0;
    }

    let outcome = if step.guard > planned_at {
        Outcome::Skipped(Action::Conflict)
    } else if has_lease && leased == Leased::Skip {
        Outcome::Skipped(Action::SkipLeased)
    } else {
        leases.check(&step).await?
    };
    if !outcome.is_open() {
        (step.wanted, step.replaced) = (None, None);
    }
    Ok((step, outcome))
}

/// Remembers which leases exist.
struct Leases<'a> {
    cluster: &'a dyn Writable,
    known: FxHashMap<i64, bool>,
}

impl<'a> Leases<'a> {
    fn new(cluster: &'a dyn Writable) -> Self {
        Self {
            cluster,
            known: FxHashMap::default(),
        }
    }

    /// Skips a step whose lease has ended.
    async fn check(&mut self, step: &Step) -> Result<Outcome> {
        let lease = step.wanted.as_ref().map_or(0, |value| value.lease);
        let exists = match self.known.get(&lease) {
            Some(exists) => *exists,
            None => lease == 0 || self.cluster.time_to_live(lease).await?.is_some(),
        };
        if self.known.len() == MAX_KNOWN_LEASES {
            self.known.clear();
        }
        self.known.insert(lease, exists);
        Ok(if exists {
            Outcome::Pending
        } else {
            Outcome::Skipped(Action::SkipLeased)
        })
    }
}
