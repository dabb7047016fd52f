//! A small model of etcd's keys, with their full history.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use bytes::Bytes;

use crate::{
    Base, Compare, Comparison, Event, EventKind, KeyRange, KeyValue, Request, ResponseKind, Target,
    Txn, TxnOp, TxnResult,
};

/// The state of a key from `revision` until its next change.
struct Version {
    revision: i64,
    /// `None` if the key was deleted at this revision.
    kv: Option<KeyValue>,
}

/// The keys at every revision.
#[derive(Default)]
pub(crate) struct Model {
    /// The versions of each key, oldest first.
    keys: BTreeMap<Bytes, Vec<Version>>,
    /// For each lease ID, all keys that were ever attached to it.
    keys_by_lease: HashMap<i64, BTreeSet<Bytes>>,
}

impl Model {
    pub fn new(base: &Base) -> Self {
        let mut model = Self::default();
        for kv in &base.kvs {
            model.add_version(kv.key.clone(), base.revision, Some(kv.clone()));
        }
        model
    }

    /// Applies the next event of the log.
    pub fn push(&mut self, event: &Event) {
        let kv = match event.kind {
            EventKind::Put => Some(event.kv.clone()),
            EventKind::Delete => None,
        };
        self.add_version(event.kv.key.clone(), event.kv.mod_revision, kv);
    }

    fn add_version(&mut self, key: Bytes, revision: i64, kv: Option<KeyValue>) {
        if let Some(kv) = kv.as_ref().filter(|kv| kv.lease != 0) {
            self.keys_by_lease
                .entry(kv.lease)
                .or_default()
                .insert(key.clone());
        }
        let versions = self.keys.entry(key).or_default();
        versions.push(Version { revision, kv });
    }

    /// The latest state of a key.
    pub fn newest(&self, key: &[u8]) -> Option<&KeyValue> {
        self.get(key, i64::MAX)
    }

    /// A key at a revision.
    pub fn get(&self, key: &[u8], revision: i64) -> Option<&KeyValue> {
        value_at(self.keys.get(key)?, revision)
    }

    /// The keys of a range at a revision, in order.
    pub fn range(&self, keys: &KeyRange, revision: i64) -> Vec<&KeyValue> {
        if keys.is_single_key() {
            return self.get(&keys.key, revision).into_iter().collect();
        }
        let keys_from_start = self.keys.range(keys.key.clone()..);
        keys_from_start
            .take_while(|(key, _)| keys.contains(key))
            .filter_map(|(_, versions)| value_at(versions, revision))
            .collect()
    }

    /// The keys that are attached to a lease at a revision, in order.
    pub fn attached_keys(&self, lease: i64, revision: i64) -> Vec<&KeyValue> {
        self.keys_by_lease
            .get(&lease)
            .into_iter()
            .flatten()
            .filter_map(|key| self.get(key, revision))
            .filter(|kv| kv.lease == lease)
            .collect()
    }

    /// Runs a request on the state at `revision_before`, and leaves the model unchanged. Returns the response and the
    /// events that etcd would produce.
    pub fn execute(&self, request: &Request, revision_before: i64) -> (ResponseKind, Vec<Event>) {
        let mut execution = Execution {
            model: self,
            revision_before,
            changed: BTreeMap::new(),
            events: Vec::new(),
        };
        let kind = execution.run_request(request);
        (kind, execution.events)
    }
}

/// The newest of a key's versions at or before `revision`; `None` if the key did not exist then.
fn value_at(versions: &[Version], revision: i64) -> Option<&KeyValue> {
    let count = versions.partition_point(|version| version.revision <= revision);
    versions[..count].last()?.kv.as_ref()
}

/// A request that is being executed. Its changes are kept here, on top of the model's state at `revision_before`.
struct Execution<'a> {
    model: &'a Model,
    revision_before: i64,
    /// The keys that the request has changed so far; `None` marks a deletion.
    changed: BTreeMap<Bytes, Option<KeyValue>>,
    events: Vec<Event>,
}

