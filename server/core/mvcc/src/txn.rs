//! Transactions: which branch each takes, whether it may run, and its run.
//!
//! As in etcd all compares, also those of nested transactions, look at the state before the
//! transaction, and everything that could fail is checked before the first write.

use std::cmp::Ordering;

use proto::{
    etcdserverpb::{
        Compare, RequestOp, ResponseHeader, ResponseOp, TxnRequest, TxnResponse,
        compare::{CompareResult, CompareTarget, TargetUnion},
        request_op::Request,
        response_op::Response,
    },
    mvccpb::KeyValue,
};

use crate::{
    engine::{Engine, Family, Read},
    error::Error,
    newest::VersionInfo,
    reader::{KeyRange, Reader, decode_kv},
    rows,
    write::Writer,
};

/// The branch that a transaction takes, with those of its nested transactions, in order.
pub(crate) struct BranchPath {
    succeeded: bool,
    nested: Vec<BranchPath>,
}

/// Whether a transaction changes nothing, and so need not go through the log. As in etcd, a nested transaction counts
/// as a change.
pub fn is_read_only(request: &TxnRequest) -> bool {
    let reads = |op: &RequestOp| matches!(op.request, Some(Request::RequestRange(_)));
    request.success.iter().chain(&request.failure).all(reads)
}

/// Whether all its operations are serializable reads. As in etcd, that holds for a transaction without operations,
/// whatever it compares.
pub fn is_serializable(request: &TxnRequest) -> bool {
    let serializable = |op: &RequestOp| match &op.request {
        Some(Request::RequestRange(range)) => range.serializable,
        _ => false,
    };
    request
        .success
        .iter()
        .chain(&request.failure)
        .all(serializable)
}

impl BranchPath {
    /// Evaluates all compares.
    pub fn evaluate<R: Read>(reader: &Reader<'_, R>, request: &TxnRequest) -> Result<Self, Error> {
        let mut succeeded = true;
        for compare in &request.compare {
            if !compare_range(reader, compare)? {
                succeeded = false;
                break;
            }
        }
        let mut nested = Vec::new();
        for op in branch(request, succeeded) {
            if let Some(Request::RequestTxn(txn)) = &op.request {
                nested.push(Self::evaluate(reader, txn)?);
            }
        }
        Ok(Self { succeeded, nested })
    }

    /// Finds any error that the chosen branches would run into, before anything is written.
    pub fn check<R: Read>(
        &self,
        reader: &Reader<'_, R>,
        request: &TxnRequest,
    ) -> Result<(), Error> {
        self.check_ops(reader, request, &mut Vec::new())
    }

    /// `deleted` collects the ranges that earlier operations of the transaction delete.
    fn check_ops<'r, R: Read>(
        &self,
        reader: &Reader<'_, R>,
        request: &'r TxnRequest,
        deleted: &mut Vec<KeyRange<'r>>,
    ) -> Result<(), Error> {
        let mut nested = self.nested.iter();
        for op in branch(request, self.succeeded) {
            match &op.request {
                Some(Request::RequestRange(range)) => match range.revision {
                    0 => {}
                    revision if revision > reader.revision => return Err(Error::FutureRevision),
                    revision if revision < reader.compacted => return Err(Error::Compacted),
                    _ => {}
                },
                Some(Request::RequestPut(put)) => {
                    if put.lease != 0 && !lease_exists(reader.rows, put.lease)? {
                        return Err(Error::LeaseNotFound);
                    }
                    // The put cannot keep the value or lease of a key that this transaction has deleted. etcd's check
                    // for duplicate keys does not reject that if the delete's range end is "\0".
                    let is_deleted = || deleted.iter().any(|keys| keys.contains(&put.key));
                    if (put.ignore_value || put.ignore_lease)
                        && (reader.current(&put.key)?.is_none() || is_deleted())
                    {
                        return Err(Error::KeyNotFound);
                    }
                }
                Some(Request::RequestDeleteRange(delete)) => {
                    deleted.push(KeyRange::new(&delete.key, &delete.range_end));
                }
                Some(Request::RequestTxn(txn)) => {
                    if let Some(path) = nested.next() {
                        path.check_ops(reader, txn, deleted)?;
                    }
                }
                None => {}
            }
        }
        Ok(())
    }

    /// Answers a transaction that only reads.
    pub fn read<R: Read>(
        &self,
        reader: &Reader<'_, R>,
        request: &TxnRequest,
    ) -> Result<TxnResponse, Error> {
        let mut response = self.empty_response();
        for op in branch(request, self.succeeded) {
            if let Some(Request::RequestRange(range)) = &op.request {
                let range = reader.range(range)?;
                response.responses.push(ResponseOp {
                    response: Some(Response::ResponseRange(range)),
                });
            }
        }
        set_revision(&mut response, reader.revision);
        Ok(response)
    }

    /// Runs a transaction that has been checked.
    pub fn run<E: Engine>(
        &self,
        writer: &mut Writer<'_, E>,
        request: &TxnRequest,
    ) -> Result<TxnResponse, Error> {
        let mut response = self.empty_response();
        let mut nested = self.nested.iter();
        for op in branch(request, self.succeeded) {
            let op_response = match &op.request {
                Some(Request::RequestRange(range)) => {
                    Some(Response::ResponseRange(writer.range(range)?))
                }
                Some(Request::RequestPut(put)) => {
                    Some(Response::ResponsePut(writer.put_within_request(put)?))
                }
                Some(Request::RequestDeleteRange(delete)) => Some(Response::ResponseDeleteRange(
                    writer.delete_within_request(delete)?,
                )),
                Some(Request::RequestTxn(txn)) => match nested.next() {
                    Some(path) => Some(Response::ResponseTxn(path.run(writer, txn)?)),
                    // Not reached: `evaluate` made a path for each nested transaction.
                    None => None,
                },
                None => None,
            };
            response.responses.push(ResponseOp {
                response: op_response,
            });
        }
        Ok(response)
    }

    fn empty_response(&self) -> TxnResponse {
        TxnResponse {
            header: Some(ResponseHeader::default()),
            succeeded: self.succeeded,
            responses: Vec::new(),
        }
    }
}

