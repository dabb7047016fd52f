//! Request validation: etcd's static checks, in etcd's order.

use std::collections::{BTreeMap, HashSet};

use proto::etcdserverpb::{
    DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest,
    range_request::{SortOrder, SortTarget},
    request_op::Request,
};
use state::Error;

/// The default of `--max-txn-ops`.
const DEFAULT_MAX_OPS: usize = 128;

/// The most comparisons and operations of a transaction together with all nested ones. etcd limits only each path, so
/// three levels can have 300,000. This admits all that etcd does with one level of nesting.
pub(crate) fn max_total_operations(max_ops: usize) -> usize {
    let max_ops = max_ops.max(DEFAULT_MAX_OPS);
    max_ops.saturating_mul(max_ops).saturating_mul(2)
}

/// Validates a range request.
///
/// # Errors
/// The first check that fails.
pub fn validate_range(request: &RangeRequest) -> Result<(), Error> {
    if request.key.is_empty() {
        return Err(Error::EmptyKey);
    }
    let is_order_valid = SortOrder::try_from(request.sort_order).is_ok();
    if is_order_valid && SortTarget::try_from(request.sort_target).is_ok() {
        Ok(())
    } else {
        Err(Error::InvalidSortOption)
    }
}

/// Validates a put request.
///
/// # Errors
/// The first check that fails.
pub fn validate_put(request: &PutRequest) -> Result<(), Error> {
    if request.key.is_empty() {
        return Err(Error::EmptyKey);
    }
    if request.ignore_value && !request.value.is_empty() {
        return Err(Error::ValueProvided);
    }
    if request.ignore_lease && request.lease != 0 {
        return Err(Error::LeaseProvided);
    }
    Ok(())
}

/// Validates a delete request.
///
/// # Errors
/// The first check that fails.
pub fn validate_delete_range(request: &DeleteRangeRequest) -> Result<(), Error> {
    if request.key.is_empty() {
        Err(Error::EmptyKey)
    } else {
        Ok(())
    }
}

/// Validates a transaction. `max_ops` limits its operations, and nested transactions share that limit.
///
/// # Errors
/// The first check that fails.
pub fn validate_txn(request: &TxnRequest, max_ops: usize) -> Result<(), Error> {
    check_txn_operations(request, max_ops)?;
    // Collecting the writes of a branch fails if they conflict.
    Writes::from_branch(&request.success)?;
    Writes::from_branch(&request.failure)?;
    Ok(())
}

/// Validates the number of operations and each single operation, also in nested transactions.
fn check_txn_operations(request: &TxnRequest, max_ops: usize) -> Result<(), Error> {
    // Only the longest of `compare`, `success` and `failure` counts. Nested transactions may use the rest of the limit.
    let longest_branch = request.success.len().max(request.failure.len());
    let longest_list = request.compare.len().max(longest_branch);
    let remaining_ops = max_ops.checked_sub(longest_list).ok_or(Error::TooManyOps)?;
    if request.compare.iter().any(|compare| compare.key.is_empty()) {
        return Err(Error::EmptyKey);
    }
    for op in request.success.iter().chain(&request.failure) {
        match &op.request {
            Some(Request::RequestRange(range_op)) => validate_range(range_op)?,
            Some(Request::RequestPut(put_op)) => validate_put(put_op)?,
            Some(Request::RequestDeleteRange(delete_op)) => validate_delete_range(delete_op)?,
            Some(Request::RequestTxn(nested)) => check_txn_operations(nested, remaining_ops)?,
            // etcd returns this odd error for an empty operation.
            None => return Err(Error::KeyNotFound),
        }
    }
    Ok(())
}

/// The keys that a branch writes: no key may be put twice, or put and deleted.
#[derive(Default)]
struct Writes<'a> {
    puts: HashSet<&'a [u8]>,
    deleted_keys: HashSet<&'a [u8]>,
    /// The end of each deleted range, by its start. None overlap, so a put needs one lookup however many there are.
    deleted_ranges: BTreeMap<&'a [u8], &'a [u8]>,
}

