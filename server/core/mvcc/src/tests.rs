//! Compares the store with a naive model of etcd, which keeps every version in a list and follows etcd's rules
//! literally. Random requests go to both, between partial compactions, imports and restarts.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use bytes::Bytes;
use prost::Message;
use proto::{
    etcdserverpb::{
        Compare, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest,
        compare::{CompareResult, CompareTarget, TargetUnion},
        range_request::{SortOrder, SortTarget},
        request_op::Request,
        response_op::Response,
    },
    framed,
    mvccpb::KeyValue,
};
use rand::{Rng, SeedableRng, rngs::StdRng};

use crate::{
    CompactionProgress, Engine, Error, EventKind, Family, Import, KeyValueHash, MemEngine,
    MemSnapshot, ReadBudget, RevisionEvents, Store, View, WriteBatch, Writer, is_internal_row,
    revision::{Revision, RowKey},
    rows,
};

/// The revision of a change, and the KeyValue that it wrote; `None` for a tombstone.
type Version = (Revision, Option<KeyValue>);

/// What etcd would hold.
#[derive(Clone, Default)]
struct Model {
    revision: i64,
    compacted: i64,
    /// All versions of each key that were not compacted, oldest first; `None` is a tombstone.
    keys: BTreeMap<Vec<u8>, Vec<Version>>,
    /// The rows of bucket `key`, as bytes.
    rows: BTreeMap<Vec<u8>, Vec<u8>>,
    leases: BTreeSet<i64>,
    /// The number of changes of the current request, which is the sub revision of the next one.
    changes: i64,
    hashes: Vec<KeyValueHash>,
}

/// Whether `key` is in a range as etcd's requests give it: an empty end is one key, a zero byte is no upper bound.
fn is_in_range(key: &[u8], lower: &[u8], end: &[u8]) -> bool {
    match end {
        [] => key == lower,
        [0] => key >= lower,
        end => key >= lower && key < end,
    }
}

impl Model {
    fn new() -> Self {
        Self {
            revision: 1,
            compacted: -1,
            ..Self::default()
        }
    }

    fn version_at(&self, key: &[u8], revision: i64) -> Option<&KeyValue> {
        let versions = self.keys.get(key)?;
        let version = versions
            .iter()
            .rev()
            .find(|(written, _)| written.main <= revision);
        version.and_then(|(_, kv)| kv.as_ref())
    }

    /// All KeyValues that exist now.
    fn all_key_values(&self) -> Vec<KeyValue> {
        self.live_key_values(b"", &[0], i64::MAX)
    }

    fn live_key_values(&self, lower: &[u8], end: &[u8], revision: i64) -> Vec<KeyValue> {
        let kvs = self
            .keys
            .keys()
            .filter(|key| is_in_range(key, lower, end))
            .filter_map(|key| self.version_at(key, revision));
        kvs.cloned().collect()
    }

    /// The revision that the current request sees: one higher once the request has changed something.
    fn visible_revision(&self) -> i64 {
        self.revision + i64::from(self.changes > 0)
    }

    /// The KeyValues, the count and the flag `more` that etcd would return.
    fn range(&self, request: &RangeRequest) -> Result<(Vec<KeyValue>, i64, bool), Error> {
        let current = self.visible_revision();
        if request.revision > current {
            return Err(Error::FutureRevision);
        }
        let revision = if request.revision <= 0 {
            current
        } else {
            request.revision
        };
        if revision < self.compacted {
            return Err(Error::Compacted);
        }

        let mut kvs = self.live_key_values(&request.key, &request.range_end, revision);
        let count = kvs.len() as i64;
        if request.count_only {
            return Ok((vec![], count, false));
        }

        let in_key_order = request.sort_order() == SortOrder::None
            || (request.sort_order() == SortOrder::Ascend
                && request.sort_target() == SortTarget::Key);
        let filter_bounds = [
            request.min_mod_revision,
            request.max_mod_revision,
            request.min_create_revision,
            request.max_create_revision,
        ];
        // Without a sort or a filter, etcd reads only one key beyond the limit.
        if in_key_order && filter_bounds == [0; 4] && request.limit > 0 {
            kvs.truncate(request.limit as usize + 1);
        }

        kvs.retain(|kv| {
            request.max_mod_revision == 0 || kv.mod_revision <= request.max_mod_revision
        });
        kvs.retain(|kv| {
            request.min_mod_revision == 0 || kv.mod_revision >= request.min_mod_revision
        });
        kvs.retain(|kv| {
            request.max_create_revision == 0 || kv.create_revision <= request.max_create_revision
        });
        kvs.retain(|kv| {
            request.min_create_revision == 0 || kv.create_revision >= request.min_create_revision
        });

        let rank = |kv: &KeyValue| match request.sort_target() {
            SortTarget::Key => (0, kv.key.clone()),
            SortTarget::Version => (kv.version, Bytes::new()),
            SortTarget::Create => (kv.create_revision, Bytes::new()),
            SortTarget::Mod => (kv.mod_revision, Bytes::new()),
            SortTarget::Value => (0, kv.value.clone()),
        };
        match request.sort_order() {
            SortOrder::Descend => kvs.sort_by_key(|kv| std::cmp::Reverse(rank(kv))),
            _ => kvs.sort_by_key(rank),
        }

        let more = request.limit > 0 && kvs.len() as i64 > request.limit;
        if more {
            kvs.truncate(request.limit as usize);
        }
        if request.keys_only {
            for kv in &mut kvs {
                kv.value = Bytes::new();
            }
        }
        Ok((kvs, count, more))
    }

    /// Adds a version of a key, or a tombstone if `kv` is `None`.
    fn write(&mut self, key: &[u8], kv: Option<KeyValue>) {
        let revision = Revision {
            main: self.revision + 1,
            sub: self.changes,
        };
        let row = RowKey {
            revision,
            tombstone: kv.is_none(),
        };
        let tombstone = KeyValue {
            key: Bytes::copy_from_slice(key),
            ..KeyValue::default()
        };
        let value = kv.as_ref().unwrap_or(&tombstone).encode_to_vec();
        self.rows.insert(row.encode().to_vec(), value);
        self.keys
            .entry(key.to_vec())
            .or_default()
            .push((revision, kv));
        self.changes += 1;
    }

    fn put(&mut self, request: &PutRequest) -> Result<(), Error> {
        let old = self.version_at(&request.key, i64::MAX).cloned();
        if (request.ignore_value || request.ignore_lease) && old.is_none() {
            return Err(Error::KeyNotFound);
        }
        let main = self.revision + 1;
        let kv = KeyValue {
            key: request.key.clone(),
            create_revision: old.as_ref().map_or(main, |old| old.create_revision),
            mod_revision: main,
            version: old.as_ref().map_or(1, |old| old.version + 1),
            value: match (&old, request.ignore_value) {
                (Some(old), true) => old.value.clone(),
                _ => request.value.clone(),
            },
            lease: match (&old, request.ignore_lease) {
                (Some(old), true) => old.lease,
                _ => request.lease,
            },
        };
        self.write(&request.key, Some(kv));
        Ok(())
    }

