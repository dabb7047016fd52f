//! Finds the cause of each logged revision that no acknowledged write created. It must come from an operation without
//! a response, or from an expired lease. Each operation can be the cause of at most one revision.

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
    let mut matcher = CauseMatcher {
        history,
        log,
        seen_revisions,
        unanswered_writers: writers,
        candidates: HashMap::new(),
        revision_by_operation: HashMap::new(),
        expiry_revisions: HashSet::new(),
    };
    let unexplained = (log.base_revision() + 1..=log.last_revision())
        .filter(|revision| !writer_by_revision.contains_key(revision));
    for revision in unexplained {
        if !matcher.find_cause(revision, &mut HashSet::new()) {
            // If a lease that expired too early caused the revision, report that as the more specific violation.
            matcher.check_expiry(revision)?;
            return Err(find_violation(history, log, revision));
        }
    }
    summary.applied_unanswered_writes = matcher.revision_by_operation.len();
    summary.expired = matcher.expiry_revisions.len();
    Ok(())
}

/// The violation for an unexplained revision: either no operation caused it, or a refused one did.
fn find_violation(history: &History, log: &Log<'_>, revision: i64) -> Violation {
    let is_refused = |operation: &Operation| matches!(operation.outcome, Outcome::Refused(_));
    let writers = WritersByKey::new(&history.operations, is_refused);
    let logged_events = log.events_at(revision);
    // Look for a refused write that would have produced exactly the logged events. Such a write changes all of their
    // keys, so it is enough to search the writers of the first.
    let refused_write = writers.for_key(&logged_events[0].kv.key).find(|index| {
        let (_, events) = log
            .model
            .execute(&history.operations[*index].request, revision - 1);
        are_same_events(&events, logged_events)
    });
    match refused_write {
        Some(index) => Violation::RefusedWriteApplied {
            revision,
            operation: format!("{:?}", history.operations[index]),
        },
        None => Violation::InventedWrite {
            revision,
            events: format!("{logged_events:?}"),
        },
    }
}

/// The indexes of operations, grouped by the keys that the operations may change.
struct WritersByKey {
    by_key: HashMap<Bytes, Vec<usize>>,
    /// Range deletes and lease revocations. They may change any key, so they are not in `by_key`.
    any_key_writers: Vec<usize>,
}

impl WritersByKey {
    fn new(operations: &[Operation], is_included: impl Fn(&Operation) -> bool) -> Self {
        let mut writers = Self {
            by_key: HashMap::new(),
            any_key_writers: Vec::new(),
        };
        for (index, operation) in operations.iter().enumerate() {
            if is_included(operation) {
                writers.add(index, &operation.request);
            }
        }
        writers
    }

    /// Adds the operation's `index` to the list of each key that its request may change.
    fn add(&mut self, index: usize, request: &Request) {
        let mut named_keys: Vec<&Bytes> = Vec::new();
        let mut may_write_any_key = false;
        match request {
            Request::Range { .. } | Request::Compact { .. } | Request::LeaseGrant { .. } => {}
            Request::Put { key, .. } => named_keys.push(key),
            Request::Delete { keys, .. } if keys.is_single_key() => named_keys.push(&keys.key),
            Request::Delete { .. } | Request::LeaseRevoke { .. } => may_write_any_key = true,
            Request::Txn(txn) => {
                for op in txn.then.iter().chain(&txn.otherwise) {
                    match op {
                        TxnOp::Range { .. } => {}
                        TxnOp::Put { key, .. } => named_keys.push(key),
                        TxnOp::Delete { keys, .. } if keys.is_single_key() => {
                            named_keys.push(&keys.key)
                        }
                        TxnOp::Delete { .. } => may_write_any_key = true,
                    }
                }
            }
        }
        if may_write_any_key {
            self.any_key_writers.push(index);
            return;
        }
        named_keys.sort_unstable();
        named_keys.dedup();
        for key in named_keys {
            self.by_key.entry(key.clone()).or_default().push(index);
        }
    }

    /// The indexes of all operations that may change `key`.
    fn for_key(&self, key: &Bytes) -> impl Iterator<Item = usize> {
        self.by_key
            .get(key)
            .into_iter()
            .flatten()
            .chain(&self.any_key_writers)
            .copied()
    }
}

