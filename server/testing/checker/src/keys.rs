//! The check without a log. For each key, it searches for an order of the operations that explains all responses: the
//! algorithm of Wing and Gong, with Lowe's memoization.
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
            Err(()) => {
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

/// The single key of a request; `None` if the request is skipped.
fn key_of(request: &Request) -> Result<Option<Bytes>, ()> {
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
        Request::Range { .. } | Request::LeaseRevoke { .. } => Err(()),
    }
}

fn single_key(keys: &KeyRange) -> Result<Bytes, ()> {
    if keys.is_one() {
        Ok(keys.key.clone())
    } else {
        Err(())
    }
}

fn key_of_txn(txn: &Txn) -> Result<Option<Bytes>, ()> {
    let mut keys = Vec::new();
    for compare in &txn.compares {
        if let Target::CreateRevision(1..) | Target::ModRevision(1..) = compare.target {
            return Err(());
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
            TxnOp::Range { .. } => return Err(()),
        });
    }
    keys.dedup();
    match keys.len() {
        0 | 1 => Ok(keys.pop()),
        _ => Err(()),
    }
}

/// What a key holds.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct Value {
    value: Bytes,
    version: i64,
    lease: i64,
}

impl Value {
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
            // An existing key has non-zero revisions.
            create_revision: 1,
            mod_revision: 1,
            version: self.version,
            lease: self.lease,
            ..KeyValue::default()
        }
    }
}

type State = Option<Value>;

/// The operations that are linearized so far, and the resulting state.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct SearchState {
    /// All completed operations before this index are linearized.
    first: usize,
    /// Linearized completed operations after `first`, in order.
    out_of_order: Vec<usize>,
    /// Linearized operations without a response, in order.
    unknown: Vec<usize>,
    state: State,
}

struct Search<'a> {
    key: &'a Bytes,
    answered: Vec<&'a Operation>,
    unknown: Vec<&'a Operation>,
}

impl<'a> Search<'a> {
    fn new(key: &'a Bytes, mut operations: Vec<&'a Operation>) -> Self {
        operations.sort_by_key(|operation| operation.start);
        let is_answered = |operation: &&Operation| matches!(operation.outcome, Outcome::Done(_));
        let (answered, mut unknown): (Vec<_>, Vec<_>) =
            operations.into_iter().partition(is_answered);
        // A read without a response explains nothing.
        unknown.retain(|operation| !matches!(operation.request, Request::Range { .. }));
        Self {
            key,
            answered,
            unknown,
        }
    }

    fn run(&self) -> Result<(), Violation> {
        let mut furthest = 0;
        let mut seen = HashSet::new();
        let mut stack = vec![SearchState::default()];
        while let Some(search_state) = stack.pop() {
            if search_state.first == self.answered.len() {
                return Ok(());
            }
            furthest = furthest.max(search_state.first);
            // Reversed, so that the operation that began first is tried first.
            let successors = self.successors(&search_state);
            for successor in successors.into_iter().rev() {
                if !seen.contains(&successor) {
                    seen.insert(successor.clone());
                    stack.push(successor);
                }
            }
            if seen.len() > MAX_STATES {
                return Err(Violation::Undecided {
                    key: self.key.escape_ascii().to_string(),
                });
            }
        }
        Err(Violation::NotLinearizable {
            key: self.key.escape_ascii().to_string(),
            operations: self.answered.len() + self.unknown.len(),
            at: format!("{:?}", self.answered[furthest]),
        })
    }

    /// The possible next steps: operations that began before the earliest end of any remaining operation.
    fn successors(&self, search_state: &SearchState) -> Vec<SearchState> {
        let mut successors = Vec::new();
        let mut end = u64::MAX;
        for index in search_state.first..self.answered.len() {
            let operation = self.answered[index];
            if operation.start > end {
                break;
            }
            if search_state.out_of_order.binary_search(&index).is_err() {
                end = end.min(operation.end.unwrap_or(u64::MAX));
                successors.extend(self.state_after(search_state, index));
            }
        }

        for (index, operation) in self.unknown.iter().enumerate() {
            if operation.start > end {
                break;
            }
            if let Err(position) = search_state.unknown.binary_search(&index) {
                let (state, _) = execute(&operation.request, &search_state.state);
                if state != search_state.state {
                    let mut search_state = search_state.clone();
                    search_state.unknown.insert(position, index);
                    search_state.state = state;
                    successors.push(search_state);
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
        let (state, expected) = execute(&self.answered[index].request, &search_state.state);
        if expected != KeyResponse::new(&response.kind) {
            return None;
        }
        let mut search_state = SearchState {
            state,
            ..search_state.clone()
        };
        if let Err(position) = search_state.out_of_order.binary_search(&index) {
            search_state.out_of_order.insert(position, index);
        }
        while search_state.out_of_order.first() == Some(&search_state.first) {
            search_state.out_of_order.remove(0);
            search_state.first += 1;
        }
        Some(search_state)
    }
}

/// A response without revisions.
#[derive(Debug, PartialEq, Eq)]
enum KeyResponse {
    Keys(State, i64),
    Put(State),
    Deleted(i64, State),
    Txn(bool, Vec<KeyResponse>),
    Nothing,
}

impl KeyResponse {
    fn new(kind: &ResponseKind) -> Self {
        match kind {
            ResponseKind::Range { kvs, count, .. } => {
                Self::Keys(kvs.first().map(Value::new), *count)
            }
            ResponseKind::Put { prev } => Self::Put(prev.as_ref().map(Value::new)),
            ResponseKind::Delete { deleted, prevs } => {
                Self::Deleted(*deleted, prevs.first().map(Value::new))
            }
            ResponseKind::Txn(result) => {
                let responses = result.responses.iter().map(Self::new);
                Self::Txn(result.succeeded, responses.collect())
            }
            ResponseKind::Nothing => Self::Nothing,
        }
    }
}

fn execute(request: &Request, state: &State) -> (State, KeyResponse) {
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
            let kv = state.as_ref().map(Value::as_kv);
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
            KeyResponse::Txn(succeeded, responses)
        }
        Request::Compact { .. } | Request::LeaseGrant { .. } | Request::LeaseRevoke { .. } => {
            KeyResponse::Nothing
        }
    };
    (state, response)
}

fn range(count_only: bool, state: &State) -> KeyResponse {
    let count = i64::from(state.is_some());
    KeyResponse::Keys(state.clone().filter(|_| !count_only), count)
}

fn put(value: &Bytes, lease: i64, prev_kv: bool, state: &mut State) -> KeyResponse {
    let before = state.take();
    *state = Some(Value {
        value: value.clone(),
        version: before.as_ref().map_or(1, |before| before.version + 1),
        lease,
    });
    KeyResponse::Put(before.filter(|_| prev_kv))
}

fn delete(prev_kv: bool, state: &mut State) -> KeyResponse {
    let before = state.take();
    KeyResponse::Deleted(i64::from(before.is_some()), before.filter(|_| prev_kv))
}