/// Writes the revision of the outermost response.
pub(crate) fn set_revision(response: &mut TxnResponse, revision: i64) {
    response.header.get_or_insert_default().revision = revision;
}

/// Whether family `lease` has the lease.
pub(crate) fn lease_exists<R: Read>(rows: &R, lease: i64) -> Result<bool, Error> {
    Ok(rows.get(Family::Lease, &rows::lease_key(lease))?.is_some())
}

/// The operations that a transaction runs, depending on whether its compares `succeeded`.
fn branch(request: &TxnRequest, succeeded: bool) -> &[RequestOp] {
    if succeeded {
        &request.success
    } else {
        &request.failure
    }
}

/// Whether a compare holds for all keys of its range.
fn compare_range<R: Read>(reader: &Reader<'_, R>, compare: &Compare) -> Result<bool, Error> {
    let keys = KeyRange::new(&compare.key, &compare.range_end);
    let compares_value = compare.target == CompareTarget::Value as i32;
    // The writer's cache has everything but the value, so it can answer without a read.
    if keys.single
        && !compares_value
        && let Some(cached) = reader.version_cache.and_then(|cache| cache.get(keys.lower))
    {
        let kv = cached.map(VersionInfo::to_key_value).unwrap_or_default();
        return Ok(evaluate_compare(compare, &kv));
    }

    // Every member evaluates this while applying, so only one value is in memory at a time, however large the range is.
    // `result` stays `None` if the range has no keys.
    let mut result = None;
    reader.visit_current(keys, |current| {
        let kv = if compares_value && current.inline_kv.is_none() {
            decode_kv(&reader.read_version_row(current.revision)?)?
        } else {
            current.kv
        };
        // The visit stops at the first key for which the compare fails.
        let is_true = evaluate_compare(compare, &kv);
        result = Some(is_true);
        Ok(is_true)
    })?;
    // A missing key has no value, so no comparison of values holds.
    Ok(
        result
            .unwrap_or_else(|| !compares_value && evaluate_compare(compare, &KeyValue::default())),
    )
}

/// Evaluates a comparison. An operand of another kind than the target counts as zero or empty. An unknown target
/// compares as equal, and an unknown operator holds: etcd does the same, and members must agree.
fn evaluate_compare(compare: &Compare, kv: &KeyValue) -> bool {
    let operand = compare.target_union.as_ref();
    let Ok(target) = CompareTarget::try_from(compare.target) else {
        return is_satisfied_by(compare, Ordering::Equal);
    };
    let order = match target {
        CompareTarget::Value => {
            let value = match operand {
                Some(TargetUnion::Value(value)) => &value[..],
                _ => &[],
            };
            kv.value[..].cmp(value)
        }
        CompareTarget::Create => kv.create_revision.cmp(&match operand {
            Some(TargetUnion::CreateRevision(n)) => *n,
            _ => 0,
        }),
        CompareTarget::Mod => kv.mod_revision.cmp(&match operand {
            Some(TargetUnion::ModRevision(n)) => *n,
            _ => 0,
        }),
        CompareTarget::Version => kv.version.cmp(&match operand {
            Some(TargetUnion::Version(n)) => *n,
            _ => 0,
        }),
        CompareTarget::Lease => kv.lease.cmp(&match operand {
            Some(TargetUnion::Lease(n)) => *n,
            _ => 0,
        }),
    };
    is_satisfied_by(compare, order)
}

fn is_satisfied_by(compare: &Compare, order: Ordering) -> bool {
    match CompareResult::try_from(compare.result) {
        Ok(CompareResult::Equal) => order.is_eq(),
        Ok(CompareResult::NotEqual) => order.is_ne(),
        Ok(CompareResult::Greater) => order.is_gt(),
        Ok(CompareResult::Less) => order.is_lt(),
        // etcd treats an unknown operator as true, and all members must agree.
        Err(_) => true,
    }
}