    fn delete(&mut self, lower: &[u8], end: &[u8]) -> Vec<KeyValue> {
        let found = self.live_key_values(lower, end, i64::MAX);
        for kv in &found {
            self.write(&kv.key, None);
        }
        found
    }

    fn finish_request(&mut self) {
        self.revision = self.visible_revision();
        self.changes = 0;
    }

    /// The newest version of each live key at a revision, which etcd's index calls available. `with_tombstones` adds
    /// the tombstones of that very revision.
    fn newest_revisions(&self, read_revision: i64, with_tombstones: bool) -> BTreeSet<Revision> {
        let mut found = BTreeSet::new();
        for versions in self.keys.values() {
            if let Some((revision, kv)) = versions
                .iter()
                .rev()
                .find(|(written, _)| written.main <= read_revision)
                && (kv.is_some() || (with_tombstones && revision.main == read_revision))
            {
                found.insert(*revision);
            }
        }
        found
    }

    /// etcd's hash of the bucket name and the rows up to `read_revision`. Of the rows up to `compacted`, it includes
    /// only the `surviving` ones, or all if none survive. It never includes a tombstone at `compacted` itself.
    fn hash_rows(
        &self,
        compacted: i64,
        read_revision: i64,
        surviving: &BTreeSet<Revision>,
    ) -> KeyValueHash {
        let mut bytes = b"key".to_vec();
        for (key, value) in &self.rows {
            let row = RowKey::decode(key).unwrap();
            let main = row.revision.main;
            let dropped =
                main <= compacted && !surviving.is_empty() && !surviving.contains(&row.revision);
            if main > read_revision || dropped || (main == compacted && row.tombstone) {
                continue;
            }
            bytes.extend(key);
            bytes.extend(value);
        }
        KeyValueHash {
            hash: crc32c::crc32c(&bytes),
            compact_revision: compacted,
            revision: read_revision,
        }
    }

    fn hash(&self, revision: i64) -> Result<KeyValueHash, Error> {
        if let Some(kept) = self.hashes.iter().find(|hash| hash.revision == revision) {
            return Ok(*kept);
        }
        if revision > 0 && revision < self.compacted {
            return Err(Error::Compacted);
        }
        if revision > self.revision {
            return Err(Error::FutureRevision);
        }
        let read_revision = if revision == 0 {
            self.revision
        } else {
            revision
        };
        let with_tombstones = false;
        let surviving = self.newest_revisions(read_revision, with_tombstones);
        Ok(self.hash_rows(self.compacted, read_revision, &surviving))
    }

    fn compact(&mut self, revision: i64, keep_hash: bool) -> Result<(), Error> {
        if revision <= self.compacted {
            return Err(Error::Compacted);
        }
        if revision > self.revision {
            return Err(Error::FutureRevision);
        }

        let with_tombstones = true;
        let surviving = self.newest_revisions(revision, with_tombstones);
        if keep_hash {
            self.hashes
                .push(self.hash_rows(self.compacted, revision, &surviving));
            self.hashes.sort_by_key(|hash| hash.revision);
            // etcd keeps the hashes of the last ten compactions.
            if self.hashes.len() > 10 {
                self.hashes.remove(0);
            }
        }

        self.compacted = revision;
        // A tombstone at the compacted revision stays, even if the same transaction puts the key again. etcd's check
        // for duplicate keys allows such a transaction if the delete's range end is "\0".
        let stays = |row: RowKey| {
            let main = row.revision.main;
            main > revision
                || (row.tombstone && main == revision)
                || surviving.contains(&row.revision)
        };
        self.rows
            .retain(|key, _| stays(RowKey::decode(key).unwrap()));
        for versions in self.keys.values_mut() {
            versions.retain(|(revision, kv)| {
                stays(RowKey {
                    revision: *revision,
                    tombstone: kv.is_none(),
                })
            });
        }
        self.keys.retain(|_, versions| !versions.is_empty());
        Ok(())
    }
}

/// The store and the model side by side.
struct Harness {
    engine: Arc<MemEngine>,
    store: Store<MemEngine>,
    max_part_bytes: usize,
    batches_in_parts: usize,
    model: Model,
    events: Vec<RevisionEvents>,
    rng: StdRng,
}

impl Harness {
    fn new(seed: u64) -> Self {
        let engine = Arc::new(MemEngine::default());
        Self {
            store: Store::open(engine.clone()).unwrap(),
            max_part_bytes: usize::MAX,
            batches_in_parts: 0,
            engine,
            model: Model::new(),
            events: Vec::new(),
            rng: StdRng::seed_from_u64(seed),
        }
    }

    fn random_key(&mut self) -> Bytes {
        const SPECIAL_KEYS: [&[u8]; 6] = [b"\0", b"\0\0", b"\xff", b"a\0", b"a\0\xff", b"\xff\xff"];
        if self.rng.random_bool(0.2) {
            return Bytes::from_static(SPECIAL_KEYS[self.rng.random_range(0..SPECIAL_KEYS.len())]);
        }
        Bytes::from(format!("k{}", self.rng.random_range(0..12)))
    }

    fn random_range_end(&mut self) -> Bytes {
        match self.rng.random_range(0..4) {
            0 => Bytes::new(),
            1 => Bytes::from_static(&[0]),
            _ => self.random_key(),
        }
    }

    /// Mostly no lease. Otherwise one of the leases 1 to 3, which may exist, or lease -7, which never does.
    fn random_lease(&mut self) -> i64 {
        match self.rng.random_range(0..5) {
            0 => self.rng.random_range(1..4),
            1 => -7,
            _ => 0,
        }
    }

    /// A revision for a request: a future one, one at or below the compaction, a negative one, a past one, or 0 for
    /// now.
    fn random_revision(&mut self) -> i64 {
        match self.rng.random_range(0..8) {
            0 => self.model.revision + 1,
            1 => self.model.compacted,
            2 => self.model.compacted - 1,
            3 => -1,
            4..6 => self.rng.random_range(0..=self.model.revision),
            _ => 0,
        }
    }

    fn put_request(&mut self) -> PutRequest {
        let length = if self.rng.random_bool(0.2) {
            rows::MAX_INLINE_BYTES + 10
        } else {
            self.rng.random_range(0..9)
        };
        let ignore_value = self.rng.random_bool(0.1);
        let ignore_lease = self.rng.random_bool(0.1);
        PutRequest {
            key: self.random_key(),
            value: if ignore_value {
                Bytes::new()
            } else {
                vec![self.rng.random(); length].into()
            },
            lease: if ignore_lease { 0 } else { self.random_lease() },
            prev_kv: self.rng.random_bool(0.3),
            ignore_value,
            ignore_lease,
        }
    }

