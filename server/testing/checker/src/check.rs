//! The revision-guided check: each response against the state at its revision, and all responses against real-time
//! order.

use std::collections::{BTreeMap, HashMap, hash_map::Entry};

use crate::{
    History, Operation, Outcome, Refusal, Request, Response, ResponseKind, TxnOp, Violation,
    explain::explain,
    log::{Log, are_same_events},
    seen_revisions::{SeenRevisions, seen_in_response},
    watches,
};

/// How much was checked.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Summary {
    /// Operations that got a response.
    pub answered: usize,
    /// Those among them that changed something.
    pub writes: usize,
    /// Operations that were definitely not applied.
    pub refused: usize,
    /// Writes without a response that turned out to be applied.
    pub unknown_done: usize,
    /// Leases that expired with keys attached.
    pub expired: usize,
    /// Events that watchers received.
    pub events: usize,
    /// Progress notifications that watchers received.
    pub progress: usize,
    /// The last revision.
    pub revision: i64,
}

/// Checks a history whose events are known. Takes O(n log n) time for n operations and events, times the number of keys
/// in a range.
///
/// # Errors
/// The first violation, in this order: the log itself, responses, their real-time order, writes without a response,
/// refusals, watchers.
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
    checker.summary.revision = checker.log.last();

    // Only the log shows whether a revocation caused the revision that deletes a lease's keys. So all other operations
    // are checked first.
    let is_revoke =
        |operation: &Operation| matches!(operation.request, Request::LeaseRevoke { .. });
    for checks_revokes in [false, true] {
        let operations = history.operations.iter().enumerate();
        for (index, operation) in
            operations.filter(|(_, operation)| is_revoke(operation) == checks_revokes)
        {
            checker.check_response(index, operation)?;
        }
    }
    checker.check_real_time_order()?;
    checker.check_monotonic_members()?;

    let Checker {
        seen_revisions,
        compactions,
        log,
        writer_by_revision,
        mut summary,
        ..
    } = checker;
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
    /// Requested compactions, by the start of the request.
    requested: SeenRevisions,
    /// Completed compactions, by the time of the response.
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

    /// The highest revision that may have been compacted at a time.
    pub fn possibly_compacted(&self, time: u64) -> i64 {
        self.requested
            .known_before(time.saturating_add(1))
            .unwrap_or(-1)
    }

    /// The highest revision that was compacted for certain before a time.
    fn certainly_compacted(&self, time: u64) -> i64 {
        self.completed.known_before(time).unwrap_or(-1)
    }
}

struct Checker<'a> {
    history: &'a History,
    log: Log<'a>,
    seen_revisions: SeenRevisions,
    compactions: Compactions,
    /// The operations that wrote each revision.
    writer_by_revision: HashMap<i64, usize>,
    summary: Summary,
}