impl<'a> Writes<'a> {
    /// Collects the writes of a branch, or fails with `DuplicateKey`. Deletes come first, to check puts against them.
    fn from_branch(branch: &'a [RequestOp]) -> Result<Self, Error> {
        let mut writes = Self::default();
        for op in branch {
            if let Some(Request::RequestDeleteRange(delete)) = &op.request {
                writes.add_delete(&delete.key, &delete.range_end);
            }
        }
        for op in branch {
            if let Some(Request::RequestTxn(nested)) = &op.request {
                writes.add_nested(nested)?;
            }
        }
        for op in branch {
            if let Some(Request::RequestPut(put)) = &op.request {
                writes.add_put(&put.key)?;
            }
        }
        Ok(writes)
    }

    /// Adds the writes of a nested transaction. Only one of its branches runs, so both may put the same key.
    fn add_nested(&mut self, nested: &'a TxnRequest) -> Result<(), Error> {
        let on_success = Self::from_branch(&nested.success)?;
        let on_failure = Self::from_branch(&nested.failure)?;
        for key in &on_success.puts {
            self.add_put(key)?;
        }
        for key in &on_failure.puts {
            if !on_success.puts.contains(key) {
                self.add_put(key)?;
            }
        }
        for branch in [on_success, on_failure] {
            self.deleted_keys.extend(branch.deleted_keys);
            for (start, end) in branch.deleted_ranges {
                self.add_delete(start, end);
            }
        }
        Ok(())
    }

    /// As in etcd, an end of one zero byte is taken literally here: such a range is empty, so overlaps with it are not
    /// detected.
    fn add_delete(&mut self, mut start: &'a [u8], mut end: &'a [u8]) {
        if end.is_empty() {
            self.deleted_keys.insert(start);
        } else if start < end {
            while let Some((&other_start, &other_end)) =
                self.deleted_ranges.range(..=end).next_back()
                && other_end >= start
            {
                self.deleted_ranges.remove(other_start);
                (start, end) = (start.min(other_start), end.max(other_end));
            }
            self.deleted_ranges.insert(start, end);
        }
    }

