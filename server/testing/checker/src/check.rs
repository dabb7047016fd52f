//! Checks each response against the state at the revision in its header, and all responses against real-time order.

use std::collections::{BTreeMap, HashMap, hash_map::Entry};

use crate::{
    History, Operation, Outcome, Refusal, Request, Response, ResponseKind, TxnOp, Violation,
    explain::explain,
    log::{Log, are_same_events},
    seen_revisions::{SeenRevisions, seen_in_response},
    watches,
};

/// Counts of what a successful check has covered.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Summary {
    /// Operations that got a response.
    pub answered: usize,
    /// Answered operations that changed at least one key.
    pub writes: usize,
    /// Operations that were definitely not applied.
    pub refused: usize,
    /// Writes without a response that turned out to be applied.
    pub applied_unanswered_writes: usize,
    /// Leases that expired with keys attached.
    pub expired: usize,
    /// Events that watchers received.
    pub events: usize,
    /// Progress notifications that watchers received.
    pub progress_notifications: usize,
    /// The last revision.
    pub revision: i64,
}

/// Checks a history whose events are known. Takes O(n log n) time for n operations and events, times the number of keys
/// in a range.
///
/// # Errors
/// The first violation, in this order: the event log, responses, their real-time order, members that go back in time,
/// writes without a response, refusals, watchers.
pub fn check(history: &History) -> Result<Summary, Violation> {
    let log = Log::new(&history.base, &history.log)?;
    let mut checker = Checker {
        history,
        seen_revisions: SeenRevisions::from_history(history),
        compactions: Compactions::new(&history.operations),
        log,
        writer_by_revision: HashMap::new(),
        summary: Summary::default(),
    };
    checker.summary.revision = checker.log.last_revision();

    // The response to a lease revocation does not show whether it deleted keys. It counts as a write only if no other
    // operation wrote its revision, so revocations are checked last.
    let (revocations, other_operations): (Vec<_>, Vec<_>) = history
        .operations
        .iter()
        .enumerate()
        .partition(|(_, operation)| matches!(operation.request, Request::LeaseRevoke { .. }));
    for (index, operation) in other_operations.into_iter().chain(revocations) {
        checker.check_response(index, operation)?;
    }
    checker.check_real_time_order()?;
    checker.check_no_member_goes_back_in_time()?;

    let Checker {
        seen_revisions,
        compactions,
        log,
        writer_by_revision,
        mut summary,
        ..
    } = checker;
    // Each revision without an acknowledged write must come from an unanswered write or from an expired lease.
    explain(
        history,
        &log,
        &seen_revisions,
        &writer_by_revision,
        &mut summary,
    )?;
    for operation in &history.operations {
        check_refusal(operation, &seen_revisions, &compactions)?;
    }
    watches::check(history, &log, &compactions, &mut summary)?;
    Ok(summary)
}

/// Which revisions were, or may have been, compacted at what time.
pub(crate) struct Compactions {
    /// The revisions of all compactions that were not refused, by the time at which the request was sent.
    requested: SeenRevisions,
    /// The revisions of acknowledged compactions, by the time at which the response arrived.
    completed: SeenRevisions,
}

impl Compactions {
    fn new(operations: &[Operation]) -> Self {
        let mut requested = Vec::new();
        let mut completed = Vec::new();
        for operation in operations {
            let Request::Compact { revision } = operation.request else {
                continue;
            };
            if !matches!(operation.outcome, Outcome::Refused(_)) {
                requested.push((operation.start, revision));
            }
            if let Some((time, _)) = seen_in_response(operation) {
                completed.push((time, revision));
            }
        }
        Self {
            requested: SeenRevisions::new(requested),
            completed: SeenRevisions::new(completed),
        }
    }

    /// The highest revision whose compaction was requested at or before `time`; -1 if there is none.
    pub fn possibly_compacted_revision(&self, time: u64) -> i64 {
        self.requested
            .highest_before(time.saturating_add(1))
            .unwrap_or(-1)
    }