/// Matches revisions that no acknowledged write created with operations that got no response, one to one.
struct CauseMatcher<'a> {
    history: &'a History,
    log: &'a Log<'a>,
    seen_revisions: &'a SeenRevisions,
    unanswered_writers: WritersByKey,
    /// A cache: for each revision, the indexes of the operations that could have caused it.
    candidates: HashMap<i64, Vec<usize>>,
    /// The revision that each operation is matched with.
    revision_by_operation: HashMap<usize, i64>,
    /// Revisions at which a lease expired.
    expiry_revisions: HashSet<i64>,
}

impl CauseMatcher<'_> {
    /// Matches a revision with an unanswered operation, or else with a lease expiry. Returns whether it found a cause.
    /// An operation that is already matched is reassigned if its revision has another cause (Kuhn's algorithm).
    fn find_cause(&mut self, revision: i64, visited_operations: &mut HashSet<usize>) -> bool {
        for index in self.candidates(revision) {
            if !visited_operations.insert(index) {
                continue;
            }
            let is_available = match self.revision_by_operation.get(&index).copied() {
                None => true,
                Some(matched_revision) => self.find_cause(matched_revision, visited_operations),
            };
            if is_available {
                self.revision_by_operation.insert(index, revision);
                return true;
            }
        }

        // No operation is available, so only a lease expiry can explain the revision.
        let has_expired =
            self.ended_lease(revision).is_some() && self.check_expiry(revision).is_ok();
        if has_expired {
            self.expiry_revisions.insert(revision);
        }
        has_expired
    }

    /// The indexes of the unanswered operations that would have produced exactly the events of `revision`.
    fn candidates(&mut self, revision: i64) -> Vec<usize> {
        if let Some(candidates) = self.candidates.get(&revision) {
            return candidates.clone();
        }
        let logged_events = self.log.events_at(revision);
        let first_seen_at = self.seen_revisions.first_seen(revision);
        let could_have_caused = |index: &usize| {
            let operation = &self.history.operations[*index];
            // An operation that began after the revision was seen cannot have caused it.
            if operation.start > first_seen_at {
                return false;
            }
            let (_, events) = self.log.model.execute(&operation.request, revision - 1);
            are_same_events(&events, logged_events)
        };
        let candidates: Vec<usize> = self
            .unanswered_writers
            .for_key(&logged_events[0].kv.key)
            .filter(could_have_caused)
            .collect();
        self.candidates.insert(revision, candidates.clone());
        candidates
    }

    /// If `revision` deleted all keys of one lease and changed nothing else, returns the ID of that lease.
    fn ended_lease(&self, revision: i64) -> Option<i64> {
        let logged_events = self.log.events_at(revision);
        let first_event = logged_events.first()?;
        let lease = self.log.model.get(&first_event.kv.key, revision - 1)?.lease;
        let attached = self.log.model.attached_keys(lease, revision - 1);
        let is_whole_lease = lease != 0
            && attached.len() == logged_events.len()
            && attached
                .iter()
                .zip(logged_events)
                .all(|(kv, event)| event.kind == EventKind::Delete && event.kv.key == kv.key);
        is_whole_lease.then_some(lease)
    }

    /// An expired lease must have been granted, and must have lived for its TTL.
    fn check_expiry(&self, revision: i64) -> Result<(), Violation> {
        let Some(lease) = self.ended_lease(revision) else {
            return Ok(());
        };

        // Each grant of this lease ID that was not refused yields (earliest possible expiry time, TTL).
        let expiries = self.history.operations.iter().filter_map(|operation| {
            let may_be_granted = !matches!(operation.outcome, Outcome::Refused(_));
            match operation.request {
                Request::LeaseGrant { id, ttl } if id == lease && may_be_granted => {
                    Some((operation.start.saturating_add(ttl), ttl))
                }
                _ => None,
            }
        });
        let Some((earliest_expiry, ttl)) = expiries.min() else {
            // No grant was recorded. A lease that was granted before the recording began may expire at any time.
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

        let first_seen_at = self.seen_revisions.first_seen(revision);
        // A TTL of 0 means that the recorder does not know the TTL.
        if ttl > 0 && first_seen_at < earliest_expiry {
            Err(Violation::EarlyExpiry {
                lease,
                revision,
                why: format!("seen at {first_seen_at}, not to end before {earliest_expiry}"),
            })
        } else {
            Ok(())
        }
    }
}