    fn range_request(&mut self) -> RangeRequest {
        let mut random_bound = |probability: f64| {
            if self.rng.random_bool(probability) {
                self.rng.random_range(0..self.model.revision + 1)
            } else {
                0
            }
        };
        let (max_mod, min_mod, max_create, min_create) = (
            random_bound(0.1),
            random_bound(0.1),
            random_bound(0.1),
            random_bound(0.1),
        );
        RangeRequest {
            key: self.random_key(),
            range_end: self.random_range_end(),
            limit: self.rng.random_range(-1..6),
            revision: self.random_revision(),
            sort_order: self.rng.random_range(0..3),
            sort_target: self.rng.random_range(0..5),
            serializable: false,
            keys_only: self.rng.random_bool(0.2),
            count_only: self.rng.random_bool(0.2),
            min_mod_revision: min_mod,
            max_mod_revision: max_mod,
            min_create_revision: min_create,
            max_create_revision: max_create,
        }
    }

    /// Compares random ranges, the key count, the keys of each lease and a hash with the model.
    fn check_view(&mut self, view: &View<MemSnapshot>) {
        let mut request = self.range_request();
        for _ in 0..16 {
            // As in a list with pages, some requests differ from the previous one only in their first key.
            if self.rng.random_ratio(1, 3) {
                request.key = self.random_key();
            } else {
                request = self.range_request();
            }
            let expected = self.model.range(&request);
            let response = view.range(&request);
            let framed = response.clone().map(framed::RangeResponse::from);
            assert_eq!(
                view.range_framed(&request, ReadBudget::default()),
                framed,
                "{request:?}"
            );
            match (expected, response) {
                (Ok((kvs, count, more)), Ok(response)) => {
                    assert_eq!(response.header.unwrap().revision, self.model.revision);
                    assert_eq!(response.kvs, kvs, "{request:?}");
                    assert_eq!(
                        (response.count, response.more),
                        (count, more),
                        "{request:?}"
                    );
                }
                (expected, response) => assert_eq!(response.err(), expected.err(), "{request:?}"),
            }
        }

        assert_eq!(view.key_count(), self.model.all_key_values().len() as u64);
        // All lease IDs that `random_lease` returns.
        for lease in [1, 2, 3, -7] {
            let live = self.model.all_key_values();
            let keys: Vec<Bytes> = live
                .iter()
                .filter(|kv| kv.lease == lease)
                .map(|kv| kv.key.clone())
                .collect();
            assert_eq!(view.lease_keys(lease).unwrap(), keys);
        }

        let revision = self.random_revision();
        assert_eq!(
            view.hash_kv(revision),
            self.model.hash(revision),
            "at {revision}"
        );
    }

    /// Reads the history from a random revision, in pieces of random size, and compares it with the published events.
    fn check_history(&mut self, view: &View<MemSnapshot>) {
        let from = self.rng.random_range(0..self.model.revision + 2);
        if from < self.model.compacted {
            let read = view.history(Revision::start(from), 1, |_, _| {
                crate::Selection::EventWithPrevious
            });
            assert_eq!(read, Err(Error::Compacted));
            return;
        }

        let mut found: Vec<RevisionEvents> = Vec::new();
        let mut next = Revision::start(from);
        while next.main <= view.revision() {
            let max_bytes = self.rng.random_range(1..1000);
            let piece = view
                .history(next, max_bytes, |_, _| crate::Selection::EventWithPrevious)
                .unwrap();
            next = piece.next;
            for (change, event) in piece.events {
                // An unfinished compaction still shows the events of its own revision that it will delete.
                let row = RowKey {
                    revision: change,
                    tombstone: event.kind == EventKind::Delete,
                };
                if change.main == self.model.compacted
                    && self.store.compaction_pending()
                    && !self.model.rows.contains_key(&row.encode()[..])
                {
                    continue;
                }
                match found.last_mut() {
                    Some(last) if last.revision == change.main => last.events.push(event),
                    _ => found.push(RevisionEvents {
                        revision: change.main,
                        events: vec![event],
                    }),
                }
            }
        }

        let expected = self.events.iter().filter(|events| events.revision >= from);
        for (found, expected) in found.iter().zip(expected.clone()) {
            if found.revision > self.model.compacted {
                assert_eq!(found, expected);
            } else {
                // A compaction may have deleted the `prev_kv` of the events at its own revision, so that is not
                // compared.
                let without_previous = |events: &RevisionEvents| -> Vec<(Bytes, EventKind, Bytes)> {
                    events
                        .events
                        .iter()
                        .map(|event| (event.key.clone(), event.kind, event.kv.clone()))
                        .collect()
                };
                assert_eq!(without_previous(found), without_previous(expected));
            }
        }
        assert_eq!(found.len(), expected.count());
    }

    /// A reader that skips some changes gets exactly the others, in pieces of any size.
    fn check_selected_history(&mut self, view: &View<MemSnapshot>) {
        let from = Revision::start(self.random_revision().max(self.model.compacted));
        let lowest_key = self.random_key();
        let all = view.history(from, usize::MAX, |_, _| crate::Selection::Event);
        let mut expected = all.unwrap().events;
        expected.retain(|(_, event)| event.key >= lowest_key);

        let select = |_, key: &[u8]| {
            if key >= &lowest_key[..] {
                crate::Selection::Event
            } else {
                crate::Selection::Skip
            }
        };
        let mut found = Vec::new();
        let mut next = from;
        while next.main <= view.revision() {
            let max_bytes = self.rng.random_range(1..1000);
            let piece = view.history(next, max_bytes, select).unwrap();
            next = piece.next;
            found.extend(piece.events);
        }
        assert_eq!(found, expected);
    }

    /// Applies a batch of random requests to the store and the model, and checks the state after it.
    fn apply_random_batch(&mut self) {
        // The writer borrows the store while the checks borrow `self`, so the store is moved out for the batch.
        let mut store = std::mem::replace(
            &mut self.store,
            Store::open(Arc::new(MemEngine::default())).unwrap(),
        );
        let mut size = store.view().live_size(b"", None).unwrap();
        store.max_part_bytes = self.max_part_bytes;

        // A prefetch must do no harm, whether or not the batch then writes these keys.
        let guessed: Vec<_> = (0..self.rng.random_range(0..10))
            .map(|_| self.random_key())
            .collect();
        store
            .prefetch(guessed.iter().map(|key| &key[..]).collect())
            .unwrap();

        let mut writer = store.begin();
        for _ in 0..self.rng.random_range(1..6) {
            match self.rng.random_range(0..10) {
                0..4 => self.check_put(&mut writer),
                4..6 => self.check_delete(&mut writer),
                6 => self.grant_or_revoke_lease(&mut writer),
                _ => self.check_txn(&mut writer),
            }
            assert_eq!(writer.revision(), self.model.revision);
        }

        let committed = writer.commit().unwrap();
        self.store = store;
        self.events
            .extend(committed.changes.events(&committed.view).unwrap());

        let live = self.model.all_key_values();
        let bytes_after: usize = live.iter().map(Message::encoded_len).sum();
        for growth in committed.changes.growth() {
            size.stored_bytes += growth.stored_bytes;
            size.deletion_bytes += growth.deletion_bytes;
        }
        if !committed.changes.are_listed() {
            self.batches_in_parts += 1;
            size = committed.view.live_size(b"", None).unwrap();
        }
        assert_eq!(committed.view.live_size(b"", None), Ok(size));
        assert_eq!(size.stored_bytes, bytes_after as i64);
        self.check_view(&committed.view);
        self.check_history(&committed.view);
        self.check_selected_history(&committed.view);
    }

