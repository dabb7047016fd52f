//! Changes that no response accounts for. Each must come from an operation without a response, or from an expired
//! lease. An operation explains at most one change.

use std::collections::{HashMap, HashSet};

use bytes::Bytes;

use crate::{
    EventKind, History, Operation, Outcome, Request, Summary, TxnOp, Violation,
    log::{Log, are_same_events},
    seen_revisions::SeenRevisions,
};

/// Finds the cause of each revision that is in the log and not in `writer_by_revision`.
pub(crate) fn explain(
    history: &History,
    log: &Log<'_>,
    seen_revisions: &SeenRevisions,
    writer_by_revision: &HashMap<i64, usize>,
    summary: &mut Summary,
) -> Result<(), Violation> {
    let has_unknown_outcome = |operation: &Operation| operation.outcome == Outcome::Unknown;
    let writers = WritersByKey::new(&history.operations, has_unknown_outcome);
    let mut matching = Matching {
        history,
        log,
        seen_revisions,
        writers,
        candidates: HashMap::new(),
        matched: HashMap::new(),
        expired: HashSet::new(),
    };
    let unexplained =
        (log.base() + 1..=log.last()).filter(|revision| !writer_by_revision.contains_key(revision));
    for revision in unexplained {
        if !matching.explain(revision, &mut HashSet::new()) {
            // If a lease expired early, report that instead.
            matching.check_expiry(revision)?;
            return Err(find_violation(history, log, revision));
        }
    }
    summary.unknown_done = matching.matched.len();
    summary.expired = matching.expired.len();
    Ok(())
}

/// The violation for an unexplained revision: either no operation caused it, or a refused one did.
fn find_violation(history: &History, log: &Log<'_>, revision: i64) -> Violation {
    let is_refused = |operation: &Operation| matches!(operation.outcome, Outcome::Refused(_));
    let writers = WritersByKey::new(&history.operations, is_refused);
    let logged = log.events_at(revision);
    let refused_write = writers.for_key(&logged[0].kv.key).find(|index| {
        let (_, events) = log
            .model
            .execute(&history.operations[*index].request, revision - 1);
        are_same_events(&events, logged)
    });
    match refused_write {
        Some(index) => Violation::RefusedWriteApplied {
            revision,
            operation: format!("{:?}", history.operations[index]),
        },
        None => Violation::InventedWrite {
            revision,
            events: format!("{logged:?}"),
        },
    }
}

/// Operations by the keys that they may change.
struct WritersByKey {
    by_key: HashMap<Bytes, Vec<usize>>,
    /// Those that may change keys which they do not name.
    range_writers: Vec<usize>,
}

impl WritersByKey {
    fn new(operations: &[Operation], is_included: impl Fn(&Operation) -> bool) -> Self {
        let mut writers = Self {
            by_key: HashMap::new(),
            range_writers: Vec::new(),
        };
        for (index, operation) in operations
            .iter()
            .enumerate()
            .filter(|(_, operation)| is_included(operation))
        {
            writers.add(index, &operation.request);
        }
        writers
    }

    fn add(&mut self, index: usize, request: &Request) {
        let mut named_keys: Vec<&Bytes> = Vec::new();
        let mut writes_range = false;
        match request {
            Request::Range { .. } | Request::Compact { .. } | Request::LeaseGrant { .. } => {}
            Request::Put { key, .. } => named_keys.push(key),
            Request::Delete { keys, .. } if keys.is_one() => named_keys.push(&keys.key),
            Request::Delete { .. } | Request::LeaseRevoke { .. } => writes_range = true,
            Request::Txn(txn) => {
                for op in txn.then.iter().chain(&txn.otherwise) {
                    match op {
                        TxnOp::Range { .. } => {}
                        TxnOp::Put { key, .. } => named_keys.push(key),
                        TxnOp::Delete { keys, .. } if keys.is_one() => named_keys.push(&keys.key),
                        TxnOp::Delete { .. } => writes_range = true,
                    }
                }
            }
        }
        if writes_range {
            self.range_writers.push(index);
            return;
        }
        named_keys.sort_unstable();
        named_keys.dedup();
        for key in named_keys {
            self.by_key.entry(key.clone()).or_default().push(index);
        }
    }

