//! The law of an undo: exactly the changes that were shown are made, once each, in the history that they were planned for.
//! A revert reverses exactly those.

use std::{collections::BTreeSet, fs, os::unix::fs::PermissionsExt, path::Path, time::SystemTime};

use anyhow::bail;
use proto::etcdserverpb::{compare::CompareTarget, request_op::Request};
use tonic::Status;

use super::*;
use crate::undo::{NoRoom, OtherCluster};

/// What happens at one transaction.
#[derive(Clone, Debug)]
enum Fault {
    None,
    /// Another client writes just before it.
    Other(Write),
    /// Another client makes its first change just before it.
    SameChange,
    Compaction,
    /// No answer arrives, or the process is killed. Then others may write, and compact.
    Lost {
        is_applied: bool,
        is_killed: bool,
        then: Vec<Write>,
        compacts: bool,
    },
    /// A limit refuses its first key until the next run.
    Limit,
    /// The quota is used up until the next run.
    Full,
}

#[derive(Default)]
pub(super) struct Faults {
    script: Vec<Fault>,
    /// The revision of the first plan.
    started_at: i64,
    pub is_full: bool,
    limited: Option<Bytes>,
    /// The revisions that the plan has written.
    own_revisions: Vec<i64>,
    /// The keys of a lost transaction, while its history cannot show whether a change was its own.
    doubtful: Vec<Bytes>,
    /// Those of such transactions whose keys others have then changed. No client could tell the writers apart.
    undecidable: BTreeSet<Bytes>,
}

fn refusal(text: &str) -> CallError {
    CallError(Status::invalid_argument(text))
}

impl MemoryStore {
    pub(super) fn run_with_faults(&self, request: &TxnRequest) -> Result<TxnResponse> {
        let run = |request: &TxnRequest| {
            self.change(|writer| writer.txn(request))
                .map_err(|error| refusal(&error.to_string()))
        };
        if request.compare[0].target() == CompareTarget::Version {
            return Ok(run(request).inspect(|probe| assert!(!probe.succeeded))?);
        }
        let mut faults = self.faults.lock();
        let keys: Vec<_> = request
            .compare
            .iter()
            .map(|guard| guard.key.clone())
            .collect();
        let has_puts = request
            .success
            .iter()
            .any(|op| matches!(op.request, Some(Request::RequestPut(_))));
        match () {
            () if keys.len() > self.max_txn_ops => {
                bail!(refusal("too many operations in txn request"))
            }
            () if faults.is_full && has_puts => bail!(refusal("database space exceeded")),
            () if faults
                .limited
                .as_ref()
                .is_some_and(|key| keys.contains(key)) =>
            {
                bail!(refusal("limit storedBytes"))
            }
            () => {}
        }

        let (fault, before) = (faults.script.pop().unwrap_or(Fault::None), self.revision());
        match &fault {
            Fault::Other(write) => self.write(write),
            Fault::SameChange => {
                _ = run(&TxnRequest {
                    success: request.success[..1].to_vec(),
                    ..TxnRequest::default()
                })
            }
            Fault::Compaction => self.compact(),
            Fault::Full => faults.is_full = true,
            Fault::Limit => {
                faults.limited = Some(keys[0].clone());
                bail!(refusal("limit storedBytes"));
            }
            Fault::None | Fault::Lost { .. } => {}
        }
        faults.note_others(self, before);
        let response = match fault {
            Fault::Lost {
                is_applied: false, ..
            } => TxnResponse::default(),
            _ => run(request)?,
        };
        faults
            .own_revisions
            .extend(response.succeeded.then(|| self.revision()));

        let Fault::Lost {
            is_killed,
            then,
            compacts,
            ..
        } = fault
        else {
            faults.doubtful.clear();
            return Ok(response);
        };
        let since = if response.succeeded {
            self.revision()
        } else {
            faults.started_at
        };
        faults.doubtful = if compacts || !response.succeeded {
            keys
        } else {
            Vec::new()
        };
        then.iter().for_each(|write| self.write(write));
        faults.note_others(self, since);
        if compacts {
            self.compact();
        }
        Err(if is_killed {
            anyhow::anyhow!("killed")
        } else {
            Unanswered.into()
        })
    }

    fn compact(&self) {
        let newest = self.revision();
        let _ = self.change(|writer| writer.compact(newest));
    }