    fn check_put(&mut self, writer: &mut Writer<'_, MemEngine>) {
        let request = self.put_request();
        let prev = self.model.version_at(&request.key, i64::MAX).cloned();
        let expected = if request.lease != 0 && !self.model.leases.contains(&request.lease) {
            Err(Error::LeaseNotFound)
        } else {
            self.model.put(&request)
        };
        self.model.finish_request();

        match (writer.put(&request), expected) {
            (Ok(response), Ok(())) => {
                assert_eq!(response.header.unwrap().revision, self.model.revision);
                assert_eq!(response.prev_kv, prev.filter(|_| request.prev_kv));
            }
            (response, expected) => assert_eq!(response.err(), expected.err()),
        }
    }

    fn check_delete(&mut self, writer: &mut Writer<'_, MemEngine>) {
        let request = DeleteRangeRequest {
            key: self.random_key(),
            range_end: self.random_range_end(),
            prev_kv: self.rng.random(),
        };
        let deleted = self.model.delete(&request.key, &request.range_end);
        self.model.finish_request();

        let response = writer.delete_range(&request).unwrap();
        assert_eq!(response.deleted, deleted.len() as i64);
        assert_eq!(response.header.unwrap().revision, self.model.revision);
        if request.prev_kv {
            assert_eq!(response.prev_kvs, deleted);
        }
    }

    /// Grants a random lease, or revokes it with its keys if it exists.
    fn grant_or_revoke_lease(&mut self, writer: &mut Writer<'_, MemEngine>) {
        let lease = self.rng.random_range(1..4);
        let key = rows::lease_key(lease);
        if self.model.leases.insert(lease) {
            writer.put_row(Family::Lease, &key, b"lease").unwrap();
            return;
        }

        let mut attached = self.model.all_key_values();
        attached.retain(|kv| kv.lease == lease);
        for kv in &attached {
            self.model.write(&kv.key, None);
        }
        self.model.finish_request();
        self.model.leases.remove(&lease);

        assert_eq!(
            writer.delete_lease_keys(lease, |_| {}).unwrap(),
            attached.len()
        );
        writer.delete_row(Family::Lease, &key).unwrap();
    }

    fn check_txn(&mut self, writer: &mut Writer<'_, MemEngine>) {
        let request = self.txn_request(0);
        let before = self.model.clone();
        let expected = self.model_txn(&request, &before);
        match &expected {
            Ok(_) => self.model.finish_request(),
            Err(_) => self.model = before,
        }

        match (writer.txn(&request), expected) {
            (Ok(response), Ok(expected_outline)) => {
                assert_eq!(response.header.unwrap().revision, self.model.revision);
                assert_eq!(
                    outline(&response.responses),
                    expected_outline,
                    "{request:?}"
                );
            }
            (response, expected) => assert_eq!(response.err(), expected.err(), "{request:?}"),
        }
    }

    fn txn_request(&mut self, depth: u32) -> TxnRequest {
        let compare = (0..self.rng.random_range(0..3)).map(|_| {
            let target = [
                CompareTarget::Version,
                CompareTarget::Create,
                CompareTarget::Mod,
                CompareTarget::Value,
                CompareTarget::Lease,
            ][self.rng.random_range(0..5)];
            let operand = self.rng.random_range(0..4);
            Compare {
                result: self.rng.random_range(0..4),
                target: target as i32,
                key: self.random_key(),
                range_end: self.random_range_end(),
                target_union: Some(match target {
                    CompareTarget::Version => TargetUnion::Version(operand),
                    CompareTarget::Create => TargetUnion::CreateRevision(operand),
                    CompareTarget::Mod => TargetUnion::ModRevision(operand),
                    CompareTarget::Value => TargetUnion::Value(vec![operand as u8].into()),
                    CompareTarget::Lease => TargetUnion::Lease(operand),
                }),
            }
        });

        let compare = compare.collect();
        let success = self.valid_ops(depth);
        let failure = self.valid_ops(depth);
        TxnRequest {
            compare,
            success,
            failure,
        }
    }

    /// Random operations that pass etcd's static check, which rejects two puts of one key. The store never gets a
    /// transaction that fails this check.
    fn valid_ops(&mut self, depth: u32) -> Vec<RequestOp> {
        loop {
            let ops = self.ops(depth);
            if distinct_put_keys(&ops).is_some() {
                return ops;
            }
        }
    }

    fn ops(&mut self, depth: u32) -> Vec<RequestOp> {
        let mut ops = Vec::new();
        for _ in 0..self.rng.random_range(0..4) {
            let request = match self.rng.random_range(0..6) {
                0 | 1 => Request::RequestRange(self.range_request()),
                2 | 3 => Request::RequestPut(self.put_request()),
                4 => Request::RequestDeleteRange(DeleteRangeRequest {
                    key: self.random_key(),
                    range_end: self.random_range_end(),
                    prev_kv: false,
                }),
                _ if depth < 2 => Request::RequestTxn(self.txn_request(depth + 1)),
                _ => continue,
            };
            ops.push(RequestOp {
                request: Some(request),
            });
        }
        ops
    }

    /// Runs a transaction on the model, and returns one line for each response. Compares see the state `before` it.
    fn model_txn(&mut self, request: &TxnRequest, before: &Model) -> Result<Vec<String>, Error> {
        let mut deleted = Vec::new();
        validate_txn(before, request, &mut deleted)?;
        let succeeded = request
            .compare
            .iter()
            .all(|compare| is_compare_true(before, compare));
        let ops = if succeeded {
            &request.success
        } else {
            &request.failure
        };
        let mut outcome = Vec::new();
        for op in ops {
            match op.request.as_ref().unwrap() {
                Request::RequestRange(range) => {
                    let (kvs, count, more) = self.model.range(range)?;
                    outcome.push(format!("range {kvs:?} {count} {more}"));
                }
                Request::RequestPut(put) => {
                    let prev = self.model.version_at(&put.key, i64::MAX).cloned();
                    self.model.put(put)?;
                    let prev = prev.filter(|_| put.prev_kv);
                    outcome.push(format!("put {prev:?} {}", self.model.visible_revision()));
                }
                Request::RequestDeleteRange(delete) => {
                    let deleted = self.model.delete(&delete.key, &delete.range_end);
                    outcome.push(format!(
                        "delete {} {}",
                        deleted.len(),
                        self.model.visible_revision()
                    ));
                }
                Request::RequestTxn(txn) => outcome.extend(self.model_txn(txn, before)?),
            }
        }
        Ok(outcome)
    }

