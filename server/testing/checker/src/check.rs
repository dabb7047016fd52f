//! The revision-guided check: each response against the state at its revision, and all responses against real-time
//! order.

use std::collections::{BTreeMap, HashMap, hash_map::Entry};

use crate::{
    History, Operation, Outcome, Refusal, Request, Response, ResponseKind, TxnOp, Violation,
    explain::explain,
    log::{Log, are_same_events},
    seen_revisions::{Sightings, sighting_of},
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
        sightings: Sightings::of_all(history),
        compactions: Compactions::new(&history.operations),
        log,
        claims: HashMap::new(),
        summary: Summary::default(),
    };
    checker.summary.revision = checker.log.last();
    // Only the log shows whether a revocation caused the revision that deletes a lease's keys. So all other operations
    // are checked first.
    let is_revoke = |one: &Operation| matches!(one.request, Request::LeaseRevoke { .. });
    for revokes in [false, true] {
        let all = history.operations.iter().enumerate();
        for (at, operation) in all.filter(|(_, one)| is_revoke(one) == revokes) {
            checker.check_response(at, operation)?;
        }
    }
    checker.check_real_time_order()?;
    checker.members()?;
    let Checker {
        sightings,
        compactions,
        log,
        claims,
        mut summary,
        ..
    } = checker;
    explain(history, &log, &sightings, &claims, &mut summary)?;
    for operation in &history.operations {
        check_refusal(operation, &sightings, &compactions)?;
    }
    watches::check(history, &log, &compactions, &mut summary)?;
    Ok(summary)
}

/// Which revisions were, or may have been, compacted at what time.
pub(crate) struct Compactions {
    /// Requested compactions, by the start of the request.
    asked: Sightings,
    /// Completed compactions, by the time of the response.
    done: Sightings,
}

impl Compactions {
    fn new(operations: &[Operation]) -> Self {
        let mut asked = Vec::new();
        let mut done = Vec::new();
        for operation in operations {
            let Request::Compact { revision } = operation.request else {
                continue;
            };
            if !matches!(operation.outcome, Outcome::Refused(_)) {
                asked.push((operation.start, revision));
            }
            if let Some((at, _)) = sighting_of(operation) {
                done.push((at, revision));
            }
        }
        Self {
            asked: Sightings::new(asked),
            done: Sightings::new(done),
        }
    }

    /// The highest revision that may have been compacted at a time.
    pub fn possibly_compacted(&self, time: u64) -> i64 {
        self.asked
            .known_before(time.saturating_add(1))
            .unwrap_or(-1)
    }

    /// The highest revision that was compacted for certain before a time.
    fn certainly_compacted(&self, time: u64) -> i64 {
        self.done.known_before(time).unwrap_or(-1)
    }
}

struct Checker<'a> {
    history: &'a History,
    log: Log<'a>,
    sightings: Sightings,
    compactions: Compactions,
    /// The operations that wrote each revision.
    claims: HashMap<i64, usize>,
    summary: Summary,
}