impl Execution<'_> {
    fn run_request(&mut self, request: &Request) -> ResponseKind {
        match request {
            Request::Range {
                keys,
                limit,
                revision,
                count_only,
                ..
            } => self.range(keys, *limit, *revision, *count_only),
            Request::Put {
                key,
                value,
                lease,
                prev_kv,
            } => self.put(key, value, *lease, *prev_kv),
            Request::Delete { keys, prev_kv } => self.delete(keys, *prev_kv),
            Request::Txn(txn) => self.txn(txn),
            Request::LeaseRevoke { id } => {
                for kv in self.model.attached_keys(*id, self.revision_before) {
                    self.remove(kv.clone());
                }
                ResponseKind::Nothing
            }
            Request::Compact { .. } | Request::LeaseGrant { .. } => ResponseKind::Nothing,
        }
    }

    /// The keys of a range as the request sees them, including its own earlier changes.
    fn current_kvs(&self, keys: &KeyRange) -> Vec<KeyValue> {
        let mut kvs: BTreeMap<&[u8], &KeyValue> = self
            .model
            .range(keys, self.revision_before)
            .into_iter()
            .map(|kv| (&kv.key[..], kv))
            .collect();
        for (key, kv) in self.changed.iter().filter(|(key, _)| keys.contains(key)) {
            match kv {
                Some(kv) => kvs.insert(key, kv),
                None => kvs.remove(&key[..]),
            };
        }
        kvs.into_values().cloned().collect()
    }

    fn range(&self, keys: &KeyRange, limit: i64, revision: i64, count_only: bool) -> ResponseKind {
        let is_past_revision = (1..=self.revision_before).contains(&revision);
        let mut kvs: Vec<KeyValue> = if is_past_revision {
            self.model
                .range(keys, revision)
                .into_iter()
                .cloned()
                .collect()
        } else {
            self.current_kvs(keys)
        };

        // As in etcd, `count` covers the whole range, whatever the limit is.
        let count = kvs.len() as i64;
        if count_only {
            kvs.clear();
        }
        let more = limit > 0 && kvs.len() as i64 > limit;
        if more {
            kvs.truncate(limit as usize);
        }
        ResponseKind::Range { kvs, more, count }
    }

    fn put(&mut self, key: &Bytes, value: &Bytes, lease: i64, prev_kv: bool) -> ResponseKind {
        let previous_kv = self.current_kvs(&KeyRange::one(key.clone())).pop();
        let revision = self.revision_before + 1;
        let kv = KeyValue {
            key: key.clone(),
            value: value.clone(),
            create_revision: previous_kv
                .as_ref()
                .map_or(revision, |kv| kv.create_revision),
            mod_revision: revision,
            version: previous_kv.as_ref().map_or(1, |kv| kv.version + 1),
            lease,
        };
        self.changed.insert(key.clone(), Some(kv.clone()));
        self.events.push(Event {
            kind: EventKind::Put,
            kv,
            prev: previous_kv.clone(),
        });
        ResponseKind::Put {
            prev: previous_kv.filter(|_| prev_kv),
        }
    }

    fn delete(&mut self, keys: &KeyRange, prev_kv: bool) -> ResponseKind {
        let kvs = self.current_kvs(keys);
        for kv in &kvs {
            self.remove(kv.clone());
        }
        ResponseKind::Delete {
            deleted: kvs.len() as i64,
            prev_kvs: if prev_kv { kvs } else { Vec::new() },
        }
    }

    fn remove(&mut self, kv: KeyValue) {
        self.changed.insert(kv.key.clone(), None);
        self.events.push(Event {
            kind: EventKind::Delete,
            kv: KeyValue {
                key: kv.key.clone(),
                mod_revision: self.revision_before + 1,
                ..KeyValue::default()
            },
            prev: Some(kv),
        });
    }

    fn txn(&mut self, txn: &Txn) -> ResponseKind {
        // Every key in a comparison's range must pass. A range without any keys is compared like one missing key.
        let succeeded = txn.compares.iter().all(|compare| {
            let kvs = self.current_kvs(&compare.keys);
            match &kvs[..] {
                [] => passes_compare(compare, None),
                kvs => kvs.iter().all(|kv| passes_compare(compare, Some(kv))),
            }
        });
        let ops = if succeeded { &txn.then } else { &txn.otherwise };
        let execute = |op: &TxnOp| match op {
            TxnOp::Range {
                keys,
                limit,
                revision,
                count_only,
            } => self.range(keys, *limit, *revision, *count_only),
            TxnOp::Put {
                key,
                value,
                lease,
                prev_kv,
            } => self.put(key, value, *lease, *prev_kv),
            TxnOp::Delete { keys, prev_kv } => self.delete(keys, *prev_kv),
        };
        let responses = ops.iter().map(execute).collect();
        ResponseKind::Txn(TxnResult {
            succeeded,
            responses,
        })
    }
}

/// Whether a key passes a comparison. A missing key counts as all zeros, and has no value.
pub(crate) fn passes_compare(compare: &Compare, kv: Option<&KeyValue>) -> bool {
    let compare_field =
        |read_field: fn(&KeyValue) -> i64, target: &i64| kv.map_or(0, read_field).cmp(target);
    let ordering = match &compare.target {
        Target::Value(value) => match kv {
            Some(kv) => kv.value.cmp(value),
            None => return false,
        },
        Target::Version(target) => compare_field(|kv| kv.version, target),
        Target::CreateRevision(target) => compare_field(|kv| kv.create_revision, target),
        Target::ModRevision(target) => compare_field(|kv| kv.mod_revision, target),
        Target::Lease(target) => compare_field(|kv| kv.lease, target),
    };
    match compare.comparison {
        Comparison::Equal => ordering.is_eq(),
        Comparison::NotEqual => ordering.is_ne(),
        Comparison::Greater => ordering.is_gt(),
        Comparison::Less => ordering.is_lt(),
    }
}