    fn compact(&mut self) {
        let revision = self.random_revision();
        // As in etcd, a compaction gets a hash only if the previous one is finished.
        let keep_hash = !self.store.compaction_pending();
        let previous_compaction = self.model.compacted;
        let expected = self.model.compact(revision, keep_hash);

        let mut writer = self.store.begin();
        assert_eq!(writer.compact(revision), expected);
        let committed = writer.commit().unwrap();
        assert_eq!(
            committed.compaction_hash.is_some(),
            expected.is_ok() && keep_hash
        );

        if let Some(hash_job) = committed.compaction_hash {
            let computed = hash_job.compute(|_row_size| Ok::<_, Error>(())).unwrap();
            let expected_hash = self
                .model
                .hashes
                .iter()
                .find(|hash| hash.revision == revision);
            assert_eq!(
                Some(&computed),
                expected_hash,
                "{previous_compaction} to {revision}"
            );
        }

        if expected.is_ok() {
            self.events.retain(|events| events.revision >= revision);
            // Of the compacted revision itself, only the events whose rows the compaction keeps can still be read.
            let rows = &self.model.rows;
            for events in &mut self.events {
                if events.revision == revision {
                    let mut sub = 0..;
                    events.events.retain(|event| {
                        let row = RowKey {
                            revision: Revision {
                                main: revision,
                                sub: sub.next().unwrap(),
                            },
                            tombstone: event.kind == EventKind::Delete,
                        };
                        rows.contains_key(&row.encode()[..])
                    });
                }
            }
            self.events.retain(|events| !events.events.is_empty());
        }

        self.check_view(&committed.view);
    }

    fn finish_compaction(&mut self) {
        loop {
            match self.store.compaction_step().unwrap() {
                CompactionProgress::Idle => break,
                CompactionProgress::More | CompactionProgress::Finished(_) => {}
            }
        }

        let view = self.store.view();
        let snapshot = view.snapshot();
        let rows = all_rows(snapshot, Family::Key);
        let expected_rows = self.model.rows.clone().into_iter().collect::<Vec<_>>();
        let keys = |rows: &[(Vec<u8>, Vec<u8>)]| -> Vec<RowKey> {
            rows.iter()
                .map(|(key, _)| RowKey::decode(key))
                .map(Option::unwrap)
                .collect()
        };
        // Compare the keys first, for a readable failure.
        assert_eq!(keys(&rows), keys(&expected_rows), "the rows of family key");
        assert_eq!(rows, expected_rows, "the rows of family key");

        // No compacted change is left in the history.
        for (key, _) in all_rows(snapshot, Family::History) {
            let (_, superseding) = rows::decode_history_key(&key).unwrap();
            assert!(superseding.main > self.model.compacted);
        }

        // Nor is a chunk of the index that ends with one.
        for (key, _) in all_rows(snapshot, Family::ChangeIndex) {
            let last = Revision::from_packed_bytes(&key[1..]);
            assert!(last.is_none_or(|last| last.main > self.model.compacted));
        }

        // The counted size equals the pages of an empty etcd database plus the sum over all rows.
        let mut bytes = rows::Counters::EMPTY.used_bytes;
        for family in [Family::Key, Family::Lease, Family::Meta] {
            for (key, value) in all_rows(snapshot, family) {
                if key != rows::COUNTERS_KEY {
                    bytes += rows::row_bytes(key.len(), value.len());
                }
            }
        }
        assert_eq!(view.size_in_use(), bytes);
        assert!(view.size() >= bytes);

        view.check().unwrap();
        self.check_view(&view);
        self.check_history(&view);
        self.check_selected_history(&view);
    }

    /// Imports the store's etcd buckets into a new engine, checks that the result is the same store, and continues with
    /// it.
    fn import(&mut self) {
        let old = Store::open(self.engine.clone()).unwrap().view();
        let engine = import(old.snapshot(), |_| true);
        let store = Store::open(engine.clone()).unwrap();
        let new = store.view();
        for family in Family::ALL {
            let filter = |(key, value): (Vec<u8>, Vec<u8>)| match family {
                // The boundaries of buckets and chunks depend on the order of writes and compactions.
                Family::Count | Family::ChangeIndex => None,
                // An unfinished compaction has deleted some of these rows, and the import derives them again.
                Family::History if store.compaction_pending() => {
                    let (_, superseding) = rows::decode_history_key(&key).unwrap();
                    (superseding.main > old.compacted).then_some((key, value))
                }
                Family::Meta if is_internal_row(family, &key) => None,
                _ => Some((key, value)),
            };
            let [before, after] = [&old, &new].map(|view| {
                all_rows(view.snapshot(), family)
                    .into_iter()
                    .filter_map(filter)
                    .collect::<Vec<_>>()
            });
            assert_eq!(after, before, "family {}", family.name());
        }
        // The check of the store then compares all of it with the other families.
        assert!(has_complete_index(&new));
        assert_eq!(new.revision(), old.revision());
        assert_eq!(new.size_in_use(), old.size_in_use());
        assert_eq!(new.size(), new.size_in_use());
        for revision in self.model.compacted.max(1)..=self.model.revision {
            assert_eq!(
                new.hash_kv(revision),
                old.hash_kv(revision),
                "at {revision}"
            );
        }
        self.continue_with(engine, store);
    }

    /// Imports the store as an etcd would leave it in the middle of a compaction, and continues with that. etcd deletes
    /// the superseded rows in revision order, so here they are missing up to a random revision.
    fn import_interrupted(&mut self) {
        let until = Revision {
            main: self.rng.random_range(0..=self.model.revision),
            sub: self.rng.random_range(0..3),
        };
        let model = &self.model;
        // The model has only the rows that survive the whole compaction.
        let is_still_stored = |row: RowKey| {
            row.revision >= until
                || row.revision.main > model.compacted
                || model.rows.contains_key(&row.encode()[..])
        };
        let old = self.store.view();
        let engine = import(old.snapshot(), is_still_stored);
        let store = Store::open(engine.clone()).unwrap();
        self.continue_with(engine, store);
        self.finish_compaction();
    }

    fn continue_with(&mut self, engine: Arc<MemEngine>, store: Store<MemEngine>) {
        self.engine = engine;
        self.store.replace(store);
        let view = self.store.view();
        assert_eq!(view.compact_revision(), self.model.compacted);
        view.check().unwrap();
        self.check_view(&view);
        self.check_history(&view);
    }

    /// Applies batches as a release that does not know the index of changes, and then starts this one again.
    fn roll_back_and_upgrade(&mut self) {
        let index_rows = |store: &Store<_>| all_rows(store.view().snapshot(), Family::ChangeIndex);
        let rows_before = index_rows(&self.store);
        for _ in 0..self.rng.random_range(1..4) {
            self.apply_random_batch();
        }

        let mut batch = WriteBatch::default();
        for (key, _) in index_rows(&self.store) {
            batch.delete(Family::ChangeIndex, key);
        }
        for (key, value) in rows_before {
            batch.put(Family::ChangeIndex, key, value);
        }
        self.engine.write(batch).unwrap();
        self.restart();
    }