    fn for_key(&self, key: &Bytes) -> impl Iterator<Item = usize> {
        self.by_key
            .get(key)
            .into_iter()
            .flatten()
            .chain(&self.range_writers)
            .copied()
    }
}

/// A one-to-one matching of revisions and operations.
struct Matching<'a> {
    history: &'a History,
    log: &'a Log<'a>,
    seen_revisions: &'a SeenRevisions,
    writers: WritersByKey,
    /// The operations that could have caused each revision.
    candidates: HashMap<i64, Vec<usize>>,
    /// The revision that each operation is matched with.
    matched: HashMap<usize, i64>,
    /// Revisions at which a lease expired.
    expired: HashSet<i64>,
}

impl Matching<'_> {
    /// Finds an operation for a revision. An operation that is already matched is reassigned if its revision can be
    /// matched with another one (Kuhn's algorithm).
    fn explain(&mut self, revision: i64, tried: &mut HashSet<usize>) -> bool {
        for index in self.candidates(revision) {
            if !tried.insert(index) {
                continue;
            }
            let other = self.matched.get(&index).copied();
            if other.is_none_or(|other| self.explain(other, tried)) {
                self.matched.insert(index, revision);
                return true;
            }
        }
        let has_expired =
            self.ended_lease(revision).is_some() && self.check_expiry(revision).is_ok();
        if has_expired {
            self.expired.insert(revision);
        }
        has_expired
    }

    fn candidates(&mut self, revision: i64) -> Vec<usize> {
        if let Some(candidates) = self.candidates.get(&revision) {
            return candidates.clone();
        }
        let logged = self.log.events_at(revision);
        let seen = self.seen_revisions.first_seen(revision);
        let could_have_caused = |index: &usize| {
            let operation = &self.history.operations[*index];
            // An operation that began after the revision was seen cannot have caused it.
            operation.start <= seen && {
                let (_, events) = self.log.model.execute(&operation.request, revision - 1);
                are_same_events(&events, logged)
            }
        };
        let candidates: Vec<usize> = self
            .writers
            .for_key(&logged[0].kv.key)
            .filter(could_have_caused)
            .collect();
        self.candidates.insert(revision, candidates.clone());
        candidates
    }

    /// The lease whose keys, and no others, were all deleted at a revision.
    fn ended_lease(&self, revision: i64) -> Option<i64> {
        let logged = self.log.events_at(revision);
        let first = logged.first()?;
        let before = self.log.model.get(&first.kv.key, revision - 1)?;
        let attached = self.log.model.attached_keys(before.lease, revision - 1);
        let is_whole_lease = before.lease != 0
            && attached.len() == logged.len()
            && attached
                .iter()
                .zip(logged)
                .all(|(kv, event)| event.kind == EventKind::Delete && event.kv.key == kv.key);
        is_whole_lease.then_some(before.lease)
    }

    /// An expired lease must have been granted, and must have lived for its TTL.
    fn check_expiry(&self, revision: i64) -> Result<(), Violation> {
        let Some(lease) = self.ended_lease(revision) else {
            return Ok(());
        };

        let ends = self.history.operations.iter().filter_map(|operation| {
            let may_be_granted = !matches!(operation.outcome, Outcome::Refused(_));
            match operation.request {
                Request::LeaseGrant { id, ttl } if id == lease && may_be_granted => {
                    Some((operation.start.saturating_add(ttl), ttl))
                }
                _ => None,
            }
        });
        let Some((end, ttl)) = ends.min() else {
            // A lease from before the base may expire at any time.
            if self.history.base.kvs.iter().any(|kv| kv.lease == lease) {
                return Ok(());
            }
            return Err(Violation::InventedWrite {
                revision,
                events: format!(
                    "{:?}, and lease {lease} was never granted",
                    self.log.events_at(revision)
                ),
            });
        };

        let seen = self.seen_revisions.first_seen(revision);
        if ttl > 0 && seen < end {
            Err(Violation::EarlyExpiry {
                lease,
                revision,
                why: format!("seen at {seen}, not to end before {end}"),
            })
        } else {
            Ok(())
        }
    }
}