    /// The changes between two revisions, from the model.
    fn changes(&self, from: i64, to: i64) -> Changes {
        let states = self.states.lock();
        let (before, after) = (&states[from as usize - 1], &states[to as usize - 1]);
        let values = before.keys().chain(after.keys()).map(|key| {
            (
                key.clone(),
                [before, after].map(|state| state.get(key).cloned()),
            )
        });
        values
            .filter(|(_, [before, after])| before != after)
            .collect()
    }

    /// The keys that were changed after a revision, except by these revisions.
    fn touched(&self, after: i64, except: &[i64]) -> BTreeSet<Bytes> {
        let revisions = (after + 1..=self.revision()).filter(|revision| !except.contains(revision));
        revisions
            .flat_map(|revision| self.changes(revision - 1, revision).into_keys())
            .collect()
    }
}

impl Faults {
    fn note_others(&mut self, store: &MemoryStore, after: i64) {
        if store
            .touched(after, &self.own_revisions)
            .iter()
            .any(|key| self.doubtful.contains(key))
        {
            self.undecidable.extend(self.doubtful.clone());
        }
    }
}

/// For each key, its values before and after.
type Changes = BTreeMap<Bytes, [Option<Bytes>; 2]>;

fn faults() -> impl Strategy<Value = Vec<Fault>> {
    let fault = prop_oneof![
        5 => prop::sample::select(vec![Fault::None, Fault::SameChange, Fault::Compaction, Fault::Limit, Fault::Full]),
        2 => writes(5).prop_map(|mut writes| writes.pop().map_or(Fault::None, Fault::Other)),
        3 => (any::<[bool; 3]>(), writes(4)).prop_map(|([is_applied, is_killed, compacts], then)| Fault::Lost { is_applied, is_killed, then, compacts }),
    ];
    prop::collection::vec(fault, 0..10)
}

fn error_of<T>(future: impl Future<Output = Result<T>>) -> Option<anyhow::Error> {
    block_on(async { Ok(future.await.err()) })
}

async fn resume(store: &Arc<MemoryStore>, path: &Path) -> Result<()> {
    Plan::resume(path, store.clone())
        .await?
        .apply(&Progress::default())
        .await
}

/// Resumes a saved plan until it succeeds, and checks its writes against `shown`. Returns them.
fn carry_out(
    store: &Arc<MemoryStore>,
    path: &Path,
    shown: &Changes,
    script: Vec<Fault>,
) -> Changes {
    let (began, max_runs) = (store.revision(), script.len() + 1);
    store.faults.lock().script = script;
    let has_ended = (0..max_runs).any(|_| {
        let error = error_of(resume(store, path));
        let mut faults = store.faults.lock();
        (faults.is_full, faults.limited) = (false, None);
        error.is_none()
    });
    assert!(has_ended);
    let ended = store.revision();
    block_on(resume(store, path));
    assert_eq!(store.revision(), ended, "a finished plan has written again");

    let faults = store.faults.lock();
    let mut made = Changes::new();
    let own = faults
        .own_revisions
        .iter()
        .filter(|revision| **revision > began);
    for (key, change) in own.flat_map(|revision| store.changes(revision - 1, *revision)) {
        let is_right = shown.get(&key) == Some(&change);
        let is_first = made.insert(key.clone(), change).is_none();
        assert!(
            (is_right && is_first) || faults.undecidable.contains(&key),
            "{key:?}"
        );
    }
    let touched = store.touched(faults.started_at, &faults.own_revisions);
    for key in shown.keys() {
        assert!(
            made.contains_key(key) || touched.contains(key) || faults.undecidable.contains(key),
            "{key:?} is left out"
        );
    }
    made
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(128))]

    #[test]
    fn undo_and_revert_make_exactly_the_shown_changes(
        (history, before_undo, before_revert) in (writes(150), writes(8), writes(8)),
        prefix in "[ab/]?",
        target: prop::sample::Index,
        max_txn_ops in 1..20_usize,
        only_missing: bool,
        (undo_faults, revert_faults) in (faults(), faults()),
    ) {
        let store = MemoryStore::new(max_txn_ops, &history);
        let planned_at = store.revision();
        store.faults.lock().started_at = planned_at;
        let to_revision = target.index(planned_at as usize) as i64 + 1;
        let options = Options { only_missing, ..options(&store, &prefix) };
        let mut shown = store.changes(planned_at, to_revision);
        shown.retain(|key, [present, _]| options.span.contains(key) && !(only_missing && present.is_some()));

        let mut plan = block_on(Plan::new(&store.state(to_revision), store.clone(), &options));
        prop_assert_eq!((plan.summary.writes(), store.revision()), (shown.len() as u64, planned_at));
        let path = plan.save().unwrap();
        drop(plan);
        before_undo.iter().for_each(|write| store.write(write));
        let mut made = carry_out(&store, &path, &shown, undo_faults);

        before_revert.iter().for_each(|write| store.write(write));
        store.compact();
        made.values_mut().for_each(|change| change.reverse());
        let revert = block_on(Plan::revert(&path, store.clone())).save().unwrap();
        carry_out(&store, &revert, &made, revert_faults);
        prop_assert_eq!(block_on(Plan::revert(&path, store.clone())).summary.writes(), 0);
    }
}