    /// Restarts the store, whose index of changes must reach as far back as before.
    fn restart_with_index(&mut self) {
        let was_complete = has_complete_index(&self.store.view());
        self.restart();
        assert!(!was_complete || has_complete_index(&self.store.view()));
    }

    fn restart(&mut self) {
        self.store = Store::open(self.engine.clone()).unwrap();
        // Compaction hashes are kept only in memory.
        self.model.hashes.clear();
        let view = self.store.view();
        // The check must pass even if the restart interrupted a compaction.
        view.check().unwrap();
        assert_eq!(view.compact_revision(), self.model.compacted);
        self.check_view(&view);
        self.check_history(&view);
    }
}

/// Imports the etcd buckets of a store into a new engine, in small batches. Of bucket `key`, only `wanted` rows are
/// used.
fn import(rows: &MemSnapshot, wanted: impl Fn(RowKey) -> bool) -> Arc<MemEngine> {
    let engine = Arc::new(MemEngine::default());
    let rows_of = |family| {
        all_rows(rows, family)
            .into_iter()
            .map(|(key, value)| (Bytes::from(key), Bytes::from(value)))
    };
    let meta = rows_of(Family::Meta).filter(|(key, _)| !is_internal_row(Family::Meta, key));
    let mut import = Import::begin(&*engine, meta.collect()).unwrap();
    import.batch_rows = 5;
    import.run_bytes = 3000;
    for (key, value) in rows_of(Family::Lease) {
        import.add_row(Family::Lease, key, value).unwrap();
    }
    for (key, value) in rows_of(Family::Key) {
        if wanted(RowKey::decode(&key).unwrap()) {
            import.add_version(key, value).unwrap();
        }
        // An unfinished import cannot be opened as a store, unless it has written nothing yet.
        let opened = Store::open(engine.clone());
        let written = engine.unflushed_batches() > 0;
        assert_eq!(opened.is_err(), written);
    }
    import.finish().unwrap();
    assert_eq!(engine.unflushed_batches(), 0);
    engine
}

fn all_rows(rows: &MemSnapshot, family: Family) -> Vec<(Vec<u8>, Vec<u8>)> {
    use crate::Read;
    let mut cursor = rows.scan(family, b"", None).unwrap();
    let mut found = Vec::new();
    while cursor.is_valid() {
        found.push((cursor.key().to_vec(), cursor.value().to_vec()));
        cursor.next().unwrap();
    }
    found
}

/// The keys that a branch puts; `None` when it may put one twice. The two branches of a nested transaction may put the
/// same key, because only one of them runs.
fn distinct_put_keys(ops: &[RequestOp]) -> Option<BTreeSet<&Bytes>> {
    let mut keys = BTreeSet::new();
    for op in ops {
        let op_keys = match op.request.as_ref().unwrap() {
            Request::RequestPut(put) => BTreeSet::from([&put.key]),
            Request::RequestTxn(txn) => {
                &distinct_put_keys(&txn.success)? | &distinct_put_keys(&txn.failure)?
            }
            _ => continue,
        };
        if !keys.is_disjoint(&op_keys) {
            return None;
        }
        keys.extend(op_keys);
    }
    Some(keys)
}

/// Evaluates a compare on the model. It must hold for all keys of its range. For a missing key, the revisions, version
/// and lease are 0, and a compare of values is false.
fn is_compare_true(model: &Model, compare: &Compare) -> bool {
    let kvs = model.live_key_values(&compare.key, &compare.range_end, i64::MAX);
    let is_true_for = |kv: &KeyValue| {
        let order = match compare.target_union.as_ref().unwrap() {
            TargetUnion::Version(n) => kv.version.cmp(n),
            TargetUnion::CreateRevision(n) => kv.create_revision.cmp(n),
            TargetUnion::ModRevision(n) => kv.mod_revision.cmp(n),
            TargetUnion::Value(value) => kv.value.cmp(value),
            TargetUnion::Lease(n) => kv.lease.cmp(n),
        };
        match compare.result() {
            CompareResult::Equal => order.is_eq(),
            CompareResult::Greater => order.is_gt(),
            CompareResult::Less => order.is_lt(),
            CompareResult::NotEqual => order.is_ne(),
        }
    };
    if kvs.is_empty() {
        return compare.target() != CompareTarget::Value && is_true_for(&KeyValue::default());
    }
    kvs.iter().all(is_true_for)
}

/// The checks that etcd runs before a transaction writes anything. `deleted` collects the ranges deleted so far.
fn validate_txn(
    before: &Model,
    request: &TxnRequest,
    deleted: &mut Vec<(Bytes, Bytes)>,
) -> Result<(), Error> {
    let succeeded = request
        .compare
        .iter()
        .all(|compare| is_compare_true(before, compare));
    for op in if succeeded {
        &request.success
    } else {
        &request.failure
    } {
        match op.request.as_ref().unwrap() {
            Request::RequestRange(range) if range.revision != 0 => {
                if range.revision > before.revision {
                    return Err(Error::FutureRevision);
                }
                if range.revision < before.compacted {
                    return Err(Error::Compacted);
                }
            }
            Request::RequestPut(put) => {
                if put.lease != 0 && !before.leases.contains(&put.lease) {
                    return Err(Error::LeaseNotFound);
                }
                if put.ignore_value || put.ignore_lease {
                    let is_deleted = deleted
                        .iter()
                        .any(|(key, end)| is_in_range(&put.key, key, end));
                    if is_deleted || before.version_at(&put.key, i64::MAX).is_none() {
                        return Err(Error::KeyNotFound);
                    }
                }
            }
            Request::RequestDeleteRange(delete) => {
                deleted.push((delete.key.clone(), delete.range_end.clone()));
            }
            Request::RequestTxn(txn) => validate_txn(before, txn, deleted)?,
            Request::RequestRange(_) => {}
        }
    }
    Ok(())
}

/// One line for each response, in the format of [`Harness::model_txn`].
fn outline(responses: &[proto::etcdserverpb::ResponseOp]) -> Vec<String> {
    let mut lines = Vec::new();
    for response in responses {
        match response.response.as_ref().unwrap() {
            Response::ResponseRange(inner) => {
                lines.push(format!(
                    "range {:?} {} {}",
                    inner.kvs, inner.count, inner.more
                ));
            }
            Response::ResponsePut(inner) => {
                let revision = inner.header.as_ref().unwrap().revision;
                lines.push(format!("put {:?} {revision}", inner.prev_kv));
            }
            Response::ResponseDeleteRange(inner) => {
                let revision = inner.header.as_ref().unwrap().revision;
                lines.push(format!("delete {} {revision}", inner.deleted));
            }
            Response::ResponseTxn(inner) => lines.extend(outline(&inner.responses)),
        }
    }
    lines
}

