//! Checks a history whose watch events were not recorded. For each key, it searches for an order of the operations that
//! explains all responses: the algorithm of Wing and Gong, with Lowe's memoization.
//!
//! Responses are compared by value, version and lease, not by their revisions.

use std::collections::{BTreeMap, HashSet};

use bytes::Bytes;

use crate::{
    Compare, KeyRange, KeyValue, Operation, Outcome, Request, ResponseKind, Target, Txn, TxnOp,
    Violation, model::passes_compare,
};

/// The maximum number of memoized states. A search that needs more is aborted.
const MAX_STATES: usize = 1_000_000;

/// Checks that operations on single keys are linearizable. An operation without a response may take effect at any time
/// after its start, or never. Serializable reads are skipped. Returns the number of checked operations.
///
/// # Errors
/// [`Violation::NotLinearizable`]; [`Violation::Unsupported`] for operations on several keys, at old revisions, with
/// comparisons of revisions other than 0, and for leases that have keys; [`Violation::Undecided`] when the search would
/// take too long.
pub fn check_keys(operations: &[Operation]) -> Result<usize, Violation> {
    let mut by_key: BTreeMap<Bytes, Vec<&Operation>> = BTreeMap::new();
    let mut checked = 0;
    for operation in operations {
        if matches!(operation.outcome, Outcome::Refused(_)) {
            continue;
        }
        match key_of(&operation.request) {
            Ok(Some(key)) => by_key.entry(key).or_default().push(operation),
            Ok(None) => continue,
            Err(UnsupportedRequest) => {
                return Err(Violation::Unsupported {
                    operation: format!("{operation:?}"),
                });
            }
        }
        checked += 1;
    }
    for (key, operations) in by_key {
        Search::new(&key, operations).run()?;
    }
    Ok(checked)
}

/// The request spans several keys or depends on revisions, so it cannot be checked key by key.
struct UnsupportedRequest;

/// The only key that a request touches; `None` if the request needs no check.
fn key_of(request: &Request) -> Result<Option<Bytes>, UnsupportedRequest> {
    match request {
        Request::Range {
            serializable: true, ..
        }
        | Request::Compact { .. }
        | Request::LeaseGrant { .. } => Ok(None),
        Request::Range {
            keys, revision: 0, ..
        } => single_key(keys).map(Some),
        Request::Put { key, .. } => Ok(Some(key.clone())),
        Request::Delete { keys, .. } => single_key(keys).map(Some),
        Request::Txn(txn) => key_of_txn(txn),
        Request::Range { .. } | Request::LeaseRevoke { .. } => Err(UnsupportedRequest),
    }
}

fn single_key(keys: &KeyRange) -> Result<Bytes, UnsupportedRequest> {
    if keys.is_single_key() {
        Ok(keys.key.clone())
    } else {
        Err(UnsupportedRequest)
    }
}

/// The only key that a transaction compares, reads or writes; `None` if the transaction is empty.
fn key_of_txn(txn: &Txn) -> Result<Option<Bytes>, UnsupportedRequest> {
    let mut keys = Vec::new();
    for compare in &txn.compares {
        // The search does not track revisions. It only supports a comparison with 0, which tests for existence.
        if let Target::CreateRevision(1..) | Target::ModRevision(1..) = compare.target {
            return Err(UnsupportedRequest);
        }
        keys.push(single_key(&compare.keys)?);
    }
    for op in txn.then.iter().chain(&txn.otherwise) {
        keys.push(match op {
            TxnOp::Range {
                keys, revision: 0, ..
            }
            | TxnOp::Delete { keys, .. } => single_key(keys)?,
            TxnOp::Put { key, .. } => key.clone(),
            TxnOp::Range { .. } => return Err(UnsupportedRequest),
        });
    }
    keys.dedup();
    match keys.len() {
        0 | 1 => Ok(keys.pop()),
        _ => Err(UnsupportedRequest),
    }
}

/// The fields of a key that the search compares. Revisions are left out.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct StoredValue {
    value: Bytes,
    version: i64,
    lease: i64,
}

impl StoredValue {
    fn new(kv: &KeyValue) -> Self {
        Self {
            value: kv.value.clone(),
            version: kv.version,
            lease: kv.lease,
        }
    }

