//! Compares the answers with a model that keeps a copy of all keys for each revision. The store is the real `mvcc` on
//! its engine in memory.

mod plans;
mod space;

use std::{collections::BTreeMap, ops::RangeInclusive, sync::Arc};

use anyhow::Result;
use bytes::Bytes;
use futures::{
    StreamExt, TryStreamExt,
    stream::{self, BoxStream},
};
use mvcc::{Family, MemEngine, MemSnapshot};
use parking_lot::Mutex;
use proptest::prelude::*;
use proto::{
    etcdserverpb::{
        DeleteRangeRequest, PutRequest, RangeRequest, RangeResponse, TxnRequest, TxnResponse,
    },
    keys,
    mvccpb::Event,
};
use tonic::async_trait;

use crate::{
    undo::{Action, Leased, Options, Plan, Progress},
    *,
};

type Keys = BTreeMap<Bytes, Bytes>;

/// A store in memory, with faults for an undo.
struct MemoryStore {
    store: Mutex<mvcc::Store<MemEngine>>,
    /// The keys after each revision, from revision 1 on.
    states: Mutex<Vec<Keys>>,
    max_txn_ops: usize,
    faults: Mutex<plans::Faults>,
    folder: tempfile::TempDir,
    cluster_id: Mutex<u64>,
}

#[derive(Clone, Debug)]
enum Write {
    Put(String, usize),
    DeletePrefix(String),
}

impl MemoryStore {
    fn new(max_txn_ops: usize, writes: &[Write]) -> Arc<Self> {
        let store = Self {
            store: Mutex::new(mvcc::Store::open(Arc::default()).unwrap()),
            states: Mutex::new(vec![Keys::new()]),
            max_txn_ops,
            faults: Mutex::default(),
            folder: tempfile::tempdir().unwrap(),
            cluster_id: Mutex::new(1),
        };
        writes.iter().for_each(|write| store.write(write));
        Arc::new(store)
    }

    fn change<T>(&self, change: impl FnOnce(&mut mvcc::Writer<'_, MemEngine>) -> T) -> T {
        let mut store = self.store.lock();
        let mut writer = store.begin();
        let result = change(&mut writer);
        writer.commit().unwrap();

        let all = RangeRequest {
            key: "\0".into(),
            range_end: "\0".into(),
            ..RangeRequest::default()
        };
        let mut states = self.states.lock();
        if store.view().revision() as usize > states.len() {
            let kvs = store.view().range(&all).unwrap().kvs;
            states.push(kvs.into_iter().map(|kv| (kv.key, kv.value)).collect());
        }
        result
    }

    fn write(&self, write: &Write) {
        match write {
            // Each value is new, so the model sees every put.
            Write::Put(key, length) => self.put(key, &format!("{:>length$}", self.revision()), 0),
            Write::DeletePrefix(prefix) => {
                let request = DeleteRangeRequest {
                    key: prefix.clone().into(),
                    range_end: keys::range_end(prefix.as_bytes()).into(),
                    ..DeleteRangeRequest::default()
                };
                self.change(|writer| writer.delete_range(&request).unwrap());
            }
        }
    }

    fn put(&self, key: &str, value: &str, lease: i64) {
        let request = PutRequest {
            key: key.to_owned().into(),
            value: value.to_owned().into(),
            lease,
            ..PutRequest::default()
        };
        self.change(|writer| writer.put(&request).unwrap());
    }

    fn revision(&self) -> i64 {
        self.states.lock().len() as i64
    }

    fn keys_at(&self, revision: i64) -> Keys {
        self.states.lock()[revision as usize - 1].clone()
    }

    fn state(self: &Arc<Self>, revision: i64) -> State {
        State {
            store: self.clone(),
            revision,
        }
    }

    fn local(&self) -> LocalStore<MemSnapshot> {
        LocalStore::new(self.store.lock().view(), Vec::new(), ())
    }
}

#[async_trait]
impl Store for MemoryStore {
    async fn revisions(&self, span: &Span) -> Result<RangeInclusive<i64>> {
        self.local().revisions(span).await
    }

    async fn range(&self, request: RangeRequest) -> Result<RangeResponse> {
        self.local().range(request).await
    }

    fn events(
        &self,
        span: &Span,
        revisions: RangeInclusive<i64>,
    ) -> BoxStream<'_, Result<Vec<Event>>> {
        let span = span.clone();
        stream::once(async move { self.local().events(&span, revisions).try_concat().await })
            .boxed()
    }
}

#[async_trait]
impl Writable for MemoryStore {
    async fn txn(&self, request: TxnRequest) -> Result<TxnResponse> {
        self.run_with_faults(&request)
    }