/// etcd's own test suite relies on this order.
#[test]
fn sort_ties_stay_in_key_order() {
    let mut store = Store::open(Arc::new(MemEngine::default())).unwrap();
    let mut writer = store.begin();
    // "b" gets version 2. "a" and "c" tie at version 1.
    for key in ["a", "b", "c", "b"] {
        let request = PutRequest {
            key: key.into(),
            ..PutRequest::default()
        };
        writer.put(&request).unwrap();
    }
    let view = writer.commit().unwrap().view;
    for (order, expected) in [(SortOrder::Ascend, "acb"), (SortOrder::Descend, "bac")] {
        let request = RangeRequest {
            key: Bytes::from_static(&[0]),
            range_end: Bytes::from_static(&[0]),
            sort_order: order as i32,
            sort_target: SortTarget::Version as i32,
            ..RangeRequest::default()
        };
        let found = view.range(&request).unwrap().kvs;
        let keys: Vec<&[u8]> = found.iter().map(|kv| &kv.key[..]).collect();
        assert_eq!(keys.concat(), expected.as_bytes(), "{order:?}");
    }
}

/// A damaged history row may name its own revision as the superseded one. A read must report that, and not loop
/// forever.
#[test]
fn self_superseding_change_is_damage() {
    let engine = Arc::new(MemEngine::default());
    let mut store = Store::open(Arc::clone(&engine)).unwrap();
    let request = PutRequest {
        key: "a".into(),
        ..PutRequest::default()
    };
    for _ in 0..2 {
        let mut writer = store.begin();
        writer.put(&request).unwrap();
        writer.commit().unwrap();
    }
    // The puts have the revisions 2 and 3. Make the history row of the second say that it superseded itself.
    let change = Revision { main: 3, sub: 0 };
    let superseded = rows::Superseded {
        revision: change,
        row_bytes: 1,
    };
    let mut batch = WriteBatch::default();
    let row = rows::encode_superseded(superseded);
    batch.put(Family::History, rows::history_key(b"a", change), row);
    engine.write(batch).unwrap();
    let view = Store::open(engine).unwrap().view();
    let read = view.history(Revision::start(2), usize::MAX, |_, _| {
        crate::Selection::EventWithPrevious
    });
    assert!(matches!(read, Err(Error::Damaged(_))), "{read:?}");
}

/// The pre-encoded response equals the plain one. The range needs several reads of family `key`, and mixes values that
/// are inline in family `cur` with values that are not.
#[test]
fn framed_range_matches_plain_range() {
    let mut store = Store::open(Arc::new(MemEngine::default())).unwrap();
    let put = |store: &mut Store<MemEngine>, key: usize, value_bytes: usize| {
        let request = PutRequest {
            key: format!("{key:04}").into(),
            value: vec![7; value_bytes].into(),
            ..PutRequest::default()
        };
        let mut writer = store.begin();
        writer.put(&request).unwrap();
        writer.commit().unwrap();
    };

    // Two keys in five get a value that is too long to be inline. Then every third key is overwritten.
    for key in 0..1500 {
        put(&mut store, key, if key % 5 < 2 { 1200 } else { 10 });
    }
    let old = store.view().revision();
    for key in (0..1500).step_by(3) {
        put(&mut store, key, 20);
    }

    let view = store.view();
    // (revision, limit): 0 means the current revision, and no limit.
    for (revision, limit) in [
        (0, 0),
        (old, 0),
        (0, 700),
        (old, 700),
        (0, 1500),
        (old, 1499),
    ] {
        let request = RangeRequest {
            key: Bytes::from_static(&[0]),
            range_end: Bytes::from_static(&[0]),
            revision,
            limit,
            ..RangeRequest::default()
        };
        let plain = view.range(&request).unwrap();
        let framed = view.range_framed(&request, ReadBudget::default()).unwrap();
        let returned_count = if limit == 0 { 1500 } else { limit };
        assert_eq!(
            (framed.kvs.count() as i64, framed.count),
            (returned_count, 1500)
        );
        assert_eq!(framed.more, returned_count < 1500);
        assert_eq!(framed, plain.into(), "{revision} {limit}");
    }
}

/// A guess must not refuse a response that fits, and neither must the memory of a past list's keys.
#[test]
fn range_that_fits_its_budget_is_answered() {
    const KEYS: usize = 100;
    let mut store = Store::open(Arc::new(MemEngine::default())).unwrap();
    let mut put_all = |value_bytes: fn(usize) -> usize| {
        let mut writer = store.begin();
        for key in 0..KEYS {
            let request = PutRequest {
                key: format!("{key:02}").into(),
                value: vec![7; value_bytes(key)].into(),
                ..PutRequest::default()
            };
            writer.put(&request).unwrap();
        }
        writer.commit().unwrap();
        store.view()
    };
    let past = put_all(|_| 0).revision();
    let view = put_all(|key| if key < 20 { 5000 } else { 0 });

    for revision in [past, 0] {
        let request = RangeRequest {
            key: Bytes::from_static(&[0]),
            range_end: Bytes::from_static(&[0]),
            revision,
            ..RangeRequest::default()
        };
        let expected = framed::RangeResponse::from(view.range(&request).unwrap());
        let bytes = expected.kvs.byte_len();
        let within = |bytes| view.range_framed(&request, ReadBudget::new(bytes));
        assert_eq!(within(2 * bytes), Ok(expected));
        assert_eq!(within(bytes / 2), Err(Error::TooLong));
    }
}

/// Compacts as the server does: all steps are read from one snapshot, and requests are applied between them.
#[test]
fn sweep_may_read_its_starting_snapshot() {
    for seed in 0..20 {
        let mut harness = Harness::new(seed);
        for _ in 0..4 {
            (0..10).for_each(|_| harness.apply_random_batch());
            harness.compact();
            while let Some(mut sweep) = harness.store.begin_sweep() {
                let view = harness.store.view();
                loop {
                    let step = sweep.read_step(view.snapshot()).unwrap();
                    harness.apply_random_batch();
                    let progress = harness.store.apply_sweep(step).unwrap();
                    harness.store.view().check().unwrap();
                    if progress != CompactionProgress::More {
                        break;
                    }
                }
            }
            harness.finish_compaction();
        }
    }
}

/// Whether the index of changes reaches back to the compacted revision.
fn has_complete_index(view: &View<MemSnapshot>) -> bool {
    view.change_index.start(view.compacted).main == view.compacted + 1
}