    fn as_kv(&self) -> KeyValue {
        KeyValue {
            value: self.value.clone(),
            // Comparisons only test whether a revision is 0, so any other number serves for an existing key.
            create_revision: 1,
            mod_revision: 1,
            version: self.version,
            lease: self.lease,
            ..KeyValue::default()
        }
    }
}

/// The state of one key; `None` if the key does not exist.
type KeyState = Option<StoredValue>;

/// The operations that are linearized so far, and the resulting state.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct SearchState {
    /// An index into `Search::answered`. All operations before it are linearized.
    first_pending: usize,
    /// The sorted indexes of answered operations after `first_pending` that are linearized already.
    linearized_ahead: Vec<usize>,
    /// The sorted indexes into `Search::unanswered` of the writes that are assumed to have taken effect.
    applied_unanswered: Vec<usize>,
    key_state: KeyState,
}

/// A depth-first search for a linearizable order of the operations on one key.
struct Search<'a> {
    key: &'a Bytes,
    /// Operations that got a response, sorted by start time.
    answered: Vec<&'a Operation>,
    /// Writes that got no response, sorted by start time.
    unanswered: Vec<&'a Operation>,
}

impl<'a> Search<'a> {
    fn new(key: &'a Bytes, mut operations: Vec<&'a Operation>) -> Self {
        operations.sort_by_key(|operation| operation.start);
        let is_answered = |operation: &&Operation| matches!(operation.outcome, Outcome::Done(_));
        let (answered, mut unanswered): (Vec<_>, Vec<_>) =
            operations.into_iter().partition(is_answered);
        // A read without a response changes nothing and has no result to check.
        unanswered.retain(|operation| !matches!(operation.request, Request::Range { .. }));
        Self {
            key,
            answered,
            unanswered,
        }
    }

    fn run(&self) -> Result<(), Violation> {
        let mut furthest_pending_index = 0;
        let mut visited_states = HashSet::new();
        let mut stack = vec![SearchState::default()];
        while let Some(search_state) = stack.pop() {
            if search_state.first_pending == self.answered.len() {
                return Ok(());
            }
            furthest_pending_index = furthest_pending_index.max(search_state.first_pending);
            // Reversed, so that the operation that began first is tried first.
            let successors = self.successors(&search_state);
            for successor in successors.into_iter().rev() {
                if !visited_states.contains(&successor) {
                    visited_states.insert(successor.clone());
                    stack.push(successor);
                }
            }
            if visited_states.len() > MAX_STATES {
                return Err(Violation::Undecided {
                    key: self.key.escape_ascii().to_string(),
                });
            }
        }
        Err(Violation::NotLinearizable {
            key: self.key.escape_ascii().to_string(),
            operations: self.answered.len() + self.unanswered.len(),
            at: format!("{:?}", self.answered[furthest_pending_index]),
        })
    }

    /// The possible next steps: operations that began before the earliest end of any remaining operation.
    fn successors(&self, search_state: &SearchState) -> Vec<SearchState> {
        let mut successors = Vec::new();
        let mut earliest_pending_end = u64::MAX;
        for index in search_state.first_pending..self.answered.len() {
            let operation = self.answered[index];
            if operation.start > earliest_pending_end {
                break;
            }
            let is_linearized = search_state.linearized_ahead.binary_search(&index).is_ok();
            if !is_linearized {
                earliest_pending_end = earliest_pending_end.min(operation.end.unwrap_or(u64::MAX));
                successors.extend(self.state_after(search_state, index));
            }
        }

        // An unanswered write may take effect once. Trying it is only useful if it changes the key.
        for (index, operation) in self.unanswered.iter().enumerate() {
            if operation.start > earliest_pending_end {
                break;
            }
            if let Err(position) = search_state.applied_unanswered.binary_search(&index) {
                let (key_state, _) = execute(&operation.request, &search_state.key_state);
                if key_state != search_state.key_state {
                    let mut successor = search_state.clone();
                    successor.applied_unanswered.insert(position, index);
                    successor.key_state = key_state;
                    successors.push(successor);
                }
            }
        }
        successors
    }

