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

/// Whether it changes nothing and so need not go through the log. A nested transaction counts as a change, as in etcd.
pub fn is_read_only(r: &TxnRequest) -> bool {
    let reads = |op: &RequestOp| matches!(op.request, Some(Request::RequestRange(_)));
    r.success.iter().chain(&r.failure).all(reads)
}

/// Whether all its operations are serializable reads. As in etcd, that holds for a transaction without operations,
/// whatever it compares.
pub fn is_serializable(r: &TxnRequest) -> bool {
    let serializable = |op: &RequestOp| match &op.request {
        Some(Request::RequestRange(range)) => range.serializable,
        _ => false,
    };
    r.success.iter().chain(&r.failure).all(serializable)
}

impl BranchPath {
    /// Evaluates all compares.
    pub fn evaluate<R: Read>(reader: &Reader<'_, R>, r: &TxnRequest) -> Result<Self, Error> {
        let mut succeeded = true;
        for compare in &r.compare {
            if !compare_range(reader, compare)? {
                succeeded = false;
                break;
            }
        }
        let mut nested = Vec::new();
        for op in branch(r, succeeded) {
            if let Some(Request::RequestTxn(txn)) = &op.request {
                nested.push(Self::evaluate(reader, txn)?);
            }
        }
        Ok(Self { succeeded, nested })
    }

    /// Checks everything on the path that could fail.
    pub fn check<R: Read>(&self, reader: &Reader<'_, R>, r: &TxnRequest) -> Result<(), Error> {
        self.check_ops(reader, r, &mut Vec::new())
    }

    fn check_ops<'r, R: Read>(
        &self,
        reader: &Reader<'_, R>,
        r: &'r TxnRequest,
        deleted: &mut Vec<KeyRange<'r>>,
    ) -> Result<(), Error> {
        let mut nested = self.nested.iter();
        for op in branch(r, self.succeeded) {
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
                    // An earlier delete, whose range etcd's static check misses, may remove the key whose value or
                    // lease the put keeps.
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
        r: &TxnRequest,
    ) -> Result<TxnResponse, Error> {
        let mut response = self.response();
        for op in branch(r, self.succeeded) {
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
        r: &TxnRequest,
    ) -> Result<TxnResponse, Error> {
        let mut response = self.response();
        let mut nested = self.nested.iter();
        for op in branch(r, self.succeeded) {
            let answer = match &op.request {
                Some(Request::RequestRange(range)) => {
                    Some(Response::ResponseRange(writer.range(range)?))
                }
                Some(Request::RequestPut(put)) => Some(Response::ResponsePut(writer.put_one(put)?)),
                Some(Request::RequestDeleteRange(delete)) => {
                    Some(Response::ResponseDeleteRange(writer.delete_keys(delete)?))
                }
                Some(Request::RequestTxn(txn)) => match nested.next() {
                    Some(path) => Some(Response::ResponseTxn(path.run(writer, txn)?)),
                    None => None,
                },
                None => None,
            };
            response.responses.push(ResponseOp { response: answer });
        }
        Ok(response)
    }

    fn response(&self) -> TxnResponse {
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

fn branch(r: &TxnRequest, succeeded: bool) -> &[RequestOp] {
    if succeeded { &r.success } else { &r.failure }
}

fn compare_range<R: Read>(reader: &Reader<'_, R>, compare: &Compare) -> Result<bool, Error> {
    let keys = KeyRange::new(&compare.key, &compare.range_end);
    let compares_value = compare.target == CompareTarget::Value as i32;
    if keys.single
        && !compares_value
        && let Some(known) = reader.newest.and_then(|cache| cache.get(keys.lower))
    {
        let kv = known.map(VersionInfo::to_key_value).unwrap_or_default();
        return Ok(compare_key(compare, &kv));
    }

    // Every member does this, so the values of a range must not be in memory together.
    let mut holds = None;
    reader.visit_current(keys, |current| {
        let kv = if compares_value && current.encoded.is_none() {
            decode_kv(&reader.version(current.revision)?)?
        } else {
            current.kv
        };
        Ok(*holds.insert(compare_key(compare, &kv)))
    })?;
    // A missing key has no value, so no comparison of values holds.
    Ok(holds.unwrap_or_else(|| !compares_value && compare_key(compare, &KeyValue::default())))
}

/// Evaluates a comparison. An operand of another kind than the target counts as zero or empty. An unknown target
/// compares as equal, and an unknown operator holds: etcd does the same, and members must agree.
fn compare_key(compare: &Compare, kv: &KeyValue) -> bool {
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
        Err(_) => true,
    }
}