    /// The highest revision whose compaction was acknowledged before `time`; -1 if there is none.
    fn certainly_compacted_revision(&self, time: u64) -> i64 {
        self.completed.highest_before(time).unwrap_or(-1)
    }
}

struct Checker<'a> {
    history: &'a History,
    log: Log<'a>,
    seen_revisions: SeenRevisions,
    compactions: Compactions,
    /// For each revision, the index in `history.operations` of the acknowledged write that created it.
    writer_by_revision: HashMap<i64, usize>,
    summary: Summary,
}

impl Checker<'_> {
    /// Checks a response against the state at its revision.
    fn check_response(
        &mut self,
        operation_index: usize,
        operation: &Operation,
    ) -> Result<(), Violation> {
        let response = match &operation.outcome {
            Outcome::Done(response) => response,
            Outcome::Refused(_) => {
                self.summary.refused += 1;
                return Ok(());
            }
            Outcome::Unknown => return Ok(()),
        };

        self.summary.answered += 1;
        let revision = response.revision;
        let last_revision = self.log.last_revision();
        let is_write = self.has_written(operation, response);
        // A write beyond the end of the log is reported below, as a lost write.
        if revision > last_revision && !is_write {
            return Err(Violation::UnknownRevision {
                operation: format!("{operation:?}"),
                revision,
                last: last_revision,
            });
        }

        if revision < self.log.base_revision() {
            // The state before the recording began is unknown. Serializable reads may still return it.
            return if is_serializable(&operation.request) {
                Ok(())
            } else {
                Err(Violation::StaleRead {
                    operation: format!("{operation:?}"),
                    known: self.log.base_revision(),
                })
            };
        }

        if is_write {
            self.check_write(operation_index, operation, response)
        } else {
            self.check_non_write(operation, response)
        }
    }

    /// Whether a completed operation changed something, and so has its own revision.
    fn has_written(&self, operation: &Operation, response: &Response) -> bool {
        let request = &operation.request;
        match request {
            Request::Range { .. } | Request::Compact { .. } | Request::LeaseGrant { .. } => false,
            Request::LeaseRevoke { .. } => {
                // A lease ID can be granted again. The deletions at this revision may then belong to an earlier lease,
                // while this revocation found no keys and only returned the current revision.
                let revision = response.revision;
                let (_, events) = self.log.model.execute(request, revision - 1);
                let produces_logged_events =
                    !events.is_empty() && are_same_events(&events, self.log.events_at(revision));
                let has_other_writer = self.writer_by_revision.contains_key(&revision);
                let known_at_start = self.seen_revisions.highest_before(operation.start);
                let is_new_revision = known_at_start.is_none_or(|known| known < revision);
                produces_logged_events && !has_other_writer && is_new_revision
            }
            Request::Put { .. } | Request::Delete { .. } | Request::Txn(_) => {
                reports_change(&response.kind)
            }
        }
    }

    /// Checks that a write produces exactly the logged events of its revision, and records it as that revision's only
    /// writer.
    fn check_write(
        &mut self,
        operation_index: usize,
        operation: &Operation,
        response: &Response,
    ) -> Result<(), Violation> {
        let revision = response.revision;
        self.summary.writes += 1;
        let (expected_body, events) = self.log.model.execute(&operation.request, revision - 1);
        let logged = self.log.events_at(revision);
        match self.writer_by_revision.entry(revision) {
            Entry::Occupied(first) => {
                return Err(Violation::SharedRevision {
                    revision,
                    first: format!("{:?}", self.history.operations[*first.get()]),
                    second: format!("{operation:?}"),
                });
            }
            Entry::Vacant(_) if !are_same_events(&events, logged) => {
                return Err(Violation::LostWrite {
                    operation: format!("{operation:?}"),
                    found: format!("{logged:?}"),
                });
            }
            Entry::Vacant(entry) => entry.insert(operation_index),
        };
        self.compare_response(operation, response, &expected_body)
    }

    /// Checks an operation whose response reports no change. The model must give the same response, without events.
    fn check_non_write(&self, operation: &Operation, response: &Response) -> Result<(), Violation> {
        let request = &operation.request;
        if let Request::Range { revision, .. } = request {
            // etcd refuses a read at a future revision.
            if *revision > response.revision {
                return self.wrong_response(operation, "a refusal, since that has not happened");
            }
            // The state before the recording began is unknown, so a read of it cannot be checked.
            if *revision > 0 && *revision < self.log.base_revision() {
                return Ok(());
            }
        }
        let (expected_body, events) = self.log.model.execute(request, response.revision);
        if !events.is_empty() {
            return self.wrong_response(operation, &format!("{expected_body:?}, with {events:?}"));
        }
        self.compare_response(operation, response, &expected_body)
    }

    fn compare_response(
        &self,
        operation: &Operation,
        response: &Response,
        expected_body: &ResponseKind,
    ) -> Result<(), Violation> {
        if response.kind == *expected_body {
            self.check_not_compacted(operation, response)
        } else {
            self.wrong_response(operation, &format!("{expected_body:?}"))
        }
    }

    fn wrong_response(&self, operation: &Operation, expected: &str) -> Result<(), Violation> {
        Err(Violation::WrongAnswer {
            operation: format!("{operation:?}"),
            expected: expected.to_owned(),
        })
    }

    /// A read must not return a revision that was already compacted.
    fn check_not_compacted(
        &self,
        operation: &Operation,
        response: &Response,
    ) -> Result<(), Violation> {
        let compacted = self
            .compactions
            .certainly_compacted_revision(operation.start);
        let oldest_read = match (&operation.request, &response.kind) {
            // Only the executed branch of a transaction has read anything.
            (request, ResponseKind::Txn(result)) => {
                requested_revisions(request, Some(result.succeeded)).min()
            }
            (request, _) => requested_revisions(request, None).min(),
        };
        // A serializable read may reach a lagging member that has not applied the compaction yet.
        if oldest_read.is_some_and(|oldest_read| oldest_read < compacted)
            && !is_serializable(&operation.request)
        {
            Err(Violation::ReadOfCompacted {
                operation: format!("{operation:?}"),
                compacted,
            })
        } else {
            Ok(())
        }
    }

    /// An operation that ended before another one began must be ordered before it.
    fn check_real_time_order(&self) -> Result<(), Violation> {
        let writes = self
            .writer_by_revision
            .iter()
            .filter_map(|(revision, index)| {
                let end = self.history.operations[*index].end?;
                Some((end, *revision))
            });
        let acknowledged_writes = SeenRevisions::new(writes);

        for (index, operation) in self.history.operations.iter().enumerate() {
            let Outcome::Done(response) = &operation.outcome else {
                continue;
            };
            let Some(known) = self.seen_revisions.highest_before(operation.start) else {
                continue;
            };

            let describe_operation = || format!("{operation:?}");
            let is_write = self.writer_by_revision.get(&response.revision) == Some(&index);
            if is_write {
                // A write must get a higher revision than any that was acknowledged or seen before it began.
                let newest_acknowledged = acknowledged_writes
                    .highest_before(operation.start)
                    .unwrap_or_default();
                if newest_acknowledged > response.revision {
                    return Err(Violation::ReorderedWrite {
                        operation: describe_operation(),
                        known: newest_acknowledged,
                    });
                }
                if known >= response.revision {
                    return Err(Violation::VisibleEarly {
                        operation: describe_operation(),
                        known,
                    });
                }
            } else if known > response.revision && !is_serializable(&operation.request) {
                // Only a serializable read may return an older revision than one that was seen before it began.
                return Err(Violation::StaleRead {
                    operation: describe_operation(),
                    known,
                });
            }
        }
        Ok(())
    }

    /// A member must not return an older state after a newer one.
    fn check_no_member_goes_back_in_time(&self) -> Result<(), Violation> {
        let mut by_member: BTreeMap<u64, Vec<&Operation>> = BTreeMap::new();
        for operation in &self.history.operations {
            by_member
                .entry(operation.member)
                .or_default()
                .push(operation);
        }
        for (member, operations) in by_member {
            let returned_revisions = SeenRevisions::new(
                operations
                    .iter()
                    .filter_map(|operation| seen_in_response(operation)),
            );
            for operation in operations {
                if let Outcome::Done(response) = &operation.outcome
                    && let Some(known) = returned_revisions.highest_before(operation.start)
                    && known > response.revision
                {
                    return Err(Violation::BackInTime {
                        member,
                        known,
                        operation: format!("{operation:?}"),
                    });
                }
            }
        }
        Ok(())
    }
}