/// A store whose keys below `a/` are deleted, and the saved plan that recreates them.
fn save_plan(keys: &[&str]) -> (Arc<MemoryStore>, std::path::PathBuf) {
    let store = store_with(keys);
    let past = store.state(store.revision());
    store.write(&Write::DeletePrefix("a/".into()));
    let path = block_on(Plan::new(&past, store.clone(), &options(&store, "a/")))
        .save()
        .unwrap();
    store.faults.lock().started_at = store.revision();
    (store, path)
}

#[test]
fn plan_is_refused_by_another_cluster_and_by_a_full_one() {
    let (store, path) = save_plan(&["config", "a/1", "a/2"]);
    // The first three have the same IDs, as after a wipe.
    *store.cluster_id.lock() = 2;
    for other in [
        save_plan(&["other", "a/1", "a/2"]).0,
        store_with(&["config", "a/x", "a/y", "z"]),
        store_with(&["config"]),
        store.clone(),
    ] {
        assert!(
            error_of(resume(&other, &path))
                .unwrap()
                .is::<OtherCluster>()
        );
    }

    *store.cluster_id.lock() = 1;
    store.faults.lock().is_full = true;
    assert!(error_of(resume(&store, &path)).unwrap().is::<NoRoom>());
    assert_eq!(store.revision(), 5);
}

#[test]
fn lost_request_is_not_mistaken_for_an_equal_write_of_one_key() {
    let (store, path) = save_plan(&["a/1", "a/2"]);
    store.faults.lock().script = vec![
        Fault::SameChange,
        Fault::Lost {
            is_applied: false,
            is_killed: false,
            then: Vec::new(),
            compacts: false,
        },
    ];
    block_on(resume(&store, &path));
    assert_eq!(
        block_on(Plan::revert(&path, store))
            .summary
            .of(Action::Delete)
            .first,
        ["a/2"]
    );
}

#[test]
fn refused_request_is_not_mistaken_for_a_later_equal_write() {
    let store = MemoryStore::new(
        1,
        &[
            Write::Put("a/1".into(), 0),
            Write::Put("a/2".into(), 0),
            Write::DeletePrefix("a/".into()),
        ],
    );
    let path = block_on(Plan::new(
        &store.state(3),
        store.clone(),
        &options(&store, "a/"),
    ))
    .save()
    .unwrap();
    store.faults.lock().started_at = 4;
    carry_out(
        &store,
        &path,
        &store.changes(4, 3),
        vec![Fault::SameChange, Fault::Full],
    );
    assert_eq!(
        block_on(Plan::revert(&path, store))
            .summary
            .of(Action::Delete)
            .first,
        ["a/1"]
    );
}

#[test]
fn plan_file_is_private_locked_and_checked_before_any_write() {
    let (store, path) = save_plan(&["a/1", "a/2"]);
    assert_eq!(path.metadata().unwrap().permissions().mode() & 0o777, 0o600);
    let running = block_on(Plan::resume(&path, store.clone()));
    assert!(
        error_of(resume(&store, &path))
            .unwrap()
            .to_string()
            .contains("another command")
    );
    drop(running);

    let intact = fs::read(&path).unwrap();
    let mut changed = intact.clone();
    changed[intact
        .windows(5)
        .rposition(|bytes| bytes == b"value")
        .unwrap()] ^= 1;
    for damaged in (0..intact.len())
        .map(|length| &intact[..length])
        .chain([&changed[..]])
    {
        fs::write(&path, damaged).unwrap();
        assert!(error_of(resume(&store, &path)).is_some());
    }
    assert_eq!(store.revision(), 4);
}