impl Checker<'_> {
    /// Checks a response against the state at its revision.
    fn check_response(&mut self, index: usize, operation: &Operation) -> Result<(), Violation> {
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
        let last = self.log.last();
        let is_write = self.has_written(operation, response);
        if revision > last && !is_write {
            return Err(Violation::UnknownRevision {
                operation: format!("{operation:?}"),
                revision,
                last,
            });
        }

        if revision < self.log.base() {
            // The state before the base is unknown. Serializable reads may still return it.
            return if is_serializable(&operation.request) {
                Ok(())
            } else {
                Err(Violation::StaleRead {
                    operation: format!("{operation:?}"),
                    known: self.log.base(),
                })
            };
        }

        if is_write {
            self.claim_revision(index, operation, response)
        } else {
            self.check_read(operation, response)
        }
    }

    /// Whether a completed operation changed something, and so has its own revision.
    fn has_written(&self, operation: &Operation, response: &Response) -> bool {
        let request = &operation.request;
        match request {
            Request::Range { .. } | Request::Compact { .. } | Request::LeaseGrant { .. } => false,
            Request::LeaseRevoke { .. } => {
                // An earlier lease with this ID may have deleted the keys, while this one had none.
                let revision = response.revision;
                let known = self.seen_revisions.known_before(operation.start);
                let (_, events) = self.log.model.execute(request, revision - 1);
                let logged = self.log.events_at(revision);
                !events.is_empty()
                    && are_same_events(&events, logged)
                    && !self.writer_by_revision.contains_key(&revision)
                    && known.is_none_or(|known| known < revision)
            }
            Request::Put { .. } | Request::Delete { .. } | Request::Txn(_) => {
                has_changed(&response.kind)
            }
        }
    }

    fn claim_revision(
        &mut self,
        index: usize,
        operation: &Operation,
        response: &Response,
    ) -> Result<(), Violation> {
        let revision = response.revision;
        self.summary.writes += 1;
        let (kind, events) = self.log.model.execute(&operation.request, revision - 1);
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
            Entry::Vacant(entry) => entry.insert(index),
        };
        self.compare_response(operation, response, &kind)
    }

    fn check_read(&self, operation: &Operation, response: &Response) -> Result<(), Violation> {
        let request = &operation.request;
        if let Request::Range { revision, .. } = request {
            if *revision > response.revision {
                return self.wrong_response(operation, "a refusal, since that has not happened");
            }
            if *revision > 0 && *revision < self.log.base() {
                return Ok(());
            }
        }
        let (kind, events) = self.log.model.execute(request, response.revision);
        if !events.is_empty() {
            return self.wrong_response(operation, &format!("{kind:?}, with {events:?}"));
        }
        self.compare_response(operation, response, &kind)
    }

    fn compare_response(
        &self,
        operation: &Operation,
        response: &Response,
        kind: &ResponseKind,
    ) -> Result<(), Violation> {
        if response.kind == *kind {
            self.check_not_compacted(operation, response)
        } else {
            self.wrong_response(operation, &format!("{kind:?}"))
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
        let compacted = self.compactions.certainly_compacted(operation.start);
        let oldest = match (&operation.request, &response.kind) {
            (request, ResponseKind::Txn(result)) => {
                read_revisions(request, Some(result.succeeded)).min()
            }
            (request, _) => read_revisions(request, None).min(),
        };
        if oldest.is_some_and(|oldest| oldest < compacted) && !is_serializable(&operation.request) {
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
        let writes = SeenRevisions::new(writes);

        for (index, operation) in self.history.operations.iter().enumerate() {
            let Outcome::Done(response) = &operation.outcome else {
                continue;
            };
            let Some(known) = self.seen_revisions.known_before(operation.start) else {
                continue;
            };

            let text = || format!("{operation:?}");
            if self.writer_by_revision.get(&response.revision) == Some(&index) {
                let written = writes.known_before(operation.start).unwrap_or_default();
                if written > response.revision {
                    return Err(Violation::ReorderedWrite {
                        operation: text(),
                        known: written,
                    });
                }
                if known >= response.revision {
                    return Err(Violation::VisibleEarly {
                        operation: text(),
                        known,
                    });
                }
            } else if known > response.revision && !is_serializable(&operation.request) {
                return Err(Violation::StaleRead {
                    operation: text(),
                    known,
                });
            }
        }
        Ok(())
    }

    /// A member must not return an older state after a newer one.
    fn check_monotonic_members(&self) -> Result<(), Violation> {
        let mut by_member: BTreeMap<u64, Vec<&Operation>> = BTreeMap::new();
        for operation in &self.history.operations {
            by_member
                .entry(operation.member)
                .or_default()
                .push(operation);
        }
        for (member, operations) in by_member {
            let returned = SeenRevisions::new(
                operations
                    .iter()
                    .filter_map(|operation| seen_in_response(operation)),
            );
            for operation in operations {
                if let Outcome::Done(response) = &operation.outcome
                    && let Some(known) = returned.known_before(operation.start)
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

/// The reason of a refusal must be true.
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
            let possible = compactions.possibly_compacted(operation.end.unwrap_or(u64::MAX));
            match request {
                Request::Compact { revision } => *revision <= possible.max(0),
                _ => read_revisions(request, None).any(|revision| revision < possible),
            }
        }
        Refusal::FutureRevision => {
            let known = seen_revisions
                .known_before(operation.start)
                .unwrap_or_default();
            let newest = match request {
                Request::Compact { revision } => Some(*revision),
                _ => read_revisions(request, None).max(),
            };
            is_serializable(request) || newest.is_some_and(|newest| newest > known)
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

/// The revisions that a request reads at, of both branches or of one.
fn read_revisions(request: &Request, branch: Option<bool>) -> impl Iterator<Item = i64> {
    let mut revisions = Vec::new();
    match request {
        Request::Range { revision, .. } => revisions.push(*revision),
        Request::Txn(txn) => {
            let then = (branch != Some(false)).then_some(&txn.then);
            let otherwise = (branch != Some(true)).then_some(&txn.otherwise);
            for op in then.into_iter().chain(otherwise).flatten() {
                if let TxnOp::Range { revision, .. } = op {
                    revisions.push(*revision);
                }
            }
        }
        _ => {}
    }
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

fn has_changed(kind: &ResponseKind) -> bool {
    match kind {
        ResponseKind::Put { .. } => true,
        ResponseKind::Delete { deleted, .. } => *deleted > 0,
        ResponseKind::Txn(result) => result.responses.iter().any(has_changed),
        ResponseKind::Range { .. } | ResponseKind::Nothing => false,
    }
}