/// Checks that a request refused as "compacted" or "future revision" names a revision for which that can be true.
fn check_refusal(
    operation: &Operation,
    seen_revisions: &SeenRevisions,
    compactions: &Compactions,
) -> Result<(), Violation> {
    let Outcome::Refused(refusal) = operation.outcome else {
        return Ok(());
    };

    let request = &operation.request;
    let is_justified = match refusal {
        Refusal::Other => true,
        Refusal::Compacted => {
            let compact_revision =
                compactions.possibly_compacted_revision(operation.end.unwrap_or(u64::MAX));
            match request {
                // etcd also refuses to compact at the same revision twice. A read at that revision still succeeds.
                Request::Compact { revision } => *revision <= compact_revision.max(0),
                _ => requested_revisions(request, None).any(|revision| revision < compact_revision),
            }
        }
        Refusal::FutureRevision => {
            let known_at_start = seen_revisions
                .highest_before(operation.start)
                .unwrap_or_default();
            let newest_requested = match request {
                Request::Compact { revision } => Some(*revision),
                _ => requested_revisions(request, None).max(),
            };
            // A serializable read may reach a lagging member, for which any revision can be in the future.
            is_serializable(request)
                || newest_requested
                    .is_some_and(|newest_requested| newest_requested > known_at_start)
        }
    };

    if is_justified {
        Ok(())
    } else {
        Err(Violation::FalseRefusal {
            operation: format!("{operation:?}"),
        })
    }
}