    /// The search state after a completed operation, if its response matches the state of the key.
    fn state_after(&self, search_state: &SearchState, index: usize) -> Option<SearchState> {
        let Outcome::Done(response) = &self.answered[index].outcome else {
            return None;
        };
        let (key_state, expected) = execute(&self.answered[index].request, &search_state.key_state);
        if expected != KeyResponse::new(&response.kind) {
            return None;
        }
        let mut successor = SearchState {
            key_state,
            ..search_state.clone()
        };
        if let Err(position) = successor.linearized_ahead.binary_search(&index) {
            successor.linearized_ahead.insert(position, index);
        }
        // Advance `first_pending` over all operations that are linearized without a gap.
        while successor.linearized_ahead.first() == Some(&successor.first_pending) {
            successor.linearized_ahead.remove(0);
            successor.first_pending += 1;
        }
        Some(successor)
    }
}

/// A response for a single key, without the revisions that the search ignores.
#[derive(Debug, PartialEq, Eq)]
enum KeyResponse {
    Range {
        found: KeyState,
        count: i64,
    },
    Put {
        prev: KeyState,
    },
    Delete {
        deleted: i64,
        prev: KeyState,
    },
    Txn {
        succeeded: bool,
        responses: Vec<KeyResponse>,
    },
    Nothing,
}

impl KeyResponse {
    fn new(kind: &ResponseKind) -> Self {
        match kind {
            ResponseKind::Range { kvs, count, .. } => Self::Range {
                found: kvs.first().map(StoredValue::new),
                count: *count,
            },
            ResponseKind::Put { prev } => Self::Put {
                prev: prev.as_ref().map(StoredValue::new),
            },
            ResponseKind::Delete { deleted, prev_kvs } => Self::Delete {
                deleted: *deleted,
                prev: prev_kvs.first().map(StoredValue::new),
            },
            ResponseKind::Txn(result) => Self::Txn {
                succeeded: result.succeeded,
                responses: result.responses.iter().map(Self::new).collect(),
            },
            ResponseKind::Nothing => Self::Nothing,
        }
    }
}

/// Runs a request on one key. Returns the key's new state and the response that etcd would give.
fn execute(request: &Request, state: &KeyState) -> (KeyState, KeyResponse) {
    let mut state = state.clone();
    let response = match request {
        Request::Range { count_only, .. } => range(*count_only, &state),
        Request::Put {
            value,
            lease,
            prev_kv,
            ..
        } => put(value, *lease, *prev_kv, &mut state),
        Request::Delete { prev_kv, .. } => delete(*prev_kv, &mut state),
        Request::Txn(txn) => {
            let kv = state.as_ref().map(StoredValue::as_kv);
            let passes = |compare: &Compare| passes_compare(compare, kv.as_ref());
            let succeeded = txn.compares.iter().all(passes);
            let ops = if succeeded { &txn.then } else { &txn.otherwise };
            let responses = ops
                .iter()
                .map(|op| match op {
                    TxnOp::Range { count_only, .. } => range(*count_only, &state),
                    TxnOp::Put {
                        value,
                        lease,
                        prev_kv,
                        ..
                    } => put(value, *lease, *prev_kv, &mut state),
                    TxnOp::Delete { prev_kv, .. } => delete(*prev_kv, &mut state),
                })
                .collect();
            KeyResponse::Txn {
                succeeded,
                responses,
            }
        }
        Request::Compact { .. } | Request::LeaseGrant { .. } | Request::LeaseRevoke { .. } => {
            KeyResponse::Nothing
        }
    };
    (state, response)
}

fn range(count_only: bool, state: &KeyState) -> KeyResponse {
    let count = i64::from(state.is_some());
    let found = if count_only { None } else { state.clone() };
    KeyResponse::Range { found, count }
}

fn put(value: &Bytes, lease: i64, prev_kv: bool, state: &mut KeyState) -> KeyResponse {
    let before = state.take();
    *state = Some(StoredValue {
        value: value.clone(),
        version: before.as_ref().map_or(1, |before| before.version + 1),
        lease,
    });
    let prev = if prev_kv { before } else { None };
    KeyResponse::Put { prev }
}

fn delete(prev_kv: bool, state: &mut KeyState) -> KeyResponse {
    let before = state.take();
    let deleted = i64::from(before.is_some());
    let prev = if prev_kv { before } else { None };
    KeyResponse::Delete { deleted, prev }
}