    async fn room(&self) -> Option<Room> {
        Some(Room {
            free: if self.faults.lock().is_full {
                0
            } else {
                1 << 30
            },
            has_etcd: false,
        })
    }

    async fn free_bytes_by_prefix(&self) -> Vec<(Bytes, u64)> {
        Vec::new()
    }

    async fn time_to_live(&self, lease: i64) -> Result<Option<i64>> {
        let row = self.change(|writer| writer.row(Family::Lease, &lease.to_be_bytes()))?;
        Ok(row.map(|_| 60))
    }

    async fn identity(&self, _: &Span) -> Result<Identity> {
        Ok(Identity {
            cluster_id: *self.cluster_id.lock(),
            revision: self.revision(),
            continued: Vec::new(),
            lineage: vec!["parent".into(), "own".into()],
        })
    }
}

fn block_on<T>(future: impl Future<Output = Result<T>>) -> T {
    let runtime = tokio::runtime::Builder::new_current_thread().build();
    runtime.unwrap().block_on(future).unwrap()
}

fn writes(count: usize) -> impl Strategy<Value = Vec<Write>> {
    let write = prop_oneof![
        12 => ("[ab/]{1,7}", 0..40_usize).prop_map(|(key, length)| Write::Put(key, length)),
        1 => "[ab/]{1,4}".prop_map(Write::DeletePrefix),
    ];
    prop::collection::vec(write, 0..count)
}