impl Checker<'_> {
    /// Checks a response against the state at its revision.
    fn check_response(&mut self, at: usize, operation: &Operation) -> Result<(), Violation> {
        let response = match &operation.outcome {
            Outcome::Done(response) => response,
            Outcome::Refused(_) => {
                self.summary.refused += 1;
                return Ok(());
            }
            Outcome::Unknown => return Ok(()),
        };
        self.summary.answered += 1;
        let (revision, last) = (response.revision, self.log.last());
        let wrote = self.has_written(operation, response);
        if revision > last && !wrote {
            return Err(Violation::NeverWas {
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
        if wrote {
            self.claim_revision(at, operation, response)
        } else {
            self.read(operation, response)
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
                let known = self.sightings.known_before(operation.start);
                let (_, events) = self.log.model.carry_out(request, revision - 1);
                let happened = self.log.events_at(revision);
                !events.is_empty()
                    && are_same_events(&events, happened)
                    && !self.claims.contains_key(&revision)
                    && known.is_none_or(|known| known < revision)
            }
            Request::Put { .. } | Request::Delete { .. } | Request::Txn(_) => {
                has_changed(&response.kind)
            }
        }
    }

    fn claim_revision(
        &mut self,
        at: usize,
        operation: &Operation,
        response: &Response,
    ) -> Result<(), Violation> {
        let revision = response.revision;
        self.summary.writes += 1;
        let (kind, events) = self.log.model.carry_out(&operation.request, revision - 1);
        let found = self.log.events_at(revision);
        match self.claims.entry(revision) {
            Entry::Occupied(first) => {
                return Err(Violation::SharedRevision {
                    revision,
                    first: format!("{:?}", self.history.operations[*first.get()]),
                    second: format!("{operation:?}"),
                });
            }
            Entry::Vacant(_) if !are_same_events(&events, found) => {
                return Err(Violation::LostWrite {
                    operation: format!("{operation:?}"),
                    found: format!("{found:?}"),
                });
            }
            Entry::Vacant(place) => place.insert(at),
        };
        self.compare(operation, response, &kind)
    }

    fn read(&self, operation: &Operation, response: &Response) -> Result<(), Violation> {
        let request = &operation.request;
        if let Request::Range { revision, .. } = request {
            if *revision > response.revision {
                return self.wrong_response(operation, "a refusal, since that has not happened");
            }
            if *revision > 0 && *revision < self.log.base() {
                return Ok(());
            }
        }
        let (kind, events) = self.log.model.carry_out(request, response.revision);
        if !events.is_empty() {
            return self.wrong_response(operation, &format!("{kind:?}, with {events:?}"));
        }
        self.compare(operation, response, &kind)
    }

    fn compare(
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
        let writes = self.claims.iter();
        let writes = writes.filter_map(|(revision, at)| {
            let end = self.history.operations[*at].end?;
            Some((end, *revision))
        });
        let writes = Sightings::new(writes);
        for (at, operation) in self.history.operations.iter().enumerate() {
            let Outcome::Done(response) = &operation.outcome else {
                continue;
            };
            let Some(known) = self.sightings.known_before(operation.start) else {
                continue;
            };
            let text = || format!("{operation:?}");
            if self.claims.get(&response.revision) == Some(&at) {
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
    fn members(&self) -> Result<(), Violation> {
        let mut by_member: BTreeMap<u64, Vec<&Operation>> = BTreeMap::new();
        for operation in &self.history.operations {
            by_member
                .entry(operation.member)
                .or_default()
                .push(operation);
        }
        for (member, operations) in by_member {
            let shown = Sightings::new(
                operations
                    .iter()
                    .filter_map(|operation| sighting_of(operation)),
            );
            for operation in operations {
                if let Outcome::Done(response) = &operation.outcome
                    && let Some(known) = shown.known_before(operation.start)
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
    sightings: &Sightings,
    compactions: &Compactions,
) -> Result<(), Violation> {
    let Outcome::Refused(refusal) = operation.outcome else {
        return Ok(());
    };
    let request = &operation.request;
    let justified = match refusal {
        Refusal::Other => true,
        Refusal::Compacted => {
            let possible = compactions.possibly_compacted(operation.end.unwrap_or(u64::MAX));
            match request {
                Request::Compact { revision } => *revision <= possible.max(0),
                _ => read_revisions(request, None).any(|revision| revision < possible),
            }
        }
        Refusal::FutureRevision => {
            let known = sightings.known_before(operation.start).unwrap_or_default();
            let newest = match request {
                Request::Compact { revision } => Some(*revision),
                _ => read_revisions(request, None).max(),
            };
            is_serializable(request) || newest.is_some_and(|newest| newest > known)
        }
    };
    if justified {
        Ok(())
    } else {
        Err(Violation::FalseRefusal {
            operation: format!("{operation:?}"),
        })
    }
}

/// The revisions that a request reads at, of both branches or of one.
fn read_revisions(request: &Request, branch: Option<bool>) -> impl Iterator<Item = i64> {
    let mut found = Vec::new();
    match request {
        Request::Range { revision, .. } => found.push(*revision),
        Request::Txn(txn) => {
            let then = (branch != Some(false)).then_some(&txn.then);
            let otherwise = (branch != Some(true)).then_some(&txn.otherwise);
            for op in then.into_iter().chain(otherwise).flatten() {
                if let TxnOp::Range { revision, .. } = op {
                    found.push(*revision);
                }
            }
        }
        _ => {}
    }
    found.into_iter().filter(|revision| *revision > 0)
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