/// A sweep reads only the versions near a tombstone. After a restart the tombstones' positions are lost, so the
/// repeated sweep reads all versions.
#[test]
fn sweep_skips_versions_unless_repeated() {
    const KEYS: usize = 100;
    let [steps_without_restart, steps_with_restart] = [false, true].map(|is_restarted| {
        let engine = Arc::new(MemEngine::default());
        let mut store = Store::open(engine.clone()).unwrap();
        let mut writer = store.begin();
        for key in 0..KEYS {
            // In tests a sweep step reads 1000 bytes, so reading each value takes one step.
            let request = PutRequest {
                key: key.to_string().into(),
                value: vec![0; 1000].into(),
                ..PutRequest::default()
            };
            writer.put(&request).unwrap();
            if key == KEYS / 2 {
                let request = DeleteRangeRequest {
                    key: "0".into(),
                    ..DeleteRangeRequest::default()
                };
                writer.delete_range(&request).unwrap();
            }
        }

        writer.compact(KEYS as i64).unwrap();
        writer.commit().unwrap();
        // Only the steps that read versions are to be counted, so the chunks of the index go first.
        let mut batch = WriteBatch::default();
        for (key, _) in all_rows(store.view().snapshot(), Family::ChangeIndex) {
            if Revision::from_packed_bytes(&key[1..]).is_some() {
                batch.delete(Family::ChangeIndex, key);
            }
        }
        engine.write(batch).unwrap();
        store.renew_snapshot().unwrap();

        // This step deletes the history of key "0", which is the only hint at its tombstone.
        store.compaction_step().unwrap();
        if is_restarted {
            store = Store::open(engine).unwrap();
        }

        let steps = std::iter::repeat_with(|| store.compaction_step().unwrap())
            .take_while(|step| *step != CompactionProgress::Idle)
            .count();
        assert_eq!(
            all_rows(store.view().snapshot(), Family::Key).len(),
            KEYS - 1
        );
        steps
    });

    // Without a restart most values are skipped. With one, each value takes a step.
    assert!(steps_without_restart < KEYS / 4, "{steps_without_restart}");
    assert!(steps_with_restart > KEYS, "{steps_with_restart}");
}

#[test]
fn store_matches_the_model() {
    let mut batches_in_parts = 0;
    // Seed 533 is a regression case, in which a transaction put one key twice.
    for seed in (0..60).chain([533]) {
        let mut harness = Harness::new(seed);
        // Every third seed writes a deletion of one or a few keys in parts.
        if seed % 3 == 1 {
            harness.max_part_bytes = 1 + 30 * seed as usize;
        }
        for _ in 0..60 {
            match harness.rng.random_range(0..24) {
                0..14 => harness.apply_random_batch(),
                14..16 => harness.compact(),
                16 => {
                    harness.store.compaction_step().unwrap();
                }
                17 | 18 => harness.finish_compaction(),
                19 => harness.restart_with_index(),
                20 => harness.import_interrupted(),
                21 => harness.roll_back_and_upgrade(),
                _ => harness.import(),
            }
        }
        harness.finish_compaction();
        batches_in_parts += harness.batches_in_parts;
    }
    assert!(batches_in_parts > 50, "{batches_in_parts}");
}

fn put_key_k(writer: &mut Writer<'_, MemEngine>, value: &'static str) {
    let request = PutRequest {
        key: "k".into(),
        value: value.into(),
        ..PutRequest::default()
    };
    writer.put(&request).unwrap();
}

#[test]
fn dropped_batch_leaves_no_cached_version() {
    let mut store = Store::open(Arc::new(MemEngine::default())).unwrap();
    for (value, is_committed) in [("1", true), ("dropped", false), ("2", true)] {
        let mut writer = store.begin();
        put_key_k(&mut writer, value);
        if is_committed {
            writer.commit().unwrap();
        }
    }
    let view = store.view();
    assert_eq!(view.reader().current(b"k").unwrap().unwrap().kv.version, 2);
    view.check().unwrap();
}

/// The events of a batch have their previous values, even if the same batch compacts those versions away.
#[test]
fn previous_values_survive_compaction_in_same_batch() {
    let mut store = Store::open(Arc::new(MemEngine::default())).unwrap();
    let mut writer = store.begin();
    put_key_k(&mut writer, "1");
    writer.commit().unwrap();
    let mut writer = store.begin();
    put_key_k(&mut writer, "2");
    put_key_k(&mut writer, "3");
    // Revision 4 is the put of "3".
    writer.compact(4).unwrap();
    let committed = writer.commit().unwrap();
    while store.compaction_pending() {
        store.compaction_step().unwrap();
    }
    let previous = |revisions: Vec<RevisionEvents>| -> Vec<_> {
        let events = revisions.into_iter().flat_map(|revision| revision.events);
        let value = |kv: Bytes| crate::reader::decode_kv(&kv).unwrap().value;
        events.map(|event| event.prev.map(value)).collect()
    };
    let with_previous = committed.changes.events(&committed.view).unwrap();
    assert_eq!(
        previous(with_previous),
        [Some("1".into()), Some("2".into())]
    );
    assert_eq!(
        previous(committed.changes.events_without_previous()),
        [None, None]
    );
}

/// Uses so many keys that the buckets of family `count` split and merge. Puts then learn from the buckets' cached key
/// lists whether their key is new.
#[test]
fn puts_find_keys_after_splits_and_merges() {
    let mut rng = StdRng::seed_from_u64(3);
    let mut store = Store::open(Arc::new(MemEngine::default())).unwrap();
    let mut committed_versions = BTreeMap::<Bytes, i64>::new();
    let key_of = |n: u16| Bytes::copy_from_slice(&n.to_be_bytes());
    let mut cached_lists = 0;
    for round in 1..400 {
        let keys: Vec<_> = (0..60).map(|_| key_of(rng.random_range(0..3000))).collect();
        store
            .prefetch(keys[..20].iter().map(|key| &key[..]).collect())
            .unwrap();

        let mut writer = store.begin();
        let mut expected_versions = committed_versions.clone();
        if round % 5 == 0 {
            let from = rng.random_range(0..3000);
            let deleted = key_of(from)..key_of(from + 400);
            expected_versions.retain(|key, _| !deleted.contains(key));
            let delete = DeleteRangeRequest {
                key: deleted.start,
                range_end: deleted.end,
                prev_kv: false,
            };
            writer.delete_range(&delete).unwrap();
        }

        for key in keys {
            *expected_versions.entry(key.clone()).or_default() += 1;
            writer
                .put(&PutRequest {
                    key,
                    ..PutRequest::default()
                })
                .unwrap();
        }
        if round % 75 == 0 {
            // Drop the batch without a commit. The caches must not keep its changes.
            continue;
        }

        let all = RangeRequest {
            key: key_of(0),
            range_end: key_of(u16::MAX),
            ..RangeRequest::default()
        };
        let found = writer.range(&all).unwrap().kvs;
        committed_versions = found.into_iter().map(|kv| (kv.key, kv.version)).collect();
        assert_eq!(committed_versions, expected_versions);

        let counts = writer.commit().unwrap().view.counts;
        assert_eq!(counts.total(), committed_versions.len() as u64);
        cached_lists += counts
            .buckets()
            .filter(|(first, _)| store.bucket_keys.get(first).is_some())
            .count();
    }

    // The test proves nothing unless the cache was in use.
    assert!(cached_lists > 1000, "{cached_lists}");
}