fn options(store: &MemoryStore, prefix: &str) -> Options {
    Options {
        span: Span::Prefix(prefix.to_owned().into()),
        only_missing: false,
        leased: Leased::Skip,
        planned_at: None,
        allows_other_history: false,
        folder: store.folder.path().to_owned(),
        request: String::new(),
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn pages_of_ls_have_each_key_once(writes in writes(400), prefix in "[ab/]{0,2}", limit in 1..9_usize) {
        let store = MemoryStore::new(usize::MAX, &writes);
        let prefix = Bytes::from(prefix);
        let mut expected = BTreeMap::<&[u8], u64>::new();
        let live = store.keys_at(store.revision());
        for key in live.keys().filter(|key| key.starts_with(&prefix)) {
            *expected.entry(keys::folders(key, prefix.len()).next().unwrap_or(key)).or_default() += 1;
        }

        let mut rows: Vec<Row> = Vec::new();
        loop {
            let after = rows.last().map(|row| &row.name()[..]);
            let level = block_on(Level::read(&store.state(store.revision()), &prefix, after, limit));
            rows.extend(level.rows);
            if !level.has_more {
                break;
            }
        }
        let counts = rows.iter().map(|row| match row {
            Row::Folder { prefix, keys } => (&prefix[..], *keys),
            Row::Key { kv, .. } => (&kv.key[..], 1),
        });
        prop_assert_eq!(counts.collect::<Vec<_>>(), expected.into_iter().collect::<Vec<_>>());
    }

    #[test]
    fn history_leads_from_one_state_to_the_other(writes in writes(100), start: prop::sample::Index) {
        let store = MemoryStore::new(usize::MAX, &writes);
        let after = start.index(store.revision() as usize) as i64 + 1;
        let query = Query {
            span: Span::Prefix(Bytes::new()),
            after: Some(Point::Revision(after)),
            up_to: Point::Newest,
        };
        let mut keys = store.keys_at(after);
        let mut replay = |change: Change| {
            let before = match change.after {
                Some(value) => keys.insert(change.key, value),
                None => keys.remove(&change.key),
            };
            assert_eq!(before, change.before);
            Ok(())
        };
        block_on(Source::Store(store.clone()).changes(&query, &mut replay));
        prop_assert_eq!(keys, store.keys_at(store.revision()));
    }
}

#[test]
fn resumed_undo_keeps_later_writes_after_a_compaction() {
    let store = MemoryStore::new(usize::MAX, &[]);
    for (key, value) in [
        ("/a", "old"),
        ("/b", "old"),
        ("/a", "bad"),
        ("/b", "bad"),
        ("/b", "new"),
    ] {
        store.put(key, value, 0);
    }
    let past = State {
        revision: 3,
        ..back_up(&store, Some("own"))
    };
    store.change(|writer| writer.compact(6).unwrap());

    let resumed = Options {
        planned_at: Some(5),
        ..options(&store, "/")
    };
    let progress = Progress::default();
    block_on(async {
        Plan::new(&past, store.clone(), &resumed)
            .await?
            .apply(&progress)
            .await
    });
    assert_eq!(progress.summary().of(Action::Conflict).first, ["/b"]);
    let values: Vec<_> = store.keys_at(store.revision()).into_values().collect();
    assert_eq!(values, ["old", "new"]);
}

#[test]
fn leased_keys_follow_the_option() {
    const LIVE: i64 = 1;
    const REVOKED: i64 = 2;
    const REVOKED_AFTER_PLAN: i64 = 3;
    // (option, the keys after the undo with their leases, skipped keys)
    for (leased, expected, skipped) in [
        (Leased::Skip, &[("/new", LIVE)][..], 4),
        (Leased::Attach, &[("/1", LIVE)], 2),
        (Leased::Detach, &[("/1", 0), ("/2", 0), ("/3", 0)], 0),
    ] {
        let store = MemoryStore::new(usize::MAX, &[]);
        let revoke = |lease: i64| {
            store.change(|writer| {
                writer
                    .delete_row(Family::Lease, &lease.to_be_bytes())
                    .unwrap()
            })
        };
        for lease in [LIVE, REVOKED, REVOKED_AFTER_PLAN] {
            store.change(|writer| {
                writer
                    .put_row(Family::Lease, &lease.to_be_bytes(), b"lease")
                    .unwrap()
            });
            store.put(&format!("/{lease}"), "value", lease);
        }
        let past = store.state(store.revision());
        store.write(&Write::DeletePrefix("/".into()));
        store.put("/new", "value", LIVE);
        revoke(REVOKED);

        let options = Options {
            leased,
            ..options(&store, "/")
        };
        let plan = block_on(Plan::new(&past, store.clone(), &options));
        revoke(REVOKED_AFTER_PLAN);
        let progress = Progress::default();
        block_on(plan.apply(&progress));

        let kvs = block_on(store.state(store.revision()).pages(&options.span).next()).unwrap();
        let found: Vec<_> = kvs
            .iter()
            .map(|kv| (str::from_utf8(&kv.key).unwrap(), kv.lease))
            .collect();
        assert_eq!(found, expected, "{leased:?}");
        assert_eq!(
            progress.summary().of(Action::SkipLeased).count,
            skipped,
            "{leased:?}"
        );
    }
}

fn store_with(keys: &[&str]) -> Arc<MemoryStore> {
    let store = MemoryStore::new(128, &[]);
    keys.iter().for_each(|key| store.put(key, "value", 0));
    store
}

fn back_up(store: &MemoryStore, history: Option<&str>) -> State {
    let ids = Vec::from_iter(history.map(str::to_owned));
    State {
        store: Arc::new(LocalStore::new(store.store.lock().view(), ids, ())),
        revision: store.revision(),
    }
}

#[test]
fn changed_key_with_the_same_name_is_no_proof_of_descent() {
    let cluster = store_with(&["a/config", "a/config", "a/order"]);
    cluster.change(|writer| writer.compact(4)).unwrap();
    let past = back_up(&store_with(&["a/config"]), None);
    assert!(
        block_on(async { Ok(Plan::new(&past, cluster.clone(), &options(&cluster, "a/")).await) })
            .is_err()
    );
}

#[test]
fn backup_of_another_history_is_refused() {
    for is_compacted in [false, true] {
        let cluster = store_with(&["config", "a/1", "a/2"]);
        if is_compacted {
            cluster.change(|writer| writer.compact(4)).unwrap();
        }
        for (keys, history, is_accepted) in [
            (&["config", "a/1"][..], None, true),
            (&["config"], None, true),
            (&["config", "a/1", "a/2", "a/lost"], None, true),
            (&["a/other"], Some("parent"), true),
            (&["config", "a/1"], Some("clone"), false),
            (&["config", "a/other"], None, false),
            (&["other", "a/1"], None, false),
            (&["w", "x", "y", "z"], None, false),
            (&[], None, false),
        ] {
            let (past, mut options) =
                (back_up(&store_with(keys), history), options(&cluster, "a/"));
            let plan = block_on(async { Ok(Plan::new(&past, cluster.clone(), &options).await) });
            assert_eq!(
                plan.is_ok(),
                is_accepted,
                "{keys:?} {history:?} {is_compacted}"
            );
            options.allows_other_history = true;
            block_on(Plan::new(&past, cluster.clone(), &options));
        }
    }
}

proptest! {
    #[test]
    fn own_backup_is_never_taken_for_another_history(before in writes(30), after in writes(30), compacts: bool) {
        let cluster = MemoryStore::new(128, &before);
        let past = back_up(&cluster, None);
        after.iter().for_each(|write| cluster.write(write));
        if compacts {
            let newest = cluster.revision();
            cluster.change(|writer| writer.compact(newest)).unwrap();
        }
        let options = Options { only_missing: true, ..options(&cluster, "a") };
        let plan = block_on(async { Ok(Plan::new(&past, cluster, &options).await) });
        prop_assert_eq!(plan.err().map(|error| error.to_string()), None);
    }
}