    /// Adds a put, or fails with `DuplicateKey` if the branch already puts or deletes its key.
    fn add_put(&mut self, key: &'a [u8]) -> Result<(), Error> {
        let is_duplicate = self.puts.contains(key);
        let range_before = self.deleted_ranges.range(..=key).next_back();
        let is_deleted =
            self.deleted_keys.contains(key) || range_before.is_some_and(|(_, end)| key < *end);
        if is_duplicate || is_deleted {
            return Err(Error::DuplicateKey);
        }
        self.puts.insert(key);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    const MAX_OPS: usize = 3;

    fn put_op(key: &str) -> RequestOp {
        RequestOp {
            request: Some(Request::RequestPut(PutRequest {
                key: Bytes::copy_from_slice(key.as_bytes()),
                ..PutRequest::default()
            })),
        }
    }

    fn delete_op(key: &str, end: &str) -> RequestOp {
        RequestOp {
            request: Some(Request::RequestDeleteRange(DeleteRangeRequest {
                key: Bytes::copy_from_slice(key.as_bytes()),
                range_end: Bytes::copy_from_slice(end.as_bytes()),
                ..DeleteRangeRequest::default()
            })),
        }
    }

    fn nested_txn_op(success: Vec<RequestOp>, failure: Vec<RequestOp>) -> RequestOp {
        RequestOp {
            request: Some(Request::RequestTxn(TxnRequest {
                success,
                failure,
                ..TxnRequest::default()
            })),
        }
    }

    #[test]
    fn invalid_single_requests_are_rejected() {
        let key = Bytes::from_static(b"k");
        // (result of the check, expected result)
        let cases = [
            (
                validate_range(&RangeRequest::default()),
                Err(Error::EmptyKey),
            ),
            (
                validate_range(&RangeRequest {
                    key: key.clone(),
                    sort_order: 3, // The highest valid value is 2.
                    ..RangeRequest::default()
                }),
                Err(Error::InvalidSortOption),
            ),
            (
                validate_range(&RangeRequest {
                    key: key.clone(),
                    sort_target: 5, // The highest valid value is 4.
                    ..RangeRequest::default()
                }),
                Err(Error::InvalidSortOption),
            ),
            (validate_put(&PutRequest::default()), Err(Error::EmptyKey)),
            (
                validate_put(&PutRequest {
                    key: key.clone(),
                    value: key.clone(),
                    ignore_value: true,
                    ..PutRequest::default()
                }),
                Err(Error::ValueProvided),
            ),
            (
                validate_put(&PutRequest {
                    key: key.clone(),
                    lease: 1,
                    ignore_lease: true,
                    ..PutRequest::default()
                }),
                Err(Error::LeaseProvided),
            ),
            (
                validate_put(&PutRequest {
                    key,
                    ignore_value: true,
                    ignore_lease: true,
                    ..PutRequest::default()
                }),
                Ok(()),
            ),
            (
                validate_delete_range(&DeleteRangeRequest::default()),
                Err(Error::EmptyKey),
            ),
        ];
        for (actual, expected) in cases {
            assert_eq!(actual, expected);
        }
    }

    #[test]
    fn put_conflicts_with_exactly_the_keys_of_overlapping_deletes() {
        let keys = ["", "a", "b", "c", "d", "e"];
        let ranges: Vec<_> = keys[1..]
            .iter()
            .flat_map(|start| keys.map(|end| (*start, end)))
            .collect();
        for number in 0..ranges.len().pow(3) {
            let deletes =
                [0, 1, 2].map(|place| ranges[number / ranges.len().pow(place) % ranges.len()]);
            let mut writes = Writes::default();
            for (start, end) in deletes {
                writes.add_delete(start.as_bytes(), end.as_bytes());
            }
            for key in keys {
                let covers = |&(start, end): &(&str, &str)| {
                    (start..end).contains(&key) || (end.is_empty() && start == key)
                };
                let is_refused = writes.add_put(key.as_bytes()).is_err();
                assert_eq!(
                    is_refused,
                    deletes.iter().any(covers),
                    "{key} in {deletes:?}"
                );
            }
        }
    }

    #[test]
    fn invalid_transactions_are_rejected() {
        // The arguments of `check` are the success branch, the failure branch, and the expected result.
        let check = |success: Vec<RequestOp>, failure: Vec<RequestOp>, expected| {
            let request = TxnRequest {
                success,
                failure,
                ..TxnRequest::default()
            };
            assert_eq!(validate_txn(&request, MAX_OPS), expected, "{request:?}");
        };

        // An empty transaction is valid. Four operations exceed `MAX_OPS`. Operations and keys must not be empty.
        let four_times = |op: fn() -> RequestOp| vec![op(), op(), op(), op()];
        check(vec![], vec![], Ok(()));
        check(
            four_times(|| delete_op("a", "")),
            vec![],
            Err(Error::TooManyOps),
        );
        check(vec![RequestOp::default()], vec![], Err(Error::KeyNotFound));
        check(vec![put_op("")], vec![], Err(Error::EmptyKey));

        // A key may be put in both branches, but not twice in one.
        check(vec![put_op("a")], vec![put_op("a")], Ok(()));
        let two_puts_of_one_key = vec![put_op("a"), put_op("a")];
        check(
            two_puts_of_one_key.clone(),
            vec![],
            Err(Error::DuplicateKey),
        );
        check(vec![], two_puts_of_one_key, Err(Error::DuplicateKey));

        // A put conflicts with a delete that covers its key. The end is exclusive. As in etcd, the open end "\0" is
        // compared literally here, so it never conflicts.
        let put_b_and_delete_until = |end| vec![put_op("b"), delete_op("a", end)];
        check(
            put_b_and_delete_until("c"),
            vec![],
            Err(Error::DuplicateKey),
        );
        check(put_b_and_delete_until("b"), vec![], Ok(()));
        check(put_b_and_delete_until("\0"), vec![], Ok(()));
        // Deletes may overlap each other.
        check(
            vec![delete_op("a", "c"), delete_op("b", "")],
            vec![],
            Ok(()),
        );

        // A nested transaction counts toward the limit of its parent.
        let two_puts = || nested_txn_op(vec![put_op("x"), put_op("y")], vec![]);
        check(vec![two_puts()], vec![], Ok(()));
        check(
            vec![two_puts(), delete_op("a", "")],
            vec![],
            Err(Error::TooManyOps),
        );

        // Both branches of a nested transaction may put a key. Its writes still conflict with those of its parent.
        let branches = nested_txn_op(vec![put_op("a")], vec![put_op("a")]);
        check(vec![branches.clone()], vec![], Ok(()));
        check(
            vec![branches, put_op("a")],
            vec![],
            Err(Error::DuplicateKey),
        );
        let inner_delete = nested_txn_op(vec![delete_op("a", "")], vec![]);
        check(
            vec![inner_delete, put_op("a")],
            vec![],
            Err(Error::DuplicateKey),
        );
    }
}