/// The explicit revisions that a request reads at. For a transaction, `txn_succeeded` selects the executed branch, and
/// `None` selects both branches.
fn requested_revisions(
    request: &Request,
    txn_succeeded: Option<bool>,
) -> impl Iterator<Item = i64> {
    let mut revisions = Vec::new();
    match request {
        Request::Range { revision, .. } => revisions.push(*revision),
        Request::Txn(txn) => {
            let ops: Vec<&TxnOp> = match txn_succeeded {
                Some(true) => txn.then.iter().collect(),
                Some(false) => txn.otherwise.iter().collect(),
                None => txn.then.iter().chain(&txn.otherwise).collect(),
            };
            for op in ops {
                if let TxnOp::Range { revision, .. } = op {
                    revisions.push(*revision);
                }
            }
        }
        _ => {}
    }
    // Revision 0 asks for the current revision, which is never compacted or in the future.
    revisions.into_iter().filter(|revision| *revision > 0)
}

fn is_serializable(request: &Request) -> bool {
    matches!(
        request,
        Request::Range {
            serializable: true,
            ..
        }
    )
}

/// Whether a response shows that its request changed at least one key.
fn reports_change(kind: &ResponseKind) -> bool {
    match kind {
        ResponseKind::Put { .. } => true,
        ResponseKind::Delete { deleted, .. } => *deleted > 0,
        ResponseKind::Txn(result) => result.responses.iter().any(reports_change),
        ResponseKind::Range { .. } | ResponseKind::Nothing => false,
    }
}