#[test]
fn old_plan_is_deleted_unless_it_has_stopped_halfway() {
    let (store, path) = save_plan(&["a/1", "a/2"]);
    store.faults.lock().script = vec![Fault::Limit];
    for is_finished in [false, true] {
        assert_eq!(error_of(resume(&store, &path)).is_none(), is_finished);
        // The refused key has not held back the other one.
        assert!(store.keys_at(store.revision()).contains_key(&b"a/2"[..]));
        fs::File::open(&path)
            .unwrap()
            .set_modified(SystemTime::UNIX_EPOCH)
            .unwrap();
        block_on(Plan::new(
            &store.state(1),
            store.clone(),
            &options(&store, "a/"),
        ))
        .save()
        .unwrap();
        assert_eq!(path.exists(), !is_finished);
        store.faults.lock().limited = None;
    }
}

#[test]
fn restored_cluster_trusts_no_revision_of_a_plan() {
    let (store, path) = save_plan(&["a/1", "a/2"]);
    block_on(resume(&store, &path));
    // Each is at the revision before the undo, and then gives that of the undo to another write.
    for later in [&[][..], &["other"], &["a/1"]] {
        let (restored, _) = save_plan(&["a/1", "a/2"]);
        later.iter().for_each(|key| restored.put(key, "new", 0));
        assert!(
            error_of(resume(&restored, &path))
                .unwrap()
                .is::<OtherCluster>()
        );
        assert_eq!(
            block_on(Plan::transfer(&path, restored.clone(), true))
                .summary
                .writes(),
            0
        );

        block_on(
            block_on(Plan::transfer(&path, restored.clone(), false)).apply(&Progress::default()),
        );
        let keys = restored.keys_at(restored.revision());
        assert!(
            keys.contains_key(&b"a/2"[..]) && later.iter().all(|key| keys[key.as_bytes()] == "new")
        );
    }
}

#[test]
fn key_that_is_created_and_deleted_after_the_plan_stays_deleted() {
    let (store, path) = save_plan(&["a/1", "a/2"]);
    store.put("a/1", "new", 0);
    store.write(&Write::DeletePrefix("a/1".into()));
    block_on(resume(&store, &path));
    assert_eq!(
        Vec::from_iter(store.keys_at(store.revision()).into_keys()),
        ["a/2"]
    );
}

#[test]
fn reverted_part_of_a_plan_is_not_resumed() {
    let (store, path) = save_plan(&["a/1", "a/2"]);
    store.faults.lock().script = vec![Fault::Limit];
    assert!(error_of(resume(&store, &path)).is_some());
    block_on(block_on(Plan::revert(&path, store.clone())).apply(&Progress::default()));

    let advice = error_of(resume(&store, &path)).unwrap().to_string();
    let (_, renewed) = advice.split_once("--resume ").unwrap();
    assert_eq!(
        block_on(Plan::resume(renewed.as_ref(), store.clone()))
            .summary
            .writes(),
        2
    );
}

#[test]
fn plan_is_carried_into_another_history_once_and_with_its_last_transaction() {
    for is_applied in [false, true] {
        let (store, path) = save_plan(&["a/1", "a/2"]);
        store.faults.lock().script = vec![Fault::Lost {
            is_applied,
            is_killed: true,
            then: Vec::new(),
            compacts: false,
        }];
        assert!(error_of(resume(&store, &path)).is_some());
        *store.cluster_id.lock() = 2;
        let transfer = |inverts| Plan::transfer(&path, store.clone(), inverts);
        assert_eq!(
            block_on(transfer(true)).summary.writes(),
            2 * u64::from(is_applied)
        );

        block_on(block_on(transfer(false)).apply(&Progress::default()));
        store.write(&Write::DeletePrefix("a/1".into()));
        assert_eq!(block_on(transfer(false)).summary.writes(), 0);
        assert_eq!(error_of(transfer(true)).is_none(), is_applied);
    }
}

#[test]
fn revert_deletes_a_key_whose_lease_has_ended() {
    let (store, lease) = (store_with(&["lock"]), 1_i64);
    store
        .change(|writer| writer.put_row(Family::Lease, &lease.to_be_bytes(), b"lease"))
        .unwrap();
    store.put("lock", "held", lease);
    let options = Options {
        leased: Leased::Detach,
        ..options(&store, "lock")
    };
    let path = block_on(Plan::new(&store.state(2), store.clone(), &options))
        .save()
        .unwrap();
    block_on(resume(&store, &path));

    store
        .change(|writer| writer.delete_row(Family::Lease, &lease.to_be_bytes()))
        .unwrap();
    assert_eq!(
        block_on(Plan::revert(&path, store))
            .summary
            .of(Action::Delete)
            .first,
        ["lock"]
    );
}
